//! What the workers have found out about ClusterIPs without a known Service. It passes from each table to the next.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use rustc_hash::FxHashMap;

use super::KubernetesServices;
use outrigger_types::Mono;

/// The addresses that were called. Only calls to such an address take its lock.
#[derive(Debug, Default)]
pub struct Unassigned(Mutex<FxHashMap<SocketAddr, UnassignedCalls>>);

/// What is known about one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnassignedCalls {
    /// When it was first called.
    pub first: Mono,
    /// When it first accepted a connection, which shows that it has a Service.
    pub accepted: Option<Mono>,
    /// What has last answered there; `None` if nothing was asked yet.
    pub behind: Option<Behind>,
}

/// The kind of pod that kube-proxy has chosen for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behind {
    /// One with a sidecar.
    Sidecar,
    /// One without.
    Application {
        /// When the first such pod answered, with no sidecar after it.
        since: Mono,
        /// When to ask again.
        until: Mono,
    },
}

impl Unassigned {
    /// Records a call to `address`.
    pub fn call(&self, address: SocketAddr, now: Mono) -> UnassignedCalls {
        let mut all = self.lock();
        if all.len() >= MAX_ADDRESSES {
            // A scan of the range must not make the calls to Services wait again.
            all.retain(|_, calls| calls.accepted.is_some());
        }
        if all.len() >= MAX_ADDRESSES {
            all.clear();
        }
        *all.entry(address).or_insert(UnassignedCalls { first: now, accepted: None, behind: None })
    }

    /// Records that `address` has accepted a connection, and returns when it first did.
    pub fn accept(&self, address: SocketAddr, now: Mono) -> Mono {
        self.lock().get_mut(&address).map_or(now, |calls| *calls.accepted.get_or_insert(now))
    }

    /// Records what has answered at `address`.
    pub fn record(&self, address: SocketAddr, behind: Behind) {
        if let Some(calls) = self.lock().get_mut(&address) {
            calls.behind = Some(behind);
        }
    }

    fn lock(&self) -> MutexGuard<'_, FxHashMap<SocketAddr, UnassignedCalls>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl KubernetesServices {
    /// Takes over what is known about the addresses that have no Service in this table or in `previous`.
    #[must_use]
    pub fn after(mut self, previous: Option<&Self>) -> Self {
        if let Some(previous) = previous {
            self.unassigned = Arc::clone(&previous.unassigned);
            let tables = [&self, previous];
            self.unassigned.lock().retain(|address, _| tables.iter().all(|one| one.at(*address).is_none()));
        }
        self
    }

    /// The calls to addresses for which [`Self::is_unassigned`] holds.
    #[must_use]
    pub const fn unassigned(&self) -> &Arc<Unassigned> {
        &self.unassigned
    }
}

const MAX_ADDRESSES: usize = 1024;

#[cfg(test)]
mod tests {
    use super::{super::KubernetesService, *};
    use outrigger_types::kubernetes::{Port, Service};

    const ADDRESS: ([u8; 4], u16) = ([10, 96, 0, 5], 80);

    fn accepted(services: &KubernetesServices) -> Option<Mono> {
        services.unassigned().call(ADDRESS.into(), Mono::ZERO).accepted
    }

    #[test]
    fn an_address_that_accepts_is_remembered_until_its_service_was_known() {
        let first = KubernetesServices::default();
        assert_eq!(accepted(&first), None);
        first.unassigned().accept(ADDRESS.into(), Mono::ZERO);
        for port in 1000..3000 {
            first.unassigned().call((ADDRESS.0, port).into(), Mono::ZERO);
        }
        let second = KubernetesServices::default().after(Some(&first));
        assert_eq!(accepted(&second), Some(Mono::ZERO));
        let ports = vec![Port { number: ADDRESS.1, is_opaque: false }];
        let entry = Service { cluster_ips: vec![ADDRESS.0.into()], ports, ..Service::default() };
        let known = KubernetesServices::new([&Arc::new(KubernetesService::new("prod", "api", entry))])
            .after(Some(&second));
        assert_eq!(accepted(&known), None);
        // A worker still has the earlier table.
        second.unassigned().accept(ADDRESS.into(), Mono::ZERO);
        assert_eq!(accepted(&KubernetesServices::default().after(Some(&known))), None);
    }
}
