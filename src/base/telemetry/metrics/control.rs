//! Metrics of the control plane: the configuration and its shared part, conditions, DNS lookups, the admin API.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use metrics::Counter;

use super::{
    HotHistogram, Registry, exposition,
    family::{self, families},
};
use outrigger_types::text_enum;

families! {
    STALENESS: Gauge = "outrigger_store_staleness_seconds",
        "Time since this sidecar last heard from a leader of the store that has a quorum. If it has never heard from \
         one, the time since the sidecar started";
    SHARED_RECORDS: Gauge = "outrigger_shared_records",
        "Routes and intentions in the store, by state on this sidecar. applied: in use; elsewhere: meant for other \
         sidecars; quarantined: invalid here, and skipped";
    CONDITION: Gauge = "outrigger_condition",
        "Number of objects with this condition in `outrigger status`; severity is error, warning or note";
    EXPIRING: Gauge = "outrigger_expiring_timestamp_seconds",
        "Unix time of the first end among the things of this kind of which `outrigger status` warns; 0 or missing if there are none";
    LAST_BACKUP: Gauge = "outrigger_backup_last_success_timestamp_seconds",
        "On a server: Unix time of the last backup of the mesh that succeeded; 0 if the history has none";
    MISSING_SERVICES: Gauge = "outrigger_missing_services",
        "Services that the application calls by name, and of which the mesh knows no instance, not even a stopped one";
    DNS_LOOKUPS: Counter = "outrigger_dns_lookups_total", "DNS lookups of service names, by result.";
    ADMIN_REQUESTS: Counter = "outrigger_admin_requests_total",
        "Requests to the admin API, by result. unauthenticated: token missing or wrong; refused: rejected \
         for another reason; failed: error in the sidecar, including failed health checks";
}

text_enum! {
    /// Trigger of a configuration load.
    pub enum ReloadTrigger {
        /// The process started.
        Start = "start",
        /// The file changed.
        File = "file",
        /// SIGHUP.
        Signal = "signal",
        /// The admin API.
        Api = "api",
        /// The shared configuration changed.
        Store = "store",
    }
}

text_enum! {
    /// Result of a configuration load.
    pub enum ReloadOutcome {
        /// The new configuration is active.
        Success = "success",
        /// The configuration did not change.
        Unchanged = "unchanged",
        /// The configuration is invalid; the old one stays active.
        Failure = "failure",
    }
}

/// Metrics of configuration loads.
#[derive(Clone, Debug)]
pub struct ConfigMetrics {
    registry: Arc<Registry>,
    publish: Arc<HotHistogram>,
}

/// The active configuration. Not a gauge of the recorder, because the series of the previous configuration must
/// disappear immediately: with two series, the sidecars of a mesh would seem to disagree.
#[derive(Clone, Debug)]
pub(super) struct RunningConfig {
    hash: Arc<str>,
    service: Arc<str>,
}

impl RunningConfig {
    pub(super) fn render(&self, out: &mut String) {
        exposition::header(out, &family::CONFIG_INFO);
        let labels = [("hash", &*self.hash), ("service", &*self.service)];
        exposition::sample(out, family::CONFIG_INFO.name, labels, 1);
    }
}

impl ConfigMetrics {
    /// Returns a handle; all handles share the same series.
    pub fn resolve(registry: &Arc<Registry>) -> Self {
        let publish = registry.histogram(&family::SNAPSHOT_PUBLISH, &[]);
        Self { registry: Arc::clone(registry), publish }
    }

    /// Counts a configuration load that ended at `at`.
    pub fn record_reload(&self, trigger: ReloadTrigger, outcome: ReloadOutcome, at: SystemTime) {
        self.count(trigger, outcome);
        let succeeded = outcome != ReloadOutcome::Failure;
        self.registry.gauge(&family::RELOAD_SUCCESSFUL, &[]).set(f64::from(u8::from(succeeded)));
        if outcome == ReloadOutcome::Success {
            let unix = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            self.registry.gauge(&family::RELOAD_TIMESTAMP, &[]).set(unix.as_secs_f64());
        }
    }

    /// Counts an update of the shared configuration. The result of the last file load does not change.
    pub fn record_shared_update(&self, outcome: ReloadOutcome) {
        self.count(ReloadTrigger::Store, outcome);
    }

    fn count(&self, trigger: ReloadTrigger, outcome: ReloadOutcome) {
        let labels = [("result", outcome.as_str()), ("trigger", trigger.as_str())];
        self.registry.counter(&family::RELOADS, &labels).increment(1);
    }

    /// Sets the active configuration. `service` is the name of the local service.
    pub fn set_active_config(&self, hash: &str, service: &str) {
        let config = RunningConfig { hash: Arc::from(hash), service: Arc::from(service) };
        self.registry.lock().config = Some(config);
    }

    /// Records the time from the detection of a change until the data plane uses it.
    pub fn record_publish(&self, duration: Duration) {
        self.publish.observe(duration);
    }
}

/// Metrics of the shared configuration.
#[derive(Clone, Debug)]
pub struct SharedMetrics(Arc<Registry>);

impl SharedMetrics {
    /// Returns a handle; all handles share the same series.
    pub fn resolve(registry: &Arc<Registry>) -> Self {
        Self(Arc::clone(registry))
    }

    /// Sets the maximum age of this sidecar's copy.
    pub fn set_staleness(&self, age: Duration) {
        self.0.gauge(&STALENESS, &[]).set(age.as_secs_f64());
    }

    /// Sets the number of records that are applied, that concern other services, and that are invalid.
    pub fn set_records(&self, applied: usize, elsewhere: usize, quarantined: usize) {
        for (state, count) in [("applied", applied), ("elsewhere", elsewhere), ("quarantined", quarantined)] {
            self.0.gauge(&SHARED_RECORDS, &[("state", state)]).set(count as f64);
        }
    }
}

/// Gauges of all conditions.
#[derive(Clone, Debug)]
pub struct ConditionMetrics(Arc<Registry>);

impl ConditionMetrics {
    /// Returns a handle; all handles share the same series.
    pub fn resolve(registry: &Arc<Registry>) -> Self {
        Self(Arc::clone(registry))
    }

    /// Sets the number of objects with `condition`, which has this severity; 0 if there are none.
    pub fn set_count(&self, condition: &'static str, severity: &'static str, count: usize) {
        self.0.gauge(&CONDITION, &[("condition", condition), ("severity", severity)]).set(count as f64);
    }

    /// Sets the first `end`, in seconds since 1970, among the things of this `kind` that have a warning.
    pub fn set_expiring(&self, kind: &'static str, end: Option<u64>) {
        self.0.gauge(&EXPIRING, &[("kind", kind)]).set(end.unwrap_or(0) as f64);
    }

    /// Sets the time of the last backup that succeeded, in seconds since 1970.
    pub fn set_last_backup(&self, at: Option<u64>) {
        self.0.gauge(&LAST_BACKUP, &[]).set(at.unwrap_or(0) as f64);
    }

    /// Sets the number of called services that the mesh does not know.
    pub fn set_missing_services(&self, count: usize) {
        self.0.gauge(&MISSING_SERVICES, &[]).set(count as f64);
    }
}

text_enum! {
    /// Result of a lookup.
    pub enum DnsResult {
        /// Addresses were found.
        Ok = "ok",
        /// The name does not exist (NXDOMAIN).
        NoSuchName = "no_such_name",
        /// The name has no address records.
        NoRecords = "no_records",
        /// No server responded in time.
        Timeout = "timeout",
        /// No server is reachable.
        Unreachable = "unreachable",
        /// A server reported a failure.
        ServerFailure = "server_failure",
        /// No query was sent: the name is invalid, or the system's resolver configuration is unusable.
        NotAsked = "not_asked",
    }
}

/// Lookups for one service.
#[derive(Debug)]
pub struct DnsMetrics([Counter; DnsResult::ALL.len()]);

impl DnsMetrics {
    /// Returns a handle for this service; all handles share the same series.
    pub fn resolve(registry: &Arc<Registry>, service: &str) -> Self {
        let results = DnsResult::ALL.map(DnsResult::as_str);
        Self(registry.counters(&DNS_LOOKUPS, &[("service", service)], "result", results))
    }

    /// Counts a lookup.
    pub fn record_lookup(&self, result: DnsResult) {
        self.0[result as usize].increment(1);
    }
}

text_enum! {
    /// Result of a request, as in the metric label `result` and the audit log.
    pub enum AdminResult {
        /// Successful.
        Ok = "ok",
        /// The required token is missing or wrong.
        Unauthenticated = "unauthenticated",
        /// Rejected for another reason.
        Refused = "refused",
        /// The sidecar failed to process it.
        Failed = "failed",
    }
}

/// Requests to the admin API.
#[derive(Debug)]
pub struct AdminMetrics([Counter; AdminResult::ALL.len()]);

impl AdminMetrics {
    /// Returns the shared handle.
    pub fn resolve(registry: &Registry) -> Self {
        Self(registry.counters(&ADMIN_REQUESTS, &[], "result", AdminResult::ALL.map(AdminResult::as_str)))
    }

    /// Counts a request.
    pub fn record_request(&self, result: AdminResult) {
        self.0[result as usize].increment(1);
    }
}
