//! TCP services: connections that are forwarded as bytes.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};

use crate::support::{App, Client, SHORT_TIMEOUT, Sidecar, eventually, sidecar, wait_until, within};

/// A listener `db` for a service `postgres`.
pub(crate) fn postgres(endpoints: &[String]) -> Value {
    json!({
        "listeners": { "tcp": [{ "name": "db", "address": "127.0.0.1:0", "service": "postgres" }] },
        "services": { "postgres": { "protocol": "tcp", "endpoints": endpoints } },
    })
}

/// Returns the address of the TCP listener `name`.
pub(crate) async fn address(sidecar: &Sidecar, name: &str) -> SocketAddr {
    sidecar.status().await["listeners"]["tcp"][name]
        .as_str()
        .expect("the status must list the TCP listener")
        .parse()
        .expect("an address")
}

/// Returns the access log line of the first TCP connection with this `result`.
pub(crate) async fn tcp_log_entry(sidecar: &Sidecar, result: &str) -> Value {
    eventually(&format!("a line about a connection that ended with {result}"), async || {
        sidecar.access_log().into_iter().find(|line| line["result"] == result)
    })
    .await
}

/// An application that echoes all bytes, and closes when the client does.
pub(crate) async fn echo() -> App {
    App::script(|mut connection| async move {
        loop {
            let mut buffer = vec![0; 16 * 1024];
            match tokio::io::AsyncReadExt::read(&mut connection.wire.stream, &mut buffer).await {
                Ok(0) | Err(_) => return,
                Ok(count) => connection.send(&buffer[..count]).await,
            }
        }
    })
    .await
}

/// An application that sends its name and waits for the end of the connection.
async fn greeting(name: &'static str) -> App {
    App::script(move |mut connection| async move {
        connection.send(name).await;
        connection.until_closed().await;
    })
    .await
}

/// Returns an address without a server.
pub(crate) fn unused_endpoint() -> String {
    sidecar::free_address().to_string()
}

#[tokio::test]
async fn bytes_pass_both_ways_and_are_counted_exactly() {
    let app = echo().await;
    let sidecar = Sidecar::start(postgres(&[app.endpoint()])).await;
    let mut client = Client::connect(address(&sidecar, "db").await).await;
    let sent: Vec<u8> = (0..1_000_000_u32).map(|number| (number % 251) as u8).collect();
    let mut received = Vec::new();
    for part in sent.chunks(50_000) {
        client.send(part).await;
        received.extend(client.bytes(part.len()).await);
    }
    assert!(received == sent);
    client.half_close().await;
    client.closed().await;
    let line = tcp_log_entry(&sidecar, "closed").await;
    assert_eq!((&line["bytes_in"], &line["bytes_out"]), (&json!(1_000_000), &json!(1_000_000)));
    assert_eq!((&line["listener"], &line["service"]), (&json!("db"), &json!("postgres")));
    assert_eq!((&line["endpoint"], &line["attempts"]), (&json!(app.endpoint()), &json!(1)));
    for side in ["received", "sent"] {
        let labels = ["direction=\"outbound\"", "service=\"postgres\"", &format!("side=\"{side}\"")];
        assert_eq!(sidecar.metric("outrigger_tcp_bytes_total", &labels).await, 1e6);
    }
    let labels = ["service=\"postgres\"", "result=\"closed\""];
    assert_eq!(sidecar.metric("outrigger_tcp_connections_total", &labels).await, 1.0);
    eventually("no connection is counted as open", async || {
        (sidecar.metric("outrigger_tcp_connections", &["service=\"postgres\""]).await == 0.0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_service_may_speak_first() {
    let app = greeting("hello from the database").await;
    let sidecar = Sidecar::start(postgres(&[app.endpoint()])).await;
    let mut client = Client::connect(address(&sidecar, "db").await).await;
    assert_eq!(client.bytes(23).await, b"hello from the database");
}

#[tokio::test]
async fn a_client_that_sends_no_more_still_gets_its_answer() {
    let app = App::script(|mut connection| async move {
        let request = connection.wire.rest().await;
        connection.send(format!("{} bytes", request.len())).await;
    })
    .await;
    let sidecar = Sidecar::start(postgres(&[app.endpoint()])).await;
    let mut client = Client::connect(address(&sidecar, "db").await).await;
    client.send(vec![b'x'; 100_000]).await;
    client.half_close().await;
    assert_eq!(client.rest().await, b"100000 bytes");
    tcp_log_entry(&sidecar, "closed").await;
}

#[tokio::test]
async fn a_service_that_sends_no_more_still_gets_what_the_client_sends() {
    let app = App::script(|mut connection| async move {
        connection.send("that is all").await;
        let _ = tokio::io::AsyncWriteExt::shutdown(&mut connection.wire.stream).await;
        // The application has closed its side; the recorded request shows what arrived afterwards.
        connection.request().await;
    })
    .await;
    let sidecar = Sidecar::start(postgres(&[app.endpoint()])).await;
    let mut client = Client::connect(address(&sidecar, "db").await).await;
    assert_eq!(client.rest().await, b"that is all");
    client.send("GET /after HTTP/1.1\r\n\r\n").await;
    wait_until("the endpoint receives data after its half-close", || app.requests().len() == 1).await;
    client.half_close().await;
    tcp_log_entry(&sidecar, "closed").await;
}

#[tokio::test]
async fn an_endpoint_that_is_down_is_passed_over() {
    let app = greeting("up").await;
    let sidecar = Sidecar::start(postgres(&[unused_endpoint(), unused_endpoint(), app.endpoint()])).await;
    let listener = address(&sidecar, "db").await;
    for _ in 0..8 {
        let mut client = Client::connect(listener).await;
        assert_eq!(client.bytes(2).await, b"up");
    }
    let refused = ["service=\"postgres\"", "result=\"refused\""];
    assert!(sidecar.metric("outrigger_upstream_connects_total", &refused).await > 0.0);
}

#[tokio::test]
async fn with_all_endpoints_down_the_connection_is_closed_at_once() {
    // A sidecar that waited for a timeout would exceed the limit of the test.
    let timeouts =
        json!({ "defaults": { "connect_timeout": "5m" }, "listeners": { "header_timeout": "5m" } });
    let config = sidecar::with(postgres(&[unused_endpoint(), unused_endpoint()]), timeouts);
    let sidecar = Sidecar::start(config).await;
    Client::connect(address(&sidecar, "db").await).await.closed().await;
    let line = tcp_log_entry(&sidecar, "upstream_connect").await;
    assert_eq!(line["attempts"], 2);
}

#[tokio::test]
async fn an_idle_connection_is_closed() {
    let app = echo().await;
    let config = json!({ "listeners": { "tcp": [
        { "name": "db", "address": "127.0.0.1:0", "service": "postgres", "idle_timeout": SHORT_TIMEOUT }
    ] } });
    let sidecar = Sidecar::start(sidecar::with(postgres(&[app.endpoint()]), config)).await;
    let mut client = Client::connect(address(&sidecar, "db").await).await;
    // Each message resets the idle timeout.
    for _ in 0..3 {
        client.send("x").await;
        assert_eq!(client.bytes(1).await, b"x");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    client.closed().await;
    wait_until("the endpoint's connection is closed too", || app.open() == 0).await;
    let line = tcp_log_entry(&sidecar, "idle_timeout").await;
    assert!(line["duration_ms"].as_f64().expect("a number") >= 4000.0, "{line}");
}

#[tokio::test]
async fn connections_go_to_the_endpoint_with_the_fewest_connections() {
    let apps = [greeting("a").await, greeting("b").await, greeting("c").await];
    let endpoints: Vec<String> = apps.iter().map(App::endpoint).collect();
    let sidecar = Sidecar::start(postgres(&endpoints)).await;
    let listener = address(&sidecar, "db").await;
    let mut clients = Vec::new();
    for _ in 0..30 {
        let mut client = Client::connect(listener).await;
        client.bytes(1).await;
        clients.push(client);
    }
    let open: Vec<usize> = apps.iter().map(App::open).collect();
    // With random choices they would differ more.
    assert!(open.iter().all(|count| (8..=12).contains(count)), "{open:?}");
}

#[tokio::test]
async fn a_reset_is_passed_on_as_a_reset_and_named() {
    let app = App::script(|mut connection| async move {
        connection.wire.read_up_to(1).await;
        connection.reset();
    })
    .await;
    let sidecar = Sidecar::start(postgres(&[app.endpoint()])).await;
    let mut stream = tokio::net::TcpStream::connect(address(&sidecar, "db").await)
        .await
        .expect("the listener must accept the connection");
    tokio::io::AsyncWriteExt::write_all(&mut stream, b"x").await.expect("the write must succeed");
    let mut buffer = [0; 8];
    let read =
        within("the reset reaches the client", tokio::io::AsyncReadExt::read(&mut stream, &mut buffer)).await;
    assert_eq!(read.expect_err("a reset").kind(), std::io::ErrorKind::ConnectionReset);
    tcp_log_entry(&sidecar, "upstream_reset").await;
}

#[tokio::test]
async fn a_listener_at_its_limit_closes_further_connections() {
    let app = echo().await;
    let config = json!({ "listeners": { "tcp": [
        { "name": "db", "address": "127.0.0.1:0", "service": "postgres", "max_connections": 1 }
    ] } });
    let sidecar = Sidecar::start(sidecar::with(postgres(&[app.endpoint()]), config)).await;
    let listener = address(&sidecar, "db").await;
    let mut first = Client::connect(listener).await;
    first.send("x").await;
    first.bytes(1).await;
    Client::connect(listener).await.closed().await;
    let labels = ["service=\"postgres\"", "result=\"overload\""];
    sidecar.until_metric("outrigger_tcp_connections_total", &labels, 1.0).await;
    first.send("y").await;
    assert_eq!(first.bytes(1).await, b"y");
}

#[tokio::test]
async fn a_service_at_its_limit_takes_no_further_connection_and_sends_none_to_its_backup() {
    let app = echo().await;
    let backup = greeting("backup").await;
    let endpoints = json!([app.endpoint(), { "address": backup.endpoint(), "priority": 1 }]);
    let limits =
        json!({ "services": { "postgres": { "endpoints": endpoints, "limits": { "max_connections": 1 } } } });
    let sidecar = Sidecar::start(sidecar::with(postgres(&[app.endpoint()]), limits)).await;
    let listener = address(&sidecar, "db").await;
    let mut first = Client::connect(listener).await;
    first.send("x").await;
    first.bytes(1).await;
    Client::connect(listener).await.closed().await;
    tcp_log_entry(&sidecar, "upstream_overflow").await;
    drop(first);
    eventually("a new connection is accepted again", async || {
        let mut client = Client::connect(listener).await;
        client.send("z").await;
        (client.bytes(1).await == b"z").then_some(())
    })
    .await;
}

#[tokio::test]
async fn open_connections_live_until_the_drain_deadline_and_are_then_cut() {
    let app = echo().await;
    let config = json!({ "shutdown": { "grace": "0s", "drain_timeout": SHORT_TIMEOUT } });
    let mut sidecar = Sidecar::start(sidecar::with(postgres(&[app.endpoint()]), config)).await;
    let listener = address(&sidecar, "db").await;
    let mut client = Client::connect(listener).await;
    client.send("x").await;
    client.bytes(1).await;
    sidecar.signal("TERM");
    eventually("the listener closes", async || tokio::net::TcpStream::connect(listener).await.err()).await;
    client.send("y").await;
    assert_eq!(client.bytes(1).await, b"y");
    client.closed().await;
    assert!(sidecar.wait_for_exit().await.success());
}

#[tokio::test]
async fn a_stopping_sidecar_accepts_connections_while_it_waits_for_an_idle_one() {
    let app = echo().await;
    let shutdown = json!({ "grace": "0s", "drain_timeout": "1h" });
    let config = json!({ "shutdown": shutdown, "service": { "protocol": "tcp", "address": app.endpoint() } });
    let mut sidecar = Sidecar::start(sidecar::with(postgres(&[app.endpoint()]), config)).await;
    let listeners = [address(&sidecar, "db").await, sidecar.inbound()];
    let used = async |listener| {
        let mut client = Client::connect(listener).await;
        client.send("x").await;
        assert_eq!(client.bytes(1).await, b"x");
        client
    };
    let idle = used(listeners[0]).await;
    sidecar.signal("TERM");
    wait_until("the sidecar stops", || sidecar.log().contains("wait for callers is over")).await;
    // Longer than it waits for an application that has just closed a connection.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    for listener in listeners {
        used(listener).await;
    }
    // It has carried nothing, so it does not keep the process.
    let _unused = Client::connect(listeners[0]).await;
    drop(idle);
    assert!(sidecar.wait_for_exit().await.success());
}

#[tokio::test]
async fn status_says_that_a_restart_is_due_and_what_it_would_cut() {
    let (app, directory) = (echo().await, sidecar::Directory::new());
    let program = directory.0.join("outrigger");
    std::fs::copy(sidecar::binary_path(), &program).unwrap();
    let start = format!("exec {} \"$@\"", program.display());
    let sidecar = Sidecar::start_after(postgres(&[app.endpoint()]), &start).await;
    let streams = || {
        let output = sidecar::run(&["status", "--streams", "--admin", &sidecar.admin().to_string()]);
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let due = async || {
        let conditions = sidecar.status().await["conditions"].as_array()?.clone();
        Some(conditions.iter().find(|one| one["name"] == "restart-due")?["text"].as_str()?.to_owned())
    };
    let mut client = Client::connect(address(&sidecar, "db").await).await;
    client.send("x").await;
    client.bytes(1).await;
    assert_eq!((streams(), due().await), ((Some(9), "1 open to postgres\n".to_owned()), None));

    std::fs::remove_file(&program).unwrap();
    std::fs::write(&program, "the next release").unwrap();
    let text = eventually("a restart is due", due).await;
    assert!(
        text.contains("would cut these TCP connections and tunnels: 1 from ") && text.contains("to postgres"),
        "{text}"
    );

    drop(client);
    wait_until("no stream is open", || streams().0 == Some(0)).await;
    eventually("a restart cuts nothing", async || due().await.filter(|text| text.contains("cut no TCP")))
        .await;
}

#[tokio::test]
async fn the_drain_ends_when_the_last_connection_closes() {
    let app = echo().await;
    let config = json!({ "shutdown": { "grace": "0s", "drain_timeout": "1h" } });
    let mut sidecar = Sidecar::start(sidecar::with(postgres(&[app.endpoint()]), config)).await;
    let mut client = Client::connect(address(&sidecar, "db").await).await;
    client.send("x").await;
    client.bytes(1).await;
    sidecar.signal("TERM");
    client.half_close().await;
    client.closed().await;
    assert!(sidecar.wait_for_exit().await.success());
}

#[tokio::test]
async fn inbound_connections_to_a_tcp_application_are_proxied_as_raw_bytes() {
    let app = greeting("220 mail ready\r\n").await;
    let config = json!({ "service": { "protocol": "tcp", "address": app.endpoint() } });
    let sidecar = Sidecar::start(config).await;
    let mut client = Client::connect(sidecar.inbound()).await;
    assert_eq!(client.bytes(16).await, b"220 mail ready\r\n");
    client.half_close().await;
    client.closed().await;
    let line = tcp_log_entry(&sidecar, "closed").await;
    assert_eq!((&line["direction"], &line["bytes_out"]), (&json!("inbound"), &json!(16)));
}

#[tokio::test]
async fn endpoints_are_reloaded_and_open_connections_outlive_their_removal() {
    let (old, new) = (echo().await, greeting("new").await);
    let mut sidecar = Sidecar::start(postgres(&[old.endpoint()])).await;
    let listener = address(&sidecar, "db").await;
    let mut first = Client::connect(listener).await;
    first.send("old").await;
    assert_eq!(first.bytes(3).await, b"old");
    sidecar.edit(json!({ "services": { "postgres": { "endpoints": [new.endpoint()] } } }));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(Client::connect(listener).await.bytes(3).await, b"new");
    first.send("still here").await;
    assert_eq!(first.bytes(10).await, b"still here");
    first.half_close().await;
    first.closed().await;
}
