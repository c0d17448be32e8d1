//! Rate limits, fault injection, mirroring, idempotency, concurrency limits and overload protection.

use std::{num::NonZeroU32, time::Duration};

use http::{HeaderName, StatusCode};
use serde_json::{Value, json};

use super::load_balancer::SUBSET;
use crate::{
    codec::{
        Codec, Count, DURATION, FLAG, LARGE_SIZE, Optional, OptionalList, OrZero, Plain, Size, WAIT, Words,
    },
    codes, defaults,
    fields::{AllowMissing, Fields},
    form,
    keys::{OptionalMapping, all, keys},
    report::{Report, error},
    shape::Shape,
    span::Span,
    tree::{Content, Node},
    value,
};
use outrigger_policy::{
    concurrency::{ConcurrencyMode, ConcurrencyParams},
    fault::FaultParams,
    idempotency::{Credential, IdempotencyParams, KeyScope, OtherCredentials, WhenUnknown, WithoutStore},
    limit::{LimitKey, LimitScope, Period, Rate, RateLimitParams},
    overload::{Action, OverloadParams},
    percent::Percent,
    traffic::MirrorParams,
};
use outrigger_types::Tags;

const MAX_RATE: u32 = 1_000_000_000;
const MAX_BURST: u32 = 1_000_000_000;
const MAX_KEYS: u32 = 10_000_000;
/// As many as a rule of the Gateway API can have.
const MAX_MIRRORS: usize = 16;
/// Must fit into one value of the store, with its headers and encoded as text.
const MAX_RESPONSE: u32 = 256 * 1024;
/// Limits of a lease in the store.
const TTL: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(86_400);

/// `rate_limit`: one limit or a list. The limits have no names yet.
pub(super) const RATE_LIMITS: Plain<Vec<RateLimitParams>> = Plain {
    read: |node, report| {
        report.accepts(node, || [Shape::List]);
        Some(node.one_or_more().iter().filter_map(|item| rate_limit(item, report)).collect())
    },
    show: |limits| match limits.as_slice() {
        [] => Value::Null,
        limits => limits.iter().map(|limit| RATE_LIMIT.show(limit)).collect(),
    },
};

keys! {
    static RATE_LIMIT: RateLimitParams = "rate_limit", "rate: 100/s, burst: 50, key: source_address" {
        "rate" => rate: RATE; needs "100/s"; aliases ["requests_per_unit", "limit", "average"],
        "burst" => burst: Count(1..=MAX_BURST); aliases ["max_tokens"],
        "key" => key: KEY; aliases ["descriptor"],
        "scope" => scope: Words(&LIMIT_SCOPES),
        "shadow" => shadow: FLAG; aliases ["dry_run"],
        "max_keys" => max_keys: Count(1..=MAX_KEYS),
    }
    // The name follows from the position in the list.
    rest { name: _ }
    check |limit, fields, _| {
        if fields.get("burst").is_none() {
            limit.burst = limit.rate.count;
        }
    };
}

const LIMIT_SCOPES: [(&str, LimitScope); 2] =
    [("instance", LimitScope::Instance), ("mesh", LimitScope::Mesh)];
pub(crate) const SOURCE_SERVICE: &str = "source_service";

/// Reports settings that need other sections of the file.
pub(crate) fn check(root: &Fields<'_>, report: &mut Report) {
    check_rate_limits(root, report);
    check_idempotency(root, report);
}

/// Reports rate limits that cannot work where they are.
fn check_rate_limits(root: &Fields<'_>, report: &mut Report) {
    fn limits(node: &Node) -> &[Node] {
        node.get("rate_limit").map_or(&[], Node::one_or_more)
    }
    let routes = root.get("routes").map_or(&[][..], Node::items);
    for span in routes.iter().flat_map(limits).filter_map(|limit| has_word(limit, "key", SOURCE_SERVICE)) {
        error(codes::CHOICE, span, "a route cannot limit by `source_service`")
            .label("its clients present no certificate")
            .help("set the limit in `service.rate_limit` of the called service")
            .add_to(report);
    }
    if root.get("mesh").is_none() {
        let all = root.get("service").into_iter().chain(routes).flat_map(limits);
        for span in all.filter_map(|limit| has_word(limit, "scope", "mesh")) {
            error(codes::CHOICE, span, "`scope: mesh` needs the section `mesh`")
                .label("this sidecar cannot find the other instances")
                .help("remove `scope` to count at each instance")
                .add_to(report);
        }
    }
}

/// The position of `word`, if it is the value of `key` in `limit`.
pub(crate) fn has_word(limit: &Node, key: &str, word: &str) -> Option<Span> {
    let value = limit.get(key)?;
    (value.scalar()?.text == word).then_some(value.span)
}

fn rate_limit(node: &Node, report: &mut Report) -> Option<RateLimitParams> {
    let default = RateLimitParams {
        name: "".into(),
        rate: Rate { count: NonZeroU32::MIN, per: Period::Second },
        burst: NonZeroU32::MIN,
        key: LimitKey::Route,
        scope: LimitScope::Instance,
        shadow: false,
        max_keys: defaults::MAX_RATE_LIMIT_KEYS,
    };
    RATE_LIMIT.read(node, &default, report)
}

const RATE: Plain<Rate> = Plain {
    read: rate,
    show: |Rate { count, per }| {
        let unit = Period::WORDS.iter().find(|(_, period)| period == per).map_or("s", |(word, _)| word);
        format!("{count}/{unit}").into()
    },
};

const KEY: Plain<LimitKey> = Plain {
    read: key,
    show: |key| match key {
        LimitKey::Route => "route".into(),
        LimitKey::SourceAddress => "source_address".into(),
        LimitKey::SourceService => SOURCE_SERVICE.into(),
        LimitKey::Header(name) => json!({ "header": name.as_str() }),
    },
};

/// Reads a rate such as `100/s`, `30/m` or `5/h`.
fn rate(node: &Node, report: &mut Report) -> Option<Rate> {
    let scalar = value::text_scalar(node, "a rate", "100/s", report)?;
    let parsed = scalar.text.split_once('/').and_then(|(count, unit)| {
        let (_, per) = *Period::WORDS.iter().find(|(word, _)| *word == unit)?;
        let count = count.parse::<u32>().ok().filter(|count| *count <= MAX_RATE)?;
        Some(Rate { count: NonZeroU32::new(count)?, per })
    });
    parsed.or_else(|| {
        error(codes::BAD_QUANTITY, node.span, format!("{} is not a rate", value::shown(scalar)))
            .label(format!("expected a number from 1 to {MAX_RATE}, a slash and one of s, m, h"))
            .help("for example `100/s` or `30/m`")
            .fail(report)
    })
}

keys! {
    static RATE_LIMIT_KEY = "key", "header: x-tenant" {
        "header",
    }
}

fn key(node: &Node, report: &mut Report) -> Option<LimitKey> {
    if !matches!(node.content, Content::Map(_)) {
        let words = [
            ("route", LimitKey::Route),
            ("source_address", LimitKey::SourceAddress),
            (SOURCE_SERVICE, LimitKey::SourceService),
        ];
        return value::word_or(node, &words, &[], &["{ header: NAME }"], report);
    }
    let fields = Fields::open(node, &RATE_LIMIT_KEY, report)?;
    let (_, node) = fields.one_of(&["header"], AllowMissing::No, report)?;
    form::header_name(node, report).map(LimitKey::Header)
}

/// `max_request_size`: the maximum size of a request body; zero means no limit.
pub(super) const MAX_REQUEST: Plain<u64> =
    Plain { read: LARGE_SIZE.read, show: |max| if *max == 0 { Value::Null } else { LARGE_SIZE.show(max) } };

const PERCENT: Plain<Percent> = Plain {
    read: value::percent,
    show: |percent| match percent.get() {
        whole if whole.fract() == 0.0 => json!(whole as u8),
        percent => json!(percent),
    },
};

/// `fault`; nothing is inherited.
pub(crate) const FAULTS: OptionalMapping<FaultParams> = OptionalMapping(&FAULT, |_| defaults::FAULT);

keys! {
    static FAULT: FaultParams = "fault", "delay: 200ms, percent: 1" {
        "delay" => delay: Optional(WAIT); aliases ["fixed_delay"],
        "abort" => abort: Optional(Plain { read: abort, show: |status| status.as_u16().into() });
            aliases ["http_status", "status"],
        "percent" => percent: PERCENT; aliases ["percentage"],
        "headers" => headers: FLAG,
    }
    check |params, fields, report| {
        if fields.get("delay").is_none() && fields.get("abort").is_none() && !params.headers {
            error(codes::CHOICE, fields.span, "the fault has no effect")
                    .label("needs one of `delay`, `abort`, `headers: true`").add_to(report);
        }
    };
}

fn abort(node: &Node, report: &mut Report) -> Option<StatusCode> {
    value::number(node, 400..=599, report).and_then(|status| StatusCode::from_u16(status).ok())
}

keys! {
    static MIRROR = "mirror", "service: api-shadow, percent: 5" {
        "service"; aliases ["cluster", "backend"],
        "subset",
        "percent"; aliases ["percentage"],
    }
}

/// Reads `mirror`: one or a list. Returns the nodes of the services, which the caller reads.
pub(super) fn mirrors<'n>(node: &'n Node, report: &mut Report) -> Option<Vec<(&'n Node, Tags, Percent)>> {
    report.accepts(node, || [Shape::List]);
    if node.items().len() > MAX_MIRRORS {
        return error(codes::OUT_OF_RANGE, node.span, format!("more than {MAX_MIRRORS} mirrors"))
            .label("too many")
            .fail(report);
    }
    let mirror = |node: &'n Node| {
        let fields = Fields::open(node, &MIRROR, report)?;
        let percent = fields.value("percent", &PERCENT, Percent::ALL, report);
        let subset = fields.value("subset", &SUBSET, Tags::default(), report);
        Some((fields.require("service", "service: api-shadow", report)?, subset, percent))
    };
    Some(node.one_or_more().iter().filter_map(mirror).collect())
}

/// Formats `mirror` as in the file.
pub(super) fn show_mirrors(mirrors: &[MirrorParams]) -> Value {
    let show = |MirrorParams { service, subset, percent }: &MirrorParams| {
        let mut mirror = json!({ "service": &**service, "percent": (PERCENT.show)(percent) });
        if !subset.is_empty() {
            mirror["subset"] = SUBSET.show(subset);
        }
        mirror
    };
    match mirrors {
        [] => Value::Null,
        [mirror] => show(mirror),
        mirrors => mirrors.iter().map(show).collect(),
    }
}

/// `idempotency`; nothing is inherited.
pub(crate) const IDEMPOTENCY_SECTION: OptionalMapping<IdempotencyParams> =
    OptionalMapping(&IDEMPOTENCY, |_| defaults::IDEMPOTENCY);

keys! {
    static IDEMPOTENCY: IdempotencyParams = "idempotency", "ttl: 1h" {
        "ttl" => ttl: DURATION; aliases ["expiry"],
        "wait" => wait: WAIT; aliases ["timeout"],
        "max_response_size" => max_response: Size(0..=MAX_RESPONSE); aliases ["max_size"],
        "required" => required: FLAG,
        "unknown" => unknown: Words(&[("refuse", WhenUnknown::Refuse), ("run", WhenUnknown::Run)]),
        "without_store" => without_store:
            Words(&[("refuse", WithoutStore::Refuse), ("run", WithoutStore::Run)]),
        "scope" => scope:
            Words(&[("user", KeyScope::User), ("caller", KeyScope::Caller), ("service", KeyScope::Service)]),
        "credentials" => credentials: CREDENTIALS,
        "other_credentials" => other_credentials:
            Words(&[
                ("refuse_repetition", OtherCredentials::RefuseRepetition),
                ("refuse", OtherCredentials::Refuse),
                ("run", OtherCredentials::Run),
            ]),
    }
    check |params, fields, report| {
        let about_users = [
            ("credentials", !params.credentials.is_empty()),
            ("other_credentials", params.other_credentials == OtherCredentials::Refuse),
        ];
        for (key, is_set) in about_users {
            if is_set && params.scope != KeyScope::User {
                error(codes::CHOICE, fields.span_of(key), format!("`{key}` needs `scope: user`"))
                    .label("in a wider scope, all users get the same response")
                    .add_to(report);
            }
        }
        if !TTL.contains(&params.ttl) {
            error(codes::OUT_OF_RANGE, fields.span_of("ttl"), "`ttl` is out of range")
                .label("expected 1s to 24h")
                .add_to(report);
        }
    };
}

/// Begins an item of `credentials` that names a cookie.
const COOKIE_PREFIX: &str = "cookie:";

const CREDENTIALS: OptionalList<Credential> = OptionalList(
    "header names or `cookie:NAME`",
    Plain {
        read: |node, report| match value::text(node, report)?.strip_prefix(COOKIE_PREFIX).map(str::trim) {
            // Names of headers and of cookies are both tokens (RFC 9110 §5.6.2).
            Some(name) if HeaderName::try_from(name).is_ok() => Some(Credential::Cookie(name.to_owned())),
            Some(_) => form::bad_name(node.span, "cookie", "").fail(report),
            None => form::header_name(node, report).map(Credential::Header),
        },
        show: |credential| match credential {
            Credential::Header(name) => name.as_str().into(),
            Credential::Cookie(name) => format!("{COOKIE_PREFIX}{name}").into(),
        },
    },
);

/// Reports `idempotency` if there is no store.
fn check_idempotency(root: &Fields<'_>, report: &mut Report) {
    if root.get("store").is_some() {
        return;
    }
    let routes = root.get("routes").map_or(&[][..], Node::items);
    for node in root.get("service").into_iter().chain(routes) {
        if let Some(node) = node.get("idempotency") {
            error(codes::CHOICE, node.span, "`idempotency` needs `store`")
                .label("all sidecars must know which requests were executed")
                .add_to(report);
        }
    }
}

const MODES: [(&str, ConcurrencyMode); 3] = [
    ("observe", ConcurrencyMode::Observe),
    ("enforce", ConcurrencyMode::Enforce),
    ("off", ConcurrencyMode::Off),
];

keys! {
    static CONCURRENCY: ConcurrencyParams = "concurrency", "limit: 4" {
        "limit" => limit: FIXED_LIMIT; aliases ["maxconn", "max_concurrency", "workers"],
        "mode" => mode: Words(&MODES); aliases ["enabled"],
        "min" => min: Count(1..=1_000_000); aliases ["min_limit"],
        "max" => max (>= min): Count(1..=1_000_000); aliases ["max_limit"],
    }
    check |params, fields, report| {
        if fields.get("min").is_none() {
            params.min = params.min.min(params.max);
        }
        if params.max < params.min {
            let message = "`max` is smaller than `min`";
            error(codes::OUT_OF_RANGE, fields.span, message).label("the range is empty").add_to(report);
        }
    };
}

const FIXED_LIMIT: OrZero<Count> = OrZero(Count(0..=1_000_000));

keys! {
    static POLICY_CONCURRENCY: ConcurrencyParams = "concurrency", "limit: 4" {
        "limit" => limit: FIXED_LIMIT; needs "4"; aliases ["maxconn", "max_concurrency", "workers", "max"],
    }
    rest { .. }
}

const THRESHOLD: Count = Count(1..=100);

keys! {
    static OVERLOAD: OverloadParams = "overload", "max_memory: 256MiB" {
        "enabled" => enabled: FLAG,
        "max_memory" => max_memory: OrZero(LARGE_SIZE); aliases ["memory", "max_heap_size_bytes"],
        "max_lag" => max_lag: WAIT,
        "stop_keep_alive" in all.thresholds[Action::StopKeepAlive as usize]: THRESHOLD;
            aliases ["disable_http_keepalive"],
        "shed_low_priority" in all.thresholds[Action::ShedLowPriority as usize]: THRESHOLD,
        "refuse_requests" in all.thresholds[Action::RefuseRequests as usize]: THRESHOLD,
        "stop_accepting" in all.thresholds[Action::StopAccepting as usize]: THRESHOLD,
    }
    rest { thresholds: _ }
}

/// `connection_rate` of `listeners`: a rate, or `none`.
pub(super) const CONNECTION_RATE: Plain<Option<RateLimitParams>> = Plain {
    read: connection_rate,
    show: |limit| limit.as_ref().map_or_else(|| "none".into(), |limit| RATE.show(&limit.rate)),
};

fn connection_rate(node: &Node, report: &mut Report) -> Option<Option<RateLimitParams>> {
    if value::is_word(node, "none", report) {
        return Some(None);
    }
    let rate = rate(node, report)?;
    Some(Some(RateLimitParams {
        name: "connections".into(),
        rate,
        burst: rate.count,
        key: LimitKey::Route,
        scope: LimitScope::Instance,
        shadow: false,
        max_keys: 1,
    }))
}
