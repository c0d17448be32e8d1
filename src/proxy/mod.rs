//! The data plane: accepts requests, routes them, sends them to an endpoint, streams the responses back.

mod context;
mod listener;
mod message;
mod params;
mod request;
mod stream;
mod upstream;

pub use context::{
    authz_state::StartupGate,
    pressure::Pressure,
    recent_requests::RecentRequests,
    run_claims::{
        ClaimMessage, Decision, IdempotentRequest, Outcome, Refusal, RunClaim, RunClaims, StoredResponse,
    },
};
pub use listener::data_plane::{DataPlane, NewTcpListeners, PlaneParams, StartError, TcpListeners};
pub use message::{
    framing,
    params::{EscapedSlashes, HeaderCase, Normalisation, Underscores},
    path,
};
pub use params::{ListenerParams, ListenersParams, MtlsMode, MtlsParams, ServerNameRoute, TcpListenerParams};
pub use stream::tcp;
pub use upstream::{health, jwks, sidecar_tunnel};
