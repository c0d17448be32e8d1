//! The HTTP request of a health check, over HTTP/1.1 or HTTP/2 with prior knowledge.

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;

use super::{CheckFailure, MAX_BODY, MAX_HEAD};
use outrigger_net::Stream;

/// `User-Agent` of health checks, so that applications can distinguish them from other requests.
pub(super) const USER_AGENT: &str = concat!("outrigger-health/", env!("CARGO_PKG_VERSION"));

/// Maximum number of header fields of an HTTP/1.1 response.
const MAX_HEADERS: usize = 100;

/// The request of a check.
pub(super) struct CheckRequest<'a> {
    /// `Host` or `:authority`.
    pub(super) authority: &'a str,
    /// Path and query.
    pub(super) path: &'a str,
    /// Additional fields; one of them may replace `User-Agent`.
    pub(super) headers: &'a [(HeaderName, HeaderValue)],
}

/// A complete response over HTTP/2.
pub(super) struct CheckResponse {
    pub(super) head: Response<()>,
    pub(super) body: Bytes,
    pub(super) trailers: Option<HeaderMap>,
}

/// Returns the status of the response over HTTP/1.1. The body is not read.
pub(super) async fn status_over_http1(check: &CheckRequest<'_>, stream: Stream) -> Result<u16, CheckFailure> {
    let mut request = check.build(check.path.to_owned())?.map(|()| Empty::<Bytes>::new());
    let host = HeaderValue::from_str(check.authority).map_err(|e| CheckFailure::Request(e.into()))?;
    request.headers_mut().insert(header::HOST, host);
    request.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    let (mut sender, connection) = hyper::client::conn::http1::Builder::new()
        .max_buf_size(MAX_HEAD as usize)
        .max_headers(MAX_HEADERS)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(invalid_response)?;
    let exchange =
        async { Ok(sender.send_request(request).await.map_err(invalid_response)?.status().as_u16()) };
    with_connection(connection, exchange).await
}

/// Returns the status of the response over HTTP/2. The body is not read.
pub(super) async fn status_over_http2(check: &CheckRequest<'_>, stream: Stream) -> Result<u16, CheckFailure> {
    let request = check.build(format!("http://{}{}", check.authority, check.path))?;
    let (mut sender, connection) = handshake(stream).await?;
    let exchange = async {
        let (response, _body) = sender.send_request(request, true).map_err(invalid_response)?;
        Ok(response.await.map_err(invalid_response)?.status().as_u16())
    };
    with_connection(connection, exchange).await
}

/// Posts `body` over HTTP/2 and reads the complete response, at most [`MAX_BODY`] of its body.
pub(super) async fn post_over_http2(
    check: &CheckRequest<'_>,
    body: Bytes,
    stream: Stream,
) -> Result<CheckResponse, CheckFailure> {
    let mut request = check.build(format!("http://{}{}", check.authority, check.path))?;
    *request.method_mut() = http::Method::POST;
    let (mut sender, connection) = handshake(stream).await?;
    let exchange = async {
        let (response, mut sending) = sender.send_request(request, false).map_err(invalid_response)?;
        sending.send_data(body, true).map_err(invalid_response)?;
        let (head, mut receiving) = response.await.map_err(invalid_response)?.into_parts();
        let mut body = BytesMut::new();
        while let Some(chunk) = receiving.data().await {
            let chunk = chunk.map_err(invalid_response)?;
            if body.len() + chunk.len() > MAX_BODY {
                return Err(CheckFailure::InvalidResponse("body larger than 64 KiB".into()));
            }
            // Releases what was read: otherwise padding could make the peer's window too small for MAX_BODY.
            let _ = receiving.flow_control().release_capacity(chunk.len());
            body.extend_from_slice(&chunk);
        }
        let trailers = receiving.trailers().await.map_err(invalid_response)?;
        Ok(CheckResponse { head: Response::from_parts(head, ()), body: body.freeze(), trailers })
    };
    with_connection(connection, exchange).await
}

impl CheckRequest<'_> {
    fn build(&self, uri: String) -> Result<Request<()>, CheckFailure> {
        let mut request = Request::get(uri).body(()).map_err(CheckFailure::Request)?;
        request.headers_mut().insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
        // The first field of a name replaces the default, further ones are added.
        let mut configured = HeaderMap::new();
        for (name, value) in self.headers {
            configured.append(name, value.clone());
        }
        request.headers_mut().extend(configured);
        Ok(request)
    }
}

/// Opens HTTP/2 with the `h2` crate: hyper's client would spawn a task per connection, which outlives the check.
async fn handshake(
    stream: Stream,
) -> Result<(h2::client::SendRequest<Bytes>, h2::client::Connection<Stream, Bytes>), CheckFailure> {
    let mut builder = h2::client::Builder::new();
    builder.enable_push(false).max_header_list_size(MAX_HEAD);
    let (sender, connection) = builder.handshake(stream).await.map_err(invalid_response)?;
    Ok((sender.ready().await.map_err(invalid_response)?, connection))
}

/// Runs the connection during the request.
pub(in crate::upstream) async fn with_connection<T>(
    connection: impl Future,
    exchange: impl Future<Output = T>,
) -> T {
    let mut exchange = std::pin::pin!(exchange);
    tokio::select! {
        biased;
        outcome = &mut exchange => outcome,
        // The response may still be complete, since peers may close the connection right after it. The request also
        // gets the error of the connection.
        _ = connection => exchange.await,
    }
}

fn invalid_response(error: impl std::error::Error + Send + Sync + 'static) -> CheckFailure {
    CheckFailure::InvalidResponse(Box::new(error))
}
