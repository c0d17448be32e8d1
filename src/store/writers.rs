//! Permissions of other nodes, by their verified identities: which clients may write, and which nodes may keep a replica.
//! A leader can write everything, so these are only nodes of services that keep or kept one, and those in
//! `store.servers`.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{Key, raft::Node};
use outrigger_peer::rpc::{Call, VerifiedNodes};
use outrigger_rt::clock;
use outrigger_store_core::params::Writer;
use outrigger_types::{Mono, SpiffeId};

/// Minimum interval between log lines, because rejected clients may retry at once.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Key prefix of the services that have kept a replica beside another service.
pub const SERVICES_PREFIX: &str = "outrigger/servers/";

/// All clients with permission to write.
#[derive(Debug)]
pub(super) struct Writers {
    /// `None` if there are no identities, or all clients have permission.
    allow: Option<Vec<Writer>>,
    last_logged: AtomicU64,
}

impl Writers {
    /// Creates the list of permitted clients; an empty list permits all.
    pub(super) fn new(allow: Vec<Writer>) -> Self {
        Self { allow: Some(allow).filter(|allow| !allow.is_empty()), last_logged: AtomicU64::new(0) }
    }

    /// Returns why the sender of `call` may not write; `None` if it may. Replicas always may: each of them can become
    /// the leader, and has all data on its disk.
    pub(super) fn denial_reason(&self, call: &Call, node: &Node) -> Option<String> {
        let allow = self.allow.as_ref()?;
        let caller = call.caller.as_ref();
        if caller.is_some_and(|caller| allow.iter().any(|one| one.matches(caller)))
            || (caller.is_some() && node.has_replica(call.from))
        {
            return None;
        }
        let who = caller.map_or_else(|| "a client without an identity".to_owned(), ToString::to_string);
        let why = format!("{who} may not write to the store (see store.allow of its servers)");
        self.log_rejection(call.from, &why);
        Some(why)
    }

    fn log_rejection(&self, from: u64, why: &str) {
        let (now, last) = (clock::now(), self.last_logged.load(Relaxed));
        let is_quiet = last != 0 && now.since(Mono::from_nanos(last)) < LOG_INTERVAL;
        if !is_quiet && self.last_logged.compare_exchange(last, now.as_nanos(), Relaxed, Relaxed).is_ok() {
            tracing::warn!(node = %format_args!("{from:016x}"), why, "store write rejected");
        }
    }
}

/// Checks whether a node may be a server. Used by the servers.
#[derive(Clone, Debug)]
pub(super) struct ServerPermissions {
    /// Permitted services, in addition to those that already keep a replica.
    servers: Arc<[Writer]>,
    /// The identity of this node. Without mTLS there are no identities, and all nodes are permitted.
    identity: Option<SpiffeId>,
    verified_nodes: Arc<VerifiedNodes>,
    logged: Arc<Mutex<BTreeSet<u64>>>,
}

impl ServerPermissions {
    pub(super) fn new(
        servers: &[Writer],
        identity: Option<SpiffeId>,
        verified_nodes: Arc<VerifiedNodes>,
    ) -> Self {
        Self { servers: servers.into(), identity, verified_nodes, logged: Arc::default() }
    }

    /// Returns whether `id` may keep a replica of the log of `node`.
    pub(super) fn permits(&self, id: u64, node: &Node) -> bool {
        let Some(identity) = self.identity.as_ref().filter(|_| !node.has_replica(id)) else { return true };
        let replicas = node.replicas();
        // No replica is known yet: accept the log from any node that has it.
        replicas.is_empty()
            || self.verified_nodes.service(id).is_some_and(|service| {
                self.permits_service(&service, identity, &replicas) || is_recorded(&service, node)
            })
    }

    /// Returns the keys that the leader has yet to write, so that a service stays permitted when its only server
    /// loses its disk or the store is restored. Not for those in `store.servers`, which ends their permission.
    pub(super) fn unrecorded_services(&self, node: &Node) -> Vec<Key> {
        let replicas = node.replicas().into_iter();
        let services: BTreeSet<Arc<str>> =
            replicas.filter_map(|id| self.verified_nodes.service(id)).collect();
        if self.identity.is_none() || services.len() < 2 {
            return Vec::new();
        }
        let is_listed = |service: &str| self.servers.iter().any(|one| one.is_service(service));
        let missing = services.iter().filter(|service| !is_listed(service) && !is_recorded(service, node));
        missing.filter_map(|service| service_key(service)).collect()
    }

    fn permits_service(&self, service: &str, identity: &SpiffeId, replicas: &[u64]) -> bool {
        let has_service =
            |one: &u64| self.verified_nodes.service(*one).is_some_and(|other| *other == *service);
        identity.service() == Some(service)
            || self.servers.iter().any(|one| one.is_service(service))
            || replicas.iter().any(has_service)
    }

    /// Logs once that a server is not permitted.
    pub(super) fn log_rejection(&self, id: u64, name: &str) {
        if self.logged.lock().unwrap_or_else(PoisonError::into_inner).insert(id) {
            tracing::warn!(
                node = name,
                "server may not keep a replica of the store; to permit it, add its service to `store.servers` on all servers"
            );
        }
    }
}

fn service_key(service: &str) -> Option<Key> {
    Key::new(&format!("{SERVICES_PREFIX}{service}")).ok()
}

pub(super) fn is_recorded(service: &str, node: &Node) -> bool {
    service_key(service).is_some_and(|key| node.state().read(|kv| kv.get(&key).is_some()))
}
