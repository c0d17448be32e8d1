//! What `init` and `join` are told about this machine, and what they find out themselves.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _},
    path::PathBuf,
};

use outrigger_config::is_name;
use outrigger_console::{
    exit,
    failure::Failure,
    layout::{DIR_VARIABLE, Layout},
    output::note_text,
};
use outrigger_identity::ServerAddress;
use outrigger_net::{is_local_ip, local_addresses, outward_addresses, own_ip, source_towards};
use outrigger_types::{EndpointAddress, TrustDomain};

/// The options that `init` and `join` share.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct Machine {
    /// Where the application listens: IP:PORT or unix:/PATH. Without it, this sidecar only calls others
    #[arg(long, value_name = "ADDRESS", env = "OUTRIGGER_APP", value_parser = application)]
    pub(super) app: Option<EndpointAddress>,
    /// IP address or DNS name at which other machines reach this one. Default: chosen by route, and again when it changes
    #[arg(long, value_name = "HOST", env = "OUTRIGGER_ADDRESS", value_parser = host)]
    pub(super) address: Option<ServerAddress>,
    /// Name of this member. Default: the host name, with a number if that is taken
    #[arg(long, value_name = "NAME", env = "OUTRIGGER_NODE", value_parser = name)]
    pub(super) node: Option<String>,
    /// Keep all files below this directory, instead of /etc/outrigger and /var/lib/outrigger
    #[arg(long, value_name = "DIR", env = DIR_VARIABLE)]
    pub(super) dir: Option<PathBuf>,
    /// Set up one of several sidecars on this machine, with free ports, for the systemd unit outrigger@NAME
    #[arg(long, value_name = "NAME", conflicts_with_all = ["dir", "capture"], value_parser = instance_name)]
    pub(super) instance: Option<String>,
    /// Add this to all ports of the sidecar. Default: 0; with --instance, the first free one of 100, 200, …
    #[arg(long, value_name = "N", env = "OUTRIGGER_PORT_OFFSET", value_parser = clap::value_parser!(u16).range(..=50_000))]
    pub(super) port_offset: Option<u16>,
    /// A tag of this instance of the service, such as zone=a or version=v2; can be repeated
    #[arg(long = "tag", value_name = "NAME=VALUE", value_parser = tag)]
    pub(super) tags: Vec<(String, String)>,
    /// With `false`, every user of this machine can make changes through the admin API, and not only root, the sidecar's
    /// user and holders of a token
    #[arg(long, value_name = "BOOL", env = "OUTRIGGER_RESTRICT_ADMIN", value_parser = clap::builder::BoolishValueParser::new())]
    #[arg(action = clap::ArgAction::Set, default_value = "true", hide_possible_values = true)]
    // Without `=`, the next word is the address for `join`.
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(overrides_with = "restrict_admin")]
    pub(super) restrict_admin: bool,
    /// Redirect inbound TCP connections and those to the mesh through the sidecar, and answer DNS queries for
    /// NAME.mesh. With systemd, the service then keeps the firewall rules
    #[arg(long, env = "OUTRIGGER_CAPTURE", value_parser = clap::builder::BoolishValueParser::new())]
    pub(super) capture: bool,
    /// Accept that callers reach the application's port past the sidecar, for example because a firewall closes it
    #[arg(long, requires = "app", conflicts_with = "capture")]
    pub(super) keep_port_open: bool,
    /// Whether `outrigger iptables watch` will run. Beside a container that starts from variables, it does not.
    #[arg(skip)]
    pub(super) has_watch: bool,
    /// The ports besides 22 that capture must leave open.
    #[arg(skip)]
    pub(super) ssh_ports: BTreeSet<u16>,
    /// `None` outside of Kubernetes.
    #[arg(skip)]
    pub(super) pod: Option<PodSettings>,
    /// Whether this process goes on to run the sidecar.
    #[arg(skip)]
    pub(super) is_starting: bool,
}

/// What the variables of a pod add to its configuration.
#[derive(Clone, Debug)]
pub(super) struct PodSettings {
    pub(super) namespace: String,
    /// `admin.address`.
    pub(super) admin: Option<String>,
    /// The port of gossip, which that of the store follows. It is not the usual one if the application needs that.
    pub(super) mesh_port: Option<u16>,
    pub(super) role: PodRole,
}

/// What a pod is for.
#[derive(Clone, Debug)]
pub(super) enum PodRole {
    /// An application, with `mtls.mode` and `mtls.ca.pod_volume`.
    Sidecar { mtls: String, volume: PathBuf },
    /// A server, with the ServiceAccount and the DNS name of all servers.
    Server { account: String, name: Option<ServerAddress> },
}

impl Machine {
    pub(super) fn layout(&self) -> Layout {
        self.dir.as_deref().map_or_else(Layout::system, Layout::below)
    }

    /// The port that is `default` without an offset.
    pub(super) fn port(&self, default: u16) -> u16 {
        default.saturating_add(self.port_offset.unwrap_or(0))
    }

    /// The name that this machine asks for.
    pub(super) fn node_name(&self) -> String {
        self.node.clone().unwrap_or_else(|| {
            let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            let suffix = self.instance.as_ref().map(|name| format!("-{name}")).unwrap_or_default();
            let short: String =
                host.trim().chars().take_while(|c| *c != '.').take(MAX_HOST_NAME - suffix.len()).collect();
            name(&(short + &suffix)).unwrap_or_else(|_| "node".to_owned())
        })
    }

    /// Warns if `--address` is no address of this machine, which only works behind NAT, and rejects that of one of
    /// `servers`.
    pub(super) fn check_address(&self, servers: &[ServerAddress]) -> Result<(), Failure> {
        let given = self.address.as_ref().and_then(ServerAddress::ip);
        let Some(ip) = given.filter(|ip| !ip.is_loopback() && !is_local_ip(*ip)) else { return Ok(()) };
        let problem =
            format!("{ip} is no address of this machine, which has {}", listed(&usable_addresses()));
        if self.port_offset.unwrap_or(0) == 0 && servers.iter().any(|server| server.ip() == Some(ip)) {
            return Err(Failure::new(exit::USAGE, format!("{problem}; it is that of a server"))
                .with_hint("--address is where others reach this machine; leave it out to have it guessed"));
        }
        note_text(&format!(
            "warning: {problem}\n  help: others must reach its ports there, as through NAT; otherwise correct `mesh.advertise`\n"
        ));
        Ok(())
    }

    /// The IP address for the configuration. It is the unspecified one of its IP version if the sidecar finds it by route,
    /// so that it may change.
    pub(super) fn advertised_ip(&self, seed: Option<SocketAddr>) -> Result<IpAddr, Failure> {
        if let Some(ip) = self.address.as_ref().and_then(ServerAddress::ip) {
            return Ok(ip);
        }
        let Some(usual) = usable_addresses().first().copied() else { return Ok(Ipv4Addr::LOCALHOST.into()) };
        let family_of = SocketAddr::new(seed.and_then(source_towards).unwrap_or(usual), 0);
        let by_route = own_ip(family_of, seed, &[]);
        let named = self.named_addresses(family_of);
        match (by_route, named.first()) {
            (Ok(ip), None) if ip.is_loopback() => Ok(ip),
            (Ok(ip), _) if named.is_empty() || named.contains(&ip) => {
                Ok(if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() })
            }
            (_, Some(ip)) => Ok(*ip),
            (_, None) => {
                let problem = format!(
                    "this machine has several addresses, and no default route: {}",
                    listed(&usable_addresses())
                );
                Err(Failure::new(exit::USAGE, problem).with_hint(
                    "choose the one that other machines reach, with --address IP or OUTRIGGER_ADDRESS",
                ))
            }
        }
    }

    /// Those of several addresses of this machine to which the name in `--address` leads.
    fn named_addresses(&self, family_of: SocketAddr) -> Vec<IpAddr> {
        let mut own = local_addresses();
        own.retain(|ip| ip.is_ipv4() == family_of.is_ipv4());
        let Some(name) = self.address.as_ref().filter(|_| own.len() > 1) else { return Vec::new() };
        let found = (name.host(), 0).to_socket_addrs().into_iter().flatten();
        found.map(|address| address.ip()).filter(|ip| own.contains(ip)).collect()
    }

    /// The command that starts the sidecar.
    pub(super) fn start_command(&self) -> String {
        if let Some(name) = &self.instance {
            return format!("systemctl enable --now outrigger@{name}");
        }
        match &self.dir {
            Some(dir) => format!("outrigger run --dir {}", dir.display()),
            None => "systemctl enable --now outrigger    (or: outrigger run)".to_owned(),
        }
    }
}

/// The addresses at which others may reach this machine: those of IPv4, if it has any.
fn usable_addresses() -> Vec<IpAddr> {
    let (v4, v6): (Vec<_>, Vec<_>) = outward_addresses().into_iter().partition(IpAddr::is_ipv4);
    if v4.is_empty() { v6 } else { v4 }
}

fn listed(addresses: &[IpAddr]) -> String {
    let texts: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    if texts.is_empty() { "only loopback".to_owned() } else { texts.join(", ") }
}

/// Parses the name of a service or a member.
pub(super) fn name(text: &str) -> Result<String, &'static str> {
    let is_valid = is_name(text, "") && TrustDomain::default().service(text).is_ok();
    is_valid.then(|| text.to_owned()).ok_or("a name has 1 to 64 letters, digits, `.`, `-` and `_`")
}

/// Parses the name of an instance, which is part of a path and of the name of a unit.
fn instance_name(text: &str) -> Result<String, &'static str> {
    let is_valid =
        is_name(text, "") && text.len() <= 32 && text.starts_with(|c: char| c.is_ascii_alphanumeric());
    let expected =
        "a name has up to 32 letters, digits, `.`, `-` and `_`, and begins with a letter or a digit";
    is_valid.then(|| text.to_owned()).ok_or(expected)
}

fn tag(text: &str) -> Result<(String, String), &'static str> {
    let tag = text.split_once('=').filter(|(name, value)| is_name(name, "/") && is_name(value, "/"));
    let expected = "expected NAME=VALUE, each with 1 to 64 letters, digits, `.`, `-`, `_` and `/`";
    tag.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or(expected)
}

fn application(text: &str) -> Result<EndpointAddress, &'static str> {
    let text = text.strip_prefix("http://").map_or(text, |rest| rest.trim_end_matches('/'));
    let port = text.strip_prefix("localhost:").or_else(|| text.strip_prefix(':')).unwrap_or(text).parse();
    match port {
        Ok(port @ 1..) => Ok(EndpointAddress::Tcp(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port))),
        _ => text.parse().map_err(|_| "expected IP:PORT or unix:/PATH, for example 127.0.0.1:8080"),
    }
}

fn host(text: &str) -> Result<ServerAddress, &'static str> {
    let is_host = |address: &ServerAddress| {
        address.port == ServerAddress::DEFAULT_PORT && address.ip().is_none_or(|ip| !ip.is_unspecified())
    };
    text.parse().ok().filter(is_host).ok_or("expected one IP address or DNS name, without a port")
}

/// Leaves room for a number in the name of a member.
const MAX_HOST_NAME: usize = 56;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_an_instance_stays_inside_its_directory() {
        let names = ["shop-2", "..", "a/b", "", "a b"];
        assert_eq!(names.map(|text| instance_name(text).is_ok()), [true, false, false, false, false]);
    }

    #[test]
    fn a_tag_has_a_name_and_a_value() {
        assert_eq!(tag("version=1.10"), Ok(("version".to_owned(), "1.10".to_owned())));
        assert!(["zone", "zone=", "=a", "zone=a b"].iter().all(|text| tag(text).is_err()));
    }
}
