//! The order of the queue, and the life of a grant.

use super::*;

fn at(millis: u64) -> Mono {
    Mono::from_nanos((1000 + millis) * 1_000_000)
}

/// A queue whose only slot is taken. Requests are named by a letter.
fn full() -> SlotQueue<char> {
    let mut queue = SlotQueue::new(1, 0);
    assert!(queue.try_take() && !queue.try_take());
    queue
}

fn waiter(name: char, (service, instance): (u64, u64), priority: Priority) -> Waiter<char> {
    let offer = Offer { priority, waited: Duration::ZERO, is_stream: false, is_moved: false };
    Waiter { caller: CallerId { service, instance }, offer, address: name }
}

fn release(queue: &mut SlotQueue<char>, now: Mono) {
    queue.release(&Job { service: 1, waited: Duration::ZERO, started: now, abandoned_at: None }, now);
}

/// The order in which the waiting requests get the slot.
fn order(queue: &mut SlotQueue<char>) -> String {
    release(queue, at(100));
    let mut names = String::new();
    while let [(name, Verdict::Granted(ticket))] = queue.take_verdicts()[..] {
        names.push(name);
        queue.leave(ticket, Leaving::Elsewhere, at(100));
    }
    names
}

#[test]
fn a_higher_priority_goes_first_and_reserves_no_slot() {
    let mut queue = full();
    for (name, priority) in [('s', Priority::Sheddable), ('d', Priority::Default), ('c', Priority::Critical)]
    {
        queue.enqueue(waiter(name, (1, 1), priority), at(0));
    }
    assert_eq!(order(&mut queue), "cds");
}

#[test]
fn services_take_turns_however_many_sidecars_they_have() {
    let mut queue = full();
    for sidecar in 0..6 {
        queue.enqueue(waiter('a', (1, sidecar), Priority::Default), at(0));
    }
    for _ in 0..3 {
        queue.enqueue(waiter('b', (2, 0), Priority::Default), at(1));
    }
    assert_eq!(order(&mut queue), "aabbaabaa");
}

#[test]
fn the_sidecars_of_a_service_take_turns() {
    let mut queue = full();
    for (name, sidecar) in [('a', 1), ('a', 1), ('a', 1), ('a', 1), ('b', 2)] {
        queue.enqueue(waiter(name, (1, sidecar), Priority::Default), at(0));
    }
    assert_eq!(order(&mut queue), "aabaa");
}

#[test]
fn a_request_keeps_its_age_from_before_the_start_of_the_instance() {
    let mut queue = full();
    for (name, seconds) in [('n', 0), ('y', 10), ('o', 20)] {
        let mut waiter = waiter(name, (1, 1), Priority::Default);
        waiter.offer.waited = Duration::from_secs(seconds);
        queue.enqueue(waiter, at(0));
    }
    assert_eq!(order(&mut queue), "oyn");
}

#[test]
fn a_grant_is_claimed_once_and_only_by_its_service() {
    let mut queue = full();
    let ticket = queue.enqueue(waiter('a', (1, 1), Priority::Default), at(0));
    assert_eq!(queue.claim(ticket, 1, at(1)), None, "not granted yet");
    release(&mut queue, at(5));
    assert!(!queue.try_take());
    assert_eq!((queue.claim(ticket, 2, at(6)), queue.claim_for_stream(1, at(6))), (None, None));
    assert_eq!(queue.claim(ticket, 1, at(7)), Some(Duration::from_millis(7)));
    assert_eq!(queue.claim(ticket, 1, at(7)), None);
    queue.leave(ticket, Leaving::Elsewhere, at(8));
    assert_eq!(queue.taken(), 1);
}

#[test]
fn an_unused_grant_goes_to_the_next_request() {
    let mut queue = full();
    let [first, second] =
        ['a', 'b'].map(|name| queue.enqueue(waiter(name, (1, 1), Priority::Default), at(0)));
    release(&mut queue, at(0));
    queue.tick(at(999));
    assert_eq!(queue.take_verdicts(), [('a', Verdict::Granted(first))]);
    queue.tick(at(1000));
    assert_eq!(queue.take_verdicts(), [('a', Verdict::Expired), ('b', Verdict::Granted(second))]);
    assert_eq!(queue.claim(first, 1, at(1000)), None);
}

#[test]
fn a_full_queue_refuses_the_caller_that_has_filled_it() {
    let mut queue = full();
    for _ in 0..MAX_WAITING {
        queue.enqueue(waiter('a', (1, 1), Priority::Critical), at(0));
    }
    queue.enqueue(waiter('b', (2, 1), Priority::Sheddable), at(1));
    assert_eq!(queue.take_verdicts(), [('a', Verdict::Refused(Refusal::QueueFull))]);
    assert_eq!(queue.waiting(), MAX_WAITING);
}

#[test]
fn a_new_limit_grants_at_once_or_waits_for_running_requests() {
    let mut queue = full();
    for name in ['a', 'b', 'c'] {
        queue.enqueue(waiter(name, (1, 1), Priority::Default), at(0));
    }
    queue.set_limit(3, at(1));
    assert_eq!((queue.take_verdicts().len(), queue.taken()), (2, 3));
    queue.set_limit(1, at(2));
    release(&mut queue, at(3));
    assert_eq!((queue.take_verdicts().len(), queue.waiting()), (0, 1));
}
