//! `outrigger raft snapshot new-key`: gives a server its first recovery key.
//!
//! The public half goes into the configuration of the server, and through no API. So only a user who can change that file
//! decides who opens the backups, and an operator cannot have the key of the root encrypted for themselves.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::{
    recovery_key::{KEEP_AWAY, KeyFile},
    setup::{SETTINGS, read_configuration, write_settings},
    variables::saved,
};
use outrigger_backup::NewKey;
use outrigger_config::{self as config, BACKUP_RECIPIENTS, Config, ProcessEnvironment, Text};
use outrigger_console::{
    admin::{AdminAddress, AdminArgs},
    exit,
    failure::{Failure, context},
    layout::Layout,
    output::note,
};
use outrigger_rt::files::{self, Existing, Mode};
use outrigger_store::StoreMode;

/// Arguments of the command.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Run it as root on the server that saves the backups. It adds the public half of the key to\n\
                        `store.backup_recipients` in the configuration of that server, which needs no restart. Keep the key\n\
                        neither on a server nor with the backups.\n\n\
                        Exit codes: 0 success, 1 failed, 2 usage error, 3 invalid configuration, 5 no configuration, 7 the\n\
                        file exists, the server has a key, or this is no server.\n\n\
                        Examples:\n  \
                        outrigger raft snapshot new-key recovery.key\n  \
                        (umask 077; ssh root@server outrigger raft snapshot new-key - >recovery.key)"
)]
pub struct NewKeyArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// The --dir of `init` or `join`. Default: the variable OUTRIGGER_DIR
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// File for the key, which must not exist, or `-` for standard output
    file: PathBuf,
}

/// Runs the command.
///
/// # Errors
/// The configuration is unchanged, and there is no file.
pub fn new_key(args: &NewKeyArgs) -> Result<(), Failure> {
    let layout = Layout::find(args.dir.as_deref());
    let config = read_configuration(&layout.file())?;
    check_needs_key(&config)?;

    let key = NewKey::generate();
    let recipient = key.recipient();
    let text = edited_configuration(&layout.file(), &config, &recipient)?;

    // The key first, or backups could be encrypted for a key that nobody has.
    let key_file = if args.file == Path::new("-") {
        let mut stdout = io::stdout();
        let written = stdout.write_all(key.expose_file().as_bytes()).and_then(|()| stdout.flush());
        written.map_err(context("cannot write the key"))?;
        None
    } else {
        Some(KeyFile::create(&key, &args.file, &layout)?)
    };
    record(&layout, &text, &recipient)?;

    if let Some(key_file) = key_file {
        key_file.keep();
        note(format!("wrote {}: only it opens a backup; {KEEP_AWAY}", args.file.display()));
    }
    note(format!(
        "added its public half to {}; to save backups on another server too, add this to its section `store`:\n  \
         backup_recipients: [{recipient}]",
        layout.file().display()
    ));
    reload(&args.admin, &config);
    Ok(())
}

fn check_needs_key(config: &Config) -> Result<(), Failure> {
    let Some(store) = config.store.as_ref().filter(|store| store.mode == StoreMode::Server) else {
        return Err(Failure::new(exit::CONFLICT, "nothing was changed: this machine is no server")
            .with_hint("run the command on the server that saves the backups"));
    };
    if !store.backup_recipients.is_empty() {
        return Err(Failure::new(exit::CONFLICT, "nothing was changed: this server has a recovery key")
            .with_hint(
                "for another one, run `age-keygen`, and add its public key to `store.backup_recipients`",
            ));
    }
    Ok(())
}

/// Returns the text of `file` with `recipient`. Comments and layout stay, so the line is inserted as text. The parser then
/// confirms that the result differs from `config` in nothing else.
fn edited_configuration(file: &Path, config: &Config, recipient: &str) -> Result<String, Failure> {
    let mut expected = config::effective_json(config);
    expected["store"]["backup_recipients"] = [recipient].as_slice().into();
    let is_as_expected = |text: &String| {
        let Ok(text) = Text::read("edited", text.as_bytes()) else { return false };
        config::load(&text, &ProcessEnvironment)
            .is_ok_and(|(new, _)| config::effective_json(&new) == expected)
    };

    // A link leads to a file that another tool manages, and that tool would undo the change.
    let text = if file.is_symlink() { String::new() } else { fs::read_to_string(file).unwrap_or_default() };
    insertions(&text, recipient).find(is_as_expected).ok_or_else(|| {
        Failure::failed(format!("nothing was changed: this command cannot edit {}", file.display())).with_hint(
            "run `age-keygen -o recovery.key`, and put the public key that it prints into `store.backup_recipients`",
        )
    })
}

/// Returns `text` with the list inserted after each place that looks like the key `store`, in YAML or JSON.
fn insertions<'a>(text: &'a str, recipient: &'a str) -> impl Iterator<Item = String> + 'a {
    let keys = text.match_indices("store:").chain(text.match_indices("\"store\":"));
    keys.filter_map(move |(at, key)| {
        let (before, after) = text.split_at(at + key.len());
        if let Some(entries) = after.trim_start().strip_prefix('{') {
            return Some(format!("{before} {{ \"backup_recipients\": [\"{recipient}\"],{entries}"));
        }

        let (rest_of_line, lines) = after.split_once('\n')?;
        let first_entry =
            lines.lines().find(|line| !line.trim().is_empty() && !line.trim().starts_with('#'))?;
        let indent = first_entry.strip_suffix(first_entry.trim_start())?;
        Some(format!("{before}{rest_of_line}\n{indent}backup_recipients: [\"{recipient}\"]\n{lines}"))
    })
}

/// Writes the configuration `text`. Either all later starts have `recipient`, or none.
fn record(layout: &Layout, text: &str, recipient: &str) -> Result<(), Failure> {
    let file = layout.file();
    let what = format!("the key is not used: cannot write {}", file.display());

    // The sidecar may be able to read the file only because everybody is.
    let is_public = fs::metadata(&file).map_err(context(&what))?.permissions().mode() & 0o004 != 0;
    let mode = if is_public { Mode::Public } else { Mode::Private };

    if !layout.state.join(SETTINGS).exists() {
        return files::replace(&file, text.as_bytes(), mode).map_err(context(&what));
    }

    // Such a sidecar writes its configuration anew at each start, from these settings.
    let old_settings = saved(layout, None)?;
    let mut settings = old_settings.clone();
    settings.common.insert(BACKUP_RECIPIENTS.to_owned(), [recipient].as_slice().into());
    write_settings(layout, &settings, Existing::Replace)?;

    files::replace(&file, text.as_bytes(), mode).map_err(|error| {
        // The first error is reported.
        let _ = write_settings(layout, &old_settings, Existing::Replace);
        context(&what)(error)
    })
}

/// Has the sidecar read the file now, so that a backup can follow at once.
fn reload(admin: &AdminArgs, config: &Config) {
    let admin = match config.admin.address.to_string().parse::<AdminAddress>() {
        Ok(address) => admin.with_address(&address),
        Err(_) => admin.clone(),
    };
    if admin.send::<Value>("POST", "/v1/reload", "").is_err() {
        note("the sidecar uses the key within a few seconds, or from its next start");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_becomes_the_first_entry_of_a_block_or_of_a_flow_mapping() {
        for (text, expected) in [
            (
                "store: # shared\n# why\n    mode: server\n",
                "store: # shared\n    backup_recipients: [\"age1\"]\n# why\n    mode: server\n",
            ),
            ("store: { mode: server }", "store: { \"backup_recipients\": [\"age1\"], mode: server }"),
            (
                r#"{"store":{"mode":"server"}}"#,
                r#"{"store": { "backup_recipients": ["age1"],"mode":"server"}}"#,
            ),
        ] {
            assert_eq!(insertions(text, "age1").collect::<Vec<_>>(), [expected]);
        }
    }
}
