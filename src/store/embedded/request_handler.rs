//! Handles requests of other nodes, and of this one, to the replica of this node.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{CHANGES, EmbeddedStore, QUESTION, WAIT};
use crate::{
    peer::rpc::{Call, Refusal},
    rt::clock,
    store::{
        Command, Compacted, Key, Level, Revision, Role, Scan,
        long_history::KeptHistory,
        owners::Writing,
        protocol::{self, Query, QueryResult, StoreReply},
        raft::{LeadershipCheck, Node},
    },
};

impl EmbeddedStore {
    /// Handles a command of another node to `node`, the replica of this store. `is_operator` is true for an operator's
    /// request.
    pub(in crate::store) async fn answer_command(
        &self,
        node: &Node,
        call: &Call,
        is_operator: bool,
    ) -> Result<Bytes, Refusal> {
        let command: Command = protocol::asked(call)?;
        let who = Writing { caller: call.caller.as_ref(), is_operator };
        Ok(protocol::write(&match command.check() {
            Ok(()) => self.propose(node, command, who).await,
            Err(error) => StoreReply::Refused(error.to_string()),
        }))
    }

    /// Handles a query of another node to `node`, the replica of this store.
    pub(in crate::store) async fn answer_read(&self, node: &Node, call: &Call) -> Result<Bytes, Refusal> {
        let (query, level): (Query, Level) = protocol::asked(call)?;
        if node.role() == Role::Searching {
            // The state of this replica is empty; another server has a newer one.
            return Ok(protocol::write(&StoreReply::<QueryResult>::Elsewhere(None)));
        }
        Ok(protocol::write(&self.answer_query(node, &query, level).await))
    }

    pub(super) async fn answer_query(
        &self,
        node: &Node,
        query: &Query,
        level: Level,
    ) -> StoreReply<QueryResult> {
        if let Err(not) = ready(node, level).await {
            return not;
        }
        let history = self.parts.history.as_deref();
        let found = match query {
            Query::Get(key) => Ok(QueryResult::Got(node.state().read(|kv| kv.get(key).cloned()))),
            Query::Scan { prefix, after, limit } => {
                let scan = scan(prefix, after.as_ref(), *limit);
                Ok(QueryResult::Page(node.state().read(|kv| kv.scan(&scan))))
            }
            Query::Changes { prefix, after, wait_ms } => {
                let wait = Duration::from_millis(u64::from(*wait_ms)).min(WAIT);
                changes(node, history, prefix, *after, wait).await
            }
            Query::Past { revision, prefix, after, limit } => {
                let scan = scan(prefix, after.as_ref(), *limit);
                let page = node.state().read(|kv| kv.at(*revision).map(|past| past.scan(&scan)));
                let longer = |gone| history.map_or(Err(gone), |held| held.scan(node, *revision, &scan));
                page.or_else(longer).map(QueryResult::Page)
            }
            Query::RevisionAt { at_ms } => {
                let found = node.state().read(|kv| kv.revision_at(*at_ms));
                let longer = |gone| history.map_or(Err(gone), |held| held.revision_at(*at_ms, gone));
                found.or_else(longer).map(QueryResult::Revision)
            }
        };
        match found {
            Ok(found) => StoreReply::Done(found),
            Err(Compacted { oldest }) => StoreReply::Compacted(oldest),
        }
    }
}

fn scan(prefix: &str, after: Option<&Key>, limit: u32) -> Scan {
    Scan { prefix: prefix.to_owned(), after: after.cloned(), limit: limit as usize }
}

/// Waits until the replica satisfies `level`.
async fn ready(node: &Node, level: Level) -> Result<(), StoreReply<QueryResult>> {
    match level {
        Level::Strong => node.certain(LeadershipCheck::Asked).await,
        Level::Lease => node.certain(LeadershipCheck::Leased).await,
        Level::AtLeast(revision) => node.reached(revision, QUESTION).await,
        Level::Eventual => Ok(()),
        Level::Within(most) => match node.age() {
            Some(age) if age <= most => Ok(()),
            Some(_) | None => node.certain(LeadershipCheck::Asked).await,
        },
    }
}

/// Returns the changes after `after`; waits if there are none.
async fn changes(
    node: &Node,
    history: Option<&KeptHistory>,
    prefix: &str,
    mut after: Revision,
    wait: Duration,
) -> Result<QueryResult, Compacted> {
    let _waiting = Arc::clone(&node.meters.watchers);
    let mut applied = node.state().watch();
    let end = clock::instant(clock::now().after(wait));
    loop {
        applied.mark_unchanged();
        let found = node.state().read(|kv| kv.changes_after(after, prefix, CHANGES));
        let longer = |gone| history.map_or(Err(gone), |held| held.changes(after, prefix, gone));
        let (changes, to) = found.or_else(longer)?;
        if !changes.is_empty() {
            return Ok(QueryResult::Changes(changes, to));
        }
        after = to;
        if !matches!(tokio::time::timeout_at(end, applied.changed()).await, Ok(Ok(()))) {
            return Ok(QueryResult::Changes(Vec::new(), after));
        }
    }
}
