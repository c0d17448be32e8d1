//! `listeners.dns`: checks that the other sections have what the DNS server needs. `listeners` reads the key.

use crate::{
    codes,
    fields::Fields,
    report::{Report, error},
};
use outrigger_membership::Params;
use outrigger_snapshot::listeners::ListenersParams;
use outrigger_types::virtual_network;

pub(crate) fn check(
    root: &Fields<'_>,
    listeners: &ListenersParams,
    mesh: Option<&Params>,
    routes_by_name: bool,
    report: &mut Report,
) {
    let node = root.get("listeners").and_then(|section| section.get("dns"));
    let (Some(address), Some(node)) = (listeners.dns, node) else { return };
    if !address.ip().is_loopback() || virtual_network::contains(address.ip()) {
        error(
            codes::MALFORMED,
            node.span,
            "`listeners.dns` must be a loopback address outside of 127.128.0.0/10",
        )
        .label("its answers are valid only on this machine")
        .help("write `dns: 127.0.0.1:15053`")
        .add_to(report);
    }
    let needs = [
        (
            listeners.transparent,
            "`listeners.transparent: true`",
            "connections to its addresses are redirected",
        ),
        (listeners.outbound.is_some(), "`listeners.outbound`", "connections to its addresses go there"),
        (routes_by_name, "`mesh.route_by_name: true`", "it answers for the names of services"),
        // A section with errors has been reported.
        (mesh.is_none_or(|mesh| mesh.data_dir.is_some()), "`mesh.data_dir`", "it saves its addresses there"),
    ];
    for (_, key, reason) in needs.into_iter().filter(|(is_met, ..)| !is_met) {
        error(codes::MISSING_KEY, node.span, format!("`listeners.dns` needs {key}"))
            .label(reason)
            .help(format!("set {key}, or remove `dns`"))
            .add_to(report);
    }
}

#[cfg(test)]
mod tests {
    use crate::{ProcessEnvironment, Style, parse};

    #[test]
    fn the_dns_server_needs_loopback_redirection_names_and_a_directory() {
        let valid = format!(
            "{{ version: 1, service: {{ name: web, address: 192.0.2.1:8080 }}, mtls: {{ mode: disabled }}, listeners: {{ \
             transparent: true, dns: 127.0.0.1:15053, outbound: {{ enabled: true }} }}, mesh: {{ node: a, gossip_key: '{}', \
             data_dir: /tmp/mesh, route_by_name: true }} }}",
            "0123456789abcdef".repeat(4)
        );
        assert!(parse("a.yaml", &valid, &ProcessEnvironment).is_ok());
        for (old, new, expected) in [
            ("127.0.0.1:15053", "0.0.0.0:15053", "must be a loopback address"),
            ("127.0.0.1:15053", "127.130.0.1:15053", "must be a loopback address"),
            ("15053", "15001", "use the same port"),
            ("dns: 127.0.0.1:15053", "capture: mesh", "needs `listeners.dns`"),
            ("transparent: true", "transparent: false", "needs `listeners.transparent: true`"),
            ("enabled: true", "enabled: false", "needs `listeners.outbound`"),
            ("route_by_name: true", "route_by_name: false", "needs `mesh.route_by_name: true`"),
            ("/tmp/mesh", "none", "needs `mesh.data_dir`"),
        ] {
            let findings = parse("a.yaml", &valid.replace(old, new), &ProcessEnvironment).err().unwrap();
            assert!(findings.render_text(Style::Plain).contains(expected), "{new}");
        }
    }
}
