//! Reads the parts of the running sidecar into [`Observations`]. Judges nothing.

mod access;
mod calls;
mod mesh;

use std::{
    cell::OnceCell,
    sync::Arc,
    time::{Duration, SystemTime},
};

use serde_json::json;

use super::{Conditions, History, Parts};
use crate::{
    diagnosis::observations::*,
    status::{
        connections::{RECENT, summarise},
        endpoint_state::{unix, wall_time},
        node_names::NodeNames,
        ports::PortChecks,
    },
};
use outrigger_api::{mesh::MemberStatus, rfc3339, sidecar::ConnectionCounts};
use outrigger_authority::validity_period;
use outrigger_certificates::identity::Invalidity;
use outrigger_identity::{ChainRole, IdentitySource, Validity, ca::Stamp, jwt::Verifier};
use outrigger_journal::ConnectionRow;
use outrigger_membership::MembershipView;
use outrigger_net::capture::report::Report;
use outrigger_process::{
    records::{RecordState, SharedRecord},
    state::Running,
};
use outrigger_rt::{Phase, clock};
use outrigger_snapshot::MeshSnapshot;
use outrigger_store::StoreMode;
use outrigger_types::Mono;

/// The sidecar at one moment.
pub(super) struct Collector<'a> {
    parts: &'a Parts,
    ports: Option<&'a PortChecks>,
    history: &'a History,
    backups: outrigger_store::backups::Backups,
    running: Running,
    snapshot: Arc<MeshSnapshot>,
    view: Arc<MembershipView>,
    connections: Vec<ConnectionRow>,
    /// Built only if an endpoint must be named.
    node_names: OnceCell<NodeNames>,
    now: Mono,
}

impl<'a> Collector<'a> {
    pub(super) fn new(conditions: &'a Conditions, history: &'a History) -> Self {
        let parts = &*conditions.parts;
        let now = clock::now();
        Self {
            parts,
            ports: conditions.ports.as_deref(),
            history,
            backups: conditions.backups.borrow().clone(),
            running: parts.state.running(),
            snapshot: parts.cell.load(),
            view: parts.view(),
            connections: parts.state.journal.connections(RECENT, now),
            node_names: OnceCell::new(),
            now,
        }
    }

    pub(super) fn observations(&self) -> Observations {
        let Parts { state, identity, store, .. } = self.parts;
        let service = &self.running.bundle.directory.local.name;
        let certificates = self.certificates();
        let invalid = certificates.invalid.as_ref().map(|_| "certificate_invalid");
        let store_status = store.as_ref().and_then(outrigger_store::Store::status);
        let mut failures: Vec<_> = self.history.failures.all().cloned().collect();
        // The names of rules in the file are only for the operator.
        failures.iter_mut().filter(|group| group.status != 429).for_each(|group| group.rule.clear());
        let (held, rejected_clients) = (self.history.active.iter(), self.rejected_clients());
        Observations {
            at: unix(clock::wall()),
            store: self.store(store_status.as_ref()),
            backups: self.backups(),
            member: MemberStatus {
                node: self.running.bundle.node().to_string(),
                service: service.to_string(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                app_version: self.running.bundle.directory.local.tags.version().map(str::to_owned),
                state: state.not_ready_reason().or(invalid).unwrap_or("ready").to_owned(),
                config_hash: self.running.hash.clone(),
                shared_revision: self.running.shared.revision.0,
                store_role: store_status.and_then(|status| json!(status.role).as_str().map(str::to_owned)),
                certificate_expires_at: identity
                    .as_ref()
                    .map(|own| rfc3339(own.mesh.material().leaf.valid_until)),
            },
            address: None,
            process: self.process(),
            application: self.application(),
            certificates,
            mesh: self.mesh(),
            calls: self.calls(),
            failures,
            connections: summarise(&self.connections, service).into_iter().take(MAX_ITEMS).collect(),
            denied_callers: self.denied_callers(),
            rejected_members: self.members_among(&rejected_clients),
            rejected_clients,
            hosts: self.hosts(),
            changes: self.running.changes.to_vec(),
            held: held
                .map(|((kind, subject), (since, _))| (kind.entry().name.into(), subject.clone(), *since))
                .collect(),
            unreadable_entries: Vec::new(),
            reported: Vec::new(),
        }
    }

    fn process(&self) -> Process {
        let running = &self.running;
        let state = &self.parts.state;
        let records = &running.shared.records;
        let rejected = records.iter().filter_map(|entry| match &entry.state {
            RecordState::Quarantined { reason, .. } => Some(error(&entry.record.key(), reason, None)),
            RecordState::Applied | RecordState::Elsewhere => None,
        });
        let faulty = records.iter().filter_map(|entry| {
            let fault = entry
                .fault
                .as_deref()
                .or_else(|| denies_only_open_ports(running, entry).then_some(OPEN_PORTS))?;
            Some(error(&entry.record.key(), fault, None))
        });
        let refused =
            running.last_reload.as_ref().and_then(|last| Some((last.at, first_lines(last.error.as_ref()?))));
        let span_export = self.parts.span_export.borrow();
        Process {
            started: unix(wall_time(state.started_mono)),
            is_pod: running.bundle.directory.namespace().is_some(),
            inbound_port: running.inbound.map(|address| address.port()),
            outbound_port: running.outbound.map(|address| address.port()),
            awaited: running.awaited.clone(),
            awaits_application: running.awaits_application,
            awaits_rules: !state.opening.is_open(),
            drained_since: running.draining_since.map(|since| unix(wall_time(since))),
            is_stopping: state.drain.phase() > Phase::Running,
            is_overloaded: running.overloaded,
            lacks_descriptors: running.lacks_descriptors,
            has_full_listener: running.has_full_listener,
            capture_gap: self.history.capture_gap,
            // Without the rules, an earlier test says nothing.
            capture_faults: (self.history.tested.report.iter())
                .filter(|_| self.history.capture_gap != Some(CaptureGap::AllRules))
                .flat_map(Report::faults)
                .collect(),
            missed_rule: running.capture.missed_rule.clone(),
            silent_application: self.history.tested.silent_application(),
            tracked_connections: self.history.tracked_connections,
            container_stopped_at: running.capture.container_stopped_at,
            exposed_at: self.history.exposed_at,
            disks: self.history.disks.clone(),
            unsaved_files: unsaved_files(),
            refused_configuration: running
                .unreadable
                .clone()
                .or(refused)
                .map(|(at, text)| error("", &text, Some(at))),
            pending_restart: running.pending_restart.clone(),
            restart_due: super::restart::is_program_replaced().then(|| {
                ConnectionCounts::cut_by_restart(&summarise(
                    &self.connections,
                    &running.bundle.directory.local.name,
                ))
            }),
            rejected_entries: rejected.collect(),
            faulty_entries: faulty.collect(),
            entries: (records.len(), records.iter().map(|entry| entry.revision.0).max().unwrap_or(0)),
            kubernetes_errors: running.kubernetes_problems.clone(),
            pods_outside: running.pods_outside.clone(),
            crowded_servers: running.crowded_servers.clone(),
            bypassed_service: self.history.bypass.service.clone(),
            span_export: span_export.as_ref().map(|problem| error("", &problem.text, Some(problem.since))),
        }
    }

    fn certificates(&self) -> Certificates {
        let mut seen = Certificates::default();
        let other = |key: Option<&String>, validity: &Validity| Expiry {
            kind: Some(validity.role.kind()),
            key: key.cloned(),
            subject: validity.subject.clone(),
            role: validity.role.to_string(),
            is_root: validity.role == ChainRole::Root,
            warn_from: unix(validity.warn_from),
            ends: unix(validity.not_after),
            ..Expiry::default()
        };
        let now = Stamp::from(clock::wall());
        let due = self.running.deadlines.iter().filter(|deadline| deadline.warn_from <= now);
        seen.others.extend(due.map(|deadline| Expiry {
            kind: Some(deadline.kind),
            subject: deadline.name.clone(),
            service: deadline.service.clone(),
            // For release 0.5.
            role: deadline.kind.as_str().replace('_', " "),
            warn_from: deadline.warn_from.unix(),
            ends: deadline.ends.unix(),
            uses: deadline.uses,
            ..Expiry::default()
        }));
        seen.others.extend(self.running.issuer_roots.iter().map(|(key, root)| other(Some(key), root)));
        for files in self.running.certificate_files.iter() {
            seen.others.extend(files.validities.iter().map(|validity| other(Some(&files.key), validity)));
            seen.unusable_files.extend(files.problem.as_ref().map(|text| error(&files.key, text, None)));
        }
        for issuer in self.snapshot.inbound.jwt.as_deref().map(Verifier::issuers).unwrap_or_default() {
            let has_keys = !issuer.keys.load().is_empty();
            let list = if has_keys { &mut seen.stale_token_keys } else { &mut seen.missing_token_keys };
            list.extend(issuer.keys.last_error().map(|text| error(&issuer.params.issuer, &text, None)));
        }
        let Some(identity) = &self.parts.identity else { return seen };
        let material = identity.mesh.material();
        let (start, lifetime) = validity_period(&material.leaf.info);
        seen.others.extend(material.issuers.iter().map(|validity| other(None, validity)));
        let builtin = match self.running.bundle.identity.as_ref().map(|identity| &identity.source) {
            Some(IdentitySource::Builtin(builtin)) => Some(builtin),
            Some(IdentitySource::Files(_) | IdentitySource::Agent(_)) | None => None,
        };
        // With the built-in authority, the record of trust brings the revocations.
        if builtin.is_none() {
            let key = "mtls.ca".to_owned();
            seen.others.extend(material.lists().iter().map(|validity| other(Some(&key), validity)));
        }
        let hosted = builtin.filter(|builtin| builtin.authority.is_some());
        Certificates {
            is_refused: identity.problem.is_refused(),
            renew_after_expiry: hosted.map(|builtin| builtin.renew_after_expiry.as_secs()),
            validity: Some((unix(start), unix(start + lifetime))),
            invalid: identity.invalid_reason(clock::wall()),
            is_revoked: identity.invalidity(clock::wall()) == Some(Invalidity::Revoked),
            is_untrusted: self.history.is_untrusted,
            lacks_authority: identity.problem.blocks_renewal(),
            // Only a server can rotate it.
            has_exposed_root: self.running.bundle.authority_address().is_some()
                && identity.trust.as_ref().is_some_and(|trust| trust.held().record().has_exposed_root()),
            renewal: identity.problem.last().map(|(since, text)| error("", &text, Some(since))),
            ..seen
        }
    }

    fn backups(&self) -> Option<Backups> {
        let params = self.running.bundle.store.as_ref().filter(|store| store.mode == StoreMode::Server)?;
        let seconds = |ms: u64| ms / 1000;
        let failure = self.backups.failure.as_ref().map(|(at_ms, reason)| Error {
            subject: String::new(),
            text: reason.clone(),
            since: Some(seconds(*at_ms)),
        });

        Some(Backups {
            interval_seconds: params.backup_interval?.as_secs(),
            saved: self.backups.saved_ms.map(seconds),
            restored: self.backups.restored_ms.map(seconds),
            failure,
        })
    }

    fn is_within(&self, time: Mono, age: Duration) -> bool {
        self.now.since(time) < age
    }
}

fn error(subject: &str, text: &str, since: Option<SystemTime>) -> Error {
    Error { subject: subject.to_owned(), text: text.to_owned(), since: since.map(unix) }
}

fn unsaved_files() -> Vec<Error> {
    let failures = outrigger_rt::unsaved::failures().into_iter();
    failures.map(|file| error(&file.path.display().to_string(), &file.error, Some(file.since))).collect()
}

fn first_lines(error: &str) -> String {
    const MAX_LINES: usize = 12;
    let mut lines: Vec<&str> = error.trim_end().lines().take(MAX_LINES + 1).collect();
    if lines.len() > MAX_LINES {
        lines[MAX_LINES] = "... and more; run `outrigger check` for all errors";
    }
    lines.join("\n")
}

/// Most rows about connections, and most denied callers.
const MAX_ITEMS: usize = 50;

/// Whether `entry` is a rule for this service alone, and denies only at ports that rules do not protect here.
fn denies_only_open_ports(running: &Running, entry: &SharedRecord) -> bool {
    let record = &entry.record;
    record.denies()
        && record.sole_destination().is_some()
        && running.bundle.denies_in_vain(&record.name) == Some(true)
}

const OPEN_PORTS: &str =
    "it denies nothing, because its ports stay open; name the port of the application, or turn on capture";
