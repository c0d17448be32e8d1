//! Servers of the store beside different services, and commands of operators that cannot finish.

use serde_json::Value;

use crate::{
    dataplane::mtls::mtls_config,
    mesh::store::{Trio, fast_timeouts, node, put, raft, raft_members},
    mesh::store_quotas::condition,
    support::{
        Sidecar,
        authority::{Authority, CertDir},
        backups, eventually,
        sidecar::{Directory, free_address, with},
        wait_until,
    },
};

async fn until_three_voters(servers: &[Sidecar]) {
    for server in servers {
        eventually("three voters, and no warning", async || {
            let is_warned = server.status().await.to_string().contains("store-few-voters");
            (raft_members(server).await[0].len() == 3 && !is_warned).then_some(())
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn servers_beside_different_services_return_after_a_new_disk_and_after_a_restore() {
    let (authority, services) = (Authority::new("mesh"), ["api", "web", "pay", "other"]);
    let certificates = services.map(|service| CertDir::for_service(&authority, service));
    let (directories, gossip) =
        (services.map(|_| Directory::new()), services.map(|_| free_address().to_string()));
    let config = |at: usize| -> Value {
        let join: &[&str] = if at == 0 { &[] } else { &[&gossip[0]] };
        let server = with(node(services[at], join, &gossip[at], Some(&directories[at])), fast_timeouts());
        mtls_config(services[at], &certificates[at], "strict", with(server, backups::settings()))
    };
    let lose_disk =
        |at: usize| std::fs::remove_dir_all(directories[at].0.join("store")).expect("a directory");
    let mut servers = Vec::new();
    for at in 0..3 {
        servers.push(Sidecar::start(config(at)).await);
    }
    until_three_voters(&servers).await;
    eventually("the leader has recorded the services", async || {
        let page = servers[0].admin_get("/v1/kv?prefix=outrigger/servers/").await.text();
        services[..3].iter().all(|service| page.contains(&format!("servers/{service}"))).then_some(())
    })
    .await;
    let backup = directories[0].0.join("backup").display().to_string();
    let (code, _, stderr) =
        raft(&["snapshot", "save", &backup, "--store-only", "-a", &servers[0].admin().to_string()]);
    assert_eq!(code, Some(0), "{stderr}");

    servers.truncate(2);
    lose_disk(2);
    // A service that never had a server stays out.
    let other = Sidecar::start(config(3)).await;
    eventually("the status names the missing voter and the excluded server", async || {
        let warning = condition(&servers[0], "store-few-voters").await;
        let text = warning["text"].as_str()?;
        (text.contains("only 2 of 3 voters running") && text.ends_with("their service: other")).then_some(())
    })
    .await;
    drop(other);
    servers.push(Sidecar::start(config(2)).await);
    eventually("the server with the new disk has a vote", async || {
        let role = servers[2].admin_json("/v1/raft").await["role"].clone();
        (role == "follower" || role == "leader").then_some(())
    })
    .await;
    until_three_voters(&servers).await;

    servers.clear();
    (0..3).for_each(lose_disk);
    let file = directories[0].0.join("outrigger.yaml");
    let base = serde_json::json!({ "version": 1, "service": { "address": "127.0.0.1:9" } });
    std::fs::write(&file, with(base, config(0)).to_string()).expect("the temp file must be writable");
    let key = backups::key_for(&backup);
    let (code, _, stderr) =
        raft(&["snapshot", "restore", &backup, "--recovery-key", &key, "-c", &file.display().to_string()]);
    assert_eq!(code, Some(0), "{stderr}");
    servers.push(Sidecar::start(config(0)).await);
    condition(&servers[0], "store-few-voters").await;
    for at in 1..3 {
        servers.push(Sidecar::start(config(at)).await);
    }
    until_three_voters(&servers).await;
}

#[tokio::test]
async fn without_a_list_of_the_authority_a_member_gets_a_replica_neither_by_a_command_nor_by_an_id() {
    let (authority, services) = (Authority::new("mesh"), ["keep", "keep", "web"]);
    let certificates = services.map(|service| CertDir::for_service(&authority, service));
    let (directories, gossip) =
        (services.map(|_| Directory::new()), services.map(|_| free_address().to_string()));
    let config = |at: usize| -> Value {
        let join: &[&str] = if at == 0 { &[] } else { &[&gossip[0]] };
        let server =
            with(node(&format!("node-{at}"), join, &gossip[at], Some(&directories[at])), fast_timeouts());
        let store =
            serde_json::json!({ "store": { "bootstrap_expect": u8::from(at == 0), "dead_after": "1h" } });
        mtls_config(services[at], &certificates[at], "strict", with(server, store))
    };
    let (leader, standby) = (Sidecar::start(config(0)).await, Sidecar::start(config(1)).await);
    let web = Sidecar::start(config(2)).await;
    eventually("the second server has a replica", async || {
        (raft_members(&leader).await[1].len() == 1).then_some(())
    })
    .await;
    wait_until("the leader has met the member", || leader.log().contains("server may not keep a replica"))
        .await;
    let (code, _, stderr) = eventually("no other membership change is in progress", async || {
        let result = raft(&["add", "node-2", "-a", &web.admin().to_string()]);
        (!result.2.contains("try again")).then_some(result)
    })
    .await;
    assert!(code == Some(7) && stderr.contains("store.servers"), "{code:?} {stderr}");

    drop((standby, web));
    let node_file = |at: usize| directories[at].0.join("mesh/node");
    std::fs::copy(node_file(1), node_file(2)).expect("the file with the ID");
    let _web = Sidecar::launch(with(config(2), serde_json::json!({ "mesh": { "node": "other" } })));
    wait_until("the leader refuses the ID", || leader.log().contains("uses the ID of a server")).await;
    assert!(!leader.admin_get("/v1/kv?prefix=outrigger/servers/").await.text().contains("servers/web"));
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_command_without_a_quorum_reports_that_it_may_still_happen() {
    let mut trio = Trio::start().await;
    put(trio.node(0), "a", "1");
    let leader = trio.leader().await;
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    let (admin, name) = (trio.node(leader).admin().to_string(), format!("node-{first}"));
    trio.kill(first);
    trio.kill(second);
    let (code, _, stderr) = raft(&["remove", &name, "--yes", "-a", &admin]);
    // Once the leader has missed the other voter, it rejects the command before its first step.
    assert!(code == Some(8) || (code == Some(7) && stderr.contains("would lose the quorum")), "{stderr}");
    eventually("the leader has noticed the loss", async || {
        (trio.node(leader).admin_json("/v1/raft").await["has_quorum"] == false).then_some(())
    })
    .await;
    let (code, _, stderr) = raft(&["transfer-leader", "-a", &admin]);
    assert!(code == Some(8) && stderr.contains("(504)"), "{stderr}");
}
