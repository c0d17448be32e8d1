//! State of redirected connections: the original destination, and destinations whose servers send the first bytes.

use std::{
    cell::{OnceCell, RefCell},
    net::SocketAddr,
    sync::Arc,
};

use rustc_hash::FxHashSet;

use outrigger_snapshot::{EndpointLive, MeshSnapshot, Route};

/// Maximum number of destinations that each worker remembers.
const MAX_SERVER_FIRST: usize = 4096;

/// A redirected connection.
pub(crate) struct Intercepted {
    pub(crate) destination: SocketAddr,
    pub(crate) client: SocketAddr,
    /// Whether the destination port belongs to a program other than the service itself.
    is_other_port: bool,
    route: OnceCell<(Arc<Route>, Arc<EndpointLive>)>,
}

impl Intercepted {
    pub(crate) fn new(destination: SocketAddr, client: SocketAddr, is_other_port: bool) -> Self {
        Self { destination, client, is_other_port, route: OnceCell::new() }
    }

    /// Whether requests are routed by their host.
    pub(crate) fn is_routed(&self) -> bool {
        !self.is_other_port
    }

    /// Returns the fallback route to the original destination, for requests that no route matches; `None` if it is not
    /// permitted.
    pub(crate) fn route(&self, snapshot: &MeshSnapshot) -> Option<Arc<Route>> {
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
