//! The addresses of the hosts that one client has asked its HTTP proxy for. `request::outside` resolves them.

use std::{cell::RefCell, net::SocketAddr, sync::Arc, time::Duration};

use super::intercepted::Intercepted;
use outrigger_snapshot::{MeshSnapshot, Route};
use outrigger_types::Mono;

/// Oldest first.
#[derive(Default)]
pub(crate) struct ResolvedHosts(RefCell<Vec<Resolved>>);

struct Resolved {
    authority: Box<str>,
    at: Mono,
    /// As if the client had connected there.
    connection: Intercepted,
}

impl ResolvedHosts {
    pub(crate) fn insert(&self, authority: &str, connection: Intercepted, now: Mono) {
        let mut hosts = self.0.borrow_mut();
        if hosts.len() == MAX_HOSTS {
            hosts.remove(0);
        }
        hosts.push(Resolved { authority: authority.into(), at: now, connection });
    }

    /// Forgets old addresses, because a connection to a proxy outlives those of its hosts.
    pub(crate) fn expire(&self, now: Mono) {
        self.0.borrow_mut().retain(|host| now.since(host.at) < LIFETIME);
    }

    pub(crate) fn address(&self, authority: &str) -> Option<SocketAddr> {
        let hosts = self.0.borrow();
        hosts.iter().find(|host| *host.authority == *authority).map(|host| host.connection.destination)
    }

    /// The route that passes requests to the address of `authority`.
    pub(crate) fn route(&self, authority: &str, snapshot: &MeshSnapshot) -> Option<Arc<Route>> {
        self.0.borrow().iter().find(|host| *host.authority == *authority)?.connection.route(snapshot)
    }
}

const MAX_HOSTS: usize = 64;
const LIFETIME: Duration = Duration::from_secs(30);
