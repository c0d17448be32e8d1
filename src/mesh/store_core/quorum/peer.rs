//! State of another server: whether it is reachable, its version, and which of the shared records it has.

use super::{merkle::LEAVES, message::Reliability, rules::Reachability};
use crate::key::Key;
use outrigger_types::Mono;

/// State of another server.
#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) reach: Reachability,
    pub(super) gone_since: Option<Mono>,
    pub(super) last_heard: Option<Mono>,
    pub(super) reliability: Option<Reliability>,
    /// Version of the messages that it supports, as last reported; `None` before its first packet.
    pub(super) release: Option<u32>,
    /// Whether it reported a ring without this server.
    pub(super) has_ring_without_us: bool,
    /// Epoch of a ring, and the time up to which all its records are on the replicas by that ring.
    pub(super) settled: Option<(u64, Mono)>,
    /// Time of the next comparison.
    pub(super) next_compare: Mono,
    /// The last complete batch at the start of the current comparison, and the time of that start.
    pub(super) compare_start: (u64, Mono),
    /// Part and key after which the next search for differences begins.
    pub(super) cursor: (usize, Option<Key>),
    /// For each part of the trees: what the other server has too.
    pub(super) synced: Vec<LeafSync>,
}

/// How much of one part another server has.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeafSync {
    /// It has all records up to this batch on disk.
    pub(super) batch: Option<u64>,
    /// It has all records that this server had at this time.
    pub(super) at: Option<Mono>,
}

impl Peer {
    pub(super) fn new(reach: Reachability, now: Mono) -> Self {
        let gone_since = (reach == Reachability::Unreachable).then_some(now);
        Self {
            reach,
            gone_since,
            next_compare: now,
            compare_start: (0, now),
            synced: vec![LeafSync::default(); LEAVES],
            ..Self::default()
        }
    }

    /// The server has all records up to `batch` on disk.
    pub(super) fn mark_all_synced(&mut self, batch: u64) {
        let at = (batch == self.compare_start.0).then_some(self.compare_start.1);
        self.mark_synced(0..LEAVES, LeafSync { batch: Some(batch), at });
    }

    /// The server has reported this of these parts.
    pub(super) fn mark_synced(&mut self, parts: impl Iterator<Item = usize>, reported: LeafSync) {
        for part in parts {
            let state = &mut self.synced[part];
            *state = LeafSync { batch: state.batch.max(reported.batch), at: state.at.max(reported.at) };
        }
    }

    /// Returns whether the server has on disk what `part` contains since `batch`.
    pub(super) fn is_synced(&self, part: usize, batch: u64) -> bool {
        self.synced.get(part).is_some_and(|state| state.batch >= Some(batch))
    }

    /// Returns the latest time such that the server has all records that were here by then.
    pub(super) fn synced_until(&self) -> Option<Mono> {
        self.synced.iter().map(|state| state.at).min().flatten()
    }
}
