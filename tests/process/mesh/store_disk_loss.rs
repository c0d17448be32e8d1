//! Servers of the store whose disks are lost or outdated, and which rejoin as new ones. tests/trials/mesh/disk_faults.py
//! has tests with damaged files and full disks.

use crate::{
    mesh::store::{Trio, fast_timeouts, kv, kv_get, put, raft_members},
    support::eventually,
};

#[tokio::test]
async fn a_server_that_lost_its_disk_does_not_elect_a_leader_that_lacks_acknowledged_writes() {
    let mut trio = Trio::start_with(fast_timeouts()).await;
    trio.kill(1);
    trio.until_available().await;
    // Only the other two have this key.
    put(trio.node(0), "acknowledged", "1");
    (0..3).filter(|at| *at != 1).for_each(|at| trio.kill(at));
    trio.lose_disk(0);
    trio.restart(0).await;
    trio.restart(1).await;
    // Two of three are running, but one of them does not know its previous votes, so there must be no leader.
    for at in [1, 0] {
        let (code, output) = kv(trio.node(at), &["get", "acknowledged"]);
        assert!(code != Some(0) && code != Some(5), "{code:?} {output}");
    }
    trio.restart(2).await;
    eventually("there are three voters again, including the wiped server", async || {
        // Both the leader and the server itself must report it, because one of them may still have the old state.
        let [voters, _] = raft_members(trio.node(trio.leader().await)).await;
        let wiped_status = trio.node(0).admin_json("/v1/raft").await;
        (voters.len() == 3 && ["follower", "leader"].iter().any(|role| wiped_status["role"] == *role))
            .then_some(())
    })
    .await;
    for at in 0..3 {
        assert_eq!(kv_get(trio.node(at), "acknowledged"), "1\n");
    }
    // The new server is a voter: with it, two servers are a quorum.
    trio.kill(2);
    eventually("a write succeeds without server 2", async || {
        (kv(trio.node(0), &["put", "later", "2"]).0 == Some(0)).then_some(())
    })
    .await;
    assert_eq!(kv_get(trio.node(1), "acknowledged"), "1\n");
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_server_that_was_declared_dead_rejoins_automatically() {
    let mut trio = Trio::start_with(fast_timeouts()).await;
    let leader = trio.leader().await;
    // The learner joins through node 0, which must stay.
    let dead = if leader == 1 { 2 } else { 1 };
    let other = 3 - leader - dead;
    trio.kill(dead);
    // A learner replaces it.
    let spare = trio.spare().await;
    let name = format!("node-{dead}");
    eventually("the dead server is replaced in the Raft membership", async || {
        let seats = raft_members(trio.node(leader)).await.concat();
        (seats.len() == 3 && !seats.contains(&name)).then_some(())
    })
    .await;
    put(trio.node(other), "meanwhile", "1");
    trio.restart(dead).await;
    eventually("the restarted server archives its old Raft log", async || {
        trio.has_store_file(dead, "raft.redb.epoch-0").then_some(())
    })
    .await;
    eventually("the restarted server is a standby", async || {
        let [_, standbys] = raft_members(trio.node(leader)).await;
        (standbys == [name.as_str()]).then_some(())
    })
    .await;
    eventually("the restarted server has the write that it missed", async || {
        (kv(trio.node(dead), &["get", "meanwhile", "--consistency", "eventual"]).1 == "1\n").then_some(())
    })
    .await;
    drop(spare);
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_sidecar_serves_while_its_raft_file_is_unreadable_and_rejoins_once_it_is_readable() {
    let mut trio = Trio::start_with(fast_timeouts()).await;
    put(trio.node(0), "before", "1");
    trio.kill(2);
    let file = trio.directories[2].0.join("store/raft.redb");
    let original = std::fs::read(&file).unwrap_or_default();
    let mut patched = original.clone();
    // Both copies of the header contain the format version.
    (patched[64], patched[192]) = (99, 99);
    assert!(std::fs::write(&file, patched).is_ok());
    trio.restart(2).await;
    eventually("the status reports the condition store-other-release", async || {
        let status = trio.node(2).admin_json("/v1/status").await;
        let is_reported = status["conditions"]
            .as_array()?
            .iter()
            .any(|condition| condition["name"] == "store-other-release");
        is_reported.then_some(())
    })
    .await;
    trio.until_available().await;
    // Through the other servers.
    assert_eq!(kv_get(trio.node(2), "before"), "1\n");
    put(trio.node(2), "meanwhile", "2");
    assert!(std::fs::write(&file, original).is_ok());
    eventually("the server rejoins as a follower without a restart", async || {
        let status = trio.node(2).admin_json("/v1/raft").await;
        (status["role"] == "follower" && status["away"].is_null()).then_some(())
    })
    .await;
    eventually("the server has the write that it missed", async || {
        (kv(trio.node(2), &["get", "meanwhile", "--consistency", "eventual"]).1 == "2\n").then_some(())
    })
    .await;
}
