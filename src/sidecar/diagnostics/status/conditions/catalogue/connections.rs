//! Problems with connections that are forwarded as bytes.

use std::collections::BTreeMap;

use super::{finding, finding_for};
use crate::status::{
    conditions::{
        ConditionInput, Finding, TCP_SUBJECT,
        trend::{LARGE_SHARE, Trend, is_many},
    },
    connections::on_ports,
    denial::{Denial, Rules},
};
use outrigger_journal::{CONNECTION_MEMORY, ConnectionRow, Totals};
use outrigger_types::{Direction, kubernetes::is_of_cluster};

/// The callers whose connections this sidecar has denied lately, and would deny again. One connection is enough: a client of
/// a database may not try a second time.
pub(super) fn callers_denied(input: &ConditionInput<'_>) -> Vec<Finding> {
    let (own, inbound) = (&*input.running.bundle.directory.local.name, &input.snapshot.inbound);
    let rules = Rules {
        config: &input.running.bundle,
        shared: &input.running.shared,
        policy: &inbound.authz,
        has_store: input.parts.store.is_some(),
    };
    let mut ports = BTreeMap::<_, Vec<u16>>::new();
    for row in input.connections.iter().filter(|row| row.ends().direction == Direction::Inbound) {
        let Some((_, reason)) = row.denial.filter(|(at, _)| input.now.since(*at) < CONNECTION_MEMORY) else {
            continue;
        };
        let ends = row.ends();
        let (caller, is_application) =
            (ends.call().ends(own).0, inbound.port().is_none_or(|port| port == ends.port));
        // Anybody can knock at a closed port. And a client that may send requests may have connected before it had one.
        let is_harmless = (reason != BY_RULES && !ends.is_mutual)
            || (is_application && inbound.allows_only_http(rules.identity(caller).as_ref()));
        if !is_harmless {
            let is_checked = is_application && !inbound.allows_raw_tcp();
            ports.entry((caller, reason == BY_RULES, is_checked)).or_default().push(ends.port);
        }
    }
    let mut findings = Vec::<Finding>::new();
    for ((caller, is_by_rules, is_checked), ports) in ports {
        let setting = |by: &str, remedy| Some(Denial { by: by.to_owned(), remedy });
        let denial = match (is_by_rules, is_checked) {
            (false, _) => setting(
                "`listeners.inbound.passthrough` keeps out",
                format!("set it to `true` for {own}, and restart the sidecar"),
            ),
            (true, true) => setting(
                "checks that only requests can pass keep out",
                format!("remove `intentions.ext_authz` and the required JWT of {own}"),
            ),
            (true, false) => rules.denial(caller),
        };
        let Some(Denial { by, remedy }) = denial.filter(|_| findings.iter().all(|one| one.subject != caller))
        else {
            continue;
        };
        let text = format!("{by} {caller} → {own}{}", on_ports(ports));
        findings.push(Finding { remedy: Some(remedy), ..finding_for(caller, text) });
    }
    findings
}

/// A member has lately called an address of this machine without mutual TLS, because it cannot know whose address that is.
pub(super) fn address_unannounced(input: &ConditionInput<'_>) -> Option<Finding> {
    let call = input.snapshot.passthrough.as_ref()?.sidecars.unannounced_call()?;
    (input.now.since(call.at) < CONNECTION_MEMORY).then(|| {
        finding(format!(
            "`{}` called {} in plaintext, which strict mutual TLS rejects: the mesh does not know that this machine has \
             that address",
            call.caller, call.destination
        ))
    })
}

/// The services that deny many connections of the application.
pub(super) fn calls_denied(input: &ConditionInput<'_>) -> Vec<Finding> {
    let own = &input.running.bundle.directory.local.name;
    let finding = |(service, rows): (&str, Vec<&ConnectionRow>)| {
        let found = harmed(service, &rows, |totals| totals.denied, "were denied")?;
        let remedy = match input.running.bundle.directory.namespace().is_some() && is_of_cluster(service) {
            true => format!(
                "a rule with `source: {own}` in a ConfigMap of the namespace of `{service}` allows them, unless \
                 another rule denies them"
            ),
            false => format!(
                "`outrigger intentions allow {own} --to {service}` allows them, unless a rule denies them; \
                 `outrigger explain --from {own} tcp://{service}` shows the rule"
            ),
        };
        Some(Finding { remedy: Some(remedy), ..found })
    };
    called_services(input, |_| None).into_iter().filter_map(finding).collect()
}

/// The services to which many connections fail, unless the conditions of their endpoints say so.
pub(super) fn failing<'a>(input: &'a ConditionInput<'_>) -> Vec<Finding> {
    let finding = |(service, rows): (&str, Vec<&ConnectionRow>)| {
        let is_reported = input.history.trends.outbound(service).and_then(Trend::failing).is_some()
            || input.snapshot.cluster(service).is_some_and(|cluster| cluster.endpoints.is_empty());
        let reason = rows.iter().max_by_key(|row| row.recent.unserved)?.failure.filter(|_| !is_reported)?;
        let found = harmed(service, &rows, |totals| totals.unserved, &format!("failed ({reason})"))?;
        let to = rows.first()?.ends().peer;
        Some(Finding {
            remedy: Some(format!("`outrigger tap --recent --to {to}` shows the connections")),
            ..found
        })
    };
    let without_sidecars = |address: &'a str| input.snapshot.name_in_cluster(address.parse().ok()?, address);
    called_services(input, without_sidecars).into_iter().filter_map(finding).collect()
}

/// The outbound connections by service. Of those that pass through, only the ones count whose address `service_at` knows: outside
/// the mesh, clients try addresses that they do not need.
fn called_services<'a>(
    input: &'a ConditionInput<'_>,
    service_at: impl Fn(&'a str) -> Option<&'a str>,
) -> BTreeMap<&'a str, Vec<&'a ConnectionRow>> {
    let mut services = BTreeMap::<_, Vec<_>>::new();
    for row in input.connections.iter().filter(|_| !input.lacks_identity()) {
        let ends = row.ends();
        let service = match ends.peer {
            _ if ends.direction == Direction::Inbound => None,
            "" => None,
            outrigger_directory::PASSTHROUGH => service_at(ends.endpoint),
            service => Some(service),
        };
        if let Some(service) = service {
            services.entry(service).or_default().push(row);
        }
    }
    services
}

/// Holds if `count` selects many of the connections to some ports. Each port is judged by itself: a busy one must not hide
/// another. `fate` says what happened to them.
fn harmed(service: &str, rows: &[&ConnectionRow], count: fn(&Totals) -> u64, fate: &str) -> Option<Finding> {
    let mut ports = BTreeMap::<u16, (u64, u64)>::new();
    for row in rows {
        let (part, all) = ports.entry(row.ends().port).or_default();
        *part += count(&row.recent);
        // A connection that was opened earlier may fail now.
        *all += row.recent.connections.max(count(&row.recent));
    }
    ports.retain(|_, (part, all)| is_many(*part, *all, LARGE_SHARE));
    let (part, all) = ports.values().copied().reduce(|sum, more| (sum.0 + more.0, sum.1 + more.1))?;
    let text =
        format!("{part} of the last {all} connections to `{service}`{} {fate}", on_ports(ports.into_keys()));
    Some(finding_for(&format!("{service}{TCP_SUBJECT}"), text))
}

/// The reason of a denial that has no more specific one.
const BY_RULES: &str = "denied";
