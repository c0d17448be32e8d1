//! A write. A quorum write has two steps: it reads the stamps of the replicas, then writes a record with a later stamp,
//! so that a slow clock never loses a write. A repeated write keeps its first stamp. Records for unreachable replicas
//! are kept as hints, which do not count towards the quorum.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    clock::Stamp,
    hints::Hint,
    machine::{Due, Machine, PendingOperation},
    message::{Message, WriteRejection},
    record::Record,
    ring::{reached, replace, union},
    rules::{DiskChange, Level, QuorumFailure, QuorumReply, Spec},
};
use crate::{
    store::core::key::{Key, OpId},
    types::Mono,
};

/// A write in progress.
#[derive(Debug)]
pub(super) struct Write {
    /// Number of its messages.
    id: u64,
    /// Number of the client request; `None` after the response.
    pub(super) request: Option<u64>,
    key: Key,
    op: OpId,
    value: Option<Bytes>,
    spec: Spec,
    is_eventual: bool,
    sets: Vec<Vec<u64>>,
    /// Replicas that have reported their stamp.
    told: BTreeSet<u64>,
    /// The latest of these stamps, and whether its record has a value.
    latest: Option<Stamp>,
    existed: bool,
    /// Stamp with which the same write was applied before.
    known: Option<Stamp>,
    /// The record to write, once its stamp is chosen. From then on, any replica may have it.
    pub(super) record: Option<Record>,
    acks: BTreeSet<u64>,
    refused: BTreeMap<u64, WriteRejection>,
    hinted: BTreeSet<u64>,
    deadline: Mono,
}

impl Machine {
    pub(super) fn begin_write(
        &mut self,
        request: u64,
        key: Key,
        op: OpId,
        value: Option<Bytes>,
        level: Level,
    ) {
        let spec = self.spec(key.as_str());
        let mut write = Write {
            id: self.new_id(),
            request: Some(request),
            sets: self.sets(&key),
            key,
            op,
            value,
            spec,
            is_eventual: level == Level::Eventual,
            told: BTreeSet::new(),
            latest: None,
            existed: false,
            known: None,
            record: None,
            acks: BTreeSet::new(),
            refused: BTreeMap::new(),
            hinted: BTreeSet::new(),
            deadline: self.now.mono.after(spec.write_timeout),
        };
        if write.is_eventual {
            write.known = self.table.known(op);
            self.decide(&mut write);
            if write.record.is_some() {
                // A replica that has not responded after half of the time counts as unreachable.
                self.wait_for(write.id, PendingOperation::Write(write), spec.write_timeout / 2);
            }
            return;
        }
        let can_reach = reached(&write.sets, spec.writes.max(spec.reads), |node| self.is_there(node));
        #[cfg(any(test, feature = "planted-bugs"))]
        let can_reach = can_reach || self.rules.planted == Some(super::rules::Planted::HintsCount);
        if !can_reach {
            return self.fail(request, QuorumFailure::NoQuorum);
        }
        let replicas = union(&write.sets);
        self.contact(&mut write, replicas);
        self.wait_for(write.id, PendingOperation::Write(write), spec.write_timeout);
    }

    /// Contacts additional replicas after a change of the rings.
    pub(super) fn replan_write(&mut self, write: &mut Write) {
        let joined = replace(&mut write.sets, self.sets(&write.key));
        self.contact(write, joined);
    }

    /// Sends the record to these replicas, or asks for their stamps while there is no record yet.
    fn contact(&mut self, write: &mut Write, nodes: Vec<u64>) {
        for node in nodes {
            let (id, key) = (write.id, write.key.clone());
            match &write.record {
                None => self.send(node, Message::Ask { id, key, op: write.op }),
                Some(record) if self.is_there(node) => {
                    self.send(node, Message::Store { id, key, record: record.clone() });
                }
                Some(_) => self.hint(write, node),
            }
        }
    }

    /// Sends the stamp of this replica for a write.
    pub(super) fn send_stamp(&mut self, to: u64, id: u64, key: &Key, op: OpId) {
        let kept = self.table.find(key);
        let batch = kept.map_or(0, |kept| kept.batch);
        let stamp = kept.map(|kept| kept.record.stamp);
        let is_live = kept.is_some_and(|kept| kept.record.value.is_some());
        let of_kept = kept.filter(|kept| kept.record.op == op).map(|kept| kept.record.stamp);
        let known = of_kept.or_else(|| self.table.known(op));
        self.send_after(batch, to, Message::Told { id, stamp, is_live, known });
    }

    /// Handles a response to a write. Returns whether to wait for more.
    pub(super) fn continue_write(&mut self, write: &mut Write, from: u64, message: &Message) -> bool {
        match *message {
            Message::Told { stamp, is_live, known, .. } if write.record.is_none() => {
                write.told.insert(from);
                (write.latest, write.existed) = (write.latest, write.existed).max((stamp, is_live));
                write.known = write.known.max(known);
                if reached(&write.sets, write.spec.reads, |node| write.told.contains(&node)) {
                    self.decide(write);
                }
            }
            Message::Stored { .. } => {
                write.acks.insert(from);
            }
            Message::Refused { why, .. } => {
                write.refused.insert(from, why);
            }
            _ => {}
        }
        self.try_finish_write(write)
    }

    /// Chooses the stamp, and sends the record.
    fn decide(&mut self, write: &mut Write) {
        let wall_ms = self.now.wall_ms;
        let stamp = match (write.known, write.latest) {
            (Some(known), _) => Ok(known),
            (None, Some(latest)) => {
                self.clock.observe(latest, wall_ms).and_then(|()| self.clock.next(wall_ms))
            }
            (None, None) => self.clock.next(wall_ms),
        };
        let Ok(stamp) = stamp else { return self.fail(write.request.take(), QuorumFailure::Clock) };
        write.record = Some(Record { stamp, op: write.op, value: write.value.take() });
        let replicas = union(&write.sets);
        self.contact(write, replicas);
    }

    /// Keeps the record for an unreachable replica.
    fn hint(&mut self, write: &mut Write, to: u64) {
        if let Some(record) = &write.record
            && write.hinted.insert(to)
        {
            let hint = Hint { to, key: write.key.clone(), record: record.clone(), at_ms: self.now.wall_ms };
            let number = self.hints.add(hint.clone());
            let batch = self.write(DiskChange::Hint(number, Some(hint)));
            self.counts.hints_queued += 1;
            self.after_batch(batch, Due::Hinted(write.id));
        }
    }

    /// A hint of this write is on disk.
    pub(super) fn hinted(&mut self, id: u64) {
        let Some((PendingOperation::Write(mut write), due)) = self.doing.remove(&id) else { return };
        if write.is_eventual {
            self.succeed(&mut write);
        }
        #[cfg(any(test, feature = "planted-bugs"))]
        if self.rules.planted == Some(super::rules::Planted::HintsCount) {
            write.acks.append(&mut write.hinted.clone());
        }
        if self.try_finish_write(&mut write) {
            self.doing.insert(id, (PendingOperation::Write(write), due));
        }
    }

    /// Responds to the client if the result is known. Returns whether to wait for more.
    fn try_finish_write(&mut self, write: &mut Write) -> bool {
        if write.record.is_none() {
            return write.request.is_some();
        }
        let has = |node: u64| write.acks.contains(&node);
        let may = |node: u64| has(node) || !write.refused.contains_key(&node);
        let is_done = match write.is_eventual {
            true => !write.acks.is_empty(),
            false => reached(&write.sets, write.spec.writes, has),
        };
        if is_done {
            self.succeed(write);
        } else if !write.is_eventual && !reached(&write.sets, write.spec.writes, may) {
            let is_full = write.refused.values().any(|why| *why == WriteRejection::Full);
            self.fail(write.request.take(), if is_full { QuorumFailure::Full } else { QuorumFailure::Clock });
        }
        let is_settled = |node: &u64| {
            write.acks.contains(node) || write.hinted.contains(node) || write.refused.contains_key(node)
        };
        // An eventual write that waits for its hint to be written is not finished.
        write.request.is_some() || !union(&write.sets).iter().all(is_settled)
    }

    fn succeed(&mut self, write: &mut Write) {
        if let Some(record) = &write.record {
            self.answer(write.request.take(), QuorumReply::Written(record.stamp, write.existed));
        }
    }

    /// Handles the timeout, or the end of its first half. Returns the deadline if the write continues.
    pub(super) fn end_write(&mut self, write: &mut Write) -> Option<Mono> {
        for node in union(&write.sets) {
            if !write.acks.contains(&node) && !write.refused.contains_key(&node) {
                self.hint(write, node);
            }
        }
        if self.now.mono < write.deadline {
            return Some(write.deadline);
        }
        let failure = match write.record {
            Some(_) if write.is_eventual && !write.refused.is_empty() => QuorumFailure::Clock,
            Some(_) => QuorumFailure::TimedOut,
            None => QuorumFailure::NoQuorum,
        };
        self.fail(write.request.take(), failure);
        None
    }
}
