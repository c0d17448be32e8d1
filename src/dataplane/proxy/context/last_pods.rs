//! One pod of each Kubernetes Service that a client connection has called, for its requests after the Service is deleted or
//! has lost its pods.

use std::{cell::RefCell, net::SocketAddr, rc::Rc, sync::Arc};

use super::{
    intercepted::{CalledPort, Intercepted},
    pod_watch::{PodWatch, WatchedPod},
};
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
    /// Of the last snapshot in which the Service had a ready pod.
    generation: u64,
    proof: Proof,
    /// As if the client had connected to it.
    connection: Intercepted,
}

/// What shows that the pod still has its address.
enum Proof {
    /// The service of its sidecar. Another one at its address means that the pod is gone.
    Sidecar(Box<str>),
    OpenPort(Rc<WatchedPod>),
}

impl LastPod {
    /// A dead member stays known for a while, so a failed connection also counts as the end of its pod.
    fn is_there(&self, snapshot: &MeshSnapshot) -> bool {
        let ip = self.connection.destination.ip();
        !self.connection.is_unreachable()
            && match &self.proof {
                Proof::Sidecar(identity) => snapshot.has_sidecar(ip, identity),
                Proof::OpenPort(pod) => {
                    !pod.is_gone()
                        && snapshot.passthrough.as_ref().is_some_and(|all| all.sidecars.at(ip).is_empty())
                }
            }
    }
}

impl LastPods {
    /// Chooses a pod for a redirected connection, whose first request may come when its Service is gone.
    pub(crate) fn update_for(&self, called: &Intercepted, snapshot: &MeshSnapshot, watch: &PodWatch) {
        let port = || snapshot.kubernetes.as_ref()?.named(called.service_port.as_ref()?);
        self.update("", snapshot.generation, called.client, watch, port);
    }

    /// For a connection that may not carry HTTP: a database could take the tests of its port for an attack.
    pub(crate) fn keep_only_sidecars(&self) {
        self.0.borrow_mut().retain(|last| matches!(last.proof, Proof::Sidecar(_)));
    }

    /// Chooses a ready pod behind `port`, once for each snapshot. Without one, the last choice remains. Returns whether that is
    /// because no pod of the Service takes requests.
    pub(crate) fn update<'s>(
        &self,
        host: &str,
        generation: u64,
        client: SocketAddr,
        watch: &PodWatch,
        port: impl FnOnce() -> Option<ServicePort<'s>>,
    ) -> bool {
        let last = self.0.borrow().iter().position(|one| *one.host == *host);
        if last.is_some_and(|at| self.0.borrow()[at].generation == generation) {
            return false;
        }
        // Not borrowed meanwhile, because it may call `pinned`.
        let Some(port) = port() else { return false };
        let Some((address, identity)) = choose(port, client) else {
            return is_empty(port);
        };
        let mut all = self.0.borrow_mut();
        if let Some(at) = last.or((all.len() == MAX_HOSTS).then_some(0)) {
            all.remove(at);
        }
        // Most connections call one Service.
        all.reserve_exact(1);
        all.push(LastPod {
            host: host.into(),
            service: Arc::clone(port.name),
            generation,
            proof: match identity {
                Some(identity) => Proof::Sidecar(identity.into()),
                None => Proof::OpenPort(watch.add(port.name, address)),
            },
            connection: Intercepted::new(address, client, CalledPort::Other),
        });
        false
    }

    /// The service that `host` has meant so far, while it or its pod exists. Another Service may have got that ClusterIP.
    pub(crate) fn pinned(&self, host: &str, snapshot: &MeshSnapshot) -> Option<Arc<str>> {
        let all = self.0.borrow();
        let last = all.iter().find(|one| *one.host == *host)?;
        (snapshot.kubernetes.as_ref()?.named(&last.service).is_some() || last.is_there(snapshot))
            .then(|| Arc::clone(&last.service))
    }

    /// The route to the pod for `host`, if it is still there, and its Service is gone or has no pod that takes requests.
    pub(crate) fn route(&self, host: &str, snapshot: &MeshSnapshot) -> Option<Arc<Route>> {
        let all = self.0.borrow();
        let last = all.iter().find(|one| *one.host == *host)?;
        (is_lost(&last.service, snapshot) && last.is_there(snapshot))
            .then(|| last.connection.route(snapshot))?
    }

    /// Whether [`Self::route`] has returned `route`.
    pub(crate) fn has_route(&self, route: &Arc<Route>) -> bool {
        self.0.borrow().iter().any(|last| last.connection.has_route(route))
    }
}

/// Whether the Service that a redirected client has called is deleted, or has no pod that takes requests.
pub(crate) fn has_lost_service(called: &Intercepted, snapshot: &MeshSnapshot) -> bool {
    called.service_port.as_ref().is_some_and(|service| is_lost(service, snapshot))
}

fn is_lost(service: &str, snapshot: &MeshSnapshot) -> bool {
    snapshot.kubernetes.as_ref().is_some_and(|services| services.named(service).is_none_or(is_empty))
}

fn is_empty(port: ServicePort<'_>) -> bool {
    port.service.pods.iter().all(|pod| pod.state == PodState::NotReady)
}

/// Prefers pods with a sidecar. The port of the client spreads the connections over the pods.
fn choose(port: ServicePort<'_>, client: SocketAddr) -> Option<(SocketAddr, Option<&str>)> {
    let pods = &port.service.pods;
    // Linux gives clients the even ports.
    let (before, after) = pods.split_at(usize::from(client.port() / 2).checked_rem(pods.len())?);
    let mut ready = after.iter().chain(before).filter_map(|pod: &Pod| {
        let number =
            *pod.ports.get(port.index).filter(|number| **number != 0 && pod.state == PodState::Ready)?;
        Some((SocketAddr::new(pod.ip, number), pod.identity.as_deref()))
    });
    let first = ready.next()?;
    let is_best = first.1.is_some() || !port.service.is_meshed;
    Some(if is_best { first } else { ready.find(|(_, identity)| identity.is_some()).unwrap_or(first) })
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
        let (name, service, empty) = (
            "api.prod_80".into(),
            Service { pods, is_meshed: true, ..Service::default() },
            Service::default(),
        );
        let chosen = |service, client| {
            choose(ServicePort { name: &name, service, index: 0 }, ([10, 0, 0, 9], client).into())
                .map(|(at, _)| at)
        };
        let expected = [1, 3, 3, 1, 1].map(|last| Some(([10, 0, 0, last], 8080).into()));
        assert_eq!([0, 2, 4, 6, 8].map(|client| chosen(&service, client)), expected);
        assert_eq!(chosen(&empty, 0), None);
        let plain = Service { pods: vec![pod(4, 8080, PodState::Ready, None)], ..Service::default() };
        assert_eq!(chosen(&plain, 0), Some(([10, 0, 0, 4], 8080).into()));
    }
}
