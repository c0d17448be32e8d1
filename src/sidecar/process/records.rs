//! The shared records that this sidecar has read from the store, and the status of each.

use std::collections::HashSet;

use outrigger_api::sidecar::ConfigFindings;
use outrigger_config::{Record, RecordKind, RecordStatus};
use outrigger_store_core::key::Revision;
use outrigger_telemetry::metrics::SharedMetrics;

/// A record with the revision of its last change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    /// Kind, name and text.
    pub record: Record,
    /// Revision of the store.
    pub revision: Revision,
}

/// All records at one revision of the store, sorted by key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedRecords {
    /// Revision of the store.
    pub revision: Revision,
    /// The records.
    pub items: Vec<StoredRecord>,
}

impl SharedRecords {
    /// The records without their revisions, in the same order.
    pub fn records(&self) -> Vec<Record> {
        self.items.iter().map(|stored| stored.record.clone()).collect()
    }
}

/// The shared configuration and its status on this sidecar.
#[derive(Clone, Debug, Default)]
pub struct SharedView {
    /// Revision of the store.
    pub revision: Revision,
    /// Sorted by key.
    pub records: Vec<SharedRecord>,
}

/// One record.
#[derive(Clone, Debug)]
pub struct SharedRecord {
    /// Kind, name and text.
    pub record: Record,
    /// Revision of the store.
    pub revision: Revision,
    /// Its status on this sidecar.
    pub state: RecordState,
    /// Why it could not be written today, if it is applied all the same.
    pub fault: Option<String>,
}

/// Status of a record.
#[derive(Clone, Debug, PartialEq)]
pub enum RecordState {
    /// Requests are served with it.
    Applied,
    /// It applies to other sidecars.
    Elsewhere,
    /// It is invalid here, and skipped.
    Quarantined {
        /// Reason in one line.
        reason: String,
        /// All findings, as in `outrigger check`.
        findings: Box<ConfigFindings>,
    },
}

impl RecordState {
    /// Value of the metric label `state`.
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Applied => "applied",
            Self::Elsewhere => "elsewhere",
            Self::Quarantined { .. } => "quarantined",
        }
    }
}

impl SharedView {
    /// `statuses` has the results of `records`, in the same order.
    pub fn new(records: &SharedRecords, statuses: &[RecordStatus]) -> Self {
        let item = |(stored, status): (&StoredRecord, &RecordStatus)| SharedRecord {
            record: stored.record.clone(),
            revision: stored.revision,
            fault: status.fault(),
            state: match status {
                RecordStatus::Applied(_) => RecordState::Applied,
                RecordStatus::NotApplicable => RecordState::Elsewhere,
                RecordStatus::Quarantined(findings) | RecordStatus::Widened(findings) => {
                    RecordState::Quarantined {
                        reason: status.reason().unwrap_or_default(),
                        findings: Box::new(findings.to_document()),
                    }
                }
            },
        };
        Self { revision: records.revision, records: records.items.iter().zip(statuses).map(item).collect() }
    }

    /// The record with this name, if it is applied.
    pub fn applied(&self, kind: RecordKind, name: &str) -> Option<&SharedRecord> {
        self.find(kind, name).filter(|record| record.state == RecordState::Applied)
    }

    /// The record with this name.
    pub fn find(&self, kind: RecordKind, name: &str) -> Option<&SharedRecord> {
        self.records.iter().find(|one| one.record.kind == kind && *one.record.name == *name)
    }

    /// Logs each rejected record once per revision, and updates the metrics. `logged` has the records that are already
    /// logged.
    pub fn report_rejections(&self, logged: &mut HashSet<(String, Revision)>, metrics: &SharedMetrics) {
        let mut rejected = HashSet::new();
        for record in &self.records {
            let RecordState::Quarantined { reason, .. } = &record.state else { continue };
            let entry = (record.record.key(), record.revision);
            if !logged.contains(&entry) {
                tracing::error!(
                    key = %entry.0, revision = entry.1.0, %reason,
                    "shared configuration entry rejected; the other entries are applied"
                );
            }
            rejected.insert(entry);
        }
        let (applied, quarantined) = (self.count(&RecordState::Applied), rejected.len());
        metrics.set_records(applied, self.count(&RecordState::Elsewhere), quarantined);
        *logged = rejected;
    }

    fn count(&self, state: &RecordState) -> usize {
        self.records.iter().filter(|record| record.state == *state).count()
    }
}
