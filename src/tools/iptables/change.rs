//! Computes the change from the installed rules to the wanted rules: one script per place, which the tool applies
//! atomically. A rollback works the same way. Applying the rules twice has the same result as applying them once. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::IpAddr,
};

use super::{
    networks::Family,
    rules::{Chain, RedirectRules, TABLE},
};

/// Chain without incoming jumps. Its rules make the kernel continue to translate the addresses of open connections.
/// Without any redirect rule the kernel would stop, and the connections would be reset.
const OPEN_CHAIN: &str = "OUTRIGGER_OPEN";

/// Outrigger rules in one place, installed or wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FirewallRules {
    /// Rules in the `nat` table of iptables for one IP version.
    Chains(Chains),
    /// The Outrigger table of nft as text; empty if there is none.
    Table(String),
}

/// The Outrigger chains, and the jumps into them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Chains {
    /// Names and rules, in the format of `iptables-save`.
    chains: Vec<(String, Vec<String>)>,
    jumps: Vec<Jump>,
}

/// Jump to an Outrigger chain from a built-in chain.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Jump {
    line: String,
    /// Position in the chain, from 1.
    at: usize,
}

impl FirewallRules {
    /// Returns the wanted rules for iptables. The jumps come first, or Docker would forward its published ports past them.
    pub(super) fn wanted(wanted: &RedirectRules, family: Family) -> Self {
        let rules = |chain: &Chain| (chain.name().to_owned(), wanted.iptables(*chain, family));
        let chains = wanted.chains();
        Self::Chains(Chains {
            jumps: chains.iter().map(|chain| Jump { line: chain.jump(), at: 1 }).collect(),
            chains: chains.iter().map(rules).collect(),
        })
    }

    /// Parses the output of `iptables-save -t nat`.
    pub(super) fn saved(saved: &str) -> Self {
        let mut owned = Chains::default();
        let mut numbers: BTreeMap<&str, usize> = BTreeMap::new();
        for line in saved.lines() {
            if let Some(chain) = line.strip_prefix(':').and_then(|rest| rest.split(' ').next())
                && is_own_chain(chain)
            {
                owned.chains.push((chain.to_owned(), Vec::new()));
            }
            let mut words = line.split(' ');
            let (Some("-A"), Some(chain)) = (words.next(), words.next()) else { continue };
            if let Some((_, rules)) = owned.chains.iter_mut().find(|(name, _)| name == chain) {
                rules.push(line.to_owned());
                continue;
            }
            let number = numbers.entry(chain).or_default();
            *number += 1;
            if line.rsplit_once(" -j ").is_some_and(|(_, target)| is_own_chain(target)) {
                owned.jumps.push(Jump { line: line.to_owned(), at: *number });
            }
        }
        Self::Chains(owned)
    }

    /// Returns an empty rule set for the same place.
    pub(super) fn cleared(&self) -> Self {
        match self {
            Self::Chains(_) => Self::Chains(Chains::default()),
            Self::Table(_) => Self::Table(String::new()),
        }
    }

    /// Returns whether there are no Outrigger rules.
    pub(super) fn is_empty(&self) -> bool {
        *self == self.cleared()
    }

    /// Returns whether new connections are redirected to a sidecar.
    pub(super) fn redirects(&self) -> bool {
        match self {
            Self::Chains(owned) => !owned.jumps.is_empty(),
            Self::Table(text) => text.contains(" jump "),
        }
    }

    /// Returns whether a rule of another program comes before a jump.
    pub(super) fn is_overtaken(&self) -> bool {
        matches!(self, Self::Chains(owned) if owned.jumps.iter().any(|jump| jump.at > 1))
    }

    /// Returns the addresses in the sets of nft, which stand before the chains.
    pub(super) fn elements(&self) -> BTreeSet<IpAddr> {
        let Self::Table(text) = self else { return BTreeSet::new() };
        let words = text.split_whitespace().take_while(|word| *word != "chain");
        words.filter_map(|word| word.trim_end_matches(',').parse().ok()).collect()
    }

    /// Returns the jumps into the Outrigger chains and their rules, one per line.
    pub(super) fn lines(&self) -> Vec<&str> {
        match self {
            Self::Chains(owned) => {
                let rules = owned.chains.iter().flat_map(|(_, rules)| rules);
                owned.jumps.iter().map(|jump| &jump.line).chain(rules).map(String::as_str).collect()
            }
            Self::Table(text) => text.lines().map(str::trim).collect(),
        }
    }

    /// Returns the ports of the listeners that connections are redirected to.
    pub(super) fn listener_ports(&self) -> Vec<u16> {
        let port = |line: &str| {
            let (_, rest) = line.split_once("--to-ports ").or_else(|| line.split_once("redirect to :"))?;
            rest.split(' ').next()?.parse().ok()
        };
        let mut ports: Vec<u16> = self.lines().into_iter().filter_map(port).collect();
        ports.sort_unstable();
        ports.dedup();
        ports
    }

    /// Returns rules that keep open connections working and redirect no new ones.
    pub(super) fn without_redirect(&self) -> Self {
        let ports = self.listener_ports();
        match self {
            Self::Chains(_) => {
                let rule = |port| format!("-A {OPEN_CHAIN} -p tcp -j REDIRECT --to-ports {port}");
                let chains = vec![(OPEN_CHAIN.to_owned(), ports.into_iter().map(rule).collect())];
                Self::Chains(Chains { chains, jumps: Vec::new() })
            }
            Self::Table(_) => {
                let mut text = format!("table inet {TABLE} {{\n  chain open {{\n");
                for port in ports {
                    let _ = writeln!(
                        text,
                        "    meta l4proto tcp redirect to :{port} comment \"keeps open connections; not reachable for new ones\""
                    );
                }
                // The kernel only translates the addresses of open connections if there is a chain of type nat.
                text.push_str(
                    "  }\n  chain output {\n    type nat hook output priority -100; policy accept;\n  }\n}\n",
                );
                Self::Table(text)
            }
        }
    }

    /// Returns the script that changes these rules to `target`, for `iptables-restore --noflush` or `nft -f`.
    pub(super) fn script(&self, target: &Self) -> String {
        match (self, target) {
            (Self::Chains(current), Self::Chains(target)) => current.restore_script(target),
            // Creating the table first makes the removal succeed. The script is applied atomically.
            (_, Self::Table(text)) => format!("table inet {TABLE} {{}}\ndelete table inet {TABLE}\n{text}"),
            (Self::Table(_), Self::Chains(target)) => Chains::default().restore_script(target),
        }
    }
}

impl Chains {
    fn restore_script(&self, target: &Self) -> String {
        let obsolete: Vec<&str> =
            self.names().filter(|name| !target.names().any(|kept| kept == *name)).collect();
        let mut lines = vec!["*nat".to_owned()];
        // Declaring a chain creates it, or flushes it.
        lines.extend(target.names().chain(obsolete.iter().copied()).map(|name| format!(":{name} - [0:0]")));

        let has_jumps = self.jumps == target.jumps;
        lines.extend(self.jumps.iter().filter(|_| !has_jumps).map(|jump| jump.line.replacen("-A", "-D", 1)));
        lines.extend(target.chains.iter().flat_map(|(_, rules)| rules).cloned());
        // Jumps come last, so that no connection enters an incomplete chain.
        lines.extend(target.jumps.iter().filter(|_| !has_jumps).filter_map(Jump::insertion));
        lines.extend(obsolete.iter().map(|name| format!("-X {name}")));
        lines.push("COMMIT".to_owned());
        lines.join("\n") + "\n"
    }

    fn names(&self) -> impl Iterator<Item = &str> {
        self.chains.iter().map(|(name, _)| name.as_str())
    }
}

impl Jump {
    fn insertion(&self) -> Option<String> {
        let (chain, rest) = self.line.strip_prefix("-A ")?.split_once(' ')?;
        Some(format!("-I {chain} {} {rest}", self.at))
    }
}

fn is_own_chain(chain: &str) -> bool {
    chain == OPEN_CHAIN || Chain::ALL.iter().any(|owned| owned.name() == chain)
}

#[cfg(test)]
mod tests;
