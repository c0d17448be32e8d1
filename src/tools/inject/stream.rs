//! Splits a file into documents, as kubectl does, and puts changed documents back in its format.

use serde::de::IgnoredAny;

use crate::{
    node::Node,
    read::{self, SyntaxError},
    write,
};

pub(crate) struct Document<'a> {
    /// With the separator before it.
    pub(crate) text: &'a str,
    /// Where `text` begins in the file, from 1.
    pub(crate) line: usize,
    format: Format,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Yaml,
    Json,
}

/// The texts of the documents together are `text`. `None` if there are more than [`MAX_DOCUMENTS`].
pub(crate) fn split(text: &str) -> Option<Vec<Document<'_>>> {
    let (format, starts) =
        json_starts(text).map_or_else(|| (Format::Yaml, yaml_starts(text)), |starts| (Format::Json, starts));
    if starts.len() > MAX_DOCUMENTS {
        return None;
    }
    let (mut documents, mut line, mut start) = (Vec::new(), 1, 0);
    for end in starts.into_iter().filter(|start| *start > 0).chain([text.len()]) {
        let text = &text[start..end];
        documents.push(Document { text, line, format });
        (line, start) = (line + text.matches('\n').count(), end);
    }
    Some(documents)
}

/// Makes one stream of the documents of several files.
pub(crate) fn join(documents: &[String]) -> String {
    let separated = documents.iter().filter(|text| !text.is_empty()).map(|text| {
        let end = if text.ends_with('\n') { "" } else { "\n" };
        format!("{}{text}{end}", if is_separator(text) { "" } else { "---\n" })
    });
    separated.collect()
}

/// `None` unless `text` is one or more objects in JSON.
fn json_starts(text: &str) -> Option<Vec<usize>> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let mut starts = Vec::new();
    loop {
        let rest = text[values.byte_offset()..].trim_start_matches([' ', '\t', '\r', '\n']);
        if rest.is_empty() || starts.len() > MAX_DOCUMENTS {
            return Some(starts);
        }
        values.next().filter(|_| rest.starts_with('{'))?.ok()?;
        starts.push(if starts.is_empty() { 0 } else { text.len() - rest.len() });
    }
}

fn yaml_starts(text: &str) -> Vec<usize> {
    let starts = text.match_indices("\n---").map(|(at, _)| at + 1).filter(|at| is_separator(&text[*at..]));
    starts.take(MAX_DOCUMENTS + 1).collect()
}

fn is_separator(text: &str) -> bool {
    text.strip_prefix("---").is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']))
}

impl Document<'_> {
    pub(crate) fn root(&self) -> Result<Node, SyntaxError> {
        match self.format {
            Format::Json if self.text.trim().is_empty() => Ok(Node::NULL),
            Format::Json => serde_json::from_str(self.text)
                .map_err(|error| SyntaxError { line: error.line(), message: error.to_string() }),
            Format::Yaml => read::yaml(self.text),
        }
    }

    /// Whether reading it could take too much memory. That depends less on its length than on the number of its values
    /// and lines, each of which needs one of these marks.
    pub(crate) fn is_too_large(&self) -> bool {
        self.text.len() > MAX_LENGTH
            || self.text.bytes().filter(|byte| b"\n\r\\,:-?[{&*!".contains(byte)).count() > MAX_MARKS
    }

    /// Ends `text`, which has the format of this document, with a comment for each of `warnings` that it lacks.
    pub(crate) fn add_comments(&self, text: &mut String, warnings: &[String]) {
        // A further line end could become part of a block scalar.
        if self.format == Format::Yaml && text.ends_with('\n') {
            for warning in warnings.iter().take(MAX_COMMENTS) {
                let warning: String = warning.chars().filter(|c| matches!(c, ' '..='~')).collect();
                let comment = format!("# outrigger inject: {warning}\n");
                if !text.contains(&comment) {
                    text.push_str(&comment);
                }
            }
        }
    }

    /// The lines before the content: separator, comments, empty lines.
    pub(crate) fn header(&self) -> &str {
        let has_no_content = |line: &&str| {
            let rest = line.strip_prefix("---").filter(|_| is_separator(line)).unwrap_or(line).trim();
            rest.is_empty() || rest.starts_with('#')
        };
        &self.text[..self.text.split_inclusive('\n').take_while(has_no_content).map(str::len).sum()]
    }

    /// The kind of a document that cannot be read, if a line of its own has it.
    pub(crate) fn kind(&self) -> Option<&str> {
        let kind = self.text.lines().rev().find_map(|line| line.strip_prefix("kind: "))?.trim();
        Some(kind).filter(|kind| !kind.is_empty() && kind.chars().all(|c| c.is_ascii_alphanumeric()))
    }

    /// The text with `root` as its content. `None` if that is too long, or does not read back as `root`.
    pub(crate) fn rewrite(&self, root: &Node) -> Option<String> {
        let (header, content) = match self.format {
            Format::Json => ("", serde_json::to_string_pretty(root).ok()? + "\n"),
            Format::Yaml if self.header().is_empty() && is_separator(self.text) => {
                ("---\n", write::yaml(root))
            }
            Format::Yaml => (self.header(), write::yaml(root)),
        };
        let has_crlf = self.text.split_once('\n').is_some_and(|(line, _)| line.ends_with('\r'));
        let text = header.to_owned() + &if has_crlf { content.replace('\n', "\r\n") } else { content };
        let is_same = text.len() <= 4 * MAX_LENGTH
            && Document { text: &text, ..*self }.root().is_ok_and(|read| read == *root);
        is_same.then_some(text)
    }
}

pub(crate) const MAX_DOCUMENTS: usize = 100_000;
/// The API server takes no object of more than 3 MiB, so only a list comes near these.
const MAX_LENGTH: usize = 16 << 20;
const MAX_MARKS: usize = 500_000;
const MAX_COMMENTS: usize = 20;
