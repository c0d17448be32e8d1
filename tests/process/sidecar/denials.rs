//! The commands that write rules deny what they say, and open nothing else.

use std::fs;

use crate::support::{eventually, machine::Machine};

/// Whether the sidecar of `shop` would let `web` get `path`.
async fn is_allowed(server: &Machine, path: &str) -> bool {
    let text = server.succeed(&["intentions", "test", "--from", "web", "--to", "shop", "--path", path]).await;
    assert!(text.contains("allowed") != text.contains("denied"), "{text}");
    text.contains("allowed")
}

/// Returns the path of a file with a rule for calls from `web` to `shop`.
fn rule_file(server: &Machine, name: &str, keys: &str) -> String {
    let file = server.path("rule.yaml");
    fs::write(&file, format!("{{ name: {name}, source: web, destination: shop, {keys} }}"))
        .expect("a writable file");
    file.display().to_string()
}

/// A server, and a member of `shop` that has the rule `web/shop` with these keys.
async fn mesh_with_rule(keys: &str) -> (Machine, Machine) {
    let server = Machine::init("server", &[]).await;
    let shop = server.admit(&["shop"], "shop-1", &["--app", "127.0.0.1:9"]).await;
    let file = rule_file(&server, "web/shop", keys);
    let put = async || (server.run(&["intentions", "put", "-f", &file]).await.code == 0).then_some(());
    eventually("the first rule is enforced", put).await;
    (server, shop)
}

#[tokio::test]
async fn deny_and_allow_keep_the_limits_of_a_rule() {
    let (server, _shop) = mesh_with_rule("action: allow, permissions: [{ path_prefix: /products }]").await;
    let allow = ["intentions", "allow", "web", "--to", "shop"];

    server.succeed(&["intentions", "deny", "web", "--to", "shop"]).await;
    assert!(!is_allowed(&server, "/products").await);
    server.succeed(&allow).await;
    assert!(is_allowed(&server, "/products").await && !is_allowed(&server, "/admin").await);

    let refused = server.run(&allow).await;
    assert!(refused.code == 7 && !is_allowed(&server, "/admin").await, "{refused:?}");
    let revision =
        refused.text.split("--cas ").nth(1).and_then(|rest| rest.split('`').next()).expect("a hint");
    server.succeed(&[&allow[..], &["--cas", revision]].concat()).await;
    assert!(is_allowed(&server, "/admin").await);
}

#[tokio::test]
async fn deny_and_allow_keep_the_limits_in_the_file_of_another_sidecar() {
    let server = Machine::init("server", &[]).await;
    let shop = server.admit(&["shop"], "shop-1", &["--app", "127.0.0.1:9"]).await;
    let rules = "rules: [{ source: web, action: allow, permissions: [{ path_prefix: /products }] }]";
    shop.edit(|text| text.replace("rules: []", rules));
    eventually("the rule of the file holds", async || {
        let test = [
            "intentions",
            "test",
            "--from",
            "web",
            "--to",
            "shop",
            "--path",
            "/products",
            "--expect",
            "allowed",
        ];
        (server.run(&test).await.code == 0).then_some(())
    })
    .await;

    for pause in [
        &["web", "--to", "shop"][..],
        &["web", "--to", "shop", "--name", "pause"],
        &["spiffe://mesh.local/service/web", "--to", "shop"],
        &["w*", "--to", "shop"],
        &["*", "--to", "*"],
    ] {
        server.succeed(&[&["intentions", "deny"], pause].concat()).await;
        assert!(!is_allowed(&server, "/products").await);
        server.succeed(&[&["intentions", "allow"], pause].concat()).await;
        assert!(is_allowed(&server, "/products").await && !is_allowed(&server, "/admin").await, "{pause:?}");
    }
}

#[tokio::test]
async fn a_wildcard_denies_and_a_denial_that_cannot_match_is_refused_or_reported() {
    let (server, shop) = mesh_with_rule("action: allow").await;
    let file = rule_file(&server, "admin", "action: deny, permissions: [{ path: /admin/* }]");
    server.succeed(&["intentions", "put", "-f", &file]).await;
    assert!(is_allowed(&server, "/products").await && !is_allowed(&server, "/admin/users").await);

    // Only the sidecar of `shop` knows that it verifies no tokens.
    let file = rule_file(&server, "eve", "action: deny, claims: { sub: eve }");
    let refused = server.run(&["intentions", "put", "-f", &file]).await;
    assert!(refused.code == 7 && refused.text.contains("OR246"), "{refused:?}");

    assert_eq!(server.run(&["intentions", "put", "-f", &file, "--force"]).await.code, 8);
    let problem = eventually("a problem", async || shop.condition("shared-faulty").await).await;
    assert!(problem.contains("intentions/eve") && is_allowed(&server, "/products").await, "{problem}");
}

#[tokio::test]
async fn a_stored_denial_at_a_port_that_stays_open_is_a_problem() {
    let (server, shop) = mesh_with_rule("action: allow").await;
    let denied = server.run(&["intentions", "deny", "web", "--to", "shop", "--port", "9100"]).await;
    assert_eq!(denied.code, 8, "{denied:?}");
    eventually("status names the rule", async || shop.condition("shared-faulty").await).await;
}

#[tokio::test]
async fn a_change_says_beforehand_that_it_closes_the_connections_of_a_tcp_service() {
    let (server, mut shop) = mesh_with_rule("action: allow").await;
    shop.stop("TERM").await;
    shop.edit(|text| text.replacen("service:\n", "service:\n  protocol: tcp\n", 1));
    shop.start().await;

    let file = rule_file(&server, "posts", "action: deny, permissions: [{ methods: [POST] }]");
    let warns = async || {
        let outcome = server.run(&["intentions", "put", "-f", &file, "--dry-run"]).await;
        outcome.text.contains("`intentions/posts` would close all connections web → shop").then_some(())
    };
    eventually("the preview warns", warns).await;
}

#[tokio::test]
async fn a_refused_argument_is_repeated_without_its_terminal_escapes() {
    let machine = Machine::empty("server");
    let hostile = "a\u{1b}]0;b\u{7}\u{9b}2J\u{7f}";
    for command in
        [&["invite", hostile][..], &["join", hostile], &["invite", "web", "--ttl", hostile], &[hostile]]
    {
        let outcome = machine.run(command).await;
        assert!(outcome.code != 0 && !outcome.text.chars().any(char::is_control), "{outcome:?}");
    }
}
