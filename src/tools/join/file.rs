//! The text of the configuration that `init` and `join` write.

use std::{
    collections::BTreeMap,
    fmt::Display,
    net::{IpAddr, SocketAddr},
    path::Path,
};

use serde_json::Value;

use super::machine::{Machine, PodRole, PodSettings};
use outrigger_authority::joining::{Role, Settings};
use outrigger_console::layout::Layout;
use outrigger_identity::ServerAddress;
use outrigger_iptables::preview::SSH_COMMENT;
use outrigger_types::{CollectMap as _, EndpointAddress, kubernetes::INBOUND_PORT};

/// Names in [`Layout::config`].
pub(super) const GOSSIP_KEY: &str = "gossip.key";
pub(super) const STORE_KEY: &str = "store.key";
/// Names in [`Layout::state`].
pub(super) const IDENTITY: &str = "identity";
pub(super) const MESH: &str = "mesh";
pub(super) const STORE: &str = "store";
pub(super) const AUTHORITY_KEY: &str = "ca.key";

/// Without an offset.
pub(super) const GOSSIP_PORT: u16 = 7946;
pub(super) const DNS_PORT: u16 = 15053;

/// All that decides the text.
pub(super) struct ConfigFile<'a> {
    pub(super) settings: &'a Settings,
    pub(super) machine: &'a Machine,
    pub(super) layout: &'a Layout,
    /// See [`Machine::advertised_ip`].
    pub(super) ip: IpAddr,
}

impl ConfigFile<'_> {
    /// `heading` is its first comment.
    pub(super) fn text(&self, heading: &str) -> String {
        let first = vec![format!("# {heading}"), "version: 1".to_owned()];
        let sections = [
            first,
            [self.service(), self.capture()].concat(),
            self.rules(),
            self.mesh(),
            self.store(),
            self.kubernetes(),
            self.mtls(),
            self.admin(),
        ];
        let sections = sections.iter().filter(|lines| !lines.is_empty()).map(|lines| lines.join("\n") + "\n");
        sections.collect::<Vec<_>>().join("\n")
    }

    fn service(&self) -> Vec<String> {
        let (application, inbound) = match &self.machine.app {
            _ if self.sidecar_pod().is_some() => (
                "  address: \"127.0.0.1:8080\" # unused with `all_ports`\n  all_ports: true".to_owned(),
                format!("  transparent: true\n  inbound: {{ address: {} }}", self.public(INBOUND_PORT)),
            ),
            Some(app) => (
                format!("  address: {} # the application", quote(app)),
                format!(
                    "  inbound: {{ address: {} }} # calls from the mesh, with mutual TLS",
                    self.public(INBOUND_PORT)
                ),
            ),
            None => (
                "  address: \"127.0.0.1:8080\" # unused while `inbound` is disabled".to_owned(),
                "  inbound: { enabled: false } # no application is offered here".to_owned(),
            ),
        };
        let tags: BTreeMap<_, _> =
            self.machine.tags.iter().cloned().chain(self.settings.tags.clone()).collect_map();
        let tags: Vec<_> =
            tags.iter().map(|(name, value)| format!("{}: {}", quote(name), quote(value))).collect();
        let tags =
            if tags.is_empty() { String::new() } else { format!("\n  tags: {{ {} }}", tags.join(", ")) };
        vec![
            "service:".to_owned(),
            format!("  name: {}{tags}", quote(&self.settings.service)),
            application,
            "\nlisteners:".to_owned(),
            inbound,
            format!(
                "  outbound: {{ address: \"127.0.0.1:{}\" }} # the application's HTTP proxy",
                self.port(15001)
            ),
        ]
    }

    /// The last lines of `listeners`. A pod is always redirected, and has the names of its cluster.
    fn capture(&self) -> Vec<String> {
        let source =
            "  preserve_source: true # servers see the address of their caller; needs CAP_NET_RAW".to_owned();
        match (self.machine.capture, &self.machine.pod) {
            (true, None) => {
                let mut lines = vec![
                    "  transparent: true # `outrigger iptables apply` redirects connections".to_owned(),
                    source,
                    format!("  dns: \"127.0.0.1:{}\" # answers for NAME.mesh", self.port(DNS_PORT)),
                ];
                if self.machine.has_watch {
                    lines.push(
                        "  capture: mesh # calls to hosts outside the mesh bypass the sidecar".to_owned(),
                    );
                }
                lines
            }
            (true, Some(_)) if self.sidecar_pod().is_some() => vec![source],
            _ => Vec::new(),
        }
    }

    fn rules(&self) -> Vec<String> {
        let service = &self.settings.service;
        let rules = match self.sidecar_pod() {
            Some(_) => {
                format!("  rules: [{{ name: own-account, source: {}, action: allow }}]", quote(service))
            }
            None => format!(
                "  rules: [] # nobody may call until: outrigger intentions allow CALLER --to {service}"
            ),
        };
        vec!["intentions:".to_owned(), rules]
    }

    fn kubernetes(&self) -> Vec<String> {
        let Some(PodSettings { namespace, role: PodRole::Server { account, .. }, .. }) = &self.machine.pod
        else {
            return Vec::new();
        };
        vec![format!("kubernetes: {{ namespace: {}, account: {} }}", quote(namespace), quote(account))]
    }

    fn mesh(&self) -> Vec<String> {
        let Settings { node, seeds, .. } = self.settings;
        let mut lines = vec![
            "mesh:".to_owned(),
            format!("  node: {}", quote(node)),
            format!("  bind: {} # gossip, UDP and TCP", self.public(self.gossip_port())),
        ];
        if !self.ip.is_unspecified() {
            lines.push(format!(
                "  advertise: {}",
                quote(SocketAddr::new(self.ip, self.port(self.gossip_port())))
            ));
        }
        lines.extend((!seeds.is_empty()).then(|| format!("  join: {}", list(seeds))));
        lines.push("  route_by_name: true # http://NAME/ reaches the service NAME".to_owned());
        lines.extend(self.sidecar_pod().map(|pod| format!("  namespace: {}", quote(&pod.namespace))));
        lines.push(format!("  gossip_key: {}", content_of(&self.layout.config.join(GOSSIP_KEY))));
        lines.push(format!("  data_dir: {}", self.state(MESH)));
        lines.extend(self.common("/mesh/", "  "));
        lines
    }

    fn store(&self) -> Vec<String> {
        let mode = match self.settings.role {
            Role::WithoutStore => return Vec::new(),
            Role::Client => "  mode: client",
            Role::Founder => "  mode: server\n  bootstrap_expect: 1 # starts the store; never copy this file",
            Role::Server => "  mode: server\n  bootstrap_expect: 0 # joins the store, and never starts one",
        };
        let mut lines = vec![
            "store: # shared routes and rules".to_owned(),
            mode.to_owned(),
            format!("  bind: {}", self.public(self.gossip_port().saturating_add(1))),
        ];
        lines.extend(self.is_server().then(|| format!("  data_dir: {}", self.state(STORE))));
        if self.settings.encrypts_store {
            lines.push(format!("  encryption_key: {}", content_of(&self.layout.config.join(STORE_KEY))));
        }
        lines.extend(self.common("/store/", "  "));
        lines
    }

    fn mtls(&self) -> Vec<String> {
        let Settings { node, trust_domain, servers, .. } = self.settings;
        let mut lines = vec![
            "mtls:".to_owned(),
            format!("  trust_domain: {}", quote(trust_domain)),
            "  ca:\n    mode: builtin # the certificate renews itself".to_owned(),
            format!("    node: {}", quote(node)),
            format!("    dir: {}", self.state(IDENTITY)),
        ];
        if self.machine.app.is_some() && !self.machine.ssh_ports.is_empty() {
            let ports: Vec<String> = self.machine.ssh_ports.iter().map(u16::to_string).collect();
            lines.insert(1, format!("  open_ports: [{}] {SSH_COMMENT}", ports.join(", ")));
        }
        if self.machine.keep_port_open
            && let Some(EndpointAddress::Tcp(application)) = &self.machine.app
        {
            lines.insert(
                1,
                format!("  open_ports: [{}] # callers may bypass the sidecar here", application.port()),
            );
        }
        let role = self.machine.pod.as_ref().map(|pod| &pod.role);
        if let Some(PodRole::Sidecar { mtls, volume }) = role {
            lines.insert(1, format!("  mode: {mtls}"));
            lines.push(format!("    pod_volume: {}", quote(volume.display())));
        }
        if self.is_server() {
            // Other members follow the lifetime of the servers, also when it changes.
            lines.extend(self.common("/mtls/ca/", "    "));
            lines.push("    authority:\n      replicated: true # every server signs".to_owned());
            lines.push(format!("      dir: {}", quote(self.layout.authority().display())));
            lines.push(format!(
                "      address: {} # for `outrigger join`",
                self.public(ServerAddress::DEFAULT_PORT)
            ));
            let name = match role {
                Some(PodRole::Server { name, .. }) => name.as_ref(),
                Some(PodRole::Sidecar { .. }) | None => {
                    self.machine.address.as_ref().filter(|address| address.ip().is_none())
                }
            };
            let port = self.port(ServerAddress::DEFAULT_PORT);
            lines.extend(name.map(|name| format!("      advertise: {}", quote(name.with_port(port)))));
        } else {
            lines.push(format!("    servers: {} # others are found by gossip", list(servers)));
        }
        lines
    }

    fn admin(&self) -> Vec<String> {
        let address = self.machine.pod.as_ref().and_then(|pod| pod.admin.clone());
        let mut lines = vec![
            "admin:".to_owned(),
            format!(
                "  address: {}",
                quote(address.unwrap_or_else(|| format!("127.0.0.1:{}", self.port(15000))))
            ),
            format!("  metrics_address: {} # /metrics, /livez, /readyz", self.public(15020)),
        ];
        lines.push(format!(
            "  restricted: {} # whether changes need root, the sidecar's user or a token",
            self.machine.restrict_admin
        ));
        let key = self.settings.operator_key.as_ref();
        lines.extend(key.map(|key| format!("  operator_token: {} # its public half", quote(key))));
        lines
    }

    /// The pod, if this is the sidecar of its application.
    fn sidecar_pod(&self) -> Option<&PodSettings> {
        self.machine.pod.as_ref().filter(|pod| matches!(pod.role, PodRole::Sidecar { .. }))
    }

    fn is_server(&self) -> bool {
        matches!(self.settings.role, Role::Founder | Role::Server)
    }

    /// The lines of the mesh's common settings below `section`, a JSON pointer.
    fn common(&self, section: &str, indent: &str) -> Vec<String> {
        let line = |(pointer, value): (&String, &Value)| {
            Some(format!("{indent}{}: {}", pointer.strip_prefix(section)?, literal(value)))
        };
        self.settings.common.iter().filter_map(line).collect()
    }

    /// Without an offset.
    fn gossip_port(&self) -> u16 {
        self.machine.pod.as_ref().and_then(|pod| pod.mesh_port).unwrap_or(GOSSIP_PORT)
    }

    fn port(&self, default: u16) -> u16 {
        self.machine.port(default)
    }

    /// The address of a listener for other members. A mesh on loopback opens nothing to the network.
    fn public(&self, default: u16) -> String {
        let port = self.port(default);
        match self.ip {
            ip if ip.is_loopback() => quote(SocketAddr::new(ip, port)),
            IpAddr::V6(_) => format!("\"[::]:{port}\""),
            IpAddr::V4(_) => format!("\"0.0.0.0:{port}\""),
        }
    }

    fn state(&self, name: &str) -> String {
        quote(self.layout.state.join(name).display())
    }
}

/// JSON is YAML, and keeps a service called `no` or `1e3` a text.
fn literal(value: &Value) -> String {
    value.to_string().replace("${", "$${")
}

fn quote(text: impl Display) -> String {
    literal(&text.to_string().into())
}

fn list(texts: &[String]) -> String {
    format!("[{}]", texts.iter().map(quote).collect::<Vec<_>>().join(", "))
}

fn content_of(path: &Path) -> Value {
    format!("${{file:{}}}", path.display()).into()
}
