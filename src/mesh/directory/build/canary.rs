//! Splits the requests of a route while canaries run: a share of each service goes to its new version.

use std::{collections::BTreeSet, sync::Arc};

use rustc_hash::FxHashSet;

use crate::{CanaryShare, DirectoryParams};
use outrigger_policy::route::Target;
use outrigger_snapshot::{Protocol, Route, RouteAction};
use outrigger_types::Tags;

/// A target of a route, after the canaries are applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    pub(crate) target: Target,
    /// Index of the fallback share if no endpoint of this one is available: the previous version.
    pub(super) fallback: Option<usize>,
}

/// The shares of `targets`. A target that selects instances by tags keeps them and gets no canary.
pub(crate) fn shares(targets: &[Target], canaries: &[CanaryShare]) -> Vec<Share> {
    let canary = |target: &Target| {
        canaries.iter().find(|one| one.service == target.service && target.follows_canary())
    };
    if !targets.iter().any(|target| canary(target).is_some()) {
        return targets.iter().map(|target| Share { target: target.clone(), fallback: None }).collect();
    }
    let scale = scale(targets);
    let mut shares: Vec<Share> = Vec::with_capacity(targets.len() + 1);
    for target in targets {
        let mut share = Share { target: target.clone(), fallback: None };
        share.target.weight = target.weight.saturating_mul(scale);
        // A new version may itself have a canary. `seen` stops at a cycle.
        let mut seen = vec![Arc::clone(&target.service)];
        while let Some(CanaryShare { to, percent, .. }) =
            canary(&share.target).filter(|one| !seen.contains(&one.to))
        {
            let weight = u64::from(share.target.weight) * u64::from(*percent) / 100;
            let weight = u32::try_from(weight).unwrap_or(u32::MAX);
            share.target.weight = share.target.weight.saturating_sub(weight);
            let fallback = Some(shares.len());
            shares.push(share);
            seen.push(Arc::clone(to));
            share = Share {
                target: Target {
                    service: Arc::clone(to),
                    subset: Tags::default(),
                    weight,
                    headers: target.headers.clone(),
                },
                fallback,
            };
        }
        shares.push(share);
    }
    shares
}

/// The services to which a canary leaves no requests, and that nothing else uses. Sorted.
pub(super) fn retired(params: &DirectoryParams, routes: &[Option<Arc<Route>>]) -> Vec<Arc<str>> {
    let mut retired: BTreeSet<&Arc<str>> =
        params.canaries.iter().flat_map(|one| [&one.service, &one.to]).collect();
    if retired.is_empty() {
        return Vec::new();
    }
    for route in routes.iter().flatten() {
        let RouteAction::Forward(forward) = &route.action else { continue };
        for (share, destination) in forward.shares.iter().zip(&forward.destinations) {
            // Connections go to the original service, whatever the share is.
            let has_connections =
                destination.fallback.is_none() && destination.cluster.params.protocol == Protocol::Tcp;
            if share.weight > 0 || has_connections {
                retired.remove(&share.service);
            }
        }
        for mirror in &route.traffic.mirrors {
            retired.remove(&mirror.cluster.params.name);
        }
    }
    let is_unused =
        |service: &&Arc<str>| params.ext_authz.as_ref().is_none_or(|authz| authz.service != **service);
    retired.into_iter().filter(is_unused).cloned().collect()
}

/// Factor for the weights, for a resolution of 0.01 %, or less if their sum would overflow.
fn scale(targets: &[Target]) -> u32 {
    let total: u64 = targets.iter().map(|target| u64::from(target.weight)).sum();
    let fits = |scale: &u32| total * u64::from(*scale) <= u64::from(u32::MAX);
    [10_000, 100].into_iter().find(fits).unwrap_or(1)
}

/// Services with other canaries than `before`, or with a new version that was rebuilt.
pub(super) fn changed_services(
    before: &[CanaryShare],
    current: &[CanaryShare],
    rebuilt: &FxHashSet<Arc<str>>,
) -> FxHashSet<Arc<str>> {
    let changed = current
        .iter()
        .filter(|one| !before.contains(one))
        .chain(before.iter().filter(|one| !current.contains(one)));
    let mut affected: FxHashSet<Arc<str>> = changed.map(|one| Arc::clone(&one.service)).collect();
    loop {
        let is_new = |one: &&CanaryShare| {
            !affected.contains(&one.service) && (rebuilt.contains(&one.to) || affected.contains(&one.to))
        };
        let Some(next) = current.iter().find(is_new) else { return affected };
        affected.insert(Arc::clone(&next.service));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canary(service: &str, to: &str, percent: u8) -> CanaryShare {
        CanaryShare { service: service.into(), to: to.into(), percent }
    }

    fn divided(targets: &[(&str, u32)], canaries: &[CanaryShare]) -> Vec<(String, u32, Option<usize>)> {
        let target = |(service, weight): &(&str, u32)| Target {
            service: (*service).into(),
            subset: Tags::default(),
            weight: *weight,
            headers: None,
        };
        let targets: Vec<Target> = targets.iter().map(target).collect();
        let shares = shares(&targets, canaries).into_iter();
        shares.map(|one| (one.target.service.to_string(), one.target.weight, one.fallback)).collect()
    }

    #[test]
    fn a_canary_gets_its_share_of_the_weight_of_its_service() {
        let canaries = [canary("shop", "shop-v2", 5)];
        let whole = divided(&[("shop", 1)], &canaries);
        assert_eq!(whole, [("shop".into(), 9500, None), ("shop-v2".into(), 500, Some(0))]);
        let split = divided(&[("cart", 3), ("shop", 1)], &canaries);
        assert_eq!(split[0], ("cart".into(), 30_000, None));
        assert_eq!(split[2], ("shop-v2".into(), 500, Some(1)));
        assert_eq!(
            divided(&[("cart", 3)], &canaries),
            [("cart".into(), 3, None)],
            "a service without a canary must keep its weight"
        );
    }

    #[test]
    fn canaries_can_be_chained_and_a_cycle_terminates() {
        let chain = [canary("a", "b", 100), canary("b", "c", 10)];
        assert_eq!(
            divided(&[("a", 1)], &chain),
            [("a".into(), 0, None), ("b".into(), 9000, Some(0)), ("c".into(), 1000, Some(1))]
        );
        let circle = [canary("a", "b", 50), canary("b", "a", 50)];
        assert_eq!(divided(&[("a", 1)], &circle), [("a".into(), 5000, None), ("b".into(), 5000, Some(0))]);
    }

    #[test]
    fn a_target_with_a_subset_is_not_split_by_a_canary() {
        let subset = Tags::new([("version".to_owned(), "v1".to_owned())]);
        let target = Target { service: "shop".into(), subset, weight: 1, headers: None };
        let shares = shares(std::slice::from_ref(&target), &[canary("shop", "shop-v2", 50)]);
        assert_eq!(shares, [Share { target, fallback: None }]);
    }

    #[test]
    fn the_largest_weights_are_divided_without_an_overflow() {
        let targets: Vec<(&str, u32)> = vec![("shop", 1000); 5000];
        let sum: u64 = divided(&targets, &[canary("shop", "v2", 1)]).iter().map(|one| u64::from(one.1)).sum();
        assert!(sum <= u64::from(u32::MAX) && sum >= 5_000_000, "{sum}");
    }

    #[test]
    fn only_services_with_a_changed_or_rebuilt_canary_count_as_changed() {
        let (before, current) =
            ([canary("a", "b", 1), canary("x", "y", 1)], [canary("a", "b", 1), canary("x", "y", 2)]);
        let names = |rebuilt: &[&str]| {
            let rebuilt = rebuilt.iter().map(|name| Arc::from(*name)).collect();
            let mut names: Vec<String> =
                changed_services(&before, &current, &rebuilt).iter().map(ToString::to_string).collect();
            names.sort();
            names
        };
        assert_eq!(names(&[]), ["x"]);
        assert_eq!(names(&["b"]), ["a", "x"]);
    }
}
