//! State of redirected connections: the original destination, and destinations whose servers send the first bytes.

use std::{
    cell::{Cell, OnceCell, RefCell},
    net::SocketAddr,
    sync::Arc,
};

use rustc_hash::FxHashSet;

use outrigger_snapshot::{Cluster, EndpointLive, MeshSnapshot, Route};

/// Maximum number of destinations that each worker remembers.
const MAX_SERVER_FIRST: usize = 4096;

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
    port: Cell<CalledPort>,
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
            port: Cell::new(port),
            compared: RefCell::default(),
            route: OnceCell::new(),
            application: RefCell::default(),
        }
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
        let passthrough = snapshot.passthrough.as_ref().filter(|passthrough| passthrough.outbound.allowed)?;
        let (route, _) = self.route.get_or_init(|| passthrough.route_to(self.destination, self.client));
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

/// Destinations whose servers speak first. Only the first connection to each waits until that is known.
#[derive(Default)]
pub(crate) struct ServerFirstDestinations(RefCell<FxHashSet<SocketAddr>>);

impl ServerFirstDestinations {
    pub(crate) fn contains(&self, destination: SocketAddr) -> bool {
        self.0.borrow().contains(&destination)
    }

    /// Records whether the server at `destination` sent data before the client did.
    pub(crate) fn record(&self, destination: SocketAddr, is_server_first: bool) {
        let mut known = self.0.borrow_mut();
        if !is_server_first {
            known.remove(&destination);
            return;
        }
        if known.len() >= MAX_SERVER_FIRST {
            known.clear();
        }
        known.insert(destination);
    }
}
