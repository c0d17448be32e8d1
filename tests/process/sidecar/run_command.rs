//! `outrigger run -- COMMAND`: the application as a child of the sidecar.

use std::fs;

use serde_json::{Value, json};

use crate::{
    mesh::store::{KEY, node},
    sidecar::readiness::until_waiting_for,
    support::{
        App, Client, Sidecar, get,
        sidecar::{api, free_address, signal, with},
        wait_until,
    },
};

/// Ends with its parent, so that a failed test leaves nothing behind.
const IDLE: &str = "echo \"running as $$.\" >&2; while kill -0 $PPID; do sleep 0.1; done";

fn with_script(config: Value, script: &str) -> Sidecar {
    Sidecar::launch_with_command(config, &[], &["sh", "-c", script])
}

/// Returns the process ID of a script that has reached [`IDLE`].
async fn until_running(sidecar: &Sidecar) -> u32 {
    let pid = || sidecar.log().split_once("running as ")?.1.split_once('.')?.0.parse().ok();
    wait_until("the command runs", || pid().is_some()).await;
    pid().expect("it was just read")
}

#[tokio::test]
async fn the_sidecar_exits_with_the_code_of_its_command() {
    let cases: [(&[&str], i32); 5] = [
        (&["true"], 0),
        (&["sh", "-c", "exit 42"], 42),
        (&["sh", "-c", "kill -KILL $$"], 137),
        (&["/nowhere/program"], 127),
        (&["/"], 126),
    ];
    for (command, code) in cases {
        let mut sidecar =
            Sidecar::launch_with_command(json!({ "shutdown": { "grace": "1h" } }), &[], command);
        assert_eq!(sidecar.wait_for_exit().await.code(), Some(code), "{command:?}");
    }
}

#[tokio::test]
async fn the_command_inherits_no_secrets_and_no_sockets() {
    let config = json!({ "admin": { "token": "${env:ADMIN}" }, "service": { "name": "${env:NAME}" } });
    let variables = [
        ("ADMIN", KEY),
        ("OUTRIGGER_JOIN_TOKEN", KEY),
        ("OUTRIGGER_CA_KEY", KEY),
        ("NOTIFY_SOCKET", "/nowhere"),
        ("NAME", "shop"),
    ];
    let mut sidecar =
        Sidecar::launch_with_command(config, &variables, &["sh", "-c", "env; ls -l /proc/$$/fd"]);
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
    let seen = fs::read_to_string(sidecar.directory().join("stdout")).expect("the output can be read");
    assert!(seen.contains("NAME=shop") && seen.contains("/dev/null"));
    for private in [KEY, "NOTIFY_SOCKET", "socket:["] {
        assert!(!seen.contains(private), "{private}");
    }
}

#[tokio::test]
async fn the_command_does_not_start_without_the_mesh() {
    let mut sidecar = with_script(node("job", &[&free_address().to_string()], "127.0.0.1:0", None), "exit 0");
    until_waiting_for(&sidecar, "cannot connect").await;
    sidecar.signal("TERM");
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(143));
}

#[tokio::test]
async fn requests_and_readiness_wait_until_the_application_listens() {
    let (address, inbound) = (free_address().to_string(), free_address());
    let config = json!({ "service": { "address": address }, "listeners": { "inbound": { "address": inbound.to_string() } } });
    let mut sidecar = with_script(config, IDLE);
    until_running(&sidecar).await;
    let mut early = Client::connect(inbound).await;
    early.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
    until_waiting_for(&sidecar, "the application to listen").await;
    let _app = App::script_at(&address, crate::support::app::responder(|_| crate::support::ok("up"))).await;
    assert_eq!(early.response().await.text(), "up");
    sidecar.until_ready().await;
}

#[tokio::test]
async fn the_command_stops_after_inbound_requests_and_can_call_others_until_it_ends() {
    let app = App::with_body("served").await;
    let config = with(api(&[app.endpoint()]), json!({ "service": { "address": app.endpoint() } }));
    let mut sidecar =
        with_script(config, &format!("trap 'echo got TERM >&2' TERM; trap 'exit 5' USR1; {IDLE}"));
    sidecar.until_ready().await;
    let pid = until_running(&sidecar).await;
    let mut upload = Client::connect(sidecar.inbound()).await;
    upload.send("POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\na").await;
    wait_until("the request reaches the application", || app.open() > 0).await;
    sidecar.signal("TERM");
    wait_until("the listener closes", || std::net::TcpStream::connect(sidecar.inbound()).is_err()).await;
    assert_eq!(sidecar.status().await["state"], "draining");
    assert!(!sidecar.log().contains("got TERM"));
    upload.send("b").await;
    assert_eq!(upload.response().await.status, 200);
    drop(upload);
    wait_until("the command gets the signal", || sidecar.log().contains("got TERM")).await;
    assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "served");
    signal(pid, "USR1");
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(5));
}

#[tokio::test]
async fn a_command_that_ignores_sigterm_is_killed() {
    let mut sidecar =
        with_script(json!({ "shutdown": { "drain_timeout": "200ms" } }), &format!("trap '' TERM; {IDLE}"));
    until_running(&sidecar).await;
    sidecar.signal("TERM");
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(137));
}

/// An application that begins an endless response to a GET request, and answers others.
async fn streaming_app(head: &'static str) -> App {
    App::script(move |mut connection| async move {
        while let Some(request) = connection.request().await {
            if request.head.start_line.starts_with("GET") {
                connection.send(head).await;
                return connection.until_closed().await;
            }
            connection.send(crate::support::ok("served")).await;
        }
    })
    .await
}

async fn assert_signal_waits_only_for_requests(fields: &str, head: &'static str) {
    let app = streaming_app(head).await;
    let config = json!({ "service": { "address": app.endpoint() }, "shutdown": { "drain_timeout": "1h" } });
    let mut sidecar =
        with_script(config, &format!("trap 'echo got TERM >&2' TERM; trap 'exit 0' USR1; {IDLE}"));
    sidecar.until_ready().await;
    let pid = until_running(&sidecar).await;
    let mut upload = Client::connect(sidecar.inbound()).await;
    upload.send("POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\na").await;
    let mut stream = Client::connect(sidecar.inbound()).await;
    stream.send(format!("GET / HTTP/1.1\r\nhost: h\r\n{fields}\r\n")).await;
    let begun = stream.head().await.expect("the stream begins");
    assert!(head.starts_with(&begun.start_line), "{}", begun.start_line);
    sidecar.signal("TERM");
    // Longer than the sidecar would wait for the stream alone.
    tokio::time::sleep(std::time::Duration::from_millis(1500)).await;
    assert!(!sidecar.log().contains("got TERM"));
    upload.send("b").await;
    assert_eq!(upload.response().await.status, 200);
    drop(upload);
    wait_until("the command gets the signal", || sidecar.log().contains("got TERM")).await;
    assert!(sidecar.access_log().iter().all(|line| line["method"] != "GET"), "the stream must still be open");
    drop(stream);
    signal(pid, "USR1");
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
}

#[tokio::test]
async fn the_command_gets_its_signal_while_a_websocket_is_open() {
    let fields = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
                  sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n";
    let head = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
    assert_signal_waits_only_for_requests(fields, head).await;
}

#[tokio::test]
async fn the_command_gets_its_signal_while_an_event_stream_is_open() {
    let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n3\r\n:\n\n\r\n";
    assert_signal_waits_only_for_requests("", head).await;
}
