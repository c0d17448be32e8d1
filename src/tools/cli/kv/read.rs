//! `kv get` and `kv ls`.

use std::io::{self, IsTerminal as _};

use serde::Serialize;

use super::{SessionArgs, StoredValue, for_each_key, path, print_session, printable_key, write_stdout};
use outrigger_api::{
    Document, Received,
    store::{KeyValue, KeyValueList},
};
use outrigger_console::{
    admin::AdminArgs,
    columns::{format_columns, or_dash},
    failure::Failure,
    output::Output,
};
use outrigger_types::is_unsafe_char;

#[derive(clap::Args, Debug)]
#[command(after_help = "If the key does not exist, the exit code is 5 and standard output is empty.\n\n\
                  Examples:\n  \
                  outrigger kv get web/limits\n  \
                  outrigger kv get web/icon --raw > icon.png\n  \
                  outrigger kv get web/limits -o json")]
pub(crate) struct GetArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    reading: SessionArgs,
    /// Print only the bytes of the value, without a newline, even if they are not text
    #[arg(long, conflicts_with = "output")]
    raw: bool,
    /// `text`: the value and a newline; `json`: the value with its metadata
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Key to read
    key: String,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  outrigger kv ls\n  outrigger kv ls web/ --keys-only")]
pub(crate) struct ListArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    reading: SessionArgs,
    /// Print only the keys, one per line
    #[arg(long, conflicts_with = "output")]
    keys_only: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// Prefix of the keys
    #[arg(default_value = "")]
    prefix: String,
}

/// Prints a value.
pub(super) fn get(args: &GetArgs) -> Result<(), Failure> {
    let parameters = [vec![("key", args.key.as_str())], args.reading.parameters()].concat();
    let found: Received<KeyValue> = args.admin.get(&path(&parameters))?;
    if args.raw || args.output == Output::Text {
        print_session(found.session.as_deref());
    }
    let value = StoredValue::from_response(&found.content)?;
    write_stdout(&match args.output {
        _ if args.raw => value.into_bytes(),
        Output::Json => Output::Json.format(&found, |_| String::new()).into_bytes(),
        Output::Text => text(value, io::stdout().is_terminal())?.into_bytes(),
    })
}

/// Formats a value with a newline. For a terminal, control characters are replaced.
pub(super) fn text(value: StoredValue, for_terminal: bool) -> Result<String, Failure> {
    let harmless = |letter: char| match letter {
        '\n' | '\t' => letter,
        other if is_unsafe_char(other) => char::REPLACEMENT_CHARACTER,
        other => other,
    };
    match value {
        StoredValue::Text(text) if for_terminal => Ok(text.chars().map(harmless).chain(['\n']).collect()),
        StoredValue::Text(text) => Ok(text + "\n"),
        StoredValue::Bytes(_) => {
            let what = "the value is not text: use `--raw` to print its bytes, or `-o json` for base64";
            Err(Failure::failed(what))
        }
    }
}

/// The keys of all pages.
#[derive(Serialize)]
struct Listing {
    items: Vec<Received<KeyValue>>,
}

impl Document for Listing {
    const KIND: Option<&'static str> = KeyValueList::KIND;
}

/// Lists keys.
pub(super) fn list(args: &ListArgs) -> Result<(), Failure> {
    let (mut items, mut rows) = (Vec::new(), Vec::new());
    for_each_key(&args.admin, &args.prefix, &args.reading.parameters(), |item| {
        match args.output {
            _ if args.keys_only => write_stdout(format!("{}\n", printable_key(&item.key)).as_bytes())?,
            Output::Json => items.push(item),
            Output::Text => rows.push(row(&item)),
        }
        Ok(())
    })?;
    let output = match args.output {
        _ if args.keys_only => String::new(),
        Output::Json => format!("{:#}\n", Listing { items }.to_json()),
        Output::Text => format_table(rows),
    };
    write_stdout(output.as_bytes())
}

/// Formats a key with the start of its value: the full values of all keys may not fit into memory.
pub(super) fn row(item: &KeyValue) -> [String; 4] {
    [
        printable_key(&item.key),
        item.stamp.clone().unwrap_or_else(|| or_dash(item.revision)),
        or_dash(item.metadata.as_ref().map(|metadata| metadata.version)),
        or_dash(StoredValue::from_item(&item.content).map(|value| value.preview(MAX_VALUE_WIDTH))),
    ]
}

/// Formats the rows of keys as a table.
pub(super) fn format_table(rows: Vec<[String; 4]>) -> String {
    format_columns(["KEY", "REVISION", "VERSION", "VALUE"], rows)
}

/// Maximum number of characters of a value in the table.
const MAX_VALUE_WIDTH: usize = 60;
