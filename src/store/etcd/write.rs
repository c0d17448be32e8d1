//! Writes to etcd. A transaction is planned here on the data that was read, and etcd writes its effect only if that
//! data has not changed; otherwise it is planned again. Each write includes a note, so that a repeated write returns
//! its first outcome.

use std::{
    sync::{
        PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{
    EtcdStore,
    layout::{Note, number, settled},
    link::{EtcdFailure, Purpose},
    plan::{Plan, Wanted, gaps},
    proto::{Compare, DeleteRange, LeaseGrant, Operation, Put, Range, Request, Txn},
    read::{PriorWrite, note_of, ranges},
};
use crate::{
    rt::{clock, random},
    store::{CommandResult, LeaseId, OpId, Outcome, Revision, Stay, StoreError, Transaction},
};

/// Maximum and initial pause before a transaction is planned again after a conflict. The actual pause is a random part
/// of it.
const PAUSE: Duration = Duration::from_millis(40);
const FIRST_PAUSE: Duration = Duration::from_millis(2);

/// Minimum lifetime of a note: as long as a replica of the embedded store remembers a write.
pub(super) const REMEMBERED: Duration = Duration::from_secs(15 * 60);
/// How long one lease is used for new notes.
const USED: Duration = Duration::from_secs(15 * 60);

impl EtcdStore {
    pub(super) async fn execute(&self, op: OpId, transaction: &Transaction) -> Result<Outcome, StoreError> {
        // A write with an unknown result may still be in progress. If it would change nothing now, write its note
        // nevertheless, so that it changes nothing later either.
        let doubt = AtomicBool::new(self.0.unsettled.has(op));
        if let Some(plan) = Plan::guessed(transaction)
            && let Some(outcome) = self.attempt(op, &plan, Revision(0), &doubt).await?
        {
            return Ok(outcome);
        }
        let wanted = Wanted::of(transaction);
        let (mut chance, mut pause) = (random::seeded(op.client ^ op.sequence), FIRST_PAUSE);
        loop {
            let seen = match self.known(op, &wanted).await? {
                PriorWrite::Done(outcome) => return Ok(outcome),
                PriorWrite::Not(seen) => seen,
            };
            let plan = Plan::new(transaction, &seen);
            if !plan.has_effect && !doubt.load(Relaxed) {
                return Ok(Outcome { revision: seen.revision, result: plan.result });
            }
            if let Some(outcome) = self.attempt(op, &plan, seen.revision, &doubt).await? {
                return Ok(outcome);
            }
            tokio::time::sleep(pause.mul_f64(chance.f64())).await;
            pause = (pause * 2).min(PAUSE);
        }
    }

    /// Writes only a note that `op` was completed with this result.
    pub(super) async fn note_alone(&self, op: OpId, result: &CommandResult) -> Result<(), StoreError> {
        let plan = Plan::alone(result.clone());
        match self.attempt(op, &plan, Revision(0), &AtomicBool::new(false)).await? {
            Some(outcome) if outcome.result == *result => Ok(()),
            _ => Err(StoreError::mismatch()),
        }
    }

    /// Executes `plan` if nothing has changed since `seen`; returns `None` if something has.
    async fn attempt(
        &self,
        op: OpId,
        plan: &Plan,
        seen: Revision,
        doubt: &AtomicBool,
    ) -> Result<Option<Outcome>, StoreError> {
        let tried = self.write(op, plan, seen, doubt).await;
        if !matches!(tried, Err(EtcdFailure::NoLease)) {
            return Ok(tried?);
        }
        // Either the lease of the notes was revoked early, or the lease of a key does not exist.
        *self.0.notes.lock().unwrap_or_else(PoisonError::into_inner) = None;
        match (self.write(op, plan, seen, doubt).await, plan.lease()) {
            (Err(EtcdFailure::NoLease), Some(lease)) => Err(StoreError::NoLease(lease)),
            (tried, _) => Ok(tried?),
        }
    }

    async fn write(
        &self,
        op: OpId,
        plan: &Plan,
        seen: Revision,
        doubt: &AtomicBool,
    ) -> Result<Option<Outcome>, EtcdFailure> {
        let note_key = self.0.layout.note(op);
        let mut operations = Vec::with_capacity(plan.puts.len() + plan.deletes.len() + 1);
        for (nth, (key, (value, stay))) in plan.puts.iter().enumerate() {
            let lease = match stay {
                Stay::Forever => 0,
                // For etcd, 0 means no lease; for the store, it is a lease that does not exist.
                Stay::Lease(LeaseId(0)) => return Err(EtcdFailure::Store(StoreError::NoLease(LeaseId(0)))),
                Stay::Lease(lease) => lease.0.cast_signed(),
                Stay::Ttl(ttl_ms) => {
                    // Number 0 is for a lease that is granted by itself.
                    self.lease(self.lease_number(op, nth + 1), *ttl_ms).await?.0.cast_signed()
                }
            };
            let put = Put { key: self.0.layout.kv(key.as_str()), value: value.clone(), lease };
            operations.push(Request::Put(put).into());
        }
        operations.extend(plan.deletes.iter().map(|key| {
            let key = self.0.layout.kv(key.as_str());
            Operation::from(Request::DeleteRange(DeleteRange { key, range_end: Vec::new() }))
        }));
        for prefix in &plan.clears {
            operations.extend(self.cleared(prefix, plan));
        }
        let note = Note::new(clock::wall_ms(), &self.1, &plan.result);
        let lease = self.note_lease().await?;
        let noted = Put { key: note_key.clone(), value: note.write().into(), lease };
        operations.push(Request::Put(noted).into());

        let txn = Txn {
            compare: self.guards(&note_key, plan, seen),
            success: operations,
            failure: vec![Request::Range(Range { key: note_key, ..Range::default() }).into()],
        };
        let answer = self.0.link.call_in_doubt(Purpose::Write, doubt, &txn).await?;
        let at = self.0.link.learn(answer.header.as_ref());
        self.0.link.proved();
        if answer.succeeded {
            return Ok(Some(settled(plan.result.clone(), at)));
        }
        let note = ranges(answer).next().and_then(|mut found| found.kvs.pop());
        note.as_ref().map(note_of).transpose()
    }

    /// Returns the conditions for the write: it was not executed before, and the data is unchanged.
    fn guards(&self, note: &[u8], plan: &Plan, seen: Revision) -> Vec<Compare> {
        let layout = &self.0.layout;
        let mut guards = vec![Compare::created(note.to_vec(), 0)];
        let unchanged = plan.unchanged.iter();
        guards.extend(unchanged.map(|(key, at)| Compare::modified(layout.kv(key.as_str()), number(at.0))));
        // Deletions cannot be detected for a whole range: the number of removed keys may include one that another
        // client removed at the same moment.
        guards.extend(plan.clears.iter().map(|prefix| {
            Compare::all_before(layout.kv(prefix), layout.end(prefix), number(seen.0.saturating_add(1)))
        }));
        guards
    }

    /// Returns the operations that remove all keys with `prefix`, except for those being written.
    fn cleared(&self, prefix: &str, plan: &Plan) -> Vec<Operation> {
        let layout = &self.0.layout;
        let gap = |(from, to): (String, Option<String>)| {
            let range_end = to.map_or_else(|| layout.end(prefix), |to| layout.kv(&to));
            Request::DeleteRange(DeleteRange { key: layout.kv(&from), range_end }).into()
        };
        gaps(prefix, plan.puts.keys()).into_iter().map(gap).collect()
    }

    /// Returns the lease for a new note. Concurrent calls may create two.
    async fn note_lease(&self) -> Result<i64, EtcdFailure> {
        let (now, held) = (clock::now(), *self.0.notes.lock().unwrap_or_else(PoisonError::into_inner));
        if let Some((id, _)) = held.filter(|(_, granted)| now.since(*granted) < USED) {
            return Ok(id);
        }
        let seconds = number((REMEMBERED + USED).as_secs());
        let id = self.0.link.call(Purpose::Write, &LeaseGrant { ttl: seconds, id: 0 }).await?.id;
        *self.0.notes.lock().unwrap_or_else(PoisonError::into_inner) = Some((id, now));
        Ok(id)
    }
}
