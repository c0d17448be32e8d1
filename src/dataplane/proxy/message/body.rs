//! Request bodies: they may have to be sent again for a retry. Nothing is collected: frames are forwarded one at a
//! time, and a slow reader slows down the sender.

use std::{
    cell::{Cell, OnceCell, RefCell},
    io,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Version};
use http_body::{Body, Frame, SizeHint};

use super::{
    arena,
    body_guard::Forbidden,
    client_body::ClientBody,
    error::{BoxError, causes},
    headers,
    incoming::{Incoming, PolledFrame},
    stall_watchdog::Flow,
    waker::WakerSlot,
};
use outrigger_policy::queue::GO_AHEAD_AFTER;
use outrigger_rt::clock;
use outrigger_types::Mono;

/// Pieces of a kept body below this size are copied.
const COPY_THRESHOLD: usize = 4096;
/// A piece below this size is joined with the next, if that is copied anyway. The limits count only bytes, and a client may send
/// each in a frame of its own.
const MIN_PIECE: usize = 1024;

/// Progress of a request body. Shared by the body, which the connection owns, and the code that handles the request.
#[derive(Default)]
pub(crate) struct Upload {
    bytes: Cell<u64>,
    /// When data was last received; the idle timeout starts here.
    pub(super) last_data_at: Cell<Mono>,
    /// When the last byte was received, or the body failed.
    pub(super) ended_at: Cell<Option<Mono>>,
    fault: Cell<Option<UploadFault>>,
    /// Maximum size in bytes; zero is unlimited.
    max_bytes: Cell<u64>,
    /// Whether the reader is waiting for bytes that the client has not sent.
    starved: Cell<bool>,
    /// The task to wake when the upload ends or fails.
    pub(super) waker: WakerSlot,
    /// Progress towards the endpoint.
    pub(super) flow: Flow,
    /// Fields that are removed from the trailers.
    reserved: OnceCell<Arc<[HeaderName]>>,
    hold: Cell<Hold>,
    /// The task that sends the body, while it is paused.
    sender: WakerSlot,
}

/// Whether the body stays whole until the sidecar of the endpoint says that its application reads it (ADR 0085).
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Hold {
    #[default]
    No,
    Yes,
    /// It has reached the size that is kept, and no more is read.
    Paused,
}

/// Why a body is incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UploadFault {
    /// The client stopped sending.
    TimedOut,
    /// The client disconnected, or the body is malformed.
    Broken,
    /// Larger than the route permits.
    TooLarge,
    /// It names a method with which the request is not allowed.
    ForbiddenMethod,
}

impl UploadFault {
    pub(crate) fn from_error(error: &BoxError) -> Self {
        if error.downcast_ref::<Forbidden>() == Some(&Forbidden::Method) {
            return Self::ForbiddenMethod;
        }

        let is_timeout = |error: &io::Error| error.kind() == io::ErrorKind::TimedOut;
        let timed_out = causes(&**error).filter_map(|error| error.downcast_ref()).any(is_timeout);
        if timed_out { Self::TimedOut } else { Self::Broken }
    }
}

impl Upload {
    /// Limits the size to `max_bytes` bytes; zero is unlimited.
    pub(crate) fn limit_bytes(&self, max_bytes: u64) {
        self.max_bytes.set(max_bytes);
    }

    /// Removes fields of these names from the trailers. The application could take them for headers that only the
    /// sidecar may set.
    pub(crate) fn reserve_trailers(&self, names: &Arc<[HeaderName]>) {
        if !names.is_empty() {
            let _ = self.reserved.set(Arc::clone(names));
        }
    }

    /// Removes what must not be in the trailers.
    fn clean(&self, frame: Frame<Bytes>) -> Frame<Bytes> {
        let mut frame = headers::clean_trailers(frame);
        if let (Some(trailers), Some(reserved)) = (frame.trailers_mut(), self.reserved.get()) {
            headers::remove_lookalikes(trailers, reserved);
        }
        frame
    }

    /// Marks the upload as timed out.
    pub(crate) fn time_out(&self) {
        if self.ended_at.get().is_none() && self.fault.get().is_none() {
            self.fault.set(Some(UploadFault::TimedOut));
        }
    }

    /// Whether the upload is waiting for the client.
    pub(crate) fn is_starved(&self) -> bool {
        self.starved.get()
    }

    /// Since when it has been waiting for the client.
    pub(crate) fn starved_since(&self) -> Option<Mono> {
        self.starved.get().then(|| self.last_data_at.get())
    }

    /// Whether it waits for [`Self::go_ahead`]. The task that polls the deadline of the request is woken when that begins.
    pub(crate) fn is_paused(&self) -> bool {
        self.hold.get() == Hold::Paused
    }

    /// Lets a body that was held flow freely.
    #[inline]
    pub(crate) fn go_ahead(&self) {
        if self.hold.replace(Hold::No) == Hold::Paused {
            self.sender.wake();
        }
    }

    /// Returns why the body could not be read from the client, if it failed.
    pub(crate) fn fault(&self) -> Option<UploadFault> {
        self.fault.get()
    }

    /// Returns the number of received bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Reads the next frame from the client.
    fn poll_client(&self, client: &mut ClientBody, cx: &mut Context<'_>) -> PolledFrame {
        let polled = Pin::new(&mut *client).poll_frame(cx);
        self.starved.set(polled.is_pending());
        self.flow.on_poll();
        let frame = ready!(polled);
        let now = clock::now();
        self.last_data_at.set(now);
        match &frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    self.bytes.set(self.bytes.get() + data.len() as u64);
                    if self.max_bytes.get() > 0 && self.bytes.get() > self.max_bytes.get() {
                        self.fault.set(Some(UploadFault::TooLarge));
                    }
                    self.flow.on_chunk(now);
                }
            }
            Some(Err(error)) => self.fault.set(Some(UploadFault::from_error(error))),
            None => {}
        }
        // hyper does not poll beyond the announced length, and HTTP/2 may mark the end in a frame of its own.
        let is_complete = client.is_end_stream() || client.size_hint().exact() == Some(0);
        let has_ended = is_complete || frame.is_none() || self.fault.get().is_some();
        if has_ended && self.ended_at.get().is_none() {
            self.ended_at.set(Some(now));
            self.waker.wake();
        }
        if self.fault.get() == Some(UploadFault::TooLarge) {
            // Aborts the request at the endpoint, so that it does not take the received part for the whole.
            return Poll::Ready(Some(Err("request body larger than the route permits".into())));
        }
        Poll::Ready(frame).map_ok(|frame| self.clean(frame))
    }
}

impl AsRef<Flow> for Upload {
    fn as_ref(&self) -> &Flow {
        &self.flow
    }
}

/// Body of a request to an endpoint.
#[derive(Clone)]
pub(crate) enum RequestBody {
    /// No body.
    Empty,
    /// Streamed and buffered, up to a limit, so that it can be sent again.
    Replayable(Replay),
}

impl RequestBody {
    /// Wraps the client's body. It can be sent again as long as at most `limit` bytes were read.
    pub(crate) fn new(body: ClientBody, limit: u32) -> Self {
        if body.is_end_stream() {
            return Self::Empty;
        }
        let upload = Rc::new(Upload { last_data_at: Cell::new(clock::now()), ..Upload::default() });
        Self::Replayable(Replay::new(body, upload, limit))
    }

    /// Returns the progress of the upload, if there is a body.
    pub(crate) fn upload(&self) -> Option<Rc<Upload>> {
        if let Self::Replayable(replay) = self { Some(Rc::clone(&replay.upload)) } else { None }
    }

    /// Whether the complete body can still be sent.
    pub(crate) fn is_replayable(&self) -> bool {
        !matches!(self, Self::Replayable(replay) if !replay.is_replayable())
    }

    /// Says whether the next attempt holds the body: keeps all that it reads, and pauses at the limit until [`Self::go_ahead`].
    /// Earlier copies can no longer be read.
    #[inline]
    pub(crate) fn set_held(&self, is_held: bool) {
        if let Self::Replayable(replay) = self {
            replay.source.borrow_mut().attempt += 1;
            replay.upload.go_ahead();
            replay.upload.hold.set(if is_held { Hold::Yes } else { Hold::No });
        }
    }

    /// See [`Upload::go_ahead`].
    #[inline]
    pub(crate) fn go_ahead(&self) {
        if let Self::Replayable(replay) = self {
            replay.upload.go_ahead();
        }
    }

    /// Returns the body from its beginning, for one attempt. Earlier copies can no longer be read.
    pub(crate) fn for_attempt(&self) -> Self {
        let Self::Replayable(replay) = self else { return Self::Empty };
        let mut source = replay.source.borrow_mut();
        source.attempt += 1;
        Self::Replayable(Replay { next: 0, attempt: source.attempt, ..replay.clone() })
    }

    /// Returns a body that is independent of all other copies; `None` if it is incomplete or not fully buffered.
    pub(crate) fn detach(&self) -> Option<Self> {
        let Self::Replayable(replay) = self else { return Some(Self::Empty) };
        replay.upload.ended_at.get().filter(|_| replay.is_replayable())?;
        let copy =
            Replay::new(ClientBody::new(Incoming::Empty, Version::HTTP_11), Rc::clone(&replay.upload), 0);
        copy.source.borrow_mut().buffered.clone_from(&replay.source.borrow().buffered);
        copy.source.borrow_mut().trailers.clone_from(&replay.source.borrow().trailers);
        Some(Self::Replayable(Replay { size: replay.size, ..copy }))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        match self.get_mut() {
            Self::Empty => Poll::Ready(None),
            Self::Replayable(replay) => replay.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Replayable(replay) => replay.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Replayable(replay) => replay.size,
        }
    }
}

/// A body that buffers what it has sent.
#[derive(Clone)]
pub(crate) struct Replay {
    source: Rc<RefCell<Source>>,
    upload: Rc<Upload>,
    size: SizeHint,
    next: usize,
    /// Number of the attempt that this copy belongs to.
    attempt: u32,
}

struct Source {
    incoming: ClientBody,
    buffered: Vec<Bytes>,
    /// Only those of a body that is held.
    trailers: Option<Box<HeaderMap>>,
    /// The size of `buffered`, and how large it may get unless the body is held.
    kept: usize,
    limit: usize,
    /// Whether data or trailers were received that are not kept.
    overflowed: bool,
    /// Number of the attempt that may read. A failed connection may hold its copy for a moment longer; data read by
    /// that copy would be missing in the next attempt.
    attempt: u32,
}

impl Source {
    fn keep(&mut self, data: &Bytes) {
        self.kept += data.len();
        match self.buffered.last_mut() {
            _ if data.len() >= COPY_THRESHOLD => self.buffered.push(data.clone()),
            Some(last) if last.len() < MIN_PIECE => *last = [&last[..], data].concat().into(),
            // A small piece would keep the whole buffer that it was read into.
            Some(_) => self.buffered.push(Bytes::copy_from_slice(data)),
            None => self.buffered.push(arena::copy(data)),
        }
    }
}

impl Replay {
    /// Wraps `incoming`, which must be unread. It is buffered as long as it fits into `limit` bytes.
    fn new(incoming: ClientBody, upload: Rc<Upload>, limit: u32) -> Self {
        let size = incoming.size_hint();
        let (buffered, limit) = (Vec::new(), limit as usize);
        let source =
            Source { incoming, buffered, trailers: None, kept: 0, limit, overflowed: false, attempt: 0 };
        Self { source: Rc::new(RefCell::new(source)), upload, size, next: 0, attempt: 0 }
    }

    /// Whether everything received from the client is buffered.
    fn is_replayable(&self) -> bool {
        !self.source.borrow().overflowed && self.upload.fault().is_none()
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        let source = &mut *self.source.borrow_mut();
        if source.attempt != self.attempt {
            return Poll::Ready(Some(Err("body is in use by another attempt".into())));
        }
        if let Some(chunk) = source.buffered.get(self.next) {
            self.next += 1;
            self.upload.flow.on_chunk(clock::now());
            return Poll::Ready(Some(Ok(Frame::data(chunk.clone()))));
        }
        if let Some(trailers) = &source.trailers {
            self.next += 1;
            let is_due = self.next == source.buffered.len() + 1;
            return Poll::Ready(is_due.then(|| Ok(Frame::trailers(HeaderMap::clone(trailers)))));
        }
        let is_held = self.upload.hold.get() != Hold::No && !source.overflowed;
        if is_held && source.kept > source.limit.max(GO_AHEAD_AFTER as usize) {
            self.upload.hold.set(Hold::Paused);
            self.upload.flow.on_poll();
            self.upload.sender.register(cx);
            self.upload.waker.wake();
            return Poll::Pending;
        }
        let frame = ready!(self.upload.poll_client(&mut source.incoming, cx));
        if let Some(Ok(frame)) = &frame {
            match frame.data_ref() {
                None if is_held => {
                    source.trailers = frame.trailers_ref().cloned().map(Box::new);
                    self.next += 1;
                }
                // No limit would count these.
                Some(data) if data.is_empty() => {}
                Some(data) if is_held || (!source.overflowed && source.kept + data.len() <= source.limit) => {
                    source.keep(data);
                    self.next = source.buffered.len();
                }
                Some(_) | None => {
                    source.overflowed = true;
                    source.buffered = Vec::new();
                    self.next = 0;
                }
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let source = self.source.borrow();
        self.next >= source.buffered.len() + usize::from(source.trailers.is_some())
            && source.incoming.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[test]
    fn a_body_of_single_bytes_is_kept_in_few_pieces() {
        let replay = Replay::new(ClientBody::new(Incoming::Empty, Version::HTTP_2), Rc::default(), 0);
        let (mut source, body) =
            (replay.source.borrow_mut(), (0..=255).cycle().take(3000).collect::<Bytes>());
        (0..body.len()).for_each(|at| source.keep(&body.slice(at..=at)));
        assert_eq!((source.buffered.len(), source.buffered.concat()), (3, body.to_vec()));
        let large = Bytes::from(vec![0; COPY_THRESHOLD]);
        source.keep(&large);
        assert_eq!(source.buffered[3].as_ptr(), large.as_ptr(), "a large piece is not copied");
    }

    #[test]
    fn a_held_body_stays_whole_and_pauses_until_the_go_ahead() {
        let piece = || Ok(Frame::data(Bytes::from(vec![0; 20_000])));
        let mut incoming = Incoming::Empty;
        incoming.put_back([piece(), piece(), piece()].into(), SizeHint::default(), true);
        let body = RequestBody::new(ClientBody::new(incoming, Version::HTTP_11), 0);
        let available = |copy: &mut RequestBody| {
            let cx = &mut Context::from_waker(std::task::Waker::noop());
            (0..)
                .take_while(|_| matches!(Pin::new(&mut *copy).poll_frame(cx), Poll::Ready(Some(Ok(_)))))
                .count()
        };
        body.set_held(true);
        assert_eq!(available(&mut body.for_attempt()), 2);
        let mut second = body.for_attempt();
        assert_eq!((available(&mut second), body.is_replayable()), (2, true));
        body.go_ahead();
        assert_eq!((available(&mut second), body.is_replayable()), (1, false));
    }

    #[tokio::test]
    async fn detached_copies_of_one_body_are_read_independently() {
        let client =
            ClientBody::new(Incoming::Buffered(Some(Bytes::from_static(b"hello"))), Version::HTTP_11);
        let original = RequestBody::new(client, 5);
        let read = async |body: RequestBody| body.collect().await.unwrap().to_bytes();
        assert!(original.detach().is_none(), "the body has not been received");
        assert_eq!(read(original.for_attempt()).await, "hello");
        let copies = [original.detach().unwrap(), original.detach().unwrap()];
        for copy in copies.each_ref().map(RequestBody::for_attempt) {
            assert_eq!(read(copy).await, "hello");
        }
    }
}
