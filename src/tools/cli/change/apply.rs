//! `outrigger apply`: applies shared configuration from files. All entries change in one transaction, after the
//! sidecars that they concern have accepted them. `files` reads the entries, `watch` applies them repeatedly.

mod files;
mod listing;
mod watch;

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;
use serde_json::Value;

pub(crate) use self::files::SharedFiles;
use super::{
    access_change::AccessChange,
    enforcement::{ensure_enforced, ensure_last_enforced},
    outcome::{Confirmed, confirm},
    question::QuestionArgs,
    rollout, state,
    votes::{self, Rejection, objections},
};
use crate::change::json::sorted;
use outrigger_api::{
    Received,
    shared::{AppliedFiles, ApplyRequest, RolloutStart, SharedChange, Vote},
};
use outrigger_changes::preview;
use outrigger_config::Record;
use outrigger_console::columns::cell;
use outrigger_console::{
    admin::{AdminArgs, AdminError},
    exit,
    failure::{Failure, ensure},
    output::{Output, print_text},
};
use outrigger_types::{CollectMap as _, counted};

/// Apply shared configuration from files in one transaction
#[derive(clap::Args, Debug)]
#[command(
    after_help = "A file has `routes`, `intentions`, `policies`, `ratelimits` and `tasks`, each with its entries by name, as\n\
                  printed by `outrigger state at`. With `rollout`, a few sidecars get the change first. First, the\n\
                  sidecars that the entries concern check them against their own files; if one rejects them or does\n\
                  not respond, nothing is changed. Entries that are already up to date are left alone. A dry run exits\n\
                  like the real run. `outrigger check PATH` checks the files without a mesh.\n\n\
                  Exit codes: 0 applied, or nothing to do, 1 failed, 2 usage error, 3 invalid entry, 4 cannot reach\n\
                  the sidecar, 5 no store, 6 access denied, 7 a sidecar rejected the change, or a concurrent\n\
                  change, 8 a running sidecar does not enforce a change of access, or timeout: the change may have been\n\
                  applied. With --detailed-exitcode: 0 no differences,\n\
                  1 failed or would be rejected, 2 differences found.\n\n\
                  With --watch the command runs until SIGTERM or SIGINT and then exits with 0. Each error is\n\
                  printed once and the change is retried. Files that cannot be read change nothing.\n\n\
                  Examples:\n  \
                  outrigger state at > shared.yaml\n  \
                  outrigger apply -f shared.yaml --dry-run\n  \
                  outrigger apply -f mesh/ --owner shop-team -m 'new limits'\n  \
                  outrigger apply -f mesh/ --owner shop-team --watch"
)]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// File, or directory with .yaml, .yml or .json files at any depth; `-` for standard input; can be repeated
    #[arg(short, long, value_name = "PATH", required = true)]
    file: Vec<String>,
    /// Owner of the entries; also removes entries that this owner applied before and that are no longer in the files
    #[arg(long, value_name = "NAME", value_parser = parse_owner)]
    owner: Option<String>,
    /// Reason for the change, shown by `outrigger state log`
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Show the changes, and whether the sidecars would accept them, without applying them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    question: QuestionArgs,
    /// With --dry-run: exit with 2 if there are differences, like `terraform plan`
    #[arg(long, requires = "dry_run")]
    detailed_exitcode: bool,
    /// Apply even if sidecars reject the change or do not respond (each sidecar ignores the entries that are invalid for
    /// it), if a service is not in
    /// the mesh yet, or if there is a conflict
    #[arg(long)]
    force: bool,
    /// Keep running: apply again when the files or the shared configuration change
    #[arg(long, requires = "owner", conflicts_with = "dry_run")]
    watch: bool,
    /// With --watch: interval between checks, at least 1s
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_interval)]
    every: Duration,
    /// Remove entries also if their file has become empty, or if no entry is left at all
    #[arg(long, requires = "owner")]
    allow_empty: bool,
    /// If the files have a rollout: wait until all sidecars have the change, or until it is withdrawn (exit code 7)
    #[arg(long, conflicts_with_all = ["watch", "dry_run"])]
    follow: bool,
    /// Time to wait for sidecars to confirm the change; 0s: do not wait. Default: 2s; 10s for a change of access
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let every = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if every < Duration::from_secs(1) { Err("must be at least 1s".to_owned()) } else { Ok(every) }
}

fn parse_owner(text: &str) -> Result<String, String> {
    if text.trim().is_empty() { Err("must not be empty".to_owned()) } else { Ok(text.to_owned()) }
}

/// Runs the command.
pub(crate) fn apply(args: &ApplyArgs) -> Result<(), Failure> {
    if args.watch {
        return watch::watch(args);
    }
    let response = apply_once(args).map_err(|failure| {
        // Exit code 2 would mean that there are differences.
        let code = if args.detailed_exitcode { exit::FAILED } else { failure.code };
        Failure { code, ..failure }
    })?;
    match &response.rollout {
        Some(RolloutStart { name, revision, .. }) if args.follow => {
            rollout::ROLLOUTS.follow(&args.admin, name, revision.unwrap_or_default())
        }
        // As `terraform plan` does.
        _ => ensure(!args.detailed_exitcode || response.items.is_empty(), 2),
    }
}

fn apply_once(args: &ApplyArgs) -> Result<Received<SharedChange>, Failure> {
    let (desired, files) = read_desired(args)?;
    let send = |mode| send_apply(args, &desired, mode).map_err(|rejection| explain(rejection, &files));
    if !args.dry_run {
        let tried =
            || Ok(Some(send(Run::Dry)?.document).filter(|change| args.force || !change.has_objections()));
        args.question.ask(args.output, tried)?;
    }
    let response = send(if args.dry_run { Run::Dry } else { Run::Real })?;
    let enforced = print_result(args, &response, &files);
    votes::ensure_accepted(&response, args.force).and(enforced)?;
    if response.items.is_empty() && response.rollout.is_none() && !args.dry_run {
        ensure_last_enforced(&args.admin, &desired.entries, args.owner.as_deref(), args.wait)?;
    }
    Ok(response)
}

/// What the files ask for.
#[derive(Clone, Debug, Default, PartialEq)]
struct DesiredState {
    /// Values by key.
    entries: BTreeMap<String, String>,
    /// The `rollout` section; null to update all sidecars at once.
    rollout: Value,
    /// `None` without an owner, because nothing is deleted then.
    files: Option<AppliedFiles>,
}

fn read_desired(args: &ApplyArgs) -> Result<(DesiredState, SharedFiles), Failure> {
    let read = SharedFiles::read(&args.file)?.valid()?;
    let entry = |record: Record| (record.key(), String::from_utf8_lossy(&record.text).into_owned());
    let entries: BTreeMap<String, String> = read.records().into_iter().map(entry).collect_map();
    let mut files = args.owner.as_ref().map(|_| read.describe());
    if args.allow_empty {
        files.iter_mut().for_each(|files| files.empty.clear());
    } else {
        read.ensure_no_empty_directory()?;
        if entries.is_empty() && args.owner.is_some() {
            let error = "the files have no entries; to remove all applied entries, add --allow-empty";
            return Err(Failure::new(exit::INVALID, error));
        }
    }
    Ok((DesiredState { entries, rollout: read.rollout().map_or(Value::Null, Value::Object), files }, read))
}

/// An [`ApplyRequest`] with `rollout` as it is in the files: the sidecar knows its defaults.
#[derive(Serialize)]
struct ApplyBody<'b> {
    #[serde(flatten)]
    request: ApplyRequest,
    #[serde(skip_serializing_if = "Value::is_null")]
    rollout: &'b Value,
}

/// Whether a request may change anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Run {
    Dry,
    Real,
}

fn send_apply(
    args: &ApplyArgs,
    desired: &DesiredState,
    run: Run,
) -> Result<Received<SharedChange>, Rejection> {
    let request = ApplyRequest {
        entries: desired.entries.clone(),
        owner: args.owner.clone(),
        message: args.message.clone(),
        rollout: None,
        dry_run: run == Run::Dry,
        force: args.force,
        files: desired.files.clone(),
    };
    let body = sorted(&ApplyBody { request, rollout: &desired.rollout });
    votes::propose::<SharedChange>(&args.admin, "/v1/state/apply", &body)
}

/// Describes a rejection, with the findings of the sidecars at their places in the files.
fn explain(mut rejection: Rejection, files: &SharedFiles) -> Failure {
    if let Some(text) = rejection.problem.findings.take().and_then(|found| files.explain(&found.into_list()))
    {
        return AdminError::Invalid(text).into();
    }
    match rejection.problem.votes.take().filter(|votes| votes.iter().any(|vote| !vote.findings.is_empty())) {
        Some(votes) => {
            let against = votes.iter().filter(|vote| vote.is_against());
            let reasons: Vec<String> = against
                .clone()
                .map(|vote| format!("{}: {}", cell(&vote.node), reason(vote, files)))
                .collect();
            let summary = outrigger_changes::refusal_summary(against.map(|vote| &*vote.vote));
            Failure::new(exit::CONFLICT, format!("{summary}\n{}", reasons.join("\n")))
        }
        None => rejection.into(),
    }
}

fn reason(vote: &Vote, files: &SharedFiles) -> String {
    files.explain(&vote.findings).map_or_else(|| votes::reason(vote), |text| text.trim_end().to_owned())
}

/// Fails if a running sidecar does not enforce the change.
fn print_result(
    args: &ApplyArgs,
    response: &Received<SharedChange>,
    files: &SharedFiles,
) -> Result<(), Failure> {
    let warnings = files.explain(&response.findings).or_else(|| response.warnings.clone());
    let located = SharedChange { warnings, ..response.document.clone() };
    let confirmed =
        Confirmed { response, applied_by: confirm(&located, &args.admin, args.wait, args.output) };
    if args.watch && args.output == Output::Json {
        // One document per line.
        print_text(&outrigger_types::sanitise_json(&format!("{}\n", sorted(&confirmed))));
    } else {
        args.output
            .print(&confirmed, |_| state::entries(&response.items) + &summary(response, files, args.force));
    }
    ensure_enforced(confirmed.applied_by.as_ref(), &AccessChange::of_change(response))
}

/// Returns the votes of the sidecars and the result.
pub(super) fn summary(change: &SharedChange, files: &SharedFiles, is_forced: bool) -> String {
    let votes = change.votes();
    let yes_votes = votes.iter().filter(|vote| vote.is_yes()).count();
    let agreed = |verb: &str| match votes.len() {
        0 => String::new(),
        all => format!("; {yes_votes} of {} {verb}", counted(all, "other sidecar")),
    };
    let agree = if votes.len() == 1 { "agrees" } else { "agree" };
    let last = match (&change.rollout, change.written) {
        (Some(rollout), _) => describe_rollout(rollout, &agreed("agreed")),
        _ if change.items.is_empty() => {
            "nothing to do: the shared configuration matches the files\n".to_owned()
        }
        (None, Some(written)) => format!("applied at revision {written}{}\n", agreed("agreed")),
        (None, None) if change.has_objections() && !is_forced => {
            format!("would be rejected{}\n", agreed(agree))
        }
        (None, None) => format!("would be applied{}\n", agreed(agree)),
    };
    objections(change, |vote| reason(vote, files))
        + &change.poll.as_ref().map(preview::format_effect).unwrap_or_default()
        + &last
}

/// Describes the rollout that was started or is already running.
fn describe_rollout(rollout: &RolloutStart, agreed: &str) -> String {
    let name = cell(&rollout.name);
    let hint = format!("`outrigger rollout status {name}` shows its progress\n");
    if rollout.revision.is_none() {
        return format!("rollout `{name}` is already applying this change\n{hint}");
    }
    let first: Vec<String> = rollout.sidecars.iter().flatten().map(cell).collect();
    let first = if first.is_empty() { "all sidecars".to_owned() } else { first.join(", ") };
    format!("rollout `{name}` starts with {first}{agreed}\n{hint}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::change::json::parsed;

    #[test]
    fn the_summary_names_dissenting_sidecars_and_whether_anything_was_applied() {
        let votes = json!([
            { "node": "a", "vote": "yes" }, { "node": "b", "vote": "untold" },
            { "node": "c", "vote": "no", "reason": "OR201: no `x`\n" },
        ]);
        let response = json!({ "votes": votes, "items": [{}] });
        let files = SharedFiles::default();
        assert!(summary(&parsed(&response), &files, true).contains("would be applied"));
        let summary = |change: &SharedChange| summary(change, &files, false);
        assert_eq!(
            summary(&parsed(&response)),
            "b cannot vote: the sidecar runs an older version without votes\nc votes no: OR201: no `x`\n\
             would be rejected; 1 of 3 other sidecars agree\n"
        );
        assert!(summary(&parsed(&json!({ "items": [] }))).starts_with("nothing to do"));
        assert_eq!(summary(&parsed(&json!({ "items": [{}], "written": 7 }))), "applied at revision 7\n");
    }
}
