//! A byte stream over TCP, a Unix socket or TLS.

use std::{
    cell::Cell,
    io,
    os::fd::AsFd,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::TlsStream;

use super::{AfterEnd, BULK_IO_SIZE, BatchedTcp, ReadAhead, SockDiag};

/// Writes up to this size are copied into one buffer: `send` is cheaper than `writev` by more than the copy costs.
const MAX_COALESCED: usize = 8 * 1024;

thread_local! {
    static COALESCED: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A connected stream.
#[derive(Debug)]
pub enum Stream {
    /// TCP.
    Tcp(TcpStream),
    /// TCP with [`Self::queue`].
    Batched(BatchedTcp),
    /// A Unix socket.
    Unix(UnixStream),
    /// TLS on one of the others.
    Tls(Box<TlsStream<ReadAhead<Stream>>>),
}

impl Stream {
    /// Wraps a connection after its handshake.
    pub(super) fn tls(mut stream: TlsStream<ReadAhead<Self>>) -> Self {
        match &mut stream {
            TlsStream::Client(client) => client.get_mut().1.set_buffer_limit(Some(BULK_IO_SIZE)),
            TlsStream::Server(server) => server.get_mut().1.set_buffer_limit(Some(BULK_IO_SIZE)),
        }
        Self::Tls(Box::new(stream))
    }

    /// Enables [`Self::queue`] on plain TCP. Only on a runtime with one thread.
    #[must_use]
    pub fn batched(self) -> Self {
        if let Self::Tcp(stream) = self { Self::Batched(BatchedTcp::new(stream)) } else { self }
    }

    /// Lets the runtime of this thread watch an idle stream that another one has opened, which may end earlier.
    ///
    /// # Errors
    /// If no descriptor is free. The stream is then unchanged.
    pub fn move_to_this_runtime(&mut self) -> io::Result<()> {
        // A copy of the descriptor, because TLS does not give its socket back.
        let copy_tcp = |socket: &TcpStream| TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into());
        match self {
            Self::Tcp(stream) => *stream = copy_tcp(stream)?,
            Self::Batched(stream) => *stream = BatchedTcp::new(copy_tcp(stream.socket())?),
            Self::Unix(stream) => {
                *stream = UnixStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
            }
            Self::Tls(stream) => stream.get_mut().0.io.move_to_this_runtime()?,
        }
        Ok(())
    }

    /// Offers a message for the [batch](super::send_batches) of this thread. Returns its length if it was taken; otherwise
    /// the caller writes it. If it cannot be sent, the connection ends without an error.
    pub fn queue(&self, message: &[io::IoSlice<'_>], after_end: AfterEnd) -> Option<usize> {
        if let Self::Batched(stream) = self { stream.queue(message, after_end) } else { None }
    }

    /// Whether the connection failed before any byte of a queued message was written.
    pub fn has_lost_message(&self) -> bool {
        matches!(self, Self::Batched(stream) if stream.has_lost_message())
    }

    /// Closes this stream with a reset, so that the peer does not take the received data for complete. Unix sockets
    /// have no reset.
    ///
    /// # Errors
    /// If the connection is closed.
    pub fn reset_on_close(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.set_zero_linger(),
            Self::Batched(stream) => stream.socket().set_zero_linger(),
            Self::Unix(_) => Ok(()),
            Self::Tls(stream) => stream.get_ref().0.io.reset_on_close(),
        }
    }

    /// Returns how many written bytes the peer has not acknowledged; `None` if the kernel does not tell. Takes several
    /// system calls.
    pub fn unacknowledged(&self) -> Option<u32> {
        let tcp = self.tcp()?;
        SockDiag::new().ok()?.send_queue(tcp.local_addr().ok()?, tcp.peer_addr().ok()?)
    }

    /// Lets the kernel end a TCP connection when the peer's machine has not acknowledged written bytes for `limit`. Only for
    /// small writes: it also ends the connection if the peer stops reading, and its buffer is full.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn limit_silence(&self, limit: Option<Duration>) -> io::Result<()> {
        self.tcp().map_or(Ok(()), |tcp| socket2::SockRef::from(tcp).set_tcp_user_timeout(limit))
    }

    /// The underlying TCP connection; `None` for a Unix socket.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Tcp(stream) => Some(stream),
            Self::Batched(stream) => Some(stream.socket()),
            Self::Unix(_) => None,
            Self::Tls(stream) => stream.get_ref().0.io.tcp(),
        }
    }
}

/// Whether the peer has closed its sending direction or reset the connection, also behind data that was not read yet. One
/// system call.
pub fn has_peer_closed(socket: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default()))
        .is_ok_and(|ready| ready > 0)
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Batched(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => Pin::new(&mut **stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    #[inline]
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Batched(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(&mut **stream).poll_write(cx, buf),
        }
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [bytes] = bufs {
            return self.poll_write(cx, bytes);
        }
        // TLS copies anyway.
        if !matches!(*self, Self::Tls(_))
            && bufs.iter().map(|part| part.len()).sum::<usize>() <= MAX_COALESCED
        {
            let mut joined = COALESCED.take();
            joined.clear();
            bufs.iter().for_each(|part| joined.extend_from_slice(part));
            let written = self.poll_write(cx, &joined);
            COALESCED.set(joined);
            return written;
        }
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Self::Batched(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Self::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Self::Tls(stream) => Pin::new(&mut **stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(cx),
            Self::Batched(stream) => Pin::new(stream).poll_flush(cx),
            Self::Unix(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(&mut **stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Batched(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(&mut **stream).poll_shutdown(cx),
        }
    }
}
