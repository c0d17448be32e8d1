//! Logs and counts membership events.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{
    MemberId, MemberState, MembershipView,
    core::{
        encryption::Refused,
        machine::{Event, Machine},
    },
};
use crate::telemetry::metrics::{GossipDrop, GossipMetrics, MemberCounts};

/// Logs and counts the events of one member.
#[derive(Debug)]
pub(super) struct Journal {
    pub(super) metrics: GossipMetrics,
    own: MemberId,
    /// Duplicate node names that were already logged.
    doubled: BTreeSet<Arc<str>>,
}

impl Journal {
    pub(super) fn new(metrics: GossipMetrics, own: MemberId) -> Self {
        Self { metrics, own, doubled: BTreeSet::new() }
    }

    /// Logs and counts an event; `machine` has the names of members.
    pub(super) fn note(&mut self, event: &Event, machine: &Machine, now: SystemTime) {
        match event {
            Event::Member { id, state, by, accusers } => self.member(*id, *state, *by, accusers, machine),
            Event::Fact { id, said_at } => {
                let said = SystemTime::UNIX_EPOCH + Duration::from_micros(*said_at);
                if let Ok(took) = now.duration_since(said) {
                    self.metrics.converged(took);
                }
                self.names(*id, machine);
            }
            Event::Answered(took) => self.metrics.probed(*took),
            Event::Unanswered(id) => {
                tracing::debug!(node = %name(*id, machine), "member did not respond to direct or indirect probes");
            }
            Event::SpokeUp { incarnation } => {
                self.metrics.refuted();
                tracing::info!(incarnation, "node was suspected by other members; suspicion refuted");
            }
            Event::Returned { generation } => {
                tracing::warn!(generation, "node was declared dead by other members; rejoining");
            }
            Event::Lagged(lag) => {
                tracing::warn!(?lag, "node was paused; extending its timeouts for other members");
            }
            Event::Impostor(address) => {
                self.metrics.conflicted();
                tracing::error!(
                    %address,
                    "duplicate node ID: mesh.data_dir was copied between this node and another one; delete the copy"
                );
            }
            Event::Misquoted => {
                self.metrics.conflicted();
                tracing::error!(
                    "newer member metadata was gossiped under the ID of this node: mesh.data_dir was copied, or the gossip key was \
                     leaked; starting a new generation"
                );
            }
            Event::Isolated(true) => {
                self.metrics.set_isolated(true);
                tracing::error!(
                    "most members were lost at once: node is probably isolated; keeping their endpoints as a last resort"
                );
            }
            Event::Isolated(false) => {
                self.metrics.set_isolated(false);
                tracing::info!("enough members are back; node is no longer isolated");
            }
        }
    }

    fn member(
        &self,
        id: MemberId,
        state: MemberState,
        by: MemberId,
        accusers: &[MemberId],
        machine: &Machine,
    ) {
        let (node, by_node) = (name(id, machine), name(by, machine));
        let service = machine.facts(id).map(|facts| Arc::clone(&facts.service));
        let service = service.as_deref().unwrap_or("-");
        let accused_by = || {
            let names: Vec<String> = accusers.iter().map(|accuser| name(*accuser, machine)).collect();
            (!names.is_empty()).then(|| tracing::field::debug(names))
        };
        match state {
            MemberState::Alive => tracing::info!(%node, service, by = %by_node, "member is alive"),
            MemberState::Suspect => {
                self.metrics.suspected(1);
                tracing::info!(%node, service, by = %by_node, accusers = accused_by(), "member suspected: no response to probes");
            }
            MemberState::Dead if by == self.own => {
                tracing::warn!(%node, service, accusers = accused_by(), "member dead: suspicion not refuted in time");
            }
            MemberState::Dead => {
                tracing::warn!(%node, service, by = %by_node, accusers = accused_by(), "member reported dead by a peer");
            }
            MemberState::Left => tracing::info!(%node, service, "member left the mesh"),
        }
    }

    /// Logs an error if two live members have the same name, once per name.
    fn names(&mut self, id: MemberId, machine: &Machine) {
        let Some(facts) = machine.facts(id) else { return };
        let Some((other, address)) = machine.named(&facts.node, id) else { return };
        if other != id
            && machine.state(id) == Some(MemberState::Alive)
            && self.doubled.len() < 64
            && self.doubled.insert(Arc::clone(&facts.node))
        {
            self.metrics.conflicted();
            tracing::error!(node = %facts.node, %address, %other, "duplicate node name: rename one of the members (mesh.node)");
        }
    }

    /// Updates the metrics from the current view.
    pub(super) fn seen(&self, view: &MembershipView) {
        self.metrics.set_members(MemberCounts {
            alive: view.count(MemberState::Alive),
            suspect: view.count(MemberState::Suspect),
            dead: view.count(MemberState::Dead),
            left: view.count(MemberState::Left),
        });
        self.metrics.set_health_score(view.health_score);
    }

    /// Counts a dropped packet.
    pub(super) fn dropped(&self, refused: Refused) {
        self.metrics.dropped(match refused {
            Refused::Size => GossipDrop::Size,
            Refused::Version => GossipDrop::Version,
            Refused::Key => GossipDrop::Key,
            Refused::Seal => GossipDrop::Seal,
            Refused::Replay => GossipDrop::Replay,
        });
    }
}

/// The name of a member, or its ID while the name is unknown.
pub(super) fn name(id: MemberId, machine: &Machine) -> String {
    if machine.own().id == id {
        return machine.own().facts.node.as_ref().to_owned();
    }
    machine.facts(id).map_or_else(|| id.to_string(), |facts| facts.node.as_ref().to_owned())
}
