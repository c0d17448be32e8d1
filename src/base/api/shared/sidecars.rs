//! Which sidecars apply the shared configuration.

use serde::{Deserialize, Serialize};

use crate::Document;

/// Status of the shared configuration on all sidecars.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SidecarList {
    /// The entry that was asked about; null for all.
    pub key: Option<String>,
    /// The revision that was waited for.
    pub revision: u64,
    /// Number of sidecars that were not asked, because there are too many.
    pub not_asked: usize,
    /// The sidecars, by node.
    pub items: Vec<SidecarStanding>,
}

impl Document for SidecarList {
    const KIND: Option<&'static str> = Some("SidecarList");
}

/// Status of the shared configuration on one sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SidecarStanding {
    /// Name of the sidecar.
    pub node: String,
    /// Its service.
    pub service: String,
    /// `current`, `behind`, `differs` (it keeps entries that the store has lost), `silent` (no response), `untold` (an older
    /// release) or `no_store`. For one entry also `applied`,
    /// `elsewhere` (meant for other sidecars), `quarantined` (ignored by this sidecar) or `absent`.
    pub state: String,
    /// The revision that it applies, if it responded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The entries that it rejects, if it responded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub left_out: Option<Vec<LeftOutEntry>>,
    /// Why it rejects the entry, or did not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Whether the change alters who may call this sidecar, or which hosts it may call. Only with `concerned`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access: Option<bool>,
    /// Why a rule that denies stops no call here, although it is applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unenforced: Option<String>,
    /// How callers can reach the application past this sidecar, and so past its rules and rate limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inbound_bypass: Option<String>,
    /// Why its list of allowed hosts misses calls of the application.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbound_bypass: Option<String>,
}

/// An entry that a sidecar rejects.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LeftOutEntry {
    /// Key of the entry.
    pub key: String,
    /// Revision of the entry.
    pub revision: u64,
    /// The first error, in one line.
    pub reason: String,
}
