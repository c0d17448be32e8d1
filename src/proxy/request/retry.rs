//! The retry loop of one request: choose an endpoint, send, evaluate the result, wait, retry. policy/retry decides
//! whether a retry is permitted; proxy/upstream/attempt.rs makes one attempt.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use http::{Method, StatusCode, header};

use super::{
    attempt_outcome::{self, asked_to_wait, flag_of, is, is_one_of, judged},
    record::{Choice, RequestRecord, decision_log},
    reply::GRPC_PUSHBACK,
};
use crate::{
    policy::{
        classify::Outcome,
        retry::{self, Failure, HedgeParams, MAX_ATTEMPTS, NonIdempotent, RetryParams},
    },
    proxy::{
        context::Downstream,
        message::{body::RequestBody, deadline::Deadline, error::ProxyError},
        upstream::{
            attempt::{self, UpstreamRequest, UpstreamResponse},
            pool::ConnectionOptions,
        },
    },
    rt::clock,
    snapshot::{Admission, Cluster, Endpoint, Retrying, SelectionId},
    telemetry::metrics::{HedgeOutcome, LimitKind},
    types::{Flag, Mono, RetryDenied as Denied, idempotency_key},
};

/// Result of an attempt, or of all of them.
pub(super) type Attempted = Result<Box<UpstreamResponse>, ProxyError>;

/// A request to one service.
pub(super) struct RetryLoop<'a> {
    pub(super) downstream: &'a Rc<Downstream>,
    pub(super) cluster: &'a Arc<Cluster>,
    /// Subset of its endpoints.
    pub(super) selection: SelectionId,
    /// Endpoint from the affinity cookie, for the first attempt.
    pub(super) preferred: Option<usize>,
    pub(super) policy: &'a RetryParams,
    /// Key for hashing load balancers.
    pub(super) key: Option<u64>,
    pub(super) grpc: bool,
    /// Whether the previous hop is retrying this request already: only one hop retries.
    pub(super) is_repetition: bool,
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
    /// Whether a pooled connection was already found closed by its endpoint.
    stale: bool,
    /// Counts the request among those that are retried; `None` before the first retry.
    retrying: Option<Retrying>,
}

impl AttemptHistory {
    fn endpoints(&self) -> &[usize] {
        &self.endpoints[..self.attempts]
    }
}

/// Maximum wait before a retry of a request without a timeout. If a longer one is needed, the client gets the current
/// response with its `Retry-After`.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// Latency that counts as long while there are too few measurements of a service.
const LONG_ANSWER: Duration = Duration::from_secs(1);
/// Number of unreachable endpoints that one request may skip without using retries: half of a service can fail at once,
/// and a refused connection costs the others nothing.
const MAX_UNSENT: usize = 5;
/// While there are untried endpoints, the connect timeout is divided by this,
const CONNECT_FRACTION: u32 = 5;
/// but it is at least long enough for the kernel to send a lost SYN again.
const MIN_CONNECT_TIMEOUT: Duration = Duration::from_millis(1050);

impl RetryLoop<'_> {
    /// Like [`Self::run`], but returns `None` if the request is denied while it waits for a response, because the
    /// authorization rules have changed.
    pub(super) async fn run_while_allowed(&self, going: &mut RequestInProgress<'_>) -> Option<Attempted> {
        let permit = going.record.permit.take();
        let answered = {
            let mut work = pin!(self.run(going));
            poll_fn(|cx| {
                if permit.as_ref().is_some_and(|permit| permit.is_forbidden(self.downstream)) {
                    return Poll::Ready(None);
                }
                work.as_mut().poll(cx).map(Some)
            })
            .await
        };
        going.record.permit = permit;
        answered
    }

    /// Sends the request to endpoints until one responds, or a retry is not permitted or not useful. Dropping the
    /// future cancels the current attempt.
    async fn run(&self, going: &mut RequestInProgress<'_>) -> Attempted {
        let mut past = AttemptHistory::default();
        let mut last = None;
        loop {
            // The request has timed out: nothing more is sent.
            let now = clock::now();
            if let Some(expired) = going.deadline.spent(now) {
                return Err(ProxyError::timeout(expired));
            }
            let Some(((index, admission), why)) = self.choose(&past, now) else {
                return Err(last.unwrap_or_else(|| self.nobody(now)));
            };
            let endpoint = &self.cluster.endpoints[index];
            decision_log::chosen(going.record, endpoint, why);
            going.outgoing.connection = self.connection_options(going.outgoing, &past);
            going.deadline.begin_try(self.policy.per_try_timeout);
            going.outgoing.trace = going.record.attempt(endpoint, now);
            let hedge = self.policy.hedge.filter(|_| past.attempts == 0 && can_hedge(going.outgoing));
            let (answering, result) = match hedge {
                None => (index, self.once((index, admission), going.outgoing, going.deadline, now).await),
                // Boxed, so that the future of every request does not include the size of two attempts.
                Some(hedge) => Box::pin(self.hedged(hedge, (index, admission), going, now)).await,
            };
            if let Ok(answer) = &result {
                going.record.answered_by(&self.cluster.endpoints[answering], answer);
            }
            going.deadline.end_try();
            decision_log::tried(going.record, &result);
            let failure = match &result {
                // The endpoint closed the pooled connection while the request was sent. One attempt on a new connection
                // does not count as a retry.
                Err(error)
                    if error.was_stale
                        && !past.stale
                        && (error.failure.is_unprocessed() || going.outgoing.is_repeatable()) =>
                {
                    past.stale = true;
                    going.record.retried(error.retry_reason());
                    last = result.err();
                    continue;
                }
                Err(error) => error.failure,
                Ok(answer) => match judged(answer, self.grpc) {
                    Some(failure) => failure,
                    None => return result,
                },
            };
            past.endpoints[past.attempts] = index;
            past.attempts += 1;
            past.last_unsent = failure.is_unsent();
            let wait = match self.again(failure, &result, going, &mut past) {
                Ok(wait) => wait,
                Err(denied) => {
                    if let Some(denied) = denied {
                        self.cluster.metrics.retry_denied(denied);
                        decision_log::given_up(going.record, self.cluster, denied);
                    }
                    return result;
                }
            };
            let reason = attempt_outcome::retry_reason(&result, failure);
            going.record.retried(reason);
            decision_log::again(going.record, reason, wait);
            past.retrying.get_or_insert_with(|| self.cluster.live.begin_retrying());
            going.outgoing.attempt = u32::try_from(past.attempts).unwrap_or(u32::MAX) + 1;
            // Drops the unwanted response together with its connection.
            last = result.err();
            if !wait.is_zero() {
                // `again` has checked that the wait fits into the remaining time.
                tokio::time::sleep(wait).await;
            }
        }
    }

    /// Chooses an endpoint, in this order: an available one that was not tried; an available one that was tried, if it
    /// was reachable; any endpoint, even an ejected or unhealthy one, since failing without an attempt would be worse.
    fn choose(&self, past: &AttemptHistory, now: Mono) -> Option<((usize, Admission), Choice)> {
        let tried = past.endpoints();
        if let Some(chosen) = self.choose_new(tried, now) {
            let is_preferred = tried.is_empty() && self.preferred == Some(chosen.0);
            return Some((chosen, if is_preferred { Choice::Affinity } else { Choice::Balanced }));
        }
        let again = if tried.is_empty() || past.last_unsent { None } else { self.choose_new(&[], now) };
        if let Some(chosen) = again {
            return Some((chosen, Choice::Again));
        }
        let any = self.choose_any(tried, now);
        let any = any.or_else(|| if tried.is_empty() { None } else { self.choose_any(&[], now) });
        any.map(|chosen| (chosen, Choice::LastResort))
    }

    fn choose_any(&self, tried: &[usize], now: Mono) -> Option<(usize, Admission)> {
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        self.cluster.admit_any(self.selection, tried, now, rng)
    }

    fn choose_new(&self, tried: &[usize], now: Mono) -> Option<(usize, Admission)> {
        if let Some(index) = self.preferred.filter(|_| tried.is_empty())
            && let Some(admission) = self.cluster.endpoints[index].admit(now)
        {
            return Some((index, admission));
        }
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        self.cluster.admit(self.selection, tried, self.key, now, rng)
    }

    /// Whether there are untried endpoints, after `more` further attempts.
    fn others_left(&self, past: &AttemptHistory, more: usize) -> bool {
        past.attempts + more < self.cluster.selection(self.selection).len()
    }

    /// Returns the requirements of the next attempt for its connection.
    fn connection_options(&self, outgoing: &UpstreamRequest, past: &AttemptHistory) -> ConnectionOptions {
        let any = ConnectionOptions::any(self.cluster, outgoing.connection.header_case);
        let max_idle = if past.stale {
            Duration::ZERO
        } else if outgoing.is_repeatable() {
            any.max_idle
        } else if outgoing.is_first {
            Duration::ZERO
        } else {
            ConnectionOptions::SAFE_IDLE
        };
        let limit = any.connect_timeout;
        let connect_timeout = if self.others_left(past, 1) {
            (limit / CONNECT_FRACTION).max(MIN_CONNECT_TIMEOUT).min(limit)
        } else {
            limit
        };
        ConnectionOptions { max_idle, connect_timeout, ..any }
    }

    /// Returns the error if no endpoint can be chosen.
    fn nobody(&self, now: Mono) -> ProxyError {
        let probe = self.cluster.earliest_probe(self.selection, now);
        probe.map_or_else(ProxyError::no_endpoint, |at| ProxyError::circuit_open(at.since(now)))
    }

    /// Makes one attempt and records its result for the endpoint.
    async fn once(
        &self,
        (index, mut admission): (usize, Admission),
        outgoing: &mut UpstreamRequest,
        deadline: &mut Deadline,
        began: Mono,
    ) -> Attempted {
        let endpoint = &self.cluster.endpoints[index];
        let pool = self.downstream.worker.pools.of(endpoint, self.cluster);
        let cancelled = Cancelled { endpoint, began };
        let answered = attempt::run(&pool, self.cluster, outgoing, deadline, began).await;
        std::mem::forget(cancelled);
        match answered {
            Ok(mut answer) => {
                let now = answer.head_came;
                if let Some(outcome) = self.outcome_of(&answer) {
                    if !outcome.is_failure() {
                        self.cluster.live.observe_latency(now.since(answer.began), now);
                    }
                    if self.grpc && attempt_outcome::tells_at_end(&answer) {
                        admission.answered(now);
                    } else {
                        admission.settle(outcome, asked_to_wait(&answer), now);
                    }
                }
                answer.admission = Some(admission);
                Ok(answer)
            }
            Err(error) => {
                let now = clock::now();
                let late = error.is_callers_deadline();
                let outlasted = || if late { self.outlasted(now.since(began)) } else { None };
                // A client that does not send its complete body is not the endpoint's fault; otherwise a few such
                // clients could open its circuit for everyone.
                if !deadline.waits_for_client()
                    && let Some(outcome) = error.outcome().or_else(outlasted)
                {
                    admission.settle(outcome, None, now);
                }
                Err(error)
            }
        }
    }

    /// Returns the result of an attempt that hit the caller's deadline. If the deadline was too short for any endpoint,
    /// it does not count. It only counts as a failure if nearly all responses take less time than this attempt waited.
    fn outlasted(&self, waited: Duration) -> Option<Outcome> {
        let usual = self.cluster.live.latency(99, clock::now()).unwrap_or(LONG_ANSWER);
        (waited > usual).then_some(Outcome::LocalOrigin)
    }

    /// Returns the result of an attempt for its endpoint. A sidecar that sheds load has not failed, and a deadline that
    /// it reports is the one that we sent.
    fn outcome_of(&self, answer: &UpstreamResponse) -> Option<Outcome> {
        let head = &answer.response;
        match flag_of(answer, self.grpc) {
            Some(flag) if is(flag, Flag::Deadline) => self.outlasted(answer.head_came.since(answer.began)),
            Some(flag) if is_one_of(flag, &[Flag::Overload, Flag::Draining, Flag::UpstreamOverflow]) => {
                Some(Outcome::Throttled)
            }
            _ => Some(Outcome::of_response(head.status(), head.headers())),
        }
    }

    /// Decides whether to retry, and after which wait.
    fn again(
        &self,
        failure: Failure,
        result: &Attempted,
        going: &RequestInProgress<'_>,
        past: &mut AttemptHistory,
    ) -> Result<Duration, Option<Denied>> {
        let outgoing = &*going.outgoing;
        // Evaluated now, because only after the attempt is it known how much of the body was read from the client.
        let whole = outgoing.body.as_ref().is_some_and(RequestBody::is_whole);
        if failure == Failure::Unprocessed && result.is_ok() && !self.others_left(past, 0) {
            // A retry would only add load to the single endpoint that just rejected the request.
            return Err(None);
        }
        // Where each key runs once, a request with one is as idempotent as a PUT.
        let has_key = || matches!(idempotency_key(&outgoing.head.headers), Ok(Some(_)));
        let is_once = self.policy.retry_non_idempotent == NonIdempotent::WithKey && has_key();
        let method = if is_once { &Method::PUT } else { &outgoing.method };
        let move_on = failure.is_unsent()
            && past.unsent < MAX_UNSENT
            && past.attempts + (self.policy.attempts as usize) < MAX_ATTEMPTS
            && self.others_left(past, 0);
        if move_on {
            self.policy.judge(failure, method, whole, 1)?;
            past.unsent += 1;
            return Ok(Duration::ZERO);
        }
        let attempts = u32::try_from(past.attempts - past.unsent).unwrap_or(u32::MAX);
        self.policy.judge(failure, method, whole, attempts)?;
        if self.is_repetition {
            return Err(Some(Denied::Attempts));
        }
        let now = clock::now();
        let wait = self.wait(failure, result, past)?;
        let needed = self.cluster.live.latency(50, now).unwrap_or_default();
        if going.deadline.remaining(now).unwrap_or(MAX_WAIT) <= wait + needed {
            return Err(Some(Denied::Deadline));
        }
        if past.retrying.is_none() && self.cluster.live.retries() >= self.cluster.params.limits.max_retries {
            self.cluster.metrics.limit_reached(LimitKind::Retries);
            return Err(Some(Denied::Overflow));
        }
        // Charged last, and before the wait.
        if self.cluster.live.budget().withdraw(self.cluster.params.retry_budget, now) {
            Ok(wait)
        } else {
            Err(Some(Denied::Budget))
        }
    }

    /// Returns the wait before the next attempt.
    fn wait(
        &self,
        failure: Failure,
        result: &Attempted,
        past: &AttemptHistory,
    ) -> Result<Duration, Option<Denied>> {
        let others_left = self.others_left(past, 0);
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        if let Ok(answer) = result {
            let headers = answer.response.headers();
            if let Some(asked) = headers.get(GRPC_PUSHBACK).filter(|_| self.grpc) {
                return retry::pushback(asked.as_bytes()).ok_or(None);
            }
            // The `Retry-After` of one endpoint does not apply to the others, unless it is about the caller's rate.
            let binds = answer.response.status() == StatusCode::TOO_MANY_REQUESTS || !others_left;
            let asked = headers.get(header::RETRY_AFTER).filter(|_| binds);
            if let Some(wait) = asked.and_then(|asked| retry::retry_after(asked.as_bytes(), rng)) {
                return Ok(wait);
            }
        }
        if failure.is_unprocessed() && others_left {
            // The request caused no load: it is sent to another endpoint immediately, like Finagle's requeues.
            return Ok(Duration::ZERO);
        }
        let retry = u32::try_from(past.attempts).unwrap_or(u32::MAX);
        Ok(self.policy.backoff.delay(retry, rng))
    }

    /// Hedging: makes the first attempt, and a second one at another endpoint if the first is slow. The first good
    /// response is used, or the result of the later one, and the other attempt is cancelled. Also returns the endpoint.
    async fn hedged(
        &self,
        hedge: HedgeParams,
        (index, admission): (usize, Admission),
        going: &mut RequestInProgress<'_>,
        began: Mono,
    ) -> (usize, Attempted) {
        let Cluster { live, metrics, params, endpoints, .. } = &**self.cluster;
        let (mut twin, mut twins_deadline) = (going.outgoing.twin(), going.deadline.twin());
        let slow = live.latency(hedge.percentile, began);
        let delay = slow.unwrap_or_default().max(hedge.min_delay);
        let mut first = pin!(self.once((index, admission), going.outgoing, going.deadline, began));
        if let Ok(result) = tokio::time::timeout(delay, first.as_mut()).await {
            return (index, result);
        }
        let free = live.retries() < params.limits.max_retries;
        let chosen = if free { self.choose_new(&[index], clock::now()) } else { None };
        let chosen = chosen.filter(|_| live.budget().withdraw(params.retry_budget, clock::now()));
        let Some((other, admission)) = chosen else {
            metrics.hedged(HedgeOutcome::Denied);
            return (index, first.await);
        };
        let _retrying = live.begin_retrying();
        let began = clock::now();
        twin.trace = going.record.attempt(&endpoints[other], began);
        let mut second = pin!(self.once((other, admission), &mut twin, &mut twins_deadline, began));
        let is_good =
            |result: &Attempted| matches!(result, Ok(answer) if judged(answer, self.grpc).is_none());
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
        metrics.hedged(if winner == other { HedgeOutcome::Won } else { HedgeOutcome::Lost });
        (winner, result)
    }
}

/// Whether the request can be sent twice at the same time: it has no body.
fn can_hedge(outgoing: &UpstreamRequest) -> bool {
    outgoing.keep && outgoing.upgrade.is_none() && matches!(outgoing.body, Some(RequestBody::Empty))
}

/// Records the latency of a cancelled attempt, whose client disconnected or for which another attempt was faster: the
/// endpoint took at least this long. Otherwise an endpoint that never responds would look fast.
struct Cancelled<'a> {
    endpoint: &'a Endpoint,
    began: Mono,
}

impl Drop for Cancelled<'_> {
    fn drop(&mut self) {
        let now = clock::now();
        self.endpoint.live.latency().abandoned(now.since(self.began), now);
    }
}
