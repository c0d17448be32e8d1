//! `outrigger apply`: applies shared configuration from files. All entries change in one transaction, after every
//! sidecar has accepted them. `files` reads the entries, `watch` applies them repeatedly.

mod files;
mod watch;

use std::time::Duration;

use serde_json::{Value, json};

use self::files::{DesiredState, wanted};
use super::{
    Output,
    admin::{AdminArgs, AdminError},
    columns::{elements, word},
    exit,
    failure::{Failure, ensure},
    output::print_text,
    propagation, rollout,
    shared::confirm,
    state,
    votes::{VOTES, objections},
};

/// Apply shared configuration from files in one transaction
#[derive(clap::Args, Debug)]
#[command(
    after_help = "A file has `routes`, `intentions`, `policies` and `ratelimits`, each with its entries by name, as\n\
                  printed by `outrigger state at`. With `rollout`, a few sidecars get the change first. Every live\n\
                  sidecar first checks the entries against its own configuration; if one rejects them or does not respond,\n\
                  nothing is changed. Entries that are already up to date are left alone.\n\n\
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
pub(super) struct ApplyArgs {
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
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = interval)]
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
    /// `text` or `json`
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

fn interval(text: &str) -> Result<Duration, String> {
    let every = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if every < Duration::from_secs(1) { Err("must be at least 1s".to_owned()) } else { Ok(every) }
}

/// Runs the command.
pub(super) fn apply(args: &ApplyArgs) -> Result<(), Failure> {
    if args.watch {
        return watch::watch(args);
    }
    let told = wanted(args).and_then(|wanted| Ok(ask(args, &wanted)?)).map_err(|failure| {
        // Exit code 2 would mean that there are differences.
        let code = if args.detailed_exitcode { exit::FAILED } else { failure.code };
        Failure { code, ..failure }
    })?;
    let code = if args.detailed_exitcode { detailed(&told, args.force) } else { 0 };
    let rollout = told["rollout"].clone();
    print_result(args, told);
    match rollout["name"].as_str() {
        Some(name) if args.follow => {
            let begun = rollout["revision"].as_u64().unwrap_or_default();
            rollout::ROLLOUTS.follow(&args.admin, name, begun)
        }
        _ => ensure(code == 0, code),
    }
}

fn ask(args: &ApplyArgs, DesiredState { entries, rollout }: &DesiredState) -> Result<Value, AdminError> {
    let mut order = json!({
        "entries": entries, "owner": args.owner, "message": args.message, "dry_run": args.dry_run, "force": args.force,
    });
    // Older sidecars do not know this key.
    if !rollout.is_null() {
        order["rollout"] = rollout.clone();
    }
    args.admin.waiting(VOTES).send("POST", "/v1/state/apply", order)
}

/// Returns the exit code as `terraform plan` does: 0 no differences, 1 would be rejected, 2 differences.
fn detailed(told: &Value, is_forced: bool) -> u8 {
    let is_against = |vote: &Value| matches!(vote["vote"].as_str(), Some("no" | "silent"));
    let is_refused =
        elements(&told["votes"]).iter().any(is_against) || !elements(&told["conflicts"]).is_empty();
    match elements(&told["items"]) {
        [] => 0,
        _ if is_refused && !is_forced => exit::FAILED,
        _ => 2,
    }
}

fn print_result(args: &ApplyArgs, mut told: Value) {
    confirm(&mut told, &args.admin, args.wait, args.output);
    if args.watch && args.output == Output::Json {
        // One document per line.
        print_text(&format!("{told}\n"));
    } else {
        args.output.print(&told, |told| state::entries(told) + &summary(told));
    }
}

/// Returns the votes of the sidecars and the result.
fn summary(told: &Value) -> String {
    let votes = elements(&told["votes"]);
    let fits = votes.iter().filter(|vote| vote["vote"] == "yes").count();
    let agreed = |word: &str| match votes.len() {
        0 => String::new(),
        all => format!("; {fits} of {all} other sidecars {word}"),
    };
    let rollout = &told["rollout"];
    let last = match (told["written"].as_u64(), elements(&told["items"]).len()) {
        _ if rollout.is_object() => begun(rollout, &agreed("agreed")),
        (_, 0) => "nothing to do: the shared configuration matches the files\n".to_owned(),
        (Some(written), _) => format!("applied at revision {written}{}\n", agreed("agreed")),
        (None, _) => format!("would be applied{}\n", agreed("agree")),
    };
    objections(told) + &propagation::format_effect(told) + &last
}

/// Describes the rollout that was started or is already running.
fn begun(rollout: &Value, agreed: &str) -> String {
    let name = word(&rollout["name"]);
    let how = format!("`outrigger rollout status {name}` shows its progress\n");
    if rollout["revision"].is_null() {
        return format!("rollout `{name}` is already applying this change; {how}");
    }
    let first: Vec<String> = elements(&rollout["sidecars"]).iter().map(word).collect();
    let first = if first.is_empty() { "all sidecars".to_owned() } else { first.join(", ") };
    format!("rollout `{name}` starts with {first}{agreed}; {how}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_does_not_agree_is_named_and_it_is_said_whether_anything_was_done() {
        let votes = json!([
            { "node": "a", "vote": "yes" }, { "node": "b", "vote": "untold" },
            { "node": "c", "vote": "no", "reason": "OR201: no `x`\n" },
        ]);
        let told = json!({ "votes": votes, "items": [{}] });
        assert_eq!(
            summary(&told),
            "b votes untold: the sidecar runs an older version without votes\nc votes no: OR201: no `x`\n\
             would be applied; 1 of 3 other sidecars agree\n"
        );
        assert!(summary(&json!({ "items": [] })).starts_with("nothing to do"));
        assert_eq!(summary(&json!({ "items": [{}], "written": 7 })), "applied at revision 7\n");
    }

    #[test]
    fn a_plan_exits_as_that_of_terraform() {
        let told = |vote: &str| json!({ "items": [{}], "votes": [{ "vote": "yes" }, { "vote": vote }] });
        assert_eq!(detailed(&json!({ "items": [], "votes": [{ "vote": "no" }] }), false), 0);
        assert_eq!(["untold", "no", "silent"].map(|vote| detailed(&told(vote), false)), [2, 1, 1]);
        assert_eq!(detailed(&told("no"), true), 2);
        assert_eq!(detailed(&json!({ "items": [{}], "conflicts": [{}] }), false), 1);
    }
}
