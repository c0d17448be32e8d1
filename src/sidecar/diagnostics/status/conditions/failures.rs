//! Counts the failed requests and connections of the journal by the way in which they went wrong, and notes when each way began.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use super::{streak::MAX_PAUSE, trend::Trends};
use crate::{
    diagnosis::observations::{FAULT_DELAY, Failures},
    status::endpoint_state::{unix, wall_time},
};
use outrigger_directory::{NO_ROUTE, PASSTHROUGH};
use outrigger_journal::{Entry, Journal};
use outrigger_snapshot::{MeshSnapshot, RouteAction};
use outrigger_types::{Direction, Flag, Hop, Mono};

#[derive(Debug, Default)]
pub(super) struct FailureGroups {
    /// By direction, peer, route and reason.
    groups: BTreeMap<(bool, String, String, &'static str), Group>,
    checked: Mono,
    /// The delays that each route had injected at the last check. Its counter outlives its `fault`, and so does this.
    delays: BTreeMap<Arc<str>, u64>,
}

#[derive(Debug, Default)]
struct Group {
    failures: Failures,
    last: Mono,
    /// How many each recent second has added.
    added: VecDeque<(Mono, u32)>,
}

impl Group {
    fn count(&mut self, count: u32, ended: Mono, now: Mono) {
        self.last = self.last.max(ended);
        match self.added.back_mut() {
            Some((at, sum)) if now.since(*at).as_secs() == 0 => *sum = sum.saturating_add(count),
            _ => self.added.push_back((now, count)),
        }
        self.failures.total = self.failures.total.saturating_add(count);
        self.failures.last = unix(wall_time(self.last));
    }
}

impl FailureGroups {
    /// Adds the delays that routes have begun since the last check. The journal would have them only after their end, by when the
    /// application seems to hang. Call it before [`Self::update`].
    pub(super) fn add_delays(&mut self, snapshot: &MeshSnapshot, now: Mono) {
        for route in snapshot.built_routes() {
            let Some(fault) = &route.traffic.fault else { continue };
            let delays = fault.metrics.delays();
            let new = delays.saturating_sub(self.delays.insert(Arc::clone(&route.name), delays).unwrap_or(0));
            let called = match &route.action {
                _ if new == 0 => continue,
                RouteAction::Forward(forward) => forward.shares.iter().max_by_key(|share| share.weight),
                RouteAction::Redirect(..) | RouteAction::Direct(..) => None,
            };
            let (peer, route) = (called.map_or(NO_ROUTE, |share| &share.service), &*route.name);
            let group = self.groups.entry((false, peer.into(), route.into(), FAULT_DELAY)).or_default();
            if group.failures.total == 0 || now.since(group.last) > RECENT {
                let (peer, route, reason) = (peer.to_owned(), route.to_owned(), FAULT_DELAY.to_owned());
                let first = unix(wall_time(now));
                group.failures =
                    Failures { peer, route, reason, first, served_before: first, ..Failures::default() };
            }
            group.failures.millis = fault.params.delay.unwrap_or_default().as_millis() as u64;
            group.count(u32::try_from(new).unwrap_or(u32::MAX), now, now);
        }
    }

    /// Adds what has ended since the last check.
    pub(super) fn update(&mut self, journal: &Journal, trends: &Trends, now: Mono) {
        let period = std::mem::replace(&mut self.checked, now)..now;
        if journal.latest_kept().iter().any(|entry| entry.ended >= period.start) {
            for entry in journal.kept().iter().filter(|entry| period.contains(&entry.ended)) {
                self.add(entry, trends, now);
            }
        }
        self.groups.retain(|_, group| {
            group.added.retain(|(at, _)| now.since(*at) <= RECENT);
            group.failures.count = group.added.iter().map(|(_, count)| count).sum();
            now.since(group.last) <= MAX_PAUSE
        });
        if self.groups.len() > MAX_GROUPS {
            // Clients choose hosts, so the rare ones make room.
            let mut all: Vec<_> = std::mem::take(&mut self.groups).into_iter().collect();
            all.sort_unstable_by_key(|(_, group)| (group.failures.count, group.last));
            self.groups.extend(all.into_iter().rev().take(MAX_GROUPS));
        }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Failures> {
        self.groups.values().map(|group| &group.failures)
    }

    fn add(&mut self, entry: &Entry, trends: &Trends, now: Mono) {
        let Some((reason, hop)) = reason(entry) else { return };
        let texts = entry.texts();
        let is_inbound = entry.direction == Direction::Inbound;
        let host = texts.host.split(':').next().unwrap_or_default().trim_end_matches(".mesh");
        let peer = match texts.service {
            _ if is_inbound => entry.call().ends("").0,
            // To refuse what is not published is the job of an entry point, and visitors leave when they like.
            _ if entry.is_from_visitor
                && (texts.route.is_empty() || entry.flag == Flag::DownstreamClosed) =>
            {
                return;
            }
            // Their host must not choose who is blamed.
            "" if entry.is_from_visitor => NO_ROUTE,
            // Outside the mesh, clients try addresses that they do not need.
            PASSTHROUGH if reason != "unknown_host" => return,
            "" | PASSTHROUGH => host,
            service => service,
        };
        let trend = if is_inbound { Some(trends.inbound()) } else { trends.outbound(peer) };
        let served_at = trend.and_then(|trend| trend.served_at);
        let group = self.groups.entry((is_inbound, peer.into(), texts.route.into(), reason)).or_default();
        // A connection, or a stream that a new rule ends, may have worked for days.
        let has_worked = entry.transfer.is_some() || reason == "intentions";
        let began = if has_worked { entry.ended } else { entry.started };
        let has_recovered = served_at > Some(group.last) && began.since(group.last) > RECOVERY;
        if group.failures.total == 0 || has_recovered {
            group.failures = Failures {
                is_inbound,
                peer: peer.to_owned(),
                route: texts.route.to_owned(),
                reason: reason.to_owned(),
                first: unix(wall_time(began)),
                served_before: served_at.map_or(0, |at| unix(wall_time(at))),
                ..Failures::default()
            };
        }
        group.count(1, entry.ended, now);
        let failures = &mut group.failures;
        failures.is_tcp = entry.transfer.is_some();
        failures.is_remote = hop == Hop::RemoteSidecar;
        failures.status = entry.status;
        failures.millis = entry.ended.since(entry.started).as_millis() as u64;
        texts.rule.clone_into(&mut failures.rule);
    }
}

fn reason(entry: &Entry) -> Option<(&'static str, Hop)> {
    let last_attempt = entry.attempts.last().and_then(|attempt| attempt.ended);
    match (entry.failure, last_attempt) {
        _ if entry.flag == Flag::Direct => Some(("direct_response", Hop::Sidecar)),
        (None, _) if entry.status == 404 && entry.direction == Direction::Outbound => {
            Some(("not_found", Hop::Application))
        }
        // The called sidecar was the first to notice that a timeout of this one has expired.
        (Some(failure), Some((_, Err(timeout)))) if failure.hop == Hop::RemoteSidecar => {
            Some((timeout, Hop::Upstream))
        }
        (failure, _) => failure.map(|failure| (failure.reason, failure.hop)),
    }
}

/// A little longer than the trends count a request, so that a cause outlasts its effects.
const RECENT: Duration = Duration::from_secs(23);
/// After this time without them, and with served requests, the same failures are a new problem.
const RECOVERY: Duration = Duration::from_secs(10);
const MAX_GROUPS: usize = 64;
