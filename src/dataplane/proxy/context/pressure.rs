//! Overload state of the process, shared by all workers: active actions, requests per listener, connection rates.

use std::{
    rc::Rc,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::sweeper::TICK;
use crate::message::framing::ConnState;
use outrigger_policy::{
    limit::{FullAt, LimitResult},
    overload::{Action, Actions},
};
use outrigger_snapshot::{ConcurrencySlot, Slot, listeners::ListenersParams};
use outrigger_telemetry::metrics::OverloadMetrics;
use outrigger_types::{Direction, Mono, Priority};

/// Overload state, shared by the workers and the control plane: the active actions, and when each worker last made
/// progress.
#[derive(Debug)]
pub struct Pressure {
    actions: AtomicU8,
    /// Nanoseconds of [`Mono`]; zero until the worker's first tick.
    ticks: Vec<AtomicU64>,
    /// By worker and side: since when its longest idle connection is idle, in nanoseconds; the maximum without one.
    idle_since: Vec<[AtomicU64; 2]>,
    /// Number of connections that have found their listener full.
    overflows: AtomicU64,
    listeners: [ListenerLoad; 2],
    metrics: OverloadMetrics,
}

/// Counts per listener, over all workers.
#[derive(Debug, Default)]
struct ListenerLoad {
    requests: AtomicU32,
    rate: Mutex<Option<FullAt>>,
}

/// A request in flight on a listener; dropping it ends the count.
pub(crate) struct ListenerPermit(Arc<Pressure>, Direction);

/// What a request holds from its admission to its end.
#[derive(Default)]
pub(crate) struct Admitted {
    /// Its slot in the adaptive concurrency limit.
    pub(crate) slot: Option<ConcurrencySlot>,
    /// Its slot in the fixed limit. Its connection to the application may keep that for longer.
    pub(crate) fixed_slot: Option<Rc<Slot>>,
    pub(crate) _listener: Option<ListenerPermit>,
}

impl Drop for ListenerPermit {
    fn drop(&mut self) {
        self.0.listener(self.1).requests.fetch_sub(1, Relaxed);
    }
}

impl Pressure {
    /// Creates the state for this many workers, without active actions.
    pub fn new(workers: usize, metrics: OverloadMetrics) -> Arc<Self> {
        let ticks = (0..workers).map(|_| AtomicU64::new(0)).collect();
        let idle_since = (0..workers).map(|_| [u64::MAX; 2].map(AtomicU64::new)).collect();
        Arc::new(Self {
            actions: AtomicU8::new(0),
            ticks,
            idle_since,
            overflows: AtomicU64::new(0),
            listeners: Default::default(),
            metrics,
        })
    }

    /// Sets the active actions.
    pub fn set(&self, actions: Actions) {
        self.actions.store(actions.bits(), Relaxed);
    }

    /// Returns the delay of the slowest worker.
    pub fn lag(&self, now: Mono) -> Duration {
        let ticks = self.ticks.iter().map(|tick| tick.load(Relaxed)).filter(|tick| *tick > 0);
        ticks.map(|tick| now.since(Mono::from_nanos(tick)).saturating_sub(TICK)).max().unwrap_or_default()
    }

    /// Returns how many connections have found their listener at its `max_connections`.
    pub fn overflows(&self) -> u64 {
        self.overflows.load(Relaxed)
    }

    /// Counts such a connection.
    pub(crate) fn record_overflow(&self) {
        self.overflows.fetch_add(1, Relaxed);
    }

    /// Records since when the longest idle connection of `worker` on `side` is idle.
    pub(crate) fn set_idle_since(&self, worker: usize, side: Direction, since: Option<Mono>) {
        if let Some(sides) = self.idle_since.get(worker) {
            sides[side as usize].store(since.map_or(u64::MAX, Mono::as_nanos), Relaxed);
        }
    }

    /// Returns the worker with the longest idle connection on `side`, if there is one.
    pub(crate) fn longest_idle_worker(&self, side: Direction) -> Option<usize> {
        let since = self.idle_since.iter().map(|sides| sides[side as usize].load(Relaxed));
        since.zip(0..).min().filter(|(since, _)| *since < u64::MAX).map(|(_, worker)| worker)
    }

    /// Records that the worker is responsive.
    /// [`Mono::ZERO`] means that it rests, and cannot be late.
    pub(crate) fn tick(&self, worker: usize, now: Mono) {
        if let Some(tick) = self.ticks.get(worker) {
            tick.store(now.as_nanos(), Relaxed);
        }
    }

    /// Whether accepting connections is suspended.
    pub(crate) fn stops_accepting(&self) -> bool {
        self.actions().contains(Action::StopAccepting)
    }

    /// Whether a new connection is within its listener's rate limit.
    pub(crate) fn allows_connection(&self, side: Direction, limits: &ListenersParams, now: Mono) -> bool {
        let Some(rate) = &limits.connection_rate else { return true };
        let mut state = self.listener(side).rate.lock().unwrap_or_else(PoisonError::into_inner);
        matches!(rate.check(&mut state, now), LimitResult::Allowed { .. })
    }

    fn actions(&self) -> Actions {
        Actions::from_bits(self.actions.load(Relaxed))
    }

    fn listener(&self, side: Direction) -> &ListenerLoad {
        &self.listeners[side as usize]
    }

    /// Rejects requests according to the active actions, and returns the reason.
    pub(crate) fn check(&self, connection: &ConnState, priority: Priority) -> Result<(), &'static str> {
        let actions = self.actions();
        if actions.is_empty() {
            return Ok(());
        }
        if actions.contains(Action::StopKeepAlive) {
            connection.request_graceful();
        }
        let shed = actions.contains(Action::ShedLowPriority) && priority == Priority::Sheddable;
        let action = match (actions.contains(Action::RefuseRequests), shed) {
            (true, _) => Action::RefuseRequests,
            (false, true) => Action::ShedLowPriority,
            (false, false) => return Ok(()),
        };
        self.metrics.record_shed(action as usize);
        Err("overload")
    }

    /// Counts a request on its listener. Returns the reason if the limit is reached.
    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        side: Direction,
        max: u32,
    ) -> Result<Option<ListenerPermit>, &'static str> {
        if max == 0 {
            return Ok(None);
        }
        // Counted first, then checked: if two requests compete for the last slot, only one may get it.
        let before = self.listener(side).requests.fetch_add(1, Relaxed);
        let permit = ListenerPermit(Arc::clone(self), side);
        if before < max { Ok(Some(permit)) } else { Err("max_requests") }
    }
}
