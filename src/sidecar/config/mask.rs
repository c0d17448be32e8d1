//! Masks secrets in the effective configuration.

use serde_json::Value;

/// Placeholder for secrets.
pub(super) const MASK: &str = "***";

/// Keys whose value maps header names to header values.
pub(super) const HEADER_KEYS: [&str; 3] = ["set", "add", "headers"];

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

/// Masks headers that usually carry secrets, even if they are written in the file itself.
pub(super) fn secret_headers(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                if HEADER_KEYS.contains(&key.as_str()) {
                    mask_secret_names(value);
                }
                secret_headers(value);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(secret_headers),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn mask_secret_names(headers: &mut Value) {
    let Value::Object(headers) = headers else { return };
    for (name, value) in headers.iter_mut().filter(|(_, value)| value.is_string()) {
        if is_secret_header(name) {
            *value = Value::from(MASK);
        }
    }
}

/// Whether a header with this lower-case name usually carries a secret.
pub fn is_secret_header(name: &str) -> bool {
    ["authorization", "cookie", "key", "token", "secret", "password"].iter().any(|word| name.contains(word))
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
        secret_headers(&mut document);
        assert_eq!(document, json!({ "set": { "authorization": MASK, "x-api-key": MASK, "x-env": "prod" } }));
    }
}
