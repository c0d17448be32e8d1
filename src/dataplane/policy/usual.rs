//! Remembers which kinds of requests a service answers promptly. An endpoint that leaves such a request unanswered has
//! stalled, whereas any other request may be a long poll, a report or a quiet stream.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use http::{Method, Uri};

/// An answer within this time is prompt.
pub const PROMPT: Duration = Duration::from_secs(1);
const SLOTS: usize = 64;
/// Only this many bytes of a path or a query are read.
const MAX_BYTES: usize = 96;
/// Each prompt answer earns its kind one credit, up to this many. A kind with credit is usual.
const MAX_CREDIT: i16 = 200;
/// What a late answer costs. It may be the fault of its endpoint.
const LATE_COST: i16 = 30;
/// New names below a path are usual when this many of them were answered promptly.
const PARENT_CREDIT: i16 = 20;

/// How long an answer took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Less than [`PROMPT`].
    Prompt,
    /// Longer.
    Late,
    /// Longer, while its endpoint answered a later request. So the request has waited for something, like a long poll.
    Overtaken,
}

/// Hashes of the method, the path and the names in the query. Segments with a digit are left out, because they are IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestKind {
    exact: Key,
    /// Without the last segment, which may be a name such as that of an article. `None` for a path with one segment.
    parent: Option<Key>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Key(u32);

impl RequestKind {
    /// The kind of all TCP connections and uploads.
    pub const CONNECTION: Self = Self::from_key(1);

    /// Returns the kind that has this [`Self::key`].
    pub(crate) const fn from_key(key: u32) -> Self {
        Self { exact: Key(key), parent: None }
    }

    /// A number that differs between kinds.
    pub(crate) const fn key(self) -> u32 {
        self.exact.0
    }

    /// Returns the kind of a request.
    #[inline]
    pub fn of(method: &Method, target: &Uri) -> Self {
        let mix = |hash: u32, byte: u8| hash.wrapping_mul(33) ^ u32::from(byte);
        let mut hash = method.as_str().bytes().fold(0, mix);
        let (mut before_segment, mut is_id, mut segments) = (hash, false, 0);
        for byte in target.path().bytes().take(MAX_BYTES) {
            if byte == b'/' {
                hash = mix(hash, byte);
                (before_segment, is_id, segments) = (hash, false, segments + 1);
            } else {
                is_id |= byte.is_ascii_digit();
                hash = if is_id { before_segment } else { mix(hash, byte) };
            }
        }
        let (mut parent, mut is_value) = (mix(before_segment, b'*'), false);
        for byte in target.query().unwrap_or_default().bytes().take(MAX_BYTES) {
            is_value = byte != b'&' && (is_value || byte == b'=');
            if !is_value {
                (hash, parent) = (mix(hash, byte), mix(parent, byte));
            }
        }
        let key = |hash: u32| Key(hash.wrapping_mul(0x9e37_79b9));
        Self { exact: key(hash), parent: (segments > 1).then(|| key(parent)) }
    }
}

impl Key {
    const fn slot(self) -> usize {
        (self.0 >> 26) as usize % SLOTS
    }

    /// Never zero, which marks an empty slot.
    const fn fingerprint(self) -> u32 {
        (self.0 >> 10) & 0xffff | 1
    }
}

/// The credit of each kind, below its fingerprint. A kind displaces another one with the same slot. Workers that race may
/// lose a credit.
#[derive(Debug)]
pub struct UsualRequests([AtomicU32; SLOTS]);

impl Default for UsualRequests {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU32::new(0)))
    }
}

impl UsualRequests {
    /// Whether nearly all recent answers to such a request were prompt.
    #[inline]
    pub fn contains(&self, kind: RequestKind) -> bool {
        self.credit(kind.exact).map_or_else(|| self.has_usual_parent(kind), |credit| credit > 0)
    }

    /// Records an answer.
    #[inline]
    pub fn observe(&self, kind: RequestKind, pace: Pace) {
        if self.credit(kind.exact).is_none()
            && let Some(parent) = kind.parent
        {
            self.update(parent, pace);
            // Endless new names would displace all other kinds.
            if pace == Pace::Prompt && self.has_usual_parent(kind) {
                return;
            }
        }
        self.update(kind.exact, pace);
    }

    fn has_usual_parent(&self, kind: RequestKind) -> bool {
        kind.parent.and_then(|parent| self.credit(parent)).is_some_and(|credit| credit >= PARENT_CREDIT)
    }

    #[inline]
    fn credit(&self, key: Key) -> Option<i16> {
        let slot = self.0[key.slot()].load(Relaxed);
        (slot >> 16 == key.fingerprint()).then_some(slot as i16)
    }

    #[inline]
    fn update(&self, key: Key, pace: Pace) {
        let known = self.credit(key);
        let credit = match (pace, known.unwrap_or(0)) {
            (Pace::Prompt, credit) => (credit + 1).min(MAX_CREDIT),
            (Pace::Late, credit) => (credit - LATE_COST).max(credit.min(-LATE_COST)),
            (Pace::Overtaken, _) => -MAX_CREDIT,
        };
        if known != Some(credit) {
            self.0[key.slot()].store(key.fingerprint() << 16 | u32::from(credit as u16), Relaxed);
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
    fn a_long_poll_that_often_has_news_at_once_is_not_usual() {
        for late in [Pace::Late, Pace::Overtaken] {
            let usual = UsualRequests::default();
            for _ in 0..50 {
                [late]
                    .into_iter()
                    .chain([Pace::Prompt; 9])
                    .for_each(|pace| usual.observe(get("/poll"), pace));
                assert!(!usual.contains(get("/poll")));
            }
        }
    }

    #[test]
    fn a_few_late_answers_of_one_endpoint_leave_a_kind_usual() {
        let usual = UsualRequests::default();
        assert!(!usual.contains(get("/")));
        [Pace::Prompt; 200].into_iter().chain([Pace::Late; 5]).for_each(|pace| usual.observe(get("/"), pace));
        assert!(usual.contains(get("/")));
    }

    #[test]
    fn new_names_below_a_path_become_usual_together() {
        let usual = UsualRequests::default();
        ('a'..='z').for_each(|name| usual.observe(get(&format!("/wiki/{name}")), Pace::Prompt));
        assert!(usual.contains(get("/wiki/new")) && !usual.contains(get("/poll")));
        usual.observe(get("/wiki/changes"), Pace::Overtaken);
        assert!(!usual.contains(get("/wiki/changes")));
    }
}
