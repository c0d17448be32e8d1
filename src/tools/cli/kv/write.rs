//! `kv put`, `kv rm` and `kv txn`.

use std::{fs::File, time::Duration};

use serde_json::Value;

use super::{SessionArgs, StoredValue, parse_ttl, path, print_session, put_body, remove, write_stdout};
use crate::change::outcome::print_warnings;
use outrigger_api::{
    Document as _, Received,
    store::{OperationReport, Put, TransactionReport, WriteReport},
};
use outrigger_console::{
    admin::{AdminArgs, printable},
    columns::or_dash,
    exit,
    failure::{Failure, context, ensure},
    input::{prompted_stdin, read_bounded},
    output::Output,
};
use outrigger_types::decode_text;

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
                  outrigger kv put web/limits '{\"per_second\": 100}'\n  \
                  outrigger kv put web/motd @motd.txt --ttl 1h\n  \
                  date | outrigger kv put web/last-run -\n  \
                  outrigger kv put web/limits 200 --cas 17")]
pub(crate) struct PutArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Write only if the last change of the key has this revision; 0: only if the key does not exist
    #[arg(long, value_name = "REVISION")]
    cas: Option<u64>,
    #[command(flatten)]
    reading: SessionArgs,
    /// TTL of the key, from 1s to 24h; a plain number is in seconds. Default: no expiry
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Remove the key when this lease expires (see `kv lease`)
    #[arg(long, value_name = "LEASE", conflicts_with = "ttl")]
    lease: Option<u64>,
    #[command(flatten)]
    once: WriteIdArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Key to write
    key: String,
    /// Value: text, `@FILE`, or `-` for standard input; files and standard input are stored unchanged
    #[arg(allow_negative_numbers = true)]
    value: String,
}

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exits with code 5 if the key does not exist, or with --prefix if there are no matching keys.\n\n\
                  Examples:\n  \
                  outrigger kv rm web/limits\n  \
                  outrigger kv rm web/limits --cas 17\n  \
                  outrigger kv rm web/ --prefix"
)]
pub(crate) struct RmArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Remove only if the last change of the key has this revision
    #[arg(long, value_name = "REVISION")]
    cas: Option<u64>,
    /// Remove all keys that start with KEY
    #[arg(long, conflicts_with_all = ["cas", "id"])]
    prefix: bool,
    #[command(flatten)]
    reading: SessionArgs,
    #[command(flatten)]
    once: WriteIdArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Key to remove
    key: String,
}

#[derive(clap::Args, Debug)]
#[command(
    after_help = "The file contains comparisons, the operations to run if all of them hold, and the operations to\n\
                  run otherwise:\n\n  \
                  {\"if\":   [{\"key\": \"lock\", \"revision\": 0}],\n   \
                  \"then\": [{\"put\": {\"key\": \"lock\", \"value\": \"me\", \"ttl\": \"30s\"}}],\n   \
                  \"else\": [{\"get\": \"lock\"}]}\n\n\
                  Comparisons use `revision`, `created`, `version` or `value` (all 0 or empty if the key does not\n\
                  exist); `relation` is `equal`, `not_equal`, `less` or `greater`. Operations are `get`, `put`,\n\
                  `delete` and `delete_prefix`.\n\n\
                  Additional exit codes: 0 `then` was executed, 7 `else` was executed.\n\n\
                  Examples:\n  \
                  outrigger kv txn -f lock.json\n  \
                  echo '{\"then\": [{\"delete_prefix\": \"web/old/\"}]}' | outrigger kv txn -f -"
)]
pub(crate) struct TxnArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// File with the transaction in JSON, `-` for standard input
    #[arg(short, long, value_name = "FILE")]
    file: String,
    #[command(flatten)]
    once: WriteIdArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// Idempotency key of a write.
#[derive(clap::Args, Debug)]
struct WriteIdArgs {
    /// Unique ID of this write. Within 15 minutes, the same command with the same ID is executed only once, through any
    /// sidecar. Use it to retry after exit code 8
    #[arg(long, value_name = "ID", value_parser = parse_write_id)]
    id: Option<String>,
}

fn parse_write_id(text: &str) -> Result<String, &'static str> {
    let is_id =
        (1..=256).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"');
    let expected = "expected 1 to 256 visible ASCII characters without spaces and double quotes";
    if is_id { Ok(text.to_owned()) } else { Err(expected) }
}

/// Sets a key.
pub(super) fn put(args: &PutArgs) -> Result<(), Failure> {
    let body = Put {
        ttl: args.ttl.map(|ttl| humantime::format_duration(ttl).to_string()),
        lease: args.lease,
        if_revision: args.cas,
        ..put_body(&args.key, &read_value(&args.value)?)
    };
    let path = path(&args.reading.parameters());
    let written = args.admin.send_idempotent("PUT", &path, body.to_json(), args.once.id.as_deref())?;
    print_write(&written, args.output)
}

/// Removes a key.
pub(super) fn remove(args: &RmArgs) -> Result<(), Failure> {
    let read_params = args.reading.parameters();
    if args.prefix {
        return remove::remove_prefix(&args.admin, &args.key, &read_params, args.output);
    }
    let revision = args.cas.map(|revision| revision.to_string());
    let mut parameters = vec![("key", args.key.as_str())];
    parameters.extend(revision.as_deref().map(|revision| ("if_revision", revision)));
    parameters.extend(read_params);
    let removed: Received<WriteReport> =
        args.admin.send_idempotent("DELETE", &path(&parameters), "", args.once.id.as_deref())?;
    if removed.deleted == Some(Some(false)) {
        let error = format!("there is no key `{}`", printable(&args.key));
        return Err(Failure::new(exit::NOT_FOUND, error));
    }
    print_write(&removed, args.output)
}

/// Runs a transaction.
pub(super) fn transact(args: &TxnArgs) -> Result<(), Failure> {
    let bytes = read(Some(args.file.as_str()).filter(|file| *file != "-"))?;
    let text = decode_text(&bytes).map_err(context("cannot decode the transaction"))?;
    // The sidecar checks the fields: it may know more of them.
    let body: Value = serde_json::from_str(&text).map_err(context("the transaction is not valid JSON"))?;
    let response: Received<TransactionReport> =
        args.admin.send_idempotent("POST", "/v1/kv", body, args.once.id.as_deref())?;
    if args.output == Output::Text {
        print_warnings(response.warnings.as_deref(), response.pending.as_deref());
    }
    write_stdout(args.output.format(&response, |response| format_transaction(response)).as_bytes())?;
    ensure(response.held, exit::CONFLICT)
}

/// Formats the result of a transaction, one line per operation.
pub(super) fn format_transaction(response: &TransactionReport) -> String {
    let which = if response.held {
        "comparisons succeeded: `then` was executed"
    } else {
        "comparisons failed: `else` was executed"
    };
    let mut text = format!("{which}, revision {}\n", response.revision);
    text.extend(response.results.iter().map(format_operation));
    text
}

fn format_operation(result: &OperationReport) -> String {
    let removed = result.deleted().map(|keys| format!("{keys} removed"));
    let (kind, key, what) = match result {
        OperationReport::Get { get, found: Some(found) } => {
            ("get", get.as_str(), StoredValue::from_item(&found.content).map(|stored| stored.preview(1000)))
        }
        OperationReport::Get { get, found: None } => ("get", get.as_str(), Some("not found".to_owned())),
        OperationReport::Put { put } => ("put", put.as_str(), None),
        OperationReport::Delete { delete, .. } => ("delete", delete.as_str(), removed),
        OperationReport::DeletePrefix { delete_prefix, .. } => {
            ("delete_prefix", delete_prefix.as_str(), removed)
        }
        OperationReport::Unknown { .. } => ("-", "", removed),
    };
    format!("{kind} {}{}\n", printable(key), what.map_or(String::new(), |what| format!(": {what}")))
}

/// Formats the revision or stamp of a write.
fn format_revision(written: &WriteReport) -> String {
    match &written.stamp {
        Some(stamp) => format!("stamp {stamp}\n"),
        None => format!("revision {}\n", or_dash(written.revision)),
    }
}

fn print_write(written: &Received<WriteReport>, output: Output) -> Result<(), Failure> {
    if output == Output::Text {
        print_warnings(written.warnings.as_deref(), written.pending.as_deref());
        print_session(written.session.as_deref());
    }
    write_stdout(output.format(written, |written| format_revision(written)).as_bytes())
}

/// Reads the value that an argument refers to.
pub(super) fn read_value(argument: &str) -> Result<Vec<u8>, Failure> {
    match argument.strip_prefix('@') {
        _ if argument == "-" => read(None),
        Some(file) => read(Some(file)),
        None => Ok(argument.as_bytes().to_vec()),
    }
}

/// Reads a file; `None` reads standard input.
fn read(file: Option<&str>) -> Result<Vec<u8>, Failure> {
    let source = file.unwrap_or("standard input");
    let read = match file {
        Some(file) => File::open(file).and_then(|open| read_bounded(open, MAX_INPUT + 1)),
        None => read_bounded(prompted_stdin("reading from standard input"), MAX_INPUT + 1),
    };
    let bytes = read.map_err(context(format!("cannot read {source}")))?;
    if bytes.len() as u64 > MAX_INPUT {
        let max_mib = MAX_INPUT >> 20;
        let error = format!("{source} is larger than {max_mib} MiB, the maximum size of a request");
        return Err(Failure::failed(error));
    }
    Ok(bytes)
}

/// Maximum input size: the body limit of the admin API.
const MAX_INPUT: u64 = 8 << 20;
