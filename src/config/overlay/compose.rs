//! Combines the trees of a file and of shared records, and attributes each finding to its source.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::{
    Base, Named, RecordKind,
    index::ParseScope,
    record::{Candidate, text_entry},
};
use crate::{
    config::{
        Bundle, codes, lint, parse,
        report::{Finding, Report, Severity},
        sections::intentions::ACTIONS,
        span::{Lines, Span},
        tree::{Content, Entry, Node},
        value,
    },
    policy::authz::Intentions,
};

/// Result of reading a combined tree.
pub(super) struct ComposeResult {
    /// The configuration; `None` if there are errors.
    pub(super) bundle: Option<Bundle>,
    /// Findings per record, with positions in its text.
    pub(super) own: Vec<Report>,
    /// The first error that is not in a record.
    pub(super) elsewhere: Option<String>,
}

impl Base {
    /// Combines the file with all of `live`, and reads as much as `extent` requires.
    pub(super) fn compose(&self, live: &[Candidate], extent: ParseScope) -> ComposeResult {
        let (root, masked) = self.tree(live, extent);
        let mut report = Report::default();
        let bundle = parse::bundle(&root, masked, &Named(self.host.as_deref()), &mut report);
        let bundle = bundle.filter(|_| !report.failed()).and_then(|bundle| self.merge(bundle, live, extent));
        if let (Some(bundle), ParseScope::Needed) = (&bundle, extent) {
            self.find_shadowed(bundle, live, &mut report);
        }
        let (findings, _) = report.finish();
        let mut own: Vec<Report> = live.iter().map(|_| Report::default()).collect();
        let mut elsewhere = None;
        for finding in findings {
            // The records are placed one after the other.
            let after = live.partition_point(|candidate| candidate.offset <= finding.span.start);
            let at =
                after.checked_sub(1).filter(|at| live.get(*at).is_some_and(|one| one.holds(finding.span)));
            match at.and_then(|at| live.get(at).zip(own.get_mut(at))) {
                Some((candidate, report)) => {
                    self.within(finding, candidate, live).add_to(report);
                }
                None if finding.severity == Severity::Error && elsewhere.is_none() => {
                    elsewhere = Some(format!(
                        "{} ({}, {})",
                        finding.message,
                        finding.code.id(),
                        self.place(finding.span)
                    ));
                }
                None => {}
            }
        }
        ComposeResult { bundle, own, elsewhere }
    }

    /// Warns about routes in `live` that are shadowed by a route of the file, because `extent` may not include that
    /// route.
    fn find_shadowed(&self, bundle: &Bundle, live: &[Candidate], report: &mut Report) {
        let (index, own) = (self.index(), &self.bundle().directory.routes);
        let routes = &bundle.directory.routes;
        let is_there = |place: usize| {
            let (before, now) = (own.get(place), routes.get(place));
            before.zip(now).is_some_and(|(before, now)| Arc::ptr_eq(before, now))
        };
        let stored: FxHashMap<&str, &Candidate> = live
            .iter()
            .filter(|candidate| candidate.kind == RecordKind::Route)
            .map(|candidate| (&*candidate.name, candidate))
            .collect();
        let places =
            stored.keys().filter_map(|name| index.routes.get(*name).copied()).chain(own.len()..routes.len());
        for place in places {
            let Some(route) = routes.get(place) else { continue };
            let by = index.shadows.over(&route.matcher, place, is_there);
            let written = self.root().get("routes").map_or(&[][..], Node::items);
            let by = by.and_then(|by| Some((own.get(by)?, written.get(by)?.span)));
            if let (Some(candidate), Some((winner, span))) = (stored.get(&*route.name), by) {
                lint::shadowed_route(candidate.span(), &winner.name, span).add_to(report);
            }
        }
    }

    pub(super) fn tree(&self, live: &[Candidate], extent: ParseScope) -> (Node, Vec<String>) {
        let (index, span) = (self.index(), self.root().span);
        let mut masked = self.bundle().masked.clone();
        let Content::Map(of_the_file) = &self.root().content else { return (self.root().clone(), masked) };
        let mut root = match extent {
            ParseScope::Needed => index.needed(of_the_file, live),
            ParseScope::Whole => of_the_file.clone(),
        };
        let entries = &mut root;
        let of = |kind: RecordKind| live.iter().filter(move |candidate| candidate.kind == kind).peekable();
        let mut routes: Vec<(Option<usize>, &Candidate)> = of(RecordKind::Route)
            .map(|candidate| (index.routes.get(&candidate.name).copied(), candidate))
            .collect();
        // Sorted by their positions in the file.
        routes.sort_by_key(|(place, _)| place.unwrap_or(usize::MAX));
        if !routes.is_empty()
            && let Some(items) = list_in(entries, "routes")
        {
            for (place, candidate) in routes {
                if let Some(place) = place {
                    // The secrets of the replaced route are gone.
                    masked.retain(|pointer| !is_within(pointer, place));
                }
                match place.and_then(|place| items.get_mut(place)).filter(|_| extent == ParseScope::Whole) {
                    Some(item) => *item = candidate.entry(),
                    None => items.push(candidate.entry()),
                }
            }
        }
        let mut rules = of(RecordKind::Intention);
        if rules.peek().is_some()
            && let Some(section) = map_in(entries, "intentions")
        {
            if let Intentions::Absent(usual) = self.bundle().directory.intentions
                && let Some((word, _)) = ACTIONS.iter().find(|(_, action)| *action == usual)
            {
                section.push(text_entry("default_action", word, Span::default()));
            }
            if let Some(items) = list_in(section, "rules") {
                items.extend(rules.map(Candidate::entry));
            }
        }
        for policy in of(RecordKind::Policy) {
            self.put_policy(entries, policy, &mut masked);
        }
        for canary in of(RecordKind::Canary) {
            canary.name_its_service(entries);
        }
        let mut limits = of(RecordKind::Limit);
        if limits.peek().is_some()
            && let Some(section) = map_in(entries, "service")
            && let Some(items) = several_in(section, "rate_limit")
        {
            items.extend(limits.map(Candidate::entry));
        }
        (Node { span, content: Content::Map(root) }, masked)
    }

    /// Converts a finding to positions in the text of `candidate`; positions in other texts become notes.
    fn within(&self, mut finding: Finding, candidate: &Candidate, live: &[Candidate]) -> Finding {
        let back = |span: Span| {
            Span::new(span.start.saturating_sub(candidate.offset), span.end.saturating_sub(candidate.offset))
        };
        finding.span = back(finding.span);
        let mut secondary = Vec::new();
        for (span, label) in std::mem::take(&mut finding.secondary) {
            match live.iter().find(|other| other.holds(span)) {
                _ if candidate.holds(span) => secondary.push((back(span), label)),
                Some(other) => finding.notes.push(format!("{label}: {}{}", other.kind.prefix(), other.name)),
                None => finding.notes.push(format!("{label}: {}", self.place(span))),
            }
        }
        finding.secondary = secondary;
        if finding.code == codes::NEVER_DECIDES || finding.code == codes::SHADOWED {
            // The author of a shared entry cannot delete the route or rule in the file.
            finding.help = None;
        }
        finding
    }

    /// Formats a position in the file for messages.
    fn place(&self, span: Span) -> String {
        format!("{}:{}", value::shorten(&self.name), Lines::of(&self.text).position(span.start).line)
    }
}

/// Returns whether the pointer refers to a value in the route at `place`.
fn is_within(pointer: &str, place: usize) -> bool {
    let rest = pointer.strip_prefix("/routes/");
    rest.and_then(|rest| rest.split('/').next()).is_some_and(|index| index.parse() == Ok(place))
}

/// Returns the list at `key`; creates it if it is missing.
fn list_in<'e>(entries: &'e mut Vec<Entry>, key: &str) -> Option<&'e mut Vec<Node>> {
    match content_in(entries, key, Content::List(Vec::new()))? {
        Content::List(items) => Some(items),
        Content::Scalar(_) | Content::Map(_) => None,
    }
}

/// Returns the list at `key`; wraps a single item into a list.
fn several_in<'e>(entries: &'e mut Vec<Entry>, key: &str) -> Option<&'e mut Vec<Node>> {
    if let Some(entry) = entries.iter_mut().find(|entry| entry.key == key)
        && let Content::Map(_) = &entry.value.content
    {
        let span = entry.value.span;
        let one = std::mem::replace(&mut entry.value, Node { span, content: Content::List(Vec::new()) });
        entry.value.content = Content::List(vec![one]);
    }
    list_in(entries, key)
}

/// Returns the mapping at `key`; creates it if it is missing.
pub(super) fn map_in<'e>(entries: &'e mut Vec<Entry>, key: &str) -> Option<&'e mut Vec<Entry>> {
    match content_in(entries, key, Content::Map(Vec::new()))? {
        Content::Map(entries) => Some(entries),
        Content::Scalar(_) | Content::List(_) => None,
    }
}

fn content_in<'e>(entries: &'e mut Vec<Entry>, key: &str, empty: Content) -> Option<&'e mut Content> {
    let at = entries.iter().position(|entry| entry.key == key).unwrap_or_else(|| {
        let value = Node { span: Span::default(), content: empty.clone() };
        entries.push(Entry { key: key.to_owned(), key_span: Span::default(), value });
        entries.len() - 1
    });
    let content = entries.get_mut(at).map(|entry| &mut entry.value.content)?;
    if let Content::Scalar(_) = content {
        // An empty `routes:` has the same meaning as `routes: []`.
        *content = empty;
    }
    Some(content)
}
