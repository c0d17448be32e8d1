//! Permissions of other nodes, by their verified identities: which clients may write, and which nodes may keep a replica.
//! A leader can write everything, so these are only the nodes that server_services.rs admits. Where that has no list, they are
//! the nodes of services that keep or kept a replica, and of those in `store.servers`.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{Key, Params, ServerServices, raft::Node};
use outrigger_authority::ServerList;
use outrigger_identity::ca::MachineId;
use outrigger_rpc::{Call, VerifiedNodes};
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
    pub(super) services: ServerServices,
    /// Without mTLS there are no identities, and all nodes are permitted.
    has_identities: bool,
    verified_nodes: Arc<VerifiedNodes>,
    logged: Arc<Mutex<BTreeSet<u64>>>,
}

impl ServerPermissions {
    pub(super) fn new(
        params: &Params,
        own_id: u64,
        identity: Option<&SpiffeId>,
        verified_nodes: Arc<VerifiedNodes>,
    ) -> Self {
        Self {
            services: ServerServices::new(
                params,
                own_id,
                identity.and_then(SpiffeId::service),
                Arc::clone(&verified_nodes),
            ),
            has_identities: identity.is_some(),
            verified_nodes,
            logged: Arc::default(),
        }
    }

    /// Returns whether the sender of `call` is a server. Its certificate decides, since it can claim the ID of another node.
    pub(super) fn permits_caller(&self, call: &Call, node: &Node) -> bool {
        match call.caller.as_ref().and_then(SpiffeId::service) {
            Some(service) if self.services.is_restricted() => self.services.admits(service, call.machine),
            Some(_) | None => self.permits(call.from, node),
        }
    }

    /// Returns whether `id` may keep a replica of the log of `node`.
    pub(super) fn permits(&self, id: u64, node: &Node) -> bool {
        if self.services.is_restricted() {
            return self.services.admits_node(id);
        }
        let service = self.verified_nodes.service(id);
        if !self.has_identities || node.has_replica(id) {
            return true;
        }
        // No replica is known yet: accept the log from any node that has it.
        node.replicas().is_empty() || service.is_some_and(|service| self.has_or_had_server(&service, node))
    }

    /// Returns whether `id` is that of a replica, and a sidecar of `service` cannot be this replica. Without a list of
    /// the authority, that is only known if the replica has proved another service to this process. Logs it once.
    pub(super) fn is_impostor(&self, id: u64, service: &str, node: &Node) -> bool {
        let is_foreign = if self.services.is_restricted() {
            !self.services.admits_service(service)
        } else {
            self.has_identities
                && self.verified_nodes.service(id).is_some_and(|proved| *proved != *service)
                && !self.has_or_had_server(service, node)
        };
        let is_impostor = is_foreign && node.has_replica(id);
        if is_impostor && self.is_new_in_log(id) {
            tracing::warn!(
                id = %format_args!("{id:016x}"),
                service,
                "member of another service uses the ID of a server of the store, and is refused: empty its \
                 `mesh.data_dir`; if it is that server, add its service to `store.servers` on all servers"
            );
        }
        is_impostor
    }

    /// Like [`Self::is_impostor`], for the holder of a certificate, which also names its `machine`.
    pub(super) fn is_impostor_on(
        &self,
        id: u64,
        service: &str,
        machine: Option<MachineId>,
        node: &Node,
    ) -> bool {
        let Some(is_listed) = self.services.lists_machine(service, machine) else {
            return self.is_impostor(id, service, node);
        };

        let is_impostor = !is_listed && node.has_replica(id);
        if is_impostor && self.is_new_in_log(id) {
            tracing::warn!(
                id = %format_args!("{id:016x}"),
                service,
                "machine that is no server uses the ID of a server of the store, and is refused: empty its \
                 `mesh.data_dir`; if it is that server, let it join with `outrigger invite --server`"
            );
        }
        is_impostor
    }

    /// Returns the machine that the node `id` has proved, if it is a server.
    pub(super) fn machine_of_server(&self, id: u64) -> Option<MachineId> {
        if self.services.admits_node(id) { self.verified_nodes.machine(id) } else { None }
    }

    /// Returns the keys that the leader has yet to write, so that a service stays permitted when its only server
    /// loses its disk or the store is restored. Not for those in `store.servers`, which ends their permission.
    pub(super) fn unrecorded_services(&self, node: &Node) -> Vec<Key> {
        let services = self.replica_services(node);
        if !self.has_identities || services.len() < 2 {
            return Vec::new();
        }
        let missing =
            services.iter().filter(|service| !self.services.is_named(service) && !is_recorded(service, node));
        missing.filter_map(|service| service_key(service)).collect()
    }

    /// Returns all permitted services, according to `node`.
    pub(super) fn list(&self, node: &Node) -> ServerList {
        let mut list: BTreeSet<String> = node.state().read(|kv| {
            let keys = kv.with_prefix(SERVICES_PREFIX);
            keys.filter_map(|(key, _)| key.as_str().strip_prefix(SERVICES_PREFIX))
                .map(str::to_owned)
                .collect()
        });
        list.extend(self.services.configured());
        list.extend(self.replica_services(node).iter().map(ToString::to_string));
        ServerList(list)
    }

    /// Returns the services that the replicas have proved, without those of impostors.
    fn replica_services(&self, node: &Node) -> BTreeSet<Arc<str>> {
        let admitted = node.replicas().into_iter().filter(|id| self.services.admits_node(*id));
        admitted.filter_map(|id| self.verified_nodes.service(id)).collect()
    }

    fn has_or_had_server(&self, service: &str, node: &Node) -> bool {
        self.services.is_configured(service)
            || is_recorded(service, node)
            || self.replica_services(node).contains(service)
    }

    fn is_new_in_log(&self, id: u64) -> bool {
        self.logged.lock().unwrap_or_else(PoisonError::into_inner).insert(id)
    }

    /// Logs once that a server is not permitted.
    pub(super) fn log_rejection(&self, id: u64, name: &str) {
        if self.is_new_in_log(id) {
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
