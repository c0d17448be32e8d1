//! Servers of the replicated store over HTTP: their status and list, and commands that change it.

mod json;

use bytes::Bytes;
use http::StatusCode;

use super::{
    Problem,
    body::parse,
    kv::require_store,
    response::{self, AdminResponse},
    timeouts::STORE_TIMEOUT,
};
use outrigger_api::store::{NodeBody, StoreMemberList, StoreOrder, StoreStatus};
use outrigger_store::{EmbeddedStore, Store, StoreError, events::Action};
use outrigger_store_core::operator_command::{MembershipError, OperatorCommand};

/// Command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Add,
    Remove,
    Transfer,
}

/// Status of the store.
pub(super) fn status(store: Option<Store>) -> Result<StoreStatus, Problem> {
    let detail = "this sidecar does not use the embedded store; its store is an etcd or in memory";
    require_store(store)?.status().map(json::status).ok_or_else(|| Problem::not_found(detail))
}

/// Lists the servers of the store, and the nodes that may become one.
pub(super) async fn members(store: Option<Store>) -> Result<StoreMemberList, Problem> {
    let store = require_store(store)?;
    let members = tokio::time::timeout(STORE_TIMEOUT, embedded(&store)?.members());
    let members = members.await.map_err(|_| StoreError::NoQuorum)??;
    Ok(StoreMemberList { items: members.into_iter().map(json::member).collect() })
}

/// Executes a command, and describes the result for the audit log.
pub(super) async fn execute(
    store: Option<Store>,
    verb: Verb,
    body: &Bytes,
) -> Result<AdminResponse, Problem> {
    let NodeBody { dry_run, .. } = parse_body(body)?;
    let command = parse_command(verb, body)?;
    let description = match &command {
        OperatorCommand::Add(node) => format!("add {node}"),
        OperatorCommand::Remove(node) => format!("remove {node}"),
        OperatorCommand::Transfer(to) => {
            format!("transfer to {}", to.as_deref().unwrap_or("the most up-to-date voter"))
        }
    };
    let (action, key) = match &command {
        OperatorCommand::Add(node) => (Action::Added, format!("voters/{node}")),
        OperatorCommand::Remove(node) => (Action::Removed, format!("voters/{node}")),
        OperatorCommand::Transfer(_) => (Action::Changed, "leader".to_owned()),
    };
    let store = require_store(store)?;
    let servers = embedded(&store)?;
    let outcome =
        if dry_run { servers.preview_command(command).await? } else { servers.run_command(command).await? };
    match &outcome {
        Ok(done) if !dry_run && !done.steps.is_empty() => {
            store.record(action, &key, &done.steps.join("; ")).await;
        }
        Err(error @ MembershipError::Failed(_)) if !dry_run => {
            store.record(action, &key, &format!("not finished: {error}")).await;
        }
        _ => {}
    }
    let done = outcome.map_err(|error| to_problem(&error)).map(|done| {
        let detail = if dry_run { "dry run".to_owned() } else { done.steps.join("; ") };
        (response::document(&StoreOrder { steps: done.steps }), detail)
    });
    Ok(response::with_outcome(&description, done))
}

pub(super) fn embedded(store: &Store) -> Result<&EmbeddedStore, Problem> {
    let detail = "this sidecar does not use the embedded store";
    store.embedded().ok_or_else(|| Problem::not_found(detail))
}

fn parse_body(body: &[u8]) -> Result<NodeBody, Problem> {
    parse(if body.is_empty() { b"{}" } else { body }, EXPECTED_BODY)
}

fn parse_command(verb: Verb, body: &[u8]) -> Result<OperatorCommand, Problem> {
    let NodeBody { node, .. } = parse_body(body)?;
    match (verb, node.filter(|node| !node.is_empty())) {
        (Verb::Add, Some(node)) => Ok(OperatorCommand::Add(node)),
        (Verb::Remove, Some(node)) => Ok(OperatorCommand::Remove(node)),
        (Verb::Transfer, node) => Ok(OperatorCommand::Transfer(node)),
        (Verb::Add | Verb::Remove, None) => Err(Problem::bad_request(format!("expected {EXPECTED_BODY}"))),
    }
}

fn to_problem(error: &MembershipError) -> Problem {
    let status = match error {
        // Earlier steps were executed, and the failed one may be in the log.
        MembershipError::Failed(_) => StatusCode::GATEWAY_TIMEOUT,
        error if error.is_unknown() => StatusCode::NOT_FOUND,
        _ => StatusCode::CONFLICT,
    };
    Problem::new(status, error.to_string())
}

const EXPECTED_BODY: &str = "a body like {\"node\": \"its name or id\"}";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raft_command_requires_a_node_except_for_transfer() {
        let node = br#"{"node": "a"}"#;
        assert_eq!(parse_command(Verb::Add, node), Ok(OperatorCommand::Add("a".into())));
        assert_eq!(parse_command(Verb::Remove, node), Ok(OperatorCommand::Remove("a".into())));
        assert_eq!(parse_command(Verb::Transfer, b""), Ok(OperatorCommand::Transfer(None)));
        for wrong in [&b""[..], b"{}", b"{\"node\": 5}", b"{\"node\": \"a\", \"x\": 1}", b"[]"] {
            assert!(parse_command(Verb::Add, wrong).is_err());
        }
    }
}
