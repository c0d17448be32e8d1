//! The shared configuration with the status of each record, as documents of the admin API.

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use outrigger_api::shared::{
    AppliedPolicy, EntryDestination, IntentionEnforcement, IntentionItem, IntentionList, ListStatus,
    ListedEntry, PolicyItem, PolicyList, QuarantinedEntry, RateLimitItem, RateLimitKey, RateLimitList,
    RateLimitShare, RouteElsewhere,
};
use outrigger_config::{self as config, Config, RecordKind};
use outrigger_process::records::{RecordState, SharedRecord, SharedView};
use outrigger_snapshot::RateLimiter;

/// Name and origin of an applied item: the store or the file.
pub fn applied_entry(view: &SharedView, kind: RecordKind, name: &str) -> ListedEntry {
    listed(name, view.applied(kind, name), None)
}

/// The applied revision, and the rejected records of a kind with the reasons.
pub fn list_status(view: &SharedView, kind: RecordKind) -> ListStatus {
    let left_out = |record: &SharedRecord| match &record.state {
        RecordState::Quarantined { reason, findings } if record.record.kind == kind => {
            Some(QuarantinedEntry {
                name: record.record.name.to_string(),
                revision: record.revision.0,
                reason: reason.clone(),
                findings: (**findings).clone(),
            })
        }
        RecordState::Quarantined { .. } | RecordState::Applied | RecordState::Elsewhere => None,
    };
    ListStatus {
        store_revision: view.revision.0,
        quarantined: view.records.iter().filter_map(left_out).collect(),
    }
}

/// Routes that apply to other sidecars.
pub fn routes_elsewhere(view: &SharedView) -> Vec<RouteElsewhere> {
    let item = |(entry, record)| RouteElsewhere { entry, destination: named_destination(record) };
    elsewhere(view, RecordKind::Route).map(item).collect()
}

/// Authorization rules: applied ones, then those of other services.
pub fn intentions(bundle: &Config, view: &SharedView) -> IntentionList {
    let EffectiveIntentions { mode, default_action, rules } = effective(bundle, "/intentions");
    let applied = rules.into_iter().map(|rule| {
        let name = &rule.entry.name;
        // An invalid deny rule is applied under its key.
        let widened = name.strip_prefix(RecordKind::Intention.prefix());
        let widened = widened.and_then(|name| view.find(RecordKind::Intention, name));
        let record = view.applied(RecordKind::Intention, name).or(widened);
        let state = record.map_or(&RecordState::Applied, |record| &record.state);
        IntentionItem {
            entry: listed(name, record, Some(state)),
            destination: destination(record, bundle),
            ..rule
        }
    });
    let others = elsewhere(view, RecordKind::Intention).map(|(entry, record)| IntentionItem {
        entry,
        source: record.record.field("source"),
        action: record.record.field("action"),
        destination: destination(Some(record), bundle),
        settings: conditions(record),
    });
    let service = bundle.directory.local.name.to_string();
    IntentionList {
        items: applied.chain(others).collect(),
        enforcement: Some(IntentionEnforcement { service, mode, default_action }),
        status: Some(list_status(view, RecordKind::Intention)),
    }
}

/// The default of the mesh, the policies of upstream services, key by key, then policies of services that are not used here.
pub fn policies(bundle: &Config, view: &SharedView) -> PolicyList {
    let mut services: Map<String, Value> = effective(bundle, "/services");
    if let Some(list) = &bundle.directory.local.egress
        && list.policy.as_deref() != Some(config::ALL_SERVICES)
    {
        let name = list.policy.as_ref().unwrap_or(&bundle.directory.local.name);
        services.entry(&**name).or_insert(Value::Null)["egress"] = effective(bundle, "/service/egress");
    }
    let local = &bundle.directory.local;
    let is_shared =
        view.applied(RecordKind::Policy, &local.name).is_some_and(|one| one.record.has_concurrency());
    if is_shared || local.concurrency.limit.is_some() {
        services.entry(&*local.name).or_insert(Value::Null)["concurrency"]["limit"] =
            local.concurrency.limit.unwrap_or(0).into();
    }
    let default =
        view.applied(RecordKind::Policy, config::ALL_SERVICES).map(|SharedRecord { record, .. }| {
            let written = record.to_json().unwrap_or_default();
            let keys = record.keys().into_iter().map(|key| (key.clone(), written[&key].clone()));
            (config::ALL_SERVICES.to_owned(), Value::Object(keys.collect()))
        });
    let applied = default.into_iter().chain(services).map(|(name, service)| {
        let policy = match service {
            Value::Object(keys) => keys.into_iter().filter(|(key, _)| config::is_policy(key)).collect(),
            _ => Map::new(),
        };
        let record = view.applied(RecordKind::Policy, &name);
        PolicyItem {
            entry: listed(&name, record, Some(&RecordState::Applied)),
            applied: Some(AppliedPolicy { policy, shared: record.map(|record| record.record.keys()) }),
            elsewhere: None,
        }
    });
    let others = elsewhere(view, RecordKind::Policy).map(|(entry, record)| PolicyItem {
        entry,
        applied: None,
        elsewhere: Some(named_destination(record)),
    });
    PolicyList { items: applied.chain(others).collect(), status: Some(list_status(view, RecordKind::Policy)) }
}

/// Rate limits of this service, then those of others. `running` are the limits of inbound requests.
pub fn rate_limits(bundle: &Config, view: &SharedView, running: &[RateLimiter]) -> RateLimitList {
    let shown: Vec<RateLimitItem> = effective(bundle, "/service/rate_limit");
    let applied = shown.into_iter().zip(&bundle.directory.local.traffic.limits).map(|(item, limit)| {
        let record = view.applied(RecordKind::Limit, &limit.name);
        let entry = listed(&limit.name, record, Some(&RecordState::Applied));
        let share =
            running.iter().find(|limiter| limiter.params.name == limit.name).and_then(rate_limit_share);
        RateLimitItem { entry, share, destination: destination(record, bundle), ..item }
    });
    let others = elsewhere(view, RecordKind::Limit).map(|(entry, record)| RateLimitItem {
        entry,
        rate: record.record.field("rate"),
        key: Some(match record.record.field("key.header") {
            Some(header) => RateLimitKey::Header { header },
            None => RateLimitKey::Property(record.record.field("key").unwrap_or_else(|| "route".to_owned())),
        }),
        scope: record.record.field("scope").or_else(|| Some("instance".to_owned())),
        share: None,
        destination: destination(Some(record), bundle),
        settings: Map::from_iter([(
            "shadow".to_owned(),
            record.record.field("shadow").is_some_and(|text| text.eq_ignore_ascii_case("true")).into(),
        )]),
    });
    RateLimitList {
        items: applied.chain(others).collect(),
        service: Some(bundle.directory.local.name.to_string()),
        status: Some(list_status(view, RecordKind::Limit)),
    }
}

/// The share of this instance, if the limit has the scope `mesh`.
fn rate_limit_share(limiter: &RateLimiter) -> Option<RateLimitShare> {
    let share = limiter.shares()?.share();
    let per_second = share.fraction * limiter.params.rate.per_second();
    Some(RateLimitShare {
        fraction: share.fraction,
        per_second,
        instances: share.instances,
        cut_off: limiter.shares()?.is_cut_off(),
    })
}

/// The section `intentions` of the effective configuration.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EffectiveIntentions {
    mode: Option<String>,
    default_action: Option<String>,
    rules: Vec<IntentionItem>,
}

/// A section of the effective configuration, where secrets are masked; empty if it is missing.
fn effective<T: Default + DeserializeOwned>(bundle: &Config, pointer: &str) -> T {
    let section = config::effective_json(bundle).pointer_mut(pointer).map(Value::take);
    section.and_then(|section| serde_json::from_value(section).ok()).unwrap_or_default()
}

/// `record` is `None` for an item of the file.
fn listed(name: &str, record: Option<&SharedRecord>, state: Option<&RecordState>) -> ListedEntry {
    ListedEntry {
        name: name.to_owned(),
        from: if record.is_some() { "store" } else { "file" }.to_owned(),
        revision: record.map(|record| record.revision.0),
        state: state.map(|state| state.as_str().to_owned()),
        only: record.and_then(|record| record.record.only()),
    }
}

/// The services that a rule or limit is for.
fn destination(record: Option<&SharedRecord>, bundle: &Config) -> String {
    let Some(SharedRecord { record, .. }) = record else { return bundle.directory.local.name.to_string() };
    record.field("destination").unwrap_or_else(|| "*".to_owned())
}

/// The keys that limit a rule to some requests, as they are written.
fn conditions(record: &SharedRecord) -> Map<String, Value> {
    let mut rule = record.record.to_json().unwrap_or_default();
    config::mask_secret_headers(&mut rule);
    ["permissions", "role", "claims", "ports", "except"]
        .into_iter()
        .filter_map(|key| Some((key.to_owned(), rule.get(key)?.clone())))
        .collect()
}

fn named_destination(record: &SharedRecord) -> EntryDestination {
    EntryDestination { destination: record.record.field("destination") }
}

/// Records of a kind that do not apply to this sidecar.
fn elsewhere(view: &SharedView, kind: RecordKind) -> impl Iterator<Item = (ListedEntry, &SharedRecord)> {
    let is_elsewhere =
        move |record: &&SharedRecord| record.record.kind == kind && record.state == RecordState::Elsewhere;
    let records = view.records.iter().filter(is_elsewhere);
    records.map(|record| (listed(&record.record.name, Some(record), Some(&record.state)), record))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;

    use super::*;
    use outrigger_config::{Base, ProcessEnvironment, Record, Text};
    use outrigger_process::records::{SharedRecords, StoredRecord};
    use outrigger_store_core::key::Revision;

    const FILE: &str = "
version: 1
service: { name: web, address: 192.0.2.1:8080 }
mtls: { mode: disabled }
services: { api: { endpoints: [127.0.0.1:9000] } }
routes: [{ name: first, service: api }]
intentions: { rules: [{ name: own, source: shop, action: allow }] }
";

    fn laid(items: &[(&str, &str)]) -> (Config, SharedView) {
        let text = Text::read("outrigger.yaml", FILE.as_bytes()).unwrap();
        let base = Base::load(&text, &ProcessEnvironment).unwrap();
        let items = items.iter().zip(1..).map(|((key, text), revision)| {
            let record = Record::from_key(key, Bytes::copy_from_slice(text.as_bytes())).unwrap();
            StoredRecord { record, revision: Revision(revision) }
        });
        let records = SharedRecords { revision: Revision(9), items: items.collect() };
        let overlaid = base.overlay(&records.records());
        (overlaid.bundle, SharedView::new(&records, &overlaid.statuses))
    }

    #[test]
    fn rules_are_listed_with_origin_and_destination() {
        let (bundle, view) = laid(&[
            ("intentions/a", "{ source: x, action: deny }"),
            ("intentions/b", "{ source: y, action: allow, destination: shop }"),
            ("intentions/c", "{ source: y, action: perhaps }"),
        ]);
        let listing = json!(intentions(&bundle, &view));
        let short: Vec<String> = listing["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| {
                let field = |key: &str| item[key].as_str().unwrap_or("-").to_owned();
                ["name", "source", "action", "destination", "from", "state"].map(field).join(" ")
            })
            .collect();
        assert_eq!(
            short,
            [
                "own shop allow web file applied",
                "a x deny * store applied",
                "intentions/c y deny * store quarantined",
                "b y allow shop store elsewhere"
            ]
        );
        assert_eq!((&listing["items"][1]["revision"], &listing["store_revision"]), (&json!(1), &json!(9)));
        let left = &listing["quarantined"][0];
        assert_eq!((&left["name"], &left["revision"]), (&json!("c"), &json!(3)));
        assert!(left["reason"].as_str().unwrap().starts_with("OR"), "{left}");
    }

    #[test]
    fn policies_and_limits_are_listed_with_their_shared_parts() {
        let (bundle, view) = laid(&[
            ("policies/api", "{ slow_start: 9s }"),
            ("policies/far", "{ slow_start: 9s }"),
            ("ratelimits/all", "{ rate: 5/s }"),
            ("ratelimits/far", "{ rate: 6/s, destination: shop }"),
            ("ratelimits/here", "{ rate: 7/s, only: { services: [web] } }"),
            ("ratelimits/there", "{ rate: 8/s, only: { zones: [eu-1] } }"),
            ("ratelimits/bad", "{ rate: 6 }"),
        ]);
        let listing = json!(policies(&bundle, &view));
        let api = &listing["items"][0];
        assert_eq!(
            (&api["name"], &api["from"], &api["revision"]),
            (&json!("api"), &json!("store"), &json!(1))
        );
        assert_eq!((&api["policy"]["slow_start"], &api["shared"]), (&json!("9s"), &json!(["slow_start"])));
        assert_eq!(api["policy"]["endpoints"], Value::Null);
        assert_eq!(
            (&listing["items"][1]["name"], &listing["items"][1]["state"]),
            (&json!("far"), &json!("elsewhere"))
        );
        let listing = json!(rate_limits(&bundle, &view, &[]));
        let short: Vec<String> = listing["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| {
                let field = |key: &str| item[key].as_str().unwrap_or("-").to_owned();
                ["name", "rate", "destination", "from", "state"].map(field).join(" ")
            })
            .collect();
        assert_eq!(
            short,
            [
                "all 5/s * store applied",
                "here 7/s * store applied",
                "far 6/s shop store elsewhere",
                "there 8/s * store elsewhere"
            ]
        );
        assert_eq!(listing["items"][1]["only"], json!({ "services": ["web"] }));
        assert_eq!(listing["items"][3]["only"], json!({ "zones": ["eu-1"] }));
        assert_eq!(listing["quarantined"][0]["name"], "bad");
    }

    #[test]
    fn a_route_of_the_file_that_was_replaced_is_from_the_store() {
        let (_, view) =
            laid(&[("routes/first", "{ service: api }"), ("routes/second", "{ service: nobody }")]);
        let item = json!(applied_entry(&view, RecordKind::Route, "first"));
        assert_eq!(item, json!({ "name": "first", "from": "store", "revision": 1 }));
        let item = json!(applied_entry(&view, RecordKind::Route, "second"));
        assert_eq!(item["from"], "file");
        assert_eq!(list_status(&view, RecordKind::Route).quarantined[0].name, "second");
        let (_, view) = laid(&[("routes/far", "{ service: api, only: { nodes: [db-1] } }")]);
        let route = json!(routes_elsewhere(&view)[0]);
        assert_eq!((&route["name"], &route["state"]), (&json!("far"), &json!("elsewhere")));
    }
}
