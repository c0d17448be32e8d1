//! Finds the rules of other programs that a list of allowed hosts would defeat (ADR 0107). Pure, except for [`read`].
//!
//! A list redirects every call, and the sidecar then calls the host as its own user. A *user rule* treats a user, a group or a cgroup
//! differently from the sidecar, so it only holds if it sees the first of the two connections as it was made. hosts.rs achieves that
//! for filters at the hook `output`. A redirected call *misses* a user rule that
//!
//! - is in a NAT chain, because the first redirection wins;
//! - comes after the routing decision, where the call goes to loopback;
//! - shares its chain with a rule that asks for the state DNAT, which the call has;
//! - shares its chain with a rule that sets marks, or chooses a route itself, because the sidecar's connection takes its own route.
//!
//! No test connection can show this, because it would have to call every destination as every user. A rule that is found in error
//! only closes more: it holds a list back, or stops a user whom the firewall restricts anyway.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    others::{Others, quote},
    tools::run_words,
};
use outrigger_net::capture::MissedRule;

/// Looks at the active firewall and the routing rules.
pub(super) fn read() -> Option<MissedRule> {
    let routing: String =
        ["-4 rule", "-6 rule"].into_iter().filter_map(|arguments| run_words("ip", arguments).ok()).collect();
    find(&Others::read().0, &routing)
}

/// `firewall` is the output of `iptables-save` and `nft list ruleset`, and `routing` that of `ip rule`.
pub(super) fn find(firewall: &str, routing: &str) -> Option<MissedRule> {
    let mut causes = Vec::new();
    let mut stopped_users = BTreeSet::new();

    for table in read_tables(firewall) {
        for (name, chain) in &table {
            let Some(hook) = chain.hook else { continue };
            let rules = reachable_rules(&table, name);
            let user_rules: Vec<&Rule<'_>> =
                rules.iter().copied().filter(|rule| rule.is_user_rule()).collect();
            let Some(first_user_rule) = user_rules.first().copied() else { continue };

            let skips_all = match hook {
                Hook::Missed => Some(first_user_rule),
                Hook::Seen => rules.iter().copied().find(|rule| rule.asks_for_redirection()),
            };
            causes.extend(
                skips_all
                    .or_else(|| rules.iter().copied().find(|rule| rule.sets_mark()))
                    .map(|rule| rule.text),
            );

            let missed = user_rules
                .iter()
                .filter(|rule| rule.sets_mark() || (skips_all.is_some() && rule.restricts()));
            stopped_users.extend(missed.filter_map(|rule| rule.user()));
        }
    }

    for rule in routing.lines().map(Rule::new) {
        // A rule that prohibits takes effect in `connect()`, before any redirection.
        if rule.has_any(&["uidrange"]) && rule.has_any(&["lookup"]) {
            causes.push(rule.text);
            stopped_users.extend(rule.user());
        }
    }

    Some(MissedRule { rule: quote(causes.first()?), stopped_users })
}

/// The chains of one table, by their names.
type Table<'a> = BTreeMap<&'a str, Chain<'a>>;

#[derive(Default)]
struct Chain<'a> {
    /// `None` unless the kernel itself enters this chain with the packets that the machine sends.
    hook: Option<Hook>,
    rules: Vec<Rule<'a>>,
}

/// Whether the rules at a hook get a redirected call as the program has made it.
#[derive(Clone, Copy)]
enum Hook {
    Seen,
    Missed,
}

struct Rule<'a> {
    text: &'a str,
    /// Without those in quotes, which are comments and names of interfaces.
    words: Vec<&'a str>,
}

/// Returns the tables of both tools, without the rules of Outrigger.
fn read_tables(firewall: &str) -> Vec<Table<'_>> {
    let is_own = |name: &str| name.to_ascii_lowercase().starts_with("outrigger");
    let mut tables: Vec<(&str, Table<'_>)> = Vec::new();
    // nft lists the rules of a chain below its name, and iptables names the chain in each rule.
    let mut nft_chain = None;

    for line in firewall.lines().map(str::trim) {
        let rule = Rule::new(line);
        match (rule.words.as_slice(), tables.last_mut()) {
            (["table", _, name, ..], _) => tables.push((*name, Table::new())),
            ([name], _) if name.starts_with('*') => tables.push((*name, Table::new())),
            (["chain", name, ..], _) => nft_chain = Some(*name),
            _ if line == "}" => nft_chain = None,
            (["-A", name, ..], Some((table_name, table))) if !is_own(name) => {
                let chain = table.entry(*name).or_default();
                chain.hook = iptables_hook(table_name, name);
                chain.rules.push(rule);
            }
            (_, Some((_, table))) => {
                let Some(name) = nft_chain.filter(|name| !is_own(name)) else { continue };
                let chain = table.entry(name).or_default();
                if line.starts_with("type ") {
                    chain.hook = nft_hook(line);
                } else {
                    chain.rules.push(rule);
                }
            }
            (_, None) => {}
        }
    }

    tables.into_iter().filter(|(name, _)| !is_own(name)).map(|(_, table)| table).collect()
}

fn iptables_hook(table: &str, chain: &str) -> Option<Hook> {
    match (table, chain) {
        ("*nat", "OUTPUT") | (_, "POSTROUTING") => Some(Hook::Missed),
        (_, "OUTPUT") => Some(Hook::Seen),
        _ => None,
    }
}

/// Reads a line such as `type filter hook output priority filter; policy accept;`.
fn nft_hook(line: &str) -> Option<Hook> {
    /// The priorities of NAT and of the chains in hosts.rs. Among chains with the same one, the order is not defined.
    const TAKEN_PRIORITIES: [&str; 5] = ["-100", "dstnat", "-99", "dstnat + 1", "2147483647"];

    let (kind, rest) = line.strip_prefix("type ")?.split_once(" hook ")?;
    let (hook, priority) = rest.split(';').next()?.split_once(" priority ")?;
    match hook.split(' ').next()? {
        "output" if kind == "nat" || TAKEN_PRIORITIES.contains(&priority) => Some(Hook::Missed),
        "output" => Some(Hook::Seen),
        "postrouting" | "egress" => Some(Hook::Missed),
        _ => None,
    }
}

/// Returns the rules of the chain `start`, and those of all chains to which they can lead.
fn reachable_rules<'t, 'a>(table: &'t Table<'a>, start: &'a str) -> Vec<&'t Rule<'a>> {
    let mut rules = Vec::new();
    let mut visited = BTreeSet::new();
    let mut pending = vec![start];

    while let Some(name) = pending.pop() {
        let Some(chain) = table.get(name) else { continue };
        if !visited.insert(name) {
            continue;
        }
        for rule in &chain.rules {
            pending.extend(rule.after(&JUMPS));
            // The listing leaves out the content of a named map, so it may lead to any chain.
            if rule.after(&["vmap"]).any(|map| map.starts_with('@')) {
                pending.extend(table.keys());
            }
            rules.push(rule);
        }
    }
    rules
}

impl<'a> Rule<'a> {
    fn new(text: &'a str) -> Self {
        let unquoted = text.split('"').step_by(2);
        let words = unquoted.flat_map(|part| part.split([' ', '\t', ','])).filter(|word| !word.is_empty());
        Self { text, words: words.collect() }
    }

    /// A rule that only counts or logs decides nothing.
    fn is_user_rule(&self) -> bool {
        let names_user =
            self.has_any(&["--uid-owner", "--gid-owner", "skuid", "skgid", "cgroup", "cgroupv2"]);
        let lets_pass = self.has_any(&["accept", "return", "snat", "masquerade", "vmap"]);
        names_user && (lets_pass || self.restricts() || self.sets_mark())
    }

    /// Whether it stops or diverts what it matches, or leads to a chain that may.
    fn restricts(&self) -> bool {
        const HARMLESS_TARGETS: [&str; 6] = ["ACCEPT", "RETURN", "LOG", "NFLOG", "SNAT", "MASQUERADE"];
        self.has_any(&["drop", "reject", "redirect", "queue"])
            || self.after(&JUMPS).any(|target| !HARMLESS_TARGETS.contains(&target))
            || self.after(&["dnat"]).any(|next| matches!(next, "to" | "ip" | "ip6"))
    }

    /// Whether it can tell a redirected call from a direct one.
    fn asks_for_redirection(&self) -> bool {
        self.has_any(&["dnat", "--ctreplsrc", "--ctreplsrcport"])
            || self.after(&["ct"]).any(|key| key == "reply")
    }

    fn sets_mark(&self) -> bool {
        self.after(&["mark"]).any(|next| next == "set") || self.has_any(&["--set-xmark", "--set-mark"])
    }

    /// The user that it matches, if that is exactly one.
    fn user(&self) -> Option<u32> {
        let at = self.words.iter().position(|word| matches!(*word, "--uid-owner" | "skuid" | "uidrange"))?;
        if self.words[..at].last() == Some(&"!") || self.has_any(&["not"]) {
            return None;
        }

        let value = *self.words.get(at + 1)?;
        match value.split_once('-') {
            Some((first, last)) if first == last => first.parse().ok(),
            Some(_) => None,
            None => value.parse().ok(),
        }
    }

    /// iptables writes its targets and states in upper case.
    fn has_any(&self, wanted: &[&str]) -> bool {
        self.words.iter().any(|word| wanted.iter().any(|wanted| word.eq_ignore_ascii_case(wanted)))
    }

    /// Returns each word that follows one of `keywords`.
    fn after(&self, keywords: &[&str]) -> impl Iterator<Item = &'a str> {
        self.words.windows(2).filter(move |pair| keywords.contains(&pair[0])).map(|pair| pair[1])
    }
}

const JUMPS: [&str; 4] = ["-j", "-g", "jump", "goto"];

#[cfg(test)]
mod tests {
    use super::*;

    /// An nft table with the base chain `base`, and a chain `other`.
    fn nft(kind_and_hook: &str, base: &str, other: &str) -> String {
        format!(
            "table inet mine {{\n\tchain base {{\n\t\ttype {kind_and_hook}; policy accept;\n\t\t{base}\n\t}}\n\n\
             \tchain other {{\n\t\t{other}\n\t}}\n}}\n"
        )
    }

    fn stopped(firewall: &str) -> Option<Vec<u32>> {
        find(firewall, "").map(|missed| missed.stopped_users.into_iter().collect())
    }

    const OUTPUT: &str = "filter hook output priority filter";
    const POSTROUTING: &str = "filter hook postrouting priority filter";

    #[test]
    fn a_user_rule_is_missed_after_routing_in_nat_and_beside_a_rule_for_redirected_calls() {
        let owner = "-m owner --uid-owner 7";
        for firewall in [
            nft(POSTROUTING, "meta skuid 7 ip daddr 10.0.0.1 drop", ""),
            nft(POSTROUTING, "oifname vmap { \"eth0\" : jump other, \"lo\" : accept }", "meta skuid 7 drop"),
            nft(POSTROUTING, "oifname vmap @zones", "meta skuid 7 drop"),
            nft("nat hook output priority -100", "meta skuid 7 dnat ip to 10.0.0.1", ""),
            nft(OUTPUT, "ct status dnat accept\njump other", "meta skuid 7 reject"),
            nft("route hook output priority mangle", "meta skuid 7 meta mark set 0x00000001", ""),
            format!("*mangle\n-A POSTROUTING -o eth0 {owner} -j DROP\nCOMMIT\n"),
            format!("*mangle\n-A OUTPUT {owner} -j MARK --set-xmark 0x1/0xffffffff\n"),
            format!("*nat\n-A OUTPUT {owner} -j TOR\n-A TOR -p tcp -j REDIRECT --to-ports 9040\n"),
            format!(
                "*filter\n-A OUTPUT -m conntrack --ctstate RELATED,DNAT -j ACCEPT\n-A OUTPUT {owner} -j DROP\n"
            ),
        ] {
            assert_eq!(stopped(&firewall), Some(vec![7]), "{firewall}");
        }
    }

    #[test]
    fn only_a_user_whom_a_rule_names_and_restricts_is_stopped() {
        for firewall in [
            nft(POSTROUTING, "meta skuid != 7 drop", ""),
            nft(POSTROUTING, "meta skgid 7 drop", ""),
            nft(POSTROUTING, "meta skuid 7 accept\ndrop", ""),
            nft(POSTROUTING, "socket cgroupv2 level 1 \"user.slice\" drop", ""),
            nft(OUTPUT, "meta skuid 7 ip daddr 10.0.0.1 drop\nmeta mark set 0x00000001", ""),
            "*nat\n-A OUTPUT -m owner ! --uid-owner 7 -j REDIRECT --to-ports 9040\n".to_owned(),
        ] {
            assert_eq!(stopped(&firewall), Some(vec![]), "{firewall}");
        }
    }

    #[test]
    fn usual_firewalls_and_the_own_rules_hold_nothing_back() {
        for firewall in [
            nft(OUTPUT, "meta skuid 7 jump other", "ip daddr 10.0.0.0/24 reject"),
            nft(POSTROUTING, "ip daddr 10.0.0.1 drop comment \"meta skuid\"", "meta skuid 7 drop"),
            nft(POSTROUTING, "meta skuid 7 counter", ""),
            nft(POSTROUTING, "meta skuid 7 drop", "").replace("mine", "outrigger_source"),
            "*filter\n-A FORWARD -m conntrack --ctstate DNAT -j ACCEPT\n-A OUTPUT -m owner --uid-owner 7 -j DROP\n\
             *nat\n-A OUTPUT -j OUTRIGGER_OUTBOUND\n-A OUTRIGGER_OUTBOUND -m owner --uid-owner 1337 -j RETURN\n\
             -A OUTPUT -m addrtype --dst-type LOCAL -j DOCKER\n-A DOCKER -j DNAT --to-destination 172.17.0.2\n"
                .to_owned(),
        ] {
            assert_eq!(stopped(&firewall), None, "{firewall}");
        }
    }

    #[test]
    fn a_route_for_one_user_is_missed_but_a_prohibition_is_not() {
        let missed = find("", "100:\tfrom all uidrange 7-7 lookup 51\n").unwrap();
        assert_eq!(
            (&*missed.rule, missed.stopped_users),
            ("100: from all uidrange 7-7 lookup 51", [7].into())
        );
        assert_eq!(find("", "100:\tfrom all uidrange 7-7 prohibit\n32766:\tfrom all lookup main\n"), None);
    }
}
