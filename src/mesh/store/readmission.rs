//! Readmits a server that has lost its log. The server may have voted and acknowledged entries that it no longer knows.
//! So it must not take part under its id until the leader has removed this id from the members, with the votes of the
//! others alone (docs/internals/adr/0044). Then it joins like a new server.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    EmbeddedStore, Role,
    files::ReadmittedState,
    format_id,
    protocol::{self, READMIT, StoreReply},
    raft::{LeadershipCheck, Node, ReplicaStatus},
    voters::{self, RemovalReason},
};
use outrigger_rpc::{Call, Refusal};

/// Timeout for the response: the leader may have to change the voters.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// Twelve heartbeats. A server that responded within this time is active.
const MAX_ACK_AGE: Duration = Duration::from_millis(600);
/// Timeout for one step of the leader.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// The request of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ReadmissionRequest {
    /// The server has a log and asks whether it was removed as dead. Changes nothing.
    Whether,
    /// The server has no log and asks to be removed from the members if it is one.
    TakeOut,
}

/// Asks the leader to readmit this server. Cancel-safe: the request may be repeated.
///
/// # Errors
/// Why the leader does not readmit it, as text.
pub(super) async fn request_readmission(
    store: &EmbeddedStore,
    request: ReadmissionRequest,
) -> Result<ReadmittedState, String> {
    let members = store.members().await.map_err(|error| error.to_string())?;
    let leader = members.iter().find(|member| member.role == "leader");
    let leader = leader.and_then(|leader| u64::from_str_radix(&leader.id, 16).ok());
    let leader = leader.ok_or("no leader")?;
    let body = store.inner.fence.encode_as_client(&request);
    match store.call_node(leader, READMIT, body, REQUEST_TIMEOUT).await {
        Ok(response) => match protocol::read(&response) {
            Some(StoreReply::Done(state)) => Ok(ReadmittedState { servers: servers(store), ..state }),
            Some(StoreReply::Refused(reason) | StoreReply::Failed(reason) | StoreReply::Denied(reason)) => {
                Err(reason)
            }
            Some(_) | None => Err("the leader has changed".to_owned()),
        },
        Err(error) => Err(error.to_string()),
    }
}

/// Returns the servers of the mesh, including this one.
pub(super) fn servers(store: &EmbeddedStore) -> Vec<u64> {
    let peers = store.inner.peers.borrow();
    let others = peers.iter().filter(|peer| peer.is_server).map(|peer| peer.id);
    let mut servers: Vec<u64> = others.chain([store.inner.own_id]).collect();
    servers.sort_unstable();
    servers.dedup();
    servers
}

/// Handles a request if this node is the leader.
pub(super) async fn handle(store: &EmbeddedStore, call: &Call) -> Result<bytes::Bytes, Refusal> {
    let request = protocol::parse_request(call)?;
    let response = match store.as_leader() {
        Some(node) => {
            readmit(store, node, call.from, request).await.map_or_else(|reply| reply, StoreReply::Done)
        }
        None => StoreReply::Elsewhere(store.inner.node.as_ref().and_then(Node::leader)),
    };
    Ok(protocol::write(&response))
}

async fn readmit(
    store: &EmbeddedStore,
    node: &Node,
    id: u64,
    request: ReadmissionRequest,
) -> Result<ReadmittedState, StoreReply<ReadmittedState>> {
    // After this check, the state has all committed entries, including membership changes.
    node.read_barrier(LeadershipCheck::ReadIndex).await?;
    let (status, removal) = (node.status(), voters::removal_reason(node, id));
    let is_known = status.members().any(|(member, _)| *member == id);
    match (request, removal) {
        (_, Some(RemovalReason::ByOperator)) => {
            return Err(StoreReply::Refused(
                "this server was permanently removed by an operator (outrigger raft remove): empty `mesh.data_dir` as well to add it as a new one"
                    .to_owned(),
            ));
        }
        (ReadmissionRequest::Whether, None) => {
            return Err(StoreReply::Refused("the server is still a member".to_owned()));
        }
        (ReadmissionRequest::Whether, Some(RemovalReason::DeclaredDead)) => {}
        (ReadmissionRequest::TakeOut, _) => {
            if is_known {
                remove_member(node, &status, id).await.map_err(StoreReply::Failed)?;
            }
            if removal.is_some() {
                voters::remove_tombstone(store, id).await.map_err(StoreReply::Failed)?;
            }
        }
    }
    node.read_barrier(LeadershipCheck::ReadIndex).await?;
    let (status, store) = (node.status(), store.inner.fence.replica());
    let store = store.filter(|_| status.role == Role::Leader).ok_or(StoreReply::NoQuorum)?;
    let was_known = is_known || removal.is_some();
    Ok(ReadmittedState { store, term: status.term, leader: status.id, was_known, servers: Vec::new() })
}

/// Removes `id` from the members. Only the other voters decide this, because the server does not respond to Raft
/// messages.
async fn remove_member(node: &Node, status: &ReplicaStatus, id: u64) -> Result<(), String> {
    let since_ack = |id: u64| status.follower(id).0.since_ack;
    let is_active = |id: u64| since_ack(id).is_some_and(|ago| ago < MAX_ACK_AGE);
    if id == status.id || is_active(id) {
        return Err("a replica with this id is still active".to_owned());
    }
    let (voters, others) = (status.voters.len(), status.voter_ids().filter(|voter| *voter != id));
    let others: Vec<u64> = others.collect();
    if others.len() < voters {
        let responding = others.iter().filter(|voter| **voter == status.id || is_active(**voter)).count();
        // A majority of the previous voters must commit the change without this one.
        if 2 * responding <= voters {
            return Err(format!(
                "no quorum without this server: only {responding} of {voters} voters respond"
            ));
        }
        with_step_timeout(node.set_voters(others)).await?;
    } else if since_ack(id).is_none() {
        // It was just added and has never received any entry.
        return Ok(());
    }
    let name = voters::node_name(status, &[], id);
    tracing::warn!(node = %format_id(id), name, "server lost its log; removing it from the store until it rejoins");
    with_step_timeout(node.remove_learner(id)).await
}

async fn with_step_timeout(step: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let done = tokio::time::timeout(STEP_TIMEOUT, Box::pin(step)).await;
    done.unwrap_or_else(|_| Err("the membership change timed out".to_owned()))
}
