//! State of one client connection, shared by the guard, the connection's driver, the code that handles its requests,
//! and the sweeper that applies the timeouts. Used by one thread; the clock is passed in.

mod activity;
mod timeouts;

use std::{
    cell::Cell,
    rc::Rc,
    task::{Context, Poll},
};

pub(crate) use self::activity::Work;
pub use self::timeouts::{Expired, TimeLimits};
use super::{
    frames::Flood,
    inserts::Inserts,
    reject::{Reject, RejectReason},
    rejected_head::RejectedHead,
};
use crate::message::{expectation::Expectation, waker::WakerSlot};
use outrigger_types::Mono;

/// The worker's coarse clock, updated by its sweeper.
pub type CoarseClock = Rc<Cell<Mono>>;

/// The phase of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The protocol is not known yet.
    Detect,
    /// HTTP/1, between the client's messages. Requests may be in progress.
    Idle,
    /// HTTP/1, within a head.
    Head,
    /// HTTP/1, within a body.
    Body,
    /// HTTP/1, waiting for the decision about an upgrade request.
    Held,
    /// Tunnel: bytes are forwarded unchanged.
    Tunnel,
    /// HTTP/2.
    H2,
    /// HTTP/1, no more data from the client will be read.
    Closing,
}

/// How reading continues after a timeout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ReadState {
    /// Normally.
    #[default]
    Open,
    /// The reader gets the end of the stream.
    Eof,
    /// The reader gets an error as soon as there is no data left.
    TimedOut,
}

/// Result of an upgrade request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum UpgradeDecision {
    #[default]
    Pending,
    Granted,
    Refused,
}

/// One direction of the connection.
#[derive(Default)]
pub(super) struct Half {
    /// The task that reads or writes.
    pub(super) task: WakerSlot,
    /// When bytes were last transferred.
    last_transfer: Cell<Mono>,
    /// Since when the task has been waiting for the client.
    blocked_since: Cell<Option<Mono>>,
}

impl Half {
    fn new(now: Mono) -> Self {
        Self { last_transfer: Cell::new(now), ..Self::default() }
    }

    fn record_transfer(&self, now: Mono) {
        self.last_transfer.set(now);
        self.blocked_since.set(None);
    }

    /// Records that the task waits for the client, which starts the timeout.
    pub(super) fn record_blocked(&self, cx: &Context<'_>, now: Mono) {
        self.task.register(cx);
        self.blocked_since.set(self.blocked_since.get().or(Some(now)));
    }
}

/// The shared state of one connection.
pub struct ConnState {
    pub(super) clock: CoarseClock,
    pub(super) phase: Cell<Phase>,
    /// Start of the phase; for `Detect` that is the accept.
    phase_since: Cell<Mono>,
    pub(super) reader: Half,
    pub(super) writer: Half,
    driver: WakerSlot,
    received_any: Cell<bool>,
    /// Whether the client counts as idle until its first byte. Applications open connections for later use.
    pub(crate) may_be_spare: Cell<bool>,
    pub(super) read_state: Cell<ReadState>,
    pub(super) write_failed: Cell<bool>,
    /// Whether the connection was closed immediately.
    pub(super) is_aborted: Cell<bool>,
    /// Whether the sweeper rejected a head that took too long; the guard still has to insert the placeholder.
    head_timed_out: Cell<bool>,
    /// Whether the client closed the connection within a head.
    pub(super) truncated: Cell<bool>,
    /// The rejection, and the number of the request that it concerns.
    reject: Cell<Option<(u64, Reject)>>,
    /// Readable parts of the rejected head.
    refused_head: Cell<Option<Box<RejectedHead>>>,
    pub(super) flood: Cell<Option<Flood>>,
    /// Number of heads passed to the codec; the first request has number 0.
    heads: Cell<u64>,
    /// Number of requests that reached the service.
    started: Cell<u64>,
    /// Number of requests in progress.
    pub(super) active: Cell<u32>,
    last_request_end: Cell<Mono>,
    /// Number of the upgrade request.
    upgrade: Cell<Option<u64>>,
    pub(super) decision: Cell<UpgradeDecision>,
    /// Whether the client sent data after that request before it was decided.
    pub(super) early_data: Cell<bool>,
    graceful_since: Cell<Option<Mono>>,
    /// Since when the client has closed its sending direction while a response is pending.
    half_closed_at: Cell<Option<Mono>>,
    /// When that client is probed next; `None` if it has left.
    next_probe: Cell<Option<Mono>>,
    inserts: Rc<Inserts>,
    /// Whether the service has returned the response to the last request.
    is_responding: Cell<bool>,
    responses: activity::Responses,
    /// Whether the client waits for a 100.
    pub(crate) expectation: Expectation,
    /// Whether nothing was received for so long that the codec may free its buffers.
    may_rest: Cell<bool>,
    /// Whether a response is under way whose end is that of the connection, so that only a reset can abort it.
    pub(crate) ends_by_close: Cell<bool>,
    /// Whether a FIN ends the connection at once, because its request has not started yet.
    pub(super) leaves_at_fin: Cell<bool>,
}

impl ConnState {
    /// Creates the state of a newly accepted connection.
    pub fn new(clock: CoarseClock) -> Rc<Self> {
        let now = clock.get();
        Rc::new(Self {
            clock,
            phase: Cell::new(Phase::Detect),
            phase_since: Cell::new(now),
            reader: Half::new(now),
            writer: Half::new(now),
            driver: WakerSlot::default(),
            received_any: Cell::default(),
            may_be_spare: Cell::default(),
            read_state: Cell::default(),
            write_failed: Cell::default(),
            is_aborted: Cell::default(),
            head_timed_out: Cell::default(),
            truncated: Cell::default(),
            reject: Cell::default(),
            refused_head: Cell::default(),
            flood: Cell::default(),
            heads: Cell::default(),
            started: Cell::default(),
            active: Cell::default(),
            last_request_end: Cell::new(now),
            upgrade: Cell::default(),
            decision: Cell::default(),
            early_data: Cell::default(),
            graceful_since: Cell::default(),
            half_closed_at: Cell::default(),
            next_probe: Cell::default(),
            inserts: Rc::default(),
            is_responding: Cell::default(),
            responses: activity::Responses::default(),
            expectation: Expectation::default(),
            may_rest: Cell::default(),
            ends_by_close: Cell::default(),
            leaves_at_fin: Cell::default(),
        })
    }

    /// Returns the number of requests that reached the service so far.
    pub fn requests(&self) -> u64 {
        self.started.get()
    }

    /// Returns the rejection that ended the connection's requests, if there was one.
    pub fn rejected(&self) -> Option<Reject> {
        self.reject.get().map(|(_, reject)| reject)
    }

    /// Returns the kind of flood that ended the HTTP/2 connection, if there was one.
    pub fn flood(&self) -> Option<Flood> {
        self.flood.get()
    }

    /// Writes an interim response, as bytes, before the next response of the service. It is dropped if the client is
    /// still receiving the previous response.
    pub fn send_interim(&self, head: &[u8]) {
        self.inserts.add_interim(head);
        self.reader.task.wake();
    }

    pub(crate) fn inserts(&self) -> &Rc<Inserts> {
        &self.inserts
    }

    /// Records that the service has returned the response to the last request.
    pub(crate) fn begin_response(&self) {
        self.is_responding.set(true);
    }

    pub(crate) fn is_responding(&self) -> bool {
        self.is_responding.get()
    }

    /// Whether the body of the last request that reached the service was not received completely.
    pub(crate) fn is_receiving_body(&self) -> bool {
        self.phase.get() == Phase::Body && self.heads.get() == self.started.get()
    }

    /// Whether the connection has been between two requests for a while. Its reader is woken when that begins.
    pub(crate) fn is_resting(&self) -> bool {
        self.may_rest.get() && self.is_between_requests()
    }

    /// Whether all requests were answered, and the codec has written those responses.
    pub(crate) fn is_between_requests(&self) -> bool {
        self.phase.get() == Phase::Idle
            // A request can end in another task, before its connection has the response.
            && (self.is_responding.get() || self.started.get() == 0)
            && !self.inserts.has_body.get()
            && !self.inserts.has_end.get()
            && self.active.get() == 0
            && self.heads.get() == self.started.get()
            && !self.is_write_blocked()
    }

    /// Whether data waits for the client to read.
    pub(crate) fn is_write_blocked(&self) -> bool {
        self.writer.blocked_since.get().is_some()
    }

    /// Since when it does.
    pub(crate) fn write_blocked_since(&self) -> Option<Mono> {
        self.writer.blocked_since.get()
    }

    /// Until the guard is dropped, an HTTP/1 client that has closed its sending direction counts as gone. That is checked each
    /// time that its request is pending.
    pub(crate) fn leave_at_fin(self: &Rc<Self>) -> FinWatch {
        self.leaves_at_fin.set(true);
        FinWatch(Rc::clone(self))
    }

    /// Registers a request. The service calls this first for every request, in the order in which the codec passes
    /// them.
    pub fn begin_request(self: &Rc<Self>) -> ActiveRequest {
        let number = self.started.get();
        self.started.set(number + 1);
        self.is_responding.set(false);
        self.active.set(self.active.get() + 1);
        ActiveRequest { state: Rc::clone(self), number }
    }

    /// Asks the driver to close the connection after the requests in progress.
    pub fn request_graceful(&self) {
        if self.graceful_since.get().is_none() {
            self.graceful_since.set(Some(self.clock.get()));
            self.driver.wake();
        }
    }

    /// Whether the driver should close the connection gracefully.
    pub fn wants_graceful(&self) -> bool {
        self.graceful_since.get().is_some()
    }

    /// Closes the connection immediately.
    pub fn abort(&self) {
        if !self.is_aborted.replace(true) {
            self.write_failed.set(true);
            self.read_state.set(ReadState::TimedOut);
            self.wake();
        }
    }

    /// Wakes all tasks that wait for the connection.
    pub fn wake(&self) {
        self.reader.task.wake();
        self.writer.task.wake();
        self.driver.wake();
    }

    /// Completes as soon as a timeout has closed the connection. For tunnels, whose client side may have nothing left
    /// to read or write.
    pub fn poll_expired(&self, cx: &Context<'_>) -> Poll<()> {
        if self.read_state.get() != ReadState::Open || self.write_failed.get() {
            return Poll::Ready(());
        }
        self.driver.register(cx);
        Poll::Pending
    }

    /// Completes as soon as the driver should close the connection gracefully.
    pub fn poll_graceful_requested(&self, cx: &Context<'_>) -> Poll<()> {
        if self.wants_graceful() {
            return Poll::Ready(());
        }
        self.driver.register(cx);
        Poll::Pending
    }

    /// Whether an HTTP/1 request is in progress. It, or the end of its response, may be within the codec.
    fn owes_response(&self) -> bool {
        self.active.get() > 0 || self.has_queued_heads() || self.is_write_blocked()
    }

    /// Whether the codec got heads that have not reached the service.
    pub(super) fn has_queued_heads(&self) -> bool {
        self.heads.get() > self.started.get()
    }
}

/// Methods that only the guard uses.
impl ConnState {
    pub(super) fn enter_phase(&self, phase: Phase) {
        if self.phase.get() != phase {
            self.phase.set(phase);
            self.phase_since.set(self.clock.get());
        }
    }

    pub(super) fn record_read(&self) {
        if !self.received_any.replace(true) && self.may_be_spare.take() {
            self.phase_since.set(self.clock.get());
        }
        self.may_rest.set(false);
        self.reader.record_transfer(self.clock.get());
    }

    /// Wakes the reader to check whether a client that closed its sending direction has received everything.
    fn wake_if_half_closed(&self) {
        if self.half_closed_at.get().is_some() {
            self.reader.task.wake();
        }
    }

    pub(super) fn record_write(&self) {
        // The time that the client took to read a response does not count against what it sends next.
        if self.is_write_blocked() && matches!(self.phase.get(), Phase::Idle | Phase::Head | Phase::Closing) {
            self.last_request_end.set(self.clock.get());
        }
        self.writer.record_transfer(self.clock.get());
        self.wake_if_half_closed();
    }

    /// Records heads passed to the codec; `upgrade` means that the last of them is an upgrade request.
    pub(super) fn record_heads(&self, count: u64, upgrade: bool) {
        let heads = self.heads.get() + count;
        self.heads.set(heads);
        if upgrade {
            self.upgrade.set(heads.checked_sub(1));
            self.decision.set(UpgradeDecision::Pending);
            self.early_data.set(false);
        }
    }

    /// Records a rejected head, which starts with `bytes`. Its placeholder takes the next request number.
    pub(super) fn record_refused_head(&self, reject: Reject, bytes: &[u8]) {
        self.refused_head.set(Some(RejectedHead::parse(bytes)));
        self.reject.set(Some((self.heads.get(), reject)));
        self.heads.set(self.heads.get() + 1);
    }

    /// Records that the body of the last request is malformed.
    pub(super) fn record_broken_body(&self, reject: Reject) {
        self.reject.set(Some((self.heads.get().saturating_sub(1), reject)));
    }

    pub(super) fn take_head_timeout(&self) -> Option<Reject> {
        self.head_timed_out.take().then_some(Reject::new(RejectReason::HeaderTimeout))
    }

    pub(super) fn clear_upgrade(&self) {
        self.upgrade.set(None);
        self.decision.set(UpgradeDecision::Pending);
    }

    fn decide(&self, number: u64, decision: UpgradeDecision) -> bool {
        if self.upgrade.get() != Some(number) || self.decision.get() != UpgradeDecision::Pending {
            return false;
        }
        self.decision.set(decision);
        self.reader.task.wake();
        true
    }
}

/// See [`ConnState::leave_at_fin`].
pub(crate) struct FinWatch(Rc<ConnState>);

impl Drop for FinWatch {
    fn drop(&mut self) {
        self.0.leaves_at_fin.set(false);
    }
}

/// A request in progress. Dropped when the last byte of its response was passed to the codec, or earlier if it was
/// aborted. The drop refuses an undecided upgrade.
#[must_use = "the request counts as ended when this is dropped"]
pub struct ActiveRequest {
    state: Rc<ConnState>,
    number: u64,
}

impl ActiveRequest {
    /// Returns the rejection if this request must get an error reply: it is the placeholder of a rejected head, or its
    /// body is malformed. Call it at the start, which covers bodies that arrived with the head, and again after an
    /// error of the body.
    pub fn reject(&self) -> Option<Reject> {
        self.state.reject.get().and_then(|(number, reject)| (number == self.number).then_some(reject))
    }

    /// Returns the readable parts of the rejected head. Only the first call returns them.
    pub fn refused_head(&self) -> Option<Box<RejectedHead>> {
        self.reject().and_then(|_| self.state.refused_head.take())
    }

    /// Turns the connection into a tunnel after the response. Returns false if this is not a valid upgrade request or
    /// it is already decided: then do not respond with 101.
    #[must_use]
    pub fn grant_upgrade(&self) -> bool {
        self.state.decide(self.number, UpgradeDecision::Granted)
    }

    /// Whether the client sent data after this request before it was decided.
    pub fn has_early_data(&self) -> bool {
        self.state.upgrade.get() == Some(self.number) && self.state.early_data.get()
    }

    /// Refuses the upgrade: the bytes after the request are parsed as the next request.
    pub fn refuse_upgrade(&self) {
        self.state.decide(self.number, UpgradeDecision::Refused);
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.refuse_upgrade();
        self.state.active.set(self.state.active.get().saturating_sub(1));
        self.state.last_request_end.set(self.state.clock.get());
        self.state.wake_if_half_closed();
    }
}

#[cfg(test)]
mod tests;
