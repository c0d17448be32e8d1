//! Reads and writes the messages of a link, at either end. `policy/queue/wire.rs` has their format.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};

use outrigger_net::Stream;
use outrigger_policy::queue::wire::MESSAGE_LEN;

/// A peer that leaves this many bytes unread is given up.
const MAX_UNSENT: usize = 4 << 20;

/// The connection of a link.
pub(crate) struct Wire {
    stream: Stream,
    /// What [`Self::poll_message`] writes next.
    pub(crate) unsent: Vec<u8>,
    is_flushed: bool,
    received: [u8; MESSAGE_LEN],
    filled: usize,
}

impl Wire {
    pub(crate) fn new(stream: Stream) -> Self {
        // Without it the link works as well, only more slowly.
        let _ = stream.tcp().map(|tcp| tcp.set_nodelay(true));
        Self { stream, unsent: Vec::new(), is_flushed: true, received: [0; MESSAGE_LEN], filled: 0 }
    }

    /// Waits for the next message, and writes meanwhile. So the answers to messages that came together leave together.
    ///
    /// # Errors
    /// If the connection has ended, or the peer does not read.
    pub(crate) fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<[u8; MESSAGE_LEN]>> {
        if self.unsent.len() > MAX_UNSENT {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        while self.filled < MESSAGE_LEN {
            let mut buffer = ReadBuf::new(&mut self.received[self.filled..]);
            if Pin::new(&mut self.stream).poll_read(cx, &mut buffer)?.is_pending() {
                ready!(self.poll_flush(cx))?;
                return Poll::Pending;
            }
            if buffer.filled().is_empty() {
                return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
            }
            self.filled += buffer.filled().len();
        }
        self.filled = 0;
        Poll::Ready(Ok(self.received))
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            self.is_flushed = false;
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => drop(self.unsent.drain(..written)),
            }
        }
        if !self.is_flushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }
}
