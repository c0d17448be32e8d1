//! `kv get` and `kv ls`.

use std::io::{self, IsTerminal as _};

use serde_json::{Value, json};

use super::{SessionArgs, StoredValue, for_each_key, path, print_session, printable_key, write_stdout};
use outrigger_api::API;
use outrigger_console::{
    admin::AdminArgs,
    columns::{format_columns, number_cell, or_dash},
    failure::Failure,
    output::Output,
};
use outrigger_types::is_unsafe_char;

#[derive(clap::Args, Debug)]
#[command(after_help = "If the key does not exist, the exit code is 5 and standard output is empty.\n\n\
                  Examples:\n  \
                  outrigger kv get limits/web\n  \
                  outrigger kv get icon --raw > icon.png\n  \
                  outrigger kv get limits/web -o json")]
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
#[command(after_help = "Examples:\n  outrigger kv ls\n  outrigger kv ls limits/ --keys-only")]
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
    let found = args.admin.get(&path(&parameters))?;
    if args.raw || args.output == Output::Text {
        print_session(&found);
    }
    let value = StoredValue::from_response(&found)?;
    write_stdout(&match args.output {
        _ if args.raw => value.into_bytes(),
        Output::Json => format!("{found:#}\n").into_bytes(),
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

/// Lists keys.
pub(super) fn list(args: &ListArgs) -> Result<(), Failure> {
    let mut items = Vec::new();
    for_each_key(&args.admin, &args.prefix, &args.reading.parameters(), |item| {
        if args.keys_only {
            return write_stdout(format!("{}\n", printable_key(item)).as_bytes());
        }
        items.push(if args.output == Output::Json { item.clone() } else { with_preview(item) });
        Ok(())
    })?;
    let output = match args.output {
        _ if args.keys_only => String::new(),
        Output::Json => {
            format!("{:#}\n", json!({ "apiVersion": API, "kind": "KeyValueList", "items": items }))
        }
        Output::Text => format_table(&items),
    };
    write_stdout(output.as_bytes())
}

/// Shortens the value for the table: the full values of all keys may not fit into memory.
fn with_preview(item: &Value) -> Value {
    let value = or_dash(StoredValue::from_item(item).map(|value| value.preview(MAX_VALUE_WIDTH)));
    json!({
        "key": item["key"],
        "revision": item["revision"],
        "stamp": item["stamp"],
        "version": item["version"],
        "shown": value,
    })
}

/// Formats keys and the start of their values as a table.
pub(super) fn format_table(items: &[Value]) -> String {
    let row = |item: &Value| {
        let shown = item["shown"].as_str().unwrap_or_default().to_owned();
        let revision = item["stamp"].as_str().map_or_else(|| number_cell(&item["revision"]), str::to_owned);
        [printable_key(item), revision, number_cell(&item["version"]), shown]
    };
    format_columns(["KEY", "REVISION", "VERSION", "VALUE"], items.iter().map(row))
}

/// Maximum number of characters of a value in the table.
const MAX_VALUE_WIDTH: usize = 60;
