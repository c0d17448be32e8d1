//! Metrics by the tag `version` of the instance that got a request. They are families of their own, kept apart from the recorder:
//! versions come and go for as long as a sidecar runs, so their series and their memory must end with them.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    Exemplar, Exemplars, HotCounter, HotHistogram, Registry, RequestOutcome, exposition,
    family::{REQUEST, families},
    labels::{OVERFLOW, RETENTION_PERIOD},
};
use outrigger_types::{Direction, Mono, text_enum};

families! {
    REQUESTS: Counter = "outrigger_version_requests_total",
        "Requests whose last attempt went to an instance with this version, by result.";
    DURATION: Histogram(REQUEST) = "outrigger_version_request_duration_seconds",
        "Time from the first byte of such a request to the last byte of its response.";
    CONNECTIONS: Counter = "outrigger_version_connections_total",
        "TCP connections to an instance with this version, counted when they end.";
}

text_enum! {
    /// How a request to a version has ended.
    pub enum VersionResult {
        /// With a status below 400.
        Served = "served",
        /// With a 4xx, or a gRPC status that blames the client.
        Rejected = "rejected",
        /// With a 5xx or a gRPC server error, or its response broke off.
        Failed = "failed",
        /// Its client left before the response.
        Cancelled = "cancelled",
    }
}

/// Metrics of one version of one service. Its series last for as long as somebody has the handle, and five minutes more.
#[derive(Debug)]
pub struct VersionMetrics {
    requests: [HotCounter; VersionResult::ALL.len()],
    duration: HotHistogram,
    /// Those that worked, and those that failed.
    connections: [HotCounter; 2],
}

impl VersionMetrics {
    /// Returns the shared handle of this version. Versions beyond a limit share the label value `__overflow__`.
    pub fn resolve(registry: &Registry, direction: Direction, service: &str, version: &str) -> Arc<Self> {
        let known = &mut registry.lock().version_series.0;
        let mut key = (direction.as_str(), Arc::from(service), Arc::from(version));
        if !known.contains_key(&key) {
            let first = (key.0, Arc::clone(&key.1), Arc::from(""));
            let of_service =
                known.range(first..).take_while(|(other, _)| other.0 == key.0 && other.1 == key.1);
            if known.len() * VersionResult::ALL.len() >= registry.max_series {
                (key.1, key.2) = (OVERFLOW.into(), OVERFLOW.into());
            } else if of_service.count() >= MAX_VERSIONS {
                key.2 = OVERFLOW.into();
            }
        }
        let create = || Series { metrics: Arc::new(Self::new(registry.writers)), unused_since: None };
        let series = known.entry(key).or_insert_with(create);
        series.unused_since = None;
        Arc::clone(&series.metrics)
    }

    fn new(writers: usize) -> Self {
        let counter = |_| HotCounter::new(writers, metrics::Counter::noop());
        Self {
            requests: std::array::from_fn(counter),
            duration: HotHistogram::new(writers, REQUEST),
            connections: std::array::from_fn(counter),
        }
    }

    /// Counts a finished request.
    pub fn observe(&self, result: VersionResult, outcome: &RequestOutcome<'_>) {
        self.requests[result as usize].add(1);
        self.duration.observe(outcome.duration);
        if let Some((trace, at)) = outcome.trace {
            self.duration.set_exemplar(Exemplar { trace, duration: outcome.duration, at });
        }
    }

    /// Counts a TCP connection that has ended.
    pub fn record_connection(&self, result: super::TcpResult) {
        self.connections[usize::from(result.is_failure())].add(1);
    }
}

/// The series of all versions, by direction, service and version.
#[derive(Clone, Debug, Default)]
pub(super) struct VersionSeries(BTreeMap<(&'static str, Arc<str>, Arc<str>), Series>);

#[derive(Clone, Debug)]
struct Series {
    metrics: Arc<VersionMetrics>,
    /// When no endpoint was first seen to have it.
    unused_since: Option<Mono>,
}

impl VersionSeries {
    /// Forgets the versions that no endpoint has had for the period of retention.
    pub(super) fn expire(&mut self, now: Mono) {
        self.0.retain(|_, series| {
            Arc::strong_count(&series.metrics) > 1
                || now.since(*series.unused_since.get_or_insert(now)) < RETENTION_PERIOD
        });
    }

    pub(super) fn render(&self, text: &mut String, exemplars: Exemplars) {
        if self.0.is_empty() {
            return;
        }
        let all = self.0.iter().map(|((direction, service, version), series)| {
            ([("direction", *direction), ("service", &**service), ("version", &**version)], &series.metrics)
        });
        exposition::header(text, &REQUESTS);
        for (labels, metrics) in all.clone() {
            for (result, counter) in VersionResult::ALL.iter().zip(&metrics.requests) {
                let labels = labels.into_iter().chain([("result", result.as_str())]);
                exposition::sample(text, REQUESTS.name, labels, counter.value());
            }
        }
        exposition::header(text, &DURATION);
        for (labels, metrics) in all.clone() {
            let mut snapshot = metrics.duration.snapshot();
            if exemplars == Exemplars::Hidden {
                snapshot.exemplars.clear();
            }
            exposition::histogram(text, DURATION.name, &labels, &snapshot);
        }
        exposition::header(text, &CONNECTIONS);
        for (labels, metrics) in all {
            for (result, counter) in ["served", "failed"].into_iter().zip(&metrics.connections) {
                let labels = labels.into_iter().chain([("result", result)]);
                exposition::sample(text, CONNECTIONS.name, labels, counter.value());
            }
        }
    }
}

/// Versions of one service at a time. More are a tag that differs for each instance.
const MAX_VERSIONS: usize = 16;

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use super::*;

    fn at(minutes: u64) -> Mono {
        Mono::ZERO.after(Duration::from_secs(60 * minutes))
    }

    fn resolve(registry: &Registry, service: &str, version: &str) -> Arc<VersionMetrics> {
        VersionMetrics::resolve(registry, Direction::Outbound, service, version)
    }

    /// The services and versions in a scrape.
    fn shown(registry: &Registry, now: Mono) -> BTreeSet<String> {
        let text = registry.render(now);
        let lines = text.lines().filter(|line| line.starts_with(REQUESTS.name));
        let values = lines.map(|line| line.split('"').collect::<Vec<_>>());
        values.map(|values| format!("{} {}", values[3], values[5])).collect()
    }

    #[test]
    fn a_new_version_each_hour_leaves_nothing_behind_even_if_nobody_scrapes() {
        let registry = Registry::new(2000, 1);
        for hour in 0..1000 {
            let _running = resolve(&registry, "shop", &format!("v{hour}"));
            registry.retain(&super::super::LiveLabels::default(), at(60 * hour));
            assert!(registry.lock().version_series.0.len() <= 2);
        }
        let _running = resolve(&registry, "shop", "last");
        registry.render(at(60_000));
        assert_eq!(shown(&registry, at(60_005)), BTreeSet::from(["shop last".to_owned()]));
    }

    #[test]
    fn a_version_that_returns_in_time_keeps_its_counts_and_its_full_retention() {
        let registry = Registry::new(2000, 1);
        resolve(&registry, "shop", "v1").record_connection(super::super::TcpResult::Denied);
        assert_eq!(shown(&registry, at(0)).len(), 1);
        assert_eq!(
            resolve(&registry, "shop", "v1").connections.iter().map(HotCounter::value).sum::<u64>(),
            1
        );
        assert_eq!([4, 8, 9].map(|minute| shown(&registry, at(minute)).len()), [1, 1, 0]);
    }

    #[test]
    fn a_service_with_too_many_versions_takes_no_series_from_others() {
        let registry = Registry::new(80, 1);
        let _many: Vec<_> = (0..100).map(|pod| resolve(&registry, "noisy", &pod.to_string())).collect();
        let _others: Vec<_> = (0..100).map(|name| resolve(&registry, &format!("s{name}"), "v1")).collect();
        let shown = shown(&registry, at(0));
        assert_eq!(shown.len(), 80 / VersionResult::ALL.len() + 1);
        for labels in ["noisy 15", "noisy __overflow__", "s2 v1", "__overflow__ __overflow__"] {
            assert!(shown.contains(labels), "{shown:?}");
        }
    }
}
