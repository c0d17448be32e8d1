//! Requests to the reloader, the only task that changes the configuration, and their results.

use std::{collections::HashSet, sync::Arc};

use tokio::sync::{mpsc, oneshot};

use crate::records::SharedRecords;
use outrigger_api::sidecar::RejectionFindings;
use outrigger_config::{Base, Findings, KnownServices, Record, Severity, Style, UnknownNames};
use outrigger_telemetry::metrics::ReloadTrigger;

/// Length of the queue of requests; further callers wait for a free place.
const QUEUE_CAPACITY: usize = 16;

/// Effect of a reload, or of a dry run.
#[derive(Clone, Debug)]
pub struct Reloaded {
    /// Key paths that changed.
    pub changed: Vec<String>,
    /// Changed keys that require a restart.
    pub restart_required: Vec<String>,
    /// Warnings as text.
    pub warnings: String,
    /// Hash of the file.
    pub hash: String,
}

/// Why a reload changed nothing.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReloadError {
    /// The file cannot be read.
    #[error("cannot read the configuration: {0}")]
    Unreadable(String),
    /// The file is invalid; the text is what `outrigger check` prints.
    #[error("the configuration is invalid\n{rendered}")]
    Invalid {
        /// Text for people.
        rendered: String,
        /// The same for programs.
        findings: RejectionFindings,
    },
    /// mTLS was switched on or off. Existing connections and pools use either one or the other.
    #[error("switching mTLS on or off requires a restart; use `mode: permissive` to migrate a running mesh")]
    MtlsToggled,
    /// `mesh` was added or removed. Services that are discovered in the mesh would have no endpoints until the restart.
    #[error("adding or removing `mesh` requires a restart")]
    MeshToggled,
    /// A new listener cannot be opened.
    #[error("{0}")]
    Listen(String),
    /// The process is shutting down.
    #[error("the sidecar is shutting down")]
    ShuttingDown,
}

/// A request to the reloader.
pub enum ReloadRequest {
    /// Read the file again.
    File {
        /// What asked for it.
        trigger: ReloadTrigger,
        /// Whether to stop before the commit.
        dry_run: bool,
        /// Receives the result.
        reply: oneshot::Sender<Result<Reloaded, ReloadError>>,
    },
    /// Replace the shared configuration without reading the file.
    ApplyShared {
        /// All records.
        records: Arc<SharedRecords>,
        /// Receives the result once they are live.
        reply: oneshot::Sender<Result<(), ReloadError>>,
    },
    /// Run work that changes nothing.
    Inspect(Box<dyn FnOnce(Current) + Send>),
}

/// Receives the requests of all handles.
pub type ReloadRequests = mpsc::Receiver<ReloadRequest>;

/// Sends requests to the reloader; cheap to clone.
#[derive(Clone)]
pub struct ReloadHandle(mpsc::Sender<ReloadRequest>);

impl ReloadHandle {
    /// Creates a handle for the reloader that gets these requests.
    pub fn new() -> (Self, ReloadRequests) {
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
        work: impl FnOnce(Current) -> T + Send + 'static,
    ) -> Result<T, ReloadError> {
        // The caller may have gone.
        self.call(|reply| ReloadRequest::Inspect(Box::new(|current| drop(reply.send(work(current)))))).await
    }

    /// Reloads now and returns the result. With `dry_run`, everything but the commit happens.
    pub async fn reload(&self, trigger: ReloadTrigger, dry_run: bool) -> Result<Reloaded, ReloadError> {
        self.call(|reply| ReloadRequest::File { trigger, dry_run, reply }).await?
    }

    /// Replaces the shared configuration with `records`, and waits until it is live. Invalid records are skipped.
    ///
    /// # Errors
    /// [`ReloadError::ShuttingDown`] only.
    pub async fn apply_shared(&self, records: Arc<SharedRecords>) -> Result<(), ReloadError> {
        self.call(|reply| ReloadRequest::ApplyShared { records, reply }).await?
    }

    /// Checks `record` with the file, the other shared records and the members of the mesh. Returns warnings.
    ///
    /// # Errors
    /// [`ReloadError::Invalid`] if the record is invalid.
    pub async fn check(
        &self,
        record: Record,
        services: KnownServices,
        unknown_names: UnknownNames,
    ) -> Result<Findings, ReloadError> {
        let checked = self.inspect(move |current| current.check(&record, &services, unknown_names)).await?;
        checked.map_err(|findings| invalid(&findings))
    }

    /// Returns the current file and shared configuration, for checks outside of the reloader.
    ///
    /// # Errors
    /// [`ReloadError::ShuttingDown`].
    pub async fn current(&self) -> Result<(Arc<Base>, Arc<SharedRecords>), ReloadError> {
        self.inspect(|current| (current.base, current.shared)).await
    }

    /// Checks the records with the keys `changed`, as if `records` were the whole shared configuration. Returns
    /// warnings about names that are not in the mesh.
    ///
    /// # Errors
    /// [`ReloadError::Invalid`] if any of them is invalid.
    pub async fn check_all(
        &self,
        records: Vec<Record>,
        changed: HashSet<String>,
        services: KnownServices,
        unknown_names: UnknownNames,
    ) -> Result<Vec<Findings>, ReloadError> {
        let check = move |Current { base, shared }| {
            let is_changed = |record: &Record| changed.contains(&record.key());
            base.check_change((&shared.records(), &records), is_changed, &services, unknown_names)
        };
        self.inspect(check).await?.map_err(|findings| all_invalid(&findings))
    }
}

impl ReloadError {
    /// The text for the status, which all members and their local users can read: without the lines of the file, since nothing
    /// recognises a secret under a misspelled key.
    pub fn without_lines(&self) -> String {
        let text = self.to_string();
        let lines = text.lines().filter_map(|line| {
            let Some((gutter, rest)) = line.split_once('|') else { return Some(line.to_owned()) };
            match gutter.trim() {
                // Below a line, marks point at the place, and a label follows them.
                "" => {
                    let label = rest.trim_start_matches([' ', '^', '-', '|', '_', '/']);
                    (!label.is_empty()).then(|| format!("{gutter}= {label}"))
                }
                number if number.bytes().all(|digit| digit.is_ascii_digit()) => None,
                _ => Some(line.to_owned()),
            }
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

fn all_invalid(all: &[Findings]) -> ReloadError {
    let rendered = all.iter().map(|findings| findings.render_text(Style::Plain)).collect();
    let errors = all.iter().map(|findings| findings.count(Severity::Error)).sum();
    let records = all.iter().map(Findings::to_document).collect();
    ReloadError::Invalid { rendered, findings: RejectionFindings::Several { errors, records } }
}

/// The error for a configuration with these findings.
pub fn invalid(findings: &Findings) -> ReloadError {
    ReloadError::Invalid {
        rendered: findings.render_text(Style::Plain),
        findings: RejectionFindings::One(Box::new(findings.to_document())),
    }
}

/// The file and the shared configuration that the reloader has applied.
pub struct Current {
    /// The file.
    pub base: Arc<Base>,
    /// The shared configuration.
    pub shared: Arc<SharedRecords>,
}

impl Current {
    fn check(
        &self,
        record: &Record,
        services: &KnownServices,
        unknown_names: UnknownNames,
    ) -> Result<Findings, Findings> {
        let others = self.shared.records();
        let warnings = self.base.check(&others, record)?;
        let findings = warnings.merge(self.base.check_names(&others, record, services, unknown_names));
        if findings.count(Severity::Error) == 0 { Ok(findings) } else { Err(findings) }
    }
}
