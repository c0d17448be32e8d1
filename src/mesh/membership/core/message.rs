//! Messages between members on TCP connections, apart from gossip: identity, full state, changes of the keyring, queries.
//! `connection.rs` encrypts and transfers them.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    packet::{FactRecord, FullState, MalformedPacket, MemberDigest},
    view::MemberId,
};
use outrigger_types::Credential;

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
    /// Changes the keyring of a member that knows no operator token.
    Keyring(KeyChange),
    /// Asks for a confirmation that the server's requests follow this description.
    Notice(MemberInfo, Notice),
    /// After `Hello`: keeps the connection for queries.
    OpenQueries,
    /// A query on such a connection.
    Query {
        /// Selects the subscriber.
        topic: String,
        /// Only the subscriber knows its format.
        body: Bytes,
    },
    /// Changes the keyring in the name of the operator.
    SignedKeyring(SignedKeyChange),
    /// A removal as release 0.4 orders it, which is refused. It keeps the numbers of the later variants.
    Remove,
    /// Compares the client with the server, which may have the same ID.
    Twin(Twin),
    /// Asks a server to connect this connection to the member with this gossip address.
    Relay(SocketAddr),
    /// Asks what this member has proved at its address. The response is a `Hello` with that.
    Vouch(MemberId),
    /// The same, about this address. The response is `Done` if only a later one with that ID was met there. Unknown to release 0.5.
    VouchAt(MemberId, IpAddr),
}

impl SyncRequest {
    /// The client's description, if the request has one.
    pub fn description(&self) -> Option<&MemberInfo> {
        match self {
            Self::Hello(info)
            | Self::Compare { card: info, .. }
            | Self::Everything(info, _)
            | Self::Notice(info, _) => Some(info),
            Self::Keyring(_)
            | Self::OpenQueries
            | Self::Query { .. }
            | Self::SignedKeyring(_)
            | Self::Remove
            | Self::Twin(_)
            | Self::Relay(_)
            | Self::Vouch(_)
            | Self::VouchAt(..) => None,
        }
    }
}

/// A process, as it describes itself to another one with the same member ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Twin {
    /// Its member ID.
    pub id: MemberId,
    /// Its current generation.
    #[serde(deserialize_with = "super::packet::life")]
    pub generation: u64,
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its first generation, and a random number. A copy of a data directory starts after the generation that is stored
    /// there, so it is the later one whatever its clock says. A restored server that members follow divides its
    /// generation, which is a time since 1970, by its epoch plus one. It thus comes before the servers of earlier epochs, also
    /// for release 0.5.
    pub start: (u64, u32),
    /// Whether it has given way to another process.
    pub is_copy: bool,
    /// Whether any member has admitted it.
    pub was_admitted: bool,
}

/// A change of the keyring that the operator has signed for one member, for a short time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedKeyChange {
    /// The change.
    pub change: KeyChange,
    at_ms: u64,
    signature: Vec<u8>,
}

impl SignedKeyChange {
    /// Signs `change` for the member `to`; `None` if `credential` is not that of an operator.
    pub fn new(change: KeyChange, to: MemberId, credential: &Credential, now_ms: u64) -> Option<Self> {
        let signature = credential.endorse(&Self::signed_bytes(&change, to, now_ms))?;
        Some(Self { change, at_ms: now_ms, signature })
    }

    /// The signature, what it must have signed at the member `own`, and when.
    pub fn signed_for(&self, own: MemberId) -> (&[u8], Vec<u8>, u64) {
        (&self.signature, Self::signed_bytes(&self.change, own, self.at_ms), self.at_ms)
    }

    fn signed_bytes(change: &KeyChange, to: MemberId, at_ms: u64) -> Vec<u8> {
        encode(&("outrigger keyring", change, to, at_ms))
    }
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
    /// Rejected: a removal has replaced the client's gossip key. Only from release 0.5, which adds data that is not read.
    KeyReplaced,
    /// The server has the client's ID.
    Twin(Twin),
}

/// Encodes a message.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    // Cannot fail: the buffer is in memory, and all types are serializable.
    postcard::to_vec(message).unwrap_or_default()
}

/// Decodes a message. Memory use is proportional to the length of `message`, whatever lengths it contains.
///
/// # Errors
/// The message is malformed, or contains invalid facts.
pub fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T, MalformedPacket> {
    postcard::from_bytes(message).map_err(|_| MalformedPacket)
}
