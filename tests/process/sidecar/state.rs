//! History and reverts of the shared configuration with the CLI, through a server of the store and through a client.
//! src/sidecar/admin/state/ has tests of the details.

use serde_json::{Value, json};

use crate::{
    mesh::store::Trio,
    support::{
        App, Client, Sidecar, eventually,
        sidecar::{Directory, free_address, run, with},
    },
};

const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
/// Lets a command wait for the confirmations of stalled sidecars, too. It returns as soon as it has all.
pub(crate) const WAIT: [&str; 2] = ["--wait", "8s"];

/// A server with its own store, and a client of that store.
pub(crate) struct Pair {
    pub(crate) server: Sidecar,
    pub(crate) client: Sidecar,
    pub(crate) folder: Directory,
}

impl Pair {
    pub(crate) async fn start(overrides: Value) -> Self {
        let (folder, gossip) = (Directory::new(), free_address().to_string());
        let mesh = |name: &str, bind: &str, join: &[&str], data: String| {
            let settings = json!({ "node": name, "bind": bind, "join": join, "data_dir": data });
            with(json!({ "gossip_key": KEY, "profile": "local" }), settings)
        };
        let subdir = |name: &str| folder.0.join(name).display().to_string();
        let store = json!({
            "mode": "server", "bind": "127.0.0.1:0", "bootstrap_expect": 1, "data_dir": subdir("store"),
        });
        let server = json!({ "mesh": mesh("server", &gossip, &[], subdir("mesh")), "store": store });
        let client = json!({
            "mesh": mesh("client", "127.0.0.1:0", &[&gossip], "none".into()),
            "store": { "bind": "127.0.0.1:0" },
        });
        let server = Sidecar::start(with(server, overrides.clone())).await;
        let client = Sidecar::start(with(client, overrides)).await;
        let pair = Self { server, client, folder };
        for node in [&pair.server, &pair.client] {
            eventually("a store", async || {
                (outrigger(node, &["kv", "get", "nothing"]).0 == Some(5)).then_some(())
            })
            .await;
        }
        pair
    }

    /// Writes a route with the CLI; returns the revision.
    pub(crate) fn route(&self, name: &str, service: &str) -> u64 {
        let file = self.folder.0.join("route.yaml");
        std::fs::write(&file, format!("name: {name}\nservice: {service}\n"))
            .expect("the temp file must be writable");
        let file = file.display().to_string();
        let (code, output) = outrigger(&self.client, &["routes", "put", "-f", &file, "-o", "json"]);
        assert_eq!(code, Some(0), "{output}");
        // A warning may follow the document, if the route hides another.
        let document = output.split("\nwarning: ").next().unwrap_or_default();
        parse_json(document)["revision"].as_u64().expect("a revision")
    }
}

/// Runs `outrigger` against `sidecar`; returns the exit code and the output.
pub(crate) fn outrigger(sidecar: &Sidecar, arguments: &[&str]) -> (Option<i32>, String) {
    let admin = sidecar.admin().to_string();
    let output = run(&[arguments, &["--admin", &admin, "--timeout", "10s"]].concat());
    let text = [&output.stdout[..], &output.stderr].map(String::from_utf8_lossy).concat();
    (output.status.code(), text)
}

/// Waits until `sidecar` reports that `count` sidecars have applied the latest shared configuration.
pub(crate) async fn until_current(sidecar: &Sidecar, count: usize) {
    eventually(&format!("{count} sidecars are listed as current"), async || {
        let output = outrigger(sidecar, &["state", "sidecars", "-o", "json"]).1;
        let list: Value = serde_json::from_str(&output).ok()?;
        let items = list["items"].as_array()?;
        (items.len() == count && items.iter().all(|item| item["state"] == "current")).then_some(())
    })
    .await;
}

pub(crate) fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error} in {text}"))
}

#[tokio::test]
async fn service_policies_and_limits_are_shared_through_the_store() {
    let app = App::with_body("v1").await;
    let pair = Pair::start(json!({
        "service": { "address": app.endpoint() },
        "services": { "v1": { "endpoints": [app.endpoint()] } },
        "routes": [{ "name": "shop", "service": "v1" }],
    }))
    .await;
    let put = |kind: &str, name: &str, text: &str| {
        let file = pair.folder.0.join("entry.yaml");
        std::fs::write(&file, text).expect("the temp file must be writable");
        outrigger(&pair.client, &[kind, "put", name, "-f", &file.display().to_string()])
    };
    let cookie = async |node: &Sidecar| {
        let response = Client::connect(node.outbound()).await.get("shop", "/").await;
        response.field("set-cookie").is_some_and(|field| field.starts_with("shared="))
    };

    assert!(!cookie(&pair.server).await);
    let (code, output) = put("policies", "v1", "session_affinity: { cookie: shared }\n");
    assert_eq!(code, Some(0), "{output}");
    for node in [&pair.server, &pair.client] {
        eventually("the policy is applied", async || cookie(node).await.then_some(())).await;
        // The list is published after the workers have the change.
        eventually("the policy is listed", async || {
            let (_, list) = outrigger(node, &["policies", "ls"]);
            (list.contains("session_affinity") && list.contains("store@")).then_some(())
        })
        .await;
    }
    // Invalid entries are not written.
    assert_eq!(put("policies", "v1", "endpoints: [127.0.0.1:1]\n").0, Some(3));
    assert_eq!(put("policies", "v1", "session_afinity: { cookie: shared }\n").0, Some(3));
    assert_eq!(put("ratelimits", "all", "rate: often\n").0, Some(3));

    let inbound = async || Client::connect(pair.server.inbound()).await.get("web", "/").await.status;
    assert_eq!(inbound().await, 200);
    assert_eq!(put("ratelimits", "all", "rate: 1/h\n").0, Some(0));
    eventually("the rate limit is applied", async || (inbound().await == 429).then_some(())).await;
    eventually("the rate limit is listed", async || {
        let (_, list) = outrigger(&pair.server, &["ratelimits", "ls"]);
        (list.contains("all") && list.contains("1/h")).then_some(())
    })
    .await;
    assert_eq!(outrigger(&pair.client, &["ratelimits", "rm", "all"]).0, Some(0));
    eventually("the rate limit is removed", async || (inbound().await == 200).then_some(())).await;

    // An invalid entry that was written with `kv` is rejected by the sidecars, and the others apply.
    let written = outrigger(&pair.client, &["kv", "put", "policies/v1", "{ limits: many }"]);
    assert_eq!(written.0, Some(0), "{}", written.1);
    eventually("the invalid policy is listed as rejected", async || {
        let (_, list) = outrigger(&pair.server, &["policies", "ls"]);
        list.contains("rejected entries").then_some(())
    })
    .await;
    assert_eq!(response_body(&pair.server).await, "v1");
    assert!(!cookie(&pair.server).await);
}

#[tokio::test]
async fn a_sidecar_reads_and_serves_its_own_write_immediately() {
    let (one, two) = (App::with_body("v1").await, App::with_body("v2").await);
    let pair = Pair::start(json!({
        "services": { "v1": { "endpoints": [one.endpoint()] }, "v2": { "endpoints": [two.endpoint()] } },
        "routes": [{ "name": "shop", "service": "v1" }],
    }))
    .await;
    for node in [&pair.server, &pair.client] {
        for round in 0..5 {
            for service in ["v2", "v1"] {
                let file = pair.folder.0.join("route.yaml");
                std::fs::write(&file, format!("name: shop\nservice: {service}\n"))
                    .expect("the temp file must be writable");
                let (code, output) =
                    outrigger(node, &["routes", "put", "-f", &file.display().to_string(), "-o", "json"]);
                assert!(code == Some(0) && !output.contains("pending"), "{output}");
                assert_eq!(response_body(node).await, service, "round {round}");
                let (_, list) = outrigger(node, &["routes", "ls", "-o", "json"]);
                // The warning about the moved requests follows, from standard error.
                let written = output.split("\nwarning: ").next().unwrap_or_default();
                assert_eq!(
                    parse_json(&list)["items"][0]["revision"],
                    parse_json(written)["revision"],
                    "{list}"
                );
            }
            assert_eq!(outrigger(node, &["routes", "rm", "shop"]).0, Some(0));
            let (_, list) = outrigger(node, &["routes", "ls", "-o", "json"]);
            assert_eq!(parse_json(&list)["items"][0]["from"], "file", "{list}");
        }
    }
}

#[tokio::test]
#[ignore = "full level: waits for a lease to expire"]
async fn a_lease_is_renewed_from_the_cli_and_revoking_it_deletes_its_key() {
    let pair = Pair::start(json!({})).await;
    let kv = |arguments: &[&str]| outrigger(&pair.client, &[&["kv"], arguments].concat());
    let (code, granted) = kv(&["lease", "grant", "1h"]);
    assert_eq!(code, Some(0), "{granted}");
    let lease = granted.trim();
    assert_eq!(kv(&["put", "leader", "me", "--lease", lease, "--cas", "0"]).0, Some(0));
    let renewed = kv(&["lease", "keep-alive", lease, "--once"]);
    assert_eq!(renewed, (Some(0), format!("lease {lease} renewed for 1h\n")));
    assert_eq!(outrigger(&pair.server, &["kv", "get", "leader"]), (Some(0), "me\n".to_owned()));
    assert_eq!(kv(&["lease", "revoke", lease]), (Some(0), "1 key removed\n".to_owned()));
    assert_eq!(kv(&["get", "leader"]).0, Some(5));
    assert_eq!(kv(&["lease", "keep-alive", lease]).0, Some(5));
    assert_eq!(kv(&["lease", "revoke", lease]).0, Some(5));
    assert_eq!(kv(&["put", "leader", "me", "--lease", lease]).0, Some(5));
    assert_eq!(kv(&["lease", "grant", "1ms"]).0, Some(1));

    // A lease that is not kept alive expires, and its key is deleted.
    let (_, granted) = kv(&["lease", "grant", "5s"]);
    assert_eq!(kv(&["put", "leader", "me", "--lease", granted.trim()]).0, Some(0));
    eventually("the lease expires and its key is deleted", async || {
        (kv(&["get", "leader"]).0 == Some(5)).then_some(())
    })
    .await;
}

async fn response_body(sidecar: &Sidecar) -> String {
    Client::connect(sidecar.outbound()).await.get("shop", "/").await.text()
}

async fn until_routed_to(sidecar: &Sidecar, app: &str) {
    eventually("the route is applied", async || (response_body(sidecar).await == app).then_some(())).await;
}

#[tokio::test]
async fn a_bad_route_change_is_found_in_the_history_and_rolled_back() {
    let apps = [App::with_body("v1").await, App::with_body("v2").await];
    let pair = Pair::start(json!({
        "services": {
            "v1": { "endpoints": [apps[0].endpoint()] },
            "v2": { "endpoints": [apps[1].endpoint()] },
        },
    }))
    .await;
    let good = pair.route("shop", "v1");
    let bad = pair.route("shop", "v2");
    until_routed_to(&pair.server, "v2").await;

    for node in [&pair.server, &pair.client] {
        let (code, state) = outrigger(node, &["state", "at", &good.to_string()]);
        let expected = format!("# revision {good}\nroutes:\n  shop:\n    name: shop\n    service: v1\n");
        assert_eq!((code, state), (Some(0), expected));
        let (_, log) = outrigger(node, &["state", "log", "-o", "json"]);
        let log = parse_json(&log);
        assert_eq!(
            (&log["items"][0]["key"], &log["items"][0]["revision"]),
            (&json!("routes/shop"), &bad.into())
        );
        let (code, diff) = outrigger(node, &["state", "diff", &good.to_string(), &bad.to_string()]);
        assert!(code == Some(0) && diff.contains("changed routes/shop\n"), "{diff}");
        assert!(
            diff.contains("  - service: v1\n  + service: v2\n") && diff.contains(" via node/client\n"),
            "{diff}"
        );
    }
    // Selected by the time of the change, and by its age.
    let (_, log) = outrigger(&pair.client, &["state", "log", "-n", "1", "-o", "json"]);
    let time = parse_json(&log)["items"][0]["at"].as_str().expect("a time").to_owned();
    let (_, state) = outrigger(&pair.client, &["state", "at", &time, "-o", "json"]);
    assert_eq!(parse_json(&state)["revision"], bad);
    assert_eq!(outrigger(&pair.client, &["state", "at", "1h"]).1, "# revision 0\n");

    let revert = |extra_args: &[&str]| {
        outrigger(&pair.client, &[&["state", "revert", &good.to_string()], extra_args].concat())
    };
    let (code, output) = revert(&["--dry-run"]);
    assert!(code == Some(0) && output.contains(&format!("current revision {bad}")), "{output}");
    assert_eq!(response_body(&pair.server).await, "v2");
    // The entries have changed since the given revision.
    assert_eq!(revert(&["--cas", &good.to_string()]).0, Some(7));
    let (code, output) = revert(&["--only", "routes/shop", "--cas", &bad.to_string()]);
    assert!(code == Some(0) && output.contains(&format!("revision {}", bad + 1)), "{output}");
    until_routed_to(&pair.server, "v1").await;
    until_routed_to(&pair.client, "v1").await;

    assert_eq!(outrigger(&pair.client, &["state", "at", "999"]).0, Some(5));
    assert_eq!(revert(&["--only", "routes/none"]).0, Some(5));
    assert_eq!(outrigger(&pair.client, &["state", "at", "yesterday"]).0, Some(2));
}

/// Writes so many other keys that the history loses all earlier changes.
async fn overflow_history(sidecar: &Sidecar) {
    for round in 0..80 {
        let put =
            |key: usize| json!({ "put": { "key": format!("noise/{key}"), "value": round.to_string() } });
        let body = json!({ "then": (0..128).map(put).collect::<Vec<_>>() });
        // On a busy machine there may be an election.
        eventually("the transaction succeeds", async || {
            let response = sidecar.admin_request("POST", "/v1/kv", &body.to_string()).await?;
            (response.status == 200).then_some(())
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn the_history_of_shared_configuration_survives_many_unrelated_writes() {
    let mut trio = Trio::start().await;
    let route = |node: &Sidecar, service: &str| {
        let folder = Directory::new();
        let file = folder.0.join("route.yaml").display().to_string();
        std::fs::write(&file, format!("name: shop\nservice: {service}\n"))
            .expect("the temp file must be writable");
        let (code, output) =
            outrigger(node, &["routes", "put", "-f", &file, "--force", "--wait", "0s", "-o", "json"]);
        assert_eq!(code, Some(0), "{output}");
        // Warnings about the entry follow the document.
        let (document, _) = output.split_once("\n}\n").expect("a document");
        parse_json(&format!("{document}}}"))["revision"].as_u64().expect("a revision")
    };
    let first = route(trio.node(0), "v1");
    let (_, log) = outrigger(trio.node(0), &["state", "log", "-o", "json"]);
    let time = parse_json(&log)["items"][0]["at"].as_str().expect("a time").to_owned();
    route(trio.node(1), "v2");
    let folder = Directory::new();
    let (code, output) =
        apply(trio.node(1), &folder, "policies:\n  v1: { slow_start: 1s }\n", &["-m", "kept"]);
    assert_eq!(code, Some(0), "{output}");
    overflow_history(trio.node(0)).await;
    assert_eq!(
        trio.node(0)
            .admin_request("GET", "/v1/kv?watch=noise/&after=1&wait=0s", "")
            .await
            .expect("a response")
            .status,
        410
    );
    route(trio.node(2), "v3");

    let expected = format!("# revision {first}\nroutes:\n  shop:\n    name: shop\n    service: v1\n");
    let client = Sidecar::start(trio.client("client")).await;
    let nodes = [trio.node(0), trio.node(1), trio.node(2), &client];
    for node in nodes {
        eventually("the node returns the first revision from the history", async || {
            (outrigger(node, &["state", "at", &time]).1 == expected).then_some(())
        })
        .await;
        let (_, log) = outrigger(node, &["state", "log", "-o", "json"]);
        let log = parse_json(&log);
        assert_eq!((log["items"].as_array().map(Vec::len), &log["oldest"]), (Some(4), &json!(0)), "{log}");
        assert_eq!(log["items"][1]["bundle"]["message"], "kept", "{log}");
    }
    // Also after a restart of all servers.
    drop(client);
    (0..3).for_each(|index| trio.kill(index));
    for index in 0..3 {
        trio.restart(index).await;
    }
    trio.until_available().await;
    eventually("the history has the first revision after the restart", async || {
        (outrigger(trio.node(1), &["state", "at", &time]).1 == expected).then_some(())
    })
    .await;
    let (code, output) = outrigger(trio.node(1), &["state", "revert", &time]);
    assert!(code == Some(0) && output.contains("  - service: v3\n  + service: v1\n"), "{output}");
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_shared_write_reports_the_sidecars_that_apply_it_and_unknown_service_names() {
    let trio = Trio::start().await;
    let rule = json!({ "intentions": { "rules": [{ "name": "mine", "source": "web", "action": "allow" }] } });
    let shop = with(trio.client("shop-1"), json!({ "service": { "name": "shop" } }));
    let shop = Sidecar::start(with(shop, rule)).await;
    until_current(trio.node(0), 4).await;
    until_current(trio.node(1), 4).await;

    let folder = Directory::new();
    let file = folder.0.join("route.yaml").display().to_string();
    let put = |service: &str, extra_args: &[&str]| {
        std::fs::write(&file, format!("name: new\nservice: {service}\n"))
            .expect("the temp file must be writable");
        outrigger(trio.node(1), &[&["routes", "put", "-f", &file], extra_args].concat())
    };
    let (code, output) = put("shpo", &[]);
    assert_eq!(code, Some(3), "{output}");
    assert!(
        output.contains("no member has the service `shpo`; did you mean `shop`?")
            && output.contains("--force"),
        "{output}"
    );
    let (code, output) = put("later", &[]);
    assert!(code == Some(3) && output.contains("no member has the service `later`"), "{output}");
    let (code, output) = put("later", &["--force"]);
    assert!(code == Some(0) && output.contains("no member has the service `later`"), "{output}");
    let (code, output) = put("shop", &WAIT);
    assert!(code == Some(0) && output.ends_with("applied by 4 of 4\n"), "{output}");

    // One sidecar rejects it, because its file has a rule with this name.
    let allow = |flags: &[&str]| {
        let command = ["intentions", "allow", "tested", "--to", "*", "--name", "mine"];
        outrigger(trio.node(2), &[&command[..], &WAIT, flags].concat())
    };
    until_current(trio.node(2), 4).await;
    for flags in [&["--dry-run"][..], &[]] {
        let (code, output) = allow(flags);
        assert!(code == Some(7) && output.contains("shop-1") && output.contains("OR250"), "{output}");
    }
    let (code, output) = allow(&["--force"]);
    assert!(code == Some(8) && output.contains("applied by 3 of 4; rejected by shop-1: OR250: "), "{output}");
    let (_, sidecars) = outrigger(trio.node(0), &["state", "sidecars"]);
    assert!(sidecars.contains("shop-1  intentions/mine"), "{sidecars}");

    std::fs::write(&file, "name: new\nservice: [shop\n").expect("the temp file must be writable");
    let (code, output) = outrigger(&shop, &["routes", "put", "-f", &file]);
    assert!(code == Some(3) && output.contains("route.yaml:") && output.contains("OR1"), "{output}");

    for key in ["old/1", "old/2", "older"] {
        assert_eq!(outrigger(&shop, &["kv", "put", key, "1", "--ttl", "3600"]).0, Some(0));
    }
    let (code, output) = outrigger(&shop, &["kv", "rm", "old/", "--prefix"]);
    assert!(code == Some(0) && output.starts_with("2 keys removed"), "{output}");
    assert_eq!(outrigger(&shop, &["kv", "rm", "old/", "--prefix"]).0, Some(5));
    assert_eq!(outrigger(&shop, &["kv", "rm", "", "--prefix"]).0, Some(2));
    assert_eq!(outrigger(&shop, &["kv", "get", "older"]).0, Some(0));
}

/// Runs `outrigger apply` with a document; returns the exit code and the output.
fn apply(
    sidecar: &Sidecar,
    folder: &Directory,
    document: &str,
    extra_args: &[&str],
) -> (Option<i32>, String) {
    let file = folder.0.join("shared.yaml");
    std::fs::write(&file, document).expect("the temp file must be writable");
    let file = file.display().to_string();
    outrigger(sidecar, &[&["apply", "-f", &file], extra_args].concat())
}

#[tokio::test]
async fn a_change_that_one_sidecar_rejects_is_not_written() {
    let pair = Pair::start(json!({ "services": { "api": { "endpoints": ["127.0.0.1:9"] } } })).await;
    // A shared rule cannot replace a rule in the file.
    let Pair { server, mut client, folder } = pair;
    client.edit(
        json!({ "intentions": { "rules": [{ "name": "own", "source": "anonymous", "action": "deny" }] } }),
    );
    eventually("the client reloads its config with the rule", async || {
        client
            .admin_request("POST", "/v1/reload", "")
            .await
            .filter(|response| response.status == 200)
            .map(drop)
    })
    .await;
    let document =
        "routes:\n  a: { service: api }\nintentions:\n  own: { source: anonymous, action: deny }\n";
    let (code, output) = apply(&server, &folder, document, &[]);
    assert!(code == Some(7) && output.contains("client: ") && output.contains("`own`"), "{code:?} {output}");
    assert_eq!(
        outrigger(&server, &["kv", "get", "routes/a"]).0,
        Some(5),
        "no entry of a rejected change may be written"
    );
    let audited = eventually("the apply request is in the audit log", async || {
        server.log().lines().find(|line| line.contains("/v1/state/apply")).map(str::to_owned)
    })
    .await;
    assert!(audited.contains("reject it: client") && !audited.contains("own"), "{audited}");
    let (code, output) = apply(&server, &folder, document, &["--force"]);
    assert!(code == Some(0) && output.contains("applied at revision"), "{output}");
}

#[tokio::test]
async fn files_are_applied_atomically_and_entries_removed_by_their_owner_are_deleted() {
    let pair = Pair::start(json!({ "services": { "api": { "endpoints": ["127.0.0.1:9"] } } })).await;
    pair.route("others", "api");
    let document = |version: usize| {
        let route = |name: &str| {
            format!("  {name}: {{ service: api, match: {{ path_prefix: /v{version}/{name} }} }}\n")
        };
        format!("routes:\n{}{}", route("a"), route("b"))
    };
    let owned = ["--owner", "team"];
    let (code, output) =
        apply(&pair.client, &pair.folder, &document(0), &["--dry-run", "--detailed-exitcode"]);
    assert!(
        code == Some(2) && output.contains("added routes/a") && output.contains("would be applied; 1 of 1"),
        "{output}"
    );
    for version in 0..20 {
        let (code, output) = apply(&pair.client, &pair.folder, &document(version), &owned);
        assert_eq!(code, Some(0), "{output}");
        // No sidecar ever applies only one of them.
        for node in [&pair.server, &pair.client] {
            let routes = node.admin_json("/v1/routes").await;
            let items = routes["items"].as_array().cloned().unwrap_or_default();
            let path_of = |name: &str| {
                items.iter().find(|item| item["name"] == name).map(|item| item["path"].to_string())
            };
            let versions = ["a", "b"].map(|name| path_of(name).map(|path| path.replace(name, "")));
            assert_eq!(versions[0], versions[1], "{routes}");
        }
    }
    let (code, output) = apply(
        &pair.client,
        &pair.folder,
        &document(19),
        &[&owned[..], &["--dry-run", "--detailed-exitcode"]].concat(),
    );
    assert!(code == Some(0) && output.contains("nothing to do"), "{output}");
    let (code, output) = apply(&pair.client, &pair.folder, "routes:\n  a: { service: api }\n", &owned);
    assert!(code == Some(0) && output.contains("removed routes/b"), "{output}");
    assert_eq!(outrigger(&pair.server, &["kv", "get", "routes/b"]).0, Some(5));
    assert_eq!(outrigger(&pair.server, &["kv", "get", "routes/others"]).0, Some(0));
}

#[tokio::test]
async fn a_sidecar_that_has_just_read_the_store_does_not_list_the_others_as_behind() {
    let pair = Pair::start(json!({ "services": { "api": { "endpoints": ["127.0.0.1:9"] } } })).await;
    pair.route("a", "api");
    assert_eq!(outrigger(&pair.server, &["kv", "put", "other", "1"]).0, Some(0));
    let seed = pair.server.admin_json("/v1/config").await["mesh"]["bind"].clone();
    let mesh = json!({ "node": "late", "bind": "127.0.0.1:0", "join": [seed], "data_dir": "none" });
    let mesh = with(mesh, json!({ "gossip_key": KEY, "profile": "local" }));
    let late = Sidecar::start(json!({ "mesh": mesh, "store": { "bind": "127.0.0.1:0" } })).await;
    eventually("it has read the store", async || {
        (late.admin_json("/v1/routes").await["store_revision"].as_u64()? > 0).then_some(())
    })
    .await;
    until_current(&late, 3).await;
}
