//! Revokes certificates and renews the revocation lists. `crl` builds and signs the lists.

use std::time::SystemTime;

use super::{
    Stamp,
    authority::Authority,
    error::CaError,
    state::{Leaf, Reason, Revocation},
};
use crate::names::Serial;

impl Authority {
    /// Revokes a certificate and adds it to the revocation list of its root. A certificate that is already revoked
    /// keeps its first time and reason, which the returned leaf has.
    ///
    /// # Errors
    /// [`CaError::UnknownSerial`], and as [`Authority::open`].
    pub fn revoke(&self, serial: Serial, reason: Reason, now: SystemTime) -> Result<Leaf, CaError> {
        let now = Stamp::from(now);
        let (leaf, _) = self.update(now, |state| {
            let leaf = state.leaves.iter_mut().find(|leaf| leaf.serial == serial);
            let leaf = leaf.ok_or(CaError::UnknownSerial(serial))?;
            leaf.revoked.get_or_insert(Revocation { at: now, reason });
            Ok(leaf.clone())
        })?;
        Ok(leaf)
    }

    /// Revokes a certificate and the earlier ones of the same instance, which may still have connections that were
    /// opened with them. Earlier certificates can only be found if the certificate has a machine or a node name. Those
    /// of another machine with that name stay valid. Returns the leaf and the number of earlier certificates that were revoked.
    ///
    /// # Errors
    /// As [`Authority::revoke`].
    pub fn revoke_with_earlier(
        &self,
        serial: Serial,
        reason: Reason,
        now: SystemTime,
    ) -> Result<(Leaf, usize), CaError> {
        let now = Stamp::from(now);
        let (revoked, _) = self.update(now, |state| {
            let position = state.leaves.iter().position(|leaf| leaf.serial == serial);
            let position = position.ok_or(CaError::UnknownSerial(serial))?;
            let (earlier, rest) = state.leaves.split_at_mut(position);
            let Some(leaf) = rest.first_mut() else { return Err(CaError::UnknownSerial(serial)) };
            let revocation = Revocation { at: now, reason };
            leaf.revoked.get_or_insert(revocation);
            let same = |other: &&mut Leaf| {
                // Its machine may have had no key then.
                let has_name =
                    other.bearer().is_none() && leaf.node.is_some() && other.instance() == leaf.instance();
                has_name || other.is_of_same_instance(leaf)
            };
            let mut count = 0;
            for other in earlier.iter_mut().filter(same).filter(|other| other.is_live(now)) {
                other.revoked = Some(revocation);
                count += 1;
            }
            Ok((leaf.clone(), count))
        })?;
        Ok(revoked)
    }

    /// Returns all recorded certificates, also those that have recently expired, in the order in which they were signed.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn leaves(&self) -> Result<Vec<Leaf>, CaError> {
        Ok(self.state()?.leaves)
    }

    /// Revokes all certificates of `instances`, and returns them. After [`Reason::PrivilegeWithdrawn`], no token from before
    /// gives a certificate under their names.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn revoke_instances(
        &self,
        instances: &[Leaf],
        reason: Reason,
        now: SystemTime,
    ) -> Result<Vec<Leaf>, CaError> {
        let now = Stamp::from(now);
        let (removed, _) = self.update(now, |state| {
            let revocation = Revocation { at: now, reason };
            let own = state
                .leaves
                .iter_mut()
                .filter(|leaf| instances.iter().any(|one| one.is_of_same_instance(leaf)));
            Ok(own
                .map(|leaf| Leaf { revoked: Some(*leaf.revoked.get_or_insert(revocation)), ..leaf.clone() })
                .collect())
        })?;
        Ok(removed)
    }

    /// Returns the revocation lists of all trusted roots in PEM. Renews them after half of their validity.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn crl(&self, now: SystemTime) -> Result<String, CaError> {
        let ((), state) = self.update(Stamp::from(now), |_| Ok(()))?;
        Ok(state.crl.pem)
    }
}
