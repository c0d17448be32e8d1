//! Callbacks of the SWIM engine: timers, which are scaled by the health score; packets, with piggybacked updates; and
//! Lifeguard's suspicions, which replace the engine's decision when a member is dead.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use foca::{Header, Message, Notification, Runtime, Timer};

use super::{Event, Output, identity::Identity, roll_call::RollCall};
use crate::core::{
    broadcast::Broadcasts,
    lifeguard::{LocalHealth, Suspicion},
    packet::{self, Item, SuspicionReport},
    strain::Strain,
    tuning::{MAX_PACKET, Tuning},
    view::MemberId,
};
use outrigger_types::{CollectMap as _, Mono};

/// Maximum number of suspected members with a list of suspecting members. Above it, an arbitrary one is removed.
const MAX_SUSPECTS: usize = 1024;
/// A member that probes on behalf of another reports a missing response after this share of the probe timeout, in
/// percent (Lifeguard §IV-A).
const NACK_PERCENT: u32 = 80;

/// Maximum number of refutations in one packet, to leave room beside SWIM's message: a quarter of the remaining space.
const MAX_REFUTATIONS: usize = 4;

/// A scheduled action.
#[derive(Debug)]
pub(super) enum ScheduledAction {
    /// A timer of the engine.
    Swim(Timer<Identity>),
    /// Report that the target of an indirect probe does not respond.
    Nack { to: Identity, target: MemberId, probe: u8 },
    /// Repeat the current probe over TCP, unless it is answered.
    TcpProbe,
    /// Remove this member, if it is disposable and still gone.
    Forget(Identity),
}

/// The current probe.
#[derive(Debug)]
struct Probe {
    target: MemberId,
    number: u8,
    sent_at: Mono,
    acked: bool,
    relays: u8,
    nacks: u8,
}

/// A suspicion that started with a probe of this node.
#[derive(Debug)]
pub(super) struct LocalSuspicion {
    pub(super) suspicion: Suspicion,
    /// Generation and incarnation of the suspected member.
    pub(super) version: (u64, u16),
    pub(super) timer: Timer<Identity>,
}

/// A suspected member with its generation and incarnation.
pub(super) type SuspectKey = (MemberId, u64, u16);

#[derive(Debug, Default)]
pub(super) struct Hooks {
    pub(super) now: Mono,
    pub(super) local_id: MemberId,
    pub(super) tuning: Tuning,
    pub(super) members: usize,
    pub(super) health: LocalHealth,
    pub(super) strain: Strain,
    pub(super) timers: BTreeMap<(Mono, u64), ScheduledAction>,
    timer_sequence: u64,
    probe: Option<Probe>,
    /// The engine's requests to repeat that probe, and the first answer that a member has relayed.
    pub(super) relay_requests: Vec<Header<Identity>>,
    pub(super) relayed_answer: Option<Header<Identity>>,
    pub(super) suspicions: BTreeMap<MemberId, LocalSuspicion>,
    pub(super) accusers: BTreeMap<SuspectKey, BTreeSet<MemberId>>,
    /// Members that this node declared dead in its current generation, with their generations and the time.
    pub(super) declared_dead: BTreeMap<MemberId, (u64, Mono)>,
    /// Members that are suspected, as far as this node knows. Every packet to them says so.
    pub(super) suspected: BTreeMap<MemberId, (u64, u16)>,
    pub(super) roll_call: RollCall,
    pub(super) broadcasts: Broadcasts,
    /// Refutations for the sender of the current packet, which suspects members that have refuted it.
    refutations: Option<(MemberId, Vec<Item>)>,
    pub(super) round_trips: BTreeMap<MemberId, Duration>,
    /// Members whose last probe got no direct answer in time, or later.
    pub(super) unanswered: BTreeSet<MemberId>,
    /// Those of them whose answer another member has brought.
    pub(super) relayed: BTreeSet<MemberId>,
    /// Gossip that a firewall may keep from its receivers.
    pub(super) for_servers: Vec<(MemberId, Vec<u8>)>,
    pub(super) own_incarnation: u16,
    /// Members whose state may have changed since the last check.
    pub(super) touched: BTreeSet<MemberId>,
    pub(super) rejoined: bool,
    pub(super) sent_swim: bool,
    pub(super) out: Vec<Output>,
}

impl Hooks {
    pub(super) fn new(local_id: MemberId, tuning: Tuning, now: Mono) -> Self {
        Self {
            now,
            local_id,
            members: 1,
            health: LocalHealth::new(tuning.max_health_score),
            tuning,
            broadcasts: Broadcasts::new(local_id),
            ..Self::default()
        }
    }

    /// How often an update is sent. Behind a firewall, the probes that carry about half of the updates are lost.
    pub(super) fn transmissions(&self) -> u8 {
        self.tuning.transmissions(self.members).get().saturating_mul(if self.is_behind_firewall() {
            2
        } else {
            1
        })
    }

    pub(super) fn slowdown(&self) -> u32 {
        self.strain.factor(self.members)
    }

    /// LHA-Probe: a member with a poor health score probes more slowly and waits longer.
    pub(super) fn scale(&self, time: Duration) -> Duration {
        if self.tuning.lifeguard { self.health.scale(time).max(time * self.slowdown()) } else { time }
    }

    /// The target of the current probe, while it has not answered.
    pub(super) fn open_probe(&self) -> Option<MemberId> {
        self.probe.as_ref().filter(|probe| !probe.acked).map(|probe| probe.target)
    }

    /// Counts the current probe as answered, if it is open and for `target`. Returns its number.
    pub(super) fn close_probe(&mut self, target: MemberId) -> Option<u8> {
        let probe = self.probe.as_mut().filter(|probe| probe.target == target && !probe.acked)?;
        probe.acked = true;
        self.health.improve();
        Some(probe.number)
    }

    /// Whether a third of the members answer only through others.
    pub(super) fn is_behind_firewall(&self) -> bool {
        2 * self.relayed.len() > self.round_trips.len()
    }

    pub(super) fn schedule(&mut self, action: ScheduledAction, after: Duration) {
        self.timer_sequence += 1;
        self.timers.insert((self.now.after(after), self.timer_sequence), action);
    }

    /// Sends a packet to `to` with the SWIM message `swim`, which may be empty, the items for this receiver, and as
    /// many updates as fit.
    pub(super) fn send(&mut self, to: &Identity, swim: &[u8], private: Option<&Item>) {
        let mut packet = packet::with_swim(swim);
        let buddy = self.suspected.get(&to.id).filter(|(generation, _)| *generation == to.generation);
        let buddy = buddy.map(|&(generation, incarnation)| Item::Suspected { generation, incarnation });
        if self.tuning.lifeguard {
            let refutations = self.refutations.take_if(|(receiver, _)| *receiver == to.id);
            let refutations = refutations.iter().flat_map(|(_, items)| items);
            private
                .into_iter()
                .chain(&buddy)
                .chain(refutations)
                .for_each(|item| packet.extend(item.encode()));
        }
        let needs_server = private.is_none()
            && self.is_behind_firewall()
            && !self.round_trips.contains_key(&to.id)
            && is_gossip(swim);
        let capacity =
            MAX_PACKET.saturating_sub(packet.len() + if needs_server { packet::WRAPPING } else { 0 });
        let limit = self.transmissions();
        self.broadcasts.fill(&mut packet, capacity, limit);
        if needs_server {
            self.for_servers.push((to.id, packet.clone()));
        }
        self.out.push(Output::Send { to: to.address, packet });
    }

    /// Queues a refutation for `sender`, which suspects `target` although it has refuted that with `incarnation`.
    pub(super) fn queue_refutation(
        &mut self,
        sender: MemberId,
        target: MemberId,
        generation: u64,
        incarnation: u16,
    ) {
        let item = Item::Refuted { target, generation, incarnation };
        let (receiver, items) = self.refutations.get_or_insert_with(|| (sender, Vec::new()));
        if *receiver == sender && items.len() < MAX_REFUTATIONS && !items.contains(&item) {
            items.push(item);
        }
    }

    /// Sends the queued refutations in a packet of their own, unless a response has already carried them.
    pub(super) fn flush_refutations(&mut self, sender: Option<&Identity>) {
        let Some((receiver, items)) = self.refutations.take() else { return };
        if let Some(sender) = sender.filter(|sender| sender.id == receiver && self.tuning.lifeguard) {
            // Without other updates: they could be outdated for the receiver and cause refutations in return, and so
            // on.
            let mut packet = packet::with_swim(&[]);
            items.iter().for_each(|item| packet.extend(item.encode()));
            self.out.push(Output::Send { to: sender.address, packet });
        }
    }

    /// Records a suspicion by another member; returns whether it is new.
    pub(super) fn record_suspicion(&mut self, report: &SuspicionReport) -> bool {
        let key = (report.target, report.generation, report.incarnation);
        if self.accusers.len() >= MAX_SUSPECTS && !self.accusers.contains_key(&key) {
            self.accusers.pop_first();
        }
        let accusers = self.accusers.entry(key).or_default();
        let max_accusers = usize::from(self.tuning.confirmations) + 1;
        let is_new = accusers.len() < max_accusers && accusers.insert(report.accuser);
        // This node's own suspicion returns through other members and confirms nothing.
        if report.accuser != self.local_id
            && let Some(pending) = self.suspicions.get_mut(&report.target)
            && pending.version == (report.generation, report.incarnation)
        {
            pending.suspicion.confirm(report.accuser);
        }
        is_new
    }

    /// Removes suspicions of a member from before `version` (generation and incarnation).
    pub(super) fn clear_suspicions(&mut self, id: MemberId, version: (u64, u16)) {
        let range = (id, 0, 0)..(id, version.0, version.1);
        let keys: Vec<SuspectKey> = self.accusers.range(range).map(|(keys, _)| *keys).collect();
        keys.iter().for_each(|key| drop(self.accusers.remove(key)));
        self.broadcasts.clear_suspicions(id, version);
        if self.suspicions.get(&id).is_some_and(|pending| pending.version < version) {
            self.suspicions.remove(&id);
        }
    }

    /// Postpones all timers by `lag`, the time for which this node was paused.
    pub(super) fn postpone(&mut self, lag: Duration) {
        let timers = std::mem::take(&mut self.timers);
        // Forgetting accuses nobody, and on a busy machine the lags of minutes would add up.
        let delay = |action: &ScheduledAction| {
            if matches!(action, ScheduledAction::Forget(_)) { Duration::ZERO } else { lag }
        };
        self.timers = timers
            .into_iter()
            .map(|((at, order), action)| ((at.after(delay(&action)), order), action))
            .collect_map();
        self.suspicions.values_mut().for_each(|pending| pending.suspicion.postpone(lag));
        self.health.degrade(1);
    }

    /// Withdraws this node's own suspicions.
    pub(super) fn withdraw_suspicions(&mut self) {
        self.suspicions.clear();
        self.broadcasts.withdraw_suspicions();
    }

    /// Clears the state of the previous engine.
    pub(super) fn reset(&mut self) {
        self.timers.clear();
        self.withdraw_suspicions();
        self.suspected.clear();
        self.accusers.clear();
        self.declared_dead.clear();
        self.probe = None;
        self.own_incarnation = 0;
        self.members = 1;
    }

    /// The time of the next scheduled action.
    pub(super) fn next_deadline(&self) -> Option<Mono> {
        let timer = self.timers.first_key_value().map(|((at, _), _)| *at);
        let suspicion = self.suspicions.values().map(|pending| pending.suspicion.deadline).min();
        [timer, suspicion].into_iter().flatten().min()
    }

    fn start_suspicion(&mut self, timer: Timer<Identity>) {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = &timer else { return };
        let (id, generation, incarnation) = (member_id.id, member_id.generation, *incarnation);
        let version = (generation, incarnation);
        // The engine repeats this each time a probe of a suspected member fails; only the first time counts.
        if self.suspicions.get(&id).is_some_and(|pending| pending.version == version) {
            return;
        }
        let min = self.tuning.min_suspicion(self.members) * self.slowdown();
        let max = min * self.tuning.suspicion_max_mult;
        let mut accusers = self.accusers.get(&(id, generation, incarnation)).cloned().unwrap_or_default();
        accusers.remove(&self.local_id);
        let required = self.tuning.confirmations(self.members);
        let suspicion = Suspicion::new(self.now, min, max, required, accusers);
        self.suspicions.insert(id, LocalSuspicion { suspicion, version, timer });
        self.suspected.insert(id, version);
        let report = SuspicionReport { accuser: self.local_id, target: id, generation, incarnation };
        self.broadcasts.add(&Item::SuspicionReport(report));
    }

    fn on_received(&mut self, header: &Header<Identity>) {
        let source = header.src.id;
        match &header.message {
            Message::Ack(number) => {
                self.unanswered.remove(&source);
                self.relayed.remove(&source);
                self.on_ack(source, *number);
            }
            Message::ForwardedAck { origin, probe_number } => {
                self.relayed_answer = self.on_ack(origin.id, *probe_number).then(|| header.clone());
                if self.relayed_answer.is_some() {
                    self.relayed.insert(origin.id);
                    self.round_trips.remove(&origin.id);
                }
            }
            Message::PingReq { target, probe_number } => {
                let after = self.tuning.probe_timeout * NACK_PERCENT / 100;
                let action =
                    ScheduledAction::Nack { to: header.src.clone(), target: target.id, probe: *probe_number };
                if self.tuning.lifeguard {
                    self.schedule(action, after);
                }
            }
            _ => {}
        }
    }

    /// Returns whether it is the first answer to the current probe.
    fn on_ack(&mut self, by: MemberId, number: u8) -> bool {
        let now = self.now;
        let is_new = |probe: &&mut Probe| (probe.target, probe.number, probe.acked) == (by, number, false);
        let Some(probe) = self.probe.as_mut().filter(is_new) else { return false };
        probe.acked = true;
        let round_trip = now.since(probe.sent_at);
        if probe.relays == 0 {
            self.round_trips.insert(by, round_trip);
            self.out.push(Output::Event(Event::ProbeAcked(round_trip)));
        }
        self.health.improve();
        true
    }

    /// Another member reports that the target does not respond to it either, so the problem is probably not this node.
    pub(super) fn on_nack(&mut self, number: u8) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.number == number) {
            probe.nacks = probe.nacks.saturating_add(1);
        }
    }

    fn on_sent(&mut self, header: &Header<Identity>) {
        if header.src_incarnation > self.own_incarnation {
            self.health.degrade(1);
            self.out.push(Output::Event(Event::Refuted { incarnation: header.src_incarnation }));
        }
        self.own_incarnation = header.src_incarnation;
        match &header.message {
            Message::Ping(number) => {
                let (target, number, sent_at) = (header.dst.id, *number, self.now);
                self.probe = Some(Probe { target, number, sent_at, acked: false, relays: 0, nacks: 0 });
                self.relay_requests.clear();
            }
            Message::PingReq { .. } => {
                if let Some(probe) = &mut self.probe {
                    probe.relays = probe.relays.saturating_add(1);
                    self.unanswered.insert(probe.target);
                    self.relay_requests.push(header.clone());
                }
            }
            Message::ForwardedAck { origin, probe_number } => {
                let (requester, origin, number) = (header.dst.id, origin.id, *probe_number);
                self.timers.retain(|_, action| {
                    !matches!(action, ScheduledAction::Nack { to, target, probe }
                        if to.id == requester && *target == origin && *probe == number)
                });
            }
            _ => {}
        }
    }

    fn on_probe_failed(&mut self, target: &Identity) {
        // If no other member was asked, the problem may be this node. If some were asked and did not even report a
        // missing response, it probably is.
        let missed = self.probe.as_ref().map_or(1, |probe| match probe.relays {
            0 => 1,
            relays => relays.saturating_sub(probe.nacks),
        });
        self.health.degrade(missed);
        self.roll_call.record_failed_probe(target.id);
        self.round_trips.remove(&target.id);
        self.unanswered.insert(target.id);
        self.touched.insert(target.id);
        self.out.push(Output::Event(Event::ProbeFailed(target.id)));
    }
}

/// Whether a packet with the message `swim` only spreads news.
fn is_gossip(swim: &[u8]) -> bool {
    let header = postcard::take_from_bytes::<Header<Identity>>(swim);
    swim.is_empty() || header.is_ok_and(|(header, _)| matches!(header.message, Message::Gossip))
}

impl Runtime<Identity> for Hooks {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        match notification {
            Notification::MemberUp(member)
            | Notification::MemberDown(member)
            | Notification::Rename(_, member) => {
                self.touched.insert(member.id);
            }
            Notification::Rejoin(_) => {
                self.own_incarnation = 0;
                self.rejoined = true;
            }
            Notification::DataReceived(header) => self.on_received(header),
            Notification::DataSent(header) => self.on_sent(header),
            Notification::ProbeFailed(_, member) => self.on_probe_failed(member),
            Notification::Active | Notification::Idle | Notification::Defunct => {}
        }
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.sent_swim = true;
        self.send(&to, data, None);
    }

    fn submit_after(&mut self, timer: Timer<Identity>, after: Duration) {
        match timer {
            Timer::ProbeRandomMember(_) | Timer::SendIndirectProbe { .. } => {
                self.schedule(ScheduledAction::Swim(timer), self.scale(after));
            }
            Timer::PeriodicGossip(_) => self.schedule(ScheduledAction::Swim(timer), after * self.slowdown()),
            // LHA-Suspicion: the deadline depends on the number of suspecting members.
            Timer::ChangeSuspectToDown { .. } if self.tuning.lifeguard => self.start_suspicion(timer),
            other => self.schedule(ScheduledAction::Swim(other), after),
        }
    }
}
