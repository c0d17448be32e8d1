//! Changes of several entries in one transaction: apply and revert.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{EntryDifference, Poll, RolloutRequest, RolloutStart};
use crate::{Document, sidecar::ConfigFindings};

/// Entries to apply.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ApplyRequest {
    /// The text of each entry, by its key, such as `routes/shop`.
    pub entries: BTreeMap<String, String>,
    /// Owner of the entries. Entries of its last apply that are missing here are deleted.
    pub owner: Option<String>,
    /// Reason for the change, for the history.
    pub message: Option<String>,
    /// Starts a rollout: a few sidecars get the change first, and the others if it does no harm.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(default, deserialize_with = "rollout_object")]
    pub rollout: Option<RolloutRequest>,
    /// Only reports the effect.
    #[serde(default)]
    pub dry_run: bool,
    /// Applies the change despite objections of sidecars, conflicts, and services that are not in the mesh.
    #[serde(default)]
    pub force: bool,
    /// Where the entries come from. If this field is set, an entry is not deleted merely because its file was skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<AppliedFiles>,
}

/// The files from which `outrigger apply` read the entries of an owner.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct AppliedFiles {
    /// Names of the files with entries. They are remembered until the next apply.
    pub read: BTreeSet<String>,
    /// Empty files, empty directories (with a final slash), and invalid skipped files. If one of these replaces a file that
    /// had entries at the last apply, any deletion of an entry is reported as a conflict.
    pub empty: BTreeSet<String>,
    /// Keys of entries that occur only in skipped files, each with the name of such a file. The deletion of such an entry is
    /// reported as a conflict.
    pub skipped: BTreeMap<String, String>,
}

/// A revision to go back to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RevertRequest {
    /// The revision to revert to; required without `before_restore` or `restored`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Takes over the changes that the store has lost, and that members have kept.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub before_restore: bool,
    /// Accepts the state that a restore has left: undoes what has come back since, and makes all members give up what they keep.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restored: bool,
    /// Keys, or prefixes that end with a slash; empty for all entries.
    #[serde(default)]
    pub only: Vec<String>,
    /// Fails if any of the entries was changed after this revision.
    pub if_revision: Option<u64>,
    /// Reason for the change, for the history.
    pub message: Option<String>,
    /// Only reports the effect.
    #[serde(default)]
    pub dry_run: bool,
    /// Reverts even if sidecars reject the change or do not respond.
    #[serde(default)]
    pub force: bool,
}

/// The result of a change of several entries, or of its dry run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SharedChange {
    /// The revision that the change was compared with.
    pub revision: u64,
    /// The entries that differ.
    pub items: Vec<EntryDifference>,
    /// Whether the entries were written.
    pub applied: bool,
    /// Revision of the write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written: Option<u64>,
    /// Why this sidecar does not use the written entries yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending: Option<String>,
    /// Warnings about the entries, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<String>,
    /// The warnings in machine-readable form, by entry.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<ConfigFindings>,
    /// Conflicts that a dry run found, or that `force` overrode.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<EntryConflict>,
    /// The running rollouts that the change ends.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ends: Vec<EndedRollout>,
    /// The votes, if any entry differs.
    #[serde(flatten)]
    pub poll: Option<Poll>,
    /// The rollout that brings the change to the sidecars.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout: Option<RolloutStart>,
    /// What the members have told, in a revert with `before_restore` or `restored`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before_restore: Option<BeforeRestore>,
}

/// The members that were asked what they knew before a restore.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct BeforeRestore {
    /// The members that have kept the newest version of an entry.
    pub known_by: Vec<String>,
    /// The members that have kept an older one.
    pub differing: Vec<String>,
    /// The members that are away, did not respond, or run an older release.
    pub unanswered: Vec<String>,
    /// The keys that are left alone, because they were changed since the restore.
    pub changed_since: Vec<String>,
    /// With `restored`: the keys of the entries that members keep, and give up.
    pub given_up: Vec<String>,
    /// The number of lost access rules whose text no member that has answered has.
    pub missing_rules: usize,
}

impl Document for SharedChange {
    const KIND: Option<&'static str> = Some("SharedChange");
}

impl SharedChange {
    /// The votes of the other sidecars.
    pub fn votes(&self) -> &[super::Vote] {
        self.poll.as_ref().map_or(&[], |poll| &poll.votes)
    }

    /// Whether a vote or a conflict prevents the change, unless it is forced.
    pub fn has_objections(&self) -> bool {
        self.votes().iter().any(super::Vote::is_against) || !self.conflicts.is_empty()
    }
}

/// The result of a revert, or of its dry run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct SharedRevert {
    /// The target revision.
    pub to: u64,
    /// The change that leads to it.
    #[serde(flatten)]
    pub change: SharedChange,
}

impl Document for SharedRevert {
    const KIND: Option<&'static str> = Some("SharedRevert");
}

/// Why an entry must not be changed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct EntryConflict {
    /// Key of the entry.
    pub key: String,
    /// The reason; it does not quote the entry.
    pub reason: String,
}

/// A rollout that a change ends. The sidecars that have its entries lose them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct EndedRollout {
    /// Name of the rollout.
    pub name: String,
    /// A key that both write, or the key of the rollout if a new one replaces it.
    pub key: String,
}

/// Reads `rollout`. Without this, serde would take a list for the values of its keys.
fn rollout_object<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<RolloutRequest>, D::Error> {
    let keys = Option::<Map<String, Value>>::deserialize(deserializer)?;
    keys.map(|keys| serde_json::from_value(keys.into()).map_err(serde::de::Error::custom)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollout_is_an_object() {
        let read = |rollout: &str| {
            let request = serde_json::from_str::<ApplyRequest>(&format!(
                r#"{{"entries": {{}}, "rollout": {rollout}}}"#
            ));
            request.ok().map(|request| request.rollout.is_some())
        };
        assert_eq!(["{}", "null", "[]"].map(read), [Some(true), Some(false), None]);
    }
}
