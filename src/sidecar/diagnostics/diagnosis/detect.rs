//! Turns observations into findings. A detector looks at its own observations only; `explains` knows what follows from what.

mod backups;
mod calls;
mod capture;
mod mesh;
mod queue;
pub(super) mod settings;
mod sidecar;

pub(crate) use self::calls::{LARGE_PERCENT, MIN_FAILURES, is_many};
use super::{
    catalogue::{Concern, Kind, Severity},
    finding::{Fact, Finding, Findings, TCP_SUBJECT},
    observations::{Observations, Silence, Silent, Survey, harmed},
};
use outrigger_api::mesh::MemberStatus;
use outrigger_identity::ca::Stamp;
use outrigger_types::kubernetes::is_of_cluster;

pub(super) fn at_sidecar(seen: &Observations) -> Vec<Finding<'_>> {
    let mut found = Findings { seen, all: Vec::new() };
    sidecar::detect(&mut found);
    capture::detect(&mut found);
    mesh::detect(&mut found);
    backups::detect(&mut found);
    calls::detect(&mut found);
    settings::detect(&mut found);
    reported(&mut found);
    for finding in &mut found.all {
        let name = finding.kind.entry().name;
        let held = seen.held.iter().find(|held| held.0 == name && held.1 == finding.subject);
        finding.since.get_or_insert(held.map_or(seen.at, |held| held.2));
        settings::find_change(finding);
    }
    found.all
}

pub(super) fn expiring(seen: &Observations) -> Vec<Finding<'_>> {
    let mut found = Findings { seen, all: Vec::new() };
    sidecar::expiries(&mut found);
    found.all
}

pub(super) fn in_mesh(survey: &Survey) -> Vec<Finding<'_>> {
    let mut all = Vec::new();
    for seen in &survey.members {
        let mut found = Findings { seen, all: at_sidecar(seen) };
        if seen.member.node == survey.asker {
            survey.silent.iter().for_each(|member| silence(&mut found, member));
        }
        if found
            .all
            .iter()
            .any(|finding| matches!(finding.kind, Kind::StoreUnreachable | Kind::StoreNoQuorum))
            && let Some(ahead) = survey.members.iter().find(|other| is_ahead(other, seen))
        {
            found.add(Kind::SharedOutdated, Fact::Behind(&ahead.member.node));
        }
        // The senders report a blocked port.
        found.all.retain(|finding| !matches!(finding.kind, Kind::PortBlockedIn));
        let mut own =
            found.all.iter_mut().filter(|finding| finding.concerns == [Concern::Inbound]).peekable();
        if own.peek().is_some() && gets_only_copies(survey, seen) {
            own.for_each(|finding| finding.gets_only_copies = true);
        }
        all.append(&mut found.all);
    }
    all
}

/// Whether a caller says so of `instance`, and no other caller has trouble that may come from it.
fn gets_only_copies(survey: &Survey, instance: &Observations) -> bool {
    let MemberStatus { node, service, .. } = &instance.member;
    let mut is_mirror = false;
    for call in survey.members.iter().flat_map(|seen| &seen.calls) {
        match call.endpoints.iter().find(|endpoint| endpoint.name() == node) {
            Some(endpoint) if endpoint.gets_only_copies => is_mirror = true,
            Some(_) => return false,
            None if call.service != *service => {}
            None if harmed(&call.traffic.requests) > 0 || call.traffic.slowness.is_some() => return false,
            None => {}
        }
    }
    is_mirror
}

fn silence<'a>(found: &mut Findings<'a>, member: &'a Silent) {
    /// After this time it was probably given up on purpose, unless a server reports it as absent.
    const LONG_DEAD_SECONDS: u64 = 300;
    let kind = match member.cause {
        Silence::Expected => return,
        Silence::Unreachable | Silence::Dead => Kind::MemberSilent,
        Silence::Revoked => Kind::CertificateRevoked,
        Silence::Expired | Silence::BadCertificate => Kind::CertificateInvalid,
    };
    let age = member.since.map_or(0, |since| found.seen.age(since));
    let finding = found.add(kind, Fact::Silent(member)).about(&member.node, &member.service);
    finding.since = member.since;
    finding.concerns = if member.is_server { &[Concern::Shared] } else { &[] };
    if member.cause == Silence::Dead && member.is_disposable {
        // Its platform replaces it.
        finding.severity = Severity::Passing;
    } else if member.cause == Silence::Dead && age > LONG_DEAD_SECONDS {
        finding.severity = Severity::Note;
    }
}

/// Revisions alone say nothing, because other keys of the store raise them too. Pods of different services have different entries.
fn is_ahead(other: &Observations, seen: &Observations) -> bool {
    let (count, newest) = other.process.entries;
    let revision = seen.member.shared_revision;
    let is_same_service = other.member.service == seen.member.service;
    let has_removal = other.member.shared_revision > revision && count < seen.process.entries.0;
    let is_comparable = is_same_service || !is_of_cluster(&seen.member.service);
    (is_same_service && has_removal) || (is_comparable && newest > revision)
}

/// Takes the conditions of another release as they are.
fn reported(found: &mut Findings<'_>) {
    let seen = found.seen;
    for condition in &seen.reported {
        let kind = Kind::ALL.iter().find(|kind| kind.entry().name == condition.name);
        let subject = condition.subject.as_deref().unwrap_or_default();
        let finding = found.add(kind.copied().unwrap_or(Kind::Unknown), Fact::Reported(condition));
        finding.severity = Severity::parse(&condition.severity).unwrap_or(Severity::Warning);
        finding.since = humantime::parse_rfc3339(&condition.since).ok().map(|time| Stamp::from(time).unix());
        if finding.kind == Kind::CallersDenied {
            finding.called_by(subject);
        } else if finding.concerns == [Concern::Outbound] && !subject.is_empty() {
            finding.calling(subject.trim_end_matches(TCP_SUBJECT));
        }
        if condition.concerns.is_empty() {
            finding.concerns = &[];
        }
        finding.subject(subject);
    }
}
