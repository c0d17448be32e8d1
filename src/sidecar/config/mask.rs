//! Masks secrets in the effective configuration and in shared entries.

use serde_json::Value;

use outrigger_telemetry::access_log::is_secret;

/// Placeholder for secrets.
pub const MASK: &str = "***";

/// Keys whose value has headers or query parameters with their values.
pub(super) const HEADER_KEYS: [&str; 4] = ["set", "add", "headers", "query"];

/// Masks the value at `pointer`, and all values that were inherited from it.
pub(super) fn value_at(document: &mut Value, pointer: &str) {
    // Values of `defaults` also appear in every route and service.
    if let Some(key) = pointer.strip_prefix("/defaults/") {
        for list in ["routes", "services"] {
            let indices: Vec<String> = match document.get(list) {
                Some(Value::Array(items)) => (0..items.len()).map(|index| index.to_string()).collect(),
                Some(Value::Object(items)) => items.keys().map(|name| name.replace('~', "~0")).collect(),
                _ => Vec::new(),
            };
            for index in indices {
                value(document, &format!("/{list}/{index}/{key}"));
            }
        }
        value(document, &format!("/service/{key}"));
        value(document, pointer);
        return;
    }
    if let Some((service, key)) = pointer.strip_prefix("/services/").and_then(|rest| rest.split_once('/'))
        && (key == "timeout" || key.starts_with("retry/"))
    {
        in_routes_to(document, service, key);
    }
    // Header names are shown in lower case. If the structure differs, mask a larger part instead of nothing.
    let mut pointer = pointer;
    while !value(document, pointer) && !value(document, &pointer.to_lowercase()) {
        match pointer.rsplit_once('/') {
            Some((parent, _)) if !parent.is_empty() => pointer = parent,
            _ => return,
        }
    }
}

/// Masks `key` in the routes that may have inherited it from `service`.
fn in_routes_to(document: &mut Value, service: &str, key: &str) {
    let is_target = |target: &Value| target["service"] == service || target["service"] == MASK;
    for route in document.get_mut("routes").and_then(Value::as_array_mut).into_iter().flatten() {
        if is_target(route) || route["split"].as_array().is_some_and(|split| split.iter().any(is_target)) {
            value(route, &format!("/{key}"));
        }
    }
}

/// Masks all values of the mapping at `pointer`, but not their names.
pub(super) fn values(document: &mut Value, pointer: &str) {
    if let Some(Value::Object(fields)) = document.pointer_mut(pointer) {
        fields.values_mut().for_each(|value| *value = Value::from(MASK));
    }
}

/// Masks the value at `pointer`; returns whether it is present.
pub(super) fn value(document: &mut Value, pointer: &str) -> bool {
    let slot = document.pointer_mut(pointer);
    slot.is_some_and(|slot| {
        *slot = Value::from(MASK);
        true
    })
}

/// Masks the values of headers and query parameters that usually carry secrets, wherever `value` sets or matches them.
pub fn mask_secret_headers(value: &mut Value) {
    headers(value, is_secret_header);
}

/// Masks all values of headers and query parameters, wherever `value` sets or matches them.
pub fn mask_all_headers(value: &mut Value) {
    headers(value, |_| true);
}

/// Masks all values of headers in the access rules within `value`. Whatever its name is, such a value may let a caller in.
pub fn mask_rule_headers(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                if key == "permissions" { headers(value, |_| true) } else { mask_rule_headers(value) }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(mask_rule_headers),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Whether a header with this name usually carries a secret. The access log masks the same ones.
pub fn is_secret_header(name: &str) -> bool {
    is_secret(&name.to_ascii_lowercase())
}

fn headers(value: &mut Value, is_masked: fn(&str) -> bool) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                if HEADER_KEYS.contains(&key.as_str()) {
                    named_values(value, is_masked);
                }
                headers(value, is_masked);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| headers(item, is_masked)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// `list` maps names to values, or has matchers such as `{ name: x-key, exact: a }`.
fn named_values(list: &mut Value, is_masked: fn(&str) -> bool) {
    let mask = |(_, value): (&String, &mut Value)| {
        if value.is_string() || value.is_number() {
            *value = Value::from(MASK);
        }
    };
    match list {
        Value::Object(fields) => fields.iter_mut().filter(|(name, _)| is_masked(name)).for_each(mask),
        Value::Array(matchers) => {
            for matcher in matchers.iter_mut().filter_map(Value::as_object_mut) {
                if matcher.get("name").and_then(Value::as_str).is_none_or(is_masked) {
                    matcher.iter_mut().filter(|(key, _)| *key != "name").for_each(mask);
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_path_that_is_not_found_masks_its_nearest_parent() {
        let mut document = json!({ "services": { "api": { "endpoints": ["10.0.0.1:1", "10.0.0.2:1"] } } });
        value_at(&mut document, "/services/api/endpoints/0/address");
        assert_eq!(document, json!({ "services": { "api": { "endpoints": [MASK, "10.0.0.2:1"] } } }));
    }

    #[test]
    fn a_masked_default_is_masked_wherever_it_is_inherited() {
        let mut document =
            json!({ "routes": [{ "timeout": "1s" }], "service": { "timeout": "1s", "name": "web" } });
        value_at(&mut document, "/defaults/timeout");
        let masked =
            json!({ "routes": [{ "timeout": MASK }], "service": { "timeout": MASK, "name": "web" } });
        assert_eq!(document, masked);
    }

    #[test]
    fn a_masked_timeout_of_a_service_is_masked_in_its_routes() {
        let route = |service, timeout| json!({ "service": service, "timeout": timeout });
        let mut document = json!({ "routes": [route("a", "1s"), route("b", "2s")], "services": { "a": { "timeout": "1s" } } });
        value_at(&mut document, "/services/a/timeout");
        assert_eq!(document["routes"], json!([route("a", MASK), route("b", "2s")]));
    }

    #[test]
    fn headers_that_carry_secrets_are_masked_by_their_names() {
        let mut document =
            json!({ "set": { "authorization": "Bearer x", "x-api-key": "y", "x-env": "prod" } });
        mask_secret_headers(&mut document);
        assert_eq!(document, json!({ "set": { "authorization": MASK, "x-api-key": MASK, "x-env": "prod" } }));
    }
}
