//! Claims in an in-memory store.

use http::Method;

use super::*;
use outrigger_policy::idempotency::{IdempotencyParams, WithoutStore};
use outrigger_store::MemoryStore;

const PARAMS: IdempotencyParams = IdempotencyParams {
    ttl: Duration::from_secs(60),
    wait: Duration::from_millis(200),
    max_response: 1000,
    required: false,
    unknown: WhenUnknown::Refuse,
    without_store: WithoutStore::Refuse,
};

fn keeper() -> ClaimManager {
    ClaimManager { store: Store::Memory(MemoryStore::new("tests")), members: None }
}

fn request(key: &str, body: &'static str) -> IdempotentRequest {
    IdempotentRequest {
        key: key.to_owned(),
        scope: "service/shop".to_owned(),
        method: Method::POST,
        target: "/pay".to_owned(),
        body: Bytes::from_static(body.as_bytes()),
        params: PARAMS,
    }
}

async fn claimed(keeper: &ClaimManager, request: IdempotentRequest) -> RunClaim {
    match keeper.decide(request).await {
        Decision::Run(claim) => claim,
        other => panic!("{other:?}"),
    }
}

async fn refused(keeper: &ClaimManager, request: IdempotentRequest) -> Refusal {
    match keeper.decide(request).await {
        Decision::Refuse(refusal) => refusal,
        other => panic!("{other:?}"),
    }
}

fn response() -> StoredResponse {
    let mut headers = HeaderMap::new();
    headers.append("set-cookie", HeaderValue::from_bytes(b"a=\xff\xe4").unwrap());
    headers.append("set-cookie", HeaderValue::from_static("b=1"));
    StoredResponse { status: StatusCode::CREATED, headers, body: Bytes::from_static(b"\x00paid\xff") }
}

#[tokio::test]
async fn a_request_runs_once_and_its_response_is_replayed() {
    let keeper = keeper();
    let claim = claimed(&keeper, request("a", "1")).await;
    assert_eq!(refused(&keeper, request("a", "1")).await, Refusal::Running);
    assert_eq!(refused(&keeper, request("a", "2")).await, Refusal::KeyReused);
    // A waiting request gets the response as soon as it is stored.
    let long_wait = IdempotencyParams { wait: Duration::from_secs(30), ..PARAMS };
    let waiting = keeper.decide(IdempotentRequest { params: long_wait, ..request("a", "1") });
    let settling = keeper.settle(claim, Outcome::Responded(Box::new(response())));
    let (decision, ()) = tokio::join!(waiting, settling);
    assert!(matches!(decision, Decision::Replay(again) if *again == response()));
    claimed(&keeper, request("b", "1")).await;
}

#[tokio::test]
async fn a_request_that_did_not_run_can_be_retried_and_one_that_may_have_run_cannot() {
    let keeper = keeper();
    let claim = claimed(&keeper, request("a", "1")).await;
    keeper.settle(claim, Outcome::NotRun).await;
    let claim = claimed(&keeper, request("a", "1")).await;
    keeper.settle(claim, Outcome::Unknown).await;
    assert_eq!(refused(&keeper, request("a", "1")).await, Refusal::Unknown);
    let bold = IdempotencyParams { unknown: WhenUnknown::Run, ..PARAMS };
    let claim = claimed(&keeper, IdempotentRequest { params: bold, ..request("a", "1") }).await;
    keeper.settle(claim, Outcome::TooLarge).await;
    assert_eq!(refused(&keeper, request("a", "1")).await, Refusal::NotStored);
}

#[tokio::test]
async fn a_claim_that_was_taken_over_is_not_settled_by_its_previous_holder() {
    let keeper = keeper();
    let first = claimed(&keeper, request("a", "1")).await;
    keeper.settle(first.clone(), Outcome::Unknown).await;
    let bold = IdempotencyParams { unknown: WhenUnknown::Run, ..PARAMS };
    let second = claimed(&keeper, IdempotentRequest { params: bold, ..request("a", "1") }).await;
    keeper.settle(first, Outcome::TooLarge).await;
    keeper.settle(second, Outcome::Responded(Box::new(response()))).await;
    assert!(matches!(keeper.decide(request("a", "1")).await, Decision::Replay(_)));
}
