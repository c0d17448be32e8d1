//! The latest changes of the configuration that concern this sidecar, without their values.

use serde::{Deserialize, Serialize};

/// A change of one shared entry, or of one service, route or section of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Change {
    /// Key of the shared entry, such as `policies/pay`; empty for a reload of the file.
    pub key: String,
    /// Revision of the write or deletion; 0 for the file. A revert of `key` to the revision before undoes it.
    pub revision: u64,
    /// Seconds since 1970; 0 if unknown.
    pub at: u64,
    /// What became of the entry.
    pub edit: Edit,
    /// The kinds of settings that differ.
    pub topics: Vec<Topic>,
    /// The called services that it is about, before or after; `*` for all.
    pub services: Vec<String>,
    /// For access rules, their sources before or after, as they are written; `*` for all.
    pub callers: Vec<String>,
    /// The name of the route or rate limit in the snapshot; otherwise empty.
    pub route: String,
    /// Up to five keys that differ, such as `health_check.port`. Those of the file start at its top.
    pub settings: Vec<String>,
    /// Whether only a running rollout has brought it here. `key` and `revision` are then those of the rollout.
    pub is_rollout: bool,
}

/// What became of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Edit {
    /// It is new, or its earlier state is unknown.
    Added,
    /// It has other settings.
    #[default]
    Changed,
    /// It is gone.
    Removed,
}

/// A kind of setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topic {
    /// Timeouts of requests, attempts and connections.
    Timeout,
    /// Access rules.
    Access,
    /// JWTs and external authorization.
    Token,
    /// What a route matches and does, and canaries.
    Route,
    /// Rate limits.
    RateLimit,
    /// Limits of connections, requests, concurrency and sizes.
    Capacity,
    /// Health checks.
    HealthCheck,
    /// Where a service is and what it speaks: addresses, DNS, protocol, TLS, subsets.
    Endpoints,
    /// The list of allowed hosts.
    Hosts,
    /// Anything else, and the topics of later releases.
    #[serde(other)]
    Other,
}

/// Most changes that a sidecar remembers.
pub const MAX_CHANGES: usize = 64;
