//! What the features of a running sidecar share: its tasks and state, the shared records that it applies, requests to
//! the reloader, and calls to other sidecars.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod bypass;
pub mod calls;
pub mod changes;
pub mod cut_off;
pub mod machine_list;
pub mod queries;
pub mod records;
pub mod reload;
pub mod state;
pub mod tenants;

/// The members of the mesh, with later changes.
pub type Members = tokio::sync::watch::Receiver<std::sync::Arc<outrigger_membership::MembershipView>>;
