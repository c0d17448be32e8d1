//! Applies the content of a packet, and records the decisions of the engine.

use foca::State;

use super::{
    Event, Machine, Output, config,
    identity::{self, Identity, is_known},
    scan::{self, Scanned},
};
use crate::membership::core::{
    packet::{FactRecord, Item, SuspicionReport, Unreadable},
    roster::MemberStatus,
    view::{MemberId, MemberState},
};

impl Machine {
    /// Validates a message before the engine processes it: its sender must match the authenticated one. Also notes
    /// which members it concerns.
    pub(super) fn expect(&mut self, sender: MemberId, swim: &[u8]) -> Result<(), Unreadable> {
        let Scanned { header, about } = scan::scan(swim)?;
        if header.src.id != sender {
            return Err(Unreadable);
        }
        let known = self.roster.status_of(sender);
        let is_as_known = known.is_some_and(|known| {
            (known.generation, known.incarnation) == (header.src.generation, header.src_incarnation)
                && known.state == MemberState::Alive
        });
        if !is_as_known {
            self.hooks.touched.insert(sender);
        }
        // Most states are already known and need no check afterwards.
        let news = about
            .iter()
            .filter(|told| !self.roster.status_of(told.id().id).is_some_and(|known| is_known(known, told)));
        self.hooks.touched.extend(news.map(|told| told.id().id));
        for told in about.iter().filter(|told| told.state() == State::Suspect) {
            self.defend(sender, told.id().id, told.id().generation, told.incarnation());
        }
        Ok(())
    }

    /// If `accuser` suspects a member that has already refuted this, queues a refutation for it. Refutations are sent a
    /// limited number of times, and with heavy packet loss the suspecting member may have missed them. Returns whether
    /// the suspicion is outdated.
    fn defend(&mut self, accuser: MemberId, target: MemberId, generation: u64, incarnation: u16) -> bool {
        let known = if target == self.hooks.own {
            (self.swim.identity().generation, self.hooks.own_incarnation)
        } else {
            let sight = self.roster.status_of(target).filter(|sight| sight.state.is_live());
            let Some(sight) = sight else { return false };
            (sight.generation, sight.incarnation)
        };
        if known.0 == generation && known.1 > incarnation {
            self.hooks.refute(accuser, target, generation, known.1);
        }
        known > (generation, incarnation)
    }

    /// Sends the queued refutations to the sender of the packet.
    pub(super) fn correct(&mut self, sender: MemberId) {
        let sight = self.roster.status_of(sender).filter(|sight| sight.state != MemberState::Dead);
        let sender =
            sight.map(|sight| Identity { id: sender, generation: sight.generation, address: sight.address });
        self.hooks.correct(sender.as_ref());
    }

    pub(super) fn take(&mut self, sender: MemberId, item: Item) {
        match item {
            Item::Fact(record) => self.learn(record, true),
            Item::SuspicionReport(accusation) => {
                let SuspicionReport { target, generation, incarnation, .. } = accusation;
                if self.defend(sender, target, generation, incarnation) {
                    return;
                }
                if target == self.hooks.own {
                    self.speak_up(generation, incarnation);
                } else if self.hooks.record_suspicion(&accusation) {
                    self.hooks.broadcasts.add(&Item::SuspicionReport(accusation));
                    self.believe(target, generation, incarnation, State::Suspect);
                }
            }
            Item::Suspected { generation, incarnation } => self.speak_up(generation, incarnation),
            Item::Nack { probe } => self.hooks.nack(probe),
            Item::Refuted { target, generation, incarnation } => {
                self.believe(target, generation, incarnation, State::Alive);
            }
        }
    }

    /// Refutes a suspicion of this node.
    fn speak_up(&mut self, generation: u64, incarnation: u16) {
        let own = self.swim.identity().clone();
        // For another generation, or already refuted. Another refutation would cause more of them at other members.
        if generation != own.generation || incarnation < self.hooks.own_incarnation {
            return;
        }
        let suspect = foca::Member::new(own, incarnation, State::Suspect);
        let _ = self.swim.apply_many([suspect].into_iter(), false, &mut self.hooks);
    }

    /// Applies a state reported by another member, for the known generation; outdated states have no effect.
    fn believe(&mut self, target: MemberId, generation: u64, incarnation: u16, state: State) {
        let Some(known) = self.roster.status_of(target).filter(|known| known.generation == generation) else {
            return;
        };
        let identity = Identity { id: target, generation, address: known.address };
        self.hooks.touched.insert(target);
        let told = foca::Member::new(identity, incarnation, state);
        let _ = self.swim.apply_many([told].into_iter(), true, &mut self.hooks);
    }

    pub(super) fn learn(&mut self, record: FactRecord, is_news: bool) {
        if record.id == self.hooks.own {
            // Other members accept the newest facts under this node's ID. Only the holder of a gossip key can forge
            // them; a new generation overrides them.
            if record.is_newer_than(&self.own) {
                self.hooks.out.push(Output::Event(Event::Misquoted));
                self.live_after(record.generation);
            }
            return;
        }
        let (id, said_at) = (record.id, record.said_at);
        if self.roster.learn(&record) {
            self.hooks.out.push(Output::Event(Event::Fact { id, said_at }));
            // A new name, key or leave message may change how the member is displayed.
            self.hooks.touched.insert(id);
            self.follow(&record);
            if is_news {
                self.hooks.broadcasts.add(&Item::Fact(record));
            }
        }
    }

    /// Adopts a later generation from a member's own facts. Otherwise both sides could reject each other's packets,
    /// since those for an earlier generation are ignored.
    pub(super) fn follow(&mut self, record: &FactRecord) {
        let Some(sight) = self.roster.status_of(record.id) else { return };
        if record.has_left || record.generation <= sight.generation {
            return;
        }
        let identity = Identity { id: record.id, generation: record.generation, address: sight.address };
        let alive = foca::Member::alive(identity);
        let _ = self.swim.apply_many([alive].into_iter(), true, &mut self.hooks);
    }

    pub(super) fn announce_facts(&mut self, said_at: u64) {
        self.own.generation = self.swim.identity().generation;
        self.own.sequence += 1;
        self.own.said_at = said_at;
        self.hooks.broadcasts.add(&Item::Fact(self.own.clone()));
    }

    /// Records the decisions of the engine about the members that the packet concerned.
    pub(super) fn settle(&mut self, by: MemberId) {
        if std::mem::take(&mut self.hooks.rejoined) {
            self.hooks.withdraw_suspicions();
            self.take_back(0);
            let said_at = self.own.said_at;
            self.announce_facts(said_at);
            let generation = self.own.generation;
            self.hooks.out.push(Output::Event(Event::Returned { generation }));
        }
        if self.hooks.touched.is_empty() {
            return;
        }
        let touched = std::mem::take(&mut self.hooks.touched);
        if touched.contains(&self.hooks.own) {
            self.advance_generation();
        }
        if self.roster.room() < touched.len() {
            let unknown = |member: &&foca::Member<Identity>| {
                let id = member.id().id;
                touched.contains(&id) && id != self.hooks.own && self.roster.status_of(id).is_none()
            };
            self.make_room(self.swim.iter_membership_state().filter(unknown).count());
        }
        let now = self.hooks.now;
        let mut changed = false;
        let is_touched = |member: &&foca::Member<Identity>| touched.contains(&member.id().id);
        // Each member occurs once, so the search can stop after as many matches.
        for member in self.swim.iter_membership_state().filter(is_touched).take(touched.len()) {
            let Identity { id, generation, address } = *member.id();
            if id == self.hooks.own {
                continue;
            }
            let record = self.roster.record(id).filter(|record| record.generation == generation);
            let state = identity::state(member, record.is_some_and(|record| record.has_left));
            let incarnation = member.incarnation();
            let before = self.roster.status_of(id).map(|before| before.state);
            self.roster.see(id, MemberStatus { generation, incarnation, address, state, since: now }, now);
            self.hooks.clear_suspicions(id, (generation, incarnation));
            if before == Some(state) {
                continue;
            }
            changed = true;
            let accusers = self.hooks.accusers.get(&(id, generation, incarnation));
            let accusers = accusers.into_iter().flatten().copied().collect();
            self.hooks.out.push(Output::Event(Event::Member { id, state, by, accusers }));
            if state == MemberState::Suspect {
                self.hooks.suspected.insert(id, (generation, incarnation));
            } else {
                self.hooks.suspected.remove(&id);
                self.hooks.pending.remove(&id);
                self.hooks.clear_suspicions(id, (u64::MAX, u16::MAX));
            }
            if state != MemberState::Alive {
                self.hooks.round_trips.remove(&id);
            }
        }
        if changed {
            self.resize();
            if let Some(isolated) = self.roster.judge_isolation() {
                self.hooks.out.push(Output::Event(Event::Isolated(isolated)));
            }
        }
    }

    /// Starts a new generation if others know a later one of this node, because they would ignore this one.
    pub(super) fn advance_generation(&mut self) {
        let own = self.swim.identity().clone();
        let others = self.swim.iter_membership_state().map(foca::Member::id);
        let later = others
            .filter(|other| other.id == own.id && other.generation >= own.generation && **other != own)
            .max_by_key(|other| other.generation);
        let Some(later) = later.cloned() else { return };
        if later.address != own.address {
            self.hooks.out.push(Output::Event(Event::Impostor(later.address)));
        }
        self.live_after(later.generation);
    }

    /// Starts a generation later than this one and than `generation`, if there is one.
    fn live_after(&mut self, generation: u64) {
        let next = self.swim.identity().after(generation);
        let sent = self.hooks.out.len();
        if !self.has_left && self.swim.change_identity(next, &mut self.hooks).is_ok() {
            // The new generation has refuted nothing yet, and suspects no member.
            self.hooks.own_incarnation = 0;
            self.hooks.withdraw_suspicions();
            self.take_back(sent);
            let said_at = self.own.said_at;
            self.announce_facts(said_at);
        }
    }

    /// Adjusts the settings that depend on the number of members.
    pub(super) fn resize(&mut self) {
        let members = self.swim.num_members() + 1;
        if members != self.hooks.members {
            self.hooks.members = members;
            let _ = self.swim.set_config(config(&self.hooks.tuning, members));
        }
    }
}
