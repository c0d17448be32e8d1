//! Handles requests of other nodes, and of this one, to the replica of this node.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    CALL_TIMEOUT, EmbeddedStore, MAX_CHANGES, WATCH_WAIT, authority_records,
    signed_calls::{Rights, SignedCall},
};
use crate::{
    Change, Command, Compacted, Key, Kv, Level, Outcome, Page, Request, Revision, Role, Scan, Versioned,
    client_rules::ClientRules,
    confined::Confined,
    owners::{SIDECAR_AUTHOR, WriteClient},
    pods::{self, Pod},
    protocol::{self, Query, QueryResult, StoreReply},
    raft::{LeadershipCheck, Node},
    records::{self, RecordAccess, Requester},
};
use outrigger_rpc::{Call, Refusal};
use outrigger_rt::clock;
use outrigger_store_core::area::{CANARIES_PREFIX, FORMER_CANARIES};

impl EmbeddedStore {
    /// Sets what this server gives to its clients. Only the first call has an effect; without one, they get all keys.
    pub fn set_client_rules(&self, rules: ClientRules) {
        // Set once, when the process starts.
        let _ = self.inner.client_rules.set(Arc::new(rules));
    }

    /// Returns the sender of `call` if it is a pod, according to `node`, the replica of this store.
    pub(crate) fn pod(&self, call: &Call, node: &Node) -> Option<Pod> {
        Pod::of(call, node, self.inner.client_rules.get()?)
    }

    /// Returns the sender of `call` if it has only the rights of its service, unless an operator has signed the call.
    pub(crate) fn confined(&self, call: &Call, node: &Node) -> Option<Confined> {
        let rules = self.inner.client_rules.get()?;
        let service = call.caller.as_ref()?.service().unwrap_or_default();
        let pod = self.pod(call, node);

        // Without an operator, nobody could grant a key, and every member may change all routes.
        let has_operator = self.inner.owners.operators.initial().is_some();
        if pod.is_none() && (!has_operator || self.inner.permissions.permits_caller(call, node)) {
            return None;
        }
        Some(node.state().read(|kv| Confined::new(kv, service, pod, Arc::clone(rules))))
    }

    /// Handles a command of another node to `node`, the replica of this store.
    pub(crate) async fn handle_command(
        &self,
        node: &Node,
        call: &Call,
        signed: &SignedCall,
    ) -> Result<Bytes, Refusal> {
        let command: Command = protocol::parse_request(call)?;
        let command = Command { author: signed.checked_author(command.author), ..command };
        let is_operator = signed.is_operator();
        let confined = if is_operator { None } else { self.confined(call, node) };
        if let Some(client) = &confined
            && let Some(why) = node.state().read(|kv| client.refuse_command(kv, &command))
        {
            return Ok(protocol::write(&StoreReply::<Outcome>::Denied(why)));
        }
        let is_server = self.inner.permissions.permits_caller(call, node);
        let writer = WriteClient { node: call.from, caller: call.caller.as_ref(), is_operator, is_server };
        if let Some(why) = authority_records::refuse_request(&command.request)
            && !is_operator
            && !is_server
        {
            return Ok(protocol::write(&StoreReply::<Outcome>::Denied(why)));
        }
        if let Some(why) = records::refuse_unowned(&command.request)
            && !is_operator
            && self.server_services().is_restricted()
        {
            return Ok(protocol::write(&StoreReply::<Outcome>::Denied(why)));
        }

        let request = command.request.clone();
        let mut reply = match command.check() {
            Ok(()) if matches!(command.request, Request::Admitted(_)) => {
                StoreReply::Denied("only the leader admits a write".to_owned())
            }
            Ok(()) => self.propose(node, command, writer).await,
            Err(error) => StoreReply::Refused(error.to_string()),
        };
        if let (Some(client), StoreReply::Done(outcome)) = (&confined, &mut reply) {
            node.state().read(|kv| client.limit_outcome(kv, &request, outcome));
        }
        Ok(protocol::write(&reply))
    }

    /// Handles a query of another node to `node`, the replica of this store.
    pub(crate) async fn handle_read(
        &self,
        node: &Node,
        call: &Call,
        signed: &SignedCall,
    ) -> Result<Bytes, Refusal> {
        let (query, level): (Query, Level) = protocol::parse_request(call)?;
        if node.role() == Role::Searching {
            // The state of this replica is empty; another server has a newer one.
            return Ok(protocol::write(&StoreReply::<QueryResult>::Elsewhere(None)));
        }
        let rights = self.rights_to_read(signed, call, &query);
        let is_operator = rights == Rights::Operator;
        let is_server = self.inner.permissions.permits_caller(call, node);
        let sender = WriteClient { node: call.from, caller: call.caller.as_ref(), is_operator, is_server };
        let reader = self.inner.owners.requester(sender, SIDECAR_AUTHOR);
        let confined = if rights == Rights::Own { self.confined(call, node) } else { None };
        if let Some(why) = confined.as_ref().and_then(|client| client.refuse_query(&query)) {
            return Ok(protocol::write(&StoreReply::<QueryResult>::Denied(why)));
        }
        if !is_operator && !is_server {
            return Ok(protocol::write(
                &self.execute_query_without_authority(node, query, level, &reader, confined.as_ref()).await,
            ));
        }
        Ok(protocol::write(&self.execute_query(node, &query, level, &reader, confined.as_ref()).await))
    }

    pub(super) async fn execute_query(
        &self,
        node: &Node,
        query: &Query,
        level: Level,
        reader: &Requester,
        confined: Option<&Confined>,
    ) -> StoreReply<QueryResult> {
        if let Err(reply) = wait_for_level(node, level).await {
            return reply;
        }
        let (history, successor) = (self.inner.history.as_deref(), self.inner.owners.ownership.successor);
        if let Some(why) =
            node.state().read(|kv| RecordAccess::new(kv, successor, reader).refuse_query(query))
        {
            return StoreReply::Denied(why);
        }
        let found = match query {
            Query::Get(key) => Ok(QueryResult::Got(node.state().read(|kv| {
                let entry = kv.get(key)?;
                confined.map_or_else(|| Some(entry.clone()), |client| client.view(kv)(key, entry))
            }))),
            Query::Scan { prefix, after, limit } => {
                let scan = scan(prefix, after.as_ref(), *limit);
                Ok(QueryResult::Page(node.state().read(|kv| {
                    let access = RecordAccess::new(kv, successor, reader);
                    visible_page(kv, &access, confined, |is_visible| kv.scan_where(&scan, is_visible))
                })))
            }
            Query::Changes { prefix, after, wait_ms } => {
                let wait = Duration::from_millis(u64::from(*wait_ms)).min(WATCH_WAIT);
                self.changes_for(node, (reader, confined), prefix, *after, wait).await
            }
            Query::Past { revision, prefix, after, limit } => {
                let scan = scan(prefix, after.as_ref(), *limit);
                let page = node.state().read(|kv| {
                    let access = RecordAccess::new(kv, successor, reader);
                    let past = kv.at(*revision)?;
                    Ok(visible_page(kv, &access, confined, |is_visible| past.scan_where(&scan, is_visible)))
                });
                let from_long_history = |compacted: Compacted| -> Result<Page, Compacted> {
                    let page = history.ok_or(compacted)?.scan(node, *revision, &scan)?;
                    Ok(match confined {
                        Some(client) => node.state().read(|kv| client.limit_page(kv, page)),
                        None => page,
                    })
                };
                page.or_else(from_long_history).map(QueryResult::Page)
            }
            Query::RevisionAt { at_ms } => {
                let found = node.state().read(|kv| kv.revision_at(*at_ms));
                let from_long_history = |compacted| {
                    history.map_or(Err(compacted), |history| history.revision_at(*at_ms, compacted))
                };
                found.or_else(from_long_history).map(QueryResult::Revision)
            }
        };
        match found {
            Ok(found) => StoreReply::Done(found),
            Err(Compacted { oldest }) => StoreReply::Compacted(oldest),
        }
    }

    /// Returns the changes after `after` that `reader` may see; waits if there are none.
    async fn changes_for(
        &self,
        node: &Node,
        (reader, confined): (&Requester, Option<&Confined>),
        prefix: &str,
        mut after: Revision,
        wait: Duration,
    ) -> Result<QueryResult, Compacted> {
        let _waiting = Arc::clone(&node.meters.watchers);
        let asks_for_targets = confined.is_some_and(Confined::is_pod) && prefix == FORMER_CANARIES;
        let prefix = if asks_for_targets { CANARIES_PREFIX } else { prefix };
        let history = self.inner.history.as_deref();
        let mut applied = node.state().watch();
        let deadline = clock::instant(clock::now().after(wait));
        loop {
            let latest = applied.borrow_and_update().revision;
            let found = node.state().read(|kv| kv.changes_after(after, prefix, MAX_CHANGES));
            let from_long_history = |compacted| {
                history.map_or(Err(compacted), |history| history.changes(after, prefix, compacted))
            };
            let (mut changes, to) = found.or_else(from_long_history)?;
            node.state().read(|kv| {
                let access = RecordAccess::new(kv, self.inner.owners.ownership.successor, reader);
                let is_visible = |Change { key, before, after, .. }: &Change| {
                    before.iter().chain(after).all(|entry| access.may_watch(prefix, key, entry))
                };
                changes.retain(is_visible);
                if asks_for_targets {
                    pods::limit_to_former_targets(&mut changes, self.inner.owners.ownership.successor);
                    return Ok(());
                }
                confined.map_or(Ok(()), |client| client.limit_changes(kv, (prefix, after), &mut changes))
            })?;
            if !changes.is_empty() {
                return Ok(QueryResult::Changes(changes, to));
            }
            // An empty response must be complete, so a page that ends early is followed by the next one.
            let is_partial = after < to && to < latest;
            after = to;
            if !is_partial
                && !matches!(tokio::time::timeout_at(deadline, applied.changed()).await, Ok(Ok(())))
            {
                return Ok(QueryResult::Changes(Vec::new(), after));
            }
        }
    }
}

/// Returns a page with only what the reader may see. `scan` reads it, and skips the keys that its argument rejects.
fn visible_page(
    kv: &Kv,
    access: &RecordAccess<'_>,
    confined: Option<&Confined>,
    scan: impl FnOnce(&dyn Fn(&Key, &Versioned) -> bool) -> Page,
) -> Page {
    let Some(client) = confined else { return scan(&|key, entry| access.may_see(key, entry)) };
    let view = client.view(kv);
    let page = scan(&|key, entry| access.may_see(key, entry) && view(key, entry).is_some());
    client.limit_page(kv, page)
}

fn scan(prefix: &str, after: Option<&Key>, limit: u32) -> Scan {
    Scan { prefix: prefix.to_owned(), after: after.cloned(), limit: limit as usize }
}

/// Waits until the replica satisfies `level`.
async fn wait_for_level(node: &Node, level: Level) -> Result<(), StoreReply<QueryResult>> {
    match level {
        Level::Strong => node.read_barrier(LeadershipCheck::ReadIndex).await,
        Level::Lease => node.read_barrier(LeadershipCheck::Lease).await,
        Level::AtLeast(revision) => node.wait_for_revision(revision, CALL_TIMEOUT).await,
        Level::Eventual => Ok(()),
        Level::Within(max_age) => match node.age() {
            Some(age) if age <= max_age => Ok(()),
            Some(_) | None => node.read_barrier(LeadershipCheck::ReadIndex).await,
        },
    }
}
