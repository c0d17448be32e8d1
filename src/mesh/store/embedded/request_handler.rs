//! Handles requests of other nodes, and of this one, to the replica of this node.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    CALL_TIMEOUT, EmbeddedStore, MAX_CHANGES, WATCH_WAIT, authority_records,
    signed_calls::{Rights, SignedCall},
};
use crate::{
    Change, Command, Compacted, Key, Kv, Level, Outcome, Page, Request, Revision, Role, Scan,
    owners::{SIDECAR_AUTHOR, WriteClient},
    pods::{self, Pod, PodRules},
    protocol::{self, Query, QueryResult, StoreReply},
    raft::{LeadershipCheck, Node},
    records::{self, RecordAccess, Requester},
};
use outrigger_rpc::{Call, Refusal};
use outrigger_rt::clock;
use outrigger_store_core::area::{CANARIES_PREFIX, FORMER_CANARIES};

impl EmbeddedStore {
    /// Sets how this server treats pods. Only the first call has an effect; without one, there are no pods.
    pub fn set_pod_rules(&self, rules: PodRules) {
        // Set once, when the process starts.
        let _ = self.inner.pod_rules.set(Arc::new(rules));
    }

    /// Returns the sender of `call` if it is a pod, according to `node`, the replica of this store.
    pub(crate) fn pod(&self, call: &Call, node: &Node) -> Option<Pod> {
        Pod::of(call, node, self.inner.pod_rules.get()?)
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
        if let Some(why) =
            self.pod(call, node).filter(|_| !is_operator).and_then(|pod| pod.refuse_command(&command))
        {
            return Ok(protocol::write(&StoreReply::<Outcome>::Denied(why)));
        }
        let writer = WriteClient { node: call.from, caller: call.caller.as_ref(), is_operator };
        if let Some(why) = authority_records::refuse_request(&command.request)
            && !is_operator
            && !self.inner.permissions.permits(call.from, node)
        {
            return Ok(protocol::write(&StoreReply::<Outcome>::Denied(why)));
        }
        if let Some(why) = records::refuse_unowned(&command.request)
            && !is_operator
            && self.server_services().is_restricted()
        {
            return Ok(protocol::write(&StoreReply::<Outcome>::Denied(why)));
        }
        Ok(protocol::write(&match command.check() {
            Ok(()) if matches!(command.request, Request::Admitted(_)) => {
                StoreReply::Denied("only the leader admits a write".to_owned())
            }
            Ok(()) => self.propose(node, command, writer).await,
            Err(error) => StoreReply::Refused(error.to_string()),
        }))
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
        let sender = WriteClient { node: call.from, caller: call.caller.as_ref(), is_operator };
        let reader = self.inner.owners.requester(sender, SIDECAR_AUTHOR);
        let pod = self.pod(call, node).filter(|_| rights == Rights::Own);
        if let Some(why) = pod.as_ref().and_then(|pod| pod.refuse_query(&query)) {
            return Ok(protocol::write(&StoreReply::<QueryResult>::Denied(why)));
        }
        if !is_operator && !self.inner.permissions.permits(call.from, node) {
            return Ok(protocol::write(
                &self.execute_query_without_authority(node, query, level, &reader, pod.as_ref()).await,
            ));
        }
        Ok(protocol::write(&self.execute_query(node, &query, level, &reader, pod.as_ref()).await))
    }

    pub(super) async fn execute_query(
        &self,
        node: &Node,
        query: &Query,
        level: Level,
        reader: &Requester,
        pod: Option<&Pod>,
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
                pod.map_or_else(|| Some(entry.clone()), |pod| pod.view(kv)(key, entry))
            }))),
            Query::Scan { prefix, after, limit } => {
                let scan = scan(prefix, after.as_ref(), *limit);
                Ok(QueryResult::Page(node.state().read(|kv| {
                    let access = RecordAccess::new(kv, successor, reader);
                    match pod {
                        None => kv.scan_where(&scan, |key, entry| access.may_see(key, entry)),
                        Some(pod) => scan_for_pod(kv, &scan, &access, pod),
                    }
                })))
            }
            Query::Changes { prefix, after, wait_ms } => {
                let wait = Duration::from_millis(u64::from(*wait_ms)).min(WATCH_WAIT);
                self.changes_for(node, (reader, pod), prefix, *after, wait).await
            }
            Query::Past { revision, prefix, after, limit } => {
                let scan = scan(prefix, after.as_ref(), *limit);
                let page = node.state().read(|kv| {
                    let access = RecordAccess::new(kv, successor, reader);
                    kv.at(*revision)
                        .map(|past| past.scan_where(&scan, |key, entry| access.may_see(key, entry)))
                });
                let from_long_history = |compacted| {
                    history.map_or(Err(compacted), |history| history.scan(node, *revision, &scan))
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
        (reader, pod): (&Requester, Option<&Pod>),
        prefix: &str,
        mut after: Revision,
        wait: Duration,
    ) -> Result<QueryResult, Compacted> {
        let _waiting = Arc::clone(&node.meters.watchers);
        let asks_for_targets = pod.is_some() && prefix == FORMER_CANARIES;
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
                pod.map_or(Ok(()), |pod| pod.limit_changes(kv, (prefix, after), &mut changes))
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

fn scan_for_pod(kv: &Kv, scan: &Scan, access: &RecordAccess<'_>, pod: &Pod) -> Page {
    let view = pod.view(kv);
    let page = kv.scan_where(scan, |key, entry| access.may_see(key, entry) && view(key, entry).is_some());
    let entries =
        page.entries.iter().filter_map(|(key, entry)| Some((key.clone(), view(key, entry)?))).collect();
    Page { entries, ..page }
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
