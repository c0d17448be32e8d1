//! The services that this sidecar calls, as it sees them: for its own status, and for that of the mesh.

use std::{sync::Arc, time::SystemTime};

use serde::{Deserialize, Serialize};

use super::{
    ConditionHistory, Conditions,
    trend::Trend,
    trouble::{AVOIDED_MEMORY, Trouble},
};
use crate::status::endpoint_state::{state_reason, wall_time};
use outrigger_api::{
    rfc3339,
    sidecar::{ConnectionCounts, RequestCounts, ServiceCalls},
};
use outrigger_journal::Journal;
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, Endpoint, EndpointSource, UpstreamTls};
use outrigger_types::{Direction, EndpointState, Mono};

/// A called service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallReport {
    /// Its name.
    pub service: String,
    /// Whether its endpoints are the members of that name.
    pub is_discovered: bool,
    /// The recent requests to it.
    pub requests: RequestCounts,
    /// The rate limit that last rejected one of them.
    pub limit: Option<String>,
    /// Its endpoints with a complaint, and then the others unless they are discovered.
    pub endpoints: Vec<(String, Option<Complaint>)>,
}

/// What a caller finds wrong with an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Complaint {
    /// The condition that reports it.
    pub condition: String,
    /// Continues a sentence that begins with the endpoint.
    pub text: String,
    /// When it began (RFC 3339), if known.
    pub since: Option<String>,
}

/// Which services [`Conditions::call_reports`] covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// All that are in the file, or were called lately.
    All,
    /// Those with recent requests or a complaint.
    Notable,
}

impl Conditions {
    /// State of the upstream services as seen by this sidecar; those with problems come first, and idle ones last.
    pub fn calls(&self, connections: &[ConnectionCounts]) -> Vec<ServiceCalls> {
        let (snapshot, now, history) = (self.parts.cell.load(), clock::now(), self.lock());
        let call = |cluster: &Arc<Cluster>| {
            let trend = history.trends.outbound(&cluster.params.name);
            let recent = trend.map(Trend::recent_counts).unwrap_or_default();
            let is_usable = |one: &&Arc<Endpoint>| {
                let is_broken = |(trouble, _): (Trouble, _)| {
                    trouble.is_confirmed() && !matches!(trouble, Trouble::Slow { .. })
                };
                history.unavailable(one, now).is_none() && !history.troubles.of(one).is_some_and(is_broken)
            };
            ServiceCalls {
                service: cluster.params.name.to_string(),
                endpoints: cluster.endpoints.len(),
                usable: cluster.endpoints.iter().filter(is_usable).count(),
                median_ms: trend.and_then(Trend::median).map(|median| median.as_secs_f64() * 1000.0),
                attempts: recent.attempts,
                failed: recent.failures,
                requests: match history.requests(cluster, trend) {
                    RequestCounts { total: 0, stuck: 0, .. } => {
                        as_requests(connections, &cluster.params.name)
                    }
                    requests => requests,
                },
            }
        };
        let shown = |cluster: &Arc<Cluster>| {
            let is_concerned = history.recent_calls.concerns(&snapshot, cluster, now);
            Some(call(cluster))
                .filter(|call| is_concerned || (call.usable > 0 && call.usable == call.endpoints))
        };
        let mut calls: Vec<_> = snapshot.clusters_in_use().filter_map(shown).collect();
        calls.sort_by_key(|one| {
            (
                harmed(&one.requests) == 0,
                one.usable == one.endpoints,
                one.failed == 0,
                one.requests.total == 0,
            )
        });
        calls.truncate(MAX_UPSTREAMS);
        calls
    }

    /// The recent requests to the application, and the services that it calls.
    pub fn call_reports(&self, coverage: Coverage) -> (RequestCounts, Vec<CallReport>) {
        let (snapshot, now, history) = (self.parts.cell.load(), clock::now(), self.lock());
        let report = |cluster: &Arc<Cluster>| {
            let (name, is_discovered) = (
                &cluster.params.name,
                matches!(cluster.params.source, EndpointSource::Mesh)
                    && cluster.params.instances_of.is_none()
                    && !matches!(cluster.tls, UpstreamTls::Pods(_)),
            );
            let trend = history.trends.outbound(name);
            let requests = history.requests(cluster, trend);
            let is_needed = |one: &Endpoint| {
                !cluster.is_standby(one)
                    && cluster.versions.as_ref().is_none_or(|versions| !versions.keeps_out(one))
            };
            let mut endpoints: Vec<_> = cluster
                .endpoints
                .iter()
                .map(|one| (one, history.complaint(one, now).filter(|_| is_needed(one))))
                .collect();
            endpoints.retain(|(_, complaint)| complaint.is_some() || !is_discovered);
            endpoints.sort_by_key(|(_, complaint)| complaint.is_none());
            let is_notable = requests != RequestCounts::default()
                || trend.is_some_and(|trend| trend.recent_counts().attempts > 0)
                || endpoints.first().is_some_and(|(_, complaint)| complaint.is_some())
                || cluster.endpoints.is_empty();
            let endpoints = endpoints.into_iter().map(|(one, complaint)| (one.label.to_string(), complaint));
            (is_notable || coverage == Coverage::All).then(|| CallReport {
                service: name.to_string(),
                is_discovered,
                limit: (requests.limited > 0).then(|| last_limit(&self.parts.state.journal, name)).flatten(),
                requests,
                endpoints: endpoints.collect(),
            })
        };
        let inbound = history.requests(&snapshot.inbound.cluster, Some(history.trends.inbound()));
        let services =
            snapshot.clusters_in_use().filter(|one| history.recent_calls.concerns(&snapshot, one, now));
        let by_address = history.addresses.requests().into_iter().filter_map(harmed_by_address);
        (inbound, services.filter_map(report).chain(by_address).collect())
    }
}

/// The report about the requests that have passed through to `service`, unless all were served.
fn harmed_by_address((service, requests): (&str, RequestCounts)) -> Option<CallReport> {
    (harmed(&requests) > 0).then(|| CallReport {
        service: service.to_owned(),
        is_discovered: true,
        requests,
        ..CallReport::default()
    })
}

/// What became of the recent connections to a service that gets no requests.
fn as_requests(connections: &[ConnectionCounts], service: &str) -> RequestCounts {
    let sum = |count: fn(&ConnectionCounts) -> u64| {
        let outbound =
            connections.iter().filter(|one| one.direction.as_deref() == Some(Direction::Outbound.as_str()));
        u32::try_from(outbound.filter(|one| one.to == service).map(count).sum::<u64>()).unwrap_or(u32::MAX)
    };
    let (failed, denied) = (sum(|one| one.failed), sum(|one| one.denied));
    RequestCounts {
        total: sum(|one| one.total).max(failed.saturating_add(denied)),
        failed,
        denied,
        ..RequestCounts::default()
    }
}

/// The name of the rate limit of `service` that last rejected a request of this sidecar.
pub(super) fn last_limit(journal: &Journal, service: &str) -> Option<String> {
    // Without an attempt it was the limit of a route here.
    let limited = journal.kept().into_iter().filter(|one| {
        one.direction == Direction::Outbound
            && one.is_limited()
            && !one.attempts.is_empty()
            && one.texts().service == service
    });
    Some(limited.max_by_key(|one| one.ended)?.texts().rule.to_owned()).filter(|name| !name.is_empty())
}

/// The number of requests that were not served.
pub fn harmed(requests: &RequestCounts) -> u64 {
    let RequestCounts { failed, denied, limited, cancelled, stuck, .. } = *requests;
    [failed, denied, limited, cancelled, stuck].into_iter().map(u64::from).sum()
}

impl ConditionHistory {
    /// Why an endpoint gets no requests at present, and since when; `None` if it does.
    pub(super) fn unavailable(&self, endpoint: &Endpoint, now: Mono) -> Option<(String, Option<SystemTime>)> {
        let (state, waits) = (endpoint.state(now), endpoint.live.waits().read());
        let has_just_failed =
            waits.failures > 0 && waits.responded_at.is_some_and(|at| now.since(at) < AVOIDED_MEMORY);
        // The breaker of the last endpoint stays closed, whatever happens.
        let is_failing = || self.trends.outbound(&endpoint.service).and_then(Trend::failing).is_some();
        let what = match state {
            EndpointState::Healthy if endpoint.live.is_reachable() || !is_failing() => return None,
            EndpointState::Unhealthy => "fails its health check",
            EndpointState::Ejected => "is ejected",
            _ if !endpoint.live.is_reachable() => "is unreachable",
            // The next request probes it, and none has failed lately.
            EndpointState::HalfOpen if !has_just_failed => return None,
            EndpointState::Healthy | EndpointState::HalfOpen | EndpointState::Open => {
                "has an open circuit breaker"
            }
        };
        let (reason, since) = state_reason(endpoint, state);
        let reason = reason.map(|reason| format!(" ({})", reason.replace('_', " "))).unwrap_or_default();
        Some((format!("{what}{reason}"), since))
    }

    fn complaint(&self, endpoint: &Endpoint, now: Mono) -> Option<Complaint> {
        // What the requests met says more than what the sidecar did about it.
        let trouble = self.troubles.of(endpoint).filter(|_| endpoint.live.is_reachable());
        let (condition, text, since) = match (trouble, self.unavailable(endpoint, now)) {
            (Some((trouble, since)), unavailable) if trouble.is_confirmed() || unavailable.is_none() => {
                (condition_of(trouble), trouble.text(), Some(wall_time(since)))
            }
            (_, Some((text, since))) => ("endpoints-out", text, since),
            (_, None) => self
                .troubles
                .of(endpoint)
                .map(|(_, since)| ("endpoints-out", "is unreachable".to_owned(), Some(wall_time(since))))?,
        };
        Some(Complaint { condition: condition.to_owned(), text, since: since.map(rfc3339) })
    }

    fn requests(&self, cluster: &Cluster, trend: Option<&Trend>) -> RequestCounts {
        let stuck = cluster.endpoints.iter().map(|one| match self.troubles.of(one) {
            Some((Trouble::Silent { stuck, .. } | Trouble::Stalled { stuck, .. }, _)) => stuck,
            _ => 0,
        });
        RequestCounts { stuck: stuck.sum(), ..trend.map(Trend::recent_requests).unwrap_or_default() }
    }
}

/// The name of the condition that reports `trouble`.
pub(super) fn condition_of(trouble: Trouble) -> &'static str {
    match trouble {
        _ if !trouble.is_confirmed() => "endpoint-late",
        Trouble::Silent { .. } | Trouble::Stalled { .. } | Trouble::Unfinished { .. } => "endpoint-hanging",
        Trouble::Failing { .. } => "endpoint-failing",
        Trouble::Slow { .. } => "endpoint-slow",
    }
}

/// Most services in the status.
const MAX_UPSTREAMS: usize = 20;
