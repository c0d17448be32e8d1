//! Callbacks of the SWIM engine: timers, which are scaled by the health score; packets, with piggybacked updates; and
//! Lifeguard's suspicions, which replace the engine's decision when a member is dead.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use foca::{Header, Message, Notification, Runtime, Timer};

use super::{Event, Output, identity::Identity};
use crate::{
    membership::core::{
        broadcast::Broadcasts,
        lifeguard::{LocalHealth, Suspicion},
        packet::{self, Item, SuspicionReport},
        tuning::{MAX_PACKET, Tuning},
        view::MemberId,
    },
    types::Mono,
};

/// Maximum number of suspected members with a list of suspecting members. Above it, an arbitrary one is removed.
const MAX_ACCUSED: usize = 1024;
/// A member that probes on behalf of another reports a missing response after this share of the probe timeout, in
/// percent (Lifeguard §IV-A).
const NACK_PERCENT: u32 = 80;

/// Maximum number of refutations in one packet, to leave room beside SWIM's message: a quarter of the remaining space.
const MAX_REFUTED: usize = 4;

/// A scheduled action.
#[derive(Debug)]
pub(super) enum Due {
    /// A timer of the engine.
    Swim(Timer<Identity>),
    /// Report that the target of an indirect probe does not respond.
    Nack { to: Identity, target: MemberId, probe: u8 },
}

/// The current probe.
#[derive(Debug)]
struct Probe {
    target: MemberId,
    number: u8,
    sent: Mono,
    answered: bool,
    helpers: u8,
    nacks: u8,
}

/// A suspicion that started with a probe of this node.
#[derive(Debug)]
pub(super) struct Pending {
    pub(super) suspicion: Suspicion,
    /// Generation and incarnation of the suspected member.
    pub(super) life: (u64, u16),
    pub(super) timer: Timer<Identity>,
}

/// A suspected member with its generation and incarnation.
pub(super) type Accused = (MemberId, u64, u16);

#[derive(Debug, Default)]
pub(super) struct Hooks {
    pub(super) now: Mono,
    pub(super) own: MemberId,
    pub(super) tuning: Tuning,
    pub(super) members: usize,
    pub(super) health: LocalHealth,
    pub(super) timers: BTreeMap<(Mono, u64), Due>,
    order: u64,
    probe: Option<Probe>,
    pub(super) pending: BTreeMap<MemberId, Pending>,
    pub(super) accusers: BTreeMap<Accused, BTreeSet<MemberId>>,
    /// Members that this node declared dead in its current generation, with their generations and the time.
    pub(super) judged: BTreeMap<MemberId, (u64, Mono)>,
    /// Members that are suspected, as far as this node knows. Every packet to them says so.
    pub(super) suspected: BTreeMap<MemberId, (u64, u16)>,
    pub(super) broadcasts: Broadcasts,
    /// Refutations for the sender of the current packet, which suspects members that have refuted it.
    refuted: Option<(MemberId, Vec<Item>)>,
    pub(super) round_trips: BTreeMap<MemberId, Duration>,
    pub(super) own_incarnation: u16,
    /// Members whose state may have changed since the last check.
    pub(super) touched: BTreeSet<MemberId>,
    pub(super) rejoined: bool,
    pub(super) sent_swim: bool,
    pub(super) out: Vec<Output>,
}

impl Hooks {
    pub(super) fn new(own: MemberId, tuning: Tuning, now: Mono) -> Self {
        Self {
            now,
            own,
            members: 1,
            health: LocalHealth::new(tuning.max_health_score),
            tuning,
            broadcasts: Broadcasts::new(own),
            ..Self::default()
        }
    }

    pub(super) fn transmissions(&self) -> u8 {
        self.tuning.transmissions(self.members).get()
    }

    pub(super) fn schedule(&mut self, due: Due, after: Duration) {
        self.order += 1;
        self.timers.insert((self.now.after(after), self.order), due);
    }

    /// Sends a packet to `to` with the SWIM message `swim`, which may be empty, the items for this receiver, and as
    /// many updates as fit.
    pub(super) fn send(&mut self, to: &Identity, swim: &[u8], private: Option<&Item>) {
        let mut packet = packet::begin(swim);
        let buddy = self.suspected.get(&to.id).filter(|(generation, _)| *generation == to.generation);
        let buddy = buddy.map(|&(generation, incarnation)| Item::Suspected { generation, incarnation });
        if self.tuning.lifeguard {
            let refuted = self.refuted.take_if(|(receiver, _)| *receiver == to.id);
            let refuted = refuted.iter().flat_map(|(_, items)| items);
            private.into_iter().chain(&buddy).chain(refuted).for_each(|item| packet.extend(item.encode()));
        }
        let room = MAX_PACKET.saturating_sub(packet.len());
        let limit = self.transmissions();
        self.broadcasts.fill(&mut packet, room, limit);
        self.out.push(Output::Send { to: to.address, packet });
    }

    /// Queues a refutation for `sender`, which suspects `target` although it has refuted that with `incarnation`.
    pub(super) fn refute(&mut self, sender: MemberId, target: MemberId, generation: u64, incarnation: u16) {
        let item = Item::Refuted { target, generation, incarnation };
        let (receiver, items) = self.refuted.get_or_insert_with(|| (sender, Vec::new()));
        if *receiver == sender && items.len() < MAX_REFUTED && !items.contains(&item) {
            items.push(item);
        }
    }

    /// Sends the queued refutations in a packet of their own, unless a response has already carried them.
    pub(super) fn correct(&mut self, sender: Option<&Identity>) {
        let Some((receiver, items)) = self.refuted.take() else { return };
        if let Some(sender) = sender.filter(|sender| sender.id == receiver && self.tuning.lifeguard) {
            // Without other updates: they could be outdated for the receiver and cause refutations in return, and so
            // on.
            let mut packet = packet::begin(&[]);
            items.iter().for_each(|item| packet.extend(item.encode()));
            self.out.push(Output::Send { to: sender.address, packet });
        }
    }

    /// Records a suspicion by another member; returns whether it is new.
    pub(super) fn record_suspicion(&mut self, accusation: &SuspicionReport) -> bool {
        let accused = (accusation.target, accusation.generation, accusation.incarnation);
        if self.accusers.len() >= MAX_ACCUSED && !self.accusers.contains_key(&accused) {
            self.accusers.pop_first();
        }
        let accusers = self.accusers.entry(accused).or_default();
        let enough = usize::from(self.tuning.confirmations) + 1;
        let is_news = accusers.len() < enough && accusers.insert(accusation.accuser);
        // This node's own suspicion returns through other members and confirms nothing.
        if accusation.accuser != self.own
            && let Some(pending) = self.pending.get_mut(&accusation.target)
            && pending.life == (accusation.generation, accusation.incarnation)
        {
            pending.suspicion.confirm(accusation.accuser);
        }
        is_news
    }

    /// Removes suspicions of a member from before `life` (generation and incarnation).
    pub(super) fn clear_suspicions(&mut self, id: MemberId, life: (u64, u16)) {
        let of_it = (id, 0, 0)..(id, life.0, life.1);
        let accused: Vec<Accused> = self.accusers.range(of_it).map(|(accused, _)| *accused).collect();
        accused.iter().for_each(|accused| drop(self.accusers.remove(accused)));
        self.broadcasts.clear_suspicions(id, life);
        if self.pending.get(&id).is_some_and(|pending| pending.life < life) {
            self.pending.remove(&id);
        }
    }

    /// Postpones all timers by `lag`, the time for which this node was paused.
    pub(super) fn postpone(&mut self, lag: Duration) {
        let timers = std::mem::take(&mut self.timers);
        self.timers = timers.into_iter().map(|((at, order), due)| ((at.after(lag), order), due)).collect();
        self.pending.values_mut().for_each(|pending| pending.suspicion.postpone(lag));
        self.health.worse(1);
    }

    /// Withdraws this node's own suspicions.
    pub(super) fn withdraw_suspicions(&mut self) {
        self.pending.clear();
        self.broadcasts.withdraw_suspicions();
    }

    /// Clears the state of the previous engine.
    pub(super) fn begin_again(&mut self) {
        self.timers.clear();
        self.withdraw_suspicions();
        self.suspected.clear();
        self.accusers.clear();
        self.judged.clear();
        self.probe = None;
        self.own_incarnation = 0;
        self.members = 1;
    }

    /// The time of the next scheduled action.
    pub(super) fn next(&self) -> Option<Mono> {
        let timer = self.timers.first_key_value().map(|((at, _), _)| *at);
        let suspicion = self.pending.values().map(|pending| pending.suspicion.deadline).min();
        [timer, suspicion].into_iter().flatten().min()
    }

    fn suspect(&mut self, timer: Timer<Identity>) {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = &timer else { return };
        let (id, generation, incarnation) = (member_id.id, member_id.generation, *incarnation);
        let life = (generation, incarnation);
        // The engine repeats this each time a probe of a suspected member fails; only the first time counts.
        if self.pending.get(&id).is_some_and(|pending| pending.life == life) {
            return;
        }
        let min = self.tuning.min_suspicion(self.members);
        let max = min * self.tuning.suspicion_stretch;
        let mut accusers = self.accusers.get(&(id, generation, incarnation)).cloned().unwrap_or_default();
        accusers.remove(&self.own);
        let enough = self.tuning.confirmations(self.members);
        let suspicion = Suspicion::new(self.now, min, max, enough, accusers);
        self.pending.insert(id, Pending { suspicion, life, timer });
        self.suspected.insert(id, life);
        let accusation = SuspicionReport { accuser: self.own, target: id, generation, incarnation };
        self.broadcasts.add(&Item::SuspicionReport(accusation));
    }

    fn received(&mut self, header: &Header<Identity>) {
        let source = header.src.id;
        match &header.message {
            Message::Ack(number) => self.answered(source, *number),
            Message::ForwardedAck { origin, probe_number } => self.answered(origin.id, *probe_number),
            Message::PingReq { target, probe_number } => {
                let after = self.tuning.probe_timeout * NACK_PERCENT / 100;
                let due = Due::Nack { to: header.src.clone(), target: target.id, probe: *probe_number };
                if self.tuning.lifeguard {
                    self.schedule(due, after);
                }
            }
            _ => {}
        }
    }

    fn answered(&mut self, by: MemberId, number: u8) {
        let now = self.now;
        let is_new = |probe: &&mut Probe| (probe.target, probe.number, probe.answered) == (by, number, false);
        let Some(probe) = self.probe.as_mut().filter(is_new) else { return };
        probe.answered = true;
        let took = now.since(probe.sent);
        if probe.helpers == 0 {
            self.round_trips.insert(by, took);
            self.out.push(Output::Event(Event::Answered(took)));
        }
        self.health.better();
    }

    /// Another member reports that the target does not respond to it either, so the problem is probably not this node.
    pub(super) fn nack(&mut self, number: u8) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.number == number) {
            probe.nacks = probe.nacks.saturating_add(1);
        }
    }

    fn sent(&mut self, header: &Header<Identity>) {
        if header.src_incarnation > self.own_incarnation {
            self.health.worse(1);
            self.out.push(Output::Event(Event::SpokeUp { incarnation: header.src_incarnation }));
        }
        self.own_incarnation = header.src_incarnation;
        match &header.message {
            Message::Ping(number) => {
                let (target, number, sent) = (header.dst.id, *number, self.now);
                self.probe = Some(Probe { target, number, sent, answered: false, helpers: 0, nacks: 0 });
            }
            Message::PingReq { .. } => {
                if let Some(probe) = &mut self.probe {
                    probe.helpers = probe.helpers.saturating_add(1);
                }
            }
            Message::ForwardedAck { origin, probe_number } => {
                let (asked, origin, number) = (header.dst.id, origin.id, *probe_number);
                self.timers.retain(|_, due| {
                    !matches!(due, Due::Nack { to, target, probe }
                        if to.id == asked && *target == origin && *probe == number)
                });
            }
            _ => {}
        }
    }

    fn failed(&mut self, target: &Identity) {
        // If no other member was asked, the problem may be this node. If some were asked and did not even report a
        // missing response, it probably is.
        let missed = self.probe.as_ref().map_or(1, |probe| match probe.helpers {
            0 => 1,
            helpers => helpers.saturating_sub(probe.nacks),
        });
        self.health.worse(missed);
        self.round_trips.remove(&target.id);
        self.touched.insert(target.id);
        self.out.push(Output::Event(Event::Unanswered(target.id)));
    }
}

impl Runtime<Identity> for Hooks {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        match notification {
            Notification::MemberUp(who) | Notification::MemberDown(who) | Notification::Rename(_, who) => {
                self.touched.insert(who.id);
            }
            Notification::Rejoin(_) => {
                self.own_incarnation = 0;
                self.rejoined = true;
            }
            Notification::DataReceived(header) => self.received(header),
            Notification::DataSent(header) => self.sent(header),
            Notification::ProbeFailed(_, who) => self.failed(who),
            Notification::Active | Notification::Idle | Notification::Defunct => {}
        }
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.sent_swim = true;
        self.send(&to, data, None);
    }

    fn submit_after(&mut self, timer: Timer<Identity>, after: Duration) {
        match timer {
            // LHA-Probe: a member with a poor health score probes more slowly and waits longer.
            Timer::ProbeRandomMember(_) | Timer::SendIndirectProbe { .. } if self.tuning.lifeguard => {
                self.schedule(Due::Swim(timer), self.health.stretched(after));
            }
            // LHA-Suspicion: the deadline depends on the number of suspecting members.
            Timer::ChangeSuspectToDown { .. } if self.tuning.lifeguard => self.suspect(timer),
            other => self.schedule(Due::Swim(other), after),
        }
    }
}
