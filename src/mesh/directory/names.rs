//! Routes to services that are called by their name (`mesh.route_by_name`). Until its first request a service is only
//! an entry in a table: it has no endpoints, health checks or metrics here, and no part in the status.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::{sync::mpsc, time::sleep_until};

use super::{ByNameParams, DirectoryParams};
use outrigger_membership::{AppProtocol, MembershipView};
use outrigger_policy::{
    balance::{BalanceParams, HashOn, Hashing},
    route::{Action, Rewrite, RouteParams, Target},
};
use outrigger_rt::clock;
use outrigger_snapshot::{
    ClusterParams, EndpointSource, KubernetesServices, MeshSnapshot, NamedService, Protocol, RouteAction,
    ServiceNames, SnapshotCell, VirtualAddresses,
};
use outrigger_types::{Live, Mono, Tags};

/// Name of the route to a service that is called by its name. No written route has a colon in its name.
pub fn named_route(service: &str) -> String {
    format!("mesh:{service}")
}

/// The services that can be called by their name, and those that are.
#[derive(Debug)]
pub(super) struct Names {
    /// The configuration as it was received; `None` without `mesh.route_by_name`.
    configured: Option<DirectoryParams>,
    /// Services that a member has proved, and whether all their members have `protocol: tcp`.
    announced: BTreeMap<Arc<str>, bool>,
    addresses: Arc<Live<VirtualAddresses>>,
    /// Each of their ports is a service.
    kubernetes: Arc<KubernetesServices>,
    called: BTreeMap<Arc<str>, Called>,
    /// Whether one of `called` has other settings than those that were built.
    has_new_settings: bool,
    /// What requests read.
    pub(super) table: Option<Arc<ServiceNames>>,
    wanted: mpsc::Receiver<Arc<str>>,
    sender: mpsc::Sender<Arc<str>>,
    next_sweep: Mono,
}

/// A service that was called. Its parameters stay the same in memory, so that it is not rebuilt for the next one.
#[derive(Debug)]
pub(super) struct Called {
    pub(super) route: Arc<RouteParams>,
    /// Used if the configuration does not have the service.
    pub(super) service: Arc<ClusterParams>,
    /// Number of its requests at the last sweep.
    hits: Option<u64>,
}

impl Names {
    pub(super) fn new() -> Self {
        let (sender, wanted) = mpsc::channel(QUEUE_CAPACITY);
        let (announced, called) = (BTreeMap::new(), BTreeMap::new());
        let next_sweep = clock::now().after(SWEEP_INTERVAL);
        Self {
            configured: None,
            announced,
            addresses: Arc::new(Live::new(Arc::default())),
            kubernetes: Arc::default(),
            called,
            has_new_settings: false,
            table: None,
            wanted,
            sender,
            next_sweep,
        }
    }

    /// Takes a new configuration, and returns what to build.
    pub(super) fn configure(&mut self, params: DirectoryParams) -> DirectoryParams {
        let before = self.configured.take().and_then(|before| before.by_name);
        let Some(by_name) = &params.by_name else {
            self.called.clear();
            self.table = None;
            return params;
        };
        if !before.is_some_and(|before| Arc::ptr_eq(&before, by_name)) {
            self.called
                .iter_mut()
                .for_each(|(name, called)| *called = Called::new(name, by_name, &self.kubernetes));
        }
        self.configured = Some(params.clone());
        self.update_table();
        self.with_called(params)
    }

    /// Takes the services of the members and of Kubernetes. Returns whether the table has changed.
    pub(super) fn learn(
        &mut self,
        view: &MembershipView,
        kubernetes: Option<&Arc<KubernetesServices>>,
    ) -> bool {
        if self.configured.is_none() {
            return false;
        }
        let mut announced = BTreeMap::new();
        for member in &view.members {
            let Some(facts) = &member.facts else { continue };
            // A name stays known while its only member restarts.
            if member.is_identified
                || view.own == Some(member.id)
                || self.announced.contains_key(&facts.service)
            {
                *announced.entry(Arc::clone(&facts.service)).or_insert(true) &=
                    facts.speaks == AppProtocol::Tcp;
            }
        }
        let mut has_changed = announced != self.announced;
        if let Some(new) = kubernetes.filter(|new| !Arc::ptr_eq(new, &self.kubernetes)) {
            let old = std::mem::replace(&mut self.kubernetes, Arc::clone(new));
            has_changed |= old.port_names().len() != new.port_names().len()
                || old.port_names().any(|name| new.named(name).is_none());
            if let Some(by_name) = self.configured.as_ref().and_then(|params| params.by_name.as_ref()) {
                for (name, called) in
                    self.called.iter_mut().filter(|(name, _)| is_sticky(&old, name) != is_sticky(new, name))
                {
                    (*called, self.has_new_settings) = (Called::new(name, by_name, new), true);
                }
            }
        }
        if has_changed {
            self.announced = announced;
            self.update_table();
        }
        has_changed
    }

    /// Waits until other services are called than before, or one has new settings, and returns what to build. Cancel-safe.
    pub(super) async fn changed(&mut self, cell: &SnapshotCell) -> DirectoryParams {
        if std::mem::take(&mut self.has_new_settings)
            && let Some(params) = self.configured.clone()
        {
            return self.with_called(params);
        }
        loop {
            let (before, mut wanted) = (self.called.len(), Vec::new());
            tokio::select! {
                _ = self.wanted.recv_many(&mut wanted, QUEUE_CAPACITY) => self.call(wanted),
                () = sleep_until(clock::instant(self.next_sweep)), if before > 0 => self.sweep(&cell.load()),
            }
            if let Some(params) = self.configured.as_ref().filter(|_| self.called.len() != before).cloned() {
                self.update_table();
                return self.with_called(params);
            }
        }
    }

    fn call(&mut self, services: Vec<Arc<str>>) {
        let Some(by_name) = self.configured.as_ref().and_then(|params| params.by_name.as_ref()) else {
            return;
        };
        for service in services {
            self.called
                .entry(service)
                .or_insert_with_key(|service| Called::new(service, by_name, &self.kubernetes));
        }
    }

    /// Forgets the services that have neither instances nor requests, so that the status does not miss them for ever.
    fn sweep(&mut self, snapshot: &MeshSnapshot) {
        self.next_sweep = clock::now().after(SWEEP_INTERVAL);
        let routes: FxHashMap<_, _> = snapshot.routes.iter().map(|route| (&route.name, route)).collect();
        self.called.retain(|_, called| {
            let Some(route) = routes.get(&called.route.name) else { return true };
            let RouteAction::Forward(forward) = &route.action else { return true };
            let hits = route.hits.load(Relaxed);
            called.hits.replace(hits) != Some(hits)
                || forward.destinations.iter().any(|one| !one.cluster.endpoints.is_empty())
        });
    }

    /// Adds the called services with their routes, and removes those that only a shared policy or canary names.
    fn with_called(&self, mut params: DirectoryParams) -> DirectoryParams {
        params.routes.extend(self.called.values().map(|called| Arc::clone(&called.route)));
        let mut needed: FxHashSet<&Arc<str>> =
            params.by_name.iter().flat_map(|by_name| &by_name.in_file).collect();
        needed.extend(params.routes.iter().flat_map(|route| super::reuse::services(route)));
        // A new version may itself have a canary.
        while params.canaries.iter().any(|one| needed.contains(&one.service) && needed.insert(&one.to)) {}
        params.clusters.retain(|cluster| needed.remove(&cluster.name));
        // A policy that only sets a timeout must not end the affinity that Kubernetes asks for.
        let default_balance = params.by_name.as_ref().map(|by_name| &by_name.service.balance);
        for cluster in params.clusters.iter_mut().filter(|cluster| Some(&cluster.balance) == default_balance)
        {
            if let Some(called) =
                self.called.get(&cluster.name).filter(|called| called.service.balance != cluster.balance)
            {
                Arc::make_mut(cluster).balance = called.service.balance.clone();
            }
        }
        let without_settings = self.called.iter().filter(|(name, _)| needed.contains(name));
        params.clusters.extend(without_settings.map(|(_, called)| Arc::clone(&called.service)));
        params
    }

    fn update_table(&mut self) {
        let Some(params) = &self.configured else { return };
        let with_http = self.announced.iter().filter(|(_, is_tcp)| !**is_tcp).map(|(name, _)| name);
        let mut known: BTreeMap<&Arc<str>, Option<usize>> =
            with_http.chain(self.kubernetes.port_names()).map(|name| (name, None)).collect();
        known.extend(params.clusters.iter().map(|cluster| (&cluster.name, None)));
        // A service that a canary has replaced may have no members left.
        known.extend(params.canaries.iter().map(|canary| (&canary.service, None)));
        known.extend(self.called.keys().zip((params.routes.len()..).map(Some)));
        for cluster in params.clusters.iter().filter(|cluster| cluster.protocol == Protocol::Tcp) {
            known.remove(&cluster.name);
        }
        let mut is_tcp: BTreeMap<_, _> =
            self.announced.iter().map(|(name, is_tcp)| (name, *is_tcp)).collect();
        // Settings such as a timeout do not say that a service of the mesh uses HTTP.
        let declared = params
            .clusters
            .iter()
            .filter(|one| one.protocol != Protocol::Auto || one.source != EndpointSource::Mesh);
        is_tcp.extend(declared.map(|cluster| (&cluster.name, cluster.protocol == Protocol::Tcp)));
        is_tcp.retain(|_, is_tcp| *is_tcp);
        let tcp_services =
            is_tcp.into_keys().map(|name| (name.to_ascii_lowercase().into(), Arc::clone(name)));
        // Of names that differ only in case the last one stays, which is the one in lower case.
        let services = known.into_iter().map(|(service, route)| {
            (service.to_ascii_lowercase().into(), NamedService { service: Arc::clone(service), route })
        });
        let (routes, wanted) = (self.called.len(), self.sender.clone());
        let namespace = params.by_name.as_ref().and_then(|by_name| by_name.namespace.clone());
        self.table = Some(Arc::new(ServiceNames {
            services: services.collect(),
            tcp_services: tcp_services.collect(),
            addresses: Arc::clone(&self.addresses),
            namespace,
            routes,
            wanted,
        }));
    }
}

impl Called {
    pub(super) fn new(name: &Arc<str>, by_name: &ByNameParams, kubernetes: &KubernetesServices) -> Self {
        let mut service = ClusterParams { name: Arc::clone(name), ..by_name.service.clone() };
        if is_sticky(kubernetes, name) {
            service.balance =
                BalanceParams::RingHash(Hashing { hash_on: HashOn::SourceAddress, max_load_percent: None });
        }
        let targets =
            vec![Target { service: Arc::clone(name), subset: Tags::default(), weight: 1, headers: None }];
        let action = Action::Forward { targets, rewrite: Rewrite::default() };
        Self {
            route: Arc::new(RouteParams { name: named_route(name).into(), action, ..by_name.route.clone() }),
            service: Arc::new(service),
            hits: None,
        }
    }
}

fn is_sticky(kubernetes: &KubernetesServices, name: &str) -> bool {
    kubernetes.named(name).is_some_and(|port| port.service.is_sticky)
}

/// Most requests for a route that wait for the directory. Further ones are dropped, and repeated by their senders.
const QUEUE_CAPACITY: usize = 256;
/// Longer than the pauses of a client that still needs a service.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
