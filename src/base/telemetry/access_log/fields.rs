//! Writes the values of one line. Values from clients cannot leave their field: control characters are escaped.

use std::{
    io::Write as _,
    net::IpAddr,
    time::{Duration, SystemTime},
};

use crate::LogFormat;
use outrigger_types::{EndpointAddress, Tags, is_unsafe_char};

/// Maximum length of a host or path; the rest is replaced by `…`.
const MAX_FIELD: usize = 2048;

/// Writes `"key":value,` or `key=value `, depending on the format.
pub(super) struct Fields<'a> {
    pub(super) line: &'a mut Vec<u8>,
    pub(super) format: LogFormat,
}

impl Fields<'_> {
    /// Replaces the separator after the last field with the end of the line.
    pub(super) fn close(&mut self) {
        self.line.pop_if(|last| *last != b'{');
        self.line.extend_from_slice(match self.format {
            LogFormat::Json => b"}\n",
            LogFormat::Text => b"\n",
        });
    }

    fn key(&mut self, key: &str) {
        match self.format {
            LogFormat::Json => {
                self.line.push(b'"');
                self.line.extend_from_slice(key.as_bytes());
                self.line.extend_from_slice(b"\":");
            }
            LogFormat::Text => {
                self.line.extend_from_slice(key.as_bytes());
                self.line.push(b'=');
            }
        }
    }

    fn end(&mut self) {
        self.line.push(match self.format {
            LogFormat::Json => b',',
            LogFormat::Text => b' ',
        });
    }

    /// Writes a value of visible ASCII without quotes and backslashes. The text format omits empty values.
    pub(super) fn token(&mut self, key: &str, value: &[u8]) {
        match self.format {
            LogFormat::Json => {
                self.key(key);
                self.line.push(b'"');
                self.line.extend_from_slice(value);
                self.line.push(b'"');
            }
            LogFormat::Text if value.is_empty() => return,
            LogFormat::Text => {
                self.key(key);
                self.line.extend_from_slice(value);
            }
        }
        self.end();
    }

    /// Writes a value from outside. The text format quotes it where it would be ambiguous.
    pub(super) fn text(&mut self, key: &str, value: &[u8]) {
        let quoted = match self.format {
            LogFormat::Json => true,
            LogFormat::Text if value.is_empty() => return,
            LogFormat::Text => !value.iter().all(|byte| is_plain(*byte)),
        };
        self.key(key);
        if quoted {
            self.line.push(b'"');
        }
        let truncated = &value[..value.len().min(MAX_FIELD)];
        escape(self.line, truncated);
        if truncated.len() < value.len() {
            self.line.extend_from_slice("…".as_bytes());
        }
        if quoted {
            self.line.push(b'"');
        }
        self.end();
    }

    /// Writes a value from outside; omits it if it is empty.
    pub(super) fn optional_text(&mut self, key: &str, value: &str) {
        if !value.is_empty() {
            self.text(key, value.as_bytes());
        }
    }

    pub(super) fn endpoint(&mut self, key: &str, value: Option<&EndpointAddress>) {
        if let Some(value) = value {
            self.text(key, value.to_string().as_bytes());
        }
    }

    pub(super) fn version(&mut self, key: &str, tags: Option<&Tags>) {
        self.optional_text(key, tags.and_then(Tags::version).unwrap_or_default());
    }

    pub(super) fn address(&mut self, key: &str, value: Option<IpAddr>) {
        let Some(value) = value else { return };
        let mut buffer = [0; 48];
        let mut rest = &mut buffer[..];
        // The longest address has 45 characters.
        let _ = write!(rest, "{value}");
        let length = 48 - rest.len();
        self.token(key, &buffer[..length]);
    }

    pub(super) fn number(&mut self, key: &str, value: Option<u64>) {
        let Some(value) = value else { return };
        self.key(key);
        push_number(self.line, value);
        self.end();
    }

    /// Writes milliseconds with three decimals.
    pub(super) fn millis(&mut self, key: &str, value: Option<Duration>) {
        let Some(micros) = value.map(micros) else { return };
        self.key(key);
        push_number(self.line, micros / 1000);
        self.line.push(b'.');
        push_thousandths(self.line, micros);
        self.end();
    }
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Whether a byte needs neither quotes nor escapes in a text line.
fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\' | b'=')
}

/// Writes `value` as the content of a JSON string. Invalid UTF-8 becomes U+FFFD. Control characters become `\u00XX`,
/// including C1, because terminals interpret them too.
pub(super) fn escape(line: &mut Vec<u8>, value: &[u8]) {
    // The usual case: nothing to escape.
    if value.iter().all(|byte| matches!(byte, 0x20..=0x7e) && !matches!(byte, b'"' | b'\\')) {
        line.extend_from_slice(value);
        return;
    }
    for chunk in value.utf8_chunks() {
        for character in chunk.valid().chars() {
            escape_character(line, character);
        }
        if !chunk.invalid().is_empty() {
            line.extend_from_slice("\u{fffd}".as_bytes());
        }
    }
}

fn escape_character(line: &mut Vec<u8>, character: char) {
    match character {
        '"' => line.extend_from_slice(b"\\\""),
        '\\' => line.extend_from_slice(b"\\\\"),
        '\n' => line.extend_from_slice(b"\\n"),
        '\r' => line.extend_from_slice(b"\\r"),
        '\t' => line.extend_from_slice(b"\\t"),
        other if is_unsafe_char(other) => {
            // Writing into a Vec cannot fail.
            let _ = write!(line, "\\u{:04x}", u32::from(other));
        }
        other => line.extend_from_slice(other.encode_utf8(&mut [0; 4]).as_bytes()),
    }
}

fn push_number(line: &mut Vec<u8>, mut value: u64) {
    // u64::MAX has twenty digits.
    let mut digits = [0; 20];
    let mut at = digits.len();
    loop {
        at -= 1;
        digits[at] = b'0' + (value % 10) as u8;
        value /= 10;
        if value == 0 {
            break;
        }
    }
    line.extend_from_slice(&digits[at..]);
}

/// Writes the last three digits of `value`.
fn push_thousandths(line: &mut Vec<u8>, value: u64) {
    for place in [100, 10, 1] {
        line.push(b'0' + (value / place % 10) as u8);
    }
}

/// Formats timestamps; caches the last second, which most lines share.
#[derive(Debug, Default)]
pub(super) struct TimestampCache {
    second: Option<u64>,
    text: Vec<u8>,
}

impl TimestampCache {
    /// Writes RFC 3339 in UTC with milliseconds. Times before 1970 are written as its first instant.
    pub(super) fn rfc3339(&mut self, at: SystemTime) -> &[u8] {
        let unix = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        if self.second != Some(unix.as_secs()) {
            self.second = Some(unix.as_secs());
            self.text.clear();
            // Only fails after the year 9999.
            let _ = write!(self.text, "{}", humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + unix));
        }
        // The length of "2026-11-22T10:11:12".
        self.text.truncate(19);
        self.text.push(b'.');
        push_thousandths(&mut self.text, u64::from(unix.subsec_millis()));
        self.text.push(b'Z');
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rfc3339(unix_millis: u64) -> String {
        let at = SystemTime::UNIX_EPOCH + Duration::from_millis(unix_millis);
        String::from_utf8(TimestampCache::default().rfc3339(at).to_vec()).unwrap()
    }

    #[test]
    fn instants_are_written_in_utc() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_709_251_199_999, "2024-02-29T23:59:59.999Z"),
            (1_709_251_200_000, "2024-03-01T00:00:00.000Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
            (1_798_761_599_042, "2026-12-31T23:59:59.042Z"),
        ] {
            assert_eq!(rfc3339(millis), text);
        }
    }

    #[test]
    fn a_second_that_was_cached_is_written_like_any_other() {
        let mut clock = TimestampCache::default();
        let second = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        clock.rfc3339(second);
        assert_eq!(clock.rfc3339(second + Duration::from_millis(7)), b"2001-09-09T01:46:40.007Z");
    }

    #[test]
    fn every_day_of_four_centuries_follows_the_one_before() {
        let date = |day: u64| {
            let text = rfc3339(day * 86_400_000);
            let [year, month, day] = [0..4, 5..7, 8..10].map(|part| text[part].parse::<u64>().unwrap());
            (year, month, day)
        };
        let mut previous = date(0);
        for day in 1..146_097 {
            let (y, m, d) = date(day);
            let (py, pm, pd) = previous;
            let follows = (y, m, d) == (py, pm, pd + 1)
                || ((y, m, d) == (py, pm + 1, 1) && pd >= 28)
                || ((y, m, d) == (py + 1, 1, 1) && (pm, pd) == (12, 31));
            assert!(follows, "{previous:?} is followed by {:?}", (y, m, d));
            previous = (y, m, d);
        }
        assert_eq!(previous, (2369, 12, 31));
    }

    #[test]
    fn numbers_have_all_their_digits() {
        for value in [0, 7, 10, 12_345, u64::MAX] {
            let mut line = Vec::new();
            push_number(&mut line, value);
            assert_eq!(String::from_utf8(line).unwrap(), value.to_string());
        }
    }

    proptest! {
        #[test]
        fn escaped_bytes_read_back_as_the_text_they_were(value: Vec<u8>) {
            let mut line = vec![b'"'];
            escape(&mut line, &value);
            line.push(b'"');
            prop_assert!(!line.iter().any(u8::is_ascii_control));
            let read: String = serde_json::from_slice(&line).unwrap();
            prop_assert_eq!(read, String::from_utf8_lossy(&value));
        }

        #[test]
        fn escaped_text_has_no_control_character(value: String) {
            let mut line = Vec::new();
            escape(&mut line, value.as_bytes());
            prop_assert!(!String::from_utf8(line).unwrap().chars().any(char::is_control));
        }
    }
}
