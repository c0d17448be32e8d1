//! The stream of a client whose bytes a [`Screen`] watches while they are forwarded.

use std::{
    borrow::Cow,
    cell::Cell,
    collections::VecDeque,
    io,
    pin::Pin,
    sync::Once,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::screen::{Forbidden, Screen};

/// The reason of a connection that was closed at a field that names a caller.
const IDENTITY_HEADER: &str = "identity_header";

/// No data is delayed until the protocol is known, because the client may wait for a response after any word. Data is
/// forwarded immediately, and the connection is closed at the first read that the screen rejects, without forwarding that
/// read. No server passes the data before it to its application. So no timeout is needed, either.
pub(crate) struct HttpFilter<'a, S> {
    stream: &'a mut S,
    /// `None` if everything is permitted.
    screen: Option<Screen>,
    /// What has not fitted into a read after a field got a longer name.
    surplus: VecDeque<u8>,
    /// Set if the connection was closed because of HTTP.
    pub(crate) found: Option<Forbidden>,
    /// Set when any data is forwarded, in either direction.
    is_used: &'a Cell<bool>,
}

impl<'a, S> HttpFilter<'a, S> {
    pub(crate) fn new(stream: &'a mut S, screen: Option<Screen>, is_used: &'a Cell<bool>) -> Self {
        Self { stream, screen, surplus: VecDeque::new(), found: None, is_used }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HttpFilter<'_, S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, screen, surplus, found, is_used } = self.get_mut();
        if surplus.is_empty() {
            let before = buf.filled().len();
            ready!(Pin::new(&mut **stream).poll_read(cx, buf))?;
            is_used.set(true);
            let Some(screen) = screen else { return Poll::Ready(Ok(())) };
            let passed = if found.is_some() { None } else { screen.pass(&buf.filled()[before..]) };
            match passed {
                Some(Cow::Borrowed(_)) => return Poll::Ready(Ok(())),
                Some(Cow::Owned(renamed)) => *surplus = renamed.into(),
                None => *found = Some(screen.forbidden()),
            }
            buf.set_filled(before);
            if found.is_some() {
                return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
            }
        }
        let count = surplus.len().min(buf.remaining());
        buf.put_slice(&surplus.make_contiguous()[..count]);
        surplus.drain(..count);
        if surplus.is_empty() {
            *surplus = VecDeque::new();
        }
        Poll::Ready(Ok(()))
    }
}

/// Returns the reason for the log of a connection that was closed at `found`, and explains the first one.
pub(crate) fn report(found: Forbidden) -> &'static str {
    static LOGGED: Once = Once::new();
    if found == Forbidden::Requests {
        return "";
    }
    LOGGED.call_once(|| {
        tracing::warn!(
            "connection closed: it has the header `x-outrigger-source` or `x-forwarded-client-cert`, which only the sidecar may \
             set, after malformed HTTP or an upgrade, where the sidecar cannot rename it. The caller must leave it out"
        );
    });
    IDENTITY_HEADER
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HttpFilter<'_, S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let Self { stream, screen, is_used, .. } = self.get_mut();
        is_used.set(true);
        let count = ready!(Pin::new(&mut **stream).poll_write(cx, buf))?;
        if let Some(screen) = screen.as_mut().filter(|_| count > 0) {
            screen.on_server_data(&buf[..count]);
        }
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().stream).poll_shutdown(cx)
    }
}
