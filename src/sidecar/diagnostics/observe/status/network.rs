//! Causes that many members report in their own words: blocked ports, and certificates that no server renews.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use super::report::Report;
use crate::{
    observe::members::Answer,
    status::ports::{REMEDY, describe},
};
use outrigger_api::{mesh::Cause, rfc3339};
use outrigger_membership::{MemberId, MembershipView};
use outrigger_types::short_duration;

/// Replaces the conditions about blocked ports in `reports` by causes: one for each port and each set of senders. The first
/// list has those that harm calls.
pub(super) fn take_blocked_ports(reports: &mut [Answer<Report>], view: &MembershipView) -> [Vec<Cause>; 2] {
    let is_about_port = |name: &str| name.starts_with(BLOCKED);
    let conditions = reports.iter().flat_map(|one| &one.body.conditions);
    let since = conditions.filter(|one| is_about_port(&one.name)).map(|one| one.since.clone()).min();
    let mut senders = BTreeMap::<_, BTreeSet<&str>>::new();
    for (report, (to, port)) in
        reports.iter().flat_map(|one| one.body.blocked.iter().map(move |found| (one, found)))
    {
        let Some(to) = view.member(MemberId(*to)) else { continue };
        if let Some((name, facts)) = port.name_at(to).zip(to.facts.as_ref()) {
            senders.entry((*port, name, &*facts.service, &*facts.node)).or_default().insert(&report.node);
        }
    }
    let mut receivers = BTreeMap::<_, (BTreeSet<&str>, BTreeSet<&str>)>::new();
    for ((port, name, service, node), from) in senders {
        let (nodes, services) = receivers.entry((port, name, from)).or_default();
        nodes.insert(node);
        services.insert(service);
    }
    let mut causes = [Vec::new(), Vec::new()];
    for ((port, name, from), (to, services)) in receivers {
        causes[usize::from(!port.carries_calls())].push(Cause {
            condition: BLOCKED.to_owned(),
            severity: "warning".to_owned(),
            nodes: to.iter().map(|node| (*node).to_owned()).collect(),
            service: services.first().copied().unwrap_or_default().to_owned(),
            text: describe(&name, &from, &to),
            remedy: REMEDY.to_owned(),
            since: since.clone(),
            ..Cause::default()
        });
    }
    reports.iter_mut().for_each(|one| one.body.conditions.retain(|one| !is_about_port(&one.name)));
    causes
}

/// Puts the blocked ports first, and adds those that the diagnosis has taken for effects: a member without UDP looks cut off.
pub(super) fn put_first(causes: &mut Vec<Cause>, blocked: impl IntoIterator<Item = Cause>) {
    for cause in blocked {
        if causes.iter().all(|known| known.text != cause.text) {
            causes.push(cause);
        }
    }
    causes.sort_by_key(|cause| cause.condition != BLOCKED);
}

/// Gives the members whose certificates are not renewed one text, with the time until the first of them expires.
pub(super) fn share_countdown(reports: &mut [Answer<Report>], now: SystemTime) {
    const CONDITION: &str = "certificate-not-renewed";
    let affected = reports.iter().filter(|one| one.body.conditions.iter().any(|one| one.name == CONDITION));
    let ends = affected
        .filter_map(|one| humantime::parse_rfc3339(one.body.member.certificate_expires_at.as_ref()?).ok());
    let Some(first) = ends.min() else { return };
    let left = short_duration(first.duration_since(now).unwrap_or_default());
    let text =
        format!("no server renews the certificates; the first expires in {left}, at {}", rfc3339(first));
    for condition in
        reports.iter_mut().flat_map(|one| &mut one.body.conditions).filter(|one| one.name == CONDITION)
    {
        condition.text.clone_from(&text);
    }
}

/// The name of the cause, and the beginning of the names of both conditions.
const BLOCKED: &str = "port-blocked";

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_api::sidecar::Condition;

    #[test]
    fn the_countdown_of_the_mesh_is_that_of_the_first_certificate_that_is_not_renewed() {
        let report = |condition: &str, end: &str| {
            let mut body = Report::default();
            body.member.certificate_expires_at = Some(end.to_owned());
            body.conditions.push(Condition { name: condition.to_owned(), ..Condition::default() });
            Answer { node: String::new(), service: String::new(), body }
        };
        let mut reports = [
            report("certificate-not-renewed", "1970-01-01T20:00:00Z"),
            report("certificate-not-renewed", "1970-01-01T16:30:00Z"),
            report("disk-low", "1970-01-01T01:00:00Z"),
        ];
        share_countdown(&mut reports, SystemTime::UNIX_EPOCH);
        let text = "no server renews the certificates; the first expires in 16h 30m, at 1970-01-01T16:30:00Z";
        assert_eq!(reports.map(|one| one.body.conditions[0].text.clone()), [text, text, ""]);
    }
}
