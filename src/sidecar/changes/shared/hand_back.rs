//! Writes the changes that the store has lost, and that this sidecar has kept, back into the store. The leader checks them like any
//! other write of this member, so what it may not write waits for an operator.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::sync::watch;

use super::local_copy::Saved;
use crate::ownership::OWNERSHIP_RULES;
use outrigger_config::{Record, RecordKind, Succession};
use outrigger_process::state::ProcessState;
use outrigger_rt::clock;
use outrigger_store::{Level, Readable as _, Store, StoreError, Subject, Transactional as _};
use outrigger_store_core::{
    key::Key,
    outcome::CommandResult,
    stamps::memory::{self, Change, Kept},
};
use outrigger_types::Backoff;

/// The author of these writes in the history, before the name of the member.
const AUTHOR: &str = "hand-back";
/// Pause after an attempt that has failed. A refusal may end too, as when the clock of the leader is corrected.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_mins(5) };

/// Hands back whatever `latest` keeps, until its sender is dropped.
pub(super) async fn run(store: Store, state: Arc<ProcessState>, mut latest: watch::Receiver<Option<Saved>>) {
    let store = store.on_behalf_of(AUTHOR);
    let mut failures = 0;
    loop {
        let saved = latest.borrow_and_update().clone();
        let is_done = match saved.filter(|saved| !saved.memory.kept().is_empty()) {
            Some(saved) => hand_back(&store, &state, &saved).await.is_ok(),
            None => true,
        };

        let pause = if is_done { Duration::MAX } else { BACKOFF.delay(failures) };
        failures = if is_done { 0 } else { failures.saturating_add(1) };
        if let Ok(Err(_)) = tokio::time::timeout(pause, latest.changed()).await {
            return;
        }
    }
}

async fn hand_back(store: &Store, state: &ProcessState, saved: &Saved) -> Result<(), StoreError> {
    let service = Arc::clone(&state.running().bundle.directory.local.name);
    if state.tenants.is_pod(&service) {
        return Ok(());
    }

    // All members keep most entries, so they spare the leader what it would certainly refuse. Without an operator, more is open.
    let mut changes = Vec::new();
    for change in saved.memory.whole_changes() {
        if state.operators.initial().is_none() || is_own(store, &change, &service).await? {
            changes.push(change);
        }
    }

    let changes = without_widening(changes, saved, &service);
    if changes.is_empty() {
        return Ok(());
    }

    // Together, so that no other sidecar sees a mixture of old and new rules.
    let mut result = write(store, saved, &changes).await;
    if matches!(result, Err(StoreError::Denied(_))) && changes.len() > 1 {
        // One change that this member may not write must not hold up the others. It may be a denial, so nothing is allowed.
        for change in changes.chunks(1) {
            if !change.iter().any(may_allow) {
                result = write(store, saved, change).await.and(result);
            }
        }
    }
    result
}

/// Whether all entries of `change` concern only `service`. A removal concerns those whom the store's entry concerns.
async fn is_own(store: &Store, change: &Change<'_>, service: &str) -> Result<bool, StoreError> {
    let own = Subject::Service(service.to_owned());
    for (key, kept) in change {
        let text: Option<Bytes> = match (&kept.version.text, Key::new(key)) {
            (Some(text), _) => Some(text.as_bytes().to_vec().into()),
            (None, Ok(key)) => store.get(&key, Level::Eventual).await?.map(|entry| entry.value),
            (None, Err(_)) => None,
        };
        if text.is_none_or(|text| (OWNERSHIP_RULES.classify)(key, &text).subject != own) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Leaves out the `changes` that may allow a caller, if a lost rule that denies callers of `service` is not among them.
fn without_widening<'a>(mut changes: Vec<Change<'a>>, saved: &Saved, service: &str) -> Vec<Change<'a>> {
    let succession = Succession::of(saved.records.items.iter().map(|stored| &stored.record));
    let stays_lost = |key: &str| changes.iter().flatten().all(|(handed, _)| *handed != key);
    let is_denial_left = saved.memory.differences().any(|(key, kept)| {
        let is_denial = |rule: Record| rule.denies() && !succession.is_for_others(&rule, service);
        record(key, kept).is_some_and(is_denial) && stays_lost(key)
    });
    if is_denial_left {
        changes.retain(|change| !may_allow(change));
    }
    changes
}

/// Whether `change` writes a rule that does not deny, or removes a rule.
fn may_allow(change: &Change<'_>) -> bool {
    let mut rules = change.iter().filter(|(key, _)| key.starts_with(RecordKind::Intention.prefix()));
    rules.any(|(key, kept)| !record(key, kept).is_some_and(|rule| rule.denies()))
}

fn record(key: &str, kept: &Kept) -> Option<Record> {
    Record::from_key(key, kept.version.text.as_ref()?.as_bytes().to_vec().into())
}

/// Succeeds also if another member was faster. The sidecar then reads that member's write.
async fn write(store: &Store, saved: &Saved, changes: &[Change<'_>]) -> Result<(), StoreError> {
    let transaction = memory::hand_back(changes, saved.memory.journal().head().next(clock::wall_ms()));
    let outcome = store.transact(Store::next_op()?, transaction).await.inspect_err(|error| {
        tracing::debug!(%error, "cannot hand back changes that the store has lost");
    })?;

    if matches!(outcome.result, CommandResult::Transacted { held: true, .. }) {
        let entries: usize = changes.iter().map(Vec::len).sum();
        tracing::info!(
            entries,
            revision = outcome.revision.0,
            "changes that the store had lost are handed back"
        );
    }
    Ok(())
}
