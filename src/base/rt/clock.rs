//! The only code that reads the machine's clocks. Monotonic time is that of the async runtime, so a test that pauses
//! its runtime pauses [`now`] and all timers together. Wall-clock time is never paused.

use std::{
    cell::OnceCell,
    sync::OnceLock,
    time::{Duration, SystemTime},
};

use tokio::time::{Instant, Sleep, sleep_until};

use outrigger_types::Mono;

/// The instant that `Mono::ZERO` stands for: the first call of [`now`] in this process.
fn origin() -> Instant {
    static PROCESS: OnceLock<std::time::Instant> = OnceLock::new();
    thread_local! {
        static THREAD: OnceCell<Instant> = const { OnceCell::new() };
    }
    // The process takes its origin from the real clock, because a paused runtime may be hours ahead of all others. One
    // that was paused before that origin keeps its own on its thread, or `now` would stand still while its timers run.
    // Without a paused runtime, all threads have the same origin.
    let first = || Instant::from_std(*PROCESS.get_or_init(std::time::Instant::now)).min(Instant::now());
    THREAD.with(|origin| *origin.get_or_init(first))
}

/// Monotonic time since the first call in this process. Never goes back, whatever the wall clock does.
#[inline]
pub fn now() -> Mono {
    Mono::from_nanos(u64::try_from(origin().elapsed().as_nanos()).unwrap_or(u64::MAX))
}

/// Converts `at` to an instant for the async runtime's timers.
#[inline]
pub fn instant(at: Mono) -> Instant {
    origin() + Duration::from_nanos(at.as_nanos())
}

/// Sleeps until the next multiple of `period`. Periodic tasks that use it wake their thread together, which is most of what an
/// idle process costs.
pub fn next_tick(period: Duration) -> Sleep {
    let (now, period) = (now().as_nanos(), u64::try_from(period.as_nanos()).unwrap_or(u64::MAX).max(1));
    sleep_until(instant(Mono::from_nanos((now - now % period).saturating_add(period))))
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

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Also covers a runtime that was paused before the first call, if it runs alone in its process.
    #[tokio::test(start_paused = true)]
    async fn a_paused_runtime_moves_the_clock_exactly_with_its_timers() {
        let started = now();
        assert_eq!(instant(started), Instant::now());
        tokio::time::sleep_until(instant(started.after(HOUR))).await;
        assert_eq!(now().since(started), HOUR);
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_runtime_that_is_ahead_does_not_move_the_clock_of_others() {
        tokio::time::advance(1000 * HOUR).await;
        assert_eq!(instant(now()), Instant::now());
        let elsewhere = thread::spawn(|| {
            let started = now();
            thread::sleep(Duration::from_millis(2));
            (started, now())
        });
        let (started, ended) = elsewhere.join().unwrap();
        assert!(started < ended && ended < Mono::ZERO.after(999 * HOUR), "{started:?} {ended:?}");
    }
}
