//! Stops the connections that should be captured and cannot be: those that the kernel does not track, those of IPv6 if
//! ip6tables cannot redirect, and the plaintext calls of containers to members that would reject them. With nft, the rules for the
//! first kind are part of the table of rules.rs.

use std::{collections::BTreeMap, fs, net::IpAddr, path::Path};

use super::{
    ToolArgs,
    apply::has_ipv6_neighbours,
    extra::{Extra, ExtraRule},
    networks::{Family, Network},
    ports::Ports,
    rules::{Chain, OWN_PORTS, RedirectRules, SSH, SYN_MATCH, multiports},
    tools::{FirewallBackend, Flavor, ToolError},
};
use outrigger_net::{BRIDGES, is_bridge};

const UNTRACKED: Extra = Extra("guard");
const CONTAINERS: Extra = Extra("bridge");
const CLOSED: Extra = Extra("closed");
/// nft redirects both IP versions or none.
const IPV6: FirewallBackend = FirewallBackend::Iptables(Flavor::Default, Family::V6);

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
    if tool.closes_ipv6 {
        CLOSED.set(IPV6, &for_ipv6(wanted))?;
    }
    Ok(())
}

/// Whether IPv6 connections should be dropped, and other machines can make some that are not.
pub(super) fn ipv6_escapes(wanted: &RedirectRules, tool: &ToolArgs) -> bool {
    tool.closes_ipv6 && has_ipv6_neighbours() && !CLOSED.is_set(IPV6, &for_ipv6(wanted))
}

/// Removes the rules that drop IPv6 connections.
///
/// # Errors
/// If a tool has listed some, and cannot remove them.
pub(super) fn reopen_ipv6() -> Result<(), ToolError> {
    CLOSED.remove_except(&[FirewallBackend::Nft])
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

/// The number of packets from containers that the present rules have stopped, by their destination.
pub(super) fn stopped_packets(wanted: &RedirectRules, tool: &ToolArgs) -> BTreeMap<IpAddr, u64> {
    let mut stopped = BTreeMap::new();
    for place in tool.places().into_iter().filter(|_| !wanted.strict_members.is_empty()) {
        let counters = CONTAINERS.counters(place).unwrap_or_default();
        for (ip, open) in &wanted.strict_members {
            let rules = for_member(wanted, place, *ip, open)
                .into_iter()
                .filter(|rule| !rule.text.ends_with("RETURN"));
            for count in rules.filter_map(|rule| counters.get(&rule.label)).filter(|count| **count > 0) {
                *stopped.entry(*ip).or_default() += count;
            }
        }
    }
    stopped
}

/// The bridges of this machine, sorted.
pub(super) fn bridges() -> Vec<String> {
    // Unlike /sys, this file is always that of the own network namespace.
    let devices = fs::read_to_string("/proc/net/dev").unwrap_or_default();
    let names = devices.lines().filter_map(|line| Some(line.split_once(':')?.0.trim_start()));
    // The name becomes a part of a script.
    let is_plain =
        |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let has_kind = |name: &str| Path::new("/sys/class/net").join(name).join("bridge").exists();
    let mut found: Vec<String> = names
        .filter(|name| is_bridge(name) || (is_plain(name) && has_kind(name)))
        .map(str::to_owned)
        .collect();
    found.sort_unstable();
    found
}

fn for_untracked(wanted: &RedirectRules, place: FirewallBackend) -> Vec<ExtraRule> {
    dropping(wanted, place, Some("-m conntrack ! --ctstate INVALID,UNTRACKED"))
}

fn for_ipv6(wanted: &RedirectRules) -> Vec<ExtraRule> {
    dropping(wanted, IPV6, None)
}

/// The rules for iptables that drop the connections which `wanted` redirects, except those that match `exempt`.
fn dropping(wanted: &RedirectRules, place: FirewallBackend, exempt: Option<&str>) -> Vec<ExtraRule> {
    let mut rules = Vec::new();
    for chain in wanted.chains() {
        let mut others: Vec<&str> = exempt.into_iter().chain(["-p tcp ! --syn"]).collect();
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
    let members = wanted.strict_members.iter().flat_map(|(ip, open)| for_member(wanted, place, *ip, open));
    let members: Vec<ExtraRule> = members.collect();
    if members.is_empty() {
        return members;
    }
    let others = if place == FirewallBackend::Nft {
        let elsewhere = interfaces(wanted, '*').map(|name| format!("iifname != \"{name}\" "));
        ["meta l4proto != tcp".to_owned(), SYN_MATCH.replace("==", "!="), elsewhere.collect()]
            .map(|other| other + " accept")
            .to_vec()
    } else {
        vec!["-p tcp ! --syn -j RETURN".to_owned()]
    };
    others.into_iter().map(|text| ExtraRule::new("forward", text)).chain(members).collect()
}

fn for_member(wanted: &RedirectRules, place: FirewallBackend, ip: IpAddr, open: &[u16]) -> Vec<ExtraRule> {
    let family = Network::host(ip).family();
    if !place.families().contains(&family) || wanted.skip_networks.iter().any(|network| network.contains(ip))
    {
        return Vec::new();
    }
    // A container may have a sidecar of its own, which calls the member's.
    let exempt = OWN_PORTS.into_iter().chain([SSH].iter().chain(open).map(|port| *port..=*port));
    let exempt: Ports = wanted.skip_outbound.with(exempt);
    let texts = if place == FirewallBackend::Nft {
        let version = if family == Family::V4 { "ip" } else { "ip6" };
        vec![format!("{version} daddr {ip} tcp dport != {{ {exempt} }} counter reject with tcp reset")]
    } else {
        let lists = multiports(&exempt).into_iter();
        let passed = lists.map(|list| format!("-p tcp -d {ip} -m multiport --dports {list} -j RETURN"));
        // The table `mangle` cannot reject.
        passed
            .chain(interfaces(wanted, '+').map(|name| format!("-p tcp -d {ip} -i {name} -j DROP")))
            .collect()
    };
    texts.into_iter().map(|text| ExtraRule::new("forward", text)).collect()
}

/// The usual names are patterns, so that the first call from a new bridge need not wait for `watch`.
fn interfaces(wanted: &RedirectRules, wildcard: char) -> impl Iterator<Item = String> {
    BRIDGES
        .into_iter()
        .map(move |start| format!("{start}{wildcard}"))
        .chain(wanted.other_bridges.iter().cloned())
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
