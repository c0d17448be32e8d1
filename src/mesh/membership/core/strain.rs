//! How short of CPU a member is, judging by how late its timers fire. In a large mesh, late answers cause suspicions, and those
//! cause more work for all members. So a strained member does everything less often, and waits longer for others (ADR 0078).

use std::time::Duration;

use super::tuning::Tuning;

const MAX_FACTOR: u32 = 8;
/// The factor can rise by one for this many members. A small mesh causes too little work for it to help.
const MEMBERS_PER_STEP: usize = 16;
/// It rises by one for each such part of the probe timeout by which timers are late. The part is small, because Linux prefers
/// threads that have slept: their timers are only a little late when the busy threads of the machine already starve.
const STEPS_PER_TIMEOUT: u32 = 40;

/// A moving average of the delay of timers, which rises faster than it falls.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Strain(Duration);

impl Strain {
    /// Records that a timer has fired with this `delay`.
    pub(super) fn record(&mut self, delay: Duration, tuning: &Tuning) {
        let delay = delay.min(tuning.probe_timeout);
        self.0 = if delay > self.0 { (self.0 + delay) / 2 } else { (self.0 * 7 + delay) / 8 };
    }

    /// The factor for intervals and timeouts in a mesh of `members`; 1 with enough CPU.
    pub(super) fn factor(self, tuning: &Tuning, members: usize) -> u32 {
        let steps = (self.0 * STEPS_PER_TIMEOUT).div_duration_f32(tuning.probe_timeout) as u32;
        (1 + steps).min((members / MEMBERS_PER_STEP) as u32).clamp(1, MAX_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_timers_slow_only_a_large_mesh_down_and_only_while_they_last() {
        let (tuning, mut strain) = (Tuning::default(), Strain::default());
        let mut after = |timers, delay| {
            (0..timers).for_each(|_| strain.record(Duration::from_millis(delay), &tuning));
            [31, 64, 250].map(|members| strain.factor(&tuning, members))
        };
        assert_eq!(after(100, 3), [1, 1, 1]);
        assert_eq!(after(10, 12), [1, 3, 3]);
        assert_eq!(after(10, 30_000), [1, 4, 8]);
        assert_eq!(after(30, 1), [1, 1, 1]);
    }
}
