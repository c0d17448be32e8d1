//! Parses the rules as printed by iptables and nft into a common form, to compare and show them. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    change::FirewallRules,
    networks::{Family, Network},
    ports::Ports,
    rules::Chain,
};

/// Rules of one IP version, in their order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ParsedRules(Vec<Line>);

/// One rule.
#[derive(Debug, Default, PartialEq, Eq)]
struct Line {
    /// Name of the chain in nft.
    chain: String,
    /// Conditions by type.
    conditions: BTreeMap<&'static str, String>,
    verdict: String,
}

const USER: &str = "user";
const PORTS: &str = "ports";
const FROM: &str = "from";
const TO: &str = "to";
const RETURN: &str = "return";

impl ParsedRules {
    /// Parses the rules in one place for one IP version.
    pub(super) fn new(installed: &FirewallRules, family: Family) -> Self {
        let lines = installed.lines();
        Self(match installed {
            FirewallRules::Chains(_) => lines.into_iter().filter_map(parse_iptables_rule).collect(),
            FirewallRules::Table(_) => {
                let mut chain = "";
                let mut parsed = Vec::new();
                for line in lines {
                    match line.strip_prefix("chain ").and_then(|rest| rest.strip_suffix(" {")) {
                        Some(name) => chain = name,
                        None => parsed.extend(parse_nft_rule(chain, line, family)),
                    }
                }
                parsed
            }
        })
    }

    /// Returns whether connections of this IP version enter an Outrigger chain.
    pub(super) fn redirects(&self) -> bool {
        Chain::ALL.into_iter().any(|chain| self.enters(chain))
    }

    fn enters(&self, chain: Chain) -> bool {
        let mut entrance = self.0.iter().filter(|line| line.chain == chain.hook());
        // A return before the jump excludes this IP version.
        entrance.next().is_some_and(|line| line.verdict == chain.as_str())
    }

    /// Summarizes the rules under the same keys for all places.
    pub(super) fn summary(&self) -> Vec<(&'static str, Value)> {
        let users = self.exclusions(Chain::Outbound, USER);
        let users: BTreeSet<u32> =
            users.iter().flat_map(|users| users.split(',')).filter_map(|user| user.parse().ok()).collect();
        let [inbound_listener, inbound_ports, inbound_except_ports, inbound_except_networks] =
            self.direction(Chain::Inbound, FROM);
        let [outbound_listener, _, outbound_except_ports, outbound_except_networks] =
            self.direction(Chain::Outbound, TO);
        vec![
            ("users", json!(users)),
            ("inbound_listener", inbound_listener),
            ("inbound_ports", inbound_ports),
            ("inbound_except_ports", inbound_except_ports),
            ("inbound_except_networks", inbound_except_networks),
            ("outbound_listener", outbound_listener),
            ("outbound_scope", json!(self.outbound_scope())),
            ("outbound_except_ports", outbound_except_ports),
            ("outbound_except_networks", outbound_except_networks),
        ]
    }

    fn outbound_scope(&self) -> Option<&'static str> {
        let takes_all = |line: &Line| line.chain == Chain::Outbound.as_str() && line.conditions.is_empty();
        self.enters(Chain::Outbound).then(|| if self.0.iter().any(takes_all) { "all" } else { "mesh" })
    }

    /// Returns the port of the listener, the redirected ports, and the excluded ports and networks.
    fn direction(&self, chain: Chain, network: &'static str) -> [Value; 4] {
        let to_listener = |line: &&Line| line.chain == chain.as_str() && line.verdict.parse::<u16>().is_ok();
        let redirecting: Vec<&Line> = self.0.iter().filter(to_listener).collect();
        let (Some(first), true) = (redirecting.first(), self.enters(chain)) else {
            return [const { Value::Null }; 4];
        };
        let ports: Option<Vec<&str>> =
            redirecting.iter().map(|line| line.conditions.get(PORTS).map(String::as_str)).collect();
        [
            json!(first.verdict.parse::<u16>().ok()),
            json!(ports.map_or_else(|| "all".to_owned(), |ports| ports.join(", "))),
            json!(self.exclusions(chain, PORTS).join(", ")),
            json!(self.exclusions(chain, network)),
        ]
    }

    /// Returns the values of rules that exclude connections by this condition only.
    fn exclusions(&self, chain: Chain, what: &'static str) -> Vec<&str> {
        let lines = self.0.iter().filter(|line| {
            line.chain == chain.as_str() && line.verdict == RETURN && line.conditions.len() == 1
        });
        lines.filter_map(|line| line.conditions.get(what)).map(String::as_str).collect()
    }
}

/// Parses a line of `iptables-save`.
fn parse_iptables_rule(line: &str) -> Option<Line> {
    let nft_name = |name: &str| match Chain::ALL.into_iter().find(|chain| chain.name() == name) {
        Some(chain) => chain.to_string(),
        None => name.to_lowercase(),
    };
    let mut parsed = Line::default();
    let mut words = line.split(' ').peekable();
    let mut is_negated = false;
    while let Some(word) = words.next() {
        if word == "!" {
            is_negated = true;
            continue;
        }
        let value = words.next_if(|next| !next.starts_with('-')).unwrap_or_default();
        let mut add_condition = |what, value| _ = parsed.conditions.insert(what, value);
        match word {
            "-A" => parsed.chain = nft_name(value),
            "-p" | "-m" => {}
            "-o" => add_condition("device", value.to_owned()),
            "--uid-owner" => add_condition(USER, value.to_owned()),
            "--sport" => add_condition("from ports", normalize_ports(value)),
            "--dport" | "--dports" => add_condition(PORTS, normalize_ports(value)),
            "-s" => add_condition(FROM, network(value)),
            "-d" if is_negated => add_condition("not to", network(value)),
            "-d" => add_condition(TO, network(value)),
            "--tcp-flags" => add_condition("opening", words.next().unwrap_or_default().to_owned()),
            "-j" => parsed.verdict = nft_name(value),
            "--to-ports" => value.clone_into(&mut parsed.verdict),
            _ => add_condition("other", format!("{word} {value}")),
        }
        is_negated = false;
    }
    (!parsed.chain.is_empty()).then_some(parsed)
}

/// Parses a rule of the nft table; `None` if it is not for this IP version.
fn parse_nft_rule(chain: &str, line: &str, family: Family) -> Option<Line> {
    let (only, other) = match family {
        Family::V4 => ("ipv4", "ip6"),
        Family::V6 => ("ipv6", "ip"),
    };
    let mut parsed = Line { chain: chain.to_owned(), ..Line::default() };
    let rule = line.split(" comment \"").next().unwrap_or(line);
    let words = words(rule);
    let mut words = words.iter().map(String::as_str);
    while let Some(word) = words.next() {
        let (what, value) = match word {
            RETURN | "drop" => {
                word.clone_into(&mut parsed.verdict);
                continue;
            }
            "jump" => {
                words.next()?.clone_into(&mut parsed.verdict);
                continue;
            }
            "redirect" => {
                words.nth(1)?.trim_start_matches(':').clone_into(&mut parsed.verdict);
                continue;
            }
            "meta" => match (words.next()?, words.next()?) {
                ("nfproto", version) if version != only => return None,
                ("nfproto" | "l4proto", _) => continue,
                ("skuid", users) => (USER, users.to_owned()),
                (what, value) => ("other", format!("{what} {value}")),
            },
            "fib" => ("address type", words.nth(2)?.to_owned()),
            "oifname" => ("device", words.next()?.trim_matches('"').to_owned()),
            "ip" | "ip6" if word == other => return None,
            "ip" | "ip6" => match (words.next()?, words.next()?) {
                ("daddr", "!=") => ("not to", network(words.next()?)),
                ("daddr", to) => (TO, network(to)),
                (_, from) => (FROM, network(from)),
            },
            "tcp" => match (words.next()?, words.next()?) {
                ("dport", value) => (PORTS, normalize_ports(value)),
                ("sport", value) => ("from ports", normalize_ports(value)),
                // The format depends on the version of nft: a few more words can follow before the verdict.
                ("flags", _) => {
                    parsed.conditions.insert("opening", "SYN".to_owned());
                    words.find(|word| *word == "jump")?;
                    words.next()?.clone_into(&mut parsed.verdict);
                    continue;
                }
                (what, value) => ("other", format!("{what} {value}")),
            },
            // Start or end of a chain or table.
            "type" | "table" | "}" => return None,
            word => ("other", word.to_owned()),
        };
        parsed.conditions.insert(what, value);
    }
    (!parsed.verdict.is_empty()).then_some(parsed)
}

/// Splits a nft rule into words; a set becomes one word: `{ 22, 53 }` is `22,53`.
fn words(rule: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut is_in_set = false;
    for character in rule.chars() {
        match character {
            '{' => is_in_set = true,
            '}' if is_in_set => is_in_set = false,
            ' ' if is_in_set => {}
            ' ' => words.push(String::new()),
            _ => words.last_mut().into_iter().for_each(|word| word.push(character)),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

/// Normalizes a port list; both tools have several notations.
fn normalize_ports(text: &str) -> String {
    let plain = text.replace(':', "-");
    plain.parse::<Ports>().map_or(plain, |ports| ports.to_string())
}

fn network(text: &str) -> String {
    text.parse::<Network>().map_or_else(|_| text.to_owned(), |network| network.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::RedirectRules;

    /// Output of nft 1.0 for `Interception::everything().nft(true)`, with one more port and another user.
    const LISTED: &str = r#"table inet outrigger {
	chain inbound {
		tcp dport { 22, 7946-7947, 15000-15020 } return comment "own ports, SSH, --skip-inbound"
		meta l4proto tcp redirect to :15006 comment "redirect to the inbound listener"
	}

	chain outbound {
		meta skuid 998 oifname "lo" tcp sport 61000-65535 return comment "already passed the inbound listener"
		meta skuid 998 oifname "lo" ip daddr != 127.0.0.0/8 jump inbound comment "a service that calls itself"
		oifname "lo" return comment "local connections"
		meta skuid 998 return comment "connections from the sidecar"
		ip daddr 10.0.0.1 return
		ip6 daddr ::1 return comment "loopback, link-local addresses, metadata services"
		tcp dport { 22, 53, 3306 } return
		meta l4proto tcp redirect to :15001 comment "redirect to the outbound listener"
	}

	chain prerouting {
		type nat hook prerouting priority dstnat; policy accept;
		meta nfproto ipv6 return
		tcp flags syn / fin,syn,rst,ack jump inbound
	}

	chain output {
		type nat hook output priority -100; policy accept;
		meta nfproto ipv6 return
		tcp flags & (fin | syn | rst | ack) == syn jump outbound
	}
}"#;

    #[test]
    fn nft_list_output_is_parsed() {
        let installed = FirewallRules::Table(LISTED.to_owned());
        let parsed = ParsedRules::new(&installed, Family::V4);
        let summary = parsed.summary();
        let fact = |key: &str| summary.iter().find(|(its, _)| *its == key).unwrap().1.clone();
        assert_eq!(fact("users"), json!([998]));
        assert_eq!((fact("inbound_listener"), fact("inbound_ports")), (json!(15006), json!("all")));
        assert_eq!(fact("outbound_except_ports"), json!("22, 53, 3306"));
        assert_eq!(fact("outbound_except_networks"), json!(["10.0.0.1/32"]));
        assert!(parsed.redirects() && !ParsedRules::new(&installed, Family::V6).redirects());
    }

    #[test]
    fn rules_are_the_same_however_they_were_written() {
        let parse_iptables_rule = "\
:OUTRIGGER_OUTBOUND - [0:0]
-A OUTRIGGER_OUTBOUND ! -d 127.0.0.0/8 -o lo -p tcp -m owner --uid-owner 1337 -j OUTRIGGER_INBOUND
-A OUTRIGGER_OUTBOUND -o lo -p tcp -m owner --uid-owner 1337 -m tcp --sport 61000:65535 -j RETURN
";
        let written = "\
:OUTRIGGER_OUTBOUND - [0:0]
-A OUTRIGGER_OUTBOUND -p tcp -m owner --uid-owner 1337 -o lo ! -d 127.0.0.0/8 -j OUTRIGGER_INBOUND
-A OUTRIGGER_OUTBOUND -p tcp -m owner --uid-owner 1337 -o lo --sport 61000:65535 -j RETURN
";
        let parsed = |text: &str| ParsedRules::new(&FirewallRules::saved(text), Family::V4);
        assert_eq!(parsed(parse_iptables_rule), parsed(written));
        assert_ne!(parsed(parse_iptables_rule), parsed(&parse_iptables_rule.replace("! -d", "-d")));
        assert_ne!(parsed(parse_iptables_rule), parsed(&parse_iptables_rule.replace("1337", "1338")));
    }

    #[test]
    fn iptables_and_nft_rules_have_the_same_summary() {
        let wanted = RedirectRules::everything();
        for family in Family::ALL {
            let chains = ParsedRules::new(&FirewallRules::wanted(&wanted, family), family);
            let table = ParsedRules::new(&FirewallRules::Table(wanted.nft(true)), family);
            assert_eq!(chains.summary(), table.summary());
            assert!(chains.redirects() && table.redirects());
        }
    }
}
