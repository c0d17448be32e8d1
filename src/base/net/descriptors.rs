//! The file descriptors of the process: notices when they run short. Frees none; the data plane watches [`shortages`],
//! and closes idle connections.

use std::{
    io,
    os::fd::AsRawFd,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

/// One in this many descriptors is in the reserve. It is for connections to endpoints, files and the admin API.
const RESERVE_DIVISOR: u64 = 10;
/// Pause after a shortage: long enough not to busy-loop, short enough not to delay recovery.
pub const BACKOFF: Duration = Duration::from_millis(50);
/// The error numbers of Linux for the limits of the system and of the process.
const ENFILE: i32 = 23;
const EMFILE: i32 = 24;

/// The first descriptor of the reserve.
static RESERVE: AtomicU64 = AtomicU64::new(u64::MAX);
static SHORTAGES: AtomicU64 = AtomicU64::new(0);
/// Number of tasks in [`wait_for_one`].
static WAITING: AtomicU64 = AtomicU64::new(0);

/// Sets the limit of the process. Without one, there is no reserve.
pub fn set_limit(limit: Option<u64>) {
    RESERVE.store(limit.map_or(u64::MAX, |limit| limit - limit / RESERVE_DIVISOR), Relaxed);
}

/// Reports a shortage if `open` descriptors reach into the reserve, and returns whether they do.
pub fn check_count(open: u64) -> bool {
    count_if(open > RESERVE.load(Relaxed))
}

/// Like [`check_count`], for a new `socket`. The kernel hands out the lowest free descriptor, so all lower ones are open.
pub fn check_new(socket: &impl AsRawFd) -> bool {
    check_count(u64::try_from(socket.as_raw_fd()).unwrap_or_default() + 1)
}

/// A number that grows while descriptors are short.
pub fn shortages() -> u64 {
    SHORTAGES.load(Relaxed)
}

/// Whether an outgoing connection waits for a descriptor. New clients would take it, and need more.
pub fn is_awaited() -> bool {
    WAITING.load(Relaxed) > 0
}

/// Reports a shortage if `error` is one, and returns whether it is.
pub(super) fn check_error(error: &io::Error) -> bool {
    count_if(is_shortage(error))
}

/// Whether `error` says that no descriptor is left.
pub fn is_shortage(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}

/// Waits until it is worth asking for a descriptor again. Cancel-safe.
pub(super) async fn wait_for_one() {
    struct Waiting;
    impl Drop for Waiting {
        fn drop(&mut self) {
            WAITING.fetch_sub(1, Relaxed);
        }
    }
    WAITING.fetch_add(1, Relaxed);
    let _waiting = Waiting;
    tokio::time::sleep(BACKOFF).await;
}

fn count_if(is_short: bool) -> bool {
    if is_short {
        SHORTAGES.fetch_add(1, Relaxed);
    }
    is_short
}
