//! The thread that writes the log, and its queue. It ends when its queue is closed and empty; the thread that closes the
//! queue joins it.

use std::{
    collections::VecDeque,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::{
    super::{codec, types::TypeConfig},
    SharedLog,
};
use crate::store::backend::{Batch, Durability, Table};
#[cfg(feature = "planted-bugs")]
use crate::store::planted;

pub(super) fn start(shared: Arc<SharedLog>, queue: Arc<Queue>) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name("store-log".into()).spawn(move || run(&shared, &queue))
}

fn run(shared: &SharedLog, queue: &Queue) {
    while let Some(mut group) = queue.next() {
        let batch = group.take_batch();
        #[cfg(feature = "planted-bugs")]
        if planted::has(planted::Bug::EarlyAck) {
            report_results(shared, queue, std::mem::take(&mut group), &Ok(()));
            thread::sleep(planted::HELD);
        }
        // Turn a panic of the engine into an error, otherwise tasks would wait forever for this write.
        let written = catch_unwind(AssertUnwindSafe(|| shared.backend.apply(batch, Durability::Durable)))
            .unwrap_or_else(|_| Err(io::Error::other("panic while writing the log")));
        if let Err(error) = &written {
            tracing::error!(%error, "cannot write the log of the store");
        }
        report_results(shared, queue, group, &written);
    }
}

/// Report results in order, and only now: an acknowledged entry is on disk.
fn report_results(shared: &SharedLog, queue: &Queue, group: Group, written: &io::Result<()>) {
    if let (Ok(()), Some(last)) = (written, group.operations.last()) {
        shared.view().written(last.sequence);
    }
    for operation in group.operations {
        operation.then.done(written.as_ref().copied().map_err(codec::again));
    }
    if let Err(error) = written {
        queue.fail(error);
    }
}

/// Operations for the writer, in order. At most [`MAX_WAITING`] are queued; further ones wait for a slot.
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    wake: Condvar,
    room: Arc<Semaphore>,
}

#[derive(Default)]
struct Waiting {
    operations: VecDeque<Operation>,
    /// The latest record of the committed index. Writing it is not urgent.
    committed: Option<Vec<u8>>,
    /// Number of groups written without this record since it was last written.
    without: u32,
    /// No operation has arrived for so long that the writer sleeps until it is woken.
    is_asleep: bool,
    is_closed: bool,
    /// Error of the failed write. Nothing is written after it, because later operations must not be on disk without
    /// earlier ones.
    failure: Option<io::Error>,
}

/// A write operation.
pub(super) struct Operation {
    pub(super) batch: Batch,
    pub(super) then: Then,
    pub(super) sequence: u64,
    /// Its slot in the queue, released when the operation is finished.
    pub(super) _room: OwnedSemaphorePermit,
}

/// Receiver of the result.
pub(super) enum Then {
    /// openraft, through its callback.
    Flushed(IOFlushed<TypeConfig>),
    /// A waiting task.
    Tell(oneshot::Sender<io::Result<()>>),
    /// None.
    Nothing,
}

impl Then {
    fn done(self, result: io::Result<()>) {
        match self {
            Self::Flushed(callback) => callback.io_completed(result),
            // The receiver may have stopped waiting.
            Self::Tell(written) => drop(written.send(result)),
            Self::Nothing => {}
        }
    }
}

/// Operations that are written with one fsync.
#[derive(Default)]
struct Group {
    operations: Vec<Operation>,
    committed: Option<Vec<u8>>,
}

impl Group {
    /// Combines all operations into one batch, in order.
    fn take_batch(&mut self) -> Batch {
        let mut all = Batch::default();
        for operation in &mut self.operations {
            all.append(std::mem::take(&mut operation.batch));
        }
        if let Some(record) = self.committed.take() {
            all.put(Table::Meta, super::COMMITTED, record);
        }
        all
    }
}

impl Default for Queue {
    fn default() -> Self {
        Self { waiting: Mutex::default(), wake: Condvar::new(), room: Arc::new(Semaphore::new(MAX_WAITING)) }
    }
}

impl Queue {
    /// Waits for a slot in the queue. Cancel-safe.
    pub(super) async fn room(&self) -> io::Result<OwnedSemaphorePermit> {
        Arc::clone(&self.room).acquire_owned().await.map_err(io::Error::other)
    }

    /// Appends `operation` to the queue. After a failed write, it fails at once.
    pub(super) fn push(&self, operation: Operation) {
        let mut waiting = self.waiting();
        let Some(failure) = waiting.failure.as_ref().map(codec::again) else {
            waiting.operations.push_back(operation);
            self.wake.notify_one();
            return;
        };
        // Release the lock before the receiver runs.
        drop(waiting);
        operation.then.done(Err(failure));
    }

    /// Replaces the record of the committed index.
    pub(super) fn set_committed(&self, record: Vec<u8>) -> io::Result<()> {
        let mut waiting = self.waiting();
        if let Some(failure) = &waiting.failure {
            return Err(codec::again(failure));
        }
        waiting.committed = Some(record);
        // Otherwise the next group includes the record, or the writer finds it when it becomes idle. Waking the writer
        // for each commit without other work would cost as much as a write.
        if waiting.is_asleep {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Closes the queue: no more operations follow.
    pub(super) fn close(&self) {
        self.waiting().is_closed = true;
        self.wake.notify_one();
    }

    /// Stops writing after a failure. All queued operations fail.
    fn fail(&self, failure: &io::Error) {
        let left = {
            let mut waiting = self.waiting();
            waiting.failure = Some(codec::again(failure));
            waiting.committed = None;
            std::mem::take(&mut waiting.operations)
        };
        for operation in left {
            operation.then.done(Err(codec::again(failure)));
        }
    }

    /// Waits for operations and returns them up to [`MAX_GROUP`]; `None` when the queue is closed and empty.
    fn next(&self) -> Option<Group> {
        let mut waiting = self.waiting();
        let mut is_idle = false;
        while waiting.operations.is_empty() {
            if waiting.is_closed || is_idle {
                let committed = waiting.committed.take();
                if committed.is_some() || waiting.is_closed {
                    return committed.map(|record| Group { committed: Some(record), ..Group::default() });
                }
            }
            if is_idle {
                waiting.is_asleep = true;
                waiting = self.wake.wait(waiting).unwrap_or_else(PoisonError::into_inner);
                (waiting.is_asleep, is_idle) = (false, false);
            } else {
                let woken = self.wake.wait_timeout(waiting, IDLE).unwrap_or_else(PoisonError::into_inner);
                is_idle = woken.1.timed_out();
                waiting = woken.0;
            }
        }
        waiting.without += 1;
        let mut group = Group::default();
        if waiting.without >= WITHOUT && waiting.committed.is_some() {
            (group.committed, waiting.without) = (waiting.committed.take(), 0);
        }
        let mut bytes = 0;
        while bytes < MAX_GROUP
            && let Some(operation) = waiting.operations.pop_front()
        {
            bytes += operation.batch.bytes;
            group.operations.push(operation);
        }
        Some(group)
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        // Each change is a single step, so the data is consistent even if the lock is poisoned.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// More than openraft has in flight by itself. If a disk falls this far behind, proposals slow down.
const MAX_WAITING: usize = 256;

/// Size in bytes after which a group is complete: a few milliseconds of writing.
const MAX_GROUP: usize = 4 * 1024 * 1024;

/// Number of groups after which the record of the committed index is included: it costs an additional page and tree
/// path, and is never waited for.
const WITHOUT: u32 = 64;

/// How long the record of the committed index waits if no group is written.
const IDLE: Duration = Duration::from_millis(50);
