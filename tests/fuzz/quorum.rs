//! Properties of the leaderless tier of the store: messages between its servers, records on disk, and session tokens of
//! clients.

use std::{collections::BTreeMap, time::Duration};

use outrigger::{
    store::{
        Token, bodies,
        core::key::Key,
        quorum_core::{
            clock::MAX_AHEAD_MS,
            machine::Machine,
            record::Record,
            rules::{
                DiskChange, Input, Level, Loaded, Now, Output, QuorumRequest, Reachability, Rules, Specs,
            },
        },
    },
    types::Mono,
};

/// Maximum messages that a server sends after one input: one to each other server, and a response.
const MAX_SENT: usize = 16;

/// Passes messages of other servers to a server that also executes reads. Each has its sender and length in front. The
/// server keeps running, sends at most one message to each other server, stores nothing from the future, and its disk
/// has the same content as its state.
pub(crate) fn store_quorum(input: &[u8]) {
    let mut now = Now { mono: Mono::ZERO.after(Duration::from_secs(1)), wall_ms: 1 << 40 };
    let new = |loaded, now| Machine::new(1, 9, Rules::default(), Specs::new(), loaded, now);
    let mut machine = new(Loaded::default(), now);
    let mut disk = BTreeMap::new();
    machine.handle(Input::Peers([1, 2, 3].map(|node| (node, Reachability::Reachable)).to_vec()), now);
    settle(&mut machine, &mut disk, now);
    let key = Key::new("a/1").expect("a key");
    let mut rest = input;
    while let Some((&[from, low, high], tail)) = rest.split_first_chunk::<3>() {
        let length = usize::from(u16::from_le_bytes([low, high]));
        let (bytes, tail) = tail.split_at(length.min(tail.len()));
        rest = tail;
        // From another server, or from an unknown one.
        if let Some(packet) = bodies::packet(bytes) {
            machine.handle(Input::Received(u64::from(from % 3) + 2, packet), now);
        }
        machine.handle(Input::Request(1, QuorumRequest::Get(key.clone()), Level::Eventual), now);
        settle(&mut machine, &mut disk, now);
        now.mono = now.mono.max(machine.next_deadline());
        machine.advance(now);
        settle(&mut machine, &mut disk, now);
    }
    let reloaded = new(Loaded(disk.into_values().collect()), now);
    let records_of = |machine: &Machine| -> Vec<(Key, Record)> {
        let all = machine.table().with_prefix("", None);
        all.map(|(key, stored)| (key.clone(), stored.record.clone())).collect()
    };
    let records = records_of(&machine);
    assert!(records.iter().all(|(_, record)| record.stamp.ms <= now.wall_ms + MAX_AHEAD_MS));
    assert_eq!(records.len(), machine.table().len());
    assert!(records_of(&reloaded) == records, "the records reloaded from disk must equal those in memory");
}

/// Executes all outputs until there are none left.
fn settle(machine: &mut Machine, disk: &mut BTreeMap<String, DiskChange>, now: Now) {
    let mut sent = 0;
    loop {
        while let Some(output) = machine.poll() {
            match output {
                Output::Send(..) | Output::Reply(..) => sent += 1,
            }
            assert!(sent <= MAX_SENT, "the server sent too many messages for one input");
        }
        let Some((number, changes)) = machine.take_batch() else { return };
        for change in changes {
            let name = match &change {
                DiskChange::Record(key, _) => format!("record {}", key.as_str()),
                DiskChange::Hint(number, _) => format!("hint {number}"),
                DiskChange::Op(op, _) => format!("op {op:?}"),
                DiskChange::Ring(_) => "ring".to_owned(),
                DiskChange::MajorityContact(_) => "together".to_owned(),
            };
            disk.insert(name, change);
        }
        machine.handle(Input::Synced(number), now);
    }
}

/// Parses a record on disk, with the length and name of its key in front, and the same bytes as a session token: a
/// valid one is the same after it was written and parsed again.
pub(crate) fn store_quorum_disk(input: &[u8]) {
    if let Some((length, rest)) = input.split_first() {
        let (name, value) = rest.split_at(usize::from(*length).min(rest.len()));
        if let Some((parsed_name, written)) = bodies::reread_record(name, value) {
            assert!(parsed_name == name && written.len() <= value.len());
            assert_eq!(bodies::reread_record(&parsed_name, &written), Some((parsed_name, written)));
        }
    }
    if let Some(token) = std::str::from_utf8(input).ok().and_then(|text| Token::parse(text).ok()) {
        assert_eq!(Token::parse(&token.text()), Ok(token));
    }
}
