//! Metrics of the membership protocol: member states, messages, probes, suspicions.

use std::{sync::Arc, time::Duration};

use metrics::{Counter, Gauge};

use super::{
    HotHistogram, Registry,
    family::{self, Family, families, micros},
};
use outrigger_types::text_enum;

families! {
    MEMBERS: Gauge = "outrigger_gossip_members", "Members of the mesh, including this node, by state.";
    MESSAGES: Counter = "outrigger_gossip_messages_total",
        "Gossip messages: udp packets, and push_pull exchanges over TCP.";
    BYTES: Counter = "outrigger_gossip_bytes_total",
        "Bytes of encrypted gossip messages, without UDP and TCP headers.";
    DROPPED: Counter = "outrigger_gossip_dropped_total",
        "Gossip messages dropped without a response. key: encrypted with a key that is not in the keyring; \
         seal: modified on the way, or from another mesh with the same key; replay: received before, or too \
         old to check; limit: too many at once.";
    PROBES: Histogram(family::CONNECT) = "outrigger_gossip_probe_duration_seconds",
        "Response time of direct probes of members.";
    SUSPICIONS: Counter = "outrigger_gossip_suspicions_total",
        "Times that a member was suspected of having failed, whether by this node or by another member.";
    REFUTATIONS: Counter = "outrigger_gossip_refutations_total", "Times that this node was suspected of having failed, \
     and answered that it is alive.";
    HEALTH_SCORE: Gauge = "outrigger_gossip_health_score",
        "Lifeguard health score of this node, 0 (healthy) to 7: with a higher score, the node probes other members more \
         slowly, and waits longer before it suspects them.";
    CONVERGENCE: Histogram(CONVERGENCE_BOUNDS) = "outrigger_gossip_convergence_seconds",
        "Time from a change at another member until this node learns of it. A difference between their clocks distorts \
         the value.";
    PUSH_PULLS: Counter = "outrigger_gossip_push_pulls_total",
        "Full state exchanges that this node started, by result.";
    ISOLATED: Gauge = "outrigger_gossip_isolated",
        "1 after most members became unreachable at once: they have failed, or this node is cut off from them.";
    JOINS: Counter = "outrigger_gossip_joins_total",
        "Attempts to join the mesh through the seeds, by result.";
    CONFLICTS: Counter = "outrigger_gossip_conflicts_total",
        "Conflicts between members, such as two with the same name or ID. The log has the details.";
}

/// Number of members by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberCounts {
    /// Alive.
    pub alive: usize,
    /// Suspected: did not respond, and has some time to refute it.
    pub suspect: usize,
    /// Dead: did not refute the suspicion.
    pub dead: usize,
    /// Left gracefully.
    pub left: usize,
}

text_enum! {
    /// Transport of a gossip message.
    pub enum GossipKind {
        /// A UDP packet.
        Udp = "udp",
        /// An exchange of the full state over TCP.
        PushPull = "push_pull",
    }
}

text_enum! {
    /// Direction of a message.
    pub enum GossipSide {
        /// Sent by this node.
        Sent = "sent",
        /// Received by this node.
        Received = "received",
    }
}

text_enum! {
    /// Why a message was dropped. The sender is not notified.
    pub enum GossipDrop {
        /// Too short or too long.
        Size = "size",
        /// Unsupported protocol version.
        Version = "version",
        /// Sent to another mesh.
        Cluster = "cluster",
        /// Encrypted with a key that is not in the keyring.
        Key = "key",
        /// Decryption failed: encrypted with another key, or modified on the way.
        Seal = "seal",
        /// Received before, or too old to check that.
        Replay = "replay",
        /// The decrypted content is malformed.
        Decode = "decode",
        /// Too many messages at once.
        Limit = "limit",
    }
}

text_enum! {
    /// Result of a state exchange with another member.
    pub enum PushPullResult {
        /// Both members have the same state now.
        Ok = "ok",
        /// Connecting failed.
        Unreachable = "unreachable",
        /// Timed out.
        Timeout = "timeout",
        /// The other member rejected it: it is overloaded, or belongs to another mesh.
        Refused = "refused",
        /// The response could not be decrypted or parsed.
        Malformed = "malformed",
    }
}

text_enum! {
    /// Result of an attempt to join the mesh.
    pub enum JoinResult {
        /// Joined.
        Ok = "ok",
        /// The names of the seeds do not resolve.
        Unresolved = "unresolved",
        /// No seed responded.
        Unreachable = "unreachable",
        /// A seed rejected the request.
        Refused = "refused",
        /// Another member has the name of this node.
        Conflict = "conflict",
    }
}

/// Metrics of the membership protocol. Each method costs a few atomic operations.
#[derive(Clone, Debug)]
pub struct GossipMetrics {
    members: [Gauge; 4],
    messages: [[Counter; 2]; 2],
    bytes: [[Counter; 2]; 2],
    dropped: [Counter; GossipDrop::ALL.len()],
    probes: Arc<HotHistogram>,
    suspicions: Counter,
    refutations: Counter,
    health_score: Gauge,
    convergence: Arc<HotHistogram>,
    push_pulls: [Counter; PushPullResult::ALL.len()],
    isolated: Gauge,
    joins: [Counter; JoinResult::ALL.len()],
    conflicts: Counter,
}

impl GossipMetrics {
    /// Returns a handle. All handles share the same series, which exist from now on.
    pub fn resolve(registry: &Arc<Registry>) -> Self {
        let by_kind_and_side = |family: &'static Family| {
            let sides = GossipSide::ALL.map(GossipSide::as_str);
            GossipKind::ALL.map(|kind| registry.counters(family, &[("kind", kind.as_str())], "side", sides))
        };
        let push_pulls = PushPullResult::ALL.map(PushPullResult::as_str);
        Self {
            members: ["alive", "suspect", "dead", "left"]
                .map(|state| registry.gauge(&MEMBERS, &[("state", state)])),
            messages: by_kind_and_side(&MESSAGES),
            bytes: by_kind_and_side(&BYTES),
            dropped: registry.counters(&DROPPED, &[], "reason", GossipDrop::ALL.map(GossipDrop::as_str)),
            probes: registry.histogram(&PROBES, &[]),
            suspicions: registry.counter(&SUSPICIONS, &[]),
            refutations: registry.counter(&REFUTATIONS, &[]),
            health_score: registry.gauge(&HEALTH_SCORE, &[]),
            convergence: registry.histogram(&CONVERGENCE, &[]),
            push_pulls: registry.counters(&PUSH_PULLS, &[], "result", push_pulls),
            isolated: registry.gauge(&ISOLATED, &[]),
            joins: registry.counters(&JOINS, &[], "result", JoinResult::ALL.map(JoinResult::as_str)),
            conflicts: registry.counter(&CONFLICTS, &[]),
        }
    }

    /// Sets the number of members by state.
    pub fn set_members(&self, counts: MemberCounts) {
        let MemberCounts { alive, suspect, dead, left } = counts;
        for (gauge, count) in self.members.iter().zip([alive, suspect, dead, left]) {
            gauge.set(count as f64);
        }
    }

    /// Counts a message of `bytes` bytes.
    pub fn record_message(&self, kind: GossipKind, side: GossipSide, bytes: usize) {
        self.messages[kind as usize][side as usize].increment(1);
        self.bytes[kind as usize][side as usize].increment(bytes as u64);
    }

    /// Counts a dropped message, which was already counted as received.
    pub fn record_drop(&self, reason: GossipDrop) {
        self.dropped[reason as usize].increment(1);
    }

    /// Records the response time of a direct probe.
    pub fn record_probe(&self, round_trip: Duration) {
        self.probes.observe(round_trip);
    }

    /// Counts members that became suspected.
    pub fn record_suspicions(&self, members: u64) {
        self.suspicions.increment(members);
    }

    /// Counts a refutation: this node was suspected and reported that it is alive.
    pub fn record_refutation(&self) {
        self.refutations.increment(1);
    }

    /// Sets the Lifeguard health score of this node.
    pub fn set_health_score(&self, score: u8) {
        self.health_score.set(f64::from(score));
    }

    /// Records how long a change took to reach this node.
    pub fn record_convergence(&self, duration: Duration) {
        self.convergence.observe(duration);
    }

    /// Counts a state exchange that this node started.
    pub fn record_push_pull(&self, result: PushPullResult) {
        self.push_pulls[result as usize].increment(1);
    }

    /// Sets whether this node considers itself isolated.
    pub fn set_isolated(&self, is_isolated: bool) {
        self.isolated.set(f64::from(u8::from(is_isolated)));
    }

    /// Counts an attempt to join.
    pub fn record_join(&self, result: JoinResult) {
        self.joins[result as usize].increment(1);
    }

    /// Counts a name conflict between two members.
    pub fn record_conflict(&self) {
        self.conflicts.increment(1);
    }
}

/// From a millisecond for one packet, over a second or two in a mesh of a thousand members, to the length of a
/// partition.
const CONVERGENCE_BOUNDS: &[u64] = &micros([
    1_000, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000,
    10_000_000, 30_000_000, 60_000_000,
]);

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_types::Mono;

    fn rendered(record: impl FnOnce(&GossipMetrics)) -> String {
        let registry = Registry::new(2000, 1);
        record(&GossipMetrics::resolve(&registry));
        registry.render(Mono::ZERO)
    }

    fn assert_has(text: &str, lines: &[&str]) {
        for line in lines {
            assert!(text.lines().any(|found| found == *line), "no line {line:?} in:\n{text}");
        }
    }

    #[test]
    fn every_series_exists_before_anything_happens() {
        let text = rendered(|_| ());
        let series = |name: &str| text.lines().filter(|line| line.starts_with(&format!("{name}{{"))).count();
        for (name, count) in [
            ("outrigger_gossip_members", 4),
            ("outrigger_gossip_messages_total", 4),
            ("outrigger_gossip_bytes_total", 4),
            ("outrigger_gossip_dropped_total", 8),
            ("outrigger_gossip_push_pulls_total", 5),
            ("outrigger_gossip_joins_total", 5),
        ] {
            assert_eq!(series(name), count, "{name}");
        }
        assert_has(
            &text,
            &[
                "outrigger_gossip_suspicions_total 0",
                "outrigger_gossip_refutations_total 0",
                "outrigger_gossip_health_score 0",
                "outrigger_gossip_isolated 0",
                "outrigger_gossip_conflicts_total 0",
                "outrigger_gossip_probe_duration_seconds_count 0",
                "outrigger_gossip_convergence_seconds_count 0",
            ],
        );
    }

    #[test]
    fn recorded_values_are_rendered_with_their_labels() {
        let text = rendered(|metrics| {
            metrics.set_members(MemberCounts { alive: 5, suspect: 1, dead: 2, left: 3 });
            metrics.record_message(GossipKind::PushPull, GossipSide::Received, 700);
            metrics.record_message(GossipKind::Udp, GossipSide::Sent, 40);
            metrics.record_message(GossipKind::Udp, GossipSide::Sent, 2);
            metrics.record_drop(GossipDrop::Limit);
            metrics.record_push_pull(PushPullResult::Malformed);
            metrics.record_join(JoinResult::Conflict);
            metrics.record_suspicions(2);
            metrics.record_refutation();
            metrics.record_conflict();
            metrics.set_health_score(7);
            metrics.set_isolated(true);
            metrics.record_probe(Duration::from_millis(2));
            metrics.record_convergence(Duration::from_secs(20));
        });
        assert_has(
            &text,
            &[
                "outrigger_gossip_members{state=\"alive\"} 5",
                "outrigger_gossip_members{state=\"left\"} 3",
                "outrigger_gossip_messages_total{kind=\"push_pull\",side=\"received\"} 1",
                "outrigger_gossip_messages_total{kind=\"udp\",side=\"sent\"} 2",
                "outrigger_gossip_bytes_total{kind=\"push_pull\",side=\"received\"} 700",
                "outrigger_gossip_bytes_total{kind=\"udp\",side=\"sent\"} 42",
                "outrigger_gossip_bytes_total{kind=\"udp\",side=\"received\"} 0",
                "outrigger_gossip_dropped_total{reason=\"limit\"} 1",
                "outrigger_gossip_push_pulls_total{result=\"malformed\"} 1",
                "outrigger_gossip_joins_total{result=\"conflict\"} 1",
                "outrigger_gossip_suspicions_total 2",
                "outrigger_gossip_refutations_total 1",
                "outrigger_gossip_conflicts_total 1",
                "outrigger_gossip_health_score 7",
                "outrigger_gossip_isolated 1",
                "outrigger_gossip_probe_duration_seconds_bucket{le=\"0.0025\"} 1",
                "outrigger_gossip_convergence_seconds_bucket{le=\"10\"} 0",
                "outrigger_gossip_convergence_seconds_bucket{le=\"30\"} 1",
            ],
        );
        for name in ["members", "messages_total", "convergence_seconds", "probe_duration_seconds"] {
            assert!(text.contains(&format!("# HELP outrigger_gossip_{name} ")), "{name} has no HELP line");
        }
    }
}
