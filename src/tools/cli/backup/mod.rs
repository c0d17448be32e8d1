//! The files of a server in a backup: their format, how they are collected, and how they are put back. The commands are in
//! `raft/snapshot`, and the store has a format of its own.

mod collect;
mod format;
mod owner;
mod relocate;
#[cfg(test)]
mod tests;
mod unpack;

pub use self::format::{Content, Entry, FormatError, Root, ServerFiles, join, split};
pub use outrigger_backup::{Recipients, RecoveryKey};

pub(crate) use self::{
    collect::{CollectError, Collected, collect, store_directory},
    unpack::Unpacked,
};
