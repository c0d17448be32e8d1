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

use outrigger_identity::ca::MachineId;
use outrigger_rt::clock;
use outrigger_types::{Mono, SpiffeId};

/// Maximum number of remembered nodes, more than a mesh has.
const MAX_NODES: usize = 16 * 1024;
/// Minimum interval between log lines, since a rejected node retries at once.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The services and machines that nodes have proved. A proof is valid until the node proves another service, so that a node
/// which the mesh considers lost can still call. Any member can prove its service under any ID, so an ID alone grants
/// nothing.
#[derive(Debug, Default)]
pub struct VerifiedNodes {
    proofs: RwLock<HashMap<u64, Proof>>,
    last_logged: AtomicU64,
    /// Nodes with a failed call because one side has not yet verified the other.
    unverified: Mutex<BTreeSet<u64>>,
    notify: Notify,
}

/// What the certificate of a node has said.
#[derive(Clone, Debug)]
struct Proof {
    service: Arc<str>,
    machine: Option<MachineId>,
}

/// Text in the rejection of a node that has not proved its identity yet; the same in all versions, because peers look
/// for it.
const UNVERIFIED_TEXT: &str = "has not proved yet who it is";

/// Whether a node was rejected for this reason.
pub(super) fn is_unverified_text(text: &str) -> bool {
    text.contains(UNVERIFIED_TEXT)
}

/// Reason why a node's identity is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeIdentityError {
    /// The node has not proved its identity here yet. Peers look for the text `UNVERIFIED_TEXT`.
    #[error("node {0:016x} has not proved yet who it is (outrigger members)")]
    Unknown(u64),
    /// The node has proved to belong to another service.
    #[error(
        "node {node:016x} belongs to the service `{proved}`, but this connection has the identity {presented}"
    )]
    WrongService {
        /// The node.
        node: u64,
        /// The service that it has proved.
        proved: Arc<str>,
        /// The identity in the certificate of the connection.
        presented: SpiffeId,
    },
}

impl VerifiedNodes {
    /// Stores what `node` has proved. `machine` is `None` if its certificate names none.
    pub fn record(&self, node: u64, service: Arc<str>, machine: Option<MachineId>) {
        let mut proofs = self.proofs.write().unwrap_or_else(PoisonError::into_inner);
        if proofs.len() < MAX_NODES || proofs.contains_key(&node) {
            proofs.insert(node, Proof { service, machine });
        }
    }

    /// Records that a call failed because `node` and this node have not yet verified each other.
    pub(super) fn request_proof(&self, node: u64) {
        let mut unverified = self.unverified.lock().unwrap_or_else(PoisonError::into_inner);
        if unverified.len() < MAX_NODES && unverified.insert(node) {
            self.notify.notify_one();
        }
    }

    /// Returns the nodes that must exchange proofs with this one; waits until there are some. For one task.
    /// Cancel-safe.
    pub async fn wait_for_unverified(&self) -> BTreeSet<u64> {
        loop {
            let unverified =
                std::mem::take(&mut *self.unverified.lock().unwrap_or_else(PoisonError::into_inner));
            if !unverified.is_empty() {
                return unverified;
            }
            self.notify.notified().await;
        }
    }

    /// The service that `node` has proved to belong to.
    pub fn service(&self, node: u64) -> Option<Arc<str>> {
        self.proof(node).map(|proof| proof.service)
    }

    /// The machine that `node` has proved to be.
    pub fn machine(&self, node: u64) -> Option<MachineId> {
        self.proof(node)?.machine
    }

    /// Checks whether a connection with the identity `presented` may belong to `node`.
    ///
    /// # Errors
    /// The reason why not.
    pub fn check_identity(&self, node: u64, presented: &SpiffeId) -> Result<(), NodeIdentityError> {
        match self.service(node) {
            None => Err(NodeIdentityError::Unknown(node)),
            Some(proved) if presented.service() == Some(&*proved) => Ok(()),
            Some(proved) => {
                Err(NodeIdentityError::WrongService { node, proved, presented: presented.clone() })
            }
        }
    }

    /// Checks a node that is called. It must also be the machine that it has proved, because a call to a server may carry the
    /// whole store.
    pub(super) fn check_callee(
        &self,
        node: u64,
        presented: &SpiffeId,
        machine: Option<MachineId>,
    ) -> Result<(), NodeIdentityError> {
        self.check_identity(node, presented)?;

        // The node may really be on another machine now, so this error leads to a new proof.
        if self.machine(node).is_some_and(|proved| Some(proved) != machine) {
            return Err(NodeIdentityError::Unknown(node));
        }
        Ok(())
    }

    fn proof(&self, node: u64) -> Option<Proof> {
        self.proofs.read().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }

    /// Logs the rejection, at a limited rate.
    pub(super) fn log_rejection(&self, what: &'static str, error: &NodeIdentityError) {
        let (now, last) = (clock::now(), self.last_logged.load(Relaxed));
        let is_throttled = last != 0 && now.since(Mono::from_nanos(last)) < LOG_INTERVAL;
        if is_throttled || self.last_logged.compare_exchange(last, now.as_nanos(), Relaxed, Relaxed).is_err()
        {
            return;
        }
        match error {
            NodeIdentityError::Unknown(_) => tracing::info!(%error, "{what}"),
            NodeIdentityError::WrongService { .. } => tracing::warn!(%error, "{what}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_must_present_its_verified_identity() {
        let known = VerifiedNodes::default();
        let id = |name: &str| format!("spiffe://mesh.local/service/{name}").parse::<SpiffeId>().unwrap();
        assert_eq!(known.check_identity(7, &id("web")), Err(NodeIdentityError::Unknown(7)));
        assert!(is_unverified_text(&NodeIdentityError::Unknown(7).to_string()));
        known.record(7, "web".into(), None);
        assert_eq!(known.check_identity(7, &id("web")), Ok(()));
        let other = NodeIdentityError::WrongService { node: 7, proved: "web".into(), presented: id("api") };
        assert_eq!(known.check_identity(7, &id("api")), Err(other));
        // The node was moved to another service and has proved that.
        known.record(7, "api".into(), None);
        assert_eq!(known.check_identity(7, &id("api")), Ok(()));
    }

    #[test]
    fn another_machine_of_the_same_service_gets_no_call_for_a_node() {
        let machine = |secret| Some(outrigger_identity::MachineKey::from_secret(secret).id());
        let shop: SpiffeId = "spiffe://mesh.local/service/shop".parse().unwrap();
        let known = VerifiedNodes::default();
        known.record(7, "shop".into(), machine("server"));

        assert_eq!(known.check_callee(7, &shop, machine("server")), Ok(()));
        assert!(known.check_callee(7, &shop, machine("other")).is_err());
        assert!(known.check_callee(7, &shop, None).is_err());
    }
}
