//! Calls between nodes over sockets: the guarantees, with and without mTLS, and the treatment of unknown callers.

mod relay;
mod world;

use std::{net::SocketAddr, pin::pin, sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use http::StatusCode;
use outrigger_testkit::{FrozenClock, free_address};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::Instant,
};

use self::{
    relay::{Relay, Wire},
    world::{Authorities, TestNode, caller, eventually, own, raw},
};
use super::{error::Part, *};
use outrigger_rt::Phase;

const SECOND: Duration = Duration::from_secs(1);
/// The resolution of timers.
const TICK: Duration = Duration::from_millis(1);
const LONG: Duration = Duration::from_secs(20);

fn target(node: u64, address: SocketAddr) -> RpcTarget {
    RpcTarget { node, address }
}

async fn echo(caller: &Caller, to: &RpcTarget, lane: Lane) -> Result<Bytes, RpcError> {
    caller.call(to, lane, "echo", Bytes::from_static(b"hello"), LONG).await
}

#[tokio::test]
async fn a_call_is_answered_in_plain_text() {
    let node = TestNode::start(7, None).await;
    let caller = caller(3, None);
    assert_eq!(echo(&caller, &node.target(), Lane::Log).await.unwrap(), "hello");
    let who = caller.call(&node.target(), Lane::Heartbeat, "who", Bytes::new(), LONG).await.unwrap();
    assert_eq!(who, "3 -");
}

#[tokio::test]
async fn a_call_over_mtls_is_answered_and_carries_the_verified_caller_identity() {
    let world = Authorities::new();
    let node = TestNode::start(7, Some(world.ours("api"))).await;
    let caller = caller(3, Some(&world.ours("web")));
    let body = Bytes::from(vec![7; MAX_BODY_SIZE]);
    let answer = caller.call(&node.target(), Lane::Bulk, "echo", body.clone(), LONG).await.unwrap();
    assert!(answer == body, "a body of the maximum size must be echoed unchanged");
    let who = caller.call(&node.target(), Lane::Heartbeat, "who", Bytes::new(), LONG).await.unwrap();
    assert_eq!(who, "3 spiffe://mesh.local/service/web");
}

#[tokio::test]
async fn a_caller_cannot_impersonate_a_node_of_another_service() {
    let world = Authorities::new();
    let known = Arc::new(VerifiedNodes::default());
    let node = TestNode::start_knowing(7, world.ours("api"), Arc::clone(&known)).await;
    let web = caller(3, Some(&world.ours("web")));
    let refused = |error: RpcError| match error.failure {
        RpcFailure::Refused { status: StatusCode::FORBIDDEN, text } => text,
        other => panic!("{other}"),
    };
    let text = refused(echo(&web, &node.target(), Lane::Log).await.unwrap_err());
    assert!(text.contains("has not proved yet who it is"), "{text}");
    known.record(3, "web".into(), None);
    known.record(4, "db".into(), None);
    assert_eq!(echo(&web, &node.target(), Lane::Log).await.unwrap(), "hello");
    // The number of another node, with a certificate that is valid for the caller's own service.
    let error = echo(&caller(4, Some(&world.ours("web"))), &node.target(), Lane::Log).await.unwrap_err();
    assert!(error.failure.is_unprocessed());
    let text = refused(error);
    assert!(text.contains("to the service `db`") && text.contains("service/web"), "{text}");
    assert_eq!(node.answers.calls.load(Relaxed), 1, "neither rejected call may reach the handler");
}

#[tokio::test]
async fn a_call_between_unverified_nodes_fails_and_queues_the_peer_for_verification() {
    let world = Authorities::new();
    let node = TestNode::start_knowing(7, world.ours("api"), Arc::default()).await;
    let known = Arc::new(VerifiedNodes::default());
    let ours = Caller::with_verified_nodes(
        &own(3),
        Some(world.ours("web").any_member().unwrap()),
        Arc::clone(&known),
    );
    // First it does not know the other node, then the other node does not know it.
    for service in [None, Some("api")] {
        if let Some(service) = service {
            known.record(7, service.into(), None);
        }
        tokio::time::sleep(connection::BACKOFF).await;
        let error = echo(&ours, &node.target(), Lane::Log).await.unwrap_err();
        assert!(error.failure.is_unverified() && error.failure.is_unprocessed(), "{error}");
        assert_eq!(known.wait_for_unverified().await, [7].into(), "{service:?}");
    }
}

#[tokio::test]
async fn a_server_cannot_impersonate_a_node_of_another_service() {
    let world = Authorities::new();
    let node = TestNode::start(7, Some(world.ours("web"))).await;
    let known = Arc::new(VerifiedNodes::default());
    let ours = Caller::with_verified_nodes(
        &own(3),
        Some(world.ours("api").any_member().unwrap()),
        Arc::clone(&known),
    );
    for (service, is_answered) in [(None, false), (Some("db"), false), (Some("web"), true)] {
        if let Some(service) = service {
            known.record(7, service.into(), None);
        }
        // A failed connection is not retried at once.
        tokio::time::sleep(connection::BACKOFF).await;
        let answer = echo(&ours, &node.target(), Lane::Log).await;
        assert_eq!(answer.is_ok(), is_answered, "{service:?} {answer:?}");
    }
    assert_eq!(
        node.answers.calls.load(Relaxed),
        1,
        "no call may reach the node before its service is verified"
    );
}

#[tokio::test]
async fn an_until_stopped_server_keeps_answering_while_draining() {
    let rpc = RpcServer::bind(([127, 0, 0, 1], 0).into(), None, own(7)).unwrap();
    let node = TestNode::run(rpc.until_stopped(), 7);
    node.drain.advance(Phase::Draining);
    assert_eq!(echo(&caller(3, None), &node.target(), Lane::Log).await.unwrap(), "hello");
    node.stop().await;
}

#[tokio::test]
async fn calls_to_the_wrong_cluster_or_node_are_rejected() {
    let node = TestNode::start(7, None).await;
    let other = LocalNode { cluster: "else where %".into(), node: 3 };
    let error = echo(&Caller::new(&other, None), &node.target(), Lane::Log).await.unwrap_err();
    assert!(matches!(error.failure, RpcFailure::Refused { status: StatusCode::FORBIDDEN, .. }), "{error}");
    let wrong = target(8, node.address);
    let error = echo(&caller(3, None), &wrong, Lane::Log).await.unwrap_err();
    let expected = format!("node at {}: rejected the call (421): this is node 7, not node 8", node.address);
    assert_eq!(error.to_string(), expected);
    assert!(error.failure.is_unprocessed());
    assert_eq!(node.answers.calls.load(Relaxed), 0, "neither rejected call may reach the handler");
}

#[tokio::test]
async fn a_rejection_reaches_the_caller_with_its_status_and_text() {
    let node = TestNode::start(7, None).await;
    let caller = caller(3, None);
    let refused = caller.call(&node.target(), Lane::Log, "refuse", Bytes::new(), LONG).await;
    let text = "not today".to_owned();
    assert_eq!(refused.unwrap_err().failure, RpcFailure::Refused { status: StatusCode::CONFLICT, text });
    let unknown = caller.call(&node.target(), Lane::Log, "Nonsense!", Bytes::new(), LONG).await;
    let failure = unknown.unwrap_err().failure;
    assert!(matches!(failure, RpcFailure::Refused { status: StatusCode::NOT_FOUND, .. }), "{failure}");
}

#[tokio::test]
async fn a_call_times_out_at_its_deadline_and_its_handler_is_cancelled() {
    let node = TestNode::start(7, None).await;
    let limit = Duration::from_millis(200);
    let (caller, to, clock) = (caller(3, None), node.target(), FrozenClock::start());
    let mut late = pin!(caller.call(&to, Lane::Log, "hang", Bytes::new(), limit));
    let almost = async {
        clock.until("the call reaches the handler", || node.answers.calls.load(Relaxed) == 1).await;
        clock.advance(limit - TICK).await;
    };
    tokio::select! {
        biased;
        early = &mut late => panic!("the call ended before its deadline: {early:?}"),
        () = almost => {}
    }
    clock.advance(2 * TICK).await;
    let deadline = Instant::now();
    assert_eq!(late.await.unwrap_err().failure, RpcFailure::TimedOut(limit));
    assert_eq!(deadline.elapsed(), Duration::ZERO);
    clock.until("the handler is cancelled", || node.answers.dropped.load(Relaxed) == 1).await;
}

#[tokio::test]
async fn a_server_enforces_the_deadline_even_if_the_caller_keeps_waiting() {
    let node = TestNode::start(7, None).await;
    let request = raw::request("hang", 7, 100).body(raw::empty()).unwrap();
    let clock = FrozenClock::start();
    let expiring = async {
        clock.until("the call reaches the handler", || node.answers.calls.load(Relaxed) == 1).await;
        clock.advance(100 * TICK + TICK).await;
    };
    let (response, ()) = tokio::join!(raw::send(node.address, request), expiring);
    assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(node.answers.dropped.load(Relaxed), 1);
}

#[tokio::test]
async fn a_cancelled_call_cancels_its_remote_handler() {
    let node = TestNode::start(7, None).await;
    let (caller, to) = (caller(3, None), node.target());
    let hanging = caller.call(&to, Lane::Log, "hang", Bytes::from(vec![0; 1 << 20]), LONG);
    tokio::select! {
        _ = hanging => panic!("the call to the hanging handler must not complete"),
        () = eventually("the call reaches the handler", || node.answers.calls.load(Relaxed) == 1) => {}
    }
    eventually("the handler is cancelled", || node.answers.dropped.load(Relaxed) == 1).await;
    assert_eq!(echo(&caller, &to, Lane::Log).await.unwrap(), "hello");
}

#[tokio::test]
async fn a_body_that_is_too_long_is_refused_without_being_read() {
    let node = TestNode::start(7, None).await;
    let long = Bytes::from(vec![0; MAX_BODY_SIZE + 1]);
    let error = caller(3, None).call(&node.target(), Lane::Log, "echo", long, LONG).await.unwrap_err();
    assert_eq!(error.failure, RpcFailure::TooLong(Part::Request));
    // A body that only announces a large length.
    let (body, pulled) = raw::endless();
    let with_length =
        raw::request("echo", 7, 20_000).header("content-length", MAX_BODY_SIZE + 1).body(body).unwrap();
    assert_eq!(raw::send(node.address, with_length).await.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert!(pulled.load(Relaxed) < MAX_BODY_SIZE, "{pulled:?}");
    // A large body without an announced length.
    let (body, _) = raw::endless();
    let without_length = raw::request("echo", 7, 20_000).body(body).unwrap();
    assert_eq!(raw::send(node.address, without_length).await.status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(node.answers.calls.load(Relaxed), 0);
    // The call was processed, although the response is too long.
    let error =
        caller(3, None).call(&node.target(), Lane::Log, "much", Bytes::new(), LONG).await.unwrap_err();
    assert!(!error.failure.is_unprocessed(), "{error}");
}

#[tokio::test]
async fn malformed_calls_are_refused_one_by_one() {
    let node = TestNode::start(7, None).await;
    for (name, value) in [
        ("outrigger-to", "seven"),
        ("outrigger-to", "+7"),
        ("outrigger-from", ""),
        ("outrigger-deadline-ms", "-1"),
        ("outrigger-deadline-ms", "99999999999999999999"),
    ] {
        let mut request = raw::request("echo", 7, 1000).body(raw::empty()).unwrap();
        request.headers_mut().insert(name, value.parse().unwrap());
        assert_eq!(
            raw::send(node.address, request).await.status(),
            StatusCode::BAD_REQUEST,
            "{name}: {value}"
        );
    }
    let twice = raw::request("echo", 7, 1000).header("outrigger-to", "8").body(raw::empty()).unwrap();
    assert_eq!(raw::send(node.address, twice).await.status(), StatusCode::BAD_REQUEST);
    for path in ["", "Echo", "a-b", "e%63ho", &"x".repeat(65)] {
        let request = raw::request(path, 7, 1000).body(raw::empty()).unwrap();
        assert_eq!(raw::send(node.address, request).await.status(), StatusCode::NOT_FOUND, "{path}");
    }
    assert_eq!(node.answers.calls.load(Relaxed), 0);
}

#[tokio::test]
async fn a_peer_that_is_gone_is_unreachable_at_once_and_works_again_when_it_is_back() {
    let world = Authorities::new();
    let mesh = world.ours("api");
    let node = TestNode::start_at(free_address(), 7, Some(mesh.clone())).await;
    let to = node.target();
    let caller = caller(3, Some(&world.ours("web")));
    assert!(echo(&caller, &to, Lane::Heartbeat).await.is_ok());
    node.stop().await;
    let clock = FrozenClock::start();
    let began = Instant::now();
    for _ in 0..100 {
        let error = echo(&caller, &to, Lane::Heartbeat).await.unwrap_err();
        assert!(matches!(error.failure, RpcFailure::Unreachable(_)), "{error}");
    }
    assert_eq!(began.elapsed(), Duration::ZERO, "no call may wait for a timer");
    drop(clock);
    let _back = TestNode::start_at(to.address, 7, Some(mesh)).await;
    let again = tokio::time::timeout(LONG, async {
        while echo(&caller, &to, Lane::Heartbeat).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    assert!(again.await.is_ok());
}

#[tokio::test]
async fn a_call_after_a_closed_connection_reconnects_and_succeeds() {
    let node = TestNode::start(7, None).await;
    let relay = Relay::to(node.address).await;
    let (caller, to) = (caller(3, None), target(7, relay.address));
    for round in 1..5 {
        let answer = echo(&caller, &to, Lane::Log).await;
        assert!(answer.is_ok(), "{answer:?}");
        assert_eq!(relay.count(), round);
        relay.cut();
        eventually("the relayed connection is closed", || relay.open() == 0).await;
        // A connection that breaks immediately is not retried at once.
        tokio::time::sleep(2 * connection::BACKOFF).await;
    }
}

/// The runtime has one thread and polls its sockets only when idle. It therefore learns at the same time that the
/// connection was closed and that the test continues, and the test runs first.
#[tokio::test]
async fn a_call_whose_connection_closes_before_it_is_sent_is_reported_unprocessed() {
    let node = TestNode::start(7, None).await;
    let wire = Wire::to(node.address);
    let (caller, to) = (caller(3, None), target(7, wire.address));
    let starting_signal = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    assert!(echo(&caller, &to, Lane::Log).await.is_ok());
    let calls = node.answers.calls.load(Relaxed);
    wire.cut();
    let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    sender.send_to(b"go", starting_signal.local_addr().unwrap()).unwrap();
    starting_signal.recv(&mut [0; 2]).await.unwrap();
    if let Err(error) = echo(&caller, &to, Lane::Log).await {
        assert!(error.failure.is_unprocessed(), "{error}");
        assert_eq!(node.answers.calls.load(Relaxed), calls);
    }
}

#[tokio::test]
async fn each_lane_has_its_own_connection() {
    let node = TestNode::start(7, None).await;
    let relay = Relay::to(node.address).await;
    let (caller, to) = (caller(3, None), target(7, relay.address));
    assert!(echo(&caller, &to, Lane::Bulk).await.is_ok());
    relay.freeze();
    assert!(echo(&caller, &to, Lane::Heartbeat).await.is_ok());
    let clock = FrozenClock::start();
    let mut big = pin!(caller.call(&to, Lane::Bulk, "echo", Bytes::from(vec![0; MAX_BODY_SIZE]), SECOND));
    let beats = async {
        for _ in 0..50 {
            assert!(echo(&caller, &to, Lane::Heartbeat).await.is_ok());
        }
    };
    tokio::select! {
        biased;
        stalled = &mut big => panic!("the heartbeats waited for the stalled call: {:?}", stalled.err()),
        () = beats => {}
    }
    clock.advance(SECOND + TICK).await;
    assert!(matches!(big.await.unwrap_err().failure, RpcFailure::TimedOut(_)));
    assert!(echo(&caller, &to, Lane::Log).await.is_ok());
    assert_eq!(relay.count(), 3);
}

#[tokio::test]
async fn a_peer_that_falls_silent_is_noticed_by_pings() {
    let node = TestNode::start(7, None).await;
    let relay = Relay::to(node.address).await;
    let (caller, to) = (caller(3, None), target(7, relay.address));
    assert!(echo(&caller, &to, Lane::Heartbeat).await.is_ok());
    relay.freeze();
    // Nothing gets through any more, so paused time cannot overtake a response.
    tokio::task::yield_now().await;
    tokio::time::pause();
    let began = Instant::now();
    let error = echo(&caller, &to, Lane::Heartbeat).await.unwrap_err();
    assert!(matches!(error.failure, RpcFailure::Aborted(_)), "{error}");
    assert!(began.elapsed() < 6 * SECOND, "{:?}", began.elapsed());
    tokio::time::resume();
    assert!(echo(&caller, &to, Lane::Heartbeat).await.is_ok());
}

#[tokio::test]
async fn two_hundred_calls_at_once_share_one_connection() {
    let world = Authorities::new();
    let node = TestNode::start(7, Some(world.ours("api"))).await;
    let relay = Relay::to(node.address).await;
    let (caller, to) = (caller(3, Some(&world.ours("web"))), target(7, relay.address));
    let mut calls = JoinSet::new();
    for number in 0..200_u8 {
        let caller = caller.clone();
        calls.spawn(async move {
            let body = Bytes::from(vec![number; 1000]);
            // The response is sent when all calls have arrived.
            caller.call(&to, Lane::Log, "gather", body.clone(), LONG).await.unwrap() == body
        });
    }
    let answered = calls.join_all().await;
    assert!(answered.len() == 200 && answered.iter().all(|is_right| *is_right));
    assert_eq!(relay.count(), 1);
}

#[tokio::test]
async fn untrusted_and_plaintext_peers_cannot_exchange_calls() {
    let world = Authorities::new();
    let node = TestNode::start(7, Some(world.ours("api"))).await;
    for untrusted in [world.of_another_domain("web"), world.of_another_root("web")] {
        let error = echo(&caller(3, Some(&untrusted)), &node.target(), Lane::Log).await.unwrap_err();
        assert!(error.failure.is_certificate_rejected() && error.failure.is_unprocessed(), "{error}");
    }
    let plain = echo(&caller(3, None), &node.target(), Lane::Log).await.unwrap_err();
    assert!(matches!(plain.failure, RpcFailure::Unreachable(_)), "{plain}");
    assert_eq!(node.answers.calls.load(Relaxed), 0);
    // An unknown server does not receive a call either.
    let untrusted = TestNode::start(8, Some(world.of_another_root("api"))).await;
    let error = echo(&caller(3, Some(&world.ours("web"))), &untrusted.target(), Lane::Log).await.unwrap_err();
    assert!(error.failure.is_certificate_rejected() && error.failure.is_unprocessed(), "{error}");
    assert_eq!(untrusted.answers.calls.load(Relaxed), 0);
}

#[tokio::test]
async fn a_handshake_that_breaks_off_is_no_rejected_certificate() {
    let caller = caller(3, Some(&Authorities::new().ours("web")));
    // A reset, an end, a server without TLS, and the alert `internal_error`.
    let replies: [Option<&[u8]>; 4] =
        [None, Some(b""), Some(b"HTTP/1.1 400 Bad Request\r\n\r\n"), Some(&[21, 3, 3, 0, 2, 2, 80])];
    for (node, reply) in (7..).zip(replies) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = target(node, listener.local_addr().unwrap());
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            // Closing with unread bytes sends a reset.
            stream.read_exact(&mut [0]).await.unwrap();
            if let Some(reply) = reply {
                stream.write_all(reply).await.unwrap();
                stream.shutdown().await.unwrap();
                let _ = stream.read_to_end(&mut Vec::new()).await;
            }
        };
        let (result, ()) = tokio::join!(echo(&caller, &to, Lane::Log), serve);
        let failure = result.unwrap_err().failure;
        assert!(
            matches!(failure, RpcFailure::Unreachable(_)) && !failure.is_certificate_rejected(),
            "{failure}"
        );
    }
}

#[tokio::test]
async fn a_caller_that_is_no_longer_trusted_is_rejected_on_its_existing_connection() {
    let world = Authorities::new();
    let mesh = world.ours("api");
    let node = TestNode::start(7, Some(mesh.clone())).await;
    let caller = caller(3, Some(&world.ours("web")));
    assert!(echo(&caller, &node.target(), Lane::Log).await.is_ok());
    mesh.replace_trust(world.trust_in_another_root());
    let error = echo(&caller, &node.target(), Lane::Log).await.unwrap_err();
    assert!(matches!(error.failure, RpcFailure::Refused { status: StatusCode::FORBIDDEN, .. }), "{error}");
    assert_eq!(node.answers.calls.load(Relaxed), 1);
}

#[tokio::test]
async fn a_new_certificate_uses_a_new_connection_and_in_flight_calls_complete() {
    let world = Authorities::new();
    let node = TestNode::start(7, Some(world.ours("api"))).await;
    let relay = Relay::to(node.address).await;
    let mesh = world.ours("web");
    let (caller, to) = (caller(3, Some(&mesh)), target(7, relay.address));
    let slow = caller.call(&to, Lane::Log, "wait", Bytes::new(), LONG);
    let meanwhile = async {
        eventually("the call reaches the handler", || node.answers.calls.load(Relaxed) == 1).await;
        mesh.replace_trust(world.trust());
        assert!(echo(&caller, &to, Lane::Log).await.is_ok());
        assert_eq!(relay.count(), 2);
        node.answers.go_on.add_permits(1);
    };
    let (slow, ()) = tokio::join!(slow, meanwhile);
    assert!(slow.is_ok(), "{slow:?}");
    eventually("the old connection is closed", || relay.open() == 1).await;
}

#[tokio::test]
async fn garbage_and_idle_connections_do_not_block_other_calls() {
    let world = Authorities::new();
    for mesh in [None, Some(world.ours("api"))] {
        let node = TestNode::start(7, mesh.clone()).await;
        let mut silent = Vec::new();
        for text in [
            &b"GET / HTTP/1.1\r\n\r\n"[..],
            &[0; 4096],
            &[0xff; 70_000],
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0",
        ] {
            let mut stream = TcpStream::connect(node.address).await.unwrap();
            // The connection may be closed while data is still being written.
            let _ = stream.write_all(text).await;
            silent.push(stream);
        }
        silent.push(TcpStream::connect(node.address).await.unwrap());
        let client = mesh.as_ref().map(|_| world.ours("web"));
        assert!(echo(&caller(3, client.as_ref()), &node.target(), Lane::Log).await.is_ok());
        // The node closes connections with invalid data.
        let mut rest = Vec::new();
        let ended = tokio::time::timeout(LONG, silent[0].read_to_end(&mut rest)).await;
        assert!(ended.is_ok());
        node.stop().await;
    }
}

#[tokio::test]
async fn a_listener_that_is_not_a_node_receives_only_the_hello() {
    let service = raw::always_ok_service().await;
    let error = echo(&caller(3, None), &target(7, service.address), Lane::Log).await.unwrap_err();
    assert!(matches!(error.failure, RpcFailure::Unreachable(_)), "{error}");
    assert_eq!(*service.paths.lock().unwrap(), ["/v1/hello"]);
}

#[tokio::test]
async fn calls_in_progress_are_answered_before_the_port_closes() {
    let node = TestNode::start(7, None).await;
    let (caller, to) = (caller(3, None), node.target());
    let slow = caller.call(&to, Lane::Log, "wait", Bytes::new(), LONG);
    let draining = async {
        eventually("the call reaches the handler", || node.answers.calls.load(Relaxed) == 1).await;
        node.drain.advance(Phase::Draining);
        // The port closes at once.
        eventually("the listener is closed", || std::net::TcpStream::connect(node.address).is_err()).await;
        node.answers.go_on.add_permits(1);
    };
    let (answer, ()) = tokio::join!(slow, draining);
    assert!(answer.is_ok(), "{answer:?}");
    node.ended().await;
    let error = echo(&caller, &to, Lane::Log).await.unwrap_err();
    assert!(error.failure.is_unprocessed(), "{error}");
}

#[tokio::test]
async fn a_hanging_handler_is_cancelled_when_the_process_stops() {
    let node = TestNode::start(7, None).await;
    let (caller, to) = (caller(3, None), node.target());
    let hanging = caller.call(&to, Lane::Log, "hang", Bytes::new(), LONG);
    let answers = node.answers.clone();
    let stopping = async {
        eventually("the call reaches the handler", || answers.calls.load(Relaxed) == 1).await;
        node.drain.advance(Phase::Stopped);
        node.ended().await;
        assert_eq!(answers.dropped.load(Relaxed), 1);
    };
    let (hanging, ()) = tokio::join!(hanging, stopping);
    assert!(!hanging.unwrap_err().failure.is_unprocessed());
}

#[tokio::test]
async fn a_call_refused_unread_is_retried_once_and_reported_unprocessed() {
    let (address, refused, _tasks) = raw::refusing_node(7).await;
    let error = echo(&caller(3, None), &target(7, address), Lane::Log).await.unwrap_err();
    assert!(error.failure.is_unprocessed(), "{error}");
    assert_eq!(refused.load(Relaxed), 2);
}

#[tokio::test]
async fn a_stopping_node_sends_goaway() {
    let node = TestNode::start(7, None).await;
    let (mut sender, connection) =
        h2::client::handshake(TcpStream::connect(node.address).await.unwrap()).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { drop(connection.await) });
    let request = raw::request("hello", 7, 1000).body(()).unwrap();
    let (response, _) = sender.send_request(request, true).unwrap();
    assert_eq!(response.await.unwrap().status(), StatusCode::OK);
    node.stop().await;
    tasks.join_all().await;
    let error = sender.ready().await.unwrap_err();
    assert!(error.is_go_away() && error.is_remote(), "{error}");
}

#[tokio::test]
async fn the_least_recently_called_peer_is_evicted() {
    let node = TestNode::start(7, None).await;
    let relay = Relay::to(node.address).await;
    let (caller, first) = (caller(3, None), target(7, relay.address));
    assert!(echo(&caller, &first, Lane::Log).await.is_ok());
    for other in 100..164 {
        assert!(echo(&caller, &target(other, node.address), Lane::Log).await.is_err());
    }
    eventually("the connection to the evicted peer is closed", || relay.open() == 0).await;
    assert!(echo(&caller, &first, Lane::Log).await.is_ok());
    assert_eq!(relay.count(), 2);
    assert_eq!(own(3).node, 3);
}
