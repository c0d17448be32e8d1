//! HTTP/2 connections to endpoints: sends requests on streams, and drives the connection.

use std::{
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use h2::client::{Connection, ResponseFuture, SendRequest};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts};
use http_body::Body as _;
use tokio::task::JoinHandle;

use crate::message::{
    body::RequestBody,
    framing::{HeadLimits, MAX_RESPONSE_FIELDS, MAX_RESPONSE_HEAD, Role, limit_unsent},
    http2::{
        BlockError, CONNECTION_WINDOW, Gathering, Inflow, Link, LinkIo, MESH_MAX_FRAME_SIZE, Monitor, Peer,
        REMEMBERED_RESETS, SEND_BUFFER, SMALL_FRAME_BUDGET, STREAM_WINDOW, StreamBody, TunnelStream,
        field_block::{self, Block, Malformed},
        head_limit,
        pipe::Pipe,
        prepare_fields,
    },
    incoming::Incoming,
    lifeline::Tethered,
    stall_watchdog::StallWatchdog,
};
use outrigger_identity::Alpn;
use outrigger_net::tls;
use outrigger_types::Mono;

/// Maximum number of streams before the endpoint's SETTINGS were received: a number that no endpoint can send.
pub(crate) const STREAM_LIMIT_UNKNOWN: usize = usize::MAX - 1;
/// Maximum size of a response head: that of HTTP/1, HTTP/2's overhead per field, and room for the fields of a sidecar.
pub(crate) const MAX_HEADER_LIST: usize =
    head_limit::max_list_size(HeadLimits { max_bytes: MAX_RESPONSE_HEAD, max_headers: MAX_RESPONSE_FIELDS });
/// The limit of `h2`, which ends the whole connection not far above it. It leaves room for a response that repeats the largest
/// request head with every byte escaped, so that no client can end the requests of others.
const MAX_DECODED_HEADER_LIST: u32 = 4 * 1024 * 1024;
/// Interval of PINGs to an endpoint with open requests. gRPC servers close connections with more than one PING in five
/// minutes without data (gRFC A8).
const PING_INTERVAL: Duration = Duration::from_secs(330);
/// Interval of PINGs to the sidecar of an endpoint, which permits them. Many requests share its connection, and all of
/// them wait if the network path is lost.
const MESH_PING_INTERVAL: Duration = Duration::from_secs(2);

/// Why a request has no response head.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    /// Nothing was sent.
    #[error("the head is larger than the endpoint accepts")]
    TooLarge,
    /// The connection takes no more requests; nothing was sent.
    #[error(transparent)]
    Closed(h2::Error),
    #[error(transparent)]
    Stream(#[from] h2::Error),
}

/// Sends requests on a connection.
#[derive(Clone)]
pub(crate) struct Sender {
    requests: SendRequest<Bytes>,
    flows: Rc<StallWatchdog>,
    link: Rc<Link>,
}

impl Sender {
    /// Begins a request.
    ///
    /// # Errors
    /// If the head is too large, or the stream or the connection fails.
    #[inline]
    pub(crate) fn send(&mut self, mut head: Parts, body: RequestBody) -> Result<SentRequest, SendError> {
        self.prepare(&mut head)?;
        let end_of_stream = body.is_end_stream();
        let (response, stream) = self
            .requests
            .send_request(Request::from_parts(head, ()), end_of_stream)
            .map_err(SendError::Closed)?;
        let inflow = Some(Inflow::new(&self.link));
        let upload = if end_of_stream { UploadTask(None) } else { self.upload(None, body, stream) };
        Ok(SentRequest { response, inflow, upload, may_get_block: false, unread_block: None })
    }

    /// Whether the peer has agreed on [blocks](field_block).
    pub(crate) fn takes_blocks(&self) -> bool {
        self.link.takes_blocks.get()
    }

    /// Like [`Self::send`], for a head in a block.
    ///
    /// # Errors
    /// If the stream or the connection fails.
    #[inline]
    pub(crate) fn send_block(&mut self, block: Block, body: RequestBody) -> Result<SentRequest, SendError> {
        // Any other request has an authority.
        let (response, stream) =
            self.requests.send_request(Request::new(()), false).map_err(SendError::Closed)?;
        let inflow = Some(Inflow::new(&self.link));
        let upload = self.upload(Some(block), body, stream);
        Ok(SentRequest { response, inflow, upload, may_get_block: true, unread_block: None })
    }

    /// Asks for a tunnel with CONNECT. If the response is 200, the stream becomes the tunnel.
    ///
    /// # Errors
    /// If the head is too large, or the stream or the connection fails.
    pub(crate) async fn open_tunnel(
        mut self,
        request: Request<()>,
    ) -> Result<(Response<Incoming>, Option<TunnelStream>), SendError> {
        let (mut head, ()) = request.into_parts();
        self.prepare(&mut head)?;
        let (response, send) =
            self.requests.send_request(Request::from_parts(head, ()), false).map_err(SendError::Closed)?;
        let inflow = Inflow::new(&self.link);
        let (head, receive) = response.await?.into_parts();
        let receive = inflow.with(receive);
        if head.status == StatusCode::OK {
            return Ok((Response::from_parts(head, Incoming::Empty), Some(TunnelStream::new(send, receive))));
        }
        let body = Incoming::Http2(StreamBody::new(receive, &head.headers));
        Ok((Response::from_parts(head, body), None))
    }

    /// See [`Link::is_congested`].
    pub(crate) fn is_congested(&self, now: Mono) -> bool {
        self.link.is_congested(now)
    }

    /// Whether the endpoint supports extended CONNECT (RFC 8441), according to its SETTINGS.
    pub(crate) fn supports_extended_connect(&self) -> bool {
        self.requests.is_extended_connect_protocol_enabled()
    }

    /// Returns a handle for one request of another worker.
    pub(crate) fn lend(&self) -> LentSender {
        LentSender { requests: self.requests.clone(), peer: self.link.peer() }
    }

    fn prepare(&self, head: &mut Parts) -> Result<(), SendError> {
        let size = prepare_fields(&mut head.headers, &self.link) + head_limit::pseudo_size(head);
        if self.link.head_limit.get().admits(&head.headers, size) { Ok(()) } else { Err(SendError::TooLarge) }
    }

    /// Sends the available part of a body, and leaves the rest to a task.
    #[expect(
        clippy::disallowed_methods,
        reason = "sends the body of a request; ends with the wait for the response, or with its stream"
    )]
    fn upload(&self, block: Option<Block>, body: RequestBody, stream: h2::SendStream<Bytes>) -> UploadTask {
        let upload = body.upload();
        let mut pipe = Pipe::new(body, stream, Rc::clone(&self.link)).on_new_stream();
        if block.is_some_and(|block| pipe.send_block(block).is_err()) || pipe.send_available().is_ready() {
            // An error belongs to the stream or the body; both report it themselves.
            return UploadTask(None);
        }
        let task = tokio::task::spawn_local(async move {
            if let Err(error) = pipe.await {
                tracing::debug!(%error, "HTTP/2 request body not sent completely");
            }
        });
        if let Some(upload) = upload {
            self.flows.watch(upload, task.abort_handle());
        }
        UploadTask(Some(task))
    }
}

/// A [`Sender`] on its way to another worker.
pub(crate) struct LentSender {
    requests: SendRequest<Bytes>,
    peer: Peer,
}

impl LentSender {
    /// Called on the worker that sends the request.
    pub(crate) fn into_sender(self, flows: Rc<StallWatchdog>) -> Sender {
        Sender { requests: self.requests, flows, link: Link::without_driver(self.peer) }
    }
}

/// The task that sends a body. It is aborted on drop, unless the response has begun.
struct UploadTask(Option<JoinHandle<()>>);

impl Drop for UploadTask {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

/// A request that waits for the head of its response. Dropping it resets the stream.
pub(crate) struct SentRequest {
    response: ResponseFuture,
    /// `None` once the body has it.
    inflow: Option<Inflow>,
    upload: UploadTask,
    may_get_block: bool,
    /// The body, while the block at its start is incomplete.
    unread_block: Option<StreamBody>,
}

impl SentRequest {
    /// Waits for the head; interim responses go to `on_interim`.
    #[inline]
    pub(crate) fn poll_response(
        &mut self,
        on_interim: impl Fn(Response<()>),
        cx: &mut Context<'_>,
    ) -> Poll<Result<Response<Incoming>, BlockError>> {
        let mut body = match self.unread_block.take() {
            Some(body) => body,
            None => {
                while let Poll::Ready(Some(Ok(interim))) = self.response.poll_informational(cx) {
                    on_interim(interim);
                }
                let (head, receive) = ready!(Pin::new(&mut self.response).poll(cx))?.into_parts();
                let receive = self.inflow.take().ok_or(Malformed)?.with(receive);
                // Any other response of a sidecar has a date.
                if !(self.may_get_block && head.status == StatusCode::OK && head.headers.is_empty()) {
                    let body = Incoming::Http2(StreamBody::new(receive, &head.headers));
                    return Poll::Ready(Ok(Response::from_parts(head, body)));
                }
                StreamBody::before_block(receive, None)
            }
        };
        let Poll::Ready(block) = body.poll_block(cx) else {
            self.unread_block = Some(body);
            return Poll::Pending;
        };
        let block = block.map_err(|error| match error {
            // A response has begun, so no code may count as a refusal of the request.
            BlockError::Stream(error) if !error.is_io() => h2::Error::from(h2::Reason::CANCEL).into(),
            error => error,
        })?;
        let head = field_block::parse_response(&block)?;
        body.after_block(&head.headers, Some(head.status))?;
        Poll::Ready(Ok(Response::from_parts(head, Incoming::Http2(body))))
    }

    /// Whether all of the request was passed to the connection.
    pub(crate) fn is_sent(&self) -> bool {
        self.upload.0.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Returns the task that sends the rest of the request. That may continue after the response has begun: the endpoint resets
    /// the stream if it does not need the rest.
    pub(crate) fn take_upload(&mut self) -> Option<JoinHandle<()>> {
        self.upload.0.take()
    }
}

/// Sets `Content-Length` if it is known. For methods that usually have no body, a zero length is omitted.
pub(super) fn set_content_length(headers: &mut HeaderMap, method: &Method, body: &RequestBody) {
    let Some(length) = body.size_hint().exact() else { return };
    let expects_body = !matches!(*method, Method::GET | Method::HEAD | Method::DELETE | Method::CONNECT);
    if length > 0 || expects_body {
        headers.entry(header::CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
    }
}

/// Drives a connection.
pub(crate) struct Driver {
    connection: Connection<LinkIo<Gathering<Tethered>>, Bytes>,
    socket: Gathering<Tethered>,
    /// Keeps the connection open until it is retired.
    pub(crate) requests: Option<SendRequest<Bytes>>,
    monitor: Monitor,
}

impl Driver {
    /// Whether a PING is not acknowledged yet.
    pub(crate) fn awaits_pong(&self) -> bool {
        self.monitor.awaits_pong()
    }

    /// Drives the connection. Completes when it has closed. PINGs are only sent while there are requests.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        has_requests: impl Fn() -> bool,
    ) -> Poll<Result<(), h2::Error>> {
        let Self { connection, socket, monitor, .. } = self;
        if monitor
            .poll(cx, has_requests, |window| connection.set_initial_window_size(window).is_ok())
            .is_ready()
        {
            tracing::debug!("HTTP/2 PING timed out; closing upstream connection");
            return Poll::Ready(Ok(()));
        }
        let polled = socket.in_turn(cx, |cx| Pin::new(connection).poll(cx));
        monitor.after_poll();
        polled
    }
}

/// Starts HTTP/2 on a connection to an endpoint or its sidecar. Cancel-safe: the connection closes.
///
/// # Errors
/// If the connection closes meanwhile.
pub(crate) async fn connect(
    stream: Tethered,
    flows: Rc<StallWatchdog>,
    to_sidecar: bool,
) -> Result<(Sender, Driver), h2::Error> {
    limit_unsent(stream.stream());
    let link = Rc::new(Link::default());
    link.takes_blocks.set(tls::negotiated(stream.stream()) == Some(Alpn::Blocks));
    // The preface and the SETTINGS leave in one write. A server of HTTP/1 closes the connection after the first, and the failure
    // of a second one would hide its answer.
    let socket = Gathering::before_first_turn(stream);
    let mut builder = h2::client::Builder::new();
    if to_sidecar {
        builder.max_frame_size(MESH_MAX_FRAME_SIZE);
    }
    let (requests, mut connection) = builder
        .initial_max_send_streams(STREAM_LIMIT_UNKNOWN)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(MAX_DECODED_HEADER_LIST)
        .max_send_buffer_size(SEND_BUFFER)
        .data_frame_budget(SMALL_FRAME_BUDGET)
        .max_concurrent_reset_streams(REMEMBERED_RESETS.0)
        .reset_stream_duration(REMEMBERED_RESETS.1)
        // h2 counts these for the life of the connection, so the malformed responses to one client would end it.
        .max_local_error_reset_streams(None)
        .enable_push(false)
        .handshake(LinkIo::new(socket.clone(), Role::Client, &link))
        .await?;
    let interval = if to_sidecar { MESH_PING_INTERVAL } else { PING_INTERVAL };
    let monitor = Monitor::new(Rc::clone(&link), connection.ping_pong(), interval);
    let driver = Driver { connection, socket, requests: Some(requests.clone()), monitor };
    Ok((Sender { requests, flows, link }, driver))
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, io::Read as _, os::unix::net::UnixStream};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    /// Lengths of the client preface and of the head of a frame, and the type of a PING (RFC 9113).
    const PREFACE: usize = 24;
    const FRAME_HEAD: usize = 9;
    const PING: u8 = 6;

    /// Drives a connection to a silent peer for `time`. Returns the number of PINGs, and whether it was given up.
    ///
    /// Paused time cannot overtake the socket: the peer sends nothing, and reads only at the end.
    async fn silence(time: Duration, to_sidecar: bool, has_requests: bool) -> (usize, bool) {
        let (near, mut far) = UnixStream::pair().unwrap();
        near.set_nonblocking(true).unwrap();
        let stream = outrigger_net::Stream::Unix(tokio::net::UnixStream::from_std(near).unwrap());
        let stream = Tethered::new(stream, Rc::default());
        let (sender, mut driver) = connect(stream, Rc::default(), to_sidecar).await.unwrap();
        let ended = tokio::time::timeout(time, poll_fn(|cx| driver.poll(cx, || has_requests))).await;
        drop((sender, driver));
        let mut sent = Vec::new();
        far.read_to_end(&mut sent).unwrap();
        let (mut frames, mut pings) = (&sent[PREFACE..], 0);
        while let [a, b, c, kind, ..] = *frames {
            pings += usize::from(kind == PING);
            frames = &frames[FRAME_HEAD + u32::from_be_bytes([0, a, b, c]) as usize..];
        }
        (pings, ended.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn an_endpoint_that_is_silent_for_five_minutes_gets_no_ping() {
        assert_eq!(silence(301 * SECOND, false, true).await, (0, false));
    }

    #[tokio::test(start_paused = true)]
    async fn an_endpoint_that_does_not_respond_to_a_ping_is_given_up() {
        assert_eq!(silence(400 * SECOND, false, true).await, (1, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_sidecar_is_given_up_much_sooner() {
        assert_eq!(silence(75 * SECOND, true, true).await, (1, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_requests_gets_no_ping() {
        assert_eq!(silence(3600 * SECOND, true, false).await, (0, false));
    }
}
