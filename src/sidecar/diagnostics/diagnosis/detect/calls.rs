//! Detects the problems of the application, of its callers, and of the services that it calls.

use super::queue;
use crate::diagnosis::{
    catalogue::{Kind::*, Severity},
    finding::{Fact, Fate, Findings},
    observations::*,
};
use outrigger_journal::ANONYMOUS;

/// Whether `part` is at least `percent` of `all`, and no accident.
pub(crate) fn is_many(part: u64, all: u64, percent: u64) -> bool {
    part >= MIN_FAILURES && part.saturating_mul(100) >= all.saturating_mul(percent)
}

pub(super) fn detect(found: &mut Findings<'_>) {
    let seen = found.seen;
    if let Some(own) = &seen.application {
        application(found, own);
    }
    callers(found);
    for call in &seen.calls {
        let before = found.all.len();
        if seen.reported.is_empty() {
            endpoints(found, call);
            requests(found, call);
        }
        if found.all.len() > before || harmed(&call.traffic.requests) > 0 {
            found.add(CallsAffected, Fact::None);
        }
        let failures = most_frequent(seen, |group| !group.is_inbound && group.peer == call.service);
        for finding in &mut found.all[before..] {
            finding.of_call(call).failures = failures;
        }
    }
}

fn application<'a>(found: &mut Findings<'a>, own: &'a Application) {
    let seen = found.seen;
    let traffic = &own.traffic;
    found.add_if(CallersAffected, harmed(&traffic.requests) > 0);
    if !seen.reported.is_empty() {
        return;
    }
    if own.refusal.is_some() {
        found.add(ApplicationUnreachable, Fact::Refusal(own));
    }
    found.add_errors(ApplicationUnhealthy, &own.failed_check);
    found.add_if(PodNotReady, own.is_pod_unready);
    queue::at_application(found, own);
    found.add_if(Answering, own.holds_and_answers);
    if let Some((current, usual)) = traffic.slowness {
        found.add(ApplicationSlow, Fact::Slowness(current, usual));
    }
    let cancelled = traffic.cancelled_attempts;
    if let Some((trouble @ (Trouble::Silent { .. } | Trouble::Stalled { .. }), since)) = own.trouble
        && trouble.is_confirmed()
    {
        found.add(ApplicationHanging, Fact::Trouble(None, trouble)).since = Some(since);
    } else if is_many(cancelled, traffic.attempts, 100) {
        let all = cancelled.saturating_add(traffic.attempts);
        found.add(ApplicationHanging, Fact::Share(cancelled, all, Fate::Cancelled));
    }
    let failed = traffic.failed_attempts.max(traffic.broken_off);
    // It ends only below half of the limits, so that it does not come and go with the window.
    let has_held = seen.held.iter().any(|held| held.0 == ApplicationFailing.entry().name);
    let fact = if is_many(failed.saturating_mul(1 + u64::from(has_held)), traffic.attempts, FAILING_PERCENT) {
        let fate = if failed == traffic.broken_off { Fate::BrokenOff } else { Fate::Failed };
        Some(Fact::Share(failed, traffic.attempts, fate))
    } else if traffic.is_series {
        share(traffic, traffic.requests.failed, FAILING_PERCENT, Fate::Failed)
    } else {
        None
    };
    if let Some(fact) = fact {
        found.add(ApplicationFailing, fact).failures = most_frequent(seen, |group| group.is_inbound);
    }
}

fn callers(found: &mut Findings<'_>) {
    let seen = found.seen;
    for denied in &seen.denied_callers {
        let finding = found.add(CallersDenied, Fact::Denial(denied));
        finding.subject(&denied.caller).called_by(&denied.caller);
        let of_caller = seen.failures.iter().filter(|group| group.is_inbound && group.peer == denied.caller);
        finding.failures = of_caller.filter(|group| group.is_denial()).max_by_key(|group| group.last);
        finding.severity = match u64::from(denied.requests) {
            _ if denied.barrier == Barrier::Lifted => Severity::Hidden,
            // One connection is enough: a client of a database may not try a second time.
            0 => Severity::Warning,
            _ if denied.caller == ANONYMOUS => Severity::Hidden,
            MIN_FAILURES.. if !denied.is_partial => Severity::Warning,
            _ => Severity::Note,
        };
    }
    for client in seen.rejected_clients.iter().filter(|client| client.count >= Trouble::MIN_REQUESTS) {
        found.add(ClientsRejected, Fact::Client(client)).subject(&client.port.to_string());
    }
}

fn endpoints<'a>(found: &mut Findings<'a>, call: &'a Call) {
    if call.way != Way::Service {
        return;
    }
    if call.endpoint_count == 0 {
        let is_off = call.may_be_off && harmed(&call.traffic.requests) == 0;
        if queue::for_first_instance(found, call) || is_off {
            return;
        }
        let kind = match call.source {
            Source::List => return,
            Source::Pods(_) => ServiceDown,
            Source::Members | Source::OtherMembers | Source::DeletedService | Source::Dns => ServiceUnknown,
        };
        found.add(kind, Fact::NoEndpoints(call)).since =
            call.failed_lookup.as_ref().and_then(|error| error.since);
        return;
    }
    queue::for_slots(found, call);
    found.add_errors(NameUnresolved, &call.failed_lookup);
    if call.endpoints.iter().filter(|endpoint| endpoint.outage.is_some()).count() == call.endpoint_count {
        found.add(ServiceDown, Fact::AllOut(call));
        return;
    }
    for endpoint in call.endpoints.iter().filter(|endpoint| !endpoint.is_standby) {
        let (kind, fact, since) = match (&endpoint.outage, endpoint.trouble) {
            (Some((_, error)), _) => (EndpointsOut, Fact::Outage(endpoint), error.since),
            (None, Some((trouble, since))) => {
                let kind = match trouble {
                    _ if !trouble.is_confirmed() => EndpointLate,
                    Trouble::Silent { .. } | Trouble::Stalled { .. } | Trouble::Unfinished { .. } => {
                        EndpointHanging
                    }
                    Trouble::Failing { .. } => EndpointFailing,
                    Trouble::Slow { .. } => EndpointSlow,
                };
                (kind, Fact::Trouble(Some(endpoint), trouble), Some(since))
            }
            (None, None) => continue,
        };
        found.add(kind, fact).about(endpoint.name(), &call.service).since = since;
    }
}

fn requests<'a>(found: &mut Findings<'a>, call: &'a Call) {
    let traffic = &call.traffic;
    let requests = &traffic.requests;
    let failing = match call.way {
        Way::Connections => {
            (ConnectionsFailing, share(traffic, requests.failed, LARGE_PERCENT, Fate::Failed))
        }
        Way::Service | Way::Address => {
            let attempts = is_many(traffic.failed_attempts, traffic.attempts, LARGE_PERCENT)
                .then_some(Fact::Share(traffic.failed_attempts, traffic.attempts, Fate::AttemptFailed));
            (ServiceFailing, share(traffic, requests.failed, FAILING_PERCENT, Fate::Failed).or(attempts))
        }
    };
    for (kind, fact) in [
        failing,
        (CallsDenied, share(traffic, requests.denied, LARGE_PERCENT, Fate::Denied)),
        (CallsLimited, share(traffic, requests.limited, LARGE_PERCENT, Fate::Limited)),
        (CallsCancelled, share(traffic, requests.cancelled, LARGE_PERCENT, Fate::Cancelled)),
        (ServiceSlow, traffic.slowness.map(|(current, usual)| Fact::Slowness(current, usual))),
    ] {
        if let Some(fact) = fact {
            found.add(kind, fact);
        }
    }
}

/// The share of `part` in the requests, if it reaches `percent`. Of a series, it must be half.
fn share(traffic: &Traffic, part: u32, percent: u64, fate: Fate) -> Option<Fact<'static>> {
    let part = u64::from(part);
    let all = u64::from(traffic.requests.total);
    let holds = if traffic.is_series { part * 2 >= all } else { is_many(part, all, percent) };
    holds.then_some(Fact::Share(part, all, fate))
}

/// Among the failures that count as such: a 4xx does not.
fn most_frequent(seen: &Observations, selects: impl Fn(&Failures) -> bool) -> Option<&Failures> {
    let groups =
        seen.failures.iter().filter(|group| selects(group) && !group.is_client_error() && !group.is_delay());
    groups.max_by_key(|group| (group.count, group.last))
}

/// A service is failing from this share of failed requests, as in the alert for Prometheus.
pub(super) const FAILING_PERCENT: u64 = 5;
/// The same for what is often harmless: attempts that are retried, and denied, limited or cancelled requests.
pub(crate) const LARGE_PERCENT: u64 = 25;
pub(crate) const MIN_FAILURES: u64 = 5;
