//! Notes about changes of several entries: the reason, and the votes of the sidecars. The note has one key and is
//! written in the same transaction, so the history of the store has it at the revision of the change.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use outrigger_admin::Problem;
use outrigger_store::{Historical as _, Store, StoreError};
use outrigger_store_core::key::Revision;

/// The key of the note.
pub const BUNDLE_KEY: &str = "outrigger/bundle";
/// The key of the later note with the outcome of requests before and after a change. It has the same prefix as the note
/// above, so that the history keeps both.
pub const NUMBERS_KEY: &str = "outrigger/bundle/numbers";
/// Longest message, in bytes.
const MAX_MESSAGE_LEN: usize = 500;
/// Most names of objecting sidecars in a note; all are counted.
const MAX_OBJECTOR_NAMES: usize = 20;

/// The note. It must not contain texts of entries or reasons of votes, because it is kept for months.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ChangeNote {
    /// `apply` or `revert`.
    pub(super) order: String,
    /// Owner of the applied files.
    pub(super) owner: Option<String>,
    /// Message of the client.
    pub(super) message: Option<String>,
    /// Target revision of a `revert`.
    pub(super) to: Option<Revision>,
    /// Number of changed entries.
    pub(super) entries: usize,
    /// Whether the change was forced despite objections.
    pub(super) forced: bool,
    pub(super) votes: Votes,
    /// Progress of its rollout, if it has one: see `policy::rollout`.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(super) rollout: Value,
    /// Outcome of requests `before` and `after`, if recorded: see `policy::rollout::StatsSummary`.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(super) numbers: Value,
}

/// Number of votes of the other sidecars.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Votes {
    yes: usize,
    no: usize,
    silent: usize,
    /// Sidecars of older versions, which cannot vote.
    untold: usize,
    /// Names of sidecars that voted no or did not respond.
    against: Vec<String>,
}

impl ChangeNote {
    /// Counts the votes of the sidecars.
    pub(super) fn count_votes(&mut self, votes: &Value) {
        for vote in votes.as_array().into_iter().flatten() {
            let (counter, is_against) = match vote["vote"].as_str() {
                Some("yes") => (&mut self.votes.yes, false),
                Some("no") => (&mut self.votes.no, true),
                Some("silent") => (&mut self.votes.silent, true),
                _ => (&mut self.votes.untold, false),
            };
            *counter += 1;
            if is_against && self.votes.against.len() < MAX_OBJECTOR_NAMES {
                self.votes.against.extend(vote["node"].as_str().map(str::to_owned));
            }
        }
    }
}

/// Checks the length of a message.
pub(super) fn validate_message(text: Option<&String>) -> Result<Option<String>, Problem> {
    match text.map(|text| text.trim()) {
        Some(text) if text.len() > MAX_MESSAGE_LEN => {
            Err(Problem::bad_request(format!("`message` is longer than {MAX_MESSAGE_LEN} bytes")))
        }
        text => Ok(text.filter(|text| !text.is_empty()).map(str::to_owned)),
    }
}

/// The notes of changes after `after` and up to `to`, by revision. Notes that the history no longer has are missing.
pub(super) async fn between(store: &Store, after: Revision, to: Revision) -> HashMap<Revision, ChangeNote> {
    let (mut bundles, mut numbers, mut cursor) = (HashMap::<_, ChangeNote>::new(), Vec::new(), after);
    while cursor < to {
        let (changes, reached) = match store.changes(BUNDLE_KEY, cursor).await {
            Ok(found) => found,
            Err(StoreError::Compacted { oldest }) if oldest.0 > cursor.0 + 1 => {
                cursor = Revision(oldest.0 - 1);
                continue;
            }
            Err(_) => break,
        };
        if reached <= cursor {
            break;
        }
        cursor = reached;
        for change in changes {
            let Some(value) = change.after.map(|entry| entry.value) else { continue };
            match change.key.as_str() {
                BUNDLE_KEY => bundles.extend(Some(change.revision).zip(serde_json::from_slice(&value).ok())),
                NUMBERS_KEY => numbers.extend(serde_json::from_slice::<Value>(&value)),
                _ => {}
            }
        }
    }
    for numbers in numbers {
        let revision = Revision(numbers["revision"].as_u64().unwrap_or_default());
        if let Some(bundle) = bundles.get_mut(&revision) {
            bundle.numbers = numbers;
        }
    }
    bundles
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn votes_are_counted_and_dissenting_nodes_are_named_without_their_reasons() {
        let many = (0..30).map(|at| json!({ "node": format!("n{at}"), "vote": "silent", "reason": "late" }));
        let votes = [
            json!({ "node": "a", "vote": "yes" }),
            json!({ "node": "b", "vote": "no", "reason": "x: secret" }),
        ];
        let mut bundle = ChangeNote::default();
        bundle.count_votes(&votes.into_iter().chain(many).collect());
        let serialized = serde_json::to_string(&bundle).unwrap();
        assert!(
            serialized.contains("\"yes\":1,\"no\":1,\"silent\":30,\"untold\":0,\"against\":[\"b\",\"n0\""),
            "{serialized}"
        );
        assert!(!serialized.contains("secret") && serialized.len() < 500, "{serialized}");
    }
}
