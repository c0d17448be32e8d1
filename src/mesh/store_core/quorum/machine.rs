//! State machine of one server of the leaderless tier. Inputs are requests of clients, messages of other servers and
//! completed disk writes; outputs are messages, responses and records to write. Single operations are in `write`,
//! `read` and `scan`, background work is in `repair`.

mod handover;
mod read;
mod recovery;
mod repair;
mod scan;
mod tombstone_gc;
mod write;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use self::{
    handover::{HandoverQueue, Move},
    read::PendingRead,
    recovery::{RecoveryScan, StaleRecordCheck},
    scan::PendingScan,
    write::PendingWrite,
};
use super::{
    clock::{Clock, Stamp},
    hints::Hints,
    message::{Message, Packet, RELEASE, Reliability, WriteRejection},
    peer::Peer,
    record::{Record, keyspace},
    ring::{MAX_REPORTED_RINGS, PreviousRing, Ring, Rings},
    rules::{
        Counts, DiskChange, Input, Level, Loaded, Now, Output, QuorumReply, QuorumRequest, QuorumStatus,
        Reachability, Rules, Spec, Specs,
    },
    table::{RecordTable, TableRecord},
};
use crate::{key::Key, quorum_failure::QuorumFailure};
use outrigger_types::Mono;

/// An operation in progress.
#[derive(Debug)]
enum PendingOperation {
    Write(PendingWrite),
    Read(PendingRead),
    Scan(PendingScan),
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
type Tombstones = BTreeMap<Key, (Stamp, BTreeSet<u64>)>;

/// An action that waits for a disk write.
#[derive(Debug)]
enum AfterSync {
    Send(u64, Message),
    /// A hint of this operation is written.
    Hinted(u64),
}

/// State machine of one server.
#[derive(Debug)]
pub struct Machine {
    own_id: u64,
    rules: Rules,
    specs: Specs,
    rings: Rings,
    table: RecordTable,
    hints: Hints,
    clock: Clock,
    peers: BTreeMap<u64, Peer>,
    reliability: Reliability,
    majority_contact_ms: u64,
    persisted_contact_ms: u64,
    pending: BTreeMap<u64, (PendingOperation, Mono)>,
    replaying: BTreeSet<u64>,
    handover: HandoverQueue,
    /// When the return after the last long absence began.
    returning_since: Mono,
    /// Progress of asking others about old records during a return.
    recovery: Option<RecoveryScan>,
    /// The ring on disk.
    persisted_ring: Vec<u64>,
    /// Where the next search for expired tombstones begins; `None` for the oldest.
    gc_cursor: Option<(Stamp, Key)>,
    counts: Counts,
    next_id: u64,
    batch: u64,
    /// The last batch on disk.
    synced: u64,
    changes: Vec<DiskChange>,
    after_sync: BTreeMap<u64, Vec<AfterSync>>,
    /// Messages by recipient. This server handles its own before it returns to the caller.
    outbox: BTreeMap<u64, Vec<Message>>,
    replies: VecDeque<(u64, QuorumReply)>,
    next_tick: Mono,
    /// The latest time received from the caller.
    now: Now,
}

/// Maximum number of concurrent operations; more are rejected.
const MAX_PENDING: usize = 4096;
/// Maximum number of reads that continue after their response.
const MAX_BACKGROUND_READS: usize = 512;

impl Machine {
    /// Returns the state machine of server `own_id` with the state from its disk. `writer` is a random number, drawn for
    /// this process.
    pub fn new(own_id: u64, writer: u64, rules: Rules, specs: Specs, loaded: Loaded, now: Now) -> Self {
        let mut machine = Self {
            own_id,
            specs,
            rings: Rings::new(Ring::default(), now.mono),
            table: RecordTable::new(own_id),
            hints: Hints::default(),
            clock: Clock::new(writer),
            peers: BTreeMap::new(),
            reliability: Reliability::Serving,
            majority_contact_ms: now.wall_ms,
            persisted_contact_ms: 0,
            pending: BTreeMap::new(),
            replaying: BTreeSet::new(),
            handover: HandoverQueue::default(),
            returning_since: now.mono,
            recovery: None,
            persisted_ring: Vec::new(),
            gc_cursor: None,
            counts: Counts::default(),
            // Start at a random number, so that responses to requests of an earlier process match none of this one.
            next_id: writer,
            batch: 1,
            synced: 0,
            changes: Vec::new(),
            after_sync: BTreeMap::new(),
            outbox: BTreeMap::new(),
            replies: VecDeque::new(),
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
                    self.table.record_op(op, stamp, at_ms);
                }
                DiskChange::Ring(members) => {
                    self.rings = Rings::new(Ring::new(members), self.now.mono);
                    self.persisted_ring = self.rings.current.members().to_vec();
                }
                DiskChange::MajorityContact(ms) => self.majority_contact_ms = ms.min(self.now.wall_ms),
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
            Input::Peers(peers) => self.update_peers(&peers),
            Input::Received(from, packet) => self.receive(from, packet),
            Input::Request(request, operation, level) => self.begin_request(request, operation, level),
            Input::Synced(batch) => {
                self.synced = self.synced.max(batch);
                let later = self.after_sync.split_off(&(self.synced + 1));
                for action in std::mem::replace(&mut self.after_sync, later).into_values().flatten() {
                    match action {
                        AfterSync::Send(to, message) => self.send(to, message),
                        AfterSync::Hinted(id) => self.on_hint_synced(id),
                    }
                }
            }
        }
        self.drain_loopback();
    }

    /// Does what is due.
    pub fn advance(&mut self, now: Now) {
        self.now = now;
        self.check_absence();
        let expired: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, (_, deadline))| *deadline <= self.now.mono)
            .map(|(id, _)| *id)
            .collect();
        for id in expired {
            self.handle_timeout(id);
        }
        if self.next_tick <= self.now.mono {
            self.next_tick = self.now.mono.after(self.rules.tick);
            self.tick();
        }
        self.drain_loopback();
    }

    /// Returns when to call [`Machine::advance`] next.
    pub fn next_deadline(&self) -> Mono {
        self.pending.values().fold(self.next_tick, |next, (_, deadline)| next.min(*deadline))
    }

    /// Returns the next output.
    pub fn poll(&mut self) -> Option<Output> {
        if let Some((request, reply)) = self.replies.pop_front() {
            return Some(Output::Reply(request, reply));
        }
        let (to, messages) = self.outbox.pop_first()?;
        let members = self.rings.current.members().to_vec();
        let mut before = self.rings.to_report(self.now.mono, self.rules.handover);
        before.truncate(MAX_REPORTED_RINGS - 1);
        before.push((Vec::new(), RELEASE));
        let reliability = self.reliability_for(&messages);
        Some(Output::Send(to, Packet { members, before, standing: reliability, messages }))
    }

    /// Returns the next batch to write and its number. Call this only after the previous batch is on disk.
    pub fn take_batch(&mut self) -> Option<(u64, Vec<DiskChange>)> {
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
            max_bytes: self.rules.max_bytes,
            hints: self.hints.len(),
            members: self.rings.current.members().to_vec(),
        }
    }

    /// Returns the records of this server, for inspection.
    pub fn table(&self) -> &RecordTable {
        &self.table
    }

    fn receive(&mut self, from: u64, packet: Packet) {
        let peer =
            self.peers.entry(from).or_insert_with(|| Peer::new(Reachability::Reachable, self.now.mono));
        (peer.last_heard, peer.reliability) = (Some(self.now.mono), Some(packet.standing));
        (peer.release, peer.has_ring_without_us) =
            (Some(packet.release()), packet.has_ring_without(self.own_id));
        let Packet { members, before, standing: reliability, messages } = packet;
        if self.rings.current.contains(from) {
            let (now, handover) = (self.now.mono, self.rules.handover);
            let current =
                PreviousRing { ring: Ring::new(members), until: now.after(handover), is_first_hand: true };
            let mut is_new = self.rings.learn(current, now);
            for (members, left_ms) in before.into_iter().take(MAX_REPORTED_RINGS) {
                let until = now.after(Duration::from_millis(left_ms.into()).min(handover));
                is_new |= self
                    .rings
                    .learn(PreviousRing { ring: Ring::new(members), until, is_first_hand: false }, now);
            }
            if is_new {
                self.replan();
            }
        }
        for message in messages {
            match message {
                Message::Ping => self.send(from, Message::Pong),
                Message::Pong => {}
                // A node that is returning from a long absence must not spread its records, and is asked nothing.
                _ if Reliability::Returning == reliability => {}
                // This server asks about its own records.
                Message::Found { .. } => self.handle_message(from, message),
                _ if Reliability::Returning == self.reliability => {}
                message => self.handle_message(from, message),
            }
        }
    }

    /// Handles messages to itself until there are none.
    fn drain_loopback(&mut self) {
        while let Some(messages) = self.outbox.remove(&self.own_id) {
            for message in messages {
                self.handle_message(self.own_id, message);
            }
        }
    }

    fn handle_message(&mut self, from: u64, message: Message) {
        match message {
            Message::Ask { id, key, op } => self.send_stamp(from, id, &key, op),
            Message::Store { id, key, record } => match self.store_record(&key, record) {
                Ok(batch) => self.send_after(batch, from, Message::Stored { id }),
                Err(reason) => self.send(from, Message::Refused { id, why: reason }),
            },
            Message::Fetch { id, key, whole } => {
                let stored = self.table.find(&key);
                let batch = stored.map_or(0, |stored| stored.batch);
                let record = stored.filter(|_| whole).map(|stored| stored.record.clone());
                let stamp = stored.map(|stored| stored.record.stamp);
                self.send_after(batch, from, Message::Found { id, stamp, record });
            }
            Message::List { id, prefix, after, limit } => {
                self.handle_list(from, id, &prefix, after.as_ref(), limit);
            }
            Message::Told { id, .. }
            | Message::Stored { id }
            | Message::Refused { id, .. }
            | Message::Found { id, .. }
            | Message::Listed { id, .. }
            | Message::Collected { id, .. } => self.handle_response(from, id, message),
            Message::Compare { root, at } => self.handle_compare(from, root, at),
            Message::Same { at } => self.handle_same(from, at),
            Message::Leaves(leaves) => self.handle_leaves(from, &leaves),
            Message::Range(range, entries) => self.handle_range(from, &range, &entries),
            Message::Want(keys) => self.send_records(from, &keys),
            Message::Records(records) => self.handle_records(from, records),
            Message::Collect { id, epoch, tombstones } => self.handle_collect(from, id, epoch, tombstones),
            Message::Settled { epoch, ago_ms } => self.receive_settled(from, epoch, ago_ms),
            Message::Ping | Message::Pong => {}
        }
    }

    /// Handles the response to a request of this server.
    fn handle_response(&mut self, from: u64, id: u64, message: Message) {
        let Some((mut operation, deadline)) = self.pending.remove(&id) else { return };
        let is_pending = match &mut operation {
            PendingOperation::Write(write) => self.continue_write(write, from, &message),
            PendingOperation::Read(read) => self.continue_read(read, from, message),
            PendingOperation::Scan(scan) => self.continue_scan(scan, from, message),
            PendingOperation::Replay(number) => self.end_replay(*number, &message),
            PendingOperation::Move(moved) => self.continue_move(moved, from, &message),
            PendingOperation::StaleRecordCheck(doubt) => self.continue_stale_check(doubt, from, &message),
            PendingOperation::Collect(tombstones) => self.continue_collect(tombstones, from, message),
        };
        if is_pending {
            self.pending.insert(id, (operation, deadline));
        }
    }

    fn handle_timeout(&mut self, id: u64) {
        let Some((mut operation, _)) = self.pending.remove(&id) else { return };
        match &mut operation {
            PendingOperation::Write(write) => {
                if let Some(until) = self.end_write(write) {
                    self.pending.insert(id, (operation, until));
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
    fn replan(&mut self) {
        for (id, (mut operation, deadline)) in std::mem::take(&mut self.pending) {
            match &mut operation {
                PendingOperation::Write(write) => self.replan_write(write),
                PendingOperation::Read(read) => self.replan_read(read),
                PendingOperation::Scan(scan) => self.replan_scan(scan),
                PendingOperation::Replay(_)
                | PendingOperation::Move(_)
                | PendingOperation::Collect(_)
                | PendingOperation::StaleRecordCheck(_) => {}
            }
            self.pending.insert(id, (operation, deadline));
        }
    }

    fn begin_request(&mut self, request: u64, operation: QuorumRequest, level: Level) {
        if self.reliability == Reliability::Returning {
            return self.fail(request, QuorumFailure::Returning);
        }
        if self.pending.len() >= MAX_PENDING {
            return self.fail(request, QuorumFailure::Busy);
        }
        match operation {
            QuorumRequest::Get(key) => self.begin_read(request, key, level),
            QuorumRequest::Put(key, op, value) => self.begin_write(request, key, op, value, level),
            QuorumRequest::List { prefix, after, limit } => {
                self.begin_scan(request, prefix, after, limit, level);
            }
        }
    }

    fn is_reachable(&self, node: u64) -> bool {
        node == self.own_id || self.peers.get(&node).is_some_and(|peer| peer.reach == Reachability::Reachable)
    }

    fn send(&mut self, to: u64, message: Message) {
        self.outbox.entry(to).or_default().push(message);
    }

    /// Sends a message once `batch` is on disk.
    fn send_after(&mut self, batch: u64, to: u64, message: Message) {
        if batch <= self.synced {
            self.send(to, message);
        } else {
            self.after_batch(batch, AfterSync::Send(to, message));
        }
    }

    /// Adds a change to the next batch and returns its number.
    fn write(&mut self, change: DiskChange) -> u64 {
        self.changes.push(change);
        self.batch
    }

    fn after_batch(&mut self, batch: u64, action: AfterSync) {
        self.after_sync.entry(batch).or_default().push(action);
    }

    /// Returns the last batch that is complete.
    fn closed_batch(&self) -> u64 {
        self.batch - 1
    }

    /// Returns the last batch with changes, including the one being filled.
    fn last_change(&self) -> u64 {
        if self.changes.is_empty() { self.batch - 1 } else { self.batch }
    }

    /// Responds to a client, unless it already has its response.
    fn reply(&mut self, request: impl Into<Option<u64>>, reply: QuorumReply) {
        self.replies.extend(request.into().map(|request| (request, reply)));
    }

    fn fail(&mut self, request: impl Into<Option<u64>>, failure: QuorumFailure) {
        self.reply(request, QuorumReply::Failed(failure));
    }

    fn new_id(&mut self) -> u64 {
        self.next_id = self.next_id.wrapping_add(1);
        self.next_id
    }

    /// Waits at most `limit` for the responses to the messages with this number.
    fn wait_for(&mut self, id: u64, operation: PendingOperation, limit: Duration) {
        self.pending.insert(id, (operation, self.now.mono.after(limit)));
    }

    /// Stores a record unless the present one is later. Returns the batch that writes the resulting record to disk.
    fn store_record(&mut self, key: &Key, record: Record) -> Result<u64, WriteRejection> {
        if self.clock.observe(record.stamp, self.now.wall_ms).is_err() {
            self.counts.clock_rejections += 1;
            return Err(WriteRejection::Clock);
        }
        let stored = self.table.find(key);
        if let Some(stored) = stored.filter(|stored| !record.is_after(&stored.record)) {
            return Ok(stored.batch);
        }
        // A record that needs no more space than the present one always fits, so every existing key can be removed.
        let (needed, freed) = (record.size(), stored.map_or(0, |stored| stored.record.size()));
        let key_bytes = if stored.is_none() { key.as_str().len() } else { 0 };
        if needed + key_bytes > freed && self.table.bytes + needed + key_bytes - freed > self.rules.max_bytes
        {
            self.counts.full_rejections += 1;
            return Err(WriteRejection::Full);
        }
        if self.table.record_op(record.op, record.stamp, self.now.wall_ms) {
            self.write(DiskChange::Op(record.op, Some((record.stamp, self.now.wall_ms))));
        }
        let batch = self.write(DiskChange::Record(key.clone(), Some(record.clone())));
        let owners = self.owners(key);
        self.table.put(key, TableRecord { record, batch }, &owners);
        if !owners.contains(&self.own_id) {
            self.handover.add(key.clone());
        }
        Ok(batch)
    }

    /// Deletes a record. Returns whether there was one.
    fn erase(&mut self, key: &Key) -> bool {
        let owners = self.owners(key);
        let existed = self.table.remove(key, &owners).is_some();
        if existed {
            self.write(DiskChange::Record(key.clone(), None));
        }
        existed
    }

    /// Returns the replication of a key or prefix.
    fn spec(&self, key: &str) -> Spec {
        self.specs.get(keyspace(key)).copied().unwrap_or_default()
    }

    /// Returns the replicas of `key` in each ring that counts.
    fn replica_sets(&self, key: &Key) -> Vec<Vec<u64>> {
        let Spec { replicas, reads, writes, .. } = self.spec(key.as_str());
        self.rings.sets(key.as_str(), replicas, reads, writes)
    }

    /// Returns the replicas of `key` in the current ring.
    fn owners(&self, key: &Key) -> Vec<u64> {
        self.rings.current.replicas(key.as_str(), self.spec(key.as_str()).replicas)
    }
}
