//! Predicts the effect of changed access rules: each sidecar replays the calls that it got on the new rules, and shares
//! only counts by caller.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use outrigger_api::shared::{AccessEffect, AccessShift, ClosingRule};
use outrigger_config::{Record, RecordKind, RecordStatus};
use outrigger_policy::authz::{Action, EnforcementMode, Policy};
use outrigger_snapshot::recent_callers::SampledCall;
use outrigger_types::SpiffeId;

/// Whether a change of these keys can allow or deny calls.
pub(super) fn changes_rules(changed: &HashSet<String>) -> bool {
    changed.iter().any(|key| key.starts_with(RecordKind::Intention.prefix()))
}

/// Replays the calls of `callers` on both policies. The called service is left for the receiver, who has verified it.
pub(super) fn replay(
    [current, proposed]: [Policy; 2],
    callers: &[(Option<SpiffeId>, Vec<SampledCall>)],
) -> Vec<AccessShift> {
    if current.fingerprint() == proposed.fingerprint() {
        return Vec::new();
    }
    let shifts = callers.iter().map(|(caller, calls)| {
        let caller = caller.as_ref();
        let from = caller.map_or("anonymous", |id| current.service(id).unwrap_or(id.as_str()));
        let mut shift = AccessShift { from: from.to_owned(), ..AccessShift::default() };
        for call in calls {
            let weight = u64::from(call.weight);
            shift.calls += weight;
            match decide(&proposed, caller, call) {
                None => shift.undecided += weight,
                action if action == decide(&current, caller, call) => {}
                Some(Action::Allow) => shift.allowed += weight,
                Some(Action::Deny) => shift.denied += weight,
            }
        }
        shift
    });
    shifts.collect()
}

fn decide(policy: &Policy, caller: Option<&SpiffeId>, call: &SampledCall) -> Option<Action> {
    match &call.target {
        _ if policy.mode() == EnforcementMode::Audit => Some(Action::Allow),
        Some((method, path)) => policy.decide_target(caller, call.port, method, path),
        None => Some(policy.decide_connection(caller, call.port).action),
    }
}

/// Adds up what sidecars have predicted; each comes with its name and its service.
pub(super) fn total<'a>(
    sidecars: impl Iterator<Item = (&'a str, &'a str, Option<&'a [AccessShift]>)>,
) -> AccessEffect {
    let (mut sums, mut missing) = (BTreeMap::new(), Vec::new());
    for (node, service, shifts) in sidecars {
        missing.extend(shifts.is_none().then(|| node.to_owned()));
        for shift in shifts.unwrap_or_default() {
            let sum = sums.entry((service, &shift.from)).or_insert_with(|| AccessShift {
                from: shift.from.clone(),
                to: service.to_owned(),
                ..AccessShift::default()
            });
            sum.calls = sum.calls.saturating_add(shift.calls);
            sum.denied = sum.denied.saturating_add(shift.denied);
            sum.allowed = sum.allowed.saturating_add(shift.allowed);
            sum.undecided = sum.undecided.saturating_add(shift.undecided);
        }
    }
    AccessEffect { items: sums.into_values().collect(), missing }
}

/// The `changed` rules that would close all connections here, with or without recent calls. The called service is left for the
/// receiver.
pub(super) fn closing_rules(
    records: &[Record],
    statuses: &[RecordStatus],
    changed: &HashSet<String>,
) -> Vec<ClosingRule> {
    let closing = records.iter().zip(statuses).filter(|(_, status)| status.closes_connections());
    let rules = closing.map(|(record, _)| ClosingRule {
        key: record.key(),
        from: record.field("source").unwrap_or_default(),
        to: String::new(),
    });
    rules.filter(|rule| changed.contains(&rule.key)).take(MAX_CLOSING_RULES).collect()
}

/// Joins what the sidecars of these services have found.
pub(super) fn total_closing<'a>(
    reports: impl Iterator<Item = (&'a str, &'a [ClosingRule])>,
) -> Vec<ClosingRule> {
    let mut distinct = BTreeSet::new();
    for (service, rules) in reports {
        distinct.extend(rules.iter().map(|rule| ClosingRule { to: service.to_owned(), ..rule.clone() }));
    }
    distinct.into_iter().take(MAX_CLOSING_RULES).collect()
}

/// Keeps votes and warnings short.
const MAX_CLOSING_RULES: usize = 50;

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;
    use outrigger_policy::authz::{Intentions, IntentionsParams, Port, RuleParams, RuleSource};
    use outrigger_snapshot::recent_callers::RecentCallers;
    use outrigger_types::{Mono, TrustDomain};

    #[test]
    fn a_rule_with_ports_and_exceptions_shifts_only_the_calls_that_it_is_about() {
        let (domain, recent) = (TrustDomain::default(), RecentCallers::default());
        for caller in ["web", "prometheus"].map(|name| domain.service(name).unwrap()) {
            recent.record((Some(&caller), Port::Application(8080)), Some((&Method::GET, "/")), 1, Mono::ZERO);
            recent.record((Some(&caller), Port::Program(9100)), Some((&Method::GET, "/")), 2, Mono::ZERO);
            recent.record((Some(&caller), Port::Program(9100)), None, 4, Mono::ZERO);
        }
        let mut rule = RuleParams {
            ports: vec![9100],
            ..RuleParams::unlimited("a".into(), RuleSource::Any, Action::Deny)
        };
        rule.except.sources.push(RuleSource::Service("prometheus".into()));
        let policies = [Vec::new(), vec![rule]].map(|rules| {
            let params = IntentionsParams {
                mode: EnforcementMode::Enforce,
                default_action: Action::Allow,
                roles: Vec::new(),
                rules,
            };
            Policy::compile(&Intentions::Configured(params), &domain)
        });
        let shifts = replay(policies, &recent.calls(Mono::ZERO));
        let denied: BTreeMap<_, _> = shifts.iter().map(|shift| (&*shift.from, shift.denied)).collect();
        assert_eq!(denied, BTreeMap::from([("prometheus", 0), ("web", 6)]));
    }
}
