//! Logs and counts membership events.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{
    MemberId, MemberState, MembershipView,
    core::{
        encryption::DropReason,
        machine::{Event, Machine},
    },
};
use outrigger_telemetry::metrics::{GossipDrop, GossipMetrics, MemberCounts};
use outrigger_types::short_duration;

/// Logs and counts the events of one member.
#[derive(Debug)]
pub(super) struct EventLog {
    pub(super) metrics: GossipMetrics,
    own: MemberId,
    /// Duplicate node names that were already logged.
    duplicate_names: BTreeSet<Arc<str>>,
}

impl EventLog {
    pub(super) fn new(metrics: GossipMetrics, own: MemberId) -> Self {
        Self { metrics, own, duplicate_names: BTreeSet::new() }
    }

    /// Logs and counts an event; `machine` has the names of members.
    pub(super) fn record(&mut self, event: &Event, machine: &Machine, now: SystemTime) {
        match event {
            Event::Member { id, state, by, accusers } => {
                self.log_state_change(*id, *state, *by, accusers, machine);
            }
            Event::Fact { id, published_at } => {
                let published = SystemTime::UNIX_EPOCH + Duration::from_micros(*published_at);
                if let Ok(took) = now.duration_since(published) {
                    self.metrics.record_convergence(took);
                }
                self.check_duplicate_name(*id, machine);
            }
            Event::ProbeAcked(took) => self.metrics.record_probe(*took),
            Event::CheckFailed { id, reason } => {
                let node = member_name(*id, machine);
                if machine.roster.is_unlocated(*id) {
                    tracing::warn!(%node, reason = %reason, "member does not respond at the address that it announces");
                } else {
                    tracing::warn!(%node, reason = %reason, "member has not proved its identity; not sending requests to it");
                }
            }
            Event::ProbeFailed(id) => {
                tracing::debug!(node = %member_name(*id, machine), "member did not respond to direct or indirect probes");
            }
            Event::Refuted { incarnation } => {
                self.metrics.record_refutation();
                tracing::info!(incarnation, "this node was suspected by other members; suspicion refuted");
            }
            Event::Rejoined { generation } => {
                tracing::warn!(
                    generation,
                    "this node was declared dead by other members; rejoining the mesh"
                );
            }
            Event::Lagged(lag) => {
                tracing::warn!(
                    lag = %short_duration(*lag),
                    "this node was paused; allowing other members more time to answer probes"
                );
            }
            Event::DuplicateId(address) => {
                self.metrics.record_conflict();
                tracing::error!(
                    %address,
                    "duplicate node ID: mesh.data_dir was copied between this node and another one; the later one gives way"
                );
            }
            Event::ForgedFacts => {
                self.metrics.record_conflict();
                tracing::error!(
                    "newer member metadata was gossiped under the ID of this node: mesh.data_dir was copied, or the gossip key was \
                     leaked; starting a new generation"
                );
            }
            Event::Isolated(true) => {
                self.metrics.set_isolated(true);
                tracing::error!(
                    "most members were lost at once: they have failed, or this node is isolated; keeping their endpoints as a last resort"
                );
            }
            Event::Isolated(false) => {
                self.metrics.set_isolated(false);
                tracing::info!("enough members are back; this node is no longer isolated");
            }
        }
    }

    fn log_state_change(
        &self,
        id: MemberId,
        state: MemberState,
        by: MemberId,
        accusers: &[MemberId],
        machine: &Machine,
    ) {
        let (node, by_node) = (member_name(id, machine), member_name(by, machine));
        let service = machine.facts(id).map(|facts| Arc::clone(&facts.service));
        let service = service.as_deref().unwrap_or("-");
        let accused_by = || {
            let names: Vec<String> = accusers.iter().map(|accuser| member_name(*accuser, machine)).collect();
            (!names.is_empty()).then(|| tracing::field::debug(names))
        };
        match state {
            MemberState::Alive => tracing::info!(%node, service, by = %by_node, "member is alive"),
            MemberState::Suspect => {
                self.metrics.record_suspicions(1);
                tracing::info!(%node, service, by = %by_node, accusers = accused_by(), "member suspected: no response to probes");
            }
            MemberState::Dead if by == self.own => {
                tracing::warn!(%node, service, accusers = accused_by(), "member dead: suspicion not refuted in time");
            }
            // Only its facts tell a departure from a failure. A node that has just joined may never get them.
            MemberState::Dead if machine.facts(id).is_none() => {
                tracing::info!(%node, by = %by_node, "a member that this node never knew has left or failed");
            }
            MemberState::Dead => {
                tracing::warn!(%node, service, by = %by_node, accusers = accused_by(), "member reported dead by a peer");
            }
            MemberState::Left => tracing::info!(%node, service, "member left the mesh"),
        }
    }

    /// Logs an error if two live members have the same name, once per name.
    fn check_duplicate_name(&mut self, id: MemberId, machine: &Machine) {
        let Some(facts) = machine.facts(id) else { return };
        let Some((other, address)) = machine.find_by_name(&facts.node, id) else { return };
        if other != id
            && machine.state(id) == Some(MemberState::Alive)
            && self.duplicate_names.len() < 64
            && self.duplicate_names.insert(Arc::clone(&facts.node))
        {
            self.metrics.record_conflict();
            tracing::error!(node = %facts.node, %address, %other, "duplicate node name: rename one of the members (mesh.node)");
        }
    }

    /// Updates the metrics from the current view.
    pub(super) fn update_metrics(&self, view: &MembershipView) {
        self.metrics.set_members(MemberCounts {
            alive: view.count(MemberState::Alive),
            suspect: view.count(MemberState::Suspect),
            dead: view.count(MemberState::Dead),
            left: view.count(MemberState::Left),
        });
        self.metrics.set_health_score(view.health_score);
    }

    /// Counts a dropped packet.
    pub(super) fn count_drop(&self, reason: DropReason) {
        self.metrics.record_drop(match reason {
            DropReason::Size => GossipDrop::Size,
            DropReason::Version => GossipDrop::Version,
            DropReason::Key => GossipDrop::Key,
            DropReason::Seal => GossipDrop::Seal,
            DropReason::Replay => GossipDrop::Replay,
        });
    }
}

/// The name of a member, or its ID while the name is unknown.
pub(super) fn member_name(id: MemberId, machine: &Machine) -> String {
    if machine.own_record().id == id {
        return machine.own_record().facts.node.as_ref().to_owned();
    }
    machine.facts(id).map_or_else(|| id.to_string(), |facts| facts.node.as_ref().to_owned())
}
