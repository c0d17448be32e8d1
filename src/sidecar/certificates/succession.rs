//! Whether a new member may have the name that it asks for: only if the machine that has it no longer runs (ADR 0090). The
//! authority decides the rest, and ends that machine.

use std::{sync::Arc, time::Duration};

use tokio::{net::TcpStream, time::timeout};

use crate::replica::with_authority;
use outrigger_authority::{NotAdmitted, joining::Explanation};
use outrigger_identity::ca::{Authority, CaError, Candidate, Leaf, NameClash, Stamp};
use outrigger_membership::{Handle, JoinState, Member, MemberState};
use outrigger_rt::clock;
use outrigger_trust::Trust;

/// What a server knows about the holders of names.
pub(super) struct Succession<'a> {
    /// Must have read the store.
    pub(super) authority: &'a Arc<Authority>,
    pub(super) members: &'a Handle,
    pub(super) trust: &'a Trust,
}

impl Succession<'_> {
    /// Notes in `candidate` which machines it may replace.
    pub(super) async fn check(&self, candidate: &mut Candidate) -> Result<(), NotAdmitted> {
        let (Some(member), Some(node)) = (&mut candidate.member, candidate.node.clone()) else {
            return Ok(());
        };
        let (name, clash) = (node.to_string(), member.if_name_is_taken);
        let mut holders =
            with_authority(self.authority, move |authority| authority.holders(&node, clock::wall())).await?;
        let is_own = |leaf: &Leaf| {
            leaf.machine().is_some_and(|id| [candidate.machine, member.former].contains(&Some(id)))
        };
        if holders.iter().any(is_own) {
            return Ok(());
        }
        holders.retain(|leaf| leaf.machine().is_some());
        member.replaces = holders.iter().filter_map(Leaf::machine).collect();
        let namesakes = self.namesakes(&name);
        if holders.is_empty() && (clash == NameClash::Keep || namesakes.is_empty()) {
            return Ok(());
        }
        // Only a valid token learns about members, and has them probed.
        let asking = candidate.clone();
        let proposal =
            with_authority(self.authority, move |authority| Ok(authority.propose(&asking, clock::wall())));
        let proposal = match proposal.await? {
            // That the other machine runs is the better explanation.
            Err(error) if clash == NameClash::Keep || !matches!(error, CaError::NameTaken { .. }) => {
                return Err(NotAdmitted::Authority(error));
            }
            proposal => proposal.map(|(admitted, _)| admitted.is_server),
        };
        if let Some(error) = self.obstacle(&name, &holders, &namesakes, clash).await {
            return Err(match clash {
                // Its last run may just be ending.
                NameClash::Keep => NotAdmitted::Later(error),
                NameClash::Refuse | NameClash::Rename => {
                    refusal(error, "choose another --node, or leave it out")
                }
            });
        }
        let is_server = proposal.map_err(NotAdmitted::Authority)?;
        let held = self.trust.held();
        if !is_server
            && holders.iter().filter_map(Leaf::machine).any(|id| held.record().servers.contains_key(&id))
        {
            let hint =
                format!("choose another --node, or first run `outrigger members remove {name}` on a server");
            return Err(refusal(format!("`{name}` is a server, and the invitation is not for one"), &hint));
        }
        if self.members.view().join_state == JoinState::Trying {
            return Err(NotAdmitted::Later("the server does not know the members yet".to_owned()));
        }
        Ok(())
    }

    /// The live members with this name that are not revoked.
    fn namesakes(&self, name: &str) -> Vec<Arc<Member>> {
        let view = self.members.view();
        let has_name =
            |member: &&Arc<Member>| member.facts.as_ref().is_some_and(|facts| *facts.node == *name);
        let live = view.members.iter().filter(|member| member.state.is_live() && !view.is_revoked(member));
        live.filter(has_name).cloned().collect()
    }

    /// Why one of `holders` may still run, or be about to.
    async fn obstacle(
        &self,
        name: &str,
        holders: &[Leaf],
        namesakes: &[Arc<Member>],
        clash: NameClash,
    ) -> Option<String> {
        for member in namesakes {
            if may_run(member, clash).await {
                return Some(format!("the live member at {} has the name `{name}`", member.address));
            }
        }
        let (view, now) = (self.members.view(), Stamp::from(clock::wall()));
        let has_started = |holder: &Leaf| {
            let mut shown = view.members.iter().filter_map(|member| self.members.certificate_of(member.id));
            shown.any(|certificate| certificate.machine == holder.machine())
        };
        let is_starting = |holder: &Leaf| now.since(holder.issued_at) < START_TIME && !has_started(holder);
        holders
            .iter()
            .any(is_starting)
            .then(|| format!("another machine has just joined with the name `{name}`"))
    }
}

/// Gossip needs seconds to notice the end of a member, for which a container that starts again should not wait.
async fn may_run(member: &Member, clash: NameClash) -> bool {
    let is_alive = member.state == MemberState::Alive;
    if is_alive && clash != NameClash::Keep {
        return true;
    }
    match timeout(PROBE_TIMEOUT, TcpStream::connect(member.address)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => false,
        Ok(Err(_)) | Err(_) => is_alive,
    }
}

fn refusal(error: String, remedy: &str) -> NotAdmitted {
    NotAdmitted::Unsupported(Explanation { error, hint: format!("{remedy}; the token is still good") })
}

/// For this long after `join`, a machine keeps its name without having started.
const START_TIME: Duration = Duration::from_secs(30);
/// Other candidates and renewals wait meanwhile.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
