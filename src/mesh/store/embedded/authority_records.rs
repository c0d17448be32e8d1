//! Keeps the records of a replicated certificate authority from all but its servers and the operator. They hold its
//! encrypted keys, which the key file of any former server opens. Who may write them is decided in owners.rs.

use super::EmbeddedStore;
use crate::{
    AUTHORITY_AUTHOR, Key, Level, Operation, Request,
    confined::Confined,
    protocol::{Query, QueryResult, StoreReply},
    raft::Node,
    records::{OPERATOR_TOKEN_HINT, Requester},
};
use outrigger_identity::ca::RECORDS_PREFIX;

impl EmbeddedStore {
    /// Returns whether this handle acts for a client of the admin API that may not read the records.
    pub(super) fn hides_authority(&self) -> bool {
        self.inner.owners.identity.is_some()
            && matches!(self.requester(), Requester::Client(_))
            && self.author.split_once(" via ").is_none_or(|(client, _)| client != AUTHORITY_AUTHOR)
    }

    /// Like `execute_query`, for a node that may not read the records.
    pub(super) async fn execute_query_without_authority(
        &self,
        node: &Node,
        mut query: Query,
        level: Level,
        reader: &Requester,
        confined: Option<&Confined>,
    ) -> StoreReply<QueryResult> {
        if let Some(why) = refuse_query(&query) {
            return StoreReply::Denied(why);
        }
        loop {
            let mut reply = self.execute_query(node, &query, level, reader, confined).await;
            let StoreReply::Done(found) = &mut reply else { return reply };
            let had_changes = matches!(found, QueryResult::Changes(changes, _) if !changes.is_empty());
            redact(found);
            match (&mut query, found) {
                // An empty response must be complete, so the next page follows.
                (Query::Changes { after, wait_ms, .. }, QueryResult::Changes(changes, to))
                    if had_changes && changes.is_empty() =>
                {
                    (*after, *wait_ms) = (*to, 0);
                }
                _ => return reply,
            }
        }
    }
}

/// Returns why `query` is denied. The result of one that covers more than the records must pass [`redact`].
pub(super) fn refuse_query(query: &Query) -> Option<String> {
    query.name().filter(|name| name.starts_with(RECORDS_PREFIX)).map(denial)
}

/// Returns why `request` is denied: it would read a record, or compare one.
pub(super) fn refuse_request(request: &Request) -> Option<String> {
    let (Request::Transact(transaction) | Request::Admitted(transaction)) = request else { return None };
    let operations = transaction.then.iter().chain(&transaction.otherwise);
    let read = operations.filter_map(|one| if let Operation::Get(key) = one { Some(key) } else { None });
    let mut keys = transaction.compare.iter().map(|compare| &compare.key).chain(read);
    keys.find(|key| is_record(key)).map(|key| denial(key.as_str()))
}

/// Removes the records from a list.
pub(super) fn redact(result: &mut QueryResult) {
    match result {
        QueryResult::Page(page) => page.entries.retain(|(key, _)| !is_record(key)),
        QueryResult::Changes(changes, _) => changes.retain(|change| !is_record(&change.key)),
        QueryResult::Got(_) | QueryResult::Revision(_) => {}
    }
}

fn is_record(key: &Key) -> bool {
    key.as_str().starts_with(RECORDS_PREFIX)
}

fn denial(name: &str) -> String {
    format!("{name} belongs to the certificate authority: reading it requires {OPERATOR_TOKEN_HINT}")
}
