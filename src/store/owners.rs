//! Ownership of entries: only the sidecars of a service may write entries that concern it, and clients with the
//! operator token. The leader checks the verified identity of the requesting sidecar, also for its own requests. The
//! caller defines which entries concern which service.

use tokio::sync::Mutex;

use super::{
    Command, Key, Kv, Operation, Outcome, Request, Scan, Transaction, Versioned,
    protocol::StoreReply,
    raft::{LeadershipCheck, Node},
};
use outrigger_peer::rpc::Call;
use outrigger_rt::clock;
use outrigger_types::{OperatorKey, Secret, SpiffeId};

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
    /// permission to write all of these.
    pub nested_writes: NestedWrites,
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
    };
}

/// The client of a write.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteClient<'a> {
    /// Verified identity of its sidecar; `None` without mTLS.
    pub(super) caller: Option<&'a SpiffeId>,
    /// Whether it has the operator token.
    pub(super) is_operator: bool,
}

/// Checks the permission for writes.
#[derive(Debug)]
pub(super) struct Owners {
    ownership: OwnershipRules,
    operator: Option<OperatorKey>,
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
    ) -> Self {
        Self { ownership, operator, identity, write_lock: Mutex::default() }
    }

    /// Proposes `command` on `node`, if it is the leader and the client has permission. Cancel-safe like
    /// [`Node::propose`].
    pub(super) async fn propose(
        &self,
        node: &Node,
        command: Command,
        writer: WriteClient<'_>,
    ) -> StoreReply<Outcome> {
        let is_enforced = self.identity.is_some() || self.operator.is_some();
        if !is_enforced || !self.may_touch(&command.request) {
            return node.propose(command).await;
        }
        // Also for operators: their writes must not run between the check and the write of another client.
        let _guard = self.write_lock.lock().await;
        // The state may lack entries committed by an earlier leader, and writes whose clients did not wait for them.
        for ready in [node.read_barrier(LeadershipCheck::ReadIndex).await, node.wait_until_applied().await] {
            if let Err(reply) = ready {
                return reply;
            }
        }
        let refusal = || node.state().read(|kv| self.refusal(kv, &command.request, writer));
        if let Some(why) = (!writer.is_operator).then(refusal).flatten() {
            tracing::warn!(author = %command.author, why, "store write rejected");
            return StoreReply::Denied(why);
        }
        node.propose(command).await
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

    /// Returns whether the entry `key` concerns others.
    fn concerns(&self, key: &str) -> bool {
        self.ownership.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Returns whether `request` could write or remove an entry that concerns others, whatever the present state is.
    fn may_touch(&self, request: &Request) -> bool {
        match request {
            Request::Transact(Transaction { then, otherwise, .. }) => {
                then.iter().chain(otherwise).any(|operation| match operation {
                    Operation::Get(_) => false,
                    Operation::Put { key, .. } | Operation::Delete(key) => self.concerns(key.as_str()),
                    Operation::DeletePrefix(deleted) => {
                        let mut prefixes = self.ownership.prefixes.iter();
                        prefixes.any(|one| one.starts_with(&**deleted) || deleted.starts_with(one))
                    }
                })
            }
            // The entries bound to the lease are not known here.
            Request::Revoke(_) => !self.ownership.prefixes.is_empty(),
            Request::Grant { .. } | Request::KeepAlive(_) | Request::Expire => false,
        }
    }

    fn refusal(&self, kv: &Kv, request: &Request, writer: WriteClient<'_>) -> Option<String> {
        let service = writer.caller.and_then(SpiffeId::service);
        self.touched(kv, request).into_iter().find_map(|(key, EntryScope { subject, is_access })| {
            if !is_access && self.operator.is_none() {
                return None;
            }
            match subject {
                Subject::Service(name) if service == Some(&*name) => None,
                Subject::Service(name) => Some(format!(
                    "{key} concerns `{name}`: only sidecars of `{name}` may write it, or clients with {OPERATOR_TOKEN_HINT}"
                )),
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
        let mut visit = |key: &str, value: &[u8]| {
            if !self.concerns(key) {
                return;
            }
            let Some(nested_writes) = (self.ownership.nested_writes)(key, value) else {
                touched.push((key.to_owned(), (self.ownership.classify)(key, value)));
                return;
            };
            for (key, value) in nested_writes.into_iter().filter(|(key, _)| self.concerns(key)) {
                let before = Key::new(&key).ok().and_then(|key| Some(kv.get(&key)?.value.to_vec()));
                let values = [before, value].into_iter().flatten();
                touched.extend(values.map(|value| (key.clone(), (self.ownership.classify)(&key, &value))));
            }
        };
        match request {
            Request::Transact(Transaction { then, otherwise, .. }) => {
                for operation in then.iter().chain(otherwise) {
                    if let Operation::Put { key, value, .. } = operation {
                        visit(key.as_str(), value);
                    }
                    match operation {
                        Operation::Get(_) => {}
                        Operation::Put { key, .. } | Operation::Delete(key) => {
                            if let Some(before) = kv.get(key) {
                                visit(key.as_str(), &before.value);
                            }
                        }
                        Operation::DeletePrefix(deleted) => {
                            self.for_each_entry(kv, |key, before| {
                                if key.starts_with(&**deleted) {
                                    visit(key, &before.value);
                                }
                            });
                        }
                    }
                }
            }
            Request::Revoke(lease) => self.for_each_entry(kv, |key, before| {
                if before.lease == Some(*lease) {
                    visit(key, &before.value);
                }
            }),
            Request::Grant { .. } | Request::KeepAlive(_) | Request::Expire => {}
        }
        touched
    }

    /// Calls `visit` for all entries that concern others.
    fn for_each_entry(&self, kv: &Kv, mut visit: impl FnMut(&str, &Versioned)) {
        for prefix in self.ownership.prefixes {
            let mut scan = Scan { prefix: (*prefix).to_owned(), after: None, limit: PAGE_SIZE };
            loop {
                let page = kv.scan(&scan);
                page.entries.iter().for_each(|(key, before)| visit(key.as_str(), before));
                match page.next {
                    Some(next) => scan.after = Some(next),
                    None => break,
                }
            }
        }
    }
}

const PAGE_SIZE: usize = 1000;
/// Description of the operator token in errors.
const OPERATOR_TOKEN_HINT: &str =
    "the operator token (`admin.operator_token`; create one with `outrigger token new`)";

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use outrigger_store_core::{
        command::Lifetime,
        key::{Key, LeaseId, OpId},
    };

    /// Keys are `rule/SERVICE/...`, `way/SERVICE/...`, and others without an owner. The value of `later/...` is a key
    /// and its later value.
    const OWNERSHIP_RULES: OwnershipRules = OwnershipRules {
        prefixes: &["rule/", "way/", "later/"],
        history_prefixes: &[],
        classify: |key, value| EntryScope {
            subject: match value {
                b"*" => Subject::MultipleServices,
                name => Subject::Service(String::from_utf8_lossy(name).into_owned()),
            },
            is_access: key.starts_with("rule/"),
        },
        nested_writes: |key, value| {
            key.strip_prefix("later/")?;
            let text = String::from_utf8_lossy(value).into_owned();
            let (key, value) = text.split_once('=')?;
            Some(vec![(key.to_owned(), (!value.is_empty()).then(|| value.into()))])
        },
    };

    fn put(key: &str, value: &str) -> Operation {
        let value = Bytes::copy_from_slice(value.as_bytes());
        Operation::Put { key: Key::new(key).unwrap(), value, stay: Lifetime::Forever }
    }

    fn one(operation: Operation) -> Request {
        Request::Transact(Transaction { then: vec![operation], ..Transaction::default() })
    }

    fn state(entries: &[(&str, &str)]) -> Kv {
        let mut kv = Kv::default();
        for (at, (key, value)) in (1..).zip(entries) {
            let op = OpId { client: 1, sequence: at };
            kv.apply(&Command { op, at_ms: 1, author: "a".into(), request: one(put(key, value)) });
        }
        kv
    }

    #[test]
    fn keys_of_a_service_are_writable_only_by_its_sidecars_and_operators() {
        let web: SpiffeId = "spiffe://mesh.local/service/web".parse().unwrap();
        let kv = state(&[("rule/a", "shop"), ("rule/b", "web"), ("way/a", "shop"), ("free", "x")]);
        let delete = |key: &str| Operation::Delete(Key::new(key).unwrap());
        // Expected results for web: without a configured token, with a wrong token, and with the operator token.
        for (operation, expected) in [
            (put("free", "shop"), [true, true, true]),
            (put("rule/new", "web"), [true, true, true]),
            (put("rule/new", "shop"), [false, false, true]),
            (put("rule/new", "*"), [false, false, true]),
            (put("rule/a", "web"), [false, false, true]),
            (put("rule/b", "web"), [true, true, true]),
            (delete("rule/a"), [false, false, true]),
            (delete("rule/b"), [true, true, true]),
            (delete("rule/none"), [true, true, true]),
            (put("way/new", "shop"), [true, false, true]),
            (delete("way/a"), [true, false, true]),
            (Operation::DeletePrefix(String::new()), [false, false, true]),
            (Operation::DeletePrefix("rule/b".to_owned()), [true, true, true]),
            // A later change requires the same permission as a direct one.
            (put("later/x", "rule/new=web"), [true, true, true]),
            (put("later/x", "rule/new=shop"), [false, false, true]),
            (put("later/x", "rule/a=web"), [false, false, true]),
            (put("later/x", "rule/a="), [false, false, true]),
            (put("later/x", "rule/b="), [true, true, true]),
            (put("later/x", "free=x"), [true, true, true]),
        ] {
            let (token, request) = (Secret::new(&"0".repeat(64)), one(operation));
            let may = |operator: Option<OperatorKey>, token: Option<&Secret>| {
                let owners = Owners::new(OWNERSHIP_RULES, operator, Some(web.clone()));
                let writer = WriteClient { caller: Some(&web), is_operator: owners.is_operator(token) };
                let refusal = owners.refusal(&kv, &request, writer);
                assert!(refusal.is_none() || owners.may_touch(&request), "{request:?}");
                writer.is_operator || refusal.is_none()
            };
            let key = OperatorKey::from_token(token.expose());
            let wrong = Secret::new(&"1".repeat(64));
            assert_eq!(
                [may(None, Some(&token)), may(key, Some(&wrong)), may(key, Some(&token))],
                expected,
                "{request:?}"
            );
            // The same operation in the other branch is rejected too.
            let Request::Transact(Transaction { then, .. }) = &request else { continue };
            let otherwise =
                Request::Transact(Transaction { otherwise: then.clone(), ..Transaction::default() });
            let writer = WriteClient { caller: Some(&web), is_operator: false };
            let owners = Owners::new(OWNERSHIP_RULES, None, Some(web.clone()));
            assert_eq!(owners.refusal(&kv, &otherwise, writer).is_none(), expected[0]);
        }
    }

    #[test]
    fn a_writer_cannot_revoke_a_lease_that_holds_keys_of_another_owner() {
        let web: SpiffeId = "spiffe://mesh.local/service/web".parse().unwrap();
        let mut kv = Kv::default();
        let command = |sequence, request| Command {
            op: OpId { client: 1, sequence },
            at_ms: 1,
            author: "a".into(),
            request,
        };
        kv.apply(&command(1, Request::Grant { ttl_ms: 60_000 }));
        let lease = kv.leases().next().unwrap().lease;
        let bound = Operation::Put {
            key: Key::new("rule/a").unwrap(),
            value: "shop".into(),
            stay: Lifetime::Lease(lease),
        };
        kv.apply(&command(2, one(bound)));
        let owners = Owners::new(OWNERSHIP_RULES, None, Some(web.clone()));
        let writer = WriteClient { caller: Some(&web), is_operator: false };
        assert!(owners.refusal(&kv, &Request::Revoke(lease), writer).is_some());
        assert!(owners.refusal(&kv, &Request::Revoke(LeaseId(99)), writer).is_none());
    }
}
