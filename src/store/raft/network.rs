//! Sends Raft messages to another voter. Heartbeats and votes, the log, and snapshots have separate connections, so
//! that none blocks another, and separate timeouts: those of openraft are designed for messages without entries.
//! Received messages are handled in inbox.rs.

use std::{future::Future, net::SocketAddr, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use openraft::{
    AnyError, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{RPCOption, RPCTypes, stream_append_sequential},
    raft::{
        AppendEntriesResponse, SnapshotResponse, StreamAppendResult, TransferLeaderResponse, VoteResponse,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::oneshot, task::JoinSet, time::timeout_at};

use super::{
    timing::{HeartbeatPause, Promise},
    types::{Append, Ballot, Handover, LogId, Snapshot, SnapshotData, SnapshotMeta, TypeConfig, Vote, Voter},
};
use crate::{
    peer::rpc::{Caller, Lane, RpcError, RpcFailure, RpcTarget, time_for},
    rt::clock,
    store::{Peers, fence::Fence, peers, protocol},
    types::Mono,
};

pub(super) const APPEND: &str = "raft/append";
pub(super) const VOTE: &str = "raft/vote";
pub(super) const PRE_VOTE: &str = "raft/pre_vote";
pub(super) const SNAPSHOT: &str = "raft/snapshot";
pub(super) const TRANSFER: &str = "raft/transfer";

/// Size of one part of a snapshot, in bytes.
const CHUNK: usize = 1024 * 1024;
/// Timeout for one part of a snapshot, in addition to the transfer time of its bytes.
const CHUNK_LIMIT: Duration = Duration::from_secs(10);
/// Timeout for a message with entries, in addition to the transfer time of its bytes. Long, because a broken connection
/// fails earlier anyway, and an entry that is sent again delays the next one.
const APPEND_LIMIT: Duration = Duration::from_secs(5);
/// Size from which entries are sent only after a check that the follower needs them, in bytes.
const LARGE: usize = 32 * 1024;
/// How long a heartbeat is delivered after the leader has stopped waiting for it: it still tells the follower that a
/// leader exists.
const BEAT_LIMIT: Duration = Duration::from_secs(1);

/// How long a message with only a new committed index waits for entries to be sent with it.
const COMMIT_PAUSE: Duration = Duration::from_millis(1);

/// Response of the other replica.
type Heard<T> = Result<T, RPCError<TypeConfig>>;
/// Results of a stream of [`Append`] messages.
type Appended<'s> = BoxStream<'s, Heard<StreamAppendResult<TypeConfig>>>;

/// A part of a snapshot. Parts are sent in order.
#[derive(Serialize, Deserialize)]
pub(in crate::store) struct Part {
    pub(in crate::store) vote: Vote,
    pub(in crate::store) meta: SnapshotMeta,
    /// Size of the whole snapshot in bytes.
    pub(in crate::store) size: u64,
    /// Offset of this part in bytes.
    pub(in crate::store) offset: u64,
    pub(in crate::store) bytes: Bytes,
}

/// Response to a part: `None` if more parts are expected.
pub(super) type Taken = Option<SnapshotResponse<TypeConfig>>;

/// Creates the links of this node.
#[derive(Clone)]
pub(in crate::store) struct Network {
    pub(in crate::store) caller: Caller,
    pub(in crate::store) peers: Peers,
    pub(in crate::store) own: u64,
    pub(in crate::store) fence: Fence,
}

/// Creates the links of a replica.
#[derive(Clone)]
pub(super) struct Links {
    pub(super) network: Network,
    /// The replica waits for this before it requests votes.
    pub(super) promise: Promise,
    pub(super) silence: HeartbeatPause,
}

/// Connection to one other voter.
pub(in crate::store) struct Link {
    links: Links,
    /// When the link was created: for heartbeats, when this node became the leader.
    since: Mono,
    target: u64,
    /// Its address when it became a voter.
    known: SocketAddr,
    lane: Lane,
    /// The last entry that the follower has, if its last response confirmed that.
    matching: Option<Option<LogId>>,
    /// Heartbeats in flight. They are cancelled with the link.
    beats: JoinSet<()>,
}

impl Links {
    fn link(&self, target: u64, node: &Voter, lane: Lane) -> Link {
        Link {
            links: self.clone(),
            since: clock::now(),
            target,
            known: node.address,
            lane,
            matching: None,
            beats: JoinSet::new(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Links {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Voter) -> Link {
        self.link(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Voter) -> Link {
        self.link(target, node, Lane::Beat)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Voter) -> Link {
        self.link(target, node, Lane::Bulk)
    }
}

impl Link {
    /// Returns the call with this body. Its timeout is `limit` plus the transfer time of its bytes on a slow link.
    fn call(
        &self,
        (lane, method): (Lane, &'static str),
        body: Bytes,
        limit: Duration,
    ) -> impl Future<Output = Result<Bytes, RpcError>> + Send + 'static {
        // Its address may have changed; the membership has the latest one.
        let address = peers::address(&self.links.network.peers, self.target).unwrap_or(self.known);
        let target = RpcTarget { node: self.target, address };
        let limit = limit + time_for(body.len());
        let caller = self.links.network.caller.clone();
        async move { caller.call(&target, lane, method, body, limit).await }
    }

    async fn ask<Q: Serialize, A: DeserializeOwned>(
        &self,
        action: RPCTypes,
        asked: (Lane, &'static str),
        question: &Q,
        limit: Duration,
    ) -> Heard<A> {
        let body = self.links.network.fence.of_replica(question);
        self.decode_response(action, self.call(asked, body, limit).await)
    }

    /// Sends a heartbeat. openraft stops waiting for the response when the next heartbeat is due, and a cancelled call
    /// is not delivered, so the call runs in its own task.
    async fn beat(&mut self, request: &Append) -> Heard<AppendEntriesResponse<TypeConfig>> {
        if self.links.silence.is_due(self.since) {
            return Err(failed("no contact to most voters; heartbeats paused to allow an election"));
        }
        while self.beats.try_join_next().is_some() {}
        let body = self.links.network.fence.of_replica(request);
        let call = self.call((self.lane, APPEND), body, BEAT_LIMIT);
        let (answer, answered) = oneshot::channel();
        self.beats.spawn(async move {
            // The receiver may have stopped waiting.
            let _ = answer.send(call.await);
        });
        match answered.await {
            Ok(answer) => self.decode_response(RPCTypes::AppendEntries, answer),
            Err(gone) => Err(RPCError::Network(NetworkError::new(&gone))),
        }
    }

    /// Sends entries. A new leader does not know which entries a follower has, and searches by sending some that it may
    /// have. For large entries, it first asks whether the follower has the last one.
    async fn append(&mut self, request: &Append) -> Heard<AppendEntriesResponse<TypeConfig>> {
        let body = self.links.network.fence.of_replica(request);
        let last = request.entries.last().map(|entry| entry.log_id);
        let is_next = self.matching == Some(request.prev_log_id);
        self.matching = None;
        if let Some(last) = last.filter(|_| body.len() > LARGE && !is_next) {
            let whether = Append {
                vote: request.vote,
                prev_log_id: Some(last),
                entries: Vec::new(),
                leader_commit: request.leader_commit,
            };
            let asked = (self.lane, APPEND);
            match self.ask(RPCTypes::AppendEntries, asked, &whether, APPEND_LIMIT).await? {
                AppendEntriesResponse::Conflict => {}
                answer => {
                    self.matching = matches!(answer, AppendEntriesResponse::Success).then_some(Some(last));
                    return Ok(answer);
                }
            }
        }
        let answer = self.call((self.lane, APPEND), body, APPEND_LIMIT).await;
        let answer = self.decode_response(RPCTypes::AppendEntries, answer)?;
        if matches!(answer, AppendEntriesResponse::Success) {
            self.matching = Some(last.or(request.prev_log_id));
        }
        Ok(answer)
    }

    fn decode_response<A: DeserializeOwned>(
        &self,
        action: RPCTypes,
        answer: Result<Bytes, RpcError>,
    ) -> Heard<A> {
        match answer {
            Ok(answer) => protocol::read(&answer).ok_or_else(|| failed("unexpected response")),
            Err(error) => Err(match &error.failure {
                RpcFailure::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
                RpcFailure::TimedOut(timeout) => {
                    let (id, target) = (self.links.network.own, self.target);
                    RPCError::Timeout(Timeout { action, id, target, timeout: *timeout })
                }
                RpcFailure::Refused { .. } | RpcFailure::Broken(_) | RpcFailure::TooLong(_) => {
                    RPCError::Network(NetworkError::new(&error))
                }
            }),
        }
    }
}

fn failed(why: &str) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&AnyError::error(why)))
}

/// Merges messages that contain only a new committed index: if another message follows within the pause, only the later
/// one is sent. Both begin at the same position of the log, so a follower that accepts the later one would have
/// accepted the earlier one.
fn joined(input: impl Stream<Item = Append> + Send + Unpin) -> impl Stream<Item = Append> + Send {
    stream::unfold((input.fuse(), None), async |(mut input, held)| {
        let mut one: Append = match held {
            Some(held) => held,
            None => input.next().await?,
        };
        let end = clock::instant(clock::now().after(COMMIT_PAUSE));
        while one.entries.is_empty() {
            match timeout_at(end, input.next()).await {
                Ok(Some(next)) if (next.vote, next.prev_log_id) == (one.vote, one.prev_log_id) => one = next,
                Ok(Some(next)) => return Some((one, (input, Some(next)))),
                Ok(None) | Err(_) => break,
            }
        }
        Some((one, (input, None)))
    })
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotData;

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> BoxFuture<'s, Heard<Appended<'s>>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        stream_append_sequential(self, Box::pin(joined(input)), option)
    }

    async fn append_entries(
        &mut self,
        request: Append,
        _option: RPCOption,
    ) -> Heard<AppendEntriesResponse<TypeConfig>> {
        if self.lane == Lane::Beat {
            return self.beat(&request).await;
        }
        self.append(&request).await
    }

    async fn vote(&mut self, request: Ballot, option: RPCOption) -> Heard<VoteResponse<TypeConfig>> {
        self.links.promise.kept(&request).await;
        self.ask(RPCTypes::Vote, (Lane::Beat, VOTE), &request, option.hard_ttl()).await
    }

    async fn pre_vote(&mut self, request: Ballot, option: RPCOption) -> Heard<VoteResponse<TypeConfig>> {
        self.links.promise.kept(&request).await;
        self.ask(RPCTypes::Vote, (Lane::Beat, PRE_VOTE), &request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sending = async {
            let bytes = Bytes::from(snapshot.snapshot);
            let mut offset = 0;
            loop {
                let end = bytes.len().min(offset + CHUNK);
                let part = Part {
                    vote,
                    meta: snapshot.meta.clone(),
                    size: bytes.len() as u64,
                    offset: offset as u64,
                    bytes: bytes.slice(offset..end),
                };
                let asked = (Lane::Bulk, SNAPSHOT);
                let taken: Taken = self.ask(RPCTypes::InstallSnapshot, asked, &part, CHUNK_LIMIT).await?;
                match taken {
                    Some(response) => return Ok(response),
                    None if end == bytes.len() => {
                        let unfinished =
                            AnyError::error("the receiver expects more data than the snapshot has");
                        return Err(StreamingError::Network(NetworkError::new(&unfinished)));
                    }
                    None => offset = end,
                }
            }
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sending => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: Handover,
        option: RPCOption,
    ) -> Heard<TransferLeaderResponse<TypeConfig>> {
        self.ask(RPCTypes::TransferLeader, (Lane::Beat, TRANSFER), &request, option.hard_ttl()).await
    }
}
