//! Follows the requests of an HTTP/1 client with the parsers of the listener, to tell fields from content. Rejects nothing: after
//! what the listener would reject, servers may disagree, and the rest is unknown. Pure.

use crate::message::framing::{BodyFraming, ChunkScanner, HeadLimits, HeadParser, RequestFraming};

/// Above the limits of most servers. A head is kept until its end.
const LIMITS: HeadLimits = HeadLimits { max_bytes: 128 * 1024, max_headers: 1000 };
/// A response up to the end of its status.
const STATUS_END: usize = b"HTTP/1.1 101".len();
/// The start of the preface of HTTP/2.
const PREFACE_START: &[u8] = b"PRI ";

/// What some bytes are to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// Header or trailer fields.
    Fields,
    /// Data of the user: a body, or another protocol after an upgrade.
    Content,
    /// No bytes. The server seems to have switched protocols here, maybe to HTTP/2.
    Switch,
    /// No bytes. A CONNECT has ended, so the next are the start of a connection, or of a request if the server has refused.
    Tunnel,
    /// Anything else, which may or may not be a field.
    Unknown,
}

/// Reads a connection from its first byte on.
#[derive(Clone, Debug, Default)]
pub(super) struct Requests {
    state: State,
    /// Set from the end of a head that asks for it to the first byte after that request.
    upgrade: Option<Upgrade>,
    /// Whether a head is complete, or the server has sent data.
    is_used: bool,
}

#[derive(Clone, Debug)]
enum State {
    Head(Head),
    /// The bytes that are left, and what is missing from [`PREFACE_START`] if the server might take the body for HTTP/2.
    Length(u64, Option<&'static [u8]>),
    Chunked(ChunkScanner),
    Tunnel,
    OtherProtocol,
    Unknown,
}

#[derive(Clone, Debug, Default)]
struct Head {
    parser: HeadParser,
    bytes: Vec<u8>,
    has_request_line: bool,
}

#[derive(Clone, Debug)]
struct Upgrade {
    /// The first bytes of the server after the head.
    response: Vec<u8>,
    /// Whether a 101 in them proves that no HTTP follows. After an earlier request, they might be a part of its response.
    ends_http: bool,
}

impl Default for State {
    fn default() -> Self {
        Self::Head(Head::default())
    }
}

impl Requests {
    /// For a connection in which the start of a request is not known.
    pub(super) fn unknown() -> Self {
        Self { state: State::Unknown, ..Self::default() }
    }

    /// For what follows a CONNECT, whose response may still be on its way.
    pub(super) fn in_tunnel() -> Self {
        Self { is_used: true, ..Self::default() }
    }

    pub(super) fn on_server_data(&mut self, bytes: &[u8]) {
        self.is_used = true;
        if let Some(Upgrade { response, .. }) = &mut self.upgrade {
            response.extend(bytes.iter().take(STATUS_END - response.len()));
        }
    }

    /// Reads the start of `bytes`, which must not be empty. Returns how many it has read, and what they are.
    pub(super) fn read(&mut self, bytes: &[u8]) -> (usize, Part) {
        match &mut self.state {
            State::Head(head) => match self.upgrade.take() {
                Some(upgrade) => (0, self.end_upgrade(&upgrade)),
                None => {
                    let part = if head.has_request_line { Part::Fields } else { Part::Unknown };
                    let (count, framing) = head.read_line(bytes);
                    match framing {
                        Ok(None) => {}
                        Ok(Some(framing)) if framing.connect => self.state = State::Tunnel,
                        Ok(Some(framing)) => {
                            let may_be_http2 = head.offers_http2();
                            self.begin_body(framing, may_be_http2.then_some(PREFACE_START));
                        }
                        Err(()) => self.state = State::Unknown,
                    }
                    (count, part)
                }
            },
            State::Length(left, preface) => {
                let count = if preface.is_some() { 1 } else { at_most(*left, bytes) };
                self.state =
                    match (*left - count as u64, preface.and_then(|rest| rest.strip_prefix(&bytes[..1]))) {
                        (_, Some([])) => State::Unknown,
                        (0, _) => State::default(),
                        (left, preface) => State::Length(left, preface),
                    };
                (count, Part::Content)
            }
            State::Chunked(scanner) => {
                let (count, part) = match scanner.data_left() {
                    0 if scanner.is_in_trailers() => (1, Part::Fields),
                    0 => (1, Part::Unknown),
                    left => (at_most(left, bytes), Part::Content),
                };
                match scanner.scan(&bytes[..count]) {
                    Ok(progress) if progress.done => self.state = State::default(),
                    Ok(_) => {}
                    Err(_) => self.state = State::Unknown,
                }
                (count, part)
            }
            State::Tunnel => (0, Part::Tunnel),
            State::OtherProtocol => (bytes.len(), Part::Content),
            State::Unknown => (bytes.len(), Part::Unknown),
        }
    }

    fn begin_body(&mut self, framing: RequestFraming, preface: Option<&'static [u8]>) {
        let ends_http = !self.is_used && preface.is_none();
        self.upgrade = framing.upgrade.then(|| Upgrade { response: Vec::new(), ends_http });
        self.is_used = true;
        self.state = match framing.body {
            BodyFraming::None => State::default(),
            BodyFraming::Length(length) => State::Length(length, preface),
            BodyFraming::Chunked => State::Chunked(ChunkScanner::default()),
        };
    }

    fn end_upgrade(&mut self, upgrade: &Upgrade) -> Part {
        let (state, part) = match upgrade.response.strip_prefix(b"HTTP/1.") {
            Some([_, b' ', b'1', b'0', b'1']) if upgrade.ends_http => (State::OtherProtocol, Part::Content),
            Some([_, b' ', b'1', b'0', b'1']) => (State::Unknown, Part::Switch),
            Some([_, b' ', b'2'..=b'5', _, _]) => (State::default(), Part::Unknown),
            // The client has not waited for the decision.
            _ => (State::Unknown, Part::Unknown),
        };
        self.state = state;
        part
    }
}

impl Head {
    /// Returns the number of bytes that it has read, and the framing if they complete the head.
    fn read_line(&mut self, bytes: &[u8]) -> (usize, Result<Option<RequestFraming>, ()>) {
        let bytes = &bytes[..bytes.len().min(LIMITS.max_bytes - self.bytes.len())];
        let line_end = memchr::memchr(b'\n', bytes);
        let count = line_end.map_or(bytes.len(), |end| end + 1);
        self.bytes.extend_from_slice(&bytes[..count]);
        if self.bytes.len() == LIMITS.max_bytes {
            return (count, Err(()));
        }
        // Only whole lines are judged, so that it does not matter how they are split.
        if line_end.is_none() {
            return (count, Ok(None));
        }
        // Empty lines may precede it.
        self.has_request_line |= !self.bytes.ends_with(b"\n\r\n") && self.bytes != b"\r\n";
        (count, self.parser.advance(&self.bytes, &LIMITS).map_err(drop))
    }

    /// Whether it asks for `h2c`, `HTTP/2.0` or the like.
    fn offers_http2(&self) -> bool {
        let has = |line: &[u8], word: &[u8]| line.windows(word.len()).any(|at| at.eq_ignore_ascii_case(word));
        self.bytes.split(|byte| *byte == b'\n').any(|line| {
            line.split_at_checked(b"upgrade:".len()).is_some_and(|(name, value)| {
                name.eq_ignore_ascii_case(b"upgrade:") && (has(value, b"h2") || has(value, b"http"))
            })
        })
    }
}

fn at_most(left: u64, bytes: &[u8]) -> usize {
    usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len())
}
