//! State machine of one server of the leaderless tier. Inputs are requests of clients, messages of other servers and
//! completed disk writes; outputs are messages, responses and records to write. Single operations are in write.rs,
//! read.rs and scan.rs, background work is in repair.rs.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::{
    clock::{Clock, Stamp},
    handover::{HandoverQueue, Move},
    hints::Hints,
    message::{Message, Packet, RELEASE, Reliability, WriteRejection},
    peer::Peer,
    read::PendingRead,
    record::{Record, keyspace},
    recovery::{Asking, StaleRecordCheck},
    ring::{Before, MOST_BEFORE, Ring, Rings},
    rules::{
        Counts, DiskChange, Input, Level, Loaded, Now, Output, QuorumFailure, QuorumReply, QuorumStatus,
        Reach, Rules, Spec, Specs, Want,
    },
    scan::Scanning,
    table::{RecordTable, TableRecord},
    write::Write,
};
use crate::{store::core::key::Key, types::Mono};

/// An operation in progress.
#[derive(Debug)]
pub(super) enum PendingOperation {
    Write(Write),
    Read(PendingRead),
    Scan(Scanning),
    /// Delivers a hint.
    Replay(u64),
    /// Hands a record over to its replicas.
    Move(Move),
    /// Checks whether a record was removed long ago.
    StaleRecordCheck(StaleRecordCheck),
    /// Deletes tombstones.
    Collect(Tombstones),
}

/// Tombstones that are being deleted, and the servers that have not confirmed this yet.
pub(super) type Tombstones = BTreeMap<Key, (Stamp, BTreeSet<u64>)>;

/// An action that waits for a disk write.
#[derive(Debug)]
pub(super) enum Due {
    Send(u64, Message),
    /// A hint of this operation is written.
    Hinted(u64),
}

/// State machine of one server.
#[derive(Debug)]
pub struct Machine {
    pub(super) own: u64,
    pub(super) rules: Rules,
    pub(super) specs: Specs,
    pub(super) rings: Rings,
    pub(super) table: RecordTable,
    pub(super) hints: Hints,
    pub(super) clock: Clock,
    pub(super) peers: BTreeMap<u64, Peer>,
    pub(super) standing: Reliability,
    pub(super) together_ms: u64,
    pub(super) together_written: u64,
    pub(super) doing: BTreeMap<u64, (PendingOperation, Mono)>,
    pub(super) replaying: BTreeSet<u64>,
    pub(super) leaving: HandoverQueue,
    /// When the return after the last long absence began.
    pub(super) returning_since: Mono,
    /// Progress of asking others about old records during a return.
    pub(super) asking: Option<Asking>,
    /// The ring on disk.
    pub(super) ring_kept: Vec<u64>,
    /// Where the next search for expired tombstones begins; `None` for the oldest.
    pub(super) removals_from: Option<(Stamp, Key)>,
    pub(super) counts: Counts,
    next_id: u64,
    batch: u64,
    /// The last batch on disk.
    pub(super) synced: u64,
    changes: Vec<DiskChange>,
    due: BTreeMap<u64, Vec<Due>>,
    /// Messages by recipient. This server handles its own before it returns to the caller.
    outbox: BTreeMap<u64, Vec<Message>>,
    answers: VecDeque<(u64, QuorumReply)>,
    next_tick: Mono,
    /// The latest time received from the caller.
    pub(super) now: Now,
}

/// Maximum number of concurrent operations; more are rejected.
const MOST_DOING: usize = 4096;
/// Maximum number of reads that continue after their response.
pub(super) const MOST_BACKGROUND: usize = 512;

impl Machine {
    /// Returns the state machine of server `own` with the state from its disk. `writer` is a random number, drawn for
    /// this process.
    pub fn new(own: u64, writer: u64, rules: Rules, specs: Specs, loaded: Loaded, now: Now) -> Self {
        let mut machine = Self {
            own,
            specs,
            rings: Rings::new(Ring::default(), now.mono),
            table: RecordTable::new(own),
            hints: Hints::default(),
            clock: Clock::new(writer),
            peers: BTreeMap::new(),
            standing: Reliability::Serving,
            together_ms: now.wall_ms,
            together_written: 0,
            doing: BTreeMap::new(),
            replaying: BTreeSet::new(),
            leaving: HandoverQueue::default(),
            returning_since: now.mono,
            asking: None,
            ring_kept: Vec::new(),
            removals_from: None,
            counts: Counts::default(),
            // Start at a random number, so that responses to requests of an earlier process match none of this one.
            next_id: writer,
            batch: 1,
            synced: 0,
            changes: Vec::new(),
            due: BTreeMap::new(),
            outbox: BTreeMap::new(),
            answers: VecDeque::new(),
            next_tick: now.mono,
            now,
            rules,
        };
        machine.load(loaded);
        machine
    }

    fn load(&mut self, Loaded(changes): Loaded) {
        for change in changes {
            match change {
                DiskChange::Record(key, Some(record)) => {
                    // Makes later stamps of this server greater, if its clock permits.
                    let _ = self.clock.observe(record.stamp, self.now.wall_ms);
                    self.table.put(&key, TableRecord { record, batch: 0 }, &[]);
                }
                DiskChange::Hint(number, Some(hint)) => self.hints.load(number, hint),
                DiskChange::Op(op, Some((stamp, at_ms))) => {
                    self.table.remember(op, stamp, at_ms);
                }
                DiskChange::Ring(members) => {
                    self.rings = Rings::new(Ring::new(members), self.now.mono);
                    self.ring_kept = self.rings.current.members().to_vec();
                }
                DiskChange::Together(ms) => self.together_ms = ms.min(self.now.wall_ms),
                DiskChange::Record(_, None) | DiskChange::Hint(_, None) | DiskChange::Op(_, None) => {}
            }
        }
        self.check_absence();
        self.rings_changed();
    }

    /// Handles an input and its consequences.
    pub fn handle(&mut self, input: Input, now: Now) {
        self.now = now;
        // A process that was suspended for a day detects this here first.
        self.check_absence();
        match input {
            Input::Peers(peers) => self.learn_peers(&peers),
            Input::Received(from, packet) => self.receive(from, packet),
            Input::Asked(request, want, level) => self.begin(request, want, level),
            Input::Synced(batch) => {
                self.synced = self.synced.max(batch);
                let later = self.due.split_off(&(self.synced + 1));
                for due in std::mem::replace(&mut self.due, later).into_values().flatten() {
                    match due {
                        Due::Send(to, message) => self.send(to, message),
                        Due::Hinted(id) => self.hinted(id),
                    }
                }
            }
        }
        self.settle();
    }

    /// Does what is due.
    pub fn advance(&mut self, now: Now) {
        self.now = now;
        self.check_absence();
        let over: Vec<u64> =
            self.doing.iter().filter(|(_, (_, due))| *due <= self.now.mono).map(|(id, _)| *id).collect();
        for id in over {
            self.time_is_up(id);
        }
        if self.next_tick <= self.now.mono {
            self.next_tick = self.now.mono.after(self.rules.tick);
            self.tick();
        }
        self.settle();
    }

    /// Returns when to call [`Machine::advance`] next.
    pub fn next_deadline(&self) -> Mono {
        self.doing.values().fold(self.next_tick, |next, (_, due)| next.min(*due))
    }

    /// Returns the next output.
    pub fn poll(&mut self) -> Option<Output> {
        if let Some((request, answer)) = self.answers.pop_front() {
            return Some(Output::Answer(request, answer));
        }
        let (to, messages) = self.outbox.pop_first()?;
        let members = self.rings.current.members().to_vec();
        let mut before = self.rings.to_report(self.now.mono, self.rules.handover);
        before.truncate(MOST_BEFORE - 1);
        before.push((Vec::new(), RELEASE));
        let standing = self.reliability_for(&messages);
        Some(Output::Send(to, Packet { members, before, standing, messages }))
    }

    /// Returns the next batch to write and its number. Call this only after the previous batch is on disk.
    pub fn batch(&mut self) -> Option<(u64, Vec<DiskChange>)> {
        if self.changes.is_empty() {
            return None;
        }
        let number = self.batch;
        self.batch += 1;
        Some((number, std::mem::take(&mut self.changes)))
    }

    /// Returns the status of this server.
    pub fn status(&self) -> QuorumStatus {
        QuorumStatus {
            counts: self.counts,
            records: self.table.len(),
            tombstones: self.table.tombstones.len(),
            bytes: self.table.bytes,
            removed_bytes: self.table.removed_bytes,
            room: self.rules.room,
            hints: self.hints.len(),
            members: self.rings.current.members().to_vec(),
            is_returning: self.standing == Reliability::Returning,
        }
    }

    /// Returns the records of this server, for inspection.
    pub fn table(&self) -> &RecordTable {
        &self.table
    }

    fn receive(&mut self, from: u64, packet: Packet) {
        let peer = self.peers.entry(from).or_insert_with(|| Peer::new(Reach::There, self.now.mono));
        (peer.heard, peer.says) = (Some(self.now.mono), Some(packet.standing));
        (peer.release, peer.is_without) = (Some(packet.release()), packet.is_without(self.own));
        let Packet { members, before, standing, messages } = packet;
        if self.rings.current.has(from) {
            let (now, handover) = (self.now.mono, self.rules.handover);
            let current = Before { ring: Ring::new(members), until: now.after(handover), is_seen: true };
            let mut is_news = self.rings.learn(current, now);
            for (members, left_ms) in before.into_iter().take(MOST_BEFORE) {
                let until = now.after(Duration::from_millis(left_ms.into()).min(handover));
                is_news |= self.rings.learn(Before { ring: Ring::new(members), until, is_seen: false }, now);
            }
            if is_news {
                self.replan();
            }
        }
        for message in messages {
            match message {
                Message::Ping => self.send(from, Message::Pong),
                Message::Pong => {}
                // A node that is returning from a long absence must not spread its records, and is asked nothing.
                _ if Reliability::Returning == standing => {}
                // This server asks about its own records.
                Message::Found { .. } => self.take(from, message),
                _ if Reliability::Returning == self.standing => {}
                message => self.take(from, message),
            }
        }
    }

    /// Handles messages to itself until there are none.
    fn settle(&mut self) {
        while let Some(messages) = self.outbox.remove(&self.own) {
            for message in messages {
                self.take(self.own, message);
            }
        }
    }

    fn take(&mut self, from: u64, message: Message) {
        match message {
            Message::Ask { id, key, op } => self.send_stamp(from, id, &key, op),
            Message::Store { id, key, record } => match self.absorb(&key, record) {
                Ok(batch) => self.send_after(batch, from, Message::Stored { id }),
                Err(why) => self.send(from, Message::Refused { id, why }),
            },
            Message::Fetch { id, key, whole } => {
                let kept = self.table.find(&key);
                let batch = kept.map_or(0, |kept| kept.batch);
                let record = kept.filter(|_| whole).map(|kept| kept.record.clone());
                let stamp = kept.map(|kept| kept.record.stamp);
                self.send_after(batch, from, Message::Found { id, stamp, record });
            }
            Message::List { id, prefix, after, limit } => self.list(from, id, &prefix, after.as_ref(), limit),
            Message::Told { id, .. }
            | Message::Stored { id }
            | Message::Refused { id, .. }
            | Message::Found { id, .. }
            | Message::Listed { id, .. }
            | Message::Collected { id, .. } => self.answered(from, id, message),
            Message::Compare { root, at } => self.compared(from, root, at),
            Message::Same { at } => self.found_same(from, at),
            Message::Leaves(leaves) => self.show_ranges(from, &leaves),
            Message::Range(range, entries) => self.answer_range(from, &range, &entries),
            Message::Want(keys) => self.send_records(from, &keys),
            Message::Records(records) => self.take_records(from, records),
            Message::Collect { id, epoch, tombstones } => self.collect(from, id, epoch, tombstones),
            Message::Settled { epoch, ago_ms } => self.receive_settled(from, epoch, ago_ms),
            Message::Ping | Message::Pong => {}
        }
    }

    /// Handles the response to a request of this server.
    fn answered(&mut self, from: u64, id: u64, message: Message) {
        let Some((mut doing, due)) = self.doing.remove(&id) else { return };
        let goes_on = match &mut doing {
            PendingOperation::Write(write) => self.continue_write(write, from, &message),
            PendingOperation::Read(read) => self.continue_read(read, from, message),
            PendingOperation::Scan(scan) => self.continue_scan(scan, from, message),
            PendingOperation::Replay(number) => self.end_replay(*number, &message),
            PendingOperation::Move(moved) => self.continue_move(moved, from, &message),
            PendingOperation::StaleRecordCheck(doubt) => self.continue_stale_check(doubt, from, &message),
            PendingOperation::Collect(tombstones) => self.continue_collect(tombstones, from, message),
        };
        if goes_on {
            self.doing.insert(id, (doing, due));
        }
    }

    fn time_is_up(&mut self, id: u64) {
        let Some((mut doing, _)) = self.doing.remove(&id) else { return };
        match &mut doing {
            PendingOperation::Write(write) => {
                if let Some(until) = self.end_write(write) {
                    self.doing.insert(id, (doing, until));
                }
            }
            PendingOperation::Read(read) => self.end_read(read),
            PendingOperation::Scan(scan) => self.end_scan(scan),
            PendingOperation::Replay(number) => {
                self.replaying.remove(number);
            }
            PendingOperation::Move(moved) => self.end_move(moved),
            PendingOperation::StaleRecordCheck(doubt) => self.end_stale_check(doubt),
            PendingOperation::Collect(_) => {}
        }
    }

    /// Adapts operations in progress to a changed set of rings.
    pub(super) fn replan(&mut self) {
        for (id, (mut doing, due)) in std::mem::take(&mut self.doing) {
            match &mut doing {
                PendingOperation::Write(write) => self.replan_write(write),
                PendingOperation::Read(read) => self.replan_read(read),
                PendingOperation::Scan(scan) => self.replan_scan(scan),
                PendingOperation::Replay(_)
                | PendingOperation::Move(_)
                | PendingOperation::Collect(_)
                | PendingOperation::StaleRecordCheck(_) => {}
            }
            self.doing.insert(id, (doing, due));
        }
    }

    fn begin(&mut self, request: u64, want: Want, level: Level) {
        if self.standing == Reliability::Returning {
            return self.fail(request, QuorumFailure::Returning);
        }
        if self.doing.len() >= MOST_DOING {
            return self.fail(request, QuorumFailure::Busy);
        }
        match want {
            Want::Get(key) => self.begin_read(request, key, level),
            Want::Put(key, op, value) => self.begin_write(request, key, op, value, level),
            Want::List { prefix, after, limit } => self.begin_scan(request, prefix, after, limit, level),
        }
    }

    pub(super) fn is_there(&self, node: u64) -> bool {
        node == self.own || self.peers.get(&node).is_some_and(|peer| peer.reach == Reach::There)
    }

    pub(super) fn send(&mut self, to: u64, message: Message) {
        self.outbox.entry(to).or_default().push(message);
    }

    /// Sends a message once `batch` is on disk.
    pub(super) fn send_after(&mut self, batch: u64, to: u64, message: Message) {
        if batch <= self.synced {
            self.send(to, message);
        } else {
            self.after_batch(batch, Due::Send(to, message));
        }
    }

    /// Adds a change to the next batch and returns its number.
    pub(super) fn write(&mut self, change: DiskChange) -> u64 {
        self.changes.push(change);
        self.batch
    }

    pub(super) fn after_batch(&mut self, batch: u64, due: Due) {
        self.due.entry(batch).or_default().push(due);
    }

    /// Returns the last batch that is complete.
    pub(super) fn closed_batch(&self) -> u64 {
        self.batch - 1
    }

    /// Returns the last batch with changes, including the one being filled.
    pub(super) fn last_change(&self) -> u64 {
        if self.changes.is_empty() { self.batch - 1 } else { self.batch }
    }

    /// Responds to a client, unless it already has its response.
    pub(super) fn answer(&mut self, request: impl Into<Option<u64>>, answer: QuorumReply) {
        self.answers.extend(request.into().map(|request| (request, answer)));
    }

    pub(super) fn fail(&mut self, request: impl Into<Option<u64>>, failure: QuorumFailure) {
        self.answer(request, QuorumReply::Failed(failure));
    }

    pub(super) fn new_id(&mut self) -> u64 {
        self.next_id = self.next_id.wrapping_add(1);
        self.next_id
    }

    /// Waits at most `limit` for the responses to the messages with this number.
    pub(super) fn wait_for(&mut self, id: u64, doing: PendingOperation, limit: Duration) {
        self.doing.insert(id, (doing, self.now.mono.after(limit)));
    }

    /// Stores a record unless the present one is later. Returns the batch that writes the resulting record to disk.
    pub(super) fn absorb(&mut self, key: &Key, record: Record) -> Result<u64, WriteRejection> {
        if self.clock.observe(record.stamp, self.now.wall_ms).is_err() {
            self.counts.clock_refusals += 1;
            return Err(WriteRejection::Clock);
        }
        let kept = self.table.find(key);
        if let Some(kept) = kept.filter(|kept| !record.is_after(&kept.record)) {
            return Ok(kept.batch);
        }
        // A record that needs no more space than the present one always fits, so every existing key can be removed.
        let (needed, freed) = (record.size(), kept.map_or(0, |kept| kept.record.size()));
        let name = if kept.is_none() { key.as_str().len() } else { 0 };
        if needed + name > freed && self.table.bytes + needed + name - freed > self.rules.room {
            self.counts.room_refusals += 1;
            return Err(WriteRejection::Full);
        }
        if self.table.remember(record.op, record.stamp, self.now.wall_ms) {
            self.write(DiskChange::Op(record.op, Some((record.stamp, self.now.wall_ms))));
        }
        let batch = self.write(DiskChange::Record(key.clone(), Some(record.clone())));
        let owners = self.owners(key);
        self.table.put(key, TableRecord { record, batch }, &owners);
        if !owners.contains(&self.own) {
            self.leaving.add(key.clone());
        }
        Ok(batch)
    }

    /// Deletes a record. Returns whether there was one.
    pub(super) fn erase(&mut self, key: &Key) -> bool {
        let owners = self.owners(key);
        let was_there = self.table.remove(key, &owners).is_some();
        if was_there {
            self.write(DiskChange::Record(key.clone(), None));
        }
        was_there
    }

    /// Returns the replication of a key or prefix.
    pub(super) fn spec(&self, key: &str) -> Spec {
        self.specs.get(keyspace(key)).copied().unwrap_or_default()
    }

    /// Returns the replicas of `key` in each ring that counts.
    pub(super) fn sets(&self, key: &Key) -> Vec<Vec<u64>> {
        let Spec { replicas, reads, writes, .. } = self.spec(key.as_str());
        self.rings.sets(key.as_str(), replicas, reads, writes)
    }

    /// Returns the replicas of `key` in the current ring.
    pub(super) fn owners(&self, key: &Key) -> Vec<u64> {
        self.rings.current.replicas(key.as_str(), self.spec(key.as_str()).replicas)
    }
}
