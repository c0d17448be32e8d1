//! Background work of a server: tracks which servers are reachable, compares its records with theirs, and delivers
//! hints. Changes of replicas are in handover.rs, the return after a long absence is in recovery.rs.

use std::collections::BTreeMap;

use super::{Machine, PendingOperation};
use crate::{
    key::Key,
    log_time::millis,
    quorum::{
        clock::Stamp,
        merkle::LEAVES,
        message::{KeyRange, Message, Reliability},
        peer::{LeafSync, Peer},
        record::{self, Record},
        ring::Ring,
        rules::{DiskChange, Reachability},
        table::{TableRecord, page},
    },
};

/// Maximum number of parts of a tree compared at once.
const MAX_LEAVES: usize = 8;
/// Maximum number of keys in one message about a part, and in one comparison; the next one continues after them.
const MAX_RANGE_ENTRIES: usize = 512;
const MAX_COMPARED: usize = 8192;
/// Maximum size of the records in one message, in bytes.
const MAX_BYTES: usize = 512 << 10;
/// Maximum number of servers compared with in one tick.
const MAX_PEERS_PER_TICK: usize = 4;
/// Maximum number of hints in transfer to one server.
const MAX_HINTS_IN_FLIGHT: usize = 64;

impl Machine {
    /// Updates the state of all servers from gossip.
    pub(super) fn update_peers(&mut self, peers: &[(u64, Reachability)]) {
        let members = self.rings.current.members().to_vec();
        for node in members.into_iter().chain(peers.iter().map(|(node, _)| *node)) {
            let reach = peers
                .iter()
                .find(|(known, _)| *known == node)
                .map_or(Reachability::Unreachable, |(_, reach)| *reach);
            let peer = self.peers.entry(node).or_insert_with(|| Peer::new(reach, self.now.mono));
            peer.reach = reach;
            peer.gone_since = match reach {
                Reachability::Reachable => None,
                Reachability::Unreachable => peer.gone_since.or(Some(self.now.mono)),
            };
        }
        self.update_ring();
    }

    /// Adds reachable servers to the ring at once. Removes unreachable ones late, and only while most of the others are
    /// reachable: one half of a partitioned mesh must not remove the other.
    fn update_ring(&mut self) {
        if self.reliability == Reliability::Returning {
            return;
        }
        let may_remove = self.has_majority();
        let is_long_gone = |node: &u64| {
            let since = self.peers.get(node).and_then(|peer| peer.gone_since);
            may_remove && since.is_some_and(|since| self.now.mono.since(since) > self.rules.tombstone_age)
        };
        let reachable = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.reach == Reachability::Reachable)
            .map(|(node, _)| *node);
        let known = self.rings.current.members().iter().copied().filter(|node| !is_long_gone(node));
        let ring = Ring::new(known.chain(reachable).chain([self.own_id]));
        if self.rings.change(ring, self.now.mono, self.rules.handover) {
            self.rings_changed();
            self.replan();
        }
    }

    /// Recomputes the trees and the records to hand over after a change of the ring.
    pub(super) fn rings_changed(&mut self) {
        // Both servers now share other records.
        self.peers.values_mut().for_each(|peer| peer.synced.fill(LeafSync::default()));
        let Self { table, rings, specs, .. } = self;
        let spec = |key: &Key| specs.get(record::keyspace(key.as_str())).copied().unwrap_or_default();
        let misplaced = table.rebuild(|key| rings.current.replicas(key.as_str(), spec(key).replicas));
        self.handover.reset(misplaced);
    }

    pub(super) fn is_in_contact(&self, node: u64) -> bool {
        let heard = self.peers.get(&node).and_then(|peer| peer.last_heard);
        heard.is_some_and(|heard| self.now.mono.since(heard) <= self.rules.contact_timeout)
    }

    pub(super) fn has_majority(&self) -> bool {
        let members = self.rings.current.members();
        let heard = members.iter().filter(|node| **node == self.own_id || self.is_in_contact(**node)).count();
        2 * heard > members.len()
    }

    /// Periodic work.
    pub(super) fn tick(&mut self) {
        if self.reliability == Reliability::Returning {
            return self.continue_recovery();
        }
        let has_majority = self.has_majority();
        if has_majority {
            self.record_majority_contact();
        }
        self.update_ring();
        for op in self.table.expire_ops(self.now.wall_ms.saturating_sub(millis(self.rules.op_ttl))) {
            self.write(DiskChange::Op(op, None));
        }
        let ttl_ms = millis(self.rules.hint_ttl);
        while let Some(number) = self.hints.next_to_evict(self.now.wall_ms, ttl_ms, self.rules.max_hint_bytes)
        {
            self.counts.hints_dropped += u64::from(self.remove_hint(number));
        }
        self.start_anti_entropy();
        self.replay_hints();
        self.tick_handover();
        #[cfg(test)]
        if self.rules.planted == Some(crate::quorum::rules::Planted::ForgetsAtOnce) {
            let removed: Vec<Key> =
                self.table.tombstones(u64::MAX, None).map(|(_, key)| key.clone()).collect();
            for key in &removed {
                self.erase(key);
            }
        }
        if has_majority {
            self.collect_tombstones();
        }
    }

    /// Removes a hint. Returns whether it was there.
    fn remove_hint(&mut self, number: u64) -> bool {
        let existed = self.hints.remove(number).is_some();
        if existed {
            self.write(DiskChange::Hint(number, None));
        }
        existed
    }

    fn start_anti_entropy(&mut self) {
        let due: Vec<u64> =
            self.rings.current.members().iter().copied().filter(|node| *node != self.own_id).collect();
        let mut started = 0;
        for node in due {
            let (next, at) = (self.now.mono.after(self.rules.compare_interval), self.closed_batch());
            let peer =
                self.peers.entry(node).or_insert_with(|| Peer::new(Reachability::Unreachable, self.now.mono));
            if peer.next_compare > self.now.mono || started >= MAX_PEERS_PER_TICK {
                continue;
            }
            (peer.next_compare, peer.compare_start) = (next, (at, self.now.mono));
            started += 1;
            let root = self.table.tree(node).root();
            self.send(node, Message::Compare { root, at });
            self.send_settled(node);
        }
    }

    pub(super) fn handle_compare(&mut self, from: u64, root: u64, at: u64) {
        let tree = self.table.tree(from);
        let reply = if tree.root() == root { Message::Same { at } } else { Message::Leaves(tree.0) };
        // Do not confirm records that are not on disk yet.
        let batch = self.last_change();
        self.send_after(batch, from, reply);
    }

    pub(super) fn handle_same(&mut self, from: u64, at: u64) {
        let at = at.min(self.closed_batch());
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.mark_all_synced(at);
        }
    }

    /// Sends the keys and stamps of parts that differ. Sends a limited amount and continues there the next time, so
    /// that all of them are sent eventually, however many there are, even if some difference cannot be repaired.
    pub(super) fn handle_leaves(&mut self, from: u64, leaves: &[u64]) {
        let tree = self.table.tree(from);
        let batch = self.last_change();
        let Some(peer) = self.peers.get_mut(&from) else { return };
        // The first release sends its digests without waiting for its disk.
        let batch = (peer.release >= Some(2)).then_some(batch);
        peer.mark_synced(tree.matching(leaves), LeafSync { batch, at: Some(self.now.mono) });
        peer.next_compare = self.now.mono.after(self.rules.retry_delay);
        let (first, mut after) = std::mem::take(&mut peer.cursor);
        let differing: Vec<usize> = tree.differing(leaves).collect();
        let (before, rest) = differing.split_at(differing.partition_point(|part| *part < first));
        let (mut budget, mut next) = (MAX_COMPARED, (first, None));
        for part in rest.iter().chain(before).take(MAX_LEAVES) {
            let after = after.take().filter(|_| *part == first);
            let mut range = KeyRange { leaf: *part as u32, after, last: None };
            let shared = self.table.in_range(&range).filter(|(key, _)| self.is_shared(key, from));
            let shared = shared.map(|(key, stored)| (key.clone(), stored.record.stamp));
            let entries: Vec<(Key, Stamp)> = shared.take(budget).collect();
            budget -= entries.len();
            range.last = entries.last().map(|(key, _)| key.clone()).filter(|_| budget == 0);
            next = match &range.last {
                Some(last) => (*part, Some(last.clone())),
                None => ((*part + 1) % LEAVES, None),
            };
            self.send_range(from, range, &entries);
            if budget == 0 {
                break;
            }
        }
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.cursor = next;
        }
    }

    /// Sends the keys and stamps of `range`, in several messages if there are many.
    fn send_range(&mut self, to: u64, mut range: KeyRange, mut entries: &[(Key, Stamp)]) {
        while entries.len() > MAX_RANGE_ENTRIES {
            let (page, rest) = entries.split_at(MAX_RANGE_ENTRIES);
            let last = page.last().map(|(key, _)| key.clone());
            let page_range = KeyRange { last: last.clone(), ..range.clone() };
            self.send(to, Message::Range(page_range, page.to_vec()));
            (range.after, entries) = (last, rest);
        }
        self.send(to, Message::Range(range, entries.to_vec()));
    }

    pub(super) fn is_shared(&self, key: &Key, other: u64) -> bool {
        let owners = self.owners(key);
        owners.contains(&self.own_id) && owners.contains(&other)
    }

    /// Sends records that are later here, and requests those that are later there.
    pub(super) fn handle_range(&mut self, from: u64, range: &KeyRange, entries: &[(Key, Stamp)]) {
        let theirs: BTreeMap<&Key, Stamp> = entries.iter().map(|(key, stamp)| (key, *stamp)).collect();
        let is_later = |key: &Key, stored: &TableRecord| {
            theirs.get(key).is_none_or(|stamp| *stamp < stored.record.stamp)
        };
        let later =
            self.table.in_range(range).filter(|(key, stored)| is_later(key, stored)).map(|(key, _)| key);
        let later: Vec<Key> = later.filter(|key| self.is_shared(key, from)).cloned().collect();
        let is_earlier =
            |key: &Key, stamp| self.table.find(key).is_none_or(|stored| stored.record.stamp < stamp);
        let wanted = theirs.iter().filter(|(key, stamp)| is_earlier(key, **stamp)).map(|(key, _)| *key);
        let wanted: Vec<Key> = wanted.filter(|key| self.is_shared(key, from)).cloned().collect();
        self.send_records(from, &later);
        if !wanted.is_empty() {
            self.send(from, Message::Want(wanted));
        }
    }

    /// Sends as many records as one message may contain. The next comparison finds the rest.
    pub(super) fn send_records(&mut self, to: u64, keys: &[Key]) {
        let found = keys.iter().filter_map(|key| Some((key, self.table.find(key)?)));
        let (records, batch, _) = page(found, usize::MAX, MAX_BYTES);
        if !records.is_empty() {
            self.send_after(batch, to, Message::Records(records));
        }
    }

    /// Stores records that are later on another server.
    pub(super) fn handle_records(&mut self, from: u64, records: Vec<(Key, Record)>) {
        for (key, record) in records {
            let is_newer = self.table.find(&key).is_none_or(|stored| record.is_after(&stored.record));
            // The next comparison finds records that are refused here.
            if is_newer && self.is_shared(&key, from) && self.store_record(&key, record).is_ok() {
                self.counts.differences += 1;
            }
        }
    }

    fn replay_hints(&mut self) {
        for target in self.hints.targets() {
            if !self.is_reachable(target) {
                continue;
            }
            let waiting = self
                .hints
                .for_target(target, MAX_HINTS_IN_FLIGHT)
                .filter(|(number, _)| !self.replaying.contains(number));
            let waiting: Vec<_> = waiting.map(|(number, hint)| (number, hint.clone())).collect();
            for (number, hint) in waiting {
                let id = self.new_id();
                self.replaying.insert(number);
                self.wait_for(id, PendingOperation::Replay(number), self.rules.retry_delay);
                self.send(target, Message::Store { id, key: hint.key, record: hint.record });
            }
        }
    }

    /// Handles the response to a hint. Returns whether to wait for more.
    pub(super) fn end_replay(&mut self, number: u64, message: &Message) -> bool {
        // A refused hint stays marked until the timeout, and is then sent again.
        let Message::Stored { .. } = message else { return true };
        self.replaying.remove(&number);
        self.counts.hints_replayed += u64::from(self.remove_hint(number));
        false
    }
}
