//! Attributes of spans: the semantic conventions of OpenTelemetry for HTTP and gRPC (1.45), and sidecar-specific ones
//! under `outrigger.`. Queries of URLs are omitted, as in the access log, because they may contain secrets.

use std::net::IpAddr;

use bytes::Bytes;
use http::Version;

use super::encode::{Span, SpanKind, SpanMessage};
use crate::{
    access_log::Failure,
    metrics::RetryReason,
    trace::{SpanContext, SpanId},
};
use outrigger_types::{Direction, Flag, GrpcStatus, RetryDenied, shown_path};

/// Span flags: the parent span is in another process.
const REMOTE_PARENT: u32 = 0x300;
/// Span flags: the parent span is in this process.
const LOCAL_PARENT: u32 = 0x100;

/// A request as the sidecar has received it, or as it sends it.
#[derive(Clone, Copy, Debug)]
pub struct RequestInfo<'a> {
    /// Trace context.
    pub context: &'a SpanContext,
    /// Its `tracestate`; empty if there is none.
    pub trace_state: &'a str,
    /// Method as received.
    pub method: &'a str,
    /// Path without the query.
    pub path: &'a str,
    /// `http` or `https`.
    pub scheme: &'a str,
    /// Host or authority.
    pub host: &'a [u8],
    /// Whether the request is a gRPC call.
    pub call: CallKind,
    /// Inbound or outbound.
    pub direction: Direction,
    /// The requested service; empty if unknown.
    pub service: &'a str,
}

/// Kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// Plain HTTP.
    Http,
    /// gRPC.
    Grpc,
}

/// Start and end as Unix time in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct SpanTimes {
    /// Start.
    pub start: u64,
    /// End.
    pub end: u64,
}

/// Span of a request that the sidecar received.
#[derive(Clone, Copy, Debug)]
pub struct ServerSpan<'a> {
    /// Data of the request.
    pub request: RequestInfo<'a>,
    /// From the request head to the end of the response.
    pub times: SpanTimes,
    /// Protocol version of the client.
    pub version: Version,
    /// Address of the client.
    pub client: IpAddr,
    /// The calling service; empty without a verified identity.
    pub source: &'a str,
    /// Request ID, as in the access log.
    pub request_id: &'a [u8],
    /// The matching route; empty if there is none.
    pub route: &'a str,
    /// The paths that it matches, such as `/api` and `/*`; `None` if they say nothing about the request.
    pub route_path: Option<[&'a str; 2]>,
    /// Status of the response; 0 if there was none.
    pub status: u16,
    /// gRPC status, from the headers or trailers.
    pub grpc_status: Option<GrpcStatus>,
    /// Why the sidecar replied by itself or aborted the request.
    pub flag: Flag,
    /// Details of a failure, if there was one.
    pub failure: Option<Failure>,
}

/// Span of one attempt to send a request to an endpoint.
#[derive(Clone, Copy, Debug)]
pub struct AttemptSpan<'a> {
    /// Data of the request.
    pub request: RequestInfo<'a>,
    /// The span of this attempt.
    pub span_id: SpanId,
    /// From the selection of the endpoint to the end of the response, or to the failure.
    pub times: SpanTimes,
    /// Number of previous attempts.
    pub resend_count: usize,
    /// `IP:PORT`, or `unix:PATH`; empty if unknown.
    pub endpoint: &'a str,
    /// The member or host behind `endpoint`; empty if it has no name.
    pub node: &'a str,
    /// The tag `version` of `endpoint`; empty if it has none.
    pub version: &'a str,
    /// Status of the response; 0 if there was none.
    pub status: u16,
    /// gRPC status.
    pub grpc_status: Option<GrpcStatus>,
    /// Why there was no response or only a part of it; empty on success.
    pub error: &'a str,
    /// Why the request was retried.
    pub retried: Option<RetryReason>,
    /// Why the request was not retried although the route permits it.
    pub denied: Option<RetryDenied>,
}

/// Span of the time in which a request waited for a slot or a first instance.
#[derive(Clone, Copy, Debug)]
pub struct QueueSpan<'a> {
    /// Data of the request.
    pub request: RequestInfo<'a>,
    /// The span of this wait.
    pub span_id: SpanId,
    /// From the start of the wait to its end.
    pub times: SpanTimes,
}

impl ServerSpan<'_> {
    /// Whether the request is a server error according to the semantic conventions.
    pub fn has_failed(&self) -> bool {
        self.error().is_some()
    }

    /// Returns the value of `error.type`: the status of the application, or the sidecar's reason. If the sidecar
    /// rejects a request with a status below 500, this is no server error.
    fn error(&self) -> Option<ErrorType<'_>> {
        let aborted = self.failure.filter(|_| is_abort(self.flag));
        match (self.request.call, self.grpc_status) {
            (CallKind::Grpc, Some(status)) if is_server_error(status) => {
                Some(ErrorType::Name(grpc_status_name(status)))
            }
            (CallKind::Grpc, Some(_)) => None,
            _ if self.status >= 500 => Some(match aborted {
                Some(failure) => ErrorType::Name(failure.reason),
                None => ErrorType::Status(self.status),
            }),
            // Rejected by the sidecar.
            _ if self.status >= 400 => None,
            _ => aborted.map(|failure| ErrorType::Name(failure.reason)),
        }
    }

    pub(super) fn write(&self, message: &mut SpanMessage) {
        let context = self.request.context;
        let remote = if context.parent.is_some() { REMOTE_PARENT } else { LOCAL_PARENT };
        message.clear();
        message.span = Span {
            trace_id: message.copy(context.trace_id.bytes()),
            span_id: message.copy(context.span_id.bytes()),
            parent_span_id: context.parent.map_or_else(Bytes::new, |parent| message.copy(parent.bytes())),
            kind: SpanKind::Server.into(),
            start_time_unix_nano: self.times.start,
            end_time_unix_nano: self.times.end,
            flags: remote | u32::from(context.flags()),
            ..Span::default()
        };
        self.request.write(message, self.route_path);
        message.text("network.protocol.version", protocol_version(self.version));
        message.display("client.address", self.client.to_canonical());
        write_status(message, self.request.call, self.status, self.grpc_status);
        for (name, value) in [("outrigger.route", self.route), ("outrigger.source", self.source)] {
            if !value.is_empty() {
                message.text(name, value);
            }
        }
        if !self.request_id.is_empty() {
            message.text("outrigger.request_id", &String::from_utf8_lossy(self.request_id));
        }
        if self.flag != Flag::None {
            message.text("outrigger.flag", self.flag.as_str());
        }
        if let Some(Failure { hop, reason }) = self.failure {
            message.text("outrigger.failure.hop", hop.as_str());
            message.text("outrigger.failure.reason", reason);
        }
        write_error(message, self.error());
    }
}

impl AttemptSpan<'_> {
    fn error_type(&self) -> Option<ErrorType<'_>> {
        match (self.request.call, self.grpc_status) {
            _ if !self.error.is_empty() => Some(ErrorType::Name(self.error)),
            (CallKind::Grpc, Some(status)) => {
                (status.code() != 0).then(|| ErrorType::Name(grpc_status_name(status)))
            }
            _ => (self.status >= 400).then_some(ErrorType::Status(self.status)),
        }
    }

    pub(super) fn write(&self, message: &mut SpanMessage) {
        let context = self.request.context;
        message.clear();
        message.span = Span {
            trace_id: message.copy(context.trace_id.bytes()),
            span_id: message.copy(self.span_id.bytes()),
            parent_span_id: message.copy(context.span_id.bytes()),
            kind: SpanKind::Client.into(),
            start_time_unix_nano: self.times.start,
            end_time_unix_nano: self.times.end,
            flags: LOCAL_PARENT | u32::from(context.flags()),
            ..Span::default()
        };
        self.request.write(message, None);
        if self.request.call == CallKind::Http {
            let RequestInfo { scheme, host, path, .. } = self.request;
            let host = std::str::from_utf8(host).unwrap_or_default();
            message.text_parts("url.full", &[scheme, "://", host, &shown_path(path)]);
            if self.resend_count > 0 {
                message.number("http.request.resend_count", self.resend_count as u64);
            }
        }
        if let Some(path) = self.endpoint.strip_prefix("unix:") {
            message.text("network.peer.address", path);
        } else if let Some((address, port)) = split_port(self.endpoint) {
            message.text("network.peer.address", address);
            message.number("network.peer.port", port);
        }
        for (name, value) in [("outrigger.peer.node", self.node), ("outrigger.peer.version", self.version)] {
            if !value.is_empty() {
                message.text(name, value);
            }
        }
        write_status(message, self.request.call, self.status, self.grpc_status);
        if let Some(reason) = self.retried {
            message.text("outrigger.retry.reason", reason.as_str());
        }
        if let Some(denied) = self.denied {
            message.text("outrigger.retry.denied", denied.as_str());
        }
        write_error(message, self.error_type());
    }
}

impl QueueSpan<'_> {
    pub(super) fn write(&self, message: &mut SpanMessage) {
        let RequestInfo { context, trace_state, direction, service, .. } = self.request;
        message.clear();
        message.span = Span {
            trace_id: message.copy(context.trace_id.bytes()),
            span_id: message.copy(self.span_id.bytes()),
            trace_state: message.copy(trace_state.as_bytes()),
            parent_span_id: message.copy(context.span_id.bytes()),
            kind: SpanKind::Internal.into(),
            start_time_unix_nano: self.times.start,
            end_time_unix_nano: self.times.end,
            flags: LOCAL_PARENT | u32::from(context.flags()),
            ..Span::default()
        };
        message.name(&["queue"]);
        message.text("outrigger.direction", direction.as_str());
        message.text("outrigger.service", service);
    }
}

impl RequestInfo<'_> {
    fn write(&self, message: &mut SpanMessage, route_path: Option<[&str; 2]>) {
        message.span.trace_state = message.copy(self.trace_state.as_bytes());
        match self.call {
            CallKind::Grpc => {
                let method = &*shown_path(self.path.strip_prefix('/').unwrap_or(self.path));
                message.name(&[method]);
                message.text("rpc.system.name", "grpc");
                message.text("rpc.method", method);
            }
            CallKind::Http => {
                let method = known_method(self.method);
                // `{method} {target}`, where the target must have few different values.
                let [target, rest] = route_path.unwrap_or([self.service, ""]);
                let space = if target.is_empty() { "" } else { " " };
                message.name(&[method.unwrap_or("HTTP"), space, target, rest]);
                if route_path.is_some() {
                    message.text_parts("http.route", &[target, rest]);
                }
                message.text("http.request.method", method.unwrap_or("_OTHER"));
                if method.is_none() {
                    message.text("http.request.method_original", self.method);
                }
                message.text("url.path", &shown_path(self.path));
                message.text("url.scheme", self.scheme);
            }
        }
        let host = std::str::from_utf8(self.host).unwrap_or_default();
        let default_port = if self.scheme == "https" { 443 } else { 80 };
        let (address, port) = split_port(host).unwrap_or((without_brackets(host), default_port));
        if !address.is_empty() {
            message.text("server.address", address);
            message.number("server.port", port);
        }
        message.text("outrigger.direction", self.direction.as_str());
        if !self.service.is_empty() {
            message.text("outrigger.service", self.service);
        }
    }
}

/// Whether a request with this flag was rejected or broken off. That its client has cancelled it is no error ("Status" in
/// the conventions for HTTP spans).
pub fn is_abort(flag: Flag) -> bool {
    !matches!(flag, Flag::None | Flag::Direct | Flag::DownstreamClosed)
}

/// Value of `error.type`.
#[derive(Clone, Copy)]
enum ErrorType<'a> {
    Status(u16),
    Name(&'a str),
}

fn write_error(message: &mut SpanMessage, error: Option<ErrorType<'_>>) {
    match error {
        None => return,
        Some(ErrorType::Status(status)) => message.display("error.type", status),
        Some(ErrorType::Name(name)) => message.text("error.type", name),
    }
    message.set_error();
}

fn write_status(message: &mut SpanMessage, call: CallKind, status: u16, grpc_status: Option<GrpcStatus>) {
    if let Some(status) = grpc_status.filter(|_| call == CallKind::Grpc) {
        message.text("rpc.status_code", grpc_status_name(status));
        // Its name in earlier versions of the conventions, which release 0.2.0 has used.
        message.text("rpc.response.status_code", grpc_status_name(status));
    } else if status != 0 {
        message.number("http.response.status_code", u64::from(status));
    }
}

/// Splits `HOST:PORT`, and removes the brackets of an IPv6 address.
fn split_port(authority: &str) -> Option<(&str, u64)> {
    // From the end: the port is short.
    let colon = authority.bytes().rposition(|byte| byte == b':')?;
    let (host, port) = (&authority[..colon], authority[colon + 1..].parse::<u16>().ok()?);
    Some((without_brackets(host), u64::from(port)))
}

fn without_brackets(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// Returns the method if it is a known one: those of RFC 9110, PATCH and QUERY.
fn known_method(method: &str) -> Option<&'static str> {
    const KNOWN: [&str; 10] =
        ["GET", "POST", "PUT", "DELETE", "HEAD", "OPTIONS", "PATCH", "CONNECT", "TRACE", "QUERY"];
    KNOWN.into_iter().find(|known| *known == method)
}

fn protocol_version(version: Version) -> &'static str {
    match version {
        Version::HTTP_2 => "2",
        Version::HTTP_10 => "1.0",
        _ => "1.1",
    }
}

/// Whether a gRPC status is a server error. For clients, all but OK are errors.
fn is_server_error(status: GrpcStatus) -> bool {
    const UNIMPLEMENTED: u8 = 12;
    status.is_server_fault() || status.code() == UNIMPLEMENTED
}

fn grpc_status_name(status: GrpcStatus) -> &'static str {
    GrpcStatus::NAMES[usize::from(status.code())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_written_as_the_standard_library_does() {
        for address in
            ["0.0.0.0", "127.0.0.1", "10.20.99.100", "255.255.255.255", "::ffff:1.2.3.4", "2001:db8::1"]
        {
            let address: IpAddr = address.parse().unwrap();
            let mut message = SpanMessage::default();
            message.display("client.address", address.to_canonical());
            let mut expected = SpanMessage::default();
            expected.text("client.address", &address.to_canonical().to_string());
            assert_eq!(message.span, expected.span);
        }
    }

    #[test]
    fn the_port_is_behind_the_last_colon() {
        assert_eq!(split_port("api:80"), Some(("api", 80)));
        assert_eq!(split_port("[::1]:8080"), Some(("::1", 8080)));
        assert_eq!((split_port("api"), split_port("api:x"), split_port("")), (None, None, None));
    }
}
