//! Exports spans, and updates their target when the configuration changes. Without a collector, no spans are recorded.

use std::sync::Arc;

use tokio::sync::watch;

use super::collector::{ExportTarget, Exporter};
use outrigger_config::{Config, ProcessEnvironment, span_batches};
use outrigger_rt::random;
use outrigger_telemetry::{
    metrics::{Registry, SpanMetrics, SpanResult},
    spans::{SpanParams, SpanQueue, SpanSource, span_queue},
};

/// Sets the target of the spans.
pub struct SpanTarget {
    target: watch::Sender<Option<Arc<ExportTarget>>>,
    params: Option<SpanParams>,
    /// The tag `version`, which a reload may change.
    version: Option<String>,
}

/// Creates the queue that the workers write spans into, the target as configured in `bundle`, and the exporter.
pub fn create(bundle: &Config, registry: &Arc<Registry>) -> (SpanQueue, SpanTarget, Exporter) {
    let batches = span_batches(&ProcessEnvironment);
    let metrics = SpanMetrics::resolve(registry);
    let (queue, pending) = span_queue(&batches, metrics.counter(SpanResult::QueueFull).clone());
    let (sender, receiver) = watch::channel(None);
    let mut target = SpanTarget { target: sender, params: None, version: None };
    target.configure(bundle);
    let exporter = Exporter::new(pending, batches, receiver, metrics, random::seeded(u64::MAX - 4));
    (queue, target, exporter)
}

impl SpanTarget {
    /// Sets the target from the configuration `bundle`.
    pub fn configure(&mut self, bundle: &Config) {
        let params = &bundle.telemetry.spans;
        let version = bundle.directory.local.tags.version();
        if self.params == *params && (params.is_none() || self.version.as_deref() == version) {
            return;
        }
        match params {
            Some(SpanParams { rules, collector, .. }) => {
                tracing::info!(endpoint = %collector.endpoint, share = rules.sample_rate, "span export enabled");
            }
            None => tracing::info!("span export disabled"),
        }
        self.params.clone_from(params);
        self.version = version.map(str::to_owned);
        let target = params.as_ref().map(|SpanParams { collector, resource, .. }| {
            Arc::new(ExportTarget { collector: collector.clone(), source: source(bundle, resource) })
        });
        self.target.send_replace(target);
    }
}

/// The resource of the spans: the service, version and instance of the sidecar, unless others are configured.
fn source(bundle: &Config, resource: &[(String, String)]) -> SpanSource {
    let configured = resource.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let local = &bundle.directory.local;
    let defaults = [
        ("service.name", Some(&*local.name)),
        ("service.version", local.tags.version()),
        ("service.instance.id", bundle.mesh.as_ref().map(|mesh| &*mesh.node)),
        ("telemetry.sdk.name", Some("outrigger")),
        ("telemetry.sdk.language", Some("rust")),
        ("telemetry.sdk.version", Some(env!("CARGO_PKG_VERSION"))),
    ];
    let defaults = defaults.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let is_configured = |name: &str| resource.iter().any(|(configured, _)| configured == name);
    SpanSource::new(defaults.filter(|(name, _)| !is_configured(name)).chain(configured))
}
