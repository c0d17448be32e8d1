//! The RPC port of a node: accepts, authenticates and closes connections, and handles their calls. Rejects calls for
//! other nodes, reads bodies and enforces deadlines.

use std::{
    future::poll_fn,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use h2::{
    Reason, RecvStream, SendStream,
    server::{self, SendResponse},
};
use http::{HeaderValue, Request, Response, StatusCode, header::CONTENT_LENGTH};
use tokio::{
    net::TcpStream,
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{sleep, timeout, timeout_at},
};

use super::{
    Answering, Call, Method, OperatorSignature, Own, Refusal, VerifiedNodes,
    wire::{
        self, Activity, Budget, CallHeaders, CountingStream, FROM, HELLO, LARGEST, LONGEST_TEXT, OPERATOR,
        ReadError, Received, Traffic,
    },
};
use crate::{
    identity::{Alpn, CertificateDer, MeshTls},
    net::{self, BindError, Stream, TcpAcceptor, tls},
    rt::{DrainWatch, Phase, clock},
    telemetry::shortened,
    types::SpiffeId,
};

/// Maximum number of authenticated connections: three from each of 85 peers.
const MAX_CONNECTIONS: usize = 256;
/// Maximum number of additional connections that are not authenticated yet, so that unknown clients cannot use up the
/// connections for peers.
const MAX_STRANGERS: usize = 64;
/// Time limit for the TLS handshake.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(3);
/// Time limit for the first call after the handshake; clients send it at once.
const FIRST_CALL: Duration = Duration::from_secs(10);
/// A connection without calls is closed after this time; clients close theirs earlier.
const IDLE: Duration = Duration::from_secs(90);
/// Maximum age of a connection, a little longer than on the client side, so that the client replaces it between two
/// calls.
const LIFE: Duration = wire::LIFE.saturating_add(Duration::from_secs(60));
/// Time limit for calls in progress when a connection is closed.
const LAST_ANSWER: Duration = Duration::from_secs(5);
/// Time limit for reporting to the peer which of its calls were received.
const LAST_WORDS: Duration = Duration::from_millis(100);
/// Maximum duration of a stream: the longest call, and some time to send its response.
const STREAM_LIFE: Duration = wire::LONGEST.saturating_add(Duration::from_secs(10));
/// Maximum number of calls cancelled before they were accepted. Between peers, cancelling all calls of a connection at
/// once is not an attack.
const MAX_GIVEN_UP: usize = 256;

/// The RPC port of this node, bound.
pub struct Rpc {
    accepting: TcpAcceptor,
    local: SocketAddr,
    mesh: Option<Arc<MeshTls>>,
    known: Option<Arc<VerifiedNodes>>,
    closes: Phase,
    own: Own,
}

impl Rpc {
    /// Binds `address`; with port 0 the system chooses a port. With `mesh`, only members of its trust domain can
    /// connect; without, any client can. Call it on the runtime that will run the server.
    ///
    /// # Errors
    /// The kernel's error; no socket stays open.
    pub fn bind(address: SocketAddr, mesh: Option<Arc<MeshTls>>, own: Own) -> Result<Self, BindError> {
        let failed = |source| BindError { address, source };
        let socket = net::bind(address, 1)?.pop();
        let socket = socket.ok_or_else(|| failed(std::io::ErrorKind::NotFound.into()))?;
        let local = socket.local_addr().map_err(failed)?;
        let accepting = TcpAcceptor::new(socket).map_err(failed)?;
        Ok(Self { accepting, local, mesh, known: None, closes: Phase::Draining, own })
    }

    /// With mTLS, rejects callers whose node has not proved to belong to the service in their certificate.
    pub fn with_verified_nodes(mut self, known: Arc<VerifiedNodes>) -> Self {
        self.known = Some(known);
        self
    }

    /// Keeps the port open until [`Phase::Stopped`], because peers need it to the end.
    pub fn until_stopped(mut self) -> Self {
        self.closes = Phase::Stopped;
        self
    }

    /// The local address of the port.
    pub fn local_address(&self) -> SocketAddr {
        self.local
    }

    /// Serves calls with `answering`. At [`Phase::Draining`] (or as set by [`Rpc::until_stopped`]) the port closes, and
    /// calls in progress have five seconds, or until [`Phase::Stopped`]; then they are aborted. When this future has
    /// returned or is dropped, no call is in progress.
    pub async fn run(self, answering: Arc<dyn Answering>, mut drain: DrainWatch) {
        let Self { accepting, local, mesh, known, closes, own } = self;
        tracing::info!(address = %local, node = %format_args!("{:016x}", own.node), "RPC listener started");
        let port = Arc::new(Port {
            cluster: wire::cluster_value(&own),
            node: own.node,
            mesh,
            known,
            closes,
            answering,
            budget: Budget::default(),
        });
        let mut connections = JoinSet::new();
        let watch = drain.clone();
        tokio::select! {
            () = drain.reached(closes) => {}
            () = accept(&port, accepting, &mut connections, &watch) => {}
        }
        while connections.join_next().await.is_some() {}
    }
}

/// Accepts connections forever.
async fn accept(
    port: &Arc<Port>,
    mut accepting: TcpAcceptor,
    connections: &mut JoinSet<()>,
    drain: &DrainWatch,
) {
    let strangers = Arc::new(Semaphore::new(MAX_STRANGERS));
    let places = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let (stream, peer) = tokio::select! {
            accepted = accepting.accept() => accepted,
            Some(ended) = connections.join_next() => {
                if let Err(error) = ended && error.is_panic() {
                    tracing::error!(%error, "RPC connection task panicked");
                }
                continue;
            }
        };
        // Closed without a response, since a handshake would cost the resources that the limit protects.
        let Ok(stranger) = Arc::clone(&strangers).try_acquire_owned() else { continue };
        let (port, places, drain) = (Arc::clone(port), Arc::clone(&places), drain.clone());
        connections.spawn(connection(port, stream, peer, stranger, places, drain));
    }
}

/// Serves one client. `stranger` is the permit of an unauthenticated connection, `places` has those for authenticated
/// ones.
async fn connection(
    port: Arc<Port>,
    stream: TcpStream,
    peer: SocketAddr,
    stranger: OwnedSemaphorePermit,
    places: Arc<Semaphore>,
    mut drain: DrainWatch,
) {
    // A failure only costs latency.
    let _ = stream.set_nodelay(true);
    let proved = tokio::select! {
        proved = prove(&port, Stream::Tcp(stream)) => proved,
        () = drain.reached(port.closes) => return,
    };
    let (stream, proof, life) = match proved {
        Ok(proved) => proved,
        Err(error) => {
            tracing::debug!(%peer, error, "RPC client rejected");
            return;
        }
    };
    let Ok(_place) = places.try_acquire_owned() else {
        tracing::debug!(%peer, "RPC client rejected: too many connections");
        return;
    };
    drop(stranger);
    let activity = Arc::new(Activity::default());
    let seat = Arc::new(RpcConnectionState { port, proof, activity, out: Notify::new() });
    serve(stream, peer, seat, life, drain).await;
}

/// Authenticates the client. Returns its identity and how long the connection may stay open.
async fn prove(port: &Port, stream: Stream) -> Result<(Stream, Option<Proof>, Duration), String> {
    let Some(mesh) = &port.mesh else { return Ok((stream, None, LIFE)) };
    // Read before the handshake, so that a change during the handshake causes another verification.
    let epoch = mesh.epoch();
    let accepted = tls::accept(stream, mesh.members(), HANDSHAKE_LIMIT).await;
    let accepted = accepted.map_err(|error| error.to_string())?;
    if accepted.alpn != Some(Alpn::Http2) {
        return Err("the client did not negotiate HTTP/2".to_owned());
    }
    let left = accepted.caller.not_after.duration_since(clock::wall()).unwrap_or_default();
    let proof = Proof { id: accepted.caller.id, chain: accepted.chain, epoch: AtomicU64::new(epoch) };
    Ok((accepted.stream, Some(proof), LIFE.min(left)))
}

type InboundConnection = server::Connection<CountingStream, Bytes>;

/// Performs the HTTP/2 handshake.
async fn shake_hands(stream: Stream, traffic: &Arc<Traffic>) -> Result<Box<InboundConnection>, h2::Error> {
    let handshake = server::Builder::new()
        .max_concurrent_streams(wire::STREAMS)
        .max_pending_accept_reset_streams(MAX_GIVEN_UP)
        .initial_window_size(wire::STREAM_WINDOW)
        .initial_connection_window_size(wire::CONNECTION_WINDOW)
        .max_header_list_size(wire::LARGEST_HEAD)
        .max_send_buffer_size(wire::SEND_BUFFER)
        .handshake(CountingStream::new(stream, Arc::clone(traffic)));
    // On the heap, because the type is large and there are many.
    Ok(Box::new(handshake.await?))
}

/// Serves the calls of one connection for at most `life`.
async fn serve(
    stream: Stream,
    peer: SocketAddr,
    seat: Arc<RpcConnectionState>,
    life: Duration,
    mut drain: DrainWatch,
) {
    let traffic = Arc::new(Traffic::default());
    let shaken = tokio::select! {
        shaken = timeout(FIRST_CALL, shake_hands(stream, &traffic)) => shaken,
        () = drain.reached(seat.port.closes) => return,
    };
    let mut connection = match shaken {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "RPC connection failed");
            return;
        }
        Err(_) => return,
    };
    let mut silence = pin!(traffic.silence(connection.ping_pong()));
    let mut answers = JoinSet::new();
    let ended = tokio::select! {
        ended = receive(&mut connection, &seat, &mut answers) => Some(ended),
        () = silence.as_mut() => Some(Ok(())),
        () = drain.reached(seat.port.closes) => None,
        () = sleep(life) => None,
        () = seat.out.notified() => None,
        () = seat.activity.quiet(FIRST_CALL, IDLE) => None,
    };
    let ended = match ended {
        Some(ended) => Some(ended),
        None => {
            connection.graceful_shutdown();
            tokio::select! {
                ended = timeout(LAST_ANSWER, receive(&mut connection, &seat, &mut answers)) => ended.ok(),
                () = silence => Some(Ok(())),
                () = drain.reached(Phase::Stopped) => None,
            }
        }
    };
    answers.shutdown().await;
    match ended {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::debug!(%peer, %error, "RPC connection failed"),
        // Calls that are still in transit were not received, and can be sent to another node.
        None => {
            connection.abrupt_shutdown(Reason::NO_ERROR);
            let _ = timeout(LAST_WORDS, poll_fn(|cx| connection.poll_closed(cx))).await;
        }
    }
}

/// Accepts calls and handles each in a task of its own, until the connection is closed. The owner of the tasks drops
/// unfinished ones.
async fn receive(
    connection: &mut InboundConnection,
    seat: &Arc<RpcConnectionState>,
    answers: &mut JoinSet<()>,
) -> Result<(), h2::Error> {
    while let Some(call) = connection.accept().await {
        let (request, respond) = call?;
        while let Some(ended) = answers.try_join_next() {
            if let Err(error) = ended
                && error.is_panic()
            {
                tracing::error!(%error, "RPC handler panicked");
            }
        }
        let answering = answer(Arc::clone(seat), request, respond);
        answers.spawn(async move {
            // After this time, the handler only waits for a peer that does not read.
            let _ = timeout(STREAM_LIFE, answering).await;
        });
    }
    Ok(())
}

/// State that all connections of a port share.
struct Port {
    cluster: HeaderValue,
    node: u64,
    mesh: Option<Arc<MeshTls>>,
    /// Proved identities of nodes; `None` accepts all.
    known: Option<Arc<VerifiedNodes>>,
    /// Phase of the shutdown in which the port closes.
    closes: Phase,
    answering: Arc<dyn Answering>,
    budget: Budget,
}

/// State of one connection.
struct RpcConnectionState {
    port: Arc<Port>,
    /// `None` without mTLS.
    proof: Option<Proof>,
    activity: Arc<Activity>,
    /// Notified when the client's certificate is no longer trusted.
    out: Notify,
}

/// The client's proved identity.
struct Proof {
    id: SpiffeId,
    chain: Vec<CertificateDer<'static>>,
    /// [`MeshTls::epoch`] of the last verification.
    epoch: AtomicU64,
}

impl RpcConnectionState {
    /// Whether the client's certificate is still trusted. Verifies it again whenever that may have changed.
    fn is_believed(&self) -> bool {
        let (Some(mesh), Some(proof)) = (&self.port.mesh, &self.proof) else { return true };
        let epoch = mesh.epoch();
        if proof.epoch.load(Relaxed) == epoch {
            return true;
        }
        let is_believed = mesh.accepts_client(&proof.chain, clock::wall());
        if is_believed {
            proof.epoch.store(epoch, Relaxed);
        } else {
            self.out.notify_one();
        }
        is_believed
    }
}

/// Handles a request. If the client cancels it, its processing is dropped.
async fn answer(
    seat: Arc<RpcConnectionState>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let _in_progress = seat.activity.enter();
    let answered = tokio::select! {
        answered = answer_call(&seat, request) => answered,
        _ = poll_fn(|cx| respond.poll_reset(cx)) => return,
    };
    let (status, body) = match answered {
        Ok(body) => (StatusCode::OK, body),
        Err(Refusal { status, text }) => {
            let is_refusal = status.is_client_error() || status.is_server_error();
            let status = if is_refusal { status } else { StatusCode::INTERNAL_SERVER_ERROR };
            (status, Bytes::copy_from_slice(shortened(&text, LONGEST_TEXT).as_bytes()))
        }
    };
    let mut response = Response::new(());
    *response.status_mut() = status;
    response.headers_mut().insert(FROM, HeaderValue::from(seat.port.node));
    response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
    // Fails if the client is gone.
    if let Ok(stream) = respond.send_response(response, body.is_empty()) {
        let _ = send(stream, body).await;
    }
}

/// Maximum number of bytes passed to `h2` at once: small compared to [`wire::SEND_BUFFER`], large enough for few
/// chunks.
const PIECE: usize = 64 * 1024;

/// Sends a body. A short one is queued before the connection is driven again, and leaves together with the head. A long
/// one is sent in chunks as the client's window allows: for a client that does not read, little more than one copy of
/// the body is held, and it is released when this future is dropped.
async fn send(mut stream: SendStream<Bytes>, mut body: Bytes) -> Result<(), h2::Error> {
    if body.len() <= PIECE {
        return if body.is_empty() { Ok(()) } else { stream.send_data(body, true) };
    }
    while !body.is_empty() {
        stream.reserve_capacity(body.len().min(PIECE));
        let room = match stream.capacity() {
            0 => match poll_fn(|cx| stream.poll_capacity(cx)).await {
                Some(room) => room?,
                None => return Ok(()),
            },
            room => room,
        };
        let piece = body.split_to(room.min(body.len()));
        if !piece.is_empty() {
            stream.send_data(piece, body.is_empty())?;
        }
    }
    Ok(())
}

async fn answer_call(seat: &RpcConnectionState, request: Request<RecvStream>) -> Result<Bytes, Refusal> {
    let port = &seat.port;
    if !seat.is_believed() {
        return Err(Refusal::new(StatusCode::FORBIDDEN, "the certificate is no longer trusted"));
    }
    let name = request.uri().path().strip_prefix(wire::PREFIX);
    let method = name.filter(|_| request.method() == http::Method::POST).and_then(Method::parse);
    let method = method.ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, "there is no such method"))?;
    let CallHeaders { from, limit } = CallHeaders::read(request.headers(), &port.cluster, port.node)?;
    if method.as_str() == HELLO {
        return Ok(Bytes::new());
    }
    if let (Some(known), Some(proof)) = (&port.known, &seat.proof)
        && let Err(error) = known.check_identity(from, &proof.id)
    {
        known.log_rejection("RPC call rejected: the caller has not proved its node identity", &error);
        return Err(Refusal::new(StatusCode::FORBIDDEN, error.to_string()));
    }
    let late = || Refusal::new(StatusCode::GATEWAY_TIMEOUT, "the deadline has passed");
    if limit == Duration::ZERO {
        return Err(late());
    }
    let deadline = clock::now().after(limit);
    let answering = async {
        let (head, body) = request.into_parts();
        let read = wire::read(Received::new(&head.headers, body), LARGEST, Some(&port.budget)).await;
        // The budget is released after the response is ready; the body may be dropped earlier.
        let (body, _held) = read.map_err(|error| not_read(&error))?;
        let caller = seat.proof.as_ref().map(|proof| proof.id.clone());
        let read = |value| OperatorSignature::read(value, port.node, method.as_str(), &body);
        let vouched = head.headers.get(OPERATOR).and_then(read);
        port.answering.answer(Call { method, from, caller, vouched, body, deadline }).await
    };
    let answer = timeout_at(clock::instant(deadline), answering).await.map_err(|_| late())??;
    if answer.len() > LARGEST {
        let text = format!("the response is longer than {LARGEST} bytes");
        return Err(Refusal::new(StatusCode::BAD_GATEWAY, text));
    }
    Ok(answer)
}

fn not_read(error: &ReadError<h2::Error>) -> Refusal {
    let status = match error {
        ReadError::TooLong(_) => StatusCode::PAYLOAD_TOO_LARGE,
        ReadError::NoRoom => StatusCode::SERVICE_UNAVAILABLE,
        ReadError::Broken(_) => StatusCode::BAD_REQUEST,
    };
    Refusal::new(status, format!("cannot read the body: {error}"))
}
