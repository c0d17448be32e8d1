//! The data plane: accepts requests, routes them, sends them to an endpoint, streams the responses back.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod context;
mod listener;
mod message;
mod request;
mod stream;
mod upstream;

pub use context::{
    pressure::Pressure,
    run_claims::{
        ClaimMessage, Decision, IdempotentRequest, Outcome, Refusal, RunClaim, RunClaims, StoredResponse,
    },
};
pub use listener::{
    data_plane::{DataPlane, PlaneParams, StartError},
    named::{ListenError, NewTcpListeners, TcpListeners},
};
pub use message::{framing, http1::transcript, http2::field_block, path};
pub use outrigger_snapshot::{
    StartupGate,
    listeners::{
        ListenerParams, ListenersParams, MtlsMode, MtlsParams, ServerNameRoute, TcpListenerParams,
        message::{EscapedSlashes, HeaderCase, Http1Codec, Normalisation, Underscores},
    },
    recent_requests::RecentRequests,
};
pub use request::dry_run;
pub use stream::tcp;
pub use upstream::{health, jwks, sidecar_tunnel};
