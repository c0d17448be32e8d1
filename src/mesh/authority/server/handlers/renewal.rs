//! Finds out which certificate a client may renew: that of its handshake, or one that it shows with the key of its machine.

use http::{HeaderMap, StatusCode};

use super::{CaRejection, CaServerState};
use crate::protocol::{MACHINE_FIELD, MEMBER_FIELD, SHOWN_FIELD};
use data_encoding::BASE64;
use outrigger_identity::{
    CertificateDer, CertificateInfo, MachineKey,
    ca::{MachineId, NodeName, Presented, Proof},
};
use outrigger_telemetry::metrics::CaResult;

/// The machine that has signed `csr`; `None` if the request has no such signature.
pub(super) fn machine(fields: &HeaderMap, csr: &str) -> Result<Option<MachineId>, CaRejection> {
    verify(fields.get(MACHINE_FIELD).map(|proof| proof.to_str().unwrap_or_default()), csr)
}

/// The same for a proof from elsewhere.
pub(super) fn verify(proof: Option<&str>, csr: &str) -> Result<Option<MachineId>, CaRejection> {
    let verify = |proof| {
        MachineKey::verify(proof, csr).ok_or_else(|| refused("the signature of the machine is wrong"))
    };
    proof.map(verify).transpose()
}

/// Returns the certificate to renew, and what the client has proved. `caller` is the certificate of the handshake.
pub(super) fn authorize(
    shared: &CaServerState,
    caller: Option<&CertificateInfo>,
    fields: &HeaderMap,
    machine: Option<MachineId>,
    node: Option<NodeName>,
) -> Result<(Presented, Proof), CaRejection> {
    let (certificate, is_root_trusted) = match (caller, fields.get(SHOWN_FIELD), machine) {
        (Some(caller), ..) => (caller.clone(), true),
        (None, Some(shown), Some(_)) => {
            let shown = CertificateDer::from(BASE64.decode(shown.as_bytes()).unwrap_or_default());
            let standing = shared.trust.standing(&[shown]);
            let standing = standing.ok_or_else(|| refused("the certificate is not from this authority"))?;
            (standing.certificate, standing.is_root_trusted)
        }
        (None, ..) => return Err(refused("neither a token nor a certificate was presented")),
    };
    refuse_banned(shared, &certificate, machine)?;
    let presented = Presented::of(&certificate);
    let presented =
        presented.ok_or_else(|| refused("the certificate's serial number is not from this authority"))?;
    let presented = presented.asking_for(node.filter(|_| fields.contains_key(MEMBER_FIELD)));
    Ok((presented, Proof { machine, is_root_trusted, has_certificate_key: caller.is_some() }))
}

/// The directory may not know a banned certificate, so its lists let that pass the handshake.
pub(super) fn refuse_banned(
    shared: &CaServerState,
    certificate: &CertificateInfo,
    machine: Option<MachineId>,
) -> Result<(), CaRejection> {
    let held = shared.trust.held();
    if held.bans(certificate) || held.record().ban_of(None, machine).is_some() {
        return Err(refused("the certificate is revoked, or its machine was removed"));
    }
    Ok(())
}

fn refused(reason: &str) -> CaRejection {
    CaRejection::new(StatusCode::FORBIDDEN, CaResult::Certificate, reason)
}
