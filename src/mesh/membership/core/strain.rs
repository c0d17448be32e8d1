//! How short of CPU a member is, judging by how late its timers fire. In a large mesh, late answers cause suspicions, and those
//! cause more work for all members. So a strained member does everything less often, and waits longer for others (ADR 0078).

use std::time::Duration;

const MAX_FACTOR: u32 = 8;
/// The factor can rise by one for this many members. A small mesh causes too little work for it to help.
const MEMBERS_PER_STEP: usize = 16;
/// It rises by one for each such delay of the timers, however slow the network is. The step is small, because Linux prefers
/// threads that have slept: their timers are only a little late when the busy threads of the machine already starve.
const DELAY_PER_STEP: Duration = Duration::from_millis(5);
/// A longer delay counts as this one, so that a single pause is soon forgotten.
const MAX_DELAY: Duration = Duration::from_millis(200);

/// A moving average of the delay of timers, which rises faster than it falls.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Strain(Duration);

impl Strain {
    /// Records that a timer has fired with this `delay`.
    pub(super) fn record(&mut self, delay: Duration) {
        let delay = delay.min(MAX_DELAY);
        self.0 = if delay > self.0 { (self.0 + delay) / 2 } else { (self.0 * 7 + delay) / 8 };
    }

    /// The factor for intervals and timeouts in a mesh of `members`; 1 with enough CPU.
    pub(super) fn factor(self, members: usize) -> u32 {
        let steps = self.0.div_duration_f32(DELAY_PER_STEP) as u32;
        (1 + steps).min((members / MEMBERS_PER_STEP) as u32).clamp(1, MAX_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_timers_slow_only_a_large_mesh_down_and_only_while_they_last() {
        let mut strain = Strain::default();
        let mut after = |timers, delay| {
            (0..timers).for_each(|_| strain.record(Duration::from_millis(delay)));
            [31, 64, 250].map(|members| strain.factor(members))
        };
        assert_eq!(after(100, 3), [1, 1, 1]);
        assert_eq!(after(10, 12), [1, 3, 3]);
        assert_eq!(after(10, 30_000), [1, 4, 8]);
        assert_eq!(after(30, 1), [1, 1, 1]);
    }
}
