//! `outrigger demo`: sidecars find each other and bootstrap a store, no request fails when processes are killed, and
//! nothing is left behind, however the demo ends.

use std::{
    io::{BufRead as _, BufReader, Lines},
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Output, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use outrigger_testkit::take_cluster_slot;

use crate::support::{
    LIMIT,
    sidecar::{binary_path, signal},
};

/// Polling interval.
const PAUSE: Duration = Duration::from_millis(50);
/// Names of all possible members.
const NODES: [&str; 9] = ["cart-1", "cart-2", "edge", "pay-1", "pay-2", "pay-3", "pay-4", "pay-v2", "web-1"];

/// A running demo. Dropping it ends the demo if it has not ended before.
struct Demo {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    output: String,
    /// Its processes at the start.
    children: Vec<u32>,
}

impl Demo {
    fn start(arguments: &[&str]) -> Self {
        take_cluster_slot();
        let mut command = Command::new(binary_path());
        // Settings for the user's own mesh must not reach the processes of the demo.
        command
            .env("OUTRIGGER_TOKEN_FILE", "/nonexistent/token")
            .env("OTEL_EXPORTER_OTLP_ENDPOINT", "no address");
        let mut child = command.arg("demo").args(arguments).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut demo = Self { child, lines, output: String::new(), children: Vec::new() };
        // All processes have started before the first line.
        demo.read_until("dashboard  http://");
        demo.children = children(demo.child.id());
        demo.children.iter().copied().for_each(assert_isolated);
        demo
    }

    /// Reads until a line contains `text`. Cannot hang, because the demo ends by itself or is ended.
    fn read_until(&mut self, text: &str) -> String {
        loop {
            let line = self.next().unwrap_or_else(|| panic!("no `{text}` in:\n{}", self.output));
            if line.contains(text) {
                return line;
            }
        }
    }

    fn next(&mut self) -> Option<String> {
        let line = self.lines.next()?.unwrap();
        self.output.push_str(&line);
        self.output.push('\n');
        Some(line)
    }

    /// The directory of its files.
    fn files(&self) -> PathBuf {
        Path::new(word_after(&self.output, "token  ").unwrap()).parent().unwrap().to_owned()
    }

    /// Runs a command in a shell that is prepared as the demo says.
    fn run(&self, command: &str) -> Output {
        let script = format!(". {} {command}", word_after(&self.output, "try        . ").unwrap());
        Command::new("sh").args(["-c", &script]).output().unwrap()
    }

    fn signal(&self, name: &str) {
        signal(self.child.id(), name);
    }

    /// Reads until the end, and checks exit code 0, no failed request, and no remaining processes and files. Returns
    /// the whole output.
    fn assert_clean_exit(mut self) -> String {
        while self.next().is_some() {}
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{status}:\n{}", self.output);
        let heading = self.output.lines().find(|line| line.contains(" requests, "));
        let heading = heading.unwrap_or_else(|| panic!("no table in:\n{}", self.output));
        assert!(heading.contains(" requests, 0 failed"), "{}", self.output);
        // The demo may already have killed an instance.
        assert!(self.children.len() >= 14, "{:?}", self.children);
        let alive: Vec<_> = self.children.iter().filter(|pid| is_demo_process(**pid)).collect();
        assert!(alive.is_empty(), "processes {alive:?} are still running:\n{}", self.output);
        let files = self.files();
        assert!(!files.exists(), "{} was not removed", files.display());
        std::mem::take(&mut self.output)
    }
}

/// A sidecar that was started manually. Its log is part of the test's output, because the files are removed with the
/// demo.
struct ManualSidecar(Child);

impl ManualSidecar {
    fn start(configuration: &str) -> Self {
        Self(Command::new(binary_path()).args(["run", "--config", configuration]).spawn().unwrap())
    }
}

impl Drop for ManualSidecar {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            // Not SIGKILL, because the child processes of the demo would continue.
            self.signal("TERM");
            let _ = self.child.wait();
        }
    }
}

/// Returns the processes that the main thread of `pid` has started.
fn children(pid: u32) -> Vec<u32> {
    let list = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    list.split_whitespace().map(|pid| pid.parse().unwrap()).collect()
}

/// Checks the width of the output, as if the temporary directory were `/tmp`.
fn assert_fits(output: &str) {
    let output = output.replace(std::env::temp_dir().to_str().unwrap(), "/tmp");
    assert!(output.lines().all(|line| line.chars().count() <= 100), "{output}");
}

/// Checks that a process of the demo has not inherited the variables that [`Demo::start`] sets.
fn assert_isolated(pid: u32) {
    // Empty if the demo has already killed the process.
    let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    for name in ["OUTRIGGER_TOKEN_FILE=", "OTEL_EXPORTER_OTLP_ENDPOINT="] {
        assert!(!String::from_utf8_lossy(&environment).contains(name), "process {pid} has inherited {name}");
    }
}

/// Whether the process with this ID belongs to the demo, because IDs are reused.
fn is_demo_process(pid: u32) -> bool {
    let command_line = std::fs::read(Path::new("/proc").join(pid.to_string()).join("cmdline"));
    command_line.is_ok_and(|line| String::from_utf8_lossy(&line).contains(binary_path()))
}

/// Returns the word after `text`, without punctuation.
fn word_after<'a>(output: &'a str, text: &str) -> Option<&'a str> {
    let (_, rest) = output.split_once(text)?;
    rest.split_whitespace().next().map(|word| word.trim_end_matches(','))
}

/// Returns the members according to `outrigger members`: name and state.
fn members(admin: &str) -> Option<Vec<(String, String)>> {
    let mut command = Command::new(binary_path());
    let result = command.args(["members", "-o", "json", "--admin", admin]).output().unwrap();
    let json: serde_json::Value = serde_json::from_slice(&result.stdout).ok()?;
    let word = |item: &serde_json::Value, key: &str| item[key].as_str().unwrap_or_default().to_owned();
    let items = json["items"].as_array()?;
    Some(items.iter().map(|item| (word(item, "node"), word(item, "state"))).collect())
}

/// Waits until each of `admins` has reported `dead` as dead and all others as alive. Queries them concurrently, because
/// dead members restart soon.
fn until_members(admins: &[String], dead: &[&str]) {
    let expected: Vec<_> = NODES
        .map(|node| (node.to_owned(), if dead.contains(&node) { "dead" } else { "alive" }.to_owned()))
        .into();
    let poll = |admin: &String| {
        let started = Instant::now();
        loop {
            let actual = members(admin);
            if actual.as_ref() == Some(&expected) {
                break;
            }
            assert!(started.elapsed() < LIMIT, "{admin} says {actual:?}");
            sleep(PAUSE);
        }
    };
    std::thread::scope(|scope| {
        for admin in admins {
            scope.spawn(|| poll(admin));
        }
    });
}

#[test]
#[ignore = "full level: a demo with sixteen processes"]
fn a_manually_started_instance_gets_traffic_and_all_members_discover_each_other() {
    // Enough time on a busy machine: no instance is killed before the new one is known, or restarted before all have
    // noticed.
    let mut demo = Demo::start(&["--verbose", "--seconds", "100"]);
    demo.read_until("load:");
    let configurations: Vec<_> = NODES.map(|name| demo.files().join(format!("{name}.yaml"))).into();
    for file in configurations {
        let text = std::fs::read_to_string(&file).unwrap();
        assert!(!text.contains("endpoints:"), "{}:\n{text}", file.display());
    }
    let mut admins: Vec<String> = demo
        .output
        .split("its admin API at ")
        .skip(1)
        .map(|rest| rest.split('\n').next().unwrap().to_owned())
        .collect();
    admins.push(
        word_after(&demo.output, "whose admin API will be at ").unwrap().trim_end_matches(';').to_owned(),
    );
    assert_eq!(admins.len(), NODES.len(), "{}", demo.output);

    let added = ManualSidecar::start(word_after(&demo.output, "run --config ").unwrap());
    demo.read_until("pay-4 handled its first request");
    until_members(&admins, &[]);

    demo.read_until("pay-2 was declared dead");
    admins.remove(5);
    until_members(&admins, &["pay-2"]);

    drop(added);
    demo.signal("INT");
    demo.assert_clean_exit();
}

#[test]
#[ignore = "full level: runs a mesh under load for half a minute"]
fn instances_die_fail_and_slow_down_without_a_failed_request() {
    let output = Demo::start(&["--seconds", "6"]).assert_clean_exit();
    assert!(output.lines().next().unwrap().ends_with("/ui") && output.lines().count() <= 24, "{output}");
    assert_fits(&output);
    for event in
        ["killed pay-2", "restarted pay-2", "pay-1 responds to every request with 503", "pay-3 delays"]
    {
        assert_eq!(output.matches(event).count(), 1, "{event}: {output}");
    }
}

#[test]
#[ignore = "full level: a demo with sixteen processes"]
fn an_instance_whose_port_was_taken_returns_elsewhere() {
    let mut demo = Demo::start(&["--verbose", "--seconds", "8"]);
    let instance = demo.read_until("pay-2    sidecar at");
    let address: SocketAddr = word_after(&instance, "sidecar at ").unwrap().parse().unwrap();
    demo.read_until("killed pay-2");
    let port_blocker = TcpListener::bind(address).unwrap();
    // It closes all connections. A silent server would rightly cause timeouts for its clients.
    std::thread::spawn(move || port_blocker.incoming().for_each(drop));
    let output = demo.assert_clean_exit();
    assert!(output.contains("its port was taken"), "{output}");
}

#[test]
#[ignore = "full level: a demo with sixteen processes"]
fn sigint_ends_the_demo_with_its_summary_table() {
    let mut demo = Demo::start(&["--verbose"]);
    demo.read_until("req/s");
    demo.signal("INT");
    demo.assert_clean_exit();
}

/// Returns the values of a step in the final table of the scenario: percentage of the other version for each client,
/// requests, failures.
fn step(output: &str, name: &str) -> ([f64; 2], u64, u64) {
    let row = format!("  {name}  ");
    let line = output.lines().find(|line| line.starts_with(&row) && line.contains(" % of "));
    let line = line.unwrap_or_else(|| panic!("no `{name}` in:\n{output}"));
    let words: Vec<_> = line.trim().strip_prefix(name).unwrap().split_whitespace().collect();
    // `9.8 % of 1003  10.1 % of 1000  2003  0`
    let [first, "%", "of", _, second, "%", "of", _, requests, failed] = words[..] else {
        panic!("{line}");
    };
    let number = |word: &str| word.parse().unwrap();
    ([first, second].map(|word| word.parse().unwrap()), number(requests), number(failed))
}

#[test]
#[ignore = "full level: a demo with sixteen processes"]
fn a_traffic_shift_and_the_loss_of_two_of_three_store_servers_fail_no_request() {
    let output = Demo::start(&["--scenario", "store", "--seconds", "240"]).assert_clean_exit();
    assert_fits(&output);
    assert_eq!(output.matches("killed the sidecar of").count(), 2, "{output}");
    assert!(output.contains("applied by all 8 sidecars "), "{output}");
    assert!(output.contains("the store has no leader"), "{output}");
    let (shares, requests, failed) = step(&output, "initial routes");
    assert!(shares.iter().all(|share| *share < 0.6) && requests >= 1600 && failed == 0, "{output}");
    let (shares, requests, failed) = step(&output, "shifted");
    assert!(shares.iter().all(|share| (5.0..=16.0).contains(share)), "{output}");
    assert!(requests >= 2000 && failed == 0, "{output}");
    for name in ["leader killed", "two servers killed"] {
        let (shares, requests, failed) = step(&output, name);
        assert!(shares.iter().all(|share| (5.0..=16.0).contains(share)), "{output}");
        assert!(requests >= 1600 && failed == 0, "{output}");
    }
    assert!(output.contains("passed: "), "{output}");
}

#[test]
#[ignore = "full level: a demo with sixteen processes"]
fn a_good_canary_is_promoted_despite_leader_loss_and_a_bad_one_is_rolled_back() {
    let output = Demo::start(&["--scenario", "canary", "--seconds", "240"]).assert_clean_exit();
    assert_fits(&output);
    for expected in [
        "pay-v2 rejects `outrigger apply`",
        "killed the sidecar of",
        "the canary is promoted",
        "the canary is rolled back",
        " expected errors from pay-v2",
        "passed: ",
    ] {
        assert!(output.contains(expected), "no `{expected}` in:\n{output}");
    }
}

#[test]
#[ignore = "full level: a demo with sixteen processes"]
fn jobs_wait_at_busy_instances_until_a_limit_makes_one_queue() {
    let output = Demo::start(&["--scenario", "queue", "--seconds", "240"]).assert_clean_exit();
    assert_fits(&output);
    let behind = |row: &str| {
        let line = output.lines().find(|line| line.starts_with(row));
        let line = line.unwrap_or_else(|| panic!("no `{row}` in:\n{output}"));
        line.split_whitespace().last().unwrap().parse::<u32>().unwrap()
    };
    assert!(behind("no limit") > 0 && behind("limit 1") == 0, "{output}");
    assert!(output.contains("concurrency.limit=1") && output.contains("passed: "), "{output}");
}

#[test]
#[ignore = "full level: a demo with sixteen processes"]
fn the_commands_that_the_demo_prints_work_when_run_manually() {
    let mut demo = Demo::start(&["--verbose", "--seconds", "600"]);
    demo.read_until("load:");
    let printed_command = |text: &str| {
        let line = demo.output.lines().find(|line| line.contains(text));
        let line = line.unwrap_or_else(|| panic!("no `{text}` in:\n{}", demo.output));
        line.trim().split_once(' ').unwrap().1.to_owned()
    };
    let (shift, status) = (printed_command(" routes put "), printed_command(" raft status "));
    demo.read_until(" leads the store, term");
    // Repeats the command, because a newly elected leader may be replaced again.
    let started = Instant::now();
    while !demo.run(&shift).status.success() {
        assert!(started.elapsed() < LIMIT, "{shift}");
        sleep(PAUSE);
    }
    let stdout = String::from_utf8(demo.run(&status).stdout).unwrap();
    assert!(stdout.contains("NODE") && stdout.contains("pay-3"), "{stdout}\n{}", demo.output);
    for client in ["cart-1", "cart-2"] {
        let message = format!("{client} uses the route `pay` of the store");
        if !demo.output.contains(&message) {
            demo.read_until(&message);
        }
    }
    for next in [" leads the store, term", "the store has no leader"] {
        let leader_line = demo.output.lines().rfind(|line| line.contains(" leads the store, term")).unwrap();
        let (kill, before) =
            (format!("kill -9 {}", word_after(leader_line, "kill -9 ").unwrap()), demo.output.len());
        assert!(demo.run(&kill).status.success());
        // In any order, because the store, the mesh and the demo detect it independently.
        for message in [" was killed; ", next, "was declared dead"] {
            if !demo.output[before..].contains(message) {
                demo.read_until(message);
            }
        }
    }
    demo.signal("INT");
    demo.assert_clean_exit();
}
