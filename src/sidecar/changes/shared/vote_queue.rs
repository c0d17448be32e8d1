//! Lets a sidecar evaluate one ballot at a time, because each evaluation processes the whole configuration.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
};

use http::StatusCode;
use tokio::sync::{Semaphore, SemaphorePermit};

use outrigger_rpc::Refusal;

/// Most pending votes per node, so that a node with several changes does not block the others.
const MAX_WAITING: usize = 4;

/// Queue of votes.
#[derive(Debug)]
pub(super) struct VoteQueue {
    semaphore: Semaphore,
    /// Number of waiting and running calls of each node.
    waiting: Mutex<HashMap<u64, usize>>,
}

impl Default for VoteQueue {
    fn default() -> Self {
        Self { semaphore: Semaphore::new(1), waiting: Mutex::default() }
    }
}

/// The right to vote, until it is dropped.
pub(super) struct VotePermit<'l> {
    _slot: QueueSlot<'l>,
    _permit: Option<SemaphorePermit<'l>>,
}

struct QueueSlot<'l> {
    queue: &'l VoteQueue,
    node: u64,
}

impl VoteQueue {
    /// Waits until a vote for `node` may run. Cancel-safe: a dropped call frees its place.
    ///
    /// # Errors
    /// If too many calls of the node are pending.
    pub(super) async fn acquire(&self, node: u64) -> Result<VotePermit<'_>, Refusal> {
        let waiting = self.reserve(node)?;
        Ok(VotePermit { _permit: self.semaphore.acquire().await.ok(), _slot: waiting })
    }

    fn reserve(&self, node: u64) -> Result<QueueSlot<'_>, Refusal> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let count = waiting.entry(node).or_default();
        if *count >= MAX_WAITING {
            let reason = "it is asked about too many changes at once";
            return Err(Refusal::new(StatusCode::TOO_MANY_REQUESTS, reason));
        }
        *count += 1;
        Ok(QueueSlot { queue: self, node })
    }
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        let mut waiting = self.queue.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = waiting.get_mut(&self.node) {
            *count -= 1;
            if *count == 0 {
                waiting.remove(&self.node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn votes_run_one_at_a_time_and_one_caller_cannot_fill_the_queue() {
        let queue = VoteQueue::default();
        let first = queue.acquire(1).await.ok().unwrap();
        let more: Vec<_> = (1..MAX_WAITING).map(|_| queue.reserve(1).ok().unwrap()).collect();
        assert!(queue.acquire(1).await.is_err_and(|refusal| refusal.status == StatusCode::TOO_MANY_REQUESTS));
        let mut other = Box::pin(queue.acquire(2));
        assert!(futures_util::poll!(&mut other).is_pending());
        drop(first);
        assert!(other.await.is_ok() && queue.reserve(1).is_ok());
        drop(more);
        assert!(queue.waiting.lock().unwrap().is_empty());
    }
}
