//! Dispatches calls of other nodes to the parts of the store, and checks their permissions.

use std::pin::Pin;

use bytes::Bytes;
use http::StatusCode;

use super::Inbox;
use crate::{
    peer::rpc::{Answering, Call, Refusal},
    store::{
        EmbeddedStore, Kv, Outcome, POSITION, ReplicaPosition, WITH_LAST_TERM,
        bootstrap_runner::FOUNDING,
        commit_freshness::{self, PULSE},
        fence::{self, SenderPolicy},
        operator_commands,
        protocol::{self, COMMAND, ORDER, QUERY, StoreReply},
        quorum::{
            self,
            core::rules::{Level, Want},
        },
        raft::Node,
        readmission::{self, RENEW},
        writers::{ServerPermissions, Writers},
    },
};

/// Prefix of the methods between replicas.
const RAFT: &str = "raft/";

/// Handles calls of other nodes.
pub(super) struct RpcHandler {
    pub(super) messages: Inbox,
    pub(super) writers: Writers,
    pub(super) keepers: ServerPermissions,
    pub(super) store: EmbeddedStore,
}

/// Result of a call.
type Answered = Pin<Box<dyn Future<Output = Result<Bytes, Refusal>> + Send>>;

impl Answering for RpcHandler {
    fn answer(&self, call: Call) -> Answered {
        self.begin(call).unwrap_or_else(|refusal| Box::pin(std::future::ready(Err(refusal))))
    }
}

impl RpcHandler {
    /// Checks a call, and returns its handling.
    fn begin(&self, call: Call) -> Result<Answered, Refusal> {
        if call.method.as_str() == FOUNDING {
            let unread = || Refusal::new(StatusCode::BAD_REQUEST, "this version cannot parse the message");
            let message = protocol::read(&call.body).ok_or_else(unread)?;
            // If the queue is full or the disk is unavailable, the message is dropped; the sender repeats it.
            let _ = Option::as_ref(&self.messages.peek()).map(|queue| queue.try_send((call.from, message)));
            return Ok(at_once(Bytes::new()));
        }
        if let Some(others) = self.store.others(&call) {
            return Ok(others(call));
        }
        let parts = &self.store.parts;
        let none = || Refusal::new(StatusCode::NOT_FOUND, "this node has no replica of the store");
        let node = parts.node.clone().ok_or_else(none)?;
        if call.method.as_str().starts_with(RAFT) && !self.keepers.include(call.from, &node) {
            let why = "this service may not keep a replica of the store (store.servers)";
            return Err(Refusal::new(StatusCode::FORBIDDEN, why));
        }
        if matches!(call.method.as_str(), quorum::PACKET | quorum::ASK) {
            let body = parts.fence.admit_any_epoch(call.body.clone())?;
            return self.leaderless(&Call { body, ..call }, &node);
        }
        if call.method.as_str() == POSITION {
            let status = node.status();
            return Ok(at_once(protocol::write(&ReplicaPosition {
                store: parts.fence.replica().map(|store| store.0),
                term: status.term,
                last_log: status.last_log,
                revision: node.state().read(Kv::revision),
                last_term: node.last_term().filter(|_| call.body == WITH_LAST_TERM),
            })));
        }
        // Check the call as received, because that is what was signed.
        let is_operator = parts.owners.is_signed_by_operator(&call);
        let door = fence::sender_policy(call.method.as_str());
        let call = match door {
            Some(strangers) => Call { body: parts.fence.admit(call.body.clone(), strangers)?, ..call },
            None => call,
        };
        let is_order = operator_commands::is_change(&call);
        let is_write = is_order || call.method.as_str() == COMMAND;
        let refusal = is_write.then(|| self.writers.refuse(&call, &node)).flatten();
        let steers = || is_order.then(|| parts.owners.refuse_membership_change(is_operator)).flatten();
        if let Some(why) = refusal.or_else(steers) {
            // This result has the same encoding for all methods.
            return Ok(at_once(protocol::write(&StoreReply::<Outcome>::Denied(why))));
        }
        let store = self.store.clone();
        Ok(Box::pin(async move {
            if !node.runs() && door == Some(SenderPolicy::Welcome) {
                // This result has the same encoding for all methods. Another server may handle the request.
                return Ok(protocol::write(&StoreReply::<Outcome>::Elsewhere(None)));
            }
            match call.method.as_str() {
                PULSE => commit_freshness::answer(&node, &call),
                RENEW => readmission::answer(&store, &call).await,
                ORDER => Ok(protocol::write(&store.answer_order(&protocol::asked(&call)?).await)),
                COMMAND => store.answer_command(&node, &call, is_operator).await,
                QUERY => store.answer_read(&node, &call).await,
                _ => {
                    let unknown = || Err(Refusal::new(StatusCode::NOT_FOUND, "unknown method"));
                    node.answer(&call).await.unwrap_or_else(unknown)
                }
            }
        }))
    }

    /// Handles a call to the leaderless tier. The permissions are the same as for writes to the log.
    fn leaderless(&self, call: &Call, node: &Node) -> Result<Answered, Refusal> {
        let permitted = || match self.writers.refuse(call, node) {
            Some(why) => Err(Refusal::new(StatusCode::FORBIDDEN, why)),
            None => Ok(()),
        };
        let tier = self.store.quorum();
        if call.method.as_str() == quorum::PACKET {
            // Packets between servers change records too.
            permitted()?;
            return quorum::receive(tier.jobs().as_ref(), call).map(at_once);
        }
        let (want, level): (Want, Level) = protocol::asked(call)?;
        if matches!(want, Want::Put(..)) {
            permitted()?;
        }
        let tier = tier.clone();
        Ok(Box::pin(async move { quorum::answer(&tier, want, level).await }))
    }
}

fn at_once(answer: Bytes) -> Answered {
    Box::pin(std::future::ready(Ok(answer)))
}
