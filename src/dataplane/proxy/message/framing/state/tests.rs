//! Transitions of the connection state with each request, and what ends a connection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::Waker,
    time::Duration,
};

use super::*;

const LIMITS: TimeLimits = TimeLimits {
    header: Duration::from_secs(10),
    idle: Duration::from_secs(60),
    stream_idle: Duration::from_secs(300),
    tunnel: Duration::from_secs(300),
};

fn at(seconds: u64) -> Mono {
    Mono::ZERO.after(Duration::from_secs(seconds))
}

struct Flag(AtomicBool);

impl std::task::Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns a connection accepted at second 0, and its clock.
struct Bench {
    state: Rc<ConnState>,
    clock: CoarseClock,
    woken: Arc<Flag>,
}

impl Bench {
    fn new() -> Self {
        let clock = CoarseClock::default();
        Self {
            state: ConnState::new(Rc::clone(&clock)),
            clock,
            woken: Arc::new(Flag(AtomicBool::new(false))),
        }
    }

    fn sweep(&self, seconds: u64) -> Option<Expired> {
        self.clock.set(at(seconds));
        self.state.sweep(at(seconds), &LIMITS)
    }

    fn with_waker(&self, action: impl FnOnce(&Context<'_>)) {
        let waker = Waker::from(Arc::clone(&self.woken));
        action(&Context::from_waker(&waker));
    }

    fn woken(&self) -> bool {
        self.woken.0.swap(false, Ordering::Relaxed)
    }
}

#[test]
fn a_silent_connection_expires_once_and_gets_no_response() {
    let bench = Bench::new();
    bench.with_waker(|cx| bench.state.reader.record_blocked(cx, bench.clock.get()));
    assert_eq!(bench.sweep(10), None);
    assert_eq!(bench.sweep(11), Some(Expired::Silent));
    assert!(bench.woken());
    assert_eq!(bench.state.read_state.get(), ReadState::Eof);
    assert_eq!(bench.state.take_head_timeout(), None);
    assert_eq!(bench.sweep(12), None);
}

#[test]
fn the_header_timeout_of_a_spare_connection_starts_at_its_first_byte() {
    let bench = Bench::new();
    bench.state.may_be_spare.set(true);
    assert_eq!(bench.sweep(20), None);
    bench.state.record_read();
    assert_eq!(bench.sweep(30), None);
    bench.state.record_read();
    assert_eq!(bench.sweep(31), Some(Expired::Header));
}

#[test]
fn a_slow_head_times_out_with_408_even_if_bytes_keep_arriving() {
    let bench = Bench::new();
    bench.state.enter_phase(Phase::Head);
    for second in 1..=10 {
        assert_eq!(bench.sweep(second), None);
        bench.state.record_read();
    }
    bench.with_waker(|cx| bench.state.reader.record_blocked(cx, bench.clock.get()));
    assert_eq!(bench.sweep(11), Some(Expired::Header));
    assert!(bench.woken());
    assert_eq!(bench.state.take_head_timeout().map(|reject| reject.status), Some(408));
}

#[test]
fn the_timeout_of_a_pipelined_head_starts_when_the_previous_response_ends() {
    let bench = Bench::new();
    bench.state.record_read();
    let request = bench.state.begin_request();
    bench.state.enter_phase(Phase::Head);
    assert_eq!(bench.sweep(100), None);
    drop(request);
    assert_eq!(bench.sweep(110), None);
    assert_eq!(bench.sweep(111), Some(Expired::Header));
}

#[test]
fn the_time_that_a_client_takes_to_read_does_not_count_against_its_next_bytes() {
    for (phase, expired) in [(Phase::Head, Expired::Header), (Phase::Closing, Expired::Closing)] {
        let bench = Bench::new();
        bench.state.record_read();
        bench.state.enter_phase(phase);
        bench.with_waker(|cx| bench.state.writer.record_blocked(cx, bench.clock.get()));
        assert_eq!(bench.sweep(100), None);
        bench.state.record_write();
        assert_eq!(bench.sweep(110), None);
        assert_eq!(bench.sweep(111), Some(expired));
    }
}

#[test]
fn a_connection_does_not_time_out_while_heads_wait_in_the_codec() {
    for phase in [Phase::Head, Phase::Idle, Phase::Closing] {
        let bench = Bench::new();
        bench.state.record_read();
        bench.state.record_heads(1, false);
        bench.state.enter_phase(phase);
        assert_eq!(bench.sweep(100), None, "{phase:?}");
        drop(bench.state.begin_request());
        assert!(bench.sweep(200).is_some(), "{phase:?}");
    }
}

#[test]
fn a_half_closed_client_that_reads_late_has_the_time_of_any_other() {
    let bench = Bench::new();
    bench.state.enter_phase(Phase::Idle);
    bench.with_waker(|cx| bench.state.writer.record_blocked(cx, bench.clock.get()));
    assert!(bench.state.on_half_close(bench.clock.get()));
    assert_eq!((bench.sweep(300), bench.state.read_state.get()), (None, ReadState::Open));
    assert_eq!(bench.sweep(301), Some(Expired::Write));
}

#[test]
fn idleness_counts_from_the_last_byte_or_response() {
    let bench = Bench::new();
    bench.state.enter_phase(Phase::Idle);
    let request = bench.state.begin_request();
    assert_eq!(bench.sweep(1000), None);
    drop(request);
    assert_eq!(bench.sweep(1060), None);
    assert_eq!(bench.sweep(1061), Some(Expired::Idle));
    assert_eq!(bench.state.read_state.get(), ReadState::Eof);
}

#[test]
fn a_half_closed_client_gets_a_grace_period_for_the_rest_of_its_response() {
    let bench = Bench::new();
    assert!(!bench.state.on_half_close(bench.clock.get()));
    let _request = bench.state.begin_request();
    bench.state.begin_response();
    assert!(bench.state.on_half_close(bench.clock.get()));
    assert_eq!(bench.sweep(5), None);
    assert!(bench.state.on_half_close(bench.clock.get()));
    assert_eq!((bench.state.read_state.get(), bench.sweep(6)), (ReadState::Open, None));
    assert_eq!(bench.state.read_state.get(), ReadState::Eof);
}

#[test]
fn a_client_that_closes_well_after_its_request_is_probed_at_once() {
    let millis = |count| Mono::ZERO.after(Duration::from_millis(count));
    for phase in [Phase::Idle, Phase::Closing] {
        for (coarse, precise, is_probed) in [(100, 200, true), (100, 110, false), (0, 900, false)] {
            let bench = Bench::new();
            let _request = bench.state.begin_request();
            bench.state.enter_phase(phase);
            bench.clock.set(millis(coarse));
            assert!(bench.state.on_half_close(millis(precise)));
            assert_eq!(bench.state.inserts.has_pending(), is_probed, "{phase:?} {coarse} {precise}");
        }
    }
}

#[test]
fn a_half_closed_client_that_keeps_its_connection_alive_is_probed_instead_of_cut_off() {
    let bench = Bench::new();
    let _request = bench.state.begin_request();
    bench.state.enter_phase(Phase::Idle);
    assert!(bench.state.on_half_close(bench.clock.get()));
    assert_eq!((bench.sweep(4), bench.state.inserts.has_pending()), (None, false));
    assert_eq!((bench.sweep(6), bench.state.inserts.has_pending()), (None, true));
    assert_eq!(bench.state.read_state.get(), ReadState::Open);
}

#[test]
fn a_half_closed_client_does_not_expire_if_it_asked_to_close_the_connection() {
    let bench = Bench::new();
    let _request = bench.state.begin_request();
    bench.state.enter_phase(Phase::Closing);
    assert!(bench.state.on_half_close(bench.clock.get()));
    assert_eq!((bench.sweep(1000), bench.state.read_state.get()), (None, ReadState::Open));
}

#[test]
fn a_connection_is_not_between_requests_until_it_has_the_response() {
    let state = Bench::new().state;
    state.enter_phase(Phase::Idle);
    state.record_heads(1, false);
    drop(state.begin_request());
    assert!(!state.is_between_requests());
    state.begin_response();
    assert!(state.is_between_requests());
}

#[test]
fn a_half_closed_client_that_asked_to_close_is_probed_until_its_response_begins() {
    for is_responding in [false, true] {
        let bench = Bench::new();
        let _request = bench.state.begin_request();
        bench.state.enter_phase(Phase::Closing);
        bench.state.is_responding.set(is_responding);
        assert!(bench.state.on_half_close(bench.clock.get()));
        assert_eq!(bench.sweep(2), None);
        assert_eq!(bench.state.inserts.has_pending(), !is_responding);
    }
}

#[test]
fn a_client_that_closes_in_the_middle_of_its_last_response_has_left() {
    let bench = Bench::new();
    let _request = bench.state.begin_request();
    bench.state.enter_phase(Phase::Closing);
    bench.state.begin_response();
    assert_eq!(bench.sweep(2), None);
    assert!(bench.state.on_half_close(bench.clock.get()));
    assert_eq!((bench.sweep(8), bench.state.read_state.get()), (None, ReadState::Eof));
}

#[test]
fn a_body_times_out_only_while_a_reader_is_waiting() {
    let bench = Bench::new();
    bench.state.enter_phase(Phase::Body);
    let _request = bench.state.begin_request();
    assert_eq!(bench.sweep(1000), None);
    bench.with_waker(|cx| bench.state.reader.record_blocked(cx, bench.clock.get()));
    assert_eq!(bench.sweep(1300), None);
    bench.state.record_read();
    bench.with_waker(|cx| bench.state.reader.record_blocked(cx, bench.clock.get()));
    assert_eq!(bench.sweep(1600), None);
    assert_eq!(bench.sweep(1601), Some(Expired::Body));
    assert_eq!(bench.state.read_state.get(), ReadState::TimedOut);
}

#[test]
fn a_writer_that_waits_too_long_fails_and_progress_restarts_its_time() {
    let bench = Bench::new();
    bench.state.enter_phase(Phase::H2);
    let _request = bench.state.begin_request();
    bench.with_waker(|cx| bench.state.writer.record_blocked(cx, bench.clock.get()));
    assert_eq!(bench.sweep(300), None);
    bench.state.record_write();
    bench.with_waker(|cx| bench.state.writer.record_blocked(cx, bench.clock.get()));
    assert_eq!(bench.sweep(600), None);
    assert_eq!(bench.sweep(601), Some(Expired::Write));
    assert!(bench.woken() && bench.state.write_failed.get());
    assert_eq!(bench.sweep(602), None);
}

#[test]
fn an_idle_http2_connection_is_shut_down_gracefully_and_then_closed() {
    let bench = Bench::new();
    bench.state.enter_phase(Phase::H2);
    let request = bench.state.begin_request();
    assert_eq!(bench.sweep(100), None);
    drop(request);
    bench.state.record_read(); // A PING is not a request.
    assert_eq!(bench.sweep(160), None);
    assert_eq!(bench.sweep(161), Some(Expired::Idle));
    assert!(bench.state.wants_graceful());
    assert_eq!(bench.sweep(171), None);
    assert_eq!(bench.sweep(172), Some(Expired::Closing));
    assert_eq!(bench.state.read_state.get(), ReadState::Eof);
}

#[test]
fn a_tunnel_lives_as_long_as_a_byte_passes_either_way() {
    let bench = Bench::new();
    bench.state.enter_phase(Phase::Tunnel);
    assert_eq!(bench.sweep(300), None);
    bench.state.record_write();
    assert_eq!(bench.sweep(600), None);
    assert_eq!(bench.sweep(601), Some(Expired::Tunnel));
}

#[test]
fn only_the_upgrade_request_can_grant_the_upgrade_and_dropping_it_refuses() {
    let bench = Bench::new();
    let state = &bench.state;
    state.record_heads(2, true);
    let first = state.begin_request();
    let second = state.begin_request();
    assert!(!first.grant_upgrade());
    drop(first);
    assert_eq!(state.decision.get(), UpgradeDecision::Pending);
    drop(second);
    assert_eq!(state.decision.get(), UpgradeDecision::Refused);

    state.record_heads(1, true);
    let third = state.begin_request();
    assert!(third.grant_upgrade());
    drop(third);
    assert!(state.decision.get() == UpgradeDecision::Granted);
}

#[test]
fn a_rejection_is_attached_only_to_the_rejected_request() {
    let bench = Bench::new();
    let refusal = Reject::new(RejectReason::Host);
    bench.state.record_heads(1, false);
    bench.state.record_refused_head(refusal, b"");
    let first = bench.state.begin_request();
    let second = bench.state.begin_request();
    assert_eq!((first.reject(), second.reject()), (None, Some(refusal)));
}

#[test]
fn the_driver_is_woken_when_it_should_end_the_connection() {
    let bench = Bench::new();
    let mut wanted = std::pin::pin!(std::future::poll_fn(|cx| bench.state.poll_graceful_requested(cx)));
    let waker = Waker::from(Arc::clone(&bench.woken));
    let mut cx = Context::from_waker(&waker);
    assert!(wanted.as_mut().poll(&mut cx).is_pending());
    bench.state.request_graceful();
    assert!(bench.woken());
    assert!(wanted.as_mut().poll(&mut cx).is_ready());
}
