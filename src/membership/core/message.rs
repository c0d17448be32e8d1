//! Messages between members on TCP connections, apart from gossip: identity, full state, changes of the keyring, queries.
//! `connection.rs` encrypts and transfers them.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::packet::{FactRecord, FullState, MalformedPacket, MemberDigest};

/// A member's description of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// Its state.
    pub seen: MemberDigest,
    /// Its facts.
    pub record: FactRecord,
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncRequest {
    /// Exchanges descriptions.
    Hello(MemberInfo),
    /// Compares the state of both members.
    Compare {
        /// The client's description.
        card: MemberInfo,
        /// Hash of the client's state.
        digest: u64,
        /// Whether the client knows no other members yet.
        is_joining: bool,
    },
    /// Exchanges the full state.
    Everything(MemberInfo, FullState),
    /// Changes the keyring.
    Keyring(KeyChange),
    /// Asks for a confirmation that the server's requests follow this description. Unknown to releases up to 0.2.
    Notice(MemberInfo, Notice),
    /// After `Hello`: keeps the connection for queries. Unknown to releases up to 0.2.
    OpenQueries,
    /// A query on such a connection.
    Query {
        /// Selects the subscriber.
        topic: String,
        /// Only the subscriber knows its format.
        body: Bytes,
    },
}

/// Occasion of a notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Notice {
    /// The member has begun or ceased to take requests.
    Change,
    /// Its process ends, but its listeners stay open for the next one.
    Restart,
}

/// Whether a member sends requests to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Usage {
    /// It does not.
    Unused,
    /// It may: it has the endpoints of the service from its configuration or from DNS.
    Configured,
    /// It does, because of the other's facts.
    Discovered,
}

/// A change of the keyring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyChange {
    /// Add this key, given as text.
    Install(String),
    /// Encrypt with the key that has this ID.
    Use(u32),
    /// Remove the key with this ID.
    Remove(u32),
}

/// A response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncReply {
    /// The server's description.
    Hello(MemberInfo),
    /// Both states are equal.
    Same(MemberInfo),
    /// The states differ.
    Different(MemberInfo),
    /// The full state of the server.
    Everything(MemberInfo, FullState),
    /// The request was processed.
    Done,
    /// Rejected: another live member has this name.
    NameTaken {
        /// Its gossip address.
        address: SocketAddr,
    },
    /// Rejected for the given reason.
    Refused(String),
    /// The response to a notice.
    Confirmed(Usage),
    /// The response to a query.
    Answer(Bytes),
}

/// Encodes a message.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    // Cannot fail: the buffer is in memory, and all types are serializable.
    postcard::to_allocvec(message).unwrap_or_default()
}

/// Decodes a message. Memory use is proportional to the length of `message`, whatever lengths it contains.
///
/// # Errors
/// The message is malformed, or contains invalid facts.
pub fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T, MalformedPacket> {
    postcard::from_bytes(message).map_err(|_| MalformedPacket)
}
