//! What a sidecar is for, as far as that decides which keys its file must have. The sections read the keys themselves.

use super::{report::Report, tree::Node, value};

/// Keys of `service` that make no sense without an application behind the inbound listener.
const APPLICATION_KEYS: [&str; 4] = ["address", "all_ports", "protocol", "health_check"];
/// Sections that rely on the name of the service, or on a decision about mutual TLS.
const MESH_SECTIONS: [&str; 4] = ["mesh", "store", "kubernetes", "intentions"];

/// The role of a sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// It only forwards to the services of its file. It needs neither `service` nor `mtls`.
    Proxy,
    /// It makes calls in the name of a service. It needs `service.name` and `mtls`.
    Caller,
    /// It has an application, so it also needs `service.address`.
    Server,
}

impl Role {
    /// Returns the role that the file at `root` describes.
    pub(super) fn of(root: &Node) -> Self {
        let has_health_check = root.at("service.health_check").is_some();
        if has_inbound(root) || has_health_check || is_transparent(root) {
            return Self::Server;
        }
        let services = root.get("services").map_or(&[][..], Node::entries);
        let calls_a_mesh =
            services.iter().any(|service| service.value.at("tls.mode").is_some_and(|mode| mode.is("mesh")));
        let is_in_a_mesh = MESH_SECTIONS.iter().any(|key| root.get(key).is_some());
        // A file that forwards nothing is more likely cut short than meant as a proxy.
        let forwards = ["routes", "services", "listeners.tcp"].iter().any(|path| root.at(path).is_some());
        if forwards && !is_in_a_mesh && !calls_a_mesh { Self::Proxy } else { Self::Caller }
    }
}

/// Returns whether the inbound listener is open. By default it is if there is an application to forward to.
fn has_inbound(root: &Node) -> bool {
    if let Some(inbound) = root.at("listeners.inbound") {
        return flag(inbound, "enabled").unwrap_or(true);
    }
    let service = root.get("service").map_or(&[][..], Node::entries);
    is_transparent(root) || service.iter().any(|entry| APPLICATION_KEYS.contains(&entry.key.as_str()))
}

fn is_transparent(root: &Node) -> bool {
    flag(root, "listeners.transparent").unwrap_or(false)
}

fn flag(node: &Node, path: &str) -> Option<bool> {
    // The section of the key reports an invalid value.
    value::flag(node.at(path)?, &mut Report::default())
}
