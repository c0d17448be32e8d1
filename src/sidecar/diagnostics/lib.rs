//! Helps people find out what happens: [`status`] is about this sidecar, [`observe`] about the whole mesh, and `explain`
//! about a request that nobody sent. [`span_export`] sends traces to a collector. `diagnosis` finds the causes for both.
//! Nothing here changes the mesh.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod admin_handlers;
mod diagnosis;
mod explain;
mod members;
pub mod observe;
pub mod span_export;
pub mod status;

pub use self::admin_handlers::{register_waiting, start};
