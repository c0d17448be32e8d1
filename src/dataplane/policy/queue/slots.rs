//! The slots of one instance, and the requests that wait for them.
//!
//! - Running and granted requests are never more than the limit, unless that was just lowered.
//! - No slot is free while a request waits.
//! - Each ticket gets at most one grant or refusal, and a grant is claimed at most once.

use std::{collections::BTreeMap, time::Duration};

use super::{
    CallerId, GRANT_HOLD, Leaving, Refusal, Ticket,
    order::{Order, Since},
    overload::{Overload, Round},
    wire::Offer,
};
use outrigger_types::{Mono, Priority};

/// A request that needs a slot.
#[derive(Clone, Debug)]
pub struct Waiter<W> {
    /// Who sends it.
    pub caller: CallerId,
    /// What it is.
    pub offer: Offer,
    /// Comes back with each [`Verdict`].
    pub address: W,
}

/// What a waiting request is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A slot waits for its claim, for [`GRANT_HOLD`].
    Granted(Ticket),
    /// It waits no longer.
    Refused(Refusal),
    /// Its slot was not claimed in time, and has gone to another request.
    Expired,
}

/// A request that has had a slot.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// [`CallerId::service`].
    pub service: u64,
    /// How long it had waited.
    pub waited: Duration,
    /// When it got the slot.
    pub started: Mono,
    /// When its client left, if that was before the end.
    pub abandoned_at: Option<Mono>,
}

/// The slots of one instance. After each call, the owner delivers [`Self::take_verdicts`].
#[derive(Debug)]
pub struct SlotQueue<W> {
    limit: u32,
    running: u32,
    next_ticket: u64,
    waiting: BTreeMap<Ticket, Entry<W>>,
    /// With the time at which each expires.
    granted: BTreeMap<Ticket, (Entry<W>, Mono)>,
    /// By [`Priority`].
    orders: [Order; Priority::ALL.len()],
    services: BTreeMap<u64, Overload>,
    work: Work,
    verdicts: Vec<(W, Verdict)>,
}

#[derive(Debug)]
struct Entry<W> {
    waiter: Waiter<W>,
    since: Since,
}

impl<W> Entry<W> {
    fn waited(&self, now: Mono) -> Duration {
        age(self.since, now)
    }
}

/// The jobs of the current round.
#[derive(Debug, Default)]
struct Work {
    began: Mono,
    jobs: u32,
    time: Duration,
    /// The mean of the last round; zero before its end.
    job: Duration,
    /// Ends of rounds since a slot was last free.
    saturated: u32,
}

impl Work {
    fn last_round(&self) -> Round {
        Round { job: self.job, is_saturated: self.saturated >= 2 }
    }
}

impl<W: Clone> SlotQueue<W> {
    /// `limit` free slots. Tickets begin at `first_ticket`, which should be random so that none is valid after a restart.
    pub fn new(limit: u32, first_ticket: u32) -> Self {
        Self {
            limit,
            running: 0,
            next_ticket: u64::from(first_ticket) << 24,
            waiting: BTreeMap::new(),
            granted: BTreeMap::new(),
            orders: Default::default(),
            services: BTreeMap::new(),
            work: Work::default(),
            verdicts: Vec::new(),
        }
    }

    /// Changes the limit. Running requests keep their slots.
    pub fn set_limit(&mut self, limit: u32, now: Mono) {
        self.limit = limit;
        self.grant(now);
    }

    /// The number of slots.
    pub fn limit(&self) -> u32 {
        self.limit
    }

    /// The slots that are in use or granted.
    #[inline]
    pub fn taken(&self) -> u32 {
        self.running + self.granted.len() as u32
    }

    /// The requests that wait, here or at their callers.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Takes a slot if one is free. [`Self::release`] returns it.
    #[inline]
    pub fn try_take(&mut self) -> bool {
        let is_free = self.taken() < self.limit;
        self.running += u32::from(is_free);
        is_free
    }

    /// Lets a request wait. It may get its verdict at once.
    pub fn enqueue(&mut self, waiter: Waiter<W>, now: Mono) -> Ticket {
        let (ticket, Waiter { caller, offer, .. }) = (Ticket(self.next_ticket), &waiter);
        self.next_ticket += 1;
        if self.services.is_empty() {
            self.work = Work { began: now, ..Work::default() };
        }
        let service = self.services.entry(caller.service).or_default();
        service.length += 1;
        if !offer.is_moved {
            service.on_arrival(now);
        }
        let since = now.as_nanos() as Since - offer.waited.min(MAX_AGE).as_nanos() as Since;
        self.orders[offer.priority as usize].insert(*caller, (since, ticket));
        self.waiting.insert(ticket, Entry { waiter, since });
        self.grant(now);
        if self.waiting.len() > MAX_WAITING
            && let Some(ticket) = self.most_dispensable()
        {
            self.refuse(ticket, Refusal::QueueFull);
        }
        ticket
    }

    /// Ends the wait of `ticket`, or frees the slot that was granted to it. Does nothing after its claim.
    pub fn leave(&mut self, ticket: Ticket, leaving: Leaving, now: Mono) {
        let Some(entry) = self.remove(ticket) else {
            self.granted.remove(&ticket);
            return self.grant(now);
        };
        let service = entry.waiter.caller.service;
        let longest = self.oldest(service).map_or(Duration::ZERO, |(since, _)| age(since, now));
        // A client that leaves sooner would also have left without a queue, or is less patient than the others.
        if leaving == Leaving::GaveUp
            && entry.waited(now) >= self.work.job.max(longest * 3 / 4)
            && let Some(service) = self.services.get_mut(&service)
        {
            service.on_left(entry.waited(now), self.work.last_round());
        }
    }

    /// Takes the slot that was granted to `ticket`, if it still waits, and if `service` has made the offer. Returns how long the
    /// request has waited. [`Self::release`] returns the slot.
    pub fn claim(&mut self, ticket: Ticket, service: u64, now: Mono) -> Option<Duration> {
        self.granted.get(&ticket).filter(|(entry, _)| entry.waiter.caller.service == service)?;
        let (entry, _) = self.granted.remove(&ticket)?;
        self.running += 1;
        Some(entry.waited(now))
    }

    /// Like [`Self::claim`], for any slot that was granted to a connection of `service`.
    pub fn claim_for_stream(&mut self, service: u64, now: Mono) -> Option<Duration> {
        let is_match = |waiter: &Waiter<W>| waiter.offer.is_stream && waiter.caller.service == service;
        let (ticket, _) = self.granted.iter().find(|(_, (entry, _))| is_match(&entry.waiter))?;
        self.claim(*ticket, service, now)
    }

    /// Returns the slot of `job`.
    #[inline]
    pub fn release(&mut self, job: &Job, now: Mono) {
        self.running -= 1;
        if !self.services.is_empty() {
            self.count(job, now);
            self.grant(now);
        }
    }

    /// Ends the grants and the waits whose time is up. Call it several times a second.
    pub fn tick(&mut self, now: Mono) {
        self.granted.retain(|_, (entry, until)| {
            let is_expired = now >= *until;
            self.verdicts.extend(is_expired.then(|| (entry.waiter.address.clone(), Verdict::Expired)));
            !is_expired
        });
        self.grant(now);
    }

    /// What the waiting requests have not been told yet.
    #[inline]
    pub fn take_verdicts(&mut self) -> Vec<(W, Verdict)> {
        std::mem::take(&mut self.verdicts)
    }

    fn grant(&mut self, now: Mono) {
        self.shed(now);
        while self.taken() < self.limit {
            let Some(ticket) = self.orders.iter().rev().find_map(Order::next) else {
                self.work.saturated = 0;
                return;
            };
            let Some(Entry { waiter, .. }) = self.waiting.get(&ticket) else { return };
            self.orders[waiter.offer.priority as usize].count_turn(waiter.caller);
            let Some(entry) = self.remove(ticket) else { return };
            self.verdicts.push((entry.waiter.address.clone(), Verdict::Granted(ticket)));
            self.granted.insert(ticket, (entry, now.after(GRANT_HOLD)));
        }
    }

    fn shed(&mut self, now: Mono) {
        let limited = self.services.iter().filter_map(|(service, one)| Some((*service, one.max_wait?)));
        for (service, max_wait) in limited.collect::<Vec<_>>() {
            while let Some((_, ticket)) =
                self.oldest(service).filter(|(since, _)| age(*since, now) > max_wait)
            {
                self.refuse(ticket, Refusal::Overload);
                self.services.entry(service).or_default().on_shed();
            }
        }
    }

    fn count(&mut self, job: &Job, now: Mono) {
        if let Some(service) = self.services.get_mut(&job.service) {
            let spoiled_at = job.abandoned_at.filter(|_| job.waited > self.work.job);
            service
                .on_finished(spoiled_at.map(|at| job.waited + at.since(job.started)), self.work.last_round());
        }
        let work = &mut self.work;
        work.jobs += 1;
        work.time += now.since(job.started);
        if work.jobs < self.limit.saturating_mul(ROUND_JOBS) || now.since(work.began) < MIN_ROUND {
            return;
        }
        *work =
            Work { began: now, job: work.time / work.jobs, saturated: work.saturated + 1, ..Work::default() };
        let round = work.last_round();
        for service in self.services.keys().copied().collect::<Vec<_>>() {
            let waited = self.oldest(service).map_or(Duration::ZERO, |(since, _)| age(since, now));
            self.services.entry(service).or_default().end_round(round, waited);
        }
        self.services.retain(|_, service| !service.is_blank());
    }

    fn oldest(&self, service: u64) -> Option<(Since, Ticket)> {
        self.orders.iter().filter_map(|order| order.oldest(service)).min()
    }

    /// The request that makes room in a full queue: one of the caller that has the most.
    fn most_dispensable(&self) -> Option<Ticket> {
        let (service, _) = self.services.iter().max_by_key(|(_, service)| service.length)?;
        self.orders.iter().find_map(|order| order.most_dispensable(*service))
    }

    fn refuse(&mut self, ticket: Ticket, refusal: Refusal) {
        if let Some(entry) = self.remove(ticket) {
            self.verdicts.push((entry.waiter.address, Verdict::Refused(refusal)));
        }
    }

    fn remove(&mut self, ticket: Ticket) -> Option<Entry<W>> {
        let entry = self.waiting.remove(&ticket)?;
        let Waiter { caller, offer, .. } = entry.waiter;
        self.orders[offer.priority as usize].remove(caller, (entry.since, ticket));
        self.services.entry(caller.service).and_modify(|service| service.length -= 1);
        Some(entry)
    }
}

fn age(since: Since, now: Mono) -> Duration {
    Duration::from_nanos((now.as_nanos() as Since - since).max(0) as u64)
}

/// At most this many requests wait for one instance.
const MAX_WAITING: usize = 10_000;
/// Keeps the arithmetic of ages from overflowing.
const MAX_AGE: Duration = Duration::from_secs(86_400);
/// A round has at least this many jobs for each slot, and this length.
const ROUND_JOBS: u32 = 8;
const MIN_ROUND: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
