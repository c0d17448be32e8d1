//! What a sidecar reports about itself: its health, status, services and conditions, and how its rules would decide
//! about a request.

pub mod authz_dry_run;
pub mod conditions;
pub(crate) mod connections;
pub(crate) mod denial;
pub(crate) mod endpoint_state;
pub mod health;
pub(crate) mod node_names;
pub(crate) mod ports;
pub(crate) mod services;
pub(crate) mod summary;
