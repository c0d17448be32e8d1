//! `outrigger raft snapshot save`: gets the store from the admin API, and the files of the server from this machine. So the API
//! never hands out a key, and a backup has only what its user can read anyway.

use std::{
    fs::{self, OpenOptions},
    io::{self, IsTerminal as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;

use crate::backup::{self, CollectError, Collected, Recipients};
use outrigger_api::store::{OMITTED_ENTRIES, StoreStatus};
use outrigger_config::BACKUP_RECIPIENTS;
use outrigger_console::{
    admin::AdminArgs,
    exit,
    failure::{Failure, context},
    layout::Layout,
    output::{note, note_text, print_text},
};
use outrigger_store::{Archive, MAX_SNAPSHOT};
use outrigger_types::counted;

#[derive(clap::Args, Debug)]
#[command(after_help = "Run it on a server, as root. From another machine, the file has only the store.\n\n\
                  The file is encrypted in the age format for the public keys in `store.backup_recipients` of the\n\
                  sidecar. `outrigger init --recovery-key FILE` sets that up. Later, run `age-keygen -o recovery.key`\n\
                  on another machine, and add the public key that it prints to that list on each server. Keep the\n\
                  recovery key neither on a server nor with the backups.\n\n\
                  Examples:\n  \
                  outrigger raft snapshot save outrigger.backup\n  \
                  outrigger raft snapshot save - | ssh vault 'cat >outrigger.backup'")]
pub(crate) struct SaveArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// The --dir of `init` or `join`. Default: the variable OUTRIGGER_DIR
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Save the replica of the queried server, possibly stale; works without a quorum
    #[arg(long)]
    stale: bool,
    /// Leave out the files and keys of the server; release 0.4 can read the result
    #[arg(long)]
    store_only: bool,
    /// Output file, which must not exist, or `-` for standard output
    file: PathBuf,
}

pub(super) fn save(args: &SaveArgs) -> Result<(), Failure> {
    let is_piped = args.file == Path::new("-");
    if is_piped && io::stdout().is_terminal() {
        return Err(Failure::new(exit::USAGE, "a backup has secrets, and is not written to a terminal"));
    }
    let layout = Layout::find(args.dir.as_deref());
    let admin = match args.dir {
        Some(_) => args.admin.or_token_in(layout.operator_token()),
        None => args.admin.clone(),
    };
    let recipients = recipients(&admin)?;
    let path = if args.stale { "/v1/raft/snapshot?stale" } else { "/v1/raft/snapshot" };
    let download = admin.with_extra_timeout(SAVE_TIME).fetch(path, MAX_SNAPSHOT)?;
    let archive = Archive::read(&download.file).map_err(context("the sidecar sent an invalid snapshot"))?;
    // After the store, so that the keys are not older than what they protect.
    let whole = if args.store_only { None } else { with_files(&admin, &layout, &download.file)? };

    let name = args.file.display();
    let bytes = whole.as_ref().unwrap_or(&download.file);
    let encrypted = recipients.as_ref().map(|all| all.encrypt(bytes)).transpose().map_err(Failure::failed)?;
    let bytes = encrypted.as_ref().unwrap_or(bytes);
    let saved = format!("revision {}, {}\n", archive.revision, counted(archive.keys, "key"));
    if is_piped {
        io::stdout()
            .write_all(bytes)
            .and_then(|()| io::stdout().flush())
            .map_err(context("cannot write the backup"))?;
        note_text(&format!("saved {saved}"));
    } else {
        write(&args.file, bytes).map_err(context(format!("cannot write {name}")))?;
        print_text(&format!("saved {name}: {saved}"));
    }
    note(match (&recipients, &whole) {
        (Some(all), _) => format!("encrypted for {}", counted(all.len(), "recovery key")),
        (None, Some(_)) => format!(
            "the backup has all keys of this server and is not encrypted: whoever reads it controls the mesh\n{ENCRYPT}"
        ),
        (None, None) => {
            format!("the file is not encrypted, and has all rules, routes and `kv` entries\n{ENCRYPT}")
        }
    });
    if let Some(count) = download.header(OMITTED_ENTRIES).filter(|count| *count != "0") {
        let entries = counted(count, "idempotency entry");
        note_text(&format!(
            "warning: the file lacks {entries} of other services, so their requests can run \
             again after a restore\n  help: set admin.operator_token, and save with the token\n"
        ));
    }
    Ok(())
}

/// Asks the sidecar for whom its backups are encrypted. A failure never leads to a backup in plaintext.
fn recipients(admin: &AdminArgs) -> Result<Option<Recipients>, Failure> {
    let what = "nothing was saved: `store.backup_recipients` is invalid";
    let config: Value = admin.get("/v1/config")?;
    let Some(list) = config.pointer(BACKUP_RECIPIENTS) else { return Ok(None) };
    let texts: Vec<String> = serde_json::from_value(list.clone()).map_err(context(what))?;
    Recipients::parse(&texts).map_err(context(what))
}

/// Returns a backup with `store` and the files of the server that has sent it; `None`, after a note, if they are not here.
fn with_files(admin: &AdminArgs, layout: &Layout, store: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
    let status: StoreStatus = admin.get("/v1/raft")?;
    let id = u64::from_str_radix(&status.id, 16).map_err(context("the sidecar sent an invalid ID"))?;
    let collected = backup::collect(layout, id).or_else(|error| {
        let mut instances = Layout::instances().into_iter().map(|instance| backup::collect(&instance, id));
        instances.find(|found| !matches!(found, Err(CollectError::Elsewhere(_)))).unwrap_or(Err(error))
    });
    let reason = match collected {
        Ok(Collected { server, omitted }) => match backup::join(&server, store) {
            Ok(bytes) => {
                for path in omitted {
                    note(format!("warning: the backup lacks {}; copy it yourself", path.display()));
                }
                return Ok(Some(bytes));
            }
            Err(error) => error.to_string(),
        },
        Err(error) => error.to_string(),
    };
    note_text(&format!(
        "note: the file has only the store, which cannot bring back a lost server: {reason}\n  \
         help: run this as root on the server, with its --dir if it has one; or pass --store-only\n"
    ));
    Ok(None)
}

/// Writes the whole file, or none.
fn write(file: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut open = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
    let written = open.write_all(bytes).and_then(|()| open.sync_all());
    if written.is_err() {
        // Remove the incomplete file. The first error is reported.
        let _ = fs::remove_file(file);
    }
    written
}

const ENCRYPT: &str = "  help: to encrypt it, set `store.backup_recipients`; --help says how";
/// Time for a server to serialize and send a large store, in addition to `--timeout`.
const SAVE_TIME: Duration = Duration::from_secs(60);
