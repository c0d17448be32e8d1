//! Recognises a body that begins like a request. A server that answers without reading a body, as Python's `http.server`
//! does, reads it next and would run it.

use super::methods::Word;

/// Reads the start of a body, piece by piece.
#[derive(Debug, Default)]
pub struct RequestLine {
    first_word: Word,
}

impl RequestLine {
    /// Reads the next piece. Returns whether the body begins with a method and white space; `None` if that depends on
    /// the next piece. Do not call it again after an answer.
    pub fn feed(&mut self, piece: &[u8]) -> Option<bool> {
        for &byte in piece {
            if byte.is_ascii_alphabetic() && !self.first_word.is_too_long() {
                self.first_word.push(byte);
            } else if !is_space(byte) {
                return Some(false);
            } else if !self.first_word.is_empty() {
                return Some(!self.first_word.method().is_empty());
            }
        }
        None
    }
}

/// Python reads the line as Latin-1, and splits it at all of these.
fn is_space(byte: u8) -> bool {
    matches!(byte, b'\t'..=b'\r' | 0x1c..=b' ' | 0x85 | 0xa0)
}
