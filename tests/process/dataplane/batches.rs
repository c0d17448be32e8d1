//! A busy worker sends small messages in batches (ADR 0062). That shows in their order: a large message, which is never
//! queued, overtakes the small ones that arrived before it in the same turn.

use std::fs;

use tokio::{
    net::{TcpListener, TcpStream},
    task::{JoinSet, yield_now},
};

use crate::support::{
    Sidecar, ok,
    sidecar::api,
    wait_until,
    wire::{Framing, Wire},
    within,
};

/// Enough to make a worker busy.
const CONNECTIONS: usize = 8;
/// Too large for a batch, and small enough for one read.
const LARGE: usize = 5000;
/// One is enough, unless the kernel delivers in another order.
const ROUNDS: usize = 6;

type Peer = Wire<TcpStream>;

#[tokio::test]
async fn a_busy_worker_queues_small_requests_and_responses() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let config = api(&[listener.local_addr().expect("an address").to_string()]);
    let sidecar = Sidecar::start(config).await;
    let (mut clients, mut endpoints) = (Vec::new(), Vec::new());
    // Only requests on reused connections are queued.
    for _ in 0..CONNECTIONS {
        let mut client = Wire::new(TcpStream::connect(sidecar.outbound()).await.expect("a connection"));
        client.write(&request("")).await.expect("an open connection");
        let accepted = within("the sidecar connects", listener.accept()).await;
        let mut endpoint = Wire::new(accepted.expect("a connection").0);
        receive(&mut endpoint).await;
        clients.push(client);
        endpoints.push(endpoint);
    }
    let is_queued = turn(&sidecar, &mut endpoints, &mut clients, ok).await;
    assert!(!is_queued, "a worker that was not busy must send in order");
    let (mut queues_requests, mut queues_responses) = (false, false);
    for _ in 0..ROUNDS {
        queues_requests |= turn(&sidecar, &mut clients, &mut endpoints, request).await;
        queues_responses |= turn(&sidecar, &mut endpoints, &mut clients, ok).await;
    }
    assert_eq!((queues_requests, queues_responses), (true, true));
}

fn request(padding: &str) -> Vec<u8> {
    format!("GET / HTTP/1.1\r\nhost: h\r\nx-padding: {padding}\r\n\r\n").into_bytes()
}

/// Lets the worker find a message from each sender at once, of which the last is large. Returns whether that one arrives
/// first.
async fn turn(
    sidecar: &Sidecar,
    senders: &mut [Peer],
    receivers: &mut Vec<Peer>,
    message: fn(&str) -> Vec<u8>,
) -> bool {
    sidecar.signal("STOP");
    wait_until("all threads of the sidecar have stopped", || is_stopped(sidecar)).await;
    for (index, sender) in senders.iter_mut().enumerate() {
        let padding = "x".repeat(if index + 1 == CONNECTIONS { LARGE } else { 1 });
        sender.write(&message(&padding)).await.expect("an open connection");
    }
    // Tasks that wait for their sockets end in the order in which the data arrives.
    let mut arrivals = JoinSet::new();
    for mut receiver in receivers.drain(..) {
        arrivals.spawn(async move { (receive(&mut receiver).await, receiver) });
    }
    yield_now().await;
    sidecar.signal("CONT");
    let arrivals = arrivals.join_all().await;
    let has_overtaken = arrivals[0].0 >= LARGE;
    receivers.extend(arrivals.into_iter().map(|(_, receiver)| receiver));
    has_overtaken
}

/// Reads a message; returns the size of its padding or body.
async fn receive(peer: &mut Peer) -> usize {
    let head = within("a head", peer.head()).await.expect("an open connection");
    let length = head.field("content-length").map_or(0, |length| length.parse().expect("a number"));
    within("a body", peer.body(Framing::Length(length))).await;
    head.field("x-padding").map_or(length, str::len)
}

fn is_stopped(sidecar: &Sidecar) -> bool {
    let threads = fs::read_dir(format!("/proc/{}/task", sidecar.pid())).expect("the sidecar runs");
    let mut states =
        threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    states.all(|stat| stat.contains(") T "))
}
