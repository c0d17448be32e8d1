//! Reads the history: earlier states of keys, changes, and the revision at a given time, from the replica of this node
//! or of another one.

use std::time::Duration;

use super::{CALL_TIMEOUT, Destination, EmbeddedStore};
use crate::{
    Change, Historical, Level, Page, Revision, Scan, StoreError,
    protocol::{self, QUERY, Query, QueryResult, StoreReply},
};

/// Why no other server could read the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HistoryGap {
    /// All servers have dropped the changes before this revision.
    Before(Revision),
    /// One of them did not respond.
    Unknown,
}

impl EmbeddedStore {
    /// Reads from this node, or from another server with a longer history.
    async fn query_history(&self, query: Query, level: Level) -> Result<QueryResult, StoreError> {
        let found = self.query(query.clone(), level, Duration::ZERO).await;
        let Err(StoreError::Compacted { oldest }) = found else { return found };
        // The missing changes are those before `oldest`: a server whose state has reached them has seen them all.
        match self.query_other_servers(&query, Level::AtLeast(Revision(oldest.0.saturating_sub(1)))).await {
            Ok(found) => Ok(found),
            Err(HistoryGap::Before(before)) => Err(StoreError::Compacted { oldest: oldest.min(before) }),
            Err(HistoryGap::Unknown) => Err(StoreError::Compacted { oldest }),
        }
    }

    /// Asks the servers in order until one still has the changes.
    pub(crate) async fn query_other_servers(
        &self,
        query: &Query,
        level: Level,
    ) -> Result<QueryResult, HistoryGap> {
        let body = self.inner.fence.encode_as_client(&(query, level));
        let mut gap = HistoryGap::Before(Revision(u64::MAX));
        for target in self.servers(Destination::Any) {
            let response = self.call(&target, QUERY, body.clone(), CALL_TIMEOUT).await.ok();
            gap = match (
                response.and_then(|response| protocol::read::<StoreReply<QueryResult>>(&response)),
                gap,
            ) {
                (Some(StoreReply::Done(found)), _) => return Ok(found),
                (Some(StoreReply::Compacted(oldest)), HistoryGap::Before(earliest)) => {
                    HistoryGap::Before(oldest.min(earliest))
                }
                _ => HistoryGap::Unknown,
            };
        }
        Err(gap)
    }
}

impl Historical for EmbeddedStore {
    async fn scan_at(&self, revision: Revision, scan: &Scan) -> Result<Page, StoreError> {
        let query = Query::Past {
            revision,
            prefix: scan.prefix.clone(),
            after: scan.after.clone(),
            limit: u32::try_from(scan.limit).unwrap_or(u32::MAX),
        };
        let found = self.query_history(query, Level::AtLeast(revision)).await?;
        if let QueryResult::Page(page) = found { Ok(page) } else { Err(StoreError::unexpected()) }
    }

    async fn changes(&self, prefix: &str, after: Revision) -> Result<(Vec<Change>, Revision), StoreError> {
        let query = Query::Changes { prefix: prefix.to_owned(), after, wait_ms: 0 };
        match self.query_history(query, Level::AtLeast(after)).await? {
            QueryResult::Changes(mut changes, to) => {
                changes.retain(|change| !change.is_placeholder());
                Ok((changes, to))
            }
            QueryResult::Got(_) | QueryResult::Page(_) | QueryResult::Revision(_) => {
                Err(StoreError::unexpected())
            }
        }
    }

    async fn revision_at(&self, at_ms: u64) -> Result<Revision, StoreError> {
        // Strong, because everything acknowledged by then must count.
        let found = self.query_history(Query::RevisionAt { at_ms }, Level::Strong).await?;
        if let QueryResult::Revision(revision) = found { Ok(revision) } else { Err(StoreError::unexpected()) }
    }
}
