//! The member `web` against a store with keys and entries of `shop`.

use super::*;
use crate::{EntryView, MemberEntries, PodEntries};
use outrigger_store_core::command::{Compare, Operand, Relation};

/// Hides each entry whose text is `secret`.
struct HidesSecrets;

impl MemberEntries for HidesSecrets {
    fn view<'a>(&'a self, _: &'a Kv, _: &'a str) -> EntryView<'a> {
        Box::new(|_, entry| (entry.value != "secret").then(|| entry.value.clone()))
    }

    fn widened_at(&self, _: &Kv, _: &str, _: &str, _: Revision) -> Option<Revision> {
        None
    }
}

impl PodEntries for HidesSecrets {
    fn view<'a>(&'a self, kv: &'a Kv, service: &'a str) -> EntryView<'a> {
        MemberEntries::view(self, kv, service)
    }

    fn changes_view(&self, _: &Kv, _: &str, _: &Change) -> bool {
        false
    }
}

fn key(text: &str) -> Key {
    Key::new(text).unwrap()
}

fn command(request: Request) -> Command {
    Command { op: crate::Store::next_op().unwrap(), at_ms: 1, author: "a".into(), request }
}

fn put(name: &str, value: &'static str, stay: Lifetime) -> Request {
    Request::Transact(Transaction::put(key(name), value.into(), stay))
}

fn only(operation: Operation) -> Request {
    Request::Transact(Transaction { then: vec![operation], ..Transaction::default() })
}

fn store() -> Kv {
    let mut kv = Kv::default();
    for (name, value) in
        [("web/a", "1"), ("shop/password", "1"), ("routes/all", "1"), ("routes/shop", "secret")]
    {
        kv.apply(&command(put(name, value, Lifetime::Forever)));
    }
    kv
}

fn lease_of(kv: &mut Kv, names: &[&str]) -> LeaseId {
    let granted = kv.apply(&command(Request::Grant { ttl_ms: 60_000 })).result;
    let CommandResult::Leased { lease, .. } = granted else { panic!("{granted:?}") };
    for name in names {
        kv.apply(&command(put(name, "1", Lifetime::Lease(lease))));
    }
    lease
}

fn web(kv: &Kv) -> Confined {
    let rules = ClientRules {
        has_pods: false,
        servers: Vec::new(),
        for_pods: Box::new(HidesSecrets),
        for_members: Box::new(HidesSecrets),
    };
    Confined::new(kv, "web", None, Arc::new(rules))
}

fn is_allowed(kv: &Kv, request: Request) -> bool {
    web(kv).refuse_command(kv, &command(request)).is_none()
}

#[test]
fn a_transaction_neither_reads_nor_changes_what_is_for_other_services() {
    let kv = store();
    let guess = |name| {
        let compare = Compare { key: key(name), relation: Relation::Less, with: Operand::Value("m".into()) };
        Request::Transact(Transaction { compare: vec![compare], ..Transaction::default() })
    };

    for name in ["shop/password", "routes/shop"] {
        assert!(!is_allowed(&kv, only(Operation::Get(key(name)))), "{name}");
        assert!(!is_allowed(&kv, guess(name)), "{name}");
    }
    for name in ["web/a", "routes/all"] {
        assert!(is_allowed(&kv, only(Operation::Get(key(name)))), "{name}");
        assert!(is_allowed(&kv, guess(name)), "{name}");
    }
    for (prefix, expected) in [("web/", true), ("web", false), ("shop/", false), ("", false)] {
        assert_eq!(is_allowed(&kv, only(Operation::DeletePrefix(prefix.to_owned()))), expected, "{prefix}");
    }
    assert!(!is_allowed(&kv, only(Operation::Delete(key("shop/password")))));
}

#[test]
fn a_lease_with_keys_of_another_service_is_neither_ended_nor_taken_over() {
    let mut kv = store();
    let cases: [(&[&str], [bool; 3]); 4] = [
        (&[], [true, true, true]),
        (&["web/1"], [true, true, true]),
        (&["shop/1"], [false, false, false]),
        (&["web/2", "shop/2"], [true, true, false]),
    ];

    for (names, expected) in cases {
        let lease = lease_of(&mut kv, names);
        let requests =
            [Request::KeepAlive(lease), put("web/new", "1", Lifetime::Lease(lease)), Request::Revoke(lease)];
        assert_eq!(requests.map(|request| is_allowed(&kv, request)), expected, "{names:?}");
    }
}

#[test]
fn a_watch_gets_the_revision_of_a_hidden_entry_but_not_its_name() {
    let kv = store();
    let watched = |prefix| {
        let (mut changes, _) = kv.changes_after(Revision(0), prefix, 100).unwrap();
        web(&kv).limit_changes(&kv, (prefix, Revision(0)), &mut changes).unwrap();
        changes.iter().map(|change| format!("{} {}", change.revision, change.key)).collect::<Vec<_>>()
    };

    assert_eq!(watched(""), ["1 web/a", "3 routes/all"]);
    assert_eq!(watched("routes/"), ["3 routes/all", "4 routes/(other services)"]);
}

#[test]
fn an_entry_that_is_hidden_after_the_check_is_not_in_the_outcome() {
    let mut kv = store();
    let read = command(only(Operation::Get(key("routes/all"))));
    assert_eq!(web(&kv).refuse_command(&kv, &read), None);

    kv.apply(&command(put("routes/all", "secret", Lifetime::Forever)));
    let mut outcome = kv.apply(&read);
    web(&kv).limit_outcome(&kv, &read.request, &mut outcome);

    assert_eq!(
        outcome.result,
        CommandResult::Transacted { held: true, results: vec![OperationResult::Got(None)] }
    );
}
