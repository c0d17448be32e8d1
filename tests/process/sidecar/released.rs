//! Everything in earlier releases must still exist: CLI commands and options, fields of admin API documents, metrics
//! with their labels, access log fields. tests/fixtures/interfaces.py records them with the binary of each release and
//! the configuration below; later additions have their own tests.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    mesh::store::KEY,
    sidecar::fixtures::RELEASES,
    support::{
        App, Sidecar,
        authority::{Authority, CertDir},
        eventually, get,
        sidecar::{Directory, free_address, run, with},
    },
};

#[derive(Default, Deserialize)]
struct Released {
    command_line: BTreeMap<String, BTreeSet<String>>,
    documents: BTreeMap<String, BTreeSet<String>>,
    /// Metric names with their kind, or with `label` and the name of a label.
    metrics: BTreeSet<Vec<String>>,
    access_log: BTreeSet<String>,
}

/// Returns the interfaces of all releases together.
fn released() -> Released {
    let mut all = Released::default();
    for release in RELEASES {
        let path = format!("{}/tests/fixtures/{release}/interfaces.json", env!("CARGO_MANIFEST_DIR"));
        let text = fs::read_to_string(path).expect("the fixture's interfaces.json is readable");
        let one: Released = serde_json::from_str(&text).expect("interfaces.json matches `Released`");
        for (all, one) in [(&mut all.command_line, one.command_line), (&mut all.documents, one.documents)] {
            for (name, items) in one {
                all.entry(name).or_default().extend(items);
            }
        }
        all.metrics.extend(one.metrics);
        all.access_log.extend(one.access_log);
    }
    all
}

/// Collects all paths in a document, such as `.items[].name`.
fn paths(value: &Value, at: &str, into: &mut BTreeSet<String>) {
    match value {
        Value::Object(members) => {
            for (name, member) in members {
                let path = format!("{at}.{name}");
                paths(member, &path, into);
                into.insert(path);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| paths(item, &format!("{at}[]"), into)),
        _ => {}
    }
}

/// A sidecar that uses many features, has served requests and has stored data.
async fn busy_sidecar(directory: &Directory, tls: &CertDir, app: &App) -> Sidecar {
    let gossip = free_address().to_string();
    let config = json!({
        "service": {
            "name": "web", "address": app.endpoint(), "tags": { "version": "v1" }, "concurrency": { "limit": 4 },
        },
        "listeners": { "tcp": [{ "name": "db", "address": "127.0.0.1:0", "service": "db" }] },
        "services": {
            "api": { "endpoints": [{ "address": app.endpoint(), "tags": { "version": "v1" } }],
                "tls": { "mode": "disabled" } },
            "api-v2": { "endpoints": [app.endpoint()], "tls": { "mode": "disabled" } },
            "db": { "protocol": "tcp", "load_balancer": { "policy": "least_request" },
                "endpoints": [app.endpoint()], "tls": { "mode": "disabled" } },
            "idle": { "wait_for_instance": "100ms" },
        },
        "routes": [
            { "name": "idle", "match": { "path_prefix": "/idle" }, "service": "idle" },
            { "name": "all", "match": { "path_prefix": "/" }, "service": "api" },
        ],
        "intentions": { "rules": [{ "name": "a", "source": "*", "action": "allow" }] },
        "mesh": { "node": "n1", "bind": gossip, "join": [gossip], "gossip_key": KEY, "data_dir": directory.0.join("mesh") },
        "store": {
            "mode": "server", "bind": "127.0.0.1:0", "data_dir": directory.0.join("store"), "bootstrap_expect": 1,
        },
        "admin": { "metrics_address": free_address().to_string() },
    });
    let sidecar = Sidecar::start(with(json!({ "mtls": tls.mtls("permissive") }), config)).await;
    let admin = sidecar.admin().to_string();
    let route = directory.0.join("route.json");
    let entry = json!({ "name": "x", "match": { "path_prefix": "/x" }, "service": "api" });
    fs::write(&route, entry.to_string()).expect("the route file can be written");
    let route = route.display().to_string();
    eventually("the store accepts a write", async || {
        run(&["kv", "put", "a", "1", "--admin", &admin]).status.success().then_some(())
    })
    .await;
    let shared = run(&["routes", "put", "-f", &route, "--admin", &admin]);
    assert!(shared.status.success(), "{shared:?}");
    assert_eq!(get(sidecar.outbound(), "h", "/").await.status, 200);
    // The caller has no certificate; the log names the rule that denied it.
    assert_eq!(get(sidecar.inbound(), "h", "/").await.status, 403);
    // It waits in vain for an instance.
    assert_eq!(get(sidecar.outbound(), "h", "/idle").await.status, 503);
    let file = directory.0.join("rollout.json");
    let routes = json!({ "y": { "match": { "path_prefix": "/y" }, "service": "api" } });
    fs::write(&file, json!({ "routes": routes, "rollout": { "every": "1h" } }).to_string())
        .expect("the rollout file can be written");
    let apply = ["apply", "-f", file.to_str().expect("UTF-8"), "--owner", "team"];
    let canary = ["canary", "start", "api", "--to", "api-v2"];
    for (command, document) in [(apply, "/v1/rollouts"), (canary, "/v1/canaries")] {
        let started = run(&[&command[..], &["--admin", &admin, "--timeout", "30s"]].concat());
        assert!(started.status.success(), "{started:?}");
        eventually(&format!("{document} reports progress"), async || {
            sidecar.admin_json(document).await["items"][0]["progress"].is_object().then_some(())
        })
        .await;
    }
    sidecar
}

#[tokio::test]
async fn documents_metrics_and_logs_have_all_that_earlier_releases_had() {
    let (released, directory) = (released(), Directory::new());
    let tls = CertDir::for_service(&Authority::new("root"), "web");
    let app = App::with_body("here").await;
    let sidecar = busy_sidecar(&directory, &tls, &app).await;
    let mut missing = Vec::new();

    for (endpoint, fields) in &released.documents {
        let mut found = BTreeSet::new();
        paths(&sidecar.admin_json(endpoint).await, "", &mut found);
        missing.extend(
            fields.iter().filter(|field| !found.contains(*field)).map(|field| format!("{endpoint} {field}")),
        );
    }

    let text = sidecar.admin_get("/metrics").await.text();
    for metric in &released.metrics {
        let is_present = match metric.as_slice() {
            [name, label, value] if label == "label" => text.lines().any(|line| {
                let labels = line.strip_prefix(name.as_str()).and_then(|rest| rest.strip_prefix('{'));
                labels.is_some_and(|labels| labels.contains(&format!("{value}=\"")))
            }),
            words => text.contains(&format!("# TYPE {}\n", words.join(" "))),
        };
        if !is_present {
            missing.push(metric.join(" "));
        }
    }

    let logged = eventually("all requests are in the access log", async || {
        let lines = sidecar.access_log();
        [200, 403, 503]
            .iter()
            .all(|status| lines.iter().any(|line| line["status"] == *status))
            .then_some(lines)
    })
    .await;
    let is_logged = |field: &str| logged.iter().any(|line| line.get(field).is_some());
    missing.extend(released.access_log.iter().filter(|field| !is_logged(field)).cloned());
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn the_command_line_has_all_that_earlier_releases_had() {
    for (command, options) in released().command_line {
        let words: Vec<&str> = command.split_whitespace().chain(["--help"]).collect();
        let output = run(&words);
        let help = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "the released command `{command}` must still exist");
        for option in options {
            let is_named = |line: &str| line.split([' ', ',', '=', '[']).any(|word| word == option);
            assert!(
                help.lines().any(|line| is_named(line.trim_start())),
                "the released option `{command} {option}` must still exist"
            );
        }
    }
}
