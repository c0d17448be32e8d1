//! Where the admin API listens, and who may use it.

use std::net::SocketAddr;

use ipnet::IpNet;

use outrigger_types::{EndpointAddress, OperatorKey, Secret};

/// Addresses of the admin API and the metrics listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminParams {
    /// Address of the full API. Addresses other than loopback and Unix sockets require a token.
    pub address: EndpointAddress,
    /// Access control of the full API.
    pub access: Access,
    /// Address for `/metrics`, `/livez` and `/readyz` only; may be any address. `None` disables this listener.
    pub metrics_address: Option<SocketAddr>,
}

/// Access control of the admin API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// Token for clients over TCP; health probes do not need it. A Unix socket is protected by its file mode instead.
    pub token: Option<Secret>,
    /// Host names that clients may use besides `localhost` and the address, in lower case.
    pub hosts: Vec<String>,
    /// The operator's token, for changes that affect other services.
    pub operator: Option<OperatorKey>,
    /// Whether other users of the machine than root and the sidecar's need a token for changes, and for the keys of
    /// other services.
    pub is_restricted: bool,
    /// Whether the metrics listener also lists the members, as targets for Prometheus.
    pub has_public_targets: bool,
    /// Public networks that may read more than health at the metrics listener. Private networks and members always may.
    pub metrics_clients: Vec<IpNet>,
}
