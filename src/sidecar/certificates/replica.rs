//! Keeps the directory of a replicated authority equal to the records in the store. `identity::ca` defines the records and
//! how they merge.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;

use outrigger_authority::NotAdmitted;
use outrigger_identity::ca::{
    Admitted, Authority, CaError, Candidate, Forgetting, Holder, PodCandidate, RECORDS_PREFIX, Record,
    Signed, Stamp, Version,
};
use outrigger_rt::clock;
use outrigger_store::{
    AUTHORITY_AUTHOR, Level, Readable as _, SERVICES_PREFIX, Scan, Store, StoreError, Transactional as _,
};
use outrigger_store_core::{
    command::{Lifetime, Operation, Transaction},
    key::{Key, KeyError, Revision},
    outcome::CommandResult,
};
use outrigger_types::{Live, Mono, error_chain};

/// This server's replica.
pub(super) struct Replica {
    authority: Arc<Authority>,
    pub(super) store: Store,
    /// The records as of `revision`, the oldest first.
    records: Arc<Vec<Record>>,
    /// Revision of [`GUARD`] that `records` belong to.
    revision: Revision,
    next_scan: Mono,
    next_removal: Mono,
    next_own_copy: Mono,
    /// When to change [`GUARD`], so that all replicas read the records of new pods.
    next_notice: Option<Mono>,
    /// Version of the directory that equals `records`.
    merged: Option<Version>,
    /// Identifies the last state that has reached the store.
    pub(super) stored: String,
    /// The disposable members whose records this server removes from the store.
    pub(super) gone: Gone,
    /// When the store last had all that the directory had.
    agreed_at: Option<Stamp>,
    /// `gone` as of the last removal.
    removed: Arc<BTreeSet<Holder>>,
}

/// Written by the task that keeps the list of machines.
pub(super) type Gone = Arc<Live<BTreeSet<Holder>>>;

/// Why the directory and the store may differ.
#[derive(Debug, thiserror::Error)]
pub(super) enum SyncError {
    #[error("{}", error_chain(.0))]
    Authority(#[from] CaError),
    #[error("the store of the mesh is not available: {0}")]
    Store(#[from] StoreError),
    #[error("the store of the mesh did not respond in time; `outrigger raft status` on a server tells why")]
    TimedOut,
    #[error("invalid key of a record: {0}")]
    Key(#[from] KeyError),
    #[error("other servers keep changing the certificate authority")]
    Contended,
    #[error("the process is shutting down")]
    ShuttingDown,
}

impl From<SyncError> for NotAdmitted {
    fn from(error: SyncError) -> Self {
        match error {
            SyncError::Authority(error) => Self::Authority(error),
            other => Self::Later(other.to_string()),
        }
    }
}

impl Replica {
    pub(super) fn new(authority: Arc<Authority>, store: &Store) -> Self {
        Self {
            stored: authority.replica_note().unwrap_or_default().stored,
            authority,
            store: store.on_behalf_of(AUTHORITY_AUTHOR).reading_newest(),
            records: Arc::default(),
            revision: Revision(0),
            next_scan: Mono::ZERO,
            next_removal: Mono::ZERO,
            next_own_copy: Mono::ZERO,
            next_notice: None,
            merged: None,
            gone: Arc::new(Live::new(Arc::default())),
            agreed_at: None,
            removed: Arc::default(),
        }
    }

    fn forgetting(&self) -> Forgetting {
        Forgetting { gone: self.gone.load(), agreed_at: self.agreed_at.unwrap_or(clock::wall().into()) }
    }

    /// The records as of the last [`Replica::sync`].
    pub(super) fn records(&self) -> Vec<Record> {
        self.records.to_vec()
    }

    /// Afterwards the directory and the store each have what the other had before. Without changes it costs one read.
    pub(super) async fn sync(&mut self) -> Result<(), SyncError> {
        let synced = self.exchange().await;
        if matches!(synced, Err(SyncError::Store(_) | SyncError::TimedOut))
            && let Err(error) = self.merge_own_copy().await
        {
            tracing::debug!(%error, "cannot read the records of the certificate authority from this server's replica");
        }
        synced
    }

    /// Without a quorum, this server's replica of the store may have certificates that the directory lacks, and would
    /// refuse to renew. Records only move forward, so old ones undo nothing.
    async fn merge_own_copy(&mut self) -> Result<(), SyncError> {
        if self.store.embedded().is_none() || clock::now() < self.next_own_copy {
            return Ok(());
        }
        self.next_own_copy = clock::now().after(OWN_COPY_INTERVAL);
        let records = self.scan(Level::Eventual).await?;
        let forgetting = self.forgetting();
        let merging =
            move |authority: &Authority| authority.merge_and_forget(&records, &forgetting, clock::wall());
        with_authority(&self.authority, merging).await.map(drop)
    }

    async fn exchange(&mut self) -> Result<(), SyncError> {
        if self.next_notice.is_some_and(|due| due <= clock::now()) {
            let notice =
                Transaction { then: vec![put(record_key(GUARD)?, Bytes::new())], ..Transaction::default() };
            in_time(self.store.transact(Store::next_op()?, notice)).await?;
            self.next_notice = None;
        }
        let gone = self.gone.load();
        if clock::now().after(SCAN_INTERVAL) >= self.next_removal.after(FORGET_INTERVAL)
            && !gone.is_subset(&self.removed)
        {
            (self.removed, self.merged, self.next_removal) = (gone, None, Mono::ZERO);
        }
        for _ in 0..MAX_ATTEMPTS {
            self.read().await?;
            if let Some(store) = self.store.embedded() {
                store.derive_server_list();
            }
            let (records, last) = (Arc::clone(&self.records), self.merged);
            let (forgetting, began) = (self.forgetting(), clock::wall().into());
            let merging = with_authority(&self.authority, move |authority| {
                // Read first, so that a later change leads to another merge.
                let version = Some(authority.version()?);
                Ok((
                    version,
                    (version != last)
                        .then(|| authority.merge_and_forget(&records, &forgetting, clock::wall()))
                        .transpose()?,
                ))
            });
            let (version, Some(mut merged)) = merging.await? else { return Ok(()) };
            // Seldom: if this clock is hours ahead, the other servers put the records back.
            if clock::now() < self.next_removal {
                merged.remove.clear();
            } else {
                self.next_removal = clock::now().after(SCAN_INTERVAL);
            }
            let removals = merged.remove.iter().map(|name| Ok(Operation::Delete(record_key(name)?)));
            let operations = merged.put.into_iter().map(put_record).chain(removals);
            let operations = operations.collect::<Result<Vec<_>, KeyError>>()?;
            if self.write(&operations).await? {
                (self.merged, self.stored, self.agreed_at) = (version, merged.digest, Some(began));
                return Ok(());
            }
        }
        Err(SyncError::Contended)
    }

    /// Admits a candidate in one transaction. For a server, that also permits its service to keep a replica of the store.
    pub(super) async fn admit(&mut self, candidate: &Candidate) -> Result<Admitted, SyncError> {
        for _ in 0..MAX_ATTEMPTS {
            self.sync().await?;
            let candidate = candidate.clone();
            let (admitted, records) = with_authority(&self.authority, move |authority| {
                authority.propose(&candidate, clock::wall())
            })
            .await?;
            let mut operations = records.into_iter().map(put_record).collect::<Result<Vec<_>, _>>()?;
            if let Some(service) = admitted.signed.leaf.identity.service().filter(|_| admitted.is_server) {
                operations.push(permit_server(service)?);
            }
            if self.write(&operations).await? {
                self.sync().await?;
                return Ok(admitted);
            }
        }
        Err(SyncError::Contended)
    }

    /// Admits pods in one transaction, and returns the result for each. `server` is the service of the servers, if one of
    /// them is among the pods.
    ///
    /// The transaction requires that [`GUARD`] is unchanged, so the roots and lists are current. But it does not change it:
    /// servers that admit pods do not compete, and no pod waits until its record is merged.
    pub(super) async fn admit_pods(
        &mut self,
        pods: &[PodCandidate],
        server: Option<&str>,
    ) -> Result<Vec<Result<Signed, CaError>>, SyncError> {
        for attempt in 0..MAX_ATTEMPTS {
            if attempt > 0 || self.merged.is_none() {
                self.sync().await?;
            }
            let pods = pods.to_vec();
            let proposals = with_authority(&self.authority, move |authority| {
                authority.propose_pods(&pods, clock::wall())
            })
            .await?;
            let records = proposals.iter().flatten().map(|(_, record)| put_record(record.clone()));
            let mut then = records.collect::<Result<Vec<_>, _>>()?;
            if !then.is_empty() {
                then.extend(server.map(permit_server).transpose()?);
                if self.transact_if_current(then).await?.is_none() {
                    continue;
                }
                self.next_notice.get_or_insert(clock::now().after(NOTICE_DELAY));
            }
            if server.is_some() {
                // It gets the records, which lack what this replica has written last.
                self.sync().await?;
            }
            return Ok(proposals.into_iter().map(|proposal| proposal.map(|(signed, _)| signed)).collect());
        }
        Err(SyncError::Contended)
    }

    /// Reads the records if they have changed. A change during the scan is seen by the next call, or fails the next write.
    async fn read(&mut self) -> Result<(), SyncError> {
        let guard = in_time(self.store.get(&record_key(GUARD)?, Level::Strong)).await?;
        let revision = guard.map_or(Revision(0), |guard| guard.modified);
        if revision == self.revision && clock::now() < self.next_scan {
            return Ok(());
        }
        self.records = Arc::new(self.scan(Level::AtLeast(revision)).await?);
        (self.revision, self.merged, self.next_scan) = (revision, None, clock::now().after(SCAN_INTERVAL));
        Ok(())
    }

    /// Returns the records, the oldest first.
    async fn scan(&self, level: Level) -> Result<Vec<Record>, SyncError> {
        let mut scan = Scan { prefix: RECORDS_PREFIX.to_owned(), after: None, limit: PAGE };
        let mut entries = Vec::new();
        loop {
            let page = in_time(self.store.scan(&scan, level)).await?;
            entries.extend(page.entries);
            scan.after = page.next;
            if scan.after.is_none() {
                break;
            }
        }
        entries.sort_by_key(|(_, found)| found.created);
        let records = entries.iter().filter_map(|(key, found)| {
            let name = key.as_str().strip_prefix(RECORDS_PREFIX).filter(|name| *name != GUARD)?;
            Some(Record { name: name.to_owned(), text: String::from_utf8_lossy(&found.value).into_owned() })
        });
        Ok(records.collect())
    }

    /// Returns false if another server has written since the last read.
    async fn write(&mut self, operations: &[Operation]) -> Result<bool, SyncError> {
        let guard = record_key(GUARD)?;
        for batch in operations.chunks(BATCH) {
            self.next_scan = Mono::ZERO;
            let then = [batch, &[put(guard.clone(), Bytes::new())]].concat();
            let Some(revision) = self.transact_if_current(then).await? else { return Ok(false) };
            self.revision = revision;
        }
        Ok(true)
    }

    /// Returns the revision of the write; `None` if [`GUARD`] has changed since the last read.
    async fn transact_if_current(&self, then: Vec<Operation>) -> Result<Option<Revision>, SyncError> {
        let transaction =
            Transaction { then, ..Transaction::default() }.if_modified_at(record_key(GUARD)?, self.revision);
        let outcome = in_time(self.store.transact(Store::next_op()?, transaction)).await?;
        Ok(matches!(outcome.result, CommandResult::Transacted { held: true, .. }).then_some(outcome.revision))
    }
}

/// Runs `work`, which uses files, on the blocking pool.
pub(super) async fn with_authority<T: Send + 'static>(
    authority: &Arc<Authority>,
    work: impl FnOnce(&Authority) -> Result<T, CaError> + Send + 'static,
) -> Result<T, SyncError> {
    let authority = Arc::clone(authority);
    Ok(outrigger_rt::spawn_blocking(move || work(&authority))
        .await
        .map_err(|_| SyncError::ShuttingDown)??)
}

async fn in_time<T>(call: impl Future<Output = Result<T, StoreError>>) -> Result<T, SyncError> {
    Ok(tokio::time::timeout(STORE_TIMEOUT, call).await.map_err(|_| SyncError::TimedOut)??)
}

fn record_key(name: &str) -> Result<Key, KeyError> {
    Key::new(&format!("{RECORDS_PREFIX}{name}"))
}

fn put_record(record: Record) -> Result<Operation, KeyError> {
    Ok(put(record_key(&record.name)?, record.text.into()))
}

fn permit_server(service: &str) -> Result<Operation, KeyError> {
    Ok(put(Key::new(&format!("{SERVICES_PREFIX}{service}"))?, Bytes::new()))
}

fn put(key: Key, value: Bytes) -> Operation {
    Operation::Put { key, value, stay: Lifetime::Forever }
}

/// Each write of records requires that this key is unchanged, and changes it; for pods, after [`NOTICE_DELAY`].
const GUARD: &str = "changed";
/// In each round one of the competing servers succeeds.
const MAX_ATTEMPTS: u32 = 16;
/// Longer than an election, and short enough that a client gets its answer after two of them.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);
/// Finds records that have expired, or that somebody has removed by hand.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// Members that are gone leave the store sooner than that. One removal serves all of this time.
const FORGET_INTERVAL: Duration = Duration::from_secs(10);
/// Without a quorum the replica hardly changes, and each renewal would read it.
const OWN_COPY_INTERVAL: Duration = Duration::from_secs(10);
/// One merge serves all pods of this time. Until then their certificates can be neither renewed nor revoked.
const NOTICE_DELAY: Duration = Duration::from_secs(3);
const PAGE: usize = 1000;
/// Fits into one transaction.
pub(super) const BATCH: usize = 100;
