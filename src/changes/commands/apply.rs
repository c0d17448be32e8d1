//! `outrigger apply`: applies shared configuration from files. All entries change in one transaction, after every
//! sidecar has accepted them. `files` reads the entries, `watch` applies them repeatedly.

mod files;
mod watch;

use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use self::files::{DesiredState, read_desired};
use super::{
    effect, rollout,
    shared::{Confirmed, confirm},
    state,
    votes::{VOTE_TIMEOUT, objections},
};
use crate::json::sorted;
use outrigger_api::{
    Received,
    shared::{ApplyRequest, RolloutStart, SharedChange, Vote},
};
use outrigger_console::columns::cell;
use outrigger_console::{
    admin::{AdminArgs, AdminError},
    exit,
    failure::{Failure, ensure},
    output::{Output, print_text},
};

/// Apply shared configuration from files in one transaction
#[derive(clap::Args, Debug)]
#[command(
    after_help = "A file has `routes`, `intentions`, `policies` and `ratelimits`, each with its entries by name, as\n\
                  printed by `outrigger state at`. With `rollout`, a few sidecars get the change first. Every live\n\
                  sidecar first checks the entries against its own configuration; if one rejects them or does not\n\
                  respond, nothing is changed. Entries that are already up to date are left alone.\n\n\
                  Exit codes: 0 applied, or nothing to do, 1 failed, 2 usage error, 3 invalid entry, 4 cannot reach\n\
                  the sidecar, 5 no store, 6 access denied, 7 a sidecar rejected the change, or a concurrent\n\
                  change, 8 timeout: the change may have been applied. With --detailed-exitcode: 0 no differences,\n\
                  1 failed or would be rejected, 2 differences found.\n\n\
                  With --watch the command runs until SIGTERM or SIGINT and then exits with 0. Each error is\n\
                  printed once and the change is retried. Files that cannot be read change nothing.\n\n\
                  Examples:\n  \
                  outrigger state at > shared.yaml\n  \
                  outrigger apply -f shared.yaml --dry-run\n  \
                  outrigger apply -f mesh/ --owner shop-team -m 'new limits'\n  \
                  outrigger apply -f mesh/ --owner shop-team --watch"
)]
pub struct ApplyArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// File, or directory with .yaml, .yml or .json files; `-` for standard input; can be repeated
    #[arg(short, long, value_name = "PATH", required = true)]
    file: Vec<String>,
    /// Owner of the entries; also removes entries that this owner applied before and that are no longer in the files
    #[arg(long, value_name = "NAME")]
    owner: Option<String>,
    /// Reason for the change, shown by `outrigger state log`
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Show the changes, and whether each sidecar would accept them, without applying them
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run: exit with 2 if there are differences, like `terraform plan`
    #[arg(long, requires = "dry_run")]
    detailed_exitcode: bool,
    /// Apply even if sidecars reject the change or do not respond (they skip invalid entries), or if others have
    /// changed entries that would be removed
    #[arg(long)]
    force: bool,
    /// Keep running: apply again when the files or the shared configuration change
    #[arg(long, requires = "owner", conflicts_with = "dry_run")]
    watch: bool,
    /// With --watch: interval between checks, at least 1s
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_interval)]
    every: Duration,
    /// Accept a directory (with --watch: files) without entries: removes everything that the owner has applied
    #[arg(long, requires = "owner")]
    allow_empty: bool,
    /// If the files have a rollout: wait until all sidecars have the change, or until it is withdrawn (exit code 7)
    #[arg(long, conflicts_with_all = ["watch", "dry_run"])]
    follow: bool,
    /// Time to wait for sidecars to confirm the change; 0s: do not wait
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
    wait: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let every = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if every < Duration::from_secs(1) { Err("must be at least 1s".to_owned()) } else { Ok(every) }
}

/// Runs the command.
pub fn apply(args: &ApplyArgs) -> Result<(), Failure> {
    if args.watch {
        return watch::watch(args);
    }
    let response =
        read_desired(args).and_then(|desired| Ok(send_apply(args, &desired)?)).map_err(|failure| {
            // Exit code 2 would mean that there are differences.
            let code = if args.detailed_exitcode { exit::FAILED } else { failure.code };
            Failure { code, ..failure }
        })?;
    let code = if args.detailed_exitcode { detailed_exit_code(&response, args.force) } else { 0 };
    print_result(args, &response);
    match &response.rollout {
        Some(RolloutStart { name, revision, .. }) if args.follow => {
            rollout::ROLLOUTS.follow(&args.admin, name, revision.unwrap_or_default())
        }
        _ => ensure(code == 0, code),
    }
}

/// An [`ApplyRequest`] with `rollout` as it is in the files: the sidecar validates it, and knows its defaults.
#[derive(Serialize)]
struct ApplyBody<'b> {
    #[serde(flatten)]
    request: ApplyRequest,
    // Older sidecars do not know this key.
    #[serde(skip_serializing_if = "Value::is_null")]
    rollout: &'b Value,
}

fn send_apply(
    args: &ApplyArgs,
    DesiredState { entries, rollout }: &DesiredState,
) -> Result<Received<SharedChange>, AdminError> {
    let request = ApplyRequest {
        entries: entries.clone(),
        owner: args.owner.clone(),
        message: args.message.clone(),
        rollout: None,
        dry_run: args.dry_run,
        force: args.force,
    };
    let body = sorted(&ApplyBody { request, rollout });
    args.admin.with_extra_timeout(VOTE_TIMEOUT).send("POST", "/v1/state/apply", body)
}

/// Returns the exit code as `terraform plan` does: 0 no differences, 1 would be rejected, 2 differences.
fn detailed_exit_code(change: &SharedChange, is_forced: bool) -> u8 {
    let is_rejected = change.votes().iter().any(Vote::is_against) || !change.conflicts.is_empty();
    match change.items.as_slice() {
        [] => 0,
        _ if is_rejected && !is_forced => exit::FAILED,
        _ => 2,
    }
}

fn print_result(args: &ApplyArgs, response: &Received<SharedChange>) {
    let confirmed =
        Confirmed { response, applied_by: confirm(response, &args.admin, args.wait, args.output) };
    if args.watch && args.output == Output::Json {
        // One document per line.
        print_text(&format!("{}\n", sorted(&confirmed)));
    } else {
        args.output.print(&confirmed, |_| state::entries(&response.items) + &summary(response));
    }
}

/// Returns the votes of the sidecars and the result.
fn summary(change: &SharedChange) -> String {
    let votes = change.votes();
    let yes_votes = votes.iter().filter(|vote| vote.is_yes()).count();
    let agreed = |verb: &str| match votes.len() {
        0 => String::new(),
        all => format!("; {yes_votes} of {all} other sidecars {verb}"),
    };
    let last = match (&change.rollout, change.written) {
        (Some(rollout), _) => describe_rollout(rollout, &agreed("agreed")),
        _ if change.items.is_empty() => {
            "nothing to do: the shared configuration matches the files\n".to_owned()
        }
        (None, Some(written)) => format!("applied at revision {written}{}\n", agreed("agreed")),
        (None, None) => format!("would be applied{}\n", agreed("agree")),
    };
    objections(change) + &change.poll.as_ref().map(effect::format_effect).unwrap_or_default() + &last
}

/// Describes the rollout that was started or is already running.
fn describe_rollout(rollout: &RolloutStart, agreed: &str) -> String {
    let name = cell(&rollout.name);
    let hint = format!("`outrigger rollout status {name}` shows its progress\n");
    if rollout.revision.is_none() {
        return format!("rollout `{name}` is already applying this change; {hint}");
    }
    let first: Vec<String> = rollout.sidecars.iter().flatten().map(cell).collect();
    let first = if first.is_empty() { "all sidecars".to_owned() } else { first.join(", ") };
    format!("rollout `{name}` starts with {first}{agreed}; {hint}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::parsed;

    #[test]
    fn the_summary_names_dissenting_sidecars_and_whether_anything_was_applied() {
        let votes = json!([
            { "node": "a", "vote": "yes" }, { "node": "b", "vote": "untold" },
            { "node": "c", "vote": "no", "reason": "OR201: no `x`\n" },
        ]);
        let response = json!({ "votes": votes, "items": [{}] });
        assert_eq!(
            summary(&parsed(&response)),
            "b votes untold: the sidecar runs an older version without votes\nc votes no: OR201: no `x`\n\
             would be applied; 1 of 3 other sidecars agree\n"
        );
        assert!(summary(&parsed(&json!({ "items": [] }))).starts_with("nothing to do"));
        assert_eq!(summary(&parsed(&json!({ "items": [{}], "written": 7 }))), "applied at revision 7\n");
    }

    #[test]
    fn detailed_exit_codes_match_terraform_plan() {
        let response = |vote: &str| json!({ "items": [{}], "votes": [{ "vote": "yes" }, { "vote": vote }] });
        assert_eq!(
            detailed_exit_code(&parsed(&json!({ "items": [], "votes": [{ "vote": "no" }] })), false),
            0
        );
        assert_eq!(
            ["untold", "no", "silent"].map(|vote| detailed_exit_code(&parsed(&response(vote)), false)),
            [2, 1, 1]
        );
        assert_eq!(detailed_exit_code(&parsed(&response("no")), true), 2);
        assert_eq!(detailed_exit_code(&parsed(&json!({ "items": [{}], "conflicts": [{}] })), false), 1);
    }
}
