//! HTTP/2 clients and servers for tests, with prior knowledge and access to streams.

use std::{future::Future, net::SocketAddr};

use bytes::Bytes;
use h2::{
    RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
};
use http::{HeaderMap, Request, Response};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

use super::within;

/// A client connection.
#[derive(Clone)]
pub(crate) struct Http2(SendRequest<Bytes>);

impl Http2 {
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        Self::from_stream(
            within("connect", TcpStream::connect(address)).await.expect("the TCP connect must succeed"),
        )
        .await
    }

    /// Uses an existing connection.
    pub(crate) async fn from_stream(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Self {
        let mut settings = h2::client::Builder::new();
        // A large connection window, so that one stream that is not read does not block the others.
        settings.initial_connection_window_size(16 * 1024 * 1024);
        let (sender, connection) =
            within("the HTTP/2 handshake completes", settings.handshake(stream)).await.expect("HTTP/2");
        tokio::spawn(async move {
            // The requests show how the connection ended.
            let _ = connection.await;
        });
        Self(sender)
    }

    /// Whether the connection accepts no more requests.
    pub(crate) async fn is_closed(&self) -> bool {
        let mut sender = self.0.clone();
        std::future::poll_fn(|context| sender.poll_ready(context)).await.is_err()
    }

    /// Sends a request with a complete body and optional `trailers`.
    pub(crate) async fn begin(&self, request: Request<Bytes>, trailers: Option<HeaderMap>) -> ResponseFuture {
        self.try_begin(request, trailers).await.expect("the HTTP/2 connection must be open")
    }

    /// Like [`Http2::begin`], on a connection that may have been refused.
    pub(crate) async fn try_begin(
        &self,
        request: Request<Bytes>,
        trailers: Option<HeaderMap>,
    ) -> Option<ResponseFuture> {
        let mut sender =
            within("the connection is ready for a new stream", self.0.clone().ready()).await.ok()?;
        let (head, body) = request.into_parts();
        let end = body.is_empty() && trailers.is_none();
        let (response, mut stream) =
            sender.send_request(Request::from_parts(head, ()), end).expect("send the request headers");
        if !body.is_empty() {
            stream.send_data(body, trailers.is_none()).expect("send the request body");
        }
        if let Some(trailers) = trailers {
            stream.send_trailers(trailers).expect("send the request trailers");
        }
        Some(response)
    }

    /// Sends a request head; the caller sends the body.
    pub(crate) async fn open(&self, head: Request<()>) -> (ResponseFuture, SendStream<Bytes>) {
        let mut sender = within("the connection is ready for a new stream", self.0.clone().ready())
            .await
            .expect("the HTTP/2 connection must be open");
        sender.send_request(head, false).expect("send the request headers")
    }

    /// Sends a request and reads the whole response.
    pub(crate) async fn send(&self, request: Request<Bytes>) -> Result<Http2Response, h2::Error> {
        let response = self.begin(request, None).await;
        Http2Response::read(response).await
    }

    /// Sends a GET request and reads the response.
    pub(crate) async fn get(&self, host: &str, target: &str) -> Result<Http2Response, h2::Error> {
        self.send(get(host, target)).await
    }
}

/// Creates a GET request.
pub(crate) fn get(host: &str, target: &str) -> Request<Bytes> {
    Request::get(format!("http://{host}{target}")).body(Bytes::new()).expect("a valid request")
}

/// A complete response.
#[derive(Debug)]
pub(crate) struct Http2Response {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) data: Vec<u8>,
    pub(crate) trailers: Option<HeaderMap>,
}

impl Http2Response {
    /// Reads the response. Fails if the stream is reset or the connection breaks.
    pub(crate) async fn read(response: ResponseFuture) -> Result<Self, h2::Error> {
        let response: Response<RecvStream> = within("the response headers arrive", response).await?;
        let (head, mut stream) = response.into_parts();
        let mut data = Vec::new();
        while let Some(part) = within("a body", stream.data()).await {
            let part = part?;
            data.extend_from_slice(&part);
            stream.flow_control().release_capacity(part.len())?;
        }
        let trailers = within("trailers", stream.trailers()).await?;
        Ok(Self { status: head.status.as_u16(), headers: head.headers, data, trailers })
    }

    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }
}

/// The server side of a connection of a scripted application.
pub(crate) async fn serve(
    connection: super::Connection,
    settings: &h2::server::Builder,
) -> Option<h2::server::Connection<TcpStream, Bytes>> {
    settings.handshake(connection.wire.stream).await.ok()
}

/// Sends the result of `handler` for each stream, in a separate task.
pub(crate) async fn serve_all<F>(
    connection: super::Connection,
    settings: h2::server::Builder,
    handler: impl Fn(Request<RecvStream>, h2::server::SendResponse<Bytes>) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let Some(mut streams) = serve(connection, &settings).await else { return };
    while let Some(Ok((request, respond))) = streams.accept().await {
        tokio::spawn(handler(request, respond));
    }
}

/// Replies 200 with `body`.
pub(crate) fn reply(respond: &mut h2::server::SendResponse<Bytes>, body: &'static str) {
    let head = Response::new(());
    // Fails if the sidecar has cancelled the stream.
    let Ok(mut stream) = respond.send_response(head, false) else { return };
    let _ = stream.send_data(Bytes::from_static(body.as_bytes()), true);
}
