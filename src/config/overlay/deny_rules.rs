//! Rules that deny still deny if they are invalid. They may be from a newer version, use an unknown role, or have a
//! misspelled key, but their author wanted to block a caller.

use std::sync::Arc;

use super::{Base, Record, RecordKind, RecordStatus, only, record::destination};
use crate::{
    config::{Bundle, report::Report, sections::intentions, tree::Node, yaml},
    policy::authz::{Action, EnforcementMode, Intentions, IntentionsParams, RuleParams, RuleSource, Scope},
};

impl Record {
    /// Returns whether this is a rule that denies, or a rule without a clear `allow`.
    pub fn denies(&self) -> bool {
        let says_allow = |node: &Node| node.get("action").is_some_and(|action| action.is("allow"));
        self.kind == RecordKind::Intention
            && self.read_freely(|node| is_rule(node) && !says_allow(node)) == Some(true)
    }

    /// Applies `read` to the text if it is valid YAML, regardless of other errors.
    fn read_freely<T>(&self, read: impl FnOnce(&Node) -> T) -> Option<T> {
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
    pub(super) fn deny_widely(
        &self,
        records: &[Record],
        standings: &mut [RecordStatus],
        bundle: &mut Bundle,
    ) {
        let mut rules = Vec::new();
        for (record, standing) in records.iter().zip(standings) {
            let RecordStatus::Quarantined(findings) = standing else { continue };
            if !record.denies() {
                continue;
            }
            let source = record.read_freely(|node| is_here(node, bundle).then(|| source(node))).flatten();
            let Some(source) = source else { continue };
            rules.push(RuleParams {
                name: Arc::from(record.key()),
                source,
                action: Action::Deny,
                scope: Scope::Everything,
                claims: Vec::new(),
            });
            *standing = RecordStatus::Widened(findings.clone());
        }
        if rules.is_empty() {
            return;
        }
        rules.sort_by(|one, other| one.name.cmp(&other.name));
        let intentions = &mut bundle.directory.intentions;
        if let Intentions::Absent(default_action) = *intentions {
            let given = IntentionsParams {
                mode: EnforcementMode::Enforce,
                default_action,
                roles: Vec::new(),
                rules: Vec::new(),
            };
            *intentions = Intentions::Given(given);
        }
        if let Intentions::Given(given) = intentions {
            given.rules.extend(rules);
        }
    }
}

/// Returns whether the rule applies to this sidecar and its callers, or may apply.
fn is_here(node: &Node, bundle: &Bundle) -> bool {
    let (mut whose, mut whom) = (Report::default(), Report::default());
    (destination(node, &bundle.directory.local.name, &mut whose) || whose.failed())
        && (only::is_for(node, bundle, &mut whom) || whom.failed())
}

/// Returns the source of the rule; any source if it is invalid.
fn source(node: &Node) -> RuleSource {
    let named = node.get("source").and_then(|node| intentions::source(node, &mut Report::default()));
    named.unwrap_or(RuleSource::Any)
}
