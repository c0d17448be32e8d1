//! TLS on the HTTP listeners: which clients need a certificate, and how the others are handled. net/tls.rs performs the
//! handshake, identity/trust.rs verifies certificates.

use std::{fmt::Display, net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use tokio::{net::TcpStream, time::timeout};

use super::reject;
use crate::{
    context::{
        Carriage, Worker,
        entry_point::EntryPoint,
        intercepted::ServerFirstDestinations,
        security::{Caller, Edge, MeshTlsAcceptor},
    },
    stream::server_name::{self, Opening},
};
use outrigger_identity::{Alpn, TlsRefusal};
use outrigger_journal::RejectedCall;
use outrigger_net::{Stream, local_address, original_destination, tls};
use outrigger_rt::clock;
use outrigger_snapshot::{Protocol, listeners::ListenersParams};
use outrigger_types::Direction;

/// Content type of a handshake record, the first byte of every TLS connection (RFC 8446 §5.1).
const HANDSHAKE_RECORD: u8 = 0x16;
/// Long enough for a lost ClientHello to be sent again: a sidecar may have the port of the application as its endpoint.
const UNKNOWN_GREETING_TIMEOUT: Duration = Duration::from_secs(1);
/// A client that speaks first sends its data right behind the packet that opens the connection.
const CLOSED_PORT_TIMEOUT: Duration = Duration::from_millis(100);

/// A connection with the identity of its client.
pub(super) struct Identified {
    pub(super) stream: Stream,
    /// Its listener, unless that is the inbound or the outbound one.
    pub(super) entry: Option<Arc<EntryPoint>>,
    /// The verified caller.
    pub(super) caller: Option<Rc<Caller>>,
    /// The negotiated protocol.
    pub(super) alpn: Option<Alpn>,
    /// Whether the client has no certificate although one is required, so that it may only send probes.
    pub(super) only_probes: bool,
    /// Whether the PROXY header says that the client has used TLS.
    pub(super) has_tls_before: bool,
    /// Whether the client has sent nothing for the time of protocol detection.
    pub(super) is_silent: bool,
    /// How its requests come, if it has any.
    pub(super) carriage: Carriage,
    /// What was read from it to find that out.
    pub(super) received: Vec<u8>,
}

impl Identified {
    pub(super) fn anonymous(stream: Stream) -> Self {
        Self {
            stream,
            entry: None,
            caller: None,
            alpn: None,
            only_probes: false,
            has_tls_before: false,
            is_silent: false,
            carriage: Carriage::Listener,
            received: Vec::new(),
        }
    }
}

/// Verifies the client's identity where required; `None` if the connection was rejected. Cancel-safe: dropping the
/// future closes the connection. `pod_port` is the port of a pod that it was redirected from.
pub(super) async fn identify(
    worker: &Worker,
    limits: &ListenersParams,
    side: Direction,
    stream: TcpStream,
    peer: SocketAddr,
    pod_port: Option<SocketAddr>,
) -> Option<Identified> {
    // Boxed, so that the future of every connection does not include the size of a handshake.
    if let Some(edge) = worker.edge.as_ref().filter(|_| side == Direction::Outbound) {
        return Box::pin(terminate(worker, edge, limits, stream, peer)).await.map(Identified::anonymous);
    }
    let Some(security) = worker.mesh_tls_for(limits, side) else {
        return Some(Identified::anonymous(Stream::Tcp(stream)));
    };
    if let Some(port) = pod_port.filter(|_| !limits.mtls.is_strict()) {
        return Box::pin(accept_at_open_port(worker, security, limits, stream, (peer, port))).await;
    }
    let called = if limits.transparent { redirected_from(&stream) } else { None };
    let identified = Box::pin(authenticate(worker, security, limits, stream, (peer, called))).await;
    if let Some(called) = called.filter(|_| identified.as_ref().is_none_or(|client| client.only_probes))
        && limits.mtls.is_strict()
        && let Some(passthrough) = &worker.snapshot.peek().passthrough
    {
        passthrough.sidecars.record_plaintext(peer.ip().to_canonical(), called, clock::now());
    }
    identified
}

/// Accepts a client at a `port` of a pod that does not require mutual TLS. If it speaks TLS, or waits for a greeting, it means the
/// application: sidecars call the listener itself, except to ask where a ClusterIP leads.
async fn accept_at_open_port(
    worker: &Worker,
    security: &MeshTlsAcceptor,
    limits: &ListenersParams,
    stream: TcpStream,
    (peer, port): (SocketAddr, SocketAddr),
) -> Option<Identified> {
    // Protocol detection would wait just as long. At a port without it, only a member is worth the wait.
    let may_wait = {
        let snapshot = worker.snapshot.peek();
        let known = snapshot.passthrough.as_ref().map(|passthrough| &passthrough.sidecars);
        !snapshot.is_opaque_port(port)
            || known.is_some_and(|all| !all.at(peer.ip().to_canonical()).is_empty())
    };
    let is_silent = match limits.detect_timeout.filter(|_| may_wait) {
        Some(patience) => first_byte(&stream, patience).await == Err(TlsRefusal::Timeout),
        None => false,
    };
    if server_name::opening_if_sent(&stream).await == Opening::Sidecar {
        return handshake(security, limits, stream, peer).await.ok();
    }
    Some(Identified { is_silent, ..accept_plaintext(security, stream, peer) })
}

/// Returns what the client has called, unless that is the listener itself.
pub(super) fn redirected_from(stream: &TcpStream) -> Option<SocketAddr> {
    original_destination(stream).filter(|called| Some(*called) != local_address(stream).ok())
}

/// Returns the client's first byte, which stays in the socket.
async fn first_byte(stream: &TcpStream, limit: Duration) -> Result<u8, TlsRefusal> {
    let mut first = [0];
    match timeout(limit, stream.peek(&mut first)).await {
        Ok(Ok(1)) => Ok(first[0]),
        Ok(_) => Err(TlsRefusal::Closed),
        Err(_) => Err(TlsRefusal::Timeout),
    }
}

/// Verifies a client of the mesh as the listener's mode requires. Waits for the first byte at most for the header
/// timeout, and for the handshake at most for the handshake timeout.
async fn authenticate(
    worker: &Worker,
    security: &MeshTlsAcceptor,
    limits: &ListenersParams,
    stream: TcpStream,
    (peer, called): (SocketAddr, Option<SocketAddr>),
) -> Option<Identified> {
    let port = called.or_else(|| stream.local_addr().ok()).map_or(0, |called| called.port());
    let patience = greeting_timeout(worker, limits, &stream);
    let first = match first_byte(&stream, patience.unwrap_or(limits.header_timeout)).await {
        Err(TlsRefusal::Timeout) if patience.is_some() => {
            return Some(accept_plaintext(security, stream, peer));
        }
        Ok(HANDSHAKE_RECORD) => {
            let result = handshake(security, limits, stream, peer).await;
            if result.as_ref().is_err_and(|reason| is_outsider(*reason, called)) {
                note_rejection(worker, peer, port, HANDSHAKE_RECORD);
            }
            return result.ok();
        }
        Ok(first) => first,
        Err(reason) => {
            let is_timeout = reason == TlsRefusal::Timeout;
            let elapsed = if is_timeout { limits.header_timeout } else { Duration::ZERO };
            security.refuse(reason, elapsed, peer, &"no data");
            return None;
        }
    };
    if !limits.mtls.is_strict() {
        return Some(accept_plaintext(security, stream, peer));
    }
    let is_http = first.is_ascii_uppercase();
    if is_http && !limits.mtls.probes.is_empty() {
        return Some(Identified { only_probes: true, ..Identified::anonymous(Stream::Tcp(stream)) });
    }
    security.refuse_plaintext(peer);
    note_rejection(worker, peer, port, first);
    if is_http {
        // Boxed, as above.
        Box::pin(reject::reply_tls_required(worker, Direction::Inbound, stream, peer)).await;
    }
    None
}

/// Notes a client at a `port` that only members may call, unless it sends nothing. Cancel-safe.
pub(super) async fn note_at_closed_port(worker: &Worker, stream: &TcpStream, peer: SocketAddr, port: u16) {
    if let Ok(first) = first_byte(stream, CLOSED_PORT_TIMEOUT).await {
        note_rejection(worker, peer, port, first);
    }
}

fn note_rejection(worker: &Worker, peer: SocketAddr, port: u16, first_byte: u8) {
    let call = RejectedCall { client: peer.ip(), port, is_tls: first_byte == HANDSHAKE_RECORD };
    worker.journal.reject_client(call, clock::now());
}

/// Whether a handshake has failed as those of clients outside the mesh do. `called` is where it was redirected from.
fn is_outsider(reason: TlsRefusal, called: Option<SocketAddr>) -> bool {
    match reason {
        TlsRefusal::Absent
        | TlsRefusal::UnknownIssuer
        | TlsRefusal::WrongUsage
        | TlsRefusal::Identity
        | TlsRefusal::BadCertificate
        | TlsRefusal::Plaintext
        | TlsRefusal::Protocol
        | TlsRefusal::ServerName
        | TlsRefusal::Alpn
        | TlsRefusal::RefusedByPeer => true,
        // Some clients reject a certificate without an alert. Sidecars also give up, but they call the listener itself.
        TlsRefusal::Closed => called.is_some(),
        TlsRefusal::Expired
        | TlsRefusal::NotYetValid
        | TlsRefusal::Revoked
        | TlsRefusal::WrongService
        | TlsRefusal::Timeout
        | TlsRefusal::Overflow => false,
    }
}

/// Returns after how much silence a client is taken for one without TLS that waits for the greeting of the application. `None`
/// if it cannot be one.
fn greeting_timeout(worker: &Worker, limits: &ListenersParams, stream: &TcpStream) -> Option<Duration> {
    let short = limits.detect_timeout.filter(|_| limits.transparent && !limits.mtls.is_strict())?;
    // Sidecars call the listener itself.
    redirected_from(stream).filter(|called| !limits.is_own_port(called.port()))?;
    match worker.snapshot.peek().inbound.cluster.params.protocol {
        Protocol::Tcp => Some(short),
        Protocol::Auto if worker.server_first.contains(ServerFirstDestinations::APPLICATION) => Some(short),
        Protocol::Auto => Some(short.max(UNKNOWN_GREETING_TIMEOUT)),
        Protocol::Http1 | Protocol::Http2 => None,
    }
}

fn accept_plaintext(security: &MeshTlsAcceptor, stream: TcpStream, peer: SocketAddr) -> Identified {
    security.metrics.record_plaintext_accepted();
    security.log_plaintext_client(peer);
    Identified::anonymous(Stream::Tcp(stream))
}

/// Performs a mutual TLS handshake.
async fn handshake(
    security: &MeshTlsAcceptor,
    limits: &ListenersParams,
    stream: TcpStream,
    peer: SocketAddr,
) -> Result<Identified, TlsRefusal> {
    let refuse = |reason, elapsed, detail: &dyn Display| {
        security.refuse(reason, elapsed, peer, detail);
        Err(reason)
    };
    let started = clock::now();
    let limit = security.handshakes.timeout(limits.mtls.handshake_timeout);
    let Ok(permit) = timeout(limit, security.handshakes.free.acquire()).await else {
        return refuse(TlsRefusal::Overflow, limit, &"too many concurrent handshakes");
    };
    // Read before the handshake, which may or may not notice a change that happens meanwhile.
    let epoch = security.mesh.epoch();
    let remaining = limit.saturating_sub(clock::now().since(started));
    // Without TCP_NODELAY the last message of a handshake waits for the other side's delayed ACK.
    if stream.set_nodelay(true).is_err() {
        return refuse(TlsRefusal::Closed, Duration::ZERO, &"connection closed");
    }
    let accepted = tls::accept(Stream::Tcp(stream), security.mesh.inbound(), remaining).await;
    drop(permit);
    let elapsed = clock::now().since(started);
    let accepted = match accepted {
        Ok(accepted) => accepted,
        Err(error) => return refuse(error.reason, elapsed, &error.source),
    };
    let Some(caller) = Caller::new(&accepted, security.mesh.own(), epoch, &security.registry) else {
        return refuse(TlsRefusal::Identity, elapsed, &"identity is not valid in a header field");
    };
    security.metrics.record_handshake(if accepted.resumed { "resumed" } else { "ok" }, elapsed);
    security.certificates.insert(&caller.id, peer.ip(), &caller.certificate, clock::wall());
    let caller = Some(Rc::new(caller));
    Ok(Identified { caller, alpn: accepted.alpn, ..Identified::anonymous(accepted.stream) })
}

/// Performs a TLS handshake with a client outside of the mesh, without a client certificate. Returns `None` if it
/// fails, which is counted. Takes at most the handshake timeout.
pub(super) async fn terminate(
    worker: &Worker,
    edge: &Edge,
    limits: &ListenersParams,
    stream: TcpStream,
    peer: SocketAddr,
) -> Option<Stream> {
    match first_byte(&stream, limits.header_timeout).await {
        // The first letter of a method: somebody has typed `http://`.
        Ok(first) if first.is_ascii_uppercase() => {
            edge.metrics.record_edge_handshake(TlsRefusal::Plaintext.as_str(), Duration::ZERO);
            // Boxed, so that the future of every handshake does not include its size.
            Box::pin(reject::reply_tls_required(worker, Direction::Outbound, stream, peer)).await;
            return None;
        }
        Ok(_) => {}
        Err(reason) => {
            edge.metrics.record_edge_handshake(reason.as_str(), Duration::ZERO);
            return None;
        }
    }

    let started = clock::now();
    let limit = edge.handshakes.timeout(limits.mtls.handshake_timeout);
    let handshake = async {
        let _permit = edge.handshakes.free.acquire().await;
        tls::terminate(Stream::Tcp(stream), &edge.tls, limit).await
    };
    let result = timeout(limit, handshake).await;
    let elapsed = clock::now().since(started);
    let reason = match &result {
        Ok(Ok(_)) => "ok",
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "TLS handshake with a client failed");
            error.reason.as_str()
        }
        Err(_) => TlsRefusal::Timeout.as_str(),
    };
    edge.metrics.record_edge_handshake(reason, elapsed);
    result.ok()?.ok()
}
