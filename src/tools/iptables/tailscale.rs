//! Tailscale drops packets from its addresses unless they arrive on its interface. Captured connections have those addresses on
//! the loopback interface, and no table can overrule the verdict of another. So one rule goes into Tailscale's own chain.

use super::tools::{ToolError, run_words};

const NFT_CHAIN: &str = "ip filter ts-input";
const IPTABLES_RULE: &str = "ts-input -i lo -m comment --comment outrigger -j RETURN";

/// Adds or removes the rule, if the chain exists. It accepts nothing: the other rules of the machine still decide.
///
/// # Errors
/// If a tool has listed the chain, and cannot change it.
pub(super) fn exempt_loopback(is_wanted: bool) -> Result<(), ToolError> {
    let saved = run_words("iptables-save", "").unwrap_or_default();
    if saved.contains("\n:ts-input ") {
        if saved.contains(IPTABLES_RULE) != is_wanted {
            run_words(
                "iptables",
                &format!("--wait 5 {} {IPTABLES_RULE}", if is_wanted { "-I" } else { "-D" }),
            )?;
        }
    } else if let Ok(listed) = run_words("nft", &format!("--handle list chain {NFT_CHAIN}")) {
        let command = match listed.lines().find_map(|line| line.split_once("\"outrigger\" # ")) {
            None if is_wanted => format!("insert rule {NFT_CHAIN} iifname lo return comment outrigger"),
            Some((_, handle)) if !is_wanted => format!("delete rule {NFT_CHAIN} {handle}"),
            None | Some(_) => return Ok(()),
        };
        run_words("nft", &command)?;
    }
    Ok(())
}
