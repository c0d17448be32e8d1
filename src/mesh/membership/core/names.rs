//! Which name a member has: the one in its certificate, whatever it announces (ADR 0090). Does not verify certificates.

use std::sync::Arc;

use super::{
    fact::{Facts, is_name},
    member_id::MemberId,
    view::{Member, MembershipView},
};
use outrigger_identity::{CertificateInfo, ca::MachineId};
use outrigger_types::CERTIFICATE_TAG;

/// The name that the built-in authority has given to a machine or a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certified {
    /// The name.
    pub node: Arc<str>,
    /// `None` for a pod.
    pub machine: Option<MachineId>,
}

impl Certified {
    /// `None` for a certificate from files or from an agent, which several members may share, and for a name that gossip
    /// cannot carry.
    pub fn of(certificate: &CertificateInfo) -> Option<Self> {
        let is_personal = certificate.machine.is_some() || certificate.disposable.is_some();
        let node = certificate.node.as_ref().filter(|node| is_personal && is_name(node.as_str()))?;
        Some(Self { node: node.as_str().into(), machine: certificate.machine })
    }
}

/// What speaks for a member that announces a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Title {
    /// Its certificate is no longer valid.
    Lapsed,
    /// Its certificate has another name.
    Borrowed,
    /// Its certificate has this name or none, or was not seen.
    Good,
}

impl Title {
    /// That of a member with these `facts`.
    pub fn of(facts: &Facts, certified: Option<&Certified>) -> Self {
        if facts.tags.get(CERTIFICATE_TAG).is_some() {
            Self::Lapsed
        } else if certified.is_some_and(|certified| certified.node != facts.node) {
            Self::Borrowed
        } else {
            Self::Good
        }
    }
}

/// Gives each member but `own` the name in its certificate.
///
/// Release 0.5 has certified the host name for all sidecars of a host. Until their renewal they keep the names that they
/// announce, unless those are certified for others.
pub(super) fn correct<'a>(
    members: &mut [Arc<Member>],
    own: MemberId,
    certified: impl Fn(MemberId) -> Option<&'a Certified>,
) {
    for at in 0..members.len() {
        let member = &members[at];
        let known = member.facts.as_ref().zip(certified(member.id)).filter(|_| member.id != own);
        let Some((facts, given)) = known.filter(|(facts, given)| facts.node != given.node) else { continue };
        let others = || {
            let all = members.iter().filter_map(|other| Some((other, certified(other.id)?)));
            all.filter(|(_, other)| other.machine != given.machine)
        };
        let is_shared = others().any(|(other, name)| other.state.is_live() && name.node == given.node);
        if !is_shared || others().any(|(_, name)| name.node == facts.node) {
            let facts = Some(Arc::new(Facts { node: Arc::clone(&given.node), ..Facts::clone(facts) }));
            members[at] = Arc::new(Member { facts, ..Member::clone(member) });
        }
    }
}

impl MembershipView {
    /// Counts a member as removed if it is revoked, and its name has gone to another. It may still have the gossip key.
    pub(crate) fn drop_succeeded(&mut self) {
        let name = |member: &Member| member.facts.as_ref().map(|facts| Arc::clone(&facts.node));
        let has_successor = |member: &&Arc<Member>| {
            self.members.iter().any(|other| {
                let is_later = other.state.is_live() || other.generation > member.generation;
                is_later && name(other) == name(member) && !self.is_revoked(other)
            })
        };
        let revoked = self.members.iter().filter(|one| self.is_revoked(one) && self.own != Some(one.id));
        let succeeded: Vec<MemberId> =
            revoked.filter(|one| one.facts.is_some()).filter(has_successor).map(|one| one.id).collect();
        self.removed.extend(self.members.extract_if(.., |member| succeeded.contains(&member.id)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{
        fact::tests::facts,
        view::{MemberState, Routable},
    };
    use outrigger_types::{Mono, Tags};

    fn member(id: usize, node: &str) -> Arc<Member> {
        Arc::new(Member {
            id: MemberId(id as u64),
            generation: 1,
            incarnation: 0,
            address: ([10, 0, 0, 1], 7946).into(),
            state: MemberState::Alive,
            since: Mono::ZERO,
            is_identified: true,
            is_confirmed: true,
            routable: Routable::Yes,
            facts: Some(Arc::new(facts(node))),
            accusers: Vec::new(),
            round_trip: None,
        })
    }

    fn certified(node: &str, machine: u8) -> Certified {
        Certified { node: node.into(), machine: format!("{machine:032x}").parse().ok() }
    }

    fn names(members: &[Arc<Member>]) -> Vec<String> {
        members.iter().map(|member| member.facts.as_ref().unwrap().node.to_string()).collect()
    }

    /// Each row has the announced name, the certified one, and the machine.
    fn shown(rows: &[(&str, &str, u8)]) -> Vec<String> {
        let given: Vec<_> = rows.iter().map(|(_, node, machine)| certified(node, *machine)).collect();
        let mut members: Vec<_> = rows.iter().enumerate().map(|(id, row)| member(id, row.0)).collect();
        correct(&mut members, MemberId(99), |id| given.get(id.0 as usize).filter(|one| !one.node.is_empty()));
        names(&members)
    }

    #[test]
    fn a_member_has_the_name_in_its_certificate_if_that_has_one() {
        assert_eq!(shown(&[("a", "a", 1), ("a", "b", 2), ("x", "c", 3), ("d", "", 4)]), ["a", "b", "c", "d"]);
    }

    #[test]
    fn sidecars_that_share_a_certified_host_name_keep_their_own_names_but_borrow_none() {
        let rows = [("web", "host", 1), ("shop", "host", 2), ("db", "host", 3), ("db", "db", 4)];
        assert_eq!(shown(&rows), ["web", "shop", "host", "db"]);
    }

    #[test]
    fn a_copy_of_a_machine_gets_no_name_of_its_own() {
        assert_eq!(shown(&[("a", "a", 1), ("x", "a", 1)]), ["a", "a"]);
    }

    #[test]
    fn a_valid_certificate_with_the_name_is_the_best_title() {
        let expired = Facts { tags: Tags::new([(CERTIFICATE_TAG.into(), "expired".into())]), ..facts("a") };
        let [own, other] = [certified("a", 1), certified("b", 2)];
        assert!(Title::of(&expired, Some(&own)) < Title::of(&facts("a"), Some(&other)));
        assert!(Title::of(&facts("a"), Some(&other)) < Title::of(&facts("a"), Some(&own)));
        assert_eq!(Title::of(&facts("a"), None), Title::of(&facts("a"), Some(&own)));
    }

    #[test]
    fn a_revoked_member_is_listed_only_until_another_has_its_name() {
        let members = ["a", "a", "b"].iter().enumerate().map(|(id, node)| member(id, node)).collect();
        let revoked = vec![MemberId(0), MemberId(2)];
        let mut view = MembershipView { members, revoked, ..MembershipView::default() };
        view.drop_succeeded();
        assert_eq!((names(&view.members), view.removed[0].id), (vec!["a".into(), "b".into()], MemberId(0)));
    }
}
