//! Ownership of entries: only the sidecars of a service may write entries that concern it, and clients with the
//! operator token. Outrigger's own keys are closed to members unless a rule opens them. The leader checks the verified
//! identity of the requesting sidecar, also for its own requests. The caller defines which entries concern which service;
//! the rules for idempotency records are in records.rs, and `shares` limits how much one service writes.

mod shares;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc};

use tokio::sync::{Mutex, MutexGuard};

use self::shares::Shares;
use super::{
    Command, Key, Kv, LeaseId, Lifetime, Operation, Outcome, Peers, Request, Transaction, Versioned,
    protocol::StoreReply,
    raft::{LeadershipCheck, Node},
    records::{OPERATOR_TOKEN_HINT, RecordAccess, Requester},
    writers::{SERVICES_PREFIX, is_recorded},
};
use outrigger_identity::{
    ca::{self, COPY_KEY},
    operators::Operators,
};
use outrigger_rpc::VerifiedNodes;
use outrigger_store_core::{
    area::{self, Area, OWN_PREFIX, RECORDS_PREFIX},
    grants::{KeyRights, grant_key},
    kv::LIMITS_KEY,
    quota::QUOTAS_KEY,
};
use outrigger_types::SpiffeId;

/// The client on whose behalf a sidecar writes the copy of its certificate authority, and its events. No client of the admin API has
/// this name.
pub const AUTHORITY_AUTHOR: &str = "authority";

/// The name of a server follows. The value is the list of the events that it has written last.
pub const EVENTS_PREFIX: &str = "outrigger/events/";

/// The client on whose behalf a sidecar keeps alive or revokes a lease for a user who has only the keys of its service.
pub const APPLICATION_AUTHOR: &str = "application";

/// The services that an entry concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// One service.
    Service(String),
    /// Two services, each of which may write it.
    EitherService(String, String),
    /// Several services.
    MultipleServices,
}

impl Subject {
    fn into_service(self) -> Option<String> {
        match self {
            Self::Service(name) => Some(name),
            Self::EitherService(..) | Self::MultipleServices => None,
        }
    }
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

impl EntryScope {
    /// Requires the permission for this scope. `reason` continues a sentence that begins with the key.
    pub const fn because(self, reason: &'static str) -> Requirement {
        Requirement { scope: self, reason: Some(reason) }
    }
}

/// A permission that a write needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// Whom the write concerns.
    pub scope: EntryScope,
    /// Why, unless the entry names them.
    pub reason: Option<&'static str>,
}

impl From<EntryScope> for Requirement {
    fn from(scope: EntryScope) -> Self {
        Self { scope, reason: None }
    }
}

/// A write of one key.
#[derive(Clone, Copy, Debug)]
pub struct EntryChange<'a> {
    /// The state before it.
    pub kv: &'a Kv,
    /// The key.
    pub key: &'a str,
    /// Its present value.
    pub before: Option<&'a [u8]>,
    /// Its new value; `None` removes it.
    pub after: Option<&'a [u8]>,
    /// Whether one of the two ends with a lease.
    pub is_leased: bool,
}

impl<'a> EntryChange<'a> {
    fn new(kv: &'a Kv, key: &'a str, after: Option<(&'a [u8], Lifetime)>) -> Self {
        let before = Key::new(key).ok().and_then(|key| kv.get(&key));
        Self {
            kv,
            key,
            before: before.map(|entry| &entry.value[..]),
            after: after.map(|(value, _)| value),
            is_leased: before.is_some_and(|entry| entry.lease.is_some())
                || after.is_some_and(|(_, stay)| stay != Lifetime::Forever),
        }
    }
}

/// The services that have members.
pub type Services<'a> = &'a BTreeSet<Arc<str>>;

/// Defines which entries concern which services.
#[derive(Clone, Copy, Debug)]
pub struct OwnershipRules {
    /// Key prefixes of such entries.
    pub prefixes: &'static [&'static str],
    /// Key prefixes with a long history: those, and the entries with notes about them.
    pub history_prefixes: &'static [&'static str],
    /// Returns the services that an entry concerns, by its key, which has one of these prefixes, and its value.
    pub classify: fn(&str, &[u8]) -> EntryScope,
    /// Returns what a write requires if its values, each by itself, do not tell; `None` if they do.
    pub classify_change: fn(&EntryChange<'_>) -> Option<Vec<Requirement>>,
    /// Returns whose permission it takes to write a key that holds nothing of any service; `None` if it is free.
    pub reserved_for: fn(&str, Services<'_>) -> Option<EntryScope>,
    /// Prefix of the keys below `outrigger/` that members name, and so can multiply.
    pub list_prefix: Option<&'static str>,
    /// Returns the entries that an entry with this key and value will change later, with their new values; a missing
    /// value removes the entry. Returns `None` for entries without such an effect. Writing the entry requires
    /// permission to write all of these. For a key below `outrigger/`, `None` means that it is closed to members.
    pub nested_writes: NestedWrites,
    /// Returns the service to which a canary, by its key and value, sends requests. It may use the idempotency records
    /// of the canary's service.
    pub successor: fn(&str, &[u8]) -> Option<String>,
}

/// See [`OwnershipRules::nested_writes`].
type NestedWrites = fn(&str, &[u8]) -> Option<Vec<(String, Option<Vec<u8>>)>>;

impl OwnershipRules {
    /// No entry concerns any service.
    pub const NONE: Self = Self {
        prefixes: &[],
        history_prefixes: &[],
        classify: |_, _| EntryScope { subject: Subject::MultipleServices, is_access: false },
        classify_change: |_| None,
        reserved_for: |_, _| None,
        list_prefix: None,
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
    /// Whether its sidecar may keep a replica.
    pub(super) is_server: bool,
}

/// Checks the permission for writes.
#[derive(Debug)]
pub(super) struct Owners {
    pub(super) ownership: OwnershipRules,
    pub(super) operators: Operators,
    verified_nodes: Arc<VerifiedNodes>,
    /// The identity of this node; `None` without mTLS.
    pub(super) identity: Option<SpiffeId>,
    /// Serializes writes of entries that concern others, because each check reads the present entries.
    write_lock: Mutex<()>,
    shares: Shares,
}

/// The leader's check of the writes of members, without a store around it.
#[cfg(any(test, feature = "test-util"))]
#[derive(Debug)]
pub struct MemberCheck(Owners);

#[cfg(any(test, feature = "test-util"))]
impl MemberCheck {
    /// For the writes of `member`, in a mesh with mutual TLS.
    pub fn new(
        ownership: OwnershipRules,
        operator: Option<outrigger_types::OperatorKey>,
        member: SpiffeId,
    ) -> Self {
        Self(Owners::new(ownership, Operators::new(operator), Some(member), Arc::default()))
    }

    /// Returns why the member may not have `command` applied to `kv`.
    pub fn refusal(&self, kv: &Kv, command: &Command, services: Services<'_>) -> Option<String> {
        let writer =
            WriteClient { node: 1, caller: self.0.identity.as_ref(), is_operator: false, is_server: false };
        self.0.refusal(kv, command, writer, services)
    }
}

impl Owners {
    pub(super) fn new(
        ownership: OwnershipRules,
        operators: Operators,
        identity: Option<SpiffeId>,
        verified_nodes: Arc<VerifiedNodes>,
    ) -> Self {
        Self {
            ownership,
            operators,
            verified_nodes,
            identity,
            write_lock: Mutex::default(),
            shares: Shares::default(),
        }
    }

    /// Checks whether the client may have `command` proposed on `node`, the leader. Hold the result until it is applied.
    pub(super) async fn authorize(
        &self,
        node: &Node,
        command: &Command,
        writer: WriteClient<'_>,
        peers: &Peers,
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
            let service = writer.caller.and_then(SpiffeId::service);
            writer.is_server
                && (node.has_replica(writer.node)
                    || service.is_some_and(|service| is_recorded(service, node)))
        };
        // Not even an operator may write events in the name of a server.
        if (writer.is_operator && !is_by_authority(command))
            || (is_by_authority(command) && writes_only_for_authority(command) && is_server())
        {
            return Ok(turn);
        }
        let mut services = BTreeSet::new();
        if turn.is_some() {
            services.extend(peers.borrow().iter().filter_map(|peer| self.verified_nodes.service(peer.id)));
            let identities = self.identity.iter().chain(writer.caller);
            services.extend(identities.filter_map(|id| id.service().map(Arc::from)));
        }
        node.state().read(|kv| {
            // Records are written without a turn, so one might get this lease before it is revoked.
            if let Request::Revoke(lease) = command.request
                && kv.with_lease(lease).is_none()
                && !kv.remembers(command.op)
            {
                return Err(StoreReply::NoLease(lease));
            }
            let Some(why) = self.refusal(kv, command, writer, &services) else { return Ok(turn) };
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

    /// Returns why the members of the store may not be changed; `None` if they may.
    pub(super) fn refuse_membership_change(&self, is_operator: bool) -> Option<String> {
        (self.operators.initial().is_some() && !is_operator)
            .then(|| format!("changing the servers of the store requires {OPERATOR_TOKEN_HINT}"))
    }

    /// Returns the service of this node if the mesh has identities but no operator token.
    pub(super) fn service_without_operator(&self) -> Option<&str> {
        self.identity.as_ref().filter(|_| self.operators.initial().is_none())?.service()
    }

    /// Returns the prefixes of the keys that not everybody may write. Without identities and a token, these are only
    /// the tombstones, which remove a voter without the checks of `outrigger raft remove`.
    fn guarded(&self) -> impl Iterator<Item = &'static str> {
        let is_enforced = self.identity.is_some() || self.operators.initial().is_some();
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

    fn refusal(
        &self,
        kv: &Kv,
        command: &Command,
        writer: WriteClient<'_>,
        services: Services<'_>,
    ) -> Option<String> {
        let (requester, request) = (self.requester(writer, &command.author), &command.request);
        let records = RecordAccess::new(kv, self.ownership.successor, &requester);
        if let Some(why) = records.refuse_command(command).or_else(|| refuse_lease(kv, command, &requester)) {
            return Some(why);
        }
        let (service, is_authority) = (writer.caller.and_then(SpiffeId::service), is_by_authority(command));
        let mut required = Vec::new();
        for change in self.changes(kv, request) {
            self.collect(&change, services, MAX_NESTING, &mut required);
        }
        required.retain(|(key, Requirement { scope, .. })| {
            (scope.is_access || self.operators.initial().is_some()) && !(is_authority && key == COPY_KEY)
        });
        let unmet = required.into_iter().find_map(|(key, requirement)| unmet(&key, requirement, service));
        // Without an operator, every member may write any number of routes.
        unmet.or_else(|| {
            self.operators.initial().and_then(|_| self.shares.refusal(&self.ownership, kv, request, services))
        })
    }

    /// Returns the writes that `request` would make, as far as they may concern others.
    fn changes<'a>(&self, kv: &'a Kv, request: &'a Request) -> Vec<EntryChange<'a>> {
        let removal = |(key, _): (&'a Key, &'a Versioned)| EntryChange::new(kv, key.as_str(), None);
        // Whoever renews a lease decides when its keys end, and whoever adds a key decides who may renew it.
        let of_lease = |lease: LeaseId| {
            let entries = kv.with_lease(lease).into_iter().flatten();
            entries.filter(|(key, _)| self.concerns(key.as_str())).map(removal)
        };
        let transaction = match request {
            Request::Transact(transaction) | Request::Admitted(transaction) => transaction,
            Request::Revoke(lease) | Request::KeepAlive(lease) => return of_lease(*lease).collect(),
            Request::Grant { .. } | Request::Expire => return Vec::new(),
        };
        let mut changes = Vec::new();
        for operation in transaction.then.iter().chain(&transaction.otherwise) {
            match operation {
                Operation::Get(_) => {}
                Operation::Put { key, value, stay } => {
                    let is_guarded = self.concerns(key.as_str());
                    if is_guarded {
                        changes.push(EntryChange::new(kv, key.as_str(), Some((value, *stay))));
                    }
                    // Anybody may renew a lease for the keys of applications, so those bind nobody.
                    if let Lifetime::Lease(lease) = stay
                        && (is_guarded || Area::of(key.as_str()) == Area::Records)
                    {
                        changes.extend(of_lease(*lease));
                    }
                }
                Operation::Delete(key) => changes.push(EntryChange::new(kv, key.as_str(), None)),
                Operation::DeletePrefix(deleted) => {
                    let entries = self.guarded_within(deleted).flat_map(|prefix| kv.with_prefix(prefix));
                    changes.extend(entries.map(removal));
                }
            }
        }
        changes
    }

    /// Adds what a write requires, directly or through at most `depth` entries that change others.
    fn collect(
        &self,
        change: &EntryChange<'_>,
        services: Services<'_>,
        depth: usize,
        required: &mut Vec<(String, Requirement)>,
    ) {
        let EntryChange { kv, key, before, after, .. } = *change;
        if !self.concerns(key) || before.or(after).is_none() {
            return;
        }
        if let Some(requirements) = (self.ownership.classify_change)(change) {
            return required.extend(requirements.into_iter().map(|one| (key.to_owned(), one)));
        }
        // Returns whether the value requires anything.
        let mut add = |value: &[u8]| {
            let count = required.len();
            match (depth > 0).then(|| (self.ownership.nested_writes)(key, value)).flatten() {
                Some(nested) => nested.iter().for_each(|(key, after)| {
                    let after = after.as_deref().map(|value| (value, Lifetime::Forever));
                    self.collect(&EntryChange::new(kv, key, after), services, depth - 1, required);
                }),
                None => required.push((key.to_owned(), self.scope(key, value).into())),
            }
            required.len() > count
        };
        let is_taken = before.is_some_and(&mut add);
        if let Some(value) = after {
            add(value);
        }
        // An entry stays with its service, also under a name that it could not take now.
        if let Some(scope) = (self.ownership.reserved_for)(key, services).filter(|_| !is_taken) {
            required.push((key.to_owned(), scope.because(RESERVED)));
        }
    }

    fn scope(&self, key: &str, value: &[u8]) -> EntryScope {
        if !key.starts_with(OWN_PREFIX) {
            return (self.ownership.classify)(key, value);
        }
        // Limits are like the commands of `outrigger raft`: for every member while there is no operator.
        EntryScope { subject: Subject::MultipleServices, is_access: ![LIMITS_KEY, QUOTAS_KEY].contains(&key) }
    }
}

/// Returns why a sidecar of `service` does not meet what a write of `key` requires.
fn unmet(key: &str, Requirement { scope, reason }: Requirement, service: Option<&str>) -> Option<String> {
    let owners = match scope.subject {
        Subject::Service(name) => vec![name],
        Subject::EitherService(one, other) => vec![one, other],
        Subject::MultipleServices => {
            let usual = if key.starts_with(OWN_PREFIX) {
                "is one of Outrigger's own keys"
            } else {
                "concerns several services"
            };
            return Some(format!(
                "{key} {}: writing it requires {OPERATOR_TOKEN_HINT}",
                reason.unwrap_or(usual)
            ));
        }
    };
    #[cfg(feature = "planted-bugs")]
    if crate::planted::is_active(crate::planted::Bug::ForeignEntries) {
        return None;
    }
    if owners.iter().any(|owner| service == Some(owner)) {
        return None;
    }
    let owners = owners.join("` or `");
    let reason = reason.map_or_else(|| format!("concerns `{owners}`"), str::to_owned);
    Some(format!(
        "{key} {reason}: only sidecars of `{owners}` may write it, or clients with {OPERATOR_TOKEN_HINT}"
    ))
}

/// Returns why an application may not decide when a lease ends: it has keys that the application may not write.
fn refuse_lease(kv: &Kv, command: &Command, requester: &Requester) -> Option<String> {
    let (Request::Revoke(lease) | Request::KeepAlive(lease), Requester::Client(service)) =
        (&command.request, requester)
    else {
        return None;
    };
    if client_of(command) != Some(APPLICATION_AUTHOR) {
        return None;
    }
    let mut rights = KeyRights::of_service(service);
    if let Some(grant) = grant_key(service).and_then(|key| kv.get(&key)) {
        rights.add_grant(&grant.value);
    }
    let is_own = |key: &Key| rights.covers(key.as_str()) && Area::of(key.as_str()) == Area::Applications;
    kv.with_lease(*lease)?.any(|(key, _)| !is_own(key)).then(|| {
        format!(
            "the lease {} also has keys that do not begin with `{service}/`: only root, the user of the sidecar, or a client with a \
             token may decide when it ends",
            lease.0
        )
    })
}

fn writes_only_for_authority(command: &Command) -> bool {
    let Request::Transact(Transaction { then, otherwise, .. }) = &command.request else { return false };
    then.iter().chain(otherwise).all(|operation| match operation {
        Operation::Put { key, .. } => [ca::RECORDS_PREFIX, SERVICES_PREFIX, EVENTS_PREFIX]
            .iter()
            .any(|prefix| key.as_str().starts_with(prefix)),
        Operation::Delete(key) => key.as_str().starts_with(ca::RECORDS_PREFIX),
        Operation::Get(_) | Operation::DeletePrefix(_) => false,
    })
}

fn is_by_authority(command: &Command) -> bool {
    client_of(command) == Some(AUTHORITY_AUTHOR)
}

fn client_of(command: &Command) -> Option<&str> {
    command.author.split_once(" via ").map(|(client, _)| client)
}

/// Key prefix of the tombstones of permanently removed nodes.
pub(super) const TOMBSTONE_PREFIX: &str = "outrigger/tombstones/";
/// Start of the author of what a sidecar writes by itself, in all releases.
pub(super) const SIDECAR_AUTHOR: &str = "node/";
const RESERVED: &str = "has a name that is reserved for another service";
/// A rollout writes the list of an owner, which names entries.
const MAX_NESTING: usize = 2;
