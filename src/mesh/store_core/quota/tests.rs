//! What fits into a store whose quotas are used up.

use super::*;
use crate::{
    command::{Command, Lifetime, Request},
    key::{OpId, Revision},
    kv::LIMITS_KEY,
};

/// A leader and its state.
struct Leader {
    kv: Kv,
    sequence: u64,
    /// Number of commands that needed an admission.
    admitted: usize,
}

fn key(text: &str) -> Key {
    Key::new(text).unwrap()
}

fn put(name: &str, size: usize) -> Transaction {
    Transaction::put(key(name), vec![b'x'; size].into(), Lifetime::Forever)
}

impl Leader {
    fn new(settings: &[(&str, &'static str)]) -> Self {
        let mut leader = Self { kv: Kv::default(), sequence: 0, admitted: 0 };
        for (name, value) in settings {
            leader.write(Transaction::put(key(name), (*value).into(), Lifetime::Forever)).unwrap();
        }
        leader
    }

    fn judge(&self, transaction: &Transaction, priority: Priority) -> Verdict {
        Quotas::new(&self.kv).judge(transaction, &Usage::default(), priority)
    }

    fn write(&mut self, transaction: Transaction) -> Result<CommandResult, Quota> {
        let request = match self.judge(&transaction, Priority::Member) {
            Verdict::Exceeds(quota) => return Err(quota),
            Verdict::Reads(outcome) => return Ok(outcome.result),
            Verdict::Fits { needs_admission: false, .. } => Request::Transact(transaction),
            Verdict::Fits { needs_admission: true, .. } => {
                self.admitted += 1;
                Request::Admitted(transaction)
            }
        };
        self.sequence += 1;
        let op = OpId { client: 1, sequence: self.sequence };
        let result = self.kv.apply(&Command { op, at_ms: 1, author: "a".into(), request }).result;
        assert_ne!(result, CommandResult::Full, "what the leader accepts, replicas must apply");
        Ok(result)
    }

    /// Writes ever smaller values until none fits, and returns the quota that is used up.
    fn fill(&mut self, prefix: &str) -> Quota {
        let mut size = 256 << 10;
        loop {
            match self.write(put(&format!("{prefix}{}", self.sequence), size)) {
                Ok(_) => {}
                Err(quota) if size == 0 => return quota,
                Err(_) => size /= 2,
            }
        }
    }
}

const SMALL: [(&str, &str); 2] = [
    (LIMITS_KEY, r#"{"bytes": 1048576}"#),
    (QUOTAS_KEY, r#"{"idempotency": 2500000, "idempotency_per_service": 1000000}"#),
];
const STEERING: [&str; 5] = ["routes/a", "intentions/a", "canaries/a", "rollouts/a", "outrigger/authority"];

#[test]
fn each_quota_fills_without_taking_from_another() {
    let mut leader = Leader::new(&SMALL);
    assert_eq!(leader.fill("data/"), Quota::Applications);
    assert_eq!(leader.fill("outrigger/idempotency/greedy/"), Quota::Service("greedy".into()));
    assert_eq!(leader.fill("outrigger/idempotency/"), Quota::Service("".into()));
    assert!(leader.write(put("outrigger/idempotency/pay/1", 1000)).is_ok());
    assert_eq!(leader.fill("outrigger/idempotency/pay/"), Quota::Records);
    for name in STEERING {
        assert!(leader.write(put(name, 100_000)).is_ok(), "{name}");
    }
    assert_eq!(Kv::from_bytes(&leader.kv.to_bytes()).unwrap().usage(), leader.kv.usage());
}

#[test]
fn the_number_of_keys_is_limited_for_applications_alone() {
    let mut leader = Leader::new(&[(LIMITS_KEY, r#"{"keys": 2}"#)]);
    let fits = ["a", "b", "c", "routes/a"].map(|name| leader.write(put(name, 1)).is_ok());
    assert_eq!(fits, [true, true, false, true]);
}

#[test]
fn a_store_far_from_its_limits_needs_no_admission() {
    let mut leader = Leader::new(&SMALL);
    for name in ["a", "routes/a", "outrigger/idempotency/pay/1"] {
        leader.write(put(name, 300_000)).unwrap();
    }
    assert_eq!(leader.admitted, 0);
}

#[test]
fn a_full_quota_still_replays_and_settles_its_records() {
    let mut leader = Leader::new(&SMALL);
    let claim = |name: &str| {
        Transaction { otherwise: vec![Operation::Get(key(name))], ..put(name, 100) }
            .if_modified_at(key(name), Revision(0))
    };
    let (first, second) = ("outrigger/idempotency/pay/first", "outrigger/idempotency/pay/second");
    leader.write(claim(first)).unwrap();
    leader.fill("outrigger/idempotency/pay/");
    assert_eq!(leader.write(claim(second)), Err(Quota::Service("pay".into())));
    leader.write(put(first, 64 << 10)).unwrap();
    let stored = OperationResult::Got(leader.kv.get(&key(first)).cloned());
    assert_eq!(
        leader.write(claim(first)),
        Ok(CommandResult::Transacted { held: false, results: vec![stored] })
    );
}

#[test]
fn a_transaction_may_make_room_for_itself_but_not_hide_growth_in_its_other_branch() {
    let mut leader = Leader::new(&SMALL);
    leader.fill("data/");
    let hidden = Transaction { otherwise: put("large", 9000).then, ..Transaction::delete(key("none")) };
    assert_eq!(leader.write(hidden), Err(Quota::Applications));
    let mut replace = put("large", 9000);
    replace.then.insert(0, Operation::DeletePrefix("data/".to_owned()));
    assert!(leader.write(replace).is_ok());
}

#[test]
fn writes_that_are_not_applied_yet_count() {
    let leader = Leader::new(&SMALL);
    let (quotas, mut pending) = (Quotas::new(&leader.kv), Usage::default());
    let write = put("a", 400_000);
    let Verdict::Fits { growth, .. } = quotas.judge(&write, &pending, Priority::Member) else { panic!() };
    (0..2).for_each(|_| pending.reserve(&growth));
    assert_eq!(quotas.judge(&write, &pending, Priority::Member), Verdict::Exceeds(Quota::Applications));
    (0..2).for_each(|_| pending.release(&growth));
    assert_eq!(pending, Usage::default());
}

#[test]
fn members_that_fill_the_quota_of_the_mesh_do_not_stop_the_operator() {
    let mut leader = Leader::new(&[]);
    leader.write(put("canaries/pay", 100)).unwrap();
    assert_eq!(leader.fill("intentions/"), Quota::Mesh);
    assert!(leader.write(put("canaries/pay", 5000)).is_ok());
    assert!(matches!(leader.judge(&put("routes/new", 100), Priority::Steering), Verdict::Fits { .. }));
}

#[test]
#[ignore = "full level: takes seconds of CPU"]
fn an_hour_of_fifty_records_a_second_fits_by_default_without_a_warning() {
    let mut leader = Leader::new(&[]);
    // 1 kB of body, and 300 bytes for the header and the rest. All records share these bytes.
    let response = Bytes::from(vec![0; 1324]);
    let marker = Bytes::from(format!(r#"{{"service":"payments","fingerprint":"{:0128}"}}"#, 0));
    for minute in 0..60 * 50 {
        let mut then = Vec::new();
        for number in minute * 60..(minute + 1) * 60 {
            let mut add = |name: String, value: &Bytes| {
                let key = key(&format!("outrigger/idempotency/{name}"));
                then.push(Operation::Put { key, value: value.clone(), stay: Lifetime::Ttl(3_600_000) });
            };
            add(format!("payments/{number:032x}/{number:032x}"), &response);
            add(format!("{number:064x}"), &marker);
        }
        leader.write(Transaction { then, ..Transaction::default() }).unwrap();
    }
    let quota = Quota::Service("payments".into());
    let size = Quotas::new(&leader.kv).size(&quota).unwrap();
    let used = leader.kv.usage().of(&quota);
    assert!(used.keys == 2 * 50 * 3600 && used.bytes < size.bytes * 8 / 10, "{used:?}");
}

#[test]
fn quotas_outside_their_range_are_rejected() {
    assert_eq!(RecordQuotas::read(b"{}"), Ok(RecordQuotas::default()));
    for wrong in
        ["", r#"{"idempotency": 5}"#, r#"{"idempotency_per_service": 3000000000}"#, r#"{"bytes": 1}"#]
    {
        assert!(RecordQuotas::read(wrong.as_bytes()).is_err(), "{wrong}");
    }
}

#[test]
fn data_of_applications_does_not_displace_the_changes_of_the_mesh() {
    let mut leader = Leader::new(&[]);
    leader.write(put("routes/a", 10)).unwrap();
    (0..40).for_each(|_| drop(leader.write(put("data", 512 << 10)).unwrap()));
    assert!(leader.kv.changes_after(Revision(0), "", 0).is_err());
    assert_eq!(leader.kv.changes_after(Revision(0), "routes/", 0).unwrap().0.len(), 1);
    assert_eq!(leader.kv.changes_among(&["routes/", "outrigger/bundle"], Revision(0)).unwrap().0.len(), 1);
}

#[test]
fn a_page_of_large_changes_stays_small_enough_for_a_call() {
    let mut leader = Leader::new(&[]);
    (0..12).for_each(|_| drop(leader.write(put("data", 512 << 10)).unwrap()));
    let (changes, to) = leader.kv.changes_after(Revision(0), "", 0).unwrap();
    assert_eq!((changes.len(), to), (2, Revision(2)));
}
