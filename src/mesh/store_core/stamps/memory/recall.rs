//! How a server that has gone back together with the store *recalls* the access rules that it has forgotten.
//!
//! Such a server has no newer copy of its own, and the members that have one may not write it back. So the leader gives each version
//! of an access rule a [`Mac`], with a key that only servers have. A member cannot invent a version, and may thus be believed about any.
//!
//! A member can still leave a version out, or lack one that is private. So a server never recalls a rule that allows where the store
//! has none, nor the end of a rule that denies. What it recalls it keeps like any member, and writes nothing into the store.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{Kept, Memory};
use crate::{
    key::Revision,
    stamps::{Cause, Entries, Entry, KeyHash, Listing, MacOf, Record, Stamp, listed_stamp, review::Version},
};

/// The changes that a server knows already.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Known {
    floor: Stamp,
    stamps: BTreeSet<Stamp>,
}

/// A version of an access rule, as a member tells it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Told {
    /// Its listing, with the MAC.
    pub listing: Listing,
    /// Its key and text; `None` for a removal, of which a member knows only the listing.
    pub entry: Option<(String, Arc<str>)>,
}

impl Memory {
    /// Returns the changes that no member needs to tell this sidecar.
    pub fn known(&self) -> Known {
        let listings = self.journal.records().flat_map(|(_, record)| &record.entries);
        Known {
            floor: self.journal.milestones().floor(),
            stamps: listings.map(|listing| listing.stamp).collect(),
        }
    }

    /// Returns the versions with a MAC that this sidecar has beyond `known`. `rules` returns those of its access rules that the asker
    /// may read. It is not called if there is nothing to tell.
    pub fn tell(&self, known: &Known, rules: impl FnOnce() -> Entries) -> Vec<Told> {
        let mut journal = self.journal.clone();
        journal.0.extend(self.lost.0.clone());

        let mut unknown = journal.index();
        unknown.retain(|_, listing| {
            listing.mac.is_some() && listing.stamp > known.floor && !known.stamps.contains(&listing.stamp)
        });
        if unknown.is_empty() {
            return Vec::new();
        }

        let mut told = Vec::new();
        for (key, entry) in rules() {
            if let Some(listing) = unknown.remove(&KeyHash::of(&key)) {
                told.push(Told { listing, entry: Some((key, entry.text)) });
            }
        }
        let removals = unknown.into_values().filter(|listing| listing.removed);
        told.extend(removals.map(|listing| Told { listing, entry: None }));
        told
    }

    /// Keeps those of the `told` versions that are genuine, newer than all that this sidecar knows, and let no new caller in. Returns
    /// whether there was one. `stored` are the entries of the last reading, and `denies` tells whether a text is a rule that denies.
    ///
    /// A quorum must have confirmed that reading after the member has answered. Otherwise this sidecar might only be behind.
    pub fn recall(
        &mut self,
        told: &[Told],
        stored: &Entries,
        mac_of: MacOf<'_>,
        denies: impl Fn(&str) -> bool,
    ) -> bool {
        let (journal, lost) = (self.journal.index(), self.lost.index());
        let floor = self.floor.max(self.journal.milestones().floor());

        let mut has_recalled = false;
        for Told { listing, entry } in told {
            let (key, text) = match entry {
                Some((key, text)) => (key.clone(), Some(Arc::clone(text))),
                None => match self.name_of(listing.key, stored) {
                    Some(key) => (key, None),
                    None => continue,
                },
            };

            let hash = KeyHash::of(&key);
            let kept_stamp = self.kept.get(&key).map(|kept| kept.version.stamp).unwrap_or_default();
            let newest =
                floor.max(kept_stamp).max(listed_stamp(&journal, hash)).max(listed_stamp(&lost, hash));
            if listing.stamp <= newest {
                continue;
            }

            let mac = mac_of(&key, listing.stamp, text.as_deref().map(str::as_bytes));
            let stored = stored.get(&key);
            if mac.is_none() || mac != listing.mac || lets_in(text.as_deref(), stored, &denies) {
                continue;
            }

            let kept = Kept {
                differs: text.as_ref() != stored.map(|entry| &entry.text),
                version: Version { stamp: listing.stamp, text, unstamped_at: None },
                revision: Revision::default(),
                stored: stored.map(|entry| entry.revision),
                change_size: None,
            };
            self.kept.insert(key, kept);
            self.note_lost(Listing { key: hash, removed: entry.is_none(), ..*listing });
            has_recalled = true;
        }
        has_recalled
    }

    /// Adds `listing` to the lost records, so that no older version that is handed back replaces it.
    fn note_lost(&mut self, listing: Listing) {
        // A record with this cause may have only a part of its change, and is never handed back.
        let part = || Arc::new(Record { cause: Cause::TakenOver, ..Record::default() });
        Arc::make_mut(self.lost.0.entry(listing.stamp).or_insert_with(part)).entries.push(listing);
    }

    /// Returns the key with this hash, if the store or this sidecar has such an entry.
    fn name_of(&self, hash: KeyHash, stored: &Entries) -> Option<String> {
        stored.keys().chain(self.kept.keys()).find(|key| KeyHash::of(key) == hash).cloned()
    }
}

/// Whether `text` in place of `stored` adds a rule that allows, or ends one that denies. `None` is no rule.
fn lets_in(text: Option<&str>, stored: Option<&Entry>, denies: impl Fn(&str) -> bool) -> bool {
    match (text, stored) {
        (Some(text), _) if denies(text) => false,
        (_, Some(stored)) => denies(&stored.text),
        (Some(_), None) => true,
        (None, None) => false,
    }
}
