//! Keys, revisions and ids of the store.

use std::{borrow::Borrow, fmt, sync::Arc};

use serde::{Deserialize, Serialize};

/// Maximum length of a key, in bytes.
pub const MAX_KEY: usize = 4 * 1024;

/// A key: 1 to [`MAX_KEY`] bytes of UTF-8 without control characters. Keys are ordered by their bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Key(Arc<str>);

/// A text is not a valid key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key must have 1 to {MAX_KEY} bytes of text without control characters")]
pub struct KeyError;

impl Key {
    /// Parses a key.
    ///
    /// # Errors
    /// If `text` is not a valid key.
    pub fn new(text: &str) -> Result<Self, KeyError> {
        let has_valid_length = (1..=MAX_KEY).contains(&text.len());
        if has_valid_length && !text.chars().any(char::is_control) {
            Ok(Self(text.into()))
        } else {
            Err(KeyError)
        }
    }

    /// Returns the key as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Allows lookups and ranges by any text: a prefix need not be a valid key.
impl Borrow<str> for Key {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl TryFrom<String> for Key {
    type Error = KeyError;

    fn try_from(text: String) -> Result<Self, KeyError> {
        Self::new(&text)
    }
}

impl From<Key> for String {
    fn from(key: Key) -> Self {
        key.0.as_ref().to_owned()
    }
}

/// Revision of the store: each command that changes anything creates the next one. 0 is before the first change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(pub u64);

impl fmt::Display for Revision {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Id of a lease: the revision that granted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseId(pub u64);

/// Identifies a write, so that a repeated write is applied only once. `client` is drawn at random once per process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OpId {
    /// Id of the writer.
    pub client: u64,
    /// Number of the write, counted by the writer.
    pub sequence: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_non_empty_bounded_and_has_no_control_characters() {
        assert!(Key::new("routes/web ü").is_ok());
        assert!(Key::new(&"k".repeat(MAX_KEY)).is_ok());
        for text in ["", "a\nb", "a\0", &"k".repeat(MAX_KEY + 1)] {
            assert_eq!(Key::new(text), Err(KeyError));
        }
        let bytes = postcard::to_vec("a\tb").unwrap();
        assert!(postcard::from_bytes::<Key>(&bytes).is_err());
    }
}
