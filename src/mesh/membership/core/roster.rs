//! What this node knows about the members: their states, their facts, and who has proved its identity. Creates the view
//! of the mesh and decides which members can get requests.

mod holdings;
mod isolation;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::BuildHasher as _,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use rustc_hash::{FxBuildHasher, FxHashMap};

use super::{
    addresses::Addresses,
    calls_tag::{may_call, without_calls},
    fact::Facts,
    names::{self, Certified, Title},
    needs::Needs,
    packet::{FactRecord, Fingerprint, MAX_MEMBERS},
    proof::{Proof, Standing},
    view::{MASS_LOSS_WINDOW, Member, MemberId, MemberState, MembershipView, Routable},
};
use outrigger_types::Mono;

/// Penalty for each return from the dead. A member with more than [`DAMPING_THRESHOLD`] gets fewer requests, like the damping of
/// flapping routes (RFC 2439).
const FLAP_PENALTY: f64 = 1000.0;
/// Three returns within a minute.
const DAMPING_THRESHOLD: f64 = 2500.0;
/// Half-life of a penalty.
const PENALTY_HALF_LIFE: Duration = Duration::from_secs(60);

/// State of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its generation.
    pub generation: u64,
    /// Its incarnation.
    pub incarnation: u16,
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its state.
    pub state: MemberState,
    /// Time of the last state change.
    pub since: Mono,
}

#[derive(Clone, Copy, Debug)]
struct Penalty {
    cost: f64,
    at: Mono,
}

impl Penalty {
    fn now(self, now: Mono) -> f64 {
        self.cost * 0.5_f64.powf(now.since(self.at).as_secs_f64() / PENALTY_HALF_LIFE.as_secs_f64())
    }
}

/// What this node knows about other members.
#[derive(Debug, Default)]
pub struct Roster {
    own: MemberId,
    pub(super) needs_proof: bool,
    /// Whom this node follows; `None` for all members.
    needs: Option<Arc<Needs>>,
    statuses: FxHashMap<MemberId, MemberStatus>,
    records: FxHashMap<MemberId, FactRecord>,
    /// The facts in `records`, shared with each view, and how they look in a packet.
    shared_facts: FxHashMap<MemberId, (Arc<Facts>, Fingerprint)>,
    /// Since when the facts of each member have had their node name, and its hash. Each new name is searched among all others.
    named_at: FxHashMap<MemberId, (Mono, u64)>,
    proofs: FxHashMap<MemberId, Proof>,
    /// The names in the certificates that members have presented, and in that of this node.
    certified: FxHashMap<MemberId, Certified>,
    pub(crate) addresses: Addresses,
    /// Members about which gossip says something that would open an address. They should be asked once.
    pub(super) unheard: BTreeSet<MemberId>,
    /// An index of the members that are suspected, doubted or unconfirmed, so that looking for those costs nothing in a quiet mesh.
    unsettled: BTreeSet<MemberId>,
    penalties: BTreeMap<MemberId, Penalty>,
    /// Members that died recently, or since this node last received a packet.
    recent_deaths: Vec<(MemberId, Mono)>,
    /// Time of the last received packet.
    last_packet: Mono,
    /// Members whose death decision was withdrawn.
    retracted: BTreeSet<MemberId>,
    /// Members that were lost when most members were lost at once.
    lost: Option<BTreeSet<MemberId>>,
    /// Whether the servers were out of reach, too.
    is_isolated: bool,
}

impl Roster {
    /// Creates an empty roster.
    pub fn new(own: MemberId, needs_proof: bool) -> Self {
        Self { own, needs_proof, ..Self::default() }
    }

    /// Follows the members of `needs`, or all.
    pub fn follow(&mut self, needs: Option<Arc<Needs>>) {
        self.needs = needs;
        for id in self.statuses.keys().copied().collect::<Vec<_>>() {
            self.review(id);
        }
    }

    /// Whether this node follows a member. Gossip cannot end that by giving it another service.
    pub fn follows(&self, id: MemberId) -> bool {
        self.needs.as_ref().is_none_or(|needs| {
            self.records.get(&id).is_some_and(|record| needs.includes(id, &record.facts))
                || self.proofs.get(&id).is_some_and(|proof| needs.includes(id, &proof.facts))
        })
    }

    /// Believes gossip about the members that this node has met, but does not follow. Returns whether that changes anything.
    pub fn trust_gossip_about_others(&mut self) -> bool {
        let is_outdated = |id: &MemberId| self.contradicted_proof(*id).is_some() && !self.follows(*id);
        let outdated: Vec<MemberId> = self.unsettled.iter().copied().filter(is_outdated).collect();
        outdated.iter().for_each(|id| self.mark_silent(*id));
        !outdated.is_empty()
    }

    /// The state of a member.
    pub fn status_of(&self, id: MemberId) -> Option<&MemberStatus> {
        self.statuses.get(&id)
    }

    /// The facts of a member.
    pub fn record(&self, id: MemberId) -> Option<&FactRecord> {
        self.records.get(&id)
    }

    pub(super) fn fingerprint(&self, id: MemberId) -> Option<Fingerprint> {
        self.shared_facts.get(&id).map(|(_, fingerprint)| *fingerprint)
    }

    /// The facts of all members.
    pub fn records(&self) -> impl Iterator<Item = &FactRecord> {
        self.records.values()
    }

    /// Stores the facts of a member; returns whether they are new.
    pub fn merge_facts(&mut self, record: &FactRecord) -> bool {
        let is_new = match self.records.get(&record.id) {
            Some(known) => record.is_newer_than(known),
            None => self.records.len() < MAX_MEMBERS,
        };
        if is_new {
            let before = self.records.insert(record.id, record.clone());
            if before.is_none_or(|before| before.facts.node != record.facts.node) {
                self.named_at
                    .insert(record.id, (self.last_packet, FxBuildHasher.hash_one(&*record.facts.node)));
            }
            self.shared_facts
                .insert(record.id, (Arc::new(without_calls(&record.facts)), Fingerprint::of(record)));
            self.review(record.id);
        }
        is_new
    }

    /// Counts the end of a member as a departure instead of a failure.
    pub fn mark_left(&mut self, id: MemberId) {
        if let Some(record) = self.records.get_mut(&id) {
            record.has_left = true;
        }
        self.review(id);
    }

    /// Must be called after each change of the state, the facts or the proof of a member.
    fn review(&mut self, id: MemberId) {
        if let Some(proof) = self.proofs.get_mut(&id).filter(|proof| proof.standing != Standing::Silent) {
            let is_agreed = self.statuses.get(&id).is_none_or(|status| {
                let has_same_facts = self.records.get(&id).is_some_and(|record| proof.agrees_with(record));
                has_same_facts && status.state.is_live() && status.address == proof.address
            });
            proof.standing = if is_agreed { Standing::Agreed } else { Standing::Disputed };
        }
        self.review_addresses(id);
        let is_suspect = self.statuses.get(&id).is_some_and(|status| status.state == MemberState::Suspect);
        if is_suspect
            || self.contradicted_proof(id).is_some()
            || self.doubt(id, Mono::ZERO, Duration::MAX).is_some()
            || self.lack_of_proof(id).is_some()
        {
            self.unsettled.insert(id);
        } else {
            self.unsettled.remove(&id);
        }
    }

    /// Removes the facts of members without a state.
    pub fn drop_orphans(&mut self) {
        let statuses = &self.statuses;
        self.records.retain(|id, _| statuses.contains_key(id));
        self.shared_facts.retain(|id, _| statuses.contains_key(id));
        self.named_at.retain(|id, _| statuses.contains_key(id));
    }

    /// Marks members whose death decision was withdrawn. If they are declared dead again, this does not count as a new
    /// loss.
    pub fn mark_retracted(&mut self, ids: impl Iterator<Item = MemberId>) {
        self.retracted.extend(ids);
    }

    /// Records the state of a member at the time `now`.
    pub fn set_status(&mut self, id: MemberId, status: MemberStatus, now: Mono) {
        let before = self.statuses.get(&id).copied();
        let since = before.filter(|before| before.state == status.state).map_or(now, |before| before.since);
        if self.free_slots() > 0 || before.is_some() {
            self.statuses.insert(id, MemberStatus { since, ..status });
        }
        self.review(id);
        let old_state = before.map(|before| before.state);
        let is_loss = status.state == MemberState::Dead && old_state.is_some_and(MemberState::is_live);
        let was_retracted = status.state != MemberState::Suspect && self.retracted.remove(&id);
        if is_loss && !was_retracted {
            self.recent_deaths.push((id, now));
        }
        let has_answered =
            |dead: MemberStatus| self.standing_proof(id).is_some_and(|proof| proof.since < dead.since);
        let was_dead =
            before.is_some_and(|before| before.state == MemberState::Dead && !has_answered(before));
        if was_dead && status.state == MemberState::Alive {
            let cost = self.penalties.get(&id).map_or(0.0, |penalty| penalty.now(now)) + FLAP_PENALTY;
            self.penalties.insert(id, Penalty { cost, at: now });
        }
        // A node that is cut off has a poor health score and declares members dead one by one, more slowly the more
        // there are.
        let last_packet = self.last_packet;
        self.recent_deaths.retain(|(_, at)| *at >= last_packet || now.since(*at) <= MASS_LOSS_WINDOW);
    }

    /// Records that a packet was received.
    pub fn record_packet(&mut self, now: Mono) {
        self.last_packet = now;
    }

    /// Members that are dead or have left, but are not removed yet.
    pub fn gone(&self) -> impl Iterator<Item = (MemberId, &MemberStatus)> {
        self.statuses.iter().filter(|(_, status)| !status.state.is_live()).map(|(id, status)| (*id, status))
    }

    /// Number of further members that can be stored. Together with this node, all fit into one state exchange.
    pub fn free_slots(&self) -> usize {
        (MAX_MEMBERS - 1).saturating_sub(self.statuses.len())
    }

    /// Removes a member, unless it has started another generation.
    pub fn remove(&mut self, id: MemberId, generation: u64) {
        if self.statuses.get(&id).is_some_and(|status| status.generation == generation) {
            self.statuses.remove(&id);
            self.records.remove(&id);
            self.shared_facts.remove(&id);
            self.named_at.remove(&id);
            self.proofs.remove(&id);
            self.certified.remove(&id);
            self.penalties.remove(&id);
            self.retracted.remove(&id);
            self.unsettled.remove(&id);
        }
    }

    /// Records that a member at `address` has proved the identity in `record`. Only these facts are proved: newer ones
    /// received by gossip may be forged.
    pub fn confirm(&mut self, address: SocketAddr, record: &FactRecord, now: Mono) {
        let next = Proof::new(address, record, now);
        if let Some(proof) = self.proofs.get_mut(&record.id) {
            proof.renew(next);
        } else if self.proofs.len() < MAX_MEMBERS {
            self.proofs.insert(record.id, next);
        }
        self.review(record.id);
        self.penalties.retain(|_, penalty| penalty.now(now) > 1.0);
    }

    /// Records that the connection on which a member has just proved its identity had `peer` at its end.
    pub fn locate(&mut self, id: MemberId, peer: IpAddr) {
        if let Some(proof) = self.proofs.get_mut(&id) {
            let announced = proof.address.ip().to_canonical();
            // Connections to any loopback address come from the same one.
            proof.is_located |=
                announced == peer.to_canonical() || (announced.is_loopback() && peer.is_loopback());
        }
        self.review(id);
    }

    /// Whether a member that has answered has never been met at the gossip address that it announces.
    pub fn is_unlocated(&self, id: MemberId) -> bool {
        let known = self.proofs.get(&id).filter(|_| self.needs_proof).zip(self.statuses.get(&id));
        known.is_some_and(|(proof, status)| !proof.is_located && proof.address == status.address)
    }

    /// Records that a member does not answer at the address that it has proved.
    pub fn mark_silent(&mut self, id: MemberId) {
        if let Some(proof) = self.proofs.get_mut(&id) {
            proof.standing = Standing::Silent;
        }
        self.review(id);
    }

    /// The proof of a member that answered when it was last asked.
    fn standing_proof(&self, id: MemberId) -> Option<&Proof> {
        self.proofs.get(&id).filter(|proof| self.needs_proof && proof.standing != Standing::Silent)
    }

    /// The same, if gossip says something else about the member.
    fn contradicted_proof(&self, id: MemberId) -> Option<&Proof> {
        self.standing_proof(id).filter(|proof| proof.standing == Standing::Disputed)
    }

    /// Members that must be asked for their description, with the addresses that they have proved. That includes
    /// those that have been suspected for `ask_after`.
    pub fn doubted(&self, now: Mono, ask_after: Duration) -> impl Iterator<Item = (MemberId, SocketAddr)> {
        self.unsettled.iter().filter_map(move |id| Some((*id, self.doubt(*id, now, ask_after)?)))
    }

    fn doubt(&self, id: MemberId, now: Mono, ask_after: Duration) -> Option<SocketAddr> {
        let (proof, status) = (self.proofs.get(&id).filter(|_| self.needs_proof)?, self.statuses.get(&id)?);
        let is_doubted = if proof.standing == Standing::Silent {
            status.state == MemberState::Alive && status.address == proof.address
        } else {
            let is_suspect = status.state == MemberState::Suspect
                && proof.at < status.since
                && now.since(status.since) >= ask_after;
            is_suspect || self.contradicted_proof(id).is_some()
        };
        (is_doubted && self.follows(id)).then_some(proof.address)
    }

    /// The state of a member, unless only gossip says that it has ended or moved.
    pub fn believed_status(&self, id: MemberId) -> Option<MemberStatus> {
        let status = *self.statuses.get(&id)?;
        let Some(proof) = self.contradicted_proof(id) else { return Some(status) };
        let is_unanswered =
            matches!(status.state, MemberState::Suspect | MemberState::Dead) && proof.at < status.since;
        let state = if is_unanswered { MemberState::Suspect } else { MemberState::Alive };
        Some(MemberStatus { generation: proof.generation, address: proof.address, state, ..status })
    }

    /// The proof and the facts of a member, if the proof is for its current address and service.
    fn proof(&self, id: MemberId) -> Option<(&Proof, &Facts)> {
        let (proof, facts) = (self.proofs.get(&id)?, &self.records.get(&id)?.facts);
        (proof.address == self.statuses.get(&id)?.address && proof.facts.service == facts.service)
            .then_some((proof, facts))
    }

    /// A new endpoint does not change who a member is, so it keeps its part in the store and in votes.
    fn is_identified(&self, id: MemberId) -> bool {
        !self.needs_proof || self.standing_proof(id).is_some() || self.proof(id).is_some()
    }

    /// Whether a member has proved its identity and its current endpoint.
    pub fn is_confirmed(&self, id: MemberId) -> bool {
        !self.needs_proof
            || self.standing_proof(id).is_some()
            || self.proof(id).is_some_and(|(proof, facts)| proof.facts.endpoint == facts.endpoint)
    }

    /// The proof of a silent member, if gossip says something else about its role as a server. The proved role counts until
    /// the member presents another.
    fn outdated_server_proof(&self, id: MemberId) -> Option<&Proof> {
        self.proofs.get(&id).filter(|proof| self.needs_proof && proof.standing == Standing::Silent)?;
        let (proof, facts) = self.proof(id)?;
        let is_server = proof.facts.store.iter().chain(&facts.store).any(|role| role.is_server);
        (is_server && proof.facts.store != facts.store).then_some(proof)
    }

    /// The facts of a member: its own description while it answers, and otherwise what gossip says.
    pub fn believed_facts(&self, id: MemberId) -> Option<Arc<Facts>> {
        if let Some(proof) = self.contradicted_proof(id) {
            return Some(Arc::clone(&proof.facts));
        }
        let (facts, _) = self.shared_facts.get(&id)?;
        Some(match self.outdated_server_proof(id) {
            Some(proof) => Arc::new(Facts { store: proof.facts.store, ..Facts::clone(facts) }),
            None => Arc::clone(facts),
        })
    }

    /// Followed live members that accept requests or store RPCs, but have not proved their identity or their role as a server; and
    /// those that have not proved their address.
    pub fn unconfirmed(&self) -> impl Iterator<Item = (MemberId, SocketAddr)> {
        self.unsettled.iter().filter_map(|id| Some((*id, self.lack_of_proof(*id)?)))
    }

    fn lack_of_proof(&self, id: MemberId) -> Option<SocketAddr> {
        let (status, facts) = (self.statuses.get(&id)?, &self.records.get(&id)?.facts);
        let has_ports = facts.endpoint.is_some()
            || facts.store.is_some()
            || self.addresses.of(id).any(|holding| holding.is_strict());
        let needs_check = status.state.is_live()
            && ((has_ports && !self.is_confirmed(id))
                || self.outdated_server_proof(id).is_some()
                || self.is_unlocated(id));
        (needs_check && self.follows(id)).then_some(status.address)
    }

    /// The servers that have proved their identity and are not suspected, sorted.
    pub fn live_servers(&self) -> Vec<(MemberId, MemberStatus)> {
        let servers = self.records.values().filter(|record| record.facts.is_server());
        let mut found: Vec<_> =
            servers.filter_map(|record| Some((record.id, *self.statuses.get(&record.id)?))).collect();
        found.retain(|(id, status)| status.state == MemberState::Alive && self.is_identified(*id));
        found.sort_unstable_by_key(|(id, _)| *id);
        found
    }

    /// Gossip addresses of dead members.
    pub fn dead_addresses(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.statuses.values().filter(|status| status.state == MemberState::Dead).map(|status| status.address)
    }

    /// Records the name in the certificate for `service` that `id` has just presented.
    pub fn certify(&mut self, id: MemberId, service: Option<&str>, certified: Option<Certified>) {
        // Another service can copy the ID.
        if id == self.own || self.proofs.get(&id).is_some_and(|proof| service == Some(&*proof.facts.service))
        {
            self.certified.remove(&id);
            self.certified.extend(certified.map(|certified| (id, certified)));
        }
    }

    /// The live members that announce another name than their certificates had.
    pub fn misnamed(&self) -> impl Iterator<Item = MemberId> {
        let differs = |(id, given): &(&MemberId, &Certified)| {
            self.records.get(*id).is_some_and(|record| record.facts.node != given.node)
                && self.statuses.get(*id).is_some_and(|status| status.state.is_live())
        };
        self.certified.iter().filter(differs).map(|(id, _)| *id)
    }

    /// The live members that announce this name with at least this `title`, except for `except`.
    pub fn namesakes(
        &self,
        node: &str,
        title: Title,
        except: MemberId,
    ) -> impl Iterator<Item = (MemberId, SocketAddr)> {
        let wanted = FxBuildHasher.hash_one(node);
        self.named_at
            .iter()
            .filter(move |(_, (_, hash))| *hash == wanted)
            .filter_map(|(id, _)| self.records.get_key_value(id))
            .filter(move |(id, record)| **id != except && &*record.facts.node == node)
            .filter(move |(id, record)| Title::of(&record.facts, self.certified.get(id)) >= title)
            .filter_map(|(id, _)| Some((*id, self.statuses.get(id)?)))
            .filter(|(_, status)| status.state == MemberState::Alive)
            .map(|(id, status)| (id, status.address))
    }

    /// Returns another live member with this name, except for `except`.
    pub fn find_by_name(&self, node: &str, except: MemberId) -> Option<(MemberId, SocketAddr)> {
        self.namesakes(node, Title::Lapsed, except).next()
    }

    /// Whether the member `id` has had the name `node` for at least as long as `rival` has had its name.
    pub fn had_name_first(&self, id: MemberId, node: &str, rival: MemberId) -> bool {
        let since = self.named_at.get(&id).zip(self.named_at.get(&rival));
        self.records.get(&id).is_some_and(|record| &*record.facts.node == node)
            && since.is_some_and(|(own, other)| own.0 <= other.0)
    }

    fn routable(&self, id: MemberId, status: &MemberStatus, now: Mono) -> Routable {
        let (facts, has_left) = match (self.contradicted_proof(id), self.records.get(&id)) {
            (Some(proof), _) => (&*proof.facts, false),
            (None, Some(record)) => (&record.facts, record.has_left),
            (None, None) => return Routable::No,
        };
        if facts.endpoint.is_none() || has_left || !self.is_confirmed(id) {
            return Routable::No;
        }
        if facts.is_draining {
            return if status.state.is_live() { Routable::LastResort } else { Routable::No };
        }
        match status.state {
            MemberState::Alive => {
                let is_damped =
                    self.penalties.get(&id).is_some_and(|penalty| penalty.now(now) > DAMPING_THRESHOLD);
                if is_damped { Routable::Reduced } else { Routable::Yes }
            }
            MemberState::Suspect => Routable::Reduced,
            MemberState::Dead if self.cut_off_from().is_some_and(|lost| lost.contains(&id)) => {
                Routable::LastResort
            }
            MemberState::Dead | MemberState::Left => Routable::No,
        }
    }

    /// Creates the view of the mesh. `own` and `record` have the state and the facts of this node.
    pub fn view(
        &self,
        own: &MemberStatus,
        record: &FactRecord,
        accusers: &dyn Fn(MemberId) -> Option<BTreeSet<MemberId>>,
        round_trips: &BTreeMap<MemberId, Duration>,
        now: Mono,
    ) -> MembershipView {
        let own_routable = match record.facts.endpoint.filter(|_| !record.has_left) {
            None => Routable::No,
            Some(_) if record.facts.is_draining => Routable::LastResort,
            Some(_) => Routable::Yes,
        };
        let member = |id: MemberId, status: &MemberStatus, facts: Option<Arc<Facts>>, routable| {
            let accusers = accusers(id).into_iter().flatten().collect();
            Arc::new(Member {
                id,
                generation: status.generation,
                incarnation: status.incarnation.into(),
                address: status.address,
                state: status.state,
                since: status.since,
                is_identified: id == self.own || self.is_identified(id),
                is_confirmed: id == self.own || self.is_confirmed(id),
                routable,
                facts,
                accusers,
                round_trip: round_trips.get(&id).copied(),
            })
        };
        let others = self.statuses.keys().filter_map(|id| Some((*id, self.believed_status(*id)?)));
        let mut members = Vec::with_capacity(self.statuses.len() + 1);
        members.extend(others.map(|(id, status)| {
            member(id, &status, self.believed_facts(id), self.routable(id, &status, now))
        }));
        let is_mostly_silent = |lost: &BTreeSet<MemberId>| {
            let asked = || lost.iter().filter(|id| self.follows(**id));
            let answering = asked().filter(|id| self.standing_proof(**id).is_some()).count();
            answering == 0 || 2 * answering < asked().count()
        };
        members.push(member(self.own, own, Some(Arc::new(without_calls(&record.facts))), own_routable));
        members.sort_unstable_by_key(|member| member.id);
        names::correct(&mut members, self.own, |id| self.certified.get(&id));
        let unlocated = self.proofs.iter().filter(|(_, proof)| self.needs_proof && !proof.is_located);
        let mut unlocated: Vec<MemberId> = unlocated.map(|(id, _)| *id).collect();
        unlocated.sort_unstable();
        let is_caller = |member: &&Arc<Member>| {
            let said = self.records.get(&member.id);
            member.state.is_live()
                && said.is_none_or(|said| may_call(&said.facts.tags, &record.facts.service))
        };
        MembershipView {
            own: Some(self.own),
            needs: self.needs.clone(),
            callers: members.iter().filter(is_caller).map(|member| member.id).collect(),
            members,
            unlocated,
            is_isolated: self.cut_off_from().is_some_and(is_mostly_silent),
            ..MembershipView::default()
        }
    }
}

#[cfg(test)]
mod tests;
