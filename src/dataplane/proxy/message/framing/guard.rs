//! The wrapper around a client socket that passes only validated bytes to the codec.
//!
//! In the common case, a read that contains whole messages, the bytes are checked in the codec's buffer without a copy.
//! Only bytes that must be held back (an incomplete head, bytes after an upgrade request) are moved to a buffer of the
//! guard, which is freed as soon as it is empty.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    detect::{Sniff, sniff},
    frames::{Flood, FloodDetector, Role},
    head::HeadLimits,
    kernel_queues::{MAX_UNSENT, limit_unsent},
    linger::Linger,
    read::poll_read_some,
    reject::Reject,
    scan::{RequestScanner, Rest, Scan},
    state::{ConnState, Phase, ReadState, UpgradeDecision},
    target::rewrite,
};
use outrigger_net::{AfterEnd, Stream};
use outrigger_rt::clock;

/// Placeholder request that the codec gets instead of a rejected head. The service recognises it by
/// [`ActiveRequest::reject`](super::ActiveRequest::reject), never by its text.
const PLACEHOLDER_HEAD: &[u8] = b"OUTRIGGER-REJECT / HTTP/1.1\r\nhost: reject\r\nconnection: close\r\n\r\n";

/// Size of the first read of a connection: large enough for a typical head, so that detection needs no extra system
/// call.
const DETECT_READ_SIZE: usize = 2048;

/// Room for what ends a connection: GOAWAY, PING, `close_notify` and FIN. Nothing waits for a vanished client to
/// acknowledge only these.
const MAX_FAREWELL: u32 = 256;

/// Result of [`GuardedIo::detect`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detected {
    /// Serve it as HTTP/1.
    Http1,
    /// Serve it as HTTP/2.
    Http2,
    /// The client closed the connection, or sent nothing for too long.
    Closed,
}

/// A client socket behind the guard.
pub struct GuardedIo<S> {
    io: S,
    state: Rc<ConnState>,
    limits: Rc<HeadLimits>,
    scanner: RequestScanner,
    /// Received bytes that were not passed on: first `ready` validated ones, then those held back.
    buffered: Vec<u8>,
    validated: usize,
    /// Number of bytes at the start of `buffered` that were already passed on.
    delivered: usize,
    broken_body: Option<Reject>,
    /// Flood protection for HTTP/2.
    flood_detector: Option<Box<FloodDetector>>,
    /// Whether bytes after the last request were dropped: the client keeps sending data that is not read.
    has_discarded: bool,
    /// Whether an HTTP/1 client has closed its sending direction, and all its bytes were read.
    has_ended: bool,
    /// Whether the next write begins a response after which the connection stays HTTP.
    may_queue: bool,
    /// Bytes that may be written before the kernel's queue is limited. Most connections never need that system call.
    until_limit: u32,
    /// Returns the socket below `io`, if there is one.
    socket: fn(&S) -> Option<&Stream>,
}

impl GuardedIo<Stream> {
    /// Like [`Self::new`], for a real socket: the guard notices its reset, and can reset it.
    pub(crate) fn on_socket(io: Stream, state: Rc<ConnState>, limits: Rc<HeadLimits>) -> Self {
        let mut guard = Self::new(io, state, limits);
        guard.socket = |io| Some(io);
        guard
    }
}

impl<S> Drop for GuardedIo<S> {
    fn drop(&mut self) {
        if let Some(socket) = (self.socket)(&self.io).filter(|_| self.state.ends_by_close.get()) {
            // If that fails, the client is gone.
            let _ = socket.reset_on_close();
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> GuardedIo<S> {
    /// Wraps `io`. Call [`detect`](Self::detect) first.
    pub fn new(io: S, state: Rc<ConnState>, limits: Rc<HeadLimits>) -> Self {
        Self {
            io,
            state,
            limits,
            scanner: RequestScanner::default(),
            buffered: Vec::new(),
            validated: 0,
            delivered: 0,
            broken_body: None,
            flood_detector: None,
            has_discarded: false,
            has_ended: false,
            may_queue: false,
            until_limit: MAX_UNSENT,
            socket: |_| None,
        }
    }

    /// Reads until the protocol is known. The codec gets these bytes later. The sweeper applies the timeout.
    /// Cancel-safe.
    pub async fn detect(&mut self) -> io::Result<Detected> {
        poll_fn(|cx| self.poll_detect(cx)).await
    }

    fn poll_detect(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Detected>> {
        loop {
            if let Some(reject) = self.state.take_head_timeout() {
                self.refuse_head(reject);
                return Poll::Ready(Ok(Detected::Http1));
            }
            if self.state.read_state.get() != ReadState::Open {
                return Poll::Ready(Ok(Detected::Closed));
            }
            // The inside of a tunnel may start with bytes that were read before.
            if self.buffered.is_empty() || matches!(sniff(&self.buffered), Sniff::Undecided) {
                let mut space = [0u8; DETECT_READ_SIZE];
                let mut buffer = ReadBuf::new(&mut space);
                ready!(self.poll_socket(cx, &mut buffer))?;
                if buffer.filled().is_empty() {
                    if !self.buffered.is_empty() {
                        self.state.truncated.set(true);
                    }
                    return Poll::Ready(Ok(Detected::Closed));
                }
                self.state.record_read();
                self.buffered.extend_from_slice(buffer.filled());
            }
            match sniff(&self.buffered) {
                Sniff::Undecided => {}
                Sniff::Http1 => {
                    self.scan_buffered();
                    return Poll::Ready(Ok(Detected::Http1));
                }
                Sniff::Http2 => {
                    self.pass_raw(Phase::H2);
                    let mut detector = Box::new(FloodDetector::new(Role::Server, self.state.clock.get()));
                    // The first read contains fewer frames than any budget permits.
                    let _ = detector.received(&self.buffered, self.state.clock.get());
                    self.flood_detector = Some(detector);
                    return Poll::Ready(Ok(Detected::Http2));
                }
            }
        }
    }

    /// Turns the connection into a tunnel: bytes held back are read first, then the socket. The caller must have taken
    /// the guard back from the codec, whose own read buffer comes before these bytes.
    pub fn start_tunnel(&mut self) {
        self.pass_raw(Phase::Tunnel);
    }

    /// Guards the inside of a tunnel like a new connection that starts with `received`. Call [`detect`](Self::detect)
    /// next.
    pub(crate) fn restart(&mut self, state: Rc<ConnState>, received: Vec<u8>) {
        (self.state, self.scanner) = (state, RequestScanner::default());
        (self.buffered, self.validated, self.delivered) = (received, 0, 0);
    }

    /// Returns the bytes that were received but not read yet.
    pub fn take_leftover(&mut self) -> Vec<u8> {
        let mut leftover = std::mem::take(&mut self.buffered);
        leftover.drain(..self.delivered);
        self.validated = 0;
        self.delivered = 0;
        leftover
    }

    /// Closes the connection after the codec has finished. If the client may still be sending, or is still receiving at a
    /// shutdown, it gets time to read its responses ([`Linger`]); otherwise the connection closes immediately.
    pub async fn close(mut self) {
        if self.has_ended || self.state.write_failed.get() {
            return;
        }
        let socket = self.socket;
        let is_receiving = |io: &S| socket(io).and_then(Stream::unacknowledged) > Some(MAX_FAREWELL);
        let is_open = self.state.read_state.get() == ReadState::Open;
        let linger = match self.state.phase.get() {
            _ if is_open && (self.has_discarded || self.state.rejected().is_some()) => Linger::BRIEF,
            Phase::Idle if is_open && !self.state.has_queued_heads() => Linger::KEEP_ALIVE,
            Phase::Idle | Phase::Head | Phase::Body | Phase::Held | Phase::H2 if is_open => Linger::UPLOAD,
            _ if self.state.wants_graceful() && is_receiving(&self.io) => Linger::KEEP_ALIVE,
            _ => return,
        };
        // Boxed, so that the future of every connection does not include its size.
        let mut lingering = Box::pin(linger.close(&mut self.io, is_receiving));
        let state = &self.state;
        poll_fn(|cx| {
            state.reader.task.register(cx);
            if state.is_aborted.get() { Poll::Ready(()) } else { lingering.as_mut().poll(cx) }
        })
        .await;
    }

    /// Returns the socket.
    pub fn get_ref(&self) -> &S {
        &self.io
    }

    pub(crate) fn state(&self) -> &Rc<ConnState> {
        &self.state
    }

    /// Gives a proven sidecar more resets: it passes on those of all its clients.
    pub(crate) fn expect_sidecar(&mut self) {
        if let Some(detector) = &mut self.flood_detector {
            detector.expect_sidecar();
        }
    }

    /// Takes back bytes that were just read.
    pub(crate) fn unread(&mut self, bytes: &[u8]) {
        self.buffered.splice(self.delivered..self.delivered, bytes.iter().copied());
        self.validated += bytes.len();
    }

    /// Waits for data without a buffer. Returns false at the end of the stream.
    pub(crate) fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let mut space = [0u8; DETECT_READ_SIZE];
        let mut buffer = ReadBuf::new(&mut space);
        ready!(Pin::new(&mut *self).poll_read(cx, &mut buffer))?;
        self.unread(buffer.filled());
        Poll::Ready(Ok(!buffer.filled().is_empty()))
    }

    fn pass_raw(&mut self, phase: Phase) {
        self.validated = self.buffered.len();
        self.state.enter_phase(phase);
    }

    /// Scans the bytes held back.
    fn scan_buffered(&mut self) {
        loop {
            let scan = self.scanner.scan(&self.buffered[self.validated..], &self.limits);
            self.validated += scan.accepted;
            self.apply_scan(&scan, self.validated, self.buffered.len() - self.validated);
            let Rest::Rewrite(length) = scan.rest else { return };
            self.rewrite_head(length);
        }
    }

    /// Rewrites the head of `length` bytes after the validated ones, and marks it as ready.
    fn rewrite_head(&mut self, length: usize) {
        let head = self.validated..self.validated + length;
        let rewritten = rewrite(&self.buffered[head.clone()]);
        self.validated += rewritten.len();
        self.buffered.splice(head, rewritten);
    }

    /// Applies a scan result. `end` is the position in `buffered` of the bytes that were not passed on, `remaining` their
    /// number.
    fn apply_scan(&mut self, scan: &Scan, end: usize, remaining: usize) {
        if scan.heads > 0 {
            self.state.record_heads(scan.heads, scan.upgrade);
            self.may_queue = scan.rest == Rest::Incomplete && !scan.upgrade;
        }
        match scan.rest {
            Rest::Held if remaining > 0 => self.state.early_data.set(true),
            Rest::Held | Rest::Incomplete | Rest::Rewrite(_) => {}
            Rest::Ignored => {
                self.has_discarded |= remaining > 0;
                self.buffered.truncate(end);
            }
            Rest::RejectedHead(reject) => self.refuse_head(reject),
            Rest::BrokenBody(reject) => {
                self.buffered.truncate(end);
                self.broken_body = Some(reject);
                self.state.record_broken_body(reject);
            }
        }
        self.state.enter_phase(self.scanner.phase());
    }

    /// Adds the placeholder request after all validated bytes. Only the first rejection counts.
    fn refuse_head(&mut self, reject: Reject) {
        let refused = self.buffered.split_off(self.validated);
        if self.state.rejected().is_some() {
            return;
        }
        self.scanner.refuse_head(reject);
        self.buffered.extend_from_slice(PLACEHOLDER_HEAD);
        self.validated = self.buffered.len();
        self.state.record_refused_head(reject, &refused);
        self.state.enter_phase(Phase::Closing);
    }

    /// Passes on validated bytes; returns whether there were any.
    fn deliver(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        if self.delivered == self.validated {
            return false;
        }
        let count = buf.remaining().min(self.validated - self.delivered);
        buf.put_slice(&self.buffered[self.delivered..self.delivered + count]);
        self.delivered += count;
        if self.delivered == self.validated {
            self.buffered.drain(..self.validated);
            self.delivered = 0;
            self.validated = 0;
            if self.buffered.is_empty() {
                self.buffered = Vec::new();
            }
        }
        true
    }

    fn poll_read_http1(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.deliver(buf) {
                return Poll::Ready(Ok(()));
            }
            if let Some(reject) = self.broken_body {
                return Poll::Ready(Err(reject.into()));
            }
            if let Some(reject) = self.state.take_head_timeout()
                && matches!(self.scanner.phase(), Phase::Idle | Phase::Head)
            {
                self.refuse_head(reject);
                continue;
            }
            if self.state.read_state.get() == ReadState::Eof {
                return Poll::Ready(Ok(()));
            }
            if self.scanner.phase() == Phase::Held {
                match self.state.decision.get() {
                    UpgradeDecision::Refused => {
                        self.state.clear_upgrade();
                        self.scanner.release();
                        self.scan_buffered();
                        continue;
                    }
                    // The codec must not see the end of a stream that already belongs to a tunnel, and one read before
                    // the decision is enough.
                    UpgradeDecision::Granted => return self.park(cx),
                    UpgradeDecision::Pending if !self.buffered.is_empty() => return self.park(cx),
                    UpgradeDecision::Pending => {}
                }
            }
            if self.state.rejected().is_some() {
                return self.park(cx);
            }
            if ready!(self.poll_fill(cx, buf))? {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Reads once from the socket and scans the bytes. Returns true if the reader gets validated bytes in `buf` or the
    /// end of the stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<bool>> {
        let start = buf.filled().len();
        ready!(self.poll_socket(cx, buf))?;
        let received = &buf.filled()[start..];
        if received.is_empty() {
            self.has_ended = true;
            let had_inserts = self.state.inserts().has_pending();
            match self.scanner.phase() {
                Phase::Head => self.state.truncated.set(true),
                // The client may close its sending direction and wait for the response. The codec would treat that as a
                // disconnect.
                Phase::Closing | Phase::Idle if self.state.on_half_close(clock::now()) => {
                    // The codec's next flush writes the probe. A local client resets at once, so look again after that.
                    if !had_inserts && self.state.inserts().has_pending() {
                        cx.waker().wake_by_ref();
                    }
                    // After the end of the stream, reads do not report a reset.
                    let tcp = (self.socket)(&self.io).and_then(Stream::tcp);
                    if tcp.is_none_or(|tcp| tcp.peer_addr().is_ok()) {
                        return self.park(cx);
                    }
                }
                _ => {}
            }
            return Poll::Ready(Ok(true));
        }
        self.state.record_read();
        if !self.buffered.is_empty() {
            self.buffered.extend_from_slice(received);
            buf.set_filled(start);
            self.scan_buffered();
            return Poll::Ready(Ok(false));
        }
        let scan = self.scanner.scan(received, &self.limits);
        let is_kept = !matches!(scan.rest, Rest::Ignored | Rest::BrokenBody(_));
        if is_kept && scan.accepted < received.len() {
            self.buffered.extend_from_slice(&received[scan.accepted..]);
        }
        let remaining = received.len() - scan.accepted;
        buf.set_filled(start + scan.accepted);
        self.apply_scan(&scan, 0, remaining);
        if let Rest::Rewrite(length) = scan.rest {
            self.rewrite_head(length);
            self.scan_buffered();
        }
        Poll::Ready(Ok(scan.accepted > 0))
    }

    fn poll_read_raw(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.deliver(buf) || self.state.read_state.get() == ReadState::Eof {
            return Poll::Ready(Ok(()));
        }
        let start = buf.filled().len();
        ready!(self.poll_socket(cx, buf))?;
        self.state.record_read();
        let now = self.state.clock.get();
        let checked =
            self.flood_detector.as_mut().map_or(Ok(()), |f| f.received(&buf.filled()[start..], now));
        Poll::Ready(checked.map_err(|flood| self.fail_flood(cx, flood)))
    }

    /// Handles a flood: sends GOAWAY if possible without waiting, and lets the codec see a broken connection.
    fn fail_flood(&mut self, cx: &mut Context<'_>, flood: Flood) -> io::Error {
        self.state.flood.set(Some(flood));
        if let Some(goaway) = self.flood_detector.as_ref().and_then(|detector| detector.goaway_frame()) {
            // If the client does not read, there is no point in waiting to send the reason.
            let _ = Pin::new(&mut self.io).poll_write(cx, &goaway);
        }
        io::Error::new(io::ErrorKind::ConnectionAborted, flood.as_str())
    }

    /// Checks the first `count` bytes of `slices`, which were written.
    fn check_written_frames(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let (Some(detector), Poll::Ready(Ok(count))) = (&mut self.flood_detector, &written) else {
            return written;
        };
        let now = self.state.clock.get();
        let mut remaining = *count;
        let mut checked = Ok(());
        for slice in slices {
            let count = slice.len().min(remaining);
            remaining -= count;
            checked = checked.and_then(|()| detector.sent(&slice[..count], now));
        }
        match checked {
            Ok(()) => written,
            Err(flood) => Poll::Ready(Err(self.fail_flood(cx, flood))),
        }
    }

    /// Writes what was inserted before further bytes of the codec. Returns how many of those are left out.
    fn poll_inserts(&mut self, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if self.state.is_aborted.get() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        // Only if there are any, so that the write timeout of a client that does not read keeps running.
        if self.state.inserts().has_pending() {
            let written = self.state.inserts().poll_write(&mut self.io, cx);
            ready!(self.track_write(cx, written))?;
        }
        Poll::Ready(Ok(self.state.inserts().on_write(slices)))
    }

    /// Reads from the socket. Fails if a timeout expired before there were bytes.
    fn poll_socket(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = poll_read_some(&mut self.io, cx, buf);
        if read.is_pending() {
            if self.state.read_state.get() == ReadState::TimedOut {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.state.reader.record_blocked(cx, self.state.clock.get());
        }
        read
    }

    /// Waits for a decision or the sweeper, without starting the read timeout.
    fn park<T>(&self, cx: &Context<'_>) -> Poll<T> {
        self.state.reader.task.register(cx);
        Poll::Pending
    }

    fn count_written(&mut self, count: usize) {
        let left = self.until_limit.saturating_sub(u32::try_from(count).unwrap_or(u32::MAX));
        if std::mem::replace(&mut self.until_limit, left) > 0 && left == 0 {
            (self.socket)(&self.io).inspect(|socket| limit_unsent(socket));
        }
    }

    /// Records the result of a write.
    fn track_write<T>(&self, cx: &Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.state.record_write();
            return written;
        }
        if self.state.write_failed.get() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.state.writer.record_blocked(cx, self.state.clock.get());
        Poll::Pending
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for GuardedIo<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        let guard = self.get_mut();
        if guard.state.is_aborted.get() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if matches!(guard.state.phase.get(), Phase::H2 | Phase::Tunnel) {
            guard.poll_read_raw(cx, buf)
        } else {
            guard.poll_read_http1(cx, buf)
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for GuardedIo<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let guard = self.get_mut();
        if let skipped @ 1.. = ready!(guard.poll_inserts(cx, slices))? {
            return Poll::Ready(Ok(skipped));
        }
        let socket = std::mem::take(&mut guard.may_queue).then(|| (guard.socket)(&guard.io)).flatten();
        let written = match (socket.and_then(|socket| socket.queue(slices, AfterEnd::Send)), slices) {
            (Some(queued), _) => Poll::Ready(Ok(queued)),
            (None, [bytes]) => Pin::new(&mut guard.io).poll_write(cx, bytes),
            (None, _) => Pin::new(&mut guard.io).poll_write_vectored(cx, slices),
        };
        if let Poll::Ready(Ok(count)) = written {
            guard.count_written(count);
        }
        let written = guard.check_written_frames(cx, slices, written);
        guard.track_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let guard = self.get_mut();
        // The codec reads no further than to the start of a body that is not wanted yet, but it always flushes.
        if guard.state.leaves_at_fin.get() {
            let tcp = (guard.socket)(&guard.io).and_then(Stream::tcp);
            if guard.has_ended || tcp.is_some_and(outrigger_net::has_peer_closed) {
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }
        }
        guard.state.inserts().on_flush();
        let flushed = match guard.state.inserts().poll_write(&mut guard.io, cx)? {
            Poll::Ready(()) => Pin::new(&mut guard.io).poll_flush(cx),
            Poll::Pending => Poll::Pending,
        };
        // TLS holds data that the socket does not take. A flush without such data is no progress.
        if flushed.is_pending() || guard.state.is_write_blocked() {
            guard.track_write(cx, flushed)
        } else {
            flushed
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let guard = self.get_mut();
        // Waits if the socket has not taken all data.
        match Pin::new(&mut guard.io).poll_shutdown(cx) {
            Poll::Pending => guard.track_write(cx, Poll::Pending),
            closed @ Poll::Ready(_) => closed,
        }
    }
}

#[cfg(test)]
mod tests;
