//! Conditions that prevent clients from reaching the application.

use std::{sync::Arc, time::Duration};

use super::{finding, finding_for, format_duration};
use crate::status::{
    conditions::{
        ConditionInput, Finding,
        trend::{FAILING_SHARE, is_many},
        trouble::Trouble,
    },
    endpoint_state::wall_time,
};
use outrigger_identity::jwt::{Issuer, Verifier};
use outrigger_snapshot::Endpoint;
use outrigger_types::{Direction, kubernetes::PodState};

/// The application, if there is an inbound listener.
fn application<'a>(input: &ConditionInput<'a>) -> Option<&'a Arc<Endpoint>> {
    input.running.inbound?;
    input.snapshot.inbound.cluster.endpoints.first()
}

/// The application, unless it refuses connections.
fn reachable<'a>(input: &ConditionInput<'a>) -> Option<&'a Arc<Endpoint>> {
    application(input).filter(|_| input.history.application_error.is_none())
}

pub(super) fn unreachable(input: &ConditionInput<'_>) -> Option<Finding> {
    let (application, reason) = application(input).zip(input.history.application_error.as_ref())?;
    Some(finding(format!("the application refuses connections at {}: {reason}", application.label)))
}

/// Only Services of the pod's namespace count: any other could list its address.
pub(super) fn pod_not_ready(input: &ConditionInput<'_>) -> Option<Finding> {
    let namespace = input.snapshot.names.as_ref()?.namespace.as_deref()?;
    let own = input.running.bundle.mesh.as_ref()?.advertise?.ip();
    let services = input.snapshot.kubernetes.as_ref()?.by_name();
    let local = services.filter(|(name, _)| name.rsplit_once('.').is_some_and(|(_, of)| of == namespace));
    let mut pods = local.flat_map(|(_, service)| &service.pods);
    (input.running.awaited.is_none() && pods.any(|pod| pod.ip == own && pod.state == PodState::NotReady))
        .then(|| finding("Kubernetes takes this pod for not ready, so its Services send it nothing"))
}

pub(super) fn unhealthy(input: &ConditionInput<'_>) -> Option<Finding> {
    let application = reachable(input).filter(|one| !one.live.is_healthy())?;
    let verdict = application.live.health_result();
    let reason = verdict.reason.unwrap_or_else(|| "unknown reason".to_owned());
    Some(Finding {
        since: verdict.since,
        ..finding(format!("the application fails its health check: {reason}"))
    })
}

pub(super) fn failing(input: &ConditionInput<'_>) -> Option<Finding> {
    const MEMORY: Duration = Duration::from_secs(20);
    let found = count_failures(input)?;
    let has_invalid_responses = input.parts.state.journal.latest_kept().iter().any(|one| {
        one.direction == Direction::Inbound
            && input.now.since(one.ended) < MEMORY
            && one.failure.as_ref().is_some_and(|failure| failure.reason == "bad_answer")
    });
    let remedy =
        "it sends invalid responses: check its log, and set `service.protocol` if it does not speak HTTP/1.1";
    Some(Finding { remedy: has_invalid_responses.then(|| remedy.to_owned()), ..found })
}

fn count_failures(input: &ConditionInput<'_>) -> Option<Finding> {
    let counts = reachable(input).map(|_| input.history.trends.inbound().recent_counts())?;
    let (part, fate) = if counts.broken_off >= counts.failures {
        (counts.broken_off, "responses broke off or stalled after their headers")
    } else if reachable(input).is_some_and(|one| !one.live.is_reachable()) {
        (counts.failures, "calls found no application that accepts connections")
    } else if input.running.bundle.directory.local.protocol == outrigger_snapshot::Protocol::Tcp {
        (counts.failures, "connections failed")
    } else {
        (counts.failures, "requests ended with a 5xx or without a response")
    };
    // It ends only below half of the limits, so that it does not come and go with the window.
    let holds = input.history.active.contains_key(&("application-failing", String::new()));
    if is_many(if holds { 2 * part } else { part }, counts.attempts, FAILING_SHARE) {
        return Some(finding(format!(
            "the application is failing: {part} of its last {} {fate}",
            counts.attempts
        )));
    }
    let rare = input.history.trends.inbound().rare_requests().filter(|rare| rare.failed == rare.total)?;
    // Only the requests in the windows tell how they failed.
    let fate = if part == 0 { "requests failed" } else { fate };
    Some(finding(format!("the application is failing: its last {} {fate}", rare.total)))
}

pub(super) fn slow(input: &ConditionInput<'_>) -> Option<Finding> {
    let (current, baseline) = application(input).and_then(|_| input.history.trends.inbound().slowness())?;
    let (current, baseline) = (format_duration(current), format_duration(baseline));
    Some(finding(format!("the application is slow: its median latency is {current}, usually {baseline}")))
}

pub(super) fn hanging(input: &ConditionInput<'_>) -> Option<Finding> {
    if let Some((trouble @ (Trouble::Silent { .. } | Trouble::Stalled { .. }), since)) =
        input.history.troubles.of(reachable(input)?)
        && trouble.is_confirmed()
    {
        return Some(Finding {
            since: Some(wall_time(since)),
            ..finding(format!("the application {}", trouble.text()))
        });
    }
    let counts = input.history.trends.inbound().hanging()?;
    Some(finding(format!(
        "the application hangs: clients cancelled {} of the last {} requests",
        counts.cancelled,
        counts.cancelled + counts.attempts
    )))
}

pub(super) fn rules_awaited(input: &ConditionInput<'_>) -> Option<Finding> {
    let is_awaited = !input.parts.state.opening.is_open();
    is_awaited.then(|| finding("clients are rejected until the authorization rules are read from the store"))
}

/// Issuers whose keys cannot be read, either with or without older keys.
fn issuers(input: &ConditionInput<'_>, has_keys: bool) -> Vec<Finding> {
    let all = input.snapshot.inbound.jwt.as_deref().map(Verifier::issuers).unwrap_or_default();
    let problem = |issuer: &Issuer| {
        let problem = issuer.keys.last_error().filter(|_| issuer.keys.load().is_empty() != has_keys)?;
        let name = &issuer.params.issuer;
        Some(finding_for(name, format!("cannot read the JWT keys of {name}: {problem}")))
    };
    all.iter().filter_map(problem).collect()
}

pub(super) fn token_keys_missing(input: &ConditionInput<'_>) -> Vec<Finding> {
    issuers(input, false)
}

pub(super) fn token_keys_stale(input: &ConditionInput<'_>) -> Vec<Finding> {
    issuers(input, true)
}
