//! Whether a failed attempt is followed by another one, and after which wait.

use std::time::Duration;

use http::{StatusCode, header};

use super::{AttemptHistory, AttemptResult, RequestInProgress, RetryLoop, outcome_of_result, trial::Trial};
use crate::request::{
    record::{attempt_outcome, decision_log},
    respond::reply::GRPC_PUSHBACK,
};
use outrigger_policy::retry::{self, Cause, Failure, MAX_CONNECT_TIMEOUTS};
use outrigger_rt::clock;
use outrigger_telemetry::metrics::LimitKind;
use outrigger_types::RetryDenied;

/// Maximum wait before a retry of a request without a timeout. If a longer one is needed, the client gets the current
/// response with its `Retry-After`.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

impl RetryLoop<'_> {
    /// Returns the wait before the next attempt, and records the retry; `None` if the last attempt is final.
    pub(super) fn plan_retry(
        &self,
        failure: Failure,
        result: &AttemptResult,
        trial: &mut Trial,
        in_progress: &mut RequestInProgress<'_>,
        history: &mut AttemptHistory,
    ) -> Option<Duration> {
        let index = *history.endpoints().last()?;
        let may_leave = self.may_resend(Cause::LostEndpoint, in_progress.outgoing);
        let decision = if trial.has_failed {
            may_leave.map(|()| Duration::ZERO)
        } else {
            self.decide_retry(failure, result, in_progress, history)
        };
        let delay = match decision {
            Ok(delay) => delay,
            Err(_) if may_leave.is_ok() && self.check_status(trial, index, outcome_of_result(result)) => {
                Duration::ZERO
            }
            Err(denied) => {
                let denied = denied?;
                self.cluster.metrics.record_retry_denied(denied);
                decision_log::retry_denied(in_progress.record, self.cluster, denied);
                return None;
            }
        };
        let reason = attempt_outcome::retry_reason(result, failure);
        in_progress.record.on_retry(reason);
        decision_log::retrying(in_progress.record, reason, delay);
        history.retrying.get_or_insert_with(|| self.cluster.live.begin_retry());
        in_progress.outgoing.attempt = in_progress.outgoing.attempt.saturating_add(1);
        Some(delay)
    }

    /// Decides whether to retry, and after which wait.
    fn decide_retry(
        &self,
        failure: Failure,
        result: &AttemptResult,
        in_progress: &RequestInProgress<'_>,
        history: &mut AttemptHistory,
    ) -> Result<Duration, Option<RetryDenied>> {
        let outgoing = &*in_progress.outgoing;
        if failure == Failure::Unprocessed && result.is_ok() && !self.has_untried(history, 0) {
            // A retry would only add load to the single endpoint that just rejected the request.
            return Err(None);
        }
        let now = clock::now();
        let may_search_on = || {
            now.since(in_progress.record.started) < self.cluster.params.connect_timeout * MAX_CONNECT_TIMEOUTS
                && self.cluster.has_hope(self.selection, history.endpoints(), now)
        };
        let skips_endpoint = failure.is_unsent()
            && self.has_untried(history, 0)
            && (history.unsent < retry::RetryParams::MAX_UNSENT || may_search_on());
        if skips_endpoint {
            self.may_resend(Cause::Failed { failure, attempts: 1 }, outgoing)?;
            history.unsent += 1;
            return Ok(Duration::ZERO);
        }
        let attempts = u32::try_from(history.attempts() - history.unsent).unwrap_or(u32::MAX);
        self.may_resend(Cause::Failed { failure, attempts }, outgoing)?;
        if self.is_downstream_retry {
            return Err(Some(RetryDenied::Attempts));
        }
        let delay = self.retry_delay(failure, result, history)?;
        let median_latency = self.cluster.live.latency(50, now).unwrap_or_default();
        if in_progress.deadline.remaining(now).unwrap_or(MAX_RETRY_DELAY) <= delay + median_latency {
            return Err(Some(RetryDenied::Deadline));
        }
        if history.retrying.is_none() && self.cluster.live.retries() >= self.cluster.params.limits.max_retries
        {
            self.cluster.metrics.record_rejection(LimitKind::Retries);
            return Err(Some(RetryDenied::Overflow));
        }
        // Charged last, and before the wait.
        if self.cluster.live.budget().withdraw(self.cluster.params.retry_budget, now) {
            Ok(delay)
        } else {
            Err(Some(RetryDenied::Budget))
        }
    }

    /// Returns the wait before the next attempt.
    fn retry_delay(
        &self,
        failure: Failure,
        result: &AttemptResult,
        history: &AttemptHistory,
    ) -> Result<Duration, Option<RetryDenied>> {
        let has_untried = self.has_untried(history, 0);
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        if let Ok(upstream) = result {
            let headers = upstream.response.headers();
            if let Some(value) = headers.get(GRPC_PUSHBACK).filter(|_| self.grpc) {
                return retry::pushback(value.as_bytes()).ok_or(None);
            }
            // The `Retry-After` of one endpoint does not apply to the others, unless it is about the caller's rate.
            let is_binding = upstream.response.status() == StatusCode::TOO_MANY_REQUESTS || !has_untried;
            let value = headers.get(header::RETRY_AFTER).filter(|_| is_binding);
            if let Some(delay) = value.and_then(|value| retry::retry_after(value.as_bytes(), rng)) {
                return Ok(delay);
            }
        }
        if failure.is_unprocessed() && has_untried {
            // The request caused no load: it is sent to another endpoint immediately, like Finagle's requeues.
            return Ok(Duration::ZERO);
        }
        let retry = u32::try_from(history.attempts()).unwrap_or(u32::MAX);
        Ok(self.policy.backoff.delay(retry, rng))
    }
}
