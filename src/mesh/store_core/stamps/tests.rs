//! Single cases that the simulation leaves out: wrong clocks, changes without stamps, a full journal, and false proposals.

use super::{
    leader::ProposalError,
    memory::{Memory, Reading, recall::Judge},
    *,
};
use crate::{
    command::{Command, Lifetime, Operation, Request, Transaction},
    key::OpId,
    outcome::CommandResult,
};

const RULE: &str = "intentions/web/shop";

/// Stands for the key that only servers have.
#[expect(clippy::unnecessary_wraps, reason = "it is a `MacOf`")]
pub(super) fn mac_of(key: &str, stamp: Stamp, text: Option<&[u8]>) -> Option<Mac> {
    Some(Mac(xxh64(format!("{key} {stamp:?} {text:?}").as_bytes(), 7)))
}

/// A store with its leader.
#[derive(Clone)]
pub(super) struct TestStore {
    pub(super) kv: Kv,
    id: u64,
    now_ms: u64,
    commands: u64,
}

impl TestStore {
    pub(super) fn new() -> Self {
        Self { kv: Kv::default(), id: 1 << 16, now_ms: 1_800_000_000_000, commands: 0 }
    }

    /// Makes an ordinary change, and returns its stamp.
    pub(super) fn change(&mut self, then: Vec<Operation>) -> Stamp {
        assert!(self.propose(Transaction { then, ..Transaction::default() }));
        Journal::of(&self.kv).head()
    }

    /// Returns whether the transaction has been made.
    pub(super) fn propose(&mut self, transaction: Transaction) -> bool {
        self.recorded(transaction).is_ok_and(|transaction| self.apply(transaction))
    }

    fn recorded(&mut self, mut transaction: Transaction) -> Result<Transaction, ProposalError> {
        self.now_ms += 1;
        let proposal = leader::take_proposal(&mut transaction)?;
        let journal = Journal::of(&self.kv);
        leader::with_record(
            &self.kv,
            &journal,
            &transaction,
            proposal.as_ref(),
            journal.head().next(self.now_ms),
            &mac_of,
        )
    }

    fn apply(&mut self, transaction: Transaction) -> bool {
        self.commands += 1;
        let op = OpId { client: 1, sequence: self.commands };
        let request = Request::Transact(transaction);
        let outcome = self.kv.apply(&Command { op, at_ms: self.now_ms, author: "test".into(), request });
        matches!(outcome.result, CommandResult::Transacted { held: true, .. })
    }

    fn change_without_stamp(&mut self, operation: Operation) {
        assert!(self.apply(Transaction { then: vec![operation], ..Transaction::default() }));
    }

    pub(super) fn restore(&mut self, backup: &Self) {
        self.now_ms += 1;
        self.id += 1;
        self.kv = backup.kv.clone().into_next_epoch(backup.kv.revision(), self.now_ms).unwrap();
    }

    pub(super) fn return_to(&mut self, snapshot: &Self) {
        self.kv = snapshot.kv.clone();
    }

    pub(super) fn entries(&self) -> Entries {
        let shared = self.kv.with_prefix("intentions/").chain(self.kv.with_prefix("routes/"));
        let entries = shared.map(|(key, stored)| {
            let text = str::from_utf8(&stored.value).unwrap().into();
            (key.to_string(), Entry { text, revision: stored.modified })
        });
        entries.collect()
    }
}

/// The memory of a sidecar, and the entries that it applies.
#[derive(Clone, Default)]
pub(super) struct Sidecar {
    pub(super) memory: Memory,
    pub(super) entries: Entries,
}

impl Sidecar {
    fn read(&mut self, store: &TestStore) {
        self.read_part(store, store.entries());
    }

    /// Asks `member` for the rules that this sidecar, a server, has forgotten. Returns the memory right after that.
    pub(super) fn recall(&mut self, member: &Self, store: &TestStore, stored: Entries) -> Memory {
        let told = member.memory.tell(&self.memory.known(), || member.entries.clone());
        self.read_part(store, stored.clone());
        let judge = Judge {
            mac_of: &mac_of,
            denies: &|text| text == "deny",
            is_allowed_already: &|text| text == "allow as before",
        };
        self.memory.recall(&told, &stored, &judge);

        let recalled = self.memory.clone();
        self.read_part(store, stored);
        recalled
    }

    /// Reads a store that shows it only the entries `stored`.
    pub(super) fn read_part(&mut self, store: &TestStore, mut stored: Entries) {
        let journal = Journal::of(&store.kv);
        let revision = store.kv.revision();
        let reading = Reading { store: Some(store.id), revision, journal: &journal, has_older_entry: false };
        self.memory.follow(reading, || (self.entries.clone(), stored.clone()));

        for (key, kept) in self.memory.differences() {
            match kept.version.text.clone() {
                Some(text) => stored.insert(key.to_owned(), Entry { text, revision: kept.revision }),
                None => stored.remove(key),
            };
        }
        self.entries = stored;
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.entries.get(key).map(|entry| &*entry.text)
    }

    fn hand_back(&self) -> Transaction {
        memory::hand_back(&self.memory.whole_changes(), Stamp(1))
    }
}

pub(super) fn put(key: &str, text: &str) -> Operation {
    Operation::Put { key: Key::new(key).unwrap(), value: text.to_owned().into(), stay: Lifetime::Forever }
}

pub(super) fn delete(key: &str) -> Operation {
    Operation::Delete(Key::new(key).unwrap())
}

/// A store that has allowed a caller, a snapshot of that, and a sidecar that has then seen the caller denied.
fn after_denial() -> (TestStore, TestStore, Sidecar) {
    let mut store = TestStore::new();
    store.change(vec![put(RULE, "allow")]);
    let snapshot = store.clone();
    store.now_ms += 60_000;
    store.change(vec![put(RULE, "deny")]);

    let mut sidecar = Sidecar::default();
    sidecar.read(&store);
    (store, snapshot, sidecar)
}

#[test]
fn a_revision_that_is_used_again_hides_neither_the_loss_nor_the_new_change() {
    let (mut store, snapshot, mut sidecar) = after_denial();
    let seen = store.kv.revision();
    store.return_to(&snapshot);
    store.change(vec![put("routes/new", "a")]);
    assert_eq!(store.kv.revision(), seen);

    sidecar.read(&store);
    assert_eq!([sidecar.text(RULE), sidecar.text("routes/new")], [Some("deny"), Some("a")]);
    assert!(sidecar.memory.knows_of_loss());
}

#[test]
fn a_change_after_the_loss_counts_although_the_clock_of_the_leader_went_back_too() {
    let (_, mut store, mut sidecar) = after_denial();
    sidecar.read(&store);
    assert_eq!(store.recorded(sidecar.hand_back()), Err(ProposalError::InTheFuture));

    for text in ["allow GET", "allow POST"] {
        store.change(vec![put(RULE, text)]);
        sidecar.read(&store);
        sidecar.read(&store);
        assert!(sidecar.text(RULE) == Some(text) && sidecar.memory.kept().is_empty());
    }
}

#[test]
fn a_member_that_was_away_hands_nothing_back_over_a_change_that_it_has_not_seen() {
    let (_, mut store, mut sidecar) = after_denial();
    store.change(vec![put(RULE, "allow GET")]);

    sidecar.read(&store);
    assert!(sidecar.text(RULE) == Some("deny") && sidecar.memory.whole_changes().is_empty());
}

#[test]
fn entries_without_stamps_are_kept_until_somebody_changes_them() {
    let mut store = TestStore::new();
    store.change_without_stamp(put(RULE, "allow"));
    let snapshot = store.clone();
    store.change_without_stamp(put(RULE, "deny"));
    store.change_without_stamp(put("routes/lost", "a"));
    let mut sidecar = Sidecar::default();
    sidecar.read(&store);

    store.return_to(&snapshot);
    sidecar.read(&store);
    assert_eq!([sidecar.text(RULE), sidecar.text("routes/lost")], [Some("deny"), Some("a")]);
    assert!(sidecar.memory.whole_changes().is_empty());

    store.change_without_stamp(put(RULE, "allow GET"));
    sidecar.read(&store);
    assert_eq!([sidecar.text(RULE), sidecar.text("routes/lost")], [Some("allow GET"), Some("a")]);
}

#[test]
fn a_full_journal_stays_within_its_limit_and_ends_nothing_that_is_kept() {
    let (mut store, snapshot, mut sidecar) = after_denial();
    store.restore(&snapshot);
    sidecar.read(&store);

    for _ in 0..MAX_RECORDS + 2 {
        store.change(vec![put("routes/busy", "a")]);
    }
    sidecar.read(&store);
    assert_eq!(store.kv.with_prefix(STAMPS_PREFIX).count(), MAX_RECORDS);
    assert_eq!(sidecar.text(RULE), Some("deny"));

    // A member that knows none of the records of an old backup keeps its entries, too.
    assert!(store.propose(sidecar.hand_back()));
    let mut newcomer = Sidecar::default();
    newcomer.read(&store);
    store.restore(&snapshot);
    newcomer.read(&store);
    assert_eq!([newcomer.text(RULE), newcomer.text("routes/busy")], [Some("deny"), Some("a")]);
}

#[test]
fn a_member_cannot_put_a_stamp_on_an_entry_that_it_does_not_write() {
    let (mut store, snapshot, mut sidecar) = after_denial();
    store.change(vec![put("intentions/batch/shop", "deny")]);
    sidecar.read(&store);
    store.restore(&snapshot);

    let stamp = Stamp(store.now_ms * 1000);
    let listing = |key| Listing { key: KeyHash::of(key), stamp, removed: true, macs: None };
    let entries = [RULE, "intentions/batch/shop", "intentions/a/web"].map(listing).into();
    let proposal =
        leader::proposal(Stamp(1), &Record { cause: Cause::HandedBack, entries, ..Record::default() });
    let then = vec![put("intentions/a/web", "allow"), delete("intentions/batch/shop"), proposal];
    assert!(store.propose(Transaction { then, ..Transaction::default() }));

    sidecar.read(&store);
    assert_eq!([sidecar.text(RULE), sidecar.text("intentions/batch/shop")], [Some("deny"); 2]);
}

#[test]
fn no_client_writes_a_record_of_its_own() {
    let record = leader::proposal(Stamp(1), &Record::default());
    let accepted = leader::proposal(Stamp(1), &Record { cause: Cause::Accepted, ..Record::default() });
    for (then, otherwise) in [
        (vec![record], Vec::new()),
        (vec![put("outrigger/stamps/x", "{")], Vec::new()),
        (vec![accepted.clone(), accepted.clone()], Vec::new()),
        (Vec::new(), vec![accepted]),
    ] {
        let transaction = Transaction { compare: Vec::new(), then, otherwise };
        assert_eq!(TestStore::new().recorded(transaction), Err(ProposalError::Invalid));
    }
}

#[test]
fn a_change_is_incomplete_while_no_report_has_the_text_of_one_of_its_entries() {
    let mut store = TestStore::new();
    let backup = store.clone();
    store.change(vec![put(RULE, "deny"), put("routes/hidden", "a")]);
    let [mut partial, mut full] = <[Sidecar; 2]>::default();
    partial.read_part(&store, store.entries().into_iter().filter(|(key, _)| key == RULE).collect());
    full.read(&store);

    store.restore(&backup);
    partial.read(&store);
    full.read(&store);
    let [partial, full] = [partial, full].map(|sidecar| sidecar.memory.report());
    let is_incomplete = |reports: &[&review::Report]| {
        review::newest(reports, &Journal::default(), &Entries::new(), |_, _, _| false)[RULE].is_incomplete
    };
    assert!(is_incomplete(&[&partial]) && !is_incomplete(&[&partial, &full]));
}

#[test]
fn accepting_undoes_only_what_came_back_after_the_last_loss() {
    let (mut store, snapshot, mut sidecar) = after_denial();
    store.return_to(&snapshot);
    sidecar.read(&store);
    assert!(store.propose(sidecar.hand_back()));
    let journal = Journal::of(&store.kv);
    assert_eq!(review::returns_since_last_loss(&[], &journal), [journal.head()]);

    let snapshot = store.clone();
    store.change(vec![put("routes/a", "a")]);
    sidecar.read(&store);
    store.return_to(&snapshot);
    sidecar.read(&store);
    assert_eq!(review::returns_since_last_loss(&[&sidecar.memory.report()], &journal), []);
}

#[test]
fn a_memory_survives_its_file() {
    let (_, store, mut sidecar) = after_denial();
    sidecar.read(&store);
    let saved = serde_json::to_string(&sidecar.memory).unwrap();
    assert_eq!(serde_json::from_str::<Memory>(&saved).unwrap(), sidecar.memory);
}

/// Returns the rules of a server that has returned to a snapshot with `before`, and has then asked a member that saw `lost`.
fn recalled(before: Vec<Operation>, lost: Vec<Operation>, forge: impl Fn(&mut Sidecar)) -> Vec<String> {
    let (mut store, mut server, mut member) = (TestStore::new(), Sidecar::default(), Sidecar::default());
    store.change(before);
    server.read(&store);
    let snapshot = store.clone();
    store.change(lost);
    member.read(&store);
    forge(&mut member);

    store.return_to(&snapshot);
    server.recall(&member, &store, store.entries());
    server.entries.iter().map(|(key, entry)| format!("{key} {}", entry.text)).collect()
}

#[test]
fn a_server_recalls_what_keeps_callers_out_and_nothing_that_lets_one_in() {
    let before = ["allow", "allow", "deny", "deny"].into_iter().zip(1..);
    let before = before.map(|(text, number)| put(&format!("intentions/{number}"), text)).collect();
    let lost = vec![
        put("intentions/1", "deny"),
        delete("intentions/2"),
        put("intentions/3", "allow"),
        delete("intentions/4"),
        put("intentions/5", "allow"),
        put("intentions/6", "deny"),
        put("intentions/7", "allow as before"),
        put("routes/a", "deny"),
    ];
    assert_eq!(
        recalled(before, lost, |_| {}),
        [
            "intentions/1 deny",
            "intentions/3 deny",
            "intentions/4 deny",
            "intentions/6 deny",
            "intentions/7 allow as before"
        ]
    );
}

#[test]
fn a_server_recalls_no_text_that_a_member_has_invented() {
    let forge = |member: &mut Sidecar| member.entries.get_mut(RULE).unwrap().text = "deny".into();
    let rules = recalled(vec![put(RULE, "allow")], vec![put(RULE, "allow less")], forge);
    assert_eq!(rules, [format!("{RULE} allow")]);
}

#[test]
fn a_server_stops_using_a_rule_that_allows_if_a_member_knows_only_that_it_has_changed() {
    let before = vec![put(RULE, "allow"), put("intentions/other", "deny")];
    let lost = vec![put(RULE, "allow with a header"), put("intentions/other", "deny with a header")];
    assert_eq!(recalled(before, lost, |member| member.entries.clear()), ["intentions/other deny"]);
}

#[test]
fn a_member_reports_the_loss_of_a_rule_that_it_may_not_read_until_that_is_reviewed() {
    let (mut store, mut member) = (TestStore::new(), Sidecar::default());
    member.read(&store);
    let backup = store.clone();
    store.change(vec![put(RULE, "deny with a header")]);
    member.read_part(&store, Entries::new());

    store.restore(&backup);
    member.read(&store);
    assert!(member.memory.knows_of_loss());

    let review = leader::proposal(Stamp(1), &Record { cause: Cause::TakenOver, ..Record::default() });
    store.change(vec![review]);
    member.read(&store);
    assert!(!member.memory.knows_of_loss());
}
