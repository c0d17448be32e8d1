//! `outrigger raft snapshot`: saves a server in one file, inspects such files, and restores the server from them.

mod inspect;
mod restore;
mod save;

use outrigger_console::failure::Failure;

/// Back up a server and the store in one file, and restore them
#[derive(clap::Subcommand, Debug)]
pub(crate) enum SnapshotCommand {
    /// Create the recovery key for which the backups of this server are encrypted
    NewKey(outrigger_join::NewKeyArgs),
    /// Save the store and the files of this server, with all keys, in one encrypted file
    Save(save::SaveArgs),
    /// Show the contents of a backup
    Inspect(inspect::InspectArgs),
    /// Restore the store from a backup, and on an empty disk the files of the server; the sidecar must be stopped
    Restore(restore::RestoreArgs),
}

pub(super) fn snapshot(command: &SnapshotCommand) -> Result<(), Failure> {
    match command {
        SnapshotCommand::NewKey(args) => outrigger_join::new_key(args),
        SnapshotCommand::Save(args) => save::save(args),
        SnapshotCommand::Inspect(args) => inspect::inspect(args),
        SnapshotCommand::Restore(args) => restore::restore(args),
    }
}
