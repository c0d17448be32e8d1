//! Lets the machine's own firewall decide about the connections that the sidecar opens for callers to ports other than the
//! application's. They run over the loopback interface, which firewalls leave open. So a filter of `tc` moves the first packet
//! of each to the interface at which its caller has arrived. The sidecar names that interface in the packet's TTL (ADR 0014).

use std::{collections::BTreeMap, fmt::Write as _};

use super::{
    networks::Family,
    tools::{ToolError, run},
};
use outrigger_net::filters::{self, Listed, Word};
use outrigger_types::{
    CollectMap as _,
    preserve_source::{ARRIVAL_PRIORITIES, Arrivals},
};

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
/// If `ip` fails, or the kernel refuses.
pub(super) fn install(families: &[Family]) -> Result<(), ToolError> {
    let (interfaces, listed) = (interfaces()?, filters::listed().unwrap_or_default());
    for family in Family::ALL {
        let wanted = if families.contains(&family) { &interfaces[..] } else { &[] };
        if has_filters(&listed, wanted, family) {
            continue;
        }
        let packets = if family == Family::V4 { filters::IPV4 } else { filters::IPV6 };
        filters::remove(priority(family)).map_err(ToolError::Filters)?;
        for Interface { index, ttl, .. } in wanted {
            filters::add(priority(family), packets, *ttl, &syn_with_ttl(*ttl, family), *index)
                .map_err(ToolError::Filters)?;
        }
    }
    Ok(())
}

/// Removes the filters.
///
/// # Errors
/// If the kernel has listed some and does not remove them.
pub(super) fn remove() -> Result<(), ToolError> {
    let mut had_filters = false;
    for priority in ARRIVAL_PRIORITIES {
        had_filters |= filters::remove(priority).map_err(ToolError::Filters)?;
    }
    if had_filters {
        filters::remove_unused_qdisc();
    }
    Ok(())
}

/// Whether each interface has its filter for `family`.
pub(super) fn is_installed(family: Family) -> bool {
    matches!((filters::listed(), interfaces()), (Some(listed), Ok(wanted)) if has_filters(&listed, &wanted, family))
}

/// Returns the arguments of `tc` that add the filters to a machine without any, one command on each line.
pub(super) fn commands(family: Family) -> String {
    let (priority, protocol) = (priority(family), if family == Family::V4 { "ip" } else { "ipv6" });
    let mut text = "qdisc add dev lo clsact\n".to_owned();
    for Interface { index, ttl, name } in interfaces().unwrap_or_default() {
        let [first, second] = syn_with_ttl(ttl, family)
            .map(|Word { at, mask, value }| format!("match u32 {value:#x} {mask:#x} at {at}"));
        // The sidecar reads the handle and the class.
        let (major, minor) = (index >> 16, index & 0xffff);
        let _ = writeln!(
            text,
            "filter add dev lo ingress pref {priority} protocol {protocol} handle ::{ttl:x} u32 {first} {second} \
             classid {major:x}:{minor:x} action mirred ingress redirect dev {name}"
        );
    }
    text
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

/// Returns the word of the IP header that has the protocol and the TTL, and that of the TCP header with the flags.
fn syn_with_ttl(ttl: u8, family: Family) -> [Word; 2] {
    const TCP: u8 = 6;
    // The first packet of a connection has no options or extensions between the two headers.
    let syn = |ip_length: u32| Word { at: ip_length + 12, mask: 0x0017_0000, value: 0x0002_0000 };
    match family {
        Family::V4 => {
            [Word { at: 8, mask: 0xffff_0000, value: u32::from_be_bytes([ttl, TCP, 0, 0]) }, syn(20)]
        }
        Family::V6 => {
            [Word { at: 4, mask: 0x0000_ffff, value: u32::from_be_bytes([0, 0, TCP, ttl]) }, syn(40)]
        }
    }
}

/// Whether `listed` has the filters for `wanted`, and no others.
fn has_filters(listed: &[Listed], wanted: &[Interface], family: Family) -> bool {
    let priority = priority(family);
    let is_listed = |&Interface { index, ttl, .. }: &Interface| {
        listed.contains(&Listed { priority, handle: ttl, class: Some(index), target: Some(index) })
    };
    let own = listed.iter().filter(|filter| filter.priority == priority && filter.target.is_some());
    own.count() == wanted.len() && wanted.iter().all(is_listed)
}

const fn priority(family: Family) -> u16 {
    let [ipv4, ipv6] = ARRIVAL_PRIORITIES;
    match family {
        Family::V4 => ipv4,
        Family::V6 => ipv6,
    }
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
        let listed = |target| {
            let table = Listed { priority: 15004, handle: 0, class: None, target: None };
            [table, Listed { handle: 162, class: Some(2), target: Some(target), ..table }]
        };
        let eth0 = |ttl| [Interface { index: 2, ttl, name: "eth0".to_owned() }];
        assert!(has_filters(&listed(2), &eth0(162), Family::V4));
        assert!(!has_filters(&listed(2), &eth0(163), Family::V4));
        assert!(!has_filters(&listed(0), &eth0(162), Family::V4));
        assert!(!has_filters(&listed(2), &[], Family::V4));
        assert!(!has_filters(&listed(2), &eth0(162), Family::V6));
    }
}
