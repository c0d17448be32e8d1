//! Machines that return with their key: after their certificate has expired, and to an authority from a backup.

use super::*;
use crate::{CertificateInfo, MachineKey};

/// A machine and its latest certificate.
pub(super) struct Member {
    pub(super) key: MachineKey,
    pub(super) certificate: CertificateInfo,
}

impl Member {
    fn join(authority: &Authority, key: Option<MachineKey>) -> Self {
        let token = authority.create_token(&identity("web"), HOUR, start()).unwrap().0;
        let candidate = Candidate {
            request: KeyRequest::naming(None).unwrap().request,
            token,
            node: Some("web-1".parse().unwrap()),
            ttl: None,
            machine: key.as_ref().map(MachineKey::id),
            member: None,
        };
        let signed = authority.admit(&candidate, start()).unwrap().signed;
        Self { key: key.unwrap_or_else(|| MachineKey::random().unwrap()), certificate: facts(&signed) }
    }

    fn new(authority: &Authority) -> Self {
        Self::join(authority, MachineKey::random().ok())
    }

    pub(super) fn renew(&self, authority: &Authority, now: SystemTime) -> Result<Self, RenewalError> {
        self.ask(authority, true, now)
    }

    pub(super) fn ask(
        &self,
        authority: &Authority,
        is_root_trusted: bool,
        now: SystemTime,
    ) -> Result<Self, RenewalError> {
        let has_certificate_key = is_root_trusted && now < self.certificate.not_after;
        let proof = Proof { machine: Some(self.key.id()), has_certificate_key, is_root_trusted };
        let request = KeyRequest::naming(None).unwrap().request;
        match authority.renew_with(&request, &Presented::of(&self.certificate).unwrap(), proof, None, now) {
            Ok(signed) => Ok(Self { key: self.key.clone(), certificate: facts(&signed) }),
            Err(CaError::Renewal(reason)) => Err(reason),
            Err(other) => panic!("{other:?}"),
        }
    }

    fn with_another_key(&self) -> Self {
        Self { key: MachineKey::random().unwrap(), certificate: self.certificate.clone() }
    }
}

pub(super) fn facts(signed: &Signed) -> CertificateInfo {
    CertificateInfo::read(&certificate(&signed.certificate)).unwrap()
}

fn authority(directory: &CaDirectory, renew_after_expiry: Duration) -> Authority {
    let authority = directory.init();
    authority.apply_terms(Terms { renew_after_expiry, ..Terms::default() });
    authority
}

/// Changes the state twice at `now`, after which old records are gone.
fn work(authority: &Authority, now: SystemTime) {
    for _ in 0..2 {
        authority.issue(&spec("other", "other"), now).unwrap();
    }
}

#[test]
fn a_machine_returns_under_its_names_within_the_period_and_only_with_its_key() {
    let directory = CaDirectory::new();
    let authority = authority(&directory, 90 * DAY);
    let member = Member::new(&authority);
    let later = start() + 60 * DAY;
    work(&authority, later);
    assert_eq!(authority.status(later).unwrap().away.len(), 1);
    assert_eq!(member.with_another_key().renew(&authority, later).err(), Some(RenewalError::Expired));
    let CertificateInfo { id, machine, node, .. } = member.renew(&authority, later).unwrap().certificate;
    assert_eq!((id, machine, node), (identity("web"), Some(member.key.id()), "web-1".parse().ok()));
    assert_eq!(authority.status(later).unwrap().away, []);
}

#[test]
fn a_copy_of_a_disk_ends_with_the_period_although_the_machine_goes_on() {
    let directory = CaDirectory::new();
    let authority = authority(&directory, 90 * DAY);
    let copy = Member::new(&authority);
    let member = copy.renew(&authority, start() + 80 * DAY).unwrap();
    assert_eq!(copy.renew(&authority, start() + 92 * DAY).err(), Some(RenewalError::Expired));
    assert!(member.renew(&authority, start() + 92 * DAY).is_ok());
}

#[test]
fn a_period_of_zero_renews_only_valid_certificates() {
    let directory = CaDirectory::new();
    let authority = authority(&directory, Duration::ZERO);
    let member = Member::new(&authority);
    assert!(member.renew(&authority, start() + HOUR).is_ok());
    assert_eq!(member.renew(&authority, start() + DAY).err(), Some(RenewalError::Expired));
}

#[test]
fn a_member_without_a_machine_gets_one_only_while_its_certificate_is_valid() {
    let directory = CaDirectory::new();
    let authority = authority(&directory, 90 * DAY);
    let member = Member::join(&authority, None);
    assert_eq!(member.certificate.machine, None);
    assert_eq!(member.renew(&authority, start() + 25 * HOUR).err(), Some(RenewalError::Expired));
    let renewed = member.renew(&authority, start() + HOUR).unwrap();
    assert_eq!(renewed.certificate.machine, Some(member.key.id()));
    // Whoever has only stolen the certificate cannot escape a ban with a key of their own.
    let thief = renewed.with_another_key().renew(&authority, start() + 2 * HOUR).unwrap();
    assert_eq!(thief.certificate.machine, Some(member.key.id()));
}

#[test]
fn an_unknown_machine_is_believed_only_with_its_key_and_a_trusted_root() {
    let directories = [CaDirectory::new(), CaDirectory::new()];
    let [present, restored] = directories.each_ref().map(|directory| authority(directory, 90 * DAY));
    let member = Member::new(&present);
    let now = start() + HOUR;
    assert_eq!(Member::join(&present, None).renew(&restored, now).err(), Some(RenewalError::Unknown));
    assert_eq!(member.with_another_key().renew(&restored, now).err(), Some(RenewalError::Unknown));
    assert_eq!(member.ask(&restored, false, now).err(), Some(RenewalError::Unknown));
    assert_eq!(member.renew(&restored, now).unwrap().certificate.node, member.certificate.node);
}

#[test]
fn a_machine_that_has_missed_a_whole_rotation_is_still_known() {
    let directory = CaDirectory::new();
    let authority = authority(&directory, 90 * DAY);
    let member = Member::new(&authority);
    let later = start() + 10 * DAY;
    for _ in 0..3 {
        authority.rotate(Force::No, later).unwrap();
    }
    work(&authority, later);
    assert!(member.ask(&authority, false, later).is_ok());
}

#[test]
fn an_earlier_certificate_does_not_bring_a_revoked_machine_back() {
    let directory = CaDirectory::new();
    let authority = authority(&directory, 90 * DAY);
    let earlier = Member::new(&authority);
    let latest = earlier.renew(&authority, start() + HOUR).unwrap();
    authority
        .revoke(latest.certificate.serial.parse().unwrap(), Reason::KeyCompromise, start() + HOUR)
        .unwrap();
    assert_eq!(earlier.renew(&authority, start() + 3 * DAY).err(), Some(RenewalError::Revoked));
    assert_eq!(authority.decisions(start() + HOUR).unwrap().machines[0].0, latest.key.id());
}

#[test]
fn a_restored_authority_refuses_an_earlier_token_under_a_removed_name() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let token = authority.create_token(&identity("web"), DAY, start()).unwrap().0;
    let node: NodeName = "web-1".parse().unwrap();
    let removed = vec![(identity("web"), node.clone(), Stamp::from(start() + HOUR))];
    authority.apply_terms(Terms { removed, ..Terms::default() });
    let request = KeyRequest::naming(None).unwrap().request;
    let joined = authority.join(&request, &token, Some(node), None, start() + 2 * HOUR);
    assert!(matches!(joined, Err(CaError::Token(TokenError::Removed))), "{joined:?}");
}

#[test]
fn a_forgotten_machine_stays_out_once_its_name_is_removed() {
    let directories = [CaDirectory::new(), CaDirectory::new()];
    let [present, forgetful] = directories.each_ref().map(|directory| authority(directory, 90 * DAY));
    let member = Member::new(&present);
    let removed_at = |time: SystemTime| {
        let removed = vec![(identity("web"), "web-1".parse().unwrap(), Stamp::from(time))];
        forgetful.apply_terms(Terms { removed, ..Terms::default() });
        member.renew(&forgetful, start() + 100 * DAY).err()
    };
    assert_eq!(removed_at(start() + 99 * DAY), Some(RenewalError::Revoked));
    // That was an earlier machine with this name.
    assert_eq!(removed_at(start() - Duration::from_secs(2)), None);
}
