//! `outrigger keyring`: lists and changes the gossip keys on all members. Keys are read from a file or standard input,
//! never from an argument, which other users of the machine could see.

use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde_json::{Value, json};

use outrigger_console::{
    admin::{AdminArgs, QueryArgs},
    columns::{elements, format_columns, text_cell, words},
    exit,
    failure::{Failure, context, ensure},
    input::{prompted_stdin, read_bounded},
    output::{Output, note, print_text},
    secrets::{self, SecretOutput},
};
use outrigger_identity::{self as identity};
use outrigger_membership::{GossipKey, GossipKeyId};
use outrigger_types::text_enum;

/// List and rotate the keys that encrypt gossip
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "Rotate the gossip key in three steps: `install` the new key on all members, `use` it, and `rm`\n\
                  the old key. Traffic and membership are not affected. A key is identified by its mark, as shown\n\
                  by `keyring ls`.\n\n\
                  Exit codes: 0 all members succeeded, 1 at least one member failed, 2 usage error, 4 cannot\n\
                  reach the sidecar, 5 no such key, or no mesh, 6 access denied, 7 not possible in the current\n\
                  state.\n\n\
                  Examples:\n  \
                  outrigger keyring generate --out new.key\n  \
                  outrigger keyring install --file new.key\n  \
                  outrigger keyring use 1a2b3c4d\n  \
                  outrigger keyring rm 5e6f7a8b"
)]
pub(super) enum KeyringCommand {
    /// List the gossip keys by mark (fingerprint), with the number of members that have them and that encrypt with them
    Ls(QueryArgs),
    /// Generate a gossip key and print it or write it to a file
    Generate(SecretOutput),
    /// Add a gossip key on all members, so that they can decrypt with it
    Install(InstallArgs),
    /// Encrypt gossip with this key on all members; every member must already have it
    Use(MarkArgs),
    /// Remove a gossip key from all members; no member may still encrypt with it
    Rm(MarkArgs),
}

#[derive(clap::Args, Debug)]
pub(super) struct InstallArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// File with the key, 64 hexadecimal digits. Default: standard input
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

#[derive(clap::Args, Debug)]
pub(super) struct MarkArgs {
    #[command(flatten)]
    asked: QueryArgs,
    /// Mark (fingerprint) of the key, as shown by `keyring ls`
    mark: GossipKeyId,
}

/// Runs the command.
pub(super) fn keyring(command: &KeyringCommand) -> Result<(), Failure> {
    let with_mark = |MarkArgs { asked, mark }: &MarkArgs, verb| {
        send_command(&asked.admin, verb, &mark.to_string(), asked.output)
    };
    match command {
        KeyringCommand::Ls(args) => args.show("/v1/keyring", format_table),
        KeyringCommand::Generate(out) => generate(out),
        KeyringCommand::Install(args) => {
            let key = read_key(args.file.as_deref())?;
            send_command(&args.admin, Verb::Install, key.expose(), args.output)
        }
        KeyringCommand::Use(args) => with_mark(args, Verb::Use),
        KeyringCommand::Rm(args) => with_mark(args, Verb::Remove),
    }
}

fn generate(out: &SecretOutput) -> Result<(), Failure> {
    let (key, mark) = new_key().map_err(context("cannot generate a key"))?;
    print_text(&out.write(&key)?);
    note(format!("key {mark}{}", out.location_suffix()));
    Ok(())
}

/// Generates a random key; returns it as text, with its mark.
fn new_key() -> anyhow::Result<(String, GossipKeyId)> {
    let text = HEXLOWER.encode(&identity::random_bytes::<32>()?);
    let mark = GossipKeyId::of(&GossipKey::parse(&text)?);
    Ok((text, mark))
}

fn read_key(file: Option<&Path>) -> Result<GossipKey, Failure> {
    let (source, text) = match file {
        Some(file) => (file.display().to_string(), secrets::read(file, MAX_KEY)),
        None => {
            let read = read_bounded(prompted_stdin("reading the key from standard input"), MAX_KEY);
            let text = read.map_err(|error| error.to_string()).and_then(|content| secrets::decode(&content));
            ("standard input".to_owned(), text)
        }
    };
    let text = text.map_err(context(format!("cannot read the key from {source}")))?;
    GossipKey::parse(&text).map_err(context(format!("invalid key in {source}")))
}

text_enum! {
    /// Change of the keyring.
    enum Verb {
        Install = "install",
        Use = "use",
        Remove = "remove",
    }
}

/// Sends a command about a key or its mark to all members and prints which of them have executed it.
fn send_command(admin: &AdminArgs, verb: Verb, key: &str, output: Output) -> Result<(), Failure> {
    let report = admin.send("POST", "/v1/keyring", json!({ verb.as_str(): key }))?;
    output.print(&report, |report| format_report(report, verb));
    if !failures(&report).is_empty() {
        note("hint: repeat the command; it does not affect members that have already executed it");
    }
    ensure(failures(&report).is_empty(), exit::FAILED)
}

fn format_table(keys: &Value) -> String {
    let row = |key: &Value| {
        let of_all = |count: &Value| format!("{count} of {}", key["members"]);
        let primary = if key["primary"] == true { "primary" } else { "-" };
        [text_cell(&key["mark"]), primary.to_owned(), of_all(&key["holders"]), of_all(&key["sealers"])]
    };
    format_columns(["MARK", "LOCAL", "INSTALLED", "PRIMARY"], elements(&keys["items"]).iter().map(row))
}

fn format_report(report: &Value, verb: Verb) -> String {
    let (mark, done, failures) = (text_cell(&report["mark"]), elements(&report["done"]), failures(report));
    let all = done.len() + failures.len();
    let count = format!("{} of {all} members", done.len());
    let mut text = match verb {
        Verb::Install => format!("installed {mark} on {count}\n"),
        Verb::Use => format!("{count} encrypt with {mark}\n"),
        Verb::Remove => format!("removed {mark} from {count}\n"),
    };
    text.push_str(&format!("done    {}\n", words(done.iter().map(text_cell))));
    for (node, reason) in failures {
        text.push_str(&format!("FAILED  {node}: {reason}\n"));
    }
    text
}

/// Returns the members that have not executed the command, with the reasons.
fn failures(report: &Value) -> Vec<(String, String)> {
    elements(&report["failed"])
        .iter()
        .map(|one| (text_cell(&one["node"]), text_cell(&one["reason"])))
        .collect()
}

/// Maximum size of a key file, with whitespace.
const MAX_KEY: u64 = 1024;

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn keys_are_listed_with_installed_and_primary_counts() {
        let keys = json!({ "items": [
            { "mark": "1a2b3c4d", "primary": true, "holders": 5, "sealers": 4, "members": 5 },
            { "mark": "5e6f7a8b", "primary": false, "holders": 12, "sealers": 1, "members": 12 },
        ] });
        let expected = "\
MARK      LOCAL    INSTALLED  PRIMARY
1a2b3c4d  primary  5 of 5     4 of 5
5e6f7a8b  -        12 of 12   1 of 12
";
        assert_eq!(format_table(&keys), expected);
    }

    #[test]
    fn a_report_lists_the_members_that_succeeded_and_failed() {
        let mut report = json!({
            "mark": "1a2b3c4d",
            "done": ["api-1", "web-1"],
            "failed": [{ "node": "web-2", "reason": "no answer" }],
        });
        let expected =
            "installed 1a2b3c4d on 2 of 3 members\ndone    api-1,web-1\nFAILED  web-2: no answer\n";
        assert_eq!(format_report(&report, Verb::Install), expected);
        assert_eq!(failures(&report).len(), 1);
        report["failed"] = json!([]);
        assert_eq!(
            format_report(&report, Verb::Use),
            "2 of 2 members encrypt with 1a2b3c4d\ndone    api-1,web-1\n"
        );
        assert!(format_report(&report, Verb::Remove).starts_with("removed 1a2b3c4d from 2 of 2 members\n"));
    }

    #[test]
    fn generated_keys_are_distinct_and_valid() {
        let (first, second) = (new_key().unwrap().0, new_key().unwrap().0);
        assert!(first != second && GossipKey::parse(&first).is_ok(), "{first}");
    }

    #[test]
    fn a_key_is_never_an_argument() {
        let parsed =
            |arguments: &[&str]| Cli::try_parse_from([&["outrigger", "keyring"], arguments].concat());
        let key = "0f".repeat(32);
        assert!(parsed(&["install", &key]).is_err());
        assert!(parsed(&["use", &key]).is_err(), "`use` must reject a key in place of a key ID");
        assert!(parsed(&["install", "--file", "new.key"]).is_ok());
        assert!(parsed(&["rm", "1a2b3c4d"]).is_ok());
    }
}
