//! Runs sidecars as processes with a store, and clients of that store.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use anyhow::{Context as _, Result};
use outrigger::{
    config::{self, ProcessEnvironment},
    store::{
        Backend, Keyspaces, Level, OwnershipRules, Params, Peer, PeerState, Readable as _, Seeds,
        ServiceParams, Store, StoreKeys, StoreMode, StoreService, Timing,
        core::{autopilot::Thresholds, key::Key},
    },
    types::Mono,
};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::{
    http::Http,
    machine::{Directory, Process, free_address, until},
};

/// Size of a mesh.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) name: &'static str,
    /// Number of sidecars that may vote.
    pub(crate) servers: usize,
    /// Number of sidecars without a replica.
    pub(crate) clients: usize,
    pub(crate) has_store: bool,
}

/// A mesh of sidecars. Dropping it stops them.
pub(crate) struct Mesh {
    pub(crate) nodes: Vec<Node>,
    servers: usize,
    directory: Directory,
}

/// A sidecar.
pub(crate) struct Node {
    config: PathBuf,
    pub(crate) admin: SocketAddr,
    pub(crate) outbound: SocketAddr,
    store: SocketAddr,
    process: Option<Process>,
}

impl Node {
    fn start(&mut self) -> Result<()> {
        let mut command = Command::new(binary());
        command.args(["run", "--config"]).arg(&self.config);
        self.process = Some(Process::start(&mut command, &self.config.with_extension("log"))?);
        Ok(())
    }

    pub(crate) fn process(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Returns a document of the admin API.
    pub(crate) async fn document(&self, path: &str) -> Result<Value> {
        let (_, body) = Http::connect(self.admin).await?.ask("GET", path, String::new()).await?;
        Ok(serde_json::from_slice(&body)?)
    }
}

impl Mesh {
    /// Starts a mesh; `over` overrides the configuration of each sidecar. Waits until it is complete.
    pub(crate) async fn start(shape: Shape, over: &Value) -> Result<Self> {
        let directory = Directory::new(shape.name)?;
        let mut mesh = Self { nodes: Vec::new(), servers: shape.servers, directory };
        let seed = free_address()?;
        for at in 0..shape.servers + shape.clients {
            mesh.add(shape, at, seed, over)?;
        }
        for node in &mesh.nodes {
            until("a sidecar is ready", async || {
                let mut http = Http::connect(node.admin).await.ok()?;
                let (status, _) = http.ask("GET", "/readyz", String::new()).await.ok()?;
                (status == 200).then_some(())
            })
            .await?;
        }
        if shape.has_store {
            mesh.until_whole().await?;
        }
        Ok(mesh)
    }

    fn add(&mut self, shape: Shape, at: usize, seed: SocketAddr, over: &Value) -> Result<()> {
        let own = self.directory.0.join(format!("node-{at}"));
        fs::create_dir_all(&own)?;
        let [admin, outbound, store] = [free_address()?, free_address()?, free_address()?];
        let gossip = if at == 0 { seed } else { free_address()? };
        let join = if at == 0 { Vec::new() } else { vec![seed] };
        let mut config = json!({
            "version": 1,
            "service": { "name": "bench", "address": "127.0.0.1:9" },
            "workers": 1,
            "listeners": { "inbound": { "address": "127.0.0.1:0" }, "outbound": { "address": outbound } },
            "mtls": { "mode": "disabled" },
            "admin": { "address": admin, "metrics_address": "none" },
            "telemetry": { "access_log": { "only": "errors" } },
            "reload": { "watch": false },
            "shutdown": { "grace": "0s", "drain_timeout": "1s" },
            "mesh": {
                "node": format!("node-{at}"), "bind": gossip, "join": join, "gossip_key": GOSSIP_KEY,
                "profile": "local", "data_dir": own.join("mesh"),
            },
        });
        if shape.has_store {
            config["store"] = if at < shape.servers {
                json!({ "mode": "server", "bind": store, "data_dir": own.join("store") })
            } else {
                json!({ "mode": "client", "bind": store })
            };
        }
        for (key, value) in over.as_object().into_iter().flatten() {
            config[key] = value.clone();
        }
        let path = own.join("config.yaml");
        fs::write(&path, config.to_string())?;
        let mut node = Node { config: path, admin, outbound, store, process: None };
        node.start()?;
        self.nodes.push(node);
        Ok(())
    }

    pub(crate) fn processes(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(Node::process).collect()
    }

    /// Waits until all servers have a replica with the same state.
    pub(crate) async fn until_whole(&self) -> Result<()> {
        until("all servers have the state of the store", async || {
            let mut states = Vec::new();
            for node in &self.nodes[..self.servers] {
                states.push(node.document("/v1/raft").await.ok()?);
            }
            let replicas = |state: &Value| {
                ["voters", "standbys"]
                    .map(|kind| state[kind].as_array().map_or(0, Vec::len))
                    .iter()
                    .sum::<usize>()
            };
            let first = states.first()?;
            let is_same = |state: &Value| {
                replicas(state) == self.servers
                    && !state["leader"].is_null()
                    && !state["store"].is_null()
                    && ["leader", "committed"].iter().all(|field| state[*field] == first[*field])
                    && state["applied"] == state["committed"]
                    && state["is_changing"] == false
            };
            states.iter().all(is_same).then_some(())
        })
        .await
    }

    /// Returns the server that is the leader.
    pub(crate) async fn leader(&self) -> Result<usize> {
        until("one leads", async || {
            for (at, node) in self.nodes[..self.servers].iter().enumerate() {
                if node.document("/v1/raft").await.is_ok_and(|state| state["role"] == "leader") {
                    return Some(at);
                }
            }
            None
        })
        .await
    }

    pub(crate) fn kill(&mut self, at: usize) {
        self.nodes[at].process = None;
    }

    pub(crate) fn restart(&mut self, at: usize) -> Result<()> {
        self.nodes[at].start()
    }

    /// Returns the addresses of the servers for peers, starting with `first`.
    async fn peers(&self, first: usize) -> Result<Vec<Peer>> {
        let mut peers = Vec::new();
        for (at, node) in self.nodes[..self.servers].iter().enumerate() {
            let state = node.document("/v1/raft").await?;
            let number = |field: &str| {
                let text = state[field].as_str().with_context(|| format!("no {field} in {state}"))?;
                anyhow::Ok(u64::from_str_radix(text, 16)?)
            };
            peers.push(peer(number("id")?, &format!("node-{at}"), node.store, Some(number("store")?)));
        }
        peers.rotate_left(first % self.servers);
        Ok(peers)
    }

    /// Creates clients in this process. Each has its own connections; the first one sends its requests to the first
    /// server, and so on.
    pub(crate) async fn clients(&self, count: usize) -> Result<Vec<Store>> {
        let mut clients = Vec::new();
        let known = self.peers(0).await?;
        for at in 0..count {
            let mut known = known.clone();
            known.rotate_left(at % self.servers);
            clients.push(client(known).await?);
        }
        if let Some(first) = clients.first() {
            let key = Key::new("nothing")?;
            until("a client is answered", async || first.get(&key, Level::Strong).await.ok()).await?;
        }
        Ok(clients)
    }
}

fn peer(id: u64, name: &str, address: SocketAddr, founded: Option<u64>) -> Peer {
    Peer {
        id,
        name: name.into(),
        address,
        is_server: true,
        is_seed: founded.is_none(),
        store: founded,
        state: PeerState::Alive,
        since: Mono::ZERO,
        zone: "".into(),
        is_draining: false,
    }
}

/// Returns the timing of a store whose configuration sets none.
#[expect(clippy::expect_used, reason = "the configuration is a constant")]
fn default_timing() -> Timing {
    let text = json!({
        "version": 1,
        "service": { "name": "bench", "address": "127.0.0.1:9" },
        "listeners": { "inbound": { "address": "127.0.0.1:0" } },
        "mtls": { "mode": "disabled" },
        "mesh": { "node": "bench", "bind": "127.0.0.1:7946", "gossip_key": "0123456789abcdef".repeat(4), "data_dir": "none" },
        "store": { "mode": "client" },
    });
    let parsed = config::parse("defaults", &text.to_string(), &ProcessEnvironment).ok();
    parsed.and_then(|(config, _)| config.store).expect("a valid configuration with a store").timing
}

fn params(mode: StoreMode, data_dir: Option<PathBuf>, bind: SocketAddr) -> Params {
    Params {
        backend: Backend::Embedded,
        mode,
        bind,
        advertise: None,
        data_dir,
        bootstrap_expect: 3,
        timing: default_timing(),
        thresholds: Thresholds::DEFAULT,
        keys: StoreKeys::default(),
        allow: Vec::new(),
        servers: Vec::new(),
        keyspaces: Keyspaces::default(),
        strict_servers: false,
        wait_for_rules: true,
        backup_recipients: Vec::new(),
        backup_interval: None,
    }
}

async fn client(known: Vec<Peer>) -> Result<Store> {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let (_, peers) = watch::channel(Arc::new(known));
    let service = StoreService::open(ServiceParams {
        concerns: OwnershipRules::NONE,
        operators: outrigger::identity::operators::Operators::default(),
        id: NEXT.fetch_add(1, Relaxed),
        node: "bench".into(),
        cluster: "default".into(),
        seeds: Seeds::default().fixed(),
        mesh: None,
        peers,
        promise_dir: None,
        store: params(StoreMode::Client, None, ([127, 0, 0, 1], 0).into()),
    });
    Ok(service.await?.store())
}

/// Starts three servers in this process and returns the index of the leader. They run until the runtime ends.
pub(crate) async fn within(directory: &Directory) -> Result<(Vec<Store>, usize)> {
    let (peers, known) = watch::channel(Arc::new(Vec::new()));
    let mut services = Vec::new();
    let addresses = [free_address()?, free_address()?, free_address()?];
    for (id, address) in (1..).zip(addresses) {
        let service = StoreService::open(ServiceParams {
            concerns: OwnershipRules::NONE,
            operators: outrigger::identity::operators::Operators::default(),
            id,
            node: format!("node-{id}").into(),
            cluster: "default".into(),
            seeds: Seeds {
                addresses: addresses.iter().copied().collect(),
                includes_self: true,
                ..Seeds::default()
            }
            .fixed(),
            mesh: None,
            peers: known.clone(),
            promise_dir: None,
            store: params(StoreMode::Server, Some(directory.0.join(id.to_string())), address),
        });
        services.push(service.await?);
    }
    let stores: Vec<Store> = services.iter().map(StoreService::store).collect();
    let seen = (1..).zip(addresses).map(|(id, address)| peer(id, &format!("node-{id}"), address, None));
    peers.send_replace(Arc::new(seen.collect()));
    let peers = Arc::new(peers);
    for (at, service) in services.into_iter().enumerate() {
        // Replaces gossip: each server announces the store that it belongs to, so that the others find it.
        let (peers, mut founded) = (Arc::clone(&peers), service.store_id());
        tokio::spawn(async move {
            while founded.changed().await.is_ok() {
                let store = *founded.borrow_and_update();
                peers.send_modify(|known| Arc::make_mut(known)[at].store = store);
            }
        });
        let drain = outrigger::rt::Drain::default();
        let watch = drain.watch();
        tokio::spawn(async move {
            service.run(watch).await;
            drop(drain);
        });
    }
    let key = Key::new("nothing")?;
    let leader = until("a store is founded", async || {
        stores[0].get(&key, Level::Strong).await.ok()?;
        let leads = |store: &Store| {
            store.status().is_some_and(|status| {
                status.voters.len() == 3 && status.role == outrigger::store::Role::Leader
            })
        };
        stores.iter().position(leads)
    });
    let leader = leader.await?;
    Ok((stores, leader))
}

/// Path of another binary to measure, if set.
pub(crate) static OTHER: OnceLock<PathBuf> = OnceLock::new();

fn binary() -> &'static Path {
    OTHER.get().map_or(Path::new(env!("CARGO_BIN_EXE_outrigger")), PathBuf::as_path)
}

const GOSSIP_KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
