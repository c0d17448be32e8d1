//! Overload state of the process, shared by all workers: active actions, requests per listener, connection rates.

use std::{
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU8, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{
    listener_load::{ListenerLoad, ListenerPermit},
    sweeper::TICK,
};
use crate::message::framing::ConnState;
use outrigger_policy::overload::{Action, Actions};
use outrigger_snapshot::{ConcurrencySlot, Slot};
use outrigger_telemetry::metrics::OverloadMetrics;
use outrigger_types::{Direction, Mono, Priority};

/// Overload state, shared by the workers and the control plane: the active actions, and when each worker last made
/// progress.
#[derive(Debug)]
pub struct Pressure {
    actions: AtomicU8,
    /// Nanoseconds of [`Mono`]; zero until the worker's first tick.
    ticks: Vec<AtomicU64>,
    /// By worker and group of clients: since when its longest idle connection is idle, in nanoseconds; the maximum without one.
    idle_since: Vec<[AtomicU64; 3]>,
    /// Number of connections that have found their listener full.
    overflows: AtomicU64,
    listeners: [Arc<ListenerLoad>; 2],
    metrics: OverloadMetrics,
}

/// What a request holds from its admission to its end.
#[derive(Default)]
pub(crate) struct Admitted {
    /// Its slot in the adaptive concurrency limit.
    pub(crate) slot: Option<ConcurrencySlot>,
    /// Its slot in the fixed limit. Its connection to the application may keep that for longer.
    pub(crate) fixed_slot: Option<Rc<Slot>>,
    pub(crate) _listener: Option<ListenerPermit>,
}

impl Pressure {
    /// Creates the state for this many workers, without active actions.
    pub fn new(workers: usize, metrics: OverloadMetrics) -> Arc<Self> {
        let ticks = (0..workers).map(|_| AtomicU64::new(0)).collect();
        let idle_since = (0..workers).map(|_| [u64::MAX; 3].map(AtomicU64::new)).collect();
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

    /// Records since when the longest idle connection of `worker` in the group with this index is idle.
    pub(crate) fn set_idle_since(&self, worker: usize, group: usize, since: Option<Mono>) {
        if let Some(groups) = self.idle_since.get(worker) {
            groups[group].store(since.map_or(u64::MAX, Mono::as_nanos), Relaxed);
        }
    }

    /// Returns the worker with the longest idle connection in the group with this index, if there is one.
    pub(crate) fn longest_idle_worker(&self, group: usize) -> Option<usize> {
        let since = self.idle_since.iter().map(|groups| groups[group].load(Relaxed));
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

    fn actions(&self) -> Actions {
        Actions::from_bits(self.actions.load(Relaxed))
    }

    /// Returns the counts of the inbound or the outbound listener.
    pub(crate) fn listener(&self, side: Direction) -> &Arc<ListenerLoad> {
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
}
