//! Revocation, and certificate revocation lists (RFC 5280 §5): their content, and when to create new ones.

use std::time::{Duration, SystemTime};

use rcgen::{
    CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair, RevocationReason, RevokedCertParams,
    SerialNumber,
};

use super::{
    Stamp,
    authority::Authority,
    error::CaError,
    names::Serial,
    root::SKEW,
    state::{CaState, Crl, LISTED_AFTER_END, Leaf, Reason, Revocation, Root},
};

impl Authority {
    /// Revokes a certificate and adds it to the revocation list of its root. A certificate that is already revoked
    /// keeps its first time and reason, which the returned leaf has.
    ///
    /// # Errors
    /// [`CaError::UnknownSerial`], and as [`Authority::open`].
    pub fn revoke(&self, serial: Serial, reason: Reason, now: SystemTime) -> Result<Leaf, CaError> {
        let now = Stamp::from(now);
        let (leaf, _) = self.change(now, |state| {
            let leaf = state.leaves.iter_mut().find(|leaf| leaf.serial == serial);
            let leaf = leaf.ok_or(CaError::UnknownSerial(serial))?;
            leaf.revoked.get_or_insert(Revocation { at: now, reason });
            Ok(leaf.clone())
        })?;
        Ok(leaf)
    }

    /// Revokes a certificate and the earlier ones of the same instance, which may still have connections that were
    /// opened with them. Earlier certificates can only be found if the certificate has a node name. Returns the leaf
    /// and the number of earlier certificates that were revoked.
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
        let (revoked, _) = self.change(now, |state| {
            let position = state.leaves.iter().position(|leaf| leaf.serial == serial);
            let position = position.ok_or(CaError::UnknownSerial(serial))?;
            let (earlier, rest) = state.leaves.split_at_mut(position);
            let Some(leaf) = rest.first_mut() else { return Err(CaError::UnknownSerial(serial)) };
            let revocation = Revocation { at: now, reason };
            leaf.revoked.get_or_insert(revocation);
            let same = |other: &&mut Leaf| leaf.node.is_some() && other.instance() == leaf.instance();
            let mut count = 0;
            for other in earlier.iter_mut().filter(same).filter(|other| other.is_live(now)) {
                other.revoked = Some(revocation);
                count += 1;
            }
            Ok((leaf.clone(), count))
        })?;
        Ok(revoked)
    }

    /// Returns the revocation lists of all trusted roots in PEM. Renews them after half of their validity.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn crl(&self, now: SystemTime) -> Result<String, CaError> {
        let ((), state) = self.change(Stamp::from(now), |_| Ok(()))?;
        Ok(state.crl.pem)
    }
}

/// Creates new revocation lists if the current ones do not match `state`, or after half of their validity.
pub(super) fn due(
    state: &CaState,
    issuer: impl Fn(&Root) -> Result<Issuer<'static, KeyPair>, CaError>,
    now: Stamp,
) -> Result<Option<Crl>, CaError> {
    let roots: Vec<u32> = state.roots.iter().map(|root| root.generation).collect();
    // Expired certificates are rejected anyway, unless clocks differ a lot. If lists only grew, they would eventually
    // exceed the size limits and break all handshakes.
    let listed: Vec<&Leaf> = state
        .leaves
        .iter()
        .filter(|leaf| leaf.revoked.is_some() && leaf.not_after.plus(LISTED_AFTER_END) > now)
        .filter(|leaf| roots.contains(&leaf.root))
        .collect();
    let revoked: Vec<Serial> = listed.iter().map(|leaf| leaf.serial).collect();
    let old = &state.crl;
    let ttl = Duration::from_secs(state.crl_ttl_s);
    // A wrong clock may have created a list in the future.
    let is_fresh = old.made_at <= now && now < old.made_at.plus(ttl / 2);
    if is_fresh && old.roots == roots && old.revoked == revoked {
        return Ok(None);
    }
    // The number is the time in seconds, so that a restored backup does not reuse numbers. It always increases, even if
    // the clock goes back.
    let number = now.unix().max(old.number.saturating_add(1));
    let next_update = now.plus(ttl);
    let mut pem = String::new();
    for root in &state.roots {
        let of_root = listed.iter().filter(|leaf| leaf.root == root.generation);
        let list = CertificateRevocationListParams {
            this_update: now.minus(SKEW).system_time().into(),
            next_update: next_update.system_time().into(),
            crl_number: SerialNumber::from(number),
            issuing_distribution_point: None,
            revoked_certs: of_root.filter_map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let failed = |source| CaError::Make { what: "a revocation list", source };
        let list = list.signed_by(&issuer(root)?).map_err(failed)?;
        pem.push_str(&list.pem().map_err(failed)?);
    }
    Ok(Some(Crl { number, made_at: now, next_update, roots, revoked, pem }))
}

/// Returns the entry of a certificate in a revocation list; `None` if it is not revoked.
fn entry(leaf: &&Leaf) -> Option<RevokedCertParams> {
    let Revocation { at, reason } = leaf.revoked?;
    Some(RevokedCertParams {
        serial_number: SerialNumber::from_slice(&leaf.serial.0),
        revocation_time: at.system_time().into(),
        reason_code: reason_code(reason),
        invalidity_date: None,
    })
}

/// "The reason code CRL entry extension SHOULD be absent instead of using the unspecified (0) value" (RFC 5280 §5.3.1).
fn reason_code(reason: Reason) -> Option<RevocationReason> {
    match reason {
        Reason::Unspecified => None,
        Reason::KeyCompromise => Some(RevocationReason::KeyCompromise),
        Reason::Superseded => Some(RevocationReason::Superseded),
        Reason::CessationOfOperation => Some(RevocationReason::CessationOfOperation),
        Reason::PrivilegeWithdrawn => Some(RevocationReason::PrivilegeWithdrawn),
    }
}
