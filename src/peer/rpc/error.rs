//! Why a call to another node failed.

use std::time::Duration;

use http::StatusCode;

use super::{RpcTarget, verified_nodes::is_unverified_text, wire::MAX_BODY_SIZE};
use outrigger_types::text_enum;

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
    Aborted(String),
    /// A body is longer than [`MAX_BODY_SIZE`].
    #[error("the {0} is longer than {MAX_BODY_SIZE} bytes")]
    TooLong(Part),
}

impl RpcFailure {
    /// Whether the peer certainly has not processed the call, and will not.
    pub fn is_unprocessed(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::Refused { .. } | Self::TooLong(Part::Request) => true,
            Self::TimedOut(_) | Self::Aborted(_) | Self::TooLong(Part::Response) => false,
        }
    }

    /// Whether one side rejected the other's certificate. If the peer rejects ours, its alert arrives after the
    /// handshake.
    pub fn is_certificate_rejected(&self) -> bool {
        matches!(self, Self::Unreachable(reason) if reason.starts_with("TLS: ") || reason.contains("received fatal alert"))
    }

    /// Whether the nodes have not yet proved their identities to each other, which takes up to a second.
    pub fn is_unverified(&self) -> bool {
        match self {
            Self::Unreachable(reason) => is_unverified_text(reason),
            Self::Refused { status, text } => *status == StatusCode::FORBIDDEN && is_unverified_text(text),
            Self::TimedOut(_) | Self::Aborted(_) | Self::TooLong(_) => false,
        }
    }
}

text_enum! {
    /// A part of a call.
    pub enum Part {
        /// The request. It was not sent.
        Request = "call",
        /// The response. The call was processed.
        Response = "answer",
    }
}
