//! Validates a single record: its syntax, its name, and the sidecars that it is limited to.

use std::{str, sync::Arc};

use super::{
    Base, Record, RecordKind, RecordStatus, Succession,
    canary::{self, percent, target_service},
    concurrency, egress, namespaces, only, policy_keys,
    subject::DESTINATION,
    tree_edit::{ensure_map, text_entry},
};
use crate::{
    Config, Findings, Severity, codes, diagnostic, environment, form,
    report::{Report, error},
    sections::listeners::entry_points::takes_routes,
    span::Span,
    tree::{Content, Entry, Node},
    value, yaml,
};
use outrigger_directory::CanaryShare;
use outrigger_policy::route::OUTBOUND_LISTENER;
use outrigger_snapshot::VersionSplit;

/// A valid record that can be combined with the file.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    /// Position in the list of records.
    pub(super) index: usize,
    pub(super) kind: RecordKind,
    pub(super) name: Arc<str>,
    pub(super) text: Arc<str>,
    /// The text as a tree.
    node: Node,
    /// Start of the text, if it is placed after the text of the file.
    pub(super) offset: usize,
    /// Whether the record is for this sidecar, according to `only`.
    pub(super) is_selected: bool,
    /// Whether the record is for this sidecar and affects it.
    pub(super) applies_here: bool,
    /// Whether it is a policy that has nothing for the callers of its service.
    pub(super) is_only_for_instances: bool,
}

impl Candidate {
    /// Reads and validates a record.
    ///
    /// # Errors
    /// The findings, if the record is invalid by itself.
    pub(super) fn read(
        record: &Record,
        (index, offset): (usize, usize),
        base: &Base,
        succession: &Succession,
    ) -> Result<Self, Findings> {
        let key = record.key();
        let to_findings =
            |text: &str, node: Option<&Node>, report: Report| Findings::new(&key, text, node, report);
        let mut report = Report::default();
        let text = match str::from_utf8(&record.text) {
            Ok(text) if !text.trim().is_empty() => text,
            Ok(_) => {
                error(codes::RECORD, Span::default(), "the entry is empty").add_to(&mut report);
                return Err(to_findings("", None, report));
            }
            Err(_) => {
                error(codes::UNREADABLE, Span::default(), "the entry is not UTF-8 text").add_to(&mut report);
                return Err(to_findings("", None, report));
            }
        };
        let Some(mut node) = record.node().cloned().or_else(|| yaml::read(text, &mut report)) else {
            return Err(to_findings(text, None, report));
        };
        environment::reject_substitutions(&mut node, &mut report);
        check_name(record, &node, &mut report);
        let is_selected = only::applies_to(&node, base.bundle(), &mut report);
        let is_relevant = match record.kind {
            RecordKind::Intention | RecordKind::Limit => {
                matches_destination(&node, &base.bundle().directory.local.name, base.bundle(), &mut report)
                    && !namespaces::strays_into(&node, base.bundle().directory.namespace())
            }
            RecordKind::Policy => {
                policy_keys::check(record, &node, &mut report);
                egress::check(record, &node, &mut report);
                concurrency::check(record, &node, &mut report);
                record.is_default() || base.may_call(&record.name)
            }
            RecordKind::Canary => {
                canary::check(&record.name, &node, &mut report);
                base.may_call(&record.name)
            }
            RecordKind::Route => listeners_of(&node).any(|name| takes_routes(&base.bundle().listeners, name)),
            RecordKind::Task => false,
        };
        let applies_here = is_selected && is_relevant || follows_here(record, &node, base, succession);
        let is_name_taken =
            record.kind == RecordKind::Intention && base.rule_names().any(|name| name == &*record.name);
        if is_name_taken && applies_here {
            let message = format!("a rule in the file is also called `{}`", record.name);
            error(codes::RECORD, node.span, message)
                .label("shared rules are added to the rules in the file")
                .help("use another name for the shared rule")
                .add_to(&mut report);
        }
        if record.kind == RecordKind::Route && applies_here {
            check_replaced_route(record, &node, base, &mut report);
        }
        if report.failed() {
            return Err(to_findings(text, Some(&node), report));
        }
        if let (true, Content::Map(entries)) = (is_name_taken, &mut node.content) {
            // It is only checked together with this file, whose names do not matter where it applies.
            entries.retain(|entry| entry.key != NAME);
            entries.push(text_entry(NAME, &format!("elsewhere/{index}"), node.span));
        }
        let (kind, name, text) = (record.kind, Arc::clone(&record.name), Arc::from(text));
        Ok(Self {
            index,
            kind,
            name,
            text,
            node,
            offset,
            is_selected,
            applies_here,
            is_only_for_instances: record.is_only_for_instances(),
        })
    }

    /// Returns the entry for the tree of the file: with its name, and without keys that files do not have.
    pub(super) fn entry(&self) -> Node {
        let mut node = self.node.shifted(self.offset);
        let span = node.span;
        if let Content::Map(entries) = &mut node.content {
            entries.retain(|entry| entry.key != only::ONLY);
            match self.kind {
                RecordKind::Intention => entries.retain(|entry| entry.key != DESTINATION),
                RecordKind::Limit => entries.retain(|entry| entry.key != DESTINATION && entry.key != NAME),
                RecordKind::Policy => entries
                    .retain(|entry| entry.key != NAME && !policy_keys::INSTANCE_KEYS.contains(&&*entry.key)),
                RecordKind::Route | RecordKind::Canary | RecordKind::Task => {}
            }
            let is_named = matches!(self.kind, RecordKind::Route | RecordKind::Intention);
            if is_named && !entries.iter().any(|entry| entry.key == NAME) {
                entries.push(text_entry(NAME, &self.name, span));
            }
        }
        node
    }

    /// Returns whether this is the policy for all services.
    pub(super) fn is_default(&self) -> bool {
        self.kind == RecordKind::Policy && &*self.name == policy_keys::ALL_SERVICES
    }

    /// Returns the text as a tree.
    pub(super) fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the position of the entry after the text of the file.
    pub(super) fn span(&self) -> Span {
        let Span { start, end } = self.node.span;
        Span::new(start + self.offset, end + self.offset)
    }

    /// Returns whether this is a route that sends requests to `service`.
    pub(super) fn sends_to(&self, service: &str) -> bool {
        self.kind == RecordKind::Route && routes_to(&self.node, service)
    }

    /// Returns whether the position is in the text of this record.
    pub(super) fn contains(&self, span: Span) -> bool {
        (self.offset..=self.offset + self.text.len()).contains(&span.start)
    }

    /// Converts the findings about this record.
    pub(super) fn findings(&self, report: Report) -> Findings {
        let key = format!("{}{}", self.kind.prefix(), self.name);
        Findings::new(&key, &self.text, Some(&self.node), report)
    }

    /// Converts the warnings and faults of this record. Those that depend on this sidecar's file or on the order of entries are
    /// dropped if the record is for other sidecars.
    pub(super) fn warnings(&self, report: Report) -> Findings {
        let local_codes = [
            codes::SHADOWED,
            codes::SHADOWED_RULE,
            codes::DENIAL_WITHOUT_MTLS,
            codes::UNCHECKED_DENIAL,
            codes::CLOSES_CONNECTIONS,
        ];
        let destination = self.node.get(DESTINATION).and_then(Node::scalar);
        let is_for_one_service = destination.is_some_and(|name| form::is_name(&name.text, ""));

        let mut filtered = Report::default();
        let (findings, _) = report.finish();
        for mut finding in findings {
            // A rule for several services may do its work at the others.
            if finding.code == codes::UNCHECKED_DENIAL && !is_for_one_service {
                finding.severity = Severity::Warning;
            }
            if self.applies_here || !local_codes.contains(&finding.code) {
                finding.add_to(&mut filtered);
            }
        }
        self.findings(filtered)
    }

    /// Returns the result for a record with errors. If it is for another sidecar, references to its file cannot be
    /// checked here.
    pub(super) fn rejected_status(&self, report: Report) -> RecordStatus {
        let findings = self.findings(report);
        let is_error = |severity: Severity| severity == Severity::Error;
        let mut errors = findings.items().iter().filter(|item| is_error(item.severity));
        let file_codes = [
            codes::UNKNOWN_ROLE,
            codes::UNKNOWN_SERVICE,
            codes::DENIAL_WITHOUT_MTLS,
            codes::UNCHECKED_DENIAL,
        ];
        if !self.applies_here && errors.all(|item| file_codes.contains(&item.code)) {
            return RecordStatus::NotApplicable;
        }
        RecordStatus::Quarantined(findings)
    }
}

/// The listeners of the route at `node`. Mistakes in the list are reported when the route is read.
fn listeners_of(node: &Node) -> impl Iterator<Item = &str> {
    let items = node.get("listeners").map_or(&[][..], Node::items);
    let names = items.iter().filter_map(|item| Some(item.scalar()?.text.as_str()));
    names.chain(items.is_empty().then_some(OUTBOUND_LISTENER))
}

/// Reports a shared route that would take a route of the file away from one of its listeners. Its author did not mean that
/// listener, and the missing route may be the one that keeps visitors from some paths.
fn check_replaced_route(record: &Record, node: &Node, base: &Base, report: &mut Report) {
    let position = base.index().routes.get(&record.name);
    let Some(replaced) = position.and_then(|position| base.bundle().directory.routes.get(*position)) else {
        return;
    };
    if let Some(lost) =
        replaced.matcher.listener_names().find(|own| listeners_of(node).all(|name| name != *own))
    {
        error(codes::RECORD, node.span, format!("a route in the file is also called `{}`", record.name))
            .label(format!("that route is on the listener `{lost}`, and this one is not"))
            .help("use another name for the shared route")
            .add_to(report);
    }
}

pub(super) fn check_name(record: &Record, node: &Node, report: &mut Report) {
    let (what, extra_chars) = (record.kind.noun(), record.kind.extra_name_chars());
    if !form::is_name(&record.name, extra_chars) && !record.is_default() {
        form::bad_name(Span::default(), what, extra_chars).add_to(report);
    }
    let Some(name) = node.get(NAME) else { return };
    if name.scalar().is_some_and(|scalar| scalar.text != *record.name) {
        error(codes::RECORD, name.span, "`name` differs from the key")
            .label(format!("the name in the key is `{}`", diagnostic::shorten(&record.name)))
            .help("remove `name`, or write the entry under this name")
            .add_to(report);
    }
}

/// Returns whether the rule is for callers of `local`, a name of the sidecar with `bundle`.
pub(super) fn matches_destination(node: &Node, local: &str, bundle: &Config, report: &mut Report) -> bool {
    let Some(node) = node.get(DESTINATION) else { return true };
    let Some(scalar) = value::text_scalar(node, "a destination", "shop", report) else { return false };
    only::own_name_matches(&scalar.text, local, bundle.directory.namespace()).unwrap_or_else(|| {
        error(codes::RECORD, node.span, format!("{} is not a destination", value::shown(scalar)))
            .label("not the name of a service")
            .help("for example `shop`, `batch-*`, `*` or `*.NAMESPACE`")
            .add_to(report);
        false
    })
}

pub(super) const NAME: &str = "name";

/// Returns whether the route sends requests to `service`.
pub(super) fn routes_to(route: &Node, service: &str) -> bool {
    let is_target = |node: &Node| node.get("service").is_some_and(|name| name.is(service));
    let split = route.get("split").is_some_and(|split| split.items().iter().any(is_target));
    split
        || is_target(route)
        || route.get("mirror").is_some_and(|mirror| mirror.one_or_more().iter().any(is_target))
}

/// Returns whether the record is a rule or rate limit for a service that the local one stands for.
fn follows_here(record: &Record, node: &Node, base: &Base, succession: &Succession) -> bool {
    succession.former_names(&base.bundle().directory.local.name, record).into_iter().any(|name| {
        let report = &mut Report::default();
        matches_destination(node, name, base.bundle(), report)
            && only::applies_as(node, name, base.bundle(), report)
    })
}

impl Candidate {
    /// Returns the service and the division of its instances, if this is a canary that divides them.
    pub(super) fn version_split(&self) -> Option<(Arc<str>, VersionSplit)> {
        let node = (self.kind == RecordKind::Canary).then(|| self.node())?;
        Some((Arc::clone(&self.name), canary::version_split(node)?))
    }

    /// Returns the percentage and target if this is a canary to another service.
    pub(super) fn canary(&self) -> Option<CanaryShare> {
        let node = (self.kind == RecordKind::Canary).then(|| self.node())?;
        let (service, to) = (Arc::clone(&self.name), Arc::from(target_service(node)?));
        Some(CanaryShare { service, to, percent: percent(node)? })
    }

    /// Adds the service of the new version to `services`, unless it is already there.
    pub(super) fn declare_target_service(&self, root: &mut Vec<Entry>) {
        let Some(CanaryShare { to, .. }) = self.canary() else { return };
        let Some(services) = ensure_map(root, "services") else { return };
        if !services.iter().any(|service| service.key == *to) {
            let (key_span, value) =
                (self.span(), Node { span: self.span(), content: Content::Map(Vec::new()) });
            services.push(Entry { key: to.to_string(), key_span, value });
        }
    }
}
