//! Describes where a route leads: splits, canaries, services and their endpoints.

use std::collections::BTreeMap;
use std::{net::SocketAddr, sync::Arc};

use crate::{
    explain::{
        answer::{Answer, Hop, Outcome},
        request::Forwarded,
        settings::{Local, Section},
    },
    status::{endpoint_state::state_reason, node_names::NodeNames},
};
use outrigger_config::RecordKind;
use outrigger_membership::MemberState;
use outrigger_proxy::dry_run::Way;
use outrigger_rt::clock;
use outrigger_snapshot::{
    Cluster, Destination, Endpoint, EndpointSource, Forward, SelectionId, UpstreamTls, Version,
};
use outrigger_types::{EndpointAddress, EndpointState, Tags, short_duration};

/// Describes what divides the requests of a route.
pub(crate) fn describe_split(local: &Local, route: &Section<'_>, forward: &Forward, answer: &mut Answer) {
    let written = forward.destinations.iter().filter(|one| one.fallback.is_none()).count();
    if written > 1 {
        let by =
            if route.own("sticky").is_some() { "`sticky`, or by weight without its key" } else { "weight" };
        let failover = if forward.failover { ", with failover" } else { "" };
        answer.step("split", format!("{written} targets, by {by}{failover}")).at(route.place("split"));
    }
    for (Destination { cluster, selection, .. }, target) in forward.destinations.iter().zip(&forward.shares) {
        let name = &cluster.params.name;
        let to_service = local.config.directory.canaries.iter().find(|canary| canary.service == *name);
        let text = match (to_service, &cluster.versions) {
            (None, None) => continue,
            (Some(canary), _) if target.subset.is_empty() => {
                format!("{} % of {name} go to {}", canary.percent, canary.to)
            }
            (_, Some(versions)) if *selection == SelectionId::ALL => match &versions.split.tags.to {
                Some(to) => format!("{} % of {name} go to {}", versions.split.percent, tags(to)),
                None => format!("keeps the requests of {name} at its current version"),
            },
            _ => format!("that of {name} does not apply to a route with a subset"),
        };
        answer.step("canary", text).at(local.entry(RecordKind::Canary, name));
    }
}

/// Describes the service of `way`. Returns its name as it may be shown.
pub(crate) fn describe(
    local: &Local,
    route: &Section<'_>,
    forward: &Forward,
    way: &Way,
    answer: &mut Answer,
) -> String {
    let (cluster, target) =
        (&forward.destinations[way.destination].cluster, &forward.shares[way.destination]);
    // Canaries add their services after the target that they divide.
    let position =
        forward.destinations[1..=way.destination].iter().filter(|one| one.fallback.is_none()).count();
    let prefix = route.own("split").map(|_| format!("split.{position}.")).unwrap_or_default();
    let name = route.shown(&format!("{prefix}service"), &*target.service);
    let part = match &cluster.versions {
        _ if way.selection == SelectionId::ALL => String::new(),
        Some(versions) if way.selection == versions.selection(Version::New) => " (new version)".to_owned(),
        Some(_) if target.subset.is_empty() => " (old version)".to_owned(),
        _ => format!(" ({})", route.shown(&format!("{prefix}subset"), tags(&target.subset))),
    };
    let tls = match cluster.tls {
        UpstreamTls::None => "in plaintext",
        UpstreamTls::Mesh(_) | UpstreamTls::Onward(_) => "with mutual TLS",
        UpstreamTls::Pods(_) => "with mutual TLS where pods have sidecars",
        UpstreamTls::External(_) => "with TLS",
        UpstreamTls::Unusable => "with TLS that cannot be set up",
    };
    let step =
        answer.step("service", format!("{name}{part}, {tls}")).at(local.service(&target.service).own(""));
    let percent = (way.share * 10_000.0).round() / 100.0;
    step.state = (percent < 100.0).then(|| format!("{percent} %"));
    name
}

/// Describes the endpoints of `selection`, of which `candidates` may get the request.
pub(crate) fn describe_endpoints(
    local: &Local,
    cluster: &Cluster,
    selection: SelectionId,
    candidates: &[&Arc<Endpoint>],
    answer: &mut Answer,
) {
    let (section, now) = (local.service(&cluster.params.name), clock::now());
    answer.setting(
        "timeout",
        &section,
        "connect_timeout",
        format!("{} to connect", short_duration(cluster.params.connect_timeout)),
    );
    if let Some(wait) = wait_for_instance(cluster) {
        answer.setting(
            "queue",
            &section,
            "wait_for_instance",
            format!("waits up to {wait} while there is no instance"),
        );
    }
    if let EndpointSource::Dns { name, .. } = &cluster.params.source {
        answer.setting("dns", &section, "dns", &**name);
    }
    let is_candidate = |endpoint| candidates.iter().any(|one| Arc::ptr_eq(one, endpoint));
    let mut endpoints: Vec<_> = cluster.selection(selection).endpoints().collect();
    endpoints.sort_by_cached_key(|endpoint| {
        (endpoint.state(now) == EndpointState::Healthy, !is_candidate(*endpoint))
    });
    let others = endpoints.split_off(endpoints.len().min(MAX_ENDPOINTS));
    endpoints.sort_by_key(|endpoint| (&endpoint.node, &endpoint.address));
    let names = NodeNames::of(local.parts.membership.as_ref(), &local.snapshot);
    for endpoint in endpoints {
        let (state, address) = (endpoint.state(now), section.shown("endpoints", &*endpoint.label));
        let text = endpoint
            .node
            .as_deref()
            .or_else(|| names.at(&address))
            .map_or_else(|| address.clone(), |node| format!("{node} at {address}"));
        let step = answer.step("endpoint", text).at(section.own("endpoints"));
        step.is_problem = state != EndpointState::Healthy;
        let reason = state_reason(endpoint, state).0.filter(|_| step.is_problem);
        let reason =
            reason.map(|reason| format!(" ({})", section.shown("endpoints", reason))).unwrap_or_default();
        let unused = if is_candidate(endpoint) { "" } else { ", not chosen" };
        let circuit =
            if matches!(state, EndpointState::Open | EndpointState::HalfOpen) { "circuit " } else { "" };
        step.state = Some(format!("{circuit}{}{reason}{unused}", state.as_str().replace('_', " ")));
    }
    if !others.is_empty() {
        let healthy = others.iter().filter(|endpoint| endpoint.state(now) == EndpointState::Healthy).count();
        answer.step("endpoint", format!("{} more", others.len())).state = Some(format!("{healthy} healthy"));
    }
    if matches!(cluster.params.source, EndpointSource::Mesh) {
        describe_absent(local, cluster, answer);
    }
}

/// Describes the members of the service that are no endpoints any more.
fn describe_absent(local: &Local, cluster: &Cluster, answer: &mut Answer) {
    let absent = local.view.members.iter().filter_map(|member| {
        let facts = member.facts.as_ref().filter(|facts| *facts.service == *cluster.params.name)?;
        let state = match member.state {
            MemberState::Dead if !local.view.is_replaced(member) => "dead",
            MemberState::Alive | MemberState::Suspect if facts.is_draining => "draining",
            _ => return None,
        };
        let is_endpoint = cluster
            .endpoints
            .iter()
            .any(|one| Some(&one.address) == facts.endpoint.map(EndpointAddress::Tcp).as_ref());
        (!is_endpoint).then_some((&facts.node, state))
    });
    for (node, state) in absent.take(MAX_ENDPOINTS) {
        answer.step("endpoint", node.to_string()).state = Some(format!("{state}, not chosen"));
    }
}

/// Says how `request` goes on to the `candidates` of a service.
pub(crate) fn add_hops(
    local: &Local,
    (cluster, name): (&Cluster, &str),
    candidates: &[&Arc<Endpoint>],
    request: &Forwarded,
    answer: &mut Answer,
) {
    if awaits_instance(cluster, name, answer) {
        return;
    }
    if candidates.is_empty() {
        answer.reject("endpoint", 503, &format!("{name} has no endpoint for it"));
        return;
    }
    if cluster.params.only_healthy && !candidates.iter().any(|endpoint| endpoint.live.is_healthy()) {
        answer.reject(
            "endpoint",
            503,
            &format!("{name} has `only_healthy`, and no endpoint passes its health check"),
        );
        return;
    }
    if candidates.iter().all(|endpoint| endpoint.state(clock::now()) != EndpointState::Healthy) {
        answer.unknown("endpoint", &format!("{name} has no healthy endpoint; one is tried anyway")).problem();
    }
    let (mut secured, mut plain) = (BTreeMap::<Option<u16>, Vec<SocketAddr>>::new(), Vec::new());
    for endpoint in candidates {
        match (&cluster.tls, &endpoint.address) {
            (UpstreamTls::Unusable, _) => {
                answer.end(Outcome::Rejected, format!("rejected: TLS to {name} cannot be set up"));
            }
            (UpstreamTls::External(_), _) | (_, EndpointAddress::Unix(_)) => {
                answer.end(Outcome::Forwarded, format!("forwarded to {name}"));
            }
            (UpstreamTls::None, EndpointAddress::Tcp(address)) => plain.push(*address),
            (UpstreamTls::Mesh(_) | UpstreamTls::Onward(_), EndpointAddress::Tcp(address)) => {
                secured.entry(None).or_default().push(*address);
            }
            (UpstreamTls::Pods(pods), EndpointAddress::Tcp(address)) => match pods.sidecars.get(address) {
                Some(sidecar) => secured.entry(Some(address.port())).or_default().push(sidecar.address),
                None => plain.push(*address),
            },
        }
    }
    let own = || Some(local.config.directory.local.name.to_string());
    let secured = secured.into_iter().map(|(pod_port, addresses)| (own(), pod_port, addresses));
    for (caller, pod_port, addresses) in secured.chain([(None, None, plain)]) {
        if !addresses.is_empty() {
            answer.hops.push(Hop {
                service: name.to_owned(),
                request: Forwarded { caller, pod_port, ..request.clone() },
                addresses,
            });
        }
    }
}

/// Whether a call would wait for a first instance. If so, that is how `answer` ends.
pub(crate) fn awaits_instance(cluster: &Cluster, name: &str, answer: &mut Answer) -> bool {
    let waits = cluster.endpoints.is_empty() && wait_for_instance(cluster).is_some();
    if waits {
        answer.unknown("endpoint", &format!("{name} has no instance; it waits for one to start"));
    }
    waits
}

fn wait_for_instance(cluster: &Cluster) -> Option<String> {
    Some(cluster.params.wait_for_instance).filter(|wait| !wait.is_zero()).map(short_duration)
}

fn tags(tags: &Tags) -> String {
    tags.to_string()
}

/// Endpoints that get a line of their own; those with problems are preferred.
const MAX_ENDPOINTS: usize = 10;
