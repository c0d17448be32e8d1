//! The task that runs the rounds, and carries reports between the instances as queries. Without a limit with the scope
//! `mesh` it sends nothing. The services of a canary count as one.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::sleep;

use crate::{
    core::{Report, round_interval},
    instances,
    limits::Limits,
};
use outrigger_membership::{Handle, MemberId, MembershipView, Query, QueryError};
use outrigger_rt::{clock, run_blocking};
use outrigger_snapshot::SnapshotCell;
use outrigger_types::{Direction, Mono};

/// Keeps the shares of this instance up to date.
pub struct Exchange {
    members: Handle,
    cell: SnapshotCell,
    /// Generation of the snapshot that `limits` follows.
    generation: Option<u64>,
    limits: Limits,
    /// The services that canaries make other versions of this one.
    related: Vec<Arc<str>>,
    links: BTreeMap<MemberId, Link>,
}

/// The reports to one instance.
#[derive(Default)]
struct Link {
    in_flight: u32,
    paused_until: Mono,
    /// In a row.
    failures: u32,
}

impl Exchange {
    /// For the limits in the snapshots of `cell`.
    pub fn new(members: Handle, cell: SnapshotCell) -> Self {
        Self {
            members,
            cell,
            generation: None,
            limits: Limits::default(),
            related: Vec::new(),
            links: BTreeMap::new(),
        }
    }

    /// Runs until it is dropped.
    pub async fn run(mut self) {
        let queries = &self.members.queries();
        let mut reports = queries.subscribe(TOPIC);
        let mut sending = FuturesUnordered::new();
        let mut round = pin!(sleep(Duration::ZERO));
        loop {
            tokio::select! {
                () = &mut round => {
                    let (view, now) = (self.members.view(), clock::now());
                    self.follow_snapshot();
                    let others = if self.limits.is_empty() { 0 } else { instances::others(&view, &self.related).count() };
                    let interval = round_interval(others + 1);
                    round.set(if self.limits.is_empty() { clock::next_tick(interval) } else { sleep(interval) });
                    for (member, report) in self.end_round(&view, interval, now) {
                        sending.push(async move { (member, queries.ask(member, TOPIC, report, TIMEOUT).await) });
                    }
                }
                Some(query) = reports.recv() => {
                    let answer = self.receive(&query);
                    query.answer(answer);
                }
                Some((member, answer)) = sending.next() => self.record_answer(member, answer),
            }
        }
    }

    fn follow_snapshot(&mut self) {
        let snapshot = self.cell.load();
        if self.generation.replace(snapshot.generation) != Some(snapshot.generation) {
            let inbound =
                snapshot.inbound.route.traffic.limits.iter().map(|limit| (Direction::Inbound, limit));
            let outbound = snapshot.outbound_limits();
            self.limits.configure(inbound.chain(outbound.map(|limit| (Direction::Outbound, limit))));
            let before = std::mem::replace(&mut self.related, snapshot.inbound.related_services.clone());
            let own = Arc::clone(&snapshot.inbound.cluster.params.name);
            let partners = self.related.iter().cloned().chain([own]).filter(|_| !self.limits.is_empty());
            self.members.update_needs(|needs| needs.partners = partners.collect());
            // The end of a canary must not look like a partition.
            let (view, related) = (self.members.view(), &self.related);
            self.limits.forget(|peer| {
                let service = view.member(MemberId(peer)).and_then(|member| instances::service(member));
                before.iter().any(|name| service == Some(name) && !related.contains(name))
            });
        }
    }

    /// Returns the reports to send.
    fn end_round(
        &mut self,
        view: &MembershipView,
        interval: Duration,
        now: Mono,
    ) -> Vec<(MemberId, Vec<u8>)> {
        if self.limits.is_empty() {
            return Vec::new();
        }
        self.limits.forget(|peer| instances::is_gone(view, MemberId(peer), now));
        self.links.retain(|id, link| link.in_flight > 0 || view.member(*id).is_some());
        let is_large = self.limits.keys() > MANY_KEYS;
        let mut settle = || {
            let report = self.limits.settle(interval, now);
            let exported =
                if self.related.is_empty() { Vec::new() } else { self.limits.export(&report).encode() };
            (report.encode(), exported)
        };
        let (own, exported) = if is_large { run_blocking(settle) } else { settle() };
        let mut reports = Vec::new();
        for member in instances::others(view, &self.related) {
            let report =
                if instances::service(member) == instances::own_service(view) { &own } else { &exported };
            let link = self.links.entry(member.id).or_default();
            if link.in_flight < MAX_IN_FLIGHT && link.paused_until <= now {
                link.in_flight += 1;
                reports.push((member.id, report.clone()));
            }
        }
        reports
    }

    fn receive(&mut self, query: &Query) -> Result<Vec<u8>, String> {
        self.follow_snapshot();
        let view = self.members.view();
        let is_own = instances::own_service(&view) == Some(&query.service);
        if !is_own && !self.related.contains(&query.service) {
            return Err("not an instance of this service".to_owned());
        }
        let report = Report::decode(&query.body).map_err(|error| error.to_string())?;
        // A member that has just joined may not be in the view yet; its next report counts.
        let sender = instances::others(&view, &self.related).find(|member| member.id == query.from);
        if sender.and_then(instances::service) == Some(&query.service) {
            let report = if is_own { report } else { self.limits.import(report) };
            self.limits.receive(query.from.0, report, clock::now());
        }
        Ok(if self.limits.is_empty() { NO_LIMITS.to_vec() } else { Vec::new() })
    }

    fn record_answer(&mut self, member: MemberId, answer: Result<Vec<u8>, QueryError>) {
        let Some(link) = self.links.get_mut(&member) else { return };
        link.in_flight -= 1;
        if answer.as_deref() == Ok(NO_LIMITS) {
            // It sends no reports, which must not look like a partition.
            self.limits.forget(|peer| peer == member.0);
        }
        let Err(error) = answer else {
            link.failures = 0;
            return;
        };
        link.failures = link.failures.saturating_add(1);
        if link.failures >= TOLERATED_FAILURES {
            link.paused_until = clock::now().after(PAUSE);
        }
        if link.failures == TOLERATED_FAILURES {
            let view = self.members.view();
            let node = view.member(member).and_then(|member| member.facts.as_ref()).map(|facts| &*facts.node);
            tracing::warn!(node, error = error.to_string(), "cannot share rate limits with an instance");
        }
    }
}

const TOPIC: &str = "rate-limits";
/// The answer of an instance without a limit with the scope `mesh`. That of others is empty.
const NO_LIMITS: &[u8] = &[0];
/// Time limit of a report, with the handshake to a distant instance.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Unanswered reports to one instance. It misses further ones, and does not count the requests in them.
const MAX_IN_FLIGHT: u32 = 3;
/// A few reports fail when an instance starts or stops.
const TOLERATED_FAILURES: u32 = 4;
/// Wait after further failures, each of which may cost a handshake.
const PAUSE: Duration = Duration::from_secs(1);
/// With more keys, a round takes milliseconds, and runs beside the other tasks.
const MANY_KEYS: usize = 5000;
