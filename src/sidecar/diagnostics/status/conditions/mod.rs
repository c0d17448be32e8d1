//! Conditions: problems with this sidecar, its application, the services that it calls, and the shared configuration.
//! Each condition is declared once, in `catalogue`. `outrigger status`, `/readyz?verbose`, the metric
//! `outrigger_condition` and the log report them from here.

mod addresses;
mod application;
pub mod calls;
mod catalogue;
mod disk;
mod recent_calls;
mod streak;
mod trend;
mod trouble;

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::{Duration, SystemTime},
};

use self::{
    addresses::Addresses, catalogue::ALL, disk::DiskSpace, recent_calls::RecentCalls, trend::Trends,
    trouble::Troubles,
};
use crate::{
    span_export::collector::ExportProblem,
    status::{connections::RECENT, node_names::NodeNames, ports::PortChecks},
};
use outrigger_api::{
    rfc3339,
    sidecar::{Answers, Condition, ConditionName},
};
use outrigger_certificates::identity::Identity;
use outrigger_directory::{FailedLookup, FailedLookups};
use outrigger_identity::Material;
use outrigger_journal::{ConnectionRow, Totals};
use outrigger_membership::{self as membership};
use outrigger_net::{self as net, SockDiag, SourceProblem};
use outrigger_process::state::{Process, ProcessState, Running};
use outrigger_rt::{Phase, clock, run_blocking};
use outrigger_snapshot::{Cluster, MeshSnapshot, SnapshotCell};
use outrigger_store::{Replicated as _, Store, StoreStatus};
use outrigger_telemetry::metrics::ConditionMetrics;
use outrigger_types::{Direction, Mono, text_enum};

/// Follows the name of a service in the subject of a condition about its connections, not its requests.
pub const TCP_SUBJECT: &str = " (TCP)";
/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks that must find a condition before it is logged and counted in the metric. Many problems last only
/// for a moment, especially at the start.
const DEBOUNCE_CHECKS: u32 = 3;
/// Silence of the store after which the ports of its servers are tested. An election is shorter.
const STORE_SILENCE: Duration = Duration::from_secs(10);
/// Most findings per condition that are listed. The rest is counted.
const MAX_FINDINGS: usize = 20;

text_enum! {
    /// Severity of a condition.
    #[derive(PartialOrd, Ord)]
    pub(super) enum Severity {
        /// Requests fail, or written data may be lost.
        Error = "error",
        /// A failure without impact so far, because others take over, or an imminent failure.
        Warning = "warning",
        /// For information; no request and no stored data is at risk.
        Note = "note",
    }
}

text_enum! {
    /// Questions that the status answers first.
    pub(super) enum Concern {
        /// Whether clients can reach the application.
        Inbound = "inbound",
        /// Whether the application can reach the configured services.
        Outbound = "outbound",
        /// Whether the state that the mesh shares can be read, written and kept.
        Shared = "shared",
    }
}

/// Declaration of a condition.
#[derive(Debug)]
pub(super) struct Kind {
    /// Name in alerts, logs and documentation.
    name: &'static str,
    severity: Severity,
    concerns: &'static [Concern],
    /// How to fix it.
    remedy: &'static str,
    /// Whether the code that detects it writes the log line, with more details.
    is_self_logged: bool,
    detector: Detector,
}

/// Returns the current findings of a condition.
#[derive(Debug)]
enum Detector {
    /// It can only hold once.
    Once(fn(&ConditionInput<'_>) -> Option<Finding>),
    /// It holds for each affected object.
    Each(fn(&ConditionInput<'_>) -> Vec<Finding>),
    /// It holds for an upstream service.
    Service(fn(&ConditionInput<'_>, &Cluster) -> Option<Finding>),
}

/// Everything that conditions are derived from, at one moment.
struct ConditionInput<'a> {
    parts: &'a Parts,
    history: &'a ConditionHistory,
    ports: Option<&'a PortChecks>,
    running: &'a Running,
    snapshot: &'a MeshSnapshot,
    now: Mono,
    wall: SystemTime,
    /// `None` if there is no store, or if it provides no status.
    store_status: Option<StoreStatus>,
    /// Names that cannot be resolved, by service.
    failed_lookups: BTreeMap<Arc<str>, FailedLookup>,
    /// The connections that are forwarded as bytes.
    connections: Vec<ConnectionRow>,
    /// Built only if an endpoint must be named.
    node_names: OnceCell<NodeNames>,
}

impl ConditionInput<'_> {
    /// The upstream services whose problems this sidecar reports.
    fn services(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.snapshot
            .clusters_in_use()
            .filter(|one| self.history.recent_calls.concerns(self.snapshot, one, self.now))
    }

    /// Whether others reject this sidecar for its own certificate. They then look as if they had failed.
    fn lacks_identity(&self) -> bool {
        self.parts.identity.as_ref().is_some_and(|own| own.invalid_reason(self.wall).is_some())
            || self.is_shut_out()
    }

    /// Whether the members turn this sidecar away as revoked. Its own lists may never learn of that.
    fn is_shut_out(&self) -> bool {
        self.parts.membership.as_ref().is_some_and(|members| members.view().is_shut_out)
    }
}

/// An object affected by a condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Finding {
    /// Its name; empty if the condition can only hold once.
    subject: String,
    /// Description of the problem, without a full stop.
    text: String,
    /// When it began, if known; otherwise the time of the first check that found it.
    since: Option<SystemTime>,
    /// Replaces the concerns of its condition.
    concerns: Option<&'static [Concern]>,
    /// Replaces the remedy of its condition.
    remedy: Option<String>,
}

/// A condition that holds.
#[derive(Clone, Debug)]
pub struct ActiveCondition {
    kind: &'static Kind,
    finding: Finding,
    since: SystemTime,
    /// Number of consecutive checks that found it.
    checks: u32,
}

impl ActiveCondition {
    fn remedy(&self) -> &str {
        self.finding.remedy.as_deref().unwrap_or(self.kind.remedy)
    }

    fn concerns(&self) -> &'static [Concern] {
        self.finding.concerns.unwrap_or(self.kind.concerns)
    }
}

/// All conditions that hold, with their details.
pub fn details(conditions: &[ActiveCondition]) -> Vec<Condition> {
    let items = conditions.iter().map(
        |one @ ActiveCondition { kind, finding: Finding { subject, text, .. }, since, .. }| Condition {
            name: kind.name.to_owned(),
            severity: kind.severity.as_str().to_owned(),
            concerns: one.concerns().iter().map(|concern| concern.as_str().to_owned()).collect(),
            subject: (!subject.is_empty()).then(|| subject.clone()),
            text: text.clone(),
            remedy: one.remedy().to_owned(),
            since: rfc3339(*since),
        },
    );
    items.collect()
}

/// Names of the conditions, for clients without a token.
pub fn names(conditions: &[ActiveCondition]) -> Vec<ConditionName> {
    let name = |one: &ActiveCondition| ConditionName {
        name: one.kind.name.to_owned(),
        severity: one.kind.severity.as_str().to_owned(),
        since: rfc3339(one.since),
    };
    conditions.iter().map(name).collect()
}

/// Answers each `Concern` with `yes`, `partly` or `no`. `shared` is null without a store.
pub fn answers(conditions: &[ActiveCondition], has_store: bool) -> Answers {
    let answer = |concern: Concern| {
        let relevant = conditions.iter().filter(|one| one.concerns().contains(&concern));
        let answer = match relevant.map(|one| one.kind.severity).min() {
            Some(Severity::Error) => "no",
            Some(Severity::Warning) => "partly",
            Some(Severity::Note) | None => "yes",
        };
        answer.to_owned()
    };
    Answers {
        inbound: answer(Concern::Inbound),
        outbound: answer(Concern::Outbound),
        shared: has_store.then(|| answer(Concern::Shared)),
    }
}

/// Parts of the process that are checked.
pub struct Parts {
    /// The state of the process.
    pub state: Arc<ProcessState>,
    /// The current snapshot.
    pub cell: SnapshotCell,
    /// The certificates; `None` without mTLS.
    pub identity: Option<Identity>,
    /// The mesh; `None` without one.
    pub membership: Option<membership::Handle>,
    /// The replicated store.
    pub store: Option<Store>,
    /// Names that DNS did not resolve.
    pub failed_lookups: FailedLookups,
    /// What is wrong with the export of spans.
    pub span_export: tokio::sync::watch::Receiver<Option<ExportProblem>>,
}

impl Parts {
    /// Whether the certificate authority or the store does not respond.
    fn lacks_servers(&self) -> bool {
        let silence = self.store.as_ref().map(|store| store.progress().since_contact);
        self.identity.as_ref().is_some_and(|own| own.problem.blocks_renewal())
            || silence.is_some_and(|silence| silence.is_none_or(|silence| silence >= STORE_SILENCE))
    }
}

/// Detects conditions.
pub struct Conditions {
    parts: Arc<Parts>,
    metrics: ConditionMetrics,
    /// `None` without a mesh.
    pub(crate) ports: Option<Arc<PortChecks>>,
    history: Mutex<ConditionHistory>,
}

/// Results of slow checks, and the history of conditions.
#[derive(Default)]
struct ConditionHistory {
    /// Why the application refuses connections; `None` if nothing indicates that.
    application_error: Option<String>,
    /// Why `listeners.preserve_source` does not work.
    source_problem: Option<SourceProblem>,
    /// Whether a sidecar that `--capture` has set up finds its firewall rules gone.
    lacks_redirection: bool,
    /// Free space on the disks that the sidecar writes to.
    disks: Vec<DiskSpace>,
    /// Recent failures and latencies of services.
    trends: Trends,
    addresses: Addresses,
    troubles: Troubles,
    recent_calls: RecentCalls,
    /// The certificate and roots that last fitted each other, and when.
    trusted: RefCell<Option<(Weak<Material>, SystemTime)>>,
    /// The metric of each condition in [`ALL`].
    counts: Vec<Option<usize>>,
    /// When each condition that holds began, and the number of consecutive checks that found it, by name and subject.
    active: BTreeMap<(&'static str, String), (SystemTime, u32)>,
}

impl Conditions {
    /// Starts the checks.
    pub fn start(parts: Arc<Parts>, process: &mut Process) -> Arc<Self> {
        let metrics = ConditionMetrics::resolve(&process.registry);
        let ports = parts.membership.clone().map(|mesh| {
            let own = Arc::clone(&parts);
            PortChecks::start(mesh, Arc::clone(&parts.cell), move || own.lacks_servers(), process)
        });
        let conditions = Arc::new(Self { parts, metrics, ports, history: Mutex::default() });
        process.spawn_until(Phase::Draining, "conditions", Arc::clone(&conditions).run());
        conditions
    }

    /// Checks once a second.
    async fn run(self: Arc<Self>) {
        let (kernel, mut disks) = (SockDiag::new().ok(), disk::DiskMonitor::default());
        loop {
            let snapshot = self.parts.cell.load();
            // Without an inbound listener, the application is not used.
            let application_error = match self.parts.state.running().inbound {
                Some(_) => application::refusal_reason(kernel.as_ref(), &snapshot.inbound).await,
                None => None,
            };
            drop(snapshot);
            let preserves_source = self.parts.state.running().bundle.listeners.preserve_source;
            let source_problem = if preserves_source { net::source_problem().await } else { None };
            let dns = self.parts.state.running().bundle.listeners.dns;
            let is_redirected = match dns {
                Some(dns) => net::redirects_virtual_addresses(dns.port()).await,
                None => None,
            };
            let spaces = disks.poll_measurement(&self.parts.state.running().bundle).await;
            {
                let mut history = self.lock();
                history.application_error = application_error;
                history.source_problem = source_problem;
                history.lacks_redirection = is_redirected == Some(false);
                if let Some(spaces) = spaces {
                    history.disks = spaces;
                }
            }
            run_blocking(|| self.report_changes());
            clock::next_tick(CHECK_INTERVAL).await;
        }
    }

    /// All conditions that hold now, sorted by severity.
    pub fn current(&self) -> Vec<ActiveCondition> {
        self.evaluate(&mut self.lock(), false)
    }

    /// Logs changes and updates the metrics.
    fn report_changes(&self) {
        let mut history = self.lock();
        history.trends.update(&self.parts.cell.load(), clock::now());
        history.addresses.update(self.parts.state.journal.take_requests_by_address(), clock::now());
        let is_cut_off = history.active.contains_key(&("mesh-cut-off", String::new()))
            && self.parts.membership.as_ref().is_some_and(|mesh| mesh.view().hears_nobody);
        history.troubles.update(&self.parts.cell.load(), is_cut_off, clock::now());
        self.parts.state.journal.sample_connections(clock::now());
        let connections = self.parts.state.journal.connections(CHECK_INTERVAL, clock::now());
        let connected = connections.iter().filter(|row| row.open > 0 || row.recent != Totals::default());
        let outbound =
            connected.map(ConnectionRow::ends).filter(|ends| ends.direction == Direction::Outbound);
        history.recent_calls.update(&self.parts.cell.load(), outbound.map(|ends| ends.peer), clock::now());
        let before = history.active.clone();
        let conditions = self.evaluate(&mut history, true);
        history.counts.resize(ALL.len(), None);
        for (kind, last) in ALL.iter().zip(&mut history.counts) {
            let confirmed =
                conditions.iter().filter(|one| one.kind.name == kind.name && one.checks >= DEBOUNCE_CHECKS);
            let count = confirmed.count();
            if last.replace(count) != Some(count) {
                self.metrics.set_count(kind.name, kind.severity.as_str(), count);
            }
        }
        for one in conditions.iter().filter(|one| !one.kind.is_self_logged) {
            if one.checks == DEBOUNCE_CHECKS {
                let (condition, remedy, text) = (one.kind.name, one.remedy(), &one.finding.text);
                match one.kind.severity {
                    Severity::Error => tracing::error!(condition, remedy, "{text}"),
                    Severity::Warning => tracing::warn!(condition, remedy, "{text}"),
                    Severity::Note => tracing::info!(condition, remedy, "{text}"),
                }
            }
        }
        for ((condition, subject), (_, checks)) in before {
            let is_resolved =
                checks >= DEBOUNCE_CHECKS && !history.active.contains_key(&(condition, subject.clone()));
            if is_resolved && ALL.iter().any(|kind| kind.name == condition && !kind.is_self_logged) {
                let subject = (!subject.is_empty()).then_some(subject);
                tracing::info!(condition, subject, "status condition resolved");
            }
        }
    }

    fn evaluate(&self, history: &mut ConditionHistory, is_check: bool) -> Vec<ActiveCondition> {
        let running = self.parts.state.running();
        let (snapshot, wall) = (self.parts.cell.load(), clock::wall());
        let input = ConditionInput {
            parts: &self.parts,
            history,
            ports: self.ports.as_deref(),
            running: &running,
            snapshot: &snapshot,
            now: clock::now(),
            wall,
            store_status: self.parts.store.as_ref().and_then(Store::status),
            failed_lookups: self.parts.failed_lookups.all(),
            connections: self.parts.state.journal.connections(RECENT, clock::now()),
            node_names: OnceCell::new(),
        };
        let mut conditions = Vec::new();
        let mut active = BTreeMap::new();
        for kind in &ALL {
            let mut findings = match kind.detector {
                Detector::Once(detect) => detect(&input).into_iter().collect(),
                Detector::Each(detect) => detect(&input),
                Detector::Service(detect) => {
                    input.services().filter_map(|cluster| detect(&input, cluster)).collect()
                }
            };
            if findings.len() > MAX_FINDINGS {
                let more = findings.len() - MAX_FINDINGS;
                findings.truncate(MAX_FINDINGS);
                let text = format!("and {more} more");
                findings.push(Finding {
                    subject: "others".to_owned(),
                    text,
                    since: None,
                    concerns: None,
                    remedy: None,
                });
            }
            for finding in findings {
                let key = (kind.name, finding.subject.clone());
                let (since, checks) = history.active.get(&key).copied().unwrap_or((wall, 0));
                let since = finding.since.unwrap_or(since);
                let checks = checks.saturating_add(u32::from(is_check));
                active.insert(key, (since, checks));
                conditions.push(ActiveCondition { kind, finding, since, checks });
            }
        }
        // A query changes nothing, so that the next check still detects the end of a condition.
        if is_check {
            history.active = active;
        }
        conditions.sort_by_key(|one| one.kind.severity);
        conditions
    }

    fn lock(&self) -> MutexGuard<'_, ConditionHistory> {
        // Each field is replaced as a whole, so a panic elsewhere leaves a valid state.
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
