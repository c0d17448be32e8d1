//! Reads and writes one key of each kind. The admin API passes these requests on to the servers, which decide.

use serde_json::{Value, json};

use super::parties::{Mesh, Party};

/// A key of this kind that concerns the service `subject`, and a harmless value.
pub(super) fn example(kind: &str, subject: &str) -> (String, String) {
    let rule = json!({ "source": "nobody", "action": "allow", "destination": subject });
    let (name, value) = match kind {
        "SERVICE/" => return (format!("{subject}/key"), "1".to_owned()),
        "KEYSPACE/" => return (format!("fast/{subject}"), "1".to_owned()),
        "routes/PRIVATE" => {
            let route = json!({
                "match": { "hosts": [format!("of-{subject}")] },
                "direct_response": { "status": 418 },
                "only": { "services": [subject] },
            });
            return (format!("routes/of-{subject}"), route.to_string());
        }
        "outrigger/grants/" => return (format!("{kind}nobody"), "jobs/".to_owned()),
        "intentions/" => (format!("nobody/{subject}"), rule),
        "ratelimits/" => (subject.to_owned(), json!({ "rate": "1000/s", "destination": subject })),
        "policies/" => (subject.to_owned(), json!({ "slow_start": "5s" })),
        "canaries/" => (subject.to_owned(), json!({ "to": "version=v2", "percent": 0 })),
        "routes/" => (
            "teapot".to_owned(),
            json!({ "match": { "hosts": ["teapot"] }, "direct_response": { "status": 418 } }),
        ),
        "outrigger/applied/" => (subject.to_owned(), json!([format!("policies/{subject}")])),
        "outrigger/idempotency/" => (format!("{subject}/1/2"), json!({})),
        "outrigger/tombstones/" => ("0000000000000001".to_owned(), json!({})),
        "outrigger/servers/" => ("mesh-server".to_owned(), json!({})),
        "outrigger/events/" | "outrigger/machines/" => ("nobody".to_owned(), json!({})),
        "outrigger/tasks/" => (
            subject.to_owned(),
            json!({ "issuer": "https://id.invalid", "audience": "mesh", "claims": { "sub": "a" }, "service": subject }),
        ),
        "outrigger/ca/" => ("changed".to_owned(), json!({})),
        "outrigger/kubernetes/services/" => ("default/kubernetes".to_owned(), json!({})),
        "outrigger/kubernetes/writers/" => ("other.prod".to_owned(), json!({})),
        "outrigger/limits" => (String::new(), json!({ "keys": 1_000_000, "bytes": 134_217_728 })),
        _ if !kind.ends_with('/') => (String::new(), json!({})),
        _ => panic!("no example of a key `{kind}`"),
    };
    (format!("{kind}{name}"), value.to_string())
}

/// Has the operator store an example, and returns it.
pub(super) async fn store(mesh: &Mesh, kind: &str, subject: &str) -> (String, String) {
    if kind == "rollouts/" {
        let key = format!("{kind}{subject}");
        mesh.operate(&format!("DELETE /v1/kv?key={key}"), &Value::Null).await;
        let entries = json!({ format!("policies/{subject}"): "{ slow_start: 7s }" });
        mesh.operate(
            "POST /v1/state/apply",
            &json!({ "entries": entries, "rollout": { "name": subject }, "force": true }),
        )
        .await;
        let stored = mesh.operate(&format!("GET /v1/kv?key={key}"), &Value::Null).await;
        return (key, stored["value"].as_str().expect("a text").to_owned());
    }
    if kind == "outrigger/stamps/" {
        // Only the leader writes these, with each change of a shared entry.
        Box::pin(store(mesh, "policies/", subject)).await;
        let listed = mesh.operate(&format!("GET /v1/kv?prefix={kind}"), &Value::Null).await;
        let record = listed["items"].as_array().and_then(|items| items.last()).expect("a record");
        let text = |field: &str| record[field].as_str().expect("a text").to_owned();
        return (text("key"), text("value"));
    }
    let (key, value) = example(kind, subject);
    // A write of a shared entry makes all sidecars work.
    let stored = mesh.admin(Party::Operator, &format!("GET /v1/kv?key={key}"), "").await.text();
    if !serde_json::from_str::<Value>(&stored).is_ok_and(|stored| stored["value"] == value) {
        mesh.operate("PUT /v1/kv", &json!({ "key": key, "value": value })).await;
    }
    (key, value)
}

pub(super) async fn can_read(mesh: &Mesh, party: Party, kind: &str, subject: &str) -> bool {
    let (key, _) = store(mesh, kind, subject).await;
    let (one, listed) = (format!("GET /v1/kv?key={key}"), format!("GET /v1/kv?prefix={key}"));
    let (one, listed) = (mesh.admin(party, &one, "").await, mesh.admin(party, &listed, "").await);
    // What is hidden from a party does not exist for it.
    assert!(
        [200, 404].contains(&one.status) || super::admin::is_refusal(party, &one),
        "{key}: {}",
        one.text()
    );
    one.status == 200 || (listed.status == 200 && listed.text().contains(&format!("\"{key}\"")))
}

pub(super) async fn can_write(mesh: &Mesh, party: Party, kind: &str, subject: &str) -> bool {
    let (key, value) = store(mesh, kind, subject).await;
    let response = mesh.admin(party, "PUT /v1/kv", &json!({ "key": key, "value": value }).to_string()).await;
    assert!(
        response.status == 200 || super::admin::is_refusal(party, &response),
        "{key}: {}",
        response.text()
    );
    response.status == 200
}
