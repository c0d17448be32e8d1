//! Who may write the entries of services, and Outrigger's own keys.

use bytes::Bytes;

use super::*;
use outrigger_store_core::{
    command::Lifetime,
    key::{Key, LeaseId, OpId},
};
use outrigger_types::{OperatorKey, Secret};

/// Keys are `rule/SERVICE/...`, `way/SERVICE/...`, and others without an owner. The value of `later/...` is a key
/// and its later value.
const OWNERSHIP_RULES: OwnershipRules = OwnershipRules {
    prefixes: &["rule/", "way/", "later/"],
    history_prefixes: &[],
    classify: |key, value| EntryScope {
        subject: match value {
            b"*" => Subject::MultipleServices,
            name => Subject::Service(String::from_utf8_lossy(name).into_owned()),
        },
        is_access: key.starts_with("rule/"),
    },
    nested_writes: |key, value| {
        key.strip_prefix("later/")?;
        let text = String::from_utf8_lossy(value).into_owned();
        let (key, value) = text.split_once('=')?;
        Some(vec![(key.to_owned(), (!value.is_empty()).then(|| value.into()))])
    },
    ..OwnershipRules::NONE
};

fn put(key: &str, value: &str) -> Operation {
    let value = Bytes::copy_from_slice(value.as_bytes());
    Operation::Put { key: Key::new(key).unwrap(), value, stay: Lifetime::Forever }
}

fn one(operation: Operation) -> Request {
    Request::Transact(Transaction { then: vec![operation], ..Transaction::default() })
}

fn by(author: &str, request: &Request) -> Command {
    Command { op: OpId { client: 2, sequence: 1 }, at_ms: 1, author: author.into(), request: request.clone() }
}

fn state(entries: &[(&str, &str)]) -> Kv {
    let mut kv = Kv::default();
    for (at, (key, value)) in (1..).zip(entries) {
        let op = OpId { client: 1, sequence: at };
        kv.apply(&Command { op, at_ms: 1, author: "a".into(), request: one(put(key, value)) });
    }
    kv
}

#[test]
fn keys_of_a_service_are_writable_only_by_its_sidecars_and_operators() {
    let web: SpiffeId = "spiffe://mesh.local/service/web".parse().unwrap();
    let kv = state(&[("rule/a", "shop"), ("rule/b", "web"), ("way/a", "shop"), ("free", "x")]);
    let delete = |key: &str| Operation::Delete(Key::new(key).unwrap());
    // Expected results for web: without a configured token, with a wrong token, and with the operator token.
    for (operation, expected) in [
        (put("free", "shop"), [true, true, true]),
        (put("rule/new", "web"), [true, true, true]),
        (put("rule/new", "shop"), [false, false, true]),
        (put("rule/new", "*"), [false, false, true]),
        (put("rule/a", "web"), [false, false, true]),
        (put("rule/b", "web"), [true, true, true]),
        (delete("rule/a"), [false, false, true]),
        (delete("rule/b"), [true, true, true]),
        (delete("rule/none"), [true, true, true]),
        (put("way/new", "shop"), [true, false, true]),
        (delete("way/a"), [true, false, true]),
        (Operation::DeletePrefix(String::new()), [false, false, true]),
        (Operation::DeletePrefix("rule/b".to_owned()), [true, true, true]),
        // A later change requires the same permission as a direct one.
        (put("later/x", "rule/new=web"), [true, true, true]),
        (put("later/x", "rule/new=shop"), [false, false, true]),
        (put("later/x", "rule/a=web"), [false, false, true]),
        (put("later/x", "rule/a="), [false, false, true]),
        (put("later/x", "rule/b="), [true, true, true]),
        (put("later/x", "free=x"), [true, true, true]),
    ] {
        let (token, request) = (Secret::new(&"0".repeat(64)), one(operation));
        let may = |operator: Option<OperatorKey>, token: Option<&Secret>| {
            let owners =
                Owners::new(OWNERSHIP_RULES, Operators::new(operator), Some(web.clone()), Arc::default());
            let key = token.and_then(|token| OperatorKey::from_token(token.expose()));
            let is_operator = key.is_some_and(|key| owners.operators.active(key).is_some());
            let writer = WriteClient { node: 1, caller: Some(&web), is_operator, is_server: false };
            let refusal = owners.refusal(&kv, &by("a", &request), writer, &BTreeSet::new());
            assert!(refusal.is_none() || owners.may_touch(&request), "{request:?}");
            writer.is_operator || refusal.is_none()
        };
        let key = OperatorKey::from_token(token.expose());
        let wrong = Secret::new(&"1".repeat(64));
        assert_eq!(
            [may(None, Some(&token)), may(key, Some(&wrong)), may(key, Some(&token))],
            expected,
            "{request:?}"
        );
        // The same operation in the other branch is rejected too.
        let Request::Transact(Transaction { then, .. }) = &request else { continue };
        let otherwise = Request::Transact(Transaction { otherwise: then.clone(), ..Transaction::default() });
        let writer = WriteClient { node: 1, caller: Some(&web), is_operator: false, is_server: false };
        let owners = Owners::new(OWNERSHIP_RULES, Operators::default(), Some(web.clone()), Arc::default());
        assert_eq!(
            owners.refusal(&kv, &by("a", &otherwise), writer, &BTreeSet::new()).is_none(),
            expected[0]
        );
    }
}

#[test]
fn a_writer_cannot_revoke_renew_or_join_a_lease_that_holds_keys_of_another_owner() {
    let web: SpiffeId = "spiffe://mesh.local/service/web".parse().unwrap();
    let mut kv = Kv::default();
    let command = |sequence, request| Command {
        op: OpId { client: 1, sequence },
        at_ms: 1,
        author: "a".into(),
        request,
    };
    kv.apply(&command(1, Request::Grant { ttl_ms: 60_000 }));
    let lease = kv.leases().next().unwrap().lease;
    let bound = Operation::Put {
        key: Key::new("rule/a").unwrap(),
        value: "shop".into(),
        stay: Lifetime::Lease(lease),
    };
    kv.apply(&command(2, one(bound)));
    let owners = Owners::new(OWNERSHIP_RULES, Operators::default(), Some(web.clone()), Arc::default());
    let writer = WriteClient { node: 1, caller: Some(&web), is_operator: false, is_server: false };
    let joining = |key| {
        one(Operation::Put { key: Key::new(key).unwrap(), value: "web".into(), stay: Lifetime::Lease(lease) })
    };
    for request in [
        Request::Revoke(lease),
        Request::KeepAlive(lease),
        joining("rule/b"),
        joining("outrigger/idempotency/web/1"),
    ] {
        assert!(owners.refusal(&kv, &by("a", &request), writer, &BTreeSet::new()).is_some(), "{request:?}");
    }
    assert!(owners.refusal(&kv, &by("a", &Request::Revoke(LeaseId(99))), writer, &BTreeSet::new()).is_none());
}

#[test]
fn own_keys_are_closed_to_members_unless_a_rule_opens_them() {
    let web: SpiffeId = "spiffe://mesh.local/service/web".parse().unwrap();
    let kv = state(&[("outrigger/tombstones/1", ""), (COPY_KEY, "copy")]);
    let (user, authority) = ("user/authority via node/a", "authority via node/a");
    let table = format!("{}prod/api", outrigger_types::kubernetes::SERVICES_PREFIX);
    // Expected results: without identities and token, with identities, and with a token that the client lacks.
    for (author, operation, expected) in [
        (user, put("outrigger/tombstones/2", "x"), [false, false, false]),
        (user, Operation::DeletePrefix("out".to_owned()), [false, false, false]),
        (user, put("outrigger/servers/web", ""), [true, false, false]),
        (user, put(&table, "{}"), [true, false, false]),
        (authority, put(&table, "{}"), [true, false, false]),
        (user, put("outrigger/of-a-later-release", ""), [true, false, false]),
        (user, put("later/x", "outrigger/tombstones/2=x"), [true, false, false]),
        (user, put(COPY_KEY, "x"), [true, false, false]),
        (user, Operation::Delete(Key::new(COPY_KEY).unwrap()), [true, false, false]),
        (authority, put(COPY_KEY, "x"), [true, true, true]),
        (authority, put("outrigger/ca/roots", "x"), [true, false, false]),
        (authority, put("outrigger/tombstones/2", "x"), [false, false, false]),
        (user, put(LIMITS_KEY, "{}"), [true, true, false]),
        (user, put(QUOTAS_KEY, "{}"), [true, true, false]),
        (user, put("outriggers", ""), [true, true, true]),
    ] {
        let command = by(author, &one(operation));
        let token = OperatorKey::from_token(&"0".repeat(64));
        let results = [(None, None), (Some(&web), None), (Some(&web), token)].map(|(caller, operator)| {
            let owners =
                Owners::new(OWNERSHIP_RULES, Operators::new(operator), caller.cloned(), Arc::default());
            let refusal = owners.refusal(
                &kv,
                &command,
                WriteClient { node: 1, caller, is_operator: false, is_server: false },
                &BTreeSet::new(),
            );
            assert!(refusal.is_none() || owners.may_touch(&command.request));
            refusal.is_none()
        });
        assert_eq!(results, expected, "{command:?}");
    }
}

#[test]
fn the_authority_of_a_server_writes_only_its_own_keys() {
    let is_allowed = |key| writes_only_for_authority(&by("authority via node/a", &one(put(key, ""))));
    assert!(is_allowed("outrigger/ca/roots") && is_allowed("outrigger/servers/web"));
    assert!(!is_allowed("intentions/a") && !is_allowed("outrigger/tombstones/1"));
}
