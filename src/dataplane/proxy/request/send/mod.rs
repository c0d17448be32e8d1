//! The retry loop of one request: choose an endpoint, send, evaluate the result, wait, retry. policy/retry decides
//! whether a retry is permitted; proxy/upstream/attempt.rs makes one attempt.

mod choice;
mod decision;
mod hedge;
mod held_body;
mod place;
mod trial;

use std::{
    cell::Cell,
    future::{Future, poll_fn},
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use http::StatusCode;

use self::{
    place::{Detour, Placement},
    trial::Trial,
};
use crate::{
    context::Downstream,
    message::{
        deadline::Deadline,
        error::{Expired, ProxyError},
    },
    request::record::{
        Choice, RequestRecord,
        attempt_outcome::{self, classify, is_flag, is_one_of, retry_after, sidecar_flag},
        decision_log,
    },
    upstream::{
        attempt::{self, UpstreamRequest, UpstreamResponse},
        health,
        pool::ConnectionOptions,
    },
};
use outrigger_policy::{
    classify::Outcome,
    queue::Declined,
    retry::{Cause, Failure, Resendable, RetryParams},
    usual::RequestKind,
};
use outrigger_rt::{boxed, clock};
use outrigger_snapshot::{ActiveRetry, Admission, Cluster, Endpoint, SelectionId};
use outrigger_types::{Flag, Mono, RetryDenied};

/// Result of an attempt, or of all of them.
pub(crate) type AttemptResult = Result<Box<UpstreamResponse>, ProxyError>;

/// A request to one service.
pub(crate) struct RetryLoop<'a> {
    pub(crate) downstream: &'a Rc<Downstream>,
    pub(crate) cluster: &'a Arc<Cluster>,
    /// Subset of its endpoints.
    pub(crate) selection: SelectionId,
    /// Endpoint from the affinity cookie, for the first attempt.
    pub(crate) preferred: Option<usize>,
    /// Set if that endpoint cannot serve the session any more.
    pub(crate) has_lost_home: Cell<bool>,
    /// `None` for an upload.
    pub(crate) kind: Option<RequestKind>,
    /// How long the service usually takes for it.
    pub(crate) job: Option<Duration>,
    pub(crate) policy: &'a RetryParams,
    /// Key for hashing load balancers.
    pub(crate) key: Option<u64>,
    pub(crate) grpc: bool,
    /// Whether the request has an idempotency key.
    pub(crate) has_key: bool,
    /// Whether this sidecar honours that key.
    pub(crate) runs_once: bool,
    /// Whether the previous hop is retrying this request already: only one hop retries.
    pub(crate) is_downstream_retry: bool,
    /// Whether another version or destination is tried before the request waits for a first instance.
    pub(crate) has_fallback: bool,
}

/// A request in progress.
pub(crate) struct RequestInProgress<'g> {
    pub(crate) outgoing: &'g mut UpstreamRequest,
    pub(crate) deadline: &'g mut Deadline,
    pub(crate) record: &'g mut RequestRecord,
}

impl RequestInProgress<'_> {
    fn count_stale(&mut self, error: &ProxyError) {
        self.record.on_retry(error.retry_reason());
        if !error.failure.is_unprocessed() {
            self.outgoing.attempt = self.outgoing.attempt.saturating_add(1);
        }
    }
}

/// The attempts so far.
#[derive(Default)]
struct AttemptHistory {
    endpoints: Vec<usize>,
    /// Attempts that never reached their endpoint and were followed by one elsewhere. They do not count as retries.
    unsent: usize,
    /// Whether the last attempt never reached its endpoint.
    last_unsent: bool,
    /// Whether the next attempt goes to the endpoint of the session again.
    stays_home: bool,
    /// Whether a pooled connection was already found closed by its endpoint.
    stale: bool,
    /// Counts the request among those that are retried; `None` before the first retry.
    retrying: Option<ActiveRetry>,
    /// `None` until the request has asked for the load of instances, or has waited for a slot.
    placement: Option<Box<Placement>>,
}

impl AttemptHistory {
    fn endpoints(&self) -> &[usize] {
        &self.endpoints
    }

    fn attempts(&self) -> usize {
        self.endpoints.len()
    }
}

/// An attempt that has ended.
struct Ended {
    /// Its endpoint, and the one that has responded, which may be that of a hedge.
    index: usize,
    responder: usize,
    choice: Choice,
    /// Whether the endpoint of the session had served nobody for a while.
    could_not_serve: bool,
}

/// What follows an attempt.
enum Step {
    Return(AttemptResult),
    /// Another attempt after this time. The error is the result if no endpoint is left.
    Retry(Option<ProxyError>, Duration),
    Detour(Detour),
}

/// Latency that counts as long while there are too few measurements of a service.
const DEFAULT_SLOW_LATENCY: Duration = Duration::from_secs(1);

impl RetryLoop<'_> {
    /// Like [`Self::run`], but returns `None` if the request is denied while it waits for a response, because the
    /// authorization rules have changed.
    pub(crate) async fn run_while_allowed(
        &self,
        in_progress: &mut RequestInProgress<'_>,
    ) -> Option<AttemptResult> {
        let permit = in_progress.record.permit.take();
        let result = {
            let mut history = AttemptHistory::default();
            let mut work = pin!(self.run(in_progress, &mut history));
            poll_fn(|cx| {
                if permit.as_ref().is_some_and(|permit| permit.is_forbidden(self.downstream)) {
                    return Poll::Ready(None);
                }
                work.as_mut().poll(cx).map(Some)
            })
            .await
        };
        in_progress.record.permit = permit;
        result
    }

    /// Sends the request to endpoints until one responds, or a retry is not permitted or not useful. Dropping the
    /// future cancels the current attempt.
    async fn run(
        &self,
        in_progress: &mut RequestInProgress<'_>,
        history: &mut AttemptHistory,
    ) -> AttemptResult {
        let (mut last_error, mut detour) = (None, None);
        loop {
            if let Some(detour) = detour.take()
                && let Some(result) = boxed(|| self.take_detour(detour, in_progress, history)).await
            {
                return result;
            }
            // The request has timed out: nothing more is sent.
            let (now, started) = (clock::now(), in_progress.record.started);
            if let Some(expired) = in_progress.deadline.check_expired(now) {
                return Err(ProxyError::timeout(expired));
            }
            if self.lacks_instance(started, now) {
                detour = Some(Detour::NoInstance);
                continue;
            }
            let Some(((index, admission), choice)) = self.choose(history, in_progress.outgoing, now) else {
                if self.cluster.awaits_checks()
                    && boxed(|| health::until_checked(self.cluster, self.selection)).await
                {
                    continue;
                }
                return Err(last_error.unwrap_or_else(|| self.no_endpoint_error(now)));
            };
            let endpoint = &self.cluster.endpoints[index];
            let could_not_serve = choice == Choice::Affinity && self.cannot_serve(endpoint, now);
            let hedge =
                self.policy.hedge.filter(|_| history.attempts() == 0 && self.can_hedge(in_progress.outgoing));
            let mut trial = match (history.attempts(), hedge) {
                (0, None) => {
                    self.begin_trial((index, choice), in_progress.outgoing, in_progress.deadline, now)
                }
                _ => Trial::default(),
            };
            in_progress.outgoing.condition = self.condition((endpoint, choice), &trial, history, now);
            if self.asks_first(in_progress.outgoing, now) {
                admission.forget(now);
                detour = Some(Detour::Ask(index));
                continue;
            }
            self.begin_attempt((endpoint, choice), in_progress, history, now);
            let (outgoing, deadline) = (&mut *in_progress.outgoing, &mut *in_progress.deadline);
            let (responder, result) = match hedge {
                None => {
                    (index, self.try_endpoint((index, admission), outgoing, deadline, &mut trial, now).await)
                }
                // Boxed, so that the future of every request does not include the size of two attempts.
                Some(hedge) => boxed(|| self.hedged(hedge, (index, admission), in_progress, now)).await,
            };
            history.placement.iter_mut().for_each(|placement| placement.end_attempt());
            let attempt = Ended { index, responder, choice, could_not_serve };
            match self.judge(attempt, result, &mut trial, in_progress, history) {
                Step::Return(result) => return result,
                Step::Detour(next) => detour = Some(next),
                Step::Retry(error, delay) => {
                    last_error = error;
                    if !delay.is_zero() {
                        // `decide_retry` has checked that the wait fits into the remaining time.
                        tokio::time::sleep(delay).await;
                    }
                }
            }
        }
    }

    #[inline]
    fn begin_attempt(
        &self,
        (endpoint, choice): (&Arc<Endpoint>, Choice),
        in_progress: &mut RequestInProgress<'_>,
        history: &AttemptHistory,
        now: Mono,
    ) {
        decision_log::endpoint_chosen(in_progress.record, endpoint, choice);
        in_progress.outgoing.connection = self.connection_options(in_progress.outgoing, history);
        in_progress.deadline.begin_attempt(self.policy.per_try_timeout);
        in_progress.outgoing.trace = in_progress.record.begin_attempt(self.cluster, endpoint, now);
    }

    /// Records the result of an attempt, and decides what follows. An unwanted response is dropped with its connection.
    #[inline]
    fn judge(
        &self,
        Ended { index, responder, choice, could_not_serve }: Ended,
        result: AttemptResult,
        trial: &mut Trial,
        in_progress: &mut RequestInProgress<'_>,
        history: &mut AttemptHistory,
    ) -> Step {
        let result = match result {
            Ok(upstream) => match self.declined(&upstream, in_progress.outgoing) {
                Some(declined) => {
                    in_progress.deadline.end_attempt();
                    return Step::Detour(Detour::Declined(responder, declined, upstream));
                }
                None => {
                    in_progress.record.on_response(&self.cluster.endpoints[responder], &upstream);
                    Ok(upstream)
                }
            },
            error => error,
        };
        in_progress.record.end_attempt(&result, in_progress.deadline);
        in_progress.deadline.end_attempt();
        decision_log::attempt_ended(in_progress.record, &result);
        let failure = match &result {
            // The endpoint closed the pooled connection while the request was sent. One attempt on a new connection
            // does not count as a retry.
            Err(error)
                if error.was_stale
                    && !history.stale
                    && self
                        .may_resend(Cause::StaleConnection(error.failure), in_progress.outgoing)
                        .is_ok() =>
            {
                history.stale = true;
                in_progress.count_stale(error);
                return Step::Retry(result.err(), Duration::ZERO);
            }
            Err(error) => error.failure,
            Ok(upstream) => match classify(upstream, self.grpc) {
                Some(failure) => failure,
                None => {
                    self.note_outdone(history, responder);
                    return Step::Return(result);
                }
            },
        };
        history.endpoints.push(index);
        history.last_unsent = failure.is_unsent();
        if failure.is_unprocessed() {
            self.cluster.endpoints[index].live.track_record().note_refused();
        }
        let next = self.plan_retry(failure, &result, trial, in_progress, history);
        if choice == Choice::Affinity {
            self.judge_home(failure, &result, (could_not_serve, trial.has_failed), history);
        }
        match next {
            Some(delay) => Step::Retry(result.err(), delay),
            None if self.may_await_instance(failure, in_progress) => Step::Detour(Detour::NoInstance),
            None => Step::Return(result),
        }
    }

    /// See [`RetryParams::may_resend`].
    #[inline]
    pub(crate) fn may_resend(
        &self,
        cause: Cause,
        outgoing: &UpstreamRequest,
    ) -> Result<(), Option<RetryDenied>> {
        let request = Resendable {
            method: &outgoing.head.method,
            has_key: self.has_key,
            runs_once: self.runs_once,
            is_whole: outgoing.body.is_replayable(),
        };
        self.policy.may_resend(cause, request)
    }

    /// Returns the requirements of the next attempt for its connection.
    fn connection_options(&self, outgoing: &UpstreamRequest, history: &AttemptHistory) -> ConnectionOptions {
        let defaults = ConnectionOptions::any(self.cluster, outgoing.connection.http1);
        let max_idle = if history.stale {
            Duration::ZERO
        } else if self.may_resend(Cause::StaleConnection(Failure::NoResponseByte), outgoing).is_ok() {
            defaults.max_idle
        } else if outgoing.is_first {
            Duration::ZERO
        } else {
            ConnectionOptions::SAFE_IDLE
        };
        let limit = defaults.connect_timeout;
        let connect_timeout =
            if self.has_untried(history, 1) { ConnectionOptions::shortened(limit) } else { limit };
        // An application that stops gracefully ends its last job, which frees the slot, and closes its listener a moment later.
        let awaits_accept = outgoing.slot.as_ref().is_some_and(|slot| slot.has_waited());
        ConnectionOptions { max_idle, connect_timeout, awaits_accept, ..defaults }
    }

    /// Makes one attempt and tells its endpoint how far it got. The body of the response settles a success.
    async fn try_endpoint(
        &self,
        (index, mut admission): (usize, Admission),
        outgoing: &mut UpstreamRequest,
        deadline: &mut Deadline,
        trial: &mut Trial,
        started: Mono,
    ) -> AttemptResult {
        let endpoint = &self.cluster.endpoints[index];
        let pool = self.downstream.worker.pools.for_endpoint(endpoint, self.cluster);
        admission.send(self.kind);
        let mut held = self.hold_body(outgoing, &pool, started);
        let result = {
            let mut work = pin!(attempt::run(&pool, self.cluster, outgoing, deadline, started));
            poll_fn(|cx| match work.as_mut().poll(cx) {
                Poll::Pending if self.gives_up(trial, (&pool, &admission), started, cx) => {
                    Poll::Ready(Err(ProxyError::timeout(Expired::Try)))
                }
                Poll::Pending => {
                    held.iter_mut().for_each(|held| held.poll(self, endpoint, cx));
                    Poll::Pending
                }
                polled @ Poll::Ready(_) => polled,
            })
            .await
        };
        let mut upstream = match result {
            Ok(upstream) => upstream,
            Err(error) => {
                self.record_error(admission, &error, deadline, started);
                return Err(error);
            }
        };
        attempt_outcome::screen_flag(&mut upstream, self.downstream.side, self.grpc);
        let now = upstream.head_received_at;
        if let Some(declined) = self.declined(&upstream, outgoing) {
            if declined == Declined::Unfit {
                // The cause may be a 500, which by default concerns the load balancer and no circuit breaker.
                admission.on_head(StatusCode::SERVICE_UNAVAILABLE, Outcome::ServerError, None, now);
            } else {
                admission.forget(now);
            }
            return Ok(upstream);
        }
        upstream.outcome = self.outcome_of(&upstream);
        match upstream.outcome {
            // The endpoint's sidecar reports that our deadline has expired. Without an outcome, the attempt is given up.
            None => return Ok(upstream),
            Some(Outcome::LocalOrigin) => admission.on_timeout(now),
            Some(outcome) => {
                if !outcome.is_failure() {
                    self.cluster.live.observe_latency(now.since(upstream.started), now);
                }
                admission.on_head(upstream.response.status(), outcome, retry_after(&upstream), now);
            }
        }
        if upstream.outcome == Some(Outcome::Success) && Self::holds(trial, &upstream, &admission) {
            boxed(|| self.hold(trial, upstream.response.body_mut(), &mut admission)).await;
            if trial.has_failed {
                return Err(ProxyError::broken_response("the response did not end".into()));
            }
        }
        upstream.admission = Some(admission);
        Ok(upstream)
    }

    fn record_error(&self, mut admission: Admission, error: &ProxyError, deadline: &Deadline, started: Mono) {
        let now = clock::now();
        if deadline.waits_for_client() {
            // A client that does not send its complete body is not the endpoint's fault; otherwise a few such clients
            // could open its circuit for everyone.
            admission.withdraw(now);
        } else if !error.is_caller_deadline() {
            attempt_outcome::record_error(admission, error, now);
        } else if self.deadline_outcome(now.since(started)).is_some() {
            admission.on_timeout(now);
        }
    }

    /// Returns the result of an attempt that hit the caller's deadline. If the deadline was too short for any endpoint,
    /// it does not count. It only counts as a failure if nearly all responses take less time than this attempt waited.
    fn deadline_outcome(&self, waited: Duration) -> Option<Outcome> {
        let p99 = self.cluster.live.latency(99, clock::now()).unwrap_or(DEFAULT_SLOW_LATENCY);
        (waited > p99).then_some(Outcome::LocalOrigin)
    }

    /// Returns the result of an attempt for its endpoint. A sidecar that sheds load has not failed, and a deadline that
    /// it reports is the one that we sent.
    fn outcome_of(&self, upstream: &UpstreamResponse) -> Option<Outcome> {
        let head = &upstream.response;
        match sidecar_flag(upstream, self.grpc) {
            Some(flag) if is_flag(flag, Flag::Deadline) => {
                self.deadline_outcome(upstream.head_received_at.since(upstream.started))
            }
            Some(flag) if is_one_of(flag, &[Flag::Overload, Flag::Draining, Flag::UpstreamOverflow]) => {
                Some(Outcome::Throttled)
            }
            _ => Some(Outcome::of_response(head.status(), head.headers())),
        }
    }
}

/// Returns what the result of an attempt says about its endpoint so far.
fn outcome_of_result(result: &AttemptResult) -> Option<Outcome> {
    result.as_ref().map_or_else(ProxyError::outcome, |upstream| upstream.outcome)
}
