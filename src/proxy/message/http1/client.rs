//! One connection to an endpoint. The task that waits for a response also sends the request. An endpoint may respond before
//! it has read the whole request; the rest is then sent by a task of its own, because the response may have to wait for a
//! client that reads it only after it has sent everything. An endpoint may also close the connection (413, 401, 501): then
//! writing fails while the response can still be read.

use std::{
    cell::{RefCell, RefMut},
    error::Error,
    future::{Future, poll_fn},
    io,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, Waker, ready},
};

use bytes::{Bytes, BytesMut};
use http::{Method, Response, StatusCode, header, request::Parts};
use http_body::{Body, Frame};
use tokio::io::{AsyncRead, AsyncWrite};

pub(crate) use super::request_head::OwnField;

use super::{
    body::{BodySource, IncomingBody},
    encoder::Encoder,
    error::ClientError,
    request_head,
    response_head::ResponseHead,
    wire::{SMALL_READ, Wire},
};
use crate::message::waker::WakerSlot;
use outrigger_snapshot::listeners::message::HeaderCase;

/// Maximum size of a response head.
const MAX_HEAD: usize = 400 * 1024;

/// A connection that carries one request at a time.
pub(crate) struct Client<S, B>(RefCell<State<S, B>>);

struct State<S, B> {
    wire: Wire<S>,
    case: HeaderCase,
    /// The request body, until it is sent completely.
    request_body: Option<(B, Encoder)>,
    method: Method,
    /// Whether some bytes of the current request were written.
    has_written: bool,
    /// Whether writing failed, so that the rest of the request is discarded.
    write_failed: bool,
    /// Whether another request can follow after the current one.
    keep_alive: bool,
    /// Whether the current response was read completely.
    is_response_complete: bool,
    /// Whether a task of its own sends the rest of the request.
    has_upload_task: bool,
    /// Why that task failed.
    upload_error: Option<Box<dyn Error + Send + Sync>>,
    /// The reader of the response, which gets the failure.
    reader: WakerSlot,
}

impl<S, B> Client<S, B>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin + 'static,
{
    pub(crate) fn new(io: S, case: HeaderCase) -> Rc<Self> {
        Rc::new(Self(RefCell::new(State {
            wire: Wire::new(io),
            case,
            request_body: None,
            method: Method::GET,
            has_written: false,
            write_failed: false,
            keep_alive: true,
            is_response_complete: true,
            has_upload_task: false,
            upload_error: None,
            reader: WakerSlot::default(),
        })))
    }

    /// Whether the connection can take a request: the last one is complete, and the endpoint has neither closed the
    /// connection nor sent anything since.
    pub(crate) fn is_idle(&self) -> bool {
        let state = &mut *self.0.borrow_mut();
        if !state.is_reusable() {
            return false;
        }
        // Unconstrained: tokio's budget for one task would make closed connections look open.
        let received = tokio::task::unconstrained(poll_fn(|cx| state.wire.poll_receive(cx, SMALL_READ)));
        pin!(received).poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Whether the connection will be able to take another request when the current one is sent completely.
    pub(crate) fn may_be_reused(&self) -> bool {
        let state = self.0.borrow();
        state.keep_alive && !state.write_failed && state.is_response_complete
    }

    /// Starts a request. It is sent while [`Self::poll_response`] is polled.
    pub(crate) fn begin(&self, head: &Parts, own_fields: &[OwnField<'_>], body: B) {
        let state = &mut *self.0.borrow_mut();
        let length = head.headers.get(header::CONTENT_LENGTH);
        // An HTTP/2 client may send an empty value; the endpoint then expects no body.
        let length = length.map(|length| length.to_str().map_or(0, |text| text.trim().parse().unwrap_or(0)));
        request_head::write(state.wire.write_buffer.head(), head, own_fields, state.case);
        state.request_body =
            (!body.is_end_stream()).then(|| (body, length.map_or(Encoder::Chunked, Encoder::Length)));
        state.method = head.method.clone();
        (state.has_written, state.is_response_complete, state.has_upload_task) = (false, false, false);
    }

    /// Whether nothing of the current request was written, so that the endpoint cannot have seen it.
    pub(crate) fn has_sent_nothing(&self) -> bool {
        !self.0.borrow().has_written
    }

    /// Sends the request and waits for its response. `on_interim` gets the interim responses.
    pub(crate) fn poll_response(
        self: &Rc<Self>,
        on_interim: impl Fn(Response<()>),
        cx: &mut Context<'_>,
    ) -> Poll<Result<Response<IncomingBody>, ClientError>> {
        let state = &mut *self.0.borrow_mut();
        state.send(cx).map_err(ClientError::Body)?;
        loop {
            let Some(head) = state.wire.take_head() else {
                if state.wire.received.len() > MAX_HEAD {
                    return Poll::Ready(Err(ClientError::Malformed("head is too large")));
                }
                match ready!(state.wire.poll_receive_message(cx)) {
                    Ok(0) => return Poll::Ready(Err(ClientError::Closed)),
                    Ok(_) => continue,
                    Err(error) => return Poll::Ready(Err(ClientError::Io(error))),
                }
            };
            let head = ResponseHead::parse(head, &state.method, state.case)?;
            let status = head.parts.status;
            if status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS {
                on_interim(Response::from_parts(head.parts, ()));
                continue;
            }
            state.keep_alive = head.keep_alive;
            state.is_response_complete = head.body.is_done();
            let source: Rc<dyn BodySource> = Rc::<Self>::clone(self);
            return Poll::Ready(Ok(Response::from_parts(head.parts, IncomingBody::new(source, head.body))));
        }
    }

    /// Whether the current request was sent completely.
    pub(crate) fn is_sent(&self) -> bool {
        let state = self.0.borrow();
        state.request_body.is_none() && state.wire.is_flushed()
    }

    /// Leaves the rest of the request to the task that polls [`Self::poll_upload`].
    pub(crate) fn begin_upload(&self) {
        self.0.borrow_mut().has_upload_task = true;
    }

    /// Sends the rest of the request while its response is read.
    pub(crate) fn poll_upload(&self, cx: &mut Context<'_>) -> Poll<()> {
        let state = &mut *self.0.borrow_mut();
        if let Err(error) = state.send(cx) {
            state.upload_error = Some(error);
            state.reader.wake();
            return Poll::Ready(());
        }
        if state.request_body.is_none() && state.wire.is_flushed() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Sends the rest of a request whose response is complete. Returns whether another one can follow.
    pub(crate) fn poll_sent(&self, cx: &mut Context<'_>) -> Poll<bool> {
        let state = &mut *self.0.borrow_mut();
        let is_broken = state.send(cx).is_err() || state.write_failed;
        let is_sent = state.request_body.is_none() && state.wire.is_flushed();
        if is_broken || is_sent { Poll::Ready(!is_broken && state.is_reusable()) } else { Poll::Pending }
    }

    /// Returns the stream after the endpoint has switched protocols, and what it has sent already. `None` while a body is
    /// read from it.
    pub(crate) fn into_tunnel(self: Rc<Self>) -> Option<(S, Bytes)> {
        let state = Rc::into_inner(self)?.0.into_inner();
        Some((state.wire.io, state.wire.received.freeze()))
    }
}

impl<S, B> State<S, B>
where
    S: AsyncRead + AsyncWrite + Unpin,
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin,
{
    fn is_reusable(&self) -> bool {
        self.keep_alive
            && !self.write_failed
            && self.is_response_complete
            && self.request_body.is_none()
            && self.wire.is_flushed()
            && self.wire.received.is_empty()
    }

    /// Sends as much of the request as possible.
    ///
    /// # Errors
    /// If the body failed: the request cannot be completed.
    fn send(&mut self, cx: &mut Context<'_>) -> Result<(), Box<dyn Error + Send + Sync>> {
        loop {
            let mut is_waiting = false;
            while let Some((body, encoder)) =
                self.request_body.as_mut().filter(|_| !self.wire.write_buffer.is_full())
            {
                let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(cx) else {
                    is_waiting = true;
                    break;
                };
                let out = &mut self.wire.write_buffer;
                let ended = match frame.transpose().map_err(Into::into)?.map(Frame::into_data) {
                    Some(Ok(data)) => {
                        encoder.data(data, out);
                        if !body.is_end_stream() {
                            continue;
                        }
                        encoder.end(out)
                    }
                    Some(Err(frame)) => {
                        encoder.trailers(&frame.into_trailers().unwrap_or_default(), self.case, out)
                    }
                    None => encoder.end(out),
                };
                ended.map_err(|_| "request body is shorter than its content-length")?;
                self.request_body = None;
            }
            if self.write_failed {
                self.wire.discard();
            }
            if self.wire.is_flushed() {
                if is_waiting || self.request_body.is_none() {
                    return Ok(());
                }
                continue;
            }
            let queued = self.wire.write_buffer.len();
            let flushed = self.wire.poll_flush(cx);
            self.has_written |= self.wire.write_buffer.len() < queued;
            match flushed {
                Poll::Pending => return Ok(()),
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(_)) => self.write_failed = true,
            }
        }
    }
}

impl<S, B> BodySource for Client<S, B>
where
    S: AsyncRead + AsyncWrite + Unpin,
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin,
{
    fn received(&self) -> Option<RefMut<'_, BytesMut>> {
        Some(RefMut::map(self.0.borrow_mut(), |state| &mut state.wire.received))
    }

    fn poll_receive(&self, cx: &mut Context<'_>, read_size: usize) -> Poll<io::Result<usize>> {
        let state = &mut *self.0.borrow_mut();
        if !state.has_upload_task {
            state.send(cx).map_err(io::Error::other)?;
        } else if let Some(upload_error) = state.upload_error.take() {
            return Poll::Ready(Err(io::Error::other(upload_error)));
        } else {
            state.reader.register(cx);
        }
        state.wire.poll_receive(cx, read_size)
    }

    fn body_ended(&self, complete: bool) {
        let state = &mut *self.0.borrow_mut();
        state.is_response_complete = complete;
        state.wire.release_buffers();
    }
}

#[cfg(test)]
mod tests;
