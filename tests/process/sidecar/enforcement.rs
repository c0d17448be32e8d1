//! The exit code of commands that change access.

use std::fs;

use crate::support::{eventually, machine::Machine};

/// A server, and a member of `shop`. Nothing listens for its application.
async fn mesh() -> (Machine, Machine) {
    let server = Machine::init("server", &[]).await;
    let shop = server.admit(&["shop"], "shop-1", &["--app", "127.0.0.1:9"]).await;
    insist(&server, &["intentions", "allow", "web", "--to", "shop"]).await;
    (server, shop)
}

async fn insist(machine: &Machine, command: &[&str]) -> String {
    let attempt = async || Some(machine.run(command).await).filter(|outcome| outcome.code == 0);
    eventually(&format!("{}: {command:?}", machine.node), attempt).await.text
}

async fn fails_to_enforce(server: &Machine, command: &[&str], why: &str) {
    let outcome = server.run(command).await;
    let named = format!("not enforced by: shop-1: {why}");
    assert!(outcome.code == 8 && outcome.text.contains(&named), "{command:?}: {outcome:?}");
}

#[tokio::test]
async fn a_change_of_rules_exits_with_8_while_a_sidecar_may_run_without_it() {
    let (server, mut shop) = mesh().await;
    let before = server.json("/v1/state").await["revision"].to_string();
    let file = server.path("rules.yaml").display().to_string();
    fs::write(&file, "intentions: { batch: { source: batch, destination: shop, action: deny } }").unwrap();
    shop.signal("STOP");
    let deny = ["intentions", "deny", "web", "--to", "shop"];
    fails_to_enforce(&server, &deny, "").await;
    let is_dead =
        async || server.members().await.iter().any(|member| member["state"] == "dead").then_some(());
    eventually("it counts as dead", is_dead).await;
    let (apply, why) = (["apply", "-f", &file], "it counts as dead, but may only be cut off");
    // The second time, each of the two has nothing to write.
    for command in [&deny[..], &apply, &apply, &["intentions", "rm", "batch"], &["state", "revert", &before]]
    {
        fails_to_enforce(&server, command, why).await;
    }
    server.succeed(&["intentions", "deny", "web", "--to", "mesh-server"]).await;
    server.succeed(&["policies", "set", "shop", "timeout=3s"]).await;
    server.succeed(&[&deny[..], &["--wait", "0s"]].concat()).await;
    shop.stop("KILL").await;
    server.succeed(&["intentions", "deny", "batch", "--to", "shop"]).await;
}

#[tokio::test]
async fn a_revocation_and_a_removal_exit_with_8_while_a_member_may_run_without_them() {
    let (server, shop) = mesh().await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    let serial = web.json("/v1/status").await["identity"]["serial"].take();
    let revoke = ["ca", "revoke", serial.as_str().unwrap()];
    // The revoked machine itself does not count.
    [&shop, &web].iter().for_each(|machine| machine.signal("STOP"));
    fails_to_enforce(&server, &revoke, "").await;
    shop.signal("CONT");
    insist(&server, &revoke).await;
    server.until_members(&["server", "shop-1"]).await;
    shop.signal("STOP");
    let is_dead = |member: &serde_json::Value| member["node"] == "shop-1" && member["state"] == "dead";
    eventually("it counts as dead", async || server.members().await.iter().any(is_dead).then_some(())).await;
    let outcome = server.run(&["members", "remove", "web-1"]).await;
    assert!(outcome.code == 8 && outcome.text.contains("FAILED shop-1: it counts as dead"), "{outcome:?}");
}

#[tokio::test]
async fn an_audit_fails_a_denial_but_not_a_permission() {
    let (server, shop) = mesh().await;
    shop.edit(|text| text.replace("intentions:\n", "intentions:\n  mode: audit\n"));
    assert_eq!(shop.admin("POST", "/v1/reload", "").await.status, 200);
    let why = "it has `intentions.mode: audit`";
    fails_to_enforce(&server, &["intentions", "deny", "batch", "--to", "shop"], why).await;
    fails_to_enforce(&server, &["intentions", "rm", "web/shop"], why).await;
    server.succeed(&["intentions", "allow", "*", "--to", "shop"]).await;
    for command in
        [&["intentions", "rm", "*/shop"][..], &["state", "revert", "1", "--only", "intentions/*/shop"]]
    {
        let outcome = server.run(command).await;
        assert!(outcome.code == 5 && outcome.text.contains("/any/shop`?"), "{outcome:?}");
    }
}

#[tokio::test]
async fn a_list_of_hosts_is_not_reported_as_enforced_without_capture() {
    let (server, _shop) = mesh().await;
    let set = ["policies", "set", "shop", "egress.hosts=[a.example]", "--force"];

    fails_to_enforce(&server, &set, "it has no capture").await;
    assert!(server.succeed(&["state", "sidecars"]).await.contains("shop-1 it has no capture"));
    server.succeed(&["policies", "set", "shop", "egress.mode=audit", "--force"]).await;
}
