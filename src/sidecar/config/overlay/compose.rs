//! Combines the trees of a file and of shared records, and attributes each finding to its source.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::{
    Base, RecordKind,
    index::ParseScope,
    record::Candidate,
    tree_edit::{coerce_list, ensure_list, ensure_map, text_entry},
};
use crate::{
    Config, codes, diagnostic, lint, parse,
    report::{Finding, Report, Severity},
    sections::intentions::ACTIONS,
    span::Span,
    tree::{Content, Node},
};
use outrigger_policy::authz::Intentions;

/// Result of reading a combined tree.
pub(super) struct ComposeResult {
    /// The configuration; `None` if there are errors.
    pub(super) bundle: Option<Config>,
    /// Findings per record, with positions in its text.
    pub(super) record_reports: Vec<Report>,
    /// The first error that is not in a record.
    pub(super) file_error: Option<String>,
}

impl Base {
    /// Combines the file with all of `live`, and reads as much as `scope` requires.
    pub(super) fn compose(&self, live: &[Candidate], scope: ParseScope) -> ComposeResult {
        let (root, masked) = self.tree(live, scope);
        let mut report = Report::default();
        let bundle = parse::bundle_of((&root, true), masked, &self.environment, &mut report);
        let bundle = bundle.filter(|_| !report.failed()).and_then(|bundle| self.merge(bundle, live, scope));
        if let (Some(bundle), ParseScope::Needed) = (&bundle, scope) {
            self.find_shadowed(bundle, live, &mut report);
        }
        let (findings, _) = report.finish();
        let mut record_reports: Vec<Report> = live.iter().map(|_| Report::default()).collect();
        let mut file_error = None;
        for finding in findings {
            // The records are placed one after the other.
            let after = live.partition_point(|candidate| candidate.offset <= finding.span.start);
            let at =
                after.checked_sub(1).filter(|at| live.get(*at).is_some_and(|one| one.contains(finding.span)));
            match at.and_then(|at| live.get(at).zip(record_reports.get_mut(at))) {
                Some((candidate, report)) => {
                    self.relocate(finding, candidate, live).add_to(report);
                }
                None if finding.severity == Severity::Error && file_error.is_none() => {
                    file_error = Some(format!(
                        "{} ({}, {})",
                        finding.message,
                        finding.code.id(),
                        self.location(finding.span)
                    ));
                }
                None => {}
            }
        }
        ComposeResult { bundle, record_reports, file_error }
    }

    /// Warns about routes in `live` that are shadowed by a route of the file, because `scope` may not include that
    /// route.
    fn find_shadowed(&self, bundle: &Config, live: &[Candidate], report: &mut Report) {
        let (index, file_routes) = (self.index(), &self.bundle().directory.routes);
        let routes = &bundle.directory.routes;
        let is_unchanged = |position: usize| {
            let (before, now) = (file_routes.get(position), routes.get(position));
            before.zip(now).is_some_and(|(before, now)| Arc::ptr_eq(before, now))
        };
        let stored: FxHashMap<&str, &Candidate> = live
            .iter()
            .filter(|candidate| candidate.kind == RecordKind::Route)
            .map(|candidate| (&*candidate.name, candidate))
            .collect();
        let positions = stored
            .keys()
            .filter_map(|name| index.routes.get(*name).copied())
            .chain(file_routes.len()..routes.len());
        for position in positions {
            let Some(route) = routes.get(position) else { continue };
            let by = index.shadows.shadowed_by(&route.matcher, position, is_unchanged);
            let route_nodes = self.root().get("routes").map_or(&[][..], Node::items);
            let by = by.and_then(|by| Some((file_routes.get(by)?, route_nodes.get(by)?.span)));
            if let (Some(candidate), Some((winner, span))) = (stored.get(&*route.name), by) {
                lint::shadowed_route((route, candidate.span()), (winner, span)).add_to(report);
            }
        }
    }

    pub(super) fn tree(&self, live: &[Candidate], scope: ParseScope) -> (Node, Vec<String>) {
        let (index, span) = (self.index(), self.root().span);
        let mut masked = self.bundle().masked.clone();
        let Content::Map(file_entries) = &self.root().content else { return (self.root().clone(), masked) };
        let mut root = match scope {
            ParseScope::Needed => index.needed_entries(file_entries, live),
            ParseScope::Whole => file_entries.clone(),
        };
        let entries = &mut root;
        let of_kind =
            |kind: RecordKind| live.iter().filter(move |candidate| candidate.kind == kind).peekable();
        let mut routes: Vec<(Option<usize>, &Candidate)> = of_kind(RecordKind::Route)
            .map(|candidate| (index.routes.get(&candidate.name).copied(), candidate))
            .collect();
        // Sorted by their positions in the file.
        routes.sort_by_key(|(position, _)| position.unwrap_or(usize::MAX));
        if !routes.is_empty()
            && let Some(items) = ensure_list(entries, "routes")
        {
            for (position, candidate) in routes {
                if let Some(position) = position {
                    // The secrets of the replaced route are gone.
                    masked.retain(|pointer| !points_into_route(pointer, position));
                }
                match position
                    .and_then(|position| items.get_mut(position))
                    .filter(|_| scope == ParseScope::Whole)
                {
                    Some(item) => *item = candidate.entry(),
                    None => items.push(candidate.entry()),
                }
            }
        }
        let mut rules = of_kind(RecordKind::Intention);
        if rules.peek().is_some()
            && let Some(section) = ensure_map(entries, "intentions")
        {
            if let Intentions::Absent(default_action) = self.bundle().directory.intentions
                && let Some((word, _)) = ACTIONS.iter().find(|(_, action)| *action == default_action)
            {
                section.push(text_entry("default_action", word, Span::default()));
            }
            if let Some(items) = ensure_list(section, "rules") {
                items.extend(rules.map(Candidate::entry));
            }
        }
        for policy in of_kind(RecordKind::Policy) {
            self.apply_policy(entries, (policy, live), &mut masked);
        }
        for canary in of_kind(RecordKind::Canary) {
            canary.declare_target_service(entries);
        }
        let mut limits = of_kind(RecordKind::Limit);
        if limits.peek().is_some()
            && let Some(section) = ensure_map(entries, "service")
            && let Some(items) = coerce_list(section, "rate_limit")
        {
            items.extend(limits.map(Candidate::entry));
        }
        (Node { span, content: Content::Map(root) }, masked)
    }

    /// Converts a finding to positions in the text of `candidate`; positions in other texts become notes.
    fn relocate(&self, mut finding: Finding, candidate: &Candidate, live: &[Candidate]) -> Finding {
        let to_relative = |span: Span| {
            Span::new(span.start.saturating_sub(candidate.offset), span.end.saturating_sub(candidate.offset))
        };
        finding.span = to_relative(finding.span);
        let mut secondary = Vec::new();
        for (span, label) in std::mem::take(&mut finding.secondary) {
            match live.iter().find(|other| other.contains(span)) {
                _ if candidate.contains(span) => secondary.push((to_relative(span), label)),
                Some(other) => finding.notes.push(format!("{label}: {}{}", other.kind.prefix(), other.name)),
                None => finding.notes.push(format!("{label}: {}", self.location(span))),
            }
        }
        finding.secondary = secondary;
        if finding.code == codes::SHADOWED_RULE || finding.help.as_deref() == Some(lint::REORDER_HELP) {
            // The author of a shared entry cannot move or delete the route or rule in the file.
            finding.help = None;
        }
        finding
    }

    /// Formats a position in the file for messages.
    fn location(&self, span: Span) -> String {
        let (name, line) = self.parsed.sources.line_of(span);
        format!("{}:{line}", diagnostic::shorten(name))
    }
}

/// Returns whether the pointer refers to a value in the route at `position`.
fn points_into_route(pointer: &str, position: usize) -> bool {
    let rest = pointer.strip_prefix("/routes/");
    rest.and_then(|rest| rest.split('/').next()).is_some_and(|index| index.parse() == Ok(position))
}
