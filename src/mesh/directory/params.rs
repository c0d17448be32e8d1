//! Configuration of the snapshot.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use outrigger_identity::jwt::JwtParams;
use outrigger_policy::{
    authz::{EnforcementMode, Intentions, Policy},
    balance::BalanceParams,
    call::CallParams,
    concurrency::ConcurrencyParams,
    egress::{Egress, EgressParams},
    locality::ZoneParams,
    retry::{Backoff, BudgetParams, NonIdempotent, RetryOn, RetryParams},
    route::RouteParams,
    traffic::TrafficParams,
};
use outrigger_snapshot::{
    ClusterParams, EndpointParams, EndpointSource, ExtAuthzParams, HealthCheckParams, Limits,
    PassthroughParams, Protocol, SubsetFallback, UpstreamTlsParams, VersionSplit,
};
use outrigger_types::{EndpointAddress, Tags, TrustDomain, VERSION_TAG, kubernetes::namespace_of};

/// Configuration of the snapshot.
#[derive(Clone, Debug)]
pub struct DirectoryParams {
    /// The local application, behind the inbound listener.
    pub local: LocalServiceParams,
    /// Authorization rules for its clients.
    pub intentions: Intentions,
    /// Trust domain of the clients.
    pub trust_domain: TrustDomain,
    /// JWTs of end users in inbound requests; `None` disables their verification.
    pub jwt: Option<JwtParams>,
    /// External authorization of inbound requests; `None` disables it.
    pub ext_authz: Option<ExtAuthzParams>,
    /// Routes of the outbound listener, in the order of the file. Routes that are the same in memory are not rebuilt.
    pub routes: Vec<Arc<RouteParams>>,
    /// The subsets that TCP listeners select, each with its service.
    pub tcp_subsets: Vec<(Arc<str>, Tags)>,
    /// The services that have `protocol: tcp` only because TCP listeners lead to them. For calls by name, their members decide.
    pub presumed_tcp: Vec<Arc<str>>,
    /// Services that routes may refer to. Services that are the same in memory are not rebuilt.
    pub clusters: Vec<Arc<ClusterParams>>,
    /// Which of `routes` and `clusters` the file has.
    pub in_file: InFile,
    /// Settings of services that are called by their name; `None` without `mesh.route_by_name`.
    pub by_name: Option<Arc<ByNameParams>>,
    /// Handling of redirected connections; `None` if no connections are redirected.
    pub passthrough: Option<PassthroughParams>,
    /// Canaries to another service, at most one per service.
    pub canaries: Vec<CanaryShare>,
    /// Services whose requests a canary divides between their instances.
    pub versions: BTreeMap<Arc<str>, VersionSplit>,
    /// The services that the local one stands in for because of canaries; `None` without a store.
    pub replaces: Option<Vec<Arc<str>>>,
    /// The services that canaries make earlier or later versions of the local one.
    pub related_services: Vec<Arc<str>>,
}

/// How many routes and services are those of the file. They come first, and are built even if nothing calls them. The
/// others come from shared entries, and are built at their first request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InFile {
    /// Includes those that a shared route of the same name replaces.
    pub routes: usize,
    /// Includes those that the file only refers to.
    pub services: usize,
}

/// Settings of services that are called by their name.
#[derive(Clone, Debug, PartialEq)]
pub struct ByNameParams {
    /// The route of each, except for name and action.
    pub route: RouteParams,
    /// A service without settings of its own, except for the name.
    pub service: ClusterParams,
    /// The Kubernetes namespace of this sidecar, in which names without one are looked up.
    pub namespace: Option<Arc<str>>,
}

/// Share of the requests for a service that goes to its new version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CanaryShare {
    /// The service, as routes name it.
    pub service: Arc<str>,
    /// The new version.
    pub to: Arc<str>,
    /// Share of the new version in percent.
    pub percent: u8,
}

/// The service instance of this sidecar.
#[derive(Clone, Debug)]
pub struct LocalServiceParams {
    /// Name of the service; metric label.
    pub name: Arc<str>,
    /// Address of the application; `None` if the sidecar only makes calls.
    pub address: Option<EndpointAddress>,
    /// Whether every port of this machine is the application's, in place of `address`.
    pub all_ports: bool,
    /// Its tags. The tag `zone` is the zone of this sidecar.
    pub tags: Tags,
    /// Protocol of the application.
    pub protocol: Protocol,
    /// Timeout of a whole inbound request; `None` means no limit.
    pub timeout: Option<Duration>,
    /// Timeout of one connection attempt.
    pub connect_timeout: Duration,
    /// A pooled connection that is idle for this long is closed.
    pub idle_timeout: Duration,
    /// Active health check of the application; `None` assumes that it is healthy.
    pub health_check: Option<HealthCheckParams>,
    /// Rate limits and other traffic tools of inbound requests. Sticky splits and mirroring are not supported here.
    pub traffic: TrafficParams,
    /// The fixed and the learned concurrency limit of the application.
    pub concurrency: ConcurrencyParams,
    /// The hosts outside the mesh that the application may call; `None` allows all.
    pub egress: Option<EgressParams>,
}

/// Retries to the application are only made for requests that it did not process, so this many cannot overload it.
const LOCAL_RETRY_BUDGET: BudgetParams = BudgetParams { percent: 100, min_per_second: 10 };

impl DirectoryParams {
    /// The namespace of this sidecar, if it is that of a pod.
    pub fn namespace(&self) -> Option<&str> {
        self.by_name.as_ref()?.namespace.as_deref()
    }

    /// Compiles the rules. A pod knows that its mesh `has_namespaces`; other sidecars are told.
    pub fn policy(&self, has_namespaces: bool) -> Policy {
        let mut policy = Policy::compile(&self.intentions, &self.trust_domain);
        if let Some(ext_authz) = &self.ext_authz {
            policy = policy.exempting(&ext_authz.except);
        }
        match self.namespace() {
            None if !has_namespaces => policy,
            own => policy.confined_to(own.or_else(|| namespace_of(&self.local.name))),
        }
    }
}

impl LocalServiceParams {
    /// Retry policy for the application: only if it certainly did not process the request. A keep-alive race gets a
    /// new connection under any policy. All other retries are made by the sidecar of the client.
    fn retry(&self) -> RetryParams {
        RetryParams {
            attempts: 1,
            retry_on: RetryOn::unprocessed(),
            per_try_timeout: None,
            backoff: Backoff {
                min: Duration::ZERO,
                base: Duration::from_millis(25),
                max: Duration::from_millis(250),
            },
            max_body: 64 * 1024,
            retry_non_idempotent: NonIdempotent::Never,
            hedge: None,
        }
    }

    /// All destinations outside of the mesh as one service. Its endpoints are the original destinations of connections.
    pub(super) fn passthrough(&self) -> ClusterParams {
        ClusterParams {
            name: PASSTHROUGH.into(),
            source: EndpointSource::Static(Vec::new()),
            protocol: Protocol::Auto,
            health_check: None,
            limits: Limits {
                max_connections: u32::MAX,
                queue_timeout: self.connect_timeout,
                ..self.cluster().limits
            },
            // The right timeout of an unknown service is unknown, too.
            calls: CallParams::unlimited(self.retry()),
            ..self.cluster()
        }
    }

    /// The list of allowed hosts. Audit mode does not open what `passthrough` has closed.
    pub(super) fn allowed_hosts(&self, passthrough: &PassthroughParams) -> Option<Arc<Egress>> {
        let EgressParams { mode, hosts, .. } = self.egress.as_ref()?;
        Some(Arc::new(Egress::new(
            if passthrough.outbound { *mode } else { EnforcementMode::Enforce },
            hosts,
        )))
    }

    /// The application as a service with one endpoint, or with none if there is no application.
    pub(super) fn cluster(&self) -> ClusterParams {
        let tags = Tags::new(self.tags.version().map(|version| (VERSION_TAG.to_owned(), version.to_owned())));
        let endpoint = |address| EndpointParams { tags: tags.clone(), ..EndpointParams::new(address) };
        ClusterParams {
            name: Arc::clone(&self.name),
            source: EndpointSource::Static(self.address.iter().cloned().map(endpoint).collect()),
            instances_of: None,
            subset: Tags::default(),
            protocol: self.protocol,
            tls: UpstreamTlsParams::Disabled,
            send_proxy: None,
            sends_endpoint_host: false,
            balance: BalanceParams::RoundRobin,
            connect_timeout: self.connect_timeout,
            idle_timeout: self.idle_timeout,
            calls: CallParams { timeout: self.timeout, ..CallParams::unlimited(self.retry()) },
            retry_budget: LOCAL_RETRY_BUDGET,
            limits: Limits {
                max_requests: u32::MAX,
                max_retries: u32::MAX,
                // An idle connection may hold a worker of the application. Otherwise the listener limits them already.
                max_connections: self.concurrency.max_connections(),
                max_pending_requests: u32::MAX,
                // Requests from before a limit have connections, but no slots.
                queue_timeout: Duration::from_secs(3600),
                max_requests_per_connection: None,
                max_connection_age: None,
            },
            health_check: self.health_check.clone(),
            only_healthy: false,
            // The client's sidecar runs outlier detection and can use another instance; this one cannot.
            circuit_breaker: None,
            outlier_detection: None,
            slow_start: Duration::ZERO,
            // An application with a failing check may still respond. Clients that have another endpoint use that one.
            panic_threshold_percent: None,
            wait_for_instance: Duration::ZERO,
            zones: ZoneParams::None,
            subset_fallback: SubsetFallback::None,
            affinity: None,
        }
    }
}

/// Service and route label of requests that pass to their original destination.
pub const PASSTHROUGH: &str = "passthrough";
