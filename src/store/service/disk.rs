//! The parts of the store that need a disk: the replica, the leaderless tier, and the promises of the bootstrap. They
//! are opened together, and closed together when the disk fails. The node then forwards requests to other servers, like
//! a client, and tries to reopen the disk.

use std::{io, sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, watch},
    time::{interval, sleep, timeout},
};

use super::{Inbox, LAST_WORDS};
use crate::{
    rt::{Tasks, clock},
    store::{
        Away, DiskProblem, EmbeddedStore, Keyspaces, Timing,
        backend::StorageBackend,
        bootstrap_runner::{self, BootstrapRunner, Ended, Memory},
        core::bootstrap::SeedList,
        disk_problem::RepairAction,
        embedded::Parts,
        files::{FileLocation, Files, OpenFiles, ReadmittedState, SealedDisk},
        metrics::Meters,
        quorum::{Opened as OpenedTier, QuorumDriver},
        raft::{Network, blocking},
        readmission::{self, ReadmissionRequest},
        resealing,
    },
    types::Mono,
};

/// Initial and maximum pause before the disk is opened again.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// After the disk has worked for this long, the pause is reset.
const GOOD: Duration = Duration::from_secs(60);
/// How often, and at which interval, to retry while a file is still open.
const RELEASES: u32 = 5;
const RELEASE: Duration = Duration::from_millis(100);
/// Interval for checking whether the replica is running.
const LOOK: Duration = Duration::from_millis(500);
/// Number of checks without a quorum after which a replica asks whether it was removed.
const UNHEARD: u32 = 20;
/// A server that has not met another one after this time assumes that it is alone.
const ALONE: Duration = Duration::from_secs(10);
/// Timeout for one request to rejoin.
const PATIENCE: Duration = Duration::from_secs(5);
/// Number of attempts to join before a problem is reported: the leader may just have been elected.
const QUIET_TRIES: u32 = 4;

/// Opens the disk, and reopens it after a failure.
pub(super) struct DiskManager {
    pub(super) place: FileLocation,
    pub(super) timing: Timing,
    pub(super) spaces: Keyspaces,
    pub(super) seeds: SeedList,
    pub(super) is_seed: bool,
    pub(super) expect: usize,
    pub(super) founded: watch::Sender<Option<u64>>,
    pub(super) inbox: Inbox,
    pub(super) store: EmbeddedStore,
}

/// The open parts, which run while the disk works.
pub(super) struct Opened {
    founding: BootstrapRunner,
    driver: Option<QuorumDriver>,
    /// All storage on disk.
    kept: Vec<Arc<SealedDisk>>,
    /// Closes all files when dropped.
    files: Arc<OpenFiles>,
}

impl DiskManager {
    /// Opens the disk and takes part in the store. With `beginning`, the log is empty.
    ///
    /// # Errors
    /// Why the disk cannot be used. No file stays open.
    pub(super) async fn open(&self, beginning: Option<ReadmittedState>) -> Result<Opened, Away> {
        let mut opened = self.open_whole(beginning.clone()).await;
        for _ in 0..RELEASES {
            if !matches!(&opened, Err(away) if away.trouble == DiskProblem::InUse) {
                break;
            }
            // Operations in progress may hold a file open for a moment after it was closed.
            sleep(RELEASE).await;
            opened = self.open_whole(beginning.clone()).await;
        }
        if opened.is_err() {
            let Parts { quorum, fence, .. } = &*self.store.parts;
            quorum.serve_by(None);
            let (promises, node) = (self.place.promises.clone(), self.place.node);
            let known = tokio::task::spawn_blocking(move || Memory::peek(promises.as_deref(), node)).await;
            if let Ok(Some(store)) = known {
                // Other nodes must neither bootstrap another store nor assume that there is none.
                fence.learn(None, Some(store));
                self.founded.send_replace(Some(store.0));
            }
        }
        opened
    }

    async fn open_whole(&self, beginning: Option<ReadmittedState>) -> Result<Opened, Away> {
        let Parts { node, caller, peers, fence, meters, history, .. } = &*self.store.parts;
        let (place, files) = (self.place.clone(), Arc::new(OpenFiles::default()));
        let (metrics, history, open) = (Arc::clone(&meters.replica), history.clone(), Arc::clone(&files));
        let opening = tokio::task::spawn_blocking(move || {
            let mut found = place.open(&open, &metrics, beginning.as_ref())?;
            if let Some((held, at)) = history.zip(place.directory.as_deref()) {
                found.kept.extend(held.load(at, &place.keys, &open));
            }
            Ok::<_, Away>(found)
        });
        let found = opening.await.map_err(io::Error::other)??;
        let Files { memory, backend, records, kept, label, is_blank } = found;
        let latest = memory.store();
        fence.learn(label.store, latest);
        let driver = self.open_tier(records).await?;
        if let Some(node) = node {
            let (caller, peers, fence) = (caller.clone(), peers.clone(), fence.clone());
            let network = Network { caller, peers, own: self.place.node, fence };
            let opened = node.open(self.timing, network, &backend).await;
            opened.map_err(|error| Away::from_log(label.store, error))?;
        }
        let (messages, told) = mpsc::channel(bootstrap_runner::QUEUE);
        self.inbox.swap(Some(messages).into());
        self.founded.send_replace(latest.map(|store| store.0));
        let founding = BootstrapRunner {
            store: self.store.clone(),
            peers: peers.clone(),
            messages: told,
            founded: self.founded.clone(),
            memory,
            seeds: self.seeds,
            is_seed: self.is_seed,
            expect: self.expect,
            agreed: None,
            backend,
            label,
            is_blank,
            anew: None,
        };
        Ok(Opened { founding, driver, kept, files })
    }

    /// Opens the leaderless tier. All servers take part in it, whatever their configuration.
    async fn open_tier(&self, records: Arc<dyn StorageBackend>) -> Result<Option<QuorumDriver>, Away> {
        let Parts { own, node: Some(_), caller, peers, fence, quorum, .. } = &*self.store.parts else {
            return Ok(None);
        };
        let (own, spaces) = (*own, self.spaces.clone());
        let (caller, peers, fence) = (caller.clone(), peers.clone(), fence.clone());
        let writer = u64::from_be_bytes(crate::identity::random_bytes().map_err(io::Error::other)?);
        let opening =
            blocking(move || QuorumDriver::open(own, writer, &spaces, records, caller, peers, fence));
        let OpenedTier { driver, jobs, status } = opening.await.map_err(Away::from_records)?;
        quorum.serve_by(Some((jobs, status)));
        Ok(Some(driver))
    }

    /// Runs `opened`, and reopens the disk after each failure. Never returns.
    pub(super) async fn keep(self, opened: Result<Opened, Away>) {
        let meters = &self.store.parts.meters;
        let (mut next, mut pause, mut told) = (opened, FIRST_PAUSE, DiskLogState::default());
        loop {
            let away = match next {
                Ok(opened) => {
                    told.report_status(meters, None);
                    let began = clock::now();
                    let away = self.run(opened).await;
                    if clock::now().since(began) >= GOOD {
                        pause = FIRST_PAUSE;
                    } else if away.remedy == RepairAction::Wait {
                        told.report_status(meters, Some(&away));
                        pause = rest(pause).await;
                    }
                    away
                }
                Err(away) => away,
            };
            next = match self.mend(&away).await {
                Ok(beginning) => self.open(beginning).await,
                // The missing or damaged file may have been restored.
                Err(still) if matches!(still.trouble, DiskProblem::Damaged | DiskProblem::Lost) => {
                    let tried = self.open(None).await;
                    tried.map_err(|new| if new.remedy == still.remedy { still } else { new })
                }
                Err(still) => Err(still),
            };
            if let Err(away) = &next {
                told.report_status(meters, Some(away));
                pause = rest(pause).await;
            }
        }
    }

    /// Runs until the disk fails or the log becomes unusable. When it returns, everything is stopped and the files are
    /// closed.
    async fn run(&self, opened: Opened) -> Away {
        let Opened { founding, driver, kept, files } = opened;
        let Parts { node, quorum, meters, history, .. } = &*self.store.parts;
        let mut tasks = Tasks::default();
        if let Some(driver) = driver {
            tasks.spawn("quorum keyspaces", driver.run());
        }
        if let Some((node, history)) = node.as_ref().zip(history.as_ref()) {
            tasks.spawn("re-encryption of the store", resealing::run(kept, Arc::clone(meters)));
            tasks.spawn("long history", Arc::clone(history).follow(node.clone(), self.store.clone()));
        }
        let founded = async {
            match founding.run().await {
                Ended::Disk(error) => Away::from(error),
                Ended::Anew(store) => Away::joining(store),
                Ended::Over => std::future::pending().await,
            }
        };
        let away = tokio::select! {
            // The first failed write is more specific than its consequences.
            biased;
            error = files.alarm.raised() => Away::from(error),
            away = founded => away,
            away = self.ended() => away,
        };
        // Report the failure before cleaning up.
        meters.set_disk_problem(Some(away.clone()).filter(|away| away.trouble != DiskProblem::Joining));
        quorum.serve_by(None);
        self.inbox.swap(None.into());
        if let Some(node) = node {
            // Data on disk is safe even if the replica does not stop in time.
            let _ = timeout(LAST_WORDS, node.shut_down()).await;
        }
        drop(tasks);
        let _ = tokio::task::spawn_blocking(move || drop(files)).await;
        away
    }

    /// Waits until the replica has stopped by itself, or was replaced by the others.
    async fn ended(&self) -> Away {
        let Parts { node: Some(node), fence, .. } = &*self.store.parts else {
            return std::future::pending().await;
        };
        let (mut ticks, mut unheard) = (interval(LOOK), 0);
        loop {
            ticks.tick().await;
            // A replica of an earlier epoch waits for a restart.
            if fence.superseded().is_some() {
                continue;
            }
            if let Some(why) = node.failure() {
                let why = format!("the replica has stopped: {why}");
                return Away::new(DiskProblem::Unusable, why, RepairAction::Wait);
            }
            unheard = if node.has_quorum() == Some(false) { unheard + 1 } else { 0 };
            if unheard >= UNHEARD {
                unheard = 0;
                let asking = Box::pin(readmission::ask(&self.store, ReadmissionRequest::Whether));
                if let Ok(Ok(ReadmittedState { store, .. })) = timeout(PATIENCE, asking).await {
                    return Away::replaced(store);
                }
            }
        }
    }

    /// Repairs what this node can, so that the disk can be opened again. Returns the start of an empty log if the
    /// others have readmitted this node.
    async fn mend(&self, away: &Away) -> Result<Option<ReadmittedState>, Away> {
        match away.remedy {
            RepairAction::Wait if away.trouble == DiskProblem::Full => {
                let place = self.place.clone();
                blocking(move || place.try_room()).await.map_err(|_| away.clone())?;
                Ok(None)
            }
            RepairAction::Wait => Ok(None),
            RepairAction::NewRecords => {
                let (place, servers) = (self.place.clone(), readmission::servers(&self.store));
                // The other servers may not be known yet.
                if servers.len() == 1 && clock::now().since(Mono::ZERO) < ALONE {
                    return Err(away.clone());
                }
                let aside = blocking(move || place.replace_quorum_file(servers)).await?;
                tracing::error!(
                    error = %away, kept = %aside.unwrap_or_default().display(),
                    "data of leaderless keyspaces lost; restoring it from the other servers"
                );
                Ok(None)
            }
            RepairAction::NewLog(store) => {
                let asking =
                    timeout(PATIENCE, Box::pin(readmission::ask(&self.store, ReadmissionRequest::TakeOut)));
                match asking.await.unwrap_or_else(|_| Err("no response from the leader".to_owned())) {
                    Ok(beginning) if store.is_none_or(|store| store.is_same_store(beginning.store)) => {
                        Ok(Some(beginning))
                    }
                    Ok(_) => Err(away.because("the other servers belong to another store")),
                    Err(why) => Err(away.because(&why)),
                }
            }
        }
    }
}

/// Waits before the next attempt. Returns the following pause.
async fn rest(pause: Duration) -> Duration {
    sleep(pause).await;
    (pause * 2).min(LONGEST_PAUSE)
}

/// The last reported state of the disk, and the number of failed attempts to join.
#[derive(Default)]
struct DiskLogState {
    last: Option<Away>,
    joining: u32,
}

impl DiskLogState {
    /// Updates the status, and logs each change once.
    fn report_status(&mut self, meters: &Meters, away: Option<&Away>) {
        let is_joining = away.is_some_and(|away| away.trouble == DiskProblem::Joining);
        self.joining = if is_joining { self.joining + 1 } else { 0 };
        let away = away.filter(|_| !is_joining || self.joining > QUIET_TRIES);
        meters.set_disk_problem(away.cloned());
        if self.last.as_ref() == away {
            return;
        }
        match away {
            Some(away) => tracing::error!(
                trouble = ?away.trouble, error = %away,
                "disk of the store unavailable; forwarding requests to other servers and retrying"
            ),
            None => tracing::info!("disk of the store available again"),
        }
        self.last = away.cloned();
    }
}
