//! TCP listeners are added and removed by reloads, without an effect on connections.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::tcp::{address, echo};
use crate::support::{App, Client, Sidecar, eventually, sidecar::free_address};

/// Configuration of listeners, each with name, address and service; and of services with one endpoint each.
fn with(listeners: &[(&str, SocketAddr, &str)], services: &[(&str, &App)]) -> Value {
    let listener = |(name, address, service): &(&str, SocketAddr, &str)| json!({ "name": name, "address": address, "service": service });
    let listeners: Vec<Value> = listeners.iter().map(listener).collect();
    let mut config = json!({ "workers": 2, "listeners": { "tcp": listeners }, "services": {} });
    for (name, app) in services {
        config["services"][*name] = json!({ "protocol": "tcp", "endpoints": [app.endpoint()] });
    }
    config
}

async fn echoes(client: &mut Client) -> bool {
    client.send("to and fro").await;
    client.bytes(10).await == b"to and fro"
}

async fn until_closed(address: SocketAddr) {
    eventually("the address refuses connections", async || TcpStream::connect(address).await.err()).await;
}

/// An application that sends its name to each client.
async fn named_app(name: &'static str) -> App {
    App::script(move |mut connection| async move {
        connection.send(name).await;
        connection.until_closed().await;
    })
    .await
}

async fn app_name(address: SocketAddr) -> Vec<u8> {
    Client::connect(address).await.bytes(3).await
}

/// Returns a port that is free on all addresses of the machine, and below the ephemeral range.
fn free_wildcard_address() -> SocketAddr {
    let first = 10_000 + u16::try_from(std::process::id() % 20_000).expect("the value fits in u16");
    let all = (first..32_000).map(|port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)));
    all.into_iter()
        .find(|address| TcpListener::bind(address).is_ok())
        .expect("a port in the range must be free")
}

#[tokio::test]
async fn a_reload_adds_and_removes_a_listener_and_its_connections_survive() {
    let app = echo().await;
    let (first, second) = (free_address(), free_address());
    let mut sidecar = Sidecar::start(with(&[("first", first, "db")], &[("db", &app)])).await;
    let mut before = Client::connect(first).await;
    assert!(echoes(&mut before).await);

    sidecar.edit(with(&[("second", second, "db")], &[("db", &app)]));
    let (status, report) = sidecar.reload().await;
    assert_eq!((status, &report["restart_required"]), (200, &json!([])), "{report}");
    assert!(report["changed"].to_string().contains("listeners.tcp"), "{report}");
    // Each worker has its own socket, and each connection may reach another one.
    for _ in 0..8 {
        assert!(echoes(&mut Client::connect(second).await).await);
    }
    until_closed(first).await;
    assert!(echoes(&mut before).await, "an open connection must survive the removal of its listener");
    let state = sidecar.status().await;
    assert_eq!(state["listeners"]["tcp"], json!({ "second": second }));
    assert_eq!(state["config"]["pending_restart"], json!([]));

    // The shutdown waits for open connections, even if their listener was removed.
    sidecar.signal("TERM");
    until_closed(second).await;
    assert!(echoes(&mut before).await);
    before.half_close().await;
    assert!(sidecar.wait_for_exit().await.success());
}

#[tokio::test]
async fn a_port_in_use_fails_the_reload_and_changes_nothing() {
    let (old, new) = (named_app("old").await, named_app("new").await);
    let (first, second) = (free_address(), free_address());
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port is free");
    let taken = (taken.local_addr().expect("a bound socket has an address"), taken);
    let mut sidecar = Sidecar::start(with(&[("first", first, "db")], &[("db", &old)])).await;
    let hash = sidecar.status().await["config"]["hash"].clone();

    let listeners = [("first", first, "db"), ("second", second, "db"), ("taken", taken.0, "db")];
    sidecar.edit(with(&listeners, &[("db", &new)]));
    let dry_run = sidecar
        .admin_request("POST", "/v1/reload?dry_run=true", "")
        .await
        .expect("the admin API must respond");
    assert_eq!(dry_run.status, 409, "{}", dry_run.text());
    let (status, problem) = sidecar.reload().await;
    let detail = problem["detail"].as_str().unwrap_or_default();
    assert_eq!(status, 409, "{problem}");
    assert!(
        detail.contains(&format!("cannot listen on {}", taken.0)) && detail.contains("in use"),
        "{detail}"
    );
    let state = sidecar.status().await;
    assert_eq!((&state["config"]["hash"], &state["listeners"]["tcp"]), (&hash, &json!({ "first": first })));
    assert_eq!(state["config"]["last_reload"]["successful"], false);
    assert_eq!(app_name(first).await, b"old");
    until_closed(second).await;

    // A process that another test is just starting has a copy of the descriptor, which would go on listening.
    socket2::SockRef::from(&taken.1).shutdown(std::net::Shutdown::Read).expect("it listens");
    drop(taken.1);
    assert_eq!(sidecar.reload().await.0, 200);
    for (_, address, _) in listeners {
        assert_eq!(app_name(address).await, b"new");
    }
}

#[tokio::test]
async fn a_retained_listener_keeps_its_port_and_routes_to_the_reloaded_service() {
    let (old, new) = (named_app("old").await, named_app("new").await);
    let port = free_address();
    let services = [("a", &old), ("b", &new)];
    let any_port = "127.0.0.1:0".parse().expect("an address");
    let mut sidecar = Sidecar::start(with(&[("db", port, "a"), ("any", any_port, "a")], &services)).await;
    let before = address(&sidecar, "any").await;
    assert_eq!((app_name(port).await, app_name(before).await), (b"old".to_vec(), b"old".to_vec()));
    sidecar.edit(with(&[("renamed", port, "b"), ("any", any_port, "b")], &services));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(address(&sidecar, "any").await, before, "a listener on port 0 must keep its assigned port");
    assert_eq!((app_name(port).await, app_name(before).await), (b"new".to_vec(), b"new".to_vec()));
}

#[tokio::test]
async fn a_new_listener_takes_over_the_port_of_a_removed_one() {
    let (old, new) = (named_app("old").await, named_app("new").await);
    let wildcard = free_wildcard_address();
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, wildcard.port()));
    let services = [("a", &old), ("b", &new)];
    let mut sidecar = Sidecar::start(with(&[("db", loopback, "a")], &services)).await;
    for (address, service, name) in [(wildcard, "b", b"new"), (loopback, "a", b"old")] {
        sidecar.edit(with(&[("db", address, service)], &services));
        let (status, report) = sidecar.reload().await;
        assert_eq!(status, 200, "{report}");
        eventually("the new listener routes to its service", async || {
            (app_name(loopback).await == name).then_some(())
        })
        .await;
    }
}
