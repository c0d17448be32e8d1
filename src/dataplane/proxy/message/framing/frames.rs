//! Flood protection for HTTP/2: monitors the frames of a connection outside of the codec. Frames that cost work but
//! carry no data are charged to a budget, and exceeding it counts as a flood. The codec has its own limits for memory;
//! this one is for CPU time. Pure.
//!
//! Budgets are used instead of fixed rates, because real clients send bursts. The frames of a request earn the control
//! frames that it needs (a WINDOW_UPDATE for each DATA, a PING to measure the path), as in Envoy.

use std::time::Duration;

use outrigger_types::{Mono, text_enum};

/// Control frames that a connection may send before it has earned any.
const CONTROL_BURST: u32 = 1000;
/// Control frames per second that need not be earned.
const CONTROL_PER_SECOND: u32 = 100;
/// Earned by HEADERS in either direction.
const EARNED_BY_HEADERS: u32 = 4;
/// Earned by DATA that we send: each may cause window updates and a PING.
const EARNED_BY_DATA_SENT: u32 = 10;
/// Earned by received DATA with content.
const EARNED_BY_DATA: u32 = 1;

/// Streams of a connection that may be reset, by the peer or because of its errors, regardless of its requests.
const RESET_BURST: u32 = 200;
/// Resets per second that need not be earned. Above it, one request in [`REQUESTS_PER_RESET`] may be reset.
const RESETS_PER_SECOND: u32 = 20;
/// Envoy's rule: a connection with more than half of its streams reset is an attack.
const REQUESTS_PER_RESET: u32 = 2;
/// A stream that was answered, or open for this long, may be reset for free: its client has waited like any other.
const SETTLED_AFTER: Duration = Duration::from_millis(500);
/// Maximum number of such resets that a connection saves up: above the highest limit of its streams.
const MAX_SAVED_RESETS: u32 = 10_000;

/// Length of a frame header.
pub(crate) const HEADER_LEN: usize = 9;
/// Bytes of a payload that are read: an error code.
const PEEK_LEN: usize = 4;
/// Length of the client's connection preface.
const PREFACE_LEN: u32 = 24;

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
const PING: u8 = 6;
pub(crate) const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

const FLAG_ACK: u8 = 1;
pub(crate) const FLAG_END_STREAM: u8 = 1;
const FLAG_PADDED: u8 = 8;

text_enum! {
    /// The kind of a flood. `as_str` returns the value of the metric label `reason`.
    #[derive(Hash)]
    pub enum Flood {
        /// RST_STREAM, or errors that cause us to send it.
        Resets = "h2_reset_flood",
        /// PING.
        Pings = "h2_ping_flood",
        /// SETTINGS.
        Settings = "h2_settings_flood",
        /// PRIORITY.
        Priorities = "h2_priority_flood",
        /// WINDOW_UPDATE.
        Windows = "h2_window_update_flood",
        /// CONTINUATION.
        Continuations = "h2_continuation_flood",
        /// DATA or HEADERS without content.
        Empty = "h2_empty_frame_flood",
        /// Frames of unknown types.
        Unknown = "h2_unknown_frame_flood",
    }
}

/// Our role on the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The peer is a client: it starts with the preface.
    Server,
    /// The peer is an endpoint.
    Client,
}

/// Frame statistics of one connection, in both directions.
#[derive(Debug)]
pub struct FloodDetector {
    received: Cursor,
    sent: Cursor,
    control: Budget,
    resets: Budget,
    /// Requests since the last one that earned a reset.
    requests: u32,
    last_stream: u32,
    /// Free resets of any stream: one for each response, and two for each request of a sidecar.
    earned_resets: u32,
    is_sidecar: bool,
    settled: Settled,
}

/// The streams that were opened at least [`SETTLED_AFTER`] ago.
#[derive(Debug)]
struct Settled {
    up_to: u32,
    /// The last stream at the start of the current period, and that time.
    period: (u32, Mono),
    /// Free resets of such streams: one for each request.
    resets: u32,
}

impl Settled {
    /// Must be called before each frame that opens or resets a stream.
    fn advance(&mut self, last_stream: u32, now: Mono) {
        let (at_start, started) = self.period;
        let elapsed = now.since(started);
        if elapsed >= SETTLED_AFTER {
            self.up_to = if elapsed >= 2 * SETTLED_AFTER { last_stream } else { at_start };
            self.period = (last_stream, now);
        }
    }
}

fn save(tokens: &mut u32, count: u32) {
    *tokens = (*tokens + count).min(MAX_SAVED_RESETS);
}

fn spend(tokens: &mut u32) -> bool {
    tokens.checked_sub(1).map(|left| *tokens = left).is_some()
}

impl FloodDetector {
    /// Creates the statistics of a new connection.
    pub fn new(role: Role, now: Mono) -> Self {
        Self {
            received: Cursor::receiving(role),
            sent: Cursor::receiving(if role == Role::Server { Role::Client } else { Role::Server }),
            control: Budget::new(CONTROL_BURST, CONTROL_PER_SECOND, now),
            resets: Budget::new(RESET_BURST, RESETS_PER_SECOND, now),
            requests: 0,
            last_stream: 0,
            earned_resets: 0,
            is_sidecar: false,
            settled: Settled { up_to: 0, period: (0, now), resets: 0 },
        }
    }

    /// Lets the peer reset all its streams. The first read is checked before this is known.
    pub(super) fn expect_sidecar(&mut self) {
        (self.is_sidecar, self.earned_resets) = (true, MAX_SAVED_RESETS);
    }

    /// Checks bytes received from the peer.
    ///
    /// # Errors
    /// The first budget that was exceeded. The connection should be closed.
    pub fn received(&mut self, mut bytes: &[u8], now: Mono) -> Result<(), Flood> {
        let mut result = Ok(());
        while let Some(frame) = self.received.next(&mut bytes) {
            if matches!(frame.kind, HEADERS | RST_STREAM) {
                self.settled.advance(self.last_stream, now);
            }
            // Other frames can name streams that were never opened.
            if frame.kind == HEADERS {
                self.last_stream = self.last_stream.max(frame.stream);
            }
            let charged = match frame.kind {
                RST_STREAM if frame.stream <= self.settled.up_to && spend(&mut self.settled.resets) => Ok(()),
                RST_STREAM if spend(&mut self.earned_resets) => Ok(()),
                RST_STREAM => self.resets.charge(now, Flood::Resets),
                HEADERS if frame.length > 0 => {
                    self.control.earn(EARNED_BY_HEADERS);
                    save(&mut self.settled.resets, 1);
                    save(&mut self.earned_resets, if self.is_sidecar { 2 } else { 0 });
                    self.requests = (self.requests + 1) % REQUESTS_PER_RESET;
                    self.resets.earn(u32::from(self.requests == 0));
                    Ok(())
                }
                DATA if frame.has_content() => {
                    self.control.earn(EARNED_BY_DATA);
                    Ok(())
                }
                DATA if frame.flags & FLAG_END_STREAM != 0 => Ok(()),
                SETTINGS | PING if frame.flags & FLAG_ACK != 0 => Ok(()),
                kind => self.control.charge(now, flood_kind(kind)),
            };
            result = result.and(charged);
        }
        result
    }

    /// Checks bytes written to the peer.
    ///
    /// # Errors
    /// If the peer causes too many stream errors. Each costs as much as a reset by the peer, and a limit on those alone
    /// would not prevent them ("MadeYouReset").
    pub fn sent(&mut self, mut bytes: &[u8], now: Mono) -> Result<(), Flood> {
        let mut result = Ok(());
        while let Some(frame) = self.sent.next(&mut bytes) {
            match frame.kind {
                RST_STREAM if frame.is_peer_error() && !spend(&mut self.earned_resets) => {
                    result = result.and(self.resets.charge(now, Flood::Resets));
                }
                HEADERS => {
                    self.control.earn(EARNED_BY_HEADERS);
                    save(&mut self.earned_resets, 1);
                }
                DATA => self.control.earn(EARNED_BY_DATA_SENT),
                _ => {}
            }
        }
        result
    }

    /// Returns a GOAWAY with ENHANCE_YOUR_CALM, if it would not interrupt a partly written frame.
    pub fn goaway_frame(&self) -> Option<[u8; HEADER_LEN + 8]> {
        const ENHANCE_YOUR_CALM: u8 = 11;
        self.sent.is_between_frames().then(|| {
            let [a, b, c, d] = self.last_stream.to_be_bytes();
            // Length 8, type 7, no flags, stream 0; then the last stream and the error code.
            [0, 0, 8, 7, 0, 0, 0, 0, 0, a, b, c, d, 0, 0, 0, ENHANCE_YOUR_CALM]
        })
    }
}

const fn flood_kind(kind: u8) -> Flood {
    match kind {
        DATA | HEADERS => Flood::Empty,
        PRIORITY => Flood::Priorities,
        SETTINGS => Flood::Settings,
        PING => Flood::Pings,
        WINDOW_UPDATE => Flood::Windows,
        CONTINUATION => Flood::Continuations,
        _ => Flood::Unknown,
    }
}

/// The relevant parts of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) length: u32,
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    /// The first bytes of the payload.
    pub(crate) peek: [u8; PEEK_LEN],
}

impl FrameHeader {
    fn has_content(&self) -> bool {
        if self.flags & FLAG_PADDED == 0 {
            return self.length > 0;
        }
        // One byte for the padding length, and the padding itself.
        self.length > 1 + u32::from(self.peek[0])
    }

    fn is_peer_error(&self) -> bool {
        // PROTOCOL_ERROR, FLOW_CONTROL_ERROR, STREAM_CLOSED, FRAME_SIZE_ERROR.
        matches!(u32::from_be_bytes(self.peek), 1 | 3 | 5 | 6)
    }
}

/// Position in the frames of one direction.
#[derive(Debug)]
pub(crate) struct Cursor {
    /// Header and first payload bytes of the current frame.
    buffer: [u8; HEADER_LEN + PEEK_LEN],
    filled: usize,
    /// Bytes to skip before the next frame.
    skip: u32,
}

impl Cursor {
    /// Starts at the first byte that a connection with this role receives.
    pub(crate) const fn receiving(role: Role) -> Self {
        Self::skipping(if matches!(role, Role::Server) { PREFACE_LEN } else { 0 })
    }

    const fn skipping(skip: u32) -> Self {
        Self { buffer: [0; HEADER_LEN + PEEK_LEN], filled: 0, skip }
    }

    const fn is_between_frames(&self) -> bool {
        self.filled == 0 && self.skip == 0
    }

    /// Parses `bytes` up to the next frame; returns `None` at their end.
    pub(crate) fn next(&mut self, bytes: &mut &[u8]) -> Option<FrameHeader> {
        let skipped = bytes.len().min(self.skip as usize);
        *bytes = &bytes[skipped..];
        self.skip -= u32::try_from(skipped).unwrap_or(self.skip);
        // Most frames begin in one piece, and have all bytes for `peek`.
        if self.filled == 0
            && let Some((start, rest)) = bytes.split_first_chunk()
        {
            self.buffer = *start;
            if self.length() as usize >= PEEK_LEN {
                *bytes = rest;
                return Some(self.take());
            }
            self.buffer = [0; HEADER_LEN + PEEK_LEN];
        }
        loop {
            let needed = if self.filled < HEADER_LEN {
                HEADER_LEN
            } else {
                HEADER_LEN + PEEK_LEN.min(self.length() as usize)
            };
            if self.filled >= HEADER_LEN && self.filled == needed {
                return Some(self.take());
            }
            let count = bytes.len().min(needed - self.filled);
            if count == 0 {
                return None;
            }
            self.buffer[self.filled..self.filled + count].copy_from_slice(&bytes[..count]);
            self.filled += count;
            *bytes = &bytes[count..];
        }
    }

    fn length(&self) -> u32 {
        u32::from_be_bytes([0, self.buffer[0], self.buffer[1], self.buffer[2]])
    }

    fn take(&mut self) -> FrameHeader {
        let s = &self.buffer;
        let length = self.length();
        let frame = FrameHeader {
            length,
            kind: s[3],
            flags: s[4],
            stream: u32::from_be_bytes([s[5] & 0x7f, s[6], s[7], s[8]]),
            peek: [s[9], s[10], s[11], s[12]],
        };
        *self = Self::skipping(length - length.min(PEEK_LEN as u32));
        frame
    }
}

/// A token bucket. It is refilled over time and by earnings, up to its burst.
#[derive(Debug)]
struct Budget {
    tokens: u32,
    burst: u32,
    per_second: u32,
    refilled_at: Mono,
}

impl Budget {
    const fn new(burst: u32, per_second: u32, now: Mono) -> Self {
        Self { tokens: burst, burst, per_second, refilled_at: now }
    }

    fn earn(&mut self, count: u32) {
        self.tokens = self.tokens.saturating_add(count).min(self.burst);
    }

    /// Takes one token. If there is none, the peer causes a `flood`.
    fn charge(&mut self, now: Mono, flood: Flood) -> Result<(), Flood> {
        if self.tokens == 0 {
            let millis = u32::try_from(now.since(self.refilled_at).as_millis()).unwrap_or(u32::MAX);
            let refill = millis.saturating_mul(self.per_second) / 1000;
            if refill == 0 {
                return Err(flood);
            }
            self.refilled_at = now;
            self.earn(refill);
        }
        self.tokens -= 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
