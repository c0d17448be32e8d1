//! Notices a node that replaces the ClusterIP inside `connect()`, so that calls to a Service reach the sidecar with the address of a
//! pod (ADR 0101). Reads what the journal has anyway; a program that means the pod looks the same, so a test decides.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use outrigger_snapshot::KubernetesServices;
use outrigger_types::{Mono, kubernetes::Service};

#[derive(Debug, Default)]
pub(super) struct Bypass {
    /// Some of the addresses that were called since the last look.
    called: BTreeSet<SocketAddr>,
    next_look: Mono,
    /// `NAME.NAMESPACE` of a Service whose ClusterIP the last test saw replaced.
    pub(super) service: Option<String>,
}

impl Bypass {
    /// `called` are addresses that the application has connected to, and that stand for no Service. `replacement` returns the one of
    /// some endpoints that the kernel puts in the place of a ClusterIP.
    pub(super) fn update(
        &mut self,
        services: &KubernetesServices,
        called: impl Iterator<Item = SocketAddr>,
        now: Mono,
        replacement: impl FnOnce(SocketAddr, &[SocketAddr]) -> Option<SocketAddr>,
    ) {
        self.called.extend(called.take(MAX_ADDRESSES.saturating_sub(self.called.len())));
        if now < self.next_look || self.called.is_empty() {
            return;
        }
        let called = std::mem::take(&mut self.called);
        let suspect = services.by_name().find_map(|(name, service)| Some((name, behind(service, &called)?)));
        self.next_look = now.after(if suspect.is_some() { TEST_INTERVAL } else { LOOK_INTERVAL });
        self.service = suspect.and_then(|(name, (cluster_ip, endpoints))| {
            // The next look tests it again, so that the condition lasts as long as its cause, with or without calls.
            self.called.insert(replacement(cluster_ip, &endpoints)?);
            Some(name.to_owned())
        });
    }
}

/// The ClusterIP and port of `service` that lead to one of the `called` addresses, with all endpoints of that port.
fn behind(service: &Service, called: &BTreeSet<SocketAddr>) -> Option<(SocketAddr, Vec<SocketAddr>)> {
    if !service.is_meshed || service.cluster_ips.is_empty() {
        return None;
    }
    service.ports.iter().enumerate().find_map(|(at, port)| {
        let endpoints =
            service.pods.iter().filter_map(|pod| Some(SocketAddr::new(pod.ip, *pod.ports.get(at)?)));
        let pod = endpoints.clone().find(|endpoint| called.contains(endpoint))?;
        let ip = service.cluster_ips.iter().find(|ip| ip.is_ipv4() == pod.is_ipv4())?;
        Some((SocketAddr::new(*ip, port.number), endpoints.collect()))
    })
}

/// Where ClusterIPs are replaced, nearly every address will do.
const MAX_ADDRESSES: usize = 64;
/// A look reads all Services.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// An ingress controller or Prometheus calls pods all the time.
const TEST_INTERVAL: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use outrigger_snapshot::KubernetesService;
    use outrigger_types::kubernetes::{Pod, PodState, Port};

    /// Pod N is behind port 80 of the Nth Service.
    fn services() -> KubernetesServices {
        let service = |name, last, cluster_ips, is_meshed| {
            let pods = vec![Pod::new([10, 0, 0, last].into(), vec![8080], PodState::Ready)];
            let ports = vec![Port { number: 80, is_opaque: false }];
            let entry = Service { cluster_ips, ports, is_meshed, pods, ..Service::default() };
            Arc::new(KubernetesService::new("prod", name, entry))
        };
        KubernetesServices::new(&[
            service("api", 1, vec!["fd00::1".parse().unwrap(), [10, 96, 0, 1].into()], true),
            service("headless", 2, vec![], true),
            service("plain", 3, vec![[10, 96, 0, 3].into()], false),
        ])
    }

    /// Returns the address that was tested, if any.
    fn look(bypass: &mut Bypass, called: &[&str], now: Mono, is_replaced: bool) -> Option<String> {
        let mut tested = None;
        bypass.update(
            &services(),
            called.iter().map(|one| one.parse().unwrap()),
            now,
            |address, endpoints| {
                tested = Some(address.to_string());
                is_replaced.then(|| endpoints[0])
            },
        );
        tested
    }

    #[test]
    fn only_a_call_to_a_pod_behind_a_cluster_ip_of_the_mesh_causes_a_test() {
        for (called, tested) in [
            ("10.0.0.1:8080", Some("10.96.0.1:80")),
            ("10.0.0.1:8081", None),
            ("10.0.0.2:8080", None),
            ("10.0.0.3:8080", None),
        ] {
            assert_eq!(
                look(&mut Bypass::default(), &[called], Mono::ZERO, true).as_deref(),
                tested,
                "{called}"
            );
        }
    }

    #[test]
    fn a_program_that_means_the_pod_is_not_reported_and_causes_few_tests() {
        let mut bypass = Bypass::default();
        assert!(look(&mut bypass, &["10.0.0.1:8080"], Mono::ZERO, false).is_some());
        assert_eq!(look(&mut bypass, &["10.0.0.1:8080"], Mono::ZERO.after(TEST_INTERVAL / 2), false), None);
        assert_eq!(bypass.service, None);
    }

    #[test]
    fn the_report_lasts_without_calls_until_the_cluster_ip_stays() {
        let mut bypass = Bypass::default();
        look(&mut bypass, &["10.0.0.1:8080"], Mono::ZERO, true);
        look(&mut bypass, &[], Mono::ZERO.after(TEST_INTERVAL), true);
        assert_eq!(bypass.service.as_deref(), Some("api.prod"));
        look(&mut bypass, &[], Mono::ZERO.after(2 * TEST_INTERVAL), false);
        assert_eq!(bypass.service, None);
    }
}
