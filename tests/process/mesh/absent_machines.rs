//! The servers know which machines should be there, also when gossip does not.

use serde_json::{Value, json};

use crate::support::{eventually, machine::Machine};

async fn entry(server: &Machine, node: &str) -> Option<Value> {
    let stored = server.json(&format!("/v1/kv?key=outrigger/machines/{node}")).await;
    serde_json::from_str(stored["value"].as_str()?).ok()
}

async fn until_unlisted(server: &Machine, node: &str) {
    let target = format!("/v1/kv?key=outrigger/machines/{node}");
    let is_unlisted = async || (server.admin("GET", &target, "").await.status == 404).then_some(());
    eventually(&format!("{node} is off the list"), is_unlisted).await;
}

async fn until_targets(server: &Machine, expected: &[&str]) {
    eventually(&format!("the targets are {expected:?}"), async || {
        let targets = server.json("/v1/members/targets").await;
        let mut nodes: Vec<_> =
            targets.as_array()?.iter().filter_map(|one| one["labels"]["node"].as_str()).collect();
        nodes.sort_unstable();
        (nodes == expected).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_restarted_server_misses_a_machine_until_its_removal_however_it_has_stopped() {
    let mut server = Machine::init("s1", &[]).await;
    let witness = server.admit(&["web"], "witness", &[]).await;
    let mut retired = server.admit(&["web"], "retired", &[]).await;
    let mut lost = server.admit(&["web"], "lost", &[]).await;
    eventually("the last machine is listed", async || entry(&server, "lost").await).await;
    lost.stop("KILL").await;
    let absence =
        async |server: &Machine| entry(server, "lost").await.filter(|entry| !entry["absent_since"].is_null());
    let before = eventually("it is absent", async || absence(&server).await).await;

    server.stop("TERM").await;
    retired.stop("TERM").await;
    witness.until_members(&["witness"]).await;
    server.start().await;
    until_targets(&server, &["lost", "retired", "s1", "witness"]).await;
    assert_eq!(absence(&server).await, Some(before));
    let status = server.json("/v1/mesh/status").await;
    let unanswered = status["unanswered"].as_array().expect("a list");
    assert!(
        ["lost", "retired"].iter().all(|node| unanswered.iter().any(|one| one["node"] == *node)),
        "{status}"
    );

    server.succeed(&["members", "remove", "lost"]).await;
    until_unlisted(&server, "lost").await;
    until_targets(&server, &["retired", "s1", "witness"]).await;
}

#[tokio::test]
async fn a_disposable_member_restarts_with_its_first_certificate_and_is_never_expected_back() {
    let server = Machine::init("s1", &[]).await;
    let mut task = server.admit(&["web", "--disposable"], "task", &[]).await;
    let _lasting = server.admit(&["web"], "lasting", &[]).await;
    task.stop("TERM").await;
    task.start().await;
    until_targets(&server, &["lasting", "s1", "task"]).await;
    task.stop("KILL").await;
    until_targets(&server, &["lasting", "s1"]).await;
    eventually("the lasting machine is listed", async || entry(&server, "lasting").await).await;
    assert_eq!(entry(&server, "task").await, None);
}

#[tokio::test]
#[ignore = "full level: waits for two deaths"]
async fn members_forget_a_dead_machine_that_its_remover_never_saw_but_not_the_next_one_of_that_name() {
    let mut server = Machine::init("s1", &[]).await;
    let witness = server.admit(&["web"], "witness", &[]).await;
    let until_states = async |expected: &[&str]| {
        eventually(&format!("the members named `lost` are {expected:?}"), async || {
            let members = witness.members().await;
            let named = members.iter().filter(|member| member["node"] == "lost");
            named.filter_map(|member| member["state"].as_str()).eq(expected.iter().copied()).then_some(())
        })
        .await;
    };
    let lose_one = async |server: &Machine| {
        let mut lost = server.admit(&["web"], "lost", &[]).await;
        until_states(&["alive"]).await;
        lost.stop("KILL").await;
        until_states(&["dead"]).await;
    };
    lose_one(&server).await;
    server.stop("TERM").await;
    server.start().await;
    server.succeed(&["members", "remove", "lost"]).await;
    until_states(&[]).await;
    lose_one(&server).await;
}

#[tokio::test]
#[ignore = "full level: waits until the server misses a machine"]
async fn an_absent_machine_can_be_removed_after_gossip_and_the_authority_have_forgotten_it() {
    let server = Machine::init("s1", &[]).await;
    let mut old = eventually("the server is listed", async || entry(&server, "s1").await).await;
    (old["id"], old["service"]) = (json!(1), json!("web"));
    server.succeed(&["kv", "put", "outrigger/machines/old", &old.to_string()]).await;
    let is_absent = async || entry(&server, "old").await.filter(|entry| !entry["absent_since"].is_null());
    eventually("it is absent", is_absent).await;
    server.succeed(&["members", "remove", "old"]).await;
    until_unlisted(&server, "old").await;
}
