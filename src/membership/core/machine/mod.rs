//! State machine of one member: packets and time go in, packets and events come out. foca is the SWIM engine;
//! Lifeguard, updates and the state exchange over TCP are built around it. No other module uses foca.

mod event;
mod hooks;
mod identity;
mod knowledge;
mod scan;
mod settle;

use std::{num::NonZeroUsize, time::Duration};

use foca::{Config, Foca, NoCustomBroadcast, PeriodicParams, PostcardCodec, Timer};

pub use self::event::{Event, Output, Setup};
use self::{
    hooks::{Due, Hooks},
    identity::{Identity, SwimRng},
};
use super::{
    fact::Facts,
    packet::{self, FactRecord, Item, MAX_LIFE, Unreadable},
    roster::Roster,
    tuning::{MAX_SWIM, REAP_AFTER, Tuning},
    view::{MemberId, MemberState},
};
use crate::types::Mono;

/// Death decisions older than this are final: a member that receives no packets is declared dead by all others much
/// sooner.
const LATELY: Duration = Duration::from_secs(300);

/// State machine of one member.
pub struct Machine {
    swim: Foca<Identity, PostcardCodec, SwimRng, NoCustomBroadcast>,
    hooks: Hooks,
    pub(in crate::membership) roster: Roster,
    own: FactRecord,
    rng: fastrand::Rng,
    has_left: bool,
}

impl Machine {
    /// Starts without other members.
    pub fn new(setup: Setup, now: Mono) -> Self {
        let Setup { id, generation, address, tuning, facts, said_at, needs_proof, mut rng } = setup;
        let identity = Identity { id, generation, address };
        let chance = SwimRng(rng.fork());
        let config = config(&tuning, 1);
        let own = FactRecord { id, generation, sequence: 1, has_left: false, said_at, facts };
        Self {
            swim: Foca::new(identity, config, chance, PostcardCodec),
            hooks: Hooks::new(id, tuning, now),
            roster: Roster::new(id, needs_proof),
            own,
            rng,
            has_left: false,
        }
    }

    /// Processes a packet from `sender`, whose key authenticated it.
    ///
    /// # Errors
    /// The packet is malformed, or claims another sender; it has no effect then.
    pub fn receive(&mut self, sender: MemberId, bytes: &[u8], now: Mono) -> Result<(), Unreadable> {
        self.hooks.now = now;
        let (swim, items) = packet::read(bytes)?;
        if !swim.is_empty() {
            self.expect(sender, swim)?;
        }
        self.roster.hear(now);
        if self.roster.status_of(sender).is_some_and(|sight| sight.state == MemberState::Dead) {
            self.begin_again();
        }
        for item in items {
            self.take(sender, item);
        }
        if !swim.is_empty() {
            // Other errors concern messages to another generation, or about this node itself, and need no action.
            if let Err(foca::Error::Decode(_) | foca::Error::MalformedPacket | foca::Error::DataTooBig) =
                self.swim.handle_data(swim, &mut self.hooks)
            {
                self.hooks.correct(None);
                return Err(Unreadable);
            }
        }
        self.settle(sender);
        self.correct(sender);
        Ok(())
    }

    /// Performs the actions that are due at `now`. Call it after all received packets were processed.
    pub fn advance(&mut self, now: Mono) {
        self.hooks.now = now;
        let lag = self.hooks.next().map_or(Duration::ZERO, |due| now.since(due));
        if self.hooks.tuning.lifeguard && lag > self.hooks.tuning.probe_timeout {
            self.hooks.postpone(lag);
            self.hooks.out.push(Output::Event(Event::Lagged(lag)));
        }
        while let Some(entry) = self.hooks.timers.first_entry() {
            if entry.key().0 > now {
                break;
            }
            match entry.remove() {
                Due::Swim(timer) => self.fire(timer),
                Due::Nack { to, probe, .. } => self.hooks.send(&to, &[], Some(&Item::Nack { probe })),
            }
        }
        self.expire_suspicions();
        self.settle(self.hooks.own);
    }

    /// The time at which [`Machine::advance`] has the next action.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.hooks.next()
    }

    /// Takes the outputs since the last call.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.hooks.out)
    }

    /// Publishes new facts of this node; `said_at` is the time by its clock.
    pub fn set_facts(&mut self, facts: Facts, said_at: u64) {
        if self.own.facts != facts {
            self.own.facts = facts;
            self.announce_facts(said_at);
        }
    }

    /// The facts of this node.
    pub fn own(&self) -> &FactRecord {
        &self.own
    }

    /// The current generation of this node.
    pub fn generation(&self) -> u64 {
        self.swim.identity().generation
    }

    /// Whether this node can start another generation. If not, it is gone as soon as a member declares it dead, because
    /// the engine then stops participating (foca: defunct).
    pub fn has_next_generation(&self) -> bool {
        self.generation() < MAX_LIFE
    }

    /// Leaves the mesh. All further packets announce it.
    pub fn leave(&mut self, now: Mono, said_at: u64) {
        self.hooks.now = now;
        self.own.has_left = true;
        self.own.facts.is_draining = true;
        self.announce_facts(said_at);
        self.has_left = true;
        // The engine notifies only some members and then stops; those members spread the message.
        let _ = self.swim.leave_cluster(&mut self.hooks);
        self.whisper();
        self.settle(self.hooks.own);
    }

    /// Announces the leave again, to other members, because packets may be lost.
    pub fn leave_again(&mut self, now: Mono) {
        self.hooks.now = now;
        // Queued again each time: a member that learns of the shutdown without the leave message would consider this
        // node dead.
        self.hooks.broadcasts.add(&Item::Fact(self.own.clone()));
        let _ = self.swim.gossip(&mut self.hooks);
        self.whisper();
    }

    /// The number of other live members.
    pub fn others(&self) -> usize {
        self.swim.num_members()
    }

    fn fire(&mut self, timer: Timer<Identity>) {
        if let Timer::RemoveDown(gone) = &timer {
            // A member that was considered dead may be alive: in the same generation, if the engine was recreated, or
            // in a later one that is not recorded yet.
            let lives = |member: &foca::Member<Identity>| {
                member.id().id == gone.id && member.id().generation >= gone.generation
            };
            if !self.swim.iter_members().any(lives) {
                self.roster.forget(gone.id, gone.generation);
            }
        }
        let is_gossip = matches!(timer, Timer::PeriodicGossip(_));
        self.hooks.sent_swim = false;
        // Notifications here concern this node itself: a probe that was interrupted by a new generation.
        let _ = self.swim.handle_timer(timer, &mut self.hooks);
        if is_gossip && !self.hooks.sent_swim && self.hooks.broadcasts.has_pending(self.hooks.transmissions())
        {
            self.whisper();
        }
    }

    /// If all other members were lost and one responds again, this node was probably cut off. It then discards its
    /// death decisions with a new engine; they are final for an engine, and all others would need new generations.
    pub(super) fn begin_again(&mut self) {
        if self.has_left || self.others() > 0 || self.roster.lost().next().is_none() {
            return;
        }
        let own = self.swim.identity();
        let next = own.after(own.generation);
        let config = config(&self.hooks.tuning, 1);
        self.swim = Foca::new(next, config, SwimRng(self.rng.fork()), PostcardCodec);
        self.hooks.begin_again();
        self.hooks.rejoined = true;
        self.remind();
    }

    /// Schedules the removal of dead members, which a new engine does not know about.
    fn remind(&mut self) {
        for (id, sight) in self.roster.gone() {
            let identity = Identity { id, generation: sight.generation, address: sight.address };
            let left = REAP_AFTER.saturating_sub(self.hooks.now.since(sight.since));
            self.hooks.schedule(Due::Swim(Timer::RemoveDown(identity)), left);
        }
    }

    /// Withdraws recent death decisions after this node was declared dead and has rejoined, because it may have been
    /// cut off. The members concerned become suspected, to be probed again. A new engine is needed, because the old one
    /// would spread the decisions. Packets after the first `sent` outputs are discarded for the same reason: the engine
    /// announces its new generation, and the decisions with it, at once.
    pub(super) fn take_back(&mut self, sent: usize) {
        let mut judged = std::mem::take(&mut self.hooks.judged);
        let now = self.hooks.now;
        judged.retain(|id, (_, at)| {
            let has_left = self.roster.record(*id).is_some_and(|record| record.has_left);
            now.since(*at) <= LATELY && !has_left
        });
        if judged.is_empty() {
            return;
        }
        let mut place = 0..;
        self.hooks.out.retain(|output| {
            place.next().is_some_and(|place| place < sent) || !matches!(output, Output::Send { .. })
        });
        self.roster.doubt(judged.keys().copied());
        let own = self.swim.identity().clone();
        let is_judged = |member: &foca::Member<Identity>| {
            member.state() == foca::State::Down
                && judged.get(&member.id().id).is_some_and(|(life, _)| *life == member.id().generation)
        };
        let others = self.swim.iter_membership_state().filter(|member| member.id().id != own.id);
        let others: Vec<foca::Member<Identity>> = others
            .map(|member| {
                let state = if is_judged(member) { foca::State::Suspect } else { member.state() };
                foca::Member::new(member.id().clone(), member.incarnation(), state)
            })
            .collect();
        let (members, suspected) = (self.hooks.members, std::mem::take(&mut self.hooks.suspected));
        let config = config(&self.hooks.tuning, members);
        self.swim = Foca::new(own, config, SwimRng(self.rng.fork()), PostcardCodec);
        self.hooks.begin_again();
        (self.hooks.members, self.hooks.suspected) = (members, suspected);
        self.remind();
        self.hooks.touched.extend(others.iter().map(|member| member.id().id));
        // Notifies no one: other members know this already, or know better.
        let _ = self.swim.apply_many(others.into_iter(), false, &mut self.hooks);
        let _ = self.swim.gossip(&mut self.hooks);
    }

    /// Removes dead members, the longest dead first, until there is room for `newcomers`. In a mesh with a high
    /// turnover, dead members must not keep live ones out.
    pub(super) fn make_room(&mut self, newcomers: usize) {
        while self.roster.room() < newcomers {
            let is_reaping = |due: &Due| matches!(due, Due::Swim(Timer::RemoveDown(_)));
            let oldest = self.hooks.timers.iter().find(|(_, due)| is_reaping(due)).map(|(key, _)| *key);
            let Some(Due::Swim(timer)) = oldest.and_then(|key| self.hooks.timers.remove(&key)) else {
                return;
            };
            self.fire(timer);
        }
    }

    /// Sends updates without a SWIM message to random members.
    fn whisper(&mut self) {
        let mut all: Vec<&Identity> = self.swim.iter_members().map(foca::Member::id).collect();
        let wanted = usize::from(self.hooks.tuning.gossip_fanout).min(all.len());
        for at in 0..wanted {
            let other = self.rng.usize(at..all.len());
            all.swap(at, other);
            self.hooks.send(all[at], &[], None);
        }
    }

    /// Declares members dead whose time to refute a suspicion has expired.
    fn expire_suspicions(&mut self) {
        let now = self.hooks.now;
        let over = self.hooks.pending.iter().filter(|(_, pending)| pending.suspicion.deadline <= now);
        let over: Vec<MemberId> = over.map(|(id, _)| *id).collect();
        for id in over {
            let Some(pending) = self.hooks.pending.remove(&id) else { continue };
            self.hooks.touched.insert(id);
            self.hooks.judged.retain(|_, (_, at)| now.since(*at) <= LATELY);
            self.hooks.judged.insert(id, (pending.life.0, now));
            let _ = self.swim.handle_timer(pending.timer, &mut self.hooks);
        }
    }
}

pub(super) fn config(tuning: &Tuning, members: usize) -> Config {
    let some = |count: u8| NonZeroUsize::new(count.into()).unwrap_or(NonZeroUsize::MIN);
    Config {
        probe_period: tuning.probe_period,
        probe_rtt: tuning.probe_timeout,
        num_indirect_probes: some(tuning.indirect_probes),
        max_transmissions: tuning.transmissions(members),
        suspect_to_down_after: tuning.min_suspicion(members),
        remove_down_after: Some(REAP_AFTER),
        max_packet_size: NonZeroUsize::new(MAX_SWIM).unwrap_or(NonZeroUsize::MIN),
        notify_down_members: true,
        periodic_announce: None,
        periodic_announce_to_down_members: Some(PeriodicParams {
            frequency: tuning.announce_down(members),
            num_members: some(2),
        }),
        periodic_gossip: Some(PeriodicParams {
            frequency: tuning.gossip_interval,
            num_members: some(tuning.gossip_fanout),
        }),
    }
}

#[cfg(test)]
mod tests;
