//! The files of a server in a backup: their format and encryption, how they are collected, and how they are put back. The commands are in
//! `raft/snapshot`, and the store has a format of its own.

mod collect;
mod encryption;
mod format;
mod owner;
mod relocate;
#[cfg(test)]
mod tests;
mod unpack;

pub use self::format::{Content, Entry, FormatError, Root, ServerFiles, join, split};
pub(crate) use self::{
    collect::{CollectError, Collected, collect},
    encryption::{ENCRYPTED, Recipients, RecoveryKey},
    unpack::Unpacked,
};
