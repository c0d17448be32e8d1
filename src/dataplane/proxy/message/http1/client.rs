//! One connection to an endpoint, on hyper's client. It has no task: the task that waits for a response also sends the
//! request. An endpoint may respond before it has read the whole request; the rest is then sent by a task of its own,
//! because the response may have to wait for a client that reads it only after it has sent everything.

use std::{
    cell::{Cell, RefCell},
    future::{Future, poll_fn},
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header, request::Parts};
use http_body::Body;
use hyper::{
    body::Incoming,
    client::conn::http1::{Builder, Connection, SendRequest},
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::unconstrained,
};

use super::{
    error::ClientError,
    incoming::{BodySource, IncomingBody, PolledFrame, to_io_error},
    outgoing::{Framing, OutgoingBody, SentBody},
    settings::Settings,
    wakers::{Driver, Wakers},
};
use crate::message::{
    framing::{EndpointIo, EndpointState, MAX_RESPONSE_FIELDS, MAX_RESPONSE_HEAD, SwitchedIo},
    spelling,
};
use outrigger_snapshot::listeners::message::HeaderCase;

/// A field that belongs to the connection and not to the message.
pub(crate) type OwnField<'a> = Option<(HeaderName, &'a [u8])>;

/// A connection that carries one request at a time, with bodies of type `B`. The body of a response holds a reference to
/// it, and drives it when it is polled.
pub(crate) struct Client<S: AsyncRead + AsyncWrite + Unpin, B: SentBody> {
    state: RefCell<State<S, B>>,
    response: RefCell<Option<ResponseFuture>>,
    guard: Rc<EndpointState>,
    case: HeaderCase,
    wakers: Arc<Wakers>,
    /// Wakes `wakers`.
    waker: Waker,
    /// Whether it was found idle since its last request. It stays so until it is woken.
    was_idle: Cell<bool>,
    /// `Host` of the last request, which the next one usually shares.
    host: RefCell<HeaderValue>,
}

type ResponseFuture = Pin<Box<dyn Future<Output = hyper::Result<Response<Incoming>>>>>;

enum State<S: AsyncRead + AsyncWrite + Unpin, B: SentBody> {
    Open(SendRequest<OutgoingBody<B>>, Box<Connection<TokioIo<EndpointIo<S>>, OutgoingBody<B>>>),
    /// HTTP has ended; the connection may go on as a tunnel.
    Ended(EndpointIo<S>),
    Closed,
}

impl<S: AsyncRead + AsyncWrite + Unpin + 'static, B: SentBody> Client<S, B> {
    pub(crate) fn new(io: EndpointIo<S>, settings: Settings) -> Rc<Self> {
        let (guard, case) = (Rc::clone(io.state()), settings.header_case);
        let mut builder = Builder::new();
        builder
            .title_case_headers(case != HeaderCase::Lower)
            .preserve_header_case(case == HeaderCase::Preserve)
            .allow_spaces_after_header_name_in_responses(true)
            .max_headers(MAX_RESPONSE_FIELDS + 1)
            // The guard limits the head, and may add to it.
            .max_buf_size(2 * MAX_RESPONSE_HEAD)
            .writev(true);
        // The handshake of HTTP/1 sends nothing, and so completes at once.
        let state =
            match pin!(builder.handshake(TokioIo::new(io))).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Ok((sender, connection))) => State::Open(sender, Box::new(connection)),
                Poll::Ready(Err(_)) | Poll::Pending => State::Closed,
            };
        let wakers = Arc::new(Wakers::default());
        let waker = Waker::from(Arc::clone(&wakers));
        Rc::new(Self {
            state: RefCell::new(state),
            response: RefCell::default(),
            guard,
            case,
            wakers,
            waker,
            was_idle: Cell::default(),
            host: RefCell::new(HeaderValue::from_static("")),
        })
    }

    /// Returns what the guard knows about the current request.
    pub(crate) fn guard(&self) -> &EndpointState {
        &self.guard
    }

    /// Whether the connection can take a request: the last one is complete, and the endpoint has neither closed the
    /// connection nor sent anything since.
    pub(crate) fn is_idle(&self) -> bool {
        if !self.guard.is_clean() {
            return false;
        }
        if !self.wakers.take_woken() && self.was_idle.get() {
            return true;
        }
        self.wakers.set(Driver::Reader, None);
        // Unconstrained: tokio's budget for one task would make closed connections look open.
        let _ = poll_now(poll_fn(|_| {
            self.drive();
            Poll::Ready(())
        }));
        self.was_idle.set(matches!(&*self.state.borrow(), State::Open(sender, _) if sender.is_ready()));
        self.was_idle.get()
    }

    /// Starts a request. The fields in `own_fields` come first, and replace those of the same name.
    pub(crate) fn begin(&self, head: &Parts, own_fields: &[OwnField<'_>], body: B) {
        self.guard.begin_request(&head.method);
        self.was_idle.set(false);
        let State::Open(sender, _) = &mut *self.state.borrow_mut() else { return };
        let headers = fields(&head.headers, own_fields, &mut self.host.borrow_mut());
        let is_chunked = !body.is_end_stream() && !headers.contains_key(header::CONTENT_LENGTH);
        let framing = if is_chunked { Framing::Chunked(self.case) } else { Framing::Plain };
        let mut request = Request::new(OutgoingBody::new(body, framing, self.guard.inserts()));
        *request.method_mut() = head.method.clone();
        *request.uri_mut() = match head.uri.scheme() {
            // For a forward proxy.
            Some(_) => head.uri.clone(),
            None => head.uri.path_and_query().cloned().map(Into::into).unwrap_or_default(),
        };
        if self.case == HeaderCase::Preserve {
            // They hold the original spelling.
            *request.extensions_mut() = head.extensions.clone();
        }
        spelling::apply(self.case, &headers, request.extensions_mut());
        *request.headers_mut() = headers;
        self.response.replace(Some(Box::pin(sender.send_request(request))));
    }

    /// Sends the request and waits for the head of its final response. `on_interim` gets the interim responses.
    pub(crate) fn poll_response(
        self: &Rc<Self>,
        on_interim: impl Fn(Response<()>),
        cx: &Context<'_>,
    ) -> Poll<Result<Response<IncomingBody>, ClientError>> {
        self.drive_as(Driver::Reader, cx);
        self.guard.take_interims().into_iter().for_each(on_interim);
        let pending = &mut *self.response.borrow_mut();
        let Some(response) = pending else { return Poll::Ready(Err(ClientError::Closed)) };
        // Only `drive` completes it, so it needs no waker.
        let response = ready!(poll_now(response));
        *pending = None;
        Poll::Ready(match response {
            Ok(response) => Ok(response.map(|body| IncomingBody::new(body, self))),
            Err(error) => Err(self.guard.malformed().map_or_else(|| classify(error), ClientError::Malformed)),
        })
    }

    /// Whether nothing of the request is left to send.
    pub(crate) fn is_sent(&self) -> bool {
        !self.guard.is_sending() || !matches!(*self.state.borrow(), State::Open(..))
    }

    /// Sends the rest of the request, from another task than the one that reads the response.
    pub(crate) fn poll_upload(&self, cx: &Context<'_>) -> Poll<()> {
        self.drive_as(Driver::Uploader, cx);
        if !self.is_sent() {
            return Poll::Pending;
        }
        // The end of the stream is no longer held back.
        self.waker.wake_by_ref();
        Poll::Ready(())
    }

    /// After a 101, sends the rest of the request: the new protocol begins only after it (RFC 9110 §7.8). What the endpoint
    /// sends meanwhile is offered to `write`, which returns how much it took, because an endpoint that cannot send may stop
    /// reading.
    pub(crate) fn poll_switch(
        &self,
        mut write: impl FnMut(&mut Context<'_>, &[u8]) -> usize,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        loop {
            self.drive_as(Driver::Reader, cx);
            if self.is_sent() {
                return Poll::Ready(());
            }
            if !self.guard.pass_switched(|bytes| write(cx, bytes)) {
                return Poll::Pending;
            }
        }
    }

    /// Takes the stream when [`Self::poll_switch`] has completed. `None` if the endpoint has not switched protocols, or if
    /// the request broke off.
    pub(crate) fn take_switched(&self) -> Option<SwitchedIo<S>> {
        match self.state.replace(State::Closed) {
            State::Open(_, connection) => connection.into_parts().io.into_inner().into_switched(),
            State::Ended(io) => io.into_switched(),
            State::Closed => None,
        }
    }

    /// Takes the stream of a connection that [is idle](Self::is_idle). Any other is closed.
    pub(crate) fn take_idle(&self) -> Option<S> {
        let is_idle = self.is_idle();
        self.was_idle.set(false);
        let State::Open(_, connection) = self.state.replace(State::Closed) else { return None };
        let parts = connection.into_parts();
        (is_idle && parts.read_buf.is_empty()).then(|| parts.io.into_inner().into_inner())
    }

    /// Closes the connection, and drops the rest of the request.
    pub(crate) fn close(&self) {
        self.state.replace(State::Closed);
        self.waker.wake_by_ref();
    }

    fn drive_as(&self, driver: Driver, cx: &Context<'_>) {
        self.wakers.set(driver, Some(cx.waker().clone()));
        self.drive();
    }

    /// Lets hyper read and write what it can. It reports errors to the response or its body.
    fn drive(&self) {
        let state = &mut *self.state.borrow_mut();
        let State::Open(_, connection) = state else { return };
        let is_request_cut = match connection.poll_without_shutdown(&mut Context::from_waker(&self.waker)) {
            Poll::Pending => return,
            // hyper ends without waiting for its last write; polled again, it goes on.
            Poll::Ready(Ok(())) if self.guard.is_unflushed() => return,
            Poll::Ready(ended) => ended.is_err_and(|error| error.is_user()),
        };
        if let State::Open(_, connection) = std::mem::replace(state, State::Closed) {
            // Otherwise the endpoint would take the data of a tunnel for the rest of the request.
            if !is_request_cut {
                *state = State::Ended(connection.into_parts().io.into_inner());
            }
            self.waker.wake_by_ref();
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + 'static, B: SentBody> BodySource for Client<S, B> {
    fn poll_frame(&self, body: &mut Incoming, cx: &mut Context<'_>) -> PolledFrame {
        loop {
            // Taking a frame wakes the connection, for which this task need not run again.
            self.wakers.set(Driver::Reader, None);
            let mut next_frame = || Pin::new(&mut *body).poll_frame(&mut Context::from_waker(&self.waker));
            if let Poll::Ready(frame) = next_frame() {
                return Poll::Ready(frame);
            }
            self.wakers.take_woken();
            self.drive();
            let polled = next_frame();
            if polled.is_ready() {
                return polled;
            }
            if !self.guard.pass_held_end() {
                // hyper wakes itself when it yields.
                if self.wakers.take_woken() {
                    cx.waker().wake_by_ref();
                }
                self.wakers.set(Driver::Reader, Some(cx.waker().clone()));
                return Poll::Pending;
            }
        }
    }

    fn body_ended(&self, _: Option<Incoming>) {}
}

/// Polls once, without a waker and regardless of tokio's budget.
fn poll_now<F: Future>(future: F) -> Poll<F::Output> {
    pin!(unconstrained(future)).poll(&mut Context::from_waker(Waker::noop()))
}

/// Returns the fields of a request. hyper consumes them, and the request may be sent again.
fn fields(headers: &HeaderMap, own_fields: &[OwnField<'_>], host: &mut HeaderValue) -> HeaderMap {
    // hyper reuses the map for the response.
    let mut fields = HeaderMap::with_capacity(headers.len() + own_fields.len());
    for (name, value) in own_fields.iter().flatten() {
        if host.as_bytes() == *value {
            fields.append(name, host.clone());
        } else if let Ok(value) = HeaderValue::from_bytes(value) {
            if name == header::HOST {
                host.clone_from(&value);
            }
            fields.append(name, value);
        }
    }
    let is_own = |name| own_fields.iter().flatten().any(|(own_name, _)| own_name == name);
    for (name, value) in headers.iter().filter(|(name, _)| !is_own(*name)) {
        fields.append(name, value.clone());
    }
    fields
}

fn classify(error: hyper::Error) -> ClientError {
    if error.is_parse() {
        ClientError::Malformed("invalid head")
    } else if error.is_user() {
        ClientError::Body(error.into())
    } else if error.is_incomplete_message() || error.is_canceled() {
        ClientError::Closed
    } else {
        ClientError::Io(to_io_error(error))
    }
}

#[cfg(test)]
mod tests;
