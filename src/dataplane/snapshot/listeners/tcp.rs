//! Parameters of listeners for TCP services.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use outrigger_policy::route::HostPattern;
use outrigger_types::Tags;

/// Parameters of one listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpListenerParams {
    /// Unique name; appears in logs.
    pub name: Arc<str>,
    /// Listen address; with port 0 the kernel chooses.
    pub address: SocketAddr,
    /// Whether the file says that whoever can connect may make calls in the name of this service.
    pub has_trusted_clients: bool,
    /// Whether connections must start with a PROXY header, which has the client's address.
    pub requires_proxy_header: bool,
    /// Services by the server name in the TLS ClientHello. If there are any, connections must use TLS.
    pub routes: Vec<ServerNameRoute>,
    /// Service of all other connections; `None` closes them.
    pub service: Option<Arc<str>>,
    /// Tags that the endpoints of `service` must have.
    pub subset: Tags,
    /// Idle timeout.
    pub idle_timeout: Duration,
    /// Maximum connections; further ones are closed immediately.
    pub max_connections: u32,
}

impl TcpListenerParams {
    /// The services that it forwards to, each with the tags that select among its endpoints.
    pub fn targets(&self) -> impl Iterator<Item = (&Arc<str>, &Tags)> {
        let routed = self.routes.iter().map(|route| (&route.service, &route.subset));
        routed.chain(self.service.iter().map(|service| (service, &self.subset)))
    }
}

/// Maps server names to a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerNameRoute {
    /// One of these names.
    pub names: Vec<HostPattern>,
    /// Name of the service.
    pub service: Arc<str>,
    /// Tags that its endpoints must have.
    pub subset: Tags,
}
