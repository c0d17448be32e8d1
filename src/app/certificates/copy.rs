//! Keeps a copy of this sidecar's certificate authority in the store of the mesh, in case its machine is lost.
//! `identity::ca` defines the content of a copy and who holds the authority.

use std::{sync::Arc, time::Duration};

use crate::{
    identity::ca::{Authority, COPY_KEY, CaError, NextCopy, Version},
    rt::clock,
    store::{
        Level, Readable as _, Store, StoreError, Transactional as _,
        core::{
            command::{MAX_VALUE, Stay, Transaction},
            key::{Key, Revision},
            outcome::CommandResult,
        },
    },
    telemetry::metrics::CopyMetrics,
    types::{Mono, error_chain},
};

/// Interval at which the authority is checked for changes.
const LOOK: Duration = Duration::from_secs(1);
/// Interval at which the copy in the store is checked although nothing has changed here. It may have been removed, or
/// another holder may have taken over.
const LOOK_THERE: Duration = Duration::from_secs(10);
/// Timeout for one call of the store, which has limits of its own.
const LIMIT: Duration = Duration::from_secs(10);
/// Longest delay after a failure; the delay doubles up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// Most comparisons in a row: one that writes the copy, one that confirms it, and as many again for concurrent writes.
const TRIES: u32 = 4;
/// Time without a copy before a problem is logged. A store may still be in its bootstrap or have no leader.
const PATIENCE: Duration = Duration::from_secs(15);

/// Writes copies of an authority.
pub(super) struct AuthorityBackup {
    authority: Arc<Authority>,
    store: Store,
    metrics: CopyMetrics,
    key: Key,
    /// When the copy was last known to be up to date.
    good: Mono,
    /// Version of the authority in that copy.
    seen: Option<Version>,
    /// When the next comparison is due although nothing has changed here.
    due: Mono,
    problem: Option<String>,
}

/// Result of a comparison.
enum Compared {
    /// The copy is up to date.
    Same,
    /// The copy was outdated and has been replaced.
    Landed,
    /// Another writer was faster.
    Beaten,
}

/// Why there is no current copy.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("{}", error_chain(.0))]
    Authority(CaError),
    #[error("store error: {0}")]
    Store(#[from] StoreError),
    #[error("the store did not respond in time")]
    TimedOut,
    #[error("the copy has {0} bytes, but the store allows {MAX_VALUE}: there are too many certificates")]
    TooLarge(usize),
    #[error("the copy in the store is changed again and again")]
    Unsettled,
    #[error("the process is shutting down")]
    Leaving,
}

impl AuthorityBackup {
    /// Returns `None` only if [`COPY_KEY`] is not a valid key.
    pub(super) fn new(authority: Arc<Authority>, store: &Store, metrics: CopyMetrics) -> Option<Self> {
        Some(Self {
            authority,
            store: store.on_behalf_of("authority"),
            metrics,
            key: Key::new(COPY_KEY).ok()?,
            good: clock::now(),
            seen: None,
            due: Mono::ZERO,
            problem: None,
        })
    }

    /// Runs until another directory holds the authority.
    pub(super) async fn run(mut self) {
        let mut pause = LOOK;
        loop {
            match self.update_if_due().await {
                Ok(()) => {
                    pause = LOOK;
                    self.good = clock::now();
                    self.metrics.behind(Duration::ZERO);
                    if self.problem.take().is_some() {
                        tracing::info!("the copy of the certificate authority in the store is up to date");
                    }
                }
                // Logged by the service of the authority, which ends as well.
                Err(Problem::Authority(CaError::Superseded { .. })) => return self.metrics.superseded(),
                Err(Problem::Leaving) => return,
                Err(problem) => {
                    self.seen = None;
                    self.metrics.copied(false);
                    self.metrics.behind(clock::now().since(self.good));
                    self.complain(problem.to_string());
                    pause = (pause * 2).min(LONGEST_PAUSE);
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Updates the copy if the authority has changed or a check is due.
    async fn update_if_due(&mut self) -> Result<(), Problem> {
        let authority = Arc::clone(&self.authority);
        let version = tokio::task::spawn_blocking(move || authority.version());
        let version = version.await.map_err(|_| Problem::Leaving)?.map_err(Problem::Authority)?;
        if self.seen == Some(version) && clock::now() < self.due {
            return Ok(());
        }
        let mut landed = 0;
        for _ in 0..TRIES {
            match self.compare().await? {
                Compared::Same => {
                    // `version` was read before the comparison, so a later change leads to another comparison.
                    self.seen = Some(version);
                    self.due = clock::now().after(LOOK_THERE);
                    return Ok(());
                }
                Compared::Landed => landed += 1,
                Compared::Beaten => {}
            }
            if landed == 2 {
                // The authority changes constantly. The copy is almost current, and the next check follows soon.
                self.seen = None;
                return Ok(());
            }
        }
        Err(Problem::Unsettled)
    }

    /// Compares the copy in the store with the authority, and replaces it if they differ.
    async fn compare(&mut self) -> Result<Compared, Problem> {
        let found = limited(self.store.get(&self.key, Level::Strong)).await?;
        let (authority, there) =
            (Arc::clone(&self.authority), found.as_ref().map(|found| found.value.clone()));
        let next = tokio::task::spawn_blocking(move || authority.next_copy(there.as_deref(), clock::wall()));
        let copy = match next.await.map_err(|_| Problem::Leaving)?.map_err(Problem::Authority)? {
            NextCopy::UpToDate => return Ok(Compared::Same),
            NextCopy::Put(copy) if copy.len() > MAX_VALUE => return Err(Problem::TooLarge(copy.len())),
            NextCopy::Put(copy) => copy,
        };
        let revision = found.map_or(Revision(0), |found| found.modified);
        let put = Transaction::put(self.key.clone(), copy.into(), Stay::Forever);
        let put = put.if_modified_at(self.key.clone(), revision);
        let outcome = limited(self.store.transact(Store::next_op()?, put)).await?;
        if !matches!(outcome.result, CommandResult::Transacted { held: true, .. }) {
            return Ok(Compared::Beaten);
        }
        self.metrics.copied(true);
        Ok(Compared::Landed)
    }

    /// Logs a lasting problem once.
    fn complain(&mut self, problem: String) {
        let is_lasting = clock::now().since(self.good) > PATIENCE;
        if is_lasting && self.problem.as_ref() != Some(&problem) {
            tracing::warn!(
                problem,
                "no current copy of the certificate authority in the store; the authority still signs"
            );
            self.problem = Some(problem);
        }
    }
}

async fn limited<T>(call: impl Future<Output = Result<T, StoreError>>) -> Result<T, Problem> {
    Ok(tokio::time::timeout(LIMIT, call).await.map_err(|_| Problem::TimedOut)??)
}
