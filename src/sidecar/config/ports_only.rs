//! Reads a configuration for the firewall's rules. The container that writes them has the sidecar's file, but neither
//! its secrets nor its variables.

use std::{io, path::Path};

use super::{
    Config, Environment, Findings, Text, codes, environment, parse,
    sections::mtls::AGENT_SOCKET,
    settings::{self, Sources},
    span::Span,
    tree::{Content, Node},
};

/// The keys that the rules depend on. Items of a list have the path of the list.
const PORT_KEYS: [&str; 19] = [
    "/service/address",
    "/listeners/transparent",
    "/listeners/capture",
    "/listeners/preserve_source",
    "/listeners/inbound/enabled",
    "/listeners/inbound/address",
    "/listeners/inbound/passthrough",
    "/listeners/outbound/enabled",
    "/listeners/outbound/address",
    "/listeners/outbound/passthrough",
    "/listeners/tcp/address",
    "/listeners/dns",
    "/mtls/mode",
    "/mtls/open_ports",
    "/admin/address",
    "/admin/metrics_address",
    "/mesh/bind",
    "/store/bind",
    "/mtls/ca/authority/address",
];

/// Like [`load`](super::load), but substitutes only in the keys that say which ports are used and who may reach them.
/// Other parts of the result may be wrong.
///
/// # Errors
/// The findings. If a substitution was left out, only those that cannot be its consequence.
pub fn load_ports(text: &Text, environment: &dyn Environment) -> Result<Config, Findings> {
    let content = parse::decode(text)?;
    let (content, mut root, mut report) = parse::tree(text.name(), &content)?;
    let sources = Sources::merge((text.name(), content), &mut root, settings::text_in(environment))?;
    let is_valid_yaml = !report.failed();
    let mut values = Values::default();
    values.sort_out(&mut root, "");
    let masked = environment::substitute(&mut root, environment, &mut report);
    let config = parse::bundle(&root, masked, &WithAgent(environment), &mut report);
    if is_valid_yaml && config.is_some() && !values.left_out.is_empty() {
        report.retain(|finding| {
            let is_misshapen = [codes::UNKNOWN_KEY, codes::WRONG_TYPE].contains(&finding.code);
            values.used.contains(&finding.span) || (is_misshapen && !values.left_out.contains(&finding.span))
        });
    }
    config.filter(|_| !report.failed()).ok_or_else(|| sources.findings(&root, report))
}

#[derive(Default)]
struct Values {
    used: Vec<Span>,
    left_out: Vec<Span>,
}

impl Values {
    fn sort_out(&mut self, node: &mut Node, path: &str) {
        match &mut node.content {
            Content::Scalar(_) if PORT_KEYS.contains(&path) => self.used.push(node.span),
            Content::Scalar(scalar) if scalar.text.contains("${") => {
                // A valid and unique name, so that a service or listener with a substituted one keeps its address.
                // Without a valid gossip key there would be no mesh, and so none of its ports.
                scalar.text = match path {
                    "/mesh/gossip_key" => "f0".repeat(32),
                    _ => format!("unknown-{}", self.left_out.len()),
                };
                self.left_out.push(node.span);
            }
            Content::Scalar(_) => {}
            Content::List(items) => items.iter_mut().for_each(|item| self.sort_out(item, path)),
            Content::Map(entries) => {
                for entry in entries {
                    self.sort_out(&mut entry.value, &format!("{path}/{}", entry.key));
                }
            }
        }
    }
}

/// Has the only variable that a file may need without naming it.
struct WithAgent<'a>(&'a dyn Environment);

impl Environment for WithAgent<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        if name == AGENT_SOCKET { Some("unix:///unknown".to_owned()) } else { self.0.variable(name) }
    }

    fn file(&self, path: &Path) -> io::Result<String> {
        self.0.file(path)
    }

    fn public_file(&self, path: &Path) -> io::Result<String> {
        self.0.public_file(path)
    }
}
