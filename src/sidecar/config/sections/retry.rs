//! `retry` of routes, services and `defaults`, and `retry_budget` of services.

use std::time::Duration;

use http::StatusCode;
use serde_json::Value;

use crate::{
    codec::{Count, DURATION, LIMIT, Plain, Size, WAIT},
    codes, defaults,
    fields::{Fields, list},
    keys::{OptionalMapping, keys},
    report::{Report, error},
    shape::Shape,
    suggest::closest,
    tree::{Kind, Node},
    value,
};
use outrigger_policy::call::CallKey;
use outrigger_policy::retry::{
    Backoff, BudgetParams, HedgeParams, MAX_ATTEMPTS, NonIdempotent, RetryCondition, RetryOn, RetryParams,
};

/// What `retry_non_idempotent` may be beside `true` and `false`.
const WITH_KEY: &str = "with_key";
const MAX_RETRIES: u32 = MAX_ATTEMPTS as u32 - 1;
const MAX_BODY: u32 = 16 * 1024 * 1024;
const MAX_PERCENT: u32 = 1000;
const MAX_PER_SECOND: u32 = 100_000;

keys! {
    static RETRY: RetryParams = "retry", "attempts: 2, per_try_timeout: 500ms" {
        "attempts" => attempts: Count(0..=MAX_RETRIES); aliases ["num_retries", "max_retries", "limit"],
        "retry_on" => retry_on: CONDITIONS; aliases ["codes", "conditions"],
        "per_try_timeout" => per_try_timeout: LIMIT; aliases ["timeout"],
        "backoff" => backoff: BACKOFF; aliases ["retry_back_off"],
        "max_body" => max_body: Size(0..=MAX_BODY),
        "retry_non_idempotent" => retry_non_idempotent: NON_IDEMPOTENT,
        "hedge" => hedge: OptionalMapping(&HEDGE, |_| defaults::HEDGE),
    }
}

keys! {
    static BACKOFF: Backoff = "backoff", "base: 25ms, max: 250ms" {
        "min" => min: FIXED_WAIT,
        "base" => base: WAIT; aliases ["base_interval", "initial"],
        "max" => max (>= base): WAIT; aliases ["max_interval"],
    }
    check |params, fields, report| {
        if fields.get("base").is_none() {
            params.base = params.base.min(params.max);
        }
        if params.max < params.base {
            error(codes::OUT_OF_RANGE, fields.span, "`max` is shorter than `base`")
                    .label("the longest wait is `max`").add_to(report);
        }
    };
}

keys! {
    static HEDGE: HedgeParams = "hedge", "percentile: 95, min_delay: 10ms" {
        "percentile" => percentile: Count(50..=99),
        "min_delay" => min_delay: WAIT; aliases ["delay"],
    }
}

keys! {
    static RETRY_BUDGET: BudgetParams = "retry_budget", "percent: 20, min_per_second: 3" {
        "percent" => percent: Count(0..=MAX_PERCENT); aliases ["budget_percent", "retry_ratio", "ratio"],
        "min_per_second" => min_per_second: Count(0..=MAX_PER_SECOND); aliases ["min_retries_per_second"],
    }
}

const FIXED_WAIT: Plain<Duration> = Plain {
    read: DURATION.read,
    show: |wait| if wait.is_zero() { Value::Null } else { (DURATION.show)(wait) },
};

const CONDITIONS: Plain<RetryOn> = Plain { read: retry_on, show: |conditions| conditions.names().into() };

/// `true`, `false` or [`WITH_KEY`].
const NON_IDEMPOTENT: Plain<NonIdempotent> = Plain {
    read: non_idempotent,
    show: |which| match which {
        NonIdempotent::Never => false.into(),
        NonIdempotent::WithKey => WITH_KEY.into(),
        NonIdempotent::Always => true.into(),
    },
};

/// Returns which keys of `timeout` and `retry` a route or a service sets.
pub(crate) fn own_keys(fields: &Fields<'_>) -> Vec<CallKey> {
    let is_set = |key: &CallKey| match key.as_str().split_once('.') {
        Some((section, key)) => fields.get(section).is_some_and(|section| section.get(key).is_some()),
        None => fields.get(key.as_str()).is_some(),
    };
    CallKey::ALL.into_iter().filter(is_set).collect()
}

/// Reports a timeout per attempt that is longer than the timeout of the whole request beside it, and can never expire. An
/// inherited timeout makes nothing invalid: it may change at any time.
pub(crate) fn check_per_try(
    fields: &Fields<'_>,
    params: &RetryParams,
    timeout: Option<Duration>,
    report: &mut Report,
) {
    let node = fields.get("timeout").and(fields.get("retry"));
    let (Some(node), Some(per_try), Some(timeout)) = (node, params.per_try_timeout, timeout) else { return };
    let Some(node) = node.get("per_try_timeout").filter(|_| per_try > timeout) else { return };
    let message = "the timeout of one attempt is longer than that of the whole request";
    error(codes::PER_TRY_TOO_LONG, node.span, message)
        .label("can never expire")
        .help(format!("the timeout of the whole request is {}", value::show_duration(timeout)))
        .add_to(report);
}

fn non_idempotent(node: &Node, report: &mut Report) -> Option<NonIdempotent> {
    if value::is_word(node, WITH_KEY, report) {
        return Some(NonIdempotent::WithKey);
    }
    value::flag(node, report)
        .map(|is_enabled| if is_enabled { NonIdempotent::Always } else { NonIdempotent::Never })
}

fn retry_on(node: &Node, report: &mut Report) -> Option<RetryOn> {
    let mut set = RetryOn::default();
    for item in list(node, "conditions", report)? {
        condition(item, &mut set, report);
    }
    Some(set)
}

fn condition(node: &Node, set: &mut RetryOn, report: &mut Report) {
    report.accepts(node, || {
        RetryCondition::WORDS.iter().map(|(name, _)| Shape::Word(name)).chain([Shape::Number(400..=599)])
    });
    let Some(scalar) = node.scalar() else {
        error(codes::WRONG_TYPE, node.span, "expected a word or a status")
            .label("neither a word nor a status")
            .add_to(report);
        return;
    };
    if let Kind::Unsigned(status) = scalar.kind {
        let status = u16::try_from(status).ok().and_then(|status| StatusCode::from_u16(status).ok());
        match status.filter(|status| status.is_client_error() || status.is_server_error()) {
            Some(status) => set.add_status(status),
            None => {
                let message = format!("{} is not a status from 400 to 599", value::shown(scalar));
                error(codes::OUT_OF_RANGE, node.span, message)
                    .label("only errors can be retried")
                    .add_to(report);
            }
        }
        return;
    }
    let names = || RetryCondition::WORDS.iter().map(|(name, _)| *name);
    if let Some((_, word)) = RetryCondition::WORDS.iter().find(|(name, _)| *name == scalar.text) {
        set.add(*word);
        return;
    }
    let message = format!("{} is not a condition for a retry", value::shown(scalar));
    let all = names().collect::<Vec<_>>().join(", ");
    error(codes::UNKNOWN_WORD, node.span, message)
        .label("unknown")
        .suggest(closest(&scalar.text, names(), &[("timeout", "reset"), ("502-504", "gateway-error")]))
        .note(format!("one of: {all}, or a status from 400 to 599"))
        .add_to(report);
}
