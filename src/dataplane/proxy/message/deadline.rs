//! Timeouts of a request: of the route, the caller, one attempt, the upload, and the idle timeout.

use std::{
    cell::{Cell, RefCell},
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::time::Sleep;

use super::{body::Upload, error::Expired};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// Timers that a worker reuses for its requests. Moving one to a later time costs one atomic operation; creating and
/// removing a timer costs a walk through the timer wheel.
pub(crate) type SpareTimers = Rc<RefCell<Vec<Pin<Box<Sleep>>>>>;
/// Each keeps the memory of the task that used it last, until it expires.
const MAX_SPARE_TIMERS: usize = 256;

/// The timeouts of one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// Timeout of the route: starts at the end of the request and includes retries.
    pub(crate) request: Option<Duration>,
    /// Deadline that the caller announced.
    pub(crate) caller: Option<Mono>,
    /// Idle timeout.
    pub(crate) idle: Duration,
    /// Timeout from the request's head to the end of its body.
    pub(crate) upload: Option<Duration>,
}

/// The deadline of a request.
///
/// As in Envoy, the timeouts of the route and of one attempt start at the end of the request: a slow upload, or a
/// stream that the client keeps open, is not the endpoint's fault. The idle timeout (`idle`) starts at the last frame
/// in either direction. The caller's deadline is absolute. The upload has a timeout of its own.
pub(crate) struct Deadline {
    timeouts: Timeouts,
    started: Mono,
    last_progress: Mono,
    /// Timeout and start of the current attempt.
    attempt: Option<(Duration, Mono)>,
    upload: Option<Rc<Upload>>,
    clock: Rc<Cell<Mono>>,
    spare_timers: SpareTimers,
    timer: Option<Pin<Box<Sleep>>>,
    armed_for: Mono,
}

impl Deadline {
    /// Creates the deadline of a request that started at `started`. `upload` is its body, if it has one. `clock` is the
    /// worker's coarse clock, which is precise enough for the idle timeout.
    pub(crate) fn new(
        timeouts: Timeouts,
        started: Mono,
        upload: Option<Rc<Upload>>,
        clock: Rc<Cell<Mono>>,
        spare_timers: SpareTimers,
    ) -> Self {
        if let Some(upload) = &upload {
            upload.flow.timeout.set(Some(timeouts.idle));
        }
        Self {
            timeouts,
            started,
            last_progress: started,
            attempt: None,
            upload,
            clock,
            spare_timers,
            timer: None,
            armed_for: Mono::ZERO,
        }
    }

    /// Returns how long the endpoint may be silent.
    pub(crate) fn idle_timeout(&self) -> Duration {
        self.timeouts.idle
    }

    /// Returns how long the endpoint would have to respond if the request ended now, and the timeout behind that.
    pub(crate) fn response_timeout(&self) -> (Duration, Expired) {
        let request = self.timeouts.request.map(|limit| (limit, Expired::Request));
        let attempt = self.attempt.map(|(limit, _)| (limit, Expired::Try));
        let shortest = request.into_iter().chain(attempt).min_by_key(|(limit, _)| *limit);
        shortest.unwrap_or((self.timeouts.idle, Expired::Idle))
    }

    /// Whether the caller announced a deadline.
    pub(crate) fn has_caller_deadline(&self) -> bool {
        self.timeouts.caller.is_some()
    }

    /// Copies the deadline for a concurrent attempt.
    pub(crate) fn fork(&self) -> Self {
        let (upload, clock, spare_timers) =
            (self.upload.clone(), Rc::clone(&self.clock), Rc::clone(&self.spare_timers));
        let mut fork = Self::new(self.timeouts, self.started, upload, clock, spare_timers);
        fork.attempt = self.attempt;
        fork
    }

    /// Starts an attempt with this timeout.
    pub(crate) fn begin_attempt(&mut self, limit: Option<Duration>) {
        self.attempt = limit.map(|limit| (limit, clock::now()));
    }

    /// Ends the attempt.
    pub(crate) fn end_attempt(&mut self) {
        self.attempt = None;
    }

    /// Lets the timeouts of the route and the caller expire no earlier than `until`.
    pub(crate) fn postpone(&mut self, until: Mono) {
        let needed = until.since(self.completed_at().unwrap_or(until));
        let Timeouts { request, caller, .. } = &mut self.timeouts;
        *request = request.map(|limit| limit.max(needed));
        *caller = caller.map(|end| end.max(until));
    }

    /// Returns the remaining time; `None` if no timeout has started.
    pub(crate) fn remaining(&self, now: Mono) -> Option<Duration> {
        Some(self.request_deadline()?.since(now))
    }

    /// Returns the timeout that has already expired, if any.
    pub(crate) fn check_expired(&self, now: Mono) -> Option<Expired> {
        self.request_deadline().is_some_and(|end| end <= now).then(|| self.expiry_cause(now))
    }

    /// Returns the remaining time to announce to the next hop. It includes the attempt's timeout, because the response
    /// is not needed after that.
    pub(crate) fn remaining_for_upstream(&self, now: Mono) -> Option<Duration> {
        let end = [self.request_deadline(), self.attempt_deadline()].into_iter().flatten().min()?;
        Some(end.since(now))
    }

    /// Returns the timeout behind the time that the next hop was told.
    pub(crate) fn announced_timeout(&self) -> Option<Expired> {
        let running =
            self.response_deadlines().into_iter().filter_map(|(end, expired)| Some((end?, expired)));
        running.min_by_key(|(end, _)| *end).map(|(_, expired)| expired)
    }

    fn response_deadlines(&self) -> [(Option<Mono>, Expired); 3] {
        [
            (self.timeouts.caller, Expired::Caller),
            (self.request_deadline(), Expired::Request),
            (self.attempt_deadline(), Expired::Try),
        ]
    }

    /// Returns when the request was complete, if it is.
    fn completed_at(&self) -> Option<Mono> {
        self.upload.as_ref().map_or(Some(self.started), |upload| upload.ended_at.get())
    }

    fn request_deadline(&self) -> Option<Mono> {
        let route = self
            .timeouts
            .request
            .zip(self.completed_at())
            .map(|(limit, completed_at)| completed_at.after(limit));
        [route, self.timeouts.caller].into_iter().flatten().min()
    }

    fn upload_deadline(&self) -> Option<Mono> {
        let is_complete = self.completed_at().is_some();
        self.timeouts.upload.filter(|_| !is_complete).map(|limit| self.started.after(limit))
    }

    fn attempt_deadline(&self) -> Option<Mono> {
        let (limit, started) = self.attempt?;
        Some(self.completed_at()?.max(started).after(limit))
    }

    /// Whether the request is delayed because the client has not sent the rest of its body.
    pub(crate) fn waits_for_client(&self) -> bool {
        self.upload.as_ref().is_some_and(|upload| upload.fault().is_some() || upload.is_starved())
    }

    /// Returns the time of the worker's coarse clock.
    pub(crate) fn coarse_now(&self) -> Mono {
        self.clock.get()
    }

    /// Records data from the endpoint, which restarts the idle timeout.
    pub(crate) fn record_progress(&mut self) {
        self.last_progress = self.last_progress.max(self.clock.get());
        if let Some(upload) = &self.upload {
            upload.flow.on_reverse_progress(self.last_progress);
        }
    }

    /// Returns the earliest deadline, as currently known.
    fn earliest(&self) -> Mono {
        // While the client is still sending, the guard of its connection also checks for idleness.
        let last_activity = self
            .upload
            .as_ref()
            .map_or(self.last_progress, |upload| upload.last_data_at.get().max(self.last_progress));
        let deadlines = [self.request_deadline(), self.attempt_deadline(), self.upload_deadline()];
        deadlines.into_iter().flatten().fold(last_activity.after(self.timeouts.idle), Mono::min)
    }

    /// Returns the timeout that expired. If several did, those unrelated to the endpoint come first.
    fn expiry_cause(&self, now: Mono) -> Expired {
        let mut deadlines =
            [(self.upload_deadline(), Expired::Upload)].into_iter().chain(self.response_deadlines());
        let passed = deadlines.find(|(end, _)| end.is_some_and(|end| end <= now));
        let expired = passed.map_or(Expired::Idle, |(_, expired)| expired);
        if let (Expired::Upload, Some(upload)) = (expired, &self.upload) {
            upload.time_out();
        }
        expired
    }

    /// Completes when a timeout expires. The timer is created at the first poll that has to wait.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Expired> {
        if let Some(upload) = self.upload.as_ref().filter(|upload| upload.ended_at.get().is_none()) {
            upload.waker.register(cx);
        }
        loop {
            let at = self.earliest();
            if self.timer.is_none() || at < self.armed_for {
                self.armed_for = at;
                let instant = clock::instant(at);
                self.timer = self.timer.take().or_else(|| self.spare_timers.borrow_mut().pop());
                match &mut self.timer {
                    Some(timer) => timer.as_mut().reset(instant),
                    None => self.timer = Some(Box::pin(tokio::time::sleep_until(instant))),
                }
            }
            let Some(timer) = &mut self.timer else { return Poll::Pending };
            ready!(timer.as_mut().poll(cx));
            // The deadline may have moved since the timer was set, because of progress.
            let now = clock::now();
            if now >= self.earliest() {
                return Poll::Ready(self.expiry_cause(now));
            }
            self.timer = None;
        }
    }
}

impl Drop for Deadline {
    fn drop(&mut self) {
        if let Some(timer) = self.timer.take()
            && self.spare_timers.borrow().len() < MAX_SPARE_TIMERS
        {
            self.spare_timers.borrow_mut().push(timer);
        }
    }
}
