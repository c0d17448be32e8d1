//! The latest time at which a node is known to have had all committed entries.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use serde::{Deserialize, Deserializer, Serialize};

use super::status::Warnings;
use outrigger_types::Mono;

/// Time up to which the state of this node is complete.
#[derive(Debug, Default)]
pub(super) struct Freshness(AtomicU64);

impl Freshness {
    /// Records that everything committed before `at` is on this node. Earlier times than the recorded one have no
    /// effect.
    pub(super) fn confirm(&self, at: Mono) {
        self.0.fetch_max(at.as_nanos(), Relaxed);
    }

    /// Returns the maximum age of the state; `None` if it was never known.
    pub(super) fn age(&self, now: Mono) -> Option<Duration> {
        let at = self.0.load(Relaxed);
        (at != 0).then(|| now.since(Mono::from_nanos(at)))
    }
}

/// A committed index, and when it was current.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CommitFreshness {
    /// Everything committed before that time is at or before this log entry.
    pub(super) committed: u64,
    /// Time since a quorum last confirmed the leader, at the time of the response.
    pub(super) age_ms: u64,
    /// Earlier releases neither send nor read this field.
    #[serde(deserialize_with = "if_present", skip_serializing_if = "is_empty")]
    pub(super) warnings: Warnings,
}

#[expect(clippy::unnecessary_wraps, reason = "serde requires this signature")]
fn if_present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Warnings, D::Error> {
    Ok(Warnings::deserialize(deserializer).unwrap_or_default())
}

fn is_empty(warnings: &Warnings) -> bool {
    *warnings == Warnings::default()
}
