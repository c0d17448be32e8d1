//! Fields of the access log: those that exist, and those that the configuration selects.

use http::HeaderName;

use outrigger_types::text_enum;

text_enum! {
    /// A built-in field, by its name in configuration and log lines. Lines about requests and about TCP connections have
    /// those that apply to them. This is also their default order.
    pub enum Field {
        /// End time.
        Ts = "ts",
        /// Direction: inbound or outbound.
        Direction = "direction",
        /// Listener of a TCP connection.
        Listener = "listener",
        /// Server name (SNI) of a TCP connection.
        ServerName = "server_name",
        /// Method.
        Method = "method",
        /// Host or authority.
        Host = "host",
        /// Path without parameters and query.
        Path = "path",
        /// Request line of a request that could not be parsed.
        RequestLine = "request_line",
        /// Route.
        Route = "route",
        /// Service.
        Service = "service",
        /// Endpoint of the last attempt.
        Endpoint = "endpoint",
        /// The tag `version` of that endpoint.
        Version = "version",
        /// How a TCP connection ended.
        Result = "result",
        /// Status.
        Status = "status",
        /// Status of a gRPC call.
        GrpcStatus = "grpc_status",
        /// Outrigger's flag for the failure.
        Flag = "flag",
        /// Envoy's response flag for the same failure.
        Code = "code",
        /// Hop at which the request failed.
        Hop = "hop",
        /// Detailed reason of the failure.
        Reason = "reason",
        /// Bytes from the client.
        BytesIn = "bytes_in",
        /// Bytes to the client.
        BytesOut = "bytes_out",
        /// Time from the first byte to the last.
        DurationMs = "duration_ms",
        /// Time to the first byte of the response.
        TtfbMs = "ttfb_ms",
        /// Time spent waiting for a slot or a first instance.
        QueueMs = "queue_ms",
        /// Time spent waiting for the endpoint.
        UpstreamMs = "upstream_ms",
        /// Time spent in the sidecar.
        OverheadUs = "overhead_us",
        /// Number of attempts.
        Attempts = "attempts",
        /// Protocol of the client.
        Protocol = "protocol",
        /// `x-request-id`.
        RequestId = "request_id",
        /// Trace ID.
        TraceId = "trace_id",
        /// Identity of the caller.
        Source = "source",
        /// Authorization rule that denied the request, also in audit mode.
        Rule = "rule",
        /// Whether the request was allowed only because of audit mode.
        Audit = "audit",
        /// Address of the client.
        Client = "client",
    }
}

/// The message that a header belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// The request from the client.
    Request,
    /// The response to the client.
    Response,
}

impl MessageKind {
    /// Prefix of its header fields in the log.
    pub const fn prefix(self) -> &'static str {
        match self {
            Self::Request => "request.headers.",
            Self::Response => "response.headers.",
        }
    }
}

/// One field of a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoggedField {
    /// A built-in field.
    Builtin(Field),
    /// A header.
    Header(LoggedHeader),
}

/// A logged header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedHeader {
    /// The message it belongs to.
    pub message: MessageKind,
    /// Name of the header.
    pub name: HeaderName,
    /// Log only whether the header was present, not its value.
    pub is_masked: bool,
}

impl LoggedField {
    /// Returns the default fields.
    pub fn defaults() -> Vec<Self> {
        Field::ALL.map(Self::Builtin).to_vec()
    }

    /// Returns the field's name in configuration and log lines.
    pub fn name(&self) -> String {
        match self {
            Self::Builtin(field) => field.as_str().to_owned(),
            Self::Header(header) => format!("{}{}", header.message.prefix(), header.name),
        }
    }
}

/// Headers that are never logged, whatever the configuration.
pub const SECRET_HEADERS: [&str; 4] = ["authorization", "proxy-authorization", "cookie", "set-cookie"];

/// Whether a header contains a secret, judging by its name.
pub fn is_secret(name: &str) -> bool {
    const WORDS: [&str; 9] =
        ["auth", "cookie", "key", "token", "secret", "passw", "session", "credential", "signature"];
    WORDS.iter().any(|word| name.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_with_secrets_are_known_by_their_names() {
        let names = |names: &[&'static str]| {
            names.iter().map(|name| HeaderName::from_static(name)).collect::<Vec<_>>()
        };
        for secret in
            names(&SECRET_HEADERS).iter().chain(&names(&["x-api-key", "x-csrf-token", "www-authenticate"]))
        {
            assert!(is_secret(secret.as_str()), "{secret}");
        }
        for plain in names(&["user-agent", "content-type", "x-tenant", "accept", "referer"]) {
            assert!(!is_secret(plain.as_str()), "{plain}");
        }
    }

    #[test]
    fn each_field_is_found_by_its_name() {
        for field in Field::ALL {
            assert_eq!(Field::parse(&LoggedField::Builtin(field).name()), Some(field));
        }
    }
}
