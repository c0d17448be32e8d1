//! Fetches a key set, or the document that names one: one GET over HTTP/1.1, with or without TLS, with limits on time and size.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, header};

use crate::{
    ConnectError, Server, excerpt,
    http1::{self, BodyLimit, HttpError, Limits},
};
use outrigger_identity::{Alpn, jwt::UrlSource};

/// Time limit for each address, and for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const LIMITS: Limits = Limits { timeout: Duration::from_secs(5), body: BodyLimit::Whole(1024 * 1024) };
/// The API server of Kubernetes offers only the first, the type of RFC 7517 §8.5, and responds with 406 without it.
const ACCEPT: &str = "application/jwk-set+json, application/json, */*;q=0.1";
const USER_AGENT: &str = concat!("outrigger-jwks/", env!("CARGO_PKG_VERSION"));

/// Why a fetch failed.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// There is no connection.
    #[error("cannot connect")]
    Connect(#[from] ConnectError),
    /// No request can have this target.
    #[error("the URL is invalid")]
    Request(#[from] http::Error),
    /// The response is late, long or not HTTP.
    #[error("invalid response")]
    InvalidResponse(#[from] HttpError),
    /// With the start of the body. Includes redirects, which are not followed: only the configuration determines where
    /// keys come from.
    #[error("the response status is {0}, not 200{colon}{1}", colon = if .1.is_empty() { "" } else { ": " })]
    Status(StatusCode, String),
}

/// Returns the response body for `url`. Dropping the future ends everything. Cancel-safe: yes.
///
/// # Errors
/// See [`FetchError`].
pub async fn get(url: &UrlSource) -> Result<Bytes, FetchError> {
    let request = Request::get(&*url.target)
        .header(header::HOST, url.authority())
        .header(header::ACCEPT, ACCEPT)
        .header(header::USER_AGENT, USER_AGENT)
        .body(Bytes::new())?;
    let server = Server { host: &url.host, port: url.port, tls: url.tls.clone() };
    let stream = server.connect(Alpn::Http1, CONNECT_TIMEOUT).await?;
    let (head, body) = http1::send_once(stream, request, LIMITS).await?.into_parts();
    match head.status {
        StatusCode::OK => Ok(body),
        status => Err(FetchError::Status(status, excerpt(&String::from_utf8_lossy(&body)))),
    }
}
