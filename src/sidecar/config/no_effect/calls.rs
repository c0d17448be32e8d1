//! Keys of `retry` without effect. A route and its service each set some of them, so the rules look at what a call gets.

use super::{Cancelled, max_endpoints};
use outrigger_policy::call::CallParams;
use outrigger_snapshot::ClusterParams;

/// Returns the keys that have no effect on any of `calls`, each of which has the service that it goes to.
pub(super) fn cancelled_for_all<'a>(
    calls: impl Iterator<Item = (CallParams, &'a ClusterParams)>,
) -> Cancelled {
    let mut each = calls.map(|(call, service)| cancelled(&call, service));
    let mut for_all = each.next().unwrap_or_default();
    each.for_each(|other| for_all.retain_common(&other));
    for_all
}

fn cancelled(call: &CallParams, service: &ClusterParams) -> Cancelled {
    let CallParams { timeout, retry, .. } = call;
    let mut keys = Cancelled::default();
    if retry.attempts == 0 {
        keys.add(
            &[
                "retry.retry_on",
                "retry.backoff",
                "retry.max_body",
                "retry.retry_non_idempotent",
                "retry.hedge",
            ],
            "has no effect with `retry.attempts: 0`",
            "raise `attempts`, which counts the retries, or remove this key",
        );
        return keys;
    }
    if retry.hedge.is_none() && retry.retry_on.names().is_empty() {
        keys.add(
            &["retry.attempts", "retry.backoff", "retry.retry_non_idempotent"],
            "has no effect with an empty `retry.retry_on`",
            "list the failures to retry, or set `attempts: 0`",
        );
    }
    // Endpoints that cannot be reached are skipped whatever these limits are, but `attempts` does not count those.
    let limited = ["retry.attempts", "retry.backoff", "retry.hedge"];
    if service.retry_budget.percent == 0 && service.retry_budget.min_per_second == 0 {
        keys.add(
            &limited,
            "has no effect: the `retry_budget` of the service is 0",
            "raise `percent` or `min_per_second` of `retry_budget`",
        );
    }
    if service.limits.max_retries == 0 {
        keys.add(
            &limited,
            "has no effect: `limits.max_retries` of the service is 0",
            "raise `limits.max_retries`",
        );
    }
    if max_endpoints(service) == Some(1) {
        keys.add(
            &["retry.hedge"],
            "has no effect: the second attempt needs another endpoint, and `endpoints` has only one",
            "add an endpoint, or remove this key",
        );
    }
    let Some(timeout) = *timeout else { return keys };
    if retry.hedge.is_some_and(|hedge| hedge.min_delay >= timeout) {
        keys.add(
            &["retry.hedge"],
            "has no effect: `timeout` ends the request before `min_delay` has passed",
            "shorten `min_delay`, or raise `timeout`",
        );
    }
    if retry.backoff.min >= timeout {
        keys.add(
            &["retry.backoff.min"],
            "leaves no time for a retry within `timeout`",
            "shorten it, or raise `timeout`",
        );
    }
    keys
}
