//! Type parameters of openraft for this store.

use std::{collections::BTreeSet, fmt, net::SocketAddr};

use openraft::{
    raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest},
    type_config::alias,
};
use serde::{Deserialize, Deserializer, Serialize};

use crate::{Command, Outcome};
use outrigger_store_core::command::bounded;

openraft::declare_raft_types!(
    /// Type configuration of the strong tier.
    pub TypeConfig:
        D = Proposal,
        R = Outcomes,
        NodeId = u64,
        Node = Voter,
);

/// A log entry with commands that were waiting at the same time, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Proposal(#[serde(deserialize_with = "commands")] pub Vec<Command>);

/// Maximum number of commands in one entry.
pub(super) const MAX_COMMANDS: usize = 4096;

fn commands<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Command>, D::Error> {
    bounded(deserializer, MAX_COMMANDS)
}

impl fmt::Display for Proposal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} commands", self.0.len())
    }
}

/// Outcomes of the commands of a [`Proposal`], in the same order; empty for openraft's own entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Outcomes(pub Vec<Outcome>);

/// A member of the strong tier: a voter or a learner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voter {
    /// Address for other members.
    pub address: SocketAddr,
    /// Name of the node in the mesh.
    pub name: String,
    /// Zone of the node; empty if none is configured.
    pub zone: String,
}

impl Default for Voter {
    /// An empty placeholder.
    fn default() -> Self {
        Self { address: SocketAddr::from(([0, 0, 0, 0], 0)), name: String::new(), zone: String::new() }
    }
}

/// Position in the log, with the leader that wrote it.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// Last vote of a node, and whether a majority has confirmed it.
pub type Vote = alias::VoteOf<TypeConfig>;
/// An entry of the log.
pub type Entry = alias::EntryOf<TypeConfig>;
/// Entries for another replica, or a heartbeat without any.
pub(super) type Append = AppendEntriesRequest<TypeConfig>;
/// Request for a vote.
pub(crate) type Ballot = VoteRequest<TypeConfig>;
/// Request to become the leader.
pub(crate) type TransferRequest = TransferLeaderRequest<TypeConfig>;
/// Voters and learners.
pub type Membership = openraft::Membership<u64, Voter>;
/// Voters and learners, and the log entry that set them.
pub type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// Last entry of a snapshot, and the membership at that point.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot: the output of [`Kv::to_bytes`](outrigger_store_core::kv::Kv::to_bytes), which contains a checksum.
pub type SnapshotData = Vec<u8>;
/// A snapshot with its metadata.
pub(super) type Snapshot = alias::SnapshotOf<TypeConfig, SnapshotData>;

/// Members with their ids.
type MemberList = Vec<(u64, Voter)>;

/// Returns the voters and the learners, ordered by id.
pub(super) fn voters_and_learners(membership: &Membership) -> (MemberList, MemberList) {
    let voting: BTreeSet<u64> = membership.voter_ids().collect();
    let nodes = membership.nodes().map(|(id, node)| (*id, node.clone()));
    nodes.partition(|(id, _)| voting.contains(id))
}
