//! The leader's check of a write against the quotas, just before it is proposed. The rules are in store_core/quota.rs.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    Command, EmbeddedStore, Kv, Outcome, Request,
    protocol::StoreReply,
    raft::{LeadershipCheck, Node},
    status::QuotaUse,
};
use outrigger_rt::clock;
use outrigger_store_core::{
    quota::{Priority, Quotas, Verdict},
    usage::{Amount, Quota, Usage},
};
use outrigger_types::Mono;

/// What the leader remembers between writes.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    /// Growth of the writes that are proposed and not applied yet.
    pending: Mutex<Usage>,
    /// When each quota last rejected a write, and the space that was left then.
    rejections: Mutex<BTreeMap<Quota, (Mono, Amount)>>,
    /// The last term in which the state had all entries of earlier leaders.
    current_term: AtomicU64,
}

/// Space for a write, until it is applied or given up.
struct Reservation<'a> {
    admission: &'a Admission,
    growth: Usage,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        lock(&self.admission.pending).release(&self.growth);
    }
}

impl Admission {
    /// Waits until the state of `node`, a new leader, has all writes of its predecessors.
    pub(crate) async fn catch_up(&self, node: &Node) -> Result<(), StoreReply<Outcome>> {
        let term = node.term();
        if self.current_term.load(Relaxed) != term {
            node.read_barrier(LeadershipCheck::ReadIndex).await?;
            self.current_term.store(term, Relaxed);
        }
        Ok(())
    }

    /// Judges `command`, and reserves the space if it fits.
    fn judge(&self, kv: &Kv, command: &Command, priority: Priority) -> Verdict {
        let transaction = match &command.request {
            // A repetition must get its first response, also if that write used up the quota.
            Request::Transact(transaction) if !kv.remembers(command.op) => transaction,
            _ => return Verdict::Fits { growth: Usage::default(), needs_admission: false },
        };
        let mut pending = lock(&self.pending);
        let verdict = Quotas::new(kv).judge(transaction, &pending, priority);
        if let Verdict::Fits { growth, .. } = &verdict {
            pending.reserve(growth);
        }
        verdict
    }

    fn record_rejection(&self, kv: &Kv, quota: Quota) {
        let Some(size) = Quotas::new(kv).size(&quota) else { return };
        let (now, left) = (clock::now(), space_left(size, kv.usage().of(&quota)));
        let mut rejections = lock(&self.rejections);
        rejections.retain(|_, (at, _)| now.since(*at) < REJECTION_MEMORY);
        rejections.insert(quota, (now, left));
    }
}

impl EmbeddedStore {
    /// Proposes `command` on `node`, the leader, if it fits into the quotas. Cancel-safe like [`Node::propose`].
    pub(crate) async fn propose_within_quotas(
        &self,
        node: &Node,
        command: Command,
        priority: Priority,
    ) -> Result<StoreReply<Outcome>, StoreReply<Outcome>> {
        #[cfg(feature = "planted-bugs")]
        if crate::planted::is_active(crate::planted::Bug::NoReserve) {
            return Ok(node.propose(command).await);
        }
        let admission = &self.inner.admission;
        let judge = || node.state().read(|kv| admission.judge(kv, &command, priority));
        let mut verdict = judge();
        if !matches!(verdict, Verdict::Fits { .. }) {
            // A response that bypasses the log must be as current as one from it: an earlier attempt of this very
            // write may be on its way.
            node.read_barrier(LeadershipCheck::ReadIndex).await?;
            node.wait_until_applied().await?;
            verdict = judge();
        }
        Ok(match verdict {
            Verdict::Fits { growth, needs_admission } => {
                let _reservation = Reservation { admission, growth };
                let request = match command.request {
                    Request::Transact(transaction) if needs_admission => Request::Admitted(transaction),
                    request => request,
                };
                node.propose(Command { request, ..command }).await
            }
            Verdict::Reads(outcome) => StoreReply::Done(outcome),
            Verdict::Exceeds(quota) => {
                node.state().read(|kv| admission.record_rejection(kv, quota));
                StoreReply::Full
            }
        })
    }

    /// Returns the quotas that are in use, according to the state of `node`.
    pub(crate) fn quota_use(&self, node: &Node) -> Vec<QuotaUse> {
        let now = clock::now();
        let rejections = lock(&self.inner.admission.rejections).clone();
        node.state().read(|kv| {
            let quotas = Quotas::new(kv);
            let describe = |(quota, used): (&Quota, Amount)| {
                let size = quotas.size(quota)?;
                let left = space_left(size, used);
                let still_rejects = |(at, then): &(Mono, Amount)| {
                    now.since(*at) < REJECTION_MEMORY && left.keys <= then.keys && left.bytes <= then.bytes
                };
                Some(QuotaUse {
                    name: quota.to_string(),
                    keys: used.keys.unsigned_abs(),
                    bytes: used.bytes.unsigned_abs(),
                    max_keys: (size.keys != i64::MAX).then_some(size.keys.unsigned_abs()),
                    max_bytes: size.bytes.unsigned_abs(),
                    has_rejected: rejections.get(quota).is_some_and(still_rejects),
                })
            };
            kv.usage().iter().filter_map(describe).collect()
        })
    }
}

fn space_left(size: Amount, used: Amount) -> Amount {
    Amount { keys: size.keys - used.keys, bytes: size.bytes - used.bytes }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How long a quota counts as full after it rejected a write, unless space is freed. Large values are rejected well
/// before the last byte is used.
const REJECTION_MEMORY: Duration = Duration::from_secs(600);
