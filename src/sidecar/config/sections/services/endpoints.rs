//! `endpoints`, `dns` and `dns_refresh` of a service: where its endpoints come from.

use std::{
    collections::HashMap,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
};

use serde_json::{Map, Value};

use super::{Discovery, MAX_WEIGHT};
use crate::{
    codec::{Codec, Count, DURATION, PORT, WAIT, text},
    codes, defaults,
    fields::{AllowMissing, Fields, list},
    form,
    keys::keys,
    report::{Report, error, warning},
    sections::load_balancer::TAGS,
    show::put,
    span::Span,
    tree::{Content, Node},
    value,
};
use outrigger_policy::{balance::BalanceParams, locality::MAX_PRIORITY};
use outrigger_snapshot::{ClusterParams, EndpointParams, EndpointSource, NamedEndpoint};
use outrigger_types::{EndpointAddress, Tags};

/// An item of `endpoints`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Item {
    address: Target,
    alternate: Option<EndpointAddress>,
    weight: u32,
    priority: u8,
    tags: Tags,
    check_port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Target {
    Address(EndpointAddress),
    Name(Arc<str>, u16),
}

keys! {
    static ENDPOINT: Item = "endpoint", "address: 10.0.0.1:8443, weight: 2" {
        "address" => address: text(target); needs "10.0.0.1:8443"; aliases ["url", "host"],
        "weight" => weight: Count(1..=MAX_WEIGHT),
        "priority" => priority: Count(0..=MAX_PRIORITY.into()); aliases ["backup"],
        "tags" => tags: TAGS; aliases ["metadata", "labels"],
        "check_port" => check_port: PORT; aliases ["health_check_port"],
    }
    rest { alternate: _ }
}

/// Reads the source of a service's endpoints, and the position of each of its [`EndpointSource::addresses`].
pub(super) fn source(
    fields: &Fields<'_>,
    discovery: Discovery,
    report: &mut Report,
) -> Option<(EndpointSource, Vec<Span>)> {
    const ONLY_FOR_NAMES: &str = "only for `dns`, and for host names in `endpoints`";
    let min_refresh = fields.value("dns_refresh", &WAIT, defaults::DNS_REFRESH, report);
    let allow_missing = match discovery {
        Discovery::None => AllowMissing::No,
        Discovery::Mesh => AllowMissing::Yes,
    };
    let Some((key, node)) = fields.one_of(&["endpoints", "dns"], allow_missing, report) else {
        fields.reject_key("dns_refresh", "without `dns`", ONLY_FOR_NAMES, report);
        return (discovery == Discovery::Mesh).then(|| (EndpointSource::Mesh, Vec::new()));
    };
    if key == "dns" {
        let (name, port) = dns_name(node, report)?;
        return Some((EndpointSource::Dns { name, port, min_refresh }, Vec::new()));
    }
    let mut addresses = Vec::new();
    let mut spans = Vec::new();
    let mut names = Vec::new();
    for (Item { address, alternate, weight, priority, tags, check_port }, span) in items(node, report)? {
        match address {
            Target::Address(address) => {
                addresses.push(EndpointParams {
                    address,
                    alternate,
                    weight,
                    priority,
                    tags,
                    node: None,
                    host: None,
                    check_port,
                });
                spans.push(span);
            }
            Target::Name(host, port) => {
                names.push(NamedEndpoint { host, port, weight, priority, tags, check_port });
            }
        }
    }
    if !names.is_empty() {
        return Some((EndpointSource::Named { addresses, names, min_refresh }, spans));
    }
    // An item that is invalid may have been meant as a name.
    if addresses.len() == node.items().len() {
        fields.reject_key("dns_refresh", "if all `endpoints` are addresses", ONLY_FOR_NAMES, report);
    }
    Some((EndpointSource::Static(addresses), spans))
}

/// Warns about keys that need what the service lacks: a health check, or endpoints with names.
pub(super) fn check_unused(params: &ClusterParams, fields: &Fields<'_>, report: &mut Report) {
    let items = fields.get("endpoints").map_or(&[][..], Node::items);
    if let Some(port) =
        items.iter().find_map(|item| item.get("check_port")).filter(|_| params.health_check.is_none())
    {
        warning(codes::NO_EFFECT, port.span, "`check_port` has no effect without `health_check`")
            .help("add a check to the service, such as `health_check: { path: /healthz }`")
            .add_to(report);
    }
    if params.sends_endpoint_host && params.source.names().is_empty() {
        let label = "for one name, set `rewrite.host` in the route";
        fields.warn_ignored("host_header", "without host names under `endpoints`", label, report);
    }
}

/// Warns if the endpoints have different weights that the load balancer cannot heed.
pub(super) fn check_weights(params: &ClusterParams, fields: &Fields<'_>, report: &mut Report) {
    if !matches!(params.balance, BalanceParams::JumpHash(_)) {
        return;
    }
    let items = to_items(&params.source);
    if items.windows(2).any(|pair| pair[0].weight != pair[1].weight) {
        warning(codes::NO_EFFECT, fields.span_of("endpoints"), "`weight` has no effect with `jump_hash`")
            .label("all endpoints get the same share")
            .help("`ring_hash` and `maglev` heed weights; set one of them as `load_balancer.policy`")
            .add_to(report);
    }
}

/// Adds the keys of `source`, as in the file.
pub(super) fn show(source: &EndpointSource, fields: &mut Map<String, Value>) {
    let items = to_items(source);
    match source {
        EndpointSource::Static(_) => put(fields, "endpoints", items.iter().map(show_item).collect::<Value>()),
        EndpointSource::Named { min_refresh, .. } => {
            put(fields, "endpoints", items.iter().map(show_item).collect::<Value>());
            put(fields, "dns_refresh", DURATION.show(min_refresh));
        }
        EndpointSource::Dns { name, port, min_refresh } => {
            let name = port.map_or_else(|| name.to_string(), |port| format!("{name}:{port}"));
            put(fields, "dns", name);
            put(fields, "dns_refresh", DURATION.show(min_refresh));
        }
        EndpointSource::Mesh => {}
    }
}

/// Reads a DNS name: `name:port` for address records, `_service._proto.name` for SRV records.
fn dns_name(node: &Node, report: &mut Report) -> Option<(Arc<str>, Option<u16>)> {
    if let Content::List(_) = node.content {
        return error(codes::WRONG_TYPE, node.span, "`dns` takes one name")
            .label("this is a list")
            .help("list several names under `endpoints`")
            .fail(report);
    }
    let scalar = value::text_scalar(node, "a name with a port", "api.internal:80", report)?;
    let address = form::strip_url(&scalar.text);
    let parsed = match address.rsplit_once(':') {
        Some((name, port)) => port.parse().ok().filter(|port| *port != 0).map(|port| (name, Some(port))),
        None if address.starts_with('_') => Some((address, None)),
        None => None,
    };
    match parsed {
        Some((name, port)) if form::is_host(name) && name.parse::<IpAddr>().is_err() => {
            Some((name.to_ascii_lowercase().into(), port))
        }
        _ => form::malformed(node, scalar, "a valid DNS name")
            .label("expected `name:port`, or an SRV name")
            .help(
                "for example `api.internal:80` or `_http._tcp.api.internal`; for IP addresses use `endpoints`",
            )
            .fail(report),
    }
}

/// Returns the valid items, each with the position of its address.
fn items(node: &Node, report: &mut Report) -> Option<Vec<(Item, Span)>> {
    let nodes = list(node, "addresses", report)?;
    if nodes.is_empty() {
        return error(codes::MISSING_KEY, node.span, "a service needs at least one endpoint")
            .label("the list is empty")
            .help("add an address: `[10.0.0.1:8443]`")
            .fail(report);
    }
    let mut seen: HashMap<Target, Span> = HashMap::new();
    let mut items = Vec::with_capacity(nodes.len());
    for node in nodes {
        let Some((item, span)) = item(node, report) else { continue };
        if let Some(first) = seen.insert(item.address.clone(), span) {
            error(codes::DUPLICATE_ENDPOINT, span, "duplicate endpoint")
                .repeated(first)
                .help("use `weight` to send it more requests")
                .add_to(report);
        }
        items.push((item, span));
    }
    Some(items)
}

fn item(node: &Node, report: &mut Report) -> Option<(Item, Span)> {
    let (mut item, address) = if matches!(node.content, Content::Map(_)) {
        (ENDPOINT.read(node, &Item::new(Target::Address(NO_ADDRESS)), report)?, node.get("address")?)
    } else {
        (Item::new(target(node, report)?), node)
    };
    // `localhost` is read as 127.0.0.1, but a server that listens on that name may have only ::1, as those of Node do.
    if let Target::Address(EndpointAddress::Tcp(v4)) = item.address
        && form::strip_url(&address.scalar()?.text).starts_with("localhost:")
    {
        item.alternate = Some(EndpointAddress::Tcp((Ipv6Addr::LOCALHOST, v4.port()).into()));
    }
    Some((item, address.span))
}

/// Reads `ip:port`, `name:port` or `unix:/path`.
fn target(node: &Node, report: &mut Report) -> Option<Target> {
    let scalar = value::text_scalar(node, "an address", "127.0.0.1:8080", report)?;
    let text = form::normalize_address(&scalar.text);
    let (host, port) = text.rsplit_once(':').unwrap_or((&text, ""));
    if !form::is_host_name(host) || host == "unix" || port.starts_with('/') {
        return form::endpoint_address(node, report).map(Target::Address);
    }
    if let Ok(port @ 1..) = port.parse::<u16>() {
        return Some(Target::Name(host.to_ascii_lowercase().into(), port));
    }
    let help = if port.contains(' ') {
        "an endpoint with options is a mapping: `{ address: app1:8080, weight: 3 }`"
    } else if host.starts_with('_') && port.is_empty() {
        "for SRV records, use `dns` in place of `endpoints`"
    } else {
        "for example `app1:8080`"
    };
    form::malformed(node, scalar, "an address to connect to")
        .label("expected a port from 1 to 65535 after the name")
        .help(help)
        .fail(report)
}

fn to_items(source: &EndpointSource) -> Vec<Item> {
    let addresses = source.addresses().iter().map(|endpoint| Item {
        address: Target::Address(endpoint.address.clone()),
        alternate: None,
        weight: endpoint.weight,
        priority: endpoint.priority,
        tags: endpoint.tags.clone(),
        check_port: endpoint.check_port,
    });
    let names = source.names().iter().map(|endpoint| Item {
        address: Target::Name(Arc::clone(&endpoint.host), endpoint.port),
        alternate: None,
        weight: endpoint.weight,
        priority: endpoint.priority,
        tags: endpoint.tags.clone(),
        check_port: endpoint.check_port,
    });
    addresses.chain(names).collect()
}

fn show_item(item: &Item) -> Value {
    if *item == Item::new(item.address.clone()) {
        return item.address.to_string().into();
    }
    ENDPOINT.show(item)
}

impl Item {
    fn new(address: Target) -> Self {
        Self { address, alternate: None, weight: 1, priority: 0, tags: Tags::default(), check_port: None }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(formatter),
            Self::Name(host, port) => write!(formatter, "{host}:{port}"),
        }
    }
}

/// Stands for a required address until it is read.
const NO_ADDRESS: EndpointAddress =
    EndpointAddress::Tcp(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0));
