//! One service as the data plane sees it: the choice of an endpoint for an attempt, and the division of the traffic.
//! Health checks, outlier detection and circuit breakers exclude endpoints, but a request never fails only because all
//! endpoints are excluded, unless the service has `only_healthy`.

mod versions;

use std::{
    borrow::Cow,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
};

pub use self::versions::{Version, VersionSplit, Versions};
use super::{
    Admission, ClusterParams, Endpoint, OnBehalfOf, Selection, SelectionId, SubsetFallback, UpstreamTls,
    cluster_live::{ActiveRequest, ClusterLive},
    waiting::{QueueLive, Waiting},
};
use outrigger_policy::{affinity::SessionId, balance::Candidate as _, ewma::Caution, load::Length};
use outrigger_telemetry::metrics::ClusterMetrics;
use outrigger_types::{EndpointAddress, EndpointState, Mono, Tags};

/// Most endpoints that are skipped because another thread took their last probe slot since the pick.
const MAX_PROBE_RACES: usize = 4;
/// Most endpoints that one request or connection tries. Each pick goes through that list.
const MAX_TRIED: usize = 200;

impl Cluster {
    /// The host of requests to `endpoint`, if the service sends its name. It has a port unless that is the scheme's.
    #[inline]
    pub fn host_of(&self, endpoint: &Endpoint) -> Option<Box<str>> {
        let host = endpoint.host.as_deref().filter(|_| self.params.sends_endpoint_host)?;
        let usual = if matches!(self.tls, UpstreamTls::External(_)) { 443 } else { 80 };
        Some(match endpoint.address {
            EndpointAddress::Tcp(address) if address.port() != usual => {
                format!("{host}:{}", address.port()).into()
            }
            EndpointAddress::Tcp(_) | EndpointAddress::Unix(_) => host.into(),
        })
    }

    /// The local application at `address` in place of its own. Both count into the same live state.
    #[must_use]
    pub fn at(&self, address: SocketAddr) -> Self {
        self.with_endpoints(|endpoint| {
            let (label, address) = (address.to_string().into(), EndpointAddress::Tcp(address));
            Endpoint { address, label, ..endpoint.clone() }
        })
    }

    /// Returns the local application with connections that are only for `caller`. Limits, health and metrics are shared.
    #[must_use]
    pub fn for_caller(&self, caller: OnBehalfOf) -> Self {
        self.with_endpoints(|endpoint| {
            let on_behalf_of = matches!(endpoint.address, EndpointAddress::Tcp(_)).then(|| Box::new(caller));
            Endpoint { on_behalf_of, ..endpoint.clone() }
        })
    }

    fn with_endpoints(&self, change: impl Fn(&Endpoint) -> Endpoint) -> Self {
        let endpoints: Vec<_> = self.endpoints.iter().map(|endpoint| Arc::new(change(endpoint))).collect();
        Self {
            params: Arc::clone(&self.params),
            selections: Selections::new(&self.params, &[], &endpoints, 0),
            endpoints,
            versions: None,
            tls: self.tls.clone(),
            zone: None,
            live: Arc::clone(&self.live),
            metrics: Arc::clone(&self.metrics),
        }
    }

    /// Counts a request as in flight until the guard is dropped. Returns `None`, without counting, if the limit is
    /// reached.
    #[must_use]
    #[inline]
    pub fn try_begin_request(&self) -> Option<ActiveRequest> {
        // Increment before the comparison: of two requests that see the last free slot, only one may get it.
        let before = self.live.requests.fetch_add(1, Relaxed);
        let guard = ActiveRequest(Arc::clone(&self.live));
        (before < self.params.limits.max_requests).then_some(guard)
    }

    /// Counts a request or TCP connection as waiting for this service, from `now` until the guard is dropped. Only the sidecar
    /// that has the request may call it, so that the gauges of all sidecars can be added.
    #[must_use]
    pub fn begin_wait(&self, now: Mono) -> Waiting {
        let create = || QueueLive::new(self.metrics.resolve_queue(&self.params.name));
        self.live.queue.get_or_init(create).begin_wait(now)
    }

    /// Picks an available endpoint of `selection` that is not in `tried`.
    #[must_use]
    pub fn admit(
        &self,
        selection: SelectionId,
        tried: &[usize],
        key: Option<u64>,
        now: Mono,
        rng: &mut fastrand::Rng,
    ) -> Option<(usize, Admission)> {
        self.admit_if(selection, tried, (key, Length::Long), now, rng, |_| true)
    }

    /// Like [`Self::admit`] for a request whose length is known, but passes over a few endpoints that `accepts` rejects.
    #[must_use]
    pub fn admit_if(
        &self,
        selection: SelectionId,
        tried: &[usize],
        key: (Option<u64>, Length),
        now: Mono,
        rng: &mut fastrand::Rng,
        accepts: impl Fn(&Endpoint) -> bool,
    ) -> Option<(usize, Admission)> {
        let mut passed_over = [usize::MAX; MAX_PROBE_RACES];
        for count in 0..MAX_PROBE_RACES {
            let excluded = match tried {
                [] => Cow::Borrowed(&passed_over[..count]),
                _ => Cow::Owned([tried, &passed_over[..count]].concat()),
            };
            let index = self.selection(selection).pick(&excluded, key, now, rng)?;
            let endpoint = &self.endpoints[index];
            if accepts(endpoint)
                && let Some(admission) = endpoint.admit(now)
            {
                return Some((index, admission));
            }
            passed_over[count] = index;
        }
        None
    }

    /// Whether it is worth going on after the endpoints in `tried` have failed: another still counts as available. Most of a service
    /// can end at once, long before that is known. Each failure counts against its endpoint, so few requests have to search.
    pub fn has_hope(&self, selection: SelectionId, tried: &[usize], now: Mono) -> bool {
        let is_hopeful = |index: usize| {
            let endpoint = &self.endpoints[index];
            endpoint.is_usable() && endpoint.eligible(now) && !tried.contains(&index)
        };
        tried.len() < MAX_TRIED
            && self.selection(selection).groups().iter().any(|group| group.indices().any(is_hopeful))
    }

    /// Draws an endpoint of `selection`, and admits a test there if it needs one. The default balancer would otherwise
    /// avoid it for as long as a long poll lasts, and nobody would learn whether it hangs.
    #[inline]
    pub fn admit_test(
        &self,
        selection: SelectionId,
        now: Mono,
        rng: &mut fastrand::Rng,
    ) -> Option<(usize, Admission)> {
        let group = rng.choice(self.selection(selection).groups())?;
        let at = rng.usize(0..group.endpoints().len().max(1));
        let endpoint = group.endpoints().get(at).filter(|one| one.live.open_requests().needs_test(now))?;
        let is_due = group.share() > 0.0
            && endpoint.eligible(now)
            && endpoint.live.track_record().standing(now).burden <= 1.0;
        let admitted = (group.indices().nth(at).filter(|_| is_due)?, endpoint.admit(now)?);
        endpoint.live.open_requests().begin_test(now);
        Some(admitted)
    }

    /// Picks one of [`Self::last_resorts`] at random.
    #[must_use]
    pub fn admit_any(
        &self,
        selection: SelectionId,
        tried: &[usize],
        now: Mono,
        rng: &mut fastrand::Rng,
    ) -> Option<(usize, Admission)> {
        let candidates = self.last_resorts(selection, tried);
        let count = candidates.clone().count();
        // Their health may change between the two passes.
        let index = candidates.take(rng.usize(1..=count.max(1))).last()?;
        Some((index, self.endpoints[index].force_admit(now)))
    }

    /// The endpoints of `selection` for a request that finds no available one outside of `tried`: those that pass their
    /// health checks, or else all others. There are none with `panic_threshold: 0`, where requests are rejected instead.
    /// With `only_healthy` they are healthy, and so they are while the request should wait for a first check.
    pub fn last_resorts(
        &self,
        selection: SelectionId,
        tried: &[usize],
    ) -> impl Iterator<Item = usize> + Clone {
        let selection = self.selection(selection);
        let untried = self.endpoints.iter().enumerate().filter(move |(index, endpoint)| {
            self.params.has_last_resort() && !tried.contains(index) && selection.contains(endpoint)
        });
        let takes_failing = !self.params.only_healthy
            && !untried.clone().any(|(_, one)| one.live.is_healthy() || one.live.expects_check());
        untried.filter(move |(_, one)| takes_failing || one.live.is_healthy()).map(|(index, _)| index)
    }

    /// Whether `endpoint` may be used as the last resort.
    pub fn permits(&self, endpoint: &Endpoint) -> bool {
        !self.params.only_healthy || endpoint.live.is_healthy()
    }

    /// Whether `endpoint` is unhealthy beside a healthy one in a service with `only_healthy`. That is the usual state of a
    /// replica, and no problem.
    pub fn is_standby(&self, endpoint: &Endpoint) -> bool {
        !self.permits(endpoint) && self.endpoints.iter().any(|other| other.live.is_healthy())
    }

    /// Whether an endpoint is only left out because its first health check has not ended.
    pub fn awaits_checks(&self) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint.live.awaits_check() && !endpoint.live.is_retired())
    }

    /// Index of the endpoint of `selection` for the next attempt: eligible and not in `tried`. Returns `None` only if
    /// there is no such endpoint. Takes no lock and does not allocate.
    pub fn pick(
        &self,
        selection: SelectionId,
        tried: &[usize],
        key: Option<u64>,
        now: Mono,
        rng: &mut fastrand::Rng,
    ) -> Option<usize> {
        self.selection(selection).pick(tried, (key, Length::Long), now, rng)
    }

    /// Index of the endpoint of `selection` that holds the session of a client, unless it is unhealthy, unreachable or down.
    /// An open circuit or an ejection does not count: they may be due to the requests of other clients.
    pub fn find_session(&self, selection: SelectionId, session: SessionId, now: Mono) -> Option<usize> {
        // A sidecar that has just started must not move sessions.
        let is_starting =
            || !self.params.only_healthy && now.since(self.live.built_at()) < self.params.connect_timeout;
        let may_serve = |one: &Endpoint| {
            (one.eligible(now)
                || (one.live.is_healthy() && one.live.is_reachable())
                || (one.live.awaits_check() && is_starting()))
                && !(one.live.track_record().is_down(now) && self.has_better(selection, one, now))
        };
        self.session_endpoint(selection, session).filter(|index| may_serve(&self.endpoints[*index]))
    }

    /// Index of the endpoint of `selection` that a session names, whatever its state.
    pub fn session_endpoint(&self, selection: SelectionId, session: SessionId) -> Option<usize> {
        let selection = self.selection(selection);
        self.endpoints.iter().position(|endpoint| {
            // Cookies from before all members hashed by node name stay valid.
            let is_by_address = || endpoint.node.is_some() && SessionId::of(&endpoint.label) == session;
            (endpoint.session == session || is_by_address()) && selection.contains(endpoint)
        })
    }

    /// Whether `selection` has an available endpoint with a better track record than `endpoint`.
    pub fn has_better(&self, selection: SelectionId, endpoint: &Endpoint, now: Mono) -> bool {
        let is_in_doubt = endpoint.live.track_record().is_in_doubt(now);
        self.selection(selection).endpoints().any(|one| {
            let record = one.live.track_record();
            one.live.id() != endpoint.live.id()
                && one.is_usable()
                && one.eligible(now)
                && !record.is_in_doubt(now)
                && (is_in_doubt || record.caution(now) == Caution::None)
        })
    }

    /// Whether at least half of `selection` is available and not in doubt, so that it can take the share of the others.
    pub fn is_mostly_trusted(&self, selection: SelectionId, now: Mono) -> bool {
        let selection = self.selection(selection);
        let trusted = selection
            .endpoints()
            .filter(|one| one.is_usable() && one.eligible(now) && !one.live.track_record().is_in_doubt(now));
        2 * trusted.count() >= selection.len()
    }

    /// The endpoints for requests with the selection `id`. An ID from another snapshot selects all endpoints.
    #[inline]
    pub fn selection(&self, id: SelectionId) -> &Selection {
        self.selections.get(id.0).unwrap_or(&self.selections.0)
    }

    /// The selection that takes the place of `id` of the same service in an `earlier` snapshot; `None` if its route is gone.
    pub fn same_selection(&self, earlier: &Self, id: SelectionId) -> Option<SelectionId> {
        let wanted = earlier.selection(id);
        self.selections.iter().position(|selection| selection.is_like(wanted)).map(SelectionId)
    }

    /// Whether any endpoint of `selection` accepts requests at `now`.
    pub fn has_available(&self, selection: SelectionId, now: Mono) -> bool {
        self.selection(selection).endpoints().any(|one| one.is_usable() && one.eligible(now))
    }

    /// The selection for a route with `tags`. All endpoints without tags, or if no endpoint matches and the service
    /// allows the fallback.
    pub fn subset(&self, tags: &Tags) -> SelectionId {
        let found = self.selections.iter().position(|selection| selection.tags == *tags);
        let usable = |index: &usize| {
            self.params.subset_fallback == SubsetFallback::None
                || !self.selection(SelectionId(*index)).is_empty()
        };
        found.filter(usable).map_or(SelectionId::ALL, SelectionId)
    }

    /// When the first circuit breaker of `selection` allows an attempt again. `None` if no breaker excludes an endpoint
    /// at `now`.
    pub fn earliest_probe(&self, selection: SelectionId, now: Mono) -> Option<Mono> {
        let is_candidate =
            |endpoint: &&Arc<Endpoint>| endpoint.is_usable() || self.live.in_panic_at(endpoint.priority);
        let usable = self.selection(selection).endpoints().filter(is_candidate);
        usable.filter_map(|endpoint| endpoint.retry_at(now)).min()
    }

    /// Divides the traffic by the state of the endpoints at `now`, and decides on panic mode. Only the control runtime
    /// calls it.
    pub fn update_shares(&self, now: Mono) -> LoadChanges {
        let update = |part: &Selection| {
            part.update_shares(&self.params, self.zone.as_deref(), self.panic_threshold(part), now)
        };
        let Selections(all, subsets) = &self.selections;
        let panic = update(all);
        for subset in subsets {
            update(subset);
        }
        let failing_over = all.failover() > 0.0;
        LoadChanges {
            panic: (self.live.panic.swap(panic, Relaxed) != 0) != (panic != 0),
            failover: self.live.failing_over.swap(failing_over, Relaxed) != failing_over,
        }
    }

    /// The percentage of healthy endpoints below which `selection` is in panic mode at present; 0 if it cannot be.
    fn panic_threshold(&self, selection: &Selection) -> u8 {
        // It does not begin before all first results are known.
        if self.params.only_healthy || (self.awaits_checks() && !self.live.in_panic()) {
            return 0;
        }
        let has_healthy = || selection.endpoints().any(|one| one.live.is_healthy());
        self.params.panic_threshold_percent.unwrap_or_else(|| if has_healthy() { 0 } else { 100 })
    }

    /// Counts the endpoints, divides the traffic by their state at `now`, and warms up endpoints that have recovered.
    /// Call it whenever the health of an endpoint changes, and periodically for changes that depend on time. Only the
    /// control runtime calls it.
    pub fn refresh(&self, now: Mono) {
        let mut counts = [0; EndpointState::ALL.len()];
        for endpoint in &self.endpoints {
            counts[endpoint.state(now) as usize] += 1;
        }
        self.metrics.set_endpoints(counts);
        let openable = self.openable_circuits(counts[EndpointState::Healthy as usize]);
        self.live.openable_circuits.store(openable, Relaxed);
        let changes = self.update_shares(now);
        // After `update_shares`, which decides which priorities are in panic mode.
        self.endpoints.iter().for_each(|endpoint| endpoint.check_recovery(now));
        let panic = self.live.in_panic();
        self.metrics.set_panic_mode(panic);
        let failover = self.selection(SelectionId::ALL).failover();
        self.metrics.set_failover(failover);
        self.metrics.set_retry_budget(self.live.budget().remaining_ratio(self.params.retry_budget, now));
        if changes != LoadChanges::default() {
            log_changes(self, changes, panic, failover);
        }
    }

    /// How many more circuits may open while `healthy` endpoints are left, without going below the panic threshold.
    /// With 50 %, which also holds without one, the only endpoint is never excluded, nor more than half of several. Unreachable
    /// endpoints cannot serve a request and are not counted.
    fn openable_circuits(&self, healthy: usize) -> u32 {
        let threshold = usize::from(self.params.kept_by_breakers_percent());
        let reachable = self.endpoints.iter().filter(|endpoint| endpoint.live.is_reachable()).count();
        let needed = (reachable * threshold).div_ceil(100).max(usize::from(threshold > 0));
        u32::try_from(healthy.saturating_sub(needed)).unwrap_or(u32::MAX)
    }
}

fn log_changes(cluster: &Cluster, changes: LoadChanges, panic: bool, failover: f64) {
    let all = cluster.endpoints.len();
    let healthy = cluster.endpoints.iter().filter(|endpoint| endpoint.is_usable()).count();
    let service = &cluster.params.name;
    match (changes.panic, panic) {
        (true, true) => {
            tracing::warn!(%service, healthy, all, "too few healthy endpoints; panic mode enabled, using all endpoints");
        }
        (true, false) => tracing::info!(%service, healthy, all, "panic mode disabled"),
        (false, _) => {}
    }
    match (changes.failover, failover > 0.0) {
        (true, true) => {
            let share = format!("{:.0} %", failover * 100.0);
            tracing::warn!(%service, share, "too few healthy endpoints in the first priority; failing over to lower priorities");
        }
        (true, false) => tracing::info!(%service, "failover ended; the first priority gets all traffic"),
        (false, _) => {}
    }
}

/// Changes made by [`Cluster::update_shares`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadChanges {
    /// Panic mode was enabled or disabled.
    pub panic: bool,
    /// Failover to lower priorities began or ended.
    pub failover: bool,
}

/// One service: its configuration, endpoints and metrics.
#[derive(Debug)]
pub struct Cluster {
    /// Configuration.
    pub params: Arc<ClusterParams>,
    /// Discovered endpoints, sorted by address.
    pub endpoints: Vec<Arc<Endpoint>>,
    /// Subsets of `endpoints` that a request may go to: all of them, and those that routes select by tags.
    pub selections: Selections,
    /// Its versions, while it has a canary by tags. They divide the requests of routes without a subset.
    pub versions: Option<Box<Versions>>,
    /// How the endpoints are authenticated.
    pub tls: UpstreamTls,
    /// Zone of this sidecar.
    pub zone: Option<Arc<str>>,
    /// State that outlives snapshots.
    pub live: Arc<ClusterLive>,
    /// Metric handles.
    pub metrics: Arc<ClusterMetrics>,
}

/// All endpoints of a service, and its subsets.
#[derive(Debug)]
pub struct Selections(Selection, Vec<Selection>);

impl Selections {
    /// `subsets` are the tags that routes select by; none of them is empty. `seed` is the one of
    /// [`Balancer::new`](outrigger_policy::balance::Balancer::new).
    pub fn new(params: &ClusterParams, subsets: &[Tags], endpoints: &[Arc<Endpoint>], seed: u64) -> Self {
        let select = |tags: &Tags| Selection::new(params, (tags.clone(), Vec::new()), endpoints, seed);
        Self(select(&Tags::default()), subsets.iter().map(select).collect())
    }

    /// Adds a selection after those of the routes; see [`Selection::new`].
    fn add(
        &mut self,
        params: &ClusterParams,
        tags: (Tags, Vec<Tags>),
        endpoints: &[Arc<Endpoint>],
        seed: u64,
    ) -> SelectionId {
        self.1.push(Selection::new(params, tags, endpoints, seed));
        SelectionId(self.1.len())
    }

    /// All selections; the first one has all endpoints.
    pub fn iter(&self) -> impl Iterator<Item = &Selection> {
        std::iter::once(&self.0).chain(&self.1)
    }

    fn get(&self, index: usize) -> Option<&Selection> {
        index.checked_sub(1).map_or(Some(&self.0), |index| self.1.get(index))
    }
}
