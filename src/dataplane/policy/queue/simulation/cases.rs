//! What the simulation shows. Each run also checks that no instance is above its limit, that no request runs twice or is
//! starved, and that no slot is lost.

use outrigger_testkit::for_each_seed;

use super::*;

const WORKERS: Setting = Setting {
    callers: 6,
    instances: 6,
    workers: 1,
    is_limited: true,
    job: 0.25,
    delay: 0.0005,
    patience: f64::INFINITY,
};

fn served(ends: &[End]) -> Vec<f64> {
    ends.iter().filter_map(|end| if let End::Served(time) = end { Some(*time) } else { None }).collect()
}

fn count(ends: &[End], end: End) -> usize {
    ends.iter().filter(|one| **one == end).count()
}

/// Returns the mean time of the requests, divided by that of one queue without a network, and their mean number of messages.
fn beside_one_queue(setting: Setting, (load, seconds): (f64, f64), seed: u64) -> (f64, f64) {
    let mut world = World::new(setting, seed);
    world.add_traffic(load, seconds);
    let times = served(&world.run());
    assert_eq!(times.len(), world.requests.len(), "all are served");
    let mut free_at = vec![0.0_f64; setting.instances * setting.workers as usize];
    let ideal = world.requests.iter().map(|request| {
        let first = free_at.iter_mut().min_by(|one, other| one.total_cmp(other)).unwrap();
        *first = first.max(request.arrived) + request.work;
        *first - request.arrived
    });
    let messages: u32 = world.requests.iter().map(|request| request.messages).sum();
    (times.iter().sum::<f64>() / ideal.sum::<f64>(), f64::from(messages) / times.len() as f64)
}

#[test]
fn slots_and_requests_survive_crashes_stalls_and_clients_that_leave() {
    for_each_seed(3000, |seed| {
        let mut rng = fastrand::Rng::with_seed(seed);
        let setting = Setting {
            callers: rng.usize(1..8),
            instances: rng.usize(1..14),
            workers: rng.u32(1..3),
            delay: rng.choice([0.0002, 0.005, 0.1]).unwrap(),
            patience: rng.choice([0.3, 2.0, f64::INFINITY]).unwrap(),
            ..WORKERS
        };
        let mut world = World::new(setting, seed);
        world.add_traffic(rng.choice([0.5, 0.9, 1.5]).unwrap(), 8.0);
        let mut crashes = 0;
        for _ in 0..rng.usize(0..6) {
            let (caller, instance) = (rng.usize(0..setting.callers), rng.usize(0..setting.instances));
            let fault = match rng.u8(0..3) {
                0 => Event::CrashInstance(instance),
                1 => Event::CrashCaller(caller),
                _ => Event::Stall(caller, 3.0 * rng.f64()),
            };
            crashes += usize::from(!matches!(fault, Event::Stall(..)));
            world.schedule(8.0 * rng.f64(), fault);
        }
        let ends = world.run();
        assert!(crashes > 0 || count(&ends, End::Lost) == 0);
    });
}

#[test]
fn fifty_callers_and_fifty_instances_come_close_to_one_queue() {
    for_each_seed(3, |seed| {
        let large = Setting { callers: 50, instances: 50, job: 0.6, delay: 0.002, ..WORKERS };
        let (time, _) = beside_one_queue(large, (0.8, 30.0), seed);
        assert!(time <= 1.15, "{time}");
    });
}

#[test]
fn the_messages_of_a_request_do_not_grow_with_the_mesh() {
    let messages = |size: usize| {
        let setting = Setting { callers: size, instances: size, job: 0.6, ..WORKERS };
        beside_one_queue(setting, (0.8, 2000.0 / size as f64), 1).1
    };
    let (small, large) = (messages(20), messages(200));
    assert!(large <= small && small < 30.0, "{small} {large}");
}

#[test]
fn without_a_limit_callers_find_the_free_instances() {
    for_each_seed(4, |seed| {
        for (size, job) in [(6, 0.15), (20, 0.6)] {
            let setting = Setting { callers: size, instances: size, is_limited: false, job, ..WORKERS };
            let (time, _) = beside_one_queue(setting, (0.78, 60.0), seed);
            assert!(time <= 1.35, "{size}: {time}");
        }
    });
}

#[test]
fn under_lasting_overload_the_instances_do_useful_work() {
    for_each_seed(4, |seed| {
        for (load, patience) in [(1.3, 3.0), (2.0, 1.5)] {
            let mut world = World::new(Setting { patience, ..WORKERS }, seed);
            world.add_traffic(load, 65.0);
            let ends = world.run();
            let in_time = served(&ends).len() as f64 / (65.0 * 6.0 / WORKERS.job);
            let (rejected, gave_up) = (count(&ends, End::Rejected), count(&ends, End::GaveUp));
            assert!(in_time >= 0.9 && rejected > 3 * gave_up, "{load}: {in_time} {rejected} {gave_up}");
        }
    });
}

#[test]
fn patient_clients_are_rejected_if_the_queue_keeps_growing() {
    let mut world = World::new(WORKERS, 1);
    world.add_traffic(1.5, 120.0);
    let ends = world.run();
    let longest = served(&ends).into_iter().fold(0.0, f64::max);
    assert!(count(&ends, End::Rejected) > 500 && longest < 20.0, "{longest}");
}

#[test]
fn a_burst_of_long_jobs_waits_also_after_fast_ones() {
    let mut world = World::new(Setting { instances: 2, job: 0.01, ..WORKERS }, 1);
    world.add_traffic(0.9, 5.0);
    for index in 0..60 {
        world.add_request(0, 6.0 + 0.2 * f64::from(index), 60.0);
    }
    assert_eq!(served(&world.run()).len(), world.requests.len());
}

#[test]
fn many_clients_that_take_turns_are_all_served() {
    let mut world = World::new(Setting { instances: 2, job: 0.05, ..WORKERS }, 1);
    world.loops_until = 40.0;
    (0..200).for_each(|client| world.add_request(client % 6, 0.0, 0.05));
    assert_eq!(served(&world.run()).len(), world.requests.len());
}

#[test]
fn a_few_impatient_clients_get_no_other_rejected() {
    for_each_seed(4, |seed| {
        for (impatient, patience) in [(1, 0.5), (3, 1.0), (1, 2.0), (1, 2.5)] {
            let mut world = World::new(Setting { instances: 2, ..WORKERS }, seed);
            world.loops_until = 60.0;
            (0..16 + impatient).for_each(|_| world.add_request(0, 0.0, 0.25));
            world.requests.iter_mut().take(impatient).for_each(|request| request.patience = patience);
            assert_eq!(count(&world.run(), End::Rejected), 0, "{impatient} with {patience} s");
        }
    });
}

#[test]
fn a_flood_of_one_caller_hardly_delays_another() {
    for other in [1, 2] {
        let mut world = World::new(WORKERS, 1);
        (0..500).for_each(|_| world.add_request(0, 0.0, 0.25));
        (0..15).for_each(|second| world.add_request(other, f64::from(second) + 1.1, 0.25));
        let times = served(&world.run()[500..]);
        assert!(times.len() == 15 && times.iter().all(|time| *time < 1.0), "{times:?}");
    }
}

#[test]
fn a_stalled_caller_holds_each_slot_once() {
    let mut world = World::new(WORKERS, 1);
    (0..100).for_each(|_| world.add_request(0, 0.0, 0.25));
    world.schedule(0.1, Event::Stall(0, 60.0));
    (0..30).for_each(|_| world.add_request(1, 0.2, 0.25));
    let ends = world.run();
    assert_eq!(served(&ends).len(), 130);
    assert!(served(&ends[100..]).iter().all(|time| *time < 3.0), "{ends:?}");
}
