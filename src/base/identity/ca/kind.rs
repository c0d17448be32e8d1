//! The two kinds of member, lasting and disposable, as the claim in the record of a certificate has them (ADR 0087). Release
//! 0.5 rejects a record with a new field, but passes the claim on to renewals.

use std::time::Duration;

use super::state::{Leaf, Token};
use crate::{
    Disposable,
    names::{Fingerprint, MachineId, TokenId},
};

/// The lifetime of the only certificate that a disposable machine has on its disk. More than twice the difference of clocks
/// that `join` accepts.
pub const FIRST_TTL: Duration = Duration::from_secs(600);

/// What has admitted a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// This token, for good.
    Lasting(TokenId),
    /// This invitation, or this entry for the tokens of a platform, for as long as it runs.
    Disposable(TokenId),
}

/// What a certificate says about its holder besides its names.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Subject {
    pub(super) machine: Option<MachineId>,
    pub(super) disposable: Option<Disposable>,
}

impl Leaf {
    /// Whether its holder is forgotten when it is gone.
    pub fn is_disposable(&self) -> bool {
        self.claim.is_some_and(is_disposable)
    }

    /// The token that has admitted its machine. Release 0.5 did not record that, and a server's own certificates lack it.
    pub fn invitation(&self) -> Option<TokenId> {
        self.claim.and_then(invitation)
    }

    /// Whether its machine was lasting once, and may have such a certificate on its disk.
    pub(super) fn is_converted(&self) -> bool {
        self.claim.and_then(mark) == Some(CONVERTED)
    }

    /// Makes it the record of a disposable member of `invitation`, if it has a machine.
    pub(super) fn convert(&mut self, invitation: TokenId) {
        self.claim = self.machine().map(|machine| marked(machine, CONVERTED, invitation)).or(self.claim);
    }

    /// Whether its machine has joined with an invitation of release 0.5 or before.
    pub(super) fn is_earlier(&self) -> bool {
        // Only an attempt to join leaves anything behind the machine.
        self.invitation().is_none() && self.claim.and_then(mark).is_some_and(|mark| mark != [0; 4])
    }
}

impl Token {
    /// Whether it is an invitation for disposable members.
    pub fn is_disposable(&self) -> bool {
        self.invitation.is_some_and(|invitation| invitation.is_disposable)
    }

    /// The kind of those who join with it.
    pub(super) fn kind(&self) -> Kind {
        if self.is_disposable() { Kind::Disposable(self.id) } else { Kind::Lasting(self.id) }
    }

    /// Whether the operator has said that a machine with these names, whose invitation is not known, has joined with it.
    pub(super) fn adopts(&self, service: &str, node: &str) -> bool {
        let matches = |pattern: &String| match pattern.strip_suffix('*') {
            Some(start) => node.starts_with(start),
            None => node == pattern,
        };
        self.identity.service() == Some(service) && self.earlier.iter().any(matches)
    }
}

impl Kind {
    /// The claim of a member that joins. `attempt` tells members without a key apart.
    pub(super) fn claim(
        self,
        machine: Option<MachineId>,
        attempt: Option<Fingerprint>,
    ) -> Option<Fingerprint> {
        match (self, machine) {
            (Self::Lasting(token), Some(machine)) => Some(marked(machine, LASTING, token)),
            (Self::Disposable(token), Some(machine)) => Some(marked(machine, DISPOSABLE, token)),
            (Self::Lasting(_), None) => attempt,
            (Self::Disposable(token), None) => {
                Some(claim_without_key(attempt.unwrap_or_else(|| Fingerprint::of(&token.0))))
            }
        }
    }
}

/// The claim of a disposable member that has no key of a machine, such as a pod.
pub(super) fn claim_without_key(mut secret: Fingerprint) -> Fingerprint {
    secret.0[..WITHOUT_KEY.len()].copy_from_slice(&WITHOUT_KEY);
    secret
}

impl Subject {
    /// What the certificate of a record with this `claim` says, unless it is the first one.
    pub(super) fn of(claim: Option<Fingerprint>) -> Self {
        Self {
            machine: claim.and_then(Fingerprint::machine),
            disposable: claim
                .filter(|claim| is_disposable(*claim))
                .map(|claim| Disposable { invitation: invitation(claim), is_first: false }),
        }
    }
}

fn is_disposable(claim: Fingerprint) -> bool {
    matches!(mark(claim), Some(DISPOSABLE | CONVERTED)) || claim.0.starts_with(&WITHOUT_KEY)
}

fn invitation(claim: Fingerprint) -> Option<TokenId> {
    mark(claim).filter(|mark| [LASTING, DISPOSABLE, CONVERTED].contains(mark))?;
    claim.0.last_chunk().copied().map(TokenId)
}

fn mark(claim: Fingerprint) -> Option<[u8; 4]> {
    claim.machine()?;
    claim.0[MARK_AT..].first_chunk().copied()
}

fn marked(machine: MachineId, mark: [u8; 4], token: TokenId) -> Fingerprint {
    let mut claim = machine.in_claim(None);
    claim.0[MARK_AT..].copy_from_slice(&[&mark[..], &token.0].concat());
    claim
}

/// A claim with a machine has a mark here, and then the ID of a token. Those of earlier releases have a hash, or zeros.
const MARK_AT: usize = 20;
const LASTING: [u8; 4] = *b"last";
const DISPOSABLE: [u8; 4] = *b"disp";
const CONVERTED: [u8; 4] = *b"conv";
/// Begins the claim of a disposable member without a machine.
const WITHOUT_KEY: [u8; 4] = *b"task";
