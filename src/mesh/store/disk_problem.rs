//! Why a node cannot use its disk for the store, with texts for operators.

use std::io;

use serde::{Deserialize, Serialize};

use super::StoreId;

/// Kind of a disk problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskProblem {
    /// The disk is full.
    Full,
    /// A file has the format of another release.
    OtherRelease,
    /// A file is damaged.
    Damaged,
    /// The log is missing, although this node is part of a store.
    Lost,
    /// The node was removed as dead, and the store continues without its log.
    Replaced,
    /// The files are an older copy, and the node has not caught up yet.
    RolledBack,
    /// The node has not been admitted to the existing store yet.
    Joining,
    /// A file is in use by another process.
    InUse,
    /// Any other problem: a file cannot be read or written, or belongs to another node.
    Unusable,
}

/// Why a node currently has no access to its disk. Meanwhile it forwards requests to other servers, like a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{why}")]
pub struct DiskUnavailable {
    /// Kind of the problem.
    pub trouble: DiskProblem,
    /// Description of the problem, with the affected file.
    pub why: String,
    #[serde(skip)]
    pub(super) remedy: RepairAction,
}

/// What the node can do by itself, in addition to retrying.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairAction {
    /// Nothing.
    Wait,
    /// The log is not usable: the leader has to readmit this node without a log. Contains the store, if it is known.
    NewLog(Option<StoreId>),
    /// Replace the file of the leaderless tier, and keep the old one.
    NewRecords,
}

impl DiskUnavailable {
    pub(super) fn new(trouble: DiskProblem, why: impl Into<String>, repair: RepairAction) -> Self {
        Self { trouble, why: why.into(), remedy: repair }
    }

    /// Returns the problem for an unusable log of a node in `store`.
    pub(super) fn from_log(store: Option<StoreId>, error: io::Error) -> Self {
        Self::from(error).if_damaged(RepairAction::NewLog(store))
    }

    /// Returns the problem for an unusable file of the leaderless tier.
    pub(super) fn from_records(error: io::Error) -> Self {
        Self::from(error).if_damaged(RepairAction::NewRecords)
    }

    fn if_damaged(self, repair: RepairAction) -> Self {
        if self.trouble == DiskProblem::Damaged { Self { remedy: repair, ..self } } else { self }
    }

    /// Returns the problem for a missing file of the leaderless tier on a node that is part of a store.
    pub(super) fn lost_records() -> Self {
        let why = "the file of the leaderless tier (quorum.redb) is missing";
        Self::new(DiskProblem::Lost, why, RepairAction::NewRecords)
    }

    /// Returns the problem for a missing log on a node that is part of `store`.
    pub(super) fn lost_log(store: StoreId) -> Self {
        let why = "the log of this server (raft.redb) is missing";
        Self::new(DiskProblem::Lost, why, RepairAction::NewLog(Some(store)))
    }

    /// Returns the problem for a node without a log that finds an existing `store`.
    pub(super) fn joining(store: StoreId) -> Self {
        Self::new(DiskProblem::Joining, "this server has no log", RepairAction::NewLog(Some(store)))
    }

    /// Returns the problem for a node that was removed from `store` while it was away.
    pub(super) fn replaced(store: StoreId) -> Self {
        let why = "this server was removed as dead, and its log is obsolete";
        Self::new(DiskProblem::Replaced, why, RepairAction::NewLog(Some(store)))
    }

    /// Returns the problem for a node that has forgotten votes or entries.
    pub(super) fn rolled_back() -> Self {
        let why = "its disk went back in time, and it has not caught up with the other voters yet";
        Self::new(DiskProblem::RolledBack, why, RepairAction::Wait)
    }

    /// Returns the problem for a node whose log is no part of that of `store`.
    pub(super) fn forked(store: Option<StoreId>) -> Self {
        let why = "the disk of a server went back in time, and the log of this one disagrees with the others: \
                   writes that only this one has are lost";
        Self::new(DiskProblem::RolledBack, why, RepairAction::NewLog(store))
    }

    /// Returns the same problem, with the reason why it persists.
    pub(super) fn with_rejoin_error(&self, reason: &str) -> Self {
        let base = self.why.split_once(REJOIN_SEPARATOR).map_or(self.why.as_str(), |(base, _)| base);
        Self { why: format!("{base}{REJOIN_SEPARATOR}{reason}"), ..self.clone() }
    }
}

/// Separates the problem from the reason why it persists.
const REJOIN_SEPARATOR: &str = "; rejoining failed: ";

impl From<io::Error> for DiskUnavailable {
    fn from(error: io::Error) -> Self {
        let trouble = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => {
                DiskProblem::Full
            }
            io::ErrorKind::Unsupported => DiskProblem::OtherRelease,
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => DiskProblem::Damaged,
            io::ErrorKind::ResourceBusy => DiskProblem::InUse,
            _ => DiskProblem::Unusable,
        };
        Self::new(trouble, error.to_string(), RepairAction::Wait)
    }
}
