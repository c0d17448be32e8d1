//! When a member exchanges the record of trust, and with whom, and what follows from the record for its members and its
//! keyring (ADR 0080).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::StreamExt as _;
use tokio::{sync::watch, time::timeout};

use super::{
    Driver,
    peer_sync::{NextAttempt, TaskResult},
};
use crate::{
    Facts, GossipKey, GossipKeyId, Holding, KeyringCommand, KeyringError, MemberId, MemberState, Whereabouts,
    connection::CallError,
    core::{encryption::Keyring, packet},
};
use outrigger_identity::{CertificateStatus, ca::Stamp};
use outrigger_rt::clock;
use outrigger_trust::{
    GossipKeys, Held, Trust, both_clocks,
    core::{keys, meetings::Now, record::Removal},
};
use outrigger_types::{Backoff, Mono, Secret, TRUST_TAG};

/// The driver's part in passing on the record.
pub(super) struct TrustSync {
    changes: Option<watch::Receiver<Arc<Held>>>,
    /// The members that the record names as removed.
    removed: BTreeSet<MemberId>,
    /// Keys that the operator has removed. A peer that has not got the order yet must not bring them back.
    pub(super) removed_keys: BTreeSet<GossipKeyId>,
    last_heard: Option<MemberId>,
    next_hint: Mono,
    /// For how many more ticks random members get the digest.
    spreading: u32,
    running: BTreeSet<SocketAddr>,
    /// The two digests with which an exchange with each address last began, and until when they cause no other.
    tried: BTreeMap<SocketAddr, ([u64; 2], Mono)>,
    /// The servers with which this node has exchanged the record, with their generations.
    told_servers: BTreeMap<MemberId, u64>,
    search: NextAttempt,
    /// Since when the key that this node encrypts with is retired.
    stranded_since: Option<Mono>,
    last_tick: Now,
}

impl TrustSync {
    pub(super) fn new(trust: Option<&Trust>) -> Self {
        Self {
            changes: trust.map(Trust::changes),
            removed: BTreeSet::new(),
            removed_keys: BTreeSet::new(),
            last_heard: None,
            next_hint: Mono::ZERO,
            spreading: 0,
            running: BTreeSet::new(),
            tried: BTreeMap::new(),
            told_servers: BTreeMap::new(),
            search: NextAttempt { at: clock::now().after(SEARCH_BACKOFF.first), failures: 0 },
            stranded_since: None,
            last_tick: both_clocks(),
        }
    }

    /// Waits for a new version. Cancel-safe.
    pub(super) async fn record_changed(&mut self) {
        if let Some(changes) = &mut self.changes
            && changes.changed().await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }
}

impl Driver {
    /// Asks all contacts for the record before this node gossips. Waits at most `patience`, since they may be down too.
    pub(super) async fn catch_up(&mut self, patience: Duration) {
        let Some(trust) = self.connector.trust.clone() else { return };
        self.publish();
        if trust.is_expected() {
            let limit = patience.min(MAX_START_WAIT);
            let servers = self.recorded_servers();
            let mut contacts = self.contacts();
            if contacts.is_empty() {
                let mut seeds = self.peer_sync.seed_addresses();
                contacts.extend(timeout(limit, seeds.next()).await.ok().flatten().into_iter().flatten());
                contacts.remove(&self.twins.own.address);
            }
            let has_most_servers = |answered: &[SocketAddr]| {
                2 * answered.iter().filter(|address| servers.contains(address)).count() > servers.len()
            };
            trust.exchange_with_all(&Vec::from_iter(contacts), limit, has_most_servers).await;
        }
        self.follow_record();
        trust.note_asked();
    }

    /// Notes a packet of `sender`, which may tell the `digest` of its record.
    pub(super) fn note_packet(&mut self, sender: MemberId, digest: Option<u64>) {
        self.trust_sync.last_heard = Some(sender);
        let Some((digest, trust)) = digest.zip(self.connector.trust.as_ref()) else { return };
        let digests = [digest, trust.held().urgent_digest];
        let Some(address) = self.address_of(sender).filter(|_| digests[0] != digests[1]) else { return };
        let now = clock::now();
        self.trust_sync.tried.retain(|_, (_, until)| now < *until);
        let is_repeated = self.trust_sync.tried.get(&address).is_some_and(|(before, _)| *before == digests);
        if !is_repeated && self.trust_sync.running.len() < MAX_HINTED {
            self.trust_sync.tried.insert(address, (digests, now.after(SAME_DIGESTS_PAUSE)));
            self.exchange(address);
        }
    }

    /// The work of a tick.
    pub(super) fn tend_record(&mut self) {
        let Some(trust) = self.connector.trust.clone().filter(Trust::is_expected) else { return };
        let now = clock::now();
        let offered = trust.take_offered_keys();
        if !offered.is_empty() || self.trust_sync.next_hint <= now {
            self.follow_keys(&offered);
        }
        if self.trust_sync.spreading > 0 {
            self.spread_digest();
        }
        let tick = both_clocks();
        // The only server has nobody else with whom to compare its clock.
        if tick.has_jumped_since(std::mem::replace(&mut self.trust_sync.last_tick, tick)) {
            self.ask_witnesses();
        }
        // A member that reaches only one other hears only that one.
        if self.trust_sync.next_hint <= now {
            self.trust_sync.next_hint = now.after(HINT_INTERVAL * self.machine.slowdown());
            if let Some(address) = self.trust_sync.last_heard.and_then(|id| self.address_of(id)) {
                self.send_digest(address);
            }
            self.tell_new_server();
        }
        let is_alone = self.machine.num_peers() == 0 || self.machine.hears_nobody(now);
        trust.note_silence(is_alone);
        if !is_alone && !self.is_refused_as_revoked && !trust.lacks_keys() {
            self.trust_sync.search.failures = 0;
        } else if self.trust_sync.search.at <= now {
            self.search(now);
        }
    }

    /// Brings the record to a server that has started. It may come from a backup, and no digest tells of used invitations.
    fn tell_new_server(&mut self) {
        let mut servers = self.machine.roster.live_servers();
        servers.retain(|(id, status)| {
            self.trust_sync.told_servers.get(id) != Some(&status.generation)
                && self
                    .machine
                    .facts(*id)
                    .is_some_and(|facts| facts.tags.get(TRUST_TAG).is_some() && !facts.is_of_release_0_4())
        });
        if let Some((_, server)) = self.peer_sync.rng.choice(servers) {
            self.exchange(server.address);
        }
    }

    /// Asks a lost member, if this node may be on the smaller side of a partition. The others may have a gossip key by now
    /// that this side lacks, so that no packet would tell. Lost servers are asked in any case.
    pub(super) fn ask_lost_member(&mut self) {
        if !self.connector.trust.as_ref().is_some_and(Trust::is_expected) {
            return;
        }
        let live: BTreeSet<SocketAddr> = self.machine.live_addresses().collect();
        let is_lost = |address: &SocketAddr| !live.contains(address);
        let servers: Vec<SocketAddr> = self.recorded_servers().into_iter().filter(is_lost).collect();
        let mut others = self.contacts();
        others.extend(self.machine.roster.dead_addresses());
        others.retain(is_lost);
        let is_minority = others.len() > live.len() || !servers.is_empty();
        let chosen = [self.peer_sync.rng.choice(servers), self.peer_sync.rng.choice(others)];
        if is_minority {
            for address in chosen.into_iter().flatten() {
                self.exchange(address);
            }
        }
    }

    pub(super) fn on_exchanged(&mut self, address: SocketAddr, has_answered: bool) {
        self.trust_sync.running.remove(&address);
        let told = self
            .machine
            .roster
            .live_servers()
            .into_iter()
            .filter(|(_, one)| has_answered && one.address == address);
        self.trust_sync.told_servers.extend(told.map(|(id, status)| (id, status.generation)));
        self.trust_sync.told_servers.retain(|id, _| self.machine.state(*id).is_some());
        let retry_at = clock::now().after(HINT_INTERVAL / 2);
        if !has_answered && let Some((_, until)) = self.trust_sync.tried.get_mut(&address) {
            *until = retry_at.min(*until);
            // The other side may be able to connect to this one.
            self.send_digest(address);
        }
        let offered = self.connector.trust.as_ref().map(Trust::take_offered_keys);
        self.follow_keys(&offered.unwrap_or_default());
    }

    /// Applies a new version.
    pub(super) fn follow_record(&mut self) {
        let Some(trust) = self.connector.trust.clone() else { return };
        let held = trust.held();
        let removals = held.record().removals.iter();
        self.trust_sync.removed =
            removals.flat_map(|removal| &removal.members).copied().map(MemberId).collect();
        self.trust_sync.removed.remove(&self.twins.own.id);
        self.follow_keys(&trust.take_offered_keys());

        let is_live = |id: &MemberId| self.machine.state(*id).is_some_and(MemberState::is_live);
        let removed =
            self.trust_sync.removed.iter().copied().filter(|id| is_live(id) && self.is_removed(*id));
        for id in removed.collect::<Vec<_>>() {
            // It refutes this while it has the gossip key. The version that retires the key brings it about again.
            self.machine.roster.mark_left(id);
            self.machine.mark_dead(id, clock::now());
        }
        let certificates = self.certificates.lock().unwrap_or_else(PoisonError::into_inner);
        let banned =
            certificates.iter().filter(|(_, known)| held.record().ban_of(None, known.machine).is_some());
        self.revoked.extend(banned.map(|(id, _)| *id));
        drop(certificates);

        self.dirty = true;
        self.trust_sync.spreading = SPREADING_TICKS;
        self.spread_digest();
        self.ask_witnesses();
    }

    /// On a server, exchanges the record with some members.
    fn ask_witnesses(&mut self) {
        if self.machine.own_record().facts.is_server() {
            for address in self.peer_sync.rng.choose_multiple(self.machine.live_addresses(), WITNESSES) {
                self.exchange(address);
            }
        }
    }

    /// Whether `id` is of a removed machine. One that was invited again may have kept its ID.
    pub(super) fn is_removed(&self, id: MemberId) -> bool {
        let has_valid_certificate = || {
            let certificates = self.certificates.lock().unwrap_or_else(PoisonError::into_inner);
            certificates.get(&id).is_some_and(|certificate| !self.connector.bans(certificate))
        };
        let is_recorded = self.trust_sync.removed.contains(&id) || self.is_gone_under_removed_name(id);
        self.removed.contains(&id) || (is_recorded && !has_valid_certificate())
    }

    /// Opens the addresses of removed machines, also of those that gossip has forgotten.
    pub(super) fn release_removed(&mut self) {
        let is_removed = |holding: &&Arc<Holding>| {
            let id = holding.member;
            let is_listed = self.removed.contains(&id) || self.trust_sync.removed.contains(&id);
            let is_away = holding.whereabouts != Whereabouts::Here;
            (is_listed && self.is_removed(id))
                || (is_away && self.has_removed_name(holding.generation, &holding.facts))
        };
        let removed: BTreeSet<MemberId> =
            self.machine.roster.addresses.all().filter(is_removed).map(|holding| holding.member).collect();
        self.machine.addresses().release(|holding| removed.contains(&holding.member));
    }

    fn is_gone_under_removed_name(&self, id: MemberId) -> bool {
        let gone = self.machine.roster.believed_status(id).filter(|status| !status.state.is_live());
        gone.zip(self.machine.facts(id))
            .is_some_and(|(status, facts)| self.has_removed_name(status.generation, facts))
    }

    /// A removal lacks the IDs that its server never saw, as after a restore. A member that has started since the removal is
    /// another machine.
    fn has_removed_name(&self, generation: u64, facts: &Facts) -> bool {
        let started = Stamp::from_unix(Duration::from_micros(generation).as_secs());
        self.connector.trust.as_ref().is_some_and(|trust| {
            let is_meant = |one: &Removal| one.at > started && one.has_name(&facts.service, &facts.node);
            trust.held().record().removals.iter().any(is_meant)
        })
    }

    /// Whether the record bans the machine of this node.
    pub(super) fn is_banned(&self) -> bool {
        let Some((trust, mesh)) = self.connector.trust.as_ref().zip(self.connector.mesh.as_ref()) else {
            return false;
        };
        trust.held().record().ban_of(None, mesh.material().leaf.info.machine).is_some()
    }

    /// Why this node has no current gossip key, once the others have had the time to hand it over.
    pub(super) fn missing_key(&self, now: Mono) -> Option<Arc<str>> {
        let since = self.trust_sync.stranded_since?;
        // Nobody gives the key to a sidecar whose certificate is not valid, and that has a condition of its own.
        let is_valid = || {
            self.connector
                .mesh
                .as_ref()
                .is_some_and(|mesh| mesh.verify_own(clock::wall()) == CertificateStatus::Good)
        };
        let reason = "its gossip key was replaced, and it reaches no member that has the new one";
        (now.since(since) >= STRANDED_AFTER && is_valid()).then(|| reason.into())
    }

    /// The gossip addresses of the other servers in the record, if that is about this mesh.
    pub(super) fn recorded_servers(&self) -> Vec<SocketAddr> {
        let Some(trust) = &self.connector.trust else { return Vec::new() };
        let held = trust.held();
        if !keys::is_named(held.record(), &trust.gossip_keys().borrow().hashes()) {
            return Vec::new();
        }
        let own = &self.machine.own_record().facts.node;
        let others = held.record().current_servers().into_iter().filter(|server| *server.node != **own);
        others
            .filter_map(|server| server.gossip)
            .filter(|address| *address != self.twins.own.address)
            .collect()
    }

    /// Refuses what the record could not follow.
    pub(super) fn check_against_record(&self, command: &KeyringCommand) -> Result<(), KeyringError> {
        let Some(trust) = &self.connector.trust else { return Ok(()) };
        let held = trust.held();
        match command {
            KeyringCommand::Install(key) if is_retired(trust, &self.connector.cluster, key) => {
                Err(KeyringError::Retired(GossipKeyId::of(key)))
            }
            KeyringCommand::Use(id) => {
                let own = gossip_keys(&self.connector.cluster, &self.keyring);
                let is_named =
                    |key: &GossipKey| keys::is_named(held.record(), &[own.hash(&Secret::new(key.expose()))]);
                let is_unknown = self.keyring.find(*id).is_some_and(|key| !is_named(key));
                let view = self.current_view();
                let live = view.members.iter().filter(|member| member.state.is_live());
                let has_server = live
                    .filter_map(|member| member.facts.as_ref())
                    .any(|facts| facts.tags.get(TRUST_TAG).is_some());
                if is_unknown && !has_server && keys::is_named(held.record(), &own.hashes()) {
                    return Err(KeyringError::NoServer(*id));
                }
                Ok(())
            }
            KeyringCommand::Install(_) | KeyringCommand::Remove(_) => Ok(()),
        }
    }

    /// Takes what a failed call tells about this node.
    pub(super) fn learn_from_refusal(&mut self, error: &CallError) {
        if outrigger_identity::refusal_by_peer(error) == Some("tls_own_certificate_revoked") {
            self.dirty |= !std::mem::replace(&mut self.is_refused_as_revoked, true);
        }
        self.take_missed_order(error);
    }

    /// Drops retired keys, and takes the later ones of `offered`.
    fn follow_keys(&mut self, offered: &[Secret]) {
        let Some(trust) = self.connector.trust.clone() else { return };
        let held = trust.held();
        let parse = |key: &Secret| GossipKey::parse(key.expose()).ok();
        let is_welcome = |key: &&Secret| {
            parse(key).is_some_and(|key| !self.trust_sync.removed_keys.contains(&GossipKeyId::of(&key)))
        };
        let offered: Vec<Secret> = offered.iter().filter(is_welcome).cloned().collect();
        let own = Arc::clone(&trust.gossip_keys().borrow());
        let followed = own.follow(held.record(), &offered);
        let mut parsed = followed.iter().filter_map(parse);
        if followed != own.keys
            && let Some(primary) = parsed.next()
        {
            let mut keyring = Keyring::new(primary);
            for key in parsed {
                keyring.install(&key);
            }
            match self.replace_keyring(keyring, "the record of trust") {
                Ok(()) => self.peer_sync.exchange_soon(),
                Err(error) => {
                    tracing::warn!(%error, "cannot take the gossip key that has replaced this node's");
                }
            }
        }
        let is_stranded = followed.first().is_some_and(|key| keys::is_retired(held.record(), own.hash(key)));
        let since = self.trust_sync.stranded_since.unwrap_or_else(clock::now);
        self.trust_sync.stranded_since = is_stranded.then_some(since);
    }

    /// Asks the member that it has heard last, a server, and some others.
    fn search(&mut self, now: Mono) {
        let mut contacts = self.contacts();
        contacts.extend(self.machine.live_addresses());
        contacts.extend(self.machine.roster.dead_addresses());
        let servers = self.recorded_servers();
        let rng = &mut self.peer_sync.rng;
        let mut chosen = rng.choose_multiple(contacts, SEARCH_FANOUT);
        chosen.extend(rng.choice(servers));
        let failures = self.trust_sync.search.failures;
        let pause = SEARCH_BACKOFF.jittered(failures, 0.75..1.25, rng.f64()) * self.machine.slowdown();
        self.trust_sync.search = NextAttempt { at: now.after(pause), failures: failures.saturating_add(1) };
        chosen.extend(self.trust_sync.last_heard.and_then(|id| self.address_of(id)));
        for address in chosen {
            self.exchange(address);
        }
    }

    /// The addresses that this node knows without gossip.
    fn contacts(&self) -> BTreeSet<SocketAddr> {
        let mut contacts: BTreeSet<SocketAddr> = self.remembered.addresses().collect();
        contacts.extend(self.peer_sync.fixed_seeds());
        contacts.extend(self.recorded_servers());
        contacts.remove(&self.twins.own.address);
        contacts
    }

    fn exchange(&mut self, address: SocketAddr) {
        let Some(trust) = self.connector.trust.clone() else { return };
        if self.trust_sync.running.insert(address) {
            let limit = EXCHANGE_TIMEOUT * self.machine.slowdown();
            self.peer_sync.tasks.spawn(async move {
                let result = trust.exchange_with(address, limit).await;
                if let Err(error) = &result {
                    tracing::debug!(%address, %error, "exchange of the record of trust failed");
                }
                TaskResult::Exchanged { address, has_answered: result.is_ok() }
            });
        }
    }

    fn spread_digest(&mut self) {
        self.trust_sync.spreading = self.trust_sync.spreading.saturating_sub(1);
        for address in self.peer_sync.rng.choose_multiple(self.machine.live_addresses(), SPREADING_FANOUT) {
            self.send_digest(address);
        }
    }

    fn send_digest(&mut self, to: SocketAddr) {
        let Some(held) = self.connector.trust.as_ref().map(Trust::held) else { return };
        // Also without a record: a member that has one then brings it.
        self.send_packet(&packet::with_trust_digest(held.urgent_digest), to);
    }

    /// Where the member is. The source of its packet may be forged, or changed by NAT.
    fn address_of(&self, id: MemberId) -> Option<SocketAddr> {
        self.machine.roster.believed_status(id).map(|status| status.address)
    }
}

/// The keyring as the record sees it.
pub(super) fn gossip_keys(cluster: &str, keyring: &Keyring) -> GossipKeys {
    GossipKeys {
        cluster: cluster.to_owned(),
        keys: keyring.keys().map(|(_, key)| Secret::new(key.expose())).collect(),
    }
}

/// Whether the record says that `key` was removed from the mesh `cluster`.
pub(super) fn is_retired(trust: &Trust, cluster: &str, key: &GossipKey) -> bool {
    let hashes = gossip_keys(cluster, &Keyring::new(key.clone())).hashes();
    hashes.into_iter().any(|hash| keys::is_retired(trust.held().record(), hash))
}

/// Callers wait while a sidecar restarts.
const MAX_START_WAIT: Duration = Duration::from_secs(2);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// With the time that a server takes to sign, a ban reaches a member with one neighbour within five seconds.
const HINT_INTERVAL: Duration = Duration::from_millis(1500);
/// After a change, this many members get the digest, this many times. Each passes it on in the same way.
const SPREADING_FANOUT: usize = 3;
const SPREADING_TICKS: u32 = 3;
/// A server brings each version to this many members, also if it has nothing urgent.
const WITNESSES: usize = 4;
/// Every holder of the gossip key can send digests.
const MAX_HINTED: usize = 8;
/// Two digests stay different while one side has a version that the other cannot verify.
const SAME_DIGESTS_PAUSE: Duration = Duration::from_secs(30);
const SEARCH_FANOUT: usize = 3;
const SEARCH_BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(8) };
/// Several searches.
const STRANDED_AFTER: Duration = Duration::from_secs(5);
