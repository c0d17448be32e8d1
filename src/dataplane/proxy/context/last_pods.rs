//! One pod of each Kubernetes Service that a client connection has called, for its requests after the Service is deleted.

use std::{cell::RefCell, net::SocketAddr, sync::Arc};

use super::intercepted::{CalledPort, Intercepted};
use outrigger_snapshot::{MeshSnapshot, Route, ServicePort};
use outrigger_types::kubernetes::{Pod, PodState};

/// The least recently updated first.
#[derive(Default)]
pub(crate) struct LastPods(RefCell<Vec<LastPod>>);

struct LastPod {
    /// What the client has asked its HTTP proxy for; empty for a redirected connection.
    host: Box<str>,
    /// The service of the called port.
    service: Arc<str>,
    /// Of the last snapshot that had the Service.
    generation: u64,
    /// The service of its sidecar. Another one at its address means that the pod is gone.
    identity: Box<str>,
    /// As if the client had connected to it.
    connection: Intercepted,
}

impl LastPods {
    /// Chooses a ready pod with a sidecar behind `port`, once for each snapshot. Without one, the last choice remains.
    pub(crate) fn update<'s>(
        &self,
        host: &str,
        generation: u64,
        client: SocketAddr,
        port: impl FnOnce() -> Option<ServicePort<'s>>,
    ) {
        let mut all = self.0.borrow_mut();
        let last = all.iter().position(|one| *one.host == *host);
        if last.is_some_and(|at| all[at].generation == generation) {
            return;
        }
        let Some(port) = port() else { return };
        let Some((address, identity)) = choose(port, client) else { return };
        if let Some(at) = last.or((all.len() == MAX_HOSTS).then_some(0)) {
            all.remove(at);
        }
        // Most connections call one Service.
        all.reserve_exact(1);
        let connection = Intercepted::new(address, client, CalledPort::Other);
        all.push(LastPod {
            host: host.into(),
            service: Arc::clone(port.name),
            generation,
            identity: identity.into(),
            connection,
        });
    }

    /// The route to the pod for `host`, if its Service is gone and the pod is not. A dead member stays known for a
    /// while, so a failed connection also counts as its end.
    pub(crate) fn route(&self, host: &str, snapshot: &MeshSnapshot) -> Option<Arc<Route>> {
        let all = self.0.borrow();
        let LastPod { service, identity, connection, .. } = all.iter().find(|one| *one.host == *host)?;
        let is_deleted = snapshot.kubernetes.as_ref()?.named(service).is_none();
        let is_there =
            snapshot.has_sidecar(connection.destination.ip(), identity) && !connection.is_unreachable();
        (is_deleted && is_there).then(|| connection.route(snapshot))?
    }
}

/// The port of the client spreads the connections over the pods.
fn choose(port: ServicePort<'_>, client: SocketAddr) -> Option<(SocketAddr, &str)> {
    let pods = &port.service.pods;
    // Linux gives clients the even ports.
    let (before, after) = pods.split_at(usize::from(client.port() / 2).checked_rem(pods.len())?);
    after.iter().chain(before).find_map(|pod: &Pod| {
        let number =
            *pod.ports.get(port.index).filter(|number| **number != 0 && pod.state == PodState::Ready)?;
        Some((SocketAddr::new(pod.ip, number), pod.identity.as_deref()?))
    })
}

const MAX_HOSTS: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_types::kubernetes::Service;

    #[test]
    fn connections_spread_over_the_ready_pods_that_have_a_sidecar_and_the_port() {
        let pod = |last, port, state, identity: Option<&str>| Pod {
            identity: identity.map(str::to_owned),
            ..Pod::new([10, 0, 0, last].into(), vec![port], state)
        };
        let pods = vec![
            pod(1, 8080, PodState::Ready, Some("api.prod")),
            pod(2, 8080, PodState::NotReady, Some("api.prod")),
            pod(3, 8080, PodState::Ready, Some("api.prod")),
            pod(4, 8080, PodState::Ready, None),
            pod(5, 0, PodState::Ready, Some("api.prod")),
        ];
        let (name, service, empty) =
            ("api.prod_80".into(), Service { pods, ..Service::default() }, Service::default());
        let chosen = |service, client| {
            choose(ServicePort { name: &name, service, index: 0 }, ([10, 0, 0, 9], client).into())
                .map(|(at, _)| at)
        };
        let expected = [1, 3, 3, 1, 1].map(|last| Some(([10, 0, 0, last], 8080).into()));
        assert_eq!([0, 2, 4, 6, 8].map(|client| chosen(&service, client)), expected);
        assert_eq!(chosen(&empty, 0), None);
    }
}
