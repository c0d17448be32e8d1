//! Quotas, which keep applications, the idempotency records of each service and the mesh from using up each other's
//! space. The leader checks them before it proposes a write, so they are no part of what replicas must agree on
//! (docs/internals/adr/0050).

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Deserialize;

use crate::{
    command::{MAX_REMOVED, Operation, Transaction},
    key::Key,
    kv::{Kv, MAX_LEASES},
    outcome::{CommandResult, OperationResult, Outcome},
    usage::{Amount, Quota, Usage, signed},
};

/// Key of the [`RecordQuotas`]. If it is missing or cannot be parsed, the defaults apply.
pub const QUOTAS_KEY: &str = "outrigger/quotas";

/// Space for idempotency records, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RecordQuotas {
    /// For all services together.
    pub idempotency: u32,
    /// For each service.
    pub idempotency_per_service: u32,
}

impl Default for RecordQuotas {
    /// An hour of 50 records a second with responses of 1 kB takes less than 80 % of a service's quota. Two services
    /// that use up theirs leave a quarter to the others.
    fn default() -> Self {
        Self { idempotency: 1024 << 20, idempotency_per_service: 384 << 20 }
    }
}

impl RecordQuotas {
    /// Parses the value of [`QUOTAS_KEY`].
    ///
    /// # Errors
    /// If the value is not valid.
    pub fn read(value: &[u8]) -> Result<Self, String> {
        let quotas: Self = serde_json::from_slice(value).map_err(|error| {
            format!("expected {{\"idempotency\": BYTES, \"idempotency_per_service\": BYTES}}: {error}")
        })?;
        let is_valid = |bytes: u32| (64 << 10..=2048 << 20).contains(&bytes);
        if is_valid(quotas.idempotency) && is_valid(quotas.idempotency_per_service) {
            Ok(quotas)
        } else {
            Err("a quota of idempotency records must be 64 KiB to 2 GiB".to_owned())
        }
    }
}

/// Who writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// Any member.
    Member,
    /// The operator, or the leader itself: members cannot keep them from steering, even by filling [`Quota::Mesh`].
    Steering,
}

/// What the leader does with a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It proposes it.
    Fits {
        /// The most that it may add.
        growth: Usage,
        /// Whether it must be proposed as [`Request::Admitted`](crate::command::Request::Admitted).
        needs_admission: bool,
    },
    /// Its comparisons choose a branch that only reads, with this outcome. It is not proposed, because by then they
    /// might choose the other one, which does not fit.
    Reads(Outcome),
    /// It is rejected.
    Exceeds(Quota),
}

/// The quotas of a store.
#[derive(Clone, Copy, Debug)]
pub struct Quotas<'a> {
    kv: &'a Kv,
    records: RecordQuotas,
}

impl<'a> Quotas<'a> {
    /// Returns the quotas that `kv` defines.
    pub fn new(kv: &'a Kv) -> Self {
        let stored = Key::new(QUOTAS_KEY).ok().and_then(|key| RecordQuotas::read(&kv.get(&key)?.value).ok());
        Self { kv, records: stored.unwrap_or_default() }
    }

    /// Returns the size of `quota`, with `i64::MAX` keys if their number is free; `None` if it does not apply.
    pub fn size(&self, quota: &Quota) -> Option<Amount> {
        let bytes = |bytes: i64| Some(Amount { keys: i64::MAX, bytes });
        let limits = self.kv.limits();
        match quota {
            Quota::Applications => Some(Amount { keys: signed(limits.keys), bytes: signed(limits.bytes) }),
            Quota::Mesh => bytes(MESH_BYTES),
            Quota::Records => bytes(self.records.idempotency.into()),
            Quota::Service(_) => bytes(self.records.idempotency_per_service.into()),
            Quota::Total => None,
        }
    }

    /// Judges `transaction`. `pending` is the growth of those that are proposed and not applied yet. What does not grow
    /// always fits.
    pub fn judge(&self, transaction: &Transaction, pending: &Usage, priority: Priority) -> Verdict {
        // A rehearsal is to fail like the transaction that it stands for.
        let held = transaction.is_rehearsal()
            || transaction.compare.iter().all(|compare| compare.holds(self.kv.get(&compare.key)));
        let (then, otherwise) = (&transaction.then, &transaction.otherwise);
        let (chosen, other) = if held { (then, otherwise) } else { (otherwise, then) };
        let changes = [self.change(chosen), self.change(other)];
        if let Some(quota) = changes.iter().find_map(|change| self.exceeded(change, pending, priority)) {
            let read = |operation: &Operation| match operation {
                Operation::Get(key) => Some(OperationResult::Got(self.kv.get(key).cloned())),
                Operation::Put { .. } | Operation::Delete(_) | Operation::DeletePrefix(_) => None,
            };
            let Some(results) = chosen.iter().map(read).collect() else { return Verdict::Exceeds(quota) };
            let result = CommandResult::Transacted { held, results };
            return Verdict::Reads(Outcome { revision: self.kv.revision(), result });
        }
        let mut growth = Usage::default();
        changes.iter().for_each(|change| growth.reserve(change));
        let needs_admission = self.may_reach_limits(transaction, pending);
        Verdict::Fits { growth, needs_admission }
    }

    /// Returns how `operations` change the usage if they put anything.
    fn change(&self, operations: &'a [Operation]) -> Usage {
        let mut change = Usage::default();
        if !operations.iter().any(is_put) {
            return change;
        }
        let mut values: BTreeMap<&Key, Option<&Bytes>> = BTreeMap::new();
        let mut removals_left = MAX_REMOVED;
        for operation in operations {
            match operation {
                Operation::Get(_) => {}
                Operation::Put { key, value, .. } => drop(values.insert(key, Some(value))),
                Operation::Delete(key) => drop(values.insert(key, None)),
                Operation::DeletePrefix(prefix) => {
                    values.retain(|key, value| value.is_none() || !key.as_str().starts_with(prefix));
                    for (key, _) in self.kv.with_prefix(prefix).take(removals_left) {
                        values.insert(key, None);
                        removals_left -= 1;
                    }
                }
            }
        }
        for (key, after) in values {
            change.count(key, self.kv.get(key).map(|entry| &entry.value), after);
        }
        change
    }

    fn exceeded(&self, change: &Usage, pending: &Usage, priority: Priority) -> Option<Quota> {
        let is_exceeded = |(quota, added): &(&Quota, Amount)| {
            let Some(size) = self.size(quota) else { return false };
            let headroom = match quota {
                Quota::Mesh if priority == Priority::Steering => return false,
                Quota::Mesh | Quota::Records | Quota::Service(_) if added.keys <= 0 => HEADROOM,
                Quota::Applications | Quota::Mesh | Quota::Records | Quota::Service(_) | Quota::Total => 0,
            };
            let (used, pending) = (self.kv.usage().of(quota), pending.of(quota));
            (added.keys > 0 && used.keys + pending.keys + added.keys > size.keys)
                || (added.bytes > 0 && used.bytes + pending.bytes + added.bytes > size.bytes + headroom)
        };
        change.iter().find(is_exceeded).map(|(quota, _)| quota.clone())
    }

    /// Returns whether replicas might reject `transaction` by their limits for all keys together.
    fn may_reach_limits(&self, transaction: &Transaction, pending: &Usage) -> bool {
        let puts = transaction.then.iter().chain(&transaction.otherwise).filter(|one| is_put(one)).count();
        let (pending, line) = (pending.of(&Quota::Total), self.below_reserve());
        puts > 0
            && (signed(self.kv.len() + puts) + pending.keys > line.keys
                || signed(self.kv.bytes() + transaction.size()) + pending.bytes > line.bytes
                || signed(self.kv.lease_count() + puts) + pending.keys > without_reserve(MAX_LEASES))
    }

    fn below_reserve(&self) -> Amount {
        let limits = self.kv.limits();
        Amount { keys: without_reserve(limits.keys), bytes: without_reserve(limits.bytes) }
    }
}

fn is_put(operation: &Operation) -> bool {
    matches!(operation, Operation::Put { .. })
}

/// The reserve is a sixteenth: by default 8 MiB, several times what the shared entries may take.
fn without_reserve(limit: usize) -> i64 {
    signed(limit - limit / 16)
}

/// As much as the whole store of release 0.2.0 held by default.
const MESH_BYTES: i64 = 128 << 20;
/// Space beyond a quota for keys that exist: a request that runs can store its response, and an entry can be corrected.
const HEADROOM: i64 = 16 << 20;
