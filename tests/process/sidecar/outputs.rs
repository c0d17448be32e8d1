//! Whatever happens to the outputs of the logs, the sidecar serves requests and ends in order.

use std::fs;

use serde_json::{Value, json};

use crate::support::{
    Client, Sidecar, eventually,
    sidecar::{Directory, binary, with},
    wait_until,
};

fn answering(config: Value) -> Value {
    with(json!({ "routes": [{ "direct_response": { "status": 200 } }] }), config)
}

/// Sends requests with long lines in both logs: 100 of them are more than a pipe holds.
async fn send_requests(sidecar: &Sidecar, count: usize) {
    let (mut client, path) = (Client::connect(sidecar.outbound()).await, "/long".repeat(200));
    for _ in 0..count {
        assert_eq!(client.get("h", &path).await.status, 200);
    }
}

async fn assert_ends_in_order(mut sidecar: Sidecar) {
    assert_eq!(sidecar.admin_get("/livez").await.status, 200);
    sidecar.signal("TERM");
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
}

#[tokio::test]
async fn a_pipe_that_nobody_reads_stops_neither_requests_nor_the_shutdown() {
    let directory = Directory::new();
    let setup = format!("mkfifo {0}/pipe; exec 1<>{0}/pipe 2>&1", directory.0.display());
    let sidecar = Sidecar::start_after(answering(json!({})), &setup).await;
    send_requests(&sidecar, 300).await;
    // A change is written to the audit log.
    assert_eq!(sidecar.reload().await.0, 200);
    assert_ends_in_order(sidecar).await;
}

#[tokio::test]
async fn lines_for_a_closed_pipe_are_counted() {
    let directory = Directory::new();
    let setup = format!("mkfifo {0}/pipe; exec 3<>{0}/pipe 1>{0}/pipe 2>&1 3<&-", directory.0.display());
    let sidecar = Sidecar::start_after(answering(json!({})), &setup).await;
    send_requests(&sidecar, 3).await;
    sidecar.until_metric("outrigger_access_log_dropped_total", &[], 3.0).await;
    sidecar.until_metric("outrigger_log_dropped_total", &[], 1.0).await;
    assert_ends_in_order(sidecar).await;
}

#[tokio::test]
async fn an_access_log_in_a_named_pipe_needs_no_reader() {
    let directory = Directory::new();
    let pipe = directory.0.join("pipe");
    let config = answering(json!({ "telemetry": { "access_log": { "path": pipe } } }));
    let sidecar = Sidecar::start_after(config, &format!("mkfifo {}", pipe.display())).await;
    send_requests(&sidecar, 3).await;
    assert_ends_in_order(sidecar).await;
}

#[tokio::test]
async fn a_file_that_cannot_grow_has_whole_lines_before_and_after_it_is_emptied() {
    let directory = Directory::new();
    let path = directory.0.join("access.log");
    let config =
        answering(json!({ "telemetry": { "access_log": { "path": path }, "log": { "level": "error" } } }));
    // In blocks of 512 bytes.
    let sidecar = Sidecar::start_after(config, "ulimit -f 16").await;
    let whole_lines = || {
        let text = fs::read_to_string(&path).ok().filter(|text| text.ends_with('\n'))?;
        text.lines().map(|line| serde_json::from_str(line).ok()).collect::<Option<Vec<Value>>>()
    };
    send_requests(&sidecar, 30).await;
    eventually("each line is written or counted", async || {
        let dropped = sidecar.metric("outrigger_access_log_dropped_total", &[]).await as usize;
        (dropped > 0 && dropped + whole_lines()?.len() == 30).then_some(())
    })
    .await;
    fs::write(&path, "").expect("empty the file");
    send_requests(&sidecar, 1).await;
    wait_until("the next line is whole", || whole_lines().is_some_and(|lines| lines.len() == 1)).await;
    assert_ends_in_order(sidecar).await;
}

#[test]
fn a_command_keeps_its_exit_code_if_its_outputs_are_closed() {
    let directory = Directory::new();
    let missing = directory.0.join("missing.yaml").display().to_string();
    for (arguments, code) in [(&["run", "--config", &missing][..], 1), (&["schema"], 0)] {
        let closed = || std::io::pipe().expect("a pipe").1;
        let status =
            binary().args(arguments).stdout(closed()).stderr(closed()).status().expect("run the binary");
        assert_eq!(status.code(), Some(code), "{arguments:?}");
    }
}
