//! How a server that has gone back together with the store *recalls* the access rules that it has forgotten.
//!
//! Such a server has no newer copy of its own, and the members that have one may not write it back. So the leader gives each version
//! of an access rule a MAC, with a key that only servers have. A member cannot invent a version, and may thus be believed about any.
//!
//! A member can still leave a version out, or lack one that is private. So a server recalls nothing that lets a new caller in, and stops
//! using a rule that allows if it learns only that the rule has changed. What it recalls it keeps like any member, and it writes nothing
//! into the store.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{Kept, Memory};
use crate::{
    key::Revision,
    stamps::{
        Cause, Entries, Entry, KeyHash, Listing, MacOf, Macs, Record, Stamp, listed_stamp, review::Version,
    },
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
    /// Its key and text; `None` for a removal, and for a rule that the member may not read.
    pub entry: Option<(String, Arc<str>)>,
}

/// What a server needs to judge the versions that it is told.
pub struct Judge<'a> {
    /// Computes MACs.
    pub mac_of: MacOf<'a>,
    /// Whether a text is a rule that denies.
    pub denies: &'a dyn Fn(&str) -> bool,
    /// Whether the store has a rule that allows all that the rule with this text allows.
    pub is_allowed_already: &'a dyn Fn(&str) -> bool,
}

impl Judge<'_> {
    /// Whether `text` in place of `stored` lets a caller in that the store's rules keep out. `None` is no rule.
    fn lets_in(&self, text: Option<&str>, stored: Option<&Entry>) -> bool {
        match (text, stored) {
            (Some(text), _) if (self.denies)(text) => false,
            (_, Some(stored)) => (self.denies)(&stored.text),
            (Some(text), None) => !(self.is_allowed_already)(text),
            (None, None) => false,
        }
    }

    /// Returns the version that `listing` and `text` prove for the entry `key`.
    fn proved(&self, key: &str, listing: &Listing, text: Option<Arc<str>>) -> Option<Version> {
        let shown = listing.macs?;
        let genuine = Macs::of(self.mac_of, key, listing.stamp, text.as_deref().map(str::as_bytes))?;
        if shown.text == genuine.text {
            return Some(Version { stamp: listing.stamp, text, unstamped_at: None });
        }

        // Only the change is proved. That counts as a removal, which loses against the text if another member has it.
        let removal = Version { stamp: listing.stamp.just_before(), text: None, unstamped_at: None };
        (text.is_none() && shown.change == genuine.change).then_some(removal)
    }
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

    /// Returns the versions with a MAC that this sidecar has beyond `known`. `rules` returns its access rules, and is not
    /// called if there is nothing to tell.
    pub fn tell(&self, known: &Known, rules: impl FnOnce() -> Entries) -> Vec<Told> {
        let mut journal = self.journal.clone();
        journal.0.extend(self.lost.0.clone());

        let mut unknown = journal.index();
        unknown.retain(|_, listing| {
            listing.macs.is_some() && listing.stamp > known.floor && !known.stamps.contains(&listing.stamp)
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
        told.extend(unknown.into_values().map(|listing| Told { listing, entry: None }));
        told
    }

    /// Keeps those of the `told` versions that are genuine, newer than all that this sidecar knows, and let no new caller in. Returns
    /// whether there was one. `stored` are the entries of the last reading.
    pub fn recall(&mut self, told: &[Told], stored: &Entries, judge: &Judge<'_>) -> bool {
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
            let Some(version) = judge.proved(&key, listing, text) else { continue };

            let hash = KeyHash::of(&key);
            let earlier = self.kept.get(&key);
            let kept_stamp = earlier.map(|kept| kept.version.stamp).unwrap_or_default();
            let newest =
                floor.max(kept_stamp).max(listed_stamp(&journal, hash)).max(listed_stamp(&lost, hash));
            let stored = stored.get(&key);
            if version.stamp <= newest || judge.lets_in(version.text.as_deref(), stored) {
                continue;
            }

            // Without a quorum, `stored` is the saved copy, in which a kept entry hides that of the store.
            let differs = earlier.is_some_and(|kept| kept.differs)
                || version.text.as_ref() != stored.map(|entry| &entry.text);
            let stored_revision = earlier.map_or(stored.map(|entry| entry.revision), |kept| kept.stored);
            if version.stamp == listing.stamp {
                self.note_lost(Listing { key: hash, removed: version.text.is_none(), ..*listing });
            }
            let kept = Kept {
                version,
                revision: Revision::default(),
                stored: stored_revision,
                differs,
                change_size: None,
            };
            self.kept.insert(key, kept);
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
