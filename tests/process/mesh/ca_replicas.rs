//! Invitations across rotations of the root, and commands on one server right after a change on another.

use std::{
    fs,
    process::{Command, Output, Stdio},
};

use serde_json::json;

use crate::{
    mesh::ca_server::TestCa,
    mesh::store::KEY,
    support::{
        Sidecar, eventually,
        sidecar::{binary, free_address},
        wait_until,
    },
};

/// A server with a replica of the authority.
struct Server {
    sidecar: Sidecar,
    files: TestCa,
}

impl Server {
    async fn start(files: TestCa, node: &str, bind: &str, seed: &str) -> Self {
        let mut config = files.server_config();
        config["mtls"]["ca"]["node"] = json!(node);
        config["mtls"]["ca"]["authority"]["replicated"] = json!(true);
        config["mesh"] = json!({ "node": node, "bind": bind, "join": [seed], "gossip_key": KEY, "data_dir": files.path("mesh") });
        config["store"] = json!({
            "mode": "server", "bind": "127.0.0.1:0", "data_dir": files.path("store"),
            "bootstrap_expect": u8::from(bind == seed),
        });
        let server = Self { sidecar: Sidecar::start(config).await, files };
        wait_until("the replica has reached the store", || {
            let note = fs::read(server.files.path("ca/replica.state")).unwrap_or_default();
            serde_json::from_slice::<serde_json::Value>(&note).is_ok_and(|note| note["stored"] != "")
        })
        .await;
        server
    }

    /// `outrigger ca` or `outrigger invite` for this server.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = binary();
        command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped());
        match arguments[0] {
            "ca" => command.arg("--dir").arg(self.files.path("ca")),
            _ => command.arg("--config").arg(self.sidecar.directory().join("outrigger.yaml")),
        };
        command
    }

    fn run(&self, arguments: &[&str]) -> String {
        succeeded(self.command(arguments).output().unwrap())
    }

    /// Runs a command after `change`, of which the sidecar has had no time to learn. `ID` stands for what `change` returns.
    async fn right_after(&self, change: impl FnOnce() -> String, arguments: &[&str]) -> (String, String) {
        self.sidecar.signal("STOP");
        let id = change();
        let request = || fs::read(self.files.path("ca/replica.request")).ok();
        let before = request();
        let arguments: Vec<&str> =
            arguments.iter().map(|word| if *word == "ID" { id.as_str() } else { word }).collect();
        let mut child = self.command(&arguments).spawn().unwrap();
        wait_until("the command asks or ends", || request() != before || child.try_wait().unwrap().is_some())
            .await;
        self.sidecar.signal("CONT");
        (succeeded(child.wait_with_output().unwrap()), id)
    }
}

fn succeeded(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The ID of the token in `text`.
fn token_id(text: &str) -> String {
    text.split_once("ort1.").unwrap().1.split('.').next().unwrap().to_owned()
}

fn state_of(list: &str, id: &str) -> String {
    let line = list.lines().find(|line| line.starts_with(id)).unwrap_or_else(|| panic!("no {id} in {list}"));
    let states = ["usable", "revoked", "outdated"];
    line.split_whitespace().find(|word| states.contains(word)).unwrap().to_owned()
}

#[tokio::test]
#[ignore = "full level: waits for several servers of the authority"]
async fn a_command_on_one_server_sees_what_another_has_just_changed() {
    let (files, copy, seed) = (TestCa::new(), TestCa::new(), free_address().to_string());
    fs::remove_dir_all(copy.path("ca")).unwrap();
    let copied =
        Command::new("cp").arg("-a").args([files.path("ca"), files.path("ca.key"), copy.path("")]).status();
    assert!(copied.unwrap().success());
    let first = Server::start(files, "desk-1", &seed, &seed).await;
    let second = Server::start(copy, "desk-2", "127.0.0.1:0", &seed).await;
    let invite = || token_id(&first.run(&["invite", "web"]));
    let create = || token_id(&first.run(&["ca", "token", "create", "web"]));

    let (_, id) = second.right_after(invite, &["invite", "--revoke", "ID"]).await;
    assert_eq!(state_of(&first.run(&["invite", "--list"]), &id), "revoked");
    let (_, id) = second.right_after(create, &["ca", "token", "rm", "ID"]).await;
    assert_eq!(state_of(&first.run(&["ca", "token", "ls"]), &id), "revoked");
    let (list, id) = second.right_after(invite, &["invite", "--list"]).await;
    assert_eq!(state_of(&list, &id), "usable");

    let out = first.files.path("out").display().to_string();
    let issue = || first.run(&["ca", "issue", "web", "--out", &out]).split(' ').nth(1).unwrap().to_owned();
    let (status, serial) = second.right_after(issue, &["ca", "status"]).await;
    assert!(status.contains(&serial), "{status}");
    let (bundle, _) = second.right_after(|| first.run(&["ca", "rotate", "--yes"]), &["ca", "bundle"]).await;
    assert_eq!(bundle.matches("BEGIN CERTIFICATE").count(), 2);
}

#[tokio::test]
async fn a_rotation_names_the_invitations_from_before_it_and_does_not_wait_for_them() {
    let seed = free_address().to_string();
    let server = Server::start(TestCa::new(), "desk-1", &seed, &seed).await;
    let old = token_id(&server.run(&["invite", "web", "--uses", "500", "--ttl", "90d"]));
    let announced = server.run(&["ca", "rotate", "--yes"]);
    let new = token_id(&server.run(&["invite", "web", "--uses", "500", "--ttl", "90d"]));
    let reissued = eventually("the sidecar has the new root", async || {
        let output = server.command(&["ca", "rotate", "--yes"]).output().unwrap();
        output.status.success().then(|| succeeded(output))
    })
    .await;
    for text in [announced, reissued] {
        assert!(text.contains(&old) && !text.contains(&new) && text.contains("will stay usable"), "{text}");
    }
    let list = server.run(&["invite", "--list"]);
    assert_eq!([state_of(&list, &old), state_of(&list, &new)], ["usable", "usable"]);
    assert!(server.run(&["ca", "status"]).contains(" 2 usable"));
}
