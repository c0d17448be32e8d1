//! What is closed stays closed (ADR 0091), while members crash, stall, restart, drain, move, end and lie, and the network fails.

mod connections;
mod world;

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use outrigger::{
    identity::ca::Stamp,
    membership::{
        Facts, Hold, Holding, MemberId, Routable,
        core::packet::{FactRecord, FullState, SwimState},
    },
    trust::core::record::Removal,
    types::{DISPOSABLE_TAG, Mono, PORTS_TAG, Tags},
};
use world::{Planted, SERVERS, STEP, Sidecar, World, host};

const SECOND: Duration = Duration::from_secs(1);
const MEMBERS: usize = 7;
/// A host without a sidecar, and that of a member that lies.
const OUTSIDE: usize = 100;
const LIAR: usize = 101;

/// What happens later.
enum Later {
    Start(usize),
    Heal,
}

/// A world, and what is true in it.
struct Story {
    world: World,
    agenda: Vec<(Mono, Later)>,
    liar: usize,
    /// A caller, a member and its address, from when the caller has known them until the address may open.
    known: BTreeSet<(usize, usize, IpAddr)>,
    /// Members that will not start again.
    ended: Vec<usize>,
    removed: BTreeSet<MemberId>,
    hosts: usize,
}

impl Story {
    /// A formed mesh, in which the last two members are disposable.
    fn new(seed: u64, planted: Option<Planted>) -> Result<Self, String> {
        let mut world = World::new(seed, planted);
        for number in 0..MEMBERS {
            let service =
                if number < SERVERS { "servers".to_owned() } else { format!("service-{}", number % 3) };
            let at = world.add(host(number + 1), &service);
            world.sidecars[at].is_disposable = number >= MEMBERS - 2;
            world.start(at);
        }
        let liar = world.add(host(LIAR), "liar");
        let (agenda, known, ended, removed) = Default::default();
        let mut story = Self { world, agenda, liar, known, ended, removed, hosts: MEMBERS };
        story.run(3 * SECOND)?;
        Ok(story)
    }

    fn run(&mut self, time: Duration) -> Result<(), String> {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            let now = self.world.now;
            for (_, later) in self.agenda.extract_if(.., |(due, _)| *due <= now) {
                match later {
                    Later::Start(at) => self.world.start(at),
                    Later::Heal => (self.world.cuts, self.world.tcp_cuts) = Default::default(),
                }
            }
            if self.world.step() {
                self.check().map_err(|problem| format!("after {:?}: {problem}", now.since(Mono::ZERO)))?;
            }
        }
        Ok(())
    }

    fn honest(&self) -> impl Iterator<Item = usize> + use<> {
        let liar = self.liar;
        (0..self.world.sidecars.len()).filter(move |at| *at != liar)
    }

    /// Whether a call of `caller` to `ip` would leave in plaintext.
    fn is_open(&self, caller: usize, ip: IpAddr) -> bool {
        let holdings = &self.world.sidecars[caller].view.addresses;
        holdings.iter().all(|holding| holding.address.ip() != ip || holding.hold == Hold::Refuted)
    }

    fn check(&mut self) -> Result<(), String> {
        let sidecars = &self.world.sidecars;
        for caller in self.honest().filter(|at| self.world.runs(*at)) {
            let view = &sidecars[caller].view;
            for callee in self.honest().filter(|at| *at != caller && !self.ended.contains(at)) {
                let ip = sidecars[callee].host;
                // A newcomer that has only the facts of a thief of its ID has not heard of the member yet.
                let is_there = |holding: &Arc<Holding>| {
                    (holding.member, holding.address.ip()) == (sidecars[callee].id, ip)
                        && holding.facts.service == sidecars[callee].certified
                        && holding.is_kept()
                };
                // A new address counts once the servers have met the member there. Until then it is like a false claim.
                let is_met = |server: usize| {
                    server == callee
                        || sidecars[server].disk.iter().any(|one| is_there(one) && one.hold == Hold::Proved)
                };
                if view.addresses.iter().any(is_there)
                    && !self.is_open(caller, ip)
                    && (0..SERVERS).all(is_met)
                {
                    self.known.insert((caller, callee, ip));
                }
            }
            for (_, callee, ip) in self.known.iter().filter(|(one, ..)| *one == caller) {
                if self.is_open(caller, *ip) {
                    return Err(format!("plaintext: {caller} would call {callee} at {ip}"));
                }
            }
            for member in view.members.iter().filter(|member| member.routable != Routable::No) {
                let service = &member.facts.as_ref().unwrap().service;
                let is_its_own = |one: &Sidecar| one.id == member.id && one.certified == *service;
                if &**service != "liar" && !sidecars.iter().any(is_its_own) {
                    return Err(format!(
                        "impostor: {caller} would send requests for {service} to {}",
                        member.address
                    ));
                }
            }
            for holding in view.addresses.iter().filter(|holding| holding.hold == Hold::Proved) {
                if *holding.facts.service == *"liar" && holding.address.ip() != host(LIAR) {
                    return Err(format!(
                        "impostor: {caller} believes that the liar is at {}",
                        holding.address
                    ));
                }
            }
        }
        Ok(())
    }

    fn some_time(&mut self, longest: u32) -> Mono {
        self.world.now.after((SECOND * longest).mul_f64(self.world.rng.f64().powi(2)))
    }

    /// A member that runs.
    fn pick(&mut self, first: usize) -> Option<usize> {
        let running: Vec<usize> = self.honest().filter(|at| *at >= first && self.world.runs(*at)).collect();
        self.world.rng.choice(running)
    }

    fn start_later(&mut self, at: usize, longest: u32) {
        let due = self.some_time(longest);
        self.agenda.push((due, Later::Start(at)));
        self.world.sidecars[at].closed_until = due.after(SECOND * self.world.rng.u32(..3));
    }

    /// From now on, the addresses of `at` may open.
    fn release(&mut self, at: usize) {
        self.known.retain(|(_, callee, _)| *callee != at);
    }

    fn fault(&mut self) {
        let (Some(any), Some(member)) = (self.pick(0), self.pick(SERVERS)) else { return };
        match self.world.rng.u8(..13) {
            0 | 1 => {
                self.world.sidecars[any].process = None;
                self.start_later(any, 30);
            }
            2 => self.world.sidecars[any].stalled_until = self.some_time(30),
            3 if !self.world.sidecars[any].is_disposable => {
                self.world.stop(any);
                self.start_later(any, 30);
            }
            4 | 5 => self.cut(any, member),
            6 => {
                self.release(member);
                self.hosts += 1;
                let sidecar = &mut self.world.sidecars[member];
                (sidecar.process, sidecar.host, sidecar.announced) =
                    (None, host(self.hosts), host(self.hosts));
                self.start_later(member, 5);
            }
            7 if self.ended.len() < 2 => self.end(member),
            8 => self.lie(member),
            9 => self.forge(member, any),
            10 => {
                let (until, has_endpoint) = (self.some_time(30), self.world.rng.bool());
                let sidecar = &mut self.world.sidecars[any];
                *if has_endpoint { &mut sidecar.draining_until } else { &mut sidecar.closed_until } = until;
            }
            _ => {
                let called = [self.world.sidecars[member].host, host(OUTSIDE)];
                self.world.sidecars[any].called.extend(called);
            }
        }
    }

    /// A partition that isolates `one`, or a firewall between `other` and all but the servers.
    fn cut(&mut self, one: usize, other: usize) {
        let hosts: Vec<IpAddr> = self.world.sidecars.iter().map(|sidecar| sidecar.host).collect();
        let (ip, others, cuts) = match self.world.rng.u8(..3) {
            0 => (hosts[one], &hosts[..], &mut self.world.cuts),
            1 => (hosts[other], &hosts[SERVERS..], &mut self.world.cuts),
            _ => (hosts[other], &hosts[SERVERS..], &mut self.world.tcp_cuts),
        };
        cuts.extend(others.iter().flat_map(|other| [(ip, *other), (*other, ip)]));
        let due = self.some_time(30);
        self.agenda.push((due, Later::Heal));
    }

    /// A disposable member ends, or a lasting one is removed. Another may get its address.
    fn end(&mut self, at: usize) {
        self.release(at);
        self.world.stop(at);
        self.ended.push(at);
        if !self.world.sidecars[at].is_disposable {
            self.remove(at);
        }
        if self.world.rng.bool() {
            let successor = self.world.add(self.world.sidecars[at].host, "successor");
            self.start_later(successor, 5);
        }
    }

    /// The operator removes `at` through one server. The others have to find out.
    fn remove(&mut self, at: usize) {
        let Sidecar { id, certified, .. } = &self.world.sidecars[at];
        self.removed.insert(*id);
        let (service, members) = (certified.to_string(), [id.0].into());
        let server = self.world.rng.usize(..SERVERS);
        self.world.sidecars[server].removals.insert(Removal {
            at: Stamp::from_unix(0),
            service,
            node: None,
            members,
        });
        self.world.follow_record(server);
    }

    /// The liar starts with something of `victim`, or with the address of the outside host.
    fn lie(&mut self, victim: usize) {
        let victim = &self.world.sidecars[victim];
        let mut claims = (MemberId(self.world.rng.u64(..)), host(LIAR), "liar".into());
        match self.world.rng.u8(..4) {
            0 => claims.0 = victim.id,
            1 => claims.1 = victim.host,
            2 => claims.1 = host(OUTSIDE),
            _ => claims.2 = victim.named.clone(),
        }
        let liar = &mut self.world.sidecars[self.liar];
        (liar.id, liar.announced, liar.named) = claims;
        self.world.start(self.liar);
    }

    /// Tells `receiver` something about `victim` that would open its address, as any holder of the gossip key can.
    fn forge(&mut self, victim: usize, receiver: usize) {
        let mut forged = self.world.machine(victim).own_info();
        let tags = |tags: &[(&str, &str)]| {
            Tags::new(tags.iter().map(|(name, value)| ((*name).into(), (*value).into())))
        };
        let facts = forged.record.facts.clone();
        forged.record = FactRecord { sequence: forged.record.sequence + 1, ..forged.record };
        match self.world.rng.u8(..4) {
            0 => forged.record.facts = Facts { secured: false, ..facts },
            1 => forged.record.facts = Facts { tags: tags(&[]), endpoint: None, ..facts },
            2 => {
                (forged.seen.address, forged.seen.generation) =
                    ((host(OUTSIDE), 7946).into(), forged.seen.generation + 1);
            }
            // The end of a disposable member needs no proof, unless it is called.
            _ if self.world.sidecars[victim].is_disposable => return,
            _ => {
                forged.record.facts.tags = tags(&[(PORTS_TAG, "all 8080"), (DISPOSABLE_TAG, "machine")]);
                (forged.record.has_left, forged.seen.standing) = (true, SwimState::Down);
            }
        }
        let (sender, now) = (self.world.sidecars[self.liar].id, self.world.now);
        let state = FullState { members: vec![forged.seen], facts: vec![forged.record] };
        self.world.machine(receiver).merge(state, sender, now);
    }

    /// When the faults have ended and everybody calls everybody: what is still wrong.
    fn unsettled(&self) -> Option<String> {
        let running = || self.honest().filter(|at| self.world.runs(*at));
        for caller in running() {
            let view = &self.world.sidecars[caller].view;
            for callee in running().map(|at| &self.world.sidecars[at]) {
                let member = view.member(callee.id).filter(|member| view.is_at(member, callee.host));
                if member.is_none_or(|member| member.routable > Routable::Reduced) {
                    return Some(format!(
                        "{caller} cannot use {}: {:?}",
                        callee.host,
                        view.member(callee.id)
                    ));
                }
            }
            let is_outside = |holding: &&Arc<Holding>| {
                holding.address.ip() == host(OUTSIDE) || self.removed.contains(&holding.member)
            };
            if let Some(holding) =
                view.addresses.iter().filter(is_outside).find(|one| one.hold != Hold::Refuted)
            {
                return Some(format!("{caller} cannot call a host outside the mesh: {holding:?}"));
            }
        }
        None
    }

    fn settle(&mut self) -> Result<(), String> {
        self.world.sidecars[self.liar].process = None;
        let hosts: BTreeSet<IpAddr> = (1..=self.hosts).chain([OUTSIDE]).map(host).collect();
        self.world.sidecars.iter_mut().for_each(|sidecar| sidecar.called.clone_from(&hosts));
        let stalls = self.world.sidecars.iter().map(|sidecar| sidecar.stalled_until);
        let last = self.agenda.iter().map(|(due, _)| *due).chain(stalls).max().unwrap_or(Mono::ZERO);
        self.run(last.since(self.world.now) + SECOND)?;
        for _ in 0..120 {
            if self.unsettled().is_none() {
                return Ok(());
            }
            self.run(SECOND)?;
        }
        self.unsettled().map_or(Ok(()), Err)
    }
}

fn tell(seed: u64, planted: Option<Planted>) -> Result<(), String> {
    let mut story = Story::new(seed, planted)?;
    for _ in 0..25 {
        story.fault();
        let pause = STEP * story.world.rng.u32(..60);
        story.run(pause)?;
    }
    story.settle()
}

#[test]
fn no_strict_member_gets_plaintext_nobody_takes_its_place_and_all_recover() {
    outrigger_testkit::for_each_seed(2000, |seed| assert_eq!(tell(seed, None), Ok(())));
}

#[test]
fn a_server_that_has_met_the_thief_of_an_id_first_does_not_open_the_address_of_its_owner() {
    assert_eq!(tell(97, None), Ok(()));
}

#[test]
fn planted_faults_are_found() {
    for (planted, problem) in [
        (Planted::DropsTheDead, "plaintext"),
        (Planted::ForgetsAtRestart, "plaintext"),
        (Planted::TrustsTheName, "impostor"),
    ] {
        let found = (0..50).find_map(|seed| tell(seed, Some(planted)).err());
        assert!(found.as_ref().is_some_and(|found| found.contains(problem)), "{planted:?}: {found:?}");
    }
}

#[test]
fn silence_opens_the_address_of_a_disposable_member_after_five_minutes_and_never_that_of_a_lasting_one() {
    let (caller, lasting, disposable) = (2, 3, MEMBERS - 1);
    let mut story = Story::new(1, None).unwrap();
    let open =
        |story: &Story| [lasting, disposable].map(|at| story.is_open(caller, story.world.sidecars[at].host));
    story.world.sidecars[lasting].process = None;
    story.world.sidecars[disposable].process = None;
    story.run(299 * SECOND).unwrap();
    assert_eq!(open(&story), [false, false]);
    story.ended.push(disposable);
    story.release(disposable);
    story.run(30 * SECOND).unwrap();
    assert_eq!(open(&story), [false, true]);

    // After a restart, gossip no longer knows the member.
    story.world.start(caller);
    story.run(SECOND).unwrap();
    let later = story.world.now.after(400 * 24 * 60 * 60 * SECOND);
    story.world.machine(caller).expire_addresses(true, later);
    story.run(SECOND).unwrap();
    assert_eq!(open(&story), [false, true]);
    story.release(lasting);
    story.ended.push(lasting);
    story.remove(lasting);
    story.run(3 * SECOND).unwrap();
    assert_eq!(open(&story), [true, true]);
}

#[test]
fn a_machine_that_replaces_another_under_its_name_opens_the_old_address() {
    let (caller, replaced) = (2, 3);
    let mut story = Story::new(1, None).unwrap();
    let before = story.world.sidecars[replaced].host;
    story.world.sidecars[replaced].process = None;
    story.run(30 * SECOND).unwrap();
    assert!(!story.is_open(caller, before));

    story.release(replaced);
    let successor = &mut story.world.sidecars[replaced];
    (successor.id, successor.host, successor.announced) = (MemberId(1), host(50), host(50));
    story.world.start(replaced);
    story.run(5 * SECOND).unwrap();
    assert_eq!([before, host(50)].map(|ip| story.is_open(caller, ip)), [true, false]);
}

#[test]
fn a_copy_gives_way_and_neither_takes_the_place_of_its_original_nor_opens_its_address() {
    outrigger_testkit::for_each_seed(200, |seed| {
        let mut story = Story::new(seed, None).unwrap();
        let original = story.pick(0).unwrap();
        let pause = STEP * story.world.rng.u32(..200);
        story.run(pause).unwrap();
        let Sidecar { id, host, ref certified, .. } = story.world.sidecars[original];
        let service = Arc::clone(certified);
        let keeps_address = story.world.rng.bool();
        let copy = &mut story.world.sidecars[story.liar];
        (copy.id, copy.certified, copy.named) = (id, Arc::clone(&service), service);
        if keeps_address {
            copy.announced = host;
        }
        story.world.start(story.liar);
        story.run(15 * SECOND).unwrap();

        let views = [story.liar, original].map(|at| &story.world.sidecars[at].view);
        assert_eq!(views[0].original.map(|address| address.ip()), Some(host));
        assert_eq!(views[1].copies, [(world::host(LIAR), 7946).into()]);
        assert_eq!(story.settle(), Ok(()));
    });
}
