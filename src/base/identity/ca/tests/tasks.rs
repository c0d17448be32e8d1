//! Tasks that an entry has admitted: their names, and their return.

use super::*;
use crate::{CertificateInfo, MachineKey};

fn candidate(machine: MachineId, service: &str, node: &str) -> PodCandidate {
    let bearer = Bearer::Task { machine, entry: TokenId::of_entry("ci", service) };
    PodCandidate { request: KeyRequest::naming(None).unwrap().request, spec: spec(service, node), bearer }
}

#[test]
fn a_task_gets_neither_the_name_nor_the_key_of_another_member() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    authority.issue(&spec("pay", "pay-1"), start()).unwrap();
    let [one, other] = [(); 2].map(|()| MachineKey::random().unwrap().id());
    let asked = [
        (one, "web", "a"),
        (one, "web", "a"),
        (other, "web", "a"),
        (other, "web", "pay-1"),
        (one, "cart", "b"),
    ];
    let candidates = asked.map(|(machine, service, node)| candidate(machine, service, node));
    let proposals = authority.propose_pods(&candidates, start()).unwrap();
    assert!(proposals[..2].iter().all(|proposal| proposal.as_ref().unwrap().0.leaf.is_disposable()));
    assert!(
        proposals[2..]
            .iter()
            .all(|proposal| matches!(proposal, Err(CaError::Token(TokenError::OtherMember))))
    );
}

#[test]
fn a_task_without_a_record_returns_only_while_its_entry_exists() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let machine = MachineKey::random().unwrap().id();
    // A proposal is not recorded, so the authority knows nothing of this task.
    let (signed, _) =
        authority.propose_pods(&[candidate(machine, "web", "a")], start()).unwrap().remove(0).unwrap();
    let certificate = CertificateDer::from_pem_slice(signed.certificate.as_bytes()).unwrap();
    let presented = Presented::of(&CertificateInfo::read(&certificate).unwrap()).unwrap();
    let proof = Proof { machine: Some(machine), has_certificate_key: true, is_root_trusted: true };
    let renew = |entry: &str| {
        authority.note_entries([TokenId::of_entry(entry, "web")].into());
        authority.renew_with(&KeyRequest::naming(None).unwrap().request, &presented, proof, None, start())
    };
    assert!(matches!(renew("another"), Err(CaError::Renewal(RenewalError::Ended))));
    assert!(renew("ci").unwrap().leaf.is_disposable());
}
