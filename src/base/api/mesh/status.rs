//! The status of the whole mesh: `/v1/mesh/status`.

use serde::{Deserialize, Serialize};

use crate::{Document, sidecar::ConnectionCounts};

/// What is wrong in the mesh, and the state of its members and services.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct MeshStatus {
    /// Name of the sidecar that asked the others.
    pub node: String,
    /// The root causes. Those that affect calls come first, starting with the cause that has the longest chain of affected calls.
    pub causes: Vec<Cause>,
    /// The members that answered, by name.
    pub members: Vec<MemberStatus>,
    /// The services of the members, those of the asked sidecar, and those that were called recently, by name.
    pub services: Vec<ServiceStatus>,
    /// At most 200 kinds of TCP connections and tunnels that are open or were used lately; those with problems come first.
    pub connections: Vec<ConnectionCounts>,
    /// The members that did not answer.
    pub unanswered: Vec<Unanswered>,
    /// With `?observations`: what the diagnosis was made from, for `outrigger status --replay`. Its fields may change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observations: Option<serde_json::Value>,
}

impl Document for MeshStatus {
    const KIND: Option<&'static str> = Some("MeshStatus");
}

/// A root cause: a problem that is not the effect of another problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Cause {
    /// Name of the condition, or `port-blocked`.
    pub condition: String,
    /// `error`, `warning` or `note`.
    pub severity: String,
    /// What it and its effects harm: `inbound`, `outbound`, `shared`.
    pub concerns: Vec<String>,
    /// The members that have this problem.
    pub nodes: Vec<String>,
    /// The service of the first member in `nodes`.
    pub service: String,
    /// Set if `nodes` are all instances of this version of `service`, and the service has other versions.
    pub version: Option<String>,
    /// Description of the problem.
    pub text: String,
    /// How to fix it.
    pub remedy: String,
    /// When it began (RFC 3339), if known.
    pub since: Option<String>,
    /// The affected calls, starting with those closest to the cause.
    pub effects: Vec<Effect>,
    /// The problems that follow from it and that `effects` does not show, each once.
    pub consequences: Vec<Consequence>,
}

/// A problem that follows from a cause, and is not about calls.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Consequence {
    /// Name of the condition.
    pub condition: String,
    /// Description of the problem.
    pub text: String,
    /// How to fix it if the cause stays.
    pub remedy: String,
}

/// Calls between two services that are affected by a problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Effect {
    /// The calling service.
    pub from: String,
    /// The called service.
    pub to: String,
    /// What happens to the calls, such as `fails 6 %`.
    pub text: String,
    /// Number of effects between the cause and this one.
    pub depth: usize,
}

/// A member, as it describes itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct MemberStatus {
    /// Its name.
    pub node: String,
    /// Its service.
    pub service: String,
    /// Release of its sidecar.
    pub version: String,
    /// The tag `version` of its application.
    pub app_version: Option<String>,
    /// As in its status: `ready`, `starting`, `draining`, `overloaded` or `certificate_invalid`.
    pub state: String,
    /// Hash of its configuration file.
    pub config_hash: String,
    /// Revision of the shared configuration that it applies.
    pub shared_revision: u64,
    /// Its role in the embedded store.
    pub store_role: Option<String>,
    /// End of its certificate (RFC 3339); null without mTLS.
    pub certificate_expires_at: Option<String>,
}

/// A service with its instances.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ServiceStatus {
    /// Its name.
    pub name: String,
    /// Its members, and its endpoints outside the mesh.
    pub instances: Vec<InstanceStatus>,
}

/// An instance, as it and its callers describe it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct InstanceStatus {
    /// Name of the member, or else the address.
    pub name: String,
    /// Its tag `version`, if that is known.
    pub version: Option<String>,
    /// Its address for requests.
    pub address: Option<String>,
    /// `healthy`, `affected` (by the problem of a service that it calls), `degraded`, `down`, `draining` or `unknown`.
    pub state: String,
    /// Why it is not healthy.
    pub reason: Option<String>,
    /// Since when (RFC 3339), if known.
    pub since: Option<String>,
}

/// A member whose part of an answer is missing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Unanswered {
    /// Its name.
    pub node: String,
    /// Its service.
    pub service: String,
    /// Why it is missing.
    pub reason: String,
}
