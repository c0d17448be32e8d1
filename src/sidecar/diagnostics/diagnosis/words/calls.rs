//! The words for what happens to requests and connections.

use std::{collections::BTreeSet, time::Duration};

use super::{View, clause, first_of, millis, seconds};
use crate::diagnosis::{
    catalogue::Kind,
    finding::{Fact, Fate, Finding, Shortage},
    observations::*,
    versions::{self, Suspect},
};
use outrigger_api::sidecar::{ConnectionCounts, RequestCounts};
use outrigger_process::changes::Topic;
use outrigger_snapshot::Waits;
use outrigger_types::{Direction, counted, short_duration};

/// Continues a sentence that begins with the endpoint.
pub(super) fn trouble(trouble: Trouble) -> String {
    let verb =
        if trouble.is_confirmed() { "hangs, or is too slow for its callers" } else { "has not answered yet" };
    let requests = counted(trouble.requests(), "request");
    match trouble {
        Trouble::Silent { stuck, given_up, seconds: time } => {
            let waiting = counted(stuck, "request");
            format!("{verb}: no response for {}, {waiting} waiting, {given_up} given up", seconds(time))
        }
        Trouble::Stalled { stuck, unfinished, seconds: time } => {
            let stuck = counted(stuck, "response");
            let more =
                if unfinished > 0 { format!(", and {unfinished} more unfinished") } else { String::new() };
            format!("{verb}: {stuck} stuck after the headers, for about {}{more}", seconds(time))
        }
        Trouble::Unfinished { seconds: time, .. } => {
            format!("{verb}: it has finished none of {requests} in {}", seconds(time))
        }
        Trouble::Failing { status: 0, .. } => format!("is failing: its last {requests} got no response"),
        Trouble::Failing { status: 200, .. } => format!("is failing: its last {requests} got a gRPC error"),
        Trouble::Failing { status: Waits::BROKEN_OFF, .. } => {
            format!(
                "is failing: its last {requests} failed, and the last response broke off after its headers"
            )
        }
        Trouble::Failing { status, .. } => format!("is failing: status {status} to its last {requests}"),
        Trouble::Slow { millis: latency, others_micros, .. } => {
            let others = short_duration(Duration::from_micros(others_micros));
            format!("is slow: its last {requests} took {}, other instances take {others}", millis(latency))
        }
    }
}

pub(super) fn endpoint(finding: &Finding<'_>, endpoint: &Endpoint, view: View) -> String {
    match view {
        View::Sidecar => format!("`{}`: {}", finding.subject, named_state(finding, endpoint)),
        View::Mesh => format!("as {} sees it, it {}", finding.observer.member.node, state(finding, endpoint)),
    }
}

fn named_state(finding: &Finding<'_>, endpoint: &Endpoint) -> String {
    let node = endpoint.node.as_ref().map(|node| format!("{node} at ")).unwrap_or_default();
    let version =
        endpoint.version.as_ref().filter(|_| finding.call.is_some_and(|call| !call.versions.is_empty()));
    let version = version.map(|version| format!(" (version {version})")).unwrap_or_default();
    format!("{node}{}{version} {}", endpoint.address, state(finding, endpoint))
}

/// The state of each endpoint in `group`, as its caller sees it. A version stands for its instances if all of them are there.
pub(super) fn states(group: &[&Finding<'_>]) -> Vec<String> {
    let blamed = versions::blamed(group.iter().copied(), std::slice::from_ref(group[0].observer));
    let mut states = Vec::new();
    for (at, finding) in group.iter().enumerate() {
        let (Fact::Trouble(Some(endpoint), _) | Fact::Outage(endpoint)) = finding.fact else { continue };
        let suspect = Suspect::of(finding).filter(|suspect| blamed.contains(suspect));
        let is_alike = |other: &&&Finding<'_>| suspect.is_some() && Suspect::of(other) == suspect;
        match (suspect, group.iter().filter(is_alike).count()) {
            (Some(_), 2..) if group[..at].iter().any(|other| is_alike(&other)) => {}
            (Some(Suspect { version, .. }), count @ 2..) => {
                states
                    .push(format!("version {version} (all {count} instances) {}", state(finding, endpoint)));
            }
            _ => states.push(named_state(finding, endpoint)),
        }
    }
    states
}

fn state(finding: &Finding<'_>, endpoint: &Endpoint) -> String {
    let met = endpoint.trouble.map(|(met, _)| met);
    let Some((outage, error)) = &endpoint.outage else { return met.map(trouble).unwrap_or_default() };
    let reason =
        if error.text.is_empty() { String::new() } else { format!(" ({})", error.text.replace('_', " ")) };
    let port = finding.call.and_then(|call| call.check_port).map(|port| format!(" on port {port}"));
    // What the requests met says more than what the sidecar did about it.
    let why = met.filter(|met| met.is_confirmed()).map(|met| format!(" and {}", trouble(met)));
    match outage {
        Outage::Unhealthy => format!("fails its health check{}{reason}", port.unwrap_or_default()),
        Outage::Unreachable => format!("is unreachable{reason}"),
        Outage::Ejected => format!("is ejected{}", why.unwrap_or(reason)),
        Outage::BreakerOpen => format!("has an open circuit breaker{}", why.unwrap_or(reason)),
    }
}

pub(super) fn some_out(group: &[&Finding<'_>]) -> String {
    let Some(Call { service, endpoint_count, unused_members, panic_threshold, .. }) = group[0].call else {
        return String::new();
    };
    let states = first_of(states(group), 3, ", ") + &clause(UNUSED, unused_members);
    let panic = panic_threshold.map(|percent| {
        format!(
            "; they still get requests, because less than the `panic_threshold` of {percent} % is healthy"
        )
    });
    let panic = panic.unwrap_or_default();
    format!("{} of {endpoint_count} endpoints of `{service}` are unavailable: {states}{panic}", group.len())
}

pub(super) fn all_out(finding: &Finding<'_>, call: &Call) -> String {
    let subject = match call.endpoint_count {
        1 => format!("the only endpoint of `{}` is", call.service),
        count => format!("all {count} endpoints of `{}` are", call.service),
    };
    let states = first_of(call.endpoints.iter().map(|endpoint| named_state(finding, endpoint)), 3, ", ");
    let requests = &call.traffic.requests;
    let outcome = match harmed(requests) {
        0 if requests.total > 0 => {
            format!(
                "; the unhealthy instances still serve, and none of the last {} requests failed",
                requests.total
            )
        }
        0 => String::new(),
        _ => reason(finding),
    };
    format!("{subject} unavailable: {states}{}{outcome}", clause(UNUSED, &call.unused_members))
}

pub(super) fn no_endpoints(call: &Call) -> String {
    let name = &call.service;
    let reason = match (&call.failed_lookup, call.source) {
        (Some(error), _) => &error.text,
        (_, Source::Pods(0)) => return format!("`{name}` has no pod with an address"),
        (_, Source::Pods(count)) => return format!("`{name}` has no ready pod among its {count}"),
        (_, Source::DeletedService) => "Kubernetes has no Service with this name and port",
        (_, Source::Members | Source::OtherMembers) => "no member that this sidecar reaches provides it",
        (_, Source::Dns | Source::List) => "its DNS name has no addresses",
    };
    let members = clause(UNUSED, &call.unused_members) + &clause("; stopped: ", &call.left_members);
    format!("`{name}` has no endpoints: {reason}{members}")
}

/// Adds up what the sidecars in `group` see of the queue of one service.
pub(super) fn shortage(group: &[&Finding<'_>]) -> String {
    let all = group.iter().filter_map(|finding| match finding.fact {
        Fact::Shortage(shortage) => Some(shortage),
        _ => None,
    });
    let sum = |count: fn(Shortage) -> u32| all.clone().map(count).fold(0, u32::saturating_add);
    let (waiting, rejected) = (sum(|one| one.queue.waiting), sum(|one| one.rejected));
    let service = group[0].service;
    if all.clone().all(|one| !one.has_instance) {
        let fate = match waiting {
            0 => "requests have waited for one in vain".to_owned(),
            _ => format!("{} waiting for one", counted(waiting, "request")),
        };
        return format!("`{service}` has no instance: {fate}");
    }
    let mut parts = Vec::new();
    parts.extend((waiting > 0).then(|| format!("{} waiting for a slot", counted(waiting, "request"))));
    let worst =
        all.map(|one| one.queue).filter(|queue| queue.ended > 0).max_by_key(|queue| queue.wait_millis);
    parts.extend(worst.map(|Queue { wait_millis, work_millis, .. }| match work_millis {
        0 => format!("the mean wait is {}", millis(wait_millis)),
        _ => format!("the mean wait is {}, for {} of work", millis(wait_millis), millis(work_millis)),
    }));
    parts.extend(
        (rejected > 0).then(|| format!("the queue has just rejected {}", counted(rejected, "request"))),
    );
    format!("`{service}` needs more instances: {}", parts.join("; "))
}

pub(super) fn share(finding: &Finding<'_>, part: u64, all: u64, fate: Fate) -> String {
    let own = finding.observer.application.as_ref().map(|own| &own.traffic);
    let unit = match fate {
        Fate::AttemptFailed => "attempts",
        _ if finding.call.map(|call| &call.traffic).or(own).is_some_and(|traffic| traffic.is_tcp) => {
            "connections"
        }
        _ => "requests",
    };
    let target = finding.call.map(|Call { service, way, place, .. }| match (way, place) {
        (Way::Address, _) => format!(" that passed through to `{service}`"),
        (_, Some(port)) => format!(" to `{service}` on port {port}"),
        (_, None) => format!(" to `{service}`"),
    });
    let target =
        target.or_else(|| (finding.kind == Kind::ApplicationFailing).then(|| " to the application".into()));
    let fate = match fate {
        Fate::Failed | Fate::AttemptFailed => &format!(
            "failed{}{}",
            reason(finding),
            also_failing(finding).or_else(|| opaque_calls(finding)).unwrap_or_default()
        ),
        Fate::BrokenOff => "got responses that broke off or stalled after their headers",
        Fate::Denied => "were denied",
        Fate::Limited => &format!("exceeded its rate limit{}", limit(finding).unwrap_or_default()),
        Fate::Cancelled => "were given up by their clients before a response",
    };
    let address = finding.call.filter(|call| call.way == Way::Address).and_then(|call| call.place.as_ref());
    let address = address.map(|address| format!(", at {address}")).unwrap_or_default();
    format!("{part} of the last {all} {unit}{} {fate}{address}", target.unwrap_or_default())
}

/// The calls that began to fail together with the application. They may be too few to count as its cause.
fn also_failing(finding: &Finding<'_>) -> Option<String> {
    let first = finding.failures.filter(|group| group.is_inbound)?.first;
    let outbound = finding.observer.failures.iter().filter(|group| !group.is_inbound && group.count > 0);
    let outbound = outbound.filter(|group| !group.is_delay());
    let Failures { total, peer, reason, .. } =
        outbound.filter(|group| group.first >= first.saturating_sub(1)).max_by_key(|group| group.total)?;
    Some(format!("; since then, {total} of its own calls to `{peer}` ended with `{reason}`"))
}

/// The services that the application uses over TCP. A database that answers with errors looks healthy to the mesh.
fn opaque_calls(finding: &Finding<'_>) -> Option<String> {
    finding.failures.filter(|group| group.is_inbound)?;
    let rows = finding.observer.connections.iter();
    let outbound = rows.filter(|row| row.direction.as_deref() == Some(Direction::Outbound.as_str()));
    let names: BTreeSet<_> =
        outbound.map(|row| format!("`{}`", row.host.as_ref().unwrap_or(&row.to))).collect();
    (!names.is_empty()).then(|| {
        format!("; it uses {} over TCP, where the mesh cannot see error replies", first_of(names, 3, ", "))
    })
}

fn limit(finding: &Finding<'_>) -> Option<String> {
    let mut groups = finding.observer.failures.iter().filter(|group| Some(&*group.peer) == finding.callee);
    groups
        .find(|group| group.status == 429 && !group.rule.is_empty())
        .map(|group| format!(" `{}`", group.rule))
}

/// How most of the calls of a finding have failed.
fn reason(finding: &Finding<'_>) -> String {
    let Some(group) = finding.failures else { return String::new() };
    let reason = match &*group.reason {
        "status" => format!("status {} from the application", group.status),
        "no_endpoint" => "`no_endpoint`: no instance is usable and fits the route".to_owned(),
        reason if group.is_remote => format!("`{reason}` at the called sidecar"),
        reason => format!("`{reason}`"),
    };
    format!(" (mostly {reason}{})", pause(finding, group))
}

/// Tells a problem that has just been mended from one that lasts.
fn pause(finding: &Finding<'_>, group: &Failures) -> String {
    match finding.observer.age(group.last) {
        0..5 => String::new(),
        age => format!(", the last one {} ago", seconds(age)),
    }
}

pub(super) fn failures(finding: &Finding<'_>, group: &Failures) -> String {
    let Failures { route, reason, status, rule, .. } = group;
    let count = counted(group.total, if group.is_tcp { "connection" } else { "request" });
    let callee = finding.callee.unwrap_or_default();
    let from = format!("{count} from `{}`", finding.caller.unwrap_or_default());
    let calls = format!("{from} to `{callee}`");
    let text = match (&**reason, group.setting()) {
        ("request_timeout", _) => {
            format!("the `timeout` ended {calls}, the last after {}", millis(group.millis))
        }
        ("try_timeout", _) => format!("the timeout of each attempt ended {calls}"),
        ("rate_limit", _) => format!("the rate limit `{rule}` of `{callee}` rejected {count}"),
        ("fault_injected", _) => format!("the route `{route}` injects faults: {calls} got status {status}"),
        (FAULT_DELAY, _) if group.millis == 0 => {
            format!("the route `{route}` injects faults: {calls} got the delays that their clients asked for")
        }
        (FAULT_DELAY, _) => {
            format!("the route `{route}` injects faults: {calls} got a delay of {}", millis(group.millis))
        }
        ("direct_response", _) => {
            format!("the route `{route}` answers by itself: {calls} got status {status}")
        }
        ("not_found", _) => format!("{calls} on the route `{route}` got status 404"),
        ("unknown_host", _) => format!("{calls} failed, because DNS has no address for their host"),
        ("http", _) => {
            format!("{calls} had to be cut: what looks like HTTP must not bypass the checks of requests")
        }
        ("identity_header", _) => {
            format!("{calls} had to be cut at the header `x-outrigger-source` or `x-forwarded-client-cert`")
        }
        ("bad_answer", _) => format!("{calls} got a response that is not HTTP"),
        ("http2_unsupported", _) => format!("{calls} needed HTTP/2, which the endpoint does not speak"),
        ("tls_plaintext", _) => format!("{calls} used TLS, and the endpoint answered in plaintext"),
        ("no_route", _) if group.is_tcp && callee.is_empty() => {
            format!("{from} failed, because no service is known at the called address")
        }
        ("no_route", _) if group.is_tcp => format!("{calls} failed, because no instance of it is known"),
        (_, Some((Kind::CallsUnrouted, _))) => format!("{calls} matched no route, and got 404"),
        (_, Some((_, Topic::Capacity))) => format!("a limit (`{reason}`) rejected {calls}"),
        (_, Some((_, Topic::Token))) => format!("the check of JWTs (`{reason}`) rejected {calls}"),
        _ => format!("{calls} ended with `{reason}`"),
    };
    text + &pause(finding, group)
}

pub(super) fn denial(service: &str, denied: &DeniedCaller) -> String {
    let by = match &denied.barrier {
        Barrier::NoSharedRule | Barrier::NoPodRule | Barrier::NoFileRule if denied.is_partial => {
            "no rule matched"
        }
        Barrier::NoSharedRule | Barrier::NoPodRule | Barrier::NoFileRule => "no rule allows",
        Barrier::SharedRule { name, .. } => &format!("the rule `{name}` denies"),
        Barrier::FileRule => "a rule in the configuration file denies",
        Barrier::Passthrough => "`listeners.inbound.passthrough` keeps out",
        Barrier::RequestChecks => "checks that only requests can pass keep out",
        Barrier::ExternalAuthorization => "external authorization denies, or cannot be asked about,",
        Barrier::Lifted => "until their last change, the rules denied",
    };
    let part = if denied.is_partial { " some requests of" } else { "" };
    let ports = match &denied.ports[..] {
        [] => String::new(),
        [port] => format!(" on port {port}"),
        ports => format!(" on ports {}", first_of(ports, 4, ", ")),
    };
    format!("{by}{part} {} → {service}{ports}", denied.caller)
}

/// What happens to the calls of all instances of one service to another; `None` if there are none. Of the injected
/// delays, only `delays` belong to the cause.
pub(crate) fn effect(
    survey: &Survey,
    connections: &[ConnectionCounts],
    delays: &[&Finding<'_>],
    from: &str,
    to: &str,
) -> Option<String> {
    let callers = || survey.members.iter().filter(|seen| seen.member.service == from);
    let calls = callers().flat_map(|seen| &seen.calls);
    let calls: Vec<_> = calls.filter(|call| call.service == to && call.way != Way::Connections).collect();
    let sum = |count: fn(&RequestCounts) -> u32| -> u64 {
        calls.iter().map(|call| u64::from(count(&call.traffic.requests))).sum()
    };
    let total = sum(|all| all.total);
    let mut parts = Vec::new();
    for (fate, count) in [
        ("fails", sum(|all| all.failed)),
        ("is denied", sum(|all| all.denied)),
        ("is rate-limited", sum(|all| all.limited)),
        ("is cancelled", sum(|all| all.cancelled)),
    ] {
        match count * 100 / total.max(1) {
            _ if count == 0 => {}
            0 => parts.push(format!("{fate} {count} of {total}")),
            percent => parts.push(format!("{fate} {percent} %")),
        }
    }
    if let stuck @ 1.. = sum(|all| all.stuck) {
        parts.push(format!("has {}", counted(stuck, "stuck request")));
    }
    let queues = calls.iter().filter_map(|call| call.traffic.queue).filter(Queue::delays);
    match queues.map(|queue| queue.wait_millis).max() {
        Some(0) => parts.push("waits".to_owned()),
        Some(wait) => parts.push(format!("waits {}", millis(wait))),
        None => {}
    }
    for row in connections.iter().filter(|row| row.from == from && row.to == to).take(2) {
        let harmed =
            [("fails", row.failed), ("is denied", row.denied)].into_iter().filter(|(_, count)| *count > 0);
        parts.extend(
            harmed.map(|(fate, count)| format!("{fate} {count} of {} connections", row.total.max(count))),
        );
    }
    let groups =
        callers().flat_map(|seen| &seen.failures).filter(|group| !group.is_inbound && group.peer == to);
    let delays = delays.iter().filter(|delay| delay.caller == Some(from) && delay.callee == Some(to));
    let delay = delays
        .filter_map(|delay| delay.failures)
        .filter(|group| group.count > 0)
        .map(|group| group.millis)
        .max();
    parts.extend(delay.map(|delay| match delay {
        0 => "is delayed".to_owned(),
        _ => format!("is delayed by {}", millis(delay)),
    }));
    let rejected = groups.filter(|group| {
        group.count > 0
            && group.status >= 400
            && group.reason != "status"
            && (group.reason != "not_found" || u64::from(group.count) * 2 > total)
    });
    let is_down = |call: &&Call| {
        call.endpoints.iter().filter(|one| one.outage.is_some()).count() == call.endpoint_count
    };
    let has_bad_endpoint = |call: &&Call| {
        !call.unused_members.is_empty()
            || call.endpoints.iter().any(|one| one.outage.is_some() || one.trouble.is_some())
    };
    Some(match rejected.max_by_key(|group| group.count) {
        _ if !parts.is_empty() => parts.join(", "),
        Some(group) => format!("gets status {}", group.status),
        None if total == 0 => return None,
        None if calls.iter().any(|call| call.traffic.slowness.is_some()) => "is slow".into(),
        None if calls.iter().all(is_down) => "is served by unhealthy instances".into(),
        None if calls.iter().any(|call| call.failed_lookup.is_some()) => "uses old addresses".into(),
        None if calls.iter().any(has_bad_endpoint) => {
            match calls.iter().find_map(|call| slow_version(call)) {
                Some(version) => format!("is slow at version {version}"),
                None => "depends on the other instances".into(),
            }
        }
        None => return None,
    })
}

/// A version whose instances are all slow. A route may insist on it, so that the others cannot take its requests.
fn slow_version(call: &Call) -> Option<&String> {
    let is_slow = |one: &&Endpoint| matches!(one.trouble, Some((Trouble::Slow { .. }, _)));
    let slow = |version| {
        call.endpoints.iter().filter(is_slow).filter(|one| one.version.as_ref() == Some(version)).count()
    };
    call.versions.iter().find(|(version, count)| slow(version) == *count).map(|(version, _)| version)
}

const UNUSED: &str = "; already out of use: ";
