//! Settings for HTTP messages: spelling of header names, normalisation of requests.

/// Spelling of header field names on HTTP/1. Names are case-insensitive, but some devices and old programs compare them
/// literally.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HeaderCase {
    /// `Content-Type`, but `x-amz-meta-owner` for the keys of object metadata.
    #[default]
    Title,
    /// As the sender spelled them if it uses HTTP/1, too; otherwise like `Title`. Doubles the allocations.
    Preserve,
    /// `content-type`.
    Lower,
}

/// The values of `listeners.http1_codec`, which has no effect: hyper always reads and writes HTTP/1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Http1Codec {
    /// `hyper`.
    #[default]
    Hyper,
    /// `builtin`.
    Builtin,
}

/// Handling of well-formed requests that servers interpret differently. It is applied before any decision, so that the
/// forwarded request is the one that was checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Normalisation {
    /// `%2f` and `%5c` in a path.
    pub escaped_slashes: EscapedSlashes,
    /// Whether to merge adjacent slashes.
    pub merge_slashes: bool,
    /// `_` in field names.
    pub underscores: Underscores,
}

impl Normalisation {
    /// Whether a setting asks for all paths to be normalised, even those that no rule or route reads.
    #[must_use]
    pub fn applies_to_all_paths(&self) -> bool {
        self.merge_slashes || self.escaped_slashes != EscapedSlashes::Keep
    }
}

/// Handling of `%2f` and `%5c` in a path. Normalisation always rejects a path in which they hide a `..` segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EscapedSlashes {
    /// Keep them unchanged.
    #[default]
    Keep,
    /// Decode them to `/`.
    Unescape,
    /// Reject the request.
    Reject,
}

/// Handling of fields with `_` in their name, which CGI and similar interfaces cannot distinguish from `-`. Fields that
/// could be confused with one that only sidecars may set are always removed. For `SCRIPT_NAME`, see `policy::overrides`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Underscores {
    /// Forward them.
    #[default]
    Allow,
    /// Remove them.
    Drop,
    /// Reject the request.
    Reject,
}
