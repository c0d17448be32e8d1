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
    linger::Linger,
    reject::Reject,
    scan::{RequestScanner, Rest, Scan},
    state::{ConnState, Decision, Phase, ReadFate},
    target::rewrite,
};
use crate::net::{JOINED, join_small};

/// Placeholder request that the codec gets instead of a rejected head. The service recognises it by
/// [`ActiveRequest::reject`](super::ActiveRequest::reject), never by its text.
const REFUSED_HEAD: &[u8] = b"OUTRIGGER-REJECT / HTTP/1.1\r\nhost: reject\r\nconnection: close\r\n\r\n";

/// Size of the first read of a connection: large enough for a typical head, so that detection needs no extra system
/// call.
const DETECT_READ: usize = 2048;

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
    held: Vec<u8>,
    ready: usize,
    /// Number of bytes at the start of `held` that were already passed on.
    taken: usize,
    broken_body: Option<Reject>,
    /// Flood protection for HTTP/2.
    frames: Option<Box<FloodDetector>>,
    /// Whether bytes after the last request were dropped: the client keeps sending data that is not read.
    ignored: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> GuardedIo<S> {
    /// Wraps `io`. Call [`detect`](Self::detect) first.
    pub fn new(io: S, state: Rc<ConnState>, limits: Rc<HeadLimits>) -> Self {
        Self {
            io,
            state,
            limits,
            scanner: RequestScanner::default(),
            held: Vec::new(),
            ready: 0,
            taken: 0,
            broken_body: None,
            frames: None,
            ignored: false,
        }
    }

    /// Reads until the protocol is known. The codec gets these bytes later. The sweeper applies the timeout.
    /// Cancel-safe.
    pub async fn detect(&mut self) -> io::Result<Detected> {
        poll_fn(|cx| self.poll_detect(cx)).await
    }

    fn poll_detect(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Detected>> {
        loop {
            if let Some(reject) = self.state.take_late_head() {
                self.refuse_head(reject);
                return Poll::Ready(Ok(Detected::Http1));
            }
            if self.state.read_fate.get() != ReadFate::Open {
                return Poll::Ready(Ok(Detected::Closed));
            }
            let mut space = [0u8; DETECT_READ];
            let mut buffer = ReadBuf::new(&mut space);
            ready!(self.poll_socket(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                if !self.held.is_empty() {
                    self.state.truncated.set(true);
                }
                return Poll::Ready(Ok(Detected::Closed));
            }
            self.state.note_read();
            self.held.extend_from_slice(buffer.filled());
            match sniff(&self.held) {
                Sniff::Undecided => {}
                Sniff::Http1 => {
                    self.scan_held();
                    return Poll::Ready(Ok(Detected::Http1));
                }
                Sniff::Http2 => {
                    self.pass_raw(Phase::H2);
                    let mut frames = Box::new(FloodDetector::new(Role::Server, self.state.clock.get()));
                    // The first read contains fewer frames than any budget permits.
                    let _ = frames.received(&self.held, self.state.clock.get());
                    self.frames = Some(frames);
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

    /// Returns the bytes that were received but not read yet.
    pub fn take_leftover(&mut self) -> Vec<u8> {
        let mut leftover = std::mem::take(&mut self.held);
        leftover.drain(..self.taken);
        self.ready = 0;
        self.taken = 0;
        leftover
    }

    /// Closes the connection after the codec has finished. If the client is still sending, it gets time to read its
    /// response ([`Linger`]); otherwise the connection closes immediately.
    pub async fn close(mut self) {
        let linger = if self.ignored || self.state.rejected().is_some() {
            Linger::BRIEF
        } else if self.state.phase.get() == Phase::Body {
            Linger::UPLOAD
        } else {
            return;
        };
        if self.state.read_fate.get() == ReadFate::Open && !self.state.write_failed.get() {
            // Boxed, so that the future of every connection does not include its size.
            Box::pin(linger.close(&mut self.io)).await;
        }
    }

    /// Returns the socket.
    pub fn get_ref(&self) -> &S {
        &self.io
    }

    fn pass_raw(&mut self, phase: Phase) {
        self.ready = self.held.len();
        self.state.enter(phase);
    }

    /// Scans the bytes held back.
    fn scan_held(&mut self) {
        loop {
            let scan = self.scanner.scan(&self.held[self.ready..], &self.limits);
            self.ready += scan.pass;
            self.hold_back(&scan, self.ready, self.held.len() - self.ready);
            let Rest::Rewrite(length) = scan.rest else { return };
            self.rewrite_head(length);
        }
    }

    /// Rewrites the head of `length` bytes after the validated ones, and marks it as ready.
    fn rewrite_head(&mut self, length: usize) {
        let head = self.ready..self.ready + length;
        let rewritten = rewrite(&self.held[head.clone()]);
        self.ready += rewritten.len();
        self.held.splice(head, rewritten);
    }

    /// Applies a scan result. `end` is the position in `held` of the bytes that were not passed on, `left` their
    /// number.
    fn hold_back(&mut self, scan: &Scan, end: usize, left: usize) {
        if scan.heads > 0 {
            self.state.note_heads(scan.heads, scan.upgrade);
        }
        match scan.rest {
            Rest::Held if left > 0 => self.state.early_data.set(true),
            Rest::Held | Rest::Incomplete | Rest::Rewrite(_) => {}
            Rest::Ignored => {
                self.ignored |= left > 0;
                self.held.truncate(end);
            }
            Rest::RejectedHead(reject) => self.refuse_head(reject),
            Rest::BrokenBody(reject) => {
                self.held.truncate(end);
                self.broken_body = Some(reject);
                self.state.note_broken_body(reject);
            }
        }
        self.state.enter(self.scanner.phase());
    }

    /// Adds the placeholder request after all validated bytes. Only the first rejection counts.
    fn refuse_head(&mut self, reject: Reject) {
        let refused = self.held.split_off(self.ready);
        if self.state.rejected().is_some() {
            return;
        }
        self.scanner.refuse_head(reject);
        self.held.extend_from_slice(REFUSED_HEAD);
        self.ready = self.held.len();
        self.state.note_refused_head(reject, &refused);
        self.state.enter(Phase::Closing);
    }

    /// Passes on validated bytes; returns whether there were any.
    fn hand_out(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        if self.taken == self.ready {
            return false;
        }
        let count = buf.remaining().min(self.ready - self.taken);
        buf.put_slice(&self.held[self.taken..self.taken + count]);
        self.taken += count;
        if self.taken == self.ready {
            self.held.drain(..self.ready);
            self.taken = 0;
            self.ready = 0;
            if self.held.is_empty() {
                self.held = Vec::new();
            }
        }
        true
    }

    fn poll_read_http1(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.hand_out(buf) {
                return Poll::Ready(Ok(()));
            }
            if let Some(reject) = self.broken_body {
                return Poll::Ready(Err(reject.into()));
            }
            if let Some(reject) = self.state.take_late_head()
                && matches!(self.scanner.phase(), Phase::Idle | Phase::Head)
            {
                self.refuse_head(reject);
                continue;
            }
            if self.state.read_fate.get() == ReadFate::Eof {
                return Poll::Ready(Ok(()));
            }
            if self.scanner.phase() == Phase::Held {
                match self.state.decision.get() {
                    Decision::Refused => {
                        self.state.forget_upgrade();
                        self.scanner.release();
                        self.scan_held();
                        continue;
                    }
                    // The codec must not see the end of a stream that already belongs to a tunnel, and one read before
                    // the decision is enough.
                    Decision::Granted => return self.park(cx),
                    Decision::Open if !self.held.is_empty() => return self.park(cx),
                    Decision::Open => {}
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
            match self.scanner.phase() {
                Phase::Head => self.state.truncated.set(true),
                // The client may close its sending direction and wait for the response. The codec would treat that as a
                // disconnect.
                Phase::Closing | Phase::Idle if self.state.may_wait_for_answer() => return self.park(cx),
                _ => {}
            }
            return Poll::Ready(Ok(true));
        }
        self.state.note_read();
        if !self.held.is_empty() {
            self.held.extend_from_slice(received);
            buf.set_filled(start);
            self.scan_held();
            return Poll::Ready(Ok(false));
        }
        let scan = self.scanner.scan(received, &self.limits);
        let is_kept = !matches!(scan.rest, Rest::Ignored | Rest::BrokenBody(_));
        if is_kept && scan.pass < received.len() {
            self.held.extend_from_slice(&received[scan.pass..]);
        }
        let left = received.len() - scan.pass;
        buf.set_filled(start + scan.pass);
        self.hold_back(&scan, 0, left);
        if let Rest::Rewrite(length) = scan.rest {
            self.rewrite_head(length);
            self.scan_held();
        }
        Poll::Ready(Ok(scan.pass > 0))
    }

    fn poll_read_raw(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.hand_out(buf) || self.state.read_fate.get() == ReadFate::Eof {
            return Poll::Ready(Ok(()));
        }
        let start = buf.filled().len();
        ready!(self.poll_socket(cx, buf))?;
        self.state.note_read();
        let now = self.state.clock.get();
        let watched = self.frames.as_mut().map_or(Ok(()), |f| f.received(&buf.filled()[start..], now));
        Poll::Ready(watched.map_err(|flood| self.fail_flood(cx, flood)))
    }

    /// Handles a flood: sends GOAWAY if possible without waiting, and lets the codec see a broken connection.
    fn fail_flood(&mut self, cx: &mut Context<'_>, flood: Flood) -> io::Error {
        self.state.flood.set(Some(flood));
        if let Some(farewell) = self.frames.as_ref().and_then(|frames| frames.farewell()) {
            // If the client does not read, there is no point in waiting to send the reason.
            let _ = Pin::new(&mut self.io).poll_write(cx, &farewell);
        }
        io::Error::new(io::ErrorKind::ConnectionAborted, flood.as_str())
    }

    /// Checks the first `count` bytes of `slices`, which were written.
    fn watch_frames(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let (Some(frames), Poll::Ready(Ok(count))) = (&mut self.frames, &written) else { return written };
        let now = self.state.clock.get();
        let mut left = *count;
        let mut watched = Ok(());
        for slice in slices {
            let count = slice.len().min(left);
            left -= count;
            watched = watched.and_then(|()| frames.sent(&slice[..count], now));
        }
        match watched {
            Ok(()) => written,
            Err(flood) => Poll::Ready(Err(self.fail_flood(cx, flood))),
        }
    }

    /// Writes pending interim responses before further bytes of the codec.
    fn poll_interims(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.state.is_cut.get() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        // Only if there are any, so that the write timeout of a client that does not read keeps running.
        if !self.state.interims.borrow().is_empty() {
            let written = self.write_interims(cx);
            ready!(self.watch_write(cx, written))?;
        }
        self.state.is_writing.set(true);
        Poll::Ready(Ok(()))
    }

    fn write_interims(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut waiting = self.state.interims.borrow_mut();
        while !waiting.is_empty() {
            let count = ready!(Pin::new(&mut self.io).poll_write(cx, &waiting))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            waiting.drain(..count);
        }
        Poll::Ready(Ok(()))
    }

    /// Reads from the socket. Fails if a timeout expired before there were bytes.
    fn poll_socket(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if read.is_pending() {
            if self.state.read_fate.get() == ReadFate::TimedOut {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.state.reader.note_waits(cx, self.state.clock.get());
        }
        read
    }

    /// Waits for a decision or the sweeper, without starting the read timeout.
    fn park<T>(&self, cx: &Context<'_>) -> Poll<T> {
        self.state.reader.task.register(cx);
        Poll::Pending
    }

    /// Records the result of a write.
    fn watch_write<T>(&self, cx: &Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.state.note_written();
            return written;
        }
        if self.state.write_failed.get() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        self.state.writer.note_waits(cx, self.state.clock.get());
        Poll::Pending
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for GuardedIo<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buf.remaining() == 0 {
            return Poll::Ready(Ok(()));
        }
        let guard = self.get_mut();
        if guard.state.is_cut.get() {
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
        let guard = self.get_mut();
        ready!(guard.poll_interims(cx))?;
        let written = Pin::new(&mut guard.io).poll_write(cx, bytes);
        let written = guard.watch_frames(cx, &[IoSlice::new(bytes)], written);
        guard.watch_write(cx, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let guard = self.get_mut();
        ready!(guard.poll_interims(cx))?;
        let mut room = [0; JOINED];
        let written = match join_small(slices, &mut room) {
            Some(joined) => Pin::new(&mut guard.io).poll_write(cx, joined),
            None => Pin::new(&mut guard.io).poll_write_vectored(cx, slices),
        };
        let written = guard.watch_frames(cx, slices, written);
        guard.watch_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let guard = self.get_mut();
        // The codec flushes when it has nothing left to write.
        guard.state.is_writing.set(false);
        ready!(guard.write_interims(cx))?;
        Pin::new(&mut guard.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
