//! Rejects a file that opens something to the network without saying so (ADR 0102).
//!
//! - The clients of the outbound listener and of TCP listeners make calls in the name of this service. So these listeners are for
//!   this machine, unless the file has `clients: trusted`.
//! - The inbound listener publishes the application on all addresses by default. That needs strict mutual TLS, or else an address
//!   in the file.
//!
//! Local ports with `service` and the DNS server are always on loopback; their own sections check that.

use std::net::SocketAddr;

use crate::{
    Config, codes, defaults,
    report::{Report, error},
    span::Span,
    tree::Node,
};
use outrigger_snapshot::listeners::{ListenerParams, TcpListenerParams};
use outrigger_types::{EndpointAddress, is_public_ip};

/// Checks a file that is otherwise valid. `config` was read from `root`.
pub(crate) fn check(root: &Node, config: &Config, report: &mut Report) {
    let listeners = &config.listeners;
    if let Some(listener) = &listeners.outbound
        && let Some(node) = root.at("listeners.outbound")
    {
        check_outbound(listener, node, report);
    }

    // Without an identity, a TCP listener lends its clients nothing: it publishes the services that it names.
    if config.identity.is_some() {
        let nodes = root.at("listeners.tcp").map_or(&[][..], Node::items);
        for (listener, node) in listeners.tcp.iter().zip(nodes) {
            check_tcp(listener, node, report);
        }
    }

    check_inbound(root, config, report);
}

/// Rejects an outbound listener that visitors seem to use, and shows the entry point for them.
fn check_outbound(listener: &ListenerParams, node: &Node, report: &mut Report) {
    let mut edge_keys = Vec::new();
    if listener.tls.is_some() {
        edge_keys.push(", tls: …".to_owned());
    }
    if listener.requires_proxy_header {
        edge_keys.push(", proxy_protocol: required".to_owned());
    }
    if listener.trusted_hops > 0 {
        edge_keys.push(format!(", trusted_hops: {}", listener.trusted_hops));
    }
    if listener.has_trusted_clients || (is_loopback(listener.address) && edge_keys.is_empty()) {
        return;
    }

    // An address from a variable may be secret.
    let is_secret = node.get("address").is_some_and(Node::secret);
    let address = if is_secret { "…".to_owned() } else { format!("\"{}\"", listener.address) };
    let entry_point = format!("{{ name: public, address: {address}{} }}", edge_keys.concat());

    let message = "visitors of the outbound listener would be trusted like the application";
    error(codes::VISITORS, span_of_address(node), message)
        .label("they would reach every route, also shared ones, in the name of this service")
        .help(format!(
            "replace it by `listeners.http: [{entry_point}]`, add `listeners: [public]` to each route for visitors, and restart"
        ))
        .note("if only your own programs can connect, add `clients: trusted` to this listener instead")
        .add_to(report);
}

/// Rejects a TCP listener that other machines reach, directly or through a load balancer.
fn check_tcp(listener: &TcpListenerParams, node: &Node, report: &mut Report) {
    if listener.has_trusted_clients || (is_loopback(listener.address) && !listener.requires_proxy_header) {
        return;
    }

    error(codes::VISITORS, span_of_address(node), "other machines would connect in the name of this service")
        .label("the access rules of the called service cannot tell them from the application")
        .help("listen on `127.0.0.1`, without `proxy_protocol`")
        .note("if whoever can connect may call that service, add `clients: trusted` to this listener instead")
        .add_to(report);
}

/// Rejects the default address of the inbound listener if it would open the application to callers without a certificate.
fn check_inbound(root: &Node, config: &Config, report: &mut Report) {
    let listeners = &config.listeners;
    let has_written_address = root.at("listeners.inbound.address").is_some();
    if listeners.inbound.is_none() || listeners.mtls.is_strict() || has_written_address {
        return;
    }
    // The listener opens such an application to nobody new.
    if let Some(EndpointAddress::Tcp(address)) = &config.directory.local.address
        && is_public_ip(address.ip())
    {
        return;
    }

    let span = root.at("service.address").map_or(root.span, |address| address.span);
    let default = defaults::INBOUND;
    error(codes::PUBLISHED, span, "other machines would reach the application without a certificate")
        .label(format!("port {} of every address would lead here", default.port()))
        .help(format!("to publish it, write `listeners: {{ inbound: {{ address: \"{default}\" }} }}`"))
        .note("if the application only makes calls, write `listeners: { inbound: { enabled: false } }`")
        .add_to(report);
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

fn span_of_address(listener: &Node) -> Span {
    listener.get("address").map_or(listener.span, |address| address.span)
}
