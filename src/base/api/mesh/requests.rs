//! Single requests: `/v1/mesh/tap` and `/v1/mesh/requests`. Never contains headers, bodies or queries.

use serde::{Deserialize, Serialize};

use super::Unanswered;
use crate::Document;

/// Requests, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RequestList {
    /// One for each sidecar that a request passed.
    pub items: Vec<RequestHop>,
    /// Only from `/v1/mesh/tap`: pass this value as the parameter `session` to get the next requests.
    pub session: Option<String>,
    /// Matching requests that are left out, because there were too many.
    pub skipped: u64,
    /// Whether other members were not asked, because the operator token is missing.
    pub local_only: bool,
    /// The members that did not answer.
    pub unanswered: Vec<Unanswered>,
}

impl Document for RequestList {
    const KIND: Option<&'static str> = Some("RequestList");
}

/// The way of one request through the mesh.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RequestTree {
    /// The request ID or trace ID that was asked for.
    pub id: String,
    /// Where and why the request failed or was slow.
    pub verdict: String,
    /// The tree in depth-first order; empty if no sidecar has kept the request.
    pub hops: Vec<TreeHop>,
    /// Whether other members were not asked, because the operator token is missing.
    pub local_only: bool,
    /// The members that did not answer.
    pub unanswered: Vec<Unanswered>,
}

impl Document for RequestTree {
    const KIND: Option<&'static str> = Some("RequestTree");
}

/// A hop with its place in the tree.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TreeHop {
    /// Number of hops above it.
    pub depth: usize,
    /// Whether the verdict is about this hop.
    pub is_cause: bool,
    /// Whether this hop was linked to its parent by time alone, because the application did not pass on an ID.
    pub is_inferred: bool,
    /// The hop.
    pub hop: RequestHop,
}

/// A request at one sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RequestHop {
    /// When it began (RFC 3339, with milliseconds), by the clock of that sidecar.
    pub at: String,
    /// Name of the sidecar.
    pub node: String,
    /// The tag `version` of its application.
    pub version: Option<String>,
    /// `inbound` or `outbound`.
    pub direction: String,
    /// The calling service; `anonymous` for a client without an identity.
    pub from: String,
    /// The called service; empty if none was chosen.
    pub to: String,
    /// Its method.
    pub method: String,
    /// Its host.
    pub host: String,
    /// Its path without the query. A long one ends with `…`.
    pub path: String,
    /// Its `x-request-id`.
    pub request_id: String,
    /// Its trace.
    pub trace_id: Option<String>,
    /// The route that took it.
    pub route: Option<String>,
    /// The access rule that decided about it.
    pub rule: Option<String>,
    /// The rate limit that rejected it.
    pub rate_limit: Option<String>,
    /// Status of the response; 0 if none was sent.
    pub status: u16,
    /// Status of a gRPC call.
    pub grpc_status: Option<String>,
    /// Where it failed, like `hop` in the access log; null unless it failed.
    pub failed_at: Option<String>,
    /// Why it failed, like `reason` in the access log.
    pub reason: Option<String>,
    /// The configuration key or header that set the timeout that expired.
    pub timer: Option<String>,
    /// Its attempts, in their order.
    pub attempts: Vec<RequestAttempt>,
    /// Why there was no further attempt.
    pub not_retried: Option<String>,
    /// Whether it used mutual TLS between the sidecars.
    pub mtls: bool,
    /// Time from its first byte to its end.
    pub duration_ms: f64,
    /// The part of `duration_ms` until the last attempt was sent: checks, the queue, connecting, earlier attempts.
    pub send_ms: f64,
    /// The part of `send_ms` in which it waited at this sidecar for a slot or a first instance.
    pub queue_ms: f64,
    /// The part of `send_ms` that the `fault` of its route has added.
    pub fault_delay_ms: f64,
    /// The part of `duration_ms` spent waiting for the response headers.
    pub wait_ms: f64,
    /// The part of `duration_ms` after the response headers.
    pub body_ms: f64,
    /// Set if this is a connection that is forwarded as bytes. Its method is `TCP` or `TUNNEL`, and its status is 0.
    pub connection: Option<ConnectionHop>,
}

/// A TCP connection or a tunnel at one sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ConnectionHop {
    /// The called port, if it is known.
    pub port: Option<u16>,
    /// `open`, or how it ended, like `result` in the access log.
    pub state: String,
    /// Bytes from the caller so far.
    pub bytes_in: u64,
    /// Bytes to the caller so far.
    pub bytes_out: u64,
}

/// One attempt of a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RequestAttempt {
    /// Address of the endpoint.
    pub endpoint: String,
    /// The member at that address.
    pub node: Option<String>,
    /// The tag `version` of the endpoint.
    pub version: Option<String>,
    /// The status of the response, or the reason why there was none.
    pub result: String,
    /// Duration of the attempt.
    pub duration_ms: f64,
}
