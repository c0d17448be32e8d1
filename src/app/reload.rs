//! Hot reload: read, validate, prepare, commit. Nothing changes before the commit. A failure keeps the running
//! configuration and is reported in the log, a metric and the admin API.

use std::{collections::HashSet, sync::Arc};

use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use super::{
    config_file::LoadedFile,
    records::{SharedRecords, SharedView},
    spans::SpanTarget,
    state::{LastReload, ProcessState},
};
use crate::{
    config::{
        self, Base, Bundle, CombinedConfig, Debounce, Diff, FileSource, Findings, Fingerprint, KnownServices,
        ProcessEnvironment, Record, Severity, Style, UnknownNames,
    },
    directory::Publisher,
    net::BindError,
    proxy::{ListenersParams, NewTcpListeners, TcpListeners},
    rt::{DrainWatch, Phase, clock, run_blocking},
    store::core::key::Revision,
    telemetry::{
        access_log::AccessLog,
        log::LogHandle,
        metrics::{ConfigMetrics, ReloadOutcome, ReloadTrigger, SharedMetrics},
    },
    types::{Live, Mono, error_chain},
};

/// Length of the queue of requests; further callers wait for a free place.
const QUEUE_CAPACITY: usize = 16;

/// Effect of a reload, or of a dry run.
#[derive(Clone, Debug)]
pub(crate) struct Reloaded {
    /// Key paths that changed.
    pub(crate) changed: Vec<String>,
    /// Changed keys that require a restart.
    pub(crate) restart_required: Vec<String>,
    /// Warnings as text.
    pub(crate) warnings: String,
    /// Hash of the file.
    pub(crate) hash: String,
}

/// Why a reload changed nothing.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ReloadError {
    /// The file cannot be read.
    #[error("cannot read the configuration: {0}")]
    Unreadable(String),
    /// The file is invalid; the text is what `outrigger check` prints.
    #[error("the configuration is invalid\n{rendered}")]
    Invalid {
        /// Text for people.
        rendered: String,
        /// JSON for programs.
        findings: serde_json::Value,
    },
    /// mTLS was switched on or off. Existing connections and pools use either one or the other.
    #[error("switching mTLS on or off requires a restart; use `mode: permissive` to migrate a running mesh")]
    MtlsToggled,
    /// `mesh` was added or removed. Services that are discovered in the mesh would have no endpoints until the restart.
    #[error("adding or removing `mesh` requires a restart")]
    MeshToggled,
    /// A new listener of a TCP service cannot be opened.
    #[error("`listeners.tcp`: {0}")]
    Listen(String),
    /// The process is shutting down.
    #[error("the sidecar is shutting down")]
    ShuttingDown,
}

/// A request to the reloader.
pub(crate) enum ReloadRequest {
    /// Read the file again.
    File { trigger: ReloadTrigger, dry_run: bool, reply: oneshot::Sender<Result<Reloaded, ReloadError>> },
    /// Replace the shared configuration without reading the file.
    ApplyShared { records: Arc<SharedRecords>, reply: oneshot::Sender<Result<(), ReloadError>> },
    /// Run work that changes nothing.
    Inspect(Box<dyn FnOnce(&Reloader) + Send>),
}

/// Receives the requests of all handles.
pub(crate) type ReloadRequests = mpsc::Receiver<ReloadRequest>;

/// Sends requests to the reloader; cheap to clone.
#[derive(Clone)]
pub(crate) struct ReloadHandle(mpsc::Sender<ReloadRequest>);

impl ReloadHandle {
    /// Creates a handle for the reloader that gets these requests.
    pub(crate) fn new() -> (Self, ReloadRequests) {
        let (sender, requests) = mpsc::channel(QUEUE_CAPACITY);
        (Self(sender), requests)
    }

    /// Sends a request and waits for its answer.
    async fn call<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> ReloadRequest,
    ) -> Result<T, ReloadError> {
        let (reply, outcome) = oneshot::channel();
        self.0.send(request(reply)).await.map_err(|_| ReloadError::ShuttingDown)?;
        outcome.await.map_err(|_| ReloadError::ShuttingDown)
    }

    /// Runs `work` in the reloader: after all earlier requests, and one piece at a time.
    async fn inspect<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Reloader) -> T + Send + 'static,
    ) -> Result<T, ReloadError> {
        // The caller may have gone.
        self.call(|reply| ReloadRequest::Inspect(Box::new(|reloader| drop(reply.send(work(reloader)))))).await
    }

    /// Reloads now and returns the result. With `dry_run`, everything but the commit happens.
    pub(crate) async fn reload(
        &self,
        trigger: ReloadTrigger,
        dry_run: bool,
    ) -> Result<Reloaded, ReloadError> {
        self.call(|reply| ReloadRequest::File { trigger, dry_run, reply }).await?
    }

    /// Replaces the shared configuration with `records`, and waits until it is live. Invalid records are skipped.
    ///
    /// # Errors
    /// [`ReloadError::ShuttingDown`] only.
    pub(crate) async fn apply_shared(&self, records: Arc<SharedRecords>) -> Result<(), ReloadError> {
        self.call(|reply| ReloadRequest::ApplyShared { records, reply }).await?
    }

    /// Checks `record` with the file, the other shared records and the members of the mesh. Returns warnings.
    ///
    /// # Errors
    /// [`ReloadError::Invalid`] if the record is invalid.
    pub(crate) async fn check(
        &self,
        record: Record,
        services: KnownServices,
        unknown_names: UnknownNames,
    ) -> Result<Findings, ReloadError> {
        let checked = self.inspect(move |reloader| reloader.check(&record, &services, unknown_names)).await?;
        checked.map_err(|findings| invalid(&findings))
    }

    /// Returns the current file and shared configuration, for checks outside of the reloader.
    ///
    /// # Errors
    /// [`ReloadError::ShuttingDown`].
    pub(crate) async fn current(&self) -> Result<(Arc<Base>, Arc<SharedRecords>), ReloadError> {
        self.inspect(|reloader| (Arc::clone(&reloader.file.base), Arc::clone(&reloader.shared))).await
    }

    /// Checks the records with the keys `changed`, as if `records` were the whole shared configuration. Returns
    /// warnings about names that are not in the mesh.
    ///
    /// # Errors
    /// [`ReloadError::Invalid`] if any of them is invalid.
    pub(crate) async fn check_all(
        &self,
        records: Vec<Record>,
        changed: HashSet<String>,
        services: KnownServices,
    ) -> Result<Vec<Findings>, ReloadError> {
        let checked = self.inspect(move |reloader| reloader.check_all(&records, &changed, &services)).await?;
        checked.map_err(|findings| all_invalid(&findings))
    }
}

fn all_invalid(all: &[Findings]) -> ReloadError {
    let rendered = all.iter().map(|findings| findings.render_text(Style::Plain)).collect();
    let count: usize = all.iter().map(|findings| findings.count(Severity::Error)).sum();
    let records: serde_json::Value = all.iter().map(Findings::to_json).collect();
    ReloadError::Invalid { rendered, findings: json!({ "errors": count, "records": records }) }
}

pub(super) fn invalid(findings: &Findings) -> ReloadError {
    ReloadError::Invalid { rendered: findings.render_text(Style::Plain), findings: findings.to_json() }
}

/// The only task that changes the configuration, with everything that a reload reads and changes.
pub(crate) struct Reloader {
    /// The current file.
    pub(super) file: LoadedFile,
    pub(crate) state: Arc<ProcessState>,
    pub(crate) publisher: Publisher,
    pub(crate) limits: Arc<Live<ListenersParams>>,
    pub(crate) access_log: AccessLog,
    pub(super) spans: SpanTarget,
    pub(crate) log: Arc<LogHandle>,
    pub(crate) metrics: ConfigMetrics,
    pub(crate) shared_metrics: SharedMetrics,
    /// The current shared configuration.
    pub(crate) shared: Arc<SharedRecords>,
    pub(crate) tcp: TcpListeners,
    /// Rejected shared records that are already logged.
    pub(crate) logged_rejections: HashSet<(String, Revision)>,
}

/// A validated configuration, ready for a commit that cannot fail.
struct Prepared {
    base: Arc<Base>,
    shared: SharedView,
    /// File and shared configuration, as far as they can be applied without a restart.
    effective: Bundle,
    /// Keys that require a restart.
    pending: Vec<String>,
    fingerprint: Fingerprint,
    report: Reloaded,
}

impl Reloader {
    /// Handles requests and watches the file until shutdown.
    pub(crate) async fn run(mut self, mut requests: ReloadRequests, mut drain: DrainWatch) {
        let mut debounce = Debounce::new(self.file.fingerprint);
        self.state.running().shared.report_rejections(&mut self.logged_rejections, &self.shared_metrics);
        loop {
            let params = self.state.running().bundle.reload.clone();
            tokio::select! {
                () = drain.reached(Phase::Grace) => return,
                request = requests.recv() => {
                    let Some(request) = request else { return };
                    // The caller may have gone; the result is also in the log and in the state.
                    match request {
                        ReloadRequest::File { trigger, dry_run, reply } => {
                            // Boxed, so that the future of this loop stays small.
                            let outcome = Box::pin(self.reload(trigger, dry_run)).await;
                            debounce.acknowledge(self.file.fingerprint);
                            let _ = reply.send(outcome);
                        }
                        ReloadRequest::ApplyShared { records, reply } => {
                            let _ = reply.send(Box::pin(self.apply_shared(records)).await);
                        }
                        ReloadRequest::Inspect(work) => run_blocking(|| work(&self)),
                    }
                }
                () = tokio::time::sleep(params.interval), if params.watch => {
                    let read = self.read().await;
                    self.state.record_read_result(read.as_ref().err());
                    let changed = read.is_ok_and(|text| debounce.observe(text.fingerprint()));
                    if changed {
                        // The result is logged and kept in the state.
                        let _ = Box::pin(self.reload(ReloadTrigger::File, false)).await;
                    }
                }
            }
        }
    }

    fn check(
        &self,
        record: &Record,
        services: &KnownServices,
        unknown_names: UnknownNames,
    ) -> Result<Findings, Findings> {
        let others = self.shared.records();
        let warnings = self.file.base.check(&others, record)?;
        let findings = warnings.merge(self.file.base.check_names(&others, record, services, unknown_names));
        if findings.count(Severity::Error) == 0 { Ok(findings) } else { Err(findings) }
    }

    fn check_all(
        &self,
        records: &[Record],
        changed: &HashSet<String>,
        services: &KnownServices,
    ) -> Result<Vec<Findings>, Vec<Findings>> {
        let is_changed = |record: &&Record| changed.contains(&record.key());
        self.file.base.check_all(records, |record| is_changed(&record))?;
        let names =
            |record: &Record| self.file.base.check_names(&[], record, services, UnknownNames::Accepted);
        Ok(records.iter().filter(is_changed).map(names).filter(|found| !found.is_empty()).collect())
    }

    async fn read(&self) -> Result<config::Text, ReloadError> {
        let source = FileSource::new(&self.file.params.config);
        // A file on an unreachable NFS server must not block the control runtime.
        tokio::task::spawn_blocking(move || source.read())
            .await
            .map_err(|error| ReloadError::Unreadable(error.to_string()))?
            .map_err(|error| {
                ReloadError::Unreadable(format!("{}: {error}", self.file.params.config.display()))
            })
    }

    async fn reload(&mut self, trigger: ReloadTrigger, dry_run: bool) -> Result<Reloaded, ReloadError> {
        let detected_at = clock::now();
        let cannot_listen = |error: BindError| ReloadError::Listen(error_chain(&error));
        if dry_run {
            let prepared = self.prepare().await?;
            self.tcp.check(&prepared.effective.listeners.tcp).map_err(cannot_listen)?;
            return Ok(prepared.report);
        }
        let applying = async {
            let prepared = self.prepare().await?;
            let tcp = self.tcp.prepare(&prepared.effective.listeners.tcp).map_err(cannot_listen)?;
            self.commit(prepared, tcp, trigger, detected_at).await
        };
        let outcome = applying.await;
        self.record_outcome(trigger, &outcome);
        outcome
    }

    /// Reads and validates the file: everything that can fail.
    async fn prepare(&self) -> Result<Prepared, ReloadError> {
        let text = self.read().await?;
        run_blocking(|| self.validate(&text))
    }

    /// Compares `text` with the running configuration.
    fn validate(&self, text: &config::Text) -> Result<Prepared, ReloadError> {
        let running = self.state.running().bundle;
        let base = self.file.base.reload(text, &ProcessEnvironment).map_err(|findings| invalid(&findings))?;
        let base = Arc::new(base);
        let CombinedConfig { mut bundle, statuses } = base.overlay(&self.shared.records());
        bundle.reuse(&running);
        let file = self.file.override_with_command_line(bundle);
        let shared = SharedView::new(&self.shared, &statuses);
        if running.identity.is_some() != file.identity.is_some() {
            return Err(ReloadError::MtlsToggled);
        }
        if running.mesh.is_some() != file.mesh.is_some() {
            return Err(ReloadError::MeshToggled);
        }
        let findings = base.findings();
        let warnings = if findings.is_empty() { String::new() } else { findings.render_text(Style::Plain) };
        let Diff { changed, restart_required } = Diff::between(&running, &file);
        let effective = file.clone().with_restart_keys_of(&running);
        let pending = Diff::between(&effective, &file).restart_required;
        let fingerprint = text.fingerprint();
        let report = Reloaded { changed, restart_required, warnings, hash: fingerprint.to_string() };
        Ok(Prepared { base, shared, effective, pending, fingerprint, report })
    }

    /// Applies `records` over the current file. Only the parts of the configuration that they affect change.
    async fn apply_shared(&mut self, records: Arc<SharedRecords>) -> Result<(), ReloadError> {
        let detected_at = clock::now();
        let running = self.state.running().bundle;
        let (effective, shared, changed) = run_blocking(|| {
            let CombinedConfig { mut bundle, statuses } = self.file.base.overlay(&records.records());
            bundle.reuse(&running);
            let effective =
                Bundle { telemetry: running.telemetry.clone(), ..bundle.with_restart_keys_of(&running) };
            let changed = Diff::between(&running, &effective).changed;
            (effective, SharedView::new(&records, &statuses), changed)
        });
        if changed.is_empty() {
            self.metrics.record_shared_update(ReloadOutcome::Unchanged);
            self.state.update(|running| running.shared = Arc::new(shared.clone()));
        } else {
            let generation = self.publish(&effective, detected_at).await?;
            self.metrics.record_shared_update(ReloadOutcome::Success);
            self.state.update(|running| {
                running.bundle = Arc::new(effective);
                running.generation = generation;
                running.shared = Arc::new(shared.clone());
            });
            tracing::info!(
                revision = records.revision.0,
                generation,
                ?changed,
                "shared configuration applied"
            );
        }
        shared.report_rejections(&mut self.logged_rejections, &self.shared_metrics);
        self.shared = records;
        Ok(())
    }

    /// Builds and publishes the snapshot of `bundle`. Returns its generation.
    async fn publish(&self, bundle: &Bundle, detected_at: Mono) -> Result<u64, ReloadError> {
        let (directory, tracing) = (bundle.directory.clone(), bundle.telemetry.tracing());
        self.publisher.configure(directory, tracing, detected_at).await.ok_or(ReloadError::ShuttingDown)
    }

    /// Applies the configuration. Nothing here can fail, so it is never applied in part.
    async fn commit(
        &mut self,
        prepared: Prepared,
        tcp: NewTcpListeners,
        trigger: ReloadTrigger,
        detected_at: Mono,
    ) -> Result<Reloaded, ReloadError> {
        let Prepared { base, shared, effective, pending, fingerprint, report } = prepared;
        let generation = self.publish(&effective, detected_at).await?;
        drop(self.limits.swap(Arc::new(effective.listeners.clone())));
        self.spans.configure(&effective);
        // After the services that they forward to.
        self.tcp.commit(tcp);
        self.access_log.configure(&effective.telemetry.access_log);
        if let Err(error) = self.log.set(&effective.telemetry.log.level) {
            tracing::warn!(%error, "cannot change the log level; keeping the current one");
        }
        self.metrics.set_active_config(&report.hash, &effective.directory.local.name);
        let before = self.state.running().bundle;
        let replaced = std::mem::replace(&mut self.file.base, base);
        self.file.fingerprint = fingerprint;
        shared.report_rejections(&mut self.logged_rejections, &self.shared_metrics);
        self.state.update(|running| {
            running.bundle = Arc::new(effective);
            running.hash.clone_from(&report.hash);
            running.loaded = clock::wall();
            running.generation = generation;
            running.pending_restart = pending;
            running.tcp = self.tcp.addresses();
            running.shared = Arc::new(shared);
        });
        // Freeing a large configuration takes time as well.
        run_blocking(|| drop((before, replaced)));
        tracing::info!(trigger = trigger.as_str(), generation, changed = ?report.changed, "configuration reloaded");
        if !report.restart_required.is_empty() {
            tracing::warn!(keys = ?report.restart_required, "some changed configuration keys require a restart");
        }
        Ok(report)
    }

    fn record_outcome(&self, trigger: ReloadTrigger, outcome: &Result<Reloaded, ReloadError>) {
        let at = clock::wall();
        let result = match outcome {
            Ok(report) if report.changed.is_empty() => ReloadOutcome::Unchanged,
            Ok(_) => ReloadOutcome::Success,
            Err(_) => ReloadOutcome::Failure,
        };
        if let Err(error) = outcome {
            tracing::error!(trigger = trigger.as_str(), %error, "reload failed; keeping the current configuration");
        }
        self.metrics.record_reload(trigger, result, at);
        self.state.update(|running| {
            running.last_reload = Some(LastReload {
                at,
                trigger: trigger.as_str(),
                error: outcome.as_ref().err().map(ToString::to_string),
            });
        });
    }
}

/// Receives the requests of a [`ReloadHandle`] in tests.
#[cfg(test)]
pub(crate) struct SharedUpdates(ReloadRequests);

#[cfg(test)]
impl ReloadHandle {
    /// Creates a handle whose requests go to the test.
    pub(crate) fn for_test() -> (Self, SharedUpdates) {
        let (handle, requests) = Self::new();
        (handle, SharedUpdates(requests))
    }
}

#[cfg(test)]
impl SharedUpdates {
    /// Returns the next shared configuration and reports it as applied.
    pub(crate) async fn next(&mut self) -> Option<Arc<SharedRecords>> {
        loop {
            if let ReloadRequest::ApplyShared { records, reply } = self.0.recv().await? {
                let _ = reply.send(Ok(()));
                return Some(records);
            }
        }
    }
}
