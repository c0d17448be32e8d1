//! Whom this node takes for a server (docs/internals/adr/0034). Does not fetch the lists.
//!
//! With a replicated certificate authority, being a server belongs to a machine: the record of trust lists the machines, and each
//! certificate names its own. Other certificates name only a service, so there every instance of a listed service counts. Without
//! any list or `store.strict_servers`, every member does, and only writers.rs restricts who gets a replica.

use std::{collections::BTreeSet, sync::Arc};

use tokio::sync::watch;

use outrigger_authority::ServerList;
use outrigger_identity::ca::MachineId;
use outrigger_rpc::VerifiedNodes;
use outrigger_store_core::params::{Params, StoreMode, Writer};

/// The services and machines that may run servers. Clones share the lists.
#[derive(Clone, Debug, Default)]
pub struct ServerServices {
    list: watch::Sender<Option<ServerList>>,
    /// While it is set, it counts in place of `list`.
    machines: watch::Sender<Option<ServerMachines>>,
    /// `store.servers`.
    named: Arc<[Writer]>,
    /// The ID and the service of this node, if it is a server.
    own: Option<(u64, Arc<str>)>,
    /// `store.strict_servers`.
    is_strict: bool,
    verified_nodes: Arc<VerifiedNodes>,
}

/// The servers according to the record of trust.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerMachines {
    /// Their machines.
    pub machines: BTreeSet<MachineId>,
    /// The accounts of Kubernetes whose pods are servers.
    pub accounts: BTreeSet<String>,
}

impl ServerServices {
    pub(super) fn new(
        params: &Params,
        own_id: u64,
        own_service: Option<&str>,
        verified_nodes: Arc<VerifiedNodes>,
    ) -> Self {
        let own = if params.mode == StoreMode::Server { own_service } else { None };
        Self {
            list: watch::Sender::default(),
            machines: watch::Sender::default(),
            named: params.servers[..].into(),
            own: own.map(|service| (own_id, service.into())),
            is_strict: params.strict_servers,
            verified_nodes,
        }
    }

    /// Returns the services that the authority lists, and their changes.
    pub fn list(&self) -> watch::Receiver<Option<ServerList>> {
        self.list.subscribe()
    }

    /// Replaces the services that the authority lists.
    pub fn set_list(&self, list: Option<ServerList>) {
        self.list.send_if_modified(|current| std::mem::replace(current, list) != *current);
    }

    /// Returns the machines that the authority lists, and their changes.
    pub fn machines(&self) -> watch::Receiver<Option<ServerMachines>> {
        self.machines.subscribe()
    }

    /// Replaces the machines that the authority lists.
    pub fn set_machines(&self, machines: Option<ServerMachines>) {
        self.machines.send_if_modified(|current| std::mem::replace(current, machines) != *current);
    }

    /// Returns whether not every member is believed.
    pub fn is_restricted(&self) -> bool {
        self.is_strict || self.list.borrow().is_some() || self.machines.borrow().is_some()
    }

    /// Returns whether the holder of a certificate for `service` and `machine` is believed if it says that it is a server.
    pub fn admits(&self, service: &str, machine: Option<MachineId>) -> bool {
        self.lists_machine(service, machine).unwrap_or_else(|| self.admits_service(service))
    }

    /// Like [`Self::admits`], by what the node `id` has proved last. A server believes itself.
    pub fn admits_node(&self, id: u64) -> bool {
        if self.own.as_ref().is_some_and(|(own_id, _)| *own_id == id) {
            return true;
        }
        let service = self.verified_nodes.service(id);
        service.is_some_and(|service| self.admits(&service, self.verified_nodes.machine(id)))
    }

    /// Returns whether `service` may have servers. That does not make each of its instances one.
    pub fn admits_service(&self, service: &str) -> bool {
        self.list.borrow().as_ref().map_or(!self.is_strict, |list| list.includes(service))
            || self.is_configured(service)
    }

    /// Returns whether the lists of the authority leave out a sidecar with this `service` and `machine`.
    pub fn is_unlisted(&self, service: &str, machine: Option<MachineId>) -> bool {
        match self.lists_machine(service, machine) {
            Some(is_listed) => !is_listed,
            None => self.list.borrow().as_ref().is_some_and(|list| !list.includes(service)),
        }
    }

    /// Returns whether the node `id` has proved an identity that is not admitted.
    pub(super) fn excludes_node(&self, id: u64) -> bool {
        self.verified_nodes.service(id).is_some() && !self.admits_node(id)
    }

    /// Returns whether `store.servers` names `service`.
    pub(super) fn is_named(&self, service: &str) -> bool {
        self.named.iter().any(|writer| writer.is_service(service))
    }

    /// Returns whether `store.servers` names `service`, or this node is a server of it.
    pub(super) fn is_configured(&self, service: &str) -> bool {
        self.is_named(service) || self.own.as_ref().is_some_and(|(_, own)| **own == *service)
    }

    /// Returns the configured services, in the form of a [`ServerList`].
    pub(super) fn configured(&self) -> impl Iterator<Item = String> {
        let named = self.named.iter().filter_map(|writer| match writer {
            Writer::Service(name) => Some(name.to_string()),
            Writer::ServicePrefix(prefix) => Some(format!("{prefix}*")),
            Writer::Id(_) => None,
        });
        named.chain(self.own.iter().map(|(_, service)| service.to_string()))
    }

    /// `None` while no machines are listed.
    pub(super) fn lists_machine(&self, service: &str, machine: Option<MachineId>) -> Option<bool> {
        let listed = self.machines.borrow();
        let ServerMachines { machines, accounts } = listed.as_ref()?;
        let is_listed = machine.is_some_and(|machine| machines.contains(&machine));
        Some(is_listed || accounts.contains(service) || self.is_named(service))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_identity::MachineKey;

    #[test]
    fn once_machines_are_listed_the_service_of_a_server_makes_no_other_instance_one() {
        let machine = |name| MachineKey::from_secret(name).id();
        let servers = ServerServices {
            own: Some((1, "shop".into())),
            named: [Writer::Service("keep".into())].into(),
            ..ServerServices::default()
        };
        servers.set_list(Some(ServerList(["shop".to_owned()].into())));
        assert!(servers.admits("shop", Some(machine("plain"))));

        servers.set_machines(Some(ServerMachines {
            machines: [machine("invited")].into(),
            accounts: ["outrigger.mesh".to_owned()].into(),
        }));

        assert!(!servers.admits("shop", Some(machine("plain"))));
        assert!(!servers.admits("shop", None));
        assert!(servers.admits("shop", Some(machine("invited"))));
        assert!(servers.admits("keep", None));
        assert!(servers.admits("outrigger.mesh", None));
        assert!(servers.admits_node(1));
    }
}
