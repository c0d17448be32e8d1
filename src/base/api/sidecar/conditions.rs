//! Problems that a sidecar has detected, and their effect.

use serde::{Deserialize, Serialize};

/// A current problem.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Condition {
    /// Name in alerts, logs and documentation.
    pub name: String,
    /// `error`, `warning` or `note`.
    pub severity: String,
    /// The fields of `answers` in the status that the problem affects: `inbound`, `outbound`, `shared`.
    pub concerns: Vec<String>,
    /// The affected object; null if a sidecar can have this condition only once.
    pub subject: Option<String>,
    /// Description of the problem.
    pub text: String,
    /// How to fix it.
    pub remedy: String,
    /// When it began (RFC 3339).
    pub since: String,
    /// The condition of this sidecar that causes it; null for a cause.
    pub follows_from: Option<ConditionKey>,
}

/// Identifies a condition of a sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ConditionKey {
    /// Its name.
    pub name: String,
    /// Its subject.
    pub subject: Option<String>,
}

/// A condition without its details.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ConditionName {
    /// Name in alerts, logs and documentation.
    pub name: String,
    /// `error`, `warning` or `note`.
    pub severity: String,
    /// When it began (RFC 3339).
    pub since: String,
}

/// The most important questions, each answered with `yes`, `partly` or `no`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Answers {
    /// Whether clients can reach the application.
    pub inbound: String,
    /// Whether the application can reach its services.
    pub outbound: String,
    /// Whether the store works; null without a store.
    pub shared: Option<String>,
}
