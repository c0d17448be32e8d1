//! `outrigger iptables watch`: keeps the rules of the last `apply` in force, and lets them follow the members, the configuration
//! and the machine. The sidecar cannot, because it lacks CAP_NET_ADMIN.

use std::{
    collections::BTreeMap,
    env,
    net::IpAddr,
    os::unix::process::CommandExt as _,
    process::Command,
    sync::mpsc::{self, SyncSender},
    thread,
    time::{Duration, SystemTime},
};

use super::{
    apply::ChangeError,
    events::Events,
    from_config, guards, hosts, install,
    networks::Family,
    preserve, proof,
    record::{self, Record},
    rules::RedirectRules,
    status, tailscale,
    tools::FirewallBackend,
};
use outrigger_console::{failure::Failure, output::note};
use outrigger_net::capture::{self, report::report_file};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// Between two looks at the files, and at rules whose changes the kernel does not report.
const TICK: Duration = Duration::from_secs(1);
/// Between two checks of the other rules, if nothing is reported.
const ROUTINE: Duration = Duration::from_secs(10);
/// The least time between two checks. Each runs a dozen tools, and other programs change their rules in bursts.
const CHECK_PAUSE: Duration = Duration::from_millis(200);
/// An editor may still be writing a younger file.
const SETTLING_TIME: Duration = Duration::from_millis(300);

/// Runs until the process is stopped, or cannot go on. Returns that error.
#[expect(clippy::disallowed_methods, reason = "the scope owns the thread of the tests")]
pub(super) fn watch() -> Failure {
    let events = match Events::new() {
        Ok(events) => events,
        Err(error) => return Failure::failed(format!("cannot follow the changes of the network: {error}")),
    };
    // If it is full, the tests know already.
    let (tests, checks) = mpsc::sync_channel(1);
    thread::scope(|scope| {
        match thread::Builder::new()
            .name("tests".to_owned())
            .spawn_scoped(scope, move || proof::routine::run(&checks))
        {
            Ok(_) => keep(&events, &tests),
            Err(error) => Failure::failed(format!("cannot start the tests of the rules: {error}")),
        }
    })
}

fn keep(events: &Events, tests: &SyncSender<()>) -> ! {
    let mut stopped = BTreeMap::new();
    let program = env::current_exe().unwrap_or_default();
    let (mut checked_at, mut next_check, mut said) = (Mono::ZERO, Mono::ZERO, Vec::new());
    loop {
        // After an upgrade, this version would undo what the new one applies.
        if env::current_exe().is_ok_and(|running| running != program) {
            // A test must not be cut off.
            let _lock = record::test_lock();
            let _ = Command::new(&program).args(env::args_os().skip(1)).exec();
        }
        let (checks, mut warnings) = (clock::now() >= next_check, Vec::new());
        let pause = round(events, checks, &mut stopped, &mut warnings).unwrap_or_else(|error| {
            warnings.push(format!("{error}; trying again"));
            TICK
        });
        warnings
            .iter()
            .filter(|new| !said.contains(*new))
            .for_each(|warning| note(format!("warning: {warning}")));
        if checks {
            (checked_at, said) = (clock::now(), Vec::new());
            next_check = checked_at.after(pause);
            let _ = tests.try_send(());
        }
        said.extend(warnings);
        if events.wait(next_check.since(clock::now()).min(TICK)) {
            next_check = checked_at.after(CHECK_PAUSE);
        }
    }
}

/// Follows the files. If it `checks`, it also compares the active rules with the record. Returns the time until the next check.
/// `stopped` has the packets from containers that were stopped until the last check.
fn round(
    events: &Events,
    checks: bool,
    stopped: &mut BTreeMap<IpAddr, u64>,
    warnings: &mut Vec<String>,
) -> Result<Duration, ChangeError> {
    let _lock = record::lock();
    events.watch(&capture::applied_file());
    let Some(mut record) = Record::read() else {
        // The rules may have been written from the output of `print`.
        if checks {
            preserve::update_filters()?;
        }
        return Ok(ROUTINE);
    };
    let before = record.clone();
    follow_configuration(&mut record, warnings);
    if let Ok(Some(report)) = capture::read(&report_file()) {
        record.follow(&report);
    }
    if checks {
        let counts = guards::stopped_packets(&record.rules, &record.args.tool);
        let new: Vec<IpAddr> =
            counts.keys().filter(|ip| stopped.get(ip) != counts.get(ip)).copied().collect();
        if !new.is_empty() {
            (record.container_stopped_at, record.stopped_addresses) = (Some(clock::wall_ms() / 1000), new);
        }
        *stopped = counts;
    }
    record.rules.request_file.iter().for_each(|file| events.watch(file));
    from_config::read_members(&mut record.rules, record.output_filter, warnings);
    if checks {
        record.follow_firewall();
    }
    let mut has_changed = record.rules != before.rules;
    if has_changed && !(record.args.tool.nft && change_members(&before.rules, &record.rules)) {
        install::rules(&mut record, warnings)?;
    } else if checks {
        has_changed |= restore(&mut record, warnings)?;
    }
    if checks || has_changed {
        warnings.extend(hosts::restore(&record.rules).err().as_ref().map(install::hosts_warning));
        warnings.extend(
            guards::restore(&record.rules, &record.args.tool).err().as_ref().map(install::guard_warning),
        );
    }
    let notes = |record: &Record| {
        (record.modified, record.output_filter, record.container_stopped_at, record.stopped_addresses.clone())
    };
    if has_changed || notes(&record) != notes(&before) || record.missed_rule != before.missed_rule {
        install::save(&record, warnings);
    }
    Ok(if record.args.tool.nft { ROUTINE } else { TICK })
}

/// Writes again what differs from `record`. Returns whether that was the redirection itself.
fn restore(record: &mut Record, warnings: &mut Vec<String>) -> Result<bool, ChangeError> {
    if let Some(problem) = status::redirection_problem(&record.rules, &record.args.tool)? {
        install::rules(record, warnings)?;
        warnings.push(format!("restored the rules; {problem}"));
        return Ok(true);
    }
    tailscale::exempt_loopback(true)?;
    if record.rules.preserves_source {
        // A machine whose kernel refuses the filters must still get its other checks.
        let tool = &record.args.tool;
        let restored = preserve::restore(&record.rules, tool.place_of(Family::V4), tool.families());
        warnings.extend(restored.err().as_ref().map(install::preserve_warning));
    }
    Ok(false)
}

/// Changes the sets of nft, if nothing else differs. Returns whether it has.
fn change_members(before: &RedirectRules, after: &RedirectRules) -> bool {
    after
        .nft_change_of_members(before)
        .is_some_and(|script| script.is_empty() || FirewallBackend::Nft.write(&script).is_ok())
}

fn follow_configuration(record: &mut Record, warnings: &mut Vec<String>) {
    let Some(file) = &record.args.config else { return };
    let Some(modified) = record::modified(&record.args) else {
        return warnings.push(format!(
            "cannot read {}, so the rules do not follow it; the command may need CAP_DAC_READ_SEARCH",
            file.display()
        ));
    };
    if Some(modified) == record.modified || is_fresh(modified) {
        return;
    }
    record.modified = Some(modified);
    match from_config::reloaded_rules(&record.args, &record.rules) {
        Ok(rules) => record.rules = rules,
        Err(_) => warnings.push(format!(
            "the rules stay as they are: `outrigger iptables print -c {}` fails",
            file.display()
        )),
    }
}

fn is_fresh(modified: SystemTime) -> bool {
    clock::wall().duration_since(modified).is_ok_and(|age| age < SETTLING_TIME)
}
