//! What an authority contributes to the record of trust, and what it takes from there (ADR 0080).

use std::{collections::HashSet, time::SystemTime};

use rcgen::SigningKey as _;

use super::{
    Mode, Stamp,
    authority::Authority,
    error::CaError,
    files,
    state::{CRL_RETENTION, Leaf, Revocation},
};
use crate::names::{Fingerprint, MachineId, Serial, TokenId};

/// The roots and revocations of an authority.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decisions {
    /// The generation, fingerprint and PEM of each root, the oldest first.
    pub roots: Vec<(u32, Fingerprint, String)>,
    /// Generation of the signing root.
    pub signing: u32,
    /// Revoked certificates that have not expired, or only lately, and when they expire.
    pub certificates: Vec<(Serial, Stamp, Revocation)>,
    /// Machines whose latest certificate is revoked.
    pub machines: Vec<(MachineId, Revocation)>,
    /// Those of them whose names have gone to other machines.
    pub replaced: HashSet<MachineId>,
    /// Revoked tokens, and when they expire.
    pub tokens: Vec<(TokenId, Stamp)>,
    /// Tokens that are used up, and when they expire.
    pub used_tokens: Vec<(TokenId, Stamp)>,
}

impl Authority {
    /// Returns its roots and revocations.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn decisions(&self, now: SystemTime) -> Result<Decisions, CaError> {
        let now = Stamp::from(now);
        let state = self.state()?;
        let is_listed = |leaf: &&Leaf| leaf.not_after.plus(CRL_RETENTION) > now;
        let listed = state.leaves.iter().filter(is_listed);
        let latest = state.latest_of_machines();
        let machines = latest.iter().filter_map(|(machine, leaf)| Some((*machine, leaf.revoked?)));
        let current = || state.tokens.iter().filter(|token| token.is_listed(now));
        let tokens = current().filter(|token| token.revoked_at.is_some());
        let used = current().filter(|token| token.spent_at.is_some());
        let roots = state.roots.iter();
        Ok(Decisions {
            roots: roots.map(|root| (root.generation, root.fingerprint, root.certificate.clone())).collect(),
            signing: state.signing,
            certificates: listed
                .filter_map(|leaf| Some((leaf.serial, leaf.not_after, leaf.revoked?)))
                .collect(),
            machines: machines.collect(),
            replaced: state.replaced(),
            tokens: tokens.map(|token| (token.id, token.expires_at)).collect(),
            used_tokens: used.map(|token| (token.id, token.expires_at)).collect(),
        })
    }

    /// Revokes the certificates and tokens that are banned, and ends the `used` tokens, as a restored directory
    /// must. `ban_of` gets the serial number and the machine of each certificate.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn revoke_banned(
        &self,
        ban_of: impl Fn(Serial, Option<MachineId>) -> Option<Revocation>,
        tokens: &HashSet<TokenId>,
        used: &HashSet<TokenId>,
        now: SystemTime,
    ) -> Result<(), CaError> {
        let now = Stamp::from(now);
        let changed = self.update(now, |state| {
            for leaf in &mut state.leaves {
                leaf.revoked = leaf.revoked.or_else(|| ban_of(leaf.serial, leaf.machine()));
            }
            for token in state.tokens.iter_mut().filter(|token| tokens.contains(&token.id)) {
                token.revoked_at.get_or_insert(now);
            }
            for token in state.tokens.iter_mut().filter(|token| used.contains(&token.id)) {
                token.spent_at.get_or_insert(now);
                if let Some(invitation) = &mut token.invitation {
                    invitation.used = invitation.used.max(invitation.uses);
                }
            }
            Ok(())
        });
        changed.map(drop)
    }

    /// Finishes a rotation to `root`, which the mesh has finished since the backup that this directory comes from. Does
    /// nothing if the directory lacks that root.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn finish_rotation(&self, root: Fingerprint, now: SystemTime) -> Result<(), CaError> {
        let changed = self.update(Stamp::from(now), |state| {
            if let Some(root) = state.roots.iter().find(|known| known.fingerprint == root).cloned() {
                state.signing = root.generation;
                state.roots = vec![root];
            }
            Ok(())
        });
        changed.map(drop)
    }

    /// Signs `message` with the key of a root. [`crate::is_signed_by_root`] verifies the result.
    ///
    /// # Errors
    /// [`CaError::Absent`] if the directory no longer has that root, and as [`Authority::open`].
    pub fn sign_message(&self, root: Fingerprint, message: &[u8]) -> Result<Vec<u8>, CaError> {
        self.check_holder()?;
        let state = self.state()?;
        let root = state.roots.iter().find(|known| known.fingerprint == root);
        let root = root.ok_or_else(|| CaError::Absent(self.directory.clone()))?;
        let signature = self.issuer(root)?.key().sign(message);
        signature.map_err(|source| CaError::Generate { what: "a signature", source })
    }

    /// Notes that its server was removed from the mesh. From then on the directory rejects all changes.
    ///
    /// # Errors
    /// [`CaError::File`].
    pub fn mark_removed(&self) -> Result<(), CaError> {
        files::write(
            &self.directory.join(files::REMOVED),
            b"This server was removed from its mesh.\n",
            Mode::Private,
        )
    }
}
