//! Connects to the authority for a client that has only pins, however often the root was rotated since (ADR 0088).

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, header::HOST};

use super::protocol::{MAX_RESPONSE, ROOTS_PATH};
use outrigger_client::http1::{self, BodyLimit, Limits};
use outrigger_identity::{Alpn, AuthorityClientTls, FirstContact, ca::Fingerprint};
use outrigger_net::{
    self as net, Stream,
    tls::{self, TlsError, TlsTarget},
};
use outrigger_trust::Lineage;
use outrigger_types::{EndpointAddress, TrustDomain, error_chain};

/// What a client knows of its mesh.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pinned<'a> {
    /// `None` if it learns that from the authority.
    pub(super) domain: Option<&'a TrustDomain>,
    pub(super) pins: &'a [Fingerprint],
}

/// Why there is no connection to a server of this mesh. Nothing secret was sent.
#[derive(Debug)]
pub(super) enum ConnectError {
    /// Another attempt may succeed.
    Unreachable(String),
    Tls(TlsError),
}

impl Pinned<'_> {
    /// Returns a connection to `server`, if a pinned root or a successor of one has signed its certificate. `dial` limits
    /// each TCP connection, and `step` each handshake and the question in between. Cancel-safe.
    pub(super) async fn connect(
        self,
        server: &EndpointAddress,
        dial: Duration,
        step: Duration,
    ) -> Result<Stream, ConnectError> {
        let first = FirstContact::new(self.domain, self.pins).map_err(|error| unreachable(&error))?;
        let stream = connect(server, &first.tls, dial, step).await?;
        if first.is_pinned() {
            return Ok(stream);
        }
        let pins = lineage(stream, step).await?.successors(self.pins);
        // Also without a successor: the error of this handshake says what is wrong.
        let strict = match self.domain {
            Some(domain) => AuthorityClientTls::joining(domain, &pins),
            None => AuthorityClientTls::pinned(&pins),
        };
        connect(server, &strict.map_err(|error| unreachable(&error))?, dial, step).await
    }
}

/// Connects to a server that `call` accepts.
pub(super) async fn connect(
    server: &EndpointAddress,
    call: &AuthorityClientTls,
    dial: Duration,
    handshake: Duration,
) -> Result<Stream, ConnectError> {
    let stream = net::dial(server, dial).await.map_err(|error| unreachable(&error))?;
    tls::connect(stream, TlsTarget::Authority(call), Alpn::Http1, handshake).await.map_err(ConnectError::Tls)
}

/// Asks a server that has proved nothing for its roots. Release 0.5 tells none.
async fn lineage(stream: Stream, timeout: Duration) -> Result<Lineage, ConnectError> {
    let request = Request::get(ROOTS_PATH).header(HOST, "outrigger-ca").body(Bytes::new());
    let limits = Limits { timeout, body: BodyLimit::Whole(MAX_RESPONSE) };
    let response = http1::send_once(stream, request.map_err(|error| unreachable(&error))?, limits).await;
    let response = response.map_err(|error| unreachable(&error))?;
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        return Err(ConnectError::Unreachable("it is starting".to_owned()));
    }
    Ok(serde_json::from_slice(response.body()).unwrap_or_default())
}

fn unreachable(error: &(dyn std::error::Error + 'static)) -> ConnectError {
    ConnectError::Unreachable(error_chain(error))
}
