//! The composition root: the only place where modules are wired together.

mod admin_sockets;
mod authz_dry_run;
mod backend;
mod canary;
mod certificates;
mod conditions;
pub mod demo;
mod edge;
pub mod files;
mod health;
mod idempotency;
mod identity;
mod mesh;
mod overload;
mod readiness;
pub mod recovery;
mod reload;
mod rollout;
mod rpc_methods;
mod run;
mod shared;
mod signals;
mod spans;
mod state;
mod store;
mod waiting;

pub use run::{RunError, RunParams, run};

/// The members of the mesh, with later changes.
type Members = tokio::sync::watch::Receiver<std::sync::Arc<crate::membership::MembershipView>>;
