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
    Call, CallHandler, LocalNode, Method, OperatorSignature, Refusal, VerifiedNodes,
    wire::{
        self, Activity, Budget, CallHeaders, CountingStream, FROM, HELLO, IncomingBody, MAX_BODY_SIZE,
        MAX_REJECTION_TEXT, OPERATOR, ReadError, Traffic,
    },
};
use outrigger_identity::{Alpn, CertificateDer, MeshTls, ca::MachineId};
use outrigger_net::{self as net, BindError, Stream, TcpAcceptor, tls};
use outrigger_rt::{DrainWatch, Phase, clock};
use outrigger_telemetry::truncate_str;
use outrigger_types::SpiffeId;

/// Maximum number of authenticated connections: two from each client in a mesh of 2000, which all may ask one leader.
const MAX_CONNECTIONS: usize = 4096;
/// Maximum number of additional connections that are not authenticated yet, so that unknown clients cannot use up the
/// connections for peers.
const MAX_UNAUTHENTICATED: usize = 64;
/// Time limit for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the first call after the handshake; clients send it at once.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection without calls is closed after this time; clients close theirs earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum age of a connection, a little longer than on the client side, so that the client replaces it between two
/// calls.
const MAX_CONNECTION_AGE: Duration = wire::MAX_CONNECTION_AGE.saturating_add(Duration::from_secs(60));
/// Time limit for calls in progress when a connection is closed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for reporting to the peer which of its calls were received.
const GOAWAY_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum duration of a stream: the longest call, and some time to send its response.
const STREAM_TIMEOUT: Duration = wire::MAX_CALL_DURATION.saturating_add(Duration::from_secs(10));
/// Maximum number of calls cancelled before they were accepted. Between peers, cancelling all calls of a connection at
/// once is not an attack.
const MAX_PENDING_RESETS: usize = 256;

/// The RPC port of this node, bound.
pub struct RpcServer {
    acceptor: TcpAcceptor,
    local: SocketAddr,
    mesh: Option<Arc<MeshTls>>,
    verified: Option<Arc<VerifiedNodes>>,
    close_phase: Phase,
    local_node: LocalNode,
}

impl RpcServer {
    /// Binds `address`; with port 0 the system chooses a port. With `mesh`, only members of its trust domain can
    /// connect; without, any client can. Call it on the runtime that will run the server.
    ///
    /// # Errors
    /// The kernel's error; no socket stays open.
    pub fn bind(
        address: SocketAddr,
        mesh: Option<Arc<MeshTls>>,
        local_node: LocalNode,
    ) -> Result<Self, BindError> {
        let failed = |source| BindError { address, source };
        let socket = net::bind(address, 1)?.pop();
        let socket = socket.ok_or_else(|| failed(std::io::ErrorKind::NotFound.into()))?;
        let local = socket.local_addr().map_err(failed)?;
        let acceptor = TcpAcceptor::new(socket).map_err(failed)?;
        Ok(Self { acceptor, local, mesh, verified: None, close_phase: Phase::Draining, local_node })
    }

    /// With mTLS, rejects callers whose node has not proved to belong to the service in their certificate.
    pub fn with_verified_nodes(mut self, verified: Arc<VerifiedNodes>) -> Self {
        self.verified = Some(verified);
        self
    }

    /// Keeps the port open until [`Phase::Stopped`], because peers need it to the end.
    pub fn until_stopped(mut self) -> Self {
        self.close_phase = Phase::Stopped;
        self
    }

    /// The local address of the port.
    pub fn local_address(&self) -> SocketAddr {
        self.local
    }

    /// Serves calls with `answering`. At [`Phase::Draining`] (or as set by [`RpcServer::until_stopped`]) the port closes, and
    /// calls in progress have five seconds, or until [`Phase::Stopped`]; then they are aborted. When this future has
    /// returned or is dropped, no call is in progress.
    pub async fn run(self, answering: Arc<dyn CallHandler>, mut drain: DrainWatch) {
        let Self { acceptor, local, mesh, verified, close_phase, local_node } = self;
        tracing::info!(address = %local, node = %format_args!("{:016x}", local_node.node), "RPC listener started");
        let port = Arc::new(ServerState {
            cluster: wire::cluster_value(&local_node),
            node: local_node.node,
            mesh,
            verified,
            close_phase,
            handler: answering,
            budget: Budget::default(),
        });
        let mut connections = JoinSet::new();
        let watch = drain.clone();
        tokio::select! {
            () = drain.reached(close_phase) => {}
            () = accept(&port, acceptor, &mut connections, &watch) => {}
        }
        while connections.join_next().await.is_some() {}
    }
}

/// Accepts connections forever.
async fn accept(
    port: &Arc<ServerState>,
    mut acceptor: TcpAcceptor,
    connections: &mut JoinSet<()>,
    drain: &DrainWatch,
) {
    let handshake_permits = Arc::new(Semaphore::new(MAX_UNAUTHENTICATED));
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let (stream, peer) = tokio::select! {
            accepted = acceptor.accept() => accepted,
            Some(ended) = connections.join_next() => {
                if let Err(error) = ended && error.is_panic() {
                    tracing::error!(%error, "RPC connection task panicked");
                }
                continue;
            }
        };
        // Closed without a response, since a handshake would cost the resources that the limit protects.
        let Ok(handshake_permit) = Arc::clone(&handshake_permits).try_acquire_owned() else { continue };
        let (port, permits, drain) = (Arc::clone(port), Arc::clone(&permits), drain.clone());
        connections.spawn(handle_connection(port, stream, peer, handshake_permit, permits, drain));
    }
}

/// Serves one client. `handshake_permit` is the permit of an unauthenticated connection, `permits` has those for authenticated
/// ones.
async fn handle_connection(
    port: Arc<ServerState>,
    stream: TcpStream,
    peer: SocketAddr,
    handshake_permit: OwnedSemaphorePermit,
    permits: Arc<Semaphore>,
    mut drain: DrainWatch,
) {
    // A failure only costs latency.
    let _ = stream.set_nodelay(true);
    let authenticated = tokio::select! {
        authenticated = authenticate(&port, Stream::Tcp(stream)) => authenticated,
        () = drain.reached(port.close_phase) => return,
    };
    let (stream, client, lifetime) = match authenticated {
        Ok(authenticated) => authenticated,
        Err(error) => {
            tracing::debug!(%peer, error, "RPC client rejected");
            return;
        }
    };
    let Ok(_permit) = permits.try_acquire_owned() else {
        tracing::debug!(%peer, "RPC client rejected: too many connections");
        return;
    };
    drop(handshake_permit);
    let activity = Arc::new(Activity::default());
    let state = Arc::new(RpcConnectionState { port, client, activity, untrusted: Notify::new() });
    serve(stream, peer, state, lifetime, drain).await;
}

/// Authenticates the client. Returns its identity and how long the connection may stay open.
async fn authenticate(
    port: &ServerState,
    stream: Stream,
) -> Result<(Stream, Option<ClientIdentity>, Duration), String> {
    let Some(mesh) = &port.mesh else { return Ok((stream, None, MAX_CONNECTION_AGE)) };
    // Read before the handshake, so that a change during the handshake causes another verification.
    let epoch = mesh.epoch();
    let accepted = tls::accept(stream, mesh.members(), HANDSHAKE_TIMEOUT).await;
    let accepted = accepted.map_err(|error| error.to_string())?;
    if accepted.alpn != Some(Alpn::Http2) {
        return Err("the client did not negotiate HTTP/2".to_owned());
    }
    let left = accepted.caller.not_after.duration_since(clock::wall()).unwrap_or_default();
    let client = ClientIdentity {
        id: accepted.caller.id,
        machine: accepted.caller.machine,
        chain: accepted.chain,
        epoch: AtomicU64::new(epoch),
    };
    Ok((accepted.stream, Some(client), MAX_CONNECTION_AGE.min(left)))
}

type InboundConnection = server::Connection<CountingStream, Bytes>;

/// Performs the HTTP/2 handshake.
async fn h2_handshake(stream: Stream, traffic: &Arc<Traffic>) -> Result<Box<InboundConnection>, h2::Error> {
    let handshake = server::Builder::new()
        .max_concurrent_streams(wire::MAX_STREAMS)
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        .initial_window_size(wire::STREAM_WINDOW)
        .initial_connection_window_size(wire::CONNECTION_WINDOW)
        .max_header_list_size(wire::MAX_HEADER_SIZE)
        .max_send_buffer_size(wire::SEND_BUFFER)
        .handshake(CountingStream::new(stream, Arc::clone(traffic)));
    // On the heap, because the type is large and there are many.
    Ok(Box::new(handshake.await?))
}

/// Serves the calls of one connection for at most `lifetime`.
async fn serve(
    stream: Stream,
    peer: SocketAddr,
    state: Arc<RpcConnectionState>,
    lifetime: Duration,
    mut drain: DrainWatch,
) {
    let traffic = Arc::new(Traffic::default());
    let handshake = tokio::select! {
        handshake = timeout(FIRST_CALL_TIMEOUT, h2_handshake(stream, &traffic)) => handshake,
        () = drain.reached(state.port.close_phase) => return,
    };
    let mut connection = match handshake {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "RPC connection failed");
            return;
        }
        Err(_) => return,
    };
    let mut ping_timeout = pin!(traffic.wait_for_ping_timeout(connection.ping_pong()));
    let mut handlers = JoinSet::new();
    let ended = tokio::select! {
        ended = accept_calls(&mut connection, &state, &mut handlers) => Some(ended),
        () = ping_timeout.as_mut() => Some(Ok(())),
        () = drain.reached(state.port.close_phase) => None,
        () = sleep(lifetime) => None,
        () = state.untrusted.notified() => None,
        () = state.activity.wait_for_idle(FIRST_CALL_TIMEOUT, IDLE_TIMEOUT) => None,
    };
    let ended = match ended {
        Some(ended) => Some(ended),
        None => {
            connection.graceful_shutdown();
            tokio::select! {
                ended = timeout(DRAIN_TIMEOUT, accept_calls(&mut connection, &state, &mut handlers)) => ended.ok(),
                () = ping_timeout => Some(Ok(())),
                () = drain.reached(Phase::Stopped) => None,
            }
        }
    };
    handlers.shutdown().await;
    match ended {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::debug!(%peer, %error, "RPC connection failed"),
        // Calls that are still in transit were not received, and can be sent to another node.
        None => {
            connection.abrupt_shutdown(Reason::NO_ERROR);
            let _ = timeout(GOAWAY_TIMEOUT, poll_fn(|cx| connection.poll_closed(cx))).await;
        }
    }
}

/// Accepts calls and handles each in a task of its own, until the connection is closed. The owner of the tasks drops
/// unfinished ones.
async fn accept_calls(
    connection: &mut InboundConnection,
    state: &Arc<RpcConnectionState>,
    handlers: &mut JoinSet<()>,
) -> Result<(), h2::Error> {
    while let Some(call) = connection.accept().await {
        let (request, respond) = call?;
        while let Some(ended) = handlers.try_join_next() {
            if let Err(error) = ended
                && error.is_panic()
            {
                tracing::error!(%error, "RPC handler panicked");
            }
        }
        let handling = handle_request(Arc::clone(state), request, respond);
        handlers.spawn(async move {
            // After this time, the handler only waits for a peer that does not read.
            let _ = timeout(STREAM_TIMEOUT, handling).await;
        });
    }
    Ok(())
}

/// State that all connections of a port share.
struct ServerState {
    cluster: HeaderValue,
    node: u64,
    mesh: Option<Arc<MeshTls>>,
    /// Proved identities of nodes; `None` accepts all.
    verified: Option<Arc<VerifiedNodes>>,
    /// Phase of the shutdown in which the port closes.
    close_phase: Phase,
    handler: Arc<dyn CallHandler>,
    budget: Budget,
}

/// State of one connection.
struct RpcConnectionState {
    port: Arc<ServerState>,
    /// `None` without mTLS.
    client: Option<ClientIdentity>,
    activity: Arc<Activity>,
    /// Notified when the client's certificate is no longer trusted.
    untrusted: Notify,
}

/// The client's proved identity.
struct ClientIdentity {
    id: SpiffeId,
    machine: Option<MachineId>,
    chain: Vec<CertificateDer<'static>>,
    /// [`MeshTls::epoch`] of the last verification.
    epoch: AtomicU64,
}

impl RpcConnectionState {
    /// Whether the client's certificate is still trusted. Verifies it again whenever that may have changed.
    fn is_trusted(&self) -> bool {
        let (Some(mesh), Some(client)) = (&self.port.mesh, &self.client) else { return true };
        let epoch = mesh.epoch();
        if client.epoch.load(Relaxed) == epoch {
            return true;
        }
        let is_trusted = mesh.accepts_client(&client.chain, clock::wall());
        if is_trusted {
            client.epoch.store(epoch, Relaxed);
        } else {
            self.untrusted.notify_one();
        }
        is_trusted
    }
}

/// Handles a request. If the client cancels it, its processing is dropped.
async fn handle_request(
    state: Arc<RpcConnectionState>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let _in_progress = state.activity.enter();
    let result = tokio::select! {
        result = handle_call(&state, request) => result,
        _ = poll_fn(|cx| respond.poll_reset(cx)) => return,
    };
    let (status, body) = match result {
        Ok(body) => (StatusCode::OK, body),
        Err(Refusal { status, text }) => {
            let is_refusal = status.is_client_error() || status.is_server_error();
            let status = if is_refusal { status } else { StatusCode::INTERNAL_SERVER_ERROR };
            (status, Bytes::copy_from_slice(truncate_str(&text, MAX_REJECTION_TEXT).as_bytes()))
        }
    };
    let mut response = Response::new(());
    *response.status_mut() = status;
    response.headers_mut().insert(FROM, HeaderValue::from(state.port.node));
    response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
    // Fails if the client is gone.
    if let Ok(stream) = respond.send_response(response, body.is_empty()) {
        let _ = send_body(stream, body).await;
    }
}

/// Maximum number of bytes passed to `h2` at once: small compared to [`wire::SEND_BUFFER`], large enough for few
/// chunks.
const CHUNK_SIZE: usize = 64 * 1024;

/// Sends a body. A short one is queued before the connection is driven again, and leaves together with the head. A long
/// one is sent in chunks as the client's window allows: for a client that does not read, little more than one copy of
/// the body is held, and it is released when this future is dropped.
async fn send_body(mut stream: SendStream<Bytes>, mut body: Bytes) -> Result<(), h2::Error> {
    if body.len() <= CHUNK_SIZE {
        return if body.is_empty() { Ok(()) } else { stream.send_data(body, true) };
    }
    while !body.is_empty() {
        stream.reserve_capacity(body.len().min(CHUNK_SIZE));
        let capacity = match stream.capacity() {
            0 => match poll_fn(|cx| stream.poll_capacity(cx)).await {
                Some(capacity) => capacity?,
                None => return Ok(()),
            },
            capacity => capacity,
        };
        let chunk = body.split_to(capacity.min(body.len()));
        if !chunk.is_empty() {
            stream.send_data(chunk, body.is_empty())?;
        }
    }
    Ok(())
}

async fn handle_call(state: &RpcConnectionState, request: Request<RecvStream>) -> Result<Bytes, Refusal> {
    let port = &state.port;
    let untrusted = |status| Err(Refusal::new(status, "the certificate is no longer trusted"));
    if !state.is_trusted() {
        return untrusted(StatusCode::FORBIDDEN);
    }
    let name = request.uri().path().strip_prefix(wire::PATH_PREFIX);
    let method = name.filter(|_| request.method() == http::Method::POST).and_then(Method::parse);
    let method = method.ok_or_else(|| Refusal::new(StatusCode::NOT_FOUND, "there is no such method"))?;
    let CallHeaders { from, limit } = CallHeaders::parse(request.headers(), &port.cluster, port.node)?;
    if method.as_str() == HELLO {
        return Ok(Bytes::new());
    }
    if let (Some(verified), Some(client)) = (&port.verified, &state.client)
        && let Err(error) = verified.check_identity(from, &client.id)
    {
        verified.log_rejection("RPC call rejected: the caller has not proved its node identity", &error);
        return Err(Refusal::new(StatusCode::FORBIDDEN, error.to_string()));
    }
    let timed_out = || Refusal::new(StatusCode::GATEWAY_TIMEOUT, "the deadline has passed");
    if limit == Duration::ZERO {
        return Err(timed_out());
    }
    let deadline = clock::now().after(limit);
    let handling = async {
        let (head, body) = request.into_parts();
        let read =
            wire::read_body(IncomingBody::new(&head.headers, body), MAX_BODY_SIZE, Some(&port.budget)).await;
        // The budget is released after the response is ready; the body may be dropped earlier.
        let (body, _reservation) = read.map_err(|error| read_rejection(&error))?;
        let caller = state.client.as_ref().map(|client| client.id.clone());
        let machine = state.client.as_ref().and_then(|client| client.machine);
        let read = |value| OperatorSignature::parse(value, port.node, method.as_str(), &body);
        let operator_signature = head.headers.get(OPERATOR).and_then(read);
        port.handler.handle(Call { method, from, caller, machine, operator_signature, body, deadline }).await
    };
    let response = timeout_at(clock::instant(deadline), handling).await.map_err(|_| timed_out())??;
    // A call that has waited for changes must not bring them to a client that was revoked meanwhile.
    if !state.is_trusted() {
        return untrusted(StatusCode::BAD_GATEWAY);
    }
    if response.len() > MAX_BODY_SIZE {
        let text = format!("the response is longer than {MAX_BODY_SIZE} bytes");
        return Err(Refusal::new(StatusCode::BAD_GATEWAY, text));
    }
    Ok(response)
}

fn read_rejection(error: &ReadError<h2::Error>) -> Refusal {
    let status = match error {
        ReadError::TooLong(_) => StatusCode::PAYLOAD_TOO_LARGE,
        ReadError::BudgetExhausted => StatusCode::SERVICE_UNAVAILABLE,
        ReadError::Broken(_) => StatusCode::BAD_REQUEST,
    };
    Refusal::new(status, format!("cannot read the body: {error}"))
}
