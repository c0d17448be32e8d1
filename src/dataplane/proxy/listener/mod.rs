//! Client connections, from accept to close: listeners, TLS, protocol detection, limits, graceful shutdown.

mod balance;
mod confirmed;
pub(super) mod connection;
pub(super) mod data_plane;
mod forwarded;
mod hold;
pub(super) mod http2_server;
pub(super) mod intercept;
pub(super) mod named;
pub(super) mod proxy_header;
pub(super) mod queue;
mod reject;
pub(super) mod service_connection;
pub(super) mod tcp;
pub(super) mod tls;
pub(super) mod worker;
