//! Masks values of headers for a client that may only read. Other clients get shared entries as they are written, since they
//! export and apply them. What no client needs is masked where its document is made.

use bytes::Bytes;
use http::StatusCode;
use http_body_util::BodyExt as _;
use serde_json::Value;

use super::{
    Problem,
    endpoints::INTENTIONS,
    response::{AdminResponse, json},
};
use outrigger_config::{MASK, Record, mask_all_headers, mask_rule_headers, mask_secret_headers};
use outrigger_rt::run_blocking;

/// Whether the documents at `path` have settings from shared entries, or their texts.
pub(super) fn applies_to(path: &str) -> bool {
    ["/v1/config", INTENTIONS, "/v1/routes", "/v1/policies", "/v1/ratelimits", "/v1/state", "/v1/state/diff"]
        .contains(&path)
}

/// Returns `response` without those values.
pub(super) async fn mask(response: AdminResponse) -> Result<AdminResponse, Problem> {
    if !response.status().is_success() {
        return Ok(response);
    }
    let (head, body) = response.into_parts();
    let Ok(body) = body.collect().await;
    run_blocking(|| {
        let mut document: Value = serde_json::from_slice(&body.to_bytes())
            .map_err(|_| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "the document cannot be masked"))?;
        mask_document(&mut document);
        Ok(AdminResponse::from_parts(head, json(StatusCode::OK, &document).into_body()))
    })
}

fn mask_document(document: &mut Value) {
    // The effective configuration does not say which of its values are from private entries, so all are masked.
    mask_all_headers(document);

    for item in document.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten() {
        mask_texts(item);
        mask_private_conditions(item);
    }
}

/// `item` may be a row of the list of routes, whose conditions are one text with the values of headers in it.
fn mask_private_conditions(item: &mut Value) {
    let is_private = item.pointer("/only/services").is_some();
    if is_private
        && let Some(Value::String(conditions)) = item.get_mut("conditions")
        && !conditions.is_empty()
    {
        MASK.clone_into(conditions);
    }
}

/// `item` is a shared entry, or the difference between two of its versions.
fn mask_texts(item: &mut Value) {
    let Some(key) = item["key"].as_str().map(str::to_owned) else { return };
    for pointer in ["", "/before", "/after"] {
        let Some(version) = item.pointer_mut(pointer).and_then(Value::as_object_mut) else { continue };
        // An entry that is not UTF-8 is masked as a whole.
        let encoded = version.remove("value_base64").map(|_| "");
        if let Some(text) = version.get("value").and_then(Value::as_str).or(encoded) {
            version.insert("value".to_owned(), mask_entry(&key, text).into());
        }
    }
}

/// Returns the `text` of the shared entry `key` with both kinds of values masked. That of an entry which is not even a mapping
/// is masked as a whole.
fn mask_entry(key: &str, text: &str) -> String {
    let record = Record::from_any_key(key, Bytes::copy_from_slice(text.as_bytes()));
    let is_private = record.as_ref().is_some_and(Record::is_private);
    let Some(written) = record.and_then(|record| record.to_json()).filter(Value::is_object) else {
        return Value::from(MASK).to_string();
    };
    let mut masked = written.clone();
    mask_secret_headers(&mut masked);
    mask_rule_headers(&mut masked);
    // A server has the private entries of all services, and its other users are not meant to.
    if is_private {
        mask_all_headers(&mut masked);
    }
    if masked == written { text.to_owned() } else { masked.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routes_of_the_configuration_lose_the_values_of_all_headers() {
        let route = |value: &str| serde_json::json!({ "name": "a", "headers": { "request": { "set": { "x-team": value } } } });
        let mut document = serde_json::json!({ "routes": [route("hunter2")] });
        mask_document(&mut document);
        assert_eq!(document["routes"][0], route(MASK));
    }

    #[test]
    fn only_a_private_route_loses_its_conditions_in_the_list() {
        let mut document = serde_json::json!({ "items": [
            { "conditions": "header x-team = hunter2", "only": { "services": ["shop"] } },
            { "conditions": "header x-canary = 1" },
        ] });
        mask_document(&mut document);
        assert_eq!(document["items"][0]["conditions"], MASK);
        assert_eq!(document["items"][1]["conditions"], "header x-canary = 1");
    }

    #[test]
    fn an_entry_loses_the_values_that_it_sets_or_matches_and_is_otherwise_shown_as_written() {
        for (key, text) in [
            ("routes/a", "headers: { request: { set: { Authorization: hunter2 } } }"),
            ("routes/a", "match: { headers: [{ name: X-Api-Key, prefix: hunter2 }] }"),
            ("routes/a", "match: { query: [{ name: token, exact: hunter2 }] }"),
            ("routes/a", "headers: { request: { set: { authorization: hunter2"),
            ("routes/a", "{ headers: { request: { set: { x-team: hunter2 } } }, only: { services: [a] } }"),
            ("intentions/a", "permissions: [{ headers: [{ name: x-team, exact: hunter2 }] }]"),
            ("intentions/a", "except: { permissions: [{ headers: [{ name: x-team, regex: hunter2 }] }] }"),
        ] {
            let masked = mask_entry(key, text);
            assert!(!masked.contains("hunter2") && masked.contains(MASK), "{masked}");
        }
        let plain = "match: { headers: [{ name: x-canary, exact: '1' }] } # why";
        assert_eq!(mask_entry("routes/a", plain), plain);
    }
}
