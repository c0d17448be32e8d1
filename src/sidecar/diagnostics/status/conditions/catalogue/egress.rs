//! The hosts outside the mesh that the list of allowed hosts denies, or would deny, and the change that allows them.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use super::{finding, finding_for};
use crate::status::conditions::{ConditionInput, Finding};
use outrigger_config::ALL_SERVICES;
use outrigger_journal::{DeniedHost, HostDenial};
use outrigger_policy::{
    authz::EnforcementMode,
    egress::{Egress, EgressParams},
};

/// The hosts that were denied lately, and would be denied again.
pub(super) fn denied(input: &ConditionInput<'_>) -> Vec<Finding> {
    let list = input.snapshot.egress().filter(|list| list.is_enforced());
    list.map(|list| findings(input, list, DENIAL_MEMORY, "denies")).unwrap_or_default()
}

/// The hosts that were called lately, and that only audit mode allows.
pub(super) fn audited(input: &ConditionInput<'_>) -> Vec<Finding> {
    let list = input.snapshot.egress().filter(|list| !list.is_enforced());
    list.map(|list| findings(input, list, AUDIT_MEMORY, "would deny")).unwrap_or_default()
}

/// There is a list, but the calls of the application do not come to this sidecar.
pub(super) fn unchecked(input: &ConditionInput<'_>) -> Option<Finding> {
    let local = &input.running.bundle.directory.local;
    (local.egress.is_some() && input.snapshot.passthrough.is_none()).then(|| {
        finding(format!(
            "the list of allowed hosts of {} has no effect, because no connections are captured",
            local.name
        ))
    })
}

fn findings(input: &ConditionInput<'_>, list: &Egress, memory: Duration, verb: &str) -> Vec<Finding> {
    let directory = &input.running.bundle.directory;
    let (own, Some(params)) = (&*directory.local.name, &directory.local.egress) else { return Vec::new() };
    let mut all = input.parts.state.journal.denied_hosts();
    all.retain(|one| input.now.since(one.at) < memory && is_current(one, list));
    let finding = |reason: &HostDenial| {
        let hosts: BTreeSet<String> = all.iter().filter(|one| one.reason == *reason).map(item).collect();
        let named: Vec<&str> = hosts.iter().take(MAX_NAMED).map(String::as_str).collect();
        let more = hosts.len() - named.len();
        let more = if more == 0 { String::new() } else { format!(" and {more} more") };
        let text = format!("the list of allowed hosts {verb} {own} → {}{more}", named.join(", "));
        let (subject, text, remedy) = match reason {
            HostDenial::NotAllowed => {
                ("not listed", text, how_to_allow(own, params, directory.namespace(), &named))
            }
            HostDenial::WrongAddress => (
                "wrong address",
                format!("{text}: DNS gives the sidecar no usable address for the name"),
                "make the name resolve on this machine, or add the called address to `egress.hosts`"
                    .to_owned(),
            ),
        };
        (!hosts.is_empty()).then(|| Finding { remedy: Some(remedy), ..finding_for(subject, text) })
    };
    HostDenial::ALL.iter().filter_map(finding).collect()
}

/// Whether `list` would deny the host, too. Only the next call shows that for an address, which may be that of a new name.
fn is_current(denied: &DeniedHost, list: &Egress) -> bool {
    denied.list == list.fingerprint()
        || (denied.reason == HostDenial::NotAllowed
            && denied.host.parse::<IpAddr>().is_err()
            && !list.allows_name(&denied.host, denied.port))
}

/// The host as an item of the list.
fn item(DeniedHost { host, port, .. }: &DeniedHost) -> String {
    match (host.parse::<IpAddr>(), port) {
        (Ok(IpAddr::V6(_)), _) => format!("[{host}]:{port}"),
        (Err(_), 80 | 443) => host.to_string(),
        _ => format!("{host}:{port}"),
    }
}

fn how_to_allow(own: &str, params: &EgressParams, namespace: Option<&str>, hosts: &[&str]) -> String {
    let place = match params.policy.as_deref() {
        None if namespace.is_some() => "`service.egress.hosts` in the settings of the pod".to_owned(),
        None => "`service.egress.hosts` in the configuration file".to_owned(),
        Some(ALL_SERVICES) => {
            format!("`egress.hosts` of the policy for `*`, or give `{own}` a policy with a list of its own")
        }
        Some(policy) if namespace.is_some() => {
            format!("`egress.hosts` of the policy `{policy}`, in its ConfigMap")
        }
        Some(policy) if params.hosts.len() > MAX_NAMED => format!("`egress.hosts` of the policy `{policy}`"),
        Some(policy) => {
            let all = params
                .hosts
                .iter()
                .map(ToString::to_string)
                .chain(hosts.iter().map(|host| (*host).to_owned()));
            let all: Vec<_> = all
                .map(|host| if host.contains(['*', '[']) { format!("\"{host}\"") } else { host })
                .collect();
            format!("the list: `outrigger policies set {policy} 'egress.hosts=[{}]'`", all.join(", "))
        }
    };
    let next =
        if params.mode == EnforcementMode::Audit { "; then set `egress.mode` to `enforce`" } else { "" };
    format!("add the hosts that {own} needs to {place}{next}")
}

/// A client may not try a second time, and somebody has to notice first.
const DENIAL_MEMORY: Duration = Duration::from_secs(10 * 60);
/// An audit should also show what a nightly job calls.
const AUDIT_MEMORY: Duration = Duration::from_secs(24 * 60 * 60);
const MAX_NAMED: usize = 20;

#[cfg(test)]
mod tests {
    use outrigger_types::Mono;

    use super::*;

    #[test]
    fn the_command_keeps_the_hosts_that_are_allowed() {
        let hosts = vec!["*.a.example".parse().unwrap()];
        let params = EgressParams { mode: EnforcementMode::Enforce, hosts, policy: Some("web".into()) };
        let remedy = how_to_allow("web", &params, None, &["b.example", "[2001:db8::1]:25"]);
        let command =
            r#"`outrigger policies set web 'egress.hosts=["*.a.example", b.example, "[2001:db8::1]:25"]'`"#;
        assert!(remedy.ends_with(command), "{remedy}");
    }

    #[test]
    fn a_denial_is_reported_until_the_list_allows_the_host() {
        let list = |host: &str| Egress::new(EnforcementMode::Enforce, &[host.parse().unwrap()]);
        let denied = DeniedHost {
            host: "b.example".into(),
            port: 443,
            reason: HostDenial::NotAllowed,
            list: list("a.example").fingerprint(),
            at: Mono::ZERO,
        };
        let holds = ["a.example", "c.example", "*.example"].map(|host| is_current(&denied, &list(host)));
        assert_eq!(holds, [true, true, false]);
    }
}
