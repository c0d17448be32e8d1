//! The keys of a service that a shared policy may set. Address and protocol can only be set in the file.

use super::{Record, RecordKind};
use crate::{
    codes,
    report::{Report, error},
    sections::{process::DEFAULTS, services::CLUSTER},
    tree::{Content, Node},
};

/// The name of the policy that is the default of the mesh.
pub const ALL_SERVICES: &str = "*";

/// Keys of a service that shared policies cannot set: its address, its protocol and the identity for connections.
const FILE_ONLY_KEYS: [&str; 9] = [
    "endpoints",
    "dns",
    "dns_refresh",
    "instances_of",
    "subset",
    "protocol",
    "tls",
    "send_proxy_protocol",
    "host_header",
];

pub(super) const EGRESS: &str = "egress";
pub(super) const CONCURRENCY: &str = "concurrency";
/// Keys of a policy that the sidecars of its service apply, not those of the callers.
pub(super) const INSTANCE_KEYS: [&str; 2] = [EGRESS, CONCURRENCY];

impl Record {
    /// Whether this is the policy of one service, and has nothing for its callers.
    pub(super) fn is_only_for_instances(&self) -> bool {
        let keys =
            if self.kind == RecordKind::Policy && !self.is_default() { self.keys() } else { Vec::new() };
        !keys.is_empty() && keys.iter().all(|key| INSTANCE_KEYS.contains(&key.as_str()))
    }
}

/// Returns whether shared policies can set this key of a service.
pub fn is_policy(key: &str) -> bool {
    !FILE_ONLY_KEYS.contains(&key)
}

/// Checks everything that does not depend on the file.
pub(super) fn check(record: &Record, node: &Node, report: &mut Report) {
    let Content::Map(entries) = &node.content else {
        error(codes::RECORD, node.span, format!("expected keys of a service, found {}", node.type_name()))
            .help("for example `circuit_breaker: { consecutive_errors: 5 }`")
            .add_to(report);
        return;
    };
    for entry in entries.iter().filter(|entry| !is_policy(&entry.key)) {
        error(codes::RECORD, entry.key_span, format!("`{}` cannot be set in a shared policy", entry.key))
            .label("can only be set in files")
            .help("a policy cannot change the address or the protocol of a service")
            .add_to(report);
    }
    // It names files of the caller's machine, and could turn off the proof of who answers.
    if let Some(entry) = node.get("health_check").and_then(|check| check.entry("tls")) {
        error(codes::RECORD, entry.key_span, "`health_check.tls` cannot be set in a shared policy")
            .label("can only be set in files")
            .add_to(report);
    }
    let has_no_default = |key: &str| {
        is_policy(key) && CLUSTER.section.known.contains(&key) && !DEFAULTS.section.known.contains(&key)
    };
    for entry in entries.iter().filter(|entry| record.is_default() && has_no_default(&entry.key)) {
        error(codes::RECORD, entry.key_span, format!("`{}` cannot be set for all services", entry.key))
            .label("depends on the application")
            .help("set it in the policy of each service that needs it")
            .add_to(report);
    }
}
