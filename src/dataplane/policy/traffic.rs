//! Optional traffic features of a route: rate limits, fault injection, mirroring, CORS, sticky splits. Parameters
//! only; the decisions are in files of their own.

use std::sync::Arc;

use super::{
    balance::HashOn, cors::CorsParams, fault::FaultParams, idempotency::IdempotencyParams,
    limit::RateLimitParams, percent::Percent,
};
use outrigger_types::Tags;

/// Optional features of a route. The default has none and costs a request nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TrafficParams {
    /// Rate limits, in file order; a request must be within all of them.
    pub limits: Vec<RateLimitParams>,
    /// Fault injection.
    pub fault: Option<FaultParams>,
    /// Services that get copies; each is selected for itself.
    pub mirrors: Vec<MirrorParams>,
    /// What pages of other origins may do; `None` leaves that to the service.
    pub cors: Option<CorsParams>,
    /// The part of a request that selects the service in a weighted split; `None`, or a request without it, selects at
    /// random.
    pub sticky: Option<HashOn>,
    /// Whether the other targets of a split take the requests that one of them cannot.
    pub failover: bool,
    /// Maximum body size of a request in bytes; zero is unlimited.
    pub max_request_bytes: u64,
    /// Idempotency settings; `None` forwards `Idempotency-Key` unchanged.
    pub idempotency: Option<IdempotencyParams>,
}

/// A service that receives copies of requests; its responses are discarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorParams {
    /// Name of the service.
    pub service: Arc<str>,
    /// The tags of the instances that get the copies; empty for all.
    pub subset: Tags,
    /// Percentage of requests that are copied.
    pub percent: Percent,
}
