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
    error::RpcFailure,
    operator_signature::sign_call,
    verified_nodes::NodeIdentityError,
    wire::{
        self, Activity, CLUSTER, CountingStream, DEADLINE, FROM, HELLO, IncomingBody, MAX_REJECTION_TEXT,
        OPERATOR, TO, Traffic,
    },
};
use outrigger_client::grpc::is_refused;
use outrigger_identity::{Alpn, AnyMemberTls};
use outrigger_net::{self as net, tls};
use outrigger_rt::{Spawner, clock};
use outrigger_types::{Credential, EndpointAddress, Mono, short_duration};

/// Minimum interval between connection attempts, so that calls to a dead peer do not each open a connection.
pub(super) const BACKOFF: Duration = Duration::from_millis(50);
/// A connection without calls is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for closing a connection without calls in progress.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// This node as a caller, with its credentials.
pub(super) struct CallerIdentity {
    pub(super) cluster: HeaderValue,
    pub(super) node: HeaderValue,
    pub(super) tls: Option<AnyMemberTls>,
    /// Proved identities of nodes; `None` accepts all.
    pub(super) verified: Option<Arc<VerifiedNodes>>,
    /// Runtime of all connections, whichever task needs one first: heartbeats must not wait for the thread of an admin
    /// call.
    pub(super) spawner: Spawner,
}

impl CallerIdentity {
    /// A number that changes when older connections must not be used any more.
    fn epoch(&self) -> u64 {
        self.tls.as_ref().map_or(0, AnyMemberTls::epoch)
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
    identity: Arc<CallerIdentity>,
    to: RpcTarget,
    activity: Arc<Activity>,
    traffic: Arc<Traffic>,
    /// The peer rejected a call; the connection takes no further ones.
    is_closed: AtomicBool,
    /// Reason why the connection was closed.
    close_reason: OnceLock<&'static str>,
}

impl SharedConnection {
    /// Builds the head of a call with the time limit `limit`.
    fn request(&self, method: &str, length: usize, limit: Duration) -> Result<Request<()>, http::Error> {
        let Self { identity, to, .. } = self;
        // Rounded up, so that the server's deadline is not earlier than ours.
        let limit = u64::try_from(limit.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
        Request::post(format!("http://{}{}{method}", to.address, wire::PATH_PREFIX))
            .version(Version::HTTP_2)
            .header(CLUSTER, identity.cluster.clone())
            .header(FROM, identity.node.clone())
            .header(TO, HeaderValue::from(to.node))
            .header(DEADLINE, HeaderValue::from(limit))
            .header(CONTENT_LENGTH, HeaderValue::from(length))
            .body(())
    }
}

/// State of a connection.
#[derive(Clone)]
enum LinkState {
    Dialling,
    Up(RpcConnection),
    /// Not connected; no attempt before `retry_at`.
    Down {
        retry_at: Mono,
        failure: RpcFailure,
    },
    /// Closed for new calls.
    Closed,
}

/// The connection to one peer in one lane. Dropping it closes the connection and aborts its calls.
pub(super) struct Link {
    pub(super) to: RpcTarget,
    lane: Lane,
    current: Mutex<Current>,
    /// Limits the calls in progress.
    pub(super) permits: Semaphore,
}

#[derive(Default)]
struct Current {
    state: Option<watch::Receiver<LinkState>>,
    /// The task of the current connection, and those of older ones that finish their calls.
    tasks: JoinSet<()>,
}

impl Link {
    pub(super) fn new(to: RpcTarget, lane: Lane) -> Self {
        Self { to, lane, current: Mutex::default(), permits: Semaphore::new(wire::MAX_STREAMS as usize) }
    }

    /// Returns the connection, and opens it if needed. Concurrent callers share one attempt, which continues if they
    /// are dropped. `None` if the connection has already been closed. Cancel-safe.
    pub(super) async fn connect(
        &self,
        identity: &Arc<CallerIdentity>,
    ) -> Result<Option<RpcConnection>, RpcFailure> {
        let mut state = self.state(identity);
        let reached = state.wait_for(|state| !matches!(state, LinkState::Dialling)).await;
        match reached.map(|state| state.clone()) {
            Ok(LinkState::Up(conn)) => Ok(Some(conn)),
            Ok(LinkState::Down { failure, .. }) => Err(failure),
            Ok(LinkState::Dialling | LinkState::Closed) | Err(_) => Ok(None),
        }
    }

    fn state(&self, identity: &Arc<CallerIdentity>) -> watch::Receiver<LinkState> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        while current.tasks.try_join_next().is_some() {}
        if let Some(state) = &current.state {
            let is_usable = match &*state.borrow() {
                LinkState::Dialling => state.has_changed().is_ok(),
                LinkState::Up(conn) => conn.epoch == identity.epoch() && !conn.shared.is_closed.load(Relaxed),
                LinkState::Down { retry_at, .. } => clock::now() < *retry_at,
                LinkState::Closed => false,
            };
            if is_usable {
                return state.clone();
            }
        }
        let (sender, receiver) = watch::channel(LinkState::Dialling);
        identity
            .spawner
            .spawn(&mut current.tasks, run_connection(Arc::clone(identity), self.to, self.lane, sender));
        current.state = Some(receiver.clone());
        receiver
    }
}

/// Result of sending a call.
pub(super) enum SendOutcome {
    /// The head of the response.
    Responded(Response<IncomingBody>),
    /// The peer did not receive the call, and will not.
    NotSent,
    /// The call may have been sent, but failed for this reason.
    MaybeSent(String),
}

impl RpcConnection {
    /// Sends a call and waits for the head of the response. Cancel-safe: dropping the future cancels the call.
    pub(super) async fn send(
        self,
        method: &str,
        (body, token): (Bytes, Option<&Credential>),
        limit: Duration,
    ) -> SendOutcome {
        let Self { mut sender, shared, .. } = self;
        // A valid address and method always form a valid request.
        let Ok(mut request) = shared.request(method, body.len(), limit) else { return SendOutcome::NotSent };
        let signature =
            token.and_then(|token| sign_call(token, shared.to.node, method, &body, clock::wall_ms()));
        if let Some(signature) = signature {
            request.headers_mut().insert(OPERATOR, signature);
        }
        let written = shared.traffic.writes();
        let is_empty = body.is_empty();
        // Head and body are queued before the connection is driven again, so that they leave in one write. A long body
        // waits in `h2` for the peer's window; it shares its memory with the caller and is released with the call.
        let Ok((response, mut stream)) = sender.send_request(request, is_empty) else {
            shared.is_closed.store(true, Relaxed);
            return SendOutcome::NotSent;
        };
        if !is_empty {
            // If the connection was closed meanwhile, the response has the error.
            let _ = stream.send_data(body, true);
        }
        match response.await {
            Ok(response) => {
                let (head, body) = response.into_parts();
                let body = IncomingBody::new(&head.headers, body);
                SendOutcome::Responded(Response::from_parts(head, body))
            }
            Err(error) if is_refused(&error) => {
                shared.is_closed.fetch_or(error.is_go_away(), Relaxed);
                SendOutcome::NotSent
            }
            // The connection was closed. Its driver reads before it writes, so a connection that the peer has already
            // closed is detected before a call is sent.
            Err(error) if !error.is_reset() && shared.traffic.writes() == written => {
                shared.is_closed.store(true, Relaxed);
                SendOutcome::NotSent
            }
            Err(error) => SendOutcome::MaybeSent(
                shared.close_reason.get().map_or_else(|| with_causes(&error), |reason| (*reason).to_owned()),
            ),
        }
    }

    /// Calls in progress, which keep the connection from being closed as idle.
    pub(super) fn activity(&self) -> &Arc<Activity> {
        &self.shared.activity
    }
}

impl Lane {
    /// Time limit for opening a connection.
    fn connect_timeout(self) -> Duration {
        match self {
            // Three round trips, on any link that is fast enough for heartbeats.
            Self::Heartbeat => Duration::from_secs(2),
            Self::Log | Self::Bulk => Duration::from_secs(3),
        }
    }
}

type OutboundConnection = client::Connection<CountingStream, Bytes>;

/// An open connection with its driver.
struct Established {
    conn: RpcConnection,
    connection: Box<OutboundConnection>,
    pings: Option<PingPong>,
    /// Time until the peer's certificate expires or the connection reaches its maximum age.
    lifetime: Duration,
}

/// Reason why a connection takes no more calls.
enum CloseReason {
    /// The connection is broken.
    Broken(String),
    /// The peer accepts no more calls, but responds to those in progress.
    GoAway,
    /// This side replaces or closes the connection.
    Retired,
}

/// Opens, drives and closes a connection, and publishes its state in `state`.
async fn run_connection(
    identity: Arc<CallerIdentity>,
    to: RpcTarget,
    lane: Lane,
    state: watch::Sender<LinkState>,
) {
    let started = clock::now();
    let limit = lane.connect_timeout();
    let dialled = timeout(limit, establish(&identity, &to, limit)).await;
    let dialled = dialled.unwrap_or_else(|_| {
        Err(RpcFailure::Unreachable(format!("connection timed out after {}", short_duration(limit))))
    });
    let Established { conn, mut connection, pings, lifetime } = match dialled {
        Ok(dialled) => dialled,
        Err(failure) => {
            tracing::debug!(node = %format_args!("{:016x}", to.node), address = %to.address, ?lane, error = %failure, "cannot open an RPC connection to another sidecar");
            state.send_replace(LinkState::Down { retry_at: clock::now().after(BACKOFF), failure });
            return;
        }
    };
    let (shared, mut sender) = (Arc::clone(&conn.shared), conn.sender.clone());
    let mut ping_timeout = pin!(wait_for_ping_timeout(&shared, pings));
    state.send_replace(LinkState::Up(conn));
    let end = tokio::select! {
        end = drive(&mut connection, &mut sender) => end,
        () = ping_timeout.as_mut() => CloseReason::Broken(NO_PING_RESPONSE.to_owned()),
        // A newer connection has replaced this one.
        () = state.closed() => CloseReason::Retired,
        () = sleep(lifetime) => CloseReason::Retired,
        () = shared.activity.wait_for_idle(IDLE_TIMEOUT, IDLE_TIMEOUT) => CloseReason::Retired,
    };
    drop(sender);
    let retry_at = started.after(BACKOFF);
    let is_early = clock::now() < retry_at;
    let down =
        |reason: &str| LinkState::Down { retry_at, failure: RpcFailure::Unreachable(reason.to_owned()) };
    state.send_replace(match &end {
        // The next attempt follows at once, unless the connection broke immediately.
        CloseReason::Broken(reason) if is_early => down(reason),
        CloseReason::GoAway if is_early => down("connection closed by peer"),
        CloseReason::Broken(_) | CloseReason::GoAway | CloseReason::Retired => LinkState::Closed,
    });
    match end {
        // Returns calls that are still queued on the connection.
        CloseReason::Broken(_) => drop(connection),
        CloseReason::GoAway | CloseReason::Retired => {
            let finishing = async {
                tokio::select! {
                    () = drain_connection(&mut connection, &shared.activity) => {}
                    () = ping_timeout => {}
                }
            };
            let _ = timeout(wire::MAX_CALL_DURATION, finishing).await;
        }
    }
}

const NO_PING_RESPONSE: &str = "the peer does not respond to pings";

/// Completes when the peer stops responding.
async fn wait_for_ping_timeout(shared: &SharedConnection, pings: Option<PingPong>) {
    shared.traffic.wait_for_ping_timeout(pings).await;
    let _ = shared.close_reason.set(NO_PING_RESPONSE);
}

/// Drives a connection until it is closed or takes no more calls.
async fn drive(connection: &mut OutboundConnection, sender: &mut SendRequest<Bytes>) -> CloseReason {
    poll_fn(|cx| match Pin::new(&mut *connection).poll(cx) {
        Poll::Ready(Ok(())) => Poll::Ready(CloseReason::Broken("connection closed by peer".to_owned())),
        Poll::Ready(Err(error)) => Poll::Ready(CloseReason::Broken(with_causes(&error))),
        // The peer may have announced that it accepts no more calls.
        Poll::Pending => match sender.poll_ready(cx) {
            Poll::Ready(Err(_)) => Poll::Ready(CloseReason::GoAway),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        },
    })
    .await
}

/// Drives a connection until all calls have finished, then closes it.
async fn drain_connection(connection: &mut OutboundConnection, activity: &Activity) {
    loop {
        tokio::select! {
            _ = &mut *connection => return,
            () = activity.finished() => {}
        }
        // `h2` closes the connection when nothing can be sent on it any more, but does not wake the task for that.
        if timeout(CLOSE_TIMEOUT, &mut *connection).await.is_ok() || activity.is_idle() {
            return;
        }
    }
}

/// Connects to the peer, and checks that it is the expected node.
async fn establish(
    identity: &Arc<CallerIdentity>,
    to: &RpcTarget,
    limit: Duration,
) -> Result<Established, RpcFailure> {
    let epoch = identity.epoch();
    let dialled = net::dial(&EndpointAddress::Tcp(to.address), limit).await;
    let plain = dialled.map_err(|error| RpcFailure::Unreachable(with_causes(&error)))?;
    let (stream, lifetime) = match &identity.tls {
        None => (plain, wire::MAX_CONNECTION_AGE),
        Some(tls) => {
            let connected = tls::connect_any_member(plain, tls, Alpn::Http2, limit).await;
            let (stream, facts) = connected.map_err(|error| RpcFailure::of_handshake(&error))?;
            if let Some(verified) = &identity.verified
                && let Err(error) = verified.check_callee(to.node, &facts.id, facts.machine)
            {
                verified
                    .log_rejection("RPC call not sent: the peer has not proved its node identity", &error);
                return Err(match error {
                    NodeIdentityError::Unknown(_) => RpcFailure::Unverified(error.to_string()),
                    NodeIdentityError::WrongService { .. } => RpcFailure::Unreachable(error.to_string()),
                });
            }
            let left = facts.not_after.duration_since(clock::wall()).unwrap_or_default();
            (stream, wire::MAX_CONNECTION_AGE.min(left))
        }
    };
    let shared = Arc::new(SharedConnection {
        identity: Arc::clone(identity),
        to: *to,
        activity: Arc::default(),
        traffic: Arc::default(),
        is_closed: AtomicBool::default(),
        close_reason: OnceLock::new(),
    });
    let handshake = client::Builder::new()
        .initial_window_size(wire::STREAM_WINDOW)
        .initial_connection_window_size(wire::CONNECTION_WINDOW)
        .max_header_list_size(wire::MAX_HEADER_SIZE)
        .max_concurrent_reset_streams(wire::MAX_STREAMS as usize)
        .max_send_buffer_size(wire::SEND_BUFFER)
        .enable_push(false)
        // For the greeting. The peer's settings, which arrive before its response, set the actual limit.
        .initial_max_send_streams(1)
        .handshake(CountingStream::new(stream, Arc::clone(&shared.traffic)))
        .await;
    let (sender, connection) =
        handshake.map_err(|error| RpcFailure::of_new_connection(&error, with_causes(&error)))?;
    let mut connection = Box::new(connection);
    let pings = connection.ping_pong();
    let conn = RpcConnection { sender, shared, epoch };
    let connection = confirm_peer(&conn, connection, limit).await?;
    Ok(Established { conn, connection, pings, lifetime })
}

/// Returns the connection if the peer is the expected node.
async fn confirm_peer(
    conn: &RpcConnection,
    mut connection: Box<OutboundConnection>,
    limit: Duration,
) -> Result<Box<OutboundConnection>, RpcFailure> {
    let mut hello = pin!(send_hello(conn.clone(), limit));
    let ended = tokio::select! {
        result = hello.as_mut() => return result.map(|()| connection),
        ended = connection.as_mut() => ended,
    };
    // The response may have arrived just before the end. Otherwise the greeting fails now.
    drop(connection);
    let failure = match ended {
        Ok(()) => RpcFailure::Unreachable("connection closed by peer".to_owned()),
        Err(error) => RpcFailure::of_new_connection(&error, with_causes(&error)),
    };
    Err(match hello.await {
        Err(refused @ RpcFailure::Refused { .. }) => refused,
        Ok(()) | Err(_) => failure,
    })
}

/// Asks the peer to confirm that it is the expected node, before confidential data is sent. In TLS 1.3, this also shows
/// whether the peer accepted our certificate.
async fn send_hello(conn: RpcConnection, limit: Duration) -> Result<(), RpcFailure> {
    let to = conn.shared.to;
    match conn.send(HELLO, (Bytes::new(), None), limit).await {
        SendOutcome::Responded(response) => {
            if wire::header_number(response.headers(), &FROM).is_none() {
                return Err(RpcFailure::Unreachable(
                    "the server at this address is not a node of a mesh".to_owned(),
                ));
            }
            let status = response.status();
            if status == StatusCode::OK && is_from(&response, &to) {
                return Ok(());
            }
            Err(read_rejection(status, response).await)
        }
        SendOutcome::NotSent => Err(RpcFailure::Unreachable("connection closed by peer".to_owned())),
        // HTTP/2 keeps only the text of an alert.
        SendOutcome::MaybeSent(reason) => {
            Err(RpcFailure::of_new_connection(&std::io::Error::other(reason.clone()), reason))
        }
    }
}

/// Whether the response is from the called node.
pub(super) fn is_from(response: &Response<IncomingBody>, to: &RpcTarget) -> bool {
    wire::header_number(response.headers(), &FROM) == Some(to.node)
}

/// Reads the reason of a rejection.
pub(super) async fn read_rejection(status: StatusCode, response: Response<IncomingBody>) -> RpcFailure {
    let text = wire::read_body(response.into_body(), MAX_REJECTION_TEXT, None).await;
    let text = text.map(|(text, _)| String::from_utf8_lossy(&text).into_owned()).unwrap_or_default();
    match status {
        StatusCode::BAD_GATEWAY => RpcFailure::Aborted(text),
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
