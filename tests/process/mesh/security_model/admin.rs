//! Sends a valid request to each route of the admin API.

use serde_json::{Value, json};

use super::{
    keys,
    parties::{Mesh, Party},
};
use crate::support::Response;

/// The port of the metrics has no other routes.
pub(super) fn is_refusal(party: Party, response: &Response) -> bool {
    [401, 403].contains(&response.status) || (party == Party::Outsider && response.status == 404)
}

/// Whether the party may use `route`, a method and a path, for the service `subject`.
pub(super) async fn is_allowed(mesh: &Mesh, party: Party, route: &str, subject: &str) -> bool {
    let (line, body) = prepare(mesh, route, subject).await;
    let response =
        mesh.admin(party, &line, &if body.is_null() { String::new() } else { body.to_string() }).await;
    // The lease exists, so it is hidden from the party.
    if is_refusal(party, &response) || (route.contains("/leases/") && response.status == 404) {
        return false;
    }
    // These name nobody, or cannot be carried out in a mesh with one server. The check comes before that. A drained sidecar
    // is not ready.
    let is_futile = route.starts_with("POST /v1/raft/")
        || ["POST /v1/members/remove", "POST /v1/operators"].contains(&route);
    let expected: &[u16] = if is_futile { &[404, 409] } else { &[200] };
    assert!(expected.contains(&response.status), "{} sent {line} {body}: {}", party.name(), response.text());
    true
}

/// Has the operator create what the request needs, and returns its first line and its body.
async fn prepare(mesh: &Mesh, route: &str, subject: &str) -> (String, Value) {
    let (method, path) = route.split_once(' ').expect("a method and a path");
    let line = |target: String| format!("{method} {target}");
    let body = match route {
        "GET /v1/mesh/tap" => return (format!("{route}?session=1"), Value::Null),
        "GET /v1/mesh/requests/{name}" => return (route.replace("{name}", "1"), Value::Null),
        "GET /v1/kv" | "DELETE /v1/kv" => {
            return (format!("{route}?key={}", keys::store(mesh, "SERVICE/", subject).await.0), Value::Null);
        }
        "PUT /v1/kv/leases/{name}" | "DELETE /v1/kv/leases/{name}" => {
            let lease = mesh.operate("POST /v1/kv/leases", &json!({ "ttl": "10m" })).await["lease"].clone();
            mesh.operate(
                "PUT /v1/kv",
                &json!({ "key": format!("{subject}/leased"), "value": "1", "lease": lease }),
            )
            .await;
            return (route.replace("{name}", &lease.to_string()), Value::Null);
        }
        _ if path.starts_with("/v1/canaries/") => {
            let body = prepare_canary(mesh, method, subject).await;
            return (
                line(format!("/v1/canaries/{subject}{}", if method == "DELETE" { "?force" } else { "" })),
                body,
            );
        }
        _ if path.starts_with("/v1/rollouts/") => {
            keys::store(mesh, "rollouts/", subject).await;
            let abort = json!({ "action": "abort" });
            if method == "DELETE" {
                mesh.operate(&format!("POST /v1/rollouts/{subject}"), &abort).await;
            }
            return (route.replace("{name}", subject), if method == "POST" { abort } else { Value::Null });
        }
        _ if path.ends_with("{name}") => {
            let (key, value) =
                keys::store(mesh, &path["/v1/".len()..path.len() - "{name}".len()], subject).await;
            let (query, body) =
                if method == "PUT" { ("?force", value.parse().expect("JSON")) } else { ("", Value::Null) };
            return (line(format!("/v1/{key}{query}")), body);
        }
        "POST /v1/state/apply" | "POST /v1/state/revert" => {
            let (key, value) = keys::store(mesh, "ratelimits/", subject).await;
            let deleted = mesh.operate(&format!("DELETE /v1/kv?key={key}"), &Value::Null).await;
            match path {
                "/v1/state/apply" => json!({ "entries": { key: value }, "force": true }),
                _ => {
                    json!({ "revision": deleted["revision"].as_u64().expect("a revision") - 1, "only": [key], "force": true })
                }
            }
        }
        "POST /v1/intentions" => json!({ "from": "web" }),
        "POST /v1/explain" => json!({ "method": "GET", "url": "http://shop/" }),
        "POST /v1/operators" => json!({ "end": "nobody" }),
        "PUT /v1/log" => json!({ "level": "info" }),
        "PUT /v1/kv" => json!({ "key": format!("{subject}/key"), "value": "1" }),
        "POST /v1/kv" => json!({ "then": [{ "delete": format!("{subject}/key") }] }),
        "POST /v1/kv/leases" => json!({ "ttl": "10m" }),
        "POST /v1/keyring" => json!({ "install": mesh.server().read("gossip.key").trim() }),
        "POST /v1/members/remove" | "POST /v1/raft/add" | "POST /v1/raft/remove" => {
            json!({ "node": "nobody" })
        }
        _ => Value::Null,
    };
    (route.to_owned(), body)
}

async fn prepare_canary(mesh: &Mesh, method: &str, subject: &str) -> Value {
    let (path, start) = (format!("/v1/canaries/{subject}"), json!({ "to": "version=v2", "force": true }));
    let abort = json!({ "action": "abort", "force": true });
    mesh.operate(&format!("DELETE /v1/kv?key=canaries/{subject}"), &Value::Null).await;
    if method == "PUT" {
        return start;
    }
    mesh.operate(&format!("PUT {path}"), &start).await;
    if method == "POST" {
        return abort;
    }
    mesh.operate(&format!("POST {path}"), &abort).await;
    Value::Null
}
