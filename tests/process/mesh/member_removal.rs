//! Removing a machine from a mesh that `init` and `join` have made, and who may change the gossip keys.

use std::cell::Cell;

use serde_json::Value;

use crate::support::{App, authority::Credentials, eventually, machine::Machine, tls::Dialer, wait_until};

async fn keys(machine: &Machine) -> Vec<Value> {
    let listed = machine.json("/v1/keyring").await;
    listed["items"].as_array().expect("a list").iter().map(|key| key["mark"].clone()).collect()
}

async fn serial(machine: &Machine) -> String {
    let renewed: Value =
        serde_json::from_str(&machine.admin("POST", "/v1/certificates/renew", "").await.text())
            .expect("JSON");
    renewed["serial"].as_str().expect("a serial number").to_owned()
}

async fn new_key(machine: &Machine) -> (String, String) {
    let file = machine.path("new.key").display().to_string();
    let printed = machine.succeed(&["keyring", "generate", "--out", &file]).await;
    (file, printed["key ".len()..][..8].to_owned())
}

/// A client that has stolen the certificate of `machine`.
pub(super) fn thief(machine: &Machine) -> Dialer {
    let [chain, key] = ["crt", "key"].map(|part| machine.read(&format!("identity/current/tls.{part}")));
    Dialer::with_cert(&Credentials { chain, key, serial: 0 })
}

pub(super) async fn until_voters(server: &Machine, count: usize) {
    let has_them =
        async || (server.json("/v1/raft").await["voters"].as_array()?.len() == count).then_some(());
    eventually(&format!("the store has {count} voters"), has_them).await;
    // The list shows a change before the old voters have agreed to it.
    let has_agreed = || server.read("log").matches("promoted to voter").count() + 1 >= count;
    wait_until("the change is committed", has_agreed).await;
}

#[tokio::test]
async fn a_removed_member_can_call_nobody_and_learns_nothing_while_the_others_lose_no_request() {
    let (good, stolen_app) = (App::with_body("good").await, App::with_body("stolen").await);
    let server = Machine::init("s1", &[]).await;
    let _shop = server.admit(&["shop"], "shop-1", &["--app", &good.endpoint()]).await;
    let mut stolen = server.admit(&["shop"], "shop-2", &["--app", &stolen_app.endpoint()]).await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    let mut away = server.admit(&["batch"], "batch-1", &[]).await;
    server.succeed(&["intentions", "allow", "*", "--to", "shop"]).await;
    web.until_call("shop", "stolen").await;
    stolen.until_call("shop", "good").await;
    away.stop("TERM").await;
    let (old_keys, old_token) = (keys(&server).await, server.invite(&["shop"]).await);

    let is_done = Cell::new(false);
    let load = async {
        while !is_done.get() {
            let response = web.call("shop").await;
            assert_eq!(response.status, 200, "{}", response.flag());
        }
    };
    let removal = async {
        let printed = server.succeed(&["members", "remove", "shop-2"]).await;
        for part in [
            "removed `shop-2` of the service `shop`",
            "MISSED batch-1",
            "It still knows:",
            "outrigger invite --revoke",
        ] {
            assert!(printed.contains(part), "{printed}");
        }
        eventually("it can call nobody", async || (stolen.call("shop").await.text() != "good").then_some(()))
            .await;
        is_done.set(true);
    };
    tokio::join!(load, removal);
    assert!(web.members().await.iter().all(|member| member["node"] != "shop-2"));
    let new_keys = keys(&server).await;
    assert!(new_keys.len() == 1 && new_keys != old_keys && keys(&web).await == new_keys);

    // The member that was away gets the new key by itself, and the removed one does not, whatever its name.
    stolen.stop("KILL").await;
    stolen.edit(|text| text.replacen("node: \"shop-2\"", "node: \"innocent\"", 1));
    stolen.launch().await;
    away.start().await;
    away.until_call("shop", "good").await;
    assert_eq!((keys(&away).await, keys(&stolen).await), (new_keys, old_keys));
    assert!(stolen.members().await.iter().all(|one| one["node"] == "shop-2"));
    assert_ne!(stolen.call("shop").await.text(), "good");
    server.until_members(&["batch-1", "s1", "shop-1", "web-1"]).await;
    assert!(server.succeed(&["status", "--all"]).await.starts_with("no problems"));

    let again = Machine::empty("shop-2");
    let refused =
        again.try_set_up(&["join", &server.address(15012).to_string(), "--token", &old_token], &[]).await;
    assert!(refused.code == 6 && refused.text.contains("from before the removal"), "{refused:?}");
    server.succeed(&["members", "remove", "shop-2"]).await;
    server.admit(&["shop"], "shop-2", &[]).await;
}

#[tokio::test]
#[ignore = "full level: restarts three members"]
async fn a_member_that_has_missed_two_removals_gossips_with_neither_machine_although_they_answer_first() {
    let server = Machine::init("s1", &[]).await;
    let mut stolen = [server.admit(&["web"], "web-1", &[]).await, server.admit(&["web"], "web-2", &[]).await];
    let mut away = server.admit(&["batch"], "batch-1", &[]).await;
    let remembers = |one: &Machine| away.read("mesh/members").contains(&one.address(7946).to_string());
    wait_until("it remembers all", || remembers(&server) && stolen.iter().all(remembers)).await;
    away.stop("TERM").await;
    for (machine, name) in stolen.iter_mut().zip(["web-1", "web-2"]) {
        server.succeed(&["members", "remove", name]).await;
        machine.stop("KILL").await;
        machine.launch().await;
    }
    let starts = |one: &Machine| one.read("log").matches("gossip started").count();
    wait_until("they run again", || stolen.iter().all(|one| starts(one) == 2)).await;
    server.signal("STOP");
    away.launch().await;
    wait_until("it runs again", || starts(&away) == 2).await;
    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    server.signal("CONT");
    away.until_members(&["batch-1", "s1"]).await;
    assert_eq!(keys(&away).await, keys(&server).await);
    for machine in &stolen {
        assert!(machine.members().await.iter().all(|one| one["node"] != "batch-1"));
    }
}

#[tokio::test]
async fn a_removal_needs_a_server_the_token_and_a_known_name_and_unblocks_a_rotation() {
    let server = Machine::init("s1", &[]).await;
    let mut web = server.admit(&["web"], "web-1", &[]).await;
    let token = server.path("operator.token").display().to_string();
    assert_eq!(server.admin("POST", "/v1/members/remove", r#"{"node": "web-1"}"#).await.status, 403);
    assert_eq!(web.run(&["members", "remove", "s1", "--token-file", &token]).await.code, 7);
    assert_eq!(server.run(&["members", "remove", "s1", "--yes"]).await.code, 7);
    assert_eq!(server.run(&["members", "remove", "wbe-1"]).await.code, 5);
    let before = keys(&server).await;
    assert!(
        server.succeed(&["members", "remove", "web-1", "--dry-run"]).await.contains("would remove `web-1`")
    );
    web.succeed(&["cert", "renew"]).await;
    assert_eq!(keys(&server).await, before);
    web.stop("KILL").await;
    server.succeed(&["ca", "rotate", "--yes"]).await;
    let blocked = server.run(&["ca", "rotate", "--yes"]).await;
    assert!(blocked.code == 7 && blocked.text.contains("outrigger members remove"), "{blocked:?}");
    server.succeed(&["members", "remove", "web-1"]).await;
    assert_eq!(server.members().await.len(), 1);
    eventually("the rotation goes on", async || {
        (server.run(&["ca", "rotate", "--yes"]).await.code == 0).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "full level: waits until a frozen member has lost the others"]
async fn a_borrowed_name_saves_no_member_and_a_wrong_operator_key_cuts_none_off() {
    let server = Machine::init("s1", &[]).await;
    let mut innocent = server.let_join(&["web"], "web-1", &[]).await;
    let mut stolen = server.let_join(&["web"], "web-2", &[]).await;
    stolen.edit(|text| text.replacen("node: \"web-2\"", "node: \"web-1\"", 1));
    stolen.start().await;
    server.until_members(&["s1", "web-2"]).await;

    // It is frozen meanwhile, and learns of its removal only from the members that turn it away.
    stolen.signal("STOP");
    assert!(server.succeed(&["members", "remove", "web/web-2"]).await.contains("of `web-2` are revoked"));
    stolen.signal("CONT");
    eventually("it says so", async || stolen.condition("certificate-revoked").await).await;
    drop(stolen);
    innocent.start().await;

    let mut other = server.let_join(&["web"], "web-3", &[]).await;
    let key = format!("operator_token: \"ed25519:{}\" #", "ab".repeat(32));
    other.edit(|text| text.replacen("operator_token:", &key, 1));
    other.start().await;
    let old = keys(&server).await;
    server.succeed(&["members", "remove", "web-1"]).await;
    let new = keys(&server).await;
    assert_ne!(new, old);
    eventually("it follows the record", async || (keys(&other).await == new).then_some(())).await;
}

#[tokio::test]
#[ignore = "full level: waits until three servers have a vote"]
async fn a_server_is_removed_only_after_a_warning_and_never_at_the_cost_of_the_quorum() {
    let first = Machine::init("s1", &[]).await;
    let second = first.admit(&["--server"], "s2", &[]).await;
    let mut third = first.admit(&["--server"], "s3", &[]).await;
    until_voters(&first, 3).await;
    let token = first.path("operator.token").display().to_string();
    let remove = async |name, more: &[&str]| {
        second.run(&[&["members", "remove", name, "--token-file", &token], more].concat()).await
    };

    third.stop("KILL").await;
    second.until_members(&["s1", "s2"]).await;
    let refused = remove("s1", &["--yes"]).await;
    assert!(refused.code == 7 && refused.text.contains("would lose its quorum"), "{refused:?}");
    let serial = serial(&first).await;
    let revoke =
        async || Some(second.run(&["ca", "revoke", &serial]).await).filter(|outcome| outcome.code != 5);
    let revoked = eventually("the other server knows the new certificate", revoke).await;
    assert!(revoked.code == 7 && revoked.text.contains("no quorum"), "{revoked:?}");

    let asked = remove("s3", &[]).await;
    assert!(
        asked.code == 7 && asked.text.contains("keeps 2 voters") && asked.text.contains("ca rotate"),
        "{asked:?}"
    );
    assert_eq!(second.members().await.len(), 3);
    assert_eq!(remove("s3", &["--yes"]).await.code, 0);
    // It runs, and is the leader.
    let removed = remove("s1", &["--yes"]).await;
    assert_eq!(removed.code, 0, "{}", removed.text);
    until_voters(&second, 1).await;
    second.succeed(&["kv", "put", "after", "both"]).await;
    assert_eq!(second.members().await.len(), 1);
    eventually("it says why it is alone", async || first.condition("certificate-revoked").await).await;
    assert_eq!(first.condition("store-no-quorum").await, None);

    assert_eq!(first.run(&["invite", "web"]).await.code, 7);
    assert!(second.condition("root-exposed").await.is_some());

    // It can sign a new certificate, but only as the banned machine.
    std::fs::remove_dir_all(third.path("identity")).expect("remove its certificate");
    third.launch().await;
    eventually("it is turned away", async || third.condition("certificate-revoked").await).await;
    assert_ne!(keys(&third).await, keys(&second).await);
}

#[tokio::test]
async fn a_revoked_member_that_still_runs_holds_up_no_rotation_of_the_gossip_key() {
    let server = Machine::init("s1", &[]).await;
    let (web, stolen) =
        (server.admit(&["web"], "web-1", &[]).await, server.admit(&["web"], "web-2", &[]).await);
    let old = keys(&server).await;
    server.succeed(&["ca", "revoke", &serial(&stolen).await]).await;
    wait_until("the server has the revocation", || server.read("log").contains("trust bundle updated")).await;
    let (file, mark) = new_key(&server).await;
    server.succeed(&["keyring", "install", "--file", &file]).await;
    server.succeed(&["keyring", "use", &mark]).await;
    server.succeed(&["keyring", "rm", old[0].as_str().expect("a mark")]).await;
    assert_eq!((keys(&web).await, keys(&stolen).await), (vec![mark.into()], old));
}

#[tokio::test]
#[ignore = "full level: the security model tests who may change a keyring"]
async fn a_member_without_the_operator_token_changes_no_keyring_but_its_own() {
    let server = Machine::init("s1", &[]).await;
    let mut web = server.admit(&["web"], "web-1", &[]).await;
    web.stop("TERM").await;
    web.edit(|text| text.replace("  operator_token:", "  # operator_token:"));
    web.start().await;
    let (before, (file, _)) = (keys(&server).await, new_key(&web).await);
    for token in [&[][..], &["--token-file", &file]] {
        let installed = web.run(&[&["keyring", "install", "--file", &file], token].concat()).await;
        assert!(installed.code == 1 && installed.text.contains("only from the operator"), "{installed:?}");
    }
    assert_eq!(keys(&server).await, before);
    let log = server.read("log");
    assert!(
        log.lines().any(|line| line.contains("keyring rejected") && line.contains("web at 127.")),
        "{log}"
    );
}

#[tokio::test]
async fn a_server_that_has_missed_a_removal_rejects_the_first_call_of_that_machine() {
    let (app, server) = (App::with_body("secret").await, Machine::init("s1", &[]).await);
    let _second = server.admit(&["--server"], "s2", &[]).await;
    let mut away = server.admit(&["--server"], "s3", &["--app", &app.endpoint()]).await;
    until_voters(&server, 3).await;
    server.succeed(&["intentions", "allow", "*", "--to", "*"]).await;
    let stolen = server.admit(&["batch"], "batch-1", &[]).await;
    let (thief, inbound) = (thief(&stolen), away.address(15006));
    assert_eq!(thief.http1(inbound).await.get("s3", "/").await.text(), "secret");
    away.stop("TERM").await;
    server.succeed(&["members", "remove", "batch-1"]).await;
    away.launch().await;
    eventually("it listens", async || tokio::net::TcpStream::connect(inbound).await.ok()).await;
    assert_eq!(thief.expect_alert(inbound).await, rustls::AlertDescription::CertificateRevoked);
}

#[tokio::test]
#[ignore = "full level: restarts a member without a server"]
async fn a_member_that_learns_of_a_removal_without_a_server_rejects_that_machine() {
    let (app, mut server) = (App::with_body("secret").await, Machine::init("s1", &[]).await);
    let (mut witness, stolen) =
        (server.admit(&["web"], "web-1", &[]).await, server.admit(&["web"], "web-2", &[]).await);
    server.succeed(&["intentions", "allow", "*", "--to", "*"]).await;
    let mut away = server.admit(&["shop"], "shop-1", &["--app", &app.endpoint()]).await;
    let (honest, thief, inbound) = (thief(&witness), thief(&stolen), away.address(15006));
    assert_eq!(thief.http1(inbound).await.get("shop", "/").await.text(), "secret");
    let address = witness.address(7946).to_string();
    wait_until("it remembers the witness", || away.read("mesh/members").contains(&address)).await;
    away.stop("TERM").await;
    server.succeed(&["members", "remove", "web-2"]).await;
    server.stop("KILL").await;
    let mut restart = async || {
        away.launch().await;
        eventually("it listens", async || tokio::net::TcpStream::connect(inbound).await.ok()).await;
        assert_eq!(thief.expect_alert(inbound).await, rustls::AlertDescription::CertificateRevoked);
        assert_eq!(honest.http1(inbound).await.get("shop", "/").await.text(), "secret");
        away.stop("KILL").await;
    };
    restart().await;
    // Now it has only the stored order.
    witness.stop("KILL").await;
    restart().await;
}

#[tokio::test]
#[ignore = "full level: starts three servers"]
async fn a_member_that_has_missed_the_removal_of_a_server_returns_and_rejects_it_and_machines_removed_later()
{
    let (app, mut first) = (App::with_body("secret").await, Machine::init("s1", &[]).await);
    let (mut second, removed) =
        (first.admit(&["--server"], "s2", &[]).await, first.admit(&["--server"], "s3", &[]).await);
    until_voters(&first, 3).await;
    first.succeed(&["intentions", "allow", "*", "--to", "*"]).await;
    let (mut witness, stolen) =
        (first.admit(&["web"], "web-1", &[]).await, first.admit(&["web"], "web-2", &[]).await);
    let mut away = first.admit(&["shop"], "shop-1", &["--app", &app.endpoint()]).await;
    let mut late = first.admit(&["shop"], "shop-2", &["--app", &app.endpoint()]).await;
    let (honest, thieves) = (thief(&witness), [thief(&removed), thief(&stolen)]);
    for (one, other) in [(&away, &witness), (&late, &away)] {
        assert_eq!(thieves[0].http1(one.address(15006)).await.get("shop", "/").await.text(), "secret");
        let address = other.address(7946).to_string();
        wait_until("it remembers the other", || one.read("mesh/members").contains(&address)).await;
    }
    away.stop("TERM").await;
    late.stop("TERM").await;
    first.succeed(&["members", "remove", "s3", "--yes"]).await;
    first.succeed(&["members", "remove", "web-2"]).await;
    first.stop("KILL").await;
    second.stop("KILL").await;
    let comes_back = async |machine: &mut Machine| {
        let inbound = machine.address(15006);
        machine.launch().await;
        eventually("it listens", async || tokio::net::TcpStream::connect(inbound).await.ok()).await;
        for thief in &thieves {
            assert_eq!(thief.expect_alert(inbound).await, rustls::AlertDescription::CertificateRevoked);
        }
        assert_eq!(honest.http1(inbound).await.get("shop", "/").await.text(), "secret");
        assert!(machine.members().await.iter().all(|one| one["node"] != "s3" && one["node"] != "web-2"));
    };
    comes_back(&mut away).await;
    let new_keys = keys(&witness).await;
    assert_eq!(keys(&away).await, new_keys);
    // Now only its own record tells of the removals.
    witness.stop("KILL").await;
    away.stop("KILL").await;
    comes_back(&mut away).await;
    comes_back(&mut late).await;

    late.stop("KILL").await;
    first.launch().await;
    second.launch().await;
    away.until_members(&["s1", "s2", "shop-1"]).await;
    assert_eq!((keys(&away).await, away.condition("mesh-not-joined").await), (new_keys, None));
}

#[tokio::test]
#[ignore = "full level: waits until a standby is removed as dead"]
async fn a_standby_that_was_removed_as_dead_rejoins_under_a_new_leader() {
    let first = Machine::init("s1", &[]).await;
    let _voters = [first.admit(&["--server"], "s2", &[]).await, first.admit(&["--server"], "s3", &[]).await];
    until_voters(&first, 3).await;
    let mut standby = first.admit(&["--server"], "s4", &[]).await;
    let is_standby = async |asked: &Machine| {
        (!asked.json("/v1/raft").await["standbys"].as_array()?.is_empty()).then_some(())
    };
    eventually("it has the log", async || is_standby(&standby).await).await;
    standby.stop("KILL").await;
    first.until_members(&["s1", "s2", "s3"]).await;
    wait_until("it is removed", || first.read("log").contains("s4 permanently removed")).await;
    first.succeed(&["raft", "transfer-leader", "s2"]).await;
    standby.start().await;
    standby.succeed(&["kv", "put", "through", "s4"]).await;
    eventually("it is a standby again", async || is_standby(&first).await).await;
}

#[tokio::test]
#[ignore = "full level: starts three servers"]
async fn a_new_member_whose_only_seed_was_removed_learns_of_that() {
    let mut first = Machine::init("s1", &[]).await;
    let new = &mut first.let_join(&["web"], "web-1", &[]).await;
    let others = [first.admit(&["--server"], "s2", &[]).await, first.admit(&["--server"], "s3", &[]).await];
    until_voters(&first, 3).await;
    first.stop("TERM").await;
    let token = first.path("operator.token").display().to_string();
    let command = ["members", "remove", "s1", "--yes", "--token-file", &token];
    eventually("it is removed", async || (others[0].run(&command).await.code == 0).then_some(())).await;
    first.launch().await;
    new.launch().await;
    let knows = || new.read("log").contains("the operator has removed a machine");
    wait_until("it has learned of the removal", knows).await;
    new.until_members(&["s2", "s3", "web-1"]).await;
}

#[tokio::test]
async fn a_server_from_before_a_removal_learns_of_it_and_renews_for_a_member_that_it_never_knew() {
    let mut server = Machine::init("s1", &[]).await;
    let stolen = server.admit(&["web"], "web-1", &[]).await;
    let token = server.invite(&["batch", "--ttl", "1d"]).await;
    server.stop("TERM").await;
    let mut restored = server.cloned();
    server.start().await;
    let mut late = server.admit(&["web"], "web-2", &[]).await;
    server.succeed(&["invite", "--revoke", token.split('.').nth(1).expect("an ID")]).await;
    server.succeed(&["members", "remove", "web-1"]).await;
    let new_keys = keys(&server).await;
    server.stop("KILL").await;
    // At another address, which the member knows only from its file.
    late.stop("TERM").await;
    late.edit(|text| text.replace(&format!("\"{}:", server.ip), &format!("\"{}:", restored.ip)));
    restored.launch().await;
    late.launch().await;

    restored.until_members(&["s1", "web-2"]).await;
    assert_eq!(keys(&restored).await, new_keys);
    late.succeed(&["cert", "renew"]).await;
    assert!(restored.succeed(&["ca", "status"]).await.contains("web-2"));
    assert!(restored.succeed(&["invite", "--list"]).await.contains("revoked"));
    let alert = thief(&stolen).expect_alert(restored.address(7946)).await;
    assert_eq!(alert, rustls::AlertDescription::CertificateRevoked);
}
