//! The services that requests reach by their host, without a route (`mesh.route_by_name`). `directory` builds the route
//! of each when it is first called.

use std::{net::Ipv4Addr, sync::Arc};

use rustc_hash::FxHashMap;
use tokio::sync::mpsc;

pub use outrigger_policy::route::MESH_DOMAIN;
use outrigger_types::Live;

/// The services that a sidecar knows.
#[derive(Debug)]
pub struct ServiceNames {
    /// Those that may use HTTP, by their names in lower case.
    pub services: FxHashMap<Box<str>, NamedService>,
    /// Those with `protocol: tcp`, by their names in lower case.
    pub tcp_services: FxHashMap<Box<str>, Arc<str>>,
    /// The same cell in every snapshot. Only the DNS server writes it.
    pub addresses: Arc<Live<VirtualAddresses>>,
    /// The Kubernetes namespace of this sidecar.
    pub namespace: Option<Arc<str>>,
    /// Number of their routes, which are the last ones of the snapshot.
    pub routes: usize,
    /// Takes the services whose routes are needed. If it is full, the caller asks again.
    pub wanted: mpsc::Sender<Arc<str>>,
}

/// A service that can be called by its name.
#[derive(Debug)]
pub struct NamedService {
    /// Its name.
    pub service: Arc<str>,
    /// Index of its route in the snapshot; `None` until it is called.
    pub route: Option<usize>,
}

/// The addresses that the DNS server has given out, and their hosts in lower case, such as `shop.mesh`.
#[derive(Clone, Debug, Default)]
pub struct VirtualAddresses {
    hosts: FxHashMap<Ipv4Addr, Arc<str>>,
    addresses: FxHashMap<Arc<str>, Ipv4Addr>,
}

impl VirtualAddresses {
    /// The host that `address` stands for.
    #[must_use]
    pub fn host(&self, address: Ipv4Addr) -> Option<&Arc<str>> {
        self.hosts.get(&address)
    }

    /// The address of `host`.
    #[must_use]
    pub fn address(&self, host: &str) -> Option<Ipv4Addr> {
        self.addresses.get(host).copied()
    }

    /// Number of addresses.
    #[must_use]
    pub fn count(&self) -> usize {
        self.hosts.len()
    }

    /// Gives `address` to `host`, unless another host has it.
    pub fn insert(&mut self, address: Ipv4Addr, host: Arc<str>) {
        if *self.hosts.entry(address).or_insert_with(|| Arc::clone(&host)) == host {
            self.addresses.insert(host, address);
        }
    }
}
