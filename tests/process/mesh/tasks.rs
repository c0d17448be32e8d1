//! Tasks that join with a token of their platform. The trial `platform_tokens` does that with issuers of other people.

use std::{
    fs,
    sync::{Arc, Mutex},
};

use serde_json::{Value, json};

use super::old_pins::rotate;
use crate::{
    dataplane::jwt::{Key, claims},
    support::{
        App,
        machine::{Machine, Outcome},
        ok,
        sidecar::free_address,
    },
};

/// An issuer with discovery, on loopback.
struct Issuer {
    app: App,
    key: Arc<Mutex<Key>>,
}

impl Issuer {
    async fn start() -> Self {
        let key = Arc::new(Mutex::new(Key::new("first")));
        let current = Arc::clone(&key);
        let app = App::responding(move |request| {
            let url = format!("http://{}", request.field("host").unwrap());
            match request.target() {
                "/.well-known/openid-configuration" => {
                    ok(&json!({ "issuer": url, "jwks_uri": format!("{url}/keys") }).to_string())
                }
                _ => ok(&current.lock().unwrap().jwks()),
            }
        });
        Self { app: app.await, key }
    }

    fn url(&self) -> String {
        format!("http://{}", self.app.address)
    }

    /// A token for `web`, unless `changes` say otherwise.
    fn token(&self, changes: &Value) -> String {
        let mut all = json!({ "iss": self.url(), "aud": ["mesh"], "sub": "job:web" });
        all.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        self.key.lock().unwrap().token(&claims(all))
    }

    fn entry(&self, service: &str) -> Value {
        json!({ "issuer": self.url(), "audience": "mesh", "claims": { "sub": format!("job:{service}") }, "service": service })
    }
}

/// A server, and the pin that it had at its start.
struct Mesh {
    server: Machine,
    pin: String,
}

impl Mesh {
    async fn start(options: &[&str], entries: &Value) -> Self {
        let server = Machine::init("s1", options).await;
        let status = server.succeed(&["ca", "status"]).await;
        let pin = status.split_once("sha256 ").unwrap().1[..64].to_owned();
        let applied = apply(&server, &json!({ "tasks": entries })).await;
        assert!(applied.code == 0 && !applied.text.contains("warning"), "{applied:?}");
        Self { server, pin }
    }

    async fn join(&self, task: &Machine, token: &str, timeout: &str) -> Outcome {
        let address = self.server.address(15012).to_string();
        let options = ["--pin", &self.pin, "--token", token, "--timeout", timeout];
        let outcome = task.try_set_up(&["join", &address], &options).await;
        let signature = token.rsplit('.').next().unwrap();
        assert!(!outcome.text.contains(signature) && !self.server.log().contains(signature));
        outcome
    }

    /// Fails unless `token` gets this exit code, and a message with `expected`.
    async fn expect(&self, token: &str, code: i32, expected: &str) {
        let outcome = self.join(&Machine::empty("task"), token, "15s").await;
        assert!(outcome.code == code && outcome.text.contains(expected), "{expected}: {outcome:?}");
    }
}

async fn apply(machine: &Machine, document: &Value) -> Outcome {
    let file = machine.path("entries.json");
    fs::write(&file, document.to_string()).unwrap();
    machine.run(&["apply", "-f", file.to_str().unwrap()]).await
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn tasks_join_with_an_old_pin_get_names_of_their_own_and_then_need_no_issuer() {
    let (issuer, app) = (Issuer::start().await, App::with_body("web").await);
    let mut entry = issuer.entry("web");
    entry["tags"] = json!({ "zone": "a" });
    let mesh = Mesh::start(&[], &json!({ "web": entry })).await;
    let Mesh { server, pin } = &mesh;
    rotate(server).await;

    let mut tasks = [Machine::empty("s1"), Machine::empty("s1")];
    for task in &tasks {
        let file = task.path("token");
        fs::write(&file, json!({ "access_token": issuer.token(&json!({})) }).to_string()).unwrap();
        let options = [
            "--pin",
            pin,
            "--token-file",
            file.to_str().unwrap(),
            "--app",
            &app.endpoint(),
            "--tag",
            "zone=b",
        ];
        task.set_up(&["join", &server.address(15012).to_string()], &options).await;
    }
    assert_eq!(issuer.app.requests().len(), 2, "one fetch serves both");
    issuer.app.stop().await;
    for task in &mut tasks {
        task.start().await;
    }
    server.succeed(&["intentions", "allow", "mesh-server", "--to", "web"]).await;
    server.until_call("web", "web").await;
    let members = crate::support::eventually("both are members", async || {
        Some(server.members().await)
            .filter(|all| all.iter().filter(|one| one["service"] == "web").count() == 2)
    })
    .await;
    let names: std::collections::BTreeSet<_> =
        members.iter().filter_map(|one| one["node"].as_str()).collect();
    assert_eq!(names.len(), 3, "{names:?}");
    assert!(members.iter().all(|one| one["service"] != "web" || one["tags"]["zone"] == "a"), "{members:?}");
    // Every member must get a certificate of the new root.
    rotate(server).await;

    let own = json!({ "issuer": "https://id.invalid", "audience": "a", "claims": { "sub": "a" }, "service": "web" });
    let refused = apply(&tasks[0], &json!({ "tasks": { "own": own } })).await;
    assert!(refused.code == 6 && refused.text.contains("operator token"), "{refused:?}");
}

#[tokio::test]
async fn a_token_that_is_refused_names_the_cause() {
    let issuer = Issuer::start().await;
    let (mut down, down_url) = (issuer.entry("web"), format!("http://{}", free_address()));
    down["issuer"] = json!(down_url);
    let entries = json!({ "web": issuer.entry("web"), "desk": issuer.entry("desk"), "down": down });
    let mut mesh = Mesh::start(&["--service", "desk"], &entries).await;
    for (changes, expected) in [
        (json!({ "exp": claims(json!({}))["exp"].as_u64().unwrap() - 301 }), "has expired at"),
        (json!({ "nbf": 4_000_000_000_u64 }), "not valid yet"),
        (json!({ "aud": "vault" }), "another audience: its `aud` is `vault`"),
        (json!({ "sub": "job:web2" }), "`sub` is `job:web2`"),
        (json!({ "iss": format!("{}/", issuer.url()) }), "has the issuer of the token"),
        (json!({ "sub": "job:desk" }), "a task cannot become one"),
    ] {
        mesh.expect(&issuer.token(&changes), 6, expected).await;
    }
    let foreign =
        Key::new("first").token(&claims(json!({ "iss": issuer.url(), "aud": "mesh", "sub": "job:web" })));
    mesh.expect(&foreign, 6, "no current key of its issuer").await;
    let outcome = mesh.join(&Machine::empty("task"), &issuer.token(&json!({ "iss": down_url })), "0s").await;
    assert!(
        outcome.code == 8 && outcome.text.contains(&down_url) && outcome.text.contains("refused"),
        "{outcome:?}"
    );

    let rejections = mesh.server.log().matches("rejected a request").count();
    let good = issuer.token(&json!({}));
    mesh.pin = "0".repeat(64);
    mesh.expect(&good, 6, "the token was not sent").await;
    mesh.pin = String::new();
    mesh.expect(&good, 2, "needs --pin").await;
    assert_eq!(mesh.server.log().matches("rejected a request").count(), rejections);
    assert!(!mesh.server.log().contains("certificate signed"));
}

#[tokio::test]
async fn each_join_follows_the_current_keys_and_entries() {
    let (issuer, namesake) = (Issuer::start().await, Issuer::start().await);
    // Another cluster with the same `iss`.
    let mut pay = issuer.entry("pay");
    pay["jwks_url"] = json!(format!("{}/keys", namesake.url()));
    let mesh = Mesh::start(&[], &json!({ "web": issuer.entry("web"), "pay": pay })).await;
    let old = issuer.token(&json!({}));
    mesh.expect(&old, 0, "of the service `web`").await;
    mesh.expect(&issuer.token(&json!({ "sub": "job:pay" })), 6, "no entry accepts").await;
    mesh.expect(
        &namesake.token(&json!({ "iss": issuer.url(), "sub": "job:pay" })),
        0,
        "of the service `pay`",
    )
    .await;

    *issuer.key.lock().unwrap() = Key::new("second");
    let new = issuer.token(&json!({}));
    mesh.expect(&new, 0, "of the service `web`").await;
    mesh.expect(&old, 6, "no current key").await;

    let state = mesh.server.succeed(&["state", "at"]).await;
    let revision = state.split(' ').nth(2).unwrap();
    assert!(state.contains("tasks:") && state.contains("job:web"), "{state}");
    mesh.server.succeed(&["kv", "rm", "outrigger/tasks/web"]).await;
    mesh.expect(&new, 6, "no current key").await;
    assert!(mesh.server.succeed(&["state", "log"]).await.contains("outrigger/tasks/web"));
    mesh.server.succeed(&["state", "revert", revision]).await;
    mesh.expect(&new, 0, "of the service `web`").await;
}
