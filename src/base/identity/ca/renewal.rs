//! Renews certificates, also for a machine whose certificate has expired or was issued after the backup that this
//! directory comes from (ADR 0079). Bans are in the record of trust, which the caller checks first.

use std::{
    collections::HashSet,
    time::{Duration, SystemTime},
};

use super::{
    Stamp,
    authority::{Authority, Terms},
    csr,
    error::{CaError, RenewalError},
    issue::{CertificateSpec, MAX_LIVE_PER_INSTANCE, Presented, Signed},
    kind::Subject,
    state::{CaState, Leaf},
};
use crate::names::{MachineId, Serial, TokenId};

/// What a client has proved besides its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof {
    /// The machine whose key has signed the request.
    pub machine: Option<MachineId>,
    /// Whether it has the key of the certificate, and has not only shown a copy.
    pub has_certificate_key: bool,
    /// Whether the root of the certificate is still trusted.
    pub is_root_trusted: bool,
}

/// The facts that decide about a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewalCase {
    /// How long ago the certificate has expired; `None` if it has not.
    pub expired_for: Option<Duration>,
    /// Whether the client has the key of the certificate.
    pub has_certificate_key: bool,
    /// Whether the client has the key of the machine that the certificate belongs to.
    pub has_machine_key: bool,
    /// Whether the root of the certificate is still trusted.
    pub is_root_trusted: bool,
    /// What the authority knows.
    pub known: Known,
}

/// What an authority knows about a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    /// Neither it nor its machine.
    Nothing,
    /// It has issued this one, or another one to its machine.
    Issued,
    /// It is revoked, or it has expired and the latest one of its machine is revoked, or only its removed name is known.
    Revoked,
}

impl RenewalCase {
    /// Decides. `period` is `renew_after_expiry`.
    ///
    /// # Errors
    /// Why the client gets no certificate.
    pub fn judge(&self, period: Duration) -> Result<(), RenewalError> {
        if self.known == Known::Revoked {
            return Err(RenewalError::Revoked);
        }
        // Counted from the certificate that is shown. The machine's latest one would keep a copy of its disk alive.
        if self.expired_for.is_some_and(|time| !self.has_machine_key || time >= period) {
            return Err(RenewalError::Expired);
        }
        // A removed server can still sign with a dropped root.
        let is_proved = match self.known {
            Known::Nothing => self.has_machine_key && self.is_root_trusted,
            Known::Issued | Known::Revoked => self.has_machine_key || self.has_certificate_key,
        };
        if is_proved { Ok(()) } else { Err(RenewalError::Unknown) }
    }
}

impl Authority {
    /// Renews a certificate whose holder has passed a handshake, and has shown no key of a machine.
    ///
    /// # Errors
    /// As [`Authority::renew_with`].
    pub fn renew(
        &self,
        request: &str,
        presented: &Presented,
        ttl: Option<Duration>,
        now: SystemTime,
    ) -> Result<Signed, CaError> {
        let proof = Proof { machine: None, has_certificate_key: true, is_root_trusted: true };
        self.renew_with(request, presented, proof, ttl, now)
    }

    /// Signs the key of `request` for the identity, the instance and the machine of `presented`.
    ///
    /// # Errors
    /// [`CaError::Renewal`], and as [`Authority::sign`].
    pub fn renew_with(
        &self,
        request: &str,
        presented: &Presented,
        proof: Proof,
        ttl: Option<Duration>,
        now: SystemTime,
    ) -> Result<Signed, CaError> {
        let now = Stamp::from(now);
        let key = csr::public_key(request, Some(&presented.identity)).map_err(CaError::Request)?;
        self.sign_and_record(now, |state| {
            let known = (&*self.terms(), &*self.forgotten.load(), &*self.entries.load());
            let earlier = predecessor(state, presented, proof, known, now);
            let earlier = earlier.map_err(CaError::Renewal)?;
            let claim = match (earlier.machine(), proof.machine) {
                (None, Some(machine)) if !earlier.is_disposable() => Some(machine.in_claim(earlier.claim)),
                _ => earlier.claim,
            };
            // Others may have joined under the same name, such as earlier starts of a container.
            let is_sibling = |other: &&Leaf| {
                other.is_live(now) && other.instance() == earlier.instance() && other.claim == claim
            };
            if state.leaves.iter().filter(is_sibling).count() >= MAX_LIVE_PER_INSTANCE {
                return Err(CaError::Renewal(RenewalError::TooMany));
            }
            // A renewal under another instance's name would hide that this instance still needs the old root.
            let node = self.renewed_name(state, &earlier, presented.wanted.as_ref(), now);
            let spec = CertificateSpec { identity: earlier.identity, node, ttl };
            let (leaf, certificate) = self.make_leaf(state, &key, &spec, Subject::of(claim), now)?;
            let renews = (claim.is_some() || self.replica_note().is_some()).then_some(presented.serial);
            // Not seen in use yet: the response may be lost.
            Ok((Leaf { unconfirmed: true, claim, renews, ..leaf }, certificate))
        })
    }
}

/// The record whose names the new certificate gets.
fn predecessor(
    state: &CaState,
    presented: &Presented,
    proof: Proof,
    (terms, forgotten, entries): (&Terms, &HashSet<Serial>, &HashSet<TokenId>),
    now: Stamp,
) -> Result<Leaf, RenewalError> {
    let shown = presented.to_leaf();
    let recorded = state.leaves.iter().find(|leaf| presented.matches(leaf));
    // A server of release 0.4 records the machine, but does not name it in the certificate.
    let machine = presented.machine.or(recorded.and_then(Leaf::machine));
    let has_machine_key = machine.is_some() && machine == proof.machine;
    let names = recorded.unwrap_or(&shown).instance();
    let is_of_machine =
        |leaf: &&Leaf| has_machine_key && leaf.machine() == machine && leaf.instance() == names;
    let latest = state.leaves.iter().rfind(is_of_machine);

    let not_after = recorded.unwrap_or(&shown).not_after;
    let is_current = recorded.is_some() && not_after > now;
    let is_revoked = |leaf: Option<&Leaf>| leaf.is_some_and(|leaf| leaf.revoked.is_some());
    let known = match recorded.or(latest) {
        None if terms.has_removed(&shown.identity, shown.node.as_ref(), shown.issued_at) => Known::Revoked,
        None => Known::Nothing,
        Some(_) if is_revoked(recorded) || (!is_current && is_revoked(latest)) => Known::Revoked,
        Some(_) => Known::Issued,
    };
    let expired_for = (not_after <= now).then(|| now.since(not_after));
    let Proof { has_certificate_key, is_root_trusted, .. } = proof;
    let mut case = RenewalCase { expired_for, has_certificate_key, has_machine_key, is_root_trusted, known };
    let earlier = recorded.or(latest).unwrap_or(&shown);
    if known != Known::Revoked && (earlier.is_disposable() || presented.disposable.is_some()) {
        if latest.or(recorded).is_some_and(|leaf| !forgotten.contains(&leaf.serial)) {
            // After a restart it has only its first certificate.
            case.expired_for = expired_for.filter(|_| !has_machine_key);
        } else if !may_return(state, presented, &case, earlier.invitation(), entries) {
            return Err(RenewalError::Ended);
        }
    }
    case.judge(terms.renew_after_expiry)?;
    if state.has_succeeded(
        latest.filter(|leaf| leaf.issued_at >= shown.issued_at).unwrap_or(recorded.unwrap_or(&shown)),
        now,
    ) {
        return Err(RenewalError::Succeeded);
    }
    Ok(earlier.clone())
}

/// Whether a disposable member that is forgotten was only cut off. Its files show no more than its first certificate, or one from
/// the time when it was lasting. A pod joins again instead.
fn may_return(
    state: &CaState,
    presented: &Presented,
    case: &RenewalCase,
    invitation: Option<TokenId>,
    entries: &HashSet<TokenId>,
) -> bool {
    let is_from_memory = presented.disposable.is_some_and(|disposable| !disposable.is_first);
    let is_revoked =
        state.tokens.iter().any(|token| Some(token.id) == invitation && token.revoked_at.is_some())
            || invitation.is_some_and(|id| id.is_of_entry() && !entries.contains(&id));
    // While it has a record, the operator can see and remove it.
    let is_disowned = is_revoked && case.known == Known::Nothing;
    case.has_machine_key && !is_disowned && (is_from_memory || case.expired_for.is_none())
}
