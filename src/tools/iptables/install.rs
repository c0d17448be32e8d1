//! `outrigger iptables apply` and `remove`: the redirection, all that goes with it, and the record of it.

use std::{env, io};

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
    MissedRule, OutputFilter,
    gate::Gate,
    report::{OutboundFate, Report},
};

/// Injection sets it for the init container of a pod, which also gets the volume with the gate.
const GATE_VARIABLE: &str = "OUTRIGGER_POD_GATE";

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
    let missed_rule = last.as_ref().and_then(|last| last.missed_rule.clone());
    // In a boot and in a reload of the firewall, the rule that holds a list back may be about to return. systemd sets the variable.
    let is_automatic = Record::read().is_none() || env::var_os("INVOCATION_ID").is_some();
    let keeps_list_back = is_automatic && missed_rule.is_some();
    let args = RuleArgs { config, ..args.clone() };
    let mut record = Record {
        args,
        rules: desired,
        modified,
        output_filter,
        container_stopped_at: None,
        stopped_addresses: Vec::new(),
        missed_rule,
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
    } else if output_filter == OutputFilter::Blind && !keeps_list_back {
        // The kernel or the firewall may be another one now.
        record.output_filter = OutputFilter::Compatible;
    }
    record.follow(&report);
    if is_recorded && record.output_filter != output_filter {
        let _lock = record::lock();
        read_members(&mut record.rules, record.output_filter, warnings);
        rules(&mut record, &mut Vec::new())?;
        save(&record, warnings);
    }
    warnings.extend(missed_rule_warning(&record));
    ensure_ipv6_is_closed(&record)?;
    if env::var_os(GATE_VARIABLE).is_some() {
        Gate::of_pod().note_rules().map_err(context("cannot note that the pod has its rules"))?;
    }
    Ok(describe_changes(&record.rules, &summary) + &proof::describe(&report, &record.rules))
}

fn missed_rule_warning(record: &Record) -> Option<String> {
    let missed = record.missed_rule.as_ref()?;
    let is_held = record.rules.members.is_some();
    let problem = if is_held { missed.describe_held_list() } else { missed.describe_enforced_list() };
    Some(format!("{problem}; {}", MissedRule::REMEDY))
}

/// Fails if IPv6 can be neither redirected nor closed. The rules for IPv4 stay, because without them still more would be open.
fn ensure_ipv6_is_closed(record: &Record) -> Result<(), Failure> {
    // A pod cannot turn IPv6 off or pass `--no-ipv6`, and its link-local address does not lead beyond its node.
    let is_local_pod = record.args.mesh_port.is_some() && !apply::is_ipv6_used();
    if is_local_pod || !guards::ipv6_escapes(&record.rules, &record.args.tool) {
        return Ok(());
    }
    Err(Failure::failed(
        "IPv6 can be neither redirected nor closed, so it bypasses the sidecar; IPv4 is redirected",
    )
    .with_hint("install nftables, or turn IPv6 off; `--no-ipv6` accepts the bypass"))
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
    *tool = ToolArgs {
        nft,
        no_nft: !nft,
        ipv6: false,
        no_ipv6: !summary.families.contains(&Family::V6),
        closes_ipv6: tool.closes_ipv6 || summary.ipv6_failure.is_some(),
    };
    warnings.extend(summary.ipv6_failure.iter().map(|reason| {
        format!("IPv6 cannot be redirected, so the connections that would be must be dropped: {reason}")
    }));
    warnings.extend(
        summary.replaced.iter().map(|tool| format!("removed additional rules that were made with {tool}")),
    );
    warnings.extend(
        summary.nft_error.iter().filter(|_| !nft).map(|error| format!("using iptables, because {error}")),
    );
    warnings.extend(open_connections_warning(&summary));
    let guarded = guards::restore(desired, tool).and_then(|()| guards::remove_except(&tool.places()));
    warnings.extend(guarded.err().as_ref().map(guard_warning));
    if !tool.closes_ipv6 {
        warnings.extend(guards::reopen_ipv6().err().as_ref().map(guard_warning));
    }
    let changed = if desired.preserves_source {
        preserve::install(desired, tool.place_of(Family::V4), &summary.families)
    } else {
        preserve::remove().map(drop)
    };
    warnings.extend(changed.err().as_ref().map(preserve_warning));
    warnings.extend(tailscale::exempt_loopback(true).err().as_ref().map(tailscale_warning));
    Ok(summary)
}

/// Calls to other hosts are captured only once all rules of the firewall see them as they were made. If they are captured already,
/// they stay so: a list of hosts must not end because of a failure, or because somebody adds a rule.
fn show_hosts(record: &mut Record, warnings: &mut Vec<String>) {
    record.follow_firewall();
    if record.rules.members_beside_hosts.is_none() {
        return;
    }

    let written = hosts::restore(&record.rules);
    warnings.extend(written.as_ref().err().map(hosts_warning));

    let is_new = Record::last(&record.args).is_none_or(|last| last.rules.members.is_some());
    if is_new && (written.is_err() || record.missed_rule.is_some()) {
        record.rules.members = record.rules.members_beside_hosts.take();
        record.rules.stopped_users.clear();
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
    warnings.extend(guards::reopen_ipv6().err().as_ref().map(guard_warning));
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
    format!("cannot change the rules that stop the connections which cannot be redirected: {error}")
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
