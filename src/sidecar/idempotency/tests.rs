//! Claims in an in-memory store.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

use crate::{ClaimManager, flat::FlatEntry, names, record::State, versions::CANARIES};
use outrigger_policy::idempotency::{
    Credential, IdempotencyParams, KeyScope, OtherCredentials, WhenUnknown, WithoutStore,
};
use outrigger_proxy::{
    ClaimMessage, Decision, IdempotentRequest, Outcome, Refusal, RunClaim, StoredResponse,
};
use outrigger_store::{Historical as _, Level, MemoryStore, Readable as _, Scan, Store, Writable as _};
use outrigger_store_core::{
    command::Lifetime,
    key::{Key, Revision},
};

/// Where release 0.2.0 keeps the key `a` of the service `pay`, and its fingerprint of `POST /pay` with the body `1`.
const FLAT: &str = "outrigger/idempotency/a92aee73d5765ddc440e106a95520c4ce6d69d4311c0063bb11108916125aaad";
const FINGERPRINT: &str = "3df6024575c5e9c1ebfd3a72022781b15555cba0dce89446b9f6d2bf669d283b";

struct Claims {
    store: Store,
    queue: mpsc::Sender<ClaimMessage>,
}

impl Claims {
    fn new() -> Self {
        let (store, (queue, messages)) = (Store::Memory(MemoryStore::new("tests")), mpsc::channel(8));
        tokio::spawn(ClaimManager { store: store.clone(), members: None }.run(messages));
        Self { store, queue }
    }

    async fn decide(&self, request: IdempotentRequest) -> Decision {
        let (reply, decision) = oneshot::channel();
        assert!(self.queue.send(ClaimMessage { request: Box::new(request), reply }).await.is_ok());
        decision.await.unwrap()
    }

    async fn claimed(&self, request: IdempotentRequest) -> RunClaim {
        match self.decide(request).await {
            Decision::Run(claim) => claim,
            other => panic!("{other:?}"),
        }
    }

    async fn refused(&self, request: IdempotentRequest) -> Refusal {
        match self.decide(request).await {
            Decision::Refuse(refusal, _) => refusal,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the body that the client gets if the application would respond with `body`.
    async fn send(&self, request: IdempotentRequest, body: &'static str) -> Bytes {
        match self.decide(request).await {
            Decision::Run(claim) => {
                claim
                    .settle(Outcome::Responded(Box::new(StoredResponse { body: body.into(), ..response() })))
                    .await;
                body.into()
            }
            Decision::Replay(response) => response.body,
            Decision::Refuse(refusal, _) => panic!("{refusal:?}"),
        }
    }

    async fn put(&self, key: &str, value: &Value) {
        let (op, key) = (Store::next_op().unwrap(), Key::new(key).unwrap());
        self.store.put(op, key, value.to_string().into(), Lifetime::Forever).await.unwrap();
    }

    async fn entries(&self) -> Vec<(String, Bytes)> {
        let scan = Scan { prefix: "outrigger/idempotency/".to_owned(), ..Scan::default() };
        let page = self.store.scan(&scan, Level::Strong).await.unwrap();
        page.entries.into_iter().map(|(key, entry)| (key.into(), entry.value)).collect()
    }

    /// Returns the flat entry of the key `a`.
    async fn flat(&self) -> Option<Value> {
        let found = self.store.get(&Key::new(FLAT).unwrap(), Level::Strong).await.unwrap();
        found.map(|found| serde_json::from_slice(&found.value).unwrap())
    }
}

/// A request of `user` with the key `a`, from `cart` to `pay`.
fn from(user: &'static str) -> IdempotentRequest {
    IdempotentRequest {
        key: "a".to_owned(),
        service: "pay".into(),
        host: None,
        called: "pay".to_owned(),
        caller: Some("cart".to_owned()),
        verified: None,
        request_id: "7f1c2b9e-7f1c-2b9e-7f1c-2b9e7f1c2b9e".to_owned(),
        method: Method::POST,
        target: "/pay".to_owned(),
        headers: HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_static(user))]),
        body: Bytes::from_static(b"1"),
        params: IdempotencyParams {
            ttl: Duration::from_secs(60),
            wait: Duration::from_millis(200),
            max_response: 1000,
            required: false,
            unknown: WhenUnknown::Refuse,
            without_store: WithoutStore::Refuse,
            scope: KeyScope::User,
            credentials: Vec::new(),
            other_credentials: OtherCredentials::Run,
        },
    }
}

fn with(mut request: IdempotentRequest, change: impl FnOnce(&mut IdempotentRequest)) -> IdempotentRequest {
    change(&mut request);
    request
}

fn response() -> StoredResponse {
    let mut headers = HeaderMap::new();
    headers.append("link", HeaderValue::from_bytes(b"a=\xff\xe4").unwrap());
    headers.append("link", HeaderValue::from_static("b=1"));
    StoredResponse { status: StatusCode::CREATED, headers, body: Bytes::from_static(b"\x00paid\xff") }
}

#[tokio::test]
async fn a_request_runs_once_and_its_response_is_replayed() {
    let claims = Claims::new();
    let claim = claims.claimed(from("ada")).await;
    assert_eq!(claims.refused(from("ada")).await, Refusal::Running);
    assert_eq!(claims.refused(with(from("ada"), |it| it.body = "2".into())).await, Refusal::KeyReused);
    // A waiting request gets the response as soon as it is stored.
    let waiting = claims.decide(with(from("ada"), |it| it.params.wait = Duration::from_secs(30)));
    let (decision, ()) = tokio::join!(waiting, claim.settle(Outcome::Responded(Box::new(response()))));
    assert!(matches!(decision, Decision::Replay(again) if *again == response()));
    claims.claimed(with(from("ada"), |it| it.key = "b".to_owned())).await;
}

#[tokio::test]
async fn a_request_that_did_not_run_can_be_retried_and_one_that_may_have_run_cannot() {
    let claims = Claims::new();
    claims.claimed(from("ada")).await.settle(Outcome::NotRun).await;
    assert_eq!(claims.entries().await, []);
    claims.claimed(from("ada")).await.settle(Outcome::Unknown).await;
    assert_eq!(claims.refused(from("ada")).await, Refusal::Unknown);
    let claim = claims.claimed(with(from("ada"), |it| it.params.unknown = WhenUnknown::Run)).await;
    claim.settle(Outcome::TooLarge(StatusCode::OK)).await;
    assert_eq!(claims.refused(from("ada")).await, Refusal::NotStored);
}

#[tokio::test]
async fn a_claim_that_was_taken_over_is_not_settled_by_its_previous_holder() {
    let claims = Claims::new();
    let first = claims.claimed(from("ada")).await;
    for (key, _) in claims.entries().await {
        claims.store.delete(Store::next_op().unwrap(), Key::new(&key).unwrap()).await.unwrap();
    }
    let second = claims.claimed(from("ada")).await;
    first.settle(Outcome::TooLarge(StatusCode::OK)).await;
    second.settle(Outcome::Responded(Box::new(response()))).await;
    assert!(matches!(claims.decide(from("ada")).await, Decision::Replay(_)));
}

#[tokio::test]
async fn the_scope_decides_who_shares_a_key() {
    for (scope, expected) in [
        (KeyScope::User, ["1", "2", "3", "4"]),
        (KeyScope::Caller, ["1", "1", "3", "4"]),
        (KeyScope::Service, ["1", "1", "1", "4"]),
    ] {
        let claims = Claims::new();
        let requests = [
            (from("ada"), "1"),
            (from("bob"), "2"),
            (with(from("ada"), |it| it.caller = Some("web".to_owned())), "3"),
            (with(from("ada"), |it| it.service = "ship".into()), "4"),
        ];
        for is_repeated in [false, true] {
            for ((request, body), expected) in requests.clone().into_iter().zip(expected) {
                let request = with(request, |it| it.params.scope = scope);
                assert_eq!(
                    claims.send(request, if is_repeated { "again" } else { body }).await,
                    expected,
                    "{scope:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn other_credentials_can_be_refused() {
    let claims = Claims::new();
    let strict = |user| with(from(user), |it| it.params.other_credentials = OtherCredentials::Refuse);
    claims.send(strict("old token"), "paid").await;
    assert_eq!(claims.refused(strict("new token")).await, Refusal::CredentialsChanged);
    assert_eq!(claims.send(strict("old token"), "again").await, "paid");
}

/// A request with the default settings, whose only credentials are these fields.
fn with_fields(fields: &[(&'static str, &'static str)]) -> IdempotentRequest {
    with(from("nobody"), |request| {
        request.params.other_credentials = OtherCredentials::RefuseRepetition;
        request.headers.clear();
        for (name, value) in fields {
            request.headers.append(*name, HeaderValue::from_static(value));
        }
    })
}

#[tokio::test]
async fn a_repetition_with_renewed_credentials_does_not_run() {
    let configured = vec![Credential::Cookie("session".to_owned())];
    for (first, renewed, credentials) in [
        (&[("cookie", "session=1")][..], &[("cookie", "session=2")][..], Vec::new()),
        (&[("cookie", "session=1")], &[("cookie", "session=2")], configured),
        (&[("authorization", "Bearer 1")], &[("authorization", "Bearer 2")], Vec::new()),
        (&[], &[("cookie", "session=1")], Vec::new()),
        (
            &[("x-tenant", "a"), ("x-auth-token", "1")],
            &[("x-tenant", "a"), ("x-auth-token", "2")],
            Vec::new(),
        ),
    ] {
        let request = |fields| with(with_fields(fields), |it| it.params.credentials.clone_from(&credentials));
        let claims = Claims::new();
        let running = claims.claimed(request(first)).await;
        assert_eq!(claims.refused(request(renewed)).await, Refusal::CredentialsChanged, "{renewed:?}");

        running.settle(Outcome::Responded(Box::new(response()))).await;
        assert_eq!(claims.refused(request(renewed)).await, Refusal::CredentialsChanged, "{renewed:?}");
        assert_eq!(claims.send(request(first), "again").await, response().body);
    }
}

#[tokio::test]
async fn two_sessions_with_one_key_and_different_requests_both_run_once() {
    let claims = Claims::new();
    let request =
        |cookie, body: &'static str| with(with_fields(&[("cookie", cookie)]), |it| it.body = body.into());
    assert_eq!(claims.send(request("session=ada", "1"), "ada").await, "ada");
    assert_eq!(claims.send(request("session=bob", "2"), "bob").await, "bob");
    for body in ["1", "2"] {
        assert_eq!(claims.refused(request("session=renewed", body)).await, Refusal::CredentialsChanged);
    }
}

#[tokio::test]
async fn users_and_accounts_with_other_names_may_send_the_same_request() {
    for name in ["x-user-id", "x-api-key"] {
        let claims = Claims::new();
        for user in ["ada", "bob"] {
            assert_eq!(claims.send(with_fields(&[(name, user), ("cookie", "session=1")]), user).await, user);
        }
    }
}

#[tokio::test]
async fn a_request_that_an_expired_session_kept_from_running_runs_with_the_next() {
    let claims = Claims::new();
    claims.claimed(with_fields(&[("cookie", "session=1")])).await.settle(Outcome::NotRun).await;
    assert_eq!(claims.entries().await, []);
    assert_eq!(claims.send(with_fields(&[("cookie", "session=2")]), "paid").await, "paid");
}

#[tokio::test]
async fn versions_of_the_service_and_of_the_caller_share_keys_also_from_before_the_canary() {
    let request = |key: &str, caller: &str, service: &str| {
        with(from("ada"), |it| {
            (it.key, it.caller, it.service) = (key.into(), Some(caller.into()), service.into());
        })
    };
    let claims = Claims::new();
    claims.send(request("old", "cart", "pay"), "paid").await;
    claims.send(request("direct", "cart-v2", "pay-v2"), "paid").await;
    claims.put("canaries/pay", &json!({ "to": "pay-v2" })).await;
    claims.put("canaries/cart", &json!({ "to": "cart-v2" })).await;
    claims.send(request("new", "cart-v2", "pay-v2"), "paid").await;
    for key in ["old", "direct", "new"] {
        assert_eq!(claims.send(request(key, "cart-v2", "pay-v2"), "again").await, "paid", "{key}");
    }
    assert_eq!(claims.refused(request("direct", "cart-v2", "pay")).await, Refusal::NotStored);
    claims.store.delete(Store::next_op().unwrap(), Key::new("canaries/pay").unwrap()).await.unwrap();
    assert_eq!(claims.refused(request("new", "cart-v2", "pay-v2")).await, Refusal::NotStored);
    assert_eq!(claims.send(request("new", "cart", "pay"), "again").await, "paid");
}

#[tokio::test]
async fn after_a_canary_a_key_runs_once_at_the_versions_of_the_service_that_was_called() {
    let request = |key: &str, called: &str, service: &str| {
        with(from("ada"), |it| (it.key, it.called, it.service) = (key.into(), called.into(), service.into()))
    };
    let claims = Claims::new();
    claims.put("canaries/pay", &json!({ "to": "pay-v2" })).await;
    claims.store.delete(Store::next_op().unwrap(), Key::new("canaries/pay").unwrap()).await.unwrap();
    for (key, first, second) in [("a", "pay-v2", "pay"), ("b", "pay", "pay-v2")] {
        claims.send(request(key, "pay", first), "paid").await;
        assert_eq!(claims.refused(request(key, "pay", second)).await, Refusal::NotStored);
        assert_eq!(claims.send(request(key, "pay", first), "again").await, "paid");
    }
    assert_eq!(claims.send(request("b", "pay2", "pay2"), "its own").await, "its own");
    assert_eq!(claims.send(request("b", "pay", "bank"), "its own").await, "its own");
}

#[tokio::test]
async fn a_marker_of_another_service_fails_no_request() {
    let marker = format!(r#","fingerprint":"{FINGERPRINT}","node":0,"life":0,"state":"not_kept"}}"#);
    for (service, rest) in [("web", &*marker), ("pay2", &marker), ("web", " and no JSON")] {
        let (claims, value) = (Claims::new(), format!(r#"{{"service":"{service}"{rest}"#));
        let (op, key) = (Store::next_op().unwrap(), Key::new(FLAT).unwrap());
        claims.store.put(op, key, value.into(), Lifetime::Forever).await.unwrap();
        assert_eq!(claims.send(from("ada"), "paid").await, "paid");
        assert_eq!(claims.send(from("ada"), "again").await, "paid");
    }
}

#[tokio::test]
async fn with_a_short_history_only_a_canary_makes_a_marker_count() {
    let claims = Claims::new();
    // The history has a limit on its size.
    while claims.store.changes(CANARIES, Revision(0)).await.is_ok() {
        claims.put("policies/filler", &"x".repeat(400_000).into()).await;
    }
    claims.put("canaries/pay", &json!({ "to": "billing" })).await;
    claims.store.delete(Store::next_op().unwrap(), Key::new("canaries/pay").unwrap()).await.unwrap();
    for (key, service) in [("a", "pay2"), ("b", "billing")] {
        let marker = FlatEntry::marker(service, FINGERPRINT, &State::NotKept(None));
        let (op, key) = (Store::next_op().unwrap(), Key::new(&names::flat("pay", None, key)).unwrap());
        claims.store.put(op, key, marker, Lifetime::Forever).await.unwrap();
    }
    assert_eq!(claims.send(from("ada"), "paid").await, "paid");
    assert_eq!(claims.refused(with(from("ada"), |it| it.key = "b".to_owned())).await, Refusal::NotStored);
}

#[tokio::test]
async fn a_record_of_the_last_release_counts_for_everybody_unless_it_is_a_denial() {
    let claims = Claims::new();
    let old = |state| json!({ "fingerprint": FINGERPRINT, "node": 1, "life": 1, "state": state });
    let answered = |status| {
        old(json!({ "answered": { "status": status, "headers": [["a", "ä"]], "body": "cGFpZA==" } }))
    };
    for (state, refusal) in
        [("running", Refusal::Running), ("unknown", Refusal::Unknown), ("not_kept", Refusal::NotStored)]
    {
        claims.put(FLAT, &old(state.into())).await;
        assert_eq!(claims.refused(from("ada")).await, refusal);
    }
    claims.put(FLAT, &answered(201)).await;
    assert_eq!(claims.send(from("ada"), "again").await, "paid");
    assert_eq!(claims.refused(with(from("ada"), |it| it.body = "2".into())).await, Refusal::KeyReused);
    claims.put("canaries/pay", &json!({ "to": "pay-v2" })).await;
    assert_eq!(claims.send(with(from("bob"), |it| it.service = "pay-v2".into()), "again").await, "paid");
    claims.put(FLAT, &answered(401)).await;
    assert_eq!(claims.send(from("ada"), "logged in").await, "logged in");
}

#[tokio::test]
async fn a_marker_stays_as_long_as_the_request_of_any_user_may_have_run() {
    let claims = Claims::new();
    let marker = |state| {
        Some(json!({ "service": "pay", "fingerprint": FINGERPRINT, "node": 0, "life": 0, "state": state }))
    };
    let ada = claims.claimed(from("ada")).await;
    assert_eq!(claims.flat().await, marker("running"));
    claims.claimed(from("bob")).await.settle(Outcome::NotRun).await;
    assert_eq!(claims.flat().await, marker("not_kept"));
    let eve = claims.claimed(from("eve")).await;
    ada.settle(Outcome::NotRun).await;
    assert_eq!(claims.flat().await, marker("not_kept"));
    eve.settle(Outcome::Responded(Box::new(response()))).await;
    assert_eq!(claims.flat().await, marker("not_kept"));
    assert_eq!(claims.send(from("ada"), "paid").await, "paid");
}

#[tokio::test]
async fn a_full_store_rejects_new_keys_and_notes_that_a_running_one_has_run() {
    let claims = Claims::new();
    let claim = claims.claimed(from("ada")).await;
    claims.put("filler/1", &"x".repeat(400_000).into()).await;
    claims.put("filler/2", &"x".repeat(400_000).into()).await;
    claims.put("filler/3", &"x".repeat(400_000).into()).await;
    claims.put("outrigger/limits", &json!({ "bytes": 1_048_576 })).await;
    claim
        .settle(Outcome::Responded(Box::new(StoredResponse { body: vec![0; 1000].into(), ..response() })))
        .await;
    assert_eq!(claims.refused(from("ada")).await, Refusal::NotStored);
    assert_eq!(claims.refused(from("bob")).await, Refusal::StoreFull);
}

/// The formula in docs/reference/idempotency.md. Other names or bytes would make stored keys run again.
#[tokio::test]
async fn a_key_has_a_fixed_name_and_costs_400_bytes_and_its_guard_more_than_its_response() {
    let claims = Claims::new();
    claims.send(from("ada"), "").await;
    let entries = claims.entries().await;
    let size: usize = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
    assert!(size <= 400, "{size}");
    assert_eq!(names::flat("pay", None, "a"), FLAT);

    let guarded = Claims::new();
    guarded.send(with_fields(&[("authorization", "ada")]), "").await;
    let with_guard = guarded.entries().await;
    assert!(with_guard.iter().any(|(key, _)| *key == entries[1].0));
    assert!(with_guard.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() <= 530);
    assert_eq!(
        entries[1].0,
        "outrigger/idempotency/pay/3b196fd4907bedf51c3090e9835f2f7c/7d43fae5342c5d9efe1a0399839d28fd"
    );
}
