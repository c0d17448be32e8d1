//! What the store gives to a node that is no server and shows no operator's signature.
//!
//! The invariant: such a node learns no value, and changes no key, of an application outside its [`KeyRights`]; and it gets no shared
//! entry that is only for other services. That holds for reads, lists, watches, the history, transactions, leases and keyspaces. The
//! server that answers checks it, by the service in the node's certificate. A pod has the further limits of pods.rs, and the checks
//! of owners.rs and records.rs apply to all.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use super::{
    Change, Command, CommandResult, Compacted, Key, Kv, LeaseId, Lifetime, Operation, OperationResult,
    Outcome, Page, Request, Revision, Transaction, Versioned,
    client_rules::ClientRules,
    pods::Pod,
    protocol::{LEADER_PROBE, Query},
    records::OPERATOR_TOKEN_HINT,
};
use outrigger_store_core::{
    area::{self, Area, SHARED_PREFIXES, is_shared},
    grants::{GRANTS_PREFIX, KeyRights, grant_key},
};

/// The sender of a call, if it has only the rights of its service.
pub(crate) struct Confined {
    service: Arc<str>,
    keys: KeyRights,
    pod: Option<Pod>,
    rules: Arc<ClientRules>,
}

impl Confined {
    /// A member of `service` in the state `kv`. A `pod` has no keys of its own.
    pub(crate) fn new(kv: &Kv, service: &str, pod: Option<Pod>, rules: Arc<ClientRules>) -> Self {
        let mut keys = match &pod {
            None => KeyRights::of_service(service),
            Some(pod) if pod.has_all_keys => KeyRights::all(),
            Some(_) => KeyRights::default(),
        };
        if let Some(grant) = grant_key(service).and_then(|key| kv.get(&key)) {
            keys.add_grant(&grant.value);
        }
        Self { service: service.into(), keys, pod, rules }
    }

    pub(crate) fn is_pod(&self) -> bool {
        self.pod.is_some()
    }

    /// Returns why it may not use the key `name` of an application, or not all keys with that prefix.
    pub(crate) fn refuse_keys(&self, name: &str) -> Option<String> {
        if Area::of(name) != Area::Applications || self.keys.covers(name) {
            return None;
        }
        Some(self.denial(&format!("`{name}`")))
    }

    /// Returns why `query` is denied. The result of any other must pass [`Self::view`] or [`Self::limit_changes`].
    pub(crate) fn refuse_query(&self, query: &Query) -> Option<String> {
        if let Some(why) = self.pod.as_ref().and_then(|pod| pod.refuse_query(query)) {
            return Some(why);
        }

        match query {
            Query::Get(key) if key.as_str() == LEADER_PROBE => None,
            Query::Get(key) => self.refuse_keys(key.as_str()),
            Query::Scan { prefix, .. } | Query::Changes { prefix, .. } | Query::Past { prefix, .. } => {
                let is_foreign = area::is_application_prefix(prefix) && !self.keys.overlaps(prefix);
                if is_foreign { self.refuse_keys(prefix) } else { None }
            }
            Query::RevisionAt { .. } => None,
        }
    }

    /// Returns why `command` is denied in the state `kv`. The outcome of any other must pass [`Self::limit_outcome`].
    pub(crate) fn refuse_command(&self, kv: &Kv, command: &Command) -> Option<String> {
        if let Some(why) = self.pod.as_ref().and_then(|pod| pod.refuse_command(command)) {
            return Some(why);
        }

        match &command.request {
            Request::Transact(transaction) | Request::Admitted(transaction) => {
                self.refuse_transaction(kv, transaction)
            }
            Request::KeepAlive(lease) => self.refuse_lease(kv, *lease),
            Request::Revoke(lease) => {
                let ends_foreign_key = kv.with_lease(*lease)?.any(|(key, _)| self.is_foreign(key));
                ends_foreign_key.then(|| self.denial(&format!("some keys of the lease {}", lease.0)))
            }
            Request::Grant { .. } | Request::Expire => None,
        }
    }

    /// Returns what it gets of each key in the state `kv`.
    pub(crate) fn view<'a>(&'a self, kv: &'a Kv) -> impl Fn(&Key, &Versioned) -> Option<Versioned> + 'a {
        let shared = match &self.pod {
            Some(_) => self.rules.for_pods.view(kv, &self.service),
            None => self.rules.for_members.view(kv, &self.service),
        };
        move |key, entry| {
            if is_shared(key.as_str()) {
                return Some(Versioned { value: shared(key, entry)?, ..entry.clone() });
            }
            let is_hidden =
                self.is_foreign(key) || self.pod.as_ref().is_some_and(|pod| !pod.may_read(key.as_str()));
            (!is_hidden).then(|| entry.clone())
        }
    }

    /// Reduces `page` to its view in the state `kv`.
    pub(crate) fn limit_page(&self, kv: &Kv, page: Page) -> Page {
        let view = self.view(kv);
        let entries = page.entries.iter().filter_map(|(key, entry)| Some((key.clone(), view(key, entry)?)));
        Page { entries: entries.collect(), ..page }
    }

    /// Reduces the `changes` of a watch of `prefix` since `after` to its view. An entry that leaves the view looks deleted.
    ///
    /// # Errors
    /// If it must read the present instead.
    pub(crate) fn limit_changes(
        &self,
        kv: &Kv,
        (prefix, after): (&str, Revision),
        changes: &mut Vec<Change>,
    ) -> Result<(), Compacted> {
        if let Some(pod) = &self.pod {
            pod.check_changes(kv, (prefix, after), changes)?;
        } else if let Some(widened) = self.rules.for_members.widened_at(kv, &self.service, prefix, after) {
            return Err(Compacted { oldest: Revision(widened.0 + 1) });
        }
        let Some((revision, at_ms)) = changes.last().map(|last| (last.revision, last.at_ms)) else {
            return Ok(());
        };

        let view = self.view(kv);
        changes.retain_mut(|Change { key, before, after, .. }| {
            for entry in [&mut *before, &mut *after] {
                *entry = entry.as_ref().and_then(|entry| view(key, entry));
            }
            before.is_some() || after.is_some()
        });

        // Rollouts and `apply --wait` wait until each sidecar applies a revision, which it learns only from a change.
        if SHARED_PREFIXES.contains(&prefix)
            && changes.last().is_none_or(|kept| kept.revision < revision)
            && let Ok(key) = Key::new(&format!("{prefix}{ELSEWHERE}"))
        {
            changes.push(Change { revision, at_ms, author: "".into(), key, before: None, after: None });
        }
        Ok(())
    }

    /// Reduces what a transaction has read to its view. An entry may have left that since [`Self::refuse_command`].
    pub(crate) fn limit_outcome(&self, kv: &Kv, request: &Request, outcome: &mut Outcome) {
        let (Request::Transact(transaction), CommandResult::Transacted { held, results }) =
            (request, &mut outcome.result)
        else {
            return;
        };

        let operations = if *held { &transaction.then } else { &transaction.otherwise };
        for (position, result) in results.iter_mut().enumerate() {
            let OperationResult::Got(found) = result else { continue };
            match operations.get(position) {
                Some(Operation::Get(key)) if is_shared(key.as_str()) => {
                    *found = found.as_ref().and_then(|entry| self.view(kv)(key, entry));
                }
                Some(Operation::Get(_)) => {}
                // The ID of the command was that of another one, whose outcome the store has remembered.
                _ => *found = None,
            }
        }
    }

    fn refuse_transaction(&self, kv: &Kv, transaction: &Transaction) -> Option<String> {
        // A comparison reveals a value too.
        let refuse_read = |key: &Key| self.refuse_keys(key.as_str()).or_else(|| self.refuse_entry(kv, key));
        if let Some(why) = transaction.compare.iter().find_map(|compare| refuse_read(&compare.key)) {
            return Some(why);
        }

        transaction.then.iter().chain(&transaction.otherwise).find_map(|operation| match operation {
            Operation::Get(key) => refuse_read(key),
            // With a key in the lease of another service, it could keep that service from ending the lease.
            Operation::Put { key, stay: Lifetime::Lease(lease), .. } => {
                self.refuse_keys(key.as_str()).or_else(|| self.refuse_lease(kv, *lease))
            }
            Operation::Put { key, .. } | Operation::Delete(key) => self.refuse_keys(key.as_str()),
            Operation::DeletePrefix(prefix) => self.refuse_keys(prefix),
        })
    }

    /// Returns why it may not read the shared entry `key` as it is stored.
    fn refuse_entry(&self, kv: &Kv, key: &Key) -> Option<String> {
        if !is_shared(key.as_str()) {
            return None;
        }
        let stored = kv.get(key)?;
        let is_whole = self.view(kv)(key, stored).is_some_and(|seen| seen.value == stored.value);
        (!is_whole)
            .then(|| format!("{key} is only for other services: using it requires {OPERATOR_TOKEN_HINT}"))
    }

    /// Returns why `lease` is that of others. Whoever adds a key to a lease of this service wants it to be kept alive.
    fn refuse_lease(&self, kv: &Kv, lease: LeaseId) -> Option<String> {
        let mut has_foreign_key = false;
        for (key, _) in kv.with_lease(lease)?.filter(|(key, _)| Area::of(key.as_str()) == Area::Applications)
        {
            if self.keys.covers(key.as_str()) {
                return None;
            }
            has_foreign_key = true;
        }
        has_foreign_key.then(|| self.denial(&format!("the keys of the lease {}", lease.0)))
    }

    fn is_foreign(&self, key: &Key) -> bool {
        !self.keys.covers(key.as_str()) && Area::of(key.as_str()) == Area::Applications
    }

    fn denial(&self, what: &str) -> String {
        let service = &self.service;
        let own = if self.is_pod() { String::new() } else { format!("the keys below `{service}/`, and ") };
        format!(
            "`{service}` may not use {what}: it has {own}the prefixes that the operator grants with \
             `outrigger kv put {GRANTS_PREFIX}{service} 'PREFIX/'` on a server"
        )
    }
}

/// The name of a change that stands for those that a client does not get. No entry can have it.
const ELSEWHERE: &str = "(other services)";
