//! `kv export` and `kv import`: keys as JSON lines, `{"key": ..., "value": ...}` or with `value_base64`.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Read as _, Write as _},
};

use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::Value;

use super::{
    ConsistencyArgs, StoredValue,
    copy::{ExtraKeys, copy},
    encode_value, for_each_key, is_stamp, json_line,
};
use outrigger_api::store::{EncodedValue, KeyValue, WriteReport};
use outrigger_console::{
    admin::{AdminAddress, AdminArgs, AdminError, printable},
    failure::{Failure, context},
    input::prompted_stdin,
    output::print_text,
};
use outrigger_types::{counted, decode_text};

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Keys are read in pages. A key that changes during the export is printed as it was when its page\n\
                  was read. Keys with a lease are printed with the ID of the lease; `kv import` skips them.\n\n\
                  Examples:\n  \
                  outrigger kv export > store.jsonl\n  \
                  outrigger kv export web/ | outrigger kv import -a other:15000"
)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    reading: ConsistencyArgs,
    /// Prefix of the keys
    #[arg(default_value = "")]
    prefix: String,
}

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Puts the keys one by one and overwrites existing values. Stops at the first error; the command\n\
                  can be repeated. Keys with a lease are skipped, because their lease does not exist in this store.\n\n\
                  With --from, only keys that differ are put; then both stores are read again and compared. The\n\
                  command can be repeated. Keys that change during the import are not overwritten with older\n\
                  values.\n\n\
                  Examples:\n  \
                  outrigger kv import store.jsonl\n  \
                  outrigger kv import < store.jsonl\n  \
                  outrigger kv import --from 10.0.0.1:15000 -a 10.0.0.9:15000 --delete"
)]
pub(crate) struct ImportArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// File with one JSON document per line, `-` for standard input
    #[arg(default_value = "-", conflicts_with = "from")]
    file: String,
    /// Admin API of a sidecar (same format as --admin) whose store is imported instead of a file
    #[arg(long, value_name = "URL")]
    from: Option<AdminAddress>,
    /// With --from: prefix of the keys
    #[arg(long, value_name = "PREFIX", requires = "from", default_value = "")]
    prefix: String,
    /// With --from: remove keys that the other store does not have
    #[arg(long, requires = "from")]
    delete: bool,
}

/// Exports all keys.
pub(super) fn export(args: &ExportArgs) -> Result<(), Failure> {
    let mut stdout = BufWriter::new(io::stdout().lock());
    let read_params: Vec<_> = args.reading.parameter().into_iter().collect();
    for_each_key(&args.admin, &args.prefix, &read_params, |item| {
        if is_stamp(&item.key) {
            return Ok(());
        }
        writeln!(stdout, "{}", export_line(&item)).map_err(Failure::stdout_closed)
    })?;
    stdout.flush().map_err(Failure::stdout_closed)
}

/// A line of an export.
#[derive(Serialize)]
struct ExportLine<'a> {
    key: &'a str,
    #[serde(flatten)]
    content: &'a EncodedValue,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<u64>,
}

/// Returns the exported form of a key.
pub(super) fn export_line(item: &KeyValue) -> String {
    json_line(&ExportLine { key: &item.key, content: &item.content, lease: item.lease() })
}

/// A line of an import, as the user wrote it: its fields may have any type.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ImportLine {
    key: Value,
    value: Value,
    value_base64: Value,
    lease: Option<IgnoredAny>,
    #[serde(flatten)]
    unknown: BTreeMap<String, IgnoredAny>,
}

/// The body that sets an imported key.
#[derive(Serialize)]
pub(super) struct ImportedKey {
    /// As in the line; the sidecar checks it.
    key: Value,
    #[serde(flatten)]
    content: EncodedValue,
}

/// Imports keys from a file or from another store.
pub(super) fn import(args: &ImportArgs) -> Result<(), Failure> {
    if let Some(from) = &args.from {
        let extra_keys = if args.delete { ExtraKeys::Delete } else { ExtraKeys::Keep };
        return copy(&args.admin.with_address(from), &args.admin, &args.prefix, extra_keys);
    }
    let mut source: Box<dyn BufRead> = match args.file.as_str() {
        "-" => Box::new(prompted_stdin("reading from standard input").lock()),
        file => Box::new(BufReader::new(File::open(file).map_err(context(format!("cannot read {file}")))?)),
    };
    let mut counts = Imported::default();
    let result = put_all(&mut *source, &mut counts, |body| {
        args.admin.send::<WriteReport>("PUT", "/v1/kv", json_line(body)).map(drop)
    });
    print_text(&format!("{}\n", counts.summary()));
    result
}

/// Result of an import.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Imported {
    pub(super) put: usize,
    /// Number of keys that were skipped because they have a lease.
    pub(super) leased: usize,
}

impl Imported {
    pub(super) fn summary(&self) -> String {
        let keys = counted(self.put, "key");
        match self.leased {
            0 => format!("{keys} imported"),
            leased => format!("{keys} imported, {leased} with a lease skipped"),
        }
    }
}

/// Passes each line to `put` until one fails, and counts them in `counts`.
pub(super) fn put_all(
    source: &mut dyn BufRead,
    counts: &mut Imported,
    mut put: impl FnMut(&ImportedKey) -> Result<(), AdminError>,
) -> Result<(), Failure> {
    for number in 1_usize.. {
        let failed = |what: String| Failure::failed(format!("line {number}: {what}"));
        let Some(text) = read_line(source).map_err(failed)? else { break };
        if text.iter().all(u8::is_ascii_whitespace) {
            continue;
        }
        match parse_line(&text).map_err(failed)? {
            Some(body) => {
                put(&body)
                    .map_err(|error| Failure::new(error.exit_code(), format!("line {number}: {error}")))?;
                counts.put += 1;
            }
            None => counts.leased += 1,
        }
    }
    Ok(())
}

/// Reads the next line; `None` at the end of the file.
fn read_line(source: &mut dyn BufRead) -> Result<Option<Vec<u8>>, String> {
    let mut text = Vec::new();
    let read = source.take(MAX_LINE + 1).read_until(b'\n', &mut text);
    match read.map_err(|error| format!("cannot read the line: {error}"))? {
        0 => Ok(None),
        length if length as u64 > MAX_LINE => {
            Err("the line is longer than the maximum size of a key and a value".to_owned())
        }
        _ => Ok(Some(text)),
    }
}

/// Parses a line; `None` if the key has a lease.
fn parse_line(line: &[u8]) -> Result<Option<ImportedKey>, String> {
    let expected = "expected {\"key\": ..., \"value\" or \"value_base64\": ...}";
    let text = decode_text(line).map_err(|_| format!("{expected}: not UTF-8 text"))?;
    let parsed: Value = serde_json::from_str(&text).map_err(|error| format!("{expected}: {error}"))?;
    let parsed = ImportLine::deserialize(parsed).map_err(|_| expected)?;
    if parsed.lease.is_some() {
        return Ok(None);
    }
    // Accept only the fields that `kv export` writes: a line must not contain a condition or a misspelled field.
    if let Some(name) = parsed.unknown.keys().next() {
        return Err(format!("{expected}, unexpected field `{}`", printable(name)));
    }
    let string = |field: &Value| field.as_str().map(str::to_owned);
    let content = EncodedValue { value: string(&parsed.value), value_base64: string(&parsed.value_base64) };
    let bytes = StoredValue::from_item(&content).ok_or(expected)?.into_bytes();
    Ok(Some(ImportedKey { key: parsed.key, content: encode_value(&bytes) }))
}

/// Maximum length of a line: a value that is escaped to six times its size, and its key.
const MAX_LINE: u64 = 4 << 20;
