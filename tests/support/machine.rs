//! A machine that `outrigger init` or `join` has set up, with a loopback address and a directory of its own.

use std::{
    fs::{self, File},
    net::{IpAddr, SocketAddr},
    os::unix::fs::fchown,
    path::{Path, PathBuf},
    process::{Child, Command},
    sync::atomic::{AtomicU8, Ordering},
};

use outrigger_testkit::take_cluster_slot;
use serde_json::Value;
use tokio::net::TcpStream;

use super::{
    Client, ELECTION_TIMEOUT, Response, eventually, get,
    sidecar::{Directory, binary, signal},
    wait_until,
};

/// The user `nobody`.
pub(crate) const NOBODY: u32 = 65534;
/// Keeps the ports apart from those of a sidecar that runs on the developer's machine.
const PORT_OFFSET: u16 = 6000;
const SLOW_DISK: &str = "slow_disk.so";

/// A machine; dropping it kills its sidecar and removes its files.
pub(crate) struct Machine {
    pub(crate) node: String,
    pub(crate) ip: IpAddr,
    directory: Directory,
    child: Option<Child>,
    /// Where the latest run begins in the log.
    log_start: usize,
}

/// How a command has ended.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) code: i32,
    /// Standard output and standard error, with single spaces between the words.
    pub(crate) text: String,
}

impl Machine {
    /// Founds a mesh, and starts its first server.
    pub(crate) async fn init(node: &str, options: &[&str]) -> Self {
        let mut machine = Self::empty(node);
        machine.set_up(&["init"], options).await;
        machine.edit(|text| {
            text.replace(
                "  mode: server\n",
                &format!("  mode: server\n  election_timeout: {ELECTION_TIMEOUT}\n"),
            )
        });
        machine.start().await;
        machine
    }

    /// Invites a machine with the arguments `invitation`, and starts it.
    pub(crate) async fn admit(&self, invitation: &[&str], node: &str, options: &[&str]) -> Self {
        let mut machine = self.let_join(invitation, node, options).await;
        machine.start().await;
        machine
    }

    /// The same without starting it.
    pub(crate) async fn let_join(&self, invitation: &[&str], node: &str, options: &[&str]) -> Self {
        let (machine, token) = (Self::empty(node), self.invite(invitation).await);
        machine.set_up(&["join", &self.address(15012).to_string(), "--token", &token], options).await;
        machine
    }

    /// Returns the token of a new invitation.
    pub(crate) async fn invite(&self, arguments: &[&str]) -> String {
        let printed = self.succeed(&[&["invite"], arguments].concat()).await;
        printed.split_whitespace().find(|word| word.starts_with("ort1.")).expect("a token").to_owned()
    }

    /// A machine without files.
    pub(crate) fn empty(node: &str) -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(0);
        // The ports are fixed, so the machines of a test must differ in their addresses.
        take_cluster_slot();
        let [.., high, low] = std::process::id().to_be_bytes();
        let ip = [127, high, low, 2 + NEXT.fetch_add(1, Ordering::Relaxed) % 128].into();
        Self { node: node.to_owned(), ip, directory: Directory::new(), child: None, log_start: 0 }
    }

    /// Runs `init` or `join`, which must succeed, and gives the listeners on loopback the address of this machine.
    pub(crate) async fn set_up(&self, command: &[&str], options: &[&str]) {
        let outcome = self.try_set_up(command, options).await;
        assert_eq!(outcome.code, 0, "{}", outcome.text);
        self.edit(|text| {
            let own = |text: String, port| {
                text.replace(&format!("127.0.0.1:{}", port + PORT_OFFSET), &self.address(port).to_string())
            };
            format!("{}workers: 1\nshutdown: {{ grace: 0s }}\n", own(own(text, 15000), 15001))
        });
    }

    /// Runs `init` or `join` for this machine.
    pub(crate) async fn try_set_up(&self, command: &[&str], options: &[&str]) -> Outcome {
        let (ip, offset) = (self.ip.to_string(), PORT_OFFSET.to_string());
        self.run(
            &[command, &["--address", &ip, "--port-offset", &offset, "--node", &self.node], options].concat(),
        )
        .await
    }

    /// A stopped machine with a copy of the files of this one, as after cloning, at another address.
    pub(crate) fn cloned(&self) -> Self {
        let copy = Self::empty(&self.node);
        let copied = Command::new("cp").arg("-a").arg(self.path(".")).arg(copy.path(".")).status();
        assert!(copied.is_ok_and(|status| status.success()), "copy the directory");
        let [from, to] = [self, &copy]
            .map(|machine| (format!("{}:", machine.ip), machine.directory.0.display().to_string()));
        copy.edit(|text| text.replace(&from.0, &to.0).replace(&from.1, &to.1));
        fs::remove_file(copy.path("log")).expect("remove the log of the original");
        copy
    }

    /// The address of one of its ports, given by the default.
    pub(crate) fn address(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.ip, port + PORT_OFFSET)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.0.join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// The log of its latest run.
    pub(crate) fn log(&self) -> String {
        self.read("log").split_off(self.log_start)
    }

    /// Changes its configuration.
    pub(crate) fn edit(&self, change: impl FnOnce(String) -> String) {
        fs::write(self.path("outrigger.yaml"), change(self.read("outrigger.yaml")))
            .expect("write the configuration");
    }

    /// Makes the disk slow for its sidecar, from the next start on.
    pub(crate) fn slow_down_disk(&self) {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/slow_disk.c");
        let built =
            Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([self.path(SLOW_DISK), source]).status();
        assert!(built.is_ok_and(|status| status.success()), "build {SLOW_DISK}");
    }

    /// Starts its sidecar, and waits until that is ready.
    pub(crate) async fn start(&mut self) {
        self.launch().await;
        let ready = async || (self.admin("GET", "/readyz", "").await.status == 200).then_some(());
        eventually(&format!("{} is ready", self.node), ready).await;
    }

    /// Starts its sidecar, and waits until the admin API answers.
    pub(crate) async fn launch(&mut self) {
        self.log_start = self.read("log").len();
        let log = || File::options().create(true).append(true).open(self.path("log")).expect("open the log");
        let mut command = self.command(&["run"]);
        command
            .envs(Some(self.path(SLOW_DISK)).filter(|path| path.exists()).map(|path| ("LD_PRELOAD", path)));
        self.child = Some(command.stdout(log()).stderr(log()).spawn().expect("start the sidecar"));
        wait_until("the sidecar serves", || self.log().contains("sidecar is serving")).await;
    }

    /// Ends its sidecar with a signal: `TERM` or `KILL`.
    pub(crate) async fn stop(&mut self, name: &str) {
        self.signal(name);
        let mut child = self.child.take().expect("a running sidecar");
        eventually("the sidecar exits", async || child.try_wait().expect("poll the sidecar")).await;
    }

    pub(crate) fn signal(&self, name: &str) {
        signal(self.child.as_ref().expect("a running sidecar").id(), name);
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = binary();
        let directory: &Path = &self.directory.0;
        command.args(arguments).env("OUTRIGGER_DIR", directory).env("XDG_CONFIG_HOME", directory);
        command.env("OUTRIGGER_ADMIN", self.address(15000).to_string());
        command
    }

    /// Runs a command as the owner of this machine's files.
    pub(crate) async fn run(&self, arguments: &[&str]) -> Outcome {
        let mut command = tokio::process::Command::from(self.command(arguments));
        let output = command.kill_on_drop(true).output().await.expect("run the binary");
        let [stdout, stderr] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let text = format!("{stdout} {stderr}").split_whitespace().collect::<Vec<_>>().join(" ");
        Outcome { code: output.status.code().unwrap_or(-1), text }
    }

    /// The JSON that a command prints; `null` if there is none.
    pub(crate) async fn output(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.run(&[arguments, &["-o", "json"]].concat()).await.text).unwrap_or_default()
    }

    /// Runs a command that must succeed, and returns what it has printed.
    pub(crate) async fn succeed(&self, arguments: &[&str]) -> String {
        let outcome = self.run(arguments).await;
        assert_eq!(outcome.code, 0, "{arguments:?}: {}", outcome.text);
        outcome.text
    }

    /// Sends a request without a token to its admin API.
    pub(crate) async fn admin(&self, method: &str, target: &str, body: &str) -> Response {
        request(self.address(15000), None, &format!("{method} {target}"), "", body).await
    }

    /// The same as the user `nobody`. Needs root.
    pub(crate) async fn admin_as_nobody(&self, method: &str, target: &str, body: &str) -> Response {
        request(self.address(15000), Some(NOBODY), &format!("{method} {target}"), "", body).await
    }

    pub(crate) async fn json(&self, target: &str) -> Value {
        serde_json::from_str(&self.admin("GET", target, "").await.text()).expect("JSON")
    }

    /// The members that it lists.
    pub(crate) async fn members(&self) -> Vec<Value> {
        self.json("/v1/members").await["items"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until it lists exactly these members as alive.
    pub(crate) async fn until_members(&self, expected: &[&str]) {
        eventually(&format!("{} knows {expected:?}", self.node), async || {
            let members = self.members().await;
            let alive = members.iter().filter(|member| member["state"] == "alive");
            alive
                .map(|member| member["node"].as_str().unwrap_or_default())
                .eq(expected.iter().copied())
                .then_some(())
        })
        .await;
    }

    /// The text of a condition of its status, if that holds.
    pub(crate) async fn condition(&self, name: &str) -> Option<String> {
        let status = self.json("/v1/status").await;
        let found = status["conditions"].as_array()?.iter().find(|condition| condition["name"] == name)?;
        found["text"].as_str().map(str::to_owned)
    }

    /// Calls a service by its name, as the application would.
    pub(crate) async fn call(&self, service: &str) -> Response {
        get(self.address(15001), service, "/").await
    }

    /// Waits until a call gets `body`.
    pub(crate) async fn until_call(&self, service: &str, body: &str) {
        let what = format!("{} gets `{body}` from {service}", self.node);
        eventually(&what, async || (self.call(service).await.text() == body).then_some(())).await;
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("--- log of {} at {}\n{}", self.node, self.ip, self.read("log"));
        }
    }
}

/// Sends `line`, a method and a target, with more header `fields`. The kernel takes the connection for one of `user`.
pub(crate) async fn request(
    address: SocketAddr,
    user: Option<u32>,
    line: &str,
    fields: &str,
    body: &str,
) -> Response {
    let stream = TcpStream::connect(address).await.expect("connect to the admin API");
    if user.is_some() {
        fchown(&stream, user, None).expect("give the socket to another user");
    }
    let (mut client, length) = (Client::from_stream(stream), body.len());
    let head = format!(
        "{line} HTTP/1.1\r\nhost: localhost\r\nx-outrigger: 1\r\n{fields}content-length: {length}\r\n"
    );
    client.send(format!("{head}connection: close\r\n\r\n{body}")).await;
    if line.starts_with("HEAD") { client.response_to_head().await } else { client.response().await }
}
