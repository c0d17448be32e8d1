//! A connection to a collector: OTLP over gRPC, or over HTTP/1.1 with Protocol Buffers, and the interpretation of
//! errors. Source: the OTLP specification 1.x, "OTLP/gRPC" and "OTLP/HTTP". Time limits are set by the caller.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::task::JoinSet;

use super::ExportTarget;
use crate::{
    grpc::{CallError, Channel},
    sanitize,
};
use outrigger_identity::{
    Alpn, TlsVersion,
    external::{ExternalTls, ExternalTlsParams, Roots},
};
use outrigger_net::{
    self as net, Stream,
    tls::{self, TlsTarget},
};
use outrigger_rt::{Spawner, clock};
use outrigger_telemetry::spans::{CollectorParams, OtlpProtocol};
use outrigger_types::{EndpointAddress, error_chain};

/// Time limit for connecting to one address, and for a TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const EXPORT_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
const USER_AGENT: &str = concat!("OTel-OTLP-Exporter-Outrigger/", env!("CARGO_PKG_VERSION"));
/// Maximum size of a response; it contains little more than a confirmation.
const MAX_RESPONSE: usize = 64 * 1024;
/// Length of the prefix of a gRPC message: a flag and the message length.
const PREFIX_LEN: usize = 5;

/// `ExportTraceServiceResponse`.
#[derive(Clone, PartialEq, Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

/// `ExportTracePartialSuccess`.
#[derive(Clone, PartialEq, Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_spans: i64,
}

impl ExportResponse {
    fn rejected(&self) -> usize {
        let rejected = self.partial_success.as_ref().map_or(0, |partial| partial.rejected_spans);
        usize::try_from(rejected).unwrap_or_default()
    }
}

/// Reason why a batch was not accepted.
#[derive(Debug, Default)]
pub(super) struct ExportRejection {
    /// Description for the log.
    pub(super) reason: String,
    /// A retry would fail as well.
    pub(super) is_final: bool,
    /// The connection was closed without another reason.
    pub(super) is_disconnected: bool,
    /// Wait that the collector asks for before the next attempt.
    pub(super) retry_after: Option<Duration>,
}

impl ExportRejection {
    /// A failure after which a retry may succeed.
    pub(super) fn retryable(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), ..Self::default() }
    }

    fn disconnected(error: &dyn std::error::Error) -> Self {
        Self { is_disconnected: true, ..Self::retryable(with_causes(error)) }
    }
}

/// A connection to a collector.
#[derive(Debug)]
pub(super) struct CollectorConnection {
    target: Arc<ExportTarget>,
    transport: Transport,
}

#[derive(Debug)]
enum Transport {
    Grpc(Channel),
    Http { sender: http1::SendRequest<Full<Bytes>>, _driver: JoinSet<()> },
}

impl CollectorConnection {
    /// Connects to the collector. Reads certificate files again each time. Cancel-safe: dropping the future closes the
    /// connection.
    pub(super) async fn open(target: &Arc<ExportTarget>) -> Result<Self, ExportRejection> {
        let CollectorParams { endpoint, protocol, .. } = &target.collector;
        let stream = connect(&target.collector).await?;
        let transport = match protocol {
            OtlpProtocol::Grpc => {
                let channel = Channel::handshake(stream, &endpoint.authority()).await;
                Transport::Grpc(channel.map_err(|error| ExportRejection::disconnected(&error))?)
            }
            OtlpProtocol::Http => {
                let handshake = http1::handshake(TokioIo::new(stream)).await;
                let (sender, connection) =
                    handshake.map_err(|error| ExportRejection::disconnected(&error))?;
                let mut driver = JoinSet::new();
                Spawner::current().spawn(&mut driver, async move {
                    // Requests on the connection report the error.
                    let _ = connection.await;
                });
                Transport::Http { sender, _driver: driver }
            }
        };
        Ok(Self { target: Arc::clone(target), transport })
    }

    /// Whether the connection is for `target`.
    pub(super) fn is_for(&self, target: &Arc<ExportTarget>) -> bool {
        Arc::ptr_eq(&self.target, target)
    }

    /// Number of bytes to reserve at the start of a message.
    pub(super) fn prefix_len(&self) -> usize {
        match self.transport {
            Transport::Grpc(_) => PREFIX_LEN,
            Transport::Http { .. } => 0,
        }
    }

    /// Sends a message, which has [`CollectorConnection::prefix_len`] bytes reserved at its start. Returns the number of spans that the
    /// collector rejected.
    pub(super) async fn send(&mut self, mut message: Vec<u8>) -> Result<usize, ExportRejection> {
        let collector = &self.target.collector;
        match &mut self.transport {
            Transport::Grpc(channel) => {
                let length = u32::try_from(message.len() - PREFIX_LEN).unwrap_or(u32::MAX);
                message[1..PREFIX_LEN].copy_from_slice(&length.to_be_bytes());
                let mut fields = collector.headers.clone();
                fields.push((header::USER_AGENT, HeaderValue::from_static(USER_AGENT)));
                let response =
                    channel.call::<ExportResponse>(EXPORT_PATH, &fields, message.into(), MAX_RESPONSE).await;
                response.map(|response| response.rejected()).map_err(rejection_from_call)
            }
            Transport::Http { sender, .. } => {
                sender.ready().await.map_err(|error| ExportRejection::disconnected(&error))?;
                let request = post(collector, message.into())
                    .map_err(|error| ExportRejection::retryable(error.to_string()))?;
                let response = sender.send_request(request).await;
                let (head, body) =
                    response.map_err(|error| ExportRejection::disconnected(&error))?.into_parts();
                // Read in any case, so that the connection can be reused.
                let body = Limited::new(body, MAX_RESPONSE).collect().await;
                if head.status.is_success() {
                    // The spans were accepted, even if the response is invalid.
                    let response = body.ok().and_then(|body| ExportResponse::decode(body.to_bytes()).ok());
                    return Ok(response.unwrap_or_default().rejected());
                }
                Err(rejection_from_status(head.status, &head.headers))
            }
        }
    }
}

fn post(collector: &CollectorParams, message: Bytes) -> Result<Request<Full<Bytes>>, http::Error> {
    let mut request = Request::post(&*collector.endpoint.path).body(Full::new(message))?;
    let headers = request.headers_mut();
    headers.insert(header::HOST, HeaderValue::try_from(collector.endpoint.authority())?);
    headers.insert(header::USER_AGENT, HeaderValue::from_static(USER_AGENT));
    headers.extend(collector.headers.iter().cloned());
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
    Ok(request)
}

/// Maps an HTTP status to the result for a batch.
fn rejection_from_status(status: StatusCode, headers: &HeaderMap) -> ExportRejection {
    let is_retryable = matches!(status.as_u16(), 429 | 502 | 503 | 504);
    let requested =
        headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()).and_then(retry_after);
    let retry_after = requested.filter(|_| is_retryable);
    ExportRejection {
        is_final: !is_retryable,
        retry_after,
        ..ExportRejection::retryable(format!("HTTP status {status}"))
    }
}

/// Parses `Retry-After`: seconds or a date.
fn retry_after(text: &str) -> Option<Duration> {
    let seconds = text.trim().parse().ok().map(Duration::from_secs);
    seconds.or_else(|| httpdate::parse_http_date(text).ok()?.duration_since(clock::wall()).ok())
}

/// Maps an error of a gRPC call to the result for a batch.
fn rejection_from_call(error: CallError) -> ExportRejection {
    match error {
        CallError::Refused(status) => {
            // Cancelled, deadline exceeded, aborted, out of range, unavailable, data loss. Resource exhausted is only
            // retryable if the server asks for a retry.
            let is_retryable = matches!(status.code, 1 | 4 | 10 | 11 | 14 | 15)
                || (status.code == 8 && status.retry_after.is_some());
            let reason = format!("gRPC status {}: {}", status.code, status.message);
            ExportRejection {
                is_final: !is_retryable,
                retry_after: status.retry_after,
                ..ExportRejection::retryable(reason)
            }
        }
        CallError::Unsent(_) | CallError::Lost(_) => ExportRejection::disconnected(&error),
        // Probably not from the collector, but from a proxy in front of it.
        CallError::TooLong(_) | CallError::Malformed(_) => ExportRejection::retryable(error.to_string()),
    }
}

async fn connect(collector: &CollectorParams) -> Result<Stream, ExportRejection> {
    let url = &collector.endpoint;
    let external = if url.is_secure { Some(load_tls(collector).await?) } else { None };
    let found = tokio::net::lookup_host((&*url.host, url.port)).await;
    let found =
        found.map_err(|error| ExportRejection::retryable(format!("cannot resolve {}: {error}", url.host)))?;
    let mut last_error = ExportRejection::retryable(format!("{} has no address", url.host));
    for address in found {
        match net::dial(&EndpointAddress::Tcp(address), CONNECT_TIMEOUT).await {
            Ok(stream) => {
                let Some(external) = external else { return Ok(stream) };
                let alpn = match collector.protocol {
                    OtlpProtocol::Grpc => Alpn::Http2,
                    OtlpProtocol::Http => Alpn::Http1,
                };
                let secured =
                    tls::connect(stream, TlsTarget::External(&external), alpn, CONNECT_TIMEOUT).await;
                return secured.map_err(|error| ExportRejection::retryable(format!("TLS: {error}")));
            }
            Err(error) => last_error = ExportRejection::retryable(with_causes(&error)),
        }
    }
    Err(last_error)
}

/// Loads the trusted roots.
async fn load_tls(collector: &CollectorParams) -> Result<ExternalTls, ExportRejection> {
    let params = ExternalTlsParams {
        server_name: Some(Arc::clone(&collector.endpoint.host)),
        roots: collector.ca_file.clone().map_or(Roots::System, Roots::File),
        client: None,
        min_version: TlsVersion::V12,
    };
    // Reads files.
    let read = outrigger_rt::spawn_blocking(move || ExternalTls::new(&params)).await;
    let read =
        read.map_err(io::Error::other).map_err(|error| ExportRejection::retryable(error.to_string()))?;
    read.map_err(|error| ExportRejection::retryable(with_causes(&error)))
}

/// Formats an error with all its causes, safe for logs.
fn with_causes(error: &dyn std::error::Error) -> String {
    sanitize(&error_chain(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::Status;

    #[test]
    fn only_some_collector_rejections_are_retryable() {
        let of_code = |code, retry_after| {
            let refusal =
                rejection_from_call(CallError::Refused(Status { code, message: String::new(), retry_after }));
            (!refusal.is_final, refusal.retry_after)
        };
        for code in 1..=16 {
            assert_eq!(of_code(code, None).0, [1, 4, 10, 11, 14, 15].contains(&code), "gRPC {code}");
        }
        let requested = Some(Duration::from_secs(7));
        assert_eq!(
            of_code(8, requested),
            (true, requested),
            "RESOURCE_EXHAUSTED with a retry delay must be retryable"
        );

        let mut headers = HeaderMap::new();
        headers.insert(header::RETRY_AFTER, HeaderValue::from_static("7"));
        for status in [400, 401, 404, 413, 429, 500, 501, 502, 503, 504] {
            let refusal = rejection_from_status(StatusCode::from_u16(status).unwrap(), &headers);
            let is_retryable = [429, 502, 503, 504].contains(&status);
            assert_eq!(
                (refusal.is_final, refusal.retry_after),
                (!is_retryable, requested.filter(|_| is_retryable)),
                "{status}"
            );
        }
    }

    #[test]
    fn retry_after_accepts_an_http_date() {
        let date = httpdate::fmt_http_date(clock::wall() + Duration::from_secs(60));
        assert!(retry_after(&date).is_some_and(|wait| wait > Duration::from_secs(50)));
        assert_eq!(retry_after("Sun, 06 Nov 1994 08:49:37 GMT"), None, "a date in the past must be ignored");
        assert_eq!(retry_after("soon"), None);
    }
}
