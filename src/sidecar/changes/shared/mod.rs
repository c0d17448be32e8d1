//! Shared configuration: routes, authorization rules, policies of services and rate limits that are written into the
//! store and applied by all sidecars, over their configuration file. `store_to_workers` reads the store, `local_copy`
//! has the local copy, `view` shows the result. `config` merges the records with the file, and the reloader applies
//! them. If the store goes back in time, `loss_check` notices it, `hand_back` returns what this sidecar has kept, and `witnesses`
//! tells an operator about the rest. A server that has gone back too gets its access rules by `recall`.

mod asked_member;
mod client_admission;
mod hand_back;
mod hidden;
mod limit_effect;
mod local_copy;
mod loss_check;
mod neighbours;
mod no_effect;
mod older_release;
mod recall;
mod recent_changes;
pub(crate) mod rollouts;
mod route_effect;
mod rule_effect;
mod sidecar_status;
mod store_to_workers;
#[cfg(test)]
mod tests;
pub(crate) mod verdict;
mod view;
mod vote;
mod vote_queue;
mod witnesses;

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};

pub use self::{
    asked_member::{AskedMember, CHECK_METHOD, answer as answer_check},
    local_copy::{Saved, saved_records},
    neighbours::{instances, known_services},
    recall::{RECALL_METHOD, answer as answer_recall},
    sidecar_status::{STATUS_METHOD, answer as answer_status, query_all as query_sidecars},
    view::{applied_entry, intentions, list_status, policies, rate_limits, routes_elsewhere},
    vote::{VOTE_METHOD, Voter, shutting_down},
    witnesses::{KEPT_METHOD, answer as answer_kept, collect as collect_kept},
};
use self::{client_admission::SavedRules, store_to_workers::Follower};
use outrigger_config::Config;
use outrigger_process::{calls::MemberCalls, records::StoredRecord, reload::ReloadHandle, state::Process};
use outrigger_rt::Phase;
use outrigger_store::{EmbeddedStore, Store};
use outrigger_store_core::stamps::{Entries, Entry};
use outrigger_telemetry::metrics::SharedMetrics;

/// Reads the local copy of the shared configuration, or returns an empty one. Blocks.
pub fn load_local_copy(bundle: &Config) -> Saved {
    local_copy::path(bundle).and_then(|path| local_copy::read(&path)).unwrap_or_default()
}

/// Starts the tasks that follow `store` and pass its records to the reloader, until shutdown. `first` has the records
/// that are already applied. A sidecar that was away may have missed a revocation, so it accepts callers only after `trust` has
/// completed.
pub fn start(
    store: Store,
    reload: ReloadHandle,
    first: Saved,
    trust: impl Future<Output = ()> + Send + 'static,
    calls: MemberCalls,
    process: &mut Process,
) {
    let bundle = process.state.running().bundle;
    let has_copy = first.exists;
    let (persist_tx, latest) = watch::channel(None);
    let handing_back = hand_back::run(store.clone(), Arc::clone(&process.state), latest.clone());
    process.spawn_until(Phase::Stopped, "hand-back of lost changes", handing_back);
    if let Some(path) = local_copy::path(&bundle) {
        let service = Arc::clone(&bundle.directory.local.name);
        let copying = local_copy::run(path, service, first.clone(), latest, process.drain.watch());
        process.tasks.spawn("local copy of the shared configuration", copying);
    } else {
        tracing::warn!(
            "without mesh.data_dir there is no local copy of the shared configuration: a start without a quorum uses the \
             configuration file only"
        );
    }
    let age = store_to_workers::report_staleness(store.clone(), SharedMetrics::resolve(&process.registry));
    process.spawn_until(Phase::Stopped, "age of the shared configuration", age);
    let ((applied_tx, mut rules_read), (known_tx, rules_applied)) =
        (watch::channel(false), watch::channel(false));

    // Only a server goes back together with the store, and only one with an application has callers.
    let (recalled_tx, recollections) = mpsc::channel(1);
    let recalls =
        bundle.listeners.inbound.is_some() && store.embedded().is_some_and(EmbeddedStore::has_rule_key);
    let (has_asked, until_asked) = oneshot::channel();
    if recalls {
        let asker = recall::Asker::new(Arc::clone(&process.state), store.clone(), calls, recalled_tx);
        process.spawn_until(
            Phase::Stopped,
            "recall of access rules",
            asker.run(rules_read.clone(), has_asked),
        );
    } else {
        drop(has_asked);
    }

    let (tenants_store, state) = (store.clone(), Arc::clone(&process.state));
    process.spawn_until(Phase::Stopped, "reach of rules", async move {
        if rules_read.wait_for(|is_read| *is_read).await.is_ok() {
            crate::pods::until_tenants_are_known(&tenants_store, &state).await;
            if has_copy && !state.running().has_inherited_sockets {
                trust.await;
            }
            let _ = until_asked.await;
            known_tx.send_replace(true);

            // Pods may not read the history, and reading that of etcd writes to it.
            if tenants_store.embedded().is_some()
                && !state.tenants.is_pod(&state.running().bundle.directory.local.name)
            {
                Box::pin(recent_changes::read_history(tenants_store, state)).await;
            }
        }
    });

    let saved =
        match (has_copy && !first.memory.awaits_proof(), process.state.running().has_inherited_sockets) {
            (false, _) => SavedRules::None,
            (true, false) => SavedRules::Old,
            (true, true) => SavedRules::Recent,
        };
    let admission = client_admission::run(Arc::clone(&process.state.opening), rules_applied, saved);
    process.spawn_until(Phase::Stopped, "client admission", admission);
    let follower = Follower::new(
        store.reading_newest(),
        reload,
        (Arc::clone(&process.state), first),
        persist_tx,
        applied_tx,
    );
    // Requests are served during the drain, so updates continue until then.
    process.spawn_until(Phase::Stopped, "shared configuration", follower.run(recollections));
}

/// Returns `records` in the form that the memory of lost changes compares.
fn as_entries(records: &[StoredRecord]) -> Entries {
    let entry = |StoredRecord { record, revision }: &StoredRecord| {
        (record.key(), Entry { text: String::from_utf8_lossy(&record.text).into(), revision: *revision })
    };
    records.iter().map(entry).collect()
}
