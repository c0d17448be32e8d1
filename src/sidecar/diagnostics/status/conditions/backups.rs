//! Follows the events about backups in the history, on a server. `outrigger_store::backups` says what they mean.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use super::Parts;
use outrigger_process::state::Process;
use outrigger_rt::{Phase, clock};
use outrigger_store::{
    Historical as _, Store, StoreError, StoreMode,
    backups::Backups,
    core::key::Revision,
    events::{EVENTS_PREFIX, Event},
};
use outrigger_telemetry::metrics::ConditionMetrics;

/// Starts the task on a server. Elsewhere, the result never knows of a backup.
pub(super) fn follow(parts: &Arc<Parts>, process: &mut Process) -> watch::Receiver<Backups> {
    let (sender, receiver) = watch::channel(Backups::default());
    let bundle = parts.state.running().bundle;
    let is_server = bundle.store.as_ref().is_some_and(|store| store.mode == StoreMode::Server);

    if is_server && let Some(store) = parts.store.clone() {
        let metrics = ConditionMetrics::resolve(&process.registry);
        process.spawn_until(Phase::Draining, "history of backups", run(store, sender, metrics));
    }
    receiver
}

async fn run(store: Store, published: watch::Sender<Backups>, metrics: ConditionMetrics) {
    let mut backups = Backups::default();
    let mut read_up_to = Revision(0);
    loop {
        // A failure leaves the position as it was. Other conditions report a store that does not answer.
        let reading = tokio::time::timeout(READ_TIMEOUT, catch_up(&store, &mut read_up_to, &mut backups));
        if let Ok(Ok(())) = reading.await {
            // Only now, or an old backup would seem to be the last one while the history is still being read.
            metrics.set_last_backup(backups.saved_ms.map(|ms| ms / 1000));
            published.send_replace(backups.clone());
        }
        clock::next_tick(INTERVAL).await;
    }
}

/// Reads the events after `position`, and advances it. Cancel-safe: both change together.
async fn catch_up(store: &Store, position: &mut Revision, backups: &mut Backups) -> Result<(), StoreError> {
    loop {
        let next = match store.changes(EVENTS_PREFIX, *position).await {
            Ok((changes, next)) => {
                for event in changes.iter().flat_map(Event::in_change) {
                    backups.observe(&event);
                }
                if changes.is_empty() {
                    *position = next;
                    return Ok(());
                }
                next
            }
            Err(StoreError::Compacted { oldest }) => oldest,
            Err(error) => return Err(error),
        };

        if next <= *position {
            return Ok(());
        }
        *position = next;
    }
}

/// Nothing about a backup is urgent, but an operator who has mended the job wants to see the warning end.
const INTERVAL: Duration = Duration::from_secs(2);
/// For one round. A longer history is read in several.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
