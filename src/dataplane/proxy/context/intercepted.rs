//! State of redirected connections: the original destination, and destinations whose servers send the first bytes.

use std::{
    cell::{Cell, OnceCell, RefCell},
    hash::BuildHasher,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use rustc_hash::FxBuildHasher;

use crate::message::http2::starts_with_settings;
use outrigger_snapshot::{Cluster, EndpointLive, MeshSnapshot, Route, listeners::ListenersParams};
use outrigger_types::Mono;

/// Maximum number of destinations that are remembered.
const SERVER_FIRST_SLOTS: usize = 2048;

/// What is known about the port of the original destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CalledPort {
    /// It stands for services: all routes apply.
    Service,
    /// It belongs to another program on the machine of a service: no route applies.
    Other,
    /// Nothing: a route applies if its service has this port.
    Unknown,
}

/// A redirected connection.
pub(crate) struct Intercepted {
    pub(crate) destination: SocketAddr,
    pub(crate) client: SocketAddr,
    /// The host that `destination` stands for, such as `shop.mesh`, if it is a virtual address.
    pub(crate) host: Option<Arc<str>>,
    /// The port of a Kubernetes Service whose ClusterIP the client has called. As with kube-proxy, the connection stays with
    /// it when the Service is replaced.
    pub(crate) service_port: Option<Arc<str>>,
    port: Cell<CalledPort>,
    /// The address to connect from, if the client has chosen another one than the kernel would.
    pub(crate) source: Option<IpAddr>,
    /// The time before which a request without a response does not start another test of the destination.
    pub(crate) next_test: Cell<Mono>,
    /// The route that was last compared with the port, and whether it applies.
    compared: RefCell<Option<(Arc<str>, bool)>>,
    route: OnceCell<(Arc<Route>, Arc<EndpointLive>)>,
    /// The local application of the last request, and the same at `destination`.
    application: RefCell<Option<(Arc<Cluster>, Arc<Cluster>)>>,
}

impl Intercepted {
    pub(crate) fn new(destination: SocketAddr, client: SocketAddr, port: CalledPort) -> Self {
        Self {
            destination,
            client,
            host: None,
            service_port: None,
            port: Cell::new(port),
            source: None,
            next_test: Cell::new(Mono::ZERO),
            compared: RefCell::default(),
            route: OnceCell::new(),
            application: RefCell::default(),
        }
    }

    /// For an inbound connection to another program than the application. All of its requests take `route`.
    pub(crate) fn to_program(
        destination: SocketAddr,
        client: SocketAddr,
        route: (Arc<Route>, Arc<EndpointLive>),
    ) -> Self {
        let mut intercepted = Self::new(destination, client, CalledPort::Other);
        intercepted.route = route.into();
        intercepted
    }

    /// The route to the original destination, once there is one.
    pub(crate) fn own_route(&self) -> Option<&Arc<Route>> {
        self.route.get().map(|(route, _)| route)
    }

    /// With `preserve_source`, lets the destination see the address that the local client has bound its socket to.
    pub(crate) fn choose_source(&mut self, limits: &ListenersParams) {
        let own = self.client.ip();
        let is_chosen = limits.preserve_source
            && !own.is_loopback()
            && outrigger_net::source_towards(self.destination) != Some(own)
            && outrigger_net::is_local_ip(own);
        self.source = is_chosen.then_some(own);
    }

    /// Records that the port has become that of the application at the destination.
    pub(crate) fn mark_as_service(&self) {
        self.port.set(CalledPort::Service);
    }

    /// Whether `route` is the one to the original destination.
    pub(crate) fn has_route(&self, route: &Arc<Route>) -> bool {
        self.route.get().is_some_and(|(own, _)| Arc::ptr_eq(own, route))
    }

    /// Whether a request has gone to the original destination.
    pub(crate) fn is_called(&self) -> bool {
        self.route.get().is_some()
    }

    /// Whether the last attempt to connect to the original destination has failed.
    pub(crate) fn is_unreachable(&self) -> bool {
        self.route.get().is_some_and(|(_, endpoint)| !endpoint.is_reachable())
    }

    /// Whether the destination is a ClusterIP without a known Service, and no request has gone there yet.
    pub(crate) fn awaits_service(&self, snapshot: &MeshSnapshot) -> bool {
        self.route.get().is_none() && self.host.is_none() && snapshot.is_unassigned(self.destination)
    }

    /// Returns the local `application` at the port that this inbound connection is for.
    pub(crate) fn application(&self, application: &Arc<Cluster>) -> Arc<Cluster> {
        let mut known = self.application.borrow_mut();
        known.take_if(|(whole, _)| !Arc::ptr_eq(whole, application));
        let at_port = || (Arc::clone(application), Arc::new(application.at(self.destination)));
        Arc::clone(&known.get_or_insert_with(at_port).1)
    }

    /// Whether requests are routed by their host.
    pub(crate) fn is_routed(&self) -> bool {
        self.port.get() != CalledPort::Other
    }

    /// Records that the client takes the destination for a forward proxy, whose port says nothing about the service.
    pub(crate) fn mark_as_proxy(&self) {
        if self.port.get() == CalledPort::Unknown {
            self.port.set(CalledPort::Service);
        }
    }

    /// Whether `route`, which matches a request, applies at this port; `None` if the ports of its services decide.
    pub(crate) fn applies(&self, route: &Route) -> Option<bool> {
        match self.port.get() {
            CalledPort::Service | CalledPort::Other => Some(true),
            CalledPort::Unknown => {
                let compared = self.compared.borrow();
                compared.as_ref().filter(|(name, _)| *name == route.name).map(|(_, applies)| *applies)
            }
        }
    }

    /// Records whether `route` applies at this port, for the next requests.
    pub(crate) fn record_comparison(&self, route: &Route, applies: bool) {
        self.compared.replace(Some((Arc::clone(&route.name), applies)));
    }

    /// Returns the fallback route to the original destination, for requests that no route matches; `None` if it is not
    /// permitted.
    pub(crate) fn route(&self, snapshot: &MeshSnapshot) -> Option<Arc<Route>> {
        if self.host.is_some() {
            return None;
        }
        let passthrough = snapshot.passthrough.as_ref().filter(|_| snapshot.may_pass(self.destination))?;
        let (route, _) =
            self.route.get_or_init(|| passthrough.route_to(self.destination, self.client, self.source));
        Some(Arc::clone(route))
    }
}

impl Drop for Intercepted {
    fn drop(&mut self) {
        if let Some((_, endpoint)) = self.route.get() {
            endpoint.set_retired(true);
        }
    }
}

/// Destinations whose servers speak first, for all workers. Only the first connection to each waits until that is known. Each
/// slot has the hash of one destination; a mistake costs a wait or an early connection.
pub(crate) struct ServerFirstDestinations([AtomicU64; SERVER_FIRST_SLOTS]);

impl ServerFirstDestinations {
    /// Stands for the local application, if it has only one port.
    pub(crate) const APPLICATION: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

    pub(crate) fn contains(&self, destination: SocketAddr) -> bool {
        let (slot, hash) = self.slot(destination);
        slot.load(Relaxed) == hash
    }

    /// Records what the server at `destination` has sent before the client did; empty if nothing. An HTTP server that gives up
    /// on a silent client does not speak first.
    pub(crate) fn record(&self, destination: SocketAddr, greeting: &[u8]) {
        let (slot, hash) = self.slot(destination);
        if greeting.is_empty() || greeting.starts_with(b"HTTP/1.") || starts_with_settings(greeting) {
            let _ = slot.compare_exchange(hash, 0, Relaxed, Relaxed);
        } else {
            slot.store(hash, Relaxed);
        }
    }

    fn slot(&self, destination: SocketAddr) -> (&AtomicU64, u64) {
        let hash = FxBuildHasher.hash_one(destination);
        (&self.0[hash as usize % SERVER_FIRST_SLOTS], hash | 1)
    }
}

impl Default for ServerFirstDestinations {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; SERVER_FIRST_SLOTS])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_greeting_of_another_protocol_than_http_makes_a_server_speak_first() {
        let (known, server) = (ServerFirstDestinations::default(), "10.0.0.2:7233".parse().unwrap());
        for not_a_greeting in
            [&b""[..], b"HTTP/1.1 408 Request Timeout\r\n", b"\0\0\x06\x04\0\0\0\0\0\0\x05\0\0\x40\0"]
        {
            known.record(server, b"220 ready\r\n");
            assert!(known.contains(server) && !known.contains("10.0.0.2:7234".parse().unwrap()));
            known.record(server, not_a_greeting);
            assert!(!known.contains(server), "{not_a_greeting:?}");
        }
    }
}
