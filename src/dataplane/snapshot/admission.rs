//! One attempt at an endpoint, from its admission to its outcome. This is the only place where an attempt is judged: the
//! load balancer, the circuit breaker, the outlier detection and the conditions all learn of it from here.

use std::{sync::Arc, time::Duration};

use http::StatusCode;

use super::{Endpoint, WaitEnd, Waits};
use outrigger_policy::{
    breaker::{Admit, Ticket},
    classify::{Outcome, Sample},
    ewma::Attempt,
    load::{Generation, Length},
    usual::{PROMPT, RequestKind},
};
use outrigger_rt::clock;
use outrigger_types::{Circuit, Mono};

/// Data that comes this long after the head shows a working stream. Earlier data may have been written with the head.
const STREAM_AFTER: Duration = Duration::from_millis(50);
/// A client that has waited this long has not left early, however long such a request takes: the time may be that of a stream.
const LONG_WAIT: Duration = Duration::from_secs(5);

/// An attempt in flight to an endpoint. It is settled once, when its outcome is known: at an error status, at the end of
/// the response, or at a failure. It counts as in flight until it is dropped. If it is dropped unsettled, its client has
/// left, which is no failure of the endpoint.
#[derive(Debug)]
pub struct Admission {
    endpoint: Arc<Endpoint>,
    /// Returned to the circuit breaker with the outcome, or without one after a cancellation.
    ticket: Option<Ticket>,
    attempt: Attempt,
    generation: Generation,
    phase: Phase,
    /// The request, if its latency says something about the endpoint. That of an upload is its client's.
    timed: Option<RequestKind>,
    /// Status of the response; 0 before its head.
    status: u16,
    head_at: Mono,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Admitted,
    /// The request waits for the head of its response.
    Waiting,
    /// The head has come.
    Receiving,
    /// The response is a working stream, or a large download.
    Flowing,
    /// A TCP connection is open.
    Connected,
    Settled,
}

impl Endpoint {
    /// Admits an attempt that began at `now`, and counts it as in flight until the admission is dropped. Returns `None`
    /// if another thread took the last probe slot since the pick.
    #[must_use]
    pub fn admit(self: &Arc<Self>, now: Mono) -> Option<Admission> {
        let Some(params) = &self.protection.breaker else {
            return Some(Admission::new(Arc::clone(self), None, now));
        };
        match self.live.breaker().admit(params, now) {
            Admit::Yes(ticket) => Some(Admission::new(Arc::clone(self), Some(ticket), now)),
            Admit::Probe { ticket, first } => {
                if first {
                    self.metrics.record_circuit_change(Circuit::HalfOpen);
                    tracing::info!(service = %self.service, endpoint = %self.label, "circuit breaker half-open; probing the endpoint");
                }
                Some(Admission::new(Arc::clone(self), Some(ticket), now))
            }
            Admit::No { .. } => None,
        }
    }

    /// Admits an attempt although the endpoint is excluded, because the request has no other one.
    pub fn force_admit(self: &Arc<Self>, now: Mono) -> Admission {
        let ticket = self.protection.breaker.map(|_| self.live.breaker().force_admit());
        Admission::new(Arc::clone(self), ticket, now)
    }
}

impl Admission {
    fn new(endpoint: Arc<Endpoint>, ticket: Option<Ticket>, now: Mono) -> Self {
        endpoint.cluster.mark_used();
        let generation = endpoint.live.open_requests().begin(now);
        let attempt = Attempt::untracked(now);
        Self {
            endpoint,
            ticket,
            attempt,
            generation,
            phase: Phase::Admitted,
            timed: None,
            status: 0,
            head_at: now,
        }
    }

    /// The endpoint of this attempt.
    pub fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Begins to wait for the response to an HTTP request. `timed` is `None` for an upload.
    #[inline]
    pub fn send(&mut self, timed: Option<RequestKind>) {
        (self.phase, self.timed) = (Phase::Waiting, timed);
        if let Some(kind) = timed {
            let is_usual = self.endpoint.cluster.is_usual(kind);
            self.attempt = self.endpoint.live.track_record().begin(self.attempt.started, is_usual);
            self.waits().begin(self.attempt.started);
            let is_long = || Length::of(self.endpoint.cluster.job_time(kind)) == Length::Long;
            self.attempt.is_parked =
                self.endpoint.live.open_requests().classify(&mut self.generation, is_long);
        }
    }

    /// Records the head of the response. `outcome` is what its status says; a success still depends on the body.
    #[inline]
    pub fn on_head(&mut self, status: StatusCode, outcome: Outcome, pause: Option<Duration>, now: Mono) {
        self.end_wait(WaitEnd::Response { is_usual: self.attempt.is_usual }, now);
        (self.phase, self.status, self.head_at) = (Phase::Receiving, status.as_u16(), now);
        if outcome != Outcome::Success || status == StatusCode::SWITCHING_PROTOCOLS {
            self.settle(outcome, pause, now);
        }
    }

    /// Records data of the response. `now` may lag by the tick of a coarse clock.
    #[inline]
    pub fn on_data(&mut self, now: Mono) {
        if self.phase == Phase::Receiving && now.since(self.head_at) >= STREAM_AFTER {
            self.begin_flowing(now);
        }
    }

    /// Whether the response has shown that it is a working stream or a large download.
    pub fn is_flowing(&self) -> bool {
        self.phase == Phase::Flowing
    }

    /// Records the outcome of a response that has ended. `now` may lag by the tick of a coarse clock.
    #[inline]
    pub fn on_end(&mut self, outcome: Outcome, now: Mono) {
        let now = now.max(self.head_at);
        if outcome == Outcome::Success && self.phase != Phase::Settled {
            self.note_job(now);
        }
        self.settle(outcome, None, now);
    }

    /// Records that the endpoint did not finish its response. Returns whether that is the outcome of the attempt.
    pub fn on_broken_off(&mut self, now: Mono) -> bool {
        if self.phase == Phase::Settled {
            return false;
        }
        self.waits().count_broken_off();
        self.status = Waits::BROKEN_OFF;
        self.settle(Outcome::LocalOrigin, None, now);
        self.note_unfinished(now);
        true
    }

    /// Like [`Self::on_broken_off`], for a response that is given up because it makes no progress.
    pub fn on_stalled(&mut self, now: Mono) -> bool {
        // The attempt stays unanswered.
        self.timed = None;
        self.on_broken_off(now)
    }

    /// Records that the endpoint has not responded in time.
    pub fn on_timeout(&mut self, now: Mono) {
        self.end_wait(WaitEnd::GivenUp, now);
        // The attempt stays unanswered.
        self.timed = None;
        self.settle(Outcome::LocalOrigin, None, now);
        self.note_unfinished(now);
    }

    /// Records that there is no connection to the endpoint, or that it broke before a response.
    pub fn on_failure(&mut self, now: Mono) {
        self.end_wait(WaitEnd::Response { is_usual: self.attempt.is_usual }, now);
        self.settle(Outcome::LocalOrigin, None, now);
    }

    /// Records that a TCP connection is open. It counts as load until the admission is dropped.
    pub fn on_connected(&mut self, now: Mono) {
        self.endpoint.live.track_record().answer(self.attempt, now);
        self.settle(Outcome::Success, None, now);
        self.phase = Phase::Connected;
    }

    /// Ends the attempt for a reason that says nothing about the endpoint.
    pub fn withdraw(mut self, now: Mono) {
        self.end_wait(WaitEnd::Unrelated, now);
        if self.timed.take().is_some() {
            self.endpoint.live.track_record().withdraw(self.attempt);
        }
    }

    /// Ends an attempt that was not made, or that the sidecar of the endpoint has declined. It counts nowhere.
    pub fn forget(mut self, now: Mono) {
        self.end_wait(WaitEnd::Unrelated, now);
        if self.timed.is_some() {
            self.endpoint.live.track_record().withdraw(self.attempt);
        }
        if let Some(ticket) = self.ticket.take() {
            self.endpoint.live.breaker().cancel(ticket);
        }
        self.phase = Phase::Settled;
    }

    /// Ends an attempt whose client has left while the endpoint owed a part of the announced length.
    pub fn give_up_stalled(mut self) {
        if self.phase != Phase::Settled {
            self.waits().count_broken_off();
        }
        if self.phase == Phase::Flowing {
            (self.phase, self.timed) = (Phase::Receiving, None);
        }
    }

    fn waits(&self) -> &Waits {
        self.endpoint.live.waits()
    }

    /// Records how long the endpoint has worked for an attempt that did not fail.
    #[inline]
    fn note_job(&self, now: Mono) {
        let took = now.since(self.attempt.started);
        self.endpoint.live.open_requests().note_success(took, now);
        self.endpoint.cluster.observe_job(self.timed.unwrap_or(RequestKind::CONNECTION), took);
    }

    /// One unfinished response may be the fault of its request.
    fn note_unfinished(&self, now: Mono) {
        let record = self.endpoint.live.track_record();
        if record.is_in_doubt(now) {
            record.note_unfinished(now);
        }
    }

    #[inline]
    fn end_wait(&mut self, end: WaitEnd, now: Mono) {
        if self.phase != Phase::Waiting {
            return;
        }
        self.phase = Phase::Admitted;
        if self.timed.is_some() {
            self.waits().end(self.attempt.started, end, now);
        } else {
            self.waits().begin(now);
            self.waits().end(now, end, now);
        }
    }

    #[inline]
    fn answer(&self, now: Mono) {
        if let Some(kind) = self.timed {
            let pace = self.endpoint.live.track_record().answer(self.attempt, now);
            self.endpoint.cluster.observe_answer(kind, pace);
        }
    }

    #[cold]
    fn begin_flowing(&mut self, now: Mono) {
        self.answer(now);
        self.phase = Phase::Flowing;
        // A stream may never end, so a circuit that is not closed cannot wait for its outcome.
        if self.endpoint.circuit(now) != Circuit::Closed {
            self.return_ticket(Outcome::Success, None, now);
        }
    }

    /// Only the first call counts.
    #[inline]
    fn settle(&mut self, outcome: Outcome, pause: Option<Duration>, now: Mono) {
        let (live, record) = (&self.endpoint.live, self.endpoint.live.track_record());
        match std::mem::replace(&mut self.phase, Phase::Settled) {
            Phase::Settled => return,
            Phase::Flowing => {}
            _ if outcome == Outcome::Success => self.answer(now),
            _ if self.timed.is_some() => record.withdraw(self.attempt),
            _ => {}
        }
        record.settle(outcome, self.attempt.started, now);
        if pause.is_some_and(|pause| !pause.is_zero()) {
            record.pause();
        }
        live.waits().settle(outcome.is_failure().then_some(self.status));
        live.count_outcome(outcome, &self.endpoint.protection.consecutive);
        self.return_ticket(outcome, pause, now);
    }

    #[inline]
    fn return_ticket(&mut self, outcome: Outcome, retry_after: Option<Duration>, now: Mono) {
        let endpoint = &*self.endpoint;
        let (Some(params), Some(ticket)) = (&endpoint.protection.breaker, self.ticket.take()) else { return };
        // The time of a body depends on its size and on the client.
        let latency = if self.status == 0 { now } else { self.head_at }.since(self.attempt.started);
        let (sample, may_open) =
            (Sample { outcome, latency, retry_after }, || endpoint.cluster.may_open_circuit());
        if let Some(transition) = endpoint.live.breaker().record(ticket, &sample, params, now, may_open) {
            endpoint.on_circuit_transition(transition, now);
        }
    }

    /// The client has left, or the response is not wanted.
    #[cold]
    fn abandon(&mut self) {
        let now = clock::now();
        if self.phase == Phase::Flowing || self.status >= 400 {
            self.note_job(now);
            return self.settle(Outcome::Success, None, now);
        }
        let usual = self.timed.and_then(|kind| self.endpoint.cluster.job_time(kind)).unwrap_or_default();
        let is_early = now.since(self.attempt.started) < usual.clamp(PROMPT, LONG_WAIT);
        self.end_wait(if is_early { WaitEnd::LeftEarly } else { WaitEnd::GivenUp }, now);
        if self.timed.is_some() {
            self.endpoint.live.track_record().give_up(self.attempt, now);
        }
        if self.status != 0 || !is_early {
            self.endpoint.cluster.record_cancelled(self.status != 0);
        }
        if let Some(ticket) = self.ticket.take() {
            self.endpoint.live.breaker().cancel(ticket);
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        match self.phase {
            Phase::Settled => {}
            Phase::Connected => self.note_job(clock::now()),
            _ => self.abandon(),
        }
        self.endpoint.live.open_requests().end(self.generation);
    }
}
