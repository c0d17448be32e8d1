//! Validates a whole SWIM message before the engine processes it. Otherwise the engine could apply the first part of a
//! message whose rest is malformed.

use foca::{Header, Message};

use super::identity::Identity;
use crate::core::{packet::MalformedPacket, tuning::MAX_SWIM};

/// The content of a message.
#[derive(Debug)]
pub(super) struct ParsedMessage {
    pub(super) header: Header<Identity>,
    /// Members that the message has states of, except for its sender.
    pub(super) updates: Vec<foca::Member<Identity>>,
}

/// Parses `swim` completely.
///
/// # Errors
/// The message is too long or malformed, or is followed by other data.
pub(super) fn scan(swim: &[u8]) -> Result<ParsedMessage, MalformedPacket> {
    if swim.len() > MAX_SWIM {
        return Err(MalformedPacket);
    }
    let (header, mut rest) = decode::<Header<Identity>>(swim)?;
    let mut updates = Vec::new();
    let has_members = !matches!(header.message, Message::Broadcast | Message::Announce);
    if has_members && let Some((count, mut members)) = rest.split_first_chunk::<2>() {
        for _ in 0..u16::from_be_bytes(*count) {
            let (member, left) = decode::<foca::Member<Identity>>(members)?;
            members = left;
            updates.push(member);
        }
        rest = members;
    }
    if rest.is_empty() { Ok(ParsedMessage { header, updates }) } else { Err(MalformedPacket) }
}

fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), MalformedPacket> {
    postcard::take_from_bytes(bytes).map_err(|_| MalformedPacket)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{packet::MAX_GENERATION, view::MemberId};

    fn identity(id: u64) -> Identity {
        Identity { id: MemberId(id), generation: 1, address: ([10, 0, 0, 1], 7946).into() }
    }

    /// Returns the header of a message, and the states of two members after it.
    fn message(message: Message<Identity>) -> (Vec<u8>, Vec<u8>) {
        let header = Header { src: identity(1), src_incarnation: 0, dst: identity(2), message };
        let members = [3, 4].map(|id| postcard::to_vec(&foca::Member::alive(identity(id))).unwrap());
        (postcard::to_vec(&header).unwrap(), [&[0, 2][..], &members.concat()].concat())
    }

    #[test]
    fn scanning_a_message_yields_its_sender_and_member_updates() {
        let (head, members) = message(Message::Ping(7));
        let ParsedMessage { header, updates } = scan(&[&head[..], &members].concat()).unwrap();
        assert_eq!((header.src, header.message), (identity(1), Message::Ping(7)));
        assert_eq!(updates.iter().map(|told| told.id().id).collect::<Vec<_>>(), [MemberId(3), MemberId(4)]);
        assert!(scan(&head).unwrap().updates.is_empty());
    }

    #[test]
    fn a_truncated_message_or_one_with_trailing_bytes_is_rejected() {
        let (head, members) = message(Message::Gossip);
        let whole = [&head[..], &members].concat();
        for length in (0..whole.len()).filter(|length| *length != head.len()) {
            assert!(scan(&whole[..length]).is_err(), "{length}");
        }
        for behind in [&[0][..], &[0, 0], &[1; 9], &[0; MAX_SWIM]] {
            assert!(scan(&[&whole, behind].concat()).is_err(), "{}", behind.len());
        }
    }

    #[test]
    fn an_out_of_range_generation_invalidates_the_whole_message() {
        let late = |generation| Identity { generation, ..identity(3) };
        let scanned = |src: Identity, dst, message, updates: Identity| {
            let head = postcard::to_vec(&Header { src, src_incarnation: 0, dst, message }).unwrap();
            let updates = postcard::to_vec(&foca::Member::alive(updates)).unwrap();
            scan(&[&head[..], &[0, 1], &updates].concat()).is_ok()
        };
        for (generation, is_read) in [(MAX_GENERATION, true), (MAX_GENERATION + 1, false)] {
            let (late, one) = (late(generation), identity(1));
            assert_eq!(scanned(late.clone(), one.clone(), Message::Gossip, one.clone()), is_read);
            assert_eq!(scanned(one.clone(), late.clone(), Message::Gossip, one.clone()), is_read);
            assert_eq!(scanned(one.clone(), one.clone(), Message::Gossip, late.clone()), is_read);
            let ping_req = Message::PingReq { target: late, probe_number: 1 };
            assert_eq!(scanned(one.clone(), one.clone(), ping_req, one), is_read);
        }
    }

    #[test]
    fn an_announce_message_has_only_a_header() {
        let (head, members) = message(Message::Announce);
        assert!(scan(&head).is_ok() && scan(&[head, members].concat()).is_err());
    }
}
