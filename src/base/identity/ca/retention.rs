//! For how long an authority remembers a token that has expired, so that its bearers are told why it is rejected.

use std::{cmp::Reverse, collections::HashSet, time::Duration};

use super::{
    Stamp, TokenId,
    state::{Invitation, Token},
};

impl Token {
    /// Until when its bearers are told why it has ended.
    pub(super) fn remembered_until(&self) -> Stamp {
        self.expires_at.plus(if self.invitation.is_some() { 365 * DAY } else { Duration::ZERO })
    }

    /// Whether it belongs in a list for people.
    pub(super) fn is_listed(&self, now: Stamp) -> bool {
        self.expires_at.plus(if self.of_group().is_some() { MISSED_FOR } else { DAY }) > now
    }

    /// Its terms, if it is for machines that come later. One for a single machine or a single day is meant to end.
    pub(super) fn of_group(&self) -> Option<Invitation> {
        self.invitation.filter(|terms| terms.uses > 1 && self.expires_at.since(self.created_at) > DAY)
    }
}

/// Removes the tokens that expired more than a day before `now`, except for the last invitations.
pub(super) fn forget_tokens(tokens: &mut Vec<Token>, now: Stamp) {
    let kept_since = now.minus(DAY);
    let old =
        tokens.iter().filter(|token| token.expires_at <= kept_since && token.remembered_until() > kept_since);
    let mut old: Vec<&Token> = old.collect();
    // The same order on all replicas.
    old.sort_unstable_by_key(|token| (token.of_group().is_none(), Reverse(token.expires_at), token.id));
    let remembered: HashSet<TokenId> = old.iter().take(MAX_REMEMBERED).map(|token| token.id).collect();
    tokens.retain(|token| token.expires_at > kept_since || remembered.contains(&token.id));
}

const DAY: Duration = Duration::from_secs(24 * 3600);
/// For how long a group is taken to need an invitation that has ended.
pub(super) const MISSED_FOR: Duration = Duration::from_secs(30 * 24 * 3600);
/// A script that invites each machine by itself must not fill the state and the store.
const MAX_REMEMBERED: usize = 100;
