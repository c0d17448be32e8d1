//! The mesh as one member sees it, from which `directory` creates endpoints; also for display.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};

pub use super::member_id::MemberId;
use super::{
    addresses::{Hold, Holding, Whereabouts},
    fact::Facts,
    needs::Needs,
};
use outrigger_types::{CERTIFICATE_TAG, Mono, text_enum};

text_enum! {
    /// State of a member. Its name is for display and for metric labels.
    #[derive(PartialOrd, Ord, Hash)]
    pub enum MemberState {
        /// It responds to probes.
        Alive = "alive",
        /// It did not respond to a probe and has some time to refute the suspicion.
        Suspect = "suspect",
        /// It did not respond and did not refute the suspicion.
        Dead = "dead",
        /// It has announced that it leaves.
        Left = "left",
    }
}

impl MemberState {
    /// Whether the member takes part in the mesh, as far as known.
    pub const fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

/// Whether a member can get requests, the most suitable first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Routable {
    /// Without restrictions.
    Yes,
    /// Fewer than others: it is suspected, or often returns from the dead.
    Reduced,
    /// Only if its service has no other endpoint: it is draining, or most members were lost at once, so that this node
    /// is probably cut off.
    LastResort,
    /// None: it accepts none, is gone, or has not proved its identity.
    No,
}

/// A member.
#[derive(Clone, Debug, PartialEq)]
pub struct Member {
    /// Its ID.
    pub id: MemberId,
    /// Its generation; increases with each start.
    pub generation: u64,
    /// Its incarnation: the number of suspicions that it has refuted in this generation.
    pub incarnation: u32,
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its state.
    pub state: MemberState,
    /// Time of the last state change.
    pub since: Mono,
    /// Whether it has proved its service on a direct connection. Always true without mTLS.
    pub is_identified: bool,
    /// Whether it has also proved its current endpoint there. Always true without mTLS.
    pub is_confirmed: bool,
    /// Whether it can get requests.
    pub routable: Routable,
    /// Its facts; `None` until they are received.
    pub facts: Option<Arc<Facts>>,
    /// Members that currently suspect it.
    pub accusers: Vec<MemberId>,
    /// Round-trip time of the last probe; `None` if this node has not probed it.
    pub round_trip: Option<Duration>,
}

impl Member {
    /// All IP addresses that it announces, perhaps more than once.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let further = self
            .facts
            .iter()
            .flat_map(|facts| facts.further_addresses().chain(facts.endpoint.map(|endpoint| endpoint.ip())));
        further.chain([self.address.ip()])
    }
}

/// How far a node has come with joining its mesh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JoinState {
    /// The first attempt is under way.
    #[default]
    Trying,
    /// No seed has responded.
    Unanswered,
    /// A seed rejects it.
    Rejected,
    /// It is alone, and others will come to it: it has no seeds, or is one of them.
    First,
    /// It has exchanged its state with another member. Final, unless it gets a new address while it is alone.
    Joined,
}

/// The kind of problem that keeps a node from joining its mesh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinObstacle {
    /// None of the others, or no problem.
    #[default]
    Other,
    /// Every seed accepts no connection, or was removed or revoked.
    SeedsAbsent,
    /// A member says that the gossip key of this node was replaced.
    KeyReplaced,
}

/// Members that are lost within this time count as lost at once.
pub(super) const MASS_LOSS_WINDOW: Duration = Duration::from_secs(20);

/// All known members, including this node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MembershipView {
    /// Increases with each change, except that of a round-trip time.
    pub revision: u64,
    /// The ID of this node.
    pub own: Option<MemberId>,
    /// Sorted by ID.
    pub members: Vec<Arc<Member>>,
    /// Members that have proved their service, but only on connections with another IP address than their gossip address
    /// has. Sorted; empty without mTLS.
    pub unlocated: Vec<MemberId>,
    /// Whom this node follows; `None` for all members.
    pub needs: Option<Arc<Needs>>,
    /// Members whose last identity check has failed, sorted.
    pub failed_checks: Vec<MemberId>,
    /// The addresses of members that use mutual TLS, also of this node and of strict members that are away.
    pub addresses: Vec<Arc<Holding>>,
    /// Live members that may call the service of this node, sorted.
    pub callers: Vec<MemberId>,
    /// Members whose answer to the last probe came only through another member, sorted.
    pub relayed: Vec<MemberId>,
    /// Local health score of this node: 0 is healthy, at most 7. Scales the intervals and timeouts of its probes,
    /// and so delays its suspicions.
    pub health_score: u8,
    /// Most members were lost at once, and it does not reach most servers, so this node is probably cut off.
    pub is_isolated: bool,
    /// Probes have failed, and no packet has arrived during the last few.
    pub hears_nobody: bool,
    /// Reason why this node cannot join its mesh, while that is the case.
    pub join_problem: Option<Arc<str>>,
    /// The kind of `join_problem`.
    pub join_obstacle: JoinObstacle,
    /// Why this node lacks the gossip key, while no member hands it over. It may still gossip with others that have the old one.
    pub stranding: Option<Arc<str>>,
    /// Addresses that this node announces or listens at, and that its machine has had but has no longer.
    pub gone_addresses: Vec<IpAddr>,
    /// Whether this node has joined.
    pub join_state: JoinState,
    /// Members whose listeners stay open while they restart, as they were before.
    pub restarting: Vec<Arc<Member>>,
    /// Members that have not themselves answered the last probe of this node, sorted.
    pub unanswered: Vec<MemberId>,
    /// Members that the operator has removed. They are not among `members`.
    pub removed: Vec<Arc<Member>>,
    /// Members that have presented a revoked certificate.
    pub revoked: Vec<MemberId>,
    /// Whether its machine is banned, or it no longer hears the other members, and they say that its certificate is revoked.
    pub is_shut_out: bool,
    /// Addresses of other processes that were started with a copy of this node's data directory.
    pub copies: Vec<SocketAddr>,
    /// Other live members that have presented the certificate that this node had at that time, or one of its machine.
    pub same_certificate: Vec<MemberId>,
    /// If this process is such a copy, the address of the original. It then takes no part in the mesh.
    pub original: Option<SocketAddr>,
}

impl MembershipView {
    /// Why the other members do not let this node take part, if they do not.
    pub fn exclusion(&self) -> Option<String> {
        if let Some(original) = self.original {
            return Some(format!(
                "this sidecar is a copy of the member at {original}, and takes no part in the mesh"
            ));
        }
        if self.is_shut_out {
            return Some(
                "the certificate of this sidecar is revoked: it was probably removed from the mesh"
                    .to_owned(),
            );
        }
        let problem = self.join_problem.as_ref().filter(|_| self.join_state == JoinState::Rejected);
        let problem = self.stranding.as_ref().or(problem)?;
        Some(format!("this sidecar cannot join its mesh: {problem}"))
    }

    /// Whether all is the same as in `other`, except for round-trip times. Those always change, and are only displayed.
    pub(crate) fn differs_only_in_round_trips(&self, other: &Self) -> bool {
        let is_same = |(one, other): (&Arc<Member>, &Arc<Member>)| {
            one == other || **one == Member { round_trip: one.round_trip, ..Member::clone(other) }
        };
        // In a large mesh, first packets of members keep arriving for minutes. They change nothing for a call.
        let has_same_effect = |(one, other): (&Arc<Holding>, &Arc<Holding>)| {
            let are_pending = one.hold.is_pending() && other.hold.is_pending();
            one == other || (are_pending && **one == Holding { hold: one.hold, ..Holding::clone(other) })
        };
        self.members.len() == other.members.len()
            && self.addresses.len() == other.addresses.len()
            && self.addresses.iter().zip(&other.addresses).all(has_same_effect)
            && self.members.iter().zip(&other.members).all(is_same)
            && self.without_members() == other.without_members()
    }

    fn without_members(&self) -> Self {
        Self {
            members: Vec::new(),
            unlocated: self.unlocated.clone(),
            needs: self.needs.clone(),
            failed_checks: self.failed_checks.clone(),
            addresses: Vec::new(),
            callers: self.callers.clone(),
            relayed: self.relayed.clone(),
            gone_addresses: self.gone_addresses.clone(),
            join_problem: self.join_problem.clone(),
            stranding: self.stranding.clone(),
            restarting: self.restarting.clone(),
            unanswered: self.unanswered.clone(),
            removed: self.removed.clone(),
            revoked: self.revoked.clone(),
            copies: self.copies.clone(),
            same_certificate: self.same_certificate.clone(),
            ..*self
        }
    }

    /// Sets [`Self::addresses`] to that of this node, and those of `all` whose members are strict or have an open listener. They must be
    /// sorted by member.
    pub fn hold_addresses<'a>(&mut self, all: impl Iterator<Item = &'a Arc<Holding>>) {
        let listens = |member: &Arc<Member>, holding: &Holding| {
            let has_endpoint = member.facts.as_ref().is_some_and(|facts| facts.endpoint.is_some());
            member.address.ip() == holding.address.ip()
                && (member.routable != Routable::No || (has_endpoint && member.state.is_live()))
        };
        let mut members = self.members.iter().peekable();
        let counts = |holding: &&Arc<Holding>| {
            while members.next_if(|member| member.id < holding.member).is_some() {}
            let mut known = members.peek().copied().into_iter().chain(&self.restarting);
            known.any(|one| one.id == holding.member && listens(one, holding)) || holding.is_kept()
        };
        let own = self.own.and_then(|id| self.member(id)).and_then(|own| {
            let facts = own.facts.clone().filter(|facts| facts.secured && facts.endpoint.is_some())?;
            let Member { id: member, generation, address, .. } = **own;
            let (endpoint, hold, whereabouts) = (facts.endpoint, Hold::Proved, Whereabouts::Here);
            Some(Arc::new(Holding { member, generation, address, facts, endpoint, hold, whereabouts }))
        });
        self.addresses = all.filter(counts).cloned().chain(own).collect();
    }

    /// Whether most members were lost, or several are being lost.
    pub(crate) fn misses_several(&self, now: Mono) -> bool {
        let mut missed = self.members.iter().filter(|member| match member.state {
            MemberState::Alive => self.unanswered.binary_search(&member.id).is_ok(),
            MemberState::Suspect => true,
            MemberState::Dead => now.since(member.since) <= MASS_LOSS_WINDOW,
            MemberState::Left => false,
        });
        self.is_isolated || missed.nth(1).is_some()
    }

    /// The member with this ID.
    pub fn member(&self, id: MemberId) -> Option<&Arc<Member>> {
        self.members.binary_search_by_key(&id, |member| member.id).ok().map(|index| &self.members[index])
    }

    /// The current gossip address of this node; `None` until it gossips.
    pub fn own_address(&self) -> Option<SocketAddr> {
        Some(self.member(self.own?)?.address)
    }

    /// Whether `member` was met at `ip`. Any other address that it announces is only a claim, and may be that of another
    /// machine.
    pub fn is_at(&self, member: &Member, ip: IpAddr) -> bool {
        member.is_identified && member.address.ip() == ip && self.unlocated.binary_search(&member.id).is_err()
    }

    /// Whether this node is a server.
    pub fn is_server(&self) -> bool {
        self.own.and_then(|own| self.member(own)?.facts.as_ref()).is_some_and(|facts| facts.is_server())
    }

    /// Whether this node proves the identity of `member` by itself, and checks what gossip says about it.
    pub fn follows(&self, member: &Member) -> bool {
        let known = self.needs.as_ref().zip(member.facts.as_ref());
        known.is_none_or(|(needs, facts)| needs.includes(member.id, facts))
    }

    /// Whether `member` is not proved, but nothing says that a check would fail now.
    pub fn is_unchecked(&self, member: &Member) -> bool {
        let has_failed = self.failed_checks.binary_search(&member.id).is_ok() && self.follows(member);
        member.state.is_live() && !member.is_confirmed && !has_failed
    }

    /// Whether `member` is [unchecked](Self::is_unchecked), and may offer an endpoint.
    pub fn is_unchecked_instance(&self, member: &Member) -> bool {
        self.is_unchecked(member) && member.facts.as_ref().is_none_or(|facts| facts.endpoint.is_some())
    }

    /// Whether checks are under way that may bring endpoints.
    pub fn awaits_proofs(&self) -> bool {
        self.members.iter().any(|member| self.is_unchecked_instance(member) && self.follows(member))
    }

    /// Number of members in `state`.
    pub fn count(&self, state: MemberState) -> usize {
        self.members.iter().filter(|member| member.state == state).count()
    }

    /// Whether `member` has presented a revoked certificate, or says that it has one.
    pub fn is_revoked(&self, member: &Member) -> bool {
        self.revoked.contains(&member.id)
            || member.facts.as_ref().is_some_and(|facts| facts.tags.get(CERTIFICATE_TAG) == Some("revoked"))
    }

    /// Whether `member` has ended, and a live or later one has its node name, as after the loss of a data directory.
    pub fn is_replaced(&self, member: &Member) -> bool {
        let Some(facts) = member.facts.as_ref().filter(|_| !member.state.is_live()) else { return false };
        self.members.iter().any(|other| {
            (other.state.is_live() || other.generation > member.generation)
                && other.facts.as_ref().is_some_and(|other| other.node == facts.node)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AppProtocol, Health};

    fn member(node: &str, generation: u64, state: MemberState) -> Arc<Member> {
        let facts = Facts {
            node: node.into(),
            service: "api".into(),
            endpoint: None,
            speaks: AppProtocol::Auto,
            secured: true,
            weight: 1,
            tags: outrigger_types::Tags::default(),
            health: Health::Healthy,
            store: None,
            is_draining: false,
            load: 0,
            version: "0.2.0".into(),
            keys: Vec::new(),
        };
        Arc::new(Member {
            id: MemberId(generation),
            generation,
            incarnation: 0,
            address: ([10, 0, 0, 1], 7946).into(),
            state,
            since: Mono::from_nanos(0),
            is_identified: true,
            is_confirmed: true,
            routable: Routable::No,
            facts: Some(Arc::new(facts)),
            accusers: Vec::new(),
            round_trip: None,
        })
    }

    #[test]
    fn a_round_trip_time_is_no_change_of_the_view() {
        let first = member("a", 1, MemberState::Alive);
        let view = |one: Member| MembershipView { members: vec![Arc::new(one)], ..MembershipView::default() };
        let (before, probed) = (
            view(Member::clone(&first)),
            Member { round_trip: Some(Duration::ZERO), ..Member::clone(&first) },
        );
        assert!(view(probed.clone()).differs_only_in_round_trips(&before));
        assert!(!view(Member { is_confirmed: false, ..probed }).differs_only_in_round_trips(&before));
        assert!(!MembershipView { is_isolated: true, ..before.clone() }.differs_only_in_round_trips(&before));
        assert!(!MembershipView::default().differs_only_in_round_trips(&before));
    }

    #[test]
    fn of_the_members_with_one_name_the_live_or_latest_one_counts() {
        use MemberState::{Alive, Dead, Left};
        let members = [("a", 2, Dead), ("a", 1, Alive), ("b", 3, Left), ("b", 4, Dead), ("c", 5, Dead)];
        let members = members.map(|(node, generation, state)| member(node, generation, state)).into();
        let view = MembershipView { members, ..MembershipView::default() };
        let replaced: Vec<bool> = view.members.iter().map(|member| view.is_replaced(member)).collect();
        assert_eq!(replaced, [true, false, true, false, false]);
    }
}
