//! `outrigger raft snapshot inspect`: reads a backup, and shows what it has.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use serde::Serialize;

use crate::backup::{self, Content, Entry, ServerFiles};
use outrigger_backup::{ARMORED, ENCRYPTED, RecoveryKey};
use outrigger_console::{
    exit,
    failure::{Failure, context},
    input::read_file_or_stdin,
    output::{Output, note},
    secrets,
};
use outrigger_store::{Archive, MAX_SNAPSHOT};
use outrigger_types::counted;

#[derive(clap::Args, Debug)]
pub(crate) struct InspectArgs {
    #[command(flatten)]
    backup: BackupArgs,
    /// Print one file of the server instead, such as operator.token
    #[arg(long, value_name = "NAME", conflicts_with = "output")]
    extract: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// A backup, and what opens it.
#[derive(clap::Args, Debug)]
pub(super) struct BackupArgs {
    /// Backup file, or `-` for standard input
    file: PathBuf,
    /// File with the key for an encrypted backup, from `raft snapshot new-key`, `init --recovery-key` or `age-keygen`
    #[arg(long, value_name = "FILE")]
    recovery_key: Option<PathBuf>,
}

/// The content of a backup file.
pub(super) struct Backup {
    pub(super) store: Archive,
    /// `None` if it has only the store.
    pub(super) server: Option<ServerFiles>,
}

/// What is shown of a backup.
#[derive(Serialize)]
pub(super) struct Summary<'a> {
    #[serde(flatten)]
    store: &'a Archive,
    /// Name of the server whose files it has.
    server: Option<&'a str>,
    /// Where those were.
    files: Vec<PathBuf>,
}

pub(super) fn inspect(args: &InspectArgs) -> Result<(), Failure> {
    let backup = Backup::read(&args.backup)?;
    let Some(name) = &args.extract else {
        args.output.print(&backup.summary(), Summary::text);
        return Ok(());
    };
    let (_, bytes) = backup.files().find(|(path, _)| path.ends_with(name)).ok_or_else(|| {
        Failure::new(exit::NOT_FOUND, format!("the backup has no file {}", name.display()))
            .with_hint("`-o json` lists its files")
    })?;
    io::stdout()
        .write_all(bytes)
        .and_then(|()| io::stdout().flush())
        .map_err(context("cannot write the result"))
}

impl Backup {
    /// Reads and verifies all of it.
    pub(super) fn read(BackupArgs { file, recovery_key }: &BackupArgs) -> Result<Self, Failure> {
        let name = file.display();
        let bytes =
            read_file_or_stdin(file, MAX_BACKUP + 1).map_err(context(format!("cannot read {name}")))?;
        if bytes.len() as u64 > MAX_BACKUP {
            return Err(Failure::failed(format!("{name} is larger than the maximum size of a backup")));
        }
        let bytes = decrypted(bytes, file, recovery_key.as_deref())?;
        let (server, store) = backup::split(&bytes).map_err(context(&name))?;
        Ok(Self { store: Archive::read(store).map_err(context(&name))?, server })
    }

    pub(super) fn summary(&self) -> Summary<'_> {
        Summary {
            store: &self.store,
            server: self.server.as_ref().map(|server| server.node.as_str()),
            files: self.files().map(|(path, _)| path).collect(),
        }
    }

    /// The regular files of the server, with their former paths.
    fn files(&self) -> impl Iterator<Item = (PathBuf, &[u8])> {
        self.server.iter().flat_map(|server| {
            let layout = server.layout();
            server.entries.iter().filter_map(move |Entry { root, path, content, .. }| match content {
                Content::File(bytes) => Some((root.within(&layout).join(path), bytes.as_slice())),
                Content::Directory | Content::Link(_) => None,
            })
        })
    }
}

/// Returns the content of the backup `file`, which has `bytes`.
fn decrypted(bytes: Vec<u8>, file: &Path, key_file: Option<&Path>) -> Result<Vec<u8>, Failure> {
    let name = file.display();
    match (bytes.starts_with(ENCRYPTED) || bytes.starts_with(ARMORED), key_file) {
        (true, Some(key_file)) => {
            let what = format!("cannot use {}", key_file.display());
            let text = secrets::read(key_file, MAX_KEY_FILE).map_err(|error| {
                context(&what)(error).with_hint(
                    "if the key is itself encrypted, pass the output of `age --decrypt FILE` instead",
                )
            })?;
            RecoveryKey::parse(&text).map_err(context(&what))?.decrypt(&bytes).map_err(context(name))
        }
        (true, None) => {
            let error = format!("nothing was changed: {name} is encrypted, and the recovery key is missing");
            Err(Failure::new(exit::USAGE, error).with_hint(
                "add --recovery-key FILE, with the file from `raft snapshot new-key`, `init --recovery-key` or `age-keygen`",
            ))
        }
        (false, Some(_)) => {
            note(format!("note: {name} is not encrypted, so the recovery key is not used"));
            Ok(bytes)
        }
        (false, None) => Ok(bytes),
    }
}

impl Summary<'_> {
    pub(super) fn text(&self) -> String {
        let Archive { cluster, store, epoch, last_index, last_term, revision, digest, .. } = self.store;
        let keys = counted(self.store.keys, "key");
        let bytes = counted(self.store.bytes, "byte");
        let taken = SystemTime::UNIX_EPOCH + Duration::from_millis(self.store.taken_ms.min(LAST_TIME_MS));
        let taken = humantime::format_rfc3339_seconds(taken);
        let server = match self.server {
            Some(node) => format!("{node}, with {}", counted(self.files.len(), "file")),
            None => "none: the file has only the store".to_owned(),
        };
        format!(
            "mesh        {cluster}\n\
             saved       {taken}\n\
             server      {server}\n\
             store       {store}, epoch {epoch}\n\
             last entry  {last_index} of term {last_term}\n\
             state       revision {revision}, {keys}, {bytes}\n\
             digest      {digest}\n"
        )
    }
}

/// The largest snapshot, and the files of a server.
const MAX_BACKUP: u64 = MAX_SNAPSHOT + (1 << 30);
/// Hundreds of keys with their comments.
const MAX_KEY_FILE: u64 = 64 << 10;
/// The end of the year 9999, after which a time cannot be formatted.
const LAST_TIME_MS: u64 = 253_402_300_799_000;
