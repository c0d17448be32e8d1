//! A request and the head of its response on an HTTP/2 stream.

use std::{
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use http::{HeaderName, HeaderValue, Method, Response, header};
use http_body::Body as _;

use super::{Lease, UpstreamRequest, UpstreamResponse, sends_http1_over_http2, with_deadline};
use crate::{
    message::{
        deadline::Deadline,
        error::ProxyError,
        headers, hints,
        http2::{BlockError, field_block::BlockWriter, head_limit},
        incoming::Incoming,
        spelling,
    },
    upstream::{
        http2_client::{MAX_HEADER_LIST, SendError, SentRequest, set_content_length},
        pool::H2Lease,
    },
};
use outrigger_policy::queue::Condition;
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, Slot, listeners::message::HeaderCase};
use outrigger_types::Mono;

/// A request that waits for its response. Dropping it resets the stream.
pub(super) struct Exchange {
    request: SentRequest,
    lease: H2Lease,
    sent_at: Mono,
}

impl Exchange {
    /// Passes the request to the connection.
    #[inline]
    pub(super) fn begin(
        lease: H2Lease,
        cluster: &Cluster,
        outgoing: &mut UpstreamRequest,
        deadline: &Deadline,
    ) -> Result<Self, ProxyError> {
        let sent_at = clock::now();
        outgoing.add_hop_headers(deadline, sent_at);
        Ok(Self { request: send(&lease, cluster, outgoing)?, lease, sent_at })
    }

    /// Waits for the head of the final response.
    #[inline]
    pub(super) fn poll_response(
        &mut self,
        outgoing: &UpstreamRequest,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Response<Incoming>, BlockError>> {
        self.request.poll_response(|head| outgoing.on_interim(head), cx)
    }

    /// Waits for the response, and discards it.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.request.poll_response(drop, cx).map(drop)
    }

    /// Takes the result of [`Self::poll_response`].
    #[inline]
    pub(super) fn finish(
        self,
        result: Result<Response<Incoming>, BlockError>,
        outgoing: &UpstreamRequest,
        started: Mono,
    ) -> Result<Box<UpstreamResponse>, ProxyError> {
        let Self { mut request, mut lease, sent_at } = self;
        let response = result.map_err(|error| match error {
            BlockError::Malformed(error) => ProxyError::malformed(error),
            BlockError::Stream(error) => stream_error(&lease, error, false),
        })?;
        lease.hold_until(request.take_upload());
        lease.on_response();
        outgoing.interims.on_response(response.status());
        if head_limit::fields_size(response.headers()) > MAX_HEADER_LIST {
            return Err(ProxyError::response_too_large());
        }
        // h2 reads an empty length as zero, and would reject the body only after its head was forwarded.
        let is_unknown = response.body().size_hint().exact().is_none();
        if is_unknown && response.headers().contains_key(header::CONTENT_LENGTH) {
            return Err(ProxyError::malformed("invalid content-length"));
        }
        Ok(UpstreamResponse::new(response, Lease::Http2(lease), None, started, sent_at))
    }
}

/// Makes an attempt at the local application with a slot. If it is dropped, a complete request is left to run until its
/// response begins, and keeps the slot: after a reset, nothing would show when the application has stopped working on it.
pub(super) async fn run_in_slot(
    lease: H2Lease,
    cluster: &Cluster,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    let exchange = Some(Exchange::begin(lease, cluster, outgoing, deadline)?);
    let mut running = InSlot { exchange, slot: outgoing.slot.clone(), patience: deadline.idle_timeout() };
    let responding = poll_fn(|cx| match &mut running.exchange {
        Some(exchange) => exchange.poll_response(outgoing, cx),
        None => Poll::Pending,
    });
    let response = with_deadline(deadline, responding).await?;
    running.exchange.take().ok_or_else(ProxyError::no_endpoint)?.finish(response, outgoing, started)
}

struct InSlot {
    /// `None` once the response has begun.
    exchange: Option<Exchange>,
    slot: Option<Rc<Slot>>,
    patience: Duration,
}

impl Drop for InSlot {
    #[expect(
        clippy::disallowed_methods,
        reason = "one for each slot on the worker's runtime, with a time limit"
    )]
    fn drop(&mut self) {
        let Some((mut exchange, slot)) = self.exchange.take().zip(self.slot.take()) else { return };
        // An application that is still reading notices the reset.
        if !exchange.request.is_sent() {
            return;
        }
        slot.note_abandoned(clock::now());
        let responding = poll_fn(move |cx| exchange.poll_end(cx));
        let responded = tokio::time::timeout(self.patience, responding);
        tokio::task::spawn_local(async move { drop((responded.await, slot)) });
    }
}

/// Begins the request: with its head in a block if that is possible, otherwise with HPACK.
fn send(
    lease: &H2Lease,
    cluster: &Cluster,
    outgoing: &mut UpstreamRequest,
) -> Result<SentRequest, ProxyError> {
    let mut sender = lease.sender();
    let body = outgoing.body.for_attempt();
    let is_carried = !outgoing.from_http2 && sends_http1_over_http2(cluster);
    let keeps_spelling = is_carried && outgoing.connection.http1.header_case == HeaderCase::Preserve;
    // They stay out of the head that is kept: its next attempt may go to another kind of endpoint.
    let condition = outgoing.condition.map(Condition::encode);
    let hints: [Option<&(HeaderName, HeaderValue)>; 3] = [
        outgoing.wants_trailers.then_some(&hints::TAKES_TRAILERS),
        is_carried.then_some(&hints::FROM_HTTP1),
        (is_carried && outgoing.is_first && !outgoing.head.method.is_idempotent())
            .then_some(&hints::NEEDS_NEW_CONNECTION),
    ];
    set_content_length(&mut outgoing.head.headers, &outgoing.head.method, &body);
    // h2 has to know of a HEAD: its response may be too large for a block, and announces a body that it does not have.
    if sender.takes_blocks() && !keeps_spelling && outgoing.head.method != Method::HEAD {
        let mut block = BlockWriter::request(&outgoing.head, outgoing.host(cluster));
        hints.into_iter().flatten().for_each(|(name, value)| block.add(name, value));
        condition.as_ref().inspect(|condition| block.add(&hints::QUEUE, condition));
        if let Some(block) = block.finish() {
            return sender.send_block(block, body).map_err(|error| send_error(lease, error));
        }
    }
    // The original is sent, because a copy has no room for further fields.
    let kept = outgoing.head.clone();
    let mut head = std::mem::replace(&mut outgoing.head, kept);
    headers::set_http2_target(&mut head, cluster.tls.scheme(), outgoing.host(cluster))
        .map_err(ProxyError::bad_rewrite)?;
    if keeps_spelling {
        spelling::announce(&head.extensions, &mut head.headers);
    }
    for (name, value) in hints.into_iter().flatten() {
        let _ = head.headers.try_insert(name, value.clone());
    }
    if let Some(condition) = condition {
        let _ = head.headers.try_insert(&hints::QUEUE, condition);
    }
    sender.send(head, body).map_err(|error| send_error(lease, error))
}

pub(super) fn send_error(lease: &H2Lease, error: SendError) -> ProxyError {
    match error {
        SendError::TooLarge => ProxyError::request_too_large(),
        SendError::Closed(error) => stream_error(lease, error, true),
        SendError::Stream(error) => stream_error(lease, error, false),
    }
}

fn stream_error(lease: &H2Lease, error: h2::Error, is_unsent: bool) -> ProxyError {
    let is_protocol_mismatch = lease.is_protocol_mismatch(&error);
    let error = ProxyError::stream(error, is_unsent, lease.is_reused());
    if is_protocol_mismatch { error.into_protocol_mismatch() } else { error }
}
