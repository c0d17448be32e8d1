//! Keeps the keys of token issuers up to date: checks files and fetches URLs. Runs on the control runtime.
//! `identity::jwt` verifies tokens with the keys.
//!
//! Keys are replaced as a whole or not at all. If a source fails, the old keys stay in use. A token with an unknown key
//! is rejected and triggers an earlier refresh.

use std::{sync::Arc, time::Duration};

use rustc_hash::FxHashMap;
use tokio::{sync::watch, task::AbortHandle};

use crate::message::error::causes;
use outrigger_client::key_sets::{self, FetchError};
use outrigger_identity::jwt::{
    Issuer, IssuerKeys, KeySet, KeySetError, KeySource, Update, Verifier, read_keys,
};
use outrigger_rt::clock;
use outrigger_snapshot::{MeshSnapshot, SnapshotCell};
use outrigger_telemetry::metrics::{JwksMetrics, RefreshOutcome, Registry};
use outrigger_types::{Backoff, Mono};

/// Interval for checking a file.
const FILE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failure, unless the regular interval is shorter.
const BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(60) };
/// Minimum time between two fetches of a URL, whatever keys tokens name: anyone can invent such a token.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the keys of all issuers in `cell` up to date, and follows every generation from `published`. Returns when the
/// sender is dropped; dropping the future ends all refreshes.
pub async fn run(
    cell: SnapshotCell,
    registry: Arc<Registry>,
    mut published: watch::Receiver<u64>,
    mut rng: fastrand::Rng,
) {
    let mut tasks = FxHashMap::default();
    loop {
        let snapshot = cell.load();
        let issuers = snapshot.inbound.jwt.as_deref().map(Verifier::issuers).unwrap_or_default();
        reconcile(&mut tasks, issuers, &registry, &mut rng);
        drop(snapshot);
        if published.changed().await.is_err() {
            return;
        }
    }
}

/// Reads the key files of all issuers once, so that the first request finds their keys. An error is shown in the
/// status; [`run`] logs it when it occurs again. Blocks.
pub fn read_files(snapshot: &MeshSnapshot) {
    for issuer in snapshot.inbound.jwt.as_deref().map(Verifier::issuers).unwrap_or_default() {
        match read_keys(&issuer.params.source) {
            Some(Ok(set)) => {
                issuer.keys.update(set);
                issuer.keys.set_last_error(None);
            }
            Some(Err(error)) => issuer.keys.set_last_error(Some(with_causes(&error))),
            None => {}
        }
    }
}

/// The refresh task of one issuer; dropping it ends the task.
struct RefreshTask {
    source: KeySource,
    keys: Arc<IssuerKeys>,
    task: AbortHandle,
}

impl Drop for RefreshTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "one task per issuer, aborted when it leaves or the runner is dropped"
)]
fn reconcile(
    tasks: &mut FxHashMap<Arc<str>, RefreshTask>,
    issuers: &[Issuer],
    registry: &Registry,
    rng: &mut fastrand::Rng,
) {
    let mut updated = FxHashMap::default();
    for issuer in issuers {
        let name = &issuer.params.issuer;
        let existing = tasks.remove(name);
        // Existing keys were read from this source at the start, unless the source has changed.
        let succeeded = existing.is_none() && !issuer.keys.load().is_empty();
        let is_same =
            |task: &RefreshTask| task.source == issuer.params.source && Arc::ptr_eq(&task.keys, &issuer.keys);
        let task = existing.filter(is_same).unwrap_or_else(|| {
            let (source, keys) = (issuer.params.source.clone(), Arc::clone(&issuer.keys));
            let refresher = Refresher {
                issuer: Arc::clone(name),
                source: source.clone(),
                keys: Arc::clone(&keys),
                metrics: JwksMetrics::resolve(registry, name),
                failures: 0,
                succeeded,
                rng: rng.fork(),
            };
            RefreshTask { source, keys, task: tokio::spawn(refresher.run()).abort_handle() }
        });
        updated.insert(Arc::clone(name), task);
    }
    // The remaining tasks belong to removed issuers.
    *tasks = updated;
}

/// Why a refresh failed.
#[derive(Debug, thiserror::Error)]
enum RefreshError {
    #[error(transparent)]
    Content(#[from] KeySetError),
    #[error("fetching failed")]
    Fetch(#[from] FetchError),
    #[error("the reading task failed")]
    Reader(#[from] tokio::task::JoinError),
}

/// The refresh task of one source.
struct Refresher {
    issuer: Arc<str>,
    source: KeySource,
    keys: Arc<IssuerKeys>,
    metrics: Arc<JwksMetrics>,
    /// Consecutive failures.
    failures: u32,
    /// Whether this source has ever provided keys.
    succeeded: bool,
    rng: fastrand::Rng,
}

impl Refresher {
    async fn run(mut self) {
        loop {
            let started = clock::now();
            match self.load().await {
                Ok(set) => self.on_success(set),
                Err(error) => self.on_failure(&error),
            }
            self.wait(started).await;
        }
    }

    async fn load(&self) -> Result<KeySet, RefreshError> {
        if let KeySource::Url(url) = &self.source {
            let body = key_sets::get(url).await?;
            return Ok(KeySet::from_jwks(&body)?);
        }
        let source = self.source.clone();
        // Blocking: a file on an unreachable server must not stop the control runtime.
        let read = outrigger_rt::spawn_blocking(move || read_keys(&source)).await?;
        Ok(read.unwrap_or_else(|| Ok(KeySet::empty()))?)
    }

    fn on_success(&mut self, set: KeySet) {
        let (found, ignored) = (set.len(), set.ignored().to_owned());
        let has_changed = self.keys.update(set) == Update::Changed;
        if has_changed || self.failures > 0 {
            let ignored = (!ignored.is_empty()).then_some(ignored);
            tracing::info!(issuer = &*self.issuer, keys = found, ignored, "JWT issuer keys updated");
        }
        self.failures = 0;
        self.succeeded = true;
        self.keys.set_last_error(None);
        let outcome = if has_changed { RefreshOutcome::Changed } else { RefreshOutcome::Unchanged };
        self.metrics.record_refresh(outcome, found);
    }

    fn on_failure(&mut self, error: &RefreshError) {
        if !self.succeeded && self.failures == 0 {
            // The old keys come from another source, which is no longer configured.
            self.keys.update(KeySet::empty());
        }
        self.failures = self.failures.saturating_add(1);
        let key_count = self.keys.load().len();
        let reason = with_causes(error);
        self.keys.set_last_error(Some(reason.clone()));
        self.metrics.record_refresh(RefreshOutcome::Failure, key_count);
        // Logged once per series of failures; the metric counts all of them.
        if self.failures == 1 {
            tracing::error!(
                issuer = &*self.issuer,
                reason,
                keys = key_count,
                "cannot refresh JWT issuer keys; earlier keys from this source stay in use"
            );
        }
    }

    /// Waits until the next refresh is due.
    async fn wait(&mut self, started: Mono) {
        let (regular, min_interval) = match &self.source {
            KeySource::File(_) | KeySource::Secret(_) => (FILE_INTERVAL, FILE_INTERVAL),
            KeySource::Url(url) => (url.refresh, MIN_INTERVAL.min(url.refresh)),
        };
        let interval = interval(regular, self.failures);
        // Jitter, so that sidecars that started together do not fetch at the same time.
        let due = clock::instant(started.after(interval.mul_f64(0.9 + self.rng.f64() * 0.2)));
        let soonest = clock::instant(started.after(min_interval));
        let requested = async {
            self.keys.refresh_requested().await;
            tokio::time::sleep_until(soonest).await;
        };
        tokio::select! {
            () = tokio::time::sleep_until(due) => {}
            () = requested => {}
        }
    }
}

/// Returns the time from the start of one refresh to that of the next.
fn interval(regular: Duration, failures: u32) -> Duration {
    let Some(doublings) = failures.checked_sub(1) else { return regular };
    BACKOFF.delay(doublings).min(regular)
}

fn with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    causes(error).map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_fetches_are_retried_with_capped_exponential_backoff() {
        let regular = Duration::from_secs(300);
        let seconds: Vec<u64> =
            [0, 1, 2, 3, 7, 8, 50].map(|failures| interval(regular, failures).as_secs()).to_vec();
        assert_eq!(seconds, [300, 1, 2, 4, 60, 60, 60]);
        assert_eq!(interval(Duration::from_secs(1), 9), Duration::from_secs(1));
    }
}
