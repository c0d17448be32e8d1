//! Finds the problems of a version: those that all its instances have, in a service that has other instances without them.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    catalogue::Kind,
    finding::{Fact, Finding},
    observations::{Observations, Survey},
};

/// A version of a service, and what its instances have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Suspect<'a> {
    pub(super) service: &'a str,
    pub(super) version: &'a str,
    /// `EndpointSlow` or `EndpointFailing`. An instance and its callers have several conditions for each.
    pub(super) symptom: Kind,
}

impl<'a> Suspect<'a> {
    /// The version that `finding` speaks against. A change of a setting is a better explanation.
    pub(super) fn of(finding: &Finding<'a>) -> Option<Self> {
        use Kind::*;
        let symptom = match finding.kind {
            _ if finding.change.is_some_and(|change| !change.key.is_empty()) => return None,
            ApplicationSlow | ApplicationHanging | EndpointSlow | EndpointHanging | EndpointLate => {
                EndpointSlow
            }
            ApplicationFailing
            | ApplicationUnreachable
            | ApplicationUnhealthy
            | EndpointFailing
            | EndpointsOut => EndpointFailing,
            _ => return None,
        };
        let version = match finding.fact {
            Fact::Trouble(Some(endpoint), _) | Fact::Outage(endpoint) => &endpoint.version,
            _ if finding.callee.is_some() => return None,
            _ => &finding.observer.member.app_version,
        };
        Some(Self { service: finding.service, version: version.as_ref()?, symptom })
    }
}

/// The versions that are to blame for some of `findings`, as far as `observers` know the instances of their services.
pub(super) fn blamed<'a, 'f>(
    findings: impl IntoIterator<Item = &'f Finding<'a>>,
    observers: &[Observations],
) -> BTreeSet<Suspect<'a>>
where
    'a: 'f,
{
    let mut troubled = BTreeMap::<_, BTreeSet<&str>>::new();
    for finding in findings {
        if let Some(suspect) = Suspect::of(finding) {
            troubled.entry(suspect).or_default().insert(finding.node);
        }
    }
    let is_blamed = |suspect: &Suspect<'a>| {
        let sizes = sizes(observers, suspect.service);
        let is_whole = |version: &str| {
            let nodes = troubled.iter().find(|(other, _)| **other == Suspect { version, ..*suspect });
            nodes.zip(sizes.get(version)).is_some_and(|((_, nodes), size)| nodes.len() >= *size)
        };
        is_whole(suspect.version) && !sizes.keys().all(|version| is_whole(version))
    };
    troubled.keys().copied().filter(is_blamed).collect()
}

/// The version of each instance whose name `survey` has.
pub(super) fn by_instance(survey: &Survey) -> BTreeMap<&str, &String> {
    let endpoints = survey.members.iter().flat_map(|seen| &seen.calls).flat_map(|call| &call.endpoints);
    let called = endpoints.filter_map(|endpoint| Some((endpoint.name(), endpoint.version.as_ref()?)));
    let members = survey.members.iter().map(|seen| &seen.member);
    let mut versions = BTreeMap::new();
    versions.extend(called.chain(members.filter_map(|one| Some((&*one.node, one.app_version.as_ref()?)))));
    versions
}

/// The number of instances of each version of `service`. Those without the tag count as the empty version.
fn sizes<'o>(observers: &'o [Observations], service: &str) -> BTreeMap<&'o str, usize> {
    let mut sizes = BTreeMap::<&str, usize>::new();
    for member in observers.iter().map(|seen| &seen.member) {
        if member.service == service && member.state != "draining" {
            *sizes.entry(member.app_version.as_deref().unwrap_or_default()).or_default() += 1;
        }
    }
    // Callers also know the instances that have no sidecar, or have not answered.
    let calls = observers.iter().flat_map(|seen| &seen.calls).filter(|call| call.service == service);
    for (version, count) in calls.flat_map(|call| &call.versions) {
        let size = sizes.entry(version).or_default();
        *size = (*size).max(*count);
    }
    sizes
}
