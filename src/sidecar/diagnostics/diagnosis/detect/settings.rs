//! Detects the calls that a setting ends, and finds the change that bears on a finding.

use super::calls::FAILING_PERCENT;
use crate::diagnosis::{
    catalogue::{Concern, Kind, Kind::*, Severity},
    finding::{Fact, Finding, Findings},
    observations::{Barrier, FAULT_DELAY, Failures, Outage, Traffic, Trouble, Way},
};
use outrigger_journal::ANONYMOUS;
use outrigger_process::changes::{Change, Edit, Topic};
use outrigger_types::RecordKind;

impl Failures {
    pub(crate) fn is_denial(&self) -> bool {
        matches!(&*self.reason, "intentions" | "ext_authz" | "denied")
    }

    pub(crate) fn is_delay(&self) -> bool {
        self.reason == FAULT_DELAY
    }

    pub(crate) fn is_client_error(&self) -> bool {
        (400..500).contains(&self.status)
    }

    /// Whether the time that a caller has announced ran out.
    pub(crate) fn is_deadline(&self) -> bool {
        matches!(&*self.reason, "callers_deadline" | "deadline" | "downstream_closed")
    }

    /// The condition that reports them, and the kind of setting behind them. docs/reference/logs.md has the reasons.
    pub(crate) fn setting(&self) -> Option<(Kind, Topic)> {
        Some(match &*self.reason {
            _ if self.is_remote => return None,
            "request_timeout" | "try_timeout" => (CallsTimedOut, Topic::Timeout),
            FAULT_DELAY => (CallsDelayed, Topic::Route),
            "rate_limit" => (CallsLimited, Topic::RateLimit),
            "service_limit" | "concurrency" | "max_requests" | "upstream_overflow" | "body_too_large" => {
                (CallsRejected, Topic::Capacity)
            }
            "fault_injected" | "direct_response" | "rewrite" | "not_found" => (CallsRejected, Topic::Route),
            "no_route" | "unknown_host" => (CallsUnrouted, Topic::Route),
            "http" | "identity_header" | "http_only" | "bad_answer" | "http2_unsupported"
            | "tls_plaintext" => (ProtocolMismatch, Topic::Endpoints),
            reason if reason.starts_with("token_") => (CallsRejected, Topic::Token),
            _ => return None,
        })
    }
}

pub(super) fn detect(found: &mut Findings<'_>) {
    let seen = found.seen;
    for group in &seen.failures {
        let call = seen.calls.iter().find(|call| call.service == group.peer && call.way == Way::Service);
        let traffic = match group.is_inbound {
            true => seen.application.as_ref().map(|application| &application.traffic),
            false => call.map(|call| &call.traffic),
        };
        if group.count == 0 && !traffic.is_some_and(|traffic| traffic.is_series) {
            continue;
        }
        let before = found.all.len();
        if let Some((kind, _)) = group.setting() {
            found.add(kind, Fact::Failures(group));
        }
        if !group.is_inbound {
            found.add(CallsAffected, Fact::Failures(group));
        }
        for finding in &mut found.all[before..] {
            finding.failures = Some(group);
            finding.since = Some(group.first);
            if group.is_inbound {
                finding.called_by(&group.peer).subject(&seen.member.service).concerns = &[Concern::Inbound];
            } else {
                finding.calling(&group.peer).call = call;
            }
        }
        if group.setting().is_some() && !weigh(&mut found.all[before], group, traffic) {
            found.all.truncate(before);
        }
    }
}

/// Sets the severity of a finding about `group`, and returns whether it counts at all.
fn weigh(finding: &mut Finding<'_>, group: &Failures, traffic: Option<&Traffic>) -> bool {
    find_change(finding);
    let all = traffic.filter(|traffic| !traffic.is_series).map_or(0, |traffic| traffic.requests.total);
    let is_frequent = group.total >= Trouble::MIN_REQUESTS
        && u64::from(group.count) * 100 >= u64::from(all) * FAILING_PERCENT;
    // A 4xx is everyday life, unless it has just begun with a change, or a service of the mesh gets little else.
    let locks_out = group.is_inbound && group.peer != ANONYMOUS && group.count > all;
    let is_new = finding.follows_change && finding.observer.age(group.first) < ACCEPTED_SECONDS;
    if finding.kind == CallsUnrouted {
        finding.subject.clear();
    }
    finding.severity = match finding.kind {
        _ if is_frequent && is_new => Severity::Warning,
        CallsUnrouted => Severity::Note,
        CallsDelayed if !is_frequent => Severity::Note,
        // A client with a pool of connections makes few of them.
        ProtocolMismatch if group.is_tcp => Severity::Warning,
        // A route of the Gateway API answers like this for a backend that does not exist.
        CallsRejected if finding.observer.process.is_pod && group.status == 500 => Severity::Warning,
        _ if !is_frequent || group.reason == "not_found" => return false,
        _ if group.is_client_error() && !locks_out => Severity::Hidden,
        _ => Severity::Warning,
    };
    true
}

/// Adds the change with which the problem began. Failing that, if a setting has certainly acted, its latest change.
pub(super) fn find_change(finding: &mut Finding<'_>) {
    let (topics, is_certain) = topics(finding);
    let since = finding.since.unwrap_or_default();
    // Failures begin when a request next meets the change, which may take a while if requests are rare.
    let (earliest, latest) = match finding.failures {
        Some(group) if !topics.contains(&Topic::HealthCheck) => {
            let idle_since = group.served_before.max(group.first.saturating_sub(MAX_IDLE_SECONDS));
            (idle_since.min(group.first.saturating_sub(ONSET_SECONDS)), group.first)
        }
        _ => (since.saturating_sub(CHECK_SECONDS), since),
    };
    let latest = latest.saturating_add(CLOCK_SECONDS);
    let mut changes = finding.observer.changes.iter().filter(|change| change.at <= latest);
    let change = changes.find(|change| topics.iter().any(|topic| bears_on(change, *topic, finding)));
    finding.follows_change = change.is_some_and(|change| change.at >= earliest);
    // A setting that was removed long ago does nothing, except for a missing rule.
    let acts = |change: &Change| is_certain && (change.edit != Edit::Removed || topics == [Topic::Access]);
    finding.change = change.filter(|change| finding.follows_change || acts(change));
}

/// The kinds of setting that can cause a finding, and whether one of them has certainly acted.
fn topics(finding: &Finding<'_>) -> (Vec<Topic>, bool) {
    let endpoints = finding.call.map_or(&[][..], |call| &call.endpoints);
    let is_unhealthy =
        endpoints.iter().any(|endpoint| matches!(endpoint.outage, Some((Outage::Unhealthy, _))));
    match (finding.kind, finding.fact) {
        (CallsAffected, _) => (Vec::new(), false),
        (kind, Fact::Failures(group)) => {
            (Vec::from_iter(group.setting().map(|(_, topic)| topic)), kind != CallsUnrouted)
        }
        (_, Fact::Denial(denied)) => match denied.barrier {
            Barrier::Lifted | Barrier::Passthrough => (Vec::new(), false),
            Barrier::ExternalAuthorization | Barrier::RequestChecks => (vec![Topic::Token], true),
            _ => (vec![Topic::Access], true),
        },
        (ServiceDown | EndpointsOut, _) if is_unhealthy => {
            (vec![Topic::HealthCheck], finding.kind == ServiceDown)
        }
        (ApplicationUnhealthy, _) => (vec![Topic::HealthCheck], false),
        (ApplicationUnreachable | ApplicationFailing | EndpointsOut, _) => (vec![Topic::Endpoints], false),
        (ServiceUnknown | ServiceDown | ServiceFailing | ConnectionsFailing | CallsDenied, _) => {
            (vec![Topic::Route, Topic::Endpoints], false)
        }
        (HostsDenied, _) => (vec![Topic::Hosts], false),
        _ => (Vec::new(), false),
    }
}

fn bears_on(change: &Change, topic: Topic, finding: &Finding<'_>) -> bool {
    let has = |patterns: &[String], name: &str| {
        patterns
            .iter()
            .any(|pattern| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start)))
    };
    let is_of_service = has(&change.services, finding.callee.unwrap_or(finding.service));
    let is_of_caller = change.callers.is_empty() || has(&change.callers, finding.caller.unwrap_or_default());
    let is_of_callers_side =
        [RecordKind::Route, RecordKind::Policy].iter().any(|kind| change.key.starts_with(kind.prefix()));
    change.topics.contains(&topic)
        && match (finding.fact, finding.failures) {
            (Fact::Denial(denied), _) => match &denied.barrier {
                Barrier::SharedRule { name, .. } if !change.is_rollout => {
                    change.key.strip_prefix(RecordKind::Intention.prefix()) == Some(name)
                }
                Barrier::FileRule => change.key.is_empty(),
                // Without the new rule, the caller would not get in either.
                Barrier::NoSharedRule | Barrier::NoPodRule if change.edit == Edit::Added => false,
                _ => is_of_service && is_of_caller,
            },
            _ if is_of_callers_side && finding.concerns == [Concern::Inbound] => false,
            // The requests of a route that no longer matches go elsewhere.
            _ if change.route.is_empty() || change.edit == Edit::Removed || finding.kind == CallsUnrouted => {
                is_of_service
            }
            (_, Some(group)) => change.route == group.route || change.route == group.rule,
            (_, None) => is_of_service,
        }
}

/// Failures that begin this soon after a change follow it, even if other requests were served in between.
const ONSET_SECONDS: u64 = 10;
/// The same if none was served.
const MAX_IDLE_SECONDS: u64 = 600;
/// The same for what only checks notice. A health check needs several intervals.
const CHECK_SECONDS: u64 = 40;
/// A change that is left to cause 4xx for this long was meant to.
const ACCEPTED_SECONDS: u64 = 15 * 60;
/// Times are rounded, and that of a change may be from another machine.
const CLOCK_SECONDS: u64 = 1;
