//! One connection to one peer, in one lane: opened on demand, shared by all calls, and closed when idle. `caller.rs`
//! selects the peer and classifies failures.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use h2::{
    PingPong,
    client::{self, SendRequest},
};
use http::{HeaderValue, Request, Response, StatusCode, Version, header::CONTENT_LENGTH};
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    Lane, RpcTarget, VerifiedNodes,
    caller::RpcFailure,
    operator_signature::sign_call,
    wire::{
        self, Activity, CLUSTER, CountingStream, DEADLINE, FROM, HELLO, LONGEST_TEXT, OPERATOR, Received, TO,
        Traffic,
    },
};
use crate::{
    identity::{Alpn, AnyMemberTls},
    net::{self, tls},
    peer::grpc::is_refused,
    rt::{Spawner, clock},
    types::{EndpointAddress, Mono, Secret},
};

/// Minimum interval between connection attempts, so that calls to a dead peer do not each open a connection.
pub(super) const BACKOFF: Duration = Duration::from_millis(50);
/// A connection without calls is closed after this time.
const IDLE: Duration = Duration::from_secs(60);
/// Time limit for closing a connection without calls in progress.
const FAREWELL: Duration = Duration::from_secs(1);

/// This node as a caller, with its credentials.
pub(super) struct CallerIdentity {
    pub(super) cluster: HeaderValue,
    pub(super) node: HeaderValue,
    pub(super) anyone: Option<AnyMemberTls>,
    /// Proved identities of nodes; `None` accepts all.
    pub(super) known: Option<Arc<VerifiedNodes>>,
    /// Runtime of all connections, whichever task needs one first: heartbeats must not wait for the thread of an admin
    /// call.
    pub(super) place: Spawner,
}

impl CallerIdentity {
    /// A number that changes when older connections must not be used any more.
    fn epoch(&self) -> u64 {
        self.anyone.as_ref().map_or(0, AnyMemberTls::epoch)
    }
}

/// An open connection.
#[derive(Clone)]
pub(super) struct RpcConnection {
    sender: SendRequest<Bytes>,
    shared: Arc<SharedConnection>,
    epoch: u64,
}

/// State shared by the calls on a connection and the task that drives it.
struct SharedConnection {
    ourselves: Arc<CallerIdentity>,
    to: RpcTarget,
    activity: Arc<Activity>,
    traffic: Arc<Traffic>,
    /// The peer rejected a call; the connection takes no further ones.
    over: AtomicBool,
    /// Reason why the connection was closed.
    why: OnceLock<&'static str>,
}

impl SharedConnection {
    /// Builds the head of a call with the time limit `limit`.
    fn request(&self, method: &str, length: usize, limit: Duration) -> Result<Request<()>, http::Error> {
        let Self { ourselves, to, .. } = self;
        // Rounded up, so that the server's deadline is not earlier than ours.
        let limit = u64::try_from(limit.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
        Request::post(format!("http://{}{}{method}", to.address, wire::PREFIX))
            .version(Version::HTTP_2)
            .header(CLUSTER, ourselves.cluster.clone())
            .header(FROM, ourselves.node.clone())
            .header(TO, HeaderValue::from(to.node))
            .header(DEADLINE, HeaderValue::from(limit))
            .header(CONTENT_LENGTH, HeaderValue::from(length))
            .body(())
    }
}

/// State of a connection.
#[derive(Clone)]
enum Stage {
    Dialling,
    Up(RpcConnection),
    /// Not connected; no attempt before `next`.
    Down {
        next: Mono,
        why: RpcFailure,
    },
    /// Closed for new calls.
    Over,
}

/// The connection to one peer in one lane. Dropping it closes the connection and aborts its calls.
pub(super) struct Link {
    pub(super) to: RpcTarget,
    lane: Lane,
    current: Mutex<Current>,
    /// Limits the calls in progress.
    pub(super) room: Semaphore,
}

#[derive(Default)]
struct Current {
    stage: Option<watch::Receiver<Stage>>,
    /// The task of the current connection, and those of older ones that finish their calls.
    tasks: JoinSet<()>,
}

impl Link {
    pub(super) fn new(to: RpcTarget, lane: Lane) -> Self {
        Self { to, lane, current: Mutex::default(), room: Semaphore::new(wire::STREAMS as usize) }
    }

    /// Returns the connection, and opens it if needed. Concurrent callers share one attempt, which continues if they
    /// are dropped. `None` if the connection has already been closed. Cancel-safe.
    pub(super) async fn line(
        &self,
        ourselves: &Arc<CallerIdentity>,
    ) -> Result<Option<RpcConnection>, RpcFailure> {
        let mut stage = self.stage(ourselves);
        let reached = stage.wait_for(|stage| !matches!(stage, Stage::Dialling)).await;
        match reached.map(|stage| stage.clone()) {
            Ok(Stage::Up(line)) => Ok(Some(line)),
            Ok(Stage::Down { why, .. }) => Err(why),
            Ok(Stage::Dialling | Stage::Over) | Err(_) => Ok(None),
        }
    }

    fn stage(&self, ourselves: &Arc<CallerIdentity>) -> watch::Receiver<Stage> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        while current.tasks.try_join_next().is_some() {}
        if let Some(stage) = &current.stage {
            let is_good = match &*stage.borrow() {
                Stage::Dialling => stage.has_changed().is_ok(),
                Stage::Up(line) => line.epoch == ourselves.epoch() && !line.shared.over.load(Relaxed),
                Stage::Down { next, .. } => clock::now() < *next,
                Stage::Over => false,
            };
            if is_good {
                return stage.clone();
            }
        }
        let (sender, receiver) = watch::channel(Stage::Dialling);
        ourselves.place.spawn(&mut current.tasks, keep(Arc::clone(ourselves), self.to, self.lane, sender));
        current.stage = Some(receiver.clone());
        receiver
    }
}

/// Result of sending a call.
pub(super) enum Sent {
    /// The head of the response.
    Answered(Response<Received>),
    /// The peer did not receive the call, and will not.
    Not,
    /// The call may have been sent, but failed for this reason.
    Perhaps(String),
}

impl RpcConnection {
    /// Sends a call and waits for the head of the response. Cancel-safe: dropping the future cancels the call.
    pub(super) async fn send(
        self,
        method: &str,
        (body, token): (Bytes, Option<&Secret>),
        limit: Duration,
    ) -> Sent {
        let Self { mut sender, shared, .. } = self;
        // A valid address and method always form a valid request.
        let Ok(mut request) = shared.request(method, body.len(), limit) else { return Sent::Not };
        let vouched =
            token.and_then(|token| sign_call(token, shared.to.node, method, &body, clock::wall_ms()));
        if let Some(vouched) = vouched {
            request.headers_mut().insert(OPERATOR, vouched);
        }
        let written = shared.traffic.written();
        let is_empty = body.is_empty();
        // Head and body are queued before the connection is driven again, so that they leave in one write. A long body
        // waits in `h2` for the peer's window; it shares its memory with the caller and is released with the call.
        let Ok((response, mut stream)) = sender.send_request(request, is_empty) else {
            shared.over.store(true, Relaxed);
            return Sent::Not;
        };
        if !is_empty {
            // If the connection was closed meanwhile, the response has the error.
            let _ = stream.send_data(body, true);
        }
        match response.await {
            Ok(response) => {
                let (head, body) = response.into_parts();
                let body = Received::new(&head.headers, body);
                Sent::Answered(Response::from_parts(head, body))
            }
            Err(error) if is_refused(&error) => {
                shared.over.fetch_or(error.is_go_away(), Relaxed);
                Sent::Not
            }
            // The connection was closed. Its driver reads before it writes, so a connection that the peer has already
            // closed is detected before a call is sent.
            Err(error) if !error.is_reset() && shared.traffic.written() == written => {
                shared.over.store(true, Relaxed);
                Sent::Not
            }
            Err(error) => {
                Sent::Perhaps(shared.why.get().map_or_else(|| with_causes(&error), |why| (*why).to_owned()))
            }
        }
    }

    /// Calls in progress, which keep the connection from being closed as idle.
    pub(super) fn activity(&self) -> &Arc<Activity> {
        &self.shared.activity
    }
}

impl Lane {
    /// Time limit for opening a connection.
    fn dial_limit(self) -> Duration {
        match self {
            // Three round trips, on any link that is fast enough for heartbeats.
            Self::Beat => Duration::from_secs(2),
            Self::Log | Self::Bulk => Duration::from_secs(3),
        }
    }
}

type OutboundConnection = client::Connection<CountingStream, Bytes>;

/// An open connection with its driver.
struct Made {
    line: RpcConnection,
    connection: Box<OutboundConnection>,
    pings: Option<PingPong>,
    /// Time until the peer's certificate expires or the connection reaches its maximum age.
    life: Duration,
}

/// Reason why a connection takes no more calls.
enum End {
    /// The connection is broken.
    Broken(String),
    /// The peer accepts no more calls, but responds to those in progress.
    Refusing,
    /// This side replaces or closes the connection.
    Done,
}

/// Opens, drives and closes a connection, and publishes its state in `stage`.
async fn keep(ourselves: Arc<CallerIdentity>, to: RpcTarget, lane: Lane, stage: watch::Sender<Stage>) {
    let began = clock::now();
    let limit = lane.dial_limit();
    let dialled = timeout(limit, make(&ourselves, &to, limit)).await;
    let dialled = dialled
        .unwrap_or_else(|_| Err(RpcFailure::Unreachable(format!("connection timed out after {limit:?}"))));
    let Made { line, mut connection, pings, life } = match dialled {
        Ok(dialled) => dialled,
        Err(why) => {
            tracing::debug!(node = %format_args!("{:016x}", to.node), address = %to.address, ?lane, error = %why, "cannot open an RPC connection to another sidecar");
            stage.send_replace(Stage::Down { next: clock::now().after(BACKOFF), why });
            return;
        }
    };
    let (shared, mut sender) = (Arc::clone(&line.shared), line.sender.clone());
    let mut silence = pin!(silence(&shared, pings));
    stage.send_replace(Stage::Up(line));
    let end = tokio::select! {
        end = drive(&mut connection, &mut sender) => end,
        () = silence.as_mut() => End::Broken(SILENT.to_owned()),
        // A newer connection has replaced this one.
        () = stage.closed() => End::Done,
        () = sleep(life) => End::Done,
        () = shared.activity.quiet(IDLE, IDLE) => End::Done,
    };
    drop(sender);
    let next = began.after(BACKOFF);
    let is_early = clock::now() < next;
    let down = |why: &str| Stage::Down { next, why: RpcFailure::Unreachable(why.to_owned()) };
    stage.send_replace(match &end {
        // The next attempt follows at once, unless the connection broke immediately.
        End::Broken(why) if is_early => down(why),
        End::Refusing if is_early => down("connection closed by peer"),
        End::Broken(_) | End::Refusing | End::Done => Stage::Over,
    });
    match end {
        // Returns calls that are still queued on the connection.
        End::Broken(_) => drop(connection),
        End::Refusing | End::Done => {
            let finishing = async {
                tokio::select! {
                    () = finish(&mut connection, &shared.activity) => {}
                    () = silence => {}
                }
            };
            let _ = timeout(wire::LONGEST, finishing).await;
        }
    }
}

const SILENT: &str = "the peer does not respond to pings";

/// Completes when the peer stops responding.
async fn silence(shared: &SharedConnection, pings: Option<PingPong>) {
    shared.traffic.silence(pings).await;
    let _ = shared.why.set(SILENT);
}

/// Drives a connection until it is closed or takes no more calls.
async fn drive(connection: &mut OutboundConnection, sender: &mut SendRequest<Bytes>) -> End {
    poll_fn(|cx| match Pin::new(&mut *connection).poll(cx) {
        Poll::Ready(Ok(())) => Poll::Ready(End::Broken("connection closed by peer".to_owned())),
        Poll::Ready(Err(error)) => Poll::Ready(End::Broken(with_causes(&error))),
        // The peer may have announced that it accepts no more calls.
        Poll::Pending => match sender.poll_ready(cx) {
            Poll::Ready(Err(_)) => Poll::Ready(End::Refusing),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        },
    })
    .await
}

/// Drives a connection until all calls have finished, then closes it.
async fn finish(connection: &mut OutboundConnection, activity: &Activity) {
    loop {
        tokio::select! {
            _ = &mut *connection => return,
            () = activity.finished() => {}
        }
        // `h2` closes the connection when nothing can be sent on it any more, but does not wake the task for that.
        if timeout(FAREWELL, &mut *connection).await.is_ok() || activity.is_none() {
            return;
        }
    }
}

/// Connects to the peer, and checks that it is the expected node.
async fn make(ourselves: &Arc<CallerIdentity>, to: &RpcTarget, limit: Duration) -> Result<Made, RpcFailure> {
    let epoch = ourselves.epoch();
    let dialled = net::dial(&EndpointAddress::Tcp(to.address), limit).await;
    let plain = dialled.map_err(|error| RpcFailure::Unreachable(with_causes(&error)))?;
    let (stream, life) = match &ourselves.anyone {
        None => (plain, wire::LIFE),
        Some(anyone) => {
            let connected = tls::connect_to_anyone(plain, anyone, Alpn::Http2, limit).await;
            let (stream, facts) =
                connected.map_err(|error| RpcFailure::Unreachable(format!("TLS: {error}")))?;
            if let Some(known) = &ourselves.known
                && let Err(error) = known.check_identity(to.node, &facts.id)
            {
                known.log_rejection("RPC call not sent: the peer has not proved its node identity", &error);
                return Err(RpcFailure::Unreachable(error.to_string()));
            }
            let left = facts.not_after.duration_since(clock::wall()).unwrap_or_default();
            (stream, wire::LIFE.min(left))
        }
    };
    let shared = Arc::new(SharedConnection {
        ourselves: Arc::clone(ourselves),
        to: *to,
        activity: Arc::default(),
        traffic: Arc::default(),
        over: AtomicBool::default(),
        why: OnceLock::new(),
    });
    let handshake = client::Builder::new()
        .initial_window_size(wire::STREAM_WINDOW)
        .initial_connection_window_size(wire::CONNECTION_WINDOW)
        .max_header_list_size(wire::LARGEST_HEAD)
        .max_concurrent_reset_streams(wire::STREAMS as usize)
        .max_send_buffer_size(wire::SEND_BUFFER)
        .enable_push(false)
        // For the greeting. The peer's settings, which arrive before its response, set the actual limit.
        .initial_max_send_streams(1)
        .handshake(CountingStream::new(stream, Arc::clone(&shared.traffic)))
        .await;
    let (sender, connection) = handshake.map_err(|error| RpcFailure::Unreachable(with_causes(&error)))?;
    let mut connection = Box::new(connection);
    let pings = connection.ping_pong();
    let line = RpcConnection { sender, shared, epoch };
    let connection = greeted(&line, connection, limit).await?;
    Ok(Made { line, connection, pings, life })
}

/// Returns the connection if the peer is the expected node.
async fn greeted(
    line: &RpcConnection,
    mut connection: Box<OutboundConnection>,
    limit: Duration,
) -> Result<Box<OutboundConnection>, RpcFailure> {
    let mut greeting = pin!(greet(line.clone(), limit));
    let ended = tokio::select! {
        greeted = greeting.as_mut() => return greeted.map(|()| connection),
        ended = connection.as_mut() => ended,
    };
    // The response may have arrived just before the end. Otherwise the greeting fails now.
    drop(connection);
    let why = ended.err().map_or_else(|| "connection closed by peer".to_owned(), |error| with_causes(&error));
    Err(match greeting.await {
        Err(refused @ RpcFailure::Refused { .. }) => refused,
        Ok(()) | Err(_) => RpcFailure::Unreachable(why),
    })
}

/// Asks the peer to confirm that it is the expected node, before confidential data is sent. In TLS 1.3, this also shows
/// whether the peer accepted our certificate.
async fn greet(line: RpcConnection, limit: Duration) -> Result<(), RpcFailure> {
    let to = line.shared.to;
    match line.send(HELLO, (Bytes::new(), None), limit).await {
        Sent::Answered(response) => {
            if wire::number(response.headers(), &FROM).is_none() {
                return Err(RpcFailure::Unreachable(
                    "the server at this address is not a node of a mesh".to_owned(),
                ));
            }
            let status = response.status();
            if status == StatusCode::OK && is_from(&response, &to) {
                return Ok(());
            }
            Err(refused(status, response).await)
        }
        Sent::Not => Err(RpcFailure::Unreachable("connection closed by peer".to_owned())),
        Sent::Perhaps(why) => Err(RpcFailure::Unreachable(why)),
    }
}

/// Whether the response is from the called node.
pub(super) fn is_from(response: &Response<Received>, to: &RpcTarget) -> bool {
    wire::number(response.headers(), &FROM) == Some(to.node)
}

/// Reads the reason of a rejection.
pub(super) async fn refused(status: StatusCode, response: Response<Received>) -> RpcFailure {
    let text = wire::read(response.into_body(), LONGEST_TEXT, None).await;
    let text = text.map(|(text, _)| String::from_utf8_lossy(&text).into_owned()).unwrap_or_default();
    match status {
        StatusCode::BAD_GATEWAY => RpcFailure::Broken(text),
        _ => RpcFailure::Refused { status, text },
    }
}

/// Formats an error with all its causes: hyper's errors name the protocol, their causes the reason.
pub(super) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()).map(ToString::to_string) {
        if !text.ends_with(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
