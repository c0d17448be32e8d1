//! Clients with many connections or requests leave room and time for others.

use serde_json::{Value, json};

use crate::{
    sidecar::conditions::until_condition,
    support::{
        App, Client, Sidecar, eventually,
        frames::{self, Frames},
        get,
        sidecar::{api, free_address, with},
        wait_until,
    },
};

const REQUEST: &str = "GET / HTTP/1.1\r\nhost: h\r\n\r\n";

fn quiet(config: Value) -> Value {
    with(config, json!({ "telemetry": { "log": { "level": "info" } } }))
}

#[tokio::test]
async fn more_keep_alive_clients_than_descriptors_are_served_one_after_the_other() {
    let app = App::with_body("served").await;
    let sidecar = Sidecar::start_with_descriptors(quiet(api(&[app.endpoint()])), 100).await;
    let mut clients = Vec::new();
    for _ in 0..110 {
        let mut client = Client::connect(sidecar.outbound()).await;
        assert_eq!(client.get("h", "/").await.status, 200);
        clients.push(client);
    }
    clients[0].closed().await;
    until_condition(&sidecar, "descriptors-low").await;
}

#[tokio::test]
async fn connections_that_send_nothing_make_room_long_before_their_timeout() {
    let app = App::with_body("served").await;
    let patient =
        json!({ "defaults": { "connect_timeout": "1m" }, "listeners": { "header_timeout": "10m" } });
    let sidecar = Sidecar::start_with_descriptors(with(quiet(api(&[app.endpoint()])), patient), 100).await;
    let mut silent = Vec::new();
    for _ in 0..110 {
        silent.push(Client::connect(sidecar.outbound()).await);
    }
    assert_eq!(Client::connect(sidecar.outbound()).await.get("h", "/").await.status, 200);
    silent[0].closed().await;
}

#[tokio::test]
async fn connections_that_stall_before_their_protocol_begins_make_room() {
    let app = App::with_body("served").await;
    let listeners = json!({ "header_timeout": "10m", "outbound": { "proxy_protocol": "required" } });
    let patient = json!({ "defaults": { "connect_timeout": "1m" }, "listeners": listeners });
    let sidecar = Sidecar::start_with_descriptors(with(quiet(api(&[app.endpoint()])), patient), 100).await;
    let mut stalled = Vec::new();
    for _ in 0..110 {
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send("PROXY TCP4 ").await;
        stalled.push(client);
    }
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send("PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n").await;
    assert_eq!(client.get("h", "/").await.status, 200);
    stalled[0].closed().await;
}

#[tokio::test]
async fn a_burst_of_more_clients_than_descriptors_is_served() {
    let app = App::with_body("served").await;
    let config = with(quiet(api(&[app.endpoint()])), json!({ "defaults": { "connect_timeout": "1m" } }));
    let sidecar = Sidecar::start_with_descriptors(config, 100).await;
    sidecar.signal("STOP");
    let mut clients = Vec::new();
    for _ in 0..110 {
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send(REQUEST).await;
        clients.push(client);
    }
    sidecar.signal("CONT");
    for client in &mut clients {
        assert_eq!(client.response().await.status, 200);
    }
}

#[tokio::test]
async fn the_longest_idle_connection_of_any_worker_makes_room_on_a_full_listener() {
    let app = App::with_body("served").await;
    let limit = json!({ "workers": 4, "listeners": { "max_connections": 3 } });
    let sidecar = Sidecar::start(with(api(&[app.endpoint()]), limit)).await;
    let mut busy = Client::connect(sidecar.outbound()).await;
    busy.send("POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\na").await;
    wait_until("the request reaches the application", || app.open() > 0).await;
    let mut active = Client::connect(sidecar.outbound()).await;
    assert_eq!(active.get("h", "/").await.status, 200);
    let mut idle = Client::connect(sidecar.outbound()).await;
    assert_eq!(idle.get("h", "/").await.status, 200);
    let _new = eventually("a new client is served", async || {
        assert_eq!(active.get("h", "/").await.status, 200);
        let mut new = Client::connect(sidecar.outbound()).await;
        new.send(REQUEST).await;
        (new.try_response().await?.status == 200).then_some(new)
    })
    .await;
    idle.closed().await;
    assert_eq!(active.get("h", "/").await.status, 200);
    busy.send("b").await;
    assert_eq!(busy.response().await.status, 200);
    until_condition(&sidecar, "listener-full").await;
}

/// Requests in a burst.
const BURST: usize = 1000;

/// Answers by itself, except that `/other` has to wait for the kernel: for a connection that is refused.
async fn answering_sidecar() -> Sidecar {
    let other = json!({ "match": { "path": "/other" }, "service": "api", "retry": { "attempts": 0 } });
    let routes = json!({ "routes": [other, { "direct_response": { "status": 200 } }] });
    Sidecar::start(quiet(with(api(&[free_address().to_string()]), routes))).await
}

/// Lets a new client arrive behind a burst that waits for the stopped `sidecar`. The access log shows who was served first.
async fn assert_overtakes_the_burst(sidecar: &Sidecar) {
    let mut other = Client::connect(sidecar.outbound()).await;
    other.send("GET /other HTTP/1.1\r\nhost: h\r\n\r\n").await;
    sidecar.signal("CONT");
    assert_eq!(other.response().await.status, 502);
    let all = async || Some(sidecar.access_log()).filter(|lines| lines.len() > BURST);
    let lines = eventually("all requests are served", all).await;
    let place = lines.iter().position(|line| line["path"] == "/other").expect("it was served");
    assert!(place < BURST / 2, "{place} requests of the burst were served first");
    assert_eq!(get(sidecar.outbound(), "h", "/").await.status, 200);
}

#[tokio::test]
async fn a_burst_on_one_http2_connection_takes_turns_with_another_client() {
    let sidecar = answering_sidecar().await;
    let mut client = Frames::connect(sidecar.outbound(), &[]).await;
    client.next_of(&[frames::SETTINGS]).await.expect("the connection is served");
    sidecar.signal("STOP");
    let burst: Vec<u8> = (1..).step_by(2).take(BURST).flat_map(|stream| frames::get(stream, "/")).collect();
    assert!(client.send(burst).await);
    assert_overtakes_the_burst(&sidecar).await;
}

#[tokio::test]
async fn pipelined_requests_take_turns_with_another_client() {
    let sidecar = answering_sidecar().await;
    let mut client = Client::connect(sidecar.outbound()).await;
    assert_eq!(client.get("h", "/").await.status, 200);
    sidecar.signal("STOP");
    client.send(REQUEST.repeat(BURST - 1)).await;
    tokio::join!(assert_overtakes_the_burst(&sidecar), async {
        for _ in 1..BURST {
            assert_eq!(client.response().await.status, 200);
        }
    });
}
