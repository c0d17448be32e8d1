//! Chooses among what the members report, for an operator who takes over lost changes or accepts the restored state. Whether a
//! member is believed is decided by the caller, who knows what the entries mean.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use super::{Cause, Entries, Journal, KeyHash, Listing, Stamp, listed_stamp};
use crate::key::Revision;

/// One version of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// When it was written.
    pub stamp: Stamp,
    /// `None` for a removal.
    pub text: Option<Arc<str>>,
    /// Set if its change had no stamp, so that `stamp` is an estimate: the revision at which the member had this version.
    #[serde(default)]
    pub unstamped_at: Option<Revision>,
}

impl Version {
    /// Returns how a record lists this version of the entry `key`.
    pub fn listing(&self, key: &str) -> Listing {
        Listing { key: KeyHash::of(key), stamp: self.stamp, removed: self.text.is_none(), macs: None }
    }

    fn age(&self) -> (Stamp, Option<Revision>) {
        (self.stamp, self.unstamped_at)
    }
}

/// What one member knows beyond the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The entries that it keeps, by their keys.
    pub kept: BTreeMap<String, Version>,
    /// The lost changes of all entries, also of those that it may not read.
    pub lost: Vec<Listing>,
    /// Its entries that it does not keep are as they were at this moment; 0 unless that is later than the floor of the store.
    pub floor: Stamp,
    /// Whether it waits for the review of a loss.
    pub knows_of_loss: bool,
}

/// The newest version of one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The version.
    pub version: Version,
    /// The positions of the reports that have it.
    pub sources: BTreeSet<usize>,
    /// Whether no report has the text of another entry of its change, or of a later version that is known to exist.
    pub is_incomplete: bool,
}

/// Returns the newest version of each entry of which a report has a newer one than the store. The store has `journal`, and
/// the entries `stored`. `may_read` tells whether the member with the report at a position gets the entry with this key and text.
pub fn newest(
    reports: &[&Report],
    journal: &Journal,
    stored: &Entries,
    may_read: impl Fn(usize, &str, &str) -> bool,
) -> BTreeMap<String, Choice> {
    let index = journal.index();
    let accepted = journal.milestones().accepted;
    let is_news = |key: KeyHash, stamp: Stamp| stamp > listed_stamp(&index, key).max(accepted);

    // A member knows only the hash of a key that was removed, unless the store shows it that key.
    let reported = reports.iter().flat_map(|report| report.kept.keys().map(String::as_str));
    let names: HashMap<KeyHash, &str> =
        reported.chain(stored.keys().map(String::as_str)).map(|key| (KeyHash::of(key), key)).collect();

    let mut choices = BTreeMap::new();
    for (source, report) in reports.iter().enumerate() {
        for (key, version) in &report.kept {
            if is_news(KeyHash::of(key), version.stamp) {
                offer(&mut choices, key, version, source);
            }
        }
        for listing in report.lost.iter().filter(|listing| listing.removed) {
            if let Some(key) = names.get(&listing.key)
                && is_news(listing.key, listing.stamp)
            {
                offer(
                    &mut choices,
                    key,
                    &Version { stamp: listing.stamp, text: None, unstamped_at: None },
                    source,
                );
            }
        }
    }

    // A member that agrees with the store keeps nothing, although its version may be newer than what another member keeps.
    for (source, report) in reports.iter().enumerate() {
        let lost: HashMap<KeyHash, Stamp> =
            report.lost.iter().map(|listing| (listing.key, listing.stamp)).collect();
        let mut agreeing = Vec::new();
        for (key, choice) in choices.iter().filter(|(key, _)| !report.kept.contains_key(key.as_str())) {
            let is_readable = |text: &Arc<str>| may_read(source, key, text);
            let known_at = report.floor.max(lost.get(&KeyHash::of(key)).copied().unwrap_or_default());
            let (stamp, text) = match stored.get(key) {
                Some(entry) if is_readable(&entry.text) => (report.floor, Some(Arc::clone(&entry.text))),
                _ if choice.version.text.as_ref().is_some_and(is_readable) => (known_at.just_before(), None),
                _ => continue,
            };
            if stamp > choice.version.stamp {
                agreeing.push((key.clone(), Version { stamp, text, unstamped_at: None }));
            }
        }
        for (key, version) in agreeing {
            offer(&mut choices, &key, &version, source);
        }
    }

    let chosen: HashMap<KeyHash, Stamp> =
        choices.iter().map(|(key, choice)| (KeyHash::of(key), choice.version.stamp)).collect();
    let lacks_text = |listing: &&Listing| {
        !listing.removed
            && is_news(listing.key, listing.stamp)
            && chosen.get(&listing.key).is_none_or(|stamp| *stamp < listing.stamp)
    };
    let missing = reports.iter().flat_map(|report| &report.lost).filter(lacks_text);
    let (missing_keys, missing_stamps): (BTreeSet<_>, BTreeSet<_>) =
        missing.map(|listing| (listing.key, listing.stamp)).unzip();

    for (key, choice) in &mut choices {
        choice.is_incomplete =
            missing_keys.contains(&KeyHash::of(key)) || missing_stamps.contains(&choice.version.stamp);
    }
    choices
}

/// Returns the stamps of the records that have brought back what the store has lost the last time. Accepting the restored state
/// undoes them. Those after an earlier loss were made before the changes that were lost the last time.
pub fn returns_since_last_loss(reports: &[&Report], journal: &Journal) -> Vec<Stamp> {
    let returns = || {
        journal.records().filter(|(_, record)| matches!(record.cause, Cause::HandedBack | Cause::TakenOver))
    };

    let returned = returns().flat_map(|(_, record)| &record.entries);
    let still_lost = reports.iter().flat_map(|report| &report.lost);
    let last_lost = returned.chain(still_lost).map(|listing| listing.stamp).max().unwrap_or_default();

    let since = last_lost.max(journal.milestones().accepted);
    returns().map(|(stamp, _)| stamp).filter(|stamp| *stamp > since).collect()
}

fn offer(choices: &mut BTreeMap<String, Choice>, key: &str, version: &Version, source: usize) {
    match choices.get_mut(key) {
        Some(choice) if choice.version.age() >= version.age() => {
            if choice.version.text == version.text {
                choice.sources.insert(source);
            }
        }
        Some(choice) => {
            if choice.version.text != version.text {
                choice.sources.clear();
            }
            choice.version = version.clone();
            choice.sources.insert(source);
        }
        None => {
            let choice = Choice { version: version.clone(), sources: [source].into(), is_incomplete: false };
            choices.insert(key.to_owned(), choice);
        }
    }
}
