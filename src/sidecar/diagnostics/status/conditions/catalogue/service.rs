//! Problems with a service that the application calls.

use std::{collections::BTreeSet, time::Duration};

use super::{
    finding, finding_for, format_duration,
    shared::{has_partial_view, is_alone},
};
use crate::status::{
    conditions::{
        ConditionInput, Finding,
        addresses::Harm,
        calls::{condition_of, last_limit},
        recent_calls::is_deleted,
        trend::{FAILING_SHARE, LARGE_SHARE},
        trouble::needs_network,
    },
    endpoint_state::wall_time,
    node_names::NodeNames,
};
use outrigger_api::sidecar::RequestCounts;
use outrigger_journal::OTHER_ADDRESSES;
use outrigger_membership::MemberState;
use outrigger_policy::route::HostPattern;
use outrigger_snapshot::{Cluster, Endpoint, EndpointSource, Protocol, ServicePort};
use outrigger_types::{Direction, Flag, kubernetes::is_port_name};

/// Most endpoints that one line names.
const MAX_LISTED: usize = 3;

/// Replaces the remedy for a service of the mesh if the fault may be here.
fn remedy_if_cut_off(input: &ConditionInput<'_>) -> Option<String> {
    const REMEDY: &str =
        "first find out why this sidecar lacks contact with the mesh; the service itself may be working";
    has_partial_view(input).then(|| REMEDY.to_owned())
}

fn without_member(input: &ConditionInput<'_>, name: &str) -> Finding {
    let remedy = remedy_if_cut_off(input);
    let members = if remedy.is_some() { "that this sidecar reaches" } else { "of the mesh" };
    Finding {
        remedy,
        ..finding_for(name, format!("`{name}` has no endpoints: no member {members} provides it"))
    }
}

pub(super) fn unknown(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let failed = input.failed_lookups.get(name);
    let reason = match (&cluster.params.source, failed) {
        _ if !cluster.endpoints.is_empty() => return None,
        (EndpointSource::Static(_), _) => return None,
        _ if kubernetes_port(input, cluster).is_some() => return None,
        (_, Some(failed)) => failed.error.as_str(),
        (EndpointSource::Mesh, None) if is_deleted(input.snapshot, cluster) => {
            "Kubernetes has no Service with this name and port"
        }
        (EndpointSource::Mesh, None) => return Some(without_member(input, name)),
        (_, None) => "its DNS name has no addresses",
    };
    let since = failed.map(|failed| failed.since);
    Some(Finding { since, ..finding_for(name, format!("`{name}` has no endpoints: {reason}")) })
}

pub(super) fn missing(input: &ConditionInput<'_>) -> Vec<Finding> {
    let Some(names) = &input.snapshot.names else { return Vec::new() };
    let has_appeared =
        |name: &str| names.services.contains_key(name) || names.tcp_services.contains_key(name);
    let needed =
        input.parts.state.recent.missing.needed(|name| input.snapshot.has_routes_for_name(name), input.now);
    let missing = needed.iter().filter(|name| !has_appeared(name));
    missing.map(|name| without_member(input, name)).collect()
}

pub(super) fn unrouted(input: &ConditionInput<'_>) -> Option<Finding> {
    const MEMORY: Duration = Duration::from_secs(10);
    let mut recent = input.parts.state.journal.latest_kept();
    recent.retain(|one| one.direction == Direction::Outbound && input.now.since(one.ended) < MEMORY);
    if recent.iter().any(|one| one.flag == Flag::NoRoute) {
        return Some(finding("requests of the application match no route, and get 404"));
    }
    let unknown =
        recent.iter().find(|one| one.failure.is_some_and(|failure| failure.reason == "unknown_host"));
    unknown.map(|_| Finding {
        remedy: Some(
            "`outrigger tap --recent --failed` shows them; the host may be a Service that was deleted"
                .to_owned(),
        ),
        ..finding("requests of the application fail, because DNS has no address for their host")
    })
}

/// A route of the Gateway API answers by itself for a backend that is not valid, so no service counts these requests.
pub(super) fn without_backend(input: &ConditionInput<'_>) -> Option<Finding> {
    const MEMORY: Duration = Duration::from_secs(20);
    input.snapshot.kubernetes.as_ref()?;
    let is_of_service = |name: &str| {
        let mut routes = (0..).map_while(|index| input.snapshot.table.route(index));
        let is_port = |host: &HostPattern| matches!(host, HostPattern::Exact(host) if is_port_name(host));
        routes.any(|route| *route.name == *name && route.matcher.hosts.iter().any(is_port))
    };
    let kept = input.parts.state.journal.latest_kept();
    let failed = kept.iter().filter(|one| {
        matches!(one.flag, Flag::Direct | Flag::Fault)
            && one.failure.is_some()
            && input.now.since(one.ended) < MEMORY
    });
    let routes: BTreeSet<&str> = failed.map(|one| one.texts().route).collect();
    let routes: Vec<String> =
        routes.into_iter().filter(|name| is_of_service(name)).map(|name| format!("`{name}`")).collect();
    let subject = match &routes[..] {
        [] => return None,
        [route] => format!("the route {route} answers"),
        _ => format!("the routes {} answer", first_of(&routes, ", ")),
    };
    Some(Finding {
        remedy: Some(
            "a backend may be missing; `kubectl describe` shows the conditions of the HTTPRoute or GRPCRoute"
                .to_owned(),
        ),
        ..finding(format!("{subject} requests with an error instead of forwarding them"))
    })
}

fn kubernetes_port<'a>(input: &'a ConditionInput<'_>, cluster: &Cluster) -> Option<ServicePort<'a>> {
    input.snapshot.kubernetes.as_ref()?.named(&cluster.params.name)
}

fn member_at<'a>(endpoint: &Endpoint, input: &'a ConditionInput<'_>) -> Option<&'a str> {
    let names =
        input.node_names.get_or_init(|| NodeNames::of(input.parts.membership.as_ref(), input.snapshot));
    names.at(&endpoint.label)
}

/// The address of an endpoint, after the name of its member if it has one.
fn named(endpoint: &Endpoint, input: &ConditionInput<'_>) -> String {
    let address = &endpoint.label;
    member_at(endpoint, input).map_or_else(|| address.to_string(), |node| format!("{node} at {address}"))
}

/// Why an endpoint gets no requests at present; `None` if it does.
fn unavailable_reason(endpoint: &Endpoint, input: &ConditionInput<'_>) -> Option<String> {
    let (reason, _) = input.history.unavailable(endpoint, input.now)?;
    Some(format!("{} {reason}", named(endpoint, input)))
}

fn first_of(reasons: &[String], separator: &str) -> String {
    match reasons.split_at_checked(MAX_LISTED) {
        Some((first, more @ [_, ..])) => format!("{}, and {} more", first.join(separator), more.len()),
        _ => reasons.join(separator),
    }
}

/// The endpoints that still get requests, and have the trouble that `condition` reports.
pub(super) fn troubled(input: &ConditionInput<'_>, cluster: &Cluster, condition: &str) -> Option<Finding> {
    let is_in_use = |one: &Endpoint| {
        input.history.unavailable(one, input.now).is_none()
            && cluster.versions.as_ref().is_none_or(|versions| !versions.keeps_out(one))
    };
    let troubled = cluster.endpoints.iter().filter_map(|one| {
        let (trouble, since) = input.history.troubles.of(one)?;
        if condition_of(trouble) != condition || !is_in_use(one) {
            return None;
        }
        if !(trouble.is_lack_of_response() && needs_network(one) && is_alone(input)) {
            return Some((format!("{} {}", named(one, input), trouble.text()), since));
        }
        // `mesh-cut-off` reports the members.
        let text = format!("{} does not respond, but this sidecar may have lost its network", one.label);
        member_at(one, input).is_none().then_some((text, since))
    });
    let (texts, times): (Vec<_>, Vec<_>) = troubled.unzip();
    let (name, since) = (&cluster.params.name, Some(wall_time(times.into_iter().min()?)));
    Some(Finding { since, ..finding_for(name, format!("`{name}`: {}", first_of(&texts, "; "))) })
}

/// Holds if `share` of the requests are among those that `count` selects. `fate` says what happened to them.
pub(super) fn unserved(
    input: &ConditionInput<'_>,
    cluster: &Cluster,
    count: fn(&RequestCounts) -> u32,
    share: f64,
    fate: &str,
) -> Option<Finding> {
    let name = &cluster.params.name;
    let (part, all) = input
        .history
        .trends
        .outbound(name)?
        .many_requests(count, share)
        .filter(|_| !input.lacks_identity())?;
    Some(finding_for(name, format!("{part} of the last {all} requests to `{name}` {fate}")))
}

/// Like [`unserved`], for the requests that pass through to an address, such as that of a pod.
pub(super) fn unserved_by_address(
    input: &ConditionInput<'_>,
    count: fn(&RequestCounts) -> u32,
    share: f64,
    fate: &str,
) -> Vec<Finding> {
    let finding = |(peer, Harm { part, all, addresses }): (&str, Harm)| {
        let known = addresses.iter().filter(|one| **one != OTHER_ADDRESSES.0).map(ToString::to_string);
        let places: Vec<_> = known.filter(|address| address != peer).collect();
        let at = if places.is_empty() { String::new() } else { format!(", at {}", first_of(&places, ", ")) };
        finding_for(
            peer,
            format!("{part} of the last {all} requests that passed through to `{peer}` {fate}{at}"),
        )
    };
    let peers = input.history.addresses.harmed(count, share);
    peers.into_iter().filter(|_| !input.lacks_identity()).map(finding).collect()
}

pub(super) fn limited(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let mut finding = unserved(input, cluster, |all| all.limited, LARGE_SHARE, "exceeded its rate limit")?;
    finding.text.extend(
        last_limit(&input.parts.state.journal, &cluster.params.name).map(|name| format!(" `{name}`")),
    );
    Some(finding)
}

/// The number of unavailable endpoints, and the first of them with the reasons; `None` if all are available.
fn unavailable_summary(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<(usize, String)> {
    let mut unavailable: Vec<_> =
        cluster.endpoints.iter().filter_map(|one| Some((one, unavailable_reason(one, input)?))).collect();
    if let Some(versions) = cluster.versions.as_ref().filter(|_| unavailable.len() < cluster.endpoints.len())
    {
        // A version to which a canary leaves no requests may be stopped.
        unavailable.retain(|(endpoint, _)| !versions.keeps_out(endpoint));
    }
    if unavailable.len() < cluster.endpoints.len() {
        unavailable.retain(|(endpoint, _)| !cluster.is_standby(endpoint));
    }
    let reasons: Vec<String> = unavailable.into_iter().map(|(_, reason)| reason).collect();
    (!reasons.is_empty()).then(|| (reasons.len(), first_of(&reasons, ", ")))
}

/// The members that provide the service and have not left, but are not among its endpoints.
fn unlisted_members(input: &ConditionInput<'_>, cluster: &Cluster) -> Vec<String> {
    let mesh =
        input.parts.membership.as_ref().filter(|_| matches!(cluster.params.source, EndpointSource::Mesh));
    let Some(view) = mesh.map(outrigger_membership::Handle::view) else { return Vec::new() };
    let listed: BTreeSet<&str> = cluster.endpoints.iter().filter_map(|one| member_at(one, input)).collect();
    let unlisted =
        view.members.iter().filter(|member| member.state != MemberState::Left).filter_map(|member| {
            let facts =
                member.facts.as_ref().filter(|facts| facts.service == *cluster.params.member_service())?;
            (facts.endpoint.is_some() && !listed.contains(&*facts.node) && !view.is_replaced(member))
                .then(|| facts.node.to_string())
        });
    unlisted.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Reports that `count` endpoints are unavailable, and names the instances that the count leaves out.
fn unavailable(input: &ConditionInput<'_>, cluster: &Cluster, count: usize, summary: &str) -> Finding {
    let (name, total) = (&cluster.params.name, cluster.endpoints.len());
    let remedy = remedy_if_cut_off(input).filter(|_| matches!(cluster.params.source, EndpointSource::Mesh));
    let (endpoint, others) = match &unlisted_members(input, cluster)[..] {
        [] if remedy.is_some() => ("known endpoint", String::new()),
        [] => ("endpoint", String::new()),
        nodes => ("remaining endpoint", format!("; already out of use: {}", first_of(nodes, ", "))),
    };
    let subject = match total {
        1 => format!("the only {endpoint} of `{name}` is"),
        _ if count == total => format!("all {total} {endpoint}s of `{name}` are"),
        _ => format!("{count} of {total} {endpoint}s of `{name}` are"),
    };
    Finding { remedy, ..finding_for(name, format!("{subject} unavailable: {summary}{others}")) }
}

pub(super) fn down(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let (name, total) = (&cluster.params.name, cluster.endpoints.len());
    if let (0, Some(port)) = (total, kubernetes_port(input, cluster)) {
        let lack = match port.service.pods.len() {
            0 => "no pod with an address".to_owned(),
            pods => format!("no ready pod among its {pods}"),
        };
        let text = format!("`{name}` has {lack}: see `kubectl describe service`");
        return Some(finding_for(name, text));
    }
    let (count, summary) = unavailable_summary(input, cluster).filter(|(count, _)| *count == total)?;
    Some(unavailable(input, cluster, count, &summary))
}

pub(super) fn endpoints_out(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let (count, summary) =
        unavailable_summary(input, cluster).filter(|(count, _)| *count < cluster.endpoints.len())?;
    Some(unavailable(input, cluster, count, &summary))
}

pub(super) fn failing(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let Some(counts) = input.history.trends.outbound(name)?.failing().filter(|_| !input.lacks_identity())
    else {
        // Requests also fail at a limit, at a deadline, or in their body. Without endpoints, `unknown` reports it.
        return unserved(input, cluster, |all| all.failed, FAILING_SHARE, "failed")
            .filter(|_| !cluster.endpoints.is_empty());
    };
    let is_tcp = cluster.params.protocol == Protocol::Tcp
        || input
            .snapshot
            .names
            .as_ref()
            .is_some_and(|names| names.tcp_services.contains_key(&*name.to_ascii_lowercase()));
    let fate = if is_tcp { "to connect failed" } else { "ended with a 5xx or without a response" };
    let text =
        format!("`{name}` is failing: {} of the last {} attempts {fate}", counts.failures, counts.attempts);
    Some(finding_for(name, text))
}

pub(super) fn slow(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let (current, baseline) = input.history.trends.outbound(name)?.slowness()?;
    let (current, baseline) = (format_duration(current), format_duration(baseline));
    Some(finding_for(name, format!("`{name}` is slow: its median latency is {current}, usually {baseline}")))
}

pub(super) fn name_unresolved(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let failed = input.failed_lookups.get(name).filter(|_| !cluster.endpoints.is_empty())?;
    // One of several names may never have had an address.
    let text = match cluster.params.source.names() {
        [] => format!("`{name}` uses its last known addresses: {}", failed.error),
        _ => format!("`{name}` uses the addresses that are known: {}", failed.error),
    };
    Some(Finding { since: Some(failed.since), ..finding_for(name, text) })
}
