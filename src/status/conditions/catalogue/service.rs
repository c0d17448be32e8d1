//! Problems with a service that the application calls.

use super::{finding_for, format_duration};
use crate::{
    conditions::{ConditionInput, Finding},
    endpoint_state::state_reason,
};
use outrigger_snapshot::{Cluster, Endpoint, EndpointSource, ServicePort};
use outrigger_types::EndpointState;

/// Most endpoints that one line names.
const MAX_LISTED: usize = 3;

pub(super) fn unknown(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let failed = input.failed_lookups.get(name);
    let reason = match (&cluster.params.source, failed) {
        _ if !cluster.endpoints.is_empty() => return None,
        (EndpointSource::Static(_), _) => return None,
        _ if kubernetes_port(input, cluster).is_some() => return None,
        (_, Some(failed)) => failed.error.as_str(),
        (EndpointSource::Mesh, None) => "no member of the mesh provides it",
        (_, None) => "its DNS name has no addresses",
    };
    let since = failed.map(|failed| failed.since);
    Some(Finding { since, ..finding_for(name, format!("`{name}` has no endpoints: {reason}")) })
}

fn kubernetes_port<'a>(input: &'a ConditionInput<'_>, cluster: &Cluster) -> Option<ServicePort<'a>> {
    input.snapshot.kubernetes.as_ref()?.named(&cluster.params.name)
}

/// Why an endpoint gets no requests at present; `None` if it does.
fn unavailable_reason(endpoint: &Endpoint, input: &ConditionInput<'_>) -> Option<String> {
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
    let reason = state_reason(endpoint, state).0.map(|reason| format!(" ({})", reason.replace('_', " ")));
    Some(format!("{} {what}{}", endpoint.label, reason.unwrap_or_default()))
}

/// The number of unavailable endpoints, and the first of them with the reasons; `None` if all are available.
fn unavailable_summary(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<(usize, String)> {
    let mut unavailable: Vec<_> =
        cluster.endpoints.iter().filter_map(|one| Some((one, unavailable_reason(one, input)?))).collect();
    if let Some(versions) = cluster.versions.as_ref().filter(|_| unavailable.len() < cluster.endpoints.len())
    {
        // A version to which a canary leaves no requests may be stopped.
        unavailable.retain(|(endpoint, _)| !versions.keeps_out(endpoint));
    }
    let reasons: Vec<String> = unavailable.into_iter().map(|(_, reason)| reason).collect();
    let more = if reasons.len() > MAX_LISTED {
        format!(", and {} more", reasons.len() - MAX_LISTED)
    } else {
        String::new()
    };
    let listed = reasons[..reasons.len().min(MAX_LISTED)].join(", ");
    (!reasons.is_empty()).then(|| (reasons.len(), listed + &more))
}

pub(super) fn down(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let (name, total) = (&cluster.params.name, cluster.endpoints.len());
    if let (0, Some(port)) = (total, kubernetes_port(input, cluster)) {
        let pods = port.service.pods.len();
        let text =
            format!("`{name}` has no ready pod, of {pods} with an address: see `kubectl describe service`");
        return Some(finding_for(name, text));
    }
    let text = match unavailable_summary(input, cluster)? {
        (1, summary) if total == 1 => format!("the only endpoint of `{name}` is unavailable: {summary}"),
        (count, summary) if count == total => {
            format!("all {total} endpoints of `{name}` are unavailable: {summary}")
        }
        _ => return None,
    };
    Some(finding_for(name, text))
}

pub(super) fn endpoints_out(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let (name, total) = (&cluster.params.name, cluster.endpoints.len());
    let (count, summary) = unavailable_summary(input, cluster).filter(|(count, _)| *count < total)?;
    Some(finding_for(name, format!("{count} of {total} endpoints of `{name}` are unavailable: {summary}")))
}

pub(super) fn failing(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let counts = input.history.trends.outbound(name)?.failing().filter(|_| !input.lacks_identity())?;
    let text = format!(
        "`{name}` is failing: {} of the last {} attempts ended with a 5xx or without a response",
        counts.failures, counts.attempts
    );
    Some(finding_for(name, text))
}

pub(super) fn slow(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let (current, baseline) = input.history.trends.outbound(name)?.slowness()?;
    let (current, baseline) = (format_duration(current), format_duration(baseline));
    Some(finding_for(name, format!("`{name}` is slow: its median latency is {current}, usually {baseline}")))
}

pub(super) fn name_unresolved(input: &ConditionInput<'_>, cluster: &Cluster) -> Option<Finding> {
    let name = &cluster.params.name;
    let failed = input.failed_lookups.get(name).filter(|_| !cluster.endpoints.is_empty())?;
    let text = format!("`{name}` uses its last known addresses: {}", failed.error);
    Some(Finding { since: Some(failed.since), ..finding_for(name, text) })
}
