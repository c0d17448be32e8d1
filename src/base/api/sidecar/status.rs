//! The status of a sidecar: `/v1/status`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    Answers, Condition, ConfigHash, ConfigStatus, ConnectionCounts, EndpointCounts, IdentityStatus,
    MemberCounts, ServiceCalls,
};
use crate::Document;

/// Status of a sidecar.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum Status {
    /// It has no certificate yet.
    // First, because every document is a valid `RunningStatus`.
    Waiting(Box<WaitingStatus>),
    /// It has started.
    Running(Box<RunningStatus>),
}

impl Document for Status {
    const KIND: Option<&'static str> = Some("Status");
}

/// Status of a sidecar that has started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RunningStatus {
    /// Release of the sidecar.
    pub version: String,
    /// The tag `version` of its application.
    pub app_version: Option<String>,
    /// Name of its service.
    pub service: String,
    /// `ready`, `starting`, `draining`, `overloaded` or `certificate_invalid`.
    pub state: String,
    /// Summary of the conditions.
    pub answers: Answers,
    /// Current problems, the most severe first.
    pub conditions: Vec<Condition>,
    /// When the process started (RFC 3339).
    pub started_at: String,
    /// Time since the process started.
    pub uptime_seconds: f64,
    /// Where it listens.
    pub listeners: ListenerAddresses,
    /// Its certificate; null without mTLS.
    pub identity: Option<IdentityStatus>,
    /// Accepted issuers of JWTs.
    pub token_issuers: Vec<TokenIssuer>,
    /// The configuration in force.
    pub config: ConfigStatus,
    /// Number of upstream services.
    pub services: usize,
    /// At most 20 upstream services; those with problems come first.
    pub calls: Vec<ServiceCalls>,
    /// At most 50 kinds of TCP connections and tunnels that are open or were used lately; those with problems come first.
    pub connections: Vec<ConnectionCounts>,
    /// Number of routes.
    pub routes: usize,
    /// Endpoints of all upstream services.
    pub endpoints: EndpointCounts,
    /// The embedded store; null without one.
    pub store: Option<StoreSummary>,
    /// The quorum keyspaces; null unless this is a server.
    pub keyspaces: Option<KeyspaceUsage>,
    /// Members of the mesh; null without one.
    pub members: Option<MemberCounts>,
    /// What test connections have shown about the firewall's rules; null without `listeners.transparent`.
    pub capture: Option<CaptureStatus>,
}

/// The results of the last test of capture.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CaptureStatus {
    /// When it ran (RFC 3339); null if there is no current result.
    pub tested_at: Option<String>,
    /// Why some or all connections were not tried.
    pub not_verified: Option<String>,
    /// What becomes of a program's call to a member: `redirected`, `not redirected`, `dropped`, `blocked` or `not verified`.
    pub outbound: String,
    /// The captured ports that were tested.
    pub ports: Vec<CapturedPort>,
}

/// What callers find at a captured port.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CapturedPort {
    /// Its number.
    pub port: u16,
    /// For a caller without a sidecar: `redirected` to this sidecar, `dropped`, `open`, `not redirected` or `not verified`.
    pub outsiders: String,
    /// For a member that the access rules allow: `served`, `blocked` or `not verified`.
    pub members: String,
}

/// Bound addresses of the listeners.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ListenerAddresses {
    /// For requests to the application.
    pub inbound: Option<String>,
    /// For requests of the application.
    pub outbound: Option<String>,
    /// Those of `listeners.http`, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub http: BTreeMap<String, String>,
    /// For TCP services, by name.
    pub tcp: BTreeMap<String, String>,
    /// The admin API, as configured.
    pub admin: String,
}

/// An accepted issuer of JWTs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TokenIssuer {
    /// Value of the claim `iss`.
    pub issuer: String,
    /// Number of its known keys.
    pub keys: usize,
    /// Why the last attempt to get its keys failed.
    pub problem: Option<String>,
}

/// The store as seen by this sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct StoreSummary {
    /// `leader`, `follower`, `candidate`, `standby` (has a replica, but no vote), `watcher` (has no replica) or `searching`
    /// (has not found the store yet).
    pub role: String,
    /// Name of the leader, if known.
    pub leader: Option<String>,
    /// Whether a majority of the voters is reachable, if known.
    pub has_quorum: Option<bool>,
    /// How old the local data may be, if known.
    pub age_ms: Option<u64>,
    /// Names of the voters.
    pub voters: Vec<String>,
    /// Why the local replica has stopped.
    pub failure: Option<String>,
}

/// Size of the quorum keyspaces on a server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct KeyspaceUsage {
    /// Number of keys with a value.
    pub values: usize,
    /// Number of tombstones.
    pub removals: usize,
    /// Size of values and tombstones.
    pub bytes: usize,
    /// Size of the tombstones.
    pub removals_bytes: usize,
    /// Limit of `bytes`.
    pub room_bytes: usize,
}

/// Status of a sidecar that waits for its first certificate.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct WaitingStatus {
    /// Release of the sidecar.
    #[serde(default)]
    pub version: String,
    /// Name of its service.
    #[serde(default)]
    pub service: String,
    /// Distinguishes it from the status of a running sidecar.
    pub state: WaitingState,
    /// What it waits for.
    #[serde(default)]
    pub reason: String,
    /// When the process started (RFC 3339).
    #[serde(default)]
    pub started_at: String,
    /// The configuration that it has read.
    #[serde(default)]
    pub config: ConfigHash,
}

/// The only state of a sidecar without a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum WaitingState {
    /// It waits.
    Waiting,
}
