//! Members that pass themselves off as servers of the store, in meshes from `init` and `join`; and servers that must
//! still be believed there.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::PathBuf,
    process::{Child, Output},
    sync::atomic::{AtomicU16, Ordering},
};

use outrigger_testkit::one_cluster_at_a_time;
use serde_json::Value;

use crate::support::{
    eventually,
    sidecar::{Directory, binary, free_address},
    wait_until,
};

const REFUSED_CLAIM: &str = "member is not taken for a server of the store";
const REFUSED_ID: &str = "uses the ID of a server of the store";

/// The files of a member, and its sidecar while that runs.
struct Machine {
    directory: Directory,
    /// Its gossip address.
    address: SocketAddr,
    offset: u16,
    child: Option<Child>,
}

impl Machine {
    /// Runs `init` or `join`.
    fn set_up(node: &str, command: &[&str]) -> Self {
        static NEXT_OFFSET: AtomicU16 = AtomicU16::new(0);
        one_cluster_at_a_time();
        let (ip, offset) = (free_address().ip(), NEXT_OFFSET.fetch_add(100, Ordering::Relaxed));
        let address = SocketAddr::new(ip, 7946 + offset);
        let machine = Self { directory: Directory::new(), address, offset, child: None };
        let place = ["--node", node, "--address", &ip.to_string(), "--port-offset", &offset.to_string()];
        text(&machine.in_directory(&[command, &place].concat()));
        // Other processes may use these ports of 127.0.0.1.
        machine.edit("\"127.0.0.1:", &format!("\"{ip}:"));
        machine
    }

    /// Starts the first server of a mesh. It keeps the places of servers that are down.
    async fn found(service: &str) -> Self {
        let mut founder = Self::set_up("founder", &["init", "--service", service]);
        founder.edit(
            "  mode: server",
            "  mode: server\n  stable_after: 1s\n  dead_after: 1h\n  election_timeout: 1s",
        );
        founder.start();
        founder.put("colour", "red").await;
        founder
    }

    /// Lets another machine join; does not start it.
    fn invite(&self, node: &str, invitation: &str) -> Self {
        let token = self.directory.0.join("token").display().to_string();
        text(&self.in_directory(&["invite", invitation, "--out", &token]));
        Self::set_up(node, &["join", &self.port(15012), "--token-file", &token, "--timeout", "30s"])
    }

    fn start(&mut self) {
        let log = File::create(self.directory.0.join("log")).unwrap();
        let mut command = binary();
        command.args(["run", "--dir"]).arg(&self.directory.0).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // It may have exited already.
            let _ = child.kill();
            child.wait().unwrap();
        }
    }

    fn restart(&mut self) {
        self.kill();
        self.start();
    }

    fn edit(&self, old: &str, new: &str) {
        let before = fs::read_to_string(self.path("outrigger.yaml")).unwrap();
        assert!(before.contains(old), "no `{old}` in {before}");
        fs::write(self.path("outrigger.yaml"), before.replace(old, new)).unwrap();
    }

    /// Changes the file of a client, as root on its machine can.
    fn call_itself_a_server(&self) {
        let directory = self.path("store").display().to_string();
        self.edit(
            "  mode: client",
            &format!("  mode: server\n  bootstrap_expect: 1\n  data_dir: {directory}"),
        );
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.0.join(name)
    }

    fn port(&self, default: u16) -> String {
        SocketAddr::new(self.address.ip(), default + self.offset).to_string()
    }

    fn in_directory(&self, args: &[&str]) -> Output {
        binary().args(args).arg("--dir").arg(&self.directory.0).output().unwrap()
    }

    /// Runs a command against its admin API, without a token.
    fn ask(&self, args: &[&str]) -> Output {
        binary().args(args).args(["--admin", &self.port(15000)]).output().unwrap()
    }

    fn ask_as_operator(&self, founder: &Self, args: &[&str]) -> Output {
        self.ask(&[args, &["--token-file", &founder.path("operator.token").display().to_string()]].concat())
    }

    /// The JSON that a command prints; `null` if there is none.
    fn json(&self, args: &[&str]) -> Value {
        serde_json::from_slice(&self.ask(&[args, &["-o", "json"]].concat()).stdout).unwrap_or_default()
    }

    async fn put(&self, key: &str, value: &str) {
        wait_until("a write succeeds", || self.ask(&["kv", "put", key, value]).status.success()).await;
    }

    async fn get(&self, key: &str) -> String {
        eventually("a read succeeds", async || {
            let found = self.ask(&["kv", "get", key, "--raw"]);
            found.status.success().then(|| text(&found))
        })
        .await
    }

    /// Role and state of `node`, as the leader sees them.
    fn role_of(&self, node: &str) -> Option<String> {
        let members = self.json(&["raft", "members"]);
        let member = members["items"].as_array()?.iter().find(|member| member["node"] == node)?;
        Some(format!("{} {}", member["role"].as_str()?, member["state"].as_str()?))
    }

    async fn until_role(&self, node: &str, role: &str) {
        wait_until(&format!("{node} is {role}"), || self.role_of(node).as_deref() == Some(role)).await;
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- log of the member at {}\n{}", self.address, self.log());
        }
    }
}

/// The standard output of a command that must have succeeded.
fn text(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[tokio::test]
async fn the_id_of_a_server_that_is_down_gives_a_member_nothing() {
    let mut founder = Machine::found("keep").await;
    let (mut second, mut web) = (founder.invite("second", "--server"), founder.invite("web-1", "web"));
    second.start();
    founder.until_role("second", "standby alive").await;
    let members = founder.json(&["raft", "members"]);
    let standby = members["items"].as_array().unwrap().iter().find(|one| one["node"] == "second").unwrap();
    second.kill();
    // It forgets what the server has proved.
    founder.restart();
    web.start();
    web.get("colour").await;
    web.kill();
    fs::write(web.path("mesh/node"), format!("{} 1\n", standby["id"].as_str().unwrap())).unwrap();
    web.start();

    let is_recorded = || founder.ask(&["kv", "get", "outrigger/servers/web"]).status.success();
    wait_until("the leader has met the member", || founder.log().contains(REFUSED_ID) || is_recorded()).await;
    assert!(!is_recorded(), "the service of the member may run servers now");
    assert!(!web.ask(&["kv", "put", "colour", "green"]).status.success());
    assert_eq!(founder.role_of("second").unwrap(), "standby gone");
    assert!(!is_recorded());
    assert_eq!(founder.log().matches(REFUSED_ID).count(), 1);

    web.kill();
    second.start();
    founder.until_role("second", "standby alive").await;
    assert_eq!(second.get("colour").await, "red");
}

#[tokio::test]
async fn a_later_epoch_of_a_member_stops_no_server_and_gets_no_client() {
    let mut founder = Machine::found("keep").await;
    let (mut api, mut web) = (founder.invite("api-1", "api"), founder.invite("web-1", "web"));
    for member in [&mut api, &mut web] {
        member.start();
        member.get("colour").await;
    }
    // Any content would do; the ID of the store is no secret.
    let (snapshot, file) = (web.path("snapshot").display().to_string(), web.path("outrigger.yaml"));
    text(&founder.ask_as_operator(&founder, &["raft", "snapshot", "save", &snapshot]));
    founder.put("colour", "blue").await;
    web.kill();
    web.call_itself_a_server();
    text(&binary().args(["raft", "snapshot", "restore", &snapshot, "-c"]).arg(file).output().unwrap());
    web.start();

    for member in [&founder, &api] {
        let has_followed = || member.log().contains("store was recovered");
        wait_until("it has met the member", || member.log().contains(REFUSED_CLAIM) || has_followed()).await;
        assert!(!has_followed());
        assert_eq!(member.get("colour").await, "blue");
    }
    assert_eq!(founder.role_of("web-1").unwrap(), "client alive");
    assert_eq!(founder.log().matches("in a later epoch of the store than its servers").count(), 1);

    // Without a server to ask, neither a restarted member nor a new one turns to it.
    let mut new = founder.invite("api-2", "api");
    assert!(!fs::read_to_string(new.path("outrigger.yaml")).unwrap().contains(&web.address.to_string()));
    assert_eq!(founder.log().matches(REFUSED_CLAIM).count(), 1);
    new.edit("  join: [", &format!("  join: [\"{}\", ", web.address));
    founder.kill();
    api.restart();
    new.start();
    for member in [&api, &new] {
        wait_until("it has met the member", || member.log().contains(REFUSED_CLAIM)).await;
        assert!(!member.ask(&["kv", "get", "colour", "--consistency", "eventual"]).status.success());
    }
    founder.start();
    assert_eq!((api.get("colour").await, new.get("colour").await), ("blue".into(), "blue".into()));
}

#[tokio::test]
async fn a_store_that_a_member_has_founded_keeps_nobody_from_that_of_the_mesh() {
    let founder = Machine::found("keep").await;
    let mut web = founder.invite("web-1", "web");
    web.call_itself_a_server();
    web.edit("  join: [", "  # join: [");
    web.start();
    web.put("colour", "green").await;
    web.edit("  # join: [", "  join: [");
    web.restart();
    wait_until("the leader has met the member", || founder.role_of("web-1").is_some()).await;
    assert_eq!(founder.role_of("web-1").unwrap(), "client alive");

    let (mut api, mut second) = (founder.invite("api-1", "api"), founder.invite("second", "--server"));
    api.start();
    second.start();
    founder.until_role("second", "standby alive").await;
    for member in [&api, &second] {
        wait_until("it has met the member", || member.log().contains(REFUSED_CLAIM)).await;
        assert!(!member.log().contains("belong to different stores"));
        assert_eq!(member.get("colour").await, "red");
    }
}

#[tokio::test]
async fn a_member_follows_the_store_to_servers_of_a_service_that_is_new_to_it() {
    let mut founder = Machine::found("shop").await;
    let (mut running, mut stopped) = (founder.invite("web-1", "web"), founder.invite("web-2", "web"));
    running.start();
    running.get("colour").await;
    let mut servers = ["second", "third"].map(|node| founder.invite(node, "--server"));
    servers.iter_mut().for_each(Machine::start);
    // The list of members shows a voter before the change is committed; the log line comes after that.
    wait_until("both have a vote", || founder.log().matches("promoted to voter").count() == 2).await;
    founder.kill();
    running.put("colour", "blue").await;
    // It has only ever heard of `shop`.
    stopped.edit("  join: [", &format!("  join: [\"{}\", ", running.address));
    stopped.start();
    assert_eq!(stopped.get("colour").await, "blue");
    // So has a server that is restored from an old backup.
    fs::write(founder.path("identity/servers.json"), r#"["shop"]"#).unwrap();
    fs::remove_dir_all(founder.path("store")).unwrap();
    founder.start();
    wait_until("it has a replica again", || founder.json(&["raft", "status"])["role"] == "follower").await;
}

#[tokio::test]
async fn a_store_that_only_clients_remember_is_not_replaced_by_an_empty_one() {
    let mut founder = Machine::found("keep").await;
    let mut web = founder.invite("web-1", "web");
    web.start();
    wait_until("it belongs to the store", || web.log().contains("joined the store of the mesh")).await;
    founder.kill();
    fs::remove_dir_all(founder.path("store")).unwrap();
    founder.start();
    let status = || String::from_utf8_lossy(&founder.ask(&["status"]).stdout).into_owned();
    wait_until("the server names the remedy", || status().contains("members belong to a store")).await;
    assert!(!founder.log().contains("bootstrapped the store"));
}

#[tokio::test]
async fn only_the_operator_reads_the_records_of_the_authority() {
    let founder = Machine::found("keep").await;
    let mut web = founder.invite("web-1", "web");
    // Its own file names another operator, so its sidecar lets all requests with that token pass.
    let other = Machine::set_up("other", &["init"]);
    let key_of = |machine: &Machine| {
        let file = fs::read_to_string(machine.path("outrigger.yaml")).unwrap();
        file.lines().find(|line| line.contains("operator_token")).unwrap().to_owned()
    };
    web.edit(&key_of(&web), &key_of(&other));
    web.start();
    web.get("colour").await;
    let (get, list) = (["kv", "get", "outrigger/ca/roots"], ["kv", "ls"]);
    for (denied, listed) in [
        (founder.ask(&get), founder.ask(&list)),
        (web.ask(&get), web.ask(&list)),
        (web.ask_as_operator(&other, &get), web.ask_as_operator(&other, &list)),
    ] {
        assert_eq!(denied.status.code(), Some(6), "{denied:?}");
        assert!(text(&listed).contains("colour") && !text(&listed).contains("outrigger/ca/"));
    }
    assert!(text(&founder.ask_as_operator(&founder, &get)).contains("outrigger-ca-record"));
}
