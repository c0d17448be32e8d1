//! Fetches a key set: one GET over HTTP/1.1, with or without TLS, with limits on time and size.

use std::{io, net::SocketAddr, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{message::error::BoxError, upstream::health::with_connection};
use outrigger_identity::{
    external::{self, ExternalTlsError},
    jwt::UrlSource,
};
use outrigger_net::{self as net, DialError};
use outrigger_types::EndpointAddress;

/// Timeout of the whole fetch, from the DNS lookup to the last byte.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Connect timeout per address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of addresses that are tried.
const MAX_ADDRESSES: usize = 4;
const MAX_BODY: usize = 1024 * 1024;
const MAX_HEAD: usize = 64 * 1024;
const USER_AGENT: &str = concat!("outrigger-jwks/", env!("CARGO_PKG_VERSION"));

/// Why a fetch failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("timed out after {0:?}")]
    TimedOut(Duration),
    #[error("the name {0} has no addresses")]
    Resolve(Box<str>, #[source] Option<io::Error>),
    #[error("cannot connect")]
    Dial(#[from] DialError),
    #[error("TLS is not available")]
    Setup(#[from] ExternalTlsError),
    #[error("TLS handshake failed")]
    Tls(#[source] io::Error),
    #[error("invalid response")]
    InvalidResponse(#[source] BoxError),
    /// Includes redirects, which are not followed: only the configuration determines where keys come from.
    #[error("the response status is {0}, not 200")]
    Status(StatusCode),
}

/// Returns the response body for `url`. Dropping the future ends everything. Cancel-safe: yes.
pub(super) async fn get(url: &UrlSource) -> Result<Bytes, FetchError> {
    tokio::time::timeout(FETCH_TIMEOUT, exchange(url))
        .await
        .unwrap_or(Err(FetchError::TimedOut(FETCH_TIMEOUT)))
}

async fn exchange(url: &UrlSource) -> Result<Bytes, FetchError> {
    let stream = connect(url).await?;
    let Some(tls) = &url.tls else { return send_get(url, stream).await };
    let tls_params = tls.clone();
    // Reads files, so it blocks.
    let config = outrigger_rt::spawn_blocking(move || external::client_config(&tls_params, &[b"http/1.1"]));
    let config = config.await.map_err(invalid_response)??;
    let name = tls.server_name.as_deref().unwrap_or(&url.host);
    let stream = net::secure(stream, name, config).await.map_err(FetchError::Tls)?;
    send_get(url, stream).await
}

async fn connect(url: &UrlSource) -> Result<net::Stream, FetchError> {
    let found = tokio::net::lookup_host((&*url.host, url.port)).await;
    let found = found.map_err(|error| FetchError::Resolve(url.host.clone(), Some(error)))?;
    let mut last_error = FetchError::Resolve(url.host.clone(), None);
    for address in found.take(MAX_ADDRESSES).collect::<Vec<SocketAddr>>() {
        match net::dial(&EndpointAddress::Tcp(address), CONNECT_TIMEOUT).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error.into(),
        }
    }
    Err(last_error)
}

async fn send_get<S>(url: &UrlSource, stream: S) -> Result<Bytes, FetchError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let mut builder = hyper::client::conn::http1::Builder::new();
    let handshake = builder.max_buf_size(MAX_HEAD).handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(invalid_response)?;
    let request = request(url).map_err(invalid_response)?;
    let exchange = async {
        let response = sender.send_request(request).await.map_err(invalid_response)?;
        if response.status() != StatusCode::OK {
            return Err(FetchError::Status(response.status()));
        }
        let body = Limited::new(response.into_body(), MAX_BODY).collect().await;
        Ok(body.map_err(FetchError::InvalidResponse)?.to_bytes())
    };
    with_connection(connection, exchange).await
}

fn invalid_response(error: impl Into<BoxError>) -> FetchError {
    FetchError::InvalidResponse(error.into())
}

fn request(url: &UrlSource) -> Result<Request<Empty<Bytes>>, http::Error> {
    let mut request = Request::get(&*url.target).body(Empty::new())?;
    let headers = request.headers_mut();
    headers.insert(header::HOST, HeaderValue::try_from(url.authority())?);
    headers.insert(header::ACCEPT, HeaderValue::from_static("application/json"));
    headers.insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    Ok(request)
}
