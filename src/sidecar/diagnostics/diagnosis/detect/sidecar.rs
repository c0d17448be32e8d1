//! Detects the problems of the process, its machine and its certificates.

use std::time::Duration;

use crate::diagnosis::{
    catalogue::{Kind::*, Severity},
    finding::{Fact, Findings},
    observations::CaptureGap,
};
use outrigger_config::ALL_SERVICES;
use outrigger_identity::Expiring;

pub(super) fn detect(found: &mut Findings<'_>) {
    start_and_stop(found);
    process(found);
    certificates(found);
    expiries(found);
    hosts(found);
}

fn start_and_stop(found: &mut Findings<'_>) {
    let seen = found.seen;
    let process = &seen.process;
    let uptime = seen.age(process.started);
    let starts_with_application = process.is_pod || process.awaits_application;
    let is_young = uptime < if starts_with_application { APPLICATION_SECONDS } else { START_SECONDS };
    found.add_quote(Starting, process.awaited.as_deref());
    found.add_if(RulesAwaited, process.awaits_rules);
    found.add_if(JustStarted, uptime < START_SECONDS && process.awaited.is_some());
    let is_awaited = seen.application.as_ref().is_some_and(|application| application.has_never_worked);
    found.add_if(ApplicationAwaited, is_young && is_awaited);
    found.add_if(OutOfService, process.is_stopping || process.drained_since.is_some());
    if let Some(since) = process.drained_since {
        // The hook of a pod drains it before its containers stop.
        let is_ending = process.is_stopping || (process.is_pod && seen.age(since) < APPLICATION_SECONDS);
        found.add(if is_ending { Stopping } else { Drained }, Fact::None).since = Some(since);
    }
}

fn process(found: &mut Findings<'_>) {
    let process = &found.seen.process;
    found.add_if(Overloaded, process.is_overloaded);
    found.add_if(DescriptorsLow, process.lacks_descriptors);
    found.add_if(ListenerFull, process.has_full_listener);
    found.add_errors(ConfigurationRefused, &process.refused_configuration);
    found.add_errors(FilesUnsaved, &process.unsaved_files);
    found.add_errors(SharedLeftOut, &process.rejected_entries);
    found.add_errors(SharedFaulty, &process.faulty_entries);
    found.add_errors(SpanExportFailing, &process.span_export);
    found.add_names(RestartAwaited, &process.pending_restart);
    found.add_quote(RestartDue, process.restart_due.as_deref());
    found.add_names(KubernetesFailing, &process.kubernetes_errors);
    found.add_names(PodsOutsideMesh, &process.pods_outside);
    found.add_quote(ServersCrowded, process.crowded_servers.as_deref());
    found.add_quote(ServicesBypassed, process.bypassed_service.as_deref());
    for disk in process.disks.iter().filter(|disk| disk.free < (disk.size / 20).min(1 << 30)) {
        let is_full = disk.free < (disk.size / 100).min(16 << 20);
        let finding = found.add(if is_full { DiskFull } else { DiskLow }, Fact::Disk(disk));
        finding.subject(&disk.directory);
        if disk.has_only_logs {
            finding.concerns = &[];
        }
    }
}

fn certificates(found: &mut Findings<'_>) {
    let now = found.seen.at;
    let own = &found.seen.certificates;
    if found.seen.mesh.is_shut_out {
        found.add(CertificateRevoked, Fact::ShutOut);
    } else if let Some((_, end)) =
        own.validity.filter(|(_, end)| own.is_refused && !own.is_revoked && *end < now)
    {
        found.add(CertificateInvalid, Fact::Lapsed(end));
    } else {
        let kind = if own.is_revoked { CertificateRevoked } else { CertificateInvalid };
        found.add_quote(kind, own.invalid.as_deref());
    }
    found.add_if(CertificateUntrusted, own.is_untrusted);
    found.add_if(RootExposed, own.has_exposed_root);
    found.add_errors(CertificateRenewalFailed, &own.renewal);
    found.add_errors(TokenKeysMissing, &own.missing_token_keys);
    found.add_errors(TokenKeysStale, &own.stale_token_keys);
    for error in &own.unusable_files {
        found.add(CertificateRenewalFailed, Fact::UnusableFiles(&error.text)).subject(&error.subject);
    }
    if let Some((_, end)) = own.validity.filter(|(_, end)| now < *end && own.lacks_authority) {
        found.add(CertificateNotRenewed, Fact::EndsAt(end));
    }
}

pub(super) fn expiries(found: &mut Findings<'_>) {
    let now = found.seen.at;
    let own = &found.seen.certificates;
    if let Some((start, end)) = own.validity.filter(|(_, end)| now < *end)
        && end - now <= Expiring::Identity.notice(Duration::from_secs(end.saturating_sub(start))).as_secs()
    {
        found.add(CertificateExpiring, Fact::EndsAt(end));
    }
    for other in own.others.iter().filter(|other| now >= other.warn_from) {
        let kind = match other.kind() {
            Expiring::Invitation => InvitationExpiring,
            Expiring::AbsentMachine => MemberExpiring,
            Expiring::Operator => OperatorExpiring,
            // Sidecars go on using these.
            Expiring::Root | Expiring::RevocationList => CertificateExpiring,
            Expiring::Identity | Expiring::Certificate | Expiring::Intermediate => match other.key {
                _ if now < other.ends => CertificateExpiring,
                Some(_) => CertificateFileExpired,
                // The sidecar's own certificate is invalid then.
                None => continue,
            },
        };
        let finding = found.add(kind, Fact::Expiry(other));
        match kind {
            InvitationExpiring | OperatorExpiring => finding.subject(&other.subject),
            MemberExpiring => finding.subject(&other.subject).about(&other.subject, &other.service),
            _ => finding
                .subject(format!("{} {}", other.key.as_deref().unwrap_or("mtls"), other.subject).trim_end()),
        };
    }
}

fn hosts(found: &mut Findings<'_>) {
    let Some(hosts) = &found.seen.hosts else { return };
    if !hosts.is_captured {
        let finding = found.add(HostsUnchecked, Fact::None);
        if hosts.policy.as_deref() == Some(ALL_SERVICES) {
            finding.severity = Severity::Note;
        }
    }
    if hosts.is_pending {
        found.add(HostsUnchecked, Fact::Capture(CaptureGap::Hosts));
    }
    let kind = if hosts.is_enforced { HostsDenied } else { HostsAudited };
    if !hosts.unlisted.is_empty() {
        found.add(kind, Fact::UnlistedHosts(hosts)).subject("not listed");
    }
    if !hosts.unresolved.is_empty() {
        found.add(kind, Fact::UnresolvedHosts(hosts)).subject("wrong address");
    }
}

/// A normal start joins the mesh, reads the rules and tells the callers within this time.
const START_SECONDS: u64 = 10;
/// The same for an application that starts or stops together with its sidecar.
const APPLICATION_SECONDS: u64 = 120;
