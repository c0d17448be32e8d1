//! Startup, startup errors, and graceful shutdown without a failed request.

use std::{sync::Arc, time::Duration};

use serde_json::json;
use tokio::{net::TcpStream, sync::Semaphore};

use crate::support::{
    App, Client, SHORT_TIMEOUT, Sidecar, eventually, get,
    http2::{self, Http2, Http2Response},
    ok,
    sidecar::{Directory, api, free_address, run, with},
    wait_until, within,
};

/// A sidecar with these shutdown settings, in front of an endpoint that responds when permitted.
async fn start_gated(shutdown: serde_json::Value) -> (App, Arc<Semaphore>, Sidecar) {
    let gate = Arc::new(Semaphore::new(0));
    let shared = Arc::clone(&gate);
    let app = App::script(move |mut connection| {
        let gate = Arc::clone(&shared);
        async move {
            while connection.request().await.is_some() {
                gate.acquire().await.expect("the semaphore is never closed").forget();
                connection.send(ok("finished")).await;
            }
        }
    })
    .await;
    let config = with(
        api(&[app.endpoint()]),
        json!({ "shutdown": shutdown, "services": { "api": { "protocol": "http1" } } }),
    );
    let sidecar = Sidecar::start(config).await;
    (app, gate, sidecar)
}

async fn until_not_ready(sidecar: &Sidecar) {
    eventually("/readyz returns 503", async || {
        (sidecar.admin_get("/readyz").await.status == 503).then_some(())
    })
    .await;
}

#[tokio::test]
async fn during_the_grace_period_the_sidecar_serves_but_is_not_ready() {
    let app = App::with_body("served").await;
    let config = with(
        api(&[app.endpoint()]),
        json!({ "service": { "address": app.endpoint() }, "shutdown": { "grace": "60s" } }),
    );
    let mut sidecar = Sidecar::start(config).await;
    // A caller that cannot confirm the drain.
    assert_eq!(get(sidecar.inbound(), "h", "/").await.text(), "served");
    assert_eq!(sidecar.admin_get("/readyz").await.status, 200);
    sidecar.signal("TERM");
    until_not_ready(&sidecar).await;
    assert_eq!(sidecar.admin_get("/livez").await.status, 200);
    assert_eq!(sidecar.status().await["state"], "draining");
    assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "served");
    sidecar.signal("TERM");
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
}

#[tokio::test]
async fn an_in_flight_request_finishes_with_connection_close() {
    let (app, gate, mut sidecar) = start_gated(json!({ "grace": "0s", "drain_timeout": "60s" })).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send("GET /last HTTP/1.1\r\nhost: h\r\n\r\n").await;
    wait_until("the request reaches the endpoint", || app.requests().len() == 1).await;
    let address = sidecar.outbound();
    sidecar.signal("TERM");
    eventually("the listener is closed", async || {
        tokio::net::TcpStream::connect(address).await.is_err().then_some(())
    })
    .await;
    assert!(sidecar.is_running());
    gate.add_permits(1);
    let response = client.response().await;
    assert_eq!((response.text().as_str(), response.field("connection")), ("finished", Some("close")));
    client.closed().await;
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
    assert_eq!(sidecar.logged("/last").await["status"], 200, "the access log must be flushed before exit");
}

#[tokio::test]
async fn an_http2_connection_is_drained_and_its_streams_finish() {
    let (app, gate, mut sidecar) = start_gated(json!({ "grace": "0s", "drain_timeout": "60s" })).await;
    let client = Http2::connect(sidecar.outbound()).await;
    let response = client.begin(http2::get("h", "/"), None).await;
    wait_until("the request reaches the endpoint", || app.requests().len() == 1).await;
    sidecar.signal("TERM");
    until_not_ready(&sidecar).await;
    gate.add_permits(1);
    assert_eq!(Http2Response::read(response).await.expect("a response").data, b"finished");
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
}

#[tokio::test]
async fn idle_connections_do_not_delay_shutdown() {
    let app = App::with_body("served").await;
    let config =
        with(api(&[app.endpoint()]), json!({ "shutdown": { "grace": "0s", "drain_timeout": "600s" } }));
    let mut sidecar = Sidecar::start(config).await;
    let mut idle = Client::connect(sidecar.outbound()).await;
    assert_eq!(idle.get("h", "/").await.status, 200);
    let idle_http2 = Http2::connect(sidecar.outbound()).await;
    let mut silent = Client::connect(sidecar.outbound()).await;
    sidecar.until_metric("outrigger_downstream_connections", &["http2"], 1.0).await;
    sidecar.signal("TERM");
    idle.closed().await;
    silent.closed().await;
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
    drop(idle_http2);
}

#[tokio::test]
async fn unfinished_requests_are_aborted_at_the_drain_deadline() {
    let (app, _gate, mut sidecar) = start_gated(json!({ "grace": "0s", "drain_timeout": "300ms" })).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
    wait_until("the request reaches the endpoint", || app.requests().len() == 1).await;
    sidecar.signal("TERM");
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
    client.closed().await;
    assert!(sidecar.log().contains("drain deadline"));
    let lines = sidecar.access_log();
    assert_eq!(lines.len(), 1, "the aborted request must be in the access log: {lines:?}");
}

#[tokio::test]
async fn a_second_signal_ends_it_at_once() {
    for signal in ["TERM", "INT"] {
        let (app, _gate, mut sidecar) = start_gated(json!({ "grace": "0s", "drain_timeout": "600s" })).await;
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
        wait_until("the request reaches the endpoint", || app.requests().len() == 1).await;
        sidecar.signal("TERM");
        until_not_ready(&sidecar).await;
        sidecar.signal(signal);
        assert_eq!(sidecar.wait_for_exit().await.code(), Some(0), "{signal}");
    }
}

#[tokio::test]
async fn clients_that_honour_connection_close_lose_no_request_during_shutdown() {
    let app = App::with_body("served").await;
    let config =
        with(api(&[app.endpoint()]), json!({ "shutdown": { "grace": "100ms", "drain_timeout": "60s" } }));
    let mut sidecar = Sidecar::start(config).await;
    let address = sidecar.outbound();
    let load: Vec<_> = (0..8)
        .map(|_| {
            tokio::spawn(async move {
                let mut client = Client::connect(address).await;
                let mut served = 0_u32;
                loop {
                    let response = client.get("h", "/").await;
                    assert_eq!(response.status, 200, "after {served} requests");
                    served += 1;
                    if response.field("connection") == Some("close") {
                        return served;
                    }
                }
            })
        })
        .collect();
    sidecar.until_metric("outrigger_http_requests_total", &["status=\"200\""], 100.0).await;
    sidecar.signal("TERM");
    for client in load {
        assert!(client.await.expect("no request may fail during shutdown") > 0);
    }
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
}

#[tokio::test]
async fn requests_are_served_while_the_shutdown_waits_for_a_tunnel_or_an_event_stream() {
    let tunnel = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n";
    let events = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n3\r\n:\n\n\r\n";
    for (fields, head) in [("connection: upgrade\r\nupgrade: x\r\n", tunnel), ("", events)] {
        let app = App::script(move |mut connection| async move {
            while let Some(request) = connection.request().await {
                if request.head.start_line.contains("/stream") {
                    connection.send(head).await;
                    return connection.until_closed().await;
                }
                connection.send(ok("served")).await;
            }
        })
        .await;
        let shutdown = json!({ "shutdown": { "grace": "0s", "drain_timeout": "1h" } });
        let mut sidecar = Sidecar::start(with(api(&[app.endpoint()]), shutdown)).await;
        let mut stream = Client::connect(sidecar.outbound()).await;
        stream.send(format!("GET /stream HTTP/1.1\r\nhost: h\r\n{fields}\r\n")).await;
        stream.head().await.expect("the stream begins");
        sidecar.signal("TERM");
        until_not_ready(&sidecar).await;
        // Longer than the workers need to report the stream.
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(Client::connect(sidecar.outbound()).await.get("h", "/").await.status, 200, "{head}");
        drop(stream);
        assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
    }
}

#[tokio::test]
async fn a_tunnel_lasts_until_the_drain_deadline() {
    let app = App::script(|mut connection| async move {
        connection.head().await;
        connection
            .send("HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n")
            .await;
        loop {
            let echoed = connection.wire.read_up_to(4).await;
            if echoed.is_empty() {
                return;
            }
            connection.send(echoed).await;
        }
    })
    .await;
    let config = with(
        api(&[app.endpoint()]),
        json!({ "shutdown": { "grace": "0s", "drain_timeout": SHORT_TIMEOUT } }),
    );
    let mut sidecar = Sidecar::start(config).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send("GET / HTTP/1.1\r\nhost: h\r\nconnection: upgrade\r\nupgrade: x\r\n\r\n").await;
    assert_eq!(client.response().await.status, 101);
    sidecar.signal("TERM");
    until_not_ready(&sidecar).await;
    client.send("ping").await;
    assert_eq!(client.bytes(4).await, b"ping");
    client.closed().await;
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
}

#[test]
fn an_invalid_configuration_exits_with_3_and_reports_the_error_and_its_position() {
    let directory = Directory::new();
    let file = directory.0.join("broken.yaml");
    std::fs::write(&file, "version: 1\nservise: {}\n").expect("the config file can be written");
    let output = run(&["run", "--config", file.to_str().expect("UTF-8")]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{stderr}");
    assert!(stderr.contains("broken.yaml:2:1") && stderr.contains("service"), "{stderr}");
}

#[test]
fn an_unreadable_file_exits_with_1_and_is_named() {
    let output = run(&["run", "--config", "/nowhere/outrigger.yaml"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("/nowhere/outrigger.yaml"), "{stderr}");
}

#[test]
fn wrong_usage_exits_with_2() {
    for args in [&["run", "--no-such-flag"][..], &["fly"], &[], &["run", "--workers", "0"]] {
        assert_eq!(run(args).status.code(), Some(2), "{args:?}");
    }
}

#[test]
fn an_address_in_use_exits_with_1_and_is_named() {
    let taken = std::net::TcpListener::bind(free_address()).expect("the free address can be bound");
    let address = taken.local_addr().expect("a bound socket has an address").to_string();
    let directory = Directory::new();
    let file = directory.0.join("outrigger.yaml");
    for listener in ["inbound", "outbound", "admin"] {
        let mut config = json!({
            "version": 1,
            "service": { "name": "tested", "address": "127.0.0.1:9" },
            "listeners": { "inbound": { "address": "127.0.0.1:0" }, "outbound": { "address": "127.0.0.1:0" } },
            "admin": { "address": free_address().to_string(), "metrics_address": "none" },
            "mtls": { "mode": "disabled" },
        });
        match listener {
            "admin" => config["admin"]["address"] = address.clone().into(),
            side => config["listeners"][side]["address"] = address.clone().into(),
        }
        std::fs::write(&file, config.to_string()).expect("the config file can be written");
        let output = run(&["run", "--config", file.to_str().expect("UTF-8")]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{listener}: {stderr}");
        assert!(stderr.contains(&address), "{listener}: {stderr}");
    }
}

#[tokio::test]
async fn status_asks_a_running_sidecar_and_says_when_there_is_none() {
    let sidecar = Sidecar::start(json!({})).await;
    let admin = sidecar.admin().to_string();
    let output = run(&["status", "--admin", &admin, "--fail"]);
    assert_eq!(output.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&output.stdout).contains("ready"));
    drop(sidecar);
    assert_eq!(run(&["status", "--admin", &admin]).status.code(), Some(4));
}

#[tokio::test]
async fn an_application_that_starts_first_is_refused_until_it_is_served() {
    let app = App::with_body("hello").await;
    let outbound = free_address();
    let early = tokio::spawn(async move {
        let mut refused = 0;
        loop {
            match TcpStream::connect(outbound).await {
                Ok(stream) => return (refused, Client::from_stream(stream).get("h", "/").await.text()),
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused),
            }
            refused += 1;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    // The first attempt is made before the process exists.
    tokio::task::yield_now().await;
    let listener = json!({ "listeners": { "outbound": { "address": outbound.to_string() } } });
    let _sidecar = Sidecar::start(with(api(&[app.endpoint()]), listener)).await;
    let (refused, response) = within("the early client gets a response", early)
        .await
        .expect("the early client must see no error but ConnectionRefused");
    assert!(refused > 0 && response == "hello", "after {refused} attempts: {response}");
}

#[cfg(feature = "jemalloc")]
#[test]
fn the_settings_of_the_allocator_are_linked_into_the_binary() {
    let mut command = crate::support::sidecar::binary();
    let output =
        command.arg("--version").env("_RJEM_MALLOC_CONF", "confirm_conf:true").output().expect("it runs");
    let settings = String::from_utf8_lossy(&output.stderr);
    assert!(settings.contains("Set conf value: tcache_max:131072"), "{settings}");
}
