//! `mesh`: gossip settings, with which sidecars discover each other.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use serde_json::Value;

use super::{
    listeners::BindAddress,
    mtls::PATH,
    routes::{self, Routes},
    services::{self, MAX_WEIGHT},
};
use crate::{
    Environment,
    codec::{ADDRESS, Count, FLAG, OptionalList, Plain, Words, text},
    codes,
    defaults::{self, Inherited},
    fields::Fields,
    form,
    keys::keys,
    report::{Report, error},
    tree::Node,
    value,
};
use outrigger_directory::ByNameParams;
use outrigger_membership::{GossipKey, Params, Profile, Seed};
use outrigger_policy::route::RouteMatch;

/// File with the host name.
pub(crate) const HOST_NAME_FILE: &str = "/proc/sys/kernel/hostname";

const PROFILES: [(&str, Profile); 3] =
    [("local", Profile::Local), ("lan", Profile::Lan), ("wan", Profile::Wan)];

/// Prefix of names that are resolved as SRV records.
const SRV: &str = "dns+srv:";

keys! {
    static MESH: Params = "mesh", "join: [\"10.0.0.1:7946\"], gossip_key: ${file:/etc/outrigger/gossip.key}, data_dir: /var/lib/outrigger/mesh" {
        "node"; aliases ["name", "node_name"],
        "cluster" => cluster: text(|node, report| form::name(node, "mesh", "", report)); aliases ["cluster_name", "datacenter"],
        "bind" => bind: ADDRESS; aliases ["address", "listen", "bind_addr", "bind_address", "port"],
        "advertise" => advertise: text(advertised_address); aliases ["advertise_addr", "advertise_address"],
        "advertise_endpoint" => advertise_endpoint: text(advertised_address); aliases ["endpoint"],
        "join" => join: JOIN; aliases ["retry_join", "start_join", "peers", "seeds"],
        "gossip_key"; aliases ["encrypt", "key", "secret", "secret_key"],
        "profile" => profile: Words(&PROFILES); aliases ["network"],
        "data_dir"; aliases ["dir"],
        "weight" => weight: Count(1..=MAX_WEIGHT),
        "route_by_name",
        "namespace",
    }
    rest { node: _, key: _, data_dir: _ }
}

/// Reads the section; `None` if it is missing or invalid. `has_inbound` is whether others can reach the application
/// through this sidecar.
pub(crate) fn read(
    root: &Fields<'_>,
    has_inbound: bool,
    environment: &dyn Environment,
    bound: &mut Vec<BindAddress>,
    report: &mut Report,
) -> Option<Params> {
    let section = root.get("mesh")?;
    let fields = Fields::open(section, MESH.section, report)?;
    let node = match fields.get("node") {
        Some(node) => form::name(node, "node", "", report),
        None => host_name(&fields, environment, report),
    };
    let key = gossip_key(&fields, report);
    let is_complete = node.is_some() && key.is_some();
    // Placeholders for a missing name or key, so that the errors of all other keys are reported, too.
    let mut params = Params {
        node: node.unwrap_or_default(),
        key: key.or_else(|| GossipKey::parse(&"0".repeat(64)).ok())?,
        cluster: defaults::MESH_CLUSTER.into(),
        bind: defaults::MESH_BIND,
        advertise: None,
        advertise_endpoint: None,
        join: Vec::new(),
        profile: Profile::default(),
        data_dir: data_dir(&fields, report),
        weight: defaults::MESH_WEIGHT,
    };
    MESH.fill(&mut params, &fields, report);
    bound.push(BindAddress { name: "mesh.bind", address: params.bind, span: fields.span_of("bind") });
    if !has_inbound {
        let reason = "without `listeners.inbound`";
        fields.warn_ignored("advertise_endpoint", reason, "nothing listens on this address", report);
    }
    is_complete.then_some(params)
}

/// Reads `route_by_name`.
pub(crate) fn by_name(
    root: &Fields<'_>,
    inherited: &Inherited,
    routes: &Routes,
    report: &mut Report,
) -> Option<Arc<ByNameParams>> {
    // `read` reports the errors of the section itself.
    let fields = Fields::open(root.get("mesh")?, MESH.section, &mut Report::default())?;
    let is_enabled = fields.value("route_by_name", &FLAG, false, report);
    if !is_enabled {
        fields.warn_ignored(
            "namespace",
            "without `route_by_name: true`",
            "Services are not looked up",
            report,
        );
    }
    let namespace = fields.get("namespace").and_then(|node| form::name(node, "namespace", "", report));
    is_enabled.then(|| {
        if let Some(route) = routes.params.iter().find(|route| route.matcher == RouteMatch::default()) {
            let reason = format!("because the route `{}` matches every request", route.name);
            fields.warn_ignored("route_by_name", &reason, "give that route `match: { hosts: […] }`", report);
        }
        Arc::new(ByNameParams {
            route: routes::default_route(inherited),
            service: services::default_service(inherited),
            namespace,
        })
    })
}

/// Returns the section with the gossip key; the caller must mask it before output.
pub(crate) fn show(params: &Params, by_name: Option<&ByNameParams>) -> Value {
    let mut shown = MESH.to_map(params);
    shown.insert("node".into(), (*params.node).into());
    shown.insert("gossip_key".into(), params.key.expose().into());
    shown.insert("data_dir".into(), params.data_dir.as_ref().map_or_else(|| NO_DIR.into(), PATH.show));
    shown.insert("route_by_name".into(), by_name.is_some().into());
    if let Some(namespace) = by_name.and_then(|by_name| by_name.namespace.as_deref()) {
        shown.insert("namespace".into(), namespace.into());
    }
    shown.into()
}

const JOIN: OptionalList<Seed> =
    OptionalList("addresses of members", Plain { read: seed, show: |seed| seed.to_string().into() });

/// Returns the host name, if it is valid as a node name.
fn host_name(fields: &Fields<'_>, environment: &dyn Environment, report: &mut Report) -> Option<Arc<str>> {
    let name = environment.public_file(Path::new(HOST_NAME_FILE)).unwrap_or_default();
    let name = name.trim();
    if form::is_name(name, "") {
        return Some(name.into());
    }
    error(codes::MISSING_KEY, fields.span, "`node` is missing in `mesh`")
        .label("the host name is not a valid node name")
        .help("add `node: web-1`, with a name that is unique in the mesh")
        .of_mapping()
        .fail(report)
}

/// Reads the `ip:port` at which others reach this sidecar; unspecified addresses and port 0 are invalid.
pub(super) fn advertised_address(node: &Node, report: &mut Report) -> Option<SocketAddr> {
    let address = form::listen_address(node, report)?;
    let label = match address {
        _ if address.port() == 0 => "port 0 means any port",
        _ if address.ip().is_unspecified() => "this address means all addresses",
        _ => return Some(address),
    };
    error(codes::MALFORMED, node.span, format!("others cannot connect to `{address}`"))
        .label(label)
        .help("for example `10.0.0.9:7946`")
        .fail(report)
}

/// Reads a seed: `ip:port`, `host:port` or `dns+srv:_service._proto.name`.
fn seed(node: &Node, report: &mut Report) -> Option<Seed> {
    let scalar = value::text_scalar(node, "an address", "10.0.0.1:7946", report)?;
    let text = scalar.text.as_str();
    let parsed = match (text.parse::<SocketAddr>(), text.strip_prefix(SRV)) {
        (Ok(address), _) => {
            let is_routable = address.port() != 0 && !address.ip().is_unspecified();
            is_routable.then_some(Seed::Address(address))
        }
        (Err(_), Some(name)) => {
            let is_service = form::is_host(name) && name.starts_with('_') && name.contains("._");
            is_service.then(|| Seed::Service { name: name.to_ascii_lowercase().into() })
        }
        (Err(_), None) => text.rsplit_once(':').and_then(|(name, port)| {
            let port = port.parse().ok().filter(|port| *port != 0)?;
            let is_name = form::is_host(name) && name.contains(|c: char| c.is_ascii_alphabetic());
            is_name.then(|| Seed::Name { name: name.to_ascii_lowercase().into(), port })
        }),
    };
    parsed.or_else(|| {
        form::malformed(node, scalar, "the address of a member")
            .label("expected `ip:port`, `name:port`, or `dns+srv:` with an SRV name")
            .help("for example `10.0.0.1:7946`, `seed.internal:7946` or `dns+srv:_mesh._tcp.internal`")
            .fail(report)
    })
}

/// Reads the gossip key, which is the same for all members. Messages do not show it.
fn gossip_key(fields: &Fields<'_>, report: &mut Report) -> Option<GossipKey> {
    const HELP: &str = "create a key for all members with `outrigger keyring generate --out /etc/outrigger/gossip.key`, and \
                        add `gossip_key: ${file:/etc/outrigger/gossip.key}`";
    let Some(node) = fields.get("gossip_key") else {
        return error(codes::MISSING_KEY, fields.span, "`gossip_key` is missing in `mesh`")
            .label("required to encrypt gossip")
            .help(HELP)
            .of_mapping()
            .fail(report);
    };
    let key = value::secret(node, report).and_then(|text| GossipKey::parse(text).ok());
    key.or_else(|| {
        error(codes::MALFORMED, node.span, "`gossip_key` is invalid")
            .label("expected 64 hexadecimal digits")
            .help(HELP)
            .fail(report)
    })
}

/// Reads a directory, or `none`. The key has no default: to forget everything at a restart must be a choice.
fn data_dir(fields: &Fields<'_>, report: &mut Report) -> Option<PathBuf> {
    let Some(node) = fields.get("data_dir") else {
        return error(codes::MISSING_KEY, fields.span, "`mesh` has no `data_dir`")
            .label("each restart would lose the identity, the gossip keys and the last known rules")
            .help("add `data_dir: /var/lib/outrigger/mesh`, or `data_dir: none` if this is intended")
            .of_mapping()
            .fail(report);
    };
    directory(node, report)
}

/// Reads the path of a directory, or `none`.
pub(super) fn directory(node: &Node, report: &mut Report) -> Option<PathBuf> {
    if node.is(NO_DIR) { None } else { (PATH.read)(node, report) }
}

/// Value for "no directory".
pub(super) const NO_DIR: &str = "none";
