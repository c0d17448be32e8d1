//! Counts the mirrored requests among the attempts at one endpoint, so that the conditions can leave them out. Ordinary requests
//! never touch it.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use outrigger_policy::classify::Outcome;

/// The copies at one endpoint. The counters wrap.
#[derive(Debug, Default)]
pub struct Copies {
    open: AtomicU32,
    finished: AtomicU32,
    failed: AtomicU32,
}

/// A copy in flight. Dropping it ends that.
#[derive(Debug)]
pub struct OpenCopy<'a> {
    copies: &'a Copies,
    is_settled: bool,
}

impl Copies {
    /// Counts an attempt that was just admitted as a copy.
    pub fn begin(&self) -> OpenCopy<'_> {
        self.open.fetch_add(1, Relaxed);
        OpenCopy { copies: self, is_settled: false }
    }

    /// Those in flight.
    pub fn open(&self) -> u32 {
        self.open.load(Relaxed)
    }

    /// Those that have an outcome.
    pub fn finished(&self) -> u32 {
        self.finished.load(Relaxed)
    }

    /// Those whose outcome is a failure.
    pub fn failed(&self) -> u32 {
        self.failed.load(Relaxed)
    }
}

impl OpenCopy<'_> {
    /// Counts the outcome that its admission has got. As there, only the first one counts.
    pub fn settle(&mut self, outcome: Outcome) {
        if !std::mem::replace(&mut self.is_settled, true) {
            self.copies.finished.fetch_add(1, Relaxed);
            self.copies.failed.fetch_add(outcome.is_failure().into(), Relaxed);
        }
    }
}

impl Drop for OpenCopy<'_> {
    fn drop(&mut self) {
        self.copies.open.fetch_sub(1, Relaxed);
    }
}
