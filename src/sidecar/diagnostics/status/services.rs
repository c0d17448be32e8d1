//! The services of a snapshot and their endpoints, for the admin API.

use crate::status::endpoint_state::state_reason;
use outrigger_api::{
    rfc3339,
    sidecar::{EndpointCounts, EndpointGroup, Service, ServiceEndpoint, ServiceList},
};
use outrigger_snapshot::{Cluster, Endpoint, Group, MeshSnapshot, Selection};
use outrigger_types::{CollectMap as _, EndpointState, Mono};

/// All upstream services, followed by the sidecar's own application if it has one.
pub(crate) fn list(snapshot: &MeshSnapshot, now: Mono) -> ServiceList {
    let mut items: Vec<_> = snapshot.clusters.iter().map(|one| service(one, "outbound", now)).collect();
    if !snapshot.inbound.cluster.endpoints.is_empty() {
        items.push(service(&snapshot.inbound.cluster, "inbound", now));
    }
    ServiceList { items }
}

/// Counts the endpoints of all upstream services.
pub(crate) fn count_endpoints(snapshot: &MeshSnapshot, now: Mono) -> EndpointCounts {
    let mut counts = EndpointCounts::default();
    for endpoint in snapshot.clusters.iter().flat_map(|cluster| &cluster.endpoints) {
        match endpoint.state(now) {
            EndpointState::Healthy => counts.healthy += 1,
            EndpointState::Unhealthy => counts.unhealthy += 1,
            EndpointState::Ejected => counts.ejected += 1,
            EndpointState::Open => counts.open += 1,
            EndpointState::HalfOpen => counts.half_open += 1,
        }
    }
    counts
}

fn service(cluster: &Cluster, direction: &str, now: Mono) -> Service {
    Service {
        name: cluster.params.name.to_string(),
        direction: direction.to_owned(),
        protocol: format!("{:?}", cluster.params.protocol).to_lowercase(),
        panic: cluster.live.in_panic(),
        groups: cluster.selections.iter().next().map(groups),
        endpoints: cluster.endpoints.iter().map(|one| endpoint(one, now)).collect(),
    }
}

/// Shares of the traffic by priority and zone.
fn groups(selection: &Selection) -> Vec<EndpointGroup> {
    let group = |group: &Group| EndpointGroup {
        priority: group.priority,
        zone: group.zone.as_deref().map(str::to_owned),
        share: group.share(),
    };
    selection.groups().iter().map(group).collect()
}

fn endpoint(endpoint: &Endpoint, now: Mono) -> ServiceEndpoint {
    let state = endpoint.state(now);
    let (reason, since) = state_reason(endpoint, state);
    ServiceEndpoint {
        address: endpoint.label.to_string(),
        weight: endpoint.weight,
        priority: endpoint.priority,
        tags: endpoint.tags.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect_map(),
        state: state.as_str().to_owned(),
        reason,
        since: since.map(rfc3339),
        in_flight: endpoint.live.in_flight(),
    }
}
