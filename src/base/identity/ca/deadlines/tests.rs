//! Which invitations are worth a warning, and which are remembered.

use std::collections::BTreeSet;

use super::*;
use crate::ca::{Fingerprint, TokenId, retention::forget_tokens};
use outrigger_types::{OperatorKey, TrustDomain, operator::OperatorRole};

const DAY: Duration = Duration::from_secs(24 * 3600);

fn day(number: u32) -> Stamp {
    Stamp::from_unix(1_800_000_000).plus(number * DAY)
}

/// An invitation for `web` from one day to another.
fn invitation(days: [u32; 2], used: u32, uses: u32) -> Token {
    Token {
        id: TokenId::random().unwrap(),
        hash: Fingerprint::of(b""),
        identity: TrustDomain::default().service("web").unwrap(),
        newest_root: 1,
        created_at: day(days[0]),
        expires_at: day(days[1]),
        spent_at: (used == uses).then(|| day(days[0] + 1)),
        revoked_at: None,
        earlier: BTreeSet::new(),
        invitation: Some(Invitation { uses, used, is_server: false, is_disposable: false }),
    }
}

/// The first and the last day on which the invitation with this index gets a warning.
fn warned(tokens: &[Token], index: usize) -> Option<(u32, u32)> {
    let name = tokens[index].id.to_string();
    let is_warned = |number: &u32| {
        let all = of_invitations(tokens, 1, day(*number));
        all.iter().any(|one| one.name == name && one.warn_from <= day(*number))
    };
    Some(((0..500).find(is_warned)?, (0..500).rfind(is_warned)?))
}

#[test]
fn the_invitation_of_a_group_warns_from_a_month_before_its_end_until_a_month_after() {
    assert_eq!(warned(&[invitation([0, 90], 1, 500)], 0), Some((60, 119)));
    assert_eq!(warned(&[invitation([0, 30], 9000, u32::MAX)], 0), Some((15, 59)));
}

#[test]
fn it_warns_at_once_when_a_fifth_of_its_uses_is_left() {
    assert_eq!(warned(&[invitation([0, 90], 399, 500)], 0), Some((60, 119)));
    assert_eq!(warned(&[invitation([0, 90], 400, 500)], 0), Some((0, 119)));
    assert_eq!(warned(&[invitation([0, 90], 500, 500)], 0), Some((0, 30)));
    assert_eq!(of_invitations(&[invitation([0, 90], 480, 500)], 1, day(2))[0].uses, Some((20, 500)));
}

#[test]
fn invitations_that_nobody_relies_on_do_not_warn() {
    for token in [
        invitation([0, 90], 0, 500),
        invitation([0, 90], 0, 1),
        invitation([0, 90], 1, 1),
        invitation([0, 90], 3, 3),
        invitation([0, 1], 19, 20),
        Token { revoked_at: Some(day(1)), ..invitation([0, 90], 1, 500) },
        Token { invitation: None, ..invitation([0, 90], 1, 500) },
    ] {
        assert_eq!(warned(std::slice::from_ref(&token), 0), None, "{token:?}");
    }
}

#[test]
fn a_later_invitation_for_the_group_takes_over_the_warning() {
    let tokens = [invitation([0, 90], 7, 500), invitation([70, 160], 0, 500)];
    assert_eq!((warned(&tokens, 0), warned(&tokens, 1)), (None, Some((130, 189))));
    assert_eq!(warned(&[invitation([0, 90], 500, 500), invitation([2, 60], 0, 500)], 0), None);
    assert_eq!(warned(&[invitation([0, 90], 9, 10), invitation([0, 90], 0, 10)], 0), None);
}

#[test]
fn other_invitations_replace_nothing() {
    let later = || invitation([70, 160], 0, 500);
    for other in [
        invitation([70, 160], 0, 1),
        invitation([70, 160], 2, 2),
        invitation([70, 80], 0, 500),
        Token { revoked_at: Some(day(71)), ..later() },
        Token { identity: TrustDomain::default().service("pay").unwrap(), ..later() },
        Token {
            invitation: Some(Invitation { uses: 5, used: 0, is_server: true, is_disposable: false }),
            ..later()
        },
    ] {
        assert_eq!(warned(&[invitation([0, 90], 7, 500), other.clone()], 0), Some((60, 119)), "{other:?}");
    }
}

#[test]
fn many_single_invitations_neither_pile_up_nor_displace_that_of_a_group() {
    let group = invitation([0, 90], 7, 500);
    let mut tokens: Vec<_> = (0..300).map(|number| invitation([100 + number, 101 + number], 1, 1)).collect();
    tokens.push(group.clone());
    forget_tokens(&mut tokens, day(420));
    assert!(tokens.len() == 100 && tokens.contains(&group));
    forget_tokens(&mut tokens, day(800));
    assert_eq!(tokens, []);
}

#[test]
fn an_operator_is_announced_unless_its_access_is_brief_or_over() {
    let warns_from = |added: u32, expires: Option<u32>, ended_at| {
        let operator = Operator {
            name: "ada".into(),
            key: OperatorKey::from_token(&"1".repeat(64)).unwrap(),
            role: OperatorRole::Reader,
            added_at: day(added).unix(),
            expires_at: expires.map(|end| day(end).unix()),
            ended_at,
        };
        Deadline::of_operator(&operator, day(50)).map(|deadline| deadline.warn_from)
    };
    assert_eq!(
        [warns_from(0, Some(90), None), warns_from(0, Some(365), None)],
        [Some(day(72)), Some(day(335))]
    );
    let silent = [(0, None, None), (45, Some(52), None), (0, Some(50), None), (0, Some(90), Some(0))];
    assert_eq!(silent.map(|(added, expires, ended)| warns_from(added, expires, ended)), [None; 4]);
}
