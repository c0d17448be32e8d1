//! A file with shared entries, as `outrigger apply` reads it: any number of YAML documents, each with `routes`,
//! `intentions`, `policies`, `ratelimits` and `tasks` by name. Moves findings about the stored entries to where they
//! were typed.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::{Record, RecordKind, document::json, source_map::SourceMap};
use crate::{
    Code, Findings, Style, Text, codes,
    diagnostic::shorten,
    form, parse,
    report::{Finding, Report, error, warning},
    source::MAX_BYTES,
    span::{Lines, Span},
    suggest::closest,
    tree::{Content, Entry, Kind, Node},
    yaml,
};
use outrigger_api::sidecar::{ConfigFinding, ConfigFindings};
use outrigger_store_core::key::Key;

/// A file whose structure is valid. Its entries are not validated.
#[derive(Clone, Debug)]
pub struct SharedFile {
    name: String,
    text: String,
    /// The sections of all documents, as one mapping.
    root: Node,
    /// By key.
    entries: BTreeMap<String, (Record, SourceMap)>,
}

impl SharedFile {
    /// Reads a file in UTF-8 or UTF-16.
    ///
    /// # Errors
    /// The findings, if the file is not valid YAML or has something else than sections with entries.
    pub fn read(text: &Text) -> Result<Self, Findings> {
        if text.bytes().len() > MAX_BYTES {
            let mut report = Report::default();
            let message = format!("the file is larger than {} MiB", MAX_BYTES >> 20);
            error(codes::UNREADABLE, Span::default(), message).add_to(&mut report);
            return Err(Findings::new(text.name(), "", None, report));
        }
        Self::parse(text.name(), &parse::decode(text)?)
    }

    /// Whether `text` is meant to have shared entries, and not the configuration of a sidecar. It may have errors.
    pub fn resembles(text: &Text) -> bool {
        let Ok(text) = parse::decode(text) else { return false };
        let (sections, _) = read_sections(&without_marks(&text), &mut Report::default());
        sections.iter().all(|section| !["version", "service", "listeners", "mtls"].contains(&&*section.key))
            && sections.iter().any(|section| kind_of(section).is_some() && section.value.items().is_empty())
    }

    pub(super) fn parse(name: &str, text: &str) -> Result<Self, Findings> {
        let (text, mut report) = (without_marks(text), Report::default());
        let (sections, is_complete) = read_sections(&text, &mut report);
        let (mut entries, mut rollout) = (BTreeMap::new(), None);
        for section in &sections {
            let kind = kind_of(section);
            if kind.is_none() && section.key != ROLLOUT {
                unknown_section(section).add_to(&mut report);
            } else if !is_mapping_or_empty(&section.value) {
                let key = &section.key;
                let message = match kind {
                    Some(_) => format!("`{key}` needs entries by name, such as `{key}: {{ shop: {{ … }} }}`"),
                    None => format!("`{key}` needs a mapping, such as `{key}: {{ every: 5m }}`"),
                };
                error(codes::WRONG_TYPE, section.value.span, message).add_to(&mut report);
            } else if let Some(kind) = kind {
                section.value.entries().iter().for_each(|entry| add(kind, entry, &mut entries, &mut report));
            } else if let Some(first) = rollout.replace(section.key_span) {
                let duplicate = error(codes::DUPLICATE_KEY, section.key_span, "duplicate `rollout`");
                duplicate.repeated(first).add_to(&mut report);
            }
        }
        let root = Node { span: Span::default(), content: Content::Map(sections) };
        if report.failed() {
            // Without a tree, everything that looks like a secret is hidden.
            return Err(Findings::new(name, &text, is_complete.then_some(&root), report));
        }
        Ok(Self { name: name.to_owned(), text, root, entries })
    }

    /// Returns its name in findings.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the entries, by key.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.entries.values().map(|(record, _)| record)
    }

    /// Whether the file says nothing at all. `routes: {}` says that there are no routes.
    pub fn is_blank(&self) -> bool {
        self.root.entries().iter().all(|section| section.value.scalar().is_some())
    }

    /// Returns the section `rollout` as written.
    pub fn rollout(&self) -> Option<Map<String, Value>> {
        let keys = self.root.get(ROLLOUT)?.entries().iter();
        Some(keys.map(|entry| (entry.key.clone(), json(&entry.value))).collect())
    }

    /// Returns an error about the value of `key` in the section `rollout`.
    pub fn rollout_error(&self, key: &str, message: &str) -> Findings {
        let span = self.root.get(ROLLOUT).and_then(|rollout| rollout.entry(key)).map(|entry| entry.key_span);
        self.findings([error(codes::MALFORMED, span.unwrap_or_default(), message)])
    }

    /// Returns the error that `first`, too, has the entry `key`, or a `rollout` if that is the key.
    pub fn duplicate_error(&self, key: &str, first: &Self) -> Findings {
        let line = Lines::of(&first.text).position(first.span_of(key).start).line;
        let what = if key == ROLLOUT { "" } else { "entry " };
        let duplicate =
            error(codes::DUPLICATE_KEY, self.span_of(key), format!("duplicate {what}`{}`", shorten(key)));
        self.findings([duplicate.label("again here").note(format!("first in {}:{line}", first.name))])
    }

    /// Whether the file has the entry `key`.
    pub fn has(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    /// Returns those of the findings about stored entries that concern this file, at their positions in it.
    pub fn locate(&self, stored: &[ConfigFindings]) -> Findings {
        let own =
            stored.iter().filter_map(|findings| Some((self.entries.get(&findings.file)?, &findings.items)));
        self.findings(
            own.flat_map(|((record, map), items)| items.iter().map(move |item| relocate(item, record, map))),
        )
    }

    fn span_of(&self, key: &str) -> Span {
        let entry = self.entries.get(key).map(|(_, map)| map.name);
        entry.or_else(|| Some(self.root.entry(key)?.key_span)).unwrap_or_default()
    }

    fn findings(&self, findings: impl IntoIterator<Item = Finding>) -> Findings {
        let mut report = Report::default();
        findings.into_iter().for_each(|finding| finding.add_to(&mut report));
        Findings::new(&self.name, &self.text, Some(&self.root), report)
    }
}

/// Content of a file for `outrigger apply`.
#[derive(Clone, Debug)]
pub struct Document {
    /// Its entries.
    pub records: Vec<Record>,
    /// The `rollout` section as written; null to update all sidecars at once.
    pub rollout: Value,
}

/// Parses a text in the format of [`shared_yaml`](super::shared_yaml), without the positions that a [`SharedFile`] has. Findings refer to
/// it as `file`.
///
/// # Errors
/// The findings, if the text is invalid. The entries themselves are not validated.
pub fn parse_document(file: &str, text: &str) -> Result<Document, String> {
    let file = SharedFile::parse(file, text).map_err(|findings| findings.render_text(Style::Plain))?;
    let mut records: Vec<Record> = file.records().cloned().collect();
    records.sort_by_key(Record::key);
    Ok(Document { records, rollout: file.rollout().map_or(Value::Null, Value::Object) })
}

/// Removes byte order marks, also those of files that were concatenated.
fn without_marks(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace("\n\u{feff}", "\n")
}

/// Returns the sections of all documents, and whether nothing else was found.
fn read_sections(text: &str, report: &mut Report) -> (Vec<Entry>, bool) {
    let (mut sections, mut is_complete) = (Vec::new(), true);
    for (offset, document) in documents(text) {
        let mut own = Report::default();
        let node = yaml::read(document, &mut own).map(|node| node.shifted(offset));
        let shift = |span: Span| Span::new(span.start + offset, span.end + offset);
        for mut finding in own.finish().0 {
            finding.span = shift(finding.span);
            finding.secondary.iter_mut().for_each(|(span, _)| *span = shift(*span));
            finding.add_to(report);
        }
        match node {
            Some(Node { content: Content::Map(entries), .. }) => sections.extend(entries),
            Some(node) if is_mapping_or_empty(&node) => {}
            Some(node) => {
                let message = "expected `routes`, `intentions`, `policies`, `ratelimits` or `tasks` with entries by name";
                error(codes::WRONG_TYPE, node.span, message).add_to(report);
                is_complete = false;
            }
            None => is_complete = false,
        }
    }
    (sections, is_complete)
}

/// Returns the documents that have content, with their offsets. A line that starts with `---` or `...` and white space
/// separates documents wherever it is, even within a quoted text (YAML 1.2.2 §9.1.2).
fn documents(text: &str) -> Vec<(usize, &str)> {
    let is_blank = |line: &str| line.trim().is_empty() || line.trim_start().starts_with('#');
    let (mut documents, mut start, mut at, mut has_content) = (Vec::new(), 0, 0, false);
    for line in text.split_inclusive(['\n', '\r']) {
        let after = |marker: &str| {
            line.strip_prefix(marker)
                .filter(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']))
        };
        if let Some(rest) = after("---").or_else(|| after("...")) {
            documents.extend(has_content.then(|| (start, &text[start..at])));
            has_content = !is_blank(rest);
            start = if has_content { at } else { at + line.len() };
        } else {
            // Directives come before the marker.
            has_content |= !is_blank(line) && !line.starts_with("%YAML ");
        }
        at += line.len();
    }
    documents.extend(has_content.then(|| (start, &text[start..])));
    documents
}

fn add(
    kind: RecordKind,
    entry: &Entry,
    entries: &mut BTreeMap<String, (Record, SourceMap)>,
    report: &mut Report,
) {
    let (text, map) = SourceMap::write(entry);
    let record = Record::new(kind, entry.key.as_str().into(), text.into());
    // Sidecars judge all names that can be sent to them.
    if entry.key.is_empty() || Key::new(&record.key()).is_err() {
        form::bad_name(entry.key_span, kind.noun(), kind.extra_name_chars()).add_to(report);
    }
    // Within one mapping, the parser has reported it already.
    if let Some((first, map)) = entries.insert(record.key(), (record, map))
        && !report.has_error_at(entry.key_span)
    {
        let message = format!("duplicate entry `{}`", shorten(&first.key()));
        error(codes::DUPLICATE_KEY, entry.key_span, message).repeated(map.name).add_to(report);
    }
}

fn kind_of(section: &Entry) -> Option<RecordKind> {
    RecordKind::IN_DOCUMENTS.into_iter().find(|kind| kind.section() == section.key)
}

fn is_mapping_or_empty(node: &Node) -> bool {
    matches!(node.content, Content::Map(_)) || node.scalar().is_some_and(|scalar| scalar.kind == Kind::Null)
}

fn unknown_section(section: &Entry) -> Finding {
    let names = ["routes", "intentions", "policies", "ratelimits", "tasks", ROLLOUT];
    error(codes::UNKNOWN_KEY, section.key_span, format!("unknown section `{}`", shorten(&section.key)))
        .label("expected routes, intentions, policies, ratelimits, tasks or rollout")
        .suggest(closest(&section.key, names, &[]))
}

/// Moves a finding from the stored text of `record` to the file.
fn relocate(item: &ConfigFinding, record: &Record, map: &SourceMap) -> Finding {
    let text = String::from_utf8_lossy(&record.text);
    // Only JSON has a map, and it has one line.
    let origin =
        |column: usize| map.origin(text.char_indices().nth(column.saturating_sub(1)).map_or(0, |(at, _)| at));
    // The code may be one of a later release.
    let code = Code::find(&item.code).unwrap_or(codes::RECORD);
    let (span, subject) = origin(item.column);
    let finding = match &*item.severity {
        "warning" => warning(code, span, &item.message),
        _ => error(code, span, &item.message),
    };
    Finding {
        subject,
        label: item.label.clone(),
        help: item.help.clone(),
        notes: item.notes.clone(),
        secondary: item
            .related
            .iter()
            .map(|related| (origin(related.column).0, related.label.clone()))
            .collect(),
        ..finding
    }
}

const ROLLOUT: &str = "rollout";
