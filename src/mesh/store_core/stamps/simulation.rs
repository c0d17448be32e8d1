//! A store and its members, in which seeds choose the changes, restores, returns to snapshots, full disks, restarts and cuts.
//!
//! The store and the decisions are the real ones. A model beside them knows when each version of an entry was written, and expects
//! of each member exactly the newest version that it has ever been shown.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use super::{
    Cause, Entries, Journal, Record, Stamp, leader,
    memory::{self, Change, Memory},
    review::{self, Report},
    tests::{Sidecar, TestStore, delete, put},
};
use crate::command::{Operation, Transaction};
use outrigger_testkit::for_each_seed;

const SERVICES: [&str; 3] = ["shop", "pay", "web"];
/// A member may write the keys that end with its service. The text of a route says who may read it.
const KEYS: [&str; 7] = [
    "intentions/a/shop",
    "intentions/b/shop",
    "intentions/a/pay",
    "intentions/b/pay",
    "intentions/a/all",
    "routes/a",
    "routes/shop",
];
/// The member on the machine of the server. Its disk goes back together with the store.
const SERVER: usize = 0;

/// For each key, when its version was written, and its text.
type Model = BTreeMap<&'static str, (Stamp, Option<String>)>;

#[derive(Clone)]
struct Disk {
    sidecar: Sidecar,
    expected: Model,
    /// What the name of an outdated copy says.
    proof: Option<Stamp>,
}

struct Member {
    service: &'static str,
    sidecar: Sidecar,
    expected: Model,
    /// What it had applied before it restarted from an outdated copy, and the proof that it waits for.
    promised: Option<(Model, Stamp)>,
    disk: Disk,
    is_disk_full: bool,
    is_cut_off: bool,
}

#[derive(Clone)]
struct Image {
    store: TestStore,
    model: Model,
    server_disk: Disk,
}

struct World {
    rng: Rng,
    store: TestStore,
    model: Model,
    members: Vec<Member>,
    backups: Vec<Image>,
    /// The oldest first. All are of the store's present past.
    snapshots: Vec<Image>,
    /// The keys of each change.
    changes: BTreeMap<Stamp, BTreeSet<String>>,
}

impl Member {
    fn new(service: &'static str) -> Self {
        let disk = Disk { sidecar: Sidecar::default(), expected: empty_model(), proof: None };
        Self {
            service,
            sidecar: Sidecar::default(),
            expected: empty_model(),
            promised: None,
            disk,
            is_disk_full: false,
            is_cut_off: false,
        }
    }

    fn may_read(&self, text: &str) -> bool {
        text.split_once(" for ").is_none_or(|(_, service)| service == self.service)
    }

    fn readable(&self, store: &TestStore) -> Entries {
        store.entries().into_iter().filter(|(_, entry)| self.may_read(&entry.text)).collect()
    }

    fn read(&mut self, store: &TestStore, model: &Model) {
        let readable = self.readable(store);
        self.sidecar.read_part(store, readable);
        for (key, shown) in model {
            if shown.0 > self.expected[key].0 {
                self.expected.insert(key, shown.clone());
            }
        }

        for (key, (stamp, text)) in &self.expected {
            let applied = self.sidecar.entries.get(*key).map(|entry| &*entry.text);
            let expected = text.as_deref().filter(|text| self.may_read(text));
            assert_eq!(applied, expected, "{} has not the version of {key} from {stamp:?}", self.service);
        }

        let serves = !self.sidecar.memory.awaits_proof();
        if let Some((promised, proof)) = self.promised.take_if(|_| serves)
            && Journal::of(&store.kv).milestones().reviewed <= proof
        {
            let is_kept = |key: &&str| self.expected[*key].0 >= promised[*key].0;
            assert!(
                KEYS.iter().all(is_kept),
                "{} serves with rules older than before its restart",
                self.service
            );
        }
        self.save();
    }

    fn save(&mut self) {
        if self.is_disk_full {
            self.disk.proof = Some(self.sidecar.memory.proof_needed(&self.disk.sidecar.memory));
        } else {
            self.disk = Disk { sidecar: self.sidecar.clone(), expected: self.expected.clone(), proof: None };
        }
    }

    fn restart(&mut self) {
        let Disk { sidecar, expected, proof } = self.disk.clone();
        self.sidecar = sidecar;
        let before = std::mem::replace(&mut self.expected, expected);

        if let Some(proof) = proof {
            self.sidecar.memory.await_proof(proof);
            self.promised = Some((self.promised.take().map_or(before, |(earlier, _)| earlier), proof));
        }
    }
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            rng: Rng::with_seed(seed),
            store: TestStore::new(),
            model: empty_model(),
            members: ["shop", "shop", "shop", "pay", "pay", "web"].map(Member::new).into(),
            backups: Vec::new(),
            snapshots: Vec::new(),
            changes: BTreeMap::new(),
        }
    }

    fn step(&mut self) {
        let member = self.rng.usize(..self.members.len());
        match self.rng.u8(..100) {
            0..22 => self.change(),
            // Other keys use up revisions, so that a store that went back soon passes those of its members.
            22..27 => drop(self.store.change(vec![put("shop/colour", "red")])),
            27..50 => self.read(member),
            50..57 => self.meet(member),
            57..69 => self.hand_back(member),
            69..73 => self.backups.push(self.image()),
            73..77 => self.snapshots.push(self.image()),
            77..80 => self.restore(),
            80..84 => self.return_to_snapshot(),
            84..88 => self.members[member].is_cut_off ^= true,
            88..91 => self.members[member].is_disk_full ^= true,
            91..96 => self.members[member].restart(),
            96 => self.members[member] = Member::new(self.members[member].service),
            97..99 => self.take_over(),
            _ => self.accept(),
        }
    }

    /// Writes or removes one entry, or several as `apply` does.
    fn change(&mut self) {
        let count = if self.rng.u8(..4) == 0 { 3 } else { 1 };
        let mut texts = BTreeMap::new();
        for _ in 0..count {
            let key = KEYS[self.rng.usize(..KEYS.len())];
            let text = match self.rng.u8(..4) {
                0 if self.model[key].1.is_some() => None,
                1 if key.starts_with("routes/") => {
                    Some(format!("allow for {}", SERVICES[self.rng.usize(..3)]))
                }
                // Few texts, so that a lost change often has the text that the store is left with.
                _ => Some(["allow", "deny"][self.rng.usize(..2)].to_owned()),
            };
            texts.insert(key, text);
        }

        let stamp = self.store.change(texts.iter().map(|(key, text)| write(key, text.as_deref())).collect());
        self.changes.insert(stamp, texts.keys().map(|key| (*key).to_owned()).collect());
        self.model.extend(texts.into_iter().map(|(key, text)| (key, (stamp, text))));
    }

    fn read(&mut self, member: usize) {
        if !self.members[member].is_cut_off {
            self.members[member].read(&self.store, &self.model);
        }
    }

    /// The server asks `member`, which may not have read the store for a long time. It then denies whatever that member has seen
    /// denied later.
    fn meet(&mut self, member: usize) {
        if member == SERVER || self.members[member].is_cut_off || self.members[SERVER].is_cut_off {
            return;
        }
        self.read(SERVER);

        let (server, others) = self.members.split_first_mut().unwrap();
        let member = &others[member - 1];
        let stored = server.readable(&self.store);
        let recalled = server.sidecar.recall(&member.sidecar, &self.store, stored);

        for key in KEYS.into_iter().filter(|key| key.starts_with("intentions/")) {
            let (stamp, text) = &member.expected[key];
            let is_newer = *stamp > server.expected[key].0;
            // Accepting a state gives all entries its stamp, but is no change of them.
            let is_change = self.changes.get(stamp).is_some_and(|keys| keys.contains(key));
            if is_newer && is_change && text.as_deref() == Some("deny") {
                assert_eq!(server.sidecar.entries.get(key).map(|entry| &*entry.text), Some("deny"), "{key}");
            }

            if let Some(kept) = recalled.kept().get(key)
                && kept.version.stamp > server.expected[key].0
            {
                let version = (kept.version.stamp, kept.version.text.as_deref().map(str::to_owned));
                assert!(
                    version.1 == *text && version.0 <= *stamp,
                    "the member never had this version of {key}"
                );
                server.expected.insert(key, version);
            }
        }
        server.save();
    }

    /// The member may not have read the store for a long time.
    fn hand_back(&mut self, member: usize) {
        if self.members[member].is_cut_off {
            return;
        }

        let memory = self.members[member].sidecar.memory.clone();
        let service = self.members[member].service;
        let mut changes = memory.whole_changes();
        changes.retain(|change| change.iter().all(|(key, _)| key.ends_with(service)));
        if changes.is_empty() || !self.store.propose(memory::hand_back(&changes, Stamp(1))) {
            return;
        }

        for change in &changes {
            self.check_is_whole(change);
            for (key, kept) in change {
                self.note_return(key, &kept.version);
            }
        }
    }

    fn check_is_whole(&self, change: &Change<'_>) {
        let keys: BTreeSet<String> = change.iter().map(|(key, _)| (*key).to_owned()).collect();
        assert_eq!(keys, self.changes[&change[0].1.version.stamp], "a change came back in part");
    }

    fn note_return(&mut self, key: &str, version: &review::Version) {
        let known = self.model.get_mut(key).unwrap();
        assert!(version.stamp > known.0, "an older version of {key} has replaced a newer one");
        *known = (version.stamp, version.text.as_deref().map(str::to_owned));
    }

    /// Each member that can be asked reads the store first.
    fn reports(&mut self) -> Vec<Report> {
        (0..self.members.len()).for_each(|member| self.read(member));
        let reachable = self.members.iter().filter(|member| !member.is_cut_off);
        reachable.map(|member| member.sidecar.memory.report()).collect()
    }

    fn take_over(&mut self) {
        let reports = self.reports();
        let stored = self.store.entries();
        let reports: Vec<&Report> = reports.iter().collect();
        let reachable: Vec<&Member> = self.members.iter().filter(|member| !member.is_cut_off).collect();
        let may_read = |source: usize, _: &str, text: &str| reachable[source].may_read(text);
        let choices = review::newest(&reports, &Journal::of(&self.store.kv), &stored, may_read);

        let mut record = Record { cause: Cause::TakenOver, ..Record::default() };
        let mut then = Vec::new();
        for (key, choice) in &choices {
            record.entries.push(choice.version.listing(key));
            if choice.version.text.as_ref() != stored.get(key).map(|entry| &entry.text) {
                then.push(write(key, choice.version.text.as_deref()));
            }
            self.note_return(key, &choice.version);
        }
        then.push(leader::proposal(Stamp(1), &record));
        assert!(self.store.propose(Transaction { then, ..Transaction::default() }));
    }

    fn accept(&mut self) {
        let then = vec![leader::proposal(Stamp(1), &Record { cause: Cause::Accepted, ..Record::default() })];
        assert!(self.store.propose(Transaction { then, ..Transaction::default() }));

        let stamp = Journal::of(&self.store.kv).head();
        self.model.values_mut().for_each(|version| version.0 = stamp);
    }

    fn image(&self) -> Image {
        let server_disk = self.members[SERVER].disk.clone();
        Image { store: self.store.clone(), model: self.model.clone(), server_disk }
    }

    /// Any backup, also one from a past that the store has left.
    fn restore(&mut self) {
        let Some(backup) = self.rng.choice(&self.backups).cloned() else { return };
        self.store.restore(&backup.store);
        self.snapshots.clear();
        self.go_back(backup);
    }

    fn return_to_snapshot(&mut self) {
        if self.snapshots.is_empty() {
            return;
        }

        let chosen = self.rng.usize(..self.snapshots.len());
        self.snapshots.truncate(chosen + 1);
        let snapshot = self.snapshots[chosen].clone();
        self.store.return_to(&snapshot.store);
        self.go_back(snapshot);
    }

    fn go_back(&mut self, image: Image) {
        self.model = image.model;

        let server = &mut self.members[SERVER];
        server.disk = image.server_disk;
        server.restart();
        // The machine itself went back in time.
        server.promised = None;
    }

    /// Ends all faults, and runs one of the two commands that `status` names.
    fn settle(&mut self) {
        for member in &mut self.members {
            member.is_cut_off = false;
            member.is_disk_full = false;
        }
        if self.rng.bool() {
            self.take_over();
        } else {
            self.accept();
        }

        for member in &mut self.members {
            member.read(&self.store, &self.model);
            let memory: &Memory = &member.sidecar.memory;
            assert_eq!(member.sidecar.entries, member.readable(&self.store), "{}", member.service);
            assert!(
                memory.differences().next().is_none() && !memory.knows_of_loss() && !memory.awaits_proof()
            );
        }
    }
}

fn empty_model() -> Model {
    KEYS.map(|key| (key, (Stamp::default(), None))).into()
}

fn write(key: &str, text: Option<&str>) -> Operation {
    text.map_or_else(|| delete(key), |text| put(key, text))
}

#[test]
fn no_member_returns_to_an_older_entry_and_all_agree_after_one_command() {
    for_each_seed(5000, |seed| {
        let mut world = World::new(seed);
        for _ in 0..3 {
            (0..80).for_each(|_| world.step());
            world.settle();
        }
    });
}
