//! The composition root: the only place where modules are wired together.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod admin_handlers;
mod admin_sockets;
mod capture;
mod config_file;
pub mod files;
mod kubernetes;
mod mesh;
mod overload;
mod reload;
mod rpc_methods;
mod run;
mod startup;
mod store;

pub use run::{run, run_with_command};
pub use startup::{RunError, RunParams};
