//! Forwards redirected connections to another machine of the mesh with mutual TLS between the sidecars, for any
//! protocol and port. The connection starts with its original destination, followed by a response (ADR 0041).
//! proxy/listener/intercept.rs selects these connections.

pub mod wire;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    net::{
        self, DialError, Stream,
        proxy_protocol::Addresses,
        tls::{self, TlsError},
    },
    rt::clock,
    snapshot::{Onward, Said, Sidecar},
    telemetry::metrics::TlsMetrics,
    types::EndpointAddress,
};

pub use self::wire::{ForwardRequest, ForwardResponse, ForwardResult};

/// Timeout for sending a refusal.
const TELLING: Duration = Duration::from_secs(1);
/// Interval for checking for a new certificate; short compared with the time before the old one expires.
const PROOF_PAUSE: Duration = Duration::from_secs(20);
const PROOF_LIMIT: Duration = Duration::from_secs(5);
/// Timeout of a query: longer than three round trips around the world. Kept short, because a routed request may be
/// waiting for it.
const ASKING_LIMIT: Duration = Duration::from_secs(1);

/// Result of forwarding through a sidecar.
pub(crate) enum Reached {
    /// Connected to the destination.
    There(Stream),
    /// No sidecar accepts the connection: connect directly.
    Past,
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
    #[error("the remote sidecar refused the connection: {0:?}")]
    Refused(ForwardResult),
}

impl ForwardError {
    /// Converts to a connect error.
    pub(crate) fn into_dial(self) -> DialError {
        let kind = match self {
            Self::Dial(error) => return error,
            Self::Tls(error) => return DialError::Refused(error.source),
            Self::Refused(ForwardResult::Denied) => io::ErrorKind::PermissionDenied,
            Self::Refused(ForwardResult::Late) => io::ErrorKind::TimedOut,
            Self::Refused(
                ForwardResult::Refused
                | ForwardResult::OnlyHttp
                | ForwardResult::Taken
                | ForwardResult::Elsewhere,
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
pub(crate) async fn reach(
    onward: &Onward,
    is_http: bool,
    handshakes: &TlsMetrics,
    limit: Duration,
) -> Result<Reached, ForwardError> {
    let addresses = Addresses { source: onward.client, destination: onward.destination };
    let trying = async {
        let mut lost = None;
        for sidecar in &onward.sidecars {
            let known = sidecar.live.said(clock::now());
            if known.is_some_and(|said| !said.takes(onward.destination.port())) {
                continue;
            }
            let wish = ForwardRequest::Go { addresses, is_http };
            match ask(sidecar, wish, handshakes, limit).await {
                Ok(Some((stream, ForwardResponse { fate: ForwardResult::Taken, .. }))) => {
                    return Ok(Reached::There(stream));
                }
                Ok(None | Some((_, ForwardResponse { fate: ForwardResult::Elsewhere, .. }))) => {}
                Ok(Some((_, refused))) => return Err(ForwardError::Refused(refused.fate)),
                // Another sidecar may be reachable.
                Err(error) => lost = Some(error),
            }
        }
        lost.map_or(Ok(Reached::Past), Err)
    };
    tokio::time::timeout(limit, trying).await.map_err(|_| DialError::TimedOut(limit))?
}

/// Returns what the sidecars of a machine accept: the answer of the first that accepts anything. `None` if it is
/// unknown. Takes at most a second for each, and no time if they were queried recently. Cancel-safe.
pub(crate) async fn consult(handshakes: &TlsMetrics, sidecars: &[Arc<Sidecar>]) -> Option<Said> {
    let mut last = None;
    for sidecar in sidecars {
        let mut said = sidecar.live.said(clock::now());
        if said.is_none() && sidecar.live.may_be_asked(clock::now()) {
            let asked = ask(sidecar, ForwardRequest::Ask, handshakes, ASKING_LIMIT);
            match tokio::time::timeout(ASKING_LIMIT, asked).await {
                Ok(Ok(answered)) => said = Some(answered.map_or(Said::Nothing, |(_, answer)| answer.said)),
                Ok(Err(error)) => {
                    tracing::debug!(sidecar = %sidecar.address, %error, "capability query to a remote sidecar failed");
                }
                Err(_) => {
                    tracing::debug!(sidecar = %sidecar.address, "capability query to a remote sidecar timed out");
                }
            }
            if said.is_none() {
                sidecar.live.note_silence(clock::now());
            }
        }
        if let Some(Said::Takes { .. }) = said {
            return said;
        }
        last = last.or(said);
    }
    last
}

/// Presents each new certificate of this sidecar to the sidecars of a machine: otherwise they would close open
/// connections when the old certificate expires. Never returns.
pub(crate) async fn keep_presenting(sidecars: &[Arc<Sidecar>], handshakes: &TlsMetrics) {
    if sidecars.is_empty() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(PROOF_PAUSE).await;
        prove(sidecars, handshakes).await;
    }
}

/// Presents the current certificate to the sidecars of a machine, unless they have seen it. Takes at most a few seconds
/// for each.
pub(crate) async fn prove(sidecars: &[Arc<Sidecar>], handshakes: &TlsMetrics) {
    for sidecar in sidecars.iter().filter(|one| one.live.claim_proof(one.tls.epoch())) {
        let asked =
            tokio::time::timeout(PROOF_LIMIT, ask(sidecar, ForwardRequest::Ask, handshakes, PROOF_LIMIT));
        if !matches!(asked.await, Ok(Ok(_))) {
            sidecar.live.give_up_proof();
        }
    }
}

/// Sends a request to a sidecar and returns its response; `None` if it does not support this protocol. Stores what the
/// sidecar accepts.
async fn ask(
    sidecar: &Sidecar,
    wish: ForwardRequest,
    handshakes: &TlsMetrics,
    limit: Duration,
) -> Result<Option<(Stream, ForwardResponse)>, ForwardError> {
    let stream = net::dial(&EndpointAddress::Tcp(sidecar.address), limit).await?;
    let began = clock::now();
    let secured = tls::connect_onward(stream, &sidecar.tls, limit).await;
    let word = secured.as_ref().map_or_else(|error| error.reason.as_str(), |_| "ok");
    handshakes.handshake(word, clock::now().since(began));
    let answered = match secured? {
        None => None,
        Some(mut stream) => {
            let answer = exchange(&mut stream, wish).await.map_err(DialError::Refused)?;
            Some((stream, answer))
        }
    };
    let said = answered.as_ref().map_or(Said::Nothing, |(_, answer)| answer.said);
    if said == Said::Nothing && sidecar.live.is_news(said) {
        tracing::info!(
            sidecar = %sidecar.address, service = %sidecar.service,
            "forwarding redirected connections to this machine without TLS: its sidecar does not accept them, because \
             no connections are redirected there or its release does not support it"
        );
    }
    sidecar.live.note(said, clock::now());
    Ok(answered)
}

async fn exchange(stream: &mut Stream, wish: ForwardRequest) -> io::Result<ForwardResponse> {
    stream.write_all(&wish.write()).await?;
    stream.flush().await?;
    let mut answer = [0; wire::ANSWER];
    stream.read_exact(&mut answer).await?;
    Ok(ForwardResponse::read(answer))
}

/// The start of a connection that another sidecar forwarded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForwardedConnection {
    /// Address of the forwarding sidecar; the client may have another one.
    pub(crate) peer: SocketAddr,
    /// What this sidecar accepts; part of each response.
    pub(crate) said: Said,
}

impl ForwardedConnection {
    /// Sends the result for the connection, with a timeout.
    ///
    /// # Errors
    /// If the connection is closed.
    pub(crate) async fn tell(&self, stream: &mut Stream, fate: ForwardResult) -> io::Result<()> {
        let telling = async {
            stream.write_all(&ForwardResponse { fate, said: self.said }.write()).await?;
            stream.flush().await?;
            if fate == ForwardResult::Taken { Ok(()) } else { stream.shutdown().await }
        };
        tokio::time::timeout(TELLING, telling).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }
}
