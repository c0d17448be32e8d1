//! Tests of the monitor with counters in place of a kernel.

use super::*;

fn at(second: u32) -> Mono {
    Mono::ZERO.after(Duration::from_secs(second.into()))
}

fn ends(own_port: u16, machine: u8, port: u16) -> Ends {
    Ends { local: ([10, 1, 0, 1], own_port).into(), peer: ([10, 0, 0, machine], port).into() }
}

fn flowing(second: u32) -> Delivery {
    Delivery { sent: 100 * second, bytes_acked: second.into(), is_repaired: true, ..Delivery::default() }
}

fn lossy(second: u32) -> Delivery {
    Delivery { resent: 30 * second, bytes_resent: u64::from(30 * second) * 1400, ..flowing(second) }
}

fn stuck(second: u32, size: u32) -> Delivery {
    let (timeouts, bytes_resent) = (second.try_into().unwrap(), (second * size).into());
    Delivery { timeouts, resent: second, bytes_resent, is_repaired: false, ..flowing(1) }
}

/// A called port, and the counters of the connection in each second.
type Course = (u16, fn(u32) -> Delivery);

fn after(seconds: u32, courses: &[Course]) -> Option<Link> {
    let mut monitor = LinkMonitor::default();
    monitor.follow((0..).zip(courses).map(|(index, (port, _))| ends(index, 2, *port)).collect(), at(0));
    let mut links = Vec::new();
    for second in 1..=seconds {
        links = monitor.measure(at(second), |ends| Some(courses[usize::from(ends.local.port())].1(second)));
    }
    links.pop()
}

#[test]
fn losses_count_for_twenty_seconds() {
    let link = after(30, &[(80, lossy)]).unwrap();
    assert_eq!((link.sent, link.resent, link.stalled), (2000, 600, 0));
    assert_eq!(after(30, &[(80, |second| lossy(second.min(10)))]), None);
}

#[test]
fn a_segment_that_arrives_twice_was_not_lost() {
    assert_eq!(after(5, &[(80, |second| Delivery { duplicates: 30 * second, ..lossy(second) })]), None);
}

#[test]
fn a_dead_machine_only_stalls() {
    let link = after(15, &[(80, |second| stuck(second, 1400))]).unwrap();
    assert_eq!((link.resent, link.stalled, link.only_large), (0, 1, false));
}

#[test]
fn the_size_is_blamed_only_if_nothing_else_differs() {
    let only_large = |courses: &[Course]| after(6, courses).unwrap().only_large;
    let large: Course = (80, |second| stuck(second, 1400));
    assert!(only_large(&[large, (80, flowing)]));
    assert!(only_large(&[(80, |second| Delivery { has_gap: true, ..stuck(second, 1400) })]));
    assert!(!only_large(&[large, (81, flowing)]), "a blocked port");
    assert!(!only_large(&[large, (80, lossy)]), "random loss");
    assert!(!only_large(&[(80, |second| stuck(second, 100)), (80, flowing)]), "a small segment");
}

#[test]
fn many_connections_cause_few_queries_and_each_peer_has_its_turn() {
    let mut monitor = LinkMonitor::default();
    let all = (0..200).flat_map(|port| (0..250).map(move |machine| ends(port, machine, 80)));
    monitor.follow(all.collect(), at(0));
    for second in 1..20 {
        let mut queries = 0;
        let links = monitor.measure(at(second), |_| {
            queries += 1;
            Some(lossy(second))
        });
        assert!(queries < MAX_QUERIES + MAX_PER_PEER && links.len() <= MAX_LINKS);
    }
    assert_eq!(monitor.peers.values().filter(|peer| !peer.rounds.is_empty()).count(), 250);
}
