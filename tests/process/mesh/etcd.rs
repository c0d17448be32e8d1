//! Sidecars with an etcd as store: they share routes without a mesh, keep working without etcd, and reconnect.
//! src/mesh/store/etcd/ has tests of the store itself.

use std::{
    net::SocketAddr,
    process::{Child, Command, Stdio},
};

use outrigger_testkit::{Need, has, take_cluster_slot};
use serde_json::{Value, json};

use crate::{
    mesh::ca_server::TestCa,
    support::{
        App, Client, Sidecar,
        authority::{Authority, CertDir, CertSpec},
        eventually,
        sidecar::{Directory, free_address, run, with},
        wait_until,
    },
};

/// An etcd that can be killed and restarted at the same address. Dropping it kills it.
struct Etcd {
    directory: Directory,
    client: SocketAddr,
    peer: SocketAddr,
    /// Its certificate, and the CA for its clients.
    files: Option<CertDir>,
    child: Option<Child>,
}

impl Etcd {
    fn start() -> Option<Self> {
        Self::start_with(None)
    }

    /// Returns `None` if etcd is not installed.
    fn start_with(files: Option<CertDir>) -> Option<Self> {
        if !has(Need::Etcd) {
            return None;
        }
        take_cluster_slot();
        let (client, peer) = (free_address(), free_address());
        let mut etcd = Self { directory: Directory::new(), client, peer, files, child: None };
        etcd.restart();
        Some(etcd)
    }

    fn restart(&mut self) {
        let (client, peer) = (self.endpoint(), format!("http://{}", self.peer));
        let mut command = Command::new("etcd");
        if let Some(files) = &self.files {
            command.arg("--client-cert-auth").arg("--cert-file").arg(files.path("tls.pem"));
            command
                .arg("--key-file")
                .arg(files.path("tls.key"))
                .arg("--trusted-ca-file")
                .arg(files.path("ca.pem"));
        }
        let child = command
            .arg("--data-dir")
            .arg(self.directory.0.join("etcd"))
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .arg(format!("--initial-cluster=default={peer}"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        self.child = Some(child.expect("etcd starts"));
    }

    fn endpoint(&self) -> String {
        let scheme = if self.files.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.client)
    }

    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A sidecar with both applications as services; its file routes to the first one.
fn config(etcd: &Etcd, apps: &[App; 2], directory: &Directory) -> Value {
    json!({
        "services": {
            "v1": { "endpoints": [apps[0].endpoint()] },
            "v2": { "endpoints": [apps[1].endpoint()] },
        },
        "routes": [{ "name": "shop", "service": "v1" }],
        "store": {
            "backend": "etcd",
            "data_dir": directory.0.join("store").display().to_string(),
            "etcd": { "endpoints": [etcd.endpoint()], "timeout": "2s" },
        },
    })
}

/// Runs `outrigger` against `sidecar`; returns the exit code and standard error.
fn outrigger(sidecar: &Sidecar, arguments: &[&str]) -> (Option<i32>, String) {
    let admin = sidecar.admin().to_string();
    let result = run(&[arguments, &["--admin", &admin, "--timeout", "10s"]].concat());
    (result.status.code(), String::from_utf8_lossy(&result.stderr).into_owned())
}

async fn until_success(sidecar: &Sidecar, arguments: &[&str]) {
    eventually(&format!("{arguments:?} is done"), async || {
        (outrigger(sidecar, arguments).0 == Some(0)).then_some(())
    })
    .await;
}

async fn served(sidecar: &Sidecar) -> String {
    Client::connect(sidecar.outbound()).await.get("shop", "/").await.text()
}

async fn until_served(sidecar: &Sidecar, by: &str) {
    eventually(&format!("{by} answers"), async || (served(sidecar).await == by).then_some(())).await;
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn routes_in_etcd_are_served_by_every_sidecar_and_outlive_it() {
    let Some(mut etcd) = Etcd::start() else { return };
    let apps = [App::with_body("v1").await, App::with_body("v2").await];
    let directories = [Directory::new(), Directory::new()];
    let first = Sidecar::start(config(&etcd, &apps, &directories[0])).await;
    let second = Sidecar::start(config(&etcd, &apps, &directories[1])).await;
    assert_eq!(served(&first).await, "v1");

    let file = directories[0].0.join("route.json");
    std::fs::write(&file, json!({ "name": "shop", "service": "v2" }).to_string())
        .expect("the route file is writable");
    let file = file.display().to_string();
    until_success(&first, &["routes", "put", "-f", &file]).await;
    for sidecar in [&first, &second] {
        until_served(sidecar, "v2").await;
    }
    // The local copy is written after a change is applied. Each state is awaited, so that none is taken for the last.
    let copy = directories[1].0.join("store/shared.json");
    let is_saved = || std::fs::read_to_string(&copy).is_ok_and(|text| text.contains("routes/shop"));
    wait_until("the second sidecar has saved the route", is_saved).await;
    assert_eq!(outrigger(&second, &["routes", "rm", "shop"]).0, Some(0));
    for sidecar in [&first, &second] {
        until_served(sidecar, "v1").await;
    }
    wait_until("the second sidecar has saved the removal", || !is_saved()).await;
    assert_eq!(outrigger(&second, &["routes", "put", "-f", &file]).0, Some(0));
    for sidecar in [&first, &second] {
        until_served(sidecar, "v2").await;
    }
    wait_until("the second sidecar has saved the route again", is_saved).await;

    // Without etcd, requests succeed, and writes fail with a reason.
    etcd.kill();
    assert_eq!(served(&first).await, "v2");
    eventually("a write fails with `the store is unreachable`", async || {
        let (code, stderr) = outrigger(&first, &["kv", "put", "a", "1"]);
        (code == Some(1) && stderr.contains("the store is unreachable")).then_some(())
    })
    .await;
    assert_eq!(outrigger(&first, &["kv", "get", "a"]).0, Some(1));
    drop(second);
    let second = Sidecar::start(config(&etcd, &apps, &directories[1])).await;
    assert_eq!(
        served(&second).await,
        "v2",
        "without etcd, a restarted sidecar must load the route from disk"
    );

    etcd.restart();
    until_success(&first, &["kv", "put", "a", "1"]).await;
    until_success(&second, &["routes", "rm", "shop"]).await;
    for sidecar in [&first, &second] {
        until_served(sidecar, "v1").await;
    }
    let (code, stderr) = outrigger(&first, &["raft", "status"]);
    assert!(code == Some(5) && stderr.contains("etcd"), "{code:?} {stderr}");
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn etcd_over_tls_is_verified_against_its_roots_and_gets_a_client_certificate() {
    let (authority, other_ca) = (Authority::new("of etcd"), Authority::new("of somebody else"));
    let server = authority.issue(&CertSpec::for_dns_name("etcd.local"));
    let Some(etcd) = Etcd::start_with(Some(CertDir::new(&server, &authority.root()))) else { return };
    let client_files = |roots: &Authority| {
        CertDir::new(&authority.issue(&CertSpec::for_dns_name("sidecar.local")), &roots.root())
    };
    let config = |files: &CertDir, name: &str| {
        let tls = json!({
            "ca": files.path("ca.pem"),
            "cert": files.path("tls.pem"),
            "key": files.path("tls.key"),
            "server_name": name,
        });
        json!({ "store": { "backend": "etcd", "etcd": { "endpoints": [etcd.endpoint()], "tls": tls } } })
    };
    let (good, bad) = (client_files(&authority), client_files(&other_ca));
    let sidecar = Sidecar::start(config(&good, "etcd.local")).await;
    until_success(&sidecar, &["kv", "put", "a", "1"]).await;
    assert_eq!(outrigger(&sidecar, &["kv", "get", "a"]).0, Some(0));
    for (files, name) in [(&bad, "etcd.local"), (&good, "other.local")] {
        // It does not become ready, because it must read the authorization rules before it accepts clients.
        let sidecar = Sidecar::launch(config(files, name));
        eventually("`kv get` fails with a certificate error", async || {
            let (code, stderr) = outrigger(&sidecar, &["kv", "get", "a"]);
            (code == Some(1) && stderr.contains("certificate")).then_some(())
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn a_copy_of_the_authority_is_kept_in_etcd_and_restored_from_it() {
    let Some(etcd) = Etcd::start() else { return };
    let store = json!({ "backend": "etcd", "etcd": { "endpoints": [etcd.endpoint()], "timeout": "2s" } });
    let ca_dir = TestCa::new();
    let ca_sidecar = Sidecar::start(with(ca_dir.server_config(), json!({ "store": store.clone() }))).await;
    let token = ca_dir.cli(&["token", "create", "api"]);
    let id = token.split('.').nth(1).unwrap_or("none").to_owned();
    let other = Sidecar::start(json!({ "mtls": { "mode": "disabled" }, "store": store })).await;
    eventually("the CA copy in etcd has the token ID", async || {
        let admin = other.admin().to_string();
        let found = run(&["kv", "get", "outrigger/authority", "--admin", &admin]);
        String::from_utf8_lossy(&found.stdout).contains(&id).then_some(())
    })
    .await;
    drop(ca_sidecar);
    let [new, key] = ["new", "ca.key"].map(|name| ca_dir.path(name).display().to_string());
    until_success(&other, &["ca", "restore", "--dir", &new, "--key-file", &key]).await;
    let tokens = run(&["ca", "token", "ls", "--dir", &new, "--key-file", &key]);
    assert!(String::from_utf8_lossy(&tokens.stdout).contains(&id), "{tokens:?}");
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn shared_configuration_in_etcd_has_a_history_and_can_be_rolled_back() {
    let Some(etcd) = Etcd::start() else { return };
    let apps = [App::with_body("v1").await, App::with_body("v2").await];
    let directory = Directory::new();
    let sidecar = Sidecar::start(config(&etcd, &apps, &directory)).await;
    let file = directory.0.join("route.json");
    std::fs::write(&file, json!({ "name": "shop", "service": "v2" }).to_string())
        .expect("the route file is writable");
    until_success(&sidecar, &["routes", "put", "-f", &file.display().to_string()]).await;
    until_served(&sidecar, "v2").await;
    let admin = sidecar.admin().to_string();
    for verb in [&["state", "log"][..], &["state", "diff", "10m"]] {
        let output = run(&[verb, &["--admin", &admin]].concat());
        let output = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.contains("routes/shop") && output.contains("via node/"), "{verb:?}: {output}");
    }
    // Ten minutes ago the store was empty.
    let (code, stderr) = outrigger(&sidecar, &["state", "revert", "10m"]);
    assert_eq!(code, Some(0), "{stderr}");
    until_served(&sidecar, "v1").await;
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn all_keys_move_to_etcd_and_back() {
    let Some(etcd) = Etcd::start() else { return };
    let directory = Directory::new();
    let subdir = |name: &str| directory.0.join(name).display().to_string();
    let (key, bind) = ("00112233445566778899aabbccddeeff".repeat(2), free_address().to_string());
    let embedded = Sidecar::start(json!({
        "mesh": { "node": "a", "gossip_key": key, "profile": "local", "bind": bind, "data_dir": subdir("mesh") },
        "store": { "mode": "server", "bind": "127.0.0.1:0", "bootstrap_expect": 1, "data_dir": subdir("store") },
    }))
    .await;
    let store = json!({ "backend": "etcd", "etcd": { "endpoints": [etcd.endpoint()] } });
    let in_etcd = Sidecar::start(json!({ "store": store })).await;
    until_success(&in_etcd, &["kv", "put", "late", "1"]).await;
    until_success(&embedded, &["kv", "put", "a", "1"]).await;
    for arguments in [&["kv", "put", "b", "2"][..], &["kv", "put", "held", "x", "--ttl", "10m"]] {
        assert_eq!(outrigger(&embedded, arguments).0, Some(0));
    }
    let copy = |from: &Sidecar, to: &Sidecar| {
        let from = from.admin().to_string();
        let (code, stderr) = outrigger(to, &["kv", "import", "--from", &from, "--delete"]);
        assert_eq!(code, Some(0), "{stderr}");
    };
    let value_of = |sidecar: &Sidecar, key: &str| {
        let found = run(&["kv", "get", key, "--admin", &sidecar.admin().to_string()]);
        String::from_utf8_lossy(&found.stdout).trim().to_owned()
    };
    copy(&embedded, &in_etcd);
    assert_eq!(["a", "b", "held", "late"].map(|key| value_of(&in_etcd, key)), ["1", "2", "", ""]);
    for arguments in [["kv", "put", "a", "3"].as_slice(), &["kv", "rm", "b"]] {
        assert_eq!(outrigger(&in_etcd, arguments).0, Some(0));
    }
    copy(&in_etcd, &embedded);
    copy(&in_etcd, &embedded);
    assert_eq!(["a", "b", "held"].map(|key| value_of(&embedded, key)), ["3", "", "x"]);
}

#[tokio::test]
#[ignore = "full level: starts an etcd"]
async fn a_dry_run_meets_the_limit_of_etcd_like_the_real_run() {
    let Some(etcd) = Etcd::start() else { return };
    let (apps, directory) = ([App::with_body("v1").await, App::with_body("v2").await], Directory::new());
    let sidecar = Sidecar::start(config(&etcd, &apps, &directory)).await;
    until_success(&sidecar, &["state", "at"]).await;
    let file = directory.0.join("routes.json").display().to_string();
    // Of the 128 operations, two are for notes.
    for (count, expected) in [(127, 1), (126, 0)] {
        let route =
            |at: usize| (format!("r{at}"), json!({ "service": "v2", "match": { "path": format!("/{at}") } }));
        std::fs::write(&file, json!({ "routes": (0..count).map(route).collect::<Value>() }).to_string())
            .expect("the file is writable");
        for flags in [&["--dry-run"][..], &[]] {
            assert_eq!(sidecar.admin_json("/v1/state").await["items"], json!([]));
            let (code, stderr) = outrigger(&sidecar, &[&["apply", "-f", &file], flags].concat());
            assert_eq!((code, stderr.contains("--max-txn-ops")), (Some(expected), expected == 1), "{stderr}");
        }
    }
}
