//! Quorum keyspaces on three real servers: one is killed and restarted, then two, and a session changes servers. The
//! simulation in src/mesh/store_core/quorum tests the protocol.

use serde_json::{Value, json};

use crate::{
    mesh::store::{Trio, kv, raft},
    support::{Sidecar, eventually, sidecar::run},
};

/// A keyspace that waits for a stalled replica as long as the configuration permits.
fn patient() -> Value {
    json!({ "read_timeout": "3s", "write_timeout": "3s" })
}

async fn trio() -> Trio {
    let keyspaces = json!({ "fast": patient(), "loose": { "level": "eventual" } });
    Trio::start_with(json!({ "store": { "keyspaces": keyspaces } })).await
}

/// Runs `outrigger kv` with JSON output; returns the exit code and the document.
fn kv_json(sidecar: &Sidecar, arguments: &[&str]) -> (Option<i32>, Value) {
    let (code, text) = kv(sidecar, &[arguments, &["-o", "json"]].concat());
    (code, serde_json::from_str(&text).unwrap_or(Value::Null))
}

/// Reads the replica of one server only.
fn local_get(sidecar: &Sidecar, key: &str) -> (Option<i32>, String) {
    kv(sidecar, &["get", key, "--consistency", "eventual"])
}

/// Waits until all three servers know each other and a write succeeds.
async fn wait_ready(trio: &Trio) {
    eventually("a quorum write succeeds on every server", async || {
        (0..3).all(|at| kv(trio.node(at), &["put", "fast/ready", "1"]).0 == Some(0)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_quorum_write_is_readable_on_all_servers_and_a_restarted_server_is_repaired() {
    let mut trio = trio().await;
    wait_ready(&trio).await;
    assert_eq!(kv(trio.node(0), &["put", "fast/a", "1"]).0, Some(0));
    for at in 0..3 {
        assert_eq!(kv(trio.node(at), &["get", "fast/a"]), (Some(0), "1\n".to_owned()), "node {at}");
    }
    assert_eq!(kv(trio.node(1), &["rm", "fast/a"]).0, Some(0));
    assert_eq!(kv(trio.node(2), &["get", "fast/a", "--consistency", "quorum"]).0, Some(5));
    assert_eq!(kv(trio.node(2), &["rm", "fast/a"]).0, Some(5));

    // The others keep working without one server, which receives the missed writes when it is back.
    trio.kill(2);
    eventually("a quorum write succeeds with one server down", async || {
        (kv(trio.node(0), &["put", "fast/b", "2"]).0 == Some(0)).then_some(())
    })
    .await;
    for number in 0..20 {
        let (key, value) = (format!("fast/missed-{number}"), number.to_string());
        assert_eq!(kv(trio.node(number % 2), &["put", &key, &value]).0, Some(0), "{key}");
    }
    assert_eq!(kv(trio.node(1), &["get", "fast/b"]), (Some(0), "2\n".to_owned()));
    trio.restart(2).await;
    for number in 0..20 {
        let (key, value) = (format!("fast/missed-{number}"), format!("{number}\n"));
        eventually("the restarted server has the write that it missed", async || {
            (local_get(trio.node(2), &key) == (Some(0), value.clone())).then_some(())
        })
        .await;
    }
    let (code, listed) = kv_json(trio.node(2), &["ls", "fast/"]);
    let keys = listed["items"].as_array().map(Vec::len);
    assert_eq!((code, keys), (Some(0), Some(22)), "{listed}");
    assert_eq!(kv(trio.node(2), &["ls", "fast/missed-1", "--keys-only"]).1.lines().count(), 11);
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn with_two_of_three_down_quorum_requests_fail_and_eventual_ones_succeed() {
    let mut trio = trio().await;
    wait_ready(&trio).await;
    assert_eq!(kv(trio.node(0), &["put", "fast/a", "1"]).0, Some(0));
    for at in 0..3 {
        eventually("every replica has fast/a", async || {
            (local_get(trio.node(at), "fast/a").1 == "1\n").then_some(())
        })
        .await;
    }
    trio.kill(1);
    trio.kill(2);
    // Until gossip has detected it, requests wait for the timeout of the keyspace; afterwards they fail at once.
    assert!(matches!(kv(trio.node(0), &["put", "fast/a", "2"]).0, Some(1 | 8)));
    assert!(matches!(kv(trio.node(0), &["get", "fast/a", "--consistency", "quorum"]).0, Some(1 | 8)));
    assert_eq!(local_get(trio.node(0), "fast/a").0, Some(0));
    assert_eq!(kv(trio.node(0), &["put", "loose/a", "3"]).0, Some(0));
    assert_eq!(kv(trio.node(0), &["get", "loose/a"]), (Some(0), "3\n".to_owned()));
    // Such writes are transferred to the other servers when they are back.
    for at in [1, 2] {
        trio.restart(at).await;
    }
    for at in 0..3 {
        eventually("loose/a is replicated to every server", async || {
            (local_get(trio.node(at), "loose/a") == (Some(0), "3\n".to_owned())).then_some(())
        })
        .await;
    }
    eventually("a quorum read succeeds again", async || {
        (kv(trio.node(1), &["get", "fast/a"]).0 == Some(0)).then_some(())
    })
    .await;
    trio.node(0).until_metric("outrigger_store_quorum_hints_total", &["outcome=\"replayed\""], 1.0).await;
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_quorum_write_survives_recovery_from_the_disk_of_a_server_that_missed_it() {
    let mut trio = trio().await;
    wait_ready(&trio).await;
    trio.kill(0);
    eventually("a quorum write succeeds with server 0 down", async || {
        (kv(trio.node(1), &["put", "fast/late", "2"]).0 == Some(0)).then_some(())
    })
    .await;
    trio.kill(1);
    trio.kill(2);
    let (code, _, stderr) = raft(&["recover", "-c", &trio.config_file(0), "--accept-data-loss"]);
    assert_eq!(code, Some(0), "{stderr}");
    for at in 0..3 {
        trio.restart(at).await;
    }
    eventually("servers 1 and 2 report a Raft failure that names epoch 1", async || {
        let mut failures = Vec::new();
        for at in [1, 2] {
            failures.push(trio.node(at).admin_json("/v1/raft").await["failure"].clone());
        }
        failures.iter().all(|why| why.as_str().is_some_and(|why| why.contains("epoch 1"))).then_some(())
    })
    .await;
    // Acknowledged writes are on most servers, regardless of the Raft logs.
    eventually("a quorum read on the recovered server returns fast/late", async || {
        (kv(trio.node(0), &["get", "fast/late"]).1 == "2\n").then_some(())
    })
    .await;
    // They are still on disk when the servers have replaced their Raft logs.
    for at in [1, 2] {
        trio.kill(at);
        trio.restart(at).await;
        assert!(trio.directories[at].0.join("store/raft.redb.epoch-0").exists());
        assert_eq!(local_get(trio.node(at), "fast/late").1, "2\n");
    }
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_server_with_different_keyspaces_is_reported_until_they_match() {
    let mut trio = trio().await;
    wait_ready(&trio).await;
    let wait_for_mismatches = async |trio: &Trio, wanted: [f64; 3]| {
        eventually("each server counts the peers whose keyspaces differ", async || {
            let mut counts = [-1.0; 3];
            for (at, count) in counts.iter_mut().enumerate() {
                *count = trio.node(at).metric("outrigger_store_quorum_keyspaces_disagreeing", &[]).await;
            }
            (counts == wanted).then_some(())
        })
        .await;
    };
    wait_for_mismatches(&trio, [0.0; 3]).await;
    // The keyspaces are changed on one node after the other, and all nodes keep working.
    let keyspaces = json!({ "fast": patient(), "loose": { "level": "eventual" }, "more": {} });
    trio.overrides = json!({ "store": { "keyspaces": keyspaces } });
    for (at, counts) in [(0, [2.0, 1.0, 1.0]), (1, [1.0, 1.0, 2.0]), (2, [0.0; 3])] {
        trio.kill(at);
        trio.restart(at).await;
        wait_for_mismatches(&trio, counts).await;
        eventually("a quorum write succeeds on the restarted server", async || {
            (kv(trio.node(at), &["put", "fast/a", "1"]).0 == Some(0)).then_some(())
        })
        .await;
    }
    let log = trio.node(0).log();
    assert!(log.contains("keyspaces of another server differ from those of this node"), "{log}");
    assert!(log.contains("more: quorum, 2 reads and 2 writes of 3"), "{log}");
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_session_reads_its_own_writes_across_servers() {
    let trio = trio().await;
    wait_ready(&trio).await;
    let mut session = String::new();
    for number in 0..12 {
        let value = number.to_string();
        let level = ["--consistency", "session", "--session", &session];
        let put = [&["put", "fast/cart", value.as_str()][..], &level].concat();
        let (code, written) = kv_json(trio.node(number % 3), &put);
        assert_eq!(code, Some(0), "{written}");
        written["session"].as_str().unwrap_or_default().clone_into(&mut session);
        let get = ["get", "fast/cart", "--session", &session];
        let (code, found) = kv_json(trio.node((number + 1) % 3), &get);
        assert_eq!((code, found["value"].as_str()), (Some(0), Some(value.as_str())), "{found}");
        found["session"].as_str().unwrap_or_default().clone_into(&mut session);
    }
    let truncated = &session[..session.len() - 2];
    assert_eq!(kv(trio.node(0), &["get", "fast/cart", "--session", truncated]).0, Some(1));
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn raft_only_operations_are_rejected_in_a_quorum_keyspace_and_other_keys_use_raft() {
    let trio = trio().await;
    wait_ready(&trio).await;
    let admin = trio.node(0).admin().to_string();
    let kv_stderr = |arguments: &[&str]| {
        let output = run(&[&["kv"], arguments, &["--admin", &admin]].concat());
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for arguments in [
        &["get", "fast/a", "--consistency", "strong"][..],
        &["put", "fast/a", "1", "--cas", "0"],
        &["put", "fast/a", "1", "--ttl", "30s"],
        &["rm", "fast/a", "--cas", "3"],
        &["watch", "fast/", "--after", "0"],
    ] {
        let (code, text) = kv_stderr(arguments);
        assert_eq!(code, Some(1), "{arguments:?}: {text}");
        assert!(text.contains("the keyspace `fast` is kept by quorum"), "{arguments:?}: {text}");
    }
    assert_eq!(kv(trio.node(0), &["put", "other/a", "1"]).0, Some(0));
    assert_eq!(kv(trio.node(1), &["get", "other/a", "--consistency", "strong"]).1, "1\n");
    let (code, text) = kv_stderr(&["get", "other/a", "--consistency", "quorum"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("store.keyspaces"), "{text}");
}
