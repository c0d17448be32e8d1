//! The text of the configuration that `init` and `join` write.

use std::{
    fmt::Display,
    net::{IpAddr, SocketAddr},
    path::Path,
};

use serde_json::Value;

use super::machine::Machine;
use outrigger_console::layout::Layout;
use outrigger_identity::ServerAddress;
use outrigger_peer::joining::{Role, Settings};

/// Names in [`Layout::config`].
pub(super) const GOSSIP_KEY: &str = "gossip.key";
pub(super) const STORE_KEY: &str = "store.key";
/// Names in [`Layout::state`].
pub(super) const IDENTITY: &str = "identity";
pub(super) const MESH: &str = "mesh";
pub(super) const STORE: &str = "store";
pub(super) const AUTHORITY_KEY: &str = "ca.key";

/// All that decides the text.
pub(super) struct ConfigFile<'a> {
    pub(super) settings: &'a Settings,
    pub(super) machine: &'a Machine,
    pub(super) layout: &'a Layout,
    /// See [`Machine::advertised_ip`].
    pub(super) ip: Option<IpAddr>,
}

impl ConfigFile<'_> {
    /// `heading` is its first comment.
    pub(super) fn text(&self, heading: &str) -> String {
        let first = vec![format!("# {heading}"), "version: 1".to_owned()];
        let rules = vec![
            "intentions:".to_owned(),
            format!(
                "  rules: [] # nobody may call until: outrigger intentions allow CALLER --to {}",
                self.settings.service
            ),
        ];
        let sections = [first, self.service(), rules, self.mesh(), self.store(), self.mtls(), self.admin()];
        let sections = sections.iter().filter(|lines| !lines.is_empty()).map(|lines| lines.join("\n") + "\n");
        sections.collect::<Vec<_>>().join("\n")
    }

    fn service(&self) -> Vec<String> {
        let (application, inbound) = match &self.machine.app {
            Some(app) => (
                format!("  address: {} # the application", quote(app)),
                format!(
                    "  inbound: {{ address: {} }} # calls from the mesh, with mutual TLS",
                    self.public(15006)
                ),
            ),
            None => (
                "  address: \"127.0.0.1:8080\" # unused while `inbound` is disabled".to_owned(),
                "  inbound: { enabled: false } # no application is offered here".to_owned(),
            ),
        };
        vec![
            "service:".to_owned(),
            format!("  name: {}", quote(&self.settings.service)),
            application,
            "\nlisteners:".to_owned(),
            inbound,
            format!(
                "  outbound: {{ address: \"127.0.0.1:{}\" }} # the application's HTTP proxy",
                self.port(15001)
            ),
        ]
    }

    fn mesh(&self) -> Vec<String> {
        let Settings { node, seeds, .. } = self.settings;
        let mut lines = vec![
            "mesh:".to_owned(),
            format!("  node: {}", quote(node)),
            format!("  bind: {} # gossip, UDP and TCP", self.public(7946)),
        ];
        lines.extend(
            self.ip.map(|ip| format!("  advertise: {}", quote(SocketAddr::new(ip, self.port(7946))))),
        );
        lines.extend((!seeds.is_empty()).then(|| format!("  join: {}", list(seeds))));
        lines.push("  route_by_name: true # http://NAME/ reaches the service NAME".to_owned());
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
            format!("  bind: {}", self.public(7947)),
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
        lines.extend(self.common("/mtls/ca/", "    "));
        if self.is_server() {
            lines.push("    authority:\n      replicated: true # every server signs".to_owned());
            lines.push(format!("      dir: {}", quote(self.layout.authority().display())));
            lines.push(format!(
                "      address: {} # for `outrigger join`",
                self.public(ServerAddress::DEFAULT_PORT)
            ));
            let name = self.machine.address.as_ref().filter(|address| address.ip().is_none());
            let port = self.port(ServerAddress::DEFAULT_PORT);
            lines.extend(name.map(|name| format!("      advertise: {}", quote(name.with_port(port)))));
        } else {
            lines.push(format!("    servers: {} # others are found by gossip", list(servers)));
        }
        lines
    }

    fn admin(&self) -> Vec<String> {
        let mut lines = vec![
            "admin:".to_owned(),
            format!("  address: \"127.0.0.1:{}\"", self.port(15000)),
            format!("  metrics_address: {} # /metrics, /livez, /readyz", self.public(15020)),
        ];
        let key = self.settings.operator_key.as_ref();
        lines.extend(key.map(|key| format!("  operator_token: {} # its public half", quote(key))));
        lines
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

    fn port(&self, default: u16) -> u16 {
        default.saturating_add(self.machine.port_offset)
    }

    /// The address of a listener for other members. A mesh on loopback opens nothing to the network.
    fn public(&self, default: u16) -> String {
        let port = self.port(default);
        match self.ip {
            Some(ip) if ip.is_loopback() => quote(SocketAddr::new(ip, port)),
            Some(IpAddr::V6(_)) => format!("\"[::]:{port}\""),
            Some(IpAddr::V4(_)) | None => format!("\"0.0.0.0:{port}\""),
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
