//! States of endpoints as text, for the admin API and the conditions.

use std::time::SystemTime;

use outrigger_rt::clock;
use outrigger_snapshot::Endpoint;
use outrigger_types::{EndpointState, Mono};

/// The time of day at `at`.
pub(crate) fn wall_time(at: Mono) -> SystemTime {
    clock::epoch() + at.since(Mono::ZERO)
}

/// Seconds since 1970.
pub(crate) fn unix(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Why an endpoint is in `state`, and since when.
pub(crate) fn state_reason(
    endpoint: &Endpoint,
    state: EndpointState,
) -> (Option<String>, Option<SystemTime>) {
    let with_wall_time = |(at, reason): (Mono, &str)| (Some(reason.to_owned()), Some(wall_time(at)));
    match state {
        EndpointState::Unhealthy | EndpointState::Healthy => {
            let verdict = endpoint.live.health_result();
            (verdict.reason, verdict.since)
        }
        EndpointState::Ejected => {
            let ejection = endpoint.live.ejection().map(|(cause, at)| (at, cause.as_str()));
            ejection.map(with_wall_time).unwrap_or_default()
        }
        EndpointState::Open | EndpointState::HalfOpen => {
            let change = endpoint.live.breaker().last_change().map(|(at, cause)| (at, cause.as_str()));
            change.map(with_wall_time).unwrap_or_default()
        }
    }
}
