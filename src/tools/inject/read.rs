//! Reads one document as kubectl does. Aliases and merge keys are expanded, so that a change reaches only one place.

use std::{collections::HashMap, fmt};

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput, Tag};
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::{
    lenient::repair,
    node::{Node, is_word},
    write::quoted,
};

#[derive(Debug)]
pub(crate) struct SyntaxError {
    /// In the document, from 1.
    pub(crate) line: usize,
    pub(crate) message: String,
}

/// Null if `text` has only comments.
pub(crate) fn yaml(text: &str) -> Result<Node, SyntaxError> {
    // kubectl ends the last line too, which matters for a block scalar.
    let text = format!("{}\n", text.strip_suffix('\n').unwrap_or(text));
    strict(&text).or_else(|error| repair(&text).map_or(Err(error), |repaired| strict(&repaired)))
}

fn strict(text: &str) -> Result<Node, SyntaxError> {
    let mut reader =
        Reader { parser: Parser::new_from_str(text), line: 1, anchors: HashMap::new(), copied: 0 };
    // The parser would take it for the end.
    if let Some((before, _)) = text.split_once('\0') {
        reader.line += before.matches('\n').count();
        return Err(reader.error("a zero byte"));
    }
    let mut root = None;
    loop {
        match reader.next()? {
            Event::StreamEnd => return Ok(root.unwrap_or(Node::NULL)),
            Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd => {}
            event if root.is_none() => root = Some(reader.node(event, 0)?),
            _ => return Err(reader.error("a second document needs a line with `---`")),
        }
    }
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    line: usize,
    anchors: HashMap<usize, Node>,
    /// Bytes that anchors and aliases have added.
    copied: usize,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<Event<'a>, SyntaxError> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => {
                self.line = span.start.line();
                Ok(event)
            }
            Some(Err(error)) => {
                Err(SyntaxError { line: error.marker().line(), message: error.info().to_owned() })
            }
            None => Err(self.error("unexpected end")),
        }
    }

    fn node(&mut self, event: Event<'_>, depth: usize) -> Result<Node, SyntaxError> {
        if depth > MAX_DEPTH {
            return Err(self.error("too deeply nested"));
        }
        let (node, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                (scalar(text.into_owned(), style, tag.as_deref()), anchor)
            }
            Event::SequenceStart(anchor, _) => (self.list(depth + 1)?, anchor),
            Event::MappingStart(anchor, _) => (self.map(depth + 1)?, anchor),
            Event::Alias(anchor) => {
                let node =
                    self.anchors.get(&anchor).ok_or_else(|| self.error("an alias inside its anchor"))?;
                return self.count(node.clone(), depth);
            }
            _ => return Err(self.error("expected a value")),
        };
        if anchor != 0 {
            let copy = self.count(node.clone(), depth)?;
            self.anchors.insert(anchor, copy);
        }
        Ok(node)
    }

    fn list(&mut self, depth: usize) -> Result<Node, SyntaxError> {
        let mut items = Vec::new();
        loop {
            match self.next()? {
                Event::SequenceEnd => return Ok(Node::List(items)),
                event => items.push(self.node(event, depth)?),
            }
        }
    }

    /// The last of equal keys counts. Unlike in the specification, that is so for merged keys too: they replace those
    /// before the `<<`.
    fn map(&mut self, depth: usize) -> Result<Node, SyntaxError> {
        let (mut entries, mut places) = (Vec::<(Node, Node)>::new(), HashMap::new());
        loop {
            let key = match self.next()? {
                Event::MappingEnd => return Ok(Node::Map(entries)),
                event => self.node(event, depth)?,
            };
            let event = self.next()?;
            let value = self.node(event, depth)?;
            let added = match &key {
                Node::Plain(text) if text == "<<" => self.merged(value)?,
                Node::Plain(_) | Node::Text(_) if !key.is_null() => vec![(key, value)],
                _ => return Err(self.error("a key must be a string")),
            };
            for (key, value) in added {
                let at = *places.entry(key.clone()).or_insert(entries.len());
                match entries.get_mut(at) {
                    Some(entry) => entry.1 = value,
                    None => entries.push((key, value)),
                }
            }
        }
    }

    /// In a list of maps, the first counts most.
    fn merged(&self, value: Node) -> Result<Vec<(Node, Node)>, SyntaxError> {
        let maps = if let Node::List(maps) = value { maps } else { vec![value] };
        let mut merged = Vec::new();
        for map in maps.into_iter().rev() {
            let Node::Map(entries) = map else {
                return Err(self.error("`<<` needs a map or a list of maps"));
            };
            merged.extend(entries);
        }
        Ok(merged)
    }

    fn count(&mut self, copy: Node, depth: usize) -> Result<Node, SyntaxError> {
        self.copied = self.copied.saturating_add(size(&copy, depth));
        if self.copied > MAX_COPIED { Err(self.error("aliases make it too large")) } else { Ok(copy) }
    }

    fn error(&self, message: &str) -> SyntaxError {
        SyntaxError { line: self.line, message: message.to_owned() }
    }
}

/// In bytes; unlimited if it reaches too deep from `depth`.
fn size(node: &Node, depth: usize) -> usize {
    let children = node.items().iter().chain(node.entries().iter().flat_map(|(key, value)| [key, value]));
    // Each line of a text is written with its indentation.
    let text = node.as_str().len() + node.as_str().matches('\n').count() * 2 * depth;
    let own = if depth > MAX_DEPTH { usize::MAX } else { size_of::<Node>() + text };
    children.map(|child| size(child, depth + 1)).fold(own, usize::saturating_add)
}

fn scalar(text: String, style: ScalarStyle, tag: Option<&Tag>) -> Node {
    match tag.filter(|tag| tag.is_yaml_core_schema()).map(|tag| &*tag.suffix) {
        Some("int" | "float" | "bool" | "null") => Node::Plain(text),
        Some("binary") => Node::Plain(format!("!!binary {}", quoted(&text))),
        _ if tag.is_some() || style != ScalarStyle::Plain || is_word(&text) || text.contains('\n') => {
            Node::Text(text)
        }
        _ if text == "~" => Node::NULL,
        _ => Node::Plain(text),
    }
}

/// For JSON.
impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(JsonVisitor)
    }
}

struct JsonVisitor;

impl<'de> Visitor<'de> for JsonVisitor {
    type Value = Node;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::NULL)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Plain(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Plain(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        Ok(Node::number(value))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(Node::Plain(serde_json::Value::from(value).to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Node, E> {
        Ok(Node::text(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Node, A::Error> {
        std::iter::from_fn(|| access.next_element().transpose()).collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Node, A::Error> {
        let mut entries: Vec<(Node, Node)> =
            std::iter::from_fn(|| access.next_entry().transpose()).collect::<Result<_, _>>()?;
        // The last of equal keys counts.
        let mut seen = std::collections::HashSet::new();
        entries.reverse();
        entries.retain(|(key, _)| seen.insert(key.clone()));
        entries.reverse();
        Ok(Node::Map(entries))
    }
}

/// The same limit as for JSON.
const MAX_DEPTH: usize = 128;
/// The API server takes no object of more than 3 MiB.
const MAX_COPIED: usize = 32 << 20;
