//! Predicted effect of a change on recent requests, shown before the change is made, and its record in the history.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{
    mesh::store::{Trio, node},
    support::{
        App, Client, Sidecar,
        app::ok,
        eventually, get,
        sidecar::{Directory, free_address, run, with},
    },
};

/// Runs `outrigger apply --dry-run` with a document; returns its output.
fn dry_run(sidecar: &Sidecar, document: &Value, flags: &[&str]) -> String {
    let (folder, admin) = (Directory::new(), sidecar.admin().to_string());
    let file = folder.0.join("shared.yaml").display().to_string();
    std::fs::write(&file, document.to_string()).expect("the file is writable");
    let result = run(&[&["apply", "-f", &file, "--dry-run", "--admin", &admin], flags].concat());
    assert!(result.status.success(), "{result:?}");
    String::from_utf8_lossy(&result.stdout).into_owned()
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_route_change_previews_its_effect_on_recent_requests() {
    let app = App::with_body("hello").await;
    let trio = Trio::start_with(json!({
        "services": { "shop": { "endpoints": [app.endpoint()] }, "shop-v2": { "endpoints": [app.endpoint()] } },
        "routes": [{ "name": "shop", "match": { "hosts": ["shop"] }, "service": "shop" }],
    }))
    .await;
    for (at, target) in [(0, "/a"), (1, "/b")] {
        let mut client = Client::connect(trio.node(at).outbound()).await;
        for _ in 0..10 {
            assert_eq!(client.get("shop", target).await.text(), "hello");
        }
        assert_eq!(client.get("nobody", target).await.status, 404);
    }
    let split = json!([{ "service": "shop", "weight": 88 }, { "service": "shop-v2", "weight": 12 }]);
    let canary = json!({ "routes": { "shop": { "match": { "hosts": ["shop"] }, "split": split } } });
    let output = eventually("both other sidecars agree to the dry run", async || {
        let output = dry_run(trio.node(2), &canary, &[]);
        output.contains("2 of 2 other sidecars agree").then_some(output)
    })
    .await;
    let line = "12 % of recent requests to shop would go to shop-v2; 0 would match no route";
    assert!(output.lines().any(|one| one == line), "{output}");
    let report: Value = serde_json::from_str(&dry_run(trio.node(0), &canary, &["-o", "json"])).expect("JSON");
    let effect = &report["effect"];
    assert_eq!((&effect["sidecars"], &effect["requests"]), (&json!(3), &json!(22.0)), "{effect}");
    assert_eq!(effect["items"][0]["to"], json!({ "shop": 17.6, "shop-v2": 2.4 }), "{effect}");

    let matching = json!({ "hosts": ["shop"], "path_prefix": "/a" });
    let narrow = json!({ "routes": { "shop": { "match": matching, "service": "shop" } } });
    let output = dry_run(trio.node(2), &narrow, &[]);
    assert!(output.contains("50 % of recent requests to shop would match no route\n"), "{output}");

    let matching = json!({ "headers": [{ "name": "x-canary", "present": true }] });
    let unseen = json!({ "routes": { "canary": { "match": matching, "service": "shop-v2" } } });
    let output = dry_run(trio.node(2), &unseen, &[]);
    assert!(
        output.contains("matched on `x-canary` so far") && output.contains("would be routed differently"),
        "{output}"
    );

    let limit = json!({ "ratelimits": { "all": { "rate": "5/s" } } });
    assert!(
        !dry_run(trio.node(2), &limit, &[]).contains("recent"),
        "a rate limit change must not show a routing preview"
    );
}

/// A server, and a sidecar of `web` whose application and whose services `pay` and `fixed` are `app`.
async fn server_and_web(app: &App, directory: &Directory) -> (Sidecar, Sidecar) {
    let gossip = free_address().to_string();
    let alone = json!({ "service": { "name": "server" }, "store": { "bootstrap_expect": 1 } });
    let server = Sidecar::start(with(node("server", &[], &gossip, Some(directory)), alone)).await;
    let config = json!({
        "service": { "name": "web", "address": app.endpoint() },
        "mesh": { "route_by_name": true },
        "services": { "pay": { "endpoints": [app.endpoint()] }, "fixed": { "endpoints": [app.endpoint()] } },
        "routes": [
            { "name": "pay", "match": { "hosts": ["pay"] }, "service": "pay" },
            { "name": "fixed", "match": { "hosts": ["fixed"] }, "service": "fixed", "timeout": "1m" },
        ],
        "intentions": { "rules": [{ "source": "anonymous", "action": "allow" }] },
    });
    let web = Sidecar::start(with(node("web-1", &[&gossip], "127.0.0.1:0", None), config)).await;
    eventually("web votes", async || {
        command(&server, "policies set * timeout=1h --dry-run").1.contains("1 of 1 other").then_some(())
    })
    .await;
    (server, web)
}

/// Runs a command; returns whether it succeeded, and all that it printed.
fn command(sidecar: &Sidecar, line: &str) -> (bool, String) {
    let admin = sidecar.admin().to_string();
    let result = run(&line.split(' ').chain(["--admin", &admin]).collect::<Vec<_>>());
    (result.status.success(), String::from_utf8_lossy(&[result.stderr, result.stdout].concat()).into_owned())
}

#[tokio::test]
async fn a_change_warns_of_limits_that_requests_exceed_and_of_entries_without_effect() {
    let app = App::script(async |mut connection| {
        while let Some(request) = connection.request().await {
            if request.target() == "/slow" {
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            connection.send(ok("")).await;
        }
    })
    .await;
    let directory = Directory::new();
    let (server, web) = server_and_web(&app, &directory).await;
    for host in ["pay", "pay", "fixed"] {
        assert_eq!(get(web.outbound(), host, "/slow").await.status, 200);
    }
    for _ in 0..10 {
        assert_eq!(get(web.inbound(), "web", "/").await.status, 200);
    }
    let printed = |line: &str| {
        let (is_success, output) = command(&server, line);
        assert!(is_success, "{line}: {output}");
        output
    };
    let apply = |document: &str, flags: &str| {
        let file = directory.0.join("shared.yaml");
        std::fs::write(&file, document).expect("the file is writable");
        printed(&format!("apply -f {} {flags}", file.display()))
    };
    let slow = "2 of the last 2 requests web → pay took longer than the new `timeout` of 250ms";
    let route =
        |keys: &str| format!("routes: {{ new: {{ service: pay, only: {{ services: [web] }}, {keys} }} }}");
    let all = "match: { hosts: [pay], path: /slow }";
    for (document, expected) in [
        ("policies: { pay: { timeout: 250ms } }", slow),
        ("policies: { '*': { timeout: 250ms } }", slow),
        (&route(&format!("{all}, timeout: 250ms")), slow),
        (&route("match: { hosts: [pay], path: /other }, timeout: 250ms"), ""),
        ("policies: { pay: { retry: { per_try_timeout: 290ms } } }", "`retry.per_try_timeout` of 290ms"),
        ("policies: { pay: { timeout: 1m } }", ""),
        ("ratelimits: { a: { destination: web, rate: 1/m } }", "the rate limit `a` allows 1/m"),
        ("ratelimits: { a: { destination: web, rate: 1/m, burst: 20 } }", ""),
        ("ratelimits: { a: { destination: web, rate: 1/m, shadow: true } }", ""),
        (&route(&format!("{all}, rate_limit: {{ rate: 1/h }}")), "the rate limit `new` allows 1/h"),
        ("policies: { fixed: { timeout: 250ms } }", "at web: the route `fixed` sets its own"),
        (&route("listeners: [outbound, pubic], match: { hosts: [a] }"), "has a listener `pubic` with routes"),
        ("policies: { pay: { connect_timeout: 5s } }", "the change of `policies/pay` has no effect"),
        ("policies: { web: { egress: { hosts: [a.example] } } }", "`egress` in `policies/web` has no effect"),
        (
            "intentions: { b: { source: anonymous, action: deny, destination: web, ports: [1] } }",
            "its ports stay open",
        ),
        ("ratelimits: { a: { rate: 1/m, only: { nodes: [none] } } }", "it applies to no running sidecar"),
        ("intentions: { b: { source: anonymous, action: allow, destination: web } }", "at web: rule `"),
    ] {
        let output = apply(document, "--dry-run --force");
        let warnings = output.lines().filter(|line| line.starts_with("warning: ")).count();
        assert!(
            output.contains(expected) && warnings == usize::from(!expected.is_empty()),
            "{document}\n{output}"
        );
    }

    apply(&route("match: { hosts: [pinned] }, subset: { version: v1 }"), "--force --wait 30s");
    let canary = printed("canary start pay --to version=v2 --force --dry-run");
    assert!(canary.contains("at web: the route `new` chooses instances with `subset`"), "{canary}");
    let for_nobody = printed("intentions allow anonymous --to web --except * --dry-run");
    assert!(for_nobody.contains("leaves out every service"), "{for_nobody}");
    assert!(printed("policies set pay timeout=250ms --dry-run").contains(slow));
    assert!(printed("policies set pay timeout=250ms").contains(slow));
    printed("policies set pay timeout=1m --wait 30s");
    let newest = &server.admin_json("/v1/state/log").await["items"][0];
    assert_eq!(newest["values"], json!(["timeout: 250ms → 1m"]));
    let before = newest["revision"].as_u64().expect("a revision") - 1;
    assert!(printed(&format!("state revert {before} --only policies/pay")).contains(slow));

    apply(
        "intentions: { b: { source: anonymous, action: deny, destination: web, permissions: [{ methods: [PUT], path_prefix: /a }] } }",
        "--wait 30s",
    );
    for sidecar in [&server, &web] {
        let list = command(sidecar, "intentions ls").1;
        assert!(list.contains("b     PUT /a*\n"), "{list}");
    }
}

#[tokio::test]
async fn requests_from_before_a_route_took_them_over_do_not_hide_that_a_timeout_has_no_effect() {
    let (app, directory) = (App::with_body("").await, Directory::new());
    let (server, web) = server_and_web(&app, &directory).await;
    eventually("a call by name", async || {
        (get(web.outbound(), "web", "/").await.status == 200).then_some(())
    })
    .await;
    let file = directory.0.join("route.yaml");
    std::fs::write(&file, "{ name: own, match: { hosts: [web] }, service: web, timeout: 1m }")
        .expect("the file is writable");
    assert!(command(&server, &format!("routes put -f {} --wait 30s", file.display())).0);
    assert_eq!(get(web.outbound(), "web", "/").await.status, 200);
    let (_, output) = command(&server, "policies set web timeout=30s --dry-run");
    assert!(output.contains("`timeout` in `policies/web` has no effect"), "{output}");
}

#[tokio::test]
#[ignore = "full level: the history has its figures after 70 seconds"]
async fn the_history_counts_denied_requests_as_failed() {
    let (app, directory) = (App::with_body("").await, Directory::new());
    let (server, web) = server_and_web(&app, &directory).await;
    // A new leader looks at the history once a second, and skips the changes before its first look.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(command(&server, "intentions deny anonymous --to web --wait 30s").0);
    for _ in 0..70 {
        assert_eq!(get(web.inbound(), "web", "/").await.status, 403);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let after = eventually("the figures", async || {
        Some(command(&server, "state log").1.split_once("after: ")?.1.to_owned())
    })
    .await;
    assert!(after.contains("100.0 % failed"), "{after}");
}
