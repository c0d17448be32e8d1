//! `circuit_breaker`, `outlier_detection` and `limits` of services and of `defaults`.

use serde_json::Value;

use crate::{
    codec::{Codec, Count, DURATION, LIMIT, OrNone, OrZero, Plain, WAIT, Words, is_off},
    codes, defaults,
    fields::Fields,
    keys::{OptionalMapping, all, keys},
    report::{Report, error},
    tree::Node,
    value,
};
use outrigger_policy::{
    breaker::{BreakerParams, ErrorRate, MAX_PROBES, SlowCalls},
    classify::CountedErrors,
    outlier::{FailurePercentageParams, OutlierParams, SuccessRateParams},
};
use outrigger_snapshot::Limits;

const MAX_COUNT: u32 = 1_000_000;
/// In thousandths, as in Envoy. No endpoint deviates by more than ten standard deviations.
const MAX_STDEV_FACTOR: u32 = 10_000;

const COUNTED_ERRORS: [(&str, CountedErrors); 2] =
    [("gateway", CountedErrors::Gateway), ("5xx", CountedErrors::ServerErrors)];

const PERCENT: Count = Count(1..=100);
const COUNT: Count = Count(1..=MAX_COUNT);
const COUNT_OR_NONE: Count = Count(0..=MAX_COUNT);

/// `circuit_breaker`, or `none`. Missing values are inherited, or the built-in defaults.
pub(crate) const BREAKER: OrNone<OptionalMapping<BreakerParams>> =
    OrNone(OptionalMapping(&CIRCUIT_BREAKER, |inherited| inherited.unwrap_or(defaults::CIRCUIT_BREAKER)));
/// `outlier_detection`, or `none`. Missing values are inherited, or the built-in defaults.
pub(crate) const OUTLIERS: OrNone<OptionalMapping<OutlierParams>> =
    OrNone(OptionalMapping(&OUTLIER_DETECTION, |inherited| inherited.unwrap_or(defaults::OUTLIER_DETECTION)));

/// `panic_threshold`: a percentage, or `auto`.
pub(crate) const PANIC_THRESHOLD: Plain<Option<u8>> = Plain {
    read: |node, report| match value::is_word(node, AUTO, report) {
        true => Some(None),
        false => value::number(node, 0..=100, report).map(Some),
    },
    show: |percent| percent.map_or_else(|| AUTO.into(), Value::from),
};
/// The default of `panic_threshold`.
pub(crate) const AUTO: &str = "auto";

keys! {
    static CIRCUIT_BREAKER: BreakerParams = "circuit_breaker", "consecutive_errors: 7, open_time: 1s" {
        "errors" => errors: Words(&COUNTED_ERRORS),
        "consecutive_errors" => consecutive_errors: COUNT_OR_NONE;
            aliases ["max_failures", "consecutive_5xx", "threshold"],
        "error_rate" in all: RateOrNone,
        "slow_calls" => slow_calls: OrNone(OptionalMapping(&SLOW_CALLS, |_| defaults::SLOW_CALLS)),
        "open_time" => open_time: WAIT; aliases ["base_ejection_time", "min_penalty", "wait_duration"],
        "max_open_time" => max_open_time (>= open_time): WAIT; aliases ["max_penalty", "max_ejection_time"],
        "half_open_requests" => half_open_requests: Count(1..=MAX_PROBES); aliases ["probes"],
    }
    rest { error_rate: _, window: _, min_requests: _, probe_timeout: _ }
    check |params, fields, report| {
        apply_legacy_default(&mut params.errors, fields, &["consecutive_errors", "error_rate"]);
        if fields.get("open_time").is_none() {
            params.open_time = params.open_time.min(params.max_open_time);
        }
        if params.max_open_time < params.open_time {
            error(codes::OUT_OF_RANGE, fields.span, "`max_open_time` is shorter than `open_time`")
                    .label("the first open period is `open_time`").add_to(report);
        }
    };
}

keys! {
    static ERROR_RATE: BreakerParams = "error_rate", "percent: 50, window: 10s, min_requests: 20" {
        "percent" in rate.percent: PERCENT; aliases ["threshold"],
        "window" => window: WAIT; aliases ["interval"],
        "min_requests" => min_requests: COUNT; aliases ["request_volume"],
    }
    rest { .. }
}

keys! {
    static SLOW_CALLS: SlowCalls = "slow_calls", "duration: 1s, percent: 80" {
        "duration" => duration: WAIT; needs "1s"; aliases ["slower_than"],
        "percent" => percent: PERCENT; aliases ["threshold"],
    }
}

keys! {
    static OUTLIER_DETECTION: OutlierParams = "outlier_detection", "interval: 10s, base_ejection_time: 30s" {
        "errors" => errors: Words(&COUNTED_ERRORS),
        "consecutive_5xx" in all.consecutive.any_5xx: COUNT_OR_NONE;
            aliases ["consecutive_errors", "consecutive5xxErrors"],
        "consecutive_gateway_failure" in all.consecutive.gateway_failure: COUNT_OR_NONE;
            aliases ["consecutive_gateway_errors"],
        "consecutive_local_origin_failure" in all.consecutive.local_origin_failure: COUNT_OR_NONE,
        "interval" => interval: WAIT,
        "base_ejection_time" => base_ejection_time: WAIT,
        "max_ejection_time" => max_ejection_time: WAIT,
        "max_ejection_time_jitter" => max_ejection_time_jitter: DURATION,
        "max_ejection_percent" => max_ejection_percent: Count(0..=100),
        "success_rate_minimum_hosts" in success_rate.minimum_hosts: COUNT,
        "success_rate_request_volume" in success_rate.request_volume: COUNT,
        "success_rate_stdev_factor" in success_rate.stdev_factor: Count(0..=MAX_STDEV_FACTOR),
        "failure_percentage_threshold" in failure_percentage.threshold: Count(0..=100),
        "failure_percentage_minimum_hosts" in failure_percentage.minimum_hosts: COUNT,
        "failure_percentage_request_volume" in failure_percentage.request_volume: COUNT,
    }
    rest { consecutive: _, success_rate: _, failure_percentage: _ }
    check |params, fields, _| {
        let comparisons = OUTLIER_DETECTION.section.known.iter().copied();
        let comparisons = comparisons.filter(|key| key.starts_with("success_") || key.starts_with("failure_"));
        apply_legacy_default(&mut params.errors, fields, &comparisons.collect::<Vec<_>>());
        // As in Envoy, 0 disables a comparison.
        params.success_rate = params.success_rate.filter(|rate| rate.stdev_factor > 0);
        params.failure_percentage = params.failure_percentage.filter(|failures| failures.threshold > 0);
    };
}

keys! {
    static LIMITS: Limits = "limits", "max_connections: 1024" {
        "max_requests" => max_requests: Count(1..=MAX_COUNT),
        "max_retries" => max_retries: Count(0..=MAX_COUNT),
        "max_connections" => max_connections: Count(1..=MAX_COUNT); aliases ["maxconn"],
        "max_pending_requests" => max_pending_requests: Count(0..=MAX_COUNT); aliases ["max_pending"],
        "queue_timeout" => queue_timeout: WAIT,
        "max_requests_per_connection" => max_requests_per_connection: OrZero(Count(0..=u32::MAX)),
        "max_connection_age" => max_connection_age: LIMIT; aliases ["max_connection_duration"],
    }
}

/// Counts every 5xx if `errors` is not set but one of `thresholds` is, for compatibility with older files.
fn apply_legacy_default(errors: &mut CountedErrors, fields: &Fields<'_>, thresholds: &[&str]) {
    if fields.get("errors").is_none() && thresholds.iter().any(|key| fields.get(key).is_some()) {
        *errors = CountedErrors::ServerErrors;
    }
}

fn rate(params: &mut BreakerParams) -> &mut ErrorRate {
    params.error_rate.get_or_insert(ErrorRate { percent: defaults::ERROR_PERCENT })
}

fn success_rate(params: &mut OutlierParams) -> &mut SuccessRateParams {
    params.success_rate.get_or_insert(SuccessRateParams { stdev_factor: 0, ..defaults::SUCCESS_RATE })
}

fn failure_percentage(params: &mut OutlierParams) -> &mut FailurePercentageParams {
    let off = FailurePercentageParams { threshold: 0, ..defaults::FAILURE_PERCENTAGE };
    params.failure_percentage.get_or_insert(off)
}

/// `error_rate`, or `none`. Its window and minimum also apply to slow calls, so they stay without it.
struct RateOrNone;

impl Codec<BreakerParams> for RateOrNone {
    fn read(&self, node: &Node, default: &BreakerParams, report: &mut Report) -> Option<BreakerParams> {
        if is_off(node, report) {
            return Some(BreakerParams { error_rate: None, ..*default });
        }
        let mut default = *default;
        rate(&mut default);
        ERROR_RATE.read(node, &default, report)
    }

    fn show(&self, params: &BreakerParams) -> Value {
        if params.error_rate.is_some() { ERROR_RATE.show(params) } else { "none".into() }
    }
}
