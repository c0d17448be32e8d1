//! Groups of rules that count or stop packets, and redirect none. Each is written apart from the others: as a table of its own in
//! nft, or as chains of the table `mangle` in iptables.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use super::tools::{FirewallBackend, ToolError, backends, run, run_words};

/// After the tracking of connections (-200), and before the filters in the table `outrigger`.
const PRIORITY: i32 = -160;

/// A group, by its name in lower case. iptables leaves room for six letters.
#[derive(Clone, Copy)]
pub(super) struct Extra(pub(super) &'static str);

/// A rule of a group.
pub(super) struct ExtraRule {
    /// In lower case, such as `input`.
    pub(super) hook: &'static str,
    /// One word. It stands for the rule in listings, whose formats differ between versions.
    pub(super) label: String,
    /// In the language of the tool.
    pub(super) text: String,
}

impl ExtraRule {
    /// A rule whose label follows from its text.
    pub(super) fn new(hook: &'static str, text: String) -> Self {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        Self { hook, label: format!("r{:x}", hasher.finish()), text }
    }
}

impl Extra {
    /// Lets the group have `rules` in `place`. Writes nothing if it has them.
    ///
    /// # Errors
    /// If the tool fails.
    pub(super) fn set(self, place: FirewallBackend, rules: &[ExtraRule]) -> Result<(), ToolError> {
        let listed = self.listed(place)?;
        if self.has(place, &listed, rules) {
            Ok(())
        } else {
            place.write(&self.script(place, &listed, rules))
        }
    }

    /// Whether the group has exactly `rules` in `place`.
    pub(super) fn is_set(self, place: FirewallBackend, rules: &[ExtraRule]) -> bool {
        self.listed(place).is_ok_and(|listed| self.has(place, &listed, rules))
    }

    /// Removes the group from all places but `kept`.
    ///
    /// # Errors
    /// If a tool has listed rules, and cannot remove them.
    pub(super) fn remove_except(self, kept: &[FirewallBackend]) -> Result<(), ToolError> {
        for place in backends().into_iter().filter(|place| !kept.contains(place)) {
            // A tool that does not work here has no rules here.
            let listed = self.listed(place).unwrap_or_default();
            if !listed.is_empty() {
                place.write(&self.script(place, &listed, &[]))?;
            }
        }
        Ok(())
    }

    /// Returns the packets that each rule has counted, by its label.
    ///
    /// # Errors
    /// If the tool fails.
    pub(super) fn counters(self, place: FirewallBackend) -> Result<BTreeMap<String, u64>, ToolError> {
        Ok(labels(&self.listed(place)?).map(|(label, packets)| (label.to_owned(), packets)).collect())
    }

    /// Returns the script that replaces the `listed` rules with `rules`.
    pub(super) fn script(self, place: FirewallBackend, listed: &str, rules: &[ExtraRule]) -> String {
        let hooks: BTreeSet<&str> = rules.iter().map(|rule| rule.hook).collect();
        let mut text = String::new();
        if place == FirewallBackend::Nft {
            let table = self.table();
            let _ = writeln!(text, "table {table} {{}}\ndelete table {table}");
            for hook in hooks {
                let _ = writeln!(text, "table {table} {{\n  chain at_{hook} {{");
                let _ = writeln!(text, "    type filter hook {hook} priority {PRIORITY}; policy accept;");
                for ExtraRule { label, text: rule, .. } in rules.iter().filter(|rule| rule.hook == hook) {
                    let _ = writeln!(text, "    {rule} comment \"{label}\"");
                }
                text.push_str("  }\n}\n");
            }
            return text;
        }
        let wanted: BTreeSet<String> = hooks.iter().map(|hook| self.chain(hook)).collect();
        let present = listed.lines().filter_map(|line| line.strip_prefix(':')?.split(' ').next());
        let obsolete: Vec<&str> = present.filter(|chain| !wanted.contains(*chain)).collect();
        text.push_str("*mangle\n");
        // Declaring a chain creates it, or flushes it.
        text.extend(
            wanted
                .iter()
                .map(String::as_str)
                .chain(obsolete.clone())
                .map(|name| format!(":{name} - [0:0]\n")),
        );
        text.extend(self.jumps(listed).map(|jump| format!("-D {jump}\n")));
        for ExtraRule { hook, label, text: rule } in rules {
            let _ = writeln!(text, "-A {} -m comment --comment {label} {rule}", self.chain(hook));
        }
        // First, or a rule of another program could accept the packet.
        text.extend(
            hooks.iter().map(|hook| format!("-I {} 1 -j {}\n", hook.to_uppercase(), self.chain(hook))),
        );
        text.extend(obsolete.iter().map(|name| format!("-X {name}\n")));
        text + "COMMIT\n"
    }

    fn has(self, place: FirewallBackend, listed: &str, rules: &[ExtraRule]) -> bool {
        let mut found: Vec<&str> = labels(listed).map(|(label, _)| label).collect();
        let mut wanted: Vec<&str> = rules.iter().map(|rule| &*rule.label).collect();
        found.sort_unstable();
        wanted.sort_unstable();
        let hooks: BTreeSet<&str> = rules.iter().map(|rule| rule.hook).collect();
        found == wanted
            && listed.is_empty() == rules.is_empty()
            && (place == FirewallBackend::Nft || self.jumps(listed).count() == hooks.len())
    }

    /// Returns what the tool prints about the group; nothing if it does not exist.
    fn listed(self, place: FirewallBackend) -> Result<String, ToolError> {
        if place == FirewallBackend::Nft {
            let exists = run_words("nft", "list tables")?.contains(&self.table());
            return if exists {
                run_words("nft", &format!("list table {}", self.table()))
            } else {
                Ok(String::new())
            };
        }
        // With the name of a table, iptables-legacy would create it.
        let (saved, prefix) = (run(place.commands().0, &["-c"], "")?, self.chain(""));
        Ok(saved.split_inclusive('\n').filter(|line| line.contains(&prefix)).collect())
    }

    /// Such as `INPUT -j OUTRIGGER_TEST_INPUT`.
    fn jumps(self, listed: &str) -> impl Iterator<Item = &str> {
        let prefix = self.chain("");
        listed
            .lines()
            .filter_map(|line| Some(line.split_once("-A ")?.1))
            .filter(move |rule| !rule.starts_with(&prefix))
    }

    fn table(self) -> String {
        format!("inet outrigger_{}", self.0)
    }

    fn chain(self, hook: &str) -> String {
        format!("outrigger_{}_{hook}", self.0).to_uppercase()
    }
}

/// Reads the label and the packets of each rule in the output of `nft list` or `iptables-save -c`.
pub(super) fn labels(listed: &str) -> impl Iterator<Item = (&str, u64)> {
    listed.lines().filter_map(|line| {
        let label = line.rsplit_once("comment ")?.1.split(' ').next()?.trim_matches('"');
        let counted = line.strip_prefix('[').or_else(|| Some(line.split_once("counter packets ")?.1));
        let packets = counted.and_then(|counted| counted.split([':', ' ']).next()?.parse().ok());
        Some((label, packets.unwrap_or(0)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{networks::Family, tools::Flavor};

    const V4: FirewallBackend = FirewallBackend::Iptables(Flavor::Default, Family::V4);
    const SAVED: &str = ":OUTRIGGER_TEST_INPUT - [0:0]\n[9:540] -A INPUT -j OUTRIGGER_TEST_INPUT\n\
                         [2:80] -A OUTRIGGER_TEST_INPUT -p tcp -m comment --comment seen -m tcp --sport 7\n";

    #[test]
    fn the_counters_of_both_tools_are_read() {
        let listed =
            "\t\ttcp sport 7 counter packets 3 bytes 120 comment \"seen\"\n\t\tdrop comment \"last\"\n";
        assert_eq!(labels(listed).collect::<Vec<_>>(), [("seen", 3), ("last", 0)]);
        assert_eq!(labels(SAVED).collect::<Vec<_>>(), [("seen", 2)]);
    }

    #[test]
    fn a_chain_without_its_jump_is_not_installed_and_removal_leaves_nothing() {
        let rules = [ExtraRule { hook: "input", label: "seen".to_owned(), text: String::new() }];
        assert!(Extra("test").has(V4, SAVED, &rules));
        assert!(!Extra("test").has(
            V4,
            &SAVED.replace("[9:540] -A INPUT -j OUTRIGGER_TEST_INPUT\n", ""),
            &rules
        ));
        assert_eq!(
            Extra("test").script(V4, SAVED, &[]),
            "*mangle\n:OUTRIGGER_TEST_INPUT - [0:0]\n-D INPUT -j OUTRIGGER_TEST_INPUT\n-X OUTRIGGER_TEST_INPUT\nCOMMIT\n"
        );
    }
}
