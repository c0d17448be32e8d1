//! Parses messages between nodes like the running code does, for tests of the decoders with arbitrary bytes. Calls
//! themselves are parsed where they are handled.

use std::fmt;

use serde::{Serialize, de::DeserializeOwned};

use super::{
    Command, Outcome,
    commit_freshness::CommitFreshness,
    core::bootstrap::Message,
    protocol::{self, Query, QueryResult, StoreReply},
    quorum::{
        self,
        core::{
            message::Packet,
            rules::{Level, Want},
        },
    },
    raft,
};

/// A kind of message: its name, and a function that parses a body and serializes it again.
#[derive(Clone, Copy)]
pub struct Kind(&'static str, fn(&[u8]) -> Option<Vec<u8>>);

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 13] = [
        Self("command", again::<Command>),
        Self("result of a command", again::<StoreReply<Outcome>>),
        Self("query", again::<(Query, super::Level)>),
        Self("result of a query", again::<StoreReply<QueryResult>>),
        Self("bootstrap message", again::<Message>),
        Self("freshness of a replica", again::<StoreReply<CommitFreshness>>),
        Self("entries of the log", |body| raft::read_append(body).as_ref().map(write)),
        Self("vote request", again::<raft::Ballot>),
        Self("part of a snapshot", again::<raft::Part>),
        Self("leadership transfer", again::<raft::Handover>),
        Self("packet between servers of the leaderless tier", |body| packet(body).as_ref().map(write)),
        Self("request to the leaderless tier", again::<(Want, Level)>),
        Self("response of the leaderless tier", again::<quorum::core::rules::QuorumReply>),
    ];
}

impl fmt::Debug for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0)
    }
}

/// Parses `body` and serializes it again; `None` if it is not valid for this kind.
pub fn reread(Kind(_, again): Kind, body: &[u8]) -> Option<Vec<u8>> {
    again(body)
}

fn again<T: Serialize + DeserializeOwned>(body: &[u8]) -> Option<Vec<u8>> {
    protocol::read::<T>(body).as_ref().map(write)
}

fn write<T: Serialize>(what: &T) -> Vec<u8> {
    protocol::write(what).to_vec()
}

/// Splits `bytes` into the first command and the rest.
#[must_use]
pub fn take_command(bytes: &[u8]) -> Option<(Command, &[u8])> {
    postcard::take_from_bytes(bytes).ok()
}

/// Parses a bootstrap message and serializes it again.
pub fn founding(body: &[u8]) -> Option<Message> {
    protocol::read(body)
}

/// Parses a packet of the leaderless tier and serializes it again.
pub fn packet(body: &[u8]) -> Option<Packet> {
    Packet::read(body)
}

/// Parses a disk record of the leaderless tier and serializes it again; `None` if it is not valid.
pub fn reread_record(name: &[u8], value: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    quorum::reread(name, value)
}
