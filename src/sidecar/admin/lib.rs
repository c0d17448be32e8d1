//! HTTP API for people and tools: health, metrics, status, configuration, reload. Runs on the control runtime.
//! This crate has the table of paths, and decides who may use them. The features of the sidecar provide the answers: each
//! registers its own in [`Handlers`].

// The compiler follows the future of a request down to the store's sockets, to see that it is `Send`.
#![recursion_limit = "256"]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod audit;
mod author;
pub mod await_applied;
mod backup;
pub mod base64;
pub mod body;
mod caller;
pub mod changes;
mod client;
mod context;
mod dashboard;
mod dispatch;
mod endpoints;
mod entry_warnings;
mod guard;
mod handlers;
pub mod inspect;
mod keyring;
pub mod kv;
mod local_users;
mod masking;
mod members;
mod mesh;
mod operators;
pub mod query;
mod raft;
mod relay;
mod relay_messages;
mod relayed;
mod reload;
pub mod response;
mod scrapers;
mod server;
mod signed;
mod targets;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod tickets;
mod timeouts;
mod token_auth;

pub use self::{
    context::ServeParams,
    handlers::{Action, EntryCheck, EntryText, Handlers, OperatorOrder, ReportFuture, View},
    keyring::{command_mark, key_list, keyring_report, missed_by},
    members::{member_list, member_summary},
    mesh::{register_mesh, require_mesh},
    relay::register_relay,
    relayed::serve_members,
    reload::register_reload,
    response::Problem,
    server::{Listener, serve},
    targets::scrape_target,
    timeouts::STORE_TIMEOUT,
};
pub use outrigger_api::{
    API,
    params::{Access, AdminParams},
};
pub use outrigger_types::{RecordKind, UnknownNames};

/// Paths that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All paths.
    Full,
    /// Health and metrics.
    MetricsOnly,
}

/// Whether a reload changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReloadMode {
    /// Apply the configuration.
    Apply,
    /// Only read, validate and compare it.
    DryRun,
}
