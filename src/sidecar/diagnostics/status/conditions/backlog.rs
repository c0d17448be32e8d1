//! Follows the requests that wait at this sidecar for one service: for how long new ones have joined the queue, and how their
//! waits compare with their work.

use std::time::Duration;

use crate::diagnosis::observations::Queue;
use outrigger_snapshot::QueueReading;
use outrigger_types::Mono;

/// The waits for one service, as of the last check.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The counters and the number of all ended requests: now, at the start of this window, and at the start of the last one.
    counts: [(QueueReading, u32); 3],
    window_since: Mono,
    /// The mean of the last window in which a request was served after a wait.
    work: Duration,
    /// The checks that saw the first and the latest new wait since the last pause.
    joined: (Mono, Mono),
    /// The last check that saw any wait.
    active_at: Option<Mono>,
    checked: Mono,
}

impl Backlog {
    /// Starts with the first wait, when `requests` have ended.
    pub(super) fn new(requests: u32, now: Mono) -> Self {
        Self { counts: [(QueueReading::default(), requests); 3], window_since: now, ..Self::default() }
    }

    /// `requests` counts all that have ended, with a wait or without, and wraps.
    pub(super) fn update(&mut self, reading: QueueReading, requests: u32, now: Mono) {
        let last = std::mem::replace(&mut self.counts[0], (reading, requests)).0;
        let begun = |reading: QueueReading| reading.ended.wrapping_add(reading.waiting);
        self.checked = now;
        if reading.waiting > 0 || reading.ended != last.ended {
            if self.is_paused() {
                self.joined = (now, now);
            }
            if begun(reading) != begun(last) {
                self.joined.1 = now;
            }
            self.active_at = Some(now);
        }
        let before = self.counts[2].0;
        let served = reading.served.wrapping_sub(before.served);
        if let Some(mean) = reading.work_micros.wrapping_sub(before.work_micros).checked_div(served.into()) {
            self.work = Duration::from_micros(mean);
        }
        if now.since(self.window_since) >= WINDOW.max(self.work) {
            self.counts = [self.counts[0], self.counts[0], self.counts[1]];
            self.window_since = now;
        }
    }

    /// The recent waits; `None` if there are none.
    pub(super) fn queue(&self) -> Option<Queue> {
        let [(now, requests), _, (before, requests_before)] = self.counts;
        let ended = now.ended.wrapping_sub(before.ended);
        let all = requests.wrapping_sub(requests_before).max(ended);
        (now.waiting > 0 || ended > 0).then(|| Queue {
            waiting: now.waiting,
            ended,
            served: now.served.wrapping_sub(before.served),
            wait_millis: now.wait_micros.wrapping_sub(before.wait_micros) / u64::from(all.max(1)) / 1000,
            work_millis: self.work.as_millis() as u64,
            seconds: if self.is_paused() { 0 } else { self.joined.1.since(self.joined.0).as_secs() },
        })
    }

    fn is_paused(&self) -> bool {
        self.active_at.is_none_or(|at| self.checked.since(at) > PAUSE.max(self.work))
    }
}

/// As for the trends. It is longer for jobs that take longer.
const WINDOW: Duration = Duration::from_secs(10);
/// After this time without any wait, or that of one job, the next wait belongs to a new burst.
const PAUSE: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    /// The queue after `seconds`. In each, `step` gives the requests that wait, and those that were served after a wait of 2 s
    /// with 0.5 s of work.
    fn after(seconds: u64, step: impl Fn(u64) -> (u32, u32)) -> Option<Queue> {
        let (mut backlog, mut reading) = (Backlog::new(0, Mono::ZERO), QueueReading::default());
        for second in 0..=seconds {
            let (waiting, served) = step(second);
            reading = QueueReading {
                waiting,
                ended: reading.ended + served,
                wait_micros: reading.wait_micros + u64::from(served) * 2_000_000,
                served: reading.served + served,
                work_micros: reading.work_micros + u64::from(served) * 500_000,
            };
            backlog.update(reading, reading.served, Mono::ZERO.after(Duration::from_secs(second)));
        }
        backlog.queue()
    }

    #[test]
    fn a_queue_lasts_for_as_long_as_new_requests_join_it() {
        let queue = after(40, |_| (4, 2)).unwrap();
        assert_eq!((queue.seconds, queue.waiting, queue.wait_millis, queue.work_millis), (40, 4, 2000, 500));
    }

    #[test]
    fn a_burst_does_not_last_however_long_it_drains() {
        let draining = |second| (100 - second as u32, u32::from(second > 0));
        assert_eq!(after(90, draining).map(|queue| (queue.seconds, queue.waiting)), Some((0, 10)));
    }

    #[test]
    fn bursts_with_pauses_between_them_do_not_add_up() {
        assert_eq!(after(61, |second| (0, u32::from(second % 6 < 2))).unwrap().seconds, 1);
    }

    #[test]
    fn old_waits_are_forgotten() {
        let until_30 = |second| (0, u32::from(second < 30));
        assert_eq!(after(35, until_30).unwrap().seconds, 0);
        assert!(after(55, until_30).is_none());
    }
}
