//! Tests of `store.keyspaces`: levels, and valid combinations of numbers.

use std::time::Duration;

use outrigger::{
    config,
    store::{Keyspace, KeyspaceLevel, Spec},
};

use super::{findings_of, valid, with};

/// Returns the configuration of a server; `spaces` starts at column 14 of line 6.
fn text(spaces: &str) -> String {
    let key = "0123456789abcdef".repeat(4);
    with(&format!(
        "mesh: {{ node: web-1, gossip_key: {key}, data_dir: none }}\nstore: {{ mode: server, bind: '127.0.0.1:0', data_dir: none,\n  keyspaces: {spaces} }}\n"
    ))
}

fn keyspace(text: &str, name: &str) -> Option<Keyspace> {
    let store = valid(text).store?;
    store.keyspaces.for_key(&format!("{name}/key")).map(|(_, space)| space)
}

#[test]
fn the_quorum_defaults_to_a_majority_of_the_replicas() {
    let second = Duration::from_secs(1);
    let three = Spec { replicas: 3, reads: 2, writes: 2, read_timeout: second, write_timeout: second };
    let expected = Keyspace { level: KeyspaceLevel::Quorum, spec: three };
    assert_eq!(keyspace(&text("{ a: {} }"), "a"), Some(expected));
    let five = keyspace(&text("{ a: { replicas: 5, level: session, read_timeout: 50ms } }"), "a").unwrap();
    assert_eq!((five.spec.reads, five.spec.writes, five.level), (3, 3, KeyspaceLevel::Session));
    assert_eq!(five.spec.read_timeout, Duration::from_millis(50));
    let uneven = text("{ a: { quorum_reads: 3, quorum_writes: 1, level: eventual } }");
    let uneven = keyspace(&uneven, "a").unwrap();
    assert_eq!((uneven.spec.reads, uneven.spec.writes), (3, 1));
    // The keyspace is the part in front of the first slash.
    let store = valid(&text("{ a: {} }")).store.expect("the config has a `store` section");
    assert!(store.keyspaces.for_key("a").is_none() && store.keyspaces.for_key("ab/c").is_none());
}

#[test]
fn the_missing_numbers_of_a_keyspace_adapt_to_its_quorum() {
    for (keys, expected) in
        [("quorum_reads: 1", [3, 1, 3]), ("quorum_writes: 1", [3, 3, 1]), ("quorum_writes: 5", [5, 3, 5])]
    {
        let spec = keyspace(&text(&format!("{{ a: {{ {keys} }} }}")), "a").unwrap().spec;
        assert_eq!([spec.replicas, spec.reads, spec.writes], expected, "{keys}");
    }
}

#[test]
fn the_effective_keyspace_config_round_trips() {
    let text = text("{ a: { replicas: 5, quorum_writes: 4, write_timeout: 2s }, b: { level: eventual } }");
    let bundle = valid(&text);
    let effective = config::effective_yaml(&bundle);
    let key = "0123456789abcdef".repeat(4);
    let reloaded = valid(&effective.replace("gossip_key: '***'", &format!("gossip_key: {key}")));
    assert_eq!(reloaded.store.map(|store| store.keyspaces), bundle.store.map(|store| store.keyspaces));
}

#[test]
fn inconsistent_replica_and_quorum_counts_are_rejected() {
    for (spaces, codes) in [
        ("{ a: { quorum_reads: 1, quorum_writes: 2 } }", &["OR112"][..]),
        ("{ a: { replicas: 2, quorum_writes: 3 } }", &["OR112"]),
        ("{ a: { level: strong } }", &["OR109"]),
        ("{ a: { level: weak } }", &["OR109"]),
        ("{ a: { replicas: 8 } }", &["OR111"]),
        ("{ a: { read_timeout: 4s } }", &["OR111"]),
        ("{ routes: {} }", &["OR112"]),
        ("{ 'a b': {} }", &["OR112"]),
        ("{ a: { n: 3 } }", &["OR104"]),
    ] {
        let findings: Vec<String> = findings_of(&text(spaces));
        let actual: Vec<&str> = findings.iter().filter_map(|one| one.split(' ').next()).collect();
        assert_eq!(actual, codes, "{spaces}");
    }
}
