//! Publishes snapshots to the workers. Owns their inputs: applies new configuration, resolves names, and follows the
//! members.

use std::{pin::pin, sync::Arc, time::Duration};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::AbortHandle,
};

use super::{
    DirectoryParams, Inputs, LiveTable,
    build::{self, build, canary},
    discovery::{Discovery, ViewChange},
    dns::{LookupError, Resolution, Resolver},
    failed_lookups::FailedLookups,
    names::Names,
    params,
};
use outrigger_identity::MeshTls;
use outrigger_membership::MembershipView;
use outrigger_policy::{authz::overbroad_denials, route::Action};
use outrigger_rt::{DrainWatch, Phase, clock, run_blocking};
use outrigger_snapshot::{
    ClusterParams, EndpointParams, EndpointSource, KubernetesServices, MeshSnapshot, SnapshotCell,
};
use outrigger_telemetry::{
    metrics::{ConfigMetrics, DnsMetrics, DnsResult, LiveLabels, Registry, RouteLabels},
    trace::TraceParams,
};
use outrigger_types::{Backoff, Direction, Live, Mono};

/// Length of the queue of changes. Senders wait when it is full, so no change is lost.
const QUEUE_CAPACITY: usize = 64;
/// Most rules in one log line.
const MAX_LOGGED_RULES: usize = 20;
/// Delay after a failed lookup, doubled for each failure. The service's refresh interval may limit it further.
const BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(64) };
/// How long the first snapshot waits for DNS.
const INITIAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

enum Change {
    Configure {
        params: Box<DirectoryParams>,
        tracing: TraceParams,
        detected_at: Mono,
        done: oneshot::Sender<u64>,
    },
    Resolved {
        service: Arc<str>,
        source: EndpointSource,
        endpoints: Vec<EndpointParams>,
    },
    Certificates,
}

/// Passes configuration to the directory; cheap to clone.
#[derive(Clone, Debug)]
pub struct Publisher {
    changes: mpsc::Sender<Change>,
    /// Generation of the last published snapshot.
    pub published: watch::Receiver<u64>,
    /// Revision of the view of the members that requests follow.
    pub applied_view: watch::Receiver<u64>,
    /// Takes the Services of Kubernetes.
    pub kubernetes: watch::Sender<Option<Arc<KubernetesServices>>>,
    /// Names that cannot be resolved at present.
    pub failed_lookups: FailedLookups,
}

impl Publisher {
    /// Applies `params` and returns the generation of the snapshot once it is live. `detected_at` is when the change was
    /// detected, for the metric. Returns `None` if the directory has stopped.
    pub async fn configure(
        &self,
        params: DirectoryParams,
        tracing: TraceParams,
        detected_at: Mono,
    ) -> Option<u64> {
        let (done, published) = oneshot::channel();
        let change = Change::Configure { params: Box::new(params), tracing, detected_at, done };
        self.changes.send(change).await.ok()?;
        published.await.ok()
    }

    /// Has the certificate files of services outside of the mesh read again.
    pub async fn reread_certificates(&self) {
        // Fails only at shutdown.
        let _ = self.changes.send(Change::Certificates).await;
    }
}

/// Builds snapshots and publishes them in the snapshot cell.
#[derive(Debug)]
pub struct Directory {
    params: DirectoryParams,
    tracing: TraceParams,
    resolved: FxHashMap<Arc<str>, Vec<EndpointParams>>,
    discovery: Discovery,
    names: Names,
    live: LiveTable,
    registry: Arc<Registry>,
    metrics: ConfigMetrics,
    resolver: Arc<Resolver>,
    mesh: Option<Arc<MeshTls>>,
    lookups: FxHashMap<Arc<str>, (EndpointSource, AbortHandle)>,
    failed_lookups: FailedLookups,
    seed: u64,
    generation: u64,
    /// Rules that are already logged as denying more than their text suggests.
    overbroad: Vec<Arc<str>>,
    cell: SnapshotCell,
    changes: mpsc::Receiver<Change>,
    sender: mpsc::Sender<Change>,
    published: watch::Sender<u64>,
    applied_view: watch::Sender<u64>,
}

impl Directory {
    /// Resolves the names of `params` (waiting a few seconds at most) and publishes the first snapshot. `mesh` has the
    /// TLS of the mesh, and `members` its members; `None` without a mesh.
    pub async fn start(
        params: DirectoryParams,
        tracing: TraceParams,
        registry: Arc<Registry>,
        resolver: Arc<Resolver>,
        mesh: Option<Arc<MeshTls>>,
        members: Option<watch::Receiver<Arc<MembershipView>>>,
        seed: u64,
    ) -> (Self, SnapshotCell, Publisher) {
        let failed_lookups = FailedLookups::default();
        let mut names = Names::new();
        let mut live = LiveTable::default();
        live.note_configured(&params.clusters, Mono::ZERO);
        let params = names.configure(params);
        let resolved = initial_lookup(params.clusters.clone(), Arc::clone(&resolver)).await;
        // After DNS, so that the first snapshot has all members that are known by then.
        let discovery = Discovery::new(members, &params);
        names.learn(&discovery.view, None);
        live.read_external(&params.clusters);
        let inputs = Inputs {
            params: &params,
            called: &names.routes,
            names: names.table.as_ref(),
            kubernetes: None,
            resolved: &resolved,
            members: &discovery.instances,
            sidecars: &discovery.sidecars,
            claims: &discovery.claims,
            neighbours: &discovery.neighbours,
            vacancies: &discovery.vacancies,
            awaits_members: discovery.awaits_members(),
            tracing: &tracing,
            mesh: mesh.as_deref(),
            seed,
            discovered_at: None,
        };
        let snapshot = build(&inputs, 1, &mut live, &registry);
        discovery.apply(&snapshot, clock::now());
        let cell: SnapshotCell = Arc::new(Live::new(Arc::new(snapshot)));
        let (sender, changes) = mpsc::channel(QUEUE_CAPACITY);
        let (published, watch) = watch::channel(1);
        let applied_view = watch::Sender::new(0);
        let publisher = Publisher {
            changes: sender.clone(),
            published: watch,
            applied_view: applied_view.subscribe(),
            kubernetes: discovery.latest_services.clone(),
            failed_lookups: failed_lookups.clone(),
        };
        let metrics = ConfigMetrics::resolve(&registry);
        let mut directory = Self {
            params,
            tracing,
            resolved,
            discovery,
            names,
            live,
            metrics,
            registry,
            resolver,
            mesh,
            lookups: FxHashMap::default(),
            failed_lookups,
            seed,
            generation: 1,
            overbroad: Vec::new(),
            cell: Arc::clone(&cell),
            changes,
            sender,
            published,
            applied_view,
        };
        directory.reconcile_lookups();
        directory.log_overbroad_rules();
        (directory, cell, publisher)
    }

    /// Applies changes until the process stops.
    pub async fn run(mut self, mut drain: DrainWatch) {
        loop {
            self.applied_view.send_replace(self.discovery.revision());
            let change = tokio::select! {
                () = drain.reached(Phase::Stopped) => return,
                () = self.discovery.changed() => {
                    self.refresh_members();
                    continue;
                }
                params = self.names.changed(&self.cell) => {
                    self.build_called(params);
                    continue;
                }
                change = self.changes.recv() => change,
            };
            let Some(change) = change else { return };
            match change {
                Change::Configure { params, tracing, detected_at, done } => {
                    let found = self.look_up_new_names(&params).await;
                    // The old params may be large and are freed here, too.
                    run_blocking(|| {
                        self.live.note_configured(&params.clusters, clock::now());
                        self.params = self.names.configure(*params);
                        self.live.read_external(&self.params.clusters);
                    });
                    self.tracing = tracing;
                    self.reconcile_lookups();
                    self.resolved.extend(found);
                    self.discover();
                    self.publish();
                    self.log_overbroad_rules();
                    self.metrics.record_publish(clock::now().since(detected_at));
                    // If the caller no longer waits, the configuration is live all the same.
                    let _ = done.send(self.generation);
                }
                Change::Certificates => {
                    if run_blocking(|| self.live.read_external(&self.params.clusters)) {
                        self.publish();
                    }
                }
                Change::Resolved { service, source, endpoints } => {
                    // Ignore results for a source that was replaced by a reload.
                    let is_current =
                        self.lookups.get(&service).is_some_and(|(current, _)| *current == source);
                    if is_current && self.resolved.get(&service) != Some(&endpoints) {
                        tracing::info!(%service, endpoints = endpoints.len(), "resolved addresses of the service changed");
                        self.resolved.insert(service, endpoints);
                        self.publish();
                    }
                }
            }
        }
    }

    /// Publishes `params`, which have other called services or routes than before.
    fn build_called(&mut self, params: DirectoryParams) {
        self.params = params;
        self.discover();
        self.publish();
    }

    /// Resolves the names of `params` that have no addresses yet, so that a new service is not published without endpoints.
    /// Meanwhile, first requests get their routes from the present configuration.
    async fn look_up_new_names(
        &mut self,
        params: &DirectoryParams,
    ) -> FxHashMap<Arc<str>, Vec<EndpointParams>> {
        let is_known = |cluster: &ClusterParams| {
            let running = self.lookups.get(&cluster.name);
            self.resolved.contains_key(&cluster.name)
                && running.is_some_and(|(source, _)| is_same_query(source, &cluster.source))
        };
        let new = params.clusters.iter().filter(|cluster| !is_known(cluster)).cloned().collect();
        let mut lookup = pin!(initial_lookup(new, Arc::clone(&self.resolver)));
        loop {
            tokio::select! {
                found = &mut lookup => return found,
                params = self.names.changed(&self.cell) => self.build_called(params),
            }
        }
    }

    /// Logs once which rules deny more than their text suggests.
    fn log_overbroad_rules(&mut self) {
        let overbroad = overbroad_denials(&self.params.intentions);
        if !overbroad.is_empty() && overbroad != self.overbroad {
            let rules: Vec<_> = overbroad.iter().take(MAX_LOGGED_RULES).collect();
            tracing::info!(
                ?rules,
                count = overbroad.len(),
                "authorization rules deny more than their text suggests: paths also match in other letter case \
                 and with a trailing slash (unless `exact: true`), header values also match list items, and `*` \
                 also matches clients without an identity"
            );
        }
        self.overbroad = overbroad;
    }

    /// Takes endpoints and names from the latest view of the members.
    fn discover(&mut self) -> ViewChange {
        let change = self.discovery.refresh(&self.params);
        let has_new_names = self.names.learn(&self.discovery.view, self.discovery.services.as_ref());
        // The first table of Services confines the patterns of rules.
        let has_first_table = self.discovery.services.is_some() && self.cell.load().kubernetes.is_none();
        if has_new_names || has_first_table { ViewChange::Endpoints } else { change }
    }

    fn refresh_members(&mut self) {
        match self.discover() {
            ViewChange::Nothing => {}
            ViewChange::Health => self.discovery.apply(&self.cell.load(), clock::now()),
            ViewChange::Endpoints => self.publish(),
        }
    }

    fn publish(&mut self) {
        run_blocking(|| self.build_and_swap());
        self.published.send_replace(self.generation);
    }

    fn build_and_swap(&mut self) {
        self.generation += 1;
        let inputs = Inputs {
            params: &self.params,
            called: &self.names.routes,
            names: self.names.table.as_ref(),
            kubernetes: self.discovery.services.as_ref(),
            resolved: &self.resolved,
            members: &self.discovery.instances,
            sidecars: &self.discovery.sidecars,
            claims: &self.discovery.claims,
            neighbours: &self.discovery.neighbours,
            vacancies: &self.discovery.vacancies,
            awaits_members: self.discovery.awaits_members(),
            tracing: &self.tracing,
            mesh: self.mesh.as_deref(),
            seed: self.seed,
            discovered_at: Some(clock::now()),
        };
        let snapshot = build(&inputs, self.generation, &mut self.live, &self.registry);
        // Before publishing, so that no endpoint that is known to be unhealthy gets a request.
        self.discovery.apply(&snapshot, clock::now());
        self.discovery.on_published(clock::now());
        self.registry.retain(&labels(&self.params, &snapshot), clock::now());
        // Requests keep the parts of the old snapshot that they use. The rest is freed here, not on a worker.
        drop(self.cell.swap(Arc::new(snapshot)));
    }

    /// Starts lookups of new names and stops those of removed names.
    #[expect(
        clippy::disallowed_methods,
        reason = "one look-up task per name, aborted when the name leaves or the directory is dropped"
    )]
    fn reconcile_lookups(&mut self) {
        let clusters = self.params.clusters.iter();
        let named = clusters.filter(|cluster| matches!(cluster.source, EndpointSource::Dns { .. }));
        let desired: FxHashMap<Arc<str>, EndpointSource> =
            named.map(|cluster| (Arc::clone(&cluster.name), cluster.source.clone())).collect();
        let resolved = &mut self.resolved;
        self.lookups.retain(|service, (source, task)| {
            let current = desired.get(service);
            let keep = current == Some(source);
            if !keep {
                task.abort();
                self.failed_lookups.clear(service);
            }
            // A change of the refresh interval keeps the addresses.
            if !current.is_some_and(|current| is_same_query(current, source)) {
                resolved.remove(service);
            }
            keep
        });
        for (service, source) in desired {
            if self.lookups.contains_key(&service) {
                continue;
            }
            let work = resolve_periodically(
                Arc::clone(&self.resolver),
                Arc::clone(&service),
                source.clone(),
                self.sender.clone(),
                self.failed_lookups.clone(),
                DnsMetrics::resolve(&self.registry, &service),
            );
            let task = tokio::spawn(work).abort_handle();
            self.lookups.insert(service, (source, task));
        }
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        for (_, task) in self.lookups.values() {
            task.abort();
        }
    }
}

/// Whether two sources have the same name and port, and so the same addresses.
fn is_same_query(one: &EndpointSource, other: &EndpointSource) -> bool {
    let query = |source: &EndpointSource| match source {
        EndpointSource::Dns { name, port, .. } => Some((Arc::clone(name), *port)),
        EndpointSource::Static(_) | EndpointSource::Mesh => None,
    };
    query(one) == query(other)
}

/// Resolves the names of services, waiting a few seconds at most.
async fn initial_lookup(
    clusters: Vec<Arc<ClusterParams>>,
    resolver: Arc<Resolver>,
) -> FxHashMap<Arc<str>, Vec<EndpointParams>> {
    let mut found = FxHashMap::default();
    let mut running = tokio::task::JoinSet::new();
    for cluster in clusters {
        let EndpointSource::Dns { name, port, .. } = cluster.source.clone() else { continue };
        let (resolver, service) = (Arc::clone(&resolver), Arc::clone(&cluster.name));
        running.spawn(async move { (service, resolver.lookup(&name, port).await) });
    }
    let all = async {
        while let Some(done) = running.join_next().await {
            // The periodic lookups log failures.
            if let Ok((service, Ok(answer))) = done {
                found.insert(service, answer.endpoints);
            }
        }
    };
    if tokio::time::timeout(INITIAL_LOOKUP_TIMEOUT, all).await.is_err() {
        tracing::warn!("some service names are not resolved yet; starting without them");
    }
    found
}

async fn resolve_periodically(
    resolver: Arc<Resolver>,
    service: Arc<str>,
    source: EndpointSource,
    changes: mpsc::Sender<Change>,
    failed: FailedLookups,
    metrics: DnsMetrics,
) {
    let EndpointSource::Dns { name, port, min_refresh } = &source else { return };
    let mut failures: u32 = 0;
    let mut last_logged: Option<LookupError> = None;
    let mut ignored = 0;
    loop {
        let (failure, answer) = match resolver.lookup(name, *port).await {
            Ok(mut answer) => (answer.failure.take(), Some(answer)),
            Err(failure) => (Some(failure), None),
        };
        metrics.record_lookup(failure.as_ref().map_or(DnsResult::Ok, |failure| failure.error.result()));
        let wait = if let Some(unresolved) = &failure {
            failed.record(&service, describe_lookup_error(unresolved), clock::wall());
            log_lookup_error(&service, unresolved, &mut last_logged);
            failures = failures.saturating_add(1);
            BACKOFF.delay(failures).min((*min_refresh).max(BACKOFF.first))
        } else {
            failures = 0;
            failed.clear(&service);
            if let Some(LookupError { name, .. }) = last_logged.take() {
                let endpoints = answer.as_ref().map(|answer| answer.endpoints.len());
                tracing::info!(%service, name, endpoints, "service name resolved again");
            }
            answer.as_ref().map_or(*min_refresh, |answer| answer.ttl.max(*min_refresh))
        };
        if let Some(Resolution { endpoints, ignored: left_out, .. }) = answer {
            if left_out > 0 && ignored == 0 {
                let used = endpoints.len();
                tracing::warn!(%service, used, left_out, "service name resolves to too many addresses; ignoring the rest");
            }
            ignored = left_out;
            let resolved =
                Change::Resolved { service: Arc::clone(&service), source: source.clone(), endpoints };
            if changes.send(resolved).await.is_err() {
                return;
            }
        }
        tokio::time::sleep(wait).await;
    }
}

/// Logs a failed lookup, unless the same failure was logged last.
fn log_lookup_error(service: &str, unresolved: &LookupError, last_logged: &mut Option<LookupError>) {
    if last_logged.as_ref().is_some_and(|last_logged| is_same_failure(last_logged, unresolved)) {
        return;
    }
    let LookupError { name, servers, error } = unresolved;
    tracing::warn!(
        service, name, ?servers, answer = error.result().as_str(), %error,
        "cannot resolve service name; keeping the last known addresses"
    );
    *last_logged = Some(unresolved.clone());
}

/// Describes a failed lookup: the name, the servers and the cause.
fn describe_lookup_error(LookupError { name, servers, error }: &LookupError) -> String {
    let by_servers = if servers.is_empty() { String::new() } else { format!(" by {}", servers.join(", ")) };
    format!("cannot resolve {name}{by_servers}: {error}")
}

/// Whether two lookups failed for the same reason, regardless of the exact message.
fn is_same_failure(one: &LookupError, other: &LookupError) -> bool {
    one.name == other.name && one.error.result() == other.error.result()
}

/// The labels of what is built in `snapshot`.
fn labels(params: &DirectoryParams, snapshot: &MeshSnapshot) -> LiveLabels {
    let mut routes = FxHashSet::default();
    let mut services = FxHashSet::default();
    let mut add = |direction, service: &Arc<str>, route: &Arc<str>| {
        routes.insert(RouteLabels { direction, service: Arc::clone(service), route: Arc::clone(route) });
    };
    let none: Arc<str> = build::NO_ROUTE.into();
    add(Direction::Outbound, &none, &none);
    add(Direction::Inbound, &none, &none);
    add(Direction::Inbound, &params.local.name, &build::INBOUND_ROUTE.into());
    for (route, _) in params.routes.iter().zip(&snapshot.routes).filter(|(_, built)| built.is_some()) {
        match &route.action {
            Action::Forward { targets, .. } => {
                for share in canary::shares(targets, &params.canaries) {
                    add(Direction::Outbound, &share.target.service, &route.name);
                }
            }
            Action::Redirect(_) | Action::Direct(_) => {
                add(Direction::Outbound, &none, &route.name);
            }
        }
    }
    services.insert(Arc::clone(&params.local.name));
    if params.passthrough.is_some() {
        let passthrough: Arc<str> = params::PASSTHROUGH.into();
        add(Direction::Outbound, &passthrough, &passthrough);
        services.insert(passthrough);
    }
    services.extend(params.clusters.iter().map(|cluster| Arc::clone(&cluster.name)));
    LiveLabels { routes, services }
}

#[cfg(test)]
pub(crate) mod tests;
