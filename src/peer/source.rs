//! Obtains certificates: from the authority on the local disk, or from one over the network, with one request per
//! connection and a time limit.

use std::{fmt::Write as _, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode, header::HOST};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use super::{
    Bundle,
    protocol::{BUNDLE, CERTIFICATES, IN_USE, MAX_ANSWER, SigningAnswer, SigningRequest},
    with_cause,
};
use crate::{
    identity::{
        Alpn, AuthorityCall, Facts, Material, PemFiles,
        ca::{
            Authority, CaError, CertificateSpec, Fingerprint, JoinToken, KeyRequest, NodeName, Presented,
            PrivateKeyPem,
        },
    },
    net::{
        self,
        tls::{self, TlsTarget},
    },
    rt::clock,
    types::{EndpointAddress, SpiffeId, TrustDomain},
};

/// Time limit for one request to one address, much longer than a healthy authority needs.
const LIMIT: Duration = Duration::from_secs(15);
/// Time limit for the connection, and for the TLS handshake.
const STEP_LIMIT: Duration = Duration::from_secs(5);

/// The authority that signs for this sidecar.
#[derive(Clone)]
pub enum CertificateSource {
    /// The authority on this machine.
    Local(Arc<Authority>),
    /// Authorities over the network, tried in turn.
    Remote(Vec<EndpointAddress>),
}

/// Authorization of a request for a certificate.
#[derive(Clone, Copy, Debug)]
pub enum Proof<'a> {
    /// A join token, for the first certificate.
    Token(&'a JoinToken),
    /// The current certificate.
    Member(&'a Arc<Material>),
    /// None, for the local authority.
    Nothing,
}

/// The requested certificate.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// The trust domain.
    pub domain: TrustDomain,
    /// The identity.
    pub own: SpiffeId,
    /// The instance.
    pub node: Option<NodeName>,
    /// The lifetime; an authority may grant less.
    pub ttl: Duration,
}

/// A certificate with its key and trusted roots; not verified yet.
#[derive(Debug)]
pub struct Obtained {
    /// The PEM data.
    pub files: PemFiles,
}

/// Reason why no certificate was obtained.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The local authority failed.
    #[error("the authority cannot sign: {}", with_cause(.0))]
    Local(#[source] CaError),
    /// The authorities over the network failed.
    #[error("no certificate authority responded: {0}")]
    Remote(#[from] CaClientError),
    /// The response is invalid.
    #[error("invalid response from the certificate authority")]
    Answer(#[source] serde_json::Error),
    /// Authorities over the network require authorization.
    #[error("neither a join token nor a certificate is available")]
    NoProof,
    /// A bug in this program.
    #[error("the TLS library rejected its configuration")]
    Tls(#[from] crate::identity::TlsSetupError),
    /// The runtime is shutting down.
    #[error("the process is shutting down")]
    Leaving,
}

impl SourceError {
    /// Whether an authority rejected our credentials, or failed its own verification.
    pub fn is_refused(&self) -> bool {
        matches!(self, Self::Remote(CaClientError { is_refused: true, .. }))
    }
}

/// No address returned a usable response.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct CaClientError {
    /// The error of each address.
    text: String,
    /// An authority rejected our credentials, or failed its own verification. Repeating the same request will not help.
    pub is_refused: bool,
}

impl CertificateSource {
    /// Requests a certificate for a newly created key.
    ///
    /// # Errors
    /// See [`SourceError`]. A token may be used up even so, if a response was lost.
    pub async fn certificate(&self, proof: Proof<'_>, wanted: &Wanted) -> Result<Obtained, SourceError> {
        let servers = match self {
            Self::Local(authority) => return local_certificate(Arc::clone(authority), wanted.clone()).await,
            Self::Remote(servers) => servers,
        };
        let KeyRequest { key, request } = KeyRequest::new(&wanted.own).map_err(SourceError::Local)?;
        let (call, token) = match proof {
            Proof::Token(token) => {
                (AuthorityCall::joining(&wanted.domain, token.pins())?, Some(token.reveal()))
            }
            Proof::Member(material) => (AuthorityCall::member(material)?, None),
            Proof::Nothing => return Err(SourceError::NoProof),
        };
        let asked = SigningRequest {
            csr: request,
            node: wanted.node.as_ref().map(ToString::to_string),
            token,
            ttl_seconds: Some(wanted.ttl.as_secs()),
        };
        let body = Bytes::from(serde_json::to_vec(&asked).map_err(SourceError::Answer)?);
        let answer = ask(servers, &call, &Method::POST, CERTIFICATES, &body).await?;
        let answer: SigningAnswer = serde_json::from_slice(&answer).map_err(SourceError::Answer)?;
        Ok(obtained(answer, &key))
    }

    /// Fetches the trust bundle, and reports that the holder of `material` uses `roots`.
    ///
    /// # Errors
    /// See [`SourceError`].
    pub async fn bundle(&self, material: &Arc<Material>, roots: &[u8]) -> Result<Bundle, SourceError> {
        let servers = match self {
            Self::Local(authority) => {
                let (authority, facts, roots) =
                    (Arc::clone(authority), material.leaf.facts.clone(), roots.to_vec());
                return blocking(move || local_bundle(&authority, &facts, &roots)).await;
            }
            Self::Remote(servers) => servers,
        };
        let target = format!("{BUNDLE}?{IN_USE}{}", Fingerprint::of(roots));
        let call = AuthorityCall::member(material)?;
        let answer = ask(servers, &call, &Method::GET, &target, &Bytes::new()).await?;
        serde_json::from_slice(&answer).map_err(SourceError::Answer)
    }
}

fn obtained(answer: SigningAnswer, key: &PrivateKeyPem) -> Obtained {
    Obtained {
        files: PemFiles {
            chain: answer.certificate.into_bytes(),
            key: key.reveal().as_bytes().to_vec(),
            roots: answer.bundle.into_bytes(),
            lists: answer.crl.into_bytes(),
            others: Vec::new(),
        },
    }
}

async fn local_certificate(authority: Arc<Authority>, wanted: Wanted) -> Result<Obtained, SourceError> {
    blocking(move || {
        let order = CertificateSpec { identity: wanted.own, node: wanted.node, ttl: Some(wanted.ttl) };
        let issued = authority.issue(&order, clock::wall()).map_err(SourceError::Local)?;
        Ok(obtained(issued.signed.into(), &issued.key))
    })
    .await
}

fn local_bundle(authority: &Authority, facts: &Facts, roots: &[u8]) -> Result<Bundle, SourceError> {
    let now = clock::wall();
    let published = authority.published(now).map_err(SourceError::Local)?;
    if published.bundle.as_bytes() == roots
        && let Some(presented) = Presented::of(facts)
    {
        authority.acknowledge(&presented, now).map_err(SourceError::Local)?;
    }
    Ok(published)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SourceError> + Send + 'static,
) -> Result<T, SourceError> {
    tokio::task::spawn_blocking(work).await.unwrap_or(Err(SourceError::Leaving))
}

/// Returns the first successful response. Cancel-safe: dropping the future closes the connection, but the request may
/// still be processed.
async fn ask(
    servers: &[EndpointAddress],
    call: &AuthorityCall,
    method: &Method,
    target: &str,
    body: &Bytes,
) -> Result<Bytes, CaClientError> {
    let nobody = if servers.is_empty() { "`mtls.ca.servers` is empty" } else { "" };
    let mut error = CaClientError { text: nobody.to_owned(), is_refused: false };
    for server in servers {
        let asked = tokio::time::timeout(LIMIT, ask_one(server, call, method, target, body)).await;
        let failure =
            match asked.unwrap_or_else(|_| Err(unreachable(format!("no response within {LIMIT:?}")))) {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
        error.is_refused |= failure.is_refused;
        let separator = if error.text.is_empty() { "" } else { "; " };
        // Writing to memory cannot fail.
        let _ = write!(error.text, "{separator}{server}: {}", failure.text);
    }
    Err(error)
}

fn unreachable(text: String) -> CaClientError {
    CaClientError { text, is_refused: false }
}

fn refused(text: String) -> CaClientError {
    CaClientError { text, is_refused: true }
}

async fn ask_one(
    server: &EndpointAddress,
    call: &AuthorityCall,
    method: &Method,
    target: &str,
    body: &Bytes,
) -> Result<Bytes, CaClientError> {
    let failed = |error: &dyn std::error::Error| unreachable(with_cause(error));
    let stream = net::dial(server, STEP_LIMIT).await.map_err(|error| failed(&error))?;
    let secured = tls::connect(stream, TlsTarget::Authority(call), Alpn::Http1, STEP_LIMIT).await;
    let stream = secured.map_err(|error| refused(format!("TLS: {error}")))?;
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(|error| failed(&error))?;
    let request = Request::builder()
        .method(method)
        .uri(target)
        .header(HOST, "outrigger-ca")
        .body(Full::new(body.clone()))
        .map_err(|error| failed(&error))?;
    let answered = async {
        let response = sender.send_request(request).await.map_err(|error| failed(&error))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_ANSWER).collect().await;
        let body = body.map_err(|error| unreachable(format!("incomplete response: {error}")))?;
        match status {
            StatusCode::OK => Ok(body.to_bytes()),
            StatusCode::FORBIDDEN => {
                Err(refused("request rejected; see the log of the certificate authority".to_owned()))
            }
            other => Err(unreachable(format!("HTTP status {other}"))),
        }
    };
    let mut answered = std::pin::pin!(answered);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        // The response may be complete at the moment when the connection ends.
        biased;
        answer = &mut answered => answer,
        ended = &mut connection => match ended {
            Ok(()) => answered.await,
            // A server that rejects our certificate sends its alert after our side of the handshake (RFC 8446
            // §4.4.2.4), so the error appears here.
            Err(error) => Err(match std::error::Error::source(&error) {
                Some(source) => refused(source.to_string()),
                None => failed(&error),
            }),
        },
    }
}
