//! Disposable members: what is left of one that is gone, and who gets a certificate afterwards.

use std::sync::Arc;

use super::{
    machines::{Member, facts},
    replicas::{Shared, pair},
    *,
};
use crate::MachineKey;

const MINUTE: Duration = Duration::from_secs(60);

fn invite(authority: &Authority, is_disposable: bool) -> JoinToken {
    let terms = Invitation { uses: 9, used: 0, is_server: false, is_disposable };
    authority.invite(&identity("web"), terms, 30 * DAY, start()).unwrap().0
}

fn candidate(token: &JoinToken, node: &str, key: &MachineKey) -> Candidate {
    Candidate {
        request: KeyRequest::naming(None).unwrap().request,
        token: token.clone(),
        node: node.parse().ok(),
        ttl: None,
        machine: Some(key.id()),
        member: Some(NewMember {
            attempt: node.into(),
            service: None,
            if_name_is_taken: NameClash::Rename,
            former: None,
            replaces: Vec::new(),
        }),
    }
}

fn join(authority: &Authority, token: &JoinToken, node: &str) -> Member {
    let key = MachineKey::random().unwrap();
    let candidate = candidate(token, node, &key);
    Member { key, certificate: facts(&authority.admit(&candidate, start()).unwrap().signed) }
}

/// The first replica forgets all disposable members, and the second one learns that from the store.
fn forget_all(shared: &mut Shared, [one, two]: &[Authority; 2], now: SystemTime) {
    for (authority, gone) in [(one, one.roll().unwrap().disposable), (two, [].into()), (one, [].into())] {
        let forgetting = Forgetting { gone: Arc::new(gone), agreed_at: now.into() };
        let Merged { put, remove, .. } = authority.merge_and_forget(&shared.0, &forgetting, now).unwrap();
        shared.0.retain(|record| !remove.contains(&record.name));
        shared.put(&put);
    }
}

fn certificates(shared: &Shared) -> usize {
    shared.0.iter().filter(|record| record.name.starts_with("certificates/")).count()
}

#[test]
fn the_files_of_a_disposable_member_serve_a_restart_but_nobody_once_it_is_forgotten() {
    let (_dirs, replicas, mut shared) = pair();
    let files = join(&replicas[0], &invite(&replicas[0], true), "web-1");
    let running = files.renew(&replicas[0], start()).unwrap();
    assert_eq!(files.certificate.not_after, start() + FIRST_TTL);
    assert!(!files.certificate.is_only_for_memory() && running.certificate.is_only_for_memory());
    shared.settle(&replicas, start());
    assert!(files.renew(&replicas[1], start() + HOUR).unwrap().certificate.is_only_for_memory());
    shared.settle(&replicas, start() + HOUR);

    let later = start() + HOUR + 5 * MINUTE;
    forget_all(&mut shared, &replicas, later);
    assert_eq!(certificates(&shared), 0);
    for replica in &replicas {
        assert_eq!(files.renew(replica, later).err(), Some(RenewalError::Ended));
        assert!(replica.has_forgotten(running.certificate.serial.parse().unwrap()));
    }
}

#[test]
fn a_disposable_member_that_was_cut_off_returns_unless_it_has_neither_a_record_nor_an_invitation() {
    for (away, is_revoked) in [(10 * MINUTE, false), (9 * DAY, false), (10 * MINUTE, true), (9 * DAY, true)] {
        let (_dirs, replicas, mut shared) = pair();
        let (authority, now) = (&replicas[0], start() + away);
        let token = invite(authority, true);
        let files = join(authority, &token, "web-1");
        let running = files.renew(authority, start()).unwrap();
        shared.settle(&replicas, start());
        forget_all(&mut shared, &replicas, start() + 5 * MINUTE);
        if is_revoked {
            authority.remove_token(token.id(), now).unwrap();
        }
        (0..2).for_each(|_| drop(authority.issue(&spec("other", "other"), now).unwrap()));
        assert_eq!(files.renew(authority, now).err(), Some(RenewalError::Ended));
        let returned = running.renew(authority, now).map(|member| member.certificate.disposable);
        assert_eq!(
            returned,
            if is_revoked && away > DAY {
                Err(RenewalError::Ended)
            } else {
                Ok(running.certificate.disposable)
            }
        );
    }
}

#[test]
fn a_forgotten_certificate_can_be_revoked_and_a_lasting_one_is_never_forgotten() {
    let (_dirs, replicas, mut shared) = pair();
    let [disposable, _] = [true, false].map(|kind| join(&replicas[0], &invite(&replicas[0], kind), "web"));
    shared.settle(&replicas, start());
    let later = start() + 5 * MINUTE;
    forget_all(&mut shared, &replicas, later);
    assert_eq!(certificates(&shared), 1);
    replicas[1].revoke(disposable.certificate.serial.parse().unwrap(), Reason::KeyCompromise, later).unwrap();
    forget_all(&mut shared, &replicas, later);
    assert_eq!(disposable.renew(&replicas[0], later).err(), Some(RenewalError::Revoked));
}

#[test]
fn a_rotation_waits_for_a_disposable_member_only_while_it_is_there() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    join(&authority, &invite(&authority, true), "web-1");
    authority.rotate(Force::No, start()).unwrap();
    let waits =
        || authority.rotation(start()).map(|step| (step.without_new_root.len(), step.on_old_root.len()));
    assert_eq!(waits().unwrap(), (1, 1));
    authority.note_absent(&authority.roll().unwrap().disposable).unwrap();
    assert_eq!(waits().unwrap(), (0, 0));
}

#[test]
fn a_conversion_reaches_what_another_replica_signs_meanwhile_and_no_other_invitation() {
    let (_dirs, replicas, mut shared) = pair();
    let [group, single] = [(); 2].map(|()| invite(&replicas[0], false));
    let (first, kept) = (join(&replicas[0], &group, "web-1"), join(&replicas[0], &single, "web-db"));
    shared.settle(&replicas, start());
    let conversion = replicas[0].make_disposable(group.id(), &["*".into()], start()).unwrap().unwrap();
    assert_eq!(conversion.converted, ["web-1".parse().unwrap()]);
    let [renewed, second] =
        [first.renew(&replicas[1], start()).unwrap(), join(&replicas[1], &group, "web-2")];
    shared.settle(&replicas, start());
    let is_disposable =
        |member: &Member| member.renew(&replicas[1], start()).unwrap().certificate.disposable.is_some();
    assert_eq!([&renewed, &second, &kept].map(is_disposable), [true, true, false]);

    shared.settle(&replicas, start());
    forget_all(&mut shared, &replicas, start() + 9 * DAY);
    forget_all(&mut shared, &replicas, start() + 9 * DAY);
    assert_eq!(first.renew(&replicas[0], start() + 9 * DAY).err(), Some(RenewalError::Ended));
}

#[test]
fn machines_of_an_earlier_release_are_converted_only_by_name() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let token = invite(&authority, false);
    for node in ["spot-1", "spot-2", "main"] {
        join(&authority, &token, node);
    }
    let as_before = |state: &mut state::CaState| {
        for leaf in &mut state.leaves {
            leaf.claim = leaf.machine().map(|machine| machine.in_claim(Some(Fingerprint::of(b"attempt"))));
        }
        Ok(())
    };
    authority.update(start().into(), as_before).unwrap();
    let convert = |patterns: &[String]| {
        let conversion = authority.make_disposable(token.id(), patterns, start()).unwrap().unwrap();
        (conversion.converted.len(), conversion.earlier.len())
    };
    assert_eq!(convert(&[]), (0, 3));
    assert_eq!(convert(&["spot-*".into()]), (2, 1));
    let roll = authority.roll().unwrap();
    let names = [("web", "spot-1"), ("web", "spot-lost"), ("web", "main"), ("other", "spot-lost")];
    assert_eq!(
        names.map(|(service, node)| roll.is_disposable(service, node, None)),
        [true, true, false, false]
    );
}

#[test]
fn a_disposable_member_returns_after_a_whole_rotation_that_it_has_missed() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let files = join(&authority, &invite(&authority, true), "web-1");
    let running = files.renew(&authority, start()).unwrap();
    authority.note_absent(&authority.roll().unwrap().disposable).unwrap();
    (0..3).for_each(|_| drop(authority.rotate(Force::No, start()).unwrap()));
    assert!([running, files].iter().all(|member| member.ask(&authority, false, start() + MINUTE).is_ok()));
}

#[test]
fn a_disposable_invitation_takes_no_name_from_a_lasting_machine() {
    let directory = CaDirectory::new();
    let authority = directory.init();
    let lasting = join(&authority, &invite(&authority, false), "web-1");
    let replace = |is_disposable| {
        let mut candidate =
            candidate(&invite(&authority, is_disposable), "web-1", &MachineKey::random().unwrap());
        let member = candidate.member.as_mut().unwrap();
        (member.if_name_is_taken, member.replaces) = (NameClash::Refuse, vec![lasting.key.id()]);
        authority.admit(&candidate, start())
    };
    assert!(matches!(replace(true), Err(CaError::NameTaken { .. })));
    assert_eq!(replace(false).unwrap().revoked.len(), 1);
}
