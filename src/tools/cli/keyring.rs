//! `outrigger keyring`: lists and changes the gossip keys on all members. Keys are read from a file or standard input,
//! never from an argument, which other users of the machine could see.

use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;

use outrigger_api::{
    Received,
    sidecar::{GossipKeyItem, GossipKeyList, KeyringChange, KeyringReport},
};
use outrigger_console::{
    admin::{AdminArgs, QueryArgs},
    columns::{cell, format_columns, wrap},
    exit,
    failure::{Failure, context, ensure},
    input::{prompted_stdin, read_bounded},
    output::{Output, note, print_text},
    secrets::{self, SecretOutput},
};
use outrigger_identity::{self as identity};
use outrigger_membership::{GossipKey, GossipKeyId};
use outrigger_types::counted;

/// List and rotate the keys that encrypt gossip
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "Rotate the gossip key in three steps: `install` the new key on all members, `use` it, and `rm`\n\
                  the old key. Traffic and membership are not affected. A key is identified by its fingerprint,\n\
                  as shown by `keyring ls`.\n\n\
                  Exit codes: 0 all members succeeded, 1 at least one member failed, 2 usage error, 4 cannot\n\
                  reach the sidecar, 5 no such key, or no mesh, 6 access denied, 7 not possible in the current\n\
                  state, 8 after `rm`: at least one member still has the key.\n\n\
                  Examples:\n  \
                  outrigger keyring generate --out new.key\n  \
                  outrigger keyring install --file new.key\n  \
                  outrigger keyring use 1a2b3c4d\n  \
                  outrigger keyring rm 5e6f7a8b"
)]
pub(super) enum KeyringCommand {
    /// List the gossip keys by fingerprint, with the number of members that have them and that encrypt with them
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
    /// Fingerprint of the key, as shown by `keyring ls`
    #[arg(value_name = "FINGERPRINT")]
    mark: GossipKeyId,
}

/// Runs the command.
pub(super) fn keyring(command: &KeyringCommand) -> Result<(), Failure> {
    let with_mark = |MarkArgs { asked, mark }: &MarkArgs, change: fn(String) -> KeyringChange| {
        send_change(&asked.admin, &change(mark.to_string()), asked.output)
    };
    match command {
        KeyringCommand::Ls(args) => args.show("/v1/keyring", format_table),
        KeyringCommand::Generate(out) => generate(out),
        KeyringCommand::Install(args) => {
            let key = read_key(args.file.as_deref())?;
            send_change(&args.admin, &KeyringChange::Install(key.expose().to_owned()), args.output)
        }
        KeyringCommand::Use(args) => with_mark(args, KeyringChange::Use),
        KeyringCommand::Rm(args) => with_mark(args, KeyringChange::Remove),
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

/// Sends a change to all members and prints which of them have executed it.
fn send_change(admin: &AdminArgs, change: &KeyringChange, output: Output) -> Result<(), Failure> {
    let body = serde_json::to_string(change).map_err(context("cannot encode the request"))?;
    let report: Received<KeyringReport> = admin.send("POST", "/v1/keyring", body)?;
    output.print(&report, |report| format_report(report, change));
    if !report.failed.is_empty() {
        note(
            "hint: repeat the command, on a server if firewalls keep members apart; it does not affect members that have already executed it",
        );
    }
    // A member that keeps the key still lets its holders in.
    let code = if matches!(change, KeyringChange::Remove(_)) { exit::TIMED_OUT } else { exit::FAILED };
    ensure(report.failed.is_empty(), code)
}

fn format_table(keys: &GossipKeyList) -> String {
    let row = |key: &GossipKeyItem| {
        let of_all = |count: usize| format!("{count} of {}", key.members);
        let primary = if key.primary { "primary" } else { "-" };
        [cell(&key.mark), primary.to_owned(), of_all(key.holders), of_all(key.sealers)]
    };
    format_columns(["FINGERPRINT", "LOCAL", "INSTALLED", "PRIMARY"], keys.items.iter().map(row))
}

fn format_report(
    KeyringReport { mark, done, failed, missed }: &KeyringReport,
    change: &KeyringChange,
) -> String {
    let mark = cell(mark);
    let count = format!("{} of {}", done.len(), counted(done.len() + failed.len() + missed.len(), "member"));
    let mut text = match change {
        KeyringChange::Install(_) => format!("installed {mark} on {count}\n"),
        KeyringChange::Use(_) => format!("{count} encrypt with {mark}\n"),
        KeyringChange::Remove(_) => format!("removed {mark} from {count}\n"),
    };
    let names = |nodes: &[String]| nodes.iter().map(cell).collect::<Vec<_>>().join(", ");
    text.push_str(&wrap("done    ", &names(done)));
    for failure in failed {
        text.push_str(&format!("FAILED  {}: {}\n", cell(&failure.node), cell(&failure.reason)));
    }
    if !missed.is_empty() {
        let effect = match change {
            KeyringChange::Install(_) => "install the key again after a return, before you use it",
            KeyringChange::Use(_) | KeyringChange::Remove(_) => {
                "locked out; before a restart there, put the current key into `mesh.gossip_key` and delete \
                 `keyring` in `mesh.data_dir`"
            }
        };
        text.push_str(&wrap("MISSED  ", &format!("{} (dead or left): {effect}", names(missed))));
    }
    text
}

/// Maximum size of a key file, with whitespace.
const MAX_KEY: u64 = 1024;

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use serde_json::{from_value, json};

    use super::*;
    use crate::Cli;

    #[test]
    fn keys_are_listed_with_installed_and_primary_counts() {
        let keys = json!({ "items": [
            { "mark": "1a2b3c4d", "primary": true, "holders": 5, "sealers": 4, "members": 5 },
            { "mark": "5e6f7a8b", "primary": false, "holders": 12, "sealers": 1, "members": 12 },
        ] });
        let expected = "\
FINGERPRINT  LOCAL    INSTALLED  PRIMARY
1a2b3c4d     primary  5 of 5     4 of 5
5e6f7a8b     -        12 of 12   1 of 12
";
        assert_eq!(format_table(&from_value(keys).unwrap()), expected);
    }

    #[test]
    fn a_report_lists_the_members_that_succeeded_and_failed() {
        let mut report: KeyringReport = from_value(json!({
            "mark": "1a2b3c4d",
            "done": ["api-1", "web-1"],
            "failed": [{ "node": "web-2", "reason": "no answer" }],
        }))
        .unwrap();
        let expected =
            "installed 1a2b3c4d on 2 of 3 members\ndone    api-1, web-1\nFAILED  web-2: no answer\n";
        assert_eq!(format_report(&report, &KeyringChange::Install(String::new())), expected);
        assert_eq!(report.failed.len(), 1);
        report.failed.clear();
        assert_eq!(
            format_report(&report, &KeyringChange::Use(String::new())),
            "2 of 2 members encrypt with 1a2b3c4d\ndone    api-1, web-1\n"
        );
        assert!(
            format_report(&report, &KeyringChange::Remove(String::new()))
                .starts_with("removed 1a2b3c4d from 2 of 2 members\n")
        );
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

    #[test]
    fn a_member_that_is_locked_out_is_counted_and_named() {
        let report =
            from_value(json!({ "mark": "1a2b3c4d", "done": ["web-1"], "missed": ["pay-2"] })).unwrap();
        let text = format_report(&report, &KeyringChange::Use(String::new()));
        assert!(
            text.starts_with("1 of 2 members") && text.contains("pay-2 (dead or left): locked out"),
            "{text}"
        );
    }
}
