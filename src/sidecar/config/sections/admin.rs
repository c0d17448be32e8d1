//! `admin`: addresses of the admin API and the metrics, and access control.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::listeners::{BindAddress, OPTIONAL_ADDRESS};
use crate::{
    codec::{FLAG, List, OptionalList, Plain, text},
    codes, defaults,
    fields::Fields,
    form,
    keys::{all, keys},
    report::{Report, error, warning},
    span::Span,
    tree::Node,
    value,
};
use outrigger_api::params::{Access, AdminParams};
use outrigger_types::{EndpointAddress, OperatorKey, Secret};

/// 128 bits if random: not guessable at five attempts per second.
const MIN_TOKEN_LEN: usize = 16;
/// Fits into a header line.
const MAX_TOKEN_LEN: usize = 1024;

keys! {
    static ADMIN: AdminParams = "admin", "address: 127.0.0.1:15000" {
        "address" => address: text(form::listen_endpoint); aliases ["bind", "port", "socket"],
        "token" in all.access.token: TOKEN; aliases ["password"],
        "operator_token" in all.access.operator: text(operator_key),
        "restricted" in all.access.is_restricted: FLAG,
        "hosts" in all.access.hosts: OptionalList("host names", text(form::host)); aliases ["allowed_hosts"],
        "metrics_address" => metrics_address: OPTIONAL_ADDRESS; aliases ["prometheus_address"],
        "metrics_clients" in all.access.metrics_clients: List("addresses and networks", text(network));
            aliases ["scrapers"],
        "public_targets" in all.access.has_public_targets: FLAG,
    }
    rest { access: _ }
    later ["dashboard"];
}

const TOKEN: Plain<Secret> = Plain { read: token, show: |token| token.expose().into() };

pub(crate) fn read(root: &Fields<'_>, bound: &mut Vec<BindAddress>, report: &mut Report) -> AdminParams {
    let mut params = AdminParams {
        address: EndpointAddress::Tcp(defaults::ADMIN),
        access: Access { is_restricted: true, ..Access::default() },
        metrics_address: Some(defaults::METRICS),
    };
    if is_pod(root) {
        // Clusters give public addresses to their pods, too, and a NetworkPolicy says who reaches them.
        params.access.metrics_clients = vec![Ipv4Net::default().into(), Ipv6Net::default().into()];
    }

    let fields = root.section("admin", ADMIN.section, root.span, report);
    ADMIN.fill(&mut params, &fields, report);
    let span = fields.span_of("address");
    check_exposure(&params.address, span, fields.get("token"), report);
    if let EndpointAddress::Tcp(address) = params.address {
        bound.push(BindAddress { name: "admin.address", address, span });
    }
    if let Some(address) = params.metrics_address {
        let span = fields.span_of("metrics_address");
        bound.push(BindAddress { name: "admin.metrics_address", address, span });
    }
    params
}

/// Whether the file is that of a server or of a sidecar in Kubernetes.
fn is_pod(root: &Fields<'_>) -> bool {
    root.get("kubernetes").is_some() || root.get("mesh").is_some_and(|mesh| mesh.get("namespace").is_some())
}

/// Reads a network in CIDR notation, or a single address.
fn network(node: &Node, report: &mut Report) -> Option<IpNet> {
    let scalar = value::text_scalar(node, "an address or a network", "203.0.113.0/24", report)?;
    if let Ok(address) = scalar.text.parse::<IpAddr>() {
        return Some(address.to_canonical().into());
    }

    scalar.text.parse().ok().or_else(|| {
        form::malformed(node, scalar, "an IP address or a network")
            .help("write it like `203.0.113.7`, `203.0.113.0/24` or `\"2001:db8::/32\"`")
            .fail(report)
    })
}

/// Checks that an address that other machines can reach has a token, and that a Unix socket has none.
fn check_exposure(address: &EndpointAddress, at: Span, token: Option<&Node>, report: &mut Report) {
    match (address, token) {
        (EndpointAddress::Tcp(address), None) if !address.ip().is_loopback() => {
            error(codes::ADMIN_EXPOSED, at, "the admin API needs a token outside of loopback")
                .label("others can reach this address")
                .help(
                    "add `token: ${file:/etc/outrigger/admin.token}`, or listen on `127.0.0.1:15000` or \
                     `unix:/run/outrigger/admin.sock`; scrapers and probes can use `metrics_address`",
                )
                .add_to(report);
        }
        (EndpointAddress::Tcp(address), Some(_)) if !address.ip().is_loopback() => {
            warning(codes::ADMIN_PLAINTEXT, at, "the token of the admin API is sent in plaintext")
                .label("others can reach this address")
                .help(
                    "listen on `unix:/run/outrigger/admin.sock` or on loopback, if other machines do not need \
                     access",
                )
                .add_to(report);
        }
        (EndpointAddress::Unix(_), Some(token)) => {
            warning(codes::NO_EFFECT, token.span, "`token` has no effect on a Unix socket")
                .label("not required")
                .help("only the owner of the socket can connect, because of its file mode")
                .add_to(report);
        }
        (EndpointAddress::Tcp(_) | EndpointAddress::Unix(_), _) => {}
    }
}

/// Reads a token that fits into a header and is hard to guess. Messages do not show it.
fn token(node: &Node, report: &mut Report) -> Option<Secret> {
    let scalar = value::text_scalar(node, "a token", "${file:/etc/outrigger/admin.token}", report)?;
    // Editors add spaces and blank lines to a file, and no token has any.
    let text = scalar.text.trim();
    let malformed = |message, label| {
        error(codes::MALFORMED, node.span, message).label(label).help(
            "create a token with `outrigger keyring generate --out /etc/outrigger/admin.token`, and use `${file:…}`",
        )
    };
    if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return malformed(
            "`token` cannot be sent in a header",
            "only visible ASCII without spaces is allowed",
        )
        .fail(report);
    }
    if !(MIN_TOKEN_LEN..=MAX_TOKEN_LEN).contains(&text.len()) {
        return malformed("`token` has the wrong length", "expected 16 to 1024 bytes").fail(report);
    }
    Some(Secret::new(text))
}

/// Reads the public half of the operator token. The token itself must not be in this file: everyone who can read the
/// file would become an operator.
fn operator_key(node: &Node, report: &mut Report) -> Option<OperatorKey> {
    let scalar = value::text_scalar(node, "the public half of a token", "ed25519:d75a9801…", report)?;
    scalar.text.trim().parse().ok().or_else(|| {
        error(codes::MALFORMED, node.span, "`operator_token` is not the public half of a token")
            .label("expected `ed25519:` and 64 hexadecimal digits")
            .help("`outrigger token new` creates a token and prints this line")
            .fail(report)
    })
}
