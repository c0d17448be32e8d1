//! An output for lines, which the log and the access log each have: a bounded queue, and a thread that writes it to a
//! file or a standard stream. Only that thread ever waits for the destination. Lines that find no room are counted.

mod destination;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    io,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
        mpsc::{SyncSender, sync_channel},
    },
    time::Duration,
};

pub(crate) use self::destination::Destination;

/// Maximum lines in the queue.
pub(crate) const MAX_QUEUED_LINES: usize = 8192;
/// Maximum bytes in the queue. Needed because clients determine the length of the lines.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// A destination that takes this long for one system call is not waited for.
const STALLED_AFTER: Duration = Duration::from_millis(500);
/// The longest wait for a file to open. A named pipe opens only when it has a reader.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// The sending side. The thread ends on request, or when this is dropped.
#[derive(Debug)]
pub(crate) struct Output {
    sender: SyncSender<QueueItem>,
    shared: Arc<Shared>,
}

/// When the thread looks for new lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Each line wakes it.
    AtOnce,
    /// Every few milliseconds while there is traffic, so that a line costs its sender no system call.
    Polling,
}

/// An item of the queue.
enum QueueItem {
    /// One complete line.
    Line(Box<[u8]>),
    /// Wakes the thread so that it looks at its [`Requests`].
    Wake,
}

/// What the senders and the thread share.
#[derive(Debug)]
struct Shared {
    /// The name of the output in messages.
    name: &'static str,
    /// The sum of [`cost`] over the queue.
    queued: AtomicUsize,
    dropped: metrics::Counter,
    /// Dropped lines that the log has not mentioned yet.
    unreported: AtomicU64,
    /// Advances before and after each call of the destination, so it is odd during one.
    calls: AtomicU64,
    /// The value of `calls` at which the destination was last found stalled.
    stalled_at: AtomicU64,
    /// Never held during a call of the destination.
    requests: Mutex<Requests>,
    changed: Condvar,
}

/// Requests to the thread, and its progress.
#[derive(Clone, Copy, Debug, Default)]
struct Requests {
    reopen: bool,
    stop: bool,
    stopped: bool,
    /// Number of requests to write all lines.
    flush_requested: u64,
    /// The last of them that is fulfilled.
    flush_done: u64,
}

impl Output {
    /// Starts the thread, which opens `destination`. If that takes long, the output starts without waiting for it.
    ///
    /// # Errors
    /// The destination cannot be opened, or the thread cannot be started. Nothing keeps running then.
    pub(crate) fn start(
        name: &'static str,
        destination: Destination,
        pace: Pace,
        dropped: metrics::Counter,
    ) -> io::Result<Self> {
        let (sender, receiver) = sync_channel(MAX_QUEUED_LINES);
        let shared = Arc::new(Shared {
            name,
            queued: AtomicUsize::new(0),
            dropped,
            unreported: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            stalled_at: AtomicU64::new(0),
            requests: Mutex::default(),
            changed: Condvar::new(),
        });
        match writer::spawn(destination, pace, receiver, Arc::clone(&shared))?.recv_timeout(OPEN_TIMEOUT) {
            Ok(opened) => opened?,
            Err(_) => tracing::warn!("{name} is not open yet; a named pipe needs a reader"),
        }
        Ok(Self { sender, shared })
    }

    /// Queues a line, with its newline; drops it if the queue is full. Never blocks.
    pub(crate) fn push(&self, line: &[u8]) {
        self.push_within(line, MAX_QUEUED_BYTES);
    }

    /// Like [`Self::push`], but leaves a quarter of the queue to that.
    pub(crate) fn push_minor(&self, line: &[u8]) {
        self.push_within(line, MAX_QUEUED_BYTES / 4 * 3);
    }

    /// Reopens a file by its name, shortly afterwards. If that fails, the old file stays in use.
    pub(crate) fn reopen(&self) {
        self.shared.lock().reopen = true;
        self.wake();
    }

    /// Waits until all lines so far are written: at most for `timeout`, and not for a stalled destination. Returns
    /// whether they are.
    pub(crate) fn flush(&self, timeout: Duration) -> bool {
        let ticket = {
            let mut requests = self.shared.lock();
            requests.flush_requested += 1;
            requests.flush_requested
        };
        self.wake();
        self.shared.wait(timeout, |requests| requests.flush_done >= ticket || requests.stopped)
    }

    /// Like [`Self::flush`], and ends the thread. Later lines are dropped.
    pub(crate) fn stop(&self, timeout: Duration) -> bool {
        self.shared.lock().stop = true;
        self.wake();
        self.shared.wait(timeout, |requests| requests.stopped)
    }

    fn push_within(&self, line: &[u8], limit: usize) {
        let has_room = self.shared.queued.fetch_add(cost(line), Relaxed) < limit;
        if !has_room || self.sender.try_send(QueueItem::Line(Box::from(line))).is_err() {
            self.shared.queued.fetch_sub(cost(line), Relaxed);
            self.shared.count_dropped(1);
        }
    }

    fn wake(&self) {
        // If the queue is full, the thread is awake.
        let _ = self.sender.try_send(QueueItem::Wake);
    }
}

impl Shared {
    fn count_dropped(&self, lines: u64) {
        self.dropped.increment(lines);
        self.unreported.fetch_add(lines, Relaxed);
    }

    /// Waits until `done`, and returns whether it is.
    fn wait(&self, mut timeout: Duration, done: impl Fn(&Requests) -> bool) -> bool {
        loop {
            let calls = self.calls.load(Relaxed);
            let is_stalled = calls % 2 == 1 && calls == self.stalled_at.load(Relaxed);
            let step = if is_stalled { Duration::ZERO } else { timeout.min(STALLED_AFTER) };
            let waited = self.changed.wait_timeout_while(self.lock(), step, |requests| !done(requests));
            let is_done = done(&waited.unwrap_or_else(PoisonError::into_inner).0);
            if is_done || step < STALLED_AFTER {
                return is_done;
            }
            self.stalled_at.store(calls, Relaxed);
            timeout -= step;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Requests> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The room that a line takes in the queue. Because of the minimum, a share of the bytes is also a share of the lines.
fn cost(line: &[u8]) -> usize {
    line.len().max(MAX_QUEUED_BYTES / MAX_QUEUED_LINES)
}
