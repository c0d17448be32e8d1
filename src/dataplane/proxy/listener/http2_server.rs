//! HTTP/2 connections of clients: receives requests on streams and sends the responses.

use std::{
    cell::Cell,
    future::{Future, poll_fn},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use h2::{Reason, RecvStream, server::SendResponse};
use http::{HeaderMap, HeaderValue, Method, Request, Response, header, request};
use http_body::{Body, Frame, SizeHint};

use super::hold;
use crate::{
    context::Downstream,
    message::{
        date,
        error::BoxError,
        framing::{GuardedIo, HeadLimits, Role, Work, limit_unsent},
        hints::UsualHints,
        http2::{
            CONNECTION_WINDOW, ClientStream, Gathering, Inflow, Link, LinkIo, MESH_MAX_FRAME_SIZE, Monitor,
            REMEMBERED_RESETS, SEND_BUFFER, SMALL_FRAME_BUDGET, STREAM_WINDOW, StreamBody, TunnelStream,
            field_block::{self, BlockWriter},
            head_limit,
            pipe::Pipe,
            prepare_fields,
        },
        incoming::Incoming,
    },
    request::{
        handle,
        respond::{response_body::ResponseBody, tunnel},
    },
};
use outrigger_identity::Alpn;
use outrigger_net::{Stream, tls};
use outrigger_rt::{Reused, boxed};
use outrigger_types::{Direction, Flag, Mono};

/// The highest limits that a sidecar can be configured with. h2 accepts such a head from another sidecar, and the handler of
/// the request applies the limits of this one. For a head far above its limit, h2 would end the connection, which many
/// clients of that sidecar share.
const HIGHEST_LIMITS: HeadLimits = HeadLimits { max_bytes: 1024 * 1024, max_headers: 1000 };
/// Interval of PINGs to a client.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Streams that were reset before they were accepted, from a client and from a sidecar. They collect while this process
/// pauses; the guard limits their rate.
const MAX_UNACCEPTED_RESETS: [usize; 2] = [1024, 10_000];
/// Requests that a connection starts before the other connections of its worker get their turn.
const REQUESTS_PER_TURN: usize = 32;

/// How a connection ended without an error.
enum Ended {
    /// All its responses were written.
    Orderly,
    /// The client did not answer PINGs.
    Silent,
}

/// Serves a client connection until it closes. Each request has a task of its own, which ends with its stream.
pub(crate) async fn serve(downstream: Rc<Downstream>, mut io: GuardedIo<Stream>) {
    let served = serve_requests(&downstream, &mut io).await;
    if let Some(flood) = downstream.state.flood() {
        downstream.worker.listener_metrics(downstream.side).record_rejection(flood.as_str());
    }
    match served {
        // A client that is still reading responses sends WINDOW_UPDATE and PING, which a closed socket answers with a reset.
        Ok(Ended::Orderly) => io.close().await,
        Ok(Ended::Silent) => {}
        Err(error) => tracing::debug!(%error, peer = %downstream.peer, "HTTP/2 client connection ended"),
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "one for each request of a client's connection; ends with its stream"
)]
async fn serve_requests(downstream: &Rc<Downstream>, io: &mut GuardedIo<Stream>) -> Result<Ended, h2::Error> {
    let is_sidecar = downstream.caller.is_some();
    if is_sidecar {
        io.expect_sidecar();
    }
    limit_unsent(io.get_ref());
    let link = Rc::new(Link::default());
    link.takes_blocks.set(tls::negotiated(io.get_ref()) == Some(Alpn::Blocks));
    let socket = Gathering::new(io);
    let mut connection =
        builder(downstream).handshake::<_, Bytes>(LinkIo::new(socket.clone(), Role::Server, &link)).await?;
    let mut monitor = Monitor::new(Rc::clone(&link), connection.ping_pong(), PING_INTERVAL);
    let (mut is_draining, mut is_dead, mut has_backlog) = (false, false, false);
    let mut turn = |cx: &mut Context<'_>| {
        let set_window = |window| connection.set_initial_window_size(window).is_ok();
        if monitor.poll(cx, || true, set_window).is_ready() && !std::mem::replace(&mut is_dead, true) {
            connection.abrupt_shutdown(Reason::NO_ERROR);
        }
        if !is_draining && downstream.state.poll_graceful_requested(cx).is_ready() {
            is_draining = true;
            connection.graceful_shutdown();
        }
        // What the client sends next waits in the kernel. In h2 it would count against the limits for floods.
        if has_backlog {
            link.pause_reading();
        }
        let mut started = 0;
        while started < REQUESTS_PER_TURN
            && let Poll::Ready(request) = connection.poll_accept(cx)
        {
            started += 1;
            let Some((request, respond)) = request.transpose()? else {
                return Poll::Ready(Ok(if is_dead { Ended::Silent } else { Ended::Orderly }));
            };
            let stream =
                Rc::new(ClientStream::new(downstream.limits.stream_idle_timeout, link.head_limit.get()));
            let future =
                serve_stream(Rc::clone(downstream), Rc::clone(&link), request, respond, Rc::clone(&stream));
            let task = tokio::task::spawn_local(future).abort_handle();
            downstream.worker.sweeper.flows.watch(stream, task);
        }
        has_backlog = started == REQUESTS_PER_TURN;
        if has_backlog {
            // Behind the tasks of these requests.
            cx.waker().wake_by_ref();
        }
        monitor.after_poll();
        Poll::Pending
    };
    poll_fn(|cx| socket.in_turn(cx, &mut turn)).await
}

fn builder(downstream: &Downstream) -> h2::server::Builder {
    let (limits, is_sidecar) = (&downstream.limits, downstream.caller.is_some());
    let max_head = head_limit::max_list_size(if is_sidecar { HIGHEST_LIMITS } else { (&**limits).into() });
    let mut builder = h2::server::Builder::new();
    if is_sidecar {
        builder.max_frame_size(MESH_MAX_FRAME_SIZE);
    }
    builder
        .max_concurrent_streams(limits.max_concurrent_streams)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(u32::try_from(max_head).unwrap_or(u32::MAX))
        .max_send_buffer_size(SEND_BUFFER)
        .data_frame_budget(SMALL_FRAME_BUDGET)
        .max_pending_accept_reset_streams(MAX_UNACCEPTED_RESETS[usize::from(is_sidecar)])
        .max_concurrent_reset_streams(REMEMBERED_RESETS.0)
        .reset_stream_duration(REMEMBERED_RESETS.1)
        // h2 counts these for the life of the connection; the guard limits their rate.
        .max_local_error_reset_streams(None)
        // Permits WebSockets (RFC 8441), as upgrades do on HTTP/1.1.
        .enable_connect_protocol();
    builder
}

/// Responds to one request. If the client resets the stream, the request is cancelled.
fn serve_stream(
    downstream: Rc<Downstream>,
    link: Rc<Link>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    stream: Rc<ClientStream>,
) -> impl Future<Output = ()> {
    let (head, receive) = request.into_parts();
    let receive = Inflow::new(&link).with(receive);
    // The request of a sidecar has an authority, unless its head is in the data.
    let is_block = link.takes_blocks.get() && head.uri.authority().is_none() && head.headers.is_empty();
    let (body, tunnel) = match head.method {
        Method::CONNECT => (None, Some(receive)),
        _ if is_block => (Some(StreamBody::before_block(receive, Some(Rc::clone(&stream)))), None),
        _ => (Some(StreamBody::for_request(receive, &head.headers, Rc::clone(&stream))), None),
    };
    // On the heap, because starting a task copies it several times, and so that a long response does not keep its memory.
    let mut serving =
        Reused::new(|| serve_request(Rc::clone(&downstream), (!is_block).then_some(head), body));
    async move {
        let _counted;
        // In a block, so that the future does not include the response.
        let rest = {
            let served = poll_fn(|cx| poll_response(Pin::new(&mut serving), &mut respond, &stream, cx)).await;
            drop(serving);
            let response = match served {
                Ok(response) => response,
                Err(reason) => return respond.send_reset(reason),
            };
            let is_tunnel = matches!(response.body(), ResponseBody::Tunnel(_));
            let work = if is_tunnel { Work::Streams } else { Work::of_response(response.headers()) };
            _counted = downstream.state.add_response(work);
            let responder = Responder { downstream: &downstream, link, stream, is_block };
            responder.begin(response, &mut respond, tunnel)
        };
        if let Some(rest) = rest {
            rest.await;
        }
    }
}

/// Handles a request. Without `head`, the body begins with it.
///
/// # Errors
/// The code to reset the stream with.
async fn serve_request(
    downstream: Rc<Downstream>,
    head: Option<request::Parts>,
    mut body: Option<StreamBody>,
) -> Result<Response<ResponseBody>, Reason> {
    let head = match head {
        Some(head) => head,
        None => read_block(body.as_mut(), &downstream).await.ok_or(Reason::PROTOCOL_ERROR)?,
    };
    let request = Request::from_parts(head, body.map_or(Incoming::Empty, Incoming::Http2));
    if downstream.intercepted.is_some() && downstream.side == Direction::Outbound {
        return boxed(|| hold::end_if_gone(&downstream, handle::serve(Rc::clone(&downstream), request)))
            .await;
    }
    Ok(handle::serve(downstream, request).await)
}

/// Reads the head with which `body` begins; `None` if it is malformed, or the stream has failed.
async fn read_block(body: Option<&mut StreamBody>, downstream: &Downstream) -> Option<request::Parts> {
    let body = body?;
    // The stall watchdog ends a stream whose block does not come.
    body.client()?.flow().on_chunk(downstream.worker.clock.get());
    let block = poll_fn(|cx| body.poll_block(cx)).await.ok()?;
    body.client()?.flow().on_poll();
    let mut hints = UsualHints::default();
    let head = field_block::parse_request_with_hints(&block, &mut hints).ok()?;
    body.client()?.hints.set(hints);
    body.after_block(&head.headers, None).ok()?;
    Some(head)
}

/// Sends the response on one stream.
struct Responder<'a> {
    downstream: &'a Rc<Downstream>,
    link: Rc<Link>,
    stream: Rc<ClientStream>,
    /// Whether the request came as a block, so that its response may.
    is_block: bool,
}

impl<'a> Responder<'a> {
    /// Sends the head and what is available of the body. Returns the work that is left.
    fn begin(
        self,
        response: Response<ResponseBody>,
        respond: &mut SendResponse<Bytes>,
        tunnel: Option<Inflow>,
    ) -> Option<Pin<Box<dyn Future<Output = ()> + 'a>>> {
        let Self { downstream, link, stream, is_block } = self;
        let (mut head, body) = response.into_parts();
        stream.expectation.decline();
        add_required_fields(&mut head.headers, &body, downstream);
        let block = is_block.then(|| BlockWriter::response(&head).finish()).flatten();
        let head = if block.is_some() {
            Response::new(())
        } else {
            prepare_fields(&mut head.headers, &link);
            Response::from_parts(head, ())
        };
        let body = match (body, tunnel) {
            (ResponseBody::Tunnel(mut plan), Some(receive)) => {
                let Ok(send) = respond.send_response(head, false) else {
                    plan.record.fail(Flag::DownstreamClosed);
                    return None;
                };
                return Some(boxed(|| {
                    tunnel::on_stream(downstream, TunnelStream::new(send, receive), *plan)
                }));
            }
            (body, _) => body,
        };
        let log_unsent = |error: BoxError| {
            tracing::debug!(%error, peer = %downstream.peer, "HTTP/2 response not sent completely");
        };
        let is_complete = block.is_none() && body.is_end_stream();
        let send = respond.send_response(head, is_complete).map_err(|error| log_unsent(error.into())).ok()?;
        if is_complete {
            return None;
        }
        let body = WatchedBody { body, stream, clock: Rc::clone(&downstream.worker.clock) };
        let mut pipe = Pipe::new(body, send, link);
        if let Some(block) = block {
            pipe.send_block(block).map_err(|error| log_unsent(error.into())).ok()?;
        }
        if pipe.has_ended() {
            return None;
        }
        Some(Box::pin(async move { pipe.await.unwrap_or_else(log_unsent) }))
    }
}

/// Waits for the response, or until the stream is to be reset. Sends interim responses meanwhile.
fn poll_response(
    serving: Pin<&mut impl Future<Output = Result<Response<ResponseBody>, Reason>>>,
    respond: &mut SendResponse<Bytes>,
    stream: &ClientStream,
    cx: &mut Context<'_>,
) -> Poll<Result<Response<ResponseBody>, Reason>> {
    stream.flow().register_task(cx);
    let served = serving.poll(cx);
    for interim in stream.take_interims() {
        // A closed stream is reported below.
        let _ = respond.send_informational(interim);
    }
    match served {
        Poll::Ready(response) => Poll::Ready(response),
        Poll::Pending => respond.poll_reset(cx).map(|_| Err(Reason::CANCEL)),
    }
}

fn add_required_fields(headers: &mut HeaderMap, body: &ResponseBody, downstream: &Downstream) {
    date::add(headers, downstream.worker.wall_at(downstream.worker.clock.get()));
    if !body.is_end_stream()
        && let Some(length) = body.size_hint().exact()
    {
        headers.entry(header::CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
    }
}

/// A response body on an HTTP/2 stream, which tells the stall watchdog about its progress.
struct WatchedBody {
    body: ResponseBody,
    stream: Rc<ClientStream>,
    clock: Rc<Cell<Mono>>,
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        self.stream.flow().on_poll();
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && frame.is_data()
        {
            self.stream.flow().on_chunk(self.clock.get());
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for WatchedBody {
    fn drop(&mut self) {
        if self.stream.flow().is_stalled() {
            self.body.abandon(Flag::DownstreamTimeout);
        }
    }
}
