//! Owns the inputs of the snapshot: applies new configuration, resolves names, and publishes snapshots.

use std::{sync::Arc, time::Duration};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::AbortHandle,
};

use super::{
    DirectoryParams, Inputs, LiveTable,
    build::{self, build, canary},
    discovery::{Discovery, ViewChange},
    dns::{Resolver, Unresolved},
    failed_lookups::FailedLookups,
};
use crate::{
    identity::MeshTls,
    membership::MembershipView,
    policy::{authz::overbroad_denials, route::Action},
    rt::{DrainWatch, Phase, clock, long_work},
    snapshot::{ClusterParams, EndpointParams, EndpointSource, SnapshotCell},
    telemetry::{
        metrics::{ConfigMetrics, DnsMetrics, DnsResult, LiveLabels, Registry, RouteLabels},
        trace::TraceParams,
    },
    types::{Direction, Live, Mono},
};

/// Length of the queue of changes. Senders wait when it is full, so no change is lost.
const QUEUE: usize = 64;
/// Most rules in one log line.
const MOST_TOLD: usize = 20;
/// First delay after a failed lookup; doubled up to the service's refresh interval.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long the first snapshot waits for DNS.
const FIRST_LOOK_UP: Duration = Duration::from_secs(3);

enum Change {
    Configure {
        params: Box<DirectoryParams>,
        tracing: TraceParams,
        noticed: Mono,
        done: oneshot::Sender<u64>,
    },
    Resolved {
        service: Arc<str>,
        source: EndpointSource,
        endpoints: Vec<EndpointParams>,
    },
}

/// Passes configuration to the directory; cheap to clone.
#[derive(Clone, Debug)]
pub struct Publisher {
    changes: mpsc::Sender<Change>,
    /// Generation of the last published snapshot.
    pub published: watch::Receiver<u64>,
    /// Names that cannot be resolved at present.
    pub failed_look_ups: FailedLookups,
}

impl Publisher {
    /// Applies `params` and returns the generation of the snapshot once it is live. `noticed` is when the change was
    /// detected, for the metric. Returns `None` if the directory has stopped.
    pub async fn configure(
        &self,
        params: DirectoryParams,
        tracing: TraceParams,
        noticed: Mono,
    ) -> Option<u64> {
        let (done, published) = oneshot::channel();
        let change = Change::Configure { params: Box::new(params), tracing, noticed, done };
        self.changes.send(change).await.ok()?;
        published.await.ok()
    }
}

/// Builds snapshots and publishes them in the snapshot cell.
#[derive(Debug)]
pub struct Directory {
    params: DirectoryParams,
    tracing: TraceParams,
    resolved: FxHashMap<Arc<str>, Vec<EndpointParams>>,
    discovery: Discovery,
    live: LiveTable,
    registry: Arc<Registry>,
    metrics: ConfigMetrics,
    resolver: Arc<Resolver>,
    mesh: Option<Arc<MeshTls>>,
    look_ups: FxHashMap<Arc<str>, (EndpointSource, AbortHandle)>,
    failed_look_ups: FailedLookups,
    seed: u64,
    generation: u64,
    /// Rules that are already logged as denying more than their text suggests.
    wide: Vec<Arc<str>>,
    cell: SnapshotCell,
    changes: mpsc::Receiver<Change>,
    sender: mpsc::Sender<Change>,
    published: watch::Sender<u64>,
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
        let failed_look_ups = FailedLookups::default();
        let resolved = first_look_up(&params.clusters, &FxHashMap::default(), &resolver).await;
        // After DNS, so that the first snapshot has all members that are known by then.
        let discovery = Discovery::new(members, &params);
        let mut live = LiveTable::default();
        live.read_external(&params.clusters);
        let inputs = Inputs {
            params: &params,
            resolved: &resolved,
            members: &discovery.instances,
            sidecars: &discovery.sidecars,
            awaits_members: discovery.awaits_members(),
            tracing: &tracing,
            mesh: mesh.as_deref(),
            seed,
            found: None,
        };
        let snapshot = build(&inputs, 1, &mut live, &registry);
        discovery.apply(&snapshot, clock::now());
        let cell: SnapshotCell = Arc::new(Live::new(Arc::new(snapshot)));
        let (sender, changes) = mpsc::channel(QUEUE);
        let (published, watch) = watch::channel(1);
        let publisher =
            Publisher { changes: sender.clone(), published: watch, failed_look_ups: failed_look_ups.clone() };
        let metrics = ConfigMetrics::resolve(&registry);
        let mut directory = Self {
            params,
            tracing,
            resolved,
            discovery,
            live,
            metrics,
            registry,
            resolver,
            mesh,
            look_ups: FxHashMap::default(),
            failed_look_ups,
            seed,
            generation: 1,
            wide: Vec::new(),
            cell: Arc::clone(&cell),
            changes,
            sender,
            published,
        };
        directory.keep_resolving();
        directory.log_wide_rules();
        (directory, cell, publisher)
    }

    /// Applies changes until the process stops.
    pub async fn run(mut self, mut drain: DrainWatch) {
        loop {
            let change = tokio::select! {
                () = drain.reached(Phase::Stopped) => return,
                () = self.discovery.changed() => {
                    self.look_at_members();
                    continue;
                }
                change = self.changes.recv() => change,
            };
            let Some(change) = change else { return };
            match change {
                Change::Configure { params, tracing, noticed, done } => {
                    // The old params may be large and are freed here, too.
                    long_work(|| {
                        self.params = *params;
                        self.live.read_external(&self.params.clusters);
                    });
                    self.tracing = tracing;
                    self.keep_resolving();
                    // A new service would otherwise be published without endpoints while its first lookup runs.
                    let found = first_look_up(&self.params.clusters, &self.resolved, &self.resolver).await;
                    self.resolved.extend(found);
                    self.discovery.look(&self.params);
                    self.publish();
                    self.log_wide_rules();
                    self.metrics.published(clock::now().since(noticed));
                    // If the caller no longer waits, the configuration is live all the same.
                    let _ = done.send(self.generation);
                }
                Change::Resolved { service, source, endpoints } => {
                    // Ignore results for a source that was replaced by a reload.
                    let wanted = self.look_ups.get(&service).is_some_and(|(current, _)| *current == source);
                    if wanted && self.resolved.get(&service) != Some(&endpoints) {
                        tracing::info!(%service, endpoints = endpoints.len(), "resolved addresses of the service changed");
                        self.resolved.insert(service, endpoints);
                        self.publish();
                    }
                }
            }
        }
    }

    /// Logs once which rules deny more than their text suggests.
    fn log_wide_rules(&mut self) {
        let wide = overbroad_denials(&self.params.intentions);
        if !wide.is_empty() && wide != self.wide {
            let rules: Vec<_> = wide.iter().take(MOST_TOLD).collect();
            tracing::info!(
                ?rules,
                count = wide.len(),
                "authorization rules deny more than their text suggests: paths also match in other letter case \
                 and with a trailing slash (unless `exact: true`), header values also match list items, and `*` \
                 also matches clients without an identity"
            );
        }
        self.wide = wide;
    }

    fn look_at_members(&mut self) {
        match self.discovery.look(&self.params) {
            ViewChange::Nothing => {}
            ViewChange::Standings => self.discovery.apply(&self.cell.load(), clock::now()),
            ViewChange::Endpoints => self.publish(),
        }
    }

    fn publish(&mut self) {
        long_work(|| self.build_and_swap());
        self.published.send_replace(self.generation);
    }

    fn build_and_swap(&mut self) {
        self.generation += 1;
        let inputs = Inputs {
            params: &self.params,
            resolved: &self.resolved,
            members: &self.discovery.instances,
            sidecars: &self.discovery.sidecars,
            awaits_members: self.discovery.awaits_members(),
            tracing: &self.tracing,
            mesh: self.mesh.as_deref(),
            seed: self.seed,
            found: Some(clock::now()),
        };
        let snapshot = build(&inputs, self.generation, &mut self.live, &self.registry);
        // Before publishing, so that no endpoint that is known to be unhealthy gets a request.
        self.discovery.apply(&snapshot, clock::now());
        self.discovery.published(clock::now());
        self.registry.retain(&labels(&self.params), clock::now());
        // Requests keep the parts of the old snapshot that they use. The rest is freed here, not on a worker.
        drop(self.cell.swap(Arc::new(snapshot)));
    }

    /// Starts lookups of new names and stops those of removed names.
    fn keep_resolving(&mut self) {
        let clusters = self.params.clusters.iter();
        let named = clusters.filter(|cluster| matches!(cluster.source, EndpointSource::Dns { .. }));
        let wanted: FxHashMap<Arc<str>, EndpointSource> =
            named.map(|cluster| (Arc::clone(&cluster.name), cluster.source.clone())).collect();
        let resolved = &mut self.resolved;
        self.look_ups.retain(|service, (source, task)| {
            let now = wanted.get(service);
            let keep = now == Some(source);
            if !keep {
                task.abort();
                self.failed_look_ups.clear(service);
            }
            // A change of the refresh interval keeps the addresses.
            if !now.is_some_and(|now| asks_the_same(now, source)) {
                resolved.remove(service);
            }
            keep
        });
        for (service, source) in wanted {
            if self.look_ups.contains_key(&service) {
                continue;
            }
            let work = resolve_periodically(
                Arc::clone(&self.resolver),
                Arc::clone(&service),
                source.clone(),
                self.sender.clone(),
                self.failed_look_ups.clone(),
                DnsMetrics::resolve(&self.registry, &service),
            );
            let task = tokio::spawn(work).abort_handle();
            self.look_ups.insert(service, (source, task));
        }
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        for (_, task) in self.look_ups.values() {
            task.abort();
        }
    }
}

/// Whether two sources have the same name and port, and so the same addresses.
fn asks_the_same(one: &EndpointSource, other: &EndpointSource) -> bool {
    let asked = |source: &EndpointSource| match source {
        EndpointSource::Dns { name, port, .. } => Some((Arc::clone(name), *port)),
        EndpointSource::Static(_) | EndpointSource::Mesh => None,
    };
    asked(one) == asked(other)
}

/// Resolves the names of services that are not `known`, waiting a few seconds at most.
async fn first_look_up(
    clusters: &[Arc<ClusterParams>],
    known: &FxHashMap<Arc<str>, Vec<EndpointParams>>,
    resolver: &Arc<Resolver>,
) -> FxHashMap<Arc<str>, Vec<EndpointParams>> {
    let mut found = FxHashMap::default();
    let mut running = tokio::task::JoinSet::new();
    for cluster in clusters.iter().filter(|cluster| !known.contains_key(&cluster.name)) {
        let EndpointSource::Dns { name, port, .. } = cluster.source.clone() else { continue };
        let (resolver, service) = (Arc::clone(resolver), Arc::clone(&cluster.name));
        running.spawn(async move { (service, resolver.look_up(&name, port).await) });
    }
    let all = async {
        while let Some(done) = running.join_next().await {
            // The periodic lookups log failures.
            if let Ok((service, Ok(answer))) = done {
                found.insert(service, answer.endpoints);
            }
        }
    };
    if tokio::time::timeout(FIRST_LOOK_UP, all).await.is_err() {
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
    let mut told: Option<Unresolved> = None;
    let mut left_out = 0;
    loop {
        let wait = match resolver.look_up(name, *port).await {
            Ok(answer) => {
                failures = 0;
                failed.clear(&service);
                metrics.looked_up(DnsResult::Ok);
                if let Some(Unresolved { name, .. }) = told.take() {
                    tracing::info!(%service, name, endpoints = answer.endpoints.len(), "service name resolved again");
                }
                if answer.left_out > 0 && left_out == 0 {
                    let used = answer.endpoints.len();
                    tracing::warn!(%service, used, left_out = answer.left_out, "service name resolves to too many addresses; ignoring the rest");
                }
                left_out = answer.left_out;
                let wait = answer.ttl.max(*min_refresh);
                let resolved = Change::Resolved {
                    service: Arc::clone(&service),
                    source: source.clone(),
                    endpoints: answer.endpoints,
                };
                if changes.send(resolved).await.is_err() {
                    return;
                }
                wait
            }
            Err(unresolved) => {
                metrics.looked_up(unresolved.error.result());
                failed.note(&service, sentence(&unresolved), clock::wall());
                tell_unresolved(&service, &unresolved, &mut told);
                failures = failures.saturating_add(1);
                RETRY_AFTER.saturating_mul(1 << failures.min(6)).min((*min_refresh).max(RETRY_AFTER))
            }
        };
        tokio::time::sleep(wait).await;
    }
}

/// Logs a failed lookup, unless the same failure was logged last.
fn tell_unresolved(service: &str, unresolved: &Unresolved, told: &mut Option<Unresolved>) {
    if told.as_ref().is_some_and(|told| is_same(told, unresolved)) {
        return;
    }
    let Unresolved { name, servers, error } = unresolved;
    tracing::warn!(
        service, name, ?servers, answer = error.result().as_str(), %error,
        "cannot resolve service name; keeping the last known addresses"
    );
    *told = Some(unresolved.clone());
}

/// Describes a failed lookup: the name, the servers and the cause.
fn sentence(Unresolved { name, servers, error }: &Unresolved) -> String {
    let asked = if servers.is_empty() { String::new() } else { format!(" by {}", servers.join(", ")) };
    format!("cannot resolve {name}{asked}: {error}")
}

/// Whether two lookups failed for the same reason, regardless of the exact message.
fn is_same(one: &Unresolved, other: &Unresolved) -> bool {
    one.name == other.name && one.error.result() == other.error.result()
}

fn labels(params: &DirectoryParams) -> LiveLabels {
    let mut routes = FxHashSet::default();
    let mut services = FxHashSet::default();
    let mut add = |direction, service: &Arc<str>, route: &Arc<str>| {
        routes.insert(RouteLabels { direction, service: Arc::clone(service), route: Arc::clone(route) });
    };
    let none: Arc<str> = build::NO_ROUTE.into();
    add(Direction::Outbound, &none, &none);
    add(Direction::Inbound, &none, &none);
    add(Direction::Inbound, &params.local.name, &build::INBOUND_ROUTE.into());
    for route in &params.routes {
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
        let passthrough: Arc<str> = build::PASSTHROUGH.into();
        add(Direction::Outbound, &passthrough, &passthrough);
        services.insert(passthrough);
    }
    services.extend(params.clusters.iter().map(|cluster| Arc::clone(&cluster.name)));
    LiveLabels { routes, services }
}

#[cfg(test)]
mod tests;
