//! Publishes snapshots to the workers. Owns their inputs: applies new configuration, and follows DNS and the members.

use std::{pin::pin, sync::Arc};

use rustc_hash::FxHashSet;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::sleep_until,
};

use super::{
    DirectoryParams, Inputs, LiveTable,
    build::{self, build, canary},
    discovery::{Discovery, ViewChange},
    dns::Resolver,
    failed_lookups::FailedLookups,
    following::{Following, Services, member_services, time_for_checks},
    inputs::Resolved,
    lookups::Lookups,
    names::Names,
    params,
};
use outrigger_identity::MeshTls;
use outrigger_membership::{Handle, MembershipView};
use outrigger_policy::{authz::overbroad_denials, route::Action};
use outrigger_rt::{DrainWatch, Phase, clock, run_blocking};
use outrigger_snapshot::{KubernetesServices, MeshSnapshot, SnapshotCell};
use outrigger_telemetry::{
    metrics::{ConfigMetrics, LiveLabels, Registry, RouteLabels},
    trace::TraceParams,
};
use outrigger_types::{Direction, Live, Mono};

/// Length of the queue of changes. Senders wait when it is full, so no change is lost.
const QUEUE_CAPACITY: usize = 64;
/// Most rules in one log line.
const MAX_LOGGED_RULES: usize = 20;

enum Change {
    Configure {
        params: Box<DirectoryParams>,
        tracing: TraceParams,
        detected_at: Mono,
        done: oneshot::Sender<u64>,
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
    lookups: Lookups,
    discovery: Discovery,
    names: Names,
    following: Following,
    /// The services that only the next configuration calls.
    upcoming: Services,
    live: LiveTable,
    registry: Arc<Registry>,
    metrics: ConfigMetrics,
    mesh: Option<Arc<MeshTls>>,
    seed: u64,
    generation: u64,
    /// Rules that are already logged as denying more than their text suggests.
    overbroad: Vec<Arc<str>>,
    cell: SnapshotCell,
    changes: mpsc::Receiver<Change>,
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
        let mut lookups = Lookups::new(resolver, Arc::clone(&registry), failed_lookups.clone());
        let found = lookups.resolve_new(&params.clusters).await;
        lookups.follow(&params.clusters, found);
        // After DNS, so that the first snapshot has all members that are known by then.
        let discovery = Discovery::new(members, &params);
        names.learn(&discovery.view, None);
        live.read_external(&params.clusters);
        let inputs = Inputs {
            params: &params,
            called: &names.routes,
            names: names.table.as_ref(),
            kubernetes: None,
            resolved: lookups.resolved(),
            members: &discovery.instances,
            addresses: &discovery.addresses,
            neighbours: &discovery.neighbours,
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
            changes: sender,
            published: watch,
            applied_view: applied_view.subscribe(),
            kubernetes: discovery.latest_services.clone(),
            failed_lookups,
        };
        let metrics = ConfigMetrics::resolve(&registry);
        let mut directory = Self {
            params,
            tracing,
            lookups,
            discovery,
            names,
            following: Following::new(),
            upcoming: Services::new(),
            live,
            metrics,
            registry,
            mesh,
            seed,
            generation: 1,
            overbroad: Vec::new(),
            cell: Arc::clone(&cell),
            changes,
            published,
            applied_view,
        };
        directory.log_overbroad_rules();
        (directory, cell, publisher)
    }

    /// Lets `membership` follow only the members that this sidecar calls.
    pub fn limit(&mut self, membership: Handle) {
        self.following.membership = Some(membership);
        self.refresh_members();
    }

    /// Applies changes until the process stops.
    pub async fn run(mut self, mut drain: DrainWatch) {
        let mut changes = std::mem::replace(&mut self.changes, mpsc::channel(1).1);
        loop {
            let change = tokio::select! {
                () = drain.reached(Phase::Stopped) => return,
                () = self.follow_inputs() => continue,
                // Members and names are followed also when no publisher is left.
                Some(change) = changes.recv() => change,
            };
            match change {
                Change::Configure { params, tracing, detected_at, done } => {
                    let found = self.prepare(&params).await;
                    // The old params may be large and are freed here, too.
                    run_blocking(|| {
                        self.live.note_configured(&params.clusters, clock::now());
                        self.params = self.names.configure(*params);
                        self.live.read_external(&self.params.clusters);
                    });
                    self.tracing = tracing;
                    self.lookups.follow(&self.params.clusters, found);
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
            }
        }
    }

    /// Publishes `params`, which have other called services or routes than before.
    fn build_called(&mut self, params: DirectoryParams) {
        self.params = params;
        self.discover();
        self.publish();
    }

    /// Applies the next change of the members, the calls or DNS. Cancel-safe.
    async fn follow_inputs(&mut self) {
        self.applied_view.send_replace(self.discovery.revision());
        let view = Arc::clone(&self.discovery.view);
        let is_awaited = self.following.is_awaited() || !self.awaited_services().is_empty();
        tokio::select! {
            () = self.discovery.changed(is_awaited) => self.refresh_members(),
            () = self.following.address_called() => self.refresh_members(),
            params = self.names.changed(&self.cell, &view) => match params {
                Some(params) => self.build_called(params),
                None => self.refresh_members(),
            },
            () = self.lookups.changed() => self.publish(),
        }
    }

    fn awaited_services(&self) -> Services {
        &self.names.awaited_services() | &self.upcoming
    }

    /// Resolves the names and checks the members that only `params` has, so that a new service is not published without
    /// endpoints. Meanwhile, requests follow the present configuration.
    async fn prepare(&mut self, params: &DirectoryParams) -> Resolved {
        let mut lookup = pin!(self.lookups.resolve_new(&params.clusters));
        let found = loop {
            tokio::select! {
                found = &mut lookup => break found,
                () = self.follow_inputs() => {}
            }
        };
        let started = clock::now();
        while self.following.membership.is_some() {
            // In each turn, because a route may have got its first request.
            self.upcoming =
                run_blocking(|| &self.names.services_with(params) - &member_services(&self.params.clusters));
            self.refresh_members();
            let due = started.after(time_for_checks(&self.upcoming, &self.discovery.view));
            if due <= clock::now() {
                break;
            }
            tokio::select! {
                () = sleep_until(clock::instant(due)) => {}
                () = self.follow_inputs() => {}
            }
        }
        self.upcoming.clear();
        found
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
        let before = self.discovery.view.own_address();
        let change = self.discovery.refresh(&self.params);
        let has_moved = before.is_some() && before != self.discovery.view.own_address();
        if has_moved {
            self.live.forget_remote_endpoints();
        }
        let has_new_names = self.names.learn(&self.discovery.view, self.discovery.services.as_ref());
        // The first table of Services confines the patterns of rules.
        let has_first_table = self.discovery.services.is_some() && self.cell.load().kubernetes.is_none();
        let (awaited, Discovery { services, view, .. }) = (self.awaited_services(), &self.discovery);
        let has_new_addresses = self.following.update(&self.params, awaited, services.as_deref(), view);
        self.live.uncalled = Arc::clone(&self.following.uncalled);
        if has_new_names || has_new_addresses || has_first_table || has_moved {
            ViewChange::Endpoints
        } else {
            change
        }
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
            resolved: self.lookups.resolved(),
            members: &self.discovery.instances,
            addresses: &self.discovery.addresses,
            neighbours: &self.discovery.neighbours,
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
