//! `outrigger apply --watch` next to a running sidecar, and the log of applied and reverted changes. `state` has the
//! tests of single commands.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Child,
};

use serde_json::{Value, json};

use crate::{
    sidecar::state::{Pair, outrigger, parse_json},
    support::{
        Sidecar, eventually,
        sidecar::{Directory, binary, signal},
        wait_until,
    },
};

/// A running `apply --watch`; dropping it kills the process.
struct Watcher {
    child: Child,
    folder: Directory,
}

impl Watcher {
    /// Starts one that checks the directory `files` every second.
    fn start(sidecar: &Sidecar, files: &Path) -> Self {
        let folder = Directory::new();
        let output = |name: &str| File::create(folder.0.join(name)).expect("the output file can be created");
        let admin = sidecar.admin().to_string();
        let child = binary()
            .args(["apply", "--watch", "--every", "1s", "--owner", "team", "--wait", "0s", "--timeout", "2s"])
            .args(["--admin", &admin, "-f"])
            .arg(files)
            .stdout(output("stdout"))
            .stderr(output("stderr"))
            .spawn()
            .expect("the binary can be run");
        Self { child, folder }
    }

    fn output(&self, name: &str) -> String {
        fs::read_to_string(self.folder.0.join(name)).unwrap_or_default()
    }

    async fn until_stderr(&self, what: &str) {
        eventually(&format!("it says: {what}"), async || self.output("stderr").contains(what).then_some(()))
            .await;
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- output of `apply --watch`\n{}\n{}", self.output("stdout"), self.output("stderr"));
        }
    }
}

/// Writes a version of the files into `folder`: the routes `names`, each from `/VERSION` to `api`.
fn version(folder: &Path, version: &str, names: &[&str]) -> PathBuf {
    let dir = folder.join(version);
    fs::create_dir(&dir).expect("the directory can be created");
    for name in names {
        let route = format!("routes:\n  {name}: {{ service: api, match: {{ path_prefix: /{version} }} }}\n");
        fs::write(dir.join(format!("{name}.yaml")), route).expect("the route file is writable");
    }
    dir
}

/// Lets the symbolic link `link` point to `dir`, atomically.
fn set_symlink(link: &Path, dir: &Path) {
    let new = link.with_extension("new");
    symlink(dir, &new).expect("the symlink can be created");
    fs::rename(&new, link).expect("the symlink can be renamed");
}

async fn until_key(sidecar: &Sidecar, key: &str, text: Option<&str>) {
    eventually(&format!("{key} has {text:?}"), async || {
        let (code, output) = outrigger(sidecar, &["kv", "get", key]);
        text.map_or(code == Some(5), |text| output.contains(text)).then_some(())
    })
    .await;
}

fn api() -> Value {
    json!({ "services": { "api": { "endpoints": ["127.0.0.1:9"] } } })
}

#[tokio::test]
#[ignore = "full level: waits for many rounds of the watcher"]
async fn shared_configuration_is_kept_in_sync_with_a_directory() {
    let pair = Pair::start(api()).await;
    pair.route("others", "api");
    let (folder, sidecar) = (&pair.folder.0, &pair.client);
    let link = folder.join("current");
    set_symlink(&link, &version(folder, "v1", &["a", "b"]));
    let mut watcher = Watcher::start(sidecar, &link);
    until_key(sidecar, "routes/a", Some("/v1")).await;
    until_key(sidecar, "routes/b", Some("/v1")).await;

    // Changes by others are reverted, and entries that are removed from the files are deleted.
    pair.route("a", "api");
    until_key(sidecar, "routes/a", Some("/v1")).await;
    set_symlink(&link, &version(folder, "v2", &["a"]));
    until_key(sidecar, "routes/a", Some("/v2")).await;
    until_key(sidecar, "routes/b", None).await;
    // The command prints a change after the store has it.
    wait_until("it prints the removal", || watcher.output("stdout").contains("removed routes/b")).await;

    // Neither an incomplete file nor an empty directory changes anything.
    fs::write(folder.join("v2/c.yaml"), "routes:\n  c: { service: ").expect("the route file is writable");
    watcher.until_stderr("c.yaml").await;
    set_symlink(&link, &version(folder, "v3", &[]));
    watcher.until_stderr("the directory has no .yaml").await;
    assert_eq!(outrigger(sidecar, &["kv", "get", "routes/a"]).0, Some(0));

    // It continues when the files are back, even if the sidecar was down.
    set_symlink(&link, &version(folder, "v4", &["a"]));
    watcher.until_stderr("recovered: ").await;
    sidecar.signal("STOP");
    set_symlink(&link, &version(folder, "v5", &["a"]));
    watcher.until_stderr("cannot reach the sidecar").await;
    sidecar.signal("CONT");
    until_key(sidecar, "routes/a", Some("/v5")).await;

    assert_eq!(outrigger(sidecar, &["kv", "get", "routes/others"]).0, Some(0));
    signal(watcher.child.id(), "TERM");
    let status =
        eventually("the watcher exits", async || watcher.child.try_wait().expect("try_wait succeeds")).await;
    assert_eq!(status.code(), Some(0));
}

#[tokio::test]
async fn the_change_log_records_the_message_and_the_votes_of_a_change() {
    let Pair { server, mut client, folder } = Pair::start(api()).await;
    let files = folder.0.join("shared.yaml").display().to_string();
    let rule = "intentions:\n  own: { source: anonymous, action: deny }\n";
    fs::write(&files, format!("routes:\n  a: {{ service: api }}\n{rule}")).expect("the file is writable");
    let apply =
        |flags: &[&str]| outrigger(&server, &[&["apply", "-f", &files, "--owner", "team"], flags].concat());
    assert_eq!(apply(&["-m", "first"]).0, Some(0));
    let log = || parse_json(&outrigger(&server, &["state", "log", "-o", "json"]).1)["items"].take();
    let first = log()[0].take();
    let votes = json!({ "yes": 1, "no": 0, "silent": 0, "untold": 0, "against": [] });
    assert_eq!((&first["bundle"]["votes"], &first["bundle"]["entries"]), (&votes, &json!(2)), "{first}");

    // From now on the client rejects the rule, because its file has one with the same name.
    assert_eq!(outrigger(&server, &["intentions", "rm", "own"]).0, Some(0));
    assert_eq!((&log()[0]["bundle"]["votes"], &log()[0]["bundle"]["entries"]), (&votes, &json!(1)));
    let local_rules = json!({ "rules": [{ "name": "own", "source": "anonymous", "action": "deny" }] });
    client.edit(json!({ "intentions": local_rules }));
    eventually("the client sidecar reloads with its local rule", async || {
        client.admin_request("POST", "/v1/reload", "").await.filter(|answer| answer.status == 200).map(drop)
    })
    .await;
    let revert = |flags: &[&str]| {
        let to = first["revision"].to_string();
        outrigger(&server, &[&["state", "revert", &to, "-m", "as before"], flags].concat())
    };
    let (code, output) = revert(&["--dry-run"]);
    assert!(code == Some(7) && output.contains("client votes no"), "{output}");
    let (code, output) = revert(&[]);
    assert!(code == Some(7) && output.contains("client: "), "{output}");
    assert_eq!(revert(&["--force"]).0, Some(0));
    let bundle = log()[0]["bundle"].take();
    assert_eq!(
        (&bundle["votes"]["against"], &bundle["forced"]),
        (&json!(["client"]), &json!(true)),
        "{bundle}"
    );
    let (_, text) = outrigger(&client, &["state", "log"]);
    assert!(text.contains("(as before): 0 of 1 agreed, not client\n"), "{text}");
    assert!(text.contains("apply for team (first): 1 of 1 agreed\n"), "{text}");

    // Like `terraform plan`: 0 no differences, 1 failed, 2 differences.
    let plan = |flags: &[&str]| apply(&[&["--dry-run", "--detailed-exitcode"], flags].concat()).0;
    assert_eq!(plan(&[]), Some(0));
    fs::write(&files, format!("routes:\n  a: {{ service: api, timeout: 5s }}\n{rule}"))
        .expect("the file is writable");
    assert_eq!((plan(&[]), plan(&["--wrong"]), plan(&["-f", "/nowhere"])), (Some(2), Some(1), Some(1)));
    fs::write(&files, "routes:\n  a: { service: [\n").expect("the file is writable");
    assert_eq!(plan(&[]), Some(1));
}
