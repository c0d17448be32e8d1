//! A name belongs to one machine: replacements under an old name, borrowed names, and joining again.

use std::fs;

use outrigger::trust::{Roots, Trust};

use super::member_removal::{thief, until_voters};
use crate::support::{App, eventually, machine::Machine, wait_until};

/// Waits until `witness` refuses the certificate that `old` has on its disk.
async fn until_refused(old: &Machine, witness: &Machine) {
    let banned = machine_of(old).parse().expect("an ID");
    let bans = || {
        let trust = Trust::open(Some(&witness.path("identity")), Roots::Recorded);
        trust.held().record().machines.contains_key(&banned)
    };
    wait_until("the record bans it", bans).await;
    let alert = thief(old).expect_alert(witness.address(7946)).await;
    assert_eq!(alert, rustls::AlertDescription::CertificateRevoked);
}

fn machine_of(machine: &Machine) -> String {
    let key = outrigger::identity::MachineKey::read(&machine.path("identity"));
    key.expect("a key").expect("a key").id().to_string()
}

async fn join(machine: &Machine, server: &Machine, token: &str) -> crate::support::machine::Outcome {
    machine.try_set_up(&["join", &server.address(15012).to_string(), "--token", token], &[]).await
}

async fn until_no_problems(server: &Machine) {
    let is_clean =
        async || server.run(&["status", "--all"]).await.text.starts_with("no problems").then_some(());
    eventually("the mesh has no problems", is_clean).await;
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_replacement_under_the_old_name_ends_the_lost_machine_and_outlasts_its_removal() {
    let (app, server) = (App::with_body("shop").await, Machine::init("s1", &["--service", "shop"]).await);
    let shop = server.admit(&["shop"], "shop-1", &["--app", &app.endpoint()]).await;
    server.succeed(&["intentions", "allow", "web", "--to", "shop"]).await;
    let mut old = server.admit(&["web"], "web-1", &[]).await;
    old.until_call("shop", "shop").await;
    old.stop("KILL").await;
    server.until_members(&["s1", "shop-1"]).await;
    let new = server.admit(&["web"], "web-1", &[]).await;
    until_refused(&old, &shop).await;

    // It still has the gossip key.
    old.launch().await;
    eventually("the old disk says why it is out", async || old.condition("certificate-revoked").await).await;
    assert_ne!(old.call("shop").await.text(), "shop");
    new.until_call("shop", "shop").await;
    server.until_members(&["s1", "shop-1", "web-1"]).await;

    let printed = server.succeed(&["members", "remove", "web-1"]).await;
    assert!(printed.contains("the earlier machine") && printed.contains("`web-1@all`"), "{printed}");
    let repeated = server.run(&["members", "remove", "web-1", "--yes"]).await;
    assert!(repeated.code == 7 && repeated.text.contains("`web-1@earlier`"), "{repeated:?}");
    server.succeed(&["members", "remove", "web-1@earlier"]).await;
    new.succeed(&["cert", "renew"]).await;
    assert_eq!(new.call("shop").await.text(), "shop");
    until_no_problems(&server).await;

    server.succeed(&["members", "remove", "web-1@all"]).await;
    until_refused(&new, &shop).await;
}

#[tokio::test]
#[ignore = "full level: starts four servers"]
async fn a_server_is_replaced_under_its_old_name_and_then_removed_through_its_replacement() {
    let first = Machine::init("s1", &[]).await;
    let _second = first.admit(&["--server"], "s2", &[]).await;
    let mut old = first.admit(&["--server"], "s3", &[]).await;
    until_voters(&first, 3).await;
    old.stop("KILL").await;
    first.until_members(&["s1", "s2"]).await;
    let no_server = join(&Machine::empty("s3"), &first, &first.invite(&["web"]).await).await;
    assert!(no_server.code == 6 && no_server.text.contains("`mesh-server`"), "{no_server:?}");

    let new = first.admit(&["--server"], "s3", &[]).await;
    until_refused(&old, &first).await;
    let token = first.path("operator.token").display().to_string();
    let printed = new.succeed(&["members", "remove", "s3", "--yes", "--token-file", &token]).await;
    assert!(printed.contains("the earlier machine"), "{printed}");
    old.launch().await;
    eventually("the old disk is turned away", async || old.condition("certificate-revoked").await).await;
    let own = new.members().await.into_iter().find(|member| member["node"] == "s3").expect("it lists itself");
    eventually("the replacement has the third vote", async || {
        let raft = first.json("/v1/raft").await;
        let voters = raft["voters"].as_array()?;
        (voters.len() == 3 && voters.iter().any(|voter| voter["id"] == own["id"])).then_some(())
    })
    .await;
    new.succeed(&["kv", "put", "through", "s3"]).await;
    new.invite(&["web"]).await;
    assert!(first.condition("root-exposed").await.is_some());
}

#[tokio::test]
#[ignore = "full level: the authority's own tests have these cases"]
async fn of_two_joins_at_once_one_gets_the_name() {
    let first = Machine::init("s1", &[]).await;
    let second = first.admit(&["--server"], "s2", &[]).await;
    let token = first.invite(&["web", "--uses", "2"]).await;
    let machines = [Machine::empty("web-1"), Machine::empty("web-1")];
    let (one, other) = tokio::join!(join(&machines[0], &first, &token), join(&machines[1], &second, &token));
    assert!([[0, 6], [6, 0]].contains(&[one.code, other.code]), "{one:?} {other:?}");
    assert_eq!(join(&Machine::empty("web-2"), &first, &token).await.code, 0);
}

#[tokio::test]
async fn a_member_that_sets_the_name_of_another_keeps_the_one_in_its_certificate() {
    let server = Machine::init("s1", &[]).await;
    let mut owner = server.let_join(&["web"], "web-1", &[]).await;
    let mut other = server.let_join(&["web"], "web-2", &[]).await;
    other.edit(|text| text.replace("node: \"web-2\"", "node: \"web-1\""));
    other.start().await;
    assert!(other.log().contains("mesh.node is not the name in the certificate"));
    assert_eq!(other.admin("POST", "/v1/reload", "").await.status, 200);
    other.succeed(&["cert", "renew"]).await;
    for machine in [&server, &other] {
        machine.until_members(&["s1", "web-2"]).await;
    }
    until_no_problems(&server).await;

    // Without `mtls.ca.node` it announces what it likes, as release 0.5 does.
    other.stop("TERM").await;
    other.edit(|text| text.replace("    node: \"web-1\"\n", ""));
    other.start().await;
    server.until_members(&["s1", "web-2"]).await;
    owner.start().await;
    server.until_members(&["s1", "web-1", "web-2"]).await;
    let targets = server.json("/v1/members/targets").await;
    for (machine, node) in [(&owner, "web-1"), (&other, "web-2")] {
        let mut all = targets.as_array().expect("a list").iter();
        let target = all.find(|target| target["labels"]["node"] == node).expect("a target");
        assert_eq!(target["targets"][0], machine.address(15020).to_string());
    }
}

#[tokio::test]
async fn a_running_sidecar_becomes_the_machine_of_a_second_join() {
    let server = Machine::init("s1", &[]).await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    let before = machine_of(&web);
    server.succeed(&["members", "remove", "web-1"]).await;
    eventually("it is out", async || web.condition("certificate-revoked").await).await;
    fs::remove_dir_all(web.path("identity")).expect("remove its identity");
    let joined = join(&web, &server, &server.invite(&["web"]).await).await;
    assert_eq!(joined.code, 0, "{}", joined.text);
    server.until_members(&["s1", "web-1"]).await;
    assert_ne!(machine_of(&web), before);
    // The servers refuse a request that the banned key has signed.
    web.succeed(&["cert", "renew"]).await;
    until_no_problems(&server).await;
}
