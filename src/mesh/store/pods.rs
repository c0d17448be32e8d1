//! What the store gives to the pods of a Kubernetes cluster, and takes from them. Whoever can start a pod is a member, so a
//! pod reads only what its sidecar needs, and writes only its idempotency records. Servers check the verified identity; the
//! checks of confined.rs, owners.rs and records.rs apply as well.

use std::{sync::Arc, time::Duration};

use super::{
    Change, Command, Compacted, Key, Kv, Lifetime, Operation, Request, Revision,
    client_rules::ClientRules,
    millis,
    owners::SIDECAR_AUTHOR,
    protocol::{LEADER_PROBE, Query},
    raft::Node,
    records::{OPERATOR_TOKEN_HINT, Successor},
    writers,
};
use outrigger_rpc::Call;
use outrigger_rt::clock;
use outrigger_store_core::{
    area::{self, Area, FORMER_CANARIES, SHARED_PREFIXES, is_shared},
    grants::{GRANTS_PREFIX, grant_key},
    stamps::STAMPS_PREFIX,
};
use outrigger_types::{
    RecordKind,
    kubernetes::{SERVICES_PREFIX, WRITERS_PREFIX, is_of_cluster},
};

/// A pod that calls without the operator token.
#[derive(Clone)]
pub(crate) struct Pod {
    service: Arc<str>,
    /// Whether the operator lets it use the keys of applications, leases and keyspaces.
    pub(crate) is_writer: bool,
    /// Whether that is so for all keys, by a key below [`WRITERS_PREFIX`].
    pub(crate) has_all_keys: bool,
    rules: Arc<ClientRules>,
}

impl Pod {
    /// Returns the sender of `call` if it is a pod, according to the replica `node`.
    pub(crate) fn of(call: &Call, node: &Node, rules: &Arc<ClientRules>) -> Option<Self> {
        let service = call.caller.as_ref()?.service().filter(|service| is_of_cluster(service))?;
        let is_server = rules.servers.iter().any(|server| **server == *service)
            || node.has_replica(call.from)
            || writers::is_recorded(service, node);
        if is_server {
            return None;
        }
        node.state().read(|kv| {
            let has_pods = rules.has_pods || kv.with_prefix(SERVICES_PREFIX).next().is_some();
            let permit = Key::new(&format!("{WRITERS_PREFIX}{service}")).ok();
            let has_all_keys = permit.is_some_and(|key| kv.get(&key).is_some());
            let is_writer = has_all_keys || grant_key(service).is_some_and(|key| kv.get(&key).is_some());
            has_pods.then(|| Self {
                service: service.into(),
                is_writer,
                has_all_keys,
                rules: Arc::clone(rules),
            })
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

    /// Returns why `query` is denied.
    pub(crate) fn refuse_query(&self, query: &Query) -> Option<String> {
        let is_closed = |name: &str| {
            let mut open = SHARED_PREFIXES.iter().chain(&PUBLIC_PREFIXES);
            !self.may_use(name) && open.all(|prefix| area::overlap(prefix, name).is_none())
        };
        match query {
            Query::Get(key) if key.as_str() == LEADER_PROBE || self.is_own_grant(key.as_str()) => None,
            Query::Changes { prefix, after: Revision(0), .. } if SHARED_PREFIXES.contains(&&**prefix) => {
                Some(self.denial("read the history"))
            }
            Query::Changes { prefix, .. } if prefix == FORMER_CANARIES => None,
            Query::Past { prefix, .. } if self.is_writer && area::is_application_prefix(prefix) => None,
            Query::Past { .. } => Some(self.denial("read the history")),
            Query::RevisionAt { .. } => (!self.is_writer).then(|| self.denial("read the history")),
            Query::Get(_) | Query::Scan { .. } | Query::Changes { .. } => {
                query.name().filter(|name| is_closed(name)).map(|name| self.denial(&format!("read {name}")))
            }
        }
    }

    /// Whether it may read `key`, which is no shared entry.
    pub(crate) fn may_read(&self, key: &str) -> bool {
        self.may_use(key)
            || self.is_own_grant(key)
            || PUBLIC_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Checks that the `changes` of a watch of `prefix` since `after` are all that it needs to follow the present.
    ///
    /// # Errors
    /// If it must read the present instead: the changes are history, or it needs other entries now.
    pub(crate) fn check_changes(
        &self,
        kv: &Kv,
        (prefix, after): (&str, Revision),
        changes: &[Change],
    ) -> Result<(), Compacted> {
        let recent = clock::wall_ms().saturating_sub(millis(RECENT));
        // Which routes it needs also depends on the Services, which another task of its sidecar watches.
        let services = if prefix == RecordKind::Route.prefix() {
            kv.changes_among(&[SERVICES_PREFIX], after)?.0
        } else {
            Vec::new()
        };
        let shared = || changes.iter().filter(|change| is_shared(change.key.as_str()));
        let changes_view = |change| self.rules.for_pods.changes_view(kv, &self.service, change);
        if shared().any(|change| change.at_ms < recent) || shared().chain(&services).any(changes_view) {
            return Err(Compacted { oldest: Revision(kv.revision().0 + 1) });
        }
        Ok(())
    }

    /// Returns the reason why it may not do `what`.
    pub(crate) fn denial(&self, what: &str) -> String {
        format!(
            "`{}` is a pod, and may not {what}: rules belong in a ConfigMap, keys of applications are for the accounts \
             below {GRANTS_PREFIX}, and all else requires {OPERATOR_TOKEN_HINT}",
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
                area::named_service(prefix).is_some()
                    || (self.is_writer && area::is_application_prefix(prefix))
            }
        }
    }

    fn is_own_grant(&self, key: &str) -> bool {
        key.strip_prefix(GRANTS_PREFIX) == Some(&*self.service)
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

/// Those of Outrigger's own keys that every pod needs: the Services, who the servers are, and the stamps of changes.
const PUBLIC_PREFIXES: [&str; 3] = [SERVICES_PREFIX, writers::SERVICES_PREFIX, STAMPS_PREFIX];
/// A pod that is further behind reads the present. Longer than a watch waits for a server.
const RECENT: Duration = Duration::from_secs(60);
