//! Finds the machine that a name stands for, and says what its removal means. The records of the certificate authority
//! decide, because the machine itself can gossip any name.

use std::{collections::BTreeSet, sync::Arc};

use super::{RemovalError, Remover};
use crate::replica::with_authority;
use outrigger_identity::ca::{Authority, Leaf, MachineId, NodeName, Presented, Serial, Stamp};
use outrigger_membership::{Handle, Member, MemberId, MemberState, MembershipView};
use outrigger_rt::clock;
use outrigger_store::{Level, Readable as _, Replica, SERVICES_PREFIX, Store};
use outrigger_store_core::key::Key;
use outrigger_trust::core::record::Record;
use outrigger_types::counted;

/// The machine to remove.
pub(super) struct Target {
    pub(super) node: String,
    pub(super) service: String,
    /// One of its certificates; `None` if all have expired long ago.
    pub(super) certificate: Option<Leaf>,
    /// Its certificates of which the authority has no record, as after a restore.
    pub(super) unrecorded: Vec<Leaf>,
    /// Its IDs in the record of trust, if it is a server whose certificates are forgotten. A server can return after any time.
    pub(super) servers: Vec<MachineId>,
    /// The members that have its name, and are not known to be another machine.
    named: Vec<MemberId>,
    /// The live member whose certificate it has, if it is a copy under another name.
    original: Option<String>,
    /// IDs of its replicas of the store.
    pub(super) replicas: Vec<String>,
    /// Whether it may have the key of the certificate authority.
    pub(super) is_server: bool,
}

impl Target {
    /// `name` is `NODE` or `SERVICE/NODE`. If `is_forced`, the second form also names a machine that nobody here knows.
    pub(super) async fn find(name: &str, is_forced: bool, remover: &Remover) -> Result<Self, RemovalError> {
        let (wanted, node) =
            name.split_once('/').map_or((None, name), |(service, node)| (Some(service), node));
        let is_wanted = |service: &str| wanted.is_none_or(|wanted| wanted == service);
        let mut leaves = with_authority(&remover.authority, Authority::leaves).await?;
        let view = remover.members.view();
        let mut unrecorded = unrecorded(&leaves, &view, &remover.members);
        leaves.extend(unrecorded.iter().cloned());
        let presented = |member: &Member| {
            let serial: Serial = remover.members.certificate_of(member.id)?.serial.parse().ok()?;
            leaves.iter().find(|leaf| leaf.serial == serial)
        };
        let has_name = |member: &&Arc<Member>| {
            member.facts.as_ref().is_some_and(|facts| *facts.node == *node && is_wanted(&facts.service))
        };
        let mut named: Vec<&Arc<Member>> = known(&view).filter(has_name).collect();
        let has_node = |leaf: &&Leaf| {
            leaf.node.as_ref().is_some_and(|own| own.as_str() == node)
                && leaf.identity.service().is_some_and(is_wanted)
        };
        let holders = leaves.iter().filter(has_node).collect();
        let claimants = named.iter().filter_map(|member| presented(member)).collect();
        let own = meant(holders, claimants, node, wanted.is_some())?;
        let certificate = only_instance(&own)?.cloned();
        let is_its = |leaf: &Leaf| certificate.as_ref().is_some_and(|own| own.is_of_same_instance(leaf));
        unrecorded.retain(is_its);
        named.retain(|member| presented(member).is_none_or(is_its));
        named.extend(known(&view).filter(|member| presented(member).is_some_and(is_its)));
        check_removable(node, &named, certificate.is_some(), &view)?;
        let replicas = replicas(node, &named, &view, remover);
        let facts = || named.iter().filter_map(|member| member.facts.as_ref());
        let service = certificate
            .as_ref()
            .and_then(|leaf| leaf.identity.service())
            .or(facts().next().map(|facts| &*facts.service));
        let held = remover.signer.trust().held();
        // A member that has taken the name of a forgotten server is removed first, and alone.
        let holder = service.filter(|_| certificate.as_ref().is_some_and(|leaf| leaf.revoked.is_none()));
        let servers = forgotten_servers(held.record(), holder.or(wanted), node, &leaves);
        let was_server = !replicas.is_empty() || !servers.is_empty();
        let is_name = |service: &&str| {
            remover.authority.trust_domain().service(service).is_ok() && node.parse::<NodeName>().is_ok()
        };
        let absent =
            remover.absent.iter().find(|machine| machine.node == node && is_wanted(&machine.service));
        let service = service
            .or(absent.map(|machine| &*machine.service))
            .or_else(|| was_server.then(|| wanted.unwrap_or_else(|| only_server_service(held.record()))))
            .or(wanted.filter(|service| is_forced && is_name(service)))
            .ok_or_else(|| RemovalError::Unknown(name.to_owned()))?
            .to_owned();
        // A member may claim to be a server, so its service must have one, too.
        let may_be_server =
            named.is_empty() || facts().any(|facts| facts.store.is_some_and(|role| role.is_server));
        let is_server = was_server || (may_be_server && has_servers(&service, &view, remover).await);
        let original = original(certificate.as_ref(), &named).filter(|holder| holder != node);
        let named = named.iter().map(|member| member.id).collect();
        Ok(Self {
            node: node.to_owned(),
            service,
            certificate,
            unrecorded,
            servers,
            named,
            original,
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

    /// The name in its certificates.
    pub(super) fn certified_name(&self) -> Option<NodeName> {
        self.certificate.as_ref().map_or_else(|| self.node.parse().ok(), |leaf| leaf.node.clone())
    }

    /// What a removal would do.
    pub(super) fn plan(&self) -> Vec<String> {
        let replica = (!self.replicas.is_empty()).then_some("remove its replica from the store");
        let is_known = self.certificate.is_some() || !self.servers.is_empty();
        let ban = if is_known {
            "ban the machine, and revoke its certificates"
        } else {
            "renew no certificate with its name"
        };
        let steps =
            replica.into_iter().chain([ban, "have all members forget it, and replace the gossip key"]);
        steps.map(str::to_owned).collect()
    }

    /// What the operator must confirm. Refuses a removal that would end the quorum.
    pub(super) fn warnings(&self, remover: &Remover) -> Result<Vec<String>, RemovalError> {
        let shared = self.original.iter().map(|original| {
            format!(
                "It has the certificate of `{original}`, which is running. `{original}` is removed as well, and then needs a new \
                 invitation."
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

/// What the certificates of members say, as far as `leaves` lacks them.
fn unrecorded(leaves: &[Leaf], view: &MembershipView, members: &Handle) -> Vec<Leaf> {
    let serials: BTreeSet<Serial> = leaves.iter().map(|leaf| leaf.serial).collect();
    let shown = known(view).filter_map(|member| {
        let mut leaf = Presented::of(members.certificate_of(member.id).as_ref()?)?.to_leaf();
        // A member that borrows a name is removed together with the owner of that name.
        let gossiped = || member.facts.as_ref()?.node.parse().ok();
        leaf.node = leaf.node.or_else(gossiped);
        Some(leaf)
    });
    shown.filter(|leaf| !serials.contains(&leaf.serial)).collect()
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

/// The servers of `record` that have the name `node`, and none of `leaves`. None if `service` runs no servers.
fn forgotten_servers(record: &Record, service: Option<&str>, node: &str, leaves: &[Leaf]) -> Vec<MachineId> {
    if service.is_some_and(|service| record.server_services().is_none_or(|all| !all.contains(service))) {
        return Vec::new();
    }
    let named = record.servers.iter().filter(|(_, server)| server.node == node).map(|(machine, _)| *machine);
    named.filter(|machine| leaves.iter().all(|leaf| leaf.machine() != Some(*machine))).collect()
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

/// The name in `certificate`, if one of `members` is live and has that name.
fn original(certificate: Option<&Leaf>, members: &[&Arc<Member>]) -> Option<String> {
    let holder = certificate?.node.as_ref()?.as_str();
    let mut live =
        members.iter().filter(|member| member.state.is_live()).filter_map(|member| member.facts.as_ref());
    live.any(|facts| *facts.node == *holder).then(|| holder.to_owned())
}

/// All members, also those of an earlier removal, which may have been interrupted.
fn known(view: &MembershipView) -> impl Iterator<Item = &Arc<Member>> {
    view.members.iter().chain(&view.removed)
}

/// Chooses between the certificates of the `holders` of a name, and those of the `claimants` that gossip it. They differ if
/// `mesh.node` is not `mtls.ca.node`, and anybody can set that. A name that `is_qualified` by its service means the holder.
fn meant<'a>(
    holders: Vec<&'a Leaf>,
    mut claimants: Vec<&'a Leaf>,
    node: &str,
    is_qualified: bool,
) -> Result<Vec<&'a Leaf>, RemovalError> {
    let now = Stamp::from(clock::wall());
    claimants.retain(|leaf| {
        holders.is_empty() || (leaf.is_live(now) && !holders.iter().any(|one| one.is_of_same_instance(leaf)))
    });
    let is_held = holders.iter().any(|leaf| leaf.is_live(now));
    let mut names: BTreeSet<String> =
        claimants.iter().filter(|leaf| leaf.is_live(now)).filter_map(|leaf| full_name(leaf)).collect();
    if claimants.is_empty() || (is_held && is_qualified) {
        return Ok(holders);
    }
    if !is_held && names.len() <= 1 {
        return Ok(claimants);
    }
    names.extend(holders.iter().filter(|leaf| leaf.is_live(now)).filter_map(|leaf| full_name(leaf)));
    Err(RemovalError::Refused(format!(
        "a member calls itself `{node}`, but has the certificate of another name: name the machine as its certificate does, {}",
        names.into_iter().collect::<Vec<_>>().join(" or ")
    )))
}

fn full_name(leaf: &Leaf) -> Option<String> {
    Some(format!("`{}/{}`", leaf.identity.service()?, leaf.node.as_ref()?))
}

/// Returns the latest of `leaves`, unless several services have valid ones.
fn only_instance<'a>(leaves: &[&'a Leaf]) -> Result<Option<&'a Leaf>, RemovalError> {
    let now = Stamp::from(clock::wall());
    let may_return = |leaf: &Leaf| leaf.machine().is_some() && leaf.revoked.is_none();
    let live = || leaves.iter().filter(|leaf| leaf.is_live(now) || may_return(leaf));
    let names: BTreeSet<String> = live().filter_map(|leaf| full_name(leaf)).collect();
    if names.len() > 1 {
        let names = names.into_iter().collect::<Vec<_>>().join(" or ");
        return Err(RemovalError::Refused(format!(
            "several services have a member with this name: name it as {names}"
        )));
    }
    Ok(live().next_back().or(leaves.last()).copied())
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
