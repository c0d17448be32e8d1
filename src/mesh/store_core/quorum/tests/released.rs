//! Messages of the first release in their wire format. Servers of later releases must stay compatible with them.

use serde::{Deserialize, Serialize};

use super::super::message::{Message, Packet as Now, RELEASE, Reliability, WriteRejection};
use super::*;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Packet {
    members: Vec<u64>,
    before: Vec<(Vec<u64>, u32)>,
    standing: Reliability,
    messages: Vec<Word>,
}

/// Ordered by their numbers in the format.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Word {
    Ping,
    Pong,
    Ask(u64, Key, OpId),
    Told(u64, Option<Stamp>, bool, Option<Stamp>),
    Store(u64, Key, Record),
    Stored(u64),
    Refused(u64, WriteRejection),
    Fetch(u64, Key, bool),
    Found(u64, Option<Stamp>, Option<Record>),
    List(u64, String, Option<Key>, u32),
    Listed(u64, Vec<(Key, Record)>, bool),
    Compare(u64, u64),
    Same(u64),
    Leaves(Vec<u64>),
    Range(u32, Option<Key>, Option<Key>, Vec<(Key, Stamp)>),
    Want(Vec<Key>),
    Records(Vec<(Key, Record)>),
    Collect(u64, u64, Vec<(Key, Stamp)>),
    Collected(u64, Vec<(Key, Stamp)>),
}

/// Returns `packet` as such a server parses it. It rejects a whole packet with an unknown message.
pub(super) fn as_parsed(packet: &Now) -> Now {
    let bytes = postcard::to_vec(packet).unwrap();
    let (read, rest): (Packet, _) =
        postcard::take_from_bytes(&bytes).expect("the first release must be able to parse the packet");
    assert!(rest.is_empty());
    let mut again = Now::read(&postcard::to_vec(&read).unwrap()).unwrap();
    assert_eq!(again, *packet);
    again.before.retain(|(members, _)| !members.is_empty());
    again
}

/// Returns `packet` as such a server would send it.
pub(super) fn as_sent(mut packet: Now) -> Now {
    packet.before.retain(|(members, _)| !members.is_empty());
    packet.messages.retain(|message| !matches!(message, Message::Settled { .. }));
    packet
}

fn packet(messages: Vec<Message>) -> Now {
    Now { members: vec![1, 2], before: vec![(Vec::new(), RELEASE)], standing: Reliability::Serving, messages }
}

#[test]
fn a_packet_without_a_release_number_counts_as_the_first_release() {
    let now = packet(Vec::new());
    assert_eq!((now.release(), as_sent(now).release()), (RELEASE, 1));
}

#[test]
fn additions_of_a_later_release_are_skipped_without_losing_earlier_messages() {
    let known = packet(vec![Message::Ping, Message::Stored { id: 7 }]);
    let mut longer = postcard::to_vec(&known).unwrap();
    longer.extend(b"what was added");
    assert_eq!(Now::read(&longer), Some(known.clone()));
    let mut more = packet(vec![Message::Ping, Message::Stored { id: 7 }, Message::Pong, Message::Ping]);
    let mut bytes = postcard::to_vec(&more).unwrap();
    let at = bytes.len() - 2;
    // An unknown message of a later release.
    bytes[at] = 120;
    more.messages.truncate(2);
    assert_eq!(Now::read(&bytes), Some(more));
    assert_eq!(Now::read(&bytes[..3]), None);
}
