//! Selects the servers for a request, and switches to another one if a server does not respond. The requests themselves
//! are in embedded.rs.

use std::{
    cmp::Reverse,
    sync::{PoisonError, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::sleep;

use super::EmbeddedStore;
use crate::{
    peer::rpc::{Lane, RpcError, RpcFailure, RpcTarget},
    rt::clock,
    store::{
        Key, Level, POSITION, Peer, PeerState,
        protocol::{self, COMMAND, QUERY, Query, QueryResult, StoreReply},
        raft::Node,
    },
};

/// A server that did not respond is asked after all others for this long.
const AVOIDED: Duration = Duration::from_secs(10);
/// After this time without a response, and then in this interval, a node without a replica asks other servers for the
/// leader, or checks whether the server is reachable.
const PATIENCE: Duration = Duration::from_millis(250);
/// Interval of further checks of a reachable server.
const SELDOM: Duration = Duration::from_secs(2);
/// Timeout of such a check.
const SHORT: Duration = Duration::from_millis(750);
/// How long to wait for the response of a previous leader, which may have responded just before it was replaced.
const GRACE: Duration = Duration::from_millis(100);

/// Servers that can handle a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Whom {
    /// Only the leader.
    Leader,
    /// Any server.
    Any,
}

impl EmbeddedStore {
    /// Returns the replica of this node if it can know the leader. A replica of an earlier epoch knows only the
    /// previous one.
    fn informed(&self) -> Option<&Node> {
        self.replica().filter(|_| self.parts.fence.superseded().is_none())
    }

    /// Returns the servers to ask, the best one first.
    pub(super) fn servers(&self, whom: Whom) -> Vec<RpcTarget> {
        let known = || self.informed().and_then(Node::leader);
        let first = match whom {
            Whom::Leader => Some(known().unwrap_or_else(|| self.parts.learned.leader.load(Relaxed))),
            Whom::Any => None,
        };
        let (now, peers) = (clock::now(), self.parts.peers.borrow());
        let silent = self.parts.learned.silent.lock().unwrap_or_else(PoisonError::into_inner);
        let is_silent = |id: u64| silent.get(&id).is_some_and(|since| now.since(*since) < AVOIDED);
        let fence = &self.parts.fence;
        ranked(&peers, self.parts.own, first, is_silent, |store| fence.is_latest(store))
    }

    pub(super) async fn call(
        &self,
        to: &RpcTarget,
        method: &'static str,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        let caller = &self.parts.caller;
        caller.call_for(self.token.as_ref(), to, Lane::Log, method, body, limit).await
    }

    /// Marks a server that did not respond: others are asked first for a while.
    fn avoid(&self, server: u64) {
        let now = clock::now();
        let mut silent = self.parts.learned.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.retain(|_, since| now.since(*since) < AVOIDED);
        silent.insert(server, now);
        self.forget(server);
    }

    /// Forgets the leader, if it is this one.
    fn forget(&self, leader: u64) {
        let _ = self.parts.learned.leader.compare_exchange(leader, 0, Relaxed, Relaxed);
    }

    /// Asks the servers in order until one responds. A request for the leader may go to any server if the leader is
    /// unknown: each server may know it. Returns [`StoreReply::TimedOut`] if the leader may have executed the request but
    /// has not responded. A request that may be repeated is aborted as soon as there is another leader.
    pub(in crate::store) async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        whom: Whom,
        method: &'static str,
        what: Q,
        limit: Duration,
    ) -> StoreReply<A> {
        let body = self.parts.fence.encode_as_client(&what);
        // A write has an operation id. A command of an operator has none.
        let may_repeat = matches!(method, COMMAND | QUERY);
        let mut said = StoreReply::NoQuorum;
        let mut asked = Vec::new();
        for target in self.servers(whom) {
            asked.push(target.node);
            let answer = tokio::select! {
                answer = self.call(&target, method, body.clone(), limit) => answer,
                leader = self.led_by_another(&asked), if may_repeat && whom == Whom::Leader => {
                    self.avoid(target.node);
                    self.record_leader(Some(leader));
                    return StoreReply::TimedOut;
                }
                () = self.hangs(&target), if may_repeat && whom == Whom::Any => {
                    self.avoid(target.node);
                    continue;
                }
            };
            self.note_distrust(answer.as_ref().err());
            match answer {
                Ok(answer) => match protocol::read(&answer) {
                    Some(StoreReply::Elsewhere(None)) => said = StoreReply::Elsewhere(None),
                    Some(StoreReply::TimedOut) => {
                        self.forget(target.node);
                        return StoreReply::TimedOut;
                    }
                    Some(answer) => return answer,
                    None => said = StoreReply::Failed("unexpected response from another node".to_owned()),
                },
                Err(error) => {
                    if !matches!(error.failure, RpcFailure::Refused { .. }) {
                        self.avoid(target.node);
                    }
                    if !error.failure.is_undone() {
                        // The request may have been executed.
                        return StoreReply::TimedOut;
                    }
                }
            }
        }
        said
    }

    /// Waits until a server that is not in `asked` is the leader, and then a little longer for the pending response. A
    /// replica is notified; other nodes poll the servers.
    async fn led_by_another(&self, asked: &[u64]) -> u64 {
        let leader = match self.informed() {
            Some(node) => node.wait_for_new_leader(asked).await,
            None => loop {
                sleep(PATIENCE).await;
                if let Some(leader) = self.find_leader(asked).await {
                    break leader;
                }
            },
        };
        sleep(GRACE).await;
        leader
    }

    /// Asks the servers that are not in `asked` for the leader. Returns it if it is not in `asked` either.
    async fn find_leader(&self, asked: &[u64]) -> Option<u64> {
        // The key does not matter: only a leader responds to a lease read, and all others return the leader.
        let question = (Query::Get(Key::new("-").ok()?), Level::Lease);
        let body = self.parts.fence.encode_as_client(&question);
        for target in self.servers(Whom::Any).iter().filter(|target| !asked.contains(&target.node)) {
            let Ok(answer) = self.call(target, QUERY, body.clone(), SHORT).await else { continue };
            let leader = match protocol::read::<StoreReply<QueryResult>>(&answer) {
                Some(StoreReply::Done(_)) => Some(target.node),
                Some(StoreReply::Elsewhere(leader)) => leader,
                _ => None,
            };
            if let Some(leader) = leader.filter(|leader| !asked.contains(leader)) {
                return Some(leader);
            }
        }
        None
    }

    /// Waits until a server does not respond to a short request while a long one is pending.
    async fn hangs(&self, server: &RpcTarget) {
        loop {
            sleep(PATIENCE).await;
            let answer = self.call(server, POSITION, Bytes::new(), SHORT).await;
            if answer.is_err_and(|error| matches!(error.failure, RpcFailure::TimedOut(_))) {
                return;
            }
            // A watch may wait for a long time if nothing changes.
            sleep(SELDOM).await;
        }
    }
}

/// Returns all servers that may handle a request of `own`. Servers of the store for which `is_latest` holds come first;
/// among these `first`, then those that are neither `avoided` nor suspect nor draining. Otherwise each node has its own
/// order (rendezvous hashing), so that many nodes spread over all servers, and keep their server when another one joins
/// or leaves.
fn ranked(
    peers: &[Peer],
    own: u64,
    first: Option<u64>,
    avoided: impl Fn(u64) -> bool,
    is_latest: impl Fn(u64) -> bool,
) -> Vec<RpcTarget> {
    let is_there = |peer: &&Peer| peer.is_server && peer.id != own && peer.standing != PeerState::Gone;
    let mut servers: Vec<&Peer> = peers.iter().filter(is_there).collect();
    servers.sort_by_cached_key(|peer| {
        let is_elsewhere = peer.founded.is_none_or(|store| !is_latest(store));
        let doubts = (avoided(peer.id), peer.standing == PeerState::Suspect);
        (is_elsewhere, Some(peer.id) != first, doubts, peer.is_draining, Reverse(weight(own, peer.id)))
    });
    servers.iter().map(|peer| RpcTarget { node: peer.id, address: peer.address }).collect()
}

fn weight(own: u64, server: u64) -> u64 {
    let pair = [own.to_le_bytes(), server.to_le_bytes()].concat();
    xxhash_rust::xxh64::xxh64(&pair, 0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::types::Mono;

    fn server(id: u64) -> Peer {
        Peer {
            id,
            name: "node".into(),
            address: ([127, 0, 0, 1], 7947).into(),
            is_server: true,
            is_seed: false,
            founded: Some(1),
            standing: PeerState::Alive,
            since: Mono::ZERO,
            zone: "".into(),
            is_draining: false,
            features: Vec::new(),
        }
    }

    fn order(peers: &[Peer], own: u64, first: Option<u64>, avoided: u64) -> Vec<u64> {
        ranked(peers, own, first, |id| id == avoided, |store| store == 1)
            .iter()
            .map(|target| target.node)
            .collect()
    }

    #[test]
    fn many_nodes_spread_over_the_servers_and_stay_there_if_another_one_goes() {
        let peers = [1, 2, 3].map(server);
        let mut chosen: BTreeMap<u64, u32> = BTreeMap::new();
        for own in 1000..1300 {
            let all = order(&peers, own, None, 0);
            *chosen.entry(all[0]).or_default() += 1;
            let without = order(&peers[..2], own, None, 0);
            assert_eq!(without, all.iter().copied().filter(|id| *id != 3).collect::<Vec<_>>());
        }
        assert!(chosen.len() == 3 && chosen.values().all(|count| *count > 50), "{chosen:?}");
    }

    #[test]
    fn whoever_is_wanted_comes_first_and_whoever_is_doubted_last() {
        let mut peers = [1, 2, 3, 4, 5].map(server);
        peers[1].standing = PeerState::Suspect;
        peers[2].founded = None;
        peers[3].standing = PeerState::Gone;
        assert_eq!(order(&peers, 7, Some(2), 1), [2, 5, 1, 3]);
        assert_eq!(order(&peers, 7, None, 1), [5, 2, 1, 3]);
        // The result contains neither the node itself nor a node without a replica.
        peers[4].is_server = false;
        assert_eq!(order(&peers, 1, None, 0), [2, 3]);
    }
}
