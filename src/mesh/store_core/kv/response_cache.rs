//! Remembers recent responses, so that a repeated write is not applied twice.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::super::{
    key::{OpId, Revision},
    outcome::{CommandResult, OperationResult, Outcome},
};

/// How long a response is remembered, in milliseconds of log time.
pub const RESPONSE_TTL_MS: u64 = 15 * 60 * 1000;
/// Maximum number of remembered responses; the oldest are dropped first.
pub(super) const MAX_RESPONSES: usize = 100_000;
/// Maximum size of a response that is remembered whole, in bytes. For a larger one, the results of reads are dropped:
/// each `Got` becomes `None`. A client that repeats a transaction which writes and reads more than this has to read
/// again afterwards.
pub const MAX_RESPONSE_SIZE: usize = 4 * 1024;
/// Maximum size of all responses together, in bytes: results of reads within write transactions must not fill the
/// memory.
pub(super) const MAX_CACHE_BYTES: usize = 64 * 1024 * 1024;

/// The remembered responses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ResponseCache {
    by_op: BTreeMap<OpId, StoredResult>,
    /// Time and id of each response, the oldest first.
    in_order: VecDeque<(u64, OpId)>,
    bytes: usize,
}

/// A response. The result is kept serialized: the bytes are much smaller than the value, and hold no reference to
/// values of the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredResult {
    revision: Revision,
    result: Box<[u8]>,
}

impl ResponseCache {
    /// Returns the remembered response, if any.
    pub(super) fn get(&self, op: OpId) -> Option<Outcome> {
        let stored = self.by_op.get(&op)?;
        let result = postcard::from_bytes(&stored.result).ok()?;
        Some(Outcome { revision: stored.revision, result })
    }

    pub(super) fn contains(&self, op: OpId) -> bool {
        self.by_op.contains_key(&op)
    }

    /// Returns the same responses without the results of their reads.
    pub(super) fn without_values(&self) -> Self {
        let mut stripped = Self::default();
        for (at_ms, op) in &self.in_order {
            if let Some(Outcome { revision, result }) = self.get(*op) {
                stripped.insert(*op, *at_ms, &Outcome { revision, result: without_reads(&result) });
            }
        }
        stripped
    }

    /// Drops responses that are expired at `at_ms`.
    pub(super) fn evict_expired(&mut self, at_ms: u64) {
        while self
            .in_order
            .front()
            .is_some_and(|(stored_ms, _)| stored_ms.saturating_add(RESPONSE_TTL_MS) < at_ms)
        {
            self.evict_oldest();
        }
    }

    /// Remembers the first response to a write.
    pub(super) fn insert(&mut self, op: OpId, at_ms: u64, outcome: &Outcome) {
        let result = encode(&outcome.result);
        self.restore(op, at_ms, StoredResult { revision: outcome.revision, result: result.into() });
        while self.in_order.len() > MAX_RESPONSES || self.bytes > MAX_CACHE_BYTES {
            self.evict_oldest();
        }
    }

    /// Restores an entry of [`ResponseCache::iter`]. Returns whether it was new.
    pub(super) fn restore(&mut self, op: OpId, at_ms: u64, stored: StoredResult) -> bool {
        self.bytes += stored.result.len();
        self.in_order.push_back((at_ms, op));
        self.by_op.insert(op, stored).is_none()
    }

    /// Returns all responses, the oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, OpId, &StoredResult)> {
        self.in_order.iter().filter_map(|(at_ms, op)| Some((*at_ms, *op, self.by_op.get(op)?)))
    }

    fn evict_oldest(&mut self) {
        let Some((_, op)) = self.in_order.pop_front() else { return };
        self.bytes -= self.by_op.remove(&op).map_or(0, |stored| stored.result.len());
    }
}

impl StoredResult {
    /// Returns whether the result is small enough to remember.
    pub(super) fn is_readable(&self) -> bool {
        postcard::from_bytes::<CommandResult>(&self.result).is_ok()
    }
}

fn encode(result: &CommandResult) -> Vec<u8> {
    // The size of the values is enough to decide this, without serializing them.
    if read_bytes(result) <= MAX_RESPONSE_SIZE {
        // Writing to memory does not fail. If it did, empty bytes would be no valid response, and the write would be
        // applied again.
        let bytes = postcard::to_vec(result).unwrap_or_default();
        if bytes.len() <= MAX_RESPONSE_SIZE {
            return bytes;
        }
    }
    postcard::to_vec(&without_reads(result)).unwrap_or_default()
}

fn read_bytes(result: &CommandResult) -> usize {
    let CommandResult::Transacted { results, .. } = result else { return 0 };
    let value = |result: &OperationResult| match result {
        OperationResult::Got(entry) => entry.as_ref().map_or(0, |entry| entry.value.len()),
        OperationResult::Put | OperationResult::Deleted(_) => 0,
    };
    results.iter().map(value).sum()
}

fn without_reads(result: &CommandResult) -> CommandResult {
    let CommandResult::Transacted { held, results } = result else { return result.clone() };
    let strip = |result: &OperationResult| match result {
        OperationResult::Got(_) => OperationResult::Got(None),
        OperationResult::Put => OperationResult::Put,
        OperationResult::Deleted(keys) => OperationResult::Deleted(*keys),
    };
    CommandResult::Transacted { held: *held, results: results.iter().map(strip).collect() }
}
