//! What a ConfigMap may contain.

use super::*;
use crate::gateway::entry::MAX_ENTRIES;
use outrigger_policy::authz::Intentions;
use outrigger_types::kubernetes::{account_name, port_name};

fn config_map(namespace: &str, name: &str, file: &str) -> Value {
    json!({ "metadata": { "namespace": namespace, "name": name }, "data": { "a.yaml": file } })
}

fn read(config_maps: &[Value]) -> Vec<Result<Entries, String>> {
    crate::gateway::rules(config_maps, &services(), "mesh", &BTreeMap::new())
        .into_iter()
        .map(|rules| rules.entries)
        .collect()
}

#[test]
fn entries_of_two_namespaces_with_the_same_names_stay_apart() {
    let file = "
intentions: { in: { name: in, source: shop.other, destination: web.NS, action: allow } }
ratelimits: { in: { rate: 5/s, destination: web.NS } }
policies: { api.NS_80: { slow_start: 1s } }
routes: { in: { match: { hosts: [api.NS_80] }, service: v1.NS_80, mirror: [{ service: web.NS }] } }
";
    let groups =
        read(&["prod", "test"].map(|namespace| config_map(namespace, "m", &file.replace("NS", namespace))));
    let groups: Vec<Entries> = groups.into_iter().map(Result::unwrap).collect();
    let keys: Vec<&str> = groups[0].keys().map(String::as_str).collect();
    assert_eq!(
        keys,
        ["intentions/prod/m/in", "policies/api.prod_80", "ratelimits/prod/m/in", "routes/prod/m/in"]
    );
    let Intentions::Configured(params) = Sidecar::new(&groups).config.directory.intentions else {
        panic!("no rules")
    };
    assert_eq!(params.rules.iter().map(|rule| &*rule.name).collect::<Vec<_>>(), ["prod/m/in"]);
}

#[test]
fn no_config_map_gives_out_an_identity() {
    let file =
        "tasks: { a: { issuer: 'https://id.example', audience: a, claims: { sub: a }, service: web.prod } }";
    for result in read(&[config_map("mesh", "m", file), config_map("prod", "m", file)]) {
        assert!(result.unwrap_err().contains("operator token"));
    }
}

#[test]
fn only_the_namespace_of_the_servers_may_affect_others() {
    let own = "match: { hosts: [api.prod_80] }";
    for file in [
        "intentions: { a: { source: x, action: deny } }",
        "intentions: { a: { source: x, action: deny, destination: '*.*' } }",
        "intentions: { a: { source: x, action: deny, destination: '*.test' } }",
        "ratelimits: { a: { rate: 1/h, destination: 'web.prod*.test' } }",
        "intentions: { a: { source: x, action: deny, destination: 'web.prod*' } }",
        "intentions: { a: { source: x, action: allow, destination: web.test } }",
        "intentions: { a: { source: x, action: allow, destination: web.preprod } }",
        "intentions: { a: { source: x, action: allow, destination: shortened_.prod } }",
        "intentions: { a: '{ source: x, action: allow, destination: web.test }' }",
        "ratelimits: { a: { rate: 1/h, only: { services: [web.prod] } } }",
        "policies: { '*': { timeout: 1s } }",
        "policies: { api.test_80: { slow_start: 1s } }",
        "routes: { a: { service: api.prod_80 } }",
        "routes: { a: { match: { hosts: [api.prod_80, api.test_80] }, service: api.prod_80 } }",
        "routes: { a: { match: { hosts: ['*.prod_80'] }, service: api.prod_80 } }",
        "routes: { a: { match: { hosts: [example.prod] }, service: api.prod_80 } }",
        &format!("routes: {{ a: {{ {own}, service: api.test_80 }} }}"),
        &format!("routes: {{ a: {{ {own}, service: api.prod_80, listeners: [public] }} }}"),
        &format!("routes: {{ a: {{ {own}, split: [{{ service: api.test_80, weight: 1 }}] }} }}"),
        &format!("routes: {{ a: {{ {own}, service: v1.prod_80, mirror: {{ service: billing }} }} }}"),
        &format!("routes: {{ a: {{ {own}, service: v1.prod_80, mirror: [{{ service: billing }}] }} }}"),
    ] {
        let results = read(&[config_map("mesh", "m", file), config_map("prod", "m", file)]);
        assert!(results[0].is_ok(), "{file}: {results:?}");
        let cause = results[1].as_ref().unwrap_err();
        assert!(
            cause.contains("outside of the namespace") || cause.ends_with("is missing"),
            "{file}: {cause}"
        );
    }
}

#[test]
fn a_pattern_as_destination_gets_the_namespace_of_its_config_map() {
    for (written, stored) in [("*", "*.prod"), ("batch-*", "batch-*.prod"), ("a.b*.prod", "a.b*.prod")] {
        let file = format!(
            "{{ intentions: {{ a: {{ source: '*.test', action: allow, destination: '{written}' }} }}, \
             ratelimits: {{ a: {{ rate: 1/s, destination: '{written}' }} }} }}"
        );
        for (key, text) in read(&[config_map("prod", "m", &file)]).remove(0).unwrap() {
            let record = outrigger_config::Record::from_key(&key, text.into()).unwrap();
            assert_eq!(record.field("destination").as_deref(), Some(stored), "{key}");
        }
    }
}

#[test]
fn a_source_that_allows_without_a_namespace_is_pointed_out() {
    for (source, action, is_named) in
        [("batch-*", "allow", true), ("batch-*", "deny", false), ("*.*", "allow", false)]
    {
        let file =
            format!("intentions: {{ a: {{ source: '{source}', action: {action}, destination: web.prod }} }}");
        let rules =
            crate::gateway::rules([&config_map("prod", "m", &file)], &services(), "mesh", &BTreeMap::new());
        assert_eq!(rules[0].remark.is_some(), is_named, "{source} {action}");
    }
}

#[test]
fn a_key_in_the_wrong_kind_of_policy_is_pointed_out() {
    for (policy, is_named) in [
        ("api.prod_80: { slow_start: 1s }", false),
        ("api.prod: { slow_start: 1s }", true),
        ("api.prod: { egress: { hosts: [example.com] } }", false),
    ] {
        let config_map = config_map("prod", "m", &format!("policies: {{ {policy} }}"));
        let rules = crate::gateway::rules([&config_map], &services(), "mesh", &BTreeMap::new());
        assert!(rules[0].entries.is_ok() && rules[0].remark.is_some() == is_named, "{rules:?}");
    }
}

#[test]
fn an_invalid_file_is_refused_with_its_cause_and_the_others_stay() {
    let rule = "source: x, action: allow, destination: web.prod";
    let many: String = (0..=MAX_ENTRIES).map(|at| format!("r{at}: {{ {rule} }}, ")).collect();
    let good = config_map("prod", "z", &format!("intentions: {{ a: {{ {rule} }} }}"));
    for (file, cause) in [
        ("intentions: {".to_owned(), "a.yaml:1"),
        ("rollout: {}".to_owned(), "`rollout`"),
        (format!("intentions: {{ a: {{ {rule}, rol: x }} }}"), "a.yaml: `intentions/a`: unknown key `rol`"),
        (format!("intentions: {{ a: '{{ {rule}, destination: web.test }}' }}"), "valid YAML"),
        (format!("intentions: {{ {many} }}"), "more than 250"),
        (
            r#"routes: { a: '{ match: { hosts: ["api.prod\x5f80"] }, service: web.prod }' }"#.to_owned(),
            "escapes",
        ),
    ] {
        let results = read(&[config_map("prod", "m", &file), good.clone()]);
        assert!(results[0].as_ref().unwrap_err().contains(cause) && results[1].is_ok(), "{results:?}");
    }
}

#[test]
fn what_a_refused_config_map_keeps_counts_for_its_namespace() {
    let kept = (0..MAX_ENTRIES).map(|at| (format!("intentions/{at}"), String::new())).collect();
    let stored = BTreeMap::from([("kubernetes/rules/prod/broken".to_owned(), kept)]);
    let new =
        config_map("prod", "a", "intentions: { a: { source: x, action: deny, destination: web.prod } }");
    let results =
        crate::gateway::rules([&new, &config_map("prod", "broken", "{")], &services(), "mesh", &stored);
    assert!(results[0].entries.as_ref().unwrap_err().contains("more than 250"));
}

#[test]
fn a_service_has_one_policy_and_the_servers_namespace_comes_first() {
    let file = "policies: { api.prod_80: { slow_start: 1s } }";
    let mut newer = config_map("mesh", "m", file);
    newer["metadata"]["creationTimestamp"] = json!("2030-01-01T00:00:00Z");
    let results = read(&[newer, config_map("prod", "m", file)]);
    assert_eq!(results[0], Err("`policies/api.prod_80` is already in the ConfigMap `mesh/m`".to_owned()));
    assert!(results[1].is_ok());
}

#[test]
fn long_names_are_shortened_as_in_the_mesh() {
    let long = "l".repeat(63);
    let port = port_name(&long, "prod", 80);
    let file = format!(
        "{{ intentions: {{ a: {{ source: {long}.shop, action: allow, destination: {long}.prod }} }}, \
         routes: {{ a: {{ match: {{ hosts: [{port}] }}, service: {port} }} }} }}"
    );
    let entries = read(&[config_map("prod", "m", &file)]).remove(0).unwrap();
    assert!(entries["intentions/prod/m/a"].contains(&account_name(&long, "prod")));
    assert!(entries["intentions/prod/m/a"].contains(&account_name(&long, "shop")));
    let whole = read(&[config_map("prod", "m", &file.replace(&port, &format!("{long}.prod_80")))]).remove(0);
    assert!(whole.unwrap_err().contains(&port));
    assert!(read(&[config_map("test", "m", &file.replace(".prod", ".test"))])[0].is_err());
}
