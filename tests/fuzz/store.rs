//! Properties of the replicated store, for any bytes that it reads: bodies and heads of RPCs, snapshots of the state,
//! records on disk. Members of the mesh can send the first two; a damaged or foreign disk can have the others.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue};
use outrigger::{
    peer::rpc,
    store::{
        Scan,
        backend::{Batch, Durability, Keys, Memory, Plain, SealKey, Sealed, Span, StorageBackend, Table},
        bodies,
        core::{
            bootstrap::{
                Bootstrap, Config, DiskState, Expect, Input, LivePeer, LocalNode, Output, SeedList,
                SeedQuorum, StoreId,
            },
            command::{Command, Request},
            key::Revision,
            kv::{Kv, MAX_EXPIRED},
            outcome::CommandResult,
        },
    },
    types::Mono,
};
use xxhash_rust::xxh64::xxh64;

/// Checks the invariants of a state.
fn check(kv: &Kv) {
    let page = kv.scan(&Scan::default());
    assert!(page.entries.len() <= kv.len() && page.revision == kv.revision());
    if page.entries.len() == kv.len() {
        let bytes: usize =
            page.entries.iter().map(|(key, entry)| key.as_str().len() + entry.value.len()).sum();
        assert_eq!(bytes, kv.bytes());
    }
    for (key, entry) in &page.entries {
        assert_eq!(kv.get(key), Some(entry));
        assert!(entry.created <= entry.modified && entry.modified <= kv.revision());
    }
    let image = kv.to_bytes();
    let parsed = Kv::from_bytes(&image).expect("a written snapshot must parse");
    assert!(parsed == *kv && parsed.to_bytes() == image);
}

/// Parses the list of files in a backup with a valid digest: an accepted one stays inside its directories.
pub(crate) fn backup(input: &[u8]) {
    use outrigger::cli::backup::{Content, Recipients, RecoveryKey, join, split};
    use std::path::{Component, Path};

    let text = String::from_utf8_lossy(input);
    let _ = RecoveryKey::parse(&text);
    if let Ok(recipients) = Recipients::parse(&[text.into_owned()]) {
        assert!(recipients.encrypt(b"backup").is_ok());
    }

    let _ = split(input);
    let mut bytes = [b"outrigger backup 1\n", input].concat();
    bytes.extend(outrigger::store::backend::digest(&bytes).into_bytes());
    let Ok((Some(server), store)) = split(&bytes) else { return };
    let stays_inside =
        |path: &str| Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
    for entry in &server.entries {
        assert!(stays_inside(&entry.path));
        if let Content::Link(target) = &entry.content {
            let is_below = |other: &str| other.starts_with(&format!("{}/", entry.path));
            assert!(stays_inside(target));
            assert!(!server.entries.iter().any(|other| other.root == entry.root && is_below(&other.path)));
        }
    }
    let written = join(&server, store).expect("an accepted backup can be written");
    assert_eq!(split(&written).expect("a written backup must parse"), (Some(server), store));
}

/// Parses a snapshot with a valid checksum: an accepted one is a consistent state that accepts commands.
pub(crate) fn store_image(input: &[u8]) {
    // Once as it is, and once with a valid checksum appended.
    let mut checksummed = input.to_vec();
    checksummed.extend_from_slice(&xxh64(input, 0).to_le_bytes());
    for bytes in [input, &checksummed] {
        let Ok(mut kv) = Kv::from_bytes(bytes) else { continue };
        check(&kv);
        let before = kv.revision();
        // The last revision, which no real store reaches, has no successor.
        if before.0 + 1 >= 1 << 56 {
            continue;
        }
        assert!(kv.changes_after(Revision(0), "", 0).is_ok() || kv.oldest() > Revision(1));
        let at_ms = kv.next_expiry().unwrap_or(1);
        let op = outrigger::store::core::key::OpId { client: 1, sequence: 1 };
        let outcome = kv.apply(&Command { op, at_ms, author: "fuzz".into(), request: Request::Expire });
        let CommandResult::Ended { keys } = outcome.result else { unreachable!("{outcome:?}") };
        assert!(keys <= MAX_EXPIRED as u64 && kv.revision().0 <= before.0 + 1);
        check(&kv);
    }
}

/// Applies commands of other nodes on two replicas: both have the same state with correct totals, and a repeated
/// command changes nothing.
pub(crate) fn store_commands(input: &[u8]) {
    let (mut one, mut other) = (Kv::default(), Kv::default());
    let mut rest = input;
    while let Some((command, tail)) = bodies::take_command(rest) {
        rest = tail;
        let before = one.clone();
        let outcome = one.apply(&command);
        assert_eq!(other.apply(&command), outcome);
        if command.check().is_err() {
            assert!(one == before, "an invalid command must not change the state");
        }
        // A repeated command returns its first result.
        let is_repeat = outcome.revision < one.revision() && one.revision() == before.revision();
        assert!(outcome.revision == one.revision() || is_repeat, "{outcome:?}");
        assert!(one.revision().0 <= before.revision().0 + 1);
        let changes = one
            .changes_after(before.revision(), "", 0)
            .expect("the change history must include the last revision")
            .0;
        let changed: BTreeMap<_, _> = changes.iter().map(|change| (&change.key, &change.after)).collect();
        for (key, after) in changed {
            assert_eq!(one.get(key), after.as_ref());
        }
        if matches!(command.request, Request::Transact(_) | Request::Grant { .. } | Request::Revoke(_)) {
            let (now, repeated) = (one.revision(), one.clone().apply(&command));
            assert!(
                repeated.revision == now || command.check().is_err() || repeated == outcome,
                "{repeated:?}"
            );
        }
    }
    assert!(one == other);
    check(&one);
}

/// Parses the body of a request or response: within its limits, and with the same result after it was written again.
pub(crate) fn store_bodies(input: &[u8]) {
    for kind in bodies::Kind::ALL {
        if let Some(written) = bodies::reread(kind, input) {
            assert!(written.len() <= input.len(), "{kind:?} grows");
            assert_eq!(bodies::reread(kind, &written).as_ref(), Some(&written), "{kind:?}");
        }
    }
}

/// Passes messages of other nodes, each with its length in front, to a node that bootstraps a store: it keeps running,
/// never changes to another store except for a later epoch of the same one, and sends only a few messages to each node.
pub(crate) fn store_founding(input: &[u8]) {
    let me = LocalNode { node: 1, eligible: true, is_seed: true };
    let seeds = SeedList { count: 3, digest: 7 };
    let expect = Expect::from_count(3).expect("3 is a valid voter count");
    let config = Config {
        expect,
        settle_time: Duration::from_millis(1),
        seeds,
        quorum: SeedQuorum::Majority,
        knew_store: false,
    };
    let mut now = Mono::ZERO.after(Duration::from_secs(1));
    let mut machine = Bootstrap::new(me, config, DiskState::default(), fastrand::Rng::with_seed(1), now);
    let other = |node| LivePeer { node, eligible: true, founded: None, since: Mono::ZERO, is_seed: true };
    machine.handle(Input::Peers([2, 3].map(other).to_vec()), now);
    let mut store: Option<StoreId> = None;
    let mut rest = input;
    while let Some((&[from, length], tail)) = rest.split_first_chunk::<2>() {
        let (bytes, tail) = tail.split_at(usize::from(length).min(tail.len()));
        rest = tail;
        if let Some(message) = bodies::bootstrap_message(bytes) {
            machine.handle(Input::Received { from: u64::from(from % 4), message }, now);
        }
        let mut outputs = 0;
        while let Some(output) = machine.poll() {
            match output {
                Output::Persist { number, .. } => machine.handle(Input::Persisted(number), now),
                Output::Join(_)
                | Output::Start(_)
                | Output::Send { .. }
                | Output::Conflict(_)
                | Output::Superseded(_) => {}
            }
            outputs += 1;
            assert!(outputs <= 64, "the node produced more than 64 outputs in one step");
        }
        // A later epoch replaces an earlier one of the same store.
        let is_same_store = match (store, machine.store()) {
            (Some(before), Some(now)) => before == now || before.is_before(now),
            (Some(_), None) => false,
            (None, _) => true,
        };
        assert!(is_same_store, "the store ID may only change to a later epoch of the same store");
        store = machine.store();
        now = machine.next_deadline().map_or(now, |due| now.max(due));
        machine.advance(now);
    }
}

/// Parses the head of an RPC with one field per line: an accepted call is for this node of this cluster, and has a time
/// limit.
pub(crate) fn rpc_head(input: &[u8]) {
    let mut headers = HeaderMap::new();
    for line in input.split(|byte| *byte == b'\n').take(32) {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        let (Some(name), Some(value)) = (parts.next(), parts.next()) else { continue };
        if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) {
            headers.append(name, value);
        }
    }
    let single_value = |name: &str| {
        let mut values = headers.get_all(name).iter();
        values.next().filter(|_| values.next().is_none()).and_then(|value| value.to_str().ok())
    };
    if let Ok((from, limit)) = rpc::parse_call_headers(&headers, "mesh", 7) {
        assert!(
            single_value("outrigger-cluster") == Some("mesh")
                && single_value("outrigger-to").is_some_and(|to| to.ends_with('7'))
        );
        assert!(
            single_value("outrigger-from").and_then(|text| text.parse().ok()) == Some(from)
                && limit <= rpc::MAX_CALL_DURATION
        );
    }
    if let Some((method, _)) = input.split_first().and_then(|(length, rest)| {
        let end = usize::from(*length).min(rest.len());
        std::str::from_utf8(&rest[..end]).ok().map(|method| (method, end))
    }) && let Some(method) = rpc::Method::parse(method)
    {
        assert!((1..=64).contains(&method.as_str().len()));
    }
}

/// Decrypts a record on disk: without the key, no record is accepted that is random, modified, or moved from another
/// place.
pub(crate) fn store_record(input: &[u8]) {
    let inner = Arc::new(Memory::default());
    // New keys each time, because the fuzzer could reuse records that were encrypted before.
    let mut secret = [0; 32];
    fastrand::fill(&mut secret);
    let mut key = |id: u8| {
        secret[0] = id;
        SealKey::new(id, &secret).expect("the key ID must not be the one reserved for plaintext")
    };
    let keys = Keys::Some { newest: key(2), older: vec![key(1)], plain: Plain::Refused };
    let sealed = Sealed::new(Arc::clone(&inner), keys);
    let mut batch = Batch::default();
    batch.put(Table::Meta, *b"vote", *b"the vote of this node");
    sealed.apply(batch, Durability::Durable).expect("write to the in-memory backend");
    let real = inner.get(Table::Meta, b"vote").expect("memory").expect("the written record must exist");
    // The fuzzer traces comparisons, so it can find the real record.
    for forged in [input.to_vec(), super::changed(&real, input)] {
        let is_real = forged == real;
        for (table, record_key) in
            [(Table::Meta, &b"vote"[..]), (Table::Log, b"vote"), (Table::Meta, b"purged")]
        {
            let mut batch = Batch::default();
            batch.put(table, record_key, forged.clone());
            inner.apply(batch, Durability::Durable).expect("write to the in-memory backend");
            let decrypted = sealed.get(table, record_key);
            if is_real && table == Table::Meta && record_key == b"vote" {
                assert_eq!(
                    decrypted.expect("the unmodified record must decrypt").as_deref(),
                    Some(&b"the vote of this node"[..])
                );
            } else {
                let error = decrypted.expect_err("a forged or moved record must be rejected");
                // A record with another key fails like a damaged one.
                assert!(matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput));
                assert!(sealed.range(table, Span::ALL, 10).is_err());
            }
        }
    }
}

/// Proposes `input` as the record of a hand-back of one entry.
pub(crate) fn store_stamps(input: &[u8]) {
    use outrigger::store::core::{
        command::{Lifetime, Operation, Transaction},
        key::Key,
        stamps::{Cause, Journal, KeyHash, Stamp, leader},
    };

    const ENTRY: &str = "intentions/a";
    let now = Stamp(1000);
    let mut transaction = Transaction::put(Key::new(ENTRY).expect("a key"), "{}".into(), Lifetime::Forever);
    transaction.then.push(Operation::Put {
        key: now.key(),
        value: input.to_vec().into(),
        stay: Lifetime::Forever,
    });
    let Ok(Some(proposal)) = leader::take_proposal(&mut transaction) else { return };
    let recorded = leader::with_record(
        &Kv::default(),
        &Journal::default(),
        &transaction,
        Some(&proposal),
        now,
        &|_, _, _| None,
    );
    let Some(Operation::Put { key, value, .. }) = recorded.ok().and_then(|mut recorded| recorded.then.pop())
    else {
        return;
    };

    let mut journal = Journal::default();
    journal.update(key.as_str(), Some(&value));
    assert_eq!(journal.head(), now);
    if proposal.cause == Cause::HandedBack {
        let index = journal.index();
        assert!(index.len() == 1 && index[&KeyHash::of(ENTRY)].stamp < now);
        assert_eq!(journal.milestones().floor(), Stamp::default());
    }
}
