//! The settings that a new member takes over from the server that admits it.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Config, ProcessEnvironment, effective::document, parse::parse};
use outrigger_types::CollectMap as _;

/// Returns the keys of `config` that must be the same in a mesh and differ from their defaults, by JSON pointer. None of
/// them is secret.
pub fn common_settings(config: &Config) -> BTreeMap<String, Value> {
    let own = document(config);
    let defaults = parse("defaults", DEFAULTS, &ProcessEnvironment).map(|(config, _)| document(&config));
    let defaults = defaults.unwrap_or_default();
    let changed = POINTERS.iter().filter(|pointer| own.pointer(pointer) != defaults.pointer(pointer));
    changed.filter_map(|pointer| Some(((*pointer).to_owned(), own.pointer(pointer)?.clone()))).collect_map()
}

/// The JSON pointer of the keys for which backups are encrypted.
pub const BACKUP_RECIPIENTS: &str = "/store/backup_recipients";

const POINTERS: [&str; 12] = [
    BACKUP_RECIPIENTS,
    "/mesh/cluster",
    "/mesh/profile",
    "/mtls/ca/leaf_ttl",
    "/mtls/ca/renew_after_expiry",
    "/store/allow",
    "/store/servers",
    "/store/keyspaces",
    "/store/election_timeout",
    "/store/heartbeat",
    "/store/dead_after",
    "/store/stable_after",
];

/// A server with nothing but the required keys.
const DEFAULTS: &str = r#"
version: 1
service: { name: a, address: "127.0.0.1:8080" }
mesh: { node: a, data_dir: none, gossip_key: "0000000000000000000000000000000000000000000000000000000000000000" }
store: { mode: server, data_dir: none }
mtls: { ca: { mode: builtin, authority: { dir: /a } } }
"#;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_changed_settings_of_the_whole_mesh_are_passed_on() {
        let text = DEFAULTS
            .replace("node: a,", "node: b, profile: wan,")
            .replace("mode: server,", "mode: server, allow: [web],");
        let (config, _) = parse("test", &text, &ProcessEnvironment).unwrap();
        assert_eq!(
            json!(common_settings(&config)),
            json!({ "/mesh/profile": "wan", "/store/allow": ["web"] })
        );
    }
}
