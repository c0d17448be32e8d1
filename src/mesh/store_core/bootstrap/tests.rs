//! Tests of the single rules of the bootstrap. `tests/simulation.rs` tests whole meshes.

mod simulation;

use super::*;

const SEEDS: SeedList = SeedList { count: 1, digest: 7 };
const SECOND: Duration = Duration::from_secs(1);

fn at(millis: u64) -> Mono {
    Mono::ZERO.after(Duration::from_millis(millis))
}

fn config(expect: Expect, seeds: SeedList) -> Config {
    Config { expect, settle_time: 2 * SECOND, seeds, quorum: SeedQuorum::Majority, knew_store: false }
}

fn node(node: u64, is_seed: bool, kept: DiskState) -> Bootstrap {
    let me = LocalNode { node, eligible: true, is_seed };
    Bootstrap::new(me, config(Expect::Three, SEEDS), kept, fastrand::Rng::with_seed(node), Mono::ZERO)
}

fn known(node: u64) -> LivePeer {
    LivePeer { node, eligible: true, founded: None, since: Mono::ZERO, is_seed: node == 2 }
}

fn outputs(bootstrap: &mut Bootstrap) -> Vec<Output> {
    std::iter::from_fn(|| bootstrap.poll()).collect()
}

fn ballot(round: u64, proposer: u64) -> Ballot {
    Ballot { round, proposer }
}

fn members(nodes: &[u64]) -> Members {
    Members::try_from(nodes.to_vec()).unwrap()
}

fn propose(round: u64, proposer: u64) -> Message {
    let members = members(&[proposer, proposer + 1, proposer + 2]);
    Message::Propose { ballot: ballot(round, proposer), seeds: SEEDS, members }
}

fn confirm(round: u64, proposer: u64, proposal: &Proposal) -> Message {
    Message::Confirm { ballot: ballot(round, proposer), seeds: SEEDS, proposal: proposal.clone() }
}

fn receive(bootstrap: &mut Bootstrap, from: u64, message: Message, now: Mono) -> Vec<Output> {
    bootstrap.handle(Input::Received { from, message }, now);
    outputs(bootstrap)
}

/// Returns the response to a message, with a disk that writes at once.
fn answer(bootstrap: &mut Bootstrap, from: u64, message: Message, now: Mono) -> Option<Message> {
    let mut emitted = receive(bootstrap, from, message, now);
    if let Some(Output::Persist { number, .. }) = emitted.first() {
        bootstrap.handle(Input::Persisted(*number), now);
        emitted.extend(outputs(bootstrap));
    }
    emitted.into_iter().find_map(|output| match output {
        Output::Send { message, .. } => Some(message),
        _ => None,
    })
}

fn refusal(message: Option<Message>) -> BallotRejection {
    match message {
        Some(Message::Refused { why, .. }) => why,
        other => panic!("expected Message::Refused, got {other:?}"),
    }
}

/// Node 1 of 1, 2 (the seed) and 3, after it has asked itself.
fn proposer() -> (Bootstrap, Ballot) {
    let mut one = node(1, false, DiskState::default());
    one.handle(Input::Peers(vec![known(2), known(3)]), at(0));
    one.advance(at(2_000));
    assert!(matches!(outputs(&mut one)[..], [Output::Persist { number: 1, .. }]));
    one.handle(Input::Persisted(1), at(2_010));
    let proposals: Vec<_> =
        outputs(&mut one).into_iter().filter(|output| is_propose_to(output, &[2, 3])).collect();
    assert_eq!(proposals.len(), 2);
    (one, ballot(1, 1))
}

fn is_propose_to(output: &Output, nodes: &[u64]) -> bool {
    matches!(output, Output::Send { to, message: Message::Propose { .. } } if nodes.contains(to))
}

fn promised(ballot: Ballot) -> Message {
    Message::Promised { ballot, accepted: None }
}

#[test]
fn a_node_joins_an_existing_store_and_does_not_bootstrap_another() {
    let mut one = node(1, true, DiskState::default());
    one.handle(Input::Peers(vec![LivePeer { founded: Some(StoreId(9)), ..known(4) }, known(3)]), at(0));
    one.advance(at(60_000));
    assert_eq!(outputs(&mut one), [Output::Join(StoreId(9))]);
    let refused = answer(&mut one, 3, propose(4, 3), at(60_000));
    assert_eq!(refusal(refused), BallotRejection::Founded(StoreId(9)));
}

#[test]
fn a_restarted_member_of_a_store_does_not_bootstrap_another() {
    let mut one = node(1, true, DiskState { store: Some(StoreId(9)), ..DiskState::default() });
    one.handle(Input::Peers(vec![known(5), known(3)]), at(0));
    one.advance(at(60_000));
    assert_eq!(outputs(&mut one), []);
    assert_eq!(one.next_deadline(), None);
}

#[test]
fn two_stores_in_one_mesh_are_reported_once_as_a_conflict() {
    let mut one = node(1, true, DiskState::default());
    let [first, second] = [4, 5].map(|number| StoreId(number << 16));
    let both = [first, second].map(|store| LivePeer { founded: Some(store), ..known(store.0) });
    one.handle(Input::Peers(both.to_vec()), at(0));
    one.handle(Input::Peers(both.to_vec()), at(10_000));
    assert_eq!(outputs(&mut one), [Output::Conflict(vec![first, second])]);
}

#[test]
fn a_node_joins_the_latest_epoch_of_a_store_and_leaves_an_earlier_one() {
    let (first, second) = (StoreId(7 << 16), StoreId(7 << 16 | 1));
    let both = [first, second].map(|store| LivePeer { founded: Some(store), ..known(4 + store.0) });
    let mut fresh = node(1, true, DiskState::default());
    fresh.handle(Input::Peers(both.to_vec()), at(0));
    assert_eq!(outputs(&mut fresh), [Output::Join(second)]);
    let mut old = node(1, true, DiskState { store: Some(first), ..DiskState::default() });
    old.handle(Input::Peers(both.to_vec()), at(0));
    old.handle(Input::Peers(both.to_vec()), at(10));
    assert_eq!(outputs(&mut old), [Output::Superseded(second)]);
    // No node returns to the earlier epoch.
    let mut new = node(1, true, DiskState { store: Some(second), ..DiskState::default() });
    new.handle(Input::Peers(both.to_vec()), at(0));
    assert_eq!(outputs(&mut new), []);
}

#[test]
fn epochs_are_ordered_only_within_one_store_and_have_a_maximum() {
    let first = StoreId::fresh(0x1234_5678_9abc_def0);
    assert_eq!((first, first.epoch()), (StoreId(0x1234_5678_9abc_0000), 0));
    assert_eq!(StoreId::fresh(0), StoreId(0x1_0000));
    let next = first.next_epoch().unwrap();
    assert!(first.is_before(next) && !next.is_before(first) && !first.is_before(first));
    assert!(!first.is_before(StoreId(0x1234_5678_9abd_0001)));
    assert_eq!(StoreId(0x1234_5678_9abc_ffff).next_epoch(), None);
}

#[test]
fn a_lone_node_bootstraps_immediately_when_one_server_is_expected() {
    for (count, is_seed) in [(0, false), (1, true)] {
        let seeds = SeedList { count, digest: 7 };
        let me = LocalNode { node: 8, eligible: true, is_seed };
        let rng = fastrand::Rng::with_seed(1);
        let mut alone = Bootstrap::new(me, config(Expect::One, seeds), DiskState::default(), rng, Mono::ZERO);
        for number in 1..=2 {
            let emitted = outputs(&mut alone);
            assert!(matches!(emitted[..], [Output::Persist { number: n, .. }] if n == number), "{emitted:?}");
            alone.handle(Input::Persisted(number), Mono::ZERO);
        }
        let emitted = outputs(&mut alone);
        assert!(
            matches!(&emitted[..], [Output::Start(proposal)] if proposal.members.nodes() == [8]),
            "{emitted:?}"
        );
    }
}

#[test]
fn several_nodes_without_seeds_do_not_bootstrap() {
    let me = LocalNode { node: 1, eligible: true, is_seed: false };
    let none = SeedList { count: 0, digest: 0 };
    let rng = fastrand::Rng::with_seed(1);
    let mut one = Bootstrap::new(me, config(Expect::Three, none), DiskState::default(), rng, Mono::ZERO);
    one.handle(Input::Peers([3, 4].map(known).to_vec()), at(0));
    one.advance(at(60_000));
    assert_eq!(outputs(&mut one), []);
}

#[test]
fn only_the_lowest_of_enough_settled_eligible_nodes_proposes() {
    let late = LivePeer { since: at(9_000), ..known(3) };
    let ephemeral = LivePeer { eligible: false, ..known(3) };
    let lower = LivePeer { node: 0, ..known(3) };
    let no_seed = LivePeer { is_seed: false, ..known(2) };
    let two_seeds = LivePeer { is_seed: true, ..known(3) };
    for nodes in [
        vec![known(2)],
        vec![known(2), late],
        vec![known(2), ephemeral],
        vec![known(2), known(3), lower],
        vec![no_seed, known(3)],
        vec![known(2), two_seeds],
    ] {
        let mut one = node(1, false, DiskState::default());
        one.handle(Input::Peers(nodes.clone()), at(0));
        one.advance(at(10_000));
        assert_eq!(outputs(&mut one), [], "{nodes:?}");
    }
    // Ephemeral nodes are skipped, whatever their ids.
    let mut one = node(1, false, DiskState::default());
    one.handle(Input::Peers(vec![LivePeer { node: 0, ..ephemeral }, known(2), known(3), known(4)]), at(0));
    assert_eq!(one.next_deadline(), Some(at(2_000)));
    one.advance(at(2_000));
    assert!(matches!(outputs(&mut one)[..], [Output::Persist { .. }]));
}

#[test]
fn bootstrap_collects_all_promises_and_then_the_votes() {
    let (mut one, ballot) = proposer();
    assert_eq!(
        receive(&mut one, 2, promised(ballot), at(2_020)),
        [],
        "the proposer must wait for the promise of node 3"
    );
    let emitted = receive(&mut one, 3, promised(ballot), at(2_030));
    assert!(
        matches!(&emitted[..], [Output::Send { to: 2, message: Message::Confirm { .. } }]),
        "{emitted:?}"
    );
    let emitted = receive(&mut one, 3, Message::Confirmed { ballot }, at(2_040));
    assert_eq!(emitted, [], "the vote of node 3 must not count: it is not a seed");
    let emitted = receive(&mut one, 2, Message::Confirmed { ballot }, at(2_050));
    assert!(
        matches!(&emitted[..], [Output::Start(found)] if found.members == members(&[1, 2, 3])),
        "{emitted:?}"
    );
    assert_eq!(receive(&mut one, 2, Message::Confirmed { ballot }, at(2_060)), [], "once");
}

#[test]
fn a_proposer_adopts_a_previously_accepted_proposal() {
    let earlier = Proposal { members: members(&[1, 3, 9]), store: StoreId(77) };
    let (mut one, now) = proposer();
    let accepted = Some(Accepted { ballot: ballot(0, 9), proposal: earlier.clone() });
    receive(&mut one, 3, promised(now), at(2_020));
    let emitted = receive(&mut one, 2, Message::Promised { ballot: now, accepted }, at(2_020));
    let Some(Output::Send { message: Message::Confirm { proposal, .. }, .. }) = emitted.first() else {
        panic!("{emitted:?}")
    };
    assert_eq!(proposal, &earlier);
    let emitted = receive(&mut one, 2, Message::Confirmed { ballot: now }, at(2_020));
    assert_eq!(emitted, [Output::Start(earlier)]);
}

#[test]
fn a_proposer_outside_the_decided_members_notifies_them_of_the_decision() {
    let earlier = Proposal { members: members(&[7, 8, 9]), store: StoreId(77) };
    let (mut one, now) = proposer();
    let accepted = Some(Accepted { ballot: ballot(0, 9), proposal: earlier.clone() });
    receive(&mut one, 3, promised(now), at(2_020));
    receive(&mut one, 2, Message::Promised { ballot: now, accepted }, at(2_020));
    let emitted = receive(&mut one, 2, Message::Confirmed { ballot: now }, at(2_020));
    let decided = Message::Decided(earlier.clone());
    assert_eq!(emitted, [7, 8, 9].map(|to| Output::Send { to, message: decided.clone() }));
    let mut seven = node(7, false, DiskState::default());
    assert_eq!(receive(&mut seven, 1, decided.clone(), at(0)), [Output::Start(earlier)]);
    assert_eq!(receive(&mut seven, 1, decided.clone(), at(0)), []);
    let mut six = node(6, false, DiskState::default());
    assert_eq!(receive(&mut six, 1, decided, at(0)), []);
}

#[test]
fn a_promise_is_persisted_before_it_is_sent() {
    let mut two = node(2, true, DiskState::default());
    let emitted = receive(&mut two, 1, propose(1, 1), at(0));
    assert!(
        matches!(&emitted[..], [Output::Persist { number: 1, promise }] if promise.ballot == ballot(1, 1))
    );
    assert_eq!(
        receive(&mut two, 1, propose(1, 1), at(10)),
        [],
        "a repeated proposal must get no reply until the promise is persisted"
    );
    two.handle(Input::Persisted(9), at(20));
    assert_eq!(outputs(&mut two), [], "completing an unrelated write must not send the promise");
    two.handle(Input::Persisted(1), at(20));
    let answer = promised(ballot(1, 1));
    assert_eq!(outputs(&mut two), [Output::Send { to: 1, message: answer.clone() }]);
    let again = receive(&mut two, 1, propose(1, 1), at(30));
    assert_eq!(
        again,
        [Output::Send { to: 1, message: answer }],
        "a persisted promise must be resent without a second write"
    );
}

#[test]
fn a_promise_blocks_other_proposers_while_its_proposer_is_alive_and_active() {
    let bound = |two: &mut Bootstrap, now| refusal(answer(two, 4, propose(9, 4), now));
    let bound_two = || {
        let mut two = node(2, true, DiskState::default());
        two.handle(Input::Peers(vec![known(1), known(4)]), at(0));
        assert_eq!(answer(&mut two, 1, propose(1, 1), at(0)), Some(promised(ballot(1, 1))));
        assert_eq!(bound(&mut two, at(5_000)), BallotRejection::Bound(ballot(1, 1)));
        two
    };
    let promise_to_four = Some(promised(ballot(9, 4)));
    // The attempt was abandoned.
    let mut two = bound_two();
    receive(&mut two, 1, Message::Abandon { ballot: ballot(1, 1) }, at(5_000));
    assert_eq!(answer(&mut two, 4, propose(9, 4), at(5_000)), promise_to_four);
    // Neither another node nor another ballot can release the promise.
    let mut two = bound_two();
    receive(&mut two, 4, Message::Abandon { ballot: ballot(1, 1) }, at(5_000));
    receive(&mut two, 1, Message::Abandon { ballot: ballot(0, 1) }, at(5_000));
    assert_eq!(bound(&mut two, at(5_000)), BallotRejection::Bound(ballot(1, 1)));
    // The proposer is dead.
    let mut two = bound_two();
    two.handle(Input::Peers(vec![known(4)]), at(5_000));
    assert_eq!(answer(&mut two, 4, propose(9, 4), at(5_000)), promise_to_four);
    // The promise has expired.
    let mut two = bound_two();
    assert_eq!(answer(&mut two, 4, propose(9, 4), at(6_000)), promise_to_four);
}

#[test]
fn a_node_promised_to_a_higher_ballot_rejects_proposals_and_votes_for_lower_ones() {
    let mut two = node(2, true, DiskState::default());
    assert!(answer(&mut two, 4, propose(9, 4), at(0)).is_some());
    let earlier = Proposal { members: members(&[1, 2, 3]), store: StoreId(5) };
    assert_eq!(refusal(answer(&mut two, 1, propose(8, 1), at(90_000))), BallotRejection::Bound(ballot(9, 4)));
    let vote = answer(&mut two, 1, confirm(8, 1, &earlier), at(90_000));
    assert_eq!(refusal(vote), BallotRejection::Bound(ballot(9, 4)));
}

#[test]
fn a_restart_forgets_neither_promise_nor_vote_nor_ballot() {
    let proposal = Proposal { members: members(&[1, 2, 3]), store: StoreId(5) };
    let mut two = node(2, true, DiskState::default());
    answer(&mut two, 4, propose(9, 4), at(0));
    let emitted = receive(&mut two, 4, confirm(9, 4, &proposal), at(0));
    let Some(Output::Persist { promise, .. }) = emitted.first() else { panic!("{emitted:?}") };
    let bytes = postcard::to_vec(promise).unwrap();
    let promise: Promise = postcard::from_bytes(&bytes).unwrap();
    let mut two = node(2, true, DiskState { promise, store: None });
    assert_eq!(refusal(answer(&mut two, 1, propose(8, 1), at(0))), BallotRejection::Bound(ballot(9, 4)));
    let accepted = Some(Accepted { ballot: ballot(9, 4), proposal });
    let promised = Message::Promised { ballot: ballot(10, 1), accepted };
    assert_eq!(answer(&mut two, 1, propose(10, 1), at(0)), Some(promised));

    let promise = Promise { ballot: ballot(3, 1), accepted: None };
    let mut one = node(1, false, DiskState { promise, store: None });
    one.handle(Input::Peers(vec![known(2), known(3)]), at(0));
    one.advance(at(2_000));
    let emitted = outputs(&mut one);
    assert!(matches!(&emitted[..], [Output::Persist { promise, .. }] if promise.ballot == ballot(4, 1)));
}

#[test]
fn an_unanswered_proposal_is_resent_and_eventually_abandoned() {
    let (mut one, now) = proposer();
    receive(&mut one, 2, promised(now), at(2_020));
    assert_eq!(one.next_deadline(), Some(at(2_300)));
    one.advance(at(2_300));
    let emitted = outputs(&mut one);
    assert!(emitted.len() == 1 && is_propose_to(&emitted[0], &[3]), "{emitted:?}");
    one.advance(at(6_020));
    let emitted = outputs(&mut one);
    let abandon = Message::Abandon { ballot: now };
    assert_eq!(emitted, [2, 3].map(|to| Output::Send { to, message: abandon.clone() }));
    let next = one.next_deadline().unwrap();
    assert!(next > at(6_020) && next <= at(8_020), "{next:?}");
    one.advance(next);
    let emitted = outputs(&mut one);
    assert!(matches!(&emitted[..], [Output::Persist { promise, .. }] if promise.ballot == ballot(2, 1)));
}

#[test]
fn a_rejected_ballot_is_abandoned_and_the_next_exceeds_the_reported_one() {
    let (mut one, now) = proposer();
    let why = BallotRejection::Bound(ballot(40, 9));
    let emitted = receive(&mut one, 3, Message::Refused { ballot: now, why }, at(2_020));
    assert_eq!(emitted.len(), 2, "{emitted:?}");
    one.advance(one.next_deadline().unwrap());
    let emitted = outputs(&mut one);
    assert!(matches!(&emitted[..], [Output::Persist { promise, .. }] if promise.ballot == ballot(41, 1)));
}

#[test]
fn a_rejection_that_names_an_existing_store_makes_the_proposer_join_it() {
    let (mut one, now) = proposer();
    let why = BallotRejection::Founded(StoreId(3));
    let emitted = receive(&mut one, 3, Message::Refused { ballot: now, why }, at(2_020));
    assert_eq!(emitted.last(), Some(&Output::Join(StoreId(3))));
}

#[test]
fn a_proposal_with_other_seeds_or_a_forged_ballot_gets_no_promise() {
    let mut two = node(2, true, DiskState::default());
    let other = SeedList { count: 1, digest: 8 };
    let message = Message::Propose { ballot: ballot(1, 1), seeds: other, members: members(&[1, 2, 3]) };
    assert_eq!(refusal(answer(&mut two, 1, message, at(0))), BallotRejection::OtherSeeds);
    assert_eq!(
        answer(&mut two, 3, propose(1, 1), at(0)),
        None,
        "a proposal with another node's ballot must be ignored"
    );
    assert_eq!(
        answer(&mut two, 1, propose(u64::MAX, 1), at(0)),
        None,
        "a proposal with round u64::MAX must be ignored"
    );
    let me = LocalNode { node: 2, eligible: false, is_seed: true };
    let rng = fastrand::Rng::with_seed(1);
    let mut ephemeral =
        Bootstrap::new(me, config(Expect::Three, SEEDS), DiskState::default(), rng, Mono::ZERO);
    assert_eq!(refusal(answer(&mut ephemeral, 1, propose(1, 1), at(0))), BallotRejection::Ineligible);
    assert!(
        answer(&mut ephemeral, 4, propose(1, 4), at(0)).is_some(),
        "an ineligible seed must still reply to other proposals"
    );
}

#[test]
fn a_member_list_has_one_three_or_five_sorted_distinct_nodes() {
    for nodes in [&[][..], &[1, 2], &[1, 1, 2], &[3, 2, 1], &[1, 2, 3, 4, 5, 6]] {
        assert_eq!(Members::try_from(nodes.to_vec()), Err(MembersError), "{nodes:?}");
    }
    let bytes = postcard::to_vec(&vec![3_u64, 2, 1]).unwrap();
    assert!(postcard::from_bytes::<Members>(&bytes).is_err());
    assert_eq!(Expect::from_count(2), None);
    assert_eq!(Expect::from_count(5).map(Expect::count), Some(5));
}

/// Node 9, a seed, among `peers`.
fn ninth(config: Config, peers: &[LivePeer]) -> Bootstrap {
    let me = LocalNode { node: 9, eligible: true, is_seed: true };
    let mut nine = Bootstrap::new(me, config, DiskState::default(), fastrand::Rng::with_seed(9), Mono::ZERO);
    nine.handle(Input::Peers(peers.to_vec()), at(0));
    nine
}

#[test]
fn waiting_starts_no_store_and_the_obstacle_is_named() {
    let (alone, three) = (config(Expect::One, SEEDS), SeedList { count: 3, digest: 7 });
    let cases = [
        (config(Expect::Never, SEEDS), vec![known(10), known(11)], Obstacle::OnlyJoins),
        (Config { knew_store: true, ..alone }, vec![], Obstacle::KnewStore),
        (config(Expect::Three, SEEDS), vec![known(10)], Obstacle::Servers(2)),
        (config(Expect::One, three), vec![], Obstacle::Seeds { present: 1, needed: 2 }),
        (
            Config { seeds: three, quorum: SeedQuorum::All, ..alone },
            vec![known(2)],
            Obstacle::Seeds { present: 2, needed: 3 },
        ),
    ];
    for (config, peers, obstacle) in cases {
        let mut nine = ninth(config, &peers);
        nine.advance(at(86_400_000));
        assert_eq!((outputs(&mut nine), nine.obstacle()), (vec![], Some(obstacle)));
        nine.handle(Input::Peers(vec![LivePeer { founded: Some(StoreId(9)), ..known(4) }]), at(86_400_000));
        assert_eq!((outputs(&mut nine), nine.obstacle()), (vec![Output::Join(StoreId(9))], None));
    }
}

#[test]
fn a_server_proposes_if_those_with_lower_ids_do_not() {
    let mut nine = ninth(config(Expect::Three, SEEDS), &[known(3), known(4), known(5)]);
    nine.advance(at(2_000));
    assert_eq!((outputs(&mut nine), nine.next_deadline()), (vec![], Some(at(12_000))));
    nine.advance(at(12_000));
    nine.handle(Input::Persisted(1), at(12_000));
    assert_eq!(outputs(&mut nine).iter().filter(|output| is_propose_to(output, &[3, 4])).count(), 2);
}

#[test]
fn a_vote_from_the_time_when_a_name_had_fewer_addresses_is_adopted() {
    let grown = Config { quorum: SeedQuorum::All, ..config(Expect::One, SeedList { count: 3, digest: 7 }) };
    let mut nine = ninth(grown, &[10, 11].map(|node| LivePeer { is_seed: true, ..known(node) }));
    nine.advance(at(2_000));
    nine.handle(Input::Persisted(1), at(2_000));
    receive(&mut nine, 10, promised(ballot(1, 9)), at(2_000));
    let earlier = Proposal { members: members(&[5]), store: StoreId(5 << 16) };
    let accepted = Some(Accepted { ballot: ballot(1, 5), proposal: earlier.clone() });
    let sent = answer(&mut nine, 11, Message::Promised { ballot: ballot(1, 9), accepted }, at(2_000));
    assert!(matches!(&sent, Some(Message::Confirm { proposal, .. }) if *proposal == earlier), "{sent:?}");
}

#[test]
fn a_node_joins_the_store_that_is_left_after_a_conflict() {
    let both = [4, 5].map(|node| LivePeer { founded: Some(StoreId(node << 16)), ..known(node) });
    let mut nine = ninth(config(Expect::Three, SEEDS), &both);
    nine.handle(Input::Peers(both[..1].to_vec()), at(10));
    assert_eq!(nine.store(), Some(StoreId(4 << 16)));
}
