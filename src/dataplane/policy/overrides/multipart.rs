//! Finds `_method` in a multipart form.
//!
//! Servers disagree about boundaries, line ends and quoting, so this does not split the body into parts. It looks for a
//! *suspect*: any text that some server could read as the name `_method`. What follows an empty line after a suspect is
//! a value. A false suspect is harmless, unless that value is nothing but a method.

use super::methods::{MethodSet, Word};

#[derive(Debug, Default)]
pub(super) struct Multipart {
    /// The last bytes, the newest in the lowest place.
    recent: u32,
    /// The last bytes that can count in a name, in their normal form.
    recent_letters: u128,
    /// Whether there was a suspect since the last `\r\n\r\n`, which ends the head of a part for every server.
    has_suspect: bool,
    /// The value that is being read.
    value: Option<Word>,
}

impl Multipart {
    /// Reads the next piece, and returns the methods that it names.
    pub(super) fn feed(&mut self, piece: &[u8]) -> MethodSet {
        let mut named = MethodSet::default();
        for &byte in piece {
            if self.value.is_some() {
                named |= self.read_value(byte);
            }
            self.find_value(byte);
            self.find_suspect(byte);
        }

        // The body may end here.
        if let Some(value) = &self.value {
            named |= value.method();
        }
        named
    }

    fn read_value(&mut self, byte: u8) -> MethodSet {
        let Some(value) = &mut self.value else { return MethodSet::default() };

        // Rack accepts a boundary without a line end before it.
        let is_end = byte < b' ' || byte == b'-';
        match byte {
            // Some servers trim the value.
            b' ' | b'\t' => {}
            b'\r' | b'\n' if value.is_empty() => {}
            _ if is_end || value.is_too_long() => {
                let named = value.method();
                self.value = None;
                return named;
            }
            _ => value.push(byte),
        }
        MethodSet::default()
    }

    fn find_value(&mut self, byte: u8) {
        self.recent = (self.recent << 8) | u32::from(byte);
        if !self.has_suspect {
            return;
        }

        let recent = self.recent.to_be_bytes();
        // PHP needs no `\r`.
        if recent.ends_with(b"\n\n") || recent.ends_with(b"\n\r\n") {
            self.value = Some(Word::default());
            self.has_suspect = &recent != b"\r\n\r\n";
        }
    }

    fn find_suspect(&mut self, byte: u8) {
        let letter = match byte {
            // PHP joins lines, Rack removes backslashes and brackets, and all remove quotes.
            b'\\' | b'"' | b'\'' | b'[' | b']' | b' ' | b'\t'..=b'\r' => return,
            // PHP skips repeated `=`.
            b'=' if self.recent_letters as u8 == b'=' => return,
            b'.' => b'_',
            _ => byte.to_ascii_lowercase(),
        };
        self.recent_letters = (self.recent_letters << 8) | u128::from(letter);

        // Each suspect ends with one of these, and most bytes of a file do not.
        if matches!(letter, b'd' | b'*' | b'?') {
            let recent = self.recent_letters.to_be_bytes();
            self.has_suspect |= SUSPECTS.iter().any(|suspect| recent.ends_with(suspect));
        }
    }
}

/// Rack falls back to `Content-ID`. The last two begin the encoded names of RFC 2231 and RFC 2047, which Tomcat decodes.
const SUSPECTS: [&[u8]; 4] = [b"name=_method", b"-id:_method", b"name*", b"name=?"];
