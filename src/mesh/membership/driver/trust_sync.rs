//! Makes the exchanges of the record of trust that `core/couriers.rs` asks for, and applies the record to the members and the
//! keyring (ADR 0080).

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::{sync::watch, time::timeout};

use super::{Certificates, Driver, tasks::TaskResult};
use crate::{
    GossipKey, GossipKeyId, KeyringCommand, KeyringError, MemberId, Seed,
    connection::{CallError, MemberConnector},
    core::{
        contacts::Contacts,
        couriers::{Couriers, Errand},
        encryption::Keyring,
        joining::MAX_SEED_ADDRESSES,
        machine::Machine,
        packet,
    },
    remembered::Remembered,
};
use outrigger_identity::CertificateStatus;
use outrigger_rt::clock;
use outrigger_trust::{
    GossipKeys, Held, Trust, both_clocks,
    core::{keys, meetings::Now},
};
use outrigger_types::{Mono, Secret, TRUST_TAG};

/// The driver's part in passing on the record.
pub(super) struct TrustSync {
    changes: Option<watch::Receiver<Arc<Held>>>,
    couriers: Couriers,
    /// Keys that the operator has removed. A peer that has not got the order yet must not bring them back.
    pub(super) removed_keys: BTreeSet<GossipKeyId>,
    /// Since when the key that this node encrypts with is retired.
    stranded_since: Option<Mono>,
    last_tick: Now,
}

impl TrustSync {
    pub(super) fn new(trust: Option<&Trust>, couriers: Couriers) -> Self {
        Self {
            changes: trust.map(Trust::changes),
            couriers,
            removed_keys: BTreeSet::new(),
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
            let known = self.contacts();
            let (mut contacts, servers) =
                (self.trust_sync.couriers.known_addresses(&self.machine, &known), known.recorded_servers);
            if contacts.is_empty() {
                let names = self.joining.seeds().iter().filter(|seed| seed.address().is_none());
                let mut found: FuturesUnordered<_> =
                    names.map(|seed| (self.lookup)(Seed::clone(seed))).collect();
                let first = timeout(limit, found.next()).await.ok().flatten().and_then(Result::ok);
                contacts.extend(first.into_iter().flatten().take(MAX_SEED_ADDRESSES));
                contacts.remove(&self.machine.address());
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
        let digests = digest.zip(self.connector.trust.as_ref());
        let digests = digests.map(|(digest, trust)| [digest, trust.held().urgent_digest]);
        self.trust_sync.couriers.note_packet(&self.machine, sender, digests, clock::now());
        self.run_errands();
    }

    /// The work of a tick.
    pub(super) fn tend_record(&mut self) {
        let Some(trust) = self.connector.trust.clone().filter(Trust::is_expected) else { return };
        let now = clock::now();
        let offered = trust.take_offered_keys();
        if !offered.is_empty() || self.trust_sync.couriers.is_hint_due(now) {
            self.follow_keys(&offered);
        }
        let tick = both_clocks();
        // The only server has nobody else with whom to compare its clock.
        if tick.has_jumped_since(std::mem::replace(&mut self.trust_sync.last_tick, tick)) {
            self.trust_sync.couriers.ask_witnesses(&self.machine);
        }
        trust.note_silence(self.machine.is_alone(now));
        let contacts = lazy_contacts(&self.remembered, &self.connector, &self.machine);
        self.trust_sync.couriers.tick(
            &self.machine,
            self.outcasts.is_refused || trust.lacks_keys(),
            contacts,
            now,
        );
        self.run_errands();
    }

    pub(super) fn ask_lost_member(&mut self) {
        if self.connector.trust.as_ref().is_some_and(Trust::is_expected) {
            let contacts = self.contacts();
            self.trust_sync.couriers.ask_lost(&self.machine, &contacts);
            self.run_errands();
        }
    }

    pub(super) fn on_exchanged(&mut self, address: SocketAddr, has_answered: bool) {
        self.trust_sync.couriers.exchanged(&self.machine, address, has_answered, clock::now());
        self.run_errands();
        let offered = self.connector.trust.as_ref().map(Trust::take_offered_keys);
        self.follow_keys(&offered.unwrap_or_default());
    }

    /// Applies a new version.
    pub(super) fn follow_record(&mut self) {
        let Some(trust) = self.connector.trust.clone() else { return };
        let held = trust.held();
        let removals = held.record().removals.iter().cloned().collect();
        let is_certified = is_certified(&self.certificates, &self.connector);
        self.outcasts.follow(removals, &mut self.machine, &is_certified, clock::now());
        drop(is_certified);
        for (id, known) in self.certificates.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            if held.record().ban_of(None, known.machine).is_some() {
                self.outcasts.note_revoked(*id);
            }
        }
        self.follow_keys(&trust.take_offered_keys());
        self.dirty = true;
        self.trust_sync.couriers.spread(&self.machine);
        self.run_errands();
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

    pub(super) fn contacts(&self) -> Contacts {
        lazy_contacts(&self.remembered, &self.connector, &self.machine)()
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
            self.dirty |= !std::mem::replace(&mut self.outcasts.is_refused, true);
        }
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
            // A full disk must not keep a retired key in use.
            if let Err(error) = self.data_dir.keep_keyring(&keyring) {
                tracing::error!(%error, "cannot write the gossip keyring; retrying");
            }
            self.use_keyring(keyring, "the record of trust");
            self.joining.exchange_soon();
        }
        let is_stranded = followed.first().is_some_and(|key| keys::is_retired(held.record(), own.hash(key)));
        let since = self.trust_sync.stranded_since.unwrap_or_else(clock::now);
        self.trust_sync.stranded_since = is_stranded.then_some(since);
    }

    fn run_errands(&mut self) {
        for errand in self.trust_sync.couriers.take_errands() {
            let Some(trust) = self.connector.trust.clone() else { return };
            match errand {
                Errand::Digest(to) => {
                    self.send_packet(&packet::with_trust_digest(trust.held().urgent_digest), to);
                }
                Errand::Exchange(address) => {
                    let limit = EXCHANGE_TIMEOUT * self.machine.slowdown();
                    self.tasks.spawn(async move {
                        let result = trust.exchange_with(address, limit).await;
                        if let Err(error) = &result {
                            tracing::debug!(%address, %error, "exchange of the record of trust failed");
                        }
                        TaskResult::Exchanged { address, has_answered: result.is_ok() }
                    });
                }
            }
        }
    }
}

/// Collects the contacts of `machine` when they are needed, which is seldom.
pub(super) fn lazy_contacts<'a>(
    remembered: &'a Remembered,
    connector: &'a MemberConnector,
    machine: &Machine,
) -> impl FnOnce() -> Contacts + use<'a> {
    let (node, address) = (Arc::clone(&machine.own_record().facts.node), machine.address());
    let recorded_servers = move |trust: &Trust| {
        let held = trust.held();
        // Otherwise the record is about another mesh.
        if !keys::is_named(held.record(), &trust.gossip_keys().borrow().hashes()) {
            return Vec::new();
        }
        let others = held.record().current_servers().into_iter().filter(|server| *server.node != *node);
        others.filter_map(|server| server.gossip).filter(|other| *other != address).collect()
    };
    move || Contacts {
        remembered: remembered.addresses().collect(),
        remembered_servers: remembered.servers.iter().map(|server| server.address).collect(),
        recorded_servers: connector.trust.as_ref().map(recorded_servers).unwrap_or_default(),
    }
}

/// See [`crate::core::outcasts::IsCertified`].
pub(super) fn is_certified(
    certificates: &Certificates,
    connector: &MemberConnector,
) -> impl Fn(MemberId) -> bool {
    move |id| {
        let certificates = certificates.lock().unwrap_or_else(PoisonError::into_inner);
        certificates.get(&id).is_some_and(|certificate| !connector.bans(certificate))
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
/// Several searches.
const STRANDED_AFTER: Duration = Duration::from_secs(5);
