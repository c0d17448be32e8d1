//! A small HTTP/1.1 client: requests without a body over one persistent connection, with strict checks that responses
//! are complete. Only for the demo, which accesses the sidecars like any external program.

use std::{io, net::SocketAddr, time::Duration};

use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// Largest response head.
const MAX_HEAD: usize = 16 * 1024;

/// Largest response body.
const MAX_BODY: usize = 1024 * 1024;

/// Most header fields in a response.
const MAX_FIELDS: usize = 64;

/// Why there is no complete response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClientError {
    #[error("cannot connect to {0}: {1}")]
    Connect(SocketAddr, #[source] io::Error),
    #[error("connection error: {0}")]
    Broken(#[from] io::Error),
    #[error("the connection was closed after {0} bytes of the response")]
    Closed(usize),
    #[error("the response is not HTTP/1.1: {0}")]
    NotHttp(#[from] httparse::Error),
    #[error("{0}")]
    Unexpected(&'static str),
    #[error("no complete response within {0:?}")]
    TimedOut(Duration),
}

/// A complete response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FullResponse {
    /// Status code.
    pub(super) status: u16,
    /// Value of `x-instance`, if present.
    pub(super) instance: Option<String>,
    /// The whole body.
    pub(super) body: Vec<u8>,
}

/// A persistent connection to `address`, opened when needed.
#[derive(Debug)]
pub(super) struct DemoConnection {
    address: SocketAddr,
    idle: Option<TcpStream>,
}

impl DemoConnection {
    /// Creates a connection that is opened by the first request.
    pub(super) fn new(address: SocketAddr) -> Self {
        Self { address, idle: None }
    }

    /// Sends a GET for `path` and reads the whole response, whatever its status.
    ///
    /// Never retries. After an error, or if the future was dropped, the next call opens a new connection.
    pub(super) async fn get(&mut self, path: &str, limit: Duration) -> Result<FullResponse, ClientError> {
        self.request("GET", path, limit).await
    }

    /// The JSON document at `path`; `None` without a valid response of status 200.
    pub(super) async fn json<T: DeserializeOwned>(&mut self, path: &str, limit: Duration) -> Option<T> {
        let response = self.get(path, limit).await.ok().filter(|response| response.status == 200)?;
        serde_json::from_slice(&response.body).ok()
    }

    /// Like [`DemoConnection::get`], with another method.
    pub(super) async fn request(
        &mut self,
        method: &str,
        path: &str,
        limit: Duration,
    ) -> Result<FullResponse, ClientError> {
        timeout(limit, self.exchange(method, path)).await.map_err(|_| ClientError::TimedOut(limit))?
    }

    async fn exchange(&mut self, method: &str, path: &str) -> Result<FullResponse, ClientError> {
        let connect_error = |error| ClientError::Connect(self.address, error);
        let mut stream = match self.idle.take() {
            Some(stream) => stream,
            None => TcpStream::connect(self.address).await.map_err(connect_error)?,
        };
        let request = format!("{method} {path} HTTP/1.1\r\nHost: {}\r\n\r\n", self.address);
        stream.write_all(request.as_bytes()).await?;
        let mut received = Vec::with_capacity(1024);
        let head = loop {
            read_more(&mut stream, &mut received).await?;
            if let Some(head) = ParsedHead::parse(&received)? {
                break head;
            }
            if received.len() > MAX_HEAD {
                return Err(ClientError::Unexpected("the response head is too large"));
            }
        };
        let end = head.head_len + head.body_len;
        while received.len() < end {
            read_more(&mut stream, &mut received).await?;
        }
        if received.len() > end {
            return Err(ClientError::Unexpected("unexpected data after the response"));
        }
        if !head.closes {
            self.idle = Some(stream);
        }
        let body = received.split_off(head.head_len);
        Ok(FullResponse { status: head.status, instance: head.instance, body })
    }
}

async fn read_more(stream: &mut TcpStream, received: &mut Vec<u8>) -> Result<(), ClientError> {
    match stream.read_buf(received).await? {
        0 => Err(ClientError::Closed(received.len())),
        _ => Ok(()),
    }
}

/// The parts of a head that are needed to read the rest.
#[derive(Debug, PartialEq, Eq)]
struct ParsedHead {
    status: u16,
    instance: Option<String>,
    /// Length of the head in bytes.
    head_len: usize,
    /// Length of the body in bytes.
    body_len: usize,
    /// Whether the server closes the connection after this response.
    closes: bool,
}

impl ParsedHead {
    /// Returns `None` if `received` does not contain the whole head yet.
    fn parse(received: &[u8]) -> Result<Option<Self>, ClientError> {
        let mut fields = [httparse::EMPTY_HEADER; MAX_FIELDS];
        let mut response = httparse::Response::new(&mut fields);
        let httparse::Status::Complete(head_len) = response.parse(received)? else { return Ok(None) };
        let field = |name: &str| {
            let found = response.headers.iter().find(|field| field.name.eq_ignore_ascii_case(name))?;
            std::str::from_utf8(found.value).ok()
        };
        // The application and the admin API always send a Content-Length, and a proxy has no reason to remove it.
        let body_len = field("content-length").and_then(|value| value.parse().ok());
        let body_len = body_len.ok_or(ClientError::Unexpected("the response has no Content-Length"))?;
        if body_len > MAX_BODY {
            return Err(ClientError::Unexpected("the response body is too large"));
        }
        Ok(Some(Self {
            status: response.code.unwrap_or_default(),
            instance: field("x-instance").map(str::to_owned),
            head_len,
            body_len,
            closes: field("connection").is_some_and(|value| value.eq_ignore_ascii_case("close")),
        }))
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    #[test]
    fn a_response_head_yields_instance_body_length_and_connection_close() {
        let bytes =
            b"HTTP/1.1 200 OK\r\nX-Instance: api-1\r\nContent-Length: 5\r\nConnection: close\r\n\r\nhello";
        let head = ParsedHead::parse(bytes).unwrap().unwrap();
        assert_eq!((head.status, head.body_len, head.closes), (200, 5, true));
        assert_eq!(head.instance.as_deref(), Some("api-1"));
        assert_eq!(&bytes[head.head_len..], b"hello");
    }

    #[test]
    fn a_response_without_a_length_is_rejected_and_a_partial_head_is_incomplete() {
        assert!(ParsedHead::parse(b"HTTP/1.1 200 OK\r\n\r\n").is_err());
        assert!(ParsedHead::parse(b"SSH-2.0-OpenSSH\r\n\r\n").is_err());
        assert_eq!(ParsedHead::parse(b"HTTP/1.1 200 OK\r\nContent-").unwrap(), None);
    }

    /// Sends `answers` for the requests of one connection, then closes it.
    async fn serve(listener: &TcpListener, answers: &[&str]) {
        let (mut stream, _) = listener.accept().await.unwrap();
        for response in answers {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                assert_ne!(stream.read_buf(&mut request).await.unwrap(), 0);
            }
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_connection_is_kept_until_the_server_says_close() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut connection = DemoConnection::new(listener.local_addr().unwrap());
        let keep = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
        let close = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok";
        let serving = async {
            serve(&listener, &[keep, close]).await;
            serve(&listener, &[keep]).await;
        };
        let requesting = async {
            for _ in 0..3 {
                assert_eq!(connection.get("/", LIMIT).await.unwrap().body, b"ok");
            }
        };
        tokio::join!(serving, requesting);
    }

    #[tokio::test]
    async fn a_body_cut_short_is_an_error() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut connection = DemoConnection::new(listener.local_addr().unwrap());
        let cut = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhel";
        let serving = async { serve(&listener, &[cut]).await };
        let ((), asked) = tokio::join!(serving, connection.get("/", LIMIT));
        assert!(matches!(asked, Err(ClientError::Closed(_) | ClientError::Broken(_))), "{asked:?}");
    }
}
