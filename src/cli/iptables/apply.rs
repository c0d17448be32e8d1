//! Applies or removes the firewall rules: in all places and for both IP versions, or not at all.

use std::fs;

use super::{
    change::FirewallRules,
    networks::Family,
    rules::RedirectRules,
    sockets::Sockets,
    tools::{FirewallBackend, Flavor, Tool, ToolError, places},
};

/// IPv6 addresses of this machine; the file does not exist if the kernel has no IPv6.
const IPV6_ADDRESSES: &str = "/proc/net/if_inet6";

/// Handling of IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ipv6 {
    /// Redirect IPv6 if this machine supports it.
    IfPossible,
    /// Redirect IPv6; fail if this machine does not support it.
    Required,
    /// Do not redirect IPv6.
    Never,
}

/// Result of a change.
#[derive(Debug, Default)]
pub(super) struct ChangeSummary {
    /// IP versions that are redirected now.
    pub(super) families: Vec<Family>,
    /// Whether the removed rules redirected connections.
    pub(super) was_there: bool,
    /// Reason why IPv6 is not redirected although it was requested if possible.
    pub(super) without_ipv6: Option<String>,
    /// Other tools whose Outrigger rules were removed.
    pub(super) replaced: Vec<&'static str>,
    /// Whether IPv6 is still redirected because it was excluded from the change.
    pub(super) spared: bool,
    /// Open connections through the sidecar that still need a remaining rule.
    pub(super) open: usize,
}

/// Reason why a change failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChangeError {
    /// The current rules cannot be read; nothing was changed.
    #[error(transparent)]
    Unread(#[from] ToolError),
    /// IPv6 is required but not available.
    #[error("cannot redirect IPv6: the kernel does not support it")]
    NoIpv6,
    /// All changes were rolled back.
    #[error("{0}; the rules were not changed")]
    Undone(ToolError),
    /// Only the cleanup failed.
    #[error("{0}; connections are no longer redirected, but unused chains remain")]
    Left(ToolError),
    /// The rollback failed: some rules are new, some are old.
    #[error("{cause}; the new rules of {left} are active and could not be rolled back: {undo}")]
    Half { cause: ToolError, left: String, undo: ToolError },
}

impl ChangeError {
    /// Returns a hint for the user.
    pub(super) fn hint(&self) -> &'static str {
        match self {
            Self::NoIpv6 => "remove --ipv6, or enable IPv6 in the kernel",
            Self::Unread(cause) | Self::Undone(cause) | Self::Left(cause) | Self::Half { cause, .. } => {
                cause.hint()
            }
        }
    }
}

/// Change of the rules in one place.
#[derive(Debug)]
struct FirewallChange {
    place: FirewallBackend,
    before: FirewallRules,
    after: FirewallRules,
    /// Whether the whole change may succeed if this step fails.
    is_optional: bool,
}

/// Applies the rules. Outrigger rules that were made with other tools are removed, so that only one set is active.
///
/// # Errors
/// If a tool fails; the error describes which rules are active.
pub(super) fn apply(wanted: &RedirectRules, tool: Tool, ipv6: Ipv6) -> Result<ChangeSummary, ChangeError> {
    let mut done = ChangeSummary::default();
    let (first, before) = chosen(tool)?;
    let has_ipv6 = fs::metadata(IPV6_ADDRESSES).is_ok();
    match ipv6 {
        Ipv6::Required if !has_ipv6 => return Err(ChangeError::NoIpv6),
        Ipv6::IfPossible if !has_ipv6 => {
            done.without_ipv6 = Some("the kernel does not support IPv6".to_owned());
        }
        Ipv6::IfPossible | Ipv6::Required | Ipv6::Never => {}
    }
    let with_ipv6 = ipv6 != Ipv6::Never && done.without_ipv6.is_none();
    let (mut steps, mut resting) = (Vec::new(), Vec::new());
    let after = match first {
        FirewallBackend::Nft => FirewallRules::Table(wanted.nft(ipv6 != Ipv6::Never)),
        FirewallBackend::Iptables(..) => FirewallRules::wanted(wanted, Family::V4),
    };
    steps.push(FirewallChange { place: first, before, after, is_optional: false });
    if first != FirewallBackend::Nft {
        let place = FirewallBackend::Iptables(Flavor::Usual, Family::V6);
        match place.read() {
            Ok(before) if with_ipv6 => {
                let after = FirewallRules::wanted(wanted, Family::V6);
                // If no other machine can reach this one over IPv6, a failure for IPv6 is harmless.
                let is_optional = ipv6 == Ipv6::IfPossible && before.is_empty() && !is_ipv6_used();
                steps.push(FirewallChange { place, before, after, is_optional });
            }
            Ok(before) => steps.extend(without_redirect(place, before, &mut resting)),
            Err(error) if ipv6 == Ipv6::Required => return Err(error.into()),
            Err(error) if with_ipv6 => done.without_ipv6 = Some(error.to_string()),
            // Where rules cannot be created, there are none to remove.
            Err(_) => {}
        }
    }
    let used = if first == FirewallBackend::Nft { Tool::Nft } else { Tool::Any };
    for place in places().into_iter().filter(|place| !place.is_of(used)) {
        // Tools that cannot list their rules are skipped, because the new rules were made with another one.
        let Ok(before) = place.read() else { continue };
        if before.redirects() && !done.replaced.contains(&place.name()) {
            done.replaced.push(place.name());
        }
        if !before.is_empty() {
            let after = before.nothing();
            steps.push(FirewallChange { place, before, after, is_optional: false });
        }
    }
    let failed = commit(&steps, FirewallBackend::write)?;
    done.open = settle(resting)?;
    done.without_ipv6 = done.without_ipv6.or_else(|| failed.first().map(ToString::to_string));
    done.families.push(Family::V4);
    if ipv6 != Ipv6::Never && done.without_ipv6.is_none() {
        done.families.push(Family::V6);
    }
    Ok(done)
}

/// Removes all Outrigger rules, regardless of the tool that made them.
///
/// # Errors
/// If a tool fails; the error describes which rules are active.
pub(super) fn remove(tool: Tool, ipv6: Ipv6) -> Result<ChangeSummary, ChangeError> {
    let mut done = ChangeSummary::default();
    let (mut steps, mut resting) = (Vec::new(), Vec::new());
    for (place, before) in survey(tool, ipv6)? {
        if ipv6 == Ipv6::Never && place.families() == [Family::V6] {
            done.spared |= before.redirects();
        } else {
            done.was_there |= before.redirects();
            steps.extend(without_redirect(place, before, &mut resting));
        }
    }
    commit(&steps, FirewallBackend::write)?;
    done.open = settle(resting)?;
    Ok(done)
}

/// Finds all Outrigger rules on this machine.
///
/// # Errors
/// If the requested tool cannot list its rules, or if no tool can.
pub(super) fn survey(tool: Tool, ipv6: Ipv6) -> Result<Vec<(FirewallBackend, FirewallRules)>, ToolError> {
    let mut found = Vec::new();
    let mut unread: Option<ToolError> = None;
    for place in places() {
        let is_needed = place.is_of(tool) && (ipv6 != Ipv6::Never || place.families() != [Family::V6]);
        match place.read() {
            Ok(installed) => found.push((place, installed)),
            Err(error) if is_needed && !error.means_none() => return Err(error),
            // A tool that does not work here has no rules here.
            Err(error) => {
                if unread.as_ref().is_none_or(|first| first.means_none() && !error.means_none()) {
                    unread = Some(error);
                }
            }
        }
    }
    match unread {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found),
    }
}

/// Returns the place for new rules, and its current rules.
fn chosen(tool: Tool) -> Result<(FirewallBackend, FirewallRules), ToolError> {
    let usual = FirewallBackend::Iptables(Flavor::Usual, Family::V4);
    let nft = || FirewallBackend::Nft.read().map(|before| (FirewallBackend::Nft, before));
    if tool == Tool::Nft {
        return nft();
    }
    match usual.read() {
        Ok(before) => Ok((usual, before)),
        Err(error) if error.means_none() => nft().map_err(|other| match other {
            ToolError::Missing(_) => error,
            other => other,
        }),
        Err(error) => Err(error),
    }
}

/// Returns the step that stops redirection in a place, if it redirects now. Rules that open connections may still need
/// are added to `resting`.
fn without_redirect(
    place: FirewallBackend,
    before: FirewallRules,
    resting: &mut Vec<(FirewallBackend, FirewallRules)>,
) -> Option<FirewallChange> {
    if before.is_empty() {
        return None;
    }
    let after = before.without_redirect();
    resting.push((place, if before.redirects() { after.clone() } else { before.clone() }));
    before.redirects().then_some(FirewallChange { place, before, after, is_optional: false })
}

/// Removes the rules that no open connection needs. Returns the number of open connections that still need the
/// remaining rules.
fn settle(resting: Vec<(FirewallBackend, FirewallRules)>) -> Result<usize, ChangeError> {
    let sockets = Sockets::read();
    // Rules in one place are enough for the kernel to keep all connections of an IP version working.
    let mut kept: Vec<Family> = Vec::new();
    let mut open = 0;
    for (place, rest) in resting {
        let families: Vec<Family> =
            place.families().iter().copied().filter(|family| !kept.contains(family)).collect();
        let needing = sockets.open(&rest.listeners(), &families);
        if needing == 0 {
            place.write(&rest.script(&rest.nothing())).map_err(ChangeError::Left)?;
        } else {
            kept.extend(families);
            open += needing;
        }
    }
    Ok(open)
}

/// Executes all steps, or rolls back on the first error. Returns the errors of optional steps.
fn commit(
    steps: &[FirewallChange],
    mut write: impl FnMut(FirewallBackend, &str) -> Result<(), ToolError>,
) -> Result<Vec<ToolError>, ChangeError> {
    let mut failed = Vec::new();
    let mut taken: Vec<&FirewallChange> = Vec::new();
    for step in steps {
        match write(step.place, &step.before.script(&step.after)) {
            Ok(()) => taken.push(step),
            Err(error) if step.is_optional => failed.push(error),
            Err(cause) => {
                let mut stuck: Option<(Vec<String>, ToolError)> = None;
                for step in taken.into_iter().rev() {
                    if let Err(undo) = write(step.place, &step.after.script(&step.before)) {
                        stuck.get_or_insert_with(|| (Vec::new(), undo)).0.push(step.place.to_string());
                    }
                }
                return Err(match stuck {
                    None => ChangeError::Undone(cause),
                    Some((left, undo)) => ChangeError::Half { cause, left: left.join(" and "), undo },
                });
            }
        }
    }
    Ok(failed)
}

/// Returns whether other machines can reach this one over IPv6: it has an address that is not link-local.
pub(super) fn is_ipv6_used() -> bool {
    fs::read_to_string(IPV6_ADDRESSES).is_ok_and(|addresses| addresses.lines().any(is_for_others))
}

/// Parses a line of `/proc/net/if_inet6`: address, device number, prefix length, scope, flags, device name.
fn is_for_others(line: &str) -> bool {
    const GLOBAL: &str = "00";
    const SITE: &str = "40";
    line.split_whitespace().nth(3).is_some_and(|scope| scope == GLOBAL || scope == SITE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V4: FirewallBackend = FirewallBackend::Iptables(Flavor::Usual, Family::V4);
    const V6: FirewallBackend = FirewallBackend::Iptables(Flavor::Usual, Family::V6);

    /// Returns steps that install the first rules of each IP version.
    fn steps() -> [FirewallChange; 2] {
        let wanted = |family| FirewallRules::wanted(&RedirectRules::everything(), family);
        let step = |place, after: FirewallRules| FirewallChange {
            place,
            before: after.nothing(),
            after,
            is_optional: false,
        };
        [step(V4, wanted(Family::V4)), step(V6, wanted(Family::V6))]
    }

    fn failure() -> ToolError {
        ToolError::Failed { tool: "ip6tables-restore", said: "no".to_owned() }
    }

    #[test]
    fn what_was_changed_is_put_back_if_the_rest_fails() {
        let mut written = Vec::new();
        let write = |place, script: &str| {
            written.push((place, script.to_owned()));
            if place == V6 { Err(failure()) } else { Ok(()) }
        };
        let error = commit(&steps(), write).unwrap_err();
        assert_eq!(error.to_string(), "`ip6tables-restore` failed: no; the rules were not changed");
        assert_eq!(written.iter().map(|(place, _)| *place).collect::<Vec<_>>(), [V4, V6, V4]);
        assert!(written[2].1.ends_with("-X OUTRIGGER_INBOUND\n-X OUTRIGGER_OUTBOUND\nCOMMIT\n"));
    }

    #[test]
    fn what_could_not_be_put_back_is_named() {
        let mut count = 0;
        let write = |_, _: &str| {
            count += 1;
            if count == 1 { Ok(()) } else { Err(failure()) }
        };
        let said = commit(&steps(), write).unwrap_err().to_string();
        assert!(said.contains("the new rules of iptables for IPv4 are active"), "{said}");
    }

    #[test]
    fn an_ip_version_that_nobody_uses_may_fail() {
        let mut steps = steps();
        steps[1].is_optional = true;
        let write = |place, _: &str| if place == V6 { Err(failure()) } else { Ok(()) };
        assert_eq!(commit(&steps, write).unwrap().len(), 1);
    }

    #[test]
    fn an_address_on_the_own_wire_alone_is_no_use_of_ipv6() {
        assert!(!is_for_others("00000000000000000000000000000001 01 80 10 80       lo"));
        assert!(!is_for_others("fe80000000000000bc3b1ffffe0a0b0c 02 40 20 80     eth0"));
        assert!(is_for_others("fd770000000000000000000000000001 02 40 00 82     wire"));
    }
}
