//! A body that hyper sends. Limits what hyper buffers, and leaves the trailers to the guard, because hyper drops those
//! that the head did not announce.

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::{Extensions, HeaderMap};
use http_body::{Body, Frame, SizeHint};

use crate::message::{framing::Inserts, names::HeaderWriter};
use outrigger_snapshot::listeners::message::HeaderCase;

/// No more data is given to hyper while it has this much. Its own limit is also that of heads, and so too high.
const MAX_BUFFERED: usize = 64 * 1024;

/// A body that hyper can send.
pub(crate) trait SentBody:
    Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Unpin + 'static
{
}

impl<B> SentBody for B where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Unpin + 'static
{
}

/// How the end of a body is marked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framing {
    /// There is no body, whatever the head says.
    None,
    /// There is no body, but hyper must not know: it would remove `Content-Length`.
    OnlyLength,
    /// By its length, or by the end of the connection.
    Plain,
    /// By an empty chunk, with trailers in this spelling.
    Chunked(HeaderCase),
}

pub(super) struct OutgoingBody<B> {
    body: B,
    framing: Framing,
    inserts: Rc<Inserts>,
    /// Trailers that wait until hyper has written the data before them.
    trailers: Option<Vec<u8>>,
}

impl<B> OutgoingBody<B> {
    pub(super) fn new(body: B, framing: Framing, inserts: &Rc<Inserts>) -> Self {
        inserts.has_body.set(true);
        Self { body, framing, inserts: Rc::clone(inserts), trailers: None }
    }
}

impl<B: SentBody> Body for OutgoingBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        if this.trailers.is_none() {
            ready!(this.inserts.poll_buffered_below(MAX_BUFFERED, cx));
            let Some(frame) = ready!(Pin::new(&mut this.body).poll_frame(cx)?) else {
                return Poll::Ready(None);
            };
            match (frame.into_trailers(), this.framing) {
                (Err(data), _) => {
                    this.inserts.add_buffered(data.data_ref().map_or(0, Bytes::len));
                    return Poll::Ready(Some(Ok(data)));
                }
                (Ok(trailers), Framing::Chunked(case)) => this.trailers = Some(encode(&trailers, case)),
                (Ok(_), Framing::None | Framing::OnlyLength | Framing::Plain) => return Poll::Ready(None),
            }
            // hyper may hold the head, which is not counted.
            this.inserts.add_buffered(1);
        }
        ready!(this.inserts.poll_buffered_below(1, cx));
        if let Some(trailers) = this.trailers.take() {
            this.inserts.replace(LAST_CHUNK.len(), &trailers);
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        match self.framing {
            Framing::None => true,
            Framing::OnlyLength => false,
            Framing::Plain | Framing::Chunked(_) => self.trailers.is_none() && self.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        if self.framing == Framing::Plain { self.body.size_hint() } else { SizeHint::default() }
    }
}

impl<B> Drop for OutgoingBody<B> {
    fn drop(&mut self) {
        self.inserts.has_body.set(false);
        self.inserts.has_end.set(true);
    }
}

/// What hyper writes at the end of a chunked body, before the final empty line.
const LAST_CHUNK: &[u8] = b"0\r\n";

fn encode(trailers: &HeaderMap, case: HeaderCase) -> Vec<u8> {
    let mut text = LAST_CHUNK.to_vec();
    HeaderWriter::new(case, &Extensions::new()).write_all(&mut text, trailers);
    text
}
