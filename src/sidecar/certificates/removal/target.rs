//! The machine that is removed, and what its removal means. `namesakes` finds it.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    RemovalError, Remover,
    namesakes::{Chosen, Known, members as known},
    scope::Scope,
};
use crate::replica::with_authority;
use outrigger_identity::ca::{Authority, Leaf, MachineId, NodeName, Stamp};
use outrigger_membership::{Handle, Member, MemberId, MemberState, MembershipView};
use outrigger_rt::clock;
use outrigger_store::{Level, Readable as _, Replica, SERVICES_PREFIX, Store};
use outrigger_store_core::key::Key;
use outrigger_trust::core::record::{Record, Removal};
use outrigger_types::counted;

/// The machine to remove, with those that had its name before.
pub(super) struct Target {
    pub(super) node: String,
    pub(super) service: String,
    pub(super) scope: Scope,
    /// A certificate of each; none if all have expired long ago.
    pub(super) certificates: Vec<Leaf>,
    /// Its certificates of which the authority has no record, as after a restore.
    pub(super) unrecorded: Vec<Leaf>,
    /// Its IDs in the record of trust, if it is a server whose certificates are forgotten.
    pub(super) servers: Vec<MachineId>,
    named: Vec<MemberId>,
    /// The live members with other names that have its certificate.
    sharing: BTreeSet<String>,
    /// IDs of its replicas of the store.
    pub(super) replicas: Vec<String>,
    /// Whether it may have the key of the certificate authority.
    pub(super) is_server: bool,
}

impl Target {
    /// `name` is `NODE` or `SERVICE/NODE`, perhaps with a [`Scope`]. If `is_forced`, the second form also names a machine that
    /// nobody here knows.
    pub(super) async fn find(name: &str, is_forced: bool, remover: &Remover) -> Result<Self, RemovalError> {
        let (node, scope) = Scope::split(name);
        let (wanted, node) =
            node.split_once('/').map_or((None, node), |(service, node)| (Some(service), node));
        let leaves = with_authority(&remover.authority, Authority::leaves).await?;
        let held = remover.signer.trust().held();
        let all = Known::new(leaves, held.record(), remover, clock::wall().into());
        let Chosen { scope, certificates, servers, members } = all.choose(wanted, node, scope)?;
        if scope == Scope::Earlier && certificates.is_empty() && servers.is_empty() {
            return Err(RemovalError::Refused(format!("no earlier machine with the name `{node}` is known")));
        }
        check_removable(node, &members, !certificates.is_empty(), &all.view)?;
        let replicas = replicas(node, &members, &all.view, remover);
        let is_recorded =
            |leaf: &Leaf| leaf.machine().is_some_and(|id| held.record().servers.contains_key(&id));
        let was_server = !replicas.is_empty() || !servers.is_empty() || certificates.iter().any(is_recorded);
        let is_name = |service: &&str| {
            remover.authority.trust_domain().service(service).is_ok() && node.parse::<NodeName>().is_ok()
        };
        let facts = || members.iter().filter_map(|member| member.facts.as_ref());
        let absent = remover.absent.iter().filter(|machine| machine.node == node);
        let service = (certificates.last().and_then(|leaf| leaf.identity.service()))
            .or(facts().next().map(|facts| &*facts.service))
            .or(absent
                .map(|machine| &*machine.service)
                .find(|one| wanted.is_none_or(|wanted| wanted == *one)))
            .or_else(|| was_server.then(|| wanted.unwrap_or_else(|| only_server_service(held.record()))))
            .or(wanted.filter(|service| is_forced && is_name(service)))
            .ok_or_else(|| RemovalError::Unknown(name.to_owned()))?
            .to_owned();
        // A member may claim to be a server, so its service must have one, too.
        let may_be_server =
            members.is_empty() || facts().any(|facts| facts.store.is_some_and(|role| role.is_server));
        let machines: BTreeSet<MachineId> = certificates.iter().filter_map(Leaf::machine).collect();
        let is_server = match &held.record().store_servers {
            Some(listed) if !machines.is_empty() => was_server || !listed.machines.is_disjoint(&machines),
            Some(_) | None => {
                was_server || (may_be_server && has_servers(&service, &all.view, remover).await)
            }
        };
        let is_its = |leaf: &&Leaf| certificates.iter().any(|own| own.is_of_same_instance(leaf));
        let live = members.iter().filter(|member| member.state.is_live());
        let mut sharing: BTreeSet<_> =
            live.filter_map(|one| Some(one.facts.as_ref()?.node.to_string())).collect();
        // One member that is named as in its certificate shares nothing.
        if !sharing.remove(node) && sharing.len() == 1 {
            sharing.clear();
        }
        Ok(Self {
            node: node.to_owned(),
            service,
            scope,
            unrecorded: all.unrecorded.iter().filter(is_its).cloned().collect(),
            named: members.iter().map(|member| member.id).collect(),
            certificates,
            servers,
            sharing,
            replicas,
            is_server,
        })
    }

    /// The IDs under which it takes part in the gossip, by its name and by its certificates.
    pub(super) fn members(&self, members: &Handle, leaves: &[Leaf]) -> Vec<MemberId> {
        let serials: BTreeSet<String> = leaves.iter().map(|leaf| leaf.serial.to_string()).collect();
        let machines: BTreeSet<MachineId> = leaves.iter().filter_map(Leaf::machine).collect();
        let has_certificate = |id: &MemberId| {
            members.certificate_of(*id).is_some_and(|certificate| {
                serials.contains(&certificate.serial)
                    || certificate.machine.is_some_and(|id| machines.contains(&id))
            })
        };
        let view = members.view();
        let ids: BTreeSet<MemberId> =
            known(&view).map(|member| member.id).filter(has_certificate).chain(self.named.clone()).collect();
        ids.into_iter().collect()
    }

    /// What the record of trust says about its removal. `members` are its IDs in the gossip.
    pub(super) fn removal(&self, members: &[MemberId], at: Stamp) -> Removal {
        let mut members: BTreeSet<u64> = members.iter().map(|member| member.0).collect();
        let node = match self.scope {
            Scope::All => {
                self.certificates.last().and_then(|leaf| leaf.node.clone()).or(self.node.parse().ok())
            }
            Scope::Earlier => {
                members.extend(self.certificates.iter().filter_map(Leaf::bearer));
                members.extend(self.servers.iter().map(|server| server.mark()));
                None
            }
        };
        Removal { at, service: self.service.clone(), node, members }
    }

    /// Says that the present holder of the name is not removed, if it is not.
    pub(super) fn spared(&self) -> Option<String> {
        let node = &self.node;
        (self.scope == Scope::Earlier).then(|| {
            format!(
                "this is the earlier machine of that name. The one that has replaced it stays a member; to remove that one, \
                 name it `{node}@all`"
            )
        })
    }

    /// What a removal would do.
    pub(super) fn plan(&self) -> Vec<String> {
        let replica = (!self.replicas.is_empty()).then_some("remove its replica from the store");
        let is_known = !self.certificates.is_empty() || !self.servers.is_empty();
        let ban = if is_known {
            "ban the machine, and revoke its certificates"
        } else {
            "renew no certificate with its name"
        };
        let steps =
            replica.into_iter().chain([ban, "have all members forget it, and replace the gossip key"]);
        self.spared().into_iter().chain(steps.map(str::to_owned)).collect()
    }

    /// What the operator must confirm. Refuses a removal that would end the quorum.
    pub(super) fn warnings(&self, remover: &Remover) -> Result<Vec<String>, RemovalError> {
        let shared = self.sharing.iter().map(|other| {
            format!(
                "`{other}` runs with its certificate. `{other}` is removed as well, and then needs a new one."
            )
        });
        if !self.is_server {
            return Ok(shared.collect());
        }
        let status = remover.store.as_ref().and_then(Store::status).unwrap_or_default();
        let view = remover.members.view();
        let others: Vec<&Replica> =
            status.voters.iter().filter(|voter| !self.replicas.contains(&voter.id)).collect();
        let (voters, running) =
            (others.len(), others.iter().filter(|voter| is_running(voter, &view)).count());
        let quorum = if voters == status.voters.len() {
            "It is no voter of the store, so the quorum stays as it is.".to_owned()
        } else if running <= voters / 2 {
            return Err(loses_quorum(running, voters));
        } else if running > voters / 2 + 1 || !status.standbys.is_empty() {
            format!("The store keeps {}, and can still lose one more.", counted(voters, "voter"))
        } else {
            format!(
                "The store keeps {}, and stops if one more fails. Add a server with `outrigger invite --server`.",
                counted(voters, "voter")
            )
        };
        let authority = "It has the key of the certificate authority, and can sign a certificate for any service. Rotate the \
                         root with `outrigger ca rotate` afterwards, and then take a new backup. If somebody else has the machine or its disk, that is not \
                         enough: found a new mesh.";
        Ok(shared.chain([quorum, authority.to_owned()]).collect())
    }

    /// What the machine still knows after its removal.
    pub(super) async fn knowledge(&self, remover: &Remover) -> Result<Vec<String>, RemovalError> {
        let mut known = vec![
            "the names and addresses of the members, and the routes, rules and keys of the store as they were until now".to_owned(),
            "the requests that it has handled, and the operator token if that was ever stored or used there".to_owned(),
        ];
        if self.is_server {
            known.push("the key of the certificate authority, and all data of the store".to_owned());
        }
        let now = Stamp::from(clock::wall());
        let tokens = with_authority(&remover.authority, Authority::tokens).await?;
        let usable = tokens
            .iter()
            .filter(|token| token.is_usable(now) && token.identity.service() == Some(&self.service));
        let ids: Vec<String> = usable.map(|token| token.id.to_string()).collect();
        if !ids.is_empty() {
            known.push(format!(
                "perhaps an invitation for `{}`, with which it could join under another name. If it had one of these, end it \
                 with `outrigger invite --revoke ID`: {}",
                self.service,
                ids.join(", ")
            ));
        }
        Ok(known)
    }
}

/// Refuses this server itself, and members whose certificates it cannot revoke.
fn check_removable(
    node: &str,
    named: &[&Arc<Member>],
    has_certificate: bool,
    view: &MembershipView,
) -> Result<(), RemovalError> {
    if named.iter().any(|member| view.own == Some(member.id)) {
        return Err(RemovalError::Refused(format!(
            "`{node}` is this server: run the command on another one"
        )));
    }
    let is_unrevocable =
        |member: &&Arc<Member>| member.state.is_live() && member.is_identified && !view.is_revoked(member);
    if !has_certificate && named.iter().any(is_unrevocable) {
        return Err(RemovalError::Refused(format!(
            "`{node}` has a certificate that this authority has not issued"
        )));
    }
    Ok(())
}

/// The IDs of the replicas of the store that belong to `members`, or have the name `node` and no member.
fn replicas(node: &str, members: &[&Arc<Member>], view: &MembershipView, remover: &Remover) -> Vec<String> {
    let status = remover.store.as_ref().and_then(Store::status).unwrap_or_default();
    let is_meant = |replica: &&Replica| {
        members.iter().any(|member| member.id.to_string() == replica.id)
            || (replica.node == node && known(view).all(|member| member.id.to_string() != replica.id))
    };
    status.voters.iter().chain(&status.standbys).filter(is_meant).map(|replica| replica.id.clone()).collect()
}

/// Empty if several services run servers.
fn only_server_service(record: &Record) -> &str {
    record.server_services().filter(|all| all.len() == 1).and_then(BTreeSet::first).map_or("", String::as_str)
}

/// The refusal to remove a voter without which only `running` of `voters` would be left.
pub(super) fn loses_quorum(running: usize, voters: usize) -> RemovalError {
    RemovalError::Refused(format!(
        "the store would lose its quorum, since only {running} of the {voters} other voters respond: first start or remove \
         those that do not (`outrigger raft members`)"
    ))
}

/// Whether a voter of the store is alive, and its certificate valid.
pub(crate) fn is_running(voter: &Replica, view: &MembershipView) -> bool {
    let member = view.members.iter().find(|member| member.id.to_string() == voter.id);
    member.is_some_and(|member| member.state == MemberState::Alive && !view.is_revoked(member))
}

/// Whether instances of `service` are or were servers with a replica of the authority. In doubt they were.
async fn has_servers(service: &str, view: &MembershipView, remover: &Remover) -> bool {
    let own = view.own.and_then(|id| view.member(id)).and_then(|own| own.facts.as_ref());
    if own.is_some_and(|own| *own.service == *service) {
        return true;
    }
    let (Some(store), Ok(key)) = (&remover.store, Key::new(&format!("{SERVICES_PREFIX}{service}"))) else {
        return false;
    };
    !matches!(store.get(&key, Level::Eventual).await, Ok(None))
}
