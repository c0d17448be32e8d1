//! The version that a request goes to during a canary: another service, or other instances of the same one. If no
//! instance of that version takes it, it goes to the other version instead of failing. With `failover`, the other targets of
//! a split follow in the same way.

use std::sync::Arc;

use http::HeaderMap;

use crate::request::{
    admit::stand_in,
    record::{
        RequestRecord,
        attempt_outcome::{CANARY_UNKNOWN, classify, reports, reports_full_store},
    },
    send::{AttemptResult, RequestInProgress, RetryLoop},
};
use outrigger_policy::{affinity::SessionId, retry::Cause};
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, Destination, Forward, Protocol, Route, SelectionId, Version, Versions};
use outrigger_telemetry::metrics::WatchedRequests;
use outrigger_types::Mono;

/// The destination of a route that has a request.
pub(crate) struct Side {
    pub(crate) index: usize,
    /// The sticky key of the request.
    key: Option<u64>,
    /// The fields of the request before the edits of this destination, if another one may get it. They may be secrets.
    unedited: Option<Box<HeaderMap>>,
}

impl Side {
    /// Edits the `headers` of a request for the destination at `index`.
    #[inline]
    pub(crate) fn enter(forward: &Forward, index: usize, key: Option<u64>, headers: &mut HeaderMap) -> Self {
        let mut unedited = None;
        if let Some(edits) = &forward.shares[index].headers {
            unedited = forward.failover.then(|| Box::new(headers.clone()));
            edits.request.apply(headers);
        }
        if forward.destinations[index].fallback.is_some() {
            stand_in::announce(headers, forward, index);
        }
        Self { index, key, unedited }
    }

    fn move_to(&mut self, forward: &Forward, index: usize, headers: &mut HeaderMap) {
        // Without `failover`, it moves between versions, which have the same edits.
        if forward.failover {
            if let Some(unedited) = self.unedited.take() {
                *headers = *unedited;
            }
            *self = Self::enter(forward, index, self.key, headers);
        }
        self.index = index;
        stand_in::announce(headers, forward, index);
    }
}

/// Returns the destination `chosen`, or, if it has no available endpoint, one of its [`substitutes`]. `roll` chooses among
/// them.
#[inline]
pub(crate) fn available_or_substitute(forward: &Forward, chosen: usize, roll: impl FnOnce() -> u64) -> usize {
    let Some(meant) =
        forward.destinations.get(chosen).filter(|one| one.fallback.is_some() || forward.failover)
    else {
        return chosen;
    };
    let now = clock::now();
    if is_available(meant, now) {
        return chosen;
    }
    let serving = by_weight(&serving_destinations(forward, chosen, now), roll()).unwrap_or(chosen);
    if let Some(watched) = meant.metrics.watched().filter(|_| serving != chosen && meant.fallback.is_some()) {
        watched.record_diverted();
    }
    serving
}

/// The destinations that get the requests for `chosen` at `now`, with their weights. Never empty.
pub(crate) fn serving_destinations(forward: &Forward, chosen: usize, now: Mono) -> Vec<(usize, u32)> {
    let found = substitutes(forward, chosen, &[], now);
    if found.is_empty() { vec![(chosen, 1)] } else { found }
}

/// The destinations outside of `tried` for a request that is meant for `chosen`, with their weights: the first available one
/// of it and its previous versions, or else with `failover` all other available ones. If none is available, the same with
/// those that have any endpoint.
fn substitutes(forward: &Forward, chosen: usize, tried: &[usize], now: Mono) -> Vec<(usize, u32)> {
    let find = |accepts: &dyn Fn(&Destination) -> bool| -> Vec<(usize, u32)> {
        let takes =
            |index: &usize| !tried.contains(index) && forward.destinations.get(*index).is_some_and(accepts);
        let previous = |index: &usize| forward.destinations.get(*index)?.fallback.filter(|one| one < index);
        if let Some(version) = std::iter::successors(Some(chosen), previous).find(takes) {
            return vec![(version, 1)];
        }
        let weights = forward.shares.iter().map(|share| share.weight).enumerate();
        weights.filter(|(index, weight)| forward.failover && *weight > 0 && takes(index)).collect()
    };
    let available = find(&|one| is_available(one, now));
    if available.is_empty() {
        find(&|one| !one.cluster.selection(one.selection).is_empty())
    } else {
        available
    }
}

fn is_available(destination: &Destination, now: Mono) -> bool {
    destination.cluster.has_available(destination.selection, now)
}

/// Chooses one of `candidates` by their weights; the same one for the same `roll`.
pub(crate) fn by_weight(candidates: &[(usize, u32)], roll: u64) -> Option<usize> {
    let total: u64 = candidates.iter().map(|(_, weight)| u64::from(*weight)).sum();
    // The low bits of a sticky key have chosen the destination that is replaced.
    let mut remaining = (roll >> 32).checked_rem(total)?;
    let found = candidates
        .iter()
        .find(|(_, weight)| remaining.checked_sub(u64::from(*weight)).map(|rest| remaining = rest).is_none());
    found.map(|(index, _)| *index)
}

/// The next destination of a tunnel that those in `tried` could not take. A canary to another service does not apply to tunnels.
pub(crate) fn next_for_tunnel(forward: &Forward, tried: &[usize], roll: u64) -> Option<usize> {
    let originals =
        (0..forward.destinations.len()).filter(|index| forward.destinations[*index].fallback.is_none());
    let weight = |index: usize| {
        let is_its = |at: &usize| {
            forward.original(*at).is_some_and(|one| std::ptr::eq(one, &forward.destinations[index]))
        };
        (0..forward.shares.len()).filter(is_its).map(|at| forward.shares[at].weight).sum()
    };
    let is_tcp = |index: &usize| forward.destinations[*index].cluster.params.protocol == Protocol::Tcp;
    let untried = originals.filter(|index| !tried.contains(index) && is_tcp(index));
    let (available, others): (Vec<_>, Vec<_>) = untried
        .map(|index| (index, weight(index)))
        .partition(|(index, _)| is_available(&forward.destinations[*index], clock::now()));
    by_weight(&available, roll).or_else(|| by_weight(&others, roll))
}

/// Returns the endpoints of `destination` for a request: those of one version if the service has a canary by tags.
/// Requests with the same `key` get the same version.
pub(crate) fn select(
    Destination { cluster, selection, .. }: &Destination,
    key: Option<u64>,
    session: Option<SessionId>,
    record: &mut RequestRecord,
) -> SelectionId {
    let Some(versions) = cluster.versions.as_ref().filter(|_| *selection == SelectionId::ALL) else {
        return *selection;
    };
    let roll = key.map_or_else(|| record.downstream.worker.rng.borrow_mut().u8(0..100), roll_of);
    let intended = versions.intended(cluster, roll, session, record.started);
    let serving = versions.serving(cluster, intended, session, clock::now());
    if intended == Version::New && serving != intended {
        versions.requests.new.record_diverted();
    }
    record.canary = Some((Arc::clone(&versions.requests), serving));
    versions.selection(serving)
}

/// Tries the other versions of the service of `side`, and then its [`substitutes`], until one processes the request. Only then it
/// waits for a first instance. Returns `None` if the request was denied in the meantime because the rules changed.
pub(crate) async fn fall_back<'a>(
    retries: &mut RetryLoop<'a>,
    (route, forward, side): (&Arc<Route>, &'a Forward, &mut Side),
    in_progress: &mut RequestInProgress<'_>,
    mut result: Option<AttemptResult>,
) -> Option<AttemptResult> {
    retries.preferred = None;
    retries.has_lost_home.set(true);
    let mut tried = Vec::new();
    loop {
        let failed = &forward.destinations[side.index];
        result = try_other_versions(retries, &failed.cluster, in_progress, result).await;
        if !may_go_elsewhere(retries, result.as_ref(), in_progress) {
            return result;
        }
        tried.push(side.index);
        let roll = side.key.unwrap_or_else(|| retries.downstream.worker.rng.borrow_mut().u64(..));
        let (index, permit) = loop {
            let Some(index) = by_weight(&substitutes(forward, side.index, &tried, clock::now()), roll) else {
                if retries.cluster.params.wait_for_instance.is_zero() {
                    return result;
                }
                drop(result);
                retries.has_fallback = false;
                return retries.run_while_allowed(in_progress).await;
            };
            match forward.destinations[index].cluster.try_begin_request() {
                Some(permit) => break (index, permit),
                None => tried.push(index),
            }
        };
        count_loss(failed, result, in_progress.record);
        let next @ Destination { cluster, metrics, calls, .. } = &forward.destinations[index];
        side.move_to(forward, index, &mut in_progress.outgoing.head.headers);
        in_progress.record.service_permit = Some(permit);
        in_progress.record.set_route(route, Some(&cluster.params.name));
        in_progress.record.set_metrics(metrics);
        cluster.live.budget().deposit(clock::now());
        retries.selection = select(next, side.key.or(retries.key), None, in_progress.record);
        (retries.cluster, retries.policy) = (cluster, &calls.retry);
        retries.job = retries.kind.and_then(|kind| cluster.live.job_time(kind));
        result = retries.run_while_allowed(in_progress).await;
    }
}

/// Tries the other versions of `cluster`, if it has a canary by tags, while none has processed the request.
async fn try_other_versions(
    retries: &mut RetryLoop<'_>,
    cluster: &Cluster,
    in_progress: &mut RequestInProgress<'_>,
    mut result: Option<AttemptResult>,
) -> Option<AttemptResult> {
    let (Some(versions), Some((_, first))) = (&cluster.versions, &in_progress.record.canary) else {
        return result;
    };
    let mut tried = vec![*first];
    while may_go_elsewhere(retries, result.as_ref(), in_progress)
        && let Some(next) = untried_version(cluster, versions, &tried)
    {
        if let Some((requests, version)) = &mut in_progress.record.canary {
            version.counters(requests).inspect(|counters| counters.record_unreachable());
            *version = next;
        }
        tried.push(next);
        retries.selection = versions.selection(next);
        // Frees the connection of the unwanted response.
        drop(result);
        result = retries.run_while_allowed(in_progress).await;
    }
    result
}

/// Tells the canaries of `failed` that it has lost a request, and frees the connection of its `result`.
fn count_loss(failed: &Destination, result: Option<AttemptResult>, record: &mut RequestRecord) {
    // A version whose sidecar is behind has not failed; it is not available yet.
    let is_behind = result.and_then(Result::ok).is_some_and(|upstream| reports(&upstream, CANARY_UNKNOWN));
    let count =
        if is_behind { WatchedRequests::record_diverted } else { WatchedRequests::record_unreachable };
    failed.metrics.watched().inspect(|watched| count(watched));
    if let Some((requests, version)) = record.canary.take() {
        version.counters(&requests).inspect(|counters| count(counters));
    }
}

/// The next version with an available endpoint that is in none of the versions `tried`.
fn untried_version(cluster: &Cluster, versions: &Versions, tried: &[Version]) -> Option<Version> {
    let (endpoints, now) =
        (|version| cluster.selection(versions.selection(version)).endpoints(), clock::now());
    let is_tried =
        |endpoint| tried.iter().flat_map(|one| endpoints(*one)).any(|one| Arc::ptr_eq(one, endpoint));
    let mut order = tried.first()?.order().into_iter();
    order.find(|version| {
        cluster.has_available(versions.selection(*version), now) && !endpoints(*version).all(is_tried)
    })
}

/// Whether no application has processed the request, and it can be sent again.
pub(crate) fn may_go_elsewhere(
    retries: &RetryLoop<'_>,
    result: Option<&AttemptResult>,
    in_progress: &RequestInProgress<'_>,
) -> bool {
    let failure = result.and_then(|result| match result {
        Ok(upstream) if reports_full_store(upstream) => None,
        Ok(upstream) => classify(upstream, in_progress.outgoing.grpc),
        Err(error) => Some(error.failure),
    });
    failure.is_some_and(|failure| {
        retries.may_resend(Cause::VersionFailed(failure), in_progress.outgoing).is_ok()
    })
}

/// Maps a key to a number below 100. Splits, zones and balancers use the same key, so this mixes its bits differently.
pub(crate) fn roll_of(key: u64) -> u8 {
    let mixed = (key ^ (key >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    u8::try_from(((mixed >> 32) * 100) >> 32).unwrap_or_default()
}
