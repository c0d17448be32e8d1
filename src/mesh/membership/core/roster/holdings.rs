//! Keeps the addresses in step with what is believed about their members.

use std::{net::SocketAddr, time::Duration};

use super::Roster;
use crate::core::{
    addresses::Sighting,
    fact::Facts,
    packet::FactRecord,
    proof::Proof,
    view::{MemberId, MemberState},
};
use outrigger_types::Mono;

impl Roster {
    /// The address and the facts that a member has proved, if it was met there. Of a strict one also after a restart of this node.
    pub fn located_proof(&self, id: MemberId) -> Option<(SocketAddr, FactRecord)> {
        let record = |generation, facts| FactRecord {
            id,
            generation,
            sequence: 0,
            has_left: false,
            said_at: 0,
            facts,
        };
        let held = self.addresses.proved(id);
        let is_owner = |proof: &&Proof| held.is_none_or(|held| held.facts.service == proof.facts.service);
        if let Some(proof) = self.proofs.get(&id).filter(|proof| proof.is_located).filter(is_owner) {
            return Some((proof.address, record(proof.generation, Facts::clone(&proof.facts))));
        }
        let held = held?;
        Some((
            held.address,
            record(held.generation, Facts { endpoint: held.endpoint, ..Facts::clone(&held.facts) }),
        ))
    }

    /// Treats a member that a server has met at `address` as if this node had met it there before it fell silent.
    pub(in crate::core) fn take_vouched(&mut self, address: SocketAddr, record: &FactRecord, now: Mono) {
        let id = record.id;
        self.addresses.take_vouched(id, address, &record.facts);
        if self.statuses.contains_key(&id) && !self.standing_proof(id).is_some_and(|proof| proof.is_located) {
            self.mark_silent(id);
            self.confirm(address, &FactRecord { has_left: true, ..record.clone() }, now);
            self.locate(id, address.ip());
        }
    }

    pub(in crate::core) fn expire_addresses(&mut self, lasting_for: Option<Duration>, now: Mono) {
        self.addresses.expire(|id| self.statuses.contains_key(&id), lasting_for, now);
    }

    pub(super) fn review_addresses(&mut self, id: MemberId) {
        let known = self.believed_status(id).filter(|_| self.needs_proof);
        let Some((status, facts)) = known.zip(self.believed_facts(id)) else { return };
        let is_met = self.proofs.get(&id).is_some_and(|proof| {
            proof.is_located && proof.address == status.address && proof.facts.service == facts.service
        });
        let sighting = Sighting {
            generation: status.generation,
            address: status.address,
            facts,
            gone_since: (!status.state.is_live()).then_some(status.since),
            has_left: status.state == MemberState::Left,
            // Any member can say that it has the ID and the address of another.
            is_first_hand: is_met && self.standing_proof(id).is_some(),
            is_met,
        };
        if self.addresses.observe(id, &sighting, self.last_packet) {
            self.unheard.insert(id);
        }
    }
}
