//! The retry loop of one request: choose an endpoint, send, evaluate the result, wait, retry. policy/retry decides
//! whether a retry is permitted; proxy/upstream/attempt.rs makes one attempt.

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

use http::{Method, StatusCode, header};

use self::trial::Trial;
use super::{
    attempt_outcome::{self, classify, is_flag, is_one_of, retry_after, sidecar_flag},
    record::{Choice, RequestRecord, decision_log},
    reply::GRPC_PUSHBACK,
};
use crate::{
    context::Downstream,
    message::{
        body::RequestBody,
        deadline::Deadline,
        error::{Expired, ProxyError},
    },
    upstream::{
        attempt::{self, UpstreamRequest, UpstreamResponse},
        pool::ConnectionOptions,
    },
};
use outrigger_policy::{
    classify::Outcome,
    retry::{self, Failure, HedgeParams, MAX_ATTEMPTS, NonIdempotent, RetryParams},
    usual::RequestKind,
};
use outrigger_rt::{boxed, clock};
use outrigger_snapshot::{ActiveRetry, Admission, Cluster, Endpoint, SelectionId};
use outrigger_telemetry::metrics::{HedgeOutcome, LimitKind};
use outrigger_types::{Flag, Mono, RetryDenied, idempotency_key};

/// Result of an attempt, or of all of them.
pub(super) type AttemptResult = Result<Box<UpstreamResponse>, ProxyError>;

/// A request to one service.
pub(super) struct RetryLoop<'a> {
    pub(super) downstream: &'a Rc<Downstream>,
    pub(super) cluster: &'a Arc<Cluster>,
    /// Subset of its endpoints.
    pub(super) selection: SelectionId,
    /// Endpoint from the affinity cookie, for the first attempt.
    pub(super) preferred: Option<usize>,
    /// Set if that endpoint cannot serve the session any more.
    pub(super) has_lost_home: Cell<bool>,
    /// `None` for an upload.
    pub(super) kind: Option<RequestKind>,
    pub(super) policy: &'a RetryParams,
    /// Key for hashing load balancers.
    pub(super) key: Option<u64>,
    pub(super) grpc: bool,
    /// Whether the request has an idempotency key that this sidecar honours.
    pub(super) runs_once: bool,
    /// Whether the previous hop is retrying this request already: only one hop retries.
    pub(super) is_downstream_retry: bool,
}

/// A request in progress.
pub(super) struct RequestInProgress<'g> {
    pub(super) outgoing: &'g mut UpstreamRequest,
    pub(super) deadline: &'g mut Deadline,
    pub(super) record: &'g mut RequestRecord,
}

/// The attempts so far.
#[derive(Default)]
struct AttemptHistory {
    endpoints: [usize; MAX_ATTEMPTS],
    attempts: usize,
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
}

impl AttemptHistory {
    fn endpoints(&self) -> &[usize] {
        &self.endpoints[..self.attempts]
    }
}

/// Maximum wait before a retry of a request without a timeout. If a longer one is needed, the client gets the current
/// response with its `Retry-After`.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Latency that counts as long while there are too few measurements of a service.
const DEFAULT_SLOW_LATENCY: Duration = Duration::from_secs(1);
/// Number of unreachable endpoints that one request may skip without using retries: half of a service can fail at once,
/// and a refused connection costs the others nothing.
const MAX_UNSENT: usize = 5;
/// While there are untried endpoints, the connect timeout is divided by this,
const CONNECT_TIMEOUT_DIVISOR: u32 = 5;
/// but it is at least long enough for the kernel to send a lost SYN again.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(1050);

impl RetryLoop<'_> {
    /// Like [`Self::run`], but returns `None` if the request is denied while it waits for a response, because the
    /// authorization rules have changed.
    pub(super) async fn run_while_allowed(
        &self,
        in_progress: &mut RequestInProgress<'_>,
    ) -> Option<AttemptResult> {
        let permit = in_progress.record.permit.take();
        let result = {
            let mut work = pin!(self.run(in_progress));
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
    async fn run(&self, in_progress: &mut RequestInProgress<'_>) -> AttemptResult {
        let mut history = AttemptHistory::default();
        let mut last_error = None;
        loop {
            // The request has timed out: nothing more is sent.
            let now = clock::now();
            if let Some(expired) = in_progress.deadline.check_expired(now) {
                return Err(ProxyError::timeout(expired));
            }
            let Some(((index, admission), choice)) = self.choose(&history, in_progress.outgoing, now) else {
                return Err(last_error.unwrap_or_else(|| self.no_endpoint_error(now)));
            };
            let endpoint = &self.cluster.endpoints[index];
            decision_log::endpoint_chosen(in_progress.record, endpoint, choice);
            in_progress.outgoing.connection = self.connection_options(in_progress.outgoing, &history);
            in_progress.deadline.begin_attempt(self.policy.per_try_timeout);
            in_progress.outgoing.trace = in_progress.record.begin_attempt(self.cluster, endpoint, now);
            let could_not_serve = choice == Choice::Affinity && self.cannot_serve(endpoint, now);
            let (outgoing, deadline) = (&mut *in_progress.outgoing, &mut *in_progress.deadline);
            let hedge = self.policy.hedge.filter(|_| history.attempts == 0 && self.can_hedge(outgoing));
            let mut trial = match (history.attempts, hedge) {
                (0, None) => self.begin_trial(index, outgoing, deadline, now),
                _ => Trial::default(),
            };
            let (responder, result) = match hedge {
                None => {
                    (index, self.try_endpoint((index, admission), outgoing, deadline, &mut trial, now).await)
                }
                // Boxed, so that the future of every request does not include the size of two attempts.
                Some(hedge) => boxed(|| self.hedged(hedge, (index, admission), in_progress, now)).await,
            };
            if let Ok(upstream) = &result {
                in_progress.record.on_response(&self.cluster.endpoints[responder], upstream);
            }
            in_progress.record.end_attempt(&result, in_progress.deadline);
            in_progress.deadline.end_attempt();
            decision_log::attempt_ended(in_progress.record, &result);
            let failure = match &result {
                // The endpoint closed the pooled connection while the request was sent. One attempt on a new connection
                // does not count as a retry.
                Err(error)
                    if error.was_stale
                        && !history.stale
                        && (error.failure.is_unprocessed() || self.may_repeat(in_progress.outgoing)) =>
                {
                    history.stale = true;
                    in_progress.record.on_retry(error.retry_reason());
                    last_error = result.err();
                    continue;
                }
                Err(error) => error.failure,
                Ok(upstream) => match classify(upstream, self.grpc) {
                    Some(failure) => failure,
                    None => {
                        self.note_outdone(&history, responder);
                        return result;
                    }
                },
            };
            history.endpoints[history.attempts] = index;
            history.attempts += 1;
            history.last_unsent = failure.is_unsent();
            let next = self.plan_retry(failure, &result, &mut trial, in_progress, &mut history);
            if choice == Choice::Affinity {
                self.judge_home(failure, &result, (could_not_serve, trial.has_failed), &mut history);
            }
            let Some(delay) = next else { return result };
            // Drops the unwanted response together with its connection.
            last_error = result.err();
            if !delay.is_zero() {
                // `decide_retry` has checked that the wait fits into the remaining time.
                tokio::time::sleep(delay).await;
            }
        }
    }

    /// Returns the wait before the next attempt, and records the retry; `None` if the last attempt is final.
    fn plan_retry(
        &self,
        failure: Failure,
        result: &AttemptResult,
        trial: &mut Trial,
        in_progress: &mut RequestInProgress<'_>,
        history: &mut AttemptHistory,
    ) -> Option<Duration> {
        let index = *history.endpoints().last()?;
        let decision = if trial.has_failed {
            Ok(Duration::ZERO)
        } else {
            self.decide_retry(failure, result, in_progress, history)
        };
        let delay = match decision {
            Ok(delay) => delay,
            Err(_) if self.check_status(trial, index, outcome_of_result(result)) => Duration::ZERO,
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
        in_progress.outgoing.attempt = u32::try_from(history.attempts).unwrap_or(u32::MAX) + 1;
        Some(delay)
    }

    /// Decides what a failed attempt at its own endpoint means for a session. The session moves if the endpoint cannot
    /// be reached, or if it has served nobody for a while and fails this request too.
    fn judge_home(
        &self,
        failure: Failure,
        result: &AttemptResult,
        (could_not_serve, has_failed_trial): (bool, bool),
        history: &mut AttemptHistory,
    ) {
        let Some(home) = self.preferred.map(|index| &self.cluster.endpoints[index]) else { return };
        let is_its_failure = outcome_of_result(result).is_some_and(Outcome::is_failure);
        let is_down =
            could_not_serve && is_its_failure && self.cluster.has_better(self.selection, home, clock::now());
        let is_lost = has_failed_trial
            || is_down
            || (failure == Failure::NotConnected && (is_its_failure || result.is_ok()));
        self.has_lost_home.set(is_lost);
        history.stays_home = !is_lost && history.attempts == 1;
    }

    /// Tells the first endpoint of a request if `responder` has answered in its place.
    #[inline]
    fn note_outdone(&self, history: &AttemptHistory, responder: usize) {
        if let Some(first) = history.endpoints().first().filter(|first| **first != responder) {
            self.cluster.endpoints[*first].live.track_record().note_outdone(clock::now());
        }
    }

    fn cannot_serve(&self, endpoint: &Endpoint, now: Mono) -> bool {
        endpoint.live.track_record().cannot_serve(self.is_usual(), now)
    }

    /// Whether the service usually answers such a request promptly.
    fn is_usual(&self) -> bool {
        self.kind.is_some_and(|kind| self.cluster.live.is_usual(kind))
    }

    /// Chooses an endpoint, in this order: that of the session; an available one that was not tried; an available one that
    /// was tried, if it was reachable; any endpoint, even an ejected or unhealthy one, since failing without an attempt
    /// would be worse.
    fn choose(
        &self,
        history: &AttemptHistory,
        outgoing: &UpstreamRequest,
        now: Mono,
    ) -> Option<((usize, Admission), Choice)> {
        let tried = history.endpoints();
        let is_first_choice = tried.is_empty() || (history.stays_home && tried.len() == 1);
        if let Some(index) = self.preferred.filter(|_| is_first_choice) {
            let home = &self.cluster.endpoints[index];
            return Some((
                (index, home.admit(now).unwrap_or_else(|| home.force_admit(now))),
                Choice::Affinity,
            ));
        }
        if let Some(chosen) =
            self.choose_trusted(tried, outgoing, now).or_else(|| self.choose_available(tried, now))
        {
            return Some((chosen, Choice::Balanced));
        }
        let repeat =
            if tried.is_empty() || history.last_unsent { None } else { self.choose_available(&[], now) };
        if let Some(chosen) = repeat {
            return Some((chosen, Choice::Again));
        }
        let any = self.choose_any(tried, now);
        let any = any.or_else(|| if tried.is_empty() { None } else { self.choose_any(&[], now) });
        any.map(|chosen| (chosen, Choice::LastResort))
    }

    /// Passes over endpoints in doubt, unless this attempt can test them at no risk, or no other request can.
    #[inline]
    fn choose_trusted(
        &self,
        tried: &[usize],
        outgoing: &UpstreamRequest,
        now: Mono,
    ) -> Option<(usize, Admission)> {
        let live = &self.cluster.live;
        if tried.is_empty() && self.is_testable(outgoing) && self.is_usual() {
            live.note_testable_request(now);
            return None;
        }
        if self.cluster.endpoints.len() < 2 || self.key.is_some() || !live.has_testable_requests(now) {
            return None;
        }
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        let is_trusted = |one: &Endpoint| !one.live.track_record().is_in_doubt(now);
        self.cluster.admit_if(self.selection, tried, None, now, rng, is_trusted)
    }

    fn choose_any(&self, tried: &[usize], now: Mono) -> Option<(usize, Admission)> {
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        self.cluster.admit_any(self.selection, tried, now, rng)
    }

    fn choose_available(&self, tried: &[usize], now: Mono) -> Option<(usize, Admission)> {
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        self.cluster.admit(self.selection, tried, self.key, now, rng)
    }

    /// Whether there are untried endpoints, after `more` further attempts.
    fn has_untried(&self, history: &AttemptHistory, more: usize) -> bool {
        history.attempts + more < self.cluster.selection(self.selection).len()
    }

    /// Whether the request may be sent again after a keep-alive race, although the endpoint may have processed it.
    fn may_repeat(&self, outgoing: &UpstreamRequest) -> bool {
        outgoing.is_repeatable() && !self.runs_once
    }

    /// Returns the requirements of the next attempt for its connection.
    fn connection_options(&self, outgoing: &UpstreamRequest, history: &AttemptHistory) -> ConnectionOptions {
        let defaults = ConnectionOptions::any(self.cluster, outgoing.connection.http1);
        let max_idle = if history.stale {
            Duration::ZERO
        } else if self.may_repeat(outgoing) {
            defaults.max_idle
        } else if outgoing.is_first {
            Duration::ZERO
        } else {
            ConnectionOptions::SAFE_IDLE
        };
        let limit = defaults.connect_timeout;
        let connect_timeout = if self.has_untried(history, 1) {
            (limit / CONNECT_TIMEOUT_DIVISOR).max(MIN_CONNECT_TIMEOUT).min(limit)
        } else {
            limit
        };
        ConnectionOptions { max_idle, connect_timeout, ..defaults }
    }

    /// Returns the error if no endpoint can be chosen.
    fn no_endpoint_error(&self, now: Mono) -> ProxyError {
        let probe = self.cluster.earliest_probe(self.selection, now);
        probe.map_or_else(ProxyError::no_endpoint, |at| ProxyError::circuit_open(at.since(now)))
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
        let pool = self.downstream.worker.pools.for_endpoint(&self.cluster.endpoints[index], self.cluster);
        admission.send(self.kind);
        let result = {
            let mut work = pin!(attempt::run(&pool, self.cluster, outgoing, deadline, started));
            poll_fn(|cx| match work.as_mut().poll(cx) {
                Poll::Pending if self.gives_up(trial, (&pool, &admission), started, cx) => {
                    Poll::Ready(Err(ProxyError::timeout(Expired::Try)))
                }
                polled => polled,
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
        let now = upstream.head_received_at;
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

    /// Decides whether to retry, and after which wait.
    fn decide_retry(
        &self,
        failure: Failure,
        result: &AttemptResult,
        in_progress: &RequestInProgress<'_>,
        history: &mut AttemptHistory,
    ) -> Result<Duration, Option<RetryDenied>> {
        let outgoing = &*in_progress.outgoing;
        // Evaluated now, because only after the attempt is it known how much of the body was read from the client.
        let is_replayable = outgoing.body.as_ref().is_some_and(RequestBody::is_replayable);
        if failure == Failure::Unprocessed && result.is_ok() && !self.has_untried(history, 0) {
            // A retry would only add load to the single endpoint that just rejected the request.
            return Err(None);
        }
        let method = self.effective_method(outgoing);
        let skips_endpoint = failure.is_unsent()
            && history.unsent < MAX_UNSENT
            && history.attempts + (self.policy.attempts as usize) < MAX_ATTEMPTS
            && self.has_untried(history, 0);
        if skips_endpoint {
            self.policy.should_retry(failure, method, is_replayable, 1)?;
            history.unsent += 1;
            return Ok(Duration::ZERO);
        }
        let attempts = u32::try_from(history.attempts - history.unsent).unwrap_or(u32::MAX);
        self.policy.should_retry(failure, method, is_replayable, attempts)?;
        if self.is_downstream_retry {
            return Err(Some(RetryDenied::Attempts));
        }
        let now = clock::now();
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
        let retry = u32::try_from(history.attempts).unwrap_or(u32::MAX);
        Ok(self.policy.backoff.delay(retry, rng))
    }

    /// Hedging: makes the first attempt, and a second one at another endpoint if the first is slow. The first good
    /// response is used, or the result of the later one, and the other attempt is cancelled. Also returns the endpoint.
    async fn hedged(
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
        metrics.record_hedge(if winner == other { HedgeOutcome::Won } else { HedgeOutcome::Lost });
        (winner, result)
    }

    /// Whether the request can be sent twice at the same time: it has no body and no session, and may be processed twice.
    fn can_hedge(&self, outgoing: &UpstreamRequest) -> bool {
        outgoing.may_retry
            && self.preferred.is_none()
            && outgoing.upgrade.is_none()
            && matches!(outgoing.body, Some(RequestBody::Empty))
            && self.policy.may_process_twice(self.effective_method(outgoing))
    }

    /// Returns the method by which retries are decided. Where each key runs once, a request with an idempotency key is
    /// as idempotent as a PUT.
    fn effective_method<'r>(&self, outgoing: &'r UpstreamRequest) -> &'r Method {
        let has_key = || matches!(idempotency_key(&outgoing.head.headers), Ok(Some(_)));
        let is_deduplicated = self.policy.retry_non_idempotent == NonIdempotent::WithKey && has_key();
        if is_deduplicated { &Method::PUT } else { &outgoing.method }
    }
}

/// Returns what the result of an attempt says about its endpoint so far.
fn outcome_of_result(result: &AttemptResult) -> Option<Outcome> {
    result.as_ref().map_or_else(ProxyError::outcome, |upstream| upstream.outcome)
}
