//! Connects the mesh with a Kubernetes cluster. Every server reviews the tokens of pods. The leader of the store also
//! keeps the table of Services, the ConfigMaps with the roots, the names of machines, and the entries for routes and rules. All
//! other sidecars only read the table from the store.
//!
//! What the servers do is only exported with the feature `client`. Its tests work with any API server, and run without it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]
#![cfg_attr(
    not(any(feature = "client", test)),
    allow(dead_code, unreachable_pub, reason = "the compiler checks it, but generates no code for it")
)]

mod aliases;
mod api_server;
#[cfg(feature = "client")]
mod client;
mod cluster;
mod entries;
pub mod gateway;
mod objects;
mod outbox;
mod placement;
mod problems;
mod review;
mod roots;
mod server;
mod services;
mod stored;
mod table;
mod tenants;
#[cfg(test)]
mod testing;

#[cfg(feature = "client")]
pub use self::client::{ConnectError, in_cluster};
#[cfg(any(feature = "client", test))]
pub use self::{
    api_server::{Action, ApiError, ApiServer, Kind, Selector, WatchEvent},
    cluster::Cluster,
    server::Server,
};
pub use self::{services::follow_services, tenants::follow_tenants};
