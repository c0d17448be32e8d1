//! Clients that read late and send meanwhile: pipelined requests on HTTP/1, window updates on HTTP/2.

use std::time::Duration;

use outrigger::net::SockDiag;
use outrigger_testkit::{Need, has_if};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

use crate::{
    dataplane::edge_tls::{connect_as, listener, write_cert},
    support::{
        App, Client, SHORT_TIMEOUT, Sidecar, eventually,
        frames::{self, ACK, DATA, Frames, PING, frame, window_update},
        ok, send,
        sidecar::{Directory, api, with},
        wait_until,
    },
};

/// Their responses are more than the buffers of both kernels hold.
const REQUESTS: usize = 1500;
/// Small enough for one read, so that a request has ended when its response waits for the client.
const BODY_SIZE: usize = 6000;

async fn start(more: Value) -> (App, Sidecar) {
    let app = App::responding(|_| ok(&"x".repeat(BODY_SIZE))).await;
    let sidecar = Sidecar::start(with(api(&[app.endpoint()]), more)).await;
    (app, sidecar)
}

/// Returns [`REQUESTS`] requests, which are more than a sidecar reads ahead.
fn requests() -> String {
    format!("GET /{} HTTP/1.1\r\nhost: h\r\n\r\n", "p".repeat(100)).repeat(REQUESTS)
}

#[tokio::test]
#[ignore = "full level: needs many requests"]
async fn a_client_that_reads_late_gets_no_408() {
    let (app, sidecar) = start(json!({ "listeners": { "header_timeout": SHORT_TIMEOUT } })).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send(requests()).await;
    eventually("the connection has stood still for a whole header timeout", async || {
        let before = app.requests().len();
        assert_eq!(send(sidecar.outbound(), "GET /").await.status, 408);
        (app.requests().len() == before).then_some(())
    })
    .await;
    for number in 0..REQUESTS {
        assert_eq!(client.response().await.status, 200, "response {number}");
    }
}

#[tokio::test]
async fn a_shutdown_loses_no_response() {
    let (app, sidecar) = start(json!({})).await;
    let client = Client::connect(sidecar.outbound()).await;
    read_after_sigterm(client, &app, sidecar).await;
}

#[tokio::test]
async fn a_shutdown_loses_no_response_over_tls() {
    let folder = Directory::new();
    let certificate = write_cert(&folder.0, "shop", "shop.example");
    let (app, sidecar) = start(listener(&folder.0, &["shop"])).await;
    let stream = connect_as(&sidecar, "shop.example", &certificate, &[]).await.expect("a handshake");
    read_after_sigterm(Client::from_stream(stream), &app, sidecar).await;
}

#[tokio::test]
async fn a_shutdown_waits_for_a_client_whose_response_is_still_in_the_kernel() {
    /// More than the client's kernel takes, and less than the sidecar's.
    const SIZE: usize = 180_000;
    let app = App::responding(|_| ok(&"x".repeat(SIZE))).await;
    let mut sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    let kernel = SockDiag::new().ok().filter(|kernel| kernel.has_listener(sidecar.outbound()) == Some(true));
    let Some(_) = has_if(Need::SockDiag, kernel) else { return };
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
    wait_until("the application has the request", || app.requests().len() == 1).await;
    let mut idle = Client::connect(sidecar.outbound()).await;
    assert_eq!(idle.get("h", "/").await.status, 200);
    sidecar.signal("TERM");
    idle.closed().await;
    // Longer than a silent client is waited for.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    client.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
    assert!(client.response().await.is_complete());
    drop(client);
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
}

#[tokio::test]
async fn a_shutdown_does_not_cut_a_download_over_http2() {
    const SIZE: usize = 4 << 20;
    let app = App::responding(|_| ok(&"x".repeat(SIZE))).await;
    let mut sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    let mut client = Frames::connect(sidecar.outbound(), &[]).await;
    client.send(frames::get(1, "/")).await;
    wait_until("the application has the request", || app.requests().len() == 1).await;
    sidecar.signal("TERM");
    let (mut received, mut is_stopping) = (0, false);
    while let Some(next) = client.next().await {
        is_stopping |= next.kind == frames::GOAWAY;
        if next.kind == PING && next.flags & ACK == 0 {
            let window = if is_stopping { SIZE as u32 } else { 1 };
            let reply =
                [frame(PING, ACK, 0, &next.payload), window_update(0, window), window_update(1, window)];
            client.send(reply.concat()).await;
        } else if next.kind == DATA {
            received += next.payload.len();
            // Slower than the sidecar, so that the end of the response waits in its kernel.
            tokio::time::sleep(Duration::from_millis(5)).await;
            client.send(window_update(0, next.payload.len().max(1) as u32)).await;
        }
    }
    assert_eq!(received, SIZE);
    drop(client);
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
}

/// Checks that each request that has reached the application gets its response.
async fn read_after_sigterm<S>(mut client: Client<S>, app: &App, mut sidecar: Sidecar)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    client.send(requests()).await;
    wait_until("there are more responses than the client's kernel takes", || app.requests().len() >= 30)
        .await;
    sidecar.signal("TERM");
    eventually("the listener closes", async || TcpStream::connect(sidecar.outbound()).await.err()).await;
    let mut received = 0;
    while let Some(response) = client.try_response().await {
        received += usize::from(response.status == 200 && response.is_complete());
    }
    assert_eq!(received, app.requests().len());
    drop(client);
    assert_eq!(sidecar.wait_for_exit().await.code(), Some(0));
}
