//! The configuration that a machine will have, before a server has told it its name, its keys and its part in the mesh.

use std::{collections::BTreeMap, net::Ipv4Addr};

use super::{
    file::{ConfigFile, GOSSIP_KEY},
    machine::{Machine, PodRole},
};
use outrigger_authority::joining::{Role, Settings};
use outrigger_identity::ServerAddress;
use outrigger_types::OperatorKey;

/// Whether `machine` is a server in Kubernetes. No other machine knows its part before it has joined.
pub(super) fn is_server(machine: &Machine) -> bool {
    machine.pod.as_ref().is_some_and(|pod| matches!(pod.role, PodRole::Server { .. }))
}

/// Returns the text, with placeholders for what a server decides. It refers to no file that does not exist yet.
pub(super) fn text(machine: &Machine) -> String {
    let any_key = "0".repeat(64);
    let settings = Settings {
        service: "unknown".to_owned(),
        node: "unknown".to_owned(),
        trust_domain: "unknown".to_owned(),
        seeds: vec!["unknown:1".to_owned()],
        servers: vec!["unknown:1".to_owned()],
        operator_key: OperatorKey::from_token(&any_key).map(|key| key.to_string()),
        role: if is_server(machine) { Role::Server } else { Role::Client },
        encrypts_store: false,
        common: BTreeMap::new(),
        tags: BTreeMap::new(),
    };

    let layout = machine.layout();
    let ip = machine.address.as_ref().and_then(ServerAddress::ip).unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let text = ConfigFile { settings: &settings, machine, layout: &layout, ip }.text("");
    text.replace(&format!("${{file:{}}}", layout.config.join(GOSSIP_KEY).display()), &any_key)
}
