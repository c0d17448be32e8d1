//! Which services stand for which others because of canaries, and the entries that follow them there.
//!
//! Rate limits always follow, and rules as far as the [`Approval`] of the canary goes. Rules that allow follow only
//! between names of one service, such as `pay` and `pay-v2`, so that a canary to the wrong name opens nothing.

use std::{collections::BTreeMap, sync::Arc};

use super::{Approval, Base, Record, RecordKind, RecordStatus, canary};
use crate::Config;
use outrigger_directory::DirectoryParams;
use outrigger_policy::authz::{Action, Intentions, RuleParams, RuleSource};
use outrigger_snapshot::{ClusterParams, EndpointSource, UpstreamTlsParams};

/// The canaries to another service.
#[derive(Debug, Default)]
pub struct Succession {
    /// By service: the way to its new version.
    next: BTreeMap<Arc<str>, Link>,
    /// By service: those whose new version it is.
    previous: BTreeMap<Arc<str>, Vec<Arc<str>>>,
}

#[derive(Debug)]
struct Link {
    to: Arc<str>,
    percent: u8,
    approval: Approval,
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
            let read = |node| {
                let to = canary::target_service(node)?.into();
                Some(Link { to, percent: canary::percent(node)?, approval: Approval::of(node) })
            };
            let Some(link) = record.node().and_then(read) else { continue };
            // A version that was rolled back keeps the rules, since callers learn of that at different times.
            if link.percent > 0 || is_version_of(&record.name, &link.to) {
                succession.previous.entry(Arc::clone(&link.to)).or_default().push(Arc::clone(&record.name));
                succession.next.insert(Arc::clone(&record.name), link);
            }
        }
        succession
    }

    /// The other services that get requests for `service` now.
    pub fn receivers(&self, service: &str) -> Vec<Arc<str>> {
        let links = self.successors(service).take_while(|link| link.percent > 0);
        links.map(|link| Arc::clone(&link.to)).collect()
    }

    /// The other services at which the entries for `service` may apply, also after a rollback.
    pub fn later_versions(&self, service: &str) -> Vec<Arc<str>> {
        self.successors(service).map(|link| Arc::clone(&link.to)).collect()
    }

    /// Whether `record` is a rule or rate limit for one service, which is neither `service` nor one that it stands for.
    pub fn is_for_others(&self, record: &Record, service: &str) -> bool {
        record.sole_destination().is_some_and(|destination| !self.names(service).contains(&&*destination))
    }

    /// The way to the new version of `service`, from there to the new version of that, and so on.
    fn successors<'s>(&'s self, service: &'s str) -> impl Iterator<Item = &'s Link> {
        let mut seen = vec![service];
        std::iter::from_fn(move || {
            let link = self.next.get(*seen.last()?).filter(|link| !seen.contains(&&*link.to))?;
            seen.push(&link.to);
            Some(link)
        })
    }

    /// `service` first, then the services that it stands for.
    pub(super) fn names<'s>(&'s self, service: &'s str) -> Vec<&'s str> {
        self.names_along(service, |_| true)
    }

    /// The earlier versions of `service` whose canaries the operator has approved, the nearest first.
    pub(super) fn earlier_versions<'s>(&'s self, service: &'s str) -> impl Iterator<Item = &'s str> {
        let names = self.names_along(service, |link| link.approval.is_operator());
        names.into_iter().skip(1).filter(move |name| is_version_of(name, service))
    }

    /// Like [`Self::names`], by the canaries that `counts` selects.
    fn names_along<'s>(&'s self, service: &'s str, counts: impl Fn(&Link) -> bool) -> Vec<&'s str> {
        let (mut names, mut visited) = (vec![service], 0);
        while let Some(name) = names.get(visited) {
            for previous in self.previous.get(*name).into_iter().flatten() {
                if !names.contains(&&**previous) && self.next.get(previous).is_some_and(&counts) {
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
        let is_limit = record.kind == RecordKind::Limit;
        let restricts = is_limit || record.denies();
        let follows =
            |name: &&str| restricts || record.kind == RecordKind::Intention && is_version_of(name, service);
        let names = self.names_along(service, |link| is_limit || link.approval != Approval::Nobody);
        names.into_iter().skip(1).filter(follows).collect()
    }

    /// Notes which services the local one stands in for, and all its earlier and later versions.
    pub(super) fn list_related(&self, directory: &mut DirectoryParams) {
        let local = &directory.local.name;
        let earlier: Vec<Arc<str>> = self.names(local).into_iter().skip(1).map(Arc::from).collect();
        directory.related_services = [self.later_versions(local), earlier.clone()].concat();
        if let Some(replaces) = &mut directory.replaces {
            *replaces = earlier;
        }
    }

    /// Extends the rules about a caller, and the exceptions for it, to its new versions.
    pub(super) fn extend_sources(&self, bundle: &mut Config) {
        let Intentions::Configured(params) = &mut bundle.directory.intentions else { return };
        let mut added = Vec::new();
        for rule in &mut params.rules {
            let excepted =
                rule.except.sources.iter().flat_map(|one| self.new_versions(one, rule.action.opposite()));
            let excepted: Vec<_> = excepted.map(RuleSource::Service).collect();
            rule.except.sources.extend(excepted);
            added.extend(self.new_versions(&rule.source, rule.action).into_iter().map(|to| RuleParams {
                name: format!("{}{to}/{}", RecordKind::Canary.prefix(), rule.name).into(),
                source: RuleSource::Service(to),
                ..rule.clone()
            }));
        }
        added.sort_by(|one, other| one.name.cmp(&other.name));
        added.dedup_by(|one, other| one.name == other.name);
        params.rules.extend(added);
    }

    /// The further services that `source` stands for, in a rule with `action`.
    fn new_versions(&self, source: &RuleSource, action: Action) -> Vec<Arc<str>> {
        let is_source = |service: &&Arc<str>| match source {
            RuleSource::Service(name) => name == *service,
            RuleSource::ServicePrefix(prefix) => service.starts_with(&**prefix),
            RuleSource::InNamespace(pattern) => pattern.covers(service),
            RuleSource::Any | RuleSource::Id(_) | RuleSource::Anonymous => false,
        };
        let mut found = Vec::new();
        for service in self.next.keys().filter(is_source) {
            let follows =
                |to: &&Arc<str>| !is_source(to) && (action == Action::Deny || is_version_of(service, to));
            // The services that these rules protect have no say in the canary.
            let links = self.successors(service).take_while(|link| link.approval.is_operator());
            found.extend(links.map(|link| &link.to).filter(follows).cloned());
        }
        found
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
                directory.clusters[at] = Arc::new(ClusterParams {
                    name: Arc::clone(new),
                    instances_of: None,
                    subset: outrigger_types::Tags::default(),
                    ..ClusterParams::clone(old)
                });
            }
        }
    }
}

const SEPARATORS: [char; 3] = ['-', '_', '.'];

#[cfg(test)]
mod tests;
