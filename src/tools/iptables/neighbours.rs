//! Finds out from the rules of the machine's other firewalls what they close. Capture changes how they see a connection.

use serde::{Deserialize, Serialize};

use outrigger_net::capture::OutputFilter;

/// What the other firewalls of this machine do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Neighbours {
    /// Whether they reject some inbound packets.
    pub(super) filter_input: bool,
    /// Whether they have rules for forwarded packets, which may close a port that a container publishes.
    pub(super) filter_forwarded: bool,
    pub(super) output_filter: OutputFilter,
}

/// A chain of filter rules.
#[derive(Default)]
struct FilterChain<'a> {
    name: &'a str,
    /// In lower case; empty unless the kernel calls the chain.
    hook: String,
    drops_by_default: bool,
    rules: Vec<&'a str>,
}

impl Neighbours {
    /// Reads the output of `iptables-save` and of `nft list ruleset`. `outbound` is the port of the outbound listener.
    pub(super) fn parse(saved: &str, listed: &str, outbound: Option<u16>) -> Self {
        let mut chains = iptables_chains(saved);
        chains.extend(nft_chains(listed));
        let at = |hook| chains.iter().filter(move |chain| chain.hook == hook);
        let is_named = |port: u16| {
            chains.iter().flat_map(|chain| &chain.rules).any(|rule| has_word(rule, &port.to_string()))
        };
        let output_filter = if outbound.is_none_or(is_named) {
            OutputFilter::Compatible
        } else if at("output").any(|chain| chain.drops_by_default) {
            OutputFilter::Blocking
        } else if chains.iter().any(FilterChain::rejects_output) {
            OutputFilter::Bypassed
        } else {
            OutputFilter::Compatible
        };
        Self {
            filter_input: at("input").any(FilterChain::rejects),
            filter_forwarded: at("forward").any(|chain| chain.drops_by_default || !chain.rules.is_empty()),
            output_filter,
        }
    }
}

impl FilterChain<'_> {
    fn rejects(&self) -> bool {
        self.drops_by_default || self.rules.iter().any(|rule| is_rejection(rule))
    }

    fn rejects_output(&self) -> bool {
        // firewalld and ufw always reject some malformed packets.
        let is_routine =
            |rule: &str| ["invalid", "addr-unreachable", "rt", "udp"].iter().any(|word| has_word(rule, word));
        let is_output = self.hook == "output" || self.name.to_lowercase().contains("output");
        is_output && self.rules.iter().any(|rule| is_rejection(rule) && !is_routine(rule))
    }
}

fn is_rejection(rule: &str) -> bool {
    has_word(rule, "drop") || has_word(rule, "reject")
}

fn has_word(rule: &str, word: &str) -> bool {
    rule.split([' ', ',']).any(|one| one.eq_ignore_ascii_case(word))
}

/// Reads the table `filter` in the output of `iptables-save`.
fn iptables_chains(saved: &str) -> Vec<FilterChain<'_>> {
    let (mut chains, mut table) = (Vec::<FilterChain<'_>>::new(), "");
    for line in saved.lines() {
        table = line.strip_prefix('*').unwrap_or(table);
        let mut words = line.split(' ');
        let (Some(first), Some(second), "filter") = (words.next(), words.next(), table) else { continue };
        if let Some(name) = first.strip_prefix(':') {
            let hook = if second == "-" { String::new() } else { name.to_lowercase() };
            chains.push(FilterChain { name, hook, drops_by_default: second == "DROP", rules: Vec::new() });
        } else if let Some(chain) = chains.iter_mut().rfind(|chain| chain.name == second) {
            chain.rules.push(line);
        }
    }
    chains
}

/// Reads the output of `nft list ruleset`, without the tables of Outrigger and those that iptables has for other purposes.
fn nft_chains(listed: &str) -> Vec<FilterChain<'_>> {
    const SKIPPED: [&str; 6] = ["outrigger", "outrigger_source", "nat", "mangle", "raw", "security"];
    let (mut chains, mut table) = (Vec::<FilterChain<'_>>::new(), "");
    for line in listed.lines().map(str::trim) {
        match (&line.split(' ').collect::<Vec<_>>()[..], chains.last_mut()) {
            (["table", _, name, ..], _) => table = name,
            _ if SKIPPED.contains(&table) => {}
            (["chain", name, ..], _) => chains.push(FilterChain { name, ..FilterChain::default() }),
            (["type", _, "hook", hook, ..], Some(chain)) => {
                (chain.hook, chain.drops_by_default) = ((*hook).to_owned(), line.contains("policy drop"));
            }
            (["" | "}" | "#", ..], _) | (_, None) => {}
            (_, Some(chain)) => chain.rules.push(line),
        }
    }
    chains
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_iptables(rules: &str) -> Neighbours {
        let ours = "*nat\n:OUTPUT ACCEPT [0:0]\n-A OUTPUT -j REDIRECT --to-ports 15001\nCOMMIT";
        Neighbours::parse(&format!("{ours}\n*filter\n{rules}\nCOMMIT"), "", Some(15001))
    }

    #[test]
    fn outbound_rules_conflict_until_one_names_the_listener() {
        for (rules, expected) in [
            (":OUTPUT ACCEPT [0:0]", OutputFilter::Compatible),
            (":OUTPUT DROP [0:0]", OutputFilter::Blocking),
            (":OUTPUT DROP [0:0]\n-A OUTPUT -p tcp --dport 15001 -j ACCEPT", OutputFilter::Compatible),
            (":OUTPUT ACCEPT [0:0]\n-A OUTPUT -m owner --uid-owner 7 -j REJECT", OutputFilter::Bypassed),
            (
                ":ufw-user-output - [0:0]\n-A ufw-user-output -p tcp --dport 25 -j DROP",
                OutputFilter::Bypassed,
            ),
            (
                ":ufw6-before-output - [0:0]\n-A ufw6-before-output -m rt --rt-type 0 -j DROP",
                OutputFilter::Compatible,
            ),
        ] {
            assert_eq!(of_iptables(rules).output_filter, expected, "{rules}");
        }
    }

    #[test]
    fn any_rule_for_forwarded_packets_may_close_a_published_port() {
        assert!(!of_iptables(":FORWARD ACCEPT [0:0]").filter_forwarded);
        assert!(of_iptables(":FORWARD ACCEPT [0:0]\n-A FORWARD -j DOCKER-USER").filter_forwarded);
        assert!(of_iptables(":FORWARD DROP [0:0]").filter_forwarded);
    }

    #[test]
    fn every_table_of_nft_counts_but_those_of_outrigger() {
        let chain =
            "\tchain a {\n\t\ttype filter hook input priority 0; policy accept;\n\t\ttcp dport 1 drop\n\t}\n";
        let filters =
            |table| Neighbours::parse("", &format!("table inet {table} {{\n{chain}}}\n"), None).filter_input;
        assert!(filters("mine") && !filters("outrigger_source"));
    }
}
