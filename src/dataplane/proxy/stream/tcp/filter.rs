//! The stream of a client whose bytes a [`Screen`] watches while they are forwarded.

use std::{
    cell::Cell,
    io,
    pin::Pin,
    sync::Once,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::screen::{Forbidden, Screen};

/// No data is delayed until the protocol is known, because the client may wait for a response after any word. Data is
/// forwarded immediately, and the connection is closed at the first read that the screen rejects, without forwarding that
/// read. No server passes the data before it to its application. So no timeout is needed, either.
pub(crate) struct HttpFilter<'a, S> {
    pub(crate) stream: &'a mut S,
    /// `None` if everything is permitted.
    pub(crate) screen: Option<Screen>,
    /// Whether the connection was closed because of HTTP.
    pub(crate) was_http: bool,
    /// Set when any data is forwarded, in either direction.
    pub(crate) is_used: &'a Cell<bool>,
}

impl<S: AsyncRead + Unpin> AsyncRead for HttpFilter<'_, S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, screen, was_http, is_used } = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(&mut **stream).poll_read(cx, buf))?;
        is_used.set(true);
        if let Some(forbidden) = screen.as_mut().and_then(|screen| {
            (*was_http || !screen.admits(&buf.filled()[before..])).then(|| screen.forbidden())
        }) {
            *was_http = true;
            explain(forbidden);
            buf.set_filled(before);
            return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
        }
        Poll::Ready(Ok(()))
    }
}

/// A reverse proxy passes on the fields that its own sidecar has set, so this is more often a mistake than an attack.
fn explain(forbidden: Forbidden) {
    static LOGGED: Once = Once::new();
    if forbidden == Forbidden::Identities {
        LOGGED.call_once(|| {
            tracing::warn!(
                "connection closed: its HTTP names a caller in `x-outrigger-source` or `x-forwarded-client-cert`, which only \
                 the sidecar may set. It replaces these fields where it serves HTTP, which `service.protocol: tcp`, the `appProtocol` \
                 of a Service, a PROXY header or a tunnel prevents"
            );
        });
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HttpFilter<'_, S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let Self { stream, screen, is_used, .. } = self.get_mut();
        is_used.set(true);
        if let Some(screen) = screen.as_mut().filter(|_| !buf.is_empty()) {
            screen.on_server_data();
        }
        Pin::new(&mut **stream).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.get_mut().stream).poll_shutdown(cx)
    }
}
