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
    raft::{AppendResult, SnapshotResponse, TransferLeaderResponse, VoteResponse},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::oneshot, task::JoinSet, time::timeout_at};

use super::{
    marks::{Past, position, term, vote_of},
    timing::{HeartbeatPause, LeasePromise},
    types::{
        Append, Ballot, LogId, Snapshot, SnapshotData, SnapshotMeta, TransferRequest, TypeConfig, Vote, Voter,
    },
    wire::AppendResponse,
};
use crate::{Peers, ServerServices, fence::Fence, peers, protocol};
use outrigger_rpc::{Caller, Lane, RpcError, RpcFailure, RpcTarget, transfer_time};
use outrigger_rt::clock;
use outrigger_types::Mono;

pub(super) const APPEND: &str = "raft/append";
pub(super) const VOTE: &str = "raft/vote";
pub(super) const PRE_VOTE: &str = "raft/pre_vote";
pub(super) const SNAPSHOT: &str = "raft/snapshot";
pub(super) const TRANSFER: &str = "raft/transfer";
/// The mark of the sender, with the response `store_core::rollback::Answer`. Release 0.5 does not know it.
pub(super) const STANDING: &str = "raft/standing";

/// Size of one part of a snapshot, in bytes.
const CHUNK_SIZE: usize = 1024 * 1024;
/// Timeout for one part of a snapshot, in addition to the transfer time of its bytes.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a message with entries, in addition to the transfer time of its bytes. Long, because a broken connection
/// fails earlier anyway, and an entry that is sent again delays the next one.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Size from which entries are sent only after a check that the follower needs them, in bytes.
const LARGE_APPEND_BYTES: usize = 32 * 1024;
/// How long a heartbeat is delivered after the leader has stopped waiting for it: it still tells the follower that a
/// leader exists.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a message with only a new committed index waits for entries to be sent with it.
const COMMIT_DELAY: Duration = Duration::from_millis(1);

/// Response of the other replica.
type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
/// Results of a stream of [`Append`] messages.
type AppendResults<'s> = BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>;

/// A part of a snapshot. Parts are sent in order.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotPart {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    /// Size of the whole snapshot in bytes.
    pub(crate) size: u64,
    /// Offset of this part in bytes.
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
}

/// Response to a part: `None` if more parts are expected.
pub(super) type PartResponse = Option<SnapshotResponse<TypeConfig>>;

/// Creates the links of this node.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) caller: Caller,
    pub(crate) peers: Peers,
    pub(crate) own_id: u64,
    pub(crate) fence: Fence,
    pub(crate) services: ServerServices,
}

impl Network {
    /// Returns a call to the replica `id`. Its timeout is `limit` plus the transfer time of its bytes on a slow link.
    pub(super) fn call(
        &self,
        id: u64,
        initial_address: SocketAddr,
        (lane, method): (Lane, &'static str),
        body: Bytes,
        limit: Duration,
    ) -> impl Future<Output = Result<Bytes, RpcError>> + Send + use<> {
        // Its address may have changed; the membership has the latest one.
        let address = peers::address(&self.peers, id).unwrap_or(initial_address);
        let target = RpcTarget { node: id, address };
        let limit = limit + transfer_time(body.len());
        let caller = self.caller.clone();
        // Another member may have proved its service under this id before the id got its replica.
        let is_excluded = self.services.excludes_node(id);
        async move {
            if is_excluded {
                let failure = RpcFailure::Unreachable("a member that is no server uses its id".to_owned());
                return Err(RpcError { to: target, failure });
            }
            caller.call(&target, lane, method, body, limit).await
        }
    }
}

/// Creates the links of a replica.
#[derive(Clone)]
pub(super) struct Links {
    pub(super) network: Network,
    /// The replica waits for this before it requests votes.
    pub(super) lease_promise: LeasePromise,
    pub(super) heartbeat_pause: HeartbeatPause,
    pub(super) past: Past,
}

/// Connection to one other voter.
pub(crate) struct Link {
    links: Links,
    /// When the link was created: for heartbeats, when this node became the leader.
    since: Mono,
    target: u64,
    /// Its address when it became a voter.
    initial_address: SocketAddr,
    lane: Lane,
    /// The last entry that the follower has, if its last response confirmed that.
    matching: Option<Option<LogId>>,
    /// Heartbeats in flight. They are cancelled with the link.
    heartbeats: JoinSet<()>,
}

impl Links {
    fn link(&self, target: u64, node: &Voter, lane: Lane) -> Link {
        Link {
            links: self.clone(),
            since: clock::now(),
            target,
            initial_address: node.address,
            lane,
            matching: None,
            heartbeats: JoinSet::new(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Links {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &Voter) -> Link {
        self.link(target, node, Lane::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Voter) -> Link {
        self.link(target, node, Lane::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Voter) -> Link {
        self.link(target, node, Lane::Bulk)
    }
}

impl Link {
    fn call(
        &self,
        route: (Lane, &'static str),
        body: Bytes,
        limit: Duration,
    ) -> impl Future<Output = Result<Bytes, RpcError>> + Send + 'static {
        self.links.network.call(self.target, self.initial_address, route, body, limit)
    }

    /// Asks for a vote, unless this replica may have promised too much to be a candidate.
    async fn request_vote(
        &self,
        (action, method): (RPCTypes, &'static str),
        ballot: &Ballot,
        limit: Duration,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.links.lease_promise.wait_for_expiry(ballot).await;
        let floor = self.links.past.floor().ok_or_else(|| failed("this replica takes no part yet"))?;
        if !floor.may_campaign(term(&ballot.vote), ballot.last_log_id.map(position)) {
            // The next candidacy is in a later term.
            return Ok(VoteResponse::new(vote_of(floor), None, false));
        }
        self.send_rpc(action, (Lane::Heartbeat, method), ballot, limit).await
    }

    async fn send_rpc<Q: Serialize, A: DeserializeOwned>(
        &self,
        action: RPCTypes,
        route: (Lane, &'static str),
        request: &Q,
        limit: Duration,
    ) -> RpcResult<A> {
        let body = self.links.network.fence.encode_as_replica(request);
        self.decode_response(action, self.call(route, body, limit).await)
    }

    /// Sends a heartbeat. openraft stops waiting for the response when the next heartbeat is due, and a cancelled call
    /// is not delivered, so the call runs in its own task.
    async fn heartbeat(&mut self, request: &Append) -> RpcResult<AppendResponse> {
        if self.links.heartbeat_pause.is_due(self.since) {
            return Err(failed("no contact to most voters; heartbeats paused to allow an election"));
        }
        while self.heartbeats.try_join_next().is_some() {}
        let body = self.links.network.fence.encode_as_replica(request);
        let call = self.call((self.lane, APPEND), body, HEARTBEAT_TIMEOUT);
        let (sender, receiver) = oneshot::channel();
        self.heartbeats.spawn(async move {
            // The receiver may have stopped waiting.
            let _ = sender.send(call.await);
        });
        match receiver.await {
            Ok(response) => self.decode_response(RPCTypes::AppendEntries, response),
            Err(error) => Err(RPCError::Network(NetworkError::new(&error))),
        }
    }

    /// Sends entries. A new leader does not know which entries a follower has, and searches by sending some that it may
    /// have. For large entries, it first asks whether the follower has the last one.
    async fn append(&mut self, request: &Append) -> RpcResult<AppendResponse> {
        let body = self.links.network.fence.encode_as_replica(request);
        let last = request.entries.last().map(|entry| entry.log_id);
        let is_next = self.matching == Some(request.prev_log_id);
        self.matching = None;
        if let Some(last) = last.filter(|_| body.len() > LARGE_APPEND_BYTES && !is_next) {
            let probe = Append {
                vote: request.vote,
                prev_log_id: Some(last),
                entries: Vec::new(),
                leader_commit: request.leader_commit,
            };
            let route = (self.lane, APPEND);
            match self.send_rpc(RPCTypes::AppendEntries, route, &probe, APPEND_TIMEOUT).await? {
                AppendResponse::Conflict => {}
                response => {
                    self.matching = matches!(response, AppendResponse::Success).then_some(Some(last));
                    return Ok(response);
                }
            }
        }
        let response = self.call((self.lane, APPEND), body, APPEND_TIMEOUT).await;
        let response = self.decode_response(RPCTypes::AppendEntries, response)?;
        if matches!(response, AppendResponse::Success) {
            self.matching = Some(last.or(request.prev_log_id));
        }
        Ok(response)
    }

    fn decode_response<A: DeserializeOwned>(
        &self,
        action: RPCTypes,
        response: Result<Bytes, RpcError>,
    ) -> RpcResult<A> {
        match response {
            Ok(response) => protocol::read(&response).ok_or_else(|| failed("unexpected response")),
            Err(error) => Err(match &error.failure {
                RpcFailure::Unreachable(_) | RpcFailure::Certificate { .. } | RpcFailure::Unverified(_) => {
                    RPCError::Unreachable(Unreachable::new(&error))
                }
                RpcFailure::TimedOut(timeout) => {
                    let (id, target) = (self.links.network.own_id, self.target);
                    RPCError::Timeout(Timeout { action, id, target, timeout: *timeout })
                }
                RpcFailure::Refused { .. } | RpcFailure::Aborted(_) | RpcFailure::TooLong(_) => {
                    RPCError::Network(NetworkError::new(&error))
                }
            }),
        }
    }
}

fn failed(reason: &str) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(&AnyError::error(reason)))
}

/// Merges messages that contain only a new committed index: if another message follows within the pause, only the later
/// one is sent. Both begin at the same position of the log, so a follower that accepts the later one would have
/// accepted the earlier one.
fn coalesce_commits(input: impl Stream<Item = Append> + Send + Unpin) -> impl Stream<Item = Append> + Send {
    stream::unfold((input.fuse(), None), async |(mut input, pending)| {
        let mut current: Append = match pending {
            Some(pending) => pending,
            None => input.next().await?,
        };
        let deadline = clock::instant(clock::now().after(COMMIT_DELAY));
        while current.entries.is_empty() {
            match timeout_at(deadline, input.next()).await {
                Ok(Some(next)) if (next.vote, next.prev_log_id) == (current.vote, current.prev_log_id) => {
                    current = next;
                }
                Ok(Some(next)) => return Some((current, (input, Some(next)))),
                Ok(None) | Err(_) => break,
            }
        }
        Some((current, (input, None)))
    })
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotData;

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<AppendResults<'s>>>
    where
        S: Stream<Item = Append> + OptionalSend + Unpin + 'static,
    {
        stream_append_sequential(self, Box::pin(coalesce_commits(input)), option)
    }

    async fn append_entries(
        &mut self,
        request: Append,
        _option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let response = if self.lane == Lane::Heartbeat {
            self.heartbeat(&request).await?
        } else {
            self.append(&request).await?
        };
        response.into_result(&request).ok_or_else(|| failed("unexpected response"))
    }

    async fn vote(&mut self, request: Ballot, option: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote((RPCTypes::Vote, VOTE), &request, option.hard_ttl()).await
    }

    async fn pre_vote(&mut self, request: Ballot, option: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote((RPCTypes::PreVote, PRE_VOTE), &request, option.hard_ttl()).await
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
                let end = bytes.len().min(offset + CHUNK_SIZE);
                let part = SnapshotPart {
                    vote,
                    meta: snapshot.meta.clone(),
                    size: bytes.len() as u64,
                    offset: offset as u64,
                    bytes: bytes.slice(offset..end),
                };
                let route = (Lane::Bulk, SNAPSHOT);
                let reply: PartResponse =
                    self.send_rpc(RPCTypes::InstallSnapshot, route, &part, CHUNK_TIMEOUT).await?;
                match reply {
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
        request: TransferRequest,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        self.send_rpc(RPCTypes::TransferLeader, (Lane::Heartbeat, TRANSFER), &request, option.hard_ttl())
            .await
    }
}
