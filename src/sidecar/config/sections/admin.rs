//! `admin`: addresses of the admin API and the metrics, and access control.

use super::listeners::{BindAddress, OPTIONAL_ADDRESS};
use crate::{
    codec::{FLAG, OptionalList, Plain, text},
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
