//! What would happen to a request that nobody sent, and who may call whom.

use serde::{Deserialize, Serialize};

use crate::{Document, mesh::Unanswered, shared::RateLimitItem};

/// A request to explain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ExplainRequest {
    /// The calling service, or one node. Default: this sidecar.
    pub from: Option<String>,
    /// The listener of `listeners.http` at which the request arrives there. Default: the outbound listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener: Option<String>,
    /// Such as `GET`.
    pub method: String,
    /// Such as `http://pay/charges`, or `tcp://db:5432` for a connection, which ignores method and headers.
    pub url: String,
    /// Names and values.
    #[serde(default)]
    pub headers: Vec<(String, String)>,
}

/// What would happen to a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Explanation {
    /// The result in one line.
    pub verdict: String,
    /// `forwarded`, `answered` by a sidecar, `rejected`, `partly` rejected, or `unknown`.
    pub outcome: String,
    /// The decisions, as a tree in reading order.
    pub steps: Vec<ExplanationStep>,
    /// Sidecars on the path of the request that did not answer.
    pub unanswered: Vec<Unanswered>,
}

impl Document for Explanation {
    const KIND: Option<&'static str> = Some("Explanation");
}

/// One decision or setting.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ExplanationStep {
    /// Level in the tree, from 0.
    pub depth: u8,
    /// The sidecars that reported this step, as human-readable text.
    pub node: String,
    /// Such as `route`, `canary`, `service`, `endpoint`, `timeout`, `retry`, `rule` or `rate_limit`.
    pub topic: String,
    /// What happens, as human-readable text.
    pub text: String,
    /// File and line at the first of these sidecars, a shared entry, or `default`.
    pub source: Option<String>,
    /// Whether it needs attention.
    pub is_problem: bool,
}

/// Who may call whom.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct MeshAccess {
    /// One item for each service, or several if the instances of a service have different rules.
    pub items: Vec<ServiceAccess>,
    /// Members that did not answer.
    pub unanswered: Vec<Unanswered>,
}

impl Document for MeshAccess {
    const KIND: Option<&'static str> = Some("MeshAccess");
}

/// Who may call some instances of a service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ServiceAccess {
    /// The service.
    pub service: String,
    /// Its instances with these rules.
    pub nodes: Vec<String>,
    /// `strict`, `permissive` or `disabled`.
    pub mtls: String,
    /// `allow` or `deny`, if no rule matches.
    pub default_action: String,
    /// `enforce`, or `audit`: nothing is rejected.
    pub mode: String,
    /// Services that are not listed are treated as `*`.
    pub callers: Vec<CallerAccess>,
    /// The rate limits of each instance.
    pub rate_limits: Vec<InstanceRateLimit>,
}

/// What the rules say about one caller.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct CallerAccess {
    /// A service, a pattern, a SPIFFE ID, `*` or `anonymous`.
    pub from: String,
    /// `allow`, `deny`, or `partly`: it depends on the request or the port.
    pub access: String,
    /// The rules for this caller. Only the called service and the operator see the names of rules from a configuration file.
    pub rules: Vec<String>,
    /// Its access at each port that these rules name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PortAccess>,
    /// The rules whose `except` names this caller.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub excepted_by: Vec<String>,
    /// Whether a rule for this caller allows it only some requests, even if another rule denies them now.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_limited_rule: bool,
}

/// What a caller may do at one port.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct PortAccess {
    /// The port.
    pub port: u16,
    /// `allow`, `deny`, or `partly`: it depends on the request.
    pub access: String,
}

/// A rate limit at one instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct InstanceRateLimit {
    /// The instance.
    pub node: String,
    /// The limit.
    #[serde(flatten)]
    pub limit: RateLimitItem,
}
