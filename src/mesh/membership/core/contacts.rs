//! Where a node looks for its mesh when gossip does not say.

use std::net::SocketAddr;

/// Gossip addresses from outside of gossip, apart from the seeds.
#[derive(Clone, Debug, Default)]
pub struct Contacts {
    /// The members that this node has stored for its next start, servers first.
    pub remembered: Vec<SocketAddr>,
    /// Those of them that are servers.
    pub remembered_servers: Vec<SocketAddr>,
    /// The other servers in the record of trust.
    pub recorded_servers: Vec<SocketAddr>,
}
