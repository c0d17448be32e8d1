//! The process: its tasks, and its state: readiness, the running configuration, the result of the last reload.

use std::{
    fmt::Display,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

use tokio::sync::watch;

use super::{progress::ProgressBoard, recent_counts::LastMinute, records::SharedView};
use crate::{
    config::Bundle,
    proxy::{RecentRequests, StartupGate},
    rt::{Drain, DrainWatch, Phase, Spawner, Tasks, clock},
    store::core::key::Revision,
    telemetry::metrics::Registry,
    types::Mono,
};

/// What each part of the sidecar needs to start its tasks of the control plane.
pub(super) struct Process {
    pub(super) state: Arc<ProcessState>,
    pub(super) registry: Arc<Registry>,
    pub(super) drain: Drain,
    pub(super) tasks: Tasks,
    /// The thread of the mesh. Heartbeats and votes run there, so that they do not wait for the rest.
    pub(super) mesh_thread: Spawner,
}

impl Process {
    /// Spawns `work` as the task `name`, which is dropped when the shutdown reaches `phase`.
    pub(super) fn spawn_until(
        &mut self,
        phase: Phase,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.tasks.spawn(name, run_until(self.drain.watch(), phase, work));
    }
}

/// Runs `work`, and drops it when the shutdown reaches `phase`.
pub(super) async fn run_until(mut drain: DrainWatch, phase: Phase, work: impl Future<Output = ()>) {
    tokio::select! {
        () = drain.reached(phase) => {}
        () = work => {}
    }
}

/// State that the reloader and the admin API share.
#[derive(Debug)]
pub(crate) struct ProcessState {
    /// When the process started.
    pub(crate) started: SystemTime,
    pub(crate) started_mono: Mono,
    pub(crate) drain: DrainWatch,
    /// Whether clients are accepted.
    pub(crate) opening: Arc<StartupGate>,
    /// Progress of the canaries and rollouts that this sidecar advances.
    pub(crate) canaries: ProgressBoard,
    /// Counts of recent requests.
    pub(crate) last_minute: LastMinute,
    /// A sample of the application's recent requests.
    pub(crate) recent: Arc<RecentRequests>,
    running: Mutex<Running>,
    /// Revision of the applied shared configuration.
    served: watch::Sender<Revision>,
}

/// The state that changes.
#[derive(Clone, Debug)]
pub(crate) struct Running {
    pub(crate) bundle: Arc<Bundle>,
    pub(crate) hash: String,
    pub(crate) loaded: SystemTime,
    pub(crate) generation: u64,
    /// Whether all sockets are bound, and the services of the routes were found or the wait for them is over.
    pub(crate) ready: bool,
    /// Whether every request is rejected, because the process is out of memory or a worker is stuck.
    pub(crate) overloaded: bool,
    pub(crate) inbound: Option<SocketAddr>,
    pub(crate) outbound: Option<SocketAddr>,
    pub(crate) tcp: Vec<(Arc<str>, SocketAddr)>,
    pub(crate) last_reload: Option<LastReload>,
    /// When the file became unreadable, and why; `None` if it can be read.
    pub(crate) unreadable: Option<(SystemTime, String)>,
    /// Changed keys of the file that require a restart.
    pub(crate) pending_restart: Vec<String>,
    /// The shared configuration.
    pub(crate) shared: Arc<SharedView>,
}

/// Result of the last reload.
#[derive(Clone, Debug)]
pub(crate) struct LastReload {
    pub(crate) at: SystemTime,
    pub(crate) trigger: &'static str,
    /// The error, as `outrigger check` prints it; `None` after a success.
    pub(crate) error: Option<String>,
}

impl ProcessState {
    /// Creates the state of a process that starts now.
    pub(crate) fn new(bundle: Arc<Bundle>, hash: String, shared: SharedView, drain: DrainWatch) -> Self {
        let wall = clock::wall();
        let waits = bundle.store.as_ref().is_some_and(|store| store.wait_for_rules);
        let revision = shared.revision;
        let running = Running {
            bundle,
            hash,
            loaded: wall,
            generation: 0,
            ready: false,
            overloaded: false,
            inbound: None,
            outbound: None,
            tcp: Vec::new(),
            last_reload: None,
            unreadable: None,
            pending_restart: Vec::new(),
            shared: Arc::new(shared),
        };
        Self {
            started: wall,
            started_mono: clock::now(),
            drain,
            opening: Arc::new(StartupGate::new(waits)),
            canaries: ProgressBoard::default(),
            last_minute: LastMinute::default(),
            recent: Arc::default(),
            running: Mutex::new(running),
            served: watch::Sender::new(revision),
        }
    }

    /// Returns a copy of the changing state.
    pub(crate) fn running(&self) -> Running {
        self.lock().clone()
    }

    /// Changes the state.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Running)) {
        let mut running = self.lock();
        change(&mut running);
        let revision = running.shared.revision;
        self.served.send_if_modified(|served| std::mem::replace(served, revision) != revision);
    }

    /// Records whether the file can be read. It may be missing for a moment while it is replaced.
    pub(crate) fn record_read_result(&self, error: Option<&impl Display>) {
        let mut running = self.lock();
        let since = running.unreadable.take().map(|(since, _)| since);
        running.unreadable = error.map(|error| (since.unwrap_or_else(clock::wall), error.to_string()));
    }

    /// Revision of the shared configuration that requests are served with.
    pub(crate) fn served(&self) -> watch::Receiver<Revision> {
        self.served.subscribe()
    }

    /// Why the process is not ready; `None` if it is.
    pub(crate) fn not_ready_reason(&self) -> Option<&'static str> {
        if self.drain.phase() > Phase::Running {
            return Some("draining");
        }
        let running = self.lock();
        match (running.ready, running.overloaded) {
            (false, _) => Some("starting"),
            (true, true) => Some("overloaded"),
            (true, false) => None,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Running> {
        // Each field is replaced as a whole, so a panic elsewhere leaves a valid state.
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
