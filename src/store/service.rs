//! Runs the store on this node and owns its tasks: handles calls, bootstraps or joins a store, and on the leader
//! expires leases and manages the voters.

mod disk;
mod rpc_handler;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval},
};

use self::{
    disk::{DiskManager, Opened},
    rpc_handler::RpcHandler,
};
use super::{
    Away, Concerns, EmbeddedStore, Kv, OpId, Params, Peers, Quorum, Request, Role, Store, StoreMode,
    bootstrap_runner::InboundMessage,
    commit_freshness,
    core::{autopilot::VoterTarget, bootstrap::SeedList},
    embedded::{Learned, Parts},
    fence::Fence,
    files::{self, FileLocation},
    long_history::KeptHistory,
    metrics::{self, Meters},
    owners::Owners,
    raft::{CompactionProgress, Node},
    voters::{self, Voters},
    writers::{ServerPermissions, Writers},
};
use crate::{
    identity::MeshTls,
    net::BindError,
    peer::rpc::{Caller, Own, Rpc, VerifiedNodes},
    rt::{DrainWatch, Phase, Tasks},
    telemetry::metrics::Registry,
    types::{Live, OperatorKey},
};

/// Interval for checking leases and the size of the log.
const TICK: Duration = Duration::from_millis(250);
/// Timeout for stopping a replica.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// Why the store of this node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The listen address cannot be used (`store.bind`).
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The certificates of this node cannot be used for calls to other nodes.
    #[error("cannot use the certificates of this node for calls to other nodes")]
    Tls,
}

/// Parameters of the store on this node.
#[derive(Clone)]
pub struct ServiceParams {
    /// The permanent id of this node in the mesh.
    pub id: u64,
    /// Name of this node.
    pub node: Arc<str>,
    /// Name of the mesh.
    pub cluster: Arc<str>,
    /// The addresses for joining the mesh, the same on all nodes. The first node, which has none, uses its own address.
    pub seeds: Vec<SocketAddr>,
    /// Whether this node has one of these addresses.
    pub is_seed: bool,
    /// TLS identity of this node; `None` without mTLS.
    pub mesh: Option<Arc<MeshTls>>,
    /// All nodes, including this one.
    pub peers: Peers,
    /// Directory for the bootstrap promises of a node without `store.data_dir`, because clients may take part in the
    /// bootstrap. `None` stores nothing.
    pub promises: Option<PathBuf>,
    /// Configuration of the store.
    pub store: Params,
    /// Rules for entries that concern other services.
    pub concerns: Concerns,
    /// The operator token, which permits writing all of them.
    pub operator: Option<OperatorKey>,
}

/// Queue of the bootstrap messages, while the bootstrap is running.
type Inbox = Arc<Live<Option<mpsc::Sender<InboundMessage>>>>;

/// The store on this node, before it runs.
pub struct StoreService {
    rpc: Rpc,
    known: Arc<VerifiedNodes>,
    desk: RpcHandler,
    /// Manages the voters; `None` on a node without a replica.
    voters: Option<Voters>,
    keeper: DiskManager,
    /// The opened disk, or why it cannot be used.
    opened: Result<Opened, Away>,
}

impl StoreService {
    /// Opens the port and, if possible, the files; otherwise the files are opened later. Other nodes are not called
    /// before [`StoreService::run`].
    ///
    /// # Errors
    /// See [`StartError`]. Nothing stays open.
    pub async fn open(params: ServiceParams) -> Result<Self, StartError> {
        let ServiceParams { id, node: name, cluster, seeds, is_seed, mesh, peers, promises, .. } = params;
        let ServiceParams { store: params, concerns, operator, .. } = params;
        let owners = Owners::new(concerns, operator, mesh.as_ref().map(|mesh| mesh.own().clone()));
        let anyone = mesh.as_ref().map(|mesh| mesh.anyone()).transpose().map_err(|_| StartError::Tls)?;
        let (own, known) = (Own { cluster, node: id }, Arc::new(VerifiedNodes::default()));
        let rpc = Rpc::bind(params.bind, mesh, own.clone())?
            .with_verified_nodes(Arc::clone(&known))
            .until_stopped();
        let caller = Caller::with_verified_nodes(&own, anyone, Arc::clone(&known));
        let keepers = ServerPermissions::new(&params.servers, owners.own.clone(), Arc::clone(&known));
        let (meters, fence) = (Arc::<Meters>::default(), Fence::new(None, None));
        let is_server = params.mode == StoreMode::Server;
        let node = is_server.then(|| Node::new(id, Arc::clone(&meters)));
        let (founded, store_known) = watch::channel(None);
        let store = EmbeddedStore::new(Parts {
            author: format!("node/{name}").into(),
            own: id,
            cluster: Arc::clone(&own.cluster),
            node: node.clone(),
            quorum: Quorum::new(id, params.keyspaces.clone(), caller.clone(), peers.clone(), fence.clone()),
            caller,
            peers,
            founded: store_known,
            fence,
            meters,
            owners,
            history: is_server.then(|| Arc::new(KeptHistory::new(concerns.remembered))),
            others: OnceLock::new(),
            learned: Learned::default(),
        });
        let place = FileLocation {
            promises: params.data_dir.clone().or(promises),
            directory: params.data_dir,
            node: id,
            cluster: own.cluster,
            keys: files::keys(&params.keys),
            mode: params.mode,
        };
        let inbox = Inbox::new(Live::new(None.into()));
        let keeper = DiskManager {
            place,
            timing: params.timing,
            spaces: params.keyspaces,
            seeds: seed_list(seeds),
            is_seed,
            expect: params.bootstrap_expect,
            founded,
            inbox: Arc::clone(&inbox),
            store: store.clone(),
        };
        let opened = Box::pin(keeper.open(None)).await;
        let voters = node.map(|node| Voters {
            node,
            store: store.clone(),
            keepers: keepers.clone(),
            target: if params.bootstrap_expect == 5 { VoterTarget::Five } else { VoterTarget::Auto },
            patience: params.patience,
            led_since: None,
            stable: BTreeMap::new(),
            added: BTreeMap::new(),
        });
        let desk = RpcHandler { messages: inbox, writers: Writers::new(params.allow), keepers, store };
        Ok(Self { rpc, known, desk, voters, keeper, opened })
    }

    /// Registers the metrics.
    pub fn count_into(&self, registry: &Arc<Registry>) {
        self.desk.store.parts.meters.count_into(registry, self.voters.is_some());
    }

    /// Returns the record of verified identities, which the caller must fill. With mTLS, calls of nodes that are missing
    /// there are rejected.
    pub fn known(&self) -> Arc<VerifiedNodes> {
        Arc::clone(&self.known)
    }

    /// Returns the listen address.
    pub fn local_address(&self) -> SocketAddr {
        self.rpc.local_address()
    }

    /// Returns the store, accessed through this node.
    pub fn store(&self) -> Store {
        Store::Embedded(self.desk.store.clone())
    }

    /// Returns the id of the store that this node belongs to, once it does.
    pub fn store_id(&self) -> watch::Receiver<Option<u64>> {
        self.desk.store.parts.founded.clone()
    }

    /// Runs until the process stops.
    pub async fn run(self, mut drain: DrainWatch) {
        let Self { rpc, desk, voters, keeper, opened, .. } = self;
        let (mut tasks, store) = (Tasks::default(), desk.store.clone());
        tasks.spawn("calls of the store", rpc.run(Arc::new(desk), drain.clone()));
        tasks.spawn("pulse of the store", commit_freshness::keep(store.clone()));
        let node = voters.as_ref().map(|voters| voters.node.clone());
        if let (Some(node), Some(voters)) = (&node, voters) {
            let file = keeper.place.directory.as_deref().map(files::log);
            tasks.spawn("metrics of the store", metrics::sample_replica(node.clone(), file));
            tasks.spawn("size of the store's log", shorten(node.clone()));
            tasks.spawn("leases of the store", expire(node.clone(), store));
            tasks.spawn("voters of the store", voters.run_autopilot());
        }
        let leaving = async {
            drain.reached(Phase::Draining).await;
            // The node is no longer the leader then, but votes until the process stops, because the next leader may
            // need its vote.
            if let Some(node) = &node {
                voters::step_down(node).await;
            }
            drain.reached(Phase::Stopped).await;
        };
        // Not cancelled by `select!`: its tasks must run until the replica has stopped.
        let mut keeping = Box::pin(keeper.keep(opened));
        tokio::select! {
            () = leaving => {}
            () = &mut keeping => {}
        }
        if let Some(node) = &node {
            // Data on disk is safe even if the replica does not stop in time.
            let _ = tokio::time::timeout(LAST_WORDS, node.shut_down()).await;
        }
        // Stops the remaining tasks.
        drop(tasks);
    }
}

/// Returns the same value on all nodes with the same seeds, in any order.
fn seed_list(mut seeds: Vec<SocketAddr>) -> SeedList {
    seeds.sort_unstable();
    seeds.dedup();
    let text: Vec<String> = seeds.iter().map(ToString::to_string).collect();
    SeedList {
        count: u32::try_from(seeds.len()).unwrap_or(u32::MAX),
        digest: xxhash_rust::xxh64::xxh64(text.join(",").as_bytes(), 0),
    }
}

/// Limits the size of the log in bytes.
async fn shorten(node: Node) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut asked = CompactionProgress::default();
    loop {
        ticks.tick().await;
        node.shorten(&mut asked).await;
    }
}

/// Ends expired leases while this node is the leader.
async fn expire(node: Node, store: EmbeddedStore) {
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let due = node.state().read(Kv::next_expiry);
        if node.role() == Role::Leader && due.is_some_and(|due| due <= node.log_time()) {
            // Needs no operation id: ending a lease twice is harmless.
            let op = OpId { client: 0, sequence: 0 };
            if let Err(error) = store.execute(op, Request::Expire).await {
                tracing::debug!(%error, "cannot end expired leases; retrying");
            }
        }
    }
}

#[cfg(test)]
mod tests;
