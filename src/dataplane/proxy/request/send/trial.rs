//! Keeps clients from paying for an endpoint that has failed lately. Only a request can show whether it works again, so a
//! request that is safe to repeat goes there as a trial: if it fails, another endpoint answers it (ADR 0037).

use std::{
    collections::VecDeque,
    future::{Future, poll_fn},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::Body as _;
use tokio::time::Sleep;

use super::RetryLoop;
use crate::{
    message::{body::RequestBody, deadline::Deadline, incoming::Incoming},
    request::record::Choice,
    upstream::{
        attempt::{UpstreamRequest, UpstreamResponse},
        pool::EndpointPool,
    },
};
use outrigger_policy::{
    classify::Outcome,
    ewma::{Caution, SESSION_PAUSE},
    retry::{Cause, Failure},
    usual::PROMPT,
};
use outrigger_rt::clock;
use outrigger_snapshot::{Admission, Endpoint};
use outrigger_types::Mono;

/// At most this much of a response is held back.
const MAX_HELD: usize = 64 * 1024;
/// How long a brief request waits at an endpoint whose worker may be busy with a long one.
const TEST_PATIENCE: Duration = Duration::from_millis(300);

/// What may end an attempt early, so that its request goes to another endpoint.
#[derive(Default)]
pub(super) struct Trial {
    /// Whether an error status is not passed on.
    pub(super) checks_status: bool,
    /// Ends the wait for the response. If it is set, the response is held back until it is complete.
    patience: Option<Pin<Box<Sleep>>>,
    /// Whether the service usually answers such a request promptly, so that a longer wait means a stall.
    is_usual: bool,
    /// Whether the request may be sent again, whatever the endpoint has done with it.
    is_repeatable: bool,
    /// Whether the attempt has failed, and the request goes to another endpoint.
    pub(super) has_failed: bool,
}

impl RetryLoop<'_> {
    /// Whether nothing is lost if the request is cancelled or its response is discarded.
    #[inline]
    pub(super) fn is_testable(&self, outgoing: &UpstreamRequest) -> bool {
        outgoing.head.method.is_safe()
            && matches!(outgoing.body, RequestBody::Empty)
            && self.may_move(outgoing)
    }

    #[inline]
    fn may_move(&self, outgoing: &UpstreamRequest) -> bool {
        self.cluster.endpoints.len() > 1
            && outgoing.upgrade.is_none()
            && !self.is_downstream_retry
            && self.may_resend(Cause::LostEndpoint, outgoing).is_ok()
    }

    /// Returns the conditions of the first attempt, which goes to the endpoint `index`.
    #[inline]
    pub(super) fn begin_trial(
        &self,
        (index, choice): (usize, Choice),
        outgoing: &UpstreamRequest,
        deadline: &Deadline,
        now: Mono,
    ) -> Trial {
        let size = outgoing.body.size_hint().upper();
        let is_repeatable =
            self.may_move(outgoing) && size.is_some_and(|size| size <= self.policy.max_body as u64);
        let mut trial = Trial { is_repeatable, ..Trial::default() };
        let endpoint = &self.cluster.endpoints[index];
        let caution =
            if choice == Choice::Test { Caution::Whole } else { endpoint.live.track_record().caution(now) };
        if caution == Caution::None || !self.is_testable(outgoing) {
            return trial;
        }
        trial.is_usual = self.is_usual();
        if !self.may_leave(endpoint, now) {
            return trial;
        }
        trial.checks_status = true;
        if caution == Caution::Whole {
            let most = if choice == Choice::Test { TEST_PATIENCE } else { PROMPT };
            let patience = deadline.remaining(now).map_or(most, |remaining| most.min(remaining / 2));
            trial.patience = Some(Box::pin(tokio::time::sleep(patience)));
        }
        trial
    }

    /// Whether a session or a hash binds the request to its endpoint.
    pub(super) fn is_bound(&self) -> bool {
        self.preferred.is_some() || self.key.is_some()
    }

    /// Whether the request should rather go to another endpoint than fail at this one.
    pub(super) fn may_leave(&self, endpoint: &Endpoint, now: Mono) -> bool {
        (!self.is_bound() || self.cannot_serve(endpoint, now)) && self.has_alternative(endpoint, now)
    }

    fn has_alternative(&self, endpoint: &Endpoint, now: Mono) -> bool {
        self.policy.attempts > 0
            && self.policy.retry_on.matches(Failure::NoResponseByte)
            && self.cluster.has_better(self.selection, endpoint, now)
    }

    /// Ends the trial as failed, if another attempt is possible. A session leaves its endpoint only once, so that needs no
    /// retry budget.
    #[cold]
    fn fail(&self, trial: &mut Trial, endpoint: &Endpoint) -> bool {
        let (cluster, now) = (self.cluster, clock::now());
        let is_affordable =
            || self.preferred.is_some() || cluster.live.budget().withdraw(cluster.params.retry_budget, now);
        trial.has_failed = self.may_leave(endpoint, now) && is_affordable();
        trial.has_failed
    }

    /// Whether the wait for the response head ends: the endpoint has stalled, or its machine has vanished.
    #[inline]
    pub(super) fn gives_up(
        &self,
        trial: &mut Trial,
        (pool, admission): (&EndpointPool, &Admission),
        started: Mono,
        cx: &mut Context<'_>,
    ) -> bool {
        if trial.patience.as_mut().is_some_and(|patience| patience.as_mut().poll(cx).is_ready()) {
            trial.patience = None;
            if trial.is_usual && self.fail(trial, admission.endpoint()) {
                return true;
            }
        }
        // The requests that were under way are repeated once, and need no retry budget.
        trial.has_failed = trial.is_repeatable
            && pool.was_lost_after(started)
            && (!self.is_bound() || clock::now().since(started) >= SESSION_PAUSE)
            && self.has_alternative(admission.endpoint(), clock::now());
        trial.has_failed
    }

    /// Ends the trial as failed if the attempt has, and the retry policy does not repeat it.
    pub(super) fn check_status(&self, trial: &mut Trial, index: usize, outcome: Option<Outcome>) -> bool {
        trial.checks_status
            && outcome.is_some_and(Outcome::is_failure)
            && self.fail(trial, &self.cluster.endpoints[index])
    }

    /// Whether the response is held back. A stream is, only while its endpoint is in doubt.
    #[inline]
    pub(super) fn holds(trial: &Trial, upstream: &UpstreamResponse, admission: &Admission) -> bool {
        trial.patience.is_some()
            && (upstream.response.body().size_hint().exact().is_some()
                || admission.endpoint().live.track_record().is_in_doubt(upstream.head_received_at))
    }

    /// Reads the response until it ends, is large, or takes long. If the trial does not fail, the client gets all of it.
    pub(super) async fn hold(&self, trial: &mut Trial, body: &mut Incoming, admission: &mut Admission) {
        let Some(mut patience) = trial.patience.take() else { return };
        let (mut frames, mut size, announced) = (VecDeque::new(), 0, body.size_hint());
        let (is_broken, is_ended) = loop {
            let next = poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
                Poll::Pending => patience.as_mut().poll(cx).map(|()| None),
                Poll::Ready(frame) => Poll::Ready(Some(frame)),
            });
            match next.await {
                None => break (trial.is_usual && !admission.is_flowing(), false),
                Some(None) => break (false, true),
                Some(Some(Err(error))) => {
                    frames.push_back(Err(error));
                    break (true, false);
                }
                Some(Some(Ok(frame))) => {
                    // Each frame also costs its place in the queue.
                    size += frame.data_ref().map_or(0, Bytes::len) + size_of_val(&frame);
                    let is_last = frame.is_trailers() || body.is_end_stream();
                    frames.push_back(Ok(frame));
                    admission.on_data(clock::now());
                    if is_last || size > MAX_HELD {
                        break (false, is_last);
                    }
                }
            }
        };
        if is_ended {
            admission.on_end(Outcome::Success, clock::now());
        } else if is_broken && self.fail(trial, admission.endpoint()) {
            let has_error = frames.back().is_some_and(Result::is_err);
            if has_error {
                admission.on_broken_off(clock::now())
            } else {
                admission.on_stalled(clock::now())
            };
        }
        body.put_back(frames, announced, is_ended);
    }
}
