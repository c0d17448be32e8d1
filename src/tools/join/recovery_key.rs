//! The file of a new recovery key, for `outrigger init` and `outrigger raft snapshot new-key` (ADR 0096).

use std::{
    fs::{self, OpenOptions},
    io::{ErrorKind, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use outrigger_backup::NewKey;
use outrigger_console::{exit, failure::Failure, layout::Layout};

/// What the user must do with the file.
pub(super) const KEEP_AWAY: &str = "move it off this server, and never keep it with the backups";

/// A new key in its file. Dropping it before [`KeyFile::keep`] removes the file.
pub(super) struct KeyFile {
    /// The public half.
    pub(super) recipient: String,
    file: Option<PathBuf>,
}

impl KeyFile {
    /// Writes `key` in the format of `age-keygen`. The file must not exist, nor be in the directories of `layout`, which do.
    pub(super) fn create(key: &NewKey, file: &Path, layout: &Layout) -> Result<Self, Failure> {
        let name = file.display();
        let directory = std::path::absolute(file).ok().and_then(|file| file.parent()?.canonicalize().ok());
        let is_inside = |own: &PathBuf| {
            own.canonicalize().is_ok_and(|own| directory.as_ref().is_some_and(|dir| dir.starts_with(own)))
        };
        if [&layout.config, &layout.state].into_iter().any(is_inside) {
            let error = format!("the recovery key must not be among the files of the server, as {name} is");
            return Err(
                Failure::new(exit::USAGE, error).with_hint("name a file elsewhere, such as ~/recovery.key")
            );
        }

        let failed = |error: std::io::Error| match error.kind() {
            ErrorKind::AlreadyExists => {
                Failure::new(exit::CONFLICT, format!("{name} already exists; nothing was changed")).with_hint(
                    "to use a key that you have, put its public half into `store.backup_recipients`",
                )
            }
            _ => Failure::failed(format!("cannot write {name}: {error}")),
        };
        let mut open =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(file).map_err(failed)?;

        let created = Self { recipient: key.recipient(), file: Some(file.to_owned()) };
        open.write_all(key.expose_file().as_bytes()).and_then(|()| open.sync_all()).map_err(failed)?;
        Ok(created)
    }

    pub(super) fn keep(mut self) {
        self.file = None;
    }
}

impl Drop for KeyFile {
    fn drop(&mut self) {
        // The next run reports a file that stays.
        self.file.iter().for_each(|file| drop(fs::remove_file(file)));
    }
}
