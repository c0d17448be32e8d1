//! A YAML document as a tree with the position of each part.

use super::span::Span;

/// A value with its position.
#[derive(Clone, Debug)]
pub(super) struct Node {
    /// Position of the value; of its first key or item for block mappings and lists; of its key if the value is empty.
    pub(super) span: Span,
    pub(super) content: Content,
}

/// Type of a value.
#[derive(Clone, Debug)]
pub(super) enum Content {
    Scalar(Scalar),
    List(Vec<Node>),
    Map(Vec<Entry>),
}

/// A single value.
#[derive(Clone, Debug)]
pub(super) struct Scalar {
    /// The text without quotes, after substitution.
    pub(super) text: String,
    pub(super) kind: Kind,
    /// Whether the value is unquoted.
    pub(super) plain: bool,
    /// Whether the value contains an environment variable or a file; it must then never be shown.
    pub(super) secret: bool,
}

/// Type of a scalar in YAML.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Null,
    Bool(bool),
    Unsigned(u64),
    /// Negative, fractional or too large.
    Number(f64),
    Text,
}

/// A key with its value.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) key: String,
    pub(super) key_span: Span,
    pub(super) value: Node,
}

/// Subject of a finding, for block mappings that start at the same position as their first key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    /// The key or value.
    Value,
    /// The whole mapping, for example because a key is missing.
    Mapping,
}

impl Node {
    /// Returns a copy, moved by `offset` bytes.
    pub(super) fn shifted(&self, offset: usize) -> Self {
        let shift = |span: Span| Span::new(span.start + offset, span.end + offset);
        let content = match &self.content {
            Content::Scalar(scalar) => Content::Scalar(scalar.clone()),
            Content::List(items) => Content::List(items.iter().map(|item| item.shifted(offset)).collect()),
            Content::Map(entries) => {
                let entry = |entry: &Entry| Entry {
                    key: entry.key.clone(),
                    key_span: shift(entry.key_span),
                    value: entry.value.shifted(offset),
                };
                Content::Map(entries.iter().map(entry).collect())
            }
        };
        Self { span: shift(self.span), content }
    }

    /// Returns the single value, if this is one.
    pub(super) fn scalar(&self) -> Option<&Scalar> {
        match &self.content {
            Content::Scalar(scalar) => Some(scalar),
            Content::List(_) | Content::Map(_) => None,
        }
    }

    /// Returns whether this is the single value `word`.
    pub(super) fn is(&self, word: &str) -> bool {
        self.scalar().is_some_and(|scalar| scalar.text == word)
    }

    /// Returns the items, if this is a list.
    pub(super) fn items(&self) -> &[Node] {
        match &self.content {
            Content::List(items) => items,
            Content::Scalar(_) | Content::Map(_) => &[],
        }
    }

    /// Returns the items of a list, or else the value itself.
    pub(super) fn one_or_more(&self) -> &[Self] {
        match &self.content {
            Content::List(items) => items,
            Content::Map(_) | Content::Scalar(_) => std::slice::from_ref(self),
        }
    }

    /// Returns the entries, if this is a mapping.
    pub(super) fn entries(&self) -> &[Entry] {
        match &self.content {
            Content::Map(entries) => entries,
            Content::Scalar(_) | Content::List(_) => &[],
        }
    }

    /// Returns the entry with this key, if this is a mapping that has it.
    pub(super) fn entry(&self, key: &str) -> Option<&Entry> {
        self.entries().iter().find(|entry| entry.key == key)
    }

    /// Returns the value of a key, if this is a mapping that has it.
    pub(super) fn get(&self, key: &str) -> Option<&Node> {
        self.entry(key).map(|entry| &entry.value)
    }

    /// Returns the value at a path of keys, such as `listeners.inbound`.
    pub(super) fn at(&self, path: &str) -> Option<&Node> {
        path.split('.').try_fold(self, Node::get)
    }

    /// Returns whether the value must not be shown.
    pub(super) fn secret(&self) -> bool {
        self.scalar().is_some_and(|scalar| scalar.secret)
    }

    /// Returns the type for messages such as "expected …, found …".
    pub(super) fn type_name(&self) -> &'static str {
        match &self.content {
            Content::List(_) => "a list",
            Content::Map(_) => "a mapping",
            Content::Scalar(scalar) => match scalar.kind {
                Kind::Null => "nothing",
                Kind::Bool(_) => "a boolean",
                Kind::Unsigned(_) | Kind::Number(_) => "a number",
                Kind::Text => "text",
            },
        }
    }

    /// Returns the path of the deepest key or item at or before `offset`, such as `routes[0].timeout`. With
    /// `Subject::Mapping`, a key that starts at `offset` means its mapping.
    pub(super) fn path_at(&self, offset: usize, subject: Subject) -> String {
        let mut path = String::new();
        let mut node = self;
        loop {
            node = match &node.content {
                Content::Scalar(_) => return path,
                Content::Map(entries) => {
                    let after = entries.partition_point(|entry| match subject {
                        Subject::Value => entry.key_span.start <= offset,
                        Subject::Mapping => entry.key_span.start < offset,
                    });
                    let Some(entry) = after.checked_sub(1).and_then(|index| entries.get(index)) else {
                        return path;
                    };
                    if !path.is_empty() {
                        path.push('.');
                    }
                    path.push_str(&entry.key);
                    if offset < entry.key_span.end {
                        return path;
                    }
                    &entry.value
                }
                Content::List(items) => {
                    let after = items.partition_point(|item| item.span.start <= offset);
                    let Some((index, item)) = after.checked_sub(1).and_then(|at| Some((at, items.get(at)?)))
                    else {
                        return path;
                    };
                    path.push_str(&format!("[{index}]"));
                    item
                }
            };
        }
    }
}
