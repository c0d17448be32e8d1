//! Dispatches calls of other nodes to the parts of the store, and checks their permissions.

use std::pin::Pin;

use bytes::Bytes;
use http::StatusCode;

use super::Inbox;
use crate::{
    EmbeddedStore, Kv, Outcome, POSITION, ReplicaPosition, WITH_LAST_TERM,
    bootstrap_runner::BOOTSTRAP_METHOD,
    commit_freshness,
    fence::{self, SenderPolicy},
    operator_commands,
    protocol::{self, COMMAND, FRESHNESS_METHOD, OPERATOR_REQUEST, QUERY, READMIT, StoreReply},
    quorum,
    raft::Node,
    readmission,
    writers::Writers,
};
use outrigger_rpc::{Call, CallHandler, Refusal};
use outrigger_store_core::{
    bootstrap::{BallotRejection, Message},
    quorum::rules::{Level, QuorumRequest},
};
use outrigger_types::SpiffeId;

/// Prefix of the methods between replicas.
const RAFT_PREFIX: &str = "raft/";

/// Handles calls of other nodes.
pub(super) struct RpcHandler {
    pub(super) messages: Inbox,
    pub(super) writers: Writers,
    pub(super) store: EmbeddedStore,
}

/// Result of a call.
type ResponseFuture = Pin<Box<dyn Future<Output = Result<Bytes, Refusal>> + Send>>;

impl CallHandler for RpcHandler {
    fn handle(&self, call: Call) -> ResponseFuture {
        self.dispatch(call).unwrap_or_else(|refusal| Box::pin(std::future::ready(Err(refusal))))
    }
}

impl RpcHandler {
    /// Checks a call, and returns its handling.
    fn dispatch(&self, call: Call) -> Result<ResponseFuture, Refusal> {
        let service = call.caller.as_ref().and_then(SpiffeId::service);
        // First, because later checks trust the id of a replica.
        if service.is_some_and(|service| self.store.is_impostor_on(call.from, service, call.machine)) {
            return Err(Refusal::new(StatusCode::FORBIDDEN, "this node ID belongs to a server of the store"));
        }
        let may_be_server =
            || service.is_none_or(|service| self.store.server_services().admits(service, call.machine));
        if call.method.as_str() == BOOTSTRAP_METHOD {
            let parse_error =
                || Refusal::new(StatusCode::BAD_REQUEST, "this version cannot parse the message");
            let message = protocol::read(&call.body).ok_or_else(parse_error)?;
            if !is_vote_of_seed(&message) && !may_be_server() {
                return Err(no_server());
            }
            // If the queue is full or the disk is unavailable, the message is dropped; the sender repeats it.
            let _ = Option::as_ref(&self.messages.peek()).map(|queue| queue.try_send((call.from, message)));
            return Ok(ready_response(Bytes::new()));
        }
        let parts = &self.store.inner;
        let no_replica = || Refusal::new(StatusCode::NOT_FOUND, "this node has no replica of the store");
        let node = parts.node.clone().ok_or_else(no_replica)?;
        self.admit_pod(&call, &node)?;
        if (call.method.as_str().starts_with(RAFT_PREFIX) && !parts.permissions.permits_caller(&call, &node))
            || (matches!(call.method.as_str(), READMIT | quorum::PACKET) && !may_be_server())
        {
            return Err(no_server());
        }
        if matches!(call.method.as_str(), quorum::PACKET | quorum::FORWARD) {
            let body = parts.fence.admit_any_epoch(call.body.clone())?;
            return self.dispatch_quorum(&Call { body, ..call }, &node);
        }
        if call.method.as_str() == POSITION {
            let status = node.status();
            return Ok(ready_response(protocol::write(&ReplicaPosition {
                store: parts.fence.replica().map(|store| store.0),
                term: status.term,
                last_log: status.last_log,
                revision: node.state().read(Kv::revision),
                last_term: node.last_term().filter(|_| call.body == WITH_LAST_TERM),
            })));
        }
        // Check the call as received, because that is what was signed.
        let signed = self.store.signed_call(&call, &node);
        let policy = fence::sender_policy(call.method.as_str());
        let call = match policy {
            Some(policy) => Call { body: parts.fence.admit(call.body.clone(), policy)?, ..call },
            None => call,
        };
        let is_member_change = operator_commands::is_change(&call);
        let is_write = is_member_change || call.method.as_str() == COMMAND;
        let refusal = is_write.then(|| self.writers.denial_reason(&call, &node)).flatten();
        let change_refusal = || {
            is_member_change.then(|| parts.owners.refuse_membership_change(signed.is_operator())).flatten()
        };
        if let Some(reason) = refusal.or_else(change_refusal) {
            // This result has the same encoding for all methods.
            return Ok(ready_response(protocol::write(&StoreReply::<Outcome>::Denied(reason))));
        }
        let store = self.store.clone();
        Ok(Box::pin(async move {
            if !node.is_running() && policy == Some(SenderPolicy::AllowUnknown) {
                // This result has the same encoding for all methods. Another server may handle the request.
                return Ok(protocol::write(&StoreReply::<Outcome>::Elsewhere(None)));
            }
            match call.method.as_str() {
                FRESHNESS_METHOD => commit_freshness::handle(&store, &node, &call),
                READMIT => readmission::handle(&store, &call).await,
                OPERATOR_REQUEST => Ok(protocol::write(
                    &store.handle_operator_request(&protocol::parse_request(&call)?).await,
                )),
                COMMAND => store.handle_command(&node, &call, &signed).await,
                QUERY => store.handle_read(&node, &call, &signed).await,
                _ => {
                    let unknown = || Err(Refusal::new(StatusCode::NOT_FOUND, protocol::UNKNOWN_CALL));
                    node.handle_rpc(&call).await.unwrap_or_else(unknown)
                }
            }
        }))
    }

    /// Refuses the methods that are not for pods. The others check each request.
    fn admit_pod(&self, call: &Call, node: &Node) -> Result<(), Refusal> {
        let method = call.method.as_str();
        // Its orders require the operator token, which a mesh with pods always has; the members are no secret.
        if matches!(method, COMMAND | QUERY | POSITION | FRESHNESS_METHOD | OPERATOR_REQUEST) {
            return Ok(());
        }
        let Some(pod) = self.store.pod(call, node) else { return Ok(()) };
        if method == quorum::FORWARD && pod.is_writer {
            return Ok(());
        }
        let what = if method == quorum::FORWARD { "use keyspaces" } else { "act as a server" };
        Err(Refusal::new(StatusCode::FORBIDDEN, pod.denial(what)))
    }

    /// Handles a call to the leaderless tier. The permissions are the same as for writes to the log.
    fn dispatch_quorum(&self, call: &Call, node: &Node) -> Result<ResponseFuture, Refusal> {
        let permitted = || match self.writers.denial_reason(call, node) {
            Some(reason) => Err(Refusal::new(StatusCode::FORBIDDEN, reason)),
            None => Ok(()),
        };
        let tier = self.store.quorum();
        if call.method.as_str() == quorum::PACKET {
            // Packets between servers change records too.
            permitted()?;
            return quorum::receive(tier.jobs().as_ref(), call).map(ready_response);
        }
        let (request, level): (QuorumRequest, Level) = protocol::parse_request(call)?;
        let name = match &request {
            QuorumRequest::Get(key) | QuorumRequest::Put(key, ..) => key.as_str(),
            QuorumRequest::List { prefix, .. } => prefix.as_str(),
        };
        if let Some(why) = self.store.confined(call, node).and_then(|client| client.refuse_keys(name)) {
            return Err(Refusal::new(StatusCode::FORBIDDEN, why));
        }
        if matches!(request, QuorumRequest::Put(..)) {
            permitted()?;
        }
        let tier = tier.clone();
        Ok(Box::pin(async move { quorum::handle_forwarded(&tier, request, level).await }))
    }
}

/// Returns whether `message` only answers a proposal, as any member with a store does if it is a seed. The other
/// messages propose a store or name one.
fn is_vote_of_seed(message: &Message) -> bool {
    match message {
        Message::Promised { .. } | Message::Confirmed { .. } => true,
        Message::Refused { why, .. } => !matches!(why, BallotRejection::Founded(_)),
        Message::Propose { .. } | Message::Confirm { .. } | Message::Abandon { .. } | Message::Decided(_) => {
            false
        }
    }
}

fn no_server() -> Refusal {
    Refusal::new(
        StatusCode::FORBIDDEN,
        "this sidecar may not keep a replica of the store (`outrigger invite --server`, or store.servers)",
    )
}

fn ready_response(body: Bytes) -> ResponseFuture {
    Box::pin(std::future::ready(Ok(body)))
}
