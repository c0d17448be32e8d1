//! Interface between the workers and the control plane, which keeps the claims of requests with an `Idempotency-Key` in
//! the store.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
use tokio::sync::{mpsc, oneshot};

use outrigger_policy::idempotency::IdempotencyParams;

/// Maximum number of queued messages. Above it, requests are handled as if the store were unavailable.
const QUEUE_CAPACITY: usize = 1024;

/// A request that must not run twice.
#[derive(Clone, Debug)]
pub struct IdempotentRequest {
    /// The `Idempotency-Key` from the client.
    pub key: String,
    /// Scope of the key: the service or the host that the request is for.
    pub scope: String,
    /// Method.
    pub method: Method,
    /// Path and query.
    pub target: String,
    /// Complete body.
    pub body: Bytes,
    /// Settings of the route.
    pub params: IdempotencyParams,
}

/// A stored response.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredResponse {
    /// Status.
    pub status: StatusCode,
    /// Header fields, without those of the connection.
    pub headers: HeaderMap,
    /// Body.
    pub body: Bytes,
}

/// A claim: the exclusive right to run a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunClaim {
    /// Key in the store.
    pub key: String,
    /// Store revision at which it was created.
    pub revision: u64,
    /// Fingerprint of the request.
    pub fingerprint: String,
    /// How long the result is kept.
    pub ttl: Duration,
}

/// How to handle a request.
#[derive(Clone, Debug)]
pub enum Decision {
    /// Run it; no other sidecar will.
    Run(RunClaim),
    /// Return the stored response of the earlier request.
    Replay(Box<StoredResponse>),
    /// Reject it.
    Refuse(Refusal),
}

/// Why a request with a key is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The first request with this key is still running.
    Running,
    /// The key was used for a different request.
    KeyReused,
    /// It is unknown whether the first request ran.
    Unknown,
    /// The first request has run, but its response was too large to be stored.
    NotStored,
    /// The store is unavailable.
    StoreUnavailable,
}

/// Result of a claimed request.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The application responded.
    Responded(Box<StoredResponse>),
    /// The application responded, but the response is too large to be stored.
    TooLarge,
    /// The application certainly did not receive the request: the next one may run.
    NotRun,
    /// The application may have received the request.
    Unknown,
}

/// A message from a worker.
#[derive(Debug)]
pub enum ClaimMessage {
    /// Asks how to handle a request.
    Decide(Box<IdempotentRequest>, oneshot::Sender<Decision>),
    /// Stores the result of a claim; confirmed when done.
    Settle(RunClaim, Outcome, oneshot::Sender<()>),
}

/// Sends these messages; clones use the same queue.
#[derive(Clone, Debug)]
pub struct RunClaims(mpsc::Sender<ClaimMessage>);

impl RunClaims {
    /// Creates the sender and the receiver.
    pub fn new() -> (Self, mpsc::Receiver<ClaimMessage>) {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        (Self(sender), receiver)
    }

    /// Returns how to handle `request`. Waits at most for the `wait` of its settings, plus the time of the store.
    pub(crate) async fn decide(&self, request: IdempotentRequest) -> Decision {
        let (reply_tx, reply_rx) = oneshot::channel();
        // If the queue is full, this drops the message, and with it the sender of the answer.
        let _ = self.0.try_send(ClaimMessage::Decide(Box::new(request), reply_tx));
        reply_rx.await.unwrap_or(Decision::Refuse(Refusal::StoreUnavailable))
    }

    /// Stores the result of a claim.
    pub(crate) async fn settle(&self, claim: RunClaim, outcome: Outcome) {
        let (reply_tx, reply_rx) = oneshot::channel();
        // If this fails, the result of the claim remains unknown.
        if self.0.send(ClaimMessage::Settle(claim, outcome, reply_tx)).await.is_ok() {
            let _ = reply_rx.await;
        }
    }
}
