//! What a sidecar remembers of the store's past, and which of its entries it therefore keeps against the store's word.
//!
//! The sidecar applies the entries of the store, overlaid by the [`Kept`] ones. An entry is kept for as long as its version here is
//! newer than that of the store.
//!
//! Some changes have no stamp: those in etcd, those of release 0.6, and the end of a lease. If the store has gone back, an entry that
//! differs without a stamp is kept too, unless the store's revision of it is later than all that the sidecar has seen.

pub mod recall;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{
    Cause, Entries, Entry, Index, Journal, KeyHash, Listing, Milestones, Record, Stamp, leader, listed_stamp,
    review::{Report, Version},
};
use crate::{
    bootstrap::StoreId,
    command::{Lifetime, Operation, Transaction},
    key::{Key, Revision},
    kv::EPOCH_REVISIONS,
};

/// What a sidecar has read from the store, besides the entries. If the revision is lower than before, a quorum has confirmed it.
#[derive(Clone, Copy, Debug)]
pub struct Reading<'a> {
    /// The ID of the store with its epoch; `None` if it has none, or if that is not known yet.
    pub store: Option<u64>,
    /// The revision of the store.
    pub revision: Revision,
    /// Its journal at that revision.
    pub journal: &'a Journal,
    /// Whether an entry has an earlier revision than the last time.
    pub has_older_entry: bool,
}

/// An entry of which the sidecar knows a newer version than the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// That version.
    pub version: Version,
    /// The revision that it had before it was lost; 0 for a removal.
    pub revision: Revision,
    /// The revision of the store's entry; `None` if the store has none.
    pub stored: Option<Revision>,
    /// Whether the store has another text. Otherwise it only lacks the stamp, so an older version could still be handed back.
    pub differs: bool,
    /// The number of entries in its change; `None` if only an operator can take it over.
    pub change_size: Option<usize>,
}

/// The kept entries of one change.
pub type Change<'a> = Vec<(&'a str, &'a Kept)>;

/// The memory of one sidecar. It is saved together with the entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Memory {
    store: Option<u64>,
    revision: Revision,
    /// That of the store, as last read.
    journal: Journal,
    /// The records that the store has lost.
    lost: Journal,
    /// The highest floor of any journal so far: the entries here are at least as new.
    floor: Stamp,
    kept: BTreeMap<String, Kept>,
    /// Set while no operator has reviewed a loss that no restore explains: the newest stamp that was known then.
    loss: Option<Stamp>,
    /// Set if the sidecar has applied a change and could not save it: the stamp that the store must show to have it.
    awaited: Option<Stamp>,
}

/// How a reading relates to the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Course {
    Forward,
    /// The store is in another epoch, or has lost changes.
    Back,
    /// It is not even an epoch of the same store.
    Replaced,
}

impl Memory {
    /// Returns the memory for entries that were saved without one.
    pub fn without_stamps(store: Option<u64>, revision: Revision) -> Self {
        Self { store, revision, ..Self::default() }
    }

    /// Takes a new reading. `entries` returns those that the sidecar has had so far, and those of the store. It is not called
    /// while the store only moves forward and has lost nothing.
    pub fn follow(&mut self, reading: Reading<'_>, entries: impl FnOnce() -> (Entries, Entries)) {
        let before = self.journal.milestones();
        let now = reading.journal.milestones();
        let newly_lost = self
            .journal
            .0
            .iter()
            .filter(|(stamp, _)| **stamp > now.trimmed && !reading.journal.0.contains_key(*stamp));
        let newly_lost: Vec<_> = newly_lost.map(|(stamp, record)| (*stamp, Arc::clone(record))).collect();
        let course = self.course(reading, &newly_lost);

        // These count whatever the clock of the leader shows, because they were made after this sidecar had noticed the loss.
        let is_fresh = |stamp: Stamp| course == Course::Forward && !self.lost.0.contains_key(&stamp);
        let is_accepted = now.accepted > before.accepted && is_fresh(now.accepted);
        let is_reviewed = now.reviewed > before.reviewed && is_fresh(now.reviewed);

        if course == Course::Back && reading.store == self.store && !self.has_jumped(reading) {
            self.note_loss();
        }
        self.loss.take_if(|known| is_reviewed || now.reviewed > *known);
        self.awaited.take_if(|stamp| now.reviewed > *stamp || reading.journal.covers(*stamp));

        self.lost.0.extend(newly_lost);
        if is_accepted {
            self.kept.clear();
            self.lost = Journal::default();
        }
        if is_accepted || course == Course::Replaced {
            self.floor = Stamp::default();
        }
        if course != Course::Forward || !self.kept.is_empty() || !self.lost.0.is_empty() {
            let (own, stored) = entries();
            self.compare(reading, course, &own, &stored);
        }

        self.lost.0.retain(|stamp, _| *stamp > now.floor() && !reading.journal.0.contains_key(stamp));
        self.floor = self.floor.max(now.floor());
        self.store = reading.store.or(self.store);
        self.revision = reading.revision;
        self.journal = reading.journal.clone();
        self.trim_lost();
    }

    /// Notes that the store has lost writes, of shared entries or of other keys.
    pub fn note_loss(&mut self) {
        self.loss = self.loss.max(Some(self.journal.head()));
    }

    /// Notes that the store has deleted the record with this key. It has not lost it.
    pub fn forget_record(&mut self, key: &str) {
        self.journal.update(key, None);
    }

    /// Returns what the store must show before a sidecar may trust it, if that sidecar starts from the `saved` memory instead
    /// of this one.
    pub fn proof_needed(&self, saved: &Self) -> Stamp {
        let is_saved =
            |stamp: &Stamp| saved.journal.0.contains_key(stamp) || saved.lost.0.contains_key(stamp);
        if self.awaited.is_some() || !self.lost.0.keys().all(is_saved) {
            // No record has this stamp, so it takes the review of an operator.
            self.newest().max(self.awaited.unwrap_or_default()).just_after()
        } else {
            self.journal.head()
        }
    }

    /// Notes that this memory is outdated, and what [`Self::proof_needed`] was.
    pub fn await_proof(&mut self, stamp: Stamp) {
        self.awaited = Some(stamp);
    }

    /// Returns whether the sidecar has once applied rules that neither it nor the store is known to have. It must serve no callers.
    pub fn awaits_proof(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns whether the store has lost writes without a restore, or an access rule that may be gone for good, and no operator has
    /// reviewed that yet.
    pub fn knows_of_loss(&self) -> bool {
        self.loss.is_some() || self.has_lost_private_rule()
    }

    /// Whether the store has lost an access rule that this sidecar may not read. Perhaps no other member has it either.
    fn has_lost_private_rule(&self) -> bool {
        if self.lost.0.is_empty() {
            return false;
        }

        let mut lost = self.lost.index();
        for (key, _) in self.kept.iter().filter(|(_, kept)| kept.version.text.is_some()) {
            lost.remove(&KeyHash::of(key));
        }

        let stored = self.journal.index();
        let reviewed = self.journal.milestones().reviewed;
        lost.values().any(|listing| {
            listing.macs.is_some()
                && !listing.removed
                && listing.stamp > listed_stamp(&stored, listing.key).max(reviewed)
        })
    }

    /// Returns the ID of the store that was last read.
    pub fn store(&self) -> Option<u64> {
        self.store
    }

    /// Returns the journal of the store, as last read.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the newest stamp that the sidecar knows, lost or not.
    pub fn newest(&self) -> Stamp {
        self.journal.head().max(self.lost.head())
    }

    /// Returns the kept entries by their keys.
    pub fn kept(&self) -> &BTreeMap<String, Kept> {
        &self.kept
    }

    /// Returns the entries that the sidecar applies in place of those of the store.
    pub fn differences(&self) -> impl Iterator<Item = (&str, &Kept)> {
        self.kept.iter().filter(|(_, kept)| kept.differs).map(|(key, kept)| (key.as_str(), kept))
    }

    /// Returns the lost changes of which the sidecar keeps every entry, the oldest first. Only those may be handed back.
    pub fn whole_changes(&self) -> Vec<Change<'_>> {
        let mut changes = BTreeMap::<Stamp, Change<'_>>::new();
        for (key, kept) in &self.kept {
            changes.entry(kept.version.stamp).or_default().push((key, kept));
        }

        let is_whole =
            |change: &Change<'_>| change.iter().all(|(_, kept)| kept.change_size == Some(change.len()));
        changes.into_values().filter(is_whole).collect()
    }

    /// Returns what the sidecar tells an operator who asks what the store has lost.
    pub fn report(&self) -> Report {
        let stored = self.journal.index();
        let is_lost = |listing: &Listing| listing.stamp > listed_stamp(&stored, listing.key);
        let mut lost: Vec<Listing> = self.lost.index().into_values().filter(is_lost).collect();
        lost.sort_by_key(|listing| listing.key);

        Report {
            kept: self.kept.iter().map(|(key, kept)| (key.clone(), kept.version.clone())).collect(),
            lost,
            floor: if self.floor > self.journal.milestones().floor() { self.floor } else { Stamp::default() },
            knows_of_loss: self.knows_of_loss() || self.awaits_proof(),
        }
    }

    fn course(&self, reading: Reading<'_>, newly_lost: &[(Stamp, Arc<Record>)]) -> Course {
        let stores = self.store.zip(reading.store);
        if stores.is_some_and(|(old, new)| !StoreId(old).is_same_store(StoreId(new))) {
            return Course::Replaced;
        }

        let is_other_epoch = stores.is_some_and(|(old, new)| old != new) || self.has_jumped(reading);
        let has_lost = !newly_lost.is_empty() || reading.revision < self.revision || reading.has_older_entry;
        if is_other_epoch || has_lost { Course::Back } else { Course::Forward }
    }

    /// Whether the revision shows a new epoch. A sidecar may read from a store before it knows its ID.
    fn has_jumped(&self, reading: Reading<'_>) -> bool {
        self.store.is_some() && reading.revision.0.saturating_sub(self.revision.0) >= EPOCH_REVISIONS
    }

    /// Decides for each entry whether it is kept.
    fn compare(&mut self, reading: Reading<'_>, course: Course, own: &Entries, stored: &Entries) {
        let comparison = Comparison::new(self, reading, course);
        let keys: BTreeSet<&String> = own.keys().chain(stored.keys()).chain(self.kept.keys()).collect();

        let mut kept = BTreeMap::new();
        let mut overwritten = BTreeSet::new();
        for key in keys {
            let hash = KeyHash::of(key);
            let stored = stored.get(key);
            let decided = match self.kept.get(key) {
                Some(old) if comparison.is_overwritten(hash, old, stored) => {
                    overwritten.insert(hash);
                    None
                }
                Some(old) => comparison.keep_on(hash, old, stored),
                None => comparison.begin_to_keep(hash, own.get(key), stored),
            };
            kept.extend(decided.map(|decided| (key.clone(), decided)));
        }
        self.kept = kept;

        // If the clock of the leader is behind, their listings would make these entries look lost again. They become removals of
        // no entry, because the size of their change must stay.
        if !overwritten.is_empty() {
            let listings = self.lost.0.values_mut().flat_map(|record| &mut Arc::make_mut(record).entries);
            for listing in listings.filter(|listing| overwritten.contains(&listing.key)) {
                *listing = Listing { key: KeyHash::of(""), removed: true, macs: None, ..*listing };
            }
        }
    }

    /// The entries of the oldest lost records stay kept; only the protection against older hand-backs ends.
    fn trim_lost(&mut self) {
        for stamp in self.lost.excess(0) {
            self.lost.0.remove(&stamp);
        }
    }
}

/// Returns the transaction that hands back `changes`. It fails if the store has changed one of their entries meanwhile.
pub fn hand_back(changes: &[Change<'_>], stamp: Stamp) -> Transaction {
    let mut transaction = Transaction::default();
    let mut record = Record { cause: Cause::HandedBack, ..Record::default() };

    for (key, kept) in changes.iter().flatten() {
        let Ok(key) = Key::new(key) else { continue };
        record.entries.push(kept.version.listing(key.as_str()));
        transaction = transaction.if_modified_at(key.clone(), kept.stored.unwrap_or_default());
        transaction.then.push(match &kept.version.text {
            Some(text) => {
                Operation::Put { key, value: text.as_bytes().to_vec().into(), stay: Lifetime::Forever }
            }
            None => Operation::Delete(key),
        });
    }

    transaction.then.push(leader::proposal(stamp, &record));
    transaction.enlarged()
}

/// What is known about the versions on both sides, while one reading is compared.
struct Comparison {
    course: Course,
    /// The revision of the reading before.
    own_revision: Revision,
    own_floor: Stamp,
    own_newest: Stamp,
    own: Index,
    /// The number of entries in each lost change.
    change_sizes: BTreeMap<Stamp, usize>,
    stored: Index,
    milestones: Milestones,
    /// The entries that the new records of the store list as changes that were made before.
    returned: BTreeSet<KeyHash>,
    /// The entries that they list as changes of which this sidecar has never heard.
    unheard: BTreeSet<KeyHash>,
}

impl Comparison {
    fn new(memory: &Memory, reading: Reading<'_>, course: Course) -> Self {
        let mut known = memory.journal.clone();
        known.0.extend(memory.lost.0.clone());

        let mut change_sizes = BTreeMap::new();
        // What an operator has taken over may be only a part of a change.
        let is_whole = |record: &&Record| matches!(record.cause, Cause::Changed | Cause::HandedBack);
        for record in memory.lost.records().map(|(_, record)| record).filter(is_whole) {
            let mut sizes = BTreeMap::<Stamp, usize>::new();
            for listing in &record.entries {
                *sizes.entry(listing.stamp).or_default() += 1;
            }
            change_sizes.extend(sizes);
        }

        let mut returned = BTreeSet::new();
        let mut unheard = BTreeSet::new();
        for (stamp, record) in
            reading.journal.records().filter(|(stamp, _)| !memory.journal.0.contains_key(stamp))
        {
            let is_forgotten = course != Course::Forward && stamp <= memory.floor;
            let is_news =
                record.cause == Cause::Changed && !is_forgotten && !memory.lost.0.contains_key(&stamp);
            let keys = if is_news { &mut unheard } else { &mut returned };
            keys.extend(record.entries.iter().map(|listing| listing.key));
        }

        Self {
            course,
            own_revision: memory.revision,
            own_floor: memory.floor,
            own_newest: memory.newest(),
            own: known.index(),
            change_sizes,
            stored: reading.journal.index(),
            milestones: reading.journal.milestones(),
            returned,
            unheard,
        }
    }

    /// Whether somebody has changed a kept entry in the store, after this sidecar had read what the store was left with.
    fn is_overwritten(&self, key: KeyHash, kept: &Kept, stored: Option<&Entry>) -> bool {
        let has_changed = stored.map(|entry| entry.revision) != kept.stored;
        let is_unstamped = has_changed && !self.returned.contains(&key);
        self.course == Course::Forward && (self.unheard.contains(&key) || is_unstamped)
    }

    /// Decides about an entry that was kept before. That old records make room in the store's journal is no reason to give it up.
    fn keep_on(&self, key: KeyHash, old: &Kept, stored: Option<&Entry>) -> Option<Kept> {
        if old.version.stamp <= listed_stamp(&self.stored, key).max(self.milestones.accepted) {
            return None;
        }
        self.kept(key, old.version.clone(), old.revision, old.change_size, stored)
    }

    /// Decides about an entry in which the sidecar has followed the store so far.
    fn begin_to_keep(&self, key: KeyHash, own: Option<&Entry>, stored: Option<&Entry>) -> Option<Kept> {
        let text = own.map(|entry| Arc::clone(&entry.text));
        let revision = own.map(|entry| entry.revision).unwrap_or_default();
        let differs = text.as_ref() != stored.map(|entry| &entry.text);
        let stored_stamp = listed_stamp(&self.stored, key).max(self.milestones.floor());

        let listed = match self.own.get(&key) {
            // It was written for others only. To this sidecar that is a removal, which must lose against the text at those others.
            Some(listing) if !listing.removed && own.is_none() => listing.stamp.just_before(),
            Some(listing) => listing.stamp,
            None => Stamp::default(),
        };
        if listed > stored_stamp.max(self.own_floor) {
            let version = Version { stamp: listed, text, unstamped_at: None };
            return self.kept(key, version, revision, self.change_sizes.get(&listed).copied(), stored);
        }

        let floor = if own.is_some() { self.own_floor } else { self.own_floor.just_before() };
        if differs && floor > stored_stamp {
            let version = Version { stamp: floor, text, unstamped_at: None };
            return self.kept(key, version, revision, None, stored);
        }

        let has_gone_back = match self.course {
            Course::Forward => false,
            Course::Back => stored.is_none_or(|entry| entry.revision <= self.own_revision),
            // The revisions of two stores cannot be compared.
            Course::Replaced => stored.is_none(),
        };
        if differs && has_gone_back && listed.max(self.own_floor) == stored_stamp {
            let stamp = self.own_newest.max(stored_stamp).just_after();
            let version = Version { stamp, text, unstamped_at: Some(self.own_revision) };
            return self.kept(key, version, revision, None, stored);
        }
        None
    }

    fn kept(
        &self,
        key: KeyHash,
        version: Version,
        revision: Revision,
        change_size: Option<usize>,
        stored: Option<&Entry>,
    ) -> Option<Kept> {
        // The lost record still shows the removal, if an older text is handed back later.
        if version.text.is_none() && stored.is_none() && self.own.contains_key(&key) {
            return None;
        }

        // Only the clocks say that this version is newer than the store's, or it is of another store. An operator must decide.
        let needs_operator = self.unheard.contains(&key) || self.course == Course::Replaced;
        Some(Kept {
            differs: version.text.as_ref() != stored.map(|entry| &entry.text),
            version,
            revision,
            stored: stored.map(|entry| entry.revision),
            change_size: if needs_operator { None } else { change_size },
        })
    }
}
