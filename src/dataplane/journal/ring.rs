//! The latest failed and slow requests. Each caller, service and kind of failure has a queue of its own, and the
//! largest queue makes room, so that a flood of one kind does not displace the rare failure that somebody looks for.

use std::{collections::VecDeque, hash::BuildHasher as _, sync::Arc};

use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::Entry;
use outrigger_types::Flag;

/// Why a request is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kept {
    /// It failed, was rejected by a sidecar, or was cancelled.
    Failed,
    /// The application responded with a 4xx or its like in gRPC. It may pass on a rejection that it got itself.
    Refused,
    /// It was slow, or needed several attempts.
    Delayed,
}

#[derive(Debug, Default)]
pub(crate) struct Ring {
    /// By a hash of names that no client chooses. Kinds that collide only share a queue.
    queues: FxHashMap<u64, Queue>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Queue {
    entries: VecDeque<Arc<Entry>>,
    bytes: usize,
}

impl Ring {
    pub(crate) fn push(&mut self, entry: Arc<Entry>, kept: Kept) {
        // A route that answers by itself may have no service.
        let route = matches!(entry.flag, Flag::Direct | Flag::Fault).then(|| entry.texts().route);
        let kind = (entry.flag, entry.transfer.is_some(), entry.is_from_visitor, kept);
        let own = FxBuildHasher.hash_one((entry.call(), route, kind));
        let queue = self.queues.entry(own).or_default();
        queue.bytes += entry.size();
        self.bytes += entry.size();
        queue.entries.push_back(entry);
        while self.bytes > MAX_BYTES {
            // In a flood this spares the search.
            let has_its_share = self.queues.get(&own).is_some_and(|queue| {
                queue.entries.len() > 1 && queue.bytes >= MAX_BYTES / self.queues.len().min(MAX_SHARES)
            });
            let key = if has_its_share { Some(own) } else { self.largest() };
            if key.and_then(|key| self.pop(key)).is_none() {
                return;
            }
        }
        if self.queues.len() > MAX_QUEUES {
            let idle =
                self.queues.iter().min_by_key(|(_, queue)| queue.entries.back().map(|entry| entry.ended));
            let idle = idle.map(|(key, _)| *key).and_then(|key| self.queues.remove(&key));
            self.bytes -= idle.map_or(0, |queue| queue.bytes);
        }
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.queues.values().flat_map(|queue| &queue.entries)
    }

    pub(crate) fn latest(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.queues.values().filter_map(|queue| queue.entries.back())
    }

    fn largest(&self) -> Option<u64> {
        self.queues.iter().max_by_key(|(_, queue)| queue.bytes).map(|(key, _)| *key)
    }

    fn pop(&mut self, key: u64) -> Option<()> {
        let queue = self.queues.get_mut(&key)?;
        let size = queue.entries.pop_front()?.size();
        queue.bytes -= size;
        self.bytes -= size;
        if queue.entries.len() < queue.entries.capacity() / 4 {
            queue.entries.shrink_to_fit();
        }
        Some(())
    }
}

/// 2,000 to 4,000 requests. With the rounding of the allocator, below 2 MB.
pub(crate) const MAX_BYTES: usize = 1000 * 1000;
/// Bounds the search for the largest queue.
const MAX_QUEUES: usize = 256;
/// A queue may grow at the cost of larger ones until it has at least one of so many parts.
const MAX_SHARES: usize = 4;
