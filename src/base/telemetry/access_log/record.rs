//! The data of one request in the access log.

use std::{
    net::IpAddr,
    time::{Duration, SystemTime},
};

use http::Version;

use super::CapturedHeaders;
use crate::trace::TraceId;
use outrigger_types::{Direction, EndpointAddress, Flag, GrpcStatus, Hop, Tags};

/// Why a request was rejected or failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Hop at which it failed.
    pub hop: Hop,
    /// Reason: one of a fixed set of words, explained in `docs/reference/logs.md`.
    pub reason: &'static str,
}

/// One finished request. Borrowed and unformatted, because most records are filtered out.
#[derive(Clone, Copy, Debug)]
pub struct AccessRecord<'a> {
    /// End time.
    pub at: SystemTime,
    /// Listener.
    pub direction: Direction,
    /// Method as received; empty if it could not be parsed.
    pub method: &'a str,
    /// Host or authority as received; empty if there was none.
    pub host: &'a [u8],
    /// Path without the query. Its parameters are not written: both may contain secrets.
    pub path: &'a str,
    /// The parsed part of the request line if the request is invalid; else empty.
    pub request_line: &'a str,
    /// Name of the route; empty if none matched.
    pub route: &'a str,
    /// Name of the service; empty if none was selected.
    pub service: &'a str,
    /// Endpoint of the last attempt.
    pub endpoint: Option<&'a EndpointAddress>,
    /// The tags of that endpoint.
    pub tags: Option<&'a Tags>,
    /// Status that was sent; 0 if none was.
    pub status: u16,
    /// Status of a gRPC call; `None` if there was none or the request is no gRPC call.
    pub grpc_status: Option<GrpcStatus>,
    /// Why the proxy replied by itself or aborted the request.
    pub flag: Flag,
    /// Details of a failure, if there was one.
    pub failure: Option<Failure>,
    /// Size of the request body in bytes.
    pub bytes_in: u64,
    /// Size of the response body in bytes.
    pub bytes_out: u64,
    /// Time from the first request byte to the last response byte.
    pub duration: Duration,
    /// Time from the first request byte to the first response byte.
    pub time_to_first_byte: Option<Duration>,
    /// Time spent waiting for a slot or a first instance; `None` if it did not wait.
    pub queued: Option<Duration>,
    /// Time spent waiting for the upstream.
    pub upstream: Option<Duration>,
    /// Time spent in the proxy.
    pub overhead: Option<Duration>,
    /// Number of attempts; 0 if the proxy replied by itself.
    pub attempts: u32,
    /// Protocol of the client.
    pub protocol: Version,
    /// `x-request-id`.
    pub request_id: &'a [u8],
    /// ID of the trace that the request belongs to.
    pub trace_id: Option<TraceId>,
    /// Verified service or identity of the caller; empty if there is none.
    pub source: &'a str,
    /// Authorization rule that denied the request, also in audit mode; else empty.
    pub rule: &'a str,
    /// Whether the request was allowed only because of audit mode.
    pub is_audited: bool,
    /// Headers to log.
    pub headers: Option<&'a CapturedHeaders>,
    /// Address of the client; `None` on a Unix socket.
    pub client: Option<IpAddr>,
}
