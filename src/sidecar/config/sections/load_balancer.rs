//! `load_balancer`, with what else decides about the endpoint for a request: tags and subsets, zones, session affinity.

use std::sync::Arc;

use serde_json::{Map, Value, json};

use crate::{
    codec::{Codec, Count, FLAG, LIMIT, Optional, Plain, Words},
    codes, defaults,
    fields::{AllowMissing, Fields, named_entries},
    form,
    keys::keys,
    report::{Report, error},
    show::{json_mapping, without_nulls},
    tree::Node,
    value,
};
use outrigger_policy::{
    affinity::{AffinityParams, SameSite},
    balance::{BalanceParams, HashOn, Hashing},
    locality::ZoneParams,
};
use outrigger_snapshot::SubsetFallback;
use outrigger_types::{Tags, text_enum};

const MAX_LOAD: u32 = 10_000;

text_enum! {
    enum Policy {
        PeakEwma = "peak_ewma",
        LeastRequest = "least_request",
        RoundRobin = "round_robin",
        WeightedRoundRobin = "weighted_round_robin",
        Random = "random",
        RingHash = "ring_hash",
        Maglev = "maglev",
        JumpHash = "jump_hash",
    }
}

/// `load_balancer`; nothing is inherited if it is set.
pub(crate) const BALANCER: Plain<BalanceParams> = Plain { read, show };

keys! {
    static LOAD_BALANCER = "load_balancer", "policy: round_robin" {
        "policy"; aliases ["algorithm", "strategy", "type"],
        "hash_on"; aliases ["hash_key"],
        "max_load",
        "full_scan",
    }
}

fn read(node: &Node, report: &mut Report) -> Option<BalanceParams> {
    let fields = Fields::open(node, &LOAD_BALANCER, report)?;
    let policy_node = fields.require("policy", "policy: peak_ewma", report)?;
    let policies = Policy::ALL.map(|policy| (policy.as_str(), policy));
    let policy = value::word(policy_node, &policies, &[], report)?;
    let full_scan = fields.value("full_scan", &FLAG, false, report);
    // `peak_ewma` always scans, and says so when it is shown.
    if policy != Policy::LeastRequest && !(policy == Policy::PeakEwma && full_scan) {
        reject_unused(&fields, "full_scan", "only for `least_request`", policy_node, report);
    }
    if !matches!(policy, Policy::RingHash | Policy::Maglev | Policy::JumpHash) {
        let hashes = "only for `ring_hash`, `maglev` and `jump_hash`";
        let unused = reject_unused(&fields, "hash_on", hashes, policy_node, report)
            | reject_unused(&fields, "max_load", hashes, policy_node, report);
        if unused {
            return None;
        }
    }
    Some(match policy {
        Policy::PeakEwma => BalanceParams::PeakEwma,
        Policy::LeastRequest => BalanceParams::LeastRequest { full_scan },
        Policy::RoundRobin => BalanceParams::RoundRobin,
        Policy::WeightedRoundRobin => BalanceParams::WeightedRoundRobin,
        Policy::Random => BalanceParams::Random,
        Policy::RingHash => BalanceParams::RingHash(hashing(&fields, policy_node, report)?),
        Policy::Maglev => BalanceParams::Maglev(hashing(&fields, policy_node, report)?),
        Policy::JumpHash => BalanceParams::JumpHash(hashing(&fields, policy_node, report)?),
    })
}

/// Reports the key if it is present; returns whether it is.
fn reject_unused(fields: &Fields<'_>, key: &str, label: &str, policy: &Node, report: &mut Report) -> bool {
    let Some(node) = fields.get(key) else { return false };
    let message = format!("`{key}` has no effect with this policy");
    error(codes::HASH_ON_UNUSED, node.span, message)
        .label(label)
        .related(policy.span, "not used by this policy")
        .add_to(report);
    true
}

fn hashing(fields: &Fields<'_>, policy: &Node, report: &mut Report) -> Option<Hashing> {
    let max_load_percent = fields.value("max_load", &Optional(Count(100..=MAX_LOAD)), None, report);
    let Some(hash_on) = fields.get("hash_on") else {
        return error(codes::HASH_ON_MISSING, policy.span, "this policy needs `hash_on`")
            .label("needs a hash key")
            .help("for example `hash_on: { header: x-user-id }`")
            .fail(report);
    };
    Some(Hashing { hash_on: hash_key(hash_on, report)?, max_load_percent })
}

keys! {
    static HASH_ON = "hash_on", "header: x-user-id" {
        "header",
        "cookie",
        "path"; aliases ["url"],
        "query",
        "source_address"; aliases ["source_ip", "source"],
    }
}

/// The part of a request that is hashed.
pub(super) const HASH_KEY: Plain<HashOn> = Plain {
    read: hash_key,
    show: |hash_key| match hash_key {
        HashOn::Header(name) => json!({ "header": name.as_str() }),
        HashOn::Cookie(name) => json!({ "cookie": name }),
        HashOn::Path => json!({ "path": true }),
        HashOn::Query(name) => json!({ "query": name }),
        HashOn::SourceAddress => json!({ "source_address": true }),
    },
};

fn hash_key(node: &Node, report: &mut Report) -> Option<HashOn> {
    let fields = Fields::open(node, &HASH_ON, report)?;
    let keys = ["header", "cookie", "query", "path", "source_address"];
    let (key, node) = fields.one_of(&keys, AllowMissing::No, report)?;
    match key {
        "header" => form::header_name(node, report).map(HashOn::Header),
        "cookie" => non_empty_name(node, report).map(HashOn::Cookie),
        "query" => non_empty_name(node, report).map(HashOn::Query),
        "path" => only_true(node, report).map(|()| HashOn::Path),
        _ => only_true(node, report).map(|()| HashOn::SourceAddress),
    }
}

fn non_empty_name(node: &Node, report: &mut Report) -> Option<String> {
    let name = value::text(node, report)?;
    if name.is_empty() {
        return error(codes::MALFORMED, node.span, "the name is empty").label("needs a name").fail(report);
    }
    Some(name.to_owned())
}

/// Reads a key that can only be `true`.
pub(crate) fn only_true(node: &Node, report: &mut Report) -> Option<()> {
    if value::flag(node, report)? {
        return Some(());
    }
    error(codes::MALFORMED, node.span, "must be `true`")
        .label("remove the key instead")
        .help("remove the key to disable it")
        .fail(report)
}

fn show(balance: &BalanceParams) -> Value {
    let policy = match balance {
        BalanceParams::PeakEwma => return json!({ "policy": Policy::PeakEwma.as_str(), "full_scan": true }),
        BalanceParams::LeastRequest { full_scan } => {
            return json!({ "policy": Policy::LeastRequest.as_str(), "full_scan": full_scan });
        }
        BalanceParams::RoundRobin => Policy::RoundRobin,
        BalanceParams::WeightedRoundRobin => Policy::WeightedRoundRobin,
        BalanceParams::Random => Policy::Random,
        BalanceParams::RingHash(_) => Policy::RingHash,
        BalanceParams::Maglev(_) => Policy::Maglev,
        BalanceParams::JumpHash(_) => Policy::JumpHash,
    };
    let hashing = balance.hashing();
    without_nulls(json!({
        "policy": policy.as_str(),
        "hash_on": hashing.map(|hashing| HASH_KEY.show(&hashing.hash_on)),
        "max_load": hashing.and_then(|hashing| hashing.max_load_percent),
    }))
}

const MAX_WEIGHT: u32 = 1000;
const MAX_ENDPOINTS: u32 = 10_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ZoneMode {
    None,
    Aware,
    Local,
    Weighted,
}

const MODES: [(&str, ZoneMode); 4] = [
    ("none", ZoneMode::None),
    ("aware", ZoneMode::Aware),
    ("local", ZoneMode::Local),
    ("weighted", ZoneMode::Weighted),
];

/// Values of `subset_fallback`.
pub(crate) const FALLBACKS: [(&str, SubsetFallback); 2] =
    [("none", SubsetFallback::None), ("any", SubsetFallback::Any)];

/// `zones`; nothing is inherited if it is set.
pub(crate) const ZONE_ROUTING: Plain<ZoneParams> = Plain { read: zones, show: show_zones };
/// `session_affinity`.
pub(super) const AFFINITY: Plain<AffinityParams> = Plain { read: affinity, show: show_affinity };
/// A mapping of tag names to values.
pub(super) const TAGS: Plain<Tags> = Plain { read: tags, show: |tags| json_mapping(tags.iter()) };
/// Tags that endpoints must have; at least one.
pub(super) const SUBSET: Plain<Tags> = Plain { read: subset, show: TAGS.show };

/// Reads a mapping of tag names to values.
pub(crate) fn tags(node: &Node, report: &mut Report) -> Option<Tags> {
    let entries = named_entries(node, "tags to values", report)?;
    let mut pairs = Vec::with_capacity(entries.len());
    for entry in entries {
        if !form::is_name(&entry.key, "/") {
            form::bad_name(entry.key_span, "tag", "/").add_to(report);
            continue;
        }
        let Some(value) = value::text(&entry.value, report) else { continue };
        if !form::is_name(value, "/") {
            form::bad_name(entry.value.span, "tag's value", "/").add_to(report);
            continue;
        }
        pairs.push((entry.key.clone(), value.to_owned()));
    }
    Some(Tags::new(pairs))
}

fn subset(node: &Node, report: &mut Report) -> Option<Tags> {
    let entries = named_entries(node, "tags to values", report)?;
    if entries.is_empty() {
        return error(codes::MISSING_KEY, node.span, "a subset needs at least one tag")
            .label("the mapping is empty")
            .help("write `{ version: v2 }`, or remove the key for all endpoints")
            .fail(report);
    }
    tags(node, report)
}

keys! {
    static ZONES = "zones", "mode: aware" {
        "mode",
        "min_endpoints"; aliases ["min_cluster_size"],
        "weights"; aliases ["locality_weights", "distribute"],
    }
}

fn zones(node: &Node, report: &mut Report) -> Option<ZoneParams> {
    // `zones: local` is short for `zones: { mode: local }`.
    let is_short =
        MODES.iter().any(|(word, mode)| *mode != ZoneMode::Weighted && value::is_word(node, word, report));
    let fields =
        if is_short { Fields::empty(&ZONES, node.span) } else { Fields::open(node, &ZONES, report)? };
    let mode_node = if is_short { node } else { fields.require("mode", "mode: aware", report)? };
    let mode = value::word(mode_node, &MODES, &[], report)?;
    for (key, key_mode) in [("min_endpoints", ZoneMode::Aware), ("weights", ZoneMode::Weighted)] {
        let Some(node) = fields.get(key).filter(|_| key_mode != mode) else { continue };
        error(codes::CHOICE, node.span, format!("`{key}` has no effect with this mode"))
            .label("only for another mode")
            .related(mode_node.span, "not used by this mode")
            .add_to(report);
    }
    Some(match mode {
        ZoneMode::None => ZoneParams::None,
        ZoneMode::Aware => {
            let count = Count(0..=MAX_ENDPOINTS);
            let default = defaults::ZONES_MIN_ENDPOINTS;
            ZoneParams::Aware { min_endpoints: fields.value("min_endpoints", &count, default, report) }
        }
        ZoneMode::Local => ZoneParams::Local,
        ZoneMode::Weighted => {
            ZoneParams::Weighted(fields.required("weights", "weights: { eu-1: 3 }", report, weights)?)
        }
    })
}

fn weights(node: &Node, report: &mut Report) -> Option<Vec<(Box<str>, u32)>> {
    let entries = named_entries(node, "zones to weights", report)?;
    let mut weights = Vec::with_capacity(entries.len());
    for entry in entries {
        let weight = value::number(&entry.value, 0..=MAX_WEIGHT, report);
        weights.extend(weight.map(|weight| (entry.key.as_str().into(), weight)));
    }
    Some(weights)
}

keys! {
    static SESSION_AFFINITY = "session_affinity", "cookie: outrigger-session" {
        "cookie"; aliases ["name", "cookie_name"],
        "ttl"; aliases ["max_age"],
        "path",
        "domain",
        "same_site",
        "secure",
        "http_only",
    }
}

const SAME_SITE: Words<SameSite> =
    Words(&[("lax", SameSite::Lax), ("strict", SameSite::Strict), ("none", SameSite::None)]);

fn show_affinity(params: &AffinityParams) -> Value {
    let AffinityParams { cookie, ttl, path, domain, same_site, secure, http_only } = params;
    // Older releases read what is shown here, so the keys that they lack appear only if they are set.
    without_nulls(json!({
        "cookie": &**cookie,
        "ttl": LIMIT.show(ttl),
        "path": &**path,
        "domain": domain.as_deref(),
        "same_site": (*same_site != SameSite::Lax).then(|| SAME_SITE.show(same_site)),
        "secure": secure,
        "http_only": (!http_only).then_some(false),
    }))
}

fn cookie_domain(node: &Node, report: &mut Report) -> Option<Option<Arc<str>>> {
    let domain = value::text(node, report)?;
    if domain.is_empty() || !domain.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte))
    {
        return error(codes::MALFORMED, node.span, "the domain of a cookie must be a host name")
            .help("write a name such as `shop.example`, without a port")
            .fail(report);
    }
    Some(Some(domain.into()))
}

fn affinity(node: &Node, report: &mut Report) -> Option<AffinityParams> {
    let fields = Fields::open(node, &SESSION_AFFINITY, report)?;
    let cookie = fields.require("cookie", "cookie: outrigger-session", report)?;
    let name = value::text(cookie, report)?;
    // Names of headers and of cookies are both tokens (RFC 9110 §5.6.2).
    if !form::is_name(name, "!#$%&'*+^`|~") {
        return form::bad_name(cookie.span, "cookie", "").fail(report);
    }
    let path = fields.or("path", "/".to_owned(), report, form::path);
    if path.contains(';') {
        return error(codes::MALFORMED, fields.span_of("path"), "the path of a cookie cannot contain `;`")
            .label("`;` ends the attribute")
            .fail(report);
    }
    let params = AffinityParams {
        ttl: fields.value("ttl", &LIMIT, None, report),
        path: path.into(),
        domain: fields.or("domain", None, report, cookie_domain),
        same_site: fields.value("same_site", &SAME_SITE, SameSite::Lax, report),
        secure: fields.or("secure", None, report, |node, report| value::flag(node, report).map(Some)),
        http_only: fields.value("http_only", &FLAG, true, report),
        ..AffinityParams::named(name)
    };
    if params.secure == Some(false) && params.needs_secure() {
        return error(
            codes::MALFORMED,
            fields.span_of("secure"),
            "browsers reject this cookie unless it is secure",
        )
        .label("`same_site: none` and names that begin with `__Secure-` or `__Host-` need it")
        .help("remove `secure: false`")
        .fail(report);
    }
    if name.starts_with("__Host-") && params.domain.is_some() {
        return error(codes::MALFORMED, cookie.span, "browsers reject this cookie because it has a domain")
            .label("a name that begins with `__Host-` allows no `domain`")
            .fail(report);
    }
    Some(params)
}

fn show_zones(zones: &ZoneParams) -> Value {
    match zones {
        ZoneParams::None => json!({ "mode": "none" }),
        ZoneParams::Aware { min_endpoints } => json!({ "mode": "aware", "min_endpoints": min_endpoints }),
        ZoneParams::Local => json!({ "mode": "local" }),
        ZoneParams::Weighted(weights) => {
            let weights: Map<String, Value> =
                weights.iter().map(|(zone, weight)| (zone.to_string(), (*weight).into())).collect();
            json!({ "mode": "weighted", "weights": weights })
        }
    }
}
