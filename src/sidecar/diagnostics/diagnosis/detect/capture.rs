//! Detects the ways past the sidecar, and what keeps captured connections from it.

use crate::diagnosis::{
    catalogue::{Concern, Kind::*, Severity},
    finding::{Fact, Findings},
    observations::CaptureGap,
};
use outrigger_net::capture::report::Fault;

pub(super) fn detect(found: &mut Findings<'_>) {
    let process = &found.seen.process;
    if let Some(gap) = process.capture_gap {
        let is_missing = matches!(gap, CaptureGap::AllRules | CaptureGap::SameUser);
        found.add(if is_missing { CaptureMissing } else { CaptureIncomplete }, Fact::Capture(gap));
    }
    for fault in &process.capture_faults {
        let (kind, subject) = match fault {
            Fault::Open(_) => (CaptureMissing, "inbound"),
            Fault::Direct => (CaptureMissing, "outbound"),
            Fault::Untracked(..) => (CaptureUntracked, "inbound"),
            Fault::UntrackedCalls(..) => (CaptureUntracked, "outbound"),
            Fault::UntrackedLoopback(_) => (CaptureUntracked, "loopback"),
            Fault::Excluded(_) => (CaptureIncomplete, "IP version"),
            Fault::Bypassed(_) => (CaptureIncomplete, "inbound"),
            Fault::Blocked | Fault::Unanswered => (CaptureIncomplete, "outbound"),
            Fault::Missing(_) => (CaptureIncomplete, "filters"),
        };
        found.add(kind, Fact::Tested(fault)).subject(subject).concerns = match fault {
            Fault::Direct | Fault::UntrackedLoopback(_) => &[Concern::Outbound],
            _ => &[],
        };
    }
    if let Some(missed) = &process.missed_rule {
        found.add(CaptureIncomplete, Fact::MissedRule(missed)).subject("rules for users");
    }
    if let Some(port) = process.silent_application {
        found.add(CaptureBlocked, Fact::None).subject(&port.to_string());
    }
    if let Some((count, limit)) =
        process.tracked_connections.filter(|(count, limit)| *limit > 0 && *count >= limit - limit / 10)
    {
        found.add(ConntrackFull, Fact::Tracked(count, limit));
    }
    found.add_if(
        ContainersStopped,
        process.container_stopped_at.is_some_and(|at| found.seen.age(at) < CONTAINER_SECONDS),
    );
    if let Some(address) = process.exposed_at {
        let finding = found.add(ApplicationExposed, Fact::Exposed(address));
        // Somebody has turned capture off for this pod, and the kubelet needs the address.
        if process.is_pod {
            finding.severity = Severity::Note;
        }
    }
}

/// A program may not try a second time, and somebody has to notice first.
const CONTAINER_SECONDS: u64 = 10 * 60;
