//! Which endpoint gets the next attempt of a request, and whether its session stays where it is.

use super::{AttemptHistory, AttemptResult, RetryLoop, outcome_of_result};
use crate::{message::error::ProxyError, request::record::Choice, upstream::attempt::UpstreamRequest};
use outrigger_policy::{classify::Outcome, load::Length, retry::Failure};
use outrigger_rt::clock;
use outrigger_snapshot::{Admission, Endpoint};
use outrigger_types::Mono;

impl RetryLoop<'_> {
    /// Chooses an endpoint, in this order: the one that asking or waiting has found; that of the session; an available one that was not tried; an available one that
    /// was tried, if it was reachable; any endpoint, even an ejected or unhealthy one, since failing without an attempt
    /// would be worse.
    pub(super) fn choose(
        &self,
        history: &mut AttemptHistory,
        outgoing: &UpstreamRequest,
        now: Mono,
    ) -> Option<((usize, Admission), Choice)> {
        let force = |index: usize| {
            let endpoint = &self.cluster.endpoints[index];
            (index, endpoint.admit(now).unwrap_or_else(|| endpoint.force_admit(now)))
        };
        if let Some(index) = history.placement.as_mut().and_then(|placement| placement.index.take()) {
            return Some((
                force(index),
                if self.preferred == Some(index) { Choice::Affinity } else { Choice::Balanced },
            ));
        }
        let tried = history.endpoints();
        let is_first_choice = tried.is_empty() || (history.stays_home && tried.len() == 1);
        if let Some(index) = self.preferred.filter(|_| is_first_choice) {
            return Some((force(index), Choice::Affinity));
        }
        let chosen = if tried.is_empty() && self.is_testable(outgoing) && self.is_usual() {
            self.cluster.live.note_testable_request(now);
            if let Some(chosen) = self.choose_for_test(history, now) {
                return Some((chosen, Choice::Test));
            }
            None
        } else {
            self.choose_trusted(tried, now)
        };
        if let Some(chosen) = chosen.or_else(|| self.choose_available(tried, now)) {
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

    #[inline]
    fn choose_for_test(&self, history: &AttemptHistory, now: Mono) -> Option<(usize, Admission)> {
        let may_test = Length::of(self.job) == Length::Brief && self.may_ask(history);
        may_test.then(|| {
            self.cluster.admit_test(self.selection, now, &mut self.downstream.worker.rng.borrow_mut())
        })?
    }

    /// Passes over endpoints in doubt, for an attempt that cannot test them at no risk. If no other request can, it takes
    /// the risk, but only after the endpoint's rest.
    #[inline]
    fn choose_trusted(&self, tried: &[usize], now: Mono) -> Option<(usize, Admission)> {
        let live = &self.cluster.live;
        if self.cluster.endpoints.len() < 2 || self.key.is_some() {
            return None;
        }
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        let is_trusted = |one: &Endpoint| {
            let record = one.live.track_record();
            let rests = || record.needs_rest(now) && self.cluster.is_mostly_trusted(self.selection, now);
            !(record.is_in_doubt(now) && (live.has_testable_requests(now) || rests()))
        };
        self.cluster.admit_if(self.selection, tried, (None, Length::of(self.job)), now, rng, is_trusted)
    }

    fn choose_any(&self, tried: &[usize], now: Mono) -> Option<(usize, Admission)> {
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        self.cluster.admit_any(self.selection, tried, now, rng)
    }

    pub(super) fn choose_available(&self, tried: &[usize], now: Mono) -> Option<(usize, Admission)> {
        let rng = &mut *self.downstream.worker.rng.borrow_mut();
        self.cluster.admit_if(self.selection, tried, (self.key, Length::of(self.job)), now, rng, |_| true)
    }

    /// Whether there are untried endpoints, after `more` further attempts.
    pub(super) fn has_untried(&self, history: &AttemptHistory, more: usize) -> bool {
        history.attempts() + more < self.cluster.selection(self.selection).len()
    }

    /// Returns the error if no endpoint can be chosen.
    pub(super) fn no_endpoint_error(&self, now: Mono) -> ProxyError {
        let probe = self.cluster.earliest_probe(self.selection, now);
        probe.map_or_else(ProxyError::no_endpoint, |at| ProxyError::circuit_open(at.since(now)))
    }

    /// Decides what a failed attempt at its own endpoint means for a session. The session moves if the endpoint cannot
    /// be reached, or if it has served nobody for a while and fails this request too.
    pub(super) fn judge_home(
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
        history.stays_home = !is_lost && history.attempts() == 1;
    }

    /// Tells the first endpoint of a request if `responder` has answered in its place.
    #[inline]
    pub(super) fn note_outdone(&self, history: &AttemptHistory, responder: usize) {
        let first = history.endpoints().first().filter(|first| **first != responder);
        if let Some(first) = first.and_then(|first| self.cluster.endpoints.get(*first)) {
            first.live.track_record().note_outdone(clock::now());
        }
    }

    pub(super) fn cannot_serve(&self, endpoint: &Endpoint, now: Mono) -> bool {
        endpoint.live.track_record().cannot_serve(self.is_usual(), now)
    }

    /// Whether the service usually answers such a request promptly.
    pub(super) fn is_usual(&self) -> bool {
        self.kind.is_some_and(|kind| self.cluster.live.is_usual(kind))
    }
}
