//! What a server adds to the record before it signs a new version.

use super::{
    keys,
    record::{GossipKeyState, Record, RevokedCertificate, Root, Server},
};
use outrigger_identity::ca::{Decisions, Fingerprint, MachineId, Reason, Stamp};

/// What a server knows by itself.
#[derive(Clone, Debug)]
pub struct Observed<'a> {
    /// Its machine.
    pub machine: MachineId,
    /// The roots and revocations of its authority.
    pub decisions: &'a Decisions,
    /// Its entry, whose version does not count; `None` leaves the entry as it is.
    pub entry: Option<Server>,
    /// Its gossip keys, the one that encrypts first.
    pub keys: &'a [Fingerprint],
    /// Keys that it has just removed from its keyring.
    pub removed_keys: &'a [Fingerprint],
    /// Whether it gossips with others, which shows that its keys are current.
    pub hears_others: bool,
}

/// Why a server signs nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unable {
    /// It was removed.
    Banned,
    /// It has only the keys of dropped roots.
    LacksRoot,
}

/// Returns the next version of `record`, which may say nothing new.
///
/// # Errors
/// See [`Unable`].
pub fn next(record: &Record, observed: &Observed<'_>, now: Stamp) -> Result<Record, Unable> {
    if record.machines.contains_key(&observed.machine) {
        return Err(Unable::Banned);
    }
    let decisions = observed.decisions;
    // A root that it has made itself after a dropped one would be trusted by nobody else.
    let roots = || decisions.roots.iter().map(|(_, root, _)| *root);
    let is_trusted = |root| record.roots.contains_key(&root) && !record.has_dropped(root);
    if roots().any(|root| record.has_dropped(root)) && !roots().any(is_trusted) {
        return Err(Unable::LacksRoot);
    }
    let mut next = record.clone();
    next.version = record.version.saturating_add(1);
    add_roots(&mut next, decisions);
    add_entry(&mut next, observed);
    add_bans(&mut next, observed);
    add_keys(&mut next, observed);
    next.prune(now);
    Ok(next)
}

fn add_roots(next: &mut Record, decisions: &Decisions) {
    for (generation, fingerprint, certificate) in &decisions.roots {
        let new = || Root { generation: *generation, certificate: certificate.clone(), endorsement: None };
        next.roots.entry(*fingerprint).or_insert_with(new);
    }
    let oldest = decisions.roots.first().map(|(generation, fingerprint, _)| (*generation, *fingerprint));
    next.oldest_root = next.oldest_root.max(oldest);
    next.signing_root = next.signing_root.max(decisions.signing);
}

fn add_entry(next: &mut Record, observed: &Observed<'_>) {
    let Some(mut entry) = observed.entry.clone() else { return };
    let known = next.servers.get(&observed.machine);
    // A server without a quorum has nothing new to say about the services.
    if entry.services.is_none() {
        entry.services = next.server_services().cloned();
        let has_same_place = |known: &Server| {
            known.node == entry.node && known.gossip == entry.gossip && known.authority == entry.authority
        };
        if known.is_some_and(has_same_place) {
            return;
        }
    }
    if known.is_none_or(|known| *known != Server { version: known.version, ..entry.clone() }) {
        next.servers.insert(observed.machine, Server { version: next.version, ..entry });
    }
}

fn add_bans(next: &mut Record, observed: &Observed<'_>) {
    let decisions = observed.decisions;
    for &(serial, not_after, revocation) in &decisions.certificates {
        next.certificates.entry(serial).or_insert(RevokedCertificate { not_after, revocation });
    }
    for &(id, expires_at) in &decisions.tokens {
        next.invitations.insert(id, expires_at);
    }
    next.used_invitations.extend(decisions.used_tokens.iter().copied());
    for &(machine, revocation) in &decisions.machines {
        let is_server = next.servers.contains_key(&machine);
        // Only a removal or a replacement bans a server, and never that of the server itself: it may be the only one.
        let is_ban = match revocation.reason {
            Reason::Superseded => false,
            Reason::PrivilegeWithdrawn => true,
            Reason::Unspecified | Reason::KeyCompromise | Reason::CessationOfOperation => {
                !is_server || decisions.replaced.contains(&machine)
            }
        };
        if is_ban && machine != observed.machine && !next.machines.contains_key(&machine) {
            next.machines.insert(machine, revocation);
            if is_server {
                expose_roots(next);
            }
        }
    }
}

/// Notes that a removed server has the keys of all roots so far.
pub fn expose_roots(record: &mut Record) {
    record.exposed_roots.extend(record.roots.keys());
}

fn add_keys(next: &mut Record, observed: &Observed<'_>) {
    let is_current = |key: &Fingerprint| next.gossip_keys.get(key).is_some_and(|state| !state.is_retired);
    // Otherwise its keys may be older than the record, and known to a removed machine.
    if next.gossip_keys.is_empty() || observed.hears_others || observed.keys.iter().any(is_current) {
        for key in observed.keys {
            let last = next.gossip_keys.values().map(|state| state.number).max().unwrap_or(0);
            let new = GossipKeyState { number: last.saturating_add(1), is_retired: false };
            next.gossip_keys.entry(*key).or_insert(new);
        }
    }
    let Some(primary) = observed.keys.first().filter(|primary| !keys::is_retired(next, **primary)) else {
        return;
    };
    // An earlier key that it lacks was removed, perhaps just before a crash.
    let own_rank = keys::rank(next, *primary);
    for (key, state) in &mut next.gossip_keys {
        let is_earlier = Some((state.number, *key)) < own_rank;
        state.is_retired |=
            !observed.keys.contains(key) && (is_earlier || observed.removed_keys.contains(key));
    }
}
