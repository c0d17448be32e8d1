//! Decides whether a failed attempt is retried on another endpoint, and after which wait. The caller reports how far
//! the request got. The retry loop is in proxy/request/send/mod.rs.

mod backoff;
mod budget;
mod conditions;
mod resend;

pub use backoff::{Backoff, MAX_RETRY_AFTER, pushback, retry_after};
pub use budget::{BudgetParams, RetryBudget};
pub use conditions::{RetryCondition, RetryOn};
pub use resend::{Cause, Resendable};

use std::time::Duration;

use http::StatusCode;

/// Maximum attempts of one request that reach an endpoint, including the first.
pub const MAX_ATTEMPTS: usize = 11;
/// The search for an endpoint that accepts a connection ends after this many connect timeouts. Nothing is sent before one does, so
/// more would be safe, but the client is waiting.
pub const MAX_CONNECT_TIMEOUTS: u32 = 3;

/// Retry settings of a route or a service.
#[derive(Clone, Debug, PartialEq)]
pub struct RetryParams {
    /// Number of retries, 0 to 10; 0 disables them.
    pub attempts: u32,
    /// Failures that are retried.
    pub retry_on: RetryOn,
    /// Timeout for the response head of one attempt, from the moment the request is complete. `None`: only the timeout
    /// of the whole request applies.
    pub per_try_timeout: Option<Duration>,
    /// Waits between attempts.
    pub backoff: Backoff,
    /// Maximum body size in bytes that is buffered until the response begins, so that the request can be sent again.
    pub max_body: u32,
    /// Which POST, PATCH and requests with unknown methods are retried although they may have been processed.
    pub retry_non_idempotent: NonIdempotent,
    /// Sends a second attempt if the first one is slow.
    pub hedge: Option<HedgeParams>,
}

/// Which requests with a method that is not idempotent are retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NonIdempotent {
    /// None.
    Never,
    /// Those with an `Idempotency-Key`, because the service runs each key once.
    WithKey,
    /// All.
    Always,
}

/// Hedging: sends a second attempt while the first is still in flight ("The Tail at Scale", Dean & Barroso 2013).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HedgeParams {
    /// Latency percentile of the service after which the second attempt is sent, 50 to 99.
    pub percentile: u8,
    /// Minimum wait; also used while there are too few measurements.
    pub min_delay: Duration,
}

/// How far a failed attempt got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// Connecting failed; no byte of the request was sent.
    NotConnected,
    /// The connection broke before any byte of the request was written to it.
    NothingSent,
    /// The endpoint signalled that it did not process the request: REFUSED_STREAM, or a GOAWAY that excludes it.
    Unprocessed,
    /// The connection broke after some of the request was sent and before the first byte of a response.
    NoResponseByte,
    /// The attempt timed out.
    TryTimedOut,
    /// The endpoint responded with this status, and nothing was sent to the client yet.
    Status(StatusCode),
    /// The endpoint responded to a gRPC call with this code (below 64) and no message.
    GrpcStatus(u8),
    /// Not retriable: the response has begun, the timeout of the whole request expired, a limit of the proxy was
    /// reached, or the client disconnected.
    Final,
}

impl Failure {
    /// Whether the request was certainly not processed.
    pub const fn is_unprocessed(self) -> bool {
        matches!(self, Self::NotConnected | Self::NothingSent | Self::Unprocessed)
    }

    /// Whether the request never reached an application, so that it cost no endpoint any work.
    pub const fn is_unsent(self) -> bool {
        matches!(self, Self::NotConnected | Self::NothingSent)
    }
}

impl RetryParams {
    /// Returns settings without retries.
    pub fn none() -> Self {
        Self {
            attempts: 0,
            retry_on: RetryOn::default(),
            per_try_timeout: None,
            backoff: Backoff { min: Duration::ZERO, base: Duration::ZERO, max: Duration::ZERO },
            max_body: 0,
            retry_non_idempotent: NonIdempotent::Never,
            hedge: None,
        }
    }
}

#[cfg(test)]
mod tests;
