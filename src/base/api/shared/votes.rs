//! The votes of the sidecars on a change, and its predicted effect on requests.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::sidecar::ConfigFindings;

/// What the sidecars say about a change.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Poll {
    /// Votes of the other sidecars, by node.
    pub votes: Vec<Vote>,
    /// Number of sidecars that were not asked, because there are too many.
    pub not_asked: usize,
    /// The effect on recent requests, for a change of routes.
    pub effect: Option<TrafficEffect>,
    /// The effect on recent calls, for a change of access rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<AccessEffect>,
    /// New timeouts that recent requests have exceeded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub timeouts: Vec<ShortTimeout>,
    /// New rate limits that recent requests have exceeded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rate_limits: Vec<LowRateLimit>,
    /// Why written entries have no effect, by key: `no_sidecar`, `shadowed`, `uncaptured`, `unprotected`, `overridden` or `same`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub no_effect: BTreeMap<String, String>,
    /// What keeps written entries from requests that they are meant for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hidden: Vec<HiddenPart>,
    /// The written rules about requests that close all connections to a service with `protocol: tcp`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub closing_rules: Vec<ClosingRule>,
}

/// A rule that denies some requests, at a service whose connections carry none that a sidecar can see.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ClosingRule {
    /// Key of the rule.
    pub key: String,
    /// Its `source`, all of whose connections are closed.
    pub from: String,
    /// The called service.
    pub to: String,
}

/// An entry, or one setting of it, that something else keeps from some or all of its requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct HiddenPart {
    /// Key of the entry.
    pub key: String,
    /// The setting, such as `timeout`; `null` for the whole entry.
    pub setting: Option<String>,
    /// `shadowed`, `overridden`, `other_listener` or `no_sidecar`.
    pub cause: String,
    /// What hides it, for people.
    pub reason: String,
    /// The services at whose sidecars this holds.
    pub services: Vec<String>,
}

/// A new timeout for the requests of one caller to one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ShortTimeout {
    /// The calling service.
    pub from: String,
    /// The called service.
    pub to: String,
    /// `timeout` or `retry.per_try_timeout`.
    pub setting: String,
    /// Its new value.
    pub timeout_ms: u64,
    /// Recent requests.
    pub requests: u64,
    /// At least so many of them took longer.
    pub slower: u64,
}

/// A new rate limit at the sidecars of one service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct LowRateLimit {
    /// Name of the limit.
    pub name: String,
    /// The service whose sidecars apply it.
    pub service: String,
    /// Its rate.
    pub limit_per_second: f64,
    /// A rate that the requests which count together have reached lately.
    pub recent_per_second: f64,
}

/// What the new access rules would do to recent calls.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct AccessEffect {
    /// The calls to the sidecars whose rules change, by called and calling service.
    pub items: Vec<AccessShift>,
    /// Sidecars that the change may affect, but that did not check their recent calls against the new rules.
    pub missing: Vec<String>,
}

/// The recent requests and TCP connections of one caller to one service. Counts are estimated from a sample.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct AccessShift {
    /// A service, a SPIFFE ID, or `anonymous`.
    pub from: String,
    /// The called service.
    pub to: String,
    /// All calls.
    pub calls: u64,
    /// Calls that the new rules certainly deny, and the current rules do not.
    pub denied: u64,
    /// Calls that the new rules certainly allow, and the current rules do not.
    pub allowed: u64,
    /// Calls whose outcome is unknown, because it depends on headers or JWT claims, which are not recorded.
    pub undecided: u64,
}

/// The vote of a sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Vote {
    /// Name of the sidecar.
    pub node: String,
    /// Its service.
    pub service: String,
    /// `yes`, `no`, `silent` (no response) or `untold` (an older version).
    pub vote: String,
    /// Why it does not agree.
    pub reason: Option<String>,
    /// Whether the change affects the sidecar.
    #[serde(default = "assume_concerned")]
    pub concerned: bool,
    /// The errors of the first entries that it rejects.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<ConfigFindings>,
}

impl Vote {
    /// Whether the sidecar accepts the change.
    pub fn is_yes(&self) -> bool {
        self.vote == "yes"
    }

    /// Whether the vote prevents a change that is not forced.
    pub fn is_against(&self) -> bool {
        matches!(&*self.vote, "no" | "silent")
    }
}

/// Where recent requests would go with the new routes. Counts are rounded to a tenth.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TrafficEffect {
    /// Number of sidecars that replayed their requests.
    pub sidecars: usize,
    /// All replayed requests.
    pub requests: f64,
    /// The requests by their current destination.
    pub items: Vec<TrafficShift>,
    /// Headers and query parameters that only the new routes match on, and that were therefore not recorded with the requests.
    pub unseen: Vec<String>,
    /// The changed routes that would take calls of other services, with or without recent requests.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub captures: Vec<RouteCapture>,
}

/// A route that matches the names of services to which it sends no requests, although it does not list these names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RouteCapture {
    /// Name of the route.
    pub route: String,
    /// The services that would lose calls to it.
    pub services: Vec<String>,
}

/// Where the new routes would send the requests that now go to one destination.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct TrafficShift {
    /// The current destination: `service`, `answered`, `passed_on` or `no_route`.
    pub from: String,
    /// The service, if `from` is `service`.
    pub service: Option<String>,
    /// All of these requests.
    pub requests: f64,
    /// Those that would go to a service, by service.
    pub to: BTreeMap<String, f64>,
    /// Requests that the caller's sidecar would answer itself.
    pub answered: f64,
    /// Those that would pass through without a route.
    pub passed_on: f64,
    /// Those that would match no route.
    pub no_route: f64,
}

const fn assume_concerned() -> bool {
    true
}
