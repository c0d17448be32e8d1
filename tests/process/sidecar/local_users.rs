//! Other users of a machine: what they may do by default, and that they get no token by posing as a sidecar.

use std::fs::File;

use outrigger_testkit::{Need, has};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::support::{
    Sidecar, eventually, get,
    machine::{Machine, NOBODY, request},
};

/// Asks each client for a token, as another user, and prints the requests. It is slow to accept connections, because until
/// then the kernel may name root as their owner.
const SQUATTER: &str = r#"
import encodings.idna, os, socket, sys, time
os.setuid(int(sys.argv[3]))
listener = socket.create_server((sys.argv[1], int(sys.argv[2])))
while True:
    time.sleep(0.05)
    with listener.accept()[0] as client:
        if request := client.recv(4096):
            print(request, flush=True)
            client.sendall(b'HTTP/1.1 401 No\r\nwww-authenticate: Bearer realm="outrigger", scope="all"\r\ncontent-length: 0\r\n\r\n')
"#;

#[tokio::test]
async fn another_user_has_only_the_keys_of_the_service() {
    if !has(Need::Root) {
        return;
    }
    let server = Machine::init("s1", &["--restrict-admin=false"]).await;
    let mut shop = server.admit(&["shop"], "shop-1", &[]).await;
    assert_eq!(
        server.admin_as_nobody("PUT", "/v1/kv", r#"{"key": "pay/secret", "value": "1"}"#).await.status,
        200
    );
    let lease = |text: String| serde_json::from_str::<Value>(&text).expect("JSON")["lease"].clone();
    let foreign = lease(server.admin("POST", "/v1/kv/leases", r#"{"ttl": "10m"}"#).await.text());
    let own = lease(shop.admin_as_nobody("POST", "/v1/kv/leases", r#"{"ttl": "10m"}"#).await.text());
    let with_lease = |lease: &Value| format!(r#"{{"key": "shop/lock", "value": "1", "lease": {lease}}}"#);
    let rule = r#"{"source": "*", "action": "allow", "destination": "shop"}"#;
    for (method, target, body, status) in [
        ("PUT", "/v1/kv", r#"{"key": "shop/a", "value": "1"}"#, 200),
        ("GET", "/v1/kv?key=shop/a", "", 200),
        ("GET", "/v1/kv?prefix=shop/", "", 200),
        ("PUT", "/v1/kv", &with_lease(&own), 200),
        ("GET", "/v1/status", "", 200),
        ("GET", "/v1/kv?key=pay/secret", "", 403),
        ("GET", "/v1/kv", "", 403),
        ("GET", "/v1/kv?prefix=shop", "", 403),
        ("GET", "/v1/kv?watch=&after=0", "", 403),
        ("GET", "/v1/kv?prefix=shop/&key=pay/secret", "", 403),
        ("DELETE", "/v1/kv?key=pay/secret", "", 403),
        ("PUT", "/v1/kv", r#"{"key": "shopping/a", "value": "1"}"#, 403),
        ("POST", "/v1/kv", r#"{"else": [{"get": "pay/secret"}]}"#, 403),
        (
            "POST",
            "/v1/kv",
            r#"{"if": [{"key": "pay/secret", "value": "1"}], "then": [{"get": "shop/a"}]}"#,
            403,
        ),
        ("PUT", "/v1/kv", &with_lease(&foreign), 404),
        ("DELETE", &format!("/v1/kv/leases/{foreign}"), "", 404),
        ("PUT", "/v1/intentions/open", rule, 403),
        ("POST", "/v1/drain", "", 403),
    ] {
        let response = shop.admin_as_nobody(method, target, body).await;
        assert_eq!(response.status, status, "{method} {target} {body}: {}", response.text());
    }
    assert_eq!(shop.admin("PUT", "/v1/intentions/open", rule).await.status, 200);
    // A lease gives no power over the other keys that it has.
    let roots = lease(shop.admin("POST", "/v1/kv/leases", r#"{"ttl": "10m"}"#).await.text());
    for (key, lease) in [("shop/root", &roots), ("pay/a", &roots), ("pay/b", &own)] {
        let body = format!(r#"{{"key": "{key}", "value": "1", "lease": {lease}}}"#);
        assert_eq!(server.admin("PUT", "/v1/kv", &body).await.status, 200);
    }
    for (method, lease, status) in
        [("DELETE", &roots, 403), ("PUT", &roots, 403), ("DELETE", &own, 403), ("PUT", &own, 200)]
    {
        let response = shop.admin_as_nobody(method, &format!("/v1/kv/leases/{lease}"), "").await;
        assert_eq!(response.status, status, "{method} {lease}: {}", response.text());
    }
    assert_eq!(server.admin("DELETE", "/v1/kv?key=pay/b", "").await.status, 200);
    let token = format!("authorization: Bearer {}\r\n", server.read("operator.token").trim());
    for (fields, status) in [("authorization: Bearer wrong\r\n", 403), (&*token, 200)] {
        assert_eq!(
            request(shop.address(15000), Some(NOBODY), "GET /v1/kv?key=pay/secret", fields, "").await.status,
            status
        );
    }

    // A lease outlasts a restart. What the sidecar forwards to its own admin API is not from its user.
    shop.stop("TERM").await;
    let admin = shop.address(15000);
    shop.edit(|text| {
        format!(
            "{text}routes: [{{ service: admin }}]\nservices: {{ admin: {{ endpoints: [\"{admin}\"], tls: {{ mode: disabled }} }} }}\n"
        )
    });
    shop.start().await;
    assert_eq!(shop.admin_as_nobody("PUT", &format!("/v1/kv/leases/{own}"), "").await.status, 200);
    assert_eq!(shop.admin_as_nobody("DELETE", &format!("/v1/kv/leases/{own}"), "").await.status, 200);
    assert_eq!(get(shop.address(15001), "localhost", "/v1/kv?key=shop/a").await.status, 200);
    assert_eq!(get(shop.address(15001), "localhost", "/v1/kv?key=pay/secret").await.status, 403);
}

#[tokio::test]
async fn a_token_is_not_sent_to_another_users_process_at_the_address_of_the_sidecar() {
    if !has(Need::Root) {
        return;
    }
    let mut server = Machine::init("s1", &[]).await;
    server.stop("TERM").await;
    let (address, received) = (server.address(15000), server.path("received"));
    let mut squatter = tokio::process::Command::new("python3");
    squatter.args([
        "-c",
        SQUATTER,
        &address.ip().to_string(),
        &address.port().to_string(),
        &NOBODY.to_string(),
    ]);
    let _squatter = squatter
        .stdout(File::create(&received).expect("create a file"))
        .kill_on_drop(true)
        .spawn()
        .expect("python3");
    eventually("it listens", async || TcpStream::connect(address).await.ok()).await;
    let file = server.path("operator.token").display().to_string();
    for arguments in [&["status"][..], &["keyring", "ls", "--token-file", &file]] {
        let outcome = server.run(arguments).await;
        assert!(outcome.code == 6 && outcome.text.contains("the token was not sent"), "{outcome:?}");
    }
    let received = server.read("received");
    assert!(received.contains("GET /v1/status") && !received.contains(server.read("operator.token").trim()));
}

#[tokio::test]
async fn another_user_reads_no_secret_of_a_rule_a_route_or_a_broken_file() {
    if !has(Need::Root) {
        return;
    }
    let server = Machine::init("s1", &["--service", "shop", "--app", "127.0.0.1:9"]).await;
    let rule = |to: &str| {
        format!(
            "{{ source: web, destination: {to}, action: allow, permissions: [{{ headers: [{{ name: x-team, exact: hunter2 }}] }}] }}"
        )
    };
    let route = "{ service: shop, match: { hosts: [a.example], headers: [{ name: x-api-key, exact: hunter2 }] }, \
                 headers: { request: { set: { authorization: hunter2 } } } }";
    let file = server.path("shared.yaml").display().to_string();
    let entries = format!(
        "{{ intentions: {{ own: {}, other: {} }}, routes: {{ a: {route} }} }}",
        rule("shop"),
        rule("pay")
    );
    std::fs::write(&file, entries).unwrap();
    eventually("the entries are written", async || {
        (server.run(&["apply", "-f", &file, "--force"]).await.code == 0).then_some(())
    })
    .await;
    assert_eq!(server.succeed(&["state", "at"]).await.matches("hunter2").count(), 4);
    let paths = server.json("/").await["endpoints"].take();
    let paths = paths.as_array().unwrap().iter().filter_map(|one| one["path"].as_str());
    let paths: Vec<&str> = paths.filter(|path| !path.contains('{') && *path != "/v1/mesh/tap").collect();
    let valid = server.read("outrigger.yaml");
    for line in [
        "",
        "  tokn: hunter2",
        "  token: hunter2",
        "  token hunter2",
        "  token: \"hunter2",
        "  token: { a: hunter2 }",
    ] {
        server.edit(|_| valid.replace("admin:\n", &format!("admin:\n{line}\n")));
        assert_eq!(server.admin("POST", "/v1/reload", "").await.status == 200, line.is_empty(), "{line}");
        for path in &paths {
            let text = server.admin_as_nobody("GET", path, "").await.text();
            assert!(!text.contains("hunter2"), "{line} {path}: {text}");
        }
        let explained = server
            .admin_as_nobody(
                "POST",
                "/v1/explain",
                r#"{"from": "shop", "method": "GET", "url": "http://a.example/"}"#,
            )
            .await;
        assert!(explained.status == 200 && !explained.text().contains("hunter2"), "{}", explained.text());
    }
    assert_eq!(server.admin_as_nobody("GET", "/v1/state", "").await.text().matches("***").count(), 4);
}

#[tokio::test]
async fn a_machine_is_restricted_unless_its_own_command_opts_out() {
    let server = Machine::init("s1", &["--restrict-admin=false"]).await;
    assert!(!server.succeed(&["invite", "shop"]).await.contains("--restrict-admin"));

    for (node, options, expected) in [
        ("bare", &[][..], "restricted: true"),
        ("twice", &["--restrict-admin", "--restrict-admin"], "restricted: true"),
        ("open", &["--restrict-admin", "--restrict-admin=false"], "restricted: false"),
    ] {
        let machine = server.let_join(&["shop"], node, options).await;
        assert!(machine.read("outrigger.yaml").contains(expected), "{options:?}");
    }
}

#[tokio::test]
async fn another_user_changes_a_sidecar_without_a_mesh_only_if_its_file_says_so() {
    if !has(Need::Root) {
        return;
    }
    for (settings, expected) in [(json!({}), 403), (json!({ "admin": { "restricted": false } }), 200)] {
        let sidecar = Sidecar::start(settings).await;
        let status =
            async |user, line: &str, body: &str| request(sidecar.admin(), user, line, "", body).await.status;

        assert_eq!(status(Some(NOBODY), "GET /v1/status", "").await, 200);
        assert_eq!(status(Some(NOBODY), "POST /v1/reload", "").await, expected);
        assert_eq!(status(Some(NOBODY), "PUT /v1/log", r#"{"level": "info"}"#).await, expected);
        assert_eq!(status(Some(NOBODY), "POST /v1/drain", "").await, expected);
        assert_eq!(status(None, "POST /v1/reload", "").await, 200);
    }
}
