//! Converts results of the store to documents. Text values are in `value`, others in `value_base64`.

use std::time::{Duration, UNIX_EPOCH};

use crate::base64;
use outrigger_api::store::{
    EncodedValue, KeyChange, KeyChangeList, KeyMetadata, KeyValue, KeyValueList, OperationReport,
    TransactionReport, VersionedValue,
};
use outrigger_store_core::{
    command::Operation,
    key::{Key, Revision},
    outcome::{self, OperationResult, Page, Versioned},
};

/// A page of keys.
pub fn page(page: &Page) -> KeyValueList {
    KeyValueList {
        revision: Some(page.revision.0),
        items: page.entries.iter().map(|(key, found)| item(key, found)).collect(),
        next: page.next.as_ref().map(Key::to_string),
    }
}

/// Changes, and the revision to continue from: `seen` if all changes fit into the response, else that of the last one in
/// it. Large changes are split over several responses.
pub fn changes(changes: &[outcome::Change], seen: Revision) -> KeyChangeList {
    let included = &changes[..batch_len(changes)];
    let revision = if included.len() == changes.len() { Some(seen) } else { None };
    let last = included.last().map(|change| change.revision);
    KeyChangeList {
        revision: Some(revision.max(last).unwrap_or_default().0),
        items: included.iter().filter(|change| !change.is_placeholder()).map(change).collect(),
    }
}

/// Number of changes in one response: whole revisions, and at least the first one.
fn batch_len(changes: &[outcome::Change]) -> usize {
    let (mut end, mut bytes) = (0, 0);
    for one_revision in changes.chunk_by(|one, next| one.revision == next.revision) {
        let values = one_revision.iter().filter_map(|change| change.after.as_ref());
        bytes += values.map(|after| after.value.len()).sum::<usize>();
        if end > 0 && bytes > MAX_BATCH_BYTES {
            break;
        }
        end += one_revision.len();
    }
    end
}

/// Result of a transaction with its executed `operations`.
pub fn transaction(
    revision: Revision,
    held: bool,
    operations: &[Operation],
    results: &[OperationResult],
) -> TransactionReport {
    let results = operations.iter().zip(results).map(|(one, result)| operation_result(one, result));
    TransactionReport {
        revision: revision.0,
        held,
        results: results.collect(),
        warnings: None,
        pending: None,
    }
}

fn operation_result(operation: &Operation, result: &OperationResult) -> OperationReport {
    let (found, deleted) = match result {
        OperationResult::Got(found) => (found.as_ref().map(value_fields), 0),
        OperationResult::Put => (None, 0),
        OperationResult::Deleted(keys) => (None, *keys),
    };
    match operation {
        Operation::Get(key) => OperationReport::Get { get: key.to_string(), found },
        Operation::Put { key, .. } => OperationReport::Put { put: key.to_string() },
        Operation::Delete(key) => OperationReport::Delete { delete: key.to_string(), deleted },
        Operation::DeletePrefix(prefix) => {
            OperationReport::DeletePrefix { delete_prefix: prefix.clone(), deleted }
        }
    }
}

fn change(change: &outcome::Change) -> KeyChange {
    let after = change.after.as_ref();
    KeyChange {
        change: if after.is_some() { "put" } else { "delete" }.to_owned(),
        key: change.key.to_string(),
        revision: after.map_or(change.revision, |after| after.modified).0,
        at: time(change.at_ms),
        author: Some(change.author.to_string()),
        previous: change.before.as_ref().map(|before| before.modified.0),
        content: after.map(|after| value(&after.value)).unwrap_or_default(),
        metadata: after.map(metadata),
    }
}

/// A time in the log.
pub fn time(at_ms: u64) -> Option<String> {
    // Times after the year 9999 cannot be formatted and are always invalid.
    let at_ms = Some(at_ms).filter(|at_ms| *at_ms < 253_402_300_800_000)?;
    let at = UNIX_EPOCH.checked_add(Duration::from_millis(at_ms))?;
    Some(humantime::format_rfc3339_millis(at).to_string())
}

/// One key with its value and revisions.
pub fn item(key: &Key, found: &Versioned) -> KeyValue {
    let VersionedValue { content, revision, metadata } = value_fields(found);
    KeyValue { key: key.to_string(), content, revision: Some(revision), metadata, stamp: None, session: None }
}

/// The value of a key with its revisions.
pub fn value_fields(found: &Versioned) -> VersionedValue {
    VersionedValue {
        content: value(&found.value),
        revision: found.modified.0,
        metadata: Some(metadata(found)),
    }
}

fn metadata(found: &Versioned) -> KeyMetadata {
    KeyMetadata { created: found.created.0, version: found.version, lease: found.lease.map(|lease| lease.0) }
}

/// A value, as text or in base64.
pub fn value(bytes: &[u8]) -> EncodedValue {
    match std::str::from_utf8(bytes) {
        Ok(text) => EncodedValue { value: Some(text.to_owned()), value_base64: None },
        Err(_) => EncodedValue { value: None, value_base64: Some(base64::encode(bytes)) },
    }
}

/// Most bytes of values in one response to a watch, unless a single revision has more.
const MAX_BATCH_BYTES: usize = 4 << 20;
