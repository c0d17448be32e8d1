//! Simulated servers, disks and network in virtual time, with random loss, delay, partitions, crashes and wrong clocks.
//! The clients and the checks are in simulation.rs.

use std::{collections::BTreeMap, time::Duration};

use super::super::{
    machine::Machine,
    message::Packet,
    rules::{
        Counts, DiskChange, Input, Level, Loaded, Now, Output, QuorumReply, QuorumRequest, Reachability,
        Rules, Spec, Specs,
    },
};
use super::{released, *};

pub(super) const STEP: u64 = 25;
/// Wall clock time at the start.
pub(super) const BEGIN: u64 = 1_700_000_000_000;
/// Time until gossip reports a failed server.
const GOSSIP: u64 = 1_500;

/// One day for these servers takes 20 seconds.
pub(super) fn rules() -> Rules {
    let ms = Duration::from_millis;
    Rules {
        tick: ms(200),
        compare_interval: ms(1_000),
        retry_delay: ms(300),
        contact_timeout: ms(3_000),
        handover: ms(3_000),
        hint_ttl: ms(5_000),
        max_hint_bytes: 100_000,
        tombstone_age: ms(20_000),
        ring_stable: ms(2_000),
        op_ttl: ms(10_000),
        max_bytes: 1 << 20,
        planted: None,
    }
}

pub(super) struct Server {
    pub(super) id: u64,
    pub(super) machine: Option<Machine>,
    pub(super) disk: Disk,
    writing: Option<(u64, Vec<DiskChange>)>,
    incarnation: u64,
    skew: i64,
    /// When each server was last heard, according to gossip.
    heard: BTreeMap<u64, u64>,
    counted: Counts,
    /// Whether it behaves like the first release towards others.
    pub(super) is_first_release: bool,
}

/// State that survives a crash.
#[derive(Clone, Default)]
pub(super) struct Disk {
    pub(super) records: BTreeMap<Key, Record>,
    hints: BTreeMap<u64, Hint>,
    ops: BTreeMap<OpId, (Stamp, u64)>,
    pub(super) ring: Vec<u64>,
    pub(super) together: Option<u64>,
}

impl Disk {
    fn apply(&mut self, changes: Vec<DiskChange>) {
        fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
            match value {
                Some(value) => drop(map.insert(key, value)),
                None => drop(map.remove(&key)),
            }
        }
        for change in changes {
            match change {
                DiskChange::Record(key, record) => set(&mut self.records, key, record),
                DiskChange::Hint(number, hint) => set(&mut self.hints, number, hint),
                DiskChange::Op(op, seen) => set(&mut self.ops, op, seen),
                DiskChange::Ring(members) => self.ring = members,
                DiskChange::MajorityContact(ms) => self.together = Some(ms),
            }
        }
    }

    fn load(&self) -> Loaded {
        let records =
            self.records.iter().map(|(key, record)| DiskChange::Record(key.clone(), Some(record.clone())));
        let hints = self.hints.iter().map(|(number, hint)| DiskChange::Hint(*number, Some(hint.clone())));
        let ops = self.ops.iter().map(|(op, seen)| DiskChange::Op(*op, Some(*seen)));
        let ring = (!self.ring.is_empty()).then(|| DiskChange::Ring(self.ring.clone()));
        let rest = ring.into_iter().chain(self.together.map(DiskChange::MajorityContact));
        Loaded(records.chain(hints).chain(ops).chain(rest).collect())
    }
}

enum WorldEvent {
    Deliver { to: usize, from: u64, packet: Packet },
    Written { at: usize, incarnation: u64, number: u64 },
}

pub(super) struct World {
    pub(super) rng: fastrand::Rng,
    pub(super) now: u64,
    pub(super) servers: Vec<Server>,
    /// Network partition of each server.
    pub(super) part: Vec<u8>,
    pub(super) loss: f64,
    pub(super) slowest: u64,
    pub(super) rules: Rules,
    pub(super) answers: Vec<(u64, QuorumReply)>,
    /// Whether a starting server knows no others, instead of all.
    is_growing: bool,
    specs: Specs,
    events: BTreeMap<(u64, u64), WorldEvent>,
    count: u64,
}

impl World {
    pub(super) fn new(seed: u64, count: usize, rules: Rules) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let spec = Spec {
            read_timeout: Duration::from_millis(600),
            write_timeout: Duration::from_millis(800),
            ..Spec::default()
        };
        let specs = ["shared", "grave"].map(|name| (name.to_owned(), spec)).into();
        let servers = (0..count).map(|at| Server {
            id: 100 + at as u64,
            machine: None,
            disk: Disk::default(),
            writing: None,
            incarnation: 0,
            skew: rng.i64(-200..=200),
            heard: BTreeMap::new(),
            counted: Counts::default(),
            is_first_release: false,
        });
        let servers: Vec<Server> = servers.collect();
        let mut world = Self {
            part: vec![0; count],
            loss: [0.0, 0.02, 0.15][rng.usize(..3)],
            slowest: [20, 100, 300][rng.usize(..3)],
            rng,
            now: 0,
            servers,
            rules,
            answers: Vec::new(),
            is_growing: false,
            specs,
            events: BTreeMap::new(),
            count: 0,
        };
        (0..count).for_each(|at| world.start(at));
        world
    }

    /// Returns the same world with all servers stopped.
    pub(super) fn growing(seed: u64, count: usize, rules: Rules) -> Self {
        let mut world = Self::new(seed, count, rules);
        (world.is_growing, world.loss) = (true, 0.0);
        for server in &mut world.servers {
            (server.machine, server.writing, server.disk) = (None, None, Disk::default());
            server.heard.clear();
        }
        world.events.clear();
        world
    }

    fn time(&self, at: usize) -> Now {
        let wall_ms = (BEGIN + self.now).saturating_add_signed(self.servers[at].skew);
        Now { mono: Mono::ZERO.after(Duration::from_millis(self.now)), wall_ms }
    }

    pub(super) fn start(&mut self, at: usize) {
        let now = self.time(at);
        let writer = self.rng.u64(..);
        let everybody = self.servers.iter().filter(|_| !self.is_growing);
        let everybody: Vec<(u64, u64)> = everybody.map(|server| (server.id, self.now)).collect();
        let server = &mut self.servers[at];
        server.incarnation += 1;
        server.heard = everybody.into_iter().collect();
        let loaded = server.disk.load();
        server.machine =
            Some(Machine::new(server.id, writer, self.rules.clone(), self.specs.clone(), loaded, now));
        self.gossip(at);
    }

    /// Stops a server at once. A write in progress may have completed or not.
    pub(super) fn crash(&mut self, at: usize) {
        let is_lost = self.rng.bool();
        let server = &mut self.servers[at];
        if let Some(machine) = server.machine.take() {
            server.counted = sum(server.counted, machine.status().counts);
        }
        if let Some((_, changes)) = server.writing.take().filter(|_| !is_lost) {
            server.disk.apply(changes);
        }
    }

    pub(super) fn is_up(&self, at: usize) -> bool {
        self.servers[at].machine.is_some()
    }

    pub(super) fn counts(&self) -> Counts {
        self.servers.iter().fold(Counts::default(), |all, server| {
            let all = sum(all, server.counted);
            server.machine.as_ref().map_or(all, |machine| sum(all, machine.status().counts))
        })
    }

    fn gossip(&mut self, at: usize) {
        for other in 0..self.servers.len() {
            if self.is_up(other) && self.part[at] == self.part[other] {
                let id = self.servers[other].id;
                self.servers[at].heard.insert(id, self.now);
            }
        }
        let reach = |heard: u64| {
            if self.now - heard > GOSSIP { Reachability::Unreachable } else { Reachability::Reachable }
        };
        let peers = self.servers[at].heard.iter().map(|(id, heard)| (*id, reach(*heard))).collect();
        self.handle_input(at, Input::Peers(peers));
    }

    pub(super) fn submit(&mut self, at: usize, request: u64, want: QuorumRequest, level: Level) {
        self.handle_input(at, Input::Request(request, want, level));
    }

    fn handle_input(&mut self, at: usize, input: Input) {
        let now = self.time(at);
        if let Some(machine) = &mut self.servers[at].machine {
            machine.handle(input, now);
        }
        self.drain_outputs(at);
    }

    fn drain_outputs(&mut self, at: usize) {
        loop {
            let server = &mut self.servers[at];
            let Some(output) = server.machine.as_mut().and_then(Machine::poll) else { break };
            match output {
                Output::Reply(request, answer) => self.answers.push((request, answer)),
                Output::Send(to, packet) => self.send(at, to, &packet),
            }
        }
        let server = &mut self.servers[at];
        if server.writing.is_none()
            && let Some((number, changes)) = server.machine.as_mut().and_then(Machine::take_batch)
        {
            server.writing = Some((number, changes));
            let incarnation = server.incarnation;
            let wait = self.rng.u64(1..40);
            self.later(wait, WorldEvent::Written { at, incarnation, number });
        }
    }

    fn send(&mut self, at: usize, to: u64, packet: &Packet) {
        let Some(to) = self.servers.iter().position(|server| server.id == to) else { return };
        // Serialize it like for the network.
        let mut packet = Packet::read(&postcard::to_vec(packet).unwrap()).unwrap();
        if self.servers[at].is_first_release {
            packet = released::as_sent(packet);
        }
        if self.servers[to].is_first_release {
            packet = released::as_parsed(&packet);
        }
        let copies = if self.rng.u8(..50) == 0 { 2 } else { 1 };
        for _ in 0..copies {
            if self.rng.f64() < self.loss {
                continue;
            }
            let wait = self.rng.u64(1..=self.slowest);
            let from = self.servers[at].id;
            self.later(wait, WorldEvent::Deliver { to, from, packet: packet.clone() });
        }
    }

    fn later(&mut self, wait: u64, event: WorldEvent) {
        self.count += 1;
        self.events.insert((self.now + wait, self.count), event);
    }

    pub(super) fn step(&mut self) {
        self.now += STEP;
        while let Some(event) = self.events.first_entry().filter(|event| event.key().0 <= self.now) {
            match event.remove() {
                WorldEvent::Deliver { to, from, packet } => {
                    let sender = self.servers.iter().position(|server| server.id == from).unwrap();
                    if self.part[to] == self.part[sender] {
                        self.handle_input(to, Input::Received(from, packet));
                    }
                }
                WorldEvent::Written { at, incarnation, number } => {
                    if self.servers[at].incarnation == incarnation
                        && let Some((_, changes)) = self.servers[at].writing.take()
                    {
                        self.servers[at].disk.apply(changes);
                        self.handle_input(at, Input::Synced(number));
                    }
                }
            }
        }
        for at in 0..self.servers.len() {
            if self.now.is_multiple_of(400) && self.is_up(at) {
                self.gossip(at);
            }
            let now = self.time(at);
            if let Some(machine) = self.servers[at].machine.as_mut()
                && machine.next_deadline() <= now.mono
            {
                machine.advance(now);
                assert!(
                    machine.next_deadline() > now.mono,
                    "the next deadline must be in the future after advance()"
                );
                self.drain_outputs(at);
            }
        }
    }

    /// Returns how many replicas of `key` have it on disk with at least `stamp`.
    pub(super) fn on_disk(&self, key: &Key, stamp: Stamp) -> usize {
        let ring = Ring::new(self.servers.iter().map(|server| server.id));
        let owners = ring.replicas(key.as_str(), 3);
        let has = |server: &&Server| {
            (self.is_growing || owners.contains(&server.id))
                && server.disk.records.get(key).is_some_and(|had| had.stamp >= stamp)
        };
        self.servers.iter().filter(has).count()
    }
}

fn sum(one: Counts, other: Counts) -> Counts {
    Counts {
        read_repairs: one.read_repairs + other.read_repairs,
        hints_queued: one.hints_queued + other.hints_queued,
        hints_replayed: one.hints_replayed + other.hints_replayed,
        hints_dropped: one.hints_dropped + other.hints_dropped,
        differences: one.differences + other.differences,
        tombstones_collected: one.tombstones_collected + other.tombstones_collected,
        clock_rejections: one.clock_rejections + other.clock_rejections,
        full_rejections: one.full_rejections + other.full_rejections,
        purges: one.purges + other.purges,
    }
}
