//! Whether this node is cut off, or the members that it has lost are really dead. Only the servers tell the two apart: a mesh
//! may lose most of its machines at once, but whoever still reaches the servers is on the side that goes on.

use std::{collections::BTreeSet, time::Duration};

use super::Roster;
use crate::core::{
    fact::Facts,
    view::{MASS_LOSS_WINDOW, MemberId, MemberState},
};
use outrigger_types::Mono;

impl Roster {
    /// Checks whether this node, which has the facts `own`, is probably cut off; `Some` when the result changes.
    pub fn update_isolation(&mut self, own: &Facts, now: Mono) -> Option<bool> {
        if self.recent_deaths.is_empty() && self.lost.is_none() {
            return None;
        }
        let alive = self.statuses.values().filter(|status| status.state.is_live()).count();
        let dead_for = |id: &MemberId| {
            let status = self.statuses.get(id).filter(|status| status.state == MemberState::Dead)?;
            Some(now.since(status.since))
        };
        let is_open =
            |id: &&MemberId| self.is_isolated || dead_for(id).is_some_and(|time| time <= SETTLED_AFTER);
        let died =
            self.recent_deaths.iter().map(|(id, _)| id).chain(self.lost.iter().flatten().filter(is_open));
        let lost: BTreeSet<MemberId> = died.filter(|id| dead_for(id).is_some()).copied().collect();
        let has_lost_most = lost.len() > alive && (self.is_isolated || lost.len() > 1);
        let is_isolated = has_lost_most && !self.reaches_servers(own, &lost, now);
        self.lost = has_lost_most.then_some(lost);
        (std::mem::replace(&mut self.is_isolated, is_isolated) != is_isolated).then_some(is_isolated)
    }

    /// Whether this node is probably cut off.
    pub fn is_isolated(&self) -> bool {
        self.is_isolated
    }

    /// The dead members that may only be out of reach.
    pub(super) fn cut_off_from(&self) -> Option<&BTreeSet<MemberId>> {
        self.lost.as_ref().filter(|_| self.is_isolated)
    }

    /// Whether most servers are on this side. Those that died before the others do not count.
    fn reaches_servers(&self, own: &Facts, lost: &BTreeSet<MemberId>, now: Mono) -> bool {
        // A node without a network has servers that it has not probed yet.
        let hears_others = now.since(self.last_packet) <= MASS_LOSS_WINDOW;
        let (mut reached, mut missed) = (usize::from(own.is_server()), 0);
        let servers = self.records.values().filter(|one| one.facts.is_server() && self.is_identified(one.id));
        for (id, status) in servers.filter_map(|one| Some((one.id, self.statuses.get(&one.id)?))) {
            match status.state {
                MemberState::Alive if hears_others => reached += 1,
                // A server that many deaths keep busy misses a probe now and then.
                MemberState::Suspect if hears_others && self.last_packet >= status.since => reached += 1,
                MemberState::Alive | MemberState::Suspect => missed += 1,
                MemberState::Dead => missed += usize::from(lost.contains(&id)),
                MemberState::Left => {}
            }
        }
        reached > missed
    }
}

/// A member is really dead if this node has reached the servers for so long since. Longer than it takes to notice their loss.
const SETTLED_AFTER: Duration = Duration::from_secs(60);
