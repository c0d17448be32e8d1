//! Label sets: limits their number per family, and hides those that are no longer in use.

use std::{sync::Arc, time::Duration};

use rustc_hash::{FxHashMap, FxHashSet};

use outrigger_types::{Direction, Mono};

/// Replaces label values when a family is full.
pub(super) const OVERFLOW: &str = "__overflow__";

/// Series of a removed route or service are shown for this long, so that their final values are scraped.
pub(super) const RETENTION_PERIOD: Duration = Duration::from_secs(5 * 60);

/// A full family may still create this many label sets from values that are fixed in the code, so that errors stay
/// visible by status when services no longer are.
const MAX_OVERFLOW_SERIES: usize = 256;

/// Labels with values from the configuration; all other labels have values that are fixed in the code.
const DYNAMIC_LABELS: [&str; 6] = ["source", "peer", "service", "instances_of", "route", "issuer"];

/// A label set in output order.
pub(super) type Labels = Vec<(&'static str, Arc<str>)>;

/// Known label sets of one family.
#[derive(Debug, Default)]
pub(super) struct FamilyGuard {
    known: FxHashSet<Labels>,
    overflow: usize,
}

/// Result of [`FamilyGuard::admit`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admitted {
    /// The label set can be used.
    Unchanged(Labels),
    /// The family is full: use this label set instead.
    Folded(Labels),
}

impl FamilyGuard {
    /// Admits `labels` or replaces values with `__overflow__`: first those from the configuration, then all of them.
    pub(super) fn admit(&mut self, labels: Labels, cap: usize) -> Admitted {
        if self.known.contains(&labels) {
            return Admitted::Unchanged(labels);
        }
        if self.known.len() - self.overflow < cap {
            self.known.insert(labels.clone());
            return Admitted::Unchanged(labels);
        }
        let partly_folded = fold(&labels, |name| DYNAMIC_LABELS.contains(&name));
        if self.known.contains(&partly_folded) {
            return Admitted::Folded(partly_folded);
        }
        if self.overflow < MAX_OVERFLOW_SERIES {
            self.overflow += 1;
            self.known.insert(partly_folded.clone());
            return Admitted::Folded(partly_folded);
        }
        Admitted::Folded(fold(&labels, |_| true))
    }
}

fn fold(labels: &Labels, should_fold: impl Fn(&str) -> bool) -> Labels {
    labels
        .iter()
        .map(|(name, value)| (*name, if should_fold(name) { Arc::from(OVERFLOW) } else { Arc::clone(value) }))
        .collect()
}

/// Labels of one route.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RouteLabels {
    /// Listener.
    pub direction: Direction,
    /// Name of the service.
    pub service: Arc<str>,
    /// Name of the route.
    pub route: Arc<str>,
}

/// Labels that the active configuration uses; all others are hidden after a while.
#[derive(Clone, Debug, Default)]
pub struct LiveLabels {
    /// Routes with [`super::HttpMetrics`].
    pub routes: FxHashSet<RouteLabels>,
    /// Services with [`super::ClusterMetrics`].
    pub services: FxHashSet<Arc<str>>,
}

/// Records when routes and services were removed.
#[derive(Debug, Default)]
pub(super) struct Retention {
    /// With the time of the removal; `None` while the route is in use.
    pub(super) routes: FxHashMap<RouteLabels, Option<Mono>>,
    /// The same for services.
    pub(super) services: FxHashMap<Arc<str>, Option<Mono>>,
}

impl Retention {
    /// Marks everything that is not in `live` as removed at `now`, unless it already was.
    pub(super) fn retain(&mut self, live: &LiveLabels, now: Mono) {
        mark(&mut self.routes, &live.routes, now);
        mark(&mut self.services, &live.services, now);
    }

    /// Returns the series that are no longer shown.
    pub(super) fn hidden(&self, now: Mono) -> Hidden {
        let is_expired = |removed: &Option<Mono>| removed.is_some_and(|at| now.since(at) >= RETENTION_PERIOD);
        let mut hidden = Hidden::default();
        for (route, removed) in &self.routes {
            if is_expired(removed) {
                hidden.routes.insert(route.clone());
            } else {
                hidden.shown_pairs.insert((route.direction, Arc::clone(&route.service)));
            }
        }
        hidden.services = self
            .services
            .iter()
            .filter(|(_, removed)| is_expired(removed))
            .map(|(name, _)| Arc::clone(name))
            .collect();
        hidden
    }
}

fn mark<K: Eq + std::hash::Hash>(all: &mut FxHashMap<K, Option<Mono>>, live: &FxHashSet<K>, now: Mono) {
    for (key, removed) in all {
        if live.contains(key) {
            *removed = None;
        } else {
            removed.get_or_insert(now);
        }
    }
}

/// Series that are omitted from a scrape.
#[derive(Debug, Default)]
pub(super) struct Hidden {
    routes: FxHashSet<RouteLabels>,
    /// Pairs of direction and service that still have a visible route: their totals stay visible.
    shown_pairs: FxHashSet<(Direction, Arc<str>)>,
    services: FxHashSet<Arc<str>>,
}

impl Hidden {
    pub(super) fn is_empty(&self) -> bool {
        self.routes.is_empty() && self.services.is_empty()
    }

    /// Whether a series with these labels is hidden. `label` returns the value of a label, if the series has it.
    pub(super) fn covers<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        let Some(service) = label("service").filter(|service| *service != OVERFLOW) else { return false };
        // Families with a route but no direction are for outbound traffic only.
        let direction = match label("direction") {
            Some("inbound") => Some(Direction::Inbound),
            Some(_) => Some(Direction::Outbound),
            None => label("route").map(|_| Direction::Outbound),
        };
        let (service, route) = (Arc::<str>::from(service), label("route").map(Arc::<str>::from));
        match (direction, route) {
            (Some(direction), Some(route)) => {
                self.routes.contains(&RouteLabels { direction, service, route })
            }
            (Some(direction), None) => {
                let is_same_pair =
                    |route: &RouteLabels| route.direction == direction && route.service == service;
                !self.shown_pairs.contains(&(direction, Arc::clone(&service)))
                    && self.routes.iter().any(is_same_pair)
            }
            (None, _) => self.services.contains(&service),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(service: &str, status: &str) -> Labels {
        vec![("service", Arc::from(service)), ("status", Arc::from(status))]
    }

    #[test]
    fn a_full_family_folds_configured_values_and_keeps_fixed_ones() {
        let mut guard = FamilyGuard::default();
        assert_eq!(guard.admit(labels("a", "200"), 1), Admitted::Unchanged(labels("a", "200")));
        assert_eq!(guard.admit(labels("b", "500"), 1), Admitted::Folded(labels(OVERFLOW, "500")));
        assert_eq!(guard.admit(labels("c", "500"), 1), Admitted::Folded(labels(OVERFLOW, "500")));
        assert_eq!(guard.admit(labels("a", "200"), 1), Admitted::Unchanged(labels("a", "200")));
    }

    #[test]
    fn the_overflow_itself_is_bounded() {
        let mut guard = FamilyGuard::default();
        for status in 0..10_000 {
            guard.admit(labels("a", &status.to_string()), 10);
        }
        assert_eq!(guard.known.len(), 10 + MAX_OVERFLOW_SERIES);
        assert_eq!(guard.admit(labels("a", "99999"), 10), Admitted::Folded(labels(OVERFLOW, OVERFLOW)));
    }
}
