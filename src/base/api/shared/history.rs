//! The shared configuration at a revision, and its changes.

use serde::{Deserialize, Serialize};

use super::ChangeNote;
use crate::Document;
use crate::store::{KeyValue, VersionedValue};

/// The shared configuration at a revision.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SharedState {
    /// The revision.
    pub revision: u64,
    /// All entries, by key.
    pub items: Vec<KeyValue>,
}

impl Document for SharedState {
    const KIND: Option<&'static str> = Some("SharedState");
}

/// The changes between two revisions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SharedDiff {
    /// The earlier revision.
    pub from: u64,
    /// The later revision.
    pub to: u64,
    /// Each changed entry, including those that were changed back.
    pub items: Vec<EntryDifference>,
}

impl Document for SharedDiff {
    const KIND: Option<&'static str> = Some("SharedDiff");
}

/// What became of an entry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct EntryDifference {
    /// Key of the entry.
    pub key: String,
    /// `added`, `removed`, `changed` or `same`.
    pub what: String,
    /// The earlier value.
    pub before: Option<VersionedValue>,
    /// The later value.
    pub after: Option<VersionedValue>,
    /// The writes in between, oldest first; only in a diff.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub changes: Option<Vec<EntryChange>>,
}

/// One write of an entry, without its value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct EntryChange {
    /// Revision of the write.
    pub revision: u64,
    /// `put` or `delete`.
    pub change: String,
    /// For a canary or a rollout, its state after the write, such as `running` or `rolled_back`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// Time of the write (RFC 3339).
    pub at: Option<String>,
    /// Who wrote it.
    pub author: String,
    /// The note of the change that it was part of. A direct write to the store has none.
    pub bundle: Option<ChangeNote>,
}

/// The latest changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SharedLog {
    /// The current revision. With `after`, that up to which the list is complete, and after which the next one starts.
    pub revision: u64,
    /// The first revision in the history.
    pub oldest: u64,
    /// The changes, newest first.
    pub items: Vec<SharedLogItem>,
}

impl Document for SharedLog {
    const KIND: Option<&'static str> = Some("SharedLog");
}

/// A change in the log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SharedLogItem {
    /// Key of the entry. With `action`, what that concerns, such as `members/web-1`.
    pub key: String,
    /// The write.
    #[serde(flatten)]
    pub change: EntryChange,
    /// For a change that is no shared entry: `added`, `changed`, `joined`, `removed`, `revoked`, `rotated`, `saved` or `restored`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    /// The first values that differ, for display, such as `timeout: 5s → 1s`. Values of headers are left out. With `action`, its
    /// details.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<String>,
}
