//! What a sidecar reports about itself: its health, status, services and conditions, and how its rules would decide
//! about a request.

pub mod authz_dry_run;
pub mod conditions;
pub mod connections;
pub mod denial;
pub mod endpoint_state;
pub mod health;
pub mod node_names;
pub(crate) mod ports;
pub mod services;
pub mod summary;
