//! Reactions of a member to packets.

use std::collections::VecDeque;

use super::*;
use crate::{
    Profile,
    core::{
        fact::{StoreRole, tests::facts},
        packet::{FullState, MemberDigest, SwimState},
    },
};

fn machine(number: u64) -> Machine {
    let setup = Setup {
        id: MemberId(number),
        generation: 1,
        address: ([10, 0, 0, number as u8], 7946).into(),
        tuning: Tuning::for_profile(Profile::Lan),
        facts: Facts { version: "0.6.0".into(), ..facts(&format!("n{number}")) },
        published_at: 0,
        needs_proof: false,
        rng: fastrand::Rng::with_seed(number),
    };
    Machine::new(setup, Mono::ZERO)
}

#[test]
fn a_member_counts_as_missing_facts_until_they_arrive() {
    let (mut one, two) = (machine(1), machine(2));
    assert!(!one.has_missing_facts());
    let known = two.local_state();
    let mute = FullState { members: known.members.clone(), facts: Vec::new() };
    one.merge(mute, MemberId(2), Mono::ZERO);
    assert!((one.num_peers(), one.has_missing_facts()) == (1, true));
    one.merge(known, MemberId(2), Mono::ZERO);
    assert!((one.num_peers(), one.has_missing_facts()) == (1, false));
}

#[test]
fn a_newcomer_does_not_repeat_the_state_of_a_large_mesh_although_it_has_heard_of_a_member() {
    let (mut newcomer, mut seed) = (machine(0), machine(1));
    newcomer.merge(seed.local_state(), MemberId(1), Mono::ZERO);
    (2..50).for_each(|number| seed.merge(machine(number).local_state(), MemberId(number), Mono::ZERO));
    newcomer.merge(seed.local_state(), MemberId(1), Mono::ZERO);
    assert_eq!((newcomer.num_peers(), newcomer.hooks.broadcasts.has_pending(1)), (49, false));
    seed.merge(machine(50).local_state(), MemberId(50), Mono::ZERO);
    newcomer.merge(seed.local_state(), MemberId(1), Mono::ZERO);
    assert!(newcomer.hooks.broadcasts.has_pending(1), "later news is passed on");
}

#[test]
fn a_dead_member_is_forgotten_after_minutes_only_if_it_is_disposable() {
    let [mut one, mut disposable, lasting] = [1, 2, 3].map(machine);
    let tag = (outrigger_types::DISPOSABLE_TAG.to_owned(), "yes".to_owned());
    disposable.own_record.facts.store = None;
    disposable.own_record.facts.tags = outrigger_types::Tags::new([tag]);
    for (other, second) in [(&lasting, 0), (&disposable, 60)] {
        let (id, now) = (other.own_record.id, Mono::ZERO.after(std::time::Duration::from_secs(second)));
        one.merge(other.local_state(), id, now);
        one.roster.mark_retracted([id].into_iter());
        one.mark_dead(id, now);
    }
    let mut known_at = |second| {
        let until = Mono::ZERO.after(std::time::Duration::from_secs(second));
        while let Some(due) = one.next_deadline().filter(|due| *due <= until) {
            one.advance(due.max(one.hooks.now));
        }
        [2, 3].map(|id| one.state(MemberId(id)).is_some())
    };
    assert_eq!(
        [known_at(359), known_at(360), known_at(80_000)],
        [[true, true], [false, true], [false, true]]
    );
}

/// Members that know each other, and the packets between them. The test decides which packets are delivered.
struct TestMesh {
    machines: Vec<Machine>,
    now: Mono,
    /// Sender, receiver, packet.
    packets: VecDeque<(usize, usize, Vec<u8>)>,
    events: Vec<(usize, Event)>,
    calls: Vec<(usize, Call)>,
}

impl TestMesh {
    fn of(count: u64) -> Self {
        Self::with_servers(count, 0)
    }

    fn with_servers(count: u64, servers: usize) -> Self {
        let mut machines: Vec<Machine> = (0..count).map(machine).collect();
        for (number, one) in machines.iter_mut().enumerate() {
            let role = StoreRole {
                address: one.swim.identity().address,
                is_server: true,
                founded: None,
                keyspaces: 0,
            };
            one.own_record.facts.store = (number < servers).then_some(role);
        }
        let all: Vec<FullState> = machines.iter().map(Machine::local_state).collect();
        for machine in &mut machines {
            all.iter().for_each(|knowledge| machine.merge(knowledge.clone(), MemberId(0), Mono::ZERO));
        }
        let mut table = Self {
            machines,
            now: Mono::ZERO,
            packets: VecDeque::new(),
            events: Vec::new(),
            calls: Vec::new(),
        };
        table.collect();
        table.packets.clear();
        table.events.clear();
        table
    }

    fn collect(&mut self) {
        for from in 0..self.machines.len() {
            for output in self.machines[from].take_outputs() {
                match output {
                    Output::Send { to, packet } => {
                        let to = self.machines.iter().position(|one| one.swim.identity().address == to);
                        self.packets.extend(to.map(|to| (from, to, packet)));
                    }
                    Output::Event(event) => self.events.push((from, event)),
                    Output::Call(call) => self.calls.push((from, call)),
                    Output::AskServers(..) => {}
                }
            }
        }
    }

    /// Runs for `time`. Packets are delivered at once if `passes` returns `true`, and otherwise lost.
    fn run(&mut self, time: Duration, passes: impl Fn(usize, usize) -> bool) {
        let end = self.now.after(time);
        loop {
            self.collect();
            if let Some((from, to, packet)) = self.packets.pop_front() {
                if passes(from, to) {
                    let sender = self.machines[from].own_record.id;
                    assert_eq!(self.machines[to].receive(sender, &packet, self.now), Ok(()));
                }
                continue;
            }
            let next = self.machines.iter().filter_map(Machine::next_deadline).min();
            let Some(next) = next.filter(|next| *next <= end) else { break };
            self.now = next.max(self.now);
            for machine in &mut self.machines {
                if machine.next_deadline().is_some_and(|due| due <= self.now) {
                    machine.advance(self.now);
                }
            }
        }
        self.now = end;
    }

    /// Ends the calls that have begun. Those for which `passes` returns `true` are answered. Returns whom they were for.
    fn finish_calls(&mut self, passes: impl Fn(usize, usize) -> bool) -> Vec<(MemberId, bool)> {
        let calls = std::mem::take(&mut self.calls);
        let finish = |(from, call): (usize, Call)| {
            let to = call.member.0 as usize;
            let answer = self.machines.get(to).filter(|_| passes(from, to)).map(|called| Answer {
                info: called.own_info(),
                service: None,
                peer: Some(call.address.ip()),
            });
            let result = answer.ok_or(Failure::Unreachable(String::new()));
            (call.member, self.machines[from].finish_call(&call, result, self.now))
        };
        calls.into_iter().map(finish).collect()
    }

    fn score(&self, of: usize) -> u8 {
        self.machines[of].hooks.health.score
    }

    fn has(&self, at: usize, wanted: impl Fn(&Event) -> bool) -> bool {
        self.events.iter().any(|(node, event)| *node == at && wanted(event))
    }
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn a_node_that_gets_no_replies_degrades_its_local_health() {
    let mut table = TestMesh::of(4);
    table.run(6 * SECOND, |_, to| to != 0);
    assert!(table.score(0) >= 3, "{}", table.score(0));
    assert_eq!(table.score(1), 0);
}

#[test]
fn nacks_from_indirect_probes_keep_the_local_health_of_the_prober() {
    let mut table = TestMesh::of(5);
    // The last member receives nothing, which must not affect the health score of the others.
    table.run(4 * SECOND, |from, to| from != 4 && to != 4);
    let scores: Vec<u8> = (0..4).map(|node| table.score(node)).collect();
    assert!(table.has(0, |event| matches!(event, Event::ProbeFailed(MemberId(4)))));
    assert_eq!(scores, [0; 4]);
}

#[test]
fn teams_that_reach_only_themselves_and_the_servers_suspect_only_the_dead() {
    let passes = |from: usize, to: usize| from < 3 || to < 3 || from / 3 == to / 3;
    let failed_probes = |mesh: &TestMesh| -> std::collections::BTreeSet<u64> {
        let failed = |(at, event): &(usize, Event)| match event {
            Event::ProbeFailed(id) if ![0, 5].contains(at) => Some(id.0),
            _ => None,
        };
        mesh.events.iter().filter_map(failed).collect()
    };
    let mut without = TestMesh::of(33);
    without.run(5 * SECOND, passes);
    assert!(failed_probes(&without).len() > 10);

    let mut mesh = TestMesh::with_servers(33, 3);
    mesh.run(300 * SECOND, passes);
    assert_eq!(failed_probes(&mesh), [].into());
    // A server and another member die.
    mesh.run(30 * SECOND, |from, to| passes(from, to) && ![from, to].iter().any(|one| [0, 5].contains(one)));
    assert_eq!(failed_probes(&mesh), [0, 5].into());
    assert_eq!(mesh.machines[4].state(MemberId(5)), Some(MemberState::Dead));
}

#[test]
fn news_reaches_all_of_thirty_isolated_teams_within_two_seconds() {
    let passes = |from: usize, to: usize| from < 3 || to < 3 || from / 3 == to / 3;
    let mut mesh = TestMesh::with_servers(93, 3);
    mesh.run(10 * SECOND, passes);
    for member in [5, 40, 92] {
        let draining = Facts { is_draining: true, ..mesh.machines[member].own_record.facts.clone() };
        mesh.machines[member].set_facts(draining, 0);
        mesh.run(2 * SECOND, passes);
        let known = mesh.machines.iter().filter_map(|one| one.facts(MemberId(member as u64)));
        assert_eq!(known.filter(|facts| facts.is_draining).count(), 92);
    }
}

#[test]
fn a_member_that_answers_only_over_tcp_is_not_suspected() {
    for count in [2, 5] {
        let mut mesh = TestMesh::of(count);
        for _ in 0..600 {
            mesh.run(SECOND / 10, |from, to| from != 0 && to != 0);
            for (at, event) in std::mem::take(&mut mesh.events) {
                assert!(!matches!(event, Event::ProbeFailed(_)), "{at}: {event:?}");
            }
            mesh.finish_calls(|_, _| true);
        }
        assert_eq!(mesh.machines[1].view(mesh.now).unanswered, [MemberId(0)]);
    }
}

#[test]
fn degraded_local_health_lengthens_the_probe_interval() {
    let next_probe = |score: u8| {
        let mut table = TestMesh::of(2);
        table.machines[0].hooks.health.degrade(score);
        table.run(SECOND, |_, _| false);
        let timers = table.machines[0].hooks.timers.iter();
        let mut probes =
            timers.filter(|(_, due)| matches!(due, ScheduledAction::Swim(foca::Timer::ProbeRandomMember(_))));
        probes.next().map(|((at, _), _)| at.since(Mono::ZERO)).expect("a probe is scheduled")
    };
    assert!(next_probe(4) > next_probe(0), "{:?} {:?}", next_probe(4), next_probe(0));
}

#[test]
fn a_suspected_member_learns_of_it_with_the_next_packet_and_refutes() {
    let mut table = TestMesh::of(3);
    // Packets of the last member to the first are lost, so that the first suspects it.
    table.run(2 * SECOND, |from, to| (from, to) != (2, 0) && (from, to) != (1, 0));
    assert_eq!(table.machines[0].state(MemberId(2)), Some(MemberState::Suspect));
    assert!(table.has(2, |event| matches!(event, Event::Refuted { .. })));
    table.run(2 * SECOND, |_, _| true);
    assert_eq!(table.machines[0].state(MemberId(2)), Some(MemberState::Alive));
}

#[test]
fn a_member_that_spreads_a_refuted_suspicion_is_sent_the_refutation() {
    let mut table = TestMesh::of(4);
    // The last two members cannot reach each other. The others know that both have refuted the suspicion, but their
    // updates are lost.
    let alone = |from, to| (from, to) != (3, 2) && (from, to) != (2, 3);
    let refuted = Item::Refuted { target: MemberId(3), generation: 1, incarnation: 1 };
    let payload = [packet::with_swim(&[]), refuted.encode()].concat();
    for node in [0, 1] {
        assert_eq!(table.machines[node].receive(MemberId(3), &payload, Mono::ZERO), Ok(()));
    }
    table.machines[3].hooks.own_incarnation = 1;
    table.collect();
    table.packets.clear();
    let stale = Item::SuspicionReport(crate::core::packet::SuspicionReport {
        accuser: MemberId(2),
        target: MemberId(3),
        generation: 1,
        incarnation: 0,
    });
    let packet = [packet::with_swim(&[]), stale.encode()].concat();
    assert_eq!(table.machines[1].receive(MemberId(2), &packet, Mono::ZERO), Ok(()));
    table.collect();
    let answers: Vec<_> =
        table.packets.iter().map(|(_, to, packet)| (*to, packet::decode(packet).unwrap().1)).collect();
    assert!(answers.len() == 1 && answers[0].0 == 2 && answers[0].1.contains(&refuted), "{answers:?}");
    table.run(Duration::ZERO, alone);
    assert_eq!(table.machines[2].roster.status_of(MemberId(3)).map(|sight| sight.incarnation), Some(1));
}

#[test]
fn a_suspicion_of_another_generation_is_not_refuted() {
    let mut table = TestMesh::of(2);
    for generation in [0, 2] {
        table.machines[0].handle_item(MemberId(1), Item::Suspected { generation, incarnation: 0 });
    }
    table.collect();
    assert!(!table.has(0, |event| matches!(event, Event::Refuted { .. })));
    table.machines[0].handle_item(MemberId(1), Item::Suspected { generation: 1, incarnation: 0 });
    table.collect();
    assert!(table.has(0, |event| matches!(event, Event::Refuted { .. })));
}

#[test]
fn a_member_overrides_forged_facts_about_itself() {
    let mut table = TestMesh::of(3);
    let forged = FactRecord { sequence: 1000, facts: facts("liar"), ..table.machines[1].own_record.clone() };
    table.machines[0].merge_facts(forged, true);
    assert_eq!(&*table.machines[0].facts(MemberId(1)).unwrap().node, "liar");
    table.run(5 * SECOND, |_, _| true);
    assert!(table.has(1, |event| *event == Event::ForgedFacts));
    for observer in [0, 2] {
        let machine = &table.machines[observer];
        assert_eq!(&*machine.facts(MemberId(1)).unwrap().node, "n1");
        assert_eq!(machine.state(MemberId(1)), Some(MemberState::Alive));
    }
}

fn full_state(seen: &[(u64, u64, SwimState)], facts: Vec<FactRecord>) -> FullState {
    let seen = seen.iter().map(|(id, generation, standing)| MemberDigest {
        id: MemberId(*id),
        generation: *generation,
        address: ([10, 0, (*id >> 8) as u8, *id as u8], 7946).into(),
        incarnation: 0,
        standing: *standing,
    });
    FullState { members: seen.collect(), facts }
}

#[test]
fn five_survivors_find_a_thousand_dead_within_three_minutes() {
    let mut mesh = TestMesh::with_servers(5, 3);
    let dead: Vec<_> = (100..1100).map(|id| (id, 1, SwimState::Alive)).collect();
    for machine in &mut mesh.machines {
        machine.merge(full_state(&dead, Vec::new()), MemberId(0), Mono::ZERO);
    }
    let mut calls = 0;
    // Each call takes three seconds, as to a machine that has vanished.
    for round in 1..=60 {
        mesh.run(3 * SECOND, |_, _| true);
        calls += mesh.finish_calls(|_, _| true).iter().filter(|(_, is_answered)| *is_answered).count();
        for (_, event) in std::mem::take(&mut mesh.events) {
            assert!(!matches!(event, Event::Member { id: MemberId(..5), state: MemberState::Dead, .. }));
        }
        if round % 10 == 0 {
            let state = mesh.machines[0].local_state();
            mesh.machines[3..].iter_mut().for_each(|one| one.merge(state.clone(), MemberId(0), mesh.now));
        }
    }
    assert_eq!(Vec::from_iter(mesh.machines.iter().map(Machine::num_peers)), [4; 5]);
    assert!(calls < 500, "{calls} calls to the living");
}

#[test]
fn a_server_that_is_cut_off_for_seconds_accuses_only_those_that_it_has_probed() {
    let mut mesh = TestMesh::with_servers(40, 3);
    let mut called = BTreeSet::new();
    for step in 0..400 {
        let is_cut_off = step < 30;
        let passes = |from, to| !is_cut_off || (from != 0 && to != 0);
        mesh.run(SECOND / 10, passes);
        called.extend(mesh.finish_calls(passes).into_iter().filter(|(_, is_answered)| !is_answered));
        for (_, event) in std::mem::take(&mut mesh.events) {
            assert!(!matches!(event, Event::Member { id: MemberId(1..), state: MemberState::Dead, .. }));
        }
    }
    assert!(called.len() > 30, "{called:?}");
    assert!(mesh.machines.iter().filter(|one| one.hooks.own_incarnation > 0).count() < 8);
}

#[test]
fn a_death_learned_from_a_state_sync_is_only_a_suspicion() {
    let cases = [
        ("the life that is known", 1, false, MemberState::Suspect),
        ("a goodbye", 1, true, MemberState::Left),
        ("a later life", 2, false, MemberState::Dead),
        ("an earlier life", 0, false, MemberState::Alive),
    ];
    for (name, generation, has_left, expected) in cases {
        let mut table = TestMesh::of(3);
        let goodbye = FactRecord { sequence: 9, has_left, ..table.machines[2].own_record.clone() };
        let remote_state = full_state(
            &[(2, generation, SwimState::Down)],
            if has_left { vec![goodbye] } else { Vec::new() },
        );
        table.machines[0].merge(remote_state, MemberId(1), Mono::ZERO);
        assert_eq!(table.machines[0].state(MemberId(2)), Some(expected), "{name}");
    }
}

#[test]
fn an_echo_of_an_own_suspicion_is_not_a_confirmation() {
    let mut table = TestMesh::of(6);
    table.run(3 * SECOND, |from, to| from != 5 && to != 5);
    let accuser =
        (0..5).find(|node| table.machines[*node].hooks.suspicions.contains_key(&MemberId(5))).unwrap();
    let alone = table.machines[accuser].hooks.suspicions[&MemberId(5)].suspicion.accusers.clone();
    assert!(!alone.contains(&MemberId(accuser as u64)));
    for (by, more) in [(accuser, 0), (90, 1)] {
        let before = table.machines[accuser].hooks.suspicions[&MemberId(5)].suspicion.clone();
        table.machines[accuser].hooks.record_suspicion(&crate::core::packet::SuspicionReport {
            accuser: MemberId(by as u64),
            target: MemberId(5),
            generation: 1,
            incarnation: 0,
        });
        let after = &table.machines[accuser].hooks.suspicions[&MemberId(5)].suspicion;
        assert_eq!(after.accusers.len() - before.accusers.len(), more);
    }
}

#[test]
fn in_a_full_roster_a_new_member_evicts_the_longest_gone_one() {
    let mut one = machine(0);
    let others: Vec<(u64, u64, SwimState)> =
        (1..packet::MAX_MEMBERS as u64).map(|id| (id, 1, SwimState::Alive)).collect();
    one.merge(full_state(&others, Vec::new()), MemberId(1), Mono::ZERO);
    one.mark_dead(MemberId(7), Mono::from_nanos(1));
    one.mark_dead(MemberId(3), Mono::from_nanos(2));
    one.merge(full_state(&[(9000, 1, SwimState::Alive)], Vec::new()), MemberId(1), Mono::from_nanos(3));
    let states = [3, 7, 9000].map(|id| one.state(MemberId(id)));
    assert_eq!(states, [Some(MemberState::Dead), None, Some(MemberState::Alive)]);
    assert!(
        one.local_state().is_within_limits(),
        "the local state must stay within the limits that peers accept"
    );
    // Members that still know the removed ones do not add them again, and a state exchange without new members removes
    // none.
    let remote_state = full_state(
        &[(7, 1, SwimState::Down), (0, 1, SwimState::Alive), (9000, 1, SwimState::Alive)],
        Vec::new(),
    );
    one.merge(remote_state, MemberId(1), Mono::from_nanos(4));
    assert_eq!([3, 7, 9000].map(|id| one.state(MemberId(id))), states);
}

#[test]
fn removal_timers_drop_dead_members_and_keep_those_that_are_alive_again() {
    let mut one = machine(0);
    let known = [(1, 1, SwimState::Alive), (2, 1, SwimState::Alive)];
    one.merge(full_state(&known, Vec::new()), MemberId(1), Mono::ZERO);
    known.iter().for_each(|(id, ..)| one.mark_dead(MemberId(*id), Mono::from_nanos(1)));
    // It has lost all members, and receives a packet from one that was not dead.
    one.merge(full_state(&[known[1]], Vec::new()), MemberId(2), Mono::from_nanos(2));
    let states = |one: &Machine| [1, 2].map(|id| one.state(MemberId(id)));
    assert_eq!(states(&one), [Some(MemberState::Dead), Some(MemberState::Alive)]);
    let mut reminders = 0;
    for due in std::mem::take(&mut one.hooks.timers).into_values() {
        if let ScheduledAction::Swim(timer @ Timer::RemoveDown(_)) = due {
            reminders += 1;
            one.handle_timer(timer);
        }
    }
    assert_eq!(reminders, 2);
    assert_eq!(states(&one), [None, Some(MemberState::Alive)]);
}

#[test]
fn a_node_declared_dead_retracts_only_its_recent_death_verdicts() {
    let states_after = |after: Duration| {
        let mut table = TestMesh::of(5);
        // The last two members are unreachable. One of the others declares them dead, and later learns that it was
        // declared dead itself.
        table.run(40 * SECOND, |from, to| from < 3 && to < 3);
        let accuser = (0..3).find(|node| !table.machines[*node].hooks.declared_dead.is_empty()).unwrap();
        table.run(after, |from, to| from < 3 && to < 3);
        let remote_state = full_state(&[(accuser as u64, 1, SwimState::Down)], Vec::new());
        let dead_ids: Vec<MemberId> = table.machines[accuser].hooks.declared_dead.keys().copied().collect();
        let other = MemberId((accuser as u64 + 1) % 3);
        let now = table.now;
        table.machines[accuser].merge(remote_state, other, now);
        assert_eq!(table.machines[accuser].generation(), 2);
        dead_ids.iter().map(|id| table.machines[accuser].state(*id)).collect::<Vec<_>>()
    };
    let lately = states_after(Duration::ZERO);
    assert!(
        !lately.is_empty() && lately.iter().all(|state| *state == Some(MemberState::Suspect)),
        "{lately:?}"
    );
    let old = states_after(RETRACTION_WINDOW);
    assert!(!old.is_empty() && old.iter().all(|state| *state == Some(MemberState::Dead)), "{old:?}");
}

#[test]
fn a_member_forged_at_the_maximum_generation_adopts_it_and_stays_alive() {
    let mut table = TestMesh::of(3);
    let forged = FactRecord {
        generation: packet::MAX_GENERATION,
        sequence: 1000,
        ..table.machines[1].own_record.clone()
    };
    assert!(table.machines[1].has_next_generation());
    for _ in 0..2 {
        table.machines[1].merge_facts(forged.clone(), true);
        table.run(5 * SECOND, |_, _| true);
        let machine = &table.machines[1];
        assert_eq!((machine.generation(), machine.has_next_generation()), (packet::MAX_GENERATION, false));
        for observer in [0, 2] {
            assert_eq!(table.machines[observer].state(MemberId(1)), Some(MemberState::Alive));
        }
    }
}

#[test]
fn a_repeated_leave_message_alone_marks_the_member_as_left() {
    let mut table = TestMesh::of(4);
    let now = table.now;
    table.machines[3].leave(now, 1);
    table.machines[3].repeat_leave(now);
    table.collect();
    table.packets.clear();
    table.machines[3].repeat_leave(now);
    table.run(Duration::ZERO, |from, _| from == 3);
    let states = [0, 1, 2].map(|node: usize| table.machines[node].state(MemberId(3)));
    assert_eq!(states, [Some(MemberState::Left); 3]);
    let is_death = |event: &Event| matches!(event, Event::Member { state: MemberState::Dead, .. });
    assert!((0..3).all(|node| !table.has(node, is_death)));
}

#[test]
fn facts_of_a_new_generation_do_not_tie_it_to_the_old_address() {
    // Of two addresses in one generation the higher one wins, so the new one is lower.
    let mut observer = machine(1);
    observer.merge(machine(9).local_state(), MemberId(9), Mono::ZERO);
    let mut restarted = machine(9).local_state();
    let lower = ([10, 0, 0, 2], 7946).into();
    restarted.members[0].address = lower;
    restarted.members[0].generation = 2;
    restarted.facts[0].generation = 2;
    observer.merge(restarted, MemberId(9), Mono::ZERO);
    assert_eq!(Vec::from_iter(observer.live_addresses()), [lower]);
}

#[test]
fn all_members_follow_one_that_moves_although_its_first_packets_are_lost() {
    for (host, outage) in [(200, SECOND), (0, SECOND), (0, 60 * SECOND)] {
        let mut table = TestMesh::of(5);
        let address = ([10, 0, 0, host], 7000).into();
        table.run(outage, |from, to| from != 4 && to != 4);
        table.machines[4].move_to(address, table.now);
        table.run(SECOND / 10, |from, _| from != 4);
        table.run(15 * SECOND, |_, _| true);
        for machine in &table.machines {
            let view = machine.view(table.now);
            assert_eq!(view.member(MemberId(4)).unwrap().address, address, "{host} {outage:?}");
            assert_eq!(view.count(MemberState::Alive), 5, "{host} {outage:?}");
        }
        assert!(!table.has(4, |event| matches!(event, Event::DuplicateId(_))));
    }
}

#[test]
fn a_dead_member_is_asked_when_only_the_facts_of_its_new_generation_arrive() {
    let mut mesh = TestMesh::of(3);
    mesh.machines[0].mark_dead(MemberId(1), Mono::ZERO);
    mesh.machines[1].start_generation_after(1);
    let facts = mesh.machines[1].own_record.clone();
    mesh.machines[0].merge_facts(facts, false);
    // Nothing else tells of it: it reaches a member only after that one has sent it a packet.
    let was_asked = std::cell::Cell::new(false);
    mesh.run(SECOND, |from, to| {
        was_asked.set(was_asked.get() || (from, to) == (0, 1));
        from != 1 || (to == 0 && was_asked.get())
    });
    assert_eq!(mesh.machines[0].state(MemberId(1)), Some(MemberState::Alive));
}
