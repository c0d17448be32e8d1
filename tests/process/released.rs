//! Everything in the first release must still exist: CLI commands and options, fields of admin API documents, metrics
//! with their labels, access log fields. released.json was created with that release and the configuration below; later
//! additions have their own tests.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    store::KEY,
    support::{
        App, Sidecar,
        authority::{Authority, CertDir},
        eventually, get,
        sidecar::{Directory, free_address, run, with},
    },
};

#[derive(Deserialize)]
struct Released {
    command_line: BTreeMap<String, Vec<String>>,
    documents: BTreeMap<String, Vec<String>>,
    /// Metric names with their kind, or with `label` and the name of a label.
    metrics: Vec<Vec<String>>,
    access_log: Vec<String>,
}

fn released() -> Released {
    serde_json::from_str(include_str!("../fixtures/4cb80de/interfaces.json")).expect("released.json matches the `Released` struct")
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
        "service": { "name": "web", "address": app.endpoint() },
        "listeners": { "tcp": [{ "name": "db", "address": "127.0.0.1:0", "service": "db" }] },
        "services": {
            "api": { "endpoints": [app.endpoint()], "tls": { "mode": "disabled" } },
            "db": { "protocol": "tcp", "endpoints": [app.endpoint()], "tls": { "mode": "disabled" } },
        },
        "routes": [{ "name": "all", "match": { "path_prefix": "/" }, "service": "api" }],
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
    sidecar
}

#[tokio::test]
async fn documents_metrics_and_logs_have_all_that_the_first_release_had() {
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

    let logged = eventually("both requests are in the access log", async || {
        let lines = sidecar.access_log();
        [200, 403].iter().all(|status| lines.iter().any(|line| line["status"] == *status)).then_some(lines)
    })
    .await;
    let is_logged = |field: &str| logged.iter().any(|line| line.get(field).is_some());
    missing.extend(released.access_log.iter().filter(|field| !is_logged(field)).cloned());
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn the_command_line_has_all_that_the_first_release_had() {
    for (command, options) in released().command_line {
        let words: Vec<&str> = command.split_whitespace().chain(["--help"]).collect();
        let output = run(&words);
        let help = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "the released command `{command}` must still exist");
        for option in options {
            let is_named = |line: &str| line.split([' ', ',', '=']).any(|word| word == option);
            assert!(
                help.lines().any(|line| is_named(line.trim_start())),
                "the released option `{command} {option}` must still exist"
            );
        }
    }
}
