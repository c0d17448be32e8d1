//! The embedded store: automatic bootstrap, the same content on all nodes, and loss of some servers. src/mesh/store/ has
//! unit tests and simulations of the protocol.

use serde_json::{Value, json};

use crate::{
    dataplane::mtls::{lines, mtls_config},
    support::{
        App, Client, ELECTION_TIMEOUT, Sidecar,
        authority::{Authority, CertDir},
        backups, eventually,
        sidecar::{Directory, free_address, run, with},
    },
};

pub(crate) const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

/// Configuration of a node that uses the store; those with a `directory` are servers.
pub(crate) fn node(name: &str, join: &[&str], gossip: &str, directory: Option<&Directory>) -> Value {
    let mesh = json!({
        "node": name,
        "bind": gossip,
        "join": join,
        "gossip_key": KEY,
        "profile": "local",
        "data_dir": directory.map_or_else(|| "none".into(), |dir| dir.0.join("mesh").display().to_string()),
    });
    let mut store =
        json!({ "bind": "127.0.0.1:0", "election_timeout": ELECTION_TIMEOUT, "heartbeat": "200ms" });
    if let Some(directory) = directory {
        store["mode"] = "server".into();
        store["data_dir"] = directory.0.join("store").display().to_string().into();
    }
    json!({ "mesh": mesh, "store": store })
}

/// Three servers.
pub(crate) struct Trio {
    pub(crate) directories: [Directory; 3],
    pub(crate) gossip: [String; 3],
    nodes: Vec<Option<Sidecar>>,
    /// Additional configuration for nodes that are started from now on.
    pub(crate) overrides: Value,
}

impl Trio {
    pub(crate) async fn start() -> Self {
        Self::start_with(json!({})).await
    }

    /// Starts three servers with the additional configuration `overrides`.
    pub(crate) async fn start_with(overrides: Value) -> Self {
        let gossip = [0; 3].map(|_| free_address().to_string());
        let mut trio =
            Self { directories: [0; 3].map(|_| Directory::new()), gossip, nodes: Vec::new(), overrides };
        for index in 0..3 {
            let node = Sidecar::start(trio.config(index)).await;
            trio.nodes.push(Some(node));
        }
        trio.until_available().await;
        trio
    }

    /// Waits until each running server can read from a leader.
    pub(crate) async fn until_available(&self) {
        for node in self.nodes.iter().flatten() {
            eventually("a store", async || (kv(node, &["get", "nothing"]).0 == Some(5)).then_some(())).await;
        }
    }

    /// Address through which other nodes join.
    pub(crate) fn seed(&self) -> &str {
        &self.gossip[0]
    }

    /// Configuration of a client of these servers.
    pub(crate) fn client(&self, name: &str) -> Value {
        node(name, &[&self.gossip[0]], "127.0.0.1:0", None)
    }

    fn config(&self, index: usize) -> Value {
        // The first node joins no other one, and is the seed for all.
        let join: &[&str] = if index == 0 { &[] } else { &[&self.gossip[0]] };
        let node = node(&format!("node-{index}"), join, &self.gossip[index], Some(&self.directories[index]));
        with(node, self.overrides.clone())
    }

    pub(crate) fn node(&self, index: usize) -> &Sidecar {
        self.nodes[index].as_ref().unwrap_or_else(|| unreachable!("node {index} was killed"))
    }

    /// Returns the leader.
    pub(crate) async fn leader(&self) -> usize {
        eventually("a leader", async || {
            for (index, node) in self.nodes.iter().enumerate() {
                if let Some(node) = node
                    && node.admin_json("/v1/raft").await["role"] == "leader"
                {
                    return Some(index);
                }
            }
            None
        })
        .await
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.nodes[index] = None;
    }

    /// Removes the log of a stopped node, but not its identity, which is in another directory.
    pub(crate) fn lose_disk(&self, index: usize) {
        let result = std::fs::remove_dir_all(self.directories[index].0.join("store"));
        assert!(result.is_ok(), "{result:?}");
    }

    /// Starts another server, which becomes a learner. It has a new identity each time.
    pub(crate) async fn spare(&self) -> (Sidecar, Directory) {
        let directory = Directory::new();
        let spare = node("spare", &[&self.gossip[0]], "127.0.0.1:0", Some(&directory));
        (Sidecar::start(with(spare, self.overrides.clone())).await, directory)
    }

    /// Whether an old file was kept next to those of the store.
    pub(crate) fn has_store_file(&self, index: usize, name: &str) -> bool {
        self.directories[index].0.join("store").join(name).exists()
    }

    /// Path of its configuration file, for commands that read its disk.
    pub(crate) fn config_file(&self, index: usize) -> String {
        let base = json!({
            "version": 1,
            "service": { "name": "tested", "address": "127.0.0.1:9" },
            "listeners": { "inbound": { "address": "127.0.0.1:0" } },
            "mtls": { "mode": "disabled" },
        });
        let file = self.directories[index].0.join("outrigger.yaml");
        let written = std::fs::write(&file, with(base, self.config(index)).to_string());
        assert!(written.is_ok(), "{written:?}");
        file.display().to_string()
    }

    pub(crate) async fn restart(&mut self, index: usize) {
        let node = Sidecar::start(self.config(index)).await;
        self.nodes[index] = Some(node);
    }
}

/// Runs `outrigger kv` against `sidecar`; returns the exit code and the output.
pub(crate) fn kv(sidecar: &Sidecar, arguments: &[&str]) -> (Option<i32>, String) {
    let admin = sidecar.admin().to_string();
    let output = run(&[&["kv"], arguments, &["--admin", &admin, "--timeout", "10s"]].concat());
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(crate) fn put(sidecar: &Sidecar, key: &str, value: &str) {
    assert_eq!(kv(sidecar, &["put", key, value]).0, Some(0), "{key}");
}

pub(crate) fn kv_get(sidecar: &Sidecar, key: &str) -> String {
    kv(sidecar, &["get", key, "--consistency", "strong"]).1
}

#[tokio::test]
async fn three_servers_bootstrap_a_store_and_a_write_is_readable_on_all() {
    let trio = Trio::start().await;
    put(trio.node(0), "a", "1");
    for index in 0..3 {
        assert_eq!(kv_get(trio.node(index), "a"), "1\n", "node {index}");
    }
    // Compare-and-set through another node than the first write.
    assert_eq!(kv(trio.node(1), &["put", "a", "2", "--cas", "0"]).0, Some(7));
    assert_eq!(kv_get(trio.node(2), "a"), "1\n");
    // A client of the store sends its requests to the servers.
    let client = Sidecar::start(node("client", &[&trio.gossip[0]], "127.0.0.1:0", None)).await;
    eventually("the client reads the key from the servers", async || {
        (kv(&client, &["get", "a"]).1 == "1\n").then_some(())
    })
    .await;
    put(&client, "b", "from the client");
    assert_eq!(kv_get(trio.node(2), "b"), "from the client\n");
    assert_eq!(kv(&client, &["rm", "a"]).0, Some(0));
    assert_eq!(kv(trio.node(0), &["get", "a"]).0, Some(5));
}

#[tokio::test]
async fn a_killed_leader_is_replaced_and_rejoins_with_its_data() {
    let mut trio = Trio::start().await;
    put(trio.node(0), "before", "1");
    let leader = trio.leader().await;
    trio.kill(leader);
    trio.until_available().await;
    let survivor = (leader + 1) % 3;
    put(trio.node(survivor), "after", "2");
    assert_eq!(kv_get(trio.node(survivor), "before"), "1\n");
    trio.restart(leader).await;
    eventually("the restarted node catches up", async || {
        let result = kv(trio.node(leader), &["get", "after", "--consistency", "eventual"]);
        (result == (Some(0), "2\n".to_owned())).then_some(())
    })
    .await;
    let status = trio.node(leader).admin_json("/v1/raft").await;
    assert_eq!(status["voters"].as_array().map(Vec::len), Some(3), "{status}");
}

#[tokio::test]
async fn acknowledged_writes_survive_killing_all_servers() {
    let mut trio = Trio::start().await;
    for number in 0..20 {
        put(trio.node(number % 3), &format!("key-{number}"), &number.to_string());
    }
    (0..3).for_each(|index| trio.kill(index));
    for index in 0..3 {
        trio.restart(index).await;
    }
    trio.until_available().await;
    for number in 0..20 {
        assert_eq!(kv_get(trio.node(number % 3), &format!("key-{number}")), format!("{number}\n"));
    }
}

#[tokio::test]
async fn without_a_quorum_writes_are_refused_and_old_values_still_read() {
    let mut trio = Trio::start().await;
    put(trio.node(0), "a", "1");
    for index in 0..3 {
        eventually("the key is replicated to the node", async || {
            (kv(trio.node(index), &["get", "a", "--consistency", "eventual"]).1 == "1\n").then_some(())
        })
        .await;
    }
    eventually("node 0 reports the age of its replica", async || {
        trio.node(0).admin_json("/v1/raft").await["age_ms"].as_u64()
    })
    .await;
    trio.kill(1);
    trio.kill(2);
    let (code, _) = kv(trio.node(0), &["put", "a", "2"]);
    assert!(matches!(code, Some(1 | 8)), "{code:?}");
    assert!(matches!(kv(trio.node(0), &["get", "a"]).0, Some(1 | 8)));
    for level in ["eventual", "within:1h"] {
        assert_eq!(kv(trio.node(0), &["get", "a", "--consistency", level]), (Some(0), "1\n".to_owned()));
    }
    // The failed requests above took longer than this.
    assert!(matches!(kv(trio.node(0), &["get", "a", "--consistency", "within:1s"]).0, Some(1 | 8)));
    trio.restart(1).await;
    eventually("writes succeed again", async || {
        (kv(trio.node(0), &["put", "a", "3"]).0 == Some(0)).then_some(())
    })
    .await;
    assert_eq!(kv_get(trio.node(1), "a"), "3\n");
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_leader_without_a_successor_ends_its_tasks_in_time() {
    let mut trio = Trio::start().await;
    let index = trio.leader().await;
    let mut leader = trio.nodes[index].take().expect("the leader runs");
    trio.nodes.clear();
    leader.signal("TERM");
    // Also checks the log.
    assert_eq!(leader.wait_for_exit().await.code(), Some(0));
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn quorum_loss_is_reported_by_the_status_and_raft_commands() {
    let mut trio = Trio::start().await;
    put(trio.node(0), "a", "1");
    let admin = trio.node(0).admin().to_string();
    let cli = |arguments: &[&str]| {
        let output = run(&[arguments, &["--admin", &admin]].concat());
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&text).into_owned())
    };
    eventually("`raft status` reports a healthy store", async || {
        (cli(&["raft", "status"]).0 == Some(0)).then_some(())
    })
    .await;
    let (_, status) = cli(&["status"]);
    assert!(status.contains("3 voters, led by ") && !status.contains("store-"), "{status}");
    trio.kill(1);
    trio.kill(2);
    eventually("`raft status` reports the quorum loss", async || {
        (cli(&["raft", "status"]).0 == Some(9)).then_some(())
    })
    .await;
    let (_, raft_status) = cli(&["raft", "status"]);
    assert!(
        raft_status.contains("\nNO QUORUM  ")
            && !raft_status.contains("is leader")
            && !raft_status.contains("  leader  "),
        "{raft_status}"
    );
    let (_, status) = cli(&["status"]);
    assert!(status.contains("no leader\n") && status.contains(" has NO QUORUM"), "{status}");
    assert!(!status.contains(") are running"), "{status}");
    eventually("gossip has noticed that both servers are gone", async || {
        let (_, status) = cli(&["status"]);
        ["\nERROR ", "the store has NO QUORUM: ", "outrigger raft recover"]
            .iter()
            .all(|part| status.contains(part))
            .then_some(())
    })
    .await;
    let (code, members) = cli(&["raft", "members"]);
    assert!(code != Some(4) && members.contains("the store has no quorum"), "{members}");
    trio.restart(1).await;
    eventually("`raft status` reports a healthy store again", async || {
        (cli(&["raft", "status"]).0 == Some(0)).then_some(())
    })
    .await;
}

/// Returns the instance that responds to a request through `sidecar`.
async fn response_body(sidecar: &Sidecar) -> String {
    Client::connect(sidecar.outbound()).await.get("shop", "/").await.text()
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_route_in_the_store_is_served_by_every_sidecar_and_outlives_the_quorum() {
    let apps = [App::with_body("v1").await, App::with_body("v2").await];
    let overrides = json!({
        "services": {
            "v1": { "endpoints": [apps[0].endpoint()] },
            "v2": { "endpoints": [apps[1].endpoint()] },
        },
        "routes": [{ "name": "shop", "service": "v1" }],
    });
    let mut trio = Trio::start_with(overrides).await;
    assert_eq!(response_body(trio.node(0)).await, "v1");

    let file = trio.directories[0].0.join("route.json");
    std::fs::write(&file, json!({ "name": "shop", "service": "v2" }).to_string())
        .expect("the temp file must be writable");
    let admin = trio.node(1).admin().to_string();
    let output = run(&["routes", "put", "-f", &file.display().to_string(), "--admin", &admin]);
    assert!(output.status.success(), "{output:?}");
    for index in 0..3 {
        eventually("the route from the store is applied", async || {
            (response_body(trio.node(index)).await == "v2").then_some(())
        })
        .await;
    }

    // An invalid entry is rejected before it is written.
    std::fs::write(&file, json!({ "name": "shop", "service": 7, "wonder": true }).to_string())
        .expect("the temp file must be writable");
    let refused = run(&["routes", "put", "-f", &file.display().to_string(), "--admin", &admin]);
    assert_eq!(refused.status.code(), Some(3), "{refused:?}");

    // The local copy is written after the route is applied.
    let copy = trio.directories[2].0.join("mesh/shared.json");
    eventually("the third server has saved the route", async || {
        std::fs::read_to_string(&copy).ok().filter(|text| text.contains("routes/shop"))
    })
    .await;

    // Two of three servers are down and the third one restarts: it uses its last known configuration.
    (0..3).for_each(|index| trio.kill(index));
    trio.restart(2).await;
    assert_eq!(response_body(trio.node(2)).await, "v2");

    trio.restart(0).await;
    let admin = trio.node(0).admin().to_string();
    eventually("the route is removed from the store", async || {
        run(&["routes", "rm", "shop", "--admin", &admin]).status.success().then_some(())
    })
    .await;
    eventually("the route from the config file is applied again", async || {
        (response_body(trio.node(2)).await == "v1").then_some(())
    })
    .await;
}

/// Settings with short timeouts, for faster tests.
pub(crate) fn fast_timeouts() -> Value {
    json!({ "store": { "dead_after": "2s", "stable_after": "1s" } })
}

/// Returns the names of the voters and of the learners, as known to `sidecar`.
pub(crate) async fn raft_members(sidecar: &Sidecar) -> [Vec<String>; 2] {
    let status = sidecar.admin_json("/v1/raft").await;
    ["voters", "standbys"].map(|kind| {
        let members = status[kind].as_array().into_iter().flatten();
        let mut names: Vec<String> =
            members.filter_map(|member| member["node"].as_str().map(str::to_owned)).collect();
        names.sort();
        names
    })
}

/// Runs `outrigger raft`; returns the exit code, standard output and standard error.
pub(crate) fn raft(arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = run(&[&["raft"], arguments].concat());
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_dead_voter_is_replaced_by_a_standby_server() {
    let mut trio = Trio::start_with(fast_timeouts()).await;
    let directory = Directory::new();
    let spare = with(node("spare", &[&trio.gossip[0]], "127.0.0.1:0", Some(&directory)), fast_timeouts());
    let spare = Sidecar::start(spare).await;
    let leader = trio.leader().await;
    eventually("the spare server joins as a learner", async || {
        (raft_members(trio.node(leader)).await[1] == ["spare"]).then_some(())
    })
    .await;
    put(trio.node(leader), "a", "1");
    let lost = (leader + 1) % 3;
    trio.kill(lost);
    eventually("the spare server replaces the dead voter", async || {
        let [voters, standbys] = raft_members(trio.node(leader)).await;
        let lost = format!("node-{lost}");
        let is_replaced = voters.len() == 3 && !voters.contains(&lost) && !standbys.contains(&lost);
        (is_replaced && voters.contains(&"spare".to_owned())).then_some(())
    })
    .await;
    // So the store can lose another server.
    trio.kill((leader + 2) % 3);
    put(trio.node(leader), "b", "2");
    assert_eq!(kv_get(&spare, "b"), "2\n");
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn the_store_is_recovered_from_one_disk_of_three() {
    let mut trio = Trio::start_with(fast_timeouts()).await;
    for number in 0..20 {
        put(trio.node(number % 3), &format!("key-{number}"), &number.to_string());
    }
    // While the server is running, no other process can open its disk, or recover from it.
    let files = [0, 1, 2].map(|index| trio.config_file(index));
    let (code, _, stderr) = raft(&["recover", "-c", &files[0], "--accept-data-loss"]);
    assert_eq!(code, Some(7), "{stderr}");
    assert!(stderr.contains("stop the sidecar first"), "{stderr}");

    (0..3).for_each(|index| trio.kill(index));
    let most_recent = (0..3).max_by_key(|index| {
        let (code, stdout, stderr) = raft(&["inspect", "-c", &files[*index], "-o", "json"]);
        assert_eq!(code, Some(0), "{stderr}");
        let report: Value = serde_json::from_str(&stdout).expect("JSON");
        (report["last_term"].as_u64(), report["last_index"].as_u64())
    });
    let survivor = most_recent.expect("the range is not empty");
    let (lost, old) = ((survivor + 1) % 3, (survivor + 2) % 3);
    // One disk is lost. Another one is only believed to be lost.
    trio.directories[lost] = Directory::new();
    let old_dir = std::mem::replace(&mut trio.directories[old], Directory::new());

    let (code, _, stderr) = raft(&["recover", "-c", &files[survivor]]);
    assert_eq!(code, Some(7), "{stderr}");
    assert!(stderr.contains("--accept-data-loss") && stderr.contains("20 keys"), "{stderr}");
    let (code, stdout, stderr) = raft(&["recover", "-c", &files[survivor], "--accept-data-loss"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.contains("recovered in epoch 1") && stdout.contains("raft.redb.epoch-0"), "{stdout}");

    for index in [survivor, lost, old] {
        trio.restart(index).await;
    }
    eventually("all three nodes are voters again", async || {
        let [voters, _] = raft_members(trio.node(survivor)).await;
        (voters == ["node-0", "node-1", "node-2"]).then_some(())
    })
    .await;
    for index in 0..3 {
        for number in 0..20 {
            assert_eq!(kv_get(trio.node(index), &format!("key-{number}")), format!("{number}\n"));
        }
    }
    put(trio.node(lost), "after", "1");

    // A server that returns with its old log is no voter, and reports what to do.
    let before = trio.node(survivor).admin_json("/v1/raft").await;
    let old_config =
        || with(node("returned", &[&trio.gossip[survivor]], "127.0.0.1:0", Some(&old_dir)), fast_timeouts());
    let returning = Sidecar::start(old_config()).await;
    eventually("the returning server reports the epoch mismatch", async || {
        let status = returning.admin_json("/v1/raft").await;
        status["failure"].as_str().filter(|message| message.contains("epoch 1")).map(drop)
    })
    .await;
    assert_eq!(kv_get(&returning, "after"), "1\n");
    put(&returning, "through-it", "2");
    let after = trio.node(survivor).admin_json("/v1/raft").await;
    assert_eq!(
        [&before["term"], &before["voters"].as_array().map(Vec::len).into()],
        [&after["term"], &3.into()]
    );
    // After it has replaced its log, it is a learner.
    drop(returning);
    let returning = Sidecar::start(old_config()).await;
    eventually("the returning server joins as a learner", async || {
        (raft_members(trio.node(survivor)).await[1] == ["returned"]).then_some(())
    })
    .await;
    assert!(old_dir.0.join("store/raft.redb.epoch-0").exists());
    eventually("the returning server catches up", async || {
        (kv(&returning, &["get", "through-it", "--consistency", "eventual"]).1 == "2\n").then_some(())
    })
    .await;
}

#[tokio::test]
async fn with_mtls_only_listed_services_write_the_store_and_all_read_it() {
    let authority = Authority::new("mesh");
    let [keeper, web, api] =
        ["keeper", "web", "api"].map(|service| CertDir::for_service(&authority, service));
    let (directory, gossip) = (Directory::new(), free_address().to_string());
    let mut config = node("keeper", &[], &gossip, Some(&directory));
    config["store"]["bootstrap_expect"] = 1.into();
    config["store"]["allow"] = json!(["web", "batch-*"]);
    let keeper = Sidecar::start(mtls_config("keeper", &keeper, "strict", config)).await;
    let client = |name: &str| node(name, &[&gossip], "127.0.0.1:0", None);
    let web = Sidecar::start(mtls_config("web", &web, "strict", client("web"))).await;
    let api = Sidecar::start(mtls_config("api", &api, "strict", client("api"))).await;

    eventually("the service in store.allow can write", async || {
        (kv(&web, &["put", "a", "1"]).0 == Some(0)).then_some(())
    })
    .await;
    eventually("the service not in store.allow can read", async || {
        (kv(&api, &["get", "a"]).1 == "1\n").then_some(())
    })
    .await;
    assert_eq!(kv(&api, &["put", "a", "2"]).0, Some(6));
    assert_eq!(kv(&api, &["rm", "a"]).0, Some(6));
    let run_raft = |sidecar: &Sidecar, arguments: &[&str]| {
        raft(&[arguments, &["-a", &sidecar.admin().to_string()]].concat())
    };
    let (code, _, stderr) = run_raft(&api, &["remove", "web", "--yes"]);
    assert_eq!(code, Some(6), "{stderr}");
    assert_eq!(run_raft(&api, &["members"]).0, Some(0));
    assert_eq!(
        run_raft(&web, &["remove", "web", "--yes"]).0,
        Some(5),
        "an authorized removal of a non-replica must be not found"
    );
    put(&keeper, "b", "of the server itself");
    assert_eq!(kv_get(&api, "a"), "1\n");
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn metrics_report_the_state_of_the_store_and_its_requests() {
    let trio = Trio::start().await;
    put(trio.node(0), "a", "12345");
    let leader = trio.node(trio.leader().await);
    leader.until_metric("outrigger_raft_is_leader", &[], 1.0).await;
    leader.until_metric("outrigger_store_keys", &[], 1.0).await;
    leader.until_metric("outrigger_raft_applied_index", &[], 2.0).await;
    assert_eq!(leader.metric("outrigger_store_bytes", &[]).await, 6.0);
    assert_eq!(leader.metric("outrigger_raft_peers", &[]).await, 2.0);
    assert_eq!(leader.metric("outrigger_raft_quorum_lost", &[]).await, 0.0);
    assert!(leader.metric("outrigger_raft_commit_duration_seconds_count", &[]).await >= 1.0);
    assert!(leader.metric("outrigger_raft_fsync_duration_seconds_count", &[]).await >= 1.0);
    assert!(leader.metric("outrigger_store_disk_bytes", &[]).await > 0.0);
    let labels = ["operation=\"transact\"", "outcome=\"ok\""];
    assert_eq!(trio.node(0).metric("outrigger_store_requests_total", &labels).await, 1.0);
    let servers = [0, 1, 2].map(|index| trio.node(index));
    let mut leaders = 0.0;
    for server in servers {
        leaders += server.metric("outrigger_raft_is_leader", &[]).await;
    }
    assert_eq!(leaders, 1.0);
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn operators_change_raft_membership_and_invalid_changes_are_rejected() {
    let trio = Trio::start_with(fast_timeouts()).await;
    put(trio.node(0), "a", "1");
    let client = Sidecar::start(node("client", &[&trio.gossip[0]], "127.0.0.1:0", None)).await;
    let directory = Directory::new();
    let leader = trio.leader().await;
    let admin = client.admin().to_string();
    let raft = |arguments: &[&str]| raft(&[arguments, &["-a", &admin, "--timeout", "12s"]].concat());
    eventually("`raft members` lists the client", async || {
        let (code, stdout, _) = raft(&["members"]);
        (code == Some(0) && stdout.contains("client  client")).then_some(())
    })
    .await;

    // The leader executes the command, also if it is sent to a node without a replica.
    for (arguments, code, message) in [
        (&["add", "client"][..], 7, "is a client of the store"),
        (&["add", "nobody"], 5, "no node `nobody`"),
        (&["add", "node-0"], 7, "already has a replica"),
        (&["remove", "nobody", "--yes"], 5, "no node `nobody`"),
        (&["remove", "client", "--yes"], 5, "no replica of the store"),
        (&["transfer-leader", "client"], 7, "is not a voter"),
        (&["remove", "node-0"], 2, "--yes"),
        (&["remove", &format!("node-{leader}"), "--yes"], 7, "is the leader"),
    ] {
        let (actual, _, stderr) = raft(arguments);
        assert_eq!(actual, Some(code), "{arguments:?}: {stderr}");
        assert!(stderr.contains(message), "{arguments:?}: {stderr}");
    }
    let next = (leader + 1) % 3;
    let (code, stdout, stderr) = raft(&["transfer-leader", &format!("node-{next}")]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.contains("leadership transferred to"), "{stdout}");
    eventually("the target node becomes the leader", async || (trio.leader().await == next).then_some(()))
        .await;

    let spare = with(node("spare", &[&trio.gossip[0]], "127.0.0.1:0", Some(&directory)), fast_timeouts());
    let spare = Sidecar::start(spare).await;
    eventually("the spare server has a replica", async || {
        let (_, _, stderr) = raft(&["add", "spare"]);
        stderr.contains("already has a replica").then_some(())
    })
    .await;
    // A voter is removed permanently, and a learner replaces it.
    let removed = format!("node-{}", (leader + 2) % 3);
    let (code, stdout, stderr) = eventually("no other membership change is in progress", async || {
        let result = raft(&["remove", &removed, "--yes"]);
        (!result.2.contains("try again")).then_some(result)
    })
    .await;
    assert_eq!(code, Some(0), "{stderr}");
    assert!(
        stdout.contains(&format!("{removed} demoted to standby")) && stdout.contains("permanently removed"),
        "{stdout}"
    );
    eventually("the spare server becomes a voter", async || {
        let [voters, _] = raft_members(trio.node(next)).await;
        (voters.len() == 3 && voters.contains(&"spare".to_owned())).then_some(())
    })
    .await;
    let (code, _, stderr) = eventually("no other membership change is in progress", async || {
        let result = raft(&["add", &removed]);
        (!result.2.contains("try again")).then_some(result)
    })
    .await;
    assert_eq!(code, Some(7), "{stderr}");
    assert!(stderr.contains("was permanently removed"), "{stderr}");
    assert_eq!(kv_get(&spare, "a"), "1\n");
    assert_removal_is_audited(&client, &removed);
}

/// Checks that `sidecar`, which received the command, has one audit line of a successful removal: that of `removed`.
fn assert_removal_is_audited(sidecar: &Sidecar, removed: &str) {
    let mut removals = lines(sidecar, "change through the admin API");
    // Refused commands have lines too, with some of the same words.
    removals.retain(|line| line["what"] == "/v1/raft/remove" && line["outcome"] == "ok");
    assert_eq!(removals.len(), 1, "{removals:?}");
    let line = &removals[0];
    assert_eq!(line["target"], "outrigger::audit", "{line}");
    assert!(line["who"].as_str().is_some_and(|who| who.starts_with("127.")), "{line}");
    let detail = line["detail"].as_str().unwrap_or_default();
    assert!(detail.starts_with(&format!("remove {removed}: ")), "{line}");
    assert!(detail.contains("permanently removed"), "{line}");
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn the_store_is_restored_from_a_saved_snapshot() {
    let mut trio = Trio::start_with(with(fast_timeouts(), backups::settings())).await;
    put(trio.node(0), "a", "1");
    let file = trio.directories[0].0.join("store.snapshot").display().to_string();
    let admin = trio.node(1).admin().to_string();
    let save = ["snapshot", "save", &file, "--store-only", "-a", &admin];
    let (code, _, stderr) = raft(&save);
    assert_eq!(code, Some(0), "{stderr}");
    let key = backups::key_for(&file);
    let with_key = |arguments: &[&str]| raft(&[arguments, &["--recovery-key", &key]].concat());
    // An existing file is not overwritten.
    assert_eq!(raft(&save).0, Some(1));
    let (code, stdout, _) = with_key(&["snapshot", "inspect", &file]);
    assert_eq!(code, Some(0));
    assert!(stdout.contains("epoch 0") && stdout.contains("1 key,") && stdout.contains("digest"), "{stdout}");
    let truncated = trio.directories[0].0.join("torn").display().to_string();
    let bytes = std::fs::read(&file).expect("the snapshot file must be readable");
    std::fs::write(&truncated, &bytes[..bytes.len() - 1]).expect("the temp file must be writable");
    let (code, _, stderr) = with_key(&["snapshot", "inspect", &truncated]);
    assert_eq!(code, Some(1));
    assert!(stderr.contains("truncated or damaged"), "{stderr}");

    put(trio.node(0), "a", "2");
    put(trio.node(0), "b", "2");
    (0..3).for_each(|index| trio.kill(index));
    let config = trio.config_file(0);
    assert_eq!(
        with_key(&["snapshot", "restore", &truncated, "-c", &config, "--accept-data-loss"]).0,
        Some(1)
    );
    assert_eq!(with_key(&["snapshot", "restore", &file, "-c", &config]).0, Some(7));
    let (code, stdout, stderr) =
        with_key(&["snapshot", "restore", &file, "-c", &config, "--accept-data-loss"]);
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.contains("recovered in epoch 1"), "{stdout}");
    trio.restart(0).await;
    eventually("the restored node serves reads on its own", async || {
        (kv(trio.node(0), &["get", "a"]).0 == Some(0)).then_some(())
    })
    .await;
    assert_eq!(kv_get(trio.node(0), "a"), "1\n");
    assert_eq!(kv(trio.node(0), &["get", "b"]).0, Some(5));
}
