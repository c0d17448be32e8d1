//! What holds for all entries: names that fit, texts that sidecars accept, and the share of the limits that a namespace has.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;

use crate::gateway::Entries;
use outrigger_changes::NO_ROOM;
use outrigger_config::{Record, findings_of};

/// Returns `name`, or its start and a hash if it is too long for an entry.
pub(crate) fn fit(name: String) -> String {
    if name.len() <= MAX_NAME {
        return name;
    }
    let hash = HEXLOWER.encode(&digest(&SHA256, name.as_bytes()).as_ref()[..HASH_BYTES]);
    let start: String = name.chars().take(MAX_NAME - hash.len() - 1).collect();
    format!("{start}_{hash}")
}

/// Returns the index of a record that every sidecar would reject, and the cause.
pub(crate) fn first_invalid(records: &[Record]) -> Option<(usize, String)> {
    findings_of(records).into_iter().find_map(|findings| {
        // A misspelt key is both missing and unknown.
        let errors = findings.items.into_iter().filter(|item| item.severity == "error").take(3);
        let causes: Vec<String> = errors
            .map(|error| {
                let details: Vec<String> = error.label.into_iter().chain(error.help).collect();
                match details.is_empty() {
                    true => error.message,
                    false => format!("{} ({})", error.message, details.join("; ")),
                }
            })
            .collect();
        let index = records.iter().position(|record| record.key() == findings.file).unwrap_or_default();
        (!causes.is_empty()).then(|| (index, causes.join("; ")))
    })
}

/// What entries cost the sidecars.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Size {
    pub(crate) entries: usize,
    /// Of their keys and texts.
    pub(crate) bytes: usize,
    /// The estimated bytes of their compiled regular expressions.
    pub(crate) regexes: usize,
}

impl Size {
    pub(crate) fn of(records: &[Record]) -> Self {
        Self {
            entries: records.len(),
            bytes: records.iter().map(|record| record.key().len() + record.text.len()).sum(),
            regexes: records.iter().map(Record::regex_bytes).sum(),
        }
    }

    /// Of the entries that an owner has in the store.
    pub(crate) fn of_stored(entries: Option<&Entries>) -> Self {
        let record = |(key, text): (&String, &String)| Record::from_key(key, text.clone().into());
        Self::of(&entries.into_iter().flatten().filter_map(record).collect::<Vec<_>>())
    }

    /// What it has more than `other`.
    pub(crate) fn beyond(self, other: Self) -> Self {
        Self {
            entries: self.entries.saturating_sub(other.entries),
            bytes: self.bytes.saturating_sub(other.bytes),
            regexes: self.regexes.saturating_sub(other.regexes),
        }
    }

    fn add(&mut self, more: Self) {
        self.entries += more.entries;
        self.bytes += more.bytes;
        self.regexes += more.regexes;
    }
}

/// What each namespace uses of its share, for routes or for ConfigMaps.
#[derive(Default)]
pub(crate) struct Quota<'a> {
    used: BTreeMap<&'a str, Size>,
    /// Also the objects that were refused, each as one entry. Reading them takes time from all namespaces.
    read: BTreeMap<&'a str, Size>,
}

impl<'a> Quota<'a> {
    /// Counts what is in use, whether it fits or not.
    pub(crate) fn add(&mut self, namespace: &'a str, size: Size) {
        self.used.entry(namespace).or_default().add(size);
    }

    /// # Errors
    /// The cause, if `more` does not fit.
    pub(crate) fn check(&self, namespace: &str, more: Size) -> Result<(), String> {
        let used = self.used.get(namespace).copied().unwrap_or_default();
        let exceeds = |part: fn(Size) -> usize| part(more) > 0 && part(used) + part(more) > part(SHARE);
        let what = if exceeds(|size| size.entries) {
            format!("{MAX_ENTRIES} shared entries")
        } else if exceeds(|size| size.bytes) {
            format!("{} KiB of shared entries", SHARE.bytes >> 10)
        } else if exceeds(|size| size.regexes) {
            format!("{} MiB of compiled regular expressions", SHARE.regexes >> 20)
        } else {
            return Ok(());
        };
        Err(format!("{OVER_SHARE} would have more than {what}; older objects come first"))
    }

    /// Counts an object that is about to be read.
    ///
    /// # Errors
    /// The cause, if enough was read in its namespace.
    pub(crate) fn begin_reading(&mut self, namespace: &'a str) -> Result<(), String> {
        let read = self.read.entry(namespace).or_default();
        if read.entries >= MAX_READ.entries
            || read.bytes >= MAX_READ.bytes
            || read.regexes >= MAX_READ.regexes
        {
            return Err(format!(
                "{OVER_SHARE} has far more such objects than fit into its {MAX_ENTRIES} shared entries, so this one is not read; \
                 delete older ones that are not in use"
            ));
        }
        read.entries += 1;
        Ok(())
    }

    /// Counts what is read of an object.
    pub(crate) fn add_read(&mut self, namespace: &'a str, size: Size) {
        self.read.entry(namespace).or_default().add(size);
    }
}

/// Whether the `cause` of a refusal is the share of a namespace, or a full mesh.
pub(crate) fn is_about_quota(cause: &str) -> bool {
    cause.starts_with(OVER_SHARE) || cause.starts_with(NO_ROOM)
}

/// The reason of a condition or an event about a share.
pub(crate) const QUOTA_EXCEEDED: &str = "QuotaExceeded";
/// Begins each cause that [`Quota`] gives.
const OVER_SHARE: &str = "the namespace";
/// Longest name of an entry or a service.
pub(crate) const MAX_NAME: usize = 64;
/// Enough that nobody finds a name with the hash of another.
const HASH_BYTES: usize = 10;
/// A namespace has this many for routes, and as many for ConfigMaps. The mesh has room for 64 that use all of both.
pub(crate) const MAX_ENTRIES: usize = 250;
/// The expressions take some tenths of a second to compile.
const SHARE: Size = Size { entries: MAX_ENTRIES, bytes: 256 << 10, regexes: 32 << 20 };
const MAX_READ: Size = Size { entries: 4 * MAX_ENTRIES, bytes: 16 * SHARE.bytes, regexes: 2 * SHARE.regexes };
