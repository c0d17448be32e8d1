//! Divides the requests of one service between its old and its new version while it has a canary by tags.

use std::sync::Arc;

use super::Cluster;
use crate::{Endpoint, SelectionId};
use outrigger_policy::affinity::SessionId;
use outrigger_telemetry::metrics::{VersionRequests, WatchedRequests};
use outrigger_types::{Mono, Tags, VersionTags};

/// How the requests of a service are divided between its instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionSplit {
    /// Which instances belong to which version.
    pub tags: VersionTags,
    /// Share of the new version in percent.
    pub percent: u8,
    /// Tells this step of the canary from all others.
    pub step: Arc<str>,
}

impl VersionSplit {
    /// The name of the step at `percent` of the canary that was `started` at some time.
    pub fn step_name(started: impl std::fmt::Display, percent: u8) -> String {
        format!("{started}/{percent}")
    }
}

/// The versions of a service, as selections of its endpoints.
#[derive(Debug)]
pub struct Versions {
    /// Configuration.
    pub split: VersionSplit,
    /// Results of the requests during this step.
    pub requests: Arc<VersionRequests>,
    new: SelectionId,
    old: SelectionId,
    others: SelectionId,
}

/// The instances that a request goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// Those of the new version.
    New,
    /// Those of the old version.
    Old,
    /// All that are neither new nor rolled back.
    Others,
    /// All.
    Any,
}

impl Version {
    /// The versions that are tried for a request that is meant for this one. A version that was rolled back is last.
    pub const fn order(self) -> [Self; 4] {
        match self {
            Self::New => [Self::New, Self::Old, Self::Others, Self::Any],
            Self::Old | Self::Others | Self::Any => [Self::Old, Self::Others, Self::New, Self::Any],
        }
    }

    /// The counters of this version among `requests`.
    pub const fn counters(self, requests: &VersionRequests) -> Option<&WatchedRequests> {
        match self {
            Self::New => Some(&requests.new),
            Self::Old | Self::Others => Some(&requests.old),
            Self::Any => None,
        }
    }
}

impl Versions {
    /// Number of selections that the versions add to a service.
    pub const SELECTIONS: usize = 3;

    /// The endpoints of a version.
    pub const fn selection(&self, version: Version) -> SelectionId {
        match version {
            Version::New => self.new,
            Version::Old => self.old,
            Version::Others => self.others,
            Version::Any => SelectionId::ALL,
        }
    }

    /// The version that a request is meant for. `roll` is below 100; the same one never goes back to the old version
    /// while the share grows. A `session` stays at its endpoint as long as that version has a share.
    pub fn intended(&self, cluster: &Cluster, roll: u8, session: Option<SessionId>, now: Mono) -> Version {
        let percent = self.split.percent;
        let has_session =
            |selection| session.and_then(|id| cluster.find_session(selection, id, now)).is_some();
        if percent < 100 && has_session(self.old) {
            Version::Old
        } else if roll < percent || (percent > 0 && has_session(self.new)) {
            Version::New
        } else {
            Version::Old
        }
    }

    /// The version that serves a request that is meant for `intended`: that one if it holds the `session`, or else the
    /// first with an available endpoint, or else with any.
    pub fn serving(
        &self,
        cluster: &Cluster,
        intended: Version,
        session: Option<SessionId>,
        now: Mono,
    ) -> Version {
        if session.is_some_and(|id| cluster.find_session(self.selection(intended), id, now).is_some()) {
            return intended;
        }
        let order = intended.order().into_iter();
        let available = order.clone().find(|one| cluster.has_available(self.selection(*one), now));
        let existing = || order.clone().find(|one| !cluster.selection(self.selection(*one)).is_empty());
        available.or_else(existing).unwrap_or(Version::Any)
    }

    /// Whether the endpoint belongs to no version that has a share of the requests.
    pub fn keeps_out(&self, endpoint: &Endpoint) -> bool {
        let VersionSplit { tags, percent, .. } = &self.split;
        !(*percent > 0 && tags.is_new(&endpoint.tags) || *percent < 100 && tags.is_old(&endpoint.tags))
    }
}

impl Cluster {
    /// The versions for traffic to `selection` that no canary can judge, best first: connections, mirrored requests, and calls to
    /// an authorizer. The new version is first only at 100 %, or if no other is available. `None` if no canary applies.
    pub fn versions_for_unjudged(&self, selection: SelectionId, now: Mono) -> Option<[Version; 4]> {
        let versions = self.versions.as_ref().filter(|_| selection == SelectionId::ALL)?;
        let mut order = if versions.split.percent == 100 { Version::New } else { Version::Old }.order();
        order.sort_by_key(|version| {
            let selection = versions.selection(*version);
            (!self.has_available(selection, now), self.selection(selection).is_empty())
        });
        Some(order)
    }

    /// The part of `selection` that is the first of [`Self::versions_for_unjudged`].
    pub fn select_unjudged(&self, selection: SelectionId, now: Mono) -> SelectionId {
        self.versions_for_unjudged(selection, now).map_or(selection, |[best, ..]| self.select_version(best))
    }

    /// The endpoints of `version`; all of them without a canary.
    pub fn select_version(&self, version: Version) -> SelectionId {
        self.versions.as_ref().map_or(SelectionId::ALL, |versions| versions.selection(version))
    }

    /// Divides the endpoints into versions. `seed` is that of the other selections.
    pub fn split_versions(&mut self, split: VersionSplit, requests: Arc<VersionRequests>, seed: u64) {
        let VersionTags { to, from, without } = &split.tags;
        let not_old: Vec<_> = to.iter().chain(without).cloned().collect();
        let mut add =
            |tags, without| self.selections.add(&self.params, (tags, without), &self.endpoints, seed);
        let new = match to {
            Some(to) => add(to.clone(), Vec::new()),
            // Excludes every endpoint.
            None => add(from.clone(), vec![Tags::default()]),
        };
        let old = add(from.clone(), not_old.clone());
        let others = add(Tags::default(), not_old);
        self.versions = Some(Box::new(Versions { split, requests, new, old, others }));
    }
}
