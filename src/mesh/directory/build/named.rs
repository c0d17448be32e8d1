//! Derives endpoints from the host names in the list `endpoints` of a service. Pure; `directory::lookups` resolves them.

use std::sync::Arc;

use crate::inputs::{Query, Resolved};
use outrigger_snapshot::{ClusterParams, EndpointParams, NamedEndpoint};
use outrigger_types::EndpointAddress;

/// Highest weight of an endpoint.
const MAX_WEIGHT: u32 = 1000;

/// The listed addresses, and those of the listed names; sorted, each address once. A name that has no address yet is left out.
///
/// A name with both IP versions gives only its IPv4 addresses, because it would otherwise have twice its weight. The
/// others are their alternates.
pub(super) fn endpoints(params: &ClusterParams, resolved: &Resolved) -> Vec<EndpointParams> {
    let mut found = params.source.addresses().to_vec();
    for named in params.source.names() {
        let (preferred, others) = by_family(&params.name, named, resolved);
        found.extend(of_name(named, &preferred, &others));
    }
    merge_duplicates(found)
}

/// The addresses of the preferred IP version that the name has, and the others.
fn by_family(
    service: &Arc<str>,
    named: &NamedEndpoint,
    resolved: &Resolved,
) -> (Vec<EndpointAddress>, Vec<EndpointAddress>) {
    let found = resolved.get(&Query::new(service, &named.host, Some(named.port)));
    let addresses = found.into_iter().flatten().map(|endpoint| endpoint.address.clone());
    let (v4, v6): (Vec<_>, Vec<_>) =
        addresses.partition(|address| matches!(address, EndpointAddress::Tcp(address) if address.is_ipv4()));
    if v4.is_empty() { (v6, v4) } else { (v4, v6) }
}

fn of_name(
    named: &NamedEndpoint,
    addresses: &[EndpointAddress],
    alternates: &[EndpointAddress],
) -> Vec<EndpointParams> {
    // A host that comes back with another address keeps its hash keys and its sessions.
    let node: Option<Arc<str>> =
        (addresses.len() == 1).then(|| format!("{}:{}", named.host, named.port).into());
    let mut alternates = alternates.iter().cycle();
    let endpoint = |address: &EndpointAddress| EndpointParams {
        address: address.clone(),
        alternate: alternates.next().cloned(),
        weight: named.weight,
        priority: named.priority,
        tags: named.tags.clone(),
        node: node.clone(),
        host: Some(named.host.trim_end_matches('.').into()),
        check_port: named.check_port,
    };
    addresses.iter().map(endpoint).collect()
}

/// Items with the same address become one endpoint: with their best priority, and the weights that they have at it.
fn merge_duplicates(mut found: Vec<EndpointParams>) -> Vec<EndpointParams> {
    found.sort_by(|left, right| (&left.address, left.priority).cmp(&(&right.address, right.priority)));
    found.dedup_by(|later, first| {
        let is_duplicate = later.address == first.address;
        if is_duplicate && later.priority == first.priority {
            first.weight = (first.weight + later.weight).min(MAX_WEIGHT);
        }
        is_duplicate
    });
    found
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::build::members::tests::cluster;
    use outrigger_snapshot::{EndpointSource, UpstreamTlsParams};
    use outrigger_types::Tags;

    /// A service with the address 10.0.0.9:80 and these names, weights and answers.
    fn service(items: &[(&str, u32, &[&str])]) -> (ClusterParams, Resolved) {
        let at = |address: &&str| EndpointParams::new(address.parse().unwrap());
        let mut names = Vec::new();
        let mut resolved = Resolved::default();
        for &(host, weight, addresses) in items {
            names.push(NamedEndpoint {
                host: host.into(),
                port: 80,
                weight,
                priority: 0,
                tags: Tags::default(),
                check_port: None,
            });
            if !addresses.is_empty() {
                resolved.insert(
                    Query::new(&"api".into(), &host.into(), Some(80)),
                    addresses.iter().map(at).collect(),
                );
            }
        }
        let addresses = vec![at(&"10.0.0.9:80")];
        let source = EndpointSource::Named { addresses, names, min_refresh: Duration::from_secs(5) };
        (cluster("api", source, UpstreamTlsParams::Disabled), resolved)
    }

    fn weights(items: &[(&str, u32, &[&str])]) -> Vec<String> {
        let (params, resolved) = service(items);
        let found = endpoints(&params, &resolved);
        found.iter().map(|endpoint| format!("{} {}", endpoint.address, endpoint.weight)).collect()
    }

    #[test]
    fn each_address_has_the_weight_of_its_name_and_an_unknown_name_is_left_out() {
        let found =
            weights(&[("a", 9, &["10.0.0.1:80"]), ("b", 5, &[]), ("c", 2, &["10.0.0.2:80", "10.0.0.3:80"])]);
        assert_eq!(found, ["10.0.0.1:80 9", "10.0.0.2:80 2", "10.0.0.3:80 2", "10.0.0.9:80 1"]);
    }

    #[test]
    fn a_host_with_both_ip_versions_counts_once() {
        let items: [(&str, u32, &[&str]); 2] =
            [("a", 3, &["10.0.0.1:80", "[fd00::1]:80"]), ("b", 2, &["[fd00::2]:80"])];
        assert_eq!(weights(&items), ["10.0.0.1:80 3", "10.0.0.9:80 1", "[fd00::2]:80 2"]);
        let (params, resolved) = service(&items);
        let alternates: Vec<_> =
            endpoints(&params, &resolved).into_iter().map(|endpoint| endpoint.alternate).collect();
        assert_eq!(alternates, ["[fd00::1]:80".parse().ok(), None, None]);
    }

    #[test]
    fn items_with_the_same_address_add_their_weights() {
        assert_eq!(weights(&[("a", 3, &["10.0.0.9:80"]), ("b", 2, &["10.0.0.9:80"])]), ["10.0.0.9:80 6"]);
    }

    #[test]
    fn a_host_keeps_its_identity_at_a_new_address() {
        for address in ["10.0.0.1:80", "10.0.0.2:80"] {
            let (params, resolved) = service(&[("a", 1, &[address])]);
            assert_eq!(endpoints(&params, &resolved)[0].node.as_deref(), Some("a:80"));
        }
    }
}
