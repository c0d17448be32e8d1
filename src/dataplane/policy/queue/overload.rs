//! Whether the requests of one calling service overload an instance for good, and how long they may wait then. A burst is no
//! overload however long it takes, and neither is a queue that keeps its length while its clients are patient.

use std::time::Duration;

use outrigger_types::Mono;

/// A stretch of work of an instance, in which it has finished several jobs in each slot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    /// The mean time of those jobs.
    pub(super) job: Duration,
    /// Whether no slot has been free since it began.
    pub(super) is_saturated: bool,
}

/// What one calling service has experienced at an instance.
#[derive(Debug, Default)]
pub(super) struct Overload {
    /// Its waiting requests.
    pub(super) length: usize,
    /// Set while the overload lasts.
    pub(super) max_wait: Option<Duration>,
    last_arrival: Mono,
    length_before: usize,
    /// Rounds in a row in which the queue has grown.
    growing: u32,
    /// Rounds in a row in which no request has reached `max_wait`.
    calm: u32,
    /// Whether a job of the current round has lost its client.
    has_spoiled: bool,
    counts: Counts,
}

/// Of the current round, plus half of those that the last one ended with. Requests wait at several instances and run at one, so those that run are counted apart.
#[derive(Debug, Default)]
struct Counts {
    arrived: u32,
    left: u32,
    finished: u32,
    spoiled: u32,
    /// The time after which the last clients have left or spoiled, smoothed.
    patience: Option<Duration>,
}

impl Overload {
    /// A request begins to wait.
    pub(super) fn on_arrival(&mut self, now: Mono) {
        // Rounds do not pass while nothing runs, and the next burst has nothing to do with an old overload.
        if self.max_wait.is_some_and(|max| now.since(self.last_arrival) > max * PAUSE_FACTOR) {
            self.max_wait = None;
        }
        self.last_arrival = now;
        self.counts.arrived += 1;
    }

    /// A client at the front of the queue has given up after `waited`, without a slot.
    pub(super) fn on_left(&mut self, waited: Duration, last: Round) {
        self.counts.left += 1;
        self.judge_patience(waited, last);
    }

    /// A request has ended. `spoiled_after` is set if it had waited, and its client gave up while it ran.
    pub(super) fn on_finished(&mut self, spoiled_after: Option<Duration>, last: Round) {
        self.counts.finished += 1;
        if let Some(patience) = spoiled_after {
            (self.counts.spoiled, self.has_spoiled) = (self.counts.spoiled + 1, true);
            self.judge_patience(patience, last);
        }
    }

    /// A request has reached `max_wait`.
    pub(super) fn on_shed(&mut self) {
        self.calm = 0;
    }

    /// Judges a round, at whose end the oldest request has `waited`.
    pub(super) fn end_round(&mut self, Round { job, .. }: Round, waited: Duration) {
        let Counts { arrived, left, finished, spoiled, .. } = &mut self.counts;
        [arrived, left, finished, spoiled].into_iter().for_each(|count| *count /= 2);
        let has_spoiled = std::mem::take(&mut self.has_spoiled);
        self.growing = if self.length > self.length_before { self.growing + 1 } else { 0 };
        (self.length_before, self.calm) = (self.length, self.calm + 1);
        let backlog = (job * BACKLOG_JOBS).max(MIN_BACKLOG);
        if self.growing >= GROWING_ROUNDS && self.length >= MIN_LENGTH && waited > backlog {
            (self.max_wait, self.calm, self.growing) = (Some(backlog), 0, 0);
        } else if self.calm > CALM_ROUNDS {
            self.max_wait = None;
        } else if !has_spoiled {
            self.max_wait = self.max_wait.map(|max| max + max / RISE);
        }
    }

    /// Does not wait for the end of the round, because until then all jobs may come too late.
    fn judge_patience(&mut self, patience: Duration, last: Round) {
        let patience = self.counts.patience.map_or(patience, |before| (before + patience) / 2);
        self.counts.patience = Some(patience);
        let Counts { arrived, left, finished, spoiled, .. } = self.counts;
        let spoiling = if self.max_wait.is_some() { SPOILED_AGAIN } else { SPOILED };
        let are_many = LEFT.is_reached(left, arrived) || spoiling.is_reached(spoiled, finished);
        if last.is_saturated && are_many && arrived >= finished.max(left) {
            (self.max_wait, self.calm) = (Some((patience / PATIENCE_SHARE).max(last.job)), 0);
        }
    }

    /// Whether nothing is lost if it is forgotten.
    pub(super) fn is_blank(&self) -> bool {
        self.length == 0 && self.max_wait.is_none()
    }
}

/// How many clients must give up. A few impatient ones must not get the others rejected, who would come again at once and so
/// keep the overload going.
#[derive(Clone, Copy)]
struct Threshold {
    count: u32,
    one_in: u32,
}

impl Threshold {
    fn is_reached(self, given_up: u32, all: u32) -> bool {
        given_up >= self.count && given_up * self.one_in >= all
    }
}

/// Of the arrivals. A client that leaves in the queue wastes no work.
const LEFT: Threshold = Threshold { count: 6, one_in: 4 };
/// Of the jobs: for an overload to begin, and for the longest wait to fall again while it lasts.
const SPOILED: Threshold = Threshold { count: 3, one_in: 3 };
const SPOILED_AGAIN: Threshold = Threshold { count: 2, one_in: 10 };
/// Requests may wait for this part of their clients' patience. The rest is for the job.
const PATIENCE_SHARE: u32 = 4;
/// With patient clients, a queue must be this long, this old and growing. Chance hardly does that below a load of 95 %.
const MIN_LENGTH: usize = 64;
const BACKLOG_JOBS: u32 = 20;
const GROWING_ROUNDS: u32 = 3;
/// Nobody gains if a patient client is rejected after less.
const MIN_BACKLOG: Duration = Duration::from_secs(1);
/// The longest wait rises by this part in each round in which no job is wasted, so that clients that would all be served in the end stop being rejected.
const RISE: u32 = 16;
const CALM_ROUNDS: u32 = 4;
const PAUSE_FACTOR: u32 = 4;
