//! The mesh can steer while applications have filled their part of the store, and members reach only their own keys.
//! src/mesh/store_core/quota/, src/mesh/store/records/ and src/mesh/store/owners/ have the tables of cases.

use serde_json::{Value, json};

use crate::{
    dataplane::mtls::mtls_config,
    mesh::store::node,
    sidecar::canary::Load,
    sidecar::state::{Pair, outrigger},
    support::{
        App, Client, Sidecar,
        authority::{Authority, CertDir},
        backups,
        client::send,
        eventually,
        sidecar::{Directory, free_address, with},
    },
};

/// Puts ever smaller values until not even an empty one fits.
async fn fill(sidecar: &Sidecar, prefix: &str) {
    let mut size = 256 << 10;
    for number in 0..100 {
        let body = json!({ "key": format!("{prefix}{number}"), "value": "x".repeat(size) });
        let response = sidecar.admin_request("PUT", "/v1/kv", &body.to_string()).await.expect("a response");
        match response.status {
            200 => {}
            507 if size == 0 => return,
            507 => size /= 2,
            status => panic!("{status} {}", response.text()),
        }
    }
    panic!("{prefix} has no limit");
}

/// Waits for a condition, and returns it.
pub(crate) async fn condition(sidecar: &Sidecar, name: &str) -> Value {
    eventually(name, async || {
        sidecar.status().await["conditions"].as_array()?.iter().find(|one| one["name"] == name).cloned()
    })
    .await
}

fn succeed(sidecar: &Sidecar, arguments: &[&str]) -> String {
    let (code, output) = outrigger(sidecar, arguments);
    assert_eq!(code, Some(0), "{arguments:?}: {output}");
    output
}

#[tokio::test(flavor = "multi_thread")]
async fn with_the_quota_of_applications_full_the_mesh_steers_and_the_status_names_the_cause() {
    let old = App::with_body("old").await;
    let new =
        App::responding(|_| "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n".into()).await;
    let pair = Pair::start(json!({
        "services": { "shop": { "endpoints": [old.endpoint()] }, "shop-v2": { "endpoints": [new.endpoint()] } },
        "routes": [{ "name": "shop", "service": "shop" }],
    }))
    .await;
    let client = &pair.client;
    succeed(client, &["kv", "put", "outrigger/limits", r#"{"bytes": 1048576}"#]);
    let start = ["canary", "start", "shop", "--to", "shop-v2", "--every", "1s", "--min-requests", "20"];
    succeed(client, &[&start[..], &["--steps", "50%,100%"]].concat());
    for key in ["data/a", "data/b"] {
        let body = json!({ "key": key, "value": "x".repeat(430_000) }).to_string();
        assert_eq!(client.admin_request("PUT", "/v1/kv", &body).await.map(|one| one.status), Some(200));
    }
    assert_eq!(condition(client, "store-quota-low").await["subject"], "applications");
    fill(client, "data/").await;

    let load = Load::on(client.outbound());
    eventually("the canary is rolled back", async || {
        (client.admin_json("/v1/canaries").await["items"][0]["state"] == "rolled_back").then_some(())
    })
    .await;
    assert!(load.end().keys().any(|(status, _)| *status == 500));
    let file = pair.folder.0.join("mesh.yaml");
    let entries = json!({
        "routes": { "extra": { "match": { "path_prefix": "/extra" }, "service": "shop" } },
        "intentions": { "batch": { "source": "batch", "destination": "ledger", "action": "deny" } },
    });
    std::fs::write(&file, entries.to_string()).expect("the temp file must be writable");
    succeed(client, &["apply", "-f", &file.display().to_string(), "--owner", "team", "--wait", "8s"]);
    assert!(succeed(client, &["routes", "ls"]).contains("/extra"));
    let mut caller = Client::connect(client.outbound()).await;
    for _ in 0..20 {
        assert_eq!(caller.get("shop", "/").await.text(), "old");
    }

    for sidecar in [&pair.server, client] {
        assert_eq!(condition(sidecar, "store-quota-full").await["subject"], "applications");
        let (_, status) = outrigger(sidecar, &["status"]);
        assert!(status.contains("keys of applications use 1.0 of 1.0 MiB"), "{status}");
    }
    succeed(client, &["kv", "rm", "data/a"]);
    succeed(client, &["kv", "put", "data/c", "1"]);
    let status = pair.server.status().await.to_string();
    assert!(!status.contains("store-quota"), "{status}");
}

/// A mesh with mutual TLS and an operator token: a server beside `cart`, and a client beside `pay`.
struct Shop {
    cart: Sidecar,
    pay: Sidecar,
    payments: App,
    token: String,
    _files: (Directory, [CertDir; 2]),
}

impl Shop {
    async fn start() -> Self {
        Self::start_with(|public_key| json!({ "admin": { "operator_token": public_key } })).await
    }

    async fn start_with(settings: impl FnOnce(&str) -> Value) -> Self {
        let (authority, directory) = (Authority::new("mesh"), Directory::new());
        let certificates = ["cart", "pay"].map(|service| CertDir::for_service(&authority, service));
        let token = directory.0.join("token").display().to_string();
        let created = crate::support::sidecar::run(&["token", "new", "--token-file", &token]);
        let line = String::from_utf8_lossy(&created.stdout).into_owned();
        let admin = settings(line.split('"').nth(1).expect("a public key"));
        let (gossip, payments) = (free_address().to_string(), App::with_body("receipt").await);
        let server =
            with(node("cart", &[], &gossip, Some(&directory)), json!({ "store": { "bootstrap_expect": 1 } }));
        let service = json!({ "service": { "address": payments.endpoint(), "idempotency": {} } });
        let client = with(node("pay", &[&gossip], "127.0.0.1:0", None), service);
        let cart = mtls_config(
            "cart",
            &certificates[0],
            "strict",
            with(with(server, backups::settings()), admin.clone()),
        );
        let pay = mtls_config("pay", &certificates[1], "permissive", with(client, admin));
        let (cart, pay) = (Sidecar::start(cart).await, Sidecar::start(pay).await);
        eventually("a store", async || (outrigger(&pay, &["kv", "get", "pay/a"]).0 == Some(5)).then_some(()))
            .await;
        Self { cart, pay, payments, token, _files: (directory, certificates) }
    }

    /// Sends a payment with an idempotency key, and returns the status of the response.
    async fn charge(&self, key: &str) -> u16 {
        let request =
            format!("POST / HTTP/1.1\r\nhost: pay\r\nidempotency-key: {key}\r\ncontent-length: 0\r\n\r\n");
        send(self.pay.inbound(), request).await.status
    }

    fn as_operator(&self, sidecar: &Sidecar, arguments: &[&str]) -> String {
        succeed(sidecar, &[arguments, &["--token-file", &self.token]].concat())
    }
}

#[tokio::test]
async fn idempotency_records_are_closed_to_other_services_and_have_a_quota_for_each() {
    let shop = Shop::start().await;
    let (cart, pay) = (&shop.cart, &shop.pay);
    eventually("the first payment runs", async || (shop.charge("first").await == 200).then_some(())).await;
    succeed(cart, &["kv", "put", "outrigger/idempotency/cart/own", "basket"]);
    let list = ["kv", "ls", "outrigger/idempotency/", "--keys-only"];
    assert_eq!(succeed(cart, &list).trim(), "outrigger/idempotency/cart/own");
    let all = shop.as_operator(pay, &list);
    let records: Vec<&str> = all.lines().filter(|key| !key.contains("/cart/")).collect();
    assert!(!records.is_empty() && all.contains("/cart/"), "{all}");
    let changes = cart.admin_get("/v1/kv?watch=&after=0&wait=1s").await.text();
    let export = succeed(cart, &["kv", "export"]);
    for record in records {
        assert!(!changes.contains(record) && !export.contains(record), "{changes} {export}");
        for arguments in [&["kv", "get", record][..], &["kv", "rm", record], &["kv", "put", record, "x"]] {
            assert_eq!(outrigger(cart, arguments).0, Some(6), "{arguments:?}");
        }
    }
    assert!(changes.contains("basket") && export.contains("basket"));
    // The same through a sidecar that has to ask a server.
    assert!(!succeed(pay, &list).contains("/cart/"));
    assert!(!pay.admin_get("/v1/kv?watch=&after=0&wait=1s").await.text().contains("basket"));
    assert_eq!(outrigger(pay, &["kv", "get", "outrigger/idempotency/cart/own"]).0, Some(6));
    assert_eq!(cart.admin_get("/v1/raft/snapshot").await.status, 403);
    let backup = cart.directory().join("backup").display().to_string();
    shop.as_operator(cart, &["raft", "snapshot", "save", &backup, "--store-only"]);

    shop.as_operator(cart, &["kv", "put", "outrigger/quotas", r#"{"idempotency_per_service": 65536}"#]);
    fill(cart, "outrigger/idempotency/cart/").await;
    assert_eq!(condition(pay, "store-quota-full").await["subject"], "idempotency/cart");
    assert_eq!([shop.charge("first").await, shop.charge("second").await], [200, 200]);
    assert_eq!(shop.payments.requests().len(), 2);
}

#[tokio::test]
#[ignore = "full level: the security model tests who may write each kind of key"]
async fn own_keys_of_the_mesh_need_the_operator_token() {
    let shop = Shop::start().await;
    shop.as_operator(&shop.pay, &["kv", "put", "routes/pay", r#"{"service": "pay"}"#]);
    for (key, value) in [
        ("outrigger/tombstones/00000000000000ff", "x"),
        ("outrigger/authority", "x"),
        ("outrigger/limits", "{}"),
        ("outrigger/quotas", "{}"),
        ("outrigger/servers/pay", "x"),
        ("outrigger/bundle/numbers", "{}"),
        ("outrigger/applied/team", r#"["routes/pay"]"#),
        ("outrigger/unknown", "x"),
    ] {
        let denied =
            |arguments: &[&str]| [&shop.cart, &shop.pay].map(|one| outrigger(one, arguments).0 == Some(6));
        assert_eq!(denied(&["kv", "put", key, value]), [true; 2], "{key}");
        shop.as_operator(&shop.pay, &["kv", "put", key, value]);
        assert_eq!(denied(&["kv", "rm", key]), [true; 2], "{key}");
    }
    // A service still applies its own entries, with the list of their owner and the note.
    let file = shop.pay.directory().join("own.yaml");
    let rule =
        json!({ "intentions": { "own": { "source": "batch", "destination": "pay", "action": "deny" } } });
    std::fs::write(&file, rule.to_string()).expect("the temp file must be writable");
    succeed(&shop.pay, &["apply", "-f", &file.display().to_string(), "--owner", "pay"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_backup_without_the_records_of_other_services_fails_unless_that_is_accepted() {
    let shop = Shop::start_with(|_| json!({})).await;
    let save = |name: &str, options: &[&str]| {
        let file = shop.cart.directory().join(name).display().to_string();
        outrigger(&shop.cart, &[&["raft", "snapshot", "save", &file, "--store-only"], options].concat())
    };
    assert_eq!(save("before", &[]).0, Some(0));
    assert_eq!(shop.charge("first").await, 200);

    let (code, output) = save("after", &[]);
    assert!(code == Some(1) && output.contains("would lack 3 idempotency entries"), "{output}");
    assert_eq!(save("after", &["--allow-incomplete"]).0, Some(0));
}
