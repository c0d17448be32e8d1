//! Keeps the shared entries from going back in time with the store (docs/internals/adr/0104). Pure.
//!
//! A store goes back when a backup is restored, or when its disks return to a snapshot. It may then use its revisions again, so
//! they cannot tell which of two versions of an entry is newer. *Stamps* can:
//!
//! - [`leader`] adds a [`Record`] to each transaction that changes shared entries. The record has a [`Stamp`], which is a time,
//!   and lists the changed keys. The latest records are the [`Journal`], which goes back together with the entries.
//! - [`memory`] is what a sidecar remembers of the journal. A record that it knows, and that the store lacks, is *lost*. The
//!   sidecar *keeps* the entries of lost records, and hands back those that it may write, with their original stamps.
//! - [`memory::recall`] gives a server that went back together with the store the access rules that it has forgotten.
//! - [`review`] chooses among what the members keep, for the operator who takes over the rest.
//!
//! **The invariant:** a sidecar replaces its version of an entry only by one that was written later, or after an operator has
//! accepted the restored state. A removal is a version, too.

pub mod leader;
pub mod memory;
pub mod review;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh64::xxh64;

use crate::{
    key::{Key, Revision},
    kv::Kv,
};

/// Prefix of the keys of the records. The stamp follows, in 16 hexadecimal digits.
pub const STAMPS_PREFIX: &str = "outrigger/stamps/";

/// When a change was first made, in microseconds since 1970 by the clock of the leader. 0 is before all changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Stamp(pub u64);

impl Stamp {
    /// Returns the stamp for a change at `now_ms` that follows the one with this stamp. It leaves a gap, so that
    /// [`Stamp::just_before`] and [`Stamp::just_after`] are the stamps of no record.
    pub fn next(self, now_ms: u64) -> Self {
        Self(now_ms.saturating_mul(1000).max(self.0.saturating_add(2)))
    }

    /// Returns a moment between this change and the one before.
    pub fn just_before(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns a moment between this change and the next.
    pub fn just_after(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the key of the record with this stamp.
    #[expect(clippy::expect_used, reason = "the text is always a valid key")]
    pub fn key(self) -> Key {
        Key::new(&format!("{STAMPS_PREFIX}{:016x}", self.0)).expect("a short text of ASCII is a valid key")
    }

    /// Returns the stamp in the key of a record; `None` for any other key.
    pub fn of_key(key: &str) -> Option<Self> {
        let digits = key.strip_prefix(STAMPS_PREFIX)?;
        let stamp = Self(u64::from_str_radix(digits, 16).ok()?);

        // Only one spelling counts, so that the keys are in the order of their stamps.
        (stamp.key().as_str() == key).then_some(stamp)
    }
}

/// Stands for the key of an entry. Every member reads the journal, but not every member may read all entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KeyHash(u64);

impl KeyHash {
    /// Returns the hash of `key`.
    pub fn of(key: &str) -> Self {
        Self(xxh64(key.as_bytes(), 0))
    }
}

/// The text of a shared entry, and the revision that has written it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The text.
    pub text: Arc<str>,
    /// The revision.
    pub revision: Revision,
}

/// Shared entries by their keys.
pub type Entries = BTreeMap<String, Entry>;

/// The change of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The entry.
    pub key: KeyHash,
    /// That of its record, or the original one if the change was lost and has come back.
    pub stamp: Stamp,
    /// Whether the entry was removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
    /// Set for an access rule, if the leader has the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub macs: Option<Macs>,
}

/// The proofs of one listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Macs {
    /// That the entry was changed at this time. A member that may not read the text can show this one.
    pub change: Mac,
    /// That it got this text, or was removed.
    pub text: Mac,
}

impl Macs {
    /// Returns those for the version of the entry `key` with this stamp and text; `None` as the text is a removal.
    pub fn of(mac_of: MacOf<'_>, key: &str, stamp: Stamp, text: Option<&[u8]>) -> Option<Self> {
        // No entry has such a key, so the two kinds cannot be confused.
        let change = mac_of(&format!("changed/{key}"), stamp, None)?;
        Some(Self { change, text: mac_of(key, stamp, text)? })
    }
}

/// Proves that a leader has written one version of an entry. 64 bits are enough, because only a server can test a guess.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Mac(pub u64);

/// Computes the MAC for a key, a stamp, and a text or a removal. It returns `None` without the key for that.
pub type MacOf<'a> = &'a dyn Fn(&str, Stamp, Option<&[u8]>) -> Option<Mac>;

/// Why a transaction was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// A member hands back changes that the store had lost.
    HandedBack,
    /// An operator takes over what the members have kept.
    TakenOver,
    /// An operator accepts the restored state, so the members give up what they have kept.
    Accepted,
    /// Somebody changes entries. A cause of a later release counts as this.
    #[default]
    #[serde(other)]
    Changed,
}

/// What a journal still knows when the records that told it are gone. Each is 0 if there was no such record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Milestones {
    /// The newest record that was removed to make room.
    pub trimmed: Stamp,
    /// The newest record with [`Cause::Accepted`].
    pub accepted: Stamp,
    /// The newest record with that cause, or with [`Cause::TakenOver`].
    pub reviewed: Stamp,
}

impl Milestones {
    /// Returns the moment up to which the entries count as complete, whether or not a record lists them.
    pub fn floor(self) -> Stamp {
        self.trimmed.max(self.accepted)
    }
}

/// The description of one transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Why it was made.
    pub cause: Cause,
    /// The entries that it has changed.
    pub entries: Vec<Listing>,
    /// The stamp of the newest record before it.
    pub previous: Stamp,
    /// Those of the journal before it.
    pub milestones: Milestones,
}

impl Record {
    /// Returns the value of its key.
    pub fn to_value(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}

/// Records by their stamps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Journal(BTreeMap<Stamp, Arc<Record>>);

/// The newest listing of each entry.
pub type Index = HashMap<KeyHash, Listing>;

impl Journal {
    /// Returns the journal in the state `kv`.
    pub fn of(kv: &Kv) -> Self {
        let mut journal = Self::default();
        for (key, entry) in kv.with_prefix(STAMPS_PREFIX) {
            journal.update(key.as_str(), Some(&entry.value));
        }
        journal
    }

    /// Takes the new value of a key of the store; `None` if it was deleted. Ignores keys that are not those of records. A value
    /// that cannot be read lists nothing.
    pub fn update(&mut self, key: &str, value: Option<&[u8]>) {
        let Some(stamp) = Stamp::of_key(key) else { return };
        match value {
            Some(value) => self.0.insert(stamp, Arc::new(serde_json::from_slice(value).unwrap_or_default())),
            None => self.0.remove(&stamp),
        };
    }

    /// Returns the stamp of the newest record; 0 without any.
    pub fn head(&self) -> Stamp {
        self.0.keys().next_back().copied().unwrap_or_default()
    }

    /// Returns whether it has the record with this stamp, or had it before that made room.
    pub fn covers(&self, stamp: Stamp) -> bool {
        self.0.contains_key(&stamp) || stamp <= self.milestones().trimmed
    }

    /// Returns whether the first record that `earlier` lacks was written right after the records of `earlier`, or there is none.
    pub fn continues(&self, earlier: &Self) -> bool {
        let first_new = self.records().find(|(stamp, _)| !earlier.0.contains_key(stamp));
        first_new.is_none_or(|(_, record)| record.previous == earlier.head())
    }

    /// Returns the records, the oldest first.
    pub fn records(&self) -> impl DoubleEndedIterator<Item = (Stamp, &Record)> {
        self.0.iter().map(|(stamp, record)| (*stamp, &**record))
    }

    /// Returns the latest milestones.
    pub fn milestones(&self) -> Milestones {
        let mut latest = Milestones::default();
        for (stamp, record) in self.records() {
            latest.trimmed = latest.trimmed.max(record.milestones.trimmed);
            latest.accepted = latest.accepted.max(record.milestones.accepted);
            latest.reviewed = latest.reviewed.max(record.milestones.reviewed);

            if record.cause == Cause::Accepted {
                latest.accepted = latest.accepted.max(stamp);
            }
            if matches!(record.cause, Cause::Accepted | Cause::TakenOver) {
                latest.reviewed = latest.reviewed.max(stamp);
            }
        }
        latest
    }

    /// Returns the newest listing of each entry.
    pub fn index(&self) -> Index {
        let mut index = Index::new();
        for listing in self.records().flat_map(|(_, record)| &record.entries) {
            let newest = index.entry(listing.key).or_insert(*listing);
            if listing.stamp > newest.stamp {
                *newest = *listing;
            }
        }
        index
    }

    /// Returns the stamps of the oldest records that must go, so that one with `listings` more fits.
    fn excess(&self, listings: usize) -> Vec<Stamp> {
        let mut records = self.0.len() + 1;
        let mut listings = listings + self.records().map(|(_, record)| record.entries.len()).sum::<usize>();

        let mut excess = Vec::new();
        for (stamp, record) in self.records() {
            if records <= MAX_RECORDS && listings <= MAX_LISTINGS {
                break;
            }
            excess.push(stamp);
            records -= 1;
            listings -= record.entries.len();
        }
        excess
    }
}

/// Returns the stamp of the newest listing of `key`; 0 if there is none.
fn listed_stamp(index: &Index, key: KeyHash) -> Stamp {
    index.get(&key).map(|listing| listing.stamp).unwrap_or_default()
}

/// Every sidecar holds the journal, and saves it with each change. A member that is away for more changes than this after a
/// restore can no longer tell what the store has lost.
pub const MAX_RECORDS: usize = 512;
/// Twice what the largest transaction lists, so that such a transaction does not displace all other records.
const MAX_LISTINGS: usize = 8192;
