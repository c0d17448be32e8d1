//! The replicated key-value store of a mesh: small shared state, the same on all sidecars. Independent of routes and
//! services; other modules define the stored data.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod archive;
pub mod backend;
pub mod backups;
pub mod bodies;
mod bootstrap_file;
mod bootstrap_runner;
mod client_rules;
mod commit_freshness;
mod confined;
#[cfg(test)]
mod conformance;
mod disk_problem;
mod embedded;
mod epoch_choice;
mod error;
mod etcd;
mod etcd_service;
pub mod events;
mod fence;
mod files;
mod freshness;
mod handle;
mod limits;
#[cfg(any(test, feature = "test-util"))]
mod memory;
mod metrics;
mod operator_commands;
mod owners;
mod peers;
#[cfg(feature = "planted-bugs")]
pub mod planted;
mod pods;
mod protocol;
pub mod quorum;
pub mod raft;
mod readmission;
mod records;
mod recover;
mod replica_metrics;
mod resealing;
pub mod rule_key;
mod seeds;
mod server_services;
mod service;
mod status;
mod traits;
mod voters;
mod writers;
mod younger_store;

use outrigger_store_core::params;
pub use outrigger_store_core::{self as core, quorum as quorum_core};

pub use self::{
    core::outcome::Scan,
    etcd_service::EtcdService,
    params::Writer,
    protocol::{CommandOutcome, StoreMember},
};
pub use archive::{Archive, ArchiveError, Backup, has_log, restore};
pub use client_rules::{ClientRules, EntryView, MemberEntries, PodEntries};
pub use disk_problem::{DiskProblem, DiskUnavailable};
pub use embedded::{EmbeddedStore, EmbeddedWatch, OtherServer};
pub use error::StoreError;
pub use etcd::{EtcdStore, EtcdWatch};
pub use handle::{Store, StoreWatch};
#[cfg(any(test, feature = "test-util"))]
pub use memory::{MemoryStore, MemoryWatch};
#[cfg(any(test, feature = "test-util"))]
pub use owners::MemberCheck;
pub use owners::{
    APPLICATION_AUTHOR, AUTHORITY_AUTHOR, EntryChange, EntryScope, OwnershipRules, Requirement, Services,
    Subject,
};
pub use params::{
    Backend, EtcdCertificate, EtcdLogin, EtcdParams, EtcdTls, Params, StoreKey, StoreKeys, StoreMode, Timing,
};
pub use peers::{Peer, PeerState, Peers};
pub use protocol::{POSITION, ReplicaPosition, WITH_LAST_TERM};
pub use quorum::{
    Agreement, Consistency, Keyspace, KeyspaceLevel, Keyspaces, PeerKeyspaces, Quorum, QuorumStatus,
    StampedValue, Token, core::rules::Spec,
};
pub use raft::MAX_SNAPSHOT;
pub use recover::{DiskOwner, NewEpoch, Position, RecordedMember, inspect, recover};
pub use seeds::Seeds;
pub use server_services::{ServerMachines, ServerServices};
pub use service::{ServiceParams, StartError, StoreService};
pub use status::{QuotaUse, Replica, StoreStatus, VoterShortage, Warnings};
pub use traits::{
    Historical, Leasable, Level, Progress, Readable, Replicated, Reply, Role, Transactional, Watch,
    Watchable, Writable,
};

// What most files below handle.
use self::{
    core::{
        bootstrap::StoreId,
        command::{Command, Lifetime, Operation, Request, RequestError, Transaction},
        key::{Key, LeaseId, OpId, Revision},
        kv::{Compacted, Kv},
        log_time::millis,
        outcome::{Change, CommandResult, OperationResult, Outcome, Page, Versioned},
    },
    protocol::format_id,
};

/// Returns the additional time that a timeout for a write needs for the transfer of its bytes.
pub use outrigger_rpc::transfer_time;
pub use writers::SERVICES_PREFIX;
