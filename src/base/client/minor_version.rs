//! Lets hyper read responses of HTTP/1.2 to HTTP/1.9, which a recipient treats as HTTP/1.1 (RFC 9110 §2.5). Changes that
//! one digit, and checks nothing.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use outrigger_net::Stream;

/// A connection of a client that sends one request after the other.
#[derive(Debug)]
pub(crate) struct KnownVersion {
    stream: Stream,
    position: Position,
}

/// Position in the responses to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    /// In a status line, after this many bytes.
    StatusLine(usize),
    /// In the head of an interim response, which another status line follows.
    Interim { is_line_empty: bool },
    /// After the version of the final response.
    Final,
}

impl KnownVersion {
    pub(crate) fn new(stream: Stream) -> Self {
        Self { stream, position: Position::StatusLine(0) }
    }
}

impl Position {
    fn rewrite(&mut self, received: &mut [u8]) {
        for byte in received {
            *self = match (*self, *byte) {
                (Self::Final, _) => return,
                (Self::StatusLine(0), b'\r' | b'\n') | (Self::Interim { .. }, b'\r') => *self,
                (Self::StatusLine(MINOR_AT), b'2'..=b'9') => {
                    *byte = b'1';
                    Self::StatusLine(MINOR_AT + 1)
                }
                (Self::StatusLine(STATUS_AT), b'1') => Self::Interim { is_line_empty: false },
                (Self::StatusLine(STATUS_AT), _) => Self::Final,
                (Self::StatusLine(at), _) => Self::StatusLine(at + 1),
                (Self::Interim { is_line_empty: true }, b'\n') => Self::StatusLine(0),
                (Self::Interim { .. }, byte) => Self::Interim { is_line_empty: byte == b'\n' },
            };
        }
    }
}

impl AsyncRead for KnownVersion {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.position.rewrite(&mut buf.filled_mut()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for KnownVersion {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // A body that is still being sent has no request line, so that an early response stays untouched.
        if self.position == Position::Final && starts_request(bytes) {
            self.position = Position::StatusLine(0);
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

fn starts_request(bytes: &[u8]) -> bool {
    bytes.split(|byte| *byte == b'\n').next().is_some_and(|line| line.ends_with(b" HTTP/1.1\r"))
}

/// Offsets in `HTTP/1.1 200`.
const MINOR_AT: usize = 7;
const STATUS_AT: usize = 9;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_status_lines_change_however_the_bytes_arrive() {
        let sent = "\r\nHTTP/1.2 103 x\r\nA: HTTP/1.2\r\n\r\nHTTP/1.9 200 OK\r\n\r\nHTTP/1.2 200";
        let expected = "\r\nHTTP/1.1 103 x\r\nA: HTTP/1.2\r\n\r\nHTTP/1.1 200 OK\r\n\r\nHTTP/1.2 200";
        for size in 1..=sent.len() {
            let (mut bytes, mut position) = (sent.as_bytes().to_vec(), Position::StatusLine(0));
            bytes.chunks_mut(size).for_each(|piece| position.rewrite(piece));
            assert_eq!(bytes, expected.as_bytes(), "{size}");
        }
    }
}
