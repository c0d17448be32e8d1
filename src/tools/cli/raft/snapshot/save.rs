//! `outrigger raft snapshot save`: gets the store from the admin API, and the files of the server from this machine. So the API
//! never hands out a key, and a backup has only what its user can read anyway.
//!
//! Exit code 0 means that the file is written, is encrypted, and has all that was asked for. Otherwise there is no file.

use std::{
    fs::{self, OpenOptions},
    io::{self, IsTerminal as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;

use crate::backup::{self, CollectError, Collected};
use outrigger_api::store::{OMITTED_ENTRIES, StoreStatus};
use outrigger_backup::{ENCRYPTED, NEW_KEY_COMMAND, NewKey, RecipientError, Recipients, RecoveryKey};
use outrigger_config::BACKUP_RECIPIENTS;
use outrigger_console::{
    admin::{AdminArgs, AdminError, Download},
    exit,
    failure::{Failure, context},
    layout::Layout,
    output::{note, print_text},
};
use outrigger_join::history;
use outrigger_store::{Archive, MAX_SNAPSHOT, backups::EVENT_KEY, events::Action};
use outrigger_types::counted;

#[derive(clap::Args, Debug)]
#[command(after_help = "Run it on a server, as root. On another machine, only --store-only works.\n\n\
                  The file is encrypted in the age format, for the public keys in `store.backup_recipients` of the\n\
                  sidecar. `outrigger raft snapshot new-key FILE` creates the first one.\n\n\
                  Exit codes: 0 success, 1 failed or incomplete, 2 usage error, 4 cannot reach the sidecar, 6 access\n\
                  denied, 7 the server has no recovery key.\n\n\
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
    /// Leave out the files and keys of the server; the result cannot bring back a lost server
    #[arg(long)]
    store_only: bool,
    /// Accept a backup without the keys outside the sidecar's directories, or without the idempotency records of other services
    #[arg(long)]
    allow_incomplete: bool,
    /// Output file, which must not exist, or `-` for standard output
    file: PathBuf,
}

/// A backup that is ready to be written.
struct Encrypted {
    file: Vec<u8>,
    /// What it has, for people.
    summary: String,
    /// What a restore would miss.
    gaps: Vec<String>,
}

pub(super) fn save(args: &SaveArgs) -> Result<(), Failure> {
    if args.is_piped() && io::stdout().is_terminal() {
        return Err(Failure::new(exit::USAGE, "a backup is binary, and is not written to a terminal"));
    }
    let layout = Layout::find(args.dir.as_deref());
    let admin = match args.dir {
        Some(_) => args.admin.or_token_in(layout.operator_token()),
        None => args.admin.clone(),
    };

    let result = save_from(&admin, &layout, args);

    // Nobody may read the output of a scheduled job, so the servers must learn of a failure. The history is written through
    // the disk, which also works if the cause is the token, or a sidecar that is stopped.
    if let Err(failure) = &result
        && admin.is_local()
        && let Some(directory) = backup::store_directory(&layout)
    {
        let reason = failure.text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        history::record_in(&directory, Action::Failed, EVENT_KEY, reason);
    }
    result
}

impl SaveArgs {
    fn is_piped(&self) -> bool {
        self.file == Path::new("-")
    }

    fn path_in_api(&self) -> String {
        format!("/v1/raft/snapshot?stale={}", self.stale)
    }
}

fn save_from(admin: &AdminArgs, layout: &Layout, args: &SaveArgs) -> Result<(), Failure> {
    let recipients = recipients(admin)?;
    if args.store_only {
        return deliver(&only_store(admin, args, &recipients)?, args, &recipients);
    }

    let (backup, store_directory) = whole_server(admin, layout, args, &recipients)?;
    deliver(&backup, args, &recipients)?;
    history::record_in(&store_directory, Action::Saved, EVENT_KEY, &backup.summary);
    Ok(())
}

/// Asks the sidecar for whom its backups are encrypted.
fn recipients(admin: &AdminArgs) -> Result<Recipients, Failure> {
    let what = "nothing was saved: `store.backup_recipients` is invalid";
    let config: Value = admin.get("/v1/config")?;
    let texts: Vec<String> = match config.pointer(BACKUP_RECIPIENTS) {
        Some(list) => serde_json::from_value(list.clone()).map_err(context(what))?,
        None => Vec::new(),
    };

    Recipients::parse(&texts).map_err(|error| {
        if error != RecipientError::Missing {
            return context(what)(error);
        }
        // A key that this command made by itself would stay on the server, and be lost with it.
        let error = format!(
            "nothing was saved: a backup needs a recovery key; run `{NEW_KEY_COMMAND}` as root on the server"
        );
        Failure::new(exit::CONFLICT, error)
            .with_hint("or put the public half of a key that you have into `store.backup_recipients`")
    })
}

/// Returns the store as the sidecar has encrypted it.
fn only_store(admin: &AdminArgs, args: &SaveArgs, recipients: &Recipients) -> Result<Encrypted, Failure> {
    let download = fetch(admin, &args.path_in_api())?;
    let gaps = missing_records(&download).into_iter().collect();

    let mut file = download.file;
    // Release 0.6 sends plaintext.
    if !file.starts_with(ENCRYPTED) {
        Archive::read(&file).map_err(context(INVALID_SNAPSHOT))?;
        file = recipients.encrypt(&file).map_err(Failure::failed)?;
    }
    Ok(Encrypted { file, summary: "only the store".to_owned(), gaps })
}

/// Returns the store with the files of the server that has sent it, and the `store.data_dir` of that server.
fn whole_server(
    admin: &AdminArgs,
    layout: &Layout,
    args: &SaveArgs,
    recipients: &Recipients,
) -> Result<(Encrypted, PathBuf), Failure> {
    let download = fetch_readable(admin, args)?;
    let archive = Archive::read(&download.file).map_err(context(INVALID_SNAPSHOT))?;
    // After the store, so that the keys are not older than what they protect.
    let Collected { server, missing, skipped, store_directory } = collect(admin, layout)?;

    for path in skipped {
        note(format!("note: the backup leaves out {}, which the sidecar does not need", path.display()));
    }
    let mut gaps: Vec<String> = missing.iter().map(|path| path.display().to_string()).collect();
    gaps.extend(missing_records(&download));

    let plain = backup::join(&server, &download.file).map_err(context("nothing was saved"))?;
    let file = recipients.encrypt(&plain).map_err(Failure::failed)?;
    let summary = format!("revision {}, {}", archive.revision, counted(archive.keys, "key"));
    Ok((Encrypted { file, summary, gaps }, store_directory))
}

/// Returns the store in plaintext. On its way it is encrypted for a key that exists only in this process.
fn fetch_readable(admin: &AdminArgs, args: &SaveArgs) -> Result<Download, Failure> {
    let key = NewKey::generate();
    let mut download = match fetch(admin, &format!("{}&recipient={}", args.path_in_api(), key.recipient())) {
        Ok(download) => download,
        // Release 0.6 does not know the parameter. The package leaves such a sidecar running if a restart would cut connections.
        Err(AdminError::Rejected(400, _)) => return Ok(fetch(admin, &args.path_in_api())?),
        Err(error) => return Err(error.into()),
    };

    download.file = RecoveryKey::from(key).decrypt(&download.file).map_err(context(INVALID_SNAPSHOT))?;
    Ok(download)
}

fn fetch(admin: &AdminArgs, path: &str) -> Result<Download, AdminError> {
    admin.with_extra_timeout(SAVE_TIME).fetch(path, MAX_DOWNLOAD)
}

/// Describes the idempotency records that the sidecar has left out, if any.
fn missing_records(download: &Download) -> Option<String> {
    let count = download.header(OMITTED_ENTRIES).filter(|count| *count != "0")?;
    Some(format!("{} of other services", counted(count, "idempotency entry")))
}

/// Reads the files of the server behind `admin`, which may be one of several on this machine.
fn collect(admin: &AdminArgs, layout: &Layout) -> Result<Collected, Failure> {
    let status: StoreStatus = admin.get("/v1/raft")?;
    let id = u64::from_str_radix(&status.id, 16).map_err(context("the sidecar sent an invalid ID"))?;

    let collected = backup::collect(layout, id).or_else(|error| {
        let mut instances = Layout::instances().into_iter().map(|instance| backup::collect(&instance, id));
        instances.find(|found| !matches!(found, Err(CollectError::Elsewhere(_)))).unwrap_or(Err(error))
    });
    collected.map_err(|error| {
        Failure::failed(format!("nothing was saved: {error}")).with_hint(
            "run this as root on the server, with its --dir if it has one, and with the variables that its configuration uses; \
             --store-only saves only the store, which cannot bring back a lost server",
        )
    })
}

/// Writes the backup, unless it lacks something that the user expects.
fn deliver(backup: &Encrypted, args: &SaveArgs, recipients: &Recipients) -> Result<(), Failure> {
    let Encrypted { file, summary, gaps } = backup;
    if !gaps.is_empty() && !args.allow_incomplete {
        let error = format!("nothing was saved: the backup would lack {}", gaps.join(", "));
        return Err(Failure::failed(error).with_hint(
            "move such files into the directories of the sidecar; for idempotency entries, set `admin.operator_token` and save \
             with the token; or accept the gap with --allow-incomplete",
        ));
    }

    if args.is_piped() {
        let mut stdout = io::stdout();
        stdout.write_all(file).and_then(|()| stdout.flush()).map_err(context("cannot write the backup"))?;
        note(format!("saved {summary}"));
    } else {
        let name = args.file.display();
        write(&args.file, file).map_err(context(format!("cannot write {name}")))?;
        print_text(&format!("saved {name}: {summary}\n"));
    }

    note(format!("encrypted for {}", counted(recipients.count(), "recovery key")));
    for gap in gaps {
        note(format!("note: the backup lacks {gap}"));
    }
    Ok(())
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

const INVALID_SNAPSHOT: &str = "the sidecar sent an invalid snapshot";
/// Time for a server to serialize and send a large store, in addition to `--timeout`.
const SAVE_TIME: Duration = Duration::from_secs(60);
/// The encryption adds a header, and 16 bytes for each 64 KiB.
const MAX_DOWNLOAD: u64 = MAX_SNAPSHOT + MAX_SNAPSHOT / 1024;
