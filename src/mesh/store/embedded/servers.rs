//! What the rest of the sidecar may ask about servers: who counts as one, and the list for the certificate authority.

use std::{collections::BTreeMap, sync::Arc};

use super::EmbeddedStore;
use crate::ServerServices;
use outrigger_identity::ca::MachineId;

/// Another server of the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherServer {
    /// Its name in the mesh.
    pub name: String,
    /// `None` if it has not proved a machine since this process started.
    pub machine: Option<MachineId>,
}

impl EmbeddedStore {
    /// Returns the services that may run servers.
    pub fn server_services(&self) -> &ServerServices {
        &self.inner.permissions.services
    }

    /// Replaces their list by what the replica of this node says, if it takes part in the store. Call it after a strong
    /// read, so that the replica is current.
    pub fn derive_server_list(&self) {
        let is_current = self.inner.fence.superseded().is_none();
        if let Some(node) = self.replica().filter(|node| is_current && node.has_replica(self.inner.own_id)) {
            self.server_services().set_list(Some(self.inner.permissions.list(node)));
        }
    }

    /// Returns the other nodes that have a replica, or are believed to be servers; `None` unless this node has a replica.
    pub fn other_servers(&self) -> Option<Vec<OtherServer>> {
        let own_id = self.inner.own_id;
        let status = self.replica().filter(|node| node.has_replica(own_id))?.status();
        let mut names: BTreeMap<u64, String> =
            status.members().map(|(id, replica)| (*id, replica.name.clone())).collect();

        // Servers beyond the standbys have no replica, but keep keyspaces.
        let peers = Arc::clone(&self.inner.peers.borrow());
        for peer in peers.iter().filter(|peer| peer.is_server) {
            names.insert(peer.id, peer.name.to_string());
        }
        names.remove(&own_id);

        let describe =
            |(id, name)| OtherServer { name, machine: self.inner.permissions.machine_of_server(id) };
        Some(names.into_iter().map(describe).collect())
    }

    /// Returns whether the member `id` says that it is a server, and is believed.
    pub fn is_server(&self, id: u64) -> bool {
        self.inner.peers.borrow().iter().any(|peer| peer.id == id && peer.is_server)
    }

    /// Returns whether a sidecar of `service` uses the id of a replica that cannot be its own. Logs that once.
    pub fn is_impostor(&self, id: u64, service: &str) -> bool {
        self.inner.node.as_ref().is_some_and(|node| self.inner.permissions.is_impostor(id, service, node))
    }

    /// Like [`Self::is_impostor`], for the holder of a certificate, which also names its `machine`.
    pub fn is_impostor_on(&self, id: u64, service: &str, machine: Option<MachineId>) -> bool {
        let permissions = &self.inner.permissions;
        self.inner.node.as_ref().is_some_and(|node| permissions.is_impostor_on(id, service, machine, node))
    }
}
