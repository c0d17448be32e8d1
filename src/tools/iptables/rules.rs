//! Creates the redirect rules in the formats of iptables-restore and nft. Only produces text; apply.rs runs the tools.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
};

use serde::{Deserialize, Serialize};

use super::{
    networks::{Family, Network},
    ports::{InboundPorts, Ports},
    users::User,
};
use outrigger_net::capture::report::STRANGERS;
use outrigger_types::{
    BYPASS_SOURCE_PORTS, DNS_PORT,
    preserve_source::{ARRIVAL_MARK, CALLER_MARK, MARK_MASK},
    text_enum, virtual_network,
};

/// Ports of the sidecar that are never redirected: gossip; listeners, admin API, metrics.
pub(super) const OWN_PORTS: [RangeInclusive<u16>; 2] = [7946..=7947, 15000..=15020];
/// SSH stays reachable even if the sidecar fails.
pub(super) const SSH: u16 = 22;

/// Name of the nft table; it contains only Outrigger rules.
pub(super) const TABLE: &str = "outrigger";
/// Matches the first packet of a connection, for nft. Without this condition, the next packet of an already open
/// connection would look like a new connection to a kernel that did not track it before, and would be redirected to a
/// sidecar that does not know the connection.
pub(super) const SYN_MATCH: &str = "tcp flags & (fin | syn | rst | ack) == syn";
/// Before Docker and Podman (-100) and firewalld (-90). Of two chains with one priority, the newer one would come first.
const PRIORITY: i32 = -110;
/// After the tracking of connections (-200).
const GUARD_PRIORITY: i32 = -150;
/// Maximum number of ports in one iptables rule; a range counts as two.
const MAX_MULTIPORT: usize = 15;

/// Connections to redirect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RedirectRules {
    /// Port of the inbound listener and the local ports that are redirected to it; `None` disables inbound redirection.
    pub(super) inbound: Option<(u16, InboundPorts)>,
    /// Port of the outbound listener; `None` disables outbound redirection.
    pub(super) outbound: Option<u16>,
    /// The only destinations of outbound connections that are redirected, besides virtual addresses; `None` for all.
    pub(super) members: Option<BTreeSet<IpAddr>>,
    /// Where the sidecar lists them; `None` if the configuration asks for all.
    pub(super) request_file: Option<PathBuf>,
    /// Whether the configuration file has a list of allowed hosts.
    pub(super) has_host_list: bool,
    /// The members, if all destinations are redirected although the configuration asks only for them; see hosts.rs.
    pub(super) members_beside_hosts: Option<BTreeSet<IpAddr>>,
    /// The users whose calls to other hosts than those members are dropped, because they would miss a rule of the firewall.
    pub(super) stopped_users: BTreeSet<u32>,
    /// Whether the sidecar's DNS server gives out virtual addresses.
    pub(super) has_virtual_addresses: bool,
    /// IP version of the inbound listener, if it accepts only one. The other one is redirected too, and so is refused.
    pub(super) inbound_only: Option<Family>,
    /// Users whose connections are not redirected: the sidecar and others. Ascending, at least one.
    pub(super) users: Vec<User>,
    /// Ports of the sidecar, never redirected in either direction.
    pub(super) own_ports: Ports,
    /// Excluded local ports.
    pub(super) skip_inbound: Ports,
    /// Excluded remote ports.
    pub(super) skip_outbound: Ports,
    /// Whether port 22 is treated like any other.
    pub(super) redirects_ssh: bool,
    /// Whether outbound connections to port 53 are treated like any other.
    pub(super) redirects_dns: bool,
    /// Excluded source networks of inbound connections.
    pub(super) skip_inbound_networks: Vec<Network>,
    /// Excluded destination networks of outbound connections.
    pub(super) skip_networks: Vec<Network>,
    /// Whether the sidecar connects to local servers from the addresses of their callers; see preserve.rs.
    pub(super) preserves_source: bool,
    /// The members that containers must not call, each with its exempt ports. Empty on a machine without a bridge for them.
    pub(super) strict_members: BTreeMap<IpAddr, Vec<u16>>,
    /// The bridges whose names do not show that they are for containers.
    pub(super) other_bridges: Vec<String>,
    /// Port of the application, if known.
    pub(super) app_port: Option<u16>,
    /// Address of the application, if the sidecar reaches it by an address other than loopback.
    pub(super) application: Option<SocketAddr>,
}

text_enum! {
    /// Chains of Outrigger, by their names in nft.
    pub(super) enum Chain {
        Inbound = "inbound",
        Outbound = "outbound",
    }
}

impl Chain {
    /// Name of the chain in iptables, where the table is shared with other programs.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Inbound => "OUTRIGGER_INBOUND",
            Self::Outbound => "OUTRIGGER_OUTBOUND",
        }
    }

    /// The rule that jumps to this chain, in the format of `iptables-save`. Only for the first packet of a connection,
    /// see [`SYN_MATCH`]. Packets that this machine forwards, as for its containers, are left alone.
    pub(super) fn jump(self) -> String {
        let hook = self.hook().to_uppercase();
        let local = if self == Self::Inbound { " -m addrtype --dst-type LOCAL" } else { "" };
        format!("-A {hook} -p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN{local} -j {}", self.name())
    }

    /// Name of the built-in chain that jumps to this chain, in lower case.
    pub(super) const fn hook(self) -> &'static str {
        match self {
            Self::Inbound => "prerouting",
            Self::Outbound => "output",
        }
    }
}

/// One rule for TCP connections; all conditions must match.
#[derive(Clone, Debug)]
struct Rule {
    conditions: Vec<RuleMatch>,
    verdict: RuleAction,
    comment: &'static str,
}

#[derive(Clone, Debug)]
enum RuleMatch {
    Users(Vec<User>),
    ToLoopbackDevice,
    ForCaller,
    Arriving,
    FromPorts(RangeInclusive<u16>),
    From(Network),
    To(Network),
    NotTo(Network),
    /// A set in nft, and a rule for each in iptables.
    ToMembers(Family, Vec<Network>),
    Ports(Ports),
}

#[derive(Clone, Copy, Debug)]
enum RuleAction {
    Return,
    Jump(Chain),
    Redirect(u16),
    Drop,
}

impl RedirectRules {
    /// Returns the chains that have rules.
    pub(super) fn chains(&self) -> Vec<Chain> {
        let is_wanted = |chain: &Chain| match chain {
            Chain::Inbound => self.inbound.is_some(),
            Chain::Outbound => self.outbound.is_some(),
        };
        Chain::ALL.into_iter().filter(is_wanted).collect()
    }

    fn rules(&self, chain: Chain) -> Vec<Rule> {
        match chain {
            Chain::Inbound => self.inbound_rules(),
            Chain::Outbound => self.outbound_rules(),
        }
    }

    /// The rules for connections that the kernel does not track, and so cannot redirect. They drop what [`Self::rules`] redirects.
    fn guard(&self, chain: Chain) -> Vec<Rule> {
        let rules = match chain {
            Chain::Inbound => {
                let own = return_rule("from the sidecar, for a member", vec![RuleMatch::Arriving]);
                [own].into_iter().chain(self.inbound_rules()).collect()
            }
            Chain::Outbound => self.outbound.map(|to| self.rules_for_remote_calls(to)).unwrap_or_default(),
        };
        let dropping = |rule: Rule| match rule.verdict {
            RuleAction::Redirect(_) => {
                Rule { verdict: RuleAction::Drop, comment: "cannot be redirected", ..rule }
            }
            RuleAction::Return | RuleAction::Jump(_) | RuleAction::Drop => rule,
        };
        rules.into_iter().map(dropping).collect()
    }

    fn skipped_ssh(&self) -> Option<RangeInclusive<u16>> {
        (!self.redirects_ssh).then_some(SSH..=SSH)
    }

    fn skipped_inbound(&self) -> Ports {
        self.skip_inbound.with(self.own_ports.0.iter().cloned()).with(self.skipped_ssh())
    }

    fn skipped_outbound(&self) -> Ports {
        // DNS queries precede every other connection.
        let dns = (!self.redirects_dns).then_some(DNS_PORT..=DNS_PORT);
        self.skip_outbound.with(self.own_ports.0.iter().cloned()).with(self.skipped_ssh()).with(dns)
    }

    /// Whether calls to `port` of a captured destination are redirected.
    pub(super) fn takes_outbound(&self, port: u16) -> bool {
        self.outbound.is_some() && !self.skipped_outbound().contains(port)
    }

    /// The local ports that outsiders reach, besides SSH and [`OWN_PORTS`]. `None` if no short list can say that.
    pub(super) fn open_ports(&self) -> Option<Vec<u16>> {
        /// More do not fit into a tag.
        const MAX_PORTS: usize = 16;
        let is_usual = |port: &u16| *port == SSH || OWN_PORTS.iter().any(|own| own.contains(port));
        let skipped = self.skipped_inbound().0.into_iter().flatten().filter(|port| !is_usual(port));
        let open: Vec<u16> = skipped.take(MAX_PORTS + 1).collect();
        let takes_all =
            matches!(self.inbound, Some((_, InboundPorts::All))) && self.skip_inbound_networks.is_empty();
        (takes_all && open.len() <= MAX_PORTS).then_some(open)
    }

    /// Whether connections from other machines to `port` are redirected.
    pub(super) fn takes_inbound(&self, port: u16) -> bool {
        let is_selected = self.inbound.as_ref().is_some_and(|(_, ports)| match ports {
            InboundPorts::All => true,
            InboundPorts::Only(ports) => ports.contains(port),
        });
        is_selected && !self.skipped_inbound().contains(port)
    }

    fn inbound_rules(&self) -> Vec<Rule> {
        let Some((to, ports)) = &self.inbound else { return Vec::new() };
        let mut rules = Vec::new();
        if self.preserves_source {
            rules.push(return_rule(
                "from the sidecar, with the address of a caller",
                vec![RuleMatch::ForCaller],
            ));
        }
        let skipped = self.skipped_inbound();
        rules.push(return_rule("own ports, SSH, --skip-inbound", vec![RuleMatch::Ports(skipped)]));
        for network in &self.skip_inbound_networks {
            rules.push(return_rule("excluded source networks", vec![RuleMatch::From(*network)]));
        }
        let conditions = match ports {
            InboundPorts::All => Vec::new(),
            InboundPorts::Only(ports) => vec![RuleMatch::Ports(ports.clone())],
        };
        let comment = "redirect to the inbound listener";
        rules.push(Rule { conditions, verdict: RuleAction::Redirect(*to), comment });
        rules
    }

    fn outbound_rules(&self) -> Vec<Rule> {
        let Some(to) = self.outbound else { return Vec::new() };
        let sidecar_users = || RuleMatch::Users(self.users.clone());
        let mut rules = Vec::new();
        if self.has_virtual_addresses {
            // First, and for all users and ports: without it, a connection would reach a server of this machine.
            let network = Network::new(virtual_network::FIRST, virtual_network::PREFIX_BITS);
            let (conditions, comment) = (vec![RuleMatch::To(network)], "virtual addresses of services");
            rules.push(Rule { conditions, verdict: RuleAction::Redirect(to), comment });
        }
        if let Some((_, ports)) = &self.inbound {
            if self.preserves_source {
                rules.push(return_rule(
                    "from the sidecar, with the address of a caller",
                    vec![RuleMatch::ForCaller],
                ));
            }
            let application = self.application.map(|to| (to.ip(), Ports::one(to.port())));
            // Connections for the application are not passed through, so this is not needed if only its port is
            // redirected.
            let only = application.as_ref().map(|(_, port)| InboundPorts::Only(port.clone()));
            if only.as_ref() != Some(ports) {
                let conditions = vec![
                    sidecar_users(),
                    RuleMatch::ToLoopbackDevice,
                    RuleMatch::FromPorts(BYPASS_SOURCE_PORTS),
                ];
                rules.push(return_rule("already passed the inbound listener", conditions));
            }
            if let Some((address, port)) = application {
                let conditions =
                    vec![sidecar_users(), RuleMatch::To(Network::host(address)), RuleMatch::Ports(port)];
                rules.push(return_rule("from the sidecar to the application", conditions));
            }
            for family in Family::ALL {
                let elsewhere = RuleMatch::NotTo(family.loopback());
                rules.push(Rule {
                    conditions: vec![sidecar_users(), RuleMatch::ToLoopbackDevice, elsewhere],
                    verdict: RuleAction::Jump(Chain::Inbound),
                    comment: "calls of a service to itself pass the inbound listener",
                });
            }
        }
        rules.extend(self.rules_for_remote_calls(to));
        rules
    }

    fn rules_for_remote_calls(&self, to: u16) -> Vec<Rule> {
        let test = |ip| Rule {
            conditions: vec![RuleMatch::To(Network::host(ip))],
            verdict: RuleAction::Redirect(to),
            comment: "test calls of outrigger iptables",
        };
        let mut rules = STRANGERS.map(test).to_vec();
        rules.push(return_rule("local connections", vec![RuleMatch::ToLoopbackDevice]));
        rules.push(return_rule("connections from the sidecar", vec![RuleMatch::Users(self.users.clone())]));
        for network in Family::ALL.into_iter().flat_map(Family::local) {
            let comment = "loopback, link-local addresses, metadata services";
            rules.push(return_rule(comment, vec![RuleMatch::To(network)]));
        }
        for network in &self.skip_networks {
            rules.push(return_rule("excluded destination networks", vec![RuleMatch::To(*network)]));
        }
        let skipped = self.skipped_outbound();
        if !skipped.0.is_empty() {
            rules.push(return_rule("own ports, SSH, DNS, --skip-outbound", vec![RuleMatch::Ports(skipped)]));
        }
        let comment = "redirect to the outbound listener";
        let redirect = |conditions| Rule { conditions, verdict: RuleAction::Redirect(to), comment };
        match &self.members {
            None => rules.push(redirect(Vec::new())),
            Some(members) => rules.extend(Family::ALL.map(|family| {
                redirect(vec![RuleMatch::ToMembers(
                    family,
                    of_family(members.iter(), family).map(Network::host).collect(),
                )])
            })),
        }
        rules
    }

    /// Formats the rules of one chain for iptables, one per line.
    pub(super) fn iptables(&self, chain: Chain, family: Family) -> Vec<String> {
        iptables(self.rules(chain), family).map(|rule| format!("-A {} {rule}", chain.name())).collect()
    }

    /// Formats the rules for untracked connections for iptables, without their chain.
    pub(super) fn iptables_guard(&self, chain: Chain, family: Family) -> Vec<String> {
        iptables(self.guard(chain), family).collect()
    }

    /// Formats all rules as an nft table.
    pub(super) fn nft(&self, ipv6: bool) -> String {
        let mut text = format!("table inet {TABLE} {{\n");
        if let Some(members) = &self.members {
            for family in Family::ALL {
                let _ = writeln!(
                    text,
                    "  set {} {{\n    type {}_addr",
                    set_name(family),
                    family.as_str().to_lowercase()
                );
                text.extend(
                    elements(members.iter(), family).map(|elements| format!("    elements = {elements}\n")),
                );
                text.push_str("  }\n");
            }
        }
        for chain in self.chains() {
            for (name, rules) in
                [(chain.to_string(), self.rules(chain)), (format!("guard_{chain}"), self.guard(chain))]
            {
                let _ = writeln!(text, "  chain {name} {{");
                for rule in rules.iter().filter(|rule| ipv6 || rule.family() != Some(Family::V6)) {
                    let _ = writeln!(text, "    {} comment \"{}\"", rule.nft(), rule.comment);
                }
                text.push_str("  }\n");
            }
        }
        for chain in self.chains() {
            let hook = chain.hook();
            let (local, foreign) = match chain {
                Chain::Inbound => ("fib daddr type local ", "iifname != \"lo\" "),
                Chain::Outbound => ("", ""),
            };
            let untracked = format!("{foreign}ct state invalid,untracked ");
            for (prefix, kind, priority, condition) in
                [("", "nat", PRIORITY, ""), ("guard_", "filter", GUARD_PRIORITY, &*untracked)]
            {
                let _ = writeln!(text, "  chain {prefix}{hook} {{");
                let _ = writeln!(text, "    type {kind} hook {hook} priority {priority}; policy accept;");
                if !ipv6 {
                    text.push_str("    meta nfproto ipv6 return\n");
                }
                let _ = writeln!(text, "    {condition}{local}{SYN_MATCH} jump {prefix}{chain}");
                text.push_str("  }\n");
            }
        }
        text.push_str("}\n");
        text
    }

    /// Returns the script for nft that leads here from `before`, if only the members differ.
    pub(super) fn nft_change_of_members(&self, before: &Self) -> Option<String> {
        let mut script = String::new();
        if let Some((old, new)) = before.members.as_ref().zip(self.members.as_ref()) {
            for family in Family::ALL {
                for (verb, addresses) in [("add", new.difference(old)), ("delete", old.difference(new))] {
                    let command =
                        |elements| format!("{verb} element inet {TABLE} {} {elements}\n", set_name(family));
                    script.extend(elements(addresses, family).map(command));
                }
            }
        }
        (before.without_members() == self.without_members()).then_some(script)
    }

    fn without_members(&self) -> Self {
        let emptied = |members: &Option<BTreeSet<IpAddr>>| members.as_ref().map(|_| BTreeSet::new());
        Self {
            members: emptied(&self.members),
            members_beside_hosts: emptied(&self.members_beside_hosts),
            stopped_users: BTreeSet::new(),
            strict_members: BTreeMap::new(),
            other_bridges: Vec::new(),
            ..self.clone()
        }
    }
}

fn iptables(rules: Vec<Rule>, family: Family) -> impl Iterator<Item = String> {
    rules
        .into_iter()
        .filter(move |rule| rule.family().is_none_or(|only| only == family))
        .flat_map(|rule| rule.iptables())
}

fn set_name(family: Family) -> String {
    format!("members_{}", family.as_str().to_lowercase())
}

fn of_family<'a>(
    addresses: impl Iterator<Item = &'a IpAddr>,
    family: Family,
) -> impl Iterator<Item = IpAddr> {
    addresses.copied().filter(move |ip| Network::host(*ip).family() == family)
}

/// `None` without an address, because nft rejects an empty list.
fn elements<'a>(addresses: impl Iterator<Item = &'a IpAddr>, family: Family) -> Option<String> {
    let texts: Vec<String> = of_family(addresses, family).map(|ip| ip.to_string()).collect();
    (!texts.is_empty()).then(|| format!("{{ {} }}", texts.join(", ")))
}

fn return_rule(comment: &'static str, conditions: Vec<RuleMatch>) -> Rule {
    Rule { conditions, verdict: RuleAction::Return, comment }
}

impl Rule {
    /// Returns the IP version that the conditions imply; `None` means both.
    fn family(&self) -> Option<Family> {
        self.conditions.iter().find_map(|condition| match condition {
            RuleMatch::ToMembers(family, _) => Some(*family),
            RuleMatch::From(net) | RuleMatch::To(net) | RuleMatch::NotTo(net) => Some(net.family()),
            RuleMatch::Users(_)
            | RuleMatch::ToLoopbackDevice
            | RuleMatch::ForCaller
            | RuleMatch::Arriving
            | RuleMatch::FromPorts(_)
            | RuleMatch::Ports(_) => None,
        })
    }

    /// Formats the rule for iptables. Several users or members, or more ports than fit into one rule, need several lines.
    fn iptables(&self) -> Vec<String> {
        let (mut owners, mut targets) = (vec![String::new()], vec![String::new()]);
        let mut middle = String::new();
        for condition in &self.conditions {
            match condition {
                RuleMatch::Users(users) => {
                    owners = users.iter().map(|user| format!(" -m owner --uid-owner {}", user.0)).collect();
                }
                RuleMatch::ToLoopbackDevice => middle += " -o lo",
                RuleMatch::ForCaller => {
                    middle += &format!(" -m connmark --mark {CALLER_MARK:#x}/{MARK_MASK:#x}");
                }
                RuleMatch::Arriving => middle += &format!(" -m mark --mark {ARRIVAL_MARK:#x}/{MARK_MASK:#x}"),
                RuleMatch::FromPorts(from) => middle += &format!(" --sport {}:{}", from.start(), from.end()),
                RuleMatch::From(net) => middle += &format!(" -s {net}"),
                RuleMatch::To(net) => middle += &format!(" -d {net}"),
                RuleMatch::NotTo(net) => middle += &format!(" ! -d {net}"),
                RuleMatch::ToMembers(_, members) => {
                    targets = members.iter().map(|member| format!(" -d {member}")).collect();
                }
                RuleMatch::Ports(these) => {
                    let lists = multiports(these).into_iter();
                    targets = lists.map(|list| format!(" -m multiport --dports {list}")).collect();
                }
            }
        }
        let end = match self.verdict {
            RuleAction::Return => "RETURN".to_owned(),
            RuleAction::Jump(to) => to.name().to_owned(),
            RuleAction::Redirect(port) => format!("REDIRECT --to-ports {port}"),
            RuleAction::Drop => "DROP".to_owned(),
        };
        let line = |owner: &String, target: &String| format!("-p tcp{owner}{middle}{target} -j {end}");
        owners.iter().flat_map(|owner| targets.iter().map(move |target| line(owner, target))).collect()
    }

    fn nft(&self) -> String {
        let is_tcp = |one: &RuleMatch| matches!(one, RuleMatch::FromPorts(_) | RuleMatch::Ports(_));
        let verdict = match self.verdict {
            RuleAction::Return => "return".to_owned(),
            RuleAction::Jump(to) => format!("jump {to}"),
            RuleAction::Drop => "drop".to_owned(),
            RuleAction::Redirect(port) if self.conditions.iter().any(is_tcp) => {
                format!("redirect to :{port}")
            }
            // A redirect to a port requires a protocol match.
            RuleAction::Redirect(port) => format!("meta l4proto tcp redirect to :{port}"),
        };
        self.conditions.iter().map(|condition| condition.nft() + " ").collect::<String>() + &verdict
    }
}

impl RuleMatch {
    fn nft(&self) -> String {
        let ip = |net: &Network| if net.family() == Family::V6 { "ip6" } else { "ip" };
        match self {
            Self::Users(users) => match users.as_slice() {
                [user] => format!("meta skuid {}", user.0),
                users => {
                    let users: Vec<String> = users.iter().map(|user| user.0.to_string()).collect();
                    format!("meta skuid {{ {} }}", users.join(", "))
                }
            },
            Self::ToLoopbackDevice => "oifname \"lo\"".to_owned(),
            Self::ForCaller => format!("ct mark & {MARK_MASK:#010x} == {CALLER_MARK:#010x}"),
            Self::Arriving => format!("meta mark & {MARK_MASK:#010x} == {ARRIVAL_MARK:#010x}"),
            Self::FromPorts(ports) => format!("tcp sport {}-{}", ports.start(), ports.end()),
            Self::From(net) => format!("{} saddr {net}", ip(net)),
            Self::To(net) => format!("{} daddr {net}", ip(net)),
            Self::NotTo(net) => format!("{} daddr != {net}", ip(net)),
            Self::ToMembers(family, _) => format!("{} daddr @{}", ip(&family.loopback()), set_name(*family)),
            Self::Ports(ports) => format!("tcp dport {{ {ports} }}"),
        }
    }
}

/// Splits the ports into lists that fit into one iptables rule.
pub(super) fn multiports(ports: &Ports) -> Vec<String> {
    let mut lists: Vec<String> = Vec::new();
    let mut slots_left = 0;
    for range in &ports.0 {
        let (text, slots) = if range.start() == range.end() {
            (range.start().to_string(), 1)
        } else {
            (format!("{}:{}", range.start(), range.end()), 2)
        };
        match lists.last_mut() {
            Some(list) if slots <= slots_left => {
                list.push(',');
                list.push_str(&text);
            }
            _ => {
                slots_left = MAX_MULTIPORT;
                lists.push(text);
            }
        }
        slots_left -= slots;
    }
    lists
}

/// Returns the address of the application if it needs a rule of its own; loopback is never redirected.
pub(super) fn non_loopback(application: SocketAddr) -> Option<SocketAddr> {
    (!application.ip().is_loopback()).then_some(application)
}

#[cfg(test)]
impl RedirectRules {
    /// Redirects everything, with the default ports of the configuration.
    pub(super) fn everything() -> Self {
        Self {
            inbound: Some((15006, InboundPorts::All)),
            outbound: Some(15001),
            users: vec![User(1337)],
            own_ports: Ports::new(OWN_PORTS),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests;
