//! `outrigger apply` and `outrigger check` with directories as teams keep them. apply_votes.rs has dry runs, and
//! sidecars that do not vote.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use crate::{
    sidecar::state::{Pair, outrigger, parse_json, until_current},
    support::{
        Client, Sidecar, eventually,
        sidecar::{Directory, binary, run},
    },
};

pub(crate) fn api() -> Value {
    json!({ "services": { "api": { "endpoints": ["127.0.0.1:9"] } } })
}

/// Writes `text` to the file `name` in the directory `files` of `folder`; returns that directory.
pub(crate) fn write(folder: &Directory, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
    let mesh = folder.0.join("files");
    let path = mesh.join(name);
    fs::create_dir_all(path.parent().expect("a parent")).expect("the directory can be created");
    fs::write(path, text).expect("the file is writable");
    mesh
}

pub(crate) fn route(name: &str) -> String {
    format!("routes:\n  {name}: {{ service: api, match: {{ path_prefix: /{name} }} }}\n")
}

pub(crate) fn apply(sidecar: &Sidecar, files: &Path, flags: &[&str]) -> (Option<i32>, String) {
    outrigger(sidecar, &[&["apply", "--wait", "0s", "-f", &files.display().to_string()], flags].concat())
}

/// The keys of all entries.
pub(crate) async fn keys(sidecar: &Sidecar) -> String {
    let state = sidecar.admin_json("/v1/state").await;
    let keys = state["items"].as_array().expect("a list").iter().filter_map(|item| item["key"].as_str());
    keys.collect::<Vec<_>>().join(" ")
}

/// Writes 1000 routes into ten subdirectories. Each responds with `version`, and has it in its path.
fn thousand_routes(folder: &Directory, version: &str) -> PathBuf {
    for team in 0..10 {
        let document = |number: usize| {
            let matching = format!("match: {{ path_prefix: /{version}/{team}/{number}/ }}");
            format!(
                "routes:\n  r{team}-{number}: {{ {matching}, direct_response: {{ status: 200, body: {version} }} }}\n"
            )
        };
        write(
            folder,
            &format!("team-{team}/routes.yaml"),
            (0..100).map(document).collect::<Vec<_>>().join("---\n"),
        );
    }
    folder.0.join("files")
}

/// Watches the routes that `sidecar` serves until they are all of `version`. They must never be a part or a mixture.
async fn until_whole(sidecar: &Sidecar, version: &str) {
    loop {
        let routes = sidecar.admin_json("/v1/routes").await;
        let items = routes["items"].as_array().expect("a list");
        let versions: BTreeSet<&str> =
            items.iter().filter_map(|item| item["path"].as_str()?.split('/').nth(1)).collect();
        assert!(
            matches!((items.len(), versions.len()), (0, 0) | (1000, 1)),
            "{} of {versions:?}",
            items.len()
        );
        if versions.contains(version) {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let mut client = Client::connect(sidecar.outbound()).await;
    for path in ["0/0/", "9/99/"] {
        assert_eq!(client.get("any", &format!("/{version}/{path}")).await.text(), version);
    }
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_thousand_routes_in_ten_subdirectories_are_one_change() {
    let Pair { server, client, folder } = Pair::start(json!({})).await;
    until_current(&client, 2).await;
    let admin = client.admin().to_string();
    for version in ["v1", "v2"] {
        let mut command = binary();
        command
            .args(["apply", "--owner", "team", "-o", "json", "--admin", &admin, "-f"])
            .arg(thousand_routes(&folder, version));
        let applying = async {
            let output = tokio::task::spawn_blocking(move || command.output())
                .await
                .expect("no panic")
                .expect("it runs");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            parse_json(&String::from_utf8_lossy(&output.stdout))
        };
        let all =
            async { tokio::join!(applying, until_whole(&server, version), until_whole(&client, version)) };
        let (report, ..) =
            tokio::time::timeout(4 * crate::support::LIMIT, all).await.expect("the routes are served");
        assert_eq!(report["votes"][0]["vote"], "yes");
        let state = server.admin_json("/v1/state").await;
        let items = state["items"].as_array().expect("a list");
        assert_eq!(items.iter().filter(|item| item["revision"] == report["written"]).count(), 1000);
    }
    let exported = folder.0.join("exported.yaml");
    fs::write(&exported, outrigger(&client, &["state", "at"]).1).expect("the file is writable");
    let (code, output) = apply(&client, &exported, &[]);
    assert!(code == Some(0) && output.contains("nothing to do"), "{output}");
}

#[tokio::test]
async fn nothing_is_deleted_because_a_file_was_skipped() {
    let Pair { server, client: _client, folder } = Pair::start(api()).await;
    write(&folder, "empty.yaml", "");
    write(&folder, "comments.yaml", "# none yet\n");
    write(&folder, "README.md", "Our routes.\n");
    write(&folder, "a.yaml", format!("---\n{}---\n{}", route("a"), route("c")));
    let mesh = write(&folder, "b.yaml", route("b"));
    let apply = |flags: &[&str]| apply(&server, &mesh, &[&["--owner", "team"], flags].concat());
    assert_eq!(apply(&[]).0, Some(0));
    let mut name = "b.yaml";
    for (moved, expected) in
        [("team/b.yaml", 0), ("b.YAML", 0), ("b.yaml.bak", 7), (".old/b.yaml", 7), ("b.yml", 0)]
    {
        write(&folder, moved, route("b"));
        fs::remove_file(mesh.join(std::mem::replace(&mut name, moved))).expect("the file exists");
        let (code, output) = apply(&[]);
        let told = if expected == 0 {
            output.starts_with("nothing to do") && output.lines().count() == 1
        } else {
            output.contains(moved)
        };
        assert!(code == Some(expected) && told, "{moved}: {output}");
        assert_eq!(keys(&server).await, "routes/a routes/b routes/c");
    }
    fs::remove_file(mesh.join("b.yml")).expect("the file exists");
    for (left, text) in [("b.yml.orig", "routes: ["), ("moved/b.yml", "")] {
        write(&folder, left, text);
        let (code, output) = apply(&[]);
        assert!(code == Some(7) && output.contains(left), "{output}");
        fs::remove_file(mesh.join(left)).expect("the file exists");
    }
    // As a generator leaves it that has failed.
    write(&folder, "b.yml", "");
    for flags in [&["--dry-run"][..], &[]] {
        let (code, output) = apply(flags);
        assert!(code == Some(7) && output.contains("`b.yml` has become empty"), "{output}");
    }
    assert_eq!(apply(&["--allow-empty"]).0, Some(0));
    // Files that were empty before are no reason to keep an entry.
    write(&folder, "a.yaml", route("a"));
    assert_eq!((apply(&[]).0, &*keys(&server).await), (Some(0), "routes/a"));

    for nothing in ["{}", "routes: {}", ""] {
        write(&folder, "a.yaml", nothing);
        let (code, output) = apply(&[]);
        assert!(code == Some(3) && output.contains("--allow-empty"), "{output}");
    }
    assert_eq!(self::apply(&server, &mesh, &["--owner", ""]).0, Some(2));
    assert_eq!((self::apply(&server, &mesh, &[]).0, &*keys(&server).await), (Some(0), "routes/a"));
    assert_eq!((apply(&["--allow-empty"]).0, &*keys(&server).await), (Some(0), ""));
}

#[tokio::test]
async fn findings_of_all_sidecars_are_shown_where_they_were_typed() {
    let Pair { server, mut client, folder } = Pair::start(api()).await;
    let rules = json!([{ "name": "own", "source": "anonymous", "action": "deny" }]);
    client.edit(json!({ "intentions": { "rules": rules } }));
    assert_eq!(client.reload().await.0, 200);
    until_current(&server, 2).await;
    let mesh = write(&folder, "a.yaml", route("a"));
    for (entry, expected, place, typed) in [
        ("routes:\n  pay:\n    service: api\n    subset: { version: 1.10 }\n", 3, "b.yaml:6:24", "\"1.10\""),
        ("routes:\n  pay:\n    service: apj\n", 3, "b.yaml:5:14", "did you mean `api`?"),
        (
            "intentions:\n  own: { source: anonymous, action: deny }\n",
            7,
            "b.yaml:4:3",
            "own: { source: anonymous",
        ),
    ] {
        write(&folder, "team/b.yaml", format!("# ours\n---\n{entry}").replace('\n', "\r\n"));
        for flags in [&["--dry-run"][..], &[]] {
            let (code, output) = apply(&server, &mesh, flags);
            assert!(code == Some(expected) && output.contains(place) && output.contains(typed), "{output}");
        }
        assert_eq!(keys(&server).await, "");
    }
    write(&folder, "team/b.yaml", "routes:\n  pay: { service: apj }\n");
    let (code, output) = apply(&server, &mesh, &["--force"]);
    assert!(
        code == Some(0) && output.contains("warning[OR251]") && output.contains("b.yaml:2:19"),
        "{output}"
    );
}

#[test]
fn shared_entries_are_checked_without_a_mesh() {
    let folder = Directory::new();
    write(&folder, "a.yaml", route("a"));
    let mesh =
        write(&folder, "team/b.yaml", "intentions:\n  b: { source: web, action: allow, role: reader }\n");
    let check = |path: &Path, flags: &[&str]| {
        let output = run(&[&["check", &path.display().to_string()], flags].concat());
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    assert_eq!(check(&mesh, &["--strict"]), (Some(0), format!("{}: ok, 2 shared entries\n", mesh.display())));
    assert_eq!(check(&mesh.join("a.yaml"), &[]).0, Some(0));
    let (code, output) =
        check(&mesh, &["--against", concat!(env!("CARGO_MANIFEST_DIR"), "/config/minimal.yaml")]);
    assert!(code == Some(3) && output.contains("unknown role"), "{output}");

    write(&folder, "c.yaml", "policies:\n  api:\n    slow_start: 5\n");
    let (code, output) = check(&mesh, &["-o", "json"]);
    let found = parse_json(&output)["items"][0].take();
    assert_eq!((code, &found["file"], &found["line"]), (Some(3), &json!(mesh.join("c.yaml")), &json!(3)));
}

#[tokio::test]
async fn a_direct_write_of_an_invalid_rule_tells_its_effect() {
    let Pair { server, client: _client, folder: _folder } = Pair::start(json!({})).await;
    for (text, effect, denies) in [
        ("{ source: anonymous, action: deny, pathz: /a }", "denies everything to `anonymous`", true),
        ("{ source: [", "ignored, so it neither allows nor denies", false),
        ("{ sorce: web, action: deny }", "denies everything to every caller", true),
        ("{ source: anonymous, action: allow, pathz: /a }", "ignored", false),
    ] {
        let (code, output) = outrigger(&server, &["kv", "put", "intentions/a", text]);
        assert!(code == Some(0) && output.contains(effect), "{output}");
        eventually("the rule has that effect", async || {
            let status = Client::connect(server.inbound()).await.get("tested", "/b").await.status;
            ((status == 403) == denies).then_some(())
        })
        .await;
    }
}
