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
struct Left {
    directory: Directory,
    told: Value,
}

impl Left {
    fn by(release: &str) -> Self {
        let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(release);
        let directory = Directory::new();
        let unpacked = Command::new("tar")
            .args(["--no-same-owner", "-xzf"])
            .arg(from.join("data.tar.gz"))
            .arg("-C")
            .arg(&directory.0)
            .status();
        assert!(unpacked.is_ok_and(|status| status.success()), "tar must unpack data.tar.gz");
        let told = fs::read_to_string(from.join("told.json")).expect("the fixture's told.json is readable");
        Self { directory, told: serde_json::from_str(&told).expect("JSON") }
    }

    fn path(&self, name: &str) -> String {
        self.directory.0.join(name).display().to_string()
    }

    /// Returns the path of a file with one of its keys.
    fn key(&self, name: &str) -> String {
        let path = PathBuf::from(self.path("a.key"));
        fs::write(&path, self.told["keys"][name].as_str().expect("a key"))
            .expect("the key file can be written");
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        fs::set_permissions(&path, mode).expect("the key file's mode can be set");
        path.display().to_string()
    }

    /// Starts a server with the directories of `store`.
    async fn go_on(&self, store: &str) -> Sidecar {
        let gossip = free_address().to_string();
        let mut config = json!({
            "services": { "api": { "endpoints": ["127.0.0.1:9"] } },
            "mesh": {
                "node": "n1", "bind": gossip, "join": [gossip], "gossip_key": self.told["keys"]["gossip"],
                "data_dir": self.path(&format!("{store}/mesh")),
            },
            "store": {
                "mode": "server", "bind": "127.0.0.1:0", "data_dir": self.path(&format!("{store}/store")),
                "bootstrap_expect": 1, "keyspaces": { "sessions": { "level": "quorum", "replicas": 1 } },
            },
        });
        if store == "sealed" {
            config["store"]["encryption_key"] = self.told["keys"]["store"].clone();
        }
        Sidecar::start(config).await
    }
}

/// Runs a command that prints one JSON document, and returns it.
fn document(arguments: &[&str]) -> Value {
    let done = run(&[arguments, &["-o", "json"]].concat());
    assert!(done.status.success(), "{arguments:?}: {done:?}");
    serde_json::from_slice(&done.stdout).expect("JSON")
}

/// Checks that `now` contains everything in `then`; it may have more.
fn assert_has(now: &Value, then: &Value, at: &str) {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => {
            for (name, then) in then {
                assert_has(now.get(name).unwrap_or(&Value::Null), then, &format!("{at}.{name}"));
            }
        }
        (Value::Array(now), Value::Array(then)) => {
            assert_eq!(now.len(), then.len(), "{at}: {now:?}");
            for (number, (now, then)) in now.iter().zip(then).enumerate() {
                assert_has(now, then, &format!("{at}[{number}]"));
            }
        }
        (now, then) => assert_eq!(now, then, "{at}"),
    }
}

/// Returns keys and values below `prefix`, in order.
fn exported(admin: &str, prefix: &str) -> Value {
    let done = run(&["kv", "export", prefix, "--admin", admin]);
    assert!(done.status.success(), "{done:?}");
    let text = String::from_utf8_lossy(&done.stdout);
    let mut items: Vec<Value> = text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    items.sort_by_key(|item| item["key"].to_string());
    items.into()
}

#[tokio::test]
async fn the_store_of_an_earlier_release_opens_with_all_its_data() {
    for release in RELEASES {
        let left = Left::by(release);
        for store in ["plain", "sealed"] {
            let told = &left.told[store];
            let (directory, key) = (left.path(&format!("{store}/store")), left.key("store"));
            let mut inspect = vec!["raft", "inspect", "--data-dir", &directory];
            if store == "sealed" {
                inspect.extend(["--key-file", &key]);
            }
            // The digest covers the whole state.
            assert_has(&document(&inspect), &told["disk"], "disk");
            let sidecar = left.go_on(store).await;
            let admin = sidecar.admin().to_string();
            eventually("the store returns the value of values/plain", async || {
                let got = run(&["kv", "get", "values/plain", "--admin", &admin]);
                (got.stdout.trim_ascii_end() == b"text").then_some(())
            })
            .await;
            assert_has(&exported(&admin, "values/"), &told["values"], "values");
            assert_has(&exported(&admin, "sessions/"), &told["sessions"], "sessions");
            let ask = |verb: &[&str]| document(&[verb, &["--admin", &admin]].concat());
            let revision = told["shared"]["revision"].to_string();
            assert_has(&ask(&["state", "at", &revision]), &told["shared"], "shared");
            assert_has(&ask(&["state", "log"])["items"], &told["log"]["items"], "log");
            assert_has(&ask(&["keyring", "ls"]), &told["keyring"], "keyring");
            assert_has(&ask(&["members"])["items"], &told["members"], "members");
            let session = told["session"].as_str().expect("a token");
            let seen =
                ask(&["kv", "get", "sessions/unicode", "--consistency", "session", "--session", session]);
            assert_eq!(seen["value"], "Grüße, 世界 🚀");
        }
    }
}

#[test]
fn an_archive_of_an_earlier_release_is_restored() {
    for release in RELEASES {
        let left = Left::by(release);
        let archive = left.path("archive");
        let told = &left.told["plain"]["archive"];
        assert_has(&document(&["raft", "snapshot", "inspect", &archive]), told, "archive");
    }
}

#[test]
fn the_ca_of_an_earlier_release_still_opens_and_issues_certificates() {
    for release in RELEASES {
        let left = Left::by(release);
        let (directory, key) = (left.path("ca"), left.key("authority"));
        let authority = ["--dir", &directory, "--key-file", &key];
        let mut told = left.told["authority"]["status"].clone();
        // Tokens expire, and revocation lists are renewed.
        let told_members = told.as_object_mut().expect("a document");
        told_members.retain(|name, _| !matches!(name.as_str(), "usable_tokens" | "crl" | "copy"));
        assert_has(&document(&[&["ca", "status"], &authority[..]].concat()), &told, "authority");
        let issued = run(&[&["ca", "issue", "web", "--out", &left.path("new")], &authority[..]].concat());
        assert!(issued.status.success(), "{issued:?}");
        let bundle = fs::read_to_string(left.path("new/ca.crt")).expect("`ca issue` must write ca.crt");
        assert_eq!(bundle, left.told["authority"]["bundle"]);
    }
}
