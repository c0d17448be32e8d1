//! Builds snapshots. Pure: the same inputs give the same snapshot, without I/O, waiting or tasks.

pub(super) mod addresses;
pub(super) mod canary;
pub(super) mod demand;
pub(super) mod members;
mod named;
pub(super) mod pods;

use std::{cell::LazyCell, sync::Arc, time::Duration};

use http::HeaderName;
use rustc_hash::{FxHashMap, FxHashSet};

use self::canary::Share;
use super::{
    DirectoryParams, LiveTable,
    inputs::{Inputs, Query},
    params::PASSTHROUGH,
    reuse,
};
use outrigger_policy::{
    affinity::SessionId,
    balance::BalanceParams,
    call::CallParams,
    concurrency::ConcurrencyMode,
    limit::{KeyHasher, LimitScope, RateLimitParams},
    route::{Action, HeaderEdits, PathPattern, Rewrite, RouteParams, Target},
    traffic::TrafficParams,
};
use outrigger_snapshot::{
    AdaptiveLimiter, Cluster, ClusterParams, Destination, Endpoint, EndpointParams, EndpointSource, ExtAuthz,
    FailureProtection, Fault, Forward, InboundApp, MeshSnapshot, Mirror, Passthrough, PassthroughParams,
    PassthroughSide, Pods, RateLimiter, Route, RouteAction, SelectionId, Selections, Traffic, Unrouted,
    UpstreamTls, UpstreamTlsParams,
};
use outrigger_telemetry::metrics::{
    ClusterMetrics, ConcurrencyMetrics, ExtAuthzMetrics, FaultMetrics, HttpMetrics, MirrorMetrics,
    PassthroughMetrics, RateLimitMetrics, Registry, SlotMetrics, TcpMetrics, VersionMetrics,
};
use outrigger_types::{Direction, EndpointAddress, Mono, Tags};

/// Route label of requests without a route. The next one is the label of the only inbound route.
pub const NO_ROUTE: &str = "none";
pub(super) const INBOUND_ROUTE: &str = "inbound";

/// Builds snapshot number `generation`. `live` provides the live state, registers new endpoints, and has the services
/// and routes of the last snapshot. Those whose params are the same in memory are reused.
#[must_use]
pub fn build(
    inputs: &Inputs<'_>,
    generation: u64,
    live: &mut LiveTable,
    registry: &Arc<Registry>,
) -> MeshSnapshot {
    let DirectoryParams { routes: route_params, clusters: cluster_params, .. } = inputs.params;
    let mut builder = Builder { inputs, live, registry };
    let (subsets, mut rebuilt) = (subsets(inputs.params), FxHashSet::default());
    let mut clusters: Vec<Arc<Cluster>> = Vec::with_capacity(cluster_params.len());
    for params in cluster_params {
        let subsets = subsets.get(&params.name).map(Vec::as_slice).unwrap_or_default();
        clusters.push(builder.reusable_cluster(params, subsets).unwrap_or_else(|| {
            rebuilt.insert(Arc::clone(&params.name));
            Arc::new(builder.cluster(params, subsets, false))
        }));
    }
    let cluster_entries: Vec<_> = cluster_params.iter().cloned().zip(clusters.iter().cloned()).collect();
    clusters.sort_by(|one, other| one.params.name.cmp(&other.params.name));
    let canary_changed =
        canary::changed_services(&builder.live.last.canaries, &inputs.params.canaries, &rebuilt);
    let written = route_params.len().saturating_sub(inputs.names.map_or(0, |names| names.routes));
    let (mut routes, mut uncalled) = (vec![None; route_params.len()], Vec::new());
    for (index, params) in route_params.iter().enumerate() {
        if index < written && !inputs.called.includes(inputs.params, index) {
            uncalled.extend(params.traffic.limits.iter().filter(|limit| limit.scope == LimitScope::Mesh));
            continue;
        }
        let is_new = |service: &Arc<str>| rebuilt.contains(service) || canary_changed.contains(service);
        let cached = builder.live.last.route(params, is_new);
        routes[index] = Some(cached.unwrap_or_else(|| Arc::new(builder.route(params, &clusters))));
    }
    let uncalled_limits = builder.uncalled_limits(&uncalled);
    let on_demand = cluster_params.iter().skip(inputs.params.in_file.services);
    let mut on_demand: Vec<_> = on_demand.map(|params| Arc::clone(&params.name)).collect();
    on_demand.sort();
    let inbound = builder.inbound(&clusters);
    let passthrough = inputs.params.passthrough.as_ref().map(|params| builder.passthrough(params, &clusters));
    let unrouted = |side| HttpMetrics::resolve(registry, side, NO_ROUTE, NO_ROUTE);
    let unrouted =
        Unrouted { inbound: unrouted(Direction::Inbound), outbound: unrouted(Direction::Outbound) };
    let snapshot = MeshSnapshot {
        generation,
        table: live.last.table(&route_params[..written]),
        names: inputs.names.cloned(),
        kubernetes: inputs.kubernetes.cloned(),
        retired: canary::retired(inputs.params, &routes),
        routes,
        wanted_routes: inputs.called.sender.clone(),
        uncalled_limits,
        clusters,
        on_demand,
        inbound,
        unrouted,
        passthrough,
        tracing: inputs.tracing.clone(),
    };
    let used: Vec<_> = snapshot
        .all_clusters()
        .flat_map(|cluster| cluster.endpoints.iter().map(|endpoint| Arc::clone(&endpoint.live)))
        .collect();
    let route_entries = route_params.iter().zip(&snapshot.routes);
    let route_entries =
        route_entries.filter_map(|(params, route)| route.clone().map(|route| (Arc::clone(params), route)));
    live.last.store(cluster_entries.into_iter(), route_entries);
    live.last.canaries.clone_from(&inputs.params.canaries);
    live.remove_unused(&used);
    snapshot
}

/// Builds one route aside from any snapshot. It may lead to the services in `clusters`, and to `new` ones.
pub(super) fn detached_route(
    inputs: &Inputs<'_>,
    route: &RouteParams,
    mut clusters: Vec<Arc<Cluster>>,
    new: &[Arc<ClusterParams>],
    registry: &Arc<Registry>,
) -> Route {
    let mut builder = Builder { inputs, live: &mut LiveTable::default(), registry };
    let subsets = subsets(inputs.params);
    for params in new {
        let subsets = subsets.get(&params.name).map(Vec::as_slice).unwrap_or_default();
        let cluster = builder.cluster(params, subsets, false);
        // Nobody checks these endpoints. A real request would wait for the results.
        cluster.endpoints.iter().for_each(|endpoint| endpoint.live.assume_healthy());
        cluster.update_shares(Mono::ZERO);
        clusters.push(Arc::new(cluster));
    }
    clusters.sort_by(|one, other| one.params.name.cmp(&other.params.name));
    builder.route(route, &clusters)
}

/// The tags by which routes, mirrors, listeners and external authorization select endpoints, by service.
fn subsets(params: &DirectoryParams) -> FxHashMap<&Arc<str>, Vec<Tags>> {
    let mut subsets: FxHashMap<&Arc<str>, Vec<Tags>> = FxHashMap::default();
    let targets = params.routes.iter().flat_map(|route| route.targets());
    let of_listeners = params.tcp_subsets.iter().map(|(service, subset)| (service, subset));
    let mirrors = params.routes.iter().flat_map(|route| &route.traffic.mirrors);
    let selected = targets.map(|target| (&target.service, &target.subset)).chain(of_listeners);
    let selected = selected
        .chain(mirrors.map(|mirror| (&mirror.service, &mirror.subset)))
        .chain(params.ext_authz.iter().map(|authz| (&authz.service, &authz.subset)));
    for (service, subset) in selected.filter(|(_, subset)| !subset.is_empty()) {
        let known = subsets.entry(service).or_default();
        if !known.contains(subset) {
            known.push(subset.clone());
        }
    }
    subsets
}

/// The service `name` of `clusters`, which are sorted by name.
fn find<'c>(clusters: &'c [Arc<Cluster>], name: &str) -> Option<&'c Arc<Cluster>> {
    let at = clusters.binary_search_by(|cluster| (*cluster.params.name).cmp(name)).ok()?;
    clusters.get(at)
}

struct Builder<'a> {
    inputs: &'a Inputs<'a>,
    live: &'a mut LiveTable,
    registry: &'a Arc<Registry>,
}

impl Builder<'_> {
    /// The service of the last snapshot, if nothing has changed.
    fn reusable_cluster(&self, params: &Arc<ClusterParams>, subsets: &[Tags]) -> Option<Arc<Cluster>> {
        let cached = self.live.last.cluster(params)?;
        let found = match &params.source {
            EndpointSource::Static(_) => None,
            EndpointSource::Dns { .. } | EndpointSource::Named { .. } | EndpointSource::Mesh => {
                Some(self.endpoint_params(params))
            }
        };
        let is_same_zone = cached.zone.as_deref() == self.zone();
        let split = cached.versions.as_ref().map(|versions| &versions.split);
        let is_same_split = split == self.inputs.params.versions.get(&params.name);
        let is_same_kind = matches!(cached.tls, UpstreamTls::Pods(_)) == self.is_service_port(params);
        (is_same_zone
            && is_same_split
            && is_same_kind
            && reuse::is_unchanged(&cached, found.as_deref(), subsets))
        .then_some(cached)
    }

    /// The endpoints of a service, each address once. Sorted by address, but members and hosts for `jump_hash` by name.
    fn endpoint_params(&self, params: &ClusterParams) -> Vec<EndpointParams> {
        let mut found: Vec<EndpointParams> = match &params.source {
            EndpointSource::Static(endpoints) => endpoints.clone(),
            EndpointSource::Dns { name, port, .. } => {
                let found = self.inputs.resolved.get(&Query::new(&params.name, name, *port));
                let found = found.map_or(&[][..], Vec::as_slice);
                let paired = found.iter().zip(alternates(found));
                paired.map(|(endpoint, alternate)| EndpointParams { alternate, ..endpoint.clone() }).collect()
            }
            EndpointSource::Named { .. } => named::endpoints(params, self.inputs.resolved),
            EndpointSource::Mesh => {
                let known = self.inputs.members.get(&params.name);
                known.map(|known| known.endpoints.clone()).unwrap_or_default()
            }
        };
        if matches!(params.source, EndpointSource::Static(_) | EndpointSource::Named { .. }) {
            // Discovery has done this for members, before it chose those of last resort.
            found.retain(|endpoint| endpoint.tags.contains_all(&params.subset));
        }
        found.sort_by(|one, other| one.address.cmp(&other.address));
        found.dedup_by(|one, other| one.address == other.address);
        if matches!(params.balance, BalanceParams::JumpHash(_)) {
            // Keys go by position. Shorter names first, so that `shard-10` is added after `shard-9`.
            found.sort_by_cached_key(|endpoint| endpoint.node.clone().map(|node| (node.len(), node)));
        }
        found
    }

    /// Builds a service with the `subsets` that routes select.
    fn cluster(&mut self, params: &Arc<ClusterParams>, subsets: &[Tags], local: bool) -> Cluster {
        let live = self.live.cluster(local, &params.name, self.inputs.discovered_at.unwrap_or(Mono::ZERO));
        let found = self.endpoint_params(params);
        let metrics = ClusterMetrics::resolve(self.registry, &params.name);
        self.describe_instances(params, &found);
        let protection = Arc::new(FailureProtection {
            breaker: params.circuit_breaker,
            consecutive: params.outlier_detection.map(|outlier| outlier.consecutive).unwrap_or_default(),
            slow_start: params.slow_start,
        });
        let serves_external_clients = local && self.inputs.params.passthrough.is_some();
        // A check of another port may ask for a role, which the application must not announce before it has the answer.
        let needs_check = params
            .health_check
            .as_ref()
            .is_some_and(|check| params.only_healthy || (local && check.port.is_some()));
        let side = if local { Direction::Inbound } else { Direction::Outbound };
        let version_metrics = |tag: &str| VersionMetrics::resolve(self.registry, side, &params.name, tag);
        let mut endpoints: Vec<Arc<Endpoint>> = found
            .into_iter()
            .map(|endpoint| {
                let label: Arc<str> = endpoint.address.to_string().into();
                let (endpoint_live, is_new) =
                    self.live.endpoint(local, &params.name, &endpoint.address, self.inputs.seed);
                endpoint_live.follow(params);
                // One that has served before its service got a check goes on serving until that fails.
                if needs_check || (is_new && params.health_check.is_some()) {
                    endpoint_live.require_check();
                }
                if let Some(discovered_at) =
                    self.inputs.discovered_at.filter(|_| is_new && !params.slow_start.is_zero())
                {
                    endpoint_live.warm_up(discovered_at);
                }
                Arc::new(Endpoint {
                    version_metrics: endpoint.tags.version().map(version_metrics),
                    alternate: endpoint.alternate,
                    serves_external_clients,
                    on_behalf_of: None,
                    live: endpoint_live,
                    session: SessionId::of(endpoint.node.as_ref().unwrap_or(&label)),
                    label,
                    node: endpoint.node,
                    host: endpoint.host,
                    check_port: endpoint.check_port,
                    address: endpoint.address,
                    weight: endpoint.weight,
                    priority: endpoint.priority,
                    tags: endpoint.tags,
                    cluster: Arc::clone(&live),
                    service: Arc::clone(&params.name),
                    metrics: Arc::clone(&metrics),
                    protection: Arc::clone(&protection),
                })
            })
            .collect();
        endpoints.shrink_to_fit();
        let mut cluster = Cluster {
            versions: None,
            selections: Selections::new(params, subsets, &endpoints, self.inputs.seed),
            tls: self.pods(params, &endpoints).unwrap_or_else(|| self.tls(params)),
            params: Arc::clone(params),
            endpoints,
            zone: self.zone().map(Arc::from),
            live,
            metrics,
        };
        if let Some(split) = self.inputs.params.versions.get(&params.name).filter(|_| !local) {
            let requests = self.registry.versions(&params.name, &split.step);
            cluster.split_versions(split.clone(), requests, self.inputs.seed);
        }
        cluster.update_shares(self.inputs.discovered_at.unwrap_or(Mono::ZERO));
        cluster
    }

    /// Tells dashboards under which names the instances of a service record its requests, if those differ from its own.
    fn describe_instances(&self, params: &ClusterParams, endpoints: &[EndpointParams]) {
        let of_pods = endpoints.iter().filter_map(|endpoint| endpoint.tags.get(pods::IDENTITY_TAG));
        for name in of_pods.chain(params.instances_of.as_deref()).collect::<FxHashSet<_>>() {
            ClusterMetrics::note_instances(self.registry, &params.name, name);
        }
    }

    /// The zone of this sidecar. A pod without the tag has that of its node.
    fn zone(&self) -> Option<&str> {
        self.inputs.params.local.tags.zone().or_else(|| self.inputs.kubernetes?.node()?.zone.as_deref())
    }

    fn is_service_port(&self, params: &ClusterParams) -> bool {
        let port = self.inputs.kubernetes.and_then(|services| services.named(&params.name));
        params.source == EndpointSource::Mesh && port.is_some()
    }

    /// TLS to `endpoints`, if they are the pods of a Kubernetes Service.
    fn pods(&mut self, params: &ClusterParams, endpoints: &[Arc<Endpoint>]) -> Option<UpstreamTls> {
        if !self.is_service_port(params) {
            return None;
        }
        let mut sidecars = FxHashMap::default();
        for endpoint in endpoints {
            let identity = endpoint.tags.get(pods::IDENTITY_TAG);
            let (EndpointAddress::Tcp(address), Some(identity)) = (&endpoint.address, identity) else {
                continue;
            };
            let listener = endpoint.tags.get(pods::LISTENER_TAG).and_then(|listener| listener.parse().ok());
            let sidecar = self.inputs.mesh.and_then(|mesh| match listener {
                Some(listener) => self.live.sidecar(listener, identity, mesh),
                None => self.live.pod(address.ip(), identity, mesh),
            });
            match sidecar {
                Some(sidecar) => drop(sidecars.insert(*address, sidecar)),
                // Never fall back to plaintext.
                None => return Some(UpstreamTls::Unusable),
            }
        }
        let tcp = TcpMetrics::resolve(self.registry, Direction::Outbound, &params.name);
        Some(UpstreamTls::Pods(Arc::new(Pods { sidecars, own_key: self.inputs.seed, tcp })))
    }

    /// TLS to the endpoints of a service.
    fn tls(&mut self, params: &ClusterParams) -> UpstreamTls {
        match (&params.tls, self.inputs.mesh) {
            (UpstreamTlsParams::Mesh, Some(mesh)) => self.live.peer(params.member_service(), mesh),
            (UpstreamTlsParams::Workload(id), Some(mesh)) => self.live.workload(id, mesh),
            // Never fall back to plaintext.
            (UpstreamTlsParams::Workload(_), None) => UpstreamTls::Unusable,
            // Validation reports a service with `mtls` in a mesh without it.
            (UpstreamTlsParams::Disabled, _) | (UpstreamTlsParams::Mesh, None) => UpstreamTls::None,
            (UpstreamTlsParams::External(_), _) => self.live.external(&params.name),
        }
    }

    fn route(&mut self, params: &RouteParams, clusters: &[Arc<Cluster>]) -> Route {
        let metrics =
            |service: &str| HttpMetrics::resolve(self.registry, Direction::Outbound, service, &params.name);
        let action = match &params.action {
            Action::Forward { targets, rewrite } => {
                // Validation rejects unknown services. A target without one would get no traffic.
                let (mut shares, mut destinations): (Vec<Target>, Vec<_>) =
                    canary::shares(targets, &self.inputs.params.canaries)
                        .into_iter()
                        .filter_map(|Share { target, fallback }| {
                            let cluster = find(clusters, &target.service)?;
                            let destination = Destination {
                                cluster: Arc::clone(cluster),
                                selection: cluster.subset(&target.subset),
                                calls: params.calls_to(&cluster.params.calls),
                                metrics: metrics(&target.service),
                                fallback,
                            };
                            Some((target, destination))
                        })
                        .unzip();
                inherit_from_previous_versions(params, &mut destinations);
                shares.shrink_to_fit();
                destinations.shrink_to_fit();
                RouteAction::Forward(Forward {
                    total_weight: shares.iter().map(|share| share.weight).sum(),
                    failover: params.traffic.failover,
                    shares,
                    destinations,
                    rewrite: rewrite.clone(),
                })
            }
            Action::Redirect(redirect) => RouteAction::Redirect(redirect.clone(), metrics(NO_ROUTE)),
            Action::Direct(direct) => RouteAction::Direct(direct.clone(), metrics(NO_ROUTE)),
        };
        let timeout_at = |service: &CallParams| params.calls_to(service).timeout;
        Route {
            hits: self.live.hits(&params.name),
            name: Arc::clone(&params.name),
            path: params.matcher.path.clone(),
            timeout: longest_timeout(params, &action),
            action,
            request_headers: params.request_headers.clone(),
            response_headers: params.response_headers.clone(),
            traffic: self.traffic(&params.name, Direction::Outbound, &params.traffic, clusters, timeout_at),
            reserved_headers: Arc::default(),
        }
    }

    /// Resolves the traffic tools of a route. `timeout_at` gives its timeout at a service with these settings.
    fn traffic(
        &mut self,
        route: &Arc<str>,
        side: Direction,
        params: &TrafficParams,
        clusters: &[Arc<Cluster>],
        timeout_at: impl Fn(&CallParams) -> Option<Duration>,
    ) -> Traffic {
        let TrafficParams {
            limits,
            fault,
            mirrors,
            cors,
            sticky,
            failover: _,
            max_request_bytes,
            idempotency,
        } = params;
        let registry = self.registry;
        let limits = limits.iter().map(|limit| self.limiter(side, limit, registry)).collect();
        let fault = fault.as_ref().map(|params| Fault {
            params: params.clone(),
            metrics: FaultMetrics::resolve(self.registry, route),
        });
        // Validation rejects unknown services.
        let mirrors = mirrors.iter().filter_map(|mirror| {
            let cluster = find(clusters, &mirror.service)?;
            let metrics = MirrorMetrics::resolve(self.registry, &mirror.service);
            let timeout = timeout_at(&cluster.params.calls);
            let selection = cluster.subset(&mirror.subset);
            Some(Mirror {
                cluster: Arc::clone(cluster),
                selection,
                timeout,
                percent: mirror.percent,
                metrics,
            })
        });
        let (sticky, max_request_bytes, idempotency) =
            (sticky.clone(), *max_request_bytes, idempotency.clone());
        let (mirrors, cors) = (mirrors.collect(), cors.clone().map(Box::new));
        Traffic { limits, fault, mirrors, cors, sticky, max_request_bytes, idempotency }
    }

    fn limiter(
        &mut self,
        side: Direction,
        params: &RateLimitParams,
        registry: &Arc<Registry>,
    ) -> RateLimiter {
        let (hasher, metrics) =
            (KeyHasher::new(self.inputs.seed), RateLimitMetrics::resolve(registry, &params.name));
        RateLimiter::new(params.clone(), self.live.limit(side, params), hasher, metrics)
    }

    /// The buckets of `limits`, without series.
    fn uncalled_limits(&mut self, limits: &[&RateLimitParams]) -> Vec<RateLimiter> {
        let unpublished = LazyCell::new(|| Registry::new(1, 1));
        limits.iter().map(|limit| self.limiter(Direction::Outbound, limit, &unpublished)).collect()
    }

    fn passthrough(&mut self, params: &PassthroughParams, clusters: &[Arc<Cluster>]) -> Passthrough {
        let local = &self.inputs.params.local;
        let cluster = self.cluster(&Arc::new(local.passthrough()), &[], false);
        let http = HttpMetrics::resolve(self.registry, Direction::Outbound, PASSTHROUGH, PASSTHROUGH);
        let side = |direction, allowed| PassthroughSide {
            allowed,
            metrics: PassthroughMetrics::resolve(self.registry, direction),
        };
        Passthrough {
            cluster,
            http,
            inbound_http: HttpMetrics::resolve(self.registry, Direction::Inbound, PASSTHROUGH, PASSTHROUGH),
            inbound: side(Direction::Inbound, params.inbound),
            outbound: side(Direction::Outbound, params.outbound),
            egress: local.allowed_hosts(params),
            sidecars: self.live.sidecars(self.inputs, clusters),
        }
    }

    fn inbound(&mut self, clusters: &[Arc<Cluster>]) -> InboundApp {
        let local = &self.inputs.params.local;
        let cluster = Arc::new(self.cluster(&Arc::new(local.cluster()), &[], true));
        let first_ticket = self.inputs.seed;
        cluster.live.set_max_connections(cluster.params.limits.max_connections);
        cluster.live.set_limit(local.concurrency.limit, || SlotMetrics::resolve(self.registry), first_ticket);
        let metrics = HttpMetrics::resolve(self.registry, Direction::Inbound, &local.name, INBOUND_ROUTE);
        let name: Arc<str> = INBOUND_ROUTE.into();
        let traffic = self.traffic(&name, Direction::Inbound, &local.traffic, &[], |_| None);
        let route = Arc::new(Route {
            hits: self.live.hits(&name),
            name,
            path: PathPattern::Any,
            action: RouteAction::Forward(Forward {
                shares: vec![Target {
                    service: Arc::clone(&local.name),
                    subset: Tags::default(),
                    weight: 1,
                    headers: None,
                }],
                destinations: vec![Destination {
                    cluster: Arc::clone(&cluster),
                    selection: SelectionId::ALL,
                    calls: cluster.params.calls.clone(),
                    metrics,
                    fallback: None,
                }],
                total_weight: 1,
                failover: false,
                rewrite: Rewrite::default(),
            }),
            timeout: local.timeout,
            request_headers: HeaderEdits::default(),
            response_headers: HeaderEdits::default(),
            traffic,
            reserved_headers: reserved_headers(self.inputs.params),
        });
        let concurrency = (local.concurrency.mode != ConcurrencyMode::Off).then(|| {
            let metrics = ConcurrencyMetrics::resolve(self.registry);
            AdaptiveLimiter::new(local.concurrency, Arc::clone(&self.live.concurrency), metrics)
        });
        let DirectoryParams { jwt, ext_authz, replaces, .. } = self.inputs.params;
        let authz = self.inputs.params.policy(self.inputs.kubernetes.is_some());
        let jwt = self.live.verifier(jwt.as_ref(), self.registry);
        // Validation rejects unknown services.
        let ext_authz = ext_authz.as_ref().and_then(|params| {
            let cluster = find(clusters, &params.service)?;
            let metrics = ExtAuthzMetrics::resolve(self.registry);
            let selection = cluster.subset(&params.subset);
            Some(ExtAuthz { params: params.clone(), cluster: Arc::clone(cluster), selection, metrics })
        });
        let (has_all_ports, replaces) = (local.all_ports, replaces.clone());
        let related_services = self.inputs.params.related_services.clone();
        InboundApp {
            route,
            cluster,
            has_all_ports,
            neighbours: self.inputs.neighbours.clone(),
            jwt,
            ext_authz,
            concurrency,
            authz,
            replaces,
            related_services,
        }
    }
}

/// A request that a canary sends to a new version is still a call to the old service. So the timeout and the retries of
/// that service hold, unless the new one has its own.
fn inherit_from_previous_versions(route: &RouteParams, destinations: &mut [Destination]) {
    for at in 0..destinations.len() {
        if let Some(previous) = destinations[at].fallback.and_then(|previous| destinations.get(previous)) {
            destinations[at].calls =
                route.calls_to(&destinations[at].cluster.params.calls.over(&previous.calls));
        }
    }
}

fn longest_timeout(route: &RouteParams, action: &RouteAction) -> Option<Duration> {
    let RouteAction::Forward(forward) = action else { return route.timeout };
    let timeouts = forward.destinations.iter().map(|one| one.calls.timeout);
    timeouts.max_by_key(|timeout| timeout.unwrap_or(Duration::MAX)).flatten()
}

/// Headers of inbound requests that a client cannot set.
fn reserved_headers(params: &DirectoryParams) -> Arc<[HeaderName]> {
    let claims = params.jwt.iter().flat_map(|jwt| &jwt.issuers).flat_map(|issuer| &issuer.forward_claims);
    let authz_headers = params.ext_authz.iter().flat_map(|authz| &authz.upstream_headers);
    claims.map(|(_, name)| name).chain(authz_headers).cloned().collect()
}

/// Pairs each endpoint of a name with one of the other address family: the n-th of one with the n-th of the other.
fn alternates(found: &[EndpointParams]) -> Vec<Option<EndpointAddress>> {
    let is_v6 = |endpoint: &EndpointParams| match &endpoint.address {
        EndpointAddress::Tcp(address) => address.is_ipv6(),
        EndpointAddress::Unix(_) => false,
    };
    let (v6, v4): (Vec<&EndpointParams>, Vec<&EndpointParams>) = found.iter().partition(|one| is_v6(one));
    let (mut next_v6, mut next_v4) = (v6.iter().cycle(), v4.iter().cycle());
    found
        .iter()
        .map(|endpoint| if is_v6(endpoint) { next_v4.next() } else { next_v6.next() })
        .map(|other| other.map(|other| other.address.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(addresses: &[&str]) -> Vec<EndpointParams> {
        let params = |text: &&str| EndpointParams::new(text.parse().unwrap());
        addresses.iter().map(params).collect()
    }

    #[test]
    fn each_address_of_a_dual_stack_name_has_one_of_the_other_family() {
        let found = endpoints(&["127.0.0.1:80", "127.0.0.2:80", "[::1]:80"]);
        let texts: Vec<String> =
            alternates(&found).into_iter().map(|other| other.unwrap().to_string()).collect();
        assert_eq!(texts, ["[::1]:80", "[::1]:80", "127.0.0.1:80"]);
    }

    #[test]
    fn a_name_with_one_family_has_no_alternates() {
        assert_eq!(alternates(&endpoints(&["127.0.0.1:80", "127.0.0.2:80"])), [None, None]);
    }
}
