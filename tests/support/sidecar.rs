//! Runs the binary as a child process with its own directory and configuration.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use outrigger::app::demo::isolate;
pub(crate) use outrigger_testkit::free_address;
use outrigger_testkit::take_cluster_slot;
use serde_json::{Value, json};

use super::{Response, client, eventually};

/// Documentation of the reasons in the access log.
const LOGS: &str = include_str!("../../docs/reference/logs.md");

/// A running sidecar. Dropping it kills the process and removes its directory.
pub(crate) struct Sidecar {
    child: Child,
    directory: Directory,
    config: Value,
    admin: SocketAddr,
    inbound: Option<SocketAddr>,
    outbound: Option<SocketAddr>,
}

impl Sidecar {
    /// Starts a sidecar with the defaults of [`base`], overridden by `config`, and waits until it is ready. With a mesh
    /// or a store, it first waits until no other test has one.
    pub(crate) async fn start(config: Value) -> Self {
        Self::start_with(config, |binary| Command::new(binary)).await
    }

    /// Like [`Sidecar::start`], with a limit on open descriptors.
    pub(crate) async fn start_with_descriptors(config: Value, limit: u32) -> Self {
        Self::start_after(config, &format!("ulimit -n {limit}")).await
    }

    /// Like [`Sidecar::start`], with additional arguments.
    pub(crate) async fn start_with_arguments(config: Value, arguments: &str) -> Self {
        Self::start_with(config, |binary| {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("exec \"$0\" \"$@\" {arguments}"), binary]);
            shell
        })
        .await
    }

    /// Like [`Sidecar::start`], after the shell commands `setup`.
    pub(crate) async fn start_after(config: Value, setup: &str) -> Self {
        Self::start_with(config, |binary| {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("{setup}; exec \"$0\" \"$@\""), binary]);
            shell
        })
        .await
    }

    /// Like [`Sidecar::start`], with these environment variables.
    pub(crate) async fn start_with_environment(config: Value, variables: &[(&str, &str)]) -> Self {
        let set: String = variables.iter().map(|(name, value)| format!("{name}='{value}' ")).collect();
        Self::start_with(config, |binary| {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("{set}exec \"$0\" \"$@\""), binary]);
            shell
        })
        .await
    }

    /// Starts a sidecar without waiting until it is ready.
    pub(crate) fn launch(config: Value) -> Self {
        Self::launch_with(config, |binary| Command::new(binary))
    }

    /// Like [`Sidecar::launch`], with environment variables and `command` as its application.
    pub(crate) fn launch_with_command(config: Value, variables: &[(&str, &str)], command: &[&str]) -> Self {
        let set: String = variables.iter().map(|(name, value)| format!("{name}='{value}' ")).collect();
        let words: String =
            command.iter().map(|word| format!(" '{}'", word.replace('\'', r"'\''"))).collect();
        Self::launch_with(config, |binary| {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("{set}exec \"$0\" \"$@\" --{words}"), binary]);
            shell
        })
    }

    async fn start_with(config: Value, command: impl Fn(&str) -> Command) -> Self {
        let mut sidecar = Self::launch_with(config, command);
        sidecar.until_ready().await;
        sidecar
    }

    fn launch_with(config: Value, command: impl Fn(&str) -> Command) -> Self {
        if config.get("mesh").or(config.get("store")).is_some() {
            take_cluster_slot();
        }
        let admin = free_address();
        let mut merged = base(admin);
        merge(&mut merged, config);
        // If the admin API is a Unix socket, the metrics listener is used to check readiness.
        let is_socket = merged["admin"]["address"].as_str().is_some_and(|text| text.starts_with("unix:"));
        let metrics = merged["admin"]["metrics_address"].as_str().and_then(|text| text.parse().ok());
        let admin = metrics.filter(|_| is_socket).unwrap_or(admin);
        let directory = Directory::new();
        write(&directory.config(), &merged);
        let child = spawn(&mut command(binary_path()), &directory);
        Self { child, directory, config: merged, admin, inbound: None, outbound: None }
    }

    /// Waits until the sidecar is ready.
    pub(crate) async fn until_ready(&mut self) {
        eventually("the sidecar is ready", async || {
            assert!(self.is_running(), "the sidecar exited before it was ready");
            tokio::net::TcpStream::connect(self.admin).await.ok()?;
            let ready = self.admin_request("GET", "/readyz", "").await?;
            (ready.status == 200).then_some(())
        })
        .await;
        self.read_addresses().await;
    }

    /// Starts a sidecar that cannot become ready, and waits until its listeners are open.
    pub(crate) async fn start_unready(config: Value) -> Self {
        let mut sidecar = Self::launch(config);
        eventually("the listeners are open", async || {
            tokio::net::TcpStream::connect(sidecar.admin).await.ok()?;
            sidecar.read_addresses().await;
            sidecar.outbound
        })
        .await;
        assert_eq!(sidecar.admin_get("/readyz").await.status, 503);
        sidecar
    }

    async fn read_addresses(&mut self) {
        let status = self.status().await;
        let address = |side: &str| status["listeners"][side].as_str().and_then(|text| text.parse().ok());
        self.inbound = address("inbound");
        self.outbound = address("outbound");
    }

    /// Address of the inbound listener.
    pub(crate) fn inbound(&self) -> SocketAddr {
        self.inbound.expect("the inbound listener must be enabled")
    }

    /// Address of the outbound listener.
    pub(crate) fn outbound(&self) -> SocketAddr {
        self.outbound.expect("the outbound listener must be enabled")
    }

    /// Address of the admin API.
    pub(crate) fn admin(&self) -> SocketAddr {
        self.admin
    }

    /// Directory of the sidecar.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory.0
    }

    /// Sends a request to the admin API; `None` without a response.
    pub(crate) async fn admin_request(&self, method: &str, target: &str, body: &str) -> Option<Response> {
        self.try_admin_request(method, target, "", body).await
    }

    /// Sends a request with additional header fields to the admin API.
    pub(crate) async fn admin_with_headers(&self, method: &str, target: &str, fields: &str) -> Response {
        self.try_admin_request(method, target, fields, "").await.expect("the admin API must respond")
    }

    async fn try_admin_request(
        &self,
        method: &str,
        target: &str,
        fields: &str,
        body: &str,
    ) -> Option<Response> {
        let mut client = client::Client::connect(self.admin).await;
        let length = body.len();
        client
            .send(format!(
                "{method} {target} HTTP/1.1\r\nhost: localhost\r\nx-outrigger: 1\r\n{fields}\
                 content-length: {length}\r\nconnection: close\r\n\r\n{body}"
            ))
            .await;
        client.try_response().await
    }

    /// Sends a GET request to the admin API.
    pub(crate) async fn admin_get(&self, target: &str) -> Response {
        self.admin_request("GET", target, "").await.expect("the admin API must respond")
    }

    /// Returns `GET /v1/status`.
    pub(crate) async fn status(&self) -> Value {
        self.admin_json("/v1/status").await
    }

    /// Returns a document of the admin API.
    pub(crate) async fn admin_json(&self, target: &str) -> Value {
        let response = self.admin_get(target).await;
        serde_json::from_slice(&response.body.data).expect("JSON")
    }

    /// Returns the state of the endpoint at `address` in `/v1/services`.
    pub(crate) async fn endpoint_state(&self, address: &str) -> Option<String> {
        let services = self.admin_json("/v1/services").await;
        let endpoints = services["items"].as_array()?.iter().filter_map(|item| item["endpoints"].as_array());
        let found = endpoints.flatten().find(|endpoint| endpoint["address"] == address)?;
        found["state"].as_str().map(str::to_owned)
    }

    /// Returns the sum of the series of `name` whose labels contain all of `labels`; 0 if there is none.
    pub(crate) async fn metric(&self, name: &str, labels: &[&str]) -> f64 {
        let text = self.admin_get("/metrics").await.text();
        let of_name = |line: &&str| {
            line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{') || rest.starts_with(' '))
        };
        text.lines()
            .filter(of_name)
            .filter(|line| labels.iter().all(|label| line.contains(label)))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum()
    }

    /// Waits until [`Sidecar::metric`] is at least `least`.
    pub(crate) async fn until_metric(&self, name: &str, labels: &[&str], least: f64) {
        let what = format!("{name} with {labels:?} reaches {least}");
        eventually(&what, async || (self.metric(name, labels).await >= least).then_some(())).await;
    }

    /// Returns the lines of the access log so far.
    pub(crate) fn access_log(&self) -> Vec<Value> {
        let text = fs::read_to_string(self.directory.0.join("stdout")).unwrap_or_default();
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Waits for a line of the access log about `path`, and returns the first one.
    pub(crate) async fn logged(&self, path: &str) -> Value {
        eventually(&format!("a line of the access log about {path}"), async || {
            self.access_log().into_iter().find(|line| line["path"] == path)
        })
        .await
    }

    /// Returns the standard error of the sidecar so far.
    pub(crate) fn log(&self) -> String {
        until_log_is_written(self.child.id());
        fs::read_to_string(self.directory.0.join("stderr")).unwrap_or_default()
    }

    /// Changes the configuration file with `change`; does not trigger a reload.
    pub(crate) fn edit(&mut self, change: Value) {
        merge(&mut self.config, change);
        write(&self.directory.config(), &self.config);
    }

    /// Replaces the content of the configuration file.
    pub(crate) fn write_config(&self, text: &str) {
        fs::write(self.directory.config(), text).expect("write the config file");
    }

    /// Reloads through the admin API; returns the status and the document of the response.
    pub(crate) async fn reload(&self) -> (u16, Value) {
        let response =
            self.admin_request("POST", "/v1/reload", "").await.expect("the admin API must respond");
        (response.status, serde_json::from_slice(&response.body.data).unwrap_or_default())
    }

    /// Sends a signal: `TERM`, `HUP` and so on.
    pub(crate) fn signal(&self, name: &str) {
        signal(self.child.id(), name);
    }

    /// Waits until the process exits.
    pub(crate) async fn wait_for_exit(&mut self) -> ExitStatus {
        let status = eventually("the sidecar exits", async || {
            self.child.try_wait().expect("poll the sidecar process")
        })
        .await;
        assert!(
            !self.log().contains("tasks did not end in time"),
            "all tasks must end before the shutdown timeout"
        );
        status
    }

    /// Whether the process is running.
    pub(crate) fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("poll the sidecar process").is_none()
    }

    /// Process ID.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// CPU time used so far, in clock ticks (100 per second on Linux).
    pub(crate) fn cpu_ticks(&self) -> u64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id()))
            .expect("read /proc/PID/stat of the sidecar");
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
        // utime and stime are fields 14 and 15; the state, field 3, is the first after the name.
        fields[11..=12].iter().map(|field| field.parse::<u64>().expect("a number")).sum()
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- log of the sidecar\n{}", self.log());
            return;
        }
        for line in self.access_log() {
            let reason = line["reason"].as_str().unwrap_or_default();
            let known = reason.is_empty() || LOGS.contains(&format!("`{reason}`"));
            assert!(known, "docs/reference/logs.md does not explain `{reason}`: {line}");
        }
    }
}

/// Waits until the thread that writes the log of a process sleeps. Each line wakes it, so all earlier lines are written then.
fn until_log_is_written(pid: u32) {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let mut states = threads.map(|thread| thread.path().join("stat"));
    let has = |path: &Path, text: &str| fs::read_to_string(path).is_ok_and(|state| state.contains(text));
    let Some(state) = states.find(|state| has(state, "(log) ")) else { return };
    // Limited, because a sidecar under load may never stop logging.
    for _ in 0..1000 {
        if !has(&state, "(log) R") && !has(&state, "(log) D") {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

/// Runs the binary with `args` until it exits.
pub(crate) fn run(args: &[&str]) -> std::process::Output {
    binary().args(args).output().expect("run the outrigger binary")
}

/// Returns a command for the binary, without standard input.
pub(crate) fn binary() -> Command {
    let mut command = Command::new(binary_path());
    isolate(&mut command).stdin(Stdio::null());
    command
}

/// Absolute path of the binary under test: `OUTRIGGER_BIN`, or the one that Cargo has built with the tests.
pub(crate) fn binary_path() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let chosen = std::env::var("OUTRIGGER_BIN").ok().filter(|path| !path.is_empty());
        let path = chosen.as_deref().unwrap_or(env!("CARGO_BIN_EXE_outrigger"));
        let path = fs::canonicalize(path).unwrap_or_else(|error| panic!("no binary at {path}: {error}"));
        path.display().to_string()
    });
    &PATH
}

/// Sends a signal to a process: `TERM`, `HUP` and so on. Uses the shell, because slim images have no program `kill`.
pub(crate) fn signal(pid: u32, name: &str) {
    let sent = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status().expect("run sh");
    assert!(sent.success(), "could not send {name} to process {pid}");
}

/// Defaults for most tests: ports chosen by the kernel, one worker, a complete access log, reloads only on request, no
/// grace period at shutdown.
fn base(admin: SocketAddr) -> Value {
    json!({
        "version": 1,
        "service": { "name": "tested", "address": "127.0.0.1:9" },
        "workers": 1,
        "listeners": {
            "inbound": { "address": "127.0.0.1:0" },
            "outbound": { "address": "127.0.0.1:0", "clients": "trusted" },
        },
        "mtls": { "mode": "disabled" },
        "admin": { "address": admin.to_string(), "metrics_address": "none" },
        "telemetry": { "log": { "level": "info,outrigger=debug" }, "access_log": { "only": "all" } },
        "reload": { "watch": false },
        "shutdown": { "grace": "0s" },
    })
}

/// A configuration that routes all outbound requests to one service, `api`.
pub(crate) fn api(endpoints: &[String]) -> Value {
    json!({
        "routes": [{ "name": "all", "service": "api" }],
        "services": { "api": { "endpoints": endpoints } },
    })
}

/// Returns `base` overridden by `overrides`; objects are merged.
pub(crate) fn with(mut base: Value, overrides: Value) -> Value {
    merge(&mut base, overrides);
    base
}

fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from,
    }
}

fn write(path: &Path, config: &Value) {
    // Most members of tests never restart, so they need no directory.
    let mut config = config.clone();
    if let Some(mesh) = config.get_mut("mesh").and_then(Value::as_object_mut) {
        mesh.entry("data_dir").or_insert_with(|| "none".into());
    }

    // JSON is valid YAML. Renamed into place, so that a file watcher never reads a part of it.
    let temp_path = path.with_extension("new");
    fs::write(&temp_path, format!("{config:#}\n")).expect("write the temporary config file");
    fs::rename(&temp_path, path).expect("rename the config file into place");
}

fn spawn(command: &mut Command, directory: &Directory) -> Child {
    let output = |name: &str| {
        File::create(directory.0.join(name)).expect("create the stdout or stderr file of the sidecar")
    };
    isolate(command)
        .args(["run", "--config"])
        .arg(directory.config())
        .stdin(Stdio::null())
        .stdout(output("stdout"))
        .stderr(output("stderr"))
        .spawn()
        .expect("spawn the sidecar")
}

/// A temporary directory; removed when dropped.
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("outrigger-test-{}-{number}", std::process::id()));
        fs::create_dir_all(&path).expect("create the temporary directory");
        Self(path)
    }

    fn config(&self) -> PathBuf {
        self.0.join("outrigger.yaml")
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Best effort: the system cleans its temporary directory.
        let _ = fs::remove_dir_all(&self.0);
    }
}
