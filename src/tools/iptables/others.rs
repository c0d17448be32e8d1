//! Reads the rules of the machine's other programs. They say when a test is due, which ports deserve one, and what may have caused
//! its result (ADR 0095). Only missed_rules.rs decides by them.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use super::tools::{FirewallBackend, backends_with_rules, run, run_words};

/// Of a quoted rule, in characters.
const MAX_QUOTE: usize = 160;

/// The output of `iptables-save` and of `nft list ruleset`.
pub(super) struct Others(pub(super) String);

impl Others {
    /// A tool that does not work here has no rules here.
    pub(super) fn read() -> Self {
        let list = |place: FirewallBackend| match place {
            // Without a table as an argument, the tools create none.
            FirewallBackend::Iptables(..) => run(place.commands().0, &[], ""),
            FirewallBackend::Nft => run_words("nft", "--stateless --terse list ruleset"),
        };
        Self(backends_with_rules().into_iter().filter_map(|place| list(place).ok()).collect())
    }

    /// Changes with the rules, also with those of Outrigger, but not with their counters.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for line in self.0.lines().filter(|line| !line.starts_with('#')) {
            line.split_once(" [")
                .filter(|_| line.starts_with(':'))
                .map_or(line, |(chain, _)| chain)
                .hash(&mut hasher);
        }
        hasher.finish()
    }

    /// The ports that the rules against the tracking of TCP name.
    pub(super) fn untracked_ports(&self) -> BTreeSet<u16> {
        self.untracking().flat_map(numbers).collect()
    }

    /// One of those rules, if possible with one of `ports`.
    pub(super) fn suspect(&self, ports: &BTreeSet<u16>) -> Option<String> {
        let rank = |rule: &&str| (!numbers(rule).any(|port| ports.contains(&port)), !rule.contains("dport"));
        self.untracking().min_by_key(rank).map(quote)
    }

    /// Whether some rule may keep a user or a program from a destination.
    pub(super) fn may_filter_by_user(&self) -> bool {
        self.foreign().any(names_user)
    }

    fn untracking(&self) -> impl Iterator<Item = &str> {
        let has = |rule: &str, word| {
            rule.split(' ').any(|one| one.trim_start_matches('-').eq_ignore_ascii_case(word))
        };
        self.foreign().filter(move |rule| has(rule, "notrack") && !has(rule, "udp"))
    }

    fn foreign(&self) -> impl Iterator<Item = &str> {
        let is_own = |line: &str| line.to_lowercase().contains("outrigger");
        let (mut in_own_table, mut in_own_chain) = (false, false);
        self.0.lines().map(str::trim).filter(move |line| {
            if line.starts_with("table ") {
                in_own_table = is_own(line);
            } else if line.starts_with("chain ") {
                in_own_chain = is_own(line);
            }
            !in_own_table && !in_own_chain && !is_own(line)
        })
    }
}

/// Shortens a rule for a message.
pub(super) fn quote(rule: &str) -> String {
    rule.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_QUOTE).collect()
}

fn names_user(rule: &str) -> bool {
    ["--uid-owner", "--gid-owner", "skuid", "skgid"].iter().any(|word| rule.contains(word))
}

/// The numbers after the first mention of a port.
fn numbers(rule: &str) -> impl Iterator<Item = u16> {
    let rest = rule.split_once("port").map_or("", |(_, rest)| rest);
    rest.split([' ', ',', ':', '-']).filter_map(|word| word.parse().ok()).filter(|port| *port != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rules_of_others_for_tcp_are_suspected() {
        let others = Others(
            "-A PREROUTING -p udp -m udp --dport 53 -j NOTRACK\n-A OUTRIGGER_ZONE -o lo -j CT --notrack\n\
             -A PREROUTING -p tcp -m multiport --dports 80,443 -j CT --notrack\n\
             table inet outrigger_source {\n\tchain a {\n\t\ttcp dport 1 meta skuid 7 notrack\n\t}\n}\n\
             table inet mine {\n\tchain a {\n\t\ttcp dport 8080 notrack\n\t}\n}\n"
                .to_owned(),
        );
        assert_eq!(others.untracked_ports(), [80, 443, 8080].into());
        assert_eq!(others.suspect(&[8080].into()).unwrap(), "tcp dport 8080 notrack");
        assert!(!others.may_filter_by_user());
    }

    #[test]
    fn counters_and_dates_are_no_change() {
        let of = |text: &str| Others(text.to_owned()).fingerprint();
        assert_eq!(of("# Monday\n:INPUT DROP [1:60]\n"), of("# Tuesday\n:INPUT DROP [2:120]\n"));
        assert_ne!(of(":INPUT DROP [1:60]\n"), of(":INPUT ACCEPT [1:60]\n"));
    }
}
