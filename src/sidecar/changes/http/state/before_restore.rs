//! Finds the changes that a restore has lost: those from the backup to what the members knew. What was changed since the
//! restore stays.

use std::{collections::BTreeSet, sync::Arc};

use super::{BUNDLE_KEY, Entries, Moment, entries, oldest, plan::Plan, resolve};
use crate::backend::{Recollection, SharedBackend};
use outrigger_admin::Problem;
use outrigger_api::shared::BeforeRestore;
use outrigger_store::{Historical as _, Scan, Store};
use outrigger_store_core::key::{Key, Revision};
use outrigger_types::RecordKind;

/// The shared configuration now, and with the lost changes.
pub(super) struct Found {
    pub(super) current: Entries,
    /// Has the revision of the members' copy.
    pub(super) target: Entries,
    pub(super) witnesses: BeforeRestore,
    /// See [`Recollection::doubt`].
    pub(super) doubt: Option<String>,
}

/// Asks the members.
pub(super) async fn recollect(backend: &Arc<dyn SharedBackend>) -> Result<Recollection, Problem> {
    Arc::clone(backend).before_restore().await?.ok_or_else(|| {
        Problem::not_found(
            "no member has a copy from before a restore; after one, wait until `outrigger state sidecars` lists the members",
        )
    })
}

/// Compares what they knew with the store.
pub(super) async fn find(store: &Store, known: Recollection) -> Result<Found, Problem> {
    let Recollection { revision, entries: known, mut witnesses, doubt } = known;
    // The history begins with the restore.
    let backup = entries(store, oldest(store).await?).await?;
    let mut plan = Plan::new(entries(store, resolve(store, Moment::Now).await?).await?);
    if revision > last_change(store, &backup).await? {
        let keys: BTreeSet<Key> =
            known.keys().filter_map(|key| Key::new(key).ok()).chain(backup.items.keys().cloned()).collect();
        let is_kept_by_members = |key: &&Key| {
            RecordKind::from_key(key.as_str()).is_some_and(|(kind, _)| kind != RecordKind::Canary)
        };
        for key in keys.iter().filter(is_kept_by_members) {
            let (saved, now) = (backup.items.get(key), plan.current.items.get(key));
            let text = known.get(key.as_str()).map(String::as_bytes);
            if [saved, now].iter().any(|entry| entry.map(|entry| &*entry.value) == text) {
                continue;
            }
            if saved == now {
                plan.set(key, text.map(|text| text.to_vec().into()));
            } else {
                witnesses.changed_since.push(key.to_string());
            }
        }
    }
    Ok(Found { current: plan.current, target: Entries { revision, ..plan.target }, witnesses, doubt })
}

/// The revision of the last change in `backup`. A member whose copy is not newer was behind, and knows nothing beyond it.
async fn last_change(store: &Store, backup: &Entries) -> Result<Revision, Problem> {
    // Only the note of a change tells when an entry was deleted.
    let scan = Scan { prefix: BUNDLE_KEY.to_owned(), after: None, limit: 1 };
    let note = store.scan_at(backup.revision, &scan).await?.entries;
    let all = backup.items.values().chain(note.iter().map(|(_, entry)| entry));
    Ok(all.map(|entry| entry.modified).max().unwrap_or_default())
}
