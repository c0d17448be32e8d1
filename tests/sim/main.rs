//! Simulates membership and rollouts in virtual time, with properties that must hold for every seed. A failure prints
//! its seed; `OUTRIGGER_SEED=n` runs only that one, `OUTRIGGER_SEEDS=all` all of them.
//! `benches/membership.rs` measures the same simulation.

#![allow(clippy::unwrap_used, reason = "a test says by panicking what is wrong")]

mod closed;
mod rollout;

#[path = "../support/gossip.rs"]
#[expect(dead_code, reason = "some of it only the figures need")]
mod gossip;

use std::time::Duration;

use gossip::{Lifeguard, Mesh, Network, Stall};
use outrigger::membership::{MemberState, Routable, core::machine::Event};

const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(50);

/// Runs `check` with the selected ones of 100 seeds.
fn for_each_seed(check: impl Fn(u64)) {
    outrigger_testkit::for_each_seed(100, check);
}

fn lossy(loss: f64) -> Network {
    Network { loss, delay: Duration::from_millis(1)..Duration::from_millis(30) }
}

fn size(seed: u64) -> usize {
    3 + (seed as usize * 7) % 10
}

#[test]
fn members_that_ask_one_seed_all_find_each_other() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::new(1, Lifeguard::On, lossy(0.1), seed);
        for _ in 0..size(seed) {
            mesh.run(Duration::from_millis(100));
            mesh.join(0);
        }
        let took = mesh.run_until(STEP, 40 * SECOND, |mesh| mesh.is_converged());
        assert!(took.is_some(), "the membership views did not converge");
    });
}

#[test]
fn all_members_declare_a_killed_member_dead_with_no_false_positives() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(size(seed), Lifeguard::On, lossy(0.05), seed);
        mesh.kill(1);
        let limit = 60 * SECOND;
        let took = mesh.run_until(STEP, limit, |mesh| {
            mesh.up().all(|node| mesh.state(node, 1) == Some(MemberState::Dead))
        });
        assert!(took.is_some(), "all members must mark the killed member as dead");
        assert_eq!(mesh.false_deaths(), 0);
    });
}

#[test]
fn a_member_that_leaves_is_marked_left_and_not_dead() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(size(seed), Lifeguard::On, lossy(0.1), seed);
        mesh.leave(1);
        let took = mesh.run_until(STEP, 40 * SECOND, |mesh| {
            mesh.up().all(|node| mesh.state(node, 1) == Some(MemberState::Left))
        });
        assert!(took.is_some(), "all members must mark the departed member as left");
    });
}

#[test]
fn a_restarted_member_replaces_its_old_instance() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(size(seed), Lifeguard::On, lossy(0.05), seed);
        mesh.kill(1);
        mesh.run(SECOND * (seed % 12) as u32);
        mesh.restart(1, 0);
        let took = mesh.run_until(STEP, 40 * SECOND, |mesh| mesh.is_converged());
        assert!(took.is_some(), "the views did not converge after the restart");
    });
}

#[test]
fn a_member_falsely_declared_dead_rejoins() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(size(seed), Lifeguard::On, lossy(0.0), seed);
        // Long enough for the others to declare it dead.
        mesh.pause(1, 30 * SECOND);
        mesh.run(29 * SECOND);
        assert_eq!(mesh.state(0, 1), Some(MemberState::Dead));
        let took = mesh.run_until(STEP, 30 * SECOND, |mesh| mesh.is_converged());
        assert!(took.is_some(), "the views did not converge after the pause");
        assert_eq!(
            mesh.events.iter().filter(|logged| logged.node == 1 && is_death(&logged.event)).count(),
            0
        );
    });
}

#[test]
fn a_stalled_member_declares_no_member_dead_when_it_resumes() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(size(seed), Lifeguard::On, lossy(0.02), seed);
        mesh.pause(1, 5 * SECOND);
        mesh.run(20 * SECOND);
        let deaths = mesh.events.iter().filter(|logged| logged.node == 1 && is_death(&logged.event));
        assert_eq!(deaths.count(), 0);
    });
}

#[test]
fn a_two_second_pause_gets_no_member_declared_dead() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(7, Lifeguard::On, lossy(0.0), seed);
        mesh.pause(1, 2 * SECOND);
        mesh.run(20 * SECOND);
        assert!(!mesh.events.iter().any(|logged| is_death(&logged.event)));
        assert!(mesh.is_converged());
    });
}

#[test]
fn partitioned_halves_merge_within_seconds_after_the_partition_heals() {
    for_each_seed(|seed| {
        let count = size(seed).max(4);
        let mut mesh = Mesh::formed(count, Lifeguard::On, lossy(0.02), seed);
        mesh.partition(|node| (node % 2) as u32);
        mesh.run(60 * SECOND);
        // Each half considers exactly its own members alive.
        for node in mesh.up() {
            for other in mesh.up() {
                let is_dead = mesh.state(node, other) == Some(MemberState::Dead);
                assert_eq!(is_dead, node % 2 != other % 2, "{node} of {other}");
            }
        }
        mesh.partition(|_| 0);
        let took = mesh.run_until(STEP, 15 * SECOND, |mesh| mesh.is_converged());
        assert!(took.is_some(), "the views did not converge after the partition healed");
    });
}

/// All members start a new generation at once, and gossip alone does not bring each of them to each member.
#[test]
#[ignore = "full level: takes seconds of CPU"]
fn the_halves_of_a_large_mesh_merge_as_fast() {
    outrigger_testkit::for_each_seed(4, |seed| {
        let mut mesh = Mesh::formed(100, Lifeguard::On, lossy(0.0), seed);
        mesh.partition(|node| (node % 2) as u32);
        mesh.run(60 * SECOND);
        assert_eq!(mesh.state(0, 1), Some(MemberState::Dead));
        mesh.partition(|_| 0);
        let took = mesh.run_until(STEP, 5 * SECOND, |mesh| mesh.is_converged());
        assert!(took.is_some(), "the views did not converge after the partition healed");
    });
}

#[test]
fn a_broken_link_between_two_members_gets_no_member_declared_dead() {
    for_each_seed(|seed| {
        let count = size(seed).max(5);
        let mut mesh = Mesh::formed(count, Lifeguard::On, lossy(0.0), seed);
        mesh.cut_links = if seed % 2 == 0 { vec![(1, 2)] } else { vec![(1, 2), (2, 1)] };
        mesh.run(60 * SECOND);
        assert!(!mesh.events.iter().any(|logged| is_death(&logged.event)));
    });
}

/// Two groups that only reach each other through one member, which belongs to both.
fn bridged(loss: f64, seed: u64) -> Mesh {
    let count = 6 + seed as usize % 3;
    let mut mesh = Mesh::formed(count, Lifeguard::On, lossy(loss), seed);
    let side = |node: usize| (node - 1) % 2;
    let pairs = (1..count).flat_map(|one| (1..count).map(move |other| (one, other)));
    mesh.cut_links = pairs.filter(|(one, other)| side(*one) != side(*other)).collect();
    mesh
}

/// Half of all packets are sent to unreachable members: the refutation of a suspicion must not depend on which members
/// are chosen to spread it. Found with a bridge of real processes, where it failed once in a few hundred runs.
#[test]
fn a_bridge_keeps_both_sides_alive() {
    for_each_seed(|seed| {
        let mut mesh = bridged(0.02, seed);
        mesh.run(60 * SECOND);
        assert_eq!(mesh.false_deaths(), 0);
        mesh.cut_links.clear();
        let took = mesh.run_until(STEP, 15 * SECOND, |mesh| mesh.is_converged());
        assert!(took.is_some(), "the views did not converge after the links were restored");
    });
}

#[test]
fn stalling_members_cause_no_false_deaths() {
    let stall = Stall {
        blocked: 2 * SECOND..8 * SECOND,
        awake: Duration::from_millis(20)..Duration::from_millis(200),
    };
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(8, Lifeguard::On, lossy(0.0), seed);
        (0..2).for_each(|node| mesh.stall(node, Some(stall.clone())));
        mesh.run(40 * SECOND);
        assert_eq!(mesh.false_deaths(), 0);
    });
}

/// Counts false deaths in a mesh in which the sockets of two members stall while their timers run.
fn slow_receiver_deaths(layer: Lifeguard, seed: u64) -> usize {
    let stall =
        Stall { blocked: SECOND..8 * SECOND, awake: Duration::from_millis(10)..Duration::from_millis(200) };
    let mut mesh = Mesh::formed(16, layer, lossy(0.0), seed);
    (0..2).for_each(|node| mesh.stall_sockets(node, stall.clone()));
    mesh.run(30 * SECOND);
    mesh.false_deaths()
}

#[test]
#[ignore = "full level: simulates large meshes for half a minute"]
fn lifeguard_cuts_false_deaths_from_slow_receivers_by_a_factor_of_twenty() {
    let deaths = |layer| -> usize { (0..40).map(|seed| slow_receiver_deaths(layer, seed)).sum() };
    let (with, without) = (deaths(Lifeguard::On), deaths(Lifeguard::Off));
    assert!(with * 20 <= without, "false deaths: {with} with Lifeguard, {without} without");
}

#[test]
fn a_metadata_update_reaches_all_members() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(size(seed) + 4, Lifeguard::On, lossy(0.3), seed);
        mesh.set_weight(1, 77);
        let took = mesh.run_until(STEP, 60 * SECOND, |mesh| {
            mesh.up()
                .filter(|node| *node != 1)
                .all(|node| mesh.facts(node, 1).is_some_and(|facts| facts.weight == 77))
        });
        assert!(took.is_some(), "the new weight must reach all members");
    });
}

#[test]
fn an_isolated_member_keeps_lost_peers_as_a_last_resort() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(size(seed), Lifeguard::On, lossy(0.0), seed);
        mesh.partition(|node| u32::from(node == 0));
        let took = mesh.run_until(STEP, 60 * SECOND, |mesh| mesh.is_isolated(0));
        assert!(took.is_some(), "member 0 must detect that it is isolated");
        mesh.run(20 * SECOND);
        let view = mesh.view(0);
        let kept = view.members.iter().filter(|member| member.routable == Routable::LastResort).count();
        assert!(kept * 2 > view.members.len() - 1, "{kept} of {}", view.members.len() - 1);
        // The other members are not isolated: they have only lost one.
        assert!(!mesh.view(1).is_isolated || view.members.len() <= 3);
        mesh.partition(|_| 0);
        let took = mesh.run_until(STEP, 30 * SECOND, |mesh| mesh.is_converged() && !mesh.is_isolated(0));
        assert!(took.is_some(), "member 0 must rejoin after the partition heals");
    });
}

/// The more members there are, the longer a member waits before it declares others dead if its own health score is bad:
/// seconds for each.
#[test]
#[ignore = "full level: takes seconds of CPU"]
fn an_isolated_member_of_a_large_mesh_keeps_lost_peers_too() {
    for_each_seed(|seed| {
        let count = 16 + seed as usize % 5;
        let mut mesh = Mesh::formed(count, Lifeguard::On, lossy(0.0), seed);
        mesh.partition(|node| u32::from(node == 0));
        let took = mesh.run_until(SECOND, 300 * SECOND, |mesh| mesh.is_isolated(0));
        assert!(took.is_some(), "member 0 must detect that it is isolated");
        mesh.run(120 * SECOND);
        let view = mesh.view(0);
        let lost = view.members.iter().filter(|member| member.state == MemberState::Dead);
        let kept = view.members.iter().filter(|member| member.routable == Routable::LastResort).count();
        assert_eq!(kept, lost.count(), "all dead members must stay routable as a last resort");
    });
}

/// A firewall that blocks packets but no connections: the views of such a member must not affect the others.
#[test]
fn a_member_that_receives_no_packets_spreads_no_false_deaths_through_state_sync() {
    for_each_seed(|seed| {
        let mut mesh = Mesh::formed(size(seed).max(4), Lifeguard::On, lossy(0.02), seed);
        mesh.drop_packets_to = Some(1);
        mesh.run(90 * SECOND);
        let by_others = mesh.events.iter().filter(|logged| logged.node != 1);
        let is_about_another =
            |event: &Event| matches!(event, Event::Member { id, .. } if *id != gossip::id(1));
        let deaths = by_others.filter(|logged| is_death(&logged.event) && is_about_another(&logged.event));
        assert_eq!(deaths.count(), 0);
        mesh.drop_packets_to = None;
        let took = mesh.run_until(STEP, 60 * SECOND, |mesh| mesh.is_converged());
        assert!(took.is_some(), "the views did not converge after packets were unblocked");
    });
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = || {
        let mut mesh = Mesh::formed(9, Lifeguard::On, lossy(0.2), 5);
        mesh.kill(3);
        mesh.run(20 * SECOND);
        format!("{:?}", mesh.events)
    };
    assert_eq!(run(), run());
}

fn is_death(event: &Event) -> bool {
    matches!(event, Event::Member { state: MemberState::Dead, .. })
}
