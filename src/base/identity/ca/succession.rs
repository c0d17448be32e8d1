//! A name belongs to one machine: who has it, and what becomes of that machine when another one gets it (ADR 0090). Does not
//! know which machines run; its host does.

use std::{collections::HashSet, time::SystemTime};

use super::{
    Stamp,
    authority::Authority,
    error::CaError,
    state::{CaState, Leaf, Reason, Revocation},
};
use crate::names::{MachineId, NodeName};

impl Authority {
    /// Returns the latest certificate of each machine or pod that has the name `node`, and can still use it.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn holders(&self, node: &NodeName, now: SystemTime) -> Result<Vec<Leaf>, CaError> {
        Ok(self.holders_in(&self.state()?, node, now.into()))
    }

    /// Whether `machine` has the name `node`, and no other one has got it since.
    pub(super) fn keeps_name(
        &self,
        state: &CaState,
        machine: MachineId,
        node: &NodeName,
        now: Stamp,
    ) -> bool {
        let holders = self.holders_in(state, node, now);
        holders.iter().any(|leaf| leaf.machine() == Some(machine) && !state.has_succeeded(leaf, now))
    }

    /// Those who must give way before `machine` gets the name `node`.
    pub(super) fn rivals(
        &self,
        state: &CaState,
        machine: Option<MachineId>,
        node: &NodeName,
        now: Stamp,
    ) -> Vec<Leaf> {
        if machine.is_some_and(|machine| self.keeps_name(state, machine, node, now)) {
            return Vec::new();
        }
        self.holders_in(state, node, now)
    }

    /// The name in the renewal of `earlier`. Release 0.5 has certified the host name for a sidecar with a token, so such a sidecar
    /// gets its name in the mesh, `wanted`, if that is free.
    pub(super) fn renewed_name(
        &self,
        state: &CaState,
        earlier: &Leaf,
        wanted: Option<&NodeName>,
        now: Stamp,
    ) -> Option<NodeName> {
        let may_change = earlier.machine().is_some() && !earlier.is_invited() && !earlier.is_disposable();
        let is_free = |node: &&NodeName| self.rivals(state, earlier.machine(), node, now).is_empty();
        let wanted = wanted.filter(|node| may_change && earlier.node.as_ref() != Some(node)).filter(is_free);
        wanted.or(earlier.node.as_ref()).cloned()
    }

    fn holders_in(&self, state: &CaState, node: &NodeName, now: Stamp) -> Vec<Leaf> {
        let (forgotten, mut seen) = (self.forgotten.load(), HashSet::new());
        let latest =
            state.leaves.iter().rev().filter(|leaf| leaf.bearer().is_some_and(|one| seen.insert(one)));
        let holds = |leaf: &&Leaf| {
            let can_return = leaf.machine().is_some() && leaf.revoked.is_none();
            leaf.node.as_ref() == Some(node)
                && (can_return || leaf.is_live(now))
                && !forgotten.contains(&leaf.serial)
        };
        latest.filter(holds).cloned().collect()
    }
}

impl Leaf {
    /// Tells the machines and pods of one name apart; `None` for a certificate that was issued as a file.
    pub fn bearer(&self) -> Option<u64> {
        let token = || self.claim.filter(|_| self.is_disposable())?.0.last_chunk().copied();
        self.machine().map(MachineId::mark).or_else(|| token().map(u64::from_be_bytes))
    }

    /// Whether its machine has got its name with an invitation.
    pub(super) fn is_invited(&self) -> bool {
        self.invitation().is_some() || self.is_earlier()
    }
}

impl MachineId {
    /// Its first eight bytes.
    pub fn mark(self) -> u64 {
        self.0.first_chunk().copied().map_or(0, u64::from_be_bytes)
    }
}

impl CaState {
    /// Revokes the certificates of the lasting ones of `holders`, which bans them, and returns those. A disposable one would
    /// only make the record of trust grow: [`CaState::has_succeeded`] keeps it out.
    pub(super) fn replace(&mut self, holders: &[Leaf], now: Stamp) -> Vec<Leaf> {
        let is_replaced = |leaf: &Leaf| {
            leaf.revoked.is_none()
                && holders.iter().any(|one| !one.is_disposable() && one.is_of_same_instance(leaf))
        };
        let mut revoked = Vec::new();
        for leaf in self.leaves.iter_mut().filter(|leaf| is_replaced(leaf)) {
            leaf.revoked = Some(Revocation { at: now, reason: REPLACED });
            revoked.push(leaf.clone());
        }
        revoked
    }

    /// The machines whose names have gone to invited ones.
    pub(super) fn replaced(&self) -> HashSet<MachineId> {
        let is_revoked = |leaf: &&Leaf| leaf.revoked.is_some_and(|revocation| revocation.reason == REPLACED);
        let invited = self.leaves.iter().filter(|leaf| leaf.is_invited() && leaf.revoked.is_none());
        let taken: HashSet<_> = invited.map(Leaf::instance).collect();
        let latest = self.latest_of_machines().into_values();
        latest
            .filter(is_revoked)
            .filter(|leaf| taken.contains(&leaf.instance()))
            .filter_map(Leaf::machine)
            .collect()
    }

    /// Whether another machine has got the name of `own` after it, which no revocation shows: `own` is disposable, or was
    /// replaced by release 0.5, or while the servers did not know it. `own` is the latest certificate of its machine.
    pub(super) fn has_succeeded(&self, own: &Leaf, now: Stamp) -> bool {
        let position = self.leaves.iter().position(|leaf| leaf.serial == own.serial);
        // Sidecars with tokens may share the name of their host.
        if own.machine().is_none() || (position.is_some() && !own.is_invited()) {
            return false;
        }
        let is_away = position.is_none() || own.not_after <= now;
        let is_successor = |(at, other): (usize, &Leaf)| {
            let is_later = position.map_or(other.issued_at >= own.issued_at, |position| at > position);
            // One invitation in `token_file` may serve all sidecars of a host.
            let is_sibling =
                !own.is_disposable() && own.invitation().is_some() && own.invitation() == other.invitation();
            other.node == own.node
                && other.machine() != own.machine()
                && other.is_invited()
                && other.revoked.is_none()
                && is_later
                && !is_sibling
                && (is_away || other.renews.is_none())
        };
        self.leaves.iter().enumerate().any(is_successor)
    }
}

/// Why the certificates of a replaced machine are revoked. The reason of a removal would close its name to all invitations so far.
pub const REPLACED: Reason = Reason::CessationOfOperation;
