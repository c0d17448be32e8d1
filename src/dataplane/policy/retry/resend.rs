//! The one decision whether a request is sent again. Retries, hedges, canaries and the connection pools all ask here.

use http::Method;

use super::{Failure, NonIdempotent, RetryParams};
use outrigger_types::RetryDenied;

/// Why a request would be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// An attempt has failed. `attempts` counts those so far, including this one.
    Failed {
        /// How far it got.
        failure: Failure,
        /// From 1.
        attempts: u32,
    },
    /// A pooled connection has ended just as it was reused.
    StaleConnection(Failure),
    /// Its endpoint was in doubt and has failed it, or the machine of its endpoint has vanished.
    LostEndpoint,
    /// The first attempt is slow, and the route hedges.
    Slow,
    /// All attempts at one version of a canary, or at one instance of an authorizer, have failed, the last one like this.
    VersionFailed(Failure),
}

/// What the decision needs to know about a request.
#[derive(Clone, Copy, Debug)]
pub struct Resendable<'a> {
    /// Its method.
    pub method: &'a Method,
    /// Whether it has a valid `Idempotency-Key`.
    pub has_key: bool,
    /// Whether this sidecar has promised to run that key once.
    pub runs_once: bool,
    /// Whether head and body can still be sent from their beginning.
    pub is_whole: bool,
}

impl RetryParams {
    /// Number of unreachable endpoints that one request may skip in any case, without using retries: a refused connection costs the
    /// others nothing.
    pub const MAX_UNSENT: usize = 5;

    /// Whether `request` may be sent again. Budgets and the remaining time may still prevent it.
    ///
    /// One that is not idempotent (RFC 9110 §9.2.2) is repeated only if none of it was written, if the protocol says that it was
    /// not processed, or if these settings ask for it. A gRPC code in `retry_on` does, since every call is a POST.
    ///
    /// # Errors
    /// `None` if nothing is sent again for this cause, else the reason why this request is not.
    #[inline]
    pub fn may_resend(&self, cause: Cause, request: Resendable<'_>) -> Result<(), Option<RetryDenied>> {
        let may_run_twice = || {
            self.may_process_twice(request.method)
                || (self.retry_non_idempotent == NonIdempotent::WithKey && request.has_key)
        };
        // For repeats that the user has not asked for.
        let is_harmless = || self.attempts > 0 && request.method.is_idempotent() && !request.runs_once;
        let is_safe = match cause {
            Cause::Failed { failure, .. } if self.attempts == 0 || !self.retry_on.matches(failure) => {
                return Err(None);
            }
            Cause::Failed { failure: Failure::GrpcStatus(_), .. } => true,
            Cause::Failed { failure, .. } => failure.is_unprocessed() || may_run_twice(),
            Cause::StaleConnection(failure) => failure.is_unprocessed() || is_harmless(),
            Cause::LostEndpoint => is_harmless(),
            Cause::Slow if self.attempts == 0 || self.hedge.is_none() => return Err(None),
            Cause::Slow => may_run_twice(),
            Cause::VersionFailed(failure) => failure.is_unprocessed(),
        };
        if !is_safe {
            return Err(Some(RetryDenied::NotIdempotent));
        }
        if !request.is_whole {
            return Err(Some(RetryDenied::Body));
        }
        match cause {
            Cause::Failed { attempts, .. } if attempts > self.attempts => Err(Some(RetryDenied::Attempts)),
            _ => Ok(()),
        }
    }

    /// Whether a request with this method may be sent again although an endpoint may process the first attempt.
    pub fn may_process_twice(&self, method: &Method) -> bool {
        method.is_idempotent() || self.retry_non_idempotent == NonIdempotent::Always
    }
}
