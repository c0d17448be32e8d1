//! What a client connection is used for: whether it can make room for others, and whether a shutdown should wait for it.

use std::{cell::Cell, rc::Rc};

use http::{HeaderMap, header};

use super::{ConnState, Phase, ReadState};
use outrigger_types::Mono;

/// What is in progress on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Work {
    /// Requests that end by themselves, or nothing.
    #[default]
    Requests,
    /// gRPC calls whose responses have begun. They may be streams.
    Calls,
    /// Tunnels and event streams, which last until one side closes them.
    Streams,
}

impl Work {
    /// What a response with a body and these `headers` is.
    pub(crate) fn of_response(headers: &HeaderMap) -> Self {
        let kind = headers.get(header::CONTENT_TYPE).map_or(&[][..], |value| value.as_bytes());
        let is =
            |name: &str| kind.get(..name.len()).is_some_and(|one| one.eq_ignore_ascii_case(name.as_bytes()));
        if is("text/event-stream") || is("multipart/x-mixed-replace") {
            Self::Streams
        } else if is("application/grpc") {
            Self::Calls
        } else {
            Self::Requests
        }
    }
}

/// The responses of a connection that are under way.
#[derive(Default)]
pub(super) struct Responses {
    /// On HTTP/1, the last one.
    last: Cell<Work>,
    /// On HTTP/2, their number by [`Work`].
    counts: [Cell<u32>; 3],
}

/// Counts a response on HTTP/2 until it is dropped.
pub(crate) struct ResponseGuard(Rc<ConnState>, Work);

impl Drop for ResponseGuard {
    fn drop(&mut self) {
        self.0.responses.counts[self.1 as usize].update(|count| count - 1);
    }
}

impl ConnState {
    /// Records what the response on HTTP/1 is that begins now.
    pub(crate) fn set_response(&self, work: Work) {
        self.responses.last.set(work);
    }

    /// Records what a response on HTTP/2 is.
    pub(crate) fn add_response(self: &Rc<Self>, work: Work) -> ResponseGuard {
        self.responses.counts[work as usize].update(|count| count + 1);
        ResponseGuard(Rc::clone(self), work)
    }

    /// The first kind of [`Work`] that the connection has.
    pub(crate) fn work(&self) -> Work {
        let (active, count) = (self.active.get(), |work| self.responses.counts[work as usize].get());
        let (calls, streams) = (count(Work::Calls), count(Work::Streams));
        match self.phase.get() {
            Phase::Tunnel => Work::Streams,
            _ if active == 0 => Work::Requests,
            Phase::H2 if active > calls + streams => Work::Requests,
            Phase::H2 if calls > 0 => Work::Calls,
            Phase::H2 => Work::Streams,
            _ if self.is_responding.get() => self.responses.last.get(),
            _ => Work::Requests,
        }
    }

    /// Since when the connection has been between requests. `None` if it is in use or closing, and before its first
    /// request on HTTP/1: clients repeat a request only if a connection closes that they have used before.
    pub(crate) fn idle_since(&self) -> Option<Mono> {
        if self.owes_response() || self.read_state.get() != ReadState::Open {
            return None;
        }
        let since = self.last_request_end.get().max(self.phase_since.get());
        match self.phase.get() {
            Phase::Idle if self.requests() > 0 => Some(since),
            Phase::H2 if !self.wants_graceful() => Some(since),
            // A client that has not sent its whole head gets more time, because it would lose that request.
            Phase::Detect | Phase::Head => Some(since.after(std::time::Duration::from_secs(1))),
            _ => None,
        }
    }

    /// Closes a connection that is idle; on HTTP/2 with GOAWAY.
    pub(crate) fn close_idle(&self) {
        self.request_graceful();
        if self.phase.get() != Phase::H2 {
            self.read_state.set(ReadState::Eof);
            self.wake();
        }
    }

    /// Lets the next response on HTTP/1 announce the end of the connection. Returns false if none is awaited, or if the
    /// connection is closing already.
    pub(crate) fn close_after_response(&self) -> bool {
        let is_awaited = self.active.get() > 0 && !self.is_responding.get();
        let can_close =
            is_awaited && matches!(self.phase.get(), Phase::Idle | Phase::Body) && !self.wants_graceful();
        if can_close {
            self.request_graceful();
        }
        can_close
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(phase: Phase) -> Rc<ConnState> {
        let state = ConnState::new(Rc::new(Cell::new(Mono::ZERO)));
        state.enter_phase(phase);
        state
    }

    #[test]
    fn streams_do_not_hide_a_request_on_the_same_connection() {
        let state = state(Phase::H2);
        let _stream = (state.begin_request(), state.add_response(Work::Streams));
        let call = (state.begin_request(), state.add_response(Work::Calls));
        let request = state.begin_request();
        assert_eq!(state.work(), Work::Requests);
        drop(request);
        assert_eq!(state.work(), Work::Calls);
        drop(call);
        assert_eq!(state.work(), Work::Streams);
    }

    #[test]
    fn a_connection_is_idle_only_between_requests_and_until_it_is_closed() {
        let state = state(Phase::Idle);
        assert_eq!(state.idle_since(), None);
        let request = state.begin_request();
        assert_eq!(state.idle_since(), None);
        state.clock.set(Mono::from_nanos(7));
        drop(request);
        assert_eq!(state.idle_since(), Some(Mono::from_nanos(7)));
        state.close_idle();
        assert_eq!(state.idle_since(), None);
    }
}
