//! The content of a decrypted packet: a SWIM message and piggybacked items. Also the full state that members exchange
//! over TCP. All parsing has size limits; a malformed packet is rejected as a whole.

use std::net::SocketAddr;

use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use super::{fact::Facts, view::MemberId};

/// Maximum number of members in one state exchange, more than a mesh may have.
pub const MAX_MEMBERS: usize = 8192;
/// The last valid generation of a member. Generations start with the time of a member's first start, in microseconds
/// since 1970, and increase by one, so that no clock set by hand or by mistake reaches this value, in the year 38504.
/// Later values must be forged, and would leave no generation to replace them, so they are rejected in all input. The
/// limit does not depend on the local clock: otherwise a member with a slow clock would reject whole packets of members
/// that accepted a later generation. A forged last generation itself remains possible; `data_dir.rs` handles it.
pub const MAX_GENERATION: u64 = 1 << 60;

/// The packet is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed packet")]
pub struct MalformedPacket;

/// The facts of a member with their version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FactRecord {
    /// The member.
    pub id: MemberId,
    /// Its generation.
    #[serde(deserialize_with = "life")]
    pub generation: u64,
    /// Increases with each change within a generation.
    pub sequence: u32,
    /// The member has left the mesh.
    pub has_left: bool,
    /// Time of the change by the member's clock, in microseconds since 1970. Only for metrics.
    pub said_at: u64,
    /// The facts.
    pub facts: Facts,
}

impl FactRecord {
    /// Whether this record replaces `other`, a record of the same member.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.generation, self.sequence) > (other.generation, other.sequence)
    }
}

/// One member suspects another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuspicionReport {
    /// The suspecting member.
    pub accuser: MemberId,
    /// The suspected member.
    pub target: MemberId,
    /// Its generation.
    #[serde(deserialize_with = "life")]
    pub generation: u64,
    /// Its incarnation.
    pub incarnation: u16,
}

/// An item that is piggybacked on a packet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// Facts of a member, spread to all members.
    Fact(FactRecord),
    /// A suspicion, spread to all members.
    SuspicionReport(SuspicionReport),
    /// For the receiver only: it is suspected (Lifeguard: buddy system).
    Suspected {
        /// Its generation.
        #[serde(deserialize_with = "life")]
        generation: u64,
        /// Its incarnation.
        incarnation: u16,
    },
    /// For the receiver only: the target of an indirect probe does not respond (Lifeguard: nack).
    Nack {
        /// The number of the probe.
        probe: u8,
    },
    /// For the receiver only: a member that it suspects has refuted this.
    Refuted {
        /// The member.
        target: MemberId,
        /// Its generation.
        #[serde(deserialize_with = "life")]
        generation: u64,
        /// Its new incarnation.
        incarnation: u16,
    },
}

/// Topic of an update. A newer one replaces an older one with the same topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// A member's facts.
    Fact(MemberId),
    /// The suspicion of one member by another.
    SuspicionReport(MemberId, MemberId),
    /// Not spread.
    Private,
}

impl Item {
    /// The topic of the item.
    pub fn topic(&self) -> Topic {
        match self {
            Self::Fact(record) => Topic::Fact(record.id),
            Self::SuspicionReport(report) => Topic::SuspicionReport(report.accuser, report.target),
            Self::Suspected { .. } | Self::Nack { .. } | Self::Refuted { .. } => Topic::Private,
        }
    }

    /// Encodes the item.
    pub fn encode(&self) -> Vec<u8> {
        // Cannot fail: the buffer is in memory, and all types are serializable.
        postcard::to_vec(self).unwrap_or_default()
    }
}

/// Creates a packet with a SWIM message, which may be empty.
#[must_use]
pub fn with_swim(swim: &[u8]) -> Vec<u8> {
    let mut packet = Vec::with_capacity(super::tuning::MAX_PACKET);
    // SWIM messages are shorter than MAX_SWIM.
    packet.extend_from_slice(&(swim.len() as u16).to_be_bytes());
    packet.extend_from_slice(swim);
    packet
}

/// Number of known variants of [`Item`]. Later releases send new variants after these.
const ITEM_KINDS: u8 = 5;
const FACT_KIND: u8 = 0;

/// Recognises an encoded [`Item::Fact`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprint {
    length: usize,
    hash: u64,
}

impl Fingerprint {
    pub(super) fn of(record: &FactRecord) -> Self {
        Self::of_bytes(&postcard::to_vec(&(FACT_KIND, record)).unwrap_or_default())
    }

    fn of_bytes(item: &[u8]) -> Self {
        Self { length: item.len(), hash: xxhash_rust::xxh64::xxh64(item, 0) }
    }
}

/// Splits a packet into the SWIM message and its items. Stops at the first item of an unknown variant, which a later
/// release has added.
///
/// # Errors
/// The packet is malformed.
pub fn decode(packet: &[u8]) -> Result<(&[u8], Vec<Item>), MalformedPacket> {
    decode_news(packet, |_| None)
}

/// Like [`decode`], but skips the facts of a member if they are the `known` ones. Each arrives a dozen times, and reading them is
/// most of the work of a packet.
pub(super) fn decode_news(
    packet: &[u8],
    known: impl Fn(MemberId) -> Option<Fingerprint>,
) -> Result<(&[u8], Vec<Item>), MalformedPacket> {
    let (length, rest) = packet.split_first_chunk::<2>().ok_or(MalformedPacket)?;
    let (swim, mut rest) =
        rest.split_at_checked(u16::from_be_bytes(*length).into()).ok_or(MalformedPacket)?;
    let mut items = Vec::new();
    while rest.first().is_some_and(|kind| *kind < ITEM_KINDS) {
        if let Ok(((FACT_KIND, id), _)) = postcard::take_from_bytes::<(u8, MemberId)>(rest)
            && let Some(fingerprint) = known(id)
            && let Some((item, left)) = rest.split_at_checked(fingerprint.length)
            && Fingerprint::of_bytes(item) == fingerprint
        {
            rest = left;
            continue;
        }
        let (item, left) = postcard::take_from_bytes(rest).map_err(|_| MalformedPacket)?;
        items.push(item);
        rest = left;
    }
    Ok((swim, items))
}

/// A packet that only tells the digest of the sender's record of trust. [`decode`] finds no item in it.
#[must_use]
pub fn with_trust_digest(digest: u64) -> Vec<u8> {
    [&TRUST_DIGEST[..], &digest.to_be_bytes()].concat()
}

/// Reads a packet of [`with_trust_digest`].
pub fn trust_digest(packet: &[u8]) -> Option<u64> {
    packet.strip_prefix(&TRUST_DIGEST)?.first_chunk().copied().map(u64::from_be_bytes)
}

/// No SWIM message, then a kind that no variant of [`Item`] may ever get.
const TRUST_DIGEST: [u8; 3] = [0, 0, 127];

/// The two ways of a packet through a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hop {
    /// The ID is that of the receiver.
    ToServer = 126,
    /// The ID is that of the sender.
    FromServer = 125,
}

/// What [`wrap`] adds to a packet.
pub const WRAPPING: usize = 11;

/// Wraps `packet` for a hop. [`decode`] finds no item in the result.
#[must_use]
pub fn wrap(hop: Hop, id: MemberId, packet: &[u8]) -> Vec<u8> {
    [&[0, 0, hop as u8], &id.0.to_be_bytes()[..], packet].concat()
}

/// Reads a packet of [`wrap`].
pub fn unwrap(hop: Hop, packet: &[u8]) -> Option<(MemberId, &[u8])> {
    let (id, inner) = packet.strip_prefix(&[0, 0, hop as u8])?.split_first_chunk()?;
    Some((MemberId(u64::from_be_bytes(*id)), inner))
}

/// State of a member in a state exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberDigest {
    /// The member.
    pub id: MemberId,
    /// Its generation.
    #[serde(deserialize_with = "life")]
    pub generation: u64,
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its incarnation.
    pub incarnation: u16,
    /// Its SWIM state.
    pub standing: SwimState,
}

/// SWIM state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwimState {
    /// It responds to probes.
    Alive,
    /// It is suspected to be dead.
    Suspect,
    /// It is dead or has left.
    Down,
}

/// The full state of a member, for a state exchange (memberlist: push/pull).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FullState {
    /// All members, including the sender.
    pub members: Vec<MemberDigest>,
    /// The facts of the members.
    pub facts: Vec<FactRecord>,
}

impl FullState {
    /// Whether the size is within the limits.
    pub fn is_within_limits(&self) -> bool {
        self.members.len() <= MAX_MEMBERS && self.facts.len() <= MAX_MEMBERS
    }
}

/// Deserializes a generation.
///
/// # Errors
/// It is later than [`MAX_GENERATION`].
pub(super) fn life<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let life = u64::deserialize(deserializer)?;
    if life <= MAX_GENERATION { Ok(life) } else { Err(D::Error::custom("invalid generation")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::fact::tests::facts;

    fn report() -> Item {
        Item::SuspicionReport(SuspicionReport {
            accuser: MemberId(1),
            target: MemberId(u64::MAX),
            generation: 7,
            incarnation: 3,
        })
    }

    #[test]
    fn only_the_known_facts_of_a_member_are_skipped() {
        let known = FactRecord {
            id: MemberId(1),
            generation: 1,
            sequence: 1,
            has_left: false,
            said_at: 0,
            facts: facts("a"),
        };
        let later = Item::Fact(FactRecord { sequence: 2, ..known.clone() });
        let items = [Item::Fact(known.clone()), report(), later.clone(), Item::Fact(known.clone())];
        let packet = [with_swim(&[]), items.iter().flat_map(Item::encode).collect()].concat();
        assert_eq!(decode_news(&packet, |_| Some(Fingerprint::of(&known))).unwrap().1, [report(), later]);
    }

    #[test]
    fn packets_read_back_as_they_were_written() {
        let items = [
            report(),
            Item::Nack { probe: 9 },
            Item::Suspected { generation: 2, incarnation: 1 },
            Item::Refuted { target: MemberId(5), generation: 2, incarnation: 1 },
        ];
        let mut packet = with_swim(b"swim");
        items.iter().for_each(|item| packet.extend(item.encode()));
        assert_eq!(decode(&packet), Ok((&b"swim"[..], items.to_vec())));
    }

    #[test]
    fn unknown_trailing_items_from_a_newer_release_are_ignored() {
        let mut packet = with_swim(b"swim");
        packet.extend(report().encode());
        packet.extend([ITEM_KINDS, 1, 2, 3]);
        assert_eq!(decode(&packet), Ok((&b"swim"[..], vec![report()])));
        assert_eq!(
            Item::Refuted { target: MemberId(5), generation: 2, incarnation: 1 }.encode()[0],
            ITEM_KINDS - 1
        );
    }

    #[test]
    fn a_truncated_packet_is_rejected() {
        let mut packet = with_swim(b"swim");
        packet.extend(report().encode());
        let whole = 6;
        for length in (0..packet.len()).filter(|length| *length != whole) {
            assert_eq!(decode(&packet[..length]), Err(MalformedPacket), "{length}");
        }
    }

    #[test]
    fn an_out_of_range_generation_is_rejected_in_every_item_and_digest() {
        let (id, incarnation) = (MemberId(5), 1);
        for (generation, is_read) in [(MAX_GENERATION, true), (MAX_GENERATION + 1, false), (u64::MAX, false)]
        {
            let facts = facts("web-1");
            let record = FactRecord { id, generation, sequence: 1, has_left: false, said_at: 0, facts };
            let items = [
                Item::Fact(record),
                Item::SuspicionReport(SuspicionReport {
                    accuser: MemberId(1),
                    target: id,
                    generation,
                    incarnation,
                }),
                Item::Suspected { generation, incarnation },
                Item::Refuted { target: id, generation, incarnation },
            ];
            for item in items {
                let packet = [with_swim(&[]), item.encode()].concat();
                assert_eq!(decode(&packet).is_ok(), is_read, "{item:?}");
            }
            let address = ([10, 0, 0, 1], 7946).into();
            let seen = MemberDigest { id, generation, address, incarnation, standing: SwimState::Alive };
            let seen = postcard::to_vec(&seen).unwrap();
            assert_eq!(postcard::from_bytes::<MemberDigest>(&seen).is_ok(), is_read, "{generation}");
        }
    }
}
