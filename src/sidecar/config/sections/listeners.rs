//! `listeners`: addresses of the listeners, and checks for conflicts between them. The admin API is in `admin`.

pub(crate) mod entry_points;
pub(crate) mod exposure;

use std::{collections::HashMap, net::SocketAddr, path::PathBuf, sync::Arc};

use http::HeaderName;
use rustc_hash::FxHashSet;
use serde_json::Value;

use self::entry_points::ENTRY_POINT;
use super::{
    load_balancer::SUBSET,
    mtls::VERSIONS,
    route_match::HOST_PATTERN,
    services::{ServiceRef, Services, check_subset},
    traffic::CONNECTION_RATE,
};
use crate::{
    codec::{ADDRESS, Codec, Count, FILE, FLAG, LIMIT, List, OptionalList, Plain, Size, WAIT, Words, text},
    codes, defaults,
    fields::{Fields, list},
    form,
    keys::{OptionalMapping, keys},
    report::{Report, error, warning},
    role::Role,
    show::{json_list, put},
    span::Span,
    tree::{Content, Node},
    value,
};
use outrigger_identity::{
    TlsVersion,
    edge::{EdgeFiles, EdgeParams},
};
use outrigger_policy::route::HostPattern;
use outrigger_snapshot::{
    PassthroughParams, Protocol,
    listeners::{
        CaptureScope, ListenerParams, ListenersParams, ServerNameRoute, TcpListenerParams,
        message::{EscapedSlashes, HeaderCase, Http1Codec, Normalisation, Underscores},
    },
};
use outrigger_types::Tags;

/// The read buffer of hyper needs at least 8 KiB.
const MIN_HEAD_BYTES: u32 = 8 * 1024;
const MAX_HEAD_BYTES: u32 = 1024 * 1024;

/// An address to bind, with its position in the file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BindAddress {
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    pub(crate) span: Span,
}

pub(crate) fn read(
    root: &Fields<'_>,
    role: Role,
    bound: &mut Vec<BindAddress>,
    forwards: &mut Vec<ServiceRef>,
    report: &mut Report,
) -> ListenersParams {
    let fields = root.section("listeners", LISTENERS.section, root.span, report);
    // By default the inbound listener is open only if there is an application to forward to.
    let inbound = if role == Role::Server || fields.get("inbound").is_some() {
        listener(root, &fields, "listeners.inbound", (defaults::INBOUND, true), bound, report)
    } else {
        None
    };
    let mut params = ListenersParams {
        inbound,
        outbound: listener(root, &fields, "listeners.outbound", (defaults::OUTBOUND, false), bound, report),
        http: Vec::new(),
        tcp: Vec::new(),
        tcp_idle_timeout: defaults::TCP_IDLE_TIMEOUT,
        detect_timeout: None,
        transparent: fields.value("transparent", &FLAG, false, report),
        capture: CaptureScope::All,
        dns: None,
        preserve_source: false,
        max_connections: defaults::MAX_LISTENER_CONNECTIONS,
        connection_rate: None,
        max_requests: 0,
        header_timeout: defaults::HEADER_TIMEOUT,
        idle_timeout: defaults::DOWNSTREAM_IDLE_TIMEOUT,
        request_timeout: None,
        stream_idle_timeout: defaults::STREAM_IDLE_TIMEOUT,
        silence_timeout: defaults::SILENCE_TIMEOUT,
        max_header_bytes: defaults::MAX_HEADER_BYTES,
        max_headers: defaults::MAX_HEADERS,
        header_case: HeaderCase::default(),
        http1_codec: Http1Codec::default(),
        max_concurrent_streams: defaults::MAX_CONCURRENT_STREAMS,
        normalisation: Normalisation::default(),
        // Set by sections/mtls.rs.
        mtls: defaults::MTLS,
    };
    if params.transparent {
        params.detect_timeout = Some(defaults::DETECT_TIMEOUT);
        params.idle_timeout = defaults::REDIRECTED_IDLE_TIMEOUT;
        params.silence_timeout = defaults::REDIRECTED_SILENCE_TIMEOUT;
        params.tcp_idle_timeout = defaults::REDIRECTED_SILENCE_TIMEOUT;
    }
    LISTENERS.fill(&mut params, &fields, report);
    bound.extend(params.dns.map(|address| BindAddress {
        name: "listeners.dns",
        address,
        span: fields.span_of("dns"),
    }));
    if params.preserve_source && !params.transparent {
        error(
            codes::CHOICE,
            fields.span_of("preserve_source"),
            "`preserve_source` needs redirected connections",
        )
        .label("only with `transparent`")
        .help("set `listeners.transparent: true`, or delete this key")
        .add_to(report);
    }
    if params.capture == CaptureScope::Mesh && params.dns.is_none() {
        error(codes::MISSING_KEY, fields.span_of("capture"), "`capture: mesh` needs `listeners.dns`")
            .label("it captures the names that this server answers for")
            .help("write `dns: 127.0.0.1:15053`, or delete this key")
            .add_to(report);
    }
    if let Some(node) = fields.get("http") {
        params.http = entry_points::read(node, bound, report);
    }
    if let Some(node) = fields.get("tcp") {
        params.tcp = tcp_listeners(node, &params, bound, forwards, report);
    }
    params
}

/// Formats the section as in the file.
pub(crate) fn show(listeners: &ListenersParams) -> Value {
    let ListenersParams { inbound, outbound, http, tcp, transparent, .. } = listeners;
    let mut fields = LISTENERS.to_map(listeners);
    for (key, listener) in [("inbound", inbound), ("outbound", outbound)] {
        let mut shown = listener.as_ref().map(|listener| LISTENER.to_map(listener)).unwrap_or_default();
        put(&mut shown, "enabled", listener.is_some());
        put(&mut fields, key, shown);
    }
    put(&mut fields, "transparent", *transparent);
    put(&mut fields, "http", json_list(http.iter().map(|listener| ENTRY_POINT.show(listener))));
    put(&mut fields, "tcp", json_list(tcp.iter().map(|listener| TCP_LISTENER.show(listener))));
    Value::Object(fields)
}

/// An address, or `none`.
pub(super) const OPTIONAL_ADDRESS: Plain<Option<SocketAddr>> = Plain {
    read: |node, report| {
        if value::is_word(node, "none", report) {
            Some(None)
        } else {
            form::listen_address(node, report).map(Some)
        }
    },
    show: |address| address.map_or_else(|| "none".to_owned(), |address| address.to_string()).into(),
};

keys! {
    static LISTENERS: ListenersParams = "listeners", "inbound: { address: \"0.0.0.0:15006\" }" {
        "inbound"; aliases ["ingress"],
        "outbound"; aliases ["egress"],
        "http"; aliases ["entry_points", "entrypoints", "frontends"],
        "tcp",
        "dns" => dns: OPTIONAL_ADDRESS,
        "tcp_idle_timeout" => tcp_idle_timeout: WAIT,
        "detect_timeout" => detect_timeout: LIMIT; aliases ["sniff_timeout"],
        "transparent"; aliases ["original_dst", "use_original_dst"],
        "capture" => capture: Words(&CAPTURE_SCOPES),
        "preserve_source" => preserve_source: FLAG,
        "max_connections" => max_connections: Count(1..=1_000_000); aliases ["maxconn"],
        "connection_rate" => connection_rate: CONNECTION_RATE,
        "max_requests" => max_requests: Count(0..=1_000_000),
        "header_timeout" => header_timeout: WAIT; aliases ["request_headers_timeout"],
        "idle_timeout" => idle_timeout: WAIT; aliases ["keepalive_timeout"],
        "request_timeout" => request_timeout: LIMIT,
        "stream_idle_timeout" => stream_idle_timeout: WAIT,
        "silence_timeout" => silence_timeout: WAIT,
        "max_header_size" => max_header_bytes: Size(MIN_HEAD_BYTES..=MAX_HEAD_BYTES);
            aliases ["max_header_bytes"],
        "max_headers" => max_headers: Count(1..=1000),
        "header_case" => header_case: Words(&HEADER_CASES),
        "http1_codec" => http1_codec: Words(&HTTP1_CODECS),
        // The windows of all streams must fit into that of their connection.
        "max_concurrent_streams" => max_concurrent_streams: Count(1..=7000),
        "normalize" => normalisation: NORMALIZE; aliases ["normalise", "path_normalization"],
    }
    rest { inbound: _, outbound: _, http: _, tcp: _, transparent: _, mtls: _ }
    check |params, fields, _| {
        // `silence_timeout` was added later, so `stream_idle_timeout` alone sets both.
        if fields.get("stream_idle_timeout").is_some() && fields.get("silence_timeout").is_none() {
            params.silence_timeout = params.stream_idle_timeout;
        }
    };
}

keys! {
    static NORMALIZE: Normalisation = "normalize", "escaped_slashes: reject" {
        "escaped_slashes" => escaped_slashes: Words(&ESCAPED_SLASHES);
            aliases ["path_with_escaped_slashes_action"],
        "merge_slashes" => merge_slashes: FLAG,
        "headers_with_underscores" => underscores: Words(&UNDERSCORES);
            aliases ["headers_with_underscores_action", "underscores_in_headers"],
    }
}

/// Warns about routes of a TCP listener whose server names all belong to earlier ones. `nodes` are their sources.
fn shadowed_server_names(routes: &[ServerNameRoute], nodes: &[Node], report: &mut Report) {
    let mut known = FxHashSet::default();
    for (route, node) in routes.iter().zip(nodes) {
        let before = known.len();
        known.extend(route.names.iter().map(|pattern| match pattern {
            // A suffix starts with a dot, and a name does not.
            HostPattern::Exact(text) | HostPattern::Suffix(text) => text,
        }));
        if known.len() == before {
            warning(codes::SHADOWED, node.span, "route can never match")
                .label("earlier routes have all of its server names")
                .help("delete this route, or remove its names from the others")
                .add_to(report);
        }
    }
}

const CAPTURE_SCOPES: [(&str, CaptureScope); 2] = [("all", CaptureScope::All), ("mesh", CaptureScope::Mesh)];

const HEADER_CASES: [(&str, HeaderCase); 3] =
    [("title", HeaderCase::Title), ("preserve", HeaderCase::Preserve), ("lower", HeaderCase::Lower)];

const HTTP1_CODECS: [(&str, Http1Codec); 2] =
    [("hyper", Http1Codec::Hyper), ("builtin", Http1Codec::Builtin)];

const ESCAPED_SLASHES: [(&str, EscapedSlashes); 3] = [
    ("keep", EscapedSlashes::Keep),
    ("unescape", EscapedSlashes::Unescape),
    ("reject", EscapedSlashes::Reject),
];

const UNDERSCORES: [(&str, Underscores); 3] =
    [("allow", Underscores::Allow), ("drop", Underscores::Drop), ("reject", Underscores::Reject)];

/// Returns the rules for redirected connections, shared by the data plane and the snapshot.
pub(crate) fn passthrough(listeners: &ListenersParams) -> Option<PassthroughParams> {
    let allowed =
        |listener: &Option<ListenerParams>| listener.as_ref().is_none_or(|params| params.passthrough);
    listeners.transparent.then(|| PassthroughParams {
        inbound: allowed(&listeners.inbound),
        outbound: allowed(&listeners.outbound),
    })
}

fn listener(
    root: &Fields<'_>,
    listeners: &Fields<'_>,
    name: &'static str,
    (address, balance_connections): (SocketAddr, bool),
    bound: &mut Vec<BindAddress>,
    report: &mut Report,
) -> Option<ListenerParams> {
    let mut params = ListenerParams {
        address,
        balance_connections,
        requires_proxy_header: false,
        detect: false,
        passthrough: true,
        tls: None,
        trusted_hops: 0,
        trusted_headers: Vec::new(),
        has_trusted_clients: false,
    };
    let key = name.trim_start_matches("listeners.");
    let fields = listeners.section(key, LISTENER.section, root.span, report);
    LISTENER.fill(&mut params, &fields, report);
    if let Some(node) = fields.get("detect").filter(|_| key != "inbound") {
        let message = "`detect` has no effect here: outbound requests are always routed as HTTP";
        error(codes::CHOICE, node.span, message)
            .label("only for `listeners.inbound`")
            .help("add a listener for the TCP service under `listeners.tcp`")
            .add_to(report);
    }
    if key != "outbound" {
        let reason = "here: callers use the mutual TLS of the mesh (`mtls`)";
        fields.reject_key("tls", reason, "only for `listeners.http` and `listeners.outbound`", report);
        let reason = "here: `intentions` says who may call";
        fields.reject_key("clients", reason, "only for the other listeners", report);
    }
    if !fields.value("enabled", &FLAG, true, report) {
        return None;
    }
    bound.push(BindAddress { name, address: params.address, span: fields.span_of("address") });
    Some(params)
}

keys! {
    static LISTENER: ListenerParams = "listener", "address: \"0.0.0.0:15006\"" {
        "enabled",
        "address" => address: ADDRESS; aliases ["bind", "listen", "port"],
        "connection_balance" => balance_connections: Words(&[("exact", true), ("kernel", false)]);
            aliases ["balance"],
        "proxy_protocol" => requires_proxy_header: PROXY_PROTOCOL,
        "detect" => detect: DETECT,
        "passthrough" => passthrough: FLAG,
        "tls" => tls: TLS,
        "trusted_hops" => trusted_hops: Count(0..=10),
        "trusted_headers" => trusted_headers: TRUSTED_HEADERS,
        "clients" => has_trusted_clients: TRUSTED_CLIENTS,
    }
}

/// `trusted_headers` of a listener.
const TRUSTED_HEADERS: OptionalList<HeaderName> = OptionalList("names of headers", text(form::header_name));

/// `tls` of a listener.
static TLS: OptionalMapping<EdgeParams> = OptionalMapping(&EDGE_TLS, |_| NO_CERTIFICATES);

/// `clients`. Only shown if they are trusted, because the inbound listener does not have this key.
const TRUSTED_CLIENTS: Plain<bool> = Plain {
    read: |node, report| value::word(node, &[("any", false), ("trusted", true)], &[], report),
    show: |is_trusted| is_trusted.then_some("trusted").into(),
};

keys! {
    static EDGE_TLS: EdgeParams = "tls",
        "certificates: [{ cert_file: /etc/ssl/shop.crt, key_file: /etc/ssl/shop.key }]" {
        "certificates" => certificates: List("certificates", CERTIFICATE);
            needs "[{ cert_file: /etc/ssl/shop.crt, key_file: /etc/ssl/shop.key }]";
            aliases ["certs", "tls_certificates"],
        "min_version" => version: Words(&VERSIONS),
    }
}

keys! {
    static EDGE_FILES: EdgeFiles = "certificate",
        "cert_file: /etc/ssl/shop.crt, key_file: /etc/ssl/shop.key" {
        "cert_file" => cert: FILE; needs "/etc/ssl/shop.crt"; aliases ["certificate", "cert"],
        "key_file" => key: FILE; needs "/etc/ssl/shop.key"; aliases ["key"],
    }
}

const NO_CERTIFICATES: EdgeParams = EdgeParams { certificates: Vec::new(), version: TlsVersion::V12 };

const CERTIFICATE: Plain<EdgeFiles> = Plain {
    read: |node, report| {
        let empty = EdgeFiles { cert: PathBuf::new(), key: PathBuf::new() };
        EDGE_FILES.read(node, &empty, report)
    },
    show: |files| EDGE_FILES.show(files),
};

/// Whether a PROXY header is required.
const PROXY_PROTOCOL: Words<bool> = Words(&[("none", false), ("required", true)]);

/// Only shown if it is set, because only the inbound listener has this key.
const DETECT: Plain<bool> =
    Plain { read: value::flag, show: |detect| if *detect { true.into() } else { Value::Null } };

/// Reads `tcp`: listeners that forward connections as byte streams, each to one service or by server name. `common` has
/// the settings shared by all listeners; the references to services are added to `forwards`, for a later check.
fn tcp_listeners(
    node: &Node,
    common: &ListenersParams,
    bound: &mut Vec<BindAddress>,
    forwards: &mut Vec<ServiceRef>,
    report: &mut Report,
) -> Vec<TcpListenerParams> {
    let mut names: HashMap<Arc<str>, Span> = HashMap::new();
    let mut listeners = Vec::new();
    for item in list(node, "listeners", report).unwrap_or_default() {
        let Some((listener, name_span)) = tcp_listener(item, common, bound, forwards, report) else {
            continue;
        };
        if let Some(first) = names.insert(Arc::clone(&listener.name), name_span) {
            let message = format!("duplicate TCP listener name `{}`", listener.name);
            error(codes::DUPLICATE_NAME, name_span, message)
                .repeated(first)
                .help("use another `name` for this listener")
                .add_to(report);
        }
        listeners.push(listener);
    }
    listeners
}

keys! {
    static TCP_LISTENER: TcpListenerParams = "tcp", "name: db, address: 127.0.0.1:15432, service: postgres" {
        "name" => name: text(|node, report| form::name(node, "listener", "", report)); needs "db",
        "address" => address: ADDRESS; needs "127.0.0.1:15432"; aliases ["bind", "listen", "port"],
        "clients" => has_trusted_clients: TRUSTED_CLIENTS,
        "proxy_protocol" => requires_proxy_header: PROXY_PROTOCOL,
        "service" => service: text(form::service_name); aliases ["cluster", "upstream"],
        "subset" => subset: SUBSET,
        "routes" => routes: OptionalList("routes", SERVER_NAME),
        "idle_timeout" => idle_timeout: WAIT; aliases ["timeout"],
        "max_connections" => max_connections: Count(1..=1_000_000); aliases ["maxconn"],
    }
}

fn tcp_listener(
    node: &Node,
    common: &ListenersParams,
    bound: &mut Vec<BindAddress>,
    forwards: &mut Vec<ServiceRef>,
    report: &mut Report,
) -> Option<(TcpListenerParams, Span)> {
    let fields = Fields::open(node, TCP_LISTENER.section, report)?;
    let mut listener = TcpListenerParams {
        name: "".into(),
        address: SocketAddr::from(([0, 0, 0, 0], 0)),
        has_trusted_clients: false,
        requires_proxy_header: false,
        routes: Vec::new(),
        service: None,
        subset: Tags::default(),
        idle_timeout: common.tcp_idle_timeout,
        max_connections: common.max_connections,
    };
    let is_complete = TCP_LISTENER.fill(&mut listener, &fields, report);
    if is_complete.is_some() {
        shadowed_server_names(&listener.routes, node.get("routes").map_or(&[], Node::items), report);
    }
    let in_routes =
        node.get("routes").into_iter().flat_map(Node::items).filter_map(|route| route.get("service"));
    forwards.extend(in_routes.chain(fields.get("service")).filter_map(|node| {
        // Errors have already been reported.
        let service = form::service_name(node, &mut Report::default())?;
        Some(ServiceRef { service, span: node.span, is_tcp: true })
    }));
    bound.push(BindAddress {
        name: "listeners.tcp",
        address: listener.address,
        span: fields.span_of("address"),
    });
    if !matches!(node.get("routes"), Some(Node { content: Content::List(_), .. })) {
        fields.require("service", "service: postgres", report)?;
    }
    if fields.get("service").is_none() {
        fields.reject_key("subset", "without `service`", "set it in the items of `routes`", report);
    }
    is_complete.map(|()| (listener, fields.span_of("name")))
}

keys! {
    static SERVER_NAME_ROUTE: ServerNameRoute = "route by server name",
        "sni: [db.example], service: postgres" {
        "sni" => names: List("names", HOST_PATTERN); needs "[db.example]";
            aliases ["server_names", "hosts", "names"],
        "service" => service: text(form::service_name); needs "postgres"; aliases ["cluster"],
        "subset" => subset: SUBSET,
    }
}

const SERVER_NAME: Plain<ServerNameRoute> = Plain {
    read: |node, report| {
        let empty = ServerNameRoute { names: Vec::new(), service: "".into(), subset: Tags::default() };
        SERVER_NAME_ROUTE.read(node, &empty, report)
    },
    show: |route| SERVER_NAME_ROUTE.show(route),
};

/// Returns the subsets that the TCP listeners select, each with its service.
pub(crate) fn tcp_subsets(listeners: &ListenersParams) -> Vec<(Arc<str>, Tags)> {
    let selected =
        listeners.tcp.iter().flat_map(TcpListenerParams::targets).filter(|(_, tags)| !tags.is_empty());
    selected.map(|(service, tags)| (Arc::clone(service), tags.clone())).collect()
}

/// Returns the services of `forwards` about which the file says nothing else: neither in `services`, nor in a route.
pub(crate) fn presumed_tcp(
    forwards: &[ServiceRef],
    routed: impl Iterator<Item = ServiceRef>,
    services: &Services,
) -> Vec<Arc<str>> {
    let named = forwards.iter().map(|forward| Arc::clone(&forward.service));
    let mut presumed: Vec<_> = named.filter(|name| !services.names.contains_key(name)).collect();
    routed.for_each(|one| presumed.retain(|name| *name != one.service));
    presumed
}

/// Warns about subsets of TCP listeners without endpoints.
pub(crate) fn check_subsets(root: &Fields<'_>, services: &Services, report: &mut Report) {
    let listeners = root.get("listeners").and_then(|section| section.get("tcp")).map_or(&[][..], Node::items);
    let routes = listeners.iter().filter_map(|listener| listener.get("routes")).flat_map(Node::items);
    for (service, subset) in
        listeners.iter().chain(routes).filter_map(|one| one.get("service").zip(one.get("subset")))
    {
        // Errors have already been reported.
        let quiet = &mut Report::default();
        if let (Some(name), Some(tags)) = (form::service_name(service, quiet), (SUBSET.read)(subset, quiet)) {
            check_subset(&services.valid, &name, &tags, service.span, report);
        }
    }
}

/// Reports references to services that are unknown, or known to use HTTP: by their `protocol`, or by one of the
/// references in `routed`.
pub(crate) fn check_forwards(
    forwards: &[ServiceRef],
    routed: impl Iterator<Item = ServiceRef>,
    services: &Services,
    report: &mut Report,
) {
    if forwards.is_empty() {
        return;
    }
    let requested: FxHashSet<_> = routed.filter(|one| !one.is_tcp).map(|one| one.service).collect();
    for ServiceRef { service, span, .. } in forwards {
        let message = "the listener forwards to an unknown service";
        let is_http = match services.protocol_of(service, *span, message, report) {
            Some(Protocol::Http1 | Protocol::Http2) => true,
            Some(Protocol::Auto) => requested.contains(service),
            Some(Protocol::Tcp) | None => false,
        };
        if is_http {
            error(codes::NOT_TCP, *span, format!("`{service}` is not a TCP service"))
                .label("this listener forwards a byte stream")
                .help(format!(
                    "for a local HTTP port, move this listener to `listeners.http`; else set `protocol: tcp` in `services.{service}`"
                ))
                .add_to(report);
        }
    }
}

/// Reports addresses that cannot be bound at the same time.
pub(crate) fn check_clashes(bound: &[BindAddress], report: &mut Report) {
    for (index, later) in bound.iter().enumerate() {
        let Some(earlier) = bound.iter().take(index).find(|earlier| clash(earlier.address, later.address))
        else {
            continue;
        };
        // Report the address that is set in the file, if the other one is a default.
        let (at, other) =
            if later.span.start >= earlier.span.start { (later, earlier) } else { (earlier, later) };
        let message = format!("`{}` and `{}` use the same port", earlier.name, later.name);
        let finding =
            error(codes::ADDRESS_CLASH, at.span, message).label(format!("{} is already in use", at.address));
        if other.span == at.span || other.span.is_empty() {
            finding
        } else {
            finding.related(other.span, format!("`{}` is {}", other.name, other.address))
        }
        .add_to(report);
    }
}

/// Returns whether the kernel rejects binding both addresses.
pub(crate) fn clash(a: SocketAddr, b: SocketAddr) -> bool {
    a.port() == b.port()
        && a.port() != 0
        && (a.ip() == b.ip()
            || (a.ip().is_unspecified() && (a.is_ipv6() || b.is_ipv4()))
            || (b.ip().is_unspecified() && (b.is_ipv6() || a.is_ipv4())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_name_is_stored_without_its_final_dot() {
        let text = "{ version: 1, service: { name: web, address: 192.0.2.1:8080 }, mtls: { mode: disabled }, \
                    services: { db: { endpoints: [127.0.0.1:5432] } }, listeners: { tcp: [{ name: tls, \
                    address: 127.0.0.1:8443, routes: [{ sni: [API.test., '*.db.test.'], service: db }] }] } }";
        let (config, _) = crate::parse("test", text, &crate::ProcessEnvironment).unwrap();
        let expected = [HostPattern::Exact("api.test".into()), HostPattern::Suffix(".db.test".into())];
        assert_eq!(config.listeners.tcp[0].routes[0].names, expected);
    }

    #[test]
    fn a_wildcard_address_clashes_with_other_addresses_on_its_port() {
        let clash = |a: &str, b: &str| clash(a.parse().unwrap(), b.parse().unwrap());
        assert!(clash("0.0.0.0:1", "127.0.0.1:1"));
        assert!(clash("127.0.0.1:1", "[::]:1"));
        assert!(clash("127.0.0.1:1", "127.0.0.1:1"));
        assert!(!clash("127.0.0.1:1", "127.0.0.2:1"));
        assert!(!clash("0.0.0.0:1", "[::1]:1"));
        assert!(!clash("0.0.0.0:0", "127.0.0.1:0"));
    }
}
