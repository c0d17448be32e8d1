//! `mesh.route_by_name`: services are called by their names, without routes. tests/trials/mesh/addresses.py has the cases that
//! need other machines or redirected connections.

use serde_json::{Value, json};

use crate::{
    dataplane::entry_points,
    mesh::store::node,
    mesh::store_quotas::condition,
    sidecar::state::outrigger,
    support::{
        App, Client, Sidecar,
        client::get,
        eventually,
        http2::Http2,
        sidecar::{Directory, free_address, with},
    },
};

/// The sidecar of `web`, which calls by name and has the store.
struct Caller {
    web: Sidecar,
    seed: String,
    _directory: Directory,
}

impl Caller {
    async fn start(overrides: Value) -> Self {
        let (seed, directory) = (free_address().to_string(), Directory::new());
        let own = json!({ "service": { "name": "web" }, "mesh": { "route_by_name": true }, "store": { "bootstrap_expect": 1 } });
        let config = with(with(node("web", &[], &seed, Some(&directory)), own), overrides);
        Self { web: Sidecar::start(config).await, seed, _directory: directory }
    }

    /// Starts an instance of `service` that responds with this name, and waits until `web` knows it.
    async fn add(&self, service: &'static str) -> (Sidecar, App) {
        let app = App::with_body(service).await;
        let own = json!({ "service": { "name": service, "address": app.endpoint(), "protocol": "http1" } });
        let sidecar = Sidecar::start(with(node(service, &[&self.seed], "127.0.0.1:0", None), own)).await;
        eventually("the new member is known", async || {
            let members = self.web.admin_json("/v1/members").await;
            let is_it = |one: &Value| one["node"] == service && one["routable"] == "yes";
            members["items"].as_array()?.iter().any(is_it).then_some(())
        })
        .await;
        (sidecar, app)
    }

    async fn text(&self, host: &str, target: &str) -> String {
        get(self.web.outbound(), host, target).await.text()
    }

    async fn until(&self, host: &str, text: &str) {
        eventually(text, async || self.text(host, "/").await.starts_with(text).then_some(())).await;
    }

    fn run(&self, arguments: &[&str]) -> String {
        let (code, output) = outrigger(&self.web, arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {output}");
        output
    }

    fn apply(&self, shared: &Value) -> String {
        let file = self.web.directory().join("shared.yaml");
        std::fs::write(&file, shared.to_string()).expect("a writable directory");
        self.run(&["apply", "-f", &file.display().to_string()])
    }
}

#[tokio::test]
async fn each_spelling_of_a_name_reaches_its_service_unless_a_route_matches() {
    let route = json!({ "match": { "path": "/own" }, "direct_response": { "status": 200, "body": "route" } });
    let mut caller = Caller::start(json!({ "routes": [route] })).await;
    let (_shop, app) = caller.add("shop").await;
    for host in ["shop", "shop.mesh", "SHOP:8080", "Shop.Mesh.:80"] {
        assert_eq!(caller.text(host, "/").await, "shop", "{host}");
        assert_eq!(caller.text(host, &format!("http://{host}/")).await, "shop", "{host}");
        assert_eq!(caller.text(host, "/own").await, "route", "{host}");
    }
    assert!(app.requests().iter().all(|request| request.target() == "/"));
    let routes = caller.run(&["routes", "ls"]);
    let row = routes.lines().find(|line| line.starts_with("mesh:shop")).expect("a row for the name");
    assert_eq!(row.split_whitespace().collect::<Vec<_>>(), ["mesh:shop", "mesh", "shop", "any", "shop", "8"]);
    caller.web.edit(json!({ "routes": [{ "name": "all", "direct_response": { "status": 404 } }] }));
    let (_, report) = caller.web.reload().await;
    assert!(report.to_string().contains("the route `all` matches every request"), "{report}");
    caller.web.edit(json!({ "routes": [], "mesh": { "route_by_name": false } }));
    assert_eq!(caller.web.reload().await.0, 200);
    caller.until("shop", "404").await;
}

#[tokio::test]
async fn a_route_for_one_name_of_a_service_takes_the_calls_to_both() {
    let closed = |host: &str, path: &str| json!({ "match": { "hosts": [host], "path": path }, "direct_response": { "status": 403, "body": "closed" } });
    let caller = Caller::start(json!({ "routes": [closed("shop", "/a"), closed("cart.mesh", "/a")] })).await;
    let _shop = caller.add("shop").await;
    for host in ["shop", "shop.mesh", "cart", "cart.mesh"] {
        assert_eq!(caller.text(host, "/a").await, "closed", "{host}");
    }
    assert_eq!(caller.text("shop.mesh", "/b").await, "shop");
}

#[tokio::test]
async fn a_tunnel_to_a_name_carries_requests_of_both_versions() {
    let caller = Caller::start(json!({})).await;
    let _shop = caller.add("shop").await;
    let tunnel = async |to: &str, status: &str| {
        let mut client = Client::connect(caller.web.outbound()).await;
        client.send(format!("CONNECT {to} HTTP/1.1\r\nhost: {to}\r\n\r\n")).await;
        let head = client.head().await.expect("a response");
        assert!(head.start_line.contains(status), "{to}: {}", head.start_line);
        client
    };
    let mut client = tunnel("shop:80", "200").await;
    assert_eq!(client.get("shop", "/").await.text(), "shop");
    assert_eq!(client.get("example.test", "/").await.status, 404);
    client.send("POST / HTTP/1.1\r\nhost: shop\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n").await;
    assert_eq!(client.response().await.status, 400);
    let client = Http2::from_stream(tunnel("shop.mesh:50051", "200").await.into_stream()).await;
    assert_eq!(client.get("shop.mesh:50051", "/").await.expect("a response").status, 200);
    tunnel("example.test:443", "405").await;
}

#[tokio::test]
async fn a_member_gets_no_outside_name_and_a_404_says_why() {
    let caller = Caller::start(json!({})).await;
    let _members = (caller.add("bank.test").await, caller.add("localhost").await);
    for (host, hint) in [("bank.test", "NO_PROXY"), ("localhost", "NO_PROXY"), ("shpo", "outrigger members")]
    {
        let text = caller.text(host, "/").await;
        assert!(text.starts_with("404") && text.contains(hint), "{host}: {text}");
    }
    assert_eq!(caller.text("bank.test.mesh", "/").await, "bank.test");
}

#[tokio::test]
async fn status_names_a_called_service_of_which_no_instance_was_ever_known() {
    let caller = Caller::start(json!({})).await;
    caller.run(&["intentions", "allow", "anonymous", "--to", "shop", "--force"]);
    let calls =
        ["Shop.mesh:80", "shpo", "pay", "pay", "pay"].map(|host| get(caller.web.outbound(), host, "/"));
    let responses = futures_util::future::join_all(calls).await;
    assert_eq!(responses.iter().map(|one| one.status).collect::<Vec<_>>(), [503, 404, 404, 404, 404]);
    let unknown = async || {
        let status = caller.web.status().await;
        assert_eq!(status["answers"]["outbound"], "no");
        let all = status["conditions"].as_array().into_iter().flatten();
        all.filter(|one| one["name"] == "service-unknown")
            .map(|one| one["subject"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(unknown().await, ["pay", "shop"]);
    let counted = async || caller.web.metric("outrigger_missing_services", &[]).await.to_string() == "2";
    eventually("the alert can see both", async || counted().await.then_some(())).await;
    let causes = caller.web.admin_json("/v1/mesh/status").await["causes"].to_string();
    assert!(
        causes.contains("`shop` has no endpoints") && causes.contains("`pay` has no endpoints"),
        "{causes}"
    );
    let (_, explained) = outrigger(&caller.web, &["explain", "GET", "http://shop/"]);
    assert!(explained.contains("503"), "{explained}");

    let _shop = caller.add("shop").await;
    caller.until("shop", "shop").await;
    assert_eq!(unknown().await, ["pay"]);
}

#[tokio::test]
async fn changed_defaults_apply_to_a_service_that_is_already_called() {
    let app = App::script(async |mut connection| {
        while let Some(request) = connection.request().await {
            if request.target() == "/" {
                connection.send(crate::support::app::ok("old")).await;
            }
        }
    })
    .await;
    let own =
        json!({ "services": { "old": { "endpoints": [app.endpoint()] } }, "defaults": { "timeout": "1h" } });
    let mut caller = Caller::start(own).await;
    assert_eq!(caller.text("old", "/").await, "old");
    caller.web.edit(json!({ "defaults": { "timeout": "50ms" } }));
    assert_eq!(caller.web.reload().await.0, 200);
    assert_eq!(get(caller.web.outbound(), "old", "/hangs").await.status, 504);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_timeout_of_a_service_holds_under_all_its_names_and_wins_over_the_default_of_the_mesh() {
    let app = App::script(async |mut connection| while connection.request().await.is_some() {}).await;
    let route = json!({ "name": "alias", "match": { "hosts": ["alias"] }, "service": "pay" });
    let caller =
        Caller::start(json!({ "services": { "pay": { "endpoints": [app.endpoint()] } }, "routes": [route] }))
            .await;
    crate::sidecar::state::until_current(&caller.web, 1).await;
    caller.run(&["policies", "set", "*", "timeout=1h", "retry.attempts=0"]);
    caller.run(&["policies", "set", "pay", "circuit_breaker=none"]);
    caller.run(&["policies", "set", "pay", "timeout=50ms"]);
    let explained = async |text: &str, source: &str| {
        eventually(text, async || {
            let (_, output) = outrigger(&caller.web, &["explain", "http://alias/"]);
            output.lines().any(|line| line.contains(text) && line.contains(source)).then_some(())
        })
        .await;
    };
    explained("50ms for the request", "policies/pay").await;
    explained("never", "policies/*").await;
    for host in ["pay", "pay.mesh", "alias"] {
        assert_eq!(get(caller.web.outbound(), host, "/").await.status, 504, "{host}");
    }
    caller.run(&["policies", "unset", "pay", "timeout"]);
    explained("1h for the request", "policies/*").await;
    assert_eq!(caller.run(&["kv", "get", "policies/pay"]).trim(), "circuit_breaker: none");
}

// Several threads, because the applications respond while a command runs.
#[tokio::test(flavor = "multi_thread")]
async fn shared_entries_apply_and_only_called_services_are_built() {
    let caller = Caller::start(json!({})).await;
    let _members = (caller.add("shop").await, caller.add("shop-v2").await);
    let policies = json!({ "shop": { "session_affinity": { "cookie": "kept" } } });
    caller.apply(&json!({ "policies": policies }));
    assert_eq!(caller.web.status().await["services"], 0);
    let response = get(caller.web.outbound(), "shop", "/").await;
    assert!(response.field("set-cookie").is_some_and(|cookie| cookie.starts_with("kept=")));
    assert_eq!(caller.web.status().await["services"], 1);

    caller.run(&["canary", "start", "shop", "--to", "shop-v2", "--steps", "50%,100%"]);
    caller.until("shop", "shop-v2").await;
    let routes = json!({ "closed": { "match": { "hosts": ["shop"] }, "direct_response": { "status": 200, "body": "closed" } } });
    let effect = caller.apply(&json!({ "policies": policies, "routes": routes }));
    assert!(effect.contains("100 % of recent requests to shop"), "{effect}");
    caller.until("shop", "closed").await;
}

#[tokio::test]
#[ignore = "full level: waits for the time in which endpoints may be discovered"]
async fn a_service_without_instances_is_unavailable_not_unknown() {
    let caller = Caller::start(json!({})).await;
    let (mut shop, _app) = caller.add("shop").await;
    shop.signal("TERM");
    shop.wait_for_exit().await;
    assert_eq!(get(caller.web.outbound(), "shop", "/").await.status, 503);
    condition(&caller.web, "service-unknown").await;
}

#[tokio::test]
async fn a_first_call_waits_while_the_only_instance_restarts() {
    let caller = Caller::start(json!({})).await;
    let (mut shop, _app) = caller.add("shop").await;
    shop.signal("TERM");
    shop.wait_for_exit().await;
    let restart = async {
        // Longer than a call waits for any new service.
        tokio::time::sleep(std::time::Duration::from_millis(5500)).await;
        caller.add("shop").await
    };
    let (text, _shop) = tokio::join!(caller.text("shop", "/"), restart);
    assert_eq!(text, "shop");
}

#[tokio::test]
async fn a_policy_gives_its_instances_a_limit_and_makes_a_service_without_any_known() {
    let caller = Caller::start(json!({})).await;
    let (shop, _app) = caller.add("shop").await;
    let has_limit = async |sidecar: &Sidecar, limit: u32| {
        (sidecar.admin_json("/v1/config").await["service"]["concurrency"]["limit"] == limit).then_some(())
    };
    caller.run(&["policies", "set", "shop", "concurrency.limit=4"]);
    eventually("the instance has the limit", async || has_limit(&shop, 4).await).await;
    assert!(has_limit(&caller.web, 0).await.is_some());
    caller.run(&["policies", "unset", "shop", "concurrency.limit"]);
    eventually("the limit is gone", async || has_limit(&shop, 0).await).await;

    assert_eq!(get(caller.web.outbound(), "renderer", "/").await.status, 404);
    caller.run(&["policies", "set", "renderer", "wait_for_instance=100ms", "concurrency.limit=1"]);
    caller.until("renderer", "503").await;
}

#[tokio::test]
async fn a_member_is_not_called_before_its_first_health_check_has_passed() {
    let caller = Caller::start(json!({})).await;
    let _first = caller.add("shop").await;
    let warming = App::script(|mut connection| async move {
        connection.request().await;
        connection.until_closed().await;
    })
    .await;
    let check = json!({ "path": "/healthz", "interval": "1h", "timeout": "10m" });
    let own = json!({ "service": { "name": "shop", "address": warming.endpoint(), "health_check": check } });
    let _second = Sidecar::launch(with(node("warming", &[&caller.seed], "127.0.0.1:0", None), own));
    eventually("it has joined, and its check runs", async || {
        let members = caller.web.admin_json("/v1/members").await;
        let has_joined = members["items"].as_array()?.iter().any(|one| one["node"] == "warming");
        (has_joined && !warming.requests().is_empty()).then_some(())
    })
    .await;
    for _ in 0..30 {
        assert_eq!(caller.text("shop", "/").await, "shop");
    }
    assert!(warming.requests().iter().all(|request| request.target() == "/healthz"));
}

#[tokio::test]
async fn each_listener_of_a_member_serves_only_what_is_meant_for_it() {
    let http = json!([
        { "name": "public", "address": "127.0.0.1:0" },
        { "name": "local", "address": "127.0.0.1:0", "service": "shop" },
    ]);
    let tcp = json!([{ "name": "mistaken", "address": "127.0.0.1:0", "service": "shop" }]);
    let caller = Caller::start(json!({ "listeners": { "http": http, "tcp": tcp } })).await;
    let (_shop, _cart) = (caller.add("shop").await, caller.add("cart").await);
    let public = entry_points::address(&caller.web, "public").await;
    let local = entry_points::address(&caller.web, "local").await;
    // The TCP listener takes nothing away from the calls by name.
    caller.until("shop", "shop").await;
    assert_eq!(get(local, "cart", "/").await.text(), "shop");

    let moved = json!({ "match": { "hosts": ["shop"], "path": "/moved" }, "service": "cart" });
    let published =
        json!({ "listeners": ["public"], "match": { "path_prefix": "/public" }, "service": "cart" });
    let inside = json!({ "match": { "hosts": ["cart"] }, "service": "cart" });
    caller.apply(&json!({ "routes": { "inside": inside, "moved": moved, "published": published } }));
    eventually("the route is published", async || {
        (get(public, "shop", "/public").await.text() == "cart").then_some(())
    })
    .await;
    assert_eq!(get(local, "127.0.0.1", "/moved").await.text(), "cart");
    assert_eq!(caller.text("shop", "/public").await, "shop");
    for host in ["shop", "shop.mesh", "cart", "cart.mesh"] {
        assert_eq!(get(public, host, "/moved").await.status, 404, "{host}");
        for listener in [public, local] {
            let tunnel = format!("CONNECT {host}:80 HTTP/1.1\r\nhost: {host}:80\r\n\r\n");
            assert_eq!(crate::support::send(listener, tunnel).await.status, 405, "{host}");
        }
    }
    assert!(caller.run(&["routes", "ls", "-o", "json"]).contains("listener public"));
}

#[tokio::test]
async fn a_service_that_has_left_the_file_is_a_problem_only_if_it_is_called_again() {
    let mut caller = Caller::start(json!({ "services": { "alias": { "instances_of": "shop" } } })).await;
    let _shop = caller.add("shop").await;
    caller.until("alias", "shop").await;
    // The conditions are checked once a second.
    let two_checks = || tokio::time::sleep(std::time::Duration::from_millis(2500));
    two_checks().await;
    caller.web.edit(json!({ "services": null }));
    caller.web.edit(json!({ "services": {} }));
    assert_eq!(caller.web.reload().await.0, 200);
    two_checks().await;
    let conditions = async || caller.web.status().await["conditions"].to_string();
    assert!(!conditions().await.contains("alias"), "{}", conditions().await);
    assert_eq!(get(caller.web.outbound(), "alias", "/").await.status, 503);
    eventually("it is missed", async || {
        conditions().await.contains("`alias` has no endpoints").then_some(())
    })
    .await;
}
