//! What the store gives to the pods of a Kubernetes cluster, and takes from them. Whoever can start a pod is a member, so a
//! pod reads only what its sidecar needs, and writes only its idempotency records. Servers check the verified identity; the
//! checks of owners.rs and records.rs apply as well.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    Change, Command, Compacted, Key, Kv, Lifetime, Operation, Request, Revision, Versioned, millis,
    owners::SIDECAR_AUTHOR,
    protocol::Query,
    raft::Node,
    records::{OPERATOR_TOKEN_HINT, Successor},
    writers,
};
use outrigger_rpc::Call;
use outrigger_rt::clock;
use outrigger_store_core::area::{self, Area, FORMER_CANARIES, OWN_PREFIX, SHARED_PREFIXES};
use outrigger_types::{
    RecordKind,
    kubernetes::{SERVICES_PREFIX, WRITERS_PREFIX, is_of_cluster},
};

/// What a server needs to know about pods.
pub struct PodRules {
    /// Whether its file says that the mesh has pods. Otherwise the table of Services does.
    pub is_declared: bool,
    /// The services that its file names as those of servers.
    pub servers: Vec<Arc<str>>,
    /// Which shared entries a pod needs.
    pub entries: Box<dyn PodEntries>,
}

/// Decides about shared entries, which the store cannot read.
pub trait PodEntries: Send + Sync {
    /// Returns the view of the pods of `service` in the state `kv`.
    fn view<'a>(&'a self, kv: &'a Kv, service: &'a str) -> EntryView<'a>;

    /// Whether those pods may need other entries after `change`, of an entry or a Service, than before.
    fn changes_view(&self, kv: &Kv, service: &str, change: &Change) -> bool;
}

/// Returns the value that a pod gets for a shared entry; `None` if it gets none.
pub type EntryView<'a> = Box<dyn Fn(&Key, &Versioned) -> Option<Bytes> + 'a>;

/// A pod that calls without the operator token.
#[derive(Clone)]
pub(crate) struct Pod {
    service: Arc<str>,
    /// Whether the operator lets it use the keys of applications, leases and keyspaces.
    pub(crate) is_writer: bool,
    rules: Arc<PodRules>,
}

impl Pod {
    /// Returns the sender of `call` if it is a pod, according to the replica `node`.
    pub(crate) fn of(call: &Call, node: &Node, rules: &Arc<PodRules>) -> Option<Self> {
        let service = call.caller.as_ref()?.service().filter(|service| is_of_cluster(service))?;
        let is_server = rules.servers.iter().any(|server| **server == *service)
            || node.has_replica(call.from)
            || writers::is_recorded(service, node);
        if is_server {
            return None;
        }
        node.state().read(|kv| {
            let has_pods = rules.is_declared || kv.with_prefix(SERVICES_PREFIX).next().is_some();
            let permit = Key::new(&format!("{WRITERS_PREFIX}{service}")).ok();
            let is_writer = permit.is_some_and(|key| kv.get(&key).is_some());
            has_pods.then(|| Self { service: service.into(), is_writer, rules: Arc::clone(rules) })
        })
    }

    /// Returns why `command` is denied.
    pub(crate) fn refuse_command(&self, command: &Command) -> Option<String> {
        let is_permitted = match &command.request {
            Request::Transact(transaction) => {
                let mut operations = transaction.then.iter().chain(&transaction.otherwise).peekable();
                (self.is_writer || operations.peek().is_some())
                    && operations.all(|operation| self.may_run(operation, &command.author))
                    && transaction.compare.iter().all(|compare| self.may_use(compare.key.as_str()))
            }
            Request::Grant { .. } | Request::KeepAlive(_) | Request::Revoke(_) => self.is_writer,
            Request::Expire | Request::Admitted(_) => false,
        };
        (!is_permitted).then(|| self.denial("make this change"))
    }

    /// Returns why `query` is denied. The result of any other must pass [`Pod::view`] or [`Pod::limit_changes`].
    pub(crate) fn refuse_query(&self, query: &Query) -> Option<String> {
        let is_closed = |name: &str| {
            let mut open = SHARED_PREFIXES.iter().chain(&PUBLIC_PREFIXES);
            !self.may_use(name) && open.all(|prefix| area::overlap(prefix, name).is_none())
        };
        match query {
            Query::Get(key) if key.as_str() == LEADER_PROBE => None,
            Query::Changes { prefix, after: Revision(0), .. } if SHARED_PREFIXES.contains(&&**prefix) => {
                Some(self.denial("read the history"))
            }
            Query::Changes { prefix, .. } if prefix == FORMER_CANARIES => None,
            Query::Past { prefix, .. } if self.is_writer && is_of_applications(prefix) => None,
            Query::Past { .. } => Some(self.denial("read the history")),
            Query::RevisionAt { .. } => (!self.is_writer).then(|| self.denial("read the history")),
            Query::Get(_) | Query::Scan { .. } | Query::Changes { .. } => {
                query.name().filter(|name| is_closed(name)).map(|name| self.denial(&format!("read {name}")))
            }
        }
    }

    /// Returns what it gets of each key in the state `kv`.
    pub(crate) fn view<'a>(&'a self, kv: &'a Kv) -> impl Fn(&Key, &Versioned) -> Option<Versioned> + 'a {
        let shared = self.rules.entries.view(kv, &self.service);
        move |key, entry| {
            let name = key.as_str();
            if is_shared(name) {
                return Some(Versioned { value: shared(key, entry)?, ..entry.clone() });
            }
            let is_public = PUBLIC_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
            (is_public || self.may_use(name)).then(|| entry.clone())
        }
    }

    /// Reduces the `changes` of a watch of `prefix` since `after` to what it needs to follow the present.
    ///
    /// # Errors
    /// If it must read the present instead: the changes are history, or it needs other entries now.
    pub(crate) fn limit_changes(
        &self,
        kv: &Kv,
        (prefix, after): (&str, Revision),
        changes: &mut Vec<Change>,
    ) -> Result<(), Compacted> {
        let recent = clock::wall_ms().saturating_sub(millis(RECENT));
        // Which routes it needs also depends on the Services, which another task of its sidecar watches.
        let services = if prefix == RecordKind::Route.prefix() {
            kv.changes_among(&[SERVICES_PREFIX], after)?.0
        } else {
            Vec::new()
        };
        let shared = || changes.iter().filter(|change| is_shared(change.key.as_str()));
        let changes_view = |change| self.rules.entries.changes_view(kv, &self.service, change);
        if shared().any(|change| change.at_ms < recent) || shared().chain(&services).any(changes_view) {
            return Err(Compacted { oldest: Revision(kv.revision().0 + 1) });
        }
        if changes.is_empty() {
            return Ok(());
        }
        let (view, last) = (self.view(kv), changes.last().map(|last| (last.revision, last.at_ms)));
        changes.retain_mut(|Change { key, before, after, .. }| {
            for entry in [&mut *before, &mut *after] {
                *entry = entry.as_ref().and_then(|entry| view(key, entry));
            }
            before.is_some() || after.is_some()
        });
        // Rollouts and `apply --wait` wait until each sidecar applies a revision, which it learns only from a change.
        if let Some((revision, at_ms)) = last.filter(|_| SHARED_PREFIXES.contains(&prefix))
            && changes.last().is_none_or(|kept| kept.revision < revision)
            && let Ok(key) = Key::new(&format!("{prefix}{ELSEWHERE}"))
        {
            changes.push(Change { revision, at_ms, author: "".into(), key, before: None, after: None });
        }
        Ok(())
    }

    /// Returns the reason why it may not do `what`.
    pub(crate) fn denial(&self, what: &str) -> String {
        format!(
            "`{}` is a pod, and may not {what}: rules belong in a ConfigMap, keys of applications are for the accounts \
             below {WRITERS_PREFIX}, and all else requires {OPERATOR_TOKEN_HINT}",
            self.service
        )
    }

    fn may_run(&self, operation: &Operation, author: &str) -> bool {
        match operation {
            // As its sidecar writes them: for a limited time, and at the cost of a service.
            Operation::Put { key, value, stay } if Area::of(key.as_str()) == Area::Records => {
                author.starts_with(SIDECAR_AUTHOR)
                    && matches!(stay, Lifetime::Ttl(_))
                    && area::record_service(key.as_str(), value).is_some()
            }
            Operation::Get(key) | Operation::Put { key, .. } | Operation::Delete(key) => {
                self.may_use(key.as_str())
            }
            Operation::DeletePrefix(prefix) => {
                area::named_service(prefix).is_some() || (self.is_writer && is_of_applications(prefix))
            }
        }
    }

    /// Whose records it may use is decided in records.rs.
    fn may_use(&self, key: &str) -> bool {
        match Area::of(key) {
            Area::Records => true,
            Area::Applications => self.is_writer,
            Area::Mesh => false,
        }
    }
}

/// Reduces the `changes` of canaries to the target that each had before. Markers of idempotency records count between services
/// that a canary has related, so a pod needs that much of the history.
pub(crate) fn limit_to_former_targets(changes: &mut Vec<Change>, successor: Successor) {
    changes.retain_mut(|Change { key, author, before, after, .. }| {
        let Some(before) = before else { return false };
        let is_name =
            |to: &String| to.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        let Some(to) = successor(key.as_str(), &before.value).filter(is_name) else { return false };
        before.value = format!(r#"{{"to":"{to}"}}"#).into();
        (*author, *after) = ("".into(), None);
        true
    });
}

fn is_shared(key: &str) -> bool {
    SHARED_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Whether all keys with this prefix are those of applications.
fn is_of_applications(prefix: &str) -> bool {
    SHARED_PREFIXES.iter().chain([&OWN_PREFIX]).all(|other| area::overlap(other, prefix).is_none())
}

/// Those of Outrigger's own keys that every pod needs: the Services, and who the servers are.
const PUBLIC_PREFIXES: [&str; 2] = [SERVICES_PREFIX, writers::SERVICES_PREFIX];
/// The key that sidecars of all releases read to find the leader.
const LEADER_PROBE: &str = "-";
/// The name of a change that stands for those that a pod does not get. No entry can have it.
const ELSEWHERE: &str = "(other namespaces)";
/// A pod that is further behind reads the present. Longer than a watch waits for a server.
const RECENT: Duration = Duration::from_secs(60);
