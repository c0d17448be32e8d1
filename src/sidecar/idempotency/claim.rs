//! The claim of one request: which entries it concerns, what they say about earlier requests, and the transactions that
//! take and settle it. `store_driver` sends them.

use std::collections::BTreeSet;

use bytes::Bytes;
use data_encoding::HEXLOWER;

use crate::{
    credentials::User,
    flat::FlatEntry,
    guard,
    names::{self, Hash},
    record::{Instance, Record, State},
    versions::Versions,
};
use outrigger_config::is_version_of;
use outrigger_policy::idempotency::{KeyScope, OtherCredentials};
use outrigger_proxy::{IdempotentRequest, Refusal};
use outrigger_store_core::{
    area,
    command::{Compare, Lifetime, Operand, Operation, Relation, Transaction},
    key::{Key, Revision},
    outcome::Versioned,
};

/// What a request needs to know and to write before it may run.
pub(crate) struct Claim {
    /// A record comes first.
    entries: Vec<Entry>,
    /// The record while the request runs.
    record: Record,
    /// The fingerprint in flat entries.
    flat_fingerprint: String,
    /// The service that markers name.
    service: String,
    /// The services whose records this claim reads.
    open: BTreeSet<String>,
    /// The services that may have run the key for this one, but whose records it may not read: a new version before its
    /// canary, or the old one after the canary was removed. Their markers stand for these records.
    closed: BTreeSet<String>,
    lifetime: Lifetime,
}

/// An entry of the store that may tell of an earlier request.
struct Entry {
    key: Key,
    role: Role,
    /// Its value when it was last read.
    found: Option<Versioned>,
}

enum Role {
    /// The record, under the names of the original versions of the service and of its caller.
    Record,
    /// Where the record was written before a canary made this service, or its caller, a version of another one.
    FormerRecord,
    /// The [guard](crate::guard) of the request, under the names of the record.
    Guard,
    /// The guard under the names of a former record.
    FormerGuard,
    /// Where a version of this service has its marker, or a record of release 0.2.0.
    Flat,
}

/// An earlier request with the same key.
pub(crate) struct Earlier<'a> {
    pub(crate) key: &'a Key,
    /// The ID of its record.
    pub(crate) id: &'a str,
    pub(crate) revision: Revision,
    /// Its state, or why this request is no repetition of it.
    pub(crate) state: Result<State, Refusal>,
}

/// Which markers a transaction may count on.
#[derive(Clone, Copy)]
pub(crate) enum Markers {
    /// Those that this claim created are unchanged.
    Unchanged,
    /// Another user may have sent the same key.
    Shared,
}

impl Claim {
    /// Returns the claim of `request`, which `instance` would run at `now`, in seconds since 1970. `None` if the name of
    /// a service is not valid in a key of the store.
    pub(crate) fn new(
        request: &IdempotentRequest,
        versions: &Versions,
        instance: Instance,
        now: u64,
    ) -> Option<Self> {
        let IdempotentRequest { key, service, host, method, target, body, params, .. } = request;
        let Client { caller, identity, proof, lasting } = Client::of(request);
        let fingerprint = names::sha256([method.as_str().as_bytes(), target.as_bytes(), body]);
        let (services, callers) = (versions.originals(service), versions.originals(caller));

        let host_name = host.as_deref().unwrap_or_default();
        let user = identity.as_ref().map_or(&[][..], |identity| identity);
        let mut roles: Vec<(String, Role)> = Vec::new();
        for version in services.iter().copied().chain([&**service]) {
            for caller in callers.iter().copied().chain([caller]) {
                let is_original = services.contains(&version) && callers.contains(&caller);
                let record = names::record(version, key, host_name, caller, user);
                roles.push((record, if is_original { Role::Record } else { Role::FormerRecord }));
                if let Some(lasting) = &lasting {
                    let guard = names::guard(version, key, host_name, caller, lasting, &fingerprint);
                    roles.push((guard, if is_original { Role::Guard } else { Role::FormerGuard }));
                }
            }
        }

        // A caller may follow a canary that was removed, and send the repetition to the service that it asked for.
        let called = Some(&*request.called).filter(|called| host.is_none() && is_version_of(called, service));
        for version in versions.all(service).into_iter().chain(called) {
            roles.push((names::flat(version, host.as_deref(), key), Role::Flat));
        }
        let mut seen = BTreeSet::new();
        let entries = roles.into_iter().filter(|(name, _)| seen.insert(name.clone()));
        let entries =
            entries.map(|(name, role)| Some(Entry { key: Key::new(&name).ok()?, role, found: None }));
        let open: BTreeSet<_> = services.iter().copied().chain([&**service]).collect();
        let related = if host.is_some() { versions.all(service) } else { versions.connected(service) };
        let closed =
            related.into_iter().chain(called).filter(|one| !open.contains(one)).map(str::to_owned).collect();
        Some(Self {
            entries: entries.collect::<Option<_>>()?,
            record: Record {
                fingerprint: std::array::from_fn(|at| fingerprint[at]),
                proof,
                caller: request.caller.clone().unwrap_or_default(),
                host: host.clone(),
                request_id: request.request_id.chars().take(MAX_REQUEST_ID).collect(),
                started: now,
                state: State::Running(instance),
            },
            flat_fingerprint: HEXLOWER.encode(&fingerprint),
            service: (*services.first()?).to_owned(),
            open: open.into_iter().map(str::to_owned).collect(),
            closed,
            lifetime: Lifetime::Ttl(u64::try_from(params.ttl.as_millis()).unwrap_or(u64::MAX)),
        })
    }

    /// Returns the transaction that takes the claim if the entries are as they were last read, and otherwise reads them.
    pub(crate) fn take(&self) -> Transaction {
        // Every service can write a marker under every name, and could keep the comparison from ever holding.
        let compare = self.entries.iter().filter(|entry| self.stranger(entry).is_none()).map(|entry| {
            let with = match &entry.found {
                // Whatever other users do with a marker is no reason to try again.
                Some(found) if entry.is_shared() => Operand::Created(found.created),
                found => Operand::Modified(found.as_ref().map_or(Revision(0), |found| found.modified)),
            };
            Compare { key: entry.key.clone(), relation: Relation::Equal, with }
        });
        Transaction {
            compare: compare.collect(),
            then: self.writes(&self.record, Markers::Unchanged),
            otherwise: self.entries.iter().map(|entry| Operation::Get(entry.key.clone())).collect(),
        }
    }

    /// Notes the values that [`Claim::take`] has read. Entries without one count as missing.
    pub(crate) fn update(&mut self, values: impl IntoIterator<Item = Option<Versioned>>) {
        let mut values = values.into_iter();
        for entry in &mut self.entries {
            entry.found = values.next().flatten();
        }
    }

    /// Returns the services that have left a marker for this inbound request, although no canary relates them to this one.
    /// Markers of outbound requests are shared by unrelated callers.
    pub(crate) fn strangers(&self) -> Vec<String> {
        let entries = self.entries.iter().filter(|_| self.record.host.is_none());
        entries.filter_map(|entry| self.stranger(entry)).map(str::to_owned).collect()
    }

    /// Lets the markers of these services count.
    pub(crate) fn add_former_versions(&mut self, services: impl IntoIterator<Item = String>) {
        self.closed.extend(services);
    }

    /// Returns the service of the marker in `entry`, unless it is a version of this one. The servers have checked it.
    fn stranger<'a>(&self, entry: &'a Entry) -> Option<&'a str> {
        entry
            .marker_service()
            .filter(|service| !self.open.contains(*service) && !self.closed.contains(*service))
    }

    /// Returns the earlier requests that the entries tell of.
    pub(crate) fn earlier(&self) -> impl Iterator<Item = Earlier<'_>> {
        self.entries.iter().filter(|entry| self.stranger(entry).is_none()).filter_map(
            |Entry { key, role, found }| {
                let found = found.as_ref()?;
                let own_id = names::id(key.as_str());
                let (id, state) = match role {
                    Role::Record | Role::FormerRecord => (own_id, self.judge_record(&found.value)),
                    Role::Guard | Role::FormerGuard => {
                        let guarded = guard::record_id(&found.value).unwrap_or(own_id);
                        // A record of this user speaks for itself.
                        if self.record_ids().any(|id| id == guarded) {
                            return None;
                        }
                        (guarded, Err(Refusal::CredentialsChanged))
                    }
                    Role::Flat => (own_id, self.judge_flat(&found.value)?),
                };
                Some(Earlier { key, id, revision: found.modified, state })
            },
        )
    }

    /// Returns the transaction that ends the claim taken at `revision`, unless it was released or taken over. Without a
    /// `state`, the key is free again.
    pub(crate) fn settle(&self, revision: Revision, state: Option<&State>, markers: Markers) -> Transaction {
        let own = self.entries.iter().filter(|entry| match entry.role {
            Role::Record | Role::Guard => true,
            Role::FormerRecord | Role::FormerGuard => false,
            Role::Flat => matches!(markers, Markers::Unchanged) && !entry.is_shared(),
        });
        let then = match state {
            None => own.clone().map(|entry| Operation::Delete(entry.key.clone())).collect(),
            Some(state) => {
                let mut record = Record { state: state.clone(), ..self.record.clone() };
                if *state != State::Unknown {
                    record.request_id.clear();
                }
                self.writes(&record, markers)
            }
        };
        let transaction = Transaction { then, ..Transaction::default() };
        own.fold(transaction, |transaction, entry| transaction.if_modified_at(entry.key.clone(), revision))
    }

    /// Returns the operations that write `record` and its markers.
    fn writes(&self, record: &Record, markers: Markers) -> Vec<Operation> {
        let encoded = record.encode();
        let value = |entry: &Entry| -> Option<Bytes> {
            match entry.role {
                Role::Record => Some(encoded.clone()),
                Role::Guard => self.record_ids().next().map(guard::encode),
                Role::FormerRecord | Role::FormerGuard => None,
                Role::Flat => {
                    // A marker for several users has no one state.
                    let is_own = matches!(markers, Markers::Unchanged) && !entry.is_shared();
                    let state = if is_own { &record.state } else { &State::NotKept(None) };
                    Some(FlatEntry::marker(&self.service, &self.flat_fingerprint, state))
                }
            }
        };
        let put = |entry: &Entry| {
            Some(Operation::Put { key: entry.key.clone(), value: value(entry)?, stay: self.lifetime })
        };
        self.entries.iter().filter_map(put).collect()
    }

    /// The IDs under which this user may have a record. The first is that of one which this claim writes.
    fn record_ids(&self) -> impl Iterator<Item = &str> {
        let records =
            self.entries.iter().filter(|entry| matches!(entry.role, Role::Record | Role::FormerRecord));
        records.map(|entry| names::id(entry.key.as_str()))
    }

    fn judge_record(&self, value: &[u8]) -> Result<State, Refusal> {
        // A later release may have written it.
        let record = Record::decode(value).ok_or(Refusal::NotStored)?;
        if record.proof != self.record.proof {
            Err(Refusal::CredentialsChanged)
        } else if record.fingerprint != self.record.fingerprint {
            Err(Refusal::KeyReused)
        } else {
            Ok(record.state)
        }
    }

    /// Release 0.2.0 did not note the user, so its records count for everybody. `None` if the entry prevents no run.
    fn judge_flat(&self, value: &[u8]) -> Option<Result<State, Refusal>> {
        let Some(entry) = FlatEntry::decode(value) else { return Some(Err(Refusal::NotStored)) };
        let is_same = entry.fingerprint == self.flat_fingerprint;
        if let Some(service) = &entry.service {
            return (self.closed.contains(service) && is_same).then_some(Err(Refusal::NotStored));
        }
        match entry.into_state() {
            state if matches!(state.status(), Some(401 | 403)) => None,
            state if is_same => Some(Ok(state)),
            _ => Some(Err(Refusal::KeyReused)),
        }
    }
}

impl Entry {
    /// Whether it was the marker of another claim when it was last read.
    fn is_shared(&self) -> bool {
        self.marker_service().is_some()
    }

    /// The service of that marker.
    fn marker_service(&self) -> Option<&str> {
        let found = self.found.as_ref().filter(|_| matches!(self.role, Role::Flat))?;
        area::record_service(self.key.as_str(), &found.value)
    }
}

/// Who has sent a request, as far as the scope of its key cares.
#[derive(Default)]
struct Client<'r> {
    caller: &'r str,
    /// The user in the name of the record.
    identity: Option<Hash>,
    proof: Hash,
    /// The user in the name of the guard; `None` if the request needs none.
    lasting: Option<Hash>,
}

impl<'r> Client<'r> {
    fn of(request: &'r IdempotentRequest) -> Self {
        let IdempotentRequest { key, headers, verified, params, .. } = request;
        let caller = request.caller.as_deref().unwrap_or_default();
        match params.scope {
            KeyScope::Service => return Self::default(),
            KeyScope::Caller => return Self { caller, ..Self::default() },
            KeyScope::User => {}
        }

        let User { identity, proof, lasting } =
            User::of(key, headers, verified.as_deref(), &params.credentials);
        match params.other_credentials {
            OtherCredentials::Run => Self { caller, identity: Some(identity), proof, lasting: None },
            OtherCredentials::RefuseRepetition => Self { caller, identity: Some(identity), proof, lasting },
            OtherCredentials::Refuse => Self { caller, identity: None, proof, lasting: None },
        }
    }
}

/// Clients may choose the ID of a request; this many characters of it are kept.
const MAX_REQUEST_ID: usize = 128;
