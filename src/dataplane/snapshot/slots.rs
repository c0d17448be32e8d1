//! The slots of the local application, which all workers share. `policy/queue` decides who gets one.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};
use std::time::Duration;

use tokio::sync::Notify;

use outrigger_policy::queue::{
    CallerId, Job, Leaving, Refusal, SlotQueue, Ticket, Verdict, Waiter, wire::Offer,
};
use outrigger_rt::clock;
use outrigger_telemetry::metrics::SlotMetrics;
use outrigger_types::{Mono, Priority};

/// The slots of `service.concurrency.limit`. They outlive snapshots, and the limit itself.
#[derive(Debug)]
pub struct Slots {
    is_limited: AtomicBool,
    /// Held only to count and to queue.
    queue: Mutex<SlotQueue<(Arc<Mailbox>, u32)>>,
    metrics: Arc<SlotMetrics>,
}

/// One slot. Dropping it gives it to the next request.
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    job: Job,
    /// Nanoseconds; zero while its client is there.
    abandoned_at: AtomicU64,
}

/// A place in the queue. Dropping it leaves the queue, or returns a slot that was granted and not claimed.
#[derive(Debug)]
pub struct Place {
    slots: Arc<Slots>,
    ticket: Ticket,
    /// Why it is dropped.
    pub leaving: Leaving,
}

/// Takes the verdicts for the places of one task, at most two for each.
#[derive(Debug, Default)]
pub struct Mailbox {
    verdicts: Mutex<Vec<(u32, Verdict)>>,
    arrived: Notify,
}

impl Mailbox {
    /// Waits for verdicts, each with the number that [`Slots::enqueue`] got. There may be none. Cancel-safe.
    pub async fn receive(&self) -> Vec<(u32, Verdict)> {
        self.arrived.notified().await;
        std::mem::take(&mut *lock(&self.verdicts))
    }
}

impl Slots {
    /// Slots without a limit. `seed` is random.
    pub(super) fn new(metrics: Arc<SlotMetrics>, seed: u64) -> Self {
        let queue = Mutex::new(SlotQueue::new(u32::MAX, seed as u32));
        Self { is_limited: AtomicBool::new(false), queue, metrics }
    }

    pub(super) fn set_limit(&self, limit: Option<u32>) {
        self.is_limited.store(limit.is_some(), Relaxed);
        self.change(|queue| queue.set_limit(limit.unwrap_or(u32::MAX), clock::now()));
    }

    #[inline]
    pub(super) fn is_limited(&self) -> bool {
        self.is_limited.load(Relaxed)
    }

    /// Whether no slot is free.
    pub fn is_full(&self) -> bool {
        let queue = lock(&self.queue);
        queue.taken() >= queue.limit()
    }

    /// Takes a free slot for a request of `service`.
    #[inline]
    pub fn try_take(self: &Arc<Self>, service: u64, now: Mono) -> Option<Slot> {
        self.change(SlotQueue::try_take).then(|| self.slot(service, Duration::ZERO, now))
    }

    /// Takes the slot that was granted to `ticket`, if `service` has made that offer.
    pub fn claim(self: &Arc<Self>, ticket: Ticket, service: u64, now: Mono) -> Option<Slot> {
        let waited = self.change(|queue| queue.claim(ticket, service, now))?;
        Some(self.slot(service, waited, now))
    }

    /// Takes any slot that was granted to a TCP connection of `service`.
    pub fn claim_for_stream(self: &Arc<Self>, service: u64, now: Mono) -> Option<Slot> {
        let waited = self.change(|queue| queue.claim_for_stream(service, now))?;
        Some(self.slot(service, waited, now))
    }

    /// Lets a request wait. Its verdicts go to `mailbox`, with `number`.
    pub fn enqueue(
        self: &Arc<Self>,
        caller: CallerId,
        offer: Offer,
        mailbox: &Arc<Mailbox>,
        number: u32,
    ) -> Place {
        let waiter = Waiter { caller, offer, address: (Arc::clone(mailbox), number) };
        let ticket = self.change(|queue| queue.enqueue(waiter, clock::now()));
        Place { slots: Arc::clone(self), ticket, leaving: Leaving::Elsewhere }
    }

    /// Waits for a slot, without a time limit. Dropping the future counts as giving up.
    ///
    /// # Errors
    /// If the queue rejects the request.
    pub async fn wait(self: &Arc<Self>, caller: CallerId, priority: Priority) -> Result<Slot, Refusal> {
        let (since, mailbox) = (clock::now(), Arc::default());
        for number in 0.. {
            let offer =
                Offer { priority, waited: clock::now().since(since), is_stream: false, is_moved: number > 0 };
            let mut place = self.enqueue(caller, offer, &mailbox, number);
            place.leaving = Leaving::GaveUp;
            let verdict = loop {
                if let Some((_, verdict)) = mailbox.receive().await.into_iter().find(|(to, _)| *to == number)
                {
                    break verdict;
                }
            };
            if let Verdict::Refused(refusal) = verdict {
                return Err(refusal);
            }
            // A grant expires if this thread has stood still.
            if let Some(slot) = self.claim(place.ticket, caller.service, clock::now()) {
                return Ok(slot);
            }
        }
        Err(Refusal::QueueFull)
    }

    /// Ends the grants and waits whose time is up. Returns whether requests wait. Call it several times a second.
    pub fn tick(&self, now: Mono) -> bool {
        self.change(|queue| {
            queue.tick(now);
            queue.waiting() > 0
        })
    }

    #[inline]
    fn slot(self: &Arc<Self>, service: u64, waited: Duration, started: Mono) -> Slot {
        let job = Job { service, waited, started, abandoned_at: None };
        Slot { slots: Arc::clone(self), job, abandoned_at: AtomicU64::new(0) }
    }

    #[inline]
    fn change<T>(&self, change: impl FnOnce(&mut SlotQueue<(Arc<Mailbox>, u32)>) -> T) -> T {
        let mut queue = lock(&self.queue);
        let changed = change(&mut queue);
        self.metrics.set(queue.taken(), if self.is_limited() { queue.limit() } else { 0 });
        let verdicts = queue.take_verdicts();
        // Waking another thread is a system call.
        drop(queue);
        for ((mailbox, number), verdict) in verdicts {
            lock(&mailbox.verdicts).push((number, verdict));
            mailbox.arrived.notify_one();
        }
        changed
    }
}

impl Slot {
    /// Whether its request had to wait for it.
    #[inline]
    pub fn has_waited(&self) -> bool {
        !self.job.waited.is_zero()
    }

    /// Records that the application works on for a client that has left.
    pub fn note_abandoned(&self, now: Mono) {
        self.abandoned_at.store(now.as_nanos(), Relaxed);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let abandoned_at = *self.abandoned_at.get_mut();
        let job =
            Job { abandoned_at: (abandoned_at != 0).then_some(Mono::from_nanos(abandoned_at)), ..self.job };
        self.slots.change(|queue| queue.release(&job, clock::now()));
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.slots.change(|queue| queue.leave(self.ticket, self.leaving, clock::now()));
    }
}

#[inline]
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
