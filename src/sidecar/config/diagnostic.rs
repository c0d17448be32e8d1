//! Findings about a configuration with their positions, as text for people and as JSON for tools.

use std::{ops::Range, sync::Arc};

use annotate_snippets::{AnnotationKind, Group, Level, Renderer, Snippet};

use super::{
    codes::Code,
    lookalikes, redact,
    report::{Finding, Report, Severity},
    span::{Lines, Span},
    tree::Node,
};
use outrigger_api::{
    API,
    sidecar::{ConfigFinding, ConfigFindings, RelatedPosition},
};
use outrigger_types::sanitise_char;

/// Maximum number of findings in the text output; the rest is only counted.
const MAX_SHOWN: usize = 20;

/// One finding. Lines and columns start at 1, columns count characters; the end is exclusive.
#[derive(Clone, Debug)]
pub struct Diagnostic {
    /// Stable code, such as `OR104`.
    pub code: Code,
    /// Error or warning.
    pub severity: Severity,
    /// What is wrong.
    pub message: String,
    /// Name of the file.
    pub file: String,
    /// Key path, such as `routes[0].timeout`; empty for the whole file.
    pub path: String,
    /// First line.
    pub line: usize,
    /// First column.
    pub column: usize,
    /// Last line.
    pub end_line: usize,
    /// Column after the last character.
    pub end_column: usize,
    /// Text at the caret.
    pub label: Option<String>,
    /// Suggested fix.
    pub help: Option<String>,
    /// Additional information.
    pub notes: Vec<String>,
    /// Related positions.
    pub related: Vec<Related>,
    span: Range<usize>,
}

/// Related position of a finding.
#[derive(Clone, Debug)]
pub struct Related {
    /// Line, from 1.
    pub line: usize,
    /// Column, from 1.
    pub column: usize,
    /// Description of this position.
    pub label: String,
    span: Range<usize>,
}

impl Diagnostic {
    fn to_document(&self) -> ConfigFinding {
        let related =
            |one: &Related| RelatedPosition { line: one.line, column: one.column, label: one.label.clone() };
        let severity = match self.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };
        ConfigFinding {
            code: self.code.id().to_owned(),
            severity: severity.to_owned(),
            message: self.message.clone(),
            file: self.file.clone(),
            path: self.path.clone(),
            line: self.line,
            column: self.column,
            end_line: self.end_line,
            end_column: self.end_column,
            label: self.label.clone(),
            help: self.help.clone(),
            notes: self.notes.clone(),
            related: self.related.iter().map(related).collect(),
        }
    }
}

/// All findings in one file, sorted by position.
#[derive(Clone, Debug)]
pub struct Findings {
    file: String,
    /// Text of the file without its secrets; empty if there are no findings.
    text: Arc<str>,
    /// Name and text of the variable that is merged over the file, if it has findings.
    settings: Option<(String, Arc<str>)>,
    items: Vec<Diagnostic>,
    dropped: usize,
}

/// Output style.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// For files and pipes.
    Plain,
    /// With ANSI colours, for terminals.
    Coloured,
}

impl Findings {
    pub(super) fn new(file: &str, text: &str, root: Option<&Node>, report: Report) -> Self {
        Self::placed(file, text, root, Self::redacted(root, report))
    }

    /// The findings of `report` without the secret and the substituted values of `root`, and the number of dropped ones.
    pub(super) fn redacted(root: Option<&Node>, report: Report) -> (Vec<Finding>, usize) {
        let (findings, dropped) = report.finish();
        let secrets = |root| [redact::substituted(root), redact::written(root)].concat();
        let mut substituted = root.filter(|_| !findings.is_empty()).map(secrets).unwrap_or_default();
        substituted.retain(|(_, value)| !value.is_empty());
        (findings.into_iter().map(|finding| redact::finding(finding, &substituted)).collect(), dropped)
    }

    /// Gives the result of [`Self::redacted`] its lines in `text`, whose tree is `root`.
    pub(super) fn placed(
        file: &str,
        text: &str,
        root: Option<&Node>,
        (findings, dropped): (Vec<Finding>, usize),
    ) -> Self {
        let lines = Lines::of(text);
        let items: Vec<_> =
            findings.into_iter().map(|finding| diagnostic(finding, file, &lines, text, root)).collect();
        let text = if items.is_empty() { String::new() } else { redact::secrets(text, root) };
        Self { file: file.to_owned(), text: text.into(), settings: None, items, dropped }
    }

    /// Puts the findings in the variable before those in the file.
    pub(super) fn with_settings(mut self, settings: Self) -> Self {
        self.settings = (!settings.is_empty()).then_some((settings.file, settings.text));
        self.items.splice(..0, settings.items);
        self
    }

    /// Merges the findings of the same text.
    pub fn merge(mut self, other: Self) -> Self {
        self.items.extend(other.items);
        self.items.sort_by_key(|item| (item.span.start, item.code.id()));
        self.dropped += other.dropped;
        if self.text.is_empty() {
            self.text = other.text;
        }
        self
    }

    /// Returns the findings, sorted by position.
    pub fn items(&self) -> &[Diagnostic] {
        &self.items
    }

    /// Returns whether there are no findings.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Counts the findings with this severity.
    pub fn count(&self, severity: Severity) -> usize {
        self.items.iter().filter(|item| item.severity == severity).count()
    }

    /// Formats the findings like a compiler, with the affected lines and a summary at the end.
    pub fn render_text(&self, style: Style) -> String {
        let renderer = match style {
            Style::Plain => Renderer::plain(),
            Style::Coloured => Renderer::styled(),
        };
        let lines = Lines::of(&self.text);
        let mut out = String::new();
        for item in self.items.iter().take(MAX_SHOWN) {
            let group = match self.settings.as_ref().filter(|(name, _)| *name == item.file) {
                Some((_, text)) => Self::group(item, text, &Lines::of(text)),
                None => Self::group(item, &self.text, &lines),
            };
            out.push_str(&renderer.render(&[group]));
            out.push_str("\n\n");
        }
        let more = self.items.len().saturating_sub(MAX_SHOWN) + self.dropped;
        if more > 0 {
            out.push_str(&format!("and {more} more\n"));
        }
        out.push_str(&self.summary());
        out.push('\n');
        out
    }

    /// Returns the summary: `outrigger.yaml: 3 errors, 1 warning`.
    pub fn summary(&self) -> String {
        let count = |severity, one: &str| match self.count(severity) {
            0 => None,
            1 => Some(format!("1 {one}")),
            count => Some(format!("{count} {one}s")),
        };
        let counts: Vec<String> = [count(Severity::Error, "error"), count(Severity::Warning, "warning")]
            .into_iter()
            .flatten()
            .collect();
        let counts = if counts.is_empty() { "ok".to_owned() } else { counts.join(", ") };
        let more = if self.dropped == 0 { String::new() } else { format!(" and {} more", self.dropped) };
        let settings = self.settings.as_ref().map(|(name, _)| format!(" with {name}")).unwrap_or_default();
        format!("{}{settings}: {counts}{more}", self.file).chars().map(sanitise_char).collect()
    }

    /// Returns the findings as one document, for tools.
    pub fn to_document(&self) -> ConfigFindings {
        ConfigFindings {
            api_version: API.to_owned(),
            kind: "ConfigFindings".to_owned(),
            file: self.file.clone(),
            errors: self.count(Severity::Error),
            warnings: self.count(Severity::Warning),
            omitted: self.dropped,
            items: self.items.iter().map(Diagnostic::to_document).collect(),
        }
    }

    /// Formats `item` with only the affected lines, because rendering a large file for each finding would be slow.
    fn group<'a>(item: &'a Diagnostic, text: &'a str, lines: &Lines<'_>) -> Group<'a> {
        let spans = || std::iter::once(&item.span).chain(item.related.iter().map(|related| &related.span));
        let first = spans().map(|span| lines.position(span.start).line).min().unwrap_or(1);
        let last = spans().map(|span| lines.position(span.end).line).max().unwrap_or(first);
        let excerpt = lines.range(first, last);
        let relative = |span: &Range<usize>| {
            let clamp = |at: usize| at.clamp(excerpt.start, excerpt.end) - excerpt.start;
            clamp(span.start)..clamp(span.end)
        };
        let source = text.get(excerpt.start..excerpt.end).unwrap_or_default();
        let primary = AnnotationKind::Primary.span(relative(&item.span)).label(item.label.as_deref());
        let related = item.related.iter().map(|related| {
            AnnotationKind::Context.span(relative(&related.span)).label(related.label.as_str())
        });
        let snippet = Snippet::source(source)
            .line_start(first)
            .path(item.file.as_str())
            .annotation(primary)
            .annotations(related);
        let level = match item.severity {
            Severity::Error => Level::ERROR,
            Severity::Warning => Level::WARNING,
        };
        let mut group = level.primary_title(item.message.as_str()).id(item.code.id()).element(snippet);
        if let Some(help) = &item.help {
            group = group.element(Level::HELP.message(help.as_str()));
        }
        group.elements(item.notes.iter().map(|note| Level::NOTE.message(note.as_str())))
    }
}

fn diagnostic(
    finding: Finding,
    file: &str,
    lines: &Lines<'_>,
    text: &str,
    root: Option<&Node>,
) -> Diagnostic {
    let span = clamp_to_chars(finding.span, text);
    let (start, end) = (lines.position(span.start), lines.position(span.end));
    let related = finding.secondary.into_iter().map(|(related_span, label)| {
        let position = lines.position(related_span.start);
        Related {
            line: position.line,
            column: position.column,
            label,
            span: clamp_to_chars(related_span, text),
        }
    });
    let mut notes = finding.notes;
    if finding.severity == Severity::Error {
        notes.extend(lookalikes::describe_near(text, span.clone()));
        // A finding that was moved from another text may have the note already.
        notes.dedup();
    }
    Diagnostic {
        code: finding.code,
        severity: finding.severity,
        message: finding.message,
        file: file.to_owned(),
        path: root.map(|root| root.path_at(span.start, finding.subject)).unwrap_or_default(),
        line: start.line,
        column: start.column,
        end_line: end.line,
        end_column: end.column,
        label: finding.label,
        help: finding.help,
        notes,
        related: related.collect(),
        span,
    }
}

/// Clamps the span to the text and to character boundaries.
fn clamp_to_chars(span: Span, text: &str) -> Range<usize> {
    let start = text.ceil_char_boundary(span.start);
    start..text.ceil_char_boundary(span.end).max(start)
}

/// Shortens text to one line, in which invisible characters are escaped.
pub(super) fn shorten(text: &str) -> String {
    const MAX_CHARS: usize = 60;
    let text = text.trim_ascii();
    let mut line = String::new();
    for character in text.chars().take(MAX_CHARS) {
        if lookalikes::is_invisible(character) && !character.is_control() {
            line.extend(character.escape_unicode());
        } else {
            line.push(sanitise_char(character));
        }
    }
    if text.chars().nth(MAX_CHARS).is_some() {
        line.push('…');
    }
    line
}
