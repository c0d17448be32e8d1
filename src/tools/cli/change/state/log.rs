//! `outrigger state log`: shows the history, or follows it for a log collector.

use std::time::Duration;

use super::format;
use crate::stdout::write_stdout;
use outrigger_api::shared::{SharedLog, SharedLogItem};
use outrigger_console::{
    admin::QueryArgs,
    failure::Failure,
    output::{Output, note},
};

#[derive(clap::Args, Debug)]
#[command(
    after_help = "The history has the changes of shared configuration, and invitations, joins, removals, certificates,\n\
                  rotations, operators, backups and restores.\n\n\
                  Examples:\n  \
                  outrigger state log -n 100\n  \
                  outrigger state log --follow -o json\n  \
                  outrigger state log --follow --after 17 -o json"
)]
pub(crate) struct LogArgs {
    #[command(flatten)]
    asked: QueryArgs,
    /// Maximum number of changes
    #[arg(short = 'n', long, default_value_t = 20, conflicts_with = "follow")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    /// Print the whole history, oldest first, and then each new change, one on each line. Goes on after an outage
    #[arg(short, long)]
    follow: bool,
    /// With --follow: start after this revision
    #[arg(long, value_name = "REVISION", requires = "follow")]
    after: Option<u64>,
}

pub(super) fn log(args: &LogArgs) -> Result<(), Failure> {
    if args.follow {
        follow(&args.asked, args.after)
    } else {
        args.asked.show(&format!("/v1/state/log?limit={}", args.limit), format::log)
    }
}

/// Prints changes until interrupted, or until standard output is closed.
fn follow(QueryArgs { admin, output }: &QueryArgs, mut after: Option<u64>) -> Result<(), Failure> {
    // An error before the first response is probably a mistake of the user.
    let (mut has_connected, mut is_disconnected) = (false, false);
    loop {
        match admin.get::<SharedLog>(&format!("/v1/state/log?limit={PAGE}&after={}", after.unwrap_or(0))) {
            Ok(SharedLog { revision, oldest, items }) => {
                (has_connected, is_disconnected) = (true, false);
                if let Some(after) = after.filter(|after| !(oldest..=revision).contains(after)) {
                    note(format!(
                        "warning: the history does not have revision {after}, as after a restore; changes before revision {oldest} \
                         may be missing"
                    ));
                }
                write_stdout(
                    items.iter().rev().map(|item| line(item, *output)).collect::<String>().as_bytes(),
                )?;
                after = Some(revision);
                if items.len() >= PAGE {
                    continue;
                }
            }
            Err(error) if has_connected && error.is_retryable() => {
                if !std::mem::replace(&mut is_disconnected, true) {
                    note(format!("warning: waiting for the history: {error}"));
                }
            }
            Err(error) => return Err(error.into()),
        }
        std::thread::sleep(INTERVAL);
    }
}

fn line(item: &SharedLogItem, output: Output) -> String {
    if output == Output::Json {
        return serde_json::to_value(item).unwrap_or_default().to_string() + "\n";
    }
    format::log_row(item).join("  ")
        + &format::detail(item).map(|text| format!("  {text}")).unwrap_or_default()
        + "\n"
}

const PAGE: usize = 1000;
const INTERVAL: Duration = Duration::from_secs(1);
