//! Changing the mesh: shared entries, `apply` and `revert` with the votes of the sidecars, rollouts and canaries.
//!
//! A change goes from the admin API through [`http`] into the store. [`shared`] brings it from there to this sidecar. The
//! [`leader`] of the store advances canaries and rollouts as [`core`] decides.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod admin_handlers;
mod audience;
mod backend;
pub mod core;
pub mod http;
mod json;
pub mod leader;
mod ownership;
mod pods;
pub mod preview;
mod readers;
mod recent_counts;
mod refusal;
mod route_list;
pub mod shared;
mod stored;

pub use self::{
    admin_handlers::Changes,
    backend::{EntryWarnings, MinuteCounts, SharedBackend, SidecarsQuery, Silence, VoteResult},
    http::{
        canary::ROLLOUTS,
        state::{
            APPLIED_PREFIX, BUNDLE_KEY, NO_ROOM, NUMBERS_KEY, OwnedChange, apply_owned,
            rollout::check as check_rollout, vote_on_owned,
        },
    },
    ownership::{KUBERNETES_OWNERSHIP_RULES, OWNERSHIP_RULES},
    pods::EntriesForPods,
    readers::EntriesForMembers,
    refusal::summary as refusal_summary,
    shared::verdict::MAX_WAIT as MAX_VOTE_WAIT,
};

/// Returns `text`, such as `*/shop`, as it stands in the default name of a rule. Service names have no slash, so `/any` is unique.
pub fn rule_name(text: &str) -> String {
    text.replace('*', "/any").replace("://", "/")
}
