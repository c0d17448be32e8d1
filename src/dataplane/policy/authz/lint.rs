//! Finds rules that do something else than their text suggests, for warnings: rules that can never take effect, and
//! deny rules that match more than their literal text.

use std::{hash::Hash, sync::Arc};

use rustc_hash::FxHashMap;

use super::{Action, Intentions, Permission, RuleParams, RuleSource, Scope, table::BySource};
use crate::route::PathPattern;
use outrigger_types::{NamespacePattern, TrustDomain};

/// Returns the indices of rules that can never take effect, each with the rule that shadows it: an earlier rule of the
/// same source and action that matches the same or more, or, for an allow rule, an unconditional deny rule for all of
/// its callers.
pub fn shadowed_rules(rules: &[RuleParams], trust_domain: &TrustDomain) -> Vec<(usize, usize)> {
    let denials = rules.iter().enumerate();
    let denials = denials.filter(|(_, rule)| rule.action == Action::Deny && is_unconditional(rule));
    let denied = BySource::new(denials.map(|(index, rule)| (&rule.source, index)), trust_domain);
    let mut first_unconditional = FxHashMap::default();
    let mut first_identical = FxHashMap::default();
    let mut found = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        let source = (source_key(&rule.source, trust_domain), rule.action);
        let earlier = record_first(&mut first_identical, (source.clone(), conditions_key(rule)), index)
            .or_else(|| first_unconditional.get(&source).copied().filter(|_| !allows_preflights(rule)));
        if is_unconditional(rule) {
            first_unconditional.entry(source).or_insert(index);
        }
        let covering = || match &rule.source {
            _ if rule.action == Action::Deny => None,
            RuleSource::Anonymous => denied.find_denial(None, trust_domain),
            RuleSource::Any => denied.any.first(),
            RuleSource::ServicePrefix(prefix) | RuleSource::InNamespace(NamespacePattern { prefix, .. }) => {
                denied.by_prefix(prefix).chain([&denied.any]).find_map(|list| list.first())
            }
            RuleSource::Service(name) => {
                denied.find_denial(Some(&trust_domain.service(name).ok()?), trust_domain)
            }
            RuleSource::Id(id) => {
                denied.find_denial(Some(&trust_domain.resolve_service(id.clone())), trust_domain)
            }
        };
        if let Some(by) = earlier.or_else(|| covering().copied()) {
            found.push((index, by));
        }
    }
    found
}

/// Returns the names of deny rules that match more than their literal text: a path in another case or with a trailing
/// slash, one item of a header list, and, for `*`, callers without an identity.
pub fn overbroad_denials(intentions: &Intentions) -> Vec<Arc<str>> {
    let Intentions::Configured(params) = intentions else { return Vec::new() };
    let is_loose =
        |one: &Permission| (!one.exact && !matches!(one.path, PathPattern::Any)) || !one.headers.is_empty();
    let is_overbroad = |rule: &&RuleParams| {
        let permissions = rule.scope.permissions().unwrap_or_default();
        rule.action == Action::Deny && (rule.source == RuleSource::Any || permissions.iter().any(is_loose))
    };
    params.rules.iter().filter(is_overbroad).map(|rule| Arc::clone(&rule.name)).collect()
}

/// Records `index` as the first with this key, or returns the earlier one.
fn record_first<K: Eq + Hash>(known: &mut FxHashMap<K, usize>, key: K, index: usize) -> Option<usize> {
    let first = *known.entry(key).or_insert(index);
    (first != index).then_some(first)
}

fn is_unconditional(rule: &RuleParams) -> bool {
    matches!(rule.scope, Scope::Everything)
        && rule.claims.is_empty()
        && rule.ports.is_empty()
        && rule.except.is_empty()
}

/// Such a rule lets CORS preflights pass without a token, which a rule for all methods does not.
fn allows_preflights(rule: &RuleParams) -> bool {
    let permissions = rule.scope.permissions().unwrap_or_default();
    rule.action == Action::Allow && permissions.iter().any(|one| one.methods.contains(&http::Method::OPTIONS))
}

/// Gives both spellings of one identity the same key.
fn source_key(source: &RuleSource, trust_domain: &TrustDomain) -> RuleSource {
    match source {
        RuleSource::Id(id) => trust_domain
            .service_of(id)
            .map_or_else(|| source.clone(), |name| RuleSource::Service(name.into())),
        other => other.clone(),
    }
}

/// Returns a text that is equal for equal conditions.
fn conditions_key(rule: &RuleParams) -> String {
    format!("{:?} {:?} {:?} {:?}", rule.scope.permissions(), rule.claims, rule.ports, rule.except)
}
