//! Small sections for the whole process: `version`, `workers`, `defaults`, `reload`, `shutdown`.

use std::time::Duration;

use super::{
    load_balancer::{BALANCER, FALLBACKS, ZONE_ROUTING},
    mtls::Mtls,
    resilience::{BREAKER, LIMITS, OUTLIERS, PANIC_THRESHOLD},
    retry::{self, RETRY, RETRY_BUDGET},
};
use crate::{
    ReloadParams,
    codec::{Codec, Count, DURATION, FLAG, LIMIT, Optional, Plain, WAIT, Words, at_least},
    codes,
    defaults::Inherited,
    fields::Fields,
    keys::keys,
    report::{Report, warning},
    tree::Node,
    value,
};
use outrigger_rt::ShutdownParams;
use outrigger_snapshot::{UpstreamTlsParams, listeners::MtlsMode};

/// Reads the version of the format.
pub(crate) fn version(node: &Node, report: &mut Report) -> Option<u32> {
    value::number(node, 1..=1, report)
}

/// Number of threads for requests.
pub(crate) const WORKERS: Optional<Count> = Optional(Count(1..=1024));
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn inherited(root: &Fields<'_>, mtls: &Mtls, report: &mut Report) -> Inherited {
    let mut inherited = Inherited::builtin();
    if mtls.listener.mode != MtlsMode::Disabled {
        inherited.tls = UpstreamTlsParams::Mesh;
    }
    root.value("defaults", &DEFAULTS, inherited, report)
}

keys! {
    static DEFAULTS: Inherited = "defaults", "timeout: 15s" {
        "timeout" => timeout: LIMIT; aliases ["request_timeout"],
        "connect_timeout" => connect_timeout: WAIT,
        "idle_timeout" => idle_timeout: POOL_IDLE_TIMEOUT,
        "load_balancer" => balance: BALANCER; aliases ["lb", "balance"],
        "retry" => retry: RETRY,
        "retry_budget" => retry_budget: RETRY_BUDGET,
        "circuit_breaker" => circuit_breaker: BREAKER,
        "outlier_detection" => outlier_detection: OUTLIERS,
        "slow_start" => slow_start: DURATION,
        "zones" => zones: ZONE_ROUTING,
        "limits" => limits: LIMITS,
        "panic_threshold" => panic_threshold_percent: PANIC_THRESHOLD,
        "subset_fallback" => subset_fallback: Words(&FALLBACKS),
    }
    rest { tls: _ }
    check |params, fields, report| {
        retry::check_per_try(fields, &params.retry, params.timeout, report);
    };
}

/// `idle_timeout` of pooled connections.
pub(crate) const POOL_IDLE_TIMEOUT: Plain<Duration> = Plain { read: idle_timeout, show: DURATION.show };

/// Reads the idle timeout of pooled connections; warns if it is longer than that of common servers.
fn idle_timeout(node: &Node, report: &mut Report) -> Option<Duration> {
    let value = WAIT.read(node, &Duration::ZERO, report)?;
    if value > Duration::from_secs(60) {
        warning(codes::LONG_IDLE, node.span, "idle connections are kept for longer than 60s")
            .label("many servers close them earlier")
            .help("stay below the idle timeout of the server, or use the default of 10s")
            .add_to(report);
    }
    Some(value)
}

keys! {
    static RELOAD: ReloadParams = "reload", "watch: true, interval: 1s" {
        "watch" => watch: FLAG,
        "interval" => interval: at_least(MIN_POLL_INTERVAL),
    }
    later ["strict"];
}

keys! {
    static SHUTDOWN: ShutdownParams = "shutdown", "grace: 5s, drain_timeout: 30s" {
        "grace" => grace: DURATION; aliases ["grace_period"],
        "drain_timeout" => drain_timeout: DURATION; aliases ["timeout", "drain"],
    }
}
