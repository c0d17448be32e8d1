//! Which destinations are outside the mesh, so that the list of allowed hosts decides about them.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use super::MeshSnapshot;
use outrigger_policy::egress::Egress;

impl MeshSnapshot {
    /// The list of allowed hosts, if there is one and connections are redirected.
    #[inline]
    #[must_use]
    pub fn egress(&self) -> Option<&Arc<Egress>> {
        self.passthrough.as_ref()?.egress.as_ref()
    }

    /// Changes with the access rules and with the list of allowed hosts.
    #[must_use]
    pub fn access_fingerprint(&self) -> u64 {
        self.inbound.authz.fingerprint() ^ self.egress().map_or(0, |list| list.fingerprint() | 1)
    }

    /// Whether `destination` is on a machine with a sidecar, or a port of a Kubernetes Service, which may be unknown here.
    #[must_use]
    pub fn is_in_mesh(&self, destination: SocketAddr) -> bool {
        self.passthrough.as_ref().is_some_and(|known| {
            !known.sidecars.known_at(destination.ip()).is_empty()
                && !known.sidecars.open.contains(&destination)
        }) || self.kubernetes.as_ref().is_some_and(|services| services.at(destination).is_some())
            || self.is_unassigned(destination)
    }

    /// Whether the application may reach `destination` without a route, provided that [`Self::egress_to`] agrees.
    #[must_use]
    pub fn may_pass(&self, destination: SocketAddr) -> bool {
        self.passthrough.as_ref().is_some_and(|known| known.outbound.allowed)
            || (self.egress().is_some() && !self.is_in_mesh(destination))
    }

    /// The list that decides about a call of the local `client` to `destination`; `None` if that is no host outside.
    #[must_use]
    pub fn egress_to(&self, destination: SocketAddr, client: IpAddr) -> Option<&Arc<Egress>> {
        let (list, ip) = (self.egress().filter(|_| !self.is_in_mesh(destination))?, destination.ip());
        let is_open = self.passthrough.as_ref().is_some_and(|known| known.outbound.allowed);
        (!(is_open && (ip == client || ip.is_loopback() || self.is_pod_of_namespace(ip)))).then_some(list)
    }

    /// Whether a Service in the namespace of this pod leads to `ip`. Those of other namespaces have no say, because a Service
    /// can list any address.
    fn is_pod_of_namespace(&self, ip: IpAddr) -> bool {
        let namespace = self.names.as_ref().and_then(|names| names.namespace.as_deref());
        let Some((services, namespace)) = self.kubernetes.as_ref().zip(namespace) else { return false };
        services.by_name().any(|(name, service)| {
            name.strip_suffix(namespace).is_some_and(|rest| rest.ends_with('.'))
                && service.pods.iter().any(|pod| pod.ip == ip)
        })
    }
}
