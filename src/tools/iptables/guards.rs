//! Stops the connections that should be captured and cannot be: those that the kernel does not track, and the plaintext calls of
//! containers to members that would reject them. With nft, the rules for the former are part of the table of rules.rs.

use std::net::IpAddr;

use super::{
    ToolArgs,
    extra::{Extra, ExtraRule},
    networks::{Family, Network},
    ports::Ports,
    rules::{Chain, OWN_PORTS, RedirectRules, SSH, SYN_MATCH, multiports},
    tools::{FirewallBackend, ToolError},
};
use outrigger_net::BRIDGES;

const UNTRACKED: Extra = Extra("guard");
const CONTAINERS: Extra = Extra("bridge");

/// Writes the rules that differ.
///
/// # Errors
/// If a tool fails.
pub(super) fn restore(wanted: &RedirectRules, tool: &ToolArgs) -> Result<(), ToolError> {
    for place in tool.places() {
        if place != FirewallBackend::Nft {
            UNTRACKED.set(place, &for_untracked(wanted, place))?;
        }
        CONTAINERS.set(place, &for_containers(wanted, place))?;
    }
    Ok(())
}

/// Removes the rules from all places but `kept`.
///
/// # Errors
/// If a tool has listed some, and cannot remove them.
pub(super) fn remove_except(kept: &[FirewallBackend]) -> Result<(), ToolError> {
    UNTRACKED.remove_except(kept)?;
    CONTAINERS.remove_except(kept)
}

/// Whether `place` has the rules for untracked connections.
pub(super) fn is_installed(wanted: &RedirectRules, place: FirewallBackend) -> bool {
    place == FirewallBackend::Nft || UNTRACKED.is_set(place, &for_untracked(wanted, place))
}

/// Returns the script for iptables that adds the rules for untracked connections.
pub(super) fn print(wanted: &RedirectRules, place: FirewallBackend) -> String {
    UNTRACKED.script(place, "", &for_untracked(wanted, place))
}

/// The number of packets from containers that the present rules have stopped.
pub(super) fn stopped_packets(wanted: &RedirectRules, tool: &ToolArgs) -> u64 {
    let labels =
        |place| for_containers(wanted, place).into_iter().filter(|rule| !rule.text.ends_with("RETURN"));
    let count = |place| {
        let counters = labels(place).next().and_then(|_| CONTAINERS.counters(place).ok()).unwrap_or_default();
        labels(place).filter_map(|rule| counters.get(&rule.label)).sum::<u64>()
    };
    tool.places().into_iter().map(count).sum()
}

fn for_untracked(wanted: &RedirectRules, place: FirewallBackend) -> Vec<ExtraRule> {
    let mut rules = Vec::new();
    for chain in wanted.chains() {
        let mut others = vec!["-m conntrack ! --ctstate INVALID,UNTRACKED", "-p tcp ! --syn"];
        if chain == Chain::Inbound {
            others.extend(["-i lo", "-m addrtype ! --dst-type LOCAL"]);
        }
        let skipped = others.into_iter().map(|other| format!("{other} -j RETURN"));
        let texts = skipped.chain(wanted.iptables_guard(chain, place.families()[0]));
        rules.extend(texts.map(|text| ExtraRule::new(chain.hook(), text)));
    }
    rules
}

fn for_containers(wanted: &RedirectRules, place: FirewallBackend) -> Vec<ExtraRule> {
    let is_nft = place == FirewallBackend::Nft;
    let is_guarded = |ip: IpAddr| {
        place.families().contains(&Network::host(ip).family())
            && !wanted.skip_networks.iter().any(|network| network.contains(ip))
    };
    let mut texts = Vec::new();
    for (ip, open) in wanted.strict_members.iter().filter(|(ip, _)| is_guarded(**ip)) {
        // A container may have a sidecar of its own, which calls the member's.
        let exempt = OWN_PORTS.into_iter().chain([SSH].iter().chain(open).map(|port| *port..=*port));
        let exempt: Ports = wanted.skip_outbound.with(exempt);
        if is_nft {
            let version = if Network::host(*ip).family() == Family::V4 { "ip" } else { "ip6" };
            texts.push(format!(
                "{version} daddr {ip} tcp dport != {{ {exempt} }} counter reject with tcp reset"
            ));
        } else {
            let lists = multiports(&exempt).into_iter();
            texts.extend(lists.map(|list| format!("-p tcp -d {ip} -m multiport --dports {list} -j RETURN")));
            // The table `mangle` cannot reject.
            texts.extend(BRIDGES.map(|name| format!("-p tcp -d {ip} -i {name}+ -j DROP")));
        }
    }
    if texts.is_empty() {
        return Vec::new();
    }
    let others = if is_nft {
        let elsewhere = BRIDGES.map(|name| format!("iifname != \"{name}*\" ")).concat();
        ["meta l4proto != tcp".to_owned(), SYN_MATCH.replace("==", "!="), elsewhere]
            .map(|other| other + " accept")
            .to_vec()
    } else {
        vec!["-p tcp ! --syn -j RETURN".to_owned()]
    };
    others.into_iter().chain(texts).map(|text| ExtraRule::new("forward", text)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_stopped_only_at_the_ports_that_a_member_closes() {
        let strict_members =
            [("10.0.0.2".parse().unwrap(), vec![9100]), ("10.8.0.1".parse().unwrap(), vec![])].into();
        let skip_networks = vec!["10.8.0.0/16".parse().unwrap()];
        let wanted = RedirectRules { strict_members, skip_networks, ..RedirectRules::everything() };
        let rules = for_containers(&wanted, FirewallBackend::Nft);
        let stopping: Vec<&str> =
            rules.iter().map(|rule| &*rule.text).filter(|text| text.contains("reject")).collect();
        assert_eq!(
            stopping,
            [
                "ip daddr 10.0.0.2 tcp dport != { 22, 7946-7947, 9100, 15000-15020 } counter reject with tcp reset"
            ]
        );
        assert!(for_containers(&RedirectRules::everything(), FirewallBackend::Nft).is_empty());
    }
}
