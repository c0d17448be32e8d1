//! Decides which machines belong on the list, and which of them are absent. Reads and writes nothing.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use outrigger_admin::scrape_target;
use outrigger_api::sidecar::ScrapeTarget;
use outrigger_identity::ca::Stamp;
use outrigger_membership::{Member, MemberId, MemberState, MembershipView, core::packet::MAX_MEMBERS};
use outrigger_process::state::AbsentMachine;
use outrigger_trust::core::record::Removal;
use outrigger_types::{Mono, kubernetes::is_of_cluster};

/// By their names as members.
pub(super) type Machines = BTreeMap<String, Machine>;

/// A machine as it was last seen. The store has it as JSON.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Machine {
    service: String,
    id: u64,
    generation: u64,
    address: SocketAddr,
    target: Option<ScrapeTarget>,
    /// When this generation was first seen. Earlier removals do not concern it.
    seen_at: Stamp,
    absent_since: Option<Stamp>,
}

/// What a server knows now.
pub(super) struct Observed<'a> {
    pub(super) view: &'a MembershipView,
    pub(super) removals: &'a BTreeSet<Removal>,
    pub(super) has_pods: bool,
    pub(super) now: Mono,
    pub(super) wall: Stamp,
}

/// The result of a check.
#[derive(Default)]
pub(super) struct Outcome {
    /// What the store should have.
    pub(super) machines: Machines,
    pub(super) absent: Vec<AbsentMachine>,
    /// Of all machines that are missed, also during their [`GRACE`].
    pub(super) targets: Vec<ScrapeTarget>,
}

/// Since when this process has missed each machine.
#[derive(Default)]
pub(super) struct Attendance(BTreeMap<String, (Mono, Stamp)>);

impl Attendance {
    /// Compares the list with the members.
    pub(super) fn check(&mut self, stored: &Machines, observed: &Observed<'_>) -> Outcome {
        let missed_before = std::mem::take(&mut self.0);
        let mut outcome = Outcome { machines: observed.present(stored), ..Outcome::default() };
        for (node, machine) in stored {
            if outcome.machines.contains_key(node)
                || observed.is_pod(&machine.service)
                || observed.has_left(node, machine)
                || observed.is_removed(node, machine)
            {
                continue;
            }
            let (missed_at, wall) = missed_before.get(node).copied().unwrap_or((observed.now, observed.wall));
            self.0.insert(node.clone(), (missed_at, wall));
            let mut machine = machine.clone();
            let member = observed.view.member(MemberId(machine.id));
            if member.is_some_and(|member| member.state == MemberState::Dead)
                || observed.now.since(missed_at) >= GRACE
            {
                outcome.absent.push(AbsentMachine {
                    node: node.clone(),
                    service: machine.service.clone(),
                    address: machine.address.to_string(),
                    since: machine.absent_since.get_or_insert(wall).unix(),
                });
            }
            outcome.targets.extend(machine.target.clone());
            outcome.machines.insert(node.clone(), machine);
        }
        outcome
    }
}

impl Observed<'_> {
    /// A member with an expired certificate still gossips, but cannot prove its service.
    fn present(&self, stored: &Machines) -> Machines {
        let mut present = Machines::new();
        for member in self.view.members.iter().filter(|one| one.state.is_live() && one.is_identified) {
            let Some(facts) = member.facts.as_ref().filter(|facts| !self.is_pod(&facts.service)) else {
                continue;
            };
            let known = stored.get(&*facts.node);
            if known.is_none() && stored.len() >= MAX_MEMBERS {
                continue;
            }
            let same = known.filter(|known| known.id == member.id.0 && known.generation == member.generation);
            let machine = Machine {
                service: facts.service.to_string(),
                id: member.id.0,
                generation: member.generation,
                address: member.address,
                target: scrape_target(member),
                seen_at: same.map_or(self.wall, |known| known.seen_at),
                absent_since: None,
            };
            present.insert(facts.node.to_string(), machine);
        }
        present
    }

    /// Kubernetes decides which pods should be there, also those of servers.
    fn is_pod(&self, service: &str) -> bool {
        self.has_pods && is_of_cluster(service)
    }

    /// Whether it has shut down since it was last seen, or goes on under another name.
    fn has_left(&self, node: &str, machine: &Machine) -> bool {
        let is_renamed = |member: &Member| {
            let facts = member.facts.as_ref().filter(|_| member.is_identified);
            facts.is_some_and(|facts| *facts.service == *machine.service && *facts.node != *node)
        };
        let id = MemberId(machine.id);
        let member = self.view.member(id).filter(|member| member.generation >= machine.generation);
        match member {
            Some(member) => member.state == MemberState::Left || is_renamed(member),
            None => self.view.left_earlier.get(&id).is_some_and(|last| *last >= machine.generation),
        }
    }

    fn is_removed(&self, node: &str, machine: &Machine) -> bool {
        let mut later = self.removals.iter().filter(|removal| removal.at >= machine.seen_at);
        later.any(|removal| removal.members.contains(&machine.id) || removal.has_name(&machine.service, node))
            || self.view.removed.iter().any(|member| member.id.0 == machine.id)
    }
}

/// How long a machine may be missed that gossip has not declared dead, as after the start of this server. Members look for
/// a lost server every 15 seconds.
const GRACE: Duration = Duration::from_secs(20);
