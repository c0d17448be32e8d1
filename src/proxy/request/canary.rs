//! Fallback from the new version of a canary to the old one: if no instance of the new version is available, its
//! requests go to the old version instead of failing.

use std::sync::Arc;

use super::retry::{AttemptResult, RequestInProgress, RetryLoop};
use crate::message::body::RequestBody;
use outrigger_rt::clock;
use outrigger_snapshot::{Destination, Forward, Route};

/// Returns the destination `chosen`, or, if it has no available endpoint, that of the previous version.
pub(super) fn available_or_previous(forward: &Forward, chosen: usize) -> usize {
    let mut current = chosen;
    while let Some(Destination { cluster, selection, fallback: Some(previous), .. }) =
        forward.destinations.get(current)
        && *previous < current
        && !cluster.has_available(*selection, clock::now())
    {
        current = *previous;
    }
    current
}

/// Returns the original destination for a TCP connection that would go to `chosen`: canaries apply to requests only.
pub(super) fn original(forward: &Forward, chosen: usize) -> Option<&Destination> {
    let mut current = forward.destinations.get(chosen)?;
    while let Some(previous) = current.fallback {
        current = forward.destinations.get(..chosen)?.get(previous)?;
    }
    Some(current)
}

/// Sends the request to the destination `chosen`. If that is a new version without any reachable endpoint, sends it to
/// the previous version. Returns `None` if it was denied in the meantime because the rules changed.
pub(super) async fn run<'a>(
    retries: &mut RetryLoop<'a>,
    (route, forward, chosen): (&Arc<Route>, &'a Forward, usize),
    in_progress: &mut RequestInProgress<'_>,
) -> Option<AttemptResult> {
    let result = retries.run_while_allowed(in_progress).await;
    let chosen = &forward.destinations[chosen];
    let Some(previous) = chosen.fallback.and_then(|previous| forward.destinations.get(previous)) else {
        return result;
    };
    let is_unsent = matches!(&result, Some(Err(error)) if error.failure.is_unsent());
    if !is_unsent || !in_progress.outgoing.body.as_ref().is_some_and(RequestBody::is_replayable) {
        return result;
    }
    let Destination { cluster, selection, metrics, .. } = previous;
    let Some(permit) = cluster.try_begin_request() else { return result };
    chosen.metrics.record_unreachable();
    in_progress.record.service_permit = Some(permit);
    in_progress.record.set_route(route, Some(&cluster.params.name));
    in_progress.record.set_metrics(metrics);
    (retries.cluster, retries.selection, retries.preferred) = (cluster, *selection, None);
    // Boxed, so that the future of every request does not include its size.
    Box::pin(retries.run_while_allowed(in_progress)).await
}
