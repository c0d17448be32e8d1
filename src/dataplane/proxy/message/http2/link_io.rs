//! The socket below h2. It counts the received frames for the connection's [`Link`], and keeps from h2 what would end
//! the connection for the habits of one stream.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{backlog::LARGE_FRAME, head_limit::SettingsReader, link::Link, peer_window};
use crate::message::framing::{
    Cursor, DATA, FLAG_END_STREAM, HEADER_LEN, HEADERS, Role, SETTINGS, WINDOW_UPDATE,
};

/// A request head uses as much of the allowance of its link as this many small frames.
const HEAD_COST: u32 = 16;
/// A connection window that has room for the windows of all streams.
const ISOLATING_WINDOW: u32 = 1 << 26;
/// A frame type that no specification defines, so that h2 ignores the frame (RFC 9113 §5.5).
const IGNORED: u8 = 0xff;
/// Position of the type in a frame header.
const TYPE_OFFSET: usize = 3;

pub(crate) struct LinkIo<S> {
    io: S,
    link: Rc<Link>,
    settings: SettingsReader,
    cursor: Cursor,
    /// For what a client writes.
    written: Cursor,
    role: Role,
    has_settings: bool,
}

impl<S> LinkIo<S> {
    pub(crate) fn new(io: S, role: Role, link: &Rc<Link>) -> Self {
        link.allowance.set(u32::MAX);
        Self {
            io,
            link: Rc::clone(link),
            settings: SettingsReader::default(),
            cursor: Cursor::receiving(role),
            written: Cursor::receiving(Role::Server),
            role,
            has_settings: false,
        }
    }

    /// Records that h2 has written the first `count` bytes of `slices`.
    fn record(&mut self, slices: &[IoSlice<'_>], mut count: usize) {
        if self.role == Role::Server || self.link.is_peer_isolating.get() {
            return;
        }
        for slice in slices {
            let mut bytes = &slice[..slice.len().min(count)];
            count -= bytes.len();
            while let Some(frame) = self.written.next(&mut bytes) {
                if frame.kind == DATA {
                    self.link.peer_window.on_written(frame.length);
                }
            }
        }
    }

    fn read_settings(&mut self, bytes: &[u8]) {
        self.link.head_limit.set(self.settings.read(bytes, self.link.head_limit.get()));
    }

    fn inspect(&mut self, received: &mut [u8]) {
        // The rest of a frame that began in an earlier read.
        self.read_settings(received);
        let mut at = 0;
        loop {
            let mut rest = &received[at..];
            let Some(frame) = self.cursor.next(&mut rest) else { return };
            at = received.len() - rest.len();
            match frame.kind {
                // h2 allows a hundred of these in the life of a connection.
                DATA if frame.length == 0 && frame.flags & FLAG_END_STREAM == 0 && frame.stream != 0 => {
                    if let Some(kind) = (at + TYPE_OFFSET).checked_sub(HEADER_LEN) {
                        received[kind] = IGNORED;
                    }
                }
                DATA => {
                    let (all, small) = self.link.frames.get();
                    let is_small = u32::from(
                        (frame.length as usize) < LARGE_FRAME && frame.flags & FLAG_END_STREAM == 0,
                    );
                    self.link.frames.set((all.wrapping_add(1), small.wrapping_add(is_small)));
                    self.link.allowance.set(self.link.allowance.get().saturating_sub(is_small));
                }
                HEADERS if self.role == Role::Server => {
                    self.link.allowance.set(self.link.allowance.get().saturating_sub(HEAD_COST));
                }
                WINDOW_UPDATE if frame.stream == 0 => {
                    // The first bit is reserved.
                    let granted = u32::from_be_bytes(frame.peek) & (u32::MAX >> 1);
                    self.link.peer_window.grant(granted);
                    if granted >= ISOLATING_WINDOW {
                        self.link.is_peer_isolating.set(true);
                    }
                }
                SETTINGS => {
                    // Until the first, the windows of the streams are not known.
                    if !std::mem::replace(&mut self.has_settings, true) {
                        self.link.peer_window.grant(peer_window::DEFAULT);
                    }
                    self.settings = SettingsReader::new(frame.length);
                    self.read_settings(&frame.peek);
                    self.read_settings(&received[at..]);
                }
                _ => {}
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LinkIo<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.link.allowance.get() == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let start = buf.filled().len();
        ready!(Pin::new(&mut this.io).poll_read(cx, buf))?;
        this.link.has_moved.set(true);
        this.inspect(&mut buf.filled_mut()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LinkIo<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.io).poll_write_vectored(cx, slices));
        this.link.has_moved.set(true);
        Poll::Ready(written.inspect(|count| this.record(slices, *count)))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}
