//! Errors of a request: what failed, at which hop, and whether the request may have been processed.

use std::{error::Error as StdError, fmt, io, sync::LazyLock, time::Duration};

use http::StatusCode;

use super::http1::ClientError;
use outrigger_identity::{TlsRefusal, certificate_refusal_by_peer, refusal_by_peer};
use outrigger_net::{DialError, descriptors, tls::TlsError};
use outrigger_policy::{classify::Outcome, queue::Refusal, retry::Failure};
use outrigger_telemetry::metrics::RetryReason;
use outrigger_types::Flag;

/// Not retriable.
const FINAL: Failure = Failure::Final;
/// The tunnel could not be opened, and there is no response of the endpoint to forward.
const UPGRADE_FAILED: &str = "http_upgrade_failed";
/// The connection or stream ended before the response.
const TERMINATED: &str = "connection_terminated";
/// The endpoint closes its connection gracefully.
const ENDPOINT_LEAVING: &str = "endpoint_leaving";
/// A head exceeds the limit of its receiver.
const TOO_LARGE: &str = "too_large";
/// gRPC was sent to a server that only supports HTTP/1.1, or the service has `protocol: http2` by mistake.
pub(crate) const HTTP2_UNSUPPORTED: &str = "the endpoint does not speak HTTP/2";

/// Error type of message bodies.
pub(crate) type BoxError = Box<dyn StdError + Send + Sync>;

/// Why a well-formed head was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    pub(crate) status: StatusCode,
    /// Metric label and `details` of `Proxy-Status`.
    pub(crate) reason: &'static str,
}

impl Refused {
    pub(super) const fn bad_request(reason: &'static str) -> Self {
        Self { status: StatusCode::BAD_REQUEST, reason }
    }
}

/// The timeout that expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expired {
    /// Timeout of one attempt.
    Try,
    /// Timeout of the route.
    Request,
    /// Deadline of the caller.
    Caller,
    /// Idle timeout.
    Idle,
    /// Upload timeout: the client took too long to send the body.
    Upload,
}

impl Expired {
    /// Returns the failure reason for logs and metrics.
    pub(crate) const fn reason(self) -> &'static str {
        match self {
            Self::Try => "try_timeout",
            Self::Request => "request_timeout",
            Self::Caller => "callers_deadline",
            Self::Idle => "silence_timeout",
            Self::Upload => "upload_timeout",
        }
    }
}

/// How an HTTP/1 connection was used before a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reuse {
    /// It has served no request.
    New,
    /// It has served a request before.
    Reused,
    /// It was then idle for so long that its endpoint, or a firewall, may have given it up.
    AfterPause,
}

/// A request without a complete response from the endpoint. Its constructor determines the hop that failed.
#[derive(Debug)]
pub(crate) struct ProxyError {
    pub(crate) flag: Flag,
    pub(crate) status: StatusCode,
    /// Error type of RFC 9209 §2.3.
    pub(crate) error_type: &'static str,
    /// Detailed reason for the access log and the metrics.
    pub(crate) reason: &'static str,
    /// How far the attempt got, and so whether the request was certainly not processed.
    pub(crate) failure: Failure,
    /// Whether a pooled connection ended just as it was reused, which is no fault of the endpoint. `failure` says whether
    /// the request may have been processed.
    pub(crate) was_stale: bool,
    /// Delay after which a retry is useful.
    pub(crate) retry_after: Option<Duration>,
    /// Additional details for the client; safe to show.
    pub(crate) details: Option<&'static str>,
    source: Option<BoxError>,
}

impl ProxyError {
    fn new(reason: &'static str, flag: Flag, error_type: &'static str, failure: Failure) -> Self {
        // As recommended by RFC 9209 for each error type.
        let status = match error_type {
            "connection_timeout" | "http_response_timeout" => StatusCode::GATEWAY_TIMEOUT,
            "connection_limit_reached" | "destination_unavailable" => StatusCode::SERVICE_UNAVAILABLE,
            "proxy_configuration_error" => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_GATEWAY,
        };
        Self {
            flag,
            status,
            error_type,
            reason,
            failure,
            was_stale: false,
            retry_after: None,
            details: None,
            source: None,
        }
    }

    fn with_source(mut self, source: impl Into<BoxError>) -> Self {
        self.source = Some(source.into());
        self
    }

    fn not_connected(reason: &'static str, error_type: &'static str) -> Self {
        Self::new(reason, Flag::UpstreamConnect, error_type, Failure::NotConnected)
    }

    /// Connecting to the endpoint failed; nothing was sent.
    pub(crate) fn dial(error: DialError) -> Self {
        let error_type = match &error {
            DialError::Refused(_) => "connection_refused",
            DialError::TimedOut(_) => "connection_timeout",
        };
        Self::not_connected(connect_failure_reason(&error), error_type).with_source(error)
    }

    /// The TLS handshake failed because one side does not trust the other; nothing was sent.
    pub(crate) fn tls(error: TlsError) -> Self {
        let error_type = match error.reason {
            TlsRefusal::Timeout => "connection_timeout",
            TlsRefusal::RefusedByPeer => "tls_alert_received",
            TlsRefusal::Protocol | TlsRefusal::Plaintext | TlsRefusal::Alpn | TlsRefusal::Closed => {
                "tls_protocol_error"
            }
            _ => "tls_certificate_error",
        };
        let reason = refusal_by_peer(&error.source).unwrap_or(tls_reason(error.reason));
        Self::not_connected(reason, error_type).with_source(error)
    }

    /// The service cannot have an identity, so its endpoints cannot be verified; nothing was sent.
    pub(crate) fn no_identity() -> Self {
        Self::not_connected("no_identity", "tls_certificate_error")
    }

    /// Connected, but HTTP could not be started on the connection; nothing was sent.
    pub(crate) fn handshake(error: h2::Error) -> Self {
        Self::not_connected(disconnect_reason(&error), TERMINATED).with_source(error)
    }

    /// A connection attempt of another request, for which this one waited, failed.
    pub(crate) fn shared_dial() -> Self {
        Self::not_connected("shared_connect_failed", "connection_refused")
    }

    /// The pool and its queue are full, or the wait in the queue took too long.
    pub(crate) fn overflow() -> Self {
        Self::new("service_limit", Flag::UpstreamOverflow, "connection_limit_reached", FINAL)
    }

    /// The queue of the service has rejected the request.
    pub(crate) fn queue_refused(refusal: Refusal) -> Self {
        Self::not_started(refusal.reason())
    }

    /// For a timeout that has expired while the request waited for a slot. The deadline of a caller keeps its name.
    pub(crate) fn into_queue_timeout(self) -> Self {
        if self.is_caller_deadline() { self } else { Self::not_started("queue_timeout") }
    }

    fn not_started(reason: &'static str) -> Self {
        Self { details: Some(reason), ..Self::new(reason, Flag::Overload, "destination_unavailable", FINAL) }
    }

    /// No endpoint is available.
    pub(crate) fn no_endpoint() -> Self {
        Self::new("no_endpoint", Flag::NoHealthyEndpoint, "destination_unavailable", FINAL)
    }

    /// The circuits of all available endpoints are open; the first one admits a probe after `wait`.
    pub(crate) fn circuit_open(wait: Duration) -> Self {
        let base = Self::new("circuit_open", Flag::CircuitOpen, "destination_unavailable", FINAL);
        Self { retry_after: Some(wait), ..base }
    }

    /// The request failed before the response head was received; `unsent` if nothing of it was sent.
    pub(crate) fn exchange(error: ClientError, unsent: bool, reuse: Reuse) -> Self {
        let was_stale = match reuse {
            Reuse::New => false,
            // An endpoint that ends busy connections without a response is failing.
            Reuse::Reused => unsent,
            Reuse::AfterPause => unsent || error.is_disconnect(),
        };
        if matches!(error, ClientError::Malformed(_)) {
            return Self::malformed(error);
        }
        let failure = if unsent { Failure::NothingSent } else { Failure::NoResponseByte };
        let base =
            Self::new(disconnect_reason(&error), Flag::UpstreamReset, TERMINATED, failure).with_source(error);
        Self { was_stale, ..base }.or_tls_rejected(reuse != Reuse::New)
    }

    /// A malformed response is still a response: the request has been processed.
    pub(crate) fn malformed(error: impl Into<BoxError>) -> Self {
        Self::new("bad_answer", Flag::UpstreamReset, "http_protocol_error", FINAL).with_source(error)
    }

    /// The HTTP/2 stream failed before the response head was received.
    pub(crate) fn stream(error: h2::Error, unsent: bool, reused: bool) -> Self {
        // h2 has reset only this stream, for its response.
        if error.is_library() && error.is_reset() && error.reason() == Some(h2::Reason::PROTOCOL_ERROR) {
            return Self::malformed(error);
        }
        let refusal = unprocessed_reason(&error);
        let failure = match (unsent, refusal) {
            (true, _) => Failure::NothingSent,
            (false, Some(_)) => Failure::Unprocessed,
            (false, None) => Failure::NoResponseByte,
        };
        let reason = match refusal {
            Some(reason) => reason,
            None if error.is_library() => "bad_answer",
            None if error.is_reset() => "stream_reset",
            None => disconnect_reason(&error),
        };
        let mut failed = Self::new(reason, Flag::UpstreamReset, TERMINATED, failure).with_source(error);
        // An endpoint that closes its connection gracefully is healthy; it may have new trusted roots. Many requests
        // may be in flight on the connection, and their failures together must not open its circuit.
        failed.was_stale = reused && (unsent || refusal == Some(ENDPOINT_LEAVING));
        failed.or_tls_rejected(reused)
    }

    /// Like [`Self::exchange`], unless the endpoint closed a new connection because it does not trust our certificate:
    /// that is a failed handshake, and the request was not processed.
    fn or_tls_rejected(mut self, reused: bool) -> Self {
        let refusal = self
            .source
            .as_ref()
            .filter(|_| !reused)
            .and_then(|source| certificate_refusal_by_peer(&**source));
        if let Some(reason) = refusal {
            self.reason = reason;
            self.flag = Flag::UpstreamConnect;
            self.error_type = "tls_alert_received";
            self.failure = Failure::NotConnected;
        }
        self
    }

    /// A response that the proxy itself needs broke off.
    pub(crate) fn broken_response(error: BoxError) -> Self {
        Self::new("answer_broke_off", Flag::UpstreamReset, TERMINATED, FINAL).with_source(error)
    }

    /// A timeout expired.
    pub(crate) fn timeout(expired: Expired) -> Self {
        let (flag, failure) = match expired {
            Expired::Try => (Flag::UpstreamTimeout, Failure::TryTimedOut),
            Expired::Caller => (Flag::Deadline, FINAL),
            Expired::Request | Expired::Idle | Expired::Upload => (Flag::UpstreamTimeout, FINAL),
        };
        Self::new(expired.reason(), flag, "http_response_timeout", failure)
    }

    /// Whether the caller's deadline expired.
    pub(crate) fn is_caller_deadline(&self) -> bool {
        self.flag == Flag::Deadline
    }

    /// Whether the application certainly did not receive the request.
    pub(crate) fn is_unprocessed(&self) -> bool {
        let is_refused = matches!(
            self.flag,
            Flag::UpstreamOverflow
                | Flag::Overload
                | Flag::NoHealthyEndpoint
                | Flag::CircuitOpen
                | Flag::BadRequest
        );
        is_refused || self.failure.is_unprocessed()
    }

    /// Whether a timeout expired.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self.flag, Flag::UpstreamTimeout | Flag::Deadline)
    }

    /// The endpoint switched protocols in a way that was not requested.
    pub(crate) fn bad_upgrade() -> Self {
        Self::new("upgrade_failed", Flag::UpstreamReset, UPGRADE_FAILED, FINAL)
    }

    /// An HTTP/2 endpoint rejected an upgrade request in the form of HTTP/1.1, which was used because it supports no
    /// other. This is no failure of the endpoint.
    pub(crate) fn into_upgrade_failure(mut self) -> Self {
        if self.flag == Flag::UpstreamReset {
            self.error_type = UPGRADE_FAILED;
        }
        self
    }

    /// The endpoint uses another protocol: it did not understand the request, but is healthy.
    pub(crate) fn into_protocol_mismatch(mut self) -> Self {
        self.error_type = "http_protocol_error";
        self.reason = "http2_unsupported";
        self.failure = Failure::Unprocessed;
        self.details = Some(HTTP2_UNSUPPORTED);
        self
    }

    /// The head of the request is larger than the endpoint has announced to accept; nothing was sent.
    pub(crate) fn request_too_large() -> Self {
        let base = Self::new(TOO_LARGE, Flag::BadRequest, "http_request_error", FINAL);
        Self { status: StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, details: Some(TOO_LARGE), ..base }
    }

    /// The head of the response is larger than the client has announced to accept.
    pub(crate) fn response_too_large() -> Self {
        Self::new(TOO_LARGE, Flag::UpstreamReset, "http_response_header_section_size", FINAL)
    }

    /// The rewritten target or host is invalid.
    pub(crate) fn bad_rewrite(error: impl Into<BoxError>) -> Self {
        Self::new("rewrite", Flag::Internal, "proxy_configuration_error", FINAL).with_source(error)
    }
}

impl ProxyError {
    /// Returns the result of the attempt for the endpoint's statistics; `None` if it says nothing about the endpoint,
    /// for example because a limit of the pool was reached.
    pub(crate) fn outcome(&self) -> Option<Outcome> {
        match self.flag {
            _ if self.was_stale
                || self.source.as_ref().is_some_and(is_own_fault)
                || self.error_type == UPGRADE_FAILED
                || self.details == Some(HTTP2_UNSUPPORTED) =>
            {
                None
            }
            Flag::UpstreamConnect | Flag::UpstreamReset | Flag::UpstreamTimeout => Some(Outcome::LocalOrigin),
            _ => None,
        }
    }

    /// Returns the retry reason for the metric.
    pub(crate) fn retry_reason(&self) -> RetryReason {
        match (self.flag, self.failure) {
            (Flag::UpstreamConnect, _) => RetryReason::Connect,
            (_, Failure::Unprocessed) => RetryReason::Refused,
            (_, Failure::TryTimedOut) => RetryReason::Timeout,
            _ => RetryReason::Reset,
        }
    }
}

impl fmt::Display for ProxyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.error_type)?;
        self.source.iter().flat_map(|source| causes(&**source)).try_for_each(|error| write!(f, ": {error}"))
    }
}

/// Returns an error and its causes.
pub(crate) fn causes<'a>(
    error: &'a (dyn StdError + 'static),
) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    // Dereferenced, because a reference to an error is an error, too, whose source would live shorter.
    std::iter::successors(Some(error), |error| (*error).source())
}

/// Whether this sidecar has ended an attempt itself: for lack of resources, or because it could not pass on the request body.
fn is_own_fault(error: &BoxError) -> bool {
    let is_own_reset = |error: &h2::Error| {
        error.is_reset() && !error.is_remote() && error.reason() == Some(h2::Reason::INTERNAL_ERROR)
    };
    error.downcast_ref().is_some_and(is_own_shortage) || error.downcast_ref().is_some_and(is_own_reset)
}

/// Whether a connection attempt has failed because this machine has no descriptor or no port left.
pub(crate) fn is_own_shortage(error: &DialError) -> bool {
    matches!(error, DialError::Refused(error) if descriptors::is_shortage(error) || error.kind() == io::ErrorKind::AddrInUse)
}

/// Returns the failure reason of a connection attempt.
pub(crate) fn connect_failure_reason(error: &DialError) -> &'static str {
    let error = match error {
        DialError::TimedOut(_) => return "connect_timeout",
        DialError::Refused(error) => error,
    };
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection_refused",
        io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => "unreachable",
        io::ErrorKind::AddrNotAvailable | io::ErrorKind::AddrInUse => "no_local_port",
        io::ErrorKind::NotFound => "no_such_socket",
        io::ErrorKind::PermissionDenied => "connect_denied",
        _ => refusal_by_peer(error).unwrap_or("connect_failed"),
    }
}

/// Returns the failure reason of an open connection that ended.
fn disconnect_reason(error: &(dyn StdError + 'static)) -> &'static str {
    let is_reset = |error: &(dyn StdError + 'static)| {
        let io = error.downcast_ref::<io::Error>();
        let io = io.or_else(|| error.downcast_ref::<h2::Error>().and_then(h2::Error::get_io));
        io.is_some_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
    };
    if causes(error).any(is_reset) { "connection_reset" } else { "connection_closed" }
}

/// Returns the failure reason of a handshake: its label in the handshake metric, with a prefix.
fn tls_reason(refusal: TlsRefusal) -> &'static str {
    static REASONS: LazyLock<[String; TlsRefusal::ALL.len()]> =
        LazyLock::new(|| TlsRefusal::ALL.map(|refusal| format!("tls_{refusal}")));
    &REASONS[refusal as usize]
}

/// Returns the failure reason if an endpoint signals that it did not process a request (RFC 9113 §8.7).
fn unprocessed_reason(error: &h2::Error) -> Option<&'static str> {
    let is_graceful_goaway =
        error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR);
    match error.reason() {
        // It rejects this request, with RST_STREAM. One that we have sent says nothing.
        Some(h2::Reason::REFUSED_STREAM) if error.is_remote() => Some("stream_refused"),
        // It closes the connection gracefully: GOAWAY without an error, with a lower stream ID.
        _ => is_graceful_goaway.then_some(ENDPOINT_LEAVING),
    }
}

/// Returns the error of the `h2` crate, if it is the error or among its causes.
pub(super) fn http2_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a h2::Error> {
    causes(error).find_map(|error| error.downcast_ref())
}
