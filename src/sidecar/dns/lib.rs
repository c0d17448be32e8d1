//! The DNS server for `NAME.mesh` (`listeners.dns`). It gives each service a virtual address, whose connections the
//! firewall redirects to the sidecar. It asks no other server. The reasons are in ADR 0068.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod addresses;
mod message;
mod server;
mod zone;

pub use server::Server;
