//! What the paths that change the mesh need from the running sidecar. `admin_handlers.rs` implements it.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::watch;

use outrigger_admin::ReportFuture;
use outrigger_api::shared::{Poll, RequestFilter, SidecarList, SidecarTraffic, StepProgress};
use outrigger_api::sidecar::ConfigFindings;
use outrigger_membership::Facts;
use outrigger_store::{Store, Subject};
use outrigger_store_core::{
    key::Revision,
    stamps::{Stamp, review::Report},
};
use outrigger_types::{RecordKind, Tags, UnknownNames};

/// Validates shared entries, and asks other sidecars about them. "This sidecar" is the one that the command has asked.
pub trait SharedBackend: Send + Sync + 'static {
    /// The replicated store; `None` without one.
    fn store(&self) -> Option<Store>;

    /// Revision of the shared configuration that requests are served with.
    fn applied_revision(&self) -> watch::Receiver<Revision>;

    /// Validates a shared entry on this sidecar. Returns the warnings, as text.
    fn check_shared(
        self: Arc<Self>,
        kind: RecordKind,
        name: String,
        text: Bytes,
        unknown: UnknownNames,
    ) -> ReportFuture<Option<String>>;
    /// Validates the entries with the keys `changed`, as if `entries` were the whole shared configuration.
    fn check_all_shared(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
        unknown: UnknownNames,
    ) -> ReportFuture<EntryWarnings>;
    /// Lets the sidecars that it concerns vote on a change: the entries with the keys `changed`, as if `entries` were the
    /// whole shared configuration.
    fn vote(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
        silence: Silence,
    ) -> ReportFuture<VoteResult>;
    /// The same for `changes` of the present entries, where `None` deletes one. With a `namespace`, only its pods vote.
    fn vote_in(
        self: Arc<Self>,
        namespace: Option<String>,
        changes: BTreeMap<String, Option<String>>,
    ) -> ReportFuture<Poll>;
    /// Whether two texts of the entry `key` have the same meaning, regardless of their formatting.
    fn is_equivalent(&self, key: &str, one: &Bytes, other: &Bytes) -> bool;
    /// The services whose sidecars may write the entry `key` with this text.
    fn subject_of(&self, key: &str, text: &[u8]) -> Subject;
    /// Status of the shared configuration on all sidecars.
    fn sidecars(self: Arc<Self>, query: SidecarsQuery) -> ReportFuture<SidecarList>;
    /// What the members keep beyond the store, whose newest record has the stamp `head`.
    fn kept_by_members(self: Arc<Self>, head: Stamp) -> ReportFuture<Testimony>;
    /// Progress of canaries, by service, and of rollouts, by key, from the leader of the store.
    fn canary_progress(self: Arc<Self>) -> ReportFuture<BTreeMap<String, StepProgress>>;
    /// Tags of the instances of `service` that can take requests, as far as this sidecar knows.
    fn instances(self: Arc<Self>, service: String) -> ReportFuture<Vec<Tags>>;
    /// What these new texts of entries, or their deletion, touch at each sidecar that can tell, by name.
    fn touched_traffic(
        self: Arc<Self>,
        changes: BTreeMap<String, Option<String>>,
    ) -> ReportFuture<BTreeMap<String, SidecarTraffic>>;
    /// Recent outcome of the requests that `filter` selects at all sidecars, by name. Of all requests without a filter,
    /// and at sidecars that cannot select.
    fn request_stats(
        self: Arc<Self>,
        filter: Option<RequestFilter>,
    ) -> ReportFuture<BTreeMap<String, MinuteCounts>>;
}

/// Query for the status of the shared configuration on all sidecars.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SidecarsQuery {
    /// Key of one entry; `None` for all.
    pub key: Option<String>,
    /// Revision that they should apply; `None` for the one that this sidecar applies.
    pub revision: Option<Revision>,
    /// How long to wait for that revision.
    pub wait: Duration,
    /// Whether to ask only the sidecars that the change at `revision` concerns.
    pub is_for_change: bool,
}

/// The result of [`SharedBackend::kept_by_members`].
#[derive(Clone, Debug, Default)]
pub struct Testimony {
    /// Those that have answered, sorted by name.
    pub witnesses: Vec<Witness>,
    /// The names of the others.
    pub unanswered: Vec<String>,
}

/// A sidecar that has told what it keeps.
#[derive(Clone, Debug)]
pub struct Witness {
    /// Its name.
    pub node: String,
    /// Its service.
    pub service: Arc<str>,
    /// What it announces; `None` for this sidecar.
    pub facts: Option<Arc<Facts>>,
    /// Whether it is a pod.
    pub is_pod: bool,
    /// What it has told.
    pub report: Arc<Report>,
}

/// The result of [`SharedBackend::check_all_shared`].
#[derive(Clone, Debug, Default)]
pub struct EntryWarnings {
    /// For people; `None` without warnings.
    pub text: Option<String>,
    /// The same for programs.
    pub findings: Vec<ConfigFindings>,
}

/// What a vote does about a sidecar that does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silence {
    /// Asks again until it responds, or the mesh has decided whether it is dead.
    AwaitVerdict,
    /// Reports it at once, because the change is made anyway.
    Report,
}

/// The result of [`SharedBackend::vote`].
#[derive(Clone, Debug)]
pub struct VoteResult {
    /// What the sidecars say.
    pub poll: Poll,
    /// Name of the sidecar that the command has asked, which has no vote.
    pub own_node: String,
    /// Whether the change affects that sidecar.
    pub is_concerned: bool,
}

/// Outcome of the requests at one sidecar in the last minute.
#[derive(Clone, Debug)]
pub struct MinuteCounts {
    /// All requests, including those without a response.
    pub requests: u64,
    /// Failed requests.
    pub errors: u64,
    /// Rejected requests (4xx).
    pub refused: u64,
    /// Responses by the time to their head: the upper bound of each bucket, in microseconds.
    pub waits: BTreeMap<u64, u64>,
}
