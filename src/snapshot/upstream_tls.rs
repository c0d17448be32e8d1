//! How the endpoints of a service are authenticated.

use std::{net::SocketAddr, sync::Arc};

use super::Sidecar;
use outrigger_identity::{PeerTls, external::ExternalTls};

/// TLS to the endpoints of a service.
#[derive(Clone, Debug, Default)]
pub enum UpstreamTls {
    /// Plaintext.
    #[default]
    None,
    /// Mutual TLS of the mesh.
    Mesh(Arc<PeerTls>),
    /// TLS to a server outside of the mesh.
    External(Arc<ExternalTls>),
    /// Mutual TLS with the sidecar on the destination machine of a redirected connection.
    Onward(Arc<Onward>),
    /// TLS is configured but cannot be used: no connections are made.
    Unusable,
}

/// Destination of a redirected connection, and the sidecars that can forward it there.
#[derive(Debug)]
pub struct Onward {
    /// The sidecars of the destination machine; not empty.
    pub sidecars: Vec<Arc<Sidecar>>,
    /// Client address of the connection.
    pub client: SocketAddr,
    /// Original destination.
    pub destination: SocketAddr,
}

/// Identifies the TLS settings of a connection. A connection with another mark takes no new requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsEpoch {
    /// Plaintext.
    Plain,
    /// Mutual TLS of the mesh, with the number of changes of its trusted roots so far.
    Mesh(u64),
    /// TLS to a server outside of the mesh, with a mark of its settings, trusted roots and client certificate.
    External(u64),
    /// No connections are made.
    Unusable,
}

impl UpstreamTls {
    /// `:scheme` of an HTTP/2 request. Servers compare it with the connection.
    pub fn scheme(&self) -> http::uri::Scheme {
        match self {
            // The client sent plaintext, and so does the destination.
            Self::None | Self::Onward(_) | Self::Unusable => http::uri::Scheme::HTTP,
            Self::Mesh(_) | Self::External(_) => http::uri::Scheme::HTTPS,
        }
    }

    /// Changes when existing connections should take no new requests.
    pub fn epoch(&self) -> TlsEpoch {
        match self {
            Self::None => TlsEpoch::Plain,
            Self::Mesh(peer) => TlsEpoch::Mesh(peer.epoch()),
            Self::External(external) => TlsEpoch::External(external.fingerprint),
            Self::Onward(onward) => {
                onward.sidecars.first().map_or(TlsEpoch::Unusable, |first| TlsEpoch::Mesh(first.tls.epoch()))
            }
            Self::Unusable => TlsEpoch::Unusable,
        }
    }
}
