//! A simulated instance: its sidecar, and an application with a few workers that does not notice when clients leave.

use std::collections::VecDeque;

use super::*;
use crate::load::{Generation, JobTimes, OpenRequests};

pub(super) struct Instance {
    /// Counts its crashes.
    pub(super) life: u32,
    /// The address of a waiter is its caller and the ID of its offer.
    slots: SlotQueue<(usize, u32)>,
    tickets: BTreeMap<(usize, u32), Ticket>,
    open: OpenRequests,
    times: JobTimes,
    /// What the application has got.
    jobs: BTreeMap<usize, (Job, Generation)>,
    /// Those among them that wait for a worker.
    backlog: VecDeque<usize>,
}

impl Instance {
    pub(super) fn new(setting: &Setting, life: u32) -> Self {
        Self {
            life,
            slots: SlotQueue::new(if setting.is_limited { setting.workers } else { u32::MAX }, life),
            tickets: BTreeMap::new(),
            open: OpenRequests::default(),
            times: JobTimes::default(),
            jobs: BTreeMap::new(),
            backlog: VecDeque::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.taken() == 0 && self.slots.waiting() == 0
    }
}

/// The even callers belong to one service, the odd ones to another.
fn caller_id(caller: usize) -> CallerId {
    CallerId { service: caller as u64 % 2, instance: caller as u64 }
}

impl World {
    pub(super) fn at_instance(&mut self, at: usize, caller: usize, message: ToInstance) {
        let (instance, now) = (&mut self.instances[at], mono(self.now));
        match message {
            ToInstance::Request(id, condition) => match self.admit(at, caller, condition) {
                Ok(waited) => self.begin(at, id, waited),
                Err(declined) => self.reply(at, caller, ToCaller::Declined(id, declined)),
            },
            ToInstance::Cancel(id) => {
                instance.jobs.entry(id).and_modify(|(job, _)| job.abandoned_at = Some(now));
            }
            ToInstance::Question(Question::Ask { id, kind }) => {
                let load = Load {
                    open: instance.open.load(Length::Long),
                    job: instance.times.usual(kind).unwrap_or_default(),
                    is_limited: self.setting.is_limited,
                    is_full: instance.slots.taken() >= instance.slots.limit(),
                };
                self.reply(at, caller, ToCaller::Answer(id, Answer::Load(load)));
            }
            ToInstance::Question(Question::Offer { id, offer }) => {
                let waiter = Waiter { caller: caller_id(caller), offer, address: (caller, id) };
                instance.tickets.insert((caller, id), instance.slots.enqueue(waiter, now));
            }
            ToInstance::Question(Question::Withdraw { id, leaving }) => {
                if let Some(ticket) = instance.tickets.remove(&(caller, id)) {
                    instance.slots.leave(ticket, leaving, now);
                }
            }
            ToInstance::Question(Question::Hello(_)) => {}
        }
        self.deliver(at);
    }

    fn admit(&mut self, at: usize, caller: usize, condition: Condition) -> Result<Duration, Declined> {
        let (instance, now) = (&mut self.instances[at], mono(self.now));
        let busy_for = instance.open.busy_for(instance.times.usual(RequestKind::CONNECTION), now);
        let claimed = match condition {
            Condition::Granted(ticket) => instance.slots.claim(ticket, caller_id(caller).service, now),
            Condition::Idle(level) if busy_for >= level.work() => return Err(Declined::Busy(busy_for)),
            _ => None,
        };
        claimed.or_else(|| instance.slots.try_take().then_some(Duration::ZERO)).ok_or(Declined::Full)
    }

    fn begin(&mut self, at: usize, id: usize, waited: Duration) {
        let (instance, request, started) = (&mut self.instances[at], &mut self.requests[id], mono(self.now));
        request.runs += 1;
        assert_eq!(request.runs, 1, "a request runs twice");
        let job = Job { service: caller_id(request.caller).service, waited, started, abandoned_at: None };
        instance.jobs.insert(id, (job, instance.open.begin(started)));
        if instance.jobs.len() <= self.setting.workers as usize {
            return self.work(at, id);
        }
        assert!(!self.setting.is_limited, "an instance is above its limit");
        instance.backlog.push_back(id);
    }

    fn work(&mut self, instance: usize, request: usize) {
        let life = self.instances[instance].life;
        self.schedule(self.now + self.requests[request].work, Event::Finish { instance, life, request });
    }

    pub(super) fn finish(&mut self, at: usize, life: u32, id: usize) {
        let (instance, now) = (&mut self.instances[at], mono(self.now));
        if instance.life != life {
            return;
        }
        let (job, generation) = instance.jobs.remove(&id).unwrap();
        instance.open.note_success(now.since(job.started), now);
        instance.open.end(generation);
        instance.times.observe(RequestKind::CONNECTION, now.since(job.started));
        instance.slots.release(&job, now);
        if let Some(next) = instance.backlog.pop_front() {
            self.work(at, next);
        }
        self.reply(at, self.requests[id].caller, ToCaller::Response(id));
        self.deliver(at);
    }

    pub(super) fn tick(&mut self, at: usize) {
        self.instances[at].slots.tick(mono(self.now));
        self.deliver(at);
    }

    pub(super) fn on_link_closed(&mut self, at: usize, caller: usize) {
        let Instance { slots, tickets, .. } = &mut self.instances[at];
        for (_, ticket) in tickets.extract_if(.., |(owner, _), _| *owner == caller) {
            slots.leave(ticket, Leaving::Elsewhere, mono(self.now));
        }
        self.deliver(at);
    }

    fn deliver(&mut self, at: usize) {
        let slots = &mut self.instances[at].slots;
        assert!(slots.waiting() == 0 || slots.taken() == slots.limit(), "a request waits beside a free slot");
        for ((caller, id), verdict) in slots.take_verdicts() {
            match verdict {
                _ if !self.instances[at].tickets.contains_key(&(caller, id)) => {}
                Verdict::Granted(ticket) => {
                    self.reply(at, caller, ToCaller::Answer(id, Answer::Grant(ticket)));
                }
                Verdict::Refused(why) => self.reply(at, caller, ToCaller::Answer(id, Answer::Refuse(why))),
                Verdict::Expired => self.close_link(at, caller),
            }
        }
    }

    /// Requests have other connections, so only the offers end.
    fn close_link(&mut self, at: usize, caller: usize) {
        let offers = self.instances[at].tickets.keys().filter(|(owner, _)| *owner == caller);
        for id in offers.map(|(_, id)| *id).collect::<Vec<_>>() {
            self.reply(at, caller, ToCaller::Answer(id, Answer::Refuse(Refusal::Unfit)));
        }
        self.on_link_closed(at, caller);
    }

    fn reply(&mut self, instance: usize, caller: usize, message: ToCaller) {
        let (link, at) = self.transmit(caller, instance, 1);
        self.schedule(at, Event::AtCaller(link, message));
    }
}
