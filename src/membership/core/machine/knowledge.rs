//! The state that a member knows, for exchange with others, for display and for routing.

use std::{collections::BTreeSet, net::SocketAddr};

use foca::State;

use super::{Machine, identity::Identity};
use crate::{
    membership::core::{
        fact::Facts,
        message::MemberInfo,
        packet::{FactRecord, Knowledge, MemberDigest, SwimState},
        roster::MemberStatus,
        view::{MemberId, MemberState, MembershipView},
    },
    types::Mono,
};

impl Machine {
    /// Gossip addresses of members that are not dead.
    pub fn live_addresses(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.swim.iter_members().map(|member| member.id().address)
    }

    /// Whether the facts of a live member are missing, because the packets with them were lost.
    pub fn has_gaps(&self) -> bool {
        self.swim.iter_members().any(|member| self.roster.record(member.id().id).is_none())
    }

    /// Members that are servers of the store, dead or alive.
    pub fn servers(&self) -> impl Iterator<Item = &MemberStatus> {
        let keeps = |record: &&FactRecord| record.facts.store.is_some_and(|store| store.is_server);
        self.roster.records().filter(keeps).filter_map(|record| self.roster.status_of(record.id))
    }

    /// This node's description of itself.
    pub fn own_info(&self) -> MemberInfo {
        MemberInfo { seen: self.seen(), record: self.own.clone() }
    }

    fn seen(&self) -> MemberDigest {
        let own = self.swim.identity();
        MemberDigest {
            id: own.id,
            generation: own.generation,
            address: own.address,
            incarnation: self.hooks.own_incarnation,
            standing: if self.has_left { SwimState::Down } else { SwimState::Alive },
        }
    }

    /// The full state of this node, for exchange with another member.
    pub fn knowledge(&self) -> Knowledge {
        let others = self.swim.iter_membership_state().filter(|member| member.id().id != self.hooks.own);
        let members = others.map(|member| MemberDigest {
            id: member.id().id,
            generation: member.id().generation,
            address: member.id().address,
            incarnation: member.incarnation(),
            standing: match member.state() {
                State::Alive => SwimState::Alive,
                State::Suspect => SwimState::Suspect,
                State::Down => SwimState::Down,
            },
        });
        let facts = self.roster.records().chain([&self.own]).cloned();
        Knowledge { members: [self.seen()].into_iter().chain(members).collect(), facts: facts.collect() }
    }

    /// Hash of the persistent part of the state. Two members with the same hash need no state exchange.
    pub fn digest(&self) -> u64 {
        let own = self.swim.identity();
        let alive = self.swim.iter_members().filter(|member| member.id().id != own.id).map(|member| {
            let sequence = self.roster.record(member.id().id).map_or(0, |record| record.sequence);
            (member.id().id.0, member.id().generation, sequence)
        });
        // Independent of the order: a sum of well-mixed hashes.
        let mix = |what: (u64, u64, u32)| {
            let mut hash = rustc_hash::FxHasher::default();
            std::hash::Hash::hash(&what, &mut hash);
            std::hash::Hasher::finish(&hash)
        };
        alive.chain([(own.id.0, own.generation, self.own.sequence)]).map(mix).fold(0, u64::wrapping_add)
    }

    /// Merges the state of the member `from`. Members that it considers dead, but this node does not, are only
    /// suspected, because the age of its decision is unknown, and it may have been cut off (memberlist does the same).
    /// A live member refutes the suspicion; a dead one fails a probe of this node, at the latest after a full round of
    /// probes.
    pub fn merge(&mut self, knowledge: Knowledge, from: MemberId, now: Mono) {
        self.hooks.now = now;
        self.roster.hear(now);
        self.begin_again();
        // While joining, this node receives what all others already know. Repeating it would cause a storm of packets.
        let is_news = self.others() > 0;
        let (own, generation) = (self.hooks.own, self.swim.identity().generation);
        // Makes room first, and only for live members, so that removed members are not added again below.
        let is_fresh = |seen: &&MemberDigest| {
            seen.standing != SwimState::Down && seen.id != own && self.roster.status_of(seen.id).is_none()
        };
        self.make_room(knowledge.members.iter().filter(is_fresh).count());
        // Dead members that are unknown here are ignored, since others may be about to remove them.
        let is_known = |id: MemberId| self.roster.status_of(id).is_some() || id == own;
        let mut wanted = knowledge.members;
        wanted.retain(|seen| seen.standing != SwimState::Down || is_known(seen.id));
        let ids: BTreeSet<MemberId> = wanted.iter().map(|seen| seen.id).collect();
        if self.roster.room() < ids.len() {
            self.roster.drop_orphans();
        }
        for record in knowledge.facts.into_iter().filter(|record| ids.contains(&record.id)) {
            self.learn(record, is_news);
        }
        let updates: Vec<foca::Member<Identity>> = wanted
            .into_iter()
            .filter(|seen| {
                seen.id != own || seen.standing != SwimState::Alive || seen.generation > generation
            })
            .map(|seen| {
                self.hooks.touched.insert(seen.id);
                let state = match seen.standing {
                    SwimState::Alive => State::Alive,
                    SwimState::Suspect => State::Suspect,
                    SwimState::Down if self.is_hearsay(&seen) => State::Suspect,
                    SwimState::Down => State::Down,
                };
                let identity = Identity { id: seen.id, generation: seen.generation, address: seen.address };
                foca::Member::new(identity, seen.incarnation, state)
            })
            .collect();
        let _ = self.swim.apply_many(updates.into_iter(), is_news, &mut self.hooks);
        self.settle(from);
    }

    /// Whether another member considers a member dead that is live here, in the same generation and without a leave
    /// message.
    fn is_hearsay(&self, seen: &MemberDigest) -> bool {
        let known = self.roster.status_of(seen.id).filter(|sight| sight.generation == seen.generation);
        let is_there = known.is_some_and(|sight| sight.state.is_live());
        let has_left = |record: &FactRecord| record.has_left && record.generation == seen.generation;
        is_there && !self.roster.record(seen.id).is_some_and(has_left)
    }

    /// Records a member after a direct connection on which it proved its identity: it is alive, and `record` has its
    /// own facts.
    pub fn record_verified(&mut self, seen: &MemberDigest, record: FactRecord, now: Mono) {
        self.roster.confirm(seen.address, &record, now);
        let knowledge = Knowledge { members: vec![seen.clone()], facts: vec![record] };
        self.merge(knowledge, seen.id, now);
    }

    /// Declares a member dead after another member has taken its address.
    pub fn mark_dead(&mut self, id: MemberId, now: Mono) {
        self.hooks.now = now;
        let found = self.swim.iter_membership_state().find(|member| member.id().id == id);
        let down =
            found.map(|member| foca::Member::new(member.id().clone(), member.incarnation(), State::Down));
        let Some(down) = down else { return };
        self.hooks.touched.insert(id);
        let _ = self.swim.apply_many([down].into_iter(), true, &mut self.hooks);
        self.settle(self.hooks.own);
    }

    /// Returns the mesh as seen by this node.
    pub fn view(&self, now: Mono) -> MembershipView {
        let identity = self.swim.identity();
        let own = MemberStatus {
            generation: identity.generation,
            incarnation: self.hooks.own_incarnation,
            address: identity.address,
            state: if self.has_left { MemberState::Left } else { MemberState::Alive },
            since: Mono::ZERO,
        };
        let accusers = |id: MemberId| {
            let (generation, incarnation) = *self.hooks.suspected.get(&id)?;
            self.hooks.accusers.get(&(id, generation, incarnation)).cloned()
        };
        let mut view = self.roster.view(&own, &self.own, &accusers, &self.hooks.round_trips, now);
        view.health_score = self.hooks.health.score;
        view
    }

    /// The state of a member.
    pub fn state(&self, id: MemberId) -> Option<MemberState> {
        self.roster.status_of(id).map(|sight| sight.state)
    }

    /// Whether this node is probably cut off, rather than most others being dead.
    pub fn is_isolated(&self) -> bool {
        self.roster.is_isolated()
    }

    /// Returns a random live member for a state exchange.
    pub fn companion(&mut self) -> Option<(MemberId, SocketAddr)> {
        let all: Vec<&Identity> = self.swim.iter_members().map(foca::Member::id).collect();
        let chosen = (!all.is_empty()).then(|| all[self.rng.usize(..all.len())])?;
        Some((chosen.id, chosen.address))
    }

    /// The facts of a member.
    pub fn facts(&self, id: MemberId) -> Option<&Facts> {
        self.roster.record(id).map(|record| &record.facts)
    }

    /// Returns another live member with this name, except for `but`.
    pub fn named(&self, node: &str, but: MemberId) -> Option<(MemberId, SocketAddr)> {
        if &*self.own.facts.node == node && self.own.id != but {
            return Some((self.own.id, self.swim.identity().address));
        }
        self.roster.named(node, but)
    }
}
