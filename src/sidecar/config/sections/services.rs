//! `services` (destinations of routes) and `service` (the local application).

pub(crate) mod endpoints;

use std::{collections::HashMap, sync::Arc, time::Duration};

use serde_json::Value;

use super::{
    egress::EGRESS,
    health_check::{CHECKS, LOCAL_CHECKS, use_strict_defaults},
    load_balancer::{AFFINITY, BALANCER, FALLBACKS, TAGS, ZONE_ROUTING},
    process::POOL_IDLE_TIMEOUT,
    resilience::{BREAKER, LIMITS, OUTLIERS, PANIC_THRESHOLD},
    retry::{self, RETRY, RETRY_BUDGET},
    traffic::{CONCURRENCY, IDEMPOTENCY_SECTION, MAX_REQUEST, POLICY_CONCURRENCY, RATE_LIMITS},
    upstream_tls::{self, UPSTREAM},
};
use crate::{
    codec::{DURATION, FLAG, LIMIT, Plain, WAIT, Words, text},
    codes,
    defaults::{self, Inherited},
    fields::{Fields, named_entries},
    form,
    keys::{OptionalMapping, all, keys},
    report::{Report, error, warning},
    role::Role,
    span::Span,
    suggest::closest,
    value,
};
use outrigger_directory::LocalServiceParams;
use outrigger_policy::{call::CallParams, egress::EgressParams, traffic::TrafficParams};
use outrigger_snapshot::{ClusterParams, EndpointSource, Protocol, UpstreamTlsParams};
use outrigger_types::{ProxyVersion, Tags};

pub(super) const MAX_WEIGHT: u32 = 1000;
/// Values of `protocol`.
const PROTOCOLS: [(&str, Protocol); 4] = [
    ("auto", Protocol::Auto),
    ("http1", Protocol::Http1),
    ("http2", Protocol::Http2),
    ("tcp", Protocol::Tcp),
];

const PROXY_VERSIONS: [(&str, Option<ProxyVersion>); 3] =
    [("none", None), ("v1", Some(ProxyVersion::V1)), ("v2", Some(ProxyVersion::V2))];

const PROXY_VERSION: Plain<Option<ProxyVersion>> = Plain {
    read: |node, report| value::word(node, &PROXY_VERSIONS, &[], report),
    show: |version| version.map_or(Value::Null, |_| value::word_for(version, &PROXY_VERSIONS).into()),
};

/// `host_header`; only shown if it differs from the default.
const HOST_HEADER: Plain<bool> = Plain {
    read: |node, report| value::word(node, &[("request", false), ("endpoint", true)], &[], report),
    show: |is_endpoint| is_endpoint.then_some("endpoint").into(),
};

/// A service with the positions that later checks report.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) params: ClusterParams,
    /// One for each of [`EndpointSource::addresses`].
    pub(crate) endpoints: Vec<Span>,
}

/// All valid services, and the names of all services.
#[derive(Debug, Default)]
pub(crate) struct Services {
    pub(crate) valid: Vec<Service>,
    /// Includes invalid services, so that routes to them are not reported as well.
    pub(crate) names: HashMap<Arc<str>, Span>,
}

/// Source of endpoints for services without addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Discovery {
    /// No discovery: each service needs endpoints.
    None,
    /// Members of the mesh.
    Mesh,
}

/// Reference to a service that may be discovered in the mesh.
#[derive(Clone, Debug)]
pub(crate) struct ServiceRef {
    pub(crate) service: Arc<str>,
    pub(crate) span: Span,
    /// Whether the reference forwards a byte stream.
    pub(crate) is_tcp: bool,
}

pub(crate) fn read(
    root: &Fields<'_>,
    inherited: &Inherited,
    discovery: Discovery,
    report: &mut Report,
) -> Services {
    let mut services = Services::default();
    let entries = root.optional("services", report, |node, report| {
        named_entries(node, "service names to services", report)
    });
    for entry in entries.unwrap_or_default() {
        services.names.entry(entry.key.as_str().into()).or_insert(entry.key_span);
        if !form::is_name(&entry.key, "") {
            form::bad_name(entry.key_span, "service", "").add_to(report);
        }
        if let Some(fields) = Fields::open(&entry.value, CLUSTER.section, report) {
            let service = read_service(&entry.key, &fields, Protocol::Auto, inherited, discovery, report);
            services.valid.extend(service);
        }
    }
    services
}

impl Services {
    /// Reports a reference to a service that does not exist; returns the protocol of a valid one.
    pub(super) fn protocol_of(
        &self,
        service: &Arc<str>,
        span: Span,
        message: &str,
        report: &mut Report,
    ) -> Option<Protocol> {
        if !self.names.contains_key(service) {
            let mut names: Vec<&str> = self.names.keys().map(|name| &**name).collect();
            names.sort_unstable();
            return error(codes::UNKNOWN_SERVICE, span, message)
                .label(format!("no `services.{service}`"))
                .suggest(closest(service, names, &[]))
                .fail(report);
        }
        self.valid.iter().find(|found| found.params.name == *service).map(|found| found.params.protocol)
    }

    /// Adds each service of `references` that is not in the file, with default settings. Services that only receive byte
    /// streams get `protocol: tcp`.
    pub(crate) fn discover(
        &mut self,
        references: impl Iterator<Item = ServiceRef>,
        inherited: &Inherited,
        report: &mut Report,
    ) {
        let (mut undefined, mut indices) = (Vec::<ServiceRef>::new(), HashMap::new());
        for reference in references.filter(|reference| !self.names.contains_key(&reference.service)) {
            let index = *indices.entry(Arc::clone(&reference.service)).or_insert(undefined.len());
            match undefined.get_mut(index) {
                Some(known) => known.is_tcp &= reference.is_tcp,
                None => undefined.push(reference),
            }
        }
        for ServiceRef { service, span, is_tcp } in undefined {
            let default_protocol = if is_tcp { Protocol::Tcp } else { Protocol::Auto };
            let fields = Fields::empty(CLUSTER.section, span);
            self.valid.extend(read_service(
                &service,
                &fields,
                default_protocol,
                inherited,
                Discovery::Mesh,
                report,
            ));
            self.names.insert(service, span);
        }
    }
}

/// Warns if no endpoint of `service` can have the tags of `subset`. `span` is the reference to the service.
pub(super) fn check_subset(
    services: &[Service],
    service: &str,
    subset: &Tags,
    span: Span,
    report: &mut Report,
) {
    let Some(found) = services.iter().find(|found| *found.params.name == *service) else { return };
    let (has_match, help) = match &found.params.source {
        EndpointSource::Static(_) | EndpointSource::Named { .. } => (
            found.params.source.listed_tags().any(|tags| tags.contains_all(subset)),
            "add tags to the endpoints: `{ address: 10.0.0.1:80, tags: { version: v2 } }`",
        ),
        EndpointSource::Dns { .. } => {
            (false, "the endpoints of `dns` have no tags; names under `endpoints` can have them")
        }
        // The tags of members are only known at run time.
        EndpointSource::Mesh => return,
    };
    if !has_match {
        warning(codes::EMPTY_SUBSET, span, format!("no endpoint of `{service}` matches the subset"))
            .label("no endpoint has these tags")
            .help(help)
            .add_to(report);
    }
}

/// Reads the service `name` from `fields`.
fn read_service(
    name: &str,
    fields: &Fields<'_>,
    default_protocol: Protocol,
    inherited: &Inherited,
    discovery: Discovery,
    report: &mut Report,
) -> Option<Service> {
    let source = endpoints::source(fields, discovery, report);
    let mut params =
        ClusterParams { name: name.into(), protocol: default_protocol, ..default_service(inherited) };
    CLUSTER.fill(&mut params, fields, report);
    if let (true, Some(check), Some(node)) =
        (params.only_healthy, &mut params.health_check, fields.get("health_check"))
    {
        use_strict_defaults(check, node);
    }
    let (source, endpoints) = source?;
    if let (EndpointSource::Mesh, UpstreamTlsParams::External(_)) = (&source, &params.tls) {
        let message = "members of the mesh only support the mutual TLS of the mesh";
        error(codes::CHOICE, fields.span_of("tls"), message)
            .label("only for `endpoints` and `dns`")
            .help("it is configured in `mtls`")
            .add_to(report);
    }
    params.tls = upstream_tls::with_default_server_name(&source, params.tls, fields, report);
    params.source = source;
    endpoints::check_weights(&params, fields, report);
    endpoints::check_unused(&params, fields, report);
    Some(Service { params, endpoints })
}

/// Returns a service of the mesh without a name and without settings of its own.
pub(crate) fn default_service(inherited: &Inherited) -> ClusterParams {
    ClusterParams {
        name: "".into(),
        source: EndpointSource::Mesh,
        instances_of: None,
        subset: Tags::default(),
        protocol: Protocol::Auto,
        tls: inherited.tls.clone(),
        send_proxy: None,
        sends_endpoint_host: false,
        balance: inherited.balance.clone(),
        calls: CallParams {
            timeout: inherited.timeout,
            retry: inherited.retry.clone(),
            own_keys: Vec::new(),
        },
        connect_timeout: inherited.connect_timeout,
        idle_timeout: inherited.idle_timeout,
        limits: inherited.limits.clone(),
        retry_budget: inherited.retry_budget,
        health_check: None,
        only_healthy: false,
        circuit_breaker: inherited.circuit_breaker,
        outlier_detection: inherited.outlier_detection,
        slow_start: inherited.slow_start,
        panic_threshold_percent: inherited.panic_threshold_percent,
        wait_for_instance: Duration::ZERO,
        zones: inherited.zones.clone(),
        subset_fallback: inherited.subset_fallback,
        affinity: None,
    }
}

keys! {
    static CLUSTER: ClusterParams = "service", "endpoints: [10.0.0.1:8443]" {
        "endpoints"; aliases ["servers", "backends", "hosts", "instances", "addresses"],
        "dns"; aliases ["hostname"],
        "dns_refresh",
        "instances_of" => instances_of: text(form::service_name),
        "subset" => subset: super::load_balancer::SUBSET,
        "protocol" => protocol: Words(&PROTOCOLS),
        "tls" => tls: UPSTREAM,
        "send_proxy_protocol" => send_proxy: PROXY_VERSION,
        "host_header" => sends_endpoint_host: HOST_HEADER; aliases ["auto_host_rewrite"],
        "load_balancer" => balance: BALANCER; aliases ["lb_policy", "balance"],
        "timeout" in all.calls.timeout: LIMIT; aliases ["request_timeout"],
        "retry" in all.calls.retry: RETRY; aliases ["retries", "retry_policy"],
        "connect_timeout" => connect_timeout: WAIT,
        "idle_timeout" => idle_timeout: POOL_IDLE_TIMEOUT,
        "limits" => limits: LIMITS; aliases ["circuit_breakers"],
        "retry_budget" => retry_budget: RETRY_BUDGET,
        "health_check" => health_check: CHECKS; aliases ["health_checks"],
        "only_healthy" => only_healthy: FLAG,
        "circuit_breaker" => circuit_breaker: BREAKER,
        "outlier_detection" => outlier_detection: OUTLIERS,
        "slow_start" => slow_start: DURATION,
        "panic_threshold" => panic_threshold_percent: PANIC_THRESHOLD; aliases ["healthy_panic_threshold"],
        "wait_for_instance" => wait_for_instance: DURATION,
        "concurrency",
        "zones" => zones: ZONE_ROUTING; aliases ["locality"],
        "subset_fallback" => subset_fallback: Words(&FALLBACKS),
        "session_affinity" => affinity: AFFINITY; aliases ["sticky", "stateful_session"],
    }
    rest { name: _, source: _, calls: _ }
    check |params, fields, report| {
        params.calls.own_keys = retry::own_keys(fields);
        retry::check_per_try(fields, &params.calls.retry, params.calls.timeout, report);
        check_protocol(params, fields, report);
        check_concurrency(fields, report);
    };
}

/// `concurrency` is a key of the shared policy of a service, which reaches its instances. The file of a caller does not.
fn check_concurrency(fields: &Fields<'_>, report: &mut Report) {
    let Some(node) = fields.get("concurrency") else { return };
    fields.value("concurrency", &POLICY_CONCURRENCY, defaults::CONCURRENCY, report);
    warning(codes::NO_EFFECT, node.span, "`concurrency` has no effect under `services`")
        .label("only the sidecar of an instance can limit its requests")
        .help("set `service.concurrency.limit` in the file of each instance, or `concurrency.limit` in a shared policy")
        .add_to(report);
}

/// Reports keys that have no effect with the protocol.
fn check_protocol(params: &mut ClusterParams, fields: &Fields<'_>, report: &mut Report) {
    if params.send_proxy.is_some() && fields.get("protocol").is_none() {
        params.protocol = Protocol::Tcp;
    }
    if params.protocol != Protocol::Tcp {
        if params.send_proxy.is_some() {
            fields.reject_key(
                "send_proxy_protocol",
                "on an HTTP service",
                "only for `protocol: tcp`",
                report,
            );
        }
        return;
    }
    fields.reject_key("session_affinity", "on a TCP service", "TCP connections have no cookies", report);
    // Only a warning: one policy reaches the sidecars that send requests to a service, and those that tunnel to it.
    for key in ["timeout", "retry"] {
        fields.warn_ignored(key, "on a TCP service", "only for requests; see `connect_timeout`", report);
    }
}

/// Formats the service as in the file.
pub(crate) fn show(cluster: &ClusterParams) -> Value {
    let mut fields = CLUSTER.to_map(cluster);
    if cluster.protocol == Protocol::Tcp {
        fields.retain(|key, _| key != "timeout" && key != "retry");
    }
    endpoints::show(&cluster.source, &mut fields);
    Value::Object(fields)
}

keys! {
    static SERVICE: LocalServiceParams = "service", "name: web, address: 127.0.0.1:8080" {
        "name" => name: text(form::service_name); aliases ["id"],
        "address" => address: text(form::endpoint_address); aliases ["upstream", "app", "port"],
        "all_ports" => all_ports: FLAG,
        "protocol" => protocol: Words(&PROTOCOLS),
        "tags" => tags: TAGS,
        "health_check" => health_check: LOCAL_CHECKS,
        "timeout" => timeout: LIMIT,
        "max_request_size" in all.traffic.max_request_bytes: MAX_REQUEST,
        "rate_limit" in all.traffic.limits: RATE_LIMITS,
        "concurrency" => concurrency: CONCURRENCY,
        "idempotency" in all.traffic.idempotency: IDEMPOTENCY_SECTION,
        "egress" => egress: OptionalMapping(&EGRESS, |_| EgressParams::default()),
    }
    rest { connect_timeout: _, idle_timeout: _, traffic: _ }
}

/// Reads the local application; `None` if it is invalid.
pub(crate) fn local(
    root: &Fields<'_>,
    role: Role,
    inherited: &Inherited,
    report: &mut Report,
) -> Option<(LocalServiceParams, Span)> {
    // A certificate is for a name.
    let has_certificate = root.get("mtls").is_some_and(|mtls| mtls.get("ca").is_some());
    let needs_name = role != Role::Proxy || has_certificate;
    let mut local = default_local(inherited);
    if !needs_name && root.get("service").is_none() {
        return Some((local, root.span));
    }
    let node = root.require("service", "service: { name: web, address: 127.0.0.1:8080 }", report)?;
    let fields = Fields::open(node, SERVICE.section, report)?;
    SERVICE.fill(&mut local, &fields, report);
    let lacks_name = needs_name && fields.require("name", "name: web", report).is_none();
    if role == Role::Server {
        fields.require("address", "address: 127.0.0.1:8080", report);
    }
    if lacks_name || (role == Role::Server && local.address.is_none()) {
        return None;
    }
    for (number, limit) in (1..).zip(&mut local.traffic.limits) {
        limit.name = format!("inbound#{number}").into();
    }
    Some((local, fields.span_of("address")))
}

/// Returns the `service` of a file that has none.
pub(crate) fn default_local(inherited: &Inherited) -> LocalServiceParams {
    LocalServiceParams {
        name: defaults::PROXY_NAME.into(),
        address: None,
        all_ports: false,
        tags: Tags::default(),
        protocol: Protocol::Auto,
        timeout: inherited.timeout,
        connect_timeout: inherited.connect_timeout,
        idle_timeout: inherited.idle_timeout,
        health_check: None,
        traffic: TrafficParams::default(),
        concurrency: defaults::CONCURRENCY,
        egress: None,
    }
}
