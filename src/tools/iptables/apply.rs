//! Applies or removes the firewall rules: in all places and for both IP versions, or not at all.

use std::fs;

use super::{
    change::FirewallRules,
    networks::Family,
    preserve,
    routes::IPV6_ADDRESSES,
    rules::RedirectRules,
    sockets::Sockets,
    tools::{FirewallBackend, Flavor, Tool, ToolError, backends, run},
};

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
    /// Where the new rules are.
    pub(super) backend: Option<FirewallBackend>,
    /// Whether the removed rules redirected connections.
    pub(super) was_redirecting: bool,
    /// Why the tools cannot redirect IPv6, although the kernel has it. The caller must close it.
    pub(super) ipv6_failure: Option<String>,
    /// Why iptables was used although nft is installed.
    pub(super) nft_error: Option<ToolError>,
    /// Other tools whose Outrigger rules were removed.
    pub(super) replaced: Vec<&'static str>,
    /// Whether IPv6 is still redirected because it was excluded from the change.
    pub(super) ipv6_kept: bool,
    /// Open connections through the sidecar that still need a remaining rule.
    pub(super) open_connections: usize,
}

/// Reason why a change failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChangeError {
    /// The current rules cannot be read; nothing was changed.
    #[error(transparent)]
    ReadFailed(#[from] ToolError),
    /// IPv6 is required but not available.
    #[error("cannot redirect IPv6: the kernel does not support it")]
    NoIpv6,
    /// All changes were rolled back.
    #[error("{0}; the rules were not changed")]
    RolledBack(ToolError),
    /// Only the cleanup failed.
    #[error("{0}; connections are no longer redirected, but unused chains remain")]
    CleanupFailed(ToolError),
    /// The rollback failed: some rules are new, some are old.
    #[error("{cause}; the new rules of {left} are active and could not be rolled back: {undo}")]
    RollbackFailed { cause: ToolError, left: String, undo: ToolError },
}

impl ChangeError {
    /// Returns a hint for the user.
    pub(super) fn hint(&self) -> &'static str {
        match self {
            Self::NoIpv6 => "remove --ipv6, or enable IPv6 in the kernel",
            Self::ReadFailed(cause)
            | Self::RolledBack(cause)
            | Self::CleanupFailed(cause)
            | Self::RollbackFailed { cause, .. } => cause.hint(),
        }
    }
}

/// Change of the rules in one place.
#[derive(Debug)]
struct FirewallChange {
    backend: FirewallBackend,
    before: FirewallRules,
    after: FirewallRules,
    /// Whether the whole change may succeed if this step fails.
    is_optional: bool,
}

/// Applies the rules. Outrigger rules that were made with other tools are removed, so that only one set is active.
///
/// # Errors
/// If a tool fails; the error describes which rules are active.
pub(super) fn apply(desired: &RedirectRules, tool: Tool, ipv6: Ipv6) -> Result<ChangeSummary, ChangeError> {
    let mut summary = ChangeSummary::default();
    let (primary, before) = choose_backend(desired, tool, &mut summary.nft_error)?;
    let has_ipv6 = fs::metadata(IPV6_ADDRESSES).is_ok();
    if ipv6 == Ipv6::Required && !has_ipv6 {
        return Err(ChangeError::NoIpv6);
    }
    let with_ipv6 = ipv6 != Ipv6::Never && has_ipv6;
    let (mut steps, mut leftovers) = (Vec::new(), Vec::new());
    let after = match primary {
        FirewallBackend::Nft => FirewallRules::Table(desired.nft(ipv6 != Ipv6::Never)),
        FirewallBackend::Iptables(..) => FirewallRules::wanted(desired, Family::V4),
    };
    steps.push(FirewallChange { backend: primary, before, after, is_optional: false });
    if primary != FirewallBackend::Nft {
        let backend = FirewallBackend::Iptables(Flavor::Default, Family::V6);
        match backend.read() {
            Ok(before) if with_ipv6 => {
                let after = FirewallRules::wanted(desired, Family::V6);
                // A machine that does not use IPv6 loses nothing if it is closed instead.
                let is_optional = ipv6 == Ipv6::IfPossible && before.is_empty() && !is_ipv6_used();
                steps.push(FirewallChange { backend, before, after, is_optional });
            }
            Ok(before) => steps.extend(without_redirect(backend, before, &mut leftovers)),
            Err(error) if ipv6 == Ipv6::Required => return Err(error.into()),
            Err(error) if with_ipv6 => summary.ipv6_failure = Some(error.to_string()),
            // Where rules cannot be created, there are none to remove.
            Err(_) => {}
        }
    }
    let used = if primary == FirewallBackend::Nft { Tool::Nft } else { Tool::Iptables };
    for backend in backends().into_iter().filter(|backend| !backend.belongs_to(used)) {
        // Tools that cannot list their rules are skipped, because the new rules were made with another one.
        let Ok(before) = backend.read() else { continue };
        if before.redirects() && !summary.replaced.contains(&backend.name()) {
            summary.replaced.push(backend.name());
        }
        if !before.is_empty() {
            let after = before.cleared();
            steps.push(FirewallChange { backend, before, after, is_optional: false });
        }
    }
    let failed = commit(&steps, FirewallBackend::write)?;
    summary.open_connections = remove_leftovers(leftovers)?;
    summary.ipv6_failure = summary.ipv6_failure.or_else(|| failed.first().map(ToString::to_string));
    summary.backend = Some(primary);
    summary.families.push(Family::V4);
    if with_ipv6 && summary.ipv6_failure.is_none() {
        summary.families.push(Family::V6);
    }
    Ok(summary)
}

/// Removes all Outrigger rules, regardless of the tool that made them.
///
/// # Errors
/// If a tool fails; the error describes which rules are active.
pub(super) fn remove(tool: Tool, ipv6: Ipv6) -> Result<ChangeSummary, ChangeError> {
    let mut summary = ChangeSummary::default();
    let (mut steps, mut leftovers) = (Vec::new(), Vec::new());
    for (backend, before) in find_installed(tool, ipv6)? {
        if ipv6 == Ipv6::Never && backend.families() == [Family::V6] {
            summary.ipv6_kept |= before.redirects();
        } else {
            summary.was_redirecting |= before.redirects();
            steps.extend(without_redirect(backend, before, &mut leftovers));
        }
    }
    commit(&steps, FirewallBackend::write)?;
    summary.open_connections = remove_leftovers(leftovers)?;
    Ok(summary)
}

/// Removes the rules that [`remove`] has left for open connections.
///
/// # Errors
/// If a tool fails.
pub(super) fn clear(tool: Tool) -> Result<(), ChangeError> {
    for (backend, rest) in find_installed(tool, Ipv6::IfPossible)?.iter().filter(|(_, rest)| !rest.is_empty())
    {
        backend.write(&rest.script(&rest.cleared())).map_err(ChangeError::CleanupFailed)?;
    }
    Ok(())
}

/// Finds all Outrigger rules on this machine.
///
/// # Errors
/// If the requested tool cannot list its rules, or if no tool can.
pub(super) fn find_installed(
    tool: Tool,
    ipv6: Ipv6,
) -> Result<Vec<(FirewallBackend, FirewallRules)>, ToolError> {
    let mut found = Vec::new();
    let mut read_error: Option<ToolError> = None;
    for backend in backends() {
        let is_needed =
            backend.belongs_to(tool) && (ipv6 != Ipv6::Never || backend.families() != [Family::V6]);
        match backend.read() {
            Ok(installed) => found.push((backend, installed)),
            Err(error) if is_needed && !error.means_no_rules() => return Err(error),
            // A tool that does not work here has no rules here.
            Err(error) => {
                if read_error.as_ref().is_none_or(|first| first.means_no_rules() && !error.means_no_rules()) {
                    read_error = Some(error);
                }
            }
        }
    }
    match read_error {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found),
    }
}

/// Returns the place for new rules, and its current rules. `nft_error` gets the reason for passing over an installed nft.
fn choose_backend(
    desired: &RedirectRules,
    tool: Tool,
    nft_error: &mut Option<ToolError>,
) -> Result<(FirewallBackend, FirewallRules), ToolError> {
    let iptables = FirewallBackend::Iptables(Flavor::Default, Family::V4);
    let nft = || FirewallBackend::Nft.read().map(|before| (FirewallBackend::Nft, before));
    // The kernel may lack nftables, or one of its modules.
    let check = || run("nft", &["--check", "-f", "-"], &nft_script(desired, true)).map(drop);
    match tool {
        Tool::Nft => return nft(),
        Tool::Any => match check() {
            Ok(()) => return nft(),
            Err(ToolError::Missing(_)) => {}
            Err(error) => *nft_error = Some(error),
        },
        Tool::Iptables => {}
    }
    match iptables.read() {
        Ok(before) => Ok((iptables, before)),
        Err(error) if tool == Tool::Any && error.means_no_rules() => nft().map_err(|other| match other {
            ToolError::Missing(_) => error,
            other => other,
        }),
        Err(error) => Err(error),
    }
}

/// Formats the rules for `nft -f`, for a machine with or without Outrigger rules.
pub(super) fn nft_script(desired: &RedirectRules, ipv6: bool) -> String {
    let script = FirewallRules::Table(String::new()).script(&FirewallRules::Table(desired.nft(ipv6)));
    let families = if ipv6 { &Family::ALL[..] } else { &[Family::V4] };
    if desired.preserves_source {
        script + &preserve::print(desired, FirewallBackend::Nft, families)
    } else {
        script
    }
}

/// Returns the step that stops redirection in a place, if it redirects now. Rules that open connections may still need
/// are added to `leftovers`.
fn without_redirect(
    backend: FirewallBackend,
    before: FirewallRules,
    leftovers: &mut Vec<(FirewallBackend, FirewallRules)>,
) -> Option<FirewallChange> {
    if before.is_empty() {
        return None;
    }
    let after = before.without_redirect();
    leftovers.push((backend, if before.redirects() { after.clone() } else { before.clone() }));
    before.redirects().then_some(FirewallChange { backend, before, after, is_optional: false })
}

/// Removes the rules that no open connection needs. Returns the number of open connections that still need the
/// remaining rules.
fn remove_leftovers(leftovers: Vec<(FirewallBackend, FirewallRules)>) -> Result<usize, ChangeError> {
    let sockets = Sockets::read();
    // Rules in one place are enough for the kernel to keep all connections of an IP version working.
    let mut covered: Vec<Family> = Vec::new();
    let mut open_connections = 0;
    for (backend, rest) in leftovers {
        let families: Vec<Family> =
            backend.families().iter().copied().filter(|family| !covered.contains(family)).collect();
        let connections = sockets.count_open(&rest.listener_ports(), &families);
        if connections == 0 {
            backend.write(&rest.script(&rest.cleared())).map_err(ChangeError::CleanupFailed)?;
        } else {
            covered.extend(families);
            open_connections += connections;
        }
    }
    Ok(open_connections)
}

/// Executes all steps, or rolls back on the first error. Returns the errors of optional steps.
fn commit(
    steps: &[FirewallChange],
    mut write: impl FnMut(FirewallBackend, &str) -> Result<(), ToolError>,
) -> Result<Vec<ToolError>, ChangeError> {
    let mut failed = Vec::new();
    let mut applied: Vec<&FirewallChange> = Vec::new();
    for step in steps {
        match write(step.backend, &step.before.script(&step.after)) {
            Ok(()) => applied.push(step),
            Err(error) if step.is_optional => failed.push(error),
            Err(cause) => {
                let mut stuck: Option<(Vec<String>, ToolError)> = None;
                for step in applied.into_iter().rev() {
                    if let Err(undo) = write(step.backend, &step.after.script(&step.before)) {
                        stuck.get_or_insert_with(|| (Vec::new(), undo)).0.push(step.backend.to_string());
                    }
                }
                return Err(match stuck {
                    None => ChangeError::RolledBack(cause),
                    Some((left, undo)) => {
                        ChangeError::RollbackFailed { cause, left: left.join(" and "), undo }
                    }
                });
            }
        }
    }
    Ok(failed)
}

/// Returns whether other machines can reach this one over IPv6: it has an address that is not link-local.
pub(super) fn is_ipv6_used() -> bool {
    fs::read_to_string(IPV6_ADDRESSES).is_ok_and(|addresses| addresses.lines().any(is_routable))
}

/// Returns whether at least the machines on the same link can: an interface other than loopback has an address.
pub(super) fn has_ipv6_neighbours() -> bool {
    fs::read_to_string(IPV6_ADDRESSES)
        .is_ok_and(|addresses| addresses.lines().any(|line| !line.ends_with(" lo")))
}

/// Parses a line of `/proc/net/if_inet6`: address, device number, prefix length, scope, flags, device name.
fn is_routable(line: &str) -> bool {
    const GLOBAL: &str = "00";
    const SITE: &str = "40";
    line.split_whitespace().nth(3).is_some_and(|scope| scope == GLOBAL || scope == SITE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V4: FirewallBackend = FirewallBackend::Iptables(Flavor::Default, Family::V4);
    const V6: FirewallBackend = FirewallBackend::Iptables(Flavor::Default, Family::V6);

    /// Returns steps that install the first rules of each IP version.
    fn steps() -> [FirewallChange; 2] {
        let desired = |family| FirewallRules::wanted(&RedirectRules::everything(), family);
        let step = |backend, after: FirewallRules| FirewallChange {
            backend,
            before: after.cleared(),
            after,
            is_optional: false,
        };
        [step(V4, desired(Family::V4)), step(V6, desired(Family::V6))]
    }

    fn failure() -> ToolError {
        ToolError::Failed { tool: "ip6tables-restore", stderr: "no".to_owned() }
    }

    #[test]
    fn applied_rules_are_rolled_back_if_a_later_step_fails() {
        let mut written = Vec::new();
        let write = |backend, script: &str| {
            written.push((backend, script.to_owned()));
            if backend == V6 { Err(failure()) } else { Ok(()) }
        };
        let error = commit(&steps(), write).unwrap_err();
        assert_eq!(error.to_string(), "`ip6tables-restore` failed: no; the rules were not changed");
        assert_eq!(written.iter().map(|(backend, _)| *backend).collect::<Vec<_>>(), [V4, V6, V4]);
        assert!(written[2].1.ends_with("-X OUTRIGGER_INBOUND\n-X OUTRIGGER_OUTBOUND\nCOMMIT\n"));
    }

    #[test]
    fn a_failed_rollback_names_the_rules_that_remain_active() {
        let mut count = 0;
        let write = |_, _: &str| {
            count += 1;
            if count == 1 { Ok(()) } else { Err(failure()) }
        };
        let error = commit(&steps(), write).unwrap_err().to_string();
        assert!(error.contains("the new rules of iptables for IPv4 are active"), "{error}");
    }

    #[test]
    fn a_failure_for_an_unused_ip_version_is_tolerated() {
        let mut steps = steps();
        steps[1].is_optional = true;
        let write = |backend, _: &str| if backend == V6 { Err(failure()) } else { Ok(()) };
        assert_eq!(commit(&steps, write).unwrap().len(), 1);
    }

    #[test]
    fn loopback_and_link_local_ipv6_addresses_are_not_routable() {
        assert!(!is_routable("00000000000000000000000000000001 01 80 10 80       lo"));
        assert!(!is_routable("fe80000000000000bc3b1ffffe0a0b0c 02 40 20 80     eth0"));
        assert!(is_routable("fd770000000000000000000000000001 02 40 00 82     wire"));
    }
}
