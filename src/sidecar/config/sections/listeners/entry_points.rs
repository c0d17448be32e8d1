//! `listeners.http`: the entry points, and which routes they serve (ADR 0098).

use std::{collections::HashMap, net::SocketAddr, sync::Arc};

use serde_json::Value;

use super::{BindAddress, PROXY_PROTOCOL, TLS, TRUSTED_CLIENTS, TRUSTED_HEADERS};
use crate::{
    Config,
    codec::{ADDRESS, Count, Plain, text},
    codes,
    fields::{Fields, list},
    form,
    keys::keys,
    report::{Report, error, warning},
    span::Span,
    suggest::closest,
    tree::Node,
};
use outrigger_policy::route::{HostPattern, OUTBOUND_LISTENER, RouteParams};
use outrigger_snapshot::{
    MESH_DOMAIN,
    listeners::{EntryPointParams, ListenersParams},
};

keys! {
    static ENTRY_POINT: EntryPointParams = "http", "name: public, address: \"0.0.0.0:8080\"" {
        "name" => name: text(name); needs "public",
        "address" => address: ADDRESS; needs "\"0.0.0.0:8080\""; aliases ["bind", "listen", "port"],
        "service" => called_host: CALLED_HOST; aliases ["cluster", "upstream"],
        "clients" => has_trusted_clients: TRUSTED_CLIENTS,
        "proxy_protocol" => requires_proxy_header: PROXY_PROTOCOL,
        "tls" => tls: TLS,
        "trusted_hops" => trusted_hops: Count(0..=10),
        "trusted_headers" => trusted_headers: TRUSTED_HEADERS,
    }
}

const CALLED_HOST: Plain<Option<Arc<str>>> = Plain {
    read: |node, report| {
        let service = form::service_name(node, report)?.to_ascii_lowercase();
        Some(Some(format!("{service}{MESH_DOMAIN}").into()))
    },
    show: |host| {
        host.as_deref().and_then(|host| host.strip_suffix(MESH_DOMAIN)).map_or(Value::Null, Value::from)
    },
};

/// Reads the list, and adds its addresses to `bound`.
pub(super) fn read(node: &Node, bound: &mut Vec<BindAddress>, report: &mut Report) -> Vec<EntryPointParams> {
    let mut names: HashMap<Arc<str>, Span> = HashMap::new();
    let mut listeners = Vec::new();
    for item in list(node, "listeners", report).unwrap_or_default() {
        if let Some(subset) = item.entry("subset") {
            error(
                codes::CHOICE,
                subset.key_span,
                "an HTTP listener leaves the choice of instances to its routes",
            )
            .label("move it to a route")
            .help(
                "for a local port, write `service: pay-v2`, and add to `routes`: \
                     `{ match: { hosts: [pay-v2] }, service: pay, subset: { version: v2 } }`",
            )
            .add_to(report);
            continue;
        }
        let Some(fields) = Fields::open(item, ENTRY_POINT.section, report) else { continue };
        let mut listener = EntryPointParams {
            name: "".into(),
            address: SocketAddr::from(([0, 0, 0, 0], 0)),
            called_host: None,
            has_trusted_clients: false,
            requires_proxy_header: false,
            tls: None,
            trusted_hops: 0,
            trusted_headers: Vec::new(),
        };
        if ENTRY_POINT.fill(&mut listener, &fields, report).is_none() {
            continue;
        }
        if let Some(first) = names.insert(Arc::clone(&listener.name), fields.span_of("name")) {
            let message = format!("duplicate HTTP listener name `{}`", listener.name);
            error(codes::DUPLICATE_NAME, fields.span_of("name"), message)
                .repeated(first)
                .help("use another `name` for this listener")
                .add_to(report);
        }
        if !listener.has_own_routes() {
            check_local_port(&listener, &fields, report);
        }
        let (address, span) = (listener.address, fields.span_of("address"));
        bound.push(BindAddress { name: "listeners.http", address, span });
        listeners.push(listener);
    }
    listeners
}

fn name(node: &Node, report: &mut Report) -> Option<Arc<str>> {
    let name = form::name(node, "listener", "", report)?;
    if matches!(&*name, "inbound" | OUTBOUND_LISTENER) {
        return error(
            codes::DUPLICATE_NAME,
            node.span,
            format!("`{name}` is the name of `listeners.{name}`"),
        )
        .help("use another `name` for this listener")
        .fail(report);
    }
    Some(name)
}

/// Reports a listener with `service` that others than the application would use.
fn check_local_port(listener: &EntryPointParams, fields: &Fields<'_>, report: &mut Report) {
    let is_local = listener.address.ip().is_loopback()
        && listener.tls.is_none()
        && !listener.requires_proxy_header
        && listener.trusted_hops == 0;
    if is_local {
        return;
    }
    let service = (CALLED_HOST.show)(&listener.called_host);
    let (name, service) = (&listener.name, service.as_str().unwrap_or_default());
    error(codes::CHOICE, fields.span_of("service"), "`service` is for a local port of the application")
        .label("only on loopback, and without `tls`, `proxy_protocol` and `trusted_hops`")
        .help(format!(
            "for other clients, delete this key and add to `routes`: `{{ listeners: [{name}], service: {service} }}`"
        ))
        .add_to(report);
}

/// `listeners` of a route.
pub(crate) const ROUTE_LISTENERS: Plain<Vec<Arc<str>>> = Plain {
    read: |node, report| {
        let items = list(node, "names of listeners", report)?;
        if items.is_empty() {
            return error(codes::MISSING_KEY, node.span, "no listener would serve the route")
                .label("the list is empty")
                .help("name a listener of `listeners.http`, or delete this key")
                .fail(report);
        }
        Some(items.iter().filter_map(|item| form::name(item, "listener", "", report)).collect())
    },
    show: |names| if names.is_empty() { Value::Null } else { names.iter().map(|name| &**name).collect() },
};

/// Whether a route can be on the listener `name`.
pub(crate) fn takes_routes(listeners: &ListenersParams, name: &str) -> bool {
    name == OUTBOUND_LISTENER || listeners.entry_point(name).is_some_and(EntryPointParams::has_own_routes)
}

/// Checks the listeners of a valid file against its routes. Shared routes may name the listeners of other sidecars.
pub(crate) fn check_file(root: &Node, config: &Config, report: &mut Report) {
    let (listeners, routes) = (&config.listeners, &config.directory.routes);
    let named =
        root.get("routes").map_or(&[][..], Node::items).iter().filter_map(|route| route.get("listeners"));
    for node in named.flat_map(Node::items) {
        let Some(name) = form::name(node, "listener", "", &mut Report::default()) else { continue };
        if takes_routes(listeners, &name) {
            continue;
        }
        let finding =
            error(codes::UNKNOWN_LISTENER, node.span, "the route is on no listener that takes routes");
        match listeners.entry_point(&name) {
            Some(_) => finding.label("a listener with `service` has the routes of the outbound listener"),
            None => finding.label("not under `listeners.http`").suggest(closest(
                &name,
                listeners.http.iter().map(|one| &*one.name),
                &[],
            )),
        }
        .add_to(report);
    }
    for (listener, node) in listeners.http.iter().zip(root.at("listeners.http").map_or(&[][..], Node::items))
    {
        let name = &listener.name;
        let (is_served, help) = match listener.called_host.as_deref() {
            Some(host) => {
                let service = host.trim_end_matches(MESH_DOMAIN);
                let route = format!("{{ match: {{ hosts: [{service}] }}, service: {service} }}");
                (
                    config.directory.by_name.is_some()
                        || routes.iter().any(|one| takes_calls(one, [service, host])),
                    format!("set `mesh.route_by_name: true`, or add to `routes`: `{route}`"),
                )
            }
            None => (
                routes.iter().any(|route| route.matcher.is_on(name)),
                format!("add `listeners: [{name}]` to each route that it is to serve"),
            ),
        };
        // Shared routes may do that.
        if !is_served && config.store.is_none() {
            let span = node.get("name").map_or(node.span, |name| name.span);
            warning(codes::NO_EFFECT, span, format!("the listener `{name}` has no route"))
                .label("every request gets 404")
                .help(help)
                .add_to(report);
        }
    }
}

/// Whether `route` may take the application's calls to one of `hosts`.
fn takes_calls(route: &RouteParams, hosts: [&str; 2]) -> bool {
    let fits = |pattern: &HostPattern| match pattern {
        HostPattern::Exact(name) => hosts.contains(&name.as_str()),
        HostPattern::Suffix(suffix) => hosts[1].ends_with(suffix),
    };
    let patterns = &route.matcher.hosts;
    route.matcher.is_on(OUTBOUND_LISTENER) && (patterns.is_empty() || patterns.iter().any(fits))
}
