//! Replies that the proxy makes itself. Each one names the hop at fault: `Proxy-Status` (RFC 9209) for programs, a flag
//! that is also used in metrics and the access log, and a gRPC status for gRPC clients.

pub(crate) use crate::message::headers::FLAG_HEADER;

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header};

use crate::{
    message::{
        body::UploadFault,
        error::{HTTP2_UNSUPPORTED, ProxyError, Refused},
        headers::{GRPC_MESSAGE, LISTENER_HEADER, OUTBOUND_LISTENER, PROXY_STATUS},
    },
    request::{record::RequestRecord, respond::response_body::ResponseBody},
};
use outrigger_journal::HostDenial;
use outrigger_policy::classify::GRPC_STATUS;
use outrigger_telemetry::request_id::REQUEST_ID;
use outrigger_types::{Direction, Flag, GrpcStatus};

pub(crate) const GRPC_PUSHBACK: HeaderName = HeaderName::from_static("grpc-retry-pushback-ms");

/// Details of a 404 with `mesh.route_by_name`.
pub(crate) const UNKNOWN_SERVICE: &str = "unknown_service";
pub(crate) const OUTSIDE_MESH: &str = "outside_mesh";

/// Why the proxy replies itself.
pub(crate) struct Reason {
    pub(crate) status: StatusCode,
    pub(crate) flag: Flag,
    /// Error type of RFC 9209 §2.3.
    pub(crate) error_type: &'static str,
    /// Detail from a fixed set of words; safe to show to clients.
    pub(crate) details: Option<&'static str>,
    /// Reason for the access log and the metrics; may be more detailed than the client's.
    pub(crate) cause: &'static str,
    /// Whether to close the connection.
    pub(crate) close: bool,
    /// Delay after which a retry is useful; without it, a reply with status 503 says one second.
    pub(crate) retry_after: Option<Duration>,
}

impl Reason {
    /// A reason whose `cause` the client also gets, as the details.
    pub(crate) fn new(status: StatusCode, flag: Flag, error_type: &'static str, cause: &'static str) -> Self {
        Self { details: Some(cause), ..Self::undisclosed(status, flag, error_type, cause) }
    }

    /// A reason whose `cause` the client does not get.
    pub(crate) fn undisclosed(
        status: StatusCode,
        flag: Flag,
        error_type: &'static str,
        cause: &'static str,
    ) -> Self {
        Self { status, flag, error_type, details: None, cause, close: false, retry_after: None }
    }

    /// Rejects an unacceptable request.
    pub(crate) fn refused(refused: Refused) -> Self {
        Self::new(refused.status, Flag::BadRequest, "http_request_error", refused.reason)
    }

    /// Rejects a message for the guard. The data after it can no longer be parsed.
    pub(crate) fn rejected(status: u16, reason: &'static str) -> Self {
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
        let (flag, error_type) = match status {
            StatusCode::REQUEST_TIMEOUT => (Flag::DownstreamTimeout, "connection_read_timeout"),
            _ => (Flag::BadRequest, "http_request_error"),
        };
        Self { close: true, ..Self::new(status, flag, error_type, reason) }
    }

    /// Denies a request of an unauthorised caller; `details` names the kind of authorization.
    pub(crate) fn denied(details: &'static str) -> Self {
        Self::new(StatusCode::FORBIDDEN, Flag::Denied, "http_request_denied", details)
    }

    /// Rejects a request that this sidecar cannot take now, for example because it does not know the shared rules yet. It
    /// was not processed, and another instance may take it.
    pub(crate) fn unavailable(cause: &'static str) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, Flag::Draining, "destination_unavailable", cause)
    }

    /// Reply if no route matches.
    pub(crate) fn no_route() -> Self {
        Self::undisclosed(StatusCode::NOT_FOUND, Flag::NoRoute, "destination_not_found", "no_route")
    }

    /// Reply if the client's body broke off, is malformed, is larger than its route permits, or names a forbidden
    /// method. The rest of it is not read.
    pub(crate) fn bad_body(fault: UploadFault) -> Self {
        let (status, reason) = match fault {
            UploadFault::TimedOut => (StatusCode::REQUEST_TIMEOUT, "body_timeout"),
            UploadFault::Broken => (StatusCode::BAD_REQUEST, "body"),
            UploadFault::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "body_too_large"),
            UploadFault::ForbiddenMethod => (StatusCode::FORBIDDEN, "method_override"),
        };
        Self::rejected(status.as_u16(), reason)
    }
}

impl From<&ProxyError> for Reason {
    fn from(error: &ProxyError) -> Self {
        Self {
            status: error.status,
            flag: error.flag,
            error_type: error.error_type,
            details: error.details,
            cause: error.reason,
            close: false,
            retry_after: error.retry_after,
        }
    }
}

/// Builds the reply and attaches `record` to its body, so that it is written when the body ends.
pub(crate) fn error_response(reason: &Reason, mut record: Box<RequestRecord>) -> Response<ResponseBody> {
    record.on_local_reply(reason.status, reason.flag, reason.cause);
    let grpc = record.grpc;
    if grpc {
        record.grpc_status = Some(GrpcStatus::parse(grpc_status(reason.status).as_bytes()));
    }
    let mut response = if grpc { grpc_error(reason) } else { http_error(reason, &record) };
    let headers = response.headers_mut();
    let status = match reason.details {
        None => format!("outrigger; error={}", reason.error_type),
        Some(details) => format!("outrigger; error={}; details=\"{details}\"", reason.error_type),
    };
    if let Ok(status) = HeaderValue::try_from(status) {
        headers.insert(PROXY_STATUS, status);
    }
    headers.insert(FLAG_HEADER, HeaderValue::from_static(reason.flag.as_str()));
    if let Some(id) = record.request_id().and_then(|id| HeaderValue::from_bytes(id).ok()) {
        headers.insert(REQUEST_ID, id);
    }
    if reason.close && record.is_http1() {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    local_response(response, record)
}

/// Builds a reply. For HEAD it has the length of the body but no body (RFC 9110 §9.3.2), which nothing else handles on
/// HTTP/2.
fn local_response(
    response: Response<Option<Bytes>>,
    mut record: Box<RequestRecord>,
) -> Response<ResponseBody> {
    let (mut head, mut body) = response.into_parts();
    if record.downstream.side == Direction::Outbound {
        head.headers.insert(LISTENER_HEADER, OUTBOUND_LISTENER);
    }
    record.capture_response_headers(&head.headers);
    if record.method == Method::HEAD
        && let Some(body) = body.take()
    {
        head.headers.insert(header::CONTENT_LENGTH, HeaderValue::from(body.len()));
    }
    Response::from_parts(head, ResponseBody::Local(body, Some(record)))
}

/// Replaces the body of a reply.
pub(crate) fn with_body(reply: Response<ResponseBody>, body: Bytes) -> Response<ResponseBody> {
    let (mut head, old) = reply.into_parts();
    match old {
        ResponseBody::Local(_, Some(record)) => {
            head.headers.remove(header::CONTENT_LENGTH);
            local_response(Response::from_parts(head, (!body.is_empty()).then_some(body)), record)
        }
        other => Response::from_parts(head, other),
    }
}

/// Builds a redirect or direct response. It is configured, so it has no `Proxy-Status` error.
pub(crate) fn direct_response(
    status: StatusCode,
    location: Option<HeaderValue>,
    body: Bytes,
    mut record: Box<RequestRecord>,
) -> Response<ResponseBody> {
    record.on_local_reply(status, Flag::Direct, "");
    let mut response = Response::new(());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(PROXY_STATUS, HeaderValue::from_static("outrigger"));
    headers.insert(FLAG_HEADER, HeaderValue::from_static(Flag::Direct.as_str()));
    record.add_id_if_failed(headers);
    if let Some(location) = location {
        headers.insert(header::LOCATION, location);
    }
    if !body.is_empty() {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    }
    local_response(response.map(|()| (!body.is_empty()).then_some(body)), record)
}

fn http_error(reason: &Reason, record: &RequestRecord) -> Response<Option<Bytes>> {
    let mut text = format!(
        "{} {}: {}\n",
        reason.status.as_u16(),
        reason.status.canonical_reason().unwrap_or("error"),
        reason.flag.as_str()
    );
    text.push_str(match reason.details {
        Some(UNKNOWN_SERVICE) if record.downstream.worker.snapshot.peek().names.as_ref().is_some_and(|names| names.namespace.is_some()) => {
            "no Service of Kubernetes has this host and port, and no HTTP service of the mesh has this name\n"
        }
        Some(UNKNOWN_SERVICE) => "no HTTP service of the mesh has this name; `outrigger members` lists the services\n",
        Some(OUTSIDE_MESH) => "a service of the mesh is called as NAME or NAME.mesh; add other hosts to NO_PROXY, or write a route\n",
        Some(details) if HostDenial::parse(details).is_some() => {
            "the list of allowed hosts denies this call; `outrigger status` says how to allow it\n"
        }
        _ => "",
    });
    if let Some(id) = record.request_id().and_then(|id| std::str::from_utf8(id).ok()) {
        text.push_str("request id: ");
        text.push_str(id);
        text.push('\n');
    }
    let mut response = Response::new(Some(Bytes::from(text)));
    *response.status_mut() = reason.status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if reason.status == StatusCode::METHOD_NOT_ALLOWED {
        headers
            .insert(header::ALLOW, HeaderValue::from_static("GET, HEAD, POST, PUT, DELETE, PATCH, OPTIONS"));
    }
    if reason.status == StatusCode::SERVICE_UNAVAILABLE {
        // Whole seconds, rounded up, because a client that retries too early is rejected again.
        let seconds = reason.retry_after.map_or(1, |wait| wait.as_millis().div_ceil(1000).max(1) as u64);
        headers.insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// Converts to a gRPC "trailers-only" response, since gRPC clients read the status of the call, not that of HTTP.
fn grpc_error(reason: &Reason) -> Response<Option<Bytes>> {
    let mut response = Response::new(None);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(GRPC_STATUS, HeaderValue::from_static(grpc_status(reason.status)));
    let message = match reason.details {
        Some(details @ (HTTP2_UNSUPPORTED | UNKNOWN_SERVICE | OUTSIDE_MESH)) => details,
        _ if reason.status == StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => {
            "the metadata is larger than listeners.max_header_size, or than the server accepts"
        }
        _ => reason.flag.as_str(),
    };
    headers.insert(GRPC_MESSAGE, HeaderValue::from_static(message));
    if let Some(wait) = reason.retry_after {
        // gRFC A6: clients with retries of their own wait for this long.
        let millis = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        headers.insert(GRPC_PUSHBACK, HeaderValue::from(millis.max(1)));
    }
    response
}

/// Maps the status as in gRPC's table of HTTP statuses, except that a timeout is DEADLINE_EXCEEDED.
fn grpc_status(status: StatusCode) -> &'static str {
    match status.as_u16() {
        400 => "13",
        401 => "16",
        403 => "7",
        404 | 405 => "12",
        408 | 504 => "4",
        429 => "8",
        502 | 503 => "14",
        _ => "2",
    }
}

/// Marks a reply of the proxy to a request that the application did not receive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NotRun;
