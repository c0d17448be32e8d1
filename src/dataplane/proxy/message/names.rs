//! Spelling of field names. HTTP/2 and `http::HeaderMap` have them in lower case.

use bytes::Bytes;
use http::{Extensions, HeaderMap, HeaderName};

use outrigger_snapshot::listeners::message::HeaderCase;

/// Field names as the sender of a head spelled them.
#[derive(Clone, Debug, Default)]
pub(crate) struct OriginalNames(HeaderMap<Bytes>);

impl OriginalNames {
    pub(crate) fn add(&mut self, name: &HeaderName, original: Bytes) {
        self.0.append(name.clone(), original);
    }
}

/// How the names of one head are written.
#[derive(Clone, Copy)]
pub(crate) struct HeaderWriter<'a> {
    is_lower: bool,
    original: Option<&'a OriginalNames>,
}

impl<'a> HeaderWriter<'a> {
    /// Returns the spelling for a message whose original names, if known, are in `extensions`.
    pub(crate) fn new(case: HeaderCase, extensions: &'a Extensions) -> Self {
        let original = if case == HeaderCase::Preserve { extensions.get() } else { None };
        Self { is_lower: case == HeaderCase::Lower, original }
    }

    /// Writes all fields.
    pub(crate) fn write_all(self, out: &mut Vec<u8>, headers: &HeaderMap) {
        let Some(original) = self.original else {
            for (name, value) in headers {
                self.write_as(out, None, name.as_str(), value.as_bytes());
            }
            return;
        };
        for name in headers.keys() {
            let mut originals = original.0.get_all(name).iter();
            for value in headers.get_all(name) {
                self.write_as(out, originals.next(), name.as_str(), value.as_bytes());
            }
        }
    }

    fn write_as(self, out: &mut Vec<u8>, original: Option<&Bytes>, name: &str, value: &[u8]) {
        match original {
            Some(original) => out.extend_from_slice(original),
            None if self.is_lower => out.extend_from_slice(name.as_bytes()),
            None => write_title(out, name),
        }
        out.extend_from_slice(b": ");
        out.extend_from_slice(value);
        out.extend_from_slice(b"\r\n");
    }
}

/// Writes `content-type` as `Content-Type`.
fn write_title(out: &mut Vec<u8>, name: &str) {
    let start = out.len();
    out.extend_from_slice(name.as_bytes());
    let mut is_word_start = true;
    for byte in &mut out[start..] {
        if is_word_start {
            byte.make_ascii_uppercase();
        }
        is_word_start = *byte == b'-';
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn header_names_are_written_in_title_lower_or_original_case() {
        let mut headers = HeaderMap::new();
        let mut original = OriginalNames::default();
        for (name, value) in [("x-TWO-words", "1"), ("X-Two-Words", "2"), ("etag", "3")] {
            let parsed = HeaderName::from_bytes(name.as_bytes()).unwrap();
            original.add(&parsed, Bytes::from_static(name.as_bytes()));
            headers.append(parsed, HeaderValue::from_static(value));
        }
        headers.insert("x-new", HeaderValue::from_static("4"));
        let mut extensions = Extensions::new();
        extensions.insert(original);
        let written = |case| {
            let mut out = Vec::new();
            HeaderWriter::new(case, &extensions).write_all(&mut out, &headers);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(written(HeaderCase::Title), "X-Two-Words: 1\r\nX-Two-Words: 2\r\nEtag: 3\r\nX-New: 4\r\n");
        assert_eq!(written(HeaderCase::Lower), "x-two-words: 1\r\nx-two-words: 2\r\netag: 3\r\nx-new: 4\r\n");
        assert_eq!(
            written(HeaderCase::Preserve),
            "x-TWO-words: 1\r\nX-Two-Words: 2\r\netag: 3\r\nX-New: 4\r\n"
        );
    }
}
