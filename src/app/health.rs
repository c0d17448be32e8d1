//! Outcome of this sidecar's requests and its applied configuration. The leader of the store collects both to observe
//! the effect of a change.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{
    shared::RecordState,
    state::{ProcessState, Running},
};
use crate::{
    membership::{Facts, Member, MemberState, MembershipView},
    policy::rollout::RequestStats,
    store::{NodeCallError, Store},
    telemetry::metrics::{Registry, Totals},
    types::Mono,
};

/// RPC method: health of a sidecar.
pub(crate) const HEALTH_METHOD: &str = "health";
/// Timeout for the response of one sidecar.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// Most sidecars that are queried.
pub(crate) const MAX_QUERIED: usize = 200;
/// Interval of the samples, and how many are kept: those of one minute.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const MAX_SAMPLES: usize = 7;
/// Most rejected entries in a response.
const MAX_REJECTED: usize = 50;

/// Health of one sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Health {
    /// Counts of all requests since the start.
    pub(crate) all: RequestStats,
    /// Counts of the last minute.
    pub(crate) minute: RequestStats,
    /// Revision of the shared configuration that it applies.
    pub(crate) revision: u64,
    /// Rejected entries by key, with their error code. The full reason quotes the entry and must not be stored.
    pub(crate) left_out: BTreeMap<String, String>,
}

/// Samples of this sidecar's counts during the last minute.
#[derive(Debug, Default)]
pub(crate) struct LastMinute(Mutex<VecDeque<(Mono, RequestStats)>>);

impl LastMinute {
    /// Takes a sample if one is due. Called every second.
    pub(crate) fn sample(&self, registry: &Registry, now: Mono) {
        let mut samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if samples.back().is_none_or(|(at, _)| now.since(*at) >= SAMPLE_INTERVAL) {
            samples.push_back((now, numbers(registry.totals())));
            if samples.len() > MAX_SAMPLES {
                samples.pop_front();
            }
        }
    }

    fn delta_to(&self, all: &RequestStats) -> RequestStats {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        samples.front().map(|(_, before)| all.since(before)).unwrap_or_default()
    }
}

fn numbers(totals: Totals) -> RequestStats {
    let Totals { requests, errors, rejected: refused, latency_buckets: waits } = totals;
    let micros = |nanos: u64| if nanos == u64::MAX { nanos } else { nanos / 1000 };
    let waits = waits.into_iter().map(|(nanos, count)| (micros(nanos), count)).collect();
    RequestStats { requests, errors, refused, waits }
}

/// Health of this sidecar.
pub(crate) fn local(state: &ProcessState, registry: &Registry) -> Health {
    let Running { shared, .. } = state.running();
    let all = numbers(registry.totals());
    let reason = |state: &RecordState| match state {
        RecordState::Quarantined { reason, .. } => reason.split(':').next().map(str::to_owned),
        RecordState::Applied | RecordState::Elsewhere => None,
    };
    let left_out =
        shared.records.iter().filter_map(|record| Some((record.record.key(), reason(&record.state)?)));
    Health {
        minute: state.last_minute.delta_to(&all),
        all,
        revision: shared.revision.0,
        left_out: left_out.take(MAX_REJECTED).collect(),
    }
}

/// Other members that are alive and use the store, so that they can be queried.
pub(crate) fn queryable_members(view: &MembershipView) -> impl Iterator<Item = &Arc<Member>> {
    view.members.iter().filter(|one| {
        view.own != Some(one.id)
            && one.state == MemberState::Alive
            && one.facts.as_ref().is_some_and(|facts| facts.store.is_some())
    })
}

/// Sends `request` to these sidecars. Returns their names, member IDs and responses.
pub(crate) async fn query_members(
    store: &Store,
    members: impl Iterator<Item = &Arc<Member>>,
    method: &'static str,
    request: Bytes,
) -> Vec<(Arc<str>, u64, Result<Bytes, NodeCallError>)> {
    let Some(store) = store.embedded() else { return Vec::new() };
    let members = members.filter_map(|member| Some((member.id.0, Arc::clone(member.facts.as_ref()?))));
    let query = |(id, facts): (u64, Arc<Facts>)| {
        let response = store.call_node(id, method, request.clone(), RPC_TIMEOUT);
        async move { (Arc::clone(&facts.node), id, response.await) }
    };
    let queries: Vec<_> = members.map(query).collect();
    join_all(queries).await
}

/// Health of all sidecars by name, including this one. Those that did not respond are missing.
pub(crate) async fn collect_all(
    store: &Store,
    view: &MembershipView,
    state: &ProcessState,
    registry: &Registry,
) -> BTreeMap<Arc<str>, Health> {
    let responses =
        query_members(store, queryable_members(view).take(MAX_QUERIED), HEALTH_METHOD, Bytes::new()).await;
    let parse = |(node, _, response): (_, _, Result<Bytes, _>)| {
        Some((node, serde_json::from_slice(&response.ok()?).ok()?))
    };
    let own = (Arc::clone(state.running().bundle.node()), local(state, registry));
    responses.into_iter().filter_map(parse).chain([own]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_minute_is_counted_from_the_oldest_note() {
        let minute = LastMinute::default();
        let numbers = |requests| RequestStats { requests, ..RequestStats::default() };
        assert_eq!(minute.delta_to(&numbers(5)), numbers(0), "nothing is known of a minute ago");
        let registry = Registry::new(100, 1);
        let at = |seconds: u64| Mono::from_nanos(seconds * 1_000_000_000);
        for second in 0..100 {
            minute.sample(&registry, at(second));
        }
        let samples = minute.0.lock().unwrap();
        let times: Vec<u64> = samples.iter().map(|(at, _)| at.as_nanos() / 1_000_000_000).collect();
        assert_eq!(times, [30, 40, 50, 60, 70, 80, 90]);
    }
}
