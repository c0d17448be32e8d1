//! `outrigger explain` for a request that nobody sent, compared with what happens when it is sent.

use serde_json::{Value, json};

use crate::{
    dataplane::jwt::{ISSUER, Key, claims},
    mesh::discovery::{api, gossip_address, secured, web},
    mesh::store::node,
    sidecar::state::{outrigger, parse_json, until_current},
    support::{
        App, Response, Sidecar,
        authority::{Authority, CertDir},
        eventually, send,
        sidecar::{Directory, free_address, with},
    },
};
use outrigger::types::OperatorKey;

const TOKEN: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
/// A value that no explanation may show.
const SECRET: &str = "hunter2";

/// Explains `request`, which is a method, a URL, and perhaps a header.
async fn explain(asked: &Sidecar, from: Option<&str>, request: &str) -> Value {
    let words: Vec<_> = request.splitn(3, ' ').collect();
    let headers: Vec<_> = words[2..].iter().map(|header| header.split_once(':')).collect();
    let body = json!({ "from": from, "method": words[0], "url": words[1], "headers": headers }).to_string();
    // On a busy machine, a member may be too late.
    eventually("all sidecars answer", async || {
        let text = asked.admin_request("POST", "/v1/explain", &body).await?.text();
        assert!(!text.contains(SECRET), "{text}");
        Some(parse_json(&text)).filter(|explanation| explanation["unanswered"] == json!([]))
    })
    .await
}

async fn really(caller: &Sidecar, request: &str) -> Response {
    let words: Vec<_> = request.splitn(3, ' ').collect();
    let (host, path) = words[1].trim_start_matches("http://").split_once('/').expect("a URL with a path");
    let header = words.get(2).map(|header| format!("{header}\r\n")).unwrap_or_default();
    send(caller.outbound(), format!("{} /{path} HTTP/1.1\r\nhost: {host}\r\n{header}\r\n", words[0])).await
}

/// Checks that `request` gets `status`, and that its explanation says so.
async fn compare(asked: &Sidecar, caller: &Sidecar, request: &str, status: u16) -> Value {
    let explanation = explain(asked, Some("web"), request).await;
    assert_eq!(really(caller, request).await.status, status, "{request}: {explanation:#}");
    let (outcome, text) = match status {
        200 => ("forwarded", "forwarded to".to_owned()),
        ..400 => ("answered", format!("with {status}")),
        _ => ("rejected", format!("with {status}")),
    };
    assert!(
        explanation["outcome"] == outcome && explanation["verdict"].to_string().contains(&text),
        "{request}: {explanation:#}"
    );
    explanation
}

/// `field` of the steps about `topic`.
fn steps<'a>(explanation: &'a Value, topic: &str, field: &str) -> Vec<&'a str> {
    let all = explanation["steps"].as_array().expect("a list of steps");
    all.iter()
        .filter(|step| step["topic"] == topic)
        .map(|step| step[field].as_str().unwrap_or_default())
        .collect()
}

/// Waits until `sidecar` can call these members.
async fn until_known(sidecar: &Sidecar, nodes: &[&str]) {
    eventually("the members are known", async || {
        let members = sidecar.admin_json("/v1/members").await;
        let items = members["items"].as_array()?;
        nodes
            .iter()
            .all(|node| items.iter().any(|one| one["node"] == *node && one["routable"] == "yes"))
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_sidecar_without_a_mesh_explains_what_its_routes_do() {
    let (one, two) = (App::with_body("one").await, App::with_body("two").await);
    let split = json!([{ "service": "one", "weight": 3 }, { "service": "two", "weight": 1 }]);
    let config = json!({
        "service": { "name": "web" },
        "services": { "one": { "endpoints": [one.endpoint()] }, "two": { "endpoints": [two.endpoint()] } },
        "routes": [
            { "name": "old", "match": { "path_prefix": "/old" }, "service": "one", "rewrite": { "path_prefix": "/new" }, "timeout": "40s" },
            { "name": "hidden", "match": { "path": "/hidden" }, "service": "one", "rewrite": { "path": "/${env:HIDDEN}" } },
            { "name": "query", "match": { "query": [{ "name": "q", "exact": SECRET }] }, "redirect": { "host": "b" } },
            { "name": "split", "match": { "path": "/split" }, "split": split, "sticky": { "header": "x-user" } },
            { "name": "fault", "match": { "path": "/fault" }, "service": "one", "fault": { "abort": 502 } },
            { "name": "once", "match": { "path": "/once" }, "service": "one", "rate_limit": { "rate": "1/h" }, "max_request_size": "1KB" },
        ],
    });
    let web = Sidecar::start_with_environment(config, &[("HIDDEN", SECRET)]).await;
    let rewritten = compare(&web, &web, "GET http://a/x/../old/1", 200).await;
    assert_eq!(steps(&rewritten, "rewrite", "text"), [format!("path {}", one.only_request().target())]);
    assert_eq!(steps(&rewritten, "timeout", "text")[0], "40s for the request");
    assert!(steps(&rewritten, "timeout", "source")[0].contains(".yaml:"), "{rewritten:#}");
    assert_eq!(steps(&rewritten, "retry", "source"), ["default"; 4]);
    assert_eq!(steps(&rewritten, "retry", "text")[2], "also at up to 5 other endpoints if not sent");
    for (request, status) in [
        ("GET http://a/hidden", 200),
        ("GET http://a/?q=hunter2", 302),
        ("GET http://a/?q=other cookie: hunter2", 404),
        ("GET http://a/old/%zz", 400),
        ("GET http://a/fault", 502),
        ("PUT http://a/once content-length: 5000", 413),
        // The explanation has not used up the only request of this hour.
        ("GET http://a/once", 200),
    ] {
        compare(&web, &web, request, status).await;
    }
    let split = explain(&web, None, "GET http://a/split").await;
    assert_eq!(steps(&split, "service", "text"), ["one, in plaintext: 75 %", "two, in plaintext: 25 %"]);
    for user in 0..20 {
        let request = format!("GET http://a/split x-user: {user}");
        let verdict = format!("forwarded to {}", really(&web, &request).await.text());
        assert_eq!(explain(&web, None, &request).await["verdict"], verdict);
    }
    assert!(!web.log().contains("/v1/explain"), "no audit line: {}", web.log());
    for (arguments, expected) in [
        (&["http://a/"][..], 0),
        (&["http://a/", "-H", SECRET], 2),
        (&["http://a/", "-H", "a b: hunter2"], 3),
        (&["GET", "a/?q=hunter2"], 3),
        (&["http://ada:hunter2@a/"], 3),
        (&["http://a/", "--from", "nobody"], 5),
    ] {
        let (code, output) = outrigger(&web, &[&["explain"], arguments].concat());
        assert!(code == Some(expected) && !output.contains(SECRET), "{arguments:?}: {code:?} {output}");
    }
}

/// `web-1` calls `one` and `two` of `api` with mutual TLS. Only `two` denies DELETE.
struct Shop {
    one: Sidecar,
    two: Sidecar,
    web: Sidecar,
    key: Key,
    folders: [CertDir; 2],
    _app: App,
}

impl Shop {
    async fn start() -> Self {
        let (authority, app, key) = (Authority::new("mesh"), App::with_body("api").await, Key::new("a"));
        let folders = ["api", "web"].map(|service| CertDir::for_service(&authority, service));
        folders[0].write("jwks.json", &key.jwks());
        folders[0].write("token", TOKEN);
        let operator = OperatorKey::from_token(TOKEN).expect("a valid token").to_string();
        let admin = json!({ "operator_token": operator });
        let rules = [
            json!({ "name": "public", "source": "w*", "action": "allow", "permissions": [{ "path_prefix": "/public" }] }),
            json!({ "name": "admins", "source": "web", "action": "allow", "claims": { "role": ["admin"] } }),
            json!({ "name": "keyed", "source": "web", "action": "allow", "permissions": [{ "headers": [{ "name": "x-key", "exact": SECRET }] }] }),
            json!({ "name": "batch", "source": "batch", "action": "allow" }),
            json!({ "name": "keep", "source": "web", "action": "deny", "permissions": [{ "methods": ["DELETE"] }] }),
        ];
        let callee = |name, join: &[&str], rules: &[Value]| {
            let jwt = json!([{ "issuer": ISSUER, "audiences": ["web"], "required": false, "jwks_file": folders[0].path("jwks.json") }]);
            let own = json!({ "admin": admin, "intentions": { "rules": rules, "jwt": jwt } });
            Sidecar::start(secured(with(api(name, join, &app), own), &folders[0]))
        };
        let one = callee("one", &[], &rules[..4]).await;
        let seed = gossip_address(&one).await;
        let two = callee("two", &[&seed], &rules).await;
        let routes = json!([
            { "name": "all", "service": "api" },
            { "name": "moved", "match": { "path": "/old" }, "service": "api", "rewrite": { "path": "/public" } },
            { "name": "key", "match": { "path": "/key" }, "service": "api", "headers": { "request": { "set": { "x-key": SECRET } } } },
        ]);
        let own = json!({ "admin": admin, "routes": routes, "defaults": { "load_balancer": { "policy": "round_robin" } } });
        let web = Sidecar::start(secured(with(web(&[&seed]), own), &folders[1])).await;
        until_known(&one, &["two", "web-1"]).await;
        eventually("web has both endpoints", async || {
            (steps(&explain(&web, None, "GET http://api/").await, "endpoint", "text").len() == 2)
                .then_some(())
        })
        .await;
        Self { one, two, web, key, folders, _app: app }
    }
}

#[tokio::test]
async fn ports_and_exceptions_are_explained_as_they_are_enforced() {
    let (authority, app) = (Authority::new("mesh"), App::with_body("api").await);
    let (folders, port) =
        (["api", "web"].map(|service| CertDir::for_service(&authority, service)), app.address.port());
    let own = json!({
        "services": { "authz": { "endpoints": [app.endpoint()], "tls": { "mode": "disabled" } } },
        "intentions": {
            "rules": [
                { "source": "web", "action": "allow", "ports": [port], "except": { "permissions": [{ "path": "/admin" }] } },
                { "source": "web", "action": "allow", "ports": [1] },
                { "source": "*", "action": "deny", "except": { "sources": ["web"] } },
            ],
            "ext_authz": { "service": "authz", "except": { "permissions": [{ "path": "/healthz" }] } },
        },
    });
    let one = Sidecar::start(secured(with(api("one", &[], &app), own), &folders[0])).await;
    let routes = json!({ "routes": [{ "service": "api" }] });
    let web = Sidecar::start(secured(with(web(&[&gossip_address(&one).await]), routes), &folders[1])).await;
    until_known(&one, &["web-1"]).await;
    eventually("web reaches api", async || {
        (really(&web, "GET http://api/healthz").await.status == 200).then_some(())
    })
    .await;
    let allowed = compare(&one, &web, "GET http://api/healthz", 200).await;
    assert!(
        steps(&allowed, "rule", "text")[0].starts_with(&format!("api allows web at port {port} by")),
        "{allowed:#}"
    );
    assert_eq!(steps(&allowed, "ext_authz", "text"), ["not asked, by `except`"]);
    compare(&one, &web, "GET http://api/Admin/", 403).await;
    assert_eq!(explain(&one, Some("web"), "GET http://api/cart").await["outcome"], "unknown");
}

#[tokio::test]
async fn status_says_that_only_some_requests_of_a_caller_are_denied() {
    let Shop { one, web, .. } = &Shop::start().await;
    let text = eventually("the denial is reported", async || {
        compare(one, web, "GET http://api/private", 403).await;
        let status = web.admin_json("/v1/mesh/status").await;
        let cause = status["causes"].as_array()?.iter().find(|cause| cause["condition"] == "calls-denied")?;
        Some(cause["text"].clone())
    })
    .await;
    assert!(
        text.as_str()
            .is_some_and(|text| text.starts_with("no rule matched some requests of web → api on port")),
        "{text}"
    );
}

#[tokio::test]
async fn the_called_sidecars_decide_as_they_do_for_the_real_request() {
    let Shop { one, two, web, key, .. } = &Shop::start().await;
    let bearer = |role| {
        format!("GET http://api/ authorization: Bearer {}", key.token(&claims(json!({ "role": role }))))
    };
    explain(one, Some("web-1"), &bearer("admin")).await;
    for metric in ["outrigger_authz_decisions_total", "outrigger_jwt_verifications_total"] {
        assert!(one.metric(metric, &[]).await < 1.0, "{metric}");
    }
    for (request, status) in [
        ("GET http://api/public", 200),
        ("GET http://api/old", 200),
        ("GET http://api/public/../private", 403),
        ("GET http://api/ x-key: hunter2", 200),
        ("GET http://api/public authorization: Bearer hunter2", 401),
        (&bearer("admin"), 200),
        (&bearer("guest"), 403),
    ] {
        assert_eq!(steps(&compare(one, web, request, status).await, "to", "node"), ["one, two"]);
    }
    // The value that the route sets stays at its sidecar.
    assert_eq!(explain(one, Some("web"), "GET http://api/key").await["outcome"], "unknown");

    let delete = "DELETE http://api/public";
    let (explanation, mut statuses) = (explain(one, Some("web"), delete).await, Vec::new());
    assert_eq!(explanation["outcome"], "partly");
    assert_eq!(steps(&explanation, "rule", "node"), ["one", "two"]);
    assert_eq!(
        steps(&explanation, "rule", "text"),
        ["api allows web by the rule public", "api denies web by the rule keep"]
    );
    eventually("both instances have responded", async || {
        statuses.push(really(web, delete).await.status);
        (statuses.contains(&200) && statuses.contains(&403)).then_some(())
    })
    .await;

    two.signal("STOP");
    let (code, output) = outrigger(web, &["explain", "--from", "api", "http://web/"]);
    two.signal("CONT");
    assert!(code == Some(0) && output.contains("! two is left out: "), "{output}");
}

#[tokio::test]
async fn rules_of_a_file_are_named_only_to_their_service_and_to_operators() {
    let Shop { one, web, folders, .. } = &Shop::start().await;
    let foreign = explain(web, None, "GET http://api/public").await;
    assert_eq!(steps(&foreign, "rule", "text"), ["api allows web by a rule of its file"]);
    assert_eq!(steps(&foreign, "rule", "source"), [""]);
    let token = folders[0].path("token").display().to_string();
    eventually("an operator sees the name", async || {
        outrigger(web, &["explain", "http://api/public", "--token-file", &token])
            .1
            .contains("by the rule public")
            .then_some(())
    })
    .await;
    for (asked, rules) in [(one, json!(["public", "admins", "keyed"])), (web, json!([]))] {
        let all = async || {
            Some(asked.admin_json("/v1/mesh/access").await).filter(|access| access["unanswered"] == json!([]))
        };
        let access = eventually("all sidecars answer", all).await;
        let callers = access["items"][0]["callers"].as_array().unwrap();
        let cells: Value = callers.iter().map(|caller| json!([caller["from"], caller["access"]])).collect();
        assert_eq!(
            cells,
            json!([
                ["*", "deny"],
                ["anonymous", "deny"],
                ["batch", "allow"],
                ["w*", "partly"],
                ["web", "partly"]
            ])
        );
        assert_eq!(callers[4]["rules"], rules);
    }
}

#[tokio::test]
async fn a_service_that_was_never_called_is_explained_with_its_canary_and_shared_entries() {
    let (seed, directory) = (free_address().to_string(), Directory::new());
    let own = json!({ "service": { "name": "web" }, "mesh": { "route_by_name": true }, "store": { "bootstrap_expect": 1 } });
    let web = Sidecar::start(with(node("web", &[], &seed, Some(&directory)), own)).await;
    let mut instances = Vec::new();
    for version in ["v1", "v2"] {
        let app = App::with_body(version).await;
        let own = json!({ "service": { "name": "pay", "address": app.endpoint(), "protocol": "http1", "tags": { "version": version } } });
        instances.push((Sidecar::start(with(node(version, &[&seed], "127.0.0.1:0", None), own)).await, app));
    }
    until_known(&web, &["v1", "v2"]).await;
    until_current(&web, 3).await;
    for (path, entry) in [
        (
            "/v1/policies/pay",
            "{ connect_timeout: 7s, load_balancer: { policy: maglev, hash_on: { header: x-user } } }",
        ),
        ("/v1/ratelimits/all", "{ rate: 1000/s, scope: mesh, destination: pay }"),
    ] {
        let response = web.admin_request("PUT", path, entry).await.unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    }
    let (code, output) = outrigger(
        &web,
        &["canary", "start", "pay", "--to", "version=v2", "--steps", "30%,100%", "--every", "1h"],
    );
    assert_eq!(code, Some(0), "{output}");
    until_current(&web, 3).await;

    let before = explain(&instances[0].0, Some("web"), "GET http://pay/").await;
    assert_eq!(
        steps(&before, "service", "text"),
        ["pay (old version), in plaintext: 70 %", "pay (new version), in plaintext: 30 %"]
    );
    for (topic, entry) in
        [("canary", "canaries/pay"), ("timeout", "policies/pay"), ("rate_limit", "ratelimits/all")]
    {
        assert!(steps(&before, topic, "source").iter().any(|source| source.contains(entry)), "{before:#}");
    }
    assert!(steps(&before, "rate_limit", "text")[0].starts_with("1000/s for all instances"), "{before:#}");
    assert!(before.to_string().contains(": share "), "{before:#}");
    let access = instances[0].0.admin_json("/v1/mesh/access").await;
    let limit = &access["items"][0]["rate_limits"][0];
    assert!(limit["node"] == "v1" && limit["scope"] == "mesh", "{access:#}");
    assert!(!web.admin_get("/v1/services").await.text().contains("pay"));
    assert!(!web.admin_get("/metrics").await.text().contains("mesh:pay"));
    for user in 0..12 {
        let request = format!("GET http://pay/ x-user: {user}");
        assert_eq!(
            steps(&explain(&web, None, &request).await, "to", "node"),
            [really(&web, &request).await.text()]
        );
    }
    let after = explain(&web, None, "GET http://pay/").await;
    for topic in ["route", "service", "endpoint", "timeout", "retry"] {
        assert_eq!(steps(&after, topic, "text"), steps(&before, topic, "text"));
    }
}

#[tokio::test]
async fn a_canary_to_a_service_without_endpoints_leaves_all_requests_to_the_old_one() {
    let (seed, directory, app) = (free_address().to_string(), Directory::new(), App::with_body("old").await);
    let own = json!({
        "service": { "name": "web" },
        "store": { "bootstrap_expect": 1 },
        "services": { "pay": { "endpoints": [app.endpoint()] }, "pay-v2": {} },
        "routes": [{ "name": "pay", "service": "pay" }],
    });
    let mut web = Sidecar::start(with(node("web", &[], &seed, Some(&directory)), own)).await;
    until_current(&web, 1).await;
    let (code, output) = outrigger(
        &web,
        &["canary", "start", "pay", "--to", "pay-v2", "--steps", "90%,100%", "--every", "1h"],
    );
    assert_eq!(code, Some(0), "{output}");
    until_current(&web, 1).await;
    let explanation = compare(&web, &web, "GET http://pay/", 200).await;
    assert_eq!(steps(&explanation, "canary", "text"), ["90 % of pay go to pay-v2"]);
    assert_eq!(steps(&explanation, "service", "text"), ["pay, in plaintext"]);
    web.edit(json!({ "services": { "pay-v2": { "endpoints": [app.endpoint()] } } }));
    assert_eq!(web.reload().await.0, 200);
    let explanation = explain(&web, None, "GET http://pay/").await;
    assert_eq!(
        steps(&explanation, "service", "text"),
        ["pay, in plaintext: 10 %", "pay-v2, in plaintext: 90 %"]
    );
}

#[tokio::test]
async fn a_kubernetes_service_is_explained_with_its_pods() {
    let (seed, directory, app) = (free_address().to_string(), Directory::new(), App::with_body("pod").await);
    let own = json!({
        "service": { "name": "web" },
        "mesh": { "route_by_name": true },
        "store": { "bootstrap_expect": 1 },
        "admin": { "operator_token": OperatorKey::from_token(TOKEN).unwrap().to_string() },
    });
    let web = Sidecar::start(with(node("web", &[], &seed, Some(&directory)), own)).await;
    until_current(&web, 1).await;
    let (address, token) =
        (app.endpoint().parse::<std::net::SocketAddr>().unwrap(), web.directory().join("token"));
    std::fs::write(&token, TOKEN).unwrap();
    let pods = json!([{ "ip": address.ip(), "ports": [address.port()], "state": "ready" }]);
    let service =
        json!({ "cluster_ips": ["127.0.0.2"], "ports": [{ "number": 80 }], "pods": pods }).to_string();
    let key = "outrigger/kubernetes/services/shop/pay";
    let (code, output) =
        outrigger(&web, &["kv", "put", key, &service, "--token-file", token.to_str().unwrap()]);
    assert_eq!(code, Some(0), "{output}");
    let request = "GET http://pay.shop.svc/";
    eventually("the Service is known", async || {
        (explain(&web, None, request).await["outcome"] == "forwarded").then_some(())
    })
    .await;
    let explanation = compare(&web, &web, request, 200).await;
    assert_eq!(
        steps(&explanation, "route", "text"),
        ["mesh:pay.shop_80, by the name of the Kubernetes Service"]
    );
    assert_eq!(steps(&explanation, "endpoint", "text"), [format!("{address}: healthy")]);
}
