//! Recovery of the certificate authority when its machine is lost: another sidecar restores it from the copy in the
//! store, and the previous one must not sign any more.

use std::path::Path;

use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::{
    mesh::ca_server::TestCa,
    support::{
        ELECTION_TIMEOUT, Sidecar, eventually,
        sidecar::{free_address, run, with},
    },
};

const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

/// A mesh with three servers; the first one runs the authority, and the second one is the seed.
struct Cluster {
    ca_dir: TestCa,
    gossip: String,
}

impl Cluster {
    /// Configuration of a server, or, without its own store directory, of a client of the store.
    fn node(&self, name: &str, base: Value, is_server: bool) -> Value {
        let data = |what: &str| self.ca_dir.path(&format!("{name}-{what}")).display().to_string();
        // The seed is a sidecar that is never lost.
        let is_seed = name == "api";
        let join: &[&str] = if is_seed { &[] } else { &[&self.gossip] };
        let bind = if is_seed { &self.gossip } else { "127.0.0.1:0" };
        let mesh = json!({
            "node": name, "bind": bind, "join": join, "gossip_key": KEY, "profile": "local", "data_dir": data("mesh"),
        });
        let mut store =
            json!({ "bind": "127.0.0.1:0", "election_timeout": ELECTION_TIMEOUT, "heartbeat": "200ms" });
        if is_server {
            store["mode"] = "server".into();
            store["data_dir"] = data("store").into();
        }
        with(base, json!({ "mesh": mesh, "store": store }))
    }

    /// Configuration of a sidecar that runs the authority in `directory`.
    fn ca_node(&self, name: &str, directory: &Path, address: &str, is_server: bool) -> Value {
        let authority = json!({
            "dir": directory, "key_file": self.ca_dir.path("ca.key"), "address": address,
        });
        let cert_dir = self.ca_dir.path(&format!("{name}-certificates"));
        let overrides =
            json!({ "mtls": { "ca": { "authority": authority, "dir": cert_dir, "node": name } } });
        self.node(name, with(self.ca_dir.server_config(), overrides), is_server)
    }
}

/// Runs `outrigger ca VERB --dir DIRECTORY`; returns the exit code and the output.
fn ca(directory: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let directory = directory.display().to_string();
    let result = run(&[&["ca"], arguments, &["--dir", &directory]].concat());
    let output = [result.stdout, result.stderr].concat();
    (result.status.code(), String::from_utf8_lossy(&output).into_owned())
}

fn status(cluster: &Cluster, directory: &Path) -> Value {
    let key = cluster.ca_dir.path("ca.key").display().to_string();
    let (_, output) = ca(directory, &["status", "-o", "json", "--key-file", &key]);
    serde_json::from_str(&output).unwrap_or(Value::Null)
}

#[tokio::test]
#[ignore = "full level: starts three servers of the store"]
async fn a_lost_ca_is_restored_from_the_store_and_the_old_one_steps_down() {
    let cluster = Cluster { ca_dir: TestCa::new(), gossip: free_address().to_string() };
    let (old, new) = (cluster.ca_dir.path("ca"), cluster.ca_dir.path("another-machine/ca"));
    let key = cluster.ca_dir.path("ca.key").display().to_string();
    let address = cluster.ca_dir.address.to_string();
    let ca_sidecar = Sidecar::start(cluster.ca_node("desk", &old, &address, true)).await;
    let mut members = Vec::new();
    for service in ["api", "web"] {
        cluster.ca_dir.write_token(service, &cluster.ca_dir.token(service).reveal());
        members
            .push(Sidecar::start(cluster.node(service, cluster.ca_dir.client_config(service), true)).await);
    }
    let api = members[0].admin().to_string();

    // The copy includes changes made with the CLI.
    let token = cluster.ca_dir.cli(&["token", "create", "batch"]);
    let id = token.split('.').nth(1).unwrap_or_default().to_owned();
    let copy = eventually("the store has an up-to-date copy of the CA state", async || {
        let found = run(&["kv", "get", "outrigger/authority", "--admin", &api]);
        let text = String::from_utf8_lossy(&found.stdout).into_owned();
        let is_complete = text.contains(&id) && ["api-1", "web-1"].iter().all(|node| text.contains(node));
        let copy_status = &status(&cluster, &old)["copy"];
        (is_complete && copy_status["kept"] == true && copy_status["current"] == true).then_some(text)
    })
    .await;
    assert!(
        !copy.contains(token.split('.').nth(2).unwrap_or("none")),
        "the copy must not contain the token's secret"
    );
    ca_sidecar.until_metric("outrigger_ca_copies_total", &["result=\"ok\""], 1.0).await;

    drop(ca_sidecar);
    // It may have been the leader, and with the timers of the tests an election can outlast a request.
    let (code, output) = eventually("the store has a leader", async || {
        Some(ca(&new, &["restore", "--key-file", &key, "--admin", &api]))
            .filter(|(_, output)| !output.contains("no quorum"))
    })
    .await;
    assert_eq!(code, Some(0), "{output}");
    let (code, output) = ca(&new, &["restore", "--key-file", &key, "--admin", &api]);
    assert_eq!(code, Some(7), "a second restore must fail because the CA exists: {output}");
    let restored = Sidecar::start(cluster.ca_node("desk-2", &new, &address, false)).await;
    for member in &members {
        let renewed = run(&["cert", "renew", "--admin", &member.admin().to_string()]);
        assert!(renewed.status.success(), "{renewed:?}");
    }
    eventually("the restored CA has written its own copy to the store", async || {
        let copy = &status(&cluster, &new)["copy"];
        (copy["kept"] == true && copy["number"].as_str()?.starts_with("1.")).then_some(())
    })
    .await;

    // The lost machine returns.
    let other_address = free_address();
    let old_ca = Sidecar::start(cluster.ca_node("desk", &old, &other_address.to_string(), true)).await;
    eventually("the old CA reports that it is superseded", async || {
        status(&cluster, &old)["copy"]["superseded_by"].as_str().map(str::to_owned)
    })
    .await;
    let (code, output) = ca(&old, &["token", "create", "api", "--key-file", &key]);
    assert_eq!(code, Some(7), "{output}");
    assert!(output.contains("another directory") && output.contains("outrigger ca restore"), "{output}");
    eventually("the old CA refuses connections", async || {
        TcpStream::connect(other_address).await.is_err().then_some(())
    })
    .await;
    assert!(old_ca.log().contains("this certificate authority was replaced"), "{}", old_ca.log());
    old_ca.until_metric("outrigger_ca_superseded", &[], 1.0).await;
    // It starts with its stored certificate, and reports the problem.
    drop(old_ca);
    let old_ca = Sidecar::start(cluster.ca_node("desk", &old, &other_address.to_string(), true)).await;
    assert!(old_ca.log().contains("no longer holds the certificate authority"), "{}", old_ca.log());
    let (code, output) = ca(&new, &["token", "create", "api", "--key-file", &key]);
    assert_eq!(code, Some(0), "{output}");
    assert!(restored.log().contains("certificate authority listening"));
}

#[tokio::test]
async fn without_a_copy_there_is_nothing_to_restore() {
    let cluster = Cluster { ca_dir: TestCa::new(), gossip: free_address().to_string() };
    let key = cluster.ca_dir.path("ca.key").display().to_string();
    let new = cluster.ca_dir.path("another-machine/ca");
    // A store with one server, and a mesh without an authority.
    let alone = json!({
        "mtls": { "mode": "disabled" },
        "mesh": { "node": "alone", "bind": "127.0.0.1:0", "gossip_key": KEY, "profile": "local", "data_dir": "none" },
        "store": { "mode": "server", "bind": "127.0.0.1:0", "bootstrap_expect": 1, "data_dir": "none" },
    });
    let alone = Sidecar::start(alone).await;
    let admin = alone.admin().to_string();
    eventually("a store", async || {
        let (code, output) = ca(&new, &["restore", "--key-file", &key, "--admin", &admin]);
        (code == Some(5)).then_some(output)
    })
    .await;
    let put = run(&["kv", "put", "outrigger/authority", "nonsense", "--admin", &admin]);
    assert!(put.status.success(), "{put:?}");
    let (code, output) = ca(&new, &["restore", "--key-file", &key, "--admin", &admin]);
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("is damaged"), "{output}");
    assert!(!new.exists());
}
