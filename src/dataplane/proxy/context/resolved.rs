//! The addresses of the hosts that one client has asked its HTTP proxy for. `request::route::outside` resolves them.

use std::{cell::RefCell, net::SocketAddr, sync::Arc, time::Duration};

use super::intercepted::{CalledPort, Intercepted};
use outrigger_snapshot::{MeshSnapshot, Route};
use outrigger_types::Mono;

/// The least recently resolved first.
#[derive(Default)]
pub(crate) struct ResolvedHosts(RefCell<Vec<Resolved>>);

struct Resolved {
    authority: Box<str>,
    /// When DNS was asked; `None` if it must be asked again.
    at: Option<Mono>,
    /// As if the client had connected there.
    connection: Intercepted,
}

impl ResolvedHosts {
    /// Stores the first of `addresses`, unless the last one is still among them: that keeps its connections.
    pub(crate) fn insert(&self, authority: &str, addresses: &[SocketAddr], client: SocketAddr, now: Mono) {
        let mut hosts = self.0.borrow_mut();
        let last = hosts.iter().position(|host| *host.authority == *authority).map(|at| hosts.remove(at));
        let kept = last.map(|host| host.connection).filter(|last| addresses.contains(&last.destination));
        let first = || Some(Intercepted::new(*addresses.first()?, client, CalledPort::Other));
        if hosts.len() == MAX_HOSTS {
            hosts.remove(0);
        }
        let resolved = |connection| Resolved { authority: authority.into(), at: Some(now), connection };
        hosts.extend(kept.or_else(first).map(resolved));
    }

    /// A connection to a proxy outlives those of its hosts, so its client would never look for a new address.
    pub(crate) fn expire(&self, now: Mono) {
        for host in &mut *self.0.borrow_mut() {
            host.at.take_if(|at| now.since(*at) >= LIFETIME);
        }
    }

    pub(crate) fn address(&self, authority: &str) -> Option<SocketAddr> {
        self.read(authority, |host| host.at.and(Some(host.connection.destination)))
    }

    /// Also if it has expired.
    pub(crate) fn last_address(&self, authority: &str) -> Option<SocketAddr> {
        self.read(authority, |host| Some(host.connection.destination))
    }

    /// Like [`Self::last_address`], unless the last attempt to connect there has failed.
    pub(crate) fn working_address(&self, authority: &str) -> Option<SocketAddr> {
        self.read(authority, |host| {
            (!host.connection.is_unreachable()).then_some(host.connection.destination)
        })
    }

    /// The route that passes requests to the address of `authority`.
    pub(crate) fn route(&self, authority: &str, snapshot: &MeshSnapshot) -> Option<Arc<Route>> {
        self.read(authority, |host| host.at.and_then(|_| host.connection.route(snapshot)))
    }

    fn read<T>(&self, authority: &str, read: impl FnOnce(&Resolved) -> Option<T>) -> Option<T> {
        self.0.borrow().iter().find(|host| *host.authority == *authority).and_then(read)
    }
}

const MAX_HOSTS: usize = 64;
/// The name of a pod gets a new address with each restart.
const LIFETIME: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_expires_and_is_kept_while_dns_lists_it() {
        let [client, old, new] = [1, 2, 3].map(|last| SocketAddr::from(([10, 0, 0, last], 80)));
        let (hosts, later) = (ResolvedHosts::default(), Mono::ZERO.after(LIFETIME));
        hosts.insert("db", &[old, new], client, Mono::ZERO);
        hosts.expire(Mono::ZERO);
        assert_eq!((hosts.address("db"), hosts.address("other")), (Some(old), None));
        hosts.expire(later);
        assert_eq!((hosts.address("db"), hosts.last_address("db")), (None, Some(old)));
        hosts.insert("db", &[new, old], client, later);
        assert_eq!(hosts.address("db"), Some(old));
        hosts.insert("db", &[new], client, later);
        assert_eq!(hosts.address("db"), Some(new));
    }
}
