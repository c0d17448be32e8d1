//! What in the records of an authority ends although somebody still relies on it: the invitations of groups, the time
//! within which machines can return, and the keys of operators.

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::{
    Stamp,
    authority::Authority,
    error::CaError,
    retention::MISSED_FOR,
    state::{CaState, Invitation, Token},
};
use crate::expiring::Expiring;
use outrigger_types::operator::Operator;

/// The end of an invitation, of the time within which a machine can return, or of an operator's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deadline {
    /// Which of the three.
    pub kind: Expiring,
    /// The ID of the invitation, or the name of the machine or the operator.
    pub name: String,
    /// The service; empty for an operator.
    pub service: String,
    /// From when it is worth a warning.
    pub warn_from: Stamp,
    /// When it ends.
    pub ends: Stamp,
    /// If the uses of an invitation run out: how many are left, and of how many.
    pub uses: Option<(u32, u32)>,
}

impl Deadline {
    /// That of an active operator, unless its access was given only for a few days.
    pub fn of_operator(operator: &Operator, now: Stamp) -> Option<Self> {
        let ends = Stamp::from_unix(operator.expires_at.filter(|_| operator.is_active(now.unix()))?);
        let lifetime = ends.since(Stamp::from_unix(operator.added_at));
        (lifetime > BRIEF_ACCESS).then(|| Self {
            kind: Expiring::Operator,
            name: operator.name.to_string(),
            service: String::new(),
            warn_from: ends.minus(Expiring::Operator.notice(lifetime)),
            ends,
            uses: None,
        })
    }
}

impl Authority {
    /// Returns the deadlines of the invitations that groups use, and of the `absent` machines, which are given by service and
    /// name.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn deadlines(&self, absent: &[(String, String)], now: Stamp) -> Result<Vec<Deadline>, CaError> {
        let state = self.state()?;
        let mut all = of_invitations(&state.tokens, state.oldest_pin(), now);
        all.extend(of_machines(&state, absent, self.terms().renew_after_expiry));
        Ok(all)
    }
}

fn of_invitations(tokens: &[Token], oldest_pin: u32, now: Stamp) -> Vec<Deadline> {
    let standing = tokens.iter().filter(|token| token.revoked_at.is_none());
    let groups: Vec<Group<'_>> = standing.filter_map(|token| Some(Group(token, token.of_group()?))).collect();
    let deadline = |group @ Group(token, terms): &Group<'_>| {
        let ended_at = token.spent_at.map_or(token.expires_at, |at| at.min(token.expires_at));
        let is_over = ended_at.plus(MISSED_FOR) <= now || token.state(oldest_pin, now) == "outdated";
        // A group that has got a new invitation may not have grown since.
        let is_in_use = || terms.used > 0 || groups.iter().any(|old| old.1.used > 0 && group.replaces(old));
        let is_batch_done = token.spent_at.is_some() && !group.runs_out();
        if is_over || is_batch_done || !is_in_use() || groups.iter().any(|new| new.replaces(group)) {
            return None;
        }
        let notice = Expiring::Invitation.notice(token.expires_at.since(token.created_at));
        Some(Deadline {
            kind: Expiring::Invitation,
            name: token.id.to_string(),
            service: token.identity.service()?.to_owned(),
            warn_from: if group.runs_out() { token.created_at } else { token.expires_at.minus(notice) },
            ends: ended_at,
            uses: group.runs_out().then_some((group.left(), terms.uses)),
        })
    };
    groups.iter().filter_map(deadline).collect()
}

/// The invitation of a group, with its terms.
struct Group<'a>(&'a Token, Invitation);

impl Group<'_> {
    fn left(&self) -> u32 {
        self.1.uses.saturating_sub(self.1.used)
    }

    /// A few uses are those of a batch of machines, which is meant to use them all.
    fn runs_out(&self) -> bool {
        self.1.uses >= MIN_USES_OF_GROUP && self.left() <= self.1.uses / 5
    }

    fn replaces(&self, old: &Self) -> bool {
        let order = |group: &Self| (group.0.created_at, group.0.expires_at, group.left());
        (&self.0.identity, self.1.is_server) == (&old.0.identity, old.1.is_server)
            && order(self) > order(old)
            && (self.0.spent_at.is_none() || self.runs_out())
            && (self.0.expires_at > old.0.expires_at || old.runs_out())
    }
}

/// `period` is `renew_after_expiry`.
fn of_machines(state: &CaState, absent: &[(String, String)], period: Duration) -> Vec<Deadline> {
    let deadline = |(service, node): &(String, String)| {
        let latest = state.leaves.iter().rfind(|leaf| {
            leaf.node.as_ref().is_some_and(|name| name.as_str() == node)
                && leaf.identity.service() == Some(service)
        });
        let latest = latest.filter(|leaf| leaf.machine().is_some() && leaf.revoked.is_none())?;
        let ends = latest.not_after.plus(period);
        Some(Deadline {
            kind: Expiring::AbsentMachine,
            name: node.clone(),
            service: service.clone(),
            warn_from: ends.minus(Expiring::AbsentMachine.notice(ends.since(latest.issued_at))),
            ends,
            uses: None,
        })
    };
    absent.iter().filter_map(deadline).collect()
}

const MIN_USES_OF_GROUP: u32 = 10;
/// A week, and the time between the command and the server.
const BRIEF_ACCESS: Duration = Duration::from_secs(7 * 24 * 3600 + 3600);
