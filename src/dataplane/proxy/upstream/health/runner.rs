//! Runs one task for each endpoint with health checks, and stores the results for the data plane and the admin API.

use std::{sync::Arc, time::Duration};

use rustc_hash::FxHashMap;
use tokio::{sync::watch, task::AbortHandle};

use super::{CheckFailure, Schedule, check_once, other_port, own_tls};
use crate::upstream::pool;
use outrigger_policy::{
    health::{CheckResult, HealthState, Thresholds, Transition},
    queue::CallerId,
};
use outrigger_rt::clock;
use outrigger_snapshot::{
    Cluster, Endpoint, EndpointId, EndpointSource, HealthCheckParams, SelectionId, SnapshotCell,
};
use outrigger_types::{EndpointAddress, Priority};

/// Time between two connections to an application that has refused one.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Stands for this sidecar in the queue of its application. A check waits there before its timeout begins.
const OWN_CHECKS: CallerId = CallerId { service: 1, instance: 0 };
/// Time between two looks at the result of a first check.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Longest time for which a [`FirstRound`] holds back an endpoint of the first priority.
const FIRST_ROUND_TIMEOUT: Duration = Duration::from_millis(200);

/// Runs the health checks of the snapshot in `cell`, and updates them with every generation from `published`. Returns
/// when the sender is dropped; dropping the future ends all checks.
pub async fn run(cell: SnapshotCell, mut published: watch::Receiver<u64>, mut rng: fastrand::Rng) {
    let mut running = FxHashMap::default();
    let mut reconnecting = std::pin::pin!(reconnect_loop(&cell));
    loop {
        let snapshot = cell.load();
        reconcile(&mut running, snapshot.all_clusters(), &mut rng);
        drop(snapshot);
        tokio::select! {
            changed = published.changed() => if changed.is_err() { return },
            () = &mut reconnecting => {}
        }
    }
}

/// Waits until an endpoint of `selection` has passed its first check, or all have failed it, at most for the connect timeout.
/// Returns whether there is an endpoint to try now. Cancel-safe.
pub(crate) async fn until_checked(cluster: &Cluster, selection: SelectionId) -> bool {
    let started = clock::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let endpoints = || cluster.selection(selection).endpoints().map(|endpoint| &endpoint.live);
        let (is_over, now) = (!endpoints().any(|one| one.awaits_check() && !one.is_retired()), clock::now());
        let has_given_up = is_over || now.since(started) >= cluster.params.connect_timeout;
        if has_given_up {
            endpoints().for_each(|one| one.mark_check_overdue());
        }
        let is_usable =
            cluster.has_available(selection, now) || cluster.last_resorts(selection, &[]).next().is_some();
        if is_usable || has_given_up {
            return is_usable;
        }
    }
}

/// Notices when an application that refuses connections is back: its callers avoid it, so they would not. Never returns.
async fn reconnect_loop(cell: &SnapshotCell) {
    loop {
        tokio::time::sleep(RECONNECT_INTERVAL).await;
        let snapshot = cell.load();
        let refusing = snapshot
            .inbound
            .cluster
            .endpoints
            .first()
            .filter(|_| snapshot.inbound.refuses_connections())
            .cloned();
        drop(snapshot);
        if let Some(endpoint) = refusing
            && outrigger_net::dial(&endpoint.address, RECONNECT_INTERVAL).await.is_ok()
        {
            endpoint.live.on_connected();
            endpoint.cluster.forget_failures();
        }
    }
}

/// The task of one endpoint; dropping it ends the checks.
struct Check {
    /// Fingerprint of its configuration; a change starts a new task.
    fingerprint: String,
    cluster: watch::Sender<Arc<Cluster>>,
    task: AbortHandle,
}

impl Drop for Check {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The first checks of a service of which no endpoint is known yet. Their successes count together. Otherwise the requests that
/// wait would all go to the endpoint that answers first, whatever its weight, its hash keys or its priority.
#[derive(Clone)]
struct FirstRound {
    /// Held by each check that has not ended.
    running: watch::Sender<()>,
    first_priority: u8,
}

impl FirstRound {
    fn of(cluster: &Cluster) -> Option<Self> {
        let is_first = cluster.endpoints.iter().all(|endpoint| endpoint.live.awaits_check());
        let first_priority = cluster.endpoints.iter().map(|endpoint| endpoint.priority).min()?;
        (is_first && !cluster.params.only_healthy)
            .then(|| Self { running: watch::Sender::new(()), first_priority })
    }

    /// Waits for the other checks, after that of an endpoint with `priority` has passed. A backup waits for all of them.
    async fn finish(self, priority: u8) {
        let mut others = self.running.subscribe();
        drop(self.running);
        if priority > self.first_priority {
            let _ = others.changed().await;
        } else {
            let _ = tokio::time::timeout(FIRST_ROUND_TIMEOUT, others.changed()).await;
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "one task per checked endpoint, aborted when it leaves or the runner is dropped"
)]
fn reconcile<'a>(
    running: &mut FxHashMap<EndpointId, Check>,
    clusters: impl Iterator<Item = &'a Arc<Cluster>>,
    rng: &mut fastrand::Rng,
) {
    let mut updated = FxHashMap::default();
    for cluster in clusters {
        let of_service = format!(
            "{:?}",
            (&cluster.params.health_check, cluster.params.protocol, cluster.params.only_healthy)
        );
        let (count, round) = (cluster.endpoints.len(), FirstRound::of(cluster));
        for (index, endpoint) in cluster.endpoints.iter().enumerate() {
            let Some(params) = &cluster.params.health_check else {
                endpoint.live.assume_healthy();
                continue;
            };
            let id = endpoint.live.id();
            let fingerprint = format!("{of_service} {:?}", (&endpoint.host, endpoint.check_port));
            let existing = running.remove(&id).filter(|check| check.fingerprint == fingerprint);
            let check = existing.unwrap_or_else(|| {
                let schedule = match cluster.params.only_healthy || endpoint.live.awaits_check() {
                    true => Schedule::at_once(params.interval, clock::now()),
                    false => Schedule::new(params.interval, index, count, clock::now(), rng),
                };
                let (sender, receiver) = watch::channel(Arc::clone(cluster));
                let work = check_loop(
                    receiver,
                    Arc::clone(endpoint),
                    params.clone(),
                    (schedule, round.clone()),
                    rng.fork(),
                );
                let task = tokio::spawn(work).abort_handle();
                Check { fingerprint, cluster: sender, task }
            });
            check.cluster.send_replace(Arc::clone(cluster));
            updated.insert(id, check);
        }
        cluster.refresh(clock::now());
    }
    // The remaining tasks belong to endpoints that were removed or are checked differently now.
    *running = updated;
}

async fn check_address(
    cluster: &Cluster,
    (endpoint, address): (&Endpoint, &EndpointAddress),
    params: &HealthCheckParams,
) -> Result<(), CheckFailure> {
    let host = cluster.host_of(endpoint);
    let service = host.as_deref().unwrap_or(&cluster.params.name);
    let HealthCheckParams { ref kind, port, timeout, .. } = *params;
    let tls = own_tls::of_check(params, cluster, endpoint).await?;
    match endpoint.check_port.or(port) {
        Some(port) => other_port::check(kind, service, (address, port), &tls, timeout).await,
        None => check_once(kind, cluster.params.protocol, service, address, &tls, timeout).await,
    }
}

/// The IPv6 address at which requests reach a host that refuses IPv4. With `dns`, such an address is an
/// endpoint with checks of its own.
fn alternate_of<'a>(cluster: &'a Cluster, address: &EndpointAddress) -> Option<&'a EndpointAddress> {
    if matches!(cluster.params.source, EndpointSource::Dns { .. }) {
        return None;
    }
    cluster.endpoints.iter().find(|endpoint| endpoint.address == *address)?.alternate.as_ref()
}

async fn check_loop(
    cluster: watch::Receiver<Arc<Cluster>>,
    endpoint: Arc<Endpoint>,
    params: HealthCheckParams,
    (mut schedule, mut round): (Schedule, Option<FirstRound>),
    mut rng: fastrand::Rng,
) {
    let thresholds = Thresholds { healthy: params.healthy_threshold, unhealthy: params.unhealthy_threshold };
    let mut state = HealthState::new(thresholds);
    loop {
        tokio::time::sleep_until(clock::instant(schedule.due())).await;
        let current = Arc::clone(&cluster.borrow());
        let service = &current.params.name;
        let room = match current.live.slots().filter(|_| params.port.is_none()) {
            Some(slots) => {
                Some((slots.wait(OWN_CHECKS, Priority::Critical).await, pool::make_room(&current).await))
            }
            None => None,
        };
        let mut checked = check_address(&current, (&endpoint, &endpoint.address), &params).await;
        drop(room);
        if let Err(CheckFailure::Connect(_)) = checked
            && let Some(alternate) = alternate_of(&current, &endpoint.address)
            && check_address(&current, (&endpoint, alternate), &params).await.is_ok()
        {
            checked = Ok(());
        }
        let passed = checked.is_ok();
        if let Some(round) = round.take().filter(|_| passed) {
            round.finish(endpoint.priority).await;
        }
        let has_declined = matches!(checked, Err(CheckFailure::Status { .. } | CheckFailure::NotServing(_)));
        current.metrics.record_health_check(passed);
        if passed {
            endpoint.live.signal_recovery();
        }
        match state.observe(if passed { CheckResult::Passed } else { CheckResult::Failed }) {
            Some(Transition::BecameHealthy) => {
                if !endpoint.live.passes_checks() && !endpoint.live.awaits_check() {
                    tracing::info!(%service, endpoint = %endpoint.label, "endpoint is healthy again");
                    current.live.forget_failures();
                }
                endpoint.live.record_health_check(true, None, clock::wall());
                cluster.borrow().refresh(clock::now());
            }
            Some(Transition::BecameUnhealthy) => {
                let reason = checked.err().map(|failure| failure.to_string()).unwrap_or_default();
                tracing::warn!(%service, endpoint = %endpoint.label, reason, "endpoint is unhealthy");
                endpoint.live.record_health_check(false, Some(reason), clock::wall());
                cluster.borrow().refresh(clock::now());
            }
            None => {}
        }
        schedule.schedule_next(!passed || !endpoint.live.passes_checks(), clock::now(), &mut rng);
        // A former primary may be back as a replica within a second.
        if has_declined && current.params.only_healthy && endpoint.live.passes_checks() {
            schedule.confirm_soon(clock::now());
        }
    }
}
