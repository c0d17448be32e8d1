//! Tests of background work against data loss, and of servers that are full.

use std::collections::BTreeMap;

use super::{
    super::{
        merkle::leaf,
        rules::{Level, QuorumReply, QuorumRequest, Rules},
    },
    world::{BEGIN, STEP, World, rules},
    *,
};
use crate::quorum_failure::QuorumFailure;

fn lossless_world(seed: u64, count: usize, rules: Rules) -> World {
    let mut world = World::new(seed, count, rules);
    (world.loss, world.slowest) = (0.0, 20);
    world
}

fn pass(world: &mut World, time: u64) {
    (0..time / STEP).for_each(|_| world.step());
}

/// Sends a request to server `at` and waits for the response.
fn round_trip(world: &mut World, at: usize, want: QuorumRequest, level: Level) -> QuorumReply {
    world.answers.clear();
    let request = world.rng.u64(..);
    world.submit(at, request, want, level);
    for _ in 0..100 {
        if let Some((_, answer)) = world.answers.iter().find(|(asked, _)| *asked == request) {
            return answer.clone();
        }
        world.step();
    }
    panic!("the request got no response")
}

fn put(world: &mut World, at: usize, name: &Key, value: Option<Bytes>) -> QuorumReply {
    let op = OpId { client: 1, sequence: world.rng.u64(..) };
    round_trip(world, at, QuorumRequest::Put(name.clone(), op, value), Level::Quorum)
}

fn record(number: u64) -> Record {
    let stamp = Stamp { ms: 1_700_000_000_000, count: 0, writer: number };
    Record { stamp, op: OpId { client: 9, sequence: number }, value: Some("v".into()) }
}

#[test]
#[ignore = "full level: takes seconds of CPU"]
fn a_merkle_leaf_with_more_keys_than_one_batch_is_compared_completely() {
    let names = (0..).map(|number| key(&format!("shared/{number:08}"))).filter(|name| leaf(name) == 7);
    let names: Vec<Key> = names.take(9_000).collect();
    let mut world = lossless_world(3, 3, Rules { max_bytes: 8 << 20, ..rules() });
    (0..3).for_each(|at| world.crash(at));
    for server in &mut world.servers {
        let records = names.iter().zip(0..).map(|(name, number)| (name.clone(), record(number)));
        server.disk.records = records.collect();
    }
    let last = names.last().unwrap();
    world.servers[2].disk.records.remove(last);
    (0..3).for_each(|at| world.start(at));
    pass(&mut world, 4_000);
    assert!(
        world.servers[2].disk.records.contains_key(last),
        "anti-entropy must repair the last key of the Merkle leaf"
    );
}

#[test]
fn tombstones_are_collected_under_continuous_writes() {
    let mut world = lossless_world(5, 3, rules());
    pass(&mut world, 500);
    assert!(matches!(put(&mut world, 0, &key("grave/1"), None), QuorumReply::Written(..)));
    for number in 0..32_000 / STEP {
        for of_step in 0..4 {
            let name = key(&format!("shared/{}", (4 * number + of_step) % 50));
            let op = OpId { client: 2, sequence: 4 * number + of_step };
            world.submit(
                of_step as usize % 3,
                0,
                QuorumRequest::Put(name, op, Some("v".into())),
                Level::Quorum,
            );
        }
        world.step();
    }
    assert!(world.counts().tombstones_collected >= 3, "{:?}", world.counts());
    assert!(world.servers.iter().all(|server| !server.disk.records.contains_key(&key("grave/1"))));
}

#[test]
fn tombstones_count_toward_the_size_limit_and_a_full_store_allows_reads_and_deletes() {
    let mut world = lossless_world(1, 3, Rules { max_bytes: 20_000, ..rules() });
    pass(&mut world, 500);
    let kept = key("shared/kept");
    assert!(matches!(put(&mut world, 0, &kept, Some("here".into())), QuorumReply::Written(..)));
    let mut refused = None;
    for number in 0..400 {
        let answer = put(&mut world, 0, &key(&format!("grave/{number}")), None);
        if !matches!(answer, QuorumReply::Written(..)) {
            refused = Some(answer);
            break;
        }
    }
    assert_eq!(refused, Some(QuorumReply::Failed(QuorumFailure::Full)));
    let status = world.servers[0].machine.as_ref().unwrap().status();
    assert!(
        status.bytes <= status.max_bytes && status.removed_bytes > status.max_bytes * 9 / 10,
        "{status:?}"
    );
    assert!(world.counts().full_rejections > 0);
    let QuorumReply::Got(Some(found)) =
        round_trip(&mut world, 1, QuorumRequest::Get(kept.clone()), Level::Quorum)
    else {
        panic!("the key must still be readable in a full store")
    };
    assert_eq!(found.value, Some("here".into()));
    assert!(matches!(put(&mut world, 2, &kept, None), QuorumReply::Written(..)));
    // After a day, the tombstones expire and there is free space again.
    pass(&mut world, 30_000);
    assert!(matches!(put(&mut world, 0, &kept, Some("again".into())), QuorumReply::Written(..)));
}

/// Writes `records` to the disks of these servers, as of the last time when all `members` were connected.
fn plant(world: &mut World, servers: &[usize], members: &[usize], records: &BTreeMap<Key, Record>) {
    let ring: Vec<u64> = members.iter().map(|at| world.servers[*at].id).collect();
    for at in servers {
        let together = Some(BEGIN + world.now);
        let disk = &mut world.servers[*at].disk;
        (disk.records, disk.ring, disk.together) = (records.clone(), ring.clone(), together);
    }
}

fn value_of(answer: &QuorumReply) -> Option<&[u8]> {
    match answer {
        QuorumReply::Got(Some(Record { value: Some(value), .. })) => Some(value),
        _ => None,
    }
}

#[test]
#[ignore = "full level: takes seconds of CPU"]
fn acknowledged_writes_stay_readable_during_rebalancing_and_reach_the_new_servers() {
    for seed in 0..3 {
        let mut world = World::growing(seed, 6, Rules { max_bytes: 8 << 20, ..rules() });
        world.slowest = 50;
        let names = (0..3_000).map(|number| (key(&format!("shared/{number}")), record(number)));
        let records: BTreeMap<Key, Record> = names.collect();
        plant(&mut world, &[0, 1, 2], &[0, 1, 2], &records);
        (0..3).for_each(|at| world.start(at));
        pass(&mut world, 1_000);
        (3..6).for_each(|at| world.start(at));
        while world.now < 30_000 {
            let (at, number) = (world.rng.usize(..6), world.rng.usize(..3_000));
            let name = records.keys().nth(number).unwrap().clone();
            let answer = round_trip(&mut world, at, QuorumRequest::Get(name.clone()), Level::Quorum);
            assert_eq!(
                value_of(&answer),
                Some(&b"v"[..]),
                "seed {seed}, at {}: {name} {answer:?}",
                world.now
            );
        }
        let ring = Ring::new(world.servers.iter().map(|server| server.id));
        for name in records.keys() {
            let mut have: Vec<u64> = ring.replicas(name.as_str(), 3);
            have.sort_unstable();
            let there = world.servers.iter().filter(|server| server.disk.records.contains_key(name));
            assert_eq!(there.map(|server| server.id).collect::<Vec<_>>(), have, "seed {seed}: {name}");
        }
    }
}

/// Returns a key with replicas on the last two of five servers.
fn of_the_last_two(world: &World) -> (Key, usize) {
    let ids: Vec<u64> = world.servers.iter().map(|server| server.id).collect();
    let ring = Ring::new(ids.iter().copied());
    let names = (0..).map(|number| key(&format!("shared/{number}")));
    let mut with_owners = names.map(|name| (ring.replicas(name.as_str(), 3), name));
    let found = with_owners.find(|(owners, _)| owners.contains(&ids[3]) && owners.contains(&ids[4]));
    let (owners, name) = found.unwrap();
    (name, ids.iter().position(|id| *id != ids[3] && *id != ids[4] && owners.contains(id)).unwrap())
}

#[test]
fn after_a_long_full_outage_the_last_servers_back_keep_records_only_they_have() {
    for seed in 0..5 {
        let mut world = lossless_world(seed, 5, rules());
        (0..5).for_each(|at| world.crash(at));
        let (name, _) = of_the_last_two(&world);
        plant(&mut world, &[0, 1, 2], &[0, 1, 2, 3, 4], &BTreeMap::new());
        plant(&mut world, &[3, 4], &[0, 1, 2, 3, 4], &[(name.clone(), record(1))].into());
        pass(&mut world, 45_000);
        (0..3).for_each(|at| world.start(at));
        pass(&mut world, 6_000);
        (3..5).for_each(|at| world.start(at));
        pass(&mut world, 6_000);
        let answer = round_trip(&mut world, 0, QuorumRequest::Get(name), Level::Quorum);
        assert_eq!(value_of(&answer), Some(&b"v"[..]), "seed {seed}: {answer:?}");
    }
}

#[test]
fn a_server_that_returns_late_keeps_records_the_others_may_never_have_had() {
    for seed in 0..5 {
        let mut world = lossless_world(seed, 5, rules());
        (0..5).for_each(|at| world.crash(at));
        let (name, other) = of_the_last_two(&world);
        plant(&mut world, &[0, 1, 2], &[0, 1, 2, 3, 4], &BTreeMap::new());
        plant(&mut world, &[3, 4], &[0, 1, 2, 3, 4], &[(name.clone(), record(1))].into());
        (0..3).for_each(|at| world.start(at));
        pass(&mut world, 45_000);
        // The fourth server returns; the fifth, which had also confirmed the write, never does.
        world.start(3);
        pass(&mut world, 12_000);
        assert!(
            world.servers[other].disk.records.contains_key(&name),
            "seed {seed}: the record must be replicated again"
        );
        let answer = round_trip(&mut world, 0, QuorumRequest::Get(name), Level::Quorum);
        assert_eq!(value_of(&answer), Some(&b"v"[..]), "seed {seed}: {answer:?}");
    }
}
