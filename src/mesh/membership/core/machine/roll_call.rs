//! Finds the dead in a time that does not depend on their number. Probes cannot: each survivor makes one in a period, its gossip
//! goes to the dead, and only the member that has raised a suspicion ends it.
//!
//! A member is *missing* while it is suspected, or after a call has found nobody at its address. If it stays so, it gets a last call.
//! Servers, which reach all members, call some more for each one that they have found missing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Machine,
    event::{CALL_TIMEOUT, Purpose},
    identity::Identity,
};
use crate::core::{roster::MemberStatus, view::MemberId};
use outrigger_types::Mono;

/// What a connection to the address of a member has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    /// Nothing has accepted it, or another member has.
    Nobody,
    /// The member, or a process that has not said who it is. Probes decide about one that hangs.
    Somebody,
}

#[derive(Debug, Default)]
pub(super) struct RollCall {
    missing: BTreeMap<MemberId, Missing>,
    calling: BTreeSet<MemberId>,
    /// The number of members that a server has yet to call.
    owed: usize,
    /// It calls them in the order of their IDs, after this one.
    last: MemberId,
}

#[derive(Debug)]
struct Missing {
    /// Its generation and incarnation. A later one is a sign of life.
    version: (u64, u16),
    since: Mono,
}

impl Missing {
    fn new(status: &MemberStatus, since: Mono) -> Self {
        Self { version: (status.generation, status.incarnation), since }
    }
}

impl RollCall {
    pub(super) fn record_packet(&mut self, sender: MemberId) {
        self.missing.remove(&sender);
    }

    pub(super) fn record_failed_probe(&mut self, target: MemberId) {
        if !self.missing.contains_key(&target) {
            self.owed += CALLS_PER_LOSS;
        }
    }
}

impl Machine {
    pub(super) fn record_presence(&mut self, id: MemberId, presence: Presence) {
        let (now, patience) = (self.hooks.now, self.patience());
        self.hooks.roll_call.calling.remove(&id);
        self.review_missing();
        let status = self.roster.status_of(id).copied().filter(|status| status.state.is_live());
        match (presence, status, self.hooks.roll_call.missing.get(&id)) {
            (Presence::Nobody, Some(status), None) => {
                let missing = Missing::new(&status, now);
                self.hooks.roll_call.missing.insert(id, missing);
                self.hooks.roll_call.owed += CALLS_PER_LOSS;
                // Perhaps only TCP is blocked.
                let member = Identity { id, generation: status.generation, address: status.address };
                let _ = self.swim.announce(member, &mut self.hooks);
            }
            (Presence::Nobody, Some(status), Some(missing)) if now.since(missing.since) >= patience => {
                self.hooks.declared_dead.insert(id, (status.generation, now));
                self.mark_dead(id, now);
            }
            (Presence::Nobody, Some(_), Some(_)) => {}
            (Presence::Somebody, ..) | (_, None, _) => drop(self.hooks.roll_call.missing.remove(&id)),
        }
        self.call_roll();
    }

    /// Begins the calls that are due.
    pub(super) fn call_roll(&mut self) {
        self.review_missing();
        let patience = self.patience();
        let RollCall { missing, calling, owed, last } = &mut self.hooks.roll_call;
        let room = MAX_CALLS.saturating_sub(calling.len());
        let is_due = |(id, one): &(&MemberId, &Missing)| {
            self.hooks.now.since(one.since) >= patience && !calling.contains(id)
        };
        let mut due: Vec<MemberId> = missing.iter().filter(is_due).map(|(id, _)| *id).collect();
        // Each member tells the others what it finds, so they should not all begin with the same.
        self.rng.shuffle(&mut due);
        due.truncate(room);
        if !self.own_record.facts.is_server() {
            *owed = 0;
        } else if *owed > 0 && due.len() < room {
            let mut others: Vec<MemberId> = self.swim.iter_members().map(|member| member.id().id).collect();
            others.retain(|id| !missing.contains_key(id) && !calling.contains(id));
            others.sort_unstable_by_key(|id| (id <= last, *id));
            others.truncate(*owed);
            *owed = others.len().saturating_sub(room - due.len());
            others.truncate(room - due.len());
            *last = others.last().copied().unwrap_or(*last);
            due.extend(others);
        }
        due.retain(|id| self.roster.status_of(*id).is_some());
        calling.extend(&due);
        for id in due {
            self.call_silent(id, Purpose::RollCall, CALL_TIMEOUT);
        }
    }

    /// Forgets the members that have died or shown signs of life, and adds those that are suspected.
    fn review_missing(&mut self) {
        self.hooks.roll_call.missing.retain(|id, missing| {
            self.roster.status_of(*id).is_some_and(|status| {
                status.state.is_live() && (status.generation, status.incarnation) == missing.version
            })
        });
        let new = self.hooks.suspected.keys().filter(|id| !self.hooks.roll_call.missing.contains_key(id));
        let new: Vec<(MemberId, Missing)> = new
            .filter_map(|id| Some((*id, Missing::new(self.roster.status_of(*id)?, self.hooks.now))))
            .collect();
        self.hooks.roll_call.missing.extend(new);
    }

    /// How long a member is missing before its last call: twice the longest suspicion, so that an accuser that lives has ended the
    /// matter before all others call. It falls with the number of members and the load, also for those that are already missing.
    fn patience(&self) -> Duration {
        let tuning = &self.hooks.tuning;
        2 * tuning.min_suspicion(self.hooks.members) * tuning.suspicion_max_mult * self.slowdown()
    }
}

/// The calls go on by themselves while more than a third of the members are dead. Fewer are soon found by the probes of the others.
const CALLS_PER_LOSS: usize = 3;
/// A call to a machine that has vanished takes seconds.
const MAX_CALLS: usize = 256;
