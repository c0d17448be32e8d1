//! Reads from etcd: single keys, pages, and the data for a transaction, each at one revision.

use std::time::Duration;

use super::{
    EtcdStore,
    layout::{Note, number, revision, versioned},
    link::{EtcdFailure, Purpose},
    plan::{ReadSet, Reading, Wanted},
    proto::{KeyValue, Operation, Range, RangeResponse, Request, Txn, TxnDone},
};
use crate::store::{Key, Level, OpId, Outcome, Page, Revision, Scan, StoreError, Versioned};

/// Pause before a member that has not reached the requested revision is asked again.
const AGAIN: Duration = Duration::from_millis(20);
/// Maximum number of keys in a page, and size in bytes after which no key is added.
const PAGE: usize = 1000;
const PAGE_BYTES: usize = 1024 * 1024;
/// Initial number of keys in one request. Reduced if the response would be too large.
const BATCH: usize = 128;
/// Number of reads in one transaction: etcd allows 128 (`--max-txn-ops`).
const READS: usize = 120;

/// Whether a write was already applied.
pub(super) enum PriorWrite {
    /// The write was applied.
    Done(Outcome),
    /// The write was not applied; contains the current state.
    Not(ReadSet),
}

impl EtcdStore {
    pub(super) async fn read_key(&self, key: &Key, level: Level) -> Result<Option<Versioned>, StoreError> {
        let asked = Range { key: self.0.layout.kv(key.as_str()), ..Range::default() };
        Ok(self.range(asked, level).await?.0.kvs.pop().map(versioned))
    }

    /// Repeats a read until the response satisfies `level`. Returns the response and its revision.
    pub(super) async fn range(
        &self,
        mut asked: Range,
        level: Level,
    ) -> Result<(RangeResponse, Revision), EtcdFailure> {
        // etcd has no lease reads; its linearizable reads give a stronger guarantee.
        let is_certain = matches!(level, Level::Strong | Level::Lease | Level::Within(_));
        asked.serializable = !is_certain;
        loop {
            let answer = match self.0.link.call(Purpose::Read, &asked).await {
                // This member is behind the one that responded before.
                Err(EtcdFailure::Future) if !is_certain => {
                    tokio::time::sleep(AGAIN).await;
                    continue;
                }
                answer => answer?,
            };
            let at = self.0.link.learn(answer.header.as_ref());
            if is_certain {
                self.0.link.proved();
            }
            match level {
                Level::AtLeast(wanted) if at < wanted => tokio::time::sleep(AGAIN).await,
                _ => return Ok((answer, at)),
            }
        }
    }

    pub(super) async fn read_page(&self, scan: &Scan, level: Level) -> Result<Page, StoreError> {
        loop {
            match self.page(scan, level, None).await {
                // The revision was compacted before the last part of the page was read: start again.
                Err(EtcdFailure::Compacted) => {}
                page => return Ok(page?),
            }
        }
    }

    /// Returns a page of the state at revision `at`, or of the newest that `level` requires.
    pub(super) async fn page(
        &self,
        scan: &Scan,
        level: Level,
        mut at: Option<Revision>,
    ) -> Result<Page, EtcdFailure> {
        let limit = scan.limit.clamp(1, PAGE);
        let end = self.0.layout.end(&scan.prefix);
        let mut from = self.0.layout.kv(&scan.prefix);
        if let Some(after) = &scan.after {
            from = from.max(behind(self.0.layout.kv(after.as_str())));
        }
        let mut page = Page { revision: at.unwrap_or_default(), entries: Vec::new(), next: None };
        let (mut batch, mut bytes) = (BATCH, 0);
        loop {
            let wanted = batch.min(limit - page.entries.len()).max(1);
            let range = Range {
                key: from.clone(),
                range_end: end.clone(),
                limit: number(wanted as u64),
                revision: at.map_or(0, |at| number(at.0)),
                ..Range::default()
            };
            // Read the following parts at the same revision. Any member that has reached it can respond.
            let asked = at.map_or(level, Level::AtLeast);
            let (answer, now) = match self.range(range, asked).await {
                Err(EtcdFailure::TooLong) if wanted > 1 => {
                    batch = wanted / 2;
                    continue;
                }
                answer => answer?,
            };
            page.revision = *at.get_or_insert(now);
            let RangeResponse { kvs: pairs, more, .. } = answer;
            let last = pairs.len();
            for (nth, pair) in pairs.into_iter().enumerate() {
                from = behind(pair.key.clone());
                let Some(key) = self.0.layout.key(&pair.key) else { continue };
                bytes += key.as_str().len() + pair.value.len();
                let is_full = page.entries.len() + 1 >= limit || bytes >= PAGE_BYTES;
                page.next = (is_full && (more || nth + 1 < last)).then(|| key.clone());
                page.entries.push((key, versioned(pair)));
                if is_full {
                    return Ok(page);
                }
            }
            if !more {
                return Ok(page);
            }
        }
    }

    /// Returns the outcome of the write `op`, if it was applied.
    pub(super) async fn noted(&self, op: OpId) -> Result<Option<Outcome>, StoreError> {
        match self.known(op, &Wanted::default()).await? {
            PriorWrite::Done(outcome) => Ok(Some(outcome)),
            PriorWrite::Not(_) => Ok(None),
        }
    }

    /// Returns the outcome of the write `op` if it was applied, otherwise the data that it needs, at one revision.
    pub(super) async fn known(&self, op: OpId, wanted: &Wanted) -> Result<PriorWrite, EtcdFailure> {
        let mut asked: Vec<TransactionRead<'_>> = vec![TransactionRead::Note];
        asked.extend(wanted.keys.iter().map(|(key, reading)| TransactionRead::Key(key, *reading)));
        asked.extend(wanted.prefixes.iter().map(|prefix| TransactionRead::Count(prefix)));
        let mut seen = ReadSet::default();
        for part in asked.chunks(READS) {
            // Later parts are read at the revision of the first.
            let at = (seen.revision > Revision(0)).then_some(seen.revision);
            let reads = part.iter().map(|one| self.read(op, one, at)).collect();
            let answer = self.0.link.call(Purpose::Read, &Txn { success: reads, ..Txn::default() }).await?;
            self.0.link.proved();
            let now = self.0.link.learn(answer.header.as_ref());
            if at.is_none() {
                seen.revision = now;
            }
            for (one, mut found) in part.iter().zip(ranges(answer)) {
                match one {
                    TransactionRead::Note => {
                        if let Some(note) = found.kvs.pop() {
                            return note_of(&note).map(PriorWrite::Done);
                        }
                    }
                    TransactionRead::Key(key, _) => {
                        if let Some(pair) = found.kvs.pop() {
                            seen.keys.insert((*key).clone(), versioned(pair));
                        }
                    }
                    TransactionRead::Count(prefix) => {
                        let count = u64::try_from(found.count).unwrap_or_default();
                        seen.counts.insert((*prefix).to_owned(), count);
                    }
                }
            }
        }
        Ok(PriorWrite::Not(seen))
    }

    fn read(&self, op: OpId, one: &TransactionRead<'_>, at: Option<Revision>) -> Operation {
        let layout = &self.0.layout;
        let key = match one {
            TransactionRead::Note => layout.note(op),
            TransactionRead::Key(key, _) => layout.kv(key.as_str()),
            TransactionRead::Count(prefix) => layout.kv(prefix),
        };
        let mut range = Range { key, revision: at.map_or(0, |at| number(at.0)), ..Range::default() };
        match one {
            TransactionRead::Note | TransactionRead::Key(_, Reading::Value) => {}
            TransactionRead::Key(_, Reading::Metadata) => range.keys_only = true,
            TransactionRead::Count(prefix) => {
                (range.range_end, range.count_only) = (layout.end(prefix), true);
            }
        }
        Request::Range(range).into()
    }
}

/// A read for a transaction.
enum TransactionRead<'w> {
    Note,
    Key(&'w Key, Reading),
    Count(&'w str),
}

/// Returns the responses of a transaction that only reads.
pub(super) fn ranges(answer: TxnDone) -> impl Iterator<Item = RangeResponse> {
    answer.responses.into_iter().filter_map(|one| one.range)
}

/// Returns the outcome of the write that created the note.
pub(super) fn note_of(pair: &KeyValue) -> Result<Outcome, EtcdFailure> {
    let outcome = Note::read(&pair.value).and_then(|note| note.outcome(revision(pair.mod_revision)));
    outcome.ok_or_else(|| {
        let at = pair.mod_revision;
        EtcdFailure::Store(StoreError::Failed(format!(
            "the write was already applied at revision {at}, but its response is no longer stored"
        )))
    })
}

/// Returns the next key in byte order.
fn behind(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}
