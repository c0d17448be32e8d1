//! Limits the size of the log: decides when to create a snapshot, and which entries to purge.

use super::Node;
use crate::Kv;

/// Size of the log after which a snapshot is created, and size kept before the snapshot for replicas that are behind.
/// openraft limits only the number of entries, but one entry may be as large as a transaction.
const SNAPSHOT_AFTER_BYTES: u64 = 32 * 1024 * 1024;
const TRAILING_LOG_BYTES: u64 = 16 * 1024 * 1024;
/// Number of entries after which a snapshot of a small state is created.
const SNAPSHOT_AFTER_ENTRIES: u64 = 5000;

/// A snapshot writes the whole state. So that of a large one waits until the log has a quarter of its size.
fn is_snapshot_due(entries: u64, log_bytes: u64, state_bytes: u64) -> bool {
    log_bytes >= SNAPSHOT_AFTER_BYTES.max(state_bytes / 4)
        || (entries >= SNAPSHOT_AFTER_ENTRIES && state_bytes <= SNAPSHOT_AFTER_BYTES)
}

/// Positions up to which compaction was already requested.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CompactionProgress {
    snapshot: u64,
    purged: u64,
}

impl Node {
    /// Requests a snapshot if the log after the last one is large, and a purge if the log before it is too large.
    /// openraft does the same by the number of entries. Requests each only once, and does not wait.
    pub(crate) async fn compact(&self, requested: &mut CompactionProgress) {
        let (Some(raft), Some(log)) = (self.raft(), self.log()) else { return };
        let status = self.status();
        let since = status.snapshot.max(requested.snapshot);
        let (entries, state_bytes) = (status.applied.saturating_sub(since), self.state().read(Kv::bytes));
        if entries > 0 && is_snapshot_due(entries, log.view().bytes_after(since), state_bytes as u64) {
            requested.snapshot = status.applied;
            // This fails if the replica has stopped.
            let _ = raft.trigger().snapshot().await;
        }
        let surplus = log.view().purge_point(status.snapshot, TRAILING_LOG_BYTES);
        if let Some(through) = surplus.filter(|through| *through > requested.purged) {
            requested.purged = through;
            let _ = raft.trigger().purge_log(through).await;
        }
    }
}
