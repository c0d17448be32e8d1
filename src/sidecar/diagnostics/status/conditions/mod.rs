//! Watches the running sidecar: takes the measurements that need time or memory, and writes the conditions that `diagnosis` finds
//! to the log and the metric `outrigger_condition`. `collect` makes the observations.

mod addresses;
mod application;
mod backlog;
mod backups;
mod bypass;
mod capture;
mod collect;
mod disk;
mod failures;
mod mirrored;
mod recent_calls;
mod restart;
mod same_user;
mod streak;
mod trend;
mod trouble;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use self::{
    addresses::Addresses,
    bypass::Bypass,
    capture::{CaptureTests, Tested},
    collect::Collector,
    failures::FailureGroups,
    mirrored::Mirrored,
    recent_calls::RecentCalls,
    trend::Trends,
    trouble::Troubles,
};
use crate::{
    diagnosis::{
        self, Held,
        catalogue::{Kind, Record, Severity},
        observations::{Call, CaptureGap, Disk, Observations, Time},
    },
    span_export::collector::ExportProblem,
    status::ports::PortChecks,
};
use outrigger_api::sidecar::{CaptureStatus, ConditionName, ConnectionCounts, ServiceCalls};
use outrigger_certificates::identity::Identity;
use outrigger_directory::FailedLookups;
use outrigger_identity::{CertificateStatus, Expiring, Material};
use outrigger_journal::ConnectionRow;
use outrigger_membership::{self as membership};
use outrigger_net::{
    self as net, Link, LinkMonitor, SockDiag, SourceProblem, SynGate, capture::report::OutboundFate,
};
use outrigger_process::state::{InboundCapture, Process, ProcessState, Running};
use outrigger_rt::{Phase, clock, run_blocking};
use outrigger_snapshot::SnapshotCell;
use outrigger_store::{Replicated as _, Store, backups::Backups};
use outrigger_telemetry::metrics::ConditionMetrics;
use outrigger_types::{Direction, Mono};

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
    /// The members; none without a mesh.
    pub(crate) fn view(&self) -> Arc<membership::MembershipView> {
        self.membership.as_ref().map(membership::Handle::view).unwrap_or_default()
    }

    /// Whether the certificate authority or the store does not respond.
    fn lacks_servers(&self) -> bool {
        let silence = self.store.as_ref().map(|store| store.progress().since_contact);
        self.identity.as_ref().is_some_and(|own| own.problem.blocks_renewal())
            || silence.is_some_and(|silence| silence.is_none_or(|silence| silence >= STORE_SILENCE))
    }
}

/// Checks the sidecar once a second.
pub struct Conditions {
    parts: Arc<Parts>,
    metrics: ConditionMetrics,
    /// `None` without a mesh.
    pub(crate) ports: Option<Arc<PortChecks>>,
    capture: Arc<CaptureTests>,
    backups: tokio::sync::watch::Receiver<Backups>,
    history: Mutex<History>,
}

/// The results of the last check.
#[derive(Default)]
struct History {
    /// Why the application refuses connections; `None` if nothing indicates that.
    application_error: Option<String>,
    /// Whether the sidecar was in service when it looked. A drain ends only when the application listens again.
    was_in_service: bool,
    has_application_worked: bool,
    capture_gap: Option<CaptureGap>,
    tested: Arc<Tested>,
    tracked_connections: Option<(u64, u64)>,
    exposed_at: Option<SocketAddr>,
    /// When to look for that again.
    exposure_due: Mono,
    disks: Vec<Disk>,
    links: Vec<Link>,
    trends: Trends,
    addresses: Addresses,
    bypass: Bypass,
    troubles: Troubles,
    mirrored: Mirrored,
    recent_calls: RecentCalls,
    failures: FailureGroups,
    /// The last check at which the store knew the age of its state, and that age. It forgets it when its role changes.
    store_contact: Option<(Mono, Duration)>,
    is_untrusted: bool,
    /// The certificate and roots of that verdict, and when they are verified again.
    verified: (Weak<Material>, Mono),
    /// The value of the metric for each kind.
    counts: BTreeMap<Kind, usize>,
    first_ends: [Option<Time>; Expiring::ALL.len()],
    /// By kind and subject: when each condition began, and the number of checks that have counted it.
    active: BTreeMap<(Kind, String), (Time, u32)>,
}

impl Conditions {
    /// Starts the checks.
    pub fn start(parts: Arc<Parts>, process: &mut Process) -> Arc<Self> {
        let metrics = ConditionMetrics::resolve(&process.registry);
        let ports = parts.membership.clone().map(|mesh| {
            let own = Arc::clone(&parts);
            PortChecks::start(mesh, Arc::clone(&parts.cell), move || own.lacks_servers(), process)
        });
        let capture = CaptureTests::start(&parts, process);
        let backups = backups::follow(&parts, process);
        let conditions =
            Arc::new(Self { parts, metrics, ports, capture, backups, history: Mutex::default() });
        process.spawn_until(Phase::Draining, "conditions", Arc::clone(&conditions).run());
        conditions
    }

    /// What this sidecar sees now.
    pub(crate) fn observe(&self) -> Observations {
        let history = &mut *self.lock();
        history.failures.update(&self.parts.state.journal, &history.trends, clock::now());
        Collector::new(self, history).observations()
    }

    /// The services that [`Self::observe`] leaves out, because they have neither calls nor problems.
    pub(crate) fn idle_services(&self) -> Vec<Call> {
        Collector::new(self, &self.lock()).idle_services()
    }

    /// The table of services in the status.
    pub(crate) fn calls(&self, connections: &[ConnectionCounts]) -> Vec<ServiceCalls> {
        Collector::new(self, &self.lock()).table(connections)
    }

    /// What test connections have shown; `None` without capture.
    pub(crate) fn capture(&self) -> Option<CaptureStatus> {
        let history = self.lock();
        let is_captured = self.parts.state.running().bundle.listeners.transparent;
        let are_rules_gone = history.capture_gap == Some(CaptureGap::AllRules);
        is_captured.then(|| history.tested.status(are_rules_gone, capture::is_pod(&self.parts)))
    }

    /// Names of the conditions, for clients without a token.
    pub(crate) fn names(&self) -> Vec<ConditionName> {
        let all = diagnosis::conditions(&self.observe()).into_iter().map(|held| held.document);
        all.map(|full| ConditionName { name: full.name, severity: full.severity, since: full.since })
            .collect()
    }

    async fn run(self: Arc<Self>) {
        let kernel = SockDiag::new().ok();
        let mut disks = disk::DiskMonitor::default();
        let mut links = self.parts.membership.as_ref().map(|_| LinkMonitor::default());
        loop {
            let was_in_service = !self.parts.state.is_draining();
            let application_error = match self.parts.state.running().inbound {
                Some(_) => {
                    application::refusal_reason(kernel.as_ref(), &self.parts.cell.load().inbound).await
                }
                None => None,
            };
            let tested = self.capture.latest();
            let capture_gap = self.capture_gap(&tested).await;
            let inbound_capture = self.inbound_capture(capture_gap, &tested);
            self.parts.state.update(|running| {
                running.inbound_capture = inbound_capture;
                running.is_user_shared = capture_gap == Some(CaptureGap::SameUser);
            });
            let spaces = disks.poll_measurement(&self.parts.state.running().bundle).await;
            run_blocking(|| {
                let links = links.as_mut().map(|links| links.sample(clock::now()));
                let mut history = self.lock();
                history.application_error = application_error;
                history.was_in_service = was_in_service;
                (history.capture_gap, history.tested) = (capture_gap, tested);
                self.look_at_machine(&mut history);
                history.links = links.unwrap_or_default();
                if let Some(spaces) = spaces {
                    history.disks = spaces;
                }
                self.measure(&mut history);
                let collector = Collector::new(&self, &history);
                let seen = collector.observations();
                self.metrics.set_missing_services(collector.missing_services().len());
                drop(collector);
                self.record_ends(&mut history, &seen);
                history.has_application_worked |= seen.process.awaited.is_none()
                    && seen.application.as_ref().is_some_and(|own| !own.has_never_worked);
                self.record(&mut history, diagnosis::conditions(&seen));
            });
            clock::next_tick(CHECK_INTERVAL).await;
        }
    }

    fn look_at_machine(&self, history: &mut History) {
        let (bundle, now) = (self.parts.state.running().bundle, clock::now());
        history.tracked_connections =
            bundle.listeners.transparent.then(capture::tracked_connections).flatten();
        if now >= history.exposure_due {
            let inbound = &self.parts.cell.load().inbound;
            let has_rules = bundle.listeners.mtls.is_strict()
                || !inbound.authz.may_allow_requests(None, inbound.port_for(None));
            let application =
                bundle.uncaptured_application().filter(|_| has_rules && !inbound.neighbours.is_captured);
            (history.exposed_at, history.exposure_due) =
                (application.and_then(net::exposed_at), now.after(EXPOSURE_INTERVAL));
        }
    }

    fn inbound_capture(&self, gap: Option<CaptureGap>, tested: &Tested) -> InboundCapture {
        if gap == Some(CaptureGap::AllRules) {
            return InboundCapture::Gone;
        }
        if tested.report.as_ref().is_some_and(|report| report.ipv6_escapes) {
            return InboundCapture::WithoutIpv6;
        }
        let reached = tested.reached_ports();
        if !reached.is_empty() {
            return InboundCapture::Leaking(reached);
        }
        if self.parts.cell.load().inbound.neighbours.is_captured {
            return InboundCapture::ByNeighbour;
        }
        InboundCapture::AsConfigured
    }

    async fn capture_gap(&self, tested: &Tested) -> Option<CaptureGap> {
        let Running { bundle, capture, .. } = self.parts.state.running();
        let listeners = &bundle.listeners;
        // Without tracking on loopback, names are not redirected although the rules are there.
        let mut calls = tested.report.iter().flat_map(|report| &report.outbound);
        if let Some(dns) = listeners.dns
            && !calls.any(|call| call.to.ip().is_loopback() && call.fate == OutboundFate::Untracked)
            && net::redirects_virtual_addresses(dns.port()).await == Some(false)
        {
            return Some(CaptureGap::AllRules);
        }
        if self.capture.is_user_shared.load(std::sync::atomic::Ordering::Relaxed) {
            return Some(CaptureGap::SameUser);
        }
        if capture.lacks_members_since.is_some_and(|since| clock::now().since(since) > CAPTURE_DELAY) {
            return Some(CaptureGap::Members);
        }
        if capture.holds_hosts_back && capture.missed_rule.is_none() {
            return Some(CaptureGap::Destinations);
        }
        if !listeners.preserve_source {
            return None;
        }
        match net::source_problem().await {
            Some(SourceProblem::Capability) => Some(CaptureGap::Capability),
            Some(SourceProblem::Rules) => Some(CaptureGap::SourceRules),
            // A pod needs no filters.
            Some(SourceProblem::Interface(_)) if bundle.directory.local.all_ports => None,
            Some(SourceProblem::Interface(index)) => Some(CaptureGap::Interface(index)),
            None => (listeners.outbound.is_some() && !SynGate::exists()).then_some(CaptureGap::Gate),
        }
    }

    fn measure(&self, history: &mut History) {
        let Parts { state, cell, membership, identity, store, .. } = &*self.parts;
        let snapshot = cell.load();
        let now = clock::now();
        // Before the trends, which must still say when a request was served before the new failures.
        history.failures.add_delays(&snapshot, now);
        history.failures.update(&state.journal, &history.trends, now);
        history.trends.update(&snapshot, now);
        let is_cut_off =
            history.active.get(&(Kind::MeshCutOff, String::new())).is_some_and(|(_, checks)| *checks > 0)
                && membership.as_ref().is_some_and(|mesh| mesh.view().hears_nobody);
        history.mirrored.update(&snapshot, now);
        history.troubles.update(&snapshot, is_cut_off, now);
        state.journal.sample_connections(now);
        let connections = state.journal.connections(CHECK_INTERVAL, now);
        let connected = connections.iter().filter(|row| row.is_active()).map(ConnectionRow::ends);
        let outbound = connected.filter(|ends| ends.direction == Direction::Outbound);
        let requests = state.journal.take_requests_by_address();
        if let Some(services) = snapshot.kubernetes.as_ref().filter(|all| all.node().is_some()) {
            let direct = outbound.clone().filter(|ends| services.named(ends.peer).is_none());
            let called = direct.filter_map(|ends| ends.endpoint.parse().ok());
            let called = requests.iter().map(|(address, _)| *address).chain(called);
            history.bypass.update(services, called, now, net::replacement_of);
        }
        history.addresses.update(requests, now);
        history.recent_calls.update(&snapshot, outbound.map(|ends| ends.peer), now);
        let called = snapshot.on_demand.iter().filter_map(|name| snapshot.cluster(name));
        let reached = called.filter(|cluster| !cluster.endpoints.is_empty());
        state.recent.missing.note_reached(reached.map(|cluster| &*cluster.params.name));
        if let Some(age) = store.as_ref().and_then(|store| store.progress().since_contact) {
            history.store_contact = Some((now, age));
        }
        if let Some(identity) = identity {
            let material = Arc::downgrade(&identity.mesh.material());
            if !material.ptr_eq(&history.verified.0) || now >= history.verified.1 {
                history.is_untrusted =
                    identity.mesh.verify_own(clock::wall()) == CertificateStatus::Untrusted;
                history.verified = (material, now.after(VERIFY_INTERVAL));
            }
        }
    }

    /// A kind gets its series with its first warning.
    fn record_ends(&self, history: &mut History, seen: &Observations) {
        let ends = diagnosis::first_ends(seen);
        let before = std::mem::replace(&mut history.first_ends, ends);
        for ((kind, end), before) in Expiring::ALL.into_iter().zip(ends).zip(before) {
            if end != before {
                self.metrics.set_expiring(kind.as_str(), end);
            }
        }
    }

    /// Logs what has begun and ended, and updates the metric.
    fn record(&self, history: &mut History, conditions: Vec<Held>) {
        let mut before = std::mem::take(&mut history.active);
        let mut counts = [0; Kind::ALL.len()];
        for Held { kind, severity, since, document, .. } in conditions {
            let key = (kind, document.subject.unwrap_or_default());
            // The metric has the severity of the catalogue, so milder cases stay out of it.
            let checks = match severity <= kind.entry().severity {
                true => before.remove(&key).map_or(1, |(_, checks)| checks.saturating_add(1)),
                false => 0,
            };
            history.active.insert(key, (since, checks));
            counts[kind as usize] += usize::from(checks >= DEBOUNCE_CHECKS);
            if checks == DEBOUNCE_CHECKS && kind.entry().record == Record::Logged {
                let [condition, remedy, text] = [&*document.name, &*document.remedy, &*document.text];
                match severity {
                    Severity::Error => tracing::error!(condition, remedy, "{text}"),
                    Severity::Warning => tracing::warn!(condition, remedy, "{text}"),
                    _ => tracing::info!(condition, remedy, "{text}"),
                }
            }
        }
        for ((kind, subject), (_, checks)) in before {
            if checks >= DEBOUNCE_CHECKS && kind.entry().record == Record::Logged {
                let subject = (!subject.is_empty()).then_some(subject);
                tracing::info!(condition = kind.entry().name, subject, "status condition resolved");
            }
        }
        for (kind, count) in Kind::ALL.iter().zip(counts) {
            let entry = kind.entry();
            if entry.record != Record::Unrecorded && history.counts.insert(*kind, count) != Some(count) {
                self.metrics.set_count(entry.name, entry.severity.min(Severity::Note).as_str(), count);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, History> {
        // Each field is replaced as a whole, so a panic elsewhere leaves a valid state.
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks that must find a condition before it is logged and counted in the metric. Many problems last only
/// for a moment, especially at the start.
const DEBOUNCE_CHECKS: u32 = 3;
/// `outrigger iptables watch` needs far less for a new member.
const CAPTURE_DELAY: Duration = Duration::from_secs(3);
/// Between two looks at where the application listens. Each lists the network interfaces.
const EXPOSURE_INTERVAL: Duration = Duration::from_secs(5);
/// Silence of the store after which the ports of its servers are tested. An election is shorter.
const STORE_SILENCE: Duration = Duration::from_secs(10);
/// For an unchanged certificate with unchanged roots. Verifying it is the most expensive check of an idle sidecar.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10);
