//! Watches what a client sends while it is forwarded as bytes to a program on this machine, for HTTP that must not get there
//! unread (ADR 0094). Pure; `filter` has the stream that applies it.

use super::detect::{DetectedProtocol, HttpDetector};
use outrigger_policy::authz::is_header_alias;

/// The fields in which the sidecar names the caller.
const IDENTITY_FIELDS: [&str; 2] = ["x-outrigger-source", "x-forwarded-client-cert"];
/// Goes with an upgrade to HTTP/2 (RFC 7540 §3.2.1), after which no field is text.
const HTTP2_SETTINGS: &str = "http2-settings";
/// Length of the longest of these names.
const MAX_NAME_LEN: usize = IDENTITY_FIELDS[1].len();

/// What ends a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forbidden {
    /// Any request: it would bypass the checks for the application.
    Requests,
    /// A field that names a caller, and HTTP/2, which could hide one.
    Identities,
    /// Such a field in HTTP/1. For a port whose protocol is configured, so that HTTP/2 is never served instead.
    IdentitiesInText,
}

/// Keeps only a few bytes, and holds none back. The bytes before the one that it rejects are at most a head without its end, and
/// without the value of the field.
#[derive(Clone, Copy, Debug)]
pub struct Screen {
    forbidden: Forbidden,
    state: State,
}

#[derive(Clone, Copy, Debug)]
enum State {
    FirstLine(HttpDetector),
    /// It may be HTTP/1. Where its bodies end is not known, so each line counts as a field.
    RestOfLine,
    /// The start of a line, in lower case, and its length.
    Name([u8; MAX_NAME_LEN], usize),
    /// Another protocol.
    Passed,
}

impl Screen {
    /// For a connection on which the client has sent nothing yet.
    pub fn new(forbidden: Forbidden) -> Self {
        Self { forbidden, state: State::FirstLine(HttpDetector::new()) }
    }

    /// What it rejects.
    pub fn forbidden(&self) -> Forbidden {
        self.forbidden
    }

    /// Records that the server has sent data.
    pub fn on_server_data(&mut self) {
        if let State::FirstLine(detector) = &mut self.state {
            detector.on_server_data();
        }
    }

    /// Whether the next `bytes` of the client may be forwarded. Must not be called again after false.
    pub fn admits(&mut self, mut bytes: &[u8]) -> bool {
        while let [byte, rest @ ..] = bytes {
            match &mut self.state {
                State::Passed => break,
                State::FirstLine(detector) => match (detector.push_byte(*byte), self.forbidden) {
                    (None, _) => {}
                    (Some(DetectedProtocol::Other | DetectedProtocol::Silent), _) => {
                        self.state = State::Passed;
                    }
                    (Some(DetectedProtocol::Http), Forbidden::Requests) => return false,
                    (Some(DetectedProtocol::Http), Forbidden::Identities) if detector.is_preface() => {
                        return false;
                    }
                    (Some(DetectedProtocol::Http), _) if detector.is_preface() => self.state = State::Passed,
                    (Some(DetectedProtocol::Http), _) => self.state = State::RestOfLine,
                },
                State::RestOfLine => {
                    let Some(end) = memchr::memchr2(b'\n', b'\r', bytes) else { break };
                    (self.state, bytes) = (State::Name([0; MAX_NAME_LEN], 0), &bytes[end + 1..]);
                    continue;
                }
                State::Name(_, 0) if byte.is_ascii_whitespace() => {}
                State::Name(name, length) if *byte == b':' || byte.is_ascii_whitespace() => {
                    if is_forbidden(&name[..*length], self.forbidden) {
                        return false;
                    }
                    // This byte may end the line.
                    self.state = State::RestOfLine;
                    continue;
                }
                State::Name(_, MAX_NAME_LEN..) => self.state = State::RestOfLine,
                State::Name(name, length) => {
                    name[*length] = byte.to_ascii_lowercase();
                    *length += 1;
                }
            }
            bytes = rest;
        }
        true
    }
}

fn is_forbidden(name: &[u8], forbidden: Forbidden) -> bool {
    let Ok(name) = std::str::from_utf8(name) else { return false };
    IDENTITY_FIELDS.iter().any(|field| is_header_alias(name, field))
        || (forbidden == Forbidden::Identities && name == HTTP2_SETTINGS)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The same at once and in single bytes.
    fn admits(forbidden: Forbidden, text: &str) -> bool {
        let (mut whole, mut split) = (Screen::new(forbidden), Screen::new(forbidden));
        let result = whole.admits(text.as_bytes());
        assert_eq!(text.bytes().all(|byte| split.admits(&[byte])), result, "{text:?}");
        result
    }

    #[test]
    fn a_field_that_names_a_caller_is_found_in_every_spelling_and_every_request() {
        for text in [
            "GET / HTTP/1.1\r\nx-outrigger-source:",
            "GET /\nX.Outrigger_Source :",
            "GET\t/\tHTTP/1.1\r\nhost: a\r x-forwarded-client-cert:",
            "GET / HTTP/1.1\r\nhost: a\r\n\r\nGET / HTTP/1.1\r\nX-Forwarded-Client-Cert:",
            "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n0\r\nx-outrigger-source:",
        ] {
            assert!(
                !admits(Forbidden::Identities, text) && !admits(Forbidden::IdentitiesInText, text),
                "{text:?}"
            );
        }
    }

    #[test]
    fn other_fields_and_other_protocols_pass() {
        for text in [
            "GET / HTTP/1.1\r\nx-outrigger-sources: a\r\nvary: x-outrigger-source: a\r\n\r\n",
            "GET / HTTP/1.1\r\nx-forwarded-client-certificate: a\r\n\r\n",
            "GET key\r\nSET key value\r\n",
            "*1\r\n$4\r\nx-outrigger-source: a",
            "EHLO mail\r\nx-outrigger-source: a",
        ] {
            assert!(admits(Forbidden::Identities, text), "{text:?}");
        }
    }

    #[test]
    fn http2_passes_only_where_the_protocol_is_configured() {
        for text in ["PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "GET / HTTP/1.1\r\nHTTP2-Settings: a\r\n"] {
            assert!(
                admits(Forbidden::IdentitiesInText, text) && !admits(Forbidden::Identities, text),
                "{text:?}"
            );
        }
    }
}
