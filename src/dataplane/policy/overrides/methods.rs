//! The methods that a request can name, and the words that spell them.

use std::ops::BitOrAssign;

use http::Method;

/// A set of the methods that frameworks dispatch on. Other words name no method: an application may use a parameter
/// `_method` for something else.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MethodSet(u64);

impl MethodSet {
    /// Returns the set with only `method`; it is empty for an unknown one.
    pub fn of(method: &Method) -> Self {
        Self::named(method.as_str())
    }

    /// Whether it has no method.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns its methods that are not in `other`.
    #[must_use]
    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns its methods.
    pub fn methods(self) -> impl Iterator<Item = Method> {
        let members = METHODS.iter().enumerate().filter(move |(index, _)| self.0 & (1 << index) != 0);
        members.filter_map(|(_, name)| Method::from_bytes(name.as_bytes()).ok())
    }

    fn named(name: &str) -> Self {
        let index = METHODS.iter().position(|known| known.eq_ignore_ascii_case(name));
        Self(index.map_or(0, |index| 1 << index))
    }
}

impl BitOrAssign for MethodSet {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

/// A name or a value that arrives byte by byte. One that is too long to matter equals nothing.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Word {
    bytes: [u8; MAX_WORD],
    /// Above `MAX_WORD` if bytes were dropped.
    length: usize,
}

impl Word {
    pub(super) fn of(bytes: &[u8]) -> Self {
        let mut word = Self::default();
        for byte in bytes.iter().take(MAX_WORD + 1) {
            word.push(*byte);
        }
        word
    }

    pub(super) fn push(&mut self, byte: u8) {
        if let Some(place) = self.bytes.get_mut(self.length) {
            *place = byte;
        }
        self.length = (self.length + 1).min(MAX_WORD + 1);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.length == 0
    }

    pub(super) fn is_too_long(&self) -> bool {
        self.length > MAX_WORD
    }

    /// Whether it is `text`, in any case.
    pub(super) fn is(&self, text: &str) -> bool {
        self.text().is_some_and(|own| own.eq_ignore_ascii_case(text))
    }

    /// Returns the method that it spells, if any.
    pub(super) fn method(&self) -> MethodSet {
        match self.text() {
            None => MethodSet::default(),
            Some(text) if text.is_ascii() => MethodSet::named(text),
            // Ruby, Java and JavaScript convert by Unicode's rules, which make `POST` of `poſt`.
            Some(text) => MethodSet::named(&text.to_uppercase()),
        }
    }

    fn text(&self) -> Option<&str> {
        str::from_utf8(self.bytes.get(..self.length)?).ok()
    }
}

/// Enough for each method, and for `x-http-method-override`.
const MAX_WORD: usize = 24;

/// Those of HTTP, of WebDAV, and of caches.
const METHODS: [&str; 35] = [
    "GET",
    "HEAD",
    "POST",
    "PUT",
    "PATCH",
    "DELETE",
    "OPTIONS",
    "TRACE",
    "CONNECT",
    "QUERY",
    "LINK",
    "UNLINK",
    "PURGE",
    "BAN",
    "ACL",
    "BIND",
    "CHECKOUT",
    "COPY",
    "LOCK",
    "MERGE",
    "MKACTIVITY",
    "MKCALENDAR",
    "MKCOL",
    "MOVE",
    "NOTIFY",
    "PROPFIND",
    "PROPPATCH",
    "REBIND",
    "REPORT",
    "SEARCH",
    "SOURCE",
    "SUBSCRIBE",
    "UNBIND",
    "UNLOCK",
    "UNSUBSCRIBE",
];
