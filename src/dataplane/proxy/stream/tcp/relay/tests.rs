//! The relay between two pipes.

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::*;
use outrigger_telemetry::metrics::{Registry, TcpMetrics};

const IDLE: Duration = Duration::from_secs(60);

struct Between {
    client: DuplexStream,
    endpoint: DuplexStream,
    relay: tokio::task::JoinHandle<(Result<(), RelayError>, u64, u64)>,
}

/// Returns a relay between two pipes that hold `room` bytes each. `early` was read before it began.
fn between(room: usize, early: &'static [u8], idle: Duration) -> Between {
    let (client, mut near) = duplex(room);
    let (endpoint, mut far) = duplex(room);
    let relay = tokio::task::spawn_local(async move {
        let metrics = TcpMetrics::resolve(&Registry::new(10, 1), outrigger_types::Direction::Outbound, "db");
        let (mut up, mut down) = (Flow::new(metrics.received()), Flow::new(metrics.sent()));
        up.prepend(early);
        let now = Cell::new(clock::now());
        let ended = relay(&mut near, &mut far, (&mut up, &mut down), idle, &now).await;
        assert_eq!((metrics.received().value(), metrics.sent().value()), (up.total(), down.total()));
        (ended, up.total(), down.total())
    });
    Between { client, endpoint, relay }
}

/// Runs a test as a worker runs its connections.
fn on_a_worker(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(tokio::task::LocalSet::new().run_until(test));
}

fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut rng = fastrand::Rng::with_seed(seed);
    std::iter::repeat_with(|| rng.u8(..)).take(length).collect()
}

#[test]
fn full_records_are_read_together_and_an_error_comes_after_them() {
    struct Broken;
    impl AsyncRead for Broken {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
        }
    }
    let (record, mut buffer) = (vec![7; TLS_RECORD_SIZE], vec![0; BUFFER_SIZE]);
    let mut from = record.as_slice().chain(record.as_slice()).chain(Broken);
    let (mut flow, mut cx) = (Flow::default(), Context::from_waker(std::task::Waker::noop()));
    let mut read = || flow.poll_read(&mut cx, &mut from, &mut buffer).map_err(|error| error.kind());
    assert_eq!(read(), Poll::Ready(Ok(2 * TLS_RECORD_SIZE)));
    assert_eq!(read(), Poll::Ready(Err(io::ErrorKind::ConnectionReset)));
}

#[test]
fn bytes_arrive_complete_and_in_order_through_a_pipe_smaller_than_them() {
    on_a_worker(async {
        for seed in 0..20 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let (request, response) =
                (noise(seed, rng.usize(0..300_000)), noise(!seed, rng.usize(0..300_000)));
            let Between { client, endpoint, relay } = between(rng.usize(1..5_000), b"", IDLE);
            let (mut from_client, mut to_client) = tokio::io::split(client);
            let (mut from_endpoint, mut to_endpoint) = tokio::io::split(endpoint);
            let (mut received_request, mut received_response) = (Vec::new(), Vec::new());
            tokio::join!(
                async {
                    to_client.write_all(&request).await.unwrap();
                    to_client.shutdown().await.unwrap();
                },
                async {
                    to_endpoint.write_all(&response).await.unwrap();
                    to_endpoint.shutdown().await.unwrap();
                },
                async { from_endpoint.read_to_end(&mut received_request).await.unwrap() },
                async { from_client.read_to_end(&mut received_response).await.unwrap() },
            );
            assert!(received_request == request && received_response == response, "seed {seed}");
            let (ended, up, down) = relay.await.unwrap();
            assert!(ended.is_ok(), "seed {seed}: {ended:?}");
            assert_eq!((up, down), (request.len() as u64, response.len() as u64), "seed {seed}");
        }
    });
}

#[test]
fn a_direction_that_has_ended_leaves_the_other_open() {
    on_a_worker(async {
        let Between { mut client, mut endpoint, relay } = between(64, b"", IDLE);
        client.shutdown().await.unwrap();
        assert_eq!(endpoint.read(&mut [0; 8]).await.unwrap(), 0);
        for _ in 0..100 {
            endpoint.write_all(b"still here").await.unwrap();
            client.read_exact(&mut [0; 10]).await.unwrap();
        }
        endpoint.shutdown().await.unwrap();
        assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 0);
        let (ended, up, down) = relay.await.unwrap();
        assert!(ended.is_ok());
        assert_eq!((up, down), (0, 1000));
    });
}

#[test]
fn bytes_read_before_the_relay_starts_are_sent_first_and_counted() {
    on_a_worker(async {
        let Between { mut client, mut endpoint, relay } = between(7, b"early ", IDLE);
        client.write_all(b"late").await.unwrap();
        client.shutdown().await.unwrap();
        endpoint.shutdown().await.unwrap();
        let mut seen = Vec::new();
        endpoint.read_to_end(&mut seen).await.unwrap();
        assert_eq!(seen, b"early late");
        let (_, up, _) = relay.await.unwrap();
        assert_eq!(up, 10);
    });
}

#[test]
fn an_idle_relay_times_out() {
    on_a_worker(async {
        let Between { client: _client, endpoint: _endpoint, relay } =
            between(64, b"", Duration::from_millis(5));
        assert!(matches!(relay.await.unwrap().0, Err(RelayError::Idle)));
    });
}

#[test]
fn an_endpoint_that_does_not_read_applies_backpressure_to_the_client() {
    on_a_worker(async {
        let Between { mut client, endpoint: _endpoint, relay } = between(1024, b"", IDLE);
        let mut sent = 0;
        while let Ok(written) =
            tokio::time::timeout(Duration::from_millis(50), client.write(&[0; 1024])).await
        {
            sent += written.unwrap();
        }
        // The capacity of both pipes, and one read of the relay.
        assert!(
            sent <= 1024 * 2 + BUFFER_SIZE,
            "the relay must apply backpressure, but accepted {sent} bytes"
        );
        relay.abort();
    });
}

#[test]
fn a_direction_that_always_has_data_ends_its_turn() {
    let (mut flow, mut buffer) = (Flow::default(), vec![0; BUFFER_SIZE]);
    let mut from = tokio::io::repeat(7).take(4 * BYTES_PER_TURN as u64);
    let cx = &mut Context::from_waker(std::task::Waker::noop());
    assert!(flow.poll(cx, &mut from, &mut tokio::io::sink(), &mut buffer).is_pending());
    assert_eq!(flow.total(), BYTES_PER_TURN as u64);
}
