//! Which services stand for which others because of canaries, and the entries that follow them there.
//!
//! What restricts a service always follows. What allows something follows only between names of one service, such as
//! `pay` and `pay-v2`: otherwise a canary would open any service to whoever may start it.

use std::{collections::BTreeMap, sync::Arc};

use super::{Base, Record, RecordKind, RecordStatus, canary};
use crate::Config;
use outrigger_directory::DirectoryParams;
use outrigger_policy::authz::{Action, Intentions, RuleParams, RuleSource};
use outrigger_snapshot::{ClusterParams, EndpointSource, UpstreamTlsParams};

/// The canaries to another service.
#[derive(Debug, Default)]
pub struct Succession {
    /// By service: its new version, and the percentage of that.
    next: BTreeMap<Arc<str>, (Arc<str>, u8)>,
    /// By service: those whose new version it is.
    previous: BTreeMap<Arc<str>, Vec<Arc<str>>>,
}

/// Whether two names are of the same service: they are equal without a version at their end, such as `-v2`, `2` or
/// `-1.4`.
pub fn is_version_of(one: &str, other: &str) -> bool {
    fn stem(name: &str) -> &str {
        let stem = name.trim_end_matches(|c: char| c.is_ascii_digit() || SEPARATORS.contains(&c));
        let before_v = stem.strip_suffix('v').and_then(|stem| stem.strip_suffix(SEPARATORS));
        before_v.filter(|_| stem != name).unwrap_or(stem)
    }
    !stem(one).is_empty() && stem(one) == stem(other)
}

impl Succession {
    /// Reads the canaries among `records`.
    pub fn of<'r>(records: impl IntoIterator<Item = &'r Record>) -> Self {
        let mut succession = Self::default();
        for record in records.into_iter().filter(|record| record.kind == RecordKind::Canary) {
            let read = |node| Some((Arc::<str>::from(canary::target_service(node)?), canary::percent(node)?));
            let Some((to, percent)) = record.node().and_then(read) else { continue };
            // A version that was rolled back keeps the rules, since callers learn of that at different times.
            if percent > 0 || is_version_of(&record.name, &to) {
                succession.previous.entry(Arc::clone(&to)).or_default().push(Arc::clone(&record.name));
                succession.next.insert(Arc::clone(&record.name), (to, percent));
            }
        }
        succession
    }

    /// The other services that get requests for `service` now.
    pub fn receivers(&self, service: &str) -> Vec<Arc<str>> {
        self.successors(service)
            .take_while(|(_, percent)| *percent > 0)
            .map(|(to, _)| Arc::clone(to))
            .collect()
    }

    /// The new version of `service`, the new version of that, and so on, each with its percentage.
    fn successors<'s>(&'s self, service: &'s str) -> impl Iterator<Item = &'s (Arc<str>, u8)> {
        let mut seen = vec![service];
        std::iter::from_fn(move || {
            let next = self.next.get(*seen.last()?).filter(|(to, _)| !seen.contains(&&**to))?;
            seen.push(&next.0);
            Some(next)
        })
    }

    /// `service` first, then the services that it stands for.
    pub(super) fn names<'s>(&'s self, service: &'s str) -> Vec<&'s str> {
        let (mut names, mut visited) = (vec![service], 0);
        while let Some(name) = names.get(visited) {
            for previous in self.previous.get(*name).into_iter().flatten() {
                if !names.contains(&&**previous) {
                    names.push(previous);
                }
            }
            visited += 1;
        }
        names
    }

    /// The other names under which the rule or rate limit `record` applies to sidecars of `service`.
    pub(super) fn former_names<'s>(&'s self, service: &'s str, record: &Record) -> Vec<&'s str> {
        if !self.previous.contains_key(service) {
            return Vec::new();
        }
        let restricts = record.kind == RecordKind::Limit || record.denies();
        let follows =
            |name: &&str| restricts || record.kind == RecordKind::Intention && is_version_of(name, service);
        self.names(service).into_iter().skip(1).filter(follows).collect()
    }

    /// Notes which services the local one stands in for.
    pub(super) fn list_replaced(&self, directory: &mut DirectoryParams) {
        if let Some(replaces) = &mut directory.replaces {
            *replaces = self.names(&directory.local.name).into_iter().skip(1).map(Arc::from).collect();
        }
    }

    /// Extends the rules about a caller to its new versions.
    pub(super) fn extend_sources(&self, bundle: &mut Config) {
        let Intentions::Configured(params) = &mut bundle.directory.intentions else { return };
        let mut added = Vec::new();
        for rule in &params.rules {
            let is_source = |service: &&Arc<str>| match &rule.source {
                RuleSource::Service(name) => name == *service,
                RuleSource::ServicePrefix(prefix) => service.starts_with(&**prefix),
                RuleSource::Any | RuleSource::Id(_) | RuleSource::Anonymous => false,
            };
            for service in self.next.keys().filter(is_source) {
                let follows = |to: &&Arc<str>| {
                    !is_source(to) && (rule.action == Action::Deny || is_version_of(service, to))
                };
                added.extend(self.successors(service).map(|(to, _)| to).filter(follows).map(|to| {
                    RuleParams {
                        name: format!("{}{to}/{}", RecordKind::Canary.prefix(), rule.name).into(),
                        source: RuleSource::Service(Arc::clone(to)),
                        ..rule.clone()
                    }
                }));
            }
        }
        added.sort_by(|one, other| one.name.cmp(&other.name));
        added.dedup_by(|one, other| one.name == other.name);
        params.rules.extend(added);
    }
}

impl Base {
    /// Gives a new version in the mesh that has no settings of its own those of the service that it stands for.
    pub(super) fn inherit_settings(
        &self,
        succession: &Succession,
        (records, statuses): (&[Record], &[RecordStatus]),
        bundle: &mut Config,
    ) {
        let has_settings = |service: &str| {
            let is_policy = |(record, status): (&Record, &RecordStatus)| {
                record.kind == RecordKind::Policy
                    && *record.name == *service
                    && matches!(status, RecordStatus::Applied(_))
            };
            self.index().describes(service) || records.iter().zip(statuses).any(is_policy)
        };
        let directory = &mut bundle.directory;
        // A service that the file calls by its own name keeps what it has.
        for new in directory.canaries.iter().map(|canary| &canary.to).filter(|to| !self.knows_service(to)) {
            let position = |name: &str| directory.clusters.iter().position(|cluster| *cluster.name == *name);
            let nearest = succession.names(new).into_iter().find(|name| has_settings(name));
            let Some((old, at)) = nearest.and_then(position).zip(position(new)) else { continue };
            let old = &directory.clusters[old];
            let is_member = matches!(old.tls, UpstreamTlsParams::Mesh | UpstreamTlsParams::Disabled);
            if old.source == EndpointSource::Mesh && is_member {
                directory.clusters[at] =
                    Arc::new(ClusterParams { name: Arc::clone(new), ..ClusterParams::clone(old) });
            }
        }
    }
}

const SEPARATORS: [char; 3] = ['-', '_', '.'];

#[cfg(test)]
mod tests;
