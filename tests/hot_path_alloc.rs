//! Counts the allocations per proxied request and limits them. A separate test binary, because a counting allocator
//! applies to the whole process. Each sidecar runs alone in a child process of this binary.

use std::{
    alloc::System,
    env, fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use outrigger::app::{self, RunParams};
use outrigger_testkit::{LIMIT, free_address};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType,
};
use serde_json::{Value, json};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Number of requests in each round. Timers allocate too, and more per request on a busy machine, so the round with the
/// fewest allocations counts.
const COUNTED: u32 = 40;
const ROUNDS: u32 = 25;
/// Number of requests before counting starts, which create pools, buffers and metrics.
const WARM_UP: u32 = 200;
/// Environment variable of a child process: the configuration file of its sidecar.
const CONFIG: &str = "OUTRIGGER_ALLOC_CONFIG";
const END: &str = "the end\n";

#[test]
fn a_keep_alive_get_allocates_no_more_than_it_did() {
    if let Ok(config) = env::var(CONFIG) {
        return run_sidecar(config.into());
    }
    let request = "GET /items/7?q=1 HTTP/1.1\r\nhost: api\r\nuser-agent: test\r\naccept: */*\r\n\r\n";
    let application =
        start_application("\r\n\r\n", message("HTTP/1.1 200 OK\r\ncontent-type: text/plain", 5));
    let listener = free_address();
    let sidecar = Sidecar::start("alone", |_| caller(listener, application));
    let (allocations, bytes) = measure(listener, request, &mut [sidecar]);
    // The measured number plus less than one. Reduce it when the number decreases.
    assert!(allocations <= 18.95, "{allocations:.2} allocations per request");
    // hyper reserves 64,000 for the fields of a response, and touches few of them. The size of futures depends on the compiler.
    assert!(bytes <= 89_500.0, "{bytes:.0} bytes per request");
}

#[test]
fn a_post_through_two_sidecars_takes_at_most_60_allocations() {
    let request = format!(
        "POST /api/v2/orders/5f3a9c?expand=items HTTP/1.1\r\nHost: api\r\nAuthorization: Bearer {}\r\n\
         Cookie: session=0123456789abcdef; theme=dark\r\ntraceparent: 00-{}-{}-00\r\nContent-Type: application/json\r\n\
         Accept: application/json\r\nAccept-Encoding: gzip, br\r\nAccept-Language: en-GB,en;q=0.9\r\n\
         User-Agent: orders/4.2\r\nX-Tenant: 7c1e\r\nX-Correlation-Id: 9b2d41f0",
        "t".repeat(600),
        "1".repeat(32),
        "2".repeat(16)
    );
    let response = "HTTP/1.1 200 OK\r\nServer: test\r\nDate: Mon, 01 Jan 2024 00:00:00 GMT\r\nContent-Type: application/json\r\n\
         Connection: keep-alive\r\nCache-Control: private, no-store\r\nETag: 4f1c\r\nVary: Accept-Encoding\r\n\
         X-Content-Type-Options: nosniff\r\nSet-Cookie: seen=4f1c; Path=/";
    let application = start_application(END, message(response, 2000));
    let [outbound, inbound] = [free_address(), free_address()];
    let mut root = CertificateParams::default();
    root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let root = CertifiedIssuer::self_signed(root, KeyPair::generate().unwrap()).unwrap();
    let callee = Sidecar::start("api", |directory| {
        json!({
            "service": { "name": "api", "address": application },
            "listeners": { "inbound": { "address": inbound }, "outbound": { "enabled": false } },
            "intentions": { "rules": [{ "source": "web", "action": "allow" }] },
            "mtls": mtls(&root, "api", directory),
        })
    });
    drop(connect(inbound));
    let caller = Sidecar::start("web", |directory| {
        let mut config = caller(outbound, inbound);
        config["mtls"] = mtls(&root, "web", directory);
        config
    });
    let (allocations, _) = measure(outbound, &message(&request, 1000), &mut [caller, callee]);
    assert!(allocations <= 60.0, "{allocations:.2} allocations per request");
}

/// Completes `head` with a body of `size` bytes and [`END`].
fn message(head: &str, size: usize) -> String {
    format!("{head}\r\nContent-Length: {}\r\n\r\n{}{END}", size + END.len(), "x".repeat(size))
}

fn caller(listener: SocketAddr, endpoint: SocketAddr) -> Value {
    json!({
        "service": { "name": "web", "address": "127.0.0.1:9" },
        "listeners": { "inbound": { "enabled": false }, "outbound": { "address": listener } },
        "routes": [{ "service": "api" }],
        "services": { "api": { "endpoints": [endpoint] } },
        "mtls": { "mode": "disabled" },
    })
}

/// Writes a certificate for `service` into `directory`, and returns the section `mtls` for it.
fn mtls(root: &CertifiedIssuer<'_, KeyPair>, service: &str, directory: &Path) -> Value {
    let key = KeyPair::generate().unwrap();
    let mut leaf = CertificateParams::default();
    leaf.distinguished_name.push(rcgen::DnType::CommonName, service);
    leaf.subject_alt_names =
        vec![SanType::URI(format!("spiffe://mesh.local/service/{service}").try_into().unwrap())];
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let certificate = leaf.signed_by(&key, root).unwrap().pem();
    let mut files = json!({ "mode": "files" });
    for (name, text) in
        [("cert_file", certificate), ("key_file", key.serialize_pem()), ("ca_file", root.pem())]
    {
        let path = directory.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        files[name] = json!(path);
    }
    json!({ "mode": "strict", "ca": files })
}

/// Returns the allocations and the allocated bytes of one request in all `sidecars` together.
fn measure(listener: SocketAddr, request: &str, sidecars: &mut [Sidecar]) -> (f64, f64) {
    let mut client = connect(listener);
    let mut send = |requests| {
        for _ in 0..requests {
            client.write_all(request.as_bytes()).unwrap();
            let response = read_until(&mut client, END);
            assert!(response.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&response));
        }
        sidecars
            .iter_mut()
            .map(Sidecar::totals)
            .fold([0, 0], |sum, more| [sum[0] + more[0], sum[1] + more[1]])
    };
    let mut before = send(WARM_UP);
    let round = |_| {
        let after = send(COUNTED);
        let before = std::mem::replace(&mut before, after);
        [after[0] - before[0], after[1] - before[1]]
    };
    let [allocations, bytes] =
        (0..ROUNDS).map(round).min().unwrap().map(|total| total as f64 / f64::from(COUNTED));
    println!("{allocations:.2} allocations, {bytes:.0} bytes per request");
    (allocations, bytes)
}

/// A child process, which answers each line of its input with its totals.
struct Sidecar {
    child: Child,
    reports: BufReader<ChildStdout>,
    directory: PathBuf,
}

impl Sidecar {
    fn start(name: &str, configure: impl FnOnce(&Path) -> Value) -> Self {
        let directory = env::temp_dir().join(format!("outrigger-alloc-{}-{name}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let mut config = configure(&directory);
        config["version"] = json!(1);
        config["workers"] = json!(1);
        config["admin"] = json!({ "address": free_address(), "metrics_address": "none" });
        config["reload"] = json!({ "watch": false });
        let file = directory.join("outrigger.yaml");
        fs::write(&file, config.to_string()).unwrap();
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["--nocapture", "--test-threads=1", "a_keep_alive_get"])
            .env(CONFIG, file)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Self { reports: BufReader::new(child.stdout.take().unwrap()), child, directory }
    }

    /// Returns the number of its allocations so far, and their bytes.
    fn totals(&mut self) -> [usize; 2] {
        writeln!(self.child.stdin.as_mut().unwrap()).unwrap();
        // The test harness prints lines, too.
        let mut lines = (&mut self.reports).lines().map(Result::unwrap);
        lines.find_map(|line| serde_json::from_str(line.split_once("totals ")?.1).ok()).unwrap()
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // The child also exits when its standard input closes.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn run_sidecar(config: PathBuf) {
    let params = RunParams { config, workers: None, log_level: Some("error".to_owned()) };
    // The thread ends with the process.
    thread::spawn(move || app::run(&params).unwrap());
    for _ in std::io::stdin().lines() {
        let stats = ALLOCATOR.stats();
        println!("totals [{}, {}]", stats.allocations + stats.reallocations, stats.bytes_allocated);
    }
}

/// Answers each request, which ends with `end`.
fn start_application(end: &'static str, response: String) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let response = response.clone();
            thread::spawn(move || {
                while !read_until(&mut stream, end).is_empty() {
                    stream.write_all(response.as_bytes()).unwrap();
                }
            });
        }
    });
    address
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

/// Reads up to `end`, after which no data is expected; returns what it has if the stream ends before.
fn read_until(stream: &mut TcpStream, end: &str) -> Vec<u8> {
    let mut all = Vec::new();
    let mut part = [0; 4096];
    while !all.ends_with(end.as_bytes()) {
        let Ok(count @ 1..) = stream.read(&mut part) else { break };
        all.extend_from_slice(&part[..count]);
    }
    all
}
