//! Hosts with sidecars that prove their identities, in virtual time. It does what the driver of `membership` does: it carries packets,
//! runs the periodic work, and stores the addresses. `connections.rs` has TCP, and `mod.rs` the faults and what must hold.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use outrigger::{
    membership::{
        AppProtocol, Facts, Health, Holding, MemberId, MembershipView, Needs, Profile, Seed, StoreRole,
        core::{
            addresses::Addresses,
            contacts::Contacts,
            couriers::{Couriers, Errand},
            joining::{Joining, Step},
            machine::{Event, Machine, Output, Setup},
            outcasts::Outcasts,
            packet,
            tuning::Tuning,
            twins::Twins,
        },
    },
    trust::core::record::Removal,
    types::{DISPOSABLE_TAG, Mono, PORTS_TAG, TRUST_TAG, Tags},
};

use super::connections::Task;

pub(super) const STEP: Duration = Duration::from_millis(50);
/// The interval of the driver's periodic work, in steps.
const TICK: u32 = 5;
pub(super) const SERVERS: usize = 2;

/// A fault in what surrounds the machine, to show that the properties can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Planted {
    /// Only the addresses of live members are closed.
    DropsTheDead,
    /// The addresses are not read at the start.
    ForgetsAtRestart,
    /// The service that a member names counts as that of its certificate.
    TrustsTheName,
}

/// What a running sidecar has in memory.
pub(super) struct Process {
    pub(super) machine: Machine,
    pub(super) joining: Joining,
    pub(super) twins: Twins,
    pub(super) couriers: Couriers,
    outcasts: Outcasts,
    needs: Option<Needs>,
    inbox: Vec<(MemberId, IpAddr, Vec<u8>)>,
    /// Its connections, and when each began.
    tasks: Vec<(Mono, Task)>,
}

/// A sidecar with its disk. It may be off.
pub(super) struct Sidecar {
    pub(super) id: MemberId,
    /// Where it runs, and the address that it announces.
    pub(super) host: IpAddr,
    pub(super) announced: IpAddr,
    /// The service in its certificate, and the one that it names.
    pub(super) certified: Arc<str>,
    pub(super) named: Arc<str>,
    pub(super) is_disposable: bool,
    pub(super) process: Option<Process>,
    pub(super) stalled_until: Mono,
    /// Until then it announces no endpoint, as while its application starts.
    pub(super) closed_until: Mono,
    /// Until then it is in maintenance, and says that it drains.
    pub(super) draining_until: Mono,
    /// The addresses that its application calls.
    pub(super) called: BTreeSet<IpAddr>,
    pub(super) view: MembershipView,
    pub(super) disk: Vec<Arc<Holding>>,
    /// Its record of trust.
    pub(super) removals: BTreeSet<Removal>,
}

pub(super) struct World {
    pub(super) now: Mono,
    pub(super) rng: fastrand::Rng,
    pub(super) sidecars: Vec<Sidecar>,
    /// Pairs of hosts that do not reach each other, and the same for TCP alone.
    pub(super) cuts: BTreeSet<(IpAddr, IpAddr)>,
    pub(super) tcp_cuts: BTreeSet<(IpAddr, IpAddr)>,
    pub(super) planted: Option<Planted>,
    steps: u32,
}

pub(super) fn host(number: usize) -> IpAddr {
    [10, 0, 0, number as u8].into()
}

impl World {
    pub(super) fn new(seed: u64, planted: Option<Planted>) -> Self {
        let (sidecars, cuts, tcp_cuts) = Default::default();
        Self {
            now: Mono::ZERO,
            rng: fastrand::Rng::with_seed(seed),
            sidecars,
            cuts,
            tcp_cuts,
            planted,
            steps: 0,
        }
    }

    /// Adds a sidecar that is off.
    pub(super) fn add(&mut self, at: IpAddr, service: &str) -> usize {
        let (called, view, disk, removals) = Default::default();
        self.sidecars.push(Sidecar {
            id: MemberId(self.rng.u64(..)),
            host: at,
            announced: at,
            certified: service.into(),
            named: service.into(),
            is_disposable: false,
            process: None,
            stalled_until: Mono::ZERO,
            closed_until: Mono::ZERO,
            draining_until: Mono::ZERO,
            called,
            view,
            disk,
            removals,
        });
        self.sidecars.len() - 1
    }

    pub(super) fn facts(&self, at: usize) -> Facts {
        let sidecar = &self.sidecars[at];
        let disposable = sidecar.is_disposable.then_some((DISPOSABLE_TAG, "machine"));
        let tags = [(PORTS_TAG, "all 8080")]
            .into_iter()
            .chain(disposable)
            .chain((at < SERVERS).then_some((TRUST_TAG, "1")));
        let address = SocketAddr::new(sidecar.announced, 7947);
        Facts {
            node: format!("node-{at}").into(),
            service: Arc::clone(&sidecar.named),
            endpoint: (sidecar.closed_until <= self.now).then(|| SocketAddr::new(sidecar.announced, 15006)),
            speaks: AppProtocol::Auto,
            secured: true,
            weight: 1,
            tags: Tags::new(tags.map(|(name, value)| (name.to_owned(), value.to_owned()))),
            health: Health::Healthy,
            store: (at < SERVERS).then_some(StoreRole {
                address,
                is_server: true,
                founded: None,
                keyspaces: 0,
            }),
            is_draining: self.now < sidecar.draining_until,
            load: 0,
            version: "0.6.0".into(),
            keys: vec![1],
        }
    }

    pub(super) fn start(&mut self, at: usize) {
        let setup = Setup {
            id: self.sidecars[at].id,
            generation: 1 + self.now.as_nanos() / 1000,
            address: SocketAddr::new(self.sidecars[at].announced, 7946),
            tuning: Tuning::for_profile(Profile::Lan),
            facts: self.facts(at),
            published_at: 0,
            needs_proof: true,
            rng: self.rng.fork(),
        };
        let (mut machine, sidecar) = (Machine::new(setup, self.now), &mut self.sidecars[at]);
        if self.planted != Some(Planted::ForgetsAtRestart) {
            *machine.addresses() = Addresses::restore(sidecar.disk.clone(), self.now);
        }
        let seeds = gossip_addresses(0..SERVERS);
        sidecar.stalled_until = Mono::ZERO;
        sidecar.process = Some(Process {
            joining: Joining::new(
                seeds.iter().copied().map(Seed::Address).collect(),
                &machine,
                self.rng.fork(),
                self.now,
            ),
            twins: Twins::new(&machine, self.rng.u32(..)),
            couriers: Couriers::new(seeds, self.rng.fork(), self.now),
            outcasts: Outcasts::default(),
            machine,
            needs: None,
            inbox: Vec::new(),
            tasks: Vec::new(),
        });
        self.follow_record(at);
        self.publish(at);
    }

    /// Stops a sidecar, which tells the others.
    pub(super) fn stop(&mut self, at: usize) {
        if let Some(Process { machine, .. }) = &mut self.sidecars[at].process {
            machine.leave(self.now, 0);
            machine.repeat_leave(self.now);
            self.flush(at);
        }
        self.sidecars[at].process = None;
    }

    pub(super) fn runs(&self, at: usize) -> bool {
        self.sidecars[at].process.is_some() && self.sidecars[at].stalled_until <= self.now
    }

    /// Advances by [`STEP`]. Returns whether the views are new.
    pub(super) fn step(&mut self) -> bool {
        (self.now, self.steps) = (self.now.after(STEP), self.steps + 1);
        let (now, is_tick) = (self.now, self.steps.is_multiple_of(TICK));
        for at in 0..self.sidecars.len() {
            if !self.runs(at) {
                continue;
            }
            let digest = self.digest(at);
            let Process { machine, twins, couriers, inbox, .. } = self.process(at);
            for (sender, source, packet) in inbox.drain(..).filter(|_| !twins.is_copy()) {
                couriers.note_packet(
                    machine,
                    sender,
                    packet::trust_digest(&packet).map(|other| [other, digest]),
                    now,
                );
                machine.receive(sender, &packet, now).unwrap();
                machine.hear(sender, source, false, now);
            }
            for (since, task) in std::mem::take(&mut self.process(at).tasks) {
                if !self.finish(at, &task, now.since(since)) {
                    self.process(at).tasks.push((since, task));
                }
            }
            if self.machine(at).next_deadline().is_some_and(|due| due <= now) {
                self.machine(at).advance(now);
            }
            if is_tick {
                self.tick(at);
            }
            self.flush(at);
        }
        is_tick
    }

    pub(super) fn process(&mut self, at: usize) -> &mut Process {
        self.sidecars[at].process.as_mut().unwrap()
    }

    pub(super) fn machine(&mut self, at: usize) -> &mut Machine {
        &mut self.process(at).machine
    }

    /// The sidecar that is on at `ip`.
    pub(super) fn at(&self, ip: IpAddr) -> Option<usize> {
        self.sidecars.iter().position(|one| one.host == ip && one.process.is_some())
    }

    /// Applies a new record of trust.
    pub(super) fn follow_record(&mut self, at: usize) {
        let (removals, now) = (self.sidecars[at].removals.iter().cloned().collect(), self.now);
        let Some(Process { machine, couriers, outcasts, .. }) = &mut self.sidecars[at].process else {
            return;
        };
        outcasts.follow(removals, machine, &|_| false, now);
        couriers.spread(machine);
    }

    /// Lets `at` compare itself with the process at `address`.
    pub(super) fn compare(&mut self, at: usize, address: SocketAddr) {
        let now = self.now;
        let Process { machine, twins, tasks, .. } = self.process(at);
        tasks.extend(twins.begin_comparison(machine).map(|own| (now, Task::Compare(address, own))));
    }

    fn digest(&self, at: usize) -> u64 {
        let members = self.sidecars[at].removals.iter().flat_map(|removal| &removal.members);
        members.fold(0, |sum, id| sum ^ id)
    }

    fn tick(&mut self, at: usize) {
        let (now, facts) = (self.now, self.facts(at));
        let sidecar = &self.sidecars[at];
        let called = sidecar.view.addresses.iter().filter(|one| sidecar.called.contains(&one.address.ip()));
        let members: BTreeMap<_, _> =
            called.map(|one| (one.member, Arc::clone(&one.facts.service))).collect();
        let next = Some(Needs { members, ..Needs::default() });
        let Process { machine, joining, twins, couriers, needs, .. } = self.process(at);
        if std::mem::replace(needs, next.clone()) != next {
            machine.follow(next);
        }
        machine.set_facts(facts, 0);
        machine.expire_addresses(true, now);
        twins.forget_copies(now);
        if !twins.is_copy() {
            couriers.tick(machine, false, || contacts(at), now);
            joining.reconnect_servers(machine, || contacts(at), now);
            joining.begin_due(machine, || contacts(at), now);
            machine.check_members(now);
        } else if let Some(original) = twins.reminder(now) {
            self.compare(at, original);
        }
        self.publish(at);
        self.sidecars[at].disk = self.machine(at).addresses().stored();
    }

    fn publish(&mut self, at: usize) {
        let now = self.now;
        let Process { machine, twins, outcasts, .. } = self.process(at);
        outcasts.review(machine, &|_| false);
        let mut view = machine.view(now);
        outcasts.mark(&mut view, machine, &|_| false, now);
        twins.mark(&mut view);
        machine.complete_view(&mut view, now);
        if self.planted == Some(Planted::DropsTheDead) {
            let live: Vec<MemberId> =
                view.members.iter().filter(|one| one.state.is_live()).map(|one| one.id).collect();
            view.addresses.retain(|holding| live.contains(&holding.member));
        }
        self.sidecars[at].view = view;
    }

    fn flush(&mut self, at: usize) {
        let (now, mut tasks) = (self.now, Vec::new());
        for output in self.machine(at).take_outputs() {
            match output {
                _ if self.process(at).twins.is_copy() => {}
                Output::Send { to, packet } => self.send(at, to, packet),
                Output::Call(call) => tasks.push(Task::Call(call)),
                Output::AskServers(id, ip) => tasks.push(Task::AskServers(id, ip)),
                Output::Event(Event::DuplicateId(address)) => self.compare(at, address),
                Output::Event(_) => {}
            }
        }
        let Process { machine, joining, couriers, .. } = self.process(at);
        for step in joining.take_steps() {
            match step {
                Step::Exchange(address, route, offer) => tasks.push(Task::State(address, route, offer)),
                Step::AskLost => couriers.ask_lost(machine, &contacts(at)),
                Step::Resolve(_) | Step::Joined { .. } | Step::NotJoined(..) | Step::Missed(_) => {}
            }
        }
        for errand in couriers.take_errands() {
            match errand {
                Errand::Exchange(address) => tasks.push(Task::Record(address)),
                Errand::Digest(to) => self.send(at, to, packet::with_trust_digest(self.digest(at))),
            }
        }
        self.process(at).tasks.extend(tasks.into_iter().map(|task| (now, task)));
    }

    fn send(&mut self, at: usize, to: SocketAddr, packet: Vec<u8>) {
        let (id, from) = (self.sidecars[at].id, self.sidecars[at].host);
        let arrives = !self.cuts.contains(&(from, to.ip())) && self.rng.u8(..100) > 0;
        if let Some(receiver) = self.at(to.ip()).filter(|_| arrives) {
            self.process(receiver).inbox.push((id, from, packet));
        }
    }
}

/// Servers never move.
fn gossip_addresses(servers: impl Iterator<Item = usize>) -> Vec<SocketAddr> {
    servers.map(|server| SocketAddr::new(host(server + 1), 7946)).collect()
}

fn contacts(at: usize) -> Contacts {
    let recorded_servers = gossip_addresses((0..SERVERS).filter(|server| *server != at));
    Contacts { recorded_servers, ..Contacts::default() }
}
