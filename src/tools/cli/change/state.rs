//! `outrigger state`: shows and reverts the shared configuration. `format` formats the output.

mod format;
mod log;

use std::{str::FromStr, time::Duration};

use bytes::Bytes;

pub(super) use self::format::entries;
use super::{
    access_change::AccessChange,
    enforcement::ensure_enforced,
    outcome::{Confirmed, confirm},
    question::QuestionArgs,
    sidecars, votes,
};
use crate::change::json::sorted;
use outrigger_api::{
    Received,
    shared::{RevertRequest, SharedRevert, SharedState},
    store::KeyValue,
};
use outrigger_config::{MASK, Record, shared_yaml};
use outrigger_console::{
    admin::{AdminArgs, QueryArgs, percent_encode},
    failure::Failure,
    output::{Output, note, print_text},
};
use outrigger_rt::clock;

/// Show and revert changes to shared configuration
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "MOMENT is a revision, a time (`2026-01-31T14:02`, in UTC), or an age (`10m`, `1d`). `revert` also\n\
                  takes `before-restore`, to take over what the store has lost and the members have kept, and\n\
                  `restored`, to accept the state that a restore has left.\n\n\
                  Exit codes: 0 success, 1 failed, also if the history no longer has the moment, 2 usage error, 3\n\
                  the old entries are no longer valid, 4 cannot reach the sidecar, 5 no such revision or entry, or\n\
                  no store, 6 access denied, 7 a sidecar rejected the change, or a concurrent change, 8 a running\n\
                  sidecar does not enforce a change of access, or timeout: the revert may have happened.\n\n\
                  Examples:\n  \
                  outrigger state at 17\n  \
                  outrigger state at 10m -o json\n  \
                  outrigger state diff 1h\n  \
                  outrigger state diff 17 23\n  \
                  outrigger state log\n  \
                  outrigger state revert 17 --dry-run\n  \
                  outrigger state revert 1d --dry-run\n  \
                  outrigger state revert before-restore --dry-run\n  \
                  outrigger state sidecars\n  \
                  outrigger state revert 17 --only routes/canary"
)]
pub(crate) enum StateCommand {
    /// Print the shared configuration, now or at a moment in the past
    At(AtArgs),
    /// Show the changes between two moments, with author and time
    Diff {
        #[command(flatten)]
        asked: QueryArgs,
        /// Start of the period
        #[arg(value_name = "MOMENT")]
        from: Moment,
        /// End of the period. Default: now
        #[arg(value_name = "MOMENT")]
        to: Option<Moment>,
    },
    /// Show who has changed what, latest first
    Log(log::LogArgs),
    /// Show which sidecars have applied the shared configuration, and which entries they have rejected
    Sidecars {
        #[command(flatten)]
        asked: QueryArgs,
        /// Time to wait for the responses of the sidecars
        #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = humantime::parse_duration)]
        wait: Duration,
        /// Show only this entry, such as routes/canary
        key: Option<String>,
    },
    /// Revert the shared configuration to a moment in the past, in one transaction
    Revert(RevertArgs),
}

/// Output format of a state.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum StateFormat {
    /// YAML, as accepted by `outrigger apply`
    Yaml,
    /// One JSON document
    Json,
}

#[derive(clap::Args, Debug)]
pub(crate) struct AtArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = StateFormat::Yaml)]
    output: StateFormat,
    /// Moment to print. Default: now
    #[arg(value_name = "MOMENT")]
    at: Option<Moment>,
}

#[derive(clap::Args, Debug)]
#[command(
    after_help = "First, the sidecars check the old entries, as for `apply`. The entries that differ are then written\n\
                  in one transaction, which fails if any of them changed in the meantime. To apply exactly what a\n\
                  `--dry-run` showed, pass the revision that it printed: `--cas REVISION`."
)]
pub(crate) struct RevertArgs {
    #[command(flatten)]
    asked: QueryArgs,
    /// Revert only this entry (`routes/canary`), or all entries of a kind (`routes/`); can be repeated
    #[arg(long, value_name = "KEY")]
    only: Vec<String>,
    /// Revert only if none of the entries has changed after this revision
    #[arg(long, value_name = "REVISION")]
    cas: Option<u64>,
    /// Reason for the change, shown by `outrigger state log`
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Show the changes, and whether the sidecars would accept them, without applying them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    question: QuestionArgs,
    /// Apply even if sidecars reject the change or do not respond (each sidecar ignores the entries that are invalid for
    /// it), or if a service is not
    /// in the mesh
    #[arg(long)]
    force: bool,
    /// Time to wait for sidecars to confirm the change; 0s: do not wait. Default: 2s; 10s for a change of access
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    /// Moment to revert to, `before-restore` or `restored`
    #[arg(value_name = "MOMENT")]
    to: Target,
}

/// What a revert returns to.
#[derive(Clone, Debug)]
enum Target {
    Moment(Moment),
    /// The shared configuration that the members had when the store was last restored.
    BeforeRestore,
    /// The one that the restore has left.
    Restored,
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "before-restore" => Ok(Self::BeforeRestore),
            "restored" => Ok(Self::Restored),
            moment => moment.parse().map(Self::Moment),
        }
    }
}

/// Moment in the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Moment {
    /// A revision or a time.
    Absolute(String),
    Ago(Duration),
}

impl FromStr for Moment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_revision = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        if is_revision || humantime::parse_rfc3339_weak(text).is_ok() {
            return Ok(Self::Absolute(text.to_owned()));
        }
        // Shorter forms: `2026-01-31T14:02`, `2026-01-31`.
        let bare = text.strip_suffix('Z').unwrap_or(text);
        let whole = [":00", "T00:00:00"].map(|rest| format!("{bare}{rest}"));
        if let Some(time) = whole.into_iter().find(|time| humantime::parse_rfc3339_weak(time).is_ok()) {
            return Ok(Self::Absolute(time + "Z"));
        }
        let ago = humantime::parse_duration(text);
        ago.map(Self::Ago).map_err(|_| {
            "expected a revision, a time such as 2026-01-31T14:02:00Z, or an age such as 10m".into()
        })
    }
}

impl Moment {
    fn revision(&self) -> Option<u64> {
        match self {
            Self::Absolute(text) => text.parse().ok(),
            Self::Ago(_) => None,
        }
    }

    fn parameter(&self) -> String {
        match self {
            Self::Absolute(text) => percent_encode(text),
            Self::Ago(ago) => {
                let then = clock::wall().checked_sub(*ago).filter(|then| *then >= std::time::UNIX_EPOCH);
                let then = then.unwrap_or(std::time::UNIX_EPOCH);
                percent_encode(&humantime::format_rfc3339_millis(then).to_string())
            }
        }
    }
}

/// Runs the command.
pub(crate) fn state(command: &StateCommand) -> Result<(), Failure> {
    match command {
        StateCommand::At(args) => at(args),
        StateCommand::Diff { asked, from, to } => {
            let to = to.as_ref().map_or_else(String::new, |to| format!("&to={}", to.parameter()));
            asked.show(&format!("/v1/state/diff?from={}{to}", from.parameter()), format::diff)
        }
        StateCommand::Log(args) => log::log(args),
        StateCommand::Sidecars { asked, wait, key } => {
            let response = sidecars::query(&asked.admin, key.as_deref(), None, *wait)?;
            asked.output.print(&response, |list| sidecars::table(list));
            Ok(())
        }
        StateCommand::Revert(args) => revert(args),
    }
}

fn at(args: &AtArgs) -> Result<(), Failure> {
    let query = args.at.as_ref().map_or_else(String::new, |at| format!("?at={}", at.parameter()));
    let response: Received<SharedState> = args.admin.get(&format!("/v1/state{query}"))?;
    let masked = format!("\"{MASK}\"");
    if response.items.iter().filter_map(|item| item.content.value.as_ref()).any(|text| text.contains(&masked))
    {
        note("warning: values of headers are masked for this user, so do not apply this output");
    }
    print_text(&match args.output {
        StateFormat::Json => Output::Json.format(&sorted(&response), |_| String::new()),
        StateFormat::Yaml => {
            let records: Vec<Record> = response.items.iter().filter_map(record).collect();
            format!("# revision {}\n{}", response.revision, shared_yaml(&records))
        }
    });
    Ok(())
}

fn record(item: &KeyValue) -> Option<Record> {
    let text = item.content.value.as_deref().unwrap_or_default();
    Record::from_any_key(&item.key, Bytes::copy_from_slice(text.as_bytes()))
}

fn revert(args: &RevertArgs) -> Result<(), Failure> {
    let QueryArgs { admin, output } = &args.asked;
    let revision = match &args.to {
        Target::BeforeRestore | Target::Restored => None,
        Target::Moment(moment) => Some(match moment.revision() {
            Some(revision) => revision,
            None => admin.get::<SharedState>(&format!("/v1/state?at={}", moment.parameter()))?.revision,
        }),
    };
    let request = RevertRequest {
        revision,
        before_restore: matches!(args.to, Target::BeforeRestore),
        restored: matches!(args.to, Target::Restored),
        only: args.only.clone(),
        if_revision: args.cas,
        message: args.message.clone(),
        dry_run: args.dry_run,
        force: args.force,
    };
    let send =
        |request: &RevertRequest| votes::propose::<SharedRevert>(admin, "/v1/state/revert", &sorted(request));
    if !args.dry_run {
        args.question.ask(*output, || {
            let change = send(&RevertRequest { dry_run: true, ..request.clone() })?.document.change;
            Ok(Some(change).filter(|change| args.force || !change.has_objections()))
        })?;
    }
    let response = send(&request)?;
    let applied_by = confirm(&response.change, admin, args.wait, *output);
    let enforced = ensure_enforced(applied_by.as_ref(), &AccessChange::of_change(&response.change));
    output.print(&Confirmed { response: &response, applied_by }, |_| format::revert(&response));
    votes::ensure_accepted(&response.change, args.force).and(enforced)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_parsed_as_a_revision_a_timestamp_or_a_duration_ago() {
        for (text, expected) in [("17", "17"), ("2026-01-31T14:02:00Z", "2026-01-31T14%3A02%3A00Z")] {
            assert_eq!(text.parse::<Moment>().unwrap().parameter(), expected);
        }
        assert_eq!("10m".parse(), Ok(Moment::Ago(Duration::from_secs(600))));
        let ago = Moment::Ago(Duration::from_secs(u64::MAX)).parameter();
        assert_eq!(ago, "1970-01-01T00%3A00%3A00.000Z");
        for (text, time) in [
            ("2026-01-31T14:02", "2026-01-31T14:02:00Z"),
            ("2026-01-31 14:02Z", "2026-01-31 14:02:00Z"),
            ("2026-01-31", "2026-01-31T00:00:00Z"),
        ] {
            assert_eq!(text.parse(), Ok(Moment::Absolute(time.to_owned())), "{text}");
        }
        for bad in ["", "-1", "yesterday", "14:02", "2026-13-31"] {
            assert!(bad.parse::<Moment>().is_err(), "{bad}");
        }
    }
}
