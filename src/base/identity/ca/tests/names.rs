//! A name belongs to one machine: replacements, returns, and revocations.

use super::*;
use crate::{CertificateInfo, MachineKey, ca::NameClash};

/// A machine and its latest certificate.
struct Member {
    key: MachineKey,
    signed: Signed,
}

fn invite(authority: &Authority, service: &str, is_disposable: bool) -> JoinToken {
    let invitation = Invitation { uses: 9, used: 0, is_server: false, is_disposable };
    authority.invite(&identity(service), invitation, 30 * DAY, start()).unwrap().0
}

/// A new machine that asks for the name `one`, and may replace `lost`.
fn candidate(token: &JoinToken, lost: &[&Member]) -> (MachineKey, Candidate) {
    let key = MachineKey::random().unwrap();
    let member = NewMember {
        attempt: key.id().to_string(),
        service: None,
        if_name_is_taken: NameClash::Keep,
        former: None,
        replaces: lost.iter().map(|member| member.key.id()).collect(),
    };
    let candidate = Candidate {
        request: KeyRequest::naming(None).unwrap().request,
        token: token.clone(),
        node: "one".parse().ok(),
        ttl: None,
        machine: Some(key.id()),
        member: Some(member),
    };
    (key, candidate)
}

impl Member {
    fn join(authority: &Authority, token: &JoinToken, lost: &[&Self]) -> Result<Self, CaError> {
        let (key, candidate) = candidate(token, lost);
        Ok(Self { key, signed: authority.admit(&candidate, start())?.signed })
    }

    /// With a token from `outrigger ca token create`.
    fn with_token(authority: &Authority) -> Self {
        let (key, candidate) =
            candidate(&authority.create_token(&identity("web"), HOUR, start()).unwrap().0, &[]);
        Self {
            key,
            signed: authority.admit(&Candidate { member: None, ..candidate }, start()).unwrap().signed,
        }
    }

    fn join_again(&self, authority: &Authority, token: &JoinToken, lost: &[&Self]) -> Result<Leaf, CaError> {
        let (_, mut candidate) = candidate(token, lost);
        candidate.member.as_mut().unwrap().former = Some(self.key.id());
        Ok(authority.admit(&candidate, start() + 2 * DAY)?.signed.leaf)
    }

    fn renew(&self, authority: &Authority, name: &str, now: SystemTime) -> Result<String, RenewalError> {
        let shown = CertificateInfo::read(&certificate(&self.signed.certificate)).unwrap();
        let proof = Proof {
            machine: Some(self.key.id()),
            has_certificate_key: now < shown.not_after,
            is_root_trusted: true,
        };
        let presented = Presented::of(&shown).unwrap().asking_for(name.parse().ok());
        match authority.renew_with(&KeyRequest::naming(None).unwrap().request, &presented, proof, None, now) {
            Ok(signed) => Ok(signed.leaf.node.unwrap().to_string()),
            Err(CaError::Renewal(reason)) => Err(reason),
            Err(other) => panic!("{other:?}"),
        }
    }
}

fn is_taken<T>(result: &Result<T, CaError>) -> bool {
    matches!(result, Err(CaError::NameTaken { .. }))
}

#[test]
fn each_start_of_a_container_bans_the_last_one_and_leaves_its_invitation_good() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let token = invite(&authority, "web", false);
    let first = Member::join(&authority, &token, &[]).unwrap();
    let second = Member::join(&authority, &token, &[&first]).unwrap();
    let third = Member::join(&authority, &token, &[&second]).unwrap();
    let decisions = authority.decisions(start()).unwrap();
    assert_eq!(decisions.replaced, [first.key.id(), second.key.id()].into());
    assert_eq!(decisions.machines.len(), 2);
    for now in [start() + HOUR, start() + 2 * DAY] {
        assert_eq!(first.renew(&authority, "", now), Err(RenewalError::Revoked));
        assert!(third.renew(&authority, "", now).is_ok());
    }
}

#[test]
fn a_name_is_kept_against_a_join_at_the_same_time_another_service_and_a_token_file() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let [web, other, shop] = ["web", "web", "shop"].map(|service| invite(&authority, service, false));
    let holder = Member::join(&authority, &web, &[]).unwrap();
    assert!(is_taken(&Member::join(&authority, &web, &[])));
    assert!(is_taken(&Member::join(&authority, &shop, &[&holder])));
    for token in [&other, &shop] {
        assert!(is_taken(&authority.admit(&Candidate { member: None, ..candidate(token, &[]).1 }, start())));
    }
    assert_eq!(authority.leaves().unwrap(), [holder.signed.leaf]);
}

#[test]
fn a_machine_that_joins_again_stays_itself_unless_its_name_has_gone_to_another() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let token = invite(&authority, "web", false);
    let old = Member::join(&authority, &token, &[]).unwrap();
    assert_eq!(old.join_again(&authority, &token, &[]).unwrap().machine(), Some(old.key.id()));
    assert_eq!(authority.decisions(start()).unwrap().machines, []);

    let directory = CaDirectory::new();
    let authority = directory.init();
    let token = invite(&authority, "web", false);
    let old = Member::join(&authority, &token, &[]).unwrap();
    let new = Member::join(&authority, &token, &[&old]).unwrap();
    assert!(is_taken(&old.join_again(&authority, &token, &[&new])));
}

#[test]
fn a_disposable_predecessor_gets_no_ban_and_no_renewal() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let token = invite(&authority, "web", true);
    let old = Member::join(&authority, &token, &[]).unwrap();
    let new = Member::join(&authority, &token, &[&old]).unwrap();
    let decisions = authority.decisions(start()).unwrap();
    assert!(decisions.machines.is_empty() && decisions.certificates.is_empty());
    assert!(new.renew(&authority, "", start()).is_ok());
    for now in [start(), start() + HOUR] {
        assert_eq!(old.renew(&authority, "", now), Err(RenewalError::Succeeded));
    }
}

#[test]
fn a_machine_that_restored_servers_do_not_know_cannot_return_under_a_name_that_they_have_given_away() {
    let directories = [CaDirectory::new(), CaDirectory::new()];
    let [present, restored] = directories.each_ref().map(CaDirectory::init);
    let old = Member::join(&present, &invite(&present, "web", false), &[]).unwrap();
    Member::join(&restored, &invite(&restored, "web", false), &[]).unwrap();
    assert_eq!(old.renew(&restored, "", start() + HOUR), Err(RenewalError::Succeeded));
}

#[test]
fn a_revocation_spares_another_machine_with_the_same_name() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let [first, second] = [(); 2].map(|()| Member::with_token(&authority));
    assert_eq!(
        authority.revoke_with_earlier(second.signed.leaf.serial, Reason::KeyCompromise, start()).unwrap().1,
        0
    );
    let removed = authority.revoke_instances(&[second.signed.leaf], Reason::PrivilegeWithdrawn, start());
    assert_eq!(removed.unwrap().len(), 1);
    assert!(first.renew(&authority, "", start() + 2 * DAY).is_ok());
}

#[test]
fn only_a_sidecar_with_a_token_gets_its_name_in_the_mesh_and_only_if_that_is_free() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let invited = Member::join(&authority, &invite(&authority, "web", false), &[]).unwrap();
    let [first, second] = [(); 2].map(|()| Member::with_token(&authority));
    let names = [&invited, &first, &second].map(|member| member.renew(&authority, "two", start()).unwrap());
    assert_eq!(names, ["one", "two", "one"]);
}
