//! Runs the outlier detection of every service: reads the endpoints' counters and applies ejections. Nothing else
//! writes ejections. Runs on the control runtime.

use std::{sync::Arc, time::Duration};

use rustc_hash::{FxHashMap, FxHashSet};

use outrigger_policy::{
    classify::Outcome,
    outlier::{Observation, OutlierAction, OutlierDetector, OutlierParams},
};
use outrigger_rt::{DrainWatch, Phase, clock};
use outrigger_snapshot::{Cluster, EndpointLive, SnapshotCell, TlsEpoch};
use outrigger_types::{Mono, short_duration};

/// Interval for checking failure limits, ends of ejections and other time-based changes.
const TICK: Duration = Duration::from_millis(250);

/// Runs the outlier detection for the services of the snapshot in `cell` until the process stops. Cancel-safe: yes.
pub async fn watch_outliers(cell: SnapshotCell, mut drain: DrainWatch, mut rng: fastrand::Rng) {
    let (mut services, mut generation) = (FxHashMap::default(), None);
    loop {
        tokio::select! {
            () = drain.reached(Phase::Stopped) => return,
            () = clock::next_tick(TICK) => {}
        }
        let snapshot = cell.load();
        let (now, is_new) =
            (clock::now(), generation.replace(snapshot.generation) != Some(snapshot.generation));
        if is_new {
            let present: FxHashSet<usize> = snapshot.all_clusters().map(|cluster| key(cluster)).collect();
            services.retain(|key, _| present.contains(key));
        }
        // Without attempts, nothing about a service changes with time.
        for cluster in snapshot.all_clusters().filter(|cluster| is_new || cluster.live.was_used()) {
            let new = || Service { detector: OutlierDetector::default(), epoch: cluster.tls.epoch() };
            services.entry(key(cluster)).or_insert_with(new).evaluate(cluster, now, &mut rng);
        }
    }
}

struct Service {
    detector: OutlierDetector,
    epoch: TlsEpoch,
}

/// Identifies a service by its live state, which survives reloads.
fn key(cluster: &Cluster) -> usize {
    Arc::as_ptr(&cluster.live).addr()
}

impl Service {
    fn evaluate(&mut self, cluster: &Cluster, now: Mono, rng: &mut fastrand::Rng) {
        let epoch = cluster.tls.epoch();
        if std::mem::replace(&mut self.epoch, epoch) != epoch {
            // Endpoints that rejected the former certificate may accept the new one.
            cluster.endpoints.iter().for_each(|endpoint| endpoint.live.signal_recovery());
        }
        match &cluster.params.outlier_detection {
            Some(params) => apply_ejections(&mut self.detector, cluster, params, now, rng),
            // Disabled by a reload.
            None => {
                self.detector = OutlierDetector::default();
                cluster.endpoints.iter().for_each(|endpoint| endpoint.live.uneject(now));
            }
        }
        cluster.refresh(now);
    }
}

fn apply_ejections(
    detector: &mut OutlierDetector,
    cluster: &Cluster,
    params: &OutlierParams,
    now: Mono,
    rng: &mut fastrand::Rng,
) {
    let observations: Vec<Observation> =
        cluster.endpoints.iter().map(|endpoint| observation(&endpoint.live)).collect();
    for action in detector.evaluate(params, &observations, now, rng) {
        let (OutlierAction::Eject { index, .. } | OutlierAction::Return { index }) = action;
        let Some(endpoint) = cluster.endpoints.get(index) else { continue };
        let service = &cluster.params.name;
        match action {
            OutlierAction::Eject { cause, until, .. } => {
                endpoint.live.eject(cause, now);
                cluster.metrics.record_ejection(cause);
                let (reason, out_for) = (cause.as_str(), until.since(now));
                tracing::warn!(%service, endpoint = %endpoint.label, reason, out_for = %short_duration(out_for), "endpoint is ejected");
            }
            OutlierAction::Return { .. } => {
                endpoint.live.uneject(now);
                tracing::info!(%service, endpoint = %endpoint.label, "endpoint is no longer ejected");
            }
        }
    }
}

fn observation(live: &EndpointLive) -> Observation {
    Observation {
        id: live.id().0,
        outcomes: Outcome::ALL.map(|outcome| live.outcomes(outcome)),
        tripped: live.take_reached_threshold(),
        has_recovered: live.take_recovery_signal(),
    }
}
