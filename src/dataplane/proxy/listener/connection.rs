//! One client connection, from accept to close: detects the protocol, serves its requests, and
//! runs the tunnel if a request opened one.

use std::{
    cell::Cell,
    future::poll_fn,
    net::SocketAddr,
    os::fd::AsFd as _,
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use tokio::{io::AsyncWriteExt, net::TcpStream};

use super::{
    confirmed, forwarded, hold, http2_server,
    intercept::{self, InterceptAction},
    proxy_header, queue,
    tcp::{InboundArrival, is_opaque, serve_inbound},
    tls::{self, Identified},
};
use crate::{
    context::{
        Carriage, Downstream, Origin, Worker,
        authz_state::CallerState,
        caller_address::CallerAddress,
        entry_point::{ClientGroup, EntryPoint},
        intercepted::{Intercepted, ServerFirstDestinations},
        last_pods::LastPods,
        resolved::ResolvedHosts,
        sweeper::ConnectionPermission,
    },
    message::{
        framing::{ConnState, Detected, GuardedIo, Work},
        http1::{self, ServeError},
    },
    request::{
        handle,
        respond::tunnel::{self, TunnelPlan},
    },
    stream::{
        passthrough,
        tcp::{self, DetectedProtocol},
    },
    upstream::gauge::GaugeGuard,
};
use outrigger_identity::{Alpn, TlsRefusal};
use outrigger_net::{
    Stream,
    peer_watch::{self, Opener},
    tls::negotiated,
};
use outrigger_rt::boxed;
use outrigger_snapshot::listeners::ListenersParams;
use outrigger_telemetry::metrics::{ConnectionProtocol, ListenerOutcome};
use outrigger_types::{Direction, Flag};

/// Pipelined requests after which the other connections of the worker get their turn.
const REQUESTS_PER_TURN: u64 = 8;
/// Why a byte stream from a sidecar of an older release is rejected.
const NO_BYTES: &str = "a byte stream from this caller needs `service.protocol: tcp`";

/// A connection that carries HTTP. Its task has only this pointer, so that it is small while the connection is idle.
pub(super) type HttpConnection = Box<(Rc<Downstream>, GuardedIo<Stream>)>;
/// All that happens before the first request. Boxed for the same reason.
pub(super) type Arriving = Pin<Box<dyn Future<Output = Option<HttpConnection>>>>;

/// Serves one connection until it closes. It was accepted in `round` of [`outrigger_snapshot::Clients`].
pub(super) async fn serve(arriving: Arriving, round: u32) {
    let Some(mut connection) = arriving.await else { return };
    let worker = Rc::clone(&connection.0.worker);
    let metrics = worker.listener_metrics(connection.0.side);
    loop {
        let (downstream, io) = &mut *connection;
        // A client must speak the version that it negotiated (RFC 7301 §3.2, RFC 9113 §3.4).
        let protocol = match io.detect().await {
            Ok(Detected::Http1) if !matches!(negotiated(io.get_ref()), Some(Alpn::Http2 | Alpn::Blocks)) => {
                ConnectionProtocol::Http1
            }
            Ok(Detected::Http2) if negotiated(io.get_ref()) != Some(Alpn::Http1) => ConnectionProtocol::Http2,
            Ok(Detected::Http1 | Detected::Http2 | Detected::Closed) | Err(_) => {
                return metrics.record_connection(ConnectionProtocol::Unknown, ListenerOutcome::Error);
            }
        };
        metrics.record_connection(protocol, ListenerOutcome::Accepted);
        let _open = GaugeGuard::new(metrics.open(protocol));
        // What follows is boxed, so that an HTTP/1 connection does not include its size.
        if protocol == ConnectionProtocol::Http2 {
            return boxed(|| http2_server::serve(connection.0, connection.1)).await;
        }
        let ended = serve_http1(downstream, io).await;
        let Some(inside) = boxed(|| after_http1(connection, ended, round)).await else { return };
        connection = inside;
    }
}

/// Identifies the client of a new connection. Returns the connection if it carries HTTP, and otherwise serves it until it closes.
pub(super) async fn arrive(
    worker: Rc<Worker>,
    mut stream: TcpStream,
    peer: SocketAddr,
    side: Direction,
    round: u32,
) -> Option<HttpConnection> {
    let limits = worker.limits.load();
    let metrics = worker.listener_metrics(side);
    let origin = match limits.requires_proxy_header(side) {
        true => {
            let read = async { proxy_header::read(&mut stream, peer, limits.header_timeout).await.ok() };
            Box::pin(worker.sweeper.while_arriving(&worker, ClientGroup::of(side, None), read)).await
        }
        false => Some((Origin { source: peer, destination: None }, false)),
    };
    let Some((origin, has_tls_before)) = origin else {
        metrics.record_connection(ConnectionProtocol::Unknown, ListenerOutcome::Refused);
        metrics.record_rejection("proxy_protocol");
        return None;
    };
    let (socket_peer, peer) = (peer, origin.source);
    let mut is_opaque = is_opaque(side, &worker.snapshot.peek());
    let (mut intercepted, last_pods) = (None, LastPods::default());
    let mut is_redirected = false;
    if limits.transparent {
        // Boxed, so that the future of every connection does not include its size.
        let action = Box::pin(intercept::admit(&worker, &limits, &stream, socket_peer, side)).await;
        is_redirected = matches!(action, InterceptAction::Detect(_));
        if matches!(action, InterceptAction::Raw(_)) {
            record_caller(&worker, side, socket_peer, None);
        }
        let forwarding = Box::pin(forward_bytes(&worker, &limits, (stream, side), action, &last_pods));
        (stream, intercepted) = forwarding.await?;
    }
    if side == Direction::Inbound && worker.authz.is_awaiting_rules(&worker.snapshot.peek().inbound.authz) {
        // Boxed, as above.
        Box::pin(worker.authz.gate.wait_until_open()).await;
    }
    let called = intercepted.as_ref().filter(|_| side == Direction::Inbound).map(|called| called.destination);
    is_opaque |= called.is_some_and(|called| worker.snapshot.peek().is_opaque_port(called));
    // Boxed, as above.
    let identified = boxed(|| tls::identify(&worker, &limits, side, stream, peer, called));
    let Some(mut client) =
        worker.sweeper.while_arriving(&worker, ClientGroup::of(side, None), identified).await
    else {
        metrics.record_connection(ConnectionProtocol::Unknown, ListenerOutcome::Refused);
        return None;
    };
    client.has_tls_before = has_tls_before;
    if client.only_probes {
        // Never forwarded as bytes.
        return Some(for_http(worker, limits, side, peer, client, (intercepted, last_pods), round));
    }
    record_caller(&worker, side, socket_peer, Some(&client));
    if is_redirected && client.caller.is_none() {
        client.carriage = Carriage::AsSent;
    }
    let detects_protocol = is_redirected || limits.detects_protocol(side);
    if let (Some(Alpn::Tunnel), Some(caller)) = (client.alpn, &client.caller) {
        // Boxed, as above.
        let accepted = Box::pin(forwarded::accept(&worker, &limits, client.stream, peer, caller)).await?;
        (client, intercepted) = (Identified { has_tls_before, ..accepted.0 }, accepted.1);
    } else if is_opaque
        || detects_protocol
        || !matches!(client.alpn, Some(Alpn::Http1 | Alpn::Http2 | Alpn::Blocks) | None)
    {
        let expected = match (is_opaque, detects_protocol) {
            (true, _) => Expected::Bytes,
            (false, true) => Expected::Either,
            (false, false) => Expected::Http,
        };
        // Boxed, so that the future of every HTTP connection does not include its size.
        client = boxed(|| serve_unless_http(&worker, &limits, client, (origin, called), expected)).await?;
    }
    Some(for_http(worker, limits, side, peer, client, (intercepted, last_pods), round))
}

/// Like [`arrive`] at an `entry` point. Its connections carry HTTP, and were not redirected.
pub(super) async fn arrive_at_entry_point(
    worker: Rc<Worker>,
    entry: Arc<EntryPoint>,
    (mut stream, peer): (TcpStream, SocketAddr),
    round: u32,
) -> Option<HttpConnection> {
    let (limits, side) = (worker.limits.load(), Direction::Outbound);
    let metrics = worker.listener_metrics(side);
    let arriving = async {
        let (mut peer, mut has_tls_before) = (peer, false);
        if entry.params.requires_proxy_header {
            let read = proxy_header::read(&mut stream, peer, limits.header_timeout).await;
            let (origin, has_tls) = read.inspect_err(|_| metrics.record_rejection("proxy_protocol")).ok()?;
            (peer, has_tls_before) = (origin.source, has_tls);
        }
        let stream = match &entry.edge {
            Some(edge) => tls::terminate(&worker, edge, &limits, stream, peer).await?,
            None => Stream::Tcp(stream),
        };
        Some((peer, Identified { has_tls_before, ..Identified::anonymous(stream) }))
    };
    let group = ClientGroup::of(side, Some(&entry));
    let Some((peer, mut client)) = worker.sweeper.while_arriving(&worker, group, arriving).await else {
        metrics.record_connection(ConnectionProtocol::Unknown, ListenerOutcome::Refused);
        return None;
    };
    client.entry = Some(entry);
    Some(for_http(worker, limits, side, peer, client, (None, LastPods::default()), round))
}

/// What the application takes at the port of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expected {
    Http,
    Bytes,
    Either,
}

/// Serves an inbound connection until it closes, or returns it if it carries HTTP. `called` is as in [`InboundArrival`].
async fn serve_unless_http(
    worker: &Rc<Worker>,
    limits: &ListenersParams,
    mut client: Identified,
    (origin, called): (Origin, Option<SocketAddr>),
    expected: Expected,
) -> Option<Identified> {
    let mut is_silent = false;
    match (client.alpn, &client.stream) {
        (Some(Alpn::Stream | Alpn::Check), _) => {
            let caller = client.caller.clone();
            let (stream, received) = Box::pin(confirmed::serve(worker, client, origin, called)).await?;
            return Some(Identified {
                caller,
                carriage: Carriage::AsSent,
                received,
                ..Identified::anonymous(stream)
            });
        }
        (Some(Alpn::Queue), _) => {
            Box::pin(queue::serve(worker, client, origin.source)).await;
            return None;
        }
        (Some(Alpn::Bytes), _) if expected == Expected::Http => {
            // An HTTP application must not be reachable without the checks for HTTP requests.
            worker.mesh_tls.as_ref()?.refuse(TlsRefusal::Alpn, Duration::ZERO, origin.source, &NO_BYTES);
            return None;
        }
        (Some(Alpn::Bytes), _) => {}
        // No application can read a block.
        (Some(Alpn::Blocks), _) if expected == Expected::Bytes => {
            return Some(Identified { carriage: Carriage::ToBytes, ..client });
        }
        (None, Stream::Tcp(plain)) if expected == Expected::Either => {
            let detected = match client.is_silent {
                true => DetectedProtocol::Silent,
                false => Box::pin(detect(worker, limits, plain, origin)).await,
            };
            is_silent = detected == DetectedProtocol::Silent;
            if detected == DetectedProtocol::Http
                && !(client.carriage == Carriage::AsSent && is_connect(plain).await)
            {
                return Some(client);
            }
        }
        (Some(Alpn::Http1 | Alpn::Http2 | Alpn::Blocks | Alpn::Tunnel) | None, _)
            if expected == Expected::Bytes => {}
        (Some(Alpn::Http1 | Alpn::Http2 | Alpn::Blocks | Alpn::Tunnel) | None, _) => return Some(client),
    }
    let arrival = InboundArrival { origin, called, is_silent, forwarded: None };
    (client.stream, client.received) =
        Box::pin(serve_inbound(worker, client.stream, client.caller.clone(), arrival)).await?;
    if client.alpn.is_some() {
        client.carriage = Carriage::AsSent;
    }
    Some(client)
}

/// Whether the request that `client` has begun to send asks for a tunnel, which only the application can open. Does not wait.
async fn is_connect(client: &TcpStream) -> bool {
    let mut start = [0; 8];
    let peeked = tokio::time::timeout(Duration::ZERO, client.peek(&mut start)).await;
    peeked.is_ok() && &start == b"CONNECT "
}

/// Finds out what a client sends to the application. Does not wait for it if the application is known to speak first.
async fn detect(
    worker: &Worker,
    limits: &ListenersParams,
    client: &TcpStream,
    origin: Origin,
) -> DetectedProtocol {
    let application = origin.destination.unwrap_or(ServerFirstDestinations::APPLICATION);
    if !worker.snapshot.peek().inbound.has_all_ports && worker.server_first.contains(application) {
        return DetectedProtocol::Silent;
    }
    tcp::detect(client, limits.detect_timeout, limits.header_timeout).await
}

/// Serves a redirected connection until it closes, if `action` is to forward or close it. Returns it, with its destination,
/// if it is left to the listener.
async fn forward_bytes(
    worker: &Rc<Worker>,
    limits: &ListenersParams,
    (stream, side): (TcpStream, Direction),
    action: InterceptAction,
    last_pods: &LastPods,
) -> Option<(TcpStream, Option<Intercepted>)> {
    // Boxed, so that no connection has the size of both.
    match action {
        InterceptAction::Http(Some(called)) if side == Direction::Outbound => {
            last_pods.update_for(&called, &worker.snapshot.peek(), &worker.pod_watch);
            if_reachable(worker, stream, called).await
        }
        InterceptAction::Http(called) | InterceptAction::Detect(called) => Some((stream, called)),
        InterceptAction::Service(plan) => {
            last_pods.update_for(&plan.intercepted, &worker.snapshot.peek(), &worker.pod_watch);
            last_pods.keep_only_sidecars();
            let stream = Box::pin(plan.serve(worker, limits, stream)).await?;
            Some((stream, Some(plan.intercepted)))
        }
        InterceptAction::Raw(plan) => {
            let stream = Box::pin(passthrough::run(worker, limits, stream, &plan, last_pods)).await?;
            if_reachable(worker, stream, plan.intercepted).await
        }
        InterceptAction::Refused => {
            // Reset, as a closed port would do. If that fails, the connection is already gone.
            let _ = Stream::Tcp(stream).reset_on_close();
            None
        }
    }
}

/// Returns the HTTP connection of a local program, or resets it as its destination would have.
async fn if_reachable(
    worker: &Worker,
    stream: TcpStream,
    called: Intercepted,
) -> Option<(TcpStream, Option<Intercepted>)> {
    if Box::pin(hold::may_serve(worker, &stream, &called)).await {
        return Some((stream, Some(called)));
    }
    let _ = Stream::Tcp(stream).reset_on_close();
    None
}

/// Like [`arrive`] for the tunnel that `io` has become, as if it were a redirected connection to `destination`, an address of `host`.
async fn serve_as_redirected(
    outer: &Downstream,
    io: GuardedIo<Stream>,
    (host, destination): (String, SocketAddr),
    round: u32,
) -> Option<HttpConnection> {
    let (worker, limits, peer, side) =
        (Rc::clone(&outer.worker), Arc::clone(&outer.limits), outer.peer, outer.side);
    // The guard does not give up its socket.
    let copy =
        io.get_ref().tcp().map(|socket| TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into()));
    let Some(Ok(stream)) = copy else {
        tracing::debug!(%peer, "no descriptor is left for a tunnel");
        return None;
    };
    outer.state.ends_by_close.set(false);
    drop(io);
    let mut action = intercept::admit_to(&worker, &limits, &stream, peer, side, destination).await;
    if let InterceptAction::Raw(plan) = &mut action {
        plan.host = host;
    }
    let last_pods = LastPods::default();
    let (stream, called) = forward_bytes(&worker, &limits, (stream, side), action, &last_pods).await?;
    let client = Identified::anonymous(Stream::Tcp(stream));
    Some(for_http(worker, limits, side, peer, client, (called, last_pods), round))
}

/// Records who calls the application, so that a shutdown knows whom to wait for.
fn record_caller(worker: &Worker, side: Direction, peer: SocketAddr, client: Option<&Identified>) {
    if side == Direction::Outbound {
        return;
    }
    // The destination of a forwarded connection was not chosen by the caller's sidecar.
    let routed = client.filter(|client| client.alpn != Some(Alpn::Tunnel));
    match routed.and_then(|client| client.caller.as_ref()) {
        Some(caller) => worker.clients.record_identified(peer.ip(), caller.name()),
        None => worker.clients.record_anonymous(),
    }
}

/// Prepares a connection for its requests.
fn for_http(
    worker: Rc<Worker>,
    limits: Arc<ListenersParams>,
    side: Direction,
    peer: SocketAddr,
    client: Identified,
    (intercepted, last_pods): (Option<Intercepted>, LastPods),
    round: u32,
) -> HttpConnection {
    let Identified { stream, entry, caller, only_probes, has_tls_before, carriage, received, .. } = client;
    // Without TCP_NODELAY the last small segment of a response waits for the client's delayed ACK.
    if let Some(Err(error)) = stream.tcp().map(|stream| stream.set_nodelay(true)) {
        tracing::debug!(%error, "client connection closed before the first request");
    }
    let needs_recheck = side == Direction::Inbound && worker.mesh_tls.is_some() && !only_probes;
    let permission = needs_recheck.then(|| ConnectionPermission::new(caller.clone(), peer.ip()));
    let state = watched_state(&worker, &limits, (side, entry.clone()), permission, round);
    peer_watch::add(&stream, Opener::Peer, Rc::<ConnState>::downgrade(&state));
    let is_local = intercepted.is_some() || peer.ip().to_canonical().is_loopback();
    state.may_be_spare.set(ClientGroup::of(side, entry.as_deref()) == ClientGroup::Application && is_local);
    let source = match (&caller, &entry) {
        (Some(caller), _) => caller.label.clone(),
        (None, Some(entry)) => entry.source.clone(),
        (None, None) => worker.anonymous_label(side).clone(),
    };
    let socket = stream.tcp().filter(|_| side == Direction::Inbound);
    let caller_address = socket.and_then(|socket| CallerAddress::of(&limits, socket)).map(Box::new);
    let probed = socket
        .filter(|_| only_probes)
        .and_then(|socket| tls::redirected_from(socket).or_else(|| socket.local_addr().ok()));
    let mut io = GuardedIo::on_socket(stream.batched(), Rc::clone(&state), Rc::new((&*limits).into()));
    if !received.is_empty() {
        io.restart(Rc::clone(&state), received);
    }
    let downstream = Rc::new(Downstream {
        worker,
        side,
        entry,
        peer,
        has_tls_before,
        caller,
        source,
        only_probes,
        probed_port: probed.map_or(0, |called| called.port()),
        carriage,
        decisions: CallerState::default(),
        state,
        limits,
        intercepted: intercepted.map(Box::new),
        caller_address,
        resolved: ResolvedHosts::default(),
        last_pods,
    });
    Box::new((downstream, io))
}

/// Returns the state of a new connection, whose timeouts the sweeper applies.
fn watched_state(
    worker: &Worker,
    limits: &Arc<ListenersParams>,
    (side, entry): (Direction, Option<Arc<EntryPoint>>),
    permission: Option<ConnectionPermission>,
    round: u32,
) -> Rc<ConnState> {
    let state = ConnState::new(Rc::clone(&worker.clock));
    if worker.is_draining(ClientGroup::of(side, entry.as_deref()).closes_with()) {
        state.request_graceful();
    }
    worker.sweeper.watch(&state, limits, (side, entry), permission, round);
    state
}

/// Returns the inside of a tunnel that the application has opened to the outbound listener, as a new connection.
fn inside_tunnel(outer: &Downstream, round: u32) -> Rc<Downstream> {
    Rc::new(Downstream {
        worker: Rc::clone(&outer.worker),
        side: outer.side,
        entry: outer.entry.clone(),
        peer: outer.peer,
        has_tls_before: false,
        caller: None,
        source: outer.source.clone(),
        only_probes: false,
        probed_port: 0,
        carriage: Carriage::Listener,
        decisions: CallerState::default(),
        state: watched_state(&outer.worker, &outer.limits, (outer.side, outer.entry.clone()), None, round),
        limits: Arc::clone(&outer.limits),
        intercepted: None,
        caller_address: None,
        resolved: ResolvedHosts::default(),
        last_pods: LastPods::default(),
    })
}

/// Runs `serving`, which serves the connection with this `state`. Pipelined requests that the sidecar answers itself would
/// never make it wait.
fn in_turns<F: Future>(state: &ConnState, mut serving: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let mut has_had_turn = false;
    poll_fn(move |cx| {
        if std::mem::take(&mut has_had_turn) {
            outrigger_rt::end_turn(cx);
            return Poll::Pending;
        }
        let before = state.requests();
        let polled = serving.as_mut().poll(cx);
        has_had_turn = state.requests() - before >= REQUESTS_PER_TURN;
        polled
    })
}

/// Serves HTTP/1. Returns how it has ended, and the tunnel that a request has asked for.
async fn serve_http1(downstream: &Rc<Downstream>, io: &mut GuardedIo<Stream>) -> EndedHttp1 {
    // Set by the request that turns the connection into a tunnel.
    let tunnel: Cell<Option<Box<TunnelPlan>>> = Cell::new(None);
    let state = &*downstream.state;
    let service = |request| {
        let mut response = handle::serve_http1(downstream, request, &tunnel);
        poll_fn(move |cx| {
            let polled = Pin::new(&mut response).poll(cx);
            if let Poll::Ready(response) = &polled {
                state.set_response(Work::of_response(response.headers()));
            }
            polled
        })
    };
    let served = {
        let serving = pin!(http1::serve(io, (&*downstream.limits).into(), service));
        in_turns(state, pin!(tunnel::while_serving(state, &tunnel, serving))).await
    };
    (served, tunnel.take())
}

type EndedHttp1 = (Result<Bytes, ServeError>, Option<Box<TunnelPlan>>);

/// Closes the connection, or runs its tunnel. Returns it if it has become a tunnel that carries requests.
async fn after_http1(connection: HttpConnection, ended: EndedHttp1, round: u32) -> Option<HttpConnection> {
    // The block frees the box.
    let (downstream, mut io) = *{ connection };
    match ended {
        (Ok(received), Some(plan)) => {
            let leftover = io.take_leftover();
            let early_data =
                if leftover.is_empty() { received } else { [&received[..], &leftover].concat().into() };
            let is_plain = early_data.is_empty() && matches!(io.get_ref(), Stream::Batched(_));
            if let Some(destination) = plan.destination.filter(|_| is_plain) {
                let host = plan.record.host_name().into_owned();
                drop(plan);
                return Box::pin(serve_as_redirected(&downstream, io, (host, destination), round)).await;
            }
            if plan.upstream.is_none() {
                let inside = inside_tunnel(&downstream, round);
                peer_watch::add(io.get_ref(), Opener::Peer, Rc::<ConnState>::downgrade(&inside.state));
                io.restart(Rc::clone(&inside.state), early_data.to_vec());
                return Some(Box::new((inside, io)));
            }
            io.start_tunnel();
            // Boxed: the end of every connection would otherwise need memory for a tunnel.
            Box::pin(tunnel::on_connection(&downstream, io, early_data, *plan)).await;
        }
        (Ok(_), None) => {
            // If that fails, the client is gone, or has not taken the end of its response.
            if io.shutdown().await.is_ok() {
                downstream.state.ends_by_close.set(false);
            }
            io.close().await;
        }
        (Err(error), plan) => {
            tracing::debug!(%error, peer = %downstream.peer, "client connection ended");
            if let Some(mut plan) = plan {
                plan.record.fail(Flag::DownstreamClosed);
            }
        }
    }
    None
}
