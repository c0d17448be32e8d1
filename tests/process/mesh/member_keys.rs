//! What root on a member gets of the keys and entries of other services, in a mesh from `init`, `invite` and `join`.

use serde_json::{Value, json};

use crate::support::{eventually, machine::Machine};

const DENIED: i32 = 6;
/// No name of a header or a key has this text, so only a value can bring it somewhere.
const SECRET: &str = "opensesame";

async fn put_route(server: &Machine, name: &str, services: &[&str]) {
    let route = json!({
        "match": { "hosts": [name] },
        "service": "shop",
        "headers": { "request": { "set": { "x-tenant": SECRET } } },
        "only": { "services": services },
    });
    let file = server.path("route.json");
    std::fs::write(&file, route.to_string()).unwrap();
    server.succeed(&["routes", "put", name, "-f", file.to_str().unwrap(), "--force"]).await;
}

/// All that `machine` shows of the store, of its history, and of its own copy.
async fn all_known_to(machine: &Machine) -> String {
    let mut known = machine.read("mesh/shared.json");
    let commands: [&[&str]; 4] =
        [&["kv", "export"], &["state", "at"], &["state", "log"], &["state", "diff", "1"]];
    for command in commands {
        known += &machine.succeed(command).await;
    }
    for target in ["/v1/kv?watch=&after=0&wait=1s", "/v1/kv?watch=routes/&after=0&wait=1s", "/v1/routes"] {
        known += &machine.json(target).await.to_string();
    }
    known
}

#[tokio::test]
async fn a_member_has_the_keys_of_its_service_and_those_that_the_operator_grants() {
    let server = Machine::init("s1", &["--service", "shop"]).await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    server.succeed(&["kv", "put", "shop/password", SECRET]).await;
    let lease = server.succeed(&["kv", "lease", "grant", "10m"]).await;
    server.succeed(&["kv", "put", "jobs/lock", SECRET, "--lease", &lease]).await;
    web.succeed(&["kv", "put", "web/colour", "red"]).await;

    let of_shop: [&[&str]; 6] = [
        &["kv", "get", "shop/password"],
        &["kv", "ls", "shop/"],
        &["kv", "put", "shop/password", "mine"],
        &["kv", "rm", "shop/password"],
        &["kv", "rm", "sho", "--prefix"],
        &["kv", "put", "outrigger/grants/web", "*"],
    ];
    let of_jobs: [&[&str]; 2] = [&["kv", "get", "jobs/lock"], &["kv", "lease", "revoke", &lease]];
    for command in of_shop.into_iter().chain(of_jobs) {
        assert_eq!(web.run(command).await.code, DENIED, "{command:?}");
    }
    let known = all_known_to(&web).await;
    assert!(known.contains("web/colour") && !known.contains(SECRET), "{known}");

    assert_eq!(server.run(&["kv", "put", "outrigger/grants/web", ""]).await.code, 3);
    server.succeed(&["kv", "put", "outrigger/grants/web", "jobs/"]).await;
    if outrigger_testkit::has(outrigger_testkit::Need::Root) {
        for (key, status) in [("jobs/lock", 200), ("shop/password", 403)] {
            assert_eq!(
                web.admin_as_nobody("GET", &format!("/v1/kv?key={key}"), "").await.status,
                status,
                "{key}"
            );
        }
    }
    for command in of_jobs {
        web.succeed(command).await;
    }
    for command in of_shop {
        assert_eq!(web.run(command).await.code, DENIED, "{command:?}");
    }
    assert_eq!(server.succeed(&["kv", "get", "shop/password"]).await, SECRET);
}

#[tokio::test]
async fn an_entry_for_some_services_reaches_only_those() {
    let server = Machine::init("s1", &[]).await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    let shop = server.admit(&["shop"], "shop-1", &[]).await;
    web.until_members(&["s1", "shop-1", "web-1"]).await;
    put_route(&server, "private", &["shop"]).await;
    let permissions = json!([{ "headers": [{ "name": "x-tenant", "exact": SECRET }] }]);
    let rule =
        json!({ "source": "web", "action": "allow", "destination": "shop", "permissions": permissions });
    shop.succeed(&["kv", "put", "intentions/tenant", &rule.to_string()]).await;
    let rollout = json!({
        "entries": { "routes/later": json!({ "direct_response": { "status": 200, "body": SECRET },
            "match": { "hosts": ["later"] }, "only": { "services": ["shop"] } }).to_string() },
        "rollout": { "name": "later" },
        "force": true,
    });
    let token = format!("authorization: Bearer {}\r\n", server.read("operator.token").trim());
    let started = crate::support::machine::request(
        server.address(15000),
        None,
        "POST /v1/state/apply",
        &token,
        &rollout.to_string(),
    )
    .await;
    assert_eq!(started.status, 200, "{}", started.text());
    // A member still changes its own entries, and all sidecars count as current, from wherever one asks.
    web.succeed(&["intentions", "allow", "shop"]).await;
    for machine in [&server, &web, &shop] {
        eventually("all sidecars are current", async || {
            let sidecars = machine.json("/v1/state/sidecars").await;
            let is_current = |sidecar: &Value| sidecar["state"] == "current";
            sidecars["items"].as_array()?.iter().all(is_current).then_some(())
        })
        .await;
    }

    assert!(all_known_to(&shop).await.contains(SECRET));
    let explained = web.run(&["explain", "http://private/", "--from", "shop", "-o", "json"]).await.text;
    assert!(explained.contains("sets x-tenant"), "{explained}");
    let known = all_known_to(&web).await + &explained;
    assert!(!known.contains(SECRET), "{known}");
    let read = web.admin("POST", "/v1/kv", r#"{"then": [{"get": "routes/private"}]}"#).await;
    assert_eq!(read.status, 403, "{}", read.text());

    // An entry leaves the copy of a service for which it no longer is.
    for (service, is_kept) in [("web", true), ("shop", false)] {
        put_route(&server, "private", &[service]).await;
        let follows = async || (web.read("mesh/shared.json").contains(SECRET) == is_kept).then_some(());
        eventually("the copy follows the entry", follows).await;
    }
}

#[tokio::test]
async fn a_canary_brings_the_private_rules_of_a_service_to_its_new_version() {
    let server = Machine::init("s1", &[]).await;
    let new = server.admit(&["shop-v2"], "shop-2", &[]).await;
    let rule = json!({ "source": "eve", "action": "deny", "only": { "services": ["shop"] } });
    server.succeed(&["kv", "put", "intentions/no-eve", &rule.to_string()]).await;
    let has_rule = async || new.json("/v1/intentions").await.to_string().contains("no-eve");
    new.succeed(&["intentions", "allow", "web", "--force"]).await;
    assert!(!has_rule().await);

    server.succeed(&["kv", "put", "canaries/shop", r#"{"to": "shop-v2", "percent": 5}"#]).await;

    eventually("the new version has the rule", async || has_rule().await.then_some(())).await;
    new.succeed(&["state", "log"]).await;
}
