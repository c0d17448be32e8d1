//! A request that an instance has declined, or may decline: its condition, and the search for another place (ADR 0085, 0086).

use std::{cell::Cell, sync::Arc, time::Duration};

use http_body::Body as _;

use super::{AttemptHistory, AttemptResult, RequestInProgress, RetryLoop, trial::Trial};
use crate::{
    message::error::ProxyError,
    request::{
        record::{Choice, attempt_outcome},
        waiting,
    },
    upstream::{
        attempt::{Lease, UpstreamRequest, UpstreamResponse},
        link::Pending,
        search::{Found, Search, Wanted, has_instance},
    },
};
use outrigger_policy::{
    balance::BalanceParams,
    queue::{Condition, Declined},
    retry::{Failure, RetryParams},
    usual::RequestKind,
};
use outrigger_rt::clock;
use outrigger_snapshot::{Endpoint, EndpointId};
use outrigger_types::Mono;

/// Why the retry loop cannot simply go on with an attempt.
pub(super) enum Detour {
    /// The endpoint with this index is busy, or probably is.
    Ask(usize),
    /// The endpoint with this index has no free slot.
    Wait(usize),
    /// The endpoint with this index has declined the request, with this response.
    Declined(usize, Declined, Box<UpstreamResponse>),
    /// The service has no instance, or none could be reached.
    NoInstance,
}

/// What the detours of a request have found.
#[derive(Default)]
pub(super) struct Placement {
    /// The endpoint for the next attempt.
    pub(super) index: Option<usize>,
    /// The condition of the next attempt, if it is not the usual one.
    condition: Option<Condition>,
    /// Keeps the slot that was granted for it.
    offer: Option<Pending>,
    /// When the request first began to wait for a slot.
    since: Option<Mono>,
}

impl Placement {
    /// Returns the slot, if the attempt has not used it.
    pub(super) fn end_attempt(&mut self) {
        self.offer.take().into_iter().for_each(Pending::withdraw);
    }
}

impl RetryLoop<'_> {
    /// Returns the condition of an attempt at `endpoint`; `None` if that has no sidecar, or is the only possible destination of
    /// a redirected connection.
    #[inline]
    pub(super) fn condition(
        &self,
        (endpoint, choice): (&Endpoint, Choice),
        trial: &Trial,
        history: &mut AttemptHistory,
        now: Mono,
    ) -> Option<Condition> {
        let planned = history.placement.as_mut().and_then(|placement| placement.condition.take());
        if !self.cluster.tls.has_sidecar(&endpoint.address) {
            return None;
        }
        // A trial is there to test the endpoint.
        let may_skip = choice == Choice::Balanced && !trial.checks_status && self.has_other_place(history);
        let level = || self.may_ask(history).then(|| self.cluster.live.asking().level(now)).flatten();
        planned.or_else(|| {
            Some(if may_skip { level().map_or(Condition::Fit, Condition::Idle) } else { Condition::Any })
        })
    }

    /// Whether the request, which has its condition, asks for the load of the instances before it is sent.
    #[inline]
    pub(super) fn asks_first(&self, outgoing: &UpstreamRequest, now: Mono) -> bool {
        matches!(outgoing.condition, Some(Condition::Idle(_)))
            && self.cluster.live.asking().asks_first(self.job, now)
    }

    /// Returns why the sidecar of an endpoint has declined the request, if it has.
    #[inline]
    pub(super) fn declined(
        &self,
        upstream: &UpstreamResponse,
        outgoing: &UpstreamRequest,
    ) -> Option<Declined> {
        let may_decline = outgoing.condition.is_some_and(|condition| condition != Condition::Wait);
        may_decline
            .then(|| attempt_outcome::declined(upstream, self.grpc))
            .flatten()
            .filter(|_| outgoing.body.is_replayable())
    }

    /// Whether a request that began at `started` has to wait for an instance.
    #[inline]
    pub(super) fn lacks_instance(&self, started: Mono, now: Mono) -> bool {
        let patience = self.patience_for_instance();
        !patience.is_zero() && now.since(started) < patience && !has_instance(self.cluster, self.selection)
    }

    /// Whether it does so after its last attempt has failed: the mesh may not know yet that the instances are gone.
    pub(super) fn may_await_instance(&self, failure: Failure, in_progress: &RequestInProgress<'_>) -> bool {
        failure.is_unsent()
            && in_progress.outgoing.body.is_replayable()
            && clock::now().since(in_progress.record.started) < self.patience_for_instance()
    }

    #[inline]
    fn patience_for_instance(&self) -> Duration {
        if self.has_fallback { Duration::ZERO } else { self.cluster.params.wait_for_instance }
    }

    #[inline]
    pub(super) fn may_ask(&self, history: &AttemptHistory) -> bool {
        history.placement.is_none() && matches!(self.cluster.params.balance, BalanceParams::PeakEwma)
    }

    #[inline]
    fn has_other_place(&self, history: &AttemptHistory) -> bool {
        !self.is_bound() && self.has_untried(history, 1) && history.unsent < RetryParams::MAX_UNSENT
    }

    /// Prepares `history` for the next attempt. Returns the result of the request if it has ended meanwhile, or if it was
    /// finished with a newer snapshot of its service.
    pub(super) async fn take_detour(
        &self,
        detour: Detour,
        in_progress: &mut RequestInProgress<'_>,
        history: &mut AttemptHistory,
    ) -> Option<AttemptResult> {
        let worker = &self.downstream.worker;
        let tried = history.endpoints().iter().filter_map(|index| self.id_of(*index)).collect();
        let mut search = Search {
            pools: &worker.pools,
            snapshots: &worker.snapshot,
            cluster: Arc::clone(self.cluster),
            selection: self.selection,
            tried,
            rng: worker.rng.borrow_mut().fork(),
        };
        if let Err(error) = self.find_place(detour, &mut search, in_progress, history).await {
            return Some(Err(error));
        }
        if Arc::ptr_eq(&search.cluster, self.cluster) {
            return None;
        }
        let moved = |index: usize| search.index_of(self.id_of(index)?);
        history.endpoints.iter_mut().for_each(|index| *index = moved(*index).unwrap_or(usize::MAX));
        let preferred = self.preferred.and_then(moved);
        let has_lost_home =
            Cell::new(self.has_lost_home.get() || preferred.is_some() != self.preferred.is_some());
        let (cluster, selection) = (&search.cluster, search.selection);
        let successor = RetryLoop { cluster, selection, preferred, has_lost_home, ..*self };
        let result = Box::pin(successor.run(in_progress, history)).await;
        self.has_lost_home.set(successor.has_lost_home.get());
        Some(result)
    }

    async fn find_place(
        &self,
        mut detour: Detour,
        search: &mut Search<'_>,
        in_progress: &mut RequestInProgress<'_>,
        history: &mut AttemptHistory,
    ) -> Result<(), ProxyError> {
        let RequestInProgress { outgoing, deadline, record } = in_progress;
        loop {
            detour = match detour {
                Detour::Declined(index, declined, upstream) => {
                    record.forget_attempt();
                    let Some(next) = self.after_decline(index, declined, *upstream, history) else {
                        return Ok(());
                    };
                    next
                }
                Detour::Ask(index) => {
                    let least = search.ask(index, self.kind.unwrap_or(RequestKind::CONNECTION)).await.least;
                    history.placement.get_or_insert_default().index = least;
                    if least.is_some() {
                        return Ok(());
                    }
                    Detour::Wait(index)
                }
                Detour::Wait(index) => {
                    let placement = history.placement.get_or_insert_default();
                    let wanted = Wanted {
                        drawn: self.cluster.endpoints[index].live.id(),
                        is_bound: self.key.is_some() || self.preferred == Some(index),
                        priority: outgoing.priority,
                        is_stream: false,
                        since: *placement.since.get_or_insert_with(clock::now),
                    };
                    let found =
                        waiting::wait(self.cluster, deadline, record, search.wait_for_slot(wanted)).await?;
                    let Found { endpoint, grant } = found
                        .map_err(ProxyError::queue_refused)?
                        .unwrap_or(Found { endpoint: wanted.drawn, grant: None });
                    placement.index = search.index_of(endpoint);
                    let granted =
                        grant.as_ref().map_or(Condition::Wait, |(ticket, _)| Condition::Granted(*ticket));
                    placement.condition = placement.index.and(Some(granted));
                    placement.offer = grant.map(|(_, offer)| offer);
                    return Ok(());
                }
                Detour::NoInstance => {
                    *history = AttemptHistory::default();
                    let end = record.started.after(self.cluster.params.wait_for_instance);
                    return waiting::wait(self.cluster, deadline, record, search.wait_for_instance(end))
                        .await;
                }
            };
        }
    }

    /// Returns what follows a decline; `None` if that is the next attempt.
    fn after_decline(
        &self,
        index: usize,
        declined: Declined,
        upstream: UpstreamResponse,
        history: &mut AttemptHistory,
    ) -> Option<Detour> {
        let (now, asking) = (upstream.head_received_at, self.cluster.live.asking());
        asking.note_round_trip(now.since(upstream.request_sent_at), now);
        if let (Lease::Http1(lease), true) = (upstream.lease, upstream.response.body().is_end_stream()) {
            lease.release(now);
        }
        match declined {
            Declined::Busy(work) if asking.is_worth(work, now) && self.may_ask(history) => {
                Some(Detour::Ask(index))
            }
            Declined::Busy(_) if self.may_ask(history) => {
                history.placement.get_or_insert_default().index = Some(index);
                None
            }
            Declined::Unfit if self.has_other_place(history) => {
                history.endpoints.push(index);
                history.unsent += 1;
                // If no other is available, this one is better than one that is known to be unhealthy.
                history.last_unsent = false;
                None
            }
            // Also for an answer that does not fit the condition, which must not cause an endless loop.
            Declined::Full | Declined::Busy(_) | Declined::Unfit => Some(Detour::Wait(index)),
        }
    }

    fn id_of(&self, index: usize) -> Option<EndpointId> {
        self.cluster.endpoints.get(index).map(|endpoint| endpoint.live.id())
    }
}
