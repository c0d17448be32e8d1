//! Finds `_method` in a query, or in a form of the same syntax.
//!
//! Servers rewrite names before they compare them. PHP drops leading spaces, turns `.` into `_`, and stops at a NUL. Rack 2
//! and Express drop brackets. So the name of a parameter is its first run of letters, with the byte before it.

use super::methods::{MethodSet, Word};

#[derive(Debug, Default)]
pub(super) struct UrlEncoded {
    state: State,
    escape: Escape,
    word: Word,
    /// Whether the byte before the letters of the name is one that servers read as `_`.
    has_underscore: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Name,
    /// Between the name of an override and its `=`, as in `_method[0]=`.
    AfterName,
    /// In the value of an override.
    Value,
    /// In the rest of a parameter that does not matter.
    Other,
}

/// How much of a percent-escape has been read.
#[derive(Clone, Copy, Debug, Default)]
enum Escape {
    #[default]
    None,
    Percent,
    FirstDigit(u8),
}

impl UrlEncoded {
    /// Reads the next piece, and returns the methods that it names.
    pub(super) fn feed(&mut self, piece: &[u8]) -> MethodSet {
        let mut named = MethodSet::default();
        for &byte in piece {
            if self.state != State::Other || is_separator(byte) {
                named |= self.read(byte);
            }
        }

        // The text may end here.
        if self.state == State::Value {
            named |= self.word.method();
        }
        named
    }

    fn read(&mut self, byte: u8) -> MethodSet {
        let digit = char::from(byte).to_digit(16).map(|digit| digit as u8);
        let mut named = MethodSet::default();

        match (std::mem::take(&mut self.escape), digit) {
            (Escape::Percent, Some(high)) => {
                self.escape = Escape::FirstDigit(high);
                return named;
            }
            (Escape::FirstDigit(high), Some(low)) => return self.read_decoded(high * 16 + low),
            // An invalid escape stays as it is.
            (Escape::Percent | Escape::FirstDigit(_), None) => named = self.read_decoded(b'%'),
            (Escape::None, _) => {}
        }

        match byte {
            b'%' => self.escape = Escape::Percent,
            b'+' => named |= self.read_decoded(b' '),
            b'=' if matches!(self.state, State::Name | State::AfterName) => self.begin_value(),
            // For a server that does not separate at `;`, the name goes on.
            b';' if self.state == State::AfterName => {}
            _ if is_separator(byte) => named |= self.end_parameter(),
            _ => named |= self.read_decoded(byte),
        }
        named
    }

    fn read_decoded(&mut self, byte: u8) -> MethodSet {
        match self.state {
            State::Name if self.word.is_empty() && !byte.is_ascii_alphanumeric() => {
                self.has_underscore = matches!(byte, b'_' | b'.');
            }
            State::Name if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_') => {
                self.word.push(byte);
            }
            State::Name if self.is_override() => self.state = State::AfterName,
            State::Name => self.state = State::Other,
            State::Value if byte > b' ' && byte != b',' => self.word.push(byte),
            State::Value if !self.word.is_empty() => {
                self.state = State::Other;
                return self.word.method();
            }
            // Some servers trim the value.
            State::Value | State::AfterName | State::Other => {}
        }
        MethodSet::default()
    }

    fn is_override(&self) -> bool {
        // ASP.NET takes the name of the header also as that of a parameter.
        (self.has_underscore && self.word.is("method")) || self.word.is("x-http-method-override")
    }

    fn begin_value(&mut self) {
        self.state = if self.is_override() { State::Value } else { State::Other };
        self.word = Word::default();
    }

    fn end_parameter(&mut self) -> MethodSet {
        let ended = std::mem::take(self);
        if ended.state == State::Value { ended.word.method() } else { MethodSet::default() }
    }
}

/// Older servers also separate at `;`.
fn is_separator(byte: u8) -> bool {
    matches!(byte, b'&' | b';')
}
