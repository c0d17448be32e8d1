//! Checks docs/reference/metrics.md against the code: it must list each metric with its help text, and all label values.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use outrigger_types::{Circuit, Flag, GrpcStatus, Hop, Priority};

const PAGE: &str = include_str!("../../../../../docs/reference/metrics.md");
const LOGS: &str = include_str!("../../../../../docs/reference/logs.md");

/// Labels whose values do not come from the code.
const OPEN: [&str; 13] = [
    "instances_of",
    "peer",
    "source",
    "service",
    "route",
    "limit",
    "issuer",
    "hash",
    "version",
    "revision",
    "rustc",
    "tls_provider",
    "metric",
];

/// A table row of the page.
struct Row {
    kind: &'static str,
    help: &'static str,
    /// By label name; empty for labels that many metrics share.
    labels: BTreeMap<&'static str, BTreeSet<&'static str>>,
}

/// Returns the words between backticks.
fn words(text: &'static str) -> impl Iterator<Item = &'static str> {
    text.split('`').skip(1).step_by(2)
}

fn rows() -> BTreeMap<&'static str, Row> {
    let rows = PAGE.lines().filter_map(|line| line.strip_prefix("| `")?.strip_suffix(" |"));
    let metric = |row: &'static str| {
        // Rows about labels have fewer cells.
        let [name, kind, help, labels] = row.split(" | ").collect::<Vec<_>>().try_into().ok()?;
        let label = |label| {
            let mut words = words(label);
            Some((words.next()?, words.collect()))
        };
        Some((
            name.trim_end_matches('`'),
            Row { kind, help, labels: labels.split("; ").filter_map(label).collect() },
        ))
    };
    rows.filter_map(metric).collect()
}

/// Returns the documented values of a label that many metrics share.
fn shared(label: &str) -> BTreeSet<&'static str> {
    let marked = format!("`{label}`");
    let line = PAGE
        .lines()
        .find(|line| line.starts_with("| `") && line.split(" | ").next().unwrap().contains(&marked));
    let reasons = if matches!(label, "hop" | "reason") { LOGS } else { "" };
    line.into_iter().flat_map(words).chain(words(reasons)).collect()
}

/// Creates every series whose labels are fixed in the code.
fn everything() -> Arc<Registry> {
    let registry = full_registry();
    let http = HttpMetrics::resolve(&registry, Direction::Outbound, "shop", "all");
    for flag in Flag::ALL {
        http.observe(&RequestOutcome { flag, ..ok() });
    }
    for method in ["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "TRACE", "PATCH", "QUERY", "X"] {
        http.observe(&RequestOutcome { method: &method.parse().unwrap(), ..ok() });
    }
    for code in 0..20_u8 {
        http.record_grpc_call(Some(GrpcStatus::parse(code.to_string().as_bytes())));
    }
    http.record_grpc_call(None);
    for hop in [Hop::Client, Hop::Sidecar, Hop::Upstream, Hop::RemoteSidecar, Hop::Application] {
        http.record_failure(hop, "no_route");
    }
    for reason in [
        RetryReason::Connect,
        RetryReason::Reset,
        RetryReason::Timeout,
        RetryReason::Status,
        RetryReason::Refused,
    ] {
        http.record_retry(reason);
    }
    ClusterMetrics::resolve(&registry, "shop").record_circuit_change(Circuit::Open);
    ClusterMetrics::note_instances(&registry, "shop", "web");
    let authz = AuthzMetrics::new(&registry, "web");
    for action in [AuthzAction::Allow, AuthzAction::Deny, AuthzAction::AuditDeny] {
        for reason in [
            AuthzReason::Intention,
            AuthzReason::Default,
            AuthzReason::NoIdentity,
            AuthzReason::Token,
            AuthzReason::ExtAuthz,
        ] {
            authz.record_decision(action, reason);
        }
    }
    ConcurrencyMetrics::resolve(&registry).record_over_limit(Priority::Default, true);
    let config = ConfigMetrics::resolve(&registry);
    for trigger in [
        ReloadTrigger::Start,
        ReloadTrigger::File,
        ReloadTrigger::Signal,
        ReloadTrigger::Api,
        ReloadTrigger::Store,
    ] {
        for outcome in [ReloadOutcome::Success, ReloadOutcome::Unchanged, ReloadOutcome::Failure] {
            config.record_reload(trigger, outcome, SystemTime::UNIX_EPOCH);
        }
    }
    resolve_others(&registry);
    registry
}

/// Creates the metrics that have all of their series from the start.
fn resolve_others(registry: &Arc<Registry>) {
    drop(AdminMetrics::resolve(registry));
    drop(CaMetrics::resolve(registry));
    let certificates = CertificateMetrics::resolve(registry);
    for kind in ["leaf", "ca"] {
        certificates.set_validity(kind, SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH);
    }
    drop(CaCopyMetrics::resolve(registry));
    drop(DnsMetrics::resolve(registry, "shop"));
    drop(ExtAuthzMetrics::resolve(registry));
    drop(FaultMetrics::resolve(registry, "all"));
    drop(JwksMetrics::resolve(registry, "idp"));
    drop(JwtMetrics::resolve(registry, Some("idp")));
    drop(MirrorMetrics::resolve(registry, "shop"));
    drop(OverloadMetrics::resolve(registry));
    drop(PassthroughMetrics::resolve(registry, Direction::Outbound));
    PeerMetrics::resolve(registry, Direction::Inbound, "web").record_end(registry, TcpResult::Denied);
    QuorumMetrics::resolve(registry).publish(&QuorumStats::default());
    QuorumMetrics::resolve(registry).set_disagreeing(0);
    drop(RateLimitMetrics::resolve(registry, "all"));
    drop(ReplicaMetrics::resolve(registry));
    SharedMetrics::resolve(registry).set_records(1, 1, 1);
    drop(SpanMetrics::resolve(registry));
    drop(SlotMetrics::resolve(registry));
    drop(ClusterMetrics::resolve(registry, "shop").resolve_queue("shop"));
    drop(VersionMetrics::resolve(registry, Direction::Outbound, "shop", "v1"));
    drop(StoreMetrics::resolve(registry));
    drop(TcpMetrics::resolve(registry, Direction::Outbound, "db"));
    TlsMetrics::resolve(registry, Direction::Inbound, &["expired"])
        .record_edge_handshake("ok", Duration::ZERO);
}

#[test]
fn each_metric_is_documented_with_its_type_and_help() {
    let rows = rows();
    let registry = everything();
    let histograms: Vec<&Family> = registry.lock().histograms.values().map(|(family, _)| *family).collect();
    for family in all_families().chain(histograms) {
        let row = rows.get(family.name).unwrap_or_else(|| panic!("{} is not documented", family.name));
        let kind = match family.kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram(_) => "histogram",
        };
        assert_eq!((row.kind, row.help), (kind, family.help), "{}", family.name);
    }
    let text = registry.render(Mono::ZERO);
    let exists = |name: &str| {
        text.contains(&format!("# TYPE {name} ")) || all_families().any(|family| family.name == name)
    };
    let stale: Vec<_> = rows.keys().filter(|name| !exists(name)).collect();
    assert!(stale.is_empty(), "documented metrics that do not exist: {stale:?}");
}

#[test]
fn each_label_value_is_documented() {
    let rows = rows();
    for line in everything().render(Mono::ZERO).lines().filter(|line| !line.starts_with('#')) {
        let Some((name, rest)) = line.split_once('{') else { continue };
        let base = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
        let row = rows.get(name).or_else(|| rows.get(base?)).unwrap_or_else(|| panic!("{line}"));
        let labels = rest.rsplit_once('}').unwrap().0;
        for (label, value) in labels.split("\",").filter_map(|label| label.split_once("=\"")) {
            let value = value.trim_end_matches('"');
            if label == "le" {
                continue;
            }
            let own = row.labels.get(label).unwrap_or_else(|| panic!("{label} of {name} is not documented"));
            let known = |value| own.contains(value) || (own.is_empty() && shared(label).contains(value));
            let is_status = label == "status" && value.parse().is_ok_and(|code| (100..600).contains(&code))
                || label == "grpc_status" && value.parse().is_ok_and(|code: u8| code <= 16);
            assert!(
                OPEN.contains(&label) || value.is_empty() || is_status || known(value),
                "{label}={value}: {line}"
            );
        }
    }
}
