//! Finds outbound rules of the machine that tell users apart. They see a captured call go to the outbound listener, and then come from
//! the sidecar. No test can find what that opens, because it would have to call every destination as every user (ADR 0095). Pure.

use super::others::Others;

/// How iptables and nft ask who has sent a packet.
const SENDER: [&str; 6] = ["--uid-owner", "--gid-owner", "skuid", "skgid", "cgroup", "cgroupv2"];
/// Services of clouds, which are never captured, and which many machines keep to root.
const UNCAPTURED: [&str; 3] = ["169.254.", "168.63.129.16", "fd00:ec2::254"];
/// The tables of iptables that do not filter, as nft lists them.
const OTHER_TABLES: [&str; 4] = ["nat", "mangle", "raw", "security"];

/// A chain of filter rules.
#[derive(Default)]
struct FilterChain<'a> {
    /// Whether the kernel calls it for outbound packets, or its name says that it gets them.
    is_outbound: bool,
    drops_by_default: bool,
    rules: Vec<&'a str>,
}

/// Whether the firewall rejects some calls, has a rule about their senders, and none about the port of the outbound `listener`.
pub(super) fn are_bypassed(others: &Others, listener: u16) -> bool {
    let chains: Vec<FilterChain<'_>> = iptables_chains(&others.0).chain(nft_chains(&others.0)).collect();
    let rules = || chains.iter().flat_map(|chain| &chain.rules);
    let is_captured = |rule: &&&str| !UNCAPTURED.iter().any(|address| rule.contains(address));
    chains.iter().any(FilterChain::rejects_calls)
        && rules().filter(is_captured).any(|rule| has_word(rule, &SENDER))
        && !rules().any(|rule| has_word(rule, &[&listener.to_string()]))
}

impl FilterChain<'_> {
    fn rejects_calls(&self) -> bool {
        // firewalld and ufw always reject some malformed packets.
        const ROUTINE: [&str; 4] = ["invalid", "addr-unreachable", "rt", "udp"];
        let rejects = |rule: &&str| has_word(rule, &["drop", "reject"]) && !has_word(rule, &ROUTINE);
        self.is_outbound && (self.drops_by_default || self.rules.iter().any(rejects))
    }
}

fn has_word(rule: &str, words: &[&str]) -> bool {
    rule.split([' ', ',']).any(|one| words.iter().any(|word| one.eq_ignore_ascii_case(word)))
}

fn is_named_output(name: &str) -> bool {
    name.to_lowercase().contains("output")
}

/// Reads the tables `filter` in the output of `iptables-save`.
fn iptables_chains(saved: &str) -> impl Iterator<Item = FilterChain<'_>> {
    let (mut chains, mut table) = (Vec::<(&str, FilterChain<'_>)>::new(), "");
    for line in saved.lines() {
        table = line.strip_prefix('*').unwrap_or(table);
        let mut words = line.split(' ');
        let (Some(first), Some(second), "filter") = (words.next(), words.next(), table) else { continue };
        if let Some(name) = first.strip_prefix(':') {
            let (is_outbound, drops_by_default) = (is_named_output(name), second == "DROP");
            chains.push((name, FilterChain { is_outbound, drops_by_default, rules: Vec::new() }));
        } else if let ("-A", Some((_, chain))) = (first, chains.iter_mut().rfind(|(name, _)| *name == second))
        {
            chain.rules.push(line);
        }
    }
    chains.into_iter().map(|(_, chain)| chain)
}

/// Reads the output of `nft list ruleset`, without the tables of Outrigger.
fn nft_chains(listed: &str) -> Vec<FilterChain<'_>> {
    let (mut chains, mut is_read) = (Vec::<FilterChain<'_>>::new(), false);
    for line in listed.lines() {
        match (&line.split_whitespace().collect::<Vec<_>>()[..], chains.last_mut()) {
            (["table", _, name, ..], _) => {
                is_read = !name.starts_with("outrigger") && !OTHER_TABLES.contains(name);
            }
            _ if !is_read || !line.starts_with('\t') => {}
            (["chain", name, ..], _) => {
                chains.push(FilterChain { is_outbound: is_named_output(name), ..FilterChain::default() });
            }
            (["type", _, "hook", hook, ..], Some(chain)) => {
                (chain.is_outbound, chain.drops_by_default) =
                    (*hook == "output", line.contains("policy drop"));
            }
            ([] | ["}" | "#", ..], _) | (_, None) => {}
            (_, Some(chain)) => chain.rules.push(line.trim()),
        }
    }
    chains
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_for_users_are_bypassed_until_one_names_the_listener() {
        let ours = "*nat\n:OUTPUT ACCEPT [0:0]\n-A OUTPUT -m owner --uid-owner 1 -j REDIRECT --to-ports 15001\nCOMMIT";
        for (policy, rules, expected) in [
            ("ACCEPT", &["--dport 443 -m owner --uid-owner 7 -j REJECT"][..], true),
            ("ACCEPT", &["-m cgroup --path a.slice -j DROP"], true),
            ("DROP", &["-o lo -j ACCEPT", "-m owner --gid-owner 7 -j ACCEPT"], true),
            ("DROP", &["--dport 15001 -m owner --uid-owner 7 -j ACCEPT"], false),
            ("DROP", &["-p tcp -m state --state NEW,ESTABLISHED -j ACCEPT"], false),
            ("ACCEPT", &["--dport 25 -j REJECT"], false),
            ("ACCEPT", &["-m owner --uid-owner 7 -j LOG", "-m conntrack --ctstate INVALID -j DROP"], false),
            ("ACCEPT", &["-d 169.254.169.254/32 -m owner ! --uid-owner 0 -j REJECT"], false),
        ] {
            let lines: Vec<String> = rules.iter().map(|rule| format!("-A OUTPUT {rule}\n")).collect();
            let saved = format!("{ours}\n*filter\n:OUTPUT {policy} [0:0]\n{}COMMIT\n", lines.concat());
            assert_eq!(are_bypassed(&Others(saved), 15001), expected, "{rules:?}");
        }
    }

    #[test]
    fn every_filter_of_nft_counts_but_those_of_outrigger() {
        let chain = "\tchain a {\n\t\ttype filter hook output priority 0; policy accept;\n\t\tmeta skuid 7 drop\n\t}\n";
        let counts = |table| are_bypassed(&Others(format!("table inet {table} {{\n{chain}}}\n")), 15001);
        assert_eq!(["mine", "outrigger_source", "security"].map(counts), [true, false, false]);
    }
}
