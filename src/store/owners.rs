//! Ownership of entries: only the sidecars of a service may write entries that concern it, and clients with the
//! operator token. Outrigger's own keys are closed to members unless a rule opens them. The leader checks the verified
//! identity of the requesting sidecar, also for its own requests. The caller defines which entries concern which service;
//! the rules for idempotency records are in records.rs.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard};

use super::{
    Command, Key, Kv, Operation, Outcome, Request, Transaction,
    protocol::StoreReply,
    raft::{LeadershipCheck, Node},
    records::{OPERATOR_TOKEN_HINT, RecordAccess, Requester},
    writers::{SERVICES_PREFIX, is_recorded},
};
use outrigger_identity::ca::{self, COPY_KEY};
use outrigger_peer::rpc::{Call, VerifiedNodes};
use outrigger_rt::clock;
use outrigger_store_core::{
    area::{self, Area, OWN_PREFIX, RECORDS_PREFIX},
    kv::LIMITS_KEY,
    quota::QUOTAS_KEY,
};
use outrigger_types::{OperatorKey, Secret, SpiffeId};

/// The client on whose behalf a sidecar writes the copy of its certificate authority. No client of the admin API has
/// this name.
pub const AUTHORITY_AUTHOR: &str = "authority";

/// The services that an entry concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// One service.
    Service(String),
    /// Several services.
    MultipleServices,
}

/// How an entry concerns other services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryScope {
    /// The services.
    pub subject: Subject,
    /// Whether it controls access to them. All other entries may be written by anyone while no operator token is
    /// configured.
    pub is_access: bool,
}

/// Defines which entries concern which services.
#[derive(Clone, Copy, Debug)]
pub struct OwnershipRules {
    /// Key prefixes of such entries.
    pub prefixes: &'static [&'static str],
    /// Key prefixes with a long history: those, and the entries with notes about them.
    pub history_prefixes: &'static [&'static str],
    /// Returns the services that an entry concerns, by its key, which has one of these prefixes, and its value.
    pub classify: fn(&str, &[u8]) -> EntryScope,
    /// Returns the entries that an entry with this key and value will change later, with their new values; a missing
    /// value removes the entry. Returns `None` for entries without such an effect. Writing the entry requires
    /// permission to write all of these. For a key below `outrigger/`, `None` means that it is closed to members.
    pub nested_writes: NestedWrites,
    /// Returns the service to which a canary, by its key and value, sends requests. It may use the idempotency records
    /// of the canary's service.
    pub successor: fn(&str, &[u8]) -> Option<String>,
}

/// The earlier name of [`EntryScope`].
pub type Concern = EntryScope;
/// The earlier name of [`OwnershipRules`].
pub type Concerns = OwnershipRules;

/// See [`OwnershipRules::nested_writes`].
type NestedWrites = fn(&str, &[u8]) -> Option<Vec<(String, Option<Vec<u8>>)>>;

impl OwnershipRules {
    /// No entry concerns any service.
    pub const NONE: Self = Self {
        prefixes: &[],
        history_prefixes: &[],
        classify: |_, _| EntryScope { subject: Subject::MultipleServices, is_access: false },
        nested_writes: |_, _| None,
        successor: |_, _| None,
    };
}

/// The client of a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteClient<'a> {
    /// Id of its sidecar.
    pub(super) node: u64,
    /// Verified identity of its sidecar; `None` without mTLS.
    pub(super) caller: Option<&'a SpiffeId>,
    /// Whether it has the operator token.
    pub(super) is_operator: bool,
}

/// Checks the permission for writes.
#[derive(Debug)]
pub(super) struct Owners {
    pub(super) ownership: OwnershipRules,
    operator: Option<OperatorKey>,
    verified_nodes: Arc<VerifiedNodes>,
    /// The identity of this node; `None` without mTLS.
    pub(super) identity: Option<SpiffeId>,
    /// Serializes writes of entries that concern others, because each check reads the present entries.
    write_lock: Mutex<()>,
}

impl Owners {
    pub(super) fn new(
        ownership: OwnershipRules,
        operator: Option<OperatorKey>,
        identity: Option<SpiffeId>,
        verified_nodes: Arc<VerifiedNodes>,
    ) -> Self {
        Self { ownership, operator, verified_nodes, identity, write_lock: Mutex::default() }
    }

    /// Checks whether the client may have `command` proposed on `node`, the leader. Hold the result until it is applied.
    pub(super) async fn authorize(
        &self,
        node: &Node,
        command: &Command,
        writer: WriteClient<'_>,
    ) -> Result<Option<MutexGuard<'_, ()>>, StoreReply<Outcome>> {
        let mut turn = None;
        if self.may_touch(&command.request) {
            // Also for operators: their writes must not run between the check and the write of another client.
            turn = Some(self.write_lock.lock().await);
            // The state may lack entries committed by an earlier leader, and writes whose clients did not wait for them.
            node.read_barrier(LeadershipCheck::ReadIndex).await?;
            node.wait_until_applied().await?;
        }
        // The authority of a server writes its records and admits servers. Such a sidecar can become the leader anyway.
        let is_server = || {
            node.has_replica(writer.node)
                || writer.caller.and_then(SpiffeId::service).is_some_and(|service| is_recorded(service, node))
        };
        if writer.is_operator
            || (is_by_authority(command) && writes_only_for_authority(command) && is_server())
        {
            return Ok(turn);
        }
        let requester = self.requester(writer, &command.author);
        node.state().read(|kv| {
            // Records are written without a turn, so one might get this lease before it is revoked.
            if let Request::Revoke(lease) = command.request
                && kv.with_lease(lease).is_none()
                && !kv.remembers(command.op)
            {
                return Err(StoreReply::NoLease(lease));
            }
            let refusal = RecordAccess::new(kv, self.ownership.successor, &requester).refuse_command(command);
            let Some(why) = refusal.or_else(|| self.refusal(kv, command, writer)) else { return Ok(turn) };
            tracing::warn!(author = %command.author, why, "store write rejected");
            Err(StoreReply::Denied(why))
        })
    }

    /// Returns who makes a request that `client` sends in the name of `author`.
    pub(super) fn requester(&self, client: WriteClient<'_>, author: &str) -> Requester {
        let identified = client.caller.map(|caller| Arc::from(caller.service().unwrap_or_default()));
        match identified.or_else(|| self.verified_nodes.service(client.node)) {
            _ if client.is_operator => Requester::Operator,
            service if !author.starts_with(SIDECAR_AUTHOR) => Requester::Client(service.unwrap_or_default()),
            Some(service) => Requester::Sidecar(service),
            None => Requester::Newcomer,
        }
    }

    /// Returns whether `call` is signed with the operator token. Pass the call as received.
    pub(super) fn is_signed_by_operator(&self, call: &Call) -> bool {
        self.operator
            .zip(call.operator_signature.as_ref())
            .is_some_and(|(key, signature)| signature.is_signed_by(&key, clock::wall_ms()))
    }

    /// Returns why the members of the store may not be changed; `None` if they may.
    pub(super) fn refuse_membership_change(&self, is_operator: bool) -> Option<String> {
        (self.operator.is_some() && !is_operator)
            .then(|| format!("changing the servers of the store requires {OPERATOR_TOKEN_HINT}"))
    }

    /// Returns whether `token` is the operator token.
    pub(super) fn is_operator(&self, token: Option<&Secret>) -> bool {
        self.operator.zip(token).is_some_and(|(key, token)| key.matches(token.expose()))
    }

    /// Returns the prefixes of the keys that not everybody may write. Without identities and a token, these are only
    /// the tombstones, which remove a voter without the checks of `outrigger raft remove`.
    fn guarded(&self) -> impl Iterator<Item = &'static str> {
        let is_enforced = self.identity.is_some() || self.operator.is_some();
        let (entries, own) =
            if is_enforced { (self.ownership.prefixes, OWN_PREFIX) } else { (&[][..], TOMBSTONE_PREFIX) };
        entries.iter().copied().chain([own])
    }

    /// Returns whether the entry `key` concerns others.
    fn concerns(&self, key: &str) -> bool {
        Area::of(key) != Area::Records && self.guarded().any(|prefix| key.starts_with(prefix))
    }

    /// Returns whether `request` could write or remove an entry that concerns others, whatever the present state is.
    fn may_touch(&self, request: &Request) -> bool {
        match request {
            Request::Transact(transaction) | Request::Admitted(transaction) => {
                transaction.then.iter().chain(&transaction.otherwise).any(|operation| match operation {
                    Operation::Get(_) => false,
                    Operation::Put { key, .. } | Operation::Delete(key) => self.concerns(key.as_str()),
                    Operation::DeletePrefix(deleted) => self.guarded_within(deleted).next().is_some(),
                })
            }
            // The entries bound to the lease are not known here.
            Request::Revoke(_) => true,
            Request::Grant { .. } | Request::KeepAlive(_) | Request::Expire => false,
        }
    }

    /// Returns the prefixes of the guarded keys that have the prefix `deleted`.
    fn guarded_within<'a>(&self, deleted: &'a str) -> impl Iterator<Item = &'a str> {
        let overlaps = self.guarded().filter_map(move |prefix| area::overlap(prefix, deleted));
        overlaps.filter(|prefix| !prefix.starts_with(RECORDS_PREFIX))
    }

    fn refusal(&self, kv: &Kv, command: &Command, writer: WriteClient<'_>) -> Option<String> {
        let service = writer.caller.and_then(SpiffeId::service);
        let is_authority = is_by_authority(command);
        self.touched(kv, &command.request).into_iter().find_map(|(key, EntryScope { subject, is_access })| {
            if (!is_access && self.operator.is_none()) || (is_authority && key == COPY_KEY) {
                return None;
            }
            match subject {
                Subject::Service(name) if service == Some(&*name) => None,
                Subject::Service(name) => Some(format!(
                    "{key} concerns `{name}`: only sidecars of `{name}` may write it, or clients with {OPERATOR_TOKEN_HINT}"
                )),
                Subject::MultipleServices if key.starts_with(OWN_PREFIX) => {
                    Some(format!("{key} is one of Outrigger's own keys: writing it requires {OPERATOR_TOKEN_HINT}"))
                }
                Subject::MultipleServices => {
                    Some(format!("{key} concerns several services: writing it requires {OPERATOR_TOKEN_HINT}"))
                }
            }
        })
    }

    /// Returns the entries that `request` would write or remove and that concern others, with their present and future
    /// values.
    fn touched(&self, kv: &Kv, request: &Request) -> Vec<(String, EntryScope)> {
        let mut touched = Vec::new();
        let mut visit =
            |key: &Key, value: &[u8]| self.collect(kv, (key.as_str(), value), MAX_NESTING, &mut touched);
        match request {
            Request::Transact(Transaction { then, otherwise, .. })
            | Request::Admitted(Transaction { then, otherwise, .. }) => {
                for operation in then.iter().chain(otherwise) {
                    if let Operation::Put { key, value, .. } = operation {
                        visit(key, value);
                    }
                    match operation {
                        Operation::Get(_) => {}
                        Operation::Put { key, .. } | Operation::Delete(key) => {
                            if let Some(before) = kv.get(key) {
                                visit(key, &before.value);
                            }
                        }
                        Operation::DeletePrefix(deleted) => {
                            let entries =
                                self.guarded_within(deleted).flat_map(|prefix| kv.with_prefix(prefix));
                            entries.for_each(|(key, before)| visit(key, &before.value));
                        }
                    }
                }
            }
            Request::Revoke(lease) => {
                kv.with_lease(*lease)
                    .into_iter()
                    .flatten()
                    .for_each(|(key, before)| visit(key, &before.value));
            }
            Request::Grant { .. } | Request::KeepAlive(_) | Request::Expire => {}
        }
        touched
    }

    /// Adds what an entry concerns, directly or through at most `depth` entries that change others.
    fn collect(
        &self,
        kv: &Kv,
        (key, value): (&str, &[u8]),
        depth: usize,
        touched: &mut Vec<(String, EntryScope)>,
    ) {
        if !self.concerns(key) {
            return;
        }
        let nested = (depth > 0).then(|| (self.ownership.nested_writes)(key, value)).flatten();
        let Some(nested) = nested else {
            let scope = if key.starts_with(OWN_PREFIX) {
                // Limits are like the commands of `outrigger raft`: for every member while there is no operator.
                let is_access = ![LIMITS_KEY, QUOTAS_KEY].contains(&key);
                EntryScope { subject: Subject::MultipleServices, is_access }
            } else {
                (self.ownership.classify)(key, value)
            };
            return touched.push((key.to_owned(), scope));
        };
        for (key, after) in nested {
            let before = Key::new(&key).ok().and_then(|key| Some(&kv.get(&key)?.value[..]));
            for value in before.into_iter().chain(after.as_deref()) {
                self.collect(kv, (&key, value), depth - 1, touched);
            }
        }
    }
}

fn writes_only_for_authority(command: &Command) -> bool {
    let Request::Transact(Transaction { then, otherwise, .. }) = &command.request else { return false };
    then.iter().chain(otherwise).all(|operation| match operation {
        Operation::Put { key, .. } => {
            [ca::RECORDS_PREFIX, SERVICES_PREFIX].iter().any(|prefix| key.as_str().starts_with(prefix))
        }
        Operation::Delete(key) => key.as_str().starts_with(ca::RECORDS_PREFIX),
        Operation::Get(_) | Operation::DeletePrefix(_) => false,
    })
}

fn is_by_authority(command: &Command) -> bool {
    command.author.split_once(" via ").is_some_and(|(client, _)| client == AUTHORITY_AUTHOR)
}

/// Key prefix of the tombstones of permanently removed nodes.
pub(super) const TOMBSTONE_PREFIX: &str = "outrigger/tombstones/";
/// Start of the author of what a sidecar writes by itself, in all releases.
pub(super) const SIDECAR_AUTHOR: &str = "node/";
/// A rollout writes the list of an owner, which names entries.
const MAX_NESTING: usize = 2;
