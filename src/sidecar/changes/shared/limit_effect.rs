//! Compares new timeouts and rate limits with the requests that each sidecar has counted. It reports only what the counts
//! prove.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::recent_counts::{ByRoute, LastMinute, RouteCounts};
use outrigger_api::shared::{LowRateLimit, ShortTimeout};
use outrigger_directory::{DirectoryParams, named_route};
use outrigger_policy::{
    call::{CallKey, CallParams},
    limit::{LimitKey, LimitScope, RateLimitParams},
    route::{RouteParams, RouteTable},
};
use outrigger_snapshot::recent_requests::RecentRequests;
use outrigger_telemetry::metrics::RouteLabels;
use outrigger_types::{Direction, Mono};

/// What one sidecar has observed.
pub(super) struct Observed<'a> {
    pub(super) counts: ByRoute,
    pub(super) last_minute: &'a LastMinute,
    pub(super) recent: &'a RecentRequests,
    pub(super) started: Mono,
    pub(super) now: Mono,
}

/// The requests of one route to one service.
pub(super) struct Flow<'a> {
    pub(super) labels: &'a RouteLabels,
    /// Their settings before and after the change.
    pub(super) calls: [CallParams; 2],
    /// Their route after the change.
    route: &'a RouteParams,
}

/// A new rate limit at one sidecar.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Load {
    limit: LowRateLimit,
    /// The rate that the limit would have let pass in the observed time, with its burst.
    allowed_per_second: f64,
    /// Whether the instances of the service count together.
    is_shared: bool,
}

impl Observed<'_> {
    /// The flows whose requests all stay with their service.
    pub(super) fn flows<'a>(&'a self, sides: [&'a DirectoryParams; 2]) -> Vec<Flow<'a>> {
        let [before, after] = sides.map(|side| {
            let routes: HashMap<_, _> = side.routes.iter().map(|one| (&*one.name, &**one)).collect();
            let services: HashMap<_, _> = side.clusters.iter().map(|one| (&*one.name, &**one)).collect();
            move |route: &str, service: &str| {
                let by_name = side.by_name.as_deref();
                let named = by_name.filter(|_| route == named_route(service)).map(|one| &one.route);
                let route = routes
                    .get(route)
                    .copied()
                    .filter(|one| one.targets().iter().any(|to| *to.service == *service))
                    .or(named)?;
                let service = services.get(service).copied().or(by_name.map(|one| &one.service))?;
                Some((route, route.calls_to(&service.calls)))
            }
        });
        let next_routes = self.next_routes(sides);
        let flow = |labels: &'a RouteLabels| {
            let next = next_routes.get(&*labels.route).map_or(Some(&*labels.route), Option::as_deref)?;
            let ((_, old), (route, new)) =
                (before(&labels.route, &labels.service)?, after(next, &labels.service)?);
            Some(Flow { labels, calls: [old, new], route })
        };
        self.counts.keys().filter(|labels| labels.direction == Direction::Outbound).filter_map(flow).collect()
    }

    /// The route that the sampled requests of each route would take; `None` if they would part, or if other routes have
    /// taken over the calls of a service by its name.
    fn next_routes(&self, [current, proposed]: [&DirectoryParams; 2]) -> HashMap<String, Option<String>> {
        let mut next = HashMap::new();
        let may_be_taken_over = current.by_name.is_some() && !current.routes.is_empty();
        if (current.routes == proposed.routes && !may_be_taken_over) || self.counts.is_empty() {
            return next;
        }
        let tables = [current, proposed].map(|side| (RouteTable::compile(&side.routes), &side.routes));
        let samples = self.recent.samples(tables[0].0.criteria());
        for sample in &samples {
            let [from, to] = tables.each_ref().map(|(table, routes)| {
                let route = table.find(&sample.view()).and_then(|at| routes.get(at));
                route
                    .map(|one| one.name.to_string())
                    .or_else(|| sample.named_service.as_deref().map(named_route))
            });
            let known = next.entry(from.unwrap_or_default()).or_insert_with(|| to.clone());
            if *known != to {
                *known = None;
            }
        }
        // The counters of such a route outlast its use.
        for service in samples.iter().filter_map(|sample| sample.named_service.as_deref()) {
            next.entry(named_route(service)).or_insert(None);
        }
        next
    }

    /// The timeouts that become shorter. The caller is left for the receiver, who has verified it.
    pub(super) fn timeouts(&self, flows: &[Flow<'_>]) -> Vec<ShortTimeout> {
        let compare = |Flow { labels, calls, .. }: &Flow<'_>| {
            let [old, new] = calls.each_ref().map(|calls| {
                let both = [
                    (calls.timeout, CallKey::Timeout),
                    (calls.retry.per_try_timeout, CallKey::PerTryTimeout),
                ];
                both.into_iter()
                    .filter_map(|(timeout, key)| Some((timeout?, key)))
                    .min_by_key(|(timeout, _)| *timeout)
            });
            let (timeout, key) = new.filter(|new| old.is_none_or(|old| new.0 < old.0))?;
            let all = &**self.counts.get(*labels)?;
            let minute = self.last_minute.part_of(labels, all);
            let counts = if minute.stats.requests == 0 { all } else { &minute };
            Some(ShortTimeout {
                from: String::new(),
                to: labels.service.to_string(),
                setting: key.as_str().to_owned(),
                timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
                requests: counts.stats.requests,
                slower: slower_than(timeout, counts).min(counts.stats.requests),
            })
        };
        let mut found: Vec<_> = flows.iter().filter_map(compare).collect();
        found.sort_by_key(|one| std::cmp::Reverse(one.slower));
        found.truncate(MAX_ITEMS);
        found
    }

    /// The load on each rate limit that is new or changed.
    pub(super) fn loads(&self, [current, proposed]: [&DirectoryParams; 2], flows: &[Flow<'_>]) -> Vec<Load> {
        let inbound = proposed
            .local
            .traffic
            .limits
            .iter()
            .filter(|limit| !current.local.traffic.limits.contains(limit));
        let inbound =
            inbound.filter_map(|limit| self.load(limit, |route| route.direction == Direction::Inbound));
        let mut outbound = BTreeMap::new();
        for flow in flows {
            for limit in &flow.route.traffic.limits {
                outbound.entry(&limit.name).or_insert_with(|| (limit, Vec::new())).1.push(flow.labels);
            }
        }
        outbound
            .retain(|_, (limit, _)| !current.routes.iter().any(|route| route.traffic.limits.contains(limit)));
        let outbound =
            outbound.values().filter_map(|(limit, routes)| self.load(limit, |route| routes.contains(&route)));
        inbound.chain(outbound).take(MAX_ITEMS).collect()
    }

    /// Takes the time between two samples in which the requests came closest to `limit`.
    fn load(&self, limit: &RateLimitParams, selects: impl Fn(&RouteLabels) -> bool) -> Option<Load> {
        let buckets = match limit.key {
            _ if limit.shadow => return None,
            LimitKey::Route => 1,
            // The busiest caller has sent at least the average.
            LimitKey::SourceService => self.recent.inbound.calls(self.now).len().max(1),
            LimitKey::SourceAddress | LimitKey::Header(_) => return None,
        };
        let mut timeline = self.last_minute.timeline((self.now, &self.counts), selects);
        if timeline.len() == 1 || self.now.since(self.started) < Duration::from_secs(60) {
            timeline.insert(0, (self.started, 0));
        }
        let spans = timeline
            .iter()
            .flat_map(|from| timeline.iter().map(move |to| (from, to)))
            .filter(|(from, to)| from.0 < to.0);
        let rates = spans.map(|(from, to)| {
            let seconds = to.0.since(from.0).as_secs_f64().max(1.0);
            let allowed = limit.rate.per_second() + f64::from(limit.burst.get()) / seconds;
            (to.1.saturating_sub(from.1) as f64 / buckets as f64 / seconds, allowed)
        });
        let (recent_per_second, allowed_per_second) =
            rates.max_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)))?;
        let (name, limit_per_second) = (limit.name.to_string(), limit.rate.per_second());
        Some(Load {
            is_shared: limit.scope == LimitScope::Mesh,
            limit: LowRateLimit { name, service: String::new(), limit_per_second, recent_per_second },
            allowed_per_second,
        })
    }
}

/// Adds up the timeouts that sidecars of these services report, and keeps those that requests have exceeded.
pub(super) fn total_timeouts<'a>(
    reports: impl Iterator<Item = (&'a str, &'a ShortTimeout)>,
) -> Vec<ShortTimeout> {
    let mut sums = BTreeMap::new();
    for (from, one) in reports {
        let first = || ShortTimeout { from: from.to_owned(), requests: 0, slower: 0, ..one.clone() };
        let sum = sums.entry((&one.to, from, &one.setting, one.timeout_ms)).or_insert_with(first);
        sum.requests = sum.requests.saturating_add(one.requests);
        sum.slower = sum.slower.saturating_add(one.slower);
    }
    // Cutting off a rare straggler is what a timeout is for.
    sums.into_values().filter(|sum| sum.slower >= sum.requests.div_ceil(100).max(1)).take(MAX_ITEMS).collect()
}

/// Like [`total_timeouts`], for rate limits.
pub(super) fn total_loads<'a>(reports: impl Iterator<Item = (&'a str, &'a Load)>) -> Vec<LowRateLimit> {
    let mut sums = BTreeMap::new();
    for (service, Load { limit, allowed_per_second, is_shared }) in reports {
        // Instances report spans of different lengths, and a short one allows a higher rate. So their usages add up.
        let usage = limit.recent_per_second / allowed_per_second;
        if *is_shared || usage > 1.0 {
            let first = || {
                (0.0, LowRateLimit { service: service.to_owned(), recent_per_second: 0.0, ..limit.clone() })
            };
            let (total_usage, sum) = sums.entry((service, &limit.name)).or_insert_with(first);
            let (rate, more) = (sum.recent_per_second, limit.recent_per_second);
            sum.recent_per_second = if *is_shared { rate + more } else { rate.max(more) };
            *total_usage += usage;
        }
    }
    let exceeded =
        sums.into_values().filter(|(usage, sum)| *usage > 1.0 && sum.recent_per_second.is_finite());
    exceeded.map(|(_, sum)| sum).take(MAX_ITEMS).collect()
}

/// The least number of requests that took longer than `timeout`. Buckets are wide, so the sum of the latencies decides about the
/// one that contains it: whatever exceeds the largest sum without a slower request there needs such requests.
fn slower_than(timeout: Duration, RouteCounts { stats, waited, .. }: &RouteCounts) -> u64 {
    let (limit, certain) = (timeout.as_micros(), stats.tally(timeout).slow);
    let (mut excess, mut lower, mut open) = (waited.as_micros(), 0, None);
    for (upper, count) in stats.waits.iter().map(|(upper, count)| (u128::from(*upper), u128::from(*count))) {
        let has_limit = lower < limit && limit < upper;
        open = open.or(has_limit.then(|| (upper - limit, count)));
        excess = excess.saturating_sub(count * if has_limit { limit } else { upper });
        lower = upper;
    }
    certain + open.map_or(0, |(room, count)| excess.div_ceil(room).min(count) as u64)
}

/// Most timeouts, and most rate limits, in one report.
const MAX_ITEMS: usize = 50;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::step_analysis::RequestStats;

    #[test]
    fn a_timeout_within_a_bucket_is_judged_by_the_sum_of_the_latencies() {
        let waits = [(1_000_000, 0), (2_500_000, 10), (u64::MAX, 0)].into();
        let stats = RequestStats { requests: 10, waits, ..RequestStats::default() };
        let counts = RouteCounts { stats, blocked: 0, waited: Duration::from_secs(15) };
        assert_eq!(
            [1000, 1200, 1600, 9000].map(|ms| slower_than(Duration::from_millis(ms), &counts)),
            [10, 3, 0, 0]
        );
    }

    #[test]
    fn a_burst_that_fits_is_not_judged_by_the_longer_span_of_another_instance() {
        let [burst, quiet] = [(15.0, 20.0), (1.0, 12.0)].map(|(recent_per_second, allowed_per_second)| {
            let limit = LowRateLimit { recent_per_second, ..LowRateLimit::default() };
            Load { limit, allowed_per_second, is_shared: true }
        });
        assert!(total_loads([("pay", &burst), ("pay", &quiet)].into_iter()).is_empty());
    }

    #[test]
    fn the_loads_of_instances_add_up_only_for_a_limit_that_they_share() {
        for (is_shared, expected) in [(false, 0), (true, 1)] {
            let limit = LowRateLimit { recent_per_second: 8.0, ..LowRateLimit::default() };
            let load = Load { limit, allowed_per_second: 10.0, is_shared };
            assert_eq!(
                total_loads([("pay", &load), ("pay", &load), ("web", &load)].into_iter()).len(),
                expected
            );
        }
    }
}
