//! Return of a server that was separated from most others for so long that it may have missed removals whose tombstones
//! are deleted by now. If the others continued without it, it asks them about its old records. It deletes a record only
//! if too many replicas lack it for it to be a confirmed write, and keeps all others.

use std::{collections::BTreeSet, time::Duration};

use super::{
    clock::{MOST_AHEAD, Stamp},
    machine::{Machine, PendingOperation},
    message::{Message, Reliability},
    record::Record,
    rules::{DiskChange, QuorumFailure},
};
use crate::{
    store::core::{key::Key, log_time::millis},
    types::Mono,
};

/// Maximum number of keys that others are asked about at once, and of keys examined in one tick.
const MOST_ASKED: usize = 1024;
const MOST_SEEN: usize = 4096;

/// Progress of asking others about old records.
#[derive(Debug, Default)]
pub(super) struct Asking {
    /// Only records older than this are checked.
    before_ms: u64,
    /// The last key asked about. `is_at_end` is true after the last one.
    at: Option<Key>,
    is_at_end: bool,
    /// Keys that too few replicas could answer for.
    open: BTreeSet<Key>,
    under_way: usize,
    /// Time of the last result.
    progress: Mono,
}

/// A key that may have been removed during the absence.
#[derive(Debug)]
pub(super) struct StaleRecordCheck {
    key: Key,
    stamp: Stamp,
    /// Replicas that do not have the key, and how many of them are required to delete it.
    without: BTreeSet<u64>,
    needed: usize,
}

impl Machine {
    /// Checks whether this server was away for so long that it may have missed removals whose tombstones are deleted.
    pub(super) fn check_absence(&mut self) {
        let away = Duration::from_millis(self.now.wall_ms.saturating_sub(self.together_ms));
        if self.standing == Reliability::Serving && away > self.rules.tombstone_age {
            self.standing = Reliability::Returning;
            (self.returning_since, self.asking) = (self.now.mono, None);
            self.peers.values_mut().for_each(|peer| (peer.says, peer.heard) = (None, None));
            self.give_up();
        }
    }

    /// Aborts all operations that were started before the absence.
    fn give_up(&mut self) {
        self.replaying.clear();
        for (doing, _) in std::mem::take(&mut self.doing).into_values() {
            let (request, failure) = match doing {
                PendingOperation::Write(write) if write.record.is_some() => {
                    (write.request, QuorumFailure::TimedOut)
                }
                PendingOperation::Write(write) => (write.request, QuorumFailure::Returning),
                PendingOperation::Read(read) => (read.request, QuorumFailure::Returning),
                PendingOperation::Scan(scan) => (scan.request, QuorumFailure::Returning),
                PendingOperation::Move(moved) => {
                    self.end_move(&moved);
                    continue;
                }
                PendingOperation::Replay(_)
                | PendingOperation::Collect(_)
                | PendingOperation::StaleRecordCheck(_) => continue,
            };
            self.fail(request, failure);
        }
    }

    /// Continues the return until this server may serve again.
    pub(super) fn continue_recovery(&mut self) {
        let others = self.peers.keys().copied().filter(|node| *node != self.own);
        let silent: Vec<u64> = others.filter(|node| !self.serves(*node)).collect();
        silent.into_iter().for_each(|node| self.send(node, Message::Ping));
        if self.asking.is_none() {
            match self.went_on() {
                None => return,
                Some(false) => return self.serve_again(),
                Some(true) => self.begin_to_ask(),
            }
        }
        self.ask_about_old();
    }

    /// Returns whether this node was heard recently and was never absent.
    fn serves(&self, node: u64) -> bool {
        let says = self.peers.get(&node).and_then(|peer| peer.says);
        says == Some(Reliability::Serving) && self.is_fresh(node)
    }

    /// Returns whether others have continued without this server; `None` while this is unknown. Tombstones that a
    /// server lacks are never deleted while the others still count it as a member. So nothing is lost if all servers
    /// were off for a weekend.
    fn went_on(&self) -> Option<bool> {
        let members = self.rings.current.members();
        let waited = self.now.mono.since(self.returning_since);
        // If all members that it knew are permanently gone, it trusts the nodes that are present instead.
        let may_tell = |node: &u64| members.contains(node) || waited > self.rules.contact * 10;
        let mut without = self.peers.iter().filter(|(_, peer)| peer.is_without).map(|(node, _)| node);
        let is_without = without.any(|node| self.serves(*node) && may_tell(node));
        if is_without {
            #[cfg(test)]
            return Some(self.rules.planted != Some(super::rules::Planted::KeepsOld));
            #[cfg(not(test))]
            return Some(true);
        }
        let is_awaited = |node: &u64| *node != self.own && self.is_there(*node) && !self.is_fresh(*node);
        let is_early = waited < self.rules.contact && members.iter().any(is_awaited);
        (!is_early && self.is_with_most()).then_some(false)
    }

    fn begin_to_ask(&mut self) {
        // A deleted tombstone is older than this, and so is the record that it removed.
        let forgotten = (self.now.wall_ms + MOST_AHEAD).saturating_sub(millis(self.rules.tombstone_age));
        // No other server has the records that were written here during the separation.
        let apart = self.together_ms.saturating_add(millis(self.rules.contact));
        let (before_ms, progress) = (forgotten.min(apart), self.now.mono);
        self.asking = Some(Asking { before_ms, progress, ..Asking::default() });
    }

    fn ask_about_old(&mut self) {
        let Some(mut asking) = self.asking.take() else { return };
        let mut again = if asking.is_at_end { std::mem::take(&mut asking.open) } else { BTreeSet::new() };
        for _ in 0..MOST_SEEN {
            if asking.under_way >= MOST_ASKED {
                break;
            }
            let next = if asking.is_at_end { again.pop_first() } else { self.next_old(&mut asking) };
            let Some(key) = next else { if asking.is_at_end { break } else { continue } };
            self.ask_about(key, &mut asking);
        }
        asking.open.append(&mut again);
        // No more replicas respond: keep the keys, because these may be the last copies.
        let is_stuck = self.now.mono.since(asking.progress) > self.rules.contact;
        let is_over = asking.is_at_end && asking.under_way == 0 && (asking.open.is_empty() || is_stuck);
        self.asking = Some(asking);
        if is_over {
            self.counts.purges += 1;
            self.serve_again();
        }
    }

    /// Returns the next key whose value is old enough to check.
    fn next_old(&self, asking: &mut Asking) -> Option<Key> {
        let is_old = |record: &Record| record.value.is_some() && record.stamp.ms < asking.before_ms;
        let next = self.table.with_prefix("", asking.at.as_ref()).find(|(_, kept)| is_old(&kept.record));
        let next = next.map(|(key, _)| key.clone());
        asking.is_at_end = next.is_none();
        asking.at.clone_from(&next);
        next
    }

    fn ask_about(&mut self, key: Key, asking: &mut Asking) {
        let Some(stamp) = self.table.find(&key).map(|kept| kept.record.stamp) else { return };
        let mut others = self.owners(&key);
        // Any set of this many replicas includes one with each confirmed write.
        let needed = (others.len() + 1).saturating_sub(self.spec(key.as_str()).writes).max(1);
        others.retain(|node| *node != self.own);
        if others.len() < needed {
            return;
        }
        others.retain(|node| self.serves(*node));
        if others.len() < needed {
            asking.open.insert(key);
            return;
        }
        let id = self.new_id();
        for node in others {
            self.send(node, Message::Fetch { id, key: key.clone(), whole: false });
        }
        asking.under_way += 1;
        let doubt = StaleRecordCheck { key, stamp, without: BTreeSet::new(), needed };
        self.wait_for(id, PendingOperation::StaleRecordCheck(doubt), self.rules.again * 3);
    }

    /// Handles the response of another server about a key. Returns whether to wait for more.
    pub(super) fn continue_stale_check(
        &mut self,
        doubt: &mut StaleRecordCheck,
        from: u64,
        message: &Message,
    ) -> bool {
        let Message::Found { stamp, .. } = message else { return true };
        if stamp.is_none() {
            doubt.without.insert(from);
            if doubt.without.len() < doubt.needed {
                return true;
            }
            if self.table.has(&doubt.key, doubt.stamp) {
                self.erase(&doubt.key);
            }
        }
        if let Some(asking) = &mut self.asking {
            asking.under_way -= 1;
            asking.progress = self.now.mono;
            if asking.under_way <= MOST_ASKED / 2 && !asking.is_at_end {
                self.ask_about_old();
            }
        }
        false
    }

    /// Too few servers responded about the key in time.
    pub(super) fn end_stale_check(&mut self, doubt: &StaleRecordCheck) {
        if let Some(asking) = &mut self.asking {
            asking.under_way -= 1;
            asking.open.insert(doubt.key.clone());
        }
    }

    fn serve_again(&mut self) {
        self.asking = None;
        self.standing = Reliability::Serving;
        self.was_together();
    }

    /// Returns the standing to send with `messages`. A node that only asks spreads no records, and would get no
    /// response if it reported that it is returning.
    pub(super) fn reliability_for(&self, messages: &[Message]) -> Reliability {
        let asks = messages.iter().any(|message| matches!(message, Message::Fetch { .. }));
        if asks { Reliability::Serving } else { self.standing }
    }

    pub(super) fn was_together(&mut self) {
        self.together_ms = self.together_ms.max(self.now.wall_ms);
        if self.together_ms.saturating_sub(self.together_written) > millis(self.rules.contact) {
            self.together_written = self.together_ms;
            self.write(DiskChange::Together(self.together_ms));
        }
    }
}
