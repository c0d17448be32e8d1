//! How the endpoints of a service are authenticated.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use super::{Pods, Sidecar};
use outrigger_identity::{PeerTls, external::ExternalTls};
use outrigger_types::EndpointAddress;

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
    /// Mutual TLS with the sidecar of each pod of a Kubernetes Service.
    Pods(Arc<Pods>),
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
    /// The address to connect from, if the client has chosen another one than the kernel would.
    pub source: Option<IpAddr>,
    /// Original destination.
    pub destination: SocketAddr,
}

impl Onward {
    /// The client of a pooled connection: the other sidecar takes the address that the connection comes from.
    pub const THIS_MACHINE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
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
    /// Whether connections to `endpoint` use the mutual TLS of the mesh.
    pub fn is_mutual(&self, endpoint: &EndpointAddress) -> bool {
        match (self, endpoint) {
            (Self::Mesh(_) | Self::Onward(_), _) => true,
            (Self::Pods(pods), EndpointAddress::Tcp(address)) => pods.sidecars.contains_key(address),
            (Self::Pods(_) | Self::None | Self::External(_) | Self::Unusable, _) => false,
        }
    }

    /// `:scheme` of an HTTP/2 request. Servers compare it with the connection.
    pub fn scheme(&self) -> http::uri::Scheme {
        match self {
            // The client sent plaintext, and so does the destination.
            Self::None | Self::Onward(_) | Self::Pods(_) | Self::Unusable => http::uri::Scheme::HTTP,
            Self::Mesh(_) | Self::External(_) => http::uri::Scheme::HTTPS,
        }
    }

    /// Changes when existing connections should take no new requests.
    #[inline]
    pub fn epoch(&self) -> TlsEpoch {
        match self {
            Self::None => TlsEpoch::Plain,
            Self::Mesh(peer) => TlsEpoch::Mesh(peer.epoch()),
            Self::External(external) => TlsEpoch::External(external.fingerprint),
            Self::Onward(onward) => {
                onward.sidecars.first().map_or(TlsEpoch::Unusable, |first| TlsEpoch::Mesh(first.tls.epoch()))
            }
            Self::Pods(pods) => {
                pods.sidecars.values().next().map_or(TlsEpoch::Plain, |any| TlsEpoch::Mesh(any.tls.epoch()))
            }
            Self::Unusable => TlsEpoch::Unusable,
        }
    }

    /// What `endpoint` has to prove, if it is itself the inbound listener of a sidecar.
    pub fn peer(&self, endpoint: &EndpointAddress) -> Option<&Arc<PeerTls>> {
        match (self, endpoint) {
            (Self::Mesh(peer), _) => Some(peer),
            (Self::Pods(pods), EndpointAddress::Tcp(address)) => {
                pods.sidecars.get(address).filter(|one| one.address == *address).map(|one| &one.tls)
            }
            _ => None,
        }
    }

    /// Whether `endpoint` is an instance of the service with a sidecar, and not the one destination of a redirected connection.
    #[inline]
    pub fn has_sidecar(&self, endpoint: &EndpointAddress) -> bool {
        !matches!(self, Self::Onward(_)) && self.is_mutual(endpoint)
    }

    /// The inbound listener of that sidecar, and what it has to prove.
    pub fn sidecar(&self, endpoint: &EndpointAddress) -> Option<(EndpointAddress, &Arc<PeerTls>)> {
        match (self, endpoint) {
            (Self::Mesh(peer), _) => Some((endpoint.clone(), peer)),
            (Self::Pods(pods), EndpointAddress::Tcp(address)) => {
                pods.sidecars.get(address).map(|one| (EndpointAddress::Tcp(one.address), &one.tls))
            }
            _ => None,
        }
    }

    /// The way through the sidecars in front of `endpoint`, if it is the address of an application that has some.
    pub fn onward(&self, endpoint: &EndpointAddress) -> Option<Arc<Onward>> {
        match (self, endpoint) {
            (Self::Onward(onward), _) => Some(Arc::clone(onward)),
            (Self::Pods(pods), &EndpointAddress::Tcp(destination)) => {
                let sidecar = pods.sidecars.get(&destination).filter(|one| one.address != destination)?;
                let sidecars = vec![Arc::clone(sidecar)];
                Some(Arc::new(Onward { sidecars, client: Onward::THIS_MACHINE, source: None, destination }))
            }
            _ => None,
        }
    }
}
