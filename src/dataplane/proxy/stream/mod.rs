//! Connections that are forwarded as bytes: TCP services, tunnels, redirected connections.

pub mod tcp;

pub(super) mod observed;
pub(super) mod passthrough;
mod routed_service;
pub(super) mod server_name;
pub(super) mod tunnel;
pub(super) mod websocket;
