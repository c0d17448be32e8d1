//! Tests of batches, on loopback.

use std::time::Duration;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    task::{JoinHandle, yield_now},
    time::timeout,
};

use super::*;

const PATIENCE: Duration = Duration::from_secs(30);

async fn connect() -> (BatchedTcp, TcpStream, JoinHandle<()>) {
    let sender = tokio::spawn(send_batches());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    SockRef::from(&socket).set_send_buffer_size(16 * 1024).unwrap();
    yield_now().await;
    (BatchedTcp::new(socket), listener.accept().await.unwrap().0, sender)
}

async fn busy_turn(stream: &BatchedTcp) {
    for _ in 0..MIN_BATCH {
        stream.queue(&[], AfterEnd::Send);
    }
    yield_now().await;
}

fn queue(stream: &BatchedTcp, message: &[u8]) -> Option<usize> {
    stream.queue(&[IoSlice::new(&message[..1]), IoSlice::new(&message[1..])], AfterEnd::Send)
}

/// Queues messages until the kernel takes no more; returns them.
async fn fill(stream: &BatchedTcp) -> Vec<u8> {
    let mut sent = Vec::new();
    for number in (0..=u8::MAX).cycle() {
        busy_turn(stream).await;
        let message = [number; 3001];
        if queue(stream, &message).is_none() {
            tokio::time::sleep(Duration::from_millis(100)).await;
            if stream.0.unsent().waiting.is_some() {
                break;
            }
        } else {
            sent.extend(message);
        }
    }
    sent
}

async fn receive(peer: &mut TcpStream, length: usize) -> Vec<u8> {
    let mut received = vec![0; length];
    timeout(PATIENCE, peer.read_exact(&mut received)).await.unwrap().unwrap();
    received
}

async fn receive_all(peer: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut received = Vec::new();
    timeout(PATIENCE, peer.read_to_end(&mut received)).await.unwrap().map(|_| received)
}

#[tokio::test]
async fn only_a_busy_thread_queues_and_only_one_small_message() {
    let (stream, mut peer, _sender) = connect().await;
    assert_eq!(queue(&stream, b"quiet"), None);
    busy_turn(&stream).await;
    assert_eq!(queue(&stream, &[0; MAX_MESSAGE + 1]), None);
    assert_eq!(queue(&stream, b"first"), Some(5));
    assert_eq!(queue(&stream, b"second"), None);
    assert_eq!(receive(&mut peer, 5).await, b"first");
    assert_eq!(queue(&stream, b"quiet again"), None);
}

#[tokio::test]
async fn a_write_and_a_close_follow_the_queued_message() {
    let (mut stream, mut peer, _sender) = connect().await;
    busy_turn(&stream).await;
    queue(&stream, b"one ").unwrap();
    stream.write_all(b"two ").await.unwrap();
    queue(&stream, b"three").unwrap();
    drop(stream);
    assert_eq!(receive_all(&mut peer).await.unwrap(), b"one two three");
}

#[tokio::test]
async fn a_slow_peer_gets_all_without_a_poll_of_the_stream() {
    let (stream, mut peer, _sender) = connect().await;
    let sent = fill(&stream).await;
    assert!(receive(&mut peer, sent.len()).await == sent);
}

#[tokio::test]
async fn a_shutdown_waits_for_a_slow_peer() {
    let (mut stream, mut peer, _sender) = connect().await;
    let sent = fill(&stream).await;
    let (closed, received) = tokio::join!(stream.shutdown(), receive_all(&mut peer));
    closed.unwrap();
    assert!(received.unwrap() == sent);
}

#[tokio::test]
async fn a_drop_loses_only_the_message_that_waits() {
    let (stream, mut peer, _sender) = connect().await;
    let sent = fill(&stream).await;
    drop(stream);
    let received = receive_all(&mut peer).await.unwrap();
    assert!(sent.starts_with(&received) && sent.len() - received.len() <= 3001);
}

#[tokio::test]
async fn a_message_to_a_reset_connection_is_known_to_be_lost() {
    let (stream, peer, _sender) = connect().await;
    busy_turn(&stream).await;
    queue(&stream, b"sent").unwrap();
    assert!(!stream.has_lost_message());
    peer.set_zero_linger().unwrap();
    drop(peer);
    stream.socket().readable().await.unwrap();
    busy_turn(&stream).await;
    queue(&stream, b"lost").unwrap();
    assert!(stream.has_lost_message());
}

#[tokio::test]
async fn a_message_can_be_withheld_from_a_peer_that_has_closed_while_it_was_queued() {
    for (after_end, expected) in [(AfterEnd::Send, &b"open, closed"[..]), (AfterEnd::Withhold, b"open, ")] {
        let (stream, mut peer, _sender) = connect().await;
        for (message, closes) in [(&b"open, "[..], false), (b"closed", true)] {
            busy_turn(&stream).await;
            stream.queue(&[IoSlice::new(message)], after_end).unwrap();
            if closes {
                SockRef::from(&peer).shutdown(Shutdown::Write).unwrap();
                assert!((0..10_000_000).any(|_| stream.0.has_peer_ended()));
            }
            assert_eq!(stream.has_lost_message(), closes && after_end == AfterEnd::Withhold);
        }
        drop(stream);
        assert_eq!(receive_all(&mut peer).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn the_end_of_the_sender_leaves_nothing_behind() {
    let (stream, mut peer, sender) = connect().await;
    busy_turn(&stream).await;
    queue(&stream, b"last").unwrap();
    sender.abort();
    assert_eq!(receive(&mut peer, 4).await, b"last");
    busy_turn(&stream).await;
    assert_eq!(queue(&stream, b"late"), None);
}

#[tokio::test]
async fn the_end_of_the_stream_is_seen_after_a_short_read() {
    let (mut stream, mut peer, _sender) = connect().await;
    peer.write_all(b"all").await.unwrap();
    drop(peer);
    let mut received = Vec::new();
    timeout(PATIENCE, stream.read_to_end(&mut received)).await.unwrap().unwrap();
    assert_eq!(received, b"all");
}
