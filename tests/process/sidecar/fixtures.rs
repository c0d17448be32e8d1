//! Data of earlier releases must be readable: tests/fixtures has a directory for each release, written by
//! tests/fixtures/write.py with its binary, and the content that this binary reported.

mod operated;

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, SystemTime},
};

use outrigger::{
    identity::{
        CertificateDir, MachineKey, Material,
        ca::{Authority, Candidate, KeyRequest, MasterKey},
    },
    membership::core::removal::Removals,
    peer::ServerList,
    trust::{
        self,
        core::versions::{Version as _, Versions},
    },
    types::OperatorKey,
};
use regex::{Captures, Regex};
use serde_json::{Value, json};

use crate::support::{
    App, Client, Sidecar, eventually, get,
    sidecar::{Directory, free_address, run, with},
};

/// The commits of the releases, the oldest first.
pub(crate) const RELEASES: [&str; 7] =
    ["4cb80de", "886e3b04", "5a321173", "19f6c5b3", "d884aeb8", "f3e57673", "9e13553e"];
/// The releases that store a long history, change notes, canaries, rollouts and idempotency records.
const SINCE_0_2: &[&str] = RELEASES.split_at(1).1;
/// The releases that store quotas, the directories of `init` and `join`, invitations and a replicated authority.
const SINCE_0_3: &[&str] = RELEASES.split_at(2).1;
/// The releases that have files for removed machines, and for the services that may be servers. Later ones have both in the record of
/// trust.
const ONLY_0_4: [&str; 2] = [RELEASES[3], RELEASES[4]];
/// The release that stores a signed notice with each removal.
const RELEASE_0_4_1: &str = RELEASES[4];
/// The releases that store machine keys and the record of trust, and whose backups have the files of a server.
const SINCE_0_5: &[&str] = RELEASES.split_at(5).1;
/// The releases that store operators, events, disposable members, closed addresses and encrypted backups.
const SINCE_0_6: &[&str] = RELEASES.split_at(6).1;

/// A copy of the data of one release, and its reported content.
struct Fixture {
    directory: Directory,
    expected: Value,
}

impl Fixture {
    fn unpack(release: &str) -> Self {
        let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(release);
        let directory = Directory::new();
        let unpacked = Command::new("tar")
            .args(["--no-same-owner", "-xzf"])
            .arg(from.join("data.tar.gz"))
            .arg("-C")
            .arg(&directory.0)
            .status();
        assert!(unpacked.is_ok_and(|status| status.success()), "tar must unpack data.tar.gz");
        let expected =
            fs::read_to_string(from.join("content.json")).expect("the fixture's told.json is readable");
        Self { directory, expected: serde_json::from_str(&expected).expect("JSON") }
    }

    fn path(&self, name: &str) -> String {
        self.directory.0.join(name).display().to_string()
    }

    /// Returns the path of a file with one of its keys.
    fn key(&self, name: &str) -> String {
        let path = PathBuf::from(self.path("a.key"));
        fs::write(&path, self.expected["keys"][name].as_str().expect("a key"))
            .expect("the key file can be written");
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        fs::set_permissions(&path, mode).expect("the key file's mode can be set");
        path.display().to_string()
    }

    /// Returns the configuration of a member with the mesh directory of `store`, and services at `endpoint`.
    fn config(&self, store: &str, endpoint: &str) -> Value {
        let (gossip, service) = (free_address().to_string(), json!({ "endpoints": [endpoint] }));
        json!({
            "services": { "api": service, "shop": service, "shop-v2": service, "cart": service, "cart-v2": service },
            "mesh": {
                "node": "n1", "bind": gossip, "join": [gossip], "gossip_key": self.expected["keys"]["gossip"],
                "data_dir": self.path(&format!("{store}/mesh")),
            },
        })
    }

    /// Starts a server with the directories of `store` and the settings `more`, and waits until it can be read.
    async fn start_server(&self, store: &str, more: Value) -> Sidecar {
        let mut config = self.config(store, "127.0.0.1:9");
        config["store"] = json!({
            "mode": "server", "bind": "127.0.0.1:0", "data_dir": self.path(&format!("{store}/store")),
            "bootstrap_expect": 1, "keyspaces": { "sessions": { "level": "quorum", "replicas": 1 } },
        });
        if store == "sealed" {
            config["store"]["encryption_key"] = self.expected["keys"]["store"].clone();
        }
        let sidecar = Sidecar::start(with(config, more)).await;
        let admin = sidecar.admin().to_string();
        eventually("the store returns the value of values/plain", async || {
            let got = run(&["kv", "get", "values/plain", "--admin", &admin]);
            (got.stdout.trim_ascii_end() == b"text").then_some(())
        })
        .await;
        sidecar
    }

    /// Adapts the files of the machines of `mesh` to this directory and to free ports, with `shop` in front of `app`.
    fn move_machines(&self, mesh: &str, app: &App) {
        let recorded = self.expected[mesh]["application"].as_str().expect("an address");
        let mut addresses = HashMap::from([(recorded.to_owned(), app.endpoint())]);
        let loopback = Regex::new(r"127\.0\.0\.1:\d+").expect("a pattern");
        for machine in ["shop", "web", "spare"] {
            for file in
                ["outrigger.yaml", "mesh/members"].map(|name| self.path(&format!("{mesh}/{machine}/{name}")))
            {
                let Ok(text) = fs::read_to_string(&file) else { continue };
                let text = loopback.replace_all(&text, |old: &Captures<'_>| {
                    addresses.entry(old[0].to_owned()).or_insert_with(|| free_address().to_string()).clone()
                });
                fs::write(file, text.replace("/fixture", &self.path(mesh))).expect("the file is writable");
            }
        }
    }

    /// Starts the machine in `directory` with its own file, but for the address of the admin API.
    async fn start_machine(&self, directory: &str) -> Sidecar {
        let text = fs::read_to_string(self.path(&format!("{directory}/outrigger.yaml"))).expect("a file");
        let mut config: Value = serde_yaml::from_str(&text).expect("YAML");
        config["admin"].as_object_mut().expect("a section").remove("address");
        Sidecar::start(with(config, json!({ "mtls": { "mode": "strict" } }))).await
    }
}

/// Runs a command that prints one JSON document, and returns it.
fn run_json(arguments: &[&str]) -> Value {
    let output = run(&[arguments, &["-o", "json"]].concat());
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// Checks that `actual` contains everything in `expected`; it may have more.
fn assert_has(actual: &Value, expected: &Value, at: &str) {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => {
            for (name, expected) in expected {
                assert_has(actual.get(name).unwrap_or(&Value::Null), expected, &format!("{at}.{name}"));
            }
        }
        (Value::Array(actual), Value::Array(expected)) => {
            assert_eq!(actual.len(), expected.len(), "{at}: {actual:?}");
            for (number, (actual, expected)) in actual.iter().zip(expected).enumerate() {
                assert_has(actual, expected, &format!("{at}[{number}]"));
            }
        }
        (actual, expected) => assert_eq!(actual, expected, "{at}"),
    }
}

/// Returns keys and values below `prefix`, in order.
fn exported(admin: &str, prefix: &str) -> Value {
    let output = run(&["kv", "export", prefix, "--admin", admin]);
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    let mut items: Vec<Value> = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    items.sort_by_key(|item| item["key"].to_string());
    items.into()
}

#[tokio::test]
async fn the_store_of_an_earlier_release_opens_with_all_its_data() {
    for release in RELEASES {
        let fixture = Fixture::unpack(release);
        for store in ["plain", "sealed"] {
            let expected = &fixture.expected[store];
            let (directory, key) = (fixture.path(&format!("{store}/store")), fixture.key("store"));
            let mut inspect = vec!["raft", "inspect", "--data-dir", &directory];
            if store == "sealed" {
                inspect.extend(["--key-file", &key]);
            }
            // The digest covers the whole state.
            assert_has(&run_json(&inspect), &expected["disk"], "disk");
            let sidecar = fixture.start_server(store, json!({})).await;
            let admin = sidecar.admin().to_string();
            assert_has(&exported(&admin, "values/"), &expected["values"], "values");
            assert_has(&exported(&admin, "sessions/"), &expected["sessions"], "sessions");
            let admin_json = |verb: &[&str]| run_json(&[verb, &["--admin", &admin]].concat());
            let revision = expected["shared"]["revision"].to_string();
            assert_has(&admin_json(&["state", "at", &revision]), &expected["shared"], "shared");
            let log = admin_json(&["state", "log", "-n", "100"]);
            assert_has(&log["items"], &expected["log"]["items"], "log");
            assert_has(&admin_json(&["keyring", "ls"]), &expected["keyring"], "keyring");
            assert_has(&admin_json(&["members"])["items"], &expected["members"], "members");
            let session = expected["session"].as_str().expect("a token");
            let seen = admin_json(&[
                "kv",
                "get",
                "sessions/unicode",
                "--consistency",
                "session",
                "--session",
                session,
            ]);
            assert_eq!(seen["value"], "Grüße, 世界 🚀");
        }
    }
}

#[tokio::test]
async fn the_long_history_of_an_earlier_release_has_what_the_state_has_dropped() {
    for release in SINCE_0_2 {
        let fixture = Fixture::unpack(release);
        for store in ["plain", "sealed"] {
            let expected = &fixture.expected[store];
            let sidecar = fixture.start_server(store, json!({})).await;
            let past = sidecar.admin_json(&format!("/v1/state?at={}", expected["past"]["revision"])).await;
            assert_has(&past, &expected["past"], "past");
        }
    }
}

#[tokio::test]
async fn canaries_rollouts_and_owners_of_an_earlier_release_keep_their_meaning() {
    for release in SINCE_0_2 {
        let fixture = Fixture::unpack(release);
        let expected = &fixture.expected["plain"];
        let sidecar = fixture.start_server("plain", json!({})).await;
        for kind in ["canaries", "rollouts"] {
            assert_has(&sidecar.admin_json(&format!("/v1/{kind}")).await["items"], &expected[kind], kind);
        }
        let nothing = json!({ "entries": {}, "owner": "shop-team", "dry_run": true }).to_string();
        let plan = sidecar.admin_request("POST", "/v1/state/apply", &nothing).await.expect("a response");
        let plan: Value = serde_json::from_str(&plan.text()).expect("JSON");
        let owned = ["routes/elsewhere", "routes/shop"].map(|key| json!({ "key": key, "what": "removed" }));
        assert_has(&plan["items"], &json!(owned), "plan");
    }
}

#[tokio::test]
async fn requests_that_ran_with_an_earlier_release_do_not_run_again() {
    for release in SINCE_0_2 {
        let (fixture, app) = (Fixture::unpack(release), App::with_body("ran again").await);
        let service = json!({ "service": { "name": "web", "address": app.endpoint(), "idempotency": {} } });
        let sidecar = fixture.start_server("plain", service).await;
        // A record that cannot be read would cause 422.
        for (path, status) in [("/pay", 201), ("/large", 409), ("/broken", 409)] {
            let mut client = Client::connect(sidecar.inbound()).await;
            let fields = format!("host: web\r\nidempotency-key: key{path}\r\ncontent-length: 2");
            client.send(format!("POST {path} HTTP/1.1\r\n{fields}\r\n\r\n10")).await;
            let response = client.response().await;
            assert_eq!(response.status, status, "{path}");
            if status == 201 {
                assert_eq!((&*response.text(), response.field("x-receipt")), ("paid 10 €", Some("4711")));
            }
        }
        assert_eq!(app.requests().len(), 0);
    }
}

#[tokio::test]
async fn the_local_copy_of_an_earlier_release_is_served_without_a_store() {
    for release in RELEASES {
        let (fixture, app) = (Fixture::unpack(release), App::with_body("shared").await);
        let client = json!({ "store": { "mode": "client", "wait_for_rules": false } });
        let sidecar = Sidecar::start(with(fixture.config("plain", &app.endpoint()), client)).await;
        let entries = fixture.expected["plain"]["shared"]["items"].as_array().expect("a list");
        let routes: Vec<&str> =
            entries.iter().filter_map(|entry| entry["key"].as_str()?.strip_prefix("routes/")).collect();
        assert!(routes.contains(&"canary"), "{routes:?}");
        for route in routes {
            // `elsewhere` is only for sidecars of another zone.
            let status = if route == "elsewhere" { 404 } else { 200 };
            let path = if route == "canary" { "/newer".to_owned() } else { format!("/{route}") };
            assert_eq!(get(sidecar.outbound(), "h", &path).await.status, status, "{release} {path}");
        }
    }
}

#[test]
fn an_archive_of_an_earlier_release_is_restored() {
    for release in RELEASES {
        let fixture = Fixture::unpack(release);
        let archive = fixture.path("archive");
        let expected = &fixture.expected["plain"]["archive"];
        assert_has(&run_json(&["raft", "snapshot", "inspect", &archive]), expected, "archive");
    }
}

#[test]
fn the_ca_of_an_earlier_release_still_opens_and_issues_certificates() {
    for release in RELEASES {
        let fixture = Fixture::unpack(release);
        let (directory, key) = (fixture.path("ca"), fixture.key("authority"));
        let authority = ["--dir", &directory, "--key-file", &key];
        let mut expected = fixture.expected["authority"]["status"].clone();
        // Tokens expire, and revocation lists are renewed.
        let expected_fields = expected.as_object_mut().expect("a document");
        expected_fields.retain(|name, _| !matches!(name.as_str(), "usable_tokens" | "crl" | "copy"));
        assert_has(&run_json(&[&["ca", "status"], &authority[..]].concat()), &expected, "authority");
        let issued = run(&[&["ca", "issue", "web", "--out", &fixture.path("new")], &authority[..]].concat());
        assert!(issued.status.success(), "{issued:?}");
        let bundle = fs::read_to_string(fixture.path("new/ca.crt")).expect("`ca issue` must write ca.crt");
        assert_eq!(bundle, fixture.expected["authority"]["bundle"]);
    }
}

#[tokio::test]
async fn the_quotas_of_an_earlier_release_keep_their_limits() {
    for release in SINCE_0_3 {
        let fixture = Fixture::unpack(release);
        let sidecar = fixture.start_server("plain", json!({})).await;
        let limits = |quotas: &Value| -> Vec<Value> {
            let quotas = quotas.as_array().expect("a list").iter();
            quotas.map(|quota| json!([quota["name"], quota["max_keys"], quota["max_bytes"]])).collect()
        };
        let found = limits(&sidecar.admin_json("/v1/raft").await["quotas"]);
        assert_eq!(found, limits(&fixture.expected["plain"]["quotas"]));
    }
}

/// Certificates and tokens expire, so this takes place at the time of the recording.
#[test]
fn the_invitations_and_certificates_of_an_earlier_release_are_accepted() {
    for release in SINCE_0_3 {
        let fixture = Fixture::unpack(release);
        let expected = &fixture.expected["joined"];
        let then =
            SystemTime::UNIX_EPOCH + Duration::from_secs(expected["written_at"].as_u64().expect("a time"));
        let path = |name: &str| PathBuf::from(fixture.path(&format!("joined/{name}")));
        let open = |server: &str| {
            let key = MasterKey::read(&path(server).join("ca.key")).expect("a key");
            Authority::open(&path(server).join("ca"), &key).expect("a replica")
        };
        let tokens = open("shop").token_states(then).expect("tokens");
        let (states, ids): (Vec<_>, Vec<_>) =
            tokens.iter().map(|(state, token)| (*state, token.id.to_string())).unzip();
        assert_eq!((states, &json!(ids)), (vec!["usable", "used", "revoked"], &expected["tokens"]));
        for authority in ["shop", "spare"].map(open) {
            assert_eq!(authority.bundle().expect("roots"), expected["bundle"]);
            let web = authority.trust_domain().service("web").expect("a name");
            let request = KeyRequest::new(&web).expect("a key").request;
            let token = expected["token"].as_str().and_then(|text| text.parse().ok()).expect("a token");
            let candidate = Candidate { machine: None, request, token, node: None, ttl: None, member: None };
            assert_eq!(authority.admit(&candidate, then).expect("admitted").signed.leaf.identity, web);
            let stored =
                CertificateDir::new(&path("web/identity")).read().expect("files").expect("an identity");
            Material::read(&stored, authority.trust_domain(), &web, then).expect("a valid certificate");
        }
    }
}

#[test]
fn the_removals_and_server_lists_of_release_0_4_still_exclude_others() {
    for release in ONLY_0_4 {
        let fixture = Fixture::unpack(release);
        let text = fs::read_to_string(fixture.path("joined/shop/mesh/removals")).expect("a file");
        let written: Value = serde_json::from_str(&text).expect("JSON");
        let removals: Removals = serde_json::from_str(&text).expect("removals");
        assert!(
            removals.bans(written["orders"][0]["machine"]["serials"][0].as_str().expect("a serial number"))
        );
        let servers = ServerList::read(fixture.path("joined/web/identity").as_ref()).expect("a valid file");
        assert!(servers.is_some_and(|servers| servers.includes("shop") && !servers.includes("web")));
    }
}

#[test]
fn a_removal_of_release_0_4_1_keeps_the_signature_of_the_operator() {
    let fixture = Fixture::unpack(RELEASE_0_4_1);
    let read = |name| fs::read_to_string(fixture.path(name)).expect("a file");
    let operator = OperatorKey::from_token(read("joined/shop/operator.token").trim()).expect("a token");
    let removals: Removals = serde_json::from_str(&read("joined/shop/mesh/removals")).expect("removals");
    assert_ne!(removals.signed_serials(&operator).count(), 0);
    let other = OperatorKey::from_token(&"ab".repeat(32)).expect("a token");
    assert_eq!(removals.signed_serials(&other).count(), 0);
}

#[test]
fn the_record_of_trust_of_an_earlier_release_keeps_its_signature_and_its_bans() {
    for release in SINCE_0_5 {
        let fixture = Fixture::unpack(release);
        let identity = |machine: &str| PathBuf::from(fixture.path(&format!("joined/{machine}/identity")));
        let id = |machine| MachineKey::read(&identity(machine)).expect("a valid file").expect("a key").id();
        let versions = Versions::of(trust::read_file(&identity("web")).expect("a valid file"));
        assert!(versions.list().iter().all(|version| version.signer().is_some()));
        let record = versions.record();
        assert_eq!(Vec::from_iter(record.machines.keys()), [&id("gone")]);
        let services = record.servers[&id("shop")].services.as_ref().expect("the services of the servers");
        assert!(services.contains("shop") && !services.contains("web"));
        let tokens = &fixture.expected["joined"]["tokens"];
        for (invitations, token) in
            [(&record.used_invitations, &tokens[1]), (&record.invitations, &tokens[2])]
        {
            assert_eq!(json!(Vec::from_iter(invitations.keys())), json!([token]));
        }
    }
}

#[test]
fn the_backup_of_an_earlier_release_restores_the_whole_server() {
    for release in SINCE_0_5 {
        let fixture = Fixture::unpack(release);
        let (backup, directory) = (fixture.path("joined/backup"), fixture.path("restored"));
        let expected = &fixture.expected["joined"]["backup"];
        assert_has(&run_json(&["raft", "snapshot", "inspect", &backup]), expected, "backup");
        let restored = run(&["raft", "snapshot", "restore", &backup, "--dir", &directory]);
        assert!(restored.status.success(), "{restored:?}");
        for file in ["operator.token", "ca.key", "ca/root-1.key", "identity/machine.key", "mesh/keyring"] {
            let read = |server| fs::read(fixture.path(&format!("{server}/{file}"))).expect("a file");
            assert_eq!(read("restored"), read("joined/shop"), "{file}");
        }
        let store = run_json(&["raft", "inspect", "--data-dir", &fixture.path("restored/store")]);
        assert_eq!(store["keys"], expected["keys"]);
        let checked = run(&["check", &fixture.path("restored/outrigger.yaml")]);
        assert!(checked.status.success(), "{checked:?}");
    }
}

#[tokio::test]
async fn machines_that_an_earlier_release_has_joined_form_their_mesh_again() {
    for release in SINCE_0_3 {
        let (fixture, app) = (Fixture::unpack(release), App::with_body("open").await);
        fixture.move_machines("joined", &app);
        let shop = fixture.start_machine("joined/shop").await;
        let _spare = fixture.start_machine("joined/spare").await;
        // Its certificate lasts a day. After that, the manual says to join again.
        fs::remove_dir_all(fixture.path("joined/web/identity")).expect("an identity");
        let line = run(&["invite", "web", "--dir", &fixture.path("joined/shop")]).stdout;
        let (line, dir) = (String::from_utf8(line).expect("text"), fixture.path("joined/web"));
        let words: Vec<&str> =
            line.split_whitespace().skip(1).chain(["--dir", &dir, "--timeout", "60s"]).collect();
        let joined = run(&words);
        assert!(joined.status.success(), "{joined:?}");
        let web = fixture.start_machine("joined/web").await;
        eventually("the stored rule lets `web` call `shop`", async || {
            (get(web.outbound(), "shop", "/").await.text() == "open").then_some(())
        })
        .await;
        let members = shop.admin_json("/v1/members").await;
        for expected in fixture.expected["joined"]["members"].as_array().expect("a list") {
            let is_same =
                |member: &Value| (&member["id"], &member["node"]) == (&expected["id"], &expected["node"]);
            assert!(
                members["items"].as_array().expect("a list").iter().any(is_same),
                "{expected}: {members}"
            );
        }
        let list = || run(&["invite", "--list", "--dir", &fixture.path("joined/spare")]).stdout;
        let id = line.split('.').rev().nth(2).expect("a token");
        eventually("the second server has the new invitation", async || {
            String::from_utf8_lossy(&list()).contains(id).then_some(())
        })
        .await;
    }
}
