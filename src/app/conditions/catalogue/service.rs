//! Problems with a service that the application calls.

use super::{format_duration, of};
use crate::{
    app::{
        backend::why,
        conditions::{ConditionInput, Finding},
    },
    snapshot::{Cluster, Endpoint, EndpointSource},
    types::EndpointState,
};

/// Most endpoints that one line names.
const NAMED: usize = 3;

pub(super) fn unknown(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let failed = input.failed_look_ups.get(name);
    let why = match (&cluster.params.source, failed) {
        _ if !cluster.endpoints.is_empty() => return None,
        (EndpointSource::Static(_), _) => return None,
        (_, Some(failed)) => failed.error.as_str(),
        (EndpointSource::Mesh, None) => "no member of the mesh provides it",
        (_, None) => "its DNS name has no addresses",
    };
    let since = failed.map(|failed| failed.since);
    Some(Finding { since, ..of(name, format!("`{name}` has no endpoints: {why}")) })
}

/// Why an endpoint gets no requests at present; `None` if it does.
fn why_out(endpoint: &Endpoint, input: &ConditionInput<'_>) -> Option<String> {
    let state = endpoint.state(input.now);
    let what = match state {
        EndpointState::Healthy => return None,
        EndpointState::Unhealthy => "fails its health check",
        EndpointState::Ejected => "is ejected",
        _ if !endpoint.live.is_reachable() => "is unreachable",
        // It is about to be probed. The last connection attempt shows whether it is reachable.
        EndpointState::HalfOpen => return None,
        EndpointState::Open => "has an open circuit breaker",
    };
    let reason = why(endpoint, state).0.map(|reason| format!(" ({})", reason.replace('_', " ")));
    Some(format!("{} {what}{}", endpoint.label, reason.unwrap_or_default()))
}

/// The number of unavailable endpoints, and the first of them with the reasons; `None` if all are available.
fn out(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<(usize, String)> {
    let out: Vec<String> = cluster.endpoints.iter().filter_map(|one| why_out(one, input)).collect();
    let more = if out.len() > NAMED { format!(", and {} more", out.len() - NAMED) } else { String::new() };
    let named = out[..out.len().min(NAMED)].join(", ");
    (!out.is_empty()).then(|| (out.len(), named + &more))
}

pub(super) fn down(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let (name, all) = (&cluster.params.name, cluster.endpoints.len());
    let text = match out(input, cluster)? {
        (1, out) if all == 1 => format!("the only endpoint of `{name}` is unavailable: {out}"),
        (count, out) if count == all => format!("all {all} endpoints of `{name}` are unavailable: {out}"),
        _ => return None,
    };
    Some(of(name, text))
}

pub(super) fn endpoints_out(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let (name, all) = (&cluster.params.name, cluster.endpoints.len());
    let (count, out) = out(input, cluster).filter(|(count, _)| *count < all)?;
    Some(of(name, format!("{count} of {all} endpoints of `{name}` are unavailable: {out}")))
}

pub(super) fn failing(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let counts = input.seen.trends.outbound(name)?.failing()?;
    let text = format!(
        "`{name}` is failing: {} of the last {} attempts ended with a 5xx or without a response",
        counts.failures, counts.attempts
    );
    Some(of(name, text))
}

pub(super) fn slow(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let (now, usual) = input.seen.trends.outbound(name)?.slowness()?;
    let (now, usual) = (format_duration(now), format_duration(usual));
    Some(of(name, format!("`{name}` is slow: its median latency is {now}, usually {usual}")))
}

pub(super) fn name_unresolved(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let failed = input.failed_look_ups.get(name).filter(|_| !cluster.endpoints.is_empty())?;
    let text = format!("`{name}` uses its last known addresses: {}", failed.error);
    Some(Finding { since: Some(failed.since), ..of(name, text) })
}
