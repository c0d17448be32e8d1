//! Rules have no gaps of spelling. For each kind of condition on each header that the sidecar reads or changes, a rule
//! that denies stops the request that is spelled as the rule, and all that mean the same, unless `check --strict` fails
//! on it. A rule that allows admits nothing but what it says.

use std::fs;

use serde_json::{Value, json};

use crate::{
    dataplane::jwt::{ISSUER, Key, claims},
    support::{
        App, Client, Sidecar, send,
        sidecar::{Directory, run, with},
    },
};

/// A header, its value in a rule, and other fields that mean the same. `TOKEN` stands for a valid token.
const HEADERS: &[(&str, &str, &[&str])] = &[
    ("host", "Admin.Example", &["host: admin.example", "host: ADMIN.example.:8080", "host: admin.example:"]),
    ("host", "admin.example:80", &["host: admin.example", "host: Admin.Example.:080"]),
    ("host", "[0:0::1]", &[]),
    ("upgrade", "WebSocket", &["upgrade: websocket\r\nconnection: upgrade", "upgrade: h2c, WEBSOCKET/13"]),
    ("upgrade", "h2c", &["upgrade: h2c\r\nconnection: upgrade"]),
    ("authorization", "Bearer TOKEN", &["authorization: bearer TOKEN", "authorization: BEARER  TOKEN"]),
    ("authorization", "Basic YTpi", &["authorization: basic   YTpi"]),
    (
        "cookie",
        "a=1",
        &["cookie: b=2; a=1", "cookie: b=2\r\ncookie: a=1;c=3", "cookie: a=\"1\"", "cookie: a = %31"],
    ),
    ("content-type", "text/XML", &["content-type: TEXT/xml ; charset=utf-8"]),
    ("content-length", "00", &[]),
    ("expect", "100-Continue", &["expect: 100-continue"]),
    (
        "x-key",
        "k1",
        &["x_key: k1", "x-key: k0, k1", "x-key: k0\r\nx-key:  k1 ", "x-key: k1\r\nconnection: x-key"],
    ),
    ("x_dropped", "k1", &["x-dropped: k1"]),
    ("x-user", "root", &["x_user: root"]),
    ("x-request-id", "not an id", &[]),
    ("traceparent", "invalid", &[]),
    ("tracestate", "invalid", &[]),
    ("b3", "invalid", &[]),
    ("x-forwarded-for", "10.0.0.1", &["x-forwarded-for: 10.0.0.2,10.0.0.1"]),
    ("x-forwarded-host", "Shop.Example", &["x-forwarded-host: shop.example.:8443"]),
    ("x-forwarded-client-cert", "By=x", &["x_forwarded_client_cert: By=x"]),
    ("x-outrigger-source", "web", &["x_outrigger_source: web"]),
    ("x-outrigger-attempt", "2", &[]),
    ("x-outrigger-priority", "low", &[]),
    ("x-outrigger-fault-abort", "503", &[]),
    ("x-request-timeout-ms", "60000", &[]),
    ("grpc-timeout", "60S", &[]),
    ("idempotency-key", "k1", &[]),
    ("connection", "Keep-Alive", &["connection: te, keep-alive"]),
    ("keep-alive", "timeout=5", &[]),
    ("proxy-connection", "keep-alive", &[]),
    ("proxy-authorization", "Basic YTpi", &["proxy-authorization: basic YTpi"]),
    ("te", "trailers", &["te: gzip, Trailers;q=1"]),
    ("http2-settings", "AAMAAABk", &[]),
];

/// A sidecar that removes tokens and fields with `_`, and sets a claim header.
struct Setup {
    app: App,
    key: Key,
    folder: Directory,
}

impl Setup {
    async fn new() -> Self {
        let (app, key, folder) = (App::with_body("hello").await, Key::new("one"), Directory::new());
        fs::write(folder.0.join("jwks.json"), key.jwks()).expect("the directory is writable");
        Self { app, key, folder }
    }

    fn config(&self, rules: &[Value]) -> Value {
        let issuer = json!({
            "issuer": ISSUER,
            "audiences": ["web"],
            "required": false,
            "jwks_file": self.folder.0.join("jwks.json"),
            "forward_token": false,
            "forward_claims": { "sub": "x-user" },
        });
        json!({
            "service": { "name": "web", "address": self.app.endpoint() },
            "listeners": { "normalize": { "headers_with_underscores": "drop", "merge_slashes": true } },
            "intentions": { "rules": rules, "jwt": [issuer] },
        })
    }

    /// Starts a sidecar that allows everything but `denied`.
    async fn denying(&self, denied: impl Iterator<Item = Value>) -> Sidecar {
        let rules = denied.map(|part| rule("deny", part)).chain([rule("allow", json!({}))]);
        Sidecar::start(self.config(&rules.collect::<Vec<_>>())).await
    }

    /// Whether `outrigger check` with these options accepts `rule`.
    fn passes_check(&self, rule: Value, options: &[&str]) -> bool {
        let file = self.folder.0.join("outrigger.yaml");
        let listeners = json!({ "inbound": { "address": "127.0.0.1:0" } });
        let rest = json!({ "version": 1, "listeners": listeners, "mtls": { "mode": "disabled" } });
        let config = with(self.config(&[rule]), rest);
        fs::write(&file, config.to_string()).expect("the directory is writable");
        let file = file.display().to_string();
        run(&[&["check", &file], options].concat()).status.success()
    }
}

fn rule(action: &str, more: Value) -> Value {
    with(json!({ "source": "anonymous", "action": action }), more)
}

/// One condition on one header, for requests to `path`.
struct Case {
    path: String,
    condition: Value,
    /// The field as in the rule, then the others.
    spellings: Vec<String>,
}

impl Case {
    fn permissions(&self) -> Value {
        json!({ "permissions": [{ "path": self.path, "headers": [self.condition] }] })
    }
}

fn cases(token: &str) -> Vec<Case> {
    let mut cases = Vec::new();
    for (name, value, others) in HEADERS {
        let value = value.replace("TOKEN", token);
        let pattern = value.replace('.', r"\.").replace('[', r"\[");
        let others = others.iter().map(|field| field.replace("TOKEN", token));
        let spellings: Vec<String> = [format!("{name}: {value}")].into_iter().chain(others).collect();
        for kind in [
            json!({ "exact": value }),
            json!({ "exact": format!("{value}\n") }),
            json!({ "prefix": value }),
            json!({ "regex": pattern }),
            json!({ "regex": format!("{pattern}\n") }),
            json!({ "present": true }),
        ] {
            let (path, condition) = (format!("/{}", cases.len()), with(json!({ "name": name }), kind));
            cases.push(Case { path, condition, spellings: spellings.clone() });
        }
    }
    cases
}

async fn status(sidecar: &Sidecar, start: &str, fields: &str) -> u16 {
    let host = if fields.starts_with("host:") { "" } else { "host: web\r\n" };
    send(sidecar.inbound(), format!("{start} HTTP/1.1\r\n{host}{fields}\r\n\r\n")).await.status
}

#[tokio::test]
async fn a_rule_denies_each_spelling_of_each_header_and_no_request_without_it() {
    let setup = Setup::new().await;
    let cases = cases(&setup.key.token(&claims(json!({}))));
    let sidecar = setup.denying(cases.iter().map(Case::permissions)).await;
    let mut wrong = Vec::new();
    for Case { path, condition, spellings } in &cases {
        for fields in spellings {
            if status(&sidecar, &format!("GET {path}"), fields).await != 403 {
                wrong.push(format!("{condition} lets in {fields:?}"));
            }
        }
        let is_always_there = condition["present"] == true
            && (condition["name"] == "host" || condition["name"] == "x-request-id");
        if !is_always_there && status(&sidecar, &format!("GET {path}"), "x-other: 1").await != 200 {
            wrong.push(format!("{condition} denies a request without the header"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn a_rule_denies_the_absence_of_each_header_or_fails_the_strict_check() {
    let setup = Setup::new().await;
    let absent = |name: &str| json!({ "permissions": [{ "path": format!("/{name}"), "headers": [{ "name": name, "present": false }] }] });
    let mut names: Vec<&str> = HEADERS.iter().map(|(name, ..)| *name).collect();
    names.retain(|name| setup.passes_check(rule("deny", absent(name)), &[]));
    assert!(names.contains(&"cookie") && !names.contains(&"x-request-id"), "{names:?}");

    let sidecar = setup.denying(names.iter().map(|name| absent(name))).await;
    for name in names {
        let status = send(sidecar.inbound(), format!("GET /{name} HTTP/1.0\r\n\r\n")).await.status;
        assert!(status == 403 || !setup.passes_check(rule("deny", absent(name)), &["--strict"]), "{name}");
    }
    // The sidecar sets this header, so the client need not.
    let token = format!("authorization: Bearer {}", setup.key.token(&claims(json!({}))));
    assert_eq!(status(&sidecar, "GET /x-user", &token).await, 200);
}

#[tokio::test]
async fn a_rule_allows_only_what_the_application_gets_as_it_is_written() {
    let setup = Setup::new().await;
    let mut cases = cases(&setup.key.token(&claims(json!({}))));
    // Hosts are compared without case and port, and the application gets another deadline.
    let is_literal = |name: &Value| name != "host" && name != "x-request-timeout-ms";
    // A line break is an error in a rule that allows.
    cases.retain(|case| is_literal(&case.condition["name"]) && !case.condition.to_string().contains("\\n"));
    let rules = cases.iter().map(|case| rule("allow", case.permissions()));
    let sidecar = Sidecar::start(setup.config(&rules.collect::<Vec<_>>())).await;
    for Case { path, condition, spellings } in &cases {
        let (name, value) = spellings[0].split_once(": ").expect("a field");
        for fields in spellings {
            if status(&sidecar, &format!("GET {path}"), fields).await == 403 {
                continue;
            }
            let request = setup.app.requests().pop().expect("an allowed request arrives");
            let received = request.head.all(name).join(", ");
            let is_met = match condition {
                _ if condition["present"] == true => !received.is_empty(),
                _ if condition["prefix"].is_string() => received.starts_with(value),
                _ => received == value,
            };
            assert!(is_met && request.target() == path, "{condition} allows {fields:?}");
        }
    }
    assert!(setup.app.requests().iter().any(|request| request.field("cookie") == Some("a=1")));
}

#[tokio::test]
async fn a_rule_denies_each_spelling_of_a_path_a_method_and_a_claim() {
    let setup = Setup::new().await;
    let bearer = |more: Value| format!("authorization: Bearer {}", setup.key.token(&claims(more)));
    let (plain, on) =
        (String::from("x-other: 1"), |permission: Value| json!({ "permissions": [permission] }));
    let table = [
        (on(json!({ "path_regex": "/a/.*\n" })), "GET /A/x", plain.clone()),
        (on(json!({ "path_regex": "/b|\n/c\n" })), "GET /c/", plain.clone()),
        (on(json!({ "path_regex": "/d/[A-Z]+" })), "GET /D/X/", plain.clone()),
        (
            on(json!({ "path_regex": r"/e/[\w-]{36}" })),
            "GET /E/123e4567-e89b-12d3-a456-426614174000",
            plain.clone(),
        ),
        (on(json!({ "path": "/%46" })), "GET /f", plain.clone()),
        (on(json!({ "path": "/g//h", "exact": true })), "GET /g//h", plain.clone()),
        (on(json!({ "path": "/i", "methods": ["GET"] })), "HEAD /i", plain.clone()),
        (on(json!({ "methods": ["DELETE"] })), "POST /", "x-http-method-override: delete".to_owned()),
        (on(json!({ "methods": ["PATCH"] })), "GET /", "x-http-method-override: PATCH".to_owned()),
        (on(json!({ "path": "/j", "methods": ["GET"] })), "POST /j", "x-http-method: HEAD".to_owned()),
        (json!({ "claims": { "scp": ["banned"] } }), "GET /", bearer(json!({ "scp": "read banned" }))),
        (json!({ "claims": { "roles": ["a b"] } }), "GET /", bearer(json!({ "roles": ["b", "c,a"] }))),
        (json!({ "claims": { "email": ["Eve@x.test"] } }), "GET /", bearer(json!({ "email": "eve@X.test" }))),
        (json!({ "claims": { "name": ["Eve\n"] } }), "GET /", bearer(json!({ "name": "Eve" }))),
    ];
    let denying = setup.denying(table.iter().map(|(part, ..)| part.clone())).await;
    let is_for_denial =
        |part: &Value| ["{36}", "\\n"].iter().any(|text| part["permissions"].to_string().contains(text));
    let allowed = table.iter().filter(|(part, ..)| !is_for_denial(part));
    let allowing = Sidecar::start(
        setup.config(&allowed.map(|(part, ..)| rule("allow", part.clone())).collect::<Vec<_>>()),
    )
    .await;
    for (part, start, fields) in &table {
        for sidecar in [&denying, &allowing] {
            let mut client = Client::connect(sidecar.inbound()).await;
            client.send(format!("{start} HTTP/1.1\r\nhost: web\r\n{fields}\r\n\r\n")).await;
            assert_eq!(client.response_to_head().await.status, 403, "{part}: {start}");
        }
    }
    let other = bearer(json!({ "scp": "read unbanned", "roles": ["a"], "name": "Not Eve" }));
    assert_eq!(status(&denying, "GET /d/x", &other).await, 200);
}

#[tokio::test]
async fn a_rule_that_cannot_work_fails_the_strict_check() {
    let setup = Setup::new().await;
    let header = |condition: Value| json!({ "headers": [condition] });
    for (action, permission, is_sound) in [
        ("deny", json!({ "path_regex": r"/a(\?.*)?|/b/[\w-]{36}" }), true),
        ("deny", header(json!({ "name": "upgrade", "exact": "WebSocket" })), true),
        ("deny", header(json!({ "name": "authorization", "present": true })), true),
        ("deny", json!({ "path_regex": "/a| /b" }), false),
        ("deny", json!({ "path_regex": r"/a\?debug=1" }), false),
        ("deny", json!({ "path_regex": "/café" }), false),
        ("deny", json!({ "path_regex": "admin.*" }), false),
        ("deny", json!({ "path_prefix": "/a/../b" }), false),
        ("allow", json!({ "path_regex": "/a\n" }), false),
        ("allow", header(json!({ "name": "x-key", "exact": "k1\n" })), false),
        ("allow", header(json!({ "name": "x-key", "prefix": "" })), false),
        ("allow", header(json!({ "name": "upgrade", "exact": "WebSocket" })), false),
        ("allow", header(json!({ "name": "authorization", "present": true })), false),
        ("allow", header(json!({ "name": "expect", "present": false })), false),
    ] {
        let rule = rule(action, json!({ "permissions": [permission] }));
        assert_eq!(setup.passes_check(rule.clone(), &["--strict"]), is_sound, "{rule}");
        assert!(action == "allow" || setup.passes_check(rule.clone(), &[]) == is_sound, "{rule}");
    }
}
