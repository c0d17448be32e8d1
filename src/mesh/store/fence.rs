//! Separates the epochs of a store. Messages of replicas and clients begin with the id of the intended store, including
//! its epoch; messages for another one are rejected. So a voter that returns with the log of an earlier epoch takes
//! part in no vote, and its state is never read (docs/internals/adr/0028). The leaderless tier has no votes and accepts all
//! epochs of one store: see [`Fence::admit_any_epoch`].

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::{Buf as _, Bytes};
use http::StatusCode;
use serde::Serialize;

use super::{
    StoreId, format_id,
    protocol::{COMMAND, FRESHNESS_METHOD, OPERATOR_REQUEST, QUERY, READMIT},
};
use outrigger_rpc::Refusal;

/// Store ids known to this node. Clones share them.
#[derive(Clone, Debug)]
pub(super) struct Fence(Arc<StoreIds>);

/// Store ids; 0 means unknown.
#[derive(Debug, Default)]
struct StoreIds {
    /// Store of this node's replica.
    replica: AtomicU64,
    /// Store that this node sends requests to: the same, or a later epoch.
    latest: AtomicU64,
}

/// Which senders are accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SenderPolicy {
    /// Also senders that do not know the store yet: they only send requests.
    AllowUnknown,
    /// Only senders of this epoch: they vote and replicate the log.
    SameEpoch,
}

/// Returns which senders may call `method`; `None` if it does not belong to the strong tier.
pub(super) fn sender_policy(method: &str) -> Option<SenderPolicy> {
    match method {
        COMMAND | QUERY | FRESHNESS_METHOD | OPERATOR_REQUEST | READMIT => Some(SenderPolicy::AllowUnknown),
        method if method.starts_with("raft/") => Some(SenderPolicy::SameEpoch),
        _ => None,
    }
}

impl Fence {
    /// Creates a fence. `replica` is the store of this node's replica, `latest` the store that this node belongs to.
    pub(super) fn new(replica: Option<StoreId>, latest: Option<StoreId>) -> Self {
        let fence = Self(Arc::default());
        fence.set(replica, latest);
        fence
    }

    /// Sets both values, once they are read from disk.
    pub(super) fn set(&self, replica: Option<StoreId>, latest: Option<StoreId>) {
        let number = |store: Option<StoreId>| store.map_or(0, |store| store.0);
        self.0.latest.store(number(latest.or(replica)), Relaxed);
        self.0.replica.store(number(replica), Relaxed);
    }

    /// Sets the store of the replica.
    pub(super) fn adopt(&self, store: StoreId) {
        self.set(Some(store), None);
    }

    /// Sets a later epoch of the store, in which the replica of this node takes no part.
    pub(super) fn supersede(&self, latest: StoreId) {
        self.0.latest.store(latest.0, Relaxed);
    }

    /// Returns the store of the replica and the latest epoch, if the replica is of an earlier one.
    pub(super) fn superseded(&self) -> Option<(StoreId, StoreId)> {
        let (replica, latest) = (self.0.replica.load(Relaxed), self.0.latest.load(Relaxed));
        (replica != 0 && replica != latest).then_some((StoreId(replica), StoreId(latest)))
    }

    /// Returns the store of this node's replica.
    pub(super) fn replica(&self) -> Option<StoreId> {
        let replica = self.0.replica.load(Relaxed);
        (replica != 0).then_some(StoreId(replica))
    }

    /// Returns the store that this node sends requests to.
    pub(super) fn latest(&self) -> Option<StoreId> {
        let latest = self.0.latest.load(Relaxed);
        (latest != 0).then_some(StoreId(latest))
    }

    /// Returns whether this is the store, including its epoch, that this node sends requests to.
    pub(super) fn is_latest(&self, store: u64) -> bool {
        self.0.latest.load(Relaxed) == store
    }

    /// Returns whether this is the store of this node's replica.
    pub(super) fn is_replica_store(&self, store: u64) -> bool {
        self.0.replica.load(Relaxed) == store
    }

    /// Serializes a message of the replica.
    pub(super) fn encode_as_replica(&self, message: &impl Serialize) -> Bytes {
        encode_with_id(self.0.replica.load(Relaxed), message)
    }

    /// Serializes a message of a client.
    pub(super) fn encode_as_client(&self, message: &impl Serialize) -> Bytes {
        encode_with_id(self.0.latest.load(Relaxed), message)
    }

    /// Removes the store id from a message to the leaderless tier, if it is for this store in any epoch. Writes
    /// acknowledged there are on most of their replicas, and stay valid when the log continues from another disk
    /// (docs/internals/adr/0029). A node that has not found its store yet has no data of another one.
    pub(super) fn admit_any_epoch(&self, mut body: Bytes) -> Result<Bytes, Refusal> {
        let (own, target) = (StoreId(self.0.latest.load(Relaxed)), take_store_id(&mut body)?);
        if own.0 == 0 || target.0 == 0 || own.is_same_store(target) {
            Ok(body)
        } else {
            Err(wrong_store(own, target))
        }
    }

    /// Removes the store id from a message, if it is for this replica.
    pub(super) fn admit(&self, mut body: Bytes, policy: SenderPolicy) -> Result<Bytes, Refusal> {
        let (own, target) = (StoreId(self.0.replica.load(Relaxed)), take_store_id(&mut body)?);
        if let Some((_, latest)) = self.superseded() {
            let reason = format!("this replica is obsolete: the store is now in epoch {}", latest.epoch());
            return Err(Refusal::new(StatusCode::CONFLICT, reason));
        }
        if own.0 == 0 {
            let reason = "this node has not found its store yet";
            return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, reason));
        }
        if own == target || (target.0 == 0 && policy == SenderPolicy::AllowUnknown) {
            return Ok(body);
        }
        if !own.is_same_store(target) {
            return Err(wrong_store(own, target));
        }
        let (own, target) = (own.epoch(), target.epoch());
        let reason = format!("the message is for epoch {target} of the store, but this is epoch {own}");
        Err(Refusal::new(StatusCode::CONFLICT, reason))
    }
}

/// Removes the store id from the start of a message.
fn take_store_id(body: &mut Bytes) -> Result<StoreId, Refusal> {
    let missing_id = |_| Refusal::new(StatusCode::BAD_REQUEST, "the message has no store id");
    body.try_get_u64().map(StoreId).map_err(missing_id)
}

fn wrong_store(own: StoreId, target: StoreId) -> Refusal {
    let reason =
        format!("the message is for store {}, but this is store {}", format_id(target.0), format_id(own.0));
    Refusal::new(StatusCode::CONFLICT, reason)
}

/// Serializes a message. This does not fail for messages created by this process.
fn encode_with_id(store: u64, message: &impl Serialize) -> Bytes {
    let mut bytes = store.to_be_bytes().to_vec();
    postcard::to_extend(message, &mut bytes).map(|()| bytes).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: StoreId = StoreId(7 << 16);
    const SECOND: StoreId = StoreId(7 << 16 | 1);

    fn at(store: StoreId) -> Fence {
        Fence::new(Some(store), None)
    }

    fn status(fence: &Fence, body: Bytes, policy: SenderPolicy) -> Option<u16> {
        fence.admit(body, policy).err().map(|refusal| refusal.status.as_u16())
    }

    #[test]
    fn only_senders_of_the_same_epoch_are_admitted() {
        let admitted =
            at(SECOND).admit(at(SECOND).encode_as_replica(&7_u8), SenderPolicy::SameEpoch).unwrap();
        assert_eq!(admitted[..], [7]);
        for other in [at(FIRST), at(StoreId(9 << 16)), Fence::new(None, None)] {
            assert!(status(&at(SECOND), other.encode_as_replica(&7_u8), SenderPolicy::SameEpoch).is_some());
            assert!(status(&other, at(SECOND).encode_as_replica(&7_u8), SenderPolicy::SameEpoch).is_some());
        }
        assert_eq!(status(&at(SECOND), Bytes::from_static(b"short"), SenderPolicy::AllowUnknown), Some(400));
    }

    #[test]
    fn the_leaderless_tier_admits_all_epochs_of_its_store_and_no_other_store() {
        let left = at(FIRST);
        left.supersede(SECOND);
        let unfounded = Fence::new(None, None);
        for (one, other) in [(&at(FIRST), &at(SECOND)), (&left, &at(SECOND)), (&unfounded, &at(SECOND))] {
            assert_eq!(one.admit_any_epoch(other.encode_as_replica(&7_u8)).unwrap()[..], [7]);
            assert_eq!(other.admit_any_epoch(one.encode_as_replica(&7_u8)).unwrap()[..], [7]);
        }
        let refused = |body| at(SECOND).admit_any_epoch(body).unwrap_err().status.as_u16();
        assert_eq!(refused(at(StoreId(9 << 16)).encode_as_replica(&7_u8)), 409);
        assert_eq!(refused(Bytes::from_static(b"short")), 400);
    }

    #[test]
    fn a_node_without_a_store_is_admitted_only_as_a_client_and_serves_no_requests() {
        let client = Fence::new(None, None);
        assert_eq!(status(&at(FIRST), client.encode_as_client(&7_u8), SenderPolicy::AllowUnknown), None);
        assert_eq!(status(&at(FIRST), client.encode_as_client(&7_u8), SenderPolicy::SameEpoch), Some(409));
        // A node without a store does not serve such requests either.
        assert_eq!(status(&client, client.encode_as_client(&7_u8), SenderPolicy::AllowUnknown), Some(503));
    }

    #[test]
    fn a_superseded_replica_rejects_all_requests_but_can_act_as_a_client() {
        let left = at(FIRST);
        assert_eq!(left.superseded(), None);
        left.supersede(SECOND);
        assert_eq!(left.superseded(), Some((FIRST, SECOND)));
        for body in [at(FIRST).encode_as_replica(&7_u8), at(SECOND).encode_as_replica(&7_u8)] {
            assert_eq!(status(&left, body, SenderPolicy::AllowUnknown), Some(409));
        }
        assert_eq!(status(&at(SECOND), left.encode_as_client(&7_u8), SenderPolicy::AllowUnknown), None);
        assert_eq!(status(&at(SECOND), left.encode_as_replica(&7_u8), SenderPolicy::AllowUnknown), Some(409));
        left.adopt(SECOND);
        assert_eq!(left.superseded(), None);
    }
}
