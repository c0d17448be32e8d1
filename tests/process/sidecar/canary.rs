//! Canaries over several sidecars: the new version is promoted or rolled back, and clients only see errors of the new
//! version itself. src/sidecar/changes/core/ tests the evaluation of the numbers.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::SocketAddr,
    process::Stdio,
    sync::{Arc, Mutex},
    time::Duration,
};

use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::{
    mesh::store::Trio,
    sidecar::state::{outrigger, parse_json, until_current},
    support::{
        App, Client, Sidecar, eventually,
        sidecar::{binary, free_address},
        wait_until, within,
    },
};

/// Three servers of the store that send requests to `old`, which has a new version.
async fn trio(old: &App, new: &str) -> Trio {
    Trio::start_with(json!({
        "services": { "shop": { "endpoints": [old.endpoint()] }, "shop-v2": { "endpoints": [new] } },
        "routes": [{ "name": "shop", "service": "shop" }],
    }))
    .await
}

/// Sends requests one after the other, and counts the responses.
pub(crate) struct Load {
    answers: Arc<Mutex<BTreeMap<(u16, String), usize>>>,
    task: JoinHandle<()>,
}

impl Load {
    pub(crate) fn on(outbound: SocketAddr) -> Self {
        let answers: Arc<Mutex<BTreeMap<_, _>>> = Arc::default();
        let counts = Arc::clone(&answers);
        let task = tokio::spawn(async move {
            let mut client = Client::connect(outbound).await;
            loop {
                let answer = client.get("shop", "/").await;
                *counts
                    .lock()
                    .expect("the mutex is not poisoned")
                    .entry((answer.status, answer.text()))
                    .or_insert(0) += 1;
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        Self { answers, task }
    }

    pub(crate) fn end(self) -> BTreeMap<(u16, String), usize> {
        // The task ends early if a request fails without a response.
        assert!(!self.task.is_finished());
        self.task.abort();
        self.answers.lock().expect("the mutex is not poisoned").clone()
    }
}

async fn status(trio: &Trio, index: usize) -> Value {
    trio.node(index).admin_json("/v1/canaries").await["items"][0].clone()
}

/// Returns state and percentage of each version of the canary in the store.
async fn history(node: &Sidecar) -> Vec<String> {
    let changes = node.admin_json("/v1/kv?watch=canaries/shop&after=0&wait=0s").await;
    let changes = changes["items"].as_array().unwrap_or_else(|| panic!("no changes in {changes}"));
    let step = |change: &Value| {
        let canary = parse_json(change["value"].as_str().unwrap_or_default());
        format!("{} {}", canary["state"].as_str().unwrap_or_default(), canary["percent"])
    };
    changes.iter().map(step).collect()
}

/// The [`history`] of a good version with [`QUICK`].
const PROMOTION: [&str; 4] = ["running 20", "running 60", "running 100", "promoted 100"];
const QUICK: [&str; 10] = [
    "--to",
    "shop-v2",
    "--every",
    "1s",
    "--min-requests",
    "20",
    "--steps",
    "20%,60%,100%",
    "--max-p99",
    "30s",
];

// Several threads, because the requests continue while a CLI command runs.
#[tokio::test(flavor = "multi_thread")]
async fn a_good_version_is_promoted_and_one_command_rolls_it_back() {
    let (old, new) = (App::with_body("old").await, App::with_body("new").await);
    let trio = trio(&old, &new.endpoint()).await;
    let node = trio.node(1);
    let printed = node.directory().join("printed");
    let mut command = tokio::process::Command::from(binary());
    command.args(["canary", "start", "shop", "--wait", "--admin", &node.admin().to_string()]).args(QUICK);
    command.stdout(Stdio::null()).stderr(File::create(&printed).expect("the output file can be created"));
    let mut waiting = command.kill_on_drop(true).spawn().expect("the binary can be run");
    let output = || fs::read_to_string(&printed).expect("the output file is readable");
    // The command polls, so it is only sure to see a step that lasts: without requests, the first one does.
    wait_until("the command prints the first step", || output().contains("gets 20 % of the requests")).await;
    let loads = [0, 1, 2].map(|index| Load::on(trio.node(index).outbound()));
    let status = within("the command ends", waiting.wait()).await.expect("the command can be waited for");
    assert!(status.success() && output().contains("\npromoted: "), "{}", output());
    assert_eq!(history(node).await, PROMOTION);
    // The command reads the store; the workers follow it.
    until_current(node, 3).await;
    let mut client = Client::connect(node.outbound()).await;
    for _ in 0..30 {
        assert_eq!(client.get("shop", "/").await.text(), "new");
    }
    let (code, list) = outrigger(node, &["canary", "status"]);
    assert!(code == Some(0) && list.contains("promoted"), "{list}");
    // A canary that still gets requests cannot be deleted.
    assert_eq!(outrigger(node, &["canary", "rm", "shop"]).0, Some(7));
    let (code, text) = outrigger(node, &["canary", "abort", "shop"]);
    assert!(
        code == Some(0) && text.contains("canary `shop` is rolled-back: ") && text.contains(" gets 0 % "),
        "{text}"
    );
    assert_eq!(Client::connect(node.outbound()).await.get("shop", "/").await.text(), "old");
    assert_eq!(outrigger(node, &["canary", "rm", "shop"]).0, Some(0));
    assert_eq!(outrigger(node, &["canary", "abort", "shop"]).0, Some(5));
    for load in loads {
        let answers = load.end();
        assert!(answers.keys().all(|(status, _)| *status == 200) && answers.len() == 2, "{answers:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_version_is_rolled_back_automatically_with_a_reason() {
    let old = App::with_body("old").await;
    let broken = "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 6\r\n\r\nbroken";
    let new = App::responding(|_| broken.into()).await;
    let trio = trio(&old, &new.endpoint()).await;
    let loads = [0, 1, 2].map(|index| Load::on(trio.node(index).outbound()));
    let (code, output) =
        outrigger(trio.node(0), &[&["canary", "start", "shop", "--wait"][..], &QUICK].concat());
    assert!(code == Some(7) && output.contains("requests failed"), "{output}");
    assert_eq!(status(&trio, 2).await["state"], "rolled_back");
    let mut failed = 0;
    for load in loads {
        for ((status, body), count) in load.end() {
            assert!(
                (status, &*body) == (200, "old") || (status, &*body) == (500, "broken"),
                "{status} {body}"
            );
            failed += if status == 500 { count } else { 0 };
        }
    }
    assert!(failed > 0, "some clients must get a 500 from the bad version");
    assert!(new.requests().len() < old.requests().len() / 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: starts three servers of the store"]
async fn an_unreachable_canary_version_fails_no_request() {
    let old = App::with_body("old").await;
    let trio = trio(&old, &free_address().to_string()).await;
    let load = Load::on(trio.node(0).outbound());
    let started = outrigger(trio.node(0), &[&["canary", "start", "shop"][..], &QUICK].concat());
    assert_eq!(started.0, Some(0), "{}", started.1);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let answers = load.end();
    assert_eq!(answers.keys().collect::<Vec<_>>(), [&(200, "old".to_owned())], "{answers:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: starts three servers of the store"]
async fn a_new_leader_continues_a_canary() {
    let (old, new) = (App::with_body("old").await, App::with_body("new").await);
    let mut trio = trio(&old, &new.endpoint()).await;
    let leader = trio.leader().await;
    let other = (leader + 1) % 3;
    let load = Load::on(trio.node(other).outbound());
    let started = outrigger(trio.node(other), &[&["canary", "start", "shop"][..], &QUICK].concat());
    assert_eq!(started.0, Some(0), "{}", started.1);
    trio.kill(leader);
    let ended = eventually("the canary has ended", async || {
        let now = status(&trio, other).await;
        (now["state"].as_str()? != "running").then_some(now)
    })
    .await;
    assert_eq!(ended["state"], "promoted", "{ended}");
    assert_eq!(history(trio.node(other)).await, PROMOTION, "each canary step must occur once, in order");
    let (_, log) = outrigger(trio.node(other), &["state", "log", "-o", "json"]);
    let steps = parse_json(&log)["items"]
        .as_array()
        .expect("steps")
        .iter()
        .filter(|item| item["key"] == "canaries/shop")
        .count();
    assert_eq!(steps, 4, "{log}");
    let answers = load.end();
    assert!(answers.keys().all(|(status, _)| *status == 200), "{answers:?}");
}
