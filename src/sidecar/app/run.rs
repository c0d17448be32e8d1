//! `outrigger run`: starts the sidecar from its configuration, and shuts it down in a defined order.

use std::{collections::HashSet, ffi::OsString, sync::Arc, time::Duration};

use tokio::sync::watch;

use super::{
    admin_handlers,
    admin_sockets::{self, AdminSockets},
    capture,
    config_file::LoadedFile,
    kubernetes::{self, Kubernetes},
    mesh::{self, FactSources},
    overload,
    reload::Reloader,
    rpc_methods,
    startup::{RunError, RunParams},
    store::{self, OpenedStore},
};
use outrigger_admin::{self as admin};
use outrigger_certificates::{self as certificates, CertificateHandlers, Started};
use outrigger_changes::{
    Changes,
    leader::{Leader, Observations, canary, rollout},
    shared,
};
use outrigger_config::Config;
use outrigger_diagnostics::{self as diagnostics, span_export, status::conditions::Parts};
use outrigger_directory::{Directory, Publisher, dns::Resolver};
use outrigger_idempotency::ClaimManager;
use outrigger_identity::{MeshTls, edge::EdgeTls};
use outrigger_lifecycle::{self as lifecycle, Application, Launch, Lifecycle, MeshLink, Signals};
use outrigger_membership::{Handle, Membership};
use outrigger_net::KeptSockets;
use outrigger_process::{
    calls::MemberCalls,
    reload::ReloadHandle,
    state::{Process, ProcessState},
};
use outrigger_proxy::{DataPlane, PlaneParams, RunClaims, TcpListeners, health, jwks};
use outrigger_rt::{Drain, Phase, ReservedThread, Spawner, Tasks, clock, raise_descriptor_limit, random};
use outrigger_snapshot::{SnapshotCell, listeners::ListenersParams};
use outrigger_store::{Store, rule_key::RuleKey};
use outrigger_telemetry::{
    access_log::{AccessLog, AccessLogOwner},
    log::{self, LogHandle},
    metrics::{ConfigMetrics, CountedTasks, Registry, ReloadOutcome, ReloadTrigger, SharedMetrics},
    spans::SpanQueue,
};
use outrigger_types::Live;

/// Time limit for the end of the runtimes and of the access log.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for control tasks to end by themselves. Longer than the store takes at most: its leader waits two seconds
/// for a successor, and one for its replica to stop.
const TASK_JOIN_TIMEOUT: Duration = Duration::from_millis(3500);

/// Runs the sidecar until a signal stops it.
///
/// # Errors
/// See [`RunError`]; only before the sidecar serves.
pub fn run(params: &RunParams) -> Result<(), RunError> {
    run_with_command(params, &[]).map(drop)
}

/// As [`run`], and runs `command` as the application, unless it is empty. Returns the exit code.
///
/// # Errors
/// As [`run`].
pub fn run_with_command(params: &RunParams, command: &[OsString]) -> Result<u8, RunError> {
    raise_descriptor_limit();
    let launch = Launch::from_environment();
    let loaded = LoadedFile::read(params)?;
    let application = Application::new(command, &loaded.base.substituted_secrets());
    let bundle = loaded.override_with_command_line(loaded.base.bundle().clone());
    let log = log::init(&bundle.telemetry.log).map_err(RunError::start("cannot start the log"))?;
    let _last_lines = FlushOnDrop;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("control")
        .enable_all()
        .build()
        .map_err(RunError::start("cannot start the control runtime"))?;
    // Other members wait for its heartbeats, so nothing else may run on this thread.
    let is_standalone = bundle.mesh.is_none() && bundle.store.is_none();
    drop(bundle);
    let reserved = (!is_standalone).then(|| ReservedThread::start("mesh")).transpose();
    let reserved = reserved.map_err(RunError::start("cannot start the thread of the mesh"))?;
    let result = runtime.block_on(async {
        let _control_tasks = CountedTasks::of(runtime.handle());
        let _mesh_tasks = reserved.as_ref().map(|thread| CountedTasks::of(thread.handle()));
        let mesh_thread = reserved.as_ref().map_or_else(Spawner::current, ReservedThread::spawner);
        Box::pin(serve(loaded, Arc::new(log), mesh_thread, launch, application)).await
    });
    // Blocked lookups and file reads must not keep the process alive.
    if let Some(reserved) = reserved {
        reserved.shutdown(TASK_STOP_TIMEOUT);
    }
    runtime.shutdown_timeout(TASK_STOP_TIMEOUT);
    result
}

/// Writes the last lines of the log, however the run ends.
struct FlushOnDrop;

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        log::flush();
    }
}

/// `mesh_thread` is the thread for the mesh, if there is one.
async fn serve(
    mut file: LoadedFile,
    log: Arc<LogHandle>,
    mesh_thread: Spawner,
    launch: Launch,
    application: Option<Application>,
) -> Result<u8, RunError> {
    // First, so that a signal during the start does not kill the process half-way.
    let mut signals = Signals::listen().map_err(RunError::start("cannot listen to signals"))?;
    let saved = shared::load_local_copy(file.base.bundle());
    let (bundle, view) = file.bundle(&saved.records);
    let registry = Registry::new(bundle.telemetry.max_series_per_metric, workers(&bundle));
    registry.install_global();
    let (hash, drain) = (file.fingerprint.to_string(), Drain::default());
    let state = Arc::new(ProcessState::new(Arc::clone(&bundle), hash, view, drain.watch()));
    let access_log = AccessLog::start(bundle.telemetry.access_log.clone(), registry.access_log_dropped());
    let (access_log, access_owner) = access_log.map_err(RunError::start("cannot open the access log"))?;
    let admin_sockets = AdminSockets::bind(&bundle)?;
    let mut process = Process { state, registry, drain, tasks: Tasks::default(), mesh_thread };
    process.tasks.spawn("unsaved files", outrigger_rt::unsaved::retry(process.drain.watch()));

    let started = tokio::select! {
        started = start_identity(&bundle, &log, &admin_sockets, &mut process) => Some(started?),
        () = signals.recv_stop() => None,
    };
    let Some(started) = started else {
        process.drain.advance(Phase::Stopped);
        finish(process.tasks, access_owner).await;
        return Ok(application.as_ref().map_or(0, Application::exit_code));
    };
    // A large configuration must not stay in memory after its replacement.
    drop(bundle);
    if let Some(identity) = &started.identity {
        file.take_name(&identity.mesh.material().leaf.info, &process.state);
    }
    let kept = launch.prepare(&process.state, application.as_ref());
    let starting = start(file, saved, log, access_log, (admin_sockets, kept), started, &mut process);
    let Serving { plane, reload, lifecycle, admin_open } = Box::pin(starting).await?;
    let stop = signals.until_shutdown_signal(&reload, &access_owner, &process.state);
    let application = Box::pin(lifecycle.serve(application, stop)).await;
    let code = Box::pin(lifecycle.shut_down(signals, &process.drain, plane, application)).await;
    // The admin API stays available during the drain.
    drop(admin_open);
    finish(process.tasks, access_owner).await;
    Ok(code)
}

/// A started sidecar.
struct Serving {
    plane: DataPlane,
    reload: ReloadHandle,
    lifecycle: Arc<Lifecycle>,
    /// The admin API ends when this is dropped.
    admin_open: watch::Sender<bool>,
}

/// Starts everything that needs the certificates. `shared` has the last known shared configuration.
async fn start(
    file: LoadedFile,
    shared: shared::Saved,
    log: Arc<LogHandle>,
    access_log: AccessLog,
    (admin_sockets, kept): (AdminSockets, Arc<KeptSockets>),
    Started { identity, renewal, authority }: Started,
    process: &mut Process,
) -> Result<Serving, RunError> {
    let (state, registry) = (Arc::clone(&process.state), Arc::clone(&process.registry));
    let bundle = state.running().bundle;
    let kubernetes = Kubernetes::open(&bundle)?;
    let tls = identity.as_ref().map(|identity| Arc::clone(&identity.mesh));
    let (cell, publisher, mut membership, store) = start_control(&bundle, identity.as_ref(), process).await?;
    let members = membership.as_ref().map(Membership::view);
    let link = membership.as_mut().map(|one| MeshLink::start(one, &publisher.applied_view, &cell, process));
    let (queue, spans, exporter) = span_export::create(&bundle, &registry);
    let span_export = exporter.problem();
    process.tasks.spawn("spans", exporter.run(process.drain.watch()));
    let (claims, claim_requests) = RunClaims::new();
    start_dns(&bundle, &cell, &kept, process)?;
    capture::start(&cell, &publisher, members.clone(), process);
    let (plane, tcp, limits) =
        start_plane((&cell, &publisher), tls.clone(), &access_log, queue, claims, &kept, process)?;
    let failed_lookups = publisher.failed_lookups.clone();
    let (store, store_facts) = store.map(|store| store::start(store, process)).unzip();
    if let Some(claims) = store.clone().map(|store| ClaimManager { store, members }) {
        process.spawn_until(Phase::Stopped, "idempotency keys", claims.run(claim_requests));
    }
    kubernetes::follow_services(store.as_ref(), &publisher, &cell, process);
    let mesh = (membership.as_ref(), store.as_ref());
    let (trust, signer) = share_trust(authority, tls, &renewal, mesh, kubernetes.reviewer(), process);
    let membership = membership.map(|membership| {
        let (state, cell, identity) = (Arc::clone(&state), Arc::clone(&cell), identity.clone());
        let (metrics, store) = (admin_sockets.metrics_address(), store_facts.flatten());
        let sources = FactSources { inbound: plane.inbound, metrics, store, state, cell, identity, trust };
        mesh::start(membership, sources, process)
    });
    state.update(|running| (running.tcp, running.http) = (tcp.addresses(), tcp.entry_points().collect()));
    let reloader = Reloader {
        state: Arc::clone(&state),
        publisher,
        limits,
        access_log,
        spans,
        log: Arc::clone(&log),
        metrics: init_config_metrics(&file, &bundle, &registry),
        shared_metrics: SharedMetrics::resolve(&registry),
        file,
        shared: Arc::clone(&shared.records),
        tcp,
        logged_rejections: HashSet::new(),
    };
    let (reload, requests) = ReloadHandle::new();
    process.tasks.spawn("reload", reloader.run(requests, process.drain.watch()));
    let lifecycle = Arc::new(Lifecycle {
        state: Arc::clone(&state),
        cell: Arc::clone(&cell),
        mesh: link,
        store: store.clone(),
        has_saved_rules: shared.exists,
        kept,
    });
    let observations = Arc::default();
    if let Some(store) = store.clone() {
        follow_store(store, shared, &reload, &observations, membership.clone(), identity.as_ref(), process);
    }
    let parts =
        Parts { state: Arc::clone(&state), cell, identity, membership, store, failed_lookups, span_export };
    let mut handlers = admin_handlers::running(process, &log, parts.store.clone());
    lifecycle.register(&mut handlers);
    let handlers =
        register_features(handlers, parts, &reload, observations, (renewal, signer), kubernetes, process);
    let (admin_open, admin_shutdown) = watch::channel(false);
    admin_sockets.serve(&handlers, &bundle.admin.access, (Duration::ZERO, &admin_shutdown), process)?;
    announce(&state, &plane);
    Ok(Serving { plane, reload, lifecycle, admin_open })
}

/// Lets the features register their handlers of the admin API, and starts those that need all `parts` of the sidecar.
fn register_features(
    mut registered: admin::Handlers,
    parts: Parts,
    reload: &ReloadHandle,
    observations: Arc<Observations>,
    (renewal, signer): (certificates::RenewHandle, Option<certificates::Signer>),
    kubernetes: Kubernetes,
    process: &mut Process,
) -> Arc<admin::Handlers> {
    let handlers = &mut registered;
    let (identity, membership) = (parts.identity.clone(), parts.membership.clone());
    let changes = Arc::new(Changes {
        state: Arc::clone(&parts.state),
        cell: Arc::clone(&parts.cell),
        membership: membership.clone(),
        store: parts.store.clone(),
        reload: reload.clone(),
        registry: Arc::clone(&process.registry),
        observations,
        calls: MemberCalls::new(&parts.state.running().bundle, membership.clone(), parts.store.clone()),
        asked: None,
    });
    changes.register(handlers);
    rpc_methods::serve(&changes, process);
    admin::register_reload(handlers, reload.clone());
    let state = Arc::clone(&parts.state);
    admin::register_mesh(handlers, membership.clone(), Arc::clone(&state));
    admin::register_relay(handlers, changes.calls.clone(), parts.store.clone());
    if let Some(mesh) = membership.clone() {
        process.spawn_until(
            Phase::Stopped,
            "operators",
            certificates::answer_about_operators(mesh, Arc::clone(&state)),
        );
    }
    CertificateHandlers {
        identity: identity.clone(),
        renewal,
        signer,
        membership: membership.clone(),
        state,
    }
    .register(handlers);
    diagnostics::start(handlers, parts, reload.clone(), process);
    kubernetes.start(changes, identity, process);
    let handlers = Arc::new(registered);
    admin_sockets::serve_members(&handlers, membership, process);
    handlers
}

/// Follows the servers that the mesh announces, and starts the authority if this sidecar hosts one.
fn share_trust(
    authority: Option<certificates::Hosted>,
    tls: Option<Arc<MeshTls>>,
    renewal: &certificates::RenewHandle,
    (membership, store): (Option<&Membership>, Option<&Store>),
    reviewer: Option<Arc<dyn certificates::TokenReviewer>>,
    process: &mut Process,
) -> (Option<certificates::Announcement>, Option<certificates::Signer>) {
    let trust = authority.as_ref().zip(tls.clone()).map(|(hosted, tls)| hosted.announcement(tls));
    if let (Some(members), Some(_)) = (membership.map(Membership::view), tls) {
        let following = certificates::follow_trust(members, renewal.clone());
        process.spawn_until(Phase::Stopped, "trust notifications", following);
    }
    (
        trust,
        authority.map(|hosted| hosted.start(store, membership.map(Membership::handle), reviewer, process)),
    )
}

/// Starts the DNS server, if there is one. Must come before the workers, which need the addresses that it has saved.
fn start_dns(
    bundle: &Config,
    cell: &SnapshotCell,
    kept: &KeptSockets,
    process: &mut Process,
) -> Result<(), RunError> {
    let directory = bundle.mesh.as_ref().and_then(|mesh| mesh.data_dir.as_deref());
    let Some((address, directory)) = bundle.listeners.dns.zip(directory) else {
        kept.replace_dns(None);
        return Ok(());
    };
    let missing = Arc::clone(&process.state.recent.missing);
    let server = outrigger_dns::Server::open(address, directory, Arc::clone(cell), missing, kept);
    let server = server.map_err(RunError::start("cannot start the DNS server"))?;
    process.spawn_until(Phase::Stopped, "dns", server.run());
    Ok(())
}

/// Binds the listeners and starts the workers. Also returns what a reload changes in them.
fn start_plane(
    (cell, publisher): (&SnapshotCell, &Publisher),
    mesh: Option<Arc<MeshTls>>,
    access_log: &AccessLog,
    spans: SpanQueue,
    claims: RunClaims,
    kept: &Arc<KeptSockets>,
    process: &mut Process,
) -> Result<(DataPlane, TcpListeners, Arc<Live<ListenersParams>>), RunError> {
    let state = Arc::clone(&process.state);
    let bundle = state.running().bundle;
    let limits = Arc::new(Live::new(Arc::new(bundle.listeners.clone())));
    let plane = DataPlane::start(PlaneParams {
        spans,
        claims,
        gate: Arc::clone(&state.opening),
        clients: Arc::clone(&state.clients),
        kept: Arc::clone(kept),
        recent: Arc::clone(&state.recent),
        journal: Arc::clone(&state.journal),
        edge: start_outside_tls(&bundle, publisher, process)?,
        pressure: overload::start(cell, workers(&bundle), process),
        workers: workers(&bundle),
        listeners: Arc::clone(&limits),
        snapshot: Arc::clone(cell),
        drain: process.drain.watch(),
        access_log: access_log.clone(),
        registry: Arc::clone(&process.registry),
        mesh,
    });
    let (plane, tcp) = plane.map_err(RunError::start("cannot start the data plane"))?;
    Ok((plane, tcp, limits))
}

/// Starts the tasks that follow the shared configuration in `store`, and that advance canaries and rollouts.
fn follow_store(
    store: Store,
    shared: shared::Saved,
    reload: &ReloadHandle,
    observations: &Arc<Observations>,
    mesh: Option<Handle>,
    identity: Option<&certificates::identity::Identity>,
    process: &mut Process,
) {
    // The membership asks, so there is nothing to wait for without one.
    let record = mesh.as_ref().and(identity).and_then(|identity| identity.trust.clone());
    let trust = async move {
        if let Some(record) = record {
            record.until_asked().await;
        }
    };

    let bundle = process.state.running().bundle;
    if let (Some(embedded), Some(authority)) = (store.embedded(), bundle.hosted_authority()) {
        match outrigger_rt::run_blocking(|| RuleKey::read(&authority.key_file)) {
            Ok(key) => embedded.set_rule_key(key),
            // The authority reports that itself.
            Err(error) => tracing::debug!(%error, "no key for the MACs of access rules"),
        }
    }

    let calls = MemberCalls::new(&bundle, mesh.clone(), Some(store.clone()));
    if let (Some(embedded), Some(mesh)) = (store.embedded(), mesh) {
        let (state, registry) = (Arc::clone(&process.state), Arc::clone(&process.registry));
        let calls = calls.clone();
        embedded.set_exclusion(move || mesh.view().exclusion());
        let leader =
            Leader { store: store.clone(), calls, registry, state, observations: Arc::clone(observations) };
        process.spawn_until(Phase::Stopped, "canaries", canary::CanaryDriver::new(leader.clone()).run());
        process.spawn_until(Phase::Stopped, "rollouts", rollout::RolloutDriver::new(leader).run());
    }
    shared::start(store, reload.clone(), shared, trust, calls, process);
}

/// Records the initial configuration in the metrics.
fn init_config_metrics(file: &LoadedFile, bundle: &Config, registry: &Arc<Registry>) -> ConfigMetrics {
    let metrics = ConfigMetrics::resolve(registry);
    metrics.set_active_config(&file.fingerprint.to_string(), &bundle.directory.local.name);
    metrics.record_reload(ReloadTrigger::Start, ReloadOutcome::Success, clock::wall());
    metrics
}

/// Logs that the sidecar serves, with its addresses.
fn announce(state: &ProcessState, plane: &DataPlane) {
    state.update(|running| {
        running.generation = running.generation.max(1);
        running.inbound = plane.inbound;
        running.outbound = plane.outbound;
    });
    let bundle = state.running().bundle;
    tracing::info!(
        service = %bundle.directory.local.name,
        inbound = plane.inbound.map(tracing::field::display),
        outbound = plane.outbound.map(tracing::field::display),
        admin = %bundle.admin.address,
        workers = workers(&bundle),
        "sidecar is serving"
    );
}

/// Stops the remaining tasks after the data plane.
async fn finish(tasks: Tasks, access_log: AccessLogOwner) {
    tasks.join_all(TASK_JOIN_TIMEOUT).await;
    if !access_log.stop(TASK_STOP_TIMEOUT) {
        tracing::warn!("access log not completely written before the exit");
    }
    tracing::info!("shutdown complete");
}

/// Obtains the certificates and starts their maintenance. Meanwhile the admin API reports what the sidecar waits for.
async fn start_identity(
    bundle: &Config,
    log: &Arc<LogHandle>,
    sockets: &AdminSockets,
    process: &mut Process,
) -> Result<Started, RunError> {
    /// For so long, clients wait for the complete admin API, instead of being told that a certificate is missing.
    const USUAL_WAIT: Duration = Duration::from_millis(500);
    let Some(params) = &bundle.identity else { return Ok(Started::default()) };
    let reason = Arc::new(Live::new(Arc::new("waiting for a certificate".to_owned())));
    let (open, shutdown) = watch::channel(false);
    if certificates::may_wait(params) {
        let mut handlers = admin_handlers::at_start(process, log, &reason);
        diagnostics::register_waiting(&mut handlers, Arc::clone(&process.state), &reason);
        sockets.try_clone()?.serve(
            &Arc::new(handlers),
            &bundle.admin.access,
            (USUAL_WAIT, &shutdown),
            process,
        )?;
    }
    let started = certificates::start(params, bundle.mesh.as_ref(), &reason, process);
    let started = lifecycle::extend_start(|| reason.load().to_string(), Box::pin(started)).await;
    drop(open);
    started.map_err(RunError::start("cannot obtain a certificate"))
}

/// Reads the certificates for clients outside of the mesh, and starts to follow all files for TLS with that outside.
fn start_outside_tls(
    bundle: &Config,
    publisher: &Publisher,
    process: &mut Process,
) -> Result<Option<Arc<EdgeTls>>, RunError> {
    let params = bundle.listeners.outbound.as_ref().and_then(|listener| listener.tls.as_ref());
    let edge = params.map(|params| EdgeTls::new(params).map(Arc::new)).transpose();
    let edge = edge.map_err(RunError::start("invalid certificate for `listeners.outbound.tls`"))?;
    certificates::outside::follow(edge.clone(), publisher.clone(), process);
    Ok(edge)
}

/// Opens the sidecar's part in the mesh and in the store, which are not started: the facts to announce are only known
/// once the data plane is bound. Starts the tasks that keep the snapshot and the health of its endpoints up to date.
async fn start_control(
    bundle: &Arc<Config>,
    identity: Option<&certificates::identity::Identity>,
    process: &mut Process,
) -> Result<(SnapshotCell, Publisher, Option<Membership>, Option<OpenedStore>), RunError> {
    let resolver = Resolver::new().map_err(RunError::start("cannot read the DNS configuration"))?;
    let resolver = Arc::new(resolver);
    let (membership, store) = mesh::open(bundle, identity.cloned(), &resolver, process).await?;
    let (mut directory, cell, publisher) = Directory::start(
        bundle.directory.clone(),
        bundle.telemetry.tracing(),
        Arc::clone(&process.registry),
        resolver,
        identity.map(|identity| Arc::clone(&identity.mesh)),
        membership.as_ref().map(Membership::view),
        random::seeded(u64::MAX).u64(..),
    )
    .await;
    if let Some(membership) = &membership {
        directory.limit(membership.handle());
    }
    let Process { registry, drain, tasks, .. } = process;
    tasks.spawn("directory", directory.run(drain.watch()));
    // Reads key files first, so that the first request can be verified.
    let first = cell.load();
    let read = outrigger_rt::spawn_blocking(move || jwks::read_files(&first));
    read.await.map_err(RunError::start("cannot read the keys of JWT issuers"))?;
    let (registry, published) = (Arc::clone(registry), || publisher.published.clone());
    let keys = jwks::run(Arc::clone(&cell), registry, published(), random::seeded(u64::MAX - 3));
    tasks.spawn("jwks", keys);
    tasks.spawn("health", health::run(Arc::clone(&cell), published(), random::seeded(u64::MAX - 1)));
    let outliers = health::watch_outliers(Arc::clone(&cell), drain.watch(), random::seeded(u64::MAX - 2));
    tasks.spawn("outliers", outliers);
    Ok((cell, publisher, membership, store))
}

/// Number of worker threads.
pub(super) fn workers(bundle: &Config) -> usize {
    let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    bundle.workers.unwrap_or_else(cores)
}
