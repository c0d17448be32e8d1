//! Unary calls between the nodes of a mesh, with a request body, a response body and a deadline. HTTP/2 on a port of
//! its own, with the mTLS of the mesh if it is enabled. Independent of the content of the bodies.
//!
//! Guarantees: only the called node responds; a call is processed at most once (nothing that may have arrived is sent
//! again); and the caller knows whether the peer certainly did not process the call ([`RpcFailure::is_unprocessed`]).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod caller;
mod connection;
mod error;
mod operator_signature;
mod server;
#[cfg(test)]
mod tests;
mod verified_nodes;
mod wire;

use std::{fmt, future::Future, net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use http::StatusCode;

pub use self::{
    caller::Caller,
    error::{Part, RpcError, RpcFailure},
    operator_signature::{OperatorSignature, sign_call},
    server::RpcServer,
    verified_nodes::{NodeIdentityError, VerifiedNodes},
    wire::{MAX_BODY_SIZE, MAX_CALL_DURATION},
};
use outrigger_identity::ca::MachineId;
use outrigger_types::{Mono, SpiffeId};

/// Minimum throughput of a slow link with other traffic, in bytes per second.
const MIN_THROUGHPUT: usize = 128 * 1024;

/// Maximum transfer time of so many bytes. Time limits must include it in addition to the processing time.
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(u64::try_from(bytes.saturating_mul(1000) / MIN_THROUGHPUT).unwrap_or(u64::MAX))
}

/// Maximum length of a method name.
const MAX_METHOD_LEN: usize = 64;

/// One of three connections to each peer, so that a snapshot never delays a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Heartbeats and votes: small, and late after a tenth of a second.
    Heartbeat,
    /// Log entries, reads and writes.
    Log,
    /// Snapshots, other large data, and idempotency records.
    Bulk,
}

/// The node to call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RpcTarget {
    /// Its number. Another node at the same address rejects the call.
    pub node: u64,
    /// The address of its RPC port.
    pub address: SocketAddr,
}

/// The identity of this node.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// The cluster; both sides must belong to the same one.
    pub cluster: Arc<str>,
    /// Its number in the cluster.
    pub node: u64,
}

/// Parses the head of a call to `node` of `cluster`. Returns the calling node and its time limit. For tests of the
/// parser.
///
/// # Errors
/// The call is for another node, or headers are missing.
pub fn parse_call_headers(
    headers: &http::HeaderMap,
    cluster: &str,
    node: u64,
) -> Result<(u64, Duration), Refusal> {
    let local = LocalNode { cluster: cluster.into(), node };
    let wire::CallHeaders { from, limit } =
        wire::CallHeaders::parse(headers, &wire::cluster_value(&local), node)?;
    Ok((from, limit))
}

/// Name of a method: 1 to 64 bytes of `a` to `z`, `_` and `/`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Method(Box<str>);

impl Method {
    /// `None` if `name` is not a valid method name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::is_name(name).then(|| Self(name.into()))
    }

    fn is_name(name: &str) -> bool {
        let allowed = |byte: u8| byte.is_ascii_lowercase() || byte == b'_' || byte == b'/';
        (1..=MAX_METHOD_LEN).contains(&name.len()) && name.bytes().all(allowed)
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A call to this node.
#[derive(Clone, Debug)]
pub struct Call {
    /// The called method.
    pub method: Method,
    /// The number that the calling node claims. With [`RpcServer::with_verified_nodes`], the node belongs to the service of
    /// `caller`; sidecars of one service share an identity and can claim each other's number.
    pub from: u64,
    /// The caller's proved identity, in the trust domain of the mesh; `None` without mTLS.
    pub caller: Option<SpiffeId>,
    /// The machine in the caller's certificate, if that names one.
    pub machine: Option<MachineId>,
    /// An operator's signature, if the call has one. The handler must verify it with the operator's key.
    pub operator_signature: Option<OperatorSignature>,
    /// At most [`MAX_BODY_SIZE`] bytes.
    pub body: Bytes,
    /// The caller's deadline, at most [`MAX_CALL_DURATION`] from now.
    pub deadline: Mono,
}

/// A call was rejected. It was not processed and will not be, except for the two statuses below.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// 400 to 599; other values count as 500. If the call may have been processed, it is 502, or 504 after a timeout.
    pub status: StatusCode,
    /// Description for people, truncated to 512 bytes.
    pub text: String,
}

impl Refusal {
    /// Creates a rejection.
    pub fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into() }
    }
}

/// Handles calls, any number of them concurrently.
pub trait CallHandler: Send + Sync + 'static {
    /// Returns the response to `call`, of at most [`MAX_BODY_SIZE`] bytes. The future is dropped when the caller disconnects
    /// or its deadline has expired; work that must not be interrupted belongs into a task.
    fn handle(&self, call: Call) -> Pin<Box<dyn Future<Output = Result<Bytes, Refusal>> + Send>>;
}
