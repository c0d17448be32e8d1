//! Routes to services that are called by their name (`mesh.route_by_name`). Until its first request a service is only
//! an entry in a table: it has no endpoints, health checks or metrics here, and no part in the status. `called_routes` does the
//! same for shared routes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::{sync::mpsc, time::sleep_until};

use super::{
    ByNameParams, DirectoryParams,
    called_routes::{CalledRoutes, is_in_use},
    following::{Services, member_services, time_for_checks},
};
use outrigger_membership::{AppProtocol, MembershipView};
use outrigger_policy::{
    balance::{BalanceParams, HashOn, Hashing},
    route::{Action, Rewrite, RouteParams, Target},
};
use outrigger_rt::clock;
use outrigger_snapshot::{
    ClusterParams, EndpointSource, KubernetesServices, MeshSnapshot, NamedService, Protocol, ServiceNames,
    SnapshotCell, VirtualAddresses,
};
use outrigger_types::{CollectMap as _, Live, Mono, Tags};

/// Name of the route to a service that is called by its name. No written route has a colon in its name.
pub fn named_route(service: &str) -> String {
    format!("mesh:{service}")
}

/// The services that can be called by their name, and those that are.
#[derive(Debug)]
pub(super) struct Names {
    /// The configuration as it was received.
    configured: Option<DirectoryParams>,
    /// Services that a member announces, and whether all their members have `protocol: tcp`.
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
    pub(super) routes: CalledRoutes,
    wanted_routes: mpsc::Receiver<Arc<str>>,
    /// First calls whose instances are being checked: since when, and the services that they need.
    waiting: BTreeMap<Call, (Mono, Services)>,
    next_sweep: Mono,
}

/// What a first request asks for.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Call {
    Service(Arc<str>),
    Route(Arc<str>),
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
        let (route_sender, wanted_routes) = mpsc::channel(QUEUE_CAPACITY);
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
            routes: CalledRoutes::new(route_sender),
            wanted_routes,
            waiting: BTreeMap::new(),
            next_sweep,
        }
    }

    /// Takes a new configuration, and returns what to build.
    pub(super) fn configure(&mut self, params: DirectoryParams) -> DirectoryParams {
        let before = self.configured.take();
        self.routes.follow(before.as_ref().map_or(&[][..], |before| &before.routes), &params.routes);
        match (&params.by_name, before.and_then(|before| before.by_name)) {
            (None, _) => (self.called, self.table) = (BTreeMap::new(), None),
            (Some(by_name), Some(before)) if Arc::ptr_eq(&before, by_name) => {}
            (Some(by_name), _) => {
                for (name, called) in &mut self.called {
                    *called = Called::new(name, by_name, &self.kubernetes);
                }
            }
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
        if self.configured.as_ref().is_none_or(|params| params.by_name.is_none()) {
            return false;
        }
        let (mut announced, mut proved) = (FxHashMap::default(), FxHashMap::default());
        for member in &view.members {
            let Some(facts) = &member.facts else { continue };
            let services = if member.is_identified { &mut proved } else { &mut announced };
            *services.entry(&facts.service).or_insert(true) &= facts.speaks == AppProtocol::Tcp;
        }
        // Gossip can add a name, but cannot change the protocol of a service that is in use.
        announced.extend(proved);
        let mut has_changed = announced.len() != self.announced.len()
            || self.announced.iter().any(|(name, is_tcp)| announced.get(name) != Some(is_tcp));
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
            self.announced = announced.into_iter().map(|(name, is_tcp)| (Arc::clone(name), is_tcp)).collect();
            self.update_table();
        }
        has_changed
    }

    /// Waits until other services or routes are called than before, or a service has new settings, and returns what to
    /// build. A call counts when `view` has its instances; until then the result is `None`. Cancel-safe.
    pub(super) async fn changed(
        &mut self,
        cell: &SnapshotCell,
        view: &MembershipView,
    ) -> Option<DirectoryParams> {
        let (before, waiting) = ((self.called.len(), self.routes.count()), self.waiting.len());
        loop {
            let next_call = self.take_checked_calls(view);
            if before.0 != self.called.len() {
                self.update_table();
            }
            if std::mem::take(&mut self.has_new_settings)
                || before != (self.called.len(), self.routes.count())
            {
                return self.configured.clone().map(|params| self.with_called(params));
            }
            if waiting != self.waiting.len() {
                return None;
            }
            let (mut services, mut routes) = (Vec::new(), Vec::new());
            tokio::select! {
                _ = self.wanted.recv_many(&mut services, QUEUE_CAPACITY) => {}
                _ = self.wanted_routes.recv_many(&mut routes, QUEUE_CAPACITY) => {}
                () = sleep_until(clock::instant(next_call.unwrap_or(Mono::ZERO))), if next_call.is_some() => {}
                () = sleep_until(clock::instant(self.next_sweep)), if before != (0, 0) => self.sweep(&cell.load()),
            }
            for call in services.into_iter().map(Call::Service).chain(routes.into_iter().map(Call::Route)) {
                if let Some(params) = self.configured.as_ref().filter(|_| !self.waiting.contains_key(&call)) {
                    let services = call.services(params);
                    self.waiting.insert(call, (clock::now(), services));
                }
            }
        }
    }

    /// The services for whose instances first calls wait.
    pub(super) fn awaited_services(&self) -> Services {
        self.waiting.values().flat_map(|(_, services)| services).cloned().collect()
    }

    /// The services of the members that would be called with `params`.
    pub(super) fn services_with(&self, params: &DirectoryParams) -> Services {
        member_services(&self.with_called(params.clone()).clusters)
    }

    /// Takes the calls that need not wait any longer. Returns when the next one is due.
    fn take_checked_calls(&mut self, view: &MembershipView) -> Option<Mono> {
        let due = |(since, services): &(Mono, Services)| since.after(time_for_checks(services, view));
        let by_name = self.configured.as_ref().and_then(|params| params.by_name.as_ref());
        for (call, waiting) in std::mem::take(&mut self.waiting) {
            if due(&waiting) > clock::now() {
                self.waiting.insert(call, waiting);
                continue;
            }
            match (call, by_name) {
                (Call::Route(route), _) => self.routes.call(route),
                (Call::Service(service), Some(by_name)) => {
                    let entry = self.called.entry(service);
                    entry.or_insert_with_key(|service| Called::new(service, by_name, &self.kubernetes));
                }
                (Call::Service(_), None) => {}
            }
        }
        self.waiting.values().map(due).min()
    }

    /// Forgets the services and routes that have neither instances nor requests.
    fn sweep(&mut self, snapshot: &MeshSnapshot) {
        self.next_sweep = clock::now().after(SWEEP_INTERVAL);
        let routes: FxHashMap<_, _> = snapshot.built_routes().map(|route| (&route.name, route)).collect();
        self.called.retain(|_, called| {
            routes.get(&called.route.name).is_none_or(|route| is_in_use(route, &mut called.hits))
        });
        self.routes.sweep(&routes);
    }

    /// Adds the called services with their routes, and removes those that are neither in the file nor needed by a built route.
    fn with_called(&self, mut params: DirectoryParams) -> DirectoryParams {
        let built =
            params.routes.iter().enumerate().filter(|(index, _)| self.routes.includes(&params, *index));
        let in_file = params.clusters.iter().take(params.in_file.services).map(|cluster| &cluster.name);
        let needed = built.flat_map(|(_, route)| super::reuse::services(route)).chain(in_file);
        let mut needed: FxHashSet<Arc<str>> =
            needed.chain(self.called.keys()).chain(&self.routes.left_services).cloned().collect();
        params.routes.extend(self.called.values().map(|called| Arc::clone(&called.route)));
        add_new_versions(&mut needed, &params);
        params.clusters.retain(|cluster| needed.remove(&cluster.name));
        for cluster in &mut params.clusters {
            if self.called.contains_key(&cluster.name) && params.presumed_tcp.contains(&cluster.name) {
                Arc::make_mut(cluster).protocol = Protocol::Auto;
            }
        }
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
        // The configuration of a large mesh also leaves out the Kubernetes Services of routes that have no settings.
        if let Some(by_name) = &params.by_name {
            params.clusters.extend(needed.iter().map(|name| match self.called.get(name) {
                Some(called) => Arc::clone(&called.service),
                None => Called::new(name, by_name, &self.kubernetes).service,
            }));
        }
        params
    }

    fn update_table(&mut self) {
        let Some(params) = self.configured.as_ref().filter(|params| params.by_name.is_some()) else { return };
        let with_http = self.announced.iter().filter(|(_, is_tcp)| !**is_tcp).map(|(name, _)| name);
        let mut known: BTreeMap<&Arc<str>, Option<usize>> =
            with_http.chain(self.kubernetes.port_names()).map(|name| (name, None)).collect_map();
        known.extend(params.clusters.iter().map(|cluster| (&cluster.name, None)));
        // A service that a canary has replaced may have no members left.
        known.extend(params.canaries.iter().map(|canary| (&canary.service, None)));
        known.extend(self.called.keys().zip((params.routes.len()..).map(Some)));
        let is_presumed_wrongly = |cluster: &ClusterParams| {
            params.presumed_tcp.contains(&cluster.name) && self.announced.get(&cluster.name) == Some(&false)
        };
        let configured = || params.clusters.iter().filter(|cluster| !is_presumed_wrongly(cluster));
        for cluster in configured().filter(|cluster| cluster.protocol == Protocol::Tcp) {
            known.remove(&cluster.name);
        }
        let mut is_tcp: BTreeMap<_, _> =
            self.announced.iter().map(|(name, is_tcp)| (name, *is_tcp)).collect_map();
        // Settings such as a timeout do not say that a service of the mesh uses HTTP.
        let declared =
            configured().filter(|one| one.protocol != Protocol::Auto || one.source != EndpointSource::Mesh);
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

impl Call {
    /// The services of the members that may get its requests.
    fn services(&self, params: &DirectoryParams) -> Services {
        let mut names: FxHashSet<Arc<str>> = match self {
            Self::Service(name) => [Arc::clone(name)].into_iter().collect(),
            Self::Route(name) => {
                let routes = params.routes.iter().filter(|route| route.name == *name);
                routes.flat_map(|route| super::reuse::services(route)).cloned().collect()
            }
        };
        add_new_versions(&mut names, params);
        let configured: Vec<_> =
            params.clusters.iter().filter(|one| names.remove(&one.name)).cloned().collect();
        member_services(&configured).into_iter().chain(names).collect()
    }
}

/// Adds the services to which canaries send requests for `services`. A new version may itself have a canary.
fn add_new_versions(services: &mut FxHashSet<Arc<str>>, params: &DirectoryParams) {
    while params
        .canaries
        .iter()
        .any(|one| services.contains(&one.service) && services.insert(Arc::clone(&one.to)))
    {}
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
