//! Reads mappings and reports unknown, missing and conflicting keys.

use super::{
    codes,
    diagnostic::shorten,
    report::{Finding, Report, Severity, error, warning},
    schema::Section,
    shape::Shape,
    span::Span,
    suggest::closest,
    tree::{Content, Entry, Kind, Node},
    value::CONVERTED_SWITCH,
};

/// Mapping whose keys have been checked against the schema.
#[derive(Debug)]
pub(super) struct Fields<'n> {
    entries: &'n [Entry],
    section: &'n Section,
    /// Position for errors about missing keys.
    pub(super) span: Span,
}

impl<'n> Fields<'n> {
    /// Opens a mapping and reports all keys that are not in the schema.
    pub(super) fn open(node: &'n Node, section: &'n Section, report: &mut Report) -> Option<Self> {
        report.accepts(node, || [Shape::Mapping(section.known)]);
        let Content::Map(entries) = &node.content else {
            let message = format!("`{}` is a mapping of keys to values", section.name);
            let finding = error(codes::WRONG_TYPE, node.span, message)
                .label(format!("found {}", node.type_name()))
                .help(format!("write it as `{{ {} }}`", section.example));
            let is_boolean = node.scalar().is_some_and(|scalar| matches!(scalar.kind, Kind::Bool(_)));
            return if is_boolean { finding.note(CONVERTED_SWITCH) } else { finding }.fail(report);
        };
        let fields = Self { entries, section, span: node.span };
        for entry in entries.iter().filter(|entry| !section.known.contains(&entry.key.as_str())) {
            report.add_with(Severity::Error, || fields.unknown_key(entry));
        }
        Some(fields)
    }

    /// Opens the mapping at `key`. If it is missing or invalid, it is empty and has the position `fallback_span`.
    pub(super) fn section(
        &self,
        key: &str,
        section: &'n Section,
        fallback_span: Span,
        report: &mut Report,
    ) -> Self {
        let opened = self.get(key).and_then(|node| Self::open(node, section, report));
        opened.unwrap_or(Self::empty(section, fallback_span))
    }

    /// Returns an empty mapping, for a section that is replaced by the name at `span`.
    pub(super) fn empty(section: &'n Section, span: Span) -> Self {
        Self { entries: &[], section, span }
    }

    /// Returns the finding for an unknown key.
    fn unknown_key(&self, entry: &Entry) -> Finding {
        let Section { name, known, later, aliases, .. } = self.section;
        if later.contains(&entry.key.as_str()) {
            let message = format!("`{}` is not available in this version", entry.key);
            return error(codes::RESERVED_KEY, entry.key_span, message)
                .label("not supported yet")
                .help("remove the key: it has no effect");
        }
        let candidates = known.iter().chain(later.iter()).copied();
        error(codes::UNKNOWN_KEY, entry.key_span, format!("unknown key `{}`", shorten(&entry.key)))
            .label(format!("not a key of `{name}`"))
            .suggest(closest(&entry.key, candidates, aliases))
            .note(format!("keys of `{name}`: {}", known.join(", ")))
    }

    /// Whether the error about an unknown key suggests one of `keys`, so that their absence needs no second one.
    fn has_misspelt(&self, keys: &[&str]) -> bool {
        let Section { known, later, aliases, .. } = self.section;
        let unknown = self.entries.iter().filter(|entry| !known.contains(&entry.key.as_str()));
        let mut meant = unknown
            .filter_map(|entry| closest(&entry.key, known.iter().chain(later.iter()).copied(), aliases));
        meant.any(|key| keys.contains(&key))
    }

    fn entry(&self, key: &str) -> Option<&'n Entry> {
        debug_assert!(self.section.known.contains(&key), "`{key}` is missing in the schema");
        self.entries.iter().find(|entry| entry.key == key)
    }

    /// Returns the value of `key`, if present.
    pub(super) fn get(&self, key: &str) -> Option<&'n Node> {
        self.entry(key).map(|entry| &entry.value)
    }

    /// Returns the position of the value of `key`, or of the mapping if it is missing.
    pub(super) fn span_of(&self, key: &str) -> Span {
        self.get(key).map_or(self.span, |node| node.span)
    }

    /// Reports that `key` has no effect, if it is present; `reason` completes the sentence.
    pub(super) fn reject_key(&self, key: &str, reason: &str, label: &str, report: &mut Report) {
        if let Some(node) = self.get(key) {
            error(codes::CHOICE, node.span, format!("`{key}` has no effect {reason}"))
                .label(label)
                .add_to(report);
        }
    }

    /// Like [`Fields::reject_key`], but only warns.
    pub(super) fn warn_ignored(&self, key: &str, reason: &str, label: &str, report: &mut Report) {
        if let Some(node) = self.get(key) {
            let message = format!("`{key}` has no effect {reason}");
            warning(codes::NO_EFFECT, node.span, message).label(label).add_to(report);
        }
    }

    /// Returns the value of `key`; reports an error with `example` as help if it is missing.
    pub(super) fn require(&self, key: &str, example: &str, report: &mut Report) -> Option<&'n Node> {
        self.get(key).or_else(|| {
            if self.has_misspelt(&[key]) {
                return None;
            }
            error(codes::MISSING_KEY, self.span, format!("`{key}` is missing in `{}`", self.section.name))
                .label(format!("needs `{key}`"))
                .help(format!("add `{example}`"))
                .of_mapping()
                .fail(report)
        })
    }

    /// Reads the value of `key` with `read`; reports an error with `example` as help if it is missing.
    pub(super) fn required<T>(
        &self,
        key: &str,
        example: &str,
        report: &mut Report,
        read: impl FnOnce(&'n Node, &mut Report) -> Option<T>,
    ) -> Option<T> {
        self.require(key, example, report).and_then(|node| read(node, report))
    }

    /// Reads the value of `key` with `read`; returns `default` if it is missing or invalid.
    pub(super) fn or<T>(
        &self,
        key: &str,
        default: T,
        report: &mut Report,
        read: impl FnOnce(&'n Node, &mut Report) -> Option<T>,
    ) -> T {
        self.optional(key, report, read).unwrap_or(default)
    }

    /// Reads the value of `key` with `read`; returns `None` if it is missing or invalid.
    pub(super) fn optional<T>(
        &self,
        key: &str,
        report: &mut Report,
        read: impl FnOnce(&'n Node, &mut Report) -> Option<T>,
    ) -> Option<T> {
        self.get(key).and_then(|node| read(node, report))
    }

    /// Returns the only key of `keys` that is present. More than one is an error; none is an error unless `allow_missing`
    /// allows it.
    pub(super) fn one_of(
        &self,
        keys: &[&'static str],
        allow_missing: AllowMissing,
        report: &mut Report,
    ) -> Option<(&'static str, &'n Node)> {
        let list = || keys.iter().map(|key| format!("`{key}`")).collect::<Vec<_>>().join(", ");
        let mut present = keys.iter().filter_map(|key| self.entry(key).map(|entry| (*key, entry)));
        let Some((key, first)) = present.next() else {
            if allow_missing == AllowMissing::No && !self.has_misspelt(keys) {
                error(codes::CHOICE, self.span, format!("`{}` needs one of {}", self.section.name, list()))
                    .label("none of them is set")
                    .of_mapping()
                    .add_to(report);
            }
            return None;
        };
        for (other, second) in present {
            error(codes::CHOICE, second.key_span, format!("`{other}` and `{key}` exclude each other"))
                .label("remove one of them")
                .related(first.key_span, "conflicts with this key")
                .note(format!("only one of {} can be set", list()))
                .add_to(report);
        }
        Some((key, &first.value))
    }
}

/// Whether all of several keys may be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AllowMissing {
    Yes,
    No,
}

/// Returns the items of a list.
pub(super) fn list<'n>(node: &'n Node, what: &str, report: &mut Report) -> Option<&'n [Node]> {
    report.accepts(node, || [Shape::List]);
    match &node.content {
        Content::List(items) => Some(items),
        Content::Scalar(_) | Content::Map(_) => {
            error(codes::WRONG_TYPE, node.span, format!("expected a list of {what}"))
                .label(format!("found {}", node.type_name()))
                .help("write it as `[a, b]`, or as lines that start with `- `")
                .fail(report)
        }
    }
}

/// Returns the entries of a mapping with user-defined keys.
pub(super) fn named_entries<'n>(node: &'n Node, what: &str, report: &mut Report) -> Option<&'n [Entry]> {
    report.accepts(node, || [Shape::Named]);
    match &node.content {
        Content::Map(entries) => Some(entries),
        Content::Scalar(_) | Content::List(_) => {
            error(codes::WRONG_TYPE, node.span, format!("expected a mapping of {what}"))
                .label(format!("found {}", node.type_name()))
                .fail(report)
        }
    }
}

/// Reads every item of a list; invalid items are reported and skipped.
pub(super) fn each<'n, T>(
    node: &'n Node,
    what: &str,
    report: &mut Report,
    mut read: impl FnMut(&'n Node, &mut Report) -> Option<T>,
) -> Option<Vec<T>> {
    let items = list(node, what, report)?;
    let mut valid = Vec::with_capacity(items.len());
    valid.extend(items.iter().filter_map(|item| read(item, report)));
    Some(valid)
}
