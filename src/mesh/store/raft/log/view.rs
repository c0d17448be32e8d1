//! In-memory view of the log, including entries not written yet: its first and last index, and the latest entries.

use std::{collections::VecDeque, io, ops::Range};

use super::super::types::{Entry, LogId, Vote};

/// The log has the entries from `first` up to, but not including, `next`. Those before `recent` are in the backend,
/// which may also contain others that are about to be deleted.
#[derive(Debug, Default)]
pub(in crate::raft) struct View {
    /// The vote on disk.
    pub(in crate::raft) vote: Option<Vote>,
    pub(in crate::raft) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    last: Option<LogId>,
    first: u64,
    pub(super) next: u64,
    recent: VecDeque<RecentEntry>,
    recent_bytes: usize,
    /// Size of each record from `first` up to `next`, in bytes.
    sizes: VecDeque<u32>,
    /// Changes when entries are truncated or purged.
    pub(super) generation: u64,
}

/// An entry that may not be written yet.
#[derive(Clone, Debug)]
pub(super) struct RecentEntry {
    pub(super) entry: Entry,
    /// Size of its record.
    pub(super) bytes: usize,
    /// Number of the operation that writes it.
    pub(super) sequence: u64,
}

impl View {
    /// Returns an empty log that begins after the purged entries.
    pub(super) fn new(vote: Option<Vote>, committed: Option<LogId>, purged: Option<LogId>) -> Self {
        let next = purged.map_or(0, |purged| purged.index + 1);
        Self { vote, committed, purged, first: next, next, ..Self::default() }
    }

    /// Adds entries found in the backend: those from `first` to `last`, with these record sizes.
    pub(super) fn add_stored(&mut self, first: u64, last: LogId, sizes: impl Iterator<Item = usize>) {
        if self.is_empty() {
            self.first = first;
        }
        (self.next, self.last) = (last.index + 1, Some(last));
        self.sizes.extend(sizes.map(size));
    }

    /// Returns the size of the records after `index`, in bytes.
    pub(in crate::raft) fn bytes_after(&self, index: u64) -> u64 {
        let before = usize::try_from((index + 1).saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.sizes.iter().skip(before).map(|size| u64::from(*size)).sum()
    }

    /// Returns the last entry to purge so that those up to `index` have at most `max_bytes` bytes; `None` if no purge is
    /// needed.
    pub(in crate::raft) fn purge_point(&self, index: u64, max_bytes: u64) -> Option<u64> {
        let count = usize::try_from((index + 1).saturating_sub(self.first)).unwrap_or(usize::MAX);
        let mut bytes = 0;
        let kept = self.sizes.iter().take(count).rev().take_while(|size| {
            bytes += u64::from(**size);
            bytes <= max_bytes
        });
        let purge_count = count.min(self.sizes.len()) - kept.count();
        (purge_count > 0).then(|| self.first + purge_count as u64 - 1)
    }

    /// Appends `entries`.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`] if there would be a gap or a duplicate index. Then nothing is added.
    pub(super) fn append(&mut self, entries: Vec<RecentEntry>, sequence: u64) -> io::Result<()> {
        let Some(first) = entries.first().map(|recent| recent.entry.log_id.index) else { return Ok(()) };
        // openraft decides where a log begins.
        let start = if self.is_empty() && self.purged.is_none() { first } else { self.next };
        if !entries.iter().map(|recent| recent.entry.log_id.index).eq((start..).take(entries.len())) {
            let message = format!("log entries are not consecutive: got {first}, expected {start}");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        if self.is_empty() {
            self.first = start;
        }
        self.next = start + entries.len() as u64;
        self.last = entries.last().map(|recent| recent.entry.log_id);
        for mut recent in entries {
            recent.sequence = sequence;
            self.recent_bytes += recent.bytes;
            self.sizes.push_back(size(recent.bytes));
            self.recent.push_back(recent);
        }
        Ok(())
    }

    /// Removes all entries after `last`.
    pub(super) fn truncate(&mut self, last: Option<LogId>) {
        let next = last.map_or(0, |last| last.index + 1).max(self.first);
        if next >= self.next {
            return;
        }
        while self.recent.back().is_some_and(|recent| recent.entry.log_id.index >= next) {
            self.evict(VecDeque::pop_back);
        }
        self.next = next;
        self.sizes.truncate(usize::try_from(next - self.first).unwrap_or(usize::MAX));
        self.last = if self.is_empty() { None } else { last };
        self.generation += 1;
    }

    /// Removes all entries up to `through`.
    pub(super) fn purge(&mut self, through: LogId) {
        if self.purged.is_some_and(|purged| purged.index >= through.index) {
            return;
        }
        while self.recent.front().is_some_and(|recent| recent.entry.log_id.index <= through.index) {
            self.evict(VecDeque::pop_front);
        }
        self.purged = Some(through);
        let purge_count = usize::try_from(through.index + 1 - self.first).unwrap_or(usize::MAX);
        self.sizes.drain(..purge_count.min(self.sizes.len()));
        self.first = through.index + 1;
        self.next = self.next.max(self.first);
        if self.is_empty() {
            self.last = None;
        }
        self.generation += 1;
    }

    /// Marks all operations up to `sequence` as written. Drops the oldest written entries from memory above the size
    /// limit.
    pub(super) fn mark_written(&mut self, sequence: u64) {
        while self.recent_bytes > MAX_RECENT_BYTES
            && self.recent.front().is_some_and(|recent| recent.sequence <= sequence)
        {
            self.evict(VecDeque::pop_front);
        }
    }

    /// Selects the entries from `from` up to, but not including, `before`. Returns the indexes of those in the backend,
    /// the entries in memory that follow them (up to `max_bytes` bytes and one entry), and the current generation.
    pub(super) fn select(
        &self,
        from: u64,
        before: u64,
        max_bytes: Option<usize>,
    ) -> (Range<u64>, Vec<Entry>, u64) {
        let (from, before) = (from.max(self.first), before.min(self.next));
        let recent_from = self.next - self.recent.len() as u64;
        let written = from..before.min(recent_from).max(from);
        let mut bytes = 0;
        let recent = self.recent.iter().skip_while(|recent| recent.entry.log_id.index < from);
        let recent = recent.take_while(|recent| {
            let fits = max_bytes.is_none_or(|max_bytes| bytes < max_bytes);
            bytes += recent.bytes;
            fits && recent.entry.log_id.index < before
        });
        // With a limit, one read returns entries from either the backend or memory, and the next read continues.
        let backend_only = max_bytes.is_some() && !written.is_empty();
        let recent =
            if backend_only { Vec::new() } else { recent.map(|recent| recent.entry.clone()).collect() };
        (written, recent, self.generation)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// Returns the last entry, or the last purged one.
    pub(in crate::raft) fn last(&self) -> Option<LogId> {
        self.last.or(self.purged)
    }

    fn evict(&mut self, pop: impl FnOnce(&mut VecDeque<RecentEntry>) -> Option<RecentEntry>) {
        self.recent_bytes -= pop(&mut self.recent).map_or(0, |recent| recent.bytes);
    }
}

/// Records are always smaller than 4 GiB.
fn size(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// Maximum size of written records kept in memory, in bytes: followers that keep up, and the state machine, need no
/// reads from disk.
const MAX_RECENT_BYTES: usize = 4 * 1024 * 1024;

#[cfg(test)]
mod tests {
    use openraft::{impls::leader_id_adv::LeaderId, vote::RaftLeaderId as _};

    use super::*;

    fn at(index: u64) -> LogId {
        let leader = LeaderId::new(1, 1).to_committed();
        LogId::new(leader, index)
    }

    #[test]
    fn the_log_size_counts_only_the_stored_entries() {
        let mut view = View::new(None, None, Some(at(9)));
        view.add_stored(10, at(13), [100, 200, 300, 400].into_iter());
        assert_eq!((view.bytes_after(0), view.bytes_after(11), view.bytes_after(13)), (1000, 700, 0));
        // Entries up to 12 have 600 bytes; without entry 10 there are 500, without 11 there are 300.
        assert_eq!((view.purge_point(12, 600), view.purge_point(12, 599)), (None, Some(10)));
        assert_eq!(
            (view.purge_point(12, 300), view.purge_point(12, 0), view.purge_point(9, 0)),
            (Some(11), Some(12), None)
        );
        view.truncate(Some(at(12)));
        assert_eq!(view.bytes_after(0), 600);
        view.purge(at(11));
        assert_eq!((view.bytes_after(0), view.purge_point(12, 299)), (300, Some(12)));
        view.purge(at(20));
        assert_eq!((view.bytes_after(0), view.purge_point(20, 0)), (0, None));
    }
}
