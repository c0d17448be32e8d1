//! Decides whether the bearer of a token gets its first certificate, and under which name.

use std::time::{Duration, SystemTime};

use super::{
    Stamp,
    authority::Authority,
    csr,
    error::{CaError, TokenError},
    issue::{CertificateSpec, MAX_LIVE_PER_INSTANCE, Signed},
    replica::Record,
    state::{CaState, Leaf},
    token::{JoinToken, authenticate},
};
use crate::names::{Fingerprint, MachineId, NodeName};

/// A client with a token.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// Its certificate signing request in PEM.
    pub request: String,
    /// Its token.
    pub token: JoinToken,
    /// The name of its instance.
    pub node: Option<NodeName>,
    /// As in a [`CertificateSpec`].
    pub ttl: Option<Duration>,
    /// The machine whose key has signed the request.
    pub machine: Option<MachineId>,
    /// `None` if it only wants a certificate.
    pub member: Option<NewMember>,
}

/// A candidate that also wants the secrets of the mesh, which only an invitation gives.
#[derive(Clone, Debug)]
pub struct NewMember {
    /// A secret that is the same when it tries again, which then costs no further use of the token.
    pub attempt: String,
    /// The service that it expects to become.
    pub service: Option<String>,
    /// What happens if another instance has the name that it asks for.
    pub if_name_is_taken: NameClash,
    /// The machine that it has been so far, whose key has signed the request, too. It stays that one if it still has its name.
    pub former: Option<MachineId>,
    /// The machines with its name that are known not to run. Any other one keeps the name.
    pub replaces: Vec<MachineId>,
}

/// What a new member wants if its name is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NameClash {
    /// A name like it.
    Rename,
    /// The name, unless the other one runs. The authority does not know which members do, so its host checks this.
    Refuse,
    /// The name, once the other one has ended: it is this member before a restart.
    Keep,
}

/// An accepted candidate.
#[derive(Debug)]
pub struct Admitted {
    /// Its certificate.
    pub signed: Signed,
    /// Whether it was invited as a server.
    pub is_server: bool,
    /// The certificates of the machine that had its name, which are now revoked.
    pub revoked: Vec<Leaf>,
    /// Whether an earlier answer to the same attempt was lost.
    pub is_repeated: bool,
}

impl Authority {
    /// Like [`Authority::admit`], for a candidate that only wants a certificate.
    ///
    /// # Errors
    /// As [`Authority::admit`].
    pub fn join(
        &self,
        request: &str,
        token: &JoinToken,
        node: Option<NodeName>,
        ttl: Option<Duration>,
        now: SystemTime,
    ) -> Result<Signed, CaError> {
        let candidate = Candidate {
            request: request.to_owned(),
            token: token.clone(),
            node,
            ttl,
            machine: None,
            member: None,
        };
        self.admit(&candidate, now).map(|admitted| admitted.signed)
    }

    /// Signs the candidate's key for the token's identity, and counts the use. A rejected request, such as one for
    /// another identity, does not count.
    ///
    /// # Errors
    /// [`CaError::Token`], and as [`Authority::sign`].
    pub fn admit(&self, candidate: &Candidate, now: SystemTime) -> Result<Admitted, CaError> {
        // Checked before the lock is taken, so that invalid requests do not delay others.
        csr::public_key(&candidate.request, None).map_err(CaError::Request)?;
        let (mut admitted, state) =
            self.update(now.into(), |state| self.decide(state, candidate, now.into()))?;
        admitted.signed.crl = state.crl.pem;
        Ok(admitted)
    }

    /// Like [`Authority::admit`], but changes nothing. The certificate may be handed out once the returned records are in
    /// the store, so that replicas never grant the same use twice.
    ///
    /// # Errors
    /// As [`Authority::admit`].
    pub fn propose(
        &self,
        candidate: &Candidate,
        now: SystemTime,
    ) -> Result<(Admitted, Vec<Record>), CaError> {
        let mut state = self.state()?;
        let admitted = self.decide(&mut state, candidate, now.into())?;
        let token = authenticate(&mut state.tokens, &candidate.token).map_err(CaError::Token)?;
        let leaves =
            admitted.revoked.iter().chain([&admitted.signed.leaf]).map(|leaf| self.leaf_record(leaf));
        let records = std::iter::once(self.token_record(token)).chain(leaves).collect::<Result<_, _>>()?;
        Ok((admitted, records))
    }

    fn decide(&self, state: &mut CaState, candidate: &Candidate, now: Stamp) -> Result<Admitted, CaError> {
        let oldest_pin = state.oldest_pin();
        let member = candidate.member.as_ref();
        let former = member.and_then(|member| member.former).zip(candidate.node.as_ref());
        let former = former.filter(|(former, node)| self.keeps_name(state, *former, node, now));
        let machine = former.map(|(former, _)| former).or(candidate.machine);
        let token = authenticate(&mut state.tokens, &candidate.token).map_err(CaError::Token)?;
        let claim =
            member.map(|member| Fingerprint::of(format!("{} {}", token.id, member.attempt).as_bytes()));
        let claim = match token.invitation {
            Some(_) => token.kind().claim(machine, claim),
            None => machine.map(|machine| machine.in_claim(None)),
        };
        let earlier: Vec<&Leaf> =
            state.leaves.iter().filter(|leaf| member.is_some() && leaf.claim == claim).collect();
        // Once the first certificate is revoked, renewed or has expired, the attempt is over.
        let is_repeated = (1..MAX_LIVE_PER_INSTANCE).contains(&earlier.len())
            && earlier.iter().all(|leaf| leaf.is_live(now) && leaf.renews.is_none());
        let expected = member.and_then(|member| member.service.as_deref());
        let refusal = match () {
            () if token.revoked_at.is_some() => Some(TokenError::Revoked),
            () if token.spent_at.is_some() && !is_repeated => Some(TokenError::Spent),
            () if token.expires_at <= now => Some(TokenError::Expired),
            () if token.newest_root < oldest_pin => Some(TokenError::OldRoot),
            () if member.is_some() && token.invitation.is_none() => Some(TokenError::NoInvitation),
            () if expected.is_some() && expected != token.identity.service() => {
                Some(TokenError::OtherService)
            }
            () => None,
        };
        refusal.map_or(Ok(()), |refusal| Err(CaError::Token(refusal)))?;
        if !is_repeated {
            token.count_use(now);
        }
        let (identity, invitation, created_at) = (token.identity.clone(), token.invitation, token.created_at);
        let node = match (earlier.first(), &candidate.node) {
            (Some(first), _) if is_repeated => first.node.clone(),
            (_, Some(node)) if member.is_some_and(|member| member.if_name_is_taken == NameClash::Rename) => {
                free_name(&state.leaves, node)
            }
            (_, node) => node.clone(),
        };
        // A container would otherwise undo its removal at its next start, with the token in its variables.
        let is_removed = |leaf: &Leaf| {
            leaf.instance() == (&identity, node.as_ref()) && leaf.removed_at() > Some(created_at)
        };
        let is_banned = self.terms().has_removed(&identity, node.as_ref(), created_at);
        if is_banned || (node.is_some() && state.leaves.iter().any(is_removed)) {
            return Err(CaError::Token(TokenError::Removed));
        }
        let key = csr::public_key(&candidate.request, Some(&identity)).map_err(CaError::Request)?;
        let spec = CertificateSpec { identity, node, ttl: candidate.ttl };
        let rivals = match &spec.node {
            Some(node) if invitation.is_some() => self.rivals(state, machine, node, now),
            // Sidecars with tokens may share the name of their host.
            _ => Vec::new(),
        };
        check_rivals(&rivals, candidate, &spec, invitation.is_some_and(|terms| terms.is_disposable))?;
        let (leaf, certificate) = self.make_first_leaf(state, &key, &spec, claim, now)?;
        let revoked = if member.is_some() { state.replace(&rivals, now) } else { Vec::new() };
        state.leaves.push(leaf.clone());
        Ok(Admitted {
            signed: Signed { leaf, certificate, bundle: state.bundle(), crl: state.crl.pem.clone() },
            is_server: member.is_some() && invitation.is_some_and(|invitation| invitation.is_server),
            revoked,
            is_repeated,
        })
    }
}

/// Refuses `candidate` unless each of `rivals`, which have the name in `spec`, gives way to it.
fn check_rivals(
    rivals: &[Leaf],
    candidate: &Candidate,
    spec: &CertificateSpec,
    is_disposable: bool,
) -> Result<(), CaError> {
    let gives_way = |rival: &Leaf| match (&candidate.member, rival.machine()) {
        // An invitation must not end the machines of other services.
        _ if rival.identity != spec.identity => false,
        // Nor must the token of a group end a lasting machine that restarts.
        _ if is_disposable && !rival.is_disposable() => false,
        // A member that was here before has lost its name for good.
        (Some(member), Some(machine)) => member.former.is_none() && member.replaces.contains(&machine),
        (Some(_), None) => false,
        // One invitation in `token_file` may serve all sidecars of a host.
        (None, _) => !rival.is_invited() || rival.invitation() == Some(candidate.token.id()),
    };
    rivals.iter().find(|rival| !gives_way(rival)).map_or(Ok(()), |rival| {
        Err(CaError::NameTaken {
            node: rival.node.as_ref().map(ToString::to_string).unwrap_or_default(),
            service: rival.identity.service().unwrap_or_default().to_owned(),
        })
    })
}

/// Returns the first of `wanted`, `wanted-2`, … that no recorded certificate has. Machines from one image often share
/// their host name.
fn free_name(leaves: &[Leaf], wanted: &NodeName) -> Option<NodeName> {
    let taken: std::collections::HashSet<&NodeName> =
        leaves.iter().filter_map(|leaf| leaf.node.as_ref()).collect();
    let numbered = (2_u32..).map_while(|number| format!("{wanted}-{number}").parse().ok());
    std::iter::once(wanted.clone()).chain(numbered).find(|name| !taken.contains(name))
}
