//! Hosts with sidecars that prove their identities, in virtual time. It does what the driver of `membership` does: it carries packets,
//! makes the calls that a machine asks for, and stores the addresses. `mod.rs` has the faults and what must hold.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use outrigger::{
    membership::{
        AppProtocol, Facts, Health, Holding, MemberId, MembershipView, Needs, Profile, StoreRole,
        core::{
            addresses::Addresses,
            machine::{Answer, Call, Failure, Machine, Output, Route, Setup, Word},
            tuning::Tuning,
        },
    },
    types::{DISPOSABLE_TAG, Mono, PORTS_TAG, Tags},
};

pub(super) const STEP: Duration = Duration::from_millis(50);
/// The interval of the driver's periodic work, in steps.
const TICK: u32 = 5;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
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
    pub(super) machine: Option<Machine>,
    pub(super) stalled_until: Mono,
    /// Until then it announces no endpoint, as while its application starts.
    pub(super) closed_until: Mono,
    /// The addresses that its application calls.
    pub(super) called: BTreeSet<IpAddr>,
    pub(super) view: MembershipView,
    pub(super) disk: Vec<Arc<Holding>>,
    needs: Option<Needs>,
    next_exchange: Mono,
    inbox: Vec<(MemberId, IpAddr, Vec<u8>)>,
    /// What its machine has asked for, with the time.
    waiting: Vec<(Mono, Output)>,
}

pub(super) struct World {
    pub(super) now: Mono,
    pub(super) rng: fastrand::Rng,
    pub(super) sidecars: Vec<Sidecar>,
    /// Pairs of hosts that do not reach each other, and the same for TCP alone.
    pub(super) cuts: BTreeSet<(IpAddr, IpAddr)>,
    pub(super) tcp_cuts: BTreeSet<(IpAddr, IpAddr)>,
    pub(super) removed: BTreeSet<MemberId>,
    planted: Option<Planted>,
    steps: u32,
}

/// What a connection finds.
enum Reached {
    Sidecar(usize),
    Stalled,
    Nobody,
}

pub(super) fn host(number: usize) -> IpAddr {
    [10, 0, 0, number as u8].into()
}

impl World {
    pub(super) fn new(seed: u64, planted: Option<Planted>) -> Self {
        let (sidecars, cuts, tcp_cuts, removed) = Default::default();
        Self {
            now: Mono::ZERO,
            rng: fastrand::Rng::with_seed(seed),
            sidecars,
            cuts,
            tcp_cuts,
            removed,
            planted,
            steps: 0,
        }
    }

    /// Adds a sidecar that is off.
    pub(super) fn add(&mut self, at: IpAddr, service: &str) -> usize {
        let (called, view, disk, inbox, waiting) = Default::default();
        self.sidecars.push(Sidecar {
            id: MemberId(self.rng.u64(..)),
            host: at,
            announced: at,
            certified: service.into(),
            named: service.into(),
            is_disposable: false,
            machine: None,
            stalled_until: Mono::ZERO,
            closed_until: Mono::ZERO,
            called,
            view,
            disk,
            needs: None,
            next_exchange: Mono::ZERO,
            inbox,
            waiting,
        });
        self.sidecars.len() - 1
    }

    pub(super) fn facts(&self, at: usize) -> Facts {
        let sidecar = &self.sidecars[at];
        let disposable = sidecar.is_disposable.then_some((DISPOSABLE_TAG, "machine"));
        let tags = [(PORTS_TAG, "all 8080")].into_iter().chain(disposable);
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
            is_draining: false,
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
            *machine.addresses() = Addresses::restore(sidecar.disk.clone());
        }
        (sidecar.machine, sidecar.needs, sidecar.next_exchange) = (Some(machine), None, self.now);
        (sidecar.inbox, sidecar.waiting, sidecar.stalled_until) = Default::default();
        self.publish(at);
    }

    /// Stops a sidecar, which tells the others.
    pub(super) fn stop(&mut self, at: usize) {
        if let Some(machine) = &mut self.sidecars[at].machine {
            machine.leave(self.now, 0);
            machine.repeat_leave(self.now);
            self.flush(at);
        }
        self.sidecars[at].machine = None;
    }

    pub(super) fn runs(&self, at: usize) -> bool {
        self.sidecars[at].machine.is_some() && self.sidecars[at].stalled_until <= self.now
    }

    /// Advances by [`STEP`]. Returns whether the views are new.
    pub(super) fn step(&mut self) -> bool {
        (self.now, self.steps) = (self.now.after(STEP), self.steps + 1);
        let (now, is_tick) = (self.now, self.steps.is_multiple_of(TICK));
        for at in 0..self.sidecars.len() {
            if !self.runs(at) {
                continue;
            }
            for (sender, source, packet) in std::mem::take(&mut self.sidecars[at].inbox) {
                self.machine(at).receive(sender, &packet, now).unwrap();
                self.machine(at).hear(sender, source, false, now);
            }
            for (since, output) in std::mem::take(&mut self.sidecars[at].waiting) {
                if !self.finish(at, &output, now.since(since)) {
                    self.sidecars[at].waiting.push((since, output));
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

    pub(super) fn machine(&mut self, at: usize) -> &mut Machine {
        self.sidecars[at].machine.as_mut().unwrap()
    }

    fn tick(&mut self, at: usize) {
        let (now, facts, removed) = (self.now, self.facts(at), self.removed.clone());
        let sidecar = &self.sidecars[at];
        let called = sidecar.view.addresses.iter().filter(|one| sidecar.called.contains(&one.address.ip()));
        let members: BTreeMap<_, _> =
            called.map(|one| (one.member, Arc::clone(&one.facts.service))).collect();
        let needs = Some(Needs { members, ..Needs::default() });
        if std::mem::replace(&mut self.sidecars[at].needs, needs.clone()) != needs {
            self.machine(at).follow(needs);
        }
        if self.sidecars[at].next_exchange <= now {
            let server = self.rng.usize(..SERVERS);
            let peer = self.machine(at).random_peer().filter(|_| at == server || self.rng.bool());
            let is_done =
                self.exchange(at, peer.map_or(self.sidecars[server].host, |(_, address)| address.ip()));
            self.sidecars[at].next_exchange =
                now.after(Duration::from_millis(if is_done { 10_000 } else { 700 }));
        }
        let machine = self.machine(at);
        machine.set_facts(facts, 0);
        machine.check_members(now);
        machine.expire_addresses(true, now);
        machine.addresses().release(|holding| removed.contains(&holding.member));
        self.sidecars[at].disk = self.machine(at).addresses().stored();
        self.publish(at);
    }

    fn publish(&mut self, at: usize) {
        let now = self.now;
        let mut view = self.machine(at).view(now);
        self.machine(at).complete_view(&mut view, now);
        if self.planted == Some(Planted::DropsTheDead) {
            let live: Vec<MemberId> =
                view.members.iter().filter(|one| one.state.is_live()).map(|one| one.id).collect();
            view.addresses.retain(|holding| live.contains(&holding.member));
        }
        self.sidecars[at].view = view;
    }

    fn flush(&mut self, at: usize) {
        let (id, from) = (self.sidecars[at].id, self.sidecars[at].host);
        for output in self.machine(at).take_outputs() {
            match output {
                Output::Send { to, packet } => {
                    let arrives = !self.cuts.contains(&(from, to.ip())) && self.rng.u8(..100) > 0;
                    if let Some(receiver) = self.at(to.ip()).filter(|_| arrives) {
                        self.sidecars[receiver].inbox.push((id, from, packet));
                    }
                }
                Output::Call(_) | Output::AskServers(_) => self.sidecars[at].waiting.push((self.now, output)),
                Output::Event(_) => {}
            }
        }
    }

    pub(super) fn at(&self, ip: IpAddr) -> Option<usize> {
        self.sidecars.iter().position(|one| one.host == ip && one.machine.is_some())
    }

    fn connect(&self, from: usize, to: IpAddr) -> Reached {
        let link = (self.sidecars[from].host, to);
        match self.at(to).filter(|_| !self.cuts.contains(&link) && !self.tcp_cuts.contains(&link)) {
            Some(other) if self.runs(other) => Reached::Sidecar(other),
            Some(_) => Reached::Stalled,
            None => Reached::Nobody,
        }
    }

    fn servers_of(&self, at: usize) -> impl Iterator<Item = usize> {
        let answers = move |server: &usize| {
            matches!(self.connect(at, self.sidecars[*server].host), Reached::Sidecar(_))
        };
        (0..SERVERS).filter(move |server| *server != at).filter(answers)
    }

    /// Returns false if `output` has no result yet, after it has `waited`.
    fn finish(&mut self, at: usize, output: &Output, waited: Duration) -> bool {
        let now = self.now;
        match output {
            Output::Call(call) => {
                let Some(result) = self.call(at, call, waited) else { return false };
                self.machine(at).finish_call(call, result, now);
            }
            Output::AskServers(id) => {
                let servers: Vec<usize> = self.servers_of(at).collect();
                let word = match servers.iter().find_map(|server| self.machine(*server).vouch_for(*id)) {
                    Some(info) => Word::Met(Box::new(info)),
                    None if at < SERVERS || !servers.is_empty() => Word::NotMet,
                    None if waited < CONNECT_TIMEOUT => return false,
                    None => Word::Missing,
                };
                self.machine(at).take_word(*id, word, now);
            }
            Output::Send { .. } | Output::Event(_) => {}
        }
        true
    }

    fn call(&mut self, at: usize, call: &Call, waited: Duration) -> Option<Result<Answer, Failure>> {
        let to = call.address.ip();
        let relay = self.servers_of(at).next().filter(|_| call.route == Route::Any && at >= SERVERS);
        let failure = match (self.connect(at, to), relay.map(|server| self.connect(server, to))) {
            (Reached::Sidecar(other), _) => return Some(self.hello(at, other, true)),
            (Reached::Nobody, Some(Reached::Sidecar(other))) => return Some(self.hello(at, other, false)),
            (Reached::Nobody, _) if waited >= CONNECT_TIMEOUT || self.rng.bool() => Failure::Unreachable,
            _ if waited >= call.limit.min(CONNECT_TIMEOUT) => Failure::Other,
            _ => return None,
        };
        Some(Err(failure("no answer".to_owned())))
    }

    fn describe(&mut self, at: usize, is_direct: bool) -> Answer {
        let info = self.machine(at).own_info();
        let Sidecar { host, certified, named, .. } = &self.sidecars[at];
        let service = if self.planted == Some(Planted::TrustsTheName) { named } else { certified };
        Answer { info, service: Some(Arc::clone(service)), peer: is_direct.then_some(*host) }
    }

    fn hello(&mut self, at: usize, other: usize, is_direct: bool) -> Result<Answer, Failure> {
        let (caller, now) = (self.describe(at, is_direct), self.now);
        if self.machine(other).displaced_by(&caller.info).is_none() {
            let admitted = self.machine(other).admit(caller, None, |_| false, now);
            admitted.map_err(|refusal| Failure::Other(format!("{refusal:?}")))?;
        }
        Ok(self.describe(other, is_direct))
    }

    /// Exchanges the state with the sidecar at `to`, unless that knows a living member whose place this one would take.
    fn exchange(&mut self, at: usize, to: IpAddr) -> bool {
        let Reached::Sidecar(other) = self.connect(at, to) else { return false };
        let (caller, now) = (self.describe(at, true), self.now);
        if let Some((id, address)) = self.machine(other).displaced_by(&caller.info) {
            match self.connect(other, address.ip()) {
                Reached::Sidecar(holder) if holder != at && self.sidecars[holder].id == id => return false,
                Reached::Stalled => return false,
                Reached::Sidecar(_) | Reached::Nobody => self.machine(other).give_up_on(id),
            }
        }
        let id = caller.info.seen.id;
        if other == at || self.machine(other).admit(caller, None, |_| false, now).is_err() {
            return false;
        }
        let (own, theirs) = (self.machine(at).local_state(), self.machine(other).local_state());
        self.machine(other).merge(own, id, now);
        let answer = self.describe(other, true);
        self.machine(at).take_answer(answer, Some(theirs), now).is_ok()
    }
}
