//! Conditions: the same in status, readiness, metrics and log, and cleared when the problem is fixed.

use serde_json::{Value, json};

use super::state::outrigger;
use crate::support::{
    App, Sidecar,
    app::{ok, responder},
    eventually, get,
    sidecar::{api, free_address, run, with},
    wait_until,
};

/// Waits until the condition `name` is reported; returns it and the whole status.
pub(crate) async fn until_condition(sidecar: &Sidecar, name: &str) -> (Value, Value) {
    eventually(name, async || {
        let status = sidecar.status().await;
        let all = status["conditions"].as_array().expect("a list").clone();
        all.into_iter().find(|condition| condition["name"] == name).map(|condition| (condition, status))
    })
    .await
}

pub(crate) async fn until_cleared(sidecar: &Sidecar, name: &str) {
    eventually("the condition is cleared", async || {
        let status = sidecar.status().await;
        let all = status["conditions"].as_array().expect("a list");
        all.iter().all(|condition| condition["name"] != name).then_some(())
    })
    .await;
}

async fn condition_metric(sidecar: &Sidecar, name: &str) -> f64 {
    sidecar.metric("outrigger_condition", &[&format!("condition=\"{name}\"")]).await
}

#[tokio::test]
async fn an_unreachable_application_is_reported_everywhere_until_it_recovers() {
    let address = free_address();
    let sidecar = Sidecar::start(json!({ "service": { "address": address.to_string() } })).await;
    let name = "application-unreachable";
    let (condition, status) = until_condition(&sidecar, name).await;
    let text = condition["text"].as_str().expect("a text");
    assert!(text.contains(&address.to_string()) && text.contains("refused"), "{text}");
    assert_eq!(status["answers"]["inbound"], "no");
    assert_eq!((&status["state"], &status["answers"]["shared"]), (&json!("ready"), &Value::Null));

    let ready = sidecar.admin_get("/readyz?verbose").await;
    assert_eq!(ready.status, 200, "the sidecar must stay ready while the application is down");
    let body: Value = serde_json::from_slice(&ready.body.data).expect("JSON");
    assert_eq!(body["conditions"][0]["name"], name);
    assert_eq!(
        body["conditions"][0].get("text"),
        None,
        "the unauthenticated /readyz must omit the condition's text"
    );
    eventually("the condition metric is 1", async || {
        (condition_metric(&sidecar, name).await == 1.0).then_some(())
    })
    .await;
    eventually("the condition is logged", async || {
        sidecar.log().contains("the application refuses connections").then_some(())
    })
    .await;

    let _app = App::script_at(&address.to_string(), responder(|_| ok("back"))).await;
    until_cleared(&sidecar, name).await;
    eventually("the condition metric is 0", async || {
        (condition_metric(&sidecar, name).await == 0.0).then_some(())
    })
    .await;
    eventually("the log has `condition resolved`", async || {
        sidecar.log().contains("condition resolved").then_some(())
    })
    .await;
    assert_eq!(get(sidecar.inbound(), "h", "/").await.text(), "back");
}

#[tokio::test]
async fn a_healthy_application_gets_no_status_probe_connections() {
    let app = App::with_body("well").await;
    let sidecar = Sidecar::start(json!({ "service": { "address": app.endpoint() } })).await;
    assert_eq!(get(sidecar.inbound(), "h", "/").await.text(), "well");
    // Wait for several checks, which would have reported this condition.
    until_cleared(&sidecar, "application-unreachable").await;
    eventually("the outrigger_condition metric is exported", async || {
        let metrics = sidecar.admin_get("/metrics").await.text();
        metrics.contains("outrigger_condition{").then_some(())
    })
    .await;
    assert_eq!(app.accepted(), 1);
}

#[tokio::test]
async fn a_missing_configuration_file_is_reported() {
    let sidecar = Sidecar::start(json!({ "reload": { "watch": true, "interval": "100ms" } })).await;
    let file = sidecar.directory().join("outrigger.yaml");
    let text = std::fs::read(&file).expect("the config file is readable");
    std::fs::remove_file(&file).expect("the config file can be removed");
    let (condition, _) = until_condition(&sidecar, "configuration-refused").await;
    assert!(condition["text"].as_str().is_some_and(|text| text.contains("No such file")), "{condition}");
    let warning = "cannot read the configuration file; keeping";
    wait_until("the loss is logged", || sidecar.log().contains(warning)).await;
    // Its failure must end with the return of the same file, too.
    assert_ne!(sidecar.reload().await.0, 200);
    std::fs::write(&file, text).expect("the config file is writable");
    until_cleared(&sidecar, "configuration-refused").await;
    wait_until("the return is logged", || sidecar.log().contains("can be read again")).await;
    assert_eq!(sidecar.log().matches(warning).count(), 1);
}

#[tokio::test]
async fn command_line_overrides_survive_a_reload_and_require_no_restart() {
    let app = App::with_body("new").await;
    let mut sidecar =
        Sidecar::start_with_arguments(json!({ "workers": 1 }), "--workers 2 --log-level debug").await;
    sidecar.edit(json!({ "service": { "address": app.endpoint() } }));
    let (status, report) = sidecar.reload().await;
    assert_eq!((status, &report["restart_required"]), (200, &json!([])), "{report}");
    let status = sidecar.status().await;
    assert_eq!(status["config"]["pending_restart"], json!([]));
    assert_eq!(sidecar.admin_json("/v1/log").await["level"], "debug");
}

#[tokio::test]
async fn no_metric_is_minus_zero() {
    let sidecar = Sidecar::start(api(&[free_address().to_string()])).await;
    let metrics = eventually("the failover ratio is exported", async || {
        Some(sidecar.admin_get("/metrics").await.text())
            .filter(|text| text.contains("outrigger_failover_ratio{"))
    })
    .await;
    assert_eq!(metrics.lines().find(|line| line.ends_with(" -0")), None);
}

#[tokio::test]
async fn a_new_timeout_is_named_with_a_command_that_undoes_it_also_in_a_replay() {
    let app = App::script(|mut connection| async move { connection.until_closed().await }).await;
    let trio = crate::mesh::store::Trio::start().await;
    let web = Sidecar::start(with(trio.client("web-1"), api(&[app.endpoint()]))).await;
    let (code, text) = outrigger(&web, &["policies", "set", "api", "timeout=100ms"]);
    assert_eq!(code, Some(0), "{text}");
    for _ in 0..6 {
        assert_eq!(get(web.outbound(), "api", "/private?token=secret").await.status, 504);
    }
    let (condition, _) = until_condition(&web, "calls-timed-out").await;

    let file = web.directory().join("observations.json").display().to_string();
    let live = outrigger(&web, &["status", "--save", &file]);
    assert!(live.0 == Some(9) && live.1.contains("policies/api"), "{live:?}");
    assert_eq!(outrigger(&web, &["status", "--replay", &file]), live);
    assert!(!std::fs::read_to_string(&file).expect("it was saved").contains("private"));

    let command =
        condition["remedy"].as_str().and_then(|remedy| remedy.split('`').nth(1)).expect("a command");
    let (code, text) = outrigger(&web, &command.split(' ').skip(1).collect::<Vec<_>>());
    assert_eq!(code, Some(0), "{command}: {text}");
    assert!(!outrigger(&web, &["state", "at"]).1.contains("100ms"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: must outlast the start of the servers"]
async fn a_leader_that_is_busy_with_writes_never_reports_a_lost_quorum() {
    let trio = crate::mesh::store::Trio::start().await;
    let end = std::time::Instant::now() + std::time::Duration::from_secs(20);
    let leader = trio.node(trio.leader().await);
    let admin = leader.admin().to_string();
    let writing = std::thread::spawn(move || {
        while std::time::Instant::now() < end {
            assert!(run(&["kv", "put", "data/key", "value", "--admin", &admin]).status.success());
        }
    });
    while !writing.is_finished() {
        assert_eq!(leader.admin_json("/v1/raft").await["has_quorum"], true);
    }
    writing.join().expect("all writes succeed");
}
