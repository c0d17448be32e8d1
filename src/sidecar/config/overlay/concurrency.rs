//! `concurrency` in a shared policy. Like `egress`, it is for the sidecars of the service itself, so it does not go through
//! the tree of the file.

use super::{Record, RecordKind, RecordStatus, no_findings, only, policy_keys::CONCURRENCY as KEY};
use crate::{
    Config,
    codec::Codec as _,
    codes, defaults,
    report::{Report, error},
    sections::traffic::POLICY_CONCURRENCY,
    tree::Node,
};
use outrigger_types::kubernetes::is_port_name;

impl Record {
    /// Whether this is a policy that limits the requests of each instance of its service.
    pub fn has_concurrency(&self) -> bool {
        self.kind == RecordKind::Policy && self.read_lenient(|node| node.get(KEY).is_some()) == Some(true)
    }
}

/// Checks the limit in `node`, the text of the policy `record`.
pub(super) fn check(record: &Record, node: &Node, report: &mut Report) {
    let Some(entry) = node.entry(KEY) else { return };
    POLICY_CONCURRENCY.read(&entry.value, &defaults::CONCURRENCY, report);
    if is_port_name(&record.name) {
        error(codes::RECORD, entry.key_span, "`concurrency` cannot be set for a port of a Service")
            .label("belongs to the pods that take the calls")
            .help("set it in the policy of their account, `ACCOUNT.NAMESPACE`")
            .add_to(report);
    }
}

/// Gives the local service the limit in its policy, unless that is rejected. A new version under another name does not
/// inherit it: its capacity may differ, and so may its owner.
pub(super) fn apply(records: &[Record], statuses: &mut [RecordStatus], bundle: &mut Config) {
    let is_own =
        |record: &Record| record.kind == RecordKind::Policy && record.name == bundle.directory.local.name;
    let Some((record, status)) = records.iter().zip(statuses).find(|(record, _)| is_own(record)) else {
        return;
    };
    let read = |node: &Node| {
        let report = &mut Report::default();
        let section = node.get(KEY).filter(|_| only::applies_to(node, bundle, report))?;
        POLICY_CONCURRENCY.read(section, &defaults::CONCURRENCY, report)
    };
    let Some(shared) = record.read_lenient(read).flatten() else { return };
    match status {
        RecordStatus::Quarantined(_) | RecordStatus::Widened(_) => return,
        RecordStatus::NotApplicable => *status = RecordStatus::Applied(no_findings(record)),
        RecordStatus::Applied(_) => {}
    }
    bundle.directory.local.concurrency.limit = shared.limit;
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Base, CombinedConfig, PodNeeds, ProcessEnvironment, Text};

    /// A sidecar of `pdf` whose file has the limit 2, with one policy.
    fn combined(route_by_name: bool, name: &str, text: &'static str) -> CombinedConfig {
        let file = format!(
            "{{ version: 1, service: {{ name: pdf, address: 192.0.2.1:80, concurrency: {{ limit: 2, mode: 'off' }} }},
               mtls: {{ mode: disabled }},
               mesh: {{ node: a, gossip_key: '{}', data_dir: none, route_by_name: {route_by_name} }} }}",
            "0123456789abcdef".repeat(4)
        );
        let base = Base::load(&Text::read("a.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment).unwrap();
        assert!(base.findings().is_empty(), "{:?}", base.findings().items());
        base.overlay(&[Record::new(RecordKind::Policy, name.into(), text.into())])
    }

    #[test]
    fn only_the_valid_policy_of_the_own_service_overrides_the_limit_of_the_file() {
        for (name, text, limit, status) in [
            ("pdf", "concurrency: { limit: 4 }", Some(4), "applied"),
            ("pdf", "concurrency: { limit: 0 }", None, "applied"),
            ("pdf", "{ concurrency: { limit: 4 }, timeout: 1s }", Some(4), "applied"),
            ("pdf", "{ concurrency: { limit: 4 }, only: { nodes: [b] } }", Some(2), "elsewhere"),
            ("web", "concurrency: { limit: 4 }", Some(2), "elsewhere"),
            ("*", "concurrency: { limit: 4 }", Some(2), "cannot be set for all services"),
            ("pdf", "concurrency: { limit: 4, mode: enforce }", Some(2), "unknown key `mode`"),
            ("pdf.prod_80", "concurrency: { limit: 4 }", Some(2), "cannot be set for a port"),
        ] {
            for route_by_name in [false, true] {
                let CombinedConfig { bundle, statuses } = combined(route_by_name, name, text);
                let found = match &statuses[0] {
                    RecordStatus::Applied(warnings) if warnings.is_empty() => "applied".to_owned(),
                    RecordStatus::NotApplicable => "elsewhere".to_owned(),
                    other => other.reason().unwrap_or_else(|| format!("{other:?}")),
                };
                assert!(found.contains(status), "{name}: {text}: {found}");
                assert_eq!(bundle.directory.local.concurrency.limit, limit, "{name}: {text}");
            }
        }
    }

    #[test]
    fn a_policy_that_lets_requests_wait_makes_its_service_known_to_callers() {
        let bundle = combined(true, "cold", "{ wait_for_instance: 30s, concurrency: { limit: 1 } }").bundle;
        let found: Vec<_> =
            bundle.directory.clusters.iter().map(|one| (&*one.name, one.wait_for_instance)).collect();
        assert_eq!(found, [("cold", Duration::from_secs(30))]);
    }

    #[test]
    fn pods_of_other_namespaces_do_not_get_a_limit() {
        let record = Record::from_key("policies/pdf.prod", "concurrency: { limit: 4 }".into()).unwrap();
        assert_eq!(
            ["pdf.prod", "pdf.test"].map(|own| PodNeeds::new(own, []).includes(&record)),
            [true, false]
        );
    }
}
