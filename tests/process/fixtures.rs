//! Data of earlier releases must be readable: tests/fixtures has a directory for each release, written by
//! tests/fixtures/write.py with its binary, and the content that this binary reported.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};

use crate::support::{
    Sidecar, eventually,
    sidecar::{Directory, free_address, run},
};

const RELEASES: [&str; 1] = ["4cb80de"];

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

    /// Starts a server with the directories of `store`.
    async fn start_server(&self, store: &str) -> Sidecar {
        let gossip = free_address().to_string();
        let mut config = json!({
            "services": { "api": { "endpoints": ["127.0.0.1:9"] } },
            "mesh": {
                "node": "n1", "bind": gossip, "join": [gossip], "gossip_key": self.expected["keys"]["gossip"],
                "data_dir": self.path(&format!("{store}/mesh")),
            },
            "store": {
                "mode": "server", "bind": "127.0.0.1:0", "data_dir": self.path(&format!("{store}/store")),
                "bootstrap_expect": 1, "keyspaces": { "sessions": { "level": "quorum", "replicas": 1 } },
            },
        });
        if store == "sealed" {
            config["store"]["encryption_key"] = self.expected["keys"]["store"].clone();
        }
        Sidecar::start(config).await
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
            let sidecar = fixture.start_server(store).await;
            let admin = sidecar.admin().to_string();
            eventually("the store returns the value of values/plain", async || {
                let got = run(&["kv", "get", "values/plain", "--admin", &admin]);
                (got.stdout.trim_ascii_end() == b"text").then_some(())
            })
            .await;
            assert_has(&exported(&admin, "values/"), &expected["values"], "values");
            assert_has(&exported(&admin, "sessions/"), &expected["sessions"], "sessions");
            let admin_json = |verb: &[&str]| run_json(&[verb, &["--admin", &admin]].concat());
            let revision = expected["shared"]["revision"].to_string();
            assert_has(&admin_json(&["state", "at", &revision]), &expected["shared"], "shared");
            assert_has(&admin_json(&["state", "log"])["items"], &expected["log"]["items"], "log");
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
