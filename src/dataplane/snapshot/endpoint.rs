//! One endpoint of a service, and its live state.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{
            AtomicBool, AtomicU8, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::{Duration, SystemTime},
};

use super::{
    ClusterLive, ClusterParams, Copies, FailureProtection, Waits,
    consecutive_failures::ConsecutiveFailures,
    recovery::{EndpointRecovery, HealthView},
};
use outrigger_policy::{
    affinity::SessionId,
    balance::Candidate,
    breaker::{Breaker, Transition},
    classify::Outcome,
    ewma::{Standing, TrackRecord},
    load::{Length, OpenRequests},
    outlier::ConsecutiveParams,
    slow_start,
};
use outrigger_telemetry::metrics::{ClusterMetrics, VersionMetrics};
use outrigger_types::{Circuit, EjectionCause, EndpointAddress, EndpointState, Mono, Tags, short_duration};

/// Identifies one endpoint of one service for the lifetime of the process; survives reloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct EndpointId(pub u64);

/// State that changes while requests run. One instance per (service, address), shared by all snapshots that contain the
/// endpoint, so a reload resets nothing.
#[derive(Debug, Default)]
pub struct EndpointLive {
    id: EndpointId,
    /// Result of the active checks of this sidecar.
    healthy: AtomicBool,
    /// Whether it only counts as unhealthy because its first check has not ended.
    awaits_check: AtomicBool,
    /// Whether a request has waited for that check in vain.
    is_check_overdue: AtomicBool,
    /// [`ClusterParams::only_healthy`](super::ClusterParams::only_healthy), for connections that outlive their snapshot.
    only_healthy: AtomicBool,
    /// Whether its sidecar reports the application as unhealthy.
    reported_unhealthy: AtomicBool,
    /// Whether its sidecar did not respond to some member of the mesh.
    suspected: AtomicBool,
    /// The mesh has declared it dead, and it is an endpoint only for lack of others.
    dead: AtomicBool,
    /// Whether the last connection attempt failed, with no response since.
    unreachable: AtomicBool,
    /// Cause of the current ejection, plus one; 0 if not ejected.
    ejected: AtomicU8,
    /// Failures and suspicions that the endpoint has to recover from.
    recovery: EndpointRecovery,
    /// Start of the warm-up; 0 if the endpoint is warm.
    warming_since: AtomicU64,
    breaker: Breaker,
    consecutive_failures: ConsecutiveFailures,
    /// A health check passed since outlier detection last looked, which ends the ejection.
    recovered: AtomicBool,
    /// When the endpoint was ejected. Only displayed.
    ejected_at: AtomicU64,
    /// Set when no snapshot contains the endpoint any more, so that pools close its connections.
    retired: AtomicBool,
    open: OpenRequests,
    /// Attempts settled since the endpoint was discovered, by [`Outcome`].
    outcomes: [AtomicU64; Outcome::ALL.len()],
    track_record: TrackRecord,
    waits: Waits,
    /// The mirrored requests among its attempts.
    pub copies: Copies,
    /// Reasons to display; never read by requests.
    health_results: Mutex<HealthResults>,
}

impl EndpointLive {
    /// Creates the state of a new endpoint. `healthy` applies until the first check; `seed` determines the jitter of
    /// its circuit breaker and should differ between processes.
    pub fn new(healthy: bool, seed: u64) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let id = EndpointId(NEXT.fetch_add(1, Relaxed));
        Self {
            id,
            healthy: AtomicBool::new(healthy),
            breaker: Breaker::new(seed ^ id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            ..Self::default()
        }
    }

    /// Its ID.
    pub fn id(&self) -> EndpointId {
        self.id
    }

    /// Whether all active checks pass: those of this sidecar and those of the endpoint's sidecar.
    pub fn is_healthy(&self) -> bool {
        self.passes_checks() && !self.reported_unhealthy.load(Relaxed)
    }

    /// Whether the active checks of this sidecar pass.
    pub fn passes_checks(&self) -> bool {
        self.healthy.load(Relaxed)
    }

    /// Whether its sidecar did not respond to some member of the mesh.
    pub fn is_suspected(&self) -> bool {
        self.suspected.load(Relaxed)
    }

    /// Whether the mesh has declared it dead.
    pub fn is_dead(&self) -> bool {
        self.dead.load(Relaxed)
    }

    /// Records the result of the active checks of this sidecar, obtained at `at`.
    pub fn record_health_check(&self, healthy: bool, reason: Option<String>, at: SystemTime) {
        let mut results = self.lock();
        results.local = HealthResult { reason, since: Some(at) };
        self.healthy.store(healthy, Relaxed);
        self.awaits_check.store(false, Release);
    }

    /// Whether a check of this sidecar has ended.
    pub fn is_checked(&self) -> bool {
        self.lock().local.since.is_some()
    }

    /// Counts the endpoint as unhealthy until its first check has ended. Does nothing after that.
    pub fn require_check(&self) {
        let mut results = self.lock();
        if results.local.since.is_none() {
            results.local.reason = Some(NOT_CHECKED.to_owned());
            self.awaits_check.store(true, Relaxed);
            self.healthy.store(false, Release);
        }
    }

    /// Whether it waits for the check of [`Self::require_check`].
    pub fn awaits_check(&self) -> bool {
        self.awaits_check.load(Acquire)
    }

    /// Whether its first check is worth waiting for: it has not ended, and no request has given up on it.
    pub fn expects_check(&self) -> bool {
        self.awaits_check() && !self.is_check_overdue.load(Relaxed)
    }

    /// Records that a request has given up waiting for the first check.
    pub fn mark_check_overdue(&self) {
        self.is_check_overdue.store(true, Relaxed);
    }

    /// Takes over the setting of its service that [`Self::is_cut_off`] depends on.
    pub fn follow(&self, service: &ClusterParams) {
        self.only_healthy.store(service.only_healthy, Relaxed);
    }

    /// Whether open connections must close: its service uses only healthy endpoints, and this one was found unhealthy, or
    /// has left the service, so that nobody checks it any more.
    pub fn is_cut_off(&self) -> bool {
        // `awaits_check` is read on both sides of `healthy`, which changes after its start and before its end.
        let has_failed = || !self.awaits_check() && !self.healthy.load(Acquire) && !self.awaits_check();
        self.only_healthy.load(Relaxed)
            && (self.is_retired() || self.reported_unhealthy.load(Relaxed) || has_failed())
    }

    /// Counts the endpoint as healthy, because this sidecar does not check it any more.
    pub fn assume_healthy(&self) {
        let mut results = self.lock();
        results.local = HealthResult::default();
        self.healthy.store(true, Relaxed);
        self.awaits_check.store(false, Release);
    }

    /// Records what the mesh reports about the endpoint since `at`. Returns the previous report.
    pub fn set_reported_health(&self, health: ReportedHealth, at: SystemTime) -> ReportedHealth {
        let ReportedHealth { is_unhealthy, is_suspected, is_dead } = health;
        let before = ReportedHealth {
            is_unhealthy: self.reported_unhealthy.swap(is_unhealthy, Relaxed),
            is_suspected: self.suspected.swap(is_suspected, Relaxed),
            is_dead: self.dead.swap(is_dead, Relaxed),
        };
        if before.is_unhealthy != is_unhealthy {
            self.lock().reported_since = is_unhealthy.then_some(at);
        }
        before
    }

    /// Result of the latest checks, to display: those of this sidecar or, if these pass, those of the endpoint's
    /// sidecar.
    pub fn health_result(&self) -> HealthResult {
        let health_results = self.lock();
        match health_results.reported_since {
            Some(since) if health_results.local.reason.is_none() => {
                HealthResult { reason: Some(REPORTED_UNHEALTHY.to_owned()), since: Some(since) }
            }
            _ => health_results.local.clone(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HealthResults> {
        self.health_results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the endpoint was removed from the configuration.
    pub fn is_retired(&self) -> bool {
        self.retired.load(Relaxed)
    }

    /// Marks the endpoint as removed from the configuration, or as present again.
    pub fn set_retired(&self, retired: bool) {
        self.retired.store(retired, Relaxed);
    }

    /// Requests in flight from this process to the endpoint.
    pub fn in_flight(&self) -> u32 {
        self.open.load(Length::Long)
    }

    /// Counts them.
    #[inline]
    pub(super) fn open_requests(&self) -> &OpenRequests {
        &self.open
    }

    /// Attempts that ended with `outcome`; a counter.
    pub fn outcomes(&self, outcome: Outcome) -> u64 {
        self.outcomes[outcome as usize].load(Relaxed)
    }

    /// What the latest attempts of this process have shown.
    pub fn track_record(&self) -> &TrackRecord {
        &self.track_record
    }

    /// How its latest attempts have waited for a response.
    pub fn waits(&self) -> &Waits {
        &self.waits
    }

    /// Its circuit breaker.
    pub fn breaker(&self) -> &Breaker {
        &self.breaker
    }

    /// Cause and time of the current ejection; `None` if not ejected.
    pub fn ejection(&self) -> Option<(EjectionCause, Mono)> {
        let index = usize::from(self.ejected.load(Relaxed)).checked_sub(1)?;
        let cause = EjectionCause::ALL.get(index).copied()?;
        Some((cause, Mono::from_nanos(self.ejected_at.load(Relaxed))))
    }

    /// Ejects the endpoint at `now`. Only outlier detection calls this.
    pub fn eject(&self, cause: EjectionCause, now: Mono) {
        self.ejected_at.store(now.as_nanos(), Relaxed);
        self.ejected.store(cause as u8 + 1, Relaxed);
    }

    /// Ends the ejection at `now` and starts the warm-up. Does nothing if the endpoint is not ejected.
    pub fn uneject(&self, now: Mono) {
        if self.ejected.swap(0, Relaxed) != 0 {
            self.consecutive_failures.reset();
            self.warm_up(now);
        }
    }

    /// Records a passed health check, which ends the open time of the circuit and an ejection early.
    pub fn signal_recovery(&self) {
        self.breaker.probe_now();
        if self.ejected.load(Relaxed) != 0 {
            self.recovered.store(true, Relaxed);
        }
    }

    /// Records an accepted connection, which ends the open time of the circuit early.
    pub fn on_connected(&self) {
        self.unreachable.store(false, Relaxed);
        self.breaker.probe_now();
    }

    /// Records a failed connection attempt or TLS handshake.
    pub fn on_connect_failure(&self) {
        self.unreachable.store(true, Relaxed);
    }

    /// False after a failed connection attempt, until a connection or a response succeeds.
    pub fn is_reachable(&self) -> bool {
        !self.unreachable.load(Relaxed)
    }

    /// Whether [`signal_recovery`](Self::signal_recovery) was called for an ejected endpoint since the last call.
    #[must_use]
    pub fn take_recovery_signal(&self) -> bool {
        // Almost always false, and a load is cheaper than a swap.
        self.recovered.load(Relaxed) && self.recovered.swap(false, Relaxed)
    }

    /// Returns the threshold of consecutive failures that was reached since the last call.
    #[must_use]
    pub fn take_reached_threshold(&self) -> Option<EjectionCause> {
        self.consecutive_failures.take_reached_threshold()
    }

    /// Whether the endpoint has not received traffic yet, as of the last count of its service.
    pub fn is_new(&self) -> bool {
        self.recovery.is_new()
    }

    /// Records that an endpoint at the same address failed and was removed: once this one is healthy, it warms up like
    /// one that was excluded. Takes effect at the next count of its service.
    pub fn replace_failed(&self) {
        self.recovery.mark_excluded();
    }

    /// Starts the warm-up: the share of the traffic grows from `now` on.
    pub fn warm_up(&self, now: Mono) {
        self.warming_since.store(now.as_nanos().max(1), Relaxed);
    }

    /// Number of attempts that have ended, with any outcome.
    pub fn finished(&self) -> u64 {
        self.outcomes.iter().map(|count| count.load(Relaxed)).sum()
    }

    /// Records the outcome of an attempt. A response shows that the endpoint is reachable.
    pub(super) fn count_outcome(&self, outcome: Outcome, consecutive: &ConsecutiveParams) {
        if outcome != Outcome::LocalOrigin && !self.is_reachable() {
            self.unreachable.store(false, Relaxed);
        }
        self.outcomes[outcome as usize].fetch_add(1, Relaxed);
        if *consecutive != ConsecutiveParams::default() {
            self.consecutive_failures.count(outcome, consecutive);
        }
    }
}

/// What the mesh reports about an endpoint, apart from its address and weight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportedHealth {
    /// Its sidecar reports the application as unhealthy.
    pub is_unhealthy: bool,
    /// Its sidecar did not respond to some member and has not refuted the suspicion yet.
    pub is_suspected: bool,
    /// It was declared dead, and is an endpoint of last resort.
    pub is_dead: bool,
}

/// Results by source.
#[derive(Debug, Default)]
struct HealthResults {
    local: HealthResult,
    /// When its sidecar first reported it as unhealthy.
    reported_since: Option<SystemTime>,
}

/// Result of the latest health checks.
#[derive(Clone, Debug, Default)]
pub struct HealthResult {
    /// Why the endpoint is unhealthy.
    pub reason: Option<String>,
    /// When the result last changed; `None` before the first check.
    pub since: Option<SystemTime>,
}

/// The client whose address the connections to an endpoint have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OnBehalfOf {
    /// A caller of the local application.
    Caller {
        /// The address that its TCP connection comes from.
        address: IpAddr,
        /// The address of this machine that it has called.
        called: IpAddr,
    },
    /// A redirected connection of a local program.
    Program {
        /// Its address.
        client: SocketAddr,
        /// As in [`Onward`](super::Onward).
        source: Option<IpAddr>,
    },
    /// A connection of a member to another program on this machine than the application.
    Member {
        /// The address that its TCP connection comes from.
        peer: SocketAddr,
        /// The address of this machine that it has called, if the program is to see that of `peer`.
        called: Option<IpAddr>,
    },
}

/// One endpoint in a snapshot.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// Its address.
    pub address: EndpointAddress,
    /// An address of the other family with the same name, for a second connection attempt.
    pub alternate: Option<EndpointAddress>,
    /// Whether programs on other machines connect to it without going through a sidecar. Connections that it closes to
    /// them stay closed, so it must not treat them as programs on its own machine.
    pub serves_external_clients: bool,
    /// Set in a copy of the endpoint whose connections are for one client only.
    pub on_behalf_of: Option<Box<OnBehalfOf>>,
    /// `address` as text, formatted once.
    pub label: Arc<str>,
    /// As in [`EndpointParams`](super::EndpointParams).
    pub node: Option<Arc<str>>,
    /// As there.
    pub host: Option<Arc<str>>,
    /// As there.
    pub check_port: Option<u16>,
    /// 1 to 1000.
    pub weight: u32,
    /// 0 is used first.
    pub priority: u8,
    /// Its tags.
    pub tags: Tags,
    /// Its ID in session affinity cookies.
    pub session: SessionId,
    /// Its live state.
    pub live: Arc<EndpointLive>,
    /// Live state of its service.
    pub cluster: Arc<ClusterLive>,
    /// Name of its service.
    pub service: Arc<str>,
    /// Metric handles of its service.
    pub metrics: Arc<ClusterMetrics>,
    /// Metric handles of its version, if it has that tag.
    pub version_metrics: Option<Arc<VersionMetrics>>,
    /// Its circuit breaker, outlier detection and slow start.
    pub protection: Arc<FailureProtection>,
}

/// Length of the warm-up after an exclusion if no slow start is configured.
const DEFAULT_WARM_UP: Duration = Duration::from_secs(10);
/// Traffic share of a suspected endpoint, equal to the initial share of slow start. Most suspected endpoints are alive,
/// and requests that fail there are retried elsewhere. Hash policies keep keys in place, because a suspicion lasts for seconds and a moved key means a cold cache.
const SUSPECTED_SHARE: f32 = 0.1;
/// Reason for an unhealthy endpoint whose checks by this sidecar pass.
const REPORTED_UNHEALTHY: &str = "reported unhealthy by its sidecar";
/// Reason for an endpoint that waits for its first check.
const NOT_CHECKED: &str = "not checked yet";

impl Endpoint {
    /// Whether active checks pass and the endpoint is not ejected.
    pub fn is_usable(&self) -> bool {
        self.live.is_healthy() && self.live.ejected.load(Relaxed) == 0
    }

    /// When its circuit breaker may allow an attempt again; `None` means now.
    pub fn retry_at(&self, now: Mono) -> Option<Mono> {
        self.protection.breaker.as_ref().and_then(|params| self.live.breaker.retry_at(params, now))
    }

    /// State of its circuit breaker at `now`.
    pub fn circuit(&self, now: Mono) -> Circuit {
        self.protection.breaker.map_or(Circuit::Closed, |_| self.live.breaker.circuit(now))
    }

    /// State of the endpoint at `now`.
    pub fn state(&self, now: Mono) -> EndpointState {
        if !self.live.is_healthy() {
            return EndpointState::Unhealthy;
        }
        if self.live.ejection().is_some() {
            return EndpointState::Ejected;
        }
        match self.circuit(now) {
            Circuit::Closed => EndpointState::Healthy,
            Circuit::Open => EndpointState::Open,
            Circuit::HalfOpen => EndpointState::HalfOpen,
        }
    }

    /// Logs and counts a change of the circuit breaker. A closed circuit starts the warm-up.
    pub(super) fn on_circuit_transition(&self, transition: Transition, now: Mono) {
        let (service, endpoint) = (&self.service, &self.label);
        match transition {
            Transition::Closed => {
                self.live.warm_up(now);
                self.metrics.record_circuit_change(Circuit::Closed);
                tracing::info!(%service, %endpoint, "circuit breaker closed; the endpoint gets requests again");
            }
            Transition::Opened { cause, until } => {
                self.metrics.record_circuit_change(Circuit::Open);
                let (reason, open_for) = (cause.as_str(), until.since(now));
                tracing::warn!(%service, %endpoint, reason, open_for = %short_duration(open_for), "circuit breaker opened; the endpoint is failing");
            }
        }
    }

    /// Starts the warm-up if the endpoint has recovered at `now`. Call it whenever its health may have changed, after
    /// the panic mode of its service is decided.
    pub(super) fn check_recovery(&self, now: Mono) {
        let health = HealthView {
            is_healthy: self.live.is_healthy(),
            is_suspected: self.live.is_suspected(),
            in_panic: self.cluster.in_panic_at(self.priority),
        };
        if self.live.recovery.has_recovered(health, self.warm_up_duration(), now) {
            self.live.warm_up(now);
        }
    }

    /// Length of the warm-up.
    fn warm_up_duration(&self) -> Duration {
        let slow_start_time = self.protection.slow_start;
        if slow_start_time.is_zero() { DEFAULT_WARM_UP } else { slow_start_time }
    }

    /// Share of its usual traffic during the warm-up, above 0 and at most 1.
    fn warm_up_factor(&self, now: Mono) -> f32 {
        let since = self.live.warming_since.load(Relaxed);
        if since == 0 {
            return 1.0;
        }
        let share = slow_start::share(now.since(Mono::from_nanos(since)), self.warm_up_duration());
        if share >= 1.0 {
            // The warm-up is over, so later calls return early. A warm-up that restarted meanwhile is kept.
            let _ = self.live.warming_since.compare_exchange(since, 0, Relaxed, Relaxed);
        }
        share
    }
}

impl Candidate for Endpoint {
    /// Panic mode overrides failed checks and ejections, but never an open circuit (ADR 0037).
    fn eligible(&self, now: Mono) -> bool {
        (self.is_usable() || (self.cluster.in_panic_at(self.priority) && !self.live.awaits_check()))
            && self.protection.breaker.as_ref().is_none_or(|params| self.live.breaker.may_admit(params, now))
    }

    fn weight(&self) -> u32 {
        self.weight
    }

    fn in_flight(&self) -> u32 {
        self.live.in_flight()
    }

    fn load(&self, length: Length) -> u32 {
        self.live.open.load(length)
    }

    fn standing(&self, now: Mono) -> Standing {
        self.live.track_record.standing(now)
    }

    fn hash_identity(&self) -> &str {
        self.node.as_ref().unwrap_or(&self.label)
    }

    fn ramp(&self, now: Mono) -> f32 {
        let share = self.warm_up_factor(now);
        if self.live.is_suspected() { share.min(SUSPECTED_SHARE) } else { share }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_cut_off_by_a_failed_check_but_not_while_it_waits_for_the_first() {
        let live = EndpointLive::new(true, 0);
        live.only_healthy.store(true, Relaxed);
        live.require_check();
        assert_eq!((live.is_healthy(), live.is_cut_off()), (false, false));
        live.record_health_check(true, None, SystemTime::UNIX_EPOCH);
        live.require_check();
        assert_eq!((live.is_healthy(), live.is_cut_off()), (true, false));
        live.record_health_check(false, None, SystemTime::UNIX_EPOCH);
        assert!(live.is_cut_off());
        live.only_healthy.store(false, Relaxed);
        assert!(!live.is_cut_off());
    }

    #[test]
    fn an_error_response_marks_an_endpoint_reachable_again() {
        let live = EndpointLive::new(true, 0);
        let record_sample = |outcome| live.count_outcome(outcome, &ConsecutiveParams::default());
        live.on_connect_failure();
        record_sample(Outcome::LocalOrigin);
        assert!(!live.is_reachable());
        record_sample(Outcome::ServerError);
        assert!(live.is_reachable());
    }
}
