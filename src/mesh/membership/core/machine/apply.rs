//! Applies the content of a packet, and records the decisions of the engine.

use foca::State;

use super::{
    Event, Machine, Output,
    hooks::ScheduledAction,
    identity::{self, Identity, is_known},
    scan::{self, ParsedMessage},
    swim_config,
};
use crate::core::{
    packet::{FactRecord, Item, MalformedPacket, SuspicionReport},
    roster::MemberStatus,
    tuning::FORGET_AFTER,
    view::{MemberId, MemberState},
};

impl Machine {
    /// Validates a message before the engine processes it: its sender must match the authenticated one. Also notes
    /// which members it concerns. Returns the identity of its sender.
    pub(super) fn validate_swim(
        &mut self,
        sender: MemberId,
        swim: &[u8],
    ) -> Result<Identity, MalformedPacket> {
        let ParsedMessage { header, updates } = scan::scan(swim)?;
        if header.src.id != sender {
            return Err(MalformedPacket);
        }
        let known = self.roster.status_of(sender);
        let is_unchanged = known.is_some_and(|known| {
            (known.generation, known.incarnation) == (header.src.generation, header.src_incarnation)
                && known.state == MemberState::Alive
        });
        if !is_unchanged {
            self.hooks.touched.insert(sender);
        }
        // Most states are already known and need no check afterwards.
        let changed_members = updates.iter().filter(|update| {
            !self.roster.status_of(update.id().id).is_some_and(|known| is_known(known, update))
        });
        self.hooks.touched.extend(changed_members.map(|update| update.id().id));
        for update in updates.iter().filter(|update| update.state() == State::Suspect) {
            self.refute_if_stale(sender, update.id().id, update.id().generation, update.incarnation());
        }
        Ok(header.src)
    }

    /// If `accuser` suspects a member that has already refuted this, queues a refutation for it. Refutations are sent a
    /// limited number of times, and with heavy packet loss the suspecting member may have missed them. Returns whether
    /// the suspicion is outdated.
    fn refute_if_stale(
        &mut self,
        accuser: MemberId,
        target: MemberId,
        generation: u64,
        incarnation: u16,
    ) -> bool {
        let known = if target == self.hooks.local_id {
            (self.swim.identity().generation, self.hooks.own_incarnation)
        } else {
            let status = self.roster.status_of(target).filter(|status| status.state.is_live());
            let Some(status) = status else { return false };
            (status.generation, status.incarnation)
        };
        if known.0 == generation && known.1 > incarnation {
            self.hooks.queue_refutation(accuser, target, generation, known.1);
        }
        known > (generation, incarnation)
    }

    /// Sends the queued refutations to the sender of the packet.
    pub(super) fn send_refutations(&mut self, sender: MemberId) {
        let status = self.roster.status_of(sender).filter(|status| status.state != MemberState::Dead);
        let sender = status.map(|status| Identity {
            id: sender,
            generation: status.generation,
            address: status.address,
        });
        self.hooks.flush_refutations(sender.as_ref());
    }

    pub(super) fn handle_item(&mut self, sender: MemberId, item: Item) {
        match item {
            Item::Fact(record) => self.merge_facts(record, true),
            Item::SuspicionReport(report) => {
                let SuspicionReport { target, generation, incarnation, .. } = report;
                if self.refute_if_stale(sender, target, generation, incarnation) {
                    return;
                }
                if target == self.hooks.local_id {
                    self.refute(generation, incarnation);
                } else if self.hooks.record_suspicion(&report) {
                    self.hooks.broadcasts.add(&Item::SuspicionReport(report));
                    self.apply_state(target, generation, incarnation, State::Suspect);
                }
            }
            Item::Suspected { generation, incarnation } => self.refute(generation, incarnation),
            Item::Nack { probe } => self.hooks.on_nack(probe),
            Item::Refuted { target, generation, incarnation } => {
                self.apply_state(target, generation, incarnation, State::Alive);
            }
        }
    }

    /// Refutes a suspicion of this node.
    fn refute(&mut self, generation: u64, incarnation: u16) {
        let own = self.swim.identity().clone();
        // For another generation, or already refuted. Another refutation would cause more of them at other members.
        if generation != own.generation || incarnation < self.hooks.own_incarnation {
            return;
        }
        let suspect = foca::Member::new(own, incarnation, State::Suspect);
        let _ = self.swim.apply_many([suspect].into_iter(), false, &mut self.hooks);
    }

    /// Applies a state reported by another member, for the known generation; outdated states have no effect.
    fn apply_state(&mut self, target: MemberId, generation: u64, incarnation: u16, state: State) {
        let Some(known) = self.roster.status_of(target).filter(|known| known.generation == generation) else {
            return;
        };
        let identity = Identity { id: target, generation, address: known.address };
        self.hooks.touched.insert(target);
        let update = foca::Member::new(identity, incarnation, state);
        let _ = self.swim.apply_many([update].into_iter(), true, &mut self.hooks);
    }

    pub(super) fn merge_facts(&mut self, record: FactRecord, broadcast: bool) {
        if record.id == self.hooks.local_id {
            // Other members accept the newest facts under this node's ID. Only the holder of a gossip key can forge
            // them; a new generation overrides them.
            if record.is_newer_than(&self.own_record) {
                self.hooks.out.push(Output::Event(Event::ForgedFacts));
                self.start_generation_after(record.generation);
            }
            return;
        }
        let (id, published_at) = (record.id, record.said_at);
        if self.roster.merge_facts(&record) {
            self.hooks.out.push(Output::Event(Event::Fact { id, published_at }));
            // A new name, key or leave message may change how the member is displayed.
            self.hooks.touched.insert(id);
            if self.outdated_identity(id).is_some() {
                self.outdated.insert(id);
            }
            if broadcast {
                self.hooks.broadcasts.add(&Item::Fact(record));
            }
        }
    }

    /// Adopts a later generation of the sender of a packet. Otherwise both sides could reject each other's packets,
    /// since those for an earlier generation are ignored. Its facts would not do: they lack its address, which may be new.
    pub(super) fn adopt_generation(&mut self, sender: Identity) {
        let is_later =
            self.roster.status_of(sender.id).is_some_and(|known| known.generation < sender.generation);
        let has_left = |record: &FactRecord| record.has_left && record.generation == sender.generation;
        if is_later && !self.roster.record(sender.id).is_some_and(has_left) {
            let alive = foca::Member::alive(sender);
            let _ = self.swim.apply_many([alive].into_iter(), true, &mut self.hooks);
        }
    }

    /// Returns the known identity of a member whose facts are of a later generation.
    fn outdated_identity(&self, id: MemberId) -> Option<Identity> {
        let (status, record) = (self.roster.status_of(id)?, self.roster.record(id)?);
        let identity = Identity { id, generation: status.generation, address: status.address };
        (status.generation < record.generation && !record.has_left).then_some(identity)
    }

    /// Asks a few members for their new generation, each once. After a partition, most members start one at the same
    /// time, and gossip about some of them misses this node. It would take those for dead until a state exchange.
    pub(super) fn ask_outdated(&mut self) {
        let noted = std::mem::take(&mut self.outdated);
        let mut outdated: Vec<Identity> =
            noted.into_iter().filter_map(|id| self.outdated_identity(id)).collect();
        self.rng.shuffle(&mut outdated);
        let mut outdated = outdated.into_iter();
        for member in outdated.by_ref().take(self.hooks.tuning.gossip_fanout.into()) {
            // The engine answers this message in any generation.
            let _ = self.swim.announce(member, &mut self.hooks);
        }
        self.outdated = outdated.map(|member| member.id).collect();
    }

    pub(super) fn announce_facts(&mut self, published_at: u64) {
        self.own_record.generation = self.swim.identity().generation;
        self.own_record.sequence += 1;
        self.own_record.said_at = published_at;
        self.hooks.broadcasts.add(&Item::Fact(self.own_record.clone()));
    }

    /// Records the decisions of the engine about the members that the packet concerned.
    pub(super) fn sync_roster(&mut self, by: MemberId) {
        if std::mem::take(&mut self.hooks.rejoined) {
            self.hooks.withdraw_suspicions();
            self.retract_deaths(0);
            let published_at = self.own_record.said_at;
            self.announce_facts(published_at);
            let generation = self.own_record.generation;
            self.hooks.out.push(Output::Event(Event::Rejoined { generation }));
        }
        if self.hooks.touched.is_empty() {
            return;
        }
        let touched = std::mem::take(&mut self.hooks.touched);
        if touched.contains(&self.hooks.local_id) {
            self.advance_generation();
        }
        if self.roster.free_slots() < touched.len() {
            let unknown = |member: &&foca::Member<Identity>| {
                let id = member.id().id;
                touched.contains(&id) && id != self.hooks.local_id && self.roster.status_of(id).is_none()
            };
            self.evict_dead(self.swim.iter_membership_state().filter(unknown).count());
        }
        let now = self.hooks.now;
        let mut changed = false;
        let is_touched = |member: &&foca::Member<Identity>| touched.contains(&member.id().id);
        // Each member occurs once, so the search can stop after as many matches.
        for member in self.swim.iter_membership_state().filter(is_touched).take(touched.len()) {
            let Identity { id, generation, address } = *member.id();
            if id == self.hooks.local_id {
                continue;
            }
            let record = self.roster.record(id).filter(|record| record.generation == generation);
            let state = identity::member_state(member, record.is_some_and(|record| record.has_left));
            let incarnation = member.incarnation();
            let before = self.roster.status_of(id).map(|before| before.state);
            self.roster.set_status(
                id,
                MemberStatus { generation, incarnation, address, state, since: now },
                now,
            );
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
                self.hooks.suspicions.remove(&id);
                self.hooks.clear_suspicions(id, (u64::MAX, u16::MAX));
            }
            if state != MemberState::Alive {
                self.hooks.round_trips.remove(&id);
            }
            if !state.is_live() {
                self.hooks.relayed.remove(&id);
                self.hooks.schedule(ScheduledAction::Forget(member.id().clone()), FORGET_AFTER);
            }
        }
        if changed {
            self.rescale();
            self.review_isolation();
        }
    }

    pub(super) fn review_isolation(&mut self) {
        if let Some(isolated) = self.roster.update_isolation(&self.own_record.facts, self.hooks.now) {
            self.hooks.out.push(Output::Event(Event::Isolated(isolated)));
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
            self.hooks.out.push(Output::Event(Event::DuplicateId(later.address)));
        }
        self.start_generation_after(later.generation);
    }

    /// Starts a generation later than this one and than `generation`, if there is one.
    pub(super) fn start_generation_after(&mut self, generation: u64) {
        self.change_identity(self.swim.identity().next_generation(generation));
    }

    pub(super) fn change_identity(&mut self, next: Identity) {
        let sent = self.hooks.out.len();
        if !self.has_left && self.swim.change_identity(next, &mut self.hooks).is_ok() {
            // The new generation has refuted nothing yet, and suspects no member.
            self.hooks.own_incarnation = 0;
            self.hooks.withdraw_suspicions();
            self.retract_deaths(sent);
            let published_at = self.own_record.said_at;
            self.announce_facts(published_at);
        }
    }

    /// Adjusts the settings that depend on the number of members, and on how many of them this node reaches.
    pub(super) fn rescale(&mut self) {
        self.hooks.members = self.swim.num_members() + 1;
        let mut config = swim_config(&self.hooks.tuning, self.hooks.members);
        config.max_transmissions = self.hooks.transmissions().try_into().unwrap_or(config.max_transmissions);
        let _ = self.swim.set_config(config);
    }
}
