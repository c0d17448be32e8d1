//! Decides which requests with an `Idempotency-Key` run. The first one writes a claim into the store, visible to all
//! sidecars. The response replaces the claim and is replayed for repeated requests.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use data_encoding::BASE64;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::{sync::mpsc, task::JoinSet};

use outrigger_membership::MemberState;
use outrigger_policy::idempotency::WhenUnknown;
use outrigger_process::Members;
use outrigger_proxy::{
    ClaimMessage, Decision, IdempotentRequest, Outcome, Refusal, RunClaim, StoredResponse,
};
use outrigger_rt::clock;
use outrigger_store::{Store, StoreError, Transactional as _, Watch as _, Watchable as _, backend::digest};
use outrigger_store_core::{
    command::{Lifetime, MAX_VALUE, Operation, Transaction},
    key::{Key, Revision},
    outcome::{self, CommandResult, OperationResult, Versioned},
};
use outrigger_types::Mono;

/// Prefix of the keys of claims.
const PREFIX: &str = "outrigger/idempotency/";
/// How long a failing write to the store is retried. A new leader is elected within this time.
const STORE_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between two attempts to reach the store.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which the sidecar that runs a request is checked.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A claim in the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct StoredClaim {
    /// Hash of the request.
    fingerprint: String,
    /// Member ID and generation of the sidecar that runs it.
    node: u64,
    life: u64,
    state: ClaimState,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ClaimState {
    Running,
    Unknown,
    NotKept,
    Answered(Answered),
}

/// A response. Header values are decoded as Latin-1, which can represent any bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Answered {
    status: u16,
    headers: Vec<(String, String)>,
    /// Base64.
    body: String,
}

/// Handles questions of the workers.
#[derive(Clone)]
pub struct ClaimManager {
    /// The replicated store.
    pub store: Store,
    /// `None` without a mesh.
    pub members: Option<Members>,
}

impl ClaimManager {
    /// Handles questions until their sender is dropped.
    pub async fn run(self, mut requests: mpsc::Receiver<ClaimMessage>) {
        let mut handlers = JoinSet::new();
        while let Some(request) = requests.recv().await {
            while handlers.try_join_next().is_some() {}
            handlers.spawn(self.clone().handle(request));
        }
    }

    async fn handle(self, request: ClaimMessage) {
        // The client may have disconnected.
        match request {
            ClaimMessage::Decide(request, reply) => drop(reply.send(self.decide(*request).await)),
            ClaimMessage::Settle(claim, outcome, reply) => {
                self.settle(claim, outcome).await;
                let _ = reply.send(());
            }
        }
    }

    async fn decide(&self, request: IdempotentRequest) -> Decision {
        let IdempotentRequest { key, scope, method, target, body, params } = request;
        let fingerprint = digest(&join_with_lengths(&[method.as_str().as_bytes(), target.as_bytes(), &body]));
        let name = digest(&join_with_lengths(&[scope.as_bytes(), key.as_bytes()]));
        let Ok(key) = Key::new(&format!("{PREFIX}{name}")) else {
            return Decision::Refuse(Refusal::StoreUnavailable);
        };
        let (node, generation) = self.local_instance();
        let own = StoredClaim {
            fingerprint: fingerprint.clone(),
            node,
            life: generation,
            state: ClaimState::Running,
        };
        let now = clock::now();
        let (deadline, mut store_deadline) = (now.after(params.wait), now.after(STORE_RETRY_TIMEOUT));
        let mut expected_revision = Revision(0);
        loop {
            let claim = || {
                let then = vec![put(&key, &own, params.ttl)];
                let otherwise = vec![Operation::Get(key.clone())];
                Transaction { then, otherwise, ..Transaction::default() }
                    .if_modified_at(key.clone(), expected_revision)
            };
            let outcome = match self.transact(claim, store_deadline).await {
                Ok(outcome) => outcome,
                Err(error) => {
                    tracing::warn!(%error, "cannot reserve the idempotency key in the store; request rejected");
                    return Decision::Refuse(Refusal::StoreUnavailable);
                }
            };
            store_deadline = clock::now().after(STORE_RETRY_TIMEOUT);
            let CommandResult::Transacted { held, mut results } = outcome.result else {
                return Decision::Refuse(Refusal::StoreUnavailable);
            };
            if held {
                let (key, revision) = (String::from(key), outcome.revision.0);
                return Decision::Run(RunClaim { key, revision, fingerprint, ttl: params.ttl });
            }
            expected_revision = Revision(0);
            let Some(OperationResult::Got(Some(found))) = results.pop() else { continue };
            match self.interpret(&found, &fingerprint) {
                EarlierRequest::Decided(decision) => return decision,
                EarlierRequest::Unknown if params.unknown == WhenUnknown::Refuse => {
                    return Decision::Refuse(Refusal::Unknown);
                }
                EarlierRequest::Unknown => expected_revision = found.modified,
                EarlierRequest::Running if clock::now() >= deadline => {
                    return Decision::Refuse(Refusal::Running);
                }
                EarlierRequest::Running => self.wait(&key, found.modified, deadline).await,
            }
        }
    }

    /// Executes a transaction once, and retries it with the same operation ID until the time `deadline`.
    async fn transact(
        &self,
        transaction: impl Fn() -> Transaction,
        deadline: Mono,
    ) -> Result<outcome::Outcome, StoreError> {
        let op = Store::next_op()?;
        loop {
            match self.store.transact(op, transaction()).await {
                Err(_) if clock::now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
                result => return result,
            }
        }
    }

    /// Interprets the entry of an earlier request with the same key.
    fn interpret(&self, found: &Versioned, fingerprint: &str) -> EarlierRequest {
        let entry = serde_json::from_slice::<StoredClaim>(&found.value).ok();
        let Some(entry) = entry.filter(|entry| entry.fingerprint == fingerprint) else {
            return EarlierRequest::Decided(Decision::Refuse(Refusal::KeyReused));
        };
        match entry.state {
            ClaimState::Running if self.is_gone(entry.node, entry.life) => EarlierRequest::Unknown,
            ClaimState::Running => EarlierRequest::Running,
            ClaimState::Unknown => EarlierRequest::Unknown,
            ClaimState::NotKept => EarlierRequest::Decided(Decision::Refuse(Refusal::NotStored)),
            ClaimState::Answered(answered) => EarlierRequest::Decided(match answered.response() {
                Some(response) => Decision::Replay(Box::new(response)),
                None => Decision::Refuse(Refusal::NotStored),
            }),
        }
    }

    /// Waits until the entry changes, or until the sidecar that runs the request has to be checked again.
    async fn wait(&self, key: &Key, after: Revision, deadline: Mono) {
        let mut watch = self.store.watch(key.as_str(), after);
        let limit = deadline.since(clock::now()).min(OWNER_CHECK_INTERVAL);
        // If the store cannot watch the key, read it again after a pause.
        if let Ok(Err(_)) = tokio::time::timeout(limit, watch.next()).await {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Writes the outcome of a claim, unless another sidecar has taken the claim over.
    async fn settle(&self, claim: RunClaim, outcome: Outcome) {
        let Ok(key) = Key::new(&claim.key) else { return };
        let (node, generation) = self.local_instance();
        let put = |state| {
            put(
                &key,
                &StoredClaim { fingerprint: claim.fingerprint.clone(), node, life: generation, state },
                claim.ttl,
            )
        };
        let operation = match outcome {
            Outcome::NotRun => Operation::Delete(key.clone()),
            Outcome::Unknown => put(ClaimState::Unknown),
            Outcome::TooLarge => put(ClaimState::NotKept),
            Outcome::Responded(response) => match put(ClaimState::Answered(Answered::of(&response))) {
                Operation::Put { value, .. } if value.len() > MAX_VALUE => put(ClaimState::NotKept),
                operation => operation,
            },
        };
        let settle = || {
            let transaction = Transaction { then: vec![operation.clone()], ..Transaction::default() };
            transaction.if_modified_at(key.clone(), Revision(claim.revision))
        };
        if let Err(error) = self.transact(settle, clock::now().after(STORE_RETRY_TIMEOUT)).await {
            tracing::warn!(%error, "cannot store the response to a request with an idempotency key");
        }
    }

    /// Member ID and generation of this sidecar.
    fn local_instance(&self) -> (u64, u64) {
        let Some(view) = self.members.as_ref().map(|members| Arc::clone(&members.borrow())) else {
            return (0, 0);
        };
        let own = view.members.iter().find(|member| view.own == Some(member.id));
        own.map_or((0, 0), |own| (own.id.0, own.generation))
    }

    /// Whether a sidecar certainly no longer runs its requests.
    fn is_gone(&self, node: u64, generation: u64) -> bool {
        let Some(members) = &self.members else { return false };
        let view = Arc::clone(&members.borrow());
        let member = view.members.iter().find(|member| member.id.0 == node);
        // The view of a member may be older than the claim.
        member.is_some_and(|member| {
            let has_ended = matches!(member.state, MemberState::Dead | MemberState::Left);
            member.generation > generation || (member.generation == generation && has_ended)
        })
    }
}

/// State of an earlier request with the same key.
enum EarlierRequest {
    Decided(Decision),
    Running,
    /// It may or may not have run.
    Unknown,
}

impl Answered {
    fn of(response: &StoredResponse) -> Self {
        let text = |value: &HeaderValue| value.as_bytes().iter().copied().map(char::from).collect();
        let headers = response.headers.iter().map(|(name, value)| (name.to_string(), text(value)));
        Self {
            status: response.status.as_u16(),
            headers: headers.collect(),
            body: BASE64.encode(&response.body),
        }
    }

    fn response(&self) -> Option<StoredResponse> {
        let mut headers = HeaderMap::new();
        for (name, value) in &self.headers {
            let bytes: Option<Vec<u8>> = value.chars().map(|letter| u8::try_from(letter).ok()).collect();
            headers.append(HeaderName::try_from(name).ok()?, HeaderValue::from_bytes(&bytes?).ok()?);
        }
        let body = Bytes::from(BASE64.decode(self.body.as_bytes()).ok()?);
        Some(StoredResponse { status: StatusCode::from_u16(self.status).ok()?, headers, body })
    }
}

/// Joins parts with their lengths, so that they cannot be confused by moving their boundaries.
fn join_with_lengths(parts: &[&[u8]]) -> Vec<u8> {
    let mut text = Vec::new();
    for part in parts {
        text.extend_from_slice(&(part.len() as u64).to_be_bytes());
        text.extend_from_slice(part);
    }
    text
}

fn put(key: &Key, entry: &StoredClaim, ttl: Duration) -> Operation {
    let value = serde_json::to_vec(entry).unwrap_or_default().into();
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    Operation::Put { key: key.clone(), value, stay: Lifetime::Ttl(ttl_ms) }
}

#[cfg(test)]
mod tests;
