//! The content of the record of trust, and how two versions merge. Every part only moves forward.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use outrigger_identity::ca::{Fingerprint, MachineId, NodeName, Revocation, Serial, Stamp, TokenId};

/// Who is trusted. The default knows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Greater than that of each version which its signer knew.
    pub version: u64,
    /// All roots since the record began, also dropped ones: they lead a member that was away to the current one.
    pub roots: BTreeMap<Fingerprint, Root>,
    /// The generation and fingerprint of the oldest trusted root. Earlier ones are dropped, and so are others of that generation.
    pub oldest_root: Option<(u32, Fingerprint)>,
    /// The latest generation that has signed certificates.
    pub signing_root: u32,
    /// The roots whose keys a removed server has.
    pub exposed_roots: BTreeSet<Fingerprint>,
    /// The machines that run the authority, or did.
    pub servers: BTreeMap<MachineId, Server>,
    /// Banned machines.
    pub machines: BTreeMap<MachineId, Revocation>,
    /// Banned certificates.
    pub certificates: BTreeMap<Serial, RevokedCertificate>,
    /// Revoked tokens, and when they expire.
    pub invitations: BTreeMap<TokenId, Stamp>,
    /// Tokens that are used up, and when they expire.
    pub used_invitations: BTreeMap<TokenId, Stamp>,
    /// The names that removed machines had. It also holds the [operators](super::operators).
    pub removals: BTreeSet<Removal>,
    /// The gossip keys, by a hash that does not reveal them.
    pub gossip_keys: BTreeMap<Fingerprint, GossipKeyState>,
    /// Who may keep a replica of the store, besides [`Self::servers`]. A server of release 0.6 drops it from the versions that it
    /// signs; without it, every instance of a service with servers may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_servers: Option<StoreServers>,
}

/// Those who may keep a replica of the store. Only a ban ends that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreServers {
    /// The machines that were invited as servers, and those that were servers when the mesh was upgraded.
    pub machines: BTreeSet<MachineId>,
    /// The service of the servers in Kubernetes. Each of its pods can ask for the key of the authority.
    pub accounts: BTreeSet<String>,
}

impl StoreServers {
    fn contains(&self, other: &Self) -> bool {
        self.machines.is_superset(&other.machines) && self.accounts.is_superset(&other.accounts)
    }
}

/// A root certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// Counts from 1. A rotation after a restore may use a number again.
    pub generation: u32,
    /// In PEM.
    pub certificate: String,
    /// Missing for the first root.
    pub endorsement: Option<Endorsement>,
}

/// The signature of a root's predecessor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endorsement {
    /// The predecessor.
    pub by: Fingerprint,
    /// In hexadecimal digits.
    pub signature: String,
}

/// What a server says about itself. Of two entries, the greater one counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Server {
    /// The version of the record in which it has said so.
    pub version: u64,
    /// Its name.
    pub node: String,
    /// Its gossip port, if it is in a mesh.
    pub gossip: Option<SocketAddr>,
    /// The port of its authority, if others can reach that.
    pub authority: Option<SocketAddr>,
    /// The services that may run servers, according to its replica of the store.
    pub services: Option<BTreeSet<String>>,
}

/// The ban of one certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedCertificate {
    /// When the certificate expires.
    pub not_after: Stamp,
    /// When and why it was revoked.
    pub revocation: Revocation,
}

/// The names of a removed machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Removal {
    /// When it was removed. Earlier invitations admit nobody under its name.
    pub at: Stamp,
    /// Its service.
    pub service: String,
    /// The name in its certificates; `None` if another machine has that name now.
    pub node: Option<NodeName>,
    /// The IDs under which it took part in the gossip. Without a name also its mark, since release 0.5 would drop a further field.
    pub members: BTreeSet<u64>,
}

/// What is known about a gossip key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeyState {
    /// Greater for a later key.
    pub number: u64,
    /// Whether it was removed from the keyrings.
    pub is_retired: bool,
}

impl Record {
    /// Adds all that `other` says.
    pub fn merge(&mut self, other: &Self) {
        self.version = self.version.max(other.version);
        self.oldest_root = self.oldest_root.max(other.oldest_root);
        self.signing_root = self.signing_root.max(other.signing_root);
        self.exposed_roots.extend(&other.exposed_roots);
        merge_maps(&mut self.roots, &other.roots, |own, other| {
            if own.endorsement.is_none() {
                own.endorsement.clone_from(&other.endorsement);
            }
        });
        merge_maps(&mut self.servers, &other.servers, |own, other| {
            if *other > *own {
                own.clone_from(other);
            }
        });
        merge_maps(&mut self.machines, &other.machines, |_, _| {});
        merge_maps(&mut self.certificates, &other.certificates, |_, _| {});
        merge_maps(&mut self.invitations, &other.invitations, |_, _| {});
        merge_maps(&mut self.used_invitations, &other.used_invitations, |_, _| {});
        self.removals.extend(other.removals.iter().cloned());
        merge_maps(&mut self.gossip_keys, &other.gossip_keys, |own, other| {
            own.number = own.number.max(other.number);
            own.is_retired |= other.is_retired;
        });
        if let Some(servers) = &other.store_servers {
            self.add_store_servers(servers);
        }
    }

    /// Lets `servers` keep a replica of the store. From the first call on, no other instance of their services may.
    pub fn add_store_servers(&mut self, servers: &StoreServers) {
        let own = self.store_servers.get_or_insert_default();
        own.machines.extend(&servers.machines);
        own.accounts.extend(servers.accounts.iter().cloned());
    }

    /// All who may keep a replica of the store; `None` while that goes by the service.
    pub fn permitted_store_servers(&self) -> Option<StoreServers> {
        let mut permitted = self.store_servers.clone()?;
        permitted.machines.extend(self.servers.keys());
        permitted.machines.retain(|machine| !self.machines.contains_key(machine));
        Some(permitted)
    }

    /// Whether it says all that `other` says, apart from the version and from bans that no longer matter.
    pub fn contains(&self, other: &Self, now: Stamp) -> bool {
        let ended_before = now.minus(IGNORED_AFTER);
        let has_tokens = |own: &BTreeMap<TokenId, Stamp>, other: &BTreeMap<TokenId, Stamp>| {
            other.iter().all(|(id, end)| *end < ended_before || own.contains_key(id))
        };
        // A version of release 0.6 must replace its predecessor, or sidecars of the two releases would never agree.
        let has_store_servers = match (&self.store_servers, &other.store_servers) {
            (Some(own), Some(other)) => own.contains(other),
            (None, _) | (_, None) => true,
        };
        has_store_servers
            && self.oldest_root >= other.oldest_root
            && self.signing_root >= other.signing_root
            && self.exposed_roots.is_superset(&other.exposed_roots)
            && other.machines.keys().all(|machine| self.machines.contains_key(machine))
            && other.certificates.iter().all(|(serial, revoked)| {
                revoked.not_after < ended_before || self.certificates.contains_key(serial)
            })
            && has_tokens(&self.invitations, &other.invitations)
            && has_tokens(&self.used_invitations, &other.used_invitations)
            && other
                .removals
                .iter()
                .all(|removal| removal.end() < ended_before || self.removals.contains(removal))
            && other.roots.iter().all(|(fingerprint, root)| {
                let own = self.roots.get(fingerprint);
                own.is_some_and(|own| own.endorsement.is_some() || root.endorsement.is_none())
            })
            && other.servers.iter().all(|(id, server)| self.servers.get(id).is_some_and(|own| own >= server))
            && other.gossip_keys.iter().all(|(hash, key)| {
                let own = self.gossip_keys.get(hash);
                own.is_some_and(|own| own.number >= key.number && (own.is_retired || !key.is_retired))
            })
    }

    /// Drops the bans of certificates and invitations that expired long ago. Those of machines stay.
    pub(super) fn prune(&mut self, now: Stamp) {
        let ended_before = now.minus(DROPPED_AFTER);
        self.certificates.retain(|_, revoked| revoked.not_after >= ended_before);
        self.invitations.retain(|_, end| *end >= ended_before);
        self.used_invitations.retain(|_, end| *end >= ended_before);
        self.removals.retain(|removal| removal.end() >= ended_before);
    }

    /// The ban that applies to a certificate with this serial number and machine.
    pub fn ban_of(&self, serial: Option<Serial>, machine: Option<MachineId>) -> Option<Revocation> {
        let of_certificate = serial.and_then(|serial| self.certificates.get(&serial));
        let of_machine = machine.and_then(|machine| self.machines.get(&machine));
        of_certificate.map(|revoked| revoked.revocation).or(of_machine.copied())
    }

    /// The roots that are not dropped, the oldest first.
    pub fn trusted_roots(&self) -> Vec<(Fingerprint, &Root)> {
        let all = self.roots.iter().map(|(fingerprint, root)| (*fingerprint, root));
        let mut trusted: Vec<_> = all.filter(|(fingerprint, _)| !self.has_dropped(*fingerprint)).collect();
        trusted.sort_unstable_by_key(|(fingerprint, root)| (root.generation, *fingerprint));
        trusted
    }

    /// Whether it says that this root is no longer trusted.
    pub fn has_dropped(&self, root: Fingerprint) -> bool {
        let Some((known, (generation, oldest))) = self.roots.get(&root).zip(self.oldest_root) else {
            return false;
        };
        known.generation <= generation && root != oldest
    }

    /// Whether a removed server has the key of a root that is still trusted.
    pub fn has_exposed_root(&self) -> bool {
        self.exposed_roots.iter().any(|root| !self.has_dropped(*root))
    }

    /// The servers that are not banned, the latest entry first. Of several with one name, as after the loss of a disk,
    /// only the latest.
    pub fn current_servers(&self) -> Vec<&Server> {
        let unbanned = self.servers.iter().filter(|(id, _)| !self.machines.contains_key(id));
        let mut servers: Vec<&Server> = unbanned.map(|(_, server)| server).collect();
        servers.sort_unstable_by(|first, second| second.cmp(first));
        let mut names = BTreeSet::new();
        servers.retain(|server| names.insert(&server.node));
        servers.truncate(MAX_SERVERS);
        servers
    }

    /// The services that may run servers; `None` if the authority has no replicas.
    pub fn server_services(&self) -> Option<&BTreeSet<String>> {
        self.current_servers().into_iter().find_map(|server| server.services.as_ref())
    }
}

impl Removal {
    /// Whether the removed machine had these names.
    pub fn has_name(&self, service: &str, node: &str) -> bool {
        self.service == service && self.node.as_ref().is_some_and(|name| name.as_str() == node)
    }

    /// When the last invitation from before it expires.
    fn end(&self) -> Stamp {
        self.at.plus(REMOVAL_LIFETIME)
    }
}

fn merge_maps<K: Ord + Copy, V: Clone>(
    own: &mut BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
    merge: impl Fn(&mut V, &V),
) {
    for (key, value) in other {
        own.entry(*key).and_modify(|known| merge(known, value)).or_insert_with(|| value.clone());
    }
}

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Longer than any invitation is valid.
pub(super) const REMOVAL_LIFETIME: Duration = Duration::from_secs(366 * 24 * 3600);
/// A ban need not be passed on this long after its subject has expired.
const IGNORED_AFTER: Duration = DAY;
/// Much later, so that a member with a slow clock misses nothing in a new version.
const DROPPED_AFTER: Duration = Duration::from_secs(30 * 24 * 3600);
/// More than the five voters and two standbys of the largest store.
const MAX_SERVERS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_identity::{MachineKey, ca::Reason};

    fn machine(name: &str) -> MachineId {
        MachineKey::from_secret(name).id()
    }

    fn permitting(name: &str) -> Record {
        let mut record = Record::default();
        record
            .add_store_servers(&StoreServers { machines: [machine(name)].into(), ..StoreServers::default() });
        record
    }

    #[test]
    fn a_machine_may_keep_a_replica_if_it_runs_the_authority_or_is_listed_until_it_is_banned() {
        let entry =
            Server { version: 1, node: "a".to_owned(), gossip: None, authority: None, services: None };
        let mut record = Record { servers: [(machine("a"), entry)].into(), ..Record::default() };
        assert_eq!(record.permitted_store_servers(), None);

        record.merge(&permitting("b"));
        record.merge(&permitting("c"));
        record
            .machines
            .insert(machine("c"), Revocation { at: Stamp::default(), reason: Reason::Unspecified });

        assert_eq!(record.permitted_store_servers().unwrap().machines, [machine("a"), machine("b")].into());
    }

    #[test]
    fn only_a_version_without_any_list_replaces_one_that_permits_more_servers() {
        let now = Stamp::default();
        assert!(!permitting("a").contains(&permitting("b"), now));
        assert!(Record::default().contains(&permitting("b"), now));
    }
}
