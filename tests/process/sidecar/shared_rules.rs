//! Shared authorization rules: they apply from the first request on, and only some services may write them.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::{
    dataplane::mtls::mtls_config,
    mesh::store::{KEY, Trio, kv},
    support::{
        App, Sidecar,
        authority::{Authority, CertDir},
        client::Client,
        eventually,
        sidecar::{Directory, free_address, run, with},
    },
};

/// Runs `outrigger` against `sidecar` with a file that contains `text`; returns the exit code and standard error.
fn run_with_file(sidecar: &Sidecar, arguments: &[&str], text: &Value) -> (Option<i32>, String) {
    let folder = Directory::new();
    let file = folder.0.join("entry.json");
    std::fs::write(&file, text.to_string()).expect("entry.json can be written");
    let (file, admin) = (file.display().to_string(), sidecar.admin().to_string());
    let output = run(&[arguments, &["-f", &file, "--admin", &admin]].concat());
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// A new instance of `shop` in the mesh of `trio`, without stored data.
fn new_instance(trio: &Trio, app: &App, inbound: &str, number: usize) -> Value {
    json!({
        "service": { "name": "shop", "address": app.endpoint() },
        "listeners": { "inbound": { "address": inbound } },
        "mesh": {
            "node": format!("shop-{number}"), "bind": "127.0.0.1:0", "join": [trio.seed()], "gossip_key": KEY,
            "profile": "local", "data_dir": "none",
        },
        "store": { "bind": "127.0.0.1:0" },
    })
}

/// Sends requests to `address` without a pause until `done`; returns the statuses of all responses.
async fn poll_statuses(address: &str, done: impl Future<Output = ()>) -> Vec<u16> {
    let mut statuses = Vec::new();
    let calling = async {
        loop {
            if let Ok(stream) = tokio::net::TcpStream::connect(address).await {
                let mut client = Client::from_stream(stream);
                client.send("GET / HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n\r\n").await;
                statuses.extend(client.try_response().await.map(|answer| answer.status));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        () = calling => {}
        () = done => {}
    }
    statuses
}

#[tokio::test]
#[ignore = "full level: starts twenty sidecars and waits 15 s"]
async fn a_new_instance_rejects_clients_until_it_has_read_the_shared_intentions() {
    let mut trio = Trio::start().await;
    let app = App::with_body("hello").await;
    let rule = json!({ "source": "anonymous", "action": "deny", "destination": "shop" });
    assert_eq!(run_with_file(trio.node(0), &["intentions", "put", "no-strangers"], &rule).0, Some(0));
    let is_refused = |status: &u16| matches!(status, 403 | 503);
    join_all((0..10).map(async |number| {
        let inbound = free_address().to_string();
        let mut new = Sidecar::launch(new_instance(&trio, &app, &inbound, number));
        let statuses = poll_statuses(&inbound, new.until_ready()).await;
        assert!(statuses.iter().all(is_refused), "{statuses:?}");
        eventually("the new sidecar enforces the shared deny rule", async || {
            let status = crate::support::get(new.inbound(), "shop", "/").await.status;
            assert!(is_refused(&status), "{status}");
            (status == 403).then_some(())
        })
        .await;
    }))
    .await;
    // Without the store the rules are unknown, but the other members report that there is a store.
    trio.kill(1);
    trio.kill(2);
    join_all((10..20).map(async |number| {
        let inbound = free_address().to_string();
        let _new = Sidecar::launch(new_instance(&trio, &app, &inbound, number));
        // Long enough for a slow start, and for the time for which clients are held.
        let statuses = poll_statuses(&inbound, tokio::time::sleep(Duration::from_secs(15))).await;
        assert!(!statuses.is_empty() && statuses.iter().all(is_refused), "{statuses:?}");
    }))
    .await;
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn a_sidecar_can_be_configured_to_serve_before_the_rules_are_known() {
    let app = App::with_body("hello").await;
    let mesh = json!({
        "node": "shop", "bind": "127.0.0.1:0", "join": [free_address().to_string()], "gossip_key": KEY,
        "profile": "local", "data_dir": "none",
    });
    let config =
        json!({ "service": { "address": app.endpoint() }, "mesh": mesh, "store": { "bind": "127.0.0.1:0" } });
    let closed = Sidecar::start_unready(config.clone()).await;
    let refused = crate::support::get(closed.inbound(), "shop", "/").await;
    assert_eq!(
        (refused.status, refused.flag()),
        (503, "draining"),
        "the sidecar must reject clients until it reaches a mesh member"
    );
    let verbose = closed.admin_get("/readyz?verbose").await.text();
    assert!(verbose.contains("rejecting clients until"), "{verbose}");
    let open = Sidecar::start_unready(with(config, json!({ "store": { "wait_for_rules": false } }))).await;
    assert_eq!(crate::support::get(open.inbound(), "shop", "/").await.text(), "hello");
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_revoked_sidecar_reports_why_the_store_is_unavailable() {
    let authority = Authority::new("mesh");
    let (web, shop_cert) = (CertDir::for_service(&authority, "web"), authority.service("shop"));
    web.revoke(&authority.revoke(&[]));
    let trio = Trio::start_with(mtls_config("web", &web, "strict", json!({}))).await;
    let files = CertDir::new(&shop_cert, &authority.root());
    let shop = Sidecar::start(mtls_config("shop", &files, "strict", trio.client("shop-1"))).await;
    web.revoke(&authority.revoke(&[shop_cert.serial]));
    let admin = shop.admin().to_string();
    eventually("`kv put` reports the rejected certificate", async || {
        let output = run(&["kv", "put", "x", "1", "--admin", &admin, "--timeout", "10s"]);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        stderr.contains("certificate rejected between this sidecar and a server").then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn only_its_own_sidecars_and_operators_may_write_the_intentions_of_a_service() {
    let (authority, folders) = (Authority::new("mesh"), ["web", "shop"]);
    let [web, shop] = folders.map(|name| CertDir::for_service(&authority, name));
    let token = Directory::new();
    let file = token.0.join("deep/token").display().to_string();
    let created = run(&["token", "new", "--token-file", &file]);
    assert!(created.status.success(), "{created:?}");
    let line = String::from_utf8_lossy(&created.stdout).into_owned();
    let digest = line.split('"').nth(1).expect("a digest").to_owned();
    let again = run(&["token", "new", "--token-file", &file]);
    assert_eq!(again.status.code(), Some(7), "an existing token file must not be overwritten");
    assert_eq!(run(&["token", "show", "--token-file", &file]).stdout, created.stdout);

    // The servers belong to the service `web`, which gives them no permission to write rules of other services.
    let with_operator = |config: Value| with(config, json!({ "admin": { "operator_token": digest } }));
    let trio = Trio::start_with(mtls_config("web", &web, "strict", json!({}))).await;
    let shop = mtls_config("shop", &shop, "strict", trio.client("shop-1"));
    let shop = Sidecar::start(shop).await;
    let deny = json!({ "source": "web", "action": "deny", "destination": "shop" });
    let put = ["intentions", "put", "web/shop"];
    eventually("the store accepts an intention from the shop sidecar", async || {
        (run_with_file(&shop, &put, &deny).0 == Some(0)).then_some(())
    })
    .await;
    for at in 0..3 {
        let node = trio.node(at);
        let admin = node.admin().to_string();
        let removed = run(&["intentions", "rm", "web/shop", "--admin", &admin]);
        let stderr = String::from_utf8_lossy(&removed.stderr).into_owned();
        assert_eq!(removed.status.code(), Some(6), "{stderr}");
        assert!(
            stderr.contains("only sidecars of `shop` may write it") && !stderr.contains("admin.hosts"),
            "{stderr}"
        );
        let allow = json!({ "source": "web", "action": "allow", "destination": "shop" });
        assert_eq!(run_with_file(node, &put, &allow).0, Some(6));
        assert_eq!(kv(node, &["put", "intentions/web/shop", "{}"]).0, Some(6));
        assert_eq!(kv(node, &["rm", "intentions/web/shop"]).0, Some(6));
        let own_rule = json!({ "source": "shop", "action": "deny", "destination": "web" });
        assert_eq!(run_with_file(node, &["intentions", "put", &format!("own-{at}")], &own_rule).0, Some(0));
        assert_eq!(kv(node, &["put", "anything", "1"]).0, Some(0));
    }
    assert_warns_of_lost_permissions(&shop, &put, &deny);
    assert!(kv(trio.node(0), &["get", "intentions/web/shop"]).1.contains("deny"));

    // The sidecars of the called service evaluate the request.
    let admin = trio.node(2).admin().to_string();
    let test_intentions = |more: &[&str]| {
        let all =
            [&["intentions", "test", "--from", "web", "--to", "shop", "--admin", &admin], more].concat();
        let output = run(&all);
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let (code, stdout) = test_intentions(&["--expect", "denied"]);
    assert_eq!(
        (code, stdout.lines().nth(1)),
        (Some(0), Some("shop-1  shop     denied by `web/shop`")),
        "{stdout}"
    );
    let folder = Directory::new();
    let rules = folder.0.join("rules.yaml").display().to_string();
    std::fs::write(&rules, "name: web/shop\nsource: web\naction: allow\n")
        .expect("rules.yaml can be written");
    let (code, stdout) = test_intentions(&["--with", &rules, "--expect", "allowed"]);
    assert_eq!(code, Some(0), "{stdout}");
    assert!(stdout.contains("denied by `web/shop`  allowed by `web/shop`"), "{stdout}");
    assert_eq!(test_intentions(&["--expect", "allowed"]).0, Some(1));
    drop((shop, trio));

    // With an operator token configured, only the operator may change shared entries.
    let trio = Trio::start_with(with_operator(mtls_config("web", &web, "strict", json!({})))).await;
    let global_rule = json!({ "source": "batch", "action": "deny" });
    let limit = json!({ "rate": "5/s", "destination": "shop" });
    for (verb, text) in [("intentions", &global_rule), ("ratelimits", &limit)] {
        assert_eq!(run_with_file(trio.node(1), &[verb, "put", "all"], text).0, Some(6), "{verb}");
        let by_operator = run_with_file(trio.node(1), &[verb, "put", "all", "--token-file", &file], text);
        assert_eq!(by_operator.0, Some(0), "{verb}: {}", by_operator.1);
    }
    let node = trio.node(0);
    let install = json!({ "install": KEY.replace('f', "0") }).to_string();
    let response = node.admin_request("POST", "/v1/keyring", &install).await;
    assert_eq!(response.expect("an admin API response").status, 403);
    let admin = node.admin().to_string();
    let transfer = ["raft", "transfer-leader", "--admin", &admin];
    assert_eq!(run(&transfer).status.code(), Some(6));
    assert_eq!(run(&[&transfer[..], &["--token-file", &file]].concat()).status.code(), Some(0));
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_server_of_another_service_gets_no_part_in_the_store_unless_it_is_named() {
    let (authority, folders) = (Authority::new("mesh"), ["web", "shop", "batch"]);
    let [web, shop, batch] = folders.map(|name| CertDir::for_service(&authority, name));
    let allowed_servers = json!({ "store": { "servers": ["shop"], "stable_after": "1s" } });
    let trio = Trio::start_with(mtls_config("web", &web, "strict", allowed_servers)).await;
    let directories = [Directory::new(), Directory::new()];
    let server = |name: &str, folder: &CertDir, data_dir: &Directory| {
        let storage = json!({
            "mesh": { "data_dir": data_dir.0.join("mesh") },
            "store": { "mode": "server", "data_dir": data_dir.0.join("store") },
        });
        let client = with(trio.client(&format!("{name}-1")), storage);
        Sidecar::start(mtls_config(name, folder, "strict", client))
    };
    let _batch = server("batch", &batch, &directories[0]).await;
    let _shop = server("shop", &shop, &directories[1]).await;
    let log_contains = |at: usize, text: &str| trio.node(at).log().contains(text);
    let admin = trio.node(0).admin().to_string();
    eventually("shop-1 appears in the Raft status", async || {
        let output = run(&["raft", "status", "--admin", &admin]);
        String::from_utf8_lossy(&output.stdout).contains("shop-1").then_some(())
    })
    .await;
    eventually("a server logs the rejection", async || {
        (0..3).any(|at| log_contains(at, "server may not keep a replica of the store")).then_some(())
    })
    .await;
    let output = run(&["raft", "status", "--admin", &admin]);
    assert!(!String::from_utf8_lossy(&output.stdout).contains("batch-1"), "{output:?}");
}

fn assert_warns_of_lost_permissions(sidecar: &Sidecar, put: &[&str], rule: &Value) {
    let limited = with(rule.clone(), json!({ "permissions": [{ "methods": ["GET"] }] }));
    assert_eq!(run_with_file(sidecar, put, &limited).0, Some(0));
    for is_widened in [true, false] {
        let (code, printed) = run_with_file(sidecar, put, rule);
        assert_eq!(code, Some(0), "{printed}");
        assert_eq!(printed.contains("replaces a rule with `permissions`"), is_widened, "{printed}");
    }
}
