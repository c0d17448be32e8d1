//! The measurements.

use std::{
    collections::HashMap,
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use outrigger::store::{
    Level, Readable as _, Store, Watch as _, Watchable as _, Writable as _,
    core::{
        command::Lifetime,
        key::{Key, Revision},
    },
};
use serde_json::json;
use tokio::{sync::mpsc, task::JoinSet};

use crate::{
    etcd::Etcd,
    http::Http,
    load::{self, Client, Sample, Verb},
    machine::{Directory, Meter, Process, command_output, cpu, until},
    ours::{self, Mesh, Shape},
};

/// What to measure, and how often.
pub(crate) struct Plan {
    /// Names of the parts.
    pub(crate) only: Vec<String>,
    pub(crate) has_etcd: bool,
    /// Rounds of the comparison with etcd and of the data plane part.
    pub(crate) rounds: usize,
    /// Duration of one load.
    pub(crate) length: Duration,
    pub(crate) kills: usize,
    /// Number of routes to write, and of keys for the watchers.
    pub(crate) news: usize,
    pub(crate) watchers: usize,
}

impl Plan {
    pub(crate) fn full(has_etcd: bool) -> Self {
        let length = Duration::from_secs(4);
        Self { only: all(), has_etcd, rounds: 5, length, kills: 40, news: 200, watchers: 1000 }
    }

    /// The full measurement, and a short one for tests.
    pub(crate) fn short(has_etcd: bool) -> Self {
        let length = Duration::from_millis(200);
        Self { only: all(), has_etcd, rounds: 1, length, kills: 1, news: 3, watchers: 20 }
    }

    pub(crate) fn leave_out_requests(&mut self) {
        self.only.retain(|part| part != "requests");
    }

    fn has(&self, what: &str) -> bool {
        self.only.iter().any(|only| only == what)
    }
}

/// A row of the comparison.
pub(crate) struct Row {
    pub(crate) verb: Verb,
    pub(crate) clients: usize,
    pub(crate) ours: Vec<Sample>,
    /// Empty if etcd has no such operation or is not installed.
    pub(crate) etcd: Vec<Sample>,
}

/// The results; empty if not measured.
#[derive(Default)]
pub(crate) struct Figures {
    pub(crate) rows: Vec<Row>,
    /// Lease reads per second in the process of the leader.
    pub(crate) within: Vec<f64>,
    /// Time from the death of the leader to the next successful write.
    pub(crate) kills: Vec<Duration>,
    /// Time until the last sidecar uses a new route: since the response to the write, and since its start.
    pub(crate) served: Vec<Duration>,
    pub(crate) served_since_asked: Vec<Duration>,
    /// Time from the response to a write until half of the watchers, and all of them, have received it.
    pub(crate) told_half: Vec<Duration>,
    pub(crate) told_all: Vec<Duration>,
    /// CPU time per request in microseconds, without and with a store.
    pub(crate) without: Vec<f64>,
    pub(crate) with: Vec<f64>,
    /// CPU time per second of an idle sidecar without a store, and of an idle server.
    pub(crate) idle_with: Vec<Duration>,
    pub(crate) idle_without: Vec<Duration>,
    /// Share of the machine's CPU time used by other processes during each part.
    pub(crate) others: Vec<(&'static str, f64)>,
}

impl Figures {
    pub(crate) async fn measure(plan: &Plan, log: impl Fn(&str)) -> Result<Self> {
        if let Some(unknown) = plan.only.iter().find(|only| !PARTS.contains(&only.as_str())) {
            anyhow::bail!("unknown part `{unknown}`; expected one of {}", PARTS.join(", "));
        }
        let mut figures = Self::default();
        if plan.has("compare") {
            figures.compare(plan, &log).await?;
        }
        if plan.has("within") {
            figures.read_within(plan, &log).await?;
        }
        if plan.has("kill") {
            figures.kill(plan, &log).await?;
        }
        if plan.has("routes") {
            figures.spread_routes(plan, &log).await?;
        }
        if plan.has("watchers") {
            figures.notify_watchers(plan, &log).await?;
        }
        if plan.has("requests") {
            figures.ask_through(plan, &log).await?;
        }
        Ok(figures)
    }

    /// Applies the same load to three sidecars and three etcd servers, in turns.
    async fn compare(&mut self, plan: &Plan, log: &impl Fn(&str)) -> Result<()> {
        let mesh = Mesh::start(TRIO, &json!({})).await?;
        let ours: Vec<_> = mesh.clients(1).await?.into_iter().map(Client::Ours).collect();
        let etcd = if plan.has_etcd { Some(Etcd::start().await?) } else { None };
        let theirs: Vec<_> = match &etcd {
            Some(etcd) => etcd.client(CONNECTIONS).await?.into_iter().map(Client::Etcd).collect(),
            None => Vec::new(),
        };
        let loads = [(Verb::Put, 1), (Verb::Put, 64), (Verb::Get, 1), (Verb::Get, 64), (Verb::Lease, 64)];
        let row = |(verb, clients)| Row { verb, clients, ours: Vec::new(), etcd: Vec::new() };
        let mut rows: Vec<_> = loads.map(row).into();
        let meter =
            Meter::start([mesh.processes(), etcd.iter().flat_map(Etcd::processes).collect()].concat())?;
        // The first round is a warm-up.
        for round in 0..=plan.rounds {
            let length = if round == 0 { plan.length / 4 } else { plan.length };
            for Row { verb, clients, ours: samples, etcd: others } in &mut rows {
                let sample = load::run(&ours, *clients, *verb, length, mesh.processes()).await?;
                log(&format!("round {round}, ours, {}", describe(*verb, *clients, &sample)));
                samples.extend((round > 0).then_some(sample));
                let Some(etcd) = etcd.as_ref().filter(|_| *verb != Verb::Lease) else { continue };
                let sample = load::run(&theirs, *clients, *verb, length, etcd.processes()).await?;
                log(&format!("round {round}, etcd, {}", describe(*verb, *clients, &sample)));
                others.extend((round > 0).then_some(sample));
            }
        }
        self.others.push(("the comparison", meter.stop()?.others));
        self.rows = rows;
        Ok(())
    }

    /// Measures lease reads in the process of the leader.
    async fn read_within(&mut self, plan: &Plan, log: &impl Fn(&str)) -> Result<()> {
        let directory = Directory::new("within")?;
        let (stores, leader) = ours::within(&directory).await?;
        let store = [Client::Ours(stores[leader].clone())];
        load::run(&store, 1, Verb::Put, Duration::from_millis(200), Vec::new()).await?;
        let meter = Meter::start(Vec::new())?;
        for _ in 0..plan.rounds {
            let sample = load::run(&store, 8, Verb::Lease, plan.length / 4, Vec::new()).await?;
            log(&format!("within the process, {}", describe(Verb::Lease, 8, &sample)));
            self.within.push(sample.per_second);
        }
        self.others.push(("reads within the process", meter.stop()?.others));
        Ok(())
    }

    /// Kills the leader repeatedly.
    async fn kill(&mut self, plan: &Plan, log: &impl Fn(&str)) -> Result<()> {
        let mut mesh = Mesh::start(TRIO, &json!({})).await?;
        let client = mesh.clients(1).await?.pop().context("one client")?;
        let meter = Meter::start(Vec::new())?;
        for number in 0..plan.kills {
            put(&client, "bench/kill", "before").await?;
            let leader = mesh.leader().await?;
            // At different times between two heartbeats.
            tokio::time::sleep(Duration::from_millis(number as u64 * 17 % 50)).await;
            mesh.kill(leader);
            let began = Instant::now();
            // Retries the same operation until its result is known, as the sidecar does for its clients.
            put(&client, "bench/kill", "after").await?;
            let took = began.elapsed();
            log(&format!("kill {number}: {} ms", took.as_millis()));
            self.kills.push(took);
            mesh.restart(leader)?;
            mesh.until_whole().await?;
        }
        self.others.push(("kills", meter.stop()?.others));
        Ok(())
    }

    /// Writes routes at one sidecar, and polls all seven until they use them.
    async fn spread_routes(&mut self, plan: &Plan, log: &impl Fn(&str)) -> Result<()> {
        let mesh = Mesh::start(SEVEN, &json!({})).await?;
        let (seen, mut news) = mpsc::channel(64);
        let mut pollers = JoinSet::new();
        for (at, node) in mesh.nodes.iter().enumerate() {
            pollers.spawn(poll(at, Http::connect(node.outbound).await?, seen.clone()));
        }
        let mut admins = Vec::new();
        for node in &mesh.nodes {
            admins.push(Http::connect(node.admin).await?);
        }
        let meter = Meter::start(mesh.processes())?;
        let count = mesh.nodes.len();
        // The first few are a warm-up: not all sidecars may follow the store yet.
        for number in 0..plan.news + 3 {
            tokio::time::sleep(Duration::from_millis(20 + number as u64 * 13 % 50)).await;
            let route = json!({
                "match": { "path": "/bench" },
                "direct_response": { "status": 200, "body": number.to_string() },
            });
            let began = Instant::now();
            let admin = &mut admins[number % count];
            let (status, body) = admin.ask("PUT", "/v1/routes/bench", route.to_string()).await?;
            let answered = Instant::now();
            ensure!(status == 200, "{status}: {body:?}");
            let mut last = answered;
            let mut left = count;
            while left > 0 {
                let next = tokio::time::timeout(Duration::from_secs(30), news.recv()).await;
                let Some((node, what, at)) = next.with_context(|| format!("route {number}"))? else {
                    // Reports the cause.
                    while let Some(ended) = pollers.join_next().await {
                        ended??;
                    }
                    anyhow::bail!("the polling clients have ended");
                };
                if what == number {
                    (left, last) = (left - 1, last.max(at));
                } else {
                    ensure!(what < number, "sidecar {node} serves route {what} before it was written");
                }
            }
            if number >= 3 {
                self.served.push(last.saturating_duration_since(answered));
                self.served_since_asked.push(last.saturating_duration_since(began));
            }
        }
        self.others.push(("routes", meter.stop()?.others));
        log(&format!("routes: {} written", plan.news));
        Ok(())
    }

    /// Writes keys that many clients watch, each over its own connections.
    async fn notify_watchers(&mut self, plan: &Plan, log: &impl Fn(&str)) -> Result<()> {
        let mesh = Mesh::start(SERVERS, &json!({})).await?;
        let client = mesh.clients(1).await?.pop().context("one client")?;
        let (heard, mut news) = mpsc::channel(plan.watchers);
        let mut watchers = JoinSet::new();
        put(&client, "watched/bench", "begin").await?;
        let key = Key::new("watched/bench")?;
        let after = client.get(&key, Level::Strong).await?.context("it was put")?.modified;
        for store in mesh.clients(plan.watchers).await? {
            watchers.spawn(watch(store, after, heard.clone()));
        }
        let meter = Meter::start(mesh.processes())?;
        // The first few are a warm-up, while the watchers connect.
        for number in 0..plan.news / 4 + 3 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            put(&client, "watched/bench", &number.to_string()).await?;
            let written = Instant::now();
            let mut times = Vec::new();
            let mut missed: HashMap<usize, usize> = HashMap::new();
            while times.len() < plan.watchers {
                let next = tokio::time::timeout(Duration::from_secs(30), news.recv());
                let Ok(Some((what, at))) = next.await else {
                    anyhow::bail!("{} of {} watchers received value {number}", times.len(), plan.watchers)
                };
                if what == number {
                    times.push(Instant::saturating_duration_since(&at, written));
                } else {
                    *missed.entry(what).or_default() += 1;
                }
            }
            times.sort_unstable();
            let (half, all) = (load::percentile(&times, 0.5), load::percentile(&times, 1.0));
            log(&format!("watchers, {number}: half {half:?}, all {all:?}"));
            if number >= 3 {
                self.told_half.push(half);
                self.told_all.push(all);
            }
        }
        self.others.push(("watchers", meter.stop()?.others));
        Ok(())
    }

    /// Sends requests through the leader of a store of three, and through a sidecar without a store, in turns.
    async fn ask_through(&mut self, plan: &Plan, log: &impl Fn(&str)) -> Result<()> {
        let directory = Directory::new("requests")?;
        let binary = Path::new(env!("CARGO_BIN_EXE_outrigger")).with_file_name("examples/echo_app");
        ensure!(
            binary.exists(),
            "{} does not exist; run cargo build --release --example echo_app",
            binary.display()
        );
        let output = directory.0.join("app.log");
        let mut command = Command::new(binary);
        let app = Process::start(command.args(["--listen", "127.0.0.1:0"]), &output)?;
        let address = until("the application listens", async || {
            let text = fs::read_to_string(&output).ok()?;
            text.split_whitespace().find(|word| word.starts_with("127.0.0.1:")).map(str::to_owned)
        });
        let address = address.await?;
        let over = json!({
            "routes": [{ "match": { "path_prefix": "/" }, "service": "app" }],
            "services": { "app": { "endpoints": [address] } },
        });
        let with = Mesh::start(Shape { name: "with", ..TRIO }, &over).await?;
        let without = Mesh::start(Shape { name: "without", has_store: false, ..TRIO }, &over).await?;
        let leader = with.leader().await?;
        let measured = [(&without.nodes[0], "without"), (&with.nodes[leader], "with")];
        pin(app.id(), LOAD_CORE)?;
        for process in with.processes().into_iter().chain(without.processes()) {
            let is_measured = measured.iter().any(|(node, _)| node.process() == Some(process));
            pin(process, if is_measured { PROXY_CORE } else { LOAD_CORE })?;
        }
        let meter = Meter::start(Vec::new())?;
        for round in 0..=plan.rounds {
            for (node, kind) in measured {
                let process = node.process().context("it runs")?;
                let seconds = plan.length.as_secs().max(1);
                let before = cpu(process)?;
                let requests = wrk(&node.outbound.to_string(), seconds).await?;
                let each = cpu(process)?.saturating_sub(before).as_secs_f64() * 1e6 / requests;
                log(&format!("round {round}, {kind} a store: {requests} requests, {each:.2} us of CPU each"));
                if round > 0 {
                    if kind == "with" { &mut self.with } else { &mut self.without }.push(each);
                }
            }
        }
        for (node, kind) in measured {
            let process = node.process().context("it runs")?;
            let (before, seconds) = (cpu(process)?, plan.length.as_secs_f64() * 2.0);
            tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
            let each = (cpu(process)?.saturating_sub(before)).div_f64(seconds);
            if kind == "with" { &mut self.idle_with } else { &mut self.idle_without }.push(each);
        }
        self.others
            .push(("requests (including the load generator and the application)", meter.stop()?.others));
        Ok(())
    }
}

fn all() -> Vec<String> {
    PARTS.map(str::to_owned).into()
}

fn describe(verb: Verb, clients: usize, sample: &Sample) -> String {
    let Sample { per_second, p50_ms, p99_ms, cpu_us, others } = sample;
    format!(
        "{verb:?} of {clients}: {per_second:.0}/s, p50 {p50_ms:.2} ms, p99 {p99_ms:.2} ms, {cpu_us:.0} us of CPU; \
         other processes used {:.0} % of the machine",
        others * 100.0
    )
}

async fn put(store: &Store, key: &str, value: &str) -> Result<()> {
    let (op, key, value) = (Store::next_op()?, Key::new(key)?, Bytes::copy_from_slice(value.as_bytes()));
    let end = Instant::now() + Duration::from_secs(30);
    loop {
        match store.put(op, key.clone(), value.clone(), Lifetime::Forever).await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() > end => return Err(error.into()),
            Err(_) => {}
        }
    }
}

/// Polls a route and reports each new response.
async fn poll(node: usize, mut http: Http, seen: mpsc::Sender<(usize, usize, Instant)>) -> Result<()> {
    let mut last = None;
    loop {
        let (_, body) = http.ask("GET", "/bench", String::new()).await?;
        let now = Instant::now();
        // Before the first route, the response is an error without a number.
        let number = std::str::from_utf8(&body).ok().and_then(|text| text.parse::<usize>().ok());
        if let Some(number) = number.filter(|number| last != Some(*number)) {
            last = Some(number);
            seen.send((node, number, now)).await?;
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Reports each new value of the watched key.
async fn watch(store: Store, after: Revision, heard: mpsc::Sender<(usize, Instant)>) -> Result<()> {
    let mut watch = store.watch("watched/", after);
    loop {
        let Ok(changes) = watch.next().await else { continue };
        let now = Instant::now();
        for change in changes {
            let value = change.after.map(|after| after.value).unwrap_or_default();
            if let Some(number) = std::str::from_utf8(&value).ok().and_then(|text| text.parse().ok()) {
                heard.send((number, now)).await?;
            }
        }
    }
}

/// Pins all threads of a process to one core.
fn pin(process: u32, core: usize) -> Result<()> {
    let (core, process) = (core.to_string(), process.to_string());
    let done = Command::new("taskset").args(["-a", "-c", "-p", &core, &process]).output();
    ensure!(done.context("taskset")?.status.success(), "process {process} cannot be bound to core {core}");
    Ok(())
}

/// Runs wrk and returns the number of successful requests.
async fn wrk(address: &str, seconds: u64) -> Result<f64> {
    let (url, length) = (format!("http://{address}/"), format!("-d{seconds}s"));
    let core = LOAD_CORE.to_string();
    let asking = tokio::task::spawn_blocking(move || {
        Command::new("taskset")
            .args(["-c", &core, "wrk", "-t1", "-c64", &length, "--timeout", "10s", &url])
            .output()
    });
    let done = asking.await?.context("wrk")?;
    let text = String::from_utf8_lossy(&done.stdout).into_owned();
    ensure!(!text.contains("Non-2xx") && !text.contains("Socket errors"), "requests failed:\n{text}");
    let mut words =
        text.lines().find(|line| line.contains(" requests in ")).unwrap_or_default().split_whitespace();
    words
        .next()
        .and_then(|word| word.parse().ok())
        .with_context(|| format!("unexpected output of wrk:\n{text}"))
}

/// Whether wrk is installed.
pub(crate) fn has_wrk() -> bool {
    !command_output("wrk", &["-v"]).is_empty()
}

const TRIO: Shape = Shape { name: "trio", servers: 3, clients: 0, has_store: true };
const SEVEN: Shape = Shape { name: "seven", servers: 3, clients: 4, has_store: true };
const SERVERS: Shape = Shape { name: "servers", servers: 5, clients: 0, has_store: true };

/// Pause between two requests that check for a new route. Together with the request, it limits the resolution.
pub(crate) const POLL: Duration = Duration::from_millis(1);

/// As in benches/peers.
const PROXY_CORE: usize = 0;
const LOAD_CORE: usize = 1;

/// Names of the parts.
const PARTS: [&str; 6] = ["compare", "within", "kill", "routes", "watchers", "requests"];

/// Number of connections to etcd's leader; Outrigger's client uses one.
pub(crate) const CONNECTIONS: usize = 1;
