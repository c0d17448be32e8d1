//! The rules and routes for `listeners.preserve_source`: creates, installs, compares and removes them. They redirect nothing,
//! and have no effect unless a sidecar uses them, so they are changed apart from the rules of rules.rs. See ADR 0014.

use std::fmt::Write as _;

use super::{
    arrival,
    networks::Family,
    routes::{self, CONTAINER_MARK},
    rules::{RedirectRules, SYN_MATCH},
    tools::{FirewallBackend, ToolError, backends, run},
};
use outrigger_types::preserve_source::{ARRIVAL_MARK, ARRIVAL_TTLS, CALLER_MARK, HELD_MARK, MARK_MASK};

const NFT_TABLE: &str = "inet outrigger_source";
/// The chains of iptables: table, built-in chain, own chain. The sidecar tests the zone, so that one is written last.
const CHAINS: [(&str, &str, &str); 6] = [
    ("mangle", "PREROUTING", "OUTRIGGER_CONTAINER"),
    ("mangle", "INPUT", "OUTRIGGER_HELD"),
    ("mangle", "POSTROUTING", "OUTRIGGER_HOLD"),
    ("mangle", "OUTPUT", "OUTRIGGER_SOURCE"),
    ("raw", "PREROUTING", "OUTRIGGER_ARRIVAL"),
    ("raw", "OUTPUT", "OUTRIGGER_ZONE"),
];
/// The conntrack zone of the connections that the sidecar opens from the address of a caller.
const ZONE: u16 = 15006;

/// Installs the routes and the rules for `families`, with the tool of `backend`, and removes all others.
///
/// # Errors
/// If a tool fails. What has been installed stays; the sidecar finds out what is missing.
pub(super) fn install(
    wanted: &RedirectRules,
    backend: FirewallBackend,
    families: &[Family],
) -> Result<(), ToolError> {
    let places = places(backend, families);
    // The routes come first: they must know the mark when a reply gets it.
    let routed = routable(families).try_for_each(routes::install);
    let written =
        places.iter().try_for_each(|&place| place.write(&script(place, &listed(place)?, Some(wanted))));
    // A part that fails does not keep the others out.
    let filtered = if has_other_ports(wanted) { arrival::install(families) } else { arrival::remove() };
    written.and(routed).and(remove_except(&places, families)).and(filtered)
}

/// Writes only the parts that differ, so that a part which this machine lacks does not keep the others changing.
///
/// # Errors
/// If a tool fails.
pub(super) fn restore(
    wanted: &RedirectRules,
    backend: FirewallBackend,
    families: &[Family],
) -> Result<(), ToolError> {
    for place in places(backend, families) {
        let listed = listed(place)?;
        if !has_rules(wanted, place, &listed) {
            place.write(&script(place, &listed, Some(wanted)))?;
        }
    }
    let routed =
        routable(families).filter(|family| !routes::is_installed(*family)).try_for_each(routes::install);
    routed.and(if has_other_ports(wanted) { arrival::install(families) } else { Ok(()) })
}

/// Those of `families` that the loopback interface has now. A setting such as `disable_ipv6` takes IPv6 away, and can give it back.
fn routable(families: &[Family]) -> impl Iterator<Item = Family> {
    families.iter().copied().filter(|family| *family == Family::V4 || routes::has_ipv6_loopback())
}

/// Removes the rules and the routes. Returns whether there were rules.
///
/// # Errors
/// If a tool that has listed some cannot remove them.
pub(super) fn remove() -> Result<bool, ToolError> {
    let had_rules = remove_except(&[], &[])?;
    arrival::remove().map(|()| had_rules)
}

/// Gives each present interface its filter of `tc`, if the installed rules need them.
///
/// # Errors
/// If a tool fails.
pub(super) fn update_filters() -> Result<(), ToolError> {
    let has_arrivals = |place| {
        listed(place)
            .is_ok_and(|rules| rules.contains("chain arriving") || rules.contains("-A OUTRIGGER_ARRIVAL "))
    };
    if !backends().into_iter().any(has_arrivals) {
        return Ok(());
    }
    arrival::install(&Family::ALL.into_iter().filter(|family| routes::has_route(*family)).collect::<Vec<_>>())
}

/// Whether the sidecar may connect for a caller to a port that is not the application's. In a pod, all are the application's.
///
/// The kernel must first track such a connection at the caller's interface. If it had on its way out, a published port would lead to its
/// container past the rules for forwarded packets. A packet that has not been moved there would bypass the firewall, and is dropped.
fn has_other_ports(wanted: &RedirectRules) -> bool {
    wanted.preserves_source && wanted.inbound.is_some() && wanted.app_port.is_some()
}

/// Whether the filters of arrival.rs are needed for `family`, and some are missing.
pub(super) fn lacks_filters(wanted: &RedirectRules, family: Family) -> bool {
    has_other_ports(wanted) && !arrival::is_installed(family)
}

/// Returns how the rules and routes of `family` differ from the `wanted` ones, which the tool of `backend` would have made.
pub(super) fn difference(
    wanted: &RedirectRules,
    backend: FirewallBackend,
    family: Family,
) -> Option<&'static str> {
    let place = places(backend, &[family])[0];
    if !has_rules(wanted, place, &listed(place).unwrap_or_default()) {
        Some("the firewall rules for `listeners.preserve_source` are missing or differ")
    } else if routable(&[family]).any(|family| !routes::is_installed(family)) {
        Some("the routes for `listeners.preserve_source` are missing")
    } else if lacks_filters(wanted, family) {
        Some("the filters of `tc` for `listeners.preserve_source` are missing, or are for other interfaces")
    } else {
        None
    }
}

fn has_rules(wanted: &RedirectRules, place: FirewallBackend, listed: &str) -> bool {
    match place {
        // The versions of nft print rules differently, but not their comments.
        FirewallBackend::Nft => comments(listed) == comments(&nft_table(wanted)),
        FirewallBackend::Iptables(_, family) => CHAINS.iter().all(|&(_, hook, chain)| {
            let prefix = format!("-A {chain} ");
            let rules = listed.lines().filter_map(|line| line.strip_prefix(&prefix));
            jumps(listed, hook, chain) == 1 && rules.eq(iptables_rules(wanted, chain, family))
        }),
    }
}

/// Returns the script for the tool of `place`, for a machine without these rules. The routes are in comments.
pub(super) fn print(wanted: &RedirectRules, place: FirewallBackend, families: &[Family]) -> String {
    let mut text = script(place, "", Some(wanted));
    for &family in families {
        text.extend(routes::print(family).iter().map(|command| format!("# also run: ip {command}\n")));
        if has_other_ports(wanted) {
            text.extend(
                arrival::commands(family).lines().map(|command| format!("# also run: tc {command}\n")),
            );
        }
    }
    text
}

fn places(backend: FirewallBackend, families: &[Family]) -> Vec<FirewallBackend> {
    match backend {
        FirewallBackend::Nft => vec![backend],
        FirewallBackend::Iptables(flavor, _) => {
            families.iter().map(|family| FirewallBackend::Iptables(flavor, *family)).collect()
        }
    }
}

fn remove_except(places: &[FirewallBackend], families: &[Family]) -> Result<bool, ToolError> {
    let mut had_rules = false;
    for place in backends().into_iter().filter(|place| !places.contains(place)) {
        // A tool that does not work here has no rules here.
        let listed = listed(place).unwrap_or_default();
        if listed.contains(NFT_TABLE) || CHAINS.iter().any(|(.., chain)| listed.contains(chain)) {
            had_rules = true;
            place.write(&script(place, &listed, None))?;
        }
    }
    Family::ALL.into_iter().filter(|family| !families.contains(family)).try_for_each(routes::remove)?;
    Ok(had_rules)
}

/// Returns what the tool prints about these rules, and maybe about others.
fn listed(place: FirewallBackend) -> Result<String, ToolError> {
    let (tool, _) = place.commands();
    match place {
        // With the name of a table, iptables-legacy would create it.
        FirewallBackend::Iptables(..) => run(tool, &[], ""),
        FirewallBackend::Nft if run(tool, &["list", "tables"], "")?.contains(NFT_TABLE) => {
            run(tool, &format!("list table {NFT_TABLE}").split(' ').collect::<Vec<_>>(), "")
        }
        FirewallBackend::Nft => Ok(String::new()),
    }
}

/// Returns the script that replaces the `listed` rules, or removes them.
fn script(place: FirewallBackend, listed: &str, wanted: Option<&RedirectRules>) -> String {
    let FirewallBackend::Iptables(_, family) = place else {
        let table = wanted.map(nft_table).unwrap_or_default();
        return format!("table {NFT_TABLE} {{}}\ndelete table {NFT_TABLE}\n{table}");
    };
    let mut text = String::new();
    for chains in CHAINS.chunk_by(|one, next| one.0 == next.0) {
        let _ = writeln!(text, "*{}", chains[0].0);
        // Declaring a chain creates it, or flushes it.
        text.extend(chains.iter().map(|(.., chain)| format!(":{chain} - [0:0]\n")));
        for &(_, hook, chain) in chains {
            text += &format!("-D {hook} -j {chain}\n").repeat(jumps(listed, hook, chain));
            let Some(wanted) = wanted else {
                let _ = writeln!(text, "-X {chain}");
                continue;
            };
            text.extend(
                iptables_rules(wanted, chain, family).iter().map(|rule| format!("-A {chain} {rule}\n")),
            );
            // First, or a rule of another program could accept the packet.
            let _ = writeln!(text, "-I {hook} 1 -j {chain}");
        }
        text += "COMMIT\n";
    }
    text
}

fn jumps(listed: &str, hook: &str, chain: &str) -> usize {
    let jump = format!("-A {hook} -j {chain}");
    listed.lines().filter(|line| *line == jump).count()
}

/// Returns the rules of a chain as `iptables-save` prints them. [`nft_table`] says what they are for.
fn iptables_rules(wanted: &RedirectRules, chain: &str, family: Family) -> Vec<String> {
    const SYN: &str = "--tcp-flags FIN,SYN,RST,ACK SYN";
    const FOREIGN: &str = "-m addrtype ! --src-type LOCAL";
    let owners = wanted.users.iter().map(|user| format!("-m owner --uid-owner {}", user.0));
    let [caller, held, arrival, container] = [CALLER_MARK, HELD_MARK, ARRIVAL_MARK, CONTAINER_MARK]
        .map(|mark| format!("{mark:#x}/{MARK_MASK:#x}"));
    let has_arrivals = has_other_ports(wanted);
    let reply = format!("-m connmark --mark {caller} -m conntrack --ctdir REPLY -j MARK --set-xmark");
    let ttl = if family == Family::V4 { "ttl" } else { "hl" };
    let ttls = format!(
        "-m {ttl} --{ttl}-gt {} -m {ttl} --{ttl}-lt {}",
        ARRIVAL_TTLS.start() - 1,
        ARRIVAL_TTLS.end() + 1
    );
    let arrivals = (owners.clone().filter(|_| has_arrivals))
        .map(|owner| format!("-o lo -p tcp -m tcp {SYN} {owner} {ttls} -j MARK --set-xmark {arrival}"));
    match (chain, wanted.outbound) {
        ("OUTRIGGER_ZONE", _) => owners
            .filter(|_| has_arrivals)
            .map(|owner| format!("-o lo -p tcp -m tcp {SYN} {owner} {ttls} {FOREIGN} -j CT --notrack"))
            .chain([format!("-o lo -p tcp {FOREIGN} -j CT --zone-orig {ZONE}")])
            .collect(),
        ("OUTRIGGER_ARRIVAL", _) if has_arrivals => {
            vec![format!("-m mark --mark {arrival} {FOREIGN} -j CT --zone-orig {ZONE}")]
        }
        ("OUTRIGGER_SOURCE", _) => owners
            .map(|owner| {
                format!("-o lo -p tcp -m tcp {SYN} {owner} {FOREIGN} -j CONNMARK --set-xmark {caller}")
            })
            .chain([format!("{reply} {caller}")])
            .chain(arrivals)
            .collect(),
        ("OUTRIGGER_CONTAINER", _) => {
            let arrived = format!("-m mark --mark {arrival} {FOREIGN} -j CONNMARK --set-xmark {caller}");
            let arrived = has_arrivals.then_some(arrived);
            arrived.into_iter().chain([format!("! -i lo {reply} {container}")]).collect()
        }
        ("OUTRIGGER_HOLD", outbound) => {
            let mut rules = Vec::new();
            if has_arrivals {
                rules.push(format!("! -o lo -m mark --mark {arrival} -m addrtype --src-type LOCAL -j DROP"));
            }
            if let Some(port) = outbound {
                let listener = if family == Family::V4 { "127.0.0.1/32" } else { "::1/128" };
                let addresses = format!("! -s {} -d {listener}", family.loopback());
                rules.extend(owners.map(|owner| format!("{owner} -j RETURN")));
                rules.push(format!(
                    "{addresses} -p tcp -m tcp --dport {port} {SYN} -j MARK --set-xmark {held}"
                ));
            }
            rules
        }
        ("OUTRIGGER_HELD", outbound) => {
            let held = outbound
                .map(|_| format!("-m mark --mark {held} -m socket --transparent --nowildcard -j DROP"));
            let unmoved = has_arrivals.then(|| format!("-i lo -m mark --mark {arrival} -j DROP"));
            held.into_iter().chain(unmoved).collect()
        }
        _ => Vec::new(),
    }
}

fn nft_table(wanted: &RedirectRules) -> String {
    let users = wanted.users.iter().map(|user| user.0.to_string()).collect::<Vec<_>>().join(", ");
    let foreign = "oifname \"lo\" meta l4proto tcp fib saddr type != local";
    let for_caller = set_mark("ct", CALLER_MARK);
    let reply =
        |mark| format!("{} ct direction reply {}", has_mark("ct", CALLER_MARK), set_mark("meta", mark));
    let (local_reply, container_reply) = (reply(CALLER_MARK), reply(CONTAINER_MARK));
    let untracked = |ttl| {
        format!(
            "{ttl} {SYN_MATCH} meta skuid {{ {users} }} {foreign} notrack accept comment \"tracked when it arrives\"\n    "
        )
    };
    let untracked =
        if has_other_ports(wanted) { arrival_ttls().map(untracked).concat() } else { String::new() };
    // The caller may have a real connection with the same addresses and ports. Any user can send from a foreign IPv6 address,
    // but gets no reply without the mark. The reply of a container is marked late, or a check of its reverse path would fail.
    let mut text = format!(
        "table {NFT_TABLE} {{
  chain own_zone {{
    type filter hook output priority -300; policy accept;
    {untracked}{foreign} ct original zone set {ZONE} comment \"tracked apart from the caller's own connections\"
  }}
  chain source {{
    type route hook output priority -150; policy accept;
    {SYN_MATCH} meta skuid {{ {users} }} {foreign} {for_caller} comment \"user {users} connects for a caller\"
    {local_reply} comment \"the replies stay on this machine\"
  }}
  chain replies {{
    type filter hook prerouting priority 100; policy accept;
    iifname != \"lo\" {container_reply} comment \"so do those of a container\"
  }}
"
    );
    if let Some(port) = wanted.outbound {
        let syn = format!(
            "tcp dport {port} {SYN_MATCH} meta skuid != {{ {users} }} {}",
            set_mark("meta", HELD_MARK)
        );
        let is_held = has_mark("meta", HELD_MARK);
        let _ = write!(
            text,
            "  chain hold {{
    type filter hook postrouting priority -150; policy accept;
    ip daddr 127.0.0.1 ip saddr != 127.0.0.0/8 {syn} comment \"redirected to port {port}\"
    ip6 daddr ::1 ip6 saddr != ::1 {syn} comment \"redirected to port {port}\"
  }}
  chain held {{
    type filter hook input priority -150; policy accept;
    {is_held} socket transparent 1 drop comment \"the sidecar sends it again when the destination has accepted\"
  }}
"
        );
    }
    if has_other_ports(wanted) {
        text += &nft_arrival(&users);
    }
    text + "}\n"
}

/// Returns the chains for the packets that arrival.rs moves to another interface, where the kernel looks their connection up
/// again.
fn nft_arrival(users: &str) -> String {
    let (arrive, is_arriving) = (set_mark("meta", ARRIVAL_MARK), has_mark("meta", ARRIVAL_MARK));
    let [ipv4, ipv6] = arrival_ttls();
    let mark = format!(
        "oifname \"lo\" {SYN_MATCH} meta skuid {{ {users} }} {arrive} comment \"must arrive like its caller\""
    );
    let for_caller = set_mark("ct", CALLER_MARK);
    format!(
        "  chain leaving {{
    type filter hook output priority -140; policy accept;
    {ipv4} {mark}
    {ipv6} {mark}
  }}
  chain arriving {{
    type filter hook prerouting priority -300; policy accept;
    {is_arriving} fib saddr type != local ct original zone set {ZONE} comment \"stays in its zone\"
  }}
  chain arrived {{
    type filter hook prerouting priority -150; policy accept;
    {is_arriving} fib saddr type != local {for_caller} comment \"is the sidecar's\"
  }}
  chain published {{
    type filter hook postrouting priority -150; policy accept;
    oifname != \"lo\" {is_arriving} meta skuid {{ {users} }} drop comment \"would bypass the rules for forwarded packets\"
  }}
  chain unmoved {{
    type filter hook input priority -150; policy accept;
    iifname \"lo\" {is_arriving} drop comment \"would bypass the firewall of this machine\"
  }}
"
    )
}

fn arrival_ttls() -> [String; 2] {
    ["ip ttl", "ip6 hoplimit"].map(|field| format!("{field} {}-{}", ARRIVAL_TTLS.start(), ARRIVAL_TTLS.end()))
}

fn comments(table: &str) -> Vec<&str> {
    table.lines().filter_map(|line| Some(line.split_once(" comment ")?.1)).collect()
}

/// `of` is `meta` for the packet, or `ct` for its connection.
fn has_mark(of: &str, mark: u32) -> String {
    format!("{of} mark & {MARK_MASK:#x} == {mark:#x}")
}

fn set_mark(of: &str, mark: u32) -> String {
    format!("{of} mark set {of} mark & {:#x} | {mark:#x}", !MARK_MASK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::Flavor;

    const V4: FirewallBackend = FirewallBackend::Iptables(Flavor::Default, Family::V4);

    #[test]
    fn each_chain_keeps_exactly_one_jump_and_removal_leaves_none() {
        let listed = "-A OUTPUT -j OUTRIGGER_ZONE\n-A OUTPUT -j OTHER\n-A OUTPUT -j OUTRIGGER_ZONE\n";
        let deleted = "-D OUTPUT -j OUTRIGGER_ZONE\n-D OUTPUT -j OUTRIGGER_ZONE\n";
        let rule = "-A OUTRIGGER_ZONE -o lo -p tcp -m addrtype ! --src-type LOCAL -j CT --zone-orig 15006\n";
        let applied = script(V4, listed, Some(&RedirectRules::everything()));
        assert!(
            applied.ends_with(&format!("{deleted}{rule}-I OUTPUT 1 -j OUTRIGGER_ZONE\nCOMMIT\n")),
            "{applied}"
        );
        assert!(script(V4, listed, None).ends_with(&format!("{deleted}-X OUTRIGGER_ZONE\nCOMMIT\n")));
    }
}
