//! Converts the status and the members of the embedded store to documents.

use outrigger_api::store::{DiskOutage, StoreMember, StoreQuota, StoreReplica, StoreStatus};
use outrigger_store::{self as store, DiskProblem, QuotaUse, Replica, Role};

/// Status of the store.
pub(super) fn status(status: store::StoreStatus) -> StoreStatus {
    StoreStatus {
        id: status.id,
        role: role(status.role).to_owned(),
        store: status.store,
        epoch: status.epoch,
        leader: status.leader,
        term: status.term,
        last_log: status.last_log,
        committed: status.committed,
        applied: status.applied,
        snapshot: status.snapshot,
        revision: status.revision.0,
        keys: status.keys,
        bytes: status.bytes,
        has_quorum: status.has_quorum,
        quorum_heard_ms: status.quorum_heard_ms,
        age_ms: status.age_ms,
        needs_older_keys: status.needs_older_keys,
        is_changing: status.is_changing,
        voters: status.voters.into_iter().map(replica).collect(),
        standbys: status.standbys.into_iter().map(replica).collect(),
        failure: status.failure,
        away: status.away.map(|away| DiskOutage { trouble: trouble(away.trouble).to_owned(), why: away.why }),
        quotas: status.quotas.into_iter().map(quota).collect(),
    }
}

fn quota(QuotaUse { name, keys, bytes, max_keys, max_bytes, .. }: QuotaUse) -> StoreQuota {
    StoreQuota { name, keys, bytes, max_keys, max_bytes }
}

/// A member of the store, or a node that may become one.
pub(super) fn member(member: store::StoreMember) -> StoreMember {
    let store::StoreMember { id, node, address, zone, role, state, lag, heard_ms } = member;
    StoreMember { id, node, address, zone, role, state, lag, heard_ms }
}

fn replica(Replica { id, node, address, zone, lag, heard_ms }: Replica) -> StoreReplica {
    StoreReplica { id, node, address: address.to_string(), zone, lag, heard_ms }
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Standby => "standby",
        Role::Watcher => "watcher",
        Role::Searching => "searching",
    }
}

fn trouble(problem: DiskProblem) -> &'static str {
    match problem {
        DiskProblem::Full => "full",
        DiskProblem::OtherRelease => "other-release",
        DiskProblem::Damaged => "damaged",
        DiskProblem::Lost => "lost",
        DiskProblem::Replaced => "replaced",
        DiskProblem::RolledBack => "rolled-back",
        DiskProblem::Joining => "joining",
        DiskProblem::InUse => "in-use",
        DiskProblem::Unusable => "unusable",
    }
}
