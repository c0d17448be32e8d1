//! The value of a *guard*: an entry that says which record has run a request.
//!
//! A record is named by its user, so a repetition with a renewed session does not find it. A guard is named by the request
//! instead, and is written, renewed and deleted in one transaction with its record. It gives nobody a response.

use bytes::Bytes;

/// Returns the value of a guard for the record with the ID `record`.
pub(crate) fn encode(record: &str) -> Bytes {
    format!("{PREFIX}{record}").into()
}

/// Returns the ID of the record; `None` if `value` is not a guard.
pub fn record_id(value: &[u8]) -> Option<&str> {
    str::from_utf8(value).ok()?.strip_prefix(PREFIX)
}

/// No record starts like this, so whoever lists the records of a key passes over guards.
const PREFIX: &str = "of ";
