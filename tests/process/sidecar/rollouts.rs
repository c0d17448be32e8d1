//! Rollouts: a change is applied on one sidecar first, and then either everywhere or withdrawn; only requests through
//! sidecars that had it are affected. src/dataplane/policy/rollout/ tests the selection of sidecars for the rings.

use std::{collections::BTreeSet, fs};

use serde_json::{Value, json};

use crate::{
    mesh::store::Trio,
    sidecar::canary::Load,
    sidecar::state::{outrigger, parse_json},
    support::{App, eventually, sidecar::Directory},
};

/// Three servers of the store, each with a load of requests for `shop`, which `old` serves.
struct Mesh {
    trio: Trio,
    loads: Vec<Load>,
    folder: Directory,
}

impl Mesh {
    async fn start(old: &App, new: &App) -> Self {
        let services = json!({
            "services": { "old": { "endpoints": [old.endpoint()] }, "new": { "endpoints": [new.endpoint()] } },
            "routes": [{ "name": "shop", "service": "old" }],
        });
        let trio = Trio::start_with(services).await;
        let loads = (0..3).map(|at| Load::on(trio.node(at).outbound())).collect();
        // The numbers before the change are the reference.
        eventually("outrigger_http_requests_total appears in the metrics", async || {
            let metrics = trio.node(0).admin_request("GET", "/metrics", "").await?.text();
            metrics.contains("outrigger_http_requests_total{").then_some(())
        })
        .await;
        Self { trio, loads, folder: Directory::new() }
    }

    /// Routes `shop` to `service`, with `settings` as the settings of the rollout.
    fn apply(&self, service: &str, settings: &str, arguments: &[&str]) -> (Option<i32>, String) {
        let file = self.folder.0.join("shop.yaml");
        let text = format!("routes: {{ shop: {{ service: {service} }} }}\nrollout: {{ {settings} }}\n");
        fs::write(&file, text).expect("shop.yaml can be written");
        let file = file.display().to_string();
        outrigger(self.trio.node(0), &[&["apply", "--owner", "team", "-f", &file], arguments].concat())
    }

    async fn rollout(&self, at: usize) -> Value {
        self.trio.node(at).admin_json("/v1/rollouts").await["items"][0].clone()
    }

    /// Returns the responses through each sidecar.
    fn end(self) -> Vec<BTreeSet<(u16, String)>> {
        self.loads.into_iter().map(|load| load.end().into_keys().collect()).collect()
    }
}

const QUICK: &str = "rings: [1, 100%], every: 2s, min_requests: 20";

fn has_body(responses: &BTreeSet<(u16, String)>, body: &str) -> bool {
    responses.iter().any(|(_, text)| text == body)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: keeps a mesh under load"]
async fn a_good_change_reaches_one_sidecar_and_then_all() {
    let (old, new) = (App::with_body("old").await, App::with_body("new").await);
    let mesh = Mesh::start(&old, &new).await;
    let (code, output) = mesh.apply("new", QUICK, &["-m", "faster"]);
    assert!(code == Some(0) && output.contains("rollout `team` starts with"), "{output}");
    let first = mesh.rollout(1).await;
    assert_eq!((&first["state"], first["sidecars"].as_array().map(Vec::len)), (&json!("running"), Some(1)));
    // A repeated command, as from a timer, reports that the rollout is running.
    let (code, output) = mesh.apply("new", QUICK, &["--follow"]);
    assert!(code == Some(0) && output.contains("already") && output.contains("done"), "{output}");
    let (code, output) = mesh.apply("new", QUICK, &[]);
    assert!(code == Some(0) && output.contains("nothing to do"), "{output}");
    let (_, log) = outrigger(mesh.trio.node(2), &["state", "log"]);
    assert!(log.contains("rollout done") && log.contains("faster") && log.contains("ring 1: "), "{log}");
    let responses = mesh.end();
    assert!(responses.iter().all(|all| all.iter().all(|(status, _)| *status == 200)), "{responses:?}");
    assert!(responses.iter().all(|all| has_body(all, "old") && has_body(all, "new")), "{responses:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_does_harm_is_withdrawn_before_others_have_it() {
    let old = App::with_body("old").await;
    let broken = "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 6\r\n\r\nbroken";
    let new = App::responding(|_| broken.into()).await;
    let mesh = Mesh::start(&old, &new).await;
    let (code, output) = mesh.apply("new", QUICK, &["--follow"]);
    assert!(code == Some(7) && output.contains("requests failed"), "{output}");
    // The same change is rejected under this name until the rollout is deleted; other changes are accepted.
    let (code, output) = mesh.apply("new", QUICK, &[]);
    assert!(code == Some(7) && output.contains("the same change was withdrawn"), "{output}");
    assert_eq!(outrigger(mesh.trio.node(1), &["rollout", "rm", "team"]).0, Some(0));
    assert_eq!(mesh.apply("new", QUICK, &["--dry-run"]).0, Some(0));
    assert_eq!(mesh.apply("old", QUICK, &["--follow"]).0, Some(0));
    let responses = mesh.end();
    assert_eq!(responses.iter().filter(|all| has_body(all, "broken")).count(), 1, "{responses:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: starts three servers of the store"]
async fn a_change_is_withdrawn_if_a_sidecar_dies_that_has_it() {
    let (old, new) = (App::with_body("old").await, App::with_body("new").await);
    let mut mesh = Mesh::start(&old, &new).await;
    let (code, output) = mesh.apply("new", "rings: [1], every: 1h", &[]);
    assert_eq!(code, Some(0), "{output}");
    let first = mesh.rollout(0).await["sidecars"][0].clone();
    let mut victim = None;
    for at in 0..3 {
        let node_name = mesh.trio.node(at).admin_json("/v1/config").await["mesh"]["node"].clone();
        victim = if node_name == first { Some(at) } else { victim };
    }
    let victim = victim.expect("the sidecar in the first ring is one of the three nodes");
    drop(mesh.loads.remove(victim));
    mesh.trio.kill(victim);
    let other = (victim + 1) % 3;
    let ended = eventually("the rollout is withdrawn", async || {
        let now = mesh.rollout(other).await;
        (now["state"] == "withdrawn").then_some(now)
    })
    .await;
    let reason = ended["reason"].as_str().unwrap_or_default();
    assert!(reason.contains("failed after") || reason.contains("has not responded"), "{reason}");
    let responses = mesh.end();
    assert!(responses.iter().all(|all| !has_body(all, "new")), "{responses:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: starts three servers of the store"]
async fn a_direct_write_to_the_same_entry_overrides_a_rollout() {
    let (old, new) = (App::with_body("old").await, App::with_body("new").await);
    let mesh = Mesh::start(&old, &new).await;
    assert_eq!(mesh.apply("new", "rings: [1], every: 1h", &[]).0, Some(0));
    let file = mesh.folder.0.join("route.yaml");
    fs::write(&file, "service: old\ntimeout: 5s\n").expect("route.yaml can be written");
    let file = file.display().to_string();
    assert_eq!(outrigger(mesh.trio.node(1), &["routes", "put", "shop", "-f", &file]).0, Some(0));
    let ended = eventually("the rollout is withdrawn", async || {
        let now = mesh.rollout(2).await;
        (now["state"] == "withdrawn").then_some(now)
    })
    .await;
    assert!(ended["reason"].as_str().is_some_and(|why| why.contains("outside of the rollout")), "{ended}");
    let (_, state) = outrigger(mesh.trio.node(0), &["state", "at", "-o", "json"]);
    let route = parse_json(&state)["items"][0]["value"].clone();
    assert!(route.as_str().is_some_and(|text| text.contains("timeout: 5s")), "{route}");
    drop(mesh.end());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: starts three servers of the store"]
async fn a_new_leader_continues_a_rollout() {
    let (old, new) = (App::with_body("old").await, App::with_body("new").await);
    let mut mesh = Mesh::start(&old, &new).await;
    let leader = mesh.trio.leader().await;
    let other = (leader + 1) % 3;
    assert_eq!(mesh.apply("new", QUICK, &[]).0, Some(0));
    // If the leader itself has the change, its death counts as a failure of the change.
    let first = mesh.rollout(other).await["sidecars"][0].clone();
    let leader_has_change = mesh.trio.node(leader).admin_json("/v1/config").await["mesh"]["node"] == first;
    drop(mesh.loads.remove(leader));
    mesh.trio.kill(leader);
    let ended = eventually("the rollout is no longer running", async || {
        let now = mesh.rollout(other).await;
        // There is no state while there is no leader.
        (now["state"].as_str()? != "running").then_some(now)
    })
    .await;
    assert_eq!(ended["state"], if leader_has_change { "withdrawn" } else { "done" }, "{ended}");
    let responses = mesh.end();
    assert!(responses.iter().all(|all| all.iter().all(|(status, _)| *status == 200)), "{responses:?}");
}
