//! What a service writes, with mutual TLS, does not open, close or block another one.

use serde_json::{Value, json};

use crate::{
    dataplane::mtls::mtls_config,
    mesh::discovery::gossip_address,
    mesh::store::node,
    sidecar::state::{outrigger, until_current},
    support::{
        App, Sidecar,
        authority::{Authority, CertDir},
        client::get,
        eventually,
        sidecar::{Directory, run, with},
    },
};

/// The server `pay1`, and `pay2`. Their files allow no caller without a certificate.
struct Namesakes {
    pay1: Sidecar,
    pay2: Sidecar,
    token: String,
    folder: Directory,
    _kept: (App, [CertDir; 2]),
}

impl Namesakes {
    async fn with_operator() -> Self {
        Self::start(|key| json!({ "admin": { "operator_token": key } })).await
    }

    async fn start(settings: impl FnOnce(&str) -> Value) -> Self {
        let (authority, folder, app) =
            (Authority::new("mesh"), Directory::new(), App::with_body("yes").await);
        let certificates = ["pay1", "pay2"].map(|service| CertDir::for_service(&authority, service));
        let token = folder.0.join("token").display().to_string();
        let line =
            String::from_utf8_lossy(&run(&["token", "new", "--token-file", &token]).stdout).into_owned();
        let settings = settings(line.split('"').nth(1).expect("a public key"));
        let config = |service: &str, certificate, own: Value| {
            let rules = json!([{ "name": format!("file-of-{service}"), "source": "*", "action": "allow" }]);
            let common =
                json!({ "service": { "address": app.endpoint() }, "intentions": { "rules": rules } });
            mtls_config(service, certificate, "permissive", with(with(own, common), settings.clone()))
        };
        let server = node("pay1", &[], "127.0.0.1:0", Some(&folder));
        let server = with(server, json!({ "store": { "bootstrap_expect": 1 } }));
        let pay1 = Sidecar::start(config("pay1", &certificates[0], server)).await;
        let client = node("pay2", &[&gossip_address(&pay1).await], "127.0.0.1:0", None);
        let pay2 = Sidecar::start(config("pay2", &certificates[1], client)).await;
        eventually("a store", async || {
            (outrigger(&pay2, &["kv", "get", "pay2/a"]).0 == Some(5)).then_some(())
        })
        .await;
        until_current(&pay1, 2).await;
        Self { pay1, pay2, token, folder, _kept: (app, certificates) }
    }

    /// The status of a call to `pay2` without a certificate, once it has all entries.
    async fn call_pay2(&self) -> u16 {
        until_current(&self.pay1, 2).await;
        until_current(&self.pay2, 2).await;
        get(self.pay2.inbound(), "pay2", "/").await.status
    }

    /// Writes a file for `apply`, and returns its path.
    fn file(&self, content: &Value) -> String {
        let file = self.folder.0.join("entries.json");
        std::fs::write(&file, content.to_string()).expect("entries.json can be written");
        file.display().to_string()
    }
}

/// Runs a command line, and expects this exit code. Returns the output.
fn expect(sidecar: &Sidecar, code: i32, line: &str) -> String {
    let (actual, output) = outrigger(sidecar, &line.split(' ').collect::<Vec<_>>());
    assert_eq!(actual, Some(code), "{line}: {output}");
    output
}

const START: &str = "canary start pay1 --to pay2 --every 1h";

#[tokio::test(flavor = "multi_thread")]
async fn only_the_operator_starts_and_removes_a_canary_to_another_service() {
    let mesh = Namesakes::with_operator().await;
    let (pay1, token) = (&mesh.pay1, &mesh.token);
    expect(pay1, 0, "intentions allow anonymous --to pay1");
    for sidecar in [pay1, &mesh.pay2] {
        assert!(expect(sidecar, 6, START).contains("canary to another service"));
    }
    expect(pay1, 6, r#"kv put canaries/pay1 {"to":"pay2","percent":5,"<<":1}"#);
    assert_eq!(mesh.call_pay2().await, 403);

    expect(pay1, 0, "canary start pay1 --to version=v2 --force");
    expect(pay1, 0, "canary abort pay1");
    expect(pay1, 0, &format!("{START} --token-file {token}"));
    assert_eq!(mesh.call_pay2().await, 200);
    for step in ["pause", "resume", "promote", "abort"] {
        expect(pay1, 0, &format!("canary {step} pay1"));
    }
    expect(pay1, 6, "canary rm pay1");
    expect(pay1, 0, &format!("canary rm pay1 --token-file {token}"));
    assert_eq!(mesh.call_pay2().await, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_an_operator_rules_follow_only_a_canary_that_the_new_service_starts() {
    let mesh = Namesakes::start(|_| json!({})).await;
    expect(&mesh.pay1, 0, "intentions allow anonymous --to pay1");
    assert!(expect(&mesh.pay1, 7, START).contains("start the canary on a sidecar of `pay2`"));
    expect(&mesh.pay1, 0, &format!("{START} --force"));
    assert_eq!(mesh.call_pay2().await, 403);
    for claim in ["", r#","approved_by":"target""#] {
        expect(&mesh.pay1, 6, &format!(r#"kv put canaries/pay1 {{"to":"pay2","percent":5{claim}}}"#));
    }
    expect(&mesh.pay1, 0, "canary abort pay1");
    expect(&mesh.pay2, 0, START);
    assert_eq!(mesh.call_pay2().await, 200);
    expect(&mesh.pay1, 0, "canary abort pay1");
    expect(&mesh.pay1, 0, "canary rm pay1");
    assert_eq!(mesh.call_pay2().await, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_service_occupies_the_names_or_the_room_of_another() {
    let mesh = Namesakes::with_operator().await;
    let rule = |destination| json!({ "source": "pay1", "action": "deny", "destination": destination });
    let limit = |destination| json!({ "rate": "9/s", "destination": destination });
    for (key, value) in [
        ("intentions/pay1/pay2", rule("pay1")),
        ("ratelimits/pay2", limit("pay1")),
        ("outrigger/applied/pay2-team", json!([])),
    ] {
        assert!(expect(&mesh.pay1, 6, &format!("kv put {key} {value}")).contains("reserved"));
    }
    expect(&mesh.pay1, 6, "kv put rollouts/pay2-team junk");
    expect(&mesh.pay1, 0, r#"kv put outrigger/applied/other ["intentions/pay1/pay2"]"#);
    let large = mesh.file(&with(limit("pay1"), json!({ "x": "x".repeat(400_000) })));
    for (name, code) in [("a", 0), ("b", 0), ("c", 6)] {
        expect(&mesh.pay1, code, &format!("kv put ratelimits/{name} @{large}"));
    }
    let own = json!({ "intentions": { "pay1/pay2": rule("pay2") }, "ratelimits": { "pay2": limit("pay2") } });
    expect(&mesh.pay2, 0, &format!("apply --owner pay2-team -f {}", mesh.file(&own)));
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_the_file_nor_the_vote_of_another_service_holds_up_a_rule() {
    let mesh = Namesakes::with_operator().await;
    let rule = |destination| json!({ "source": "anonymous", "action": "deny", "destination": destination });
    let file = mesh.file(&json!({ "intentions": { "file-of-pay1": rule("pay2") } }));
    expect(&mesh.pay1, 0, &format!("apply -f {file} --token-file {}", mesh.token));

    mesh.pay2.signal("STOP");
    let file = mesh.file(&json!({ "intentions": { "strangers": rule("pay1") } }));
    let plan = expect(&mesh.pay1, 0, &format!("apply -f {file} --dry-run -o json"));
    mesh.pay2.signal("CONT");
    assert!(!plan.contains("pay2"), "{plan}");
}
