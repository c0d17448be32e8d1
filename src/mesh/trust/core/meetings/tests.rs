//! Whose clock is wrong, and who is locked out.

use super::*;

const START: u64 = 1_800_000_000;
const DAY: i64 = 86_400;

fn at(seconds: u64) -> Now {
    Now { wall: Stamp::from_unix(START + seconds), mono: Mono::ZERO.after(Duration::from_secs(seconds)) }
}

/// The names of servers begin with `s`.
fn peer(node: &str, ahead: i64, now: Now) -> Peer {
    Peer {
        machine: None,
        node: node.to_owned(),
        service: "web".to_owned(),
        is_server: node.starts_with('s'),
        not_after: Some(Stamp::from_unix(START + 9000)),
        time: Some(Stamp::from_unix(now.wall.unix().saturating_add_signed(ahead))),
        doubts_clock: false,
    }
}

fn met(peers: &[(&str, i64)]) -> Meetings {
    let mut meetings = Meetings::default();
    peers.iter().for_each(|(node, ahead)| meetings.note(peer(node, *ahead, at(0)), at(0)));
    meetings
}

fn wrong(verdict: &Verdict) -> String {
    let all = verdict.own_clock.iter().chain(&verdict.clocks);
    all.map(|clock| format!("{}: {}", clock.node, clock.describe())).collect::<Vec<_>>().join(", ")
}

#[test]
fn the_clock_that_differs_from_most_is_wrong_and_servers_break_a_tie() {
    for (is_server, peers, expected) in [
        (true, &[("a", 2 * DAY - 1)][..], "a: 2 days ahead"),
        (true, &[("a", 2 * DAY), ("b", -3601)], "a: 2 days ahead, b: 1 hour behind"),
        (false, &[("s1", 3599)], ": 1 hour behind"),
        (false, &[("s1", 600), ("a", 1), ("b", -1)], "s1: 10 minutes ahead"),
        (true, &[("s1", -DAY), ("s2", -DAY)], ": 24 hours ahead"),
        (true, &[("a", 600), ("b", 601)], ": 10 minutes behind"),
        (
            true,
            &[("s1", 0), ("s2", 0), ("a", 600), ("b", 600), ("c", 600), ("d", 600)],
            "a: 10 minutes ahead",
        ),
        (false, &[("s1", 240)], ""),
    ] {
        let found = wrong(&met(peers).verdict(is_server, at(1)));
        assert!(found.starts_with(expected) && found.is_empty() == expected.is_empty(), "{peers:?}: {found}");
    }
}

#[test]
fn a_member_does_not_follow_a_server_that_doubts_its_own_clock() {
    let mut meetings = Meetings::default();
    meetings.note(Peer { doubts_clock: true, ..peer("s1", 600, at(0)) }, at(0));
    assert_eq!(wrong(&meetings.verdict(false, at(1))), "s1: 10 minutes ahead");
}

#[test]
fn a_difference_ends_when_either_clock_is_set_or_the_machine_stays_away() {
    let mut meetings = met(&[("s1", 3600)]);
    let corrected = Now { wall: Stamp::from_unix(START + 3600), ..at(1) };
    assert_eq!(meetings.verdict(false, corrected), Verdict::default());
    assert_eq!(meetings.verdict(false, at(31)), Verdict::default());
    meetings.note(peer("s1", 0, at(2)), at(2));
    assert_eq!(meetings.verdict(false, at(2)), Verdict::default());
    // After a sleep, the clock is right although it has jumped.
    assert_eq!(meetings.verdict(false, Now { mono: at(3).mono, ..at(9000) }), Verdict::default());
}

#[test]
fn only_a_machine_that_keeps_coming_with_an_expired_certificate_is_locked_out() {
    let mut meetings = Meetings::default();
    let mut come = |second, not_after| {
        let peer =
            Peer { not_after: Some(Stamp::from_unix(not_after)), time: None, ..peer("a", 0, at(second)) };
        meetings.note(peer, at(second));
        meetings.verdict(true, at(second + 1)).locked_out.first().map(|one| one.expired_at)
    };
    assert_eq!([come(0, 7), come(3, 7), come(6, 7), come(9, START + 9000)], [None, None, Some(7), None]);
    assert_eq!([come(100, 7), come(200, 7)], [None, None]);
}

#[test]
fn many_members_do_not_displace_the_servers() {
    let mut meetings = met(&[("s1", 0), ("s2", 0)]);
    (0..1000).for_each(|number| meetings.note(peer(&format!("m{number}"), i64::MAX, at(1)), at(1)));
    assert_eq!((meetings.0.len(), meetings.verdict(true, at(2)).own_clock), (MAX_MEETINGS, None));
}
