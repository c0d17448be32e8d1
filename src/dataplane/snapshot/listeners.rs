//! Parameters of the HTTP listeners.

mod entry_point;
pub mod message;
mod tcp;

use std::{net::SocketAddr, time::Duration};

use http::HeaderName;

use crate::listeners::message::{HeaderCase, Http1Codec, Normalisation};
use outrigger_identity::edge::EdgeParams;
use outrigger_policy::limit::RateLimitParams;
use outrigger_types::{DNS_PORT, Direction, virtual_network};

pub use self::{
    entry_point::EntryPointParams,
    tcp::{ServerNameRoute, TcpListenerParams},
};

/// Parameters of all listeners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenersParams {
    /// Listener for requests from the network to the local application; `None` disables it.
    pub inbound: Option<ListenerParams>,
    /// Listener for requests from the local application to services; `None` disables it.
    pub outbound: Option<ListenerParams>,
    /// Further HTTP listeners: for visitors, and local ports of services.
    pub http: Vec<EntryPointParams>,
    /// Listeners from the local application to TCP services, one for each.
    pub tcp: Vec<TcpListenerParams>,
    /// Idle timeout of inbound and redirected connections that are forwarded as bytes.
    pub tcp_idle_timeout: Duration,
    /// Where protocols are detected or connections redirected: a client that sends nothing for this long is assumed to
    /// wait for the server to speak first. `None` treats it as a slow HTTP client.
    pub detect_timeout: Option<Duration>,
    /// Whether connections are redirected by a firewall, so that their original destination has to be determined.
    pub transparent: bool,
    /// Which outbound connections the firewall should redirect.
    pub capture: CaptureScope,
    /// Address of the DNS server for the names of services; `None` disables it.
    pub dns: Option<SocketAddr>,
    /// Whether servers see the addresses of their callers, and `connect()` fails as it would directly. Only with `transparent`.
    pub preserve_source: bool,
    /// Maximum connections per listener; further ones are answered with 503 and closed.
    pub max_connections: u32,
    /// Maximum rate of new connections per listener; further ones are answered with 503 and closed. `None` is
    /// unlimited.
    pub connection_rate: Option<RateLimitParams>,
    /// Maximum requests in flight per listener; further ones are answered with 503. Zero is unlimited.
    pub max_requests: u32,
    /// Timeout from the first byte of a head to its last, and from accept to the first byte.
    pub header_timeout: Duration,
    /// Idle timeout of a connection without requests.
    pub idle_timeout: Duration,
    /// Timeout from the head of a request to the end of its body; `None` is unlimited.
    pub request_timeout: Option<Duration>,
    /// Idle timeout of the client while it sends a request body or receives a response; the request is aborted.
    pub stream_idle_timeout: Duration,
    /// Idle timeout of the endpoint during a request, and of tunnels.
    pub silence_timeout: Duration,
    /// Maximum size of a request head.
    pub max_header_bytes: u32,
    /// Maximum number of header fields in a request.
    pub max_headers: u32,
    /// Spelling of header field names on HTTP/1.
    pub header_case: HeaderCase,
    /// Has no effect. It is kept so that the effective configuration shows the value of the file.
    pub http1_codec: Http1Codec,
    /// Maximum number of concurrent streams of a client's HTTP/2 connection.
    pub max_concurrent_streams: u32,
    /// Handling of requests that servers interpret differently.
    pub normalisation: Normalisation,
    /// Mutual TLS settings of the inbound listener.
    pub mtls: MtlsParams,
}

/// Mutual TLS settings of the inbound listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MtlsParams {
    /// Which clients are accepted.
    pub mode: MtlsMode,
    /// Timeout of a handshake.
    pub handshake_timeout: Duration,
    /// Maximum concurrent handshakes of the process; further ones wait, at most for `handshake_timeout`.
    pub max_handshakes: u32,
    /// Paths that are available in plaintext in every mode, since platform probes have no certificate.
    pub probes: Vec<String>,
    /// Ports other than the application's that are open to every client in every mode, if connections are redirected.
    pub open_ports: Vec<u16>,
}

impl MtlsParams {
    /// Whether clients without a certificate are rejected.
    pub fn is_strict(&self) -> bool {
        self.mode == MtlsMode::Strict
    }

    /// Whether clients without a certificate may connect to `port` of this machine, which is not the application's.
    /// This includes name servers, except in a pod: other sidecars do not handle DNS queries, and over UDP a name server
    /// responds to everyone anyway.
    pub fn is_open(&self, port: u16, is_pod: bool) -> bool {
        !self.is_strict() || (port == DNS_PORT && !is_pod) || self.open_ports.contains(&port)
    }
}

/// Which outbound connections the firewall should redirect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaptureScope {
    /// Those to any destination.
    All,
    /// Those to the names and the members of the mesh, unless other settings need all.
    Mesh,
}

/// Which clients the inbound listener accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MtlsMode {
    /// Only members of the mesh, verified by certificate.
    #[default]
    Strict,
    /// Members of the mesh, and plaintext.
    Permissive,
    /// Plaintext from every client.
    Disabled,
}

/// Parameters of one listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerParams {
    /// Listen address; with port 0 the kernel chooses.
    pub address: SocketAddr,
    /// Whether to hand accepted connections to the worker with the fewest, instead of the one that the kernel chose.
    pub balance_connections: bool,
    /// Whether connections must start with a PROXY header, which has the client's address.
    pub requires_proxy_header: bool,
    /// Whether connections that do not start with HTTP are forwarded as bytes. Only for the inbound listener.
    pub detect: bool,
    /// Whether redirected connections to unknown destinations are forwarded there.
    pub passthrough: bool,
    /// Server certificate for clients outside of the mesh; `None` is plaintext. Only for the outbound listener.
    pub tls: Option<EdgeParams>,
    /// Number of trusted proxies before this one, whose `X-Forwarded-For` entries count.
    pub trusted_hops: u32,
    /// Fields of proxies that pass as they arrive, although they can change what the application serves.
    pub trusted_headers: Vec<HeaderName>,
    /// Whether the file says that all its clients are programs of the operator. Only for the outbound listener.
    pub has_trusted_clients: bool,
}

impl ListenersParams {
    /// Whether connections to hosts outside the mesh bypass the sidecar, as long as there is no list of allowed hosts.
    pub fn captures_only_mesh(&self) -> bool {
        self.capture == CaptureScope::Mesh
            && self.outbound.as_ref().is_some_and(|listener| listener.passthrough)
    }

    /// Returns the HTTP listener on `side`.
    pub fn listener(&self, side: Direction) -> Option<&ListenerParams> {
        match side {
            Direction::Inbound => self.inbound.as_ref(),
            Direction::Outbound => self.outbound.as_ref(),
        }
    }

    /// Whether a listener is configured with this port.
    pub fn is_own_port(&self, port: u16) -> bool {
        let http = self.inbound.iter().chain(&self.outbound).map(|listener| listener.address);
        let http = http.chain(self.http.iter().map(|listener| listener.address));
        http.chain(self.tcp.iter().map(|listener| listener.address)).any(|own| own.port() == port)
    }

    /// Returns the entry point `name`.
    pub fn entry_point(&self, name: &str) -> Option<&EntryPointParams> {
        self.http.iter().find(|listener| *listener.name == *name)
    }

    /// Whether `destination` has an address of the kind that the DNS server gives to services.
    pub fn is_virtual(&self, destination: SocketAddr) -> bool {
        self.dns.is_some() && virtual_network::contains(destination.ip())
    }

    /// Whether connections on `side` may use protocols other than HTTP.
    pub fn detects_protocol(&self, side: Direction) -> bool {
        side == Direction::Inbound && self.inbound.as_ref().is_some_and(|listener| listener.detect)
    }

    /// Whether connections on `side` must start with a PROXY header.
    pub fn requires_proxy_header(&self, side: Direction) -> bool {
        self.listener(side).is_some_and(|listener| listener.requires_proxy_header)
    }

    /// Returns the number of trusted proxies on `side`; `None` if its clients belong to the mesh and need no
    /// `X-Forwarded-*` headers.
    pub fn trusted_hops(&self, side: Direction) -> Option<usize> {
        let listener = self.listener(side)?;
        let is_edge = listener.tls.is_some() || listener.requires_proxy_header || listener.trusted_hops > 0;
        is_edge.then_some(listener.trusted_hops as usize)
    }
}
