//! Describes the limits, faults, timeouts and retries of a route, inbound or outbound.

use std::{sync::Arc, time::Duration};

use crate::explain::{
    answer::Answer,
    settings::{Local, Section},
};
use outrigger_config::RecordKind;
use outrigger_policy::{
    limit::{LimitKey, RateLimitParams},
    percent::Percent,
    retry::{Failure, NonIdempotent, RetryParams},
};
use outrigger_proxy::dry_run::{Check, DryRun};
use outrigger_snapshot::Route;
use outrigger_types::{counted, idempotency_key, short_duration};

/// Describes one check of a request. Returns whether it may pass.
pub(crate) fn passes(
    check: Check,
    local: &Local,
    section: &Section<'_>,
    request: &DryRun<'_>,
    route: &Route,
    answer: &mut Answer,
) -> bool {
    match check {
        Check::Size if request.is_too_large(route) => {
            answer
                .reject("size", 413, "the body is larger than `max_request_size`")
                .at(section.place("max_request_size"));
            return false;
        }
        Check::Override if request.names_unrouted_method() => {
            answer.reject("method", 403, "it names a method that no route publishes for this service");
            return false;
        }
        Check::Rate => describe_rate_limits(local, section, route, answer),
        Check::Fault => return passes_fault(section, request, route, answer),
        // The load is that of the moment. Only the called sidecar has the other two, and describes them.
        Check::Size | Check::Override | Check::Load | Check::Access | Check::External => {}
    }
    true
}

fn passes_fault(section: &Section<'_>, request: &DryRun<'_>, route: &Route, answer: &mut Answer) -> bool {
    let Some(fault) = &route.traffic.fault else { return true };
    let [hit, missed] =
        [0, Percent::ROLLS - 1].map(|roll| fault.params.decide(request.requested_fault(), roll));
    let share = |is_certain: bool| if is_certain { 100.0 } else { fault.params.percent.get() };
    if let Some(delay) = hit.delay {
        let text = format!("{} % are delayed by {}", share(missed.delay.is_some()), short_duration(delay));
        answer.setting("fault", section, "fault", text).problem();
    }
    if let Some(status) = hit.abort {
        let percent = section.shown("fault", share(missed.abort.is_some()).to_string());
        answer
            .reject("fault", status.as_u16(), &format!("a fault is injected into {percent} %"))
            .at(section.place("fault"));
    }
    missed.abort.is_none()
}

/// Describes the idempotency key of an admitted request. Returns whether it may be forwarded.
pub(crate) fn passes_key(
    section: &Section<'_>,
    request: &DryRun<'_>,
    route: &Route,
    answer: &mut Answer,
) -> bool {
    let Some(has_key) = request.has_valid_key(route) else { return true };
    let step = if has_key {
        answer.step("key", "runs once for its `Idempotency-Key`")
    } else {
        answer.reject("key", 400, "it needs a valid `Idempotency-Key`")
    };
    step.at(section.place("idempotency"));
    has_key
}

/// Describes the slots of the local application, if it has a limit.
pub(crate) fn describe_limit(local: &Local, answer: &mut Answer) {
    let own = &local.config.directory.local;
    let Some(limit) = own.concurrency.limit else { return };
    let mut section = local.section(&["service"]);
    section.shared = local.shared.applied(RecordKind::Policy, &own.name);
    let text = format!("each instance takes {limit} at once; others wait for a slot");
    answer.setting("queue", &section, "concurrency.limit", text);
}

pub(crate) fn describe_timeout(section: &Section<'_>, timeout: Option<Duration>, answer: &mut Answer) {
    let limit = timeout.map_or_else(|| "none".to_owned(), short_duration);
    answer.setting("timeout", section, "timeout", format!("{limit} for the request"));
}

/// Each key is inherited on its own, so each has a step.
pub(crate) fn describe_retries(
    section: &Section<'_>,
    request: &DryRun<'_>,
    retry: &RetryParams,
    answer: &mut Answer,
) {
    let head = request.head();
    if let Some(limit) = retry.per_try_timeout {
        answer.setting(
            "timeout",
            section,
            "retry.per_try_timeout",
            format!("{} for each attempt", short_duration(limit)),
        );
    }
    if retry.attempts == 0 {
        answer.setting("retry", section, "retry.attempts", "never");
        return;
    }
    answer.setting("retry", section, "retry.attempts", format!("up to {}", counted(retry.attempts, "time")));
    answer.setting("retry", section, "retry.retry_on", format!("on {}", retry.retry_on.names().join(", ")));
    if retry.retry_on.matches(Failure::NotConnected) {
        let text = format!("also at up to {} other endpoints if not sent", RetryParams::MAX_UNSENT);
        answer.setting("retry", section, "retry.retry_on", text);
    }
    if head.method.is_idempotent() {
        answer.setting("retry", section, "retry.attempts", "also if an endpoint in doubt fails it");
    }
    let has_key = retry.retry_non_idempotent == NonIdempotent::WithKey
        && matches!(idempotency_key(&head.headers), Ok(Some(_)));
    if !retry.may_process_twice(&head.method) && !has_key {
        answer.setting(
            "retry",
            section,
            "retry.retry_non_idempotent",
            format!("not a {} that may have run, except on a gRPC status", head.method),
        );
    } else if let Some(hedge) = &retry.hedge {
        answer.setting(
            "retry",
            section,
            "retry.hedge",
            format!("hedged if slower than p{}", hedge.percentile),
        );
    }
}

/// The key from which a route has its name. One without a name is named after its service.
pub(crate) fn name_key(route: &Section<'_>) -> &'static str {
    ["name", "service"].into_iter().find(|key| route.own(key).is_some()).unwrap_or("split.0.service")
}

fn describe_rate_limits(local: &Local, section: &Section<'_>, route: &Route, answer: &mut Answer) {
    let is_inbound = std::ptr::eq(route, Arc::as_ptr(&local.snapshot.inbound.route));
    for (position, limit) in route.traffic.limits.iter().enumerate() {
        let RateLimitParams { name, rate, burst, key, shadow, .. } = &limit.params;
        let key = match key {
            LimitKey::Route => String::new(),
            LimitKey::SourceAddress => ", by address".to_owned(),
            LimitKey::SourceService => ", by caller".to_owned(),
            LimitKey::Header(name) => format!(", by {name}"),
        };
        let share = limit.shares().map(|shares| shares.share().fraction);
        let scope = if share.is_some() { "for all instances" } else { "at each instance" };
        let (period, shadow) =
            (short_duration(rate.per.duration()), if *shadow { ", not enforced" } else { "" });
        let text =
            format!("{}/{} {scope}, burst {burst}{key}{shadow}", rate.count, period.trim_start_matches('1'));
        // The limit of a route is named after it.
        let text = format!(
            "{text} (`{}`)",
            if is_inbound { name.to_string() } else { section.shown(name_key(section), &**name) }
        );
        let step = answer.setting("rate_limit", section, &format!("rate_limit.{position}"), text);
        step.state = share.map(|share| format!("share {:.0} %", share * 100.0));
        if let Some(entry) = local.entry(RecordKind::Limit, name).filter(|_| is_inbound) {
            step.at(entry);
        }
    }
}
