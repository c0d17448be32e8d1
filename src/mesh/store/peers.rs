//! The other nodes, as known from the membership. Only informative: the log alone determines the voters.

use std::{net::SocketAddr, sync::Arc};

use tokio::sync::watch;

use outrigger_types::{Mono, text_enum};

/// A member of the store, or a node that may become one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Its permanent id, drawn at random.
    pub id: u64,
    /// Its name.
    pub name: Arc<str>,
    /// Address of its store.
    pub address: SocketAddr,
    /// Whether it says that it may become a voter, and its service may run servers.
    pub is_server: bool,
    /// Whether it is one of the configured addresses for joining the mesh.
    pub is_seed: bool,
    /// Id of the store that it belongs to.
    pub store: Option<u64>,
    /// Its state in the mesh.
    pub state: PeerState,
    /// Time of the last change of that state.
    pub since: Mono,
    /// Its zone; voters are spread over zones. Empty if none is configured.
    pub zone: Arc<str>,
    /// Whether it is draining.
    pub is_draining: bool,
}

text_enum! {
    /// State of a node in the membership.
    pub enum PeerState {
        /// The node responds.
        Alive = "alive",
        /// The node may have failed.
        Suspect = "suspect",
        /// The node has failed or left.
        Gone = "gone",
    }
}

/// All known nodes with a verified identity, including this one.
pub type Peers = watch::Receiver<Arc<Vec<Peer>>>;

/// Returns the address of `id`, if it is known.
pub(super) fn address(peers: &Peers, id: u64) -> Option<SocketAddr> {
    peers.borrow().iter().find(|peer| peer.id == id).map(|peer| peer.address)
}
