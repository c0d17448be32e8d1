//! Watches what a client sends while it is forwarded as bytes to a program on this machine, for HTTP that must not get there
//! unread (ADR 0094). Pure; `filter` has the stream that applies it.

mod http2;
mod name;

use self::{http2::Frames, name::Name};
use super::detect::{DetectedProtocol, HttpDetector};
use crate::message::framing::H2_PREFACE;
use outrigger_net::proxy_protocol::{self, HeaderError, Parsed};

/// Most places in one stream from which on a server might read HTTP/2. Each costs a pass over all later bytes.
const MAX_PREFACES: usize = 16;

/// What ends a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forbidden {
    /// Any request: it would bypass the checks for the application.
    Requests,
    /// A field that names a caller, in either version of HTTP.
    Identities,
}

/// Keeps only a few bytes, and holds none back. The bytes before the one that it rejects are at most a head without its end, and
/// without the value of the field.
#[derive(Clone, Debug)]
pub struct Screen {
    forbidden: Forbidden,
    state: State,
    /// All bytes so far, while they may be a PROXY header. A server that expects one reads HTTP after it.
    proxy_header: Option<Vec<u8>>,
    /// What is missing from the preface of HTTP/2; `None` if the client has begun otherwise.
    preface: Option<&'static [u8]>,
    /// One for each preface. Within HTTP/1 it may follow an upgrade, or be a part of a body, and only the server knows which.
    frames: Vec<Frames>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    FirstLine(HttpDetector),
    /// It may be HTTP/1. Where its bodies end is not known, so each line counts as a field.
    RestOfLine,
    /// The start of a line.
    Name(Name),
    /// After `SM` and a carriage return, with what is missing from a preface. Go takes other spellings of the lines before.
    EndOfPreface(&'static [u8]),
    /// No text of HTTP follows.
    Passed,
}

impl Screen {
    /// For a connection on which the client has sent nothing yet.
    pub fn new(forbidden: Forbidden) -> Self {
        Self {
            forbidden,
            state: State::FirstLine(HttpDetector::new()),
            proxy_header: Some(Vec::new()),
            preface: Some(H2_PREFACE),
            frames: Vec::new(),
        }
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
        while let (Some(header), [byte, rest @ ..]) = (&mut self.proxy_header, bytes) {
            header.push(*byte);
            let parsed = proxy_protocol::parse(header);
            if !self.admits_http(&[*byte]) {
                return false;
            }
            match parsed {
                Ok(Parsed::Incomplete) => {}
                // The sidecar cannot serve such requests, and their caller may send any bytes.
                Ok(Parsed::Complete { .. }) => *self = Self::new(Forbidden::Identities),
                Err(HeaderError::Absent) => self.proxy_header = None,
                // A server may take it anyway, and where it ends is not known.
                Err(HeaderError::Malformed | HeaderError::TooLong) => {
                    (self.proxy_header, self.state) = (None, State::Name(Name::default()));
                }
            }
            bytes = rest;
        }
        self.admits_http(bytes)
    }

    fn admits_http(&mut self, mut bytes: &[u8]) -> bool {
        self.preface = self.preface.and_then(|missing| {
            let count = missing.len().min(bytes.len());
            missing.strip_prefix(&bytes[..count])
        });
        loop {
            let Some((read, has_preface)) = self.read_text(bytes) else { return false };
            if !self.frames.iter_mut().all(|frames| frames.admits(&bytes[..read])) {
                return false;
            }
            if !has_preface {
                return true;
            }
            bytes = &bytes[read..];
            if self.preface.is_some() {
                self.state = State::Passed;
                self.frames.push(Frames::certain());
                continue;
            }
            self.frames.retain(Frames::is_plausible);
            self.frames.push(Frames::default());
            if self.frames.len() > MAX_PREFACES {
                return false;
            }
        }
    }

    /// Reads up to the end of the next preface. Returns the number of bytes, and whether it has found one; `None` if they are forbidden.
    fn read_text(&mut self, all: &[u8]) -> Option<(usize, bool)> {
        let (mut bytes, line_start) = (all, State::Name(Name::default()));
        while let [byte, rest @ ..] = bytes {
            match &mut self.state {
                State::Passed => break,
                State::FirstLine(detector) => match (detector.push_byte(*byte), self.forbidden) {
                    (None, _) => {}
                    (Some(DetectedProtocol::Other | DetectedProtocol::Silent), _) => {
                        self.state = State::Passed;
                    }
                    (Some(DetectedProtocol::Http), Forbidden::Requests) => return None,
                    (Some(DetectedProtocol::Http), Forbidden::Identities) => self.state = State::RestOfLine,
                },
                State::RestOfLine => {
                    let Some(end) = memchr::memchr2(b'\n', b'\r', bytes) else { break };
                    (self.state, bytes) = (line_start, &bytes[end + 1..]);
                    continue;
                }
                State::Name(name) => match (name.bytes(), *byte) {
                    (Some([]), _) if byte.is_ascii_whitespace() => {}
                    (Some(b"sm"), b'\r') => self.state = State::EndOfPreface(b"\n\r\n"),
                    (Some(_), byte) if byte != b':' && !byte.is_ascii_whitespace() => name.push(byte),
                    _ if name.names_caller() => return None,
                    _ => {
                        // This byte may end the line.
                        self.state = State::RestOfLine;
                        continue;
                    }
                },
                State::EndOfPreface([last]) if last == byte => {
                    self.state = line_start;
                    return Some((all.len() - rest.len(), true));
                }
                State::EndOfPreface(missing) => match missing.strip_prefix(&[*byte]) {
                    Some(shorter) => *missing = shorter,
                    None => {
                        self.state = line_start;
                        continue;
                    }
                },
            }
            bytes = rest;
        }
        Some((all.len(), false))
    }
}

#[cfg(test)]
mod tests;
