//! Calls other nodes: selects the connection to a peer, sends the call and classifies failures. `connection.rs` handles
//! connections.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use tokio::time::timeout_at;

use super::{
    Lane, Method, Own, RpcTarget, VerifiedNodes,
    connection::{self, CallerIdentity, Link, Sent},
    verified_nodes::is_unknown,
    wire::{self, LARGEST, LONGEST, ReadError, Received},
};
use crate::{
    identity::AnyMemberTls,
    rt::{Spawner, clock},
    types::{Mono, Secret, text_enum},
};

/// Maximum number of peers with connections. A new peer replaces the least recently called one.
const MAX_PEERS: usize = 64;

/// A call failed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("node {} at {}: {failure}", to.node, to.address)]
pub struct RpcError {
    /// The called node.
    pub to: RpcTarget,
    /// The reason.
    pub failure: RpcFailure,
}

/// Reason why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RpcFailure {
    /// There is no connection, for this reason. Nothing was sent.
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    /// The peer received the call and rejected it without processing it.
    #[error("rejected the call ({}): {text}", status.as_u16())]
    Refused {
        /// 421 if another node has the address, 403 if the peer is in another cluster, 404 if it does not know the
        /// method, 503 if it lacks capacity; otherwise the status set by the method.
        status: StatusCode,
        /// Description by the peer.
        text: String,
    },
    /// No response within this limit. The call may have been processed, or may still be.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// The connection or the call was aborted, for this reason. The call may have been processed, or may still be.
    #[error("the call was aborted: {0}")]
    Broken(String),
    /// A body is longer than [`LARGEST`].
    #[error("the {0} is longer than {LARGEST} bytes")]
    TooLong(Part),
}

text_enum! {
    /// A part of a call.
    pub enum Part {
        /// The request. It was not sent.
        Call = "call",
        /// The response. The call was processed.
        Answer = "answer",
    }
}

impl RpcFailure {
    /// Whether the peer certainly has not processed the call, and will not.
    pub fn is_undone(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::Refused { .. } | Self::TooLong(Part::Call) => true,
            Self::TimedOut(_) | Self::Broken(_) | Self::TooLong(Part::Answer) => false,
        }
    }

    /// Whether one side rejected the other's certificate. If the peer rejects ours, its alert arrives after the
    /// handshake.
    pub fn is_distrust(&self) -> bool {
        matches!(self, Self::Unreachable(why) if why.starts_with("TLS: ") || why.contains("received fatal alert"))
    }

    /// Whether the nodes have not yet proved their identities to each other, which takes up to a second.
    pub fn is_unproved(&self) -> bool {
        match self {
            Self::Unreachable(why) => is_unknown(why),
            Self::Refused { status, text } => *status == StatusCode::FORBIDDEN && is_unknown(text),
            Self::TimedOut(_) | Self::Broken(_) | Self::TooLong(_) => false,
        }
    }
}

/// Calls other nodes. Clones share the connections, which are closed with the last clone.
#[derive(Clone)]
pub struct Caller(Arc<Peers>);

struct Peers {
    ourselves: Arc<CallerIdentity>,
    known: Mutex<HashMap<RpcTarget, Peer>>,
}

/// The connections to a peer, and the time of the last call.
struct Peer {
    lanes: Arc<[Link; 3]>,
    called: Mono,
}

impl Caller {
    /// Creates a caller for the node `own`. With `anyone`, calls only members of its trust domain; without, calls any
    /// node, in plaintext. Opens no connection yet.
    pub fn new(own: &Own, anyone: Option<AnyMemberTls>) -> Self {
        Self::made(own, anyone, None)
    }

    /// As [`Caller::new`], but with mTLS only calls nodes that have proved to belong to the service in their
    /// certificate.
    pub fn with_verified_nodes(own: &Own, anyone: Option<AnyMemberTls>, known: Arc<VerifiedNodes>) -> Self {
        Self::made(own, anyone, Some(known))
    }

    /// Has this node and `node` verify each other now, instead of at the next periodic attempt.
    pub fn request_verification(&self, node: u64) {
        if let Some(known) = &self.0.ourselves.known {
            known.request_proof(node);
        }
    }

    fn made(own: &Own, anyone: Option<AnyMemberTls>, known: Option<Arc<VerifiedNodes>>) -> Self {
        let ourselves = Arc::new(CallerIdentity {
            cluster: wire::cluster_value(own),
            node: HeaderValue::from(own.node),
            anyone,
            known,
            place: Spawner::here(),
        });
        Self(Arc::new(Peers { ourselves, known: Mutex::default() }))
    }

    /// Calls `method` of `to` and waits for the response for at most `limit`, capped at [`LONGEST`]. Each lane has at
    /// most 256 calls in progress; others wait. Cancel-safe: dropping the future cancels the call, but the peer may
    /// still process it.
    ///
    /// # Errors
    /// The reason for the failure; see [`RpcFailure::is_undone`].
    pub async fn call(
        &self,
        to: &RpcTarget,
        lane: Lane,
        method: &'static str,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        self.call_for(None, to, lane, method, body, limit).await
    }

    /// As [`Caller::call`], for a client that presented `token`: if it is an operator's token, the call is signed with
    /// it.
    ///
    /// # Errors
    /// As [`Caller::call`].
    pub async fn call_for(
        &self,
        token: Option<&Secret>,
        to: &RpcTarget,
        lane: Lane,
        method: &'static str,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        let peer = self.0.peer(*to);
        let called = self.0.called(&peer[lane as usize], method, (body, token), limit.min(LONGEST)).await;
        called.map_err(|failure| {
            if failure.is_unproved() {
                self.request_verification(to.node);
            }
            RpcError { to: *to, failure }
        })
    }
}

impl Peers {
    fn peer(&self, to: RpcTarget) -> Arc<[Link; 3]> {
        let now = clock::now();
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(peer) = known.get_mut(&to) {
            peer.called = now;
            return Arc::clone(&peer.lanes);
        }
        if known.len() >= MAX_PEERS
            && let Some(oldest) = known.iter().min_by_key(|(_, peer)| peer.called).map(|(to, _)| *to)
        {
            // Calls in progress keep their connection and continue.
            known.remove(&oldest);
        }
        let lanes = Arc::new([Lane::Beat, Lane::Log, Lane::Bulk].map(|lane| Link::new(to, lane)));
        known.insert(to, Peer { lanes: Arc::clone(&lanes), called: now });
        lanes
    }

    async fn called(
        &self,
        link: &Link,
        method: &str,
        (body, token): (Bytes, Option<&Secret>),
        limit: Duration,
    ) -> Result<Bytes, RpcFailure> {
        if body.len() > LARGEST {
            return Err(RpcFailure::TooLong(Part::Call));
        }
        if !Method::is_name(method) {
            // Same as the response of a peer.
            let text = format!("unknown method {method:?}");
            return Err(RpcFailure::Refused { status: StatusCode::NOT_FOUND, text });
        }
        let deadline = clock::now().after(limit);
        let until = clock::instant(deadline);
        let unsent = || RpcFailure::Unreachable(format!("connection timed out after {limit:?}"));
        let Ok(Ok(_place)) = timeout_at(until, link.room.acquire()).await else {
            return Err(RpcFailure::Unreachable(format!("too many calls in progress for {limit:?}")));
        };
        // The connection may just have been closed. A call that was not sent is retried once, on a new connection.
        for _ in 0..2 {
            let line = timeout_at(until, link.line(&self.ourselves)).await;
            let Some(line) = line.map_err(|_| unsent())?? else { continue };
            let left = deadline.since(clock::now());
            if left == Duration::ZERO {
                return Err(unsent());
            }
            let _in_progress = line.activity().enter();
            let exchange = async {
                match line.send(method, (body.clone(), token), left).await {
                    Sent::Answered(response) => Some(answered(response, &link.to, limit).await),
                    Sent::Not => None,
                    Sent::Perhaps(why) => Some(Err(RpcFailure::Broken(why))),
                }
            };
            match timeout_at(until, exchange).await {
                Ok(Some(answer)) => return answer,
                Ok(None) => {}
                Err(_) => return Err(RpcFailure::TimedOut(limit)),
            }
        }
        Err(RpcFailure::Unreachable("the peer closes new connections immediately".to_owned()))
    }
}

async fn answered(
    response: http::Response<Received>,
    to: &RpcTarget,
    limit: Duration,
) -> Result<Bytes, RpcFailure> {
    if !connection::is_from(&response, to) {
        return Err(RpcFailure::Broken("another node responded".to_owned()));
    }
    match response.status() {
        StatusCode::OK => match wire::read(response.into_body(), LARGEST, None).await {
            Ok((body, _)) => Ok(body),
            Err(ReadError::TooLong(_)) => Err(RpcFailure::TooLong(Part::Answer)),
            Err(error) => Err(RpcFailure::Broken(error.to_string())),
        },
        // The peer's deadline expired just before ours.
        StatusCode::GATEWAY_TIMEOUT => Err(RpcFailure::TimedOut(limit)),
        status => Err(connection::refused(status, response).await),
    }
}
