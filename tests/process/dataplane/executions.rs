//! A scripted server fails at every point of an exchange, chosen by a seed, and counts how often it executes each POST.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde_json::json;

use super::mtls::{Pair, caller_config, mtls_config};
use crate::support::{
    App, Client, Connection, Sidecar,
    authority::{Authority, CertDir},
    frames::{self, DATA, END_HEADERS, END_STREAM, Frames, GOAWAY, HEADERS, frame},
    http2::{self, Http2},
    sidecar::{api, free_address, with},
};

/// How far the server gets with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Point {
    Connected,
    HeadRead,
    BodyRead,
    PartOfHeadSent,
    HeadSent,
    Done,
}

/// What it does then. HTTP/1.1 can only close or reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Close,
    Reset,
    /// RST_STREAM with this code.
    ResetStream(u32),
    /// GOAWAY that includes the request.
    GoAway(u32),
    /// GOAWAY that excludes it.
    Exclude,
}

struct Script {
    rng: fastrand::Rng,
    /// Of the current request.
    size: usize,
    executions: usize,
    disclaimed: usize,
    /// Requests that have arrived complete, but not as they were sent.
    mangled: usize,
    steps: Vec<(Point, Fault)>,
}

type Shared = Arc<Mutex<Script>>;

/// Returns the next fault. A request counts as executed from its head on, unless the server says that it is not.
fn next_step(script: &Shared, is_http2: bool) -> (Point, Fault) {
    let script = &mut *script.lock().unwrap();
    let points = [Point::HeadRead, Point::BodyRead, Point::PartOfHeadSent, Point::HeadSent, Point::Done];
    let point = if script.rng.bool() { Point::Done } else { script.rng.choice(points).unwrap() };
    let faults = [
        Fault::Close,
        Fault::Reset,
        Fault::ResetStream(frames::CANCEL),
        Fault::ResetStream(frames::INTERNAL_ERROR),
        Fault::GoAway(frames::NO_ERROR),
        Fault::GoAway(frames::INTERNAL_ERROR),
        Fault::ResetStream(frames::REFUSED_STREAM),
        Fault::Exclude,
    ];
    let fault = faults[script.rng.usize(..if is_http2 { faults.len() } else { 2 })];
    let disclaims = matches!(fault, Fault::ResetStream(frames::REFUSED_STREAM) | Fault::Exclude);
    if disclaims && point <= Point::BodyRead {
        script.disclaimed += 1;
    } else {
        script.executions += 1;
    }
    script.steps.push((point, fault));
    (point, fault)
}

fn check_arrival(script: &Shared, is_post: bool, size: usize) {
    let script = &mut *script.lock().unwrap();
    script.mangled += usize::from(!is_post || size != script.size);
}

async fn serve(connection: Connection, script: Shared, speaks_http2: bool) {
    if script.lock().unwrap().rng.u8(..10) == 0 {
        return script.lock().unwrap().steps.push((Point::Connected, Fault::Close));
    }
    let mut start = [0; 4];
    let has_preface = connection.wire.stream.peek(&mut start).await.is_ok() && start == *b"PRI ";
    match (has_preface, speaks_http2) {
        (true, true) => drop(serve_http2(connection, &script).await),
        (true, false) => {}
        (false, _) => serve_http1(connection, &script).await,
    }
}

async fn serve_http1(mut connection: Connection, script: &Shared) {
    const RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ndone";
    while let Some(request) = connection.head().await {
        if request.head.start_line.starts_with("OPTIONS / ") {
            return connection.send(RESPONSE).await;
        }
        let (point, fault) = next_step(script, false);
        if point > Point::HeadRead {
            let length = request.field("content-length").map_or(0, |length| length.parse().unwrap());
            let size = connection.wire.read_up_to(length).await.len();
            check_arrival(script, request.head.start_line.starts_with("POST "), size);
        }
        let sent = match point {
            Point::PartOfHeadSent => 10,
            Point::HeadSent => RESPONSE.len() - 2,
            Point::Done => RESPONSE.len(),
            _ => 0,
        };
        connection.send(&RESPONSE[..sent]).await;
        if point < Point::Done && fault == Fault::Reset {
            return connection.reset();
        } else if point < Point::Done {
            return;
        }
    }
}

async fn serve_http2(connection: Connection, script: &Shared) -> Option<()> {
    /// `:method: POST` and `:status: 200` in the static table of HPACK.
    const POST: u8 = 0x83;
    const OK: u8 = 0x88;
    let mut peer = Frames::accept(connection, &[(frames::INITIAL_WINDOW_SIZE, 1 << 20)]).await?;
    peer.send(frames::window_update(0, 1 << 30)).await;
    loop {
        let head = peer.next_of(&[HEADERS]).await?;
        let stream = head.stream;
        let (point, fault) = next_step(script, true);
        if point > Point::HeadRead {
            let mut flags = head.flags;
            let mut size = 0;
            while flags & END_STREAM == 0 {
                let data = peer.until(DATA, stream).await?;
                size += data.payload.len();
                flags = data.flags;
            }
            check_arrival(script, head.payload[0] == POST, size);
        }
        let response = frame(HEADERS, END_HEADERS, stream, &[OK]);
        match point {
            Point::PartOfHeadSent => return peer.send(&response[..5]).await.then_some(()),
            Point::HeadSent | Point::Done => drop(peer.send(response).await),
            _ => {}
        }
        let go_away =
            |last: u32, code: u32| frame(GOAWAY, 0, 0, &[last.to_be_bytes(), code.to_be_bytes()].concat());
        let last_words = match fault {
            _ if point == Point::Done => frame(DATA, END_STREAM, stream, b"done"),
            Fault::Close | Fault::Reset => return None,
            // A server that has responded may not disclaim the request.
            Fault::Exclude | Fault::ResetStream(frames::REFUSED_STREAM) if point == Point::HeadSent => {
                return None;
            }
            Fault::ResetStream(code) => frames::reset(stream, code),
            Fault::GoAway(code) => return peer.send(go_away(stream, code)).await.then_some(()),
            Fault::Exclude => go_away(stream.saturating_sub(2), frames::NO_ERROR),
        };
        peer.send(last_words).await;
    }
}

/// Returns whether the client has got a whole 200.
async fn post(sidecar: &Sidecar, http2: Option<&Http2>, size: usize, has_length: bool) -> bool {
    if let Some(client) = http2 {
        let mut request = http::Request::post("http://h/order");
        if has_length {
            request = request.header("content-length", size);
        }
        let response = client.send(request.body(Bytes::from(vec![b'x'; size])).unwrap()).await;
        return response.is_ok_and(|response| response.status == 200);
    }
    let mut client = Client::connect(sidecar.outbound()).await;
    // The first request of a connection never gets a pooled one.
    assert_eq!(client.get("ping", "/").await.status, 204);
    client
        .send(format!(
            "POST /order HTTP/1.1\r\nhost: h\r\ncontent-length: {size}\r\n\r\n{}",
            "x".repeat(size)
        ))
        .await;
    client.try_response().await.is_some_and(|response| response.status == 200 && response.is_complete())
}

async fn run(seed: u64, protocol: &str, speaks_http2: bool, has_two_sidecars: bool) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let script =
        Script { rng: rng.fork(), size: 0, executions: 0, disclaimed: 0, mangled: 0, steps: Vec::new() };
    let script = Arc::new(Mutex::new(script));
    let served = Arc::clone(&script);
    let app = App::script(move |connection| serve(connection, Arc::clone(&served), speaks_http2)).await;
    let authority = Authority::new("mesh");
    let folders = ["web", "api"].map(|name| CertDir::for_service(&authority, name));
    let own = json!({ "service": { "address": app.endpoint(), "protocol": protocol } });
    let callee = Sidecar::start(mtls_config("api", &folders[1], "strict", own)).await;
    let config = if has_two_sidecars {
        caller_config(&folders[0], &[callee.inbound().to_string()])
    } else {
        with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": protocol } } }))
    };
    let retry = json!({ "attempts": 3, "retry_on": ["5xx", "reset", "refused-stream", "connect-failure"], "max_body": "1000B" });
    let routes = json!([{ "match": { "hosts": ["ping"] }, "direct_response": { "status": 204 } }, { "service": "api" }]);
    let settings = json!({ "defaults": { "retry": retry, "circuit_breaker": "none" }, "routes": routes });
    let caller = Sidecar::start(with(config, settings)).await;
    let http2 = Http2::connect(caller.outbound()).await;
    let mut succeeded = 0;
    for number in 0..REQUESTS {
        let size = rng.choice([0, 20, 5000, 70_000]).unwrap();
        script.lock().unwrap().size = size;
        let is_ok =
            post(&caller, rng.bool().then_some(&http2), size, rng.bool() || protocol != "http2").await;
        let script = &mut *script.lock().unwrap();
        let case = format!("seed {seed}, {protocol}, request {number} of {size} bytes: {:?}", script.steps);
        assert!(script.executions <= 1, "it ran twice; {case}");
        assert!(script.executions == 1 || !is_ok, "a 200 without an execution; {case}");
        assert_eq!(script.mangled, 0, "the server got another request; {case}");
        succeeded += usize::from(is_ok);
        script.executions = 0;
        script.steps.clear();
    }
    assert!((1..REQUESTS).contains(&succeeded), "seed {seed}: {succeeded} succeeded");
    assert!(protocol != "http2" || script.lock().unwrap().disclaimed > 0);
}

const REQUESTS: usize = 120;

async fn run_with_each_server(seed: u64) {
    for (protocol, speaks_http2) in [("auto", false), ("auto", true), ("http2", true)] {
        tokio::join!(run(seed, protocol, speaks_http2, false), run(seed, protocol, speaks_http2, true));
    }
}

#[tokio::test]
async fn a_post_runs_at_most_once_and_arrives_whole_wherever_its_server_fails() {
    run_with_each_server(0).await;
}

#[tokio::test]
#[ignore = "full level: each seed starts twelve sidecars"]
async fn a_post_runs_at_most_once_with_any_seed() {
    for seed in outrigger_testkit::seeds(24) {
        run_with_each_server(seed).await;
    }
}

#[tokio::test]
async fn a_post_does_not_run_again_because_its_application_passes_on_the_reply_to_a_call_of_its_own() {
    let relayed =
        "HTTP/1.1 502 Bad Gateway\r\nx-outrigger-flag: upstream_connect\r\ncontent-length: 0\r\n\r\n";
    let app = App::responding(move |_| relayed.into()).await;
    let pair = Pair::start(&app).await;
    assert!(!post(&pair.web, Some(&Http2::connect(pair.web.outbound()).await), 5, true).await);
    assert_eq!(app.requests().len(), 1);
}

#[tokio::test]
async fn a_post_does_not_run_again_because_an_endpoint_without_a_sidecar_passes_on_such_a_reply() {
    // The reply is made by the outbound listener itself, or by an inbound listener behind it.
    let from_inbound =
        "HTTP/1.1 502 Bad Gateway\r\nx-outrigger-flag: upstream_connect\r\ncontent-length: 0\r\n\r\n";
    let inbound = App::responding(move |_| from_inbound.into()).await;
    for called in [free_address().to_string(), inbound.endpoint()] {
        let own = Sidecar::start(api(&[called])).await;
        let reply = Client::connect(own.outbound()).await.get("api", "/").await;
        let fields = ["x-outrigger-flag", "x-outrigger-listener"]
            .map(|name| reply.field(name).map(|value| format!("{name}: {value}\r\n")).unwrap_or_default());
        assert_eq!(fields[0], "x-outrigger-flag: upstream_connect\r\n");
        let relayed = format!("HTTP/1.1 502 Bad Gateway\r\n{}content-length: 0\r\n\r\n", fields.concat());
        let app = App::responding(move |_| relayed.clone().into()).await;
        let caller = Sidecar::start(api(&[app.endpoint()])).await;
        assert!(!post(&caller, Some(&Http2::connect(caller.outbound()).await), 5, true).await);
        assert_eq!(app.requests().len(), 1);
    }
}

#[tokio::test]
async fn a_post_waits_for_the_settings_of_a_new_connection_and_so_survives_a_listener_that_closes() {
    let app = App::script(|mut connection| async move {
        if connection.number == 0 {
            connection.wire.read_some().await;
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            return connection.reset();
        }
        http2::serve_all(connection, h2::server::Builder::new(), async |_, mut respond| {
            http2::reply(&mut respond, "done");
        })
        .await;
    })
    .await;
    let sidecar = Sidecar::start(with(
        api(&[app.endpoint()]),
        json!({ "services": { "api": { "protocol": "http2" } } }),
    ))
    .await;
    assert!(post(&sidecar, Some(&Http2::connect(sidecar.outbound()).await), 0, true).await);
}
