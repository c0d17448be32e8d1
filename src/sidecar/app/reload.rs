//! Hot reload: read, validate, prepare, commit. Nothing changes before the commit. A failure keeps the running
//! configuration and is reported in the log, a metric and the admin API.

use std::{collections::HashSet, sync::Arc};

use super::config_file::LoadedFile;
use outrigger_config::{
    self as config, Base, CombinedConfig, Config, Debounce, Diff, FileSource, Fingerprint,
    ProcessEnvironment, Style,
};
use outrigger_diagnostics::span_export::SpanTarget;
use outrigger_directory::Publisher;
use outrigger_process::reload::{Current, ReloadError, ReloadRequest, ReloadRequests, Reloaded, invalid};
use outrigger_process::{
    changes::{Change, with_newest},
    records::{SharedRecords, SharedView},
    state::{LastReload, ProcessState},
};
use outrigger_proxy::{ListenError, NewTcpListeners, TcpListeners};
use outrigger_rt::{DrainWatch, Phase, clock, run_blocking};
use outrigger_snapshot::listeners::ListenersParams;
use outrigger_store_core::key::Revision;
use outrigger_telemetry::{
    access_log::AccessLog,
    log::LogHandle,
    metrics::{ConfigMetrics, ReloadOutcome, ReloadTrigger, SharedMetrics},
};
use outrigger_types::{Live, Mono, error_chain};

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
    effective: Config,
    /// Keys that require a restart.
    pending: Vec<String>,
    fingerprint: Fingerprint,
    report: Reloaded,
}

impl Reloader {
    /// Handles requests and watches the file until shutdown.
    pub(crate) async fn run(mut self, mut requests: ReloadRequests, mut drain: DrainWatch) {
        let mut debounce = Debounce::new(self.file.fingerprint);
        let (mut failed_reads, mut has_request_failed) = (0, false);
        self.state.running().shared.report_rejections(&mut self.logged_rejections, &self.shared_metrics);
        loop {
            let params = self.state.running().bundle.reload.clone();
            tokio::select! {
                () = drain.reached(Phase::Draining) => return,
                request = requests.recv() => {
                    let Some(request) = request else { return };
                    // The caller may have gone; the result is also in the log and in the state.
                    match request {
                        ReloadRequest::File { trigger, dry_run, reply } => {
                            // Boxed, so that the future of this loop stays small.
                            let outcome = Box::pin(self.reload(trigger, dry_run)).await;
                            debounce.acknowledge(self.file.fingerprint);
                            if !dry_run {
                                has_request_failed = outcome.is_err();
                            }
                            let _ = reply.send(outcome);
                        }
                        ReloadRequest::ApplyShared { records, reply } => {
                            let _ = reply.send(Box::pin(self.apply_shared(records)).await);
                        }
                        ReloadRequest::Inspect(work) => run_blocking(|| work(Current { base: Arc::clone(&self.file.base), shared: Arc::clone(&self.shared) })),
                    }
                }
                () = tokio::time::sleep(params.interval), if params.watch => {
                    let read = self.read().await;
                    self.state.record_read_result(read.as_ref().err());
                    log_read_result(read.as_ref().err(), &mut failed_reads);
                    let Ok(seen) = read.map(|text| text.fingerprint()) else { continue };
                    // The file may be put back before `debounce` has seen what the request failed on.
                    let is_restored = has_request_failed && seen == self.file.fingerprint;
                    if debounce.observe(seen) || is_restored {
                        has_request_failed = false;
                        // The result is logged and kept in the state.
                        let _ = Box::pin(self.reload(ReloadTrigger::File, false)).await;
                    }
                }
            }
        }
    }

    async fn read(&self) -> Result<config::Text, ReloadError> {
        let source = FileSource::new(&self.file.params.config);
        // A file on an unreachable NFS server must not block the control runtime.
        outrigger_rt::spawn_blocking(move || source.read())
            .await
            .map_err(|error| ReloadError::Unreadable(error.to_string()))?
            .map_err(|error| {
                ReloadError::Unreadable(format!("{}: {error}", self.file.params.config.display()))
            })
    }

    async fn reload(&mut self, trigger: ReloadTrigger, dry_run: bool) -> Result<Reloaded, ReloadError> {
        let detected_at = clock::now();
        let cannot_listen = |error: ListenError| ReloadError::Listen(error_chain(&error));
        if dry_run {
            let prepared = self.prepare().await?;
            run_blocking(|| self.tcp.check(&prepared.effective.listeners)).map_err(cannot_listen)?;
            return Ok(prepared.report);
        }
        let applying = async {
            let prepared = self.prepare().await?;
            let tcp =
                run_blocking(|| self.tcp.prepare(&prepared.effective.listeners)).map_err(cannot_listen)?;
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
        if let Some(name) = effective.listener_at_application() {
            return Err(ReloadError::Listen(format!(
                "the listener `{name}` has the address of the application, and `listeners.inbound` stays open until a restart"
            )));
        }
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
                Config { telemetry: running.telemetry.clone(), ..bundle.with_restart_keys_of(&running) };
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
    async fn publish(&self, bundle: &Config, detected_at: Mono) -> Result<u64, ReloadError> {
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
        let changes = run_blocking(|| Change::of_file(&before, &effective, clock::wall_ms() / 1000));
        let replaced = std::mem::replace(&mut self.file.base, base);
        self.file.fingerprint = fingerprint;
        shared.report_rejections(&mut self.logged_rejections, &self.shared_metrics);
        self.state.update(|running| {
            running.bundle = Arc::new(effective);
            running.hash.clone_from(&report.hash);
            running.loaded = clock::wall();
            running.generation = generation;
            running.pending_restart = pending;
            running.changes = with_newest(changes, &running.changes);
            running.unreadable = None;
            running.tcp = self.tcp.addresses();
            running.http = self.tcp.entry_points().collect();
            running.shared = Arc::new(shared);
        });
        // Freeing a large configuration takes time as well.
        run_blocking(|| drop((before, replaced)));
        tracing::info!(trigger = trigger.as_str(), generation, changed = ?report.changed, "configuration reloaded");
        if !report.warnings.is_empty() && trigger != ReloadTrigger::Store {
            tracing::warn!("the configuration has warnings; `outrigger check` shows them");
        }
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
                error: outcome.as_ref().err().map(ReloadError::without_lines),
            });
        });
    }
}

/// Logs once that the watched file cannot be read, and once that it is back.
fn log_read_result(error: Option<&ReloadError>, failed_reads: &mut u32) {
    if let Some(error) = error {
        *failed_reads = failed_reads.saturating_add(1);
        if *failed_reads == LOGGED_FAILED_READ {
            tracing::warn!(%error, "cannot read the configuration file; keeping the current configuration");
        }
    } else if std::mem::take(failed_reads) >= LOGGED_FAILED_READ {
        tracing::info!("the configuration file can be read again");
    }
}

/// Not the first: a file may be missing for a moment while it is replaced.
const LOGGED_FAILED_READ: u32 = 2;
