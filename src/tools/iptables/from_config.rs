//! Determines which connections to redirect, from the flags and the configuration of the sidecar.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::Path,
};

use super::{
    RuleArgs,
    apply::Ipv6,
    guards,
    networks::Family,
    ports::{InboundPorts, Ports},
    record::Record,
    rules::{OWN_PORTS, RedirectRules, non_loopback},
    sockets::Sockets,
    users::User,
};
use outrigger_config::{self as config, Config, FileSource, ProcessEnvironment, Style};
use outrigger_console::{
    exit,
    failure::{Failure, context},
    layout::Layout,
};
use outrigger_net::{
    capture::{self, OutputFilter, REQUEST_FILE, Request},
    is_bridge,
};
use outrigger_types::{DNS_PORT, EndpointAddress};

/// Default ports of the listeners.
const DEFAULT_INBOUND_PORT: u16 = 15006;
pub(super) const DEFAULT_OUTBOUND_PORT: u16 = 15001;
const DEFAULT_METRICS_PORT: u16 = 15020;

/// Combines the flags and the configuration; problems are added to `warnings`.
pub(super) fn desired_rules(args: &RuleArgs, warnings: &mut Vec<String>) -> Result<RedirectRules, Failure> {
    let mut users = args.uid.clone();
    users.sort_unstable();
    users.dedup();
    let mut desired = RedirectRules {
        inbound: Some((DEFAULT_INBOUND_PORT, args.inbound_ports.clone().unwrap_or(InboundPorts::All))),
        outbound: Some(DEFAULT_OUTBOUND_PORT),
        users,
        own_ports: Ports::new(OWN_PORTS),
        skip_inbound: args.skip_inbound.clone().unwrap_or_default(),
        skip_outbound: args.skip_outbound.clone().unwrap_or_default(),
        redirects_ssh: args.redirect_ssh,
        redirects_dns: args.redirect_dns,
        preserves_source: args.preserve_source,
        skip_inbound_networks: args.skip_inbound_networks.clone(),
        skip_networks: args.skip_networks.clone(),
        ..RedirectRules::default()
    };
    if let Some(gossip) = args.mesh_port {
        // A Service or another pod may use these numbers for an application. So calls to them are redirected.
        let local = [gossip, gossip + 1, DEFAULT_OUTBOUND_PORT, DEFAULT_INBOUND_PORT, DEFAULT_METRICS_PORT];
        desired.skip_inbound = desired.skip_inbound.with(local.map(|port| port..=port));
        desired.own_ports = Ports::default();
    }
    if let Some(file) = &args.config {
        let bundle = read(file)?;
        apply_config(&mut desired, &bundle, warnings)?;
        if *file == Layout::system().file() {
            desired.skip_inbound =
                desired.skip_inbound.with(instance_ports(warnings).into_iter().map(|port| port..=port));
        }
        // Strict mTLS closes all local ports to clients without a certificate, except the open ones.
        let mtls = &bundle.listeners.mtls;
        let is_strict = mtls.is_strict();
        desired.skip_inbound = desired.skip_inbound.with(mtls.open_ports.iter().map(|port| *port..=*port));
        if let (None, Some((_, ports))) = (&args.inbound_ports, &mut desired.inbound) {
            *ports = ports_to_serve(&bundle, is_strict);
            if is_strict && has_open_dns(&bundle) {
                desired.skip_inbound = desired.skip_inbound.with(Ports::one(DNS_PORT).0);
            }
        }
    }
    if let (Some(only), true) = (desired.inbound_only, args.tool.ipv6() != Ipv6::Never) {
        let (other, all) = match only {
            Family::V4 => (Family::V6, "\"0.0.0.0:15006\""),
            Family::V6 => (Family::V4, "\"[::]:15006\""),
        };
        let error = format!(
            "inbound {} connections are refused: `listeners.inbound.address` is an {} address",
            other.as_str(),
            only.as_str()
        );
        if args.tool.ipv6() == Ipv6::Required {
            let hint = format!("set `listeners: {{ inbound: {{ address: {all} }} }}`");
            return Err(Failure::failed(error).with_hint(hint.as_str()));
        }
        warnings.push(error);
    }
    let last = Record::last(args);
    read_members(&mut desired, last.as_ref().map(|last| last.output_filter).unwrap_or_default(), warnings);
    desired.stopped_users = last.map(|last| last.rules.stopped_users).unwrap_or_default();
    if desired.users.contains(&User(0)) {
        warnings.push("--uid 0: connections of all root processes bypass the sidecar".to_owned());
    }
    Ok(desired)
}

/// Returns the `active` rules with those changes of the file that the sidecar applies without a restart.
///
/// # Errors
/// If the file is invalid.
pub(super) fn reloaded_rules(args: &RuleArgs, active: &RedirectRules) -> Result<RedirectRules, Failure> {
    let mut rules = active.clone();
    if !args.config.as_deref().map(read).transpose()?.is_some_and(|bundle| bundle.reload.watch) {
        return Ok(rules);
    }
    let new = desired_rules(args, &mut Vec::new())?;
    if let (Some((_, ports)), Some((_, new_ports))) = (&mut rules.inbound, new.inbound) {
        (*ports, rules.skip_inbound) = (new_ports, new.skip_inbound);
        (rules.app_port, rules.application) = (new.app_port, new.application);
    }
    // The sidecar keeps most of its listeners until its restart, and lists the members only while it has `dns`.
    rules.own_ports = rules.own_ports.with(new.own_ports.0);
    if rules.has_virtual_addresses && new.has_virtual_addresses {
        (rules.request_file, rules.has_host_list) = (new.request_file, new.has_host_list);
    }
    Ok(rules)
}

/// Sets the destinations to those that the sidecar asks for. A list of hosts must neither cut a machine off whose firewall blocks
/// captured calls, nor open what that closes.
pub(super) fn read_members(rules: &mut RedirectRules, filter: OutputFilter, warnings: &mut Vec<String>) {
    let known = rules.members.take().or(rules.members_beside_hosts.take());
    let Some(file) = &rules.request_file else { return };
    match capture::read::<Request>(file).map(Option::unwrap_or_default) {
        Ok(Request { scope, strict, .. }) => {
            if (scope.everything || rules.has_host_list) && filter == OutputFilter::Compatible {
                rules.members_beside_hosts = Some(scope.members);
            } else {
                rules.members = Some(scope.members);
            }
            let mut bridges = guards::bridges();
            rules.strict_members = if bridges.is_empty() { Default::default() } else { strict };
            bridges.retain(|name| !is_bridge(name));
            rules.other_bridges = bridges;
        }
        Err(error) => {
            rules.members_beside_hosts = Some(known.unwrap_or_default());
            warnings.push(format!(
                "all destinations are redirected, because {} cannot be read: {error}",
                file.display()
            ));
        }
    }
}

/// Compares the rules with the processes that are listening now. Without listeners there is nothing to compare.
///
/// # Errors
/// If the sidecar runs as a user whose connections would be redirected: its own connections would loop.
pub(super) fn check_sockets(
    desired: &RedirectRules,
    sockets: &Sockets,
    warnings: &mut Vec<String>,
) -> Result<(), Failure> {
    let redirected = sidecar_users(desired, sockets).find(|user| !desired.users.contains(user));
    if let (Some(user), Some(_)) = (redirected, desired.outbound) {
        let error = format!(
            "the sidecar runs as user {user}, but --uid is {}: its own connections would be redirected to it in a loop",
            format_users(&desired.users)
        );
        let hint = match user {
            User(0) => "run the sidecar as a dedicated user, and set --uid to this user".to_owned(),
            User(uid) => format!("add `--uid {uid}` if no other process runs as this user"),
        };
        return Err(Failure::new(exit::CONFLICT, error).with_hint(hint.as_str()));
    }
    let application: Vec<u16> = desired.app_port.into_iter().collect();
    for user in sockets.listener_owners(&application).into_iter().filter(|user| desired.users.contains(user))
    {
        warnings.push(format!(
            "the application runs as user {user}, which --uid excludes: its connections bypass the sidecar"
        ));
    }
    Ok(())
}

/// Returns the users who own the listeners that connections are redirected to.
pub(super) fn sidecar_users(
    desired: &RedirectRules,
    sockets: &Sockets,
) -> impl Iterator<Item = User> + use<> {
    let inbound = desired.inbound.as_ref().map(|(port, _)| *port);
    let ports: Vec<u16> = inbound.into_iter().chain(desired.outbound).collect();
    sockets.listener_owners(&ports).into_iter()
}

/// Formats users as a comma-separated list.
pub(super) fn format_users(users: &[User]) -> String {
    let names: Vec<String> = users.iter().map(ToString::to_string).collect();
    names.join(", ")
}

pub(super) fn read(file: &Path) -> Result<Config, Failure> {
    let name = file.display();
    let text = FileSource::new(file)
        .read()
        .map_err(context(format!("cannot read {name}")))
        .map_err(|failure| failure.with_hint("pass the configuration file of the sidecar, or remove -c"))?;
    config::load_ports(&text, &ProcessEnvironment).map_err(|findings| Failure {
        code: exit::INVALID,
        text: format!(
            "{}error: {name} is invalid\nhint: `outrigger check` explains each finding",
            findings.render_text(Style::Plain)
        ),
    })
}

/// Returns the local ports to redirect: only the port of the application, unless other ports must be closed (strict
/// mTLS, or no passthrough). Connections to other ports would only be passed through, and their servers would see this
/// machine as the source address instead of the client.
fn ports_to_serve(bundle: &Config, closes_others: bool) -> InboundPorts {
    let passes = bundle.listeners.inbound.as_ref().is_some_and(|listener| listener.passthrough);
    match &bundle.directory.local.address {
        Some(EndpointAddress::Tcp(application)) if passes && !closes_others => {
            InboundPorts::Only(Ports::one(application.port()))
        }
        Some(EndpointAddress::Tcp(_) | EndpointAddress::Unix(_)) | None => InboundPorts::All,
    }
}

/// Returns whether a local DNS server must stay reachable without the sidecar. DNS queries of mesh members are not
/// redirected at their source, so they arrive like those of other clients.
fn has_open_dns(bundle: &Config) -> bool {
    let is_application = bundle.directory.local.all_ports
        || matches!(&bundle.directory.local.address, Some(EndpointAddress::Tcp(to)) if to.port() == DNS_PORT);
    bundle.listeners.inbound.as_ref().is_some_and(|listener| listener.passthrough) && !is_application
}

/// Copies the relevant settings of the configuration.
fn apply_config(
    desired: &mut RedirectRules,
    bundle: &Config,
    warnings: &mut Vec<String>,
) -> Result<(), Failure> {
    let listeners = &bundle.listeners;
    if !listeners.transparent {
        warnings.push(
            "`listeners.transparent` is false: the sidecar cannot find out the original destination of connections"
                .to_owned(),
        );
    }
    desired.preserves_source = listeners.preserve_source;
    let inbound = listeners.inbound.as_ref().map(|listener| listener.address);
    let outbound = listeners.outbound.as_ref().map(|listener| listener.address);
    let reached_inbound = |address: SocketAddr| !address.ip().is_loopback();
    // The kernel redirects to this loopback address only, not to `127.0.0.2`.
    let is_localhost = |ip: IpAddr| ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST;
    let reached_outbound = |address: SocketAddr| is_localhost(address.ip()) || address.ip().is_unspecified();
    desired.inbound_only = inbound.filter(|address| !address.ip().is_unspecified()).map(family);
    let inbound = port(inbound, "inbound", reached_inbound, "\"0.0.0.0:15006\"")?;
    desired.outbound = port(outbound, "outbound", reached_outbound, "127.0.0.1:15001")?;
    desired.inbound = inbound.and_then(|port| desired.inbound.take().map(|(_, ports)| (port, ports)));
    desired.has_virtual_addresses = listeners.dns.is_some();
    let directory = bundle
        .mesh
        .as_ref()
        .and_then(|mesh| mesh.data_dir.as_ref())
        .filter(|_| listeners.captures_only_mesh());
    desired.request_file = directory.map(|directory| directory.join(REQUEST_FILE));
    if desired.request_file.as_ref().is_some_and(|file| file.is_relative()) {
        return Err(Failure::failed("`listeners.capture: mesh` needs an absolute path in `mesh.data_dir`")
            .with_hint("write the whole path, without a variable"));
    }
    desired.has_host_list = bundle.directory.local.egress.is_some();
    let tcp = listeners.tcp.iter().map(|listener| listener.address);
    let others = control_addresses(bundle).chain(tcp).map(|address| address.port());
    let own_ports = inbound.into_iter().chain(desired.outbound).chain(others).filter(|port| *port != 0);
    desired.own_ports = desired.own_ports.with(own_ports.map(|port| port..=port));
    // Not among `own_ports`: calls of the application to port 443 of other hosts must still be redirected.
    let entry_points = listeners.http.iter().map(|listener| listener.address);
    let public = entry_points.filter(|address| !address.ip().is_loopback() && address.port() != 0);
    desired.skip_inbound = desired.skip_inbound.with(public.map(|address| address.port()..=address.port()));
    if let Some(EndpointAddress::Tcp(address)) = &bundle.directory.local.address {
        desired.app_port = Some(address.port());
        desired.application = non_loopback(*address);
    }
    Ok(())
}

/// Returns the ports on which the sidecars `outrigger@NAME` of this machine listen for other members.
fn instance_ports(warnings: &mut Vec<String>) -> Vec<u16> {
    let mut addresses = Vec::new();
    for file in Layout::instances().iter().map(Layout::file).filter(|file| file.exists()) {
        let Ok(bundle) = read(&file) else {
            warnings
                .push(format!("{} is invalid, so the ports of that sidecar are redirected", file.display()));
            continue;
        };
        addresses.extend(
            control_addresses(&bundle).chain(bundle.listeners.inbound.as_ref().map(|one| one.address)),
        );
    }
    addresses.iter().filter(|at| !at.ip().is_loopback() && at.port() != 0).map(SocketAddr::port).collect()
}

/// Returns where the sidecar listens for operators and for other sidecars.
fn control_addresses(bundle: &Config) -> impl Iterator<Item = SocketAddr> {
    let admin = match &bundle.admin.address {
        EndpointAddress::Tcp(address) => Some(*address),
        EndpointAddress::Unix(_) => None,
    };
    let gossip = bundle.mesh.as_ref().map(|mesh| mesh.bind);
    let store = bundle.store.as_ref().filter(|_| gossip.is_some()).map(|store| store.bind);
    [admin, bundle.admin.metrics_address, gossip, store, bundle.authority_address()].into_iter().flatten()
}

const fn family(address: SocketAddr) -> Family {
    if address.is_ipv4() { Family::V4 } else { Family::V6 }
}

/// Returns the port of a listener, if the kernel can redirect to it.
fn port(
    address: Option<SocketAddr>,
    side: &str,
    reached: impl Fn(SocketAddr) -> bool,
    example: &str,
) -> Result<Option<u16>, Failure> {
    let Some(address) = address else { return Ok(None) };
    let error = if address.port() == 0 {
        format!("`listeners.{side}.address` has port 0, which selects another port at each start")
    } else if !reached(address) {
        format!("redirected connections do not reach `listeners.{side}.address`, {address}")
    } else {
        return Ok(Some(address.port()));
    };
    let hint = format!("set `listeners: {{ {side}: {{ address: {example} }} }}`");
    Err(Failure::failed(error).with_hint(hint.as_str()))
}
