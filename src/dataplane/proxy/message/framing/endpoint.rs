//! The guard around a connection to an endpoint. The codec gets only final responses whose head was checked. It gets no
//! write errors either: an endpoint may respond early and close (413, 401), and the response can then still be read.

use std::{
    cell::{Cell, RefCell},
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{Method, Response};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    extensions::ExtensionEraser,
    inserts::Inserts,
    read::poll_read_some,
    response::{self, Head},
};

/// Maximum number of interim responses that wait to be forwarded; more are dropped.
const MAX_INTERIMS: usize = 64;

/// What the guard shares with the user of the codec.
#[derive(Default)]
pub(crate) struct EndpointState {
    inserts: Rc<Inserts>,
    expects_head: Cell<bool>,
    is_to_head: Cell<bool>,
    is_to_connect: Cell<bool>,
    /// Whether the codec has not begun to write the request. hyper takes a response for an error until then.
    is_early: Cell<bool>,
    /// Whether the guard has bytes that the codec has not read.
    holds_bytes: Cell<bool>,
    interims: RefCell<Vec<Response<()>>>,
    malformed: Cell<Option<&'static str>>,
    /// Number of bytes of the current request that were written.
    written: Cell<u64>,
    is_unflushed: Cell<bool>,
    write_failed: Cell<bool>,
    end: Cell<End>,
    /// Set when the endpoint has switched protocols.
    switched: RefCell<Option<Switched>>,
}

/// What an endpoint sends after its 101. The codec never gets it, and goes on sending the request.
struct Switched {
    /// The rest of the last read.
    received: Vec<u8>,
    /// Number of bytes that were passed on to the client.
    passed: u64,
}

/// The connection to an endpoint that has switched protocols.
pub(crate) struct SwitchedIo<S> {
    pub(crate) io: S,
    /// Data that was read from it, and that the client does not have yet.
    pub(crate) received: Bytes,
    /// Number of bytes before these, which the client got while the request was being sent.
    pub(crate) passed: u64,
}

/// The end of the endpoint's data. An endpoint may close its sending direction and go on reading. hyper would then stop
/// sending, so it learns of the end only if the response needs it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum End {
    #[default]
    NotReached,
    Held,
    PassedNext,
    Passed,
}

impl EndpointState {
    pub(crate) fn begin_request(&self, method: &Method) {
        self.expects_head.set(true);
        self.is_early.set(true);
        self.is_to_head.set(method == Method::HEAD);
        self.is_to_connect.set(method == Method::CONNECT);
        self.written.set(0);
    }

    pub(crate) fn inserts(&self) -> &Rc<Inserts> {
        &self.inserts
    }

    pub(crate) fn take_interims(&self) -> Vec<Response<()>> {
        self.interims.take()
    }

    /// Returns why the guard rejected the response, if it did.
    pub(crate) fn malformed(&self) -> Option<&'static str> {
        self.malformed.get()
    }

    /// Returns the number of bytes of the current request that were written.
    pub(crate) fn written(&self) -> u64 {
        self.written.get()
    }

    /// Whether the endpoint takes no more data, so that the rest of the request is discarded.
    pub(crate) fn write_failed(&self) -> bool {
        self.write_failed.get()
    }

    /// Whether the guard knows nothing against another request.
    pub(crate) fn is_clean(&self) -> bool {
        !self.write_failed.get() && !self.holds_bytes.get() && self.end.get() == End::NotReached
    }

    /// Whether hyper has not written the whole request yet.
    pub(crate) fn is_sending(&self) -> bool {
        self.inserts.has_body.get() || self.is_unflushed.get()
    }

    /// Whether data waits for the endpoint to read.
    pub(crate) fn is_unflushed(&self) -> bool {
        self.is_unflushed.get() && !self.write_failed.get()
    }

    /// Offers data of the new protocol to `write`, which returns how much it took. Returns whether it took any.
    pub(crate) fn pass_switched(&self, write: impl FnOnce(&[u8]) -> usize) -> bool {
        let mut switched = self.switched.borrow_mut();
        let Some(switched) = switched.as_mut().filter(|switched| !switched.received.is_empty()) else {
            return false;
        };
        let count = write(&switched.received);
        switched.received.drain(..count);
        switched.passed += count as u64;
        count > 0
    }

    /// Lets the next read return the end of the stream; false if none is held back.
    pub(crate) fn pass_held_end(&self) -> bool {
        let is_held = self.end.get() == End::Held;
        if is_held {
            self.end.set(End::PassedNext);
        }
        is_held
    }
}

/// An endpoint's socket behind the guard.
pub(crate) struct EndpointIo<S> {
    io: S,
    state: Rc<EndpointState>,
    /// Received bytes that were not passed on: an incomplete head, or a checked one and what follows it.
    held: Vec<u8>,
    eraser: ExtensionEraser,
}

impl<S: AsyncRead + AsyncWrite + Unpin> EndpointIo<S> {
    pub(crate) fn new(io: S) -> Self {
        Self { io, state: Rc::default(), held: Vec::new(), eraser: ExtensionEraser::Off }
    }

    pub(crate) fn state(&self) -> &Rc<EndpointState> {
        &self.state
    }

    /// Returns the socket. What the guard holds is lost.
    pub(crate) fn into_inner(self) -> S {
        self.io
    }

    /// Returns the socket; `None` if the endpoint has not switched protocols.
    pub(crate) fn into_switched(self) -> Option<SwitchedIo<S>> {
        let Switched { received, passed } = self.state.switched.take()?;
        Some(SwitchedIo { io: self.io, received: received.into(), passed })
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match ready!(poll_read_some(&mut self.io, cx, buf)) {
            // TLS without close_notify, which many servers leave out. A length or chunks still show a cut.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => Poll::Ready(read),
        }
    }

    /// Reads until there is a final head. It is then in `buf` or in `held`; in neither at the end of the stream.
    fn poll_head(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        while self.state.expects_head.get() {
            ready!(self.poll_socket(cx, buf))?;
            let (received, before) = (&buf.filled()[start..], self.held.len());
            if received.is_empty() {
                self.held = Vec::new();
                break;
            }
            if before == 0
                && !self.state.is_early.get()
                && let Ok(Head::Usual { chunks_at }) = response::check(received, self.state.is_to_head.get())
            {
                self.begin_response(chunks_at);
                break;
            }
            self.held.extend_from_slice(received);
            buf.set_filled(start);
            if response::needs_check(&self.held, before) {
                self.check_held().map_err(|malformed| {
                    self.state.malformed.set(Some(malformed));
                    io::Error::new(io::ErrorKind::InvalidData, malformed)
                })?;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn check_held(&mut self) -> Result<(), &'static str> {
        let chunks_at = loop {
            match response::check(&self.held, self.state.is_to_head.get())? {
                Head::Incomplete => return Ok(()),
                Head::Usual { chunks_at } => break chunks_at,
                Head::Rewritten { length, head, is_chunked } => {
                    let chunks_at = is_chunked.then_some(head.len());
                    if head.starts_with(b"HTTP/1.1 101") {
                        let received = self.held.split_off(length);
                        self.state.switched.replace(Some(Switched { received, passed: 0 }));
                    }
                    self.held.splice(..length, head);
                    break chunks_at;
                }
                Head::Interim(length, interim) => {
                    self.held.drain(..length);
                    let mut interims = self.state.interims.borrow_mut();
                    if interims.len() < MAX_INTERIMS {
                        interims.push(*interim);
                    }
                }
            }
        };
        self.begin_response(chunks_at);
        Ok(())
    }

    fn begin_response(&mut self, chunks_at: Option<usize>) {
        self.state.expects_head.set(false);
        // What follows the response to a CONNECT may be a tunnel, whatever its head says (RFC 9112 §6.3).
        self.eraser = ExtensionEraser::new(chunks_at.filter(|_| !self.state.is_to_connect.get()));
    }

    fn poll_checked(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.state.expects_head.get() {
            ready!(self.poll_head(cx, buf))?;
        } else if self.held.is_empty() {
            let has_switched = self.state.switched.borrow().is_some();
            return if has_switched { self.poll_switched(cx, buf) } else { self.poll_body(cx, buf) };
        }
        if !self.held.is_empty() {
            if self.state.is_early.get() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let count = self.held.len().min(buf.remaining());
            buf.put_slice(&self.held[..count]);
            self.held = self.held.split_off(count);
            self.state.holds_bytes.set(!self.held.is_empty());
        }
        Poll::Ready(Ok(()))
    }

    /// Reads ahead once, through `buf`, for [`EndpointState::pass_switched`]. Completes only with an error.
    fn poll_switched(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let state = Rc::clone(&self.state);
        if let Some(switched) =
            state.switched.borrow_mut().as_mut().filter(|switched| switched.received.is_empty())
        {
            let start = buf.filled().len();
            ready!(self.poll_socket(cx, buf))?;
            switched.received.extend_from_slice(&buf.filled()[start..]);
            buf.set_filled(start);
        }
        Poll::Pending
    }

    fn poll_body(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buf.filled().len();
        ready!(self.poll_socket(cx, buf))?;
        if buf.filled().len() > start || !self.state.is_sending() {
            return Poll::Ready(Ok(()));
        }
        match self.state.end.get() {
            End::NotReached | End::Held => self.state.end.set(End::Held),
            End::PassedNext => {
                self.state.end.set(End::Passed);
                return Poll::Ready(Ok(()));
            }
            End::Passed => {}
        }
        Poll::Pending
    }

    /// Hides a write error. `discarded` is the result of the write then.
    fn mask<T>(&self, written: io::Result<T>, discarded: T) -> Poll<io::Result<T>> {
        self.state.write_failed.set(self.state.write_failed.get() || written.is_err());
        Poll::Ready(Ok(written.unwrap_or(discarded)))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for EndpointIo<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let guard = self.get_mut();
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        let start = buf.filled().len();
        ready!(guard.poll_checked(cx, buf))?;
        guard.eraser.erase(&mut buf.filled_mut()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for EndpointIo<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let guard = self.get_mut();
        guard.state.is_early.set(false);
        let total = slices.iter().map(|slice| slice.len()).sum();
        if guard.state.write_failed.get() {
            return Poll::Ready(Ok(total));
        }
        guard.state.is_unflushed.set(true);
        if let Err(error) = ready!(guard.state.inserts.poll_write(&mut guard.io, cx)) {
            return guard.mask(Err(error), total);
        }
        let skipped = guard.state.inserts.on_write(slices);
        if skipped > 0 {
            return Poll::Ready(Ok(skipped));
        }
        let written = ready!(match slices {
            [bytes] => Pin::new(&mut guard.io).poll_write(cx, bytes),
            _ => Pin::new(&mut guard.io).poll_write_vectored(cx, slices),
        });
        guard
            .state
            .written
            .set(guard.state.written.get() + written.as_ref().map_or(0, |count| *count as u64));
        guard.mask(written, total)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let guard = self.get_mut();
        guard.state.inserts.on_flush();
        let flushed = if guard.state.write_failed.get() {
            Ok(())
        } else {
            ready!(Pin::new(&mut guard.io).poll_flush(cx))
        };
        guard.state.is_unflushed.set(false);
        guard.mask(flushed, ())
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}
