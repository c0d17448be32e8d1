//! The shared configuration with the status of each record, as JSON for the admin API.

use serde_json::{Map, Value, json};

use outrigger_api::API;
use outrigger_config::{self as config, Config, RecordKind};
use outrigger_process::records::{RecordState, SharedRecord, SharedView};

/// Adds the source of an applied item: the store or the file.
pub fn add_source(item: &mut Value, view: &SharedView, kind: RecordKind, name: &str) {
    add_source_of(item, view.applied(kind, name));
}

fn add_source_of(item: &mut Value, record: Option<&SharedRecord>) {
    item["from"] = if record.is_some() { "store" } else { "file" }.into();
    if let Some(record) = record {
        item["revision"] = record.revision.0.into();
        add_restriction(item, record);
    }
}

/// The services that an applied rule or limit is for.
fn destination(record: Option<&SharedRecord>, bundle: &Config) -> String {
    let Some(SharedRecord { record, .. }) = record else { return bundle.directory.local.name.to_string() };
    record.field("destination").unwrap_or_else(|| "*".to_owned())
}

/// Adds the sidecars that an item is restricted to, if it is.
fn add_restriction(item: &mut Value, record: &SharedRecord) {
    if let Some(only) = record.record.only() {
        item["only"] = only;
    }
}

/// A list with all applied items of a kind, and the rejected records with the reasons.
pub fn list(name: &str, kind: RecordKind, items: &[Value], view: &SharedView) -> Value {
    json!({
        "apiVersion": API,
        "kind": name,
        "store_revision": view.revision,
        "items": items,
        "quarantined": quarantined(view, kind),
    })
}

/// Routes that apply to other sidecars.
pub fn routes_elsewhere(view: &SharedView) -> Value {
    elsewhere(view, RecordKind::Route, &[]).collect()
}

/// The rejected records of a kind, with the reasons.
fn quarantined(view: &SharedView, kind: RecordKind) -> Value {
    let left_out = |record: &SharedRecord| match &record.state {
        RecordState::Quarantined { reason, findings } if record.record.kind == kind => Some(json!({
            "name": &*record.record.name,
            "revision": record.revision,
            "reason": reason,
            "findings": findings,
        })),
        RecordState::Quarantined { .. } | RecordState::Applied | RecordState::Elsewhere => None,
    };
    view.records.iter().filter_map(left_out).collect()
}

/// Authorization rules: applied ones, then those of other services.
pub fn intentions(bundle: &Config, view: &SharedView) -> Value {
    let mut section = config::effective_json(bundle)["intentions"].take();
    let mut items: Vec<Value> = section["rules"].as_array_mut().map(std::mem::take).unwrap_or_default();
    for item in &mut items {
        let name = item["name"].as_str().unwrap_or_default().to_owned();
        // An invalid deny rule is applied under its key.
        let widened = name.strip_prefix(RecordKind::Intention.prefix());
        let widened = widened.and_then(|name| view.find(RecordKind::Intention, name));
        let record = view.applied(RecordKind::Intention, &name).or(widened);
        add_source_of(item, record);
        item["destination"] = destination(record, bundle).into();
        item["state"] = record.map_or(&RecordState::Applied, |record| &record.state).as_str().into();
    }
    items.extend(elsewhere(view, RecordKind::Intention, &["source", "action"]));
    let mut json = list("IntentionList", RecordKind::Intention, &items, view);
    json["service"] = (&*bundle.directory.local.name).into();
    json["mode"] = section["mode"].take();
    json["default_action"] = section["default_action"].take();
    json
}

/// Policies of upstream services, key by key, then policies of services that are not used here.
pub fn policies(bundle: &Config, view: &SharedView) -> Value {
    let Value::Object(services) = config::effective_json(bundle)["services"].take() else {
        return Value::Null;
    };
    let item = |(name, service): (String, Value)| {
        let keys = match service {
            Value::Object(keys) => keys.into_iter().filter(|(key, _)| config::is_policy(key)).collect(),
            _ => Map::new(),
        };
        let mut item = json!({ "name": name, "policy": keys, "state": RecordState::Applied.as_str() });
        let record = view.applied(RecordKind::Policy, &name);
        add_source_of(&mut item, record);
        item["shared"] = record.map_or(Value::Null, |record| record.record.keys().into());
        item
    };
    let mut items: Vec<Value> = services.into_iter().map(item).collect();
    items.extend(elsewhere(view, RecordKind::Policy, &[]));
    list("PolicyList", RecordKind::Policy, &items, view)
}

/// Rate limits of this service, then those of others.
pub fn rate_limits(bundle: &Config, view: &SharedView) -> Value {
    let mut all = config::effective_json(bundle)["service"]["rate_limit"].take();
    let limits = &bundle.directory.local.traffic.limits;
    let mut items: Vec<Value> = Vec::with_capacity(limits.len());
    for (item, limit) in all.as_array_mut().into_iter().flatten().zip(limits) {
        let mut item = item.take();
        item["name"] = (&*limit.name).into();
        item["state"] = RecordState::Applied.as_str().into();
        let record = view.applied(RecordKind::Limit, &limit.name);
        add_source_of(&mut item, record);
        item["destination"] = destination(record, bundle).into();
        items.push(item);
    }
    items.extend(elsewhere(view, RecordKind::Limit, &["rate"]));
    let mut json = list("RateLimitList", RecordKind::Limit, &items, view);
    json["service"] = (&*bundle.directory.local.name).into();
    json
}

/// Records of a kind that do not apply to this sidecar, with some of their keys.
fn elsewhere<'v>(
    view: &'v SharedView,
    kind: RecordKind,
    keys: &'v [&'v str],
) -> impl Iterator<Item = Value> + 'v {
    let is_elsewhere =
        move |record: &&SharedRecord| record.record.kind == kind && record.state == RecordState::Elsewhere;
    let wildcard = match kind {
        RecordKind::Intention | RecordKind::Limit => Some("*"),
        RecordKind::Route | RecordKind::Policy | RecordKind::Canary => None,
    };
    view.records.iter().filter(is_elsewhere).map(move |record| {
        let mut item = json!({
            "name": &*record.record.name,
            "destination": record.record.field("destination").or_else(|| wildcard.map(str::to_owned)),
            "from": "store",
            "revision": record.revision,
            "state": record.state.as_str(),
        });
        for key in keys {
            item[*key] = record.record.field(key).into();
        }
        add_restriction(&mut item, record);
        item
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use outrigger_config::{Base, ProcessEnvironment, Record, Text};
    use outrigger_process::records::{SharedRecords, StoredRecord};
    use outrigger_store_core::key::Revision;

    const FILE: &str = "
version: 1
service: { name: web, address: 127.0.0.1:8080 }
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
        let listing = intentions(&bundle, &view);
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
        let listing = policies(&bundle, &view);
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
        let listing = rate_limits(&bundle, &view);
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
        let mut item = json!({ "name": "first" });
        add_source(&mut item, &view, RecordKind::Route, "first");
        assert_eq!(item, json!({ "name": "first", "from": "store", "revision": 1 }));
        let mut item = json!({ "name": "second" });
        add_source(&mut item, &view, RecordKind::Route, "second");
        assert_eq!(item["from"], "file");
        assert_eq!(quarantined(&view, RecordKind::Route)[0]["name"], "second");
        let (_, view) = laid(&[("routes/far", "{ service: api, only: { nodes: [db-1] } }")]);
        let route = &routes_elsewhere(&view)[0];
        assert_eq!((&route["name"], &route["state"]), (&json!("far"), &json!("elsewhere")));
    }
}
