//! The only code that reads the machine's clocks.

use std::{
    sync::OnceLock,
    time::{Duration, Instant, SystemTime},
};

use outrigger_types::Mono;

/// The instant that `Mono::ZERO` stands for: the first call of [`now`] in this process.
fn origin() -> Instant {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    *ORIGIN.get_or_init(Instant::now)
}

/// Monotonic time since the first call in this process. Never goes back, whatever the wall clock does.
pub fn now() -> Mono {
    let origin = origin();
    Mono::from_nanos(u64::try_from(origin.elapsed().as_nanos()).unwrap_or(u64::MAX))
}

/// Converts `at` to an instant for the async runtime's timers.
pub fn instant(at: Mono) -> tokio::time::Instant {
    tokio::time::Instant::from_std(origin() + Duration::from_nanos(at.as_nanos()))
}

/// Wall-clock time at [`Mono::ZERO`], by the current setting of the clock. Added to a `Mono`, it gives wall-clock time
/// without another read. Changes when the clock is set.
pub fn epoch() -> SystemTime {
    let since = now().since(Mono::ZERO);
    wall().checked_sub(since).unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Wall-clock time, for log lines and timestamps only: it may jump in both directions.
pub fn wall() -> SystemTime {
    SystemTime::now()
}

/// Wall-clock time in milliseconds since 1970, as used in messages between nodes.
pub fn wall_ms() -> u64 {
    let since = wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
