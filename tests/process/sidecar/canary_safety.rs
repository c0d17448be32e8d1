//! Canaries and rollouts where they meet the rest of the mesh: versions of one service, rules, status, stopped instances,
//! a full store, and requests that a change does not touch.

use std::{collections::BTreeSet, fs, time::Duration};

use serde_json::{Value, json};

use crate::{
    dataplane::tcp,
    mesh::store::KEY,
    sidecar::canary::Load,
    sidecar::state::{Pair, outrigger, parse_json},
    support::{
        App, Client, Sidecar,
        app::ok,
        client::send,
        eventually, get,
        sidecar::{free_address, with},
        wait_until,
    },
};

/// Runs a command line, and expects this exit code. Returns the output.
fn expect(sidecar: &Sidecar, code: i32, line: &str) -> String {
    let (actual, output) = outrigger(sidecar, &line.split(' ').collect::<Vec<_>>());
    assert_eq!(actual, Some(code), "{line}: {output}");
    output
}

/// Waits until the canary of `shop` is in this state, and `sidecar` applies that.
async fn until_canary(sidecar: &Sidecar, state: &str) -> Value {
    eventually(&format!("the canary is {state}"), async || {
        let list = sidecar.admin_json("/v1/canaries").await;
        let canary = list["items"].as_array()?.iter().find(|item| item["service"] == "shop")?.clone();
        let applied = sidecar.admin_json("/v1/routes").await["store_revision"].as_u64()?;
        (canary["state"] == state && applied >= canary["revision"].as_u64()?).then_some(canary)
    })
    .await
}

/// The distinct bodies of 60 responses.
async fn bodies(sidecar: &Sidecar) -> String {
    let (mut client, mut bodies) = (Client::connect(sidecar.outbound()).await, BTreeSet::new());
    for _ in 0..60 {
        bodies.insert(client.get("shop", "/").await.text());
    }
    Vec::from_iter(bodies).join(" ")
}

async fn broken() -> App {
    App::responding(|_| "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 6\r\n\r\nbroken".into()).await
}

/// Endpoints with the versions `v1`, `v2` and so on.
fn versions(addresses: &[String]) -> Value {
    let endpoint =
        |(at, address)| json!({ "address": address, "tags": { "version": format!("v{}", at + 1) } });
    addresses.iter().enumerate().map(endpoint).collect()
}

/// A mesh that calls `shop`, whose endpoints have [`versions`].
async fn shop(endpoints: &[String], settings: Value) -> Pair {
    let service = with(json!({ "endpoints": versions(endpoints) }), settings);
    Pair::start(json!({ "services": { "shop": service }, "routes": [{ "name": "shop", "service": "shop" }] }))
        .await
}

/// Starts a member of the mesh of `pair` with an instance of `service`.
async fn member(pair: &Pair, service: &str, version: &str, app: &App) -> Sidecar {
    let seed = pair.server.admin_json("/v1/config").await["mesh"]["bind"].clone();
    let node = format!("{service}-{version}");
    let sidecar = Sidecar::start(json!({
        "service": { "name": service, "address": app.endpoint(), "tags": { "version": version } },
        "mesh": { "node": node, "bind": "127.0.0.1:0", "join": [seed], "gossip_key": KEY, "profile": "local", "data_dir": "none" },
        "store": { "bind": "127.0.0.1:0" },
    }))
    .await;
    until_known(pair, &node).await;
    sidecar
}

async fn until_known(pair: &Pair, node: &str) {
    eventually("the member is known with its address", async || {
        let members = pair.client.admin_json("/v1/members").await;
        members["items"]
            .as_array()?
            .iter()
            .any(|one| one["node"] == node && one["endpoint"].is_string())
            .then_some(())
    })
    .await;
}

const QUICK: &str = "--steps 50%,100% --every 1s --min-requests 10 --max-p99 30s";
const HALF: &str = "--steps 50% --every 1h --max-p99 30s";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn each_canary_by_tags_starts_from_the_version_that_has_the_requests() {
    let apps = [App::with_body("v1").await, App::with_body("v2").await, broken().await];
    let pair = shop(&apps.each_ref().map(App::endpoint), json!({})).await;
    let node = &pair.client;
    assert!(expect(node, 3, "canary start shop --to version=v9").contains("has the tags `version=v9`"));
    expect(node, 0, &format!("canary start shop --to version=v3 {QUICK}"));
    let load = Load::on(node.outbound());
    assert!(until_canary(node, "rolled_back").await["reason"].to_string().contains("requests failed"));
    load.end();
    assert_eq!(bodies(node).await, "v1 v2");
    assert!(expect(node, 7, "canary rm shop").contains("from 1 of the 3 instances"));

    let load = Load::on(node.outbound());
    expect(node, 0, &format!("canary start shop --to version=v2 {QUICK}"));
    until_canary(node, "promoted").await;
    assert!(load.end().keys().all(|(status, _)| *status == 200));
    assert_eq!(bodies(node).await, "v2");
    expect(node, 7, "canary start shop --to version=v2");

    expect(node, 0, &format!("canary start shop --to version=v1 {HALF}"));
    assert_eq!(bodies(node).await, "v1 v2");
    expect(node, 0, "canary abort shop");
    assert_eq!(bodies(node).await, "v2");
    expect(node, 0, "canary rm shop --force");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn connections_and_tunnels_reach_a_new_version_only_at_full_share_or_as_a_last_resort() {
    let (old, new) = (App::with_body("v1").await, App::with_body("v2").await);
    let tunnel = json!({ "match": { "hosts": ["shop"], "methods": ["CONNECT"] }, "service": "shop" });
    let pair = Pair::start(json!({
        "services": { "shop": { "protocol": "tcp", "endpoints": versions(&[old.endpoint(), new.endpoint()]) } },
        "listeners": { "tcp": [{ "name": "shop", "address": "127.0.0.1:0", "service": "shop" }] },
        "routes": [tunnel],
    }))
    .await;
    let (node, listener) = (&pair.client, tcp::address(&pair.client, "shop").await);
    let reached = async || {
        // Open connections make the balancer use every instance that it may.
        let (mut open, mut bodies) = (Vec::new(), [BTreeSet::new(), BTreeSet::new()]);
        for _ in 0..30 {
            let mut tunnel = Client::connect(node.outbound()).await;
            tunnel.send("CONNECT shop:1 HTTP/1.1\r\nhost: shop:1\r\n\r\n").await;
            assert_eq!(tunnel.head().await.expect("a response").start_line, "HTTP/1.1 200 OK");
            for (mut client, bodies) in [Client::connect(listener).await, tunnel].into_iter().zip(&mut bodies)
            {
                bodies.insert(client.get("shop", "/").await.text());
                open.push(client);
            }
        }
        bodies.map(|bodies| Vec::from_iter(bodies).join(" "))
    };
    let start = format!("canary start shop --to version=v2 {HALF}");
    for (command, version) in [(&*start, "v1"), ("canary promote shop", "v2"), ("canary abort shop", "v1")] {
        expect(node, 0, command);
        assert_eq!(reached().await, [version; 2], "after {command}");
    }
    let explained = expect(node, 0, "explain tcp://shop:1");
    assert!(explained.contains(&old.endpoint()) && !explained.contains(&new.endpoint()), "{explained}");
    assert!(explained.contains("connections go to the old version"), "{explained}");
    old.stop().await;
    assert_eq!(reached().await, ["v2"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn mirrors_and_external_authorization_use_a_new_version_only_at_full_share() {
    let (apps, own) = ([App::with_body("v1").await, App::with_body("v2").await], App::with_body("own").await);
    let pair = Pair::start(json!({
        "service": { "address": own.endpoint() },
        "services": {
            "shop": { "endpoints": versions(&apps.each_ref().map(App::endpoint)) },
            "live": { "endpoints": [own.endpoint()] },
        },
        "routes": [{ "service": "live", "mirror": { "service": "shop" } }],
        "intentions": { "ext_authz": { "service": "shop", "timeout": "10s" } },
    }))
    .await;
    let (node, counts) = (&pair.client, || apps.each_ref().map(|app| app.requests().len()));
    let start = format!("canary start shop --to version=v2 {HALF}");
    for (command, expected) in
        [(&*start, [40, 0]), ("canary promote shop", [40, 40]), ("canary abort shop", [80, 40])]
    {
        expect(node, 0, command);
        for listener in [node.inbound(), node.outbound()].repeat(20) {
            assert_eq!(get(listener, "h", "/").await.text(), "own");
        }
        wait_until("the copies arrive", || counts().iter().sum::<usize>() == expected.iter().sum::<usize>())
            .await;
        assert_eq!(counts(), expected, "after {command}");
    }
    let [old, _new] = apps;
    old.stop().await;
    for _ in 0..20 {
        assert_eq!(get(node.inbound(), "h", "/").await.text(), "own");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_hash_key_stays_at_one_version() {
    let apps = [App::with_body("v1").await, App::with_body("v2").await];
    let balancer = json!({ "load_balancer": { "policy": "ring_hash", "hash_on": { "header": "x-user" } } });
    let pair = shop(&apps.each_ref().map(App::endpoint), balancer).await;
    expect(&pair.client, 0, &format!("canary start shop --to version=v2 {HALF}"));
    let mut seen = BTreeSet::new();
    for user in (0..30).cycle().take(120) {
        let request = format!("GET / HTTP/1.1\r\nhost: shop\r\nx-user: {user}\r\n\r\n");
        seen.insert((send(pair.client.outbound(), request).await.text(), user));
    }
    let versions: BTreeSet<_> = seen.iter().map(|(version, _)| version).collect();
    assert_eq!((seen.len(), versions.len()), (30, 2), "{seen:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_session_stays_at_its_version_while_that_has_a_share() {
    let apps = [App::with_body("v1").await, App::with_body("v2").await];
    let pair =
        shop(&apps.each_ref().map(App::endpoint), json!({ "session_affinity": { "cookie": "s" } })).await;
    let node = &pair.client;
    expect(node, 0, &format!("canary start shop --to version=v2 {HALF}"));
    let first = Client::connect(node.outbound()).await.get("shop", "/").await;
    let cookie = first.field("set-cookie").and_then(|cookie| cookie.split(';').next()).expect("a cookie");
    let request = format!("GET / HTTP/1.1\r\nhost: shop\r\ncookie: {cookie}\r\n\r\n");
    for _ in 0..30 {
        assert_eq!(send(node.outbound(), &request).await.text(), first.text());
    }
    let (command, other) = if first.text() == "v1" { ("promote", "v2") } else { ("abort", "v1") };
    expect(node, 0, &format!("canary {command} shop"));
    assert_eq!(send(node.outbound(), &request).await.text(), other);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_whose_application_is_down_fails_no_request() {
    let (old, new) = (App::with_body("v1").await, App::with_body("v2").await);
    let pair = Pair::start(json!({ "routes": [{ "name": "shop", "service": "shop" }] })).await;
    let _members = (member(&pair, "shop", "v1", &old).await, member(&pair, "shop", "v2", &new).await);
    new.stop().await;
    expect(&pair.client, 0, &format!("canary start shop --to version=v2 {HALF}"));
    let load = Load::on(pair.client.outbound());
    until_canary(&pair.client, "rolled_back").await;
    assert_eq!(Vec::from_iter(load.end().into_keys()), [(200, "v1".to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn the_new_version_serves_if_the_old_one_cannot_be_reached() {
    let new = App::with_body("v2").await;
    let pair = shop(&[free_address().to_string(), new.endpoint()], json!({})).await;
    expect(&pair.client, 0, "canary start shop --to version=v2 --every 1h --force");
    assert_eq!(bodies(&pair.client).await, "v2");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: waits 10 s for instances to come back"]
async fn a_version_whose_instances_have_all_left_is_rolled_back() {
    let (old, new) = (App::with_body("v1").await, App::with_body("v2").await);
    let pair = Pair::start(json!({ "routes": [{ "name": "shop", "service": "shop" }] })).await;
    let (_old, mut leaving) =
        (member(&pair, "shop", "v1", &old).await, member(&pair, "shop", "v2", &new).await);
    expect(&pair.client, 0, &format!("canary start shop --to version=v2 {HALF}"));
    leaving.signal("TERM");
    leaving.wait_for_exit().await;
    let load = Load::on(pair.client.outbound());
    assert!(until_canary(&pair.client, "rolled_back").await["reason"].to_string().contains("no instance"));
    assert_eq!(Vec::from_iter(load.end().into_keys()), [(200, "v1".to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn rules_and_status_follow_a_promotion_to_another_service() {
    let (old, new) = (App::with_body("old").await, App::with_body("new").await);
    let pair = Pair::start(json!({ "routes": [{ "name": "shop", "service": "shop" }] })).await;
    let (mut stopped, _new) =
        (member(&pair, "shop", "v1", &old).await, member(&pair, "shop-v2", "v2", &new).await);
    let node = &pair.client;
    expect(node, 0, &format!("canary start shop --to shop-v2 {HALF}"));
    expect(node, 0, "canary promote shop");
    stopped.signal("TERM");
    stopped.wait_for_exit().await;
    eventually("the old version has no endpoint", async || {
        let services = node.admin_json("/v1/services").await;
        let shop = services["items"].as_array()?.iter().find(|one| one["name"] == "shop")?;
        shop["endpoints"].as_array()?.is_empty().then_some(())
    })
    .await;
    assert_eq!(bodies(node).await, "new");
    let status = node.status().await.to_string();
    assert!(!status.contains("has no endpoints"), "{status}");
    assert!(expect(node, 7, "canary abort shop").contains("--force"));
    assert!(expect(node, 7, "canary start shop --to shop-v3").contains("start the canary of `shop-v2`"));

    expect(node, 0, "intentions deny * --to shop --wait 8s");
    assert_eq!(Client::connect(node.outbound()).await.get("shop", "/").await.status, 403);
    let (_, report) =
        outrigger(node, &["intentions", "test", "--from", "cart", "--to", "shop", "-o", "json"]);
    assert!(report.contains("shop-v2") && report.contains("deny"), "{report}");
    expect(node, 0, "canary abort shop --force");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_service_takes_requests_for_another_one_only_while_it_knows_the_canary() {
    let (old, new) = (App::with_body("old").await, App::with_body("new").await);
    let pair = Pair::start(json!({ "routes": [{ "name": "shop", "service": "shop" }] })).await;
    let (_old, stand_in) =
        (member(&pair, "shop", "v1", &old).await, member(&pair, "shop-v2", "v2", &new).await);
    let node = &pair.client;
    let call = async || {
        send(stand_in.inbound(), "GET / HTTP/1.1\r\nhost: shop\r\nx-outrigger-called: shop\r\n\r\n").await
    };
    let is_rejected =
        async || call().await.field("proxy-status").is_some_and(|one| one.contains("canary_unknown"));
    eventually("the request is rejected", async || is_rejected().await.then_some(())).await;
    expect(node, 0, &format!("canary start shop --to shop-v2 {HALF}"));
    until_canary(&stand_in, "running").await;
    assert_eq!(call().await.text(), "new");
    expect(node, 0, "canary abort shop");
    expect(node, 0, "canary rm shop");
    eventually("the request is rejected again", async || is_rejected().await.then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: waits 10 s for the new version to learn of its canary"]
async fn the_old_version_serves_while_the_new_service_does_not_know_the_canary() {
    let old = App::with_body("old").await;
    // Responds like a sidecar that is cut off from the store.
    let behind = App::responding(|request| match request.field("x-outrigger-called") {
        Some("shop") => {
            "HTTP/1.1 503 Service Unavailable\r\nx-outrigger-flag: draining\r\ncontent-length: 0\r\n\
            proxy-status: outrigger; error=destination_unavailable; details=\"canary_unknown\"\r\n\r\n"
                .into()
        }
        _ => ok("without the rules of shop"),
    })
    .await;
    let pair = Pair::start(json!({ "routes": [{ "name": "shop", "service": "shop" }] })).await;
    let _old = member(&pair, "shop", "v1", &old).await;
    let seed = pair.server.admin_json("/v1/config").await["mesh"]["bind"].clone();
    let _new = Sidecar::start(json!({
        "service": { "name": "shop-v2", "address": old.endpoint() },
        "mesh": {
            "node": "new", "bind": "127.0.0.1:0", "join": [seed], "gossip_key": KEY, "profile": "local", "data_dir": "none",
            "advertise_endpoint": behind.endpoint(),
        },
    }))
    .await;
    until_known(&pair, "new").await;
    let node = &pair.client;
    expect(node, 0, &format!("canary start shop --to shop-v2 {HALF}"));
    let load = Load::on(node.outbound());
    assert!(until_canary(node, "rolled_back").await["reason"].to_string().contains("no instance"));
    assert_eq!(Vec::from_iter(load.end().into_keys()), [(200, "old".to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_much_slower_version_is_rolled_back_by_default() {
    let old = App::with_body("old").await;
    let slow = App::script(async |mut connection| {
        while connection.request().await.is_some() {
            tokio::time::sleep(Duration::from_secs(2)).await;
            connection.send(ok("slow")).await;
        }
    })
    .await;
    let pair = shop(&[old.endpoint(), slow.endpoint()], json!({})).await;
    expect(
        &pair.client,
        0,
        "canary start shop --to version=v2 --steps 10%,100% --every 1s --min-requests 10",
    );
    let _loads = [0; 12].map(|_| Load::on(pair.client.outbound()));
    assert!(until_canary(&pair.client, "rolled_back").await["reason"].to_string().contains("took more than"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: the gate has another rollback of a bad version"]
async fn a_version_whose_responses_break_off_is_rolled_back() {
    let old = App::with_body("old").await;
    let torn = App::script(async |mut connection| {
        if connection.request().await.is_some() {
            connection.send("HTTP/1.1 200 OK\r\ncontent-length: 14\r\n\r\ntorn").await;
        }
    })
    .await;
    let pair = shop(&[old.endpoint(), torn.endpoint()], json!({})).await;
    expect(&pair.client, 0, "canary start shop --to version=v2 --steps 50%,100% --max-p99 1m");
    let rolled_back = eventually("the canary is rolled back", async || {
        let mut client = Client::connect(pair.client.outbound()).await;
        client.send("GET / HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n\r\n").await;
        client.rest().await;
        let canary = pair.client.admin_json("/v1/canaries").await["items"][0].clone();
        (canary["state"] == "rolled_back").then_some(canary)
    });
    assert!(rolled_back.await["reason"].to_string().contains("requests failed"));
}

/// A mesh whose route `shop` goes to a good service, and that knows the failing `shop-v2`.
async fn with_bad_service(old: &App, bad: &App) -> Pair {
    Pair::start(json!({
        "services": { "shop": { "endpoints": [old.endpoint()] }, "shop-v2": { "endpoints": [bad.endpoint()] } },
        "routes": [{ "name": "shop", "service": "shop", "match": { "hosts": ["shop"] } }, { "name": "rest", "service": "shop" }],
    }))
    .await
}

/// Starts a rollout of the route `shop` to the failing service.
fn roll_out(pair: &Pair, settings: &str) {
    let file = pair.folder.0.join("shop.yaml");
    let text = format!(
        "routes: {{ shop: {{ service: shop-v2, match: {{ hosts: [shop] }} }} }}\nrollout: {{ {settings} }}\n"
    );
    fs::write(&file, text).expect("shop.yaml can be written");
    expect(&pair.server, 0, &format!("apply --owner zoo -f {}", file.display()));
}

async fn until_withdrawn(sidecar: &Sidecar) -> Value {
    eventually("the rollout is withdrawn", async || {
        let list = sidecar.admin_json("/v1/rollouts").await;
        list["items"]
            .as_array()?
            .last()
            .filter(|last| last["name"] == "zoo" && last["state"] == "withdrawn")
            .cloned()
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn canaries_and_rollouts_are_watched_and_listed_behind_many_finished_ones() {
    let (old, bad) = (App::with_body("old").await, broken().await);
    let pair = with_bad_service(&old, &bad).await;
    let node = &pair.server;
    let limits = json!({ "every_ms": 1, "max_error_percent": 1.0, "min_requests": 0 });
    let canary = json!({ "to": "b", "percent": 0, "steps": [1], "state": "rolled_back" });
    let rollout = json!({
        "changes": {}, "mark": "m", "rings": ["1"], "ring": 0, "sidecars": [], "state": "done", "author": "alice",
        "before": { "requests": 0, "errors": 0, "refused": 0, "waits": {} },
    });
    for (prefix, entry) in [("canaries", canary), ("rollouts", rollout)] {
        let value = with(entry, limits.clone()).to_string();
        for batch in 0..11 {
            let put = |at| json!({ "put": { "key": format!("{prefix}/a{batch}-{at}"), "value": value } });
            let body = json!({ "then": (0..100).map(put).collect::<Vec<_>>() }).to_string();
            let response = node.admin_request("POST", "/v1/kv", &body).await.expect("a response");
            assert_eq!(response.status, 200, "{}", response.text());
        }
    }
    let _load = Load::on(node.outbound());
    expect(node, 0, &format!("canary start shop --to shop-v2 {HALF}"));
    until_canary(node, "rolled_back").await;
    roll_out(&pair, "rings: [100%], every: 1h");
    until_withdrawn(node).await;
    let list = parse_json(&expect(node, 0, "canary status -o json"));
    assert_eq!(list["items"].as_array().map(Vec::len), Some(1101));
}

/// Leaves the store no room: its limit is set below what it holds.
fn fill(pair: &Pair) {
    let file = pair.folder.0.join("large");
    fs::write(&file, "x".repeat(400_000)).expect("the file can be written");
    for key in ["a", "b", "c"] {
        expect(&pair.server, 0, &format!("kv put {key} @{}", file.display()));
    }
    expect(&pair.server, 0, "kv put outrigger/limits {\"bytes\":1048576}");
    assert_ne!(outrigger(&pair.server, &["kv", "put", "more", "x"]).0, Some(0), "the store must be full");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_canary_goes_back_while_the_store_is_full() {
    for is_aborted in [true, false] {
        let (old, bad) = (App::with_body("old").await, broken().await);
        let pair = with_bad_service(&old, &bad).await;
        expect(&pair.client, 0, &format!("canary start shop --to shop-v2 {HALF}"));
        fill(&pair);
        let _load = (!is_aborted).then(|| Load::on(pair.client.outbound()));
        if is_aborted {
            expect(&pair.client, 0, "canary abort shop");
        }
        until_canary(&pair.client, "rolled_back").await;
        assert_eq!(bodies(&pair.client).await, "old");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_rollout_is_withdrawn_while_the_store_is_full() {
    let (old, bad) = (App::with_body("old").await, broken().await);
    let pair = with_bad_service(&old, &bad).await;
    roll_out(&pair, "rings: [100%], every: 1h");
    // The note about the withdrawal then needs more room than the rollout frees.
    expect(&pair.server, 0, "kv put outrigger/bundle {}");
    fill(&pair);
    let _load = Load::on(pair.client.outbound());
    until_withdrawn(&pair.client).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_ring_is_chosen_and_judged_by_the_requests_that_the_change_touches() {
    let (old, bad) = (App::with_body("old").await, broken().await);
    let pair = with_bad_service(&old, &bad).await;
    let unrelated = async |sidecar: &Sidecar| {
        let mut client = Client::connect(sidecar.outbound()).await;
        for _ in 0..30 {
            assert_eq!(client.get("other", "/").await.status, 200);
        }
    };
    unrelated(&pair.server).await;
    assert_eq!(bodies(&pair.client).await, "old");
    roll_out(&pair, "rings: [50%, 100%], every: 1ms, min_requests: 20");
    let rollout = async || pair.server.admin_json("/v1/rollouts").await["items"][0].clone();
    assert_eq!(rollout().await["sidecars"], json!(["client"]));
    // One touched request after many others: once it is counted, they would have been, too.
    eventually("the ring is watched", async || {
        rollout().await["progress"]["waits"].as_str()?.starts_with("0 of 20").then_some(())
    })
    .await;
    unrelated(&pair.client).await;
    Client::connect(pair.client.outbound()).await.get("shop", "/").await;
    let counted = eventually("requests are counted", async || {
        rollout().await["progress"]["new"]["requests"].as_u64().filter(|requests| *requests > 0)
    })
    .await;
    assert_eq!(counted, 1);
    let _load = Load::on(pair.client.outbound());
    assert!(until_withdrawn(&pair.server).await["reason"].to_string().contains("at ring 50%"));
}
