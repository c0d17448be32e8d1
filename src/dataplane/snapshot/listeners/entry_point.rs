//! Parameters of the entry points: the HTTP listeners under `listeners.http` (ADR 0098).

use std::{net::SocketAddr, sync::Arc};

use http::HeaderName;

use outrigger_identity::edge::EdgeParams;

/// A listener that serves only the routes that name it, or the local port of one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryPointParams {
    /// Unique; routes refer to it.
    pub name: Arc<str>,
    /// Listen address; with port 0 the kernel chooses.
    pub address: SocketAddr,
    /// `NAME.mesh` in lower case, if it is the local port of the service `NAME`. Its requests are then routed like the
    /// application's calls to that host.
    pub called_host: Option<Arc<str>>,
    /// Whether its clients are programs of the operator, whose hints count.
    pub has_trusted_clients: bool,
    /// Whether connections must start with a PROXY header, which has the client's address.
    pub requires_proxy_header: bool,
    /// Its certificates; `None` is plaintext.
    pub tls: Option<EdgeParams>,
    /// Number of trusted proxies before this one, whose `X-Forwarded-For` entries count.
    pub trusted_hops: u32,
    /// Fields of proxies that pass as they arrive, although they can change what the application serves.
    pub trusted_headers: Vec<HeaderName>,
}

impl EntryPointParams {
    /// Whether it serves only the routes that name it. Otherwise its client is the application.
    pub fn has_own_routes(&self) -> bool {
        self.called_host.is_none()
    }

    /// Whether the hints of its clients must steer nothing.
    pub fn ignores_hints(&self) -> bool {
        self.has_own_routes() && !self.has_trusted_clients
    }

    /// Like [`ListenersParams::trusted_hops`](super::ListenersParams::trusted_hops).
    pub fn trusted_hops(&self) -> Option<usize> {
        self.has_own_routes().then_some(self.trusted_hops as usize)
    }
}
