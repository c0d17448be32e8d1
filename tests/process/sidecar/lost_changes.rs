//! What the members keep when the store goes back in time, what comes back by itself, and the two commands for the rest.

use std::{fs, path::Path, process::Command};

use serde_json::Value;

use crate::support::{App, client::get, eventually, machine::Machine, sidecar::Directory};

const TAKE_OVER: [&str; 3] = ["state", "revert", "before-restore"];
const ACCEPT: [&str; 3] = ["state", "revert", "restored"];

/// A server, and a member of `shop` that allows `web`. Nothing listens for its application.
async fn mesh() -> (Machine, Machine) {
    let server = Machine::init("server", &[]).await;
    let shop = admit(&server, "shop-1").await;
    insist(&server, &["intentions", "allow", "web", "--to", "shop"]).await;
    (server, shop)
}

async fn admit(server: &Machine, node: &str) -> Machine {
    let service = node.split('-').next().unwrap();
    server.admit(&[service], node, &["--app", "127.0.0.1:9"]).await
}

async fn insist(machine: &Machine, command: &[&str]) -> String {
    let attempt = async || Some(machine.run(command).await).filter(|outcome| outcome.code == 0);
    eventually(&format!("{}: {command:?}", machine.node), attempt).await.text
}

/// Writes rules with one `apply`. Each is an action, a source and a destination.
async fn apply(server: &Machine, rules: &[(&str, &str, &str)]) {
    let rule = |(action, source, destination): &(&str, &str, &str)| {
        format!("  {source}: {{ action: {action}, source: {source}, destination: '{destination}' }}\n")
    };
    let file = server.path("rules.yaml").display().to_string();
    fs::write(&file, format!("intentions:\n{}", rules.iter().map(rule).collect::<String>())).unwrap();
    insist(server, &["apply", "-f", &file]).await;
}

async fn rules(machine: &Machine) -> Vec<String> {
    let items = machine.json("/v1/intentions").await["items"].take();
    let rule = |item: &Value| format!("{} {}", item["action"], item["source"]).replace('"', "");
    let mut rules: Vec<String> = items.as_array().into_iter().flatten().map(rule).collect();
    rules.sort();
    rules
}

async fn until_rules(machine: &Machine, expected: &[&str]) {
    let what = format!("{} has {expected:?}", machine.node);
    eventually(&what, async || (rules(machine).await == expected).then_some(())).await;
}

async fn until_condition_ends(machine: &Machine, name: &str) {
    eventually(&format!("{name} ends"), async || machine.condition(name).await.is_none().then_some(())).await;
}

/// Waits until the member `node` tells the server what it keeps.
async fn until_answered(server: &Machine, node: &str) {
    eventually(&format!("{node} answers"), async || {
        let shown = server.run(&[&TAKE_OVER[..], &["--dry-run", "--force"]].concat()).await;
        shown.text.contains(&format!("known to: {node}")).then_some(())
    })
    .await;
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

async fn back_up(server: &Machine, safe: &Directory) -> String {
    let backup = safe.0.join("backup").display().to_string();
    server.save_backup(&backup).await;
    backup
}

async fn restore(server: &mut Machine, backup: &str) {
    server.stop("KILL").await;
    fs::remove_dir_all(server.path("")).unwrap();
    assert!(server.succeed_restoring(backup, &[]).await.contains("before-restore"));
    server.launch().await;
}

#[tokio::test]
async fn after_a_restore_a_member_hands_back_its_own_changes_and_one_command_takes_over_the_rest() {
    let (mut server, shop) = mesh().await;
    assert_eq!(server.run(&TAKE_OVER).await.code, 5);
    let safe = Directory::new();
    let backup = back_up(&server, &safe).await;
    server.succeed(&["intentions", "deny", "web", "--to", "shop"]).await;
    // The member may write only the first of the two.
    apply(&server, &[("allow", "batch", "shop"), ("allow", "probe", "*")]).await;
    let newest = ["allow batch", "allow probe", "deny web"];

    restore(&mut server, &backup).await;
    until_rules(&server, &["deny web"]).await;
    assert_eq!(rules(&shop).await, newest);
    eventually("status --all names both commands", async || {
        let told = server.run(&["status", "--all"]).await.text;
        [TAKE_OVER, ACCEPT].iter().all(|command| told.contains(&command.join(" "))).then_some(())
    })
    .await;
    let listed = server.run(&["state", "sidecars"]).await.text;
    assert!(listed.contains("shop-1 shop differs"), "{listed}");

    assert!(insist(&server, &TAKE_OVER).await.contains("known to: shop-1"));
    assert!(rules(&server).await == newest && rules(&shop).await == newest);
    until_condition_ends(&shop, "shared-kept").await;
    assert!(server.succeed(&TAKE_OVER).await.contains("nothing to do"));
}

#[tokio::test]
async fn a_server_that_returns_to_a_snapshot_and_uses_its_revisions_again_lifts_no_denial() {
    let (mut server, shop) = mesh().await;
    let safe = Directory::new();
    server.signal("STOP");
    copy(&server.path("."), &safe.0);
    server.signal("CONT");
    server.succeed(&["intentions", "deny", "web", "--to", "shop"]).await;

    // The member's watches go on as if nothing had happened.
    shop.signal("STOP");
    server.stop("KILL").await;
    fs::remove_dir_all(server.path("")).unwrap();
    copy(&safe.0, &server.path(""));
    server.launch().await;
    insist(&server, &["kv", "put", "intentions/batch", "{ action: deny, source: batch, destination: shop }"])
        .await;
    for _ in 0..5 {
        server.succeed(&["kv", "put", "colour", "red"]).await;
    }
    shop.signal("CONT");

    for machine in [&shop, &server] {
        until_rules(machine, &["deny batch", "deny web"]).await;
    }
    eventually("the loss is named", async || shop.condition("store-writes-lost").await).await;
    insist(&server, &TAKE_OVER).await;
    until_condition_ends(&shop, "store-writes-lost").await;
}

#[tokio::test]
async fn a_server_that_went_back_with_the_store_learns_a_denial_from_the_denied_caller() {
    let app = App::with_body("shop").await;
    let mut server = Machine::init("shop-1", &["--service", "shop", "--app", &app.endpoint()]).await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    insist(&server, &["intentions", "allow", "web", "--to", "shop"]).await;
    let safe = Directory::new();
    let backup = back_up(&server, &safe).await;
    insist(&server, &["intentions", "deny", "web", "--to", "shop"]).await;
    until_rules(&web, &["deny web"]).await;

    restore(&mut server, &backup).await;
    until_rules(&server, &["deny web"]).await;
    eventually("the server names the loss", async || server.condition("shared-kept").await).await;
    let status = async || get(web.address(15001), "shop", "/").await.status;
    eventually("shop denies web", async || (status().await == 403).then_some(())).await;
    assert!(app.requests().is_empty());

    // The store still has the backup, so the operator can accept that.
    insist(&server, &ACCEPT).await;
    eventually("shop serves web", async || (status().await == 200).then_some(())).await;
    until_condition_ends(&server, "shared-kept").await;
}

#[tokio::test]
#[ignore = "full level: waits until a server gives up on its quorum"]
async fn a_server_that_went_back_learns_a_denial_without_a_quorum() {
    let app = App::with_body("shop").await;
    let mut server = Machine::init("shop-1", &["--service", "shop", "--app", &app.endpoint()]).await;
    let mut others = Vec::new();
    for node in ["second", "third"] {
        others.push(server.admit(&["--server"], node, &[]).await);
    }
    let web = server.admit(&["web"], "web-1", &[]).await;
    eventually("three servers vote", async || {
        (server.json("/v1/raft").await["voters"].as_array()?.len() == 3).then_some(())
    })
    .await;
    insist(&server, &["intentions", "allow", "web", "--to", "shop"]).await;
    eventually("the rule is saved", async || server.read("mesh/shared.json").contains("allow").then_some(()))
        .await;
    let safe = Directory::new();
    server.signal("STOP");
    copy(&server.path("."), &safe.0);
    server.signal("CONT");
    insist(&server, &["intentions", "deny", "web", "--to", "shop"]).await;
    until_rules(&web, &["deny web"]).await;

    for machine in others.iter_mut().chain([&mut server]) {
        machine.stop("KILL").await;
    }
    fs::remove_dir_all(server.path("")).unwrap();
    copy(&safe.0, &server.path(""));
    server.launch().await;
    eventually("shop denies web", async || {
        (get(web.address(15001), "shop", "/").await.status == 403).then_some(())
    })
    .await;
    assert!(app.requests().is_empty());
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn the_newest_version_wins_whichever_member_returns_first() {
    let (mut server, mut shop) = mesh().await;
    let mut stale = admit(&server, "shop-2").await;
    insist(&server, &["intentions", "allow", "removed", "--to", "shop"]).await;
    let safe = Directory::new();
    let backup = back_up(&server, &safe).await;
    server.succeed(&["intentions", "allow", "brief", "--to", "shop"]).await;
    stale.stop("TERM").await;
    for change in [
        &["rm", "brief/shop"][..],
        &["rm", "removed/shop"],
        &["deny", "web", "--to", "shop"],
        &["allow", "twice", "--to", "shop"],
    ] {
        insist(&server, &[&["intentions"], change].concat()).await;
    }
    shop.stop("TERM").await;

    restore(&mut server, &backup).await;
    stale.launch().await;
    until_rules(&server, &["allow brief", "allow removed", "allow web"]).await;
    insist(&server, &["intentions", "deny", "twice", "--to", "shop", "--wait", "0s"]).await;

    // It then reads the restored entries before it knows the new epoch.
    fs::remove_file(shop.path("mesh/founding")).unwrap();
    shop.slow_down_disk();
    shop.launch().await;
    for machine in [&shop, &server, &stale] {
        until_rules(machine, &["deny twice", "deny web"]).await;
    }
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn accepting_the_restored_state_undoes_what_came_back_and_reaches_a_member_that_was_away() {
    let (mut server, shop) = mesh().await;
    let mut away = admit(&server, "shop-2").await;
    let safe = Directory::new();
    let backup = back_up(&server, &safe).await;
    insist(&server, &["intentions", "deny", "web", "--to", "shop"]).await;
    apply(&server, &[("allow", "probe", "*")]).await;
    away.stop("TERM").await;

    restore(&mut server, &backup).await;
    until_rules(&server, &["deny web"]).await;
    until_answered(&server, "shop-1").await;
    assert_eq!(shop.run(&ACCEPT).await.code, 6);
    let accepted = server.succeed(&[&ACCEPT[..], &["--wait", "0s"]].concat()).await;
    assert!(
        accepted.contains("changed intentions/web/shop") && accepted.contains("version of: intentions/probe"),
        "{accepted}"
    );

    away.launch().await;
    for machine in [&shop, &away, &server] {
        until_rules(machine, &["allow web"]).await;
    }
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn what_a_member_invents_about_another_service_comes_back_neither_by_itself_nor_without_force() {
    let (mut server, shop) = mesh().await;
    let mut web = admit(&server, "web-1").await;
    let safe = Directory::new();
    let backup = back_up(&server, &safe).await;
    insist(&server, &["intentions", "deny", "web", "--to", "shop"]).await;
    until_rules(&web, &["deny web"]).await;
    web.stop("TERM").await;

    // It claims that the lost change has allowed it, and that this change was the latest.
    let mut copy: Value =
        serde_json::from_str(&web.read("mesh/shared.json").replace("deny", "allow")).unwrap();
    let journal = copy["memory"]["journal"].as_object_mut().unwrap();
    let (stamp, mut record) =
        journal.iter().next_back().map(|(stamp, record)| (stamp.clone(), record.clone())).unwrap();
    let later = stamp.parse::<u64>().unwrap() + 10;
    record["entries"][0]["stamp"] = later.into();
    journal.insert(later.to_string(), record);
    fs::write(web.path("mesh/shared.json"), copy.to_string()).unwrap();

    restore(&mut server, &backup).await;
    web.launch().await;
    until_rules(&server, &["deny web"]).await;
    until_answered(&server, "web-1").await;
    let refused = server.run(&TAKE_OVER).await;
    assert!(refused.code == 7 && refused.text.contains("only members of `web` report"), "{refused:?}");
    assert!(rules(&server).await == ["deny web"] && rules(&shop).await == ["deny web"]);
}
