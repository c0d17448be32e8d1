//! The process: its tasks, and its state: readiness, the running configuration, the result of the last reload.

use std::{
    collections::BTreeSet,
    fmt::Display,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::{changes::Change, records::SharedView, tenants::Tenants};
use outrigger_api::sidecar::ScrapeTarget;
use outrigger_config::Config;
use outrigger_identity::operators::Operators;
use outrigger_identity::{Validity, ca::Deadline, edge::EdgeTls};
use outrigger_journal::Journal;
use outrigger_rt::{Drain, DrainWatch, Phase, Spawner, Tasks, clock};
use outrigger_snapshot::{Clients, StartupGate, recent_requests::RecentRequests};
use outrigger_store_core::{key::Revision, stamps::memory::Memory};
use outrigger_telemetry::metrics::Registry;
use outrigger_types::Mono;

/// What each part of the sidecar needs to start its tasks of the control plane.
pub struct Process {
    /// The state of the process.
    pub state: Arc<ProcessState>,
    /// The metrics.
    pub registry: Arc<Registry>,
    /// The phase of the shutdown.
    pub drain: Drain,
    /// Owner of the tasks, which joins them at the end.
    pub tasks: Tasks,
    /// The thread of the mesh. Heartbeats and votes run there, so that they do not wait for the rest.
    pub mesh_thread: Spawner,
}

impl Process {
    /// Spawns `work` as the task `name`, which is dropped when the shutdown reaches `phase`.
    pub fn spawn_until(
        &mut self,
        phase: Phase,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.tasks.spawn(name, run_until(self.drain.watch(), phase, work));
    }
}

/// Runs `work`, and drops it when the shutdown reaches `phase`.
pub async fn run_until(mut drain: DrainWatch, phase: Phase, work: impl Future<Output = ()>) {
    tokio::select! {
        () = drain.reached(phase) => {}
        () = work => {}
    }
}

/// State that the reloader and the admin API share.
#[derive(Debug)]
pub struct ProcessState {
    /// When the process started.
    pub started: SystemTime,
    /// The same instant on the monotonic clock.
    pub started_mono: Mono,
    /// The phase of the shutdown.
    pub drain: DrainWatch,
    /// Whether clients are accepted.
    pub opening: Arc<StartupGate>,
    /// The clients of the listeners.
    pub clients: Arc<Clients>,
    /// Makes the sidecar announce its facts in the mesh now, not at the next interval.
    pub facts_changed: Notify,
    /// A sample of the application's recent requests.
    pub recent: Arc<RecentRequests>,
    /// Failed and slow requests, and those that somebody watches.
    pub journal: Arc<Journal>,
    /// Which members are pods.
    pub tenants: Tenants,
    /// Who may change the mesh, or read all of it.
    pub operators: Operators,
    running: Mutex<Running>,
    /// Revision of the applied shared configuration.
    served: watch::Sender<Revision>,
}

/// The state that changes.
#[derive(Clone, Debug)]
pub struct Running {
    /// The effective configuration.
    pub bundle: Arc<Config>,
    /// Hash of the file.
    pub hash: String,
    /// When the file was last applied.
    pub loaded: SystemTime,
    /// Generation of the snapshot.
    pub generation: u64,
    /// What the start waits for; `None` from the moment the sidecar is ready.
    pub awaited: Option<String>,
    /// Whether the application is a command of this process that has not begun to listen.
    pub awaits_application: bool,
    /// Whether the previous process has handed over its listeners.
    pub has_inherited_sockets: bool,
    /// Since when callers are asked to use other instances.
    pub draining_since: Option<Mono>,
    /// Whether every request is rejected, because the process is out of memory or a worker is stuck.
    pub overloaded: bool,
    /// Whether the process was short of file descriptors recently.
    pub lacks_descriptors: bool,
    /// Whether a client has recently found a listener at its `max_connections`.
    pub has_full_listener: bool,
    /// What the firewall captures.
    pub capture: CaptureState,
    /// Whether the firewall sends callers through the sidecar.
    pub inbound_capture: InboundCapture,
    /// Whether another program of this pod has the sidecar's user, whose calls are not captured.
    pub is_user_shared: bool,
    /// Bound address of the inbound listener.
    pub inbound: Option<SocketAddr>,
    /// Bound address of the outbound listener.
    pub outbound: Option<SocketAddr>,
    /// Bound addresses of the TCP listeners, by name.
    pub tcp: Vec<(Arc<str>, SocketAddr)>,
    /// The same for the entry points, each with its TLS.
    pub http: Vec<(Arc<str>, SocketAddr, Option<Arc<EdgeTls>>)>,
    /// `None` before the first reload.
    pub last_reload: Option<LastReload>,
    /// When the file became unreadable, and why; `None` if it can be read.
    pub unreadable: Option<(SystemTime, String)>,
    /// Changed keys of the file that require a restart.
    pub pending_restart: Vec<String>,
    /// Why this server cannot follow its Kubernetes cluster.
    pub kubernetes_problems: Vec<String>,
    /// Pods whose sidecars run and are no members, as `NAMESPACE/NAME`. Only the leader of the servers knows them.
    pub pods_outside: Vec<String>,
    /// Describes a node or zone that has most voters, although they could be spread. Only the leader of the servers knows it.
    pub crowded_servers: Option<String>,
    /// Sorted by name. Only servers know them.
    pub absent_machines: Arc<[AbsentMachine]>,
    /// Machines that this server has not heard from since its start, until they count as absent.
    pub unheard_machines: Arc<[AbsentMachine]>,
    /// Where the metrics of absent machines were, and of machines that may yet turn out to be absent. `None` except on servers.
    pub absent_targets: Option<Arc<[ScrapeTarget]>>,
    /// The certificate files for TLS with parties outside of the mesh.
    pub certificate_files: Arc<[CertificateFiles]>,
    /// The roots in the entries for tasks, each with its key. Only servers know them.
    pub issuer_roots: Arc<[(String, Validity)]>,
    /// Of invitations and absent machines. Only servers know them.
    pub deadlines: Arc<[Deadline]>,
    /// The shared configuration.
    pub shared: Arc<SharedView>,
    /// What the sidecar remembers of the store's past, and which entries it keeps against the store.
    pub memory: Arc<Memory>,
    /// The latest changes that concern this sidecar, the newest first.
    pub changes: Arc<[Change]>,
}

impl Running {
    /// Whether there is a list of allowed hosts, but the firewall does not redirect the connections that it is about.
    pub fn is_list_pending(&self) -> bool {
        self.bundle.directory.local.egress.is_some()
            && self.bundle.listeners.dns.is_some()
            && !self.capture.takes_hosts
    }

    /// The name of the policy that has such a list.
    pub fn pending_policy(&self) -> Option<&str> {
        self.bundle.directory.local.egress.as_ref().filter(|_| self.is_list_pending())?.policy.as_deref()
    }
}

/// How far the firewall's rules follow the sidecar. Only a sidecar with `listeners.dns` knows.
#[derive(Clone, Debug, Default)]
pub struct CaptureState {
    /// Whether there is a list of allowed hosts, and connections to all hosts are redirected.
    pub takes_hosts: bool,
    /// Since when connections to some members are not redirected.
    pub lacks_members_since: Option<Mono>,
    /// The local ports that are not redirected, besides those that never are. `None` if that is not known.
    pub open_ports: Option<Vec<u16>>,
    /// When the firewall last stopped the call of a container to a member, in seconds since 1970.
    pub container_stopped_at: Option<u64>,
    /// The addresses that were called then.
    pub stopped_addresses: Vec<std::net::IpAddr>,
    /// Whether a list of hosts is held back, because the machine's firewall would not see the destinations of its calls.
    pub holds_hosts_back: bool,
    /// A rule of that firewall which the calls of the list miss, or would miss.
    pub missed_rule: Option<outrigger_net::capture::MissedRule>,
}

/// What the sidecar has last found out about the firewall rules in front of its application.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum InboundCapture {
    /// Nothing contradicts the configuration.
    #[default]
    AsConfigured,
    /// Another sidecar of this machine captures all of its ports.
    ByNeighbour,
    /// The rules are gone.
    Gone,
    /// There are no rules for IPv6, because the tools have failed.
    WithoutIpv6,
    /// Test connections have reached these ports past the rules.
    Leaking(BTreeSet<u16>),
}

/// A lasting machine that takes no part in the mesh, although it has not been removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AbsentMachine {
    /// Its name as a member.
    pub node: String,
    /// Its service.
    pub service: String,
    /// Its last gossip address; may be empty.
    pub address: String,
    /// When a server first missed it, in seconds since 1970.
    pub since: u64,
    /// The ID of the invitation with which it has joined; empty if that is not known.
    pub invitation: String,
    /// Whether it is a server.
    pub is_server: bool,
}

/// Certificate files that are used together.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    /// The first key of the configuration that names them.
    pub key: String,
    /// Of the certificates that were last usable.
    pub validities: Vec<Validity>,
    /// Why the files cannot be used as they are now.
    pub problem: Option<String>,
}

/// Result of the last reload.
#[derive(Clone, Debug)]
pub struct LastReload {
    /// When it ended.
    pub at: SystemTime,
    /// What caused it.
    pub trigger: &'static str,
    /// The error, without the lines of the file; `None` after a success.
    pub error: Option<String>,
}

/// The services that shared rules and rate limits are for.
fn destinations(shared: &SharedView) -> impl Iterator<Item = String> {
    shared.records.iter().filter_map(|one| one.record.sole_destination())
}

impl ProcessState {
    /// Creates the state of a process that starts now.
    pub fn new(bundle: Arc<Config>, hash: String, shared: SharedView, drain: DrainWatch) -> Self {
        let wall = clock::wall();
        let waits = bundle.store.as_ref().is_some_and(|store| store.wait_for_rules);
        let (revision, tenants) = (shared.revision, Tenants::new(&bundle));
        let operators = Operators::new(bundle.admin.access.operator);
        let recent = Arc::<RecentRequests>::default();
        recent.missing.set_expected(destinations(&shared));
        let running = Running {
            bundle,
            hash,
            loaded: wall,
            generation: 0,
            awaited: Some("the listeners".to_owned()),
            awaits_application: false,
            has_inherited_sockets: false,
            draining_since: None,
            overloaded: false,
            lacks_descriptors: false,
            has_full_listener: false,
            capture: CaptureState::default(),
            inbound_capture: InboundCapture::default(),
            is_user_shared: false,
            inbound: None,
            outbound: None,
            tcp: Vec::new(),
            http: Vec::new(),
            last_reload: None,
            unreadable: None,
            pending_restart: Vec::new(),
            kubernetes_problems: Vec::new(),
            pods_outside: Vec::new(),
            crowded_servers: None,
            absent_machines: Arc::default(),
            unheard_machines: Arc::default(),
            absent_targets: None,
            certificate_files: Arc::default(),
            issuer_roots: Arc::default(),
            deadlines: Arc::default(),
            shared: Arc::new(shared),
            memory: Arc::default(),
            changes: Arc::default(),
        };
        Self {
            started: wall,
            started_mono: clock::now(),
            drain,
            opening: Arc::new(StartupGate::new(waits)),
            clients: Arc::default(),
            facts_changed: Notify::new(),
            recent,
            journal: Arc::default(),
            tenants,
            operators,
            running: Mutex::new(running),
            served: watch::Sender::new(revision),
        }
    }

    /// Returns a copy of the changing state.
    pub fn running(&self) -> Running {
        self.lock().clone()
    }

    /// Changes the state.
    pub fn update(&self, change: impl FnOnce(&mut Running)) {
        let mut running = self.lock();
        let shared = Arc::clone(&running.shared);
        change(&mut running);
        if !Arc::ptr_eq(&shared, &running.shared) {
            self.recent.missing.set_expected(destinations(&running.shared));
        }
        let revision = running.shared.revision;
        self.served.send_if_modified(|served| std::mem::replace(served, revision) != revision);
    }

    /// Records whether the file can be read. It may be missing for a moment while it is replaced.
    pub fn record_read_result(&self, error: Option<&impl Display>) {
        let mut running = self.lock();
        let since = running.unreadable.take().map(|(since, _)| since);
        running.unreadable = error.map(|error| (since.unwrap_or_else(clock::wall), error.to_string()));
    }

    /// Revision of the shared configuration that requests are served with.
    pub fn served(&self) -> watch::Receiver<Revision> {
        self.served.subscribe()
    }

    /// Whether callers are asked to use other instances.
    pub fn is_draining(&self) -> bool {
        self.drain.phase() > Phase::Running || self.lock().draining_since.is_some()
    }

    /// Why the process is not ready; `None` if it is.
    pub fn not_ready_reason(&self) -> Option<&'static str> {
        if self.is_draining() {
            return Some("draining");
        }
        let running = self.lock();
        match (running.awaited.is_none(), running.overloaded) {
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
