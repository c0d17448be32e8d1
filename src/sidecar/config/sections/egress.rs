//! `service.egress`, and `egress` in a shared policy: the hosts outside the mesh that the application may call.

use crate::{
    codec::{List, Words, text},
    codes, form,
    keys::keys,
    report::{Report, error},
    tree::Node,
    value,
};
use outrigger_policy::{
    authz::EnforcementMode,
    egress::{AllowedHost, EgressParams},
};

/// Values of `mode`, here and in `intentions`.
pub(super) const MODES: [(&str, EnforcementMode); 2] =
    [("enforce", EnforcementMode::Enforce), ("audit", EnforcementMode::Audit)];

/// A connection without a name may cause a DNS query for each.
const MAX_HOSTS: usize = 500;

keys! {
    static EGRESS: EgressParams = "egress", "hosts: [api.example.com]" {
        "mode" => mode: Words(&MODES); aliases ["dry_run"],
        "hosts" => hosts: List("hosts", text(host)); aliases ["allow", "allowed_hosts", "domains"],
    }
    rest { policy: _ }
    check |params, fields, report| {
        if params.hosts.len() > MAX_HOSTS {
            params.hosts.truncate(MAX_HOSTS);
            error(codes::OUT_OF_RANGE, fields.span_of("hosts"), format!("more than {MAX_HOSTS} hosts"))
                .label("too long")
                .help("`*.example.com` stands for all names of a domain")
                .add_to(report);
        }
    };
}

fn host(node: &Node, report: &mut Report) -> Option<AllowedHost> {
    let scalar = value::text_scalar(node, "a host", "api.example.com", report)?;
    match scalar.text.parse::<AllowedHost>() {
        Ok(host) => Some(host),
        Err(cause) => form::malformed(node, scalar, "a host")
            .label(cause.to_string())
            .help(
                "for example `api.example.com`, `\"*.example.com\"`, `db.example.com:5432` or `10.8.0.0/16`",
            )
            .fail(report),
    }
}
