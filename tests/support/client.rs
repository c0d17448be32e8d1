//! HTTP/1 client that sends arbitrary bytes and returns responses unchanged.

use std::net::SocketAddr;

use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};

use super::{
    wire::{Body, Framing, Head, Wire},
    within,
};

/// A response.
#[derive(Clone, Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) head: Head,
    pub(crate) body: Body,
    /// Heads of the preceding 1xx responses.
    pub(crate) informational: Vec<Head>,
}

impl Response {
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.head.field(name)
    }

    /// The reason in `x-outrigger-flag` if the sidecar replied by itself.
    pub(crate) fn flag(&self) -> &str {
        self.field("x-outrigger-flag").unwrap_or_default()
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body.data).into_owned()
    }

    /// Whether the body is complete.
    pub(crate) fn is_complete(&self) -> bool {
        self.body.complete
    }
}

/// A connection.
pub(crate) struct Client<S = TcpStream> {
    wire: Wire<S>,
}

impl Client {
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        let stream =
            within("connect", TcpStream::connect(address)).await.expect("the TCP connect must succeed");
        stream.set_nodelay(true).expect("set TCP_NODELAY");
        Self::from_stream(stream)
    }

    /// Closes the connection with a TCP reset.
    pub(crate) fn reset(self) {
        self.wire.reset();
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// Uses an existing connection.
    pub(crate) fn from_stream(stream: S) -> Self {
        Self { wire: Wire::new(stream) }
    }

    /// Returns the connection, which must have no unread data in the buffer.
    pub(crate) fn into_stream(self) -> S {
        self.wire.stream
    }

    /// Writes bytes; ignores errors, because the responses show whether the sidecar has closed the connection.
    pub(crate) async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        let _ = within("send", self.wire.write(bytes.as_ref())).await;
    }

    /// Reads the final response to a request other than HEAD; panics if there is none.
    pub(crate) async fn response(&mut self) -> Response {
        self.read_response(false).await.expect("the connection closed without a valid response")
    }

    /// Reads the final response to HEAD.
    pub(crate) async fn response_to_head(&mut self) -> Response {
        self.read_response(true).await.expect("the connection closed without a valid response")
    }

    /// Reads the final response, if there is one before the connection closes.
    pub(crate) async fn try_response(&mut self) -> Option<Response> {
        self.read_response(false).await
    }

    /// Reads the next response head, final or not.
    pub(crate) async fn head(&mut self) -> Option<Head> {
        within("a head", self.wire.head()).await
    }

    async fn read_response(&mut self, to_head: bool) -> Option<Response> {
        let mut informational = Vec::new();
        loop {
            let head = self.head().await?;
            let status: u16 = head.start_line.split(' ').nth(1).and_then(|code| code.parse().ok())?;
            if (100..200).contains(&status) && status != 101 {
                informational.push(head);
                continue;
            }
            let framing = match (head.field("transfer-encoding"), head.field("content-length")) {
                _ if to_head || matches!(status, 101 | 204 | 304) => Framing::NoBody,
                (Some(_), _) => Framing::Chunked,
                (None, Some(length)) => Framing::Length(length.parse().ok()?),
                (None, None) => Framing::UntilClose,
            };
            let body = within("a body", self.wire.body(framing)).await;
            return Some(Response { status, head, body, informational });
        }
    }

    /// Reads this many bytes; fewer if the connection ends.
    pub(crate) async fn bytes(&mut self, count: usize) -> Vec<u8> {
        within("bytes", self.wire.read_up_to(count)).await
    }

    /// Reads until the sidecar closes the connection.
    pub(crate) async fn rest(&mut self) -> Vec<u8> {
        within("the peer closes the connection", self.wire.rest()).await
    }

    /// Waits until the sidecar closes the connection; panics if it sends more data.
    pub(crate) async fn closed(&mut self) {
        let rest = self.rest().await;
        assert!(
            rest.is_empty(),
            "unexpected data before the connection closed: {}",
            String::from_utf8_lossy(&rest)
        );
    }

    /// Closes the sending side.
    pub(crate) async fn half_close(&mut self) {
        let _ = self.wire.stream.shutdown().await;
    }

    /// Sends a GET request on this connection.
    pub(crate) async fn get(&mut self, host: &str, target: &str) -> Response {
        self.send(format!("GET {target} HTTP/1.1\r\nhost: {host}\r\n\r\n")).await;
        self.response().await
    }
}

/// Sends `request` on a new connection and returns the response.
pub(crate) async fn send(address: SocketAddr, request: impl AsRef<[u8]>) -> Response {
    let mut client = Client::connect(address).await;
    client.send(request).await;
    client.response().await
}

/// Sends a GET request on a new connection.
pub(crate) async fn get(address: SocketAddr, host: &str, target: &str) -> Response {
    Client::connect(address).await.get(host, target).await
}
