//! State of another server: whether it is reachable, its version, and which of the shared records it has.

use super::{merkle::LEAVES, message::Reliability, rules::Reach};
use crate::{store::core::key::Key, types::Mono};

/// State of another server.
#[derive(Debug, Default)]
pub(super) struct Peer {
    pub(super) reach: Reach,
    pub(super) gone_since: Option<Mono>,
    pub(super) heard: Option<Mono>,
    pub(super) says: Option<Reliability>,
    /// Version of the messages that it supports, as last reported; `None` before its first packet.
    pub(super) release: Option<u32>,
    /// Whether it reported a ring without this server.
    pub(super) is_without: bool,
    /// Epoch of a ring, and the time up to which all its records are on the replicas by that ring.
    pub(super) settled: Option<(u64, Mono)>,
    /// Time of the next comparison.
    pub(super) compare: Mono,
    /// The last complete batch at the start of the current comparison, and the time of that start.
    pub(super) asked: (u64, Mono),
    /// Part and key after which the next search for differences begins.
    pub(super) next: (usize, Option<Key>),
    /// For each part of the trees: what the other server has too.
    pub(super) same: Vec<Same>,
}

/// How much of one part another server has.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Same {
    /// It has all records up to this batch on disk.
    pub(super) batch: Option<u64>,
    /// It has all records that this server had at this time.
    pub(super) at: Option<Mono>,
}

impl Peer {
    pub(super) fn new(reach: Reach, now: Mono) -> Self {
        let gone_since = (reach == Reach::Gone).then_some(now);
        Self {
            reach,
            gone_since,
            compare: now,
            asked: (0, now),
            same: vec![Same::default(); LEAVES],
            ..Self::default()
        }
    }

    /// The server has all records up to `batch` on disk.
    pub(super) fn has_all(&mut self, batch: u64) {
        let at = Some(self.asked.1).filter(|_| batch == self.asked.0);
        self.has_parts(0..LEAVES, Same { batch: Some(batch), at });
    }

    /// The server has reported this of these parts.
    pub(super) fn has_parts(&mut self, parts: impl Iterator<Item = usize>, told: Same) {
        for part in parts {
            let same = &mut self.same[part];
            *same = Same { batch: same.batch.max(told.batch), at: same.at.max(told.at) };
        }
    }

    /// Returns whether the server has on disk what `part` contains since `batch`.
    pub(super) fn has(&self, part: usize, batch: u64) -> bool {
        self.same.get(part).is_some_and(|same| same.batch >= Some(batch))
    }

    /// Returns the latest time such that the server has all records that were here by then.
    pub(super) fn has_all_of(&self) -> Option<Mono> {
        self.same.iter().map(|same| same.at).min().flatten()
    }
}
