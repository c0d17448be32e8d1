//! The proved identities of nodes, which callers and called nodes are checked against. The proof itself happens
//! elsewhere.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::sync::Notify;

use crate::{
    rt::clock,
    types::{Mono, SpiffeId},
};

/// Maximum number of remembered nodes, more than a mesh has.
const MOST: usize = 16 * 1024;
/// Minimum interval between log lines, since a rejected node retries at once.
const QUIET: Duration = Duration::from_secs(10);

/// Services that nodes have proved to belong to. A proof is valid until the node proves another service, so that a node
/// which the mesh considers lost can still call.
#[derive(Debug, Default)]
pub struct VerifiedNodes {
    services: RwLock<HashMap<u64, Arc<str>>>,
    told: AtomicU64,
    /// Nodes with a failed call because one side has not yet verified the other.
    strangers: Mutex<BTreeSet<u64>>,
    met: Notify,
}

/// Text in the rejection of a node that has not proved its identity yet; the same in all versions, because peers look
/// for it.
const UNKNOWN: &str = "has not proved yet who it is";

/// Whether a node was rejected for this reason.
pub(super) fn is_unknown(text: &str) -> bool {
    text.contains(UNKNOWN)
}

/// Reason why a node's identity is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeIdentityError {
    /// The node has not proved its identity here yet. Peers look for the text `UNKNOWN`.
    #[error("node {0:016x} has not proved yet who it is (outrigger members)")]
    Unknown(u64),
    /// The node has proved to belong to another service.
    #[error(
        "node {node:016x} belongs to the service `{proved}`, but this connection has the identity {shown}"
    )]
    Other {
        /// The node.
        node: u64,
        /// The service that it has proved.
        proved: Arc<str>,
        /// The identity in the certificate of the connection.
        shown: SpiffeId,
    },
}

impl VerifiedNodes {
    /// Stores the services that nodes have proved to belong to.
    pub fn learn(&self, nodes: impl IntoIterator<Item = (u64, Arc<str>)>) {
        let mut services = self.services.write().unwrap_or_else(PoisonError::into_inner);
        for (node, service) in nodes {
            if services.len() < MOST || services.contains_key(&node) {
                services.insert(node, service);
            }
        }
    }

    /// Records that a call failed because `node` and this node have not yet verified each other.
    pub(super) fn request_proof(&self, node: u64) {
        let mut strangers = self.strangers.lock().unwrap_or_else(PoisonError::into_inner);
        if strangers.len() < MOST && strangers.insert(node) {
            self.met.notify_one();
        }
    }

    /// Returns the nodes that must exchange proofs with this one; waits until there are some. For one task.
    /// Cancel-safe.
    pub async fn wait_for_unverified(&self) -> BTreeSet<u64> {
        loop {
            let strangers =
                std::mem::take(&mut *self.strangers.lock().unwrap_or_else(PoisonError::into_inner));
            if !strangers.is_empty() {
                return strangers;
            }
            self.met.notified().await;
        }
    }

    /// The service that `node` has proved to belong to.
    pub fn service(&self, node: u64) -> Option<Arc<str>> {
        self.services.read().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    /// Checks whether a connection with the identity `shown` may belong to `node`.
    ///
    /// # Errors
    /// The reason why not.
    pub fn check_identity(&self, node: u64, shown: &SpiffeId) -> Result<(), NodeIdentityError> {
        let services = self.services.read().unwrap_or_else(PoisonError::into_inner);
        match services.get(&node) {
            None => Err(NodeIdentityError::Unknown(node)),
            Some(proved) if shown.service() == Some(&**proved) => Ok(()),
            Some(proved) => {
                Err(NodeIdentityError::Other { node, proved: Arc::clone(proved), shown: shown.clone() })
            }
        }
    }

    /// Logs the rejection, at a limited rate.
    pub(super) fn log_rejection(&self, what: &'static str, error: &NodeIdentityError) {
        let (now, last) = (clock::now(), self.told.load(Relaxed));
        let is_quiet = last != 0 && now.since(Mono::from_nanos(last)) < QUIET;
        if is_quiet || self.told.compare_exchange(last, now.as_nanos(), Relaxed, Relaxed).is_err() {
            return;
        }
        match error {
            NodeIdentityError::Unknown(_) => tracing::info!(%error, "{what}"),
            NodeIdentityError::Other { .. } => tracing::warn!(%error, "{what}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_held_to_what_it_has_proved() {
        let known = VerifiedNodes::default();
        let id = |name: &str| format!("spiffe://mesh.local/service/{name}").parse::<SpiffeId>().unwrap();
        assert_eq!(known.check_identity(7, &id("web")), Err(NodeIdentityError::Unknown(7)));
        assert!(is_unknown(&NodeIdentityError::Unknown(7).to_string()));
        known.learn([(7, Arc::from("web"))]);
        assert_eq!(known.check_identity(7, &id("web")), Ok(()));
        let other = NodeIdentityError::Other { node: 7, proved: "web".into(), shown: id("api") };
        assert_eq!(known.check_identity(7, &id("api")), Err(other));
        // The node was moved to another service and has proved that.
        known.learn([(7, Arc::from("api"))]);
        assert_eq!(known.check_identity(7, &id("api")), Ok(()));
    }
}
