//! Keeps private entries from the members of other services: in what the servers of the store give them, and in what other members
//! ask them. `config` says who may read an entry, and pods.rs has the narrower view of pods.

use std::cell::OnceCell;

use bytes::Bytes;

use crate::{
    core::rollout::Rollout,
    http::canary::ROLLOUTS,
    pods::{Parsed, parse_once},
};
use outrigger_config::{Record, RecordKind, Succession};
use outrigger_store::{EntryView, MemberEntries};
use outrigger_store_core::{
    area::SHARED_PREFIXES,
    key::{Key, Revision},
    kv::Kv,
    outcome::Versioned,
};

/// What the servers of the store give to members that are neither servers nor pods.
#[derive(Debug, Default)]
pub struct EntriesForMembers {
    records: Parsed<Record>,
}

impl MemberEntries for EntriesForMembers {
    fn view<'a>(&'a self, kv: &'a Kv, service: &'a str) -> EntryView<'a> {
        let succession = OnceCell::new();
        Box::new(move |key, entry| {
            if !may_be_private(&entry.value) {
                return Some(entry.value.clone());
            }

            let may_read = |record: &Record| {
                record.is_readable_by(service, succession.get_or_init(|| self.succession(kv)))
            };
            if key.as_str().starts_with(ROLLOUTS) {
                return self.part_of_rollout(kv, &entry.value, may_read);
            }
            self.record(key, entry).is_none_or(|record| may_read(&record)).then(|| entry.value.clone())
        })
    }

    fn widened_at(&self, kv: &Kv, service: &str, prefix: &str, after: Revision) -> Option<Revision> {
        // One of the watches of a sidecar is enough. `state log` asks that of routes where the history begins.
        if prefix != RecordKind::Route.prefix() {
            return None;
        }
        let canaries = kv.with_prefix(RecordKind::Canary.prefix());
        let changed: Vec<_> = canaries.filter(|(_, entry)| entry.modified > after).collect();
        if changed.is_empty() {
            return None;
        }

        let succession = self.succession(kv);
        let leads_here = |key: &Key| {
            let from = key.as_str().strip_prefix(RecordKind::Canary.prefix()).unwrap_or_default();
            succession.later_versions(from).iter().any(|version| **version == *service)
        };
        let widened =
            changed.into_iter().filter(|(key, _)| leads_here(key)).map(|(_, entry)| entry.modified).max()?;

        let with_canaries = self.view(kv, service);
        let without_canaries = |record: &Record| record.is_readable_by(service, &Succession::default());
        let is_inherited = |(key, entry): (&Key, &Versioned)| {
            let own_part = if key.as_str().starts_with(ROLLOUTS) {
                self.part_of_rollout(kv, &entry.value, without_canaries)
            } else {
                self.record(key, entry)
                    .is_none_or(|record| without_canaries(&record))
                    .then(|| entry.value.clone())
            };
            own_part != with_canaries(key, entry)
        };
        let entries = SHARED_PREFIXES.into_iter().flat_map(|prefix| kv.with_prefix(prefix));
        entries.filter(|(_, entry)| may_be_private(&entry.value)).any(is_inherited).then_some(widened)
    }
}

impl EntriesForMembers {
    fn record(&self, key: &Key, entry: &Versioned) -> Option<Record> {
        let record = Record::from_key(key.as_str(), entry.value.clone())?;
        Some(parse_once(&self.records, key, entry, || record))
    }

    fn succession(&self, kv: &Kv) -> Succession {
        let canaries = kv.with_prefix(RecordKind::Canary.prefix());
        let canaries: Vec<Record> = canaries.filter_map(|(key, entry)| self.record(key, entry)).collect();
        Succession::of(&canaries)
    }

    /// Returns the rollout `value` with the changes as a member would see them.
    fn part_of_rollout(&self, kv: &Kv, value: &Bytes, may_read: impl Fn(&Record) -> bool) -> Option<Bytes> {
        let mut rollout: Rollout = serde_json::from_slice(value).ok()?;
        let mut is_whole = true;
        rollout.changes.retain(|name, change| {
            let old = Key::new(name).ok().and_then(|key| self.record(&key, kv.get(&key)?));
            let new = change.text.clone().and_then(|text| Record::from_key(name, text.into()));
            let reads_old = old.as_ref().map(&may_read);
            let reads_new = new.as_ref().map(&may_read);
            if reads_old != Some(false) && reads_new != Some(false) {
                return true;
            }

            is_whole = false;
            if reads_new == Some(false) {
                change.text = None;
            }
            if reads_old == Some(false) {
                change.seen = 0;
            }
            reads_old == Some(true) || reads_new == Some(true)
        });
        if is_whole {
            return Some(value.clone());
        }

        // It describes the requests that the hidden entries match.
        rollout.touched = None;
        serde_json::to_vec(&rollout).ok().map(Bytes::from)
    }
}

/// Whether the entry or rollout `value` has one of the keys that make an entry private, or an escape that could spell one. Each
/// member asks about each entry, on the thread of the heartbeats, so the others are not parsed.
fn may_be_private(value: &[u8]) -> bool {
    let text = String::from_utf8_lossy(value);
    ["only", "headers", "\\x", "\\u", "\\U"].iter().any(|word| text.contains(word))
}
