//! Finds the machines that have or had a name, in the records of the certificate authority, and among the members.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    RemovalError, Remover,
    scope::{Predecessor, Presence, Scope},
};
use outrigger_identity::ca::{Leaf, MachineId, Presented, Serial, Stamp};
use outrigger_membership::{Member, MembershipView};
use outrigger_trust::core::record::{Record, Removal};

/// What a server knows about all machines.
pub(super) struct Known<'a> {
    /// The records of its authority, the oldest first, and then what `unrecorded` has.
    leaves: Vec<Leaf>,
    /// The certificates of members of which the authority has no record, as after a restore.
    pub(super) unrecorded: Vec<Leaf>,
    pub(super) view: Arc<MembershipView>,
    record: &'a Record,
    remover: &'a Remover,
    now: Stamp,
}

/// The machines that a removal is for.
pub(super) struct Chosen<'a> {
    pub(super) scope: Scope,
    /// The latest certificate of each, that of the latest machine last.
    pub(super) certificates: Vec<Leaf>,
    /// Those that are servers whose certificates are forgotten. A server can return after any time.
    pub(super) servers: Vec<MachineId>,
    pub(super) members: Vec<&'a Arc<Member>>,
}

impl<'a> Known<'a> {
    pub(super) fn new(mut leaves: Vec<Leaf>, record: &'a Record, remover: &'a Remover, now: Stamp) -> Self {
        let view = remover.members.view();
        let serials: BTreeSet<Serial> = leaves.iter().map(|leaf| leaf.serial).collect();
        let shown = members(&view).filter_map(|member| {
            Some(Presented::of(&*remover.members.certificate_of(member.id)?)?.to_leaf())
        });
        let unrecorded: Vec<Leaf> = shown.filter(|leaf| !serials.contains(&leaf.serial)).collect();
        leaves.extend(unrecorded.iter().cloned());
        Self { leaves, unrecorded, view, record, remover, now }
    }

    /// The machines that the name `node` means, in `service` if that is given.
    pub(super) fn choose(
        &self,
        service: Option<&str>,
        node: &str,
        scope: Option<Scope>,
    ) -> Result<Chosen<'_>, RemovalError> {
        let has_name = |member: &&Arc<Member>| {
            let facts = member.facts.as_ref();
            facts
                .is_some_and(|facts| *facts.node == *node && service.is_none_or(|one| *one == *facts.service))
        };
        let named: Vec<&Arc<Member>> = members(&self.view).filter(has_name).collect();
        let mut machines = self.bearers(service, node, &named)?;
        let is_running = |leaf: &Leaf| self.presence(leaf, &[]) == Presence::Running;
        if scope.is_none() && machines.iter().filter(|leaf| is_running(leaf)).count() > 1 {
            return Err(RemovalError::Refused(format!(
                "several running machines have `{node}` in their certificates: name one as `outrigger members` does"
            )));
        }
        let valid = machines.iter().copied().filter(|leaf| leaf.revoked.is_none());
        let holder = valid.max_by_key(|leaf| is_running(leaf));
        // A member of another service that has taken the name of a forgotten server is removed first, and alone.
        let servers =
            self.forgotten_servers(holder.and_then(|leaf| leaf.identity.service()).or(service), node);
        let presence = holder.map(|holder| self.presence(holder, &named));
        let is_holder = |leaf: &Leaf| holder.is_some_and(|holder| holder.serial == leaf.serial);
        let earlier =
            machines.iter().filter(|leaf| !is_holder(leaf)).filter_map(|leaf| self.predecessor(leaf));
        let earlier: Vec<Predecessor> =
            earlier.chain(servers.iter().filter_map(|id| self.lost(*id))).collect();
        let implied = presence.map_or(Some(Scope::All), |holder| Scope::implied(holder, &earlier, self.now));
        let scope = scope.or(implied).ok_or_else(|| {
            RemovalError::Refused(format!(
                "`{node}` has replaced another machine of that name: remove `{node}@earlier` to keep the one that has \
                 the name now, or `{node}@all`"
            ))
        })?;
        machines.retain(|leaf| scope == Scope::All || !is_holder(leaf));
        // A removal that is finished is not repeated for a later machine of the name.
        if machines.iter().any(|leaf| self.removal_of(leaf).is_none()) {
            machines.retain(|leaf| self.removal_of(leaf).is_none());
        }
        let is_chosen = |member: &&Arc<Member>| match self.presented(member) {
            Some(leaf) => machines.iter().any(|machine| machine.is_of_same_instance(leaf)),
            None if scope == Scope::All => has_name(member),
            None => has_name(member) && presence == Some(Presence::Running) && !self.runs(member),
        };
        let members = members(&self.view).filter(is_chosen).collect();
        Ok(Chosen { scope, certificates: machines.into_iter().cloned().collect(), servers, members })
    }

    /// The latest certificate of each machine that has the name in it, or is one of `named`. They are all of one service.
    fn bearers(
        &self,
        service: Option<&str>,
        node: &str,
        named: &[&Arc<Member>],
    ) -> Result<Vec<&Leaf>, RemovalError> {
        let shown: Vec<&Leaf> = named.iter().filter_map(|member| self.presented(member)).collect();
        let is_meant = |leaf: &Leaf| {
            let is_wanted = service.is_none_or(|service| leaf.identity.service() == Some(service));
            (is_wanted && leaf.node.as_ref().is_some_and(|own| own.as_str() == node))
                || shown.iter().any(|one| one.is_of_same_instance(leaf))
        };
        let mut latest: Vec<&Leaf> = Vec::new();
        for leaf in &self.leaves {
            latest.retain(|earlier| !earlier.is_of_same_instance(leaf));
            latest.extend(Some(leaf).filter(|leaf| is_meant(leaf)));
        }
        let counts =
            |leaf: &&&Leaf| leaf.is_live(self.now) || (leaf.machine().is_some() && leaf.revoked.is_none());
        let services: BTreeSet<&str> =
            latest.iter().filter(counts).filter_map(|leaf| leaf.identity.service()).collect();
        if services.len() > 1 {
            let names: Vec<String> = services.iter().map(|service| format!("`{service}/{node}`")).collect();
            return Err(RemovalError::Refused(format!(
                "several services have a member with this name: name it as {}",
                names.join(" or ")
            )));
        }
        let identity = latest.iter().rfind(counts).or(latest.last()).map(|leaf| leaf.identity.clone());
        latest.retain(|leaf| Some(&leaf.identity) == identity.as_ref());
        Ok(latest)
    }

    /// The certificate that `member` has last presented.
    fn presented(&self, member: &Member) -> Option<&Leaf> {
        if self.view.own == Some(member.id) {
            let own = self.remover.authority.terms().machine?;
            return self.leaves.iter().rfind(|leaf| leaf.machine() == Some(own));
        }
        let serial: Serial = self.remover.members.certificate_of(member.id)?.serial.parse().ok()?;
        self.leaves.iter().find(|leaf| leaf.serial == serial)
    }

    fn runs(&self, member: &Member) -> bool {
        member.state.is_live() && self.view.member(member.id).is_some() && !self.view.is_revoked(member)
    }

    /// Those of `named` that run, and have presented no certificate here, are taken for this machine.
    fn presence(&self, machine: &Leaf, named: &[&Arc<Member>]) -> Presence {
        let is_its = |member: &&Arc<Member>| {
            self.presented(member).is_some_and(|leaf| leaf.is_of_same_instance(machine))
        };
        let own: Vec<&Arc<Member>> = members(&self.view).filter(is_its).collect();
        let unproved = named.iter().filter(|member| self.presented(member).is_none());
        if machine.revoked.is_none() && own.iter().chain(unproved).any(|member| self.runs(member)) {
            Presence::Running
        } else if own.is_empty() {
            Presence::Unseen
        } else {
            Presence::Down
        }
    }

    /// `None` if nobody can mean the machine of `leaf` any longer.
    fn predecessor(&self, leaf: &Leaf) -> Option<Predecessor> {
        if let Some(removal) = self.removal_of(leaf) {
            return removal.node.is_none().then_some(Predecessor::Removed(removal.at));
        }
        if leaf.machine().is_none() || leaf.is_disposable() {
            return leaf.is_live(self.now).then_some(Predecessor::Ending);
        }
        Some(Predecessor::Replaced(leaf.revoked.map_or(leaf.issued_at, |revocation| revocation.at)))
    }

    /// The same for a forgotten server.
    fn lost(&self, server: MachineId) -> Option<Predecessor> {
        if !self.record.machines.contains_key(&server) {
            return Some(Predecessor::Replaced(Stamp::default()));
        }
        let removal = self.record.removals.iter().rfind(|removal| removal.members.contains(&server.mark()));
        removal.map(|removal| Predecessor::Removed(removal.at))
    }

    fn removal_of(&self, leaf: &Leaf) -> Option<&Removal> {
        let names = leaf.identity.service().zip(leaf.node.as_ref());
        let is_its = |removal: &&Removal| {
            leaf.bearer().is_some_and(|bearer| removal.members.contains(&bearer))
                || (removal.at >= leaf.issued_at
                    && names.is_some_and(|(service, node)| removal.has_name(service, node.as_str())))
        };
        self.record.removals.iter().rfind(is_its).filter(|_| leaf.revoked.is_some())
    }

    /// The servers of the record that have the name `node`, and no certificate. None if `service` runs no servers.
    fn forgotten_servers(&self, service: Option<&str>, node: &str) -> Vec<MachineId> {
        let services = self.record.server_services();
        if service.is_some_and(|service| services.is_none_or(|all| !all.contains(service))) {
            return Vec::new();
        }
        let named = self.record.servers.iter().filter(|(_, server)| server.node == node).map(|(id, _)| *id);
        named.filter(|id| self.leaves.iter().all(|leaf| leaf.machine() != Some(*id))).collect()
    }
}

/// All members, also those of an earlier removal, which may have been interrupted.
pub(super) fn members(view: &MembershipView) -> impl Iterator<Item = &Arc<Member>> {
    view.members.iter().chain(&view.removed)
}
