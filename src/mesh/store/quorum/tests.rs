//! Tests of the disk format, the token, and the comparison of keyspaces. `store_core` tests several servers together,
//! and tests/process/mesh/quorum.rs uses real processes.

use std::{sync::Arc, time::Duration};

use super::{Agreement, Keyspace, KeyspaceLevel, Keyspaces, PeerKeyspaces, Token, disk};
use crate::{
    backend::{self, Batch, Durability, Keys, Sealed, StorageBackend, Table},
    bodies,
};
use outrigger_store_core::{
    key::{Key, OpId},
    quorum::{
        clock::Stamp,
        hints::Hint,
        message::Message,
        record::Record,
        rules::{DiskChange, Loaded, Spec},
        session::MAX_SESSION_KEYS,
    },
};

fn backend() -> Arc<dyn StorageBackend> {
    Arc::new(Sealed::new(backend::Memory::default(), Keys::None))
}

#[test]
fn written_records_are_loaded_and_removed_ones_are_not() {
    let backend = backend();
    let key = |number: usize| Key::new(&format!("space/{number}")).unwrap();
    let stamp = Stamp { ms: 5, count: 1, writer: 9 };
    let op = OpId { client: 3, sequence: 4 };
    let record = |number: usize| Record { stamp, op, value: number.is_multiple_of(2).then(|| "v".into()) };
    let hint = Hint { to: 8, key: key(1), record: record(0), at_ms: 77 };
    let mut changes: Vec<DiskChange> =
        (0..2_500).map(|number| DiskChange::Record(key(number), Some(record(number)))).collect();
    changes.extend([
        DiskChange::Hint(4, Some(hint.clone())),
        DiskChange::Hint(5, Some(hint)),
        DiskChange::Op(op, Some((stamp, 6))),
        DiskChange::Ring(vec![1, 2, 3]),
        DiskChange::MajorityContact(44),
    ]);
    disk::store(&backend, changes.clone()).unwrap();
    disk::store(&backend, vec![DiskChange::Record(key(0), None), DiskChange::Hint(5, None)]).unwrap();
    let (Loaded(loaded), unknown) = disk::load(backend.as_ref()).unwrap();
    assert!(unknown.is_empty(), "{unknown:?}");
    changes.retain(|change| {
        !matches!(change, DiskChange::Hint(5, _)) && *change != DiskChange::Record(key(0), Some(record(0)))
    });
    assert_eq!(loaded.len(), changes.len());
    for change in changes {
        assert!(loaded.contains(&change), "{change:?}");
    }
}

#[test]
fn records_of_a_later_release_are_reported_and_all_others_are_loaded() {
    let backend = backend();
    let stamp = Stamp { ms: 5, count: 1, writer: 9 };
    let record = Record { stamp, op: OpId { client: 3, sequence: 4 }, value: Some("v".into()) };
    let mut longer = postcard::to_vec(&(1_u8, &record)).unwrap();
    longer.extend(b"and what was added");
    let mut batch = Batch::default();
    batch.put(Table::Log, b"rspace/1".to_vec(), vec![99, 1, 2]);
    batch.put(Table::Log, b"rspace/2".to_vec(), longer);
    batch.put(Table::Log, b"znew".to_vec(), vec![1]);
    backend.apply(batch, Durability::Durable).unwrap();
    let (Loaded(loaded), unknown) = disk::load(backend.as_ref()).unwrap();
    assert_eq!(loaded, [DiskChange::Record(Key::new("space/2").unwrap(), Some(record))]);
    assert_eq!(unknown, ["rspace/1", "znew"]);
}

#[test]
fn the_fuzz_seeds_are_valid_packets_and_disk_records() {
    let packet = bodies::packet(include_bytes!("../../../../tests/fuzz/seeds/store_bodies/packet")).unwrap();
    assert_eq!(packet.messages.len(), 19, "the seed must have one of each message type of the first release");
    let packet = bodies::packet(include_bytes!("../../../../tests/fuzz/seeds/store_bodies/settled")).unwrap();
    assert_eq!(packet.messages, [Message::Settled { epoch: 7, ago_ms: 5 }, Message::Ping]);
    let [.., want, answered] = bodies::Kind::ALL;
    for (kind, seed) in [
        (want, &include_bytes!("../../../../tests/fuzz/seeds/store_bodies/want")[..]),
        (answered, include_bytes!("../../../../tests/fuzz/seeds/store_bodies/answered")),
    ] {
        assert!(bodies::reread(kind, seed).is_some(), "{kind:?}");
    }
    for seed in [
        &include_bytes!("../../../../tests/fuzz/seeds/store_quorum_disk/record")[..],
        include_bytes!("../../../../tests/fuzz/seeds/store_quorum_disk/hint"),
        include_bytes!("../../../../tests/fuzz/seeds/store_quorum_disk/op"),
        include_bytes!("../../../../tests/fuzz/seeds/store_quorum_disk/ring"),
        include_bytes!("../../../../tests/fuzz/seeds/store_quorum_disk/together"),
    ] {
        let (name, value) = seed[1..].split_at(usize::from(seed[0]));
        assert!(disk::reread(name, value).is_some(), "{}", name.escape_ascii());
    }
    let input = include_bytes!("../../../../tests/fuzz/seeds/store_quorum/store_and_list");
    let first = usize::from(u16::from_le_bytes([input[1], input[2]]));
    assert_eq!(bodies::packet(&input[3..3 + first]).map(|packet| packet.messages.len()), Some(3));
}

#[test]
fn a_session_token_round_trips_and_malformed_ones_are_rejected() {
    let mut token = Token::default();
    for number in 0..2 * MAX_SESSION_KEYS as u64 {
        let stamp = Stamp { ms: u64::MAX, count: u32::MAX, writer: u64::MAX - number };
        token.0.record(&Key::new(&format!("space/{number}")).unwrap(), stamp);
    }
    let text = token.text();
    assert!(text.len() < 8 * 1024, "{}", text.len());
    assert_eq!(Token::parse(&text), Ok(token));
    assert_eq!(Token::parse(&Token::default().text()), Ok(Token::default()));
    let flipped = text.replacen('7', "8", 1);
    for wrong in ["", "0", "zz", "00", &text[2..], &text[..text.len() - 2], &flipped] {
        assert!(Token::parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn the_keyspace_digest_covers_names_levels_and_counts_but_not_timeouts() {
    let of = |spaces: &[(&str, Keyspace)]| {
        Keyspaces::new(spaces.iter().map(|(name, space)| ((*name).to_owned(), *space)).collect()).digest()
    };
    let space = Keyspace { level: KeyspaceLevel::Quorum, spec: Spec::default() };
    let long_timeout = Spec { read_timeout: Duration::from_secs(3), ..space.spec };
    let one = of(&[("a", space)]);
    assert_eq!(one, of(&[("a", Keyspace { spec: long_timeout, ..space })]));
    let with = |spec| of(&[("a", Keyspace { spec, ..space })]);
    let others = [
        of(&[]),
        of(&[("b", space)]),
        of(&[("a", space), ("b", space)]),
        of(&[("a", Keyspace { level: KeyspaceLevel::Eventual, ..space })]),
        with(Spec { replicas: 5, ..space.spec }),
        with(Spec { reads: 3, ..space.spec }),
        with(Spec { writes: 3, ..space.spec }),
    ];
    for other in others {
        assert_ne!(one, other);
    }
}

#[test]
fn a_peer_with_other_keyspaces_counts_as_a_mismatch_until_it_agrees_or_leaves() {
    let own = Keyspaces::default();
    let (same, other) = (own.digest(), own.digest() ^ 1);
    let mut agreement = Agreement::new(own);
    let peer = |id, digest| PeerKeyspaces { id, name: "node", digest };
    assert_eq!(agreement.compare([peer(1, same), peer(2, other), peer(3, other)]), 2);
    assert_eq!(agreement.compare([peer(1, same), peer(2, same), peer(3, other)]), 1);
    assert_eq!(agreement.compare([peer(1, same)]), 0);
}
