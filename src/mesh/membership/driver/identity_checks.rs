//! Connections on which a member describes itself with its certificate: to followed members that have not proved their
//! identity or about which gossip says something new, to those that somebody asks for, and to those that miss a probe.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Driver,
    peer_sync::{NextAttempt, PeerResponse, TaskResult, call_member},
};
use crate::{
    MemberId, Needs,
    connection::{CallError, MemberConnector, MemberInfo, SESSION_TIMEOUT, SyncRequest},
    core::{machine::Presence, names::Certified, tuning::Tuning},
    event_log,
};
use outrigger_identity::TlsRefusal;
use outrigger_rt::{clock, random};
use outrigger_types::{Backoff, CollectMap as _, Mono};

/// The checks that run, and when the next ones may begin.
pub(super) struct IdentityChecks {
    /// The members whose last check has failed, with their generations.
    verify_backoffs: BTreeMap<MemberId, (NextAttempt, u64)>,
    verifying: BTreeSet<MemberId>,
    ask_backoffs: BTreeMap<MemberId, NextAttempt>,
    asking: BTreeSet<MemberId>,
    tuning: Tuning,
    rng: fastrand::Rng,
    /// Members that get one check, whether they are followed or not.
    pub(super) requested: watch::Sender<BTreeSet<MemberId>>,
    /// Those of them to which this node has connected recently.
    last_requested: BTreeMap<MemberId, Mono>,
    /// Whether somebody waits for the checks that run.
    pub(super) are_awaited: bool,
}

impl IdentityChecks {
    pub(super) fn new(tuning: &Tuning, requested: watch::Sender<BTreeSet<MemberId>>) -> Self {
        Self {
            verify_backoffs: BTreeMap::new(),
            verifying: BTreeSet::new(),
            ask_backoffs: BTreeMap::new(),
            asking: BTreeSet::new(),
            tuning: tuning.clone(),
            rng: random::seeded(0),
            requested,
            last_requested: BTreeMap::new(),
            are_awaited: false,
        }
    }

    pub(super) fn failed(&self) -> Vec<MemberId> {
        self.verify_backoffs.keys().copied().collect()
    }
}

impl Driver {
    /// Follows the members of `needs`, or all.
    pub(super) fn follow(&mut self, mut needs: Option<Needs>) {
        let certified =
            self.connector.mesh.as_ref().and_then(|mesh| Certified::of(&mesh.material().leaf.info));
        self.machine.roster.certify(self.twins.own.id, None, certified.clone());
        let own = &self.machine.own_record().facts;
        // With the certificate of another node, this may be a copy of it. The two only notice that when they meet.
        if let Some(needs) = needs.as_mut().filter(|_| certified.is_some_and(|given| given.node != own.node))
        {
            needs.partners.insert(Arc::clone(&own.service));
        }
        // Nobody has repeated the checks of the others.
        self.checks.verify_backoffs.retain(|id, _| self.machine.roster.follows(*id));
        self.machine.roster.follow(needs.map(Arc::new));
    }

    /// Asks the members themselves before gossip about them is believed.
    pub(super) fn ask_doubted_members(&mut self, now: Mono) {
        let (members, slowdown) = (self.machine.num_peers() + 1, self.machine.slowdown());
        let ask_after = self.checks.tuning.ask_suspect_after(members) * slowdown;
        let doubted: BTreeMap<MemberId, SocketAddr> =
            self.machine.roster.doubted(now, ask_after).collect_map();
        self.checks.ask_backoffs.retain(|id, _| doubted.contains_key(id));
        for (id, address) in doubted {
            let IdentityChecks { ask_backoffs, asking, tuning, rng, .. } = &mut self.checks;
            let next = ask_backoffs.entry(id).or_insert(NextAttempt { at: now, failures: 0 });
            if next.at > now || asking.len() >= MAX_ASKED / slowdown as usize || !asking.insert(id) {
                continue;
            }
            let (limit, mut rng) = (tuning.ask_timeout() * slowdown, rng.fork());
            let request = SyncRequest::Hello(self.machine.own_info());
            let (connector, keyring) = (self.connector.clone(), self.keyring.clone());
            let asking = async move {
                let mut failures = 0;
                loop {
                    match call_member(&connector, address, &request, None, &keyring, limit).await {
                        // All its callers ask at once, and it closes the connections that are above its limit.
                        Err(CallError::Closed | CallError::Io(_)) => {}
                        outcome => return outcome,
                    }
                    sleep(ASK_BACKOFF.jittered(failures, 0.5..1.5, rng.f64())).await;
                    failures += 1;
                }
            };
            self.peer_sync.tasks.spawn(async move {
                let outcome = timeout(limit, asking).await.unwrap_or(Err(CallError::TimedOut(limit)));
                TaskResult::Asked { id, outcome: Box::new(outcome) }
            });
        }
    }

    pub(super) fn on_asked(&mut self, id: MemberId, outcome: Result<PeerResponse, CallError>) {
        self.checks.asking.remove(&id);
        let response = outcome.inspect_err(|error| self.learn_from_refusal(error)).ok();
        let known = self.machine.roster.believed_facts(id);
        let is_the_member = |response: &PeerResponse| {
            response.info.seen.id == id
                && known.as_ref().is_some_and(|facts| response.service.as_ref() == Some(&facts.service))
        };
        if response.filter(is_the_member).is_none_or(|response| self.process_response(response).is_err()) {
            self.machine.roster.mark_silent(id);
        }
        self.dirty = true;
        let (now, before) = (clock::now(), self.checks.ask_backoffs.get(&id).map_or(0, |next| next.failures));
        let pause = ASK_BACKOFF.jittered(before, 0.75..1.25, self.checks.rng.f64()) * self.machine.slowdown();
        let next = NextAttempt { at: now.after(pause), failures: before.saturating_add(1) };
        self.checks.ask_backoffs.insert(id, next);
        // Also forgets that pause, if no doubt remains.
        self.ask_doubted_members(now);
    }

    /// Begins the checks that are due: those of followed members first, since requests may wait for them.
    pub(super) fn verify_members(&mut self, now: Mono) {
        let (roster, checks) = (&self.machine.roster, &mut self.checks);
        checks.verify_backoffs.retain(|id, (_, generation)| {
            roster.status_of(*id).is_some_and(|status| status.generation == *generation)
        });
        checks.last_requested.retain(|_, at| now.since(*at) < REQUEST_INTERVAL);
        let mut due = Vec::new();
        for (id, address) in roster.unconfirmed() {
            let is_due = checks.verify_backoffs.get(&id).is_none_or(|(next, _)| next.at <= now);
            if is_due && checks.verifying.len() < MAX_VERIFICATIONS && checks.verifying.insert(id) {
                due.push((id, address, &self.connector));
            }
        }
        checks.requested.send_if_modified(|requested| {
            while checks.verifying.len() < MAX_VERIFICATIONS / 2
                && let Some(id) = requested.pop_first()
            {
                let status = roster.status_of(id).filter(|_| !checks.last_requested.contains_key(&id));
                if let Some(status) = status
                    && checks.verifying.insert(id)
                {
                    checks.last_requested.insert(id, now);
                    due.push((id, status.address, &self.far_connector));
                }
            }
            false
        });
        if checks.verifying.is_empty() && std::mem::take(&mut checks.are_awaited) {
            self.published_at = Mono::ZERO;
        }
        for (id, address, connector) in due {
            let (handshake, vouching) =
                (self.handshake(connector, address, SESSION_TIMEOUT), self.ask_servers_about(id));
            self.peer_sync.tasks.spawn(async move {
                let outcome = Box::new(handshake.await);
                let vouched = if outcome.is_err() { vouching.await.map(Box::new) } else { None };
                TaskResult::Handshake { id, outcome, vouched }
            });
        }
    }

    /// Exchanges descriptions with the member at `address`.
    fn handshake(
        &self,
        connector: &MemberConnector,
        address: SocketAddr,
        limit: Duration,
    ) -> impl Future<Output = Result<PeerResponse, CallError>> + Send + use<> {
        let request = SyncRequest::Hello(self.machine.own_info());
        let (connector, keyring) = (connector.clone(), self.keyring.clone());
        async move { call_member(&connector, address, &request, None, &keyring, limit).await }
    }

    /// Repeats the probe of `id` over TCP.
    pub(super) fn probe_over_tcp(&mut self, id: MemberId) {
        let Some(status) = self.machine.roster.status_of(id) else { return };
        let limit = self.checks.tuning.ask_timeout() * self.machine.slowdown();
        let handshake = self.handshake(self.connector_for_probes(), status.address, limit);
        self.peer_sync
            .tasks
            .spawn(async move { TaskResult::Probed { id, outcome: Box::new(handshake.await) } });
    }

    /// This node may know nothing of a firewall around a member. But if many members fail together, the servers must not pay a
    /// handshake for each probe.
    fn connector_for_probes(&self) -> &MemberConnector {
        let may_be_blocked = self.machine.num_suspects() <= FEW_SUSPECTS
            || self.machine.is_behind_firewall()
            || self.hears_nobody(clock::now());
        if may_be_blocked { &self.far_connector } else { &self.connector }
    }

    /// Finds out whether `id` is still there.
    pub(super) fn call_missing(&mut self, id: MemberId) {
        let Some(status) = self.machine.roster.status_of(id) else {
            return self.machine.record_presence(id, Presence::Nobody, clock::now());
        };
        let handshake = self.handshake(self.connector_for_probes(), status.address, SESSION_TIMEOUT);
        self.peer_sync
            .tasks
            .spawn(async move { TaskResult::Called { id, outcome: Box::new(handshake.await) } });
    }

    pub(super) fn on_called(&mut self, id: MemberId, outcome: Result<PeerResponse, CallError>) {
        let presence = match &outcome {
            Err(CallError::Unreachable(_)) => Presence::Nobody,
            Ok(response) if response.info.seen.id != id => Presence::Nobody,
            Ok(_) | Err(_) => Presence::Somebody,
        };
        self.on_probed(id, outcome);
        self.machine.record_presence(id, presence, clock::now());
    }

    pub(super) fn on_probed(&mut self, id: MemberId, outcome: Result<PeerResponse, CallError>) {
        let response = outcome.inspect_err(|error| self.learn_from_refusal(error));
        if response
            .is_ok_and(|response| response.info.seen.id == id && self.process_response(response).is_ok())
        {
            self.machine.record_tcp_answer(id, clock::now());
        }
    }

    /// Whether no packet has arrived that this node can read, although several probes should have been answered.
    pub(super) fn hears_nobody(&self, now: Mono) -> bool {
        now.since(self.heard_at) > self.checks.tuning.probe_period * SILENT_PROBES * self.machine.slowdown()
    }

    /// Like [`Self::hears_nobody`], but allows for the members on one side of a partition. Their failed probes lower their health,
    /// so they seldom probe each other.
    pub(super) fn has_lost_all(&self, now: Mono) -> bool {
        let tuning = &self.checks.tuning;
        let longest_pause = tuning.probe_period * SILENT_PROBES * tuning.max_health_score.into();
        let has_company = self.heard_in_partition && self.machine.num_peers() > 0;
        self.hears_nobody(now) && !(has_company && now.since(self.heard_at) < longest_pause)
    }

    pub(super) fn on_handshake(&mut self, id: MemberId, outcome: Result<PeerResponse, CallError>) {
        self.checks.verifying.remove(&id);
        let reason = match outcome {
            Ok(response) if response.info.seen.id == id => self.process_response(response).err(),
            Ok(_) => Some("another member responded at its address".to_owned()),
            Err(error) => {
                if matches!(error, CallError::Tls(TlsRefusal::Revoked, _)) {
                    self.dirty |= self.revoked.insert(id);
                }
                self.learn_from_refusal(&error);
                Some(error.to_string())
            }
        };
        let Some(reason) = reason else {
            self.checks.verify_backoffs.remove(&id);
            return;
        };
        let now = clock::now();
        let before = self.checks.verify_backoffs.get(&id).map_or(0, |(next, _)| next.failures);
        let Some(generation) = self.machine.roster.status_of(id).map(|status| status.generation) else {
            return;
        };
        self.dirty = true;
        // A check that somebody has only asked for is not repeated, and must not use up the warning.
        let is_needed = self.machine.roster.unconfirmed().any(|(other, _)| other == id);
        if before == 0 && is_needed {
            let node = event_log::member_name(id, &self.machine);
            if self.machine.roster.is_unlocated(id) {
                tracing::warn!(%node, reason = %reason, "member does not respond at the address that it announces");
            } else {
                tracing::warn!(%node, reason = %reason, "member has not proved its identity; not sending requests to it");
            }
        }
        let pause = VERIFY_BACKOFF.jittered(before, 0.75..1.25, self.checks.rng.f64());
        let at = now.after(pause * self.machine.slowdown());
        self.checks
            .verify_backoffs
            .insert(id, (NextAttempt { at, failures: before.saturating_add(is_needed.into()) }, generation));
    }

    /// Checks whether the description of a member matches the service that it has proved.
    pub(super) fn verify_identity(&self, info: &MemberInfo, service: Option<&str>) -> Result<(), String> {
        let facts = &info.record.facts;
        if info.seen.id != info.record.id || info.seen.generation != info.record.generation {
            return Err("inconsistent description".to_owned());
        }
        if info.seen.id == self.machine.own_record().id {
            return Err("duplicate node ID: mesh.data_dir was copied between two nodes".to_owned());
        }
        if self.connector.mesh.is_some() && service != Some(&*facts.service) {
            let proved = service.unwrap_or("-");
            return Err(format!(
                "the certificate is for the service `{proved}`, but the member claims `{}`",
                facts.service
            ));
        }
        Ok(())
    }
}

/// Wait before a member is asked for its identity again.
const VERIFY_BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(30) };
/// Minimum interval between requested checks of one member.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// Number of probe periods without a packet after which a node asks for the reason.
const SILENT_PROBES: u32 = 3;
/// Each of them costs the servers about one handshake in a probe period, whatever the size of the mesh.
const FEW_SUSPECTS: usize = 8;
/// Maximum number of concurrent identity checks.
const MAX_VERIFICATIONS: usize = 64;
/// Wait before a member is asked again, while gossip goes on contradicting it.
const ASK_BACKOFF: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(5) };
/// Maximum number of members that are asked at once. A split of the network silences many together.
const MAX_ASKED: usize = 256;
