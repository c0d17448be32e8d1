//! Watches what a client sends while it is forwarded as bytes to a program on this machine (ADR 0094). No head or trailer of a
//! request that the program parses names a caller, and all other bytes pass unchanged. So such a field gets another name where it
//! certainly is one, and ends the connection where it may be one. Pure; `filter` has the stream that applies it.

mod http1;
mod http2;
mod name;

use std::borrow::Cow;

use self::{
    http1::{Part, Requests},
    http2::Frames,
    name::{Name, Rename},
};
use super::detect::{DetectedProtocol, HttpDetector};
use crate::message::framing::H2_PREFACE;
use outrigger_net::proxy_protocol::{self, HeaderError, Parsed};

/// Most places in one stream from which on a server might read HTTP/2. Each costs a pass over all later bytes.
const MAX_PREFACES: usize = 16;

/// What must not reach the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forbidden {
    /// Any request: it would bypass the checks for the application.
    Requests,
    /// A field that names a caller, in either version of HTTP.
    Identities,
}

/// Holds no byte back. The bytes before the one that it rejects are at most a head without its end, and
/// without the value of the field.
#[derive(Clone, Debug)]
pub struct Screen {
    forbidden: Forbidden,
    state: State,
    /// All bytes so far, while they may be a PROXY header. A server that expects one reads HTTP after it.
    proxy_header: Option<Vec<u8>>,
    requests: Requests,
    /// What is missing from the preface of HTTP/2; `None` if the client has begun otherwise, or gone on otherwise after a 101.
    preface: Option<&'static [u8]>,
    /// One for each preface. Where the framing of HTTP/1 is unknown, it may as well be a part of a body.
    frames: Vec<Frames>,
}

#[derive(Clone, Copy, Debug)]
enum State {
    FirstLine(HttpDetector),
    /// It may be HTTP/1. Each line counts as a field, unless it is known to be content.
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
            requests: Requests::default(),
            preface: Some(H2_PREFACE),
            frames: Vec::new(),
        }
    }

    /// What it rejects.
    pub fn forbidden(&self) -> Forbidden {
        self.forbidden
    }

    /// Records the next `bytes` of the server, which must not be empty.
    pub fn on_server_data(&mut self, bytes: &[u8]) {
        if let State::FirstLine(detector) = &mut self.state {
            detector.on_server_data();
        }
        self.requests.on_server_data(bytes);
    }

    /// Returns what to forward for the next `bytes` of the client, which is never less. Must not be called again after `None`,
    /// which ends the connection.
    pub fn pass<'a>(&mut self, bytes: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        let (mut position, mut renames) = (0, Vec::new());
        while position < bytes.len() {
            let end = if self.proxy_header.is_some() { position + 1 } else { bytes.len() };
            let (count, part) = self.requests.read(&bytes[position..end]);
            let read = &bytes[position..position + count];
            match part {
                Part::Content => {}
                Part::Tunnel => *self = Self { requests: Requests::in_tunnel(), ..Self::new(self.forbidden) },
                Part::Switch => self.preface = Some(H2_PREFACE),
                Part::Fields | Part::Unknown => self.search(read, part, position, &mut renames)?,
            }
            if let [byte] = read {
                self.read_proxy_header(*byte);
            }
            position += count;
        }
        Some(name::apply(bytes, &renames))
    }

    fn read_proxy_header(&mut self, byte: u8) {
        let Some(header) = &mut self.proxy_header else { return };
        header.push(byte);
        match proxy_protocol::parse(header) {
            Ok(Parsed::Incomplete) => {}
            // The sidecar cannot serve such requests, and their caller may send any bytes.
            Ok(Parsed::Complete { .. }) => *self = Self::new(Forbidden::Identities),
            Err(HeaderError::Absent) => self.proxy_header = None,
            // A server may take it anyway, and where it ends is not known.
            Err(HeaderError::Malformed | HeaderError::TooLong) => {
                (self.proxy_header, self.state) = (None, State::Name(Name::default()));
                self.requests = Requests::unknown();
            }
        }
    }

    /// Adds to `renames`, in which `bytes` start at `position`. `None` if they are forbidden.
    fn search(
        &mut self,
        mut bytes: &[u8],
        part: Part,
        mut position: usize,
        renames: &mut Vec<(usize, Rename)>,
    ) -> Option<()> {
        self.preface = self.preface.and_then(|missing| {
            let count = missing.len().min(bytes.len());
            missing.strip_prefix(&bytes[..count])
        });
        loop {
            let mut rename = |offset, how| renames.push((position + offset, how));
            let (read, has_preface) = self.read_text(bytes, part, &mut rename)?;
            for frames in &mut self.frames {
                frames.read(&bytes[..read], &mut rename)?;
            }
            if !has_preface {
                return Some(());
            }
            (bytes, position) = (&bytes[read..], position + read);
            if self.preface.is_some() {
                self.state = State::Passed;
                self.frames.push(Frames::certain());
                continue;
            }
            self.frames.retain(Frames::is_plausible);
            self.frames.push(Frames::default());
            if self.frames.len() > MAX_PREFACES {
                return None;
            }
        }
    }

    /// Reads up to the end of the next preface. Returns the number of bytes, and whether it has found one; `None` if they are forbidden.
    fn read_text(
        &mut self,
        all: &[u8],
        part: Part,
        rename: &mut impl FnMut(usize, Rename),
    ) -> Option<(usize, bool)> {
        let (mut bytes, line_start) = (all, State::Name(Name::default()));
        while let [byte, rest @ ..] = bytes {
            match &mut self.state {
                State::Passed => break,
                State::FirstLine(detector) => match (detector.push_byte(*byte), self.forbidden) {
                    (None, _) => {}
                    (Some(DetectedProtocol::Other | DetectedProtocol::Silent), _) => {
                        (self.state, self.requests) = (State::Passed, Requests::unknown());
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
                    _ if name.names_caller() && part != Part::Fields => return None,
                    _ => {
                        if name.names_caller() {
                            rename(all.len() - bytes.len(), Rename::Append);
                        }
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
