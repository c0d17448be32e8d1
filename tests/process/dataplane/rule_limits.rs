//! Rules with ports and exceptions, and exceptions from external authorization: real requests, and what the commands predict.

use outrigger::proxy::sidecar_tunnel::ForwardResult;
use serde_json::{Value, json};

use super::{
    mtls::mtls_config,
    other_ports::{Callee, echoing_program, program},
};
use crate::{
    mesh::store::node,
    support::{
        App, SHORT_TIMEOUT, Sidecar,
        authority::{Authority, CertDir},
        eventually,
        own_network::own_network,
        sidecar::{Directory, free_address, run, with},
    },
};

/// The status of a request to the port of `server`; 0 if the connection is denied.
async fn status_at(callee: &Callee, caller: &str, server: &App, target: &str) -> u16 {
    match callee.open(caller, server).await {
        Ok(stream) => {
            let mut client = crate::support::Client::from_stream(stream);
            client.send(format!("GET {target} HTTP/1.1\r\nhost: api\r\n\r\n")).await;
            client.response().await.status
        }
        Err(refusal) => {
            assert_eq!(refusal, ForwardResult::Denied);
            0
        }
    }
}

/// What `outrigger intentions test` says.
fn predicted(callee: &Callee, caller: &str, server: &App, path: &str) -> String {
    let (admin, port) = (callee.sidecar.admin().to_string(), server.address.port().to_string());
    let output =
        run(&["intentions", "test", "--from", caller, "--port", &port, "--path", path, "--admin", &admin]);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// All that the command in `line` prints.
fn printed(sidecar: &Sidecar, line: &str) -> String {
    let admin = sidecar.admin().to_string();
    let output = run(&line.split(' ').chain(["--admin", &admin]).collect::<Vec<_>>());
    String::from_utf8([output.stderr, output.stdout].concat()).unwrap()
}

fn rules(rules: &Value) -> Value {
    json!({ "intentions": { "rules": rules } })
}

#[tokio::test]
async fn three_typical_policies_take_one_rule_each_and_hold_together() {
    let Some(ip) = own_network() else { return };
    let (app, metrics) = (App::with_body("app").await, program().await);
    let authz = App::responding(|request| {
        let status = if request.field("authorization").is_some() { 200 } else { 401 };
        format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n").into()
    })
    .await;
    let config = json!({
        "services": { "authz": { "endpoints": [authz.endpoint()], "tls": { "mode": "disabled" } } },
        "intentions": {
            "rules": [
                { "source": "*", "action": "allow" },
                { "name": "metrics", "source": "*", "action": "deny", "ports": [metrics.address.port()],
                  "except": { "sources": ["prometheus"] } },
                { "name": "admin", "source": "*", "action": "deny", "permissions": [{ "path_prefix": "/admin" }],
                  "except": { "sources": ["*.ops"] } },
            ],
            "ext_authz": {
                "service": "authz", "timeout": "10s", "upstream_headers": ["x-user"],
                "except": { "permissions": [{ "path": "/healthz" }, { "path": "/login" }] },
            },
        },
    });
    let callee = Callee::start(ip, &app, config).await;

    for (caller, status, prediction) in [("prometheus", 200, "allowed"), ("web", 0, "denied by `metrics`")] {
        assert_eq!(status_at(&callee, caller, &metrics, "/metrics").await, status, "{caller}");
        assert!(predicted(&callee, caller, &metrics, "/metrics").contains(prediction), "{caller}");
    }
    assert_eq!(metrics.only_request().field("x-outrigger-source"), Some("prometheus"));

    for (caller, path, status) in [
        ("console.ops", "/admin/users", 200),
        ("console.prod", "/admin/users", 403),
        ("ops", "/admin", 403),
        ("web", "/x/../%41dmin", 403),
        ("web", "/", 200),
    ] {
        assert_eq!(callee.status_of(caller, path, "authorization: yes\r\n").await, status, "{caller} {path}");
        assert_eq!(
            predicted(&callee, caller, &app, path).contains("denied by `admin`"),
            status == 403,
            "{caller} {path}"
        );
    }

    for (path, is_asked) in [
        ("/healthz", false),
        ("/login?next=/", false),
        ("/", true),
        ("/login/../cart", true),
        ("/Login", true),
    ] {
        let before = authz.requests().len();
        assert_eq!(
            callee.status_of("web", path, "x-user: root\r\n").await,
            if is_asked { 401 } else { 200 },
            "{path}"
        );
        assert_eq!(authz.requests().len() - before, usize::from(is_asked), "{path}");
        assert_eq!(predicted(&callee, "web", &app, path).contains("ext_authz"), is_asked, "{path}");
    }
    assert!(app.requests().iter().all(|request| request.field("x-user").is_none()));

    let access = callee.sidecar.admin_json("/v1/mesh/access").await;
    let of = |from: &str| {
        access["items"][0]["callers"].as_array().unwrap().iter().find(|one| one["from"] == from).unwrap()
    };
    assert_eq!(of("*")["ports"], json!([{ "port": metrics.address.port(), "access": "deny" }]));
    assert_eq!(
        (&of("prometheus")["ports"][0]["access"], &of("prometheus")["excepted_by"]),
        (&json!("partly"), &json!(["metrics"]))
    );
}

#[tokio::test]
async fn a_rule_for_one_port_opens_no_other_and_its_end_closes_connections() {
    let Some(ip) = own_network() else { return };
    let (app, database, cache) =
        (App::with_body("app").await, echoing_program().await, echoing_program().await);
    let at = |server: &App| {
        rules(&json!([{ "source": "web", "action": "allow", "ports": [server.address.port()] }]))
    };
    let mut callee = Callee::start(ip, &app, at(&database)).await;
    let mut client = callee.client("web", &database).await;
    client.send(b"\0query").await;
    assert_eq!(client.bytes(6).await, b"\0query");
    for server in [&cache, &app] {
        assert_eq!(callee.open("web", server).await.err(), Some(ForwardResult::Denied));
    }
    assert_eq!(callee.status_of("web", "/", "").await, 403);
    eventually("the advice of `status` opens only the ports that were called", async || {
        let status = callee.sidecar.status().await.to_string();
        status.contains("{ source: web, action: allow, ports: [").then_some(())
    })
    .await;

    callee.sidecar.edit(at(&app));
    assert_eq!(callee.sidecar.reload().await.0, 200);
    client.closed().await;
    assert_eq!(callee.status_of("web", "/", "").await, 200);
}

#[tokio::test]
async fn permissions_count_at_another_port_only_if_their_rule_names_it() {
    let Some(ip) = own_network() else { return };
    let (app, metrics) = (App::with_body("app").await, program().await);
    let permissions = json!([{ "path": "/metrics" }]);
    let config = rules(&json!([
        { "source": "prometheus", "action": "allow", "ports": [metrics.address.port()], "permissions": permissions },
        { "source": "web", "action": "allow", "permissions": permissions },
    ]));
    let callee = Callee::start(ip, &app, config).await;
    for (caller, path, status) in
        [("prometheus", "/metrics", 200), ("prometheus", "/debug", 403), ("web", "/metrics", 0)]
    {
        assert_eq!(status_at(&callee, caller, &metrics, path).await, status, "{caller} {path}");
        assert_eq!(
            predicted(&callee, caller, &metrics, path).contains("allowed"),
            status == 200,
            "{caller} {path}"
        );
    }
    let mut client = callee.client("prometheus", &metrics).await;
    client.send("GET /debug\r\n\r\n").await;
    client.closed().await;
    assert_eq!((metrics.only_request().target(), metrics.accepted()), ("/metrics", 1));
}

#[tokio::test]
async fn a_client_that_waits_for_a_greeting_where_only_requests_are_allowed_does_not_hang() {
    let Some(ip) = own_network() else { return };
    let (app, database) = (App::with_body("app").await, echoing_program().await);
    let config = rules(&json!([
        { "source": "web", "action": "allow" },
        { "source": "web", "action": "deny", "ports": [database.address.port()], "permissions": [{ "path_prefix": "/admin" }] },
    ]));
    let callee =
        Callee::start(ip, &app, with(config, json!({ "listeners": { "header_timeout": SHORT_TIMEOUT } })))
            .await;
    callee.client("web", &database).await.closed().await;
    super::tcp::tcp_log_entry(&callee.sidecar, "denied").await;
    assert_eq!(database.accepted(), 0);
}

#[tokio::test]
async fn a_deny_rule_for_a_path_keeps_other_ports_closed_as_in_earlier_releases() {
    let Some(ip) = own_network() else { return };
    let (app, metrics) = (App::with_body("app").await, program().await);
    let config = rules(&json!([
        { "source": "*", "action": "allow" },
        { "source": "web", "action": "deny", "permissions": [{ "path_prefix": "/admin" }] },
    ]));
    let callee = Callee::start(ip, &app, config).await;
    assert_eq!(status_at(&callee, "web", &metrics, "/metrics").await, 0);
    assert_eq!(status_at(&callee, "prometheus", &metrics, "/metrics").await, 200);
    assert_eq!(
        [callee.status_of("web", "/", "").await, callee.status_of("web", "/admin", "").await],
        [200, 403]
    );
}

#[tokio::test]
async fn a_test_without_a_request_does_not_hide_that_connections_are_denied() {
    let (app, folder) = (App::with_body("app").await, CertDir::for_service(&Authority::new("mesh"), "db"));
    let rules = rules(&json!([
        { "name": "all", "source": "*", "action": "allow" },
        { "name": "admin", "source": "*", "action": "deny", "permissions": [{ "path_prefix": "/admin" }],
          "except": { "sources": ["web"] } },
    ]));
    let allowed = "  allowed by `all`\n";
    for (service, without_path, with_path) in [
        (json!({}), "  GET / is allowed by `all`; a TCP connection is denied by `admin`\n", allowed),
        (json!({ "protocol": "tcp" }), "  denied by `admin`\n", "  denied by `admin`\n"),
        (json!({ "protocol": "http1" }), allowed, allowed),
    ] {
        let own =
            with(json!({ "service": with(service, json!({ "address": app.endpoint() })) }), rules.clone());
        let sidecar = Sidecar::start(mtls_config("db", &folder, "strict", own)).await;
        for (caller, expected) in [("ops", without_path), ("ops --path /", with_path), ("web", allowed)] {
            let text = printed(&sidecar, &format!("intentions test --from {caller}"));
            assert!(text.ends_with(expected), "{caller}: {text}");
        }
    }
}

#[tokio::test]
async fn the_preview_counts_a_call_at_another_port_once() {
    let Some(ip) = own_network() else { return };
    let (app, metrics, database) = (App::with_body("app").await, program().await, echoing_program().await);
    let data = Directory::new();
    let alone =
        with(node("api", &[], "127.0.0.1:0", Some(&data)), json!({ "store": { "bootstrap_expect": 1 } }));
    let callee = Callee::start(ip, &app, alone).await;
    assert_eq!(status_at(&callee, "web", &metrics, "/metrics").await, 200);
    let mut client = callee.client("web", &database).await;
    client.send(b"\0query").await;
    assert_eq!(client.bytes(6).await, b"\0query");
    let line = format!("intentions deny web --to api --port {} --dry-run", metrics.address.port());
    let text = eventually("a preview", async || {
        Some(printed(&callee.sidecar, &line)).filter(|text| text.contains("recent calls"))
    })
    .await;
    assert!(text.contains("50 % of recent calls web → api would be denied"), "{text}");
    let ssh = printed(&callee.sidecar, "intentions deny web --to api --port 22 --dry-run");
    assert!(ssh.contains("its ports stay open") && !text.contains("no effect"), "{ssh}\n{text}");
}

#[tokio::test]
async fn explain_tells_the_name_of_a_service_from_the_address_of_its_member() {
    let Some(ip) = own_network() else { return };
    let (app, authority, gossip) =
        (App::with_body("app").await, Authority::new("mesh"), free_address().to_string());
    let folders = ["db", "ops"].map(|service| CertDir::for_service(&authority, service));
    let db = json!({
        "mesh": node("db", &[], &gossip, None)["mesh"],
        "service": { "address": app.endpoint() },
        "listeners": { "transparent": true, "inbound": { "address": format!("{ip}:0") } },
        "intentions": { "rules": [{ "source": "*", "action": "allow" }, { "source": "ops", "action": "deny", "ports": [9100] }] },
    });
    let _db = Sidecar::start(mtls_config("db", &folders[0], "strict", db)).await;
    let data = Directory::new();
    let ops = json!({
        "mesh": with(node("ops", &[&gossip], "127.0.0.1:0", Some(&data))["mesh"].take(), json!({ "route_by_name": true })),
        "listeners": { "transparent": true, "dns": "127.0.0.1:0" },
    });
    let ops = Sidecar::start(mtls_config("ops", &folders[1], "strict", ops)).await;
    let explain = |url: &str| printed(&ops, &format!("explain {url}"));
    eventually("db is known", async || {
        explain("tcp://db.mesh:9100").contains("forwarded to db").then_some(())
    })
    .await;
    for (url, expected) in [
        ("tcp://db:9100", "forwarded to db"),
        (&format!("http://{ip}:9100/metrics"), "a member of db, whose rules may deny it"),
    ] {
        assert!(explain(url).contains(expected), "{}", explain(url));
    }
}
