//! Rates, failures and latencies in the whole mesh: `/v1/mesh/traffic`.

use serde::{Deserialize, Serialize};

use super::Unanswered;
use crate::Document;

/// Recent requests. Sidecars count them only while a client keeps calling this route, so the first response is empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Traffic {
    /// The seconds that the figures cover: 0 at the first call of this route, and then up to about 10.
    pub window_seconds: f64,
    /// Sorted by caller, service, route and instance.
    pub items: Vec<TrafficRow>,
    /// The services for which requests or TCP connections are waiting now, sorted by name.
    pub queues: Vec<ServiceQueue>,
    /// The members that did not answer.
    pub unanswered: Vec<Unanswered>,
}

impl Document for Traffic {
    const KIND: Option<&'static str> = Some("Traffic");
}

/// What waits for a slot or a first instance of one service, at its callers and its instances together.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ServiceQueue {
    /// The service.
    pub service: String,
    /// Requests and TCP connections. With the parameter `from`, only those that wait at that caller.
    pub waiting: u64,
}

/// The requests from one caller to one service, or its TCP connections to one port.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TrafficRow {
    /// The calling service; `anonymous` for clients without an identity.
    pub from: String,
    /// The called service; empty for requests that were answered before one was chosen.
    pub to: String,
    /// The route; null with `by=service`.
    pub route: Option<String>,
    /// The member or address of the last attempt, empty if there was none; null unless `by=instance`.
    pub instance: Option<String>,
    /// The tag `version` of the called instances; null if they have none, or not all the same.
    pub version: Option<String>,
    /// If they differ in that tag, the parts of this row, by version. The part without a version has the calls that reached no
    /// instance or one without the tag, and those that sidecars of release 0.5 count.
    pub versions: Vec<TrafficRow>,
    /// Like `version`, for the callers. Null if only the called sidecars count the calls.
    pub caller_version: Option<String>,
    /// Like `versions`, for the callers. Each part has `versions` of its own.
    pub caller_versions: Vec<TrafficRow>,
    /// Requests per second.
    pub rate: f64,
    /// Requests that ended in the window.
    pub requests: u64,
    /// Those that failed, were rejected or were cancelled.
    pub failed: u64,
    /// Those of the failed ones that access control rejected.
    pub denied: u64,
    /// Median time to the response headers; null for TCP.
    pub p50_ms: Option<f64>,
    /// Its 99th percentile.
    pub p99_ms: Option<f64>,
    /// Mean time that the requests waited for a slot or a first instance, at the caller or at the instance. Null if none did.
    pub mean_queue_ms: Option<f64>,
    /// Mean time to the response headers without that wait; null for TCP, and if only sidecars of release 0.5 count them.
    pub mean_work_ms: Option<f64>,
    /// The most frequent reason of failure.
    pub reason: Option<String>,
    /// Whether all requests that reached the service used mutual TLS.
    pub mtls: bool,
    /// Whether the figures count TCP connections instead of requests.
    pub tcp: bool,
    /// The port that the TCP connections are for, if it is known.
    pub port: Option<u16>,
    /// TCP connections that are open now, or tunnels that the requests have become.
    pub open: u64,
    /// Bytes per second that the callers send over these.
    pub bytes_in_per_second: u64,
    /// Bytes per second that the callers receive.
    pub bytes_out_per_second: u64,
}
