//! Collects findings, so that one run reports all of them.

use super::{
    codes::{self, Code},
    shape::Shape,
    span::Span,
    tree::{Node, Subject},
};

/// Maximum number of findings to keep; the rest is only counted. Otherwise a file of another type could use too much
/// memory.
const MAX_FINDINGS: usize = 1_000;

/// Findings so far.
#[derive(Debug, Default)]
pub(super) struct Report {
    findings: Vec<Finding>,
    dropped: usize,
    failed: bool,
    has_faults: bool,
    unsubstituted: Vec<Span>,
    /// The value whose shapes are collected in `accepted`, for the JSON Schema.
    listens_at: Option<Span>,
    accepted: Vec<Shape>,
}

/// A finding with byte ranges, before lines and columns are known.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) code: Code,
    pub(super) severity: Severity,
    /// Whether it is a [`fault`].
    pub(super) is_fault: bool,
    pub(super) span: Span,
    pub(super) subject: Subject,
    pub(super) message: String,
    pub(super) label: Option<String>,
    pub(super) help: Option<String>,
    pub(super) notes: Vec<String>,
    pub(super) secondary: Vec<(Span, String)>,
}

impl Finding {
    /// Sets the text at the caret.
    pub(super) fn label(mut self, label: impl Into<String>) -> Self {
        self.label = Some(label.into());
        self
    }

    /// The finding is about the mapping that starts here, not about its first key.
    pub(super) fn of_mapping(mut self) -> Self {
        self.subject = Subject::Mapping;
        self
    }

    /// Sets the suggested fix.
    pub(super) fn help(mut self, help: impl Into<String>) -> Self {
        self.help = Some(help.into());
        self
    }

    /// Adds `did you mean …`, if there is a suggestion.
    pub(super) fn suggest(self, word: Option<&str>) -> Self {
        match word {
            Some(word) => self.help(format!("did you mean `{word}`?")),
            None => self,
        }
    }

    /// Adds a note.
    pub(super) fn note(mut self, note: impl Into<String>) -> Self {
        self.notes.push(note.into());
        self
    }

    /// Marks the second place of a name that must be unique; `first` is the first one.
    pub(super) fn repeated(self, first: Span) -> Self {
        self.label("again here").related(first, "first here")
    }

    /// Adds a related position.
    pub(super) fn related(mut self, span: Span, label: impl Into<String>) -> Self {
        self.secondary.push((span, label.into()));
        self
    }

    /// Adds the finding to the report.
    pub(super) fn add_to(self, report: &mut Report) {
        report.failed |= self.prevents_use();
        report.has_faults |= self.is_fault && self.severity == Severity::Error;
        if report.findings.len() < MAX_FINDINGS {
            report.findings.push(self);
        } else {
            report.dropped += 1;
        }
    }

    fn prevents_use(&self) -> bool {
        self.severity == Severity::Error && !self.is_fault
    }

    /// Like [`Finding::add_to`]. Returns `None` of any type, so that a reader can end with it.
    pub(super) fn fail<T>(self, report: &mut Report) -> Option<T> {
        self.add_to(report);
        None
    }
}

/// Creates a finding that makes the configuration invalid.
pub(super) fn error(code: Code, span: Span, message: impl Into<String>) -> Finding {
    finding(code, Severity::Error, span, message.into())
}

/// Creates an error about a setting that can be read, but does not do what it says. A file with a fault is invalid, and an entry
/// with one cannot be written. An entry that is stored already stays in use, because leaving it out would let requests pass that it
/// turns away. So the reader must still return a value, and one that allows no more than the text has ever allowed.
pub(super) fn fault(code: Code, span: Span, message: impl Into<String>) -> Finding {
    Finding { is_fault: true, ..error(code, span, message) }
}

/// Creates a finding about a valid configuration.
pub(super) fn warning(code: Code, span: Span, message: impl Into<String>) -> Finding {
    finding(code, Severity::Warning, span, message.into())
}

fn finding(code: Code, severity: Severity, span: Span, message: String) -> Finding {
    Finding {
        code,
        severity,
        is_fault: false,
        span,
        subject: Subject::Value,
        message,
        label: None,
        help: None,
        notes: Vec::new(),
        secondary: Vec::new(),
    }
}

impl Report {
    /// Creates a report that also collects what readers accept at `span`.
    pub(super) fn listening_at(span: Span) -> Self {
        Self { listens_at: Some(span), ..Self::default() }
    }

    /// Says what the caller accepts at `node`. Each reader that looks at the content of a node itself calls this first.
    pub(super) fn accepts<S: IntoIterator<Item = Shape>>(&mut self, node: &Node, shapes: impl FnOnce() -> S) {
        if self.listens_at == Some(node.span) {
            for shape in shapes() {
                if !self.accepted.contains(&shape) {
                    self.accepted.push(shape);
                }
            }
        }
    }

    /// Returns what readers accept at the span of [`Report::listening_at`].
    pub(super) fn into_accepted(self) -> Vec<Shape> {
        self.accepted
    }

    /// Forgets the findings that `keep` rejects.
    pub(super) fn retain(&mut self, keep: impl Fn(&Finding) -> bool) {
        self.findings.retain(keep);
        self.failed &= self.dropped > 0 || self.findings.iter().any(Finding::prevents_use);
    }

    /// Adds the finding that `describe` returns, which is only called if the finding will be kept. Computing a
    /// suggestion for each of a million keys would take minutes.
    pub(super) fn add_with(&mut self, severity: Severity, describe: impl FnOnce() -> Finding) {
        if self.findings.len() < MAX_FINDINGS {
            describe().add_to(self);
        } else {
            self.failed |= severity == Severity::Error;
            self.dropped += 1;
        }
    }

    /// Adds a failed substitution. Other findings at this position are only consequences of it and are dropped.
    pub(super) fn add_unsubstituted(&mut self, span: Span, message: String) {
        self.unsubstituted.push(span);
        error(codes::SUBSTITUTION, span, message).add_to(self);
    }

    /// Returns whether there are no findings.
    pub(super) fn is_empty(&self) -> bool {
        self.findings.is_empty() && self.dropped == 0
    }

    /// Returns whether an error starts where `span` does.
    pub(super) fn has_error_at(&self, span: Span) -> bool {
        self.findings.iter().any(|one| one.severity == Severity::Error && one.span.start == span.start)
    }

    /// Returns whether there are errors other than [faults](fault).
    pub(super) fn failed(&self) -> bool {
        self.failed
    }

    /// Returns whether there are errors of any kind.
    pub(super) fn has_errors(&self) -> bool {
        self.failed || self.has_faults
    }

    /// Returns the findings sorted by position, and the number of dropped ones. A warning at the position of an error
    /// is removed, because the error is more specific.
    pub(super) fn finish(mut self) -> (Vec<Finding>, usize) {
        let errors: Vec<Span> =
            self.findings.iter().filter(|f| f.severity == Severity::Error).map(|f| f.span).collect();
        self.findings.retain(|f| f.severity == Severity::Error || !errors.contains(&f.span));
        // A route or rule with an error lacks that part, so it cannot be compared with another.
        let has_error =
            |span: &Span| errors.iter().any(|error| (span.start..span.end).contains(&error.start));
        self.findings.retain(|f| {
            ![codes::SHADOWED, codes::SHADOWED_RULE].contains(&f.code)
                || !f.secondary.iter().map(|(span, _)| span).chain([&f.span]).any(has_error)
        });
        let consequence = |f: &Finding| f.code != codes::SUBSTITUTION && self.unsubstituted.contains(&f.span);
        self.findings.retain(|finding| !consequence(finding));
        self.findings.sort_by_key(|f| (f.span.start, f.code.id()));
        (self.findings, self.dropped)
    }
}

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The configuration cannot be used.
    Error,
    /// The configuration can be used, but is probably not what was intended.
    Warning,
}
