//! Gives the fuzz target `firewall_listing` access to the readers of `iptables-save` and `nft list`.

use super::{
    change::FirewallRules, extra, missed_rules, networks::Family, others::Others, parse::ParsedRules,
};

/// Reads `text` as the output of both tools. Returns the lines that count as Outrigger's rules in iptables.
pub fn read(text: &str) -> Vec<String> {
    let others = Others(text.to_owned());
    others.suspect(&others.untracked_ports());
    others.may_filter_by_user();
    missed_rules::find(text, text);
    others.fingerprint();
    extra::labels(text).for_each(drop);
    let saved = FirewallRules::saved(text);
    for rules in [&saved, &FirewallRules::Table(text.to_owned())] {
        rules.elements();
        rules.listener_ports();
        for family in Family::ALL {
            ParsedRules::new(rules, family).summary();
        }
    }
    saved.lines().into_iter().map(str::to_owned).collect()
}
