//! Rules that deny still deny if they are invalid. They may be from a newer version, use an unknown role, or have a
//! misspelled key, but their author wanted to block a caller.

use std::sync::Arc;

use super::{Base, Record, RecordKind, RecordStatus, Succession, only, record::matches_destination};
use crate::{Config, diagnostic::shorten, report::Report, sections::rule_parts, tree::Node, yaml};
use outrigger_policy::{
    authz::{Action, EnforcementMode, Intentions, IntentionsParams, RuleParams, RuleSource},
    route::{PathPattern, WildcardMeaning},
};

impl Record {
    /// Returns whether this is a rule that denies, or a rule without a clear `allow`.
    pub fn denies(&self) -> bool {
        let allows = |node: &Node| node.get("action").is_some_and(|action| action.is("allow"));
        self.kind == RecordKind::Intention
            && self.read_lenient(|node| is_rule(node) && !allows(node)) == Some(true)
    }

    /// If this rule denies by a path with wildcards, returns the first such path in a form that release 0.6 enforces.
    pub fn denying_wildcard(&self) -> Option<WildcardMeaning> {
        if self.kind != RecordKind::Intention {
            return None;
        }
        // The exceptions of a rule that allows deny, too.
        let list = self.node()?.at(if self.denies() { "permissions" } else { "except.permissions" })?;
        list.items().iter().find_map(|permission| {
            let text = |key: &str| Some(permission.get(key)?.scalar()?.text.clone());
            let path = text("path")
                .map(PathPattern::Exact)
                .or_else(|| text("path_prefix").map(PathPattern::Prefix))?;
            WildcardMeaning::of(&path)
        })
    }

    /// Describes what sidecars do with this record if it is invalid.
    pub fn effect_if_invalid(&self) -> String {
        let Some(callers) = self.denied_if_invalid() else {
            let is_rule = self.kind == RecordKind::Intention;
            return if is_rule { "ignored, so it neither allows nor denies" } else { "ignored" }.to_owned();
        };
        format!("invalid, so it denies everything to {callers} wherever it may apply, until it is fixed")
    }

    /// The callers to which a sidecar denies everything if it cannot read this record, in words; `None` if it ignores it.
    pub fn denied_if_invalid(&self) -> Option<String> {
        let source = self.read_lenient(source).filter(|_| self.denies())?;
        let named = self.field("source").filter(|_| source != RuleSource::Any);
        Some(named.map_or_else(|| "every caller".to_owned(), |name| format!("`{}`", shorten(&name))))
    }

    /// Applies `read` to the text if it is valid YAML, regardless of other errors.
    pub(super) fn read_lenient<T>(&self, read: impl FnOnce(&Node) -> T) -> Option<T> {
        if let Some(node) = self.node() {
            return Some(read(node));
        }
        yaml::read(std::str::from_utf8(&self.text).ok()?, &mut Report::default()).map(|node| read(&node))
    }
}

fn is_rule(node: &Node) -> bool {
    ["source", "action"].iter().any(|key| node.get(key).is_some())
}

impl Base {
    /// For each rejected rule that denies, adds a rule that denies everything to its source.
    pub(super) fn widen_deny_rules(
        &self,
        records: &[Record],
        succession: &Succession,
        statuses: &mut [RecordStatus],
        bundle: &mut Config,
    ) {
        let mut rules = Vec::new();
        for (record, status) in records.iter().zip(statuses) {
            let RecordStatus::Quarantined(findings) = status else { continue };
            if !record.denies() {
                continue;
            }
            let local = &*bundle.directory.local.name;
            let names = [succession.former_names(local, record), vec![local]].concat();
            let applies = |node: &Node| names.iter().any(|name| may_apply(node, name, bundle));
            let source = record.read_lenient(|node| applies(node).then(|| source(node))).flatten();
            let Some(source) = source else { continue };
            rules.push(RuleParams::unlimited(Arc::from(record.key()), source, Action::Deny));
            *status = RecordStatus::Widened(findings.clone());
        }
        if rules.is_empty() {
            return;
        }
        rules.sort_by(|one, other| one.name.cmp(&other.name));
        let intentions = &mut bundle.directory.intentions;
        if let Intentions::Absent(default_action) = *intentions {
            let params = IntentionsParams {
                mode: EnforcementMode::Enforce,
                default_action,
                roles: Vec::new(),
                rules: Vec::new(),
            };
            *intentions = Intentions::Configured(params);
        }
        if let Intentions::Configured(params) = intentions {
            params.rules.extend(rules);
        }
    }
}

/// Returns whether the rule applies to this sidecar of `service` and its callers, or may apply.
fn may_apply(node: &Node, service: &str, bundle: &Config) -> bool {
    let (mut destination_report, mut only_report) = (Report::default(), Report::default());
    (matches_destination(node, service, bundle, &mut destination_report) || destination_report.failed())
        && (only::applies_as(node, service, bundle, &mut only_report) || only_report.failed())
}

/// Returns the source of the rule; any source if it is invalid.
fn source(node: &Node) -> RuleSource {
    let parsed = node.get("source").and_then(|node| rule_parts::source(node, &mut Report::default()));
    parsed.unwrap_or(RuleSource::Any)
}
