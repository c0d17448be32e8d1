//! State machine of one member: packets and time go in, packets and events come out. foca is the SWIM engine;
//! Lifeguard, updates and the state exchange over TCP are built around it. No other module uses foca.

mod admission;
mod apply;
mod calls;
mod checks;
mod event;
mod hearing;
mod hooks;
mod identity;
mod push_pull;
mod relay;
mod roll_call;
mod scan;
mod tcp_probe;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    num::NonZeroUsize,
    sync::Arc,
    time::Duration,
};

use foca::{Config, Foca, Header, Message, NoCustomBroadcast, PeriodicParams, PostcardCodec, Timer};

pub use self::{
    admission::Refusal,
    checks::Word,
    event::{Answer, Call, Event, Failure, Output, Purpose, Route, Setup},
};
use self::{
    calls::DetourBudget,
    checks::Checks,
    hooks::{Hooks, ScheduledAction},
    identity::{Identity, SwimRng},
};
use super::{
    addresses::Addresses,
    fact::Facts,
    packet::{self, FactRecord, Hop, Item, MAX_GENERATION, MalformedPacket},
    roster::Roster,
    tuning::{FORGET_AFTER, LARGE_MESH, MAX_SWIM, REAP_AFTER, Tuning},
    view::{Member, MemberId, MemberState},
};
use outrigger_types::Mono;

/// Death decisions older than this are final: a member that receives no packets is declared dead by all others much
/// sooner.
const RETRACTION_WINDOW: Duration = Duration::from_secs(300);

/// State machine of one member.
pub struct Machine {
    swim: Foca<Identity, PostcardCodec, SwimRng, NoCustomBroadcast>,
    hooks: Hooks,
    pub(crate) roster: Roster,
    own_record: FactRecord,
    /// Members whose facts came from a later generation than the known one, and that were not asked yet.
    outdated: BTreeSet<MemberId>,
    checks: Checks,
    detours: DetourBudget,
    /// Members as they were when they announced a restart, and when that process was last seen.
    restarting: BTreeMap<MemberId, (Arc<Member>, Mono)>,
    /// When the last packet has arrived, and whether several members were silent then.
    heard_at: Mono,
    heard_in_partition: bool,
    rng: fastrand::Rng,
    has_left: bool,
}

impl Machine {
    /// Starts without other members.
    pub fn new(setup: Setup, now: Mono) -> Self {
        let Setup { id, generation, address, tuning, facts, published_at, needs_proof, mut rng } = setup;
        let identity = Identity { id, generation, address };
        let swim_rng = SwimRng(rng.fork());
        let config = swim_config(&tuning, 1);
        let own = FactRecord { id, generation, sequence: 1, has_left: false, said_at: published_at, facts };
        Self {
            swim: Foca::new(identity, config, swim_rng, PostcardCodec),
            hooks: Hooks::new(id, tuning, now),
            roster: Roster::new(id, needs_proof),
            own_record: own,
            outdated: BTreeSet::new(),
            checks: Checks::default(),
            detours: DetourBudget::default(),
            restarting: BTreeMap::new(),
            heard_at: now,
            heard_in_partition: false,
            rng,
            has_left: false,
        }
    }

    /// Processes a packet from `sender`, whose key authenticated it.
    ///
    /// # Errors
    /// The packet is malformed, or claims another sender; it has no effect then.
    pub fn receive(&mut self, sender: MemberId, bytes: &[u8], now: Mono) -> Result<(), MalformedPacket> {
        self.hooks.now = now;
        if let Some((receiver, inner)) = packet::unwrap(Hop::ToServer, bytes) {
            self.forward(sender, receiver, inner);
            return Ok(());
        }
        let (sender, bytes) = packet::unwrap(Hop::FromServer, bytes).unwrap_or((sender, bytes));
        let (swim, items) = packet::decode_news(bytes, |id| self.roster.fingerprint(id))?;
        let identity = if swim.is_empty() { None } else { Some(self.validate_swim(sender, swim)?) };
        self.roster.record_packet(now);
        self.hooks.roll_call.record_packet(sender);
        if self.roster.is_isolated() {
            self.review_isolation();
        }
        if self.roster.status_of(sender).is_some_and(|status| status.state == MemberState::Dead) {
            self.reset_if_isolated();
        }
        for item in items {
            self.handle_item(sender, item);
        }
        if let Some(identity) = identity {
            self.adopt_generation(identity);
            // Other errors concern messages to another generation, or about this node itself, and need no action.
            if let Err(foca::Error::Decode(_) | foca::Error::MalformedPacket | foca::Error::DataTooBig) =
                self.swim.handle_data(swim, &mut self.hooks)
            {
                self.hooks.flush_refutations(None);
                return Err(MalformedPacket);
            }
            self.pass_on_answer();
        }
        self.sync_roster(sender);
        self.send_refutations(sender);
        Ok(())
    }

    /// Performs the actions that are due at `now`. Call it after all received packets were processed.
    pub fn advance(&mut self, now: Mono) {
        self.hooks.now = now;
        let lag = self.hooks.next_deadline().map_or(Duration::ZERO, |due| now.since(due));
        if self.hooks.tuning.lifeguard {
            self.hooks.strain.record(lag);
        }
        if self.hooks.tuning.lifeguard && lag > self.hooks.tuning.probe_timeout {
            self.hooks.postpone(lag);
            self.hooks.out.push(Output::Event(Event::Lagged(lag)));
        }
        while let Some(entry) = self.hooks.timers.first_entry() {
            if entry.key().0 > now {
                break;
            }
            match entry.remove() {
                ScheduledAction::Swim(timer) => self.handle_timer(timer),
                ScheduledAction::TcpProbe => self.probe_over_tcp(),
                ScheduledAction::Forget(gone) => self.forget(gone),
                ScheduledAction::Nack { to, probe, .. } => {
                    self.hooks.send(&to, &[], Some(&Item::Nack { probe }));
                }
            }
        }
        self.expire_suspicions();
        self.sync_roster(self.hooks.local_id);
    }

    /// The time at which [`Machine::advance`] has the next action.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.hooks.next_deadline()
    }

    /// The factor by which this node does its work less often, and waits longer, because it is short of CPU.
    pub fn slowdown(&self) -> u32 {
        self.hooks.slowdown()
    }

    /// Takes the outputs since the last call.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        self.gossip_through_servers();
        std::mem::take(&mut self.hooks.out)
    }

    /// Publishes new facts of this node; `published_at` is the time by its clock.
    pub fn set_facts(&mut self, facts: Facts, published_at: u64) {
        if self.own_record.facts != facts {
            self.own_record.facts = facts;
            self.announce_facts(published_at);
        }
    }

    /// Sends the facts of this node at once to all members of a small mesh, or to as many of a large one. One of them may be
    /// about to call it for the first time.
    pub fn introduce(&mut self) {
        let fact = Item::Fact(self.own_record.clone()).encode();
        for member in self.rng.choose_multiple(self.swim.iter_members().map(foca::Member::id), LARGE_MESH) {
            let header = Header {
                src: self.swim.identity().clone(),
                src_incarnation: self.hooks.own_incarnation,
                dst: member.clone(),
                message: Message::Gossip,
            };
            let mut packet = packet::with_swim(&postcard::to_vec(&header).unwrap_or_default());
            packet.extend(&fact);
            self.hooks.out.push(Output::Send { to: member.address, packet });
        }
    }

    /// The facts of this node.
    pub fn own_record(&self) -> &FactRecord {
        &self.own_record
    }

    /// The gossip address of this node.
    pub fn address(&self) -> SocketAddr {
        self.swim.identity().address
    }

    /// The timing of the protocol.
    pub fn tuning(&self) -> &Tuning {
        &self.hooks.tuning
    }

    /// The current generation of this node.
    pub fn generation(&self) -> u64 {
        self.swim.identity().generation
    }

    /// Whether this node can start another generation. If not, it is gone as soon as a member declares it dead, because
    /// the engine then stops participating (foca: defunct).
    pub fn has_next_generation(&self) -> bool {
        self.generation() < MAX_GENERATION
    }

    /// Continues at another gossip address, in a new generation.
    pub fn move_to(&mut self, address: SocketAddr, now: Mono) {
        self.hooks.now = now;
        self.change_identity(Identity { address, ..self.swim.identity().next_generation(0) });
        // Starts the timers of the engine again. It would wait for a packet, but nobody may know the address yet.
        let _ = self.swim.apply_many(std::iter::empty(), false, &mut self.hooks);
        self.sync_roster(self.hooks.local_id);
    }

    /// Leaves the mesh. All further packets announce it.
    pub fn leave(&mut self, now: Mono, published_at: u64) {
        self.hooks.now = now;
        self.own_record.has_left = true;
        self.own_record.facts.is_draining = true;
        self.announce_facts(published_at);
        self.has_left = true;
        // The engine notifies only some members and then stops; those members spread the message.
        let _ = self.swim.leave_cluster(&mut self.hooks);
        self.gossip_updates();
        self.sync_roster(self.hooks.local_id);
    }

    /// Announces the leave again, to other members, because packets may be lost.
    pub fn repeat_leave(&mut self, now: Mono) {
        self.hooks.now = now;
        // Queued again each time: a member that learns of the shutdown without the leave message would consider this
        // node dead.
        self.hooks.broadcasts.add(&Item::Fact(self.own_record.clone()));
        let _ = self.swim.gossip(&mut self.hooks);
        self.gossip_updates();
    }

    /// Who holds which address.
    pub fn addresses(&mut self) -> &mut Addresses {
        &mut self.roster.addresses
    }

    /// Opens the addresses whose time is over. Those of lasting members stay closed if the operator `can_remove` members, and otherwise as
    /// long as gossip remembers the dead.
    pub fn expire_addresses(&mut self, can_remove: bool, now: Mono) {
        self.roster.expire_addresses((!can_remove).then_some(REAP_AFTER), now);
    }

    /// The number of other live members.
    pub fn num_peers(&self) -> usize {
        self.swim.num_members()
    }

    fn handle_timer(&mut self, timer: Timer<Identity>) {
        if let Timer::RemoveDown(gone) = &timer {
            // A member that was considered dead may be alive: in the same generation, if the engine was recreated, or
            // in a later one that is not recorded yet.
            let is_alive = |member: &foca::Member<Identity>| {
                member.id().id == gone.id && member.id().generation >= gone.generation
            };
            if !self.swim.iter_members().any(is_alive) {
                self.roster.remove(gone.id, gone.generation);
                self.hooks.unanswered.remove(&gone.id);
            }
        }
        let is_gossip = matches!(timer, Timer::PeriodicGossip(_));
        let is_indirect_probe = matches!(timer, Timer::SendIndirectProbe { .. });
        self.hooks.sent_swim = false;
        // Notifications here concern this node itself: a probe that was interrupted by a new generation.
        let _ = self.swim.handle_timer(timer, &mut self.hooks);
        if is_indirect_probe && self.hooks.sent_swim {
            self.probe_through_servers();
        }
        if is_indirect_probe {
            self.schedule_tcp_probe();
            self.rescale();
            self.ask_outdated();
            self.call_roll();
        }
        if is_gossip && !self.hooks.sent_swim && self.hooks.broadcasts.has_pending(self.hooks.transmissions())
        {
            self.gossip_updates();
        }
    }

    /// If all other members were lost and one responds again, this node was probably cut off. It then discards its
    /// death decisions with a new engine; they are final for an engine, and all others would need new generations.
    pub(super) fn reset_if_isolated(&mut self) {
        if self.has_left || self.num_peers() > 0 || self.roster.dead_addresses().next().is_none() {
            return;
        }
        let own = self.swim.identity();
        let next = own.next_generation(own.generation);
        let config = swim_config(&self.hooks.tuning, 1);
        self.swim = Foca::new(next, config, SwimRng(self.rng.fork()), PostcardCodec);
        self.hooks.reset();
        self.hooks.rejoined = true;
        self.schedule_reaping();
    }

    /// Schedules the removal of dead members, which a new engine does not know about.
    fn schedule_reaping(&mut self) {
        for (id, status) in self.roster.gone() {
            let identity = Identity { id, generation: status.generation, address: status.address };
            let gone_for = self.hooks.now.since(status.since);
            self.hooks
                .schedule(ScheduledAction::Forget(identity.clone()), FORGET_AFTER.saturating_sub(gone_for));
            let removal = ScheduledAction::Swim(Timer::RemoveDown(identity));
            self.hooks.schedule(removal, REAP_AFTER.saturating_sub(gone_for));
        }
    }

    /// Removes a member before its day is over, if it is disposable or nothing is known about it. It stays while requests may still
    /// go to it: this node is cut off, or the member answers although gossip says that it is dead.
    fn forget(&mut self, gone: Identity) {
        let status = self.roster.status_of(gone.id).filter(|status| status.generation == gone.generation);
        let facts = self.roster.record(gone.id).map(|record| &record.facts);
        if status.is_none_or(|status| status.state.is_live())
            || facts.is_some_and(|facts| !facts.is_disposable())
        {
            return;
        }
        if self.roster.is_isolated()
            || self.roster.believed_status(gone.id).is_some_and(|one| one.state.is_live())
        {
            self.hooks.schedule(ScheduledAction::Forget(gone), FORGET_AFTER / 10);
            return;
        }
        let is_its_removal = |action: &ScheduledAction| matches!(action, ScheduledAction::Swim(Timer::RemoveDown(one)) if *one == gone);
        self.hooks.timers.retain(|_, action| !is_its_removal(action));
        self.handle_timer(Timer::RemoveDown(gone));
    }

    /// Withdraws recent death decisions after this node was declared dead and has rejoined, because it may have been
    /// cut off. The members concerned become suspected, to be probed again. A new engine is needed, because the old one
    /// would spread the decisions. Packets after the first `sent` outputs are discarded for the same reason: the engine
    /// announces its new generation, and the decisions with it, at once.
    pub(super) fn retract_deaths(&mut self, sent: usize) {
        let mut declared_dead = std::mem::take(&mut self.hooks.declared_dead);
        let now = self.hooks.now;
        declared_dead.retain(|id, (_, at)| {
            let has_left = self.roster.record(*id).is_some_and(|record| record.has_left);
            now.since(*at) <= RETRACTION_WINDOW && !has_left
        });
        if declared_dead.is_empty() {
            return;
        }
        let mut index = 0..;
        self.hooks.out.retain(|output| {
            index.next().is_some_and(|index| index < sent) || !matches!(output, Output::Send { .. })
        });
        self.roster.mark_retracted(declared_dead.keys().copied());
        let own = self.swim.identity().clone();
        let is_declared_dead = |member: &foca::Member<Identity>| {
            member.state() == foca::State::Down
                && declared_dead
                    .get(&member.id().id)
                    .is_some_and(|(generation, _)| *generation == member.id().generation)
        };
        let others = self.swim.iter_membership_state().filter(|member| member.id().id != own.id);
        let others: Vec<foca::Member<Identity>> = others
            .map(|member| {
                let state = if is_declared_dead(member) { foca::State::Suspect } else { member.state() };
                foca::Member::new(member.id().clone(), member.incarnation(), state)
            })
            .collect();
        let (members, suspected) = (self.hooks.members, std::mem::take(&mut self.hooks.suspected));
        let config = swim_config(&self.hooks.tuning, members);
        self.swim = Foca::new(own, config, SwimRng(self.rng.fork()), PostcardCodec);
        self.hooks.reset();
        (self.hooks.members, self.hooks.suspected) = (members, suspected);
        self.schedule_reaping();
        self.hooks.touched.extend(others.iter().map(|member| member.id().id));
        // Notifies no one: other members know this already, or know better.
        let _ = self.swim.apply_many(others.into_iter(), false, &mut self.hooks);
        let _ = self.swim.gossip(&mut self.hooks);
    }

    /// Removes dead members, the longest dead first, until there is room for `newcomers`. In a mesh with a high
    /// turnover, dead members must not keep live ones out.
    pub(super) fn evict_dead(&mut self, newcomers: usize) {
        while self.roster.free_slots() < newcomers {
            let is_reaping =
                |due: &ScheduledAction| matches!(due, ScheduledAction::Swim(Timer::RemoveDown(_)));
            let oldest = self.hooks.timers.iter().find(|(_, due)| is_reaping(due)).map(|(key, _)| *key);
            let Some(ScheduledAction::Swim(timer)) = oldest.and_then(|key| self.hooks.timers.remove(&key))
            else {
                return;
            };
            self.handle_timer(timer);
        }
    }

    /// Sends updates without a SWIM message to random members.
    fn gossip_updates(&mut self) {
        let mut all: Vec<&Identity> = self.swim.iter_members().map(foca::Member::id).collect();
        let fanout = usize::from(self.hooks.tuning.gossip_fanout).min(all.len());
        for at in 0..fanout {
            let other = self.rng.usize(at..all.len());
            all.swap(at, other);
            self.hooks.send(all[at], &[], None);
        }
    }

    /// Declares members dead whose time to refute a suspicion has expired.
    fn expire_suspicions(&mut self) {
        let now = self.hooks.now;
        let expired = self.hooks.suspicions.iter().filter(|(_, pending)| pending.suspicion.deadline <= now);
        let expired: Vec<MemberId> = expired.map(|(id, _)| *id).collect();
        for id in expired {
            let Some(pending) = self.hooks.suspicions.remove(&id) else { continue };
            self.hooks.touched.insert(id);
            self.hooks.declared_dead.retain(|_, (_, at)| now.since(*at) <= RETRACTION_WINDOW);
            self.hooks.declared_dead.insert(id, (pending.version.0, now));
            let _ = self.swim.handle_timer(pending.timer, &mut self.hooks);
        }
    }
}

pub(super) fn swim_config(tuning: &Tuning, members: usize) -> Config {
    let non_zero = |count: u8| NonZeroUsize::new(count.into()).unwrap_or(NonZeroUsize::MIN);
    Config {
        probe_period: tuning.probe_period,
        probe_rtt: tuning.probe_timeout,
        num_indirect_probes: non_zero(tuning.indirect_probes),
        max_transmissions: tuning.transmissions(members),
        suspect_to_down_after: tuning.min_suspicion(members),
        remove_down_after: Some(REAP_AFTER),
        max_packet_size: NonZeroUsize::new(MAX_SWIM).unwrap_or(NonZeroUsize::MIN),
        notify_down_members: true,
        periodic_announce: None,
        periodic_announce_to_down_members: Some(PeriodicParams {
            frequency: tuning.announce_down(members),
            num_members: non_zero(2),
        }),
        periodic_gossip: Some(PeriodicParams {
            frequency: tuning.gossip_interval,
            num_members: non_zero(tuning.gossip_fanout),
        }),
    }
}

#[cfg(test)]
mod tests;
