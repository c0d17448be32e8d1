//! `kv watch`: prints changes as they happen. No change is lost when the connection breaks: the next request continues
//! after the last printed revision.

use std::time::Duration;

use super::{ConsistencyArgs, ReceivedList, StoredValue, json_line, path, printable_key, write_stdout};
use outrigger_api::{
    Received,
    store::{KeyChange, KeyChangeList, KeyValueList},
};
use outrigger_console::{
    admin::{AdminArgs, printable},
    failure::Failure,
    output::Output,
};

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Prints one line per change: revision, `put` or `delete`, key, value, and author. Resumes where it\n\
                  stopped after a restart of the sidecar or a loss of the quorum. Exits with code 1 if changes were\n\
                  removed from the history before they could be printed.\n\n\
                  Examples:\n  \
                  outrigger kv watch web/\n  \
                  outrigger kv watch '' --after 17 -o json"
)]
pub(crate) struct WatchArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    reading: ConsistencyArgs,
    /// Start after this revision. Default: print only new changes
    #[arg(long, value_name = "REVISION")]
    after: Option<u64>,
    /// `text`, or `json` with one document per line
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Prefix of the keys
    prefix: String,
}

/// Prints changes until interrupted, or until standard output is closed.
pub(super) fn watch(args: &WatchArgs) -> Result<(), Failure> {
    let mut after = match args.after {
        Some(after) => after,
        None => {
            let mut parameters = vec![("prefix", &*args.prefix), ("limit", "1")];
            parameters.extend(args.reading.parameter());
            let page: KeyValueList = args.admin.get(&path(&parameters))?;
            require_revision(page.revision)?
        }
    };
    let client = args.admin.with_extra_timeout(POLL_TIMEOUT);
    // Errors before the first successful response end the command: they are probably a mistake of the user.
    let mut has_connected = args.after.is_none();
    let mut is_disconnected = false;
    loop {
        let text = after.to_string();
        let path = path(&[("watch", &args.prefix), ("after", &text), ("wait", POLL_TIMEOUT_TEXT)]);
        match client.get::<ReceivedList<KeyChangeList, KeyChange>>(&path) {
            Ok(response) => {
                (has_connected, is_disconnected) = (true, false);
                let lines = response.items.iter().map(|item| format_change(item, args.output) + "\n");
                write_stdout(lines.collect::<String>().as_bytes())?;
                after = after.max(require_revision(response.list.revision)?);
            }
            Err(error) if has_connected && error.is_retryable() => {
                if !is_disconnected {
                    let _ = Failure::from(error).report();
                }
                is_disconnected = true;
                std::thread::sleep(RETRY_DELAY);
            }
            Err(error) => return Err(error.into()),
        }
    }
}

fn require_revision(revision: Option<u64>) -> Result<u64, Failure> {
    revision
        .ok_or_else(|| Failure::failed("the response has no revision; quorum keyspaces cannot be watched"))
}

/// Formats a change.
pub(super) fn format_change(item: &Received<KeyChange>, output: Output) -> String {
    if output == Output::Json {
        return json_line(item);
    }
    let (change, key) = (printable(&item.change), printable_key(&item.key));
    let value = StoredValue::from_item(&item.content)
        .map(|stored| format!(" {}", stored.preview(MAX_VALUE_CHARS)))
        .unwrap_or_default();
    let author = item.author.as_deref().map_or_else(String::new, |who| format!("  by {}", printable(who)));
    format!("{} {change} {key}{value}{author}", item.revision)
}

/// Maximum duration of one long-polling request.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_TIMEOUT_TEXT: &str = "30s";
/// Pause before a retry.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of characters of a value in a line.
const MAX_VALUE_CHARS: usize = 1000;
