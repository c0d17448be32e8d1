//! The client of a connection to the admin API, for access checks and the audit log.

use std::{fmt, net::SocketAddr, sync::Arc};

use crate::changes::RelayingMember;

/// The client of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    /// A client on the network.
    Tcp {
        /// Its address.
        peer: SocketAddr,
        /// The local address of the connection.
        local: SocketAddr,
    },
    /// A client on this machine; the kernel reports its user.
    Unix {
        /// The user ID, if the kernel reports it.
        uid: Option<u32>,
    },
    /// A member that hands over the signed request of an operator.
    Member {
        /// Which one.
        member: RelayingMember,
        /// The user or the address from which it claims to have the request.
        user: Arc<str>,
    },
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { peer, .. } => peer.fmt(f),
            Self::Unix { uid: Some(uid) } => write!(f, "unix socket, uid {uid}"),
            Self::Unix { uid: None } => f.write_str("unix socket"),
            Self::Member { member, .. } => write!(f, "a sidecar of {}", member.service),
        }
    }
}
