//! Hedging: a second attempt of a request while its first one is slow.

use std::pin::pin;

use super::{AttemptResult, RequestInProgress, RetryLoop, trial::Trial};
use crate::{
    message::body::RequestBody, request::record::attempt_outcome::classify,
    upstream::attempt::UpstreamRequest,
};
use outrigger_policy::retry::{Cause, HedgeParams};
use outrigger_rt::clock;
use outrigger_snapshot::{Admission, Cluster};
use outrigger_telemetry::metrics::HedgeOutcome;
use outrigger_types::Mono;

impl RetryLoop<'_> {
    /// Makes the first attempt, and a second one at another endpoint if the first is slow. The first good
    /// response is used, or the result of the later one, and the other attempt is cancelled. Also returns the endpoint.
    pub(super) async fn hedged(
        &self,
        hedge: HedgeParams,
        (index, admission): (usize, Admission),
        in_progress: &mut RequestInProgress<'_>,
        started: Mono,
    ) -> (usize, AttemptResult) {
        let Cluster { live, metrics, params, endpoints, .. } = &**self.cluster;
        let (mut hedge_request, mut hedge_deadline) =
            (in_progress.outgoing.fork(), in_progress.deadline.fork());
        let threshold = live.latency(hedge.percentile, started);
        let delay = threshold.unwrap_or_default().max(hedge.min_delay);
        let (first_trial, second_trial) = (&mut Trial::default(), &mut Trial::default());
        let (outgoing, deadline) = (&mut *in_progress.outgoing, &mut *in_progress.deadline);
        let mut first = pin!(self.try_endpoint((index, admission), outgoing, deadline, first_trial, started));
        if let Ok(result) = tokio::time::timeout(delay, first.as_mut()).await {
            return (index, result);
        }
        let has_capacity = live.retries() < params.limits.max_retries;
        let chosen = if has_capacity { self.choose_available(&[index], clock::now()) } else { None };
        let chosen = chosen.filter(|_| live.budget().withdraw(params.retry_budget, clock::now()));
        let Some((other, admission)) = chosen else {
            metrics.record_hedge(HedgeOutcome::Denied);
            return (index, first.await);
        };
        let _retrying = live.begin_retry();
        let started = clock::now();
        hedge_request.trace = in_progress.record.begin_attempt(self.cluster, &endpoints[other], started);
        let mut second = pin!(self.try_endpoint(
            (other, admission),
            &mut hedge_request,
            &mut hedge_deadline,
            second_trial,
            started
        ));
        let is_good = |result: &AttemptResult| matches!(result, Ok(upstream) if classify(upstream, self.grpc).is_none());
        let (winner, result) = tokio::select! {
            biased;
            result = first.as_mut() => if is_good(&result) {
                (index, result)
            } else {
                // Closes the connection of the unwanted response.
                drop(result);
                (other, second.await)
            },
            result = second.as_mut() => if is_good(&result) {
                (other, result)
            } else {
                drop(result);
                (index, first.await)
            },
        };
        if winner == other {
            endpoints[index].live.waits().note_overdue(clock::now());
        }
        metrics.record_hedge(if winner == other { HedgeOutcome::Won } else { HedgeOutcome::Lost });
        (winner, result)
    }

    /// Whether the request can be sent twice at the same time: it has no body and no session, and may be processed twice.
    pub(super) fn can_hedge(&self, outgoing: &UpstreamRequest) -> bool {
        self.preferred.is_none()
            && outgoing.upgrade.is_none()
            && matches!(outgoing.body, RequestBody::Empty)
            && self.may_resend(Cause::Slow, outgoing).is_ok()
    }
}
