//! The only file that uses the YAML libraries. saphyr-parser provides the positions, serde_yaml the types of the
//! scalars. Text that both parse differently is rejected.

use std::{borrow::Cow, fmt};

use saphyr_parser::{Event, Marker, Parser, ScalarStyle, Span as SaphyrSpan, StrInput};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::{
    codes,
    diagnostic::shorten,
    report::{Finding, Report, error},
    span::Span,
    surrogates, syntax_help,
    tree::{Content, Entry, Kind, Node, Scalar},
};

/// Maximum nesting; the same limit as in serde_yaml.
const MAX_DEPTH: usize = 128;
/// Maximum number of keys, scalars, lists and mappings in a file. Ten thousand endpoints need a tenth of it.
const MAX_NODES: usize = 500_000;

/// Parses `text` into a tree. Duplicate keys are reported and stay in the tree, in their order.
///
/// # Errors
/// Returns `None`, with the reason in `report`, if there is no usable tree.
pub(super) fn read(text: &str, report: &mut Report) -> Option<Node> {
    let text = &surrogates::replace_pairs(text);
    let mut builder = Builder::new(text);
    let mut root = match builder.document(report) {
        Ok(root) => root,
        Err(finding) => return (*finding).fail(report),
    };
    let deserializer = serde_yaml::Deserializer::from_str(text);
    if let Err(cause) = Resolve(&mut root).deserialize(deserializer) {
        let info = cause.to_string();
        // The error about a control character has no position.
        let control = text.find(|c: char| c.is_control() && !matches!(c, '\t' | '\r' | '\n' | '\u{85}'));
        let at = control.filter(|_| info.contains("control characters"));
        let at =
            at.unwrap_or_else(|| cause.location().map_or(0, |location| location.index().min(text.len())));
        let finding = error(codes::SYNTAX, Span::new(at, at + 1), format!("ambiguous YAML: {info}"));
        let help = syntax_help::for_error(text, at, &info).unwrap_or("quote the values near this position");
        return finding.help(help).fail(report);
    }
    if let Cow::Owned(_) = text {
        surrogates::restore_pairs(&mut root);
    }
    Some(root)
}

/// Returns the type of `text` as an unquoted scalar.
pub(super) fn resolve_plain(text: &str) -> Kind {
    // Other text could contain YAML syntax, which a substitution must not introduce.
    let simple = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '+' | '-');
    if text.is_empty() || !text.chars().all(simple) {
        return Kind::Text;
    }
    let mut node = Node { span: Span::default(), content: scalar(text.to_owned(), true) };
    match Resolve(&mut node).deserialize(serde_yaml::Deserializer::from_str(text)) {
        Ok(()) => match node.content {
            Content::Scalar(scalar) => scalar.kind,
            Content::List(_) | Content::Map(_) => Kind::Text,
        },
        Err(_) => Kind::Text,
    }
}

/// Formats `value` as a YAML document.
pub(super) fn write(value: &serde_json::Value) -> Option<String> {
    serde_yaml::to_string(value).ok()
}

fn scalar(text: String, plain: bool) -> Content {
    Content::Scalar(Scalar { text, kind: Kind::Text, plain, secret: false })
}

/// Builds the tree from the events of saphyr-parser.
struct Builder<'t> {
    text: &'t str,
    events: Parser<'t, StrInput<'t>>,
    /// Byte offset of each character; empty for ASCII, where both are equal.
    offsets: Vec<usize>,
    nodes: usize,
}

type Built<T> = Result<T, Box<Finding>>;

impl<'t> Builder<'t> {
    fn new(text: &'t str) -> Self {
        let offsets =
            if text.is_ascii() { Vec::new() } else { text.char_indices().map(|(at, _)| at).collect() };
        Self { text, events: Parser::new_from_str(text), offsets, nodes: 0 }
    }

    fn document(&mut self, report: &mut Report) -> Built<Node> {
        loop {
            match self.next()? {
                (Event::StreamStart | Event::DocumentStart(_) | Event::Nothing, _) => {}
                (Event::StreamEnd, _) => {
                    return Err(Box::new(
                        error(codes::MISSING_KEY, Span::default(), "the file is empty")
                            .help("config/minimal.yaml is a minimal example"),
                    ));
                }
                (event, span) => {
                    let root = self.node(event, span, 0, report)?;
                    self.end_of_document()?;
                    return Ok(root);
                }
            }
        }
    }

    fn end_of_document(&mut self) -> Built<()> {
        loop {
            match self.next()? {
                (Event::StreamEnd, _) => return Ok(()),
                (Event::DocumentStart(_), span) => {
                    return Err(unsupported(span, "a second document in the same file"));
                }
                _ => {}
            }
        }
    }

    /// Returns the next event with its position in bytes.
    fn next(&mut self) -> Built<(Event<'t>, Span)> {
        match self.events.next_event() {
            Some(Ok((event, SaphyrSpan { start, end }))) => {
                Ok((event, Span::new(self.offset(start.index()), self.offset(end.index()))))
            }
            Some(Err(cause)) => Err(self.syntax_error(*cause.marker(), cause.info())),
            None => Ok((Event::StreamEnd, Span::default())),
        }
    }

    fn syntax_error(&self, marker: Marker, info: &str) -> Box<Finding> {
        let at = self.offset(marker.index());
        let next = self.text.get(at..).and_then(|rest| rest.chars().next()).map_or(at, |c| at + c.len_utf8());
        let finding = error(codes::SYNTAX, Span::new(at, next), format!("not valid YAML: {info}"));
        Box::new(match syntax_help::for_error(self.text, at, info) {
            Some(help) => finding.help(help),
            None => finding,
        })
    }

    /// Returns the span of the scalar without the text after it: saphyr-parser includes what follows a quoted scalar,
    /// such as comments, and the end of a block.
    fn trimmed(&self, span: Span) -> Span {
        let text = self.text.get(span.start..span.end).unwrap_or_default();
        let length = match text.bytes().next() {
            Some(quote @ (b'"' | b'\'')) => quoted_length(text, quote),
            _ => text.trim_end().len(),
        };
        Span::new(span.start, span.start + length)
    }

    fn offset(&self, character: usize) -> usize {
        let known =
            if self.offsets.is_empty() { Some(character) } else { self.offsets.get(character).copied() };
        known.unwrap_or(self.text.len()).min(self.text.len())
    }

    fn node(&mut self, event: Event<'t>, span: Span, depth: usize, report: &mut Report) -> Built<Node> {
        self.nodes += 1;
        if depth > MAX_DEPTH || self.nodes > MAX_NODES {
            let message = format!("more than {MAX_DEPTH} levels or {MAX_NODES} values");
            return Err(Box::new(error(codes::UNREADABLE, span, message)));
        }
        match event {
            Event::Scalar(_, _, anchor, _)
            | Event::SequenceStart(anchor, _)
            | Event::MappingStart(anchor, _)
                if anchor != 0 =>
            {
                Err(Box::new(unsupported(span, "an anchor").note("quote a value that starts with `&`")))
            }
            Event::Scalar(_, _, _, Some(_))
            | Event::SequenceStart(_, Some(_))
            | Event::MappingStart(_, Some(_)) => {
                Err(Box::new(unsupported(span, "a tag").note("quote a value that starts with `!`")))
            }
            Event::Alias(_) => Err(unsupported(span, "an alias")),
            Event::Scalar(text, style, _, _) => {
                // A copy, because the parser reserves much more memory than a short text needs.
                let content = scalar(String::from(&*text), style == ScalarStyle::Plain);
                Ok(Node { span: self.trimmed(span), content })
            }
            Event::SequenceStart(..) => self.list(span, depth, report),
            Event::MappingStart(..) => self.map(span, depth, report),
            _ => Err(Box::new(error(codes::SYNTAX, span, "not valid YAML"))),
        }
    }

    fn list(&mut self, start: Span, depth: usize, report: &mut Report) -> Built<Node> {
        let mut items = Vec::new();
        loop {
            let (event, span) = self.next()?;
            if event == Event::SequenceEnd {
                items.shrink_to_fit();
                let first = items.first().map(|item: &Node| item.span);
                return Ok(Node { span: collection_span(start, span, first), content: Content::List(items) });
            }
            items.push(self.node(event, span, depth + 1, report)?);
        }
    }

    fn map(&mut self, start: Span, depth: usize, report: &mut Report) -> Built<Node> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut seen = std::collections::HashMap::new();
        loop {
            let (event, key_span) = self.next()?;
            let key = match event {
                Event::MappingEnd => {
                    // The tree stays in memory, and most mappings have one or two keys.
                    entries.shrink_to_fit();
                    let first = entries.first().map(|entry| entry.key_span);
                    return Ok(Node {
                        span: collection_span(start, key_span, first),
                        content: Content::Map(entries),
                    });
                }
                Event::Scalar(text, _, 0, None) => String::from(&*text),
                _ => {
                    let finding = unsupported(key_span, "a key that is not plain text");
                    let help = syntax_help::for_error(self.text, key_span.start, "");
                    return Err(Box::new(finding.help(help.unwrap_or("write the value out"))));
                }
            };
            if key == "<<" {
                return Err(unsupported(key_span, "a merge key"));
            }
            if let Some(first) = seen.insert(key.clone(), key_span) {
                error(codes::DUPLICATE_KEY, key_span, format!("duplicate key `{}`", shorten(&key)))
                    .repeated(first)
                    .add_to(report);
            }
            let (event, span) = self.next()?;
            let mut value = self.node(event, span, depth + 1, report)?;
            if value.span.is_empty() {
                value.span = key_span;
            }
            entries.push(Entry { key, key_span, value });
        }
    }
}

/// Returns the length of the quoted scalar at the start of `text`, with quotes.
fn quoted_length(text: &str, quote: u8) -> usize {
    let mut bytes = text.bytes().enumerate().skip(1).peekable();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' if quote == b'"' => {
                bytes.next();
            }
            b'\'' if quote == byte && bytes.peek().is_some_and(|(_, next)| *next == byte) => {
                bytes.next();
            }
            _ if byte == quote => return at + 1,
            _ => {}
        }
    }
    text.len()
}

/// Returns the span of a collection: flow collections include their brackets, block collections are represented by
/// their first element.
fn collection_span(start: Span, end: Span, first: Option<Span>) -> Span {
    if start.is_empty() { first.unwrap_or(start) } else { Span::new(start.start, end.end) }
}

fn unsupported(span: Span, what: &str) -> Box<Finding> {
    Box::new(
        error(codes::UNSUPPORTED_YAML, span, format!("{what} is not supported")).help("write the value out"),
    )
}

/// Walks the tree while serde_yaml parses the text, and records the type of each scalar.
struct Resolve<'n>(&'n mut Node);

impl<'de> DeserializeSeed<'de> for Resolve<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl Resolve<'_> {
    fn scalar<E: Error>(self, kind: Kind) -> Result<(), E> {
        match &mut self.0.content {
            Content::Scalar(scalar) => {
                scalar.kind = kind;
                Ok(())
            }
            Content::List(_) | Content::Map(_) => Err(mismatch()),
        }
    }
}

fn mismatch<E: Error>() -> E {
    E::custom("YAML parsers disagree on the structure")
}

impl<'de> Visitor<'de> for Resolve<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("YAML")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.scalar(Kind::Bool(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.scalar(Kind::Unsigned(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.scalar(Kind::Number(value as f64))
    }

    fn visit_u128<E: Error>(self, value: u128) -> Result<(), E> {
        self.scalar(Kind::Number(value as f64))
    }

    fn visit_i128<E: Error>(self, value: i128) -> Result<(), E> {
        self.scalar(Kind::Number(value as f64))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.scalar(Kind::Number(value))
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.scalar(Kind::Null)
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        match &self.0.content {
            Content::Scalar(scalar) if scalar.text == value => self.scalar(Kind::Text),
            _ => Err(mismatch()),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<(), A::Error> {
        let Content::List(items) = &mut self.0.content else {
            return Err(mismatch());
        };
        for item in items {
            seq.next_element_seed(Resolve(item))?.ok_or_else(mismatch)?;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Content::Map(entries) = &mut self.0.content else {
            return Err(mismatch());
        };
        for entry in entries {
            map.next_key::<IgnoredAny>()?.ok_or_else(mismatch)?;
            map.next_value_seed(Resolve(&mut entry.value))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_quoted_scalar_is_its_closing_quote() {
        assert_eq!(quoted_length(r#""a\"b" # "c""#, b'"'), r#""a\"b""#.len());
        assert_eq!(quoted_length("'it''s' # 'x'", b'\''), "'it''s'".len());
    }

    /// The specification forbids this, but release 0.5 reads it.
    #[test]
    fn a_quoted_list_item_may_continue_without_indentation() {
        let read = read("names:\n  - \"a\n  b\"\n", &mut Report::default());
        assert!(read.is_some());
    }

    #[test]
    fn substituted_text_is_a_number_or_a_truth_value_only_if_yaml_says_so() {
        assert_eq!(resolve_plain("12"), Kind::Unsigned(12));
        assert_eq!(resolve_plain("true"), Kind::Bool(true));
        assert_eq!(resolve_plain("-1"), Kind::Number(-1.0));
        for text in ["", "on", "{a: 1}", "[1]", "- 1", "1 # x", "-", "--- 1"] {
            assert_eq!(resolve_plain(text), Kind::Text, "{text}");
        }
    }
}
