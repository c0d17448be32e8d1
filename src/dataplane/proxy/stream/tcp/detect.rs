//! Distinguishes HTTP from other protocols by the first bytes of a connection. [`detect`] peeks at them on ports that
//! accept both. [`first_sender`] determines which side sends them.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncReadExt, Interest},
    net::TcpStream,
};

use crate::message::http2::starts_with_settings;
use outrigger_net::Stream;

/// Maximum number of peeked bytes: enough for every registered method, its space and the first byte of the target.
const PEEK_LEN: usize = 32;
/// Maximum length of a method: no registered one is longer, so peeking need not wait for its end.
const MAX_METHOD_LEN: usize = 24;
/// Methods whose requests always count as HTTP, so that malformed ones get an HTTP error.
const KNOWN_METHODS: [&[u8]; 10] =
    [b"GET", b"HEAD", b"POST", b"PUT", b"DELETE", b"OPTIONS", b"PATCH", b"TRACE", b"CONNECT", b"QUERY"];
/// Buffer size: the longest of [`KNOWN_METHODS`], and one byte more for longer words.
const METHOD_BUFFER_LEN: usize = 8;
/// The text before the version number in a request line; a digit must follow.
const VERSION: &[u8] = b"HTTP/";
/// Buffer size for a server's greeting.
const GREETING_BUFFER_LEN: usize = 2048;

/// Protocol of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DetectedProtocol {
    /// HTTP/1 or HTTP/2, well-formed or not.
    Http,
    /// Another protocol.
    Other,
    /// No data yet.
    Silent,
}

/// Parser state for the start of a connection. It stores only a few bytes, however slowly the client sends.
///
/// It assumes the most lenient HTTP server. Some skip any white space before a request (Python's `http.server` splits
/// the request line there), most skip `\r` and `\n` individually (llhttp, nginx), and many accept methods of any name and
/// length (Go).
///
/// No HTTP/1 server sends a greeting. After one, a method and a path alone are a command of the server's own protocol
/// (`CWD /pub` in FTP, `HEAD 12` in NNTP). A line with an HTTP version is still HTTP, and so is `GET /`, the only request
/// that needs no version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HttpDetector {
    state: State,
    method: [u8; METHOD_BUFFER_LEN],
    /// Length of the method, including the part that does not fit into the buffer.
    length: usize,
    /// Whether the server sent data before the client began its first word.
    is_greeted: bool,
}

/// Position in the request line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Before it.
    Start,
    /// In the method.
    Method,
    /// Between method and target.
    Gap,
    /// In a target that few servers would accept, or in another protocol: only a version decides. Number of matching
    /// bytes of [`VERSION`]; `None` if the current word does not match.
    Line(Option<usize>),
}

impl HttpDetector {
    pub(crate) fn new() -> Self {
        Self { state: State::Start, method: [0; METHOD_BUFFER_LEN], length: 0, is_greeted: false }
    }

    /// Records that the server has sent data.
    pub(super) fn on_server_data(&mut self) {
        self.is_greeted |= self.state == State::Start;
    }

    /// Continues with `bytes`; returns `None` if more are needed. Must not be called again after a result.
    fn push(&mut self, bytes: &[u8]) -> Option<DetectedProtocol> {
        bytes.iter().find_map(|byte| self.push_byte(*byte))
    }

    /// Like [`Self::push`], for one byte.
    pub(super) fn push_byte(&mut self, byte: u8) -> Option<DetectedProtocol> {
        match (self.state, byte) {
            (State::Start, _) if is_blank(byte) => None,
            (State::Start | State::Method, _) if is_token(byte) => {
                self.state = State::Method;
                if let Some(slot) = self.method.get_mut(self.length) {
                    *slot = byte;
                }
                self.length = self.length.saturating_add(1);
                None
            }
            // The line has ended after one word, to which no server responds.
            (State::Method | State::Gap | State::Line(_), b'\n') => Some(DetectedProtocol::Other),
            (State::Method, b' ') if self.is_http_only() => Some(DetectedProtocol::Http),
            (State::Method | State::Gap, _) if is_blank(byte) => {
                self.state = State::Gap;
                None
            }
            (State::Gap, b'/') if self.is(b"GET") => Some(DetectedProtocol::Http),
            (State::Gap, _) if self.is_greeted => self.match_version(Some(0), byte),
            // This is also the preface of HTTP/2.
            (State::Gap, b'/' | b'*') => Some(DetectedProtocol::Http),
            (State::Gap, b'h' | b'H') if self.is(b"OPTIONS") => Some(DetectedProtocol::Http),
            (State::Gap, _) if self.is(b"CONNECT") && byte != b'{' => Some(DetectedProtocol::Http),
            (State::Gap, _) if self.is_http_only() => Some(DetectedProtocol::Http),
            (State::Gap, _) => self.match_version(Some(0), byte),
            (State::Line(matched), _) => self.match_version(matched, byte),
            (State::Start | State::Method, _) => Some(DetectedProtocol::Other),
        }
    }

    fn is(&self, method: &[u8]) -> bool {
        self.method.get(..self.length) == Some(method)
    }

    /// Whether the method alone shows that this is HTTP. RTSP and SIP have `OPTIONS`, too, with their own URLs
    /// (`OPTIONS rtsp://camera RTSP/1.0`), and NATS has `CONNECT` with a JSON object.
    fn is_http_only(&self) -> bool {
        let is_shared = self.is(b"OPTIONS") || self.is(b"CONNECT");
        !self.is_greeted && !is_shared && KNOWN_METHODS.iter().any(|known| self.is(known))
    }

    fn match_version(&mut self, matched: Option<usize>, byte: u8) -> Option<DetectedProtocol> {
        let next = match matched {
            _ if is_blank(byte) => Some(0),
            Some(matched) => match VERSION.get(matched) {
                Some(expected) => expected.eq_ignore_ascii_case(&byte).then_some(matched + 1),
                None if byte.is_ascii_digit() => return Some(DetectedProtocol::Http),
                None => None,
            },
            None => None,
        };
        self.state = State::Line(next);
        None
    }
}

/// Peeks at the first bytes. A client that sends nothing for `silence_timeout` may wait for the server to speak first, or have
/// opened the connection for later; `None` assumes that no client does. A client that starts like HTTP and does not
/// continue within `header_timeout` counts as HTTP, which has a reply for that.
pub(crate) async fn detect(
    stream: &TcpStream,
    silence_timeout: Option<Duration>,
    header_timeout: Duration,
) -> DetectedProtocol {
    if let Some(silence_timeout) = silence_timeout
        // The runtime considers a new socket readable until the first read.
        && tokio::time::timeout(silence_timeout, stream.peek(&mut [0])).await.is_err()
    {
        return DetectedProtocol::Silent;
    }
    let result = tokio::time::timeout(header_timeout, peek_protocol(stream)).await;
    result.ok().and_then(Result::ok).unwrap_or(DetectedProtocol::Http)
}

async fn peek_protocol(stream: &TcpStream) -> io::Result<DetectedProtocol> {
    let mut buffer = [0; PEEK_LEN];
    let mut peeked = 0;
    loop {
        let count = stream.peek(&mut buffer).await?;
        if let Some(protocol) = classify(&buffer[..count]) {
            return Ok(protocol);
        }
        if count == peeked {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        peeked = count;
        clear_readiness(stream);
    }
}

/// Tells the runtime to wait for more data. Peeked data stays in the socket, which therefore remains readable.
pub(crate) fn clear_readiness(stream: &TcpStream) {
    let _ = stream.try_io(Interest::READABLE, || io::Result::<()>::Err(io::ErrorKind::WouldBlock.into()));
}

/// Peeks until there are more than `peeked` bytes, or the peer has closed. It polls, because after [`clear_readiness`] nobody
/// could read the bytes if no more came. Cancel-safe.
pub(crate) async fn peek_more(stream: &TcpStream, buffer: &mut [u8], peeked: usize) -> io::Result<usize> {
    const LONGEST_PAUSE: std::time::Duration = std::time::Duration::from_millis(50);
    let mut pause = LONGEST_PAUSE / 32;
    loop {
        let is_closed = stream.ready(Interest::READABLE).await?.is_read_closed();
        let count = stream.peek(buffer).await?;
        if count != peeked || count == 0 || count == buffer.len() || is_closed {
            return Ok(count);
        }
        tokio::time::sleep(pause).await;
        pause = LONGEST_PAUSE.min(2 * pause);
    }
}

/// Evaluates the bytes so far; `None` if more are needed. Data that is most likely another protocol is not delayed,
/// because the client may send nothing else before it gets a response. The caller continues to check the forwarded
/// data.
fn classify(bytes: &[u8]) -> Option<DetectedProtocol> {
    let mut detector = HttpDetector::new();
    detector.push(bytes).or(match detector.state {
        State::Method if detector.length > MAX_METHOD_LEN => Some(DetectedProtocol::Other),
        State::Line(_) => Some(DetectedProtocol::Other),
        State::Start | State::Method | State::Gap => None,
    })
}

/// Whether the byte is white space for the most lenient server: Python, with text in ISO 8859-1.
fn is_blank(byte: u8) -> bool {
    matches!(byte, b'\t'..=b'\r' | b' ' | 0x1c..=0x1f | 0x85 | 0xa0)
}

fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

/// The side that spoke first.
#[derive(Debug)]
pub(crate) enum FirstSender {
    /// The client; its data stays in the socket. With the SETTINGS that the endpoint has sent meanwhile, if any.
    Client(Vec<u8>),
    /// The endpoint, with the start of its data; empty if it has closed the connection.
    Endpoint(Vec<u8>),
    /// The endpoint reset the connection. Reading again would look like a regular close.
    Reset(io::Error),
}

/// Waits until either side sends data or closes. Has no timeout of its own. Cancel-safe.
///
/// The SETTINGS of an HTTP/2 server are no greeting: its client does not wait for them, and the requests that it will send must
/// be served as HTTP.
pub(crate) async fn first_sender(client: &TcpStream, endpoint: &mut Stream) -> FirstSender {
    let mut greeting = vec![0; GREETING_BUFFER_LEN];
    let (mut byte, mut length) = ([0], 0);
    loop {
        let read = tokio::select! {
            biased;
            _ = client.peek(&mut byte) => None,
            read = endpoint.read(&mut greeting[length..]) => Some(read),
        };
        let count = match read {
            None => return FirstSender::Client(greeting[..length].to_vec()),
            Some(Ok(count)) => count,
            Some(Err(error)) => return FirstSender::Reset(error),
        };
        length += count;
        if count == 0 || length == greeting.len() || !starts_with_settings(&greeting[..length]) {
            greeting.truncate(length);
            return FirstSender::Endpoint(greeting);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use super::*;

    #[test]
    fn requests_and_the_preface_of_http2_are_http() {
        for bytes in [
            &b"GET / HTTP/1.1\r\n"[..],
            b"GET http://a/ HTTP/1.1\r\n",
            b"GET \xff",
            b"\r\nPOST /",
            b"\nGET /",
            b"\rGET /",
            b"\r\r\n\n  \tGET /",
            b"GET\t/",
            b"\x1cGET\x1f/\xa0HTTP/1.1",
            b"GET\rx",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            b"PROPFIND / HTTP/1.1",
            b"OPTIONS * ",
            b"CONNECT db:5432 ",
            b"OPTIONS http://a/ ",
        ] {
            assert_eq!(classify(bytes), Some(DetectedProtocol::Http), "{bytes:?}");
        }
    }

    #[test]
    fn other_protocols_are_not_detected_as_http() {
        for bytes in [
            &b"\x16\x03\x01\x02\x00"[..],
            b"\0\0\0\x54\0\x03\0\0user",
            b"EHLO mail.example\r\n",
            b"SET key value\r\n",
            b"PING\r\n",
            b"CONNECT {\"verbose\":false}\r\n",
            b"*1\r\n$4\r\nPING\r\n",
            b"SSH-2.0-OpenSSH_9.6\r\n",
            b"OPTIONS rtsp://camera/ RTSP/1.0\r\n",
            b"OPTIONS sip:ada@example SIP/2.0\r\n",
            b"abcdefghijklmnopqrstuvwxyz",
            b"GET\n",
            b"\r\n\0\r\nQUIT\n",
        ] {
            assert_eq!(classify(bytes), Some(DetectedProtocol::Other), "{bytes:?}");
        }
    }

    #[test]
    fn more_bytes_do_not_change_the_verdict() {
        for bytes in [&b"\r\nDELETE /x"[..], b"PRI * HTTP", b"REPORT /a", b"EHLO mail", b"\x16\x03\x01"] {
            let verdict = classify(bytes);
            let first = (0..=bytes.len()).find_map(|end| classify(&bytes[..end]));
            assert!(verdict.is_some() && first == verdict, "{bytes:?}");
        }
    }

    #[test]
    fn an_unusual_request_is_detected_as_http_once_its_target_or_version_arrives() {
        let long = "a".repeat(5000);
        for (before, then) in [
            (&*long, " /"),
            ("FOO x://h/admin HTTP/", "1.1"),
            ("FOO a:b \tHTTP/", "1.0"),
            ("FOO HTTP/", "1.1"),
            ("OPTIONS sip:a HTTP/", "1.1"),
            ("foo bar http/", "1.1"),
            ("FOO HTTP/x HHTTP/1 HTTP/", "2"),
        ] {
            let mut detector = HttpDetector::new();
            assert_eq!(before.bytes().find_map(|byte| detector.push(&[byte])), None, "{before}");
            assert_eq!(detector.push(then.as_bytes()), Some(DetectedProtocol::Http), "{before}");
        }
    }

    #[test]
    fn other_text_protocols_are_classified_at_the_end_of_the_first_line() {
        for text in ["EHLO mail.example\r\n", "get http/page\r\n", "get http://h/\n", "SSH-2.0-x y\r\n"] {
            let mut detector = HttpDetector::new();
            let (end, line) = text.as_bytes().split_last().unwrap();
            assert_eq!(detector.push(line), None, "{text}");
            assert_eq!(detector.push(&[*end]), Some(DetectedProtocol::Other), "{text}");
        }
    }

    #[test]
    fn after_a_greeting_a_request_is_still_http() {
        for text in
            ["GET /admin", "POST /a HTTP/1", "CONNECT a:1 HTTP/1", "CONNECT {} HTTP/1", "PRI * HTTP/2"]
        {
            let mut detector = HttpDetector::new();
            detector.on_server_data();
            assert_eq!(detector.push(text.as_bytes()), Some(DetectedProtocol::Http), "{text}");
        }
    }

    #[tokio::test]
    async fn the_settings_of_an_http2_server_wait_for_the_client() {
        use tokio::io::AsyncWriteExt;
        const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let (endpoint, mut server) = tokio::net::UnixStream::pair().unwrap();
        server.write_all(SETTINGS).await.unwrap();
        endpoint.readable().await.unwrap();
        let mut endpoint = Stream::Unix(endpoint);
        let mut first = std::pin::pin!(first_sender(&accepted, &mut endpoint));
        assert!(std::future::poll_fn(|cx| Poll::Ready(first.as_mut().poll(cx))).await.is_pending());
        client.write_all(b"PRI ").await.unwrap();
        assert!(matches!(first.await, FirstSender::Client(held) if held == SETTINGS));
    }

    #[test]
    fn a_response_to_the_first_word_is_no_greeting() {
        let mut detector = HttpDetector::new();
        assert_eq!(detector.push(b"POST"), None);
        detector.on_server_data();
        assert_eq!(detector.push(b" /admin\r\n"), Some(DetectedProtocol::Http));
    }
}
