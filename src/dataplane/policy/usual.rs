//! Remembers which kinds of requests a service answers promptly. An endpoint that leaves such a request unanswered has
//! stalled, whereas any other request may be a long poll, a report or a quiet stream.

use std::{
    sync::atomic::{AtomicU16, Ordering::Relaxed},
    time::Duration,
};

use http::{Method, Uri};

/// An answer within this time is prompt.
pub const PROMPT: Duration = Duration::from_secs(1);
const SLOTS: usize = 64;
/// Only this many bytes of a path or a query are read.
const MAX_BYTES: usize = 96;

/// A hash of the method, the path and the names in the query. Segments with a digit are left out, because they are IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestKind(u32);

impl RequestKind {
    /// Returns the kind of a request.
    #[inline]
    pub fn of(method: &Method, target: &Uri) -> Self {
        let mix = |hash: u32, byte: u8| hash.wrapping_mul(33) ^ u32::from(byte);
        let mut hash = method.as_str().bytes().fold(0, mix);
        let (mut before_segment, mut is_id) = (hash, false);
        for byte in target.path().bytes().take(MAX_BYTES) {
            if byte == b'/' {
                hash = mix(hash, byte);
                (before_segment, is_id) = (hash, false);
            } else {
                is_id |= byte.is_ascii_digit();
                hash = if is_id { before_segment } else { mix(hash, byte) };
            }
        }
        let mut is_value = false;
        for byte in target.query().unwrap_or_default().bytes().take(MAX_BYTES) {
            is_value = byte != b'&' && (is_value || byte == b'=');
            if !is_value {
                hash = mix(hash, byte);
            }
        }
        Self(hash.wrapping_mul(0x9e37_79b9))
    }

    const fn slot(self) -> usize {
        (self.0 >> 26) as usize % SLOTS
    }

    /// Never zero, which marks an empty slot.
    const fn fingerprint(self) -> u16 {
        (self.0 >> 10) as u16 | 1
    }
}

/// The kinds whose last answer was prompt. A kind displaces another one with the same slot.
#[derive(Debug)]
pub struct UsualRequests([AtomicU16; SLOTS]);

impl Default for UsualRequests {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU16::new(0)))
    }
}

impl UsualRequests {
    /// Whether the last answer to such a request was prompt.
    #[inline]
    pub fn contains(&self, kind: RequestKind) -> bool {
        self.0[kind.slot()].load(Relaxed) == kind.fingerprint()
    }

    /// Records how long an answer took.
    #[inline]
    pub fn observe(&self, kind: RequestKind, latency: Duration) {
        let is_prompt = latency < PROMPT;
        if is_prompt != self.contains(kind) {
            self.0[kind.slot()].store(if is_prompt { kind.fingerprint() } else { 0 }, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(target: &str) -> RequestKind {
        RequestKind::of(&Method::GET, &target.parse().unwrap())
    }

    #[test]
    fn ids_and_values_do_not_change_the_kind_of_a_request() {
        assert_eq!(get("/users/17/orders?page=1"), get("/users/a8f3/orders?page=last"));
        assert_ne!(get("/users/17/orders"), get("/users/17/events"));
        assert_ne!(get("/pods"), get("/pods?watch=true"));
        assert_ne!(get("/pods"), RequestKind::of(&Method::POST, &Uri::from_static("/pods")));
    }

    #[test]
    fn a_kind_is_usual_while_its_last_answer_was_prompt() {
        let usual = UsualRequests::default();
        assert!(!usual.contains(get("/")));
        usual.observe(get("/"), Duration::from_millis(5));
        usual.observe(get("/poll"), Duration::from_secs(20));
        assert!(usual.contains(get("/")) && !usual.contains(get("/poll")));
        usual.observe(get("/"), Duration::from_secs(2));
        assert!(!usual.contains(get("/")));
    }
}
