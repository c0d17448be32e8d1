//! Builds the entry of one Service from its slices, and makes it fit into the store. Pure.

use std::{collections::BTreeMap, net::IpAddr};

use super::sources::{self, Endpoint, Slice};
use crate::objects::Name;
use outrigger_types::kubernetes::{Place, Pod, PodState, Service};

/// Each endpoint of `slices` once, in a fixed order with the ready ones first. `injected` finds the pod of an endpoint,
/// if that has a sidecar.
pub(super) fn pods<'s, 'p>(
    service: &sources::Service,
    slices: impl Iterator<Item = &'s Slice>,
    injected: impl Fn(&Endpoint) -> Option<(&'p Name, &'p sources::Pod)>,
) -> Vec<Pod> {
    let mut found = Vec::new();
    // A pod with both IP versions is in two slices. By name: whether it keeps that of IPv6.
    let mut keeps_ipv6 = BTreeMap::new();
    for slice in slices {
        let number = |name: &String| slice.ports.iter().find(|port| port.0 == *name).map_or(0, |port| port.1);
        let ports: Vec<u16> = service.ports.iter().map(|(name, _)| number(name)).collect();
        for endpoint in &slice.endpoints {
            let (ip, sidecar) = (endpoint.ip, injected(endpoint));
            let name = endpoint.pod.as_ref().or(sidecar.map(|(name, _)| name));
            if let Some(name) = name {
                let first = sidecar.and_then(|(_, pod)| pod.ips.first()).or(service.cluster_ips.first());
                let kept = keeps_ipv6.entry(name).or_insert(ip.is_ipv6());
                if first.is_some_and(IpAddr::is_ipv6) == ip.is_ipv6() {
                    *kept = ip.is_ipv6();
                }
            }
            let identity = sidecar.map(|(_, pod)| pod.identity.clone());
            found.push((
                name,
                Pod {
                    identity,
                    place: place(service, endpoint),
                    ..Pod::new(ip, ports.clone(), endpoint.state)
                },
            ));
        }
    }
    found.retain(|(name, pod)| name.is_none_or(|name| keeps_ipv6.get(name) == Some(&pod.ip.is_ipv6())));
    let mut pods: Vec<Pod> = found.into_iter().map(|(_, pod)| pod).collect();
    // An endpoint is in two slices while it moves between them.
    pods.sort_by(|one, other| (one.ip, &one.ports, rank(one)).cmp(&(other.ip, &other.ports, rank(other))));
    pods.dedup_by(|one, other| (one.ip, &one.ports) == (other.ip, &other.ports));
    pods.sort_by_key(rank);
    pods
}

/// `service` in JSON of at most `limit` bytes, and the number of pods at its end that were left out for that.
pub(super) fn encode(mut service: Service, limit: usize) -> (Vec<u8>, usize) {
    let mut left_out = 0;
    loop {
        let json = serde_json::to_vec(&service).unwrap_or_default();
        let mut excess = json.len().saturating_sub(limit);
        if excess == 0 || service.pods.is_empty() {
            return (json, left_out);
        }
        while excess > 0
            && let Some(pod) = service.pods.pop()
        {
            excess = excess.saturating_sub(serde_json::to_vec(&pod).map_or(0, |json| json.len()) + ",".len());
            left_out += 1;
        }
    }
}

/// What callers need to know about the place of `endpoint`. Every pod keeps it, so the rest is left out.
fn place(service: &sources::Service, endpoint: &Endpoint) -> Option<Box<Place>> {
    let node = endpoint.place.node.clone().filter(|_| service.is_node_local);
    let place = Place { node, ..endpoint.place.clone() };
    (place != Place::default()).then(|| place.into())
}

fn rank(pod: &Pod) -> u8 {
    match pod.state {
        PodState::Ready => 0,
        PodState::Terminating => 1,
        PodState::NotReady => 2,
    }
}
