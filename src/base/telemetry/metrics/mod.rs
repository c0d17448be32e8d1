//! The metric registry: provides handles, limits the number of series and renders them. `http`, `cluster`, `listener`
//! and `control` have the metrics of these parts; `family` has names and help texts.
//!
//! The recorder of the metrics crates stores counters and gauges. Those of the request path are kept in [`HotCounter`]
//! and [`HotGauge`] and copied to the recorder at each scrape. Histograms are our own implementation, see
//! docs/internals/adr/0003-histograms-of-our-own.md.

mod access;
mod cluster;
mod control;
mod exposition;
mod failures;
mod family;
mod gossip;
mod hot;
mod http;
mod labels;
mod listener;
mod openmetrics;
mod peers;
mod process;
mod protection;
mod queue;
mod source;
mod spans;
mod store;
mod tasks;
mod tcp;
#[cfg(test)]
mod tests;
mod tls;
mod version;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use metrics::{Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use rustc_hash::FxHashMap;

pub use self::{
    access::{
        AuthzAction, AuthzMetrics, AuthzReason, ExtAuthzMetrics, ExtAuthzResult, JwksMetrics, JwtMetrics,
        JwtResult, RefreshOutcome,
    },
    cluster::{ClusterMetrics, ConnectResult, ConnectionState, HedgeOutcome, LimitKind},
    control::{
        AdminMetrics, AdminResult, ConditionMetrics, ConfigMetrics, DnsMetrics, DnsResult, ReloadOutcome,
        ReloadTrigger, SharedMetrics,
    },
    gossip::{GossipDrop, GossipKind, GossipMetrics, GossipSide, JoinResult, MemberCounts, PushPullResult},
    hot::{Exemplar, HistogramSnapshot, HotCounter, HotGauge, HotHistogram},
    http::{HttpMetrics, InFlight, RequestOutcome, RetryReason, Totals, VersionRequests, WatchedRequests},
    labels::{LiveLabels, RouteLabels},
    listener::{ConnectionProtocol, ListenerMetrics, ListenerOutcome},
    openmetrics::MEDIA_TYPE as OPENMETRICS,
    peers::PeerMetrics,
    protection::{
        ConcurrencyMetrics, FaultMetrics, LimitDecision, MirrorMetrics, MirrorOutcome, OverloadMetrics,
        RateLimitMetrics,
    },
    queue::{QueueMetrics, SlotMetrics},
    source::CallerLabel,
    spans::{SpanMetrics, SpanResult},
    store::{
        QuorumMetrics, QuorumStats, ReplicaMetrics, ReplicaState, StoreMetrics, StoreOperation, StoreOutcome,
    },
    tcp::{PassthroughMetrics, PassthroughResult, TcpMetrics, TcpResult},
    tls::{CaCopyMetrics, CaMetrics, CaRequest, CaResult, CertificateMetrics, TlsMetrics},
    version::{VersionMetrics, VersionResult},
};
pub use tasks::CountedTasks;

use self::{
    family::{Family, Kind},
    labels::{Admitted, FamilyGuard, Labels, Retention},
};
use outrigger_types::{Direction, Mono};

static METADATA: Metadata<'static> = Metadata::new("outrigger", Level::INFO, None);

/// All metrics of the process. Handles are resolved when the configuration is built, so using them needs no lookup.
///
/// The same labels always return the same handle, so values survive a reload.
pub struct Registry {
    recorder: Arc<PrometheusRecorder>,
    renderer: PrometheusHandle,
    max_series: usize,
    writers: usize,
    state: Mutex<RegistryState>,
}

/// Whether to write exemplars. The Prometheus text format does not support them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Exemplars {
    Hidden,
    Shown,
}

#[derive(Default)]
struct RegistryState {
    guards: FxHashMap<&'static str, FamilyGuard>,
    counters: FxHashMap<(&'static str, Labels), Arc<HotCounter>>,
    gauges: FxHashMap<(&'static str, Labels), Arc<HotGauge>>,
    histograms: BTreeMap<&'static str, (&'static Family, BTreeMap<Labels, Arc<HotHistogram>>)>,
    http: FxHashMap<RouteLabels, Arc<HttpMetrics>>,
    /// Whether a canary watches any requests. It cannot name the routes that are not built yet, so new ones are watched.
    is_watching: bool,
    /// By service: the step of its canary, and the counters, which snapshots own.
    versions: FxHashMap<Arc<str>, (Arc<str>, Weak<VersionRequests>)>,
    version_series: version::VersionSeries,
    clusters: FxHashMap<Arc<str>, Arc<ClusterMetrics>>,
    /// The handle of all services beyond the limit of series.
    overflow_cluster: Option<Arc<ClusterMetrics>>,
    listeners: FxHashMap<Direction, Arc<ListenerMetrics>>,
    sources: FxHashMap<Arc<str>, CallerLabel>,
    retention: Retention,
    config: Option<control::RunningConfig>,
}

impl Registry {
    /// Creates an empty registry, independent of others.
    ///
    /// `max_series_per_metric` limits the label sets of one family. `workers` is the number of data-plane threads, and
    /// so the expected number of concurrent writers.
    pub fn new(max_series_per_metric: usize, workers: usize) -> Arc<Self> {
        let recorder = PrometheusBuilder::new().build_recorder();
        for family in all_families() {
            let (name, help) = (family.name.into(), family.help.into());
            match family.kind {
                Kind::Counter => recorder.describe_counter(name, None, help),
                Kind::Gauge => recorder.describe_gauge(name, None, help),
                Kind::Histogram(_) => recorder.describe_histogram(name, None, help),
            }
        }
        let registry = Arc::new(Self {
            renderer: recorder.handle(),
            recorder: Arc::new(recorder),
            max_series: max_series_per_metric,
            writers: workers,
            state: Mutex::default(),
        });
        registry.gauge(&family::WORKERS, &[]).set(workers as f64);
        registry.gauge(&family::BUILD_INFO, &process::BUILD).set(1.0);
        // Created at the start, so that alerts on its increase notice the first drop.
        registry.access_log_dropped().absolute(0);
        registry
    }

    /// Registers this as the global recorder of the metrics crate. Only the first call in a process has an effect;
    /// returns whether this was it.
    pub fn install_global(&self) -> bool {
        metrics::set_global_recorder(Arc::clone(&self.recorder)).is_ok()
    }

    /// Returns the counter of dropped access log lines.
    pub fn access_log_dropped(&self) -> metrics::Counter {
        self.counter(&family::ACCESS_LOG_DROPPED, &[])
    }

    /// Sets the routes and services in use from `now` on. Series of others disappear after five minutes, and return
    /// with their old values if their labels do.
    pub fn retain(&self, live: &LiveLabels, now: Mono) {
        let mut state = self.lock();
        state.retention.retain(live, now);
        state.version_series.expire(now);
    }

    /// Renders all series in the Prometheus text format. Takes milliseconds and reads /proc: not for the data plane.
    pub fn render(&self, now: Mono) -> String {
        self.render_with(now, Exemplars::Hidden)
    }

    /// Renders all series in the OpenMetrics text format, with exemplars. Returns `None` if there are no exemplars.
    pub fn render_openmetrics(&self, now: Mono) -> Option<String> {
        let has_exemplars = {
            let state = self.lock();
            let mut series = state.histograms.values().flat_map(|(_, series)| series.values());
            series.any(|histogram| histogram.has_exemplars())
        };
        has_exemplars.then(|| openmetrics::from_prometheus(&self.render_with(now, Exemplars::Shown)))
    }

    fn render_with(&self, now: Mono, exemplars: Exemplars) -> String {
        self.counter(&family::LOG_DROPPED, &[]).absolute(crate::log::dropped());
        let (hidden, config, versions) = {
            let mut state = self.lock();
            state.version_series.expire(now);
            state.counters.values().for_each(|counter| counter.publish());
            state.gauges.values().for_each(|gauge| gauge.publish());
            (state.retention.hidden(now), state.config.clone(), state.version_series.clone())
        };
        let mut text = self.renderer.render();
        if !hidden.is_empty() {
            text = exposition::without_hidden(&text, &hidden);
        }
        if let Some(config) = config {
            config.render(&mut text);
        }
        self.render_histograms(&mut text, &hidden, exemplars);
        versions.render(&mut text, exemplars);
        process::render(&mut text);
        tasks::render(&mut text);
        text
    }

    fn render_histograms(&self, text: &mut String, hidden: &labels::Hidden, exemplars: Exemplars) {
        // Formatted without the lock, which the first request of a new kind needs.
        let families: Vec<_> = self.lock().histograms.values().cloned().collect();
        for (family, series) in families {
            exposition::header(text, family);
            for (labels, histogram) in series {
                let value_of =
                    |name: &str| labels.iter().find(|(n, _)| *n == name).map(|(_, value)| &**value);
                if !hidden.covers(value_of) {
                    let labels: Vec<_> = labels.iter().map(|(name, value)| (*name, &**value)).collect();
                    let mut snapshot = histogram.snapshot();
                    if exemplars == Exemplars::Hidden {
                        snapshot.exemplars.clear();
                    }
                    exposition::histogram(text, family.name, &labels, &snapshot);
                }
            }
        }
    }

    /// Returns the results of the requests on the routes that `selects` selects, since each was first watched.
    #[must_use]
    pub fn watch(&self, selects: impl Fn(&RouteLabels) -> bool) -> Totals {
        let routes: Vec<Arc<HttpMetrics>> = {
            let mut state = self.lock();
            state.is_watching = true;
            state.http.values().filter(|route| selects(route.labels())).cloned().collect()
        };
        let mut totals = Totals::default();
        routes.iter().for_each(|route| route.watch(&mut totals));
        totals
    }

    /// Returns the results of all requests since the start, for each route that had any, in both directions.
    pub fn totals_by_route(&self) -> Vec<(RouteLabels, Totals)> {
        let routes: Vec<Arc<HttpMetrics>> = self.lock().http.values().cloned().collect();
        let totals = |route: &Arc<HttpMetrics>| {
            let mut totals = Totals::default();
            route.add_to(&mut totals);
            (totals.requests > 0).then(|| (route.labels().clone(), totals))
        };
        routes.iter().filter_map(totals).collect()
    }

    /// Returns the counters for the versions of `service` during `step` of its canary. They start at zero with each step.
    pub fn versions(&self, service: &Arc<str>, step: &Arc<str>) -> Arc<VersionRequests> {
        self.versions_in_use(service, step).unwrap_or_else(|| {
            let (created, mut state) = (Arc::default(), self.lock());
            state.versions.retain(|_, (_, requests)| requests.strong_count() > 0);
            state.versions.insert(Arc::clone(service), (Arc::clone(step), Arc::downgrade(&created)));
            created
        })
    }

    /// Returns the results at the old and the new version of `service` during `step`; zero if this sidecar is at
    /// another step, or does not call the service.
    pub fn version_totals(&self, service: &str, step: &str) -> [Totals; 2] {
        let [mut old, mut new] = <[Totals; 2]>::default();
        if let Some(requests) = self.versions_in_use(service, step) {
            requests.old.add_to(&mut old);
            requests.new.add_to(&mut new);
        }
        [old, new]
    }

    fn versions_in_use(&self, service: &str, step: &str) -> Option<Arc<VersionRequests>> {
        self.lock().versions.get(service).filter(|(known, _)| **known == *step)?.1.upgrade()
    }

    /// Stops watching all services.
    pub fn unwatch(&self) {
        let mut state = self.lock();
        state.is_watching = false;
        state.http.values().for_each(|route| route.unwatch());
    }

    fn lock(&self) -> MutexGuard<'_, RegistryState> {
        // Every change under the lock is a single insertion, so a panic elsewhere leaves no inconsistent state.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn counter(&self, family: &'static Family, labels: &[(&'static str, &str)]) -> metrics::Counter {
        let labels = self.admit(family, labels);
        self.recorder.register_counter(&key(family, &labels), &METADATA)
    }

    /// Returns a counter for each of these values of the label `name`.
    fn counters<const N: usize>(
        &self,
        family: &'static Family,
        labels: &[(&'static str, &str)],
        name: &'static str,
        values: [&str; N],
    ) -> [metrics::Counter; N] {
        values.map(|value| self.counter(family, &[labels, &[(name, value)]].concat()))
    }

    fn gauge(&self, family: &'static Family, labels: &[(&'static str, &str)]) -> metrics::Gauge {
        let labels = self.admit(family, labels);
        self.recorder.register_gauge(&key(family, &labels), &METADATA)
    }

    fn hot_counter(&self, family: &'static Family, labels: &[(&'static str, &str)]) -> Arc<HotCounter> {
        let labels = self.admit(family, labels);
        let published = self.recorder.register_counter(&key(family, &labels), &METADATA);
        let create = || Arc::new(HotCounter::new(self.writers, published));
        Arc::clone(self.lock().counters.entry((family.name, labels)).or_insert_with(create))
    }

    /// Like [`Registry::hot_counter`]. If the registry was dropped, nobody can read the counter any more.
    fn weak_hot_counter(
        registry: &Weak<Self>,
        family: &'static Family,
        labels: &[(&'static str, &str)],
    ) -> Arc<HotCounter> {
        registry.upgrade().map_or_else(
            || Arc::new(HotCounter::new(1, metrics::Counter::noop())),
            |registry| registry.hot_counter(family, labels),
        )
    }

    fn hot_gauge(&self, family: &'static Family, labels: &[(&'static str, &str)]) -> Arc<HotGauge> {
        let labels = self.admit(family, labels);
        let published = self.recorder.register_gauge(&key(family, &labels), &METADATA);
        let create = || Arc::new(HotGauge::new(self.writers, published));
        Arc::clone(self.lock().gauges.entry((family.name, labels)).or_insert_with(create))
    }

    fn histogram(&self, family: &'static Family, labels: &[(&'static str, &str)]) -> Arc<HotHistogram> {
        let labels = self.admit(family, labels);
        let bounds = match family.kind {
            Kind::Histogram(bounds) => bounds,
            Kind::Counter | Kind::Gauge => &[],
        };
        let create = || Arc::new(HotHistogram::new(self.writers, bounds));
        let mut state = self.lock();
        let (_, series) = state.histograms.entry(family.name).or_insert_with(|| (family, BTreeMap::new()));
        Arc::clone(series.entry(labels).or_insert_with(create))
    }

    fn admit(&self, family: &'static Family, labels: &[(&'static str, &str)]) -> Labels {
        let labels: Labels = labels.iter().map(|(name, value)| (*name, Arc::from(*value))).collect();
        let admitted = self.lock().guards.entry(family.name).or_default().admit(labels, self.max_series);
        match admitted {
            Admitted::Unchanged(labels) => labels,
            Admitted::Folded(labels) => {
                let overflow: Labels = vec![("metric", Arc::from(family.name))];
                let overflow_key = key(&family::SERIES_OVERFLOW, &overflow);
                self.recorder.register_counter(&overflow_key, &METADATA).increment(1);
                labels
            }
        }
    }
}

impl std::fmt::Debug for Registry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Registry").field("max_series", &self.max_series).finish_non_exhaustive()
    }
}

/// Returns all families.
fn all_families() -> impl Iterator<Item = &'static Family> {
    let requests =
        family::FAMILIES.iter().chain(failures::FAMILIES).chain(protection::FAMILIES).chain(queue::FAMILIES);
    let access = access::FAMILIES.iter().chain(tls::FAMILIES).chain(peers::FAMILIES);
    let mesh = gossip::FAMILIES.iter().chain(store::FAMILIES);
    requests
        .chain(access)
        .chain(mesh)
        .chain(control::FAMILIES)
        .chain(spans::FAMILIES)
        .chain(version::FAMILIES)
        .copied()
}

fn key(family: &Family, labels: &Labels) -> Key {
    let labels: Vec<Label> =
        labels.iter().map(|(name, value)| Label::new(*name, Arc::<str>::clone(value))).collect();
    Key::from_parts(family.name, labels)
}
