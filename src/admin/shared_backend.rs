//! What the admin API asks a sidecar about shared configuration.

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use serde_json::Value;

use crate::{ReportFuture, SidecarsQuery};
use outrigger_types::{RecordKind, Secret, UnknownNames};

/// The part of [`crate::Backend`] for routes, rules, policies and rate limits, and for changing them.
pub trait SharedBackend {
    /// Routes in the order of evaluation.
    fn routes(&self) -> Value;
    /// Authorization rules: those in force, and the shared ones.
    fn intentions(&self) -> Value;
    /// Evaluates the request described in `payload` on the sidecars of its target. `token` may be the operator's token.
    fn evaluate_request(self: Arc<Self>, payload: Bytes, token: Option<Secret>) -> ReportFuture;
    /// Policies of upstream services: those in force, and the shared ones.
    fn policies(&self) -> Value;
    /// Rate limits: those in force, and the shared ones.
    fn rate_limits(&self) -> Value;
    /// Validates a shared entry on this sidecar. `warnings` of the result is text, or null.
    fn check_shared(
        self: Arc<Self>,
        kind: RecordKind,
        name: String,
        text: Bytes,
        unknown: UnknownNames,
    ) -> ReportFuture;
    /// Validates the entries with the keys `changed`, as if `entries` were the whole shared configuration. Returns
    /// `warnings` like [`Self::check_shared`].
    fn check_all_shared(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
    ) -> ReportFuture;
    /// Lets all reachable sidecars vote on a change: the entries with the keys `changed`, as if `entries` were the
    /// whole shared configuration. Returns `votes`, a list of items with `node`, `service`, `vote` (`yes`, `no`,
    /// `silent`, `untold`), an optional `reason`, and whether the change affects the sidecar (`concerned`); the same
    /// for this sidecar as `own`, without a vote; the number of sidecars that were `not_asked`; and the `effect` on
    /// recent requests, if it can be predicted.
    fn vote(self: Arc<Self>, entries: Vec<(String, Bytes)>, changed: HashSet<String>) -> ReportFuture;
    /// Whether two texts of the entry `key` have the same meaning, regardless of their formatting.
    fn is_equivalent(&self, key: &str, one: &Bytes, other: &Bytes) -> bool;
    /// Status of the shared configuration on all sidecars.
    fn sidecars(self: Arc<Self>, query: SidecarsQuery) -> ReportFuture;
    /// Progress of canaries, by service, and of rollouts, by key, from the leader of the store.
    fn canary_progress(self: Arc<Self>) -> ReportFuture;
    /// Recent outcome of requests at all sidecars: by name an object with `minute`, which is a
    /// `policy::rollout::RequestStats`.
    fn request_stats(self: Arc<Self>) -> ReportFuture;
}
