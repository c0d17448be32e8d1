//! Notes about changes of several entries. The history of the store has them in the same form.

use serde::{Deserialize, Serialize};

use super::{PassedRing, RequestFigures};

/// The reason for a change, and the results of the sidecars' checks (votes). The note is kept for months, so it omits the
/// texts of the entries.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ChangeNote {
    /// `revert`, or `apply` for any other change.
    pub order: String,
    /// Owner of the applied files.
    pub owner: Option<String>,
    /// Message of the client.
    pub message: Option<String>,
    /// Target revision of a `revert`.
    pub to: Option<u64>,
    /// Number of changed entries.
    pub entries: usize,
    /// Whether the change was forced despite objections.
    pub forced: bool,
    /// Votes of the other sidecars.
    pub votes: VoteCounts,
    /// Progress of its rollout, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "if_valid")]
    pub rollout: Option<RolloutNote>,
    /// Outcome of requests before and after, if recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "if_valid")]
    pub numbers: Option<ChangeNumbers>,
}

/// Number of votes of the other sidecars.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct VoteCounts {
    /// Sidecars that accept the change.
    pub yes: usize,
    /// Sidecars that reject it.
    pub no: usize,
    /// Sidecars that did not respond.
    pub silent: usize,
    /// Sidecars of older versions, which cannot vote.
    pub untold: usize,
    /// Names of sidecars that voted no or did not respond.
    pub against: Vec<String>,
}

/// Progress of a rollout at the time of a note.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RolloutNote {
    /// Name of the rollout.
    pub name: String,
    /// `running`, `paused`, `done` or `withdrawn`.
    pub state: String,
    /// The current ring; null after the last one.
    pub ring: Option<String>,
    /// Reason for the state.
    pub reason: Option<String>,
    /// Requests at the sidecars of the current ring, in the minute before that ring started.
    pub before: Option<RequestFigures>,
    /// Results of the completed rings.
    pub passed: Vec<PassedRing>,
}

/// Outcome of the requests around a change, at the sidecars that it concerns.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ChangeNumbers {
    /// Revision of the change.
    pub revision: u64,
    /// The minute before it.
    pub before: Option<RequestFigures>,
    /// A minute after it.
    pub after: Option<RequestFigures>,
}

/// Reads a part of a note. One that a later release has changed must not hide the rest.
fn if_valid<'de, D: serde::Deserializer<'de>, T: serde::de::DeserializeOwned>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Ok(serde_json::from_value(serde_json::Value::deserialize(deserializer)?).unwrap_or_default())
}
