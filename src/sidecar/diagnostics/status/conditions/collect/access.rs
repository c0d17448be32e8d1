//! Collects whom the sidecar has kept out, and which hosts it has denied to the application.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::{Collector, MAX_ITEMS};
use crate::{
    diagnosis::observations::{Barrier, DeniedCaller, Hosts},
    status::denial::Rules,
};
use outrigger_journal::{CONNECTION_MEMORY, DeniedHost, HostDenial, RejectedClient};
use outrigger_policy::{authz::Port, egress::Egress};
use outrigger_process::changes::Topic;
use outrigger_types::Direction;

impl Collector<'_> {
    pub(super) fn denied_callers(&self) -> Vec<DeniedCaller> {
        /// The reason of a denial that has no more specific one.
        const BY_RULES: &str = "denied";
        let inbound = &self.snapshot.inbound;
        let rules = Rules {
            config: &self.running.bundle,
            shared: &self.running.shared,
            policy: &inbound.authz,
            has_store: self.parts.store.is_some(),
        };
        let mut callers = BTreeMap::<&str, DeniedCaller>::new();
        for row in self.connections.iter().filter(|row| row.ends().direction == Direction::Inbound) {
            let Some((_, reason)) = row.denial.filter(|(at, _)| self.is_within(*at, CONNECTION_MEMORY))
            else {
                continue;
            };
            let ends = row.ends();
            let caller = ends.call().ends("").0;
            let is_application = inbound.port().is_none_or(|port| port == ends.port);
            let (id, port) = (rules.identity(caller), inbound.port_at(ends.port));
            let barrier = match reason {
                // A client that may send requests may have connected before it had one.
                _ if is_application && inbound.allows_only_http(id.as_ref(), port) => continue,
                BY_RULES if is_application && !inbound.allows_raw_tcp(id.as_ref()) => Barrier::RequestChecks,
                BY_RULES => rules.denial(caller, port).unwrap_or(Barrier::Lifted),
                _ if ends.is_mutual => Barrier::Passthrough,
                // Anybody can knock at a closed port.
                _ => continue,
            };
            let ports = &mut callers
                .entry(caller)
                .or_insert(DeniedCaller { barrier, ..DeniedCaller::default() })
                .ports;
            if let (Err(index), 1..) = (ports.binary_search(&ends.port), ends.port) {
                ports.insert(index, ends.port);
            }
        }
        let requests = self.history.failures.all().filter(|group| group.is_inbound && !group.is_tcp);
        for group in requests.filter(|group| group.is_denial() && group.count > 0) {
            let port = inbound.port_for(None);
            let may_call =
                inbound.authz.may_allow_requests(rules.identity(&group.peer).as_ref(), Port::Undecided);
            let mut changes =
                self.running.changes.iter().filter(|change| change.topics.contains(&Topic::Access));
            let has_changed = changes.any(|change| change.at + 1 >= group.last && change.at > group.first);
            let barrier = match (&*group.reason, &*group.rule) {
                ("ext_authz", _) => Barrier::ExternalAuthorization,
                _ if !may_call => rules.denial(&group.peer, port).unwrap_or(Barrier::Lifted),
                _ if has_changed => Barrier::Lifted,
                (_, "default_action" | "") => rules.no_rule(),
                (_, name) => rules.rule(name),
            };
            callers.entry(&group.peer).or_insert(DeniedCaller {
                is_partial: may_call && barrier != Barrier::Lifted,
                barrier,
                ports: Vec::from_iter(inbound.port()),
                requests: group.count,
                ..DeniedCaller::default()
            });
        }
        let is_by_port = !inbound.authz.ports().is_empty();
        let named = callers.into_iter().map(|(caller, denied)| DeniedCaller {
            caller: caller.into(),
            is_by_port,
            ..denied
        });
        named.take(MAX_ITEMS).collect()
    }

    pub(super) fn rejected_clients(&self) -> Vec<RejectedClient> {
        let mut clients = self.parts.state.journal.rejected_clients(self.now);
        // The failed handshake of a member looks the same, and has other conditions.
        let is_member = |ip: IpAddr| {
            !ip.is_loopback() && self.view.members.iter().any(|member| member.address.ip() == ip)
        };
        clients.retain(|client| !client.is_tls || !client.address.parse().is_ok_and(is_member));
        clients
    }

    /// The addresses of `clients` at which a member is.
    pub(super) fn members_among(&self, clients: &[RejectedClient]) -> Vec<String> {
        let is_member = |ip: IpAddr| {
            !ip.is_loopback() && self.view.members.iter().any(|member| member.address.ip() == ip)
        };
        clients
            .iter()
            .map(|client| client.address.clone())
            .filter(|address| address.parse().is_ok_and(is_member))
            .collect()
    }

    pub(super) fn hosts(&self) -> Option<Hosts> {
        /// A client may not try a second time, and somebody has to notice first.
        const DENIAL_MEMORY: Duration = Duration::from_secs(10 * 60);
        /// An audit should also show what a nightly job calls.
        const AUDIT_MEMORY: Duration = Duration::from_secs(24 * 60 * 60);
        /// A longer list does not fit into a command.
        const MAX_HOSTS: usize = 20;
        let params = self.running.bundle.directory.local.egress.as_ref()?;
        let mut hosts = Hosts {
            policy: params.policy.as_deref().map(str::to_owned),
            allowed: (params.hosts.len() <= MAX_HOSTS)
                .then(|| params.hosts.iter().map(ToString::to_string).collect()),
            is_captured: self.snapshot.passthrough.is_some(),
            is_pending: self.running.is_list_pending(),
            ..Hosts::default()
        };
        let Some(list) = self.snapshot.egress() else { return Some(hosts) };
        hosts.is_enforced = list.is_enforced();
        let memory = if hosts.is_enforced { DENIAL_MEMORY } else { AUDIT_MEMORY };
        for denied in self.parts.state.journal.denied_hosts() {
            let items = match denied.reason {
                HostDenial::NotAllowed => &mut hosts.unlisted,
                HostDenial::WrongAddress => &mut hosts.unresolved,
            };
            if self.is_within(denied.at, memory)
                && is_current(&denied, list)
                && !items.contains(&item(&denied))
            {
                items.push(item(&denied));
            }
        }
        Some(hosts)
    }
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

#[cfg(test)]
mod tests {
    use outrigger_policy::authz::EnforcementMode;
    use outrigger_types::Mono;

    use super::*;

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
