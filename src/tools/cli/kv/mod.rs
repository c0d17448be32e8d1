//! `outrigger kv`: reads and writes the replicated store through the admin API of a sidecar. This file has the
//! subcommands and shared code; reading, writing, watching and bulk transfer have their own files.

mod copy;
mod lease;
mod read;
mod remove;
#[cfg(test)]
mod tests;
mod transfer;
mod watch;
mod write;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::stdout::write_stdout;
use outrigger_admin::base64;
use outrigger_api::{
    Received,
    store::{EncodedValue, KeyValue, KeyValueList, Put},
};
use outrigger_console::{
    admin::{AdminArgs, percent_encode},
    failure::Failure,
    output::note,
};
use outrigger_types::{counted, sanitise_char};

/// Read and write the replicated store
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "Exit codes: 0 success, 1 failed, 2 usage error, 4 cannot reach the sidecar, 5 no such key or\n\
                  lease, or no store, 6 access denied, 7 a comparison failed, 8 timeout of the store: a write may\n\
                  have happened.\n\n\
                  A member has the keys below SERVICE/, here web/, and the prefixes that the operator has written to\n\
                  outrigger/grants/SERVICE. Servers and the operator have all keys.\n\n\
                  Examples:\n  \
                  outrigger kv put web/limits '{\"per_second\": 100}'\n  \
                  outrigger kv put web/motd @motd.txt --ttl 1h\n  \
                  outrigger kv get web/limits --consistency eventual\n  \
                  outrigger kv put web/limits 200 --cas 17\n  \
                  outrigger kv ls web/\n  \
                  outrigger kv get sessions/4711 --consistency session --session \"$TOKEN\"\n  \
                  outrigger kv watch web/\n  \
                  outrigger kv export > store.jsonl"
)]
pub(super) enum KvCommand {
    /// Print the value of a key
    Get(read::GetArgs),
    /// Set a key
    Put(write::PutArgs),
    /// Remove a key
    Rm(write::RmArgs),
    /// List keys
    Ls(read::ListArgs),
    /// Print changes until interrupted
    Watch(watch::WatchArgs),
    /// Run a transaction: compare keys, then run one of two lists of operations
    Txn(write::TxnArgs),
    /// Manage leases: grant, keep alive, revoke
    #[command(subcommand)]
    Lease(lease::LeaseCommand),
    /// Print keys and values as JSON lines
    Export(transfer::ExportArgs),
    /// Import keys from JSON lines or from another store
    Import(transfer::ImportArgs),
}

/// Runs the command.
pub(super) fn kv(command: &KvCommand) -> Result<(), Failure> {
    match command {
        KvCommand::Get(args) => read::get(args),
        KvCommand::Put(args) => write::put(args),
        KvCommand::Rm(args) => write::remove(args),
        KvCommand::Ls(args) => read::list(args),
        KvCommand::Watch(args) => watch::watch(args),
        KvCommand::Txn(args) => write::transact(args),
        KvCommand::Lease(args) => lease::lease(args),
        KvCommand::Export(args) => transfer::export(args),
        KvCommand::Import(args) => transfer::import(args),
    }
}

/// Formats a document as JSON on one line, with its keys sorted.
fn json_line(document: &impl Serialize) -> String {
    serde_json::to_value(document).unwrap_or_default().to_string()
}

/// Query parameter of the store in the admin API: name and value.
type Parameter<'a> = (&'static str, &'a str);

/// Options for reading keys.
#[derive(clap::Args, Clone, Debug)]
struct ConsistencyArgs {
    /// `strong`: latest value; `lease`: latest value if the clocks are accurate; `within:5s`: at most this old;
    /// `eventual`: value on the sidecar, possibly stale. For keyspaces in `store.keyspaces`: `quorum`, `session` or
    /// `eventual`. Default: `strong`, or the level of the keyspace
    #[arg(long, value_name = "LEVEL", value_parser = parse_level)]
    consistency: Option<String>,
}

impl ConsistencyArgs {
    fn parameter(&self) -> Option<Parameter<'_>> {
        self.consistency.as_deref().map(|level| ("level", level))
    }
}

/// Checks a consistency level, and writes its age as the admin API expects it: `within:1m30s`.
fn parse_level(text: &str) -> Result<String, String> {
    if ["strong", "lease", "quorum", "session", "eventual"].contains(&text) {
        return Ok(text.to_owned());
    }
    let age = text.strip_prefix("within:").and_then(|age| humantime::parse_duration(age).ok());
    let age =
        age.ok_or("expected strong, lease, quorum, session, eventual or within:DURATION, as within:5s")?;
    Ok(format!("within:{}", humantime::format_duration(age).to_string().replace(' ', "")))
}

/// Options for reading keys, with those for session consistency.
#[derive(clap::Args, Clone, Debug)]
struct SessionArgs {
    #[command(flatten)]
    reading: ConsistencyArgs,
    /// Session token printed by the previous call; without it, `--consistency session` starts a new session
    #[arg(long, value_name = "TOKEN")]
    session: Option<String>,
}

impl SessionArgs {
    fn parameters(&self) -> Vec<Parameter<'_>> {
        let session = self.session.as_deref().map(|session| ("session", session));
        self.reading.parameter().into_iter().chain(session).collect()
    }
}

/// Parses a TTL: `30s`, or `30` as in etcdctl and redis-cli.
fn parse_ttl(text: &str) -> Result<Duration, humantime::DurationError> {
    match text.parse() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => humantime::parse_duration(text),
    }
}

/// Prints the session token to standard error, separate from the result.
fn print_session(session: Option<&str>) {
    if let Some(session) = session {
        note(format!("session: {session}"));
    }
}

/// Returns the path of the store in the admin API with these query parameters.
fn path(parameters: &[Parameter<'_>]) -> String {
    let query: Vec<String> =
        parameters.iter().map(|(name, value)| format!("{name}={}", percent_encode(value))).collect();
    format!("/v1/kv?{}", query.join("&"))
}

/// A list whose items keep their JSON, because they are printed one by one.
#[derive(Deserialize)]
#[serde(bound = "List: Deserialize<'de>, Received<Item>: Deserialize<'de>")]
struct ReceivedList<List, Item> {
    /// The document without its items.
    #[serde(flatten)]
    list: List,
    #[serde(default = "Vec::new")]
    items: Vec<Received<Item>>,
}

/// Whether `key` describes a change in this store. It means nothing in another one, whose leader refuses it.
fn is_stamp(key: &str) -> bool {
    key.starts_with(outrigger_store::core::stamps::STAMPS_PREFIX)
}

/// Reads all keys with this prefix in pages and passes each of them to `each`. A key that changes meanwhile has the
/// value of when its page was read.
fn for_each_key(
    admin: &AdminArgs,
    prefix: &str,
    read_params: &[Parameter<'_>],
    mut each: impl FnMut(Received<KeyValue>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut after: Option<String> = None;
    loop {
        let mut parameters = vec![("prefix", prefix)];
        parameters.extend(read_params);
        parameters.extend(after.as_deref().map(|after| ("after", after)));
        let page: ReceivedList<KeyValueList, KeyValue> = admin.get(&path(&parameters))?;
        page.items.into_iter().try_for_each(&mut each)?;
        match page.list.next {
            Some(next) if after.as_ref() != Some(&next) => after = Some(next),
            _ => return Ok(()),
        }
    }
}

/// Returns the key without control characters, so that it cannot send commands to the terminal.
fn printable_key(key: &str) -> String {
    key.chars().map(sanitise_char).collect()
}

/// Value of a key, as text or as bytes.
#[derive(Debug, PartialEq, Eq)]
enum StoredValue {
    Text(String),
    Bytes(Vec<u8>),
}

impl StoredValue {
    /// Reads the value of a key or a change; `None` if there is none.
    fn from_item(item: &EncodedValue) -> Option<Self> {
        if let Some(text) = &item.value {
            return Some(Self::Text(text.clone()));
        }
        item.value_base64.as_deref().and_then(base64::decode).map(Self::Bytes)
    }

    /// Like [`StoredValue::from_item`], for a response that must have a value.
    fn from_response(item: &EncodedValue) -> Result<Self, Failure> {
        Self::from_item(item).ok_or_else(|| Failure::failed("the response has a key without a value"))
    }

    fn into_bytes(self) -> Vec<u8> {
        match self {
            Self::Text(text) => text.into_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }

    /// Formats the value for a line or column, with at most `max_chars` characters.
    fn preview(&self, max_chars: usize) -> String {
        match self {
            Self::Text(text) => {
                let mut preview: String = text.chars().take(max_chars).map(sanitise_char).collect();
                if text.chars().nth(max_chars).is_some() {
                    preview.push('…');
                }
                preview
            }
            Self::Bytes(bytes) => format!("({})", counted(bytes.len(), "byte")),
        }
    }
}

/// Encodes a value for a request body: as text if possible. Text with many escapes is sent as base64, because it would
/// exceed the size limit of the admin API.
fn encode_value(bytes: &[u8]) -> EncodedValue {
    let base64 = base64::encode(bytes);
    match std::str::from_utf8(bytes) {
        Ok(text) if Value::from(text).to_string().len() <= base64.len() + 2 + TEXT_SLACK => {
            EncodedValue { value: Some(text.to_owned()), value_base64: None }
        }
        Ok(_) | Err(_) => EncodedValue { value: None, value_base64: Some(base64) },
    }
}

/// Returns the body that sets a key, without a condition or an expiry.
fn put_body(key: &str, bytes: &[u8]) -> Put {
    let EncodedValue { value, value_base64 } = encode_value(bytes);
    Put { key: key.to_owned(), value, value_base64, ttl: None, lease: None, if_revision: None }
}

/// Text may be this many bytes longer than its base64 form, because short values are easier to read as text.
const TEXT_SLACK: usize = 4 << 10;
