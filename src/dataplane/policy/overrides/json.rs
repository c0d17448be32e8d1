//! Finds `_method` among the keys of a JSON object, where Laravel and Slim look for it. Does not validate: a server takes
//! nothing from a text that is not JSON.

use super::methods::{MethodSet, Word};

#[derive(Debug, Default)]
pub(super) struct Json {
    state: State,
    /// The number of open objects and arrays.
    depth: u32,
    /// The current or the last string.
    word: Word,
    /// Whether the current member of the outermost object is `_method`.
    is_in_override: bool,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    Outside,
    InString,
    AfterBackslash,
    /// In a `\u` escape.
    InCodePoint {
        digits: u8,
        value: u32,
    },
}

impl Json {
    /// Reads the next piece, and returns the methods that it names.
    pub(super) fn feed(&mut self, piece: &[u8]) -> MethodSet {
        let mut named = MethodSet::default();
        for &byte in piece {
            match (self.state, byte) {
                (State::Outside, _) => self.read_structure(byte),
                (State::InString, b'\\') => self.state = State::AfterBackslash,
                (State::InString, b'"') => self.state = State::Outside,
                (State::InString, _) => self.word.push(byte),
                (State::AfterBackslash, b'u') => self.state = State::InCodePoint { digits: 0, value: 0 },
                (State::AfterBackslash, _) => {
                    // No other escape stands for a letter.
                    self.word.push(b'\\');
                    self.state = State::InString;
                }
                (State::InCodePoint { digits, value }, _) => self.read_digit(byte, digits, value),
            }

            if self.is_in_override && matches!(self.state, State::Outside) {
                named |= std::mem::take(&mut self.word).method();
            }
        }

        if self.is_in_override {
            named |= self.word.method();
        }
        named
    }

    fn read_structure(&mut self, byte: u8) {
        match byte {
            b'"' => {
                self.word = Word::default();
                self.state = State::InString;
            }
            b'{' | b'[' => self.depth = self.depth.saturating_add(1),
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            b':' if self.depth == 1 => self.is_in_override = self.word.is("_method"),
            b',' => self.is_in_override = false,
            _ => {}
        }
    }

    fn read_digit(&mut self, byte: u8, digits: u8, value: u32) {
        let value = value * 16 + char::from(byte).to_digit(16).unwrap_or(0);
        if digits < 3 {
            self.state = State::InCodePoint { digits: digits + 1, value };
            return;
        }

        let letter = char::from_u32(value).unwrap_or(char::REPLACEMENT_CHARACTER);
        for encoded in letter.encode_utf8(&mut [0; 4]).bytes() {
            self.word.push(encoded);
        }
        self.state = State::InString;
    }
}
