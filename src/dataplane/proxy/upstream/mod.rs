//! Endpoints: connection pools, protocols, attempts, health checks, JWKS fetches.

pub mod health;
pub mod jwks;
pub mod sidecar_tunnel;

pub(super) mod attempt;
pub(super) mod gauge;
pub(super) mod http2_client;
pub(super) mod link;
pub(super) mod pool;
pub(super) mod prepared;
pub(crate) mod program;
pub(super) mod search;
