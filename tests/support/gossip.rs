//! Simulates a mesh in virtual time: the real state machine of each member, a network with loss, delay and partitions,
//! and members that stall. The same seed gives the same run.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    net::SocketAddr,
    ops::Range,
    time::Duration,
};

use outrigger::{
    membership::{
        AppProtocol, Facts, Health, MemberId, MemberState, MembershipView, Profile,
        core::{
            encryption::OVERHEAD,
            machine::{Event, Machine, Output, Setup},
            packet::FullState,
            tuning::Tuning,
        },
    },
    types::{Mono, Tags},
};

/// Size of the IPv4 and UDP headers.
const UDP_OVERHEAD: usize = 28;
/// Size of a state exchange without the state: TCP, a TLS handshake with two certificates, and the digests.
const SYNC_OVERHEAD: usize = 3500;
/// Maximum packets in the socket buffer of a stalled member.
const SOCKET_CAPACITY: usize = 400;
/// Members start within this time, which is shorter than the probe interval.
const STAGGER: Duration = Duration::from_millis(490);

/// Maximum events in one run; more indicate a message storm.
const MAX_EVENTS: usize = 2_000_000;

/// Variant of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifeguard {
    /// With Lifeguard.
    On,
    /// Plain SWIM. After a stall, expired timers run before the queued packets are read.
    Off,
    /// Plain SWIM that reads the queued packets first.
    OffSocketFirst,
}

/// How a member stalls: it alternates between being blocked and running.
#[derive(Clone, Debug)]
pub(crate) struct Stall {
    /// Range of the time for which it is blocked.
    pub(crate) blocked: Range<Duration>,
    /// Range of the time for which it runs.
    pub(crate) awake: Range<Duration>,
}

/// Properties of the network.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    /// Share of the packets that are lost.
    pub(crate) loss: f64,
    /// Delay of a packet.
    pub(crate) delay: Range<Duration>,
}

impl Default for Network {
    fn default() -> Self {
        Self { loss: 0.0, delay: Duration::from_micros(200)..Duration::from_millis(2) }
    }
}

struct Node {
    machine: Machine,
    generation: u64,
    up: bool,
    stall: Option<Stall>,
    blocked: bool,
    /// Only the sockets stall while the member is blocked; its timers run.
    only_sockets_stall: bool,
    receive_queue: Vec<(MemberId, Vec<u8>)>,
    send_queue: Vec<(SocketAddr, Vec<u8>)>,
    wake: Option<Mono>,
    group: u32,
    sent: u64,
}

enum SimEvent {
    Packet { to: usize, from: usize, packet: Vec<u8> },
    Wake { node: usize },
    Block { node: usize },
    Unblock { node: usize },
    PushPull { node: usize },
    State { to: usize, from: usize, state: Box<FullState>, needs_reply: bool },
}

/// An event at a member.
#[derive(Clone, Debug)]
pub(crate) struct LoggedEvent {
    /// Time of the event.
    pub(crate) at: Mono,
    /// The member.
    pub(crate) node: usize,
    /// The event.
    pub(crate) event: Event,
}

/// A mesh in virtual time.
pub(crate) struct Mesh {
    /// The current time.
    pub(crate) now: Mono,
    /// Events since this list was last cleared.
    pub(crate) events: Vec<LoggedEvent>,
    /// Properties of the network.
    pub(crate) network: Network,
    mode: Lifeguard,
    seed: u64,
    rng: fastrand::Rng,
    nodes: Vec<Node>,
    queue: BinaryHeap<Reverse<(Mono, u64)>>,
    scheduled: BTreeMap<u64, SimEvent>,
    order: u64,
    by_address: BTreeMap<SocketAddr, usize>,
    /// Pairs of members; no packets from the first reach the second.
    pub(crate) cut_links: Vec<(usize, usize)>,
    /// A member that receives no packets, but accepts connections.
    pub(crate) drop_packets_to: Option<usize>,
}

/// Returns the ID of a member.
pub(crate) fn id(node: usize) -> MemberId {
    // Evenly distributed, like random IDs.
    MemberId((node as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn address(node: usize) -> SocketAddr {
    ([10, 0, (node >> 8) as u8, node as u8], 7946).into()
}

fn facts(node: usize) -> Facts {
    Facts {
        node: format!("node-{node}").into(),
        service: "api".into(),
        endpoint: Some(([10, 0, (node >> 8) as u8, node as u8], 15006).into()),
        speaks: AppProtocol::Auto,
        secured: true,
        weight: 1,
        tags: Tags::new([("zone".to_owned(), "a".to_owned()), ("version".to_owned(), "v1".to_owned())]),
        health: Health::Healthy,
        store: None,
        is_draining: false,
        load: 0,
        version: "0.1.0".into(),
        keys: vec![1],
    }
}

impl Mesh {
    /// Creates members that do not know each other yet.
    pub(crate) fn new(count: usize, mode: Lifeguard, network: Network, seed: u64) -> Self {
        let mut mesh = Self {
            now: Mono::ZERO,
            events: Vec::new(),
            network,
            mode,
            seed,
            rng: fastrand::Rng::with_seed(seed),
            nodes: Vec::new(),
            queue: BinaryHeap::new(),
            scheduled: BTreeMap::new(),
            order: 0,
            by_address: BTreeMap::new(),
            cut_links: Vec::new(),
            drop_packets_to: None,
        };
        for node in 0..count {
            mesh.add(node, 1);
        }
        mesh
    }

    /// Creates members that all know each other and have no updates to send.
    pub(crate) fn formed(count: usize, mode: Lifeguard, network: Network, seed: u64) -> Self {
        let mut mesh = Self::new(count, mode, network, seed);
        let mut all = FullState::default();
        for node in &mesh.nodes {
            let own = node.machine.local_state();
            all.members.extend(own.members);
            all.facts.extend(own.facts);
        }
        // Start in random order, before the first probe, so that the probe intervals are not synchronised, as with real
        // processes.
        let mut starts: Vec<(Duration, usize)> =
            (0..count).map(|node| (mesh.random_duration(Duration::ZERO..STAGGER), node)).collect();
        starts.sort_unstable();
        for (start, node) in starts {
            mesh.run(Mono::ZERO.after(start).since(mesh.now));
            mesh.nodes[node].machine.merge(all.clone(), id(node), mesh.now);
            mesh.process_outputs(node);
            mesh.events.clear();
        }
        mesh.run(Duration::from_secs(20));
        mesh.events.clear();
        mesh.nodes.iter_mut().for_each(|node| node.sent = 0);
        mesh
    }

    fn add(&mut self, node: usize, generation: u64) {
        let lifeguard = self.mode == Lifeguard::On;
        let setup = Setup {
            id: id(node),
            generation,
            address: address(node),
            tuning: Tuning { lifeguard, ..Tuning::for_profile(Profile::Lan) },
            facts: facts(node),
            published_at: 0,
            needs_proof: false,
            rng: self.rng.fork(),
        };
        let machine = Machine::new(setup, self.now);
        let new = Node {
            machine,
            generation,
            up: true,
            stall: None,
            blocked: false,
            only_sockets_stall: false,
            receive_queue: Vec::new(),
            send_queue: Vec::new(),
            wake: None,
            group: 0,
            sent: 0,
        };
        if node == self.nodes.len() {
            self.nodes.push(new);
        } else {
            // Keep the number of sent bytes.
            self.nodes[node] = Node { sent: self.nodes[node].sent, ..new };
        }
        self.by_address.insert(address(node), node);
        let first = self.random_duration(Duration::ZERO..Duration::from_secs(30));
        self.schedule(first, SimEvent::PushPull { node });
    }

    /// Adds a member that only knows `seed`, and exchanges the state with it immediately.
    pub(crate) fn join(&mut self, seed: usize) -> usize {
        let node = self.nodes.len();
        self.add(node, 1);
        self.push_pull(node, seed);
        node
    }

    /// Kills a member.
    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].up = false;
    }

    /// Restarts a member, which joins through `seed`.
    pub(crate) fn restart(&mut self, node: usize, seed: usize) {
        let generation = self.nodes[node].generation + 1_000_000;
        self.add(node, generation);
        self.push_pull(node, seed);
    }

    /// Lets a member leave gracefully; it stops a second later.
    pub(crate) fn leave(&mut self, node: usize) {
        let now = self.now;
        self.nodes[node].machine.leave(now, 0);
        self.process_outputs(node);
        for _ in 0..5 {
            self.run(Duration::from_millis(200));
            let now = self.now;
            self.nodes[node].machine.repeat_leave(now);
            self.process_outputs(node);
        }
        self.kill(node);
    }

    /// Lets a member stall from now on; `None` ends that.
    pub(crate) fn stall(&mut self, node: usize, stall: Option<Stall>) {
        self.nodes[node].stall = stall;
        self.schedule(Duration::ZERO, SimEvent::Block { node });
    }

    /// Lets only the sockets of a member stall from now on, in both directions; its timers run.
    #[allow(dead_code, reason = "not everybody who includes this uses all of it")]
    pub(crate) fn stall_sockets(&mut self, node: usize, stall: Stall) {
        self.nodes[node].only_sockets_stall = true;
        self.stall(node, Some(stall));
    }

    /// Blocks a member once, for `time`.
    pub(crate) fn pause(&mut self, node: usize, time: Duration) {
        self.nodes[node].blocked = true;
        self.schedule(time, SimEvent::Unblock { node });
    }

    /// Partitions the network: members of different groups do not reach each other.
    pub(crate) fn partition(&mut self, group_of: impl Fn(usize) -> u32) {
        self.nodes.iter_mut().enumerate().for_each(|(node, state)| state.group = group_of(node));
    }

    /// Changes the facts that a member publishes about itself.
    pub(crate) fn set_weight(&mut self, node: usize, weight: u16) {
        let mut facts = self.nodes[node].machine.own_record().facts.clone();
        facts.weight = weight;
        self.nodes[node].machine.set_facts(facts, 0);
    }

    /// Returns the membership as seen by a member.
    pub(crate) fn view(&self, node: usize) -> MembershipView {
        self.nodes[node].machine.view(self.now)
    }

    /// Returns the state of a member as seen by another one.
    pub(crate) fn state(&self, node: usize, of: usize) -> Option<MemberState> {
        if node == of { Some(MemberState::Alive) } else { self.nodes[node].machine.state(id(of)) }
    }

    /// Returns the facts of a member as known by another one.
    pub(crate) fn facts(&self, node: usize, of: usize) -> Option<&Facts> {
        self.nodes[node].machine.facts(id(of))
    }

    /// Whether a member considers itself isolated.
    pub(crate) fn is_isolated(&self, node: usize) -> bool {
        self.nodes[node].machine.is_isolated()
    }

    /// Returns the running members.
    pub(crate) fn up(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].up)
    }

    /// Whether all running members consider exactly the running members alive.
    pub(crate) fn is_converged(&self) -> bool {
        let up: Vec<usize> = self.up().collect();
        let agrees = |node: usize| {
            let machine = &self.nodes[node].machine;
            machine.num_peers() + 1 == up.len()
                && up.iter().all(|other| {
                    let known = *other == node || machine.facts(id(*other)).is_some();
                    known && self.state(node, *other) == Some(MemberState::Alive)
                })
        };
        up.iter().all(|node| agrees(*node))
    }

    /// Returns the average number of bytes that a member has sent since the mesh was formed.
    pub(crate) fn sent(&self) -> f64 {
        self.nodes.iter().map(|node| node.sent as f64).sum::<f64>() / self.nodes.len() as f64
    }

    /// Advances the time.
    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.now.after(time);
        let mut steps = 0;
        while let Some(Reverse((at, order))) = self.queue.peek().copied() {
            if at > end {
                break;
            }
            steps += 1;
            assert!(steps < MAX_EVENTS, "seed {}: too many events in one run (message storm)", self.seed);
            self.queue.pop();
            self.now = at;
            if let Some(event) = self.scheduled.remove(&order) {
                self.handle(event);
            }
        }
        self.now = end;
    }

    /// Advances the time in steps until `done`; `None` if that takes longer than `limit`.
    pub(crate) fn run_until(
        &mut self,
        step: Duration,
        limit: Duration,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now;
        while self.now.since(start) < limit {
            if done(self) {
                return Some(self.now.since(start));
            }
            self.run(step);
        }
        done(self).then(|| self.now.since(start))
    }

    /// Counts members that were declared dead although they are running and do not stall, once for each member that
    /// detected it.
    pub(crate) fn false_deaths(&self) -> usize {
        self.events
            .iter()
            .filter(|logged| match &logged.event {
                Event::Member { id: dead, state: MemberState::Dead, by, .. } => {
                    let is_own_decision = *by == id(logged.node);
                    let healthy = |node: &usize| self.nodes[*node].up && self.nodes[*node].stall.is_none();
                    is_own_decision && (0..self.nodes.len()).filter(healthy).any(|node| id(node) == *dead)
                }
                _ => false,
            })
            .count()
    }

    fn random_duration(&mut self, range: Range<Duration>) -> Duration {
        let span = range.end.saturating_sub(range.start);
        range.start + span.mul_f64(self.rng.f64())
    }

    fn schedule(&mut self, after: Duration, event: SimEvent) {
        self.order += 1;
        self.queue.push(Reverse((self.now.after(after), self.order)));
        self.scheduled.insert(self.order, event);
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.nodes[to].up
            && self.nodes[from].group == self.nodes[to].group
            && !self.cut_links.contains(&(from, to))
    }

    fn handle(&mut self, event: SimEvent) {
        match event {
            SimEvent::Packet { to, from, packet } => {
                if !self.nodes[to].up {
                    return;
                }
                if self.nodes[to].blocked {
                    if self.nodes[to].receive_queue.len() < SOCKET_CAPACITY {
                        self.nodes[to].receive_queue.push((id(from), packet));
                    }
                    return;
                }
                let result = self.nodes[to].machine.receive(id(from), &packet, self.now);
                assert_eq!(result, Ok(()), "seed {}", self.seed);
                self.process_outputs(to);
            }
            SimEvent::Wake { node } => {
                if self.nodes[node].wake == Some(self.now) {
                    self.nodes[node].wake = None;
                    let state = &self.nodes[node];
                    if state.up && (!state.blocked || state.only_sockets_stall) {
                        self.nodes[node].machine.advance(self.now);
                        self.process_outputs(node);
                    }
                }
            }
            SimEvent::Block { node } => {
                let Some(stall) = self.nodes[node].stall.clone() else { return };
                self.nodes[node].blocked = true;
                let time = self.random_duration(stall.blocked);
                self.schedule(time, SimEvent::Unblock { node });
            }
            SimEvent::Unblock { node } => {
                self.nodes[node].blocked = false;
                if !self.nodes[node].up {
                    return;
                }
                for (to, packet) in std::mem::take(&mut self.nodes[node].send_queue) {
                    self.send(node, to, packet);
                }
                if self.mode == Lifeguard::Off {
                    self.nodes[node].machine.advance(self.now);
                    self.process_outputs(node);
                }
                for (from, packet) in std::mem::take(&mut self.nodes[node].receive_queue) {
                    let _ = self.nodes[node].machine.receive(from, &packet, self.now);
                }
                self.nodes[node].machine.advance(self.now);
                self.process_outputs(node);
                if let Some(stall) = self.nodes[node].stall.clone() {
                    let time = self.random_duration(stall.awake);
                    self.schedule(time, SimEvent::Block { node });
                }
            }
            SimEvent::PushPull { node } => {
                if !self.nodes[node].up {
                    return;
                }
                if !self.nodes[node].blocked
                    && let Some((_, address)) = self.nodes[node].machine.random_peer()
                    && let Some(other) = self.by_address.get(&address).copied()
                {
                    self.push_pull(node, other);
                }
                let others = self.nodes[node].machine.num_peers();
                let interval = Tuning::for_profile(Profile::Lan).push_pull(others + 1);
                self.schedule(interval, SimEvent::PushPull { node });
            }
            SimEvent::State { to, from, state, needs_reply } => {
                if !self.nodes[to].up || self.nodes[to].blocked {
                    return;
                }
                let now = self.now;
                self.nodes[to].machine.merge(*state, id(from), now);
                self.process_outputs(to);
                if needs_reply {
                    self.send_state(to, from, false);
                }
            }
        }
    }

    /// Exchanges the state of two members over a connection.
    fn push_pull(&mut self, node: usize, other: usize) {
        self.nodes[node].sent += SYNC_OVERHEAD as u64;
        if self.reaches(node, other)
            && self.reaches(other, node)
            && self.nodes[node].machine.digest() != self.nodes[other].machine.digest()
        {
            self.send_state(node, other, true);
        }
    }

    fn send_state(&mut self, from: usize, to: usize, needs_reply: bool) {
        let state = Box::new(self.nodes[from].machine.local_state());
        self.nodes[from].sent += postcard::to_vec(&state).unwrap().len() as u64;
        let delay = self.random_duration(self.network.delay.clone());
        self.schedule(delay * 3, SimEvent::State { to, from, state, needs_reply });
    }

    fn send(&mut self, from: usize, to: SocketAddr, packet: Vec<u8>) {
        self.nodes[from].sent += (packet.len() + OVERHEAD + UDP_OVERHEAD) as u64;
        let Some(to) = self.by_address.get(&to).copied() else { return };
        if self.rng.f64() >= self.network.loss && self.reaches(from, to) && self.drop_packets_to != Some(to) {
            let delay = self.random_duration(self.network.delay.clone());
            self.schedule(delay, SimEvent::Packet { to, from, packet });
        }
    }

    /// Executes the outputs of a member's state machine.
    fn process_outputs(&mut self, node: usize) {
        for output in self.nodes[node].machine.take_outputs() {
            match output {
                Output::Send { to, packet } => {
                    let state = &mut self.nodes[node];
                    if !(state.blocked && state.only_sockets_stall) {
                        self.send(node, to, packet);
                    } else if state.send_queue.len() < SOCKET_CAPACITY {
                        state.send_queue.push((to, packet));
                    }
                }
                // As where TCP is blocked, so that these tests show what probes alone achieve.
                Output::Call(_) | Output::AskServers(..) => {}
                Output::Event(event) => self.events.push(LoggedEvent { at: self.now, node, event }),
            }
        }
        let next = self.nodes[node].machine.next_deadline();
        if let Some(next) = next
            && self.nodes[node].wake.is_none_or(|wake| next < wake)
        {
            let next = next.max(self.now);
            self.nodes[node].wake = Some(next);
            self.schedule(next.since(self.now), SimEvent::Wake { node });
        }
    }
}
