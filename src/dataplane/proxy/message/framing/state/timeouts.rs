//! The timeouts of a client connection, which the sweeper of its worker applies. `state.rs` records the times.

use std::time::Duration;

use super::{ConnState, Phase, ReadState};
use outrigger_snapshot::listeners::ListenersParams;
use outrigger_types::{Mono, text_enum};

/// Timeouts of a client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeLimits {
    /// From accept to the first complete head, and from the first byte of a later head to its last.
    pub header: Duration,
    /// Without any request.
    pub idle: Duration,
    /// Without progress of a body that is being read, or of a write.
    pub stream_idle: Duration,
    /// Without data in a tunnel.
    pub tunnel: Duration,
}

impl From<&ListenersParams> for TimeLimits {
    fn from(params: &ListenersParams) -> Self {
        Self {
            header: params.header_timeout,
            idle: params.idle_timeout,
            stream_idle: params.stream_idle_timeout,
            tunnel: params.silence_timeout,
        }
    }
}

text_enum! {
    /// An expired timeout, reported once by [`ConnState::sweep`].
    #[derive(Hash)]
    pub enum Expired {
        /// No byte since accept: closes the connection without a reply.
        Silent = "silent",
        /// A head took too long: replies 408.
        Header = "header",
        /// No request for too long: closes the connection, on HTTP/2 after GOAWAY.
        Idle = "idle",
        /// A body made no progress: its reader gets an error.
        Body = "body",
        /// The client does not read the response: the writer gets an error.
        Write = "write",
        /// No data in a tunnel in either direction: its reader gets an error.
        Tunnel = "tunnel",
        /// The client did not close the connection after it was asked to: closes it immediately.
        Closing = "closing",
    }
}

impl ConnState {
    /// Applies the timeouts; the sweeper calls it about every 100 ms. Wakes the affected tasks before it returns, and
    /// reports each expired timeout once.
    pub fn sweep(&self, now: Mono, limits: &TimeLimits) -> Option<Expired> {
        if self.writer.blocked_since.get().is_some_and(|since| now.since(since) > limits.stream_idle) {
            if self.write_failed.replace(true) {
                return None;
            }
            self.writer.task.wake();
            self.fail_reads(ReadState::TimedOut);
            return Some(Expired::Write);
        }
        if self.read_state.get() != ReadState::Open || self.head_timed_out.get() {
            return None;
        }
        if self.has_half_close_expired(now) {
            self.fail_reads(ReadState::Eof);
            return None;
        }
        if self.phase.get() == Phase::Idle && self.idle_for(now) > REST_AFTER && !self.may_rest.replace(true)
        {
            self.reader.task.wake();
        }
        let (is_expired, read_state, expired) = match self.phase.get() {
            Phase::Detect | Phase::Idle if self.may_close_idle(now) => (true, ReadState::Eof, Expired::Idle),
            Phase::Detect if self.may_be_spare.get() && self.idle_for(now) <= limits.idle => return None,
            Phase::Detect => return self.sweep_head(now.since(self.phase_since.get()), limits),
            Phase::Head => {
                // The codec does not read the rest of a pipelined head before it has written the earlier responses.
                let since = self.phase_since.get().max(self.last_request_end.get());
                return if self.owes_response() { None } else { self.sweep_head(now.since(since), limits) };
            }
            Phase::Idle => (self.idle_for(now) > limits.idle, ReadState::Eof, Expired::Idle),
            Phase::Body => {
                let since =
                    self.reader.blocked_since.get().map(|since| since.max(self.reader.last_transfer.get()));
                let stalled = since.is_some_and(|since| now.since(since) > limits.stream_idle);
                (stalled, ReadState::TimedOut, Expired::Body)
            }
            Phase::Held => return None,
            Phase::Tunnel => {
                let last = self
                    .reader
                    .last_transfer
                    .get()
                    .max(self.writer.last_transfer.get())
                    .max(self.phase_since.get());
                (now.since(last) > limits.tunnel, ReadState::TimedOut, Expired::Tunnel)
            }
            Phase::H2 => return self.sweep_http2(now, limits),
            Phase::Closing => (self.idle_for(now) > limits.header, ReadState::Eof, Expired::Closing),
        };
        self.expire_if(is_expired, read_state, expired)
    }

    /// Called when the client closed its sending direction after a request. Returns whether it may be waiting for a
    /// response, or for the rest of one. `precise_now` is the time, which the coarse clock lags behind.
    pub(in crate::message::framing) fn on_half_close(&self, precise_now: Mono) -> bool {
        let is_waiting = self.owes_response();
        let now = self.clock.get();
        if is_waiting && self.half_closed_at.get().is_none() {
            let received = self.reader.last_transfer.get();
            let has_left = self.is_responding.get() && now.since(received) > HALF_CLOSE_WITHIN;
            let first = if self.phase.get() == Phase::Closing { FIRST_PROBE } else { HALF_CLOSE_TIMEOUT };
            self.next_probe.set((!has_left).then(|| now.after(first)));
            // The first condition holds off a worker that is so busy that its coarse clock stands still.
            if now > received && precise_now.since(received) > GIVES_UP_AFTER && self.is_awaited() {
                self.inserts.add_probe();
            }
        }
        self.half_closed_at.set(self.half_closed_at.get().or(Some(now)).filter(|_| is_waiting));
        is_waiting
    }

    /// Whether a client that closed its sending direction is assumed to have left. Sends the probes.
    fn has_half_close_expired(&self, now: Mono) -> bool {
        let Some(since) = self.half_closed_at.get() else { return false };
        let is_patient = self.phase.get() == Phase::Closing || self.is_awaited();
        let Some(next_probe) = self.next_probe.get().filter(|_| is_patient) else {
            // The kernel of a client that has left would reset the connection, and not let writes wait.
            let silence = now.since(since.max(self.writer.last_transfer.get()));
            return silence > HALF_CLOSE_TIMEOUT && !self.is_write_blocked();
        };
        if now >= next_probe && self.is_awaited() {
            self.inserts.add_probe();
            self.next_probe.set(Some(now.after(PROBE_INTERVAL)));
        }
        // The guard writes the probe, and looks for the reset.
        self.reader.task.wake();
        false
    }

    /// Whether the service works on a request, and has not begun its response.
    fn is_awaited(&self) -> bool {
        self.active.get() > 0 && !self.is_responding.get()
    }

    /// Whether an idle connection that should close has stayed open long enough for a request on its way.
    fn may_close_idle(&self, now: Mono) -> bool {
        let drain_elapsed =
            self.graceful_since.get().is_some_and(|since| now.since(since) > IDLE_CLOSE_DELAY);
        drain_elapsed && self.idle_for(now) > IDLE_CLOSE_DELAY
    }

    fn sweep_head(&self, waited: Duration, limits: &TimeLimits) -> Option<Expired> {
        if waited <= limits.header {
            return None;
        }
        if !self.received_any.get() {
            self.fail_reads(ReadState::Eof);
            return Some(Expired::Silent);
        }
        self.head_timed_out.set(true);
        self.reader.task.wake();
        Some(Expired::Header)
    }

    fn sweep_http2(&self, now: Mono, limits: &TimeLimits) -> Option<Expired> {
        if self.active.get() > 0 {
            return None;
        }
        let idle_time = now.since(self.last_request_end.get().max(self.phase_since.get()));
        if let Some(since) = self.graceful_since.get() {
            // GOAWAY is only a request; if the client does not react, the connection is closed.
            let draining_for = now.since(since).min(idle_time);
            return self.expire_if(draining_for > limits.header, ReadState::Eof, Expired::Closing);
        }
        if idle_time <= limits.idle {
            return None;
        }
        self.graceful_since.set(Some(now));
        self.driver.wake();
        Some(Expired::Idle)
    }

    /// Returns how long nothing was read and no request was in progress.
    fn idle_for(&self, now: Mono) -> Duration {
        if self.owes_response() {
            return Duration::ZERO;
        }
        now.since(self.reader.last_transfer.get().max(self.last_request_end.get()))
    }

    fn expire_if(&self, is_expired: bool, read_state: ReadState, expired: Expired) -> Option<Expired> {
        if !is_expired {
            return None;
        }
        self.fail_reads(read_state);
        Some(expired)
    }

    fn fail_reads(&self, read_state: ReadState) {
        self.read_state.set(read_state);
        self.reader.task.wake();
        self.driver.wake();
    }
}

/// How long an idle HTTP/1 connection stays open after it should close. Closing it immediately would race with a
/// request on its way; a request within this time gets a response with `Connection: close`.
const IDLE_CLOSE_DELAY: Duration = Duration::from_secs(1);

/// How long a client that closed its sending direction is assumed to wait for more of its response. A client that
/// disconnected looks the same, and its request must not run forever. Starts at the last bytes of a response.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// There is no such limit before the response, and none for a client that announced its last request. The client is sent
/// the first bytes of its response instead, one at a time: if it has disconnected, its kernel replies with a reset. The
/// first probe leaves time to deliver the request of a client that wants no response. It comes after this time if the request
/// was announced as the last, and otherwise after [`HALF_CLOSE_TIMEOUT`].
const FIRST_PROBE: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A client that closes this long after its request has probably given up, and is probed at once. More than one step of the
/// coarse clock, which has the time of the request, and less than a timeout of 200 ms.
const GIVES_UP_AFTER: Duration = Duration::from_millis(150);
/// A client that half-closes does so with its request. One that closes during the response, later than this, has left.
const HALF_CLOSE_WITHIN: Duration = Duration::from_millis(250);
/// After this time without a request, an HTTP/1 connection frees the buffers of its codec.
const REST_AFTER: Duration = Duration::from_millis(200);
