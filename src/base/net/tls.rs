//! TLS handshakes with a time limit. `identity` decides which certificates to present and to trust.

use std::{
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{CommonState, HandshakeKind, pki_types::CertificateDer};
use tokio::io::AsyncWriteExt as _;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake, TlsAcceptor, TlsConnector, server};

use super::{ReadAhead, Stream, links::Ends};
use outrigger_identity::{
    self as identity, Alpn, AnyMemberTls, AuthorityClientTls, AuthorityTls, CertificateInfo, InboundTls,
    PeerTls, TlsRefusal, UnverifiedTls, edge::EdgeTls, external::ExternalTls,
};
use outrigger_rt::clock;
use outrigger_types::short_duration;

/// The handshake failed; the connection is closed.
#[derive(Debug, thiserror::Error)]
#[error("{reason}: {source}")]
pub struct TlsError {
    /// The reason, as a metric label.
    pub reason: TlsRefusal,
    /// The TLS library's error; contains no secrets.
    #[source]
    pub source: io::Error,
}

impl TlsError {
    fn new(source: io::Error) -> Self {
        Self {
            reason: TlsRefusal::from_io_error(&source),
            source: identity::in_words(&source).unwrap_or(source),
        }
    }

    fn with_reason(reason: TlsRefusal, text: impl Into<String>) -> Self {
        Self { reason, source: io::Error::new(io::ErrorKind::InvalidData, text.into()) }
    }

    fn no_alpn() -> Self {
        Self::with_reason(TlsRefusal::Alpn, "the server did not accept the offered ALPN protocol")
    }
}

/// Waits for a handshake for at most `timeout`.
async fn with_timeout<S>(
    timeout: Duration,
    handshake: impl Future<Output = io::Result<S>>,
) -> Result<S, TlsError> {
    match tokio::time::timeout(timeout, handshake).await {
        Ok(done) => done.map_err(TlsError::new),
        Err(_) => {
            let text = format!("handshake timed out after {}", short_duration(timeout));
            Err(TlsError {
                reason: TlsRefusal::Timeout,
                source: io::Error::new(io::ErrorKind::TimedOut, text),
            })
        }
    }
}

/// A connection from an authenticated client.
#[derive(Debug)]
pub struct Accepted {
    /// The connection.
    pub stream: Stream,
    /// Facts from the client's certificate.
    pub caller: CertificateInfo,
    /// SHA-256 fingerprint of the client's certificate.
    pub fingerprint: [u8; 32],
    /// The certificate chain, the client's own certificate first.
    pub chain: Vec<CertificateDer<'static>>,
    /// The negotiated protocol; `None` if the client did not offer one.
    pub alpn: Option<Alpn>,
    /// Whether a TLS session was resumed.
    pub resumed: bool,
}

/// Accepts a connection and authenticates the client. Takes at most `timeout`. Cancel-safe: dropping the future closes
/// the connection.
///
/// # Errors
/// The reason for the rejection. The client gets a TLS alert, if it still reads.
pub async fn accept(stream: Stream, tls: &InboundTls, timeout: Duration) -> Result<Accepted, TlsError> {
    let accepted = with_timeout(timeout, TlsAcceptor::from(tls.config()).accept(measured(stream))).await?;
    authenticated(accepted, tls)
}

fn authenticated(
    accepted: server::TlsStream<ReadAhead<Stream>>,
    tls: &InboundTls,
) -> Result<Accepted, TlsError> {
    let session = accepted.get_ref().1;
    let certificate = peer_certificate(session)?;
    let caller = unexpired_facts(certificate)?.in_domain(&tls.domain);
    Ok(Accepted {
        caller,
        fingerprint: identity::sha256(certificate),
        chain: session.peer_certificates().unwrap_or_default().to_vec(),
        alpn: Alpn::negotiated(session.alpn_protocol()),
        resumed: session.handshake_kind() == Some(HandshakeKind::Resumed),
        stream: Stream::tls(accepted.into()),
    })
}

/// A handshake on a port that also takes exchanges of the record of trust, after the first message of the client. Its
/// methods finish it within the time that is left. They are cancel-safe: dropping the future closes the connection.
pub struct Hello {
    start: StartHandshake<ReadAhead<Stream>>,
    left: Duration,
}

/// A connection whose peer has the key of a certificate that nobody has verified.
#[derive(Debug)]
pub struct Unverified {
    /// The connection.
    pub stream: Stream,
    /// The certificate chain, the peer's own certificate first.
    pub chain: Vec<CertificateDer<'static>>,
}

impl Hello {
    /// Reads the first message. `timeout` is for the whole handshake.
    ///
    /// # Errors
    /// The client does not speak TLS, or is silent.
    pub async fn read(stream: Stream, timeout: Duration) -> Result<Self, TlsError> {
        let deadline = clock::now().after(timeout);
        let reading = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), measured(stream));
        let start = with_timeout(timeout, reading).await?;
        Ok(Self { start, left: deadline.since(clock::now()) })
    }

    /// Whether the client wants [`Self::accept_unverified`].
    pub fn is_exchange(&self) -> bool {
        self.start
            .client_hello()
            .alpn()
            .is_some_and(|mut offered| offered.any(|name| name == UnverifiedTls::ALPN))
    }

    /// As [`accept`].
    ///
    /// # Errors
    /// As [`accept`].
    pub async fn accept(self, tls: &InboundTls) -> Result<Accepted, TlsError> {
        authenticated(with_timeout(self.left, self.start.into_stream(tls.config())).await?, tls)
    }

    /// Accepts a client of the certificate authority, which need not have a certificate.
    ///
    /// # Errors
    /// The reason for the rejection; a certificate that is presented must be valid.
    pub async fn accept_joiner(
        self,
        tls: &AuthorityTls,
    ) -> Result<(Stream, Option<CertificateInfo>), TlsError> {
        let accepted = with_timeout(self.left, self.start.into_stream(Arc::clone(&tls.config))).await?;
        let certificate = accepted.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let caller = certificate.map(unexpired_facts).transpose()?;
        Ok((Stream::tls(accepted.into()), caller))
    }

    /// Accepts a client with any certificate.
    ///
    /// # Errors
    /// It has none, or lacks its key.
    pub async fn accept_unverified(self, tls: &UnverifiedTls) -> Result<Unverified, TlsError> {
        let accepted = with_timeout(self.left, self.start.into_stream(Arc::clone(&tls.server))).await?;
        let chain = accepted.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        Ok(Unverified { stream: Stream::tls(accepted.into()), chain })
    }
}

/// The client's side of [`Hello::accept_unverified`]. Takes at most `timeout`. Cancel-safe as [`connect`].
///
/// # Errors
/// [`TlsRefusal::Alpn`] if the server does not know such connections, and as [`connect`].
pub async fn connect_unverified(
    stream: Stream,
    tls: &UnverifiedTls,
    timeout: Duration,
) -> Result<Unverified, TlsError> {
    let connecting =
        TlsConnector::from(Arc::clone(&tls.client)).connect(identity::no_name(), ReadAhead::new(stream));
    let connected = with_timeout(timeout, connecting).await?;
    let session = connected.get_ref().1;
    if session.alpn_protocol() != Some(UnverifiedTls::ALPN) {
        return Err(TlsError::no_alpn());
    }
    let chain = session.peer_certificates().unwrap_or_default().to_vec();
    Ok(Unverified { stream: Stream::tls(connected.into()), chain })
}

/// Starts TLS on `stream` to an endpoint of a service secured with `tls`, speaking `alpn`. Takes at most `timeout`.
/// Cancel-safe: dropping the future closes the connection.
///
/// # Errors
/// The reason why one side rejected the other. Nothing was sent but the handshake.
pub async fn connect(
    stream: Stream,
    tls: TlsTarget<'_>,
    alpn: Alpn,
    timeout: Duration,
) -> Result<Stream, TlsError> {
    let (config, name) = match tls {
        TlsTarget::Peer(peer) => (peer.config(alpn), peer.server_name()),
        TlsTarget::External(external) => (external.config(alpn), external.name.clone()),
        TlsTarget::Authority(authority) => (Arc::clone(&authority.0), identity::no_name()),
    };
    let connected = with_timeout(timeout, TlsConnector::from(config).connect(name, measured(stream))).await?;
    let session = connected.get_ref().1;
    let negotiated = Alpn::negotiated(session.alpn_protocol());
    let alpn_matches = match tls {
        TlsTarget::Peer(_) | TlsTarget::Authority(_) => {
            unexpired_facts(peer_certificate(session)?)?;
            // Sidecars always negotiate a protocol.
            negotiated.is_some_and(|chosen| chosen == alpn || alpn.fallbacks().contains(&chosen))
        }
        // Many HTTP/1.1 servers do not negotiate a protocol. HTTP/2 must be negotiated (RFC 9113 §3.2).
        TlsTarget::External(_) => negotiated == Some(alpn) || (negotiated.is_none() && alpn != Alpn::Http2),
    };
    if !alpn_matches {
        return Err(TlsError::no_alpn());
    }
    Ok(Stream::tls(connected.into()))
}

/// Starts TLS on `stream`, and accepts any protocol that `tls` offers, or none; [`negotiated`] tells which. Takes at most
/// `timeout`. Cancel-safe: dropping the future closes the connection.
///
/// # Errors
/// As [`connect`].
pub async fn connect_with_any_protocol(
    stream: Stream,
    tls: &ExternalTls,
    timeout: Duration,
) -> Result<Stream, TlsError> {
    let connecting =
        TlsConnector::from(tls.config(Alpn::Http1)).connect(tls.name.clone(), ReadAhead::new(stream));
    Ok(Stream::tls(with_timeout(timeout, connecting).await?.into()))
}

/// Whether the server chooses `alpn` in a handshake that offers nothing else. Takes at most `timeout`. Cancel-safe: the
/// connection is closed in any case.
pub async fn negotiates(stream: Stream, tls: &ExternalTls, alpn: Alpn, timeout: Duration) -> bool {
    let asking = async {
        let mut connected = TlsConnector::from(tls.config(alpn)).connect(tls.name.clone(), stream).await?;
        // Servers log a connection that ends without `close_notify` as an error. The answer holds if this fails.
        let _ = connected.shutdown().await;
        Ok(Alpn::negotiated(connected.get_ref().1.alpn_protocol()) == Some(alpn))
    };
    with_timeout(timeout, asking).await.unwrap_or(false)
}

/// Starts TLS on `stream` to a service of the mesh, for a connection that first names its original destination
/// ([`Alpn::Tunnel`]). `None` if the server is authenticated but does not support that. Takes at most `timeout`.
/// Cancel-safe as [`connect`].
///
/// # Errors
/// As [`connect`].
pub async fn connect_onward(
    stream: Stream,
    peer: &PeerTls,
    timeout: Duration,
) -> Result<Option<Stream>, TlsError> {
    let connecting =
        TlsConnector::from(peer.config(Alpn::Tunnel)).connect(peer.server_name(), measured(stream));
    let connected = with_timeout(timeout, connecting).await?;
    let session = connected.get_ref().1;
    unexpired_facts(peer_certificate(session)?)?;
    match Alpn::negotiated(session.alpn_protocol()) {
        Some(Alpn::Tunnel) => Ok(Some(Stream::tls(connected.into()))),
        Some(
            Alpn::Http1 | Alpn::Http2 | Alpn::Bytes | Alpn::Stream | Alpn::Check | Alpn::Blocks | Alpn::Queue,
        ) => Ok(None),
        None => Err(TlsError::no_alpn()),
    }
}

/// Starts TLS on `stream` to any member of the mesh, speaking `alpn`, and returns the member's identity. Takes at most
/// `timeout`. Cancel-safe as [`connect`].
///
/// # Errors
/// As [`connect`].
pub async fn connect_any_member(
    stream: Stream,
    tls: &AnyMemberTls,
    alpn: Alpn,
    timeout: Duration,
) -> Result<(Stream, CertificateInfo), TlsError> {
    let connecting = TlsConnector::from(Arc::clone(&tls.by_alpn[alpn as usize]))
        .connect(identity::no_name(), measured(stream));
    let connected = with_timeout(timeout, connecting).await?;
    let session = connected.get_ref().1;
    let facts = unexpired_facts(peer_certificate(session)?)?.in_domain(&tls.domain);
    if Alpn::negotiated(session.alpn_protocol()) != Some(alpn) {
        return Err(TlsError::no_alpn());
    }
    Ok((Stream::tls(connected.into()), facts))
}

/// The kind of server to connect to.
#[derive(Clone, Copy, Debug)]
pub enum TlsTarget<'a> {
    /// A service of the mesh.
    Peer(&'a PeerTls),
    /// A server outside of the mesh.
    External(&'a ExternalTls),
    /// The certificate authority of the mesh, which speaks HTTP/1.1 only.
    Authority(&'a AuthorityClientTls),
}

/// Accepts TLS from a client without a certificate. Takes at most `timeout`. Cancel-safe: dropping the future closes the
/// connection.
///
/// # Errors
/// The reason why the handshake failed; the client gets a TLS alert, if it still reads.
pub async fn terminate(stream: Stream, tls: &EdgeTls, timeout: Duration) -> Result<Stream, TlsError> {
    let accepted =
        with_timeout(timeout, TlsAcceptor::from(Arc::clone(&tls.config)).accept(ReadAhead::new(stream)))
            .await?;
    Ok(Stream::tls(accepted.into()))
}

/// Returns the protocol that was negotiated with ALPN; `None` without TLS.
pub fn negotiated(stream: &Stream) -> Option<Alpn> {
    let Stream::Tls(stream) = stream else { return None };
    Alpn::negotiated(stream.get_ref().1.alpn_protocol())
}

/// Returns when the certificate of a peer in the mesh expires; `None` if the stream has none.
pub fn peer_expiry(stream: &Stream) -> Option<SystemTime> {
    let Stream::Tls(stream) = stream else { return None };
    Some(CertificateInfo::read(peer_certificate(stream.get_ref().1).ok()?).ok()?.not_after)
}

/// Offers the connection to the monitor of links before the handshake, which may never end if large packets are lost.
fn measured(stream: Stream) -> ReadAhead<Stream> {
    if let Some(ends) = Ends::of(&stream) {
        ends.offer();
    }
    ReadAhead::new(stream)
}

fn peer_certificate(session: &CommonState) -> Result<&CertificateDer<'static>, TlsError> {
    let certificate = session.peer_certificates().and_then(<[_]>::first);
    certificate.ok_or_else(|| TlsError::with_reason(TlsRefusal::Absent, "no certificate was presented"))
}

/// Returns the facts of a verified certificate. A resumed session has the certificate of its first handshake, so its
/// expiry is checked again here.
fn unexpired_facts(certificate: &CertificateDer<'_>) -> Result<CertificateInfo, TlsError> {
    let facts = CertificateInfo::read(certificate)
        .map_err(|error| TlsError::with_reason(TlsRefusal::Identity, error.to_string()))?;
    if clock::wall() > facts.not_after {
        return Err(TlsError::with_reason(TlsRefusal::Expired, "the certificate of the session has expired"));
    }
    Ok(facts)
}
