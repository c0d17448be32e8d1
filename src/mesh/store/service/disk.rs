//! The parts of the store that need a disk: the replica, the leaderless tier, and the promises of the bootstrap. They
//! are opened together, and closed together when the disk fails. The node then forwards requests to other servers, like
//! a client, and tries to reopen the disk.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, watch},
    time::{interval, sleep, timeout},
};

use super::{Inbox, SHUTDOWN_TIMEOUT};
use crate::{
    DiskProblem, DiskUnavailable, EmbeddedStore, Keyspaces, Seeds, StoreMode, Timing,
    backend::StorageBackend,
    bootstrap_file::BootstrapFile,
    bootstrap_runner::{self, BootstrapExit, BootstrapRunner},
    disk_problem::RepairAction,
    embedded::StoreInner,
    epoch_choice,
    files::{FileLocation, Files, OpenFiles, ReadmittedState, SealedDisk},
    metrics::StoreMeters,
    quorum::{OpenedServer, QuorumDriver},
    raft::{Network, Origin, blocking},
    readmission::{self, ReadmissionRequest},
    resealing,
};
use outrigger_rt::{Tasks, clock};
use outrigger_types::{Backoff, Mono};

/// Pause before the disk is opened again.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(250), max: Duration::from_secs(10) };
/// After the disk has worked for this long, the pause is reset.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);
/// How often, and at which interval, to retry while a file is still open.
const IN_USE_RETRIES: u32 = 5;
const IN_USE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval for checking whether the replica is running.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of checks without a quorum after which a replica asks whether it was removed.
const MAX_CHECKS_WITHOUT_QUORUM: u32 = 20;
/// A server that has not met another one after this time assumes that it is alone.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one request to rejoin.
const READMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of attempts to join before a problem is reported: the leader may just have been elected.
const QUIET_ATTEMPTS: u32 = 4;

/// Opens the disk, and reopens it after a failure.
pub(super) struct DiskManager {
    pub(super) location: FileLocation,
    pub(super) timing: Timing,
    pub(super) keyspaces: Keyspaces,
    pub(super) seeds: watch::Receiver<Seeds>,
    pub(super) expect: usize,
    pub(super) founded: watch::Sender<Option<u64>>,
    pub(super) inbox: Inbox,
    pub(super) store: EmbeddedStore,
}

/// The open parts, which run while the disk works.
pub(super) struct OpenedDisk {
    bootstrap: BootstrapRunner,
    driver: Option<QuorumDriver>,
    /// All storage on disk.
    disks: Vec<Arc<SealedDisk>>,
    /// Closes all files when dropped.
    files: Arc<OpenFiles>,
}

impl DiskManager {
    /// Opens the disk, unless [`DiskManager::supervise`] must first choose its epoch.
    pub(super) async fn open_at_start(&self) -> Option<Result<OpenedDisk, DiskUnavailable>> {
        if self.location.mode == StoreMode::Server && epoch_choice::is_pending(&self.location) {
            return None;
        }
        Some(self.open(None).await)
    }

    /// Opens the disk and takes part in the store. With `readmitted`, the log is empty.
    ///
    /// # Errors
    /// Why the disk cannot be used. No file stays open.
    pub(super) async fn open(
        &self,
        readmitted: Option<ReadmittedState>,
    ) -> Result<OpenedDisk, DiskUnavailable> {
        let mut opened = self.try_open(readmitted.clone()).await;
        for _ in 0..IN_USE_RETRIES {
            if !matches!(&opened, Err(problem) if problem.trouble == DiskProblem::InUse) {
                break;
            }
            // Operations in progress may hold a file open for a moment after it was closed.
            sleep(IN_USE_RETRY_DELAY).await;
            opened = self.try_open(readmitted.clone()).await;
        }
        if opened.is_err() {
            let StoreInner { quorum, fence, .. } = &*self.store.inner;
            quorum.set_server(None);
            let (promise_dir, node) = (self.location.promise_dir.clone(), self.location.node);
            let known =
                outrigger_rt::spawn_blocking(move || BootstrapFile::peek(promise_dir.as_deref(), node)).await;
            if let Ok(Some(store)) = known {
                // Other nodes must neither bootstrap another store nor assume that there is none.
                fence.set(None, Some(store));
                self.founded.send_replace(Some(store.0));
            }
        }
        opened
    }

    async fn try_open(&self, readmitted: Option<ReadmittedState>) -> Result<OpenedDisk, DiskUnavailable> {
        let StoreInner { node, peers, fence, meters, history, .. } = &*self.store.inner;
        let origin = if readmitted.is_some() { Origin::Created } else { Origin::Found };
        let (location, files) = (self.location.clone(), Arc::new(OpenFiles::default()));
        let (metrics, history, open) = (Arc::clone(&meters.replica), history.clone(), Arc::clone(&files));
        let opening = outrigger_rt::spawn_blocking(move || {
            let mut found = location.open(&open, &metrics, readmitted.as_ref())?;
            if let Some((held, directory)) = history.zip(location.directory.as_deref()) {
                found.disks.extend(held.load(directory, &location.keys, &open));
            }
            Ok::<_, DiskUnavailable>(found)
        });
        let found = opening.await.map_err(io::Error::other)??;
        let Files { state_file, backend, records, disks, label, is_log_new } = found;
        let latest = state_file.store();
        fence.set(label.store, latest);
        let driver = self.open_tier(records).await?;
        if let Some(node) = node {
            let opened = node.open(self.timing, self.network(), &backend, origin).await;
            opened.map_err(|error| DiskUnavailable::from_log(label.store, error))?;
        }
        let (messages, receiver) = mpsc::channel(bootstrap_runner::QUEUE_CAPACITY);
        self.inbox.swap(Some(messages).into());
        self.founded.send_replace(latest.map(|store| store.0));
        let bootstrap = BootstrapRunner {
            store: self.store.clone(),
            peers: peers.clone(),
            messages: receiver,
            founded: self.founded.clone(),
            state_file,
            seeds: self.seeds.clone(),
            expect: self.expect,
            agreed: None,
            backend,
            label,
            is_log_new,
            needs_readmission: None,
        };
        Ok(OpenedDisk { bootstrap, driver, disks, files })
    }

    fn network(&self) -> Network {
        let StoreInner { caller, peers, fence, .. } = &*self.store.inner;
        let (caller, peers, fence) = (caller.clone(), peers.clone(), fence.clone());
        let services = self.store.server_services().clone();
        Network { caller, peers, own_id: self.location.node, fence, services }
    }

    /// Opens the leaderless tier. All servers take part in it, whatever their configuration.
    async fn open_tier(
        &self,
        records: Arc<dyn StorageBackend>,
    ) -> Result<Option<QuorumDriver>, DiskUnavailable> {
        let StoreInner { own_id: own, node: Some(_), caller, peers, fence, quorum, .. } = &*self.store.inner
        else {
            return Ok(None);
        };
        let (own, keyspaces) = (*own, self.keyspaces.clone());
        let (caller, peers, fence) = (caller.clone(), peers.clone(), fence.clone());
        let writer = u64::from_be_bytes(outrigger_identity::random_bytes().map_err(io::Error::other)?);
        let opening =
            blocking(move || QuorumDriver::open(own, writer, &keyspaces, records, caller, peers, fence));
        let OpenedServer { driver, jobs, status } = opening.await.map_err(DiskUnavailable::from_records)?;
        quorum.set_server(Some((jobs, status)));
        Ok(Some(driver))
    }

    /// Runs `opened`, and reopens the disk after each failure. Never returns.
    pub(super) async fn supervise(self, opened: Option<Result<OpenedDisk, DiskUnavailable>>) {
        let opened = match opened {
            Some(opened) => opened,
            None => {
                epoch_choice::choose(&self.location, self.store.inner.peers.clone()).await;
                self.open(None).await
            }
        };
        let meters = &self.store.inner.meters;
        let mut log_state =
            DiskLogState { is_new: !self.seeds.borrow().knew_store, ..DiskLogState::default() };
        let (mut next, mut retries) = (opened, 0);
        loop {
            let problem = match next {
                Ok(opened) => {
                    log_state.report_status(meters, None);
                    let started = clock::now();
                    let problem = self.run(opened).await;
                    if clock::now().since(started) >= BACKOFF_RESET_AFTER {
                        retries = 0;
                    } else if problem.remedy == RepairAction::Wait {
                        log_state.report_status(meters, Some(&problem));
                        retries = back_off(retries).await;
                    }
                    problem
                }
                Err(problem) => problem,
            };
            next = match self.repair(&problem).await {
                Ok(readmitted) => self.open(readmitted).await,
                // The missing or damaged file may have been restored.
                Err(unrepaired) if matches!(unrepaired.trouble, DiskProblem::Damaged | DiskProblem::Lost) => {
                    let result = self.open(None).await;
                    result.map_err(|new| if new.remedy == unrepaired.remedy { unrepaired } else { new })
                }
                Err(unrepaired) => Err(unrepaired),
            };
            if let Err(problem) = &next {
                log_state.report_status(meters, Some(problem));
                retries = back_off(retries).await;
            }
        }
    }

    /// Runs until the disk fails or the log becomes unusable. When it returns, everything is stopped and the files are
    /// closed.
    async fn run(&self, opened: OpenedDisk) -> DiskUnavailable {
        let OpenedDisk { bootstrap, driver, disks, files } = opened;
        let StoreInner { node, quorum, meters, history, fence, .. } = &*self.store.inner;
        let mut tasks = Tasks::default();
        if let Some(driver) = driver {
            tasks.spawn("quorum keyspaces", driver.run());
        }
        if let Some((node, history)) = node.as_ref().zip(history.as_ref()) {
            tasks.spawn("re-encryption of the store", resealing::run(disks, Arc::clone(meters)));
            tasks.spawn("long history", Arc::clone(history).follow(node.clone(), self.store.clone()));
        }
        let backend = Arc::clone(&bootstrap.backend);
        let fork = async {
            match node {
                Some(node) => Box::pin(node.guard_against_rollback(self.network(), backend)).await,
                None => std::future::pending().await,
            }
        };
        let bootstrap_failure = async {
            match bootstrap.run().await {
                BootstrapExit::Disk(error) => DiskUnavailable::from(error),
                BootstrapExit::NeedsReadmission(store) => DiskUnavailable::joining(store),
                BootstrapExit::Stopped => std::future::pending().await,
            }
        };
        let problem = tokio::select! {
            // The first failed write is more specific than its consequences.
            biased;
            error = files.alarm.raised() => DiskUnavailable::from(error),
            problem = bootstrap_failure => problem,
            () = fork => {
                // An only voter is itself the one that went back.
                if node.as_ref().is_some_and(|node| node.status().voters.len() > 1) {
                    self.store.note_loss();
                }
                DiskUnavailable::forked(fence.replica())
            }
            problem = self.wait_for_replica_failure() => problem,
        };
        // Report the failure before cleaning up.
        let is_expected = problem.trouble == DiskProblem::Joining && !self.seeds.borrow().knew_store;
        meters.set_disk_problem((!is_expected).then(|| problem.clone()));
        quorum.set_server(None);
        self.inbox.swap(None.into());
        if let Some(node) = node {
            // Data on disk is safe even if the replica does not stop in time.
            let _ = timeout(SHUTDOWN_TIMEOUT, node.shut_down()).await;
        }
        drop(tasks);
        let _ = outrigger_rt::spawn_blocking(move || drop(files)).await;
        problem
    }

    /// Waits until the replica has stopped by itself, or was replaced by the others.
    async fn wait_for_replica_failure(&self) -> DiskUnavailable {
        let StoreInner { node: Some(node), fence, .. } = &*self.store.inner else {
            return std::future::pending().await;
        };
        let (mut ticks, mut checks_without_quorum) = (interval(CHECK_INTERVAL), 0);
        loop {
            ticks.tick().await;
            // A replica of an earlier epoch waits for a restart.
            if fence.superseded().is_some() {
                continue;
            }
            if let Some(reason) = node.failure() {
                let reason = format!("the replica has stopped: {reason}");
                return DiskUnavailable::new(DiskProblem::Unusable, reason, RepairAction::Wait);
            }
            checks_without_quorum =
                if node.has_quorum() == Some(false) { checks_without_quorum + 1 } else { 0 };
            if checks_without_quorum >= MAX_CHECKS_WITHOUT_QUORUM {
                checks_without_quorum = 0;
                let request =
                    Box::pin(readmission::request_readmission(&self.store, ReadmissionRequest::Whether));
                if let Ok(Ok(ReadmittedState { store, .. })) = timeout(READMISSION_TIMEOUT, request).await {
                    return DiskUnavailable::replaced(store);
                }
            }
        }
    }

    /// Repairs what this node can, so that the disk can be opened again. Returns the start of an empty log if the
    /// others have readmitted this node.
    async fn repair(&self, problem: &DiskUnavailable) -> Result<Option<ReadmittedState>, DiskUnavailable> {
        match problem.remedy {
            RepairAction::Wait if problem.trouble == DiskProblem::Full => {
                let location = self.location.clone();
                blocking(move || location.check_free_space()).await.map_err(|_| problem.clone())?;
                Ok(None)
            }
            RepairAction::Wait => Ok(None),
            RepairAction::NewRecords => {
                let (location, servers) = (self.location.clone(), readmission::servers(&self.store));
                // The other servers may not be known yet.
                if servers.len() == 1 && clock::now().since(Mono::ZERO) < DISCOVERY_TIMEOUT {
                    return Err(problem.clone());
                }
                let backup = blocking(move || location.replace_quorum_file(servers)).await?;
                tracing::error!(
                    error = %problem, kept = %backup.unwrap_or_default().display(),
                    "data of leaderless keyspaces lost; restoring it from the other servers"
                );
                Ok(None)
            }
            RepairAction::NewLog(store) => {
                let request = timeout(
                    READMISSION_TIMEOUT,
                    Box::pin(readmission::request_readmission(&self.store, ReadmissionRequest::TakeOut)),
                );
                match request.await.unwrap_or_else(|_| Err("no response from the leader".to_owned())) {
                    Ok(readmitted) if store.is_none_or(|store| store.is_same_store(readmitted.store)) => {
                        Ok(Some(readmitted))
                    }
                    Ok(_) => Err(problem.with_rejoin_error("the other servers belong to another store")),
                    Err(reason) => Err(problem.with_rejoin_error(&reason)),
                }
            }
        }
    }
}

/// Waits before the next attempt. Returns the new number of retries.
async fn back_off(retries: u32) -> u32 {
    sleep(BACKOFF.delay(retries)).await;
    retries.saturating_add(1)
}

/// The last reported state of the disk, and the number of failed attempts to join.
#[derive(Default)]
struct DiskLogState {
    last: Option<DiskUnavailable>,
    join_attempts: u32,
    /// Whether this node never had a store, so that it is normal to have no log.
    is_new: bool,
}

impl DiskLogState {
    /// Updates the status, and logs each change once.
    fn report_status(&mut self, meters: &StoreMeters, problem: Option<&DiskUnavailable>) {
        let is_joining = problem.is_some_and(|problem| problem.trouble == DiskProblem::Joining);
        self.join_attempts = if is_joining { self.join_attempts + 1 } else { 0 };
        let problem = problem.filter(|_| !is_joining || !self.is_new || self.join_attempts > QUIET_ATTEMPTS);
        meters.set_disk_problem(problem.cloned());
        if self.last.as_ref() == problem {
            return;
        }
        match problem {
            Some(problem) => tracing::error!(
                trouble = ?problem.trouble, error = %problem,
                "disk of the store unavailable; forwarding requests to other servers and retrying"
            ),
            None => tracing::info!("disk of the store available again"),
        }
        self.last = problem.cloned();
    }
}
