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
    Lane, LocalNode, Method, RpcTarget, VerifiedNodes,
    connection::{self, CallerIdentity, Link, SendOutcome},
    error::{Part, RpcError, RpcFailure},
    wire::{self, IncomingBody, MAX_BODY_SIZE, MAX_CALL_DURATION, ReadError},
};
use outrigger_identity::AnyMemberTls;
use outrigger_rt::{Spawner, clock};
use outrigger_types::{Credential, Mono, short_duration};

/// Maximum number of peers with connections. A new peer replaces the least recently called one.
const MAX_PEERS: usize = 64;

/// Calls other nodes. Clones share the connections, which are closed with the last clone.
#[derive(Clone)]
pub struct Caller(Arc<Peers>);

struct Peers {
    identity: Arc<CallerIdentity>,
    peers: Mutex<HashMap<RpcTarget, Peer>>,
}

/// The connections to a peer, and the time of the last call.
struct Peer {
    lanes: Arc<[Link; 3]>,
    last_used: Mono,
}

impl Caller {
    /// Creates a caller for the node `local`. With `tls`, calls only members of its trust domain; without, calls any
    /// node, in plaintext. Opens no connection yet.
    pub fn new(local: &LocalNode, tls: Option<AnyMemberTls>) -> Self {
        Self::build(local, tls, None)
    }

    /// As [`Caller::new`], but with mTLS only calls nodes that have proved to belong to the service in their
    /// certificate.
    pub fn with_verified_nodes(
        local: &LocalNode,
        tls: Option<AnyMemberTls>,
        verified: Arc<VerifiedNodes>,
    ) -> Self {
        Self::build(local, tls, Some(verified))
    }

    /// Has this node and `node` verify each other now, instead of at the next periodic attempt.
    pub fn request_verification(&self, node: u64) {
        if let Some(verified) = &self.0.identity.verified {
            verified.request_proof(node);
        }
    }

    fn build(local: &LocalNode, tls: Option<AnyMemberTls>, verified: Option<Arc<VerifiedNodes>>) -> Self {
        let identity = Arc::new(CallerIdentity {
            cluster: wire::cluster_value(local),
            node: HeaderValue::from(local.node),
            tls,
            verified,
            spawner: Spawner::current(),
        });
        Self(Arc::new(Peers { identity, peers: Mutex::default() }))
    }

    /// Calls `method` of `to` and waits for the response for at most `limit`, capped at [`MAX_CALL_DURATION`]. Each lane has at
    /// most 256 calls in progress; others wait. Cancel-safe: dropping the future cancels the call, but the peer may
    /// still process it.
    ///
    /// # Errors
    /// The reason for the failure; see [`RpcFailure::is_unprocessed`].
    pub async fn call(
        &self,
        to: &RpcTarget,
        lane: Lane,
        method: &'static str,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        self.call_with_token(None, to, lane, method, body, limit).await
    }

    /// As [`Caller::call`], for a client that presented `token`: if it is an operator's token, the call is signed with
    /// it.
    ///
    /// # Errors
    /// As [`Caller::call`].
    pub async fn call_with_token(
        &self,
        token: Option<&Credential>,
        to: &RpcTarget,
        lane: Lane,
        method: &'static str,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        let peer = self.0.peer(*to);
        let result =
            self.0.send_call(&peer[lane as usize], method, (body, token), limit.min(MAX_CALL_DURATION)).await;
        result.map_err(|failure| {
            if failure.is_unverified() {
                self.request_verification(to.node);
            }
            RpcError { to: *to, failure }
        })
    }
}

impl Peers {
    fn peer(&self, to: RpcTarget) -> Arc<[Link; 3]> {
        let now = clock::now();
        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(peer) = peers.get_mut(&to) {
            peer.last_used = now;
            return Arc::clone(&peer.lanes);
        }
        if peers.len() >= MAX_PEERS
            && let Some(oldest) = peers.iter().min_by_key(|(_, peer)| peer.last_used).map(|(to, _)| *to)
        {
            // Calls in progress keep their connection and continue.
            peers.remove(&oldest);
        }
        let lanes = Arc::new([Lane::Heartbeat, Lane::Log, Lane::Bulk].map(|lane| Link::new(to, lane)));
        peers.insert(to, Peer { lanes: Arc::clone(&lanes), last_used: now });
        lanes
    }

    async fn send_call(
        &self,
        link: &Link,
        method: &str,
        (body, token): (Bytes, Option<&Credential>),
        limit: Duration,
    ) -> Result<Bytes, RpcFailure> {
        if body.len() > MAX_BODY_SIZE {
            return Err(RpcFailure::TooLong(Part::Request));
        }
        if !Method::is_name(method) {
            // Same as the response of a peer.
            let text = format!("unknown method {method:?}");
            return Err(RpcFailure::Refused { status: StatusCode::NOT_FOUND, text });
        }
        let deadline = clock::now().after(limit);
        let until = clock::instant(deadline);
        let unsent =
            || RpcFailure::Unreachable(format!("connection timed out after {}", short_duration(limit)));
        let Ok(Ok(_permit)) = timeout_at(until, link.permits.acquire()).await else {
            return Err(RpcFailure::Unreachable(format!(
                "too many calls in progress for {}",
                short_duration(limit)
            )));
        };
        // The connection may just have been closed. A call that was not sent is retried once, on a new connection.
        for _ in 0..2 {
            let connection = timeout_at(until, link.connect(&self.identity)).await;
            let Some(connection) = connection.map_err(|_| unsent())?? else { continue };
            let left = deadline.since(clock::now());
            if left == Duration::ZERO {
                return Err(unsent());
            }
            let _in_progress = connection.activity().enter();
            let exchange = async {
                match connection.send(method, (body.clone(), token), left).await {
                    SendOutcome::Responded(response) => Some(read_response(response, &link.to, limit).await),
                    SendOutcome::NotSent => None,
                    SendOutcome::MaybeSent(reason) => Some(Err(RpcFailure::Aborted(reason))),
                }
            };
            match timeout_at(until, exchange).await {
                Ok(Some(result)) => return result,
                Ok(None) => {}
                Err(_) => return Err(RpcFailure::TimedOut(limit)),
            }
        }
        Err(RpcFailure::Unreachable("the peer closes new connections immediately".to_owned()))
    }
}

async fn read_response(
    response: http::Response<IncomingBody>,
    to: &RpcTarget,
    limit: Duration,
) -> Result<Bytes, RpcFailure> {
    if !connection::is_from(&response, to) {
        return Err(RpcFailure::Aborted("another node responded".to_owned()));
    }
    match response.status() {
        StatusCode::OK => match wire::read_body(response.into_body(), MAX_BODY_SIZE, None).await {
            Ok((body, _)) => Ok(body),
            Err(ReadError::TooLong(_)) => Err(RpcFailure::TooLong(Part::Response)),
            Err(error) => Err(RpcFailure::Aborted(error.to_string())),
        },
        // The peer's deadline expired just before ours.
        StatusCode::GATEWAY_TIMEOUT => Err(RpcFailure::TimedOut(limit)),
        status => Err(connection::read_rejection(status, response).await),
    }
}
