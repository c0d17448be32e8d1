//! Keeps the latest changes of shared entries that concern this sidecar in the state of the process.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use outrigger_config::{Record, RecordKind, Succession};
use outrigger_process::{
    changes::{Change, Edit, MAX_CHANGES, with_newest},
    records::{RecordState, SharedView},
    state::{ProcessState, Running},
};
use outrigger_rt::{clock, run_blocking};
use outrigger_store::{Historical as _, Store, StoreError};
use outrigger_store_core::{key::Revision, outcome};

/// The write or deletion of an entry.
#[derive(Debug)]
pub(super) struct Write {
    /// The entry before and after it.
    pub(super) states: [Option<Record>; 2],
    pub(super) revision: Revision,
    /// Seconds since 1970; 0 if unknown.
    pub(super) at: u64,
    /// The key of the running rollout that has it.
    pub(super) rollout: Option<String>,
}

impl Write {
    pub(super) fn of(change: &outcome::Change) -> Self {
        let states = [&change.before, &change.after]
            .map(|entry| Record::from_key(change.key.as_str(), entry.as_ref()?.value.clone()));
        Self { states, revision: change.revision, at: change.at_ms / 1000, rollout: None }
    }
}

/// Records `writes`, which have just been applied over `previous`. They include all of the rollouts that apply now.
pub(super) fn record(state: &ProcessState, previous: &SharedView, writes: Vec<Write>) {
    let mut new = run_blocking(|| describe(&state.running(), previous, writes));
    state.update(|running| {
        let mut known = running.changes.to_vec();
        // A rollout is written again for each ring, but keeps its place and its time.
        known.retain(|old| {
            let is_same = |one: &Change| *old == Change { at: old.at, revision: old.revision, ..one.clone() };
            !old.is_rollout || new.iter().position(is_same).map(|at| new.remove(at)).is_some()
        });
        running.changes = with_newest(new, &known);
    });
}

/// Forgets the changes of a store that was replaced or restored, because their revisions mean nothing now.
pub(super) fn forget(state: &ProcessState) {
    state.update(|running| {
        running.changes = running.changes.iter().filter(|one| one.key.is_empty()).cloned().collect();
    });
}

/// Adds the changes from shortly before the start. Without them, the present entries count as added at an unknown time.
pub(super) async fn read_history(store: Store, state: Arc<ProcessState>) {
    let running = state.running();
    let Ok(Ok(writes)) =
        tokio::time::timeout(HISTORY_TIMEOUT, history(&store, running.shared.revision)).await
    else {
        return;
    };
    let mut all = run_blocking(|| describe(&running, &running.shared, writes));
    state.update(|running| {
        let mut known = running.changes.to_vec();
        known.retain(|old| !all.iter().any(|one| one.key == old.key && one.revision == old.revision));
        all.extend(known);
        all.sort_by_key(|one| Reverse((one.at, one.revision)));
        running.changes = with_newest(all, &[]);
    });
}

/// Reads only one page for each kind, because all sidecars of a mesh may start at once.
async fn history(store: &Store, applied: Revision) -> Result<Vec<Write>, StoreError> {
    let after = match store.revision_at(clock::wall_ms().saturating_sub(HISTORY_MS)).await {
        Err(StoreError::Compacted { oldest }) => Revision(oldest.0.saturating_sub(1)),
        after => after?,
    };
    let mut writes = Vec::new();
    for kind in RecordKind::APPLIED {
        let (changes, _) = store.changes(kind.prefix(), after).await?;
        writes.extend(changes.iter().filter(|change| change.revision <= applied).map(Write::of));
    }
    Ok(writes)
}

/// The newest of `writes` that concern this sidecar. Older ones are not parsed.
fn describe(running: &Running, previous: &SharedView, mut writes: Vec<Write>) -> Vec<Change> {
    let (node, local) = (running.bundle.node(), &running.bundle.directory.local);
    let succession = Succession::of(running.shared.records.iter().map(|one| &one.record));
    let applies = |record: &&Record| match [&*running.shared, previous]
        .into_iter()
        .find_map(|view| state_in(view, record))
    {
        Some(RecordState::Applied) => true,
        Some(RecordState::Elsewhere) => false,
        // These apply in part although they are invalid.
        Some(RecordState::Quarantined { .. }) if !record.denies() && !record.has_egress() => false,
        Some(RecordState::Quarantined { .. }) | None => {
            record.may_apply_to(&succession, &local.name, node, &local.tags)
        }
    };
    writes.sort_by_key(|write| Reverse(write.revision));
    let changes = writes.into_iter().filter_map(|Write { states, revision, at, rollout }| {
        let states = states.each_ref().map(Option::as_ref);
        let change = Change::of_entry(states.map(|record| record.filter(applies)), &local.name)?;
        let (is_rollout, key) =
            (rollout.is_some(), rollout.or_else(|| states[0].or(states[1]).map(Record::key))?);
        Some(Change { key, revision: revision.0, at, edit: Edit::between(states), is_rollout, ..change })
    });
    changes.take(MAX_CHANGES).collect()
}

/// `None` unless `view` has this very text.
fn state_in<'v>(view: &'v SharedView, record: &Record) -> Option<&'v RecordState> {
    let key = (record.kind.prefix(), &record.name);
    let at =
        view.records.binary_search_by_key(&key, |one| (one.record.kind.prefix(), &one.record.name)).ok()?;
    view.records.get(at).filter(|one| one.record == *record).map(|one| &one.state)
}

/// How far the history is read: an incident during which somebody restarts the sidecar.
const HISTORY_MS: u64 = 3 * 60 * 60 * 1000;
const HISTORY_TIMEOUT: Duration = Duration::from_secs(30);
