//! Selects the servers for a request, and switches to another one if a server does not respond. The requests themselves
//! are in embedded.rs.

use std::{
    cmp::Reverse,
    collections::VecDeque,
    sync::{PoisonError, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::sleep;

use super::{
    EmbeddedStore,
    liveness::{PROBE_DELAY, PROBE_TIMEOUT},
};
use crate::{
    Key, Level, POSITION, Peer, PeerState, Role,
    protocol::{self, COMMAND, QUERY, Query, QueryResult, StoreReply},
    raft::Node,
};
use outrigger_rpc::{RpcError, RpcFailure, RpcTarget};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// A server that did not respond is asked after all others for this long.
const AVOID_TIME: Duration = Duration::from_secs(10);
/// How long to wait for the response of a previous leader, which may have responded just before it was replaced.
const GRACE_PERIOD: Duration = Duration::from_millis(100);

/// Servers that can handle a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destination {
    /// Only the leader.
    Leader,
    /// Any server.
    Any,
}

/// How long a request waits for servers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TimeLimit {
    /// This long for each server that is asked.
    PerServer(Duration),
    /// Until this time for all servers together.
    Until(Mono),
}

impl TimeLimit {
    /// Returns the time for the next server.
    fn remaining(self) -> Duration {
        match self {
            Self::PerServer(limit) => limit,
            Self::Until(deadline) => deadline.since(clock::now()),
        }
    }
}

impl EmbeddedStore {
    /// Returns the replica of this node if it can know the leader. A replica of an earlier epoch knows only the
    /// previous one, and one that still waits for its log hears of no election.
    pub(super) fn current_replica(&self) -> Option<&Node> {
        self.replica()
            .filter(|node| node.role() != Role::Searching && self.inner.fence.superseded().is_none())
    }

    /// Returns the servers to ask, the best one first.
    pub(super) fn servers(&self, destination: Destination) -> Vec<RpcTarget> {
        let known = || self.current_replica().and_then(Node::leader);
        let first = match destination {
            Destination::Leader => Some(known().unwrap_or_else(|| self.inner.hints.leader.load(Relaxed))),
            Destination::Any => None,
        };
        self.ranked_servers(first.filter(|leader| *leader != 0).or_else(|| self.substitute()))
    }

    /// Returns the servers in the usual order of this node, except for `first`.
    pub(super) fn ranked_servers(&self, first: Option<u64>) -> Vec<RpcTarget> {
        let (now, peers) = (clock::now(), self.inner.peers.borrow());
        let unresponsive = self.inner.hints.unresponsive.lock().unwrap_or_else(PoisonError::into_inner);
        let is_unresponsive =
            |id: u64| unresponsive.get(&id).is_some_and(|since| now.since(*since) < AVOID_TIME);
        let fence = &self.inner.fence;
        rank_servers(&peers, self.inner.own_id, first, is_unresponsive, |store| fence.is_latest(store))
    }

    pub(super) async fn call(
        &self,
        to: &RpcTarget,
        method: &'static str,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        let caller = &self.inner.caller;
        caller.call_with_token(self.token.as_ref(), to, self.lane, method, body, limit).await
    }

    /// Marks a server that did not respond: others are asked first for a while.
    fn avoid(&self, server: u64) {
        let now = clock::now();
        let mut unresponsive = self.inner.hints.unresponsive.lock().unwrap_or_else(PoisonError::into_inner);
        unresponsive.retain(|_, since| now.since(*since) < AVOID_TIME);
        unresponsive.insert(server, now);
        self.forget_leader(server);
        self.inner
            .hints
            .substitute
            .send_if_modified(|known| known.take_if(|known| *known == server).is_some());
    }

    /// Forgets the leader, if it is this one.
    fn forget_leader(&self, leader: u64) {
        let _ = self.inner.hints.leader.compare_exchange(leader, 0, Relaxed, Relaxed);
    }

    /// Asks the servers in order until one responds. A request for the leader may go to any server if the leader is
    /// unknown: each server may know it. Returns [`StoreReply::TimedOut`] if the leader may have executed the request but
    /// has not responded. A request that may be repeated is aborted as soon as there is another leader.
    pub(crate) async fn send_request<Q: Serialize, A: DeserializeOwned>(
        &self,
        destination: Destination,
        method: &'static str,
        request: Q,
        limit: TimeLimit,
    ) -> StoreReply<A> {
        let body = self.inner.fence.encode_as_client(&request);
        // A write has an operation id. A command of an operator has none.
        let is_idempotent = matches!(method, COMMAND | QUERY);
        let mut last_reply = StoreReply::NoQuorum;
        let mut tried = Vec::new();
        let mut targets = VecDeque::from(self.servers(destination));
        while let Some(target) = targets.pop_front() {
            tried.push(target.node);
            let response = tokio::select! {
                response = self.call(&target, method, body.clone(), limit.remaining()) => response,
                leader = self.wait_for_other_leader(&tried), if is_idempotent && destination == Destination::Leader => {
                    self.avoid(target.node);
                    self.record_leader(Some(leader));
                    return StoreReply::TimedOut;
                }
                () = self.wait_until_unresponsive(&target), if is_idempotent && destination == Destination::Any => {
                    self.avoid(target.node);
                    continue;
                }
            };
            // The server may have had almost no time, so this failure does not count against it.
            if let Err(error) = &response
                && limit.remaining().is_zero()
            {
                return if error.failure.is_unprocessed() { last_reply } else { StoreReply::TimedOut };
            }
            self.record_trust_error(response.as_ref().err());
            match response {
                Ok(response) => match protocol::read(&response) {
                    Some(StoreReply::Elsewhere(None)) => last_reply = StoreReply::Elsewhere(None),
                    // A replica that was removed while it was down never learns of a new leader, and would ask the old one forever.
                    Some(StoreReply::Elsewhere(Some(leader))) if self.current_replica().is_some() => {
                        last_reply = StoreReply::Elsewhere(Some(leader));
                        targets.retain(|target| target.node == leader);
                    }
                    Some(StoreReply::TimedOut) => {
                        self.forget_leader(target.node);
                        return StoreReply::TimedOut;
                    }
                    Some(response) => return response,
                    None => {
                        last_reply = StoreReply::Failed("unexpected response from another node".to_owned());
                    }
                },
                Err(error) => {
                    if !matches!(error.failure, RpcFailure::Refused { .. }) {
                        self.avoid(target.node);
                    }
                    if !error.failure.is_unprocessed() {
                        // The request may have been executed.
                        return StoreReply::TimedOut;
                    }
                }
            }
        }
        last_reply
    }

    /// Waits until a server that is not in `tried` is the leader, and then a little longer for the pending response. A
    /// replica is notified; other nodes poll the servers.
    async fn wait_for_other_leader(&self, tried: &[u64]) -> u64 {
        let leader = match self.current_replica() {
            Some(node) => node.wait_for_new_leader(tried).await,
            None => loop {
                sleep(PROBE_DELAY).await;
                if let Some(leader) = self.find_leader(tried).await {
                    break leader;
                }
            },
        };
        sleep(GRACE_PERIOD).await;
        leader
    }

    /// Asks the servers that are not in `tried` for the leader. Returns it if it is not in `tried` either.
    async fn find_leader(&self, tried: &[u64]) -> Option<u64> {
        // The key does not matter: only a leader responds to a lease read, and all others return the leader.
        let query = (Query::Get(Key::new("-").ok()?), Level::Lease);
        let body = self.inner.fence.encode_as_client(&query);
        for target in self.servers(Destination::Any).iter().filter(|target| !tried.contains(&target.node)) {
            let Ok(response) = self.call(target, QUERY, body.clone(), PROBE_TIMEOUT).await else { continue };
            let leader = match protocol::read::<StoreReply<QueryResult>>(&response) {
                Some(StoreReply::Done(_)) => Some(target.node),
                Some(StoreReply::Elsewhere(leader)) => leader,
                _ => None,
            };
            if let Some(leader) = leader.filter(|leader| !tried.contains(leader)) {
                return Some(leader);
            }
        }
        None
    }

    /// Waits until a server does not respond to a short request while a long one is pending. The only server is not given up,
    /// since it would just get all requests again.
    async fn wait_until_unresponsive(&self, server: &RpcTarget) {
        let times_out = |limit| async move {
            let response = self.call(server, POSITION, Bytes::new(), limit).await;
            response.is_err_and(|error| matches!(error.failure, RpcFailure::TimedOut(_)))
        };
        loop {
            self.inner.hints.liveness.until_lost(server.node, times_out).await;
            if !matches!(&*self.servers(Destination::Any), [only] if only == server) {
                return;
            }
        }
    }
}

/// Returns all servers that may handle a request of `own_id`. Servers of the store for which `is_latest` holds come first;
/// among these `first`, then those that are neither `avoided` nor suspect nor draining. Otherwise each node has its own
/// order (rendezvous hashing), so that many nodes spread over all servers, and keep their server when another one joins
/// or leaves.
fn rank_servers(
    peers: &[Peer],
    own_id: u64,
    first: Option<u64>,
    avoided: impl Fn(u64) -> bool,
    is_latest: impl Fn(u64) -> bool,
) -> Vec<RpcTarget> {
    let is_candidate = |peer: &&Peer| peer.is_server && peer.id != own_id && peer.state != PeerState::Gone;
    let mut servers: Vec<&Peer> = peers.iter().filter(is_candidate).collect();
    servers.sort_by_cached_key(|peer| {
        let is_other_store = peer.store.is_none_or(|store| !is_latest(store));
        let penalties = (avoided(peer.id), peer.state == PeerState::Suspect);
        (
            is_other_store,
            Some(peer.id) != first,
            penalties,
            peer.is_draining,
            Reverse(weight(own_id, peer.id)),
        )
    });
    servers.iter().map(|peer| RpcTarget { node: peer.id, address: peer.address }).collect()
}

fn weight(own_id: u64, server: u64) -> u64 {
    let pair = [own_id.to_le_bytes(), server.to_le_bytes()].concat();
    xxhash_rust::xxh64::xxh64(&pair, 0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use outrigger_types::Mono;

    fn server(id: u64) -> Peer {
        Peer {
            id,
            name: "node".into(),
            address: ([127, 0, 0, 1], 7947).into(),
            is_server: true,
            is_seed: false,
            store: Some(1),
            state: PeerState::Alive,
            since: Mono::ZERO,
            zone: "".into(),
            is_draining: false,
        }
    }

    fn order(peers: &[Peer], own_id: u64, first: Option<u64>, avoided: u64) -> Vec<u64> {
        rank_servers(peers, own_id, first, |id| id == avoided, |store| store == 1)
            .iter()
            .map(|target| target.node)
            .collect()
    }

    #[test]
    fn many_nodes_spread_over_the_servers_and_stay_there_if_another_one_goes() {
        let peers = [1, 2, 3].map(server);
        let mut chosen: BTreeMap<u64, u32> = BTreeMap::new();
        for own_id in 1000..1300 {
            let all = order(&peers, own_id, None, 0);
            *chosen.entry(all[0]).or_default() += 1;
            let without = order(&peers[..2], own_id, None, 0);
            assert_eq!(without, all.iter().copied().filter(|id| *id != 3).collect::<Vec<_>>());
        }
        assert!(chosen.len() == 3 && chosen.values().all(|count| *count > 50), "{chosen:?}");
    }

    #[test]
    fn the_preferred_server_comes_first_and_doubtful_servers_last() {
        let mut peers = [1, 2, 3, 4, 5].map(server);
        peers[1].state = PeerState::Suspect;
        peers[2].store = None;
        peers[3].state = PeerState::Gone;
        assert_eq!(order(&peers, 7, Some(2), 1), [2, 5, 1, 3]);
        assert_eq!(order(&peers, 7, None, 1), [5, 2, 1, 3]);
        // The result contains neither the node itself nor a node without a replica.
        peers[4].is_server = false;
        assert_eq!(order(&peers, 1, None, 0), [2, 3]);
    }
}
