//! The limits of one endpoint that all workers share: how many connections are open, and which requests wait for one. Knows
//! no protocol; `h1` and `h2` decide what a worker can offer to a waiting request (ADR 0002).
//!
//! With any number of workers:
//!
//! - A permit is issued only while fewer than `max_connections` exist.
//! - Waiting requests are served in the order of their arrival.
//! - A pool that has something to offer while a request waits has been alerted. So reusing a connection reads nothing that
//!   is shared: the pool asks the quota only after an alert, until nobody waits any more.
//! - A request is refused for a full queue only after all alerts were answered, and so never beside an idle connection.

use std::{
    cell::Cell,
    collections::BTreeMap,
    rc::Rc,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::{sync::oneshot, task::AbortHandle};

use super::EndpointPool;
use outrigger_snapshot::{Cluster, Limits};

/// The connections of the process to one endpoint, with one version of HTTP. `T` is what a worker can offer to another.
pub(super) struct Quota<T>(Mutex<State<T>>);

struct State<T> {
    /// The limits of the latest request, because code that frees a connection has no snapshot.
    max_connections: u32,
    max_pending: u32,
    permits: u32,
    /// The permits whose connection has been opened.
    established: u32,
    queue: BTreeMap<u64, Waiter<T>>,
    next_ticket: u64,
    /// Requests that wait outside of `queue`, each with a [`Place`].
    places: usize,
    /// Pools that keep what they release. Empty while a request waits, or while there are too many permits.
    subscribers: Vec<oneshot::Sender<Alert<T>>>,
    unanswered_alerts: usize,
}

/// What a waiting request receives.
pub(super) enum Grant<T> {
    /// Permission to open a connection.
    Open(Permit<T>),
    /// What a pool has offered.
    Offer(T),
    /// `max_pending_requests` others are waiting.
    QueueFull,
    /// A connection could not be opened, and there is no other.
    Failed,
}

/// A request in the queue.
pub(super) struct Waiter<T> {
    cluster: Arc<Cluster>,
    grant: oneshot::Sender<Grant<T>>,
}

impl<T> Waiter<T> {
    /// If the request was cancelled meanwhile, `grant` is dropped, which passes its permit on.
    pub(super) fn give(self, grant: Grant<T>) {
        drop(self.grant.send(grant));
    }
}

impl<T> Default for Quota<T> {
    fn default() -> Self {
        Self(Mutex::new(State {
            max_connections: u32::MAX,
            max_pending: u32::MAX,
            permits: 0,
            established: 0,
            queue: BTreeMap::new(),
            next_ticket: 0,
            places: 0,
            subscribers: Vec::new(),
            unanswered_alerts: 0,
        }))
    }
}

impl<T> Quota<T> {
    /// Returns a permit; `None` at the limit.
    pub(super) fn try_acquire(self: &Arc<Self>, cluster: &Cluster) -> Option<Permit<T>> {
        let mut state = self.lock();
        state.follow(cluster);
        let has_room = state.queue.is_empty() && state.permits < state.max_connections;
        state.permits += u32::from(has_room);
        self.settle(state);
        has_room.then(|| Permit::new(self))
    }

    /// Waits in the queue, without a time limit. Cancel-safe.
    pub(super) async fn wait(self: &Arc<Self>, cluster: &Arc<Cluster>) -> Grant<T> {
        let (grant, granted) = oneshot::channel();
        let _ticket = self.enqueue(Waiter { cluster: Arc::clone(cluster), grant });
        granted.await.unwrap_or(Grant::Failed)
    }

    /// Counts a request that waits for a connection which its own worker is opening; `None` if too many are waiting.
    pub(super) fn try_take_place(&self, limits: &Limits) -> Option<Place<'_, T>> {
        let mut state = self.lock();
        if state.pending() >= limits.max_pending_requests as usize {
            return None;
        }
        state.places += 1;
        Some(Place(self))
    }

    /// Takes the request that has waited longest out of the queue.
    pub(super) fn next_waiter(&self) -> Option<Waiter<T>> {
        self.lock().queue.pop_first().map(|(_, waiter)| waiter)
    }

    /// Called when a connection could not be opened. If no worker has one, all waiting requests fail: each would otherwise
    /// wait for its turn at the same failure.
    pub(super) fn on_connect_failure(&self) {
        let mut state = self.lock();
        if state.established > 0 {
            return;
        }
        let queue = std::mem::take(&mut state.queue);
        drop(state);
        queue.into_values().for_each(|waiter| waiter.give(Grant::Failed));
    }

    fn enqueue(self: &Arc<Self>, waiter: Waiter<T>) -> Ticket<'_, T> {
        let mut state = self.lock();
        state.follow(&waiter.cluster);
        let number = state.next_ticket;
        state.next_ticket += 1;
        state.queue.insert(number, waiter);
        self.settle(state);
        Ticket { quota: self, number }
    }

    /// Restores the rules of this module after a change of `state`.
    fn settle(self: &Arc<Self>, mut state: MutexGuard<'_, State<T>>) {
        let mut permitted = Vec::new();
        while state.permits < state.max_connections
            && let Some((_, waiter)) = state.queue.pop_first()
        {
            state.permits += 1;
            permitted.push(waiter);
        }
        let mut alerted = Vec::new();
        if state.demand().is_some() {
            alerted = std::mem::take(&mut state.subscribers);
            state.unanswered_alerts += alerted.len();
        }
        let mut refused = Vec::new();
        while state.unanswered_alerts == 0
            && state.pending() > state.max_pending as usize
            && let Some((_, waiter)) = state.queue.pop_last()
        {
            refused.push(waiter);
        }
        // A permit or an alert that finds no receiver takes the lock when it is dropped.
        drop(state);
        for waiter in permitted {
            waiter.give(Grant::Open(Permit::new(self)));
        }
        for subscriber in alerted {
            drop(subscriber.send(Alert(Arc::clone(self))));
        }
        for waiter in refused {
            waiter.give(Grant::QueueFull);
        }
    }

    /// Held only to count and to queue, never across a system call.
    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> State<T> {
    fn follow(&mut self, cluster: &Cluster) {
        let limits = &cluster.params.limits;
        let current = cluster.live.max_connections().filter(|_| limits.max_connections != UNLIMITED);
        self.max_connections = current.unwrap_or(limits.max_connections);
        self.max_pending = limits.max_pending_requests;
    }

    fn pending(&self) -> usize {
        self.queue.len() + self.places
    }

    fn demand(&self) -> Option<Demand> {
        if self.permits > self.max_connections {
            return Some(Demand::Close);
        }
        self.queue.first_key_value().map(|(_, waiter)| Demand::Offer(Arc::clone(&waiter.cluster)))
    }
}

/// Permission for one connection. Dropping it passes the permission to the next request in the queue.
pub(super) struct Permit<T> {
    quota: Arc<Quota<T>>,
    is_established: bool,
}

impl<T> Permit<T> {
    /// For a permit that `quota` has counted.
    fn new(quota: &Arc<Quota<T>>) -> Self {
        Self { quota: Arc::clone(quota), is_established: false }
    }

    /// Records that its connection is open, for [`Quota::on_connect_failure`].
    pub(super) fn establish(mut self) -> Self {
        self.quota.lock().established += 1;
        self.is_established = true;
        self
    }
}

impl<T> Drop for Permit<T> {
    fn drop(&mut self) {
        let mut state = self.quota.lock();
        state.permits -= 1;
        state.established -= u32::from(self.is_established);
        self.quota.settle(state);
    }
}

/// Counts a request towards `max_pending_requests` until it is dropped.
pub(super) struct Place<'q, T>(&'q Quota<T>);

impl<T> Drop for Place<'_, T> {
    fn drop(&mut self) {
        self.0.lock().places -= 1;
    }
}

/// Takes a cancelled request out of the queue.
struct Ticket<'q, T> {
    quota: &'q Quota<T>,
    number: u64,
}

impl<T> Drop for Ticket<'_, T> {
    fn drop(&mut self) {
        let waiter = self.quota.lock().queue.remove(&self.number);
        // After the lock is released: it may hold the last reference to its service.
        drop(waiter);
    }
}

/// Tells a pool that there is a [`Demand`]. Dropping it answers that the pool has offered what it has.
struct Alert<T>(Arc<Quota<T>>);

impl<T> Drop for Alert<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.unanswered_alerts -= 1;
        self.0.settle(state);
    }
}

/// What a quota asks of the pools.
pub(super) enum Demand {
    /// To close a connection, because a reload has lowered the limit.
    Close,
    /// To serve the next waiting request, which has this configuration of the service.
    Offer(Arc<Cluster>),
}

/// What the pool of one worker knows of a quota.
pub(super) struct Share<T> {
    pub(super) quota: Arc<Quota<T>>,
    /// `max_connections` of this worker's last request.
    max_connections: Cell<u32>,
    /// Whether there may be a demand. Otherwise the pool gets an alert when there is one.
    is_alerted: Cell<bool>,
    /// The task that waits for the alert.
    subscription: Cell<Option<AbortHandle>>,
}

impl<T: 'static> Share<T> {
    pub(super) fn new(quota: Arc<Quota<T>>, may_be_limited: bool) -> Self {
        Self {
            quota,
            max_connections: Cell::new(UNLIMITED),
            is_alerted: Cell::new(may_be_limited),
            subscription: Cell::default(),
        }
    }

    /// Takes note of a reload. Otherwise a lower limit would have no effect while the open connections suffice.
    #[inline]
    pub(super) fn follow(&self, cluster: &Cluster) {
        let max_connections = cluster.params.limits.max_connections;
        if self.max_connections.replace(max_connections) != max_connections {
            let mut state = self.quota.lock();
            state.follow(cluster);
            self.quota.settle(state);
        }
    }

    /// Whether [`Self::demand`] may return one.
    #[inline]
    pub(super) fn is_alerted(&self) -> bool {
        self.is_alerted.get()
    }

    /// Returns what the quota asks of `pool`. After `None`, `serve` is called as soon as it asks for something.
    #[expect(
        clippy::disallowed_methods,
        reason = "one per share on the worker's runtime, aborted when the share is dropped"
    )]
    pub(super) fn demand(&self, pool: &Rc<EndpointPool>, serve: fn(&Rc<EndpointPool>)) -> Option<Demand> {
        if !self.is_alerted.get() {
            return None;
        }
        let mut state = self.quota.lock();
        if let Some(demand) = state.demand() {
            return Some(demand);
        }
        let (subscriber, alert) = oneshot::channel();
        // Those of dropped pools are only removed when the buffer would grow.
        if state.subscribers.len() == state.subscribers.capacity() {
            state.subscribers.retain(|subscriber| !subscriber.is_closed());
        }
        state.subscribers.push(subscriber);
        drop(state);
        self.is_alerted.set(false);
        let pool = Rc::downgrade(pool);
        let task = tokio::task::spawn_local(async move {
            let Ok(_alert) = alert.await else { return };
            if let Some(pool) = pool.upgrade() {
                serve(&pool);
            }
        });
        self.subscription.set(Some(task.abort_handle()));
        None
    }

    /// Must be the first step of the function that [`Self::demand`] calls back.
    pub(super) fn on_alert(&self) {
        self.is_alerted.set(true);
    }
}

impl<T> Drop for Share<T> {
    fn drop(&mut self) {
        if let Some(task) = self.subscription.take() {
            task.abort();
        }
    }
}

/// `max_connections` of the local application and of original destinations. No file can set it.
pub(super) const UNLIMITED: u32 = u32::MAX;
