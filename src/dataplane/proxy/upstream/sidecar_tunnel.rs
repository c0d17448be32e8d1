//! Forwards redirected connections to another machine of the mesh with mutual TLS between the sidecars, for any
//! protocol and port. The connection starts with its original destination, followed by a response (ADR 0041).
//! proxy/listener/intercept.rs selects these connections. A connection to a TCP service names no destination, and gets the
//! same response (ADR 0067).

pub mod wire;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use outrigger_identity::{Alpn, AnyMemberTls, PeerTls, TlsRefusal};
use outrigger_net::{
    self as net, DialError, Stream,
    proxy_protocol::Addresses,
    tls::{self, TlsError},
};
use outrigger_rt::clock;
use outrigger_snapshot::{AcceptedPorts, Onward, Sidecar, Sidecars};
use outrigger_telemetry::metrics::{Registry, TlsMetrics};
use outrigger_types::{Direction, SpiffeId};

pub use self::wire::{ForwardRequest, ForwardResponse, ForwardResult};
use super::prepared::{self, Key};

/// Timeout for sending a refusal.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval for checking for a new certificate; short compared with the time before the old one expires.
const PRESENT_INTERVAL: Duration = Duration::from_secs(20);
const PRESENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a query: longer than three round trips around the world. Kept short, because a routed request may be
/// waiting for it.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum wait until a member that already listens is known here, and the interval of looking.
pub(crate) const NEW_MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const NEW_MEMBER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason of a connection that failed because the other sidecar lets this caller send only HTTP requests.
pub(crate) const HTTP_ONLY: &str = "http_only";
/// The reason of a connection that the rules of the other sidecar deny.
pub(crate) const DENIED: &str = "denied";

/// Result of forwarding through a sidecar.
pub(crate) enum ForwardOutcome {
    /// Connected to the destination.
    Connected(Stream),
    /// No sidecar accepts the connection: connect directly.
    Bypass,
}

/// Forwarding failed. No data of the client was sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardError {
    /// The sidecar is unreachable, or closed the connection.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The TLS handshake with the sidecar failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The sidecar refused the connection.
    #[error("the remote sidecar refused the connection: {}", .0.reason())]
    Refused(ForwardResult),
}

impl ForwardError {
    /// Converts to a connect error.
    pub(crate) fn into_dial(self) -> DialError {
        let kind = match self {
            Self::Dial(error) => return error,
            Self::Tls(error) => return DialError::Refused(error.source),
            Self::Refused(ForwardResult::Denied) => io::ErrorKind::PermissionDenied,
            Self::Refused(ForwardResult::TimedOut) => io::ErrorKind::TimedOut,
            Self::Refused(
                ForwardResult::Refused
                | ForwardResult::HttpOnly
                | ForwardResult::Accepted
                | ForwardResult::Bypass
                | ForwardResult::Neighbour,
            ) => io::ErrorKind::ConnectionRefused,
        };
        DialError::Refused(kind.into())
    }
}

/// Connects to the original destination through its sidecar. A direct connection is only permitted if the sidecar,
/// verified by its certificate, does not accept this destination. Takes at most `limit`. Cancel-safe: dropping the
/// future closes what was opened.
///
/// # Errors
/// See [`ForwardError`].
pub(crate) async fn connect(
    onward: &Onward,
    is_http: bool,
    handshakes: &TlsMetrics,
    limit: Duration,
) -> Result<ForwardOutcome, ForwardError> {
    let addresses = Addresses { source: onward.client, destination: onward.destination };
    let attempts = async {
        let mut last_error = None;
        for sidecar in candidates(onward) {
            let request = ForwardRequest::Connect { addresses, is_http };
            let mut sent = send_request(sidecar, request, onward.source, handshakes, limit).await;
            // A sidecar rejects the server name of another service before it shows its certificate.
            if let Err(ForwardError::Tls(error)) = &sent
                && matches!(error.reason, TlsRefusal::WrongService | TlsRefusal::RefusedByPeer)
                && sidecar.rivals(&onward.sidecars).next().is_none()
                && let Some(successor) = successor(sidecar).await
            {
                sent = send_request(&successor, request, onward.source, handshakes, limit).await;
            }
            match sent {
                Ok(Some((stream, ForwardResponse { result: ForwardResult::Accepted, .. }))) => {
                    return Ok(ForwardOutcome::Connected(stream));
                }
                Ok(None | Some((_, ForwardResponse { result: ForwardResult::Bypass, .. }))) => {}
                Ok(Some((_, ForwardResponse { result: result @ ForwardResult::Neighbour, .. }))) => {
                    last_error = Some(ForwardError::Refused(result));
                }
                Ok(Some((_, refused))) => return Err(ForwardError::Refused(refused.result)),
                Err(ForwardError::Tls(_)) if sidecar.is_displaced(&onward.sidecars) => {}
                // Another sidecar may be reachable.
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(ForwardOutcome::Bypass), Err)
    };
    tokio::time::timeout(limit, attempts).await.map_err(|_| DialError::TimedOut(limit))?
}

/// Waits until the sidecar at the other end of `stream` has connected to its application. Returns at once if that sidecar is
/// too old to tell. Takes at most `limit`.
///
/// # Errors
/// See [`ForwardError`].
pub(crate) async fn confirmation(stream: &mut Stream, limit: Duration) -> Result<(), ForwardError> {
    if !matches!(tls::negotiated(stream), Some(Alpn::Stream | Alpn::Check)) {
        return Ok(());
    }
    let response =
        tokio::time::timeout(limit, read_response(stream)).await.map_err(|_| DialError::TimedOut(limit))?;
    match response.map_err(DialError::Refused)?.result {
        ForwardResult::Accepted => Ok(()),
        refusal => Err(ForwardError::Refused(refusal)),
    }
}

/// Like [`connect`], for a connection of this sidecar itself. `stream` leads to a sidecar that has to prove `peer`. Has no
/// limit for the response.
///
/// # Errors
/// See [`ForwardError`].
pub(crate) async fn connect_over(
    stream: Stream,
    peer: &PeerTls,
    request: ForwardRequest,
    limit: Duration,
) -> Result<ForwardOutcome, ForwardError> {
    let Some(mut stream) = tls::connect_onward(stream, peer, limit).await? else {
        return Ok(ForwardOutcome::Bypass);
    };
    match exchange(&mut stream, request).await.map_err(DialError::Refused)?.result {
        ForwardResult::Accepted => Ok(ForwardOutcome::Connected(stream)),
        ForwardResult::Bypass => Ok(ForwardOutcome::Bypass),
        refusal => Err(ForwardError::Refused(refusal)),
    }
}

/// Asks the sidecars of the destination whether something listens there, and keeps the connection for [`connect`]. Returns false
/// if none of them takes connections for it. True is also the answer if only [`connect`] can find out more, or would report it
/// better. Takes at most `limit`. Cancel-safe.
///
/// # Errors
/// If nothing listens, or no sidecar can be reached.
pub(crate) async fn check(
    onward: &Onward,
    handshakes: &TlsMetrics,
    limit: Duration,
) -> Result<bool, DialError> {
    let request = ForwardRequest::Check(Addresses { source: onward.client, destination: onward.destination });
    let attempts = async {
        let mut last_error = None;
        for sidecar in candidates(onward) {
            let (stream, response) =
                match send_request(sidecar, request, onward.source, handshakes, limit).await {
                    Ok(Some(reply)) => reply,
                    Ok(None) => continue,
                    Err(ForwardError::Dial(error)) => {
                        last_error = Some(error);
                        continue;
                    }
                    Err(ForwardError::Tls(_) | ForwardError::Refused(_)) => return Ok(true),
                };
            match response.result {
                ForwardResult::Accepted => prepared::keep(Key::tunnel(sidecar, onward.source), stream),
                ForwardResult::Refused => return Err(ForwardError::Refused(response.result).into_dial()),
                ForwardResult::Neighbour => {
                    last_error = Some(ForwardError::Refused(response.result).into_dial());
                    continue;
                }
                ForwardResult::Bypass if !response.accepted_ports.accepts(onward.destination.port()) => {
                    continue;
                }
                ForwardResult::Bypass
                | ForwardResult::TimedOut
                | ForwardResult::Denied
                | ForwardResult::HttpOnly => {}
            }
            return Ok(true);
        }
        last_error.map_or(Ok(false), Err)
    };
    tokio::time::timeout(limit, attempts).await.map_err(|_| DialError::TimedOut(limit))?
}

/// Returns the sidecars that may accept a connection, as far as their last responses say. One whose application has the port
/// comes first, and one whose listener another has answered at comes last.
fn candidates(onward: &Onward) -> Vec<&Sidecar> {
    let (port, now) = (onward.destination.port(), clock::now());
    let mut found: Vec<&Sidecar> = onward.sidecars.iter().map(|sidecar| &**sidecar).collect();
    found.retain(|sidecar| sidecar.live.accepted_ports(now).is_none_or(|known| known.accepts(port)));
    found.sort_by_cached_key(|sidecar| {
        let has_port = sidecar.live.accepted_ports(now).is_some_and(|known| known.is_application(port));
        (sidecar.is_displaced(&onward.sidecars), !has_port)
    });
    found
}

/// Waits until a member of another service has proved that it has the address of `sidecar` now. The client has called
/// the address, not the service.
async fn successor(sidecar: &Sidecar) -> Option<Sidecar> {
    let occupant = sidecar.occupant.as_ref()?;
    let replaced = async {
        while Arc::ptr_eq(&occupant.load(), &sidecar.tls) {
            tokio::time::sleep(NEW_MEMBER_POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(NEW_MEMBER_TIMEOUT, replaced).await.ok()?;
    let service = format!("successor of {}", sidecar.service).into();
    Some(Sidecar {
        address: sidecar.address,
        service,
        tls: occupant.load(),
        occupant: None,
        live: Arc::default(),
    })
}

/// Returns what the sidecars of a machine accept: the answer of the one whose application has `port`, or else of the first that
/// accepts anything. `None` if it is unknown. Takes at most a second for each, and no time if they were queried recently.
/// Cancel-safe.
pub(crate) async fn query_accepted_ports(
    handshakes: &TlsMetrics,
    sidecars: &[Arc<Sidecar>],
    port: u16,
) -> Option<AcceptedPorts> {
    let mut last = None;
    for sidecar in sidecars {
        let mut accepted_ports = sidecar.live.accepted_ports(clock::now());
        if accepted_ports.is_none() && sidecar.live.may_query(clock::now()) {
            let query = send_request(sidecar, ForwardRequest::Query, None, handshakes, QUERY_TIMEOUT);
            match tokio::time::timeout(QUERY_TIMEOUT, query).await {
                Ok(Ok(reply)) => {
                    accepted_ports =
                        Some(reply.map_or(AcceptedPorts::Nothing, |(_, response)| response.accepted_ports));
                }
                Ok(Err(error)) => {
                    tracing::debug!(sidecar = %sidecar.address, %error, "capability query to a remote sidecar failed");
                }
                Err(_) => {
                    tracing::debug!(sidecar = %sidecar.address, "capability query to a remote sidecar timed out");
                }
            }
            if accepted_ports.is_none() {
                sidecar.live.record_failure(clock::now());
            }
        }
        if accepted_ports.is_some_and(|ports| ports.is_application(port)) {
            return accepted_ports;
        }
        if !matches!(last, Some(AcceptedPorts::Ports { .. })) {
            last = accepted_ports.or(last);
        }
    }
    last
}

/// Takes the next step in finding out whether a member has `ip`, as a call there would. The result shows in `known`, or in a later
/// snapshot. Takes at most three seconds. Cancel-safe.
pub async fn check_address(known: &Sidecars, ip: IpAddr, registry: &Arc<Registry>) {
    match known.uncalled.members.get(&ip).and(known.uncalled.wanted.as_ref()) {
        // If the queue is full, the next step asks again.
        Some(wanted) => drop(wanted.try_send(ip)),
        None => {
            let handshakes =
                TlsMetrics::resolve(registry, Direction::Outbound, &TlsRefusal::ALL.map(TlsRefusal::as_str));
            test_claims(&known.claims_to_test(ip, clock::now()), &handshakes).await;
        }
    }
}

/// Asks each of `claims` at the address that it claims. A response proves the claim, because the sidecar has shown its
/// certificate there. Silence refutes it only if the sidecar answers at its own address, which comes with the claim where that
/// matters. Takes at most three seconds. Cancel-safe.
pub(crate) async fn test_claims(claims: &[(Arc<Sidecar>, Option<SocketAddr>)], handshakes: &TlsMetrics) {
    let answers = async |sidecar: &Sidecar| {
        let query = send_request(sidecar, ForwardRequest::Query, None, handshakes, QUERY_TIMEOUT);
        matches!(tokio::time::timeout(QUERY_TIMEOUT, query).await, Ok(Ok(_)))
    };
    join_all(claims.iter().map(|(sidecar, main)| async move {
        if !answers(sidecar).await {
            tracing::debug!(sidecar = %sidecar.address, service = %sidecar.service, "an announced address is not proved");
            let (service, tls) = (Arc::clone(&sidecar.service), Arc::clone(&sidecar.tls));
            let main = main.map(|address| Sidecar { address, service, tls, occupant: None, live: Arc::default() });
            // The sidecar may have started in between.
            if let Some(main) = main
                && answers(&main).await
                && !answers(sidecar).await
            {
                sidecar.live.refute();
            }
        }
        sidecar.live.record_test(clock::now());
    }))
    .await;
}

/// Asks whatever has accepted `stream` for its identity, and for the address at which the connection has arrived. `None` if that
/// is no sidecar, or one before 0.4; it has then got a ClientHello. The address is only a claim. Takes at most `limit`. Cancel-safe.
pub(crate) async fn locate(
    stream: Stream,
    any: &AnyMemberTls,
    limit: Duration,
) -> Option<(SpiffeId, SocketAddr)> {
    let asking = async {
        let (mut stream, member) = tls::connect_any_member(stream, any, Alpn::Tunnel, limit).await.ok()?;
        exchange(&mut stream, ForwardRequest::Query).await.ok()?;
        match read_request(&mut stream).await.ok()? {
            ForwardRequest::Check(addresses) => Some((member.id, net::canonical(addresses.destination))),
            ForwardRequest::Query | ForwardRequest::Connect { .. } => None,
        }
    };
    tokio::time::timeout(limit, asking).await.ok()?
}

/// Presents each new certificate of this sidecar to the sidecars of a machine: otherwise they would close open
/// connections when the old certificate expires. Never returns.
pub(crate) async fn present_certificate_loop(
    sidecars: &[Arc<Sidecar>],
    source: Option<IpAddr>,
    handshakes: &TlsMetrics,
) {
    if sidecars.is_empty() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(PRESENT_INTERVAL).await;
        present_certificate(sidecars, source, handshakes).await;
    }
}

/// Presents the current certificate to the sidecars of a machine, unless they have seen it from `source`: they keep one for each
/// address. Returns false if that has failed. Takes at most a few seconds for each.
pub(crate) async fn present_certificate(
    sidecars: &[Arc<Sidecar>],
    source: Option<IpAddr>,
    handshakes: &TlsMetrics,
) -> bool {
    let mut is_presented = true;
    for sidecar in sidecars {
        let Some(proof) = sidecar.live.claim_proof(sidecar.tls.epoch(), source) else { continue };
        let query = send_request(sidecar, ForwardRequest::Query, source, handshakes, PRESENT_TIMEOUT);
        match tokio::time::timeout(PRESENT_TIMEOUT, query).await {
            Ok(Ok(_)) => proof.finish(),
            Ok(Err(_)) | Err(_) => is_presented = false,
        }
    }
    is_presented
}

/// Sends a request to a sidecar and returns its response; `None` if it does not support this protocol. Stores what the
/// sidecar accepts.
async fn send_request(
    sidecar: &Sidecar,
    request: ForwardRequest,
    source: Option<IpAddr>,
    handshakes: &TlsMetrics,
    limit: Duration,
) -> Result<Option<(Stream, ForwardResponse)>, ForwardError> {
    // A query may be for presenting a new certificate. The sidecar may have closed a prepared connection meanwhile.
    if request != ForwardRequest::Query
        && let Some(mut stream) = prepared::take(&Key::tunnel(sidecar, source))
        && let Ok(response) = exchange(&mut stream, request).await
    {
        sidecar.live.record_response(response.accepted_ports, clock::now());
        return Ok(Some((stream, response)));
    }
    sidecar.live.record_call(clock::now());
    let stream = net::dial_from(source, sidecar.address, limit).await?;
    let started = clock::now();
    let secured = tls::connect_onward(stream, &sidecar.tls, limit).await;
    let result = secured.as_ref().map_or_else(|error| error.reason.as_str(), |_| "ok");
    handshakes.record_handshake(result, clock::now().since(started));
    let reply = match secured? {
        None => None,
        Some(mut stream) => {
            let response = exchange(&mut stream, request).await.map_err(DialError::Refused)?;
            Some((stream, response))
        }
    };
    let accepted_ports =
        reply.as_ref().map_or(AcceptedPorts::Nothing, |(_, response)| response.accepted_ports);
    if accepted_ports == AcceptedPorts::Nothing && sidecar.live.is_change(accepted_ports) {
        tracing::info!(
            sidecar = %sidecar.address, service = %sidecar.service,
            "forwarding redirected connections to this machine without TLS: its sidecar does not accept them, because \
             no connections are redirected there or its release does not support it"
        );
    }
    sidecar.live.record_response(accepted_ports, clock::now());
    Ok(reply)
}

async fn exchange(stream: &mut Stream, request: ForwardRequest) -> io::Result<ForwardResponse> {
    stream.write_all(&request.encode()).await?;
    stream.flush().await?;
    read_response(stream).await
}

/// Reads the next request of another sidecar.
///
/// # Errors
/// If the connection ends, or the header is invalid.
pub(crate) async fn read_request(stream: &mut Stream) -> io::Result<ForwardRequest> {
    let mut fixed = [0; wire::FIXED_LEN];
    stream.read_exact(&mut fixed).await?;
    let mut header = fixed.to_vec();
    header.resize(ForwardRequest::length(&fixed).map_err(io::Error::other)?, 0);
    stream.read_exact(&mut header[wire::FIXED_LEN..]).await?;
    ForwardRequest::decode(&header).map_err(io::Error::other)
}

async fn read_response(stream: &mut Stream) -> io::Result<ForwardResponse> {
    let mut buffer = [0; wire::RESPONSE_LEN];
    stream.read_exact(&mut buffer).await?;
    Ok(ForwardResponse::decode(buffer))
}

/// The start of a connection that another sidecar forwarded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardedConnection {
    /// Address of the forwarding sidecar; the client may have another one.
    pub(crate) peer: SocketAddr,
    /// What this sidecar accepts; part of each response.
    pub(crate) accepted_ports: AcceptedPorts,
}

impl ForwardedConnection {
    /// Sends the result for the connection, with a timeout.
    ///
    /// # Errors
    /// If the connection is closed.
    pub(crate) async fn reply(&self, stream: &mut Stream, result: ForwardResult) -> io::Result<()> {
        self.send(stream, result, &[]).await
    }

    /// Answers a query that has arrived at `called`, and not at the listener itself, for [`locate`].
    ///
    /// # Errors
    /// If the connection is closed.
    pub(crate) async fn reply_with_address(&self, stream: &mut Stream, called: SocketAddr) -> io::Result<()> {
        let header = ForwardRequest::Check(Addresses { source: self.peer, destination: called }).encode();
        self.send(stream, ForwardResult::Bypass, &header).await
    }

    async fn send(&self, stream: &mut Stream, result: ForwardResult, after: &[u8]) -> io::Result<()> {
        let response = ForwardResponse { result, accepted_ports: self.accepted_ports }.encode();
        let send = async {
            stream.write_all(&[&response, after].concat()).await?;
            stream.flush().await?;
            if result == ForwardResult::Accepted { Ok(()) } else { stream.shutdown().await }
        };
        tokio::time::timeout(REPLY_TIMEOUT, send)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }
}
