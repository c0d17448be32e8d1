//! JSON format of the log: one object per event, with typed values and lists.

use std::fmt::{self, Debug};

use serde::Serializer as _;
use serde_json::{Map, Value};
use tracing::{
    Event, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields, FormattedFields,
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    registry::{LookupSpan, Scope},
};

/// Length of a timestamp with milliseconds, as in the access log: "2026-11-22T10:11:12.345".
const TIMESTAMP_LEN: usize = 23;

/// Writes an event on one line. `ts` has the format of the access log; `timestamp` is the same time in microseconds.
pub(super) struct JsonLine;

impl<S, N> FormatEvent<S, N> for JsonLine
where
    S: Subscriber + for<'lookup> LookupSpan<'lookup>,
    N: for<'writer> FormatFields<'writer> + 'static,
{
    fn format_event(
        &self,
        ctx: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut now = String::new();
        SystemTime.format_time(&mut Writer::new(&mut now))?;
        let ts = now.get(..TIMESTAMP_LEN).unwrap_or(&now);
        let meta = event.metadata();
        let mut members = Members(vec![
            ("ts", format!("{ts}Z").into()),
            ("timestamp", now.as_str().into()),
            ("level", meta.level().as_str().into()),
        ]);
        event.record(&mut members);
        members.0.push(("target", super::targets::shown(meta.target()).into()));

        // Only libraries create spans.
        let mut spans = Vec::new();
        for span in ctx.event_scope().into_iter().flat_map(Scope::from_root) {
            let extensions = span.extensions();
            let fields = extensions.get::<FormattedFields<N>>().map_or("", |fields| fields.fields.as_str());
            let mut object: Map<String, Value> = serde_json::from_str(fields).unwrap_or_default();
            object.insert("name".to_owned(), span.name().into());
            spans.push(Value::Object(object));
        }
        if !spans.is_empty() {
            members.0.push(("spans", spans.into()));
        }

        let mut line = Vec::new();
        serde_json::Serializer::new(&mut line).collect_map(members.0).map_err(|_| fmt::Error)?;
        writeln!(out, "{}", String::from_utf8_lossy(&line))
    }
}

/// The members of a line. A list keeps them in the order in which people read them.
struct Members(Vec<(&'static str, Value)>);

impl Members {
    fn add(&mut self, field: &Field, value: Value) {
        self.0.push((field.name().trim_start_matches("r#"), value));
    }
}

impl Visit for Members {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = format!("{value:?}");
        let value = parse_list(value, &text).unwrap_or(Value::String(text));
        self.add(field, value);
    }
}

/// Returns the items of a list that was logged with `?`, if `text` is one. A string that looks like a list is not taken
/// for one: it is equal in both forms of `Debug`, a list is not.
fn parse_list(value: &dyn Debug, text: &str) -> Option<Value> {
    let inside = text.strip_prefix('[')?.strip_suffix(']')?;
    if !inside.is_empty() && format!("{value:#?}") == text {
        return None;
    }
    Some(Value::Array(split_items(inside).into_iter().map(parse_item).collect()))
}

/// Splits at commas outside of quotes and brackets.
fn split_items(text: &str) -> Vec<&str> {
    let (mut items, mut begin, mut depth, mut quoted, mut escaped) = (Vec::new(), 0, 0_usize, false, false);
    for (at, character) in text.char_indices() {
        match character {
            _ if escaped => escaped = false,
            '\\' if quoted => escaped = true,
            '"' => quoted = !quoted,
            _ if quoted => {}
            '[' | '(' | '{' => depth += 1,
            ']' | ')' | '}' => depth = depth.saturating_sub(1),
            ',' if depth == 0 => {
                items.push(text[begin..at].trim());
                begin = at + 1;
            }
            _ => {}
        }
    }
    items.push(text[begin..].trim());
    items.retain(|item| !item.is_empty());
    items
}

/// Parses an item as written by `Debug`: a number, quoted text, or anything else as text.
fn parse_item(text: &str) -> Value {
    if let Some(quoted) = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        return Value::String(unescape(quoted));
    }
    serde_json::from_str(text).unwrap_or_else(|_| Value::from(text))
}

/// Reverses `str::escape_debug`.
fn unescape(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut rest = text.chars();
    while let Some(character) = rest.next() {
        if character != '\\' {
            plain.push(character);
            continue;
        }
        match rest.next() {
            Some('n') => plain.push('\n'),
            Some('r') => plain.push('\r'),
            Some('t') => plain.push('\t'),
            Some('0') => plain.push('\0'),
            Some('u') => {
                let code: String = rest.by_ref().skip(1).take_while(|character| *character != '}').collect();
                plain.extend(u32::from_str_radix(&code, 16).ok().and_then(char::from_u32));
            }
            other => plain.extend(other),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(value: &dyn Debug) -> Option<Value> {
        parse_list(value, &format!("{value:?}"))
    }

    #[test]
    fn lists_become_json_arrays_for_any_element_type() {
        let texts = ["a, b", "\"quoted\" \\ [x]", "new\nline\u{1b}\u{202e}", ""];
        assert_eq!(read(&texts), Some(Value::from(texts.to_vec())));
        assert_eq!(read(&[1, 2]), Some(Value::from(vec![1, 2])));
        assert_eq!(read(&[Some((1, "a"))]), Some(Value::from(vec!["Some((1, \"a\"))"])));
        assert_eq!(read(&Vec::<u8>::new()), Some(Value::from(Vec::<u8>::new())));
    }

    #[test]
    fn text_that_looks_like_a_list_is_text() {
        for text in ["[a, b]", "[\"a\"]", "[1]"] {
            assert_eq!(read(&format_args!("{text}")), None);
        }
        assert_eq!(read(&"[1]"), None);
    }
}
