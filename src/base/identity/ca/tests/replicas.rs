//! Invitations, and replicas of an authority that exchange records.

use super::*;

/// The records in the store, the oldest first.
#[derive(Clone, Default)]
pub(super) struct Shared(pub(super) Vec<Record>);

impl Shared {
    /// Returns the number of writes.
    fn sync(&mut self, authority: &Authority, now: SystemTime) -> usize {
        let Merged { put, remove, .. } = authority.merge(&self.0, now).unwrap();
        self.0.retain(|record| !remove.contains(&record.name));
        self.put(&put);
        put.len() + remove.len()
    }

    pub(super) fn put(&mut self, records: &[Record]) {
        for record in records {
            match self.0.iter_mut().find(|stored| stored.name == record.name) {
                Some(stored) => *stored = record.clone(),
                None => self.0.push(record.clone()),
            }
        }
    }

    /// The second replica's clock is a minute behind.
    pub(super) fn settle(&mut self, [one, two]: &[Authority; 2], now: SystemTime) {
        let mut round = || self.sync(one, now) + self.sync(two, now - Duration::from_secs(60));
        assert!((0..4).any(|_| round() == 0), "the replicas keep overwriting each other");
        assert_eq!(one.published(now).unwrap(), two.published(now).unwrap());
    }
}

pub(super) fn pair() -> ([CaDirectory; 2], [Authority; 2], Shared) {
    let (dirs, mut shared) = ([CaDirectory::new(), CaDirectory::new()], Shared::default());
    let one = dirs[0].init();
    one.write_replica_note(Some(&ReplicaNote::default())).unwrap();
    shared.sync(&one, start());
    let two = Authority::replicate(&dirs[1].0, &key(), &shared.0, start()).unwrap();
    (dirs, [one, two], shared)
}

fn invite(authority: &Authority, uses: u32) -> JoinToken {
    authority
        .invite(
            &identity("web"),
            Invitation { uses, used: 0, is_server: false, is_disposable: false },
            HOUR,
            start(),
        )
        .unwrap()
        .0
}

fn candidate(token: &JoinToken, attempt: &str) -> Candidate {
    Candidate {
        request: KeyRequest::naming(None).unwrap().request,
        token: token.clone(),
        node: Some("host".parse().unwrap()),
        ttl: None,
        machine: None,
        member: Some(NewMember {
            attempt: attempt.to_owned(),
            service: None,
            if_name_is_taken: crate::ca::NameClash::Rename,
            former: None,
            replaces: Vec::new(),
        }),
    }
}

fn refusal(authority: &Authority, candidate: &Candidate, now: SystemTime) -> TokenError {
    match authority.admit(candidate, now) {
        Err(CaError::Token(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

fn is_revoked(authority: &Authority, leaf: &Leaf, now: SystemTime) -> bool {
    lists(&authority.crl(now).unwrap())[0].1.contains(&leaf.serial.to_string())
}

#[test]
fn an_invitation_admits_its_number_under_different_names_and_a_repeated_attempt_counts_once() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let token = invite(&authority, 2);
    let leaves = ["a", "a", "b", "b"]
        .map(|attempt| authority.admit(&candidate(&token, attempt), start()).unwrap().signed.leaf);
    assert_eq!(
        leaves.each_ref().map(|leaf| leaf.node.as_ref().unwrap().as_str()),
        ["host", "host", "host-2", "host-2"]
    );
    assert_eq!(refusal(&authority, &candidate(&token, "c"), start()), TokenError::Spent);
    assert_eq!(refusal(&authority, &candidate(&token, "b"), start() + HOUR), TokenError::Expired);
    authority.revoke(leaves[0].serial, Reason::KeyCompromise, start()).unwrap();
    assert_eq!(refusal(&authority, &candidate(&token, "a"), start()), TokenError::Spent);
}

#[test]
fn a_token_gives_no_other_identity_and_only_an_invitation_makes_a_member() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let token = invite(&authority, 1);
    for other in [identity("shop"), params().trust_domain.authority()] {
        let greedy =
            Candidate { request: KeyRequest::new(&other).unwrap().request, ..candidate(&token, "a") };
        assert!(matches!(authority.admit(&greedy, start()), Err(CaError::Request(RequestError::Identity))));
    }
    let admitted = authority.admit(&candidate(&token, "b"), start()).unwrap();
    assert_eq!((admitted.signed.leaf.identity, admitted.is_server), (identity("web"), false));
    let (plain, _) = authority.create_token(&identity("web"), HOUR, start()).unwrap();
    assert_eq!(refusal(&authority, &candidate(&plain, "a"), start()), TokenError::NoInvitation);
}

#[test]
fn a_proposed_admission_counts_on_all_replicas_once_it_is_stored() {
    let (_dirs, replicas, mut shared) = pair();
    let token = invite(&replicas[0], 1);
    shared.settle(&replicas, start());
    replicas[1].propose(&candidate(&token, "lost the race"), start()).unwrap();
    shared.put(&replicas[1].propose(&candidate(&token, "a"), start()).unwrap().1);
    shared.settle(&replicas, start());
    for replica in &replicas {
        assert_eq!(refusal(replica, &candidate(&token, "b"), start()), TokenError::Spent);
        assert_eq!(replica.status(start()).unwrap().leaves.len(), 1);
    }
}

#[test]
fn revocations_of_both_replicas_hold_also_after_the_store_went_back_or_was_damaged() {
    let (_dirs, replicas, mut shared) = pair();
    let token = invite(&replicas[0], 5);
    let leaves =
        replicas.each_ref().map(|replica| replica.issue(&spec("web", "a"), start()).unwrap().signed.leaf);
    shared.settle(&replicas, start());
    let backup = shared.clone();
    replicas[0].revoke(leaves[1].serial, Reason::Unspecified, start()).unwrap();
    replicas[1].revoke(leaves[0].serial, Reason::Unspecified, start()).unwrap();
    replicas[1].remove_token(token.id(), start()).unwrap();
    let mut forged = shared.clone();
    forged.0.iter_mut().for_each(|record| record.text = record.text.replace("web", "pay"));
    for mut shared in [shared, backup, forged, Shared::default()] {
        shared.settle(&replicas, start());
        assert!(shared.0.len() == 4 && shared.0.iter().all(|record| !record.text.contains("service/pay")));
        for replica in &replicas {
            assert!(leaves.iter().all(|leaf| is_revoked(replica, leaf, start())));
            assert_eq!(refusal(replica, &candidate(&token, "a"), start()), TokenError::Revoked);
        }
    }
}

#[test]
fn a_renewal_by_a_replica_that_missed_the_revocation_is_revoked_as_well() {
    let (_dirs, replicas, mut shared) = pair();
    let first = replicas[0].issue(&spec("web", "a"), start()).unwrap().signed;
    shared.settle(&replicas, start());
    replicas[0].revoke(first.leaf.serial, Reason::KeyCompromise, start() + HOUR).unwrap();
    let presented =
        Presented::of(&crate::CertificateInfo::read(&certificate(&first.certificate)).unwrap()).unwrap();
    let later = start() + HOUR;
    let renewed =
        replicas[1].renew(&KeyRequest::naming(None).unwrap().request, &presented, None, later).unwrap();
    shared.settle(&replicas, later);
    assert!(is_revoked(&replicas[0], &renewed.leaf, later));
}

#[test]
fn two_rotations_at_once_become_one_that_any_replica_continues() {
    let (dirs, replicas, mut shared) = pair();
    let token = invite(&replicas[0], 1);
    replicas[1].rotate(Force::No, start()).unwrap();
    for (at, step) in [(0, RotationStep::Trust), (1, RotationStep::Reissue), (0, RotationStep::Drop)] {
        assert_eq!(replicas[at].rotate(Force::No, start()).unwrap().step, step);
        shared.settle(&replicas, start());
    }
    assert_eq!(replicas[1].issue(&spec("web", "a"), start()).unwrap().signed.leaf.root, 2);
    assert_eq!(replicas[1].admit(&candidate(&token, "b"), start()).unwrap().signed.leaf.root, 2);
    assert!(!dirs[1].file("root-1.key").exists());
}

#[test]
fn expired_records_leave_the_store_and_those_of_another_authority_are_not_touched() {
    let (_dirs, replicas, mut shared) = pair();
    invite(&replicas[0], 1);
    replicas[1].issue(&spec("web", "a"), start()).unwrap();
    // The invitation is remembered for a year.
    for (age, records) in [(Duration::ZERO, 3), (DAY, 3), (DAY + HOUR, 2), (30 * DAY, 2), (367 * DAY, 1)] {
        shared.settle(&replicas, start() + age);
        assert_eq!(shared.0.len(), records, "after {age:?}");
    }
    let dir = CaDirectory::new();
    let foreign = Authority::init(&dir.0, &MasterKey::random().unwrap(), &params(), start()).unwrap();
    assert!(matches!(foreign.merge(&shared.0, start()), Err(CaError::WrongKey { .. })));
}

#[test]
fn many_joins_under_one_name_stop_no_renewal() {
    let dir = CaDirectory::new();
    let authority = dir.init();
    let token = invite(&authority, 40);
    let join = |number: u32| {
        let member = Some(NewMember {
            attempt: number.to_string(),
            service: None,
            if_name_is_taken: crate::ca::NameClash::Keep,
            former: None,
            replaces: Vec::new(),
        });
        authority.admit(&Candidate { member, ..candidate(&token, "") }, start()).unwrap().signed
    };
    let all: Vec<Signed> = (0..40).map(join).collect();
    let presented =
        Presented::of(&crate::CertificateInfo::read(&certificate(&all[0].certificate)).unwrap()).unwrap();
    let renewed = authority.renew(&KeyRequest::naming(None).unwrap().request, &presented, None, start());
    assert_eq!(renewed.unwrap().leaf.node, all[39].leaf.node);
}

#[test]
fn the_token_of_a_pod_gives_a_limited_number_of_certificates_and_no_other_identity() {
    let (_dirs, replicas, mut shared) = pair();
    let request = KeyRequest::naming(None).unwrap().request;
    let pod = |token: &[u8]| PodCandidate {
        request: request.clone(),
        spec: spec("web", "db-0"),
        bearer: Bearer::Pod(Fingerprint::of(token)),
    };
    let proposals = replicas[0].propose_pods(&vec![pod(b"old"); 40], start()).unwrap();
    let records: Vec<_> = proposals.into_iter().flatten().map(|(_, record)| record).collect();
    assert_eq!(records.len(), 32);
    shared.put(&records);
    shared.settle(&replicas, start());
    let greedy = PodCandidate { request: KeyRequest::new(&identity("pay")).unwrap().request, ..pod(b"new") };
    let later = replicas[1].propose_pods(&[pod(b"old"), greedy, pod(b"new")], start()).unwrap();
    assert!(matches!(
        later[..],
        [Err(CaError::Full { .. }), Err(CaError::Request(RequestError::Identity)), Ok(_)]
    ));
}
