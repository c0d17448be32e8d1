//! Finds out whether a server still answers while long requests wait for it. A sidecar has many watches, and a server has many
//! sidecars, so the requests of one node share their probes. A server that was late gets more time, because giving it up makes
//! all watches begin again, which is more work for a server that is only busy.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::time::sleep_until;

use outrigger_rt::clock;
use outrigger_types::Mono;

/// A request that has waited this long needs a probe.
pub(super) const PROBE_DELAY: Duration = Duration::from_millis(250);
/// Interval of further probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a probe, and the most that it grows to.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(750);
pub(super) const MAX_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The last probe of each server that requests wait for, or that was late.
#[derive(Default)]
pub(super) struct Liveness(Mutex<HashMap<u64, Arc<tokio::sync::Mutex<Probe>>>>);

#[derive(Clone, Copy, Default)]
struct Probe {
    ended: Option<Mono>,
    has_timed_out: bool,
    /// What the next one may take beyond [`PROBE_TIMEOUT`].
    extra_time: Duration,
}

impl Liveness {
    /// Waits until `server` has not answered a probe. `times_out` sends one with a timeout. Cancel-safe.
    pub(super) async fn until_lost<F: Future<Output = bool>>(
        &self,
        server: u64,
        times_out: impl Fn(Duration) -> F,
    ) {
        let shared = self.of(server);
        let (mut since, mut pause) = (clock::now(), PROBE_DELAY);
        loop {
            sleep_until(clock::instant(since.after(pause))).await;
            let mut last = shared.lock().await;
            if last.ended.is_none_or(|ended| ended <= since) {
                let (began, limit) = (clock::now(), PROBE_TIMEOUT + last.extra_time);
                let has_timed_out = times_out(limit).await;
                let ended = clock::now();
                let next_limit = (2 * ended.since(began)).min(MAX_PROBE_TIMEOUT);
                *last = Probe {
                    ended: Some(ended),
                    has_timed_out,
                    extra_time: next_limit.saturating_sub(PROBE_TIMEOUT),
                };
            }
            if last.has_timed_out {
                return;
            }
            (since, pause) = (last.ended.unwrap_or(since), PROBE_INTERVAL);
        }
    }

    fn of(&self, server: u64) -> Arc<tokio::sync::Mutex<Probe>> {
        let (mut all, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), clock::now());
        let is_recent = |probe: &Probe| probe.ended.is_some_and(|ended| now.since(ended) < MAX_PROBE_TIMEOUT);
        all.retain(|_, last| {
            Arc::strong_count(last) > 1 || last.try_lock().is_ok_and(|last| is_recent(&last))
        });
        Arc::clone(all.entry(server).or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn watches_share_their_probes_and_a_slow_server_is_given_up_only_once() {
        let (liveness, probes, delay) =
            (Liveness::default(), Cell::new(0), Cell::new(Duration::from_millis(1)));
        let times_out = |limit| {
            probes.set(probes.get() + 1);
            let answer = timeout(limit, sleep(delay.get()));
            async { answer.await.is_err() }
        };
        let is_lost = async || {
            let watches = join_all((0..7).map(|_| liveness.until_lost(1, &times_out)));
            timeout(Duration::from_secs(10), watches).await.is_ok()
        };
        assert_eq!((is_lost().await, probes.take()), (false, 5));
        delay.set(Duration::from_secs(1));
        assert_eq!((is_lost().await, probes.take()), (true, 1));
        assert!(!is_lost().await);
        delay.set(Duration::from_secs(60));
        assert!(is_lost().await);
    }
}
