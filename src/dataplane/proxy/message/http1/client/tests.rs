//! Requests on a connection whose endpoint is a buffer in memory.

use std::{io, time::Duration};

use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::*;
use crate::message::framing::MAX_CHUNK_LINE;

type TestBody = Full<Bytes>;
type TestClient = Rc<Client<DuplexStream, TestBody>>;

fn connect(room: usize) -> (TestClient, DuplexStream) {
    let (io, endpoint) = tokio::io::duplex(room);
    let settings = Settings { max_headers: 100, header_case: HeaderCase::Title };
    (Client::new(EndpointIo::new(io), settings), endpoint)
}

fn post(client: &TestClient, body: &'static [u8]) {
    let request = Request::post("/a").header(header::CONTENT_LENGTH, body.len()).body(()).unwrap();
    let own = [Some((header::HOST, &b"shop"[..]))];
    client.begin(&request.into_parts().0, &own, Full::new(Bytes::from_static(body)));
}

async fn response(client: &TestClient) -> Result<Response<IncomingBody>, ClientError> {
    poll_fn(|cx| client.poll_response(|_| {}, cx)).await
}

async fn text(response: Response<IncomingBody>) -> io::Result<String> {
    let body = response.into_body().collect().await?.to_bytes();
    Ok(String::from_utf8(body.to_vec()).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_connection_takes_the_next_request_after_a_complete_response() {
    let (client, mut endpoint) = connect(1024);
    for _ in 0..2 {
        assert!(client.is_idle());
        post(&client, b"hi");
        endpoint.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello").await.unwrap();
        let response = response(&client).await.unwrap();
        assert_eq!(text(response).await.unwrap(), "hello");
        let mut sent = [0; 64];
        let count = endpoint.read(&mut sent).await.unwrap();
        assert_eq!(
            String::from_utf8_lossy(&sent[..count]),
            "POST /a HTTP/1.1\r\nHost: shop\r\nContent-Length: 2\r\n\r\nhi"
        );
    }
    drop(endpoint);
    assert!(!client.is_idle());
}

#[tokio::test(start_paused = true)]
async fn chunk_extensions_are_limited_per_chunk_and_not_per_body() {
    let chunk = |extension: usize| format!("1;{}\r\n;\r\n", "e".repeat(extension));
    let longest = MAX_CHUNK_LINE - "1;\r\n".len();
    // The guard passes on the first head, and rewrites the second.
    for coding in ["chunked", "chunked,"] {
        let (client, mut endpoint) = connect(1 << 20);
        for (chunks, body) in [
            (chunk(100).repeat(400), Some(";".repeat(400))),
            (chunk(longest).repeat(3), Some(";;;".to_owned())),
            (chunk(longest + 1), None),
        ] {
            post(&client, b"");
            let sent = format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: {coding}\r\n\r\n{chunks}0\r\n\r\n");
            endpoint.write_all(sent.as_bytes()).await.unwrap();
            assert_eq!(text(response(&client).await.unwrap()).await.ok(), body, "{coding}");
            assert_eq!(client.is_idle(), body.is_some());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_unsolicited_response_makes_a_connection_unusable() {
    let (client, mut endpoint) = connect(1024);
    endpoint.write_all(b"HTTP/1.1 408 Request Timeout\r\n\r\n").await.unwrap();
    assert!(!client.is_idle());
}

#[tokio::test(start_paused = true)]
async fn interim_responses_are_passed_on_and_the_final_one_counts() {
    let (client, mut endpoint) = connect(1024);
    post(&client, b"");
    let heads = "HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\nHTTP/1.1 102 Processing\r\n\r\n";
    let last = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    endpoint.write_all(format!("{heads}{last}").as_bytes()).await.unwrap();
    let seen = RefCell::new(Vec::new());
    let note = |head: Response<()>| seen.borrow_mut().push(head.status().as_u16());
    let response = poll_fn(|cx| client.poll_response(note, cx)).await.unwrap();
    assert_eq!((seen.take(), text(response).await.unwrap()), (vec![103, 102], "ok".to_owned()));
    assert!(client.is_idle());
}

#[tokio::test(start_paused = true)]
async fn an_early_response_arrives_although_the_request_cannot_be_sent() {
    const LARGE: &[u8] = &[b'x'; 10_000];
    let (client, mut endpoint) = connect(64);
    post(&client, LARGE);
    let refusing = async {
        let mut some = [0; 64];
        let _ = endpoint.read(&mut some).await.unwrap();
        endpoint.write_all(b"HTTP/1.1 413 Too\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        drop(endpoint);
    };
    let (answered, ()) = tokio::join!(response(&client), refusing);
    assert_eq!(answered.unwrap().status(), StatusCode::PAYLOAD_TOO_LARGE);
    assert!(!client.is_idle());
}

#[tokio::test(start_paused = true)]
async fn the_rest_of_a_request_can_be_sent_after_its_response() {
    const LARGE: &[u8] = &[b'x'; 1000];
    let (client, mut endpoint) = connect(100);
    post(&client, LARGE);
    endpoint.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
    assert!(response(&client).await.is_ok());
    assert!(!client.is_sent());
    let reading = async {
        let mut left = LARGE.len();
        while left > 0 {
            let mut some = [0; 200];
            let count = endpoint.read(&mut some).await.unwrap();
            left -= some[..count].iter().filter(|byte| **byte == b'x').count();
        }
    };
    tokio::join!(poll_fn(|cx| client.poll_upload(cx)), reading);
    assert!(client.is_idle());
}

#[tokio::test(start_paused = true)]
async fn a_close_before_the_response_is_distinguished_from_a_malformed_response() {
    let (client, endpoint) = connect(1024);
    drop(endpoint);
    post(&client, b"x");
    assert!(matches!(response(&client).await, Err(ClientError::Closed)));
    assert_eq!(client.guard().written(), 0);

    for (sent, is_malformed) in [("nonsense\r\n\r\n", true), ("HTTP/1.1 200 OK\r\nA:", false)] {
        let (client, mut endpoint) = connect(1024);
        post(&client, b"x");
        endpoint.write_all(sent.as_bytes()).await.unwrap();
        endpoint.shutdown().await.unwrap();
        let Err(error) = response(&client).await else { panic!("{sent}") };
        assert_eq!(matches!(error, ClientError::Malformed(_)), is_malformed, "{error:?}");
    }
    let (client, mut endpoint) = connect(1024);
    post(&client, b"x");
    endpoint.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf").await.unwrap();
    endpoint.shutdown().await.unwrap();
    let cut = tokio::time::timeout(Duration::from_secs(1), text(response(&client).await.unwrap())).await;
    assert!(cut.unwrap().is_err());
    assert!(!client.is_idle());
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_has_closed_its_sending_direction_gets_the_rest_of_the_request() {
    for sent in ["HTTP/1.1 202 Accepted\r\nContent-Length: 2\r\n\r\nok", "HTTP/1.0 202 Accepted\r\n\r\nok"] {
        let (io, mut endpoint) = tokio::io::duplex(1024);
        let settings = Settings { max_headers: 100, header_case: HeaderCase::Title };
        let client = Client::new(EndpointIo::new(io), settings);
        let late = futures_util::stream::once(async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            io::Result::Ok(http_body::Frame::data(Bytes::from_static(b"late")))
        });
        let head = Request::post("/").header(header::CONTENT_LENGTH, 4).body(()).unwrap().into_parts().0;
        client.begin(&head, &[], http_body_util::StreamBody::new(Box::pin(late)));
        endpoint.write_all(sent.as_bytes()).await.unwrap();
        endpoint.shutdown().await.unwrap();
        let response = poll_fn(|cx| client.poll_response(|_| {}, cx)).await.unwrap();
        assert_eq!(text(response).await.unwrap(), "ok");
        poll_fn(|cx| client.poll_upload(cx)).await;
        assert!(!client.is_idle());
        drop(client);
        let mut received = String::new();
        endpoint.read_to_string(&mut received).await.unwrap();
        assert!(received.ends_with("\r\n\r\nlate"), "{received}");
    }
}
