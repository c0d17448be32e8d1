//! Characters that change how the text around them is displayed: terminal control characters, bidirectional controls
//! and invisible characters. They are replaced in text from external sources before it is displayed.

use std::{borrow::Cow, fmt::Write as _};

/// Whether a character affects how other text is displayed.
pub fn is_unsafe_char(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        )
}

/// Returns the character to display: itself, a space for a control character, U+FFFD for other misleading ones.
pub fn sanitise_char(character: char) -> char {
    match character {
        control if control.is_control() => ' ',
        other if is_unsafe_char(other) => char::REPLACEMENT_CHARACTER,
        other => other,
    }
}

/// Replaces the misleading characters of a text, but keeps its lines and tabs.
pub fn sanitise_lines(text: &str) -> String {
    text.chars()
        .map(|character| if matches!(character, '\n' | '\t') { character } else { sanitise_char(character) })
        .collect()
}

/// Escapes the misleading characters that a valid JSON document may have in its strings, such as DEL and U+009B. The document
/// keeps its meaning.
pub fn sanitise_json(document: &str) -> Cow<'_, str> {
    // Those below the space are escaped in strings already, so they are white space between values.
    let needs_escape = |character: char| character > ' ' && is_unsafe_char(character);
    if !document.chars().any(needs_escape) {
        return Cow::Borrowed(document);
    }

    let mut escaped = String::with_capacity(document.len());
    for character in document.chars() {
        if needs_escape(character) {
            // All of them have four digits (RFC 8259 §7). Writing to a string cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bidi_overrides_and_invisible_characters_are_replaced() {
        let sanitised = |text: &str| text.chars().map(sanitise_char).collect::<String>();
        assert_eq!(sanitised("a\u{1b}[1m\u{202e}gpj\u{200b}.exe"), "a [1m\u{fffd}gpj\u{fffd}.exe");
        for text in ["Zoë 東京", "👩\u{200d}🚀", "می\u{200c}خواهم"] {
            assert_eq!(sanitised(text), text);
        }
    }
}
