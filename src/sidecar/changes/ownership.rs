//! Determines which service a shared entry affects: only its sidecars, and operators, may write the entry.

mod canaries;
#[cfg(test)]
mod isolation;
mod names;
mod rollouts;

use crate::{
    core::rollout::Rollout,
    http::{
        canary::ROLLOUTS,
        state::{APPLIED_PREFIX, BUNDLE_KEY},
    },
};
use outrigger_config::{CanaryTarget, Record, RecordKind, is_name};
use outrigger_store::{EntryChange, EntryScope, OwnershipRules, Requirement, Subject, events::EVENTS_PREFIX};

/// Ownership rules for all shared entries.
pub const OWNERSHIP_RULES: OwnershipRules = OwnershipRules {
    prefixes: HISTORY_PREFIXES.split_at(HISTORY_PREFIXES.len() - 3).0,
    history_prefixes: &HISTORY_PREFIXES,
    classify: scope_of,
    classify_change: requirements,
    reserved_for: names::reserved_for,
    list_prefix: Some(APPLIED_PREFIX),
    nested_writes,
    successor,
};

/// The rules of a mesh with pods. Whoever can start a pod is a member there, so entries about the names of the cluster,
/// and the lists of owners, are left to the servers and the operator.
pub const KUBERNETES_OWNERSHIP_RULES: OwnershipRules = OwnershipRules {
    classify: scope_with_namespaces,
    classify_change: requirements_with_namespaces,
    nested_writes: |key, value| {
        if key.starts_with(APPLIED_PREFIX) { None } else { nested_writes(key, value) }
    },
    ..OWNERSHIP_RULES
};

/// Key prefixes of entries with a long history. The last three are among Outrigger's own keys: notes about changes, which
/// every sidecar may write, the entries for tasks, which only an operator may, and the events of the servers.
const HISTORY_PREFIXES: [&str; 9] = [
    RecordKind::Intention.prefix(),
    RecordKind::Route.prefix(),
    RecordKind::Policy.prefix(),
    RecordKind::Limit.prefix(),
    RecordKind::Canary.prefix(),
    ROLLOUTS,
    BUNDLE_KEY,
    RecordKind::Task.prefix(),
    EVENTS_PREFIX,
];

/// Opens the keys below `outrigger/` that `apply` writes.
fn nested_writes(key: &str, value: &[u8]) -> Option<Vec<(String, Option<Vec<u8>>)>> {
    if key == BUNDLE_KEY {
        return Some(Vec::new());
    }
    if key.starts_with(APPLIED_PREFIX) {
        // The next apply of this owner may delete the entries in its list. An invalid list counts as empty.
        let listed: Vec<String> = serde_json::from_slice(value).unwrap_or_default();
        return Some(listed.into_iter().map(|key| (key, None)).collect());
    }
    rollout_changes(key, value)
}

fn successor(key: &str, value: &[u8]) -> Option<String> {
    Record::from_key(key, bytes::Bytes::copy_from_slice(value))?.field("to")
}

/// Returns the entries that a rollout would change.
fn rollout_changes(key: &str, value: &[u8]) -> Option<Vec<(String, Option<Vec<u8>>)>> {
    key.strip_prefix(ROLLOUTS)?;
    // An invalid rollout changes nothing.
    let changes = serde_json::from_slice::<Rollout>(value).map(|rollout| rollout.changes).unwrap_or_default();
    Some(changes.into_iter().map(|(key, change)| (key, change.text.map(String::into_bytes))).collect())
}

fn scope_of(key: &str, value: &[u8]) -> EntryScope {
    let record = Record::from_key(key, bytes::Bytes::copy_from_slice(value));
    let service = record.as_ref().and_then(|record| match record.kind {
        RecordKind::Canary if record.canary_target() != Some(CanaryTarget::Tags) => None,
        RecordKind::Policy | RecordKind::Canary => Some(record.name.to_string()),
        RecordKind::Intention | RecordKind::Limit => record.sole_destination(),
        RecordKind::Route | RecordKind::Task => None,
    });
    // Name prefixes and invalid entries may affect any service.
    let owner = service.filter(|name| is_name(name, "")).map_or(Subject::MultipleServices, Subject::Service);
    EntryScope {
        subject: owner,
        is_access: record.is_some_and(|record| record.kind == RecordKind::Intention || record.has_egress()),
    }
}

fn requirements(change: &EntryChange<'_>) -> Option<Vec<Requirement>> {
    match change.key.strip_prefix(RecordKind::Canary.prefix()) {
        Some(service) => canaries::requirements(service, change),
        None => change.key.starts_with(ROLLOUTS).then(|| rollouts::requirements(change))?,
    }
}

/// The scope of what controls the access to `subject`.
const fn access_of(subject: Subject) -> EntryScope {
    EntryScope { subject, is_access: true }
}

/// The scope of what only steers its requests.
const fn steering_of(subject: Subject) -> EntryScope {
    EntryScope { subject, is_access: false }
}

/// No member takes a step of a canary from or to a name of the cluster.
fn requirements_with_namespaces(change: &EntryChange<'_>) -> Option<Vec<Requirement>> {
    let mut required = requirements(change)?;
    let target = change.before.and_then(|value| successor(change.key, value));
    if change.key.contains('.') || target.is_some_and(|to| to.contains('.')) {
        required.push(steering_of(Subject::MultipleServices).into());
    }
    Some(required)
}

/// Names of the cluster have a dot. Their end is a namespace or a port, though it may look like a version: a canary from
/// `api.team1` to `api.team2` would bring the rules of one namespace into another.
fn scope_with_namespaces(key: &str, value: &[u8]) -> EntryScope {
    let scope = scope_of(key, value);
    let is_of_cluster = matches!(&scope.subject, Subject::Service(name) if name.contains('.'))
        || successor(key, value).is_some_and(|to| is_name(&to, "") && to.contains('.'));
    if is_of_cluster { EntryScope { subject: Subject::MultipleServices, ..scope } } else { scope }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bundle_note_has_history_but_is_not_an_entry_prefix() {
        assert_eq!(
            OWNERSHIP_RULES.prefixes,
            ["intentions/", "routes/", "policies/", "ratelimits/", "canaries/", "rollouts/"]
        );
        assert!(OWNERSHIP_RULES.history_prefixes.contains(&BUNDLE_KEY));
    }

    #[test]
    fn all_shared_entries_have_the_quota_of_the_mesh() {
        assert_eq!(OWNERSHIP_RULES.prefixes, outrigger_store_core::area::SHARED_PREFIXES);
    }

    #[test]
    fn the_list_of_an_owner_needs_the_permission_for_its_entries_and_other_own_keys_stay_closed() {
        let listed = nested_writes("outrigger/applied/team", br#"["routes/pay"]"#);
        assert_eq!(listed, Some(vec![("routes/pay".to_owned(), None)]));
        assert_eq!(nested_writes(BUNDLE_KEY, b"{}"), Some(Vec::new()));
        assert_eq!(nested_writes(crate::NUMBERS_KEY, b"{}"), None);
        assert_eq!(successor("canaries/pay", br#"{"to": "pay-v2"}"#).as_deref(), Some("pay-v2"));
    }

    #[test]
    fn in_kubernetes_no_member_owns_an_entry_about_a_name_of_the_cluster() {
        let rules = KUBERNETES_OWNERSHIP_RULES;
        for (key, text, owner) in [
            ("routes/a", "{ service: api.prod_80 }", None),
            ("policies/api.prod_80", "{ slow_start: 5s }", None),
            ("intentions/a", "{ source: x, action: allow, destination: api.prod }", None),
            ("canaries/api.team1", "{ to: api.team2, percent: 5 }", None),
            ("canaries/api", "{ to: api.v2, percent: 5 }", None),
            ("canaries/api", "{ to: version=1.2, percent: 5 }", Some("api")),
            ("intentions/a", "{ source: web.prod, action: allow, destination: api }", Some("api")),
        ] {
            let expected = owner.map_or(Subject::MultipleServices, |name| Subject::Service(name.to_owned()));
            assert_eq!((rules.classify)(key, text.as_bytes()).subject, expected, "{key}: {text}");
        }
        assert_eq!((rules.nested_writes)("outrigger/applied/team", b"[]"), None);
        assert_eq!((rules.nested_writes)(BUNDLE_KEY, b"{}"), Some(Vec::new()));
    }

    #[test]
    fn a_list_of_allowed_hosts_is_guarded_like_a_rule() {
        let scope = scope_of("policies/shop", b"egress: { hosts: [a.example] }");
        assert_eq!((scope.subject, scope.is_access), (Subject::Service("shop".to_owned()), true));
    }

    #[test]
    fn an_entry_is_owned_by_the_service_it_applies_to() {
        for (key, text, service) in [
            ("intentions/a", "{ source: x, action: deny, destination: shop }", "shop"),
            ("intentions/a", "{ source: x, action: deny }", "-"),
            ("intentions/a", "{ source: x, action: deny, destination: \"shop*\" }", "-"),
            ("intentions/a", "destination: [", "-"),
            ("ratelimits/a", "{ rate: 5/s, destination: shop }", "shop"),
            ("policies/shop", "{ slow_start: 5s }", "shop"),
            ("policies/*", "{ timeout: 5s, only: { services: [shop] } }", "-"),
            ("canaries/shop", "{ to: shop-v2, percent: 5 }", "-"),
            ("intentions/a", "{ source: x, action: deny, destination: 7 }", "-"),
            ("intentions/a", "{ source: x, action: deny, destination: '7' }", "7"),
            ("canaries/shop", "{ to: version=v2, percent: 5 }", "shop"),
            ("canaries/shop", "{ to: bank, percent: 5 }", "-"),
            ("routes/shop", "{ service: shop }", "-"),
        ] {
            let EntryScope { subject: owner, is_access } = scope_of(key, text.as_bytes());
            let expected =
                if service == "-" { Subject::MultipleServices } else { Subject::Service(service.to_owned()) };
            assert_eq!((owner, is_access), (expected, key.starts_with("intentions/")), "{key}: {text}");
        }
    }
}
