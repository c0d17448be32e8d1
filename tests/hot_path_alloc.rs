//! Counts the allocations per proxied request and limits them. A separate test binary, because a counting allocator
//! applies to the whole process, which must only run the sidecar. The application and the client run in a child process
//! of the same binary.

#![expect(clippy::unwrap_used, clippy::print_stdout, reason = "all of it is one test and its peers")]

use std::{
    alloc::System,
    env, fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use outrigger::app::{self, RunParams};
use outrigger_testkit::free_address;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Maximum allocations per request: the measured 18.05 plus five percent, which is less than one more. Reduce it when
/// the number decreases.
const MAX_ALLOCATIONS: f64 = 18.95;
/// Maximum allocated bytes per request: the measured 87,500 plus 2,000, because the size of futures depends on the
/// compiler. Of these, hyper reserves 64,000 for the fields of a response, and touches few of them.
const MAX_BYTES: f64 = 89_500.0;
/// Number of requests in each round. Timers allocate too, and more per request on a busy machine, so the round with the
/// fewest allocations counts.
const COUNTED: u32 = 20;
const ROUNDS: u32 = 50;
/// Number of requests before counting starts, which create pools, buffers and metrics.
const WARM_UP: u32 = 200;
/// Environment variable of the child process: the address of the sidecar.
const PEER: &str = "OUTRIGGER_ALLOC_PEER";
const REQUEST: &[u8] = b"GET /items/7?q=1 HTTP/1.1\r\nhost: api\r\nuser-agent: test\r\naccept: */*\r\n\r\n";
const RESPONSE: &[u8] =
    b"HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: 13\r\n\r\nhello, world\n";
const LIMIT: Duration = Duration::from_secs(30);

#[test]
fn a_keep_alive_get_allocates_no_more_than_it_did() {
    if let Ok(sidecar) = env::var(PEER) {
        return run_peers(sidecar.parse().unwrap());
    }
    let (outbound, admin) = (free_address(), free_address());
    let mut peers = Peers::start(outbound);
    let file = env::temp_dir().join(format!("outrigger-alloc-{}.yaml", std::process::id()));
    let application = &peers.application;
    let config = format!(
        "version: 1\nservice: {{ name: counted, address: 127.0.0.1:9 }}\nworkers: 1\n\
         listeners: {{ inbound: {{ enabled: false }}, outbound: {{ address: {outbound} }} }}\n\
         routes: [{{ service: api }}]\nservices: {{ api: {{ endpoints: [\"{application}\"] }} }}\n\
         admin: {{ address: \"{admin}\", metrics_address: none }}\nmtls: {{ mode: disabled }}\n\
         reload: {{ watch: false }}\n"
    );
    fs::write(&file, config).unwrap();
    let params = RunParams { config: file.clone(), workers: None, log_level: Some("warn".to_owned()) };
    // The thread ends with the process.
    thread::spawn(move || app::run(&params).unwrap());

    peers.send(WARM_UP);
    fs::remove_file(&file).unwrap();
    let round = |_| {
        let region = Region::new(ALLOCATOR);
        peers.send(COUNTED);
        region.change()
    };
    let change =
        (0..ROUNDS).map(round).min_by_key(|change| change.allocations + change.reallocations).unwrap();
    let allocations = (change.allocations + change.reallocations) as f64 / f64::from(COUNTED);
    let bytes = change.bytes_allocated as f64 / f64::from(COUNTED);
    println!("{allocations:.2} allocations, {bytes:.0} bytes per request");
    assert!(
        allocations <= MAX_ALLOCATIONS,
        "{allocations:.2} allocations per request, at most {MAX_ALLOCATIONS}"
    );
    assert!(bytes <= MAX_BYTES, "{bytes:.0} bytes per request, at most {MAX_BYTES}");
}

/// The child process.
struct Peers {
    child: Child,
    commands: ChildStdin,
    reports: BufReader<ChildStdout>,
    application: String,
}

impl Peers {
    fn start(sidecar: SocketAddr) -> Self {
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["--nocapture", "--test-threads=1"])
            .env(PEER, sidecar.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let commands = child.stdin.take().unwrap();
        let reports = BufReader::new(child.stdout.take().unwrap());
        let mut peers = Self { child, commands, reports, application: String::new() };
        peers.application = peers.report("application ");
        peers
    }

    /// Lets the child send this many requests, and waits for the last response.
    fn send(&mut self, requests: u32) {
        writeln!(self.commands, "{requests}").unwrap();
        self.report("answered");
    }

    /// Returns the rest of the next line that starts with `prefix`; skips lines of the test harness.
    fn report(&mut self, prefix: &str) -> String {
        let mut line = String::new();
        loop {
            line.clear();
            assert!(
                self.reports.read_line(&mut line).unwrap() > 0,
                "the child process closed its stdout early"
            );
            if let Some(at) = line.find(prefix) {
                return line[at + prefix.len()..].trim().to_owned();
            }
        }
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        // The child also exits when its standard input closes.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs the child process: an application on a thread, and a client that reads the number of requests to send from each
/// line of the input.
fn run_peers(sidecar: SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    println!("application {}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            thread::spawn(move || serve_connection(stream.unwrap()));
        }
    });
    let mut client = None;
    for command in std::io::stdin().lines() {
        let client = client.get_or_insert_with(|| connect(sidecar));
        for _ in 0..command.unwrap().parse::<u32>().unwrap() {
            client.write_all(REQUEST).unwrap();
            let response = read_until(client, b"hello, world\n");
            assert!(response.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&response));
        }
        println!("answered");
    }
}

fn connect(sidecar: SocketAddr) -> TcpStream {
    let deadline = Instant::now() + LIMIT;
    loop {
        match TcpStream::connect(sidecar) {
            Ok(stream) => {
                stream.set_read_timeout(Some(LIMIT)).unwrap();
                return stream;
            }
            Err(error) => assert!(Instant::now() < deadline, "cannot connect to the sidecar: {error}"),
        }
        thread::sleep(Duration::from_millis(10));
    }
}

fn serve_connection(mut stream: TcpStream) {
    while !read_until(&mut stream, b"\r\n\r\n").is_empty() {
        stream.write_all(RESPONSE).unwrap();
    }
}

/// Reads up to `end`, after which no data is expected; returns nothing if the stream ended.
fn read_until(stream: &mut TcpStream, end: &[u8]) -> Vec<u8> {
    let (mut all, mut part) = (Vec::new(), [0; 4096]);
    while !all.ends_with(end) {
        match stream.read(&mut part) {
            Ok(0) | Err(_) => return Vec::new(),
            Ok(count) => all.extend_from_slice(&part[..count]),
        }
    }
    all
}
