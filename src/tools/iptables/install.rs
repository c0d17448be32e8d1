//! `outrigger iptables apply` and `remove`: the redirection, all that goes with it, and the record of it.

use std::io;

use super::{
    RuleArgs, ToolArgs,
    apply::{self, ChangeError, ChangeSummary},
    from_config::{check_sockets, desired_rules, read_members},
    guards, hosts,
    networks::Family,
    others::Others,
    preserve, proof,
    record::{self, Record},
    routes,
    rules::RedirectRules,
    sockets::Sockets,
    tailscale,
    tools::{FirewallBackend, Flavor, ToolError},
};
use outrigger_console::failure::{Failure, context};
use outrigger_net::capture::{
    OutputFilter,
    report::{OutboundFate, Report},
};

/// Returns the output of the command.
///
/// # Errors
/// If the configuration is invalid, or the firewall cannot be changed.
pub(super) fn apply(args: &RuleArgs, warnings: &mut Vec<String>) -> Result<String, Failure> {
    // A pod needs no record, and the agent of a node must not collect one for each.
    let lock = args.mesh_port.is_none().then(record::lock).flatten();
    let modified = record::modified(args);
    let desired = desired_rules(args, warnings).inspect_err(|_| restore_last_boot(args, warnings))?;
    check_sockets(&desired, &Sockets::read(), warnings)?;
    // `watch` may run in another directory.
    let config = args.config.as_ref().and_then(|file| std::path::absolute(file).ok());
    let last = Record::last(args);
    let output_filter = last.as_ref().map(|last| last.output_filter).unwrap_or_default();
    let args = RuleArgs { config, ..args.clone() };
    let mut record = Record {
        args,
        rules: desired,
        modified,
        output_filter,
        container_stopped_at: None,
        stopped_addresses: Vec::new(),
    };
    let summary = rules(&mut record, warnings)?;
    let is_recorded = lock.is_some() || record.rules.request_file.is_some();
    if is_recorded {
        save(&record, warnings);
    }
    // `watch` must not wait for the test.
    drop(lock);
    let report = test(&record, warnings);
    if last.is_none() && report.calls() == Some(OutboundFate::Blocked) {
        record.output_filter = OutputFilter::Blocking;
    } else if output_filter == OutputFilter::Blind {
        // The kernel may be another one now.
        record.output_filter = OutputFilter::Compatible;
    }
    record.follow(&report);
    if is_recorded && record.output_filter != output_filter {
        let _lock = record::lock();
        read_members(&mut record.rules, record.output_filter, warnings);
        rules(&mut record, &mut Vec::new())?;
        save(&record, warnings);
    }
    Ok(describe_changes(&record.rules, &summary) + &proof::describe(&report, &record.rules))
}

/// Tests the rules of `record`, and warns of what is wrong.
fn test(record: &Record, warnings: &mut Vec<String>) -> Report {
    let (lock, rules) = (record.args.mesh_port.is_none().then(record::test_lock).flatten(), &record.rules);
    let others = Others::read();
    let report = proof::test(rules, &record.args.tool, &others, proof::SHORT_PATIENCE);
    if lock.is_some() {
        warnings.extend(
            proof::publish(&report)
                .err()
                .map(|error| format!("cannot record the result of the test: {error}")),
        );
    }
    let listener = rules.outbound.unwrap_or_default();
    warnings.extend(report.faults().iter().map(|fault| format!("{fault}; {}", fault.remedy(listener))));
    warnings.extend(proof::caveat(rules, &others));
    report
}

/// Keeps the closed ports closed, and SSH open, on a machine that boots with a mistake in its configuration.
fn restore_last_boot(args: &RuleArgs, warnings: &mut Vec<String>) {
    let Some(mut record) = Record::of_last_boot(args) else { return };
    read_members(&mut record.rules, record.output_filter, warnings);
    if rules(&mut record, warnings).is_ok() {
        save(&record, warnings);
        warnings.push("applied the rules from before the boot".to_owned());
    }
}

/// Writes the rules of `record`, and notes in it which tool and which IP versions have worked.
///
/// # Errors
/// If the redirection cannot be changed. It works without the other rules, and so the sidecar must be able to start.
pub(super) fn rules(record: &mut Record, warnings: &mut Vec<String>) -> Result<ChangeSummary, ChangeError> {
    show_hosts(record, warnings);
    let (desired, tool) = (&record.rules, &mut record.args.tool);
    withdraw_all_destinations(desired, warnings);
    let summary = apply::apply(desired, tool.tool(), tool.ipv6())?;
    if desired.members_beside_hosts.is_none() {
        warnings.extend(hosts::remove().err().as_ref().map(hosts_warning));
    }
    let nft = summary.backend == Some(FirewallBackend::Nft);
    *tool = ToolArgs { nft, no_nft: !nft, ipv6: false, no_ipv6: !summary.families.contains(&Family::V6) };
    warnings
        .extend(summary.ipv6_skip_reason.iter().map(|reason| format!("IPv6 is not redirected: {reason}")));
    warnings.extend(
        summary.replaced.iter().map(|tool| format!("removed additional rules that were made with {tool}")),
    );
    warnings.extend(
        summary.nft_error.iter().filter(|_| !nft).map(|error| format!("using iptables, because {error}")),
    );
    warnings.extend(open_connections_warning(&summary));
    let guarded = guards::restore(desired, tool).and_then(|()| guards::remove_except(&tool.places()));
    warnings.extend(guarded.err().as_ref().map(guard_warning));
    let changed = if desired.preserves_source {
        preserve::install(desired, tool.place_of(Family::V4), &summary.families)
    } else {
        preserve::remove().map(drop)
    };
    warnings.extend(changed.err().as_ref().map(preserve_warning));
    warnings.extend(tailscale::exempt_loopback(true).err().as_ref().map(tailscale_warning));
    Ok(summary)
}

/// Calls to other hosts are captured only once the firewall can see their destinations. If they are captured already, they stay so:
/// a list of hosts must not end because of a failure.
fn show_hosts(record: &mut Record, warnings: &mut Vec<String>) {
    let Err(error) = hosts::restore(&record.rules) else { return };
    warnings.push(hosts_warning(&error));
    if Record::last(&record.args).is_none_or(|last| last.rules.members.is_some()) {
        record.rules.members = record.rules.members_beside_hosts.take();
        record.output_filter = OutputFilter::Blind;
    }
}

/// The record must never claim more than the kernel captures, even if this process is killed. So it narrows first, and widens last.
fn withdraw_all_destinations(next: &RedirectRules, warnings: &mut Vec<String>) {
    if let Some(mut last) =
        Record::read().filter(|last| last.rules.members.is_none() && next.members.is_some())
    {
        last.rules.members.clone_from(&next.members);
        last.rules.request_file.clone_from(&next.request_file);
        save(&last, warnings);
    }
}

pub(super) fn save(record: &Record, warnings: &mut Vec<String>) {
    warnings.extend(
        record
            .save()
            .err()
            .map(|error| format!("cannot record the rules for `outrigger iptables watch`: {error}")),
    );
}

/// Returns whether there were rules.
///
/// # Errors
/// If the firewall cannot be changed.
pub(super) fn remove(tool: &ToolArgs, warnings: &mut Vec<String>) -> Result<bool, Failure> {
    let _lock = record::lock();
    let summary = apply::remove(tool.tool(), tool.ipv6())?;
    Record::delete().map_err(context(
        "cannot delete the record from which `outrigger iptables watch` restores the rules",
    ))?;
    proof::forget().map_err(context("cannot delete the result of the last test"))?;
    let kept = summary.ipv6_kept.then_some(FirewallBackend::Iptables(Flavor::Default, Family::V6));
    warnings.extend(guards::remove_except(kept.as_slice()).err().as_ref().map(guard_warning));
    if summary.ipv6_kept {
        warnings.push("IPv6 is still redirected because of --no-ipv6".to_owned());
    } else {
        warnings.extend(hosts::remove().err().as_ref().map(hosts_warning));
    }
    warnings.extend(open_connections_warning(&summary));
    let mut has_removed = summary.was_redirecting;
    if summary.open_connections == 0 && !summary.ipv6_kept {
        match preserve::remove() {
            Ok(had_rules) => has_removed |= had_rules,
            Err(error) => warnings.push(preserve_warning(&error)),
        }
        warnings.extend(tailscale::exempt_loopback(false).err().as_ref().map(tailscale_warning));
    }
    Ok(has_removed)
}

pub(super) fn guard_warning(error: &ToolError) -> String {
    format!("cannot change the rules that stop untracked connections and the calls of containers: {error}")
}

pub(super) fn hosts_warning(error: &io::Error) -> String {
    format!(
        "cannot change the table that shows your outbound rules the destinations of calls outside the mesh: {error}"
    )
}

fn tailscale_warning(error: &ToolError) -> String {
    format!("cannot change the rule that lets captured connections pass the chain of Tailscale: {error}")
}

pub(super) fn preserve_warning(error: &ToolError) -> String {
    format!(
        "the rules for `listeners.preserve_source` were not changed completely: {error}; {}",
        error.hint()
    )
}

/// Describes the rules that remain for open connections.
fn open_connections_warning(summary: &ChangeSummary) -> Option<String> {
    (summary.open_connections > 0).then(|| {
        format!(
            "open connections through the sidecar: {}. A rule that redirects nothing keeps them open; the next `apply` or \
             `remove` after they have closed deletes it",
            summary.open_connections
        )
    })
}

fn describe_changes(desired: &RedirectRules, summary: &ChangeSummary) -> String {
    // The rules also cover an IPv6 that is turned off, in case it is turned on again.
    let exists =
        |family: &&Family| **family == Family::V4 || routes::has_ipv6_loopback() || apply::is_ipv6_used();
    let families: Vec<&str> = summary.families.iter().filter(exists).map(|family| family.as_str()).collect();
    let inbound = desired.inbound.as_ref().map(|(port, _)| format!(" inbound to port {port}"));
    let outbound = desired.outbound.map(|port| format!(" outbound to port {port}"));
    let directions: Vec<String> = inbound.into_iter().chain(outbound).collect();
    format!("redirected over {}:{}\n", families.join(" and "), directions.join(","))
}
