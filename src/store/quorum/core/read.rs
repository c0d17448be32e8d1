//! A read. The nearest replica returns the record, the others only its stamp. Outdated replicas are repaired: before
//! the response for a quorum read, otherwise after it.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    clock::Stamp,
    machine::{MOST_BACKGROUND, Machine, PendingOperation},
    message::Message,
    record::Record,
    ring::{reached, replace, union},
    rules::{Level, QuorumFailure, QuorumReply, Spec},
};
use crate::store::core::{key::Key, log_time::millis};

/// A read in progress.
#[derive(Debug)]
pub(super) struct PendingRead {
    /// Number of its messages.
    id: u64,
    /// Number of the client request; `None` after the response.
    pub(super) request: Option<u64>,
    key: Key,
    level: Level,
    spec: Spec,
    sets: Vec<Vec<u64>>,
    /// Stamps reported by the replicas.
    answers: BTreeMap<u64, Option<Stamp>>,
    /// The latest record received.
    best: Option<Record>,
    /// Replicas that were asked for the record itself.
    asked: BTreeSet<u64>,
    /// Replicas to which a record was sent for repair, and its stamp.
    repaired: BTreeMap<u64, Stamp>,
    /// Replicas that have confirmed the repair.
    stored: BTreeSet<u64>,
}

impl Machine {
    pub(super) fn begin_read(&mut self, request: u64, key: Key, level: Level) {
        #[cfg(test)]
        let level = match level {
            Level::Session(_) if self.rules.planted == Some(super::rules::Planted::IgnoresSession) => {
                Level::Session(super::session::Floor::default())
            }
            other => other,
        };
        let spec = self.spec(key.as_str());
        let sets = self.sets(&key);
        if level == Level::Quorum && !reached(&sets, spec.reads, |node| self.is_there(node)) {
            return self.fail(request, QuorumFailure::NoQuorum);
        }
        let id = self.new_id();
        let replicas = union(&sets);
        let nearest = Some(self.own).filter(|own| replicas.contains(own));
        let nearest = nearest.or_else(|| replicas.iter().copied().find(|node| self.is_there(*node)));
        // A server without a replica uses the first response that arrives.
        let is_any = nearest != Some(self.own) && level != Level::Quorum;
        for node in &replicas {
            let whole = is_any || Some(*node) == nearest;
            self.send(*node, Message::Fetch { id, key: key.clone(), whole });
        }
        let asked = if is_any { replicas.into_iter().collect() } else { nearest.into_iter().collect() };
        let read = PendingRead {
            id,
            request: Some(request),
            key,
            level,
            spec,
            sets,
            answers: BTreeMap::new(),
            best: None,
            asked,
            repaired: BTreeMap::new(),
            stored: BTreeSet::new(),
        };
        self.wait_for(id, PendingOperation::Read(read), spec.read_timeout);
    }

    /// Asks additional replicas after a change of the rings.
    pub(super) fn replan_read(&mut self, read: &mut PendingRead) {
        for node in replace(&mut read.sets, self.sets(&read.key)) {
            self.send(node, Message::Fetch { id: read.id, key: read.key.clone(), whole: false });
        }
    }

    /// Handles a response to a read. Returns whether to wait for more.
    pub(super) fn continue_read(&mut self, read: &mut PendingRead, from: u64, message: Message) -> bool {
        match message {
            Message::Found { stamp, record, .. } => {
                let known = read.answers.entry(from).or_insert(stamp);
                *known = (*known).max(stamp);
                if let Some(record) = record
                    && read.best.as_ref().is_none_or(|best| record.is_after(best))
                {
                    read.best = Some(record);
                }
            }
            Message::Stored { .. } => {
                read.stored.insert(from);
            }
            _ => {}
        }
        self.try_finish_read(read)
    }

    fn try_finish_read(&mut self, read: &mut PendingRead) -> bool {
        let latest = read.answers.values().copied().max().flatten();
        let best = read.best.clone().filter(|best| Some(best.stamp) >= latest);
        let is_certain = reached(&read.sets, read.spec.reads, |node| read.answers.contains_key(&node));
        if let (Some(latest), None) = (latest, &best) {
            // The nearest replica is outdated or does not respond.
            let holder =
                read.answers.iter().find(|(node, has)| **has >= Some(latest) && !read.asked.contains(node));
            if let Some((&node, _)) = holder {
                read.asked.insert(node);
                self.send(node, Message::Fetch { id: read.id, key: read.key.clone(), whole: true });
            }
            return true;
        }
        if is_certain && let Some(best) = &best {
            self.repair(read, best);
        }
        if read.request.is_some() && self.may_answer(read, latest, is_certain) {
            self.answer(read.request.take(), QuorumReply::Got(best));
        }
        let is_heard = union(&read.sets).iter().all(|node| read.answers.contains_key(node));
        let is_background = read.request.is_none();
        !(is_background && (is_heard || self.doing.len() > MOST_BACKGROUND))
    }

    /// Sends the latest record to replicas with an older one.
    fn repair(&mut self, read: &mut PendingRead, best: &Record) {
        let behind = read.answers.iter().filter(|(_, has)| **has < Some(best.stamp)).map(|(node, _)| *node);
        let behind: Vec<u64> =
            behind.filter(|node| read.repaired.get(node).is_none_or(|sent| *sent < best.stamp)).collect();
        for node in behind {
            read.repaired.insert(node, best.stamp);
            read.stored.remove(&node);
            self.counts.read_repairs += 1;
            self.send(node, Message::Store { id: read.id, key: read.key.clone(), record: best.clone() });
        }
    }

    fn may_answer(&self, read: &PendingRead, latest: Option<Stamp>, is_certain: bool) -> bool {
        let has = |node: u64| {
            read.answers.get(&node).is_some_and(|has| *has >= latest) || read.stored.contains(&node)
        };
        // A later read of as many replicas must find this record again.
        let is_held = |least: usize| latest.is_none() || reached(&read.sets, least.max(read.spec.reads), has);
        match read.level {
            Level::Eventual => !read.answers.is_empty(),
            Level::Quorum => is_certain && is_held(0),
            Level::Session(floor) => {
                // The tombstone of a removal that was seen this long ago may be deleted by now.
                let age = millis(self.rules.tombstone_age);
                let is_old = floor.least.is_some_and(|least| least.ms.saturating_add(age) < self.now.wall_ms);
                let is_met = latest >= floor.least || (latest.is_none() && is_certain && is_old);
                let of_one = !floor.by_quorum && !read.answers.is_empty();
                let widest = read.sets.iter().map(Vec::len).max().unwrap_or(0);
                let crossing = (widest + 1).saturating_sub(read.spec.reads);
                is_met && (of_one || (is_certain && is_held(crossing)))
            }
        }
    }

    /// Ends a read that has timed out.
    pub(super) fn end_read(&mut self, read: &mut PendingRead) {
        let is_certain = reached(&read.sets, read.spec.reads, |node| read.answers.contains_key(&node));
        let is_session = matches!(read.level, Level::Session(_));
        let failure = if is_certain && is_session { QuorumFailure::Behind } else { QuorumFailure::NoQuorum };
        self.fail(read.request.take(), failure);
    }
}
