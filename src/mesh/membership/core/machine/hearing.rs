//! Whether packets of other members arrive at this node.

use std::net::IpAddr;

use super::Machine;
use crate::core::view::MemberId;
use outrigger_types::Mono;

impl Machine {
    /// Notes that a packet of `sender` has come from `source`. `misses_several` is whether several members were silent then.
    pub fn hear(&mut self, sender: MemberId, source: IpAddr, misses_several: bool, now: Mono) {
        (self.heard_at, self.heard_in_partition) = (now, misses_several);
        self.roster.addresses.hear(sender, source.to_canonical());
    }

    /// When the last packet has arrived, or this node has started.
    pub fn heard_at(&self) -> Mono {
        self.heard_at
    }

    /// Whether no packet has arrived that this node can read, although several probes should have been answered.
    pub fn hears_nobody(&self, now: Mono) -> bool {
        now.since(self.heard_at) > self.hooks.tuning.probe_period * SILENT_PROBES * self.slowdown()
    }

    /// Whether it knows no live member, or hears none.
    pub fn is_alone(&self, now: Mono) -> bool {
        self.num_peers() == 0 || self.hears_nobody(now)
    }

    /// Like [`Self::hears_nobody`], but allows for the members on one side of a partition. Their failed probes lower their health,
    /// so they seldom probe each other.
    pub(super) fn has_lost_all(&self, now: Mono) -> bool {
        let tuning = &self.hooks.tuning;
        let longest_pause = tuning.probe_period * SILENT_PROBES * tuning.max_health_score.into();
        let has_company = self.heard_in_partition && self.num_peers() > 0;
        self.hears_nobody(now) && !(has_company && now.since(self.heard_at) < longest_pause)
    }
}

/// Number of probe periods without a packet after which a node asks for the reason.
const SILENT_PROBES: u32 = 3;
