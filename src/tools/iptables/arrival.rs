//! Lets the machine's own firewall decide about the connections that the sidecar opens for callers to ports other than the
//! application's. They run over the loopback interface, which firewalls leave open. So a filter of `tc` moves the first packet
//! of each to the interface at which its caller has arrived. The sidecar names that interface in the packet's TTL (ADR 0014).

use std::{collections::BTreeMap, fmt::Write as _};

use super::{
    networks::Family,
    tools::{ToolError, run, run_words},
};
use outrigger_types::{
    CollectMap as _,
    preserve_source::{ARRIVAL_PRIORITIES, Arrivals},
};

const HOOK: &str = "dev lo ingress";

/// An interface with an address that other machines can call.
#[derive(Debug, PartialEq, Eq)]
struct Interface {
    index: u32,
    ttl: u8,
    name: String,
}

/// Installs a filter for each interface, and removes all others.
///
/// # Errors
/// If a tool fails.
pub(super) fn install(families: &[Family]) -> Result<(), ToolError> {
    let interfaces = interfaces()?;
    // Fails if it exists, and then belongs to us or to a program that shares it.
    let _ = tc("qdisc add dev lo clsact");
    for family in Family::ALL {
        let wanted = if families.contains(&family) { &interfaces[..] } else { &[] };
        let listed = listed(family)?;
        if !has_filters(&listed, wanted, family) {
            run("tc", &["-batch", "-"], &script(&listed, wanted, family))?;
        }
    }
    Ok(())
}

/// Removes the filters.
///
/// # Errors
/// If `tc` has listed some and cannot remove them.
pub(super) fn remove() -> Result<(), ToolError> {
    let mut had_filters = false;
    for family in Family::ALL {
        // A tool that does not work here has no filters here.
        let listed = listed(family).unwrap_or_default();
        if !listed.is_empty() {
            had_filters = true;
            run("tc", &["-batch", "-"], &script(&listed, &[], family))?;
        }
    }
    if had_filters {
        remove_unused_qdisc();
    }
    Ok(())
}

/// Removes the qdisc of the loopback interface, unless it has a filter.
pub(super) fn remove_unused_qdisc() {
    let is_unused = |hook| tc(&format!("filter show dev lo {hook}")).is_ok_and(|filters| filters.is_empty());
    if is_unused("ingress") && is_unused("egress") {
        // Fails for another program's qdisc of the kind `ingress`, which must stay.
        let _ = tc("qdisc del dev lo clsact");
    }
}

/// Whether each interface has its filter for `family`.
pub(super) fn is_installed(family: Family) -> bool {
    matches!((listed(family), interfaces()), (Ok(listed), Ok(wanted)) if has_filters(&listed, &wanted, family))
}

/// Returns the arguments of `tc` that add the filters to a machine without any, one command on each line.
pub(super) fn commands(family: Family) -> String {
    format!("qdisc add dev lo clsact\n{}", script("", &interfaces().unwrap_or_default(), family))
}

fn interfaces() -> Result<Vec<Interface>, ToolError> {
    let listed = run("ip", &["-oneline", "address", "show", "scope", "global"], "")?;
    Ok(read_interfaces(&listed, outrigger_net::arrival_filters().unwrap_or_default()))
}

/// Reads lines such as `2: eth0 inet 10.0.0.1/24 …`. An interface keeps the TTL that it has in `arrivals`.
fn read_interfaces(listed: &str, mut arrivals: Arrivals) -> Vec<Interface> {
    let read = |line| {
        let mut words = str::split_whitespace(line);
        Some((words.next()?.strip_suffix(':')?.parse().ok()?, words.next().filter(|name| *name != "lo")?))
    };
    let names: BTreeMap<u32, &str> = listed.lines().filter_map(read).collect_map();
    arrivals.retain(|index| names.contains_key(&index));
    let interface = |(index, name): (u32, &str)| {
        Some(Interface { index, ttl: arrivals.add(index)?, name: name.to_owned() })
    };
    names.into_iter().filter_map(interface).collect()
}

fn script(listed: &str, wanted: &[Interface], family: Family) -> String {
    let place = place(family);
    let mut text = if listed.is_empty() { String::new() } else { format!("filter del {place}\n") };
    // The first packet of a connection has no options or extensions between the headers of IP and TCP.
    let flags_at = if family == Family::V4 { 20 + 13 } else { 40 + 13 };
    for Interface { index, ttl, name } in wanted {
        let (value, mask, at) = tcp_with_ttl(*ttl, family);
        // The sidecar reads the handle and the class.
        let (major, minor) = (index >> 16, index & 0xffff);
        let _ = writeln!(
            text,
            "filter add {place} handle ::{ttl:x} u32 match u32 {value:#x} {mask:#x} at {at} match u8 0x02 0x17 at {flags_at} \
             classid {major:x}:{minor:x} action mirred ingress redirect dev {name}"
        );
    }
    text
}

/// Returns the value, the mask and the offset of the word in the IP header that has the protocol and the TTL.
fn tcp_with_ttl(ttl: u8, family: Family) -> (u32, u32, u8) {
    const TCP: u8 = 6;
    match family {
        Family::V4 => (u32::from_be_bytes([ttl, TCP, 0, 0]), 0xffff_0000, 8),
        Family::V6 => (u32::from_be_bytes([0, 0, TCP, ttl]), 0x0000_ffff, 4),
    }
}

/// Whether `listed` has the filters for `wanted`, and no others. `tc` prints `*` for an interface that no longer exists.
fn has_filters(listed: &str, wanted: &[Interface], family: Family) -> bool {
    let filters: Vec<&str> = listed.split("filter ").filter(|filter| filter.contains("mirred")).collect();
    let is_listed = |Interface { ttl, name, .. }: &Interface| {
        let (value, mask, at) = tcp_with_ttl(*ttl, family);
        let parts = [format!("match {value:08x}/{mask:08x} at {at}"), format!("to device {name})")];
        filters.iter().any(|filter| parts.iter().all(|part| filter.contains(part)))
    };
    filters.len() == wanted.len() && wanted.iter().all(is_listed)
}

fn listed(family: Family) -> Result<String, ToolError> {
    tc(&format!("filter show {}", place(family)))
}

/// Each protocol needs a priority of its own.
fn place(family: Family) -> String {
    let [ipv4, ipv6] = ARRIVAL_PRIORITIES;
    match family {
        Family::V4 => format!("{HOOK} pref {ipv4} protocol ip"),
        Family::V6 => format!("{HOOK} pref {ipv6} protocol ipv6"),
    }
}

fn tc(command: &str) -> Result<String, ToolError> {
    run_words("tc", command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_interface_but_loopback_gets_one_filter() {
        let listed = "1: lo    inet 10.1.1.1/32 scope global lo\\ valid_lft forever\n\
                      2: eth0    inet 10.0.0.1/24 scope global eth0\n\
                      2: eth0    inet 10.0.0.2/24 scope global secondary eth0:1\n\
                      5: wg0    inet6 fd00::1/64 scope global\n\
                      65: br-1    inet 172.18.0.1/16 scope global br-1\n";
        let found = read_interfaces(listed, [(170, 5), (163, 9)].into_iter().collect());
        let found: Vec<_> = found.iter().map(|one| (one.ttl, &*one.name)).collect();
        assert_eq!(found, [(162, "eth0"), (170, "wg0"), (163, "br-1")]);
    }

    #[test]
    fn the_filter_of_an_interface_that_was_made_anew_is_not_the_wanted_one() {
        let listed = "filter u32 chain 0 fh 800::800\n  match a2060000/ffff0000 at 8\n  match 00020000/00170000 at 32\n\
                      \taction order 1: mirred (Ingress Redirect to device eth0) stolen\n";
        let eth0 = |ttl| [Interface { index: 2, ttl, name: "eth0".to_owned() }];
        assert!(has_filters(listed, &eth0(162), Family::V4));
        assert!(!has_filters(listed, &eth0(163), Family::V4));
        assert!(!has_filters(&listed.replace("eth0", "*"), &eth0(162), Family::V4));
        assert!(!has_filters(listed, &[], Family::V4));
    }
}
