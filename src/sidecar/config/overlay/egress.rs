//! `egress` in a shared policy. Most keys of a policy are for the callers of its service; this one is for the sidecars of
//! the service itself, so it does not go through the tree of the file.

use std::sync::Arc;

use super::{ALL_SERVICES, Record, RecordKind, RecordStatus, Succession, only, policy_keys::EGRESS as KEY};
use crate::{
    Config, Findings,
    codec::Codec as _,
    codes,
    report::{Report, error},
    sections::egress::EGRESS,
    tree::Node,
};
use outrigger_policy::egress::EgressParams;
use outrigger_types::kubernetes::is_port_name;

impl Record {
    /// Whether this is a policy with a list of allowed hosts.
    pub fn has_egress(&self) -> bool {
        self.kind == RecordKind::Policy && self.read_lenient(|node| node.get(KEY).is_some()) == Some(true)
    }

    /// Whether this is the policy of one service, and has nothing but that list.
    pub(super) fn is_only_egress(&self) -> bool {
        !self.is_default() && self.has_egress() && self.keys() == [KEY]
    }
}

/// Checks the list in `node`, the text of the policy `record`.
pub(super) fn check(record: &Record, node: &Node, report: &mut Report) {
    let Some(entry) = node.entry(KEY) else { return };
    EGRESS.read(&entry.value, &EgressParams::default(), report);
    if is_port_name(&record.name) {
        error(codes::RECORD, entry.key_span, "`egress` cannot be set for a port of a Service")
            .label("belongs to the pods that make the calls")
            .help("set it in the policy of their account, `ACCOUNT.NAMESPACE`")
            .add_to(report);
    }
}

/// Gives the local service the first list that there is: in its policy, in the file, in the policy of an earlier version of it,
/// or in the policy for all services.
///
/// The list of a rejected policy applies, too, with its valid hosts. Its author wanted to close the others.
pub(super) fn apply(
    records: &[Record],
    succession: &Succession,
    statuses: &mut [RecordStatus],
    bundle: &mut Config,
) {
    let own = Arc::clone(&bundle.directory.local.name);
    let mut names = vec![&*own];
    if bundle.directory.local.egress.is_none() {
        names.extend(succession.earlier_versions(&own));
        names.push(ALL_SERVICES);
    }
    let found = names.into_iter().find_map(|name| {
        let at = records.iter().position(|one| one.kind == RecordKind::Policy && *one.name == *name)?;
        let read = |node: &Node| {
            let report = &mut Report::default();
            let list = node
                .get(KEY)
                .filter(|_| only::applies_as(node, name_at(name, &own), bundle, report) || report.failed())?;
            Some(EGRESS.read(list, &EgressParams::default(), report).unwrap_or_default())
        };
        Some((at, records.get(at)?.read_lenient(read)??))
    });
    let Some((at, list)) = found else { return };
    let (Some(record), Some(status)) = (records.get(at), statuses.get_mut(at)) else { return };
    bundle.directory.local.egress = Some(EgressParams { policy: Some(Arc::clone(&record.name)), ..list });
    if matches!(status, RecordStatus::NotApplicable) {
        *status = RecordStatus::Applied(Findings::new(&record.key(), "", None, Report::default()));
    }
}

/// The name under which the `only` of the policy `name` sees a sidecar of the service `own`.
fn name_at<'a>(name: &'a str, own: &'a str) -> &'a str {
    if name == ALL_SERVICES { own } else { name }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Base, CombinedConfig, PodNeeds, ProcessEnvironment, Text};
    use outrigger_types::Tags;

    fn record(key: &str, text: &'static str) -> Record {
        Record::from_key(key, text.into()).unwrap()
    }

    /// A sidecar of `web-v2` with these further keys of `service`.
    fn combined(keys: &str, records: &[Record]) -> CombinedConfig {
        let file = format!(
            "{{ version: 1, service: {{ name: web-v2, address: 192.0.2.1:80, {keys} }}, mtls: {{ mode: disabled }},
               mesh: {{ node: a, gossip_key: '{}', data_dir: none, route_by_name: true }} }}",
            "0123456789abcdef".repeat(4)
        );
        Base::load(&Text::read("a.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment)
            .unwrap()
            .overlay(records)
    }

    fn hosts(keys: &str, records: &[Record]) -> Option<String> {
        let list = combined(keys, records).bundle.directory.local.egress?;
        Some(list.hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn the_nearest_list_applies() {
        let all = [
            record("policies/shop", "egress: { hosts: [other] }"),
            record("policies/*", "egress: { hosts: [default] }"),
            record("canaries/web", "{ to: web-v2, percent: 5 }"),
            record("policies/web", "egress: { hosts: [earlier] }"),
            record("policies/web-v2", "{ egress: { hosts: [own] }, slow_start: 1s }"),
        ];
        let file = "egress: { hosts: [file] }";
        assert_eq!(hosts("", &all[..1]), None);
        for (keys, count, expected) in
            [("", 2, "default"), ("", 4, "earlier"), (file, 4, "file"), (file, 5, "own")]
        {
            assert_eq!(hosts(keys, &all[..count]).as_deref(), Some(expected));
        }
        assert_eq!(hosts("", &[record("policies/web-v2", "{ egress: {}, only: { nodes: [b] } }")]), None);
    }

    #[test]
    fn a_mistake_in_a_policy_opens_nothing() {
        for (text, expected) in [
            ("egress: { hosts: [a, 'https://b'] }", "a"),
            ("{ egress: { hosts: [a] }, slow_start: soon }", "a"),
            ("{ egress: { hosts: [a] }, only: { node: [b] } }", "a"),
            ("egress: [a]", ""),
        ] {
            let records = [record("policies/web-v2", text)];
            assert_eq!(hosts("", &records).as_deref(), Some(expected), "{text}");
            assert!(matches!(combined("", &records).statuses[0], RecordStatus::Quarantined(_)), "{text}");
        }
    }

    #[test]
    fn a_list_concerns_only_its_own_service() {
        let records =
            ["policies/web-v2", "policies/api.prod"].map(|key| record(key, "egress: { hosts: [a] }"));
        let CombinedConfig { bundle, statuses } = combined("", &records);
        assert!(matches!(statuses[..], [RecordStatus::Applied(_), RecordStatus::NotApplicable]));
        assert!(bundle.directory.clusters.is_empty());
        let votes = |service| records[1].may_apply_to(&Succession::default(), service, "a", &Tags::default());
        assert!(votes("api.prod") && !votes("web.prod"));
        let reads = |service| PodNeeds::new(service, []).includes(&records[1]);
        assert!(reads("api.prod") && !reads("api.test"));
    }

    #[test]
    fn a_port_of_a_service_has_no_list() {
        let status = combined("", &[record("policies/api.prod_80", "egress: {}")]).statuses.remove(0);
        assert!(status.reason().unwrap().contains("cannot be set for a port"));
    }
}
