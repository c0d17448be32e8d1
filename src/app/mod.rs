//! The composition root: the only place where modules are wired together.

mod admin_before_certificate;
mod admin_sockets;
mod authz_dry_run;
mod backend;
mod canary;
mod certificates;
mod conditions;
mod config_file;
pub mod demo;
mod edge;
pub mod files;
mod health;
mod idempotency;
mod identity;
mod mesh;
mod overload;
mod progress;
mod readiness;
mod recent_counts;
mod records;
pub mod recovery;
mod reload;
mod rollout;
mod rpc;
mod rpc_methods;
mod run;
mod shared;
mod signals;
mod spans;
mod startup;
mod state;
mod status_text;
mod store;

pub use run::run;
pub use startup::{RunError, RunParams};

/// The members of the mesh, with later changes.
type Members = tokio::sync::watch::Receiver<std::sync::Arc<crate::membership::MembershipView>>;
