//! Finds the dead in a time that does not depend on their number. Probes cannot: each survivor makes one in a period, its gossip
//! goes to the dead, and only the member that has raised a suspicion ends it.
//!
//! A member is *missing* while it is suspected, or after a call has found nobody at its address. If it stays so, it gets a last call.
//! Servers, which reach all members, call some more for each one that they have found missing.

use std::collections::{BTreeMap, BTreeSet};

use super::{Event, Machine, Output, identity::Identity};
use crate::core::{roster::MemberStatus, view::MemberId};
use outrigger_types::Mono;

/// What a connection to the address of a member has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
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
    last_call: Mono,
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
    /// Takes the result of [`Event::CallDue`].
    pub fn record_presence(&mut self, id: MemberId, presence: Presence, now: Mono) {
        self.hooks.now = now;
        self.hooks.roll_call.calling.remove(&id);
        self.review_missing();
        let status = self.roster.status_of(id).copied().filter(|status| status.state.is_live());
        match (presence, status, self.hooks.roll_call.missing.get(&id)) {
            (Presence::Nobody, Some(status), None) => {
                let missing = self.missing_from_now(&status);
                self.hooks.roll_call.missing.insert(id, missing);
                self.hooks.roll_call.owed += CALLS_PER_LOSS;
                // Perhaps only TCP is blocked.
                let member = Identity { id, generation: status.generation, address: status.address };
                let _ = self.swim.announce(member, &mut self.hooks);
            }
            (Presence::Nobody, Some(status), Some(missing)) if missing.last_call <= now => {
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
        let RollCall { missing, calling, owed, last } = &mut self.hooks.roll_call;
        let room = MAX_CALLS.saturating_sub(calling.len());
        let is_due =
            |(id, one): &(&MemberId, &Missing)| one.last_call <= self.hooks.now && !calling.contains(id);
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
        calling.extend(&due);
        self.hooks.out.extend(due.into_iter().map(|id| Output::Event(Event::CallDue(id))));
    }

    /// Forgets the members that have died or shown signs of life, and adds those that are suspected.
    fn review_missing(&mut self) {
        self.hooks.roll_call.missing.retain(|id, missing| {
            self.roster.status_of(*id).is_some_and(|status| {
                status.state.is_live() && (status.generation, status.incarnation) == missing.version
            })
        });
        let new = self.hooks.suspected.keys().filter(|id| !self.hooks.roll_call.missing.contains_key(id));
        let new: Vec<(MemberId, Missing)> =
            new.filter_map(|id| Some((*id, self.missing_from_now(self.roster.status_of(*id)?)))).collect();
        self.hooks.roll_call.missing.extend(new);
    }

    fn missing_from_now(&self, status: &MemberStatus) -> Missing {
        let tuning = &self.hooks.tuning;
        let longest_suspicion = tuning.min_suspicion(self.hooks.members) * tuning.suspicion_max_mult;
        // Twice, so that an accuser that lives has ended the matter before all others call.
        let last_call = self.hooks.now.after(2 * longest_suspicion * self.slowdown());
        Missing { version: (status.generation, status.incarnation), last_call }
    }
}

/// The calls go on by themselves while more than a third of the members are dead. Fewer are soon found by the probes of the others.
const CALLS_PER_LOSS: usize = 3;
/// A call to a machine that has vanished takes seconds.
const MAX_CALLS: usize = 256;
