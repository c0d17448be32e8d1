//! The state that a member knows, for exchange with others, for display and for routing.

use std::{collections::BTreeSet, net::SocketAddr};

use foca::State;

use super::{Machine, identity::Identity};
use crate::core::{
    fact::Facts,
    message::MemberInfo,
    packet::{FactRecord, FullState, MemberDigest, SwimState},
    roster::MemberStatus,
    tuning::LARGE_MESH,
    view::{MemberId, MemberState, MembershipView},
};
use outrigger_types::Mono;

impl Machine {
    /// Gossip addresses of members that are not dead.
    pub fn live_addresses(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.swim.iter_members().map(|member| member.id().address)
    }

    /// Whether the facts of a live member are missing, because the packets with them were lost.
    pub fn has_missing_facts(&self) -> bool {
        self.without_facts().next().is_some()
    }

    /// The live members whose facts are missing.
    pub fn without_facts(&self) -> impl Iterator<Item = MemberId> {
        self.swim.iter_members().map(|member| member.id().id).filter(|id| self.roster.record(*id).is_none())
    }

    /// Members that are servers of the store, dead or alive.
    pub fn servers(&self) -> impl Iterator<Item = &MemberStatus> {
        let is_server = |record: &&FactRecord| record.facts.store.is_some_and(|store| store.is_server);
        self.roster.records().filter(is_server).filter_map(|record| self.roster.status_of(record.id))
    }

    /// This node's description of itself.
    pub fn own_info(&self) -> MemberInfo {
        MemberInfo { seen: self.own_digest(), record: self.own_record.clone() }
    }

    fn own_digest(&self) -> MemberDigest {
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
    pub fn local_state(&self) -> FullState {
        let others = self.swim.iter_membership_state().filter(|member| member.id().id != self.hooks.local_id);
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
        let facts = self.roster.records().chain([&self.own_record]).cloned();
        FullState {
            members: [self.own_digest()].into_iter().chain(members).collect(),
            facts: facts.collect(),
        }
    }

    /// Hash of the persistent part of the state. Two members with the same hash need no state exchange.
    pub fn digest(&self) -> u64 {
        let own = self.swim.identity();
        let alive = self.swim.iter_members().filter(|member| member.id().id != own.id).map(|member| {
            let sequence = self.roster.record(member.id().id).map_or(0, |record| record.sequence);
            (member.id().id.0, member.id().generation, sequence)
        });
        // Independent of the order: a sum of well-mixed hashes.
        let mix = |entry: (u64, u64, u32)| {
            let mut hash = rustc_hash::FxHasher::default();
            std::hash::Hash::hash(&entry, &mut hash);
            std::hash::Hasher::finish(&hash)
        };
        alive
            .chain([(own.id.0, own.generation, self.own_record.sequence)])
            .map(mix)
            .fold(0, u64::wrapping_add)
    }

    /// Merges the state of the member `from`. Members that it considers dead, but this node does not, are only
    /// suspected, because the age of its decision is unknown, and it may have been cut off (memberlist does the same).
    /// A live member refutes the suspicion; a dead one fails a probe of this node, at the latest after a full round of
    /// probes.
    pub fn merge(&mut self, remote: FullState, from: MemberId, now: Mono) {
        self.hooks.now = now;
        self.roster.record_packet(now);
        self.reset_if_isolated();
        // While joining, this node receives what all others already know. Repeating it would cause a storm of packets.
        // Gossip may have told it of some members by then, but not of most.
        let unknown = remote.members.iter().filter(|one| self.roster.status_of(one.id).is_none()).count();
        let is_joining = unknown >= LARGE_MESH.max(3 * self.num_peers());
        let broadcast = self.num_peers() > 0 && !is_joining;
        let (own, generation) = (self.hooks.local_id, self.swim.identity().generation);
        // Makes room first, and only for live members, so that removed members are not added again below.
        let is_fresh = |digest: &&MemberDigest| {
            digest.standing != SwimState::Down
                && digest.id != own
                && self.roster.status_of(digest.id).is_none()
        };
        self.evict_dead(remote.members.iter().filter(is_fresh).count());
        // Dead members that are unknown here are ignored, since others may be about to remove them.
        let is_known = |id: MemberId| self.roster.status_of(id).is_some() || id == own;
        let mut members = remote.members;
        members.retain(|digest| digest.standing != SwimState::Down || is_known(digest.id));
        let ids: BTreeSet<MemberId> = members.iter().map(|digest| digest.id).collect();
        if self.roster.free_slots() < ids.len() {
            self.roster.drop_orphans();
        }
        for record in remote.facts.into_iter().filter(|record| ids.contains(&record.id)) {
            self.merge_facts(record, broadcast);
        }
        let updates: Vec<foca::Member<Identity>> = members
            .into_iter()
            .filter(|digest| {
                digest.id != own || digest.standing != SwimState::Alive || digest.generation > generation
            })
            .map(|digest| {
                self.hooks.touched.insert(digest.id);
                let state = match digest.standing {
                    SwimState::Alive => State::Alive,
                    SwimState::Suspect => State::Suspect,
                    SwimState::Down if self.is_unconfirmed_death(&digest) => State::Suspect,
                    SwimState::Down => State::Down,
                };
                let identity =
                    Identity { id: digest.id, generation: digest.generation, address: digest.address };
                foca::Member::new(identity, digest.incarnation, state)
            })
            .collect();
        let _ = self.swim.apply_many(updates.into_iter(), broadcast, &mut self.hooks);
        self.sync_roster(from);
    }

    /// Whether another member considers a member dead that is live here, in the same generation and without a leave
    /// message.
    fn is_unconfirmed_death(&self, digest: &MemberDigest) -> bool {
        let known = self.roster.status_of(digest.id).filter(|status| status.generation == digest.generation);
        let is_live = known.is_some_and(|status| status.state.is_live());
        let has_left = |record: &FactRecord| record.has_left && record.generation == digest.generation;
        is_live && !self.roster.record(digest.id).is_some_and(has_left)
    }

    /// Declares a member dead after another member has taken its address, or the operator has removed it.
    pub fn mark_dead(&mut self, id: MemberId, now: Mono) {
        self.hooks.now = now;
        self.roster.mark_silent(id);
        let found = self.swim.iter_membership_state().find(|member| member.id().id == id);
        let down =
            found.map(|member| foca::Member::new(member.id().clone(), member.incarnation(), State::Down));
        let Some(down) = down else { return };
        self.hooks.touched.insert(id);
        let _ = self.swim.apply_many([down].into_iter(), true, &mut self.hooks);
        self.sync_roster(self.hooks.local_id);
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
        let mut view = self.roster.view(&own, &self.own_record, &accusers, &self.hooks.round_trips, now);
        view.unanswered = self.hooks.unanswered.iter().copied().collect();
        view.relayed = self.hooks.relayed.iter().copied().collect();
        view.health_score = self.hooks.health.score;
        view.failed_checks = self.failed_checks();
        view.hears_nobody = !view.unanswered.is_empty() && self.has_lost_all(now);
        view
    }

    /// The state of a member.
    pub fn state(&self, id: MemberId) -> Option<MemberState> {
        self.roster.status_of(id).map(|status| status.state)
    }

    /// Whether this node is probably cut off, rather than most others being dead.
    pub fn is_isolated(&self) -> bool {
        self.roster.is_isolated()
    }

    /// Returns a random live member for a state exchange.
    pub fn random_peer(&mut self) -> Option<(MemberId, SocketAddr)> {
        let mut all: Vec<&Identity> = self.swim.iter_members().map(foca::Member::id).collect();
        let answers = |member: &&Identity| self.hooks.round_trips.contains_key(&member.id);
        if self.hooks.is_behind_firewall() && all.iter().any(answers) {
            all.retain(answers);
        }
        let chosen = (!all.is_empty()).then(|| all[self.rng.usize(..all.len())])?;
        Some((chosen.id, chosen.address))
    }

    /// The facts of a member.
    pub fn facts(&self, id: MemberId) -> Option<&Facts> {
        self.roster.record(id).map(|record| &record.facts)
    }

    /// Returns the live member that would lose its place if `newcomer` were admitted: another process with its ID, or one
    /// with its name and address. Usually that is an earlier start of the newcomer itself.
    pub fn displaced_by(&self, newcomer: &MemberInfo) -> Option<(MemberId, SocketAddr)> {
        let MemberInfo { seen, record } = newcomer;
        let is_other_process = |known: &MemberStatus| {
            known.address != seen.address
                || known.generation < seen.generation
                || self
                    .roster
                    .believed_facts(seen.id)
                    .is_some_and(|facts| facts.service != record.facts.service)
        };
        let same_id = self
            .roster
            .believed_status(seen.id)
            .filter(|known| known.state.is_live())
            .filter(is_other_process);
        let same_name =
            || self.roster.find_by_name(&record.facts.node, seen.id).filter(|(_, at)| *at == seen.address);
        same_id.map(|known| (seen.id, known.address)).or_else(same_name)
    }

    /// Takes this node's place back from a copy that members know in `generation`.
    pub fn supersede(&mut self, generation: u64, now: Mono) {
        self.hooks.now = now;
        if generation >= self.generation() {
            self.start_generation_after(generation);
        }
    }

    /// Returns another live member with this name, except for `except`.
    pub fn find_by_name(&self, node: &str, except: MemberId) -> Option<(MemberId, SocketAddr)> {
        if &*self.own_record.facts.node == node && self.own_record.id != except {
            return Some((self.own_record.id, self.swim.identity().address));
        }
        self.roster.find_by_name(node, except)
    }
}
