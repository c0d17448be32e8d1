//! Keeps the list of everything that expires complete. Each end in the code and each key that may name one must be assigned to
//! a kind of that list here, or have a reason why nobody needs a warning.

use std::{collections::BTreeSet, fs};

use outrigger::identity::Expiring::{self, *};
use serde_json::Value;

use super::{assert_clean, root, sources};

/// The kinds that warn of it, or why none does.
type Coverage = Result<&'static [Expiring], &'static str>;

const CHAIN: Coverage = Ok(&[Certificate, Intermediate, Root]);
const OWN_CHAIN: Coverage = Ok(&[Identity, Intermediate, Root]);
const ROOTS: Coverage = Ok(&[Root]);
const NO_END: Coverage = Err("a key or a secret has no end");
const MEANT: Coverage = Err("it is meant to end");

/// By the end of their path in the configuration.
const KEYS: &[(&str, Coverage)] = &[
    ("tls.certificates.cert_file", CHAIN),
    ("services.tls.cert_file", CHAIN),
    ("health_check.tls.cert_file", CHAIN),
    ("store.etcd.tls.cert", CHAIN),
    ("mtls.ca.cert_file", OWN_CHAIN),
    ("mtls.ca.leaf_ttl", Ok(&[Identity])),
    ("mtls.ca.ca_file", ROOTS),
    ("mtls.federates_with", ROOTS),
    ("services.tls.ca_file", ROOTS),
    ("health_check.tls.ca_file", ROOTS),
    ("store.etcd.tls.ca", ROOTS),
    ("intentions.jwt.ca_file", ROOTS),
    ("telemetry.tracing.export.ca_file", ROOTS),
    ("mtls.ca.crl_file", Ok(&[RevocationList])),
    ("mtls.ca.renew_after_expiry", Ok(&[AbsentMachine])),
    ("mtls.ca.token_file", Ok(&[Invitation])),
    ("key_file", NO_END),
    ("jwt.jwks_file", NO_END),
    ("jwt.secret_file", NO_END),
    ("idempotency.ttl", MEANT),
    ("session_affinity.ttl", MEANT),
];

/// By their files and names.
const FIELDS: &[(&str, Coverage)] = &[
    ("src/base/identity/ca/deadlines.rs ends", Ok(&[Invitation, AbsentMachine, Operator])),
    ("src/base/identity/ca/issue.rs not_after", Ok(&[Identity])),
    ("src/base/identity/ca/state.rs expires_at", Ok(&[Invitation])),
    ("src/base/identity/ca/state.rs next_update", Ok(&[RevocationList])),
    ("src/base/identity/ca/state.rs not_after", Ok(&[Identity, Root, AbsentMachine])),
    ("src/base/identity/ca/status.rs not_after", ROOTS),
    ("src/base/identity/certificate.rs not_after", Ok(&[Identity])),
    ("src/base/identity/inspect.rs not_after", Err("it is only displayed")),
    ("src/base/identity/material.rs valid_until", Ok(&[Identity, Intermediate])),
    ("src/base/identity/validity.rs not_after", Ok(&[Certificate, Intermediate, Root, RevocationList])),
    ("src/mesh/trust/core/meetings.rs not_after", Ok(&[Identity])),
    ("src/mesh/trust/core/record.rs not_after", Err("a ban ends with its certificate")),
    ("src/sidecar/certificates/lib.rs not_after", Ok(&[Identity])),
];

#[test]
fn each_key_that_may_name_something_that_expires_is_on_the_list() {
    let mut paths = BTreeSet::new();
    add_paths(&outrigger::config::json_schema(), "", &mut paths);
    let may_expire = |path: &&String| {
        let mut words = path.rsplit('.').next().unwrap_or_default().split('_');
        let is_telling = |word| ["file", "ttl", "expiry", "cert", "crl", "federates"].contains(&word);
        path.ends_with(".tls.ca") || words.any(is_telling)
    };
    assert_covered(&paths.iter().filter(may_expire).cloned().collect(), KEYS);
}

#[test]
fn each_end_in_the_code_about_identities_is_on_the_list() {
    let mut fields = BTreeSet::new();
    let crates = ["identity", "trust", "authority", "certificates", "kubernetes"];
    for file in sources().iter().filter(|file| crates.contains(&file.module())) {
        for (name, kind) in file.code.lines().filter_map(|line| line.strip_suffix(',')?.split_once(": ")) {
            let name = name.rsplit(' ').next().unwrap_or_default();
            let is_end = ["not_after", "expires", "next_update", "valid_until", "ends"];
            let is_time =
                ["Stamp", "SystemTime"].contains(&kind.trim_start_matches("Option<").trim_end_matches('>'));
            if is_time && is_end.iter().any(|word| name.starts_with(word)) {
                fields.insert(format!("{} {name}", file.path));
            }
        }
    }
    assert_covered(&fields, FIELDS);
}

#[test]
fn each_kind_has_a_source_a_row_in_the_manual_and_a_case_of_an_alert() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("read a file of the repository");
    let (manual, metrics) = (read("docs/reference/certificates.md"), read("docs/reference/metrics.md"));
    let series = metrics.lines().find(|line| line.contains(METRIC)).expect("the metric");
    let cases = read("deploy/prometheus/rules.test.yaml");
    for kind in Expiring::ALL {
        assert!(
            KEYS.iter().chain(FIELDS).any(|(_, kinds)| kinds.is_ok_and(|kinds| kinds.contains(&kind))),
            "{kind}"
        );
        assert!(
            manual.contains(&format!("\n| `{kind}` |")) && series.contains(&format!("`{kind}`")),
            "{kind}"
        );
        let label = format!("kind=\"{kind}\"");
        assert!(cases.lines().any(|line| line.contains(METRIC) && line.contains(&label)), "{kind}");
    }
}

fn assert_covered(found: &BTreeSet<String>, table: &[(&str, Coverage)]) {
    let new = found.iter().filter(|one| !table.iter().any(|(end, _)| one.ends_with(end)));
    let gone = table.iter().filter(|(end, _)| !found.iter().any(|one| one.ends_with(end)));
    let new = new.map(|one| format!("{one}: let it warn, and add it to tests/architecture/expiring.rs"));
    assert_clean(&new.chain(gone.map(|(end, _)| format!("{end} no longer exists"))).collect::<Vec<_>>());
}

/// Adds the paths of all keys in a JSON Schema.
fn add_paths(schema: &Value, prefix: &str, paths: &mut BTreeSet<String>) {
    schema.as_array().into_iter().flatten().for_each(|part| add_paths(part, prefix, paths));
    for (name, part) in schema.as_object().into_iter().flatten() {
        let Some(keys) = part.as_object().filter(|_| name == "properties") else {
            add_paths(part, prefix, paths);
            continue;
        };
        for (key, value) in keys {
            paths.insert(format!("{prefix}{key}"));
            add_paths(value, &format!("{prefix}{key}."), paths);
        }
    }
}

const METRIC: &str = "outrigger_expiring_timestamp_seconds";
