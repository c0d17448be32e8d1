//! What routes, authorization rules, policies and rate limits have in common.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::SharedChange;
use crate::{Document, findings::ConfigFindings};

/// Name and origin of an item of a list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ListedEntry {
    /// Name of the entry.
    pub name: String,
    /// `file` or `store`; `mesh` for the route to a service that is called by its name.
    pub from: String,
    /// Revision of the entry, if it is from the store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// `applied`, `elsewhere` (meant for other sidecars), `quarantined` (invalid on this sidecar) or `pending` (its list of
    /// hosts is not enforced yet). Absent for the routes that the sidecar uses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The sidecars to which the entry applies, as written in the entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub only: Option<Value>,
}

/// The services that an entry for other sidecars names.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct EntryDestination {
    /// `destination` of the entry, if it has one.
    pub destination: Option<String>,
}

/// What a list says about the store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ListStatus {
    /// Revision of the shared configuration that this sidecar applies.
    pub store_revision: u64,
    /// Entries that this sidecar rejects.
    pub quarantined: Vec<QuarantinedEntry>,
}

/// An entry that is invalid on this sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct QuarantinedEntry {
    /// Name of the entry.
    pub name: String,
    /// Revision of the entry.
    pub revision: u64,
    /// The first error, in one line.
    pub reason: String,
    /// All findings, as in `outrigger check -o json`.
    pub findings: ConfigFindings,
}

/// The result of writing or deleting one entry.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SharedEntry {
    /// Key of the entry in the store.
    pub key: String,
    /// Revision of the write. If nothing was written, that of the entry as it is, or 0 if it does not exist.
    pub revision: u64,
    /// Warnings about the entry, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<String>,
    /// Why this sidecar does not use the written entries yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending: Option<String>,
    /// For a route, rule, policy or rate limit: the difference, the votes and the effect, as `POST /v1/state/apply` reports them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<SharedChange>,
    /// For a dry run of a canary or a rollout: the state that it would have, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub would_be: Option<String>,
}

impl Document for SharedEntry {
    const KIND: Option<&'static str> = Some("SharedEntry");
}
