//! Responses of the store as JSON. Text values are in `value`, others in `value_base64`.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::{base64, response::extend};
use outrigger_api::API;
use outrigger_store_core::{
    command::Operation,
    key::{Key, Revision},
    outcome::{self, OperationResult, Page, Versioned},
};

/// One key.
pub fn entry(key: &Key, found: &Versioned) -> Value {
    let mut document = json!({ "apiVersion": API, "kind": "KeyValue" });
    extend(&mut document, item(key, found));
    document
}

/// A page of keys; `next` is the value of `after` for the next page.
pub fn page(page: &Page) -> Value {
    json!({
        "apiVersion": API,
        "kind": "KeyValueList",
        "revision": page.revision,
        "items": page.entries.iter().map(|(key, found)| item(key, found)).collect::<Vec<_>>(),
        "next": page.next.as_ref().map(Key::as_str),
    })
}

/// Changes, and the revision to continue from: `seen` if all changes fit into the response, else that of the last one in
/// it. Large changes are split over several responses.
pub fn changes(changes: &[outcome::Change], seen: Revision) -> Value {
    let included = &changes[..batch_len(changes)];
    let revision = if included.len() == changes.len() { Some(seen) } else { None };
    let last = included.last().map(|change| change.revision);
    json!({
        "apiVersion": API,
        "kind": "ChangeList",
        "revision": revision.max(last).unwrap_or_default(),
        "items": included.iter().map(change).collect::<Vec<_>>(),
    })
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

/// Result of a put.
pub fn put(revision: Revision) -> Value {
    json!({ "apiVersion": API, "kind": "Write", "revision": revision })
}

/// Result of a delete; the key may not have existed.
pub fn deleted(revision: Revision, deleted: bool) -> Value {
    json!({ "apiVersion": API, "kind": "Write", "revision": revision, "deleted": deleted })
}

/// Result of a transaction with its executed `operations`.
pub fn transaction(
    revision: Revision,
    held: bool,
    operations: &[Operation],
    results: &[OperationResult],
) -> Value {
    json!({
        "apiVersion": API,
        "kind": "Transaction",
        "revision": revision,
        "held": held,
        "results": operations.iter().zip(results).map(|(one, result)| operation_result(one, result)).collect::<Vec<_>>(),
    })
}

fn operation_result(operation: &Operation, result: &OperationResult) -> Value {
    let mut document = match operation {
        Operation::Get(key) => json!({ "get": key }),
        Operation::Put { key, .. } => json!({ "put": key }),
        Operation::Delete(key) => json!({ "delete": key }),
        Operation::DeletePrefix(prefix) => json!({ "delete_prefix": prefix }),
    };
    match result {
        OperationResult::Got(found) => {
            document["found"] = found.as_ref().map_or(Value::Null, value_fields);
        }
        OperationResult::Put => {}
        OperationResult::Deleted(keys) => document["deleted"] = (*keys).into(),
    }
    document
}

fn change(change: &outcome::Change) -> Value {
    let mut document = json!({
        "change": if change.after.is_some() { "put" } else { "delete" },
        "key": change.key,
        "revision": change.revision,
        "at": time(change.at_ms),
        "author": change.author,
        "previous": change.before.as_ref().map(|before| before.modified),
    });
    if let Some(after) = &change.after {
        extend(&mut document, value_fields(after));
    }
    document
}

/// A time in the log.
pub fn time(at_ms: u64) -> Option<String> {
    // Times after the year 9999 cannot be formatted and are always invalid.
    let at_ms = Some(at_ms).filter(|at_ms| *at_ms < 253_402_300_800_000)?;
    let at = UNIX_EPOCH.checked_add(Duration::from_millis(at_ms))?;
    Some(humantime::format_rfc3339_millis(at).to_string())
}

/// One key with its value and revisions.
pub fn item(key: &Key, found: &Versioned) -> Value {
    let mut document = json!({ "key": key });
    extend(&mut document, value_fields(found));
    document
}

/// The value of a key, as text or in base64.
pub fn value_fields(found: &Versioned) -> Value {
    let (name, value) = value(&found.value);
    json!({
        name: value,
        "revision": found.modified,
        "created": found.created,
        "version": found.version,
        "lease": found.lease,
    })
}

/// A value with its name, which depends on whether it is text.
pub fn value(bytes: &[u8]) -> (&'static str, String) {
    match std::str::from_utf8(bytes) {
        Ok(text) => ("value", text.to_owned()),
        Err(_) => ("value_base64", base64::encode(bytes)),
    }
}

/// Most bytes of values in one response to a watch, unless a single revision has more.
const MAX_BATCH_BYTES: usize = 4 << 20;
