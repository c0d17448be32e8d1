//! Interim responses (1xx, RFC 9110 §15.2): what an endpoint sends before its response, for example early hints (103).
//! They are forwarded to the client immediately. A 100 is forwarded once, to a client that asked for it.

use std::rc::Rc;

use http::{HeaderMap, Response, StatusCode, Version};

use super::{
    expectation::Expectation, framing::ConnState, http2::ClientStream, incoming::Incoming,
    names::HeaderWriter,
};
use outrigger_snapshot::listeners::message::HeaderCase;

/// Destination of a request's interim responses.
#[derive(Clone)]
pub(crate) enum InterimSink {
    /// Dropped: HTTP/1.0 does not support them.
    Discard,
    /// An HTTP/1.1 connection, before the response.
    Http1(Rc<ConnState>, HeaderCase),
    /// An HTTP/2 stream.
    Http2(Rc<ClientStream>),
}

impl InterimSink {
    /// Returns the destination for the request with this body.
    pub(crate) fn new(
        client: &Rc<ConnState>,
        header_case: HeaderCase,
        version: Version,
        body: &Incoming,
    ) -> Self {
        match body {
            Incoming::Http2(body) => {
                body.client().map_or(Self::Discard, |client| Self::Http2(Rc::clone(client)))
            }
            Incoming::Http1(_) if version == Version::HTTP_11 => Self::Http1(Rc::clone(client), header_case),
            Incoming::Http1(_) | Incoming::Buffered(_) | Incoming::Held(_) | Incoming::Empty => Self::Discard,
        }
    }

    /// Returns whether the client waits for a 100.
    pub(crate) fn expectation(&self) -> Option<&Expectation> {
        match self {
            Self::Discard => None,
            Self::Http1(client, _) => Some(&client.expectation),
            Self::Http2(client) => Some(&client.expectation),
        }
    }

    /// Whether the client accepts a response head with these fields.
    pub(crate) fn admits_response(&self, fields: &HeaderMap) -> bool {
        match self {
            Self::Discard | Self::Http1(..) => true,
            Self::Http2(client) => client.head_limit.admits_response(fields),
        }
    }

    /// Tells a client that waits to send its body.
    pub(crate) fn send_continue(&self) {
        let mut head = Response::new(());
        *head.status_mut() = StatusCode::CONTINUE;
        self.forward(head);
    }

    /// Tells the sidecar of the caller that the application is reading the body, so that it need not keep it.
    pub(crate) fn send_go_ahead(&self) {
        // A response says the same.
        if !matches!(self, Self::Http1(client, _) if client.is_responding()) {
            self.expectation().inspect(|expectation| expectation.begin());
            self.send_continue();
        }
    }

    /// Called with the status of the endpoint's final response. After a success it may go on to read the body. A 101 needs
    /// a 100 before it (RFC 9110 §7.8).
    pub(crate) fn on_response(&self, status: StatusCode) {
        let reads_on = status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS;
        if reads_on && self.expectation().is_some_and(Expectation::is_waiting) {
            self.send_continue();
        }
    }

    /// Forwards an interim response.
    pub(crate) fn forward(&self, mut head: Response<()>) {
        let is_unasked =
            head.status() == StatusCode::CONTINUE && !self.expectation().is_some_and(Expectation::take);
        if is_unasked || head.status() == StatusCode::SWITCHING_PROTOCOLS {
            return;
        }
        // These belong to the connection or to the final response.
        for name in [
            "connection",
            "content-length",
            "transfer-encoding",
            "upgrade",
            "keep-alive",
            "proxy-connection",
            "te",
        ] {
            head.headers_mut().remove(name);
        }
        match self {
            Self::Discard => {}
            Self::Http1(client, header_case) => client.send_interim(&encode(&head, *header_case)),
            Self::Http2(client) => client.send_interim(head),
        }
    }
}

/// Formats the head for HTTP/1.1.
fn encode(head: &Response<()>, header_case: HeaderCase) -> Vec<u8> {
    let mut bytes = format!("HTTP/1.1 {}\r\n", head.status()).into_bytes();
    HeaderWriter::new(header_case, head.extensions()).write_all(&mut bytes, head.headers());
    bytes.extend_from_slice(b"\r\n");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_head_is_written_with_its_names_as_configured() {
        let head =
            Response::builder().status(103).header("link", "</a.css>; rel=preload").header("x-two", "2");
        let head = head.body(()).expect("a valid head");
        let expected = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\nX-Two: 2\r\n\r\n";
        assert_eq!(String::from_utf8(encode(&head, HeaderCase::Title)).expect("text"), expected);
        assert_eq!(
            String::from_utf8(encode(&head, HeaderCase::Lower)).expect("text"),
            expected.replace("Link", "link").replace("X-Two", "x-two")
        );
    }
}
