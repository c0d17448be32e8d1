//! The thread of an output: takes lines from the queue, and writes them in batches.

use std::{
    io,
    sync::{
        Arc,
        atomic::Ordering::Relaxed,
        mpsc::{Receiver, SendError, TryRecvError, sync_channel},
    },
    thread,
    time::Duration,
};

use super::{Destination, MAX_QUEUED_LINES, Pace, QueueItem, Requests, Shared, cost};

/// Size at which a batch is written. A smaller batch is written when the queue is empty.
const BATCH_BYTES: usize = 64 << 10;

/// The interval of [`Pace::Polling`].
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Number of polls without a line after which the writer blocks on the queue, so that an idle process does not wake up.
const MAX_IDLE_POLLS: u32 = 40;

/// Starts the thread. Returns where it reports whether `destination` could be opened. If not, the thread ends, unless
/// nobody waits for that result any more.
#[expect(clippy::disallowed_methods, reason = "the writer thread; its `Output` stops it")]
pub(super) fn spawn(
    destination: Destination,
    pace: Pace,
    receiver: Receiver<QueueItem>,
    shared: Arc<Shared>,
) -> io::Result<Receiver<io::Result<()>>> {
    let (report, opened) = sync_channel(0);
    let builder = thread::Builder::new().name(shared.name.replace(' ', "-"));
    let mut writer = Writer { destination, pace, receiver, shared, batch: Vec::new(), is_failing: false };
    // The handle is not joined, because a write that never returns would keep the process alive.
    builder.spawn(move || {
        let result = writer.destination.open(&writer.shared.calls);
        let is_open = result.is_ok();
        if matches!(report.send(result), Err(SendError(_))) || is_open {
            writer.run();
        }
    })?;
    Ok(opened)
}

struct Writer {
    destination: Destination,
    pace: Pace,
    receiver: Receiver<QueueItem>,
    shared: Arc<Shared>,
    batch: Vec<u8>,
    /// Whether the last write failed; a series of failures is logged once.
    is_failing: bool,
}

/// Result of polling the queue.
#[derive(PartialEq, Eq)]
enum QueuePoll {
    Lines,
    Empty,
    /// All senders are gone.
    Disconnected,
}

impl Writer {
    fn run(mut self) {
        let mut idle_polls = 0;
        loop {
            // Read before draining, so that all lines sent before a request are in the queue by now.
            let requests = self.take_requests();
            let found = self.drain();
            self.write_batch();
            self.report_gap();
            self.handle(requests);
            if requests.stop || found == QueuePoll::Disconnected {
                break;
            }
            idle_polls = if found == QueuePoll::Lines { 0 } else { idle_polls + 1 };
            match self.pace {
                Pace::Polling if idle_polls < MAX_IDLE_POLLS => thread::sleep(POLL_INTERVAL),
                // What was taken from the queue may have been the signal for a new request.
                Pace::AtOnce if idle_polls == 0 => {}
                Pace::Polling | Pace::AtOnce => {
                    if let Ok(item) = self.receiver.recv() {
                        self.append(item);
                    }
                    idle_polls = 0;
                }
            }
        }
        let shared = Arc::clone(&self.shared);
        // The queue must be closed before the stop is reported, so that later lines are counted as dropped.
        drop(self);
        shared.lock().stopped = true;
        shared.changed.notify_all();
    }

    /// Returns the current requests. Clears the request to reopen, so that another one during the reopening is not lost.
    fn take_requests(&self) -> Requests {
        let mut requests = self.shared.lock();
        let taken = *requests;
        requests.reopen = false;
        taken
    }

    /// Takes lines from the queue and writes full batches. Stops after one queue length, so that requests are handled
    /// even if workers refill the queue as fast as it is emptied.
    fn drain(&mut self) -> QueuePoll {
        let mut found = QueuePoll::Empty;
        for _ in 0..=MAX_QUEUED_LINES {
            match self.receiver.try_recv() {
                Ok(item) => {
                    self.append(item);
                    found = QueuePoll::Lines;
                }
                Err(TryRecvError::Empty) => return found,
                Err(TryRecvError::Disconnected) => return QueuePoll::Disconnected,
            }
        }
        found
    }

    fn append(&mut self, item: QueueItem) {
        let QueueItem::Line(line) = item else { return };
        self.shared.queued.fetch_sub(cost(&line), Relaxed);
        self.batch.extend_from_slice(&line);
        if self.batch.len() >= BATCH_BYTES {
            self.write_batch();
        }
    }

    fn write_batch(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        let (name, written) = (self.shared.name, self.destination.write(&self.batch, &self.shared.calls));
        self.batch.clear();
        match (std::mem::replace(&mut self.is_failing, written.is_err()), written) {
            (true, Ok(())) => tracing::info!("{name} writable again"),
            (false, Ok(())) => {}
            (was_failing, Err(lost)) => {
                if !was_failing {
                    tracing::error!(error = %lost.error, "cannot write {name}; dropping lines");
                }
                self.shared.count_dropped(lost.lines);
            }
        }
    }

    /// Tells the reader of the log that lines are missing, once the destination takes lines again.
    fn report_gap(&self) {
        if !self.is_failing
            && let lines @ 1.. = self.shared.unreported.swap(0, Relaxed)
        {
            tracing::warn!(lines, "lines of the {} were dropped", self.shared.name);
        }
    }

    fn handle(&mut self, requests: Requests) {
        if requests.reopen
            && let Err(error) = self.destination.open(&self.shared.calls)
        {
            let path = self.destination.path().map(|path| tracing::field::display(path.display()));
            tracing::error!(path, %error, "cannot reopen {}; still writing to the old file", self.shared.name);
        }
        if requests.flush_done != requests.flush_requested {
            self.shared.lock().flush_done = requests.flush_requested;
            self.shared.changed.notify_all();
        }
    }
}
