//! An upgrade with a body, from a client's connection to an endpoint's, both in memory.

use std::{
    future::poll_fn,
    pin::pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Empty;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::*;
use crate::message::framing::{CoarseClock, ConnState, EndpointIo, GuardedIo, HeadLimits};
use outrigger_snapshot::listeners::message::HeaderCase;

const SETTINGS: Settings = Settings { max_headers: 100, header_case: HeaderCase::Title };
const UPGRADE: &str = "POST / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: echo\r\n";

/// Forwards one upgrade, and then copies bytes. Returns false if there was no tunnel.
async fn forward(client: DuplexStream, endpoint: DuplexStream) -> bool {
    let state = ConnState::new(CoarseClock::default());
    let limits = Rc::new(HeadLimits { max_bytes: 8192, max_headers: 100 });
    let mut io = GuardedIo::new(client, Rc::clone(&state), limits);
    io.detect().await.unwrap();
    let upstream = Client::new(EndpointIo::new(endpoint), SETTINGS);
    let service = |request: Request<IncomingBody>| {
        let (active, upstream, (head, body)) = (state.begin_request(), &upstream, request.into_parts());
        upstream.begin(&head, &[], body);
        Box::pin(async move {
            let response: Response<_> = poll_fn(|cx| upstream.poll_response(|_| {}, cx)).await.unwrap();
            assert!(active.grant_upgrade());
            response.map(|_| Empty::<Bytes>::new())
        })
    };
    let mut serving = Box::pin(serve(&mut io, SETTINGS, service));
    let served = poll_fn(|cx| {
        let polled = serving.as_mut().poll(cx);
        if polled.is_pending() && state.is_responding() {
            let write = |cx: &mut Context<'_>, bytes: &[u8]| {
                let count = state.inserts().add_switched(bytes);
                if count > 0 {
                    cx.waker().wake_by_ref();
                }
                count
            };
            let _ = upstream.poll_switch(write, cx);
        }
        polled
    });
    let Ok(received) = served.await else { return false };
    drop(serving);
    assert!(received.is_empty());
    io.start_tunnel();
    let mut write = |cx: &mut Context<'_>, bytes: &[u8]| match pin!(io.write(bytes)).poll(cx) {
        Poll::Ready(count) => count.unwrap(),
        Poll::Pending => 0,
    };
    poll_fn(|cx| upstream.poll_switch(&mut write, cx)).await;
    let Some(mut switched) = upstream.take_switched() else { return false };
    io.write_all(&switched.received).await.unwrap();
    tokio::io::copy_bidirectional(&mut io, &mut switched.io).await.unwrap();
    true
}

async fn read_head(stream: &mut DuplexStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

/// Sends `rest` after the 101 of an endpoint that echoes. Returns the echo, and whether there was a tunnel.
async fn echoed(framing: &str, rest: &str) -> (String, bool) {
    let ((mut client, downstream), (mut endpoint, upstream)) = (duplex(1000), duplex(1000));
    let echoing = async {
        read_head(&mut endpoint).await;
        endpoint.write_all(b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: echo\r\n\r\n>").await.unwrap();
        let (mut reader, mut writer) = tokio::io::split(endpoint);
        let _ = tokio::io::copy(&mut reader, &mut writer).await;
    };
    let calling = async {
        client.write_all(format!("{UPGRADE}{framing}\r\n\r\n").as_bytes()).await.unwrap();
        assert!(read_head(&mut client).await.starts_with("HTTP/1.1 101"));
        assert_eq!(client.read_u8().await.unwrap(), b'>');
        let ((mut reader, mut writer), mut echo) = (tokio::io::split(client), String::new());
        let sending = async { writer.write_all(rest.as_bytes()).await.and(writer.shutdown().await) };
        let _ = tokio::join!(sending, reader.read_to_string(&mut echo));
        echo
    };
    let all = async { tokio::join!(calling, forward(downstream, upstream), echoing) };
    let (echo, is_tunnel, ()) = tokio::time::timeout(Duration::from_secs(1), all).await.unwrap();
    (echo, is_tunnel)
}

#[tokio::test(start_paused = true)]
async fn the_body_of_an_upgrade_precedes_the_tunnel_also_if_the_101_comes_first() {
    let large = format!("{}PING", "x".repeat(300_000));
    for (framing, rest) in [
        ("Content-Length: 10", "0123456789PING"),
        ("Content-Length: 300000", &large),
        ("Transfer-Encoding: chunked", "2\r\nhi\r\n0\r\nX-Sum: 1\r\n\r\nPING"),
    ] {
        let (echo, is_tunnel) = echoed(framing, rest).await;
        assert!(is_tunnel && echo == rest, "{framing}: {} bytes", echo.len());
    }
}

#[tokio::test(start_paused = true)]
async fn no_tunnel_follows_a_body_that_is_malformed_or_cut_off() {
    for (framing, rest) in [("Transfer-Encoding: chunked", "zz\r\nPING"), ("Content-Length: 10", "01234")] {
        let (echo, is_tunnel) = echoed(framing, rest).await;
        assert!(!is_tunnel && !echo.contains("PING"), "{framing}: {echo}");
    }
}
