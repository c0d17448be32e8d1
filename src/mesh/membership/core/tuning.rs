//! Timing of the membership protocol, by network speed and number of members.

use std::{num::NonZeroU8, time::Duration};

use crate::Profile;

/// Intervals and limits of the protocol. Those that depend on the number of members are methods.
#[derive(Clone, Debug, PartialEq)]
pub struct Tuning {
    /// Interval in which one member is probed (SWIM: T').
    pub probe_period: Duration,
    /// Timeout after which a probe is retried through other members.
    pub probe_timeout: Duration,
    /// Number of members for such an indirect probe (SWIM: k).
    pub indirect_probes: u8,
    /// Interval in which pending updates are sent to some members.
    pub gossip_interval: Duration,
    /// Number of these members.
    pub gossip_fanout: u8,
    /// Minimum time to refute a suspicion, in probe periods, for up to ten members (Lifeguard: α).
    pub suspicion_mult: f64,
    /// Increase of this time for each tenfold number of members.
    pub suspicion_growth: f64,
    /// Maximum time to refute a suspicion, as a multiple of the minimum (Lifeguard: β).
    pub suspicion_max_mult: u32,
    /// Number of confirmations after which the minimum applies (Lifeguard: K).
    pub confirmations: u8,
    /// Upper limit of the local health score, which stays below it (Lifeguard: S).
    pub max_health_score: u8,
    /// Interval in which some dead members are contacted, to reconnect after a network partition.
    pub announce_down_interval: Duration,
    /// Interval of state exchanges for up to 32 members; longer for more.
    pub push_pull_interval: Duration,
    /// Whether Lifeguard is enabled. Only disabled to measure its effect.
    pub lifeguard: bool,
}

/// Time after which a member that is dead or has left is removed.
pub const REAP_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// The same for a disposable member. Long enough for a reboot.
pub const FORGET_AFTER: Duration = Duration::from_secs(5 * 60);
/// Maximum size of a packet before encryption: the remainder of 1400 bytes.
pub const MAX_PACKET: usize = 1340;
/// Maximum size of the SWIM message in it, so that there is always room for facts, however many suspicions there are.
/// Calculated; other values were not measured.
pub const MAX_SWIM: usize = 1000;

const ASK_SUSPECT_AFTER: Duration = Duration::from_millis(500);
pub(super) const LARGE_MESH: usize = 32;

/// The settings for [`Profile::Lan`].
impl Default for Tuning {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_millis(500),
            probe_timeout: Duration::from_millis(200),
            indirect_probes: 3,
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 3,
            // A probe fails after one period at the earliest: a member that is paused for two seconds has 200 ms left
            // to refute the suspicion.
            suspicion_mult: 3.4,
            suspicion_growth: 2.5,
            suspicion_max_mult: 6,
            confirmations: 3,
            max_health_score: 8,
            announce_down_interval: Duration::from_secs(5),
            push_pull_interval: Duration::from_secs(30),
            lifeguard: true,
        }
    }
}

impl Tuning {
    /// How long a member has to answer over a new connection: round trips for TCP, TLS, the start of the session and the request,
    /// and one to spare.
    pub fn ask_timeout(&self) -> Duration {
        5 * self.probe_timeout
    }

    /// Returns the settings for `profile`.
    pub fn for_profile(profile: Profile) -> Self {
        match profile {
            Profile::Lan => Self::default(),
            Profile::Local => Self {
                probe_period: Duration::from_millis(300),
                probe_timeout: Duration::from_millis(100),
                gossip_interval: Duration::from_millis(100),
                announce_down_interval: Duration::from_secs(3),
                push_pull_interval: Duration::from_secs(15),
                ..Self::default()
            },
            Profile::Wan => Self {
                probe_period: Duration::from_secs(3),
                probe_timeout: Duration::from_millis(1700),
                gossip_interval: Duration::from_millis(500),
                gossip_fanout: 4,
                suspicion_mult: 4.0,
                suspicion_growth: 4.0,
                announce_down_interval: Duration::from_secs(15),
                push_pull_interval: Duration::from_secs(60),
                ..Self::default()
            },
        }
    }

    /// Number of times that an update is sent in a mesh of `members`: 4·⌈log₁₀(N+1)⌉ as in memberlist, but at least
    /// ten, because in a small mesh the first packets may all be lost.
    pub fn transmissions(&self, members: usize) -> NonZeroU8 {
        let times = 4.0 * ((members + 1) as f64).log10().ceil();
        NonZeroU8::new((times as u8).max(10)).unwrap_or(NonZeroU8::MAX)
    }

    /// Minimum time to refute a suspicion in a mesh of `members`.
    pub fn min_suspicion(&self, members: usize) -> Duration {
        let decades = (members.max(1) as f64).log10().max(1.0) - 1.0;
        self.probe_period.mul_f64(self.suspicion_mult + self.suspicion_growth * decades)
    }

    /// A member that is suspected for this long is asked, so that its silence is known when it is declared dead. That is as
    /// late as possible, because all its callers ask, and most false suspicions end sooner.
    pub fn ask_suspect_after(&self, members: usize) -> Duration {
        ASK_SUSPECT_AFTER + self.min_suspicion(members).saturating_sub(self.min_suspicion(1))
    }

    /// Number of confirmations after which the minimum applies, limited to what `members` allow.
    pub fn confirmations(&self, members: usize) -> u8 {
        let others = u8::try_from(members.saturating_sub(2)).unwrap_or(u8::MAX);
        self.confirmations.min(others)
    }

    /// Interval of state exchanges in a mesh of `members`: one more [`Tuning::push_pull_interval`] for each doubling
    /// above 32.
    pub fn push_pull(&self, members: usize) -> Duration {
        let doublings = if members > 32 { (members as f64 / 32.0).log2().ceil() } else { 0.0 };
        self.push_pull_interval.mul_f64(1.0 + doublings)
    }

    /// Interval in which some dead members are contacted.
    pub fn announce_down(&self, members: usize) -> Duration {
        if members > 100 { self.announce_down_interval * 3 } else { self.announce_down_interval }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broadcasts_are_retransmitted_more_often_in_a_larger_mesh() {
        let tuning = Tuning::for_profile(Profile::Lan);
        let times = |members| tuning.transmissions(members).get();
        assert_eq!((times(1), times(10), times(100), times(1000)), (10, 10, 12, 16));
    }

    #[test]
    fn suspicion_lasts_longer_in_a_larger_mesh() {
        let tuning = Tuning::for_profile(Profile::Lan);
        assert_eq!(tuning.min_suspicion(3), Duration::from_millis(1700));
        assert_eq!(tuning.min_suspicion(1000), Duration::from_millis(4200));
    }

    #[test]
    fn expected_confirmations_grow_with_the_mesh_from_zero_for_two_members() {
        let tuning = Tuning::for_profile(Profile::Lan);
        assert_eq!([2, 3, 4, 5, 9].map(|members| tuning.confirmations(members)), [0, 1, 2, 3, 3]);
    }
}
