//! The route and the routing rules that keep a server's replies on this machine when the sidecar has connected from the address of
//! a caller.

use std::fs;

use super::{
    networks::{Family, Network},
    tools::{ToolError, run_words},
};
use outrigger_types::preserve_source::{CALLER_MARK, MARK_MASK, TEST_ADDRESS_V6};

/// The mark of such a reply that arrives from a container.
pub(super) const CONTAINER_MARK: u32 = 0x9d;
/// IPv6 addresses of this machine; the file does not exist if the kernel has no IPv6.
pub(super) const IPV6_ADDRESSES: &str = "/proc/net/if_inet6";
const ROUTE: &str = "local default dev lo table 15006";
const LOOKUP: &str = "lookup 15006";
/// Before the routing rules of VPNs and of machines with several uplinks.
const PRIORITY: &str = "priority 10";
/// The start of a rule that exempts a network.
const EXCEPTION: &str = "priority 9 from 127.0.0.0/8 to";

/// Adds what is missing, and then removes the other rules of Outrigger.
///
/// # Errors
/// If `ip` fails.
pub(super) fn install(family: Family) -> Result<(), ToolError> {
    commands(&listed(family), &wanted(family)).iter().try_for_each(|command| ip(family, command).map(drop))
}

/// Removes the rules and the route.
///
/// # Errors
/// If `ip` has listed a rule, and cannot remove it.
pub(super) fn remove(family: Family) -> Result<(), ToolError> {
    for rule in listed(family) {
        ip(family, &format!("rule del {rule}"))?;
    }
    // Fails if there is none.
    let _ = ip(family, &format!("route del {ROUTE}"));
    Ok(())
}

/// Whether IPv6 is turned on for the loopback interface, to which the route leads.
pub(super) fn has_ipv6_loopback() -> bool {
    fs::read_to_string(IPV6_ADDRESSES)
        .is_ok_and(|addresses| addresses.lines().any(|line| line.ends_with(" lo")))
}

pub(super) fn has_route(family: Family) -> bool {
    ip(family, "route show table 15006").is_ok_and(|routes| routes.contains("local default"))
}

pub(super) fn is_installed(family: Family) -> bool {
    has_route(family) && listed(family) == wanted(family)
}

/// Returns the arguments of `ip` for a machine without the rules.
pub(super) fn print(family: Family) -> Vec<String> {
    commands(&[], &wanted(family)).iter().map(|command| format!("{} {command}", option(family))).collect()
}

/// systemd-networkd deletes the routes and rules that it does not know, unless their protocol is `kernel`.
fn commands(listed: &[String], wanted: &[String]) -> Vec<String> {
    let mut commands = vec![format!("route replace {ROUTE} protocol kernel")];
    commands.extend(
        wanted
            .iter()
            .filter(|rule| !listed.contains(rule))
            .map(|rule| format!("rule add {rule} protocol kernel")),
    );
    commands
        .extend(listed.iter().filter(|rule| !wanted.contains(rule)).map(|rule| format!("rule del {rule}")));
    commands
}

/// Sorted, and in the words of `ip rule`.
fn wanted(family: Family) -> Vec<String> {
    let marked = |mark| format!("{PRIORITY} from all fwmark {mark:#x}/{MARK_MASK:#x} {LOOKUP}");
    let mut rules = vec![marked(CALLER_MARK), marked(CONTAINER_MARK)];
    // IPv4 has no route for a reply from loopback, so the firewall never gets to mark it. The sidecar also tests this rule.
    if family == Family::V4 {
        rules.push(format!("{PRIORITY} from 127.0.0.0/8 iif lo {LOOKUP}"));
        rules.push(reverse_path());
        rules.extend(
            networks_of_loopback().iter().map(|network| format!("{EXCEPTION} {network} iif lo lookup main")),
        );
    } else {
        rules.push(format!("{PRIORITY} from ::1 to {TEST_ADDRESS_V6} iif lo {LOOKUP}"));
    }
    rules.sort_unstable();
    rules.dedup();
    rules
}

/// With `src_valid_mark`, which VPNs set, the kernel checks the source of a reply by its mark. It must find the container.
fn reverse_path() -> String {
    format!("priority 9 from all fwmark {CONTAINER_MARK:#x}/{MARK_MASK:#x} iif lo lookup main")
}

/// The networks to which packets from 127.0.0.1 may go. Podman publishes ports at that address in this way.
fn networks_of_loopback() -> Vec<Network> {
    let is_allowed = |interface: &str| {
        fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{interface}/route_localnet"))
            .is_ok_and(|value| value.trim() == "1")
    };
    let network = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, interface, _, address, ..]
            if address.split_once('/')?.1 != "32" && (is_allowed(interface) || is_allowed("all")) =>
        {
            address.parse().ok()
        }
        _ => None,
    };
    ip(Family::V4, "-oneline address show scope global")
        .unwrap_or_default()
        .lines()
        .filter_map(network)
        .collect()
}

fn listed(family: Family) -> Vec<String> {
    own_rules(&ip(family, "rule show").unwrap_or_default())
}

fn own_rules(shown: &str) -> Vec<String> {
    let rules =
        shown.lines().filter_map(|line| line.trim_end().trim_end_matches(" proto kernel").split_once(":\t"));
    let mut rules: Vec<String> =
        rules.map(|(priority, rule)| format!("priority {priority} {rule}")).collect();
    rules.retain(|rule| rule.ends_with(LOOKUP) || rule.starts_with(EXCEPTION) || *rule == reverse_path());
    rules.sort_unstable();
    rules
}

fn ip(family: Family, command: &str) -> Result<String, ToolError> {
    run_words("ip", &format!("{} {command}", option(family)))
}

const fn option(family: Family) -> &'static str {
    match family {
        Family::V4 => "-4",
        Family::V6 => "-6",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rule_of_an_earlier_release_goes_after_its_successor_has_come() {
        let shown = "0:\tfrom all lookup local\n10:\tfrom all fwmark 0x3a9e lookup 15006\n\
                     10:\tfrom ::1 to 100::1 iif lo lookup 15006\n10:\tfrom all fwmark 0x1 lookup 7\n";
        let expected = [
            "route replace local default dev lo table 15006 protocol kernel",
            "rule add priority 10 from all fwmark 0x9d/0xff lookup 15006 protocol kernel",
            "rule add priority 10 from all fwmark 0x9e/0xff lookup 15006 protocol kernel",
            "rule del priority 10 from all fwmark 0x3a9e lookup 15006",
        ];
        assert_eq!(commands(&own_rules(shown), &wanted(Family::V6)), expected);
    }
}
