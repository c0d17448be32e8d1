//! Input and output of the state machine.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use crate::core::{
    fact::Facts,
    message::MemberInfo,
    tuning::Tuning,
    view::{MemberId, MemberState},
};

/// Initial state of a member.
#[derive(Debug)]
pub struct Setup {
    /// Its ID.
    pub id: MemberId,
    /// Its generation, greater than that of any earlier start.
    pub generation: u64,
    /// Its gossip address for other members.
    pub address: SocketAddr,
    /// Timing of the protocol.
    pub tuning: Tuning,
    /// Its facts.
    pub facts: Facts,
    /// Time of the facts by its own clock, in microseconds since 1970.
    pub published_at: u64,
    /// Whether members must prove their identity before they get requests.
    pub needs_proof: bool,
    /// Random number generator.
    pub rng: fastrand::Rng,
}

/// An output of the state machine.
#[derive(Debug, PartialEq)]
pub enum Output {
    /// A packet to encrypt and send.
    Send {
        /// The destination.
        to: SocketAddr,
        /// The packet.
        packet: Vec<u8>,
    },
    /// A connection to make.
    Call(Call),
    /// A question to all servers: have they met this member at this address? [`super::Machine::take_word`] must get the result.
    AskServers(MemberId, IpAddr),
    /// An event to log and count.
    Event(Event),
}

/// A request to exchange descriptions with a member. [`super::Machine::finish_call`] must get its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The member.
    pub member: MemberId,
    /// Where it should be.
    pub address: SocketAddr,
    /// Why it is called.
    pub purpose: Purpose,
    /// How it may be reached.
    pub route: Route,
    /// When to give up.
    pub limit: Duration,
}

/// Why a member is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It has not proved its identity or its address, or somebody wants to see its certificate.
    Proof,
    /// Gossip contradicts what it has said. All its callers ask at once, so a connection that it closes is repeated.
    Dispute,
    /// It has not answered a probe.
    Probe,
    /// It may be one of many that have died.
    RollCall,
}

/// How a member may be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Only at its address.
    Direct,
    /// Also through a server.
    Any,
}

/// The description that a member has given on a connection.
#[derive(Clone, Debug)]
pub struct Answer {
    /// What it has said.
    pub info: MemberInfo,
    /// The service in its certificate; `None` without mTLS.
    pub service: Option<Arc<str>>,
    /// The other end of the connection; `None` through a server.
    pub peer: Option<IpAddr>,
}

/// Why a call has no answer, for people.
#[derive(Clone, Debug)]
pub enum Failure {
    /// Nothing has accepted the connection.
    Unreachable(String),
    /// Any other reason.
    Other(String),
}

/// Time limit of a call that nothing urgent waits for. It allows for a connection and a handshake that each take their longest.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// An event.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The state of a member has changed.
    Member {
        /// The member.
        id: MemberId,
        /// Its new state.
        state: MemberState,
        /// The member that reported the change: the sender of the packet, or this node.
        by: MemberId,
        /// Members that suspect it, if it is suspected or dead.
        accusers: Vec<MemberId>,
    },
    /// A member has published new facts. Their age can be computed as far as the clocks agree.
    Fact {
        /// The member.
        id: MemberId,
        /// When it published them, in microseconds since 1970.
        published_at: u64,
    },
    /// A direct probe was answered after this time.
    ProbeAcked(Duration),
    /// A member that this node follows has failed its first check.
    CheckFailed {
        /// The member.
        id: MemberId,
        /// Why, for people.
        reason: String,
    },
    /// A probe failed, both directly and through other members.
    ProbeFailed(MemberId),
    /// This node was suspected and has refuted it.
    Refuted {
        /// The new incarnation.
        incarnation: u16,
    },
    /// This node was declared dead and has rejoined with a new generation.
    Rejoined {
        /// The new generation.
        generation: u64,
    },
    /// This node was paused for this long; its timeouts were extended.
    Lagged(Duration),
    /// Another process uses the ID of this node: its data directory was copied.
    DuplicateId(SocketAddr),
    /// Another process published newer facts in the name of this node, which has started a new generation.
    ForgedFacts,
    /// Most members were lost at once, or enough of them are back.
    Isolated(bool),
}
