//! A server's part in the record of trust: signs a new version when it knows more than the record, and revokes in its own
//! directory what the record bans (ADR 0080).

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use crate::announcement;
use outrigger_identity::ca::{
    Authority, CaError, Decisions, Fingerprint, Leaf, MachineId, Reason, Revocation, Terms, Version,
};
use outrigger_membership::{Handle, MemberState};
use outrigger_rt::clock;
use outrigger_trust::{
    Signed, Trust,
    core::{
        operators::Refused,
        record::{Record, Removal, RevokedCertificate, Server, StoreServers},
        update::{self, Observed, Unable},
    },
};
use outrigger_types::{Mono, error_chain};

/// Signs for one server; clones share their state.
#[derive(Clone)]
pub struct Signer(Arc<Shared>);

/// The removal of a machine.
pub(crate) struct Ban {
    /// Its certificates.
    pub(crate) leaves: Vec<Leaf>,
    /// Its IDs as a server, of which no certificate is left.
    pub(crate) servers: Vec<MachineId>,
    pub(crate) names: Removal,
    pub(crate) is_server: bool,
}

/// What a command adds to the record.
enum Addition {
    Ban(Ban),
    Operators(Vec<Removal>),
}

struct Shared {
    authority: Arc<Authority>,
    trust: Trust,
    members: Option<Handle>,
    /// The services that may run servers, as of the last read of the store.
    services: Mutex<Option<BTreeSet<String>>>,
    /// Who may keep a replica of the store; `None` until this server knows all who do.
    store_servers: Mutex<Option<StoreServers>>,
    /// Locked during an update, on the blocking pool.
    memory: Mutex<Memory>,
}

#[derive(Default)]
struct Memory {
    /// What the last update has begun with.
    inputs: Option<Inputs>,
    /// The record that the directory follows.
    followed: u64,
    decisions: Option<(Version, Decisions)>,
    /// When this server may repeat an entry that another process with its key has replaced.
    next_repetition: Mono,
    problem: Option<String>,
}

#[derive(Clone, PartialEq)]
struct Inputs {
    version: Version,
    digest: u64,
    entry: Option<Server>,
    store_servers: Option<StoreServers>,
    keys: Vec<Fingerprint>,
    hears_others: bool,
}

impl Signer {
    pub(crate) fn new(authority: Arc<Authority>, trust: Trust, members: Option<Handle>) -> Self {
        Self(Arc::new(Shared {
            authority,
            trust,
            members,
            services: Mutex::default(),
            store_servers: Mutex::default(),
            memory: Mutex::default(),
        }))
    }

    /// The authority of this server.
    pub(crate) fn authority(&self) -> &Arc<Authority> {
        &self.0.authority
    }

    /// Its record.
    pub(crate) fn trust(&self) -> &Trust {
        &self.0.trust
    }

    /// Follows the directory, the keyring and the address of this server. Never returns.
    pub(crate) async fn run(self) {
        let mut keys = self.0.trust.gossip_keys();
        loop {
            self.update().await;
            // At once after a change of the keyring, or members would ask for a key that was just removed.
            let _ = tokio::time::timeout(CHECK_INTERVAL, keys.changed()).await;
        }
    }

    /// Notes the services that may run servers.
    pub(crate) fn list_services(&self, services: Option<BTreeSet<String>>) {
        *self.0.services.lock().unwrap_or_else(PoisonError::into_inner) = services;
    }

    /// Notes who may keep a replica of the store.
    pub(crate) fn list_store_servers(&self, servers: StoreServers) {
        *self.0.store_servers.lock().unwrap_or_else(PoisonError::into_inner) = Some(servers);
    }

    /// Signs what is new. A failure is logged once, and the next call tries again.
    pub(crate) async fn update(&self) {
        let _ = self.sign(None).await;
    }

    /// Signs a version with `ban`.
    pub(crate) async fn ban(&self, ban: Ban) -> Result<(), String> {
        self.sign(Some(Addition::Ban(ban))).await
    }

    /// Signs a version with the entries that `decide` returns, and says whether there were any. No other version is signed
    /// here in between. The outer error is that of the signature.
    pub(crate) async fn change_operators(
        &self,
        decide: impl FnOnce() -> Result<Vec<Removal>, Refused> + Send + 'static,
    ) -> Result<Result<bool, Refused>, String> {
        let shared = Arc::clone(&self.0);
        let signing = outrigger_rt::spawn_blocking(move || {
            let mut memory = shared.memory.lock().unwrap_or_else(PoisonError::into_inner);
            let entries = match decide() {
                Ok(entries) => entries,
                Err(refused) => return Ok(Err(refused)),
            };
            shared.update(&mut memory, Some(Addition::Operators(entries.clone())))?;
            let held = shared.trust.held();
            if !entries.iter().all(|entry| held.record().removals.contains(entry)) {
                return Err("the record of trust has not taken the new version".to_owned());
            }
            Ok(Ok(!entries.is_empty()))
        });
        signing.await.map_err(|error| error.to_string())?
    }

    async fn sign(&self, addition: Option<Addition>) -> Result<(), String> {
        let shared = Arc::clone(&self.0);
        let signing = outrigger_rt::spawn_blocking(move || {
            let mut memory = shared.memory.lock().unwrap_or_else(PoisonError::into_inner);
            let result = shared.update(&mut memory, addition);
            if let Err(problem) = &result
                && memory.problem.as_ref() != Some(problem)
            {
                tracing::error!(problem, "this server cannot sign the record of trust");
            }
            memory.problem = result.clone().err();
            result
        });
        signing.await.map_err(|error| error.to_string())?
    }
}

impl Shared {
    fn update(&self, memory: &mut Memory, addition: Option<Addition>) -> Result<(), String> {
        let failed = |error: CaError| error_chain(&error);
        let machine = self.authority.terms().machine.ok_or("it has no machine.key")?;
        let held = self.trust.held();
        if held.digest != memory.followed {
            self.follow(held.record(), machine).map_err(failed)?;
            memory.followed = held.digest;
        }
        let inputs = self.inputs().map_err(failed)?;
        if addition.is_none() && memory.inputs.as_ref() == Some(&inputs) {
            return Ok(());
        }
        let decisions = match memory.decisions.take() {
            Some((version, decisions)) if version == inputs.version => decisions,
            _ => self.authority.decisions(clock::wall()).map_err(failed)?,
        };
        let decisions = &memory.decisions.insert((inputs.version, decisions)).1;
        let roots: Vec<Fingerprint> = decisions.roots.iter().map(|(_, root, _)| *root).collect();
        self.trust.forget_unless_about(&roots);

        let before = memory.inputs.as_ref();
        let mut removed_keys = before.map(|before| before.keys.clone()).unwrap_or_default();
        removed_keys.retain(|key| !inputs.keys.contains(key));
        let is_waiting = before.is_some_and(|before| before.entry == inputs.entry)
            && clock::now() < memory.next_repetition;
        let observed = Observed {
            machine,
            decisions,
            entry: if is_waiting { None } else { inputs.entry.clone() },
            keys: &inputs.keys,
            removed_keys: &removed_keys,
            hears_others: inputs.hears_others,
        };
        let held = self.trust.held();
        let now = clock::wall().into();
        let mut next = update::next(held.record(), &observed, now).map_err(describe)?;
        match addition {
            Some(Addition::Ban(ban)) => ban.add_to(&mut next),
            Some(Addition::Operators(entries)) => next.removals.extend(entries),
            None => {}
        }
        if let Some(servers) = &inputs.store_servers {
            next.add_store_servers(servers);
        }
        if next.servers.get(&machine) != held.record().servers.get(&machine) {
            memory.next_repetition = clock::now().after(REPETITION_PAUSE);
        }
        let is_new = !held.record().contains(&next, now) || held.record().store_servers != next.store_servers;
        if held.versions.list().len() != 1 || is_new {
            self.trust.learn(vec![Signed::new(next, &self.authority, &roots).map_err(failed)?], &roots);
        }
        // With another digest, the next call looks at the entry again.
        memory.inputs = Some(Inputs { digest: if is_waiting { 0 } else { inputs.digest }, ..inputs });
        Ok(())
    }

    /// Brings the directory up to `record`.
    fn follow(&self, record: &Record, machine: MachineId) -> Result<(), CaError> {
        let authority = &self.authority;
        if record.machines.contains_key(&machine) {
            // The error of the second call says so.
            return authority
                .check_holder()
                .and_then(|()| authority.mark_removed())
                .and_then(|()| authority.check_holder());
        }
        let name = |removal: &Removal| {
            Some((
                authority.trust_domain().service(&removal.service).ok()?,
                removal.node.clone()?,
                removal.at,
            ))
        };
        let removed = record.removals.iter().filter_map(name).collect();
        authority.apply_terms(Terms { removed, ..Terms::clone(&authority.terms()) });
        let now = clock::wall();
        let tokens = record.invitations.keys().copied().collect();
        let used = record.used_invitations.keys().copied().collect();
        authority.revoke_banned(
            |serial, machine| record.ban_of(Some(serial), machine),
            &tokens,
            &used,
            now,
        )?;
        if let [(_, old, _), (_, new, _)] = authority.decisions(now)?.roots[..]
            && record.has_dropped(old)
            && record.trusted_roots().iter().any(|(root, _)| *root == new)
        {
            authority.finish_rotation(new, now)?;
        }
        Ok(())
    }

    fn inputs(&self) -> Result<Inputs, CaError> {
        let services = self.services.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let view = self.members.as_ref().map(Handle::view);
        let entry = match &view {
            None => Some(Server { version: 0, node: String::new(), gossip: None, authority: None, services }),
            // A copy of a server takes no part in the mesh.
            Some(view) if view.original.is_some() => None,
            Some(view) => view.own.and_then(|id| view.member(id)).and_then(|own| {
                let authority = announcement::announced(view, |id| id == own.id).pop()?.1;
                let node = own.facts.as_ref()?.node.to_string();
                Some(Server { version: 0, node, gossip: Some(own.address), authority, services })
            }),
        };
        Ok(Inputs {
            version: self.authority.version()?,
            digest: self.trust.held().digest,
            entry,
            store_servers: self.store_servers.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            keys: self.trust.gossip_keys().borrow().hashes(),
            hears_others: view.is_some_and(|view| view.count(MemberState::Alive) > 1),
        })
    }
}

impl Ban {
    fn add_to(self, record: &mut Record) {
        let revocation = Revocation { at: self.names.at, reason: Reason::PrivilegeWithdrawn };
        for machine in self.leaves.iter().filter_map(Leaf::machine).chain(self.servers) {
            record.machines.entry(machine).or_insert(revocation);
        }
        for leaf in &self.leaves {
            if leaf.not_after > self.names.at {
                record
                    .certificates
                    .entry(leaf.serial)
                    .or_insert(RevokedCertificate { not_after: leaf.not_after, revocation });
            }
        }
        record.removals.insert(self.names);
        if self.is_server {
            update::expose_roots(record);
        }
    }
}

fn describe(unable: Unable) -> String {
    match unable {
        Unable::Banned => "it was removed from the mesh".to_owned(),
        Unable::LacksRoot => LACKS_ROOT.to_owned(),
    }
}

/// Why a server that has only dropped roots signs nothing.
pub(crate) const LACKS_ROOT: &str = "this server lacks the key of the current root, which was made while it was off, or after \
    its backup. It gets the key from another server; if none is left, restore a backup from after the rotation";

/// A revocation by `outrigger ca revoke` waits this long at most.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Two servers with one key would otherwise replace each other's entry without a pause.
const REPETITION_PAUSE: Duration = Duration::from_secs(5);
