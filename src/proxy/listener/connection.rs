//! One client connection, from accept to close: detects the protocol, serves its requests, and
//! runs the tunnel if a request opened one.

use std::{cell::Cell, net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use tokio::{io::AsyncWriteExt, net::TcpStream};

use super::{
    http2_server,
    intercept::{self, Admitted},
    proxy_header,
    tcp::{InboundArrival, serve_inbound, takes_all},
    tls::{self, Known},
};
use crate::{
    identity::{Alpn, TlsRefusal},
    net::Stream,
    proxy::{
        context::{
            Downstream, Origin, Worker, callers::Decisions, intercepted::Intercepted,
            sweeper::ConnectionPermission,
        },
        message::{
            deadline::SpareTimer,
            framing::{ConnState, Detected, GuardedIo},
            http1::server::{self, Served, Settings},
        },
        params::ListenersParams,
        request::{
            handle,
            tunnel::{self, TunnelPlan},
        },
        stream::{
            passthrough,
            tcp::{self, Speaks},
        },
        upstream::gauge::Raised,
    },
    rt::boxed,
    telemetry::metrics::{ConnectionProtocol, ListenerOutcome},
    types::{Direction, Flag},
};

/// Serves one accepted connection until it closes.
pub(crate) async fn serve(worker: Rc<Worker>, mut stream: TcpStream, peer: SocketAddr, side: Direction) {
    let limits = worker.limits.load();
    let metrics = worker.listener_metrics(side);
    let mut origin = Origin { source: peer, destination: None };
    if limits.requires_proxy_header(side) {
        match Box::pin(proxy_header::read(&mut stream, peer, limits.header_timeout)).await {
            Ok(found) => origin = found,
            Err(_) => {
                metrics.opened(ConnectionProtocol::Unknown, ListenerOutcome::Refused);
                return metrics.rejected("proxy_protocol");
            }
        }
    }
    let (dialed_by, peer) = (peer, origin.source);
    let mut only_bytes = takes_all(side, &worker.snapshot.peek());
    let mut intercepted = None;
    let mut detects = limits.detects(side);
    if limits.transparent {
        // Boxed, so that the future of every connection does not include its size.
        match Box::pin(intercept::admit(&worker, &limits, &stream, dialed_by, side)).await {
            Admitted::Http(destination) => intercepted = destination,
            Admitted::Undeclared => detects = true,
            Admitted::Raw(plan) => {
                let late = Box::pin(passthrough::run(&worker, &limits, stream, &plan)).await;
                let Some(late) = late else { return };
                (stream, intercepted) = (late, Some(plan.intercepted));
            }
            Admitted::Refused => {
                // Reset, as a closed port would do. If that fails, the connection is already gone.
                let _ = Stream::Tcp(stream).reset_on_close();
                return;
            }
        }
    }
    if side == Direction::Inbound && worker.callers.is_closed(&worker.snapshot.peek().inbound.callers) {
        // Boxed, as above.
        Box::pin(worker.callers.opening.hold()).await;
    }
    // Boxed, as above.
    let Some(mut known) = boxed(|| tls::identify(&worker, &limits, side, stream, peer)).await else {
        return metrics.opened(ConnectionProtocol::Unknown, ListenerOutcome::Refused);
    };
    if known.only_probes {
        // Never forwarded as bytes.
        return serve_http(worker, limits, side, peer, known, intercepted).await;
    }
    if let (Some(Alpn::Onward), Some(caller)) = (known.alpn, &known.caller) {
        // Boxed, as above.
        let requests = Box::pin(intercept::receive(&worker, &limits, known.stream, peer, caller)).await;
        let Some(requests) = requests else { return };
        (known.stream, known.alpn) = (requests, Some(Alpn::Http1));
    }
    let mut is_silent = false;
    match (known.alpn, &known.stream) {
        (Some(Alpn::Bytes), _) if only_bytes || detects => only_bytes = true,
        (Some(Alpn::Bytes), _) => {
            // An HTTP application must not be reachable without the checks for HTTP requests.
            if let Some(security) = &worker.security {
                security.refuse(TlsRefusal::Alpn, Duration::ZERO, peer, &"the application uses HTTP");
            }
            return;
        }
        (None, Stream::Tcp(plain)) if !only_bytes && detects => {
            let speaks = Box::pin(tcp::detect(plain, limits.detect_timeout, limits.header_timeout)).await;
            is_silent = speaks == Speaks::Nothing;
            only_bytes = speaks != Speaks::Http;
        }
        (Some(Alpn::Http1 | Alpn::Http2 | Alpn::Onward) | None, _) => {}
    }
    if only_bytes {
        let arrival = InboundArrival { origin, is_silent, arrived: None };
        // Boxed, so that the future of every HTTP connection does not include its size.
        match Box::pin(serve_inbound(&worker, known.stream, known.caller.clone(), arrival)).await {
            Some(late) => known.stream = late,
            None => return,
        }
    }
    serve_http(worker, limits, side, peer, known, intercepted).await;
}

/// Serves an HTTP connection until it closes.
async fn serve_http(
    worker: Rc<Worker>,
    limits: Arc<ListenersParams>,
    side: Direction,
    peer: SocketAddr,
    known: Known,
    intercepted: Option<Intercepted>,
) {
    let Known { stream, caller, only_probes, .. } = known;
    // Without TCP_NODELAY the last small segment of a response waits for the client's delayed ACK.
    if let Some(Err(error)) = stream.tcp().map(|stream| stream.set_nodelay(true)) {
        tracing::debug!(%error, "client connection closed before the first request");
        return;
    }
    let state = ConnState::new(Rc::clone(&worker.clock));
    if worker.asks_to_leave(side) {
        state.request_graceful();
    }
    let is_judged = side == Direction::Inbound && worker.security.is_some() && !only_probes;
    let standing = is_judged.then(|| ConnectionPermission::new(caller.clone(), peer.ip()));
    worker.sweeper.watch(&state, &limits, side, standing);
    let source = match &caller {
        Some(caller) => caller.label.clone(),
        None => worker.unproven(side).clone(),
    };
    let downstream = Rc::new(Downstream {
        worker: Rc::clone(&worker),
        side,
        peer,
        caller,
        source,
        only_probes,
        decisions: Decisions::default(),
        state: Rc::clone(&state),
        limits: Arc::clone(&limits),
        timer: SpareTimer::default(),
        intercepted,
    });
    let mut io = GuardedIo::new(stream, Rc::clone(&state), limits.head_limits());
    let metrics = worker.listener_metrics(side);
    let protocol = match io.detect().await {
        Ok(Detected::Http1) => ConnectionProtocol::Http1,
        Ok(Detected::Http2) => ConnectionProtocol::Http2,
        Ok(Detected::Closed) | Err(_) => {
            return metrics.opened(ConnectionProtocol::Unknown, ListenerOutcome::Error);
        }
    };
    metrics.opened(protocol, ListenerOutcome::Accepted);
    let _open = Raised::new(metrics.open(protocol));
    if protocol == ConnectionProtocol::Http2 {
        // Boxed, so that an HTTP/1 connection does not include its size.
        Box::pin(http2_server::serve(downstream, io)).await;
    } else {
        serve_http1(downstream, io).await;
    }
}

async fn serve_http1(downstream: Rc<Downstream>, io: GuardedIo<Stream>) {
    // Set by the request that turns the connection into a tunnel.
    let tunnel: Cell<Option<Box<TunnelPlan>>> = Cell::new(None);
    let limits = &downstream.limits;
    let settings = Settings { max_headers: limits.max_headers as usize, header_case: limits.header_case };
    // Boxed per request, so that an idle connection does not reserve memory for a request.
    let service = |request| boxed(|| handle::serve_http1(Rc::clone(&downstream), request, &tunnel));
    let served = server::serve(io, settings, service).await;
    let plan = tunnel.take();
    match (served, plan) {
        (Ok(Served { mut io, received }), Some(plan)) => {
            let leftover = io.take_leftover();
            let early =
                if leftover.is_empty() { received } else { [&received[..], &leftover].concat().into() };
            io.start_tunnel();
            // Boxed: every connection would otherwise reserve memory for a tunnel.
            Box::pin(tunnel::on_connection(&downstream, io, early, *plan)).await;
        }
        (Ok(Served { mut io, .. }), None) => {
            // If that fails, the client is gone.
            let _ = io.shutdown().await;
            io.close().await;
        }
        (Err(error), plan) => {
            tracing::debug!(%error, peer = %downstream.peer, "client connection ended");
            if let Some(mut plan) = plan {
                plan.record.fail(Flag::DownstreamClosed);
            }
        }
    }
}
